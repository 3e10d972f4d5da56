//! Slow replicas, with the state machines of three replicas and a publish every 10 ms.

use super::SlowReplicas;
use crate::broker::partition::replication::{PartitionInfo, ReplicaMessage, Replication, SnapshotChunk};
use crate::ids::Replica;
use crate::time::Time;
use multibeam_wire::link::{Incarnation, NodeId};
use std::collections::VecDeque;
use std::sync::Arc;

const LEADER: usize = 0;
const HEALTHY: usize = 1;
const SLOW: usize = 2;

fn replica(node: usize) -> Replica {
    Replica { node: NodeId(node as u64), incarnation: Incarnation(1) }
}

struct Group {
    now_ms: u64,
    info: PartitionInfo,
    replicas: [Replication; 3],
    slow: SlowReplicas,
    /// Between the leader and each replica.
    round_trip_ms: [u64; 3],
    /// For each receiver and sender: messages with their time of arrival.
    wires: [[VecDeque<(u64, ReplicaMessage)>; 3]; 3],
    /// When the entries of the leader's tail were appended.
    appended_ms: VecDeque<u64>,
    /// The longest time until a commit, in the last run.
    commit_ms_max: u64,
    /// Number of changes of the partition record.
    changes: usize,
}

impl Group {
    fn new(round_trip_ms: [u64; 3]) -> Self {
        Self::with(round_trip_ms, |_| {})
    }

    fn with(round_trip_ms: [u64; 3], change: impl FnOnce(&mut PartitionInfo)) -> Self {
        let all = vec![replica(LEADER), replica(HEALTHY), replica(SLOW)];
        let info =
            PartitionInfo { in_sync: all.clone(), placed: all, ..PartitionInfo::of_two([0, 1].map(replica)) };
        let mut group = Self {
            now_ms: 0,
            info,
            replicas: [0, 1, 2].map(|node| Replication::new(replica(node))),
            slow: SlowReplicas::default(),
            round_trip_ms,
            wires: Default::default(),
            appended_ms: VecDeque::new(),
            commit_ms_max: 0,
            changes: 0,
        };
        group.replicas[LEADER].connected(replica(HEALTHY));
        group.replicas[LEADER].connected(replica(SLOW));
        group.change(change);
        group.run(1_000, |_, _| false);
        group.changes = 0;
        group
    }

    fn now(&self) -> Time {
        Time(self.now_ms * 1000)
    }

    fn change(&mut self, change: impl FnOnce(&mut PartitionInfo)) {
        change(&mut self.info);
        self.info.partition_epoch += 1;
        self.changes += 1;
        self.replicas[LEADER].update(self.info.clone(), Time(self.now_ms * 1000));
    }

    /// `stands_still` tells whether a node is paused at a time since the start of the run.
    fn run(&mut self, for_ms: u64, stands_still: impl Fn(usize, u64) -> bool) {
        self.commit_ms_max = 0;
        for ms in 0..for_ms {
            self.now_ms += 1;
            (0..3).filter(|node| !stands_still(*node, ms)).for_each(|node| self.turn(node));
        }
    }

    /// The node stands still for 300 ms of each second.
    fn stutter(&mut self, node: usize, seconds: u64) {
        self.run(seconds * 1000, |each, ms| each == node && ms % 1000 < 300);
    }

    fn turn(&mut self, node: usize) {
        let now = self.now();
        let now_ms = self.now_ms;
        let own = &mut self.replicas[node];
        for from in 0..3 {
            while let Some((_, message)) = self.wires[node][from].pop_front_if(|(at_ms, _)| *at_ms <= now_ms)
            {
                own.handle(replica(from), message, now);
                while own.poll_commit(false, now).is_some() {}
            }
        }
        if now_ms.is_multiple_of(10) && own.append(Arc::default(), now).is_ok() {
            self.appended_ms.push_back(now_ms);
        }
        while own.poll_commit(true, now).is_some() {}
        while node == LEADER && self.appended_ms.len() > own.tail().count() {
            self.commit_ms_max = self.commit_ms_max.max(now_ms - self.appended_ms.pop_front().unwrap());
        }
        let proposal = own.poll_proposal(true, &mut self.slow, now);
        let applied = own.applied();
        for to in 0..3 {
            let state = |from| SnapshotChunk { from, to: applied, ..SnapshotChunk::default() };
            while let Some(message) = own.poll_message(replica(to).node, state) {
                self.wires[to][node].push_back((now_ms + self.round_trip_ms[to.max(node)] / 2, message));
            }
        }
        if let Some(proposal) = proposal {
            self.change(|info| {
                info.leader = Some(proposal.leader);
                info.in_sync = proposal.in_sync;
            });
        }
    }

    fn is_in_sync(&self, node: usize) -> bool {
        self.info.in_sync.contains(&replica(node))
    }

    /// Runs without faults until the slow replica is in sync.
    fn seconds_until_return(&mut self) -> u64 {
        let is_back = |_: &u64| {
            self.run(1_000, |_, _| false);
            self.is_in_sync(SLOW)
        };
        (1..=400).find(is_back).expect("the replica returns")
    }
}

const LOCAL: [u64; 3] = [0, 2, 2];

#[test]
fn replica_that_stutters_is_dropped_and_delays_no_commit() {
    let outcome = || {
        let mut group = Group::new(LOCAL);
        group.stutter(SLOW, 3);
        group.stutter(SLOW, 30);
        (
            group.is_in_sync(SLOW),
            group.changes,
            group.commit_ms_max < 10,
            group.slow.poll_news().map(|(slow, _)| slow),
        )
    };
    assert_eq!(outcome(), (false, 1, true, Some(replica(SLOW))));
}

#[test]
fn distant_replica_that_stutters_is_dropped() {
    let mut group = Group::new([0, 2, 60]);
    group.stutter(SLOW, 5);
    assert!(!group.is_in_sync(SLOW));
}

#[test]
fn replica_with_a_queue_of_a_second_is_dropped() {
    let mut group = Group::new(LOCAL);
    group.round_trip_ms[SLOW] = 1_000;
    group.run(10_000, |_, _| false);
    group.run(30_000, |_, _| false);
    assert_eq!((group.is_in_sync(SLOW), group.changes), (false, 1));
    assert!(group.commit_ms_max < 10, "commits wait for it to join");
}

#[test]
fn probation_doubles_while_a_replica_keeps_failing() {
    let mut group = Group::new(LOCAL);
    let probation = |group: &mut Group| {
        group.stutter(SLOW, 4);
        group.seconds_until_return()
    };
    assert_eq!([(); 8].map(|()| probation(&mut group)), [5, 10, 20, 40, 80, 160, 300, 300]);
    group.run(600_000, |_, _| false);
    assert_eq!(probation(&mut group), 5);
}

#[test]
fn slow_replica_returns_at_once_when_another_one_fails() {
    let mut group = Group::new(LOCAL);
    group.stutter(SLOW, 5);
    assert!(!group.is_in_sync(SLOW));
    group.replicas[LEADER].disconnected(replica(HEALTHY).node);
    group.run(10, |node, _| node == HEALTHY);
    assert!(group.is_in_sync(SLOW));
    group.change(|info| {
        info.absent = vec![replica(HEALTHY)];
        info.placed = [LEADER, SLOW].map(replica).into();
    });
    let before = group.replicas[LEADER].applied();
    group.run(10_000, |node, ms| node == HEALTHY || (node == SLOW && ms % 1000 < 300));
    assert_eq!(group.info.in_sync, [LEADER, SLOW].map(replica));
    assert!(group.replicas[LEADER].acked().unwrap().0 > before.0 + 990);
}

#[test]
fn slow_replica_stays_if_too_few_would_be_left() {
    let all_required: fn(&mut PartitionInfo) = |info| info.min_in_sync = 3;
    let one_copy_left = |info: &mut PartitionInfo| {
        info.placed = [LEADER, SLOW].map(replica).into();
        info.in_sync = info.placed.clone();
        info.min_in_sync = 1;
    };
    for change in [all_required, one_copy_left] {
        let mut group = Group::with(LOCAL, change);
        group.stutter(SLOW, 10);
        assert!(group.changes == 0 && group.slow.has_news());
    }
}

#[test]
fn distance_is_not_slowness() {
    for round_trip_ms in [[0, 150, 150], [0, 2, 200], [0, 900, 900]] {
        for at_start in [LOCAL, round_trip_ms] {
            let mut group = Group::new(at_start);
            group.round_trip_ms = round_trip_ms;
            group.run(20_000, |_, _| false);
            assert!(!group.slow.has_news(), "{at_start:?}, then {round_trip_ms:?}");
        }
    }
}

#[test]
fn replica_that_always_takes_longer_than_any_supported_round_trip_is_slow() {
    for at_start in [LOCAL, [0, 2, 500]] {
        let mut group = Group::new(at_start);
        group.round_trip_ms = [0, 2, 500];
        group.run(20_000, |_, _| false);
        assert_eq!(group.info.in_sync, [LEADER, HEALTHY].map(replica), "{at_start:?}");
    }
}

#[test]
fn rare_hiccups_are_not_slowness() {
    let mut group = Group::new(LOCAL);
    group.run(60_000, |node, ms| node == SLOW && ms % 10_000 < 1_200);
    assert!(group.changes == 0 && !group.slow.has_news());
}

#[test]
fn pauses_of_the_whole_network_are_blamed_on_no_replica() {
    let mut group = Group::new(LOCAL);
    group.run(20_000, |node, ms| node != LEADER && ms % 1000 < 300);
    assert!(!group.slow.has_news());
}

/// The answer of the near replica arrives before each pause, and that of the distant one during it.
#[test]
fn leader_that_stands_still_blames_no_replica() {
    let blames = || {
        let mut group = Group::new([0, 2, 60]);
        group.stutter(LEADER, 20);
        group.slow.has_news()
    };
    assert!(!blames());
}

#[test]
fn leadership_is_not_handed_to_a_slow_replica() {
    let mut group = Group::with(LOCAL, |info| {
        info.placed.reverse();
        info.min_in_sync = 3;
    });
    group.stutter(SLOW, 20);
    assert_eq!(group.info.leader, Some(replica(LEADER).node));
    group.run(6_000, |_, _| false);
    assert_eq!(group.info.leader, Some(replica(SLOW).node));
}

#[test]
fn leader_that_drains_does_not_wait_for_a_slow_replica() {
    let mut group = Group::new(LOCAL);
    group.stutter(SLOW, 5);
    group.change(|info| info.placed = [SLOW, HEALTHY].map(replica).into());
    group.run(20, |_, _| false);
    assert_eq!(group.info.leader, Some(replica(HEALTHY).node));
}

#[test]
fn leader_wakes_up_to_time_a_replica_and_to_take_it_back() {
    let mut group = Group::new(LOCAL);
    group.run(100, |node, _| node == SLOW);
    assert!(group.replicas[LEADER].next_proposal() <= Some(group.now() + super::STEP));
    group.stutter(SLOW, 5);
    // The entry of the last publish is acknowledged.
    group.run(5, |_, _| false);
    assert_eq!(group.replicas[LEADER].next_proposal(), group.slow.poll_news().map(|(_, until)| until));
}
