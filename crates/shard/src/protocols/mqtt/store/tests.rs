//! Sessions in the model of an owned value: two connections with wills use the same client id.

use super::holder::StoredSession;
use super::{Ending, Request, SessionKey, WILL_GRACE, Will};
use multibeam_broker::commands::command::PublishRefusal;
use multibeam_broker::records::model::{
    ADOPTER, Application, Steps, Stored, USERS, World, after_close, after_writes,
    check_membership_is_renewed, explore, sample,
};
use multibeam_broker::records::{ClaimEvent, Holder};
use multibeam_broker::services::topics::Message;
use multibeam_model::{ConnectionId, Time};
use multibeam_wire::{ErrorCode, Generation, Outcome};
use std::time::Duration;

#[derive(Clone, Copy, Debug, Hash)]
struct Scenario {
    is_second_clean: bool,
    expiry_s: u32,
    will_delay_s: u32,
}

const SCENARIOS: [Scenario; 4] = [
    Scenario { is_second_clean: false, expiry_s: 60, will_delay_s: 0 },
    Scenario { is_second_clean: true, expiry_s: 0, will_delay_s: 0 },
    Scenario { is_second_clean: false, expiry_s: 60, will_delay_s: 3 * WILL_GRACE.as_secs() as u32 },
    Scenario { is_second_clean: true, expiry_s: 60, will_delay_s: 3 * WILL_GRACE.as_secs() as u32 },
];

#[derive(Clone, Debug, Hash)]
struct Sessions {
    scenario: Scenario,
    /// The connections that have got their CONNACK, and those whose wills are stored, each in order.
    accepted: Vec<usize>,
    wills: Vec<usize>,
    /// The connections that were told that their change is saved.
    confirmed: Vec<u8>,
    last_claimer: Option<usize>,
    has_said_goodbye: [bool; USERS],
}

fn key() -> SessionKey {
    SessionKey::new(None, "device")
}

impl Sessions {
    const fn new(scenario: Scenario) -> Self {
        Self {
            scenario,
            accepted: Vec::new(),
            wills: Vec::new(),
            confirmed: Vec::new(),
            last_claimer: None,
            has_said_goodbye: [false; USERS],
        }
    }

    /// Whether a connection has got its CONNACK, and another one later.
    fn is_replaced(&self, at: usize) -> bool {
        self.accepted.contains(&at) && self.accepted.last() != Some(&at)
    }
}

impl Application for Sessions {
    type Holder = StoredSession;
    /// The state of the session on a connection that has got its CONNACK: the connections that have changed
    /// it.
    type User = Option<Vec<u8>>;

    fn holder(&self, at: usize) -> StoredSession {
        let Scenario { is_second_clean, expiry_s, will_delay_s } = self.scenario;
        let message = Message { body: vec![at as u8], ..Message::default() };
        let will = Some(Box::new(Will { message, delay_s: will_delay_s, ..Will::default() }));
        let request =
            Request { key: key(), name: "a".into(), is_clean: at == 1 && is_second_clean, expiry_s, will };
        StoredSession::new(at as u64, ConnectionId::default(), request)
    }

    fn user_steps(world: &World<Self>, at: usize, steps: &mut Steps<'_, Self>) {
        let is_connected = world.actors[at].is_active;
        let state = world.actors[at].user.as_ref();
        let may_change = state.is_some_and(|state| !state.contains(&(at as u8)));
        steps.add(is_connected && may_change, |world| save(world, at));
        steps.add(is_connected, |world| close(world, at, true));
        steps.add(is_connected && state.is_some(), |world| close(world, at, false));
        steps.add(world.holder(at).will_at.is_some(), |world| world.claim(at).holder_mut().will_at = None);
    }

    fn handle_event(world: &mut World<Self>, at: usize, claim_event: ClaimEvent) {
        match claim_event {
            ClaimEvent::Opened(_) => accept(world, at),
            ClaimEvent::Saved(version) => {
                let confirmed = &mut world.application.confirmed;
                if version > 0 && !confirmed.contains(&(at as u8)) {
                    confirmed.push(at as u8);
                }
            }
            ClaimEvent::Wanted | ClaimEvent::Outrun | ClaimEvent::Lost | ClaimEvent::Refused(_) => {
                close(world, at, true)
            }
            ClaimEvent::Adopted
            | ClaimEvent::Taken
            | ClaimEvent::Published
            | ClaimEvent::Dropped
            | ClaimEvent::Cancelled
            | ClaimEvent::Done => {}
        }
    }

    fn check_write(world: &mut World<Self>, at: usize, _record: Option<&Stored<Self>>) {
        assert!(!world.application.is_replaced(at), "a former owner has written: {world:#?}");
        if at != ADOPTER {
            world.application.last_claimer = Some(at);
        }
    }

    fn check_end(world: &World<Self>) {
        let Self { scenario, wills, last_claimer, has_said_goodbye, .. } = &world.application;
        let record = world.stored.as_ref();
        assert!(record.is_none_or(|record| record.owner.is_none()), "the session never expires: {world:#?}");
        assert!(record.is_none() || scenario.expiry_s > 0, "a clean session is left: {world:#?}");
        if let Some(last) = *last_claimer {
            let has_said_goodbye = has_said_goodbye[last];
            let is_right = wills.contains(&last) != has_said_goodbye
                || (has_said_goodbye && world.actors[last].has_crashed);
            assert!(
                is_right,
                "the will of the last connection is missing, or follows its DISCONNECT: {world:#?}"
            );
        }
    }

    fn adopt(&self, record: &Stored<Self>) -> Option<StoredSession> {
        StoredSession::adopt(&key().topic(), record.content.clone(), Time(0))
    }

    fn author(holder: &StoredSession) -> usize {
        holder.content().due.as_ref().unwrap().message.body[0].into()
    }

    /// The partition stores all copies of a will once.
    fn store_message(world: &mut World<Self>, author: usize) {
        if !world.application.wills.contains(&author) {
            let is_late = world.application.is_replaced(author);
            assert!(!is_late, "a will comes after the CONNACK of a later connection: {world:#?}");
            world.application.wills.push(author);
        }
    }
}

fn save(world: &mut World<Sessions>, at: usize) {
    let state = world.actors[at].user.as_mut().unwrap();
    state.push(at as u8);
    let state = state.clone();
    world.claim(at).save(1, |session| session.set_state(state));
}

fn close(world: &mut World<Sessions>, at: usize, has_will: bool) {
    let ending = Ending {
        state: world.actors[at].user.clone(),
        expiry_s: world.application.scenario.expiry_s,
        will_after: has_will.then_some(Duration::ZERO),
    };
    world.application.has_said_goodbye[at] = !has_will;
    world.close(at, |session| session.close(ending, Time(0)));
}

/// A connection gets its CONNACK. Its order among the others is that of their claims in the store.
fn accept(world: &mut World<Sessions>, at: usize) {
    let state = world.holder(at).resumed().unwrap_or_default().state;
    let Sessions { scenario, confirmed, last_claimer, .. } = &world.application;
    let is_latest = *last_claimer == Some(at);
    if is_latest && scenario.expiry_s > 0 && !scenario.is_second_clean {
        let has_all = confirmed.iter().all(|change| state.contains(change));
        assert!(has_all, "a confirmed change is lost: {world:#?}");
    }
    let accepted = &mut world.application.accepted;
    accepted.insert(if is_latest { accepted.len() } else { 0 }, at);
    world.actors[at].user = Some(state);
}

fn explore_all(faults: u8) {
    for scenario in SCENARIOS {
        explore(Sessions::new(scenario), faults);
    }
}

fn sample_paths(paths: u64) {
    for seed in 0..paths {
        sample(Sessions::new(SCENARIOS[seed as usize % SCENARIOS.len()]), seed);
    }
}

#[test]
#[ignore = "a long search; run it with `just searches`"]
fn search_session_has_one_owner_and_its_will_is_sent_once_in_every_interleaving() {
    explore_all(0);
}

#[test]
fn session_has_one_owner_and_its_will_is_sent_once_on_random_paths_with_faults() {
    sample_paths(1000);
}

#[test]
#[ignore = "a long search; run it with `just searches`"]
fn search_session_has_one_owner_and_its_will_is_sent_once_on_many_random_paths() {
    sample_paths(10_000);
}

#[test]
#[ignore = "a long search; run it with `just searches`"]
fn search_session_has_one_owner_and_its_will_is_sent_once_in_every_interleaving_with_a_fault() {
    explore_all(1);
}

const CHANGED: PublishRefusal = PublishRefusal { code: ErrorCode::ValueChanged, outcome: Outcome::NotStored };

#[test]
fn claim_that_may_have_been_replaced_does_not_take_the_record_back() {
    let unknown = PublishRefusal { code: ErrorCode::Offline, outcome: Outcome::Unknown };
    let session = Sessions::new(SCENARIOS[0]).holder(0);
    assert_eq!(after_writes(session, &[Err(unknown), Err(CHANGED)]), (true, Some(ClaimEvent::Outrun)));
}

#[test]
fn will_waits_until_there_is_capacity_for_it() {
    let stored = Ok(Generation(1));
    for code in [ErrorCode::DiskFull, ErrorCode::ValuesFull] {
        let session = Sessions::new(SCENARIOS[0]).holder(0);
        let ending = Ending { state: None, expiry_s: 60, will_after: Some(Duration::ZERO) };
        let full = Err(PublishRefusal { code, outcome: Outcome::NotStored });
        // The first write marks the will as due.
        let claim_event =
            after_close(session, |session| session.close(ending, Time(0)), &[stored, full, full, stored]);
        assert_eq!(claim_event, [ClaimEvent::Published], "{code:?}");
    }
}

#[test]
fn will_does_not_wait_for_capacity_for_ever() {
    let session = Sessions::new(SCENARIOS[0]).holder(0);
    let ending = Ending { state: None, expiry_s: 60, will_after: Some(Duration::ZERO) };
    let full = Err(PublishRefusal { code: ErrorCode::ValuesFull, outcome: Outcome::NotStored });
    let results: Vec<_> = std::iter::once(Ok(Generation(1))).chain([full; 3_600]).collect();
    assert_eq!(
        after_close(session, |session| session.close(ending, Time(0)), &results),
        [ClaimEvent::Dropped]
    );
}

#[test]
fn owner_whose_record_has_changed_does_not_report_a_takeover() {
    let session = Sessions::new(SCENARIOS[0]).holder(0);
    assert_eq!(after_writes(session, &[Ok(Generation(1)), Err(CHANGED)]), (true, Some(ClaimEvent::Lost)));
}

#[test]
fn node_that_joins_anew_during_the_first_write_stores_its_new_membership() {
    check_membership_is_renewed(Sessions::new(SCENARIOS[0]).holder(0), Ok(Generation(1)));
}

#[test]
fn fixtures_of_session_records_keep_their_meaning() {
    multibeam_fixtures::check_samples::<super::record::SessionRecord>("mqtt-session-record");
}
