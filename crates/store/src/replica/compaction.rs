//! Compaction: removes the records that are no longer retained, and so frees their space.
//!
//! A compaction goes through the blocks from the oldest on, a few at a time. One for age ends at the first
//! message that is young enough. A complete one runs when about half of the records have been displaced by
//! newer ones and may no longer be young, when about half have outlived their time to live, and once a week
//! to find damaged blocks. One also runs after a change of the classes has moved topics away, and after a
//! repair that could not derive the totals of its records. A store that is short of space compacts sooner,
//! see [`super::shortening`].
//!
//! What is retained follows from the trims, which the leader appends to the log. A record that later messages
//! of its topic have pushed beyond the limits stays as surplus while it is young, that is, within the time of
//! a burst.
//!
//! A block that replaces a damaged one may be marked as incomplete, because it may lack messages.

use super::archive::{FetchedHeads, with_heads};
use super::block::{Block, Blocks, Record};
use super::expiry::Expiring;
use super::reader::{BLOCK_OVERHEAD, LOOKUP_BYTES, Source};
use super::repair::with_missing_totals;
use super::stored_log::{Removal, StoredLog};
use multibeam_model::class::{BURST_BYTES_MAX, GROUP_KEY_PREFIX, Residence, is_internal, is_session_record};
use multibeam_model::entry::WRONG_LEAD_MS;
use multibeam_wire::Offset;
use std::sync::Arc;
use std::time::Duration;

/// A compaction for age waits until the oldest record is this part of the age overdue, so that it has
/// something to do.
pub(super) const AGE_SLACK_PART: u32 = 16;

/// A compaction for few expired records waits for this long after the last complete one.
const EXPIRY_INTERVAL: Duration = Duration::from_mins(1);

/// Obsolete records are kept for one day, so that subscribers and other nodes see them.
const OBSOLETE_AFTER_MS: u64 = 86_400_000;

/// Sizes and times of compactions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CompactionLimits {
    pub block_bytes: usize,
    /// Bytes of blocks that one step reads. It keeps at most half as many in new blocks.
    pub step_bytes: usize,
    /// Displaced records are left alone while they take less than this.
    pub displaced_bytes_min: u64,
    /// All blocks are read at least this often.
    pub check_interval: Duration,
    /// The same while there are purged messages to remove.
    pub purge_interval: Duration,
}

/// A compaction in progress.
#[derive(Clone, Copy, Debug)]
pub(super) struct Compaction {
    /// The blocks up to here are done.
    reached: Offset,
    /// It goes on at least up to here, where the messages that were too old at its beginning end.
    aged_to: Offset,
    /// Set for a complete compaction: the last offset that was flushed when it began.
    complete_to: Option<Offset>,
    /// The time of the first record that it has left.
    oldest_ms: Option<u64>,
    /// Set if it drops all that has moved away up to this version of the classes.
    moved_version: Option<u32>,
}

/// The block that a compaction has reached.
struct NextBlock {
    block: Arc<Block>,
    /// The stored block lacks some totals, and this is a copy with those that could be derived.
    is_copy: bool,
}

impl Compaction {
    /// Reads the next block. A complete compaction also derives the totals that are still unknown.
    fn next_block<S: Source>(&self, source: &mut S) -> Result<NextBlock, S::Error> {
        let block = source.block(Offset(self.reached.0 + 1))?;
        if self.complete_to.is_some() && block.records().any(|record| record.lacks_totals()) {
            return Ok(NextBlock { block: Arc::new(with_missing_totals(source, &block)?), is_copy: true });
        }
        Ok(NextBlock { block, is_copy: false })
    }
}

/// Blocks that replace others. It has to be stored together with the next flush of its replica, which has the
/// new log start offsets.
#[derive(Debug, Default)]
pub struct Rewrite {
    /// The last offset of each block to remove. That is done first.
    pub removed: Vec<Offset>,
    pub blocks: Vec<Arc<Block>>,
}

/// Whether a record only says that something has ended long ago: the marker of a purge, or the deleted or
/// expired state of a consumer group or an MQTT session. In a class without an age limit, such records would
/// keep their topics for ever.
fn is_obsolete(record: &Record<'_>, wall_ms: u64) -> bool {
    // Records are only read as last values. Clients with random ids leave one behind with each connection,
    // and a group many.
    let is_record = is_session_record(record.topic)
        || (record.topic.starts_with(GROUP_KEY_PREFIX) && record.body.is_empty());
    let earlier_ms = if is_record { wall_ms } else { wall_ms.saturating_sub(OBSOLETE_AFTER_MS) };
    let is_over = || record.body.is_empty() || record.has_expired(earlier_ms);
    record.time_ms < earlier_ms && (record.properties.is_purge() || (is_internal(record.topic) && is_over()))
}

impl StoredLog {
    /// Whether a compaction is in progress.
    #[must_use]
    pub const fn is_compacting(&self) -> bool {
        self.compaction.is_some()
    }

    /// Makes sure that a complete compaction soon reads the offsets `from + 1..=to`, also after a restart.
    pub(super) fn request_compaction_of(&mut self, from: Offset, to: Offset) {
        // A complete compaction continues if these offsets are still ahead of it, so that it does not restart
        // for each damaged block. Any other compaction is cancelled, because its end would clear the request.
        let gets_there = |compaction: &Compaction| {
            compaction.reached <= from && compaction.complete_to.is_some_and(|end| end >= to)
        };
        self.compaction = self.compaction.filter(gets_there);
        self.header.compactions.is_unfinished = true;
    }

    /// Begins a compaction if one is due at the time `wall_ms`. Returns whether one is in progress.
    ///
    /// The time only decides when a compaction pays. Which messages it removes follows from the trims.
    pub fn begin_compaction_if_due(&mut self, wall_ms: u64, limits: &CompactionLimits) -> bool {
        let flushed_to = self.unflushed.start();
        let moved_version = self.droppable_version();
        let trim = self.header.trims.present;
        // A replica whose disk is too full to catch up applies its leader's latest trim early, to free space.
        let class_limits = self.header.early_trim.unwrap_or(trim).limits;
        let retention = class_limits.retention;
        let part = self.gauge.worthwhile_part();
        let compactions = &mut self.header.compactions;
        if self.compaction.is_some() {
            return true;
        }
        // Compactions only rewrite blocks that are in the file.
        if flushed_to == Offset(0) {
            return false;
        }
        // A new replica has nothing to check, so its first interval begins now.
        let (checked_ms, applied_limits) = *compactions.complete.get_or_insert((wall_ms, class_limits));
        let interval =
            if compactions.purged_to.is_some() { limits.purge_interval } else { limits.check_interval };
        let since_checked = Duration::from_millis(wall_ms.saturating_sub(checked_ms));
        // Displaced records stay while they are young, unless their topic has more than a burst may have.
        let may_remove_displaced = retention.burst.is_zero()
            || (since_checked >= retention.burst * 2 / part && trim.burst_to > compactions.burst_to)
            || compactions.displaced_bytes >= compactions.surplus_bytes.max(BURST_BYTES_MAX.into());
        let displaced_bytes = compactions.displaced_bytes + compactions.surplus_bytes;
        let expired_bytes = self.header.expiring.expired_bytes(wall_ms.min(trim.time_ms));
        let have_expired = expired_bytes > compactions.bytes / 2
            && (expired_bytes >= limits.displaced_bytes_min || since_checked >= EXPIRY_INTERVAL);
        // A complete compaction reads all blocks, so for the sake of space it waits until it can free about
        // half of them.
        let is_complete = have_expired
            || compactions.is_unfinished
            || moved_version.is_some()
            || (may_remove_displaced
                && displaced_bytes >= limits.displaced_bytes_min.max(compactions.bytes / u64::from(part)))
            || self.gauge.is_measure_due
            || class_limits != applied_limits
            || since_checked >= interval;
        // A compaction for age is cheap, because it only reads the oldest blocks.
        let aged_to = trim.aged_to.min(flushed_to);
        let overdue_ms = retention.age.map_or(0, |age| (age + age / AGE_SLACK_PART).as_millis() as u64);
        let is_overdue = |time_ms: u64| time_ms.saturating_add(overdue_ms) <= wall_ms.max(trim.time_ms);
        let has_aged = aged_to > compactions.aged_to && compactions.oldest_ms.is_some_and(is_overdue);
        if is_complete {
            compactions.complete = Some((wall_ms, class_limits));
            self.gauge.begin_measure(trim.limits);
            compactions.burst_to = trim.burst_to;
            // The estimates are reset here, so after a restart only this flag shows that work is left.
            compactions.is_unfinished = true;
            compactions.displaced_bytes = 0;
            compactions.surplus_bytes = 0;
            // The compaction counts the flushed records again.
            self.header.expiring = Expiring::default();
            for block in self.unflushed.sealed.iter().map(Arc::as_ref).chain([&self.unflushed.open]) {
                block.records().for_each(|record| self.header.expiring.add(&record));
            }
            // Purged messages that are not flushed yet are left for the next compaction.
            compactions.purged_to.take_if(|to| *to <= flushed_to);
        }
        let compaction = Compaction {
            reached: Offset(0),
            aged_to,
            complete_to: is_complete.then_some(flushed_to),
            oldest_ms: None,
            moved_version,
        };
        self.compaction = (is_complete || has_aged).then_some(compaction);
        self.compaction.is_some()
    }

    /// Decides for each record of a block whether it stays. For the others, it raises the log start offset of
    /// their topic, and frees the share of their user. It also counts the remaining records for the estimates
    /// of a complete compaction. `fetched` has the archived index entries of its topics. Ages are measured at
    /// `retention_clock_ms`, and removals are dated with `wall_ms`.
    fn remove_unretained(
        &mut self,
        block: &Block,
        fetched: &FetchedHeads,
        retention_clock_ms: u64,
        wall_ms: u64,
    ) -> Vec<bool> {
        // The rule is taken under the same lock as the index entries, because the limits may be raised during
        // a compaction.
        let rule = self.rule();
        let passed_ms = retention_clock_ms.min(rule.trims.present.time_ms);
        let mut stays = Vec::new();
        for record in block.records() {
            let head = self.head(record.topic, fetched);
            let head = head.as_ref();
            let residence = self.residents.residence(record.topic);
            if residence == Residence::Moved {
                self.drop_moved(&record, head);
                stays.push(false);
                continue;
            }
            // The index entry counts only committed messages. One in the tail displaces nothing, because a
            // later leader may still discard it (D17). A topic without an index entry retains nothing.
            let is_retained = residence == Residence::Here
                && head.is_some_and(|head| rule.retains(head, &record))
                && !is_obsolete(&record, retention_clock_ms);
            // Readers follow a topic from record to record, so only its first one can be removed.
            let is_expired = is_retained
                && record.has_expired(passed_ms)
                && head.is_some_and(|head| record.prev <= head.start)
                && !is_internal(record.topic);
            let is_retained = is_retained && !is_expired;
            if !is_retained {
                let user = self.cell_key.cells(record.properties.user());
                self.header.bytes_by_user.subtract(user, record.share_bytes());
            }
            if !is_retained && let Some(head) = head.filter(|head| record.offset > head.start) {
                // The index entry may be archived, and only one in memory can be changed.
                self.load_head(record.topic, head.clone());
                let is_spent = record.run.is_some() && record.offset <= rule.spent_to();
                let removal = if is_expired || is_spent { Removal::Expired } else { Removal::Evicted };
                self.raise_start(record.topic, record.offset, wall_ms, removal);
            }
            let is_complete = self.compaction.is_some_and(|compaction| compaction.complete_to.is_some());
            if is_complete && is_retained && !record.has_expired(passed_ms) {
                self.header.expiring.add(&record);
            }
            if is_complete && is_retained && head.is_some_and(|head| !rule.fits(head, &record)) {
                self.header.compactions.surplus_bytes += record.share_bytes();
            }
            if let Some(head) = head.filter(|_| is_complete && is_retained) {
                self.gauge.measure(&rule, head, &record);
            }
            // A search by time can no longer read the times of these records, so the last one is remembered.
            if record.offset <= rule.trims.present.aged_to {
                self.header.compactions.aged =
                    (record.offset, record.time_ms).max(self.header.compactions.aged);
            }
            stays.push(is_retained);
        }
        stays
    }
}

/// Does the next step of the compaction that [`StoredLog::begin_compaction_if_due`] has begun, and adds its
/// result to `rewrite`. `retention_clock_ms` is the present time `wall_ms`, as far as the store believes it.
///
/// # Errors
/// Those of the source. The blocks before the one that could not be read are done, and the next step begins
/// with that one.
pub fn compact<S: Source>(
    source: &mut S,
    retention_clock_ms: u64,
    wall_ms: u64,
    limits: &CompactionLimits,
    rewrite: &mut Rewrite,
) -> Result<(), S::Error> {
    let (compaction, flushed_to) = source.with_log(|log| (log.compaction, log.unflushed.start()))?;
    let Some(mut compaction) = compaction else { return Ok(()) };
    let end = compaction.complete_to.unwrap_or(flushed_to);
    let is_done = |compaction: &Compaction| {
        // A compaction for age goes on to the first record that stays, whose time tells when the next one is
        // due.
        let has_passed_old = compaction.reached >= compaction.aged_to && compaction.oldest_ms.is_some();
        compaction.reached >= end || (compaction.complete_to.is_none() && has_passed_old)
    };
    let mut kept = Blocks::new(compaction.reached, limits.block_bytes);
    let mut read_bytes = 0;
    let mut kept_bytes = 0;
    let mut freed_bytes = 0;
    let mut result = Ok(());
    while !is_done(&compaction) && read_bytes.max(2 * kept_bytes) < limits.step_bytes {
        let NextBlock { block, is_copy } = match compaction.next_block(source) {
            Ok(next) => next,
            Err(error) => {
                // The index entries already reflect the earlier blocks of this step, so their result is still
                // stored below.
                result = Err(error);
                break;
            }
        };
        let stays = with_heads(source, block.records().map(|record| record.topic), |log, fetched| {
            read_bytes += LOOKUP_BYTES * fetched.len();
            log.remove_unretained(&block, fetched, retention_clock_ms, wall_ms)
        })?;
        let records = block.records().zip(&stays).filter_map(|(record, stays)| stays.then_some(record));
        // A record from a clock that was ahead does not end a compaction for age. It goes once a later one is
        // too old.
        let mut times = records.clone().map(|record| record.time_ms);
        compaction.oldest_ms =
            compaction.oldest_ms.or_else(|| times.find(|ms| *ms <= wall_ms + WRONG_LEAD_MS));
        compaction.reached = block.to;
        read_bytes += BLOCK_OVERHEAD + block.bytes();
        // A block that is less than half full is rewritten even if all its records stay, to merge it with its
        // neighbours. An incomplete block is never merged.
        let is_unchanged = !is_copy
            && !stays.contains(&false)
            && (block.is_incomplete || block.bytes() >= limits.block_bytes / 2);
        if is_unchanged {
            kept.seal();
            // The ranges of blocks must not overlap, so the next new one begins after the block that stays.
            kept.open = Block::at(block.to);
            continue;
        }
        rewrite.removed.push(block.to);
        freed_bytes += block.bytes();
        if block.is_incomplete {
            // It keeps its range, which tells readers where messages may be missing.
            kept.seal();
            records.for_each(|record| kept.open.push(&record));
            kept.open.to = block.to;
            kept.open.is_incomplete = true;
            kept.seal();
        } else {
            records.for_each(|record| kept_bytes += kept.push(&record));
            kept.open.to = block.to;
        }
        // The next block may need the new totals, and can only read them once they are stored.
        if is_copy {
            break;
        }
    }
    kept.seal();
    let kept_bytes: usize = kept.sealed.iter().map(|block| block.bytes()).sum();
    rewrite.blocks.extend(kept.sealed);
    source.with_log(|log| {
        let header = &mut log.header;
        let is_done = is_done(&compaction);
        header.compactions.bytes =
            (header.compactions.bytes + kept_bytes as u64).saturating_sub(freed_bytes as u64);
        if is_done {
            log.gauge.end_measure(header.compactions.bytes);
            header.compactions.is_unfinished = false;
            header.moved.dropped_version = compaction.moved_version.unwrap_or(header.moved.dropped_version);
            header.compactions.aged_to = compaction.aged_to;
            // If no record has stayed, the oldest one is among the later ones, if there are any.
            header.compactions.oldest_ms =
                compaction.oldest_ms.or((header.commit > compaction.reached).then_some(header.time_ms));
        }
        log.compaction = (!is_done).then_some(compaction);
        if is_done || freed_bytes > 0 {
            log.mark_changed();
        }
    })?;
    result
}
