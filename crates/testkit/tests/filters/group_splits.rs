//! G7: a group gets each message once, and in the order of its topic, when its partitions are split.

use super::{Subscriber, World, class};
use crate::support::subscribe;
use multibeam_broker::config::ShardConfig;
use multibeam_broker::stats::Stat;
use multibeam_model::class::{ClassSet, Overflow};
use multibeam_testkit::{example_class_set, shard_config};
use multibeam_wire::Start;
use std::sync::Arc;
use std::time::Duration;

const GROUPS: [Start<'_>; 2] = [Start::Group("g"), Start::UnorderedGroup("g")];

/// A world in which all jobs are in one partition, with its classes.
fn world(retained: u32) -> (World, ClassSet) {
    let classes = vec![class("jobs.>", 1, Overflow::Gap, retained)];
    (World::new(classes.clone(), 64), example_class_set(classes))
}

/// Gives the jobs a key and this many partitions. Their former partition stays.
fn split(world: &mut World, before: &ClassSet, partitions: u16) -> ClassSet {
    let mut classes = before.configured().to_vec();
    classes.retain(|class| class.pattern.as_str() != "jobs.{id}");
    classes.insert(0, class("jobs.{id}", partitions, Overflow::Gap, classes[0].retain.messages));
    world.node.split(before, classes)
}

/// The topics that move, and one that stays.
fn topics() -> impl Iterator<Item = String> {
    (0..40).map(|at| format!("jobs.{at}")).chain(["jobs.old.1".to_owned()])
}

fn join(world: &mut World, start: Start<'_>) -> Subscriber {
    let mut member = Subscriber::new(&mut world.node, "jobs.>");
    member.peer.send(&mut world.node, &subscribe(1, "jobs.>", start));
    member
}

fn read(world: &mut World, members: &mut [Subscriber]) {
    for _ in 0..100 {
        world.node.advance(Duration::from_millis(20));
        members.iter_mut().for_each(|member| _ = member.read_once(&mut world.node));
    }
}

fn leave(world: &mut World, member: &Subscriber) {
    world.node.sockets.borrow_mut().reset(member.peer.socket);
    world.node.advance(Duration::from_millis(100));
}

fn assert_each_once(world: &World, members: &[Subscriber]) {
    let mut numbers: Vec<u64> = members.iter().flat_map(Subscriber::numbers).collect();
    numbers.sort_unstable();
    assert_eq!(numbers, (1..=world.published).collect::<Vec<_>>());
    assert!(members.iter().all(|member| member.gaps.is_empty() && member.refusal.is_none()));
}

#[test]
fn members_stay_through_two_splits_in_a_row() {
    for start in GROUPS {
        let (mut world, classes) = world(100);
        let mut members = [(); 2].map(|()| join(&mut world, start));
        read(&mut world, &mut members);
        world.publish(topics());
        let classes = split(&mut world, &classes, 2);
        world.publish(topics());
        split(&mut world, &classes, 8);
        world.publish(topics());
        read(&mut world, &mut members);
        assert_each_once(&world, &members);
    }
}

#[test]
fn new_lanes_skip_what_a_faster_member_has_done() {
    for start in GROUPS {
        let (mut world, classes) = world(100);
        let mut members = [(); 2].map(|()| join(&mut world, start));
        members[1].peer.raw.window = 1;
        read(&mut world, &mut members);
        (0..10).for_each(|_| world.publish(topics()));
        // The second member reads nothing meanwhile, so its lanes stay behind.
        read(&mut world, &mut members[..1]);
        split(&mut world, &classes, 4);
        members[1].peer.raw.window = 4096;
        read(&mut world, &mut members);
        assert_each_once(&world, &members);
    }
}

#[test]
fn absent_group_continues_in_order_and_its_former_records_are_deleted() {
    let (mut world, classes) = world(100);
    let mut members = vec![join(&mut world, Start::Group("g"))];
    world.publish(topics());
    read(&mut world, &mut members);
    leave(&mut world, &members[0]);
    world.publish(topics());
    split(&mut world, &classes, 24);
    world.publish(topics());
    members.push(join(&mut world, Start::Group("g")));
    read(&mut world, &mut members[1..]);
    assert_each_once(&world, &members);
    for topic in topics() {
        assert!(members[1].messages.iter().filter(|(of, _)| *of == topic).is_sorted());
    }
    // The children have one lane each, and the parent has 24.
    assert_eq!(world.node.stat(Stat::Values), 24 + 48);
    (0..10).for_each(|_| read(&mut world, &mut members[1..]));
    assert_eq!(world.node.stat(Stat::Values), 48);
}

#[test]
fn quiet_lanes_cause_no_gap_for_what_a_busy_one_has_done() {
    let (mut world, classes) = world(10);
    let mut members = [join(&mut world, Start::Group("g"))];
    for _ in 0..3 {
        read(&mut world, &mut members);
        world.publish(["jobs.1"; 10]);
    }
    read(&mut world, &mut members);
    split(&mut world, &classes, 4);
    world.publish(["jobs.1"]);
    read(&mut world, &mut members);
    assert_each_once(&world, &members);
}

#[test]
fn lane_that_was_behind_causes_no_gap_for_what_another_one_has_done() {
    // With the smaller step, the filter is wide.
    for scan_step in [4096, 8] {
        let classes = vec![class("jobs.>", 1, Overflow::Gap, 10)];
        let mut world = World::new(classes.clone(), scan_step);
        let mut members = vec![join(&mut world, Start::Group("g"))];
        let many = || (0..400).map(|at| format!("jobs.{at}"));
        world.publish(many());
        for _ in 0..3 {
            read(&mut world, &mut members);
            world.publish(["jobs.1"; 10]);
        }
        read(&mut world, &mut members);
        // The other lanes stay before the evicted messages, because no member is there at the switch.
        leave(&mut world, &members[0]);
        world.publish(many());
        split(&mut world, &example_class_set(classes), 4);
        members.push(join(&mut world, Start::Group("g")));
        (0..3).for_each(|_| read(&mut world, &mut members[1..]));
        assert_each_once(&world, &members);
    }
}

#[test]
fn ordered_lanes_send_nothing_for_the_messages_of_other_lanes() {
    let (mut world, _) = world(100);
    let mut members = [join(&mut world, Start::Group("g"))];
    read(&mut world, &mut members);
    world.publish(["jobs.1"]);
    members[0].read(&mut world.node);
    let cursors = members[0].cursors.clone();
    read(&mut world, &mut members);
    assert_eq!(members[0].numbers(), [1]);
    assert_eq!(members[0].cursors, cursors);
}

#[test]
fn member_is_refused_if_the_records_of_its_new_lanes_never_fit() {
    let (_, classes) = world(100);
    let begin = |values_bytes_max| {
        let config = ShardConfig { classes: Arc::new(classes.clone()), values_bytes_max, ..shard_config() };
        let mut world = World::with(config);
        let mut members = [join(&mut world, Start::Group("g"))];
        read(&mut world, &mut members);
        (world, members)
    };
    // Four times this budget has space for 144 owned values.
    let used = begin(1 << 20).0.node.stat(Stat::ValueBytes) as usize;
    let (mut world, mut members) = begin(12 * used);
    split(&mut world, &classes, 192);
    read(&mut world, &mut members);
    assert_eq!(members[0].refusal, None);
    (0..35).for_each(|_| read(&mut world, &mut members));
    assert!(members[0].refusal.is_some());
}

#[test]
fn group_goes_on_although_the_budget_has_no_space_for_its_new_records() {
    let (_, classes) = world(100);
    let begin = |values_bytes_max| {
        let config = ShardConfig { classes: Arc::new(classes.clone()), values_bytes_max, ..shard_config() };
        let mut world = World::with(config);
        let mut members = [join(&mut world, Start::Group("g"))];
        world.publish(topics());
        read(&mut world, &mut members);
        (world, members)
    };
    // Groups get an eighth of the setting, so this has space for half as many owned values again.
    let used = begin(1 << 20).0.node.stat(Stat::ValueBytes) as usize;
    let (mut world, mut members) = begin(12 * used);
    split(&mut world, &classes, 4);
    world.publish(topics());
    read(&mut world, &mut members);
    assert_each_once(&world, &members);
}
