//! The changes that an operator makes to the classes during a run.
//!
//! None of them changes the retention of a topic, so the oracles can go by the classes with which a run
//! begins.

use multibeam_model::class::{Class, OWN_PATTERN, Pattern, Storage};
use serde::{Deserialize, Serialize};

/// Partitions of a class that gets a key.
const KEYED_PARTITIONS: u16 = 4;

/// A class is not split further, so that a run stays fast.
const PARTITIONS_MAX: u16 = 256;

/// What an operator does with the class of a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClassChange {
    /// Gives the topic a class of its own, or removes that class again.
    OwnClass,
    /// Gives the class a key, or adds a class with a key for the topics with the same first segment. The
    /// cluster refuses that if it would merge partitions.
    Key,
    /// As `Key`, but lets a merge discard the messages.
    KeyOrDiscard,
    /// Doubles the partitions of the class.
    MorePartitions,
    /// Moves the class to disk.
    ToDisk,
    /// Doubles the partitions of the internal class that has the MQTT sessions and the progress of groups.
    MoreSessionPartitions,
    /// Removes the class, if that leaves the retention of the topic as it is. That holds for each class that
    /// another change has added.
    Remove,
    /// Cancels the pending change.
    Cancel,
}

impl ClassChange {
    /// Changes a list of classes. Returns the patterns of those that may lose their messages.
    pub(crate) fn apply(self, topic: &str, classes: &mut Vec<Class>) -> Vec<Pattern> {
        let at = classes.iter().position(|class| super::matches(class.pattern.as_str(), topic));
        let at = at.expect("the last class matches every topic");
        let current = classes[at].clone();
        match self {
            Self::OwnClass if current.pattern.as_str() == topic => drop(classes.remove(at)),
            Self::OwnClass => classes.insert(0, Class { pattern: pattern(topic), partitions: 1, ..current }),
            Self::Key | Self::KeyOrDiscard => {
                let Some(keyed) = keyed_pattern(&current.pattern, topic) else { return Vec::new() };
                if current.pattern.as_str() != ">" {
                    classes.remove(at);
                }
                classes.insert(at, Class { pattern: keyed.clone(), partitions: KEYED_PARTITIONS, ..current });
                return Vec::from_iter((self == Self::KeyOrDiscard).then_some(keyed));
            }
            Self::MorePartitions => double(&mut classes[at]),
            Self::ToDisk => classes[at].storage = Storage::Disk,
            Self::MoreSessionPartitions => {
                classes.iter_mut().filter(|class| class.pattern.as_str() == OWN_PATTERN).for_each(double);
            }
            Self::Remove => {
                let receiver = classes[at + 1..].iter().find(|it| super::matches(it.pattern.as_str(), topic));
                if receiver.is_some_and(|receiver| has_same_settings(receiver, &current)) {
                    classes.remove(at);
                }
            }
            Self::Cancel => {}
        }
        Vec::new()
    }
}

/// Whether two classes differ at most in their topics, their partitions and their storage.
fn has_same_settings(class: &Class, other: &Class) -> bool {
    let Class { partitions, storage, .. } = *other;
    Class { pattern: other.pattern.clone(), partitions, storage, ..class.clone() } == *other
}

fn double(class: &mut Class) {
    if class.partitions * 2 <= PARTITIONS_MAX {
        class.partitions *= 2;
    }
}

/// A pattern with a key that takes topics only from the class with the `present` pattern.
fn keyed_pattern(present: &Pattern, topic: &str) -> Option<Pattern> {
    let text = present.as_str();
    let keyed = if present.key_segment().is_some() {
        return None;
    } else if text == ">" {
        format!("{}.{{key}}.>", topic.split_once('.')?.0)
    } else if text.contains('*') {
        text.replacen('*', "{key}", 1)
    } else {
        format!("{}.{{key}}.>", text.strip_suffix(".>")?)
    };
    Some(pattern(&keyed))
}

fn pattern(text: &str) -> Pattern {
    Pattern::new(text).unwrap_or_else(|error| unreachable!("{text}: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::ClassPlan;

    #[test]
    fn class_is_removed_only_if_its_topics_keep_their_retention() {
        let planned = [ClassPlan::new("b.>", 1, 5), ClassPlan::new(">", 1, 9)];
        let first = crate::plan::classes::class_set(&planned).configured().to_vec();
        let mut classes = first.clone();
        ClassChange::Key.apply("a.1", &mut classes);
        ClassChange::ToDisk.apply("a.1", &mut classes);
        assert_eq!(classes.len(), 3);
        for topic in ["a.1", "b.1", "c.1"] {
            ClassChange::Remove.apply(topic, &mut classes);
        }
        assert_eq!(classes, first);
    }
}
