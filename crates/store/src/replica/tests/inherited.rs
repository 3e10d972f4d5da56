//! A child on disk whose parent in memory had evicted whole topics.

use super::*;
use multibeam_model::replica_message::{Retained, SnapshotChunk};

fn entry(topic: &str) -> Arc<Entry> {
    Arc::new(Entry { topic: topic.into(), time_ms: START_MS, ..Entry::default() })
}

/// The topic `a.quiet` has the offsets 1 and 4. Evicted topics had the others up to 9.
fn child() -> Replicas {
    let mut replicas = Replicas::new(built_in().pop().unwrap().retain, 4096);
    for (from, offset, prev, to) in [(0, 1, 0, 3), (3, 4, 1, 9)] {
        let chunk = SnapshotChunk {
            from: Offset(from),
            to: Offset(to),
            retained: vec![Retained { offset: Offset(offset), prev: Offset(prev), entry: entry("a.quiet") }],
            inherited_to: Offset(to),
            time_ms: START_MS,
            ..SnapshotChunk::default()
        };
        replicas.disk.apply(&Change::Snapshot(chunk.into()));
    }
    replicas.disk.restart();
    replicas
}

/// The number of messages in the first page, and the offset up to which it reports losses.
fn page(replicas: &mut Replicas, text: &str) -> (usize, u64) {
    let request = PageRequest::new(name_of(text), position(Offset(0)), None);
    let page = replicas.read_disk(&request, 4096);
    (page.messages.len(), page.losses.to.0)
}

#[test]
fn inherited_evictions_give_a_copied_topic_no_gap() {
    assert_eq!(page(&mut child(), "a.quiet"), (2, 0));
}

#[test]
fn inherited_evictions_give_unknown_topics_and_filters_a_gap() {
    let mut replicas = child();
    assert_eq!(page(&mut replicas, "a.evicted"), (0, 9));
    assert_eq!(page(&mut replicas, "a.*"), (2, 9));
    replicas.disk.apply(&Change::Append(vec![entry("a.evicted")]));
    replicas.disk.apply(&Change::Commit(Offset(10)));
    assert_eq!(page(&mut replicas, "a.evicted"), (1, 9));
}

#[test]
fn inherited_evictions_stay_apart_for_a_later_split_but_not_in_a_backup() {
    let mut replicas = child();
    let clock = replicas.clock();
    let offsets = [ReadKind::Snapshot(Offset(0)), ReadKind::Backup(Offset(0))].map(|kind| {
        let result = replicas.disk.read(&replicas.classes, clock, 4096, kind);
        let ReadResult::Chunk(chunk) = result else { panic!("the result is not a chunk") };
        (chunk.evicted_to.0, chunk.inherited_to.0)
    });
    assert_eq!(offsets, [(0, 9), (9, 0)]);
}
