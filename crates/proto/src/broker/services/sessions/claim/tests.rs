//! A model of the record of one session. It explores all interleavings of real claims with a store that delays, loses and repeats their
//! operations and answers reads with an old value, while evictions are lost and nodes crash.

use super::*;
use crate::broker::services::topics::Message;
use multibeam_random::Random;
use multibeam_wire::link::NodeId;
use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};

/// Two connections, each on a node of its own, and then the node that adopts sessions.
const CONNECTIONS: usize = 2;
const ADOPTER: usize = CONNECTIONS;

#[derive(Clone, Copy, Debug, Hash)]
struct Scenario {
    is_second_clean: bool,
    expiry_s: u32,
    will_delay_s: u32,
}

#[derive(Clone, Debug, Default)]
struct Actor {
    claim: Option<Claim>,
    /// Its operation, and its result once the store has run it.
    operation: Option<Operation>,
    result: Option<Result<(), (u16, bool)>>,
    is_connected: bool,
    /// The state of the session on its connection: the connections that have changed it.
    state: Option<Vec<u8>>,
    has_said_goodbye: bool,
    is_evicted: bool,
    has_crashed: bool,
}

/// Leaves out what can't matter any more, so that equivalent states are explored only once.
impl Hash for Actor {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        (self.claim.is_some(), &self.operation, self.result, self.has_said_goodbye, self.has_crashed)
            .hash(hasher);
        let claim = self.claim.as_ref().filter(|claim| !claim.is_done() && !self.has_crashed);
        claim.map(|claim| (claim, self.is_connected, &self.state, self.is_evicted)).hash(hasher);
    }
}

/// A hasher that numbers the tags in their order of appearance, because only their equality matters.
#[derive(Default)]
struct Renumbering {
    tags: Vec<u64>,
    hasher: DefaultHasher,
}

impl Hasher for Renumbering {
    fn write(&mut self, bytes: &[u8]) {
        self.hasher.write(bytes);
    }

    fn write_u64(&mut self, number: u64) {
        let is_tag = number >> 63 == 1;
        if is_tag && !self.tags.contains(&number) {
            self.tags.push(number);
        }
        let index = self.tags.iter().position(|tag| *tag == number);
        self.hasher.write_u64(index.map_or(number, |index| index as u64));
    }

    fn finish(&self) -> u64 {
        self.hasher.finish()
    }
}

#[derive(Clone, Debug, Hash)]
struct World {
    scenario: Scenario,
    actors: [Actor; CONNECTIONS + 1],
    stored: Option<(Tag, Record)>,
    /// The value before that, which a replica may still have.
    outdated: Option<(Tag, Record)>,
    /// Failed operations and crashes that may still happen.
    faults: u8,
    /// The connections that have got their CONNACK, and those whose wills are stored, each in order.
    accepted: Vec<usize>,
    wills: Vec<usize>,
    /// Copies of wills that may be stored at any later time.
    late_wills: BTreeSet<usize>,
    /// The connections that were told that their change is saved.
    confirmed: Vec<u8>,
    last_claimer: Option<usize>,
}

const fn membership(actor: usize) -> Membership {
    Membership { node: NodeId(actor as u64), joined: 1 }
}

const FAILED: u16 = ErrorCode::Offline as u16;

impl World {
    fn successors(&self) -> Vec<Self> {
        let mut all = Vec::new();
        let mut step = |is_enabled: bool, change: &dyn Fn(&mut Self)| {
            all.extend(is_enabled.then(|| self.clone()).map(|mut next| {
                change(&mut next);
                next
            }));
        };
        for (at, actor) in self.actors.iter().enumerate() {
            let claim = actor.claim.as_ref().filter(|claim| !claim.is_done() && !actor.has_crashed);
            let is_next =
                at < CONNECTIONS && actor.claim.is_none() && (at == 0 || self.actors[at - 1].claim.is_some());
            step(is_next, &|world| world.connect(at));
            let has_operation = claim.is_some_and(|claim| claim.clone().poll(membership(at), 0).is_some());
            step(has_operation, &|world| {
                world.actors[at].operation = world.claim(at).poll(membership(at), 0)
            });
            self.operation_steps(at, &mut step);
            let is_open = claim.is_some() && actor.is_connected;
            step(
                is_open && actor.state.as_ref().is_some_and(|state| !state.contains(&(at as u8))),
                &|world| world.save(at),
            );
            step(is_open, &|world| world.close(at, true));
            step(is_open && actor.state.is_some(), &|world| world.close(at, false));
            step(claim.is_some() && actor.is_evicted, &|world| {
                world.actors[at].is_evicted = false;
                world.update(at, Claim::handle_eviction);
            });
            let is_delayed =
                claim.is_some_and(|claim| claim.phase == Phase::Closed { is_will_delayed: true });
            step(is_delayed, &|world| world.claim(at).end_will_delay());
            step(claim.is_some() && at < CONNECTIONS && self.faults > 0, &|world| {
                world.faults -= 1;
                world.actors[at].has_crashed = true;
            });
        }
        let is_orphan = self
            .stored
            .as_ref()
            .and_then(|(_, record)| record.owner)
            .is_some_and(|owner| self.has_ended(owner.membership));
        step(is_orphan && self.actors[ADOPTER].claim.as_ref().is_none_or(Claim::is_done), &|world| {
            let (tag, record) = world.stored.clone().unwrap();
            let claim = Claim::adopt(ADOPTER as u64, tag, record, world.scenario.will_delay_s > 0);
            world.actors[ADOPTER] = Actor { claim: Some(claim), ..Actor::default() };
        });
        for will in &self.late_wills {
            step(true, &|world| {
                world.late_wills.remove(will);
                world.store_will(*will);
            });
        }
        all
    }

    /// The steps of the store for the operation of an actor. The operation of a crashed node may still run.
    fn operation_steps(&self, at: usize, step: &mut impl FnMut(bool, &dyn Fn(&mut Self))) {
        let actor = &self.actors[at];
        let is_alive = !actor.has_crashed && actor.claim.as_ref().is_some_and(|claim| !claim.is_done());
        match (&actor.operation, actor.result) {
            (None, _) => {}
            (Some(Operation::Read), _) => {
                // The result may also come after the connection has ended.
                for found in [&self.stored, &self.outdated] {
                    step(!actor.has_crashed, &|world| {
                        world.actors[at].operation = None;
                        world.update(at, |claim, events| {
                            claim.handle_read(found.clone(), |it| self.has_ended(it), events)
                        });
                    });
                }
            }
            (Some(_), Some(result)) => step(is_alive, &|world| {
                world.actors[at].operation = None;
                world.actors[at].result = None;
                let refusal = |(code, is_unknown): (u16, bool)| PublishRefusal {
                    code: ErrorCode::from_number(code.into()).unwrap(),
                    outcome: if is_unknown { Outcome::Unknown } else { Outcome::NotStored },
                };
                world.update(at, |claim, events| claim.handle_result(result.map_err(refusal), events));
            }),
            (Some(operation), None) => {
                step(true, &|world| world.actors[at].result = Some(world.run(at, operation)));
                for (is_run, is_unknown) in [(true, true), (false, true), (false, false)] {
                    step(is_alive && self.faults > 0, &|world| {
                        match operation {
                            Operation::Publish(will) if is_run => {
                                _ = world.late_wills.insert(will.message.body[0].into())
                            }
                            Operation::Write { .. } if is_run => _ = world.run(at, operation),
                            Operation::Publish(_) | Operation::Write { .. } | Operation::Read => {}
                        }
                        world.faults -= 1;
                        world.actors[at].result = Some(Err((FAILED, is_unknown)));
                    });
                }
            }
        }
    }

    fn has_ended(&self, membership: Membership) -> bool {
        self.actors[membership.node.0 as usize].has_crashed
    }

    fn claim(&mut self, at: usize) -> &mut Claim {
        self.actors[at].claim.as_mut().unwrap()
    }

    fn connect(&mut self, at: usize) {
        let Scenario { is_second_clean, expiry_s, will_delay_s } = self.scenario;
        let message = Message { body: vec![at as u8], ..Message::default() };
        let will = Box::new(Will { message, delay_s: will_delay_s, issued_s: None });
        let claim = Claim::new(at as u64, at == 1 && is_second_clean, expiry_s, Some(will), 1);
        self.actors[at] = Actor { claim: Some(claim), is_connected: true, ..Actor::default() };
    }

    fn save(&mut self, at: usize) {
        let state = self.actors[at].state.as_mut().unwrap();
        state.push(at as u8);
        let state = state.clone();
        self.claim(at).save(1, state);
    }

    fn close(&mut self, at: usize, has_will: bool) {
        let Scenario { expiry_s, will_delay_s, .. } = self.scenario;
        let state = self.actors[at].state.clone();
        self.actors[at].is_connected = false;
        self.actors[at].has_said_goodbye = !has_will;
        self.claim(at).close(state, expiry_s, has_will, has_will && will_delay_s > 0);
    }

    fn update(&mut self, at: usize, call: impl FnOnce(&mut Claim, &mut Vec<Event>)) {
        let mut events = Vec::new();
        call(self.claim(at), &mut events);
        for event in events {
            match event {
                Event::Evict(owner) => self.actors[owner.claim as usize].is_evicted = true,
                Event::News(_) if !self.actors[at].is_connected => {}
                Event::News(News::Claimed { resumed, .. }) => self.accept(at, resumed.unwrap_or_default().0),
                Event::News(News::Saved(version)) => self
                    .confirmed
                    .extend((version > 0 && !self.confirmed.contains(&(at as u8))).then_some(at as u8)),
                Event::News(_) => self.close(at, true),
            }
        }
    }

    /// A connection gets its CONNACK. Its order among the others is that of their claims in the store.
    fn accept(&mut self, at: usize, state: Vec<u8>) {
        let is_latest = self.last_claimer == Some(at);
        if is_latest && self.scenario.expiry_s > 0 && !self.scenario.is_second_clean {
            assert!(
                self.confirmed.iter().all(|change| state.contains(change)),
                "a confirmed change is lost: {self:#?}"
            );
        }
        self.accepted.insert(if is_latest { self.accepted.len() } else { 0 }, at);
        self.actors[at].state = Some(state);
    }

    /// Whether a connection has got its CONNACK, and another one later.
    fn is_replaced(&self, at: usize) -> bool {
        self.accepted.contains(&at) && self.accepted.last() != Some(&at)
    }

    fn run(&mut self, at: usize, operation: &Operation) -> Result<(), (u16, bool)> {
        match operation {
            Operation::Write { expected, record } => {
                let is_met = *expected == self.stored.as_ref().map(|(tag, _)| *tag)
                    || mutations::on(Mutation::ConditionIgnored);
                if !is_met && *record != self.stored {
                    return Err((ErrorCode::ValueChanged as u16, false));
                } else if *record != self.stored {
                    assert!(!self.is_replaced(at), "a former owner has written: {self:#?}");
                    self.outdated = std::mem::replace(&mut self.stored, record.clone());
                    self.last_claimer = if at == ADOPTER { self.last_claimer } else { Some(at) };
                }
            }
            Operation::Publish(will) => self.store_will(will.message.body[0].into()),
            Operation::Read => unreachable!("a read has no effect"),
        }
        Ok(())
    }

    /// The partition stores all copies of a will once.
    fn store_will(&mut self, of: usize) {
        if !self.wills.contains(&of) {
            assert!(!self.is_replaced(of), "a will comes after the CONNACK of a later connection: {self:#?}");
            self.wills.push(of);
        }
    }

    /// Nothing more can happen, so all connections have ended.
    fn check_end(&self) {
        let record = self.stored.as_ref().map(|(_, record)| record);
        assert!(record.is_none_or(|record| record.owner.is_none()), "the session never expires: {self:#?}");
        assert!(record.is_none() || self.scenario.expiry_s > 0, "a clean session is left: {self:#?}");
        if let Some(last) = self.last_claimer {
            let Actor { has_said_goodbye, has_crashed, .. } = self.actors[last];
            let is_right =
                self.wills.contains(&last) != has_said_goodbye || (has_said_goodbye && has_crashed);
            assert!(
                is_right,
                "the will of the last connection is missing, or follows its DISCONNECT: {self:#?}"
            );
        }
    }
}

const SCENARIOS: [Scenario; 4] = [
    Scenario { is_second_clean: false, expiry_s: 60, will_delay_s: 0 },
    Scenario { is_second_clean: true, expiry_s: 0, will_delay_s: 0 },
    Scenario { is_second_clean: false, expiry_s: 60, will_delay_s: 30 },
    Scenario { is_second_clean: true, expiry_s: 60, will_delay_s: 30 },
];

impl World {
    fn new(scenario: Scenario, faults: u8) -> Self {
        Self {
            scenario,
            actors: Default::default(),
            stored: None,
            outdated: None,
            faults,
            accepted: Vec::new(),
            wills: Vec::new(),
            late_wills: BTreeSet::new(),
            confirmed: Vec::new(),
            last_claimer: None,
        }
    }
}

/// Visits every state that can be reached with this many faults.
fn explore(faults: u8) {
    for scenario in SCENARIOS {
        let mut seen = BTreeSet::new();
        let mut open = vec![World::new(scenario, faults)];
        while let Some(world) = open.pop() {
            let successors = world.successors();
            if successors.is_empty() {
                world.check_end();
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
}

/// Follows random paths with up to three faults.
fn sample(paths: u64) {
    for seed in 0..paths {
        let mut random = Random::new(seed);
        let mut world = World::new(SCENARIOS[seed as usize % SCENARIOS.len()], 1 + random.below(3) as u8);
        for _ in 0..200 {
            let mut successors = world.successors();
            if successors.is_empty() {
                world.check_end();
                break;
            }
            // Most paths would otherwise use up their faults, and end their connections, in the first steps.
            let is_calm = |next: &World| {
                let connected =
                    |world: &World| world.actors.iter().filter(|actor| actor.is_connected).count();
                next.faults == world.faults && connected(next) >= connected(&world)
            };
            if random.below(4) > 0 && successors.iter().any(is_calm) {
                successors.retain(is_calm);
            }
            world = successors.swap_remove(random.below(successors.len() as u64) as usize);
        }
    }
}

#[test]
#[ignore = "a long search; run it with `just searches`"]
fn search_session_has_one_owner_and_its_will_is_sent_once_in_every_interleaving() {
    explore(0);
}

#[test]
fn session_has_one_owner_and_its_will_is_sent_once_on_random_paths_with_faults() {
    sample(1000);
}

#[test]
#[ignore = "a long search; run it with `just searches`"]
fn search_session_has_one_owner_and_its_will_is_sent_once_on_many_random_paths() {
    sample(10_000);
}

#[test]
#[ignore = "takes minutes"]
fn session_has_one_owner_and_its_will_is_sent_once_in_every_interleaving_with_a_fault() {
    explore(1);
}

#[test]
fn model_detects_a_missing_fence_and_a_late_will() {
    for mutation in [Mutation::ConditionIgnored, Mutation::DueWillNotAwaited] {
        mutations::activate(Some(mutation));
        assert!(std::panic::catch_unwind(|| explore(0)).is_err(), "{} is not detected", mutation.name());
    }
}

#[test]
fn claim_that_may_have_been_replaced_does_not_take_the_record_back() {
    let mut claim = Claim::new(0, false, 60, None, 1);
    let mut events = Vec::new();
    for (code, outcome) in
        [(ErrorCode::Offline, Outcome::Unknown), (ErrorCode::ValueChanged, Outcome::NotStored)]
    {
        assert!(claim.poll(membership(0), 0).is_some());
        claim.handle_result(Err(PublishRefusal { code, outcome }), &mut events);
    }
    assert_eq!((claim.is_done(), events), (true, vec![Event::News(News::TakenOver)]));
}

#[test]
fn owner_whose_record_has_changed_does_not_report_a_takeover() {
    let mut claim = Claim::new(0, false, 60, None, 1);
    let mut events = Vec::new();
    for result in [Ok(()), Err(PublishRefusal { code: ErrorCode::ValueChanged, outcome: Outcome::NotStored })]
    {
        claim.verify();
        assert!(claim.poll(membership(0), 0).is_some());
        claim.handle_result(result, &mut events);
    }
    assert_eq!(events.last(), Some(&Event::News(News::Lost)));
}
