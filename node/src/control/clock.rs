//! [`WallClock`]: tells the agent the wall clock, and reports clocks in the cluster that are wrong.

use crate::control::base::Base;
use crate::platform::Platform;
use multibeam_cluster::CLOCK_DIFFERENCE_MAX_MS;
use std::cell::Cell;
use std::rc::Rc;

/// Number of heartbeats for which the clock has to be wrong before that is logged. A process that was paused
/// reads old answers first.
const WRONG_HEARTBEATS: u32 = 10;

/// Compares the wall clock of this node with those of the voters.
pub(super) struct WallClock<P: Platform> {
    base: Rc<Base<P>>,
    /// For how many heartbeats the clock of this node has been wrong.
    wrong_heartbeats: Cell<u32>,
}

impl<P: Platform> WallClock<P> {
    pub(super) fn new(base: &Rc<Base<P>>) -> Self {
        Self { base: Rc::clone(base), wrong_heartbeats: Cell::default() }
    }

    /// Tells the agent the wall clock, and logs when that begins or ceases to differ from those of the
    /// voters.
    pub(super) fn read(&self) {
        self.base.agent.borrow_mut().set_wall_clock(self.base.platform.wall_ms(), self.base.now());
        let error_ms = self.error_ms();
        let count = &self.wrong_heartbeats;
        if error_ms.unsigned_abs() <= CLOCK_DIFFERENCE_MAX_MS {
            if count.replace(0) > WRONG_HEARTBEATS {
                tracing::info!(node = %self.base.id(), "the wall clock agrees with the voters' clocks again");
            }
            return;
        }
        let wrong_before = count.replace(count.get().saturating_add(1));
        if wrong_before == WRONG_HEARTBEATS {
            tracing::warn!(
                node = %self.base.id(),
                ahead_s = error_ms / 1000,
                "the wall clock differs from the voters' clocks, so this node may get the expiry of tokens \
                 and certificates wrong; synchronize this machine's clock"
            );
        }
    }

    /// How far the clock of this node is ahead of the median of the voters; 0 if that is unknown.
    pub(super) fn error_ms(&self) -> i64 {
        let agent = self.base.agent.borrow();
        agent.clocks().error_ms(agent.node_identity().disk, self.base.now()).unwrap_or(0)
    }

    /// A sentence for each wrong clock of this node or a voter, and one if the epoch is in the future.
    pub(super) fn warnings(&self) -> Vec<String> {
        let agent = self.base.agent.borrow();
        let now = self.base.now();
        let clocks = agent.clocks();
        let metadata = agent.metadata();
        let mut warnings = Vec::new();
        for member in metadata.members().values() {
            let is_read = member.disk == agent.node_identity().disk || clocks.voters().contains(member.disk);
            let error_ms = clocks.error_ms(member.disk, now).filter(|_| is_read).unwrap_or(0);
            if error_ms.unsigned_abs() > CLOCK_DIFFERENCE_MAX_MS {
                warnings.push(format!(
                    "The clock of node {} is {} s {} the clocks of the voters, so it may get the \
                     expiry of tokens and certificates wrong. Synchronize the clock of its machine.",
                    member.address,
                    error_ms.unsigned_abs() / 1000,
                    if error_ms > 0 { "ahead of" } else { "behind" },
                ));
            }
        }
        let ahead_ms =
            self.base.agreed_ms().map_or(0, |agreed_ms| metadata.epoch().saturating_sub(agreed_ms));
        if ahead_ms > CLOCK_DIFFERENCE_MAX_MS {
            warnings.push(format!(
                "The cluster's epoch is {} s ahead of the voters' clocks. Epochs are taken from these \
                 clocks, so most of them are wrong now or were wrong earlier. Until the clocks have passed \
                 the epoch, do not restore copies of data directories; use 'multibeam backup \
                 --metadata-only' and 'multibeam restore' instead.",
                ahead_ms / 1000
            ));
        }
        warnings
    }
}
