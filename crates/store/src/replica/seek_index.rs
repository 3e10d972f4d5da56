//! [`SeekIndex`]: where the pages of a topic's backlog end.
//!
//! Each record names only the one before it in its topic. The first page of a backlog therefore has to follow
//! all its records back from the index entry. It leaves a seek point for each later page, so that reading the
//! backlog takes linear time. Seek points are only a cache.

use multibeam_wire::Offset;
use smol_str::SmolStr;
use std::collections::{BTreeSet, VecDeque};

/// The topics of a replica that have seek points. A filter follows up to half as many.
const TOPICS_MAX: usize = 32;

/// The seek points of a replica, which is enough for backlogs of 256 MiB with the default size of pages.
const SEEK_POINTS_MAX: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct SeekIndex {
    /// Offsets of records of the topics that were read last, oldest topic first.
    topics: VecDeque<(SmolStr, BTreeSet<Offset>)>,
}

impl SeekIndex {
    /// The first seek point of a topic after an offset.
    pub(super) fn next(&self, topic: &str, after: Offset) -> Option<Offset> {
        let (_, offsets) = self.topics.iter().find(|(name, _)| name == topic)?;
        offsets.range(Offset(after.0 + 1)..).next().copied()
    }

    /// Records the ends of the pages in consecutive records of a topic, which are given with their sizes,
    /// oldest first.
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
        // A backlog of less than two pages is cheap to follow again, so it must not displace the seek points
        // of a long one.
        if ends.len() < 2 {
            return;
        }
        // The topic moves to the back, so that it is the last one to be dropped.
        let index = self.topics.iter().position(|(name, _)| name == topic);
        let earlier = index.and_then(|index| self.topics.remove(index));
        let mut offsets = earlier.map(|(_, offsets)| offsets).unwrap_or_default();
        if offsets.len() + ends.len() > SEEK_POINTS_MAX {
            offsets.clear();
        }
        offsets.extend(ends);
        self.topics.push_back((topic.clone(), offsets));
        while self.topics.len() > TOPICS_MAX
            || self.topics.iter().map(|(_, offsets)| offsets.len()).sum::<usize>() > SEEK_POINTS_MAX
        {
            self.topics.pop_front();
        }
    }
}
