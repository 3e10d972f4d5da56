//! `multibeam cluster restore`: loads the topic classes and token revocations of a backup.

use super::super::Failure;
use super::super::admin_client::{AdminArgs, Question, ask, print_answer};
use crate::backup::STANDARD;
use crate::classes::apply::confirm_discarding;
use clap::Args;
use multibeam_proto::cluster::metadata::Backup;
use serde_json::{Value, json};
use std::io;
use std::path::PathBuf;

const RESTORE_EXAMPLES: &str = "Examples:
  multibeam cluster restore cluster.json
  multibeam cluster restore cluster.json --json --admin 127.0.0.1:7490";

#[derive(Debug, Args)]
#[command(after_help = RESTORE_EXAMPLES)]
pub(super) struct RestoreArgs {
    /// A file written by 'multibeam backup --metadata-only', or - for standard input.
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

pub(super) fn restore(args: &RestoreArgs) -> Result<(), Failure> {
    let file = args.file.display().to_string();
    let text =
        if file == STANDARD { io::read_to_string(io::stdin()) } else { std::fs::read_to_string(&args.file) };
    let text = text.map_err(|error| format!("can't read {file}: {error}"))?;
    let fields: Value = serde_json::from_str(&text).unwrap_or_default();
    if let Some(format) = fields["format"].as_u64().and_then(|format| format.try_into().ok()) {
        Backup::check_format(format).map_err(|error| format!("can't restore {file}: {error}"))?;
    }
    let backup: Backup = serde_json::from_str(&text).map_err(|error| {
        format!("{file} is not a backup ({error}); 'multibeam backup --metadata-only' writes one")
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
        let classes = &answer["classes"];
        let revocations = &answer["revocations"];
        format!(
            "cluster {cluster} {verb} the {classes} topic classes and {revocations} revocations of the backup\n"
        )
    });
    Ok(())
}
