//! A parent on disk before and after a change of the classes has moved some of its topics to a child.

use super::{GENERATION, KEEP_ALL, Node, PARTITION};
use multibeam_model::class::{Class, ClassSet, Pattern};
use multibeam_model::store::{Change, ReadKind, ReadResult};
use multibeam_wire::{Offset, Position};
use std::sync::Arc;

const MESSAGES: u64 = 40;
const SEAL: Position = Position::new(GENERATION.0, MESSAGES);

/// A parent in which every other message, and last value, is of a topic that moves.
fn parent() -> Node {
    let mut node = Node::new(KEEP_ALL);
    for number in 0..MESSAGES {
        let prefix = if number % 2 == 0 { "moves" } else { "stays" };
        let mut entry = node.entry(&format!("{prefix}.{}", number % 8));
        Arc::make_mut(&mut entry).properties.is_last_value = true;
        node.commit(vec![entry]).unwrap();
    }
    node
}

fn switched(node: &Node) -> Arc<ClassSet> {
    let before = node.context().classes;
    let rest = before.configured()[0].clone();
    let moves = Class { pattern: Pattern::new("moves.>").unwrap(), ..rest.clone() };
    Arc::new(before.replaced_by(vec![moves, rest], &[]).unwrap().switched([(PARTITION, SEAL)].into()))
}

/// The number of messages that a shard with the first classes reads.
fn read_by_old_classes(node: &mut Node) -> usize {
    let classes = node.classes.take();
    let count = node.messages().unwrap().unwrap().len();
    node.classes = classes;
    count
}

#[test]
fn moved_topics_are_hidden_at_once_but_dropped_only_on_the_word_of_the_home_shard() {
    let mut node = parent();
    node.classes = Some(switched(&node));
    // Another shard has switched first.
    node.write(Vec::new()).unwrap();
    node.settle();
    assert_eq!(node.messages().unwrap().unwrap().len(), 20);
    assert_eq!(read_by_old_classes(&mut node), 40);

    let bytes_before = node.store().metrics().message_bytes;
    node.write(vec![Change::DropMoved { version: 1, seal: Some(SEAL) }]).unwrap();
    node.settle();
    assert_eq!(read_by_old_classes(&mut node), 20);
    assert!(node.store().metrics().message_bytes < bytes_before * 2 / 3);
    let ReadResult::Chunk(chunk) = node.read(ReadKind::Snapshot(Offset(0)), SEAL.offset).unwrap() else {
        panic!("no chunk")
    };
    assert_eq!((chunk.emptied.len(), chunk.evicted_to), (0, Offset(0)), "a move is no loss");
}

#[test]
fn word_of_the_home_shard_survives_a_crash_and_removes_the_moved_values() {
    let mut node = parent();
    node.classes = Some(switched(&node));
    node.write(vec![Change::DropMoved { version: 1, seal: Some(SEAL) }]).unwrap();
    node.start().unwrap();
    node.write(Vec::new()).unwrap();
    node.settle();
    assert_eq!(read_by_old_classes(&mut node), 20);
    let restored = node.restore().unwrap();
    let values = &restored[&PARTITION].committed.values;
    let topics: Vec<&str> = values.iter().map(|(_, value)| value.topic.as_str()).collect();
    assert_eq!(topics, ["stays.1", "stays.3", "stays.5", "stays.7"]);
}

#[test]
fn backup_that_spans_a_switch_has_to_begin_again() {
    let mut node = parent();
    let page = node.store().export(&node.first_page()).unwrap();
    assert!(!page.is_after_switch);
    node.classes = Some(switched(&node));
    node.write(Vec::new()).unwrap();
    assert!(node.store().export(&page.next.unwrap()).unwrap().is_after_switch);
}
