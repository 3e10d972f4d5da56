//! Repairs from a replica that lacks earlier messages of a topic. Such a replica names an offset as the
//! predecessor that may belong to another topic.

use super::*;
use crate::replica::block::Record;
use crate::replica::repair;
use crate::replica::repair::BLOCKS_READ_MAX;
use multibeam_model::entry::QOS_HEADER;
use multibeam_model::replica_message::{Retained, SnapshotChunk};

const RETENTION: Retention = Retention { messages: 2, bytes: 1 << 20, age: None, burst: Duration::ZERO };

/// Returns replicas with one message for each of these topics, each in a block of its own.
fn replicas_with_a_block_for_each(topics: &[usize]) -> Replicas {
    let mut replicas = Replicas::new(RETENTION, 1);
    for topic in topics {
        replicas.publish(*topic, Properties::default(), Vec::new());
        replicas.disk.flush();
    }
    replicas
}

/// Replaces a block by what a repair makes of this chunk.
fn repair_from(replicas: &mut Replicas, chunk: &SnapshotChunk) -> Arc<Block> {
    let Ok(rewrite) = repair(&mut replicas.disk, chunk, START_MS);
    let block = Arc::clone(&rewrite.blocks[0]);
    replicas.disk.blocks.insert(chunk.to, Arc::clone(&block)).unwrap();
    block
}

/// Repairs the block of one message from a replica that names the offset before it as its predecessor.
fn repair_as_first_of_its_topic(replicas: &mut Replicas, offset: Offset) -> Arc<Block> {
    let prev = Offset(offset.0 - 1);
    let entry = Arc::new(replicas.entry(offset).clone());
    let retained = vec![Retained { offset, prev, entry }];
    repair_from(replicas, &SnapshotChunk { from: prev, to: offset, retained, ..SnapshotChunk::default() })
}

/// Leaves the block of one message as it is after damage that no other replica could repair.
fn lose_block(replicas: &mut Replicas, offset: Offset) {
    let mut lost = Block::at(Offset(offset.0 - 1));
    lost.to = offset;
    lost.is_incomplete = true;
    replicas.disk.blocks.insert(offset, Arc::new(lost)).unwrap();
}

/// Leaves the block of one message as a repair does that could not yet correct its predecessor.
fn store_with_wrong_predecessor(replicas: &mut Replicas, offset: Offset) {
    let prev = Offset(offset.0 - 1);
    let mut block = Block::at(prev);
    block.push(&Record::of(replicas.entry(offset), offset, prev));
    replicas.disk.blocks.insert(offset, Arc::new(block)).unwrap();
}

/// The offsets that a reader of the first topic gets from the disk.
fn read_first_topic(replicas: &mut Replicas) -> Vec<Offset> {
    let mut offsets = Vec::new();
    let mut after = Offset(0);
    while after < replicas.end() {
        let request = PageRequest::new(name_of(&topic_name(0)), position(after), None);
        let page = replicas.read_disk(&request, 4096);
        offsets.extend(page.messages.iter().map(|message| message.0));
        after = page.to;
    }
    offsets
}

fn read_chunk(replicas: &mut Replicas, kind: ReadKind) -> Box<SnapshotChunk> {
    let clock = replicas.clock();
    let result = replicas.disk.read(&replicas.classes, clock, 4096, kind);
    let ReadResult::Chunk(chunk) = result else { panic!("it is not a chunk") };
    chunk
}

/// Replaces the disk by another one, which first catches up with reads of this kind.
fn replace_after_catching_up(replicas: &mut Replicas, mut other: Disk, kind: fn(Offset) -> ReadKind) {
    while other.log.commit() < replicas.end() {
        let chunk = read_chunk(replicas, kind(other.log.commit()));
        other.apply(&Change::Snapshot(chunk));
    }
    replicas.disk = other;
}

/// Replaces the disk by a copy that is made with reads of this kind.
fn replace_by_copy(replicas: &mut Replicas, kind: fn(Offset) -> ReadKind) {
    replace_after_catching_up(replicas, Disk::new(1), kind);
}

#[test]
fn copy_of_a_repaired_replica_keeps_the_earlier_messages_of_a_topic() {
    let mut replicas = replicas_with_a_block_for_each(&[0, 1, 1, 0]);
    repair_as_first_of_its_topic(&mut replicas, Offset(4));

    replace_by_copy(&mut replicas, ReadKind::Snapshot);
    assert_eq!(read_first_topic(&mut replicas), [Offset(1), Offset(4)]);
}

#[test]
fn copy_keeps_the_earlier_messages_of_a_topic_if_the_repair_has_not_found_them() {
    for kind in [ReadKind::Snapshot, ReadKind::Backup] {
        let topics = [vec![0], vec![1; BLOCKS_READ_MAX + 10], vec![0]].concat();
        let mut replicas = replicas_with_a_block_for_each(&topics);
        let last = replicas.end();
        repair_as_first_of_its_topic(&mut replicas, last);

        replace_by_copy(&mut replicas, kind);
        assert_eq!(read_first_topic(&mut replicas), [Offset(1), last]);
    }
}

#[test]
fn replica_that_still_has_a_lost_block_keeps_its_messages_when_it_catches_up() {
    for is_leader_a_copy in [false, true] {
        let absent = replicas_with_a_block_for_each(&[0, 1, 1]);
        let mut replicas = replicas_with_a_block_for_each(&[0, 1, 1, 0]);
        lose_block(&mut replicas, Offset(3));
        repair_as_first_of_its_topic(&mut replicas, Offset(4));
        if is_leader_a_copy {
            replace_by_copy(&mut replicas, ReadKind::Snapshot);
        }

        replace_after_catching_up(&mut replicas, absent.disk, ReadKind::Snapshot);
        assert_eq!(read_first_topic(&mut replicas), [Offset(1), Offset(4)]);
    }
}

#[test]
fn replica_keeps_its_messages_when_it_catches_up_from_a_copy_with_two_lost_blocks() {
    let absent = replicas_with_a_block_for_each(&[0, 1, 1]);
    let mut replicas = replicas_with_a_block_for_each(&[0, 1, 1, 0, 1]);
    lose_block(&mut replicas, Offset(3));
    repair_as_first_of_its_topic(&mut replicas, Offset(4));
    lose_block(&mut replicas, Offset(5));
    replace_by_copy(&mut replicas, ReadKind::Snapshot);

    replace_after_catching_up(&mut replicas, absent.disk, ReadKind::Snapshot);
    assert_eq!(read_first_topic(&mut replicas), [Offset(1), Offset(4)]);
}

#[test]
fn replica_keeps_its_messages_when_it_catches_up_from_a_copy_that_never_had_their_topic() {
    let absent = replicas_with_a_block_for_each(&[0, 1]);
    let mut replicas = replicas_with_a_block_for_each(&[0, 1]);
    lose_block(&mut replicas, Offset(1));
    lose_block(&mut replicas, Offset(2));
    replace_by_copy(&mut replicas, ReadKind::Snapshot);
    replicas.publish(0, Properties::default(), Vec::new());

    replace_after_catching_up(&mut replicas, absent.disk, ReadKind::Snapshot);
    assert_eq!(read_first_topic(&mut replicas), [Offset(1), Offset(3)]);
}

/// Up to where a replay of the first topic from its start reports that messages may be missing.
fn gap_in_replay(replicas: &mut Replicas) -> Offset {
    let mut replay =
        Some(Replay { to: replicas.end(), kind: ReplayKind::All(None), wants_opening_gap: false });
    let mut after = Offset(0);
    let mut uncertain_to = Offset(0);
    while after < replicas.end() {
        let request = PageRequest::new(name_of(&topic_name(0)), position(after), replay);
        let page = replicas.read_disk(&request, 4096);
        uncertain_to = uncertain_to.max(page.losses.uncertain_to);
        after = page.to;
        replay = page.replay;
    }
    uncertain_to
}

#[test]
fn copy_reports_a_lost_block_that_may_have_had_the_predecessor_of_a_repaired_message() {
    let mut replicas = replicas_with_a_block_for_each(&[0, 1, 0]);
    lose_block(&mut replicas, Offset(2));
    repair_as_first_of_its_topic(&mut replicas, Offset(3));

    for kind in [ReadKind::Snapshot, ReadKind::Backup] {
        replace_by_copy(&mut replicas, kind);
        assert_eq!(gap_in_replay(&mut replicas), Offset(2));
    }
}

#[test]
fn replay_on_a_copy_reports_that_the_last_message_of_a_topic_may_be_lost() {
    let mut replicas = replicas_with_a_block_for_each(&[0, 0, 1]);
    lose_block(&mut replicas, Offset(2));

    for kind in [ReadKind::Snapshot, ReadKind::Backup] {
        replace_by_copy(&mut replicas, kind);
        assert_eq!(gap_in_replay(&mut replicas), Offset(2));
    }
}

#[test]
fn repair_of_a_copied_loss_keeps_its_gap_for_a_topic_without_a_head() {
    let mut intact = replicas_with_a_block_for_each(&[0, 1]);
    let mut replicas = replicas_with_a_block_for_each(&[0, 1]);
    lose_block(&mut replicas, Offset(1));
    replace_by_copy(&mut replicas, ReadKind::Snapshot);
    replicas.disk.flush();

    let mut chunk = read_chunk(&mut intact, ReadKind::Repair(Offset(0)));
    chunk.to = Offset(1);
    chunk.retained.truncate(1);
    repair_from(&mut replicas, &chunk);
    assert_eq!(gap_in_replay(&mut replicas), Offset(1));
    replace_by_copy(&mut replicas, ReadKind::Snapshot);
    assert_eq!(gap_in_replay(&mut replicas), Offset(1));
}

/// A disk on which a repair is stored just before the first block is read.
struct RepairedMeanwhile<'a> {
    replicas: &'a mut Replicas,
    chunk: Option<SnapshotChunk>,
}

impl Source for RepairedMeanwhile<'_> {
    type Error = Infallible;

    fn block(&mut self, offset: Offset) -> Result<Arc<Block>, Infallible> {
        if let Some(chunk) = self.chunk.take() {
            repair_from(self.replicas, &chunk);
        }
        self.replicas.disk.block(offset)
    }

    fn head_block(&mut self, id: HeadBlockId) -> Result<Option<Arc<HeadBlock>>, Infallible> {
        self.replicas.disk.head_block(id)
    }

    fn with_log<T>(&mut self, work: impl FnOnce(&mut StoredLog) -> T) -> Result<T, Infallible> {
        self.replicas.disk.with_log(work)
    }
}

#[test]
fn read_during_a_repair_from_an_incomplete_block_reports_a_gap() {
    let mut replicas = replicas_with_a_block_for_each(&[0, 0, 0]);
    let chunk = Some(skip_second_of_three_messages(&mut replicas));
    let classes = Arc::clone(&replicas.classes);
    let context = Context { epoch: 1, origin: 1, classes, clock: replicas.clock() };
    let kind = ReadKind::Page(PageRequest::new(name_of(&topic_name(0)), position(Offset(1)), None));
    let request =
        Read { context, partition: PARTITION, generation: GENERATION, end: Offset(3), step: 4096, kind };

    let Ok(result) = read(&mut RepairedMeanwhile { replicas: &mut replicas, chunk }, &request, START_MS);
    let ReadResult::Page(page) = result else { panic!("it is not a page") };
    assert!(page.losses.uncertain_to >= Offset(2));
}

#[test]
fn replay_reports_no_lost_block_that_is_too_old_anyway() {
    let mut replicas = replicas_with_a_block_for_each(&[0, 0, 0]);
    lose_block(&mut replicas, Offset(2));
    replace_by_copy(&mut replicas, ReadKind::Snapshot);

    replicas.disk.log.header.trims.present.aged_to = Offset(2);
    assert_eq!(gap_in_replay(&mut replicas), Offset(0));
}

#[test]
fn reader_of_a_copy_does_not_scan_the_blocks_before_a_lost_one() {
    let topics = [vec![0], vec![1; 100], vec![2]].concat();
    let mut replicas = Replicas::new(Retention { messages: 1000, ..RETENTION }, 1);
    for topic in topics {
        replicas.publish(topic, Properties::default(), Vec::new());
    }
    replicas.disk.flush();
    let last = replicas.end();
    lose_block(&mut replicas, last);
    replace_by_copy(&mut replicas, ReadKind::Snapshot);

    replicas.disk.blocks_read = 0;
    assert_eq!(gap_in_replay(&mut replicas), last);
    assert!(replicas.disk.blocks_read < 5, "{} blocks were read", replicas.disk.blocks_read);
}

#[test]
fn repair_does_not_skip_a_message_that_the_other_replica_never_had() {
    let mut other = replicas_with_a_block_for_each(&[0, 0]);
    lose_block(&mut other, Offset(2));
    replace_by_copy(&mut other, ReadKind::Snapshot);
    other.publish(0, Properties::default(), Vec::new());

    let mut replicas = replicas_with_a_block_for_each(&[0, 0, 0]);
    repair_from(&mut replicas, &read_chunk(&mut other, ReadKind::Repair(Offset(2))));
    assert_eq!(read_first_topic(&mut replicas), [Offset(2), Offset(3)]);
}

/// Removes the block of the second message, and returns an incomplete chunk for the second and the third. In
/// it, the third message names the first as its predecessor.
fn skip_second_of_three_messages(replicas: &mut Replicas) -> SnapshotChunk {
    replicas.disk.blocks.remove(&Offset(2));
    let entry = Arc::new(replicas.entry(Offset(3)).clone());
    let retained = vec![Retained { offset: Offset(3), prev: Offset(1), entry }];
    SnapshotChunk { retained, is_incomplete: true, ..SnapshotChunk::lost(Offset(1), Offset(3)) }
}

#[test]
fn repair_from_an_incomplete_block_reports_a_gap_for_a_skipped_predecessor() {
    let mut replicas = replicas_with_a_block_for_each(&[0, 0, 0]);
    let chunk = skip_second_of_three_messages(&mut replicas);
    repair_from(&mut replicas, &chunk);

    let request = PageRequest::new(name_of(&topic_name(0)), position(Offset(1)), None);
    assert!(replicas.read_disk(&request, 4096).losses.uncertain_to >= Offset(2));
    assert!(gap_in_replay(&mut replicas) >= Offset(2));
}

#[test]
fn repaired_message_with_qos_0_does_not_displace_the_message_before_it() {
    let mut replicas = replicas_with_a_block_for_each(&[0, 1]);
    let mut headers = Vec::new();
    multibeam_wire::Headers::encode([(QOS_HEADER, "0")], &mut headers);
    for _ in 0..3 {
        replicas.publish(0, Properties { headers: headers.clone(), ..Properties::default() }, Vec::new());
        replicas.disk.flush();
    }
    repair_as_first_of_its_topic(&mut replicas, Offset(3));

    replicas.apply(&[Event::Flush, Event::Compaction]);
    assert_eq!(read_first_topic(&mut replicas)[0], Offset(1));
}

#[test]
fn compaction_continues_a_long_search_for_the_predecessor() {
    let topics = [vec![0], vec![1; BLOCKS_READ_MAX + 10], vec![0]].concat();
    let mut replicas = replicas_with_a_block_for_each(&topics);
    let last = replicas.end();
    let block = repair_as_first_of_its_topic(&mut replicas, last);
    assert!(block.records().all(|record| record.lacks_totals()));

    replicas.disk.compact(START_MS);
    let Ok(block) = replicas.disk.block(last);
    let record = block.records().last().unwrap();
    assert_eq!((record.prev, record.totals.messages), (Offset(1), 2));
}

#[test]
fn wrong_predecessor_does_not_hide_the_earlier_messages_of_a_topic() {
    let mut replicas = replicas_with_a_block_for_each(&[0, 1, 0]);
    store_with_wrong_predecessor(&mut replicas, Offset(3));
    assert_eq!(read_first_topic(&mut replicas), [Offset(1), Offset(3)]);

    // A compaction has removed the message of the other topic.
    let mut compacted = Block::at(Offset(1));
    compacted.to = Offset(2);
    replicas.disk.blocks.insert(Offset(2), Arc::new(compacted)).unwrap();
    assert_eq!(read_first_topic(&mut replicas), [Offset(1), Offset(3)]);
}

/// The predecessors lead from the last message to the first one, but through the other topic.
#[test]
fn repair_does_not_count_the_later_messages_of_another_topic() {
    let mut replicas = replicas_with_a_block_for_each(&[0, 1, 0]);
    store_with_wrong_predecessor(&mut replicas, Offset(3));
    store_with_wrong_predecessor(&mut replicas, Offset(2));

    let block = repair_as_first_of_its_topic(&mut replicas, Offset(1));
    assert!(block.records().all(|record| record.lacks_totals()));
}
