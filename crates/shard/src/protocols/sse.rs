//! [`Sse`]: server-sent events, as one user of the [`Broker`] interface.
//! `docs/reference/server-sent-events.md` describes them.
//!
//! ```text
//!  Requesting ──admitted──► Starting ──all topics answered──► Streaming ──close code──► Ended
//!       └──────────────────────┴──────────────refused─────────────────────────────────────┘
//! ```
//!
//! | module | what it does |
//! | --- | --- |
//! | `request` | parses `GET /v1/subscribe` |
//! | `response` | the response header, and the problems that end it |
//! | `id` | the id of an event, from which a stream resumes |
//! | `encoded` | a message as an event, which the streams of a shard share |
//! | `output` | writes the response and its events |
//!
//! A stream always has a transport, so its output counts as sent once it is staged. Its client acknowledges
//! nothing. Comments keep data in flight, so TCP notices a dead peer, and a stream is closed if its socket
//! has no room for a comment in time.

mod encoded;
mod id;
mod output;
mod request;
mod response;

use crate::driver::encoded::EncodedMessages;
use crate::driver::protocol::{ConnectionState, Protocol, ProtocolState, Received, close_code_of};
use encoded::Encoded;
use multibeam_broker::clients::{Abilities, ClientView, Credentials, Phase};
use multibeam_broker::collections::columns::Column;
use multibeam_broker::interface::{Broker, Halted};
use multibeam_broker::services::topics::ServiceTopics;
use multibeam_broker::stats::Stat;
use multibeam_broker::subscription::outgoing::Departure;
use multibeam_broker::turn::{Turn, work};
use multibeam_model::ids::ClientSlot;
use multibeam_model::{ConnectionId, Time};
use multibeam_wire::limits::TOKEN_TOPICS_MAX;
use multibeam_wire::{
    CloseCode, Cursor, Cursors, ErrorCode, PartitionId, Position, ProducerId, SavedCursor, Start, Subscribe,
    SubscriptionId, SystemStart, TopicFilter, TopicName,
};
use request::{Head, Parameters};
use response::StreamError;
use std::collections::BTreeMap;
use std::ops::Index;
use std::time::Duration;
use tracing::debug;

/// Time for the subscriptions of a stream to start. It includes a failover of a partition, which takes up to
/// 4 s.
const START_MAX: Duration = Duration::from_secs(8);

/// What the transport has concluded from the origin and the host of a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StreamRules {
    /// The token may come from the cookie.
    pub takes_cookie: bool,
    /// The request may come from a web page that is not allowed, so it has no anonymous rights.
    pub needs_token: bool,
}

/// The state that [`Sse`] works on. Indexing by the slot of a client gives its stream.
#[derive(Debug, Default)]
pub(crate) struct SseState {
    streams: Column<Stream>,
    encoded: EncodedMessages<Encoded>,
    /// Where the events begin in the output that is being written. `None` as long as its response has no body
    /// with events.
    events_at: Option<usize>,
}

/// What this protocol keeps for one connection, beside the row of its client.
#[derive(Debug)]
pub(crate) struct Stream {
    step: Step,
    /// The client speaks HTTP/1.1. With chunks it can tell a broken connection from the end, and libraries
    /// pass each on at once.
    is_chunked: bool,
    /// Its ids have a tag for each topic.
    is_tagged: bool,
    /// Number of its subscriptions, whose ids count from 0.
    topics: u8,
    is_heartbeat_owed: bool,
    /// A cursor has moved without an event since the last id.
    is_id_owed: bool,
    /// When the next heartbeat is due, or was due if it is overdue. Before [`Step::Streaming`], when the
    /// present step began.
    timer: Time,
    rare: Option<Box<Rare>>,
}

// It takes the place of a native session.
const _: () = assert!(size_of::<Option<Stream>>() <= 24);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// The client is not admitted yet.
    Requesting(StreamRules),
    /// The response waits for all subscriptions, so that a refusal can have a status.
    Starting {
        unanswered: u8,
    },
    Streaming,
    /// The response is complete.
    Ended,
}

/// State that an idle stream does not have.
#[derive(Debug, Default)]
struct Rare {
    /// The web page that has asked, until the response header is written.
    origin: Option<Box<str>>,
    /// The headers that a preflight request of CORS has asked for, until they are allowed.
    preflight: Option<Box<str>>,
    /// Why the stream ends, if its close code does not say it.
    problem: Option<StreamError>,
}

/// The event streams of a shard. Its functions panic if the connection is gone.
pub(crate) struct Sse<'a> {
    pub(crate) state: &'a mut SseState,
    pub(crate) broker: Broker<'a>,
}

impl Index<ClientSlot> for SseState {
    type Output = Stream;

    #[track_caller]
    fn index(&self, slot: ClientSlot) -> &Stream {
        &self.streams[slot]
    }
}

impl ProtocolState for SseState {
    type Connection = Stream;

    fn new(_topics: &mut ServiceTopics) -> Self {
        Self::default()
    }

    #[inline]
    fn get(&self, slot: ClientSlot) -> Option<&Stream> {
        self.streams.at(slot)
    }

    fn slots(&self) -> impl Iterator<Item = ClientSlot> {
        self.streams.iter().map(|(slot, _)| slot)
    }

    fn release_memory(&mut self) {
        self.encoded = EncodedMessages::default();
    }
}

impl Stream {
    /// When the start of an open stream is overdue, or a heartbeat is.
    fn due_at(&self, client: ClientView<'_>) -> Time {
        match self.step {
            Step::Requesting(_) | Step::Starting { .. } => self.timer + START_MAX,
            Step::Streaming | Step::Ended if self.is_heartbeat_owed => {
                self.timer + client.config().ack_timeout
            }
            Step::Streaming | Step::Ended => self.timer,
        }
    }

    /// The rare state, which is allocated if there is none.
    fn rare(&mut self) -> &mut Rare {
        self.rare.get_or_insert_default()
    }

    /// Frees the rare state if it is empty.
    fn free_unused(&mut self) {
        self.rare.take_if(|rare| rare.origin.is_none() && rare.preflight.is_none() && rare.problem.is_none());
    }
}

impl ConnectionState for Stream {
    fn phase_began_at(&self) -> Time {
        self.timer
    }

    fn begin_phase(&mut self, now: Time) {
        self.timer = now;
    }

    fn deadline(&self, client: ClientView<'_>) -> Option<Time> {
        Some(self.due_at(client))
    }

    fn has_control_output(&self, client: ClientView<'_>) -> bool {
        client.has_answers() || self.is_heartbeat_owed
    }

    fn has_output_before_leaving(&self) -> bool {
        self.is_id_owed
    }

    fn handle_reading(&mut self, now: Time) {
        if self.is_heartbeat_owed {
            self.timer = now;
        }
    }

    /// No event can be written before the response header, which waits for the answers.
    fn may_deliver(&self, _client: ClientView<'_>) -> bool {
        self.step == Step::Streaming
    }

    fn is_ended(&self) -> bool {
        self.step == Step::Ended
    }
}

impl Sse<'_> {
    /// See [`crate::shard::Shard::open_stream`].
    pub(crate) fn set_rules(&mut self, id: ConnectionId, rules: StreamRules, now: Time) {
        let stream = &mut self.state.streams[id.slot];
        stream.step = Step::Requesting(rules);
        stream.timer = now;
    }

    #[track_caller]
    fn stream(&mut self, id: ConnectionId) -> (&mut Stream, ClientView<'_>) {
        (&mut self.state.streams[id.slot], self.broker.client(id))
    }

    /// Parses a request, connects its client, and subscribes to its topics. It runs again from the start if
    /// the client has to wait for admission. An error is a problem with which the caller has to end the
    /// stream. `Ok` does not mean success: the client may also be stalled or closing.
    fn handle_request(
        &mut self,
        id: ConnectionId,
        bytes: &[u8],
        rules: StreamRules,
        now: Time,
    ) -> Result<(), StreamError> {
        self.broker.turn().work += work::FRAME + work::of_parsed(bytes.len());
        let head = Head::parse(bytes, rules.takes_cookie)?;
        if let Some(origin) = head.origin {
            self.state.streams[id.slot].rare().origin = Some(origin.into());
        }
        if let Some(headers) = head.preflight {
            // A preflight request has no stream. Its response is written as the last output of the close.
            self.state.streams[id.slot].rare().preflight = Some(headers.into());
            self.broker.close(id, CloseCode::Normal);
            return Ok(());
        }
        self.state.streams[id.slot].is_chunked = head.takes_chunks;
        let parameters = Parameters::parse(&head)?;
        let random = &mut self.broker.turn().random;
        let credentials = Credentials {
            client_id: "",
            token: head.token,
            // It publishes nothing, but operators name a client by a hash of this.
            producer: ProducerId(random.next_u64().into()),
            is_returning: false,
            wants_receipts: false,
            wants_nodes: false,
            knows_ranges: true,
        };
        // A stalled client passes its request again. For a refused one, the close code makes the response.
        if let Err(Halted) = self.broker.connect(id, &credentials, SystemStart::None, now) {
            return Ok(());
        }
        let authorization = self.broker.client(id).authorization();
        if rules.needs_token && authorization.is_none() {
            return Err(StreamError::closed(
                CloseCode::OriginRefused,
                "without a token, the Host header must be localhost, a loopback address or a host in \
                 websocket.origins; send a token, or add the host to that setting",
            ));
        }
        let mut topics = parameters.topics.clone();
        // Without topics in the URL, the stream has those that the token lists.
        if topics.is_empty()
            && let Some(authorization) = authorization
        {
            topics.extend(authorization.topics.iter().map(str::to_owned));
        }
        self.subscribe(id, topics, &parameters, now)
    }

    /// Opens one subscription for each distinct topic. Each resumes at its cursor in the last event id, or
    /// else starts as the parameters say. The response begins once all are answered. A refusal by the broker
    /// comes as such an answer, and not as an error here.
    fn subscribe(
        &mut self,
        id: ConnectionId,
        mut topics: Vec<String>,
        parameters: &Parameters,
        now: Time,
    ) -> Result<(), StreamError> {
        topics.sort();
        topics.dedup();
        if !(1..=TOKEN_TOPICS_MAX).contains(&topics.len()) {
            return Err(StreamError::malformed(format!(
                "a stream needs 1 to {TOKEN_TOPICS_MAX} topics; add them to the URL, as in \
                 ?topic=alarm.fire"
            )));
        }
        let stream = &mut self.state.streams[id.slot];
        let count = topics.len() as u8;
        stream.step = Step::Starting { unanswered: count };
        stream.timer = now;
        stream.topics = count;
        // The topics of a token can differ at the next request, so their ids have tags even if there is only
        // one.
        stream.is_tagged = parameters.topics.len() != 1;
        let is_tagged = stream.is_tagged;
        for (number, topic) in (0..).zip(&topics) {
            if TopicFilter::has_wildcard(topic) {
                TopicFilter::check(topic)
                    .map_err(|error| StreamError::refused(ErrorCode::FilterInvalid, error))?;
            } else {
                TopicName::check(topic)
                    .map_err(|error| StreamError::refused(ErrorCode::TopicInvalid, error))?;
            }
            let saved = match &parameters.after {
                Some(last_id) => id::cursor_of(topic, last_id, is_tagged)?,
                None => None,
            };
            let (start, cursors) = match saved {
                None => (parameters.start, Vec::new()),
                Some(SavedCursor::Topic(position)) => (Start::After(position), Vec::new()),
                // The id names a partition that the cluster has created after the metadata that this shard
                // has.
                Some(SavedCursor::Filter(positions))
                    if is_from_later_classes(&positions, self.broker.turn()) =>
                {
                    // The ids of this stream would lack those partitions, so that the client would later get
                    // their messages again.
                    let error = "this node does not have the latest topic classes yet; retry";
                    return Err(StreamError::refused(ErrorCode::Offline, error));
                }
                Some(SavedCursor::Filter(positions)) => {
                    let cursors = positions.into_iter().map(|(partition, position)| Cursor {
                        partition: partition.0,
                        position,
                        replay_to: None,
                    });
                    (Start::AfterEach(Cursors::new(&[])), cursors.collect())
                }
            };
            self.broker.turn().work += work::FRAME + work::SUBSCRIPTION * cursors.len() as u64;
            self.broker.subscribe(
                id,
                &Subscribe {
                    subscription: SubscriptionId(number),
                    topic,
                    start,
                    presence: parameters.presence,
                },
                &cursors,
            );
        }
        Ok(())
    }

    /// Closes a stream, whose last output is this problem. A stream that is closing already keeps its first
    /// reason.
    fn end(&mut self, id: ConnectionId, problem: StreamError) {
        let (stream, client) = self.stream(id);
        if client.close_code().is_none() {
            debug!(client = ?id, ?problem, "ending an event stream");
            let code = problem.close_code();
            stream.rare().problem = Some(problem);
            self.broker.close(id, code);
        }
    }
}

/// Whether the positions of a filter name a partition that does not exist on this shard yet.
fn is_from_later_classes(positions: &BTreeMap<PartitionId, Position>, turn: &Turn) -> bool {
    let positions = || positions.iter().map(|(partition, position)| (partition.0, *position));
    positions().any(|(partition, position)| turn.is_unknown_yet(partition, position))
        || turn.may_have_later_child(positions())
}

impl<'a> Protocol<'a> for Sse<'a> {
    type Connection = Stream;

    #[inline]
    fn broker(&mut self) -> &mut Broker<'a> {
        &mut self.broker
    }

    #[inline]
    fn connection_and_client(&mut self, id: ConnectionId) -> (&mut Stream, ClientView<'_>) {
        (&mut self.state.streams[id.slot], self.broker.client(id))
    }

    fn open(&mut self, id: ConnectionId, _first: &[u8], accepted_at: Time) {
        let stream = Stream {
            step: Step::Requesting(StreamRules::default()),
            is_chunked: false,
            is_tagged: false,
            topics: 0,
            is_heartbeat_owed: false,
            is_id_owed: false,
            timer: accepted_at,
            rare: None,
        };
        self.state.streams.put(id.slot, stream);
        self.broker.set_abilities(id, Abilities::FixedStream);
        self.broker.turn().stats.add(Stat::EventStreams, 1);
    }

    /// The first input has the whole request, and all that follows it is discarded.
    fn handle_input(&mut self, id: ConnectionId, bytes: &[u8], now: Time) -> Received {
        let (stream, client) = self.stream(id);
        if let (Step::Requesting(rules), Phase::Connecting) = (stream.step, client.phase())
            && self.broker.require_share(id).is_ok()
            && let Err(problem) = self.handle_request(id, bytes, rules, now)
        {
            self.end(id, problem);
        }
        // A request that has to wait is passed again.
        let is_stalled = self.broker.client(id).stalled().is_some();
        Received { used: if is_stalled { 0 } else { bytes.len() }, needed: 0 }
    }

    fn handle_deadline(&mut self, id: ConnectionId, _is_unread: bool, now: Time) {
        let (stream, client) = self.stream(id);
        if now < stream.due_at(client) {
            return;
        }
        if stream.step != Step::Streaming {
            let error = "the subscription timed out before it started; retry";
            self.end(id, StreamError::refused(ErrorCode::Deadline, error));
        } else if stream.is_heartbeat_owed {
            // The socket has had no space for the heartbeat during the whole timeout.
            self.end(id, StreamError::closed(CloseCode::AckTimeout, "the client stopped reading the stream"));
        } else {
            // The timer now measures how long the heartbeat waits for the socket.
            stream.is_heartbeat_owed = true;
            stream.timer = now;
        }
    }

    fn leave(&mut self, id: ConnectionId, departure: Departure) {
        let code = close_code_of(departure);
        let is_cut_off = code == CloseCode::Excluded;
        let why = if is_cut_off { "is cut off from its cluster" } else { "is shutting down" };
        let mut problem = StreamError::closed(code, format!("this node {why}; connect to another node"));
        problem.retry_ms = is_cut_off.then(|| output::RETRY_MS.saturating_add(departure.retry_after_ms));
        self.end(id, problem);
    }

    fn remove(&mut self, id: ConnectionId, _now: Time) {
        self.state.streams.take(id.slot);
    }
}
