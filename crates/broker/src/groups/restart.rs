//! [`Restart`]: the writes that make an unordered group begin at given positions, whatever progress it had
//! before.
//!
//! A shared subscription of MQTT uses this when its first member arrives. Each write is conditional on the
//! version that was read, and only moves a lane forwards. So the write fails if a member has begun to read
//! the lane in the meantime.

use super::GroupKey;
use super::lane_key::LaneKey;
use super::names::{hold_topic_of, holds_filter, progress_filter, progress_topic};
use super::progress::LaneProgress;
use crate::records::{Record, Tag, Write};
use crate::services::topics::Message;
use crate::turn::{Turn, work};
use multibeam_model::identity::UserId;

use multibeam_wire::Position;
use smol_str::SmolStr;
use std::collections::BTreeMap;

#[derive(Clone, Debug)]
pub struct Restart {
    key: GroupKey,
    text: SmolStr,
    lanes: BTreeMap<LaneKey, LaneStart>,
}

#[derive(Clone, Debug)]
struct LaneStart {
    position: Position,
    /// The stored progress, if the last read has found any.
    found: Option<StoredLane>,
}

#[derive(Clone, Copy, Debug)]
struct StoredLane {
    tag: Tag,
    position: Option<Position>,
}

impl Restart {
    pub(super) fn new(key: GroupKey, text: &str, starts: impl Iterator<Item = (LaneKey, Position)>) -> Self {
        let lanes = starts.map(|(lane, position)| (lane, LaneStart { position, found: None })).collect();
        Self { key, text: text.into(), lanes }
    }

    pub fn lanes(&self) -> usize {
        self.lanes.len()
    }

    /// Its memory. The nodes of a B-tree are at least half full.
    pub fn bytes(&self) -> usize {
        size_of::<Self>() + 2 * self.lanes.len() * size_of::<(LaneKey, LaneStart)>()
    }

    /// The filter for the progress of the group. Its values have to be passed to
    /// [`Restart::handle_progress`].
    pub fn progress_filter(&self) -> SmolStr {
        progress_filter(&self.key)
    }

    pub fn holds_filter(&self) -> SmolStr {
        holds_filter(&self.key)
    }

    pub fn hold_topic(&self, hold: u128) -> SmolStr {
        hold_topic_of(&self.key, hold)
    }

    /// Returns whether the group has had a native member, so that its progress must be kept.
    pub fn handle_progress(&mut self, body: &[u8]) -> bool {
        let Some(Record { tag, content, .. }) = Record::<LaneProgress>::decode(body) else { return false };
        if let Some(lane) = self.lanes.get_mut(&content.lane) {
            lane.found = Some(StoredLane { tag, position: content.position });
        }
        content.has_native_member
    }

    /// The writes for the values that were passed since the last call. If one of them is refused with
    /// [`multibeam_wire::ErrorCode::ValueChanged`], the values have to be read again. A group that `is_held`
    /// only gets the lanes that it lacks, and these prefer any progress that they can inherit (G7).
    pub fn take_writes(&mut self, is_held: bool, user: UserId, turn: &mut Turn) -> Vec<Message> {
        let mut writes = Vec::new();
        for (lane, start) in &mut self.lanes {
            let found = start.found.take();
            let position = Some(start.position);
            // A lane never moves back, and the members of a held group still have to get what its progress
            // has not passed.
            if found.is_some_and(|found| found.position >= position || is_held) {
                continue;
            }
            let expected = found.map(|found| found.tag);
            turn.work += work::FRAME;
            let mut content =
                LaneProgress { lane: *lane, text: self.text.clone(), ..LaneProgress::default() };
            if is_held {
                content.fallback = position;
            } else {
                content.position = position;
            }
            let tag = Tag::after(expected, turn.random.next_u64());
            let write =
                Write { expected, record: Some(Record { tag, owner: None, is_in_use: false, content }) };
            writes.push(write.message(
                progress_topic(&self.key, *lane),
                user,
                Some(turn.config.group_expiry),
            ));
        }
        writes
    }
}
