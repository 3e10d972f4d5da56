//! `multibeam salvage`: copies what is readable in the message store of a stopped node.

use super::backup::save;
use super::progress::ProgressBar;
use crate::output::print_result;
use anyhow::{Context as _, Result, anyhow, bail};
use clap::Args;
use indicatif::HumanBytes;
use multibeam_node::config::{NodeConfig, Overrides};
use multibeam_node::linux::os::salvage::Job;
use multibeam_node::storage::MESSAGES_FILE;
use multibeam_store::{Entropy, LostRange, Salvage};
use multibeam_wire::link::StoreId;
use serde::Serialize;
use std::fmt::Write;
use std::io::BufWriter;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

const EXAMPLES: &str =
    "The copy takes the place of the store, and the former files are kept in the directory \
     before-salvage. The volume needs
free space for the stored messages. The copy has no free pages, and none of the bytes of purged messages.

Examples:
  multibeam salvage --config /etc/multibeam/multibeam.toml
  multibeam salvage --data-dir /var/lib/multibeam --backup /mnt/salvaged.backup";

/// The text lists at most this many ranges of lost messages.
const LISTED_MAX: usize = 20;

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct SalvageArgs {
    /// The configuration file of the node [default: $MULTIBEAM_CONFIG].
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// The data directory, in place of the one in the configuration.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// Leave the data directory as it is, and write a new file for 'multibeam restore'. This works without
    /// the file 'consensus'.
    #[arg(long, value_name = "FILE")]
    backup: Option<PathBuf>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub(super) fn salvage(args: &SalvageArgs) -> Result<()> {
    let mut overrides = Overrides::default();
    if let Some(path) = &args.data_dir {
        overrides.set("--data-dir", "data_dir", path)?;
    }
    let config = NodeConfig::load(args.config.as_deref(), overrides, |name| std::env::var_os(name))?;
    hide_caught_panics();
    let progress = ProgressBar::new(None);
    let job = Job {
        data_dir: &config.data_dir,
        settings: config.store,
        entropy: Entropy { store_id: StoreId(random()?), secret: random()? },
        is_single: !config.cluster.is_configured(),
        progress: |messages| progress.set_position(messages),
    };
    let done = match &args.backup {
        None => repair(&job),
        Some(file) => back_up(&job, file),
    };
    progress.clear();
    let (report, advice) = done?;
    print_result(&Salvaged::from(&report), args.json, || describe(&report) + &advice);
    Ok(())
}

fn random() -> Result<u64> {
    let mut bytes = [0; 8];
    rustix::rand::getrandom(&mut bytes[..], rustix::rand::GetRandomFlags::empty())
        .context("can't get random numbers")?;
    Ok(u64::from_le_bytes(bytes))
}

/// redb panics at each damaged page, which is expected here. Any other panic ends the process, so that it is
/// not taken for damage.
fn hide_caught_panics() {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if !multibeam_store::is_panic_caught(panic) {
            print(panic);
            std::process::abort();
        }
    }));
}

/// Returns the report, and what to do next.
fn repair(job: &Job<'_, impl Fn(u64)>) -> Result<(Salvage, String)> {
    let size = |directory: &Path| {
        HumanBytes(directory.join(MESSAGES_FILE).metadata().map_or(0, |metadata| metadata.blocks() * 512))
    };
    let (report, former) =
        job.repair().map_err(|error| anyhow!("can't salvage {}: {error}", job.data_dir.display()))?;
    let advice = format!(
        "The file {MESSAGES_FILE} now takes {} in place of {}.\nStart the node, and delete \
         {} once it works.\n",
        size(job.data_dir),
        size(&former),
        former.display()
    );
    Ok((report, advice))
}

fn back_up(job: &Job<'_, impl Fn(u64)>, file: &Path) -> Result<(Salvage, String)> {
    let name = file.display();
    if file.exists() {
        bail!("{name} exists; choose another name, or delete it");
    }
    let scratch = file.with_added_extension(format!("{}.scratch", std::process::id()));
    let wall_ms = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_millis() as u64);
    let saved = save(file, |output| Ok(job.back_up(&scratch, wall_ms, &mut BufWriter::new(output))?));
    let _ = std::fs::remove_dir_all(&scratch);
    let report = saved.with_context(|| format!("can't back up to {name}"))?;
    let advice = format!(
        "Load the backup into an empty data directory with 'multibeam restore {name}'.\n\
         It has no token revocations, so repeat those or replace the signing keys.\n"
    );
    Ok((report, advice))
}

/// The output of `--json`. The fields are those of [`Salvage`], and partitions are given by their numbers.
#[derive(Serialize)]
struct Salvaged {
    messages: u64,
    lost: Vec<LostOffsets>,
    rebuilt_partitions: Vec<u32>,
    is_journal_lost: bool,
}

/// The messages after the offset `after` up to the offset `to` were unreadable.
#[derive(Serialize)]
struct LostOffsets {
    partition: u32,
    generation: u64,
    after: u64,
    to: u64,
}

impl From<&Salvage> for Salvaged {
    fn from(report: &Salvage) -> Self {
        let offsets = |&LostRange { partition, generation, after, to }| LostOffsets {
            partition: partition.number(),
            generation: generation.0,
            after: after.0,
            to: to.0,
        };
        Self {
            messages: report.messages,
            lost: report.lost.iter().map(offsets).collect(),
            rebuilt_partitions: report.rebuilt.iter().map(|partition| partition.number()).collect(),
            is_journal_lost: report.is_journal_lost,
        }
    }
}

fn describe(report: &Salvage) -> String {
    let mut text = format!("copied {} messages\n", report.messages);
    for LostRange { partition, generation, after, to } in report.lost.iter().take(LISTED_MAX) {
        let partition = multibeam_wire::PartitionId(partition.number());
        let generation = generation.0;
        let _ = writeln!(
            text,
            "unreadable: partition {partition}, positions {generation}:{} to {generation}:{}",
            after.0 + 1,
            to.0
        );
    }
    if report.lost.len() > LISTED_MAX {
        let _ =
            writeln!(text, "unreadable: {} more ranges, which --json lists", report.lost.len() - LISTED_MAX);
    }
    if !report.rebuilt.is_empty() {
        let _ = writeln!(
            text,
            "unreadable: the state of {} partitions, whose latest messages may be lost, and whose last \
             values may go back to earlier ones",
            report.rebuilt.len()
        );
    }
    if report.is_journal_lost {
        text += "unreadable: a part of the journal or the root of the store, so the messages of the last \
            seconds before the stop may be lost\n";
    }
    if report.lost.is_empty() && report.rebuilt.is_empty() && !report.is_journal_lost {
        text + "Everything in these files was readable.\n"
    } else {
        text + "A cluster copies these messages from its other replicas. If none has them, \
            subscribers get a gap.\n"
    }
}
