//! Resignation: a controller that should not be one any more stops saying that it leads, so that another voter is elected.

use super::ControllerInput;
use crate::time::Time;
use std::time::Duration;

/// A controller resigns at most once in this time. If it is elected again, no other voter could take over.
const RESIGNATION_INTERVAL: Duration = Duration::from_secs(30);

/// The term in which this node last resigned, and when.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Resignation(Option<(u64, Time)>);

impl Resignation {
    /// Resigns, unless that was tried recently. Returns whether this controller waits for a successor.
    pub(super) fn resign(&mut self, input: &ControllerInput<'_>, now: Time) -> bool {
        if !self.is_recent(now) {
            self.0 = Some((input.raft.term, now));
        }
        self.is_under_way(input, now)
    }

    /// Whether this controller waits for a successor.
    pub(super) fn is_under_way(&self, input: &ControllerInput<'_>, now: Time) -> bool {
        self.0.is_some_and(|(term, at)| {
            term == input.raft.term && now.since(at) < input.config.consensus_timeout
        })
    }

    pub(super) fn is_recent(&self, now: Time) -> bool {
        self.0.is_some_and(|(_, at)| now.since(at) < RESIGNATION_INTERVAL)
    }
}
