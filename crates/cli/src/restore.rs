//! `multibeam restore`: checks a backup of either kind, or starts a cluster from it.

use super::admin_client::{AdminArgs, ask};
use super::backup::{STANDARD, check_complete};
use super::classes::apply::confirm_change;
use super::classes::change::await_switch;
use super::convert::with_backup;
use super::progress::ProgressBar;
use crate::output::print_result;
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use clap::Args;
use multibeam_cluster::metadata::Backup;
use multibeam_convert::{Conversion, is_old_backup, read_metadata_backup};
use multibeam_node::config::{NodeConfig, Overrides};
use multibeam_node::control::RestoreReport;
use multibeam_node::http::types::StatusRequest;
use multibeam_node::linux::os::OsPlatform;
use multibeam_node::restore::{self, BackupFile};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

const EXAMPLES: &str =
    "A backup with messages is loaded into the empty data directory of a stopped node. One \
     that was written with
--metadata-only is loaded into a running node.

Examples:
  multibeam restore monday.backup --check
  multibeam restore monday.backup --data-dir /var/lib/multibeam
  multibeam restore cluster.json --admin 127.0.0.1:7490";

type Input = Box<dyn BufRead>;

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct RestoreArgs {
    /// A file written by 'multibeam backup', or - for standard input. Of several files from one cluster, each
    /// partition is taken from the latest.
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Only check that the backup is complete and intact. This needs no node, and changes nothing.
    #[arg(long)]
    check: bool,
    /// Configuration file of the node that will use the data directory [default: $MULTIBEAM_CONFIG].
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Empty data directory to restore into. The default is the same as for 'multibeam serve'.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// Do not ask for confirmation if the restored classes make a running cluster move topics or retain less.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    admin: AdminArgs,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// The one field that the backups of all versions have. It is read first, so that a newer backup is not
/// reported as malformed.
#[derive(Deserialize)]
struct Versioned {
    format: u32,
}

/// The output of `--check --json` for a backup without messages.
#[derive(Serialize)]
struct MetadataCounts {
    classes: usize,
    revocations: usize,
}

pub(super) fn restore(args: &RestoreArgs) -> Result<()> {
    let mut backups = Vec::new();
    let mut old_backups = Vec::new();
    for path in &args.files {
        let file = path.display().to_string();
        let failed = |error| anyhow!("can't restore {file}: {error}");
        let mut input = open(path).and_then(multibeam_node::text::stream).map_err(failed)?;
        if input.fill_buf().map_err(failed)?.starts_with(b"{") {
            restore_metadata(args, &file, input)?;
            continue;
        }
        if is_old_backup(input.fill_buf().map_err(failed)?) && path.is_file() {
            old_backups.push(path.clone());
            continue;
        }
        let backup = BackupFile::open(file.clone(), input).map_err(failed)?;
        if args.check {
            check_messages(args, &file, backup)?;
        } else {
            backups.push(backup);
        }
    }
    if args.check {
        old_backups.into_iter().try_for_each(|path| {
            let file = path.display().to_string();
            with_backup(&Conversion::open(&[path], false)?, |backup| check_messages(args, &file, backup))
        })
    } else if !old_backups.is_empty() {
        ensure!(backups.is_empty(), "backups of an early build can't be combined with later ones");
        with_backup(&Conversion::open(&old_backups, false)?, |backup| restore_messages(args, vec![backup]))
    } else if !backups.is_empty() {
        restore_messages(args, backups)
    } else {
        Ok(())
    }
}

fn open(path: &Path) -> io::Result<Input> {
    if path == Path::new(STANDARD) {
        return Ok(Box::new(BufReader::new(io::stdin())));
    }
    Ok(Box::new(BufReader::new(File::open(path)?)))
}

fn check_messages(args: &RestoreArgs, file: &str, backup: BackupFile<impl Read>) -> Result<()> {
    let progress = ProgressBar::new(None);
    let checked = backup.check(|messages| progress.set_position(messages));
    progress.clear();
    let counts = checked?;
    print_result(&counts, args.json, || format!("{file} is intact, and has {counts}\n"));
    check_complete(counts)
}

fn restore_messages(args: &RestoreArgs, backups: Vec<BackupFile<impl Read>>) -> Result<()> {
    if args.admin.names_node() {
        bail!(
            "a backup with messages can't be loaded into a running node; stop the node, and name its empty \
             data directory with --config or --data-dir instead of --admin"
        );
    }
    let mut overrides = Overrides::default();
    if let Some(path) = &args.data_dir {
        overrides.set("--data-dir", "data_dir", path)?;
    }
    let config = NodeConfig::load(args.config.as_deref(), overrides, |name| std::env::var_os(name))?;
    let platform = OsPlatform::open(&config.data_dir)?;
    let progress = ProgressBar::new(None);
    let restored = restore::restore(&platform, &config, backups, |messages| progress.set_position(messages));
    progress.clear();
    let counts = restored?;
    print_result(&counts, args.json, || {
        let warning = "The other partitions are in none of the backups, and begin empty.\n";
        format!(
            "restored {counts} into {}\n{}Start this node, and then any other nodes with empty data \
             directories. Do not restore on those too.\n",
            config.data_dir.display(),
            if counts.is_partial() { warning } else { "" }
        )
    });
    Ok(())
}

fn decode_metadata(file: &str, text: &str) -> Result<Backup> {
    if let Ok(Versioned { format }) = serde_json::from_str(text) {
        let failed = || format!("can't restore {file}");
        if let Some(converted) = read_metadata_backup(format, text).with_context(failed)? {
            return Ok(converted);
        }
        Backup::check_format(format).with_context(failed)?;
    }
    serde_json::from_str(text).map_err(|error| {
        anyhow!("{file} is not a backup ({error}); 'multibeam backup --metadata-only' writes one")
    })
}

/// Checks a backup of the topic classes and revocations, and loads it into a running node unless the check is
/// all that is wanted.
fn restore_metadata(args: &RestoreArgs, file: &str, input: Input) -> Result<()> {
    let text = io::read_to_string(input).with_context(|| format!("can't read {file}"))?;
    let backup = decode_metadata(file, &text)?;
    backup.verify().map_err(|error| anyhow!("can't restore {file}: {error}"))?;
    if args.check {
        let classes = backup.classes.len();
        let revocations = backup.revocations.len();
        print_result(&MetadataCounts { classes, revocations }, args.json, || {
            format!("{file} is intact, and has {classes} topic classes and {revocations} revocations\n")
        });
        return Ok(());
    }
    if args.files.len() > 1 || args.config.is_some() || args.data_dir.is_some() {
        bail!(
            "{file} has no messages, so it is restored alone and into a running node; name \
             that node with --admin"
        );
    }
    let status = ask(&args.admin, &StatusRequest {})?;
    if !args.yes && !status.decode()?.cluster.is_empty() {
        confirm_change(&args.admin, &backup.classes)?;
    }
    let restored = ask(&args.admin, &backup)?;
    if let Some(plan) = restored.decode()?.plan {
        await_switch(&args.admin, plan, None, args.json)?;
    }
    restored.print(args.json, |RestoreReport { cluster, created, classes, revocations, .. }| {
        let verb = if created { "created with" } else { "updated with" };
        format!(
            "cluster {cluster} {verb} the {classes} topic classes and {revocations} \
             revocations of the backup\n"
        )
    })
}
