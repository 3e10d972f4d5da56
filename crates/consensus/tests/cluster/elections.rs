//! Elections, and the status of leader and followers.

use crate::cluster::{Cluster, batch, disk_ids, number, run};
use multibeam_consensus::{ConsensusError, Role};
use multibeam_wire::link::{DiskId, Voters};
use std::assert_matches;
use std::time::Duration;
use tokio::time::sleep;

#[test]
fn one_leader_and_equal_metadata_on_all_nodes() {
    run(async || {
        let cluster = Cluster::of(1, 3).await;
        for next in 1..=20 {
            let outcome = cluster.propose(batch(next)).await;
            assert_eq!((outcome.epoch, outcome.changed, outcome.refused), (next, true, vec![]));
        }
        cluster.converge(20).await;
        let leader = cluster.leader().await;
        for (id, node) in cluster.running() {
            let status = node.status();
            assert_eq!(status.leader, Some(DiskId(leader)));
            assert_eq!(status.role == Role::Leader, id == leader);
            assert_eq!(status.voters.present.disks(), disk_ids(&[1, 2, 3]));
            assert!(status.voters.before.is_empty());
            assert_eq!(status.replication.len(), if id == leader { 3 } else { 0 });
            assert_eq!(status.applied, status.committed);
        }
        cluster.until("all are told of all", |cluster| cluster.told() == 20).await;
    });
}

#[test]
fn change_of_leader_is_reported_without_new_metadata() {
    run(async || {
        let mut cluster = Cluster::of(8, 3).await;
        let first = cluster.leader().await;
        cluster.stop(first).await;
        let second = cluster.leader().await;
        for leader in [first, second] {
            let told = |line: &String| line.contains(&format!(" {leader} Status {{ role: Leader"));
            assert!(cluster.network.traced().iter().any(told), "not of {leader}");
        }
        assert_eq!(cluster.told(), 0);
    });
}

#[test]
fn repeated_batch_does_not_increase_the_epoch() {
    run(async || {
        let cluster = Cluster::of(2, 1).await;
        assert!(cluster.propose(batch(1)).await.changed);
        let again = cluster.propose(batch(1)).await;
        assert_eq!((again.epoch, again.changed), (1, false));
    });
}

#[test]
fn cluster_initialized_by_one_voter_before_the_others_start() {
    run(async || {
        let mut cluster = Cluster::new(3);
        cluster.start(1).await;
        assert_eq!(cluster.node(1).status().voters, Voters::default());
        assert!(!cluster.node(1).is_initialized().await);
        cluster.node(1).initialize(&disk_ids(&[1, 2, 3])).await.unwrap();
        assert!(cluster.node(1).is_initialized().await);
        assert_eq!(cluster.node(1).status().voters.index, 1);
        sleep(Duration::from_secs(2)).await;
        assert_ne!(cluster.node(1).status().role, Role::Leader);
        cluster.start(2).await;
        cluster.leader().await;
        sleep(Duration::from_secs(3)).await;
        cluster.start(3).await;
        cluster.propose(batch(1)).await;
        cluster.converge(1).await;
    });
}

#[test]
fn cluster_initialized_by_all_voters_with_the_same_set() {
    run(async || {
        let mut cluster = Cluster::new(4);
        for id in 1..=3 {
            cluster.start(id).await;
        }
        for id in 1..=3 {
            cluster.node(id).initialize(&disk_ids(&[3, 2, 1])).await.unwrap();
            sleep(Duration::from_millis(300)).await;
        }
        cluster.propose(batch(1)).await;
        cluster.converge(1).await;
        cluster.node(2).initialize(&disk_ids(&[1, 2, 3])).await.unwrap();
        let other = cluster.node(2).initialize(&disk_ids(&[2, 3])).await;
        assert_matches!(other, Err(ConsensusError::OtherVoters(_)));
        let without = cluster.node(2).initialize(&disk_ids(&[1, 3])).await;
        assert_eq!(without, Err(ConsensusError::BadVoters(DiskId(2))));
    });
}

#[test]
fn stopped_leader_is_replaced_and_returns_as_follower() {
    run(async || {
        let mut cluster = Cluster::of(5, 3).await;
        cluster.propose(batch(1)).await;
        let old = cluster.leader().await;
        cluster.stop(old).await;
        cluster.propose(batch(2)).await;
        let new = cluster.leader().await;
        assert_ne!(new, old);
        let term = cluster.node(new).status().term;
        cluster.start(old).await;
        cluster.converge(2).await;
        assert_eq!(cluster.leader().await, new);
        assert_eq!(cluster.node(new).status().term, term);
    });
}

#[test]
fn entries_are_committed_with_a_round_trip_of_many_heartbeats() {
    run(async || {
        let cluster = Cluster::of(9, 3).await;
        let leader = cluster.leader().await;
        cluster.network.slow_down(Duration::from_millis(400));
        let outcome = cluster.node(leader).propose(batch(1), Duration::from_secs(3)).await;
        assert_eq!(outcome.map(|outcome| outcome.epoch), Ok(1));
    });
}

#[test]
fn nothing_is_committed_without_a_majority() {
    run(async || {
        let cluster = Cluster::of(6, 3).await;
        cluster.propose(batch(1)).await;
        cluster.converge(1).await;
        let leader = cluster.leader().await;
        for other in (1..=3).filter(|id| *id != leader) {
            cluster.network.cut(leader, other);
        }
        let two_cut = (1..=3).filter(|id| *id != leader).collect::<Vec<_>>();
        cluster.network.cut(two_cut[0], two_cut[1]);
        let alone = |cluster: &Cluster| {
            let status = cluster.node(leader).status();
            status.quorum_acked.is_some_and(|since| since > Duration::from_secs(1))
        };
        cluster.until("the leader knows that it is alone", alone).await;
        let cut = cluster.node(leader).propose(batch(2), Duration::from_secs(1)).await;
        assert_eq!(cut, Err(multibeam_consensus::ProposeError::Unknown));
        assert!(cluster.running().all(|(_, node)| number(node) == 1));
        cluster.network.heal();
        cluster.propose(batch(3)).await;
        cluster
            .until("one metadata again", |cluster| cluster.running().all(|(_, node)| number(node) == 3))
            .await;
    });
}

/// A controller that resigns still sends heartbeats, and they must not keep its successor from being elected.
#[test]
fn voter_that_stands_replaces_a_working_leader() {
    run(async || {
        let cluster = Cluster::of(7, 3).await;
        cluster.propose(batch(1)).await;
        cluster.converge(1).await;
        let successor = cluster.leader().await % 3 + 1;
        sleep(Duration::from_millis(50)).await;
        cluster.node(successor).stand().await;
        sleep(Duration::from_millis(500)).await;
        assert_eq!(cluster.leader().await, successor);
    });
}

#[test]
fn only_voter_leads_at_once_after_a_restart() {
    run(async || {
        let mut cluster = Cluster::of(1, 1).await;
        cluster.stop(1).await;
        cluster.start(1).await;
        sleep(Duration::from_millis(10)).await;
        assert_eq!(cluster.node(1).status().role, Role::Leader);
    });
}
