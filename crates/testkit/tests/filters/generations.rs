//! D21: subscriptions go on from their cursors in a generation that has kept the log.

use super::{Subscriber, World, class};
use multibeam_model::class::Overflow;
use multibeam_testkit::example_class_set;
use multibeam_wire::{Cursor, Cursors, GapReason, Generation, Offset, Position, Start};
use std::sync::Arc;

/// The generation in which a test node starts.
const FIRST: Generation = Generation(3);

/// A topic and a filter, which read different kinds of logs.
const TEXTS: [&str; 2] = ["a.1", "a.*"];

/// A node with five messages in one topic.
fn world() -> World {
    let mut world = World::new(vec![class("a.>", 1, Overflow::Disconnect, 100)], 4096);
    world.publish(["a.1"; 5]);
    world
}

/// Begins a generation that keeps the five messages.
fn keep_log(world: &mut World) {
    let classes = example_class_set(vec![class("a.>", 1, Overflow::Disconnect, 100)]);
    world.node.keep_log(Arc::new(classes), "a.1", 5);
}

fn resume(world: &mut World, text: &str, position: Position) -> Subscriber {
    let cursor = world.read(text, Start::New).cursors.into_values().next().unwrap();
    let cursors = [Cursor { position, ..cursor }];
    let start = if text == "a.1" { Start::After(position) } else { Start::AfterEach(Cursors::new(&cursors)) };
    world.read(text, start)
}

#[test]
fn cursor_within_the_kept_log_gets_a_gap_and_no_message_again() {
    let mut world = world();
    keep_log(&mut world);
    world.publish(["a.1"]);
    for text in TEXTS {
        let reader = resume(&mut world, text, Position { generation: FIRST, offset: Offset(3) });
        assert_eq!((reader.numbers(), reader.gaps), (vec![4, 5, 6], vec![(3, 3, GapReason::Generation)]));
    }
}

#[test]
fn cursor_beyond_the_kept_log_gets_the_messages_that_use_its_offsets_again() {
    let mut world = world();
    keep_log(&mut world);
    world.publish(["a.1"; 3]);
    for text in TEXTS {
        let reader = resume(&mut world, text, Position { generation: FIRST, offset: Offset(7) });
        assert_eq!((reader.numbers(), reader.gaps), (vec![6, 7, 8], vec![(7, 5, GapReason::Generation)]));
    }
}

#[test]
fn cursor_of_an_unrelated_generation_gets_all_retained_messages() {
    let mut world = world();
    keep_log(&mut world);
    for text in TEXTS {
        let reader = resume(&mut world, text, Position::new(FIRST.0 - 1, 3));
        assert_eq!(reader.numbers(), [1, 2, 3, 4, 5]);
    }
}

#[test]
fn connected_subscriber_gets_a_gap_and_no_message_again() {
    for text in TEXTS {
        let mut world = world();
        let mut reader = world.read(text, Start::First);
        keep_log(&mut world);
        world.publish(["a.1"]);
        reader.read(&mut world.node);
        assert_eq!(reader.numbers(), [1, 2, 3, 4, 5, 6]);
        assert_eq!(reader.gaps, [(5, 5, GapReason::Generation)]);
    }
}
