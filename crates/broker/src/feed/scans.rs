//! [`Scans`]: changes that concern all topic logs of a partition, such as a new leader. A shard may have a
//! log for each of its clients, so the logs are visited over several turns.

use super::{Feeds, FeedsState};
use crate::commands::peer_message::PeerMessage;
use crate::log::topic_log::Reader;
use crate::turn::work;
use multibeam_model::TopicLogId;
use multibeam_model::class::PartitionId;
use multibeam_model::ids::LogSlot;
use multibeam_model::log_name::TopicLogName;
use std::collections::VecDeque;
use tracing::debug;

/// One part in this many of a turn's work is for scans, even if clients have used up the turn.
pub(crate) const SCANS_SHARE: u64 = 64;

/// What a scan does with each log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Task {
    /// This node has got a replica or has lost it, so subscribers and readers move between the replica's log
    /// and the proxied one.
    Switch,
    /// The upstream node or the link to it has changed, so proxied logs are requested anew.
    FollowAgain,
    /// The home shard can reach the partition again, so the copies that have waited for that follow their
    /// logs.
    Reachable,
    /// Removes the node with this number in [`Reader::Node`] from each log, and then sends it `Unfollowed`.
    Unfollow(u16),
    /// The partition has begun a new generation, so its outdated logs are reset.
    Reset,
    /// The replica no longer waits for its restored tail, so its subscriptions can start.
    WakeWaiting,
}

/// The scans that are not complete, in the order in which they are served.
#[derive(Debug, Default)]
pub(super) struct Scans {
    queue: VecDeque<Scan>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Scan {
    partition: PartitionId,
    task: Task,
    /// The logs from this slot on are not visited yet.
    next: LogSlot,
}

/// A log whose subscribers the caller of [`Feeds::poll_scan`] has to attend to.
pub(crate) enum Visited {
    /// The new log of this name is open, so the subscribers can move there.
    Switched(TopicLogName),
    /// The subscriptions to this log can start, because the log is ready or no node that has the log can be
    /// reached.
    WaitEnded(LogSlot),
    /// An outdated log was reset, which has to be announced.
    Reset,
}

impl Scans {
    /// Begins a scan. One with the same task that is in progress begins again.
    pub(super) fn begin(&mut self, partition: PartitionId, task: Task) {
        debug!(%partition, ?task, "beginning a scan of the topic logs");
        self.revisit(partition, task, LogSlot::MIN);
    }

    /// Makes sure that a scan visits the log in `slot`, even if it has passed it.
    pub(super) fn revisit(&mut self, partition: PartitionId, task: Task, slot: LogSlot) {
        match self.queue.iter_mut().find(|scan| (scan.partition, scan.task) == (partition, task)) {
            Some(scan) => scan.next = scan.next.min(slot),
            // Subscribers get no messages until these are done.
            None if matches!(task, Task::FollowAgain | Task::Reachable | Task::WakeWaiting) => {
                self.queue.push_front(Scan { partition, task, next: slot });
            }
            None if task == Task::Reset => self.queue.push_back(Scan { partition, task, next: slot }),
            // Resets stay last, because no message waits for them.
            None => {
                let before_resets = self.queue.partition_point(|scan| scan.task != Task::Reset);
                self.queue.insert(before_resets, Scan { partition, task, next: slot });
            }
        }
    }

    /// Ends the scans of all partitions that have this task.
    pub(super) fn cancel(&mut self, task: Task) {
        self.queue.retain(|scan| scan.task != task);
    }

    /// Whether a scan of this partition is not complete.
    pub(super) fn has_scan_of(&self, partition: PartitionId) -> bool {
        self.queue.iter().any(|scan| scan.partition == partition)
    }

    pub(super) fn has_backlog(&self) -> bool {
        !self.queue.is_empty()
    }
}

impl FeedsState {
    /// Begins to reset the outdated logs of a partition.
    pub(crate) fn begin_reset(&mut self, partition: PartitionId) {
        self.scans.begin(partition, Task::Reset);
    }
}

impl Feeds<'_> {
    /// Continues the scans as far as the turn allows, and at least until its work has reached `work_min`. It
    /// pauses at each log whose subscribers the caller has to attend to, and returns `None` when it has no
    /// more for this turn.
    pub(crate) fn poll_scan(&mut self, work_min: u64) -> Option<Visited> {
        while self.turn.work < work_min || !self.turn.is_work_done() {
            let Scan { partition, task, next } = *self.state.scans.queue.front()?;
            let Some(slot) = self.next_to_visit(partition, task, next) else {
                debug!(%partition, ?task, "finished a scan of the topic logs");
                self.state.scans.queue.pop_front();
                // The node may choose this one as its upstream again once it has the confirmation, so that
                // has to come last.
                if let Task::Unfollow(number) = task {
                    self.answer_node(number, partition, PeerMessage::Unfollowed);
                }
                continue;
            };
            // This comes before the visit, which may begin other scans or take this one back.
            self.state.scans.queue[0].next = slot + 1;
            self.turn.work += work::FRAME;
            match task {
                // `switch` opens the log that replaces this one, and returns a name only if there are
                // subscribers or readers to move.
                Task::Switch => {
                    if let Some(name) = self.switch(slot) {
                        return Some(Visited::Switched(name));
                    }
                }
                // There is no node to ask, and subscriptions do not wait for such a partition.
                Task::FollowAgain if self.state.is_out_of_reach(slot, self.logs, self.turn) => {
                    return Some(Visited::WaitEnded(slot));
                }
                Task::FollowAgain => self.follow_unless_requested(slot),
                Task::Reachable => {
                    self.state.unreachable.remove(&(partition, self.logs.id(slot)));
                    let cursor = None;
                    self.follow(slot, cursor);
                }
                Task::Unfollow(number) => self.remove_reader(slot, Reader::Node(number)),
                Task::WakeWaiting => return Some(Visited::WaitEnded(slot)),
                Task::Reset => {
                    self.logs.reset_outdated(slot);
                    return Some(Visited::Reset);
                }
            }
        }
        None
    }

    /// The first log from the slot `from` on that a scan has to visit.
    fn next_to_visit(&self, partition: PartitionId, task: Task, from: LogSlot) -> Option<LogSlot> {
        // Outdated logs are listed apart from the others of the replica, but they have subscribers and
        // readers too.
        let next_of_replica = || {
            let current = self.logs.next_stored(partition, from);
            current.into_iter().chain(self.logs.next_outdated(partition, from)).min()
        };
        match task {
            // A switch visits the logs that are being replaced.
            Task::Switch if self.partitions.is_proxy(partition) => next_of_replica(),
            Task::Switch | Task::FollowAgain => self.logs.next_proxied(partition, from),
            Task::Unfollow(_) | Task::WakeWaiting => next_of_replica(),
            Task::Reset => self.logs.next_outdated(partition, from),
            Task::Reachable => {
                let first = (partition, TopicLogId { slot: from, generation: 0 });
                let (next_partition, id) = self.state.unreachable.range(first..).next()?;
                (*next_partition == partition).then_some(id.slot)
            }
        }
    }
}
