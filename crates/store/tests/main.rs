//! Tests of the message store against a model, with power losses at any call of the disk and with flipped
//! bits.

#![allow(clippy::unwrap_used, reason = "tests")]

mod archive;
mod backups;
mod deferral;
mod expiry;
mod journal;
mod salvaging;
mod shortening;
mod splits;

use multibeam_model::Time;
use multibeam_model::class::{Class, ClassSet, PartitionId, Retention, Storage, built_in};
use multibeam_model::entry::{Clock, Entry, Properties};
use multibeam_model::identity::UserId;
use multibeam_model::replica_message::{Retained, SnapshotChunk};
use multibeam_model::store::{Change, Context, Damage, Read, ReadKind, ReadResult, Restored, Space, Write};
use multibeam_model::trim::{Limits, Trim};
use multibeam_random::Random;
use multibeam_store::replica::CompactionLimits;
use multibeam_store::{Disk, Entropy, MemoryDisk, MessageStore, StorageError, StoreSettings, stored_blocks};
use multibeam_wire::link::{Incarnation, StoreId};
use multibeam_wire::{Generation, Headers, Offset};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

const PARTITION: PartitionId = PartitionId::from_number(0);
const GENERATION: Generation = Generation(7);
const PAGE_BYTES: usize = 4096;

/// The indexes in [`Node::files`].
const JOURNAL: usize = 0;
const MESSAGES: usize = 1;

const START_MS: u64 = 1_700_000_000_000;
const KEEP_ALL: Retention = Retention { messages: 1 << 20, bytes: 1 << 30, age: None, burst: Duration::ZERO };

/// Offsets and bodies.
type Messages = Vec<(u64, Vec<u8>)>;

/// A node with one partition, and the messages that it has acknowledged.
struct Node {
    files: [MemoryDisk; 2],
    store: Option<MessageStore>,
    settings: StoreSettings,
    /// The pattern of the partition's class.
    pattern: &'static str,
    retention: Retention,
    /// Replaces the classes that follow from the pattern and the retention.
    classes: Option<Arc<ClassSet>>,
    now: Time,
    starts: u64,
    acknowledged: Vec<Arc<Entry>>,
}

impl Node {
    fn new(retention: Retention) -> Self {
        let compactions = CompactionLimits {
            block_bytes: 300,
            step_bytes: 5_000,
            displaced_bytes_min: 300,
            ..StoreSettings::default().compactions
        };
        let settings = StoreSettings {
            cache_bytes: 0,
            journal_bytes: 2_000,
            summary_bytes_min: 500,
            compactions,
            ..StoreSettings::default()
        };
        let mut node = Self {
            files: Default::default(),
            store: None,
            settings,
            pattern: ">",
            retention,
            classes: None,
            now: Time(0),
            starts: 0,
            acknowledged: Vec::new(),
        };
        node.start().unwrap();
        node.write(vec![Change::Reset(GENERATION)]).unwrap();
        node
    }

    fn start(&mut self) -> Result<(), StorageError> {
        self.restore().map(drop)
    }

    /// Restarts the store with so little memory that it archives nearly all index entries.
    fn keep_two_heads(&mut self) {
        self.settings.topics_bytes_max = 600;
        self.start().unwrap();
    }

    fn restore(&mut self) -> Result<Restored, StorageError> {
        self.files.iter().for_each(MemoryDisk::kill);
        self.store = None;
        let [journal, messages] = self.files.each_ref().map(|file| Arc::new(file.open()) as Arc<dyn Disk>);
        self.starts += 1;
        let entropy = Entropy { store_id: StoreId(self.starts), secret: self.starts };
        let (store, restored) = MessageStore::open(journal, messages, self.settings, entropy)?;
        self.store = Some(store);
        Ok(restored)
    }

    fn store(&self) -> &MessageStore {
        self.store.as_ref().unwrap()
    }

    fn context(&self) -> Context {
        let is_used = |class: &Class| [self.pattern, ">"].contains(&class.pattern.as_str());
        let on_disk =
            |class| Class { storage: Storage::Disk, partitions: 1, retain: self.retention, ..class };
        let classes = built_in().into_iter().filter(is_used).map(on_disk).collect();
        let clock = Clock { now: self.now, wall_ms: START_MS + self.now.0 / 1000 };
        let classes = self.classes.clone().unwrap_or_else(|| Arc::new(ClassSet::complete(classes).unwrap()));
        Context { epoch: 1, origin: 1, classes, clock }
    }

    fn write(&self, changes: Vec<Change>) -> Result<(), StorageError> {
        let changes = changes.into_iter().map(|change| (PARTITION, change)).collect();
        self.store().write(vec![Write { context: self.context(), changes, repairs: Vec::new() }]).map(drop)
    }

    /// The limits that a leader would state.
    fn limits(&self) -> Limits {
        let of_class = Limits::of(self.context().classes.class(PARTITION.class));
        self.store().status().shortened.get(&PARTITION).map_or(of_class, |it| of_class.shortened_like(it.due))
    }

    fn entry(&self, topic: &str) -> Arc<Entry> {
        let body = format!("message {:040}", self.acknowledged.len()).into_bytes();
        Arc::new(Entry {
            trim: Some(Box::new(Trim { limits: self.limits(), ..Trim::default() })),
            topic: topic.into(),
            body: body.into(),
            time_ms: self.context().clock.wall_ms,
            ..Entry::default()
        })
    }

    /// Stores and commits a message in place of any tail.
    fn publish(&mut self, topic: &str) -> Result<(), StorageError> {
        self.commit(vec![self.entry(topic)])
    }

    /// Commits a trim if one is needed, as a leader does.
    fn trim(&mut self) -> Result<(), StorageError> {
        let kind = ReadKind::Trim { limits: self.limits(), agreed_ms: u64::MAX };
        if let ReadResult::Trim(next) = self.read(kind, Offset(u64::MAX))?
            && next.is_needed
        {
            self.commit(vec![Arc::new(Entry { trim: Some(Box::new(next.trim)), ..Entry::default() })])?;
        }
        Ok(())
    }

    fn commit(&mut self, entries: Vec<Arc<Entry>>) -> Result<(), StorageError> {
        let after = Offset(self.acknowledged.len() as u64);
        self.write(vec![
            Change::Open { epoch: 1, after, entries: entries.clone() },
            Change::Commit(Offset(after.0 + entries.len() as u64)),
        ])?;
        self.acknowledged.extend(entries);
        Ok(())
    }

    /// Publishes messages to a few topics, and does the maintenance that is due in between.
    fn run(&mut self, count: usize, topics: usize) -> Result<(), StorageError> {
        (0..count).try_for_each(|_| {
            self.publish(&format!("topic.{}", self.acknowledged.len() % topics))?;
            self.wait(Duration::from_millis(100))
        })
    }

    fn wait(&mut self, time: Duration) -> Result<(), StorageError> {
        self.now = self.now + time;
        if self.store().next_maintenance().is_some_and(|at| at <= self.now) {
            self.store().maintain(self.now)
        } else {
            Ok(())
        }
    }

    fn settle(&mut self) {
        for _ in 0..50 {
            self.wait(self.settings.flush_interval).unwrap();
            self.trim().unwrap();
        }
    }

    fn read(&self, kind: ReadKind, end: Offset) -> Result<ReadResult, StorageError> {
        self.store().read(&Read {
            context: self.context(),
            partition: PARTITION,
            generation: GENERATION,
            end,
            step: 16,
            kind,
        })
    }

    /// The retained messages by their offsets, or `None` if a block is damaged.
    fn messages(&self) -> Result<Option<Messages>, StorageError> {
        let (mut messages, mut from) = (Vec::new(), Offset(0));
        loop {
            let ReadResult::Chunk(chunk) = self.read(ReadKind::Snapshot(from), Offset(u64::MAX))? else {
                return Ok(None);
            };
            if chunk.to == from {
                return Ok(Some(messages));
            }
            messages.extend(
                chunk.retained.iter().map(|retained| (retained.offset.0, retained.entry.body.to_vec())),
            );
            from = chunk.to;
        }
    }

    /// The acknowledged messages that have fewer than `retention.messages` later ones in their topic.
    fn expected(&self) -> Messages {
        let later = |at: usize| {
            self.acknowledged[at + 1..]
                .iter()
                .filter(|later| later.topic == self.acknowledged[at].topic)
                .count()
        };
        let messages = (0..self.acknowledged.len()).filter(|at| !self.acknowledged[*at].is_only_trim());
        let retained = messages.filter(|at| later(*at) < self.retention.messages as usize);
        retained.map(|at| (at as u64 + 1, self.acknowledged[at].body.to_vec())).collect()
    }

    /// Ends the process, and changes one of its files.
    fn edit(&mut self, file: usize, change: impl FnOnce(&mut Vec<u8>)) {
        self.files.iter().for_each(MemoryDisk::kill);
        self.store = None;
        let mut bytes = self.files[file].copy();
        change(&mut bytes);
        self.files[file].restore(bytes);
    }

    /// Ends the process, and zeroes the pages of a file that have a message.
    fn zero_pages_of(&mut self, file: usize, message: usize) {
        let body = self.acknowledged[message].body.clone();
        self.edit(file, |bytes| {
            let pages = bytes.chunks_mut(PAGE_BYTES);
            pages
                .filter(|page| page.windows(body.len()).any(|window| window == &body[..]))
                .for_each(|page| page.fill(0));
        });
    }

    /// What it sends to a replica whose block with this range is damaged.
    fn read_repair(&self, from: Offset, to: Offset) -> SnapshotChunk {
        let result = self.read(ReadKind::Repair(from), to).unwrap();
        let ReadResult::Chunk(chunk) = result else { panic!("{result:?} is not a chunk") };
        *chunk
    }

    /// Finds its damaged block, and repairs it from another replica.
    fn repair_from(&mut self, other: &Self) {
        assert_eq!(self.messages().unwrap(), None);
        let damage = *self.store().status().damaged.first().unwrap();
        let repairs = vec![(damage, other.read_repair(damage.from, damage.to))];
        self.store().write(vec![Write { context: self.context(), changes: Vec::new(), repairs }]).unwrap();
        self.settle();
    }

    /// Finds its damaged block, and replaces it by an empty one, as if no other replica had a copy.
    fn give_up_block(&mut self) -> Damage {
        assert_eq!(self.messages().unwrap(), None);
        let damage = *self.store().status().damaged.first().unwrap();
        let repairs = vec![(damage, SnapshotChunk::lost(damage.from, damage.to))];
        self.store().write(vec![Write { context: self.context(), changes: Vec::new(), repairs }]).unwrap();
        self.settle();
        damage
    }

    /// Flips a bit at an index of the block that has this number, wherever the file has its bytes.
    fn damage_block(&self, number: usize, index: impl Fn(&[u8]) -> usize) {
        let file = self.files[1].copy();
        let block = &stored_blocks(&file).unwrap()[number];
        let starts = file.windows(block.len()).enumerate().filter(|(_, window)| window == block);
        starts.for_each(|(start, _)| self.files[1].flip_bit(8 * (start + index(block))));
    }
}

#[test]
fn acknowledged_messages_survive_a_power_loss_at_any_call() {
    for seed in 0..40 {
        let mut random = Random::new(seed);
        let mut node = Node::new(Retention { messages: [1, 3, 1000][seed as usize % 3], ..KEEP_ALL });
        if seed % 2 == 1 {
            node.keep_two_heads();
        }
        for _ in 0..4 {
            let calls = Arc::new(AtomicU64::new(1 + random.below(400)));
            for file in &node.files {
                let calls = Arc::clone(&calls);
                file.fail_when(move || calls.fetch_sub(1, Ordering::Relaxed) == 1);
            }
            assert!(matches!(node.run(1000, 5), Err(StorageError::Failed(_))));
            node.files.iter().for_each(|file| file.lose_power(|| random.below(2) == 0));
            node.start().unwrap();
            assert_eq!(node.store().id(), StoreId(1), "a torn write was taken for damage");
            let messages = node.messages().unwrap().unwrap();
            // The write that has failed may have been stored.
            if messages.last().is_some_and(|(offset, _)| *offset > node.acknowledged.len() as u64) {
                node.acknowledged.push(node.entry(&format!("topic.{}", node.acknowledged.len() % 5)));
            }
            assert_eq!(messages, node.expected(), "seed {seed}");
        }
    }
}

#[test]
fn journal_keeps_its_batches_until_their_flush_is_synced() {
    for failing_call in 0.. {
        let mut node = Node::new(KEEP_ALL);
        (0..30).for_each(|_| node.publish("a").unwrap());
        let mut calls = 0..;
        node.files[MESSAGES].fail_when(move || calls.next() >= Some(failing_call));
        if node.store().maintain(node.now).is_ok() {
            break;
        }
        // These writes have begun before the node learns of the failure. They fill the ring, and must not go
        // on around it.
        (0..50).for_each(|_| drop(node.write(vec![Change::Commit(Offset(30))])));
        node.files[MESSAGES].fail_when(|| false);
        node.files.iter().for_each(|file| file.lose_power(|| false));
        node.start().unwrap();
        assert!(node.messages().unwrap().unwrap().starts_with(&node.expected()));
    }
}

#[test]
fn damaged_block_is_reported_and_repaired() {
    let [mut node, mut other] = [KEEP_ALL; 2].map(Node::new);
    for node in [&mut node, &mut other] {
        node.run(60, 3).unwrap();
        node.settle();
    }
    node.damage_block(2, |block| block.len() - 10);
    node.repair_from(&other);
    node.start().unwrap();
    assert_eq!(node.messages().unwrap(), Some(node.expected()));
}

/// The other replica has one block for each message, and has lost only the second one.
#[test]
fn repair_from_a_damaged_replica_loses_only_what_both_lack() {
    let (mut node, mut other) = (Node::new(KEEP_ALL), Node::new(KEEP_ALL));
    for _ in 0..3 {
        node.publish("topic.0").unwrap();
        other.publish("topic.0").unwrap();
        other.settle();
    }
    node.settle();
    node.damage_block(0, |block| block.len() - 10);
    other.damage_block(1, |block| block.len() - 10);

    for _ in 0..3 {
        node.repair_from(&other);
    }
    let mut expected = node.expected();
    expected.remove(1);
    assert_eq!(node.messages().unwrap(), Some(expected));
}

#[test]
fn rest_of_a_partly_repaired_block_is_reported_without_a_read() {
    let [mut node, mut other] = [KEEP_ALL; 2].map(Node::new);
    for node in [&mut node, &mut other] {
        node.run(60, 3).unwrap();
        node.settle();
    }
    node.damage_block(2, |block| block.len() - 10);
    assert_eq!(node.messages().unwrap(), None);
    let damage = *node.store().status().damaged.first().unwrap();
    let rest = Damage { from: Offset(damage.from.0 + 1), ..damage };

    let repairs = vec![(damage, other.read_repair(damage.from, rest.from))];
    node.store().write(vec![Write { context: node.context(), changes: Vec::new(), repairs }]).unwrap();
    node.store().maintain(node.context().clock.now).unwrap();
    assert_eq!(node.store().status().damaged.first(), Some(&rest));
}

/// The first block has the oldest records of its topics, and the other one has records with predecessors.
#[test]
fn repaired_messages_are_displaced_like_others() {
    for block in [0, 2] {
        let [mut node, mut other] = [Retention { messages: 20, ..KEEP_ALL }; 2].map(Node::new);
        for node in [&mut node, &mut other] {
            node.run(60, 3).unwrap();
            node.settle();
        }
        node.damage_block(block, |block| block.len() - 10);
        node.repair_from(&other);
        for number in 0..60 {
            node.publish(&format!("topic.{}", number % 3)).unwrap();
            assert_eq!(node.messages().unwrap(), Some(node.expected()));
        }
    }
}

/// The first repair can't count the later messages of its topics, because some are in a damaged block.
#[test]
fn repaired_messages_are_displaced_if_later_blocks_were_damaged_too() {
    for blocks in [&[0, 1][..], &[0, 3], &[0, 1, 3]] {
        let [mut node, mut other] = [Retention { messages: 20, ..KEEP_ALL }; 2].map(Node::new);
        for node in [&mut node, &mut other] {
            node.run(60, 3).unwrap();
            node.settle();
        }
        blocks.iter().for_each(|block| node.damage_block(*block, |block| block.len() - 10));
        for _ in blocks {
            node.repair_from(&other);
            node.start().unwrap();
        }
        for number in 0..60 {
            node.publish(&format!("topic.{}", number % 3)).unwrap();
            assert_eq!(node.messages().unwrap(), Some(node.expected()), "blocks {blocks:?}");
        }
    }
}

/// A replica with one message, and then 60 with QoS 0 in the same topic, which all stay as long as that one.
fn node_with_a_long_run() -> Node {
    let mut headers = Vec::new();
    Headers::encode([("$qos", "0")], &mut headers);
    let mut node = Node::new(Retention { messages: 5, ..KEEP_ALL });
    node.publish("a").unwrap();
    for _ in 0..60 {
        let properties = Properties { headers: headers.clone(), ..Properties::default() };
        node.commit(vec![Arc::new(Entry { properties, ..Entry::clone(&node.entry("a")) })]).unwrap();
    }
    node.settle();
    assert_eq!(node.messages().unwrap().unwrap().len(), 61);
    node
}

#[test]
fn repaired_messages_with_qos_0_do_not_displace_a_message_in_another_damaged_block() {
    let (mut node, other) = (node_with_a_long_run(), node_with_a_long_run());
    for block in [0, 1] {
        node.damage_block(block, |block| block.len() - 10);
    }
    node.repair_from(&other);
    node.repair_from(&other);
    assert_eq!(node.messages().unwrap(), other.messages().unwrap());
}

#[test]
fn repaired_messages_with_qos_0_do_not_displace_a_message_before_a_lost_block() {
    let (mut node, other) = (node_with_a_long_run(), node_with_a_long_run());
    for block in [1, 2] {
        node.damage_block(block, |block| block.len() - 10);
    }
    let lost = node.give_up_block();
    node.repair_from(&other);
    let mut expected = other.messages().unwrap().unwrap();
    expected.retain(|(offset, _)| *offset <= lost.from.0 || *offset > lost.to.0);
    assert_eq!(node.messages().unwrap(), Some(expected));
}

/// A replica with 40 messages of one topic. A message of another topic follows, and then one more of the
/// first, each in a block of its own.
fn node_with_an_interrupted_topic() -> Node {
    let mut node = Node::new(Retention { messages: 20, ..KEEP_ALL });
    node.run(40, 1).unwrap();
    node.settle();
    for topic in ["other", "topic.0"] {
        node.publish(topic).unwrap();
        node.settle();
    }
    node
}

/// Damages the last `blocks` of that replica, and repairs only the very last. The other replica has deleted
/// the index entry of the topic, and so names the message of the other topic as the one before.
fn repair_with_a_wrong_predecessor(node: &mut Node, blocks: usize) {
    let count = stored_blocks(&node.files[MESSAGES].copy()).unwrap().len();
    (count - blocks..count).for_each(|block| node.damage_block(block, |block| block.len() - 10));
    assert!(matches!(node.read(ReadKind::Snapshot(Offset(41)), Offset(42)), Ok(ReadResult::Damaged)));
    let damage = *node.store().status().damaged.last().unwrap();
    let retained =
        vec![Retained { offset: Offset(42), prev: Offset(41), entry: Arc::clone(&node.acknowledged[41]) }];
    let chunk = SnapshotChunk { from: Offset(41), to: Offset(42), retained, ..SnapshotChunk::default() };
    assert_eq!((damage.from, damage.to), (chunk.from, chunk.to));
    let repairs = vec![(damage, chunk)];
    node.store().write(vec![Write { context: node.context(), changes: Vec::new(), repairs }]).unwrap();
    node.settle();
}

#[test]
fn repair_takes_no_totals_from_another_topic() {
    let mut node = node_with_an_interrupted_topic();
    repair_with_a_wrong_predecessor(&mut node, 1);
    node.publish("topic.0").unwrap();
    assert_eq!(node.messages().unwrap(), Some(node.expected()));
}

/// The predecessor that a read of this kind states for the last message of that replica.
fn stated_predecessor(node: &Node, kind: fn(Offset) -> ReadKind) -> Offset {
    let result = node.read(kind(Offset(41)), Offset(42)).unwrap();
    let ReadResult::Chunk(chunk) = result else { panic!("{result:?} is not a chunk") };
    chunk.retained[0].prev
}

#[test]
fn unverified_predecessor_is_sent_only_in_repairs() {
    let mut node = node_with_an_interrupted_topic();
    repair_with_a_wrong_predecessor(&mut node, 2);
    let log_start = Offset(21);
    assert_eq!(stated_predecessor(&node, ReadKind::Snapshot), log_start);
    assert_eq!(stated_predecessor(&node, ReadKind::Repair), Offset(41));
}

#[test]
fn block_that_no_replica_has_loses_only_its_own_messages() {
    let mut node = Node::new(KEEP_ALL);
    node.run(60, 3).unwrap();
    node.settle();
    node.damage_block(2, |_| 0);
    let damage = node.give_up_block();
    let mut expected = node.expected();
    expected.retain(|(offset, _)| *offset <= damage.from.0 || *offset > damage.to.0);
    assert_eq!((node.messages().unwrap(), node.store().metrics().lost_blocks), (Some(expected), 1));
}

/// The alert about lost messages depends on this count.
#[test]
fn block_that_is_only_partly_restored_counts_as_lost() {
    let mut node = Node::new(KEEP_ALL);
    node.run(60, 3).unwrap();
    node.settle();
    node.damage_block(2, |_| 0);
    assert_eq!(node.messages().unwrap(), None);
    let damage = *node.store().status().damaged.first().unwrap();

    let entry = Arc::clone(&node.acknowledged[damage.to.0 as usize - 1]);
    let retained = vec![Retained { offset: damage.to, prev: damage.from, entry }];
    let chunk =
        SnapshotChunk { retained, is_incomplete: true, ..SnapshotChunk::lost(damage.from, damage.to) };
    let repairs = vec![(damage, chunk)];
    node.store().write(vec![Write { context: node.context(), changes: Vec::new(), repairs }]).unwrap();
    node.settle();

    let metrics = node.store().metrics();
    assert_eq!((metrics.lost_blocks, metrics.repaired_blocks), (1, 0));
}

/// Flips in the structure of redb may abort the process, so `.ci/power-loss` tries those on real nodes.
#[test]
fn any_flipped_bit_in_a_block_is_noticed() {
    let mut node = Node::new(KEEP_ALL);
    node.run(100, 7).unwrap();
    node.settle();
    node.store = None;
    let (copies, mut random) = (node.files.each_ref().map(MemoryDisk::copy), Random::new(1));
    let blocks = stored_blocks(&copies[1]).unwrap().len() as u64;
    for _ in 0..20 {
        node.files.iter().zip(&copies).for_each(|(file, copy)| file.restore(copy.clone()));
        node.start().unwrap();
        let at = random.below(1000) as usize;
        node.damage_block(random.below(blocks) as usize, |block| at % block.len());
        assert_eq!(node.messages().unwrap(), None);
    }
}

#[test]
fn purge_removes_earlier_messages_and_frees_their_space() {
    let mut node = Node::new(KEEP_ALL);
    node.run(100, 1).unwrap();
    let marker = Entry {
        properties: Properties::of_purge(),
        body: Vec::new().into(),
        ..(*node.entry("topic.0")).clone()
    };
    node.write(vec![Change::Append(vec![Arc::new(marker)]), Change::Commit(Offset(101))]).unwrap();
    node.start().unwrap();
    assert_eq!(node.messages().unwrap(), Some(vec![(101, Vec::new())]));
    node.write(Vec::new()).unwrap();
    node.settle();
    (0..2).for_each(|_| node.wait(node.settings.compactions.purge_interval / 2).unwrap());
    node.settle();
    assert!(node.store().metrics().message_bytes < 100, "{:?}", node.store().metrics());
}

#[test]
fn user_that_has_filled_the_disk_is_refused_until_its_messages_are_gone() {
    let mut node = Node::new(Retention { age: Some(Duration::from_secs(3600)), ..KEEP_ALL });
    node.settings.reserve_bytes = 8 << 20;
    node.start().unwrap();
    let large = |_| Arc::new(Entry { body: vec![1; 60_000].into(), ..(*node.entry("a")).clone() });
    node.commit((0..400).map(large).collect()).unwrap();
    node.settle();
    node.files[1].set_volume(Some(((8 << 20) + 200_000, 1 << 30)));
    node.settle();
    let status = node.store().status();
    assert_eq!(status.space, Space::Enough);
    assert!(status.refused_bytes.contains(status.cell_key, UserId::default()), "{status:?}");
    (0..20).for_each(|_| node.settle());
    assert!(node.store().status().refused_bytes.is_empty());
}

#[test]
fn compactions_free_the_space_of_displaced_and_old_messages() {
    let mut node = Node::new(Retention { messages: 2, age: Some(Duration::from_secs(3600)), ..KEEP_ALL });
    node.run(1000, 5).unwrap();
    node.settle();
    assert_eq!(node.messages().unwrap(), Some(node.expected()));
    assert!(node.store().metrics().message_bytes < 4_000, "{:?}", node.store().metrics());
    (0..8).for_each(|_| node.settle());
    let metrics = node.store().metrics();
    assert_eq!((metrics.message_bytes, metrics.topics), (0, 5));
    assert_eq!(stored_blocks(&node.files[1].copy()).unwrap().len(), 1);
}

#[test]
fn compaction_keeps_a_message_whose_successor_is_not_committed() {
    let mut node = Node::new(Retention { messages: 1, ..KEEP_ALL });
    node.run(100, 1).unwrap();
    node.write(vec![Change::Append(vec![node.entry("topic.0")])]).unwrap();
    (0..20).for_each(|_| node.wait(Duration::from_hours(24)).unwrap());
    assert_eq!(node.messages().unwrap(), Some(node.expected()));
}

#[test]
fn wall_clock_that_jumps_ahead_deletes_nothing() {
    let mut node = Node::new(Retention { age: Some(Duration::from_hours(24)), ..KEEP_ALL });
    node.run(50, 3).unwrap();
    let mut context = node.context();
    context.clock.wall_ms += 365 * 86_400_000;
    node.store().write(vec![Write { context, changes: Vec::new(), repairs: Vec::new() }]).unwrap();
    node.settle();
    assert_eq!(node.messages().unwrap(), Some(node.expected()));
}

#[test]
fn full_volume_is_reported_while_reads_go_on() {
    let mut node = Node::new(KEEP_ALL);
    node.run(50, 3).unwrap();
    for (free_bytes, space) in [(90 << 20, Space::Low), (0, Space::Full), (200 << 20, Space::Enough)] {
        node.files[1].set_volume(Some((free_bytes, 1 << 30)));
        node.settle();
        assert_eq!(node.store().status().space, space);
        assert_eq!(node.messages().unwrap(), Some(node.expected()));
    }
}

#[test]
fn volume_that_a_write_finds_full_is_checked_again_within_a_second() {
    let mut node = Node::new(KEEP_ALL);
    node.settings.flush_interval = Duration::from_secs(60);
    node.start().unwrap();
    node.run(1, 1).unwrap();
    node.store().maintain(node.now).unwrap();
    node.files[1].set_volume(Some((0, 1 << 30)));
    node.now = node.now + Duration::from_secs(2);
    node.store()
        .write(vec![Write { context: node.context(), changes: Vec::new(), repairs: Vec::new() }])
        .unwrap();
    assert_eq!(node.store().status().space, Space::Full);
    assert!(node.store().next_maintenance() <= Some(node.now + Duration::from_secs(1)));
}

#[test]
fn journal_is_flushed_early_on_a_small_volume() {
    let mut node = Node::new(KEEP_ALL);
    node.settings.journal_bytes = 16 << 20;
    node.files.iter().for_each(MemoryDisk::wipe);
    node.start().unwrap();
    node.write(vec![Change::Reset(GENERATION)]).unwrap();
    node.files[1].set_volume(Some((60 << 20, 64 << 20)));
    node.run(1, 1).unwrap();
    node.write(vec![Change::Append(vec![Arc::new(Entry {
        body: vec![1; 1 << 20].into(),
        ..Entry::default()
    })])])
    .unwrap();
    assert!(node.store().next_maintenance().is_some_and(|at| at <= node.now));
}

#[test]
fn deleted_replica_leaves_no_blocks() {
    let mut node = Node::new(KEEP_ALL);
    node.run(300, 3).unwrap();
    node.write(vec![Change::Delete]).unwrap();
    node.settle();
    assert_eq!((stored_blocks(&node.files[1].copy()).unwrap().len(), node.store().origin()), (0, None));
}

/// D18: otherwise a disk that went back would be trusted after one start and one orderly stop.
#[test]
fn close_vouches_only_for_replicas_that_its_process_has_validated() {
    let mut node = Node::new(KEEP_ALL);
    node.publish("a").unwrap();
    node.store().close(Incarnation(1)).unwrap();
    assert_eq!(node.restore().unwrap()[&PARTITION].closed_by, Some(Incarnation(1)));
    node.store().close(Incarnation(2)).unwrap();
    assert_eq!(node.restore().unwrap()[&PARTITION].closed_by, Some(Incarnation(1)));
}

#[test]
fn store_with_a_new_id_keeps_its_messages_and_is_not_trusted() {
    let mut node = Node::new(KEEP_ALL);
    node.run(30, 3).unwrap();
    node.store().close(Incarnation(1)).unwrap();
    node.start().unwrap();
    node.store().replace_id(StoreId(2)).unwrap();
    assert_eq!(node.restore().unwrap()[&PARTITION].closed_by, None);
    assert_eq!(node.store().id(), StoreId(2));
    assert_eq!(node.messages().unwrap(), Some(node.expected()));
}
