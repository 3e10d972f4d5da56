//! Failures of the store and how a node detects them.

use crate::cluster::{Cluster, WITHIN, batch, disk_ids, run};
use multibeam_consensus::{ProposeError, Role, Settings, SettingsError, Store, StoreError};
use multibeam_store::{Disk, MemoryDisk};
use std::assert_matches;
use std::time::Duration;
use tokio::time::timeout;

/// Several intervals of the health check.
const SOON: Duration = Duration::from_secs(5);

#[test]
fn broken_disk_stops_only_its_follower() {
    run(async || {
        let cluster = Cluster::of(1, 3).await;
        cluster.propose(batch(1)).await;
        let broken = cluster.leader().await % 3 + 1;
        assert!(timeout(SOON, cluster.node(broken).failed()).await.is_err(), "nothing has failed yet");
        cluster.disk(broken).fail_when(|| true);
        cluster.propose(batch(2)).await;
        let why = timeout(SOON, cluster.node(broken).failed()).await.unwrap();
        assert!(why.contains("writing the log failed: "), "{why}");
        assert!(why.contains("the simulated disk failed"), "{why}");
        assert_eq!(cluster.node(broken).status().role, Role::Stopped);
        cluster.propose(batch(3)).await;
    });
}

#[test]
fn leader_with_a_broken_disk_is_replaced() {
    run(async || {
        let cluster = Cluster::of(2, 3).await;
        let leader = cluster.leader().await;
        cluster.disk(leader).fail_when(|| true);
        let ended = cluster.node(leader).propose(batch(1), WITHIN).await;
        assert_matches!(ended, Err(ProposeError::Stopped | ProposeError::Unknown));
        let why = timeout(SOON, cluster.node(leader).failed()).await.unwrap();
        assert!(why.contains("the simulated disk failed"), "{why}");
        assert_eq!(cluster.node(leader).propose(batch(1), WITHIN).await, Err(ProposeError::Stopped));
        cluster.propose(batch(2)).await;
    });
}

#[test]
fn failed_write_of_properties_stops_the_node() {
    run(async || {
        let mut cluster = Cluster::new(4);
        cluster.start(1).await;
        cluster.disk(1).fail_when(|| true);
        let store = cluster.store(1).clone();
        let error = store.put_properties(&[("incarnation", Some(&[1]))]).unwrap_err();
        assert_eq!(timeout(SOON, cluster.node(1).failed()).await, Ok(error.to_string()));
    });
}

/// The creation is interrupted at each of its writes, by an error or a power loss.
#[test]
fn interrupted_creation_of_a_store_is_repeated() {
    let property = |store: &Store| store.property("incarnation").unwrap();
    let mut cuts = 0;
    for takes in 0.. {
        let disk = MemoryDisk::default();
        let mut calls = 0..;
        disk.fail_when(move || calls.next() >= Some(takes));
        let made = Store::open(disk.open());
        if takes % 2 == 0 {
            disk.lose_power(|| takes % 4 == 0);
        }
        disk.fail_when(|| false);
        let again = Store::open(disk.open()).unwrap();
        assert_eq!(property(&again), None);
        again.put_properties(&[("incarnation", Some(&[7]))]).unwrap();
        drop(again);
        disk.lose_power(|| false);
        assert_eq!(property(&Store::open(disk.open()).unwrap()), Some(vec![7]));
        if made.is_ok() {
            break;
        }
        cuts += 1;
    }
    assert!(cuts > 5, "{cuts}");
}

#[test]
fn shutdown_is_not_reported_as_a_failure() {
    run(async || {
        let mut cluster = Cluster::of(3, 1).await;
        let node = cluster.node(1).clone();
        let failed = tokio::spawn({
            let node = node.clone();
            async move { node.failed().await }
        });
        cluster.stop(1).await;
        assert!(timeout(SOON, failed).await.is_err());
        assert_eq!(node.add_learner(disk_ids(&[2])[0], WITHIN).await, Err(ProposeError::Stopped));
        node.shutdown().await;
    });
}

#[test]
fn file_of_another_format_is_rejected() {
    let disk = MemoryDisk::default();
    let other = disk.open();
    other.write(0, b"something else altogether").unwrap();
    other.keep().unwrap();
    let refused = Store::open(disk.open());
    assert_matches!(refused, Err(StoreError::Damaged(_)));
}

#[test]
fn inconsistent_settings_are_rejected() {
    let good = Settings::default();
    assert_eq!(Settings { snapshot_entries: 0, ..good }.check(), Err(SettingsError::Snapshot));
}
