//! Salvage of a store with damaged pages.

use super::*;
use multibeam_model::replica_message::Retained;
use multibeam_store::backup::{Cursor, Section};
use multibeam_store::{Salvage, salvage};
use std::assert_matches;

const NEW_ID: StoreId = StoreId(99);

impl Node {
    /// Replaces the file of messages by a salvaged one, and starts the store.
    pub(super) fn salvage(&mut self) -> Result<Salvage, StorageError> {
        self.files.iter().for_each(MemoryDisk::kill);
        self.store = None;
        let before = self.files.each_ref().map(MemoryDisk::copy);
        let [journal, messages] = self.files.each_ref().map(|file| Arc::new(file.open()) as Arc<dyn Disk>);
        let copy = MemoryDisk::default();
        let open: Arc<dyn Disk> = Arc::new(copy.open());
        let report = salvage(journal, messages, &open, &self.settings, NEW_ID, |_| {})?;
        assert!(before == self.files.each_ref().map(MemoryDisk::copy), "the old files have changed");
        open.keep().unwrap();
        self.files[MESSAGES] = copy;
        self.start()?;
        Ok(report)
    }

    /// The messages that are left once the damaged blocks are given up, as on a single node.
    fn messages_after_repair(&mut self) -> Messages {
        loop {
            if let Some(messages) = self.messages().unwrap() {
                return messages;
            }
            let damage = *self.store().status().damaged.first().unwrap();
            let lost = SnapshotChunk {
                from: damage.from,
                to: damage.to,
                evicted_to: damage.to,
                ..SnapshotChunk::default()
            };
            let write = Write { context: self.context(), changes: Vec::new(), repairs: vec![(damage, lost)] };
            self.store().write(vec![write]).unwrap();
            self.wait(Duration::ZERO).unwrap();
        }
    }
}

/// The last messages are only in the journal.
fn crashed_node() -> Node {
    let mut node = Node::new(KEEP_ALL);
    node.run(400, 7).unwrap();
    (0..5).for_each(|_| node.publish("a").unwrap());
    node
}

#[test]
fn intact_store_is_copied_with_its_journal_and_its_id() {
    let mut node = crashed_node();
    let report = node.salvage().unwrap();
    assert_eq!(report.messages, 405);
    assert_eq!(report.lost, []);
    assert!(!report.is_journal_lost);
    assert_eq!((node.store().id(), node.messages().unwrap()), (StoreId(1), Some(node.expected())));
}

#[test]
fn read_of_a_zeroed_page_is_an_error_and_not_a_panic() {
    let mut node = crashed_node();
    node.zero_pages_of(MESSAGES, 100);
    let result = node.start().and_then(|()| node.messages());
    assert_matches!(result, Err(StorageError::Damaged(_)));
}

#[test]
fn store_is_not_closed_in_order_after_a_backup_has_met_a_zeroed_page() {
    let mut node = crashed_node();
    node.zero_pages_of(MESSAGES, 100);
    node.start().unwrap();
    node.write(Vec::new()).unwrap();
    let cursor = Cursor { section: Section::Messages { after: Offset(0) }, ..node.first_page() };
    assert!(node.store().export(&cursor).is_err());
    assert!(matches!(node.store().close(Incarnation(1)), Err(StorageError::Damaged(_))));
}

#[test]
fn any_zeroed_page_loses_only_what_is_reported() {
    let mut original = crashed_node();
    original.edit(MESSAGES, |_| {});
    let files = original.files.each_ref().map(MemoryDisk::copy);
    let is_used = |(_, page): &(usize, &[u8])| page.iter().any(|byte| *byte != 0);
    let pages: Vec<usize> =
        files[MESSAGES].chunks(PAGE_BYTES).enumerate().filter(is_used).map(|(at, _)| at).collect();
    let mut losses = 0;
    for page in &pages {
        let mut node =
            Node { acknowledged: original.acknowledged.clone(), now: original.now, ..Node::new(KEEP_ALL) };
        node.files.iter().zip(&files).for_each(|(file, bytes)| file.restore(bytes.clone()));
        node.edit(MESSAGES, |bytes| bytes[page * PAGE_BYTES..][..PAGE_BYTES].fill(0));
        let report = node.salvage().unwrap_or_else(|error| panic!("page {page}: {error}"));
        let mut expected = node.expected();
        expected.retain(|(offset, _)| {
            !report.lost.iter().any(|lost| lost.after.0 < *offset && *offset <= lost.to.0)
        });
        assert!(node.messages_after_repair() == expected, "page {page}: {report:?}");
        // No more than the messages on that page are lost.
        assert!(expected.len() > 405 - PAGE_BYTES / 48, "page {page}: {report:?}");
        losses += usize::from(!report.lost.is_empty());
    }
    assert!(losses > 2, "{losses} losses in {} pages", pages.len());
}

#[test]
fn messages_after_a_damaged_block_with_very_many_offsets_are_kept() {
    const SKIPPED: u64 = 1 << 30;
    let mut node = Node::new(KEEP_ALL);
    let large = Arc::new(Entry { body: vec![1; 1000].into(), ..(*node.entry("a")).clone() });
    let retained = vec![Retained { offset: Offset(SKIPPED), prev: Offset(0), entry: large }];
    node.write(vec![Change::Snapshot(Box::new(SnapshotChunk {
        to: Offset(SKIPPED),
        retained,
        ..SnapshotChunk::default()
    }))])
    .unwrap();
    let entries = (0..20).map(|_| node.entry("b")).collect();
    node.write(vec![Change::Append(entries), Change::Commit(Offset(SKIPPED + 20))]).unwrap();
    node.settle();
    node.damage_block(0, |block| block.len() / 2);
    assert_eq!(node.salvage().unwrap().messages, 20);
}

#[test]
fn damaged_journal_gives_the_copy_a_new_id() {
    let mut node = crashed_node();
    node.zero_pages_of(JOURNAL, 403);
    assert!(node.salvage().unwrap().is_journal_lost);
    assert_eq!(node.store().id(), NEW_ID);
    assert_eq!(node.messages().unwrap().unwrap(), node.expected()[..403]);
}

fn damage_summaries(node: &mut Node) {
    // Only the index entries in the summaries have a topic without a body after it.
    node.edit(MESSAGES, |bytes| {
        let has = |page: &[u8], text: &[u8]| page.windows(text.len()).any(|window| window == text);
        for page in
            bytes.chunks_mut(PAGE_BYTES).filter(|page| has(page, b"topic.") && !has(page, b"message "))
        {
            let starts: Vec<usize> =
                (0..page.len()).filter(|at| page[*at..].starts_with(b"topic.")).collect();
            starts.into_iter().for_each(|at| page[at] = b'x');
        }
    });
}

#[test]
fn rebuilt_replica_admits_that_any_topic_may_have_had_messages_in_a_lost_block() {
    let mut node = Node::new(KEEP_ALL);
    node.run(200, 7).unwrap();
    node.settle();
    node.damage_block(1, |block| block.len() / 2);
    damage_summaries(&mut node);
    let [lost] = node.salvage().unwrap().lost[..] else { panic!("one block is lost") };
    let before = node.read(ReadKind::Snapshot(Offset(0)), lost.after).unwrap();
    let ReadResult::Chunk(chunk) = before else { panic!("{before:?} is not a chunk") };
    assert_eq!(chunk.evicted_to, lost.after);
    assert!(chunk.to > Offset(0));
}

/// Without the index entries of that block, the rebuilt replica may name predecessors from before it.
#[test]
fn repair_from_a_rebuilt_replica_searches_its_lost_block_for_predecessors() {
    let mut node = Node::new(KEEP_ALL);
    node.run(200, 7).unwrap();
    node.settle();
    node.damage_block(1, |block| block.len() / 2);
    damage_summaries(&mut node);
    let [lost] = node.salvage().unwrap().lost[..] else { panic!("one block is lost") };
    assert_eq!(node.read_repair(lost.to, Offset(lost.to.0 + 1)).retained[0].prev, lost.to);
}

#[test]
fn repair_from_a_rebuilt_replica_searches_a_block_that_it_had_given_up() {
    let mut node = Node::new(KEEP_ALL);
    node.run(200, 7).unwrap();
    node.settle();
    node.damage_block(1, |block| block.len() / 2);
    let lost = node.give_up_block();
    damage_summaries(&mut node);
    node.salvage().unwrap();
    assert_eq!(node.read_repair(lost.to, Offset(lost.to.0 + 1)).retained[0].prev, lost.to);
}

#[test]
fn replica_without_summaries_is_rebuilt_from_its_blocks() {
    let mut node = Node::new(KEEP_ALL);
    node.run(200, 7).unwrap();
    node.settle();
    damage_summaries(&mut node);
    assert_eq!(node.salvage().unwrap().rebuilt, [PARTITION]);
    assert_eq!((node.store().id(), node.messages().unwrap()), (NEW_ID, Some(node.expected())));
}

#[test]
fn file_whose_end_is_cut_off_keeps_what_is_reported() {
    let mut node = crashed_node();
    node.edit(MESSAGES, |bytes| bytes.truncate(bytes.iter().rposition(|byte| *byte != 0).unwrap()));
    assert!(node.salvage().unwrap().messages > 300);
}

#[test]
fn copy_has_no_bytes_of_purged_messages() {
    let mut node = Node::new(KEEP_ALL);
    node.run(100, 1).unwrap();
    let marker = Entry {
        properties: Properties::of_purge(),
        body: Vec::new().into(),
        ..(*node.entry("topic.0")).clone()
    };
    node.write(vec![Change::Append(vec![Arc::new(marker)]), Change::Commit(Offset(101))]).unwrap();
    node.salvage().unwrap();
    for file in &node.files {
        assert!(!file.copy().windows(9).any(|window| window == b"message 0"));
    }
}
