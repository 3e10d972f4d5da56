//! A subscription from the first message is told if earlier ones are gone, and the operator is told what
//! subscribers miss.

use super::{World, class};
use multibeam_broker::stats::Stat;
use multibeam_model::class::Overflow;
use multibeam_wire::{Cursors, GapReason, Position, Replay, Start};

/// A node whose topics `t.>` share a partition and retain two messages each. With a small `scan_step`,
/// filters count as wide.
fn world(scan_step: u32) -> World {
    World::new(vec![class("t.>", 1, Overflow::Gap, 2)], scan_step)
}

#[test]
fn start_at_the_first_message_has_one_gap_for_all_that_is_gone() {
    for scan_step in [4096, 2] {
        let mut world = world(scan_step);
        world.publish(["t.a", "t.b", "t.a", "t.a", "t.b", "t.a", "t.b"]);
        for (text, gap_to, numbers) in [("t.a", 3, &[4, 6][..]), ("t.*", 3, &[4, 5, 6, 7])] {
            for start in [Start::First, Start::Replay(Replay::Recent(10), Cursors::new(&[]))] {
                let subscriber = world.read(text, start);
                assert_eq!(subscriber.gaps, [(0, gap_to, GapReason::Overflow)], "{text} {start:?}");
                assert_eq!(subscriber.numbers(), numbers);
            }
        }
        assert_eq!(world.node.stat(Stat::MessagesLost), 0);
    }
}

#[test]
fn opening_gap_of_a_filter_follows_the_messages_that_are_older_than_the_loss() {
    let mut world = world(4096);
    world.publish(["t.a", "t.b", "t.b", "t.b"]);
    let subscriber = world.read("t.*", Start::First);
    assert_eq!((subscriber.numbers(), subscriber.gaps), (vec![1, 3, 4], vec![(1, 2, GapReason::Overflow)]));
}

#[test]
fn start_at_the_first_message_has_no_gap_if_only_other_topics_have_lost_messages() {
    let mut world = world(4096);
    world.publish(["t.x.a", "t.x.a", "t.x.a", "t.a"]);
    for text in ["t.a", "t.*"] {
        let subscriber = world.read(text, Start::First);
        assert_eq!((subscriber.numbers(), subscriber.gaps), (vec![4], vec![]));
    }
}

#[test]
fn lost_messages_are_counted_without_those_of_other_topics() {
    let mut world = world(4096);
    (0..12).for_each(|_| world.publish(["t.b", "t.b", "t.a"]));
    world.read("t.a", Start::After(Position::new(3, 0)));
    assert_eq!(world.node.stat(Stat::MessagesLost), 10);
}
