//! Topic log: recent messages of one topic, or of one filter in one partition, on one shard.
//!
//! The home shard of the partition has the original log. Other shards are readers of it: they keep a copy of
//! the latest messages for their own subscribers. If a reader or subscriber is too slow, messages are evicted
//! before it gets them, which the `prev` of the next message shows.
//!
//! ```text
//!        start        first_index              next_index
//!          ▼              ▼                        ▼
//!  ·····evicted·····│ m │ m │ m │ m │ m │ m │ m │
//!                         ▲cursor of a session
//! ```
//!
//! The original log of a topic in memory has its history. Other logs only have copies of the latest messages,
//! which all their subscribers share, see `super::limits`. They read earlier ones from the topics, see
//! `super::pages`.
//!
//! A message has an offset in its partition, which is the same on all nodes, and an index, which counts the
//! messages of this log on this shard. The offsets of a topic are not consecutive, so each message has a
//! `prev`: the offset of the one before it.

mod reader;

use multibeam_model::log_name::TopicLogName;
pub use reader::{NextSent, Reader, ReaderCursor};

use super::blocks::Block;
use super::idle::Kept;
use super::marks::Marks;
use super::memory::{Owner, PoolKind};
use crate::log::frames::Frames;
use crate::log::segment::IndexEntry;
use multibeam_model::body::SharedBody;
use multibeam_model::class::{Lane, LaneId, PartitionId};
use multibeam_model::entry::{Entry, exceeds_frame, is_at_most_once};
use multibeam_model::identity::UserId;
use multibeam_model::ids::{ClientSlot, SubIndex};
use multibeam_model::mutations::{self, Mutation};
use multibeam_model::page::losses::Losses;
use multibeam_model::{ShardId, Time};
use multibeam_wire::{
    ChannelId, Decoder, Delivery, Direction, Frame, GapReason, Generation, Offset, Payload, Position, Step,
};
use smallvec::SmallVec;
use smol_str::SmolStr;
use std::sync::Arc;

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
    /// No message after this position was ever delivered. It saves the check of the cursors up to here.
    /// `None` if the home shard cannot know, because another node leads.
    pub newest: Option<Position>,
}

/// Identifies a subscription to a topic log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct SubscriberRef {
    pub(crate) client: ClientSlot,
    pub(crate) sub: SubIndex,
}

/// Where the messages of a topic log come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// This is the original log, on the home shard of a node with a replica of the partition.
    Replica,
    /// This is a copy on another shard of the node.
    HomeShard,
    /// This is a copy on the home shard of a proxy, which follows a log of another node.
    Upstream,
}

/// How far the subscribers of a topic log have been woken for a broadcast.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Waking {
    /// No pass over the subscribers is needed.
    Done,
    /// A pass over the subscribers is queued, and has not begun.
    Queued,
    /// A pass has begun, and continues in later turns.
    Running,
    /// The log has changed since the pass began, so another pass has to follow.
    Outdated,
}

/// Logs with up to this much memory keep it when messages expire.
const KEPT_BYTES: usize = 1024;

/// A large log gives memory back in steps of this size, so that it does not lose more messages than the
/// budget requires.
const GIVEN_BACK_BYTES_MAX: usize = 1 << 20;

/// One topic, or one filter in one partition, on this shard.
#[derive(Debug)]
pub struct TopicLog {
    /// Topic name or filter; up to 23 bytes are stored inline.
    pub text: SmolStr,
    /// The channel id in the stored frames. Subscribers use the same id if possible.
    pub channel: ChannelId,
    pub partition: PartitionId,
    pub(crate) home: ShardId,
    pub(crate) source: Source,
    /// As [`TopicLogName::filter`].
    pub filter: bool,
    pub(crate) lane: Lane,
    pub(super) kept: Kept,
    /// The user that its messages are charged to, and the log itself while it is idle.
    pub(super) owner: Owner,
    /// The kind of pool that its messages are charged to.
    pub(super) pool: PoolKind,
    /// Whether it is in its partition's index of topic names.
    pub(super) is_indexed: bool,
    pub(crate) waking: Waking,
    /// Whether its subscribers and readers are going to be told of its [progress](TopicLog::passed).
    pub(crate) is_progress_queued: bool,
    /// Unanswered requests for the state of the log that this copy follows.
    pub(crate) pending_replies: u16,
    pub(crate) subscribers: SmallVec<SubscriberRef, 2>,
    #[allow(clippy::box_collection, reason = "most topic logs have none; a box takes one word")]
    readers: Option<Box<Vec<ReaderCursor>>>,
    /// When it became idle, or got a later message. It decides which idle topic is evicted first.
    pub(super) idle_since: Time,
    /// The tick at which its first messages expire, or 0 if no expiry is scheduled.
    pub(super) expiry_tick: u32,
    generation: Generation,
    /// The log start offset: all messages up to here are evicted.
    start: Offset,
    /// Whole topics were evicted up to here, so a reported gap may not contain any message.
    uncertain_to: Offset,
    /// The messages that are gone after this offset had expired, or were promised only for a short time. No
    /// subscriber has lost them.
    overflow_to: Offset,
    /// The newest message that the log is known to have had. A copy may not have received it yet.
    head: Offset,
    /// The message before `head`.
    head_prev: Offset,
    /// See [`TopicLog::passed`].
    passed_to: Offset,
    /// The index of the oldest message. It never decreases, so an index never stands for two messages.
    first_index: u64,
    /// An empty log allocates no memory.
    frames: Option<Box<Frames>>,
}

/// A message to be appended.
#[derive(Clone, Copy, Debug)]
pub struct Arrival<'a> {
    pub position: Position,
    /// The message before it in the log.
    pub prev: Offset,
    pub entry: &'a Entry,
}

/// Next output for a subscription; at least one field is set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NextStep {
    /// Missing messages up to this position.
    pub gap: Option<(Position, GapReason)>,
    /// Expired messages after them, up to this position.
    pub(crate) expired: Option<Position>,
    /// Index of the next message.
    pub message: Option<u64>,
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
            lane: name.lane,
            kept: Kept::ForUsers,
            owner: Owner::NOBODY,
            pool: PoolKind::Young,
            is_indexed: false,
            waking: Waking::Done,
            is_progress_queued: false,
            pending_replies: 0,
            subscribers: SmallVec::new(),
            readers: None,
            idle_since: Time(0),
            expiry_tick: 0,
            generation: state.generation,
            start: state.start,
            uncertain_to: state.uncertain_to,
            overflow_to: state.start,
            head: state.head,
            head_prev: state.head_prev,
            passed_to: Offset(0),
            first_index: 0,
            frames: None,
        }
    }

    /// The user for the messages that are read from this log.
    pub fn user(&self) -> UserId {
        self.frames().map(|frames| frames.user).unwrap_or_default()
    }

    pub(super) fn set_user(&mut self, user: UserId) {
        if let Some(frames) = &mut self.frames {
            frames.user = user;
        }
    }

    /// State for a new reader.
    pub fn state(&self) -> TopicLogState {
        TopicLogState {
            generation: self.generation,
            start: self.first_prev().offset,
            head: self.head,
            head_prev: self.head_prev,
            uncertain_to: self.uncertain_to,
            newest: None,
        }
    }

    /// Applies the state that the home shard or the upstream node has sent for this copy.
    pub fn apply_state(&mut self, state: TopicLogState) {
        // Only the first reply says where the copy begins. After that, its own messages and losses decide.
        if !self.has_state() {
            self.generation = state.generation;
            self.start = state.start;
            self.overflow_to = state.start;
            self.uncertain_to = state.uncertain_to;
        }
        // A reply must not take the end offset back. It may come from another replica that is behind the
        // former one.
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
        self.passed_to = Offset(0);
        self.begin_after(Offset(0));
    }

    /// Begins a new generation that has the same messages at the same offsets. They get new indexes, so that
    /// all readers continue with the first of them. Called after a recovery from a lost quorum (D19).
    pub(super) fn relabel(&mut self, generation: Generation) {
        self.generation = generation;
        // The stored frames contain their generation, so each has to be encoded again.
        let mut relabelled: Option<Box<Frames>> = None;
        for index in self.first_index..self.next_index() {
            let (entry, stored) = self.message(index).expect("the index is in the log");
            let delivery = Delivery { position: self.position(entry.offset), ..stored };
            let frames = relabelled.get_or_insert_default();
            frames.at_most_once = self.at_most_once();
            frames.marks = self.marks();
            frames.user = self.user();
            match self.large_body(index) {
                None => frames.push(&delivery, entry.ingress, entry.ttl_ms()),
                Some(body) => {
                    let head = Delivery { body: &[], ..delivery };
                    frames.push_large(&head, Arc::clone(body), entry.ingress, entry.ttl_ms());
                }
            }
        }
        self.first_index = self.next_index();
        self.frames = relabelled;
        self.shrink();
    }

    /// The log has no message between its last one and this position. The log of a lane sets it when messages
    /// have gone to the other lanes, and any other log on request.
    #[inline]
    pub(crate) fn passed(&self) -> Position {
        self.position(self.passed_to)
    }

    pub(crate) fn pass_to(&mut self, to: Offset) {
        self.passed_to = self.passed_to.max(to);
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

    /// Discards all messages, and begins where the same log of another replica does. `losses` says what that
    /// log has lost before its start.
    pub(super) fn adopt(&mut self, losses: &Losses) {
        self.begin_after(losses.to);
        self.uncertain_to = losses.uncertain_to.min(losses.to);
        self.overflow_to = losses.overflow_to.min(losses.to);
        // The first index also counts the evicted messages, and so estimates how many a subscriber has lost.
        self.first_index = self.first_index.max(losses.messages_max.min(losses.to.0));
    }

    /// The offset after which only expired messages are missing.
    pub(super) const fn overflow_to(&self) -> Offset {
        self.overflow_to
    }

    /// Records that messages up to an offset are missing although they had not expired.
    pub(crate) fn note_overflow(&mut self, to: Offset) {
        self.overflow_to = to;
    }

    /// The number of messages that this log has had and does not have any more.
    pub(crate) const fn evicted(&self) -> u64 {
        self.first_index
    }

    /// Discards all messages, and lets the log begin after `start`.
    fn begin_after(&mut self, start: Offset) {
        self.first_index = self.next_index();
        self.frames = None;
        self.start = start;
        self.overflow_to = start;
        self.head = start;
        self.head_prev = start;
        self.invariants();
    }

    /// Adds the next message. Callers have to drop or correct what a peer sends in another generation or out
    /// of order.
    #[inline(always)]
    pub(crate) fn append(&mut self, arrival: &Arrival<'_>) {
        let Arrival { position, prev, entry } = *arrival;
        assert_eq!(position.generation, self.generation, "{position} in another generation");
        assert!(self.last_offset() <= prev, "{} out of order", self.text);
        assert!(prev < position.offset, "{} out of order", self.text);
        // A new copy knows the end offset from its state, and then receives the messages up to there.
        if position.offset > self.head {
            self.head = position.offset;
            self.head_prev = prev;
        }
        let delivery = Delivery {
            channel: self.channel,
            position,
            prev,
            skipped: false,
            // The subscribers of a topic know its name.
            topic: self.filter.then_some(&entry.topic),
            metadata: entry.metadata(),
            body: &entry.body,
        };
        let frames = self.frames.get_or_insert_default();
        frames.at_most_once += usize::from(is_at_most_once(&entry.properties.headers));
        let ttl_ms = entry.properties.ttl_ms;
        match entry.large_body() {
            None => frames.push(&delivery, entry.ingress, ttl_ms),
            Some(body) => frames.push_large(
                &Delivery { body: &[], ..delivery },
                Arc::clone(body),
                entry.ingress,
                ttl_ms,
            ),
        }
        self.invariants();
    }

    pub fn generation(&self) -> Generation {
        self.generation
    }

    fn last_offset(&self) -> Offset {
        self.frames().and_then(Frames::last).unwrap_or(self.start)
    }

    /// The position of the last message in this log, or the log start offset if it is empty.
    pub(crate) fn last(&self) -> Position {
        self.position(self.last_offset())
    }

    /// Evicts the oldest message. Returns false if there is none.
    pub(crate) fn evict(&mut self) -> bool {
        let has_evicted = self.evict_spent();
        if has_evicted {
            // Unlike a message that expires by its QoS or time to live, this one was still expected, so a
            // subscriber that has not got it has lost it.
            self.overflow_to = self.overflow_to.max(self.start);
        }
        has_evicted
    }

    /// As [`TopicLog::evict`], for a message that no subscriber can expect any more. Its gap has the reason
    /// `Expired`.
    pub(super) fn evict_spent(&mut self) -> bool {
        let was_at_most_once = self.is_first_at_most_once();
        let Some(frames) = &mut self.frames else { return false };
        let Some(IndexEntry { offset, .. }) = frames.pop_front() else { return false };
        frames.at_most_once -= usize::from(was_at_most_once);
        self.first_index += 1;
        self.start = offset;
        self.invariants();
        true
    }

    /// Evicts the oldest messages for as long as a condition holds. Returns their number.
    #[inline]
    pub(super) fn evict_while(&mut self, condition: impl Fn(&Self) -> bool) -> usize {
        let mut evicted = 0;
        while condition(self) && self.evict() {
            evicted += 1;
        }
        evicted
    }

    /// The oldest message.
    pub(super) fn first(&self) -> Option<&IndexEntry> {
        self.frames()?.first()
    }

    /// Whether the oldest message was published with QoS 0.
    #[inline]
    pub(super) fn is_first_at_most_once(&self) -> bool {
        match self.at_most_once() {
            // The frame only has to be decoded if the log has messages of both kinds.
            0 => false,
            count if count == self.len() => true,
            _ => self.has_at_most_once_at(self.first_index),
        }
    }

    /// Whether the message at `index` was published with QoS 0. This decodes its frame.
    #[inline(never)]
    fn has_at_most_once_at(&self, index: u64) -> bool {
        self.message(index).is_some_and(|(_, message)| is_at_most_once(message.metadata.headers.as_bytes()))
    }

    /// Whether it has a message that was not published with QoS 0.
    pub(crate) fn has_reliable_messages(&self) -> bool {
        self.at_most_once() < self.len()
    }

    /// The number of messages with QoS 0.
    pub(super) fn at_most_once(&self) -> usize {
        self.frames().map_or(0, |frames| frames.at_most_once)
    }

    /// Evicts the oldest message, and further ones while `may_evict` holds, but no more than half of the log
    /// or [`GIVEN_BACK_BYTES_MAX`]. It then frees the unused memory, and returns the number of evicted
    /// messages.
    pub(super) fn give_back(&mut self, may_evict: impl Fn(&Self) -> bool) -> usize {
        let used = self.memory_used();
        let kept = used - used.div_ceil(2).min(GIVEN_BACK_BYTES_MAX);
        // One message goes in any case. Freeing memory alone would not last, because the next message makes
        // the log grow again.
        let mut evicted = usize::from(self.evict());
        evicted += self.evict_while(|log| log.memory_used() > kept && may_evict(log));
        self.shrink();
        evicted
    }

    /// Whether [`TopicLog::shrink`] would free much of its memory.
    pub(super) fn has_slack(&self) -> bool {
        self.frames().is_some_and(|frames| 8 * frames.slack() > self.memory())
    }

    /// The time by which the log is ordered for eviction. It is 0 for a log without frames.
    pub(super) fn listed_at(&self) -> Time {
        self.frames().map_or(Time(0), |frames| frames.listed_at)
    }

    pub(super) fn set_listed_at(&mut self, time: Time) {
        if let Some(frames) = &mut self.frames {
            frames.listed_at = time;
        }
    }

    pub(super) fn set_marks(&mut self, marks: Marks) {
        if let Some(frames) = &mut self.frames {
            frames.marks = marks;
        }
    }

    /// Frees the unused memory if most of the memory is unused.
    pub(crate) fn tidy(&mut self) {
        if self.len() == 0 || (self.memory() > KEPT_BYTES && 4 * self.memory_used() < self.memory()) {
            self.shrink();
        }
    }

    /// Frees unused memory.
    pub(super) fn shrink(&mut self) {
        self.frames.take_if(|frames| frames.is_empty());
        if let Some(frames) = &mut self.frames {
            frames.shrink();
        }
    }

    /// Memory of its messages and their index in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.frames().map_or(0, |frames| size_of::<Frames>() + frames.memory())
    }

    /// The part of [`TopicLog::memory`] that its messages use.
    pub(super) fn memory_used(&self) -> usize {
        self.frames().map_or(0, Frames::memory_used)
    }

    /// The stored messages. It may be `None` if there are none.
    pub fn frames(&self) -> Option<&Frames> {
        self.frames.as_deref()
    }

    /// Length of the stored frame of the message at `index`.
    #[inline]
    pub fn frame_len(&self, index: u64) -> usize {
        self.frames().map_or(0, |frames| frames.frame_len(self.relative_index(index)))
    }

    /// Number of messages.
    pub fn len(&self) -> usize {
        self.frames().map_or(0, Frames::len)
    }

    /// Whether the log may have a message in a block, or has its end offset there. It does not read the
    /// messages, which saves a cache miss.
    pub(super) fn needs_block(&self, block: Block) -> bool {
        self.start < block.end().min(self.head) || Block::of(self.head) == block
    }

    pub fn head(&self) -> Position {
        self.position(self.head)
    }

    pub fn position(&self, offset: Offset) -> Position {
        Position { generation: self.generation, offset }
    }

    /// The position before the last message; the end offset if there is none.
    pub(crate) fn before_last(&self) -> Position {
        self.position(if self.head > self.start { self.head_prev } else { self.head })
    }

    /// The position after which a new cache of this log begins. Its subscribers read earlier messages by
    /// pages. The cache of a topic gets the last message, so that a subscription that starts with that one
    /// needs no page.
    pub(crate) fn start_of_cache(&self) -> Position {
        let last_index = self.next_index().checked_sub(1).filter(|_| !self.filter);
        match last_index.and_then(|index| self.prev(index)) {
            Some(before_last) => self.position(before_last),
            None => self.last(),
        }
    }

    /// The position before the first message: everything up to here is evicted.
    pub fn first_prev(&self) -> Position {
        self.position(self.frames().and_then(Frames::first).map_or(self.start, |first| first.prev))
    }

    /// Index of the first message after `cursor`, or of the next one to be appended.
    pub fn index_after(&self, cursor: Position) -> u64 {
        // The offset of a cursor means nothing in another generation.
        if cursor.generation != self.generation {
            return self.first_index;
        }
        self.first_index + self.frames().map_or(0, |frames| frames.count_up_to(cursor.offset)) as u64
    }

    /// Converts an index to one relative to the oldest retained message. The result is 0 for an evicted
    /// message.
    pub fn relative_index(&self, index: u64) -> usize {
        (index.max(self.first_index) - self.first_index) as usize
    }

    /// The offset of the message at `index`.
    pub fn offset(&self, index: u64) -> Option<Offset> {
        self.entry(index).map(|entry| entry.offset)
    }

    /// The offset before the message at `index`.
    pub fn prev(&self, index: u64) -> Option<Offset> {
        self.entry(index).map(|entry| entry.prev)
    }

    /// The index entry of the message at `index`. `None` if that was evicted, or is not appended yet.
    pub(crate) fn entry(&self, index: u64) -> Option<&IndexEntry> {
        let relative = usize::try_from(index.checked_sub(self.first_index)?).ok()?;
        self.frames()?.entry(relative)
    }

    /// The message at `index`, unless it was evicted.
    pub fn message(&self, index: u64) -> Option<(IndexEntry, Delivery<'_>)> {
        let entry = *self.entry(index)?;
        let relative = self.relative_index(index);
        let mut decoder = Decoder::new(Direction::ToClient);
        decoder.agree_compact();
        match decoder.step(self.frames()?.slice(relative..relative + 1)) {
            Ok(Step::Frame(Frame { payload: Payload::Delivery(delivery), .. }, _)) => {
                let body = self.large_body(index).map_or(delivery.body, |large| large);
                Some((entry, Delivery { body, ..delivery }))
            }
            // This shard has encoded the frame itself, in `Segment::push`.
            other => unreachable!("a stored frame is {other:?}"),
        }
    }

    /// The shared body of the message at `index`, if that is too large for a frame.
    #[inline]
    pub fn large_body(&self, index: u64) -> Option<&SharedBody> {
        self.frames()?.large_body(self.relative_index(index))
    }

    /// As [`TopicLog::large_body`], for a result of [`TopicLog::message`].
    #[inline]
    pub(crate) fn large_body_of(&self, delivery: &Delivery<'_>) -> Option<&SharedBody> {
        // The size is checked first, because finding the index takes a binary search.
        if !exceeds_frame(delivery.metadata.headers.as_bytes(), delivery.body) {
            return None;
        }
        self.large_body(self.index_after(delivery.position) - 1)
    }

    /// Index of the next message to be appended.
    pub fn next_index(&self) -> u64 {
        self.first_index + self.len() as u64
    }

    pub(crate) fn is_proxied(&self) -> bool {
        self.source == Source::Upstream
    }

    /// Whether this is the log of a topic in this node's replica, from which filters read their pages.
    pub(super) fn is_original_topic(&self) -> bool {
        self.source == Source::Replica && !self.filter
    }

    /// Whether the state of the log has arrived, from its partition or from the log that it follows.
    pub(crate) fn has_state(&self) -> bool {
        self.generation > Generation(0)
    }

    pub fn name(&self) -> TopicLogName {
        TopicLogName {
            text: self.text.clone(),
            partition: self.partition,
            filter: self.filter,
            lane: self.lane,
        }
    }

    pub const fn lane_id(&self) -> LaneId {
        LaneId { partition: self.partition, lane: self.lane }
    }

    /// Whether it has no subscribers and no readers.
    pub(crate) fn is_idle(&self) -> bool {
        self.subscribers.is_empty() && self.readers().is_empty()
    }

    /// Next output for a subscription at `cursor`, whose next message has `index`. `None` if it has caught
    /// up. It changes nothing. Messages whose time to live is over at `now` are reported as expired instead
    /// of returned.
    #[inline(always)]
    pub fn next_step(&self, cursor: Position, index: u64, now: Time) -> Option<NextStep> {
        let entry = |at| self.frames()?.entry(at);
        let mut at = self.relative_index(index);
        let mut next = entry(at);
        // A copy that is being filled from its home shard can receive messages that are before the cursor.
        while next.is_some_and(|passed| self.position(passed.offset) <= cursor) {
            at += 1;
            next = entry(at);
        }
        // The common case returns before the first entry is read, which saves a cache miss.
        if next.is_none() && cursor >= self.last() {
            return None;
        }
        // The `prev` of the next message shows whether anything is missing after the cursor. If the log is
        // empty, its start does.
        let missing_to = next.map_or_else(|| self.first_prev(), |next| self.position(next.prev));
        let gap = (cursor < missing_to).then(|| (missing_to, self.gap_reason(cursor, missing_to)));
        // Consecutive expired messages are skipped together. The run ends at a hole, whose gap needs a reason
        // of its own.
        let mut expired = None;
        while let Some(skipped) = next
            && skipped.expired(now)
            && !mutations::on(Mutation::ExpiredDelivered)
            && expired.is_none_or(|before| before == self.position(skipped.prev))
        {
            expired = Some(self.position(skipped.offset));
            at += 1;
            next = entry(at);
        }
        // A message after such a hole is left for the next step, which reports the hole first.
        let follows = |next: &&IndexEntry| {
            expired.is_none_or(|after| self.position(next.prev) == after && !next.expired(now))
        };
        let message = next.filter(follows).map(|_| self.first_index + at as u64);
        let step = NextStep { gap, expired, message };
        if gap.is_none() && expired.is_none() && message.is_none() { None } else { Some(step) }
    }

    /// Why the messages after `cursor` and up to `to` are missing.
    fn gap_reason(&self, cursor: Position, to: Position) -> GapReason {
        if cursor.generation < to.generation {
            GapReason::Generation
        } else if to.offset <= self.uncertain_to {
            GapReason::Uncertain
        } else if cursor.offset >= self.overflow_to {
            GapReason::Expired
        } else {
            GapReason::Overflow
        }
    }

    fn invariants(&self) {
        debug_assert!(self.head >= self.last_offset());
        debug_assert!(self.head_prev <= self.head);
    }
}
