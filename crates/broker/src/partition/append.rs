//! Appends the waiting publishes of a partition to the tail of its leader, or refuses them.
//!
//! An appended message can still be lost with its leader, so nothing that clients can notice changes here.
//! That happens in `commit`.
//!
//! Publishes are taken strictly in order: while the first one is deferred, all later ones wait.

use super::conditions::{ConditionMet, NO_VALUE};
use super::dedup::Verdict;
use super::requests::REPLY_SLOT_MAX;
use super::state::{InTail, Publish, PublishStage};
use super::{Partitions, Reply};
use crate::commands::command::{Attempt, Predecessor, PublishRefusal};
use crate::stats::Stat;
use multibeam_model::Time;
use multibeam_model::class::PartitionId;
use multibeam_model::entry::Entry;
use multibeam_model::identity::{ClientId, is_idempotency_key};
use multibeam_model::mutations::{self, Mutation};
use multibeam_model::store::WriteFault;
use multibeam_replication::Writability;
use multibeam_wire::{ErrorCode, Offset};
use std::sync::Arc;
use tracing::debug;

/// What [`Partitions::advance`] has done with the next waiting publish.
pub enum Advance {
    /// No publish is waiting.
    Idle,
    /// It has an offset, and is acknowledged once that is committed.
    Appended,
    /// It has left the queue with an error. There is a reply if a client of this shard is waiting for it.
    Refused(Option<Reply>),
    /// It goes on waiting. If this node `leads`, a commit may make space for it in the tail.
    Waits { leads: bool },
}

/// What a leader has done with a publish that it has not refused.
enum Appended {
    /// The message is in the tail, and waits for the replicas.
    New(Offset),
    /// An earlier attempt has stored it, so the publisher gets that attempt's position.
    Duplicate(Offset),
    /// The topic already has the value of this conditional publish, so nothing is written.
    Unchanged(Offset),
    /// This node cannot take it now. It stays first in the queue.
    Deferred,
}

/// Whether the log already has the message of a publish.
enum EarlierAttempt {
    /// The message is certainly not in the log.
    NotStored,
    /// The message has this offset, which may still be in the tail.
    Stored(Offset),
}

impl Partitions<'_> {
    /// Appends the next waiting publish if this node leads, or refuses it if it cannot wait any longer.
    ///
    /// A publish for a leader on another node keeps waiting here, and is forwarded at the end of the turn.
    pub fn advance(&mut self, id: PartitionId, now: Time) -> Advance {
        let partition = self.state.partition(id);
        let Some(publish) = partition.next_waiting() else { return Advance::Idle };
        let attempt = publish.attempt;
        let leads = partition.leads();
        // A leader that has paused for a seal gives no answer at all, not even a refusal or "unchanged". The
        // switch may have happened, and a child may have stored later messages of the topic (G4).
        let may_append = leads && !partition.replication.is_paused();
        // This saves the search for the topic log when the message is committed.
        self.logs.hint_next(publish.topic_log);

        let work_before = self.turn.work;
        let appended = if may_append { self.append(id, attempt, now) } else { Ok(Appended::Deferred) };
        match appended {
            // All three are acknowledged in the same way: in order, once their offset is committed.
            Ok(Appended::New(offset) | Appended::Duplicate(offset) | Appended::Unchanged(offset)) => {
                let epoch = self.turn.routes().epoch;
                self.state.partition_mut(id).mark_next_sent(PublishStage::Appended(offset), epoch, now);
                Advance::Appended
            }
            Ok(Appended::Deferred) if self.may_wait(id, now) => {
                // The same attempt is made in each turn. If it could use up the turn, the commits would never
                // count as done.
                self.turn.work = work_before;
                Advance::Waits { leads }
            }
            Ok(Appended::Deferred) => self.refuse_deferred(id, now),
            Err(code) => self.refuse_waiting(id, code),
        }
    }

    /// Whether the next waiting publish, which cannot be appended now, may stay in the queue.
    fn may_wait(&self, id: PartitionId, now: Time) -> bool {
        let partition = self.state.partition(id);
        let publish = partition.next_waiting().expect("a publish is waiting");
        !partition.is_offline && !publish.is_overdue(now) && !self.is_shed_for_memory(id, publish, now)
    }

    /// Whether the next waiting publish must not wait, because the publishes without a result exceed their
    /// memory.
    #[inline]
    fn is_shed_for_memory(&self, id: PartitionId, publish: &Publish, now: Time) -> bool {
        if !self.state.must_shed_publishes(self.turn) {
            return false;
        }
        let partition = self.state.partition(id);
        // A publish for another node that leads has not been stuck yet: it is only sent at the end of the
        // turn.
        let is_about_to_be_forwarded =
            !partition.leads() && now.since(publish.received_at) < REPLY_SLOT_MAX && self.has_leader(id);
        if is_about_to_be_forwarded {
            return false;
        }
        // A user with little in the partition should not suffer from the flood of another, but it is only
        // spared where its wait is bounded. On disk, the windows of users bound that memory, see
        // `UserWindows`. In memory, the publish waits only for space in the tail of this leader.
        let is_bounded = partition.leads() || self.turn.is_on_disk(id.class);
        !is_bounded || partition.is_next_user_large(self.turn.config.publishes_budget())
    }

    /// Called when the waiting publishes make no progress in this turn. Without a leader they may wait for
    /// seconds, so they give up their reply slots, which publishes to other partitions need.
    pub fn free_reply_slots_if_leaderless(&mut self, id: PartitionId) {
        if !self.has_leader(id) && !self.state.holds_publishers_back(self.turn) {
            for slot in self.state.partition_mut(id).take_newly_waiting_requests() {
                self.free_reply_slot(slot);
            }
        }
    }

    /// Whether this node leads the partition, or has a link to the leader.
    pub(super) fn has_leader(&self, id: PartitionId) -> bool {
        let partition = self.state.partition(id);
        partition.leads() || partition.leader.is_some_and(|node| self.outbox.is_linked(node))
    }

    /// Refuses the next waiting publish, which can neither be appended now nor wait any longer.
    #[cold]
    fn refuse_deferred(&mut self, id: PartitionId, now: Time) -> Advance {
        let partition = self.state.partition(id);
        let writability = partition.replication.writability(now);
        debug!(
            partition = %id,
            leader = partition.leader.map(tracing::field::display),
            leads = partition.leads(),
            is_offline = partition.is_offline,
            is_memory_short = self.has_too_many_publishes(),
            ?writability,
            "a publish cannot wait any longer"
        );
        // A stalled disk has its own code. All other causes, such as no leader, too few replicas or lack of
        // memory, are reported as `Offline`.
        let is_stalled = writability == Writability::Blocked(WriteFault::Stalled);
        let code = if is_stalled { ErrorCode::DiskStalled } else { ErrorCode::Offline };
        self.refuse_waiting(id, code)
    }

    fn refuse_waiting(&mut self, id: PartitionId, code: ErrorCode) -> Advance {
        let publish = self.state.partition_mut(id).remove_waiting().expect("a publish is waiting");
        Advance::Refused(self.refuse(id, publish, code))
    }

    /// Refuses a publish that was neither appended nor forwarded in this attempt. Returns the reply if a
    /// client of this shard is waiting for it.
    pub(super) fn refuse(&mut self, id: PartitionId, publish: Publish, code: ErrorCode) -> Option<Reply> {
        // The node's own conditional writes fail in normal operation.
        self.turn.stats.add(Stat::Refused, (code != ErrorCode::ValueChanged).into());
        // An earlier attempt may have stored the message, so the refusal of a retry must not say "not
        // stored".
        let is_retry = publish.attempt.retry_of.is_some() && !mutations::on(Mutation::RetryRefusedAsDefinite);
        self.finish(id, publish.into(), Err(PublishRefusal::of_attempt(code, is_retry)))
    }

    /// As leader, checks the next waiting publish and appends its message to the tail. An error is the code
    /// with which the caller has to refuse it. The publish stays in the queue in every case.
    fn append(&mut self, id: PartitionId, attempt: Attempt, now: Time) -> Result<Appended, ErrorCode> {
        // The leader dates the message. The time that the store trusts keeps a wrong clock of an earlier
        // leader from dating all later messages ahead.
        let trusted_ms = self.state.storage.status.trusted_ms;
        let partition = self.state.partition_mut(id);
        let entry = partition.stamp_next(self.turn.wall_ms(now), trusted_ms);
        let is_on_disk = partition.replication.is_on_disk();

        // This comes first, because a stored message has to be acknowledged even if it would be refused now.
        if let EarlierAttempt::Stored(offset) = self.find_earlier_attempt(id, &entry, attempt)? {
            self.record_duplicate(id, &entry, offset);
            return Ok(Appended::Duplicate(offset));
        }

        // Once a later sequence number is stored, no retry could store the predecessor any more.
        if let Some(predecessor) = attempt.predecessor
            && !self.may_follow(id, predecessor)
        {
            return Err(ErrorCode::PredecessorFailed);
        }

        // This refuses a message that another one has made obsolete. All such conditions are stated in
        // headers, which most messages do not have.
        if !entry.properties.headers.is_empty() {
            self.check_obsolete(id, &entry)?;
        }
        // A conditional write states the tag (the first eight bytes) that the present value of its topic must
        // have. Applying the condition may also reserve or release the topic.
        let expected_tag = if entry.properties.is_last_value { entry.expected_tag() } else { None };
        if let Some(expected_tag) = expected_tag {
            match self.apply_condition(id, &entry, expected_tag, now)? {
                ConditionMet::NeedsWrite => {}
                ConditionMet::Unchanged(offset) => return Ok(Appended::Unchanged(offset)),
                // The publisher knows of a later leadership than this node does.
                ConditionMet::AwaitsRoutes => return Ok(Appended::Deferred),
            }
        }

        // A partition in memory depends on no disk.
        let writability = if is_on_disk {
            self.state.partition(id).replication.writability(now)
        } else {
            Writability::Writable
        };
        let is_disk_full = match writability {
            Writability::Writable => false,
            // A new leader or the end of a slow sync may come soon, whereas a full disk is likely to stay
            // full.
            Writability::HandingOver | Writability::Blocked(WriteFault::Stalled) => {
                return Ok(Appended::Deferred);
            }
            // The disk is full. `check_capacity` refuses the message, unless it may use the reserve.
            Writability::Blocked(_) => true,
        };
        if let Err(code) = self.check_capacity(id, &entry, is_on_disk, is_disk_full) {
            // Some publishers drop such a message, and their next one must not be refused for lack of it.
            self.state.partition_mut(id).record_refused_as_full(entry.producer, entry.number);
            return Err(code);
        }

        let is_first_value = expected_tag == Some(NO_VALUE) && !entry.body.is_empty();
        // A topic can only be reserved while it has no value, so the holder of its reservation loses that
        // now.
        if is_first_value {
            self.end_reservation(id, &entry);
        }
        Ok(self.append_to_tail(id, entry, is_on_disk, now))
    }

    /// Looks for the sequence number of a publish among the committed messages and in the tail. Fails if the
    /// number cannot be used, or if it is unknown whether an earlier attempt was stored.
    #[inline]
    fn find_earlier_attempt(
        &self,
        id: PartitionId,
        entry: &Entry,
        attempt: Attempt,
    ) -> Result<EarlierAttempt, ErrorCode> {
        let partition = self.state.partition(id);
        // A new generation may have lost the first attempt together with its sequence number. Subscribers may
        // have got that message, and would get it a second time.
        if let Some(first_sent_in) = attempt.retry_of
            && first_sent_in < partition.generation()
            && !self.turn.is_first_generation_since(id, first_sent_in)
        {
            return Err(ErrorCode::DedupExpired);
        }
        let in_tail = partition.find_in_tail(entry);
        match self.state.dedup.look_up(partition.history(id), entry, attempt) {
            Verdict::Stored(offset) => Ok(EarlierAttempt::Stored(offset)),
            Verdict::Reused => Err(ErrorCode::NumberReused),
            Verdict::Passed => Err(ErrorCode::NumberPassed),
            Verdict::Expired => Err(ErrorCode::DedupExpired),
            // That table has only committed messages, so the tail decides.
            Verdict::Fresh => match in_tail {
                InTail::Absent => Ok(EarlierAttempt::NotStored),
                InTail::At(offset) => Ok(EarlierAttempt::Stored(offset)),
                // A publisher at QoS 2 takes `NumberReused` as proof that the first attempt is stored, but
                // that one is not committed yet.
                InTail::Reused if entry.is_exactly_once() => Err(ErrorCode::Offline),
                InTail::Reused => Err(ErrorCode::NumberReused),
                InTail::Passed => Err(ErrorCode::NumberPassed),
            },
        }
    }

    /// Counts a retry whose message is already stored at `offset`, and keeps its producer from being evicted.
    #[cold]
    fn record_duplicate(&mut self, id: PartitionId, entry: &Entry, offset: Offset) {
        debug!(
            partition = %id,
            publisher = %ClientId::from(entry.producer),
            number = entry.number,
            offset = offset.0,
            "answering a duplicate publish with the offset of its first attempt"
        );
        self.turn.stats.add(Stat::Duplicates, 1);
        let history = self.state.partition(id).history(id);
        self.state.dedup.handle_retry(history, entry.producer);
    }

    /// Whether a message may be stored now, because its predecessor is stored or will not be retried. The
    /// predecessor is the earlier message of the same publisher in this partition. It counts as stored if the
    /// tail or the committed messages have its sequence number, or a later one of an ordered producer.
    fn may_follow(&self, id: PartitionId, predecessor: Predecessor) -> bool {
        let Predecessor { producer, number, is_dropped_if_full } = predecessor;
        let partition = self.state.partition(id);
        partition.tail_has_reached(producer, number)
            || (is_dropped_if_full && partition.was_refused_as_full(producer, number))
            || self.state.dedup.has_reached(partition.history(id), producer, number)
    }

    /// Checks the space for a message on the disk, in the table of idempotency keys, and among the last
    /// values. It may evict old keys for that. `is_disk_full` says whether the partition depends on a replica
    /// whose disk is full.
    #[inline]
    fn check_capacity(
        &mut self,
        id: PartitionId,
        entry: &Entry,
        is_on_disk: bool,
        is_disk_full: bool,
    ) -> Result<(), ErrorCode> {
        if is_on_disk {
            self.state.storage.check_capacity(entry, is_disk_full)?;
        }
        if is_idempotency_key(entry.producer)
            && !self.state.dedup.keys.try_make_capacity(id, entry.producer, self.turn.now)
        {
            return Err(ErrorCode::DedupFull);
        }
        if entry.properties.is_last_value && !self.has_capacity_for_value(id, entry) {
            return Err(ErrorCode::ValuesFull);
        }
        Ok(())
    }

    /// Whether a last value fits both the budget of the shard and the quota of its user, or need not.
    fn has_capacity_for_value(&self, id: PartitionId, entry: &Entry) -> bool {
        let config = &self.turn.config;
        let values = &self.logs.values;
        let fits =
            values.has_capacity(id, entry, self.logs.budgets, config.access.policy.identifies_clients())
                && values.is_within_quota(id, entry, config.values_bytes_per_user_max);
        fits || values.admits_as_successor(id, &entry.topic, self.logs.budgets)
            || values.admits_in_place_of_patch(id, entry)
    }

    /// Appends a message that has passed all checks. On disk it also carries a trim if one is due, see
    /// `trims`. Returns `New`, or `Deferred` without any change if the replica cannot take the entry now.
    #[inline]
    fn append_to_tail(
        &mut self,
        id: PartitionId,
        mut entry: Arc<Entry>,
        is_on_disk: bool,
        now: Time,
    ) -> Appended {
        let Entry { producer, number, .. } = *entry;
        // The retention limits of the class. They are `None` without a lease, because the classes may then be
        // outdated, and the message carries no trim.
        let limits = if is_on_disk { self.limits_to_state(id) } else { None };
        let partition = self.state.partition_mut(id);
        let trim = limits.and_then(|limits| partition.trims.trim_to_carry(limits));
        if let Some(trim) = trim {
            // This copies the entry, so the publish has no trim if it has to go to another leader.
            Arc::make_mut(&mut entry).trim = Some(Box::new(trim));
        }
        // The tail may be full, too few replicas may be reachable, or a replica that catches up may need the
        // publishers to slow down. All of these can end soon, so the publish waits.
        let Ok(offset) = partition.replication.append(entry, now) else { return Appended::Deferred };
        // A retry that arrives before the commit finds the message by this number.
        partition.add_tail_number(producer, number, offset);
        if let Some(trim) = &trim {
            partition.trims.handle_appended(trim);
        }
        Appended::New(offset)
    }
}
