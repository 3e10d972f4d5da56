//! A model in which connections with one client id race on three shards, while requests are delayed or fail,
//! evictions are missed, and the leader changes.

use super::*;
use multibeam_broker::commands::command::PublishRefusal;
use multibeam_broker::config::ShardConfig;
use multibeam_broker::partition::reservations::{Reservations, Reserved};
use multibeam_broker::services::topics::{Task, Watched};
use multibeam_broker::turn::ShardSetup;
use multibeam_model::routes::PartitionInfo;
use multibeam_model::{Replica, ShardId, Time};
use multibeam_random::Random;
use multibeam_wire::{Generation, Outcome, Position, SubscriptionId};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

const SHARDS: usize = 3;

struct Shard {
    ids: ClientIds,
    topics: ServiceTopics,
    turn: Turn,
    watch: Option<SubscriptionId>,
    /// The evictions for it that are stored and not delivered yet.
    evictions: VecDeque<Vec<u8>>,
    /// The results of its sends, which it has not got yet.
    results: VecDeque<(SendId, Result<(), ErrorCode>)>,
}

struct Model {
    shards: Vec<Shard>,
    leader_epoch: u64,
    reservations: Reservations,
    has_record: bool,
    /// A connection has gone on to claim an owned value, which the model does not follow.
    has_fallen_back: bool,
    now: Time,
    connections: u32,
    /// The slots of the connections that have got their CONNACK and are still open. Each slot is used once.
    open: BTreeSet<ClientSlot>,
}

fn key() -> SessionKey {
    SessionKey::new(None, "device")
}

/// The routes of a node that leads the partition of [`key`].
fn routes(leader_epoch: u64) -> Arc<Routes> {
    let own = Replica::default();
    let partition = ShardConfig::default().classes.partition_of(&key().topic());
    let record = PartitionInfo { leader_epoch, leader: Some(own.node), ..PartitionInfo::default() };
    let mut routes = Routes::new(own, leader_epoch, None, [(partition, record)].into());
    routes.members = vec![own];
    routes.joined = [(own.node, 1)].into();
    Arc::new(routes)
}

impl Model {
    fn new() -> Self {
        let shard = |index| {
            let setup =
                ShardSetup { id: ShardId(index as u16), shards: SHARDS as u16, routes: routes(1), seed: 1 };
            let mut topics = ServiceTopics::default();
            Shard {
                ids: ClientIds::new(&mut topics),
                topics,
                turn: Turn::new(ShardConfig::default(), setup),
                watch: None,
                evictions: VecDeque::new(),
                results: VecDeque::new(),
            }
        };
        Self {
            shards: (0..SHARDS).map(shard).collect(),
            leader_epoch: 1,
            reservations: Reservations::default(),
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
        ids.claim(id, Payer { user: UserId::default(), queue: UserKey(0) }, key(), turn);
    }

    fn write_record(&mut self) {
        self.has_record = true;
        if let Some(holder) = self.reservations.displace(&key().topic()) {
            self.evict(holder);
        }
    }

    /// The first shard is the home of the partition.
    fn evict(&mut self, holder: Holder) {
        self.shards[0].ids.evict(Displaced { holder, by: UserId::default() });
    }

    fn change_leader(&mut self) {
        self.leader_epoch += 1;
        self.reservations = Reservations::default();
    }

    fn update_routes(&mut self, at: usize) {
        let Shard { ids, turn, .. } = &mut self.shards[at];
        let routes = routes(self.leader_epoch);
        ids.handle_routes(turn.routes(), &routes);
        turn.setup.routes = routes;
    }

    /// One turn of a shard, in which it gets the results of its sends.
    fn advance(&mut self, at: usize) {
        let Shard { ids, topics, turn, results, .. } = self.shard(at);
        for (send, result) in results.drain(..) {
            let refusal = |code| PublishRefusal { code, outcome: Outcome::Unknown };
            topics.handle_sent(send, result.map(|()| Generation(1)).map_err(refusal));
        }
        turn.work = 0;
        ids.receive(topics, turn);
        // Without a pending timer, a shard would sleep.
        while ids.session_events.is_empty() && ids.wake(turn).is_due(turn.now) {
            ids.advance(topics, turn, |_| UserKey(0));
        }
        ids.invariants();
        while let Some((id, session_event)) = self.shards[at].ids.poll_event() {
            self.has_fallen_back |= session_event == SessionEvent::NeedsRecord;
            if matches!(session_event, SessionEvent::Claimed { .. }) {
                self.open.insert(id.slot)
            } else {
                self.open.remove(&id.slot)
            };
        }
    }

    /// Carries out the next task of a shard. A send may have no effect, and may be reported as failed
    /// although it had one.
    fn run_task(&mut self, at: usize, is_run: bool, is_confirmed: bool) {
        let shard = &mut self.shards[at];
        let Some(task) = shard.topics.next_task(Priority::Services, self.now) else { return };
        shard.topics.begin_task(Priority::Services);
        match task {
            Task::Subscribe(id) => {
                shard.topics.handle_started(id, Position::default());
                shard.topics.handle_reached(id, Position::default());
                shard.watch = Some(id);
            }
            Task::Unsubscribe(_) => shard.watch = None,
            Task::Send(send) => {
                let message = shard.topics.message(send);
                let result = is_run.then(|| self.publish(message)).filter(|_| is_confirmed);
                self.shards[at].results.push_back((send, result.unwrap_or(Err(ErrorCode::Deadline))));
            }
            Task::Publish(_) | Task::SelfCheck => {}
        }
    }

    fn publish(&mut self, Message { topic, properties, body, .. }: Message) -> Result<(), ErrorCode> {
        let Some(request) = reservations::Request::find(&properties.headers) else {
            let at = (0..SHARDS).find(|at| topic.contains(&format!("-{at}.live."))).unwrap();
            self.shards[at].evictions.push_back(body);
            return Ok(());
        };
        if self.has_record {
            return Err(ErrorCode::ValueChanged);
        }
        if request.action == Action::Release {
            self.reservations.release(&topic, request.holder);
            return Ok(());
        }
        match self.reservations.reserve(&topic, request.holder, &routes(self.leader_epoch)) {
            Reserved::Granted => {}
            Reserved::TakenFrom(holder) => self.evict(holder),
            Reserved::Refused => return Err(ErrorCode::ValueChanged),
        }
        Ok(())
    }

    fn deliver(&mut self, at: usize, is_missed: bool) {
        let Shard { topics, watch, evictions, .. } = &mut self.shards[at];
        if let Some(watch) = *watch
            && let Some(body) = evictions.pop_front()
        {
            topics.handle_watched(watch, if is_missed { Watched::Skipped } else { Watched::Message(body) });
        }
    }

    fn settle_shard(&mut self, at: usize) {
        self.update_routes(at);
        for _ in 0..20 {
            self.advance(at);
            self.run_task(at, true, true);
            self.deliver(at, false);
        }
    }

    fn settle(&mut self) {
        (0..SHARDS).cycle().take(10 * SHARDS).for_each(|at| self.settle_shard(at));
        let is_idle = |shard: &Shard| shard.ids.wake(&shard.turn) == Wake::Idle;
        assert!(self.shards.iter().all(is_idle), "a shard stays busy");
    }
}

/// Follows random paths, and checks that the client id has one connection in the end.
fn race() {
    for seed in 0..500 {
        let mut model = Model::new();
        let mut random = Random::new(seed);
        for _ in 0..120 {
            let at = random.below(SHARDS as u64) as usize;
            match random.below(44) {
                0..2 => model.connect(at),
                2 if seed % 3 == 0 && !model.has_record => model.write_record(),
                3 => model.change_leader(),
                4..7 => model.update_routes(at),
                2 | 7..20 => model.advance(at),
                20..34 => model.run_task(at, random.below(10) > 0, random.below(10) > 0),
                _ => model.deliver(at, random.below(4) == 0),
            }
        }
        model.settle();
        assert!(model.open.len() + usize::from(model.has_record) <= 1, "seed {seed} leaves {:?}", model.open);
        let is_transient = model.connections > 0 && !model.has_record && !model.has_fallen_back;
        assert!(
            !is_transient || model.open.contains(&model.connections),
            "seed {seed} closes the last connection"
        );
        let sessions = model.shards.iter().flat_map(|shard| shard.ids.sessions.iter());
        assert_eq!(sessions.count(), model.open.len(), "in seed {seed}, a connection gets no answer");
        assert_eq!(model.reservations.len(), model.open.len(), "in seed {seed}, a reservation is left");
    }
}

#[test]
fn client_id_has_one_connection_after_any_race() {
    race();
}

#[test]
fn later_connection_stays_although_the_earlier_shard_has_missed_its_eviction() {
    let mut model = Model::new();
    model.connect(2);
    model.settle();
    model.connect(1);
    model.settle_shard(1);
    model.settle_shard(0);
    model.deliver(2, true);
    assert_eq!(model.open, [1, 2].into());
    model.settle();
    assert_eq!(model.open, [2].into());
}

#[test]
fn later_connection_stays_although_it_has_reached_a_new_leader_first() {
    let mut model = Model::new();
    model.connect(0);
    model.settle();
    model.change_leader();
    model.connect(1);
    model.settle_shard(1);
    assert_eq!(model.open, [1, 2].into());
    model.settle();
    assert_eq!(model.open, [2].into());
}
