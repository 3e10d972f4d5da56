//! `multibeam backup` and `restore`: save the messages on disk of a running node, and load them into a new one.

mod metadata;

use super::Failure;
use super::admin_client::{AdminArgs, Question, ask_for_bytes, print_answer};
use super::progress::Progress;
use clap::Args;
use multibeam_node::config::{NodeConfig, Overrides};
use multibeam_node::linux::os::OsPlatform;
use multibeam_node::restore::{self, BackupFile};
use multibeam_store::backup::{Counts, Cursor, MAGIC, Manifest, Page, read_frame};
use serde::de::DeserializeOwned;
use serde_json::json;
use std::fs::{File, OpenOptions};
use std::io::{self, BufReader, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

const BACKUP_EXAMPLES: &str = "Examples:
  multibeam backup monday.backup
  multibeam backup - --admin 127.0.0.1:7490
  multibeam backup --metadata-only cluster.json";

const RESTORE_EXAMPLES: &str = "Examples:
  multibeam restore monday.backup
  multibeam restore node1.backup node2.backup --data-dir /var/lib/multibeam";

/// File name that stands for standard output or standard input.
pub(super) const STANDARD: &str = "-";

#[derive(Debug, Args)]
#[command(after_help = BACKUP_EXAMPLES)]
pub(super) struct BackupArgs {
    /// New file to write the backup to, or - for standard output. The backup contains no keys, and no messages of classes in memory.
    file: PathBuf,
    /// Save only the topic classes and revocations, for 'multibeam cluster restore'. The file may be an earlier backup of this kind, which is then replaced.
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

#[derive(Debug, Args)]
#[command(after_help = RESTORE_EXAMPLES)]
pub(super) struct RestoreArgs {
    /// Files written by 'multibeam backup' at nodes of the same cluster, or - for standard input.
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Configuration file of the node that will use the data directory [default: $MULTIBEAM_CONFIG].
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Empty data directory to restore into. The default is the same as for 'multibeam serve'.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub(super) fn backup(args: &BackupArgs) -> Result<(), Failure> {
    if args.metadata_only {
        return metadata::backup(args);
    }
    let file = args.file.display().to_string();
    let failed = |error| format!("can't back up to {file}: {error}");
    if file == STANDARD {
        eprintln!("multibeam: {}", saved(download(&args.admin, &mut io::stdout()).map_err(failed)?));
        return Ok(());
    } else if args.file.is_file() {
        return Err(format!("{file} exists; choose another name, or delete it").into());
    }
    let counts = save(&args.file, |output| download(&args.admin, output)).map_err(failed)?;
    print_answer(&format!("{}\n", json!(counts)), args.json, |_| saved(counts) + "\n");
    Ok(())
}

fn saved(counts: Counts) -> String {
    let advice = "; other nodes have the rest, so back them up too";
    format!("saved {counts}{}", if counts.is_partial() { advice } else { "" })
}

/// Copies the frames of a backup from the node to `output`, and returns what they contain.
fn download(admin: &AdminArgs, output: &mut impl Write) -> io::Result<Counts> {
    let (manifest, frame): (Manifest, _) = request(admin, &Question::Change("/backup", json!({})))?;
    output.write_all(&[MAGIC, &frame].concat())?;
    let mut counts = Counts::new(&manifest.classes, manifest.partitions.len());
    let progress = Progress::new(true, Some(counts.partitions as u64));
    for (done, (partition, commit)) in (0..).zip(&manifest.partitions) {
        let mut next = Some(Cursor::default());
        while let Some(Cursor { is_in_messages, after }) = next {
            progress.at(done);
            let parameters = vec![
                ("partition", partition.number().to_string()),
                ("generation", commit.generation.0.to_string()),
                ("commit", commit.offset.0.to_string()),
                ("is_in_messages", is_in_messages.to_string()),
                ("after", after.0.to_string()),
            ];
            let (page, frame): (Page, _) = request(admin, &Question::Query("/backup/page", parameters))?;
            output.write_all(&frame)?;
            counts.add(&manifest.classes, *partition, &page);
            next = page.next;
        }
    }
    progress.end();
    output.flush()?;
    Ok(counts)
}

/// Returns the value in the frame that the node answers with, and the frame itself.
fn request<T: DeserializeOwned>(admin: &AdminArgs, question: &Question) -> io::Result<(T, Vec<u8>)> {
    let frame = ask_for_bytes(admin, question).map_err(io::Error::other)?;
    Ok((read_frame(&mut &frame[..])?, frame))
}

/// Writes a file that appears only once it is complete. Only the owner may read it.
pub(super) fn save<T>(path: &Path, write: impl FnOnce(&mut File) -> io::Result<T>) -> io::Result<T> {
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
        std::fs::rename(&partial, path).map(|()| result)
    });
    let result = saved.inspect_err(|_| drop(std::fs::remove_file(&partial)))?;
    File::open(std::path::absolute(path)?.with_file_name("."))?.sync_all()?;
    Ok(result)
}

pub(super) fn restore(args: &RestoreArgs) -> Result<(), Failure> {
    let mut overrides = Overrides::default();
    if let Some(path) = &args.data_dir {
        overrides.set("--data-dir", "data_dir", path)?;
    }
    let config = NodeConfig::load(args.config.as_deref(), overrides, |name| std::env::var_os(name))
        .map_err(|error| error.to_string())?;
    let backups = args
        .files
        .iter()
        .map(|path| open(path).map_err(|error| format!("can't restore {}: {error}", path.display())));
    let backups = backups.collect::<Result<_, _>>()?;
    let platform = OsPlatform::open(&config.data_dir).map_err(|error| error.to_string())?;
    let progress = Progress::new(true, None);
    let restored = restore::restore(&platform, &config, backups, |messages| progress.at(messages));
    progress.end();
    let counts = restored.map_err(|error| error.to_string())?;
    print_answer(&format!("{}\n", json!(counts)), args.json, |_| {
        let warning = "The other partitions are in none of the backups, and begin empty.\n";
        format!(
            "restored {counts} into {}\n{}Start this node, and then any other nodes with empty data directories.\n",
            config.data_dir.display(),
            if counts.is_partial() { warning } else { "" }
        )
    });
    Ok(())
}

fn open(path: &Path) -> io::Result<BackupFile<Box<dyn Read>>> {
    let input: Box<dyn Read> = if path == Path::new(STANDARD) {
        Box::new(io::stdin())
    } else {
        Box::new(BufReader::new(File::open(path)?))
    };
    BackupFile::open(path.display().to_string(), input)
}
