//! Node processes with values that only another build could have.
//!
//! The test binary contains the whole node. It starts itself with the "test" [`serve`], so the server needs
//! no switch for tests.

use multibeam_node::Ready;
use multibeam_node::config::{NodeConfig, Overrides};
use std::path::Path;
use std::process::{Command, exit};
use std::time::Duration;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

const BUILD: &str = "CUSTOM_BUILD";
const NEXT_LEVEL: &str = "next-level";
const SMALL_JOURNAL: &str = "small-journal";

/// A node that supports the next feature level.
pub(crate) fn next_level() -> Command {
    command(NEXT_LEVEL)
}

/// A node that creates the smallest possible journal, and leaves a few messages in it until it stops.
pub(crate) fn small_journal() -> Command {
    command(SMALL_JOURNAL)
}

fn command(build: &str) -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap());
    // The test harness takes further arguments for the names of tests that do not exist.
    // With more threads, it prints a notice after a minute, and ends because nobody reads its output.
    let harness = ["custom_build::serve", "--exact", "--ignored", "--nocapture", "--test-threads=1", "--"];
    command.args(harness).env(BUILD, build);
    command
}

#[test]
#[ignore = "other tests start this as a process"]
fn serve() {
    let Ok(build) = std::env::var(BUILD) else { return };
    let value_of = |flag: &str| std::env::args().skip_while(|arg| arg != flag).nth(1).unwrap();
    let mut overrides = Overrides::default();
    for (flag, key) in [("--listen", "listen"), ("--admin", "admin"), ("--data-dir", "data_dir")] {
        overrides.set(flag, key, &value_of(flag)).unwrap();
    }
    let mut config = NodeConfig::load(Some(Path::new(&value_of("--config"))), overrides, |_| None).unwrap();
    if build == NEXT_LEVEL {
        config.cluster.times.feature_level += 1;
    } else {
        config.store.journal_bytes = 128 << 10;
        config.store.flush_interval = Duration::from_hours(1);
    }
    let log = tracing_subscriber::fmt().with_ansi(false).with_writer(std::io::stderr).finish();
    log.with(Targets::new().with_target("multibeam", tracing::Level::INFO)).init();
    // As in the server, a panic of one task must not leave the rest of the node running.
    std::panic::set_hook(Box::new(|panic| {
        eprintln!("{panic}");
        exit(1);
    }));
    let announce = |ready: &Ready| println!("\nclients {}\nadmin {}", ready.listening, ready.admin);
    multibeam_linux_node::serve(config, Box::new(announce)).unwrap();
    exit(0);
}
