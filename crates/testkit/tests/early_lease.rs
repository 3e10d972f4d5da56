//! A node was removed and is a member again, and a partition that it led has begun a new generation
//! elsewhere. Its shards have not heard of that when the lease comes.

use multibeam_cluster::metadata::{Batch, ClusterMetadata, Op};
use multibeam_cluster::{Agent, ClusterConfig, NodeIdentity, RaftState};
use multibeam_model::Time;
use multibeam_wire::link::{ClusterId, DiskId, Epoch, Incarnation, NodeId, VoterSet, Voters};
use std::sync::Arc;

#[test]
fn lease_counts_once_all_shards_have_its_metadata() {
    let node = NodeId(1);
    let disk = DiskId(1);
    let incarnation = Incarnation(7);
    let now = Time(1_000_000);
    let own = NodeIdentity {
        cluster: ClusterId(1),
        node,
        disk,
        incarnation,
        address: "a:1".into(),
        clients: "".into(),
        weight: 1,
        store: Default::default(),
        zone: "".into(),
    };
    let mut agent = Agent::new(own, ClusterConfig::default(), None, now).unwrap();
    let mut metadata = ClusterMetadata::default();
    let join = Op::Join {
        node,
        incarnation,
        disk,
        address: "a:1".into(),
        clients: "".into(),
        weight: 1,
        store: Default::default(),
        zone: "".into(),
        feature_level: 1,
    };
    let epoch = metadata.apply(&Batch { if_epoch: None, ops: vec![join] }).epoch;
    agent.handle_metadata(Arc::new(metadata), now);
    let voters = Voters { index: 1, present: VoterSet::new([disk]).unwrap(), before: VoterSet::default() };
    let raft = RaftState { voters, voters_committed: true, applied: 1, ..RaftState::default() };
    agent.handle_raft_state(raft, now);
    agent.tick(now);
    agent.set_served(Epoch(epoch - 1));
    assert_eq!(agent.lease_until(now), None);
    agent.set_served(Epoch(epoch));
    assert!(agent.lease_until(now).is_some());
}
