//! History of a run: everything that clients did and observed, in order, and the [`Facts`] of what has
//! happened to the machines. The oracles look at nothing else.
//!
//! A subscription outlives the process of its client: the next process resumes it after the last position
//! that the application had received.
//!
//! The `Debug` form of each entry goes into the trace hash: renaming a variant or field changes the hash of
//! every run.

mod bodies;
mod centrifuge;
mod class_changes;
mod devices;
mod facts;
mod splits;

pub use bodies::{body, publish_of};
pub use centrifuge::{ChannelEvent, Received};
pub use devices::{DeviceEvent, DeviceMessage, MessageKind};
pub use facts::{Fact, Facts, Period};
pub use splits::{Parent, Split, Splits};

use crate::plan::{StartPlan, Target};
use crate::trace::{ExternalTrace, Trace};
use multibeam_wire::mqtt::Qos;
use multibeam_wire::{GapReason, Position};
use std::cell::{Cell, Ref, RefCell};
use std::collections::BTreeMap;

/// The record of one run. It is kept outside the simulated network, and all hosts write to it.
#[derive(Debug)]
pub struct History {
    entries: RefCell<Vec<Entry>>,
    pub facts: Facts,
    pub splits: RefCell<Splits>,
    /// The violations that have been found so far.
    pub failures: RefCell<Vec<Failure>>,
    pub trace: RefCell<Trace>,
    pub external_trace: ExternalTrace,
    /// The simulated time at which the present step began.
    pub step_us: Cell<u64>,
    /// The duration of a step.
    tick_us: u64,
}

impl History {
    /// With `keep_trace`, the trace keeps its lines and not only their hash.
    #[must_use]
    pub fn new(tick_ms: u64, keep_trace: bool) -> Self {
        Self {
            entries: RefCell::default(),
            facts: Facts::default(),
            splits: RefCell::default(),
            failures: RefCell::default(),
            trace: RefCell::new(Trace::new(keep_trace)),
            external_trace: ExternalTrace::default(),
            step_us: Cell::new(0),
            tick_us: tick_ms * 1000,
        }
    }

    /// The present simulated time, on a host or between two steps.
    #[must_use]
    pub fn time_us(&self) -> u64 {
        if !turmoil::in_simulation() {
            return self.step_us.get();
        }
        turmoil::sim_elapsed().map_or(self.step_us.get(), |elapsed| elapsed.as_micros() as u64)
    }

    #[must_use]
    pub fn entries(&self) -> Ref<'_, Vec<Entry>> {
        self.entries.borrow()
    }

    /// Adds an event to the history and to the trace.
    pub fn record(&self, what: What) {
        let time_us = self.time_us();
        self.trace.borrow_mut().text(time_us, &format!("{what:?}"));
        self.entries.borrow_mut().push(Entry { time_us, what });
    }

    /// Records a fact that holds during the present step. The hosts take each step one after the other, so
    /// their times within it say nothing about what came first.
    pub fn note(&self, fact: Fact) {
        let step_us = self.step_us.get();
        self.facts.record(fact, Period::new(step_us, step_us + self.tick_us));
    }
}

/// Positions by partition.
pub type Places = BTreeMap<u32, Position>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PublishId {
    /// Index of the publisher.
    pub publisher: usize,
    /// Number of the publisher's process; each has its own producer id.
    pub process: usize,
    /// From 1, in the order of the calls.
    pub number: u64,
}

/// Result of a publish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    Stored,
    NotStored,
    /// The client can't know whether it is stored.
    Unknown,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum What {
    /// A client called publish.
    Invoke {
        publish: PublishId,
        /// Indexes of the topics; several for a publish with keys.
        topics: Vec<usize>,
        ttl_ms: Option<u64>,
        /// Length of the body.
        bytes: usize,
    },
    /// The publish has its result.
    Ended {
        publish: PublishId,
        end: End,
        /// Partition and position for each topic; empty if the client asked for no
        /// receipts, or if a message is not stored.
        receipts: Vec<(u32, Position)>,
    },
    /// A client process asked for a subscription.
    Subscribe {
        subscription: usize,
        target: Target,
        /// Positions to resume after; `None` for a new subscription.
        after: Option<Places>,
        /// Where a new subscription begins.
        start: StartPlan,
    },
    /// The node accepted the subscription.
    Subscribed {
        subscription: usize,
        /// Messages begin after these positions.
        from: Places,
        /// The messages up to here were stored before the subscription began.
        head: Places,
    },
    /// A filter has no further message up to a position.
    Progress {
        subscription: usize,
        partition: u32,
        to: Position,
    },
    /// The application received a message.
    Delivered {
        subscription: usize,
        /// Index of the topic; `None` if it is not in the plan.
        topic: Option<usize>,
        partition: u32,
        position: Position,
        /// `None` if no publisher of the plan sent this body.
        publish: Option<PublishId>,
    },
    /// The application received a gap.
    Gap {
        subscription: usize,
        partition: u32,
        /// Last position before the gap.
        from: Position,
        /// Last position in the gap.
        to: Position,
        /// `None` if the node sent no gap and the client noticed the missing messages.
        reason: Option<GapReason>,
    },
    /// The node sent a message that has a time to live.
    Sent {
        publish: PublishId,
        /// Earliest time at which it can have been sent.
        after_us: u64,
    },
    /// The subscription ended; another one replaces it.
    Over {
        subscription: usize,
    },
    /// The node rejected the subscription.
    Refused {
        subscription: usize,
        error: String,
    },
    /// A protocol error between a well-behaved client and the node, reported by either.
    Blamed {
        /// Index of the client.
        client: usize,
        error: String,
    },
    /// A client host was killed.
    Killed {
        host: usize,
    },
    HostileEnd(HostileEnd),
    Mqtt(MqttEvent),
    /// A subscriber with one of Centrifugo's SDKs has observed something in the topic with this index.
    Channel {
        subscription: usize,
        topic: usize,
        event: ChannelEvent,
    },
    /// Something has happened to the persistent session of an MQTT client.
    Session {
        client_id: String,
        event: SessionEvent,
    },
    Device(DeviceEvent),
    /// A stream has delivered a message although its token had certainly expired at that time.
    DeliveredAfterExpiry {
        publish: PublishId,
        expired_us: u64,
    },
    /// All faults have ended.
    Healed,
}

/// What only MQTT clients do and observe. Their publishes are recorded like all others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MqttEvent {
    /// A publisher has no earlier session, and has given up the publishes of that.
    NewSession { publisher: usize },
    /// A publish has the flag RETAIN.
    Retained { publish: PublishId },
    /// A publish is sent again on a new connection.
    Repeated { publish: PublishId },
    /// The subscriber has no earlier session, and begins to subscribe. `session` is the partition of its
    /// session.
    Subscribe { subscription: usize, session: u32 },
    /// It has got the first SUBACK in this session.
    Subscribed { subscription: usize },
    /// The application received a message. `connection` counts the connections of its client.
    Received {
        subscription: usize,
        connection: u64,
        topic: usize,
        publish: PublishId,
        qos: Qos,
        is_retained: bool,
    },
    /// The application received a message on `$gap`.
    Gap { subscription: usize, partition: u32, from: Position, to: Position, reason: GapReason },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionEvent {
    /// A CONNACK says that the client had no session. The client began this attempt to connect at
    /// `attempt_us`.
    Began { partition: u32, attempt_us: u64 },
    /// A node has answered a packet after that CONNACK, so it has stored the session.
    Confirmed,
}

/// Result of a hostile connection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostileEnd {
    /// Index and kind of the client.
    pub label: String,
    /// Index of the node, and when the client began to connect to it.
    pub node: usize,
    pub began_us: u64,
    /// Complete frames received, including BYE.
    pub frames: u64,
    /// Close codes received.
    pub byes: Vec<u16>,
    /// Error in the bytes received from the node.
    pub broken: Option<String>,
    /// Bytes of an incomplete last frame.
    pub rest: usize,
    /// The node closed or reset the connection.
    pub closed: bool,
    /// The client closed first or did not read, so nothing is expected.
    pub allowed: bool,
    /// The node could send no frames, since the transport was not open or not valid.
    pub is_unframed: bool,
    /// A request got no answer.
    pub unanswered: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub time_us: u64,
    pub what: What,
}

/// A violated guarantee.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Failure {
    pub oracle: String,
    pub detail: String,
}

impl Failure {
    #[must_use]
    pub fn new(oracle: &str, detail: impl Into<String>) -> Self {
        Self { oracle: oracle.to_owned(), detail: detail.into() }
    }
}
