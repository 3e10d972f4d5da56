//! Model test of the MPSC ring: compares items and free capacity of each producer with a `VecDeque`, on one
//! thread.

use std::collections::VecDeque;

use multibeam_rings::mpsc::{Producer, ring};
use multibeam_rings::{Lane, Quota};
use proptest::prelude::*;

#[derive(Debug, Clone, Copy)]
enum How {
    OneByOne,
    LaneByLane,
    /// In one batch, one slot class after the other.
    Sorted,
    /// In one batch, alternating the slot classes.
    Mixed,
}

#[derive(Debug, Clone)]
enum Step {
    /// Pushes this many commands and replies, limited by the quota.
    Push {
        by: usize,
        commands: usize,
        replies: usize,
        how: How,
    },
    Pop {
        count: usize,
    },
    Release,
    WantCapacity {
        by: usize,
    },
}

fn step() -> impl Strategy<Value = Step> {
    let how = prop::sample::select(vec![How::OneByOne, How::LaneByLane, How::Sorted, How::Mixed]);
    prop_oneof![
        4 => (any::<usize>(), 0..5_usize, 0..4_usize, how)
            .prop_map(|(by, commands, replies, how)| Step::Push { by, commands, replies, how }),
        3 => (1..8_usize).prop_map(|count| Step::Pop { count }),
        2 => Just(Step::Release),
        1 => any::<usize>().prop_map(|by| Step::WantCapacity { by }),
    ]
}

fn quotas() -> impl Strategy<Value = Vec<Quota>> {
    let quota = (1..5_usize, 0..4_usize).prop_map(|(commands, replies)| Quota { commands, replies });
    proptest::collection::vec(quota, 1..5)
}

/// Expected state of a producer.
#[derive(Debug, Clone, Copy, Default)]
struct Expected {
    /// Pushed and not released, by slot class.
    commands: usize,
    replies: usize,
    waiting: bool,
}

fn push(producer: &mut Producer<u64>, how: How, mut batch: Vec<(Lane, u64)>) {
    match how {
        How::OneByOne => batch.drain(..).for_each(|(lane, item)| producer.push(lane, item)),
        How::LaneByLane => {
            for of_lane in batch.chunk_by(|(one, _), (other, _)| one == other) {
                let mut items = of_lane.iter().map(|&(_, item)| item).collect();
                producer.push_all(of_lane[0].0, &mut items);
                assert!(items.is_empty());
            }
        }
        How::Sorted | How::Mixed => {
            producer.push_batch(&mut batch);
            assert!(batch.is_empty());
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn ring_behaves_like_a_queue_with_quotas(
        quotas in quotas(),
        steps in proptest::collection::vec(step(), 0..120),
    ) {
        let (mut producers, mut consumer) = ring::<u64>(&quotas);
        let mut queue = VecDeque::new();
        let mut popped = Vec::new();
        let mut accounts = vec![Expected::default(); quotas.len()];
        let mut next_item = 0;
        for step in steps {
            match step {
                Step::Push { by, commands, replies, how } => {
                    let by = by % quotas.len();
                    let account = &mut accounts[by];
                    let commands = commands.min(quotas[by].commands - account.commands);
                    let replies = replies.min(quotas[by].replies - account.replies);
                    account.commands += commands;
                    account.replies += replies;
                    prop_assert!(producers[by].has_capacity(commands));
                    let mut lanes = vec![Lane::Reply; replies];
                    lanes.resize(replies + commands, Lane::Command);
                    if matches!(how, How::Mixed) {
                        lanes = (0..commands.max(replies))
                            .flat_map(|at| [(at < commands, Lane::Command), (at < replies, Lane::Reply)])
                            .filter_map(|(is_there, lane)| is_there.then_some(lane))
                            .collect();
                    }
                    let batch: Vec<_> = lanes.into_iter().zip(next_item..).collect();
                    next_item += batch.len() as u64;
                    queue.extend(batch.iter().map(|&(lane, item)| (by, lane, item)));
                    push(&mut producers[by], how, batch);
                }
                Step::Pop { count } => {
                    for _ in 0..count {
                        prop_assert_eq!(consumer.is_empty(), queue.is_empty());
                        let expected = queue.pop_front();
                        popped.extend(expected.map(|(by, lane, _)| (by, lane)));
                        let expected = expected.map(|(by, _, item)| (by, item));
                        prop_assert_eq!(consumer.pop().map(|(by, item)| (usize::from(by), item)), expected);
                    }
                }
                Step::Release => {
                    let mut expected = Vec::new();
                    prop_assert_eq!(consumer.has_unreleased(), !popped.is_empty());
                    for (by, lane) in popped.drain(..) {
                        match lane {
                            Lane::Command => {
                                accounts[by].commands -= 1;
                                if std::mem::take(&mut accounts[by].waiting) {
                                    expected.push(by);
                                }
                            }
                            Lane::Reply => accounts[by].replies -= 1,
                        }
                    }
                    let mut woken = Vec::new();
                    consumer.release(|by| woken.push(usize::from(by)));
                    expected.sort_unstable();
                    woken.sort_unstable();
                    prop_assert_eq!(woken, expected);
                }
                Step::WantCapacity { by } => {
                    let by = by % quotas.len();
                    let has_capacity = accounts[by].commands < quotas[by].commands;
                    prop_assert_eq!(producers[by].want_capacity(), has_capacity);
                    accounts[by].waiting = !has_capacity;
                }
            }
            for ((producer, account), quota) in producers.iter().zip(&accounts).zip(&quotas) {
                prop_assert_eq!(producer.free_capacity(), quota.commands - account.commands);
                prop_assert_eq!(producer.is_waiting(), account.waiting);
            }
        }
    }
}

const QUOTA: Quota = Quota { commands: 2, replies: 1 };

#[test]
fn released_reply_gives_no_capacity_for_commands() {
    let (mut producers, mut consumer) = ring(&[QUOTA]);
    producers[0].push_batch(&mut vec![(Lane::Reply, 1), (Lane::Command, 2), (Lane::Command, 3)]);
    assert!(!producers[0].want_capacity());
    assert_eq!(consumer.pop(), Some((0, 1)));
    consumer.release(|_| unreachable!("a reply gives no free capacity for commands"));
    assert!(producers[0].is_waiting());
    assert_eq!(consumer.pop(), Some((0, 2)));
    let mut woken = None;
    consumer.release(|producer| woken = Some(producer));
    assert_eq!((woken, producers[0].free_capacity()), (Some(0), 1));
}

#[test]
fn batch_longer_than_a_range_is_split() {
    const ITEMS: usize = 100_000;
    let (mut producers, mut consumer) = ring(&[Quota { commands: ITEMS, replies: 0 }]);
    for lap in 0..3 {
        producers[0].push_all(Lane::Command, &mut (lap..lap + ITEMS).collect());
        assert!(!producers[0].has_capacity(1));
        for expected in lap..lap + ITEMS {
            assert_eq!(consumer.pop(), Some((0, expected)));
        }
        assert_eq!(consumer.pop(), None);
        consumer.release(|_| unreachable!("no producer waits for capacity"));
        assert!(producers[0].has_capacity(ITEMS));
    }
}

#[test]
#[should_panic(expected = "without free capacity")]
fn single_push_beyond_quota_panics() {
    let (mut producers, _consumer) = ring(&[QUOTA, QUOTA]);
    (0..3).for_each(|item| producers[1].push(Lane::Command, item));
}

#[test]
#[should_panic(expected = "without free capacity")]
fn batch_of_commands_beyond_quota_panics() {
    let (mut producers, _consumer) = ring(&[QUOTA, QUOTA]);
    producers[1].push_batch(&mut vec![(Lane::Command, 1), (Lane::Command, 2), (Lane::Command, 3)]);
}

#[test]
#[should_panic(expected = "lane Reply without free capacity")]
fn reply_beyond_quota_panics() {
    let (mut producers, mut consumer) = ring(&[QUOTA, QUOTA]);
    producers[0].push_batch(&mut vec![(Lane::Reply, 1)]);
    // Popped but not released: the slot is not free yet.
    assert_eq!(consumer.pop(), Some((0, 1)));
    producers[0].push_batch(&mut vec![(Lane::Reply, 2)]);
}

#[test]
#[should_panic(expected = "allows no command")]
fn quota_without_commands_panics() {
    let _ring = ring::<()>(&[Quota { commands: 0, replies: 1 }]);
}
