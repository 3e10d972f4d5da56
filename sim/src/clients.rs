//! The clients of a run: the [`workload`], [`hostile`] clients, the `scenarios`, and the `operator`.
//!
//! Clients record what they see in the history, and the oracles judge it. A client fails a run itself only
//! for a wrong answer to its own request.

pub(crate) mod availability;
pub mod hostile;
pub(crate) mod operator;
mod progress;
pub(crate) mod scenarios;
mod stage;
pub mod transport;
pub mod workload;

pub use progress::{SubscriptionState, WorkloadTracker};

use crate::history::{End, Entry, Facts, PublishId, Splits, What};
use crate::monitors::client_connections::ClientMonitor;
use crate::oracles::p13_access::CLOCK_ERROR_MS;
use crate::plan::tokens::wall_ms;
use crate::plan::{CLIENT_HOSTS, Plan, Workload};
use crate::platform::{Phase, World};
use availability::ServiceCheck;
use multibeam_client::{Client, ErrorCode, MemoryCursorStore, PublishError, Published, RefusalError};
use multibeam_model::class::{ClassSet, PartitionId};
use multibeam_shard::session_topic;
use std::cell::{Cell, Ref, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use workload::connector::{ConnectionFaults, Streams};
use workload::mqtt::SubscriberSession;
use workload::restart::Restart;

/// The state that all clients of a run share. It outlives their processes.
pub struct Shared {
    pub world: Rc<World>,
    pub plan: Rc<Plan>,
    /// The classes with which the run begins.
    classes: Arc<ClassSet>,
    pub monitor: ClientMonitor,
    pub progress: WorkloadTracker,
    pub(crate) controls: Controls,
    pub(crate) processes: Processes,
    saved: Saved,
    /// What the scenarios and the operator still wait for, by their names. The recovery of a run is not
    /// complete until this is empty.
    pub(crate) awaited: RefCell<BTreeMap<String, Awaited>>,
    pub(crate) service_check: ServiceCheck,
    /// How often the clients have reached each of the states that a sweep must reach.
    pub(crate) rare: RefCell<BTreeMap<&'static str, u64>>,
}

/// The switches with which faults change the behaviour of clients.
pub(crate) struct Controls {
    /// Until when each subscriber takes no messages.
    pub(crate) slow_until_us: RefCell<Vec<u64>>,
    /// Until when each publisher publishes without pauses.
    pub(crate) flood_until_us: RefCell<Vec<u64>>,
    /// The number of messages that a publisher has to send at once to a topic, by the index of the topic.
    pub(crate) bursts: RefCell<BTreeMap<usize, u64>>,
    /// Set while the budgets of an aged plan are being filled, before its first fault.
    pub(crate) is_filling: Cell<bool>,
    /// By subscriber.
    pub(crate) restarts: Vec<Restart>,
    /// By client: publishers first, then subscribers.
    pub(crate) connections: Vec<ConnectionFaults>,
}

/// The processes of the client hosts.
pub(crate) struct Processes {
    /// The running SDK of each publisher, and then of each subscriber.
    pub(crate) clients: RefCell<Vec<Option<Client>>>,
    /// The streams of the present process of each host.
    pub(crate) streams: RefCell<Vec<Streams>>,
    /// The number of processes that each host has started.
    started: RefCell<Vec<usize>>,
}

/// What the applications keep on their disks.
struct Saved {
    cursors: MemoryCursorStore,
    /// By subscriber.
    mqtt_sessions: Vec<RefCell<SubscriberSession>>,
}

/// Something that has to happen after the faults.
#[derive(Clone, Debug)]
pub(crate) struct Awaited {
    /// How many steps or messages are left. It has to keep shrinking.
    pub(crate) count: u64,
    /// One of them.
    pub(crate) example: String,
}

impl Awaited {
    /// A scenario that has not reached the part that it can count yet.
    fn unfinished() -> Self {
        Self { count: u64::MAX, example: "it has not finished".to_owned() }
    }

    /// Counts the descriptions of all that is missing. Returns `None` if there are none.
    pub(crate) fn of(missing: impl IntoIterator<Item = String>) -> Option<Self> {
        let mut missing = missing.into_iter();
        let example = missing.next()?;
        Some(Self { count: 1 + missing.count() as u64, example })
    }
}

impl From<String> for Awaited {
    fn from(example: String) -> Self {
        Self { count: 1, example }
    }
}

impl Shared {
    #[must_use]
    pub fn new(world: &Rc<World>) -> Rc<Self> {
        let Workload { publishers, subscribers, .. } = &world.plan.workload;
        let clients = publishers.len() + subscribers.len();
        let controls = Controls {
            slow_until_us: RefCell::new(vec![0; subscribers.len()]),
            flood_until_us: RefCell::new(vec![0; publishers.len()]),
            bursts: RefCell::default(),
            is_filling: Cell::new(world.plan.is_aged),
            restarts: subscribers.iter().map(|_| Restart::default()).collect(),
            connections: (0..clients).map(|_| ConnectionFaults::default()).collect(),
        };
        let processes = Processes {
            clients: RefCell::new(vec![None; clients]),
            streams: RefCell::new(vec![Streams::default(); CLIENT_HOSTS.len()]),
            started: RefCell::new(vec![0; CLIENT_HOSTS.len()]),
        };
        let saved = Saved {
            cursors: MemoryCursorStore::new(),
            mqtt_sessions: subscribers.iter().map(|_| RefCell::default()).collect(),
        };
        Rc::new(Self {
            world: Rc::clone(world),
            plan: Rc::clone(&world.plan),
            classes: world.plan.node.class_set(),
            monitor: ClientMonitor::default(),
            progress: WorkloadTracker::new(&world.plan),
            controls,
            processes,
            saved,
            awaited: RefCell::default(),
            service_check: ServiceCheck::default(),
            rare: RefCell::new(workload::centrifuge::RARE.iter().map(|name| (*name, 0)).collect()),
        })
    }

    /// The host name of a node.
    fn name(&self, node: usize) -> &'static str {
        self.plan.node_name(node)
    }

    fn time_us(&self) -> u64 {
        self.world.time_us()
    }

    fn phase(&self) -> Phase {
        self.world.phase.get()
    }

    fn facts(&self) -> &Facts {
        &self.world.history.facts
    }

    /// Ends the run, because a node has given a wrong answer.
    fn fail(&self, oracle: &str, detail: impl Into<String>) {
        self.world.fail(oracle, detail);
    }

    /// Counts one of the states in [`Shared::rare`].
    fn count(&self, name: &str) {
        *self.rare.borrow_mut().get_mut(name).expect("each rare state is listed") += 1;
    }

    /// Adds an event to the history.
    fn record(&self, what: What) {
        self.progress.update(&self.world, &what);
        self.world.history.record(what);
    }

    /// Says what a scenario or an operator task still waits for, or with `None` that it is complete.
    fn set_awaited(&self, name: &str, awaited: Option<impl Into<Awaited>>) {
        let mut all = self.awaited.borrow_mut();
        match awaited {
            Some(awaited) => all.insert(name.to_owned(), awaited.into()),
            None => all.remove(name),
        };
    }

    fn splits(&self) -> Ref<'_, Splits> {
        self.world.history.splits.borrow()
    }

    /// Whether a partition has existed from the start, or since a switch that the monitor has recorded.
    fn is_recorded(&self, partition: u32) -> bool {
        let id = PartitionId::from_number(partition);
        self.classes.contains(id) || self.splits().all.iter().any(|split| split.layout.contains(id))
    }

    /// What the devices have done so far, in terms of the present partitions.
    fn device_history(&self) -> Vec<Entry> {
        let entries = self.world.history.entries();
        let own: Vec<Entry> =
            entries.iter().filter(|entry| matches!(entry.what, What::Device(_))).cloned().collect();
        self.splits().rewrite(&[], &own).into_owned()
    }

    /// The number of the partition in which a topic began, or of the last child that has inherited it.
    fn partition_of(&self, topic: &str) -> u32 {
        self.splits().follow_topic(topic, self.classes.partition_of(topic).number())
    }

    /// The number of the partition that stores an MQTT session. The subject counts only in plans with tokens.
    fn session_partition(&self, subject: &str, client_id: &str) -> u32 {
        self.partition_of(&session_topic(self.plan.node.tokens.as_ref().map(|_| subject), client_id))
    }

    /// Records the result that the client reported.
    fn publish_ended(&self, publish: PublishId, result: Result<Published, PublishError>) {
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

    /// Records a delivery on a stream whose token expires at `expires_ms`, if that time has certainly passed.
    fn check_expiry(&self, publish: PublishId, expires_ms: u64) {
        if let Some(overdue_ms) = wall_ms().checked_sub(expires_ms + CLOCK_ERROR_MS) {
            self.record(What::DeliveredAfterExpiry {
                publish,
                expired_us: self.time_us().saturating_sub(overdue_ms * 1000),
            });
        }
    }

    /// Counts a delivery if the node at this client address has no in-sync replica of the partition.
    fn count_proxied(&self, server: &str, partition: u32) {
        let has_replica = self.world.has_replica(server, PartitionId::from_number(partition));
        self.progress.proxied.update(|count| count + u64::from(!has_replica));
    }

    /// The subscriptions of a subscriber: the index of each in the history, and its topic or filter.
    fn subscriptions_of(&self, subscriber: usize) -> Vec<(usize, String)> {
        let workload = &self.plan.workload;
        let name =
            |index: usize| workload.name_of(&workload.subscribers[subscriber].subscriptions[index].target);
        let all = self.progress.subscriptions.borrow();
        let own = all.iter().enumerate().filter(|(_, state)| state.subscriber == subscriber);
        own.map(|(subscription, state)| (subscription, name(state.index))).collect()
    }

    /// A client host was killed, with the publishes of its clients.
    pub(crate) fn forget_host(&self, host: usize) {
        let Workload { publishers, subscribers, .. } = &self.plan.workload;
        self.progress.open.borrow_mut().retain(|publish, _| publishers[publish.publisher].host != host);
        let hosts = publishers.iter().map(|plan| plan.host).chain(subscribers.iter().map(|plan| plan.host));
        for (client, _) in
            self.processes.clients.borrow_mut().iter_mut().zip(hosts).filter(|(_, of)| *of == host)
        {
            *client = None;
        }
        self.record(What::Killed { host });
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
