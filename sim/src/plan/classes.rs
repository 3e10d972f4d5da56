//! Topic classes of a plan, with a matcher of their own: oracles must not use the code that they check.

use multibeam_model::class::{Class, ClassSet, Overflow, Pattern, Retention, Storage, WhenFull};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// A topic class.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClassPlan {
    pub pattern: String,
    pub partitions: u16,
    pub overflow: OverflowPlan,
    /// Retained messages per topic.
    pub messages: u32,
    /// Retained bytes per topic.
    pub bytes: u32,
    /// Longest retention.
    pub age_ms: Option<u64>,
    /// For this long, a topic keeps messages beyond `messages` and `bytes`.
    #[serde(default)]
    pub burst_ms: u64,
    /// Every session receives its messages.
    pub on_connect: bool,
    pub is_on_disk: bool,
    /// On disk, it has `when_full = "shorten"`.
    #[serde(default)]
    pub shortens: bool,
    /// Subscribers are not told the sender of a message.
    pub hides_sender: bool,
}

/// What happens to slow subscribers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OverflowPlan {
    Gap,
    Conflate,
    Disconnect,
}

impl ClassPlan {
    /// A class in memory that retains this many messages of each topic, and sends gaps to slow subscribers.
    #[must_use]
    pub fn new(pattern: &str, partitions: u16, messages: u32) -> Self {
        Self {
            pattern: pattern.to_owned(),
            partitions,
            overflow: OverflowPlan::Gap,
            messages,
            bytes: 1 << 20,
            age_ms: None,
            burst_ms: 0,
            on_connect: false,
            is_on_disk: false,
            shortens: false,
            hides_sender: false,
        }
    }

    /// The plan for a class of the node.
    pub(crate) fn of(class: &Class) -> Self {
        let Retention { messages, bytes, age, burst } = class.retain;
        Self {
            pattern: class.pattern.to_string(),
            partitions: class.partitions,
            overflow: match class.overflow {
                Overflow::Gap => OverflowPlan::Gap,
                Overflow::Conflate => OverflowPlan::Conflate,
                Overflow::Disconnect => OverflowPlan::Disconnect,
            },
            messages,
            bytes,
            age_ms: age.map(|age| age.as_millis() as u64),
            burst_ms: burst.as_millis() as u64,
            on_connect: class.on_connect,
            is_on_disk: class.storage == Storage::Disk,
            shortens: class.when_full == WhenFull::Shorten,
            hides_sender: class.hide_sender,
        }
    }

    /// A class that conflates keeps no bursts.
    pub(crate) fn effective_burst_ms(&self) -> u64 {
        if self.overflow == OverflowPlan::Conflate { 0 } else { self.burst_ms }
    }

    fn class(&self) -> Class {
        let Self { pattern, partitions, overflow, messages, bytes, age_ms, on_connect, is_on_disk, .. } =
            self;
        Class {
            pattern: Pattern::new(pattern).unwrap_or_else(|error| unreachable!("{pattern}: {error}")),
            partitions: *partitions,
            overflow: match overflow {
                OverflowPlan::Gap => Overflow::Gap,
                OverflowPlan::Conflate => Overflow::Conflate,
                OverflowPlan::Disconnect => Overflow::Disconnect,
            },
            retain: Retention {
                messages: *messages,
                bytes: *bytes,
                age: age_ms.map(Duration::from_millis),
                burst: Duration::from_millis(self.effective_burst_ms()),
            },
            on_connect: *on_connect,
            clients_publish: true,
            storage: if *is_on_disk { Storage::Disk } else { Storage::Memory },
            when_full: if *is_on_disk && self.shortens { WhenFull::Shorten } else { WhenFull::Refuse },
            hide_sender: self.hides_sender,
            replicas: 3,
            min_in_sync: 2,
        }
    }
}

#[must_use]
pub(super) fn class_set(classes: &[ClassPlan]) -> Arc<ClassSet> {
    let set = ClassSet::complete(classes.iter().map(ClassPlan::class).collect());
    Arc::new(set.unwrap_or_else(|error| unreachable!("a plan's classes: {error}")))
}

/// Index of the topic's class.
///
/// # Panics
/// If no class matches; the last class of a plan matches every topic.
#[must_use]
pub fn class_of(classes: &[ClassPlan], topic: &str) -> usize {
    let found = classes.iter().position(|class| matches(&class.pattern, topic));
    found.unwrap_or_else(|| panic!("{topic} has no class"))
}

/// Whether a topic matches a filter or pattern: `*` and `{name}` stand for one segment, a final `>` for one
/// or more. In a pattern with a key, that `>` may also stand for none.
#[must_use]
pub fn matches(filter: &str, topic: &str) -> bool {
    let mut segments = topic.split('.');
    for wanted in filter.split('.') {
        let Some(segment) = segments.next() else { return wanted == ">" && filter.contains('{') };
        match wanted {
            ">" => return true,
            "*" => {}
            _ if wanted.starts_with('{') => {}
            _ if wanted == segment => {}
            _ => return false,
        }
    }
    segments.next().is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_match_topics() {
        for (filter, topic, expected) in [
            ("alarm.*", "alarm.fire", true),
            ("alarm.*", "alarm.fire.north", false),
            ("alarm.>", "alarm.fire.north", true),
            ("alarm.>", "alarm", false),
            (">", "a", true),
            ("user.{id}.msg", "user.7.msg", true),
            ("user.{id}.msg", "user.7.x", false),
            ("device.{id}.>", "device.7", true),
            ("*.fire", "alarm.fire", true),
        ] {
            assert_eq!(matches(filter, topic), expected, "{filter} {topic}");
        }
    }
}
