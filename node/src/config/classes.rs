//! Topic classes in the configuration file: the `[[class]]` tables.
//!
//! A missing key has the value of the built-in class with the same pattern, else that of the catch-all class
//! `>`, which the file may redefine. Two keys are not taken from the catch-all: `partitions`, whose default
//! depends on the pattern, and `on_connect`, since only one class can have it.

use super::layers::Source;
use super::limits::Setting;
use super::{ConfigError, KeyHelp};
use multibeam_proto::class::{
    Class, ClassError, ClassSet, DISK_RETAIN_BYTES_MAX, DISK_RETAIN_MESSAGES_MAX, Overflow, PARTITIONS_MAX,
    Pattern, REPLICAS_MAX, RETAIN_BYTES_MAX, RETAIN_MESSAGES_MAX, Retention, Storage, built_in_with,
    built_in_with_disk, catch_all, default_burst, default_partitions,
};
use serde::Deserialize;
use std::ops::RangeInclusive;
use std::time::Duration;
use toml::Spanned;

/// Valid age limits: up to a year. A class without a limit keeps messages longer.
const RETAIN_SECONDS: RangeInclusive<u64> = 1..=365 * 24 * 60 * 60;

/// The highest `burst_seconds`: one day.
const BURST_SECONDS_MAX: u64 = 24 * 60 * 60;

/// One `[[class]]` table.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ClassTable {
    pattern: Spanned<String>,
    partitions: Option<Spanned<u64>>,
    storage: Option<Storage>,
    overflow: Option<OverflowWord>,
    retain_messages: Option<Spanned<u64>>,
    retain_bytes: Option<Spanned<u64>>,
    retain_seconds: Option<Spanned<toml::Value>>,
    burst_seconds: Option<Spanned<u64>>,
    on_connect: Option<Spanned<bool>>,
    clients_publish: Option<bool>,
    hide_sender: Option<bool>,
    replicas: Option<Spanned<u64>>,
    min_in_sync: Option<Spanned<u64>>,
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
enum OverflowWord {
    Gap,
    Conflate,
    Disconnect,
}

impl From<OverflowWord> for Overflow {
    fn from(word: OverflowWord) -> Self {
        match word {
            OverflowWord::Gap => Self::Gap,
            OverflowWord::Conflate => Self::Conflate,
            OverflowWord::Disconnect => Self::Disconnect,
        }
    }
}

/// Name of an overflow policy in the file and in output.
#[must_use]
pub const fn overflow_word(overflow: Overflow) -> &'static str {
    match overflow {
        Overflow::Gap => "gap",
        Overflow::Conflate => "conflate",
        Overflow::Disconnect => "disconnect",
    }
}

/// The classes of a node whose file has none.
pub(super) fn default_classes() -> ClassSet {
    ClassSet::complete(built_in_with_disk()).expect("the built-in classes are valid")
}

/// Combines the classes of the file with the built-in ones. `storage` is the top-level key, which sets that
/// of the catch-all.
pub(super) fn class_set(
    tables: &[ClassTable],
    storage: Option<Storage>,
    source: Source<'_>,
) -> Result<ClassSet, ConfigError> {
    let patterns = patterns(tables, source)?;
    let mut everything = catch_all();
    everything.storage = storage.unwrap_or(everything.storage);
    if let Some(at) = patterns.iter().position(Pattern::is_everything) {
        everything = tables[at].class(&patterns[at], &everything, source)?;
    }
    let classes =
        tables.iter().zip(&patterns).map(|(table, pattern)| table.class(pattern, &everything, source));
    let classes: Vec<Class> = classes.collect::<Result<_, _>>()?;
    ClassSet::with_defaults(classes, built_in_with(everything))
        .map_err(|error| locate(tables, &error, source))
}

/// The pattern of each table. Fails if an earlier pattern covers a later one.
fn patterns(tables: &[ClassTable], source: Source<'_>) -> Result<Vec<Pattern>, ConfigError> {
    let mut patterns: Vec<Pattern> = Vec::with_capacity(tables.len());
    for (at, table) in tables.iter().enumerate() {
        let text = table.pattern.get_ref();
        let wrong = |detail| source.error(table.pattern.span().start, detail);
        let pattern =
            Pattern::new(text).map_err(|error| wrong(format!("{text:?} is not a topic pattern: {error}")))?;
        for (other, before) in patterns.iter().zip(&tables[..at]) {
            let line = source.line(before.pattern.span().start);
            if *other == pattern {
                return Err(wrong(format!(
                    "the pattern {pattern} already has a class in line {line}; remove one of them"
                )));
            }
            // The catch-all always has the lowest precedence.
            if !other.is_everything() && other.scope().covers(pattern.scope()) {
                return Err(wrong(format!(
                    "the class {pattern} would have no topics, because the earlier class {other} in line \
                     {line} matches all of them; put {pattern} before it"
                )));
            }
        }
        patterns.push(pattern);
    }
    Ok(patterns)
}

impl ClassTable {
    /// The class of this table. Missing keys come from the built-in class with the same pattern, or else from
    /// the catch-all `everything`. `source` locates errors in the file.
    fn class(&self, pattern: &Pattern, everything: &Class, source: Source<'_>) -> Result<Class, ConfigError> {
        let built_in = built_in_with(everything.clone()).into_iter().find(|class| class.pattern == *pattern);
        let base = built_in.unwrap_or_else(|| Class {
            pattern: pattern.clone(),
            partitions: default_partitions(pattern),
            on_connect: false,
            ..everything.clone()
        });
        let replicas = number(self.replicas.as_ref(), base.replicas);
        let overflow = self.overflow.map_or(base.overflow, Overflow::from);
        let burst = self.burst(&base, overflow, source)?;
        Ok(Class {
            pattern: base.pattern,
            partitions: number(self.partitions.as_ref(), base.partitions),
            storage: self.storage.unwrap_or(base.storage),
            when_full: base.when_full,
            overflow,
            retain: Retention {
                messages: number(self.retain_messages.as_ref(), base.retain.messages),
                bytes: number(self.retain_bytes.as_ref(), base.retain.bytes),
                age: self.age(base.retain.age, source)?,
                burst,
            },
            on_connect: self.on_connect.as_ref().map_or(base.on_connect, |word| *word.get_ref()),
            clients_publish: self.clients_publish.unwrap_or(base.clients_publish),
            hide_sender: self.hide_sender.unwrap_or(base.hide_sender),
            replicas,
            min_in_sync: number(self.min_in_sync.as_ref(), base.min_in_sync.min(replicas)),
        })
    }

    /// The age limit of this table, or `inherited` if it has no such key. `None` means no limit.
    fn age(&self, inherited: Option<Duration>, source: Source<'_>) -> Result<Option<Duration>, ConfigError> {
        let Some(seconds) = &self.retain_seconds else { return Ok(inherited) };
        if seconds.get_ref().as_str() == Some("none") {
            return Ok(None);
        }
        let number = seconds.get_ref().as_integer().and_then(|number| u64::try_from(number).ok());
        if let Some(number) = number.filter(|number| RETAIN_SECONDS.contains(number)) {
            return Ok(Some(Duration::from_secs(number)));
        }
        let pattern = self.pattern.get_ref();
        let low = RETAIN_SECONDS.start();
        let high = RETAIN_SECONDS.end();
        let detail = format!(
            "{pattern}: retain_seconds must be from {low} to {high}, or \"none\" to keep messages of any age"
        );
        Err(source.error(seconds.span().start, detail))
    }

    /// A class inherits the time for bursts only if both it and its `base` can have one.
    fn burst(&self, base: &Class, overflow: Overflow, source: Source<'_>) -> Result<Duration, ConfigError> {
        let pattern = self.pattern.get_ref();
        let Some(seconds) = &self.burst_seconds else {
            let default = default_burst(pattern, overflow);
            let inherits = !default.is_zero() && base.overflow != Overflow::Conflate;
            return Ok(if inherits { base.retain.burst } else { default });
        };
        if *seconds.get_ref() <= BURST_SECONDS_MAX {
            return Ok(Duration::from_secs(*seconds.get_ref()));
        }
        let detail = format!("{pattern}: burst_seconds must be from 0 to {BURST_SECONDS_MAX}");
        Err(source.error(seconds.span().start, detail))
    }

    /// Position of a key, or of the pattern if the key is missing.
    fn key_at(&self, key: &str) -> usize {
        let number = |number: &Option<Spanned<u64>>| number.as_ref().map(|number| number.span().start);
        let at = match key {
            "partitions" => number(&self.partitions),
            "retain_messages" => number(&self.retain_messages),
            "retain_bytes" => number(&self.retain_bytes),
            "burst_seconds" => number(&self.burst_seconds),
            "replicas" => number(&self.replicas),
            "min_in_sync" => number(&self.min_in_sync),
            "on_connect" => self.on_connect.as_ref().map(|word| word.span().start),
            _ => None,
        };
        at.unwrap_or_else(|| self.pattern.span().start)
    }
}

/// The number in the file, else `base`. A number too large for its type becomes the largest value, which is
/// out of range.
fn number<T: Setting>(given: Option<&Spanned<u64>>, base: T) -> T {
    given.map_or(base, |given| T::from_number(*given.get_ref()))
}

/// Adds the line and a remedy to an error of the class set.
fn locate(tables: &[ClassTable], error: &ClassError, source: Source<'_>) -> ConfigError {
    let (pattern, key) = match error {
        ClassError::TooMany
        | ClassError::TooManyPartitions(_)
        | ClassError::TooManySets
        | ClassError::TooManyChildren { .. }
        | ClassError::PlanRunning
        | ClassError::NotEverything
        | ClassError::InvalidHistory
        | ClassError::IdsUsedUp => ("", "pattern"),
        ClassError::Twice(pattern) => (pattern.as_str(), "pattern"),
        ClassError::Range { pattern, what, .. } => (pattern.as_str(), *what),
        ClassError::OnConnect(pattern) => (pattern.as_str(), "on_connect"),
    };
    let advice = match error {
        ClassError::TooMany => " (the built-in classes count too)",
        ClassError::Twice(_) => "; remove one of them",
        ClassError::Range { .. }
        | ClassError::TooManyPartitions(_)
        | ClassError::TooManySets
        | ClassError::TooManyChildren { .. }
        | ClassError::PlanRunning
        | ClassError::NotEverything
        | ClassError::InvalidHistory
        | ClassError::IdsUsedUp => "",
        ClassError::OnConnect(_) => "; give it partitions = 1, or set on_connect = false",
    };
    let table = tables.iter().rfind(|table| table.pattern.get_ref() == pattern).or(tables.last());
    source.error(table.map_or(0, |table| table.key_at(key)), format!("{error}{advice}"))
}

/// The keys of a `[[class]]` table, in the order of the documentation.
#[must_use]
pub fn class_settings() -> Vec<KeyHelp> {
    let everything = catch_all();
    let setting =
        |key, default: &str, values: String, help| KeyHelp { key, default: default.to_owned(), values, help };
    let range = |max: u64| format!("1 to {max}");
    let retained = |memory: u32, disk: u32| format!("1 to {memory}, or to {disk} on disk");
    let low = RETAIN_SECONDS.start();
    let high = RETAIN_SECONDS.end();
    vec![
        setting(
            "pattern",
            "required",
            "a pattern".to_owned(),
            "The pattern of the topics that belong to this class. A topic belongs to the first class that \
             matches it.",
        ),
        setting(
            "partitions",
            "16 if the pattern has a key, otherwise 1",
            range(PARTITIONS_MAX.into()),
            "The least number of partitions, the ordered logs across which the topics of the class are \
             spread by key. It is not inherited. Raising it splits each partition into the same number, and \
             keeps all messages. Lowering it has no effect on a running cluster, because partitions \
             never merge.",
        ),
        setting(
            "storage",
            everything.storage.label(),
            "`memory`, `disk`".to_owned(),
            "Where the messages are kept. The built-in classes `user.{id}.msg` and `$.{key}.>` are on disk. \
             With `disk`, a publish is acknowledged only after every in-sync replica has synced it, and \
             messages survive a restart or a power loss of all nodes. A change to `disk` keeps the stored \
             messages, and a change to `memory` discards them.",
        ),
        setting(
            "overflow",
            overflow_word(everything.overflow),
            "`gap`, `conflate`, `disconnect`".to_owned(),
            "What happens to a subscriber that falls too far behind. With `gap`, it is told which messages \
             it missed. With `conflate`, it gets only the newest message, and with `disconnect`, its \
             connection is closed.",
        ),
        setting(
            "retain_messages",
            &everything.retain.messages.to_string(),
            retained(RETAIN_MESSAGES_MAX, DISK_RETAIN_MESSAGES_MAX),
            "Maximum number of messages that are retained per topic. The oldest are evicted first, once they \
             are older than `burst_seconds`.",
        ),
        setting(
            "retain_bytes",
            &everything.retain.bytes.to_string(),
            retained(RETAIN_BYTES_MAX, DISK_RETAIN_BYTES_MAX),
            "Maximum size in bytes of the messages that are retained per topic. The oldest are evicted \
             first, once they are older than `burst_seconds`.",
        ),
        setting(
            "retain_seconds",
            &everything.retain.age.unwrap_or_default().as_secs().to_string(),
            format!("{low} to {high}, or `\"none\"`"),
            "Maximum age of retained messages, in seconds. With `\"none\"`, the class keeps messages of any \
             age. In memory, a message that was published with QoS 0 is only kept for `burst_seconds`.",
        ),
        setting(
            "burst_seconds",
            &everything.retain.burst.as_secs().to_string(),
            format!("0 to {BURST_SECONDS_MAX}"),
            "For this long, a topic keeps messages beyond `retain_messages` and `retain_bytes`, up to 64 MiB \
             in all, so that subscribers can catch up after a burst. It is 0 in a class that conflates.",
        ),
        setting(
            "on_connect",
            "false",
            "`true`, `false`".to_owned(),
            "Whether this class carries the system messages that a client can ask for when it connects. \
             Only one class may set this, and it must have a single partition.",
        ),
        setting(
            "clients_publish",
            "true",
            "`true`, `false`".to_owned(),
            "Whether clients may publish to the topics of this class. If `false`, only back ends and the \
             admin server may.",
        ),
        setting(
            "hide_sender",
            "false",
            "`true`, `false`".to_owned(),
            "Whether the sender is removed from messages before they are stored and delivered. The sender \
             is the subject of the publisher's token.",
        ),
        setting(
            "replicas",
            &everything.replicas.to_string(),
            range(REPLICAS_MAX.into()),
            "Number of nodes that store each partition, including its leader. Clients can connect to any \
             node, whether or not it stores the partition.",
        ),
        setting(
            "min_in_sync",
            &everything.min_in_sync.to_string(),
            "1 to `replicas`".to_owned(),
            "Number of replicas that must have a message before its publish is acknowledged. It applies to \
             clusters of at least three nodes.",
        ),
    ]
}

#[cfg(test)]
mod tests;
