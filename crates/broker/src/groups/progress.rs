//! [`LaneProgress`]: the owned value of one lane of a group.

#[cfg(test)]
mod tests;

use super::lane_key::LaneKey;
use super::{GroupKey, is_hold_topic, progress_topic};
use crate::backlog_scan::StoredPosition;
use crate::records::{Content, Holder, Record};
use crate::subscription::partitions_of;
use crate::turn::Turn;
use multibeam_model::class::{ClassSet, GROUP_KEY_PREFIX, Lane, LaneId, PartitionId};
use multibeam_model::entry::Entry;
use multibeam_model::log_name::TopicLogName;
use multibeam_model::page::losses::Done;
use multibeam_wire::Position;
use smol_str::SmolStr;
use std::time::Duration;

/// The flags of an encoded progress.
const HAS_POSITION: u8 = 1;
const HAS_NATIVE_MEMBER: u8 = 2;
const HAS_FALLBACK: u8 = 4;
const HAS_VERSION: u8 = 8;
const HAS_DONE: u8 = 16;

/// Its encoded length does not grow as the position moves, so that a full budget for values does not refuse
/// later progress.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct LaneProgress {
    pub(super) lane: LaneKey,
    /// Members have acknowledged everything up to here. It is `None` until the first owner has decided where
    /// the group begins.
    pub(super) position: Option<Position>,
    /// Until then, where the lane begins if it inherits nothing. A shared subscription sets it, because it
    /// can't tell whether a group that it has found held has former lanes.
    pub(super) fallback: Option<Position>,
    /// What the former lanes of the group have acknowledged after `position` (G7). Their own values are
    /// therefore not needed once each new lane has a position.
    pub(super) done: Vec<Done>,
    /// The topic or filter, which `multibeam groups` shows for a group without members.
    pub(super) text: SmolStr,
    /// The group has had a native member, so a shared subscription must not restart it.
    pub(super) has_native_member: bool,
}

/// The progress that a claim of this shard has read or wants to store.
#[derive(Clone, Debug, Hash)]
pub(super) struct HeldProgress {
    pub(super) group: GroupKey,
    pub(super) progress: LaneProgress,
}

impl LaneProgress {
    /// The progress in a stored value.
    pub(super) fn of_record(body: &[u8]) -> Option<Self> {
        Record::decode(body).map(|record| record.content).filter(Self::is_valid)
    }

    /// An owned value that can't be decoded has the default content.
    pub(super) fn is_valid(&self) -> bool {
        !self.text.is_empty()
    }

    /// Where the next owner begins, as far as this owned value alone can tell.
    pub(super) fn start(&self) -> Option<Position> {
        self.position.or(self.fallback)
    }
}

/// The position in a last value, if that is the progress of a lane. That of a former lane is returned for
/// each partition that has its topics now.
pub(crate) fn group_cursors(value: &Entry, classes: &ClassSet) -> Vec<StoredPosition> {
    let is_progress = value.topic.starts_with(GROUP_KEY_PREFIX) && !is_hold_topic(&value.topic);
    let stored = is_progress.then(|| LaneProgress::of_record(&value.body)).flatten();
    let Some(stored) = stored else { return Vec::new() };
    let Some(position) = stored.start() else { return Vec::new() };
    let LaneKey { id, version } = stored.lane;
    let mut partitions = vec![id.partition];
    if classes.has_lost_topics_since(id.partition, version) {
        partitions = partitions_of(classes, &stored.text).unwrap_or_default();
        partitions.retain(|partition| stored.lane.applies_to(*partition, classes));
    }
    // A log evicts from its beginning, so it keeps the messages of all lanes or of none.
    let lane = id.lane.with_all_offsets();
    let name = |partition| TopicLogName::of_lane(stored.text.clone(), LaneId { partition, lane });
    partitions.into_iter().map(|partition| StoredPosition { name: name(partition), position }).collect()
}

fn encode_position(position: Position, out: &mut Vec<u8>) {
    out.extend(position.generation.0.to_be_bytes());
    out.extend(position.offset.0.to_be_bytes());
}

/// Takes a fixed number of bytes from the beginning of `rest`.
fn take<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
    let (first, others) = rest.split_first_chunk()?;
    *rest = others;
    Some(*first)
}

fn take_position(rest: &mut &[u8]) -> Option<Position> {
    Some(Position::new(u64::from_be_bytes(take(rest)?), u64::from_be_bytes(take(rest)?)))
}

impl Content for LaneProgress {
    fn encode(&self, out: &mut Vec<u8>) {
        let LaneKey { id, version } = self.lane;
        let flag = |flag: u8, is_set: bool| flag * u8::from(is_set);
        out.extend(id.partition.number().to_be_bytes());
        out.extend(id.lane.to_bytes());
        out.push(
            flag(HAS_POSITION, self.position.is_some())
                | flag(HAS_NATIVE_MEMBER, self.has_native_member)
                | flag(HAS_FALLBACK, self.position.is_none() && self.fallback.is_some())
                | flag(HAS_VERSION, version > 0)
                | flag(HAS_DONE, !self.done.is_empty()),
        );
        encode_position(self.start().unwrap_or_default(), out);
        if version > 0 {
            out.extend(version.to_be_bytes());
        }
        if !self.done.is_empty() {
            out.push(self.done.len() as u8);
        }
        for Done { lane, to } in &self.done {
            out.extend(lane.to_bytes());
            encode_position(*to, out);
        }
        out.extend(self.text.as_bytes());
    }

    fn decode(mut bytes: &[u8]) -> Option<Self> {
        let rest = &mut bytes;
        let partition = PartitionId::from_number(u32::from_be_bytes(take(rest)?));
        let lane = Lane::from_bytes(take(rest)?);
        let [flags] = take(rest)?;
        let has = |flag: u8| flags & flag != 0;
        let position = take_position(rest)?;
        let version = if has(HAS_VERSION) { u32::from_be_bytes(take(rest)?) } else { 0 };
        let [count] = if has(HAS_DONE) { take(rest)? } else { [0] };
        let take_done = |_| Some(Done { lane: Lane::from_bytes(take(rest)?), to: take_position(rest)? });
        let done = (0..count).map(take_done).collect::<Option<_>>()?;
        Some(Self {
            lane: LaneKey { id: LaneId { partition, lane }, version },
            position: has(HAS_POSITION).then_some(position),
            fallback: has(HAS_FALLBACK).then_some(position),
            done,
            has_native_member: has(HAS_NATIVE_MEMBER),
            text: str::from_utf8(rest).ok()?.into(),
        })
    }

    fn is_kept(&self) -> bool {
        self.start().is_some()
    }
}

impl HeldProgress {
    /// Moves the progress on. It never goes back.
    pub(super) fn advance(&mut self, to: Option<Position>) {
        let LaneProgress { position, fallback, done, .. } = &mut self.progress;
        *position = to.max(*position);
        fallback.take_if(|_| position.is_some());
        done.retain(|done| Some(done.to) > *position);
    }
}

impl Holder for HeldProgress {
    type Content = LaneProgress;

    const NAME: &'static str = "groups";

    /// The owner releases a lane when the assignment has changed.
    const EVICTS_WHILE_WAITING: bool = false;

    /// A lane is idle for at most this long between its release and the next claim.
    const PAUSE_MAX: Duration = Duration::from_millis(200);

    fn topic(&self) -> SmolStr {
        progress_topic(&self.group, self.progress.lane)
    }

    fn content(&self) -> &LaneProgress {
        &self.progress
    }

    /// The owner writes the owned value again before it expires. So it needs no adoption if its node leaves
    /// the cluster.
    fn ttl(&self, _record: &Record<LaneProgress>, turn: &Turn) -> Option<Duration> {
        Some(turn.config.group_expiry)
    }

    /// Takes over the progress that the former owner has stored.
    fn inherit(&mut self, found: LaneProgress, _is_in_use: bool) {
        self.progress.position = found.position;
        self.progress.fallback = found.fallback;
        self.progress.done = found.done;
        self.progress.has_native_member |= found.has_native_member;
    }
}
