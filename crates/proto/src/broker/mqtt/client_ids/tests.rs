//! A model in which connections with one client id race on three shards, while messages are delayed, fail or are missed.

use super::*;
use crate::broker::base::ShardSetup;
use crate::broker::base::config::ShardConfig;
use crate::broker::mail::command::PublishRefusal;
use crate::broker::services::topics::Task;
use crate::ids::ShardId;
use multibeam_random::Random;
use multibeam_wire::{Generation, Outcome, Position};
use std::collections::BTreeSet;
use std::time::Duration;

const SHARDS: usize = 3;

struct Shard {
    ids: ClientIds,
    topics: ServiceTopics,
    turn: Turn,
    /// The index of the next message for its watch.
    cursor: Option<usize>,
    /// The results of its sends, which it has not got yet.
    results: VecDeque<(SendId, Result<(), ErrorCode>)>,
}

struct Model {
    shards: Vec<Shard>,
    log: Vec<Vec<u8>>,
    has_record: bool,
    /// A connection has gone on to claim a record, which the model does not follow.
    has_fallen_back: bool,
    now: Time,
    connections: u32,
    /// The slots of the connections that have got their CONNACK and are still open. Each slot is used once.
    open: BTreeSet<ClientSlot>,
}

fn key() -> SessionKey {
    SessionKey::new(None, "device")
}

impl Model {
    fn new() -> Self {
        let shard = |index| {
            let setup = ShardSetup {
                id: ShardId(index as u16),
                shards: SHARDS as u16,
                routes: Default::default(),
                seed: 1,
            };
            let turn = Turn::new(ShardConfig::default(), setup);
            let mut topics = ServiceTopics::default();
            Shard { ids: ClientIds::new(&mut topics), topics, turn, cursor: None, results: VecDeque::new() }
        };
        let shards = (0..SHARDS).map(shard).collect();
        Self {
            shards,
            log: Vec::new(),
            has_record: false,
            has_fallen_back: false,
            now: Time(0),
            connections: 0,
            open: BTreeSet::new(),
        }
    }

    fn shard(&mut self, at: usize) -> &mut Shard {
        self.now = self.now + Duration::from_millis(100);
        self.shards[at].turn.now = self.now;
        &mut self.shards[at]
    }

    fn connect(&mut self, at: usize) {
        self.connections += 1;
        let id = ConnectionId { slot: self.connections, generation: 0 };
        let Shard { ids, turn, .. } = self.shard(at);
        ids.claim(id, UserKey(0), key(), turn);
    }

    fn write_record(&mut self, at: usize) {
        self.has_record = true;
        let Shard { ids, turn, .. } = self.shard(at);
        ids.announce_record(key(), turn);
    }

    /// One turn of a shard, in which it gets the results of its sends.
    fn advance(&mut self, at: usize) {
        let Shard { ids, topics, turn, results, .. } = self.shard(at);
        for (send, result) in results.drain(..) {
            let refusal = |code| PublishRefusal { code, outcome: Outcome::Unknown };
            topics.handle_sent(send, result.map(|()| Generation(1)).map_err(refusal));
        }
        ids.receive(topics, turn);
        // Without a pending timer, a shard would sleep.
        while ids.news.is_empty() && ids.wake(topics).is_due(turn.now) {
            ids.advance(topics, turn, |_| UserKey(0));
        }
        ids.invariants();
        while let Some((id, news)) = self.shards[at].ids.poll_news() {
            self.has_fallen_back |= news == News::NeedsRecord;
            if matches!(news, News::Claimed { .. }) {
                self.open.insert(id.slot)
            } else {
                self.open.remove(&id.slot)
            };
        }
    }

    /// Carries out the next task of a shard. A send may have no effect, and may be reported as failed although it had one.
    fn run_task(&mut self, at: usize, is_run: bool, is_confirmed: bool) {
        let shard = &mut self.shards[at];
        let Some(task) = shard.topics.next_task(Priority::Services, self.now) else { return };
        shard.topics.begin_task(Priority::Services);
        match task {
            Task::Subscribe(id) if shard.topics.watched(id).is_some() => {
                shard.topics.handle_started(id, Position::default());
                shard.topics.handle_reached(id, Position::default());
                shard.ids.receive(&mut shard.topics, &mut shard.turn);
                shard.cursor = Some(self.log.len());
            }
            Task::Unsubscribe(_) => shard.cursor = None,
            Task::Send(send) => {
                let Message { properties, body, .. } = shard.topics.message(send);
                let result = if properties.is_last_value && self.has_record {
                    Err(ErrorCode::ValueChanged)
                } else {
                    Ok(())
                };
                self.log.extend((is_run && !properties.is_last_value).then_some(body));
                shard.results.push_back((
                    send,
                    if is_run && is_confirmed { result } else { Err(ErrorCode::Deadline) },
                ));
            }
            Task::Subscribe(_) | Task::Publish(_) | Task::SelfCheck => {}
        }
    }

    fn deliver(&mut self, at: usize, is_missed: bool) {
        let Shard { ids, topics, turn, cursor, .. } = &mut self.shards[at];
        let is_watching = ids.watch.as_ref().is_some_and(|watch| topics.is_current(watch.id));
        if let Some(cursor) = cursor.as_mut().filter(|cursor| is_watching && **cursor < self.log.len()) {
            ids.handle_watched(
                &if is_missed { Watched::Skipped } else { Watched::Message(self.log[*cursor].clone()) },
                turn,
            );
            *cursor += 1;
        }
    }

    fn settle_shard(&mut self, at: usize) {
        for _ in 0..10 {
            self.advance(at);
            self.run_task(at, true, true);
            self.deliver(at, false);
        }
    }

    fn settle(&mut self) {
        (0..SHARDS).cycle().take(10 * SHARDS).for_each(|at| self.settle_shard(at));
        assert!(
            self.shards.iter().all(|shard| shard.ids.wake(&shard.topics) == Wake::Idle),
            "a shard stays busy"
        );
    }
}

/// Follows random paths, and checks that the client id has one connection in the end.
fn race() {
    for seed in 0..500 {
        let mut model = Model::new();
        let mut random = Random::new(seed);
        // Clients that connect at almost the same time may both be closed, and then connect again.
        let pause = Duration::from_secs(if seed % 2 == 0 { 3 } else { 0 });
        for _ in 0..120 {
            let at = random.below(SHARDS as u64) as usize;
            match random.below(40) {
                0..2 => {
                    model.now = model.now + pause;
                    model.connect(at);
                }
                2 if seed % 3 == 0 && !model.has_record => model.write_record(at),
                2..16 => model.advance(at),
                16..30 => model.run_task(at, random.below(10) > 0, random.below(10) > 0),
                _ => model.deliver(at, random.below(4) == 0),
            }
        }
        model.settle();
        assert!(model.open.len() + usize::from(model.has_record) <= 1, "seed {seed} leaves {:?}", model.open);
        let is_transient = model.connections > 0 && !model.has_record && !model.has_fallen_back;
        assert!(
            !is_transient || pause.is_zero() || model.open.contains(&model.connections),
            "seed {seed} closes the last connection"
        );
        let sessions = model.shards.iter().flat_map(|shard| shard.ids.sessions.iter());
        assert_eq!(sessions.count(), model.open.len(), "in seed {seed}, a connection gets no answer");
    }
}

#[test]
fn client_id_has_one_connection_after_any_race() {
    race();
}

#[test]
fn model_detects_ignored_announcements_and_missing_reminders() {
    for mutation in [Mutation::AnnouncementIgnored, Mutation::RemindersOmitted] {
        mutations::activate(Some(mutation));
        assert!(std::panic::catch_unwind(race).is_err(), "{} is not detected", mutation.name());
    }
}

#[test]
fn later_connection_stays_although_the_earlier_shard_has_missed_its_announcement() {
    let mut model = Model::new();
    model.connect(0);
    model.settle();
    model.connect(1);
    model.settle_shard(1);
    model.deliver(0, true);
    assert_eq!(model.open, [1, 2].into());
    model.settle();
    assert_eq!(model.open, [2].into());
}

#[test]
fn late_announcement_of_an_abandoned_attempt_closes_nothing() {
    let mut model = Model::new();
    model.connect(0);
    // The watch starts, and the announcement is on its way when the client gives up.
    model.advance(0);
    model.run_task(0, true, true);
    model.advance(0);
    let Shard { ids, turn, .. } = &mut model.shards[0];
    ids.release(1, turn);
    model.now = model.now + Duration::from_secs(5);
    model.connect(1);
    model.settle_shard(1);
    model.settle();
    assert_eq!((model.log.len(), model.open), (3, [2].into()));
}

#[test]
fn fixtures_of_announcements_keep_their_meaning() {
    multibeam_fixtures::check_samples::<Vec<Announcement>>("mqtt-announcements");
}
