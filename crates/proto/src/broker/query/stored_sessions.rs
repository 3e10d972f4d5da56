//! The persistent sessions of MQTT whose records are in the partitions that this shard leads, and the
//! messages that sessions have not read.

use super::{INTERNAL_PREFIX, OpenQuery, Queries};
use crate::broker::base::routes::Routes;
use crate::broker::base::work;
use crate::broker::log::pages::PageRead;
use crate::broker::log::values::{Value, Values};
use crate::broker::log::{PageRequest, TopicLogName};
use crate::broker::mail::lag::PartLag;
use crate::broker::mail::sessions::{SessionList, StoredCursor, StoredSessionRow};
use crate::broker::services::Services;
use crate::class::{Lane, PartitionId};
use crate::time::Time;
use multibeam_wire::{Offset, Position, TopicFilter};
use smol_str::SmolStr;

/// Describes a last value if it is a stored session, and if the closure accepts its name and its id. Only
/// MQTT knows the format.
pub(super) type ListSession =
    fn(&Value, &Values, &Routes, Time, &mut dyn FnMut(&str, &str) -> bool) -> Option<StoredSessionRow>;

/// A search through the last values of a shard.
#[derive(Debug, Default)]
pub(super) struct SessionSearch {
    pub(super) list: SessionList,
    /// The partition and the topic of the last value that was examined.
    examined_to: (PartitionId, SmolStr),
}

impl Queries<'_> {
    /// Continues the search for sessions. Returns whether it is complete.
    ///
    /// It works for one share of the turn. A session matches if its name begins with `prefix` and sorts after
    /// `after`, where the previous page has ended, or if `prefix` is its id. All matches are counted, also
    /// those for which the list has no space.
    pub(super) fn find_stored_sessions(
        &mut self,
        prefix: &str,
        after: &str,
        search: &mut SessionSearch,
    ) -> bool {
        let Services { logs, turn, .. } = &mut self.shard;
        let work_max = turn.end_of_share();
        let (first, examined) = search.examined_to.clone();
        for (partition, value) in logs.values.with_prefix(INTERNAL_PREFIX, first, &examined) {
            turn.work += work::FRAME + work::of_bytes(value.body().len());
            let routes = turn.routes();
            let mut is_wanted = |name: &str, id: &str| {
                let is_match = (name.starts_with(prefix) && name > after) || id == prefix;
                search.list.count += u64::from(is_match);
                is_match && search.list.has_room_for(name)
            };
            if routes.leader(partition) == Some(routes.own.node)
                && let Some(row) = (self.list_session)(value, &logs.values, routes, turn.now, &mut is_wanted)
            {
                search.list.insert(row);
                turn.work += work::LOG + work::of_parsed(value.body().len());
            }
            if turn.work >= work_max {
                search.examined_to = (partition, value.topic().into());
                return false;
            }
        }
        true
    }

    /// Continues to count the messages after the cursors. Returns whether that is complete.
    ///
    /// The results go to `query.unread`, by the index of their cursor. Cursors in partitions that this shard
    /// does not lead get none.
    pub(super) fn count_unread(&mut self, cursors: &[StoredCursor], query: &mut OpenQuery) -> bool {
        let work_max = self.shard.turn.end_of_share();
        while self.shard.turn.work < work_max
            && let Some(index) = query.unchecked.checked_sub(1)
        {
            query.unchecked = index;
            self.shard.turn.work += work::MATCH;
            query.unread.extend(self.unread_after(&cursors[index as usize]).map(|lag| (index, lag)));
        }
        query.unchecked == 0
    }

    /// The number of messages of a topic or filter after a stored cursor. `None` unless this shard leads the
    /// partition and the cursor is valid. The result is an upper bound if the messages are on disk, or take
    /// long to find.
    fn unread_after(&mut self, StoredCursor { text, partition, position }: &StoredCursor) -> Option<PartLag> {
        let Services { logs, turn, partitions, .. } = &mut self.shard;
        let leads = turn.routes().leader(*partition) == Some(turn.routes().own.node);
        // The cursor may come from another node.
        if !leads || !turn.config.classes.contains(*partition) || TopicFilter::check(text).is_err() {
            return None;
        }
        let end = partitions.newest_message(*partition, turn)?;
        // A position of an earlier generation moves to the present one, as far as both have the same
        // messages.
        let position = turn.routes().continued(*partition, *position);
        // The count begins at the cursor, but not outside of the present generation of the partition.
        let mut counted_to = end.min(position).max(Position { offset: Offset(0), ..end });
        let mut counted = 0;
        let filter = TopicFilter::has_wildcard(text);
        let name = TopicLogName { text: text.clone(), partition: *partition, filter, lane: Lane::WHOLE };
        let log = logs.find_topic(text).map(|slot| &logs[slot]).filter(|log| log.partition == *partition);
        let is_in_memory = !turn.is_on_disk(partition.class);
        // The log of a topic has the exact count, unless some of its messages after the cursor are only on
        // disk.
        if let Some(log) = log.filter(|log| is_in_memory || log.first_prev() <= counted_to) {
            counted = log.next_index() - log.index_after(counted_to);
            counted_to = end;
        } else if is_in_memory && counted_to < end {
            let request = PageRequest::new(name, counted_to, None);
            // A filter with many topics has no pages while nobody reads it, so it gets only the upper bound.
            if let Some(PageRead { page, examined }) =
                logs.read_page(&request, end.offset, turn.config.scan_step, turn.now)
            {
                turn.work += work::MATCH * examined as u64;
                counted = page.messages.len() as u64;
                counted_to.offset = page.to;
            }
        }
        // Each offset that was not examined may be a message for the cursor.
        Some(PartLag::new(counted, counted_to, end))
    }
}
