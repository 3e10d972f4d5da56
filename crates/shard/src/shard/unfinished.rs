//! [`Unfinished`]: the work that a turn leaves for the next one.
//!
//! Each turn has a limit of work, so that no client has to wait long for the event loop. A step that reaches
//! the limit stops, and the next turn runs at once and continues it.

use multibeam_broker::interface::ClassChange;
use multibeam_broker::turn::wake::Wake;

/// How a step of a turn has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// It has done all that is possible now.
    Finished,
    /// A later turn has to continue it.
    Unfinished,
}

/// What the last turn has left for the next one.
#[derive(Debug, Default)]
pub(super) struct Unfinished {
    /// Partitions may have more to append or to commit.
    pub(super) commits: bool,
    /// Messages to readers on other nodes are waiting, although there are buffers for them.
    pub(super) deliveries: bool,
    /// The removal of what a change of the classes has moved.
    pub(super) class_change: Option<ClassChange>,
}

impl Unfinished {
    pub(super) const fn wake(&self) -> Wake {
        Wake::now_if(self.commits || self.deliveries || self.class_change.is_some())
    }
}
