//! Tests of a single agent. `crates/testkit/tests/agents` runs clusters of them.

mod elections;
mod exclusions;
mod forged_links;
mod health;
mod heartbeats;
mod joins;
mod leases;
mod partitions;
mod removals;
mod survivors;
mod voters;

use crate::metadata::{Batch, ClusterMetadata, Departure, Op};
use crate::{Action, Agent, ClusterConfig, NodeIdentity, Output, PeerLink, RaftState};
use multibeam_model::{Replica, Time};
use multibeam_wire::link::{
    ClusterId, ConsensusReport, DiskId, Epoch, Identity, Incarnation, Lease, LinkHello, LinkPurpose, NodeId,
    VoterSet, Voters,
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
        store: Default::default(),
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
    PeerLink { peer, address, dialled: true, certified: false, configured: false, is_address_vacated: true }
}

/// A connection that the peer dialled.
fn accepted<'a>(peer: &'a Identity, address: &'a str) -> PeerLink<'a> {
    PeerLink { dialled: false, ..dialled(peer, address) }
}

fn hello(identity: Identity, address: &str) -> LinkHello<'_> {
    LinkHello {
        cluster_name: "",
        identity,
        purpose: LinkPurpose::Control,
        address,
        clients: "",
        weight: 1,
        zone: "",
        store: Default::default(),
    }
}

/// Opens control connections in both directions, and a data connection.
fn link(agent: &mut Agent, node: u64, now: Time) {
    let identity = identity(node);
    agent.handle_link_opened(&dialled(&identity, "b:1"), None, now);
    agent.handle_link_opened(&accepted(&identity, "b:1"), Some(&hello(identity, "b:1")), now);
    agent.handle_data_link_opened(Replica { node: identity.node, incarnation: identity.incarnation });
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
        store: Default::default(),
        zone: "".into(),
        feature_level: 1,
    }
}

/// Removes a node that has failed in its first incarnation.
fn remove(node: u64) -> Op {
    Op::Remove { node: NodeId(node), incarnation: Incarnation(1), reason: Departure::Failed }
}

fn exclude(node: u64) -> Op {
    Op::Remove { node: NodeId(node), incarnation: Incarnation(1), reason: Departure::Excluded }
}

/// Metadata after these batches.
fn metadata(batches: &[&[Op]]) -> Arc<ClusterMetadata> {
    let mut metadata = ClusterMetadata::default();
    for ops in batches {
        assert_eq!(metadata.apply(&Batch { if_epoch: None, ops: ops.to_vec() }).refused, []);
    }
    Arc::new(metadata)
}

fn revoke(subject: &str) -> Op {
    Op::Revoke(multibeam_token::Revocation::new(subject, 5, 5, std::time::Duration::from_secs(1)))
}

/// Raft state of node 1 as controller.
fn as_controller(present: VoterSet, before: VoterSet) -> RaftState {
    RaftState {
        leads: true,
        is_controller: true,
        term: 1,
        voters: Voters { index: 5, present, before },
        voters_committed: true,
        applied: 9,
        last_log: 9,
        ..RaftState::default()
    }
}

/// Node `node` joins in its first incarnation, in that zone.
fn join_in(node: u64, name: &str) -> Op {
    let mut op = join(node, 1, 100 + node);
    let Op::Join { zone, .. } = &mut op else { unreachable!() };
    *zone = name.into();
    op
}

/// Node 1 as controller, linked with all others of the nodes 1 to `count`. They are members, and then `ops`
/// are applied.
fn controller_of(count: u64, voters: &[u64], ops: &[Op]) -> Agent {
    let mut agent = agent();
    let members: Vec<Op> = (1..=count).map(|node| join(node, 1, 100 + node)).collect();
    agent.handle_metadata(metadata(&[&members, ops]), ms(0));
    (2..=count).for_each(|node| link(&mut agent, node, ms(0)));
    let matched = (1..=count).map(|node| (DiskId(100 + node), Some(9)));
    let matched = matched
        .filter(|(disk, _)| agent.metadata().member_with(*disk).is_some() || set(voters).contains(*disk))
        .collect();
    agent.handle_raft_state(RaftState { matched, ..as_controller(set(voters), set(&[])) }, ms(0));
    agent
}

/// A node answers a heartbeat without a grant.
fn answer(agent: &mut Agent, node: u64, consensus: ConsensusReport, now: Time) {
    let incarnation = Incarnation(1);
    let voters = Voters::default();
    let epoch = Epoch(0);
    let lease = Lease {
        pending: VoterSet::default(),
        wall_ms: 0,
        number: 0,
        granted: false,
        incarnation,
        voters,
        epoch,
        lease_ms: 400,
        consensus,
    };
    agent.handle_lease(DiskId(100 + node), &lease, now);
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
