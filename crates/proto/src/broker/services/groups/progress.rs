//! [`LaneProgress`]: the record of one lane of a group.

#[cfg(test)]
mod tests;

use super::{GroupKey, is_hold_topic, progress_topic};
use crate::broker::base::Turn;
use crate::broker::base::entry::Entry;
use crate::broker::log::TopicLogName;
use crate::broker::services::census::StoredPosition;
use crate::broker::services::records::{Content, Holder, Record};
use crate::class::{GROUP_KEY_PREFIX, Lane, LaneId, PartitionId};
use multibeam_wire::Position;
use smol_str::SmolStr;
use std::time::Duration;

/// The flags of an encoded progress.
const HAS_POSITION: u8 = 1;
const HAS_NATIVE_MEMBER: u8 = 2;

/// Its encoded length depends only on the text, so that a full budget for values does not refuse later
/// progress.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct LaneProgress {
    pub(super) lane: LaneId,
    /// Members have acknowledged everything up to here. It is `None` until the first owner has decided where
    /// the group begins.
    pub(super) position: Option<Position>,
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
        Record::decode(body).map(|record| record.content)
    }
}

/// The position in a last value, if that is the progress of a lane.
pub(in crate::broker::services) fn group_cursor(value: &Entry) -> Option<StoredPosition> {
    if !value.topic.starts_with(GROUP_KEY_PREFIX) || is_hold_topic(&value.topic) {
        return None;
    }
    let LaneProgress { lane, position, text, .. } = LaneProgress::of_record(&value.body)?;
    // A log evicts from its beginning, so it keeps the messages of all lanes or of none.
    let lane = LaneId { lane: lane.lane.with_all_offsets(), ..lane };
    Some(StoredPosition { name: TopicLogName::of_lane(text, lane), position: position? })
}

impl Content for LaneProgress {
    fn encode(&self, out: &mut Vec<u8>) {
        let Position { generation, offset } = self.position.unwrap_or_default();
        out.extend(self.lane.partition.number().to_be_bytes());
        out.extend(self.lane.lane.to_bytes());
        out.push(
            (HAS_POSITION * u8::from(self.position.is_some()))
                | (HAS_NATIVE_MEMBER * u8::from(self.has_native_member)),
        );
        out.extend(generation.0.to_be_bytes());
        out.extend(offset.0.to_be_bytes());
        out.extend(self.text.as_bytes());
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (partition, rest) = bytes.split_first_chunk()?;
        let (lane, rest) = rest.split_first_chunk()?;
        let (flags, rest) = rest.split_first()?;
        let (generation, rest) = rest.split_first_chunk()?;
        let (offset, text) = rest.split_first_chunk()?;
        let position = Position::new(u64::from_be_bytes(*generation), u64::from_be_bytes(*offset));
        Some(Self {
            lane: LaneId {
                partition: PartitionId::from_number(u32::from_be_bytes(*partition)),
                lane: Lane::from_bytes(*lane),
            },
            position: (flags & HAS_POSITION != 0).then_some(position),
            has_native_member: flags & HAS_NATIVE_MEMBER != 0,
            text: str::from_utf8(text).ok()?.into(),
        })
    }

    fn is_kept(&self) -> bool {
        self.position.is_some()
    }
}

impl HeldProgress {
    /// Moves the progress on. It never goes back.
    pub(super) fn advance(&mut self, position: Option<Position>) {
        self.progress.position = self.progress.position.max(position);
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

    /// The owner writes the record again before it expires. So it needs no adoption if its node leaves the
    /// cluster.
    fn ttl(&self, _record: &Record<LaneProgress>, turn: &Turn) -> Option<Duration> {
        Some(turn.config.group_expiry)
    }

    /// Takes over the progress that the former owner has stored.
    fn inherit(&mut self, found: LaneProgress, _is_in_use: bool) {
        self.progress.position = found.position;
        self.progress.has_native_member |= found.has_native_member;
    }
}
