//! The part of [`Replication`] that matters only while it leads: appends publishes, commits them, and passes
//! the answers of other replicas to [`Leader`].
//!
//! Two kinds of acknowledgement occur here. A replica acknowledges entries to the leader with ACK, which lets
//! the leader commit them. The leader then acknowledges the publishes to their clients, see
//! [`Replication::acked`].

use crate::leader::{Ack, Leader, RejectedAck, TailRange};
use crate::on_disk::LogEnd;
use crate::transfer::Transfer;
use crate::{Replication, SlowReplicas, TAIL_BYTES_MAX, Writability};
use multibeam_model::entry::Entry;
use multibeam_model::routes::Proposal;
use multibeam_model::store::WriteFault;
use multibeam_model::{Replica, Time};
use multibeam_wire::Offset;
use multibeam_wire::link::NodeId;
use std::sync::Arc;
use tracing::{debug, warn};

/// Why a publish cannot be appended now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PublishStop {
    /// Another node leads the partition, or none.
    NotLeader,
    /// Fewer than `min_in_sync` replicas can be reached.
    TooFewReplicas,
    /// The other replicas are behind.
    TailFull,
    /// A replica that catches up, or the copy of a parent, needs the publishers to slow down.
    Braking,
    /// The partition is being sealed for a change of the classes.
    Paused,
}

impl Replication {
    /// Appends a publish, and returns its offset. It is committed later, or never.
    ///
    /// # Errors
    /// If this replica cannot take it now. That is not logged, because the caller tries again in each turn.
    #[inline(always)]
    pub fn append(&mut self, entry: Arc<Entry>, now: Time) -> Result<Offset, PublishStop> {
        let offset = Offset(self.end().0 + 1);
        let leader = self.leader.as_mut().ok_or(PublishStop::NotLeader)?;
        if leader.is_paused() {
            return Err(PublishStop::Paused);
        }
        if !leader.has_enough_replicas() {
            return Err(PublishStop::TooFewReplicas);
        }
        // A trim, which removes old messages, may exceed the limit. Full disks can keep the tail from being
        // committed, and only a trim frees them.
        if self.tail_bytes >= TAIL_BYTES_MAX && !entry.is_only_trim() {
            return Err(PublishStop::TailFull);
        }
        if leader.append_limit(now).is_some_and(|limit| offset > limit) {
            return Err(PublishStop::Braking);
        }
        // This starts the time in which the followers have to acknowledge the entry.
        leader.handle_appended(offset, &entry, now);
        self.add_entry(entry);
        Ok(offset)
    }

    /// Raises the commit offset to what all required replicas have, if this replica leads. The caller has
    /// checked the lease, and has applied all earlier commits.
    pub(crate) fn advance_commit_as_leader(&mut self, now: Time) {
        // The leader is one of the copies, so its own log counts only as far as it is synced (D2).
        let Some(own_durable) = self.durable() else { return };
        let Some(leader) = &mut self.leader else { return };
        // Under continuous load, a joining replica would otherwise always lack the newest commits.
        if leader.awaits_join() {
            return;
        }
        if let Some(limit) = leader.commit_limit(own_durable, now) {
            self.commit = self.commit.max(limit);
        }
        // If the commit offset has moved, the caller first applies the new entries, and comes here again
        // after the last one. Their publishes are thus acknowledged only when the topic logs have them.
        if self.applied == self.commit {
            // This has no effect while the in-sync set is smaller than `min_in_sync`.
            leader.allow_acks_to_publishers(self.applied);
        }
    }

    /// Handles ACK. One that is rejected changes nothing.
    pub(crate) fn handle_ack(&mut self, from: Replica, ack: Ack, now: Time) {
        let tail = TailRange { applied: self.applied, end: self.end() };
        let result = match &mut self.leader {
            Some(leader) => leader.handle_ack(from, ack, tail, now),
            None => Err(RejectedAck::NotLeader),
        };
        if let Err(reason) = result {
            debug!(
                partition = %self.partition,
                replica = %from.node,
                ack_epoch = ack.leader_epoch,
                leader_epoch = self.leader_epoch(),
                acked = ack.last.0,
                end = tail.end.0,
                %reason,
                "ignoring an acknowledgement"
            );
        }
    }

    /// Handles HAVE: the replica has committed everything up to `commit`, and its log goes on to `log`.
    pub(crate) fn handle_have(&mut self, from: Replica, commit: Offset, log: LogEnd, now: Time) {
        // The answer to an ASK of an earlier generation says nothing about the present one. A snapshot in
        // reply would make the replica discard a log that the next ASK lets it keep (D21).
        if log.generation < self.generation {
            debug!(partition = %self.partition, replica = %from.node, "ignoring HAVE: earlier generation");
            return;
        }
        let commit = if log.generation == self.generation { commit } else { Offset(0) };
        // An empty log has nothing that this leader could lack, whatever its epoch.
        let is_ahead = log.end > Offset(0) && log > self.log_end();
        let has_gone_back = self.is_on_disk() && commit > self.end();
        let Some(leader) = &mut self.leader else {
            debug!(partition = %self.partition, replica = %from.node, "ignoring HAVE: not the leader");
            return;
        };
        // With a `min_in_sync` of 1, the leader has begun to lead without asking. Neither log may be
        // discarded for the other, because both may have acknowledged messages.
        if has_gone_back && leader.is_validated() {
            warn!(
                partition = %self.partition,
                replica = %from.node,
                "the disk of this leader has gone back to an earlier state, so a replica with more messages \
                 cannot follow it; remove that node with 'multibeam cluster drain', keep its data directory \
                 if you need those messages, and add an empty node"
            );
        }
        leader.handle_have(from, commit, self.applied, now);
        // A leader on disk that has just started collects these comparisons until it knows that its own log
        // is complete (D8). It then stores its new epoch, and begins to lead.
        leader.handle_have_on_disk(from, is_ahead);
        self.open_own_tail_if_validated();
    }

    /// Handles COPIED: a replica on disk has synced the snapshot up to `to`. `fault` says why its store may
    /// be unable to write. The leader may then send further chunks, or pause its commits so that the replica
    /// can join.
    pub(crate) fn handle_copied(&mut self, from: Replica, to: Offset, fault: Option<WriteFault>, now: Time) {
        let readable = self.readable().offset;
        let Some(leader) = &mut self.leader else {
            debug!(partition = %self.partition, replica = %from.node, "ignoring COPIED: not the leader");
            return;
        };
        leader.handle_copied(from, to, fault, readable, self.applied, now);
    }

    /// Handles REFUSED: stops leading if the replica has accepted a later leader. The new epoch also keeps
    /// this replica from leading again while its own partition state is outdated.
    pub(crate) fn handle_refused(&mut self, from: NodeId, accepted_epoch: u64) {
        let partition = self.partition;
        if accepted_epoch <= self.accepted_epoch {
            debug!(%partition, replica = %from, accepted_epoch, "ignoring a stale refusal");
            return;
        }
        debug!(%partition, replica = %from, accepted_epoch, "replica has accepted a later leader");
        self.raise_accepted_epoch(accepted_epoch);
        self.stop_leading("a replica has refused this leader");
    }

    /// The present leadership, if this replica leads. Once it has changed, publishes that were appended
    /// before have to be published again: their offsets may belong to other messages now.
    #[must_use]
    pub fn leader_epoch(&self) -> Option<u64> {
        self.leader.as_ref().map(Leader::epoch)
    }

    /// As leader: publishes up to here may be acknowledged to their clients. This stays below the commit
    /// offset while the in-sync set is smaller than `min_in_sync`.
    #[must_use]
    pub fn acked(&self) -> Option<Offset> {
        self.leader.as_ref().map(Leader::acked_to_publishers)
    }

    /// As leader: size of the in-sync set.
    #[must_use]
    pub fn in_sync(&self) -> usize {
        self.leader.as_ref().map_or(0, Leader::in_sync_count)
    }

    /// Whether this is a leader that knows everything that was ever committed: all required replicas have
    /// acknowledged an OPEN of its leader_epoch, and it has not proposed a successor.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.leader.as_ref().is_some_and(|leader| leader.is_ready(self.end()))
    }

    /// As leader: whether the disks let it store a publish now.
    #[must_use]
    pub fn writability(&self, now: Time) -> Writability {
        self.leader.as_ref().map_or(Writability::Writable, |leader| leader.writability(now))
    }

    /// Whether commits wait for a replica that has almost caught up.
    #[must_use]
    pub fn awaits_join(&self) -> bool {
        self.leader.as_ref().is_some_and(Leader::awaits_join)
    }

    /// Whether this leader appends nothing because of a seal. The switch may then have happened already.
    #[inline]
    #[must_use]
    pub fn is_paused(&self) -> bool {
        self.leader.as_ref().is_some_and(Leader::is_paused)
    }

    /// Whether commits that waited for a joining replica, or publishes that waited for a seal, can go on now.
    /// Returns true only once per wait.
    pub fn take_due_commits(&mut self) -> bool {
        self.leader.as_mut().is_some_and(Leader::take_due_commits)
    }

    /// As leader: hands the partition over to another replica of the in-sync set with the next proposal. Does
    /// nothing unless this leader [is ready](Replication::is_ready).
    pub fn hand_over(&mut self, to: NodeId) {
        let end = self.end();
        if let Some(leader) = &mut self.leader {
            leader.hand_over(to, end);
        }
    }

    /// Whether this leader has proposed a successor, and does not know the result yet.
    #[must_use]
    pub fn is_handing_over(&self) -> bool {
        self.leader.as_ref().is_some_and(Leader::is_handing_over)
    }

    /// As leader: returns a change of the partition state to propose, if one is needed. A change that was not
    /// applied in time is proposed again. A replica on disk that the partition state has no use for queues
    /// its LEAVE instead.
    ///
    /// `may_hand_over`: whether leadership may go to the replica that should have it. `slow` is shared by the
    /// leaders of a shard, and gets the samples of this one.
    pub fn poll_proposal(
        &mut self,
        may_hand_over: bool,
        slow: &mut SlowReplicas,
        now: Time,
    ) -> Option<Proposal> {
        self.ask_to_leave(now);
        let tail = TailRange { applied: self.applied, end: self.end() };
        let copied = self.copied_by_all();
        self.leader.as_mut()?.poll_proposal(may_hand_over, slow, tail, copied, now)
    }

    /// When [`Replication::poll_proposal`] has to be called again, if nothing else happens. The time may be
    /// in the past.
    #[must_use]
    pub fn next_proposal(&self) -> Option<Time> {
        match &self.leader {
            Some(leader) => leader.next_proposal(),
            None => self.next_leave(),
        }
    }

    /// The snapshot transfer to each follower; none unless this replica leads.
    fn transfers(&self) -> impl Iterator<Item = (NodeId, &Transfer)> {
        self.leader.iter().flat_map(Leader::transfers)
    }

    /// As leader: the size of the snapshot chunks that a node has not synced yet.
    pub fn chunk_bytes_in_flight(&self, to: NodeId) -> usize {
        self.transfers().filter(|(node, _)| *node == to).map(|(_, transfer)| transfer.bytes()).sum()
    }

    /// As leader: whether the next snapshot chunk of a connected replica would begin after this offset.
    pub fn needs_chunk_after(&self, offset: Offset) -> bool {
        self.leader.as_ref().is_some_and(|leader| leader.needs_chunk_after(offset))
    }

    /// The size of the chunks that any replica has still to confirm.
    pub fn snapshot_bytes(&self) -> usize {
        self.transfers().map(|(_, transfer)| transfer.bytes()).sum()
    }

    /// Whether the snapshot for a node is exempt from the rate limit, because commits wait for it or the
    /// replica does not catch up.
    pub fn is_snapshot_urgent(&self, to: NodeId) -> bool {
        self.awaits_join() || self.transfers().any(|(node, transfer)| node == to && transfer.is_urgent())
    }

    /// As leader: the number of replicas that copy more slowly than messages are published, and so cannot
    /// catch up.
    pub fn losing_replicas(&self) -> usize {
        self.transfers().filter(|(_, transfer)| transfer.is_falling_behind()).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::REPLICA_STALL_MAX;
    use multibeam_model::replica_message::ReplicaMessage;
    use multibeam_model::routes::PartitionInfo;
    use multibeam_wire::Generation;
    use multibeam_wire::link::Incarnation;
    use std::assert_matches;

    #[test]
    fn surplus_replica_is_dropped_once_the_others_are_in_sync_and_it_follows() {
        let replica = |node| Replica { node: NodeId(node), incarnation: Incarnation(1) };
        let proposed = |placed: &[u64], follows: bool| {
            let info = PartitionInfo {
                in_sync: [1, 2, 3].map(replica).into(),
                placed: placed.iter().copied().map(replica).collect(),
                ..PartitionInfo::of_two([replica(1), replica(2)])
            };
            let mut leader = Replication::new(replica(1));
            let now = Time(1_000_000);
            leader.update(info, now);
            if follows {
                leader.handle(
                    replica(3),
                    ReplicaMessage::Ack {
                        leader_epoch: 1,
                        last: Offset(0),
                        fault: None,
                        free_key_bytes: None,
                    },
                    now,
                );
            }
            leader.poll_proposal(true, &mut SlowReplicas::default(), now).map(|proposal| proposal.in_sync)
        };
        assert_eq!(proposed(&[1, 2, 4], true), None);
        assert_eq!(proposed(&[1, 2], false), None, "it may be the former leader");
        assert_eq!(proposed(&[1, 2], true), Some([1, 2].map(replica).into()));
    }

    #[test]
    fn replica_that_is_not_stopping_stays_while_the_disk_of_its_replacement_is_full() {
        let replica = |node| Replica { node: NodeId(node), incarnation: Incarnation(1) };
        let is_dropped = |stopping| {
            let info = PartitionInfo {
                in_sync: [1, 2, 3].map(replica).into(),
                placed: [1, 2, 4].map(replica).into(),
                stopping,
                ..PartitionInfo::of_two([replica(1), replica(2)])
            };
            let mut leader = Replication::new(replica(1));
            let now = Time(1_000_000);
            leader.update(info, now);
            for (node, fault) in [(2, None), (3, None), (4, Some(WriteFault::Full))] {
                leader.connected(replica(node));
                let ack =
                    ReplicaMessage::Ack { leader_epoch: 1, last: Offset(0), fault, free_key_bytes: None };
                leader.handle(replica(node), ack, now);
            }
            leader.poll_proposal(true, &mut SlowReplicas::default(), now).is_some()
        };
        assert_eq!([vec![], vec![replica(3)]].map(is_dropped), [false, true]);
    }

    #[test]
    fn leader_commits_during_a_hand_over_while_its_successor_follows() {
        let [own, next] = [1, 2].map(|node| Replica { node: NodeId(node), incarnation: Incarnation(1) });
        let mut leader = Replication::new(own);
        let mut now = Time(1_000_000);
        let ack = |last| ReplicaMessage::Ack { leader_epoch: 1, last, fault: None, free_key_bytes: None };
        leader.update(PartitionInfo::of_two([own, next]), now);
        leader.connected(next);
        leader.poll_message(next.node, |_| unreachable!("it is in sync"));
        leader.handle(next, ack(Offset(0)), now);
        while leader.poll_commit(true, now).is_some() {}
        leader.hand_over(next.node);
        leader.poll_proposal(true, &mut SlowReplicas::default(), now);
        assert!(leader.is_handing_over());
        let mut is_committed = |round_trip| {
            let offset = leader.append(Arc::default(), now).unwrap();
            now = now + round_trip;
            leader.handle(next, ack(offset), now);
            leader.poll_commit(true, now).is_some()
        };
        assert!((0..10).all(|_| is_committed(REPLICA_STALL_MAX / 2)));
        assert!(!is_committed(REPLICA_STALL_MAX));
    }

    #[test]
    fn acknowledgement_beyond_the_end_of_the_log_commits_nothing() {
        let [own, other] = [1, 2].map(|node| Replica { node: NodeId(node), incarnation: Incarnation(1) });
        let mut leader = Replication::new(own);
        let now = Time(1_000_000);
        leader.update(PartitionInfo::of_two([own, other]), now);
        leader.connected(other);
        leader.poll_message(other.node, |_| unreachable!("it is in sync"));
        leader.append(Arc::default(), now).unwrap();
        let applied_after_ack = |last| {
            let ack = ReplicaMessage::Ack { leader_epoch: 1, last, fault: None, free_key_bytes: None };
            leader.handle(other, ack, now);
            while leader.poll_commit(true, now).is_some() {}
            leader.applied()
        };
        assert_eq!([Offset(2), Offset(1)].map(applied_after_ack), [Offset(0), Offset(1)]);
    }

    /// The replica has led in epoch 1, and the refusal of that leadership arrives late. Its leader of epoch 2
    /// leads again in epoch 4.
    #[test]
    fn entries_of_an_earlier_epoch_are_not_acknowledged_under_a_later_one() {
        let [own, leader, other] =
            [1, 2, 3].map(|node| Replica { node: NodeId(node), incarnation: Incarnation(1) });
        let mut replica = Replication::new(own);
        let now = Time(1_000_000);
        replica.connected(leader);
        replica.connected(other);
        let commit = Offset(0);
        let open =
            ReplicaMessage::Open { generation: Generation(1), leader_epoch: 2, commit, entries: vec![] };
        replica.handle(leader, open, now);
        while replica.poll_commit(false, now).is_some() {}
        replica.handle(other, ReplicaMessage::Refused { accepted_epoch: 4 }, now);
        replica.handle(leader, ReplicaMessage::Entries { commit, entries: vec![Arc::default()] }, now);

        let answer = replica.poll_message(leader.node, |_| unreachable!("it does not lead"));
        let ack = ReplicaMessage::Ack { leader_epoch: 2, last: commit, fault: None, free_key_bytes: None };
        assert_eq!(answer, Some(ack));
    }

    /// The leader cannot drop the earlier incarnation, since too few replicas would be left.
    #[test]
    fn restarted_replica_gets_snapshot_while_its_earlier_incarnation_is_in_sync() {
        let replica =
            |node, incarnation| Replica { node: NodeId(node), incarnation: Incarnation(incarnation) };
        let own = replica(1, 1);
        let earlier = replica(2, 1);
        let restarted = replica(2, 2);
        let mut leader = Replication::new(own);
        let now = Time(1_000_000);
        let alone =
            PartitionInfo { in_sync: vec![own], min_in_sync: 1, ..PartitionInfo::of_two([own, earlier]) };
        leader.update(alone, now);
        leader.append(Arc::default(), now).unwrap();
        while leader.poll_commit(true, now).is_some() {}
        let placed = vec![own, restarted];
        let info = PartitionInfo { placed, partition_epoch: 2, ..PartitionInfo::of_two([own, earlier]) };
        leader.update(info, now);
        leader.connected(restarted);
        let ask = leader.poll_message(restarted.node, |_| unreachable!("nothing is known of it"));
        assert_matches!(ask, Some(ReplicaMessage::Ask { .. }));
        leader.handle(
            restarted,
            ReplicaMessage::Have {
                generation: Generation(1),
                commit: Offset(0),
                tail_epoch: 0,
                end: Offset(0),
            },
            now,
        );
        assert_eq!(leader.snapshot_needed(restarted.node), Some(Offset(0)));
    }

    #[test]
    fn answer_from_an_earlier_generation_does_not_replace_the_ask() {
        let [own, other] = [1, 2].map(|node| Replica { node: NodeId(node), incarnation: Incarnation(1) });
        let mut leader = Replication::new(own);
        let now = Time(1_000_000);
        let info = PartitionInfo::of_two([own, other]);
        leader.update(
            PartitionInfo { generation: Generation(2), in_sync: vec![own], placed: vec![own, other], ..info },
            now,
        );
        leader.connected(other);
        let stale = ReplicaMessage::Have {
            generation: Generation(1),
            commit: Offset(8),
            tail_epoch: 1,
            end: Offset(8),
        };
        leader.handle(other, stale, now);
        let next = leader.poll_message(other.node, |_| unreachable!("nothing is known of it"));
        assert_matches!(next, Some(ReplicaMessage::Ask { .. }));
    }

    #[test]
    fn outdated_record_is_proposed_again() {
        let replica = |node| Replica { node: NodeId(node), incarnation: Incarnation(1) };
        let proposed = |is_outdated| {
            let info = PartitionInfo { is_outdated, ..PartitionInfo::of_two([1, 2].map(replica)) };
            let mut leader = Replication::new(replica(1));
            let now = Time(1_000_000);
            leader.update(info, now);
            leader.poll_proposal(true, &mut SlowReplicas::default(), now).map(|proposal| proposal.in_sync)
        };
        assert_eq!([false, true].map(proposed), [None, Some([1, 2].map(replica).into())]);
    }
}
