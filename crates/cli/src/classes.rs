//! `multibeam classes`: prints topic classes, or the class and partition of topics, and changes those of a
//! cluster.

pub(crate) mod apply;
pub(crate) mod change;

use super::admin_client::{AdminArgs, ask};
use super::output::cell;
use super::table::table;
use super::values::topic;
use crate::terminal::print;
use anyhow::Result;
use clap::{Args, Subcommand};
use multibeam_model::class::{Class, Storage};
use multibeam_node::config::{NodeConfig, Overrides};
use multibeam_node::http::types::{
    ClassesRequest, PartitionSetInfo, PartitionSetState, PartitionSetsRequest, TopicLocation,
    TopicLocationRequest,
};
use serde::Serialize;
use std::path::{Path, PathBuf};
use std::time::Duration;

const EXAMPLES: &str =
    "A topic class holds the settings of all topics that match its pattern, such as how many \
     messages they retain.
With --admin, the command shows the classes of a running cluster. Otherwise it reads the configuration file.

Examples:
  multibeam classes                          # Show the built-in classes
  multibeam classes --config multibeam.toml  # Show the classes of a configuration file
  multibeam classes --admin 127.0.0.1:7480   # Show those of a cluster, with their partition sets
  multibeam classes user.42.msg alarm.fire   # Show the class and partition of two topics
  multibeam classes apply multibeam.toml     # Replace the classes of the running cluster \
    with those of a file";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES, args_conflicts_with_subcommands = true)]
pub(super) struct ClassesArgs {
    #[command(subcommand)]
    command: Option<ClassesCommand>,
    /// Print the class and partition of these topics, instead of listing all classes.
    #[arg(value_parser = topic)]
    topics: Vec<String>,
    /// Configuration file to read the classes from. Without one, the built-in classes are used.
    #[arg(long, value_name = "FILE", conflicts_with = "admin")]
    config: Option<PathBuf>,
    #[command(flatten)]
    admin: AdminArgs,
    /// Print JSON, one object per line.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum ClassesCommand {
    /// Replace the topic classes of a running cluster with those in a configuration file.
    Apply(apply::ApplyArgs),
    /// End a change of the classes that is still copying messages.
    Cancel(change::CancelArgs),
}

fn load(file: Option<&Path>) -> Result<NodeConfig> {
    Ok(NodeConfig::load(file, Overrides::default(), |name| std::env::var_os(name))?)
}

pub(super) fn classes(args: &ClassesArgs) -> Result<()> {
    match &args.command {
        Some(ClassesCommand::Apply(args)) => return apply::apply(args),
        Some(ClassesCommand::Cancel(args)) => return change::cancel(args),
        None => {}
    }
    print(&if args.admin.names_node() { of_cluster(args)? } else { of_file(args)? });
    Ok(())
}

fn of_file(args: &ClassesArgs) -> Result<String> {
    let classes = load(args.config.as_deref())?.shard.classes;
    let locations: Vec<TopicLocation> =
        args.topics.iter().map(|topic| TopicLocation::of(&classes, topic)).collect();
    Ok(match (locations.is_empty(), args.json) {
        (true, false) => class_table(classes.configured(), &[], "the file"),
        (true, true) => lines(classes.configured().iter().map(ClassLine::from)),
        (false, false) => topic_table(locations),
        (false, true) => lines(locations.iter()),
    })
}

/// The partitions of a cluster depend on the classes that it has had before, so no file tells them.
fn of_cluster(args: &ClassesArgs) -> Result<String> {
    if !args.topics.is_empty() {
        let location =
            |topic: &String| ask(&args.admin, &TopicLocationRequest { topic: topic.clone() })?.decode();
        let locations = args.topics.iter().map(location).collect::<Result<Vec<TopicLocation>>>()?;
        return Ok(if args.json { lines(locations.iter()) } else { topic_table(locations) });
    }
    let classes = ask(&args.admin, &ClassesRequest {})?.decode()?;
    let sets = ask(&args.admin, &PartitionSetsRequest {})?.decode()?;
    if !args.json {
        return Ok(format!("{}\n{}", class_table(&classes, &sets, "the cluster"), set_table(&sets)));
    }
    Ok(lines(classes.iter().map(|class| ClassWithSets {
        class: class.into(),
        sets: sets.iter().filter(|set| set.class == class.pattern.as_str()).collect(),
    })))
}

fn set_table(sets: &[PartitionSetInfo]) -> String {
    let head = ["set", "class", "topics", "key segment", "partitions", "storage", "state"];
    let mut rows = vec![head.map(str::to_owned)];
    rows.extend(sets.iter().map(|set| {
        let state = match set.state {
            PartitionSetState::Active => "active",
            PartitionSetState::Retired => "retired",
            PartitionSetState::Pending => "pending",
        };
        [
            set.id.to_string(),
            set.class.clone(),
            set.filters.join(" and "),
            cell(set.key_segment),
            set.partitions.to_string(),
            set.storage.label().to_owned(),
            state.to_owned(),
        ]
    }));
    table(&rows)
}

/// The partitions that a class has in its active sets, or else those that it is configured with.
fn partitions_of(class: &Class, sets: &[PartitionSetInfo]) -> u32 {
    let own = sets
        .iter()
        .filter(|set| set.class == class.pattern.as_str() && set.state == PartitionSetState::Active);
    own.map(|set| u32::from(set.partitions))
        .reduce(u32::saturating_add)
        .unwrap_or_else(|| class.partitions.into())
}

/// A number of partitions of a class, followed by its setting if that differs.
fn partitions_text(partitions: u32, class: &Class) -> String {
    if partitions == u32::from(class.partitions) {
        partitions.to_string()
    } else {
        format!("{partitions} (configured {})", class.partitions)
    }
}

/// `source` names where the classes are from that are not built in.
fn class_table(classes: &[Class], sets: &[PartitionSetInfo], source: &str) -> String {
    let head = [
        "class",
        "partitions",
        "storage",
        "overflow",
        "messages",
        "bytes",
        "age",
        "burst",
        "on connect",
        "clients publish",
        "sender",
        "replicas",
        "in sync",
        "when full",
        "from",
    ];
    let mut rows = vec![head.map(str::to_owned)];
    let built_in = NodeConfig::with_data_dir(PathBuf::new()).class_file().classes;
    for class in classes {
        rows.push([
            class.pattern.to_string(),
            partitions_text(partitions_of(class, sets), class),
            class.storage.label().to_owned(),
            class.overflow.label().to_owned(),
            class.messages_max().map_or("any".to_owned(), |count| count.to_string()),
            class.retain.bytes.to_string(),
            class.retain.age.map_or("any".to_owned(), age),
            if class.retain.burst.is_zero() { "none".to_owned() } else { age(class.retain.burst) },
            if class.on_connect { "yes" } else { "no" }.to_owned(),
            if class.clients_publish { "yes" } else { "no" }.to_owned(),
            if class.hide_sender { "hidden" } else { "shown" }.to_owned(),
            class.replicas.to_string(),
            class.min_in_sync.to_string(),
            cell(when_full(class)),
            if built_in.contains(class) { "built-in" } else { source }.to_owned(),
        ]);
    }
    table(&rows)
}

/// The setting `when_full`, which a class in memory does not have.
fn when_full(class: &Class) -> Option<&'static str> {
    (class.storage == Storage::Disk).then(|| class.when_full.label())
}

/// A class as a line of JSON. The fields are printed in this order.
#[derive(Serialize)]
struct ClassLine<'a> {
    pattern: &'a str,
    partitions: u16,
    storage: &'static str,
    overflow: &'static str,
    retain_messages: Option<u32>,
    retain_bytes: u32,
    retain_seconds: Option<u64>,
    burst_seconds: u64,
    on_connect: bool,
    clients_publish: bool,
    hide_sender: bool,
    replicas: u8,
    min_in_sync: u8,
    when_full: Option<&'static str>,
}

impl<'a> From<&'a Class> for ClassLine<'a> {
    fn from(class: &'a Class) -> Self {
        Self {
            pattern: class.pattern.as_str(),
            partitions: class.partitions,
            storage: class.storage.label(),
            overflow: class.overflow.label(),
            retain_messages: class.messages_max(),
            retain_bytes: class.retain.bytes,
            retain_seconds: class.retain.age.map(|age| age.as_secs()),
            burst_seconds: class.retain.burst.as_secs(),
            on_connect: class.on_connect,
            clients_publish: class.clients_publish,
            hide_sender: class.hide_sender,
            replicas: class.replicas,
            min_in_sync: class.min_in_sync,
            when_full: when_full(class),
        }
    }
}

/// A class of a cluster as a line of JSON.
#[derive(Serialize)]
struct ClassWithSets<'a> {
    #[serde(flatten)]
    class: ClassLine<'a>,
    sets: Vec<&'a PartitionSetInfo>,
}

fn topic_table(locations: Vec<TopicLocation>) -> String {
    let mut rows = vec![["topic", "class", "key", "partition", "of"].map(str::to_owned)];
    let row =
        |TopicLocation { topic, class, key, partition, of }| [topic, class, key, partition, of.to_string()];
    rows.extend(locations.into_iter().map(row));
    table(&rows)
}

fn lines<T: Serialize>(values: impl Iterator<Item = T>) -> String {
    // Strings and numbers always serialize.
    values.map(|value| serde_json::to_string(&value).unwrap_or_default() + "\n").collect()
}

/// Formats an age in the largest unit that leaves no remainder.
fn age(age: Duration) -> String {
    let seconds = age.as_secs();
    let units = [(86_400, "d"), (3_600, "h"), (60, "min")];
    let unit = units.into_iter().find(|(unit, _)| seconds.is_multiple_of(*unit));
    let (unit, name) = unit.unwrap_or((1, "s"));
    format!("{} {name}", seconds / unit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn age_uses_the_largest_whole_unit() {
        for (seconds, text) in [(1, "1 s"), (90, "90 s"), (600, "10 min"), (7200, "2 h"), (172_800, "2 d")] {
            assert_eq!(age(Duration::from_secs(seconds)), text);
        }
    }
}
