//! Conditions: the publishes of the node itself that a leader stores only if their topic has not changed.
//!
//! | publish | is refused with `VALUE_CHANGED` if |
//! | --- | --- |
//! | the write of a record | the value has another tag than expected |
//! | the reservation of a topic | the topic has a value, or a later holder |
//! | a moved last value | the topic has a value in its new partition, or that was deleted or purged there |
//! | a delayed will | a later connection with the same will has published to its topic |
//! | the deletion of the progress of a shared subscription | the group has a hold |

use super::Partitions;
use crate::broker::base::entry::{ABSENCE_HEADER, Entry, is_moved_value};
use crate::broker::base::reservations::{Action, Displaced, Request, Reserved};
use crate::broker::base::will_mark::{DELAYED_WILL_HEADER, WillMark};
use crate::broker::base::work;
use crate::broker::log::values::Value;
use crate::class::PartitionId;
use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_wire::{ErrorCode, Metadata};
use std::sync::Arc;

/// A publish is compared with this many of the latest messages of its topic, which covers the default retention. The limit matters when a
/// whole fleet shares one topic for its wills.
const EXAMINED_MAX: usize = 1024;

/// With this many displaced holders that wait to be told, the messages to them have failed for long, and no topic is reserved.
const DISPLACED_MAX: usize = 16 * 1024;

impl Partitions<'_> {
    /// Compares the tag that a conditional publish expects with the latest value of its topic. Returns whether the publish would leave the
    /// committed value as it is.
    #[cold]
    pub(super) fn check_condition(
        &mut self,
        partition: PartitionId,
        entry: &Entry,
        expected: u64,
        now: Time,
    ) -> Result<bool, ErrorCode> {
        let is_value = |other: &&Arc<Entry>| other.properties.is_last_value && other.topic == entry.topic;
        let tail = self.state.known(partition).replication.tail().rev();
        let uncommitted = tail.inspect(|_| self.turn.work += 1).find(is_value);
        let committed = self.logs.values.get(partition, &entry.topic).filter(|value| !value.has_expired(now));
        let body: &[u8] = match uncommitted {
            Some(other) if other.expires_at().is_some_and(|at| at <= now) => &[],
            Some(other) => &other.body,
            None => committed.map_or(&[], Value::body),
        };
        let is_met = if expected == 0 { body.is_empty() } else { body.starts_with(&expected.to_be_bytes()) };
        match uncommitted {
            _ if is_met || *body == *entry.body || mutations::on(Mutation::ConditionIgnored) => {
                Ok(*body == *entry.body && uncommitted.is_none())
            }
            // The topic has a value whether or not that entry is lost.
            Some(_) if expected == 0 && committed.is_some() => Err(ErrorCode::ValueChanged),
            // That entry may still be lost, so the writer has to ask again.
            Some(_) => Err(ErrorCode::Offline),
            None => Err(ErrorCode::ValueChanged),
        }
    }

    /// Whether the holder of a reservation knows of a later leadership than this node does. The request then has to wait for the routes,
    /// because they will clear the reservations, and the holder would not repeat it.
    pub(super) fn is_ahead_of_routes(&mut self, partition: PartitionId, request: &Request) -> bool {
        Some(request.leader_epoch) > self.state.known(partition).replication.leader_epoch()
    }

    /// Reserves or releases a topic that has no value.
    #[cold]
    pub(super) fn apply_reservation(
        &mut self,
        partition: PartitionId,
        entry: &Entry,
        request: &Request,
    ) -> Result<(), ErrorCode> {
        self.turn.work += work::FRAME;
        let has_capacity = self.state.displaced.len() < DISPLACED_MAX;
        let reservations = &mut self.state.known(partition).reservations;
        match request.action {
            Action::Release => reservations.release(&entry.topic, request.holder),
            Action::Reserve if !has_capacity => return Err(ErrorCode::Offline),
            Action::Reserve => match reservations.reserve(&entry.topic, request.holder, self.turn.routes()) {
                Reserved::Granted => {}
                Reserved::TakenFrom(holder) => {
                    self.state.displaced.push_back(Displaced { holder, by: entry.properties.user })
                }
                Reserved::Refused => return Err(ErrorCode::ValueChanged),
            },
        }
        Ok(())
    }

    /// Displaces the holder of a topic that is about to get its first value. If that write is lost, its client connects again, so the
    /// holder would have to go in any case.
    #[cold]
    pub(super) fn end_reservation(&mut self, partition: PartitionId, entry: &Entry) {
        if let Some(holder) = self.state.known(partition).reservations.displace(&entry.topic) {
            self.state.displaced.push_back(Displaced { holder, by: entry.properties.user });
        }
    }

    /// Refuses a moved value, a delayed will or a deletion that a later message has made obsolete.
    pub(super) fn check_obsolete(&mut self, partition: PartitionId, entry: &Entry) -> Result<(), ErrorCode> {
        let own = entry.metadata();
        if is_moved_value(&own) {
            let is_newer_value = |other: Metadata<'_>| other.is_last_value && !is_moved_value(&other);
            self.check_absent(partition, &entry.topic, is_newer_value)
        } else if let Some(will) = WillMark::find(DELAYED_WILL_HEADER, own.headers) {
            let is_birth = |other: Metadata<'_>| {
                other.sender == own.sender && will.is_cancelled_by(other.headers, entry.time_ms)
            };
            self.check_absent(partition, &entry.topic, is_birth)
        } else if let Some((_, prefix)) = own.headers.iter().find(|(name, _)| *name == ABSENCE_HEADER) {
            self.check_prefix_unused(partition, prefix)
        } else {
            Ok(())
        }
    }

    /// Fails if a topic with this prefix has a value, or may be about to get one.
    #[cold]
    fn check_prefix_unused(&mut self, partition: PartitionId, prefix: &str) -> Result<(), ErrorCode> {
        let mut tail = self.state.known(partition).replication.tail().inspect(|_| self.turn.work += 1);
        let is_used = self.logs.values.in_partition(partition, prefix).next().is_some()
            || tail.any(|other| other.topic.starts_with(prefix));
        if is_used { Err(ErrorCode::ValueChanged) } else { Ok(()) }
    }

    /// Fails if the value of a topic matches, or one of its latest messages.
    #[cold]
    fn check_absent(
        &mut self,
        partition: PartitionId,
        topic: &str,
        matches: impl Fn(Metadata<'_>) -> bool,
    ) -> Result<(), ErrorCode> {
        if mutations::on(Mutation::ObsoleteMessageStored) {
            return Ok(());
        }
        let value = self.logs.values.get(partition, topic).map(Value::metadata);
        let log = self.logs.find_topic(topic).map(|slot| &self.logs[slot]);
        let log = log.filter(|log| log.partition == partition);
        let latest =
            log.into_iter().flat_map(|log| (0..log.next_index()).rev().map_while(|index| log.message(index)));
        let latest = latest.take(EXAMINED_MAX).map(|(_, message)| message.metadata);
        if value.into_iter().chain(latest).inspect(|_| self.turn.work += 1).any(&matches) {
            return Err(ErrorCode::ValueChanged);
        }
        let mut tail = self.state.known(partition).replication.tail().inspect(|_| self.turn.work += 1);
        if tail.any(|other| other.topic == topic && matches(other.metadata())) {
            // That entry may still be lost, so the publisher has to ask again.
            return Err(ErrorCode::Offline);
        }
        Ok(())
    }
}
