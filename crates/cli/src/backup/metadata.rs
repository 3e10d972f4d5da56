//! `multibeam backup --metadata-only`: saves the topic classes and token revocations as JSON.

use super::{BackupArgs, STANDARD, save};
use crate::admin_client::ask;
use crate::output::print_result;
use anyhow::{Context as _, Result, bail};
use multibeam_node::http::types::MetadataBackupRequest;
use multibeam_token::Revocations;
use serde::Serialize;
use serde_json::Value;
use std::io::{self, Write};
use std::path::Path;

/// The output of `--json`.
#[derive(Serialize)]
struct Saved<'a> {
    file: &'a str,
    cluster: Option<&'a str>,
    classes: usize,
    revocations: usize,
}

pub(super) fn backup(args: &BackupArgs) -> Result<()> {
    let reply = ask(&args.admin, &MetadataBackupRequest {})?;
    let file = args.file.display().to_string();
    if file == STANDARD {
        let written = io::stdout().write_all(reply.json().as_bytes());
        return written.context("can't print the backup");
    }
    // The strict type `Backup` would refuse the format of a node with another version, whose backup has to be
    // saved all the same.
    let backup: Value = serde_json::from_str(reply.json()).unwrap_or_default();
    let saved = check_replaceable(&args.file, &backup, args.force)
        .and_then(|()| save(&args.file, |output| Ok(output.write_all(reply.json().as_bytes())?)));
    saved.with_context(|| format!("can't write {file}"))?;
    let classes = backup["classes"].as_array().map_or(0, Vec::len);
    let revocations = serde_json::from_value::<Revocations>(backup["revocations"].clone())
        .map_or(0, |revoked| revoked.len());
    let saved = Saved { file: &file, cluster: backup["cluster"].as_str(), classes, revocations };
    print_result(&saved, args.json, || {
        format!("saved {classes} topic classes and {revocations} revocations to {file}\n")
    });
    Ok(())
}

/// Refuses to replace a file that has something that `backup` lacks. Also accepts the backups of other
/// builds.
fn check_replaceable(path: &Path, backup: &Value, force: bool) -> Result<()> {
    if !path.metadata().is_ok_and(|present| present.is_file() && present.len() > 0) {
        return Ok(());
    }
    let present: Value = serde_json::from_slice(&std::fs::read(path)?).unwrap_or_default();
    let refusal = if !present["revocations"].is_object() {
        "the file exists and is not a backup; choose another name, or delete it"
    } else if force {
        return Ok(());
    } else if present["cluster"] != backup["cluster"] {
        "the file is a backup of another cluster, and may be the only one; choose another \
         name, or add --force"
    } else if present["epoch"].as_u64() > backup["epoch"].as_u64() {
        "the file is newer than the metadata of this node; ask another node, or add --force"
    } else {
        return Ok(());
    };
    bail!(refusal)
}
