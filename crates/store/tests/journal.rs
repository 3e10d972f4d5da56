//! The ring of the journal: its cost, and what a start makes of damage and of missing files.

use super::*;

fn with_unflushed_messages() -> Node {
    let mut node = Node::new(KEEP_ALL);
    (0..20).for_each(|_| node.publish("a").unwrap());
    node
}

#[test]
fn small_batch_changes_one_page_with_one_sync() {
    let mut node = with_unflushed_messages();
    let (before, syncs) = (node.files[JOURNAL].copy(), node.files.each_ref().map(MemoryDisk::syncs));
    let entry = Entry { body: vec![1; 3_800].into(), ..(*node.entry("a")).clone() };
    node.write(vec![Change::Append(vec![Arc::new(entry)])]).unwrap();
    let after = node.files[JOURNAL].copy();
    let changed = before.chunks(PAGE_BYTES).zip(after.chunks(PAGE_BYTES)).filter(|(old, new)| old != new);
    assert_eq!((changed.count(), after.len()), (1, before.len()));
    assert_eq!(node.files.each_ref().map(MemoryDisk::syncs), [syncs[JOURNAL] + 1, syncs[MESSAGES]]);
    node.start().unwrap();
}

#[test]
fn batches_of_any_size_survive_while_the_ring_wraps_around() {
    let mut node = Node::new(KEEP_ALL);
    let mut random = Random::new(1);
    for _ in 0..40 {
        // The largest ones exceed the ring.
        let body = vec![7; [10, 5_000, 70_000, 300_000][random.below(4) as usize]];
        let entry = Arc::new(Entry { body: body.into(), ..(*node.entry("a")).clone() });
        node.acknowledged.push(Arc::clone(&entry));
        let commit = Offset(node.acknowledged.len() as u64);
        node.write(vec![Change::Append(vec![entry]), Change::Commit(commit)]).unwrap();
        if random.below(3) == 0 {
            node.files.iter().for_each(|file| file.lose_power(|| false));
            node.start().unwrap();
        }
    }
    assert!(node.messages().unwrap() == Some(node.expected()));
}

#[test]
fn batch_that_needs_a_flush_waits_while_the_volume_is_full() {
    let mut node = with_unflushed_messages();
    node.files[MESSAGES].set_volume(Some((0, 1 << 30)));
    node.settle();
    let waits = [100, 300_000].map(|bytes| {
        let entry = Arc::new(Entry { body: vec![0; bytes].into(), ..Entry::default() });
        let changes = vec![(PARTITION, Change::Append(vec![entry]))];
        node.store().has_backlog([Write { context: node.context(), changes, repairs: Vec::new() }].iter())
    });
    assert_eq!(waits, [false, true]);
}

#[test]
fn older_copy_of_the_journal_stops_the_start() {
    let mut node = with_unflushed_messages();
    let older = node.files[JOURNAL].copy();
    node.publish("a").unwrap();
    node.settle();
    node.publish("a").unwrap();
    node.edit(JOURNAL, |bytes| *bytes = older);
    assert!(matches!(node.start(), Err(StorageError::Incomplete(_))));
}

#[test]
fn damaged_batch_before_others_stops_the_start() {
    let mut node = with_unflushed_messages();
    node.zero_pages_of(JOURNAL, 3);
    assert!(matches!(node.start(), Err(StorageError::Damaged(_))));
}

#[test]
fn damaged_last_batch_gives_the_store_a_new_id_once() {
    let mut node = with_unflushed_messages();
    node.zero_pages_of(JOURNAL, 19);
    for _ in 0..2 {
        node.start().unwrap();
        assert_eq!(node.store().id(), StoreId(2));
    }
    assert_eq!(node.messages().unwrap().unwrap(), node.expected()[..19]);
}

#[test]
fn damage_after_an_orderly_stop_does_not_matter() {
    let mut node = with_unflushed_messages();
    node.store().flush_journal().unwrap();
    node.edit(JOURNAL, |bytes| bytes[PAGE_BYTES..].fill(0));
    for _ in 0..2 {
        node.start().unwrap();
        assert_eq!((node.store().id(), node.messages().unwrap()), (StoreId(1), Some(node.expected())));
    }
}

/// The first attempt leaves its last page, and the second one its first.
#[test]
fn two_torn_writes_do_not_make_one_batch() {
    let mut node = Node::new(KEEP_ALL);
    for (fill, lost_page) in [(1, 0), (2, 1)] {
        let before = node.files[JOURNAL].copy();
        let entry = Entry { body: vec![fill; 6_000].into(), ..(*node.entry("a")).clone() };
        node.write(vec![Change::Append(vec![Arc::new(entry)]), Change::Commit(Offset(1))]).unwrap();
        node.edit(JOURNAL, |bytes| {
            let pages = bytes.chunks_mut(PAGE_BYTES).zip(before.chunks(PAGE_BYTES));
            let (new, old) = pages.filter(|(new, old)| new != old).nth(lost_page).unwrap();
            new.copy_from_slice(old);
        });
        node.start().unwrap();
    }
    assert_eq!(node.messages().unwrap(), Some(Vec::new()));
}

#[test]
fn start_with_a_missing_file_leaves_the_other_one_usable() {
    for file in [JOURNAL, MESSAGES] {
        let mut node = with_unflushed_messages();
        let mut saved = Vec::new();
        node.edit(file, |bytes| saved = std::mem::take(bytes));
        assert!(matches!(node.start(), Err(StorageError::Incomplete(_))));
        node.edit(file, |bytes| *bytes = saved);
        node.start().unwrap();
        assert_eq!(node.messages().unwrap(), Some(node.expected()));
    }
}

#[test]
fn power_loss_at_any_call_of_the_first_start_leaves_a_store_that_starts() {
    for failing_call in 1.. {
        let mut node = Node::new(KEEP_ALL);
        let calls = Arc::new(AtomicU64::new(failing_call));
        for file in &node.files {
            let calls = Arc::clone(&calls);
            file.wipe();
            file.fail_when(move || calls.fetch_sub(1, Ordering::Relaxed) == 1);
        }
        if node.start().is_ok() {
            break;
        }
        let mut random = Random::new(failing_call);
        node.files.iter().for_each(|file| file.lose_power(|| random.below(2) == 0));
        node.start().unwrap();
    }
}

#[test]
fn only_commits_of_stored_entries_pass_a_waiting_write() {
    let node = Node::new(KEEP_ALL);
    let append = Change::Append(vec![node.entry("a"); 2]);
    node.write(vec![append.clone()]).unwrap();
    assert!(node.store().has_large_tails(0));
    let take = |changes: &[Change]| {
        let changes = changes.iter().map(|change| (PARTITION, change.clone())).collect();
        let mut write = Write { context: node.context(), changes, repairs: Vec::new() };
        (node.store().take_commits([&mut write].into_iter()), write.changes.len())
    };
    let open = Change::Open { epoch: 2, after: Offset(0), entries: vec![node.entry("b"); 2] };
    assert_eq!(take(&[open, Change::Commit(Offset(2))]), (Vec::new(), 2));
    assert_eq!(take(&[append.clone(), Change::Commit(Offset(3))]), (Vec::new(), 2));
    let (commits, left) = take(&[append, Change::Commit(Offset(2))]);
    assert_eq!(left, 1);
    node.store().write(commits).unwrap();
    assert_eq!([0, 1000].map(|writing| node.store().has_large_tails(writing)), [false, true]);
}

#[test]
fn checkpoint_keeps_a_tail_that_no_later_summary_has() {
    let mut node = Node::new(KEEP_ALL);
    node.run(3, 1).unwrap();
    node.wait(node.settings.flush_interval).unwrap();
    // Each summary is larger than the checkpoint, so the next step merges it.
    for count in [20, 60] {
        node.write(vec![Change::Append(vec![node.entry("a"); count])]).unwrap();
        node.wait(node.settings.flush_interval).unwrap();
    }
    node.wait(node.settings.flush_interval).unwrap();
    node.start().unwrap();
    assert_eq!(node.store().extents()[&PARTITION].end, Offset(83));
}
