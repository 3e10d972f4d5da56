//! [`Evictions`]: bounds what a table has forgotten, so that a publish which is later than all of it is still
//! known to be new.

use super::{History, seconds};
use crate::commands::command::Attempt;
use crate::commands::pieces::Forgotten;
use multibeam_model::entry::Entry;
use multibeam_wire::Offset;
use std::collections::BTreeMap;
use std::time::Duration;

/// A message may be this many seconds older than it seems, because its age leaves out the time on a link. No
/// link survives such a delay.
const LINK_DELAY_S: u32 = 60;

#[derive(Debug, Default)]
pub(super) struct Evictions {
    /// For each partition, no forgotten message has a higher offset.
    offsets: BTreeMap<History, Offset>,
    /// No forgotten message was stored later than this second.
    newest_s: u32,
}

impl Evictions {
    /// Records that messages up to an offset, which were stored by the second `stored_s`, may be forgotten.
    pub(super) fn add(&mut self, history: History, to: Offset, stored_s: u32) {
        let highest = self.offsets.entry(history).or_default();
        *highest = to.max(*highest);
        self.newest_s = self.newest_s.max(stored_s);
    }

    /// A bound for the forgotten messages of a partition, if any of them may be after an offset.
    pub(super) fn after(&self, history: History, after: Offset) -> Option<Forgotten> {
        let to = *self.offsets.get(&history).filter(|to| **to > after)?;
        Some(Forgotten { to, stored_s: self.newest_s })
    }

    /// Whether any message of this partition may be forgotten.
    pub(super) fn has_any(&self, history: History) -> bool {
        self.offsets.contains_key(&history)
    }

    /// Whether an earlier attempt of a publish may have been stored and then forgotten.
    pub(super) fn may_include(&self, history: History, entry: &Entry, attempt: Attempt) -> bool {
        // A first attempt has no earlier one. Of a retry by the client, this node cannot tell how old it is.
        if !attempt.is_resent_by_node {
            return attempt.retry_of.is_some();
        }
        // This node has made the first attempt itself. If that was after all forgotten messages, it is none
        // of them. The offset is exact, but a node without a replica may know only an old one. The time
        // serves that node.
        let has_later_offset = self.offsets.get(&history).is_none_or(|to| *to <= attempt.sent_after);
        let has_later_time = seconds(entry.ingress.at_age(Duration::ZERO)) > self.newest_s + LINK_DELAY_S;
        !has_later_offset && !has_later_time
    }
}
