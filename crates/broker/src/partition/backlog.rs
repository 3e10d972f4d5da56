//! [`SwitchBacklog`]: keeps the publishes that pile up around a switch of the classes from being refused for
//! lack of memory (G9).
//!
//! Publishes that exceed their budget usually wait for a partition that has failed, and are refused. The
//! pause for a seal is known to end soon, so the shard holds the publishers back instead:
//!
//! * Publishes to a paused parent are charged to the windows of their users, however small they are.
//! * When the memory gets short, so are all publishes of its own clients to its own partitions, and the
//!   requests of other shards keep their reply slots.
//! * Other nodes do not forward to a parent that is about to be sealed, whatever its memory.

use super::{PartitionsState, Target};
use crate::turn::Turn;
use multibeam_model::Time;
use multibeam_model::limits::LEADER_WAIT_MAX;

/// Publishers are held back from this part of the budget on. Their windows and reply slots admit some more,
/// which has to fit into the rest.
const HOLD_BACK_PART: usize = 4;

/// Publishes are refused beyond this multiple of the budget. It leaves room for expensive ones, whose memory
/// the windows of their users had granted before the pause.
const BUDGETS_MAX: usize = 2;

#[derive(Debug)]
pub(super) struct SwitchBacklog {
    /// The version of the classes in the last routes.
    version: u32,
    /// Whether the parents pause their publishes according to those routes.
    is_paused: bool,
    /// The publishes from the last pause or switch may wait until this time.
    drains_until: Time,
}

impl SwitchBacklog {
    pub(super) fn new(turn: &Turn) -> Self {
        Self { version: turn.config.classes.version(), is_paused: false, drains_until: Time(0) }
    }

    #[inline]
    fn is_expected(&self, now: Time) -> bool {
        self.is_paused || now < self.drains_until
    }
}

impl PartitionsState {
    /// Notes whether the present routes begin or end a pause.
    pub fn watch_pauses(&mut self, turn: &Turn, now: Time) {
        let backlog = &mut self.backlog;
        let version = turn.config.classes.version();
        // A shard may skip the routes with the pause.
        if backlog.is_paused || backlog.version < version {
            backlog.drains_until = now + LEADER_WAIT_MAX;
        }
        backlog.version = version;
        backlog.is_paused =
            turn.routes().iter().any(|(_, record)| record.split.is_some_and(|split| split.is_switch_near));
    }

    /// Whether the publishes without a result approach their budget during a switch.
    #[inline]
    pub(super) fn holds_publishers_back(&self, turn: &Turn) -> bool {
        self.backlog.is_expected(turn.now)
            && turn.config.publishes_budget().is_short(HOLD_BACK_PART * self.budgeted_bytes())
    }

    /// Whether a cheap publish of a client of this shard has to be charged to the window of its user.
    #[inline]
    pub(crate) fn needs_window(&self, target: Target, turn: &Turn) -> bool {
        if !self.backlog.is_expected(turn.now) {
            return false;
        }
        let split = turn.routes().record(target.partition).and_then(|record| record.split);
        split.is_some_and(|split| split.is_switch_near)
            || (target.home == turn.setup.id && self.holds_publishers_back(turn))
    }

    /// Whether the publishes without a result take so much memory that some have to be refused.
    #[inline]
    pub(super) fn must_shed_publishes(&self, turn: &Turn) -> bool {
        let budget = turn.config.publishes_budget();
        let bytes = self.budgeted_bytes();
        budget.is_short(bytes)
            && (!self.backlog.is_expected(turn.now) || budget.is_short(bytes / BUDGETS_MAX))
    }

    /// The size of the publishes that count against their budget. The expensive ones in the publish queue do
    /// not, because the windows of their users bound them.
    #[inline]
    pub(super) const fn budgeted_bytes(&self) -> usize {
        self.publish_bytes + self.publish_queue.cheap_bytes() + self.rerouting.cheap_bytes()
    }
}
