//! `multibeam mark-restored`: the step that makes it safe to restore all nodes from snapshots of their
//! volumes.

use crate::output::print_result;
use anyhow::Result;
use clap::Args;
use multibeam_node::config::{NodeConfig, Overrides};
use multibeam_node::linux::os::OsPlatform;
use multibeam_node::restore;
use serde::Serialize;
use std::path::PathBuf;

const EXAMPLES: &str =
    "Without this step, a restored cluster gives the positions of lost messages to new ones, and subscribers \
     miss those without a gap.
With it, each partition on disk keeps its messages in a new generation. Subscribers get a gap, \
    and go on from their
cursors.

Examples:
  multibeam mark-restored --config /etc/multibeam/multibeam.toml
  multibeam mark-restored --data-dir /var/lib/multibeam";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct MarkRestoredArgs {
    /// The configuration file of the node.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// The data directory, in place of the one in the configuration.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// The output of `--json`.
#[derive(Serialize)]
struct Marked {
    /// The number of partitions of which the directory has messages.
    partitions: usize,
}

pub(super) fn mark_restored(args: &MarkRestoredArgs) -> Result<()> {
    let mut overrides = Overrides::default();
    if let Some(path) = &args.data_dir {
        overrides.set("--data-dir", "data_dir", path)?;
    }
    let config = NodeConfig::load(args.config.as_deref(), overrides, |name| std::env::var_os(name))?;
    let platform = OsPlatform::open(&config.data_dir)?;
    let partitions = restore::mark_restored(&platform, &config)?;
    print_result(&Marked { partitions }, args.json, || {
        format!(
            "marked {} as restored; it has messages of {partitions} partitions\nMark all other nodes too \
             before you start any of them.\n",
            config.data_dir.display()
        )
    });
    Ok(())
}
