//! Rules of the partition states. Without one of them, acknowledged messages are lost or a partition stops
//! for ever. Each test has the history in its documentation.

use multibeam_cluster::metadata::{
    Batch, ClusterMetadata, Departure, Op, PartitionRecord, Refusal, RenewReason,
};
use multibeam_model::Replica;
use multibeam_model::class::{ClassId, PartitionId};
use multibeam_wire::link::{DiskId, Incarnation, NodeId};

const P: PartitionId = PartitionId { class: ClassId(0), index: 0 };

/// Metadata with one partition, and what happens to it.
struct History {
    metadata: ClusterMetadata,
}

impl History {
    /// Nodes 1 to 3 are members; those in `in_sync` have replicas, and the first one leads.
    fn of(in_sync: &[u64]) -> Self {
        let mut history = Self { metadata: ClusterMetadata::default() };
        for node in 1..=3 {
            history.join(node, 1).unwrap();
        }
        let in_sync: Vec<Replica> = in_sync.iter().map(|node| replica(*node, 1)).collect();
        history.apply(Op::Create { partition: P, leader: in_sync[0].node, in_sync }).unwrap();
        history
    }

    fn apply(&mut self, op: Op) -> Result<(), Refusal> {
        let outcome = self.metadata.apply(&Batch { if_epoch: None, ops: vec![op] });
        outcome.refused.first().map_or(Ok(()), |(_, refusal)| Err(*refusal))
    }

    fn join(&mut self, node: u64, incarnation: u64) -> Result<(), Refusal> {
        self.apply(Op::Join {
            node: NodeId(node),
            incarnation: Incarnation(incarnation),
            disk: DiskId(10 + node),
            address: "10.0.0.1:7500".into(),
            clients: "".into(),
            weight: 1,
            store: Default::default(),
            zone: "".into(),
            feature_level: 1,
        })
    }

    fn remove(&mut self, node: u64) {
        let incarnation = self.metadata.members()[&NodeId(node)].incarnation;
        self.apply(Op::Remove { node: NodeId(node), incarnation, reason: Departure::Failed }).unwrap();
    }

    fn record(&self) -> &PartitionRecord {
        &self.metadata.records()[&P]
    }

    fn elect(&mut self, leader: u64) -> Result<(), Refusal> {
        let if_epoch = self.record().partition_epoch;
        self.apply(Op::Elect { partition: P, if_epoch, leader: NodeId(leader) })
    }

    /// The leader changes its in-sync set.
    fn change(&mut self, in_sync: &[Replica]) -> Result<(), Refusal> {
        let (if_epoch, leader) = (self.record().partition_epoch, self.record().leader.unwrap());
        let in_sync = in_sync.to_vec();
        self.apply(Op::Change {
            partition: P,
            if_epoch,
            proposer: leader,
            leader,
            in_sync,
            split: Default::default(),
        })
    }

    fn renew(&mut self, on: u64, reason: RenewReason) -> Result<(), Refusal> {
        let node = NodeId(on);
        let in_sync = vec![Replica { node, incarnation: self.metadata.members()[&node].incarnation }];
        let if_epoch = self.record().partition_epoch;
        self.apply(Op::Renew { partition: P, if_epoch, leader: node, in_sync, kept: None, reason })
    }
}

fn replica(node: u64, incarnation: u64) -> Replica {
    Replica { node: NodeId(node), incarnation: Incarnation(incarnation) }
}

/// {1,2} have message 1. Node 1 restarts without its memory. Node 2 is cut off and removed, and node 1 joins.
/// Node 2 still has message 1, so there must be no new generation.
#[test]
fn removed_node_keeps_its_place_in_the_record() {
    let mut history = History::of(&[1, 2]);
    history.remove(2);
    history.join(1, 2).unwrap();
    assert_eq!(history.record().in_sync, [replica(2, 1)]);
    assert_eq!(history.renew(1, RenewReason::Dead), Err(Refusal::NotDead(NodeId(2))));
    history.join(2, 1).unwrap();
    history.elect(2).unwrap();
}

/// {1,2} have message 1. Node 1, the leader, is removed, and node 2 has just crashed when it is named leader.
/// Node 1 returns with message 1.
#[test]
fn takeover_leaves_the_in_sync_set_as_it_is() {
    let mut history = History::of(&[1, 2]);
    let generation = history.record().generation;
    history.remove(1);
    history.elect(2).unwrap();
    assert_eq!(history.record().in_sync, [replica(1, 1), replica(2, 1)]);
    history.join(2, 2).unwrap();
    history.join(1, 1).unwrap();
    history.elect(1).unwrap();
    assert_eq!(history.record().generation, generation);
}

/// {1,2,3}: nodes 1 and 3 are gone. Node 2 drops them one after the other.
#[test]
fn leader_drops_absent_replicas_one_by_one() {
    let mut history = History::of(&[1, 2, 3]);
    history.remove(1);
    history.remove(3);
    history.elect(2).unwrap();
    history.change(&[replica(2, 1), replica(3, 1)]).unwrap();
    history.change(&[replica(2, 1)]).unwrap();
    // But it adds only members.
    assert_eq!(history.change(&[replica(2, 1), replica(3, 1)]), Err(Refusal::NotCurrent(NodeId(3))));
}

/// {1}: a proposal to add node 2 gets lost, and commits wait for node 2 as long as it may still be applied.
/// To propose the partition state as it is settles that.
#[test]
fn change_without_a_difference_settles_earlier_proposals() {
    let mut history = History::of(&[1]);
    let if_epoch = history.record().partition_epoch;
    history.change(&[replica(1, 1)]).unwrap();
    assert_eq!(history.record().partition_epoch, if_epoch + 1);
    let (leader, in_sync) = (NodeId(1), vec![replica(1, 1), replica(2, 1)]);
    let late =
        Op::Change { partition: P, if_epoch, proposer: leader, leader, in_sync, split: Default::default() };
    assert_eq!(history.apply(late), Err(Refusal::StaleEpoch(if_epoch + 1)));
}

/// {1}: an operator gives up the history while node 1 leads and acknowledges messages.
#[test]
fn history_is_not_given_up_while_there_is_a_leader() {
    let mut history = History::of(&[1]);
    assert_eq!(history.renew(2, RenewReason::Away), Err(Refusal::HasLeader(NodeId(1))));
    history.remove(1);
    history.renew(2, RenewReason::Away).unwrap();
}

/// {1}: an operator declares node 1 lost, but its process still runs and joins again. Then its messages would
/// be given up although it has them.
#[test]
fn node_that_was_declared_lost_must_restart() {
    let mut history = History::of(&[1]);
    history.remove(1);
    history.apply(Op::DeclareLost { node: NodeId(1), incarnation: Incarnation(1) }).unwrap();
    assert_eq!(history.join(1, 1), Err(Refusal::DeclaredLost(NodeId(1))));
    history.renew(2, RenewReason::Dead).unwrap();
    history.join(1, 2).unwrap();
}

/// {1}: node 1 was away for long, and joins again while the new generation is proposed.
#[test]
fn replica_that_has_returned_prevents_a_new_generation() {
    let mut history = History::of(&[1]);
    history.remove(1);
    history.join(1, 1).unwrap();
    assert_eq!(history.renew(2, RenewReason::Away), Err(Refusal::NotAway(NodeId(1))));
    history.remove(1);
    assert_eq!(history.renew(2, RenewReason::Dead), Err(Refusal::NotDead(NodeId(1))));
    history.renew(2, RenewReason::Away).unwrap();
}

/// {1}: node 1 is removed, and joins again a moment later with all messages.
#[test]
fn replica_that_may_return_prevents_a_new_generation() {
    let mut history = History::of(&[1]);
    history.remove(1);
    assert_eq!(history.renew(2, RenewReason::Dead), Err(Refusal::NotDead(NodeId(1))));
}
