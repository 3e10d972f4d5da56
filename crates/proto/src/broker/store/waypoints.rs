//! [`Waypoints`]: where the pages of a topic's backlog end.
//!
//! Each record names only the one before it in its topic. The first page of a backlog therefore has to follow all its records back from
//! the head. It leaves a waypoint for each later page, so that reading the backlog takes linear time. Waypoints are only a cache.

use multibeam_wire::Offset;
use smol_str::SmolStr;
use std::collections::{BTreeSet, VecDeque};

/// The topics of a replica that have waypoints. A filter follows up to half as many.
const TOPICS_MAX: usize = 32;

/// The waypoints of a replica, which is enough for backlogs of 256 MiB with the default size of pages.
const WAYPOINTS_MAX: usize = 4096;

/// Offsets of records of the topics that were read last, oldest topic first.
#[derive(Debug, Default)]
pub(super) struct Waypoints(VecDeque<(SmolStr, BTreeSet<Offset>)>);

impl Waypoints {
    /// The first waypoint of a topic after an offset.
    pub(super) fn next(&self, topic: &str, after: Offset) -> Option<Offset> {
        let (_, offsets) = self.0.iter().find(|(known, _)| known == topic)?;
        offsets.range(Offset(after.0 + 1)..).next().copied()
    }

    /// Records the ends of the pages in consecutive records of a topic, which are given with their sizes, oldest first.
    pub(super) fn record(&mut self, topic: &SmolStr, records: &[(Offset, usize)], page_bytes: usize) {
        let mut ends = Vec::new();
        let mut bytes = 0;
        for (offset, size) in records {
            if bytes >= page_bytes {
                bytes = 0;
            }
            bytes += size;
            ends.extend((bytes >= page_bytes).then_some(*offset));
        }
        if ends.len() < 2 {
            return;
        }
        let known = self.0.iter().position(|(known, _)| known == topic).and_then(|at| self.0.remove(at));
        let mut offsets = known.map(|(_, offsets)| offsets).unwrap_or_default();
        if offsets.len() + ends.len() > WAYPOINTS_MAX {
            offsets.clear();
        }
        offsets.extend(ends);
        self.0.push_back((topic.clone(), offsets));
        while self.0.len() > TOPICS_MAX
            || self.0.iter().map(|(_, it)| it.len()).sum::<usize>() > WAYPOINTS_MAX
        {
            self.0.pop_front();
        }
    }
}
