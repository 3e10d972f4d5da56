//! [`Splits`]: fills the children of a pending change of the classes from this node's replicas of their
//! parents (G3).
//!
//! ```text
//!     home shard of the parent                          home shard of a child
//!  committed state ─► chunk ─► divide ───── Pieces ───► applied like a snapshot ─► synced, if on disk
//!                                                                                    │
//!  DIVIDED to the leader ◄── all children have it ◄──── Stored ──────────────────────┘
//! ```
//!
//! | module | what it does |
//! | --- | --- |
//! | `parents` | decides when a parent builds its next chunk, and follows how far its children are |
//! | `divide` | divides a chunk by the destinations of its topics |
//! | `children` | gives the pieces to the children, and confirms them |
//!
//! The leader of a parent seals it once all in-sync replicas have reported its last offset, see
//! `leader::seal` in the crate `replication`. At the switch nothing has to be done here: the children get
//! their partition states, and go on with what they have. `docs/internals/replication.md` says why that is
//! safe.

mod children;
mod divide;
mod parents;

use super::{Partitions, PartitionsState};
use crate::commands::command::{RuntimeCommand, ShardCommand};
use crate::commands::pieces::CopyCommand;
use crate::turn::wake::Wake;
use children::Children;
use multibeam_model::class::{DropReason, Plan, PlanId};
use multibeam_model::{ShardId, Time};
use multibeam_replication::PROPOSAL_RETRY;
use parents::Parents;
use std::collections::VecDeque;
use tracing::debug;

/// This shard's part in the pending plan, as the home of parents and as the home of children.
#[derive(Debug, Default)]
pub(super) struct Splits {
    /// The plan that the other fields belong to.
    plan: Option<PlanId>,
    pub(super) parents: Parents,
    children: Children,
    /// Commands that wait for a slot in their ring. Each belongs to a chunk in flight, and those are limited.
    unsent: VecDeque<(ShardId, CopyCommand)>,
    /// Once this is set, the shard copies nothing more for the plan.
    failure: Option<Failure>,
    /// Whether this turn has left work that no input will trigger.
    needs_turn: bool,
}

/// Why this shard wants the plan to be dropped.
#[derive(Clone, Copy, Debug)]
struct Failure {
    reason: DropReason,
    /// A proposal can get lost, so it is repeated until the plan is gone.
    propose_at: Time,
}

impl Splits {
    /// Takes a command of a shard, which may be this one. The end of the turn acts on it.
    pub(super) fn handle_command(&mut self, from: ShardId, command: CopyCommand) {
        match command {
            CopyCommand::Pieces(pieces) => self.children.push(from, *pieces),
            CopyCommand::Stored { serial } => self.parents.handle_stored(serial),
        }
    }

    /// Forgets the plan that has been switched to or dropped, and begins with this one.
    fn set_plan(&mut self, plan: Option<PlanId>) {
        debug!(before = ?self.plan, ?plan, "the plan for which partitions are copied has changed");
        self.plan = plan;
        self.parents.end_plan();
        self.children.end_plan();
        self.unsent = VecDeque::new();
        self.failure = None;
    }

    /// Stops copying, and lets the node propose to drop the plan.
    fn fail(&mut self, reason: DropReason, now: Time) {
        if self.failure.is_none() {
            debug!(plan = ?self.plan, ?reason, "giving up the copy for a change of the classes");
            self.failure = Some(Failure { reason, propose_at: now });
        }
    }

    /// Sends a command at the end of the turn, or as soon after it as its ring has a free slot.
    fn send(&mut self, to: ShardId, command: CopyCommand) {
        self.unsent.push_back((to, command));
    }

    pub(super) fn wake(&self) -> Wake {
        match self.failure {
            Some(failure) => Wake::at(Some(failure.propose_at)),
            None => Wake::now_if(self.needs_turn).min(self.parents.wake()),
        }
    }
}

impl PartitionsState {
    /// What the idempotency keys of children have on loan, until their window has passed (G10).
    pub const fn key_loan_bytes(&self) -> usize {
        self.dedup.keys.loan_bytes()
    }
}

impl Partitions<'_> {
    /// Continues the copies of the pending plan. Called once per turn, after the commits.
    #[inline]
    pub(super) fn advance_splits(&mut self, now: Time) {
        let plan = self.turn.config.classes.plan().map(Plan::id);
        let splits = &mut self.state.splits;
        splits.needs_turn = false;
        if plan != splits.plan {
            splits.set_plan(plan);
        }
        match plan {
            Some(plan) => self.advance_plan(plan, now),
            None => splits.children.discard_outdated(self.turn.routes()),
        }
    }

    #[cold]
    fn advance_plan(&mut self, plan: PlanId, now: Time) {
        if let Some(reason) = self.shortage() {
            self.state.splits.fail(reason, now);
        }
        if self.state.splits.failure.is_none() {
            self.confirm_pieces();
            self.give_pieces(plan, now);
            self.review_parents(now);
            self.divide_chunks(plan, now);
        }
        self.send_copy_commands();
        self.propose_drop(plan, now);
    }

    /// Sends the commands that fit into their rings. Those to one shard stay in order, because a ring that is
    /// full stays so for the rest of the turn.
    fn send_copy_commands(&mut self) {
        let own = self.turn.setup.id;
        let splits = &mut self.state.splits;
        for (to, command) in std::mem::take(&mut splits.unsent) {
            if to == own {
                splits.handle_command(own, command);
                splits.needs_turn = true;
            } else if self.outbox.quotas_mut().take(to) {
                self.outbox.send_to_shard(to, ShardCommand::Copy(command));
            } else {
                splits.unsent.push_back((to, command));
            }
        }
    }

    /// Asks the runtime thread to propose the end of the plan, if the copy has failed.
    fn propose_drop(&mut self, plan: PlanId, now: Time) {
        let Some(failure) = self.state.splits.failure.as_mut().filter(|failure| failure.propose_at <= now)
        else {
            return;
        };
        failure.propose_at = now + PROPOSAL_RETRY;
        if self.outbox.quotas_mut().take(self.turn.setup.runtime_thread()) {
            self.outbox.send_to_runtime(RuntimeCommand::DropPlan { plan, reason: failure.reason });
        }
    }
}
