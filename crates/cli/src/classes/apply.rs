//! `multibeam classes apply`: shows how the classes of a file differ from those of the cluster, and applies
//! them.

use super::super::admin_client::{AdminArgs, ask};
use super::{ClassLine, load};
use crate::load::Stopwatch;
use crate::output::print;
use crate::values;
use anyhow::{Result, anyhow, bail};
use clap::Args;
use multibeam_node::http::types::{ApplyClassesRequest, ClassesRequest, Group, GroupsRequest, sorted_json};
use multibeam_proto::class::{Class, ClassSet};
use serde::Serialize;
use std::io::{BufRead, IsTerminal, Write};
use std::path::PathBuf;
use std::time::Duration;

const EXAMPLES: &str = "Examples:
  multibeam classes apply multibeam.toml
  multibeam classes apply multibeam.toml --discard
  multibeam classes apply multibeam.toml --yes --json --admin 127.0.0.1:7490";

/// Pause between two looks at the lag of the groups.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Pause between two lines that name the groups with lag.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct ApplyArgs {
    /// Configuration file (TOML) with [[class]] tables. The built-in classes are added to them.
    file: PathBuf,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
    /// Allow a change that discards messages on disk, or messages that the members of a consumer group have
    /// not read in time.
    #[arg(long)]
    discard: bool,
    /// How long to wait until the consumer groups on the moved topics have no lag, such as 30s or 5m.
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = values::span)]
    wait: Duration,
    #[command(flatten)]
    admin: AdminArgs,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// The output of `--json`.
#[derive(Serialize)]
struct Applied {
    changes: Vec<String>,
    restarted: Vec<String>,
    groups_without_members: Vec<String>,
    values_moving: Option<u64>,
    /// False if the cluster had these classes already.
    applied: bool,
}

pub(super) fn apply(args: &ApplyArgs) -> Result<()> {
    let wanted: Vec<Class> = load(Some(&args.file))?.iter().map(|(_, class)| class.clone()).collect();
    let difference = Difference::between(classes_of_cluster(&args.admin)?, &wanted)?;
    let is_needed = !difference.changes.is_empty();
    let absent = difference.lagging_groups(&args.admin)?.into_iter().filter(|group| !group.has_members);
    let absent: Vec<String> = absent.map(|group| group.name).collect();
    if !args.json {
        print(&difference.text());
        if !absent.is_empty() {
            print(&format!(
                "These groups have no members, and lose what they have not read: {}.\n",
                absent.join(", ")
            ));
        }
    }
    let mut values_moving = Some(0);
    if is_needed {
        if !args.yes && !is_confirmed()? {
            bail!("nothing was changed");
        }
        wait_for_groups(&difference, args)?;
        let request = ApplyClassesRequest { classes: wanted, discard: args.discard };
        values_moving = ask(&args.admin, &request)?.decode()?.values_moving;
    }
    if args.json {
        let Difference { changes, restarted, .. } = difference;
        let result =
            Applied { changes, restarted, groups_without_members: absent, values_moving, applied: is_needed };
        print(&format!("{}\n", sorted_json(&result)));
    } else if let Some(count @ 1..) = values_moving {
        print(&format!("applied on all nodes; {count} last values are still being moved\n"));
    } else if values_moving.is_none() {
        print(
            "applied, but a node did not answer, so last values may still be moving; check \
             'multibeam cluster status'\n",
        );
    } else if is_needed {
        print("applied on all nodes\n");
    }
    Ok(())
}

/// Waits until the members of the affected groups have acknowledged all messages.
fn wait_for_groups(difference: &Difference, args: &ApplyArgs) -> Result<()> {
    let began = Stopwatch::start();
    let mut next_report = Duration::ZERO;
    loop {
        let lagging = difference.lagging_groups(&args.admin)?.into_iter().filter(|group| group.has_members);
        let lagging: Vec<String> = lagging.map(|group| group.name).collect();
        if lagging.is_empty() {
            return Ok(());
        }
        let groups = lagging.join(", ");
        if began.elapsed() >= args.wait && args.discard {
            eprintln!("discarding what these groups have not read: {groups}");
            return Ok(());
        }
        if began.elapsed() >= args.wait {
            bail!(
                "nothing was changed, because these groups would lose messages: {groups}; pause the \
                 publishers, raise --wait, or add --discard"
            );
        }
        if began.elapsed() >= next_report {
            eprintln!("waiting for {groups}");
            next_report += REPORT_INTERVAL;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Asks for confirmation if the cluster would discard messages when it gets the classes `wanted`.
pub(crate) fn confirm_discarding(admin: &AdminArgs, wanted: &[Class]) -> Result<()> {
    let difference = Difference::between(classes_of_cluster(admin)?, wanted)?;
    if difference.restarted.is_empty() {
        return Ok(());
    }
    eprint!("{}", difference.text());
    if is_confirmed()? { Ok(()) } else { Err(anyhow!("nothing was changed")) }
}

fn classes_of_cluster(admin: &AdminArgs) -> Result<Vec<Class>> {
    ask(admin, &ClassesRequest {})?.parse().map_err(|error| {
        anyhow!(
            "can't understand the classes of the cluster ({error}); use the same version of \
             multibeam as the node"
        )
    })
}

fn is_confirmed() -> Result<bool> {
    if !std::io::stdin().is_terminal() {
        bail!("can't ask for confirmation, because standard input is not a terminal; use --yes");
    }
    print("Apply? [y/N] ");
    let _ = std::io::stdout().flush();
    let mut answer = String::new();
    let _ = std::io::stdin().lock().read_line(&mut answer);
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}

#[derive(Debug, PartialEq, Eq)]
struct Difference {
    /// One line for each class that differs.
    changes: Vec<String>,
    /// Patterns of the classes whose topics lose their messages.
    restarted: Vec<String>,
    /// Patterns of the present classes on disk that lose messages.
    discarded: Vec<String>,
    /// The classes before and after the change.
    present: ClassSet,
    after: ClassSet,
}

/// A consumer group that has not read all messages of topics that move.
struct LaggingGroup {
    /// Its name, its topic or filter, and its lag.
    name: String,
    has_members: bool,
}

impl Difference {
    fn between(present: Vec<Class>, wanted: &[Class]) -> Result<Self> {
        let present = ClassSet::complete(present)?;
        let after = present.replaced_by(wanted.to_vec(), &[])?.switched(Default::default());
        let mut changes = Vec::new();
        for class in wanted {
            match present.iter().find(|(_, existing)| existing.pattern == class.pattern) {
                None => changes.push(format!("+ {}", class.pattern)),
                Some((_, existing)) if existing != class => {
                    changes.push(format!("~ {}: {}", class.pattern, settings(existing, class)));
                }
                Some(_) => {}
            }
        }
        let is_gone = |existing: &Class| wanted.iter().all(|class| class.pattern != existing.pattern);
        let gone = present.iter().filter(|(_, existing)| is_gone(existing));
        changes.extend(gone.map(|(_, existing)| format!("- {}", existing.pattern)));
        let patterns = |set: &ClassSet| -> Vec<String> {
            set.iter().map(|(_, class)| class.pattern.to_string()).collect()
        };
        if changes.is_empty() && patterns(&present) != patterns(&after) {
            changes.push(format!("order: {}", patterns(&after).join(", ")));
        }
        let restarted = after.iter().filter(|(id, _)| present.is_later(*id));
        let restarted = restarted.map(|(_, class)| class.pattern.to_string()).collect();
        let discarded = Vec::new();
        Ok(Self { changes, restarted, discarded, present, after })
    }

    fn lagging_groups(&self, admin: &AdminArgs) -> Result<Vec<LaggingGroup>> {
        if self.restarted.is_empty() {
            return Ok(Vec::new());
        }
        let answer = ask(admin, &GroupsRequest::default())?.decode()?;
        let lagging = |Group { group, topic, lag, members, .. }: &Group| {
            let moves = self
                .after
                .partitions_of_filter(topic)
                .any(|partition| self.present.is_later(partition.class));
            (moves && *lag > 0).then(|| LaggingGroup {
                name: format!("{group} on {topic} (lag {lag})"),
                has_members: !members.is_empty(),
            })
        };
        let mut groups: Vec<_> = answer.groups.iter().filter_map(lagging).collect();
        if answer.truncated || !answer.silent_nodes.is_empty() {
            let name = "groups that the cluster could not list".to_owned();
            groups.push(LaggingGroup { name, has_members: true });
        }
        Ok(groups)
    }

    fn text(&self) -> String {
        if self.changes.is_empty() {
            return "the cluster has these classes already\n".to_owned();
        }
        let mut text = self.changes.join("\n") + "\n";
        if !self.restarted.is_empty() {
            text += &format!(
                "This discards the history of all topics in {}. Their last values, which MQTT calls retained \
                 messages, are kept. Their subscribers reconnect and are told about the gap.\n",
                self.restarted.join(", ")
            );
        }
        if !self.discarded.is_empty() {
            text += &format!(
                "Messages on disk of {} would be lost, which needs --discard.\n",
                self.discarded.join(", ")
            );
        }
        text
    }
}

/// The settings that differ, as `name before -> after`.
fn settings(before: &Class, after: &Class) -> String {
    let fields =
        |class: &Class| sorted_json(&ClassLine::from(class)).as_object().cloned().unwrap_or_default();
    let before = fields(before);
    let after = fields(after);
    let changed = after.iter().filter(|(name, value)| before[*name] != **value);
    changed.map(|(name, value)| format!("{name} {} -> {value}", before[name])).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_proto::class::{Pattern, Storage, built_in};

    #[test]
    fn difference_names_changes_and_topics_that_lose_their_messages() {
        let present = built_in();
        let none = Difference::between(present.clone(), &present).unwrap();
        assert!(none.changes.is_empty());
        assert!(none.restarted.is_empty());
        assert!(none.discarded.is_empty());
        let mut wanted = present.clone();
        let chat = Class { pattern: Pattern::new("chat.>").unwrap(), ..wanted[0].clone() };
        wanted[0].partitions = 7;
        wanted[1].retain.messages = 5;
        wanted.remove(2);
        wanted.insert(0, chat);
        let difference = Difference::between(present, &wanted).unwrap();
        let changes = [
            "+ chat.>",
            "~ user.{id}.msg: partitions 128 -> 7",
            "~ $notice.>: retain_messages 1000 -> 5",
            "- $presence.>",
        ];
        assert_eq!(difference.changes, changes);
        // The topics of the removed class move to the last class.
        assert_eq!(difference.restarted, ["chat.>", "user.{id}.msg", ">"]);
    }

    #[test]
    fn difference_names_classes_on_disk_that_lose_their_messages() {
        let mut present = built_in();
        let mut wanted = built_in();
        present[0].storage = Storage::Disk;
        wanted[0].storage = Storage::Memory;
        let difference = Difference::between(present, &wanted).unwrap();
        assert_eq!(difference.changes, [r#"~ user.{id}.msg: storage "disk" -> "memory""#]);
        assert_eq!(difference.discarded, ["user.{id}.msg"]);
    }
}
