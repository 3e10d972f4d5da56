//! The members of a group share one partition, or one topic, by lanes.

use super::{Subscriber, World, class};
use crate::support::subscribe;
use multibeam_model::class::Overflow;
use multibeam_wire::Start;
use std::collections::BTreeSet;
use std::time::Duration;

const MESSAGES: u64 = 900;

fn world() -> World {
    World::new(vec![class("jobs.>", 1, Overflow::Gap, 1000)], 64)
}

fn read(world: &mut World, members: &mut [Subscriber]) {
    for _ in 0..100 {
        world.node.advance(Duration::from_millis(20));
        members.iter_mut().for_each(|member| _ = member.read_once(&mut world.node));
    }
}

/// Three members, which have their lanes.
fn members(world: &mut World, text: &str, start: Start<'_>) -> [Subscriber; 3] {
    let mut members = [(); 3].map(|()| {
        let mut member = Subscriber::new(&mut world.node, text);
        // With a large window, the first member would get the whole backlog before the others have joined.
        member.peer.raw.window = 32;
        member.peer.send(&mut world.node, &subscribe(1, text, start));
        member
    });
    read(world, &mut members);
    members
}

fn assert_shared(members: &[Subscriber]) {
    let mut numbers: Vec<u64> = members.iter().flat_map(Subscriber::numbers).collect();
    numbers.sort_unstable();
    assert!(numbers.into_iter().eq(1..=MESSAGES), "each message goes to one member");
    for member in members {
        assert!(member.gaps.is_empty(), "{} messages", member.messages.len());
        assert!(member.messages.len() > 150, "{} messages", member.messages.len());
    }
}

#[test]
fn unordered_group_shares_the_messages_of_one_topic() {
    let mut world = world();
    let mut members = members(&mut world, "jobs.a", Start::UnorderedGroup("g"));
    (0..9).for_each(|_| world.publish(["jobs.a"; 100]));
    read(&mut world, &mut members);
    assert_shared(&members);
}

#[test]
fn unordered_group_shares_a_backlog() {
    let mut world = world();
    (0..9).for_each(|_| world.publish(["jobs.a"; 100]));
    assert_shared(&members(&mut world, "jobs.a", Start::UnorderedGroup("g")));
}

#[test]
fn group_in_one_partition_gives_each_topic_to_one_member_in_order() {
    let topics = || (0..100).map(|at| format!("jobs.{at}"));
    let mut world = world();
    (0..4).for_each(|_| world.publish(topics()));
    let mut members = members(&mut world, "jobs.*", Start::Group("g"));
    (4..9).for_each(|_| world.publish(topics()));
    read(&mut world, &mut members);
    assert_shared(&members);
    for member in &members {
        for topic in member.messages.iter().map(|(topic, _)| topic).collect::<BTreeSet<_>>() {
            let own: Vec<_> = member.messages.iter().filter(|(of, _)| of == topic).collect();
            // The first member may have got a part of the backlog before the others joined.
            let live = own.iter().filter(|(_, number)| *number > 400).count();
            assert!(live == 0 || live == 5, "{own:?}");
            assert!(own.is_sorted(), "{own:?}");
        }
    }
}

#[test]
fn member_that_takes_over_gets_no_gap_for_evicted_messages_of_other_lanes() {
    let mut world = World::new(vec![class("jobs.>", 1, Overflow::Gap, 1)], 64);
    let mut first = [world.subscribe("jobs.a", Start::UnorderedGroup("g"))];
    read(&mut world, &mut first);
    for _ in 0..100 {
        world.publish(["jobs.a"]);
        first[0].read(&mut world.node);
    }
    let [first] = first;
    let mut both = [first, world.subscribe("jobs.a", Start::UnorderedGroup("g"))];
    both[0]
        .peer
        .send(&mut world.node, &multibeam_wire::Payload::Unsubscribe(multibeam_wire::SubscriptionId(1)));
    both[0].peer.receive(&mut world.node);
    read(&mut world, &mut both[1..]);
    assert_eq!((both[0].messages.len(), both[1].cursors.len()), (100, 24));
    assert_eq!(both[1].gaps, []);
}

#[test]
fn lane_that_has_caught_up_gets_no_gap_when_the_messages_of_other_lanes_are_gone() {
    let mut world = World::new(vec![class("jobs.>", 1, Overflow::Gap, 1)], 64);
    let mut members = vec![world.subscribe("jobs.a", Start::UnorderedGroup("g"))];
    read(&mut world, &mut members);
    // The offsets of the other topic fall into all lanes, so an offset does not tell whether a lane has lost
    // a message.
    for _ in 0..6 {
        world.publish(["jobs.other"; 40]);
        world.publish(["jobs.a"]);
        members[0].read(&mut world.node);
    }
    read(&mut world, &mut members);
    members.push(world.subscribe("jobs.a", Start::UnorderedGroup("g")));
    read(&mut world, &mut members);
    assert_eq!((members[0].messages.len(), members[1].cursors.len()), (6, 12));
    assert!(members.iter().all(|member| member.gaps.is_empty()), "{:?}", members[1].gaps);
    assert_eq!(world.node.stat(multibeam_broker::stats::Stat::MessagesLost), 0);
}
