//! The check for progress: after the faults, each backlog has to keep shrinking.
//!
//! With buffers of two bytes or syncs of half a second, no deadline for a whole recovery could be both true
//! and tight. A backlog that has stopped shrinking is a bug with any settings.

use crate::clients::Awaited;
use std::collections::BTreeMap;

/// How long a backlog may stay at its smallest size. It covers the longest pause that the settings of any
/// plan explain: a dead connection, the back-off of its client and an election, each twice.
pub(super) const STALL_MAX_MS: u64 = 60_000;

/// The smallest size that each backlog has had, and since when. A backlog that grows and shrinks again has
/// made no progress.
#[derive(Default)]
pub(super) struct Backlogs {
    smallest: BTreeMap<String, (u64, u64)>,
}

impl Backlogs {
    /// Takes note of the size of a backlog that is not empty.
    ///
    /// # Errors
    /// It has not shrunk for [`STALL_MAX_MS`].
    pub(super) fn observe(&mut self, name: &str, backlog: &Awaited, now_ms: u64) -> Result<(), String> {
        let (smallest, since_ms) = self.smallest.entry(name.to_owned()).or_insert((backlog.count, now_ms));
        if backlog.count < *smallest {
            *smallest = backlog.count;
            *since_ms = now_ms;
        }
        if now_ms - *since_ms > STALL_MAX_MS {
            return Err(format!("{name} has made no progress since {since_ms} ms: {}", backlog.example));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backlog_fails_only_when_it_has_stopped_shrinking() {
        let mut backlogs = Backlogs::default();
        let mut observe =
            |count, now_ms| backlogs.observe("a", &Awaited { count, example: String::new() }, now_ms);
        assert_eq!(observe(9, 0), Ok(()));
        assert_eq!(observe(8, STALL_MAX_MS), Ok(()));
        assert_eq!(observe(20, STALL_MAX_MS + 1), Ok(()));
        assert_eq!(observe(8, 2 * STALL_MAX_MS), Ok(()));
        assert!(observe(8, 2 * STALL_MAX_MS + 1).is_err());
    }
}
