//! Pages: the retained messages of all topics that a filter matches in a partition, in order of their
//! offsets.
//!
//! A filter has no history of its own (R14). A subscription that starts before the filter's log, or falls
//! behind it, reads what the topics retain, one page at a time. A request contains all that is needed to
//! answer it, so any replica can, and each answer takes a limited amount of work. A subscription to a topic
//! reads pages too if it is behind a cache, begins with the last value, or has to seek its start.
//!
//! The matching topics are found in one of two ways. If they are few, the ordered index of names lists them.
//! Otherwise the index of blocks lists the topics that have messages after the cursor.

use super::Logs;
use super::blocks::{Block, BlockIndex};
use super::seek::Sought;
use super::values::ValuesRead;
use crate::console::topic_for_log;
use crate::log::topic_log::TopicLog;
use multibeam_model::Time;
use multibeam_model::class::PartitionId;
use multibeam_model::entry::Entry;
use multibeam_model::ids::LogSlot;
use multibeam_model::log_name::TopicLogName;
use multibeam_model::page::losses::{Done, LossTracker, Losses};
use multibeam_model::page::matching::{Listing, candidates, list_matches, seek_in};
use multibeam_model::page::{PAGE_BYTES_PER_STEP, Page, PageRequest, ReplayKind};
use multibeam_random::mix;
use multibeam_wire::{Offset, Position};
use smol_str::SmolStr;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::iter::Peekable;
use std::sync::Arc;
use tracing::debug;

/// A page, and the cost of reading it.
pub struct PageRead<E = Arc<Entry>> {
    pub page: Page<E>,
    /// The number of topics, entries and messages that were examined.
    pub(crate) examined: usize,
}

/// The indexes of the topics of a replica that have had a message.
#[derive(Debug, Default)]
pub(super) struct TopicIndex {
    pub(super) names: BTreeMap<SmolStr, LogSlot>,
    pub(super) blocks: BlockIndex,
    /// Up to here, topics may lack messages between two that they have, because this replica has missed them.
    pub(super) missed_to: Offset,
}

/// The last of the messages of a topic after a position that follow each other, unless that is the last one
/// of the log. It looks at `step` messages at most. A page for the topic has to end there, because it can
/// only report losses before its first message.
fn end_of_chain(log: &TopicLog, after: Position, step: usize) -> Option<Offset> {
    let first = log.index_after(after);
    let ends_chain = |index: &u64| *index >= first + step as u64 || log.prev(index + 1) != log.offset(*index);
    let last_of_chain = (first..log.next_index().saturating_sub(1)).find(ends_chain)?;
    log.offset(last_of_chain)
}

/// A page whose messages are given by their topic log and their index in it.
type FoundPage = Page<(LogSlot, u64)>;

/// How far [`Collector::merge`] has come.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Merged {
    /// The page has all messages up to the offset that was asked for.
    Complete,
    /// The page is full, and ends before that offset.
    PageFull,
}

/// What the topics that a request selects have lost so far.
enum TopicLosses {
    Found(Losses),
    /// The filter is wide, and further requests are needed until all its topics have been examined.
    StillExamining,
    /// The filter is wide, and has no log here to which a [`LossTracker`] could belong.
    NoFilterLog,
}

/// Collects the messages of a page.
struct Collector<'a> {
    logs: &'a Logs,
    request: &'a PageRequest,
    page: FoundPage,
    bytes_left: usize,
}

impl Collector<'_> {
    /// Adds the messages of these topics up to an offset, in the order of their offsets.
    fn merge(&mut self, topics: &[LogSlot], to: Offset) -> Merged {
        let only_last_at =
            self.request.replay.filter(|replay| replay.kind == ReplayKind::Last).map(|replay| replay.to);
        let logs = self.logs;
        let from = self.page.to;
        let heap_entry = |slot: LogSlot, index: u64| {
            let offset = logs[slot].offset(index).filter(|offset| from < *offset && *offset <= to)?;
            Some(Reverse((offset, slot, index)))
        };
        let first_entry = |slot: &LogSlot| {
            let index_after = |offset| logs[*slot].index_after(logs[*slot].position(offset));
            let index = match only_last_at {
                // Any later message of the topic is beyond the end of the replay, so the page gets only this
                // one.
                Some(replay_end) => index_after(replay_end).checked_sub(1)?,
                None => index_after(from),
            };
            heap_entry(*slot, index)
        };
        // The heap has the next message of each topic, with the lowest offset on top.
        let mut heap: BinaryHeap<_> = topics.iter().filter_map(first_entry).collect();
        while let Some(Reverse((offset, slot, index))) = heap.pop() {
            if self.bytes_left == 0 || self.page.messages.len() >= self.request.messages_max() {
                return Merged::PageFull;
            }
            // A message of another lane is left out, but it counts a little, so that the work for a page
            // stays bounded.
            let mut bytes = PAGE_BYTES_PER_STEP;
            if self.request.name.lane.has_offset(offset) {
                bytes = size_of::<Entry>() + logs[slot].text.len() + logs[slot].frame_len(index);
                self.page.messages.push((offset, (slot, index)));
            }
            self.bytes_left = self.bytes_left.saturating_sub(bytes);
            self.page.to = offset;
            heap.extend(heap_entry(slot, index + 1));
        }
        self.page.to = to;
        Merged::Complete
    }

    /// Adds the messages of the blocks up to an offset, and stops after about `step` entries. Returns how
    /// many it has examined.
    fn scan(&mut self, index: &TopicIndex, to: Offset, step: usize) -> usize {
        let mut entries = index.blocks.from(Block::of(Offset(self.page.to.0 + 1))).peekable();
        let mut examined = 0;
        let mut topics = Vec::new();
        while let Some((block, _)) = entries.peek().copied().filter(|(block, _)| *block <= Block::of(to)) {
            examined += self.logs.take_matching(&self.request.name, block, &mut entries, &mut topics);
            if self.merge(&topics, block.end().min(to)) == Merged::PageFull || examined >= step {
                return examined;
            }
        }
        self.page.to = to;
        examined
    }
}

impl TopicLog {
    /// What a topic has lost before its first message. Only the topics of a filter together have uncertain
    /// losses.
    pub(super) fn losses(&self) -> Losses {
        Losses { uncertain_to: Offset(0), ..self.losses_after(self.position(Offset(0))) }
    }

    /// What a topic has lost before its first message after a position.
    pub(crate) fn losses_after(&self, after: Position) -> Losses {
        // The next message names the one before it. If there is no next message, all up to the log start
        // offset are gone.
        let prev_of_next = self.prev(self.index_after(after));
        let to = prev_of_next.unwrap_or_else(|| self.first_prev().offset);
        Losses {
            to,
            unreplaced_to: if prev_of_next.is_none() { to } else { Offset(0) },
            uncertain_to: self.lost().offset.min(to),
            overflow_to: self.overflow_to().min(to),
            // After the uncertain range, `to` is the offset of a message that the topic really had.
            known_to: if to > self.lost().offset { to } else { Offset(0) },
            messages_max: if to > Offset(0) { self.evicted().max(1) } else { 0 },
        }
    }
}

impl Logs {
    /// Reads a page from this node's replica, whose last message is at `end`. It examines about `step` topics
    /// at most, and the page has about 16 bytes for each of them. It may begin to track the losses of the
    /// filter.
    ///
    /// Returns `None` if this replica cannot answer: the losses of the filter have to be tracked and it has
    /// no log here, or a search begins after `end`. A request for values has to go to [`Logs::read_values`]
    /// instead.
    pub fn read_page(
        &mut self,
        request: &PageRequest,
        end: Offset,
        step: u32,
        now: Time,
    ) -> Option<PageRead<(LogSlot, u64)>> {
        let PageRequest { name, after, replay, .. } = request;
        let step = step as usize;
        // This also creates the entry of the partition, on which the functions below rely.
        let missed_to = self.partitions.entry(name.partition).or_default().topics.missed_to;
        let has_one_topic = name.has_one_topic();
        let Listing { matches: topics, examined } = self.list_topics(name, step);
        let topics = topics.as_deref();
        let only_topic = self.find_topic_in(name.partition, &name.text).filter(|_| has_one_topic);

        let mut page =
            Page { to: after.offset, messages: Vec::new(), losses: Losses::default(), replay: *replay };
        let mut to = replay.map_or(end, |replay| replay.to.min(end));
        // A replay has only lost what was evicted after its first page. Without this value, all losses of the
        // topics count.
        let lost_since_start = match replay.map(|replay| replay.kind) {
            Some(ReplayKind::Seek(seek)) => {
                // A search goes backwards from the end of the replay, so this replica must have reached that.
                let replay_to = replay.map(|replay| replay.to).filter(|to| *to <= end)?;
                let Sought { replay: next, examined: sought } =
                    self.seek(request, topics, seek, replay_to, step, now);
                if next.kind == ReplayKind::Skip {
                    page.to = next.to.max(after.offset);
                }
                page.replay = Some(next);
                return Some(PageRead { page, examined: examined + sought });
            }
            // The page has no messages, and only moves the cursor to the end of the replay.
            Some(ReplayKind::Skip) => {
                page.to = to.max(after.offset);
                return Some(PageRead { page, examined });
            }
            Some(ReplayKind::Values | ReplayKind::AllValues) => {
                unreachable!("values are read by read_values")
            }
            // A topic evicts its oldest messages first, so it only has to say where it begins. Any later loss
            // is a new one.
            Some(ReplayKind::All(_)) if has_one_topic => {
                let gone = match only_topic {
                    Some(slot) => self[slot].losses(),
                    None => {
                        Losses::uncertain(self.evicted_to_for(name.partition, &name.text, after.generation))
                    }
                };
                page.to = gone.to.min(to).max(after.offset);
                page.end_with_opening_gap(after.offset, gone);
                page.replay = None;
                if page.to > after.offset {
                    return Some(PageRead { page, examined });
                }
                None
            }
            // A replay of the last messages never counts a loss, and one of all messages has none before its
            // first page.
            Some(ReplayKind::Last | ReplayKind::All(None)) => Some(Losses::default()),
            // On another replica than before, the losses since the start can't be told from earlier ones.
            Some(ReplayKind::All(Some(baseline))) => {
                self.find_name(name).and_then(|slot| self.trackers.get(&slot)?.since(baseline))
            }
            None => None,
        };
        // The log may have holes up to `missed_to`, and a page can only report the one before its first
        // message.
        if let Some(slot) = only_topic.filter(|_| after.offset < missed_to) {
            to = to.min(end_of_chain(&self[slot], *after, step).unwrap_or(to));
        }

        // The losses of a wide filter take long to find, so they are only sought if the page needs them.
        let wants_opening_gap = page.replay.is_some_and(|replay| replay.wants_opening_gap);
        let gone = if lost_since_start.is_some() && !wants_opening_gap {
            Losses::default()
        } else {
            match self.find_losses(request, only_topic, topics, step) {
                TopicLosses::Found(losses) => losses,
                // The page ends where it begins, so the request is repeated.
                TopicLosses::StillExamining => return Some(PageRead { page, examined: step }),
                TopicLosses::NoFilterLog => return None,
            }
        };
        page.losses = lost_since_start.unwrap_or(gone);

        let PageRead { mut page, examined: collected } = self.collect(request, page, topics, to, step);
        page.end_with_opening_gap(after.offset, gone);
        self.prepare_next_request(name, &mut page, gone)?;
        Some(PageRead { page, examined: examined + collected })
    }

    /// As [`Logs::read_page`] without a replay, and without a search for losses. It needs no log of the
    /// filter.
    pub(crate) fn find_page(
        &mut self,
        request: &PageRequest,
        end: Offset,
        step: u32,
    ) -> PageRead<(LogSlot, u64)> {
        self.partitions.entry(request.name.partition).or_default();
        let listing = self.list_topics(&request.name, step as usize);
        let page =
            Page { to: request.after.offset, messages: Vec::new(), losses: Losses::default(), replay: None };
        let read = self.collect(request, page, listing.matches.as_deref(), end, step as usize);
        PageRead { examined: listing.examined + read.examined, ..read }
    }

    /// Finds what the topics of a request have lost. `only_topic` is the log of a request without a wildcard,
    /// if there is one. `topics` is `None` for a wide filter, of which each call examines `step` more topics.
    fn find_losses(
        &mut self,
        request: &PageRequest,
        only_topic: Option<LogSlot>,
        topics: Option<&[LogSlot]>,
        step: usize,
    ) -> TopicLosses {
        let PageRequest { name, after, .. } = request;
        let evicted_to = self.evicted_to_for(name.partition, &name.text, after.generation);
        if name.has_one_topic() {
            return TopicLosses::Found(match only_topic {
                Some(slot) => self[slot].losses_after(*after),
                // The topic may be one of those that were evicted as a whole.
                None => Losses::uncertain(evicted_to),
            });
        }
        // The names of topics with missed messages are not recorded, so any of them may have matched.
        let missed_to = self.partitions[&name.partition].topics.missed_to;
        let uncertain = Losses::uncertain(evicted_to.max(missed_to));
        if let Some(topics) = topics {
            let of_topics = topics.iter().filter_map(|slot| {
                let log = &self[*slot];
                Some(log.losses()).filter(|losses| !request.has_done(&log.text, losses.to))
            });
            return TopicLosses::Found(of_topics.fold(uncertain, Losses::including));
        }
        let done: Vec<Done> = request.valid_done().collect();
        match self.examine_topics(name, &done, step) {
            None => TopicLosses::NoFilterLog,
            Some(LossTracker { unexamined: Some(_), .. }) => TopicLosses::StillExamining,
            Some(tracker) => TopicLosses::Found(tracker.all_but(&done).including(uncertain)),
        }
    }

    /// The logs of the topics that a name selects, unless it is a wide filter.
    fn list_topics(&self, name: &TopicLogName, step: usize) -> Listing<LogSlot> {
        let names = &self.partitions[&name.partition].topics.names;
        let Listing { matches, examined } = list_matches(seek_in(names), &name.text, step);
        let is_selected =
            |slot: &LogSlot| name.lane.has_topic(&self[*slot].text) && !self.has_moved(&self[*slot]);
        let matches = matches.map(|slots| slots.into_iter().copied().filter(is_selected).collect());
        Listing { matches, examined }
    }

    /// Adds the messages up to an offset to a page, until it is full. `topics` is `None` for a wide filter.
    fn collect(
        &self,
        request: &PageRequest,
        page: FoundPage,
        topics: Option<&[LogSlot]>,
        to: Offset,
        step: usize,
    ) -> PageRead<(LogSlot, u64)> {
        let name = &request.name;
        let mut collector = Collector { logs: self, request, page, bytes_left: PAGE_BYTES_PER_STEP * step };
        let mut examined = 0;
        match topics {
            Some(topics) => _ = collector.merge(topics, to),
            None => examined += collector.scan(&self.partitions[&name.partition].topics, to, step),
        }
        // The caller only counts the work for the messages in the page, so those of other lanes have to be
        // counted here.
        if !name.lane.is_whole() {
            examined += step - collector.bytes_left / PAGE_BYTES_PER_STEP;
        }
        PageRead { page: collector.page, examined }
    }

    /// Updates the replay of a page for the next request. Returns `None` if its losses have to be tracked,
    /// and it has no log here. `gone` is what the topics of the request have lost so far.
    fn prepare_next_request(
        &mut self,
        name: &TopicLogName,
        page: &mut FoundPage,
        gone: Losses,
    ) -> Option<()> {
        let Some(replay) = &mut page.replay else { return Some(()) };
        // If nothing is gone now, the subscription needs no opening gap. Later losses are reported where they
        // are.
        replay.wants_opening_gap &= gone.known_to > Offset(0);
        // The replay needs further pages, which have to report what is evicted from now on.
        if replay.kind == ReplayKind::All(None) && page.to < replay.to {
            let slot = self.open_tracker(name)?;
            replay.kind = ReplayKind::All(self.trackers.get_mut(&slot).map(LossTracker::take_baseline));
        }
        Some(())
    }

    /// As [`Logs::read_page`], for last values. Returns `None` if the request is not for those. A value is
    /// the latest message that was published as the state of its topic. The page may end before `end`, and
    /// never has losses.
    pub fn read_values(&self, request: &PageRequest, end: Offset, step: u32, now: Time) -> Option<PageRead> {
        let PageRequest { name, after, replay, .. } = request;
        let to = replay.filter(|replay| replay.is_of_values())?.to.min(end);
        let ValuesRead { messages, to, examined } =
            self.values.read(&name.text, name.partition, after.offset, to, step as usize, now);
        // A replay of all values is over with the page that reaches the end of the partition.
        let replay = replay.filter(|replay| replay.kind == ReplayKind::Values || to < end);
        Some(PageRead { page: Page { to, messages, losses: Losses::default(), replay }, examined })
    }

    /// Takes the next entries of the index of blocks as far as they belong to `block`, and puts their topics
    /// into `topics`. Returns the number of entries.
    pub(super) fn take_block(
        &self,
        partition: PartitionId,
        block: Block,
        entries: &mut Peekable<impl Iterator<Item = (Block, LogSlot)>>,
        topics: &mut Vec<LogSlot>,
    ) -> usize {
        topics.clear();
        topics.extend(std::iter::from_fn(|| entries.next_if(|(of, _)| *of == block)).map(|(_, slot)| slot));
        let count = topics.len();
        // The index is not updated when a log is removed, so a slot may be empty or have another log, and may
        // be listed twice.
        let is_listed = |log: &TopicLog| log.is_indexed && log.partition == partition && !self.has_moved(log);
        topics.retain(|slot| self.at(*slot).is_some_and(is_listed));
        topics.sort_unstable();
        topics.dedup();
        count
    }

    /// As [`Logs::take_block`], for the topics that a filter matches.
    pub(super) fn take_matching(
        &self,
        name: &TopicLogName,
        block: Block,
        entries: &mut Peekable<impl Iterator<Item = (Block, LogSlot)>>,
        topics: &mut Vec<LogSlot>,
    ) -> usize {
        let count = self.take_block(name.partition, block, entries, topics);
        topics.retain(|slot| name.selects(&self[*slot].text));
        count
    }

    /// Begins to track the losses of a filter unless that is done already, and returns the slot of its log.
    /// It ends with that log.
    fn open_tracker(&mut self, name: &TopicLogName) -> Option<LogSlot> {
        let slot = self.find_name(name)?;
        self.trackers_opened += 1;
        self.trackers.entry(slot).or_insert_with(|| {
            debug!(
                partition = %name.partition,
                filter = topic_for_log(&name.text),
                "beginning to track the losses of a filter"
            );
            LossTracker::new(mix(self.secret ^ mix(self.trackers_opened)))
        });
        Some(slot)
    }

    /// Examines the next topics of a filter for what they have lost before it was tracked. Returns `None` if
    /// the filter has no log here.
    fn examine_topics(&mut self, name: &TopicLogName, done: &[Done], step: usize) -> Option<&LossTracker> {
        let slot = self.open_tracker(name)?;
        let mut tracker = self.trackers.remove(&slot)?;
        tracker.divide(done.iter().copied());
        if let Some(from) = tracker.unexamined.take() {
            let mut candidates =
                candidates(&self.partitions[&name.partition].topics.names, &name.text, &from);
            let selected = candidates.by_ref().take(step).filter(|(topic, _)| name.selects(topic));
            let topics = selected.map(|(_, slot)| &self[*slot]).filter(|topic| !self.has_moved(topic));
            for topic in topics {
                let losses = topic.losses();
                tracker.all = tracker.all.including(losses);
                tracker.record_by_lane(&topic.text, losses);
            }
            tracker.unexamined = candidates.next().map(|(topic, _)| topic.clone());
        }
        self.trackers.insert(slot, tracker);
        self.trackers.get(&slot)
    }

    /// A topic of this node's replica has lost messages. Tells the trackers of the filters that match it.
    pub(super) fn track_loss(&mut self, slot: LogSlot) {
        if self.has_moved(&self[slot]) {
            return;
        }
        let topic = self.table.at(slot).expect("the slot has a topic log");
        self.filters.find(&topic.text, topic.partition, &mut self.matching);
        for filter in self.matching.drain(..) {
            if let Some(tracker) = self.trackers.get_mut(&filter)
                && self.table.at(filter).is_some_and(|log| log.lane.has_topic(&topic.text))
            {
                let losses = topic.losses();
                tracker.record(losses);
                tracker.record_by_lane(&topic.text, losses);
            }
        }
    }

    /// Adds a topic of this node's replica to the index of names, unless it is there already.
    pub(super) fn index_name(&mut self, slot: LogSlot) {
        let log = self.table.at_mut(slot).expect("the slot has a topic log");
        if !std::mem::replace(&mut log.is_indexed, true) {
            self.partitions.entry(log.partition).or_default().topics.names.insert(log.text.clone(), slot);
        }
    }

    /// Updates the indexes for the next message of a topic of this node's replica, before it is appended.
    /// `prev` is the offset of the message before it in its topic. If that is beyond the log, this replica
    /// has missed messages.
    #[inline]
    pub(super) fn index_message(&mut self, slot: LogSlot, offset: Offset, prev: Offset) {
        let log = &self[slot];
        let last = log.last().offset;
        let is_empty = log.len() == 0;
        // This is the usual case for a busy topic: its last message has listed it for this block already.
        if !is_empty && prev == last && Block::of(last) == Block::of(offset) {
            return;
        }
        if !is_empty && prev > last {
            self.note_hole(slot, prev);
        }
        self.index_block(slot, Block::of(offset));
    }

    /// Records that this replica has missed messages of a topic, between the last one of its log and the
    /// offset `missed_to`.
    #[cold]
    fn note_hole(&mut self, slot: LogSlot, missed_to: Offset) {
        let log = &self[slot];
        let partition = log.partition;
        debug!(
            %partition, topic = topic_for_log(&log.text), last = %log.last(), missed_to = missed_to.0,
            "replica may have missed messages of a topic"
        );
        let index = &mut self.partitions.entry(partition).or_default().topics;
        index.missed_to = missed_to.max(index.missed_to);
    }

    /// Lists a topic of this node's replica for the latest block. This also adds it to the index of names,
    /// and may remove some outdated entries of other topics.
    pub(super) fn index_block(&mut self, slot: LogSlot, latest: Block) {
        self.index_name(slot);
        let partition = self[slot].partition;
        let is_needed = |block: Block, listed: LogSlot| {
            let needs_block =
                |log: &TopicLog| log.is_indexed && log.partition == partition && log.needs_block(block);
            // The message for the latest block is only appended after this call, so its log does not show
            // that it needs the block.
            block == latest || self.table.at(listed).is_some_and(needs_block)
        };
        self.partitions.entry(partition).or_default().topics.blocks.push(latest, slot, is_needed);
    }
}
