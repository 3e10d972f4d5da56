//! Searches the blocks of a replica by the times of their records.
//!
//! Times do not decrease along a log, except after messages that a wrong clock has dated far ahead. Such a
//! message counts as being as old as the first later one that is not.

use super::block::Record;
use super::reader::{Reader, Source};
use multibeam_model::entry::WRONG_LEAD_MS;
use multibeam_wire::Offset;

/// How the records of a block compare with a time. Those that a wrong clock has dated ahead are left out.
#[derive(Clone, Copy)]
struct Comparison {
    /// The range of the block, which includes any empty ones before it.
    from: Offset,
    to: Offset,
    last_older: Option<Offset>,
    has_younger: bool,
}

impl Comparison {
    const fn has_time(self) -> bool {
        self.last_older.is_some() || self.has_younger
    }
}

impl<S: Source> Reader<'_, S> {
    /// The highest offset in a range up to which all messages are known to be older than a time. This is a
    /// binary search.
    pub(super) fn last_before(
        &mut self,
        time_ms: u64,
        after: Offset,
        to: Offset,
    ) -> Result<Offset, S::Error> {
        // Records that a compaction has removed for their age can't be read any more, but the last of them
        // gives a lower bound.
        let (aged_to, aged_ms) = self.source.with_log(|log| log.header.compactions.aged)?;
        let mut low = if aged_ms < time_ms { aged_to.clamp(after, to) } else { after };
        let mut high = to;
        while low < high {
            let block = self.compare_from(time_ms, middle(low, high), high)?;
            let Some(older) = block.last_older else {
                // Nothing in this block is older, so the boundary is before it.
                high = block.from;
                continue;
            };
            low = low.max(older);
            // The boundary is within this block, or nothing is left to search after it.
            if block.has_younger || block.to >= high {
                break;
            }
            // The offsets between this record and the end of its block have no records, and their times are
            // unknown.
            let later = self.last_before(time_ms, block.to, high)?;
            return Ok(if later > block.to { later } else { low });
        }
        Ok(low)
    }

    /// Compares the block at an offset with a time. If all its records are dated ahead, the first block after
    /// them stands in for it. They may fill many blocks, so that is a binary search too.
    fn compare_from(&mut self, time_ms: u64, at: Offset, end: Offset) -> Result<Comparison, S::Error> {
        let first = self.compare(time_ms, at, end)?;
        let mut found = first;
        let mut low = first.to;
        let mut high = end;
        while !first.has_time() && low < high {
            let block = self.compare(time_ms, middle(low, high), high)?;
            if block.has_time() {
                found = block;
                high = block.from;
            } else {
                low = block.to;
            }
        }
        Ok(Comparison { from: first.from, ..found })
    }

    /// Compares the records up to `end` of the block at an offset with a time.
    fn compare(&mut self, time_ms: u64, at: Offset, end: Offset) -> Result<Comparison, S::Error> {
        let mut block = self.source.block(at)?;
        let from = block.from;
        // A block without records has no time to compare, so the next one with records stands in for it.
        while block.bytes() == 0 && block.to < end {
            block = self.source.block(Offset(block.to.0 + 1))?;
        }
        let is_older = |record: &Record<'_>| record.time_ms < time_ms;
        let latest_ms = self.retention_clock_ms.saturating_add(WRONG_LEAD_MS);
        let records = || block.records().filter(|record| record.offset <= end);
        Ok(Comparison {
            from,
            to: block.to,
            last_older: records().filter(is_older).last().map(|record| record.offset),
            has_younger: records().any(|record| !is_older(&record) && record.time_ms <= latest_ms),
        })
    }
}

/// An offset in the middle of `low + 1..=high`.
const fn middle(low: Offset, high: Offset) -> Offset {
    Offset(low.0 + (high.0 - low.0).div_ceil(2))
}
