//! `multibeam cluster backup` and `restore`: save the metadata that outlasts the nodes, and load it.

use super::super::Failure;
use super::super::admin_client::{AdminArgs, Question, ask, print_answer};
use crate::backup::{STANDARD, save};
use crate::classes::apply::confirm_discarding;
use clap::Args;
use multibeam_proto::cluster::metadata::Backup;
use multibeam_token::Revocations;
use serde_json::{Value, json};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

const BACKUP_EXAMPLES: &str = "Examples:
  multibeam cluster backup cluster.json
  multibeam cluster backup - --admin 127.0.0.1:7490";

const RESTORE_EXAMPLES: &str = "Examples:
  multibeam cluster restore cluster.json
  multibeam cluster restore cluster.json --json --admin 127.0.0.1:7490";

#[derive(Debug, Args)]
#[command(after_help = BACKUP_EXAMPLES)]
pub(super) struct BackupArgs {
    /// File to write the backup to, or - for standard output. It contains no keys. To save messages too, use 'multibeam backup'.
    file: PathBuf,
    /// Overwrite the file even if it holds a newer backup, or one of another cluster.
    #[arg(long)]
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
    /// A file written by 'multibeam cluster backup', or - for standard input.
    file: PathBuf,
    /// Do not ask for confirmation if the restored classes make a running cluster discard messages.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    admin: AdminArgs,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub(super) fn backup(args: &BackupArgs) -> Result<(), Failure> {
    let answer = ask(&args.admin, &Question::Change("/cluster/backup", json!({})))?;
    let file = args.file.display().to_string();
    if file == STANDARD {
        let written = io::stdout().write_all(answer.as_bytes());
        return Ok(written.map_err(|error| format!("can't print the backup: {error}"))?);
    }
    let backup: Value = serde_json::from_str(&answer).unwrap_or_default();
    let saved = check_replaceable(&args.file, &backup, args.force)
        .and_then(|()| save(&args.file, |output| output.write_all(answer.as_bytes())));
    saved.map_err(|error| format!("can't write {file}: {error}"))?;
    let classes = backup["classes"].as_array().map_or(0, Vec::len);
    let revocations = serde_json::from_value::<Revocations>(backup["revocations"].clone())
        .map_or(0, |revoked| revoked.len());
    let saved =
        json!({ "file": file, "cluster": backup["cluster"], "classes": classes, "revocations": revocations });
    print_answer(&format!("{saved}\n"), args.json, |_| {
        format!("saved {classes} topic classes and {revocations} revocations to {file}\n")
    });
    Ok(())
}

/// Refuses to replace a file that has something that `backup` lacks. Also accepts the backups of other builds.
fn check_replaceable(path: &Path, backup: &Value, force: bool) -> io::Result<()> {
    if !path.metadata().is_ok_and(|present| present.is_file() && present.len() > 0) {
        return Ok(());
    }
    let present: Value = serde_json::from_slice(&std::fs::read(path)?).unwrap_or_default();
    let refusal = if !present["revocations"].is_object() {
        "the file exists and is not a backup; choose another name, or delete it"
    } else if force {
        return Ok(());
    } else if present["cluster"] != backup["cluster"] {
        "the file is a backup of another cluster, and may be the only one; choose another name, or add --force"
    } else if present["epoch"].as_u64() > backup["epoch"].as_u64() {
        "the file is newer than the metadata of this node; ask another node, or add --force"
    } else {
        return Ok(());
    };
    Err(io::Error::other(refusal))
}

pub(super) fn restore(args: &RestoreArgs) -> Result<(), Failure> {
    let file = args.file.display().to_string();
    let text =
        if file == STANDARD { io::read_to_string(io::stdin()) } else { std::fs::read_to_string(&args.file) };
    let text = text.map_err(|error| format!("can't read {file}: {error}"))?;
    let backup: Backup = serde_json::from_str(&text).map_err(|error| {
        format!("{file} is not a backup ({error}); 'multibeam cluster backup' writes one")
    })?;
    backup.verify().map_err(|error| format!("can't restore {file}: {error}"))?;
    let status: Value =
        serde_json::from_str(&ask(&args.admin, &Question::Look("/cluster"))?).unwrap_or_default();
    if !args.yes && status["cluster"] != "" {
        confirm_discarding(&args.admin, &backup.classes)?;
    }
    let answer = ask(&args.admin, &Question::Change("/cluster/restore", json!(backup)))?;
    print_answer(&answer, args.json, |answer| {
        let cluster = answer["cluster"].as_str().unwrap_or_default();
        let verb = if answer["created"] == true { "created with" } else { "updated with" };
        let (classes, revocations) = (&answer["classes"], &answer["revocations"]);
        format!(
            "cluster {cluster} {verb} the {classes} topic classes and {revocations} revocations of the backup\n"
        )
    });
    Ok(())
}
