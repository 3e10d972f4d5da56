//! The progress of a group in the model of an owned value: two shards want to read the same partition.

use super::{HeldProgress, LaneProgress};
use crate::groups::lane_key::LaneKey;
use crate::records::model::{Application, Steps, Stored, USERS, World, explore, sample};
use crate::records::{ClaimEvent, Owner, Record, Tag};
use multibeam_model::class::{Lane, LaneId, PartitionId};
use multibeam_model::page::losses::Done;
use multibeam_model::routes::Membership;
use multibeam_wire::Position;
use multibeam_wire::link::NodeId;

/// The number of messages in the partition.
const MESSAGES: u64 = 3;

#[derive(Clone, Debug, Default, Hash)]
struct Group {
    /// The offset up to which members have acknowledged the messages, at each shard.
    acknowledged: [u64; USERS],
    /// The shards that have owned the value, in order, and those that have released it.
    owners: Vec<usize>,
    has_released: [bool; USERS],
}

fn offset_of(progress: &LaneProgress) -> u64 {
    progress.position.map_or(0, |position| position.offset.0)
}

fn position(offset: u64) -> Option<Position> {
    Some(Position::new(1, offset))
}

impl Application for Group {
    type Holder = HeldProgress;
    /// The progress at a shard that owns the partition.
    type User = Option<u64>;

    fn holder(&self, _at: usize) -> HeldProgress {
        HeldProgress { group: "group".into(), progress: LaneProgress::default() }
    }

    fn user_steps(world: &World<Self>, at: usize, steps: &mut Steps<'_, Self>) {
        let actor = &world.actors[at];
        steps.add(actor.is_active, |world| release(world, at));
        let Some(progress) = actor.user.filter(|_| actor.is_active) else { return };
        steps.add(progress < MESSAGES, |world| {
            world.actors[at].user = Some(progress + 1);
            world.application.acknowledged[at] = progress + 1;
        });
        steps.add(progress > offset_of(&world.holder(at).progress), |world| {
            world.claim(at).save(0, |held| held.advance(position(progress)));
        });
    }

    fn handle_event(world: &mut World<Self>, at: usize, claim_event: ClaimEvent) {
        match claim_event {
            ClaimEvent::Opened(_) => begin_reading(world, at),
            ClaimEvent::Wanted => world.claim(at).verify(),
            ClaimEvent::Outrun | ClaimEvent::Lost | ClaimEvent::Refused(_) => {
                world.actors[at].is_active = false
            }
            ClaimEvent::Adopted
            | ClaimEvent::Taken
            | ClaimEvent::Saved(_)
            | ClaimEvent::Published
            | ClaimEvent::Dropped
            | ClaimEvent::Cancelled
            | ClaimEvent::Done => {}
        }
    }

    fn check_write(world: &mut World<Self>, at: usize, record: Option<&Stored<Self>>) {
        let offset = |record: Option<&Stored<Self>>| record.map_or(0, |record| offset_of(&record.content));
        assert!(offset(record) >= offset(world.stored.as_ref()), "the progress goes back: {world:#?}");
        let owners = &world.application.owners;
        if owners.last() != Some(&at) {
            assert!(!owners.contains(&at), "a former owner has written: {world:#?}");
            world.application.owners.push(at);
        }
        world.application.has_released[at] = record.is_none_or(|record| record.owner.is_none());
    }

    fn check_end(world: &World<Self>) {
        let owner = world.stored.as_ref().and_then(|record| record.owner);
        let is_free = owner.is_none_or(|owner| world.actors[owner.claim as usize].has_crashed);
        assert!(is_free, "the next member has to wait for an owner that is done: {world:#?}");
    }
}

fn begin_reading(world: &mut World<Group>, at: usize) {
    let start = offset_of(&world.holder(at).progress);
    let Group { acknowledged, owners, has_released } = &world.application;
    let other = USERS - 1 - at;
    assert!(start <= acknowledged[other], "the group skips a message: {world:#?}");
    if owners.last() == Some(&at) && has_released[other] {
        assert_eq!(start, acknowledged[other], "a hand-over repeats a message: {world:#?}");
    }
    world.actors[at].user = Some(start);
}

fn release(world: &mut World<Group>, at: usize) {
    let progress = world.actors[at].user.and_then(position);
    world.close(at, |held| held.advance(progress));
}

#[test]
fn hand_over_neither_skips_nor_repeats_a_message_in_every_interleaving() {
    explore(Group::default(), 0);
}

#[test]
fn progress_has_one_owner_and_never_goes_back_on_random_paths_with_faults() {
    for seed in 0..1000 {
        sample(Group::default(), seed);
    }
}

#[test]
#[ignore = "a long search; run it with `just searches`"]
fn search_progress_has_one_owner_and_never_goes_back_in_every_interleaving_with_a_fault() {
    explore(Group::default(), 1);
}

#[test]
fn record_has_the_same_length_whatever_its_owner_and_its_position() {
    let lane = LaneId { partition: PartitionId::from_number(7), lane: Lane::from_bytes([3, 24, 1]) };
    let lane = LaneKey { id: lane, version: 2 };
    let content = LaneProgress { lane, text: "job.*".into(), ..LaneProgress::default() };
    let empty = Record { tag: Tag::after(None, 1), owner: None, is_in_use: false, content };
    let mut full = empty.clone();
    full.content.position = Some(Position::new(u64::MAX, u64::MAX));
    full.owner =
        Some(Owner { membership: Membership { node: NodeId(u64::MAX), joined: 1 }, shard: 9, claim: 2 });
    full.is_in_use = true;
    assert_eq!(empty.encode().len(), full.encode().len());
    for record in [empty, full] {
        assert_eq!(Record::decode(&record.encode()), Some(record));
    }
}

#[test]
fn inherited_progress_is_stored_until_the_lane_has_passed_it() {
    let done = |index, offset| Done { lane: Lane::from_bytes([index, 2, 0]), to: Position::new(1, offset) };
    let progress = LaneProgress { fallback: position(9), text: "job.*".into(), ..LaneProgress::default() };
    let mut held = HeldProgress { group: "group".into(), progress };
    let stored = |held: &HeldProgress| {
        let content = held.progress.clone();
        let record = Record { tag: Tag::after(None, 1), owner: None, is_in_use: false, content };
        LaneProgress::of_record(&record.encode()).unwrap()
    };
    assert_eq!(stored(&held), held.progress);
    held.progress.done = vec![done(0, 8), done(1, 5)];
    held.advance(position(3));
    assert_eq!(stored(&held), held.progress);
    assert_eq!(held.progress.start(), position(3));
    held.advance(position(5));
    assert_eq!(stored(&held).done, [done(0, 8)]);
}

#[test]
fn long_queue_of_reads_makes_progress() {
    crate::records::model::check_long_queue_of_reads_makes_progress::<HeldProgress>();
}
