//! Search for the history of new filters: finds the retained messages that they match.
//!
//! A *pass* compares all topics of the shard with the waiting filters. It runs in small steps, so that many filters, topics or
//! messages do not delay other work. Filters that are opened during a pass, or that exceed its memory limit, wait for the next
//! pass. Messages published meanwhile are added to a filter's log as usual.
//!
//! Every second pass is for *large* filters, which match many messages, so they delay the other filters by one pass at most.
//! Within each kind, clients are served round-robin.

use super::Logs;
use super::filters::FilterIndex;
use crate::broker::base::round_robin::RoundRobin;
use crate::broker::base::{ClientSlot, LogSlot};
use crate::broker::log::topic_log::{MATCH_BYTES, Match, Source, TopicLog};
use crate::ids::TopicLogId;
use multibeam_wire::Offset;
use std::collections::{BTreeMap, VecDeque};

/// Memory limit of a pass, assuming that each filter matches as many messages as it may keep. A pass has at least one filter.
const PASS_BYTES_MAX: usize = 64 << 20;

/// A filter is large if its search examines more messages than this.
const SMALL_MAX: u64 = 1024;

#[derive(Debug, Default)]
pub(super) struct Search {
    /// New filters, each with the last offset of its partition when it was opened. They are queued by client in the next step,
    /// when their clients are known.
    opened: Vec<(TopicLogId, Offset)>,
    /// Filters for the next pass. Any of these queues may contain filters that have been removed.
    waiting: RoundRobin<(TopicLogId, Offset)>,
    /// Large filters for the next pass that takes them.
    large: RoundRobin<(TopicLogId, Offset)>,
    /// Whether this pass, or the last one, is for large filters.
    takes_large: bool,
    /// Filters of this pass by slot.
    pass: BTreeMap<LogSlot, Found>,
    /// Index of the filters of this pass, to find those that match a topic. It may contain removed filters.
    index: FilterIndex,
    /// The next slot to look at.
    next: LogSlot,
    /// The current topic, and the matching filters that have not been given its messages yet.
    topic: TopicLogId,
    matching: Vec<LogSlot>,
}

#[derive(Debug)]
struct Found {
    /// The search ends at this offset. Later messages are added to the filter's log when they are committed.
    last: Offset,
    /// How many messages the search has looked at.
    looked: u64,
    matches: Vec<Match>,
    /// Messages up to here may be missing.
    lost: Offset,
    /// Messages up to this offset are not needed, because enough newer ones were found.
    surplus: Offset,
}

impl Found {
    /// Adds the newest messages of a matching topic. Returns how many it looked at.
    fn add(&mut self, id: TopicLogId, topic_log: &TopicLog, matches_max: usize) -> u64 {
        let end = topic_log.next_index();
        let first = topic_log.first_index().max(end.saturating_sub(matches_max as u64));
        let count = (end - first) as usize;
        if self.matches.len() + count > 2 * matches_max {
            self.keep_newest(matches_max);
        }
        let (length, capacity) = (self.matches.len(), self.matches.capacity());
        if length + count > capacity {
            // Double the capacity, up to the most that can be needed.
            self.matches.reserve_exact((2 * capacity).min(2 * matches_max).max(length + count) - length);
        }
        if topic_log.len() == 0 {
            self.lost = self.lost.max(topic_log.first_prev().offset.min(self.last));
        }
        // The `prev` of the message that was examined last.
        let mut before = None;
        let mut looked = 0;
        // Go from newest to oldest. Once enough matches are found, most topics have no newer message and end the loop at once.
        for index in (first..end).rev() {
            looked += 1;
            let (Some(offset), Some(prev)) = (topic_log.offset(index), topic_log.prev(index)) else { break };
            if offset <= self.last {
                // A replica that was disconnected for a while may also lack messages in the middle of a log.
                self.lose(before.filter(|before| *before != offset));
                if offset <= self.surplus {
                    before = None;
                    break;
                }
                self.matches.push(Match { offset, prev: Offset(0), log: id, index });
            }
            before = Some(prev);
        }
        self.lose(before);
        looked
    }

    /// Records that a message is missing, and possibly earlier ones too.
    fn lose(&mut self, missing: Option<Offset>) {
        self.lost = self.lost.max(missing.unwrap_or_default().min(self.last));
    }

    fn keep_newest(&mut self, matches_max: usize) {
        self.matches.sort_unstable_by_key(|matched| matched.offset);
        let surplus = self.matches.len().saturating_sub(matches_max);
        if let Some(dropped) = self.matches.drain(..surplus).next_back() {
            self.surplus = dropped.offset;
            self.lost = self.lost.max(dropped.offset);
        }
    }
}

impl Logs {
    /// Starts the search for a new filter. `last` is the last message of its partition.
    pub(super) fn search_for(&mut self, slot: LogSlot, last: Offset) {
        self[slot].is_searched = true;
        self.search.opened.push((self.id(slot), last));
    }

    /// Ends the search for a filter, if there is one.
    pub(super) fn stop_search(&mut self, slot: LogSlot) {
        self.search.pass.remove(&slot);
    }

    /// Whether [`Logs::search`] has work.
    pub(crate) fn is_searching(&self) -> bool {
        !self.search.pass.is_empty()
            || !self.search.opened.is_empty()
            || !self.search.waiting.is_empty()
            || !self.search.large.is_empty()
    }

    /// The client whose round-robin share a filter uses. A filter that only other shards read counts as a client of its own,
    /// because those shards schedule their clients themselves.
    fn client_of(&self, filter: LogSlot) -> u32 {
        let subscribers = self.at(filter).map(|topic_log| &topic_log.subscribers);
        subscribers.and_then(|subscribers| subscribers.first()).map_or(1 << 31 | filter, |first| first.client)
    }

    /// Removes a client that has left from the round-robin queues.
    pub(crate) fn remove_client(&mut self, client: ClientSlot) {
        self.search.waiting.remove_client(client);
        self.search.large.remove_client(client);
    }

    /// Continues the search until it has examined `step` topics and messages, but does not stop within a topic log. Appends the
    /// filters whose search is complete to `finished`. Returns the number of topics and messages examined.
    pub(crate) fn search(&mut self, step: u32, finished: &mut Vec<LogSlot>) -> u64 {
        for (id, last) in std::mem::take(&mut self.search.opened) {
            self.search.waiting.push(self.client_of(id.slot), (id, last));
            let table = &self.table;
            self.search.waiting.tidy(|(id, _)| table.used(id.slot) == Some(id.generation));
        }
        if self.search.pass.is_empty() {
            self.search.takes_large =
                !self.search.large.is_empty() && (self.search.waiting.is_empty() || !self.search.takes_large);
            let filters = self.next_pass();
            let search = &mut self.search;
            let waiting = if search.takes_large { &mut search.large } else { &mut search.waiting };
            let next: Vec<_> = std::iter::from_fn(|| waiting.pop()).take(filters).collect();
            let found =
                |last| Found { last, looked: 0, matches: Vec::new(), lost: Offset(0), surplus: Offset(0) };
            let next = next.into_iter().filter(|(id, _)| self.is_searched(*id));
            self.search.pass = next.map(|(id, last)| (id.slot, found(last))).collect();
            self.search.index = FilterIndex::default();
            for slot in self.search.pass.keys().copied() {
                if let Some(filter) = self.table.at(slot) {
                    self.search.index.insert(&filter.text, filter.partition, slot);
                }
            }
            self.search.next = 0;
            self.search.matching.clear();
        }
        if self.search.pass.is_empty() {
            return 0;
        }
        let step = u64::from(step);
        let (end, mut looked) = (self.table.end(), 0);
        while looked < step
            && !self.search.pass.is_empty()
            && (self.search.next < end || !self.search.matching.is_empty())
        {
            looked += 1 + self.compare();
        }
        while looked < step
            && let Some((slot, found)) = self.search.pass.pop_first()
        {
            looked += 1 + found.matches.len() as u64;
            self.found(slot, found);
            finished.push(slot);
        }
        looked
    }

    /// Whether a filter still waits for the search.
    fn is_searched(&self, id: TopicLogId) -> bool {
        self.slot(id).and_then(|slot| self.at(slot)).is_some_and(|filter| filter.is_searched)
    }

    /// Number of waiting filters that the next pass will take.
    fn next_pass(&self) -> usize {
        let Search { waiting, large, takes_large, .. } = &self.search;
        let (filters, found_max) =
            if *takes_large { (large, usize::MAX) } else { (waiting, SMALL_MAX as usize) };
        let mut bytes = 0;
        let is_next = |(id, _): &&(TopicLogId, Offset)| {
            let class = self.at(id.slot).map(|filter| filter.partition.class);
            let before = bytes;
            bytes += class.map_or(0, |class| (2 * self.matches_max(class)).min(found_max) * MATCH_BYTES);
            before == 0 || bytes <= PASS_BYTES_MAX
        };
        filters.iter().take_while(is_next).count()
    }

    /// Adds the messages of a topic to the next filter that matches it, or goes on to the next topic. Returns the number of
    /// messages looked at.
    fn compare(&mut self) -> u64 {
        let Some(filter) = self.search.matching.pop() else {
            let slot = self.search.next;
            self.search.next += 1;
            self.search.topic = self.id(slot);
            let is_topic = |log: &&TopicLog| !log.filter && log.source == Source::Replica;
            if let Some(topic_log) = self.table.at(slot).filter(is_topic) {
                self.search.index.find(&topic_log.text, topic_log.partition, &mut self.search.matching);
            }
            return 0;
        };
        // The topic or the filter may have been removed in the meantime.
        let topic = self.search.topic;
        let Some(topic_log) = self.slot(topic).and_then(|slot| self.table.at(slot)) else { return 0 };
        let matches_max = self.matches_max(topic_log.partition.class);
        let Some(found) = self.search.pass.get_mut(&filter) else { return 0 };
        if !self.search.takes_large && found.looked + topic_log.len().min(matches_max) as u64 > SMALL_MAX {
            let last = found.last;
            self.search.large.push(self.client_of(filter), (self.id(filter), last));
            self.search.pass.remove(&filter);
            return 0;
        }
        let looked = found.add(topic, topic_log, matches_max);
        found.looked += looked;
        looked
    }

    /// Inserts the history that was found for a filter before the messages published during the search.
    fn found(&mut self, slot: LogSlot, mut found: Found) {
        let partition = self[slot].partition;
        let (evicted_to, matches_max) =
            (self.evicted_to(partition, self[slot].generation()), self.matches_max(partition.class));
        let topic_log = &mut self[slot];
        if topic_log.first_prev().offset > found.last {
            // More messages were published during the search than the filter's log can hold.
            (found.matches, found.lost) = (Vec::new(), topic_log.first_prev().offset);
        }
        found.lost = found.lost.max(evicted_to.min(found.last));
        found.matches.extend(topic_log.matches());
        found.keep_newest(matches_max);
        let memory = topic_log.memory();
        topic_log.set_matches(VecDeque::from(found.matches), found.lost, evicted_to);
        self.pools.resized(None, slot, memory, self[slot].memory());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::broker::base::entry::Entry;
    use crate::broker::log::TopicLogName;
    use crate::broker::log::topic_log::{Arrival, SubscriberRef};
    use crate::class::{ClassSet, built_in};
    use crate::ids::ShardId;
    use multibeam_wire::Position;
    use std::sync::Arc;

    #[test]
    fn filters_that_may_match_many_messages_are_searched_for_in_several_passes() {
        let mut classes = built_in();
        classes.iter_mut().for_each(|class| class.retain.messages = 65_536);
        let classes = ClassSet::new(classes).unwrap();
        let partition = classes.partition_of("a.b");
        let mut logs = Logs::new(1, Arc::new(classes), 1 << 30);
        for filter in 0..100 {
            let name = TopicLogName { text: format!("*.{filter}").into(), partition, filter: true };
            let slot = logs.open_home(&name, ShardId(0), Position::new(1, 0), 1000).unwrap();
            logs.search_for(slot, Offset(1));
        }
        for filter in std::mem::take(&mut logs.search.opened) {
            logs.search.large.push(0, filter);
        }
        let (mut passes, mut finished) = (Vec::new(), Vec::new());
        while logs.is_searching() {
            logs.search(u32::MAX, &mut finished);
            passes.push(finished.len());
        }
        assert_eq!(finished.len(), 100);
        assert_eq!(passes[0], PASS_BYTES_MAX / (2 * 65_536 * MATCH_BYTES), "{passes:?}");
    }

    #[test]
    fn filter_in_a_unicast_class_finds_the_last_message_of_each_topic() {
        let classes = ClassSet::default();
        let partition = classes.partition_of("$.group.a");
        let mut logs = Logs::new(1, Arc::new(classes), 1 << 30);
        let open = |logs: &mut Logs, text: &str| {
            let name = TopicLogName { text: text.into(), partition, filter: text.ends_with('*') };
            logs.open_home(&name, ShardId(0), Position::new(1, 0), 1000).unwrap()
        };
        for offset in 1..=3 {
            let (slot, position) = (open(&mut logs, &format!("$.group.{offset}")), Position::new(1, offset));
            logs[slot].restart(position.generation);
            logs.append(slot, &Arrival { position, prev: Offset(0), entry: &Entry::default() });
        }
        let filter = open(&mut logs, "$.group.*");
        logs.search_for(filter, Offset(3));
        logs.search(u32::MAX, &mut Vec::new());
        assert_eq!(logs.at(filter).unwrap().len(), 3);
    }

    #[test]
    fn client_with_many_filters_does_not_delay_others_by_a_pass() {
        let classes = ClassSet::default();
        let partition = classes.partition_of("a.b");
        let mut logs = Logs::new(1, Arc::new(classes), 1 << 30);
        let filters = 20_000;
        for filter in 0..=filters {
            let name = TopicLogName { text: format!("*.{filter}").into(), partition, filter: true };
            let slot = logs.open_home(&name, ShardId(0), Position::new(1, 0), usize::MAX).unwrap();
            let client = u32::from(filter == filters);
            logs[slot].subscribers.push(SubscriberRef { client, sub: 0 });
            logs.search_for(slot, Offset(1));
        }
        let mut finished = Vec::new();
        logs.search(u32::MAX, &mut finished);
        assert!(finished.contains(&filters) && finished.len() < 20_000, "{}", finished.len());
    }
}
