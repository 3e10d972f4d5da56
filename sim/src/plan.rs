//! Plan of a run: everything that a seed decides in advance, as plain data that can be printed, reduced,
//! stored and run again.

pub mod aged;
mod centrifuge;
mod class_changes;
mod classes;
mod cluster;
mod defaults;
mod faults;
mod hosts;
mod http;
mod lasting;
mod mqtt;
mod node;
mod operator;
mod rehearsal;
mod routine;
mod scenario;
mod settings;
mod store;
pub(crate) mod tokens;
mod transports;

use multibeam_model::Time;
use multibeam_testkit::Fault;

use serde::{Deserialize, Serialize};

pub use centrifuge::Channels;
pub use class_changes::ClassChange;
pub use classes::{ClassPlan, OverflowPlan, class_of, matches};
pub use cluster::ClusterPlan;
pub use faults::{ClientFault, Disaster, FaultEvent, NodeFault};
pub(crate) use hosts::{ADMIN_PORT, CLIENT_PORT, LINK_PORT, NODE_NAMES, at_port};
pub use hosts::{CLIENT_HOSTS, GOOD_HOSTS, HOSTILE_HOST, NODES_MAX, START_S};
pub use http::Interface;
pub use lasting::{LastingFault, LastingKind};
pub(crate) use lasting::{PROBE_PARTITIONS, PROBE_PATTERN};
pub use mqtt::MqttKnobs;
pub use node::NodeKnobs;
pub use operator::OperatorTask;
pub use rehearsal::{Event, REBOOT_MS, RehearsalPlan, Setup};
pub use routine::Procedure;
pub use scenario::{Scenario, ScenarioKind};
pub use settings::Settings;
pub use store::StoreKnobs;
pub use tokens::TokenKnobs;
pub use transports::{TlsKnobs, TransportKind};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Plan {
    /// Seed of all random numbers drawn during the run.
    pub seed: u64,
    pub network: Network,
    /// The settings of the nodes. If the plan has `settings`, these only inform the oracles.
    pub node: NodeKnobs,
    /// The configuration file of the nodes, in production plans and rehearsals.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings: Option<Settings>,
    /// Probabilities of faults in the kernel model, by name, in 1/65,536.
    pub kernel: Vec<(String, u16)>,
    pub host: HostKnobs,
    pub workload: Workload,
    pub hostile: Vec<HostilePlan>,
    /// Ordered by time.
    pub faults: Vec<(u64, FaultEvent)>,
    /// When those faults end.
    pub heal_at_ms: u64,
    /// Faults and commands of the availability phase, which follows. Without any, recovery follows.
    pub lasting: Vec<LastingFault>,

    pub cluster: ClusterPlan,
    pub scenario: Option<Scenario>,
    /// Whether last values, history and a group are checked beside the workload.
    pub has_journal: bool,
    /// Whether the users of a room with subscription tokens and presence run beside the workload.
    #[serde(default)]
    pub has_rooms: bool,
    /// Whether MQTT clients run beside the workload.
    #[serde(default)]
    pub has_devices: bool,
    /// At the end, all clients vanish, and the run goes on until the nodes have freed what they kept for
    /// them.
    #[serde(default)]
    pub has_departure: bool,
    /// The operator of a cluster changes the limits of its classes on disk while a node is down, unless a
    /// fault changes classes.
    #[serde(default)]
    pub may_vary_retention: bool,
    /// The operator of a standalone node changes the classes in its file, so that the next start applies
    /// them.
    #[serde(default)]
    pub edits_classes: bool,
    /// The size of the crowd of idle devices among them.
    #[serde(default)]
    pub idle_devices: usize,
    /// The nodes have the settings of [`aged`], and clients fill their budgets before the first fault.
    #[serde(default)]
    pub is_aged: bool,
    /// What an operator does at the admin servers meanwhile.
    #[serde(default)]
    pub operator: Vec<OperatorTask>,
    /// What an operator does with the nodes after the other faults. A plan has either these or lasting
    /// faults.
    #[serde(default)]
    pub routine: Vec<Procedure>,
    /// The event that takes the place of all other faults.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rehearsal: Option<RehearsalPlan>,
}

/// How a plan is judged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PlanKind {
    /// The settings that users run, under faults that the guarantees promise to survive. Nothing may be lost,
    /// and the published times apply.
    Production,
    /// Tiny limits and all faults. A loss has to be an allowed anomaly, and after the faults each backlog has
    /// to keep shrinking.
    Stress,
    /// One event with the settings of an operator. A loss or a pause is a result, and not a failure.
    Rehearsal,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Network {
    /// Length of a simulation step.
    pub tick_ms: u64,
    pub latency_ms_min: u64,
    pub latency_ms_max: u64,
    /// Segments that a connection holds in each direction.
    pub tcp_capacity: usize,
    /// Time until an attempt to connect fails.
    pub refusal_ms: u64,
}

/// Environment of the node's event loops.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostKnobs {
    /// Receive buffer of a socket.
    pub rx_bytes: usize,
    /// Send buffer of a socket.
    pub tx_bytes: usize,
    pub backlog: usize,
    /// Sockets per shard.
    pub descriptors: usize,
    /// Most bytes moved at once between a socket and the network.
    pub relay_bytes: usize,
    /// Probability, per turn in 1/1000, that the thread loses the processor for a millisecond.
    pub nap_permille: u64,
    /// Shard whose thread is often scheduled late while faults are active.
    pub slow_shard: Option<usize>,
    /// Most that it is late.
    pub slow_ms: u64,
    /// Probability that the disk of an incarnation fails, in percent. Its process exits then.
    pub disk_fails_percent: u64,
    /// Monotonic clock at the start.
    pub clock_base_us: u64,
    /// Rate of the monotonic clock, in millionths.
    pub clock_rate_ppm: u64,
    /// Most bytes moved at once on a link.
    pub link_bytes: usize,
}

impl HostKnobs {
    /// The node's clock at a simulated time.
    #[must_use]
    pub fn clock(&self, time_us: u64) -> Time {
        let shown = u128::from(time_us) * u128::from(self.clock_rate_ppm) / 1_000_000;
        Time(self.clock_base_us + shown as u64)
    }
}

/// Well-behaved clients, on [`GOOD_HOSTS`] hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workload {
    pub topics: Vec<String>,
    pub publishers: Vec<PublisherPlan>,
    pub subscribers: Vec<SubscriberPlan>,
    /// Share of the clients' reads and writes that are cut short, in percent.
    pub short_percent: u64,
    /// What the clients of HTTP and MQTT add to their time-outs, as their users would in a slow cluster.
    pub extra_patience_ms: u64,
}

impl Workload {
    /// The settings of all publishers, and then of all subscribers.
    pub fn clients_mut(&mut self) -> impl Iterator<Item = &mut ClientKnobs> {
        let subscribers = self.subscribers.iter_mut().map(|subscriber| &mut subscriber.client);
        self.publishers.iter_mut().map(|publisher| &mut publisher.client).chain(subscribers)
    }

    /// The topic or filter of a subscription; empty for the system subscription.
    #[must_use]
    pub fn name_of(&self, target: &Target) -> String {
        match target {
            Target::Topic(topic) => self.topics[*topic].clone(),
            Target::Filter(filter) => filter.clone(),
            Target::System => String::new(),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublisherPlan {
    /// Index of the client host.
    pub host: usize,
    /// Indexes of topics.
    pub topics: Vec<usize>,
    /// Average pause between bursts.
    pub pause_ms: u64,
    /// Most messages of a burst.
    pub burst: u64,
    /// Longest body.
    pub body_bytes: usize,
    /// Share of messages with about the size of a frame or more, in percent. They are not limited by
    /// `body_bytes`.
    #[serde(default)]
    pub large_percent: u64,
    /// Share of publishes with several keys, in percent, where the topics permit it.
    pub many_percent: u64,
    /// Share of publishes with a time to live, in percent.
    pub ttl_percent: u64,
    /// Longest time to live.
    pub ttl_ms: u64,
    pub client: ClientKnobs,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubscriberPlan {
    /// Index of the client host.
    pub host: usize,
    pub subscriptions: Vec<SubscriptionPlan>,
    /// Cursors are kept in the client's own store.
    pub stored: bool,
    /// Delay of the first start.
    pub start_ms: u64,
    /// It starts only when the publishers have stopped, and so reads what the nodes have kept.
    #[serde(default)]
    pub starts_at_end: bool,
    /// Longest time to handle a message.
    pub handle_ms: u64,
    pub client: ClientKnobs,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubscriptionPlan {
    pub target: Target,
    /// Start of the first process; later ones resume.
    pub start: StartPlan,
    /// The application acknowledges messages itself, in any order, and rejects some first.
    pub manual_acks: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Target {
    /// Index of a topic.
    Topic(usize),
    /// All matching topics of broadcast classes.
    Filter(String),
    /// Messages that every session receives.
    System,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StartPlan {
    New,
    Last,
    First,
}

/// Settings of the client library.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientKnobs {
    /// Index of the node that it tries first.
    pub server: usize,
    pub interface: Interface,
    pub transport: TransportKind,
    pub window_bytes: u32,
    pub window_unit_log2: u8,
    pub compact: bool,
    pub backoff_ms_min: u64,
    pub backoff_ms_max: u64,
    /// Limit for connecting, and for the handshake.
    pub connect_timeout_ms: u64,
    /// `None`: a publish waits for its result for ever, so that a lost answer shows.
    pub publish_deadline_ms: Option<u64>,
    pub publish_in_flight_max: usize,
    pub publish_queue_messages_max: usize,
    pub receipts: bool,
}

impl Plan {
    #[must_use]
    pub const fn kind(&self) -> PlanKind {
        match (&self.rehearsal, &self.settings) {
            (Some(_), _) => PlanKind::Rehearsal,
            (None, Some(_)) => PlanKind::Production,
            (None, None) => PlanKind::Stress,
        }
    }

    /// Probability of a fault in the kernel model, in 1/65,536.
    #[must_use]
    pub fn kernel_chance(&self, fault: Fault) -> u16 {
        let name = format!("{fault:?}");
        self.kernel.iter().find(|(known, _)| *known == name).map_or(0, |(_, chance)| *chance)
    }

    /// Index of the topic's class.
    #[must_use]
    pub fn class_of(&self, topic: usize) -> usize {
        class_of(&self.node.classes, &self.workload.topics[topic])
    }

    #[must_use]
    pub fn class(&self, topic: usize) -> &ClassPlan {
        &self.node.classes[self.class_of(topic)]
    }

    /// Whether a subscription to `target` receives the messages of a topic.
    #[must_use]
    pub fn wants(&self, target: &Target, topic: usize) -> bool {
        match target {
            Target::Topic(own) => *own == topic,
            Target::Filter(filter) => matches(filter, &self.workload.topics[topic]),
            Target::System => self.class(topic).on_connect,
        }
    }

    /// Indexes of all topics that a subscription to `target` receives.
    #[must_use]
    pub fn wanted(&self, target: &Target) -> Vec<usize> {
        (0..self.workload.topics.len()).filter(|topic| self.wants(target, *topic)).collect()
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostilePlan {
    pub start_ms: u64,
    pub kind: HostileKind,
    pub seed: u64,
}

/// Kinds of hostile clients. The names are part of the trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum HostileKind {
    /// Sends random bytes.
    RandomBytes,
    /// Sends an incomplete frame and stays silent.
    Truncated,
    /// Sends an HTTP request.
    WrongMagic,
    /// Sends a frame with another protocol version.
    FutureVersion,
    /// Sends nothing.
    Silence,
    /// Completes the handshake, then sends garbage or invalid frames.
    GarbageAfterHello,
    /// Publishes, closes its half at once, and waits for the answer.
    HalfClose,
    /// Subscribes and never reads.
    NeverReads,
    /// Follows the protocol; its window starts at zero and grows.
    TinyWindow,
    /// Follows the protocol with a window of zero.
    ZeroWindow,
    /// Subscribes, reads, and never sends again.
    Mute,
    /// Subscribes, sends heartbeats, and never acknowledges.
    NeverAcks,
    /// Subscribes and unsubscribes repeatedly.
    Churn,
    /// Sends thousands of small frames at once.
    FrameFlood,
    /// Subscribes to many filters that match all its messages.
    FilterFlood,
    /// Has many connections, or uses another port.
    Crowd(Crowd),
    /// Takes as much as it can of one resource, with many connections.
    Flood(Flood),
    /// Damaged handshakes or frames of TLS and WebSocket.
    BrokenTransport,
    /// Uses a token beyond its rights, its expiry or its revocation.
    TokenAbuse,
    /// The same with requests to the HTTP API.
    HttpTokenAbuse,
    /// Breaks the rules of MQTT, or exceeds its rights and limits.
    Mqtt,
    /// The same for the protocol of Centrifugo's SDKs.
    Centrifuge,
}

/// Attacks with many connections, or on another port than that of clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Crowd {
    /// Many connections that send half of a publish.
    HalfFrames,
    /// Many connections that send nothing.
    Sockets,
    /// Many connections to the admin server that send half of a request.
    AdminSilence,
    /// Fills the memory for messages.
    HistoryFlood,
    /// Publishes under many producer ids.
    Producers,
    /// Claims to be a node of the cluster.
    ForgedLink,
}

impl Crowd {
    pub const ALL: &[Self] = &[
        Self::HalfFrames,
        Self::Sockets,
        Self::AdminSilence,
        Self::HistoryFlood,
        Self::Producers,
        Self::ForgedLink,
    ];
}

/// What the hostile user floods a node with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Flood {
    Publishes,
    /// Filters with many segments.
    Filters,
    /// New topics, half of them with a subscriber.
    Topics,
    Groups,
    SilentConnections,
    /// Event streams that it never reads.
    UnreadStreams,
    /// HTTP requests that announce a long body and send only its beginning.
    HeldBodies,
    /// Messages with many keys, which the node copies into many inboxes.
    Inboxes,
    /// Persistent MQTT sessions with new client ids and delayed wills, to which it never returns.
    Sessions,
    /// Subscriptions to all that it has stored, from the beginning.
    Histories,
    /// Messages that do not fit into a frame, each for many inboxes.
    LargeMessages,
    /// Shared subscriptions with new names, each of which ends at once.
    SharedSubscriptions,
    /// Subscriptions and requests for history in the protocol of Centrifugo's SDKs, whose replies it never
    /// reads.
    CentrifugeCommands,
}

impl Flood {
    pub const ALL: &[Self] = &[
        Self::Publishes,
        Self::Filters,
        Self::Topics,
        Self::Groups,
        Self::SilentConnections,
        Self::UnreadStreams,
        Self::HeldBodies,
        Self::Inboxes,
        Self::Sessions,
        Self::Histories,
        Self::LargeMessages,
        Self::SharedSubscriptions,
        Self::CentrifugeCommands,
    ];

    /// Those that aim at the disk. In plans with tokens, the hostile user has several subjects for them.
    pub(crate) const OF_DISK: &[Self] = &[Self::Inboxes, Self::Sessions, Self::Histories];
}

/// A budget for users that floods exhaust.
pub(crate) const USERS_BYTES_SCARCE: usize = 400_000;

/// How long a [`Flood`] lasts.
pub(crate) const FLOOD_MS: u64 = 3_000;

impl HostileKind {
    /// Those with one connection to the port of clients.
    pub const ALL: &[Self] = &[
        Self::RandomBytes,
        Self::Truncated,
        Self::WrongMagic,
        Self::FutureVersion,
        Self::Silence,
        Self::GarbageAfterHello,
        Self::HalfClose,
        Self::NeverReads,
        Self::TinyWindow,
        Self::ZeroWindow,
        Self::Mute,
        Self::NeverAcks,
        Self::Churn,
        Self::FrameFlood,
        Self::FilterFlood,
    ];
}

/// No fault of a cluster is planned earlier. If it takes longer to form, all faults are postponed.
pub(crate) const QUIET_MS: u64 = 3_000;
