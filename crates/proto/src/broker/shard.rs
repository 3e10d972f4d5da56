//! Shard: sessions, topic logs, and the partitions of which this is the home shard.
//!
//! # Contract
//!
//! The event loop reports events ([`Shard::opened`], [`Shard::received`], [`Shard::peer_ended`],
//! [`Shard::timeout`], [`Shard::closed`], [`Shard::command`], [`Shard::set_quota`]) and then drains the
//! results: [`Shard::poll_touched`] returns connections whose output, deadline or stall may have changed,
//! [`Shard::poll_command`] commands for other threads. [`Shard::stage`] encodes output when a socket is
//! writable, [`Shard::commit`] applies what the socket has accepted. Topic logs get messages only from commands and
//! [`Shard::commit_publishes`], which ends the input of each turn; neither is called between a staging and its commit.
//!
//! A connection that closes with a code exists until [`Shard::closed`] is called. The event loop discards its
//! further input.

mod access;
mod admission;
mod classes;
mod commit;
mod followers;
mod frames;
mod groups;
mod inquiry;
mod own_client;
mod peers;
mod prefetch;
mod presence;
mod proxy;
mod publish;
pub(crate) mod redirect;
mod replicate;
mod stamps;
mod state;
mod subscribe;

use crate::broker::client::ClientAddress;
use crate::broker::columns::Column;
use crate::broker::command::{Command, MessagePool, PeerMessages, PublishRequest, TopicLogName};
use crate::broker::config::ShardConfig;
use crate::broker::dedup::Producers;
use crate::broker::entry_pool::EntryPool;
use crate::broker::lagging::LaggingQueue;
use crate::broker::latency::{Latencies, Tracing};
use crate::broker::record::{self, Event, Record};
use crate::broker::replication::{Proposal, Replication, SlowReplicas};
use crate::broker::ring_quota::RingQuotas;
use crate::broker::routes::Routes;
use crate::broker::session::Gate;
use crate::broker::session::{Context, FrameRange, NodeStatus, Output, Phase, Runs, Session, Staged, Stall};
use crate::broker::stats::{Stat, StatKind, Stats};
use crate::broker::topics::Topics;
use crate::broker::topics::reading::FilterFrames;
use crate::broker::turn_queue::TurnQueue;
use crate::broker::why::Ending;
use crate::broker::work;
use crate::class::PartitionId;
use crate::ids::{ConnectionId, ShardId, TopicLogId};
use crate::mutations::{self, Mutation};
use crate::time::Time;
use access::AccessChecks;
pub use access::{CONSOLE_PREFIX, Denial};
use admission::Admission;
pub use admission::{CONNECTIONS_UNCOUNTED, Room};
use groups::Groups;
use inquiry::Inquiries;
pub use inquiry::{
    ConnectionFilter, ConnectionList, ConnectionRow, Finding, LISTED_MAX, PROBE_MAX, Probed, Question,
    SocketId,
};
use multibeam_random::Random;
use multibeam_wire::{CloseCode, Offset, Part, ProducerId, Rejection, SubscriptionId};
use own_client::OwnClient;
use peers::{Peer, PeerInput};
use presence::Presence;
pub use presence::Subscriber;
use publish::PendingRequests;
use redirect::Redirects;
use smol_str::SmolStr;
use state::CatchUp;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use subscribe::{Follow, FollowRequest};

/// Properties of one shard.
#[derive(Clone, Debug)]
pub struct ShardSetup {
    pub id: ShardId,
    /// Number of shards of this node.
    pub shards: u16,
    /// What the node knows about all partitions when it starts.
    pub routes: Arc<Routes>,
    /// Secret seed of this process for jitter and hash keys.
    pub seed: u64,
}

impl ShardSetup {
    /// Number of threads that exchange commands: the shards, the runtime and the link thread.
    #[must_use]
    pub fn threads(&self) -> usize {
        usize::from(self.shards) + 2
    }

    /// The thread that takes [`Command::Propose`].
    #[must_use]
    pub const fn runtime_thread(&self) -> ShardId {
        ShardId(self.shards)
    }

    /// The thread that takes [`Command::SendToPeer`].
    #[must_use]
    pub const fn link_thread(&self) -> ShardId {
        ShardId(self.shards + 1)
    }
}

/// Result of [`Shard::received`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Received {
    /// Bytes of handled frames; the rest must be passed again.
    pub used: usize,
    /// Bytes needed from `used` on for the next frame; 0 if unknown, because the session stalled.
    pub needed: usize,
}

/// Result of [`Shard::needs`]: what the event loop has to do for a session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Needs {
    /// The session has a close code, or its peer has ended.
    pub is_ending: bool,
    /// As [`Shard::wants_to_send`].
    pub wants_to_send: bool,
    /// See [`Shard::stalled`].
    pub is_stalled: bool,
    /// When [`Shard::timeout`] has to be called.
    pub deadline: Option<Time>,
}

/// The last frame of a session, if its close code does not say all.
#[derive(Debug)]
pub(crate) enum Farewell {
    /// With this detail.
    Bye(String),
    Reject {
        retry_after_ms: u32,
        addresses: Vec<SmolStr>,
    },
}

/// See the module's documentation for the contract.
#[derive(Debug)]
pub struct Shard {
    config: ShardConfig,
    setup: ShardSetup,
    topics: Topics,
    producers: Producers,
    sessions: Column<Session>,
    sockets: Column<SocketId>,
    /// Frames in flight to all clients.
    runs: Runs,
    quotas: RingQuotas,
    outbox: VecDeque<(ShardId, Command)>,
    touched: VecDeque<ConnectionId>,
    /// Per thread: sessions that wait for a place in the ring to it.
    stalled: Vec<VecDeque<ConnectionId>>,
    /// Sessions whose further input waits for the next turn.
    next_turn: Vec<ConnectionId>,
    /// Per thread: unsent requests to follow or unfollow topic logs.
    follow_requests: Vec<VecDeque<FollowRequest>>,
    /// Per thread: unsent requests to follow filters.
    search_requests: Vec<TurnQueue<(TopicLogId, TopicLogName)>>,
    /// Per thread: unanswered requests to follow filters.
    searches: Vec<usize>,
    /// Requests of other shards to follow filters whose history is being searched.
    awaiting_search: Vec<Follow>,
    /// Requests to follow topic logs, answered with the commits of the turn: only then is known whether this node has a
    /// lease. Those for partitions without a record stay here.
    to_follow: Vec<Follow>,
    /// Subscriptions that wait for the state of a topic log: its slot, that of the session, and the place there.
    waiting: BTreeSet<(u32, u32, u32)>,
    /// Subscriptions whose cursors seem to be ahead, decided with the commits of the turn.
    ahead: Vec<(ConnectionId, SubscriptionId)>,
    is_committing: bool,
    /// Per thread: topic logs with messages that its follower has not got.
    lagging: Vec<LaggingQueue>,
    /// Completed requests for reuse.
    #[allow(clippy::vec_box, reason = "commands contain boxes, which are reused")]
    spare_requests: Vec<Box<PublishRequest>>,
    message_pool: MessagePool,
    filter_frames: FilterFrames,
    /// Buffer for the filters that match a message.
    matching: Vec<u32>,
    /// Buffer for the parts of a SUBSCRIBED.
    parts: Vec<Part>,
    /// Buffer for a topic formed by a template and a key.
    topic: String,
    random: Random,
    stopping: bool,
    status: NodeStatus,
    redirects: Redirects,
    checks: AccessChecks,
    /// Partitions with entries that are not committed, or publishes that are not acknowledged.
    uncommitted: VecDeque<PartitionId>,
    /// Topic logs that will get a message with the commits of this turn, and were not prefetched yet.
    unfetched: Vec<u32>,
    /// A topic log whose members were not notified of its last messages; at the latest, [`Shard::commit_publishes`] does that.
    unnotified: Option<u32>,
    /// The last commit ended at the limit of work.
    commits_cut: bool,
    /// When partitions have to be checked.
    timers: BTreeSet<(Time, PartitionId)>,
    /// Changes of partition records that wait for a place in the ring.
    proposals: Vec<(PartitionId, Proposal)>,
    slow_replicas: SlowReplicas,
    /// Those that give leadership to another node, and are not decided.
    handing_over: BTreeSet<PartitionId>,
    peers: Vec<Peer>,
    /// Nodes whose links have ended: they are removed from the topic logs that they followed, the next one at that slot.
    ended_peers: Vec<(ShardId, u32)>,
    /// Topic logs that can't be followed until their home shard says so: it reaches no node that has their partition.
    unreachable: BTreeSet<(PartitionId, TopicLogId)>,
    /// Shards that wait for [`Command::Reachable`].
    to_notify: BTreeSet<(PartitionId, ShardId)>,
    /// Partitions whose readers have to use other topic logs, the next one at that slot.
    switching: VecDeque<(PartitionId, u32)>,
    /// Messages of other nodes that wait for the next turn, or for newer topic classes. A node has two buffers.
    peer_input: Vec<PeerInput>,
    /// Some of them wait for the next turn.
    is_input_cut: bool,
    /// Messages for nodes that follow topics here wait for the next turn.
    deliveries_cut: bool,
    #[allow(clippy::vec_box, reason = "commands contain boxes, which are reused")]
    spare_messages: Vec<Box<PeerMessages>>,
    /// Requests of shards that wait for their results.
    requests: PendingRequests,
    /// Per thread: results of requests whose reply slot was freed before.
    late_results: Vec<VecDeque<Box<PublishRequest>>>,
    /// Own requests to other shards whose results come late.
    late_awaited: usize,
    entries: EntryPool,
    catch_up: CatchUp,
    /// Bytes of publishes without a result.
    publish_bytes: usize,
    /// Work done for clients in this turn, see [`super::work`].
    work: u64,
    /// The connection whose input is handled, and the work at which it has to wait for the next turn.
    reading: Option<(ConnectionId, u64)>,
    /// By the slot of a session that is closing.
    farewells: BTreeMap<u32, Farewell>,
    admission: Admission,
    own: OwnClient,
    groups: Groups,
    /// Buffer for the frames that a session with groups has sent.
    sent_to_member: Vec<record::Send>,
    presence: Presence,
    inquiries: Inquiries,
    record: Record,
    latencies: Latencies,
    /// Start of this turn, for what needs no exact time.
    now: Time,
    stats: Stats,
}

/// Completed requests kept for reuse: as many as one ring has reply slots.
const SPARE_REQUESTS_MAX: usize = 256;

impl Shard {
    /// A shard without connections.
    ///
    /// # Panics
    /// If a setting is invalid, such as a table of size 0.
    #[must_use]
    pub fn new(config: ShardConfig, setup: ShardSetup) -> Self {
        assert!(setup.id.0 < setup.shards, "shard {:?} of {}", setup.id, setup.shards);
        assert!(config.requests_in_flight_max > 0 && config.search_step > 0);
        let threads = setup.threads();
        Self {
            topics: Topics::new(
                setup.seed,
                Arc::clone(&config.classes),
                Arc::clone(&setup.routes),
                config.messages_bytes_max,
            ),
            producers: Producers::new(setup.seed, config.dedup_bytes_max),
            sessions: Column::default(),
            sockets: Column::default(),
            runs: Runs::default(),
            quotas: RingQuotas::new(threads, config.ring_replies),
            outbox: VecDeque::new(),
            touched: VecDeque::new(),
            stalled: vec![VecDeque::new(); threads],
            next_turn: Vec::new(),
            follow_requests: (0..threads).map(|_| VecDeque::new()).collect(),
            search_requests: (0..threads).map(|_| TurnQueue::default()).collect(),
            searches: vec![0; threads],
            awaiting_search: Vec::new(),
            to_follow: Vec::new(),
            waiting: BTreeSet::new(),
            ahead: Vec::new(),
            is_committing: false,
            lagging: (0..threads).map(|_| LaggingQueue::default()).collect(),
            spare_requests: Vec::new(),
            message_pool: MessagePool::default(),
            filter_frames: FilterFrames::default(),
            matching: Vec::new(),
            parts: Vec::new(),
            topic: String::new(),
            random: Random::new(setup.seed ^ (u64::from(setup.id.0) << 48)),
            stopping: false,
            status: NodeStatus::default(),
            redirects: Redirects::default(),
            checks: AccessChecks::default(),
            uncommitted: VecDeque::new(),
            unfetched: Vec::new(),
            unnotified: None,
            commits_cut: false,
            timers: BTreeSet::new(),
            proposals: Vec::new(),
            slow_replicas: SlowReplicas::default(),
            handing_over: BTreeSet::new(),
            peers: Vec::new(),
            ended_peers: Vec::new(),
            switching: VecDeque::new(),
            unreachable: BTreeSet::new(),
            to_notify: BTreeSet::new(),
            peer_input: Vec::new(),
            is_input_cut: false,
            deliveries_cut: false,
            spare_messages: Vec::new(),
            requests: PendingRequests::default(),
            late_results: vec![VecDeque::new(); threads],
            late_awaited: 0,
            entries: EntryPool::default(),
            catch_up: CatchUp::default(),
            publish_bytes: 0,
            work: 0,
            reading: None,
            farewells: BTreeMap::new(),
            admission: Admission::default(),
            own: OwnClient::default(),
            groups: Groups::default(),
            sent_to_member: Vec::new(),
            presence: Presence::default(),
            inquiries: Inquiries::default(),
            record: Record::new(config.record_entries),
            latencies: Latencies::default(),
            now: Time::default(),
            stats: Stats::default(),
            config,
            setup,
        }
    }

    /// Statistics, shared with the event loop. Those of the topic logs are updated by
    /// [`Shard::refresh_stats`].
    pub fn stats(&mut self) -> &mut Stats {
        &mut self.stats
    }

    /// Updates the statistics of the topic logs. Doing so for each message would cost as much as finding its
    /// topic.
    pub fn refresh_stats(&mut self) -> &mut Stats {
        let topics = &self.topics;
        let evictions = topics.evictions();
        let (shards, rate) = (u64::from(self.setup.shards), u64::from(self.config.admissions_per_second));
        let current = [
            (Stat::AdmissionsMax, (rate + u64::from(self.setup.id.0)) / shards),
            (Stat::AdmissionsWaiting, self.admission.waiting() as u64),
            (Stat::Groups, self.groups.len() as u64),
            (Stat::Topics, topics.len() as u64),
            (Stat::TopicsForgotten, topics.forgotten()),
            (Stat::Messages, topics.messages() as u64),
            (Stat::MessageBytes, topics.message_bytes() as u64),
            (Stat::DedupBytes, self.producers.bytes() as u64),
            (Stat::EvictedByAge, evictions.by_age),
            (Stat::EvictedByBudget, evictions.by_budget),
        ];
        for (stat, value) in current {
            match stat.kind() {
                StatKind::Gauge => self.stats.set(stat, value),
                StatKind::Count | StatKind::Rare => self.stats.add(stat, value - self.stats.load(stat)),
            }
        }
        &mut self.stats
    }

    #[must_use]
    pub fn config(&self) -> &ShardConfig {
        &self.config
    }

    #[must_use]
    pub fn id(&self) -> ShardId {
        self.setup.id
    }

    /// As [`ShardSetup::threads`].
    #[must_use]
    pub fn threads(&self) -> usize {
        self.setup.threads()
    }

    /// Whether the node is stopping, so that no connection may be accepted.
    #[must_use]
    pub fn stopping(&self) -> bool {
        self.stopping
    }

    /// Called first in each turn of the event loop: the limits on work per turn begin anew.
    pub fn turn_started(&mut self, now: Time) {
        self.now = now;
        self.stats.set(Stat::TurnWorkMax, self.stats.load(Stat::TurnWorkMax).max(self.work));
        self.work = 0;
        self.reading = None;
        self.continue_revocation_check();
        if self.admission.waiting() > 0 {
            self.admit_waiting(now);
        }
        for id in std::mem::take(&mut self.next_turn) {
            if let Some(session) = session_mut(&mut self.sessions, id)
                && session.stalled == Some(Stall::Turn)
            {
                session.stalled = None;
                self.touch(id);
            }
        }
    }

    /// Whether this turn has done so much work for clients that further input has to wait for the next one.
    #[must_use]
    pub fn is_turn_full(&self) -> bool {
        // Messages of other nodes and commits that are left of the last turn come before new input.
        self.is_input_cut || self.commits_cut || self.is_work_done()
    }

    /// Work done for clients in this turn, in units of about 20 ns.
    #[must_use]
    pub fn turn_work(&self) -> u64 {
        self.work
    }

    /// Counts what a transport did in this turn: TLS records and WebSocket frames, and a TLS handshake.
    pub fn add_transport_work(&mut self, pieces: u32, handshake: bool) {
        self.work += u64::from(pieces) * work::PIECE + u64::from(handshake) * work::HANDSHAKE;
    }

    fn is_work_done(&self) -> bool {
        self.work >= self.config.turn_work_max && !mutations::on(Mutation::WorkUnlimited)
    }

    /// Whether work was left for the next turn, such as input or the search for the history of new filters.
    #[must_use]
    pub fn has_backlog(&self) -> bool {
        self.topics.is_searching()
            || !self.awaiting_search.is_empty()
            || !self.next_turn.is_empty()
            || self.checks.has_backlog()
            || self.own.is_due
            || self.inquiries.has_backlog()
            || self.commits_cut
            || self.is_input_cut
            || self.deliveries_cut
            || self.catch_up.is_urgent()
            || !self.switching.is_empty()
            || !self.ended_peers.is_empty()
            || self.topics.has_removed()
    }

    /// A connection was accepted.
    pub fn opened(&mut self, id: ConnectionId, now: Time) {
        self.sessions.put(id.slot, Session::new(id.generation, now));
        self.stats.add(Stat::Connections, 1);
        if self.stopping {
            self.close(id, CloseCode::Shutdown);
        }
    }

    /// The connection exceeds the limit of the shard: its HELLO will be refused.
    pub fn mark_surplus(&mut self, id: ConnectionId) {
        if let Some(session) = session_mut(&mut self.sessions, id) {
            session.gate = Gate::Full;
        }
    }

    /// Sets the address of the client, before its HELLO.
    pub fn set_address(&mut self, id: ConnectionId, address: ClientAddress) {
        if let Some(session) = session_mut(&mut self.sessions, id).filter(|session| !session.welcomed) {
            session.address = address;
        }
    }

    #[must_use]
    pub fn address(&self, id: ConnectionId) -> ClientAddress {
        self.session(id).map_or(ClientAddress::UNKNOWN, |session| session.address)
    }

    /// Closes the session: sends the queued answers, then BYE with `code`.
    pub fn close(&mut self, id: ConnectionId, code: CloseCode) {
        let Some(session) = session_mut(&mut self.sessions, id) else { return };
        if matches!(session.phase, Phase::Closing(_)) {
            return;
        }
        session.phase = Phase::Closing(code);
        session.stalled = None;
        self.leave_all(id);
        self.touch(id);
    }

    /// Closes the session because of an invalid frame. BYE says what is wrong with it.
    fn reject(&mut self, id: ConnectionId, rejection: &Rejection) {
        self.close(id, rejection.close_code());
        self.farewells.insert(id.slot, Farewell::Bye(rejection.to_string()));
    }

    /// The peer has shut down its sending direction. Its requests are still answered.
    pub fn peer_ended(&mut self, id: ConnectionId, now: Time) {
        let deadline = now + self.config.publish_deadline;
        let Some(session) = session_mut(&mut self.sessions, id) else { return };
        if session.accepts_frames() {
            (session.phase, session.heartbeat_at) = (Phase::Ending, deadline);
            session.heartbeat_owed = false;
            session.stalled = None;
            self.leave_all(id);
        }
        self.touch(id);
    }

    /// The connection is gone.
    pub fn closed(&mut self, id: ConnectionId) {
        self.uncount_client(id);
        let Some(session) = self.remove_session(id) else { return };
        self.stats.sub(Stat::Connections, 1);
        self.stats.add(Stat::Closed, 1);
        if session.welcomed {
            self.stats.sub(Stat::Sessions, 1);
        }
    }

    fn remove_session(&mut self, id: ConnectionId) -> Option<Session> {
        session_mut(&mut self.sessions, id)?;
        self.leave_all(id);
        self.search_requests.iter_mut().for_each(|queue| queue.forget(id.slot));
        self.topics.forget_client(id.slot);
        let is_refused = self.farewells.remove(&id.slot).is_some();
        let mut session = self.sessions.take(id.slot)?;
        self.sockets.take(id.slot);
        if session.tracing != Tracing::None {
            self.latencies.cancel(id, None);
        }
        if session.welcomed || is_refused {
            let (client, ending) = (session.client(), session.ending().unwrap_or(Ending::Broken));
            let (sent, acked) = (session.credit.sent(), session.credit.acked());
            self.record.events.push(id, self.now, Event::Closed { client, ending, sent, acked });
        }
        session.credit.end(&mut self.runs);
        Some(session)
    }

    /// The close code, if the session is closing.
    #[must_use]
    pub fn closing(&self, id: ConnectionId) -> Option<CloseCode> {
        match self.session(id)?.phase {
            Phase::Closing(code) => Some(code),
            Phase::Hello | Phase::Open | Phase::Ending => None,
        }
    }

    /// Whether the socket has accepted BYE, at least in part. Nothing follows it.
    #[must_use]
    pub fn bye_sent(&self, id: ConnectionId) -> bool {
        self.session(id).is_some_and(|session| session.bye_sent)
    }

    /// Whether the peer has ended and all its requests were answered.
    #[must_use]
    pub fn finished(&self, id: ConnectionId) -> bool {
        self.session(id).is_some_and(|session| session.finished(self.status))
    }

    /// Why the input of the session must not be read, if it is stalled.
    #[must_use]
    pub fn stalled(&self, id: ConnectionId) -> Option<Stall> {
        self.session(id)?.stalled
    }

    /// Whether the session has not handled a HELLO yet.
    #[must_use]
    pub fn awaits_hello(&self, id: ConnectionId) -> bool {
        self.session(id).is_some_and(|session| session.phase == Phase::Hello)
    }

    /// Whether [`Shard::stage`] would produce output.
    #[must_use]
    pub fn wants_to_send(&self, id: ConnectionId) -> bool {
        self.session(id).is_some_and(|session| session.wants_to_send(self.status))
    }

    /// What the event loop checks whenever a session may have changed.
    #[must_use]
    #[inline]
    pub fn needs(&self, id: ConnectionId) -> Needs {
        self.session(id).map_or_else(Needs::default, |session| Needs {
            is_ending: !session.accepts_frames(),
            wants_to_send: session.wants_to_send(self.status),
            is_stalled: session.stalled.is_some(),
            deadline: session.next_deadline(&self.config),
        })
    }

    /// Handles expired deadlines. `unread` means that the connection may have unread input, so that its
    /// heartbeat timeout is restarted.
    ///
    /// Returns true if the peer has ended and the time for answers is over, so that the connection can be
    /// dropped.
    pub fn timeout(&mut self, id: ConnectionId, unread: bool, now: Time) -> bool {
        self.work += work::FRAME / 2;
        let Some(session) = session_mut(&mut self.sessions, id) else { return false };
        if unread {
            session.reset_silence(now);
        }
        while let Some(request) = session.requests.overdue(now) {
            self.stats.add(Stat::DeadlinePassed, 1);
            session.requests.expire(request);
        }
        if session.phase == Phase::Open && now >= session.heartbeat_at {
            session.heartbeat_due();
        }
        if let Err(error) = session.check_expiry(&self.config, now) {
            self.deny(id, &error);
            return false;
        }
        if let Some(code) = session.overdue(now, &self.config) {
            if code == CloseCode::Surge {
                self.refuse_in_surge(id, false, now);
            }
            self.close(id, code);
            return false;
        }
        let over = session.phase == Phase::Ending && now >= session.heartbeat_at;
        self.touch(id);
        over
    }

    /// Encodes up to `bytes_max` bytes of output and at most one frame beyond, at least one frame if there is
    /// any. Appends them to `out`. With `direct`, a range of stored frames may follow; see
    /// [`Shard::range_bytes`].
    pub fn stage(
        &mut self,
        id: ConnectionId,
        bytes_max: usize,
        direct: bool,
        out: &mut Vec<u8>,
        staged: &mut Vec<Staged>,
        now: Time,
    ) -> Output {
        let Some(session) = session_mut(&mut self.sessions, id) else { return Output::default() };
        let mut context = Context {
            config: &self.config,
            topics: &self.topics,
            epoch: self.topics.routes().epoch,
            status: self.status,
            redirects: &self.redirects,
            slot_key: u64::from(id.slot) << 32 ^ u64::from(id.generation) ^ self.setup.seed,
            farewell: self.farewells.get(&id.slot),
            connection: id,
            record: &mut self.record,
            latencies: &mut self.latencies,
            sent_to_member: &mut self.sent_to_member,
            session: u64::from(self.setup.id.0) << 32 | u64::from(id.generation),
            stats: if id.is_own() { &mut self.own.stats } else { &mut self.stats },
            parts: &mut self.parts,
            filter_frames: &mut self.filter_frames,
            now,
            too_slow: false,
        };
        let before = (out.len(), staged.len());
        let made = session.stage(bytes_max, direct, out, staged, &mut context);
        if context.too_slow {
            // Discard the staged output and send BYE instead.
            out.truncate(before.0);
            staged.truncate(before.1);
            self.stats.add(Stat::TooSlow, 1);
            self.close(id, CloseCode::TooSlow);
            return self.stage(id, bytes_max, false, out, staged, now);
        }
        self.work += work::of_output(staged.len() - before.1, made.bytes);
        made
    }

    /// The frames of a range.
    #[must_use]
    pub fn range_bytes(&self, range: &FrameRange) -> &[u8] {
        let frames = self.topics.at(range.topic_log).and_then(|topic_log| {
            let place = topic_log.place(range.first);
            Some(topic_log.frames()?.slice(place..place + range.count as usize))
        });
        frames.unwrap_or(&[])
    }

    /// The socket has accepted the first `taken` bytes of the staged output. Returns the end of the last
    /// frame that was accepted at least in part; the event loop has to send the rest of it.
    pub fn commit(&mut self, id: ConnectionId, taken: usize, staged: &[Staged], now: Time) -> usize {
        let jittered = self.heartbeat_in();
        let Some(session) = session_mut(&mut self.sessions, id) else { return taken };
        // After an own heartbeat, wait the full interval: the peer's next one comes earlier, because of its
        // jitter, and is answered at once.
        let heartbeat_in = if session.heartbeat_owed { self.config.heartbeat_interval } else { jittered };
        let mut context = Context {
            config: &self.config,
            topics: &self.topics,
            epoch: self.topics.routes().epoch,
            status: self.status,
            redirects: &self.redirects,
            slot_key: 0,
            farewell: None,
            connection: id,
            record: &mut self.record,
            latencies: &mut self.latencies,
            sent_to_member: &mut self.sent_to_member,
            session: u64::from(self.setup.id.0) << 32 | u64::from(id.generation),
            stats: if id.is_own() { &mut self.own.stats } else { &mut self.stats },
            parts: &mut self.parts,
            filter_frames: &mut self.filter_frames,
            now,
            too_slow: false,
        };
        let end = session.commit(taken, staged, heartbeat_in, &mut self.runs, &mut context);
        let is_in_group = session.is_in_group;
        if session.stalled == Some(Stall::Requests) && !session.requests.are_full(&self.config) {
            session.stalled = None;
            self.touch(id);
        }
        if is_in_group {
            self.note_sent_to_member(id, now);
        }
        end
    }

    /// The heartbeat interval minus a random part of up to a quarter, so that clients do not synchronise.
    fn heartbeat_in(&mut self) -> Duration {
        let interval = self.config.heartbeat_interval;
        let share = self.random.below(256) as u32;
        interval - interval / 4 * share / 256
    }

    /// The next connection whose output, deadline or stall may have changed.
    pub fn poll_touched(&mut self) -> Option<ConnectionId> {
        while let Some(id) = self.touched.pop_front() {
            if let Some(session) = session_mut(&mut self.sessions, id) {
                session.touched = false;
                if !id.is_own() {
                    return Some(id);
                }
                self.handle_own_touched(id);
            }
        }
        None
    }

    /// The next command for another thread. Its place in the ring is already reserved.
    pub fn poll_command(&mut self) -> Option<(ShardId, Command)> {
        self.outbox.pop_front()
    }

    fn touch(&mut self, id: ConnectionId) {
        touch(&mut self.sessions, &mut self.touched, id);
    }

    fn session(&self, id: ConnectionId) -> Option<&Session> {
        self.sessions.at(id.slot).filter(|session| session.generation == id.generation)
    }

    /// When [`Shard::tick`] has to be called, or a turn has to run.
    #[must_use]
    pub fn next_tick(&self) -> Option<Time> {
        let ticks = [
            self.timers.first().map(|(at, _)| *at),
            self.catch_up.next_tick(),
            self.topics.next_expiry(),
            self.requests.next_check(),
            // These are handled in each turn.
            self.next_admission(),
            self.next_own_tick(),
            self.groups.next_tick(),
            self.presence.next_tick(),
            self.inquiries.next_tick(),
        ];
        ticks.into_iter().flatten().min()
    }

    /// Evicts expired messages, and checks partitions that wait for something.
    pub fn tick(&mut self, now: Time) {
        self.run_partition_timers(now);
        self.continue_catch_up(now);
        self.free_old_reply_slots(now);
        self.topics.expire(now);
    }

    /// Replicas of the partitions of this home shard, for checks.
    pub fn replicas(&self) -> impl Iterator<Item = (PartitionId, &Replication)> {
        self.topics.partitions()
    }

    /// Producers and numbers of the messages of a replica that were committed after `after`, with their offsets. For checks.
    #[must_use]
    pub fn committed_after(&self, partition: PartitionId, after: Offset) -> Vec<(ProducerId, u64, Offset)> {
        let history = self.topics.history(partition);
        history
            .map_or_else(Vec::new, |history| self.producers.numbers_between(history, after, Offset(u64::MAX)))
    }

    /// A recent message of which filters have more than one copy. For checks.
    #[must_use]
    pub fn stored_twice(&self) -> Option<(PartitionId, Offset)> {
        self.topics.stored_twice()
    }

    /// Number of topic logs.
    #[must_use]
    pub fn topics(&self) -> usize {
        self.topics.len()
    }

    /// Frees memory after the last connection was closed.
    pub fn release_memory(&mut self) {
        debug_assert_eq!(self.stats.load(Stat::Connections), 0);
        self.runs.shrink();
        self.filter_frames.release_memory();
        self.touched = VecDeque::new();
        if self.outbox.is_empty() {
            self.outbox = VecDeque::new();
        }
        self.entries.release_memory();
        self.requests.release_memory();
        (self.spare_requests, self.parts) = (Vec::new(), Vec::new());
    }

    /// Checks the invariants; slow.
    ///
    /// # Panics
    /// If an invariant is violated.
    pub fn check(&self) {
        #[cfg(any(test, debug_assertions))]
        self.topics.invariants();
        let mut members = 0;
        for (slot, session) in self.sessions.iter() {
            for (place, sub) in session.subscriptions.iter() {
                members += 1;
                let Some(topic_log) = self.topics.at(sub.topic_log) else {
                    panic!("subscription without topic log")
                };
                let member = topic_log.members.get(sub.member as usize);
                let own = member.is_some_and(|member| member.slot == slot && member.sub == place);
                assert!(own, "{:?} is not a member of {}", sub.id, topic_log.text);
                assert_eq!(
                    self.waiting.contains(&(sub.topic_log, slot, place)),
                    sub.is_waiting(),
                    "{:?}",
                    sub.id
                );
                if !sub.is_waiting() && !sub.is_pending() && !session.blocked {
                    // A topic log that is filled from its home shard can get messages before the cursor.
                    let past = sub.index >= topic_log.next_index() || sub.cursor >= topic_log.last();
                    assert!(past, "{:?} has messages but is not pending", sub.id);
                }
            }
        }
        assert_eq!(members, self.stats.load(Stat::Subscriptions), "subscriptions are miscounted");
        assert_eq!(self.sessions.iter().count() as u64, self.stats.load(Stat::Connections));
        assert!(
            self.topics.message_bytes() <= self.config.messages_bytes_max || self.topics.messages() == 0,
            "{} bytes of messages",
            self.topics.message_bytes()
        );
    }
}

fn session_mut(sessions: &mut Column<Session>, id: ConnectionId) -> Option<&mut Session> {
    let session = sessions.at_mut(id.slot)?;
    if session.generation == id.generation || mutations::on(Mutation::StaleToken) {
        Some(session)
    } else {
        None
    }
}

fn touch(sessions: &mut Column<Session>, touched: &mut VecDeque<ConnectionId>, id: ConnectionId) {
    if let Some(session) = session_mut(sessions, id)
        && !session.touched
    {
        session.touched = true;
        touched.push_back(id);
    }
}
