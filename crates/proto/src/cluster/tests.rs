//! Tests of a single agent. `crates/testkit/tests/agents` runs clusters of them.

mod forged_links;
mod heartbeats;
mod joins;
mod leases;
mod partitions;
mod removals;
mod voters;

use super::{Action, Agent, ClusterConfig, ConsensusFacts, NodeIdentity, Output, PeerLink};
use crate::cluster::metadata::{Batch, ClusterMetadata, Departure, Op};
use crate::time::Time;
use multibeam_wire::link::{
    ClusterId, DiskId, Epoch, Identity, Incarnation, LinkHello, LinkPurpose, NodeId, VoterSet, Voters,
};
use std::sync::Arc;

const CLUSTER: ClusterId = ClusterId(7);

fn ms(ms: u64) -> Time {
    Time(1_000_000 + ms * 1000)
}

/// Node 1 with disk 101, in its first incarnation.
fn agent() -> Agent {
    agent_with(ClusterConfig::default())
}

fn agent_with(config: ClusterConfig) -> Agent {
    let own = NodeIdentity {
        cluster: CLUSTER,
        node: NodeId(1),
        disk: DiskId(101),
        incarnation: Incarnation(1),
        address: "a:1".into(),
        clients: "".into(),
        weight: 1,
        zone: "".into(),
    };
    Agent::new(own, config, None, ms(0)).unwrap()
}

fn identity(node: u64) -> Identity {
    Identity {
        feature_level: 1,
        cluster: CLUSTER,
        node: NodeId(node),
        disk: DiskId(100 + node),
        incarnation: Incarnation(1),
        epoch: Epoch(0),
    }
}

/// A connection that this node dialled.
fn dialled<'a>(peer: &'a Identity, address: &'a str) -> PeerLink<'a> {
    PeerLink { peer, address, dialled: true, certified: false, configured: false }
}

/// A connection that the peer dialled.
fn accepted<'a>(peer: &'a Identity, address: &'a str) -> PeerLink<'a> {
    PeerLink { dialled: false, ..dialled(peer, address) }
}

fn hello(identity: Identity, address: &str) -> LinkHello<'_> {
    LinkHello { identity, purpose: LinkPurpose::Control, address, clients: "", weight: 1, zone: "" }
}

/// Opens control connections in both directions.
fn link(agent: &mut Agent, node: u64, now: Time) {
    let identity = identity(node);
    agent.handle_link_opened(&dialled(&identity, "b:1"), None, now);
    agent.handle_link_opened(&accepted(&identity, "b:1"), Some(&hello(identity, "b:1")), now);
}

fn set(nodes: &[u64]) -> VoterSet {
    VoterSet::new(nodes.iter().map(|node| DiskId(100 + node))).unwrap()
}

fn join(node: u64, incarnation: u64, disk: u64) -> Op {
    Op::Join {
        node: NodeId(node),
        incarnation: Incarnation(incarnation),
        disk: DiskId(disk),
        address: "b:1".into(),
        clients: "".into(),
        weight: 1,
        zone: "".into(),
        feature_level: 1,
    }
}

/// Removes a node that has failed in its first incarnation.
fn remove(node: u64) -> Op {
    Op::Remove { node: NodeId(node), incarnation: Incarnation(1), reason: Departure::Failed }
}

/// Metadata after these batches.
fn metadata(batches: &[&[Op]]) -> Arc<ClusterMetadata> {
    let mut metadata = ClusterMetadata::default();
    for ops in batches {
        assert_eq!(metadata.apply(&Batch { if_epoch: None, ops: ops.to_vec() }).refused, []);
    }
    Arc::new(metadata)
}

/// Raft state of node 1 as controller.
fn as_controller(present: VoterSet, before: VoterSet) -> ConsensusFacts {
    ConsensusFacts {
        is_controller: true,
        term: 1,
        leader: Some(DiskId(101)),
        voters: Voters { index: 5, present, before },
        voters_committed: true,
        applied: 9,
        last_log: 9,
        ..ConsensusFacts::default()
    }
}

/// Actions of the controller.
fn actions(agent: &mut Agent) -> Vec<Action> {
    let outputs = std::iter::from_fn(|| agent.poll_output());
    outputs
        .filter_map(|output| if let Output::Action(action) = output { Some(action) } else { None })
        .collect()
}

/// Actions of the controller without the regular fence requests.
fn operations(agent: &mut Agent) -> Vec<Action> {
    actions(agent).into_iter().filter(|action| !matches!(action, Action::RequestFences { .. })).collect()
}
