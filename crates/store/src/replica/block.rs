//! Blocks: the units in which messages are stored, checked and repaired.

use multibeam_model::entry::{Clock, Entry, Properties, PropertiesRef};

use multibeam_model::class::Retention;
use multibeam_wire::Offset;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};

/// Bytes that a message counts for in `retain_bytes` beside its sender, headers and body. It is about the
/// same in memory.
const MESSAGE_OVERHEAD: usize = 20;

/// A message on disk.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Record<'a> {
    pub(super) offset: Offset,
    /// The message before it in its topic.
    pub(super) prev: Offset,
    /// The totals of its topic, including this message.
    pub(super) totals: Totals,
    /// If the message has QoS 0, the [`Run`] of its topic up to and including it.
    pub(super) run: Option<Run>,
    pub(super) time_ms: u64,
    pub(super) topic: &'a str,
    #[serde(borrow)]
    pub(super) properties: PropertiesRef<'a>,
    #[serde(with = "serde_bytes")]
    pub(super) body: &'a [u8],
}

/// How much one replica has stored for a topic so far. The difference to the topic's index entry tells how
/// much came after a record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Totals {
    pub(super) messages: u64,
    pub(super) bytes: u64,
    /// Those of the messages that have QoS 0.
    pub(super) at_most_once: u64,
}

/// The last message of a topic that does not have QoS 0, and those with QoS 0 after it. They stay for as long
/// as it does, because they must not displace it (K6), and a log has no holes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Run {
    /// The offset of its first message, or 0 if the topic has no such message.
    pub(super) first: Offset,
    /// The number of the messages with QoS 0.
    pub(super) at_most_once: u32,
    /// The size of all its messages.
    pub(super) bytes: u32,
}

impl Run {
    /// The `Run` after one more record.
    pub(super) fn with(self, record: &Record<'_>) -> Self {
        let bytes = record.bytes() as u32;
        if record.properties.is_at_most_once() {
            Self {
                first: self.first,
                at_most_once: self.at_most_once.saturating_add(1),
                bytes: self.bytes.saturating_add(bytes),
            }
        } else {
            Self { first: record.offset, at_most_once: 0, bytes }
        }
    }
}

impl Totals {
    /// For a repaired record whose neighbours can't be read either, and for a copied one whose predecessor
    /// may be lost. No limit by count or size applies to it, until a compaction has derived its totals or
    /// removed a later message of its topic.
    pub(super) const UNKNOWN: Self = Self { messages: u64::MAX, bytes: u64::MAX, at_most_once: u64::MAX };

    /// The messages that do not have QoS 0.
    pub(super) const fn reliable(self) -> u64 {
        self.messages.saturating_sub(self.at_most_once)
    }

    /// Whether these are more messages or bytes than a topic retains.
    pub(super) fn exceed(self, retention: Retention) -> bool {
        self.messages > retention.messages.into() || self.bytes > retention.bytes.into()
    }

    /// The totals after one more record.
    pub(super) fn with(self, record: &Record<'_>) -> Self {
        Self {
            messages: self.messages + 1,
            bytes: self.bytes + record.bytes(),
            at_most_once: self.at_most_once + u64::from(record.properties.is_at_most_once()),
        }
    }

    /// The totals before a record, if these include it.
    pub(super) fn without(self, record: &Record<'_>) -> Self {
        Self {
            messages: self.messages.saturating_sub(1),
            bytes: self.bytes.saturating_sub(record.bytes()),
            at_most_once: self.at_most_once.saturating_sub(record.properties.is_at_most_once().into()),
        }
    }
}

impl<'a> Record<'a> {
    /// The record of a message, without totals. [`Record::after`] adds those.
    pub(super) fn of(entry: &'a Entry, offset: Offset, prev: Offset) -> Self {
        let topic = &entry.topic;
        let properties = entry.properties.borrowed();
        Self {
            offset,
            prev,
            totals: Totals::UNKNOWN,
            run: None,
            time_ms: entry.time_ms,
            topic,
            properties,
            body: &entry.body,
        }
    }

    /// The same record in a topic that had these totals and this run before it.
    pub(super) fn after(self, totals: Totals, run: Run) -> Self {
        let run = self.properties.is_at_most_once().then(|| run.with(&self));
        Self { totals: totals.with(&self), run, ..self }
    }

    /// Whether its totals are [`Totals::UNKNOWN`].
    pub(super) fn lacks_totals(&self) -> bool {
        self.totals == Totals::UNKNOWN
    }

    /// The [`Run`] of its topic, up to and including this record.
    pub(super) fn run_so_far(&self) -> Run {
        self.run.unwrap_or_else(|| Run::default().with(self))
    }

    /// Its size for retention.
    pub(super) const fn bytes(&self) -> u64 {
        (MESSAGE_OVERHEAD + self.properties.bytes() + self.body.len()) as u64
    }

    /// Its size in the share of its user, which is about the space that it takes.
    pub(super) const fn share_bytes(&self) -> u64 {
        self.bytes() + (MESSAGE_OVERHEAD + self.topic.len()) as u64
    }

    /// Whether its time to live is over.
    pub(super) fn has_expired(&self, wall_ms: u64) -> bool {
        self.properties.ttl_ms().is_some_and(|ttl_ms| self.time_ms + ttl_ms <= wall_ms)
    }

    /// Copies the message out of its block. `clock` converts its wall time to the monotonic time of this
    /// process.
    pub(super) fn to_entry(self, clock: Clock) -> Arc<Entry> {
        let mut properties = Properties::default();
        properties.set(self.properties);
        let ingress = clock.ingress(self.time_ms);
        let body = self.body.to_vec().into();
        Arc::new(Entry {
            topic: self.topic.into(),
            ingress,
            time_ms: self.time_ms,
            properties,
            body,
            ..Entry::default()
        })
    }
}

/// The records of a partition after the offset `from`, up to and including `to`. The blocks of a partition
/// leave no offset out, so a block that is missing can be told from messages that were removed.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Block {
    pub from: Offset,
    pub to: Offset,
    /// The block was damaged, and no replica could say for certain what it had contained.
    pub(super) is_incomplete: bool,
    #[serde(with = "serde_bytes")]
    records: Vec<u8>,
    /// For each record: its offset, and where it begins in `records`. The first search builds it.
    #[serde(skip)]
    index: OnceLock<Box<[(Offset, u32)]>>,
}

impl Block {
    /// An empty block that begins and ends at an offset.
    pub(super) fn at(offset: Offset) -> Self {
        Self { from: offset, to: offset, ..Self::default() }
    }

    /// The size of its records.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.records.len()
    }

    /// Decodes its records, in the order of their offsets.
    pub(super) fn records(&self) -> impl Iterator<Item = Record<'_>> + Clone {
        self.records_from(0).map(|(_, record)| record)
    }

    /// The records from a byte on, each with the byte at which it begins.
    fn records_from(&self, mut at: usize) -> impl Iterator<Item = (u32, Record<'_>)> + Clone {
        std::iter::from_fn(move || {
            (at < self.records.len()).then(|| {
                let (record, rest) = postcard::take_from_bytes(&self.records[at..])
                    .expect("the checksum of the block is right");
                (std::mem::replace(&mut at, self.records.len() - rest.len()) as u32, record)
            })
        })
    }

    /// The record at an offset.
    pub(super) fn record(&self, offset: Offset) -> Option<Record<'_>> {
        let index =
            self.index.get_or_init(|| self.records_from(0).map(|(at, record)| (record.offset, at)).collect());
        let (_, at) = index[index.binary_search_by_key(&offset, |(offset, _)| *offset).ok()?];
        self.records_from(at as usize).next().map(|(_, record)| record)
    }

    /// Appends a record, and extends the range of the block up to it.
    pub(super) fn push(&mut self, record: &Record<'_>) {
        debug_assert!(record.offset > self.to, "{record:?} is not after {:?}", self.to);
        postcard::to_extend(record, &mut self.records).expect("all sequences have a known length");
        self.to = record.offset;
        self.index.take();
    }
}

/// Consecutive blocks in memory. The last one is still being filled.
#[derive(Debug)]
pub(super) struct Blocks {
    pub(super) sealed: VecDeque<Arc<Block>>,
    pub(super) open: Block,
    /// A block is larger only if it has a single record.
    block_bytes: usize,
}

impl Blocks {
    pub(super) fn new(after: Offset, block_bytes: usize) -> Self {
        Self { sealed: VecDeque::new(), open: Block::at(after), block_bytes }
    }

    /// Adds a record, and returns its encoded size.
    pub(super) fn push(&mut self, record: &Record<'_>) -> usize {
        let bytes = postcard::serialized_size(record).expect("all sequences have a known length");
        if self.open.bytes() > 0 && self.open.bytes() + bytes > self.block_bytes {
            self.seal();
        }
        // Growing by doubling would copy each record once more.
        if self.open.bytes() == 0 {
            self.open.records.reserve_exact(bytes.max(self.sealed.back().map_or(0, |_| self.block_bytes)));
        }
        self.open.push(record);
        bytes
    }

    /// Ends the open block, unless it covers no offset.
    pub(super) fn seal(&mut self) {
        if self.open.to > self.open.from {
            let next = Block::at(self.open.to);
            let mut block = std::mem::replace(&mut self.open, next);
            block.records.shrink_to_fit();
            self.sealed.push_back(Arc::new(block));
        }
    }

    /// Ends the open block, and marks all blocks after an offset as incomplete.
    pub(super) fn seal_incomplete(&mut self, after: Offset) {
        self.seal();
        for block in self.sealed.iter_mut().rev().take_while(|block| block.from >= after) {
            // A reader or a running flush may share the block, and keeps the version that it has.
            Arc::make_mut(block).is_incomplete = true;
        }
    }

    /// The offset after which the first block begins.
    pub(super) fn start(&self) -> Offset {
        self.sealed.front().map_or(self.open.from, |first| first.from)
    }

    /// The block that covers a committed offset. Returns `None` if that is before these blocks.
    pub(super) fn find(&self, offset: Offset) -> Option<Arc<Block>> {
        if offset <= self.start() {
            return None;
        }
        let index = self.sealed.partition_point(|block| block.to < offset);
        match self.sealed.get(index) {
            Some(block) => Some(Arc::clone(block)),
            // The open block goes on changing, so the reader gets a copy.
            None => Some(Arc::new(self.open.clone())),
        }
    }
}
