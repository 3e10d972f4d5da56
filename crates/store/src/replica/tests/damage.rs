//! Property test: three replicas lose blocks, repair them from each other, are replaced and catch up, in any
//! order. A message has to stay readable on all of them, unless a replica has given up its block or retention
//! has removed it. Subscribers have to get a gap where messages were given up, and nowhere else.

use super::*;
use crate::replica::repair;
use multibeam_model::replica_message::SnapshotChunk;
use std::collections::BTreeSet;

const REPLICAS: usize = 3;

/// With few topics, most messages have a predecessor.
const USED_TOPICS: usize = 3;

/// The step of all reads, with which each of them reaches the end of the log.
const READ_STEP: u32 = 4096;

/// One event of a test run. Blocks are named by a percentage of the offsets that their replica has.
#[derive(Clone, Copy, Debug)]
enum Step {
    /// Only the leader gets the message. The others copy it when they catch up.
    Publish {
        topic: usize,
    },
    /// A block is damaged, and no other replica in sync has it.
    GiveUp {
        replica: usize,
        percent: u64,
    },
    Repair {
        replica: usize,
        percent: u64,
        source: usize,
    },
    Compaction {
        replica: usize,
    },
    /// Unless the replica leads, it is replaced by one without damage that has this percentage of the
    /// messages. That one then catches up and leads.
    Replace {
        replica: usize,
        percent: u64,
    },
    /// The replica catches up, and then leads.
    Lead {
        replica: usize,
    },
}

fn any_step() -> impl Strategy<Value = Step> {
    let replica = || 0..REPLICAS;
    prop_oneof![
        6 => (0..USED_TOPICS).prop_map(|topic| Step::Publish { topic }),
        2 => (replica(), 0..100u64).prop_map(|(replica, percent)| Step::GiveUp { replica, percent }),
        3 => (replica(), 0..100u64, replica())
            .prop_map(|(replica, percent, source)| Step::Repair { replica, percent, source }),
        1 => replica().prop_map(|replica| Step::Compaction { replica }),
        3 => (replica(), prop_oneof![Just(0), 0..100u64])
            .prop_map(|(replica, percent)| Step::Replace { replica, percent }),
        1 => replica().prop_map(|replica| Step::Lead { replica }),
    ]
}

struct Partition {
    retention: Retention,
    classes: Arc<ClassSet>,
    disks: Vec<Disk>,
    leader: usize,
    /// The topic of each message, beginning with offset 1.
    topics: Vec<usize>,
    /// The offsets of the blocks that any replica has given up.
    given_up: BTreeSet<Offset>,
}

impl Partition {
    fn new(block_bytes: usize, retained_messages: u32) -> Self {
        let retention =
            Retention { messages: retained_messages, bytes: 1 << 20, age: None, burst: Duration::ZERO };
        let disks = Vec::from_iter((0..REPLICAS).map(|_| Replicas::new(retention, block_bytes).disk));
        let classes = classes_with(retention);
        Self { retention, classes, disks, leader: 0, topics: Vec::new(), given_up: BTreeSet::new() }
    }

    const fn end(&self) -> Offset {
        Offset(self.topics.len() as u64)
    }

    fn apply(&mut self, step: Step) {
        match step {
            Step::Publish { topic } => self.publish(topic),
            Step::GiveUp { replica, percent } => self.give_up(replica, percent),
            Step::Repair { replica, percent, source } => self.repair(replica, percent, source),
            Step::Compaction { replica } => self.compact(replica),
            Step::Replace { replica, .. } if replica == self.leader => {}
            Step::Replace { replica, percent } => self.replace(replica, percent),
            Step::Lead { replica } => self.lead(replica),
        }
    }

    fn publish(&mut self, topic: usize) {
        self.topics.push(topic);
        commit_message(&mut self.disks[self.leader], topic);
    }

    fn replace(&mut self, replica: usize, percent: u64) {
        let mut disk = Replicas::new(self.retention, self.disks[replica].block_bytes).disk;
        let count = self.topics.len() * percent as usize / 100;
        self.topics[..count].iter().for_each(|topic| commit_message(&mut disk, *topic));
        self.disks[replica] = disk;
        self.lead(replica);
    }

    fn give_up(&mut self, replica: usize, percent: u64) {
        let Some(block) = self.block_at(replica, percent) else { return };
        self.given_up.extend((block.from.0 + 1..=block.to.0).map(Offset));
        self.store_repair(replica, &SnapshotChunk::lost(block.from, block.to));
    }

    fn repair(&mut self, replica: usize, percent: u64, source: usize) {
        let Some(block) = self.block_at(replica, percent) else { return };
        if source == replica || self.disks[source].log.commit() < block.to {
            return;
        }
        let mut from = block.from;
        while from < block.to {
            let mut chunk = self.read_chunk(source, ReadKind::Repair(from), block.to);
            // A shard keeps the messages of an incomplete copy, and drops its other fields.
            if chunk.is_incomplete {
                *chunk =
                    SnapshotChunk::lost_except(chunk.from, chunk.to, std::mem::take(&mut chunk.retained));
            }
            self.store_repair(replica, &chunk);
            from = chunk.to;
        }
    }

    /// A step of a compaction ends at each block that lacks totals.
    fn compact(&mut self, replica: usize) {
        let disk = &mut self.disks[replica];
        disk.compact(START_MS);
        while disk.log.is_compacting() {
            disk.compact(START_MS);
        }
    }

    fn lead(&mut self, replica: usize) {
        while self.disks[replica].log.commit() < self.end() {
            let kind = ReadKind::Snapshot(self.disks[replica].log.commit());
            let chunk = self.read_chunk(self.leader, kind, self.end());
            self.disks[replica].apply(&Change::Snapshot(chunk));
        }
        self.disks[replica].flush();
        self.leader = replica;
    }

    /// Returns `None` if the replica is empty.
    fn block_at(&mut self, replica: usize, percent: u64) -> Option<Arc<Block>> {
        let disk = &mut self.disks[replica];
        let offset = Offset(disk.log.commit().0 * percent / 100 + 1);
        disk.blocks.range(offset..).next().map(|(_, block)| Arc::clone(block))
    }

    fn store_repair(&mut self, replica: usize, chunk: &SnapshotChunk) {
        let disk = &mut self.disks[replica];
        let Ok(rewrite) = repair(disk, chunk, START_MS);
        disk.blocks.extend(rewrite.blocks.into_iter().map(|block| (block.to, block)));
    }

    fn read(&mut self, replica: usize, kind: ReadKind, end: Offset) -> ReadResult {
        let clock = Clock { now: Time(0), wall_ms: START_MS };
        let context = Context { epoch: 1, origin: 1, classes: Arc::clone(&self.classes), clock };
        let request =
            Read { context, partition: PARTITION, generation: GENERATION, end, step: READ_STEP, kind };
        let Ok(result) = read(&mut self.disks[replica], &request, START_MS);
        result
    }

    fn read_chunk(&mut self, replica: usize, kind: ReadKind, end: Offset) -> Box<SnapshotChunk> {
        let ReadResult::Chunk(chunk) = self.read(replica, kind, end) else { panic!("it is not a chunk") };
        chunk
    }

    /// The number of messages that follow a message in its topic.
    fn later_messages(&self, offset: Offset) -> usize {
        let topic = self.topics[offset.0 as usize - 1];
        self.topics[offset.0 as usize..].iter().filter(|other| **other == topic).count()
    }

    /// Checks subscribers of each topic and of all topics: with a cursor, from the oldest message, and with
    /// the last message of each topic.
    fn check_subscribers(&mut self) -> Result<(), TestCaseError> {
        let from_oldest = Replay { to: self.end(), kind: ReplayKind::All(None), wants_opening_gap: false };
        for topic in (0..USED_TOPICS).map(Some).chain([None]) {
            self.check_subscriber(topic, None)?;
            self.check_subscriber(topic, Some(from_oldest))?;
            self.check_subscriber(topic, Some(Replay::new(ReplayKind::Last, self.end())))?;
        }
        Ok(())
    }

    /// Checks that a subscriber gets each message from the leader, or a gap if that message may be gone. It
    /// reads all topics if it names none. A replay needs no gap for a message that retention has removed.
    fn check_subscriber(
        &mut self,
        topic: Option<usize>,
        mut replay: Option<Replay>,
    ) -> Result<(), TestCaseError> {
        let name = name_of(&topic.map_or_else(|| ">".to_owned(), topic_name));
        let wants_only_last = replay.is_some_and(|replay| replay.kind == ReplayKind::Last);
        let mut after = Offset(0);
        while after < self.end() {
            let request = PageRequest::new(name.clone(), position(after), replay);
            let ReadResult::Page(page) = self.read(self.leader, ReadKind::Page(request), self.end()) else {
                panic!("it is not a page")
            };
            prop_assert!(page.to > after, "the subscriber is stuck after {after:?}");
            for offset in (after.0 + 1..=page.to.0).map(Offset) {
                let is_match = topic.is_none_or(|topic| self.topics[offset.0 as usize - 1] == topic);
                let later_messages = self.later_messages(offset);
                if page.messages.iter().any(|(delivered, _)| *delivered == offset) {
                    prop_assert!(is_match, "{offset:?} belongs to another topic than {topic:?}");
                } else if is_match && (later_messages == 0 || !wants_only_last) {
                    let is_displaced = later_messages >= self.retention.messages as usize;
                    prop_assert!(is_displaced || self.given_up.contains(&offset), "{offset:?} is lost");
                    let needs_gap = replay.is_none() || !is_displaced;
                    prop_assert!(
                        !needs_gap || offset <= page.losses.to,
                        "{offset:?} is missing without a gap"
                    );
                }
            }
            self.check_uncertain_gaps(after, &page)?;
            after = page.to;
            replay = page.replay;
        }
        Ok(())
    }

    /// Checks that each uncertain gap of a page covers an offset that was given up, unless retention may have
    /// caused it.
    fn check_uncertain_gaps(&self, mut after: Offset, page: &Page) -> Result<(), TestCaseError> {
        if self.topics.len() > self.retention.messages as usize {
            return Ok(());
        }
        let delivered = page.messages.iter().map(|(offset, _)| *offset);
        for next in delivered.chain([Offset(page.to.0 + 1)]) {
            let to = page.losses.uncertain_to.min(Offset(next.0 - 1));
            let covers_loss = || self.given_up.range(Offset(after.0 + 1)..=to).next().is_some();
            prop_assert!(to <= after || covers_loss(), "the gap after {after:?} up to {to:?} is false");
            after = next;
        }
        Ok(())
    }
}

fn commit_message(disk: &mut Disk, topic: usize) {
    let entry = Entry { topic: topic_name(topic).into(), time_ms: START_MS, ..Entry::default() };
    disk.apply(&Change::Append(vec![Arc::new(entry)]));
    disk.apply(&Change::Commit(Offset(disk.log.commit().0 + 1)));
    disk.flush();
}

/// Runs the steps, and then lets each replica lead.
fn run(mut partition: Partition, steps: Vec<Step>) -> Result<(), TestCaseError> {
    for step in steps {
        partition.apply(step);
        partition.check_subscribers()?;
    }
    for replica in 0..REPLICAS {
        partition.lead(replica);
        partition.check_subscribers()?;
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(8 * ProptestConfig::default().cases))]

    #[test]
    fn damage_costs_only_the_blocks_that_are_given_up(
        block_bytes in select(vec![1, 100]),
        retained_messages in select(vec![2, 5, 1000]),
        steps in vec(any_step(), 1..100),
    ) {
        run(Partition::new(block_bytes, retained_messages), steps)?;
    }
}

proptest! {
    // Some mistakes show only after several losses and copies, in one history of a few thousand.
    #![proptest_config(ProptestConfig::with_cases(128 * ProptestConfig::default().cases))]

    #[test]
    #[ignore = "a long search; run it with `just searches`"]
    fn search_damage_costs_only_the_blocks_that_are_given_up(
        block_bytes in select(vec![1, 100]),
        retained_messages in select(vec![2, 5, 1000]),
        steps in vec(any_step(), 1..100),
    ) {
        run(Partition::new(block_bytes, retained_messages), steps)?;
    }
}
