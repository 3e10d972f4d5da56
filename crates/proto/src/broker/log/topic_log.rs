//! Topic log: recent messages of one topic, or of one filter in one partition, on one shard.
//!
//! The home shard of the partition has the original log. Other shards are *readers* of it: they keep a copy of the latest
//! messages for their own subscribers. If a reader or subscriber is too slow, messages are evicted before it gets them, which
//! the `prev` of the next message shows.
//!
//! ```text
//!        start        first_index              next_index
//!          ▼              ▼                        ▼
//!  ·····evicted·····│ m │ m │ m │ m │ m │ m │ m │
//!                         ▲cursor of a session
//! ```
//!
//! The log of a topic stores the messages. The log of a filter only refers to messages in other logs, so that a message is stored
//! once, however many filters match it.

use crate::broker::base::entry::Entry;
use crate::broker::base::{ClientSlot, SubIndex};
use crate::broker::log::frames::{Frames, IndexEntry};
use crate::class::PartitionId;
use crate::ids::{ShardId, TopicLogId};
use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_wire::{
    ChannelId, Decoder, Delivery, Direction, Frame, GapReason, Generation, Offset, Payload, Position, Step,
};
use smallvec::SmallVec;
use smol_str::SmolStr;
use std::collections::VecDeque;

/// Name of a topic log.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct TopicLogName {
    /// Topic name or filter.
    pub text: SmolStr,
    /// Partition of the topic, or one of the partitions of the filter.
    pub partition: PartitionId,
    /// Whether `text` is a filter.
    pub filter: bool,
}

impl TopicLogName {
    /// Whether the topic or filter maps to this partition. The name may come from a thread with newer or older classes, for which
    /// the answer is different.
    pub(crate) fn is_placed(&self, classes: &crate::class::ClassSet) -> bool {
        if self.filter {
            classes.partitions_with_unicast(&self.text).any(|partition| partition == self.partition)
        } else {
            classes.partition_of(&self.text) == self.partition
        }
    }
}

/// State of a topic log on its home shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub struct TopicLogState {
    pub generation: Generation,
    /// The log start offset: all messages up to here are evicted.
    pub start: Offset,
    /// The last message, or `start` if there is none.
    pub head: Offset,
    /// The message before `head`, for subscriptions that start with the last message.
    pub head_prev: Offset,
    /// Up to here whole topics were evicted, so that it is unknown whether there were messages.
    pub uncertain_to: Offset,
    /// No message after this position was ever delivered. `None` if the home shard cannot know, because another node leads.
    pub newest: Option<Position>,
}

/// Identifies a subscription to a topic log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SubscriberRef {
    pub(crate) client: ClientSlot,
    pub(crate) sub: SubIndex,
}

/// A shard or node that keeps a copy of a topic log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reader {
    /// Another shard of this node.
    Shard(ShardId),
    /// The home shard on another node, identified by the number that this shard has assigned to the link.
    Node(u16),
}

/// The progress of a reader in a topic log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReaderCursor {
    pub(crate) reader: Reader,
    /// The reader's copy of the log.
    pub(crate) topic_log: TopicLogId,
    /// The client on the reader's shard whose fair share of the ring this reader uses.
    pub(crate) client: ClientSlot,
    /// Everything up to here was sent, or is known to be lost.
    pub(crate) sent: Position,
    /// Index of the next message to send.
    pub(crate) next_index: u64,
    /// Whether it is in the queue of lagging readers of its shard.
    pub(crate) queued: bool,
}

/// What a reader gets next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NextSent {
    /// All messages up to this position are lost.
    Lost(Position),
    /// The message with this index.
    Message(u64),
}

/// Where the messages of a topic log come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    /// This is the original log, on the home shard of a node with a replica of the partition.
    Replica,
    /// This is a copy on another shard of the node.
    HomeShard,
    /// This is a *proxied* log: a copy on the home shard of a node without a replica, which follows another node.
    Upstream,
}

/// A reference to a message that a filter matches. The message is in the log of its topic, or in its partition's relay log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Match {
    pub(crate) offset: Offset,
    /// Offset of the previous message that the filter matched, or a higher one if messages in between were lost.
    pub(crate) prev: Offset,
    /// The log that has the message, and its index there.
    pub(crate) log: TopicLogId,
    pub(crate) index: u64,
}

impl Match {
    /// A match whose message is in no log, for example after an eviction.
    pub(crate) fn missing(offset: Offset, prev: Offset) -> Self {
        Self { offset, prev, log: TopicLogId::default(), index: 0 }
    }
}

/// Logs with up to this much memory keep it when messages expire.
const KEPT_BYTES: usize = 1024;

/// Bytes of a match.
pub(crate) const MATCH_BYTES: usize = size_of::<Match>();

/// The messages of a log. An empty log allocates no memory.
#[derive(Debug)]
enum Messages {
    None,
    Stored(Box<Frames>),
    /// For filters.
    #[allow(clippy::box_collection, reason = "topic logs without filters don't pay for its size")]
    Matched(Box<VecDeque<Match>>),
}

/// A message of a log as its subscriptions see it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Item {
    pub(crate) offset: Offset,
    pub(crate) prev: Offset,
    /// Its time to live has passed.
    pub(crate) is_expired: bool,
    /// A filter matched it, and the log of its topic has evicted it.
    pub(crate) is_evicted: bool,
}

/// One topic, or one filter in one partition, on this shard.
#[derive(Debug)]
pub(crate) struct TopicLog {
    /// Topic name or filter; up to 23 bytes are stored inline.
    pub(crate) text: SmolStr,
    /// The channel id in the stored frames. Subscribers use the same id if possible.
    pub(crate) channel: ChannelId,
    pub(crate) partition: PartitionId,
    pub(crate) home: ShardId,
    pub(crate) source: Source,
    pub(crate) filter: bool,
    /// Whether it is in the queue of idle topic logs.
    pub(crate) idle_queued: bool,
    /// The history of this filter is being searched, so its subscriptions can't start yet.
    pub(crate) is_searched: bool,
    /// Unanswered requests for the state of the log that this copy follows.
    pub(crate) pending_replies: u16,
    pub(crate) subscribers: SmallVec<[SubscriberRef; 2]>,
    #[allow(clippy::box_collection, reason = "most topic logs have none; a box takes one word")]
    readers: Option<Box<Vec<ReaderCursor>>>,
    /// The value of the shard's use counter when the log was last used. It decides which idle log is evicted first.
    pub(crate) used: u64,
    /// The tick at which its first messages expire, or 0 if no expiry is scheduled.
    pub(crate) expires: u32,
    generation: Generation,
    start: Offset,
    /// Whole topics were evicted up to here, so a reported gap may not contain any message.
    uncertain_to: Offset,
    head: Offset,
    head_prev: Offset,
    first_index: u64,
    messages: Messages,
}

/// A message to be appended.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Arrival<'a> {
    pub(crate) position: Position,
    /// The message before it in the log.
    pub(crate) prev: Offset,
    pub(crate) entry: &'a Entry,
}

/// Next output for a subscription; at least one field is set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct NextStep {
    /// Missing messages up to this position.
    pub(crate) gap: Option<(Position, GapReason)>,
    /// Expired messages after them, up to this position.
    pub(crate) expired: Option<Position>,
    /// Index of the next message.
    pub(crate) message: Option<u64>,
}

impl TopicLog {
    pub(crate) fn new(
        name: &TopicLogName,
        channel: ChannelId,
        home: ShardId,
        source: Source,
        state: TopicLogState,
    ) -> Self {
        Self {
            text: name.text.clone(),
            channel,
            partition: name.partition,
            home,
            source,
            filter: name.filter,
            idle_queued: false,
            is_searched: false,
            pending_replies: 0,
            subscribers: SmallVec::new(),
            readers: None,
            used: 0,
            expires: 0,
            generation: state.generation,
            start: state.start,
            uncertain_to: state.uncertain_to,
            head: state.head,
            head_prev: state.head_prev,
            first_index: 0,
            messages: Messages::None,
        }
    }

    /// State for a new reader.
    pub(crate) fn state(&self) -> TopicLogState {
        TopicLogState {
            generation: self.generation,
            start: self.first_prev().offset,
            head: self.head,
            head_prev: self.head_prev,
            uncertain_to: self.uncertain_to,
            newest: None,
        }
    }

    /// Applies the state from the home shard.
    pub(crate) fn followed(&mut self, state: TopicLogState) {
        if !self.has_state() {
            self.generation = state.generation;
            self.start = state.start;
            self.uncertain_to = state.uncertain_to;
        }
        if state.head > self.head || self.head == Offset(0) {
            self.head = state.head;
            self.head_prev = state.head_prev;
        }
        self.invariants();
    }

    /// Begins a new generation, without messages.
    pub(crate) fn restart(&mut self, generation: Generation) {
        self.generation = generation;
        self.uncertain_to = Offset(0);
        self.begin_after(Offset(0));
    }

    /// Discards all messages: later ones, up to `lost`, may be missing.
    pub(crate) fn lose(&mut self, lost: Offset) {
        self.uncertain_to = lost;
        self.begin_after(lost);
    }

    /// The position up to which messages may be missing. It is at least the start of the generation.
    pub(crate) const fn lost(&self) -> Position {
        Position { generation: self.generation, offset: self.uncertain_to }
    }

    fn begin_after(&mut self, start: Offset) {
        self.first_index = self.next_index();
        self.messages = Messages::None;
        (self.start, self.head, self.head_prev) = (start, start, start);
        self.invariants();
    }

    /// Adds the next message.
    pub(crate) fn append(&mut self, arrival: &Arrival<'_>) {
        assert!(arrival.position.generation == self.generation, "{} in another generation", arrival.position);
        self.advance(arrival.position.offset, arrival.prev);
        self.store(arrival);
        self.invariants();
    }

    /// Moves the head to a new message.
    fn advance(&mut self, offset: Offset, prev: Offset) {
        assert!(self.last_offset() <= prev && prev < offset, "{} out of order", self.text);
        if offset > self.head {
            self.head = offset;
            self.head_prev = prev;
        }
    }

    /// Adds a message that a filter matches.
    pub(crate) fn append_match(&mut self, matched: Match) {
        self.advance(matched.offset, matched.prev);
        if let Messages::None = self.messages {
            self.messages = Messages::Matched(Box::default());
        }
        let Messages::Matched(matches) = &mut self.messages else {
            unreachable!("a filter has only matches")
        };
        matches.push_back(matched);
        self.invariants();
    }

    /// Replaces the messages of a filter whose history was searched. `lost` is the highest offset up to which
    /// messages may be missing.
    pub(crate) fn set_matches(&mut self, mut matches: VecDeque<Match>, lost: Offset, uncertain_to: Offset) {
        debug_assert!(self.is_searched, "subscriptions read {}", self.text);
        if matches.back().is_some_and(|last| last.offset < lost) {
            // Subscriptions detect a loss only from a later message, and there is none.
            matches.clear();
        }
        let mut last = Offset(0);
        for matched in &mut matches {
            // Messages may have been lost between any two matches.
            matched.prev = last.max(lost.min(Offset(matched.offset.0 - 1)));
            last = matched.offset;
        }
        self.start = matches.front().map_or(lost, |first| first.prev);
        // The head must not be the last message of the partition, or a subscription that waits for it would wait forever.
        self.head = last.max(lost);
        self.head_prev = matches.back().map_or(self.head, |last| last.prev);
        self.uncertain_to = uncertain_to;
        self.messages =
            if matches.is_empty() { Messages::None } else { Messages::Matched(Box::new(matches)) };
        (self.first_index, self.is_searched) = (0, false);
        self.invariants();
    }

    /// Adds a message to a relay log, which is not ordered by offset, and sets its [`IndexEntry::link`].
    pub(crate) fn store_relayed(&mut self, arrival: &Arrival<'_>, link: u64) {
        self.store(arrival);
        if let Messages::Stored(frames) = &mut self.messages {
            frames.link_last(link);
        }
    }

    fn store(&mut self, arrival: &Arrival<'_>) {
        let Arrival { position, prev, entry } = *arrival;
        self.head = self.head.max(position.offset);
        let delivery = Delivery {
            channel: self.channel,
            position,
            prev,
            skipped: false,
            // The subscribers of a topic know its name.
            topic: self.filter.then_some(&entry.topic),
            body: &entry.body,
        };
        if let Messages::None = self.messages {
            self.messages = Messages::Stored(Box::default());
        }
        let Messages::Stored(frames) = &mut self.messages else { unreachable!("a topic has no matches") };
        frames.push(&delivery, entry.ingress, entry.ttl_ms);
    }

    pub(crate) fn generation(&self) -> Generation {
        self.generation
    }

    fn last_offset(&self) -> Offset {
        let last = match &self.messages {
            Messages::None => None,
            Messages::Stored(frames) => frames.last(),
            Messages::Matched(matches) => matches.back().map(|last| last.offset),
        };
        last.unwrap_or(self.start)
    }

    /// The position of the last message in this log, or the log start offset if it is empty.
    pub(crate) fn last(&self) -> Position {
        self.position(self.last_offset())
    }

    /// Evicts the oldest message. Returns false if there is none.
    pub(crate) fn evict(&mut self) -> bool {
        let offset = match &mut self.messages {
            Messages::None => None,
            Messages::Stored(frames) => frames.pop_front().map(|entry| entry.offset),
            Messages::Matched(matches) => matches.pop_front().map(|matched| matched.offset),
        };
        let Some(offset) = offset else { return false };
        self.first_index += 1;
        if !mutations::on(Mutation::FloorNotRaised) {
            self.start = offset;
        }
        self.invariants();
        true
    }

    /// Whether the log has more than one message and more than `bytes` of frames. The messages of a filter count only for the
    /// logs that store them.
    pub(crate) fn exceeds(&self, bytes: u32) -> bool {
        self.frames().is_some_and(|frames| frames.len() > 1 && frames.frame_bytes() > bytes as usize)
    }

    /// Frees the unused memory if that is at least a quarter, and otherwise evicts the older half of the messages. Returns the
    /// number of evicted messages.
    pub(crate) fn give_back(&mut self) -> usize {
        let memory = self.memory();
        self.shrink();
        if 4 * self.memory() <= 3 * memory {
            return 0;
        }
        let (used, mut evicted) = (self.memory_used(), 0);
        while 2 * self.memory_used() > used && self.evict() {
            evicted += 1;
        }
        self.shrink();
        evicted
    }

    /// Frees the unused memory if most of the memory is unused.
    pub(crate) fn tidy(&mut self) {
        if self.len() == 0 || (self.memory() > KEPT_BYTES && 4 * self.memory_used() < self.memory()) {
            self.shrink();
        }
    }

    /// Frees unused memory.
    fn shrink(&mut self) {
        match &mut self.messages {
            Messages::None => return,
            Messages::Stored(frames) => frames.shrink(),
            Messages::Matched(matches) => matches.shrink_to_fit(),
        }
        if self.len() == 0 {
            self.messages = Messages::None;
        }
    }

    /// Memory of its messages and their index in bytes.
    pub(crate) fn memory(&self) -> usize {
        match &self.messages {
            Messages::None => 0,
            Messages::Stored(frames) => size_of::<Frames>() + frames.memory(),
            Messages::Matched(matches) => size_of::<VecDeque<Match>>() + matches.capacity() * MATCH_BYTES,
        }
    }

    /// The part of [`TopicLog::memory`] that its messages use.
    fn memory_used(&self) -> usize {
        match &self.messages {
            Messages::None => 0,
            Messages::Stored(frames) => frames.memory_used(),
            Messages::Matched(matches) => matches.len() * MATCH_BYTES,
        }
    }

    /// The stored messages; `None` if there are none, and for filters.
    pub(crate) fn frames(&self) -> Option<&Frames> {
        if let Messages::Stored(frames) = &self.messages { Some(frames) } else { None }
    }

    /// The match at a relative index, see [`TopicLog::relative_index`].
    pub(crate) fn matched(&self, relative: usize) -> Option<&Match> {
        if let Messages::Matched(matches) = &self.messages { matches.get(relative) } else { None }
    }

    /// All matches, oldest first.
    pub(crate) fn matches(&self) -> impl Iterator<Item = Match> + '_ {
        let matches = if let Messages::Matched(matches) = &self.messages { Some(matches) } else { None };
        matches.into_iter().flat_map(|matches| matches.iter().copied())
    }

    /// Number of messages.
    pub(crate) fn len(&self) -> usize {
        match &self.messages {
            Messages::None => 0,
            Messages::Stored(frames) => frames.len(),
            Messages::Matched(matches) => matches.len(),
        }
    }

    pub(crate) fn head(&self) -> Position {
        self.position(self.head)
    }

    pub(crate) fn position(&self, offset: Offset) -> Position {
        Position { generation: self.generation, offset }
    }

    /// The position before the last message; the head if there is none.
    pub(crate) fn before_last(&self) -> Position {
        self.position(if self.head > self.start { self.head_prev } else { self.head })
    }

    /// The position before the first message: everything up to here is evicted.
    pub(crate) fn first_prev(&self) -> Position {
        let first = match &self.messages {
            Messages::None => None,
            Messages::Stored(frames) => frames.first().map(|first| first.prev),
            Messages::Matched(matches) => matches.front().map(|first| first.prev),
        };
        self.position(first.unwrap_or(self.start))
    }

    /// Index of the first message after `cursor`, or of the next one to be appended.
    pub(crate) fn index_after(&self, cursor: Position) -> u64 {
        if cursor.generation != self.generation {
            return self.first_index;
        }
        let passed = match &self.messages {
            Messages::None => 0,
            Messages::Stored(frames) => frames.passed(cursor.offset),
            Messages::Matched(matches) => matches.partition_point(|matched| matched.offset <= cursor.offset),
        };
        self.first_index + passed as u64
    }

    /// Converts an index to one relative to the oldest retained message. The result is 0 for an evicted message.
    pub(crate) fn relative_index(&self, index: u64) -> usize {
        (index.max(self.first_index) - self.first_index) as usize
    }

    /// The offset of the message at `index`.
    pub(crate) fn offset(&self, index: u64) -> Option<Offset> {
        let at = index.checked_sub(self.first_index)? as usize;
        match &self.messages {
            Messages::None => None,
            Messages::Stored(frames) => frames.entry(at).map(|entry| entry.offset),
            Messages::Matched(matches) => matches.get(at).map(|matched| matched.offset),
        }
    }

    /// The offset before the message at `index`.
    pub(crate) fn prev(&self, index: u64) -> Option<Offset> {
        let at = index.checked_sub(self.first_index)? as usize;
        match &self.messages {
            Messages::None => None,
            Messages::Stored(frames) => frames.entry(at).map(|entry| entry.prev),
            Messages::Matched(matches) => matches.get(at).map(|matched| matched.prev),
        }
    }

    /// Index entry of the message at `index` of a log that stores messages.
    pub(crate) fn entry(&self, index: u64) -> Option<&IndexEntry> {
        self.frames()?.entry(usize::try_from(index.checked_sub(self.first_index)?).ok()?)
    }

    /// The message at `index` of a log that stores messages.
    pub(crate) fn message(&self, index: u64) -> Option<(IndexEntry, Delivery<'_>)> {
        let entry = *self.entry(index)?;
        let relative = self.relative_index(index);
        let mut decoder = Decoder::new(Direction::ToClient);
        decoder.agree_compact();
        match decoder.step(self.frames()?.slice(relative..relative + 1)) {
            Ok(Step::Frame(Frame { payload: Payload::Delivery(delivery), .. }, _)) => Some((entry, delivery)),
            other => unreachable!("a stored frame is {other:?}"),
        }
    }

    /// Index of the next message to be appended.
    pub(crate) fn next_index(&self) -> u64 {
        self.first_index + self.len() as u64
    }

    /// Index of the oldest message.
    pub(crate) fn first_index(&self) -> u64 {
        self.first_index
    }

    pub(crate) fn readers(&self) -> &[ReaderCursor] {
        self.readers.as_ref().map_or(&[], |readers| readers)
    }

    pub(crate) fn prefetch_readers(&self) {
        self.readers.as_deref().into_iter().for_each(crate::broker::base::prefetch::prefetch);
    }

    pub(crate) fn readers_mut(&mut self) -> &mut [ReaderCursor] {
        self.readers.as_mut().map_or(&mut [], |readers| readers)
    }

    /// Index of a reader among [`TopicLog::readers`].
    pub(crate) fn find_reader(&self, reader: Reader) -> Option<usize> {
        self.readers().iter().position(|cursor| cursor.reader == reader)
    }

    /// As [`TopicLog::find_reader`], if the reader still follows the log with this copy.
    pub(crate) fn find_copy(&self, reader: Reader, copy: TopicLogId) -> Option<usize> {
        self.readers().iter().position(|cursor| cursor.reader == reader && cursor.topic_log == copy)
    }

    pub(crate) fn add_reader(&mut self, cursor: ReaderCursor) {
        // Most topics that have a reader have only one.
        self.readers.get_or_insert_with(|| Box::new(Vec::with_capacity(1))).push(cursor);
    }

    pub(crate) fn remove_reader(&mut self, at: usize) -> ReaderCursor {
        self.readers.get_or_insert_default().swap_remove(at)
    }

    pub(crate) fn is_proxied(&self) -> bool {
        self.source == Source::Upstream
    }

    /// Whether the state of the log has arrived, from its partition or from the log that it follows.
    pub(crate) fn has_state(&self) -> bool {
        self.generation > Generation(0)
    }

    pub(crate) fn name(&self) -> TopicLogName {
        TopicLogName { text: self.text.clone(), partition: self.partition, filter: self.filter }
    }

    /// What a reader gets next, or `None` if it has caught up.
    pub(crate) fn next_sent(&self, reader: &ReaderCursor) -> Option<NextSent> {
        if reader.sent < self.lost() {
            return Some(NextSent::Lost(self.lost()));
        }
        let mut index = reader.next_index.max(self.first_index);
        // The reader may already have got this message from another replica.
        if self.offset(index).is_some_and(|offset| self.position(offset) <= reader.sent)
            && !mutations::on(Mutation::OldMessagePassedOn)
        {
            index = self.index_after(reader.sent);
        }
        if index < self.next_index() {
            return Some(NextSent::Message(index));
        }
        // The last messages were evicted, so no `prev` shows that they are missing.
        (reader.sent < self.last()).then_some(NextSent::Lost(self.last()))
    }

    /// Records that `next` was sent to the reader at `at`. Returns whether more messages wait for it.
    pub(crate) fn sent(&mut self, at: usize, next: NextSent) -> bool {
        let (sent, next_index) = match next {
            NextSent::Lost(to) => (to, self.readers()[at].next_index.max(self.first_index)),
            NextSent::Message(index) => {
                let offset = self.offset(index).unwrap_or_default();
                (self.position(offset), index + 1)
            }
        };
        let has_more = self.next_index() > next_index;
        let reader = &mut self.readers_mut()[at];
        (reader.sent, reader.next_index, reader.queued) = (sent, next_index, has_more);
        has_more
    }

    /// Makes the reader at `at` skip the message at `index`, which was evicted from the log of its topic.
    pub(crate) fn passed_over(&mut self, at: usize, index: u64) {
        self.readers_mut()[at].next_index = index + 1;
    }

    /// Records that the reader at `at` has caught up.
    pub(crate) fn caught_up(&mut self, at: usize) {
        let next_index = self.next_index();
        let reader = &mut self.readers_mut()[at];
        (reader.queued, reader.next_index) = (false, next_index);
    }

    /// Removes all readers.
    pub(crate) fn take_readers(&mut self) -> Vec<ReaderCursor> {
        self.readers.take().map(|readers| *readers).unwrap_or_default()
    }

    /// Whether it has no subscribers and no readers.
    pub(crate) fn is_idle(&self) -> bool {
        self.subscribers.is_empty() && self.readers().is_empty()
    }

    /// The message at a relative index, in a log that stores messages.
    pub(crate) fn item(&self, relative: usize, now: Time) -> Option<Item> {
        let IndexEntry { offset, prev, .. } = *self.frames()?.entry(relative)?;
        let is_expired = self.is_expired(relative, now);
        Some(Item { offset, prev, is_expired, is_evicted: false })
    }

    fn is_expired(&self, relative: usize, now: Time) -> bool {
        self.frames().is_some_and(|frames| {
            frames.has_ttl() && frames.entry(relative).is_some_and(|entry| entry.expired(now))
        })
    }

    /// Next output for a subscription at `cursor`, whose next message has `index`. `item` returns the message at a relative
    /// index.
    pub(crate) fn next_step(
        &self,
        cursor: Position,
        index: u64,
        item: impl Fn(usize) -> Option<Item>,
    ) -> Option<NextStep> {
        let mut at = self.relative_index(index);
        // A copy that is being filled from its home shard can receive messages that are before the cursor.
        while let Some(passed) = item(at)
            && self.position(passed.offset) <= cursor
        {
            at += 1;
        }
        // The common case returns before the first entry is read, which saves a cache miss.
        if at >= self.len() && cursor >= self.last() {
            return None;
        }
        let mut evicted = None;
        while let Some(gone) = item(at)
            && gone.is_evicted
        {
            evicted = Some(self.position(gone.offset));
            at += 1;
        }
        let to = match item(at) {
            Some(next) => self.position(next.prev),
            None => evicted.unwrap_or_else(|| self.first_prev()),
        };
        let gap = (cursor < to).then(|| (to, self.gap_reason(cursor, to)));
        let mut expired = None;
        while let Some(dead) = item(at)
            && dead.is_expired
            && !dead.is_evicted
            && !mutations::on(Mutation::ExpiredDelivered)
            && expired.is_none_or(|before| before == self.position(dead.prev))
        {
            expired = Some(self.position(dead.offset));
            at += 1;
        }
        let after = expired.unwrap_or(to);
        let follows = |next: &Item| {
            expired.is_none() || self.position(next.prev) == after && !next.is_expired && !next.is_evicted
        };
        let message = item(at).filter(follows).map(|_| self.first_index + at as u64);
        let step = NextStep { gap, expired, message };
        if gap.is_none() && expired.is_none() && message.is_none() { None } else { Some(step) }
    }

    fn gap_reason(&self, cursor: Position, to: Position) -> GapReason {
        if cursor.generation < to.generation {
            GapReason::Generation
        } else if to.offset <= self.uncertain_to {
            GapReason::Uncertain
        } else {
            GapReason::Overflow
        }
    }

    fn invariants(&self) {
        debug_assert!(self.head >= self.last_offset() || mutations::on(Mutation::FloorNotRaised));
        debug_assert!(self.head_prev <= self.head);
    }
}
