//! Gives the same history to a replica in memory and to one on disk, and compares what a subscriber gets from
//! their pages.
//!
//! The two readers end their pages at different offsets, so the test compares the [`Outcome`] of each message
//! over all pages.
//!
//! They may differ in only two ways. A gap may or may not cover an evicted message that the subscriber has
//! not asked for. With the start `last`, the disk leaves out a message that was replaced after the
//! subscription began. Set `PROPTEST_CASES` to run more cases.

mod damage;
mod inherited;
mod repairs;
mod trims;

use super::{
    Block, CompactionLimits, FetchedHeads, HeadBlock, HeadBlockId, MissingHeads, Rewrite, Source, StoredLog,
    Summary, archive_heads, compact, matches, read,
};
use multibeam_broker::config::ShardConfig;
use multibeam_broker::log::Logs;
use multibeam_broker::log::topic_log::Arrival;
use multibeam_model::class::{Class, ClassSet, Lane, PartitionId, Retention, built_in};
use multibeam_model::entry::{Clock, Entry, Properties};
use multibeam_model::identity::UserId;
use multibeam_model::log_name::TopicLogName;
use multibeam_model::page::losses::Done;
use multibeam_model::page::{Page, PageRequest, Replay, ReplayKind};
use multibeam_model::store::{CellKey, Change, Context, NextTrim, Read, ReadKind, ReadResult};
use multibeam_model::trim::Limits;
use multibeam_model::{ShardId, Time};
use multibeam_wire::{Generation, Offset, Position, TopicFilter};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::num::NonZeroU32;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

const PARTITION: PartitionId = PartitionId::from_number(0);

const GENERATION: Generation = Generation(1);

/// The wall clock when the monotonic clock shows 0.
const START_MS: u64 = 1_000_000;

/// All times are multiples of this, because memory checks ages only that often.
const TICK_MS: u64 = 100;

/// Bodies are multiples of this size. The overhead of a message differs by a few bytes between memory and
/// disk, so a limit of bytes lies well between two multiples.
const BODY_BYTES: usize = 400;

/// More topics than the disk follows one by one.
const TOPICS: usize = 24;

/// The first topics begin with `b`, and get half of the messages. The others begin with `a`.
const FEW_TOPICS: usize = 3;

/// A subscriber that needs more pages than this is stuck.
const PAGES_MAX: usize = 2000;

#[derive(Clone, Copy, Debug)]
enum Event {
    Publish {
        topic: usize,
        size: usize,
        ttl_ticks: u32,
        is_last_value: bool,
    },
    Purge {
        topic: usize,
    },
    Wait {
        ticks: u64,
    },
    Flush,
    Compaction,
    /// The replica on disk moves some index entries to its file.
    Archive,
    /// Both replicas forget the topics that have no messages.
    EvictEmptyTopics,
    /// The replica on disk continues with what it has flushed.
    Restart,
}

#[derive(Clone, Copy, Debug)]
enum Start {
    /// After this percentage of the offsets.
    After(u64),
    First,
    Last,
    Values,
    /// Since this percentage of the time that has passed.
    Since(u64),
    Recent(u32),
}

/// What a subscriber learns of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Delivered,
    Expired,
    InGap,
    Skipped,
}

fn topic_name(topic: usize) -> String {
    if topic < FEW_TOPICS { format!("b.{topic}") } else { format!("a.{}", topic - FEW_TOPICS) }
}

fn name_of(text: &str) -> TopicLogName {
    TopicLogName::of_lane(
        text.into(),
        multibeam_model::class::LaneId { partition: PARTITION, lane: Lane::WHOLE },
    )
}

const fn position(offset: Offset) -> Position {
    Position { generation: GENERATION, offset }
}

/// A replica on disk, whose file is a map.
struct Disk {
    log: StoredLog,
    /// By their last offset.
    blocks: BTreeMap<Offset, Arc<Block>>,
    head_blocks: BTreeMap<HeadBlockId, Arc<HeadBlock>>,
    /// All summaries that were flushed.
    summary: Summary,
    block_bytes: usize,
    blocks_read: usize,
}

impl Source for Disk {
    type Error = Infallible;

    fn block(&mut self, offset: Offset) -> Result<Arc<Block>, Infallible> {
        self.blocks_read += 1;
        let flushed = || Arc::clone(self.blocks.range(offset..).next().unwrap().1);
        Ok(self.log.unflushed_block(offset).unwrap_or_else(flushed))
    }

    fn head_block(&mut self, id: HeadBlockId) -> Result<Option<Arc<HeadBlock>>, Infallible> {
        Ok(Some(self.log.unflushed_head_block(id).unwrap_or_else(|| Arc::clone(&self.head_blocks[&id]))))
    }

    fn with_log<T>(&mut self, work: impl FnOnce(&mut StoredLog) -> T) -> Result<T, Infallible> {
        Ok(work(&mut self.log))
    }
}

impl Disk {
    fn new(block_bytes: usize) -> Self {
        Self {
            log: StoredLog::new(GENERATION, block_bytes, CellKey(1)),
            blocks: BTreeMap::new(),
            head_blocks: BTreeMap::new(),
            summary: Summary::default(),
            block_bytes,
            blocks_read: 0,
        }
    }

    /// Continues with what it has flushed.
    fn restart(&mut self) {
        self.flush();
        self.log = StoredLog::restore(&mut self.summary.clone(), self.block_bytes, CellKey(1));
    }

    fn read(&mut self, classes: &Arc<ClassSet>, clock: Clock, step: u32, kind: ReadKind) -> ReadResult {
        let context = Context { epoch: 1, origin: 1, classes: Arc::clone(classes), clock };
        let end = self.log.commit();
        let request = Read { context, partition: PARTITION, generation: GENERATION, end, step, kind };
        let Ok(result) = read(self, &request, clock.wall_ms);
        result
    }

    fn next_trim(&mut self, classes: &Arc<ClassSet>, clock: Clock) -> NextTrim {
        let kind =
            ReadKind::Trim { limits: Limits::of(classes.class(PARTITION.class)), agreed_ms: clock.wall_ms };
        let ReadResult::Trim(next) = self.read(classes, clock, 1, kind) else { panic!("it is not a trim") };
        *next
    }

    fn apply(&mut self, change: &Change) {
        let mut fetched = FetchedHeads::default();
        loop {
            let mut missing = MissingHeads::new();
            self.log.load_heads_for(change, &fetched, &mut missing);
            if missing.is_empty() {
                return self.log.apply(change);
            }
            let Ok(()) = fetched.fetch(missing, |id| self.head_block(id));
        }
    }

    /// Advances the archive's clock hand by some steps. It deletes the empty index entries that are old at
    /// `retention_clock_ms`.
    fn archive(&mut self, steps: usize, retention: Retention, retention_clock_ms: u64) {
        for _ in 0..steps {
            let Ok(_) = archive_heads(self, retention, retention_clock_ms, self.block_bytes);
        }
    }

    fn flush(&mut self) {
        let Some(flush) = self.log.begin_flush() else { return };
        self.log.end_flush(&flush);
        self.head_blocks.retain(|id, _| !flush.replaced_head_blocks.contains(id));
        self.head_blocks.extend(flush.head_blocks);
        self.blocks.extend(flush.blocks.into_iter().map(|block| (block.to, block)));
        self.summary.merge(flush.summary);
    }

    /// With these, a complete compaction is always due, and takes one step.
    const fn compaction_limits(&self) -> CompactionLimits {
        CompactionLimits {
            block_bytes: self.block_bytes,
            step_bytes: usize::MAX,
            displaced_bytes_min: 0,
            check_interval: Duration::ZERO,
            purge_interval: Duration::ZERO,
        }
    }

    /// Compacts all blocks that were flushed.
    fn compact(&mut self, wall_ms: u64) {
        let limits = self.compaction_limits();
        let mut rewrite = Rewrite::default();
        self.log.begin_compaction_if_due(wall_ms, &limits);
        let Ok(()) = compact(self, wall_ms, wall_ms, &limits, &mut rewrite);
        self.blocks.retain(|to, _| !rewrite.removed.contains(to));
        self.blocks.extend(rewrite.blocks.into_iter().map(|block| (block.to, block)));
    }
}

fn memory_config(classes: &Arc<ClassSet>) -> ShardConfig {
    ShardConfig { classes: Arc::clone(classes), messages_bytes_max: usize::MAX / 2, ..ShardConfig::default() }
}

fn classes_with(retention: Retention) -> Arc<ClassSet> {
    let class = Class { partitions: 1, retain: retention, ..built_in().pop().unwrap() };
    Arc::new(ClassSet::complete(vec![class]).unwrap())
}

/// The two replicas.
struct Replicas {
    classes: Arc<ClassSet>,
    retention: Retention,
    memory: Logs,
    disk: Disk,
    /// The message at offset 1 comes first.
    published: Vec<Arc<Entry>>,
    has_evicted_topics: bool,
    now: Time,
}

impl Replicas {
    fn new(retention: Retention, block_bytes: usize) -> Self {
        let classes = classes_with(retention);
        let mut replicas = Self {
            memory: Logs::new(1, &memory_config(&classes)),
            disk: Disk::new(block_bytes),
            classes,
            retention,
            published: Vec::new(),
            has_evicted_topics: false,
            now: Time(0),
        };
        replicas.trim();
        replicas
    }

    const fn end(&self) -> Offset {
        Offset(self.published.len() as u64)
    }

    fn entry(&self, offset: Offset) -> &Entry {
        &self.published[offset.0 as usize - 1]
    }

    const fn wall_ms(&self) -> u64 {
        START_MS + self.now.0 / 1000
    }

    const fn clock(&self) -> Clock {
        Clock { now: self.now, wall_ms: self.wall_ms() }
    }

    /// Applies the next trim without an entry, so that both replicas keep the same offsets.
    fn trim(&mut self) {
        let NextTrim { trim, .. } = self.disk.next_trim(&self.classes, self.clock());
        let end = self.end();
        self.disk.log.header.trims.apply(end, &trim);
        self.disk.log.mark_changed();
    }

    fn apply(&mut self, events: &[Event]) {
        for event in events {
            match *event {
                Event::Publish { topic, size, ttl_ticks, is_last_value } => {
                    let ttl_ms = u64::from(ttl_ticks) * TICK_MS;
                    let properties = Properties { ttl_ms, is_last_value, ..Properties::default() };
                    self.publish(topic, properties, vec![self.published.len() as u8; size * BODY_BYTES]);
                }
                Event::Purge { topic } => self.publish(topic, Properties::of_purge(), Vec::new()),
                Event::Wait { ticks } => {
                    self.now = self.now + Duration::from_millis(ticks * TICK_MS);
                    self.memory.expire(self.now);
                    self.trim();
                }
                Event::Flush => self.disk.flush(),
                Event::Compaction => self.disk.compact(self.wall_ms()),
                Event::Archive => self.disk.archive(2, self.retention, 0),
                Event::EvictEmptyTopics => self.evict_empty_topics(),
                Event::Restart => self.disk.restart(),
            }
        }
    }

    fn publish(&mut self, topic: usize, properties: Properties, body: Vec<u8>) {
        let entry = Arc::new(Entry {
            topic: topic_name(topic).into(),
            ingress: self.now.into(),
            time_ms: self.wall_ms(),
            properties,
            body: body.into(),
            ..Entry::default()
        });
        let slot = self.memory.open_home(&name_of(&entry.topic), ShardId(0), position(self.end()));
        self.published.push(Arc::clone(&entry));
        let offset = self.end();
        let prev = self.memory[slot].head().offset;
        self.memory.append(slot, &Arrival { position: position(offset), prev, entry: &entry });
        if entry.properties.is_last_value {
            self.memory.values.apply(PARTITION, offset, &entry);
        }
        self.disk.apply(&Change::Append(vec![entry]));
        self.disk.apply(&Change::Commit(offset));
    }

    fn evict_empty_topics(&mut self) {
        for topic in 0..TOPICS {
            let slot = self.memory.find_topic(&topic_name(topic));
            if let Some(slot) = slot.filter(|slot| self.memory[*slot].len() == 0) {
                self.memory.evict_topic(slot);
                self.has_evicted_topics = true;
            }
        }
        self.disk.flush();
        self.disk.compact(self.wall_ms());
        self.disk.archive(TOPICS, self.retention, u64::MAX);
        // The disk may free an expired message before memory does, and then has an empty topic that memory
        // has not.
        self.has_evicted_topics |= self.disk.log.header.evicted_to > Offset(0);
    }

    fn is_retained(&self, offset: Offset) -> bool {
        let slot = self.memory.find_topic(&self.entry(offset).topic);
        slot.is_some_and(|slot| self.memory[slot].first_prev().offset < offset)
    }

    fn read_memory(&mut self, request: &PageRequest, step: u32) -> Page {
        if let Some(read) = self.memory.read_values(request, self.end(), step, self.now) {
            return read.page;
        }
        let page = self.memory.read_page(request, self.end(), step, self.now).unwrap().page;
        page.with_entries(|(slot, index)| {
            let log = &self.memory[slot];
            let (stored, delivery) = log.message(index).unwrap();
            let mut entry = Entry { topic: log.text.clone(), ingress: stored.ingress, ..Entry::default() };
            // Subscribers do not see the user, and memory does not keep it for each message.
            entry.copy_content(&delivery, None, stored.ttl_ms(), UserId::default());
            Arc::new(entry)
        })
    }

    fn read_disk(&mut self, request: &PageRequest, step: u32) -> Page {
        if request.replay.is_some_and(|replay| replay.kind == ReplayKind::Values) {
            return self.read_restored_values(request, step);
        }
        let kind = ReadKind::Page(request.clone());
        let ReadResult::Page(page) = self.disk.read(&self.classes, self.clock(), step, kind) else {
            panic!("the result is not a page")
        };
        *page
    }

    /// A node serves values from memory for a class on disk too. These are the values that it has there after
    /// a restart.
    fn read_restored_values(&self, request: &PageRequest, step: u32) -> Page {
        let mut summary = self.disk.summary.clone();
        self.disk.log.add_unflushed_values(&mut summary);
        summary.trim(self.wall_ms(), usize::MAX, Duration::ZERO);
        let mut logs = Logs::new(1, &memory_config(&self.classes));
        for (offset, value) in summary.take_values() {
            logs.values.apply(PARTITION, offset, &value);
        }
        logs.read_values(request, self.end(), step, self.now).unwrap().page
    }
}

/// A subscription that reads pages from one of the replicas.
struct Subscriber {
    read: fn(&mut Replicas, &PageRequest, u32) -> Page,
    step: u32,
    /// The request for its next page.
    request: PageRequest,
    /// The offsets that are not listed were skipped.
    outcomes: BTreeMap<Offset, Outcome>,
}

impl Subscriber {
    fn read_page(&mut self, replicas: &mut Replicas) {
        let cursor = self.request.after.offset;
        if cursor == replicas.end() {
            return;
        }
        let page = (self.read)(replicas, &self.request, self.step);
        for offset in cursor.0 + 1..=page.losses.to.min(page.to).0 {
            self.outcomes.insert(Offset(offset), Outcome::InGap);
        }
        let mut last = cursor;
        for (offset, entry) in &page.messages {
            assert!(last < *offset, "{offset:?} is not in order");
            assert!(*offset <= page.to, "{offset:?} is after the end of its page");
            assert!(TopicFilter::selects(&self.request.name.text, &entry.topic));
            assert_eq!(**entry, *replicas.entry(*offset));
            let has_expired = entry.expires_at().is_some_and(|at| at <= replicas.now);
            self.outcomes.insert(*offset, if has_expired { Outcome::Expired } else { Outcome::Delivered });
            last = *offset;
        }
        assert!(cursor <= page.to);
        self.request.after.offset = page.to;
        self.request.replay = page.replay.filter(|replay| replay.to > page.to);
    }

    fn read_to_end(&mut self, replicas: &mut Replicas) {
        for _ in 0..PAGES_MAX {
            if self.request.after.offset == replicas.end() {
                return;
            }
            self.read_page(replicas);
        }
        panic!("the subscriber is stuck at {:?}", self.request);
    }

    fn outcome(&self, offset: Offset) -> Outcome {
        self.outcomes.get(&offset).copied().unwrap_or(Outcome::Skipped)
    }
}

#[derive(Clone, Debug)]
struct Case {
    retention: Retention,
    block_bytes: usize,
    step: u32,
    enough: Option<NonZeroU32>,
    filter: &'static str,
    start: Start,
    before_start: Vec<Event>,
    before_first_page: Vec<Event>,
    after_first_page: Vec<Event>,
}

impl Case {
    fn first_request(&self, replicas: &Replicas) -> PageRequest {
        let to = replicas.end();
        let mut after = Offset(0);
        let replay = match self.start {
            Start::After(percent) => {
                after = Offset(to.0 * percent / 100);
                None
            }
            Start::First => Some(Replay::new(ReplayKind::All(None), to)),
            Start::Last => Some(Replay::new(ReplayKind::Last, to)),
            Start::Values => Some(Replay::requested(multibeam_wire::Replay::Values, to)),
            Start::Since(percent) => {
                Some(Replay::requested(multibeam_wire::Replay::Since(since_ms(replicas, percent)), to))
            }
            Start::Recent(count) => Some(Replay::requested(multibeam_wire::Replay::Recent(count), to)),
        };
        let replay = replay.filter(|replay| replay.to > after);
        PageRequest { enough: self.enough, ..PageRequest::new(name_of(self.filter), position(after), replay) }
    }

    fn run(&self) -> Result<(), TestCaseError> {
        let mut replicas = Replicas::new(self.retention, self.block_bytes);
        replicas.apply(&self.before_start);
        let head = replicas.end();
        let request = self.first_request(&replicas);
        let cursor = request.after.offset;
        let since_ms = if let Start::Since(percent) = self.start { since_ms(&replicas, percent) } else { 0 };
        if request.name.filter {
            replicas.memory.open_home(&request.name, ShardId(0), position(head));
        }
        let subscriber =
            |read| Subscriber { read, step: self.step, request: request.clone(), outcomes: BTreeMap::new() };
        let mut memory = subscriber(Replicas::read_memory);
        let mut disk = subscriber(Replicas::read_disk);

        replicas.apply(&self.before_first_page);
        let retained_at_first_page: Vec<bool> =
            (1..=head.0).map(|offset| replicas.is_retained(Offset(offset))).collect();
        if !request.name.filter && matches!(self.start, Start::First) {
            // A topic in memory needs no replay for this start, because its log knows where it begins.
            let slot = replicas.memory.find_topic(self.filter);
            let start = slot.map_or(Offset(0), |slot| replicas.memory[slot].first_prev().offset);
            memory.request.after.offset = start.min(head);
            memory.request.replay = None;
        }
        memory.read_page(&mut replicas);
        disk.read_page(&mut replicas);
        // Between the ends of the two first pages, one subscriber reads before the next events and the other
        // after them.
        let mut incomparable = Offset(0)..=Offset(0);
        // For the same reason, two searches that are under way could find different starts.
        if !self.after_first_page.is_empty() && !matches!(self.start, Start::Since(_) | Start::Recent(_)) {
            let ends = [memory.request.after.offset, disk.request.after.offset];
            incomparable = Offset(ends[0].min(ends[1]).0 + 1)..=ends[0].max(ends[1]);
            replicas.apply(&self.after_first_page);
        }
        memory.read_to_end(&mut replicas);
        disk.read_to_end(&mut replicas);

        let comparison =
            Comparison { case: self, replicas, cursor, head, since_ms, retained_at_first_page, incomparable };
        comparison.check(&memory, &disk)
    }
}

/// What is needed to judge two subscribers that have read to the end.
struct Comparison<'a> {
    case: &'a Case,
    replicas: Replicas,
    /// The subscriptions began after this offset, when the last message was at `head`.
    cursor: Offset,
    head: Offset,
    since_ms: u64,
    /// For each message up to `head`.
    retained_at_first_page: Vec<bool>,
    incomparable: RangeInclusive<Offset>,
}

impl Comparison<'_> {
    fn check(&self, memory: &Subscriber, disk: &Subscriber) -> Result<(), TestCaseError> {
        let mut has_lost_any = self.replicas.has_evicted_topics;
        for offset in (self.cursor.0 + 1..=self.replicas.end().0).map(Offset) {
            if !TopicFilter::selects(self.case.filter, &self.replicas.entry(offset).topic) {
                continue;
            }
            let is_evicted = !self.replicas.is_retained(offset);
            // Memory and disk free an expired message at different times.
            let has_expired =
                self.replicas.entry(offset).expires_at().is_some_and(|at| at <= self.replicas.now);
            has_lost_any |= is_evicted || has_expired;
            let outcomes = [memory.outcome(offset), disk.outcome(offset)];
            let is_skipped = outcomes.contains(&Outcome::Skipped);
            if is_skipped && self.is_requested(offset) {
                let needs_no_gap = has_expired && matches!(self.case.start, Start::First);
                prop_assert!(
                    needs_no_gap,
                    "{offset:?} is lost without a gap: {outcomes:?} in memory and on disk"
                );
            }
            // A gap says that messages may be lost, so it may cover evicted ones that the subscriber has not
            // asked for.
            let is_gap_optional = is_evicted && is_skipped && outcomes.contains(&Outcome::InGap);
            let is_spent = has_expired && !outcomes.contains(&Outcome::Delivered);
            let may_differ = is_gap_optional
                || is_spent
                || self.incomparable.contains(&offset)
                || (disk.outcome(offset) == Outcome::Skipped && self.is_replaced_last_message(offset));
            prop_assert!(
                outcomes[0] == outcomes[1] || may_differ,
                "{offset:?} is {outcomes:?} in memory and on disk"
            );
        }
        let has_gap = [memory, disk]
            .map(|subscriber| subscriber.outcomes.values().any(|outcome| *outcome == Outcome::InGap));
        prop_assert!(has_lost_any || has_gap == [false; 2], "nothing is lost, but gaps are {has_gap:?}");
        Ok(())
    }

    /// Whether a subscriber has to get this matching message or a gap.
    fn is_requested(&self, offset: Offset) -> bool {
        match self.case.start {
            _ if offset > self.head => true,
            Start::After(_) => true,
            Start::First => self.retained_at_first_page[offset.0 as usize - 1],
            Start::Since(_) => self.replicas.entry(offset).time_ms >= self.since_ms,
            Start::Last | Start::Values | Start::Recent(_) => false,
        }
    }

    /// The disk chooses the last messages when it reads them, and so leaves out one that has been replaced
    /// since the start.
    fn is_replaced_last_message(&self, offset: Offset) -> bool {
        let live = &self.replicas.published[self.head.0 as usize..];
        matches!(self.case.start, Start::Last)
            && offset <= self.head
            && live.iter().any(|later| later.topic == self.replicas.entry(offset).topic)
    }
}

const fn since_ms(replicas: &Replicas, percent: u64) -> u64 {
    START_MS + replicas.now.0 / 1000 / TICK_MS * percent / 100 * TICK_MS
}

fn any_event() -> impl Strategy<Value = Event> {
    let topic = || prop_oneof![0..FEW_TOPICS, 0..TOPICS];
    let ttl_ticks = prop_oneof![3 => Just(0), 1 => 1..10u32];
    let publish =
        (topic(), 0..3usize, ttl_ticks, any::<bool>()).prop_map(|(topic, size, ttl_ticks, is_last_value)| {
            Event::Publish { topic, size, ttl_ticks, is_last_value }
        });
    prop_oneof![
        40 => publish,
        2 => topic().prop_map(|topic| Event::Purge { topic }),
        6 => (1..8u64).prop_map(|ticks| Event::Wait { ticks }),
        3 => Just(Event::Flush),
        2 => Just(Event::Compaction),
        1 => Just(Event::EvictEmptyTopics),
        8 => Just(Event::Archive),
        1 => Just(Event::Restart),
    ]
}

fn any_retention() -> impl Strategy<Value = Retention> {
    let age = || select(vec![None, Some(Duration::from_secs(1)), Some(Duration::from_secs(4))]);
    let burst = || select(vec![0, 0, 500, 2000]).prop_map(Duration::from_millis);
    let by_count = (select(vec![1, 2, 5, 1000]), age(), burst())
        .prop_map(|(messages, age, burst)| Retention { messages, bytes: 1 << 20, age, burst });
    let by_bytes = (0..5u32, age(), burst()).prop_map(|(bodies, age, burst)| {
        let bytes = bodies * BODY_BYTES as u32 + 300;
        Retention { messages: 8, bytes, age, burst }
    });
    prop_oneof![3 => by_count, 1 => by_bytes]
}

fn any_start() -> impl Strategy<Value = Start> {
    prop_oneof![
        (0..=100u64).prop_map(Start::After),
        Just(Start::First),
        Just(Start::Last),
        Just(Start::Values),
        (0..=110u64).prop_map(Start::Since),
        (1..40u32).prop_map(Start::Recent),
    ]
}

fn few_events() -> impl Strategy<Value = Vec<Event>> {
    prop_oneof![Just(Vec::new()), vec(any_event(), 1..20)]
}

prop_compose! {
    fn any_case()(
        retention in any_retention(),
        block_bytes in select(vec![100, 2000, 1 << 16]),
        step in select(vec![2, 16, 100, 4096]),
        enough in select(vec![0, 0, 1, 5]).prop_map(NonZeroU32::new),
        filter in select(vec![">", "a.*", "b.*", "*.0", "b.0", "b.1", "a.1"]),
        start in any_start(),
        before_start in vec(any_event(), 0..160),
        before_first_page in few_events(),
        after_first_page in few_events(),
    ) -> Case {
        Case {
            retention, block_bytes, step, enough, filter, start, before_start, before_first_page, after_first_page
        }
    }
}

proptest! {
    #[test]
    fn pages_from_memory_and_from_disk_give_a_subscriber_the_same(case in any_case()) {
        case.run()?;
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16 * ProptestConfig::default().cases))]

    #[test]
    #[ignore = "a long search; run it with `just searches`"]
    fn search_pages_from_memory_and_from_disk_give_a_subscriber_the_same(case in any_case()) {
        case.run()?;
    }
}

#[test]
fn replay_since_a_time_reports_a_gap_for_an_evicted_topic() {
    let publish = Event::Publish { topic: 0, size: 1, ttl_ticks: 0, is_last_value: false };
    let case = Case {
        retention: Retention {
            messages: 1,
            bytes: 1 << 20,
            age: Some(Duration::from_secs(1)),
            burst: Duration::ZERO,
        },
        block_bytes: 100,
        step: 100,
        enough: None,
        filter: "b.0",
        start: Start::Since(0),
        before_start: vec![publish, Event::Wait { ticks: 10 }, Event::EvictEmptyTopics],
        before_first_page: Vec::new(),
        after_first_page: Vec::new(),
    };
    case.run().unwrap();
}

/// The counts lead to following each topic, and to a scan with more topics that compactions have shortened
/// than a ranking has.
#[test]
fn evicted_messages_that_a_group_has_done_are_no_loss() {
    for count in [3, 40] {
        let retention = Retention { messages: 1, bytes: 1 << 20, age: None, burst: Duration::ZERO };
        let mut replicas = Replicas::new(retention, 4_000);
        for topic in (0..count).chain(0..count) {
            replicas.publish(topic, Properties::default(), vec![0; 500]);
        }
        replicas.apply(&[Event::Flush, Event::Compaction]);
        let mut request = PageRequest::new(name_of(">"), position(Offset(0)), None);
        replicas.memory.open_home(&request.name, ShardId(0), position(replicas.end()));
        for (done_to, lost_to) in [(count - 1, count), (count, 0)] {
            request.done = vec![Done { lane: Lane::WHOLE, to: position(Offset(done_to as u64)) }];
            for read in [Replicas::read_memory, Replicas::read_disk] {
                assert_eq!(read(&mut replicas, &request, 4096).losses.to, Offset(lost_to as u64), "{count}");
            }
        }
    }
}

/// The longer backlogs exceed what one read follows. One of them is a burst, and the other is within the
/// retention.
#[test]
fn backlog_is_read_in_linear_time() {
    for (count, messages) in [(1_000, 1), (5_000, 1), (5_000, 5_000)] {
        let retention = Retention { messages, bytes: 1, age: None, burst: Duration::from_secs(1) };
        let mut replicas = Replicas::new(retention, 4_000);
        (0..count).for_each(|_| replicas.publish(0, Properties::default(), vec![0; 8_000]));
        replicas.disk.flush();
        let mut request = PageRequest::new(name_of(&topic_name(0)), position(Offset(0)), None);
        let mut messages = 0;
        while request.after.offset < replicas.end() {
            let page = replicas.read_disk(&request, 4096);
            messages += page.messages.len();
            request.after.offset = page.to;
        }
        assert_eq!(messages, count);
        assert!(replicas.disk.blocks_read < 4 * count, "{} blocks were read", replicas.disk.blocks_read);
    }
}

#[test]
fn long_backlog_of_a_sparse_topic_is_read_without_the_other_blocks() {
    const COUNT: usize = 2_500;
    let retention = Retention { messages: 65_536, bytes: 1 << 26, age: None, burst: Duration::ZERO };
    let mut replicas = Replicas::new(retention, 1);
    (0..20 * COUNT).for_each(|at| replicas.publish((at % 20).min(1), Properties::default(), Vec::new()));
    replicas.disk.flush();
    let mut request = PageRequest::new(name_of(&topic_name(0)), position(Offset(0)), None);
    let mut messages = 0;
    while request.after.offset < replicas.end() {
        let page = replicas.read_disk(&request, 1024);
        messages += page.messages.len();
        request.after.offset = page.to;
    }
    assert_eq!(messages, COUNT);
    assert!(replicas.disk.blocks_read < 5 * COUNT, "{} blocks were read", replicas.disk.blocks_read);
}

#[test]
fn filter_with_many_topics_is_read_in_linear_time() {
    const COUNT: usize = 20_000;
    let retention = Retention { messages: 1, bytes: 1 << 20, age: None, burst: Duration::ZERO };
    let mut replicas = Replicas::new(retention, 4_000);
    (0..2 * COUNT)
        .for_each(|number| replicas.publish(FEW_TOPICS + number / 2, Properties::default(), vec![0; 100]));
    replicas.apply(&[Event::Flush, Event::Compaction, Event::Archive, Event::Archive]);
    for replay in [None, Some(Replay::new(ReplayKind::Last, replicas.end()))] {
        replicas.disk.log.matches.visits = 0;
        let mut request = PageRequest::new(name_of("a.*"), position(Offset(0)), replay);
        let mut messages = 0;
        while request.after.offset < replicas.end() {
            let page = replicas.read_disk(&request, 1024);
            messages += page.messages.len();
            request.after.offset = page.to;
        }
        assert_eq!(messages, COUNT);
        let visits = replicas.disk.log.matches.visits;
        assert!(visits < 20 * COUNT, "{visits} heads were visited");
    }
}

/// A replica whose memory has room for few index entries.
struct Inboxes {
    disk: Disk,
    heads_max: usize,
    /// The offset of the last message of each topic.
    last: BTreeMap<String, Offset>,
    /// What the moves to the archive have written.
    written_bytes: usize,
}

impl Inboxes {
    const RETENTION: Retention =
        Retention { messages: 1000, bytes: 1 << 20, age: None, burst: Duration::ZERO };

    fn new(block_bytes: usize, heads_max: usize) -> Self {
        Self { disk: Disk::new(block_bytes), heads_max, last: BTreeMap::new(), written_bytes: 0 }
    }

    /// Publishes to the inbox of a user. Their names are in no particular order.
    fn publish(&mut self, user: u64) {
        let topic = format!("user.{:016x}", multibeam_random::mix(user));
        let offset = Offset(self.disk.log.commit().0 + 1);
        let entry = Entry { topic: topic.as_str().into(), time_ms: START_MS, ..Entry::default() };
        self.disk.apply(&Change::Append(vec![Arc::new(entry)]));
        self.disk.apply(&Change::Commit(offset));
        self.last.insert(topic, offset);
        while self.disk.log.heads.len() > self.heads_max {
            let block_bytes = self.disk.block_bytes;
            let Ok(bytes) = archive_heads(&mut self.disk, Self::RETENTION, START_MS, block_bytes);
            self.written_bytes += bytes;
        }
    }
}

#[test]
fn archive_that_is_much_larger_than_the_memory_writes_little_for_each_head() {
    for (users, bytes_max) in [(40_000, 1500), (5_000, 900)] {
        let mut inboxes = Inboxes::new(4000, 500);
        for user in 0..users {
            inboxes.publish(user);
            if user % 1000 == 0 {
                inboxes.disk.flush();
            }
        }
        let bytes = inboxes.written_bytes / users as usize;
        assert!(bytes < bytes_max, "each of {users} heads has cost {bytes} bytes");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn lookups_views_and_salvage_see_only_the_newest_head_of_each_topic(
        block_bytes in select(vec![40, 100, 400]),
        users in vec(0..200u64, 1..600),
        after_percent in 0..100u64,
    ) {
        let mut inboxes = Inboxes::new(block_bytes, 6);
        users.iter().for_each(|user| inboxes.publish(*user));
        let Inboxes { mut disk, last, .. } = inboxes;
        disk.restart();
        for (topic, offset) in &last {
            let Ok(head) = super::archive::read_head(&mut disk, topic);
            prop_assert_eq!(head.map(|head| head.last), Some(*offset));
        }

        let end = disk.log.commit();
        let after = Offset(end.0 * after_percent / 100);
        let Ok(sorted) = matches::sorted(&mut disk, &super::moved::Residents::default(), None, matches::SortKey::LastMessage, (after, end), 1000);
        let mut expected: matches::Listed =
            last.iter().map(|(topic, offset)| (*offset, topic.into())).collect();
        expected.retain(|(offset, _)| *offset > after);
        expected.sort();
        prop_assert_eq!(sorted.topics, expected);

        let (mut salvaged, _) = super::SalvagedLog::complete(disk.summary, disk.log);
        salvaged.head_blocks().iter().for_each(|id| salvaged.count_heads(&disk.head_blocks[id]));
        prop_assert_eq!(salvaged.into_checkpoint(end).header.topics, last.len() as u64);
    }
}

/// Another replica needs that entry to repair a block from its tail.
#[test]
fn restored_replica_knows_its_last_entry_without_the_sequence_numbers() {
    let entry = Arc::new(Entry { topic: "a".into(), number: 7, time_ms: START_MS, ..Entry::default() });
    let mut log = StoredLog::new(GENERATION, 4096, CellKey(1));
    log.apply(&Change::Append(vec![Arc::clone(&entry)]));
    log.apply(&Change::Commit(Offset(1)));
    let mut summary = log.begin_flush().unwrap().summary;
    summary.trim(START_MS, 0, Duration::ZERO);
    let committed = summary.into_restored().committed;
    assert!(committed.numbers.is_empty());
    assert_eq!(committed.last_entry, Some(multibeam_model::replica_message::EntryId::new(Offset(1), &entry)));
}

#[test]
fn messages_at_qos_0_displace_only_each_other() {
    let retention = Retention { messages: 2, bytes: 1 << 20, age: None, burst: Duration::ZERO };
    let mut replicas = Replicas::new(retention, 4_000);
    let mut publish = |levels: &str| {
        for level in levels.split(' ') {
            let mut headers = Vec::new();
            multibeam_wire::Headers::encode([(multibeam_model::entry::QOS_HEADER, level)], &mut headers);
            replicas.publish(0, Properties { headers, ..Properties::default() }, Vec::new());
        }
        replicas.apply(&[Event::Flush, Event::Compaction]);
        let request = PageRequest::new(name_of("b.*"), position(Offset(0)), None);
        replicas.memory.open_home(&request.name, ShardId(0), position(replicas.end()));
        [Replicas::read_memory, Replicas::read_disk]
            .map(|read| read(&mut replicas, &request, 4096).messages[0].0)
    };
    assert_eq!(publish("0 0 0"), [Offset(2); 2]);
    assert_eq!(publish("2 0 0 0 2 0 0 0"), [Offset(4); 2]);
    assert_eq!(publish("2"), [Offset(8); 2]);
}

/// Only the lost summaries said that the topic begins after its first message.
/// The checkpoint that a salvage writes if all summaries are lost.
fn rebuild_from_blocks(replicas: &Replicas) -> Summary {
    let mut salvaged = super::SalvagedLog::incomplete(Summary::default(), GENERATION, CellKey(1));
    for block in replicas.disk.blocks.values() {
        salvaged.copy(block, block.from);
    }
    salvaged.into_checkpoint(replicas.end())
}

#[test]
fn replica_without_summaries_knows_the_times_of_its_first_and_last_messages() {
    let retention = Retention { messages: 10, bytes: 1 << 20, age: None, burst: Duration::ZERO };
    let mut replicas = Replicas::new(retention, 4_000);
    for topic in 0..3 {
        replicas.now = replicas.now + Duration::from_secs(1);
        replicas.publish(topic, Properties::default(), Vec::new());
    }
    replicas.apply(&[Event::Flush]);

    let checkpoint = rebuild_from_blocks(&replicas);
    assert_eq!(checkpoint.header.compactions.oldest_ms, Some(replicas.published[0].time_ms));
    assert_eq!(checkpoint.into_restored().committed.time_ms, replicas.published[2].time_ms);
}

#[test]
fn replica_without_summaries_reports_a_gap_for_a_compacted_message() {
    let retention = Retention { messages: 2, bytes: 1 << 20, age: None, burst: Duration::ZERO };
    let mut replicas = Replicas::new(retention, 4_000);
    for _ in 0..3 {
        replicas.publish(0, Properties::default(), Vec::new());
    }
    replicas.apply(&[Event::Flush, Event::Compaction]);

    let mut checkpoint = rebuild_from_blocks(&replicas);
    replicas.disk.log = StoredLog::restore(&mut checkpoint, 4_000, CellKey(1));

    let page = replicas.read_disk(&PageRequest::new(name_of("b.0"), position(Offset(0)), None), 4096);
    assert_eq!((page.losses.uncertain_to, page.messages.len()), (Offset(1), 2));
}
