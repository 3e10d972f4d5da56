//! Limits that several parts of a node have to agree on. The preview of a change of the classes warns of
//! those of the protocols.

use std::time::Duration;

/// The subscriptions that one connection may have. No setting of a node changes it.
pub const SUBSCRIPTIONS_MAX: usize = 4096;

/// A publish waits this long for a leader that can take it, and is then refused.
///
/// That covers a hand-over with the slowest supported disks. By default, a node that is cut off has also sent
/// its waiting clients away by then, and they repeat their publishes at a node that can take them.
pub const LEADER_WAIT_MAX: Duration = Duration::from_secs(4);

/// A publish may take this much longer while a change of the classes is pending, so that it outlasts the
/// longest pause for a seal.
pub const SPLIT_ALLOWANCE: Duration = Duration::from_secs(4);

/// Half of what nginx and Apache allow for a line of a request. It holds a class of 1,024 partitions whose
/// offsets differ by 10,000, however high they are.
pub const EVENT_ID_BYTES_MAX: usize = 4096;

/// About how many partitions fit into the id of a server-sent event, at four bytes for each.
pub(crate) const ID_PARTITIONS_MAX: usize = EVENT_ID_BYTES_MAX / 4;

/// The [weight](weight_of) up to which a persistent MQTT session may add subscriptions. Its stored state then
/// fits into one frame, with two wills and the packets in flight. A split may make it larger (G9).
pub const SESSION_WEIGHT_MAX: usize = 32 * 1024;

/// The encoded size of a subscription of an MQTT session with this many cursors.
pub const fn weight_of(filter: &str, cursors: usize) -> usize {
    const SUBSCRIPTION_WEIGHT: usize = 12;
    const CURSOR_WEIGHT: usize = 28;
    SUBSCRIPTION_WEIGHT + filter.len() + cursors * CURSOR_WEIGHT
}

/// How many tracked filters of a typical length fit into a persistent session, if each has this many cursors.
pub(crate) const fn filters_per_session(cursors: usize) -> usize {
    const FILTER_BYTES: usize = 30;
    SESSION_WEIGHT_MAX / (weight_of("", cursors) + FILTER_BYTES)
}
