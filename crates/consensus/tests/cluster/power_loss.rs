//! Power losses do not undo committed entries.

use crate::cluster::{Cluster, attempt, batch, number, run};
use multibeam_consensus::Store;
use multibeam_model::mutations::{Mutation, activate};
use multibeam_store::MemoryDisk;
use std::time::Duration;
use tokio::time::sleep;

/// Some seconds of proposals with power losses of one node or all. Panics if a committed entry is missing at
/// the end.
async fn outages(seed: u64) {
    let mut cluster = Cluster::of(seed, 3).await;
    let (mut agreed, mut losses) = (0, 0);
    for next in 1..=40 {
        cluster.propose(batch(next)).await;
        agreed = next;
        if cluster.random.below(4) > 0 {
            continue;
        }
        losses += 1;
        let all = cluster.random.below(3) == 0;
        let first = cluster.random.below(3);
        let gone: Vec<u64> = if all { vec![1, 2, 3] } else { vec![first + 1] };
        // A proposal is in progress during the power loss.
        let leader = cluster.node(cluster.leader().await).clone();
        let open = tokio::spawn(async move { leader.propose(batch(next), Duration::from_secs(1)).await });
        sleep(Duration::from_millis(cluster.random.below(12))).await;
        cluster.power_loss(&gone).await;
        let _ = open.await;
        for id in gone {
            cluster.start(id).await;
        }
    }
    assert!(losses >= 3, "only {losses} losses of power");
    cluster.leader().await;
    let have = |cluster: &Cluster| cluster.running().all(|(_, node)| number(node) == agreed);
    cluster.until("everything agreed on is there", have).await;
}

#[test]
fn committed_entries_survive_power_losses() {
    for seed in 0..30 {
        run(async move || outages(seed).await);
    }
}

#[test]
fn acknowledging_votes_and_entries_before_fsync_is_detected() {
    let with_mutation = |seed| {
        attempt(async move || {
            activate(Some(Mutation::VoteBeforeFsync));
            outages(seed).await;
        })
    };
    let caught = (0..5).filter(|seed| with_mutation(*seed).is_err()).count();
    assert!(caught >= 4, "seen in {caught} of 5 runs");
}

#[test]
fn properties_are_stored_atomically_and_survive_power_losses() {
    let disk = MemoryDisk::default();
    let store = Store::open(disk.open()).unwrap();
    assert_eq!(store.property("cluster").unwrap(), None);
    store.put_properties(&[("cluster", Some(b"one")), ("incarnation", Some(&[0, 1]))]).unwrap();
    let syncs = disk.syncs();
    store.put_properties(&[("cluster", None), ("incarnation", Some(&[0, 2])), ("empty", Some(&[]))]).unwrap();
    assert!(disk.syncs() > syncs);
    disk.lose_power(|| false);
    assert!(store.put_properties(&[("cluster", Some(b"two"))]).is_err(), "its power is gone");
    drop(store);
    let store = Store::open(disk.open()).unwrap();
    assert_eq!(store.property("cluster").unwrap(), None);
    assert_eq!(store.property("incarnation").unwrap().as_deref(), Some([0, 2].as_slice()));
    assert_eq!(store.clone().property("empty").unwrap().as_deref(), Some([].as_slice()));
}
