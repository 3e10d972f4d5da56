//! The names of the internal topics of a group, and the operations on stored progress that tools need.

use super::lane_key::LaneKey;
use super::{GroupKey, MemberKind};
use crate::subscription::partitions_of;
use multibeam_model::ShardId;
use multibeam_model::class::{ClassSet, GROUP_KEY_PREFIX, GroupOrder, LaneId, is_internal};
use multibeam_token::{GROUP_PREFIX, digest};
use multibeam_wire::limits::GROUP_BYTES_MAX;
use multibeam_wire::link::NodeId;
use multibeam_wire::{ErrorCode, TopicName};
use smol_str::{SmolStr, format_smolstr};
use std::collections::BTreeSet;

/// The end of the key of an unordered group. It is not a digit of the hash before it.
const UNORDERED_SUFFIX: &str = "u";

/// The key of the group `name` on a topic or filter.
pub(super) fn key_of(
    name: &str,
    text: &str,
    order: GroupOrder,
    kind: MemberKind,
) -> Result<GroupKey, ErrorCode> {
    // The member lists of a group on internal topics would be messages of that group.
    if is_internal(text) {
        return Err(ErrorCode::TopicReserved);
    }
    if name.contains('.') || name.len() > GROUP_BYTES_MAX || TopicName::check(name).is_err() {
        return Err(ErrorCode::GroupInvalid);
    }
    // A user who could find another text with the same hash would change the progress of a group on topics
    // that it may not read.
    let hash = match kind {
        MemberKind::Native | MemberKind::Shared => digest(&[text.as_bytes()]),
        MemberKind::SharedParent => digest(&[text.as_bytes(), b"/#"]),
    };
    let suffix = if order == GroupOrder::Unordered { UNORDERED_SUFFIX } else { "" };
    Ok(format_smolstr!("{GROUP_KEY_PREFIX}{name}-{hash:032x}{suffix}"))
}

/// The order of a group, from its key or from one of its topics.
pub(super) fn order_of(key: &str) -> GroupOrder {
    let is_unordered = key.split('.').nth(1).is_some_and(|segment| segment.ends_with(UNORDERED_SUFFIX));
    if is_unordered { GroupOrder::Unordered } else { GroupOrder::ByKey }
}

/// The lanes of a group, if its topic or filter is valid.
pub(super) fn checked_lanes(
    classes: &ClassSet,
    text: &str,
    order: GroupOrder,
) -> Result<BTreeSet<LaneKey>, ErrorCode> {
    partitions_of(classes, text).map(|_| LaneKey::present(classes, text, order))
}

/// The name of a group in its key, or in the beginning of one of its topics.
pub(super) fn name_of(key: &str) -> &str {
    let segment =
        key.strip_prefix(GROUP_KEY_PREFIX).and_then(|rest| rest.split('.').next()).unwrap_or_default();
    segment.rsplit_once('-').map_or(segment, |(name, _hash)| name)
}

/// The name tells how the partition is divided and since which switch it has had its topics, because progress
/// means nothing in a lane that has other messages. `log/values/split.rs` reads the partition and the version
/// from it.
pub(super) fn progress_topic(key: &GroupKey, LaneKey { id, version }: LaneKey) -> SmolStr {
    let LaneId { partition, lane } = id;
    let partition = partition.number();
    let version = if version > 0 { format_smolstr!("v{version}") } else { SmolStr::default() };
    if lane.is_whole() {
        return format_smolstr!("{key}.cursor.{partition}{version}");
    }
    let [index, count, spread] = lane.to_bytes();
    format_smolstr!("{key}.cursor.{partition}{version}-{index}-{count}-{spread}")
}

/// The topic in which a shard publishes markers among the progress of a group. Each shard has its own,
/// because an internal topic retains only its last message.
pub(super) fn marker_topic(key: &GroupKey, node: NodeId, shard: ShardId) -> SmolStr {
    format_smolstr!("{key}.cursor.marker-{:x}-{}", node.0, shard.0)
}

/// The topic of one hold on the unordered group `name`, see [`MemberKind::Shared`]. `None` if the group is
/// invalid.
pub fn hold_topic(name: &str, text: &str, kind: MemberKind, hold: u128) -> Option<SmolStr> {
    Some(hold_topic_of(&key_of(name, text, GroupOrder::Unordered, kind).ok()?, hold))
}

pub(super) fn hold_topic_of(key: &GroupKey, hold: u128) -> SmolStr {
    format_smolstr!("{key}.hold.{hold:032x}")
}

/// The key of the group that a topic belongs to.
pub(super) fn key_in(topic: &str) -> &str {
    topic.match_indices('.').nth(1).map_or(topic, |(end, _)| &topic[..end])
}

pub(super) fn holds_prefix(key: &GroupKey) -> SmolStr {
    format_smolstr!("{key}.hold.")
}

pub(super) fn progress_prefix(key: &GroupKey) -> SmolStr {
    format_smolstr!("{key}.cursor.")
}

pub(super) fn holds_filter(key: &GroupKey) -> SmolStr {
    format_smolstr!("{key}.hold.*")
}

pub(super) fn progress_filter(key: &GroupKey) -> SmolStr {
    format_smolstr!("{key}.cursor.*")
}

/// Whether a topic of a group is that of a hold.
pub fn is_hold_topic(topic: &str) -> bool {
    topic.split('.').nth(2) == Some("hold")
}

/// The topics whose last values are the progress of the groups `name` on a topic or filter, in either order.
/// Deleting these values deletes the groups. For a filter `a.>`, they include the group that the shared
/// subscription `a/#` has for the topic `a`. The lanes from before each change of the classes come first, so
/// that no lane inherits their progress after a deletion that has failed halfway.
///
/// # Errors
/// If the name, topic or filter is invalid for a group.
pub fn progress_topics(classes: &ClassSet, name: &str, text: &str) -> Result<Vec<SmolStr>, ErrorCode> {
    let mut topics = Vec::new();
    let parent =
        text.strip_suffix(".>").map(|parent| (parent, GroupOrder::Unordered, MemberKind::SharedParent));
    let groups = [GroupOrder::ByKey, GroupOrder::Unordered].map(|order| (text, order, MemberKind::Native));
    for (text, order, kind) in groups.into_iter().chain(parent) {
        let key = key_of(name, text, order, kind)?;
        let present = checked_lanes(classes, text, order)?;
        let earlier = LaneKey::earlier(classes, text, order);
        topics.extend(earlier.difference(&present).chain(&present).map(|lane| progress_topic(&key, *lane)));
    }
    Ok(topics)
}

/// The topic that a member needs permission to subscribe to.
pub(super) fn right_of(name: &str) -> SmolStr {
    format_smolstr!("{GROUP_PREFIX}{name}")
}
