//! [`Proposer`]: brings changes of the metadata to the controller, and on the controller merges them into
//! batches for the consensus.

use crate::control::base::Base;
use crate::control::requests;
use crate::control::runtime::{Proposals, ShardProposal};
use crate::platform::Platform;
use multibeam_cluster::metadata::{Batch, ClusterMetadata, Op, Outcome};
use multibeam_consensus::ProposeError;
use multibeam_model::Time;
use multibeam_model::class::PartitionId;
use multibeam_model::routes::Proposal;
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

/// Changes that reach the controller within this time become one epoch. After the loss of a node, all leaders
/// propose one for each partition.
const MERGED_WITHIN: Duration = Duration::from_millis(50);

/// Operations in one request, and in one batch.
const OPS_MAX: usize = 256;

/// Changes that wait at the controller. More are dropped, and proposed again by the leaders.
const CHANGES_MAX: usize = 16 * 1024;

/// Time for new classes or revocations to be agreed on and to reach this node.
pub(super) const APPLIED_MAX: Duration = Duration::from_secs(5);

/// Proposes changes of the metadata.
pub(super) struct Proposer<P: Platform> {
    base: Rc<Base<P>>,
    waiting_changes: RefCell<WaitingChanges>,
}

impl<P: Platform> Proposer<P> {
    pub(super) fn new(base: &Rc<Base<P>>) -> Self {
        Self { base: Rc::clone(base), waiting_changes: RefCell::default() }
    }

    /// Passes proposals of this node's shards on to the controller, until the shards have ended.
    pub(super) async fn pass_on_proposals(self: Rc<Self>, mut proposals: Proposals) {
        while let Some(first) = proposals.recv().await {
            let mut ops = self.ops_of(first);
            while let Ok(more) = proposals.try_recv() {
                ops.extend(self.ops_of(more));
            }
            for ops in ops.chunks(OPS_MAX) {
                self.propose_changes(ops.to_vec()).await;
            }
        }
    }

    fn ops_of(&self, proposal: ShardProposal) -> Vec<Op> {
        let proposer = self.base.own().node;
        let change = |(partition, change): (PartitionId, Proposal)| {
            let Proposal { if_epoch, leader, in_sync, split } = change;
            Op::Change { partition, if_epoch, proposer, leader, in_sync, split }
        };
        match proposal {
            ShardProposal::Records(changes) => changes.into_iter().map(change).collect(),
            ShardProposal::DropPlan { plan, reason } => {
                tracing::warn!(
                    ?reason,
                    "this node cannot complete the change of the classes, and cancels it"
                );
                vec![Op::DropPlan { plan, reason }]
            }
        }
    }

    /// Asks the controller to propose operations. Only the metadata shows whether that succeeded. The
    /// controller answers 1, and any other voter answers 0.
    pub(super) async fn propose_changes(self: &Rc<Self>, ops: Vec<Op>) {
        if self.base.accepts_changes() {
            return self.merge_changes(ops);
        }
        let bytes = requests::encode(&ops);
        self.base.ask_controller(requests::CHANGES, &bytes, |answer| (answer == [1]).then_some(())).await;
    }

    /// Proposes the operations that `missing` returns, once per heartbeat, until it returns none. Returns
    /// false if that has not happened by `deadline`. `missing` gets the present metadata each time, and an
    /// error of it ends the attempts.
    pub(super) async fn propose_until<E>(
        self: &Rc<Self>,
        deadline: Time,
        missing: impl Fn(&ClusterMetadata) -> Result<Vec<Op>, E>,
    ) -> Result<bool, E> {
        loop {
            let ops = missing(&self.base.metadata())?;
            if ops.is_empty() || self.base.now() >= deadline {
                return Ok(ops.is_empty());
            }
            self.propose_changes(ops).await;
            self.base.platform.sleep(self.base.settings.times.heartbeat).await;
        }
    }

    /// Time for the cluster to agree on the command of an operator, which may have to wait for an election.
    pub(super) fn agreed_max(&self) -> Duration {
        self.base.settings.times.consensus_timeout * 3 / 2
    }

    /// Runs on the controller. Proposes the first change at once, and merges those that arrive soon after it
    /// into one batch.
    pub(super) fn merge_changes(self: &Rc<Self>, ops: Vec<Op>) {
        // A task that is running already takes these changes too.
        if !self.waiting_changes.borrow_mut().add(ops) {
            return;
        }
        let proposer = Rc::clone(self);
        self.base.platform.spawn(async move {
            let next = || proposer.waiting_changes.borrow_mut().next_batch();
            while let Some(mut ops) = next() {
                let is_full = ops.len() == OPS_MAX;
                // With slow disks, leaders repeat a change before it is applied. Each repetition would be
                // another slow entry.
                let metadata = proposer.base.metadata();
                ops.retain(|op| !metadata.is_obsolete(op));
                if ops.is_empty() || !proposer.base.accepts_changes() {
                    continue;
                }
                // The proposers repeat a change until the metadata shows it, so an error needs no handling.
                if let Err(error) = proposer.propose(Batch { if_epoch: None, ops }).await {
                    tracing::debug!(%error, "a batch of changes was not confirmed");
                }
                if !is_full {
                    proposer.base.platform.sleep(MERGED_WITHIN).await;
                }
            }
        });
    }

    /// Runs on the controller. Appends a batch to the log of the consensus, and waits for its outcome.
    pub(super) async fn propose(&self, batch: Batch) -> Result<Outcome, ProposeError> {
        let batch = self.add_time(batch).await?;
        self.base.consensus.propose(batch, self.base.settings.times.consensus_timeout).await
    }

    /// Adds an operation that advances the epoch to the agreed time (R13). Right after its start, a node has
    /// to wait until it knows that time. It fails if that takes longer than the timeout of the consensus.
    async fn add_time(&self, mut batch: Batch) -> Result<Batch, ProposeError> {
        let times = &self.base.settings.times;
        let deadline = self.base.now() + times.consensus_timeout;
        loop {
            if let Some(to) = self.base.agreed_ms() {
                batch.ops.push(Op::AdvanceEpoch { to });
                return Ok(batch);
            }
            if self.base.now() >= deadline {
                return Err(ProposeError::Unknown);
            }
            self.base.platform.sleep(times.heartbeat / 4).await;
        }
    }
}

/// Changes of partition states and topic classes that wait for the next epoch.
#[derive(Debug, Default)]
struct WaitingChanges {
    ops: Vec<Op>,
    /// Whether a task that proposes the operations is running.
    is_proposed: bool,
}

impl WaitingChanges {
    /// Queues operations, and returns whether a task has to be started to propose them.
    fn add(&mut self, ops: Vec<Op>) -> bool {
        if self.ops.len() + ops.len() <= CHANGES_MAX {
            self.ops.extend(ops);
        } else {
            // Their proposers repeat them until the metadata shows them.
            tracing::debug!(changes = ops.len(), "dropping changes because too many wait at the controller");
        }
        !std::mem::replace(&mut self.is_proposed, true)
    }

    /// The next batch. After `None` the task ends.
    fn next_batch(&mut self) -> Option<Vec<Op>> {
        self.is_proposed = !self.ops.is_empty();
        let count = self.ops.len().min(OPS_MAX);
        self.is_proposed.then(|| self.ops.drain(..count).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_wire::link::NodeId;

    #[test]
    fn changes_that_come_together_become_one_batch() {
        let op = |node| Op::DeclareLost { node: NodeId(node), incarnation: Default::default() };
        let mut waiting = WaitingChanges::default();
        assert!(waiting.add(vec![op(1)]));
        assert_eq!(waiting.next_batch(), Some(vec![op(1)]));
        assert!(!waiting.add(vec![op(2)]));
        assert!(!waiting.add(vec![op(3)]));
        assert_eq!(waiting.next_batch(), Some(vec![op(2), op(3)]));
        assert_eq!(waiting.next_batch(), None);
        assert!(waiting.add((0..2 * CHANGES_MAX as u64).map(op).collect()), "a new task");
        assert_eq!(waiting.next_batch(), None, "more than may wait");
    }
}
