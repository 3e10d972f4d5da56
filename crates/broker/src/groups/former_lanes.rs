//! [`FormerLanes`]: reads the final progress of the lanes that a group had before a change of the classes.
//!
//! Several new lanes, on any shards, may inherit from one former lane, so they can't claim its owned value.
//! They watch the owned values of the group instead, and wait until the former owners have released them:
//!
//! ```text
//!  read the stored values ─► publish a marker ─► read on up to the marker ─► await the releases
//! ```
//!
//! A read of last values may be outdated, but the marker arrives after all that was stored before it. No
//! former lane can begin after it either. The marker has made the leader of the owned values switch to the
//! new classes, and a shard has to do the same before it gets an answer from there (G5).

use super::GroupKey;
use super::claimed_lane::REVOKED_MAX;
use super::inheritance::Inheritance;
use super::lane_key::LaneKey;
use super::names::marker_topic;
use super::progress::LaneProgress;
use crate::records::Record;
use crate::services::topics::{Message, Watched, ttl_ms};
use crate::turn::{Turn, work};
use multibeam_model::Time;
use multibeam_model::entry::Properties;
use multibeam_model::identity::UserId;
use multibeam_wire::SubscriptionId;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// After this time a lane begins without the release of a former one, as it would take an owned value from
/// its owner. What that owner has not stored is delivered again.
const RELEASE_MAX: Duration = REVOKED_MAX.saturating_mul(2);

/// A marker is only needed until its own shard has read it.
const MARKER_TTL: Duration = Duration::from_mins(1);

/// A random number. It is shorter than the tag of an owned value, so that no reader takes it for one.
type Marker = [u8; 7];

#[derive(Debug)]
pub(super) struct FormerLanes {
    /// The watch on the owned values of the group.
    pub(super) watch: SubscriptionId,
    phase: Phase,
    records: BTreeMap<LaneKey, Record<LaneProgress>>,
}

#[derive(Clone, Copy, Debug)]
enum Phase {
    ReadingStored,
    AwaitingMarker(Marker),
    /// All former lanes are known. Their owners have until this time to release them.
    AwaitingReleases(Time),
}

/// What the group has to do after [`FormerLanes::handle_watched`].
pub(super) enum Step {
    Nothing,
    PublishMarker(Message),
    /// A lane may be able to begin.
    CheckLanes,
    /// A change of an owned value may have been missed, so a new watch has to replace this one.
    ReadAgain,
}

impl FormerLanes {
    pub(super) const fn new(watch: SubscriptionId) -> Self {
        Self { watch, phase: Phase::ReadingStored, records: BTreeMap::new() }
    }

    /// Handles what the watch has received. The group `key` has the `present` lanes, and `user` pays for it.
    pub(super) fn handle_watched(
        &mut self,
        watched: &Watched,
        key: &GroupKey,
        present: &BTreeSet<LaneKey>,
        user: UserId,
        turn: &mut Turn,
    ) -> Step {
        turn.work += work::MATCH;
        match (watched, self.phase) {
            (Watched::Current, Phase::ReadingStored) => {
                let [marker @ .., _] = turn.random.next_u64().to_be_bytes();
                self.phase = Phase::AwaitingMarker(marker);
                let properties = Properties { ttl_ms: ttl_ms(MARKER_TTL), user, ..Properties::default() };
                let topic = marker_topic(key, turn.routes().own.node, turn.setup.id);
                Step::PublishMarker(Message { topic, properties, body: marker.into(), producer: None })
            }
            // The watch has moved to another partition, because the class of the owned values was split.
            (Watched::Current, Phase::AwaitingMarker(_) | Phase::AwaitingReleases(_)) => Step::Nothing,
            (Watched::Message(body), Phase::AwaitingMarker(marker)) if *body == marker => {
                self.phase = Phase::AwaitingReleases(turn.now + RELEASE_MAX);
                Step::CheckLanes
            }
            (Watched::Message(body), _) => self.handle_record(body, present),
            (Watched::Skipped | Watched::Lost | Watched::Interrupted, _) => Step::ReadAgain,
        }
    }

    fn handle_record(&mut self, body: &[u8], present: &BTreeSet<LaneKey>) -> Step {
        // A lane that is released before it has a progress deletes its owned value, and a deletion names no
        // lane.
        if body.is_empty() && self.records.values().any(|record| record.content.start().is_none()) {
            return Step::ReadAgain;
        }
        match Record::<LaneProgress>::decode(body) {
            Some(record) if record.content.is_valid() && !present.contains(&record.content.lane) => {
                self.records.insert(record.content.lane, record);
                Step::CheckLanes
            }
            Some(_) | None => Step::Nothing,
        }
    }

    /// What a lane inherits. `None` while that is not final.
    pub(super) fn inheritance(&self, lane: LaneKey, turn: &mut Turn) -> Option<Inheritance> {
        let Phase::AwaitingReleases(until) = self.phase else { return None };
        let classes = &turn.config.classes;
        let predecessors: Vec<_> = lane.predecessors(&self.records, classes).collect();
        let work = work::MATCH * predecessors.len() as u64;
        let mut owners = predecessors.iter().filter_map(|record| record.owner);
        let is_final = until <= turn.now || owners.all(|owner| turn.routes().has_ended(owner.membership));
        let inheritance = is_final.then(|| {
            let progress: Vec<_> = predecessors.iter().map(|record| &record.content).collect();
            Inheritance::new(lane.id.lane, &progress, classes)
        });
        turn.work += work;
        inheritance
    }

    /// Whether the group has begun in any former lane.
    pub(super) fn has_progress(&self) -> bool {
        self.records.values().any(|record| record.content.start().is_some())
    }

    pub(super) fn has_native_member(&self) -> bool {
        self.records.values().any(|record| record.content.has_native_member)
    }
}
