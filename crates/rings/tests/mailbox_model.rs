//! Model test of the mailbox mesh: compares it with one `VecDeque` per participant, on one thread.

use std::cell::Cell;
use std::collections::VecDeque;
use std::rc::Rc;

use multibeam_rings::mailbox::FLUSH_ITEMS_MAX;
use multibeam_rings::{Endpoint, Lane, Quota, Wake, mesh};
use proptest::prelude::*;

const PARTICIPANTS: usize = 3;
const QUOTA: Quota = Quota { commands: 20, replies: 4 };

/// Counts the wake-ups of a participant.
#[derive(Debug, Default, Clone)]
struct Wakes(Rc<Cell<usize>>);

impl Wake for Wakes {
    fn wake(&self) {
        self.0.set(self.0.get() + 1);
    }
}

fn three(quota: Quota) -> [Endpoint<u64, Wakes>; PARTICIPANTS] {
    let wakes = std::iter::repeat_with(Wakes::default).take(PARTICIPANTS);
    let endpoints = mesh(|_, _| quota, wakes.collect());
    <[_; PARTICIPANTS]>::try_from(endpoints).expect("one endpoint per participant")
}

#[derive(Debug, Clone, Copy)]
enum Step {
    Push { from: usize, to: usize, count: usize },
    Reply { from: usize, to: usize },
    Flush { from: usize },
    Pop { at: usize, count: usize },
    Released { at: usize },
    WantCapacity { from: usize, to: usize },
}

fn step() -> impl Strategy<Value = Step> {
    let participant = 0..PARTICIPANTS;
    prop_oneof![
        4 => (participant.clone(), participant.clone(), 1..20_usize)
            .prop_map(|(from, to, count)| Step::Push { from, to, count }),
        1 => (participant.clone(), participant.clone()).prop_map(|(from, to)| Step::Reply { from, to }),
        2 => participant.clone().prop_map(|from| Step::Flush { from }),
        3 => (participant.clone(), 1..30_usize).prop_map(|(at, count)| Step::Pop { at, count }),
        1 => participant.clone().prop_map(|at| Step::Released { at }),
        1 => (participant.clone(), participant).prop_map(|(from, to)| Step::WantCapacity { from, to }),
    ]
}

/// Queues and outboxes by destination, and unreleased items by slot class.
#[derive(Debug, Default)]
struct Reference {
    rings: [VecDeque<(usize, Lane, u64)>; PARTICIPANTS],
    outboxes: [[Vec<(Lane, u64)>; PARTICIPANTS]; PARTICIPANTS],
    /// By sender, then destination: pushed and not released.
    commands: [[usize; PARTICIPANTS]; PARTICIPANTS],
    replies: [[usize; PARTICIPANTS]; PARTICIPANTS],
    popped: [Vec<(usize, Lane)>; PARTICIPANTS],
    waiting: [[bool; PARTICIPANTS]; PARTICIPANTS],
}

impl Reference {
    fn push(&mut self, from: usize, to: usize, lane: Lane, item: u64) {
        match lane {
            Lane::Command => self.commands[from][to] += 1,
            Lane::Reply => self.replies[from][to] += 1,
        }
        self.outboxes[from][to].push((lane, item));
        if self.outboxes[from][to].len() == FLUSH_ITEMS_MAX {
            self.flush_to(from, to);
        }
    }

    fn flush_to(&mut self, from: usize, to: usize) {
        self.release(from);
        let items = self.outboxes[from][to].drain(..);
        self.rings[to].extend(items.map(|(lane, item)| (from, lane, item)));
    }

    fn pop(&mut self, at: usize) -> Option<(usize, u64)> {
        let (from, lane, item) = self.rings[at].pop_front()?;
        self.popped[at].push((from, lane));
        Some((from, item))
    }

    fn release(&mut self, at: usize) {
        for (from, lane) in self.popped[at].drain(..) {
            match lane {
                Lane::Command => self.commands[from][at] -= 1,
                Lane::Reply => self.replies[from][at] -= 1,
            }
        }
    }

    fn free_capacity(&self, from: usize, to: usize) -> usize {
        QUOTA.commands - self.commands[from][to]
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn mesh_behaves_like_queues(steps in proptest::collection::vec(step(), 0..150)) {
        let mut ends = three(QUOTA);
        let mut reference = Reference::default();
        let mut items = 0_u64..;
        for step in steps {
            match step {
                Step::Push { from, to, count } => {
                    for item in items.by_ref().take(count.min(reference.free_capacity(from, to))) {
                        ends[from].push(to as u16, Lane::Command, item);
                        reference.push(from, to, Lane::Command, item);
                    }
                }
                Step::Reply { from, to } => {
                    if reference.replies[from][to] < QUOTA.replies {
                        let item = items.next().expect("endless");
                        ends[from].push(to as u16, Lane::Reply, item);
                        reference.push(from, to, Lane::Reply, item);
                    }
                }
                Step::Flush { from } => {
                    ends[from].flush();
                    (0..PARTICIPANTS).for_each(|to| reference.flush_to(from, to));
                }
                Step::Pop { at, count } => {
                    for _ in 0..count {
                        let popped = ends[at].pop().map(|(from, item)| (usize::from(from), item));
                        prop_assert_eq!(popped, reference.pop(at));
                    }
                }
                Step::Released { at } => {
                    ends[at].released();
                    reference.release(at);
                }
                Step::WantCapacity { from, to } => {
                    let has_capacity = ends[from].want_capacity(to as u16);
                    reference.flush_to(from, to);
                    prop_assert_eq!(has_capacity, reference.free_capacity(from, to) > 0);
                    reference.waiting[from][to] = !has_capacity;
                }
            }
            for (from, end) in ends.iter_mut().enumerate() {
                let granted: Vec<_> = std::iter::from_fn(|| end.granted()).map(usize::from).collect();
                let expected: Vec<_> = (0..PARTICIPANTS)
                    .filter(|&to| reference.waiting[from][to] && reference.free_capacity(from, to) > 0)
                    .collect();
                expected.iter().for_each(|&to| reference.waiting[from][to] = false);
                prop_assert_eq!(granted, expected);
                for to in 0..PARTICIPANTS {
                    prop_assert_eq!(end.free_capacity(to as u16), reference.free_capacity(from, to));
                }
                prop_assert_eq!(end.is_empty(), reference.rings[from].is_empty());
            }
        }
    }
}

#[test]
fn receiver_is_woken_once_and_only_if_it_sleeps() {
    let [mut a, mut b, mut c] = three(QUOTA);
    let wakes = b.wake().0.clone();
    a.push(1, Lane::Command, 1);
    a.flush();
    assert_eq!(wakes.get(), 0, "awake");
    assert_eq!(b.pop(), Some((0, 1)));
    b.released();
    b.arm();
    assert!(b.is_empty());
    a.push(1, Lane::Command, 2);
    a.push(1, Lane::Command, 3);
    assert!(b.is_empty(), "collected, not flushed");
    assert_eq!(wakes.get(), 0, "collected, not flushed");
    a.flush();
    c.push(1, Lane::Command, 4);
    c.flush();
    assert_eq!(wakes.get(), 1, "woken once for two batches");
    assert!(!b.is_empty());
    b.disarm();
    c.push(1, Lane::Command, 5);
    c.flush();
    assert_eq!(wakes.get(), 1, "awake");
    while b.pop().is_some() {}
    b.released();
    b.arm();
    b.disarm();
    c.push(1, Lane::Command, 6);
    c.flush();
    assert_eq!(wakes.get(), 1, "disarmed without sleeping");
}

#[test]
fn release_wakes_sender_that_waits_for_capacity() {
    let [mut a, mut b, _c] = three(Quota { commands: 1, replies: 1 });
    let wakes = a.wake().0.clone();
    a.push(1, Lane::Command, 1);
    assert!(!a.want_capacity(1));
    a.arm();
    assert!(a.is_empty());
    assert_eq!(b.pop(), Some((0, 1)));
    assert_eq!(wakes.get(), 0);
    b.released();
    assert_eq!(wakes.get(), 1);
    assert!(!a.is_empty(), "a request for capacity was granted");
    a.disarm();
    assert_eq!((a.granted(), a.granted()), (Some(1), None));
    assert!(a.is_empty());
    // Answered before the sleep: no wake-up, and the sender does not sleep.
    a.push(1, Lane::Command, 2);
    assert!(!a.want_capacity(1));
    assert_eq!(b.pop(), Some((0, 2)));
    b.released();
    a.arm();
    assert!(!a.is_empty());
    assert_eq!(wakes.get(), 1);
}

#[test]
fn reply_slot_is_free_when_next_request_arrives() {
    let [mut a, mut b, _c] = three(Quota { commands: 8, replies: 1 });
    a.push(1, Lane::Command, 0);
    for request in 1..20 {
        a.flush();
        let (from, asked) = b.pop().expect("a request");
        b.push(from, Lane::Reply, asked);
        b.flush();
        assert_eq!(a.pop(), Some((1, asked)));
        a.push(1, Lane::Command, request);
    }
}

#[test]
#[should_panic(expected = "no free capacity for a command")]
fn push_without_capacity_panics_before_flush() {
    let [mut a, ..] = three(Quota { commands: 1, replies: 1 });
    a.push(2, Lane::Command, 1);
    a.push(2, Lane::Command, 2);
}

#[test]
#[should_panic(expected = "items collected")]
fn arm_with_collected_items_panics() {
    let [mut a, ..] = three(QUOTA);
    a.push(2, Lane::Command, 1);
    a.arm();
}

#[test]
#[should_panic(expected = "popped items that were not released")]
fn arm_with_unreleased_items_panics() {
    let [mut a, ..] = three(QUOTA);
    a.push(0, Lane::Command, 1);
    a.flush();
    assert_eq!(a.pop(), Some((0, 1)));
    a.arm();
}
