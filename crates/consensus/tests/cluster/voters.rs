//! Learners and changes of the voter set.

use crate::cluster::{Cluster, WITHIN, batch, disk_ids, run};
use multibeam_cluster::PROMOTE_LAG_MAX;
use multibeam_consensus::{NODES_MAX, ProposeError, Role};
use multibeam_wire::link::DiskId;
use std::time::Duration;
use tokio::time::sleep;

async fn caught_up(cluster: &Cluster, leader: u64, learner: u64) {
    let near = |cluster: &Cluster| {
        let status = cluster.node(leader).status();
        let matched = status.replication.get(&DiskId(learner)).copied().flatten();
        matched.is_some_and(|matched| matched + PROMOTE_LAG_MAX >= status.last_log.unwrap())
    };
    cluster.until("the learner has caught up", near).await;
}

#[test]
fn remove_learners_keeps_voters() {
    run(async || {
        let mut cluster = Cluster::of(1, 1).await;
        for id in [2, 3] {
            cluster.start(id).await;
            cluster.node(1).add_learner(DiskId(id), WITHIN).await.unwrap();
            caught_up(&cluster, 1, id).await;
        }
        cluster.node(1).change_voters(&disk_ids(&[1, 2]), WITHIN).await.unwrap();
        cluster.node(1).remove_learners(&disk_ids(&[2, 3, 9]), WITHIN).await.unwrap();
        let status = cluster.node(1).status();
        assert_eq!(status.voters.present.disks(), disk_ids(&[1, 2]));
        assert!(!status.replication.contains_key(&DiskId(3)), "{:?}", status.replication);
        cluster.propose(batch(1)).await;
    });
}

#[test]
fn cluster_grows_from_one_voter_to_three() {
    run(async || {
        let mut cluster = Cluster::of(1, 1).await;
        for next in 1..=700 {
            cluster.propose(batch(next)).await;
        }
        for id in [2, 3] {
            cluster.start(id).await;
            cluster.node(1).add_learner(DiskId(id), WITHIN).await.unwrap();
            cluster.node(1).add_learner(DiskId(id), WITHIN).await.unwrap();
            caught_up(&cluster, 1, id).await;
        }
        assert_eq!(cluster.node(2).status().role, Role::Learner);
        let before = cluster.node(1).status().voters;
        cluster.node(1).change_voters(&disk_ids(&[1, 2, 3]), WITHIN).await.unwrap();
        let after = cluster.node(1).status().voters;
        assert!(after.index > before.index);
        assert_eq!(after.present.disks(), disk_ids(&[1, 2, 3]));
        cluster.stop(1).await;
        cluster.propose(batch(701)).await;
        cluster.converge(701).await;
    });
}

#[test]
fn stopped_voter_is_replaced() {
    run(async || {
        let mut cluster = Cluster::of(2, 3).await;
        cluster.propose(batch(1)).await;
        let leader = cluster.leader().await;
        let gone = leader % 3 + 1;
        cluster.stop(gone).await;
        cluster.start(4).await;
        cluster.node(leader).add_learner(DiskId(4), WITHIN).await.unwrap();
        caught_up(&cluster, leader, 4).await;
        let kept: Vec<u64> = [1, 2, 3, 4].into_iter().filter(|id| *id != gone).collect();
        cluster.node(leader).change_voters(&disk_ids(&kept), WITHIN).await.unwrap();
        let status = cluster.node(leader).status();
        assert_eq!(status.voters.present.disks(), disk_ids(&kept));
        assert!(!status.replication.contains_key(&DiskId(gone)));
        cluster.propose(batch(2)).await;
        cluster.converge(2).await;
    });
}

#[test]
fn unreachable_learner_is_not_promoted() {
    run(async || {
        let cluster = Cluster::of(3, 1).await;
        cluster.node(1).add_learner(DiskId(2), WITHIN).await.unwrap();
        sleep(Duration::from_secs(10)).await;
        assert_eq!(cluster.node(1).status().replication.get(&DiskId(2)), Some(&None));
        let dead = cluster.node(1).change_voters(&disk_ids(&[1, 2]), WITHIN).await;
        assert_eq!(dead, Err(ProposeError::NotCaughtUp(DiskId(2))));
        let unknown = cluster.node(1).change_voters(&disk_ids(&[1, 9]), WITHIN).await;
        assert_eq!(unknown, Err(ProposeError::NotLearner(DiskId(9))));
        assert_eq!(cluster.node(1).change_voters(&[], WITHIN).await, Err(ProposeError::BadVoters));
        let many: Vec<u64> = (1..=8).collect();
        assert_eq!(
            cluster.node(1).change_voters(&disk_ids(&many), WITHIN).await,
            Err(ProposeError::BadVoters)
        );
        assert!(cluster.propose(batch(1)).await.changed, "all of that changed nothing");
    });
}

#[test]
fn status_shows_both_voter_sets_during_a_change() {
    run(async || {
        let mut cluster = Cluster::of(4, 1).await;
        cluster.start(2).await;
        cluster.node(1).add_learner(DiskId(2), WITHIN).await.unwrap();
        caught_up(&cluster, 1, 2).await;
        cluster.network.cut(1, 2);
        let change = cluster.node(1).change_voters(&disk_ids(&[1, 2]), WITHIN).await;
        assert_eq!(change, Err(ProposeError::Unknown));
        let voters = cluster.node(1).status().voters;
        assert_eq!((voters.before.disks(), voters.present.disks()), (&*disk_ids(&[1]), &*disk_ids(&[1, 2])));
        let second = cluster.node(1).change_voters(&disk_ids(&[1]), WITHIN).await;
        assert_eq!(second, Err(ProposeError::ChangeUnderWay));
        cluster.network.heal();
        // The change continues after its caller timed out.
        let done = |cluster: &Cluster| {
            let voters = cluster.node(1).status().voters;
            voters.before.is_empty() && voters.present.disks() == disk_ids(&[1, 2])
        };
        cluster.until("the change is done", done).await;
    });
}

#[test]
fn leader_that_crashed_while_removing_itself_completes_the_change() {
    run(async || {
        let mut cluster = Cluster::of(1, 2).await;
        let leader = cluster.leader().await;
        let other = 3 - leader;
        cluster.network.slow_down(Duration::from_millis(50));
        let node = cluster.node(leader).clone();
        tokio::spawn(async move { node.change_voters(&[DiskId(other)], WITHIN).await });
        let is_removed = |cluster: &Cluster, id| !cluster.node(id).status().voters.contains(DiskId(leader));
        cluster.until("the leader has logged its removal", |cluster| is_removed(cluster, leader)).await;
        cluster.network.cut(leader, other);
        cluster.stop(leader).await;
        sleep(Duration::from_secs(1)).await;
        cluster.network.heal();
        assert!(!is_removed(&cluster, other));

        cluster.start(leader).await;
        let leads = |cluster: &Cluster| cluster.node(other).status().role == Role::Leader;
        cluster.until("the other voter leads", leads).await;
        assert!(is_removed(&cluster, other));
    });
}

#[test]
fn number_of_learners_is_limited() {
    run(async || {
        let cluster = Cluster::of(6, 1).await;
        for id in 2..=NODES_MAX as u64 {
            cluster.node(1).add_learner(DiskId(id), WITHIN).await.unwrap();
        }
        let next = DiskId(NODES_MAX as u64 + 1);
        assert_eq!(cluster.node(1).add_learner(next, WITHIN).await, Err(ProposeError::TooManyNodes));
        assert_eq!(cluster.node(1).add_learner(DiskId(2), WITHIN).await, Ok(()));
    });
}

#[test]
fn only_the_leader_changes_voters() {
    run(async || {
        let cluster = Cluster::of(5, 3).await;
        let leader = cluster.leader().await;
        let follower = cluster.node(leader % 3 + 1);
        let refused = Err(ProposeError::NotLeader(Some(DiskId(leader))));
        assert_eq!(follower.add_learner(DiskId(4), WITHIN).await, refused);
        assert_eq!(follower.change_voters(&disk_ids(&[1, 2]), WITHIN).await, refused);
    });
}
