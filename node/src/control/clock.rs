//! Wall clocks in the cluster: the agreed time for batches, and reports about clocks that are wrong.

use super::Cluster;
use crate::peer::hex;
use crate::platform::Platform;
use multibeam_consensus::ProposeError;
use multibeam_proto::cluster::CLOCK_DIFFERENCE_MAX_MS;
use multibeam_proto::cluster::metadata::{Batch, Op};
use std::cell::Cell;

/// Number of heartbeats for which the clock has to be wrong before that is logged. A process that was paused reads old
/// answers first.
const WRONG_HEARTBEATS: u32 = 10;

/// For how many heartbeats the clock of this node has been wrong.
#[derive(Debug, Default)]
pub(super) struct WrongClock(Cell<u32>);

impl<P: Platform> Cluster<P> {
    /// Tells the agent the wall clock, and logs when that begins or ceases to differ from those of the voters.
    pub(super) fn read_wall_clock(&self) {
        self.inner.agent.borrow_mut().set_wall_clock(self.inner.platform.wall_ms(), self.now());
        let (error_ms, count) = (self.clock_error_ms(), &self.inner.wrong_clock.0);
        if error_ms.unsigned_abs() <= CLOCK_DIFFERENCE_MAX_MS {
            if count.replace(0) > WRONG_HEARTBEATS {
                tracing::info!(node = %self.id(), "the wall clock agrees with the voters' clocks again");
            }
        } else if count.replace(count.get().saturating_add(1)) == WRONG_HEARTBEATS {
            tracing::warn!(
                node = %self.id(),
                ahead_s = error_ms / 1000,
                "the wall clock differs from the voters' clocks, so this node may get the expiry of tokens \
                 and certificates wrong; synchronize this machine's clock"
            );
        }
    }

    /// How far the clock of this node is ahead of the median of the voters; 0 if that is unknown.
    pub(super) fn clock_error_ms(&self) -> i64 {
        let agent = self.inner.agent.borrow();
        agent.clocks().error_ms(agent.node_identity().disk, self.now()).unwrap_or(0)
    }

    /// Milliseconds since 1970 by the clocks of the voters; `None` until a majority of them has answered.
    pub(super) fn agreed_ms(&self) -> Option<u64> {
        let agent = self.inner.agent.borrow();
        agent.clocks().agreed_ms(agent.metadata().epoch(), self.now())
    }

    /// Adds an operation that advances the epoch to the agreed time (R13). Right after its start, a node has to wait
    /// until it knows that time.
    pub(super) async fn add_time(&self, mut batch: Batch) -> Result<Batch, ProposeError> {
        let times = &self.inner.settings.times;
        let deadline = self.now() + times.consensus_timeout;
        loop {
            if let Some(to) = self.agreed_ms() {
                batch.ops.push(Op::AdvanceEpoch { to });
                return Ok(batch);
            }
            if self.now() >= deadline {
                return Err(ProposeError::Unknown);
            }
            self.inner.platform.sleep(times.heartbeat / 4).await;
        }
    }

    /// A sentence for each wrong clock of this node or a voter, and one if the epoch is in the future.
    pub(super) fn clock_warnings(&self) -> Vec<String> {
        let (agent, now) = (self.inner.agent.borrow(), self.now());
        let (clocks, metadata) = (agent.clocks(), agent.metadata());
        let mut warnings = Vec::new();
        for (node, member) in metadata.members() {
            let is_read = member.disk == agent.node_identity().disk || clocks.voters().contains(member.disk);
            let error_ms = clocks.error_ms(member.disk, now).filter(|_| is_read).unwrap_or(0);
            if error_ms.unsigned_abs() > CLOCK_DIFFERENCE_MAX_MS {
                warnings.push(format!(
                    "The clock of node {} ({}) is {} s {} the clocks of the voters, so it may get the \
                     expiry of tokens and certificates wrong. Synchronize the clock of its machine.",
                    hex(node.0),
                    member.address,
                    error_ms.unsigned_abs() / 1000,
                    if error_ms > 0 { "ahead of" } else { "behind" },
                ));
            }
        }
        let ahead_ms = self.agreed_ms().map_or(0, |agreed_ms| metadata.epoch().saturating_sub(agreed_ms));
        if ahead_ms > CLOCK_DIFFERENCE_MAX_MS {
            warnings.push(format!(
                "The cluster's epoch is {} s ahead of the voters' clocks. Epochs are taken from these clocks, so \
                 most of them are wrong now or were wrong earlier. Until the clocks have passed the epoch, do \
                 not restore copies of data directories; use 'multibeam backup --metadata-only' and 'multibeam \
                 cluster restore' instead.",
                ahead_ms / 1000
            ));
        }
        warnings
    }
}
