//! `multibeam backup`: saves the messages on disk of a running cluster, through any of its nodes.

mod metadata;

use super::admin_client::{AdminArgs, ask_for_bytes};
use super::load::Stopwatch;
use crate::output::print_result;
use crate::terminal::note;
use anyhow::{Context as _, Result, bail};
use clap::Args;
use indicatif::HumanBytes;
use multibeam_model::class::{ClassSet, NOTICE_PATTERN, Storage};
use multibeam_node::http::types::{Binary, Endpoint, ManifestRequest, PrepareBackupRequest};
use multibeam_store::backup::{Counts, Cursor, Manifest, Page, Section, read_frame};
use serde::de::DeserializeOwned;
use std::fs::{File, OpenOptions};
use std::io::{self, Seek, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

const BACKUP_EXAMPLES: &str = "Examples:
  multibeam backup monday.backup
  multibeam backup - --admin 127.0.0.1:7490
  multibeam backup --metadata-only cluster.json";

/// Interval between the lines that tell the progress. They are also printed without a terminal, for the log
/// of a scheduled job.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// A page is requested again for this long, which outlasts a failover or the repair of a block.
const RETRY_FOR: Duration = Duration::from_secs(15);
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// A backup to a file fails after this many attempts if the classes change during each of them.
const ATTEMPTS_MAX: usize = 3;

/// A change of the classes has moved topics to partitions that the manifest of the backup does not list.
#[derive(Debug)]
struct Switched;

impl std::fmt::Display for Switched {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the topic classes have changed during the backup; repeat the command")
    }
}

impl std::error::Error for Switched {}

/// File name that stands for standard output or standard input.
pub(super) const STANDARD: &str = "-";

#[derive(Debug, Args)]
#[command(after_help = BACKUP_EXAMPLES)]
pub(super) struct BackupArgs {
    /// New file to write the backup to, or - for standard output. The backup contains no keys, and no
    /// messages of classes in memory.
    file: PathBuf,
    /// Save only the topic classes and revocations. The file may be an earlier backup of this kind, which is
    /// then replaced.
    #[arg(long)]
    metadata_only: bool,
    /// With --metadata-only, replace the file even if it holds a newer backup, or one of another cluster.
    #[arg(long, requires = "metadata_only")]
    force: bool,
    #[command(flatten)]
    admin: AdminArgs,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub(super) fn backup(args: &BackupArgs) -> Result<()> {
    if args.metadata_only {
        return metadata::backup(args);
    }
    let file = args.file.display().to_string();
    let failed = || format!("can't back up to {file}");
    if file == STANDARD {
        let counts = download(&args.admin, &mut io::stdout()).with_context(failed)?;
        note!("multibeam: saved {counts}");
        return check_complete(counts);
    } else if args.file.is_file() {
        bail!("{file} exists; choose another name, or delete it");
    }
    let counts = save(&args.file, |output| download_to_file(&args.admin, output)).with_context(failed)?;
    print_result(&counts, args.json, || format!("saved {counts}\n"));
    check_complete(counts)
}

/// A backup without some partitions is better than none, but a script must not take it for a complete one.
pub(super) fn check_complete(counts: Counts) -> Result<()> {
    if counts.is_partial() {
        let missing = counts.cluster_partitions - counts.partitions;
        bail!(
            "the backup lacks {missing} partitions, of which no replica was available; see \
             'multibeam cluster status'"
        );
    }
    Ok(())
}

/// As [`download`], but begins again after a switch of the classes, unless the file is a pipe or a device.
fn download_to_file(admin: &AdminArgs, file: &mut File) -> Result<Counts> {
    for _ in 1..ATTEMPTS_MAX {
        match download(admin, file) {
            Err(error) if error.is::<Switched>() && file.metadata()?.is_file() => {
                note!("multibeam: the topic classes have changed, so the backup begins again");
                file.set_len(0)?;
                file.rewind()?;
            }
            result => return result,
        }
    }
    download(admin, file)
}

/// Copies the frames of a backup from the node to `output`, and returns what they contain.
fn download(admin: &AdminArgs, output: &mut impl Write) -> Result<Counts> {
    ask_for_bytes(admin, &PrepareBackupRequest {})?;
    let (manifest, frame): (Manifest, _) = request(admin, &ManifestRequest {})?;
    output.write_all(&[manifest.magic(), &frame].concat())?;
    let mut counts = Counts::new(&manifest.classes, manifest.partitions.len());
    let mut bytes = 0;
    let mut last_line = Stopwatch::start();
    for (number, (partition, commit)) in (1..).zip(&manifest.partitions) {
        let mut next = Some(Cursor::first(*partition, *commit, manifest.classes.version()));
        while let Some(cursor) = next {
            if last_line.elapsed() >= PROGRESS_INTERVAL {
                last_line = Stopwatch::start();
                let Counts { messages, partitions, .. } = counts;
                let place = describe(&cursor);
                note!(
                    "multibeam: {} with {messages} messages so far; {place} of partition \
                     {number} of {partitions}",
                    HumanBytes(bytes)
                );
            }
            let (page, frame) = request_page(admin, &cursor)?;
            if page.is_after_switch {
                return Err(Switched.into());
            }
            output.write_all(&frame)?;
            bytes += frame.len() as u64;
            counts.add(&manifest.classes, *partition, &page);
            next = page.next;
        }
    }
    output.flush()?;
    name_classes_in_memory(&manifest.classes);
    Ok(counts)
}

/// Says which classes of applications a backup leaves out. The internal ones in memory have only the state of
/// the moment.
fn name_classes_in_memory(classes: &ClassSet) {
    let in_memory = classes.configured().iter().filter(|class| class.storage == Storage::Memory);
    let patterns = in_memory.map(|class| class.pattern.as_str());
    let patterns: Vec<_> = patterns.filter(|it| !it.starts_with('$') || *it == NOTICE_PATTERN).collect();
    if !patterns.is_empty() {
        note!(
            "multibeam: the backup has no messages or last values of these classes in memory: {}",
            patterns.join(", ")
        );
    }
}

fn describe(cursor: &Cursor) -> String {
    match cursor.section {
        Section::Start | Section::Values { .. } => "at the last values".to_owned(),
        Section::Messages { after } => format!("at {} %", 100 * after.0 / cursor.end.0.max(1)),
    }
}

fn request_page(admin: &AdminArgs, cursor: &Cursor) -> Result<(Page, Vec<u8>)> {
    let began = Stopwatch::start();
    let mut result = request(admin, cursor);
    while result.is_err() && began.elapsed() < RETRY_FOR {
        std::thread::sleep(RETRY_PAUSE);
        // The first error names the cause. The node may have stopped because of it since.
        result = request(admin, cursor).or(result);
    }
    result
}

/// Returns the value in the frame that the node answers with, and the frame itself.
fn request<T: DeserializeOwned>(
    admin: &AdminArgs,
    endpoint: &impl Endpoint<Response = Binary>,
) -> Result<(T, Vec<u8>)> {
    let frame = ask_for_bytes(admin, endpoint)?;
    Ok((read_frame(&mut &frame[..])?, frame))
}

/// Writes a file that appears only once it is complete. Only the owner may read it.
pub(super) fn save<T>(path: &Path, write: impl FnOnce(&mut File) -> Result<T>) -> Result<T> {
    let mut options = OpenOptions::new();
    if path.metadata().is_ok_and(|present| !present.is_file()) {
        // A device or a pipe must not be replaced.
        return write(&mut options.write(true).open(path)?);
    }
    let mut partial = path.as_os_str().to_owned();
    partial.push(format!(".{}.partial", std::process::id()));
    let mut file = options.write(true).create_new(true).mode(0o600).open(&partial)?;
    let saved = write(&mut file).and_then(|result| {
        file.sync_all()?;
        std::fs::rename(&partial, path)?;
        Ok(result)
    });
    let result = saved.inspect_err(|_| drop(std::fs::remove_file(&partial)))?;
    File::open(std::path::absolute(path)?.with_file_name("."))?.sync_all()?;
    Ok(result)
}
