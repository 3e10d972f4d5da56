//! Counts the messages that a stored session or a lane of a group has not read.

use super::{OpenQuery, Queries};
use crate::commands::lag::{LaneCursor, PartLag};
use crate::log::pages::PageRead;
use crate::services::Services;
use crate::subscription::{OwnReader, Unavailable};
use crate::turn::wake::Wake;
use crate::turn::work;
use multibeam_model::Time;
use multibeam_model::log_name::TopicLogName;
use multibeam_model::page::{Page, PageRequest};
use multibeam_wire::{Offset, Position, TopicFilter};
use std::collections::BTreeMap;
use std::time::Duration;

/// The pages that a query may read beside the first one of each cursor. What they do not reach is estimated.
const FURTHER_PAGES_MAX: u32 = 64;

/// So many messages of one topic are counted in one step. More are read by pages.
const COUNTED_IN_LOG_MAX: u64 = 1 << 16;

/// A query reads no page after this time, so that a slow disk does not make its node count as silent.
const READING_MAX: Duration = Duration::from_millis(500);

/// The state of a query that counts.
#[derive(Debug, Default)]
pub(super) struct UnreadCount {
    /// By the index of the cursor.
    pub(super) lags: BTreeMap<u32, PartLag>,
    present: Option<Count>,
    further_pages: u32,
    began_at: Option<Time>,
    /// It can't go on while the store reads a page for any query.
    awaits_store: bool,
    page: Option<Result<Box<Page>, Unavailable>>,
}

/// How far the count after one cursor has come.
#[derive(Debug)]
struct Count {
    name: TopicLogName,
    messages: u64,
    to: Position,
    end: Position,
    has_read: bool,
}

impl UnreadCount {
    /// Takes the page that the store has read, unless it comes too late for its cursor.
    pub(super) fn handle_page(&mut self, page: Result<Box<Page>, Unavailable>) {
        self.page = self.awaits_store.then_some(page);
    }

    pub(super) fn wake(&self, is_store_reading: bool) -> Wake {
        let deadline = self.began_at.map(|at| at + READING_MAX);
        if self.awaits_store && is_store_reading { Wake::at(deadline) } else { Wake::Now }
    }
}

impl Count {
    fn add<E>(&mut self, page: &Page<E>, has_expired: impl Fn(&E) -> bool) {
        self.messages += page.messages.iter().filter(|(_, message)| !has_expired(message)).count() as u64;
        self.to.offset = page.to;
        self.has_read = true;
    }

    fn request(&self) -> PageRequest {
        PageRequest::new(self.name.clone(), self.to, None)
    }
}

impl Queries<'_> {
    /// Continues to count the messages after the cursors with the indexes below `query.unchecked`. Returns
    /// whether that is complete. Cursors in partitions that this shard does not lead get no result.
    pub(super) fn count_unread(
        &mut self,
        cursor: impl Fn(usize) -> LaneCursor,
        query: &mut OpenQuery,
    ) -> bool {
        let work_max = self.shard.turn.end_of_share();
        let now = self.shard.turn.now;
        let unread = &mut query.unread;
        let is_late = now >= *unread.began_at.get_or_insert(now) + READING_MAX;
        unread.awaits_store = false;
        while self.shard.turn.work < work_max
            && let Some(index) = query.unchecked.checked_sub(1)
        {
            self.shard.turn.work += work::MATCH;
            let Some(mut count) = unread.present.take().or_else(|| self.begin_count(cursor(index as usize)))
            else {
                query.unchecked = index;
                continue;
            };
            let page = unread.page.take();
            if let Some(Ok(page)) = &page {
                count.add(page, |entry| entry.expires_at().is_some_and(|at| at <= now));
            }
            let classes = &self.shard.turn.config.classes;
            let may_read = !is_late
                && !matches!(page, Some(Err(Unavailable)))
                && classes.contains(count.name.partition)
                && (!count.has_read || unread.further_pages < FURTHER_PAGES_MAX);
            if count.to >= count.end || !may_read {
                // Each offset that was not examined may be a message for the cursor.
                unread.lags.insert(index, PartLag::new(count.messages, count.to, count.end));
                query.unchecked = index;
                continue;
            }
            if self.shard.turn.is_on_disk(count.name.partition.class) {
                if self.state.reading_for.is_none() {
                    self.state.reading_for = Some(query.id);
                    unread.further_pages += u32::from(count.has_read);
                    self.shard.subscriptions().request_own_page(OwnReader::Query, count.request());
                }
                unread.awaits_store = true;
                unread.present = Some(count);
                return false;
            }
            let Services { logs, turn, .. } = &mut self.shard;
            let PageRead { page, examined } =
                logs.find_page(&count.request(), count.end.offset, turn.config.scan_step);
            turn.work += work::MATCH * (examined + page.messages.len()) as u64;
            unread.further_pages += u32::from(count.has_read);
            count.add(&page, |(slot, index)| {
                logs[*slot].entry(*index).is_some_and(|entry| entry.expired(now))
            });
            unread.present = Some(count);
        }
        query.unchecked == 0
    }

    /// `None` unless this shard leads the partition and the cursor is valid.
    fn begin_count(&mut self, LaneCursor { text, lane, position }: LaneCursor) -> Option<Count> {
        let Services { logs, turn, partitions, .. } = &mut self.shard;
        let partition = lane.partition;
        let leads = turn.routes().leader(partition) == Some(turn.routes().own.node);
        // The cursor may come from another node.
        if !leads || !turn.config.classes.contains(partition) || TopicFilter::check(&text).is_err() {
            return None;
        }
        let end = partitions.newest_message(partition, turn)?;
        // A position of an earlier generation moves to the present one, as far as both have the same
        // messages.
        let position = turn.routes().continued(partition, position);
        // The count begins at the cursor, but not outside of the present generation of the partition.
        let to = end.min(position).max(Position { offset: Offset(0), ..end });
        let log = logs.find_topic(&text).map(|slot| &logs[slot]);
        let log = log.filter(|log| log.partition == partition && lane.lane.is_whole());
        let mut count =
            Count { name: TopicLogName::of_lane(text, lane), messages: 0, to, end, has_read: false };
        // The log of a topic has the exact count, unless some of its messages after the cursor are only on
        // disk.
        if let Some(log) = log.filter(|log| !turn.is_on_disk(partition.class) || log.first_prev() <= to)
            && let unread = (log.index_after(to)..log.next_index())
            && unread.end - unread.start <= COUNTED_IN_LOG_MAX
        {
            turn.work += (unread.end - unread.start) / 4;
            let entries = unread.filter_map(|index| log.entry(index));
            count.messages = entries.filter(|entry| !entry.expired(turn.now)).count() as u64;
            count.to = end;
        }
        Some(count)
    }
}
