//! The topics of a shard with their subscribers and retained messages, for the console.

use super::{INTERNAL_PREFIX, OpenQuery, Queries};
use crate::commands::topics::{TOPICS_LISTED_MAX, TopicList, TopicOrder, TopicRow};
use crate::log::topic_log::{Source, TopicLog};
use crate::turn::work;
use multibeam_model::Time;
use multibeam_model::class::{ClassSet, Lane, PartitionId};
use multibeam_model::log_name::TopicLogName;
use multibeam_wire::TopicFilter;
use smol_str::SmolStr;

/// A search collects this many rows before it drops the smaller ones.
const COLLECTED_MAX: usize = 4 * TOPICS_LISTED_MAX;

impl Queries<'_> {
    /// Continues the search for the largest topics and filters that begin with `prefix`. Returns whether it
    /// is complete.
    pub(super) fn find_largest_topics(
        &mut self,
        prefix: &str,
        order: TopicOrder,
        query: &mut OpenQuery,
        now: Time,
    ) -> bool {
        let work_max = self.shard.turn.end_of_share();
        while self.shard.turn.work < work_max
            && let Some(slot) = query.unchecked.checked_sub(1)
        {
            query.unchecked = slot;
            self.shard.turn.work += work::MATCH;
            // During a split, a topic has logs in two partitions.
            let log = self.shard.logs.at(slot).filter(|log| self.shard.logs.is_present(log));
            let Some(log) = log.filter(|log| is_asked_for(&log.text, prefix)) else {
                continue;
            };
            self.shard.turn.work += work::LOG;
            // A filter has a log in each of its partitions, all with the same subscribers, so only one is
            // listed.
            if !log.filter
                || first_partition(&self.shard.turn.config.classes, &log.text) == Some(log.partition)
            {
                query.topics.rows.extend(row_of(log, now));
            }
            // Dropping the small rows in batches bounds the memory without a sort for each row.
            if query.topics.rows.len() == COLLECTED_MAX {
                query.topics.keep_largest(order);
            }
        }
        if query.unchecked == 0 {
            query.topics.keep_largest(order);
        }
        query.unchecked == 0
    }

    /// The rows for these topics and filters, as far as this shard has subscribers or messages for them.
    /// Invalid names and those beyond [`TOPICS_LISTED_MAX`] are left out.
    pub(super) fn look_up_topics(&mut self, names: &[SmolStr], now: Time) -> TopicList {
        let classes = &self.shard.turn.config.classes;
        let logs = &self.shard.logs;
        let names = &names[..names.len().min(TOPICS_LISTED_MAX)];
        let mut list = TopicList::default();
        for name in names.iter().filter_map(|text| log_name(classes, text)) {
            list.rows.extend(logs.find_both(&name).filter_map(|slot| row_of(&logs[slot], now)));
        }
        self.shard.turn.work += work::LOG * names.len() as u64;
        list.keep_largest(TopicOrder::default());
        list
    }
}

/// Names that begin with `$` are listed only for a prefix that does too. Presence has a topic for each user
/// in each room, and those would crowd out the topics of the application.
fn is_asked_for(name: &str, prefix: &str) -> bool {
    name.starts_with(prefix) && name.starts_with('$') == prefix.starts_with('$')
}

/// A subscriber of a filter is in one log for each partition, and is counted in the first.
fn first_partition(classes: &ClassSet, filter: &str) -> Option<PartitionId> {
    classes.partitions_of_filter(filter).next()
}

/// `None` if the text, which may come from another node, is neither a topic nor a filter.
fn log_name(classes: &ClassSet, text: &SmolStr) -> Option<TopicLogName> {
    TopicFilter::check(text).ok()?;
    let filter = TopicFilter::has_wildcard(text);
    let partition = if filter { first_partition(classes, text)? } else { classes.partition_of(text) };
    Some(TopicLogName { text: text.clone(), partition, filter, lane: Lane::WHOLE })
}

/// `None` for an internal topic, and for a log with neither subscribers nor retained messages.
fn row_of(log: &TopicLog, now: Time) -> Option<TopicRow> {
    let mut row =
        TopicRow { name: log.text.clone(), subscribers: log.subscribers.len() as u64, ..TopicRow::default() };
    // Other logs only have copies of the latest messages.
    if log.source == Source::Replica && !log.filter && log.len() > 0 {
        row.messages = log.len() as u64;
        row.bytes = log.memory() as u64;
        row.newest_age_ms = log.entry(log.next_index() - 1).map(|entry| entry.ingress.age_ms(now));
    }
    (row.subscribers + row.messages > 0 && !log.text.starts_with(INTERNAL_PREFIX)).then_some(row)
}
