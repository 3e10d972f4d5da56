//! State of one run that all hosts share outside the simulated network: trace, history, disks, and the phase
//! of the run.

use crate::client_monitor::ClientMonitor;
use crate::cluster::replicas::Replicas;
use crate::history::{End, Entry, Failure, History, MqttEvent, Places, PublishId, What};
use crate::nodes::Node;
use crate::oracles::p12_availability::ServiceCheck;
use crate::plan::{Duty, FaultEvent, Plan, Workload};
use crate::platform::Proxy;
use crate::trace::{ExternalTrace, Trace};
use crate::workload::connector::{ConnectionFaults, Streams};
use crate::workload::mqtt::SubscriberSession;
use crate::workload::restart::Restart;
use multibeam_client::{Client, ErrorCode, MemoryCursorStore, PublishError, Published, RefusalError};
use multibeam_wire::Position;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::rc::Rc;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// The clients wait until the cluster is ready. Only a rehearsal has this phase.
    Forming,
    Faults,
    /// Faults that stay; the nodes that they spare must serve meanwhile.
    Availability,
    /// No more faults; the nodes must be one healthy cluster, and every subscriber must receive a new message.
    Healing,
    /// Publishers have stopped; every publish must have a result.
    Draining,
    /// The last message of each topic is published; every subscriber must receive it.
    Settling,
    Over,
}

/// A subscription over all processes of its client.
#[derive(Clone, Debug, Default)]
pub struct SubscriptionState {
    pub subscriber: usize,
    /// Index among the subscriptions of the subscriber.
    pub index: usize,
    /// Indexes of the matching topics.
    pub wants: Vec<usize>,
    /// Last positions that the application has handled, from which the next process resumes.
    pub cursor: Option<Places>,
    /// The same for a client of HTTP: the cursor of its last page, or the id of its last event.
    pub cursor_text: Option<String>,
    /// Last positions received.
    pub seen: Places,
    /// When it last received a message.
    pub delivered_at_us: u64,
    /// Received a message that was published after the last fault.
    pub fresh: bool,
    /// Topics whose last message was received.
    pub settled: BTreeSet<usize>,
    /// Replaced by another subscription.
    pub over: bool,
}

/// Last message of a topic.
#[derive(Clone, Copy, Debug, Default)]
pub struct Last {
    pub publish: Option<PublishId>,
    /// Partition and position, if known from a receipt.
    pub place: Option<(u32, Position)>,
}

/// Shared state of one run. All hosts run on one thread.
pub struct World {
    pub plan: Rc<Plan>,
    pub trace: RefCell<Trace>,
    pub external_trace: ExternalTrace,
    pub history: RefCell<History>,
    /// Failures found during the run, before the history is checked.
    pub failures: RefCell<Vec<Failure>>,
    pub nodes: Vec<Node>,
    pub replicas: RefCell<Replicas>,
    pub disasters: crate::cluster::disasters::Disasters,
    pub copies: RefCell<crate::cluster::copies::Copies>,
    pub phase: Cell<Phase>,
    /// Open connections to nodes, by client host.
    pub streams: RefCell<BTreeMap<IpAddr, usize>>,
    pub subscriptions: RefCell<Vec<SubscriptionState>>,
    /// Until when each subscriber takes no messages.
    pub slow_until_us: RefCell<Vec<u64>>,
    pub monitor: ClientMonitor,
    /// Until when each publisher publishes without pauses.
    pub flood_until_us: RefCell<Vec<u64>>,
    /// The number of messages that a publisher has to send at once to a topic, by the index of the topic.
    pub bursts: RefCell<BTreeMap<usize, u64>>,
    /// Until when nothing is published to each topic whose class disconnects slow subscribers.
    pub calm_until_us: RefCell<Vec<u64>>,
    /// By subscriber.
    pub restarts: Vec<Restart>,
    /// By subscriber: what an MQTT client saves of its session.
    pub(crate) mqtt_sessions: Vec<RefCell<SubscriberSession>>,
    /// By client: publishers first, then subscribers.
    pub kills: Vec<ConnectionFaults>,
    /// The running client of each publisher, then of each subscriber.
    pub clients: RefCell<Vec<Option<Client>>>,
    /// Streams of the present process of each client host.
    pub streams_of: RefCell<Vec<Streams>>,
    /// Processes started so far, by client host.
    pub processes: RefCell<Vec<usize>>,
    /// Publishes of running processes without a result, and the time of each call.
    pub open: RefCell<BTreeMap<PublishId, u64>>,
    /// By client: when its oldest unanswered publish was last stored.
    pub advanced_us: RefCell<BTreeMap<usize, u64>>,
    /// Publishes from after the last fault.
    pub fresh: RefCell<BTreeSet<PublishId>>,
    /// Last message of each topic.
    pub last: RefCell<Vec<Last>>,
    /// Publishes with a time to live.
    pub expiring: RefCell<BTreeSet<PublishId>>,
    /// Store of the clients that save their cursors.
    pub store: MemoryCursorStore,
    /// The last message of each topic is stored.
    pub last_messages_stored: Cell<bool>,
    /// Number of faults so far that may affect hostile clients.
    pub disturbances: Cell<u64>,
    /// How many of them are active.
    pub disturbed: Cell<u64>,
    /// Faults that had an effect, by label.
    pub hits: RefCell<BTreeMap<&'static str, u64>>,
    /// The admin server answered correctly after the last fault.
    pub admin_answered: Cell<bool>,
    /// What the story of the plan still waits for.
    pub story_awaits: RefCell<Option<String>>,
    /// What each unfinished duty of the operator still waits for.
    pub operator_awaits: RefCell<BTreeMap<Duty, String>>,
    pub proxy: Proxy,
    pub(crate) service_check: ServiceCheck,
    pub hostile_deliveries: Cell<u64>,
    pub deliveries: Cell<u64>,
    /// Deliveries by nodes without an in-sync replica of the partition.
    pub proxied: Cell<u64>,
    /// Simulated time, for use between steps.
    pub outside_us: Cell<u64>,
}

impl World {
    #[must_use]
    pub fn new(plan: Plan, keep_trace: bool) -> Rc<Self> {
        let mut followers = Vec::new();
        for (subscriber, own) in plan.workload.subscribers.iter().enumerate() {
            for (index, follow) in own.subscriptions.iter().enumerate() {
                let wants = plan.wanted(&follow.target);
                followers.push(SubscriptionState {
                    subscriber,
                    index,
                    wants,
                    ..SubscriptionState::default()
                });
            }
        }
        let clients = plan.workload.publishers.len() + plan.workload.subscribers.len();
        Rc::new(Self {
            trace: RefCell::new(Trace::new(keep_trace)),
            external_trace: ExternalTrace::default(),
            history: RefCell::default(),
            failures: RefCell::default(),
            nodes: Node::all(&plan),
            replicas: RefCell::default(),
            disasters: crate::cluster::disasters::Disasters::default(),
            copies: RefCell::default(),
            phase: Cell::new(Phase::Faults),
            streams: RefCell::default(),
            subscriptions: RefCell::new(followers),
            slow_until_us: RefCell::new(vec![0; plan.workload.subscribers.len()]),
            monitor: ClientMonitor::default(),
            flood_until_us: RefCell::new(vec![0; plan.workload.publishers.len()]),
            bursts: RefCell::default(),
            calm_until_us: RefCell::new(vec![0; plan.workload.topics.len()]),
            restarts: std::iter::repeat_with(Restart::default)
                .take(plan.workload.subscribers.len())
                .collect(),
            mqtt_sessions: plan.workload.subscribers.iter().map(|_| RefCell::default()).collect(),
            kills: std::iter::repeat_with(ConnectionFaults::default).take(clients).collect(),
            clients: RefCell::new(vec![None; clients]),
            streams_of: RefCell::new(vec![Streams::default(); crate::plan::GOOD_HOSTS + 1]),
            processes: RefCell::new(vec![0; crate::plan::GOOD_HOSTS + 1]),
            open: RefCell::default(),
            advanced_us: RefCell::default(),
            fresh: RefCell::default(),
            last: RefCell::new(vec![Last::default(); plan.workload.topics.len()]),
            expiring: RefCell::default(),
            store: MemoryCursorStore::new(),
            last_messages_stored: Cell::new(false),
            disturbances: Cell::new(0),
            disturbed: Cell::new(0),
            hits: RefCell::default(),
            admin_answered: Cell::new(false),
            story_awaits: RefCell::default(),
            operator_awaits: RefCell::default(),
            proxy: Proxy::default(),
            service_check: ServiceCheck::default(),
            hostile_deliveries: Cell::new(0),
            deliveries: Cell::new(0),
            proxied: Cell::new(0),
            outside_us: Cell::new(0),
            plan: Rc::new(plan),
        })
    }

    /// Present simulated time.
    #[must_use]
    pub fn time_us(&self) -> u64 {
        if !turmoil::in_simulation() {
            return self.outside_us.get();
        }
        turmoil::sim_elapsed().map_or(self.outside_us.get(), |elapsed| elapsed.as_micros() as u64)
    }

    /// Waits until the run has reached a phase.
    pub(crate) async fn wait_for_phase(&self, phase: Phase) {
        while self.phase.get() < phase {
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    }

    /// Reports a violated guarantee, which ends the run.
    pub fn fail(&self, oracle: &str, detail: impl Into<String>) {
        self.failures.borrow_mut().push(Failure::new(oracle, detail));
    }

    /// A command of the operator has failed. The settings of a rehearsal may be the cause, and its run then does not recover.
    pub(crate) fn fail_command(&self, oracle: &str, detail: String) {
        match self.plan.rehearsal {
            Some(_) => self.log(self.time_us() / 1000, &detail),
            None => self.fail(oracle, detail),
        }
    }

    /// Adds an event to the history and to the trace.
    pub fn record(&self, what: What) {
        let time_us = self.time_us();
        self.trace.borrow_mut().text(time_us, &format!("{what:?}"));
        match &what {
            What::Invoke { publish, ttl_ms, .. } => {
                self.open.borrow_mut().insert(*publish, time_us);
                if ttl_ms.is_some() {
                    self.expiring.borrow_mut().insert(*publish);
                }
                if self.phase.get() >= Phase::Healing {
                    self.fresh.borrow_mut().insert(*publish);
                }
            }
            What::Ended { publish, end, receipts } => {
                let is_oldest =
                    self.waits_since_us(publish.publisher).is_some_and(|(_, oldest)| oldest == *publish);
                if is_oldest && *end == End::Stored {
                    self.advanced_us.borrow_mut().insert(publish.publisher, time_us);
                }
                self.open.borrow_mut().remove(publish);
                self.set_last_position(*publish, receipts);
            }
            What::Subscribed { subscription, from, .. } => {
                let seen = &mut self.subscriptions.borrow_mut()[*subscription].seen;
                for (partition, position) in from {
                    seen.entry(*partition).or_insert(*position);
                }
            }
            What::Delivered { subscription, topic, partition, position, publish } => {
                self.deliveries.set(self.deliveries.get() + 1);
                self.subscriptions.borrow_mut()[*subscription].delivered_at_us = time_us;
                self.advance(*subscription, *partition, *position);
                if let (Some(publish), Some(topic)) = (publish, topic) {
                    self.got(*subscription, *topic, *publish);
                }
            }
            What::Gap { subscription, partition, to, .. }
            | What::Progress { subscription, partition, to } => self.advance(*subscription, *partition, *to),
            What::Subscribe { subscription, after, .. } => {
                self.subscriptions.borrow_mut()[*subscription].seen = after.clone().unwrap_or_default();
            }
            What::Mqtt(event) => self.note_mqtt(*event),
            What::Over { subscription } => self.subscriptions.borrow_mut()[*subscription].over = true,
            What::Refused { .. }
            | What::Sent { .. }
            | What::Blamed { .. }
            | What::Killed { .. }
            | What::HostileEnd(_)
            | What::Restored
            | What::Paused(_)
            | What::Healed => {}
        }
        self.history.borrow_mut().push(Entry { time_us, what });
    }

    fn note_mqtt(&self, event: MqttEvent) {
        if let MqttEvent::Gap { subscription, partition, to, .. } = event {
            self.advance(subscription, partition, to);
        } else if let MqttEvent::Received { subscription, topic, publish, .. } = event {
            self.got(subscription, topic, publish);
            // Other subscribers may miss the last messages while they reconnect.
            let state = &mut self.subscriptions.borrow_mut()[subscription];
            let knobs = self.plan.workload.subscribers[state.subscriber].client.interface.mqtt();
            state.over |= state.fresh && knobs.is_some_and(|knobs| !knobs.is_durable());
        }
    }

    /// The subscriptions of a subscriber: the index of each in the history, and its topic or filter.
    pub(crate) fn subscriptions_of(&self, subscriber: usize) -> Vec<(usize, String)> {
        let workload = &self.plan.workload;
        let name =
            |index: usize| workload.name_of(&workload.subscribers[subscriber].subscriptions[index].target);
        let all = self.subscriptions.borrow();
        let own = all.iter().enumerate().filter(|(_, state)| state.subscriber == subscriber);
        own.map(|(subscription, state)| (subscription, name(state.index))).collect()
    }

    fn advance(&self, subscription: usize, partition: u32, position: Position) {
        let seen = &mut self.subscriptions.borrow_mut()[subscription].seen;
        let known = seen.entry(partition).or_insert(position);
        *known = (*known).max(position);
    }

    fn got(&self, subscription: usize, topic: usize, publish: PublishId) {
        let follower = &mut self.subscriptions.borrow_mut()[subscription];
        follower.fresh |= self.fresh.borrow().contains(&publish);
        if self.last.borrow()[topic].publish == Some(publish) {
            follower.settled.insert(topic);
        }
    }

    /// `publish` is now the last message of `topic`.
    pub fn set_last_message(&self, topic: usize, publish: PublishId) {
        self.last.borrow_mut()[topic] = Last { publish: Some(publish), place: None };
        for follower in self.subscriptions.borrow_mut().iter_mut() {
            follower.settled.remove(&topic);
        }
    }

    fn set_last_position(&self, publish: PublishId, receipts: &[(u32, Position)]) {
        let mut last = self.last.borrow_mut();
        let Some(topic) = last.iter().position(|last| last.publish == Some(publish)) else { return };
        last[topic].place = receipts.first().copied();
    }

    /// Whether a subscription has reached the last message of each of its topics. P3 checks what it missed on
    /// the way.
    #[must_use]
    pub fn settled(&self, subscription: usize) -> bool {
        let follower = &self.subscriptions.borrow()[subscription];
        let last = self.last.borrow();
        follower.over
            || follower.wants.iter().all(|topic| {
                let passed = last[*topic].place.is_some_and(|(partition, position)| {
                    follower.seen.get(&partition).is_some_and(|seen| *seen >= position)
                });
                follower.settled.contains(topic) || passed
            })
    }

    /// Records the result that the client reported.
    pub fn publish_ended(&self, publish: PublishId, result: Result<Published, PublishError>) {
        let mut receipts = Vec::new();
        let end = match result {
            Ok(published) => {
                let stands = published.receipts.iter().map(|receipt| (receipt.partition.0, receipt.position));
                receipts.extend(stands);
                End::Stored
            }
            Err(error) => {
                if reuses_number(&error) {
                    self.fail("P4", format!("{publish:?}: {error}"));
                }
                if error.is_not_stored() { End::NotStored } else { End::Unknown }
            }
        };
        self.record(What::Ended { publish, end, receipts });
    }

    /// A client host was killed, with the publishes of its clients.
    pub fn forget_clients(&self, host: usize) {
        let Workload { publishers, subscribers, .. } = &self.plan.workload;
        self.open.borrow_mut().retain(|publish, _| publishers[publish.publisher].host != host);
        let hosts = publishers.iter().map(|plan| plan.host).chain(subscribers.iter().map(|plan| plan.host));
        for (client, _) in self.clients.borrow_mut().iter_mut().zip(hosts).filter(|(_, of)| *of == host) {
            *client = None;
        }
    }

    /// Time of the call and id of the oldest unanswered publish of a client.
    #[must_use]
    pub fn waits_since_us(&self, client: usize) -> Option<(u64, PublishId)> {
        let open = self.open.borrow();
        // The ids of a publisher grow with time.
        let (publish, since_us) =
            open.range(PublishId { publisher: client, process: 0, number: 0 }..).next()?;
        (publish.publisher == client).then_some((*since_us, *publish))
    }

    /// A planned fault had an effect.
    pub fn hit(&self, event: &FaultEvent) {
        *self.hits.borrow_mut().entry(event.label()).or_default() += 1;
    }

    /// A fault begins or ends that may affect hostile clients.
    pub fn disturb(&self) {
        self.disturbances.set(self.disturbances.get() + 1);
    }
}

/// Whether the node took a message for another one of the same producer. The client numbers them correctly.
fn reuses_number(error: &PublishError) -> bool {
    let is_reuse = |refusal: &RefusalError| refusal.code == Some(ErrorCode::NumberReused);
    if let PublishError::Keys(keys) = error {
        return keys.results.iter().any(|result| result.as_ref().is_err_and(is_reuse));
    }
    matches!(error, PublishError::Refused(refusal) if is_reuse(refusal))
}
