//! Handshake between two nodes: which peers are accepted.

use multibeam_cluster::metadata::{Batch, ClusterMetadata, Op};
use multibeam_cluster::{HandshakeVerdict, RefusedPeer, check_peer};
use multibeam_wire::link::{ClusterId, DiskId, Epoch, Identity, Incarnation, NodeId};

fn node(cluster: u128, id: u64, incarnation: u64) -> Identity {
    Identity {
        feature_level: 1,
        cluster: ClusterId(cluster),
        node: NodeId(id),
        disk: DiskId(100 + id),
        incarnation: Incarnation(incarnation),
        epoch: Epoch(0),
    }
}

fn refused(verdict: HandshakeVerdict) -> RefusedPeer {
    match verdict {
        HandshakeVerdict::Refused(refused) => refused,
        HandshakeVerdict::Accepted | HandshakeVerdict::Adopt(_) => panic!("{verdict:?}"),
    }
}

#[test]
fn node_of_another_cluster_is_refused() {
    let (own, peer) = (node(1, 1, 1), node(2, 2, 1));
    let (theirs, ours) = (ClusterId(2), ClusterId(1));
    let refusal = refused(check_peer(&own, &peer, true, &ClusterMetadata::default()));
    assert_eq!(refusal, RefusedPeer::OtherCluster { theirs, ours });
}

#[test]
fn node_without_cluster_adopts_only_configured_peers() {
    let (own, peer) = (node(0, 1, 1), node(2, 2, 1));
    assert_eq!(
        check_peer(&own, &peer, true, &ClusterMetadata::default()),
        HandshakeVerdict::Adopt(ClusterId(2))
    );
    assert_eq!(
        refused(check_peer(&own, &peer, false, &ClusterMetadata::default())),
        RefusedPeer::NotConfigured
    );
    // The other side accepts a node without a cluster, which will adopt its cluster.
    assert_eq!(check_peer(&peer, &own, false, &ClusterMetadata::default()), HandshakeVerdict::Accepted);
    assert_eq!(
        check_peer(&own, &node(0, 2, 1), false, &ClusterMetadata::default()),
        HandshakeVerdict::Accepted
    );
}

#[test]
fn duplicate_node_and_disk_ids_are_refused() {
    let own = node(1, 1, 5);
    assert_eq!(
        refused(check_peer(&own, &own, true, &ClusterMetadata::default())),
        RefusedPeer::SelfConnection
    );
    let wiped = Identity { disk: DiskId(9), ..own };
    assert_eq!(
        refused(check_peer(&own, &wiped, true, &ClusterMetadata::default())),
        RefusedPeer::DuplicateNodeId(NodeId(1))
    );
    let copied = Identity { node: NodeId(2), ..own };
    assert_eq!(
        refused(check_peer(&own, &copied, true, &ClusterMetadata::default())),
        RefusedPeer::DuplicateDiskId
    );
    let mut metadata = ClusterMetadata::default();
    let join = Op::Join {
        node: NodeId(2),
        incarnation: Incarnation(7),
        disk: DiskId(102),
        address: "b:1".into(),
        clients: "b:2".into(),
        weight: 1,
        store: Default::default(),
        zone: "".into(),
        feature_level: 1,
    };
    metadata.apply(&Batch { if_epoch: None, ops: vec![join] });
    assert_eq!(
        refused(check_peer(&own, &node(1, 2, 6), true, &metadata)),
        RefusedPeer::StaleIncarnation(NodeId(2))
    );
    assert_eq!(check_peer(&own, &node(1, 2, 7), true, &metadata), HandshakeVerdict::Accepted);
}
