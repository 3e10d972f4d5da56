//! `multibeam classes apply`: shows what the classes of a file would change in the cluster, applies them, and
//! waits until they are in force.

use super::change::{await_switch, lost_contact};
use super::{load, partitions_of, partitions_text};
use crate::admin_client::{AdminArgs, ask, block_on};
use crate::terminal::{print, print_aside};
use crate::values;
use anyhow::{Result, anyhow, bail};
use clap::Args;
use multibeam_model::class::{Assessment, Class, ClassFile, Move, Pattern};
use multibeam_node::control::ClassesError;
use multibeam_node::http::types::{
    AppliedClasses, ApplyClassesRequest, AssessClassesRequest, ClassesRequest, PartitionSetInfo,
    PartitionSetsRequest, StatusRequest, sorted_json,
};
use serde::Serialize;
use std::io::{BufRead, IsTerminal};
use std::path::PathBuf;
use std::time::Duration;

const EXAMPLES: &str =
    "Topics that get other partitions keep their messages, last values and cursors, and no \
client is disconnected.
The command shows its plan, asks for confirmation, and succeeds once the new classes apply.

Examples:
  multibeam classes apply multibeam.toml --dry-run
  multibeam classes apply multibeam.toml
  multibeam classes apply multibeam.toml --discard 'user.{id}.>'
  multibeam classes apply multibeam.toml --yes --json --admin 127.0.0.1:7490";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct ApplyArgs {
    /// Configuration file (TOML) with [[class]] tables. The built-in classes are added to them.
    file: PathBuf,
    /// Only show the plan. The command fails if the change would be refused.
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
    /// Allow the change to delete stored messages and last values of this class. It can be repeated. The
    /// command says when it is needed.
    #[arg(long, value_name = "PATTERN", value_parser = Pattern::new)]
    discard: Vec<Pattern>,
    /// Fail if the new classes do not apply after this time, such as 30s or 5m. The change continues. By
    /// default there is no limit.
    #[arg(long, value_name = "TIME", value_parser = values::span)]
    within: Option<Duration>,
    #[command(flatten)]
    admin: AdminArgs,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// What a list of classes would change in the cluster. It is the output of `--json`.
#[derive(Serialize)]
struct Report {
    /// One line for each class that differs.
    changes: Vec<String>,
    #[serde(flatten)]
    assessment: Assessment,
    /// False after a dry run or a refusal, and if the cluster had these classes already.
    applied: bool,
}

pub(super) fn apply(args: &ApplyArgs) -> Result<()> {
    let classes = wanted_classes(&args.admin, &load(Some(&args.file))?.class_file())?.wanted;
    let request = ApplyClassesRequest { classes, discard: args.discard.clone() };
    let mut report = Report::of(&args.admin, &request)?;
    if !args.json {
        print(&report.text());
    } else if args.dry_run || !report.assessment.refusals.is_empty() {
        print(&format!("{}\n", sorted_json(&report)));
    }
    report.check()?;
    if args.dry_run {
        return Ok(());
    }
    if !report.changes.is_empty() {
        if !args.yes {
            // A question makes no sense without the plan, and standard output is for the JSON.
            if args.json {
                print_aside(&report.text());
            }
            confirm()?;
        }
        // The node has answered before, so the usual advice to check its address would mislead.
        let answer = block_on(args.admin.request(&request)).map_err(|_| lost_contact(&args.admin))?;
        if let Some(plan) = answer.json::<AppliedClasses>(args.admin.address())?.plan {
            await_switch(&args.admin, plan, args.within, args.json)?;
        }
        report.applied = true;
    }
    if args.json {
        print(&format!("{}\n", sorted_json(&report)));
    } else if report.applied {
        print("applied on all nodes\n");
    }
    Ok(())
}

/// Asks for confirmation if the classes `wanted` would do more to the cluster than change its settings.
pub(crate) fn confirm_change(admin: &AdminArgs, wanted: &[Class]) -> Result<()> {
    let report = Report::of(admin, &ApplyClassesRequest { classes: wanted.to_vec(), discard: Vec::new() })?;
    report.check()?;
    if report.assessment == Assessment::default() {
        return Ok(());
    }
    print_aside(&report.text());
    confirm()
}

impl Report {
    fn of(admin: &AdminArgs, request: &ApplyClassesRequest) -> Result<Self> {
        let present = classes_of_cluster(admin)?;
        let sets = ask(admin, &PartitionSetsRequest {})?.decode()?;
        // The node is asked also if nothing differs, because a running change may lead to other classes.
        let assessment = ask(admin, &AssessClassesRequest(request.clone()))?.decode()?;
        let changes = changes(&present, &request.classes, &sets, &assessment.moves);
        Ok(Self { changes, assessment, applied: false })
    }

    fn check(&self) -> Result<()> {
        if !self.assessment.refusals.is_empty() {
            bail!(ClassesError::Refused(self.assessment.refusals.clone()));
        }
        Ok(())
    }

    fn text(&self) -> String {
        if self.changes.is_empty() {
            return "the cluster has these classes already\n".to_owned();
        }
        let mut text = format!("{}\n{}", self.changes.join("\n"), self.assessment);
        if !self.assessment.moves.is_empty() {
            text += "\nTopics that move keep their messages, last values and cursors, and no client is \
                     disconnected.\n";
        }
        if self.assessment.moves.iter().any(|moved| moved.separates_topics) {
            text += "Partitions never merge, so topics that are separated now cannot be ordered with each \
                     other again.\n";
        }
        text
    }
}

/// The classes of a cluster, and those that a file asks for there.
pub(crate) struct ComparedClasses {
    pub(crate) present: Vec<Class>,
    pub(crate) wanted: Vec<Class>,
}

pub(crate) fn wanted_classes(admin: &AdminArgs, file: &ClassFile) -> Result<ComparedClasses> {
    let present = classes_of_cluster(admin)?;
    let level = ask(admin, &StatusRequest {})?.decode()?.feature_level;
    Ok(ComparedClasses { wanted: file.wanted(&present, level), present })
}

fn classes_of_cluster(admin: &AdminArgs) -> Result<Vec<Class>> {
    ask(admin, &ClassesRequest {})?.parse().map_err(|error| {
        anyhow!(
            "can't understand the classes of the cluster ({error}); use the same version of \
             multibeam as the node"
        )
    })
}

/// Fails unless the operator agrees.
fn confirm() -> Result<()> {
    if !std::io::stdin().is_terminal() {
        bail!("can't ask for confirmation, because standard input is not a terminal; use --yes");
    }
    print_aside("Apply? [y/N] ");
    let mut answer = String::new();
    let _ = std::io::stdin().lock().read_line(&mut answer);
    if matches!(answer.trim(), "y" | "Y" | "yes") { Ok(()) } else { Err(anyhow!("nothing was changed")) }
}

/// One line for each class that is added, changed or removed, and one if the others change their order.
fn changes(present: &[Class], wanted: &[Class], sets: &[PartitionSetInfo], moves: &[Move]) -> Vec<String> {
    let mut changes = Vec::new();
    for class in wanted {
        match present.iter().find(|existing| existing.pattern == class.pattern) {
            None => changes.push(format!("+ {}", class.pattern)),
            Some(existing) if existing != class => {
                changes.push(format!("~ {}: {}", class.pattern, settings(existing, class, sets, moves)));
            }
            Some(_) => {}
        }
    }
    let is_in = |class: &Class, list: &[Class]| list.iter().any(|other| other.pattern == class.pattern);
    let removed = present.iter().filter(|class| !is_in(class, wanted));
    changes.extend(removed.map(|class| format!("- {}", class.pattern)));
    let kept = |list: &[Class], other: &[Class]| -> Vec<String> {
        list.iter().filter(|class| is_in(class, other)).map(|class| class.pattern.to_string()).collect()
    };
    if kept(present, wanted) != kept(wanted, present) {
        changes.push(format!("order: {}", kept(wanted, wanted).join(", ")));
    }
    changes
}

/// The settings that differ, as `name before -> after`.
fn settings(before: &Class, after: &Class, sets: &[PartitionSetInfo], moves: &[Move]) -> String {
    let partitions = partitions_change(before, after, sets, moves);
    let describe = |(key, old, new)| match key {
        "partitions" => format!("{key} {partitions}"),
        _ => format!("{key} {old} -> {new}"),
    };
    before.changed_settings(after).into_iter().map(describe).collect::<Vec<_>>().join(", ")
}

/// The partitions that a class really has before and after the change. Its setting is only a minimum.
fn partitions_change(before: &Class, after: &Class, sets: &[PartitionSetInfo], moves: &[Move]) -> String {
    let present = partitions_of(before, sets);
    let pattern = after.pattern.as_str();
    let within = moves.iter().filter(|moved| moved.from.class == pattern && moved.to.class == pattern);
    let added = within.map(|moved| u32::from(moved.to.partitions.saturating_sub(moved.from.partitions)));
    let future = match added.reduce(u32::saturating_add) {
        Some(added) => present.saturating_add(added),
        // Another storage without a move means that the class begins empty.
        None if before.storage != after.storage => after.partitions.into(),
        None => present.max(after.partitions.into()),
    };
    format!("{} -> {}", partitions_text(present, before), partitions_text(future, after))
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_model::class::built_in;

    #[test]
    fn changes_name_added_changed_removed_and_reordered_classes() {
        let changes = |present: &[Class], wanted: &[Class]| changes(present, wanted, &[], &[]);
        let present = built_in();
        assert_eq!(changes(&present, &present), [""; 0]);
        let mut wanted = present.clone();
        let chat = Class { pattern: Pattern::new("chat.>").unwrap(), ..wanted[0].clone() };
        wanted[0].partitions = 7;
        wanted[1].retain.messages = 5;
        wanted.remove(2);
        wanted.insert(0, chat);
        let expected = [
            "+ chat.>",
            "~ user.{id}.msg: partitions 128 -> 128 (configured 7)",
            "~ $notice.>: retain_messages 1000 -> 5",
            "- $presence.>",
        ];
        assert_eq!(changes(&present, &wanted), expected);
        wanted.swap(1, 2);
        assert!(changes(&present, &wanted)[4].starts_with("order: chat.>, $notice.>, user.{id}.msg"));
    }
}
