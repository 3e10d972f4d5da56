//! The histories that break the rules D1 to D5 and D8 to D11 when they are missing, played by three replicas.

use super::disk::Disk;
use super::network::{Network, index, node};
use multibeam_model::Time;
use multibeam_model::entry::Entry;
use multibeam_model::mutations::Mutation;
use multibeam_model::routes::PartitionInfo;
use multibeam_model::store::{Space, StoreStatus, WriteFault};
use multibeam_replication::{PROBE_STEP, SlowReplicas};
use multibeam_testkit::detects;
use multibeam_wire::{Generation, Offset};
use std::sync::Arc;

const A: usize = 0;
const B: usize = 1;
const C: usize = 2;
const NOW: Time = Time(1);
const GENERATION: Generation = Generation(1);

/// Three replicas, their disks and their partition state. Messages arrive at once, and the time stands still.
struct Cluster {
    network: Network,
    disks: [Disk; 3],
    record: PartitionInfo,
}

impl Cluster {
    /// The first of these nodes leads, and all of them have accepted it.
    fn new(in_sync: &[usize]) -> Self {
        let record = PartitionInfo { generation: GENERATION, ..PartitionInfo::default() };
        let mut cluster =
            Self { network: Network::new(3), disks: [A, B, C].map(|_| Disk::of(GENERATION)), record };
        cluster.network.now = NOW;
        [A, B, C].into_iter().for_each(|node| cluster.lose_power(node));
        cluster.elect(in_sync);
        cluster.settle();
        cluster
    }

    /// Starts the next process of a node with what its disk has synced.
    fn lose_power(&mut self, node: usize) {
        self.network.crash(node);
        self.disks[node].restore(self.network.start(node), NOW);
        for other in [A, B, C].into_iter().filter(|other| *other != node) {
            self.network.link(node, other);
        }
        self.commit(node);
    }

    /// The first of these nodes begins to lead them.
    fn elect(&mut self, in_sync: &[usize]) {
        self.record.leader_epoch += 1;
        self.record.leader = Some(node(in_sync[0]));
        self.record.min_in_sync = in_sync.len().min(2);
        self.set_in_sync(in_sync);
    }

    fn set_in_sync(&mut self, in_sync: &[usize]) {
        self.record.partition_epoch += 1;
        self.record.in_sync = in_sync.iter().map(|node| self.network.process(*node).own).collect();
        for node in [A, B, C] {
            self.network.replication(node).update(self.record.clone(), NOW);
        }
    }

    fn leader(&self) -> usize {
        index(self.record.leader.unwrap())
    }

    fn publish(&mut self, number: u64) {
        let leader = self.leader();
        self.network.replication(leader).append(Arc::new(Entry { number, ..Entry::default() }), NOW).unwrap();
        self.commit(leader);
    }

    /// Completes one write.
    fn sync(&mut self, node: usize) {
        let replication = self.network.replication(node);
        replication.begin_write().into_iter().for_each(|change| self.disks[node].apply(change));
        replication.end_write();
        self.commit(node);
    }

    fn send(&mut self, from: usize, to: usize) {
        while self.network.send(from, to) {
            self.network.deliver(from, to);
            self.commit(to);
        }
    }

    fn commit(&mut self, node: usize) {
        self.network.commit(node, true).unwrap();
    }

    /// The last offset that any replica has ever committed.
    fn committed(&self) -> Offset {
        self.network.oracle.last(GENERATION)
    }

    /// Lets all writes and messages complete, and follows a proposal of another leader.
    fn settle(&mut self) {
        for _ in 0..8 {
            for node in [A, B, C] {
                self.sync(node);
                [A, B, C].into_iter().filter(|to| *to != node).for_each(|to| self.send(node, to));
            }
            let leader = self.leader();
            let proposal =
                self.network.replication(leader).poll_proposal(false, &mut SlowReplicas::default(), NOW);
            if let Some(proposal) = proposal.filter(|proposal| Some(proposal.leader) != self.record.leader) {
                self.elect(&[index(proposal.leader), leader]);
            }
        }
    }

    /// The leader commits a message, while no disk learns of that commit.
    fn acknowledge(&mut self, number: u64, followers: &[usize]) {
        let leader = self.leader();
        self.publish(number);
        self.sync(leader);
        for follower in followers {
            self.send(leader, *follower);
            self.sync(*follower);
            self.send(*follower, leader);
        }
        assert_eq!(self.network.process(leader).state.last().map(|entry| entry.number), Some(number));
    }

    /// These nodes go on alone. They must have every message that was ever committed.
    fn survive(&mut self, in_sync: &[usize]) {
        self.elect(in_sync);
        self.settle();
        self.publish(99);
        self.settle();
        for node in in_sync {
            assert_eq!(self.network.replication(*node).applied(), self.committed());
        }
    }
}

#[test]
fn replica_acknowledges_only_what_is_synced() {
    detects(Mutation::AckBeforeSync, || {
        let mut cluster = Cluster::new(&[A, B]);
        cluster.publish(1);
        cluster.sync(A);
        cluster.send(A, B);
        cluster.send(B, A);
        cluster.lose_power(B);
        cluster.survive(&[B]);
    });
}

#[test]
fn leader_commits_only_what_it_has_synced() {
    let mut cluster = Cluster::new(&[A]);
    cluster.publish(1);
    cluster.lose_power(A);
    cluster.survive(&[A]);
}

#[test]
fn sync_of_a_replaced_tail_does_not_count() {
    let mut cluster = Cluster::new(&[A, B]);
    cluster.publish(1);
    cluster.sync(A);
    cluster.elect(&[B, A]);
    cluster.send(B, A);
    cluster.publish(2);
    cluster.sync(B);
    cluster.send(B, A);
    cluster.send(A, B);
    cluster.lose_power(A);
    cluster.survive(&[A]);
}

#[test]
fn open_replaces_the_stored_tail_in_one_write() {
    let mut cluster = Cluster::new(&[C, A, B]);
    cluster.acknowledge(1, &[A, B]);
    cluster.elect(&[B, A]);
    cluster.send(B, A);
    cluster.sync(A);
    cluster.lose_power(A);
    cluster.survive(&[A]);
}

#[test]
fn restart_keeps_the_stored_tail() {
    let mut cluster = Cluster::new(&[A, B]);
    cluster.acknowledge(1, &[B]);
    cluster.lose_power(A);
    cluster.lose_power(B);
    cluster.survive(&[B, A]);
}

#[test]
fn restart_does_not_commit_the_stored_tail() {
    let mut cluster = Cluster::new(&[A, B]);
    cluster.publish(1);
    cluster.sync(A);
    cluster.lose_power(A);
    cluster.survive(&[B, A]);
}

#[test]
fn leader_whose_disk_went_back_hands_over() {
    detects(Mutation::LeadsUnvalidated, || {
        let mut cluster = Cluster::new(&[A, B]);
        let earlier = cluster.disks[A].clone();
        cluster.acknowledge(1, &[B]);
        cluster.disks[A] = earlier;
        cluster.lose_power(A);
        cluster.survive(&[A, B]);
    });
}

/// The disk of A goes back to a tail with these messages, which B has replaced by another one that is
/// acknowledged.
fn with_outdated_tail(numbers: &[u64]) -> Cluster {
    let mut cluster = Cluster::new(&[A, B]);
    numbers.iter().for_each(|number| cluster.publish(*number));
    cluster.sync(A);
    let earlier = cluster.disks[A].clone();
    cluster.elect(&[B, A]);
    cluster.settle();
    cluster.acknowledge(3, &[A]);
    cluster.disks[A] = earlier;
    cluster.lose_power(A);
    cluster
}

#[test]
fn long_tail_of_an_old_epoch_is_not_ahead() {
    with_outdated_tail(&[1, 2]).survive(&[A, B]);
}

#[test]
fn replica_that_has_just_started_does_not_commit_its_stored_tail() {
    with_outdated_tail(&[1]).survive(&[B, A]);
}

#[test]
fn replica_that_has_just_started_commits_only_an_entry_that_another_one_has_committed() {
    let mut cluster = Cluster::new(&[B, A]);
    cluster.acknowledge(1, &[A]);
    cluster.lose_power(A);
    for (mut cluster, has_entry) in [(cluster, true), (with_outdated_tail(&[1]), false)] {
        let committed = cluster.network.replication(B).last_committed().unwrap();
        assert_eq!(cluster.network.replication(A).commit_up_to(committed), has_entry);
        cluster.commit(A);
        assert_eq!(cluster.network.replication(A).applied(), Offset(has_entry.into()));
        cluster.survive(&[B, A]);
    }
}

/// B has caught up with A, and then learns that it should have no replica. With `is_wanted`, A still thinks
/// that it should.
fn with_leaving_replica(is_wanted: bool) -> Cluster {
    let mut cluster = Cluster::new(&[A, B]);
    cluster.acknowledge(1, &[B]);
    cluster.record.placed = is_wanted.then(|| cluster.network.process(B).own).into_iter().collect();
    cluster.record.min_in_sync = 1;
    cluster.set_in_sync(&[A]);
    cluster
        .network
        .replication(B)
        .update(PartitionInfo { is_elsewhere: true, ..cluster.record.clone() }, NOW);
    // The replica asks its leader whether it may leave.
    cluster.network.replication(B).poll_proposal(false, &mut SlowReplicas::default(), NOW);
    cluster.send(B, A);
    cluster.send(A, B);
    cluster.sync(B);
    cluster
}

/// The two of them are in sync, so there is no other replica to compare the follower with.
#[test]
fn only_follower_is_not_slow_because_its_syncs_take_long() {
    let mut cluster = Cluster::new(&[A, B]);
    let mut slow = SlowReplicas::default();
    let mut wait = |cluster: &mut Cluster| {
        for _ in 0..20 {
            cluster.network.wait(PROBE_STEP);
            let now = cluster.network.now;
            cluster.network.replication(A).poll_proposal(false, &mut slow, now);
        }
    };
    for number in 1..=10 {
        let now = cluster.network.now;
        cluster.network.replication(A).append(Arc::new(Entry { number, ..Entry::default() }), now).unwrap();
        cluster.sync(A);
        cluster.send(A, B);
        wait(&mut cluster);
        cluster.sync(B);
        cluster.send(B, A);
        wait(&mut cluster);
    }
    assert_eq!(cluster.committed(), Offset(10));
    assert!(!slow.has_event());
}

#[test]
fn replica_is_deleted_only_with_the_consent_of_its_leader() {
    assert!(with_leaving_replica(false).disks[B].entries.is_empty());
    with_leaving_replica(true).survive(&[B]);
}

#[test]
fn replica_with_a_full_disk_takes_no_entries_until_it_has_space() {
    let mut cluster = Cluster::new(&[A, B]);
    cluster
        .network
        .replication(B)
        .set_store_status(&StoreStatus { space: Space::Full, ..StoreStatus::default() });
    cluster.publish(1);
    cluster.settle();
    assert_eq!(cluster.committed(), Offset(0));
    assert!(cluster.disks[B].entries.is_empty());
    cluster.network.replication(B).set_store_status(&StoreStatus::default());
    cluster.settle();
    assert_eq!(cluster.committed(), Offset(1));
}

#[test]
fn leader_that_has_just_started_commits_its_tail_although_another_disk_is_full() {
    let mut cluster = Cluster::new(&[A, B]);
    cluster.acknowledge(1, &[B]);
    cluster
        .network
        .replication(B)
        .set_store_status(&StoreStatus { space: Space::Full, ..StoreStatus::default() });
    cluster.lose_power(A);
    cluster.elect(&[A, B]);
    cluster.settle();
    assert_eq!(cluster.network.replication(A).applied(), Offset(1));
}

#[test]
fn idle_leader_whose_disk_is_stalled_hands_over() {
    let mut cluster = Cluster::new(&[A, B]);
    let leader = cluster.network.replication(A);
    leader.set_store_status(&StoreStatus { fault: Some(WriteFault::Stalled), ..StoreStatus::default() });
    let proposal = leader.poll_proposal(true, &mut SlowReplicas::default(), NOW);
    assert_eq!(proposal.map(|proposal| proposal.leader), Some(node(B)));
}

#[test]
fn idle_follower_is_out_of_sync_while_its_store_has_a_fault() {
    let wanted = |in_sync: &[usize], fault| {
        let mut cluster = Cluster::new(in_sync);
        cluster.record.placed = cluster.record.in_sync.clone();
        cluster.set_in_sync(in_sync);
        cluster.network.replication(B).set_store_status(&StoreStatus { fault, ..StoreStatus::default() });
        cluster.send(B, A);
        let proposal = cluster.network.replication(A).poll_proposal(false, &mut SlowReplicas::default(), NOW);
        proposal.map(|proposal| proposal.in_sync.len())
    };
    assert_eq!(wanted(&[A, B, C], None), None);
    for fault in [WriteFault::Recovering, WriteFault::Full, WriteFault::Stalled] {
        assert_eq!(
            (wanted(&[A, B, C], Some(fault)), wanted(&[A, B], Some(fault))),
            (Some(2), None),
            "{fault:?}"
        );
    }
}

/// Under load, a replica can join only if commits wait for it. They do not wait for one whose store has a
/// fault.
#[test]
fn commits_wait_for_a_replica_that_copies_after_its_stall_has_ended() {
    let mut cluster = Cluster::new(&[A, B, C]);
    cluster.record.placed = cluster.record.in_sync.clone();
    let stalled = StoreStatus { fault: Some(WriteFault::Stalled), ..StoreStatus::default() };
    cluster.network.replication(C).set_store_status(&stalled);
    cluster.send(C, A);
    cluster.set_in_sync(&[A, B]);
    cluster.network.cut(A, C);
    cluster.acknowledge(1, &[B]);
    cluster.sync(A);
    cluster.network.replication(C).set_store_status(&StoreStatus::default());
    cluster.network.link(A, C);
    cluster.send(A, C);
    cluster.send(C, A);
    // Only the snapshot chunk arrives, so that no acknowledgement of an OPEN reports the recovery.
    assert!(cluster.network.send(A, C));
    cluster.network.deliver(A, C);
    cluster.commit(C);
    cluster.sync(C);
    cluster.send(C, A);

    cluster.publish(2);
    cluster.sync(A);
    cluster.send(A, B);
    cluster.sync(B);
    cluster.send(B, A);
    assert_eq!(cluster.committed(), Offset(1));
}
