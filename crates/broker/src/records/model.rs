//! A model of one owned value. It explores all interleavings of real claims with a store that delays, loses
//! and repeats their operations and answers reads with an old value, while evictions are lost and nodes
//! crash. Each kind of owned value adds its users and its checks as an [`Application`].

#![allow(clippy::unwrap_used, reason = "only tests use it")]

use super::claim::{Claim, Event, Operation};
use super::{ClaimEvent, ClaimId, Holder, Record, Records, Write};
use crate::commands::command::PublishRefusal;
use crate::services::topics::{SendResult, ServiceTopics};
use multibeam_model::Time;
use multibeam_model::routes::Membership;
use multibeam_random::{Random, mix};
use multibeam_wire::link::NodeId;
use multibeam_wire::{ErrorCode, Generation, Outcome};
use std::collections::BTreeSet;
use std::fmt::Debug;
use std::hash::{Hash, Hasher};
use std::time::Duration;

/// Two users, each on a node of its own, and then the node that adopts owned values.
pub const USERS: usize = 2;
pub const ADOPTER: usize = USERS;

pub type Stored<A> = Record<<<A as Application>::Holder as Holder>::Content>;

/// One kind of owned value with what its users have seen. Actors are known by their index.
pub trait Application: Clone + Debug + Hash {
    type Holder: Holder + Clone + Hash;
    /// What a user knows while its claim lasts.
    type User: Clone + Debug + Default + Hash;

    fn holder(&self, at: usize) -> Self::Holder;

    /// Adds the steps that the user of a claim can take, unless that is done or has crashed.
    fn user_steps(world: &World<Self>, at: usize, steps: &mut Steps<'_, Self>);

    /// Handles an event for a user that is active.
    fn handle_event(world: &mut World<Self>, at: usize, claim_event: ClaimEvent);

    /// An actor is about to replace the stored value.
    fn check_write(world: &mut World<Self>, at: usize, record: Option<&Stored<Self>>);

    /// Nothing more can happen.
    fn check_end(world: &World<Self>);

    /// The holder that adopts an owned value, if owned values of this kind are adopted.
    fn adopt(&self, _record: &Stored<Self>) -> Option<Self::Holder> {
        None
    }

    /// The user whose message is due.
    fn author(_holder: &Self::Holder) -> usize {
        unreachable!("no message is due")
    }

    /// A copy of the message of a user reaches its partition.
    fn store_message(_world: &mut World<Self>, _author: usize) {}
}

#[derive(Clone, Debug)]
pub struct Actor<A: Application> {
    claim: Option<Claim<A::Holder>>,
    /// Its operation, and its result once the store has run it.
    operation: Option<Operation<<A::Holder as Holder>::Content>>,
    result: Option<SendResult>,
    /// Its user has not closed the claim.
    pub is_active: bool,
    pub user: A::User,
    is_evicted: bool,
    pub has_crashed: bool,
}

impl<A: Application> Actor<A> {
    fn new(claim: Option<Claim<A::Holder>>, is_active: bool) -> Self {
        let user = A::User::default();
        Self { claim, operation: None, result: None, is_active, user, is_evicted: false, has_crashed: false }
    }

    fn live_claim(&self) -> Option<&Claim<A::Holder>> {
        self.claim.as_ref().filter(|claim| !claim.is_done() && !self.has_crashed)
    }
}

/// Leaves out what can't matter any more, so that equivalent states are explored only once.
impl<A: Application> Hash for Actor<A> {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        (self.claim.is_some(), &self.operation, self.result, self.has_crashed).hash(hasher);
        self.live_claim().map(|claim| (claim, self.is_active, &self.user, self.is_evicted)).hash(hasher);
    }
}

/// A hasher that numbers the tags in their order of appearance, because only their equality matters.
///
/// The hasher of the standard library is not optimised in a test build, and would take two thirds of the time
/// of a search.
#[derive(Default)]
struct Renumbering {
    tags: Vec<u64>,
    state: u64,
}

impl Renumbering {
    fn add(&mut self, word: u64) {
        self.state = mix(self.state.wrapping_add(0x9e37_79b9_7f4a_7c15) ^ word);
    }
}

impl Hasher for Renumbering {
    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.add(u64::from(*byte));
        }
    }

    fn write_usize(&mut self, number: usize) {
        self.add(number as u64);
    }

    fn write_u64(&mut self, number: u64) {
        let is_tag = number >> 63 == 1;
        if is_tag && !self.tags.contains(&number) {
            self.tags.push(number);
        }
        let index = self.tags.iter().position(|tag| *tag == number);
        self.add(index.map_or(number, |index| index as u64));
    }

    fn finish(&self) -> u64 {
        self.state
    }
}

#[derive(Clone, Debug, Hash)]
pub struct World<A: Application> {
    pub application: A,
    pub actors: [Actor<A>; USERS + 1],
    pub stored: Option<Stored<A>>,
    /// The value before that, which a replica may still have.
    outdated: Option<Stored<A>>,
    /// Failed operations and crashes that may still happen.
    faults: u8,
    /// The authors of the messages of which a copy may be stored at any later time.
    late_messages: BTreeSet<usize>,
}

/// The states that follow one state.
pub struct Steps<'a, A: Application> {
    from: &'a World<A>,
    successors: Vec<World<A>>,
}

impl<A: Application> Steps<'_, A> {
    pub fn add(&mut self, is_enabled: bool, change: impl FnOnce(&mut World<A>)) {
        if is_enabled {
            let mut next = self.from.clone();
            change(&mut next);
            self.successors.push(next);
        }
    }
}

const fn membership(actor: usize) -> Membership {
    Membership { node: NodeId(actor as u64), joined: 1 }
}

const fn refusal(code: ErrorCode, outcome: Outcome) -> SendResult {
    Err(PublishRefusal { code, outcome })
}

impl<A: Application> World<A> {
    fn new(application: A, faults: u8) -> Self {
        let actors = std::array::from_fn(|_| Actor::new(None, false));
        Self { application, actors, stored: None, outdated: None, faults, late_messages: BTreeSet::new() }
    }

    pub fn holder(&self, at: usize) -> &A::Holder {
        self.actors[at].claim.as_ref().unwrap().holder()
    }

    pub fn claim(&mut self, at: usize) -> &mut Claim<A::Holder> {
        self.actors[at].claim.as_mut().unwrap()
    }

    pub fn close(&mut self, at: usize, change: impl FnOnce(&mut A::Holder)) {
        self.actors[at].is_active = false;
        self.claim(at).close(change);
    }

    fn successors(&self) -> Vec<Self> {
        let mut steps = Steps { from: self, successors: Vec::new() };
        for (at, actor) in self.actors.iter().enumerate() {
            let is_next =
                at < USERS && actor.claim.is_none() && (at == 0 || self.actors[at - 1].claim.is_some());
            steps.add(is_next, |world| {
                let claim = Claim::new(at as u64, world.application.holder(at), 1);
                world.actors[at] = Actor::new(Some(claim), true);
            });
            self.operation_steps(at, &mut steps);
            let Some(claim) = actor.live_claim() else { continue };
            steps.add(claim.clone().poll(membership(at), 0).is_some(), |world| {
                world.actors[at].operation = world.claim(at).poll(membership(at), 0);
            });
            A::user_steps(self, at, &mut steps);
            steps.add(actor.is_evicted, |world| {
                world.actors[at].is_evicted = false;
                world.update(at, Claim::handle_eviction);
            });
            steps.add(at < USERS && self.faults > 0, |world| {
                world.faults -= 1;
                world.actors[at].has_crashed = true;
            });
        }
        if let Some(record) = &self.stored
            && record.owner.is_some_and(|owner| self.has_ended(owner.membership))
            && let Some(holder) = self.application.adopt(record)
        {
            steps.add(self.actors[ADOPTER].live_claim().is_none(), |world| {
                world.actors[ADOPTER] =
                    Actor::new(Some(Claim::adopt(ADOPTER as u64, holder, record.tag)), false);
            });
        }
        for author in &self.late_messages {
            steps.add(true, |world| {
                world.late_messages.remove(author);
                A::store_message(world, *author);
            });
        }
        steps.successors
    }

    /// The steps of the store for the operation of an actor. The operation of a crashed node may still run.
    fn operation_steps(&self, at: usize, steps: &mut Steps<'_, A>) {
        let actor = &self.actors[at];
        let is_alive = actor.live_claim().is_some();
        match (&actor.operation, actor.result) {
            (None, _) => {}
            (Some(Operation::Read), _) => {
                // The result may also come after the claim was closed.
                for found in [&self.stored, &self.outdated] {
                    steps.add(!actor.has_crashed, |world| {
                        world.actors[at].operation = None;
                        world.update(at, |claim, events| {
                            claim.handle_read(found.clone(), |member| self.has_ended(member), events)
                        });
                    });
                }
            }
            (Some(_), Some(result)) => steps.add(is_alive, |world| {
                world.actors[at].operation = None;
                world.actors[at].result = None;
                world.update(at, |claim, events| claim.handle_result(result, events));
            }),
            (Some(operation), None) => {
                steps.add(true, |world| world.actors[at].result = Some(world.run(at, operation)));
                let failures =
                    [(true, Outcome::Unknown), (false, Outcome::Unknown), (false, Outcome::NotStored)];
                for (is_run, outcome) in failures {
                    steps.add(is_alive && self.faults > 0, |world| {
                        match operation {
                            Operation::Publish if is_run => {
                                _ = world.late_messages.insert(A::author(self.holder(at)))
                            }
                            Operation::Write(_) if is_run => _ = world.run(at, operation),
                            Operation::Publish | Operation::Write(_) | Operation::Read => {}
                        }
                        world.faults -= 1;
                        world.actors[at].result = Some(refusal(ErrorCode::Offline, outcome));
                    });
                }
            }
        }
    }

    fn has_ended(&self, membership: Membership) -> bool {
        self.actors[membership.node.0 as usize].has_crashed
    }

    fn update(&mut self, at: usize, call: impl FnOnce(&mut Claim<A::Holder>, &mut Vec<Event>)) {
        let mut events = Vec::new();
        call(self.claim(at), &mut events);
        for event in events {
            match event {
                Event::Evict(owner) | Event::Replaced(owner) => {
                    self.actors[owner.claim as usize].is_evicted = true
                }
                Event::ClaimEvent(claim_event) if self.actors[at].is_active => {
                    A::handle_event(self, at, claim_event)
                }
                Event::ClaimEvent(_) => {}
            }
        }
    }

    fn run(&mut self, at: usize, operation: &Operation<<A::Holder as Holder>::Content>) -> SendResult {
        match operation {
            Operation::Write(Write { record, .. }) if *record == self.stored => {}
            Operation::Write(Write { expected, record }) => {
                if *expected != self.stored.as_ref().map(|stored| stored.tag) {
                    return refusal(ErrorCode::ValueChanged, Outcome::NotStored);
                }
                A::check_write(self, at, record.as_ref());
                self.outdated = std::mem::replace(&mut self.stored, record.clone());
            }
            Operation::Publish => A::store_message(self, A::author(self.holder(at))),
            Operation::Read => unreachable!("a read has no effect"),
        }
        Ok(Generation(1))
    }

    fn active_users(&self) -> usize {
        self.actors.iter().filter(|actor| actor.is_active).count()
    }
}

/// Visits every state that can be reached with this many faults.
pub fn explore<A: Application>(application: A, faults: u8) {
    let mut seen = BTreeSet::new();
    let mut open = vec![World::new(application, faults)];
    while let Some(world) = open.pop() {
        let successors = world.successors();
        if successors.is_empty() {
            A::check_end(&world);
        }
        open.extend(successors.into_iter().filter(|next| {
            let mut hasher = Renumbering::default();
            next.hash(&mut hasher);
            seen.insert(hasher.finish())
        }));
    }
    println!("{} states", seen.len());
    assert!(seen.len() > 1000);
}

/// Follows a random path with up to three faults.
pub fn sample<A: Application>(application: A, seed: u64) {
    let mut random = Random::new(seed);
    let mut world = World::new(application, 1 + random.below(3) as u8);
    for _ in 0..200 {
        let mut successors = world.successors();
        if successors.is_empty() {
            return A::check_end(&world);
        }
        // Most paths would otherwise use up their faults, and close their claims, in the first steps.
        let is_calm =
            |next: &World<A>| next.faults == world.faults && next.active_users() >= world.active_users();
        if random.below(4) > 0 && successors.iter().any(is_calm) {
            successors.retain(is_calm);
        }
        world = successors.swap_remove(random.below(successors.len() as u64) as usize);
    }
}

/// Checks that a node which joins anew during the first write of a claim stores its new membership.
pub fn check_membership_is_renewed(holder: impl Holder, stored: SendResult) {
    let mut claim = Claim::new(0, holder, 1);
    assert!(claim.poll(membership(0), 0).is_some());
    claim.verify();
    claim.handle_result(stored, &mut Vec::new());
    let renewed = Membership { joined: membership(0).joined + 1, ..membership(0) };
    let Some(Operation::Write(write)) = claim.poll(renewed, 0) else {
        panic!("the record is not written again")
    };
    assert_eq!(write.record.and_then(|record| record.owner).map(|owner| owner.membership), Some(renewed));
}

/// Gives the writes of a new claim these results, and returns whether it is done then, and its last event.
pub fn after_writes(holder: impl Holder, results: &[SendResult]) -> (bool, Option<ClaimEvent>) {
    let mut claim = Claim::new(0, holder, 1);
    let mut events = Vec::new();
    for result in results {
        claim.verify();
        assert!(claim.poll(membership(0), 0).is_some());
        claim.handle_result(*result, &mut events);
    }
    let claim_event =
        if let Some(Event::ClaimEvent(claim_event)) = events.pop() { Some(claim_event) } else { None };
    (claim.is_done(), claim_event)
}

/// Closes an open claim with this change, and gives its next operations these results. Returns the events
/// since it was closed.
pub fn after_close<H: Holder>(
    holder: H,
    change: impl FnOnce(&mut H),
    results: &[SendResult],
) -> Vec<ClaimEvent> {
    let mut claim = Claim::new(0, holder, 1);
    assert!(claim.poll(membership(0), 0).is_some());
    claim.handle_result(Ok(Generation(1)), &mut Vec::new());
    claim.close(change);
    let mut events = Vec::new();
    for result in results {
        assert!(claim.poll(membership(0), 0).is_some());
        claim.handle_result(*result, &mut events);
    }
    events
        .into_iter()
        .filter_map(|event| if let Event::ClaimEvent(claim_event) = event { Some(claim_event) } else { None })
        .collect()
}

/// Checks that reads go on completing when their queue is so long that each reaches its deadline before its
/// answer.
pub fn check_long_queue_of_reads_makes_progress<H: Holder>() {
    const INTERVAL: Duration = Duration::from_millis(20);
    const ANSWER_TIME: Duration = Duration::from_millis(200);
    let mut topics = ServiceTopics::default();
    let mut records = Records::<H>::new(&mut topics);
    let mut served_since = None;
    let mut completed = 0;
    for step in 0..1_000 {
        let now = Time(0) + step * INTERVAL;
        records.begin_read(ClaimId(step.into()), "a".into(), None, &mut topics, now);
        while records.run_timer(&mut topics, now) {}
        // Once the queue has reached its full length, its first read gets an answer if it lasts long enough.
        let first = *records.reads.keys().next().unwrap();
        served_since = served_since.filter(|(served, _)| *served == first).or(Some((first, now)));
        if step > 200 && served_since.is_some_and(|(_, since)| now.since(since) >= ANSWER_TIME) {
            records.end_read(first, &mut topics);
            completed += 1;
        }
    }
    assert!(completed > 50, "{completed}");
}
