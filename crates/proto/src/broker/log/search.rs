//! Search for the history of new filters: finds the retained messages that they match.
//!
//! A pass compares all topics of the shard with the filters that wait, in steps, so that neither many filters nor many
//! topics or messages delay other work. Filters that are opened during a pass, or for which it has no memory, wait for the
//! next one. What is published meanwhile is added to a filter's log as usual.
//!
//! Every other pass is for *large* filters: those that match many messages. So these delay the others by one pass.
//! Within each kind, clients take turns.

use super::Logs;
use super::filters::FilterIndex;
use crate::broker::base::round_robin::RoundRobin;
use crate::broker::base::{ClientSlot, LogSlot};
use crate::broker::log::topic_log::{MATCH_BYTES, Match, Source, TopicLog};
use crate::ids::TopicLogId;
use crate::mutations::{self, Mutation};
use multibeam_wire::Offset;
use std::collections::{BTreeMap, VecDeque};

/// A pass takes as many filters as fit this memory if each matches all the messages that it may keep, and at least one.
const PASS_BYTES_MAX: usize = 64 << 20;

/// A filter is large if the search for it looks at more messages.
const SMALL_MAX: u64 = 1024;

#[derive(Debug, Default)]
pub(super) struct Search {
    /// New filters, whose clients become known before the next step, and the last message of the partition when they were
    /// opened.
    opened: Vec<(TopicLogId, Offset)>,
    /// Filters for the next pass. In all of these queues, some may have been removed since.
    waiting: RoundRobin<(TopicLogId, Offset)>,
    /// Large filters for the next pass that takes them.
    large: RoundRobin<(TopicLogId, Offset)>,
    /// Whether this pass, or the last one, is for large filters.
    takes_large: bool,
    /// Filters of this pass by slot.
    pass: BTreeMap<LogSlot, Found>,
    /// The same, to find those that match a topic. May have some that were removed.
    index: FilterIndex,
    /// The next slot to look at.
    next: LogSlot,
    /// The topic before it, and the filters that match it and have not got its messages yet.
    topic: TopicLogId,
    matching: Vec<LogSlot>,
}

#[derive(Debug)]
struct Found {
    /// Later messages reach the filter's log by themselves.
    last: Offset,
    /// How many messages the search has looked at.
    looked: u64,
    matches: Vec<Match>,
    /// Messages up to here may be missing.
    lost: Offset,
    /// Enough messages are known that are newer than this one.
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
            // Twice as much as before, but no more than can be needed.
            self.matches.reserve_exact((2 * capacity).min(2 * matches_max).max(length + count) - length);
        }
        if topic_log.len() == 0 {
            self.lost = self.lost.max(topic_log.first_prev().offset.min(self.last));
        }
        // The message before the one looked at last, as that one says.
        let mut before = None;
        let mut looked = 0;
        // Newest first: once enough are known, most topics have none that is newer.
        for index in (first..end).rev() {
            looked += 1;
            let (Some(offset), Some(prev)) = (topic_log.offset(index), topic_log.prev(index)) else { break };
            if offset <= self.last {
                // The log of a replica that was away lacks messages in the middle too.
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

    /// A message is missing, and maybe those before it.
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

    /// The client whose turn a filter takes. Those of other shards have their turns there: here each filter has its own.
    fn client_of(&self, filter: LogSlot) -> u32 {
        let subscribers = self.at(filter).map(|topic_log| &topic_log.subscribers);
        subscribers.and_then(|subscribers| subscribers.first()).map_or(1 << 31 | filter, |first| first.client)
    }

    /// A client has left.
    pub(crate) fn remove_client(&mut self, client: ClientSlot) {
        self.search.waiting.remove_client(client);
        self.search.large.remove_client(client);
    }

    /// Continues the search until it has looked at `step` topics and messages. Does not stop within a topic log. Appends
    /// the filters whose history is known now to `finished`, and returns at how many it has looked.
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
        let step = if mutations::on(Mutation::SearchNotSliced) { u64::MAX } else { step.into() };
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

    /// How many of the waiting filters the next pass searches for.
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
        // Either may have been removed since.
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

    /// Puts the history of a filter before what was published since.
    fn found(&mut self, slot: LogSlot, mut found: Found) {
        let partition = self[slot].partition;
        let (evicted_to, matches_max) =
            (self.evicted_to(partition, self[slot].generation()), self.matches_max(partition.class));
        let topic_log = &mut self[slot];
        if topic_log.first_prev().offset > found.last {
            // More was published since than the log of the filter holds.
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
