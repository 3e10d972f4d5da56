//! The built-in classes, and the defaults of the classes that an operator adds.

use super::{
    BURST_DEFAULT, Class, FLOOR_MESSAGES, LIVE_PATTERN, NOTICE_PATTERN, OWN_PATTERN, Overflow, PartitionSet,
    Pattern, RETAIN_BYTES_MAX, Retention, Storage, USER_PATTERN, WhenFull, is_internal,
};
use std::time::Duration;

/// The number of partitions of a class with a key that does not set it.
const KEYED_PARTITIONS_DEFAULT: u16 = 16;

/// Inserts those of the default classes that the operator has not configured.
pub(super) fn add_missing(classes: &mut Vec<Class>, defaults: Vec<Class>) {
    for class in defaults {
        let is_configured = classes.iter().any(|other| other.pattern == class.pattern);
        // Only one class may have `on_connect`.
        let is_second_on_connect = class.on_connect && classes.iter().any(|other| other.on_connect);
        let overlaps = |other: &Class| other.pattern.scope().overlaps_filter(class.pattern.as_filter());
        // An internal class comes before all classes that would take its topics. The others only come before
        // a class for topics of any name, such as `{app}.>`.
        let is_general = |other: &Class| other.pattern.as_filter().starts_with('*') && overlaps(other);
        let at = match class.pattern.as_str() {
            OWN_PATTERN => classes.iter().position(takes_topics_of_groups),
            LIVE_PATTERN => classes.iter().position(overlaps),
            ">" => None,
            _ => classes.iter().position(is_general),
        };
        if !(is_configured || is_second_on_connect) {
            classes.insert(at.unwrap_or(classes.len()), class);
        }
    }
}

/// Whether a class matches internal topics that belong to the class of [`OWN_PATTERN`].
fn takes_topics_of_groups(class: &Class) -> bool {
    class.pattern.scope().overlaps_filter("$.*.>") && class.pattern.as_str() != LIVE_PATTERN
}

/// The same for a partition set.
pub(super) fn has_topics_of_groups(set: &PartitionSet) -> bool {
    set.scope.overlaps_filter("$.*.>") && set.settings.pattern.as_str() != LIVE_PATTERN
}

/// The [`Retention::burst`] of a class that does not set it. Classes that conflate and internal classes want
/// only the latest messages.
#[must_use]
pub fn default_burst(pattern: &str, overflow: Overflow) -> Duration {
    if overflow == Overflow::Conflate || is_internal(pattern) { Duration::ZERO } else { BURST_DEFAULT }
}

/// The number of partitions of a class that does not set it. Without a key, all messages of the class are in
/// one order.
#[must_use]
pub const fn default_partitions(pattern: &Pattern) -> u16 {
    if pattern.key_segment().is_some() { KEYED_PARTITIONS_DEFAULT } else { 1 }
}

fn built_in_pattern(text: &str) -> Pattern {
    Pattern::new(text).unwrap_or_else(|error| unreachable!("{text}: {error}"))
}

/// The built-in class `>`, for all topics that no other class matches.
#[must_use]
pub fn catch_all() -> Class {
    Class {
        pattern: built_in_pattern(">"),
        partitions: 1,
        overflow: Overflow::Gap,
        storage: Storage::Memory,
        when_full: WhenFull::Refuse,
        retain: Retention {
            messages: FLOOR_MESSAGES,
            bytes: RETAIN_BYTES_MAX,
            // A message waits for as long as a session or a group does by default.
            age: Some(Duration::from_secs(7 * 24 * 3600)),
            burst: BURST_DEFAULT,
        },
        on_connect: false,
        clients_publish: true,
        hide_sender: false,
        replicas: 3,
        min_in_sync: 2,
    }
}

/// The built-in classes of a node whose class `>` is `everything`. Those for the messages of users and for
/// notices inherit its retention, storage and replication.
#[must_use]
pub fn built_in_with(everything: Class) -> Vec<Class> {
    let is_conflating = everything.overflow == Overflow::Conflate;
    let burst = if is_conflating { BURST_DEFAULT } else { everything.retain.burst };
    let inheriting = |pattern| Class {
        pattern: built_in_pattern(pattern),
        storage: everything.storage,
        retain: Retention { burst, ..everything.retain },
        replicas: everything.replicas,
        min_in_sync: everything.min_in_sync,
        ..catch_all()
    };
    let internal = |pattern, partitions, retain| Class {
        pattern: built_in_pattern(pattern),
        partitions,
        retain,
        clients_publish: false,
        ..catch_all()
    };
    let latest = Retention { messages: 1, bytes: 4 << 20, age: None, burst: Duration::ZERO };
    let recent =
        Retention { messages: 256, age: Some(Duration::from_secs(600)), burst: BURST_DEFAULT, ..latest };
    vec![
        Class { partitions: 128, storage: Storage::Disk, ..inheriting(USER_PATTERN) },
        // Every client gets these messages.
        Class { partitions: 1, on_connect: true, clients_publish: false, ..inheriting(NOTICE_PATTERN) },
        internal("$presence.>", KEYED_PARTITIONS_DEFAULT, recent),
        internal("$connections.>", KEYED_PARTITIONS_DEFAULT, recent),
        internal(LIVE_PATTERN, 8, latest),
        // Sessions can use the memory and the time of only those shards that have one of these partitions.
        Class { storage: Storage::Disk, ..internal(OWN_PATTERN, 64, latest) },
        everything,
    ]
}

/// The classes of a node without configuration. The messages of users and the progress of groups are on disk.
#[must_use]
pub fn built_in_with_disk() -> Vec<Class> {
    built_in_with(catch_all())
}

/// The built-in classes, all in memory. They suit a shard that runs without a message store.
#[must_use]
pub fn built_in() -> Vec<Class> {
    built_in_with_disk().into_iter().map(|class| Class { storage: Storage::Memory, ..class }).collect()
}
