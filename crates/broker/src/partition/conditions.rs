//! Conditions: the publishes of the node itself that a leader stores only if their topic has not changed.
//!
//! Each of these publishes is refused with `VALUE_CHANGED` in one case:
//!
//! * The write of an owned value, if the value has another tag than expected. The tag of a value is its first
//!   eight bytes, or those of its [`patch`].
//! * The deletion of a patch that applies.
//! * The reservation of a topic, if the topic has a value or a later holder.
//! * A supersedable message, if its topic has a later message with a matching [`VersionMark`].
//! * A message with an absence condition, if a topic with a given prefix has a value.
//!
//! `VALUE_CHANGED` is final for the publisher. An entry in the tail may still be lost with its leader, so a
//! publish that fails only because of such an entry usually gets `OFFLINE` instead, and is repeated.
//!
//! A reservation gives a topic without a value to one holder. Only the leader keeps it, in memory. A holder
//! that loses its reservation is told so.

use super::Partitions;
use crate::console::topic_for_log;
use crate::log::patch::{self, BASE_BYTES_MIN};
use crate::log::values::Value;
use crate::log::version_mark::{SUPERSEDABLE_HEADER, VersionMark};
use crate::partition::reservations::{Action, Displaced, Request, Reserved};
use crate::turn::work;
use multibeam_model::Time;
use multibeam_model::class::PartitionId;
use multibeam_model::entry::{ABSENCE_HEADER, Entry};
use multibeam_wire::{ErrorCode, Metadata, Offset};
use std::sync::Arc;
use tracing::debug;

/// The expected tag of a publish that requires its topic to have no value.
pub(super) const NO_VALUE: u64 = 0;

/// A publish is compared with this many of the latest messages of its topic, which covers the default
/// retention. The limit matters when a whole fleet shares one topic for its supersedable messages.
const EXAMINED_MAX: usize = 1024;

/// With this many displaced holders that wait to be told, the messages to them have failed for long, and no
/// topic is reserved.
const DISPLACED_MAX: usize = 16 * 1024;

/// How the leader goes on with a conditional publish that it has not refused.
pub(super) enum ConditionMet {
    /// The publish has to be appended.
    NeedsWrite,
    /// The committed value is already the one that the publish would write. It is acknowledged with this
    /// offset.
    Unchanged(Offset),
    /// It is a reservation that has to wait until this node has newer routes.
    AwaitsRoutes,
}

/// What a conditional publish would do to the value of its topic.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Effect {
    /// The committed value has the same body, and no other value of the topic is in the tail.
    KeepsValue,
    /// The body differs, or the latest value is not committed yet.
    MayChangeValue,
}

/// The latest value of a topic, which may be in the tail.
#[derive(Clone, Copy)]
struct Latest<'a> {
    /// It is empty for a topic without a value.
    body: &'a [u8],
    is_committed: bool,
    has_committed_value: bool,
}

impl Partitions<'_> {
    /// Checks the condition of a publish. If the publish reserves or releases its topic, this also does that.
    /// `expected_tag` is the tag that the value must have, or [`NO_VALUE`]. An error is the code with which
    /// the publish is refused.
    #[cold]
    pub(super) fn apply_condition(
        &mut self,
        id: PartitionId,
        entry: &Entry,
        expected_tag: u64,
        now: Time,
    ) -> Result<ConditionMet, ErrorCode> {
        let effect = self.compare_with_value(id, entry, expected_tag, now)?;
        if let Some(request) = Request::find(&entry.properties.headers) {
            // If the holder knows of a later leadership than this node does, the routes that are on their way
            // will clear the reservations, and the holder would not repeat its request.
            if Some(request.leader_epoch) > self.state.partition(id).replication.leader_epoch() {
                return Ok(ConditionMet::AwaitsRoutes);
            }
            self.apply_reservation(id, entry, &request)?;
        }
        let replication = &self.state.partition(id).replication;
        // With a lease, no other node can have changed the value, and a ready leader knows all earlier
        // commits. Otherwise only the commit of a new entry proves that the value is current.
        if effect == Effect::KeepsValue && self.turn.has_lease && replication.is_ready() {
            return Ok(ConditionMet::Unchanged(replication.acked().expect("only a leader is ready")));
        }
        Ok(ConditionMet::NeedsWrite)
    }

    /// Compares the tag that a publish expects with the latest value of its topic, which may be in the tail.
    /// Succeeds if the tag matches or the value already has the same body. Otherwise it fails with
    /// `ValueChanged`, or with `Offline` if the mismatch depends on an uncommitted entry, or on one that only
    /// another replica may have.
    fn compare_with_value(
        &mut self,
        id: PartitionId,
        entry: &Entry,
        expected_tag: u64,
        now: Time,
    ) -> Result<Effect, ErrorCode> {
        let replication = &self.state.partition(id).replication;
        let mut latest = |topic: &str| {
            let is_of_topic = |other: &&Arc<Entry>| other.properties.is_last_value && other.topic == topic;
            let uncommitted = replication.tail().rev().inspect(|_| self.turn.work += 1).find(is_of_topic);
            let committed = self.logs.values.get(id, topic).filter(|value| !value.has_expired(now));
            let body: &[u8] = match uncommitted {
                Some(other) if other.expires_at().is_some_and(|at| at <= now) => &[],
                Some(other) => &other.body,
                None => committed.map_or(&[], Value::body),
            };
            Latest { body, is_committed: uncommitted.is_none(), has_committed_value: committed.is_some() }
        };
        let patched_topic = patch::record_topic(&entry.topic);
        let record_topic = patched_topic.as_ref().unwrap_or(&entry.topic);
        let record = latest(record_topic);
        let may_have_patch = record.body.len() >= BASE_BYTES_MIN;
        let patch =
            may_have_patch.then(|| patch::patch_topic(record_topic)).flatten().map(|topic| latest(&topic));
        let is_committed = record.is_committed && patch.is_none_or(|patch| patch.is_committed);
        let patch = patch.map(|patch| patch.body).filter(|patch| patch::applies(patch, record.body));
        let body = patch.unwrap_or(record.body);
        let has_expected_tag = if expected_tag == NO_VALUE {
            body.is_empty()
        } else {
            body.starts_with(&expected_tag.to_be_bytes())
        };
        let may_write = match patched_topic {
            Some(_) if entry.body.is_empty() => patch.is_none(),
            Some(_) => has_expected_tag && patch::applies(&entry.body, record.body),
            // A write that was stored as a patch may be repeated whole.
            None => has_expected_tag || patch.is_some_and(|patch| patch::has_same_tag(patch, &entry.body)),
        };
        // A repeated write finds its own value, which has replaced the expected one. It has to succeed again.
        let has_same_body = *body == *entry.body && patched_topic.is_some() == patch.is_some();
        if has_same_body && is_committed {
            Ok(Effect::KeepsValue)
        } else if may_write || has_same_body {
            Ok(Effect::MayChangeValue)
        } else if !replication.is_ready() && expected_tag != NO_VALUE {
            // A replica may have an earlier attempt of this very write in its tail, and commit it as the next
            // leader. After `ValueChanged`, its writer would never release that value.
            Err(ErrorCode::Offline)
        } else if is_committed || (expected_tag == NO_VALUE && record.has_committed_value) {
            // In the second case, the topic has a value whether or not the uncommitted entry is lost.
            Err(ErrorCode::ValueChanged)
        } else {
            // That entry may still be lost, so the writer has to ask again.
            Err(ErrorCode::Offline)
        }
    }

    /// Reserves or releases a topic that has no value. A holder that loses the topic is queued to be told so.
    /// Fails with `ValueChanged` if a later holder has the topic, and with `Offline` if too many displaced
    /// holders wait to be told.
    fn apply_reservation(
        &mut self,
        id: PartitionId,
        entry: &Entry,
        request: &Request,
    ) -> Result<(), ErrorCode> {
        self.turn.work += work::FRAME;
        let has_capacity = self.state.displaced.len() < DISPLACED_MAX;
        let reservations = &mut self.state.partition_mut(id).reservations;
        match request.action {
            Action::Release => reservations.release(&entry.topic, request.holder),
            Action::Reserve if !has_capacity => {
                debug!(
                    partition = %id,
                    topic = topic_for_log(&entry.topic),
                    "too many displaced holders to reserve a topic"
                );
                return Err(ErrorCode::Offline);
            }
            Action::Reserve => match reservations.reserve(&entry.topic, request.holder, self.turn.routes()) {
                Reserved::Granted => {}
                Reserved::TakenFrom(holder) => {
                    debug!(
                        partition = %id,
                        topic = topic_for_log(&entry.topic),
                        ?holder,
                        "a later holder takes a reservation"
                    );
                    self.state.displaced.push_back(Displaced { holder, by: entry.properties.user });
                }
                Reserved::Refused => return Err(ErrorCode::ValueChanged),
            },
        }
        Ok(())
    }

    /// Displaces the holder of a topic that is about to get its first value. This need not wait for the
    /// commit: if that write is lost, its client connects again, so the holder would have to go in any case.
    #[cold]
    pub(super) fn end_reservation(&mut self, id: PartitionId, entry: &Entry) {
        if let Some(holder) = self.state.partition_mut(id).reservations.displace(&entry.topic) {
            debug!(
                partition = %id,
                topic = topic_for_log(&entry.topic),
                ?holder,
                "a first value ends a reservation"
            );
            self.state.displaced.push_back(Displaced { holder, by: entry.properties.user });
        }
    }

    /// Refuses a publish whose headers say that another message makes it obsolete, if there is such a
    /// message.
    pub(super) fn check_obsolete(&mut self, id: PartitionId, entry: &Entry) -> Result<(), ErrorCode> {
        // The two cases are a supersedable message and an absence condition. See the module's documentation.
        let own = entry.metadata();
        if let Some(mark) = VersionMark::find(SUPERSEDABLE_HEADER, own.headers) {
            // The sender has to match, or one user could suppress the messages of another.
            let supersedes = |other: Metadata<'_>| {
                other.sender == own.sender && mark.is_superseded_by(other.headers, entry.time_ms)
            };
            self.check_no_message_matches(id, &entry.topic, supersedes)
        } else if let Some((_, prefix)) = own.headers.iter().find(|(name, _)| *name == ABSENCE_HEADER) {
            self.check_prefix_unused(id, prefix)
        } else {
            Ok(())
        }
    }

    /// Fails if a topic with this prefix has a value, or may be about to get one.
    #[cold]
    fn check_prefix_unused(&mut self, id: PartitionId, prefix: &str) -> Result<(), ErrorCode> {
        let mut tail = self.state.partition(id).replication.tail().inspect(|_| self.turn.work += 1);
        let is_used = self.logs.values.in_partition(id, prefix).next().is_some()
            || tail.any(|other| other.topic.starts_with(prefix));
        if is_used { Err(ErrorCode::ValueChanged) } else { Ok(()) }
    }

    /// Fails if the value of a topic matches, or one of its latest messages, or one of its entries in the
    /// tail. A committed match gives `ValueChanged`, and one in the tail gives `Offline`.
    #[cold]
    fn check_no_message_matches(
        &mut self,
        id: PartitionId,
        topic: &str,
        matches: impl Fn(Metadata<'_>) -> bool,
    ) -> Result<(), ErrorCode> {
        let value = self.logs.values.get(id, topic).map(Value::metadata);
        let log = self.logs.find_topic(topic).map(|slot| &self.logs[slot]);
        // After a change of the classes, the topic may still have a log in its former partition.
        let log = log.filter(|log| log.partition == id);
        let newest_first =
            log.into_iter().flat_map(|log| (0..log.next_index()).rev().map_while(|index| log.message(index)));
        let latest = newest_first.take(EXAMINED_MAX).map(|(_, message)| message.metadata);
        let mut committed = value.into_iter().chain(latest).inspect(|_| self.turn.work += 1);
        if committed.any(&matches) {
            return Err(ErrorCode::ValueChanged);
        }
        let mut tail = self.state.partition(id).replication.tail().inspect(|_| self.turn.work += 1);
        if tail.any(|other| other.topic == topic && matches(other.metadata())) {
            // That entry may still be lost, so the publisher has to ask again.
            return Err(ErrorCode::Offline);
        }
        Ok(())
    }
}
