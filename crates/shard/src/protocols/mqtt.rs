//! [`Mqtt`]: MQTT 3.1.1 and 5.0, as one user of the [`Broker`] interface. `docs/internals/architecture.md`
//! explains the design.
//!
//! | module | what it does |
//! | --- | --- |
//! | `connection` | the state of one connection: its deadlines, and what its input waits for |
//! | `replies` | the packets that answer those of the client, in their order |
//! | `ownership` | the claim of a connection on the owned value of its session, and when that is saved |
//! | `session` | what outlives a connection: subscriptions with their cursors, and packets in flight |
//! | `store` | the stored sessions that this shard owns, and their wills |
//! | `will_mark` | cancels a delayed will if its client is back under another client id |
//! | `client_ids` | gives each client id to one connection, for sessions without an owned value |
//! | `session_event` | what these two tell a connection |
//! | `input` | decodes packets, and handles publishes and acknowledgements |
//! | `connect` | CONNECT: admission, the claim of the session, and its restore |
//! | `subscribe` | SUBSCRIBE and UNSUBSCRIBE |
//! | `shared` | begins and ends the groups of shared subscriptions |
//! | `output` | writes replies, and the packet that ends a connection |
//! | `deliveries` | writes messages and gaps, and gives them packet ids |
//! | `counters` | sends the statistics of the node under `$SYS/broker` |
//! | `message` | maps the properties of MQTT 5.0 to headers and back |
//! | `reasons` | maps close codes and error codes to reason codes |
//!
//! A connection always has a transport, so its output counts as sent once it is staged. CONNECT and SUBSCRIBE
//! take several steps. Such a packet stays in the input, and is handled again after each wait, so later
//! packets always see its effect.
//!
//! A function that returns [`Halted`] has paused or closed the connection, so its caller has to stop handling
//! the packet.

mod client_ids;
mod connect;
mod connection;
mod counters;
mod deliveries;
mod input;
mod large_packets;
mod message;
mod output;
mod ownership;
mod reasons;
mod replies;
mod session;
mod session_event;
mod shared;
mod store;
mod subscribe;
mod will_mark;

pub use ownership::SESSION_SAVE_DELAY;
pub use store::session_topic;
pub(crate) use store::{list_session, session_cursors};

use crate::driver::protocol::{Protocol, ProtocolState, Received};
use client_ids::ClientIds;
use connection::{ChargeChange, Connection, Wait};
use multibeam_broker::clients::requests::Answer;
use multibeam_broker::clients::{Abilities, ClientView, Stall};
use multibeam_broker::collections::columns::Column;
use multibeam_broker::interface::{Broker, Halted};
use multibeam_broker::numbers::RequestNumber;
use multibeam_broker::services::topics::ServiceTopics;
use multibeam_broker::stats::{NodeCounters, Stat};
use multibeam_broker::subscription::merge::Merge;
use multibeam_broker::subscription::outgoing::Departure;
use multibeam_broker::turn::wake::Wake;
use multibeam_broker::turn::{Turn, work};
use multibeam_model::ids::ClientSlot;
use multibeam_model::routes::Routes;
use multibeam_model::{ConnectionId, Time};
use multibeam_wire::mqtt::{Violation, connect_version, is_first_byte, reason};
use multibeam_wire::{CloseClass, CloseCode, ErrorCode};
use session_event::SessionEvent;
use shared::{Holds, Restarts};
use smol_str::SmolStr;
use std::ops::Index;
use std::sync::Arc;
use std::time::Duration;
use store::{SessionStore, WILL_GRACE};
use tracing::debug;

/// Deliveries at QoS 0 that may follow an unacknowledged one. With more, their numbers would wrap around.
const UNACKNOWLEDGED_MAX: i32 = 1 << 30;

/// The state that [`Mqtt`] works on. Indexing by the slot of a client gives its connection.
#[derive(Debug)]
pub(crate) struct MqttState {
    connections: Column<Box<Connection>>,
    store: SessionStore,
    client_ids: ClientIds,
    restarts: Restarts,
    holds: Holds,
    /// `None` until the node has had an MQTT client.
    counters: Option<Arc<NodeCounters>>,
    /// The clients that have connected in this turn, with the time for which each may be silent.
    keep_alive_requests: Vec<(ConnectionId, Duration)>,
    buffers: Buffers,
    merge: Merge,
}

/// Memory that is reused for the messages of all connections.
#[derive(Debug, Default)]
struct Buffers {
    topic: String,
    /// Headers or properties.
    metadata: Vec<u8>,
}

/// The MQTT connections of a shard. Its functions panic if the connection is gone.
pub(crate) struct Mqtt<'a> {
    pub(crate) state: &'a mut MqttState,
    pub(crate) broker: Broker<'a>,
}

impl Index<ClientSlot> for MqttState {
    type Output = Connection;

    #[track_caller]
    fn index(&self, slot: ClientSlot) -> &Connection {
        &self.connections[slot]
    }
}

impl MqttState {
    pub(crate) fn poll_keep_alive_request(&mut self) -> Option<(ConnectionId, Duration)> {
        self.keep_alive_requests.pop()
    }

    /// The client id of a connection for the log, if it speaks MQTT and has one.
    pub(crate) fn name_of(&self, id: ConnectionId) -> Option<SmolStr> {
        self.connections.at(id.slot).map(|connection| connection.name.clone()).filter(|name| !name.is_empty())
    }

    pub(crate) fn set_counters(&mut self, counters: Arc<NodeCounters>) {
        self.counters = Some(counters);
    }

    /// When [`Mqtt::advance`] has something to do, apart from the events in its mailboxes. `has_displaced`
    /// says whether [`Broker::poll_displaced`] has a result.
    pub(crate) fn wake(&self, has_displaced: bool, turn: &Turn) -> Wake {
        Wake::earliest([
            self.store.wake(turn),
            self.client_ids.wake(turn),
            // While the evictions have no capacity, a displaced holder has to wait, and waking for it would
            // spin.
            Wake::now_if(has_displaced && self.client_ids.may_evict()),
            self.restarts.wake(),
            self.holds.wake(turn),
        ])
    }

    /// The routes are about to change from `before` to `after`.
    pub(crate) fn handle_routes(&mut self, before: &Routes, after: &Routes, now: Time) {
        if before.epoch != after.epoch {
            self.store.handle_routes(before, after, now);
            self.client_ids.handle_routes(before, after);
            self.holds.handle_routes(before, after, now);
        }
    }

    /// Whether a CONNECT or SUBSCRIBE is in progress. It may wait for any node, and has a deadline.
    pub(crate) fn has_setup(&self) -> bool {
        self.connections.iter().any(|(_, connection)| connection.setup.is_some())
    }
}

impl ProtocolState for MqttState {
    type Connection = Connection;

    fn new(topics: &mut ServiceTopics) -> Self {
        Self {
            connections: Column::default(),
            store: SessionStore::new(topics),
            client_ids: ClientIds::new(topics),
            restarts: Restarts::new(topics),
            holds: Holds::new(topics),
            counters: None,
            keep_alive_requests: Vec::new(),
            buffers: Buffers::default(),
            merge: Merge::default(),
        }
    }

    fn recognises(first: &[u8]) -> bool {
        first.first().copied().is_some_and(is_first_byte)
    }

    #[inline]
    fn get(&self, slot: ClientSlot) -> Option<&Connection> {
        self.connections.at(slot).map(Box::as_ref)
    }

    fn slots(&self) -> impl Iterator<Item = ClientSlot> {
        self.connections.iter().map(|(slot, _)| slot)
    }

    fn release_memory(&mut self) {
        self.buffers = Buffers::default();
        self.merge = Merge::default();
    }

    fn invariants(&self) {
        self.connections.iter().for_each(|(_, connection)| connection.session.invariants());
        self.store.invariants();
        self.client_ids.invariants();
        self.restarts.invariants();
        self.holds.invariants();
    }
}

impl Mqtt<'_> {
    #[track_caller]
    fn connection(&mut self, id: ConnectionId) -> &mut Connection {
        &mut self.state.connections[id.slot]
    }

    #[track_caller]
    fn client(&self, id: ConnectionId) -> ClientView<'_> {
        self.broker.client(id)
    }

    /// Closes a connection with a reason code, and tells the log why.
    ///
    /// `code` is the broker's close code, and `reason` is the reason code of MQTT for the client.
    #[cold]
    fn fail(&mut self, id: ConnectionId, code: CloseCode, reason: u8, detail: String) -> Halted {
        // The first cause of a close is the one that the client is told.
        if self.client(id).close_code().is_none() {
            debug!(client = ?id, ?code, reason, %detail, "closing an mqtt connection");
            self.connection(id).close_reason = Some(reason);
            self.broker.close_and_report(id, code, detail);
        }
        Halted
    }

    /// Closes a connection because its client has broken the protocol.
    fn reject(&mut self, id: ConnectionId, violation: Violation) -> Halted {
        self.fail(id, CloseCode::BadMqtt, violation.reason, violation.to_string())
    }

    /// Closes a connection because `what` has failed.
    fn fail_request(&mut self, id: ConnectionId, what: &str, code: ErrorCode) -> Halted {
        let detail = format!("{what} failed with {}: {}", code.label(), code.sentence());
        self.fail(id, CloseCode::RequestFailed, reasons::of_failure(code), detail)
    }

    /// Pauses the input until `wait` is over, unless it is over already. The packet at the start of the input
    /// is then handled again.
    ///
    /// It first handles the queued answers, which may end the wait, or close the connection.
    fn wait(&mut self, id: ConnectionId, wait: Wait) -> Result<(), Halted> {
        self.handle_answers(id);
        let client = self.broker.client(id);
        let connection = &mut self.state.connections[id.slot];
        if !client.accepts_input() {
            Err(Halted)
        } else if connection.is_over(wait, client) {
            Ok(())
        } else {
            connection.wait = wait;
            Err(self.broker.pause(id))
        }
    }

    /// Resumes the input of a connection whose wait is over.
    fn resume_if_possible(&mut self, id: ConnectionId) {
        let connection = &self.state.connections[id.slot];
        let client = self.broker.client(id);
        if client.stalled() == Some(Stall::Protocol) && connection.is_over(connection.wait, client) {
            self.broker.resume(id);
        }
    }

    /// Passes on what has changed: acknowledgements, the state that has to be saved, and the memory in use.
    ///
    /// This may close the connection, if its user has no memory for it or if it never acknowledges a packet.
    fn settle(&mut self, id: ConnectionId, now: Time) {
        self.pass_on_acknowledgements(id, now);
        self.begin_save_if_due(id, now);
        let ChargeChange { released, charged } = self.connection(id).update_charge();
        if released != charged {
            self.broker.charge_buffers(id, released, charged);
        }
    }

    /// MQTT acknowledges single packets in any order, while the broker counts deliveries in order. So the
    /// broker is told of those before the first unacknowledged packet. A delivery at QoS 0 counts as
    /// acknowledged.
    ///
    /// It closes a connection whose oldest unacknowledged packet is [`UNACKNOWLEDGED_MAX`] deliveries behind.
    fn pass_on_acknowledgements(&mut self, id: ConnectionId, now: Time) {
        let in_flight = &self.state.connections[id.slot].session.in_flight;
        let client = self.broker.client(id);
        let acknowledged = in_flight.acknowledged_up_to().unwrap_or(client.sent());
        let count = client.acked().distance(acknowledged);
        let is_far_behind = acknowledged.distance(client.sent()) > UNACKNOWLEDGED_MAX;
        if count > 0 {
            // MQTT limits the packets in flight, and grants no window in bytes.
            let window_bytes = 0;
            self.broker.acknowledge(id, count.cast_unsigned(), window_bytes, now);
        }
        if is_far_behind {
            debug!(client = ?id, "closing an mqtt connection that never acknowledges its oldest packet");
            self.broker.close(id, CloseCode::AckTimeout);
        }
    }

    /// Passes the state of the session to the store if a save is due. [`SessionEvent::Saved`] reports the
    /// result.
    fn begin_save_if_due(&mut self, id: ConnectionId, now: Time) {
        let connection = &mut self.state.connections[id.slot];
        // This counts a save against the rate of the user, and returns when the save may begin.
        let schedule = || self.broker.schedule_save(id, now);
        if let Some(save) = connection.ownership.poll_save(now, schedule) {
            let state = connection.session.encode();
            self.broker.turn().work += work::FRAME + work::of_parsed(state.len());
            self.state.store.save(save, state);
        }
    }

    /// Takes the broker's answers to the subscribes and publishes of a connection. A refusal may close the
    /// connection.
    fn handle_answers(&mut self, id: ConnectionId) {
        let now = self.broker.turn().now;
        let mut has_started = false;
        // An answer counts as sent once it is taken, so its request is done then.
        while let Some(answer) = self.broker.outgoing(id, now).take_answer() {
            match answer {
                Answer::Refused { request, code, .. } => self.handle_refusal(id, request, code),
                Answer::Unsubscribed { subscription, code } => {
                    self.handle_lost_subscription(id, subscription, code)
                }
                // An answer without a request means that a partition which was out of reach has started. The
                // session has no cursor there yet.
                Answer::Subscribed { request, .. } => has_started |= request.is_none(),
                // The CONNACK is queued by the CONNECT itself, and the other answers have no packet in MQTT.
                Answer::Connected { .. }
                | Answer::Authorized
                | Answer::SubscriptionAuthorized { .. }
                | Answer::Results { .. } => {}
            }
        }
        if has_started {
            self.track_cursors(id, now);
        }
        // A publish that has failed and closed the connection must not count as done, because its
        // acknowledgement would claim that it is stored.
        if self.client(id).close_code().is_none() {
            let client = self.broker.client(id);
            self.state.connections[id.slot].finish_publishes(|request| client.is_done(request));
        }
        // This frees what the finished requests have held, and resumes a client that had too many of them.
        self.broker.end_output(id, now);
    }

    /// A refusal only names its request, which is a publish unless a subscription has made it.
    fn handle_refusal(&mut self, id: ConnectionId, request: RequestNumber, code: ErrorCode) {
        let session = &self.state.connections[id.slot].session;
        self.broker.turn().work += work::of_subscribers(session.subscriptions.len());
        match session.subscriptions.iter().find_map(|subscription| subscription.source_of(request)) {
            Some(source) => self.handle_lost_subscription(id, source, code),
            None => self.handle_refused_publish(id, request, code),
        }
    }

    /// Lets the sessions take the steps that are due, and passes their events to the connections.
    pub(crate) fn advance(&mut self) {
        let MqttState { store, client_ids, .. } = self.state;
        // In the partitions that this shard leads, these holders have lost their client ids to later
        // connections, and have to be told so.
        while client_ids.may_evict()
            && let Some(displaced) = self.broker.poll_displaced()
        {
            client_ids.evict(displaced);
        }
        let mut context = self.broker.service_context();
        store.advance(&mut context);
        client_ids.advance(context.topics, context.turn, |slot| context.users.key_of(slot));
        while let Some(charge) = self.state.store.poll_ended_charge() {
            self.broker.release_charge(charge);
        }
        while let Some((id, session_event)) =
            self.state.store.poll_event().or_else(|| self.state.client_ids.poll_event())
        {
            if self.touch_if_open(id) {
                self.handle_event(id, session_event);
            } else {
                // The event may contain the state of the session, which does not belong in the log.
                debug!(client = ?id, "ignoring news for an mqtt connection that has ended");
            }
        }
        self.advance_shared();
    }

    /// Lets the event loop check a connection that is about to get an event. Returns false if it has gone or
    /// is ending.
    fn touch_if_open(&mut self, id: ConnectionId) -> bool {
        let is_open = self.broker.find_client(id).is_some_and(ClientView::accepts_input);
        if is_open {
            self.broker.turn().work += work::FRAME;
            self.broker.touch(id);
        }
        is_open
    }

    /// Applies what the store or the client ids report about the session of an open connection. The
    /// connection is closed if it has lost its session, or if that cannot be stored.
    fn handle_event(&mut self, id: ConnectionId, session_event: SessionEvent) {
        match session_event {
            SessionEvent::Discarded(state) => self.handle_discarded(id, &state),
            SessionEvent::Claimed { first_claim, resumes, resumed } => {
                self.handle_claimed(id, first_claim, resumes, resumed)
            }
            SessionEvent::NeedsRecord => self.handle_needs_record(id),
            SessionEvent::Saved(version) => self.connection(id).handle_saved(version),
            SessionEvent::Refused(code) => _ = self.fail_request(id, "storing the session", code),
            SessionEvent::Lost => {
                let detail = "the session was closed while this node was out of reach, \
                              or another connection has it now";
                self.fail(id, CloseCode::RequestFailed, reason::UNSPECIFIED_ERROR, detail.to_owned());
            }
            SessionEvent::TakenOver => {
                self.broker.turn().stats.add(Stat::MqttTakeovers, 1);
                let code = CloseCode::TakenOver;
                self.fail(id, code, reason::SESSION_TAKEN_OVER, code.sentence().to_owned());
            }
        }
    }

    /// Gives up the session of a connection that is ending. It is called again when the connection is
    /// removed, and the owned value is closed only the first time.
    ///
    /// It releases the holds on shared subscriptions and the client id. If the session has an owned value,
    /// the store writes its final state, and publishes its will unless that was discarded.
    fn close_session(&mut self, id: ConnectionId, now: Time) {
        let code = self.client(id).close_code();
        self.leave_groups(id);
        self.state.client_ids.release(id.slot);
        // A client that is sent away through no fault of its own is expected back, so its will is delayed.
        let is_expected = code.is_some_and(|code| {
            matches!(code.class(), CloseClass::Node | CloseClass::Token) && code != CloseCode::TakenOver
        });
        let Connection { ownership, session, .. } = self.connection(id);
        let will_after = if is_expected { WILL_GRACE } else { Duration::ZERO };
        if let Some((claim, ending)) = ownership.end(|| session.encode(), will_after) {
            debug!(
                client = ?id,
                ?code,
                ?claim,
                expiry_s = ending.expiry_s,
                will_after = ?ending.will_after,
                "releasing an mqtt session"
            );
            // The claim outlives the connection until the owned value is released, so the user goes on paying
            // for it.
            let bytes = ownership.bytes() + ending.state.as_ref().map_or(0, Vec::len);
            self.state.store.close(claim, ending, || self.broker.keep_charge(id, bytes), now);
        }
    }
}

impl<'a> Protocol<'a> for Mqtt<'a> {
    type Connection = Connection;

    #[inline]
    fn broker(&mut self) -> &mut Broker<'a> {
        &mut self.broker
    }

    #[inline]
    fn connection_and_client(&mut self, id: ConnectionId) -> (&mut Connection, ClientView<'_>) {
        (&mut self.state.connections[id.slot], self.broker.client(id))
    }

    /// The first bytes tell the version of the protocol.
    fn open(&mut self, id: ConnectionId, first: &[u8], accepted_at: Time) {
        let nonce = self.broker.turn().random.next_u64();
        let connection = Connection::new(connect_version(first), nonce, accepted_at);
        self.state.connections.put(id.slot, Box::new(connection));
        self.broker.set_abilities(id, Abilities::AcknowledgesByQos);
        self.broker.turn().stats.add(Stat::MqttConnections, 1);
    }

    fn handle_input(&mut self, id: ConnectionId, bytes: &[u8], now: Time) -> Received {
        self.handle_packets(id, bytes, now)
    }

    /// Unless a deadline closes the connection, it gets the retained messages and the counters that are due.
    fn handle_deadline(&mut self, id: ConnectionId, is_unread: bool, now: Time) {
        let (connection, client) = self.connection_and_client(id);
        // A client whose packets this node has not read yet is not silent.
        if is_unread {
            connection.postpone_silence(now);
        }
        match connection.deadlines(client).into_iter().flatten().find(|(at, _)| *at <= now) {
            Some((_, CloseCode::RequestFailed)) => {
                _ = self.fail_request(id, "CONNECT or SUBSCRIBE", ErrorCode::Deadline)
            }
            Some((_, code)) => self.broker.close(id, code),
            None => {
                self.replay_retained(id, now);
                self.send_counters(id, now);
            }
        }
    }

    /// Its code tells a client of MQTT 5.0 to use another server.
    fn leave(&mut self, id: ConnectionId, _departure: Departure) {
        self.broker.close(id, CloseCode::Excluded);
    }

    /// Takes new answers, and then gives up the session of an ending connection, or resumes the input of an
    /// open one if it can.
    fn handle_touched(&mut self, id: ConnectionId, now: Time) {
        self.handle_answers(id);
        if !self.client(id).accepts_input() {
            return self.close_session(id, now);
        }
        self.settle(id, now);
        self.resume_if_possible(id);
    }

    fn remove(&mut self, id: ConnectionId, now: Time) {
        self.close_session(id, now);
        self.state.connections.take(id.slot);
    }
}
