//! Slow replicas, with the state machines of three replicas and a publish every 10 ms.

use super::network::{Network, node};
use multibeam_model::Replica;
use multibeam_model::routes::PartitionInfo;
use multibeam_replication::{PROBE_STEP, SlowReplicas};
use multibeam_wire::Generation;
use multibeam_wire::link::Incarnation;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

const LEADER: usize = 0;
const HEALTHY: usize = 1;
const SLOW: usize = 2;

/// The nodes start once each, in their order.
fn replica(at: usize) -> Replica {
    Replica { node: node(at), incarnation: Incarnation(at as u64 + 1) }
}

struct Group {
    network: Network,
    info: PartitionInfo,
    slow: SlowReplicas,
    /// When the entries of the leader's tail were appended.
    appended_ms: VecDeque<u64>,
    /// The longest time until a commit, in the last run.
    commit_ms_max: u64,
    /// Number of changes of the partition state.
    changes: usize,
}

impl Group {
    fn new(round_trip_ms: [u64; 3]) -> Self {
        Self::with(round_trip_ms, |_| {})
    }

    fn with(round_trip_ms: [u64; 3], change: impl FnOnce(&mut PartitionInfo)) -> Self {
        let all = vec![replica(LEADER), replica(HEALTHY), replica(SLOW)];
        let info = PartitionInfo {
            generation: Generation(1),
            partition_epoch: 1,
            leader_epoch: 1,
            leader: Some(node(LEADER)),
            in_sync: all.clone(),
            placed: all,
            min_in_sync: 2,
            ..PartitionInfo::default()
        };
        let mut network = Network::new(3);
        network.round_trip_ms = round_trip_ms.into();
        for at in [LEADER, HEALTHY, SLOW] {
            assert_eq!(network.start(at).own, replica(at));
        }
        network.link(LEADER, HEALTHY);
        network.link(LEADER, SLOW);
        let mut group = Self {
            network,
            info,
            slow: SlowReplicas::default(),
            appended_ms: VecDeque::new(),
            commit_ms_max: 0,
            changes: 0,
        };
        group.change(change);
        group.run(1_000, |_, _| false);
        group.changes = 0;
        group
    }

    fn change(&mut self, change: impl FnOnce(&mut PartitionInfo)) {
        change(&mut self.info);
        self.info.partition_epoch += 1;
        self.changes += 1;
        let now = self.network.now;
        self.network.replication(LEADER).update(self.info.clone(), now);
    }

    /// `stands_still` tells whether a node is paused at a time since the start of the run.
    fn run(&mut self, for_ms: u64, stands_still: impl Fn(usize, u64) -> bool) {
        self.commit_ms_max = 0;
        for ms in 0..for_ms {
            self.network.wait(Duration::from_millis(1));
            (0..3).filter(|node| !stands_still(*node, ms)).for_each(|node| self.turn(node));
        }
    }

    /// The node stands still for 300 ms of each second.
    fn stutter(&mut self, node: usize, seconds: u64) {
        self.run(seconds * 1000, |each, ms| each == node && ms % 1000 < 300);
    }

    fn turn(&mut self, node: usize) {
        let now = self.network.now;
        let now_ms = now.0 / 1000;
        for from in 0..3 {
            while self.network.deliver(from, node) {
                self.network.commit(node, false).unwrap();
            }
        }
        if now_ms.is_multiple_of(10) && self.network.replication(node).append(Arc::default(), now).is_ok() {
            self.appended_ms.push_back(now_ms);
        }
        self.network.commit(node, true).unwrap();
        let own = self.network.replication(node);
        while node == LEADER && self.appended_ms.len() > own.tail().count() {
            self.commit_ms_max = self.commit_ms_max.max(now_ms - self.appended_ms.pop_front().unwrap());
        }
        let proposal = own.poll_proposal(true, &mut self.slow, now);
        for to in 0..3 {
            while self.network.send(node, to) {}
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
            group.slow.poll_event().map(|(slow, _)| slow),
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
    group.network.round_trip_ms[SLOW] = 1_000;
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
    group.network.replication(LEADER).disconnected(replica(HEALTHY).node);
    group.run(10, |node, _| node == HEALTHY);
    assert!(group.is_in_sync(SLOW));
    group.change(|info| {
        info.absent = vec![replica(HEALTHY)];
        info.placed = [LEADER, SLOW].map(replica).into();
    });
    let before = group.network.replication(LEADER).applied();
    group.run(10_000, |node, ms| node == HEALTHY || (node == SLOW && ms % 1000 < 300));
    assert_eq!(group.info.in_sync, [LEADER, SLOW].map(replica));
    assert!(group.network.replication(LEADER).acked().unwrap().0 > before.0 + 990);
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
        assert_eq!(group.changes, 0);
        assert!(group.slow.has_event());
    }
}

#[test]
fn distance_is_not_slowness() {
    for round_trip_ms in [[0, 150, 150], [0, 2, 200], [0, 900, 900]] {
        for at_start in [LOCAL, round_trip_ms] {
            let mut group = Group::new(at_start);
            group.network.round_trip_ms = round_trip_ms.into();
            group.run(20_000, |_, _| false);
            assert!(!group.slow.has_event(), "{at_start:?}, then {round_trip_ms:?}");
        }
    }
}

#[test]
fn replica_that_always_takes_longer_than_any_supported_round_trip_is_slow() {
    for at_start in [LOCAL, [0, 2, 500]] {
        let mut group = Group::new(at_start);
        group.network.round_trip_ms = [0, 2, 500].into();
        group.run(20_000, |_, _| false);
        assert_eq!(group.info.in_sync, [LEADER, HEALTHY].map(replica), "{at_start:?}");
    }
}

#[test]
fn rare_hiccups_are_not_slowness() {
    let mut group = Group::new(LOCAL);
    group.run(60_000, |node, ms| node == SLOW && ms % 10_000 < 1_200);
    assert_eq!(group.changes, 0);
    assert!(!group.slow.has_event());
}

#[test]
fn pauses_of_the_whole_network_are_blamed_on_no_replica() {
    let mut group = Group::new(LOCAL);
    group.run(20_000, |node, ms| node != LEADER && ms % 1000 < 300);
    assert!(!group.slow.has_event());
}

/// The answer of the near replica arrives before each pause, and that of the distant one during it.
#[test]
fn leader_that_stands_still_blames_no_replica() {
    let blames = || {
        let mut group = Group::new([0, 2, 60]);
        group.stutter(LEADER, 20);
        group.slow.has_event()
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
    assert!(group.network.replication(LEADER).next_proposal() <= Some(group.network.now + PROBE_STEP));
    group.stutter(SLOW, 5);
    // The entry of the last publish is acknowledged.
    group.run(5, |_, _| false);
    assert_eq!(
        group.network.replication(LEADER).next_proposal(),
        group.slow.poll_event().map(|(_, until)| until)
    );
}
