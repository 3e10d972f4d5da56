//! `multibeam backup --metadata-only`: saves the topic classes and token revocations as JSON.

use super::{BackupArgs, STANDARD, save};
use crate::Failure;
use crate::admin_client::{Question, ask, print_answer};
use multibeam_token::Revocations;
use serde_json::{Value, json};
use std::io::{self, Write};
use std::path::Path;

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
