//! Handles the connections whose timers have expired, a limited number in each turn.

use super::Loop;
use super::closing::CloseMode;
use super::connections::Flags;
use crate::shard::close::CloseReason;
use crate::shard::kernel::Kernel;
use multibeam_model::Time;
use multibeam_wire::CloseCode;
use std::time::Duration;

/// No turn takes so long. If a timer is later than this, or than half a heartbeat interval, the process was
/// suspended.
const DELAY_MAX: Duration = Duration::from_secs(1);

/// Time to work off the timers that have expired during a suspension. Later ones count, even if the backlog
/// never ends.
const BACKLOG_MAX: Duration = Duration::from_secs(10);

impl<K: Kernel> Loop<K> {
    /// Notices that the process was suspended. It has to come before the input of a turn, which may set
    /// deadlines that have passed.
    pub(super) fn check_suspension(&mut self, now: Time) {
        let delay_max = (self.shard.config().heartbeat_interval / 2).min(DELAY_MAX);
        let last_turn_at = std::mem::replace(&mut self.last_turn_at, now);
        if self.timers.next().is_some_and(|at| now.since(at.max(last_turn_at)) > delay_max) {
            // Clients could not be heard meanwhile, so their expired timeouts begin again instead of closing
            // them.
            tracing::debug!(shard = self.shard.id().0, "restarting timeouts after a suspension");
            self.resumed_at = Some(now);
        } else {
            // The suspension is over once the timers that expired during it are handled.
            self.resumed_at.take_if(|at| self.due.is_empty() || now.since(*at) > BACKLOG_MAX);
        }
    }

    /// Handles timers until they have used one share of the turn's work, or have caused half of its sends and
    /// closes.
    pub(super) fn run_timers(&mut self, now: Time) {
        self.timers.take_expired(now, &mut self.due);
        // This is the shard's own periodic work, such as evicting expired messages.
        self.shard.tick(now);
        let work_max = self.shard.turn_work() + self.shard.config().connection_work_max;
        let open = self.connections.open();
        let queued = self.writers.len();
        // The oldest and the newest timer alternate, so that a single timer does not wait for a million that
        // have expired together.
        for is_oldest in [true, false].into_iter().cycle() {
            // Each close and each queued send costs a system call.
            let system_calls = (open - self.connections.open()) + (self.writers.len() - queued);
            if self.shard.turn_work() >= work_max || system_calls >= self.limits.send_budget.div_ceil(2) {
                return;
            }
            let Some(slot) = (if is_oldest { self.due.pop_front() } else { self.due.pop_back() }) else {
                return;
            };
            self.handle_timer(slot, now);
        }
    }

    /// Does all that may be due for a connection. It has only one timer, which does not say what it was set
    /// for.
    fn handle_timer(&mut self, slot: u32, now: Time) {
        let id = self.connections.id(slot);
        // The connection may have been closed while its slot was waiting in `due`.
        let Some(connection) = self.connections.at_mut(slot) else { return };
        if connection.flags.contains(Flags::BROKEN) {
            return self.close(slot, CloseReason::PeerReset, CloseMode::Regular);
        }
        if self.stop_at.is_some_and(|at| at <= now) {
            return self.close(slot, CloseReason::Numbered(CloseCode::Shutdown), CloseMode::Forced);
        }
        if connection.retry_at().is_some_and(|at| at <= now) {
            // A send has failed for lack of memory, and no edge says when to try again.
            connection.set_retry_at(None);
            connection.flags.insert(Flags::WRITABLE);
        }
        connection.free_unused();
        if self.resumed_at.is_some() {
            self.shard.restart_timeouts(id, now);
        }
        // Input that this node has not read yet may have a heartbeat, so the client must not count as silent.
        let unread = connection.flags.contains(Flags::READABLE) || self.shard.stalled(id).is_some();
        // This charges the socket's buffers to the user, which may close the session.
        self.measure_buffers(slot, now);
        // The session handles its expired deadlines. The result is true only if the client has ended its
        // input, and the time to answer its requests is over.
        let has_given_up_answers = self.shard.timeout(id, unread, now);
        if has_given_up_answers {
            self.close(slot, CloseReason::PeerEnded, CloseMode::Forced);
        } else {
            self.refresh(slot, now);
        }
    }
}
