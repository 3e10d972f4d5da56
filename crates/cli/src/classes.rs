//! `multibeam classes`: prints topic classes, or the class and partition of topics, and changes those of a
//! cluster.

pub(crate) mod apply;

use super::table::table;
use super::values::topic;
use anyhow::Result;
use clap::{Args, Subcommand};
use multibeam_node::config::{NodeConfig, Overrides, overflow_word};
use multibeam_proto::class::{Class, ClassSet, built_in_with_disk};
use serde::Serialize;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const EXAMPLES: &str =
    "A topic class holds the settings of all topics that match its pattern, such as how many \
     messages they retain.
Only 'apply' contacts a node. Otherwise the command reads the configuration file.

Examples:
  multibeam classes                          # Show the built-in classes
  multibeam classes --config multibeam.toml  # Show the classes of a configuration file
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
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Print JSON, one object per line.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum ClassesCommand {
    /// Replace the topic classes of a running cluster with those in a configuration file.
    Apply(apply::ApplyArgs),
}

fn load(file: Option<&Path>) -> Result<Arc<ClassSet>> {
    let config = NodeConfig::load(file, Overrides::default(), |name| std::env::var_os(name));
    Ok(config?.shard.classes)
}

pub(super) fn classes(args: &ClassesArgs) -> Result<()> {
    if let Some(ClassesCommand::Apply(args)) = &args.command {
        return apply::apply(args);
    }
    let classes = &load(args.config.as_deref())?;
    let text = match (args.topics.is_empty(), args.json) {
        (true, false) => class_table(classes),
        (true, true) => lines(classes.iter().map(|(_, class)| ClassLine::from(class))),
        (false, false) => topic_table(classes, &args.topics),
        (false, true) => lines(args.topics.iter().map(|topic| TopicLine::of(classes, topic))),
    };
    // Ignore the error if standard output is closed.
    let _ = std::io::stdout().write_all(text.as_bytes());
    Ok(())
}

fn class_table(classes: &ClassSet) -> String {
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
        "from",
    ];
    let mut rows = vec![head.map(str::to_owned)];
    for (_, class) in classes.iter() {
        rows.push([
            class.pattern.to_string(),
            class.partitions.to_string(),
            class.storage.label().to_owned(),
            overflow_word(class.overflow).to_owned(),
            class.retain.messages.to_string(),
            class.retain.bytes.to_string(),
            class.retain.age.map_or("any".to_owned(), age),
            if class.retain.burst.is_zero() { "none".to_owned() } else { age(class.retain.burst) },
            if class.on_connect { "yes" } else { "no" }.to_owned(),
            if class.clients_publish { "yes" } else { "no" }.to_owned(),
            if class.hide_sender { "hidden" } else { "shown" }.to_owned(),
            class.replicas.to_string(),
            class.min_in_sync.to_string(),
            if built_in_with_disk().contains(class) { "built-in" } else { "the file" }.to_owned(),
        ]);
    }
    table(&rows)
}

/// A class as a line of JSON. The fields are printed in this order.
#[derive(Serialize)]
struct ClassLine<'a> {
    pattern: &'a str,
    partitions: u16,
    storage: &'static str,
    overflow: &'static str,
    retain_messages: u32,
    retain_bytes: u32,
    retain_seconds: Option<u64>,
    burst_seconds: u64,
    on_connect: bool,
    clients_publish: bool,
    hide_sender: bool,
    replicas: u8,
    min_in_sync: u8,
}

impl<'a> From<&'a Class> for ClassLine<'a> {
    fn from(class: &'a Class) -> Self {
        Self {
            pattern: class.pattern.as_str(),
            partitions: class.partitions,
            storage: class.storage.label(),
            overflow: overflow_word(class.overflow),
            retain_messages: class.retain.messages,
            retain_bytes: class.retain.bytes,
            retain_seconds: class.retain.age.map(|age| age.as_secs()),
            burst_seconds: class.retain.burst.as_secs(),
            on_connect: class.on_connect,
            clients_publish: class.clients_publish,
            hide_sender: class.hide_sender,
            replicas: class.replicas,
            min_in_sync: class.min_in_sync,
        }
    }
}

/// Class and partition of a topic.
#[derive(Serialize)]
struct TopicLine<'a> {
    topic: &'a str,
    class: &'a str,
    key: &'a str,
    /// Class and number, as in receipts and cursors.
    partition: String,
    /// Number of partitions of the class.
    of: u16,
}

impl<'a> TopicLine<'a> {
    fn of(classes: &'a ClassSet, topic: &'a str) -> Self {
        let (class, key) = classes.class_of(topic);
        let class = classes.class(class);
        let partition = classes.partition_of(topic);
        Self {
            topic,
            class: class.pattern.as_str(),
            key,
            partition: multibeam_client::PartitionId(partition.number()).to_string(),
            of: class.partitions,
        }
    }
}

fn topic_table(classes: &ClassSet, topics: &[String]) -> String {
    let mut rows = vec![["topic", "class", "key", "partition", "of"].map(str::to_owned)];
    rows.extend(topics.iter().map(|topic| {
        let TopicLine { topic, class, key, partition, of } = TopicLine::of(classes, topic);
        [topic.into(), class.into(), key.into(), partition, of.to_string()]
    }));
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
