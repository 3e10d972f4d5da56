//! Admission of new clients: surge control, and then the limits of their users.
//!
//! ```text
//!  handshake ─► token bucket ───────────────────────────────────► its credentials are checked ─► open
//!                    │ empty                                     ▲
//!                    └─► queue of new or of returning clients ───┘
//!                              │ full, or waited too long
//!                              └─► refused, with another node that has capacity, or a retry-after time
//! ```
//!
//! In this file, "token" means a token of the bucket, which allows one admission. The queue of returning
//! clients is for those that were refused before, and have waited for their retry-after time.
//!
//! Retry-after times are handed out at seven eighths of the rate, and the queue of returning clients gets at
//! least that share of the tokens. So a client that returns on time is admitted, however many new ones
//! arrive. Within a queue, addresses are served round-robin, and the address with the most clients is refused
//! first. A client may falsely claim to return, so new clients of other addresses keep their share while most
//! returning clients come from a few addresses.
//!
//! The operating system chooses the shard of a connection, so a client may return at another shard than the
//! one that refused it. Only the node as a whole gets returning clients at the planned pace. A shard that
//! gets more than its share borrows tokens from the others, which would spend them on new clients.

use super::client::Gate;
use super::requests::Answer;
use super::{Clients, ClientsState, CloseDetail, Phase, Stall};
use crate::collections::shedding_queue::SheddingQueue;
use crate::commands::command::{Redirect, ShardCommand, SpareCapacity};
use crate::stats::Stat;
use crate::turn::{Turn, work};
use multibeam_model::identity::bound_producer;
use multibeam_model::mutations::{self, Mutation};
use multibeam_model::{ConnectionId, ShardId, Time};
use multibeam_wire::limits::ADDRESSES_MAX;
use multibeam_wire::{CloseCode, ProducerId};
use smol_str::SmolStr;
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;
use tracing::debug;

const SECOND_NS: u64 = 1_000_000_000;

/// One in this many admissions is kept for new clients.
const NEW_EACH: u64 = 8;

/// The longest retry-after time. With the default rate, it is that of the five millionth client.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(600);

/// A client that is refused at a limit of connections returns after one to two times this.
const LIMIT_PAUSE: Duration = Duration::from_secs(5);

/// At this interval, a shard compares the retry-after times that were due with the clients that have
/// returned.
const RETURNS_PERIOD: Duration = Duration::from_secs(3);

/// If fewer than one in this many have returned, the later times count as free.
const RETURNS_PART: u64 = 8;

/// What a client presents when it connects.
#[derive(Clone, Copy, Debug)]
pub struct Credentials<'a> {
    /// Empty for an anonymous client.
    pub token: &'a str,
    /// The client id of MQTT, for the patterns of an access list. It is empty in other protocols.
    pub client_id: &'a str,
    /// Identifies its publishes for deduplication, together with its subject.
    pub producer: ProducerId,
    /// It was refused before, and has waited for its retry-after time.
    pub is_returning: bool,
    /// It wants a receipt with the position of each message that it publishes.
    pub wants_receipts: bool,
    /// It wants to know the addresses of other nodes.
    pub wants_nodes: bool,
    /// See `Client::knows_ranges`.
    pub knows_ranges: bool,
}

/// The sequence of retry-after times from which a refused client gets its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetrySchedule {
    Common,
    /// That for an address which fills most of a queue, so that it does not postpone the return of others.
    Crowd,
}

/// The result of a handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admitted {
    Yes,
    /// The client is stalled. The handshake has to be repeated when it is resumed.
    Later(Stall),
    /// The client is closing.
    No,
}

#[derive(Debug, Default)]
pub(super) struct Admission {
    bucket: Bucket,
    new: Queue,
    returning: Queue,
    /// Number of clients that were admitted from the queues. It decides when a new client comes next.
    admitted: u64,
    /// Tokens of other shards, by the time from which each may be used. At most one for each returning
    /// client.
    borrowed: BinaryHeap<Reverse<Time>>,
    /// Number of requests for such tokens, which go to the other shards round-robin.
    borrow_requests: u64,
    /// When the next client that is refused may return, in nanoseconds.
    retry_ns: u64,
    /// The same for addresses that fill most of a queue, so that they do not postpone the return of others.
    crowd_retry_ns: u64,
    /// Number of returning clients that were admitted since `counted_since`.
    returned: u64,
    counted_since: Time,
    other_nodes: Vec<OtherNode>,
}

/// Another node with spare capacity.
#[derive(Debug)]
struct OtherNode {
    address: SmolStr,
    /// Clients per second that this node may send there.
    rate: u32,
    bucket: Bucket,
}

/// Until a client is admitted, its user is its address.
type Queue = SheddingQueue<ConnectionId>;

/// Token bucket that holds the tokens of one second, or one token. It stores only the time at which it is
/// full again, so it needs no refill. `interval_ns` is the time between two tokens.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Bucket {
    full_at_ns: u64,
}

impl Bucket {
    /// The time from which the bucket has a token. It may be in the past.
    pub(super) fn next_token(self, interval_ns: u64) -> Time {
        Time(self.full_at_ns.saturating_sub(SECOND_NS.saturating_sub(interval_ns)).div_ceil(1000))
    }

    fn take(&mut self, interval_ns: u64, now: Time) -> bool {
        let has_token = self.next_token(interval_ns) <= now;
        if has_token {
            self.reserve(interval_ns, now);
        }
        has_token
    }

    /// Takes the next token, even if it is not there yet. Returns the time from which it may be used.
    pub(super) fn reserve(&mut self, interval_ns: u64, now: Time) -> Time {
        let at = self.next_token(interval_ns);
        self.full_at_ns = self.full_at_ns.max(now.0.saturating_mul(1000)).saturating_add(interval_ns);
        at
    }
}

impl Admission {
    fn waiting(&self) -> usize {
        self.new.len() + self.returning.len()
    }

    /// The clients that wait. For checks.
    pub(super) fn queued(&self) -> impl Iterator<Item = ConnectionId> {
        self.new.iter().chain(self.returning.iter()).copied()
    }

    /// Gives the retry-after times out again if their clients do not return. Otherwise such clients could
    /// delay all others by ten minutes.
    fn release_unused_times(&mut self, interval_ns: u64, now: Time) {
        let period = now.since(self.counted_since);
        if period >= RETURNS_PERIOD {
            let times_due = period.as_nanos() as u64 / interval_ns;
            if self.returned < times_due / RETURNS_PART {
                self.retry_ns = 0;
            }
            self.returned = 0;
            self.counted_since = now;
        }
    }

    /// Whether more returning clients wait for this shard's own tokens than it has in a second.
    fn is_lagging(&self, interval_ns: u64) -> bool {
        self.returning.len().saturating_sub(self.borrowed.len()) as u64 > SECOND_NS / interval_ns
    }

    fn next_token(&self, interval_ns: u64) -> Time {
        let own = self.bucket.next_token(interval_ns);
        self.borrowed.peek().map_or(own, |Reverse(at)| own.min(*at))
    }

    /// The next waiting client, for a token that is due.
    ///
    /// `None` if no client waits. Returning clients come first, except for one admission in [`NEW_EACH`]. The
    /// caller takes the token.
    fn pop(&mut self, interval_ns: u64, now: Time) -> Option<ConnectionId> {
        // New clients lose their share while returning ones lag. Those come as fast as their own share serves
        // them, so chance alone would otherwise fill their queue.
        let is_lagging = self.is_lagging(interval_ns) || self.has_borrowed(now);
        let is_for_new = self.admitted.is_multiple_of(NEW_EACH)
            && (!is_lagging || self.are_returning_from_few_addresses());
        if self.returning.is_empty() || (is_for_new && !self.new.is_empty()) {
            self.new.pop()
        } else {
            self.returning.pop()
        }
    }

    /// Whether the returning clients come from few addresses, and the next new client comes from another one.
    fn are_returning_from_few_addresses(&self) -> bool {
        self.returning.len() > 2 * self.returning.users()
            && self.new.first_user().is_some_and(|address| !self.returning.has_user(address))
    }

    /// Uses a token that is due, a borrowed one first.
    fn take_token(&mut self, interval_ns: u64, now: Time) {
        if self.has_borrowed(now) {
            self.borrowed.pop();
        } else {
            self.bucket.reserve(interval_ns, now);
        }
        self.admitted += 1;
    }

    fn has_borrowed(&self, now: Time) -> bool {
        self.borrowed.peek().is_some_and(|Reverse(at)| *at <= now)
    }
}

/// The time between two tokens, for one shard's share of a rate.
fn interval_ns(turn: &Turn, per_second: u32) -> u64 {
    SECOND_NS * u64::from(turn.setup.shards) / u64::from(per_second.max(1))
}

/// The time between two clients that are told to come back, which leaves new clients their share.
pub(super) fn returning_interval_ns(turn: &Turn) -> u64 {
    interval_ns(turn, turn.config.admissions_per_second) * NEW_EACH / (NEW_EACH - 1)
}

impl ClientsState {
    /// Number of clients that wait for admission.
    pub(crate) fn awaiting_admission(&self) -> usize {
        self.admission.waiting()
    }

    /// When the next of them can be admitted.
    pub fn next_admission(&self, turn: &Turn) -> Option<Time> {
        (self.admission.waiting() > 0)
            .then(|| self.admission.next_token(interval_ns(turn, turn.config.admissions_per_second)))
    }

    /// Another shard has lent a token that may be used from this time on, or has none to lend.
    pub fn handle_lent_admission(&mut self, at: Option<Time>) {
        // The client for which it was borrowed may have been served meanwhile, and a spare token would add to
        // the next burst.
        if self.admission.borrowed.len() < self.admission.returning.len() {
            self.admission.borrowed.extend(at.map(Reverse));
        }
    }

    /// Sets the nodes to which refused clients are sent.
    pub fn set_other_nodes(&mut self, nodes: &SpareCapacity) {
        let before = std::mem::take(&mut self.admission.other_nodes);
        let node = |(address, rate): &(SmolStr, u32)| {
            // A node keeps its bucket, or each update would allow another burst.
            let bucket = before.iter().find(|node| node.address == *address).map(|node| node.bucket);
            OtherNode { address: address.clone(), rate: *rate, bucket: bucket.unwrap_or_default() }
        };
        self.admission.other_nodes = nodes.iter().take(ADDRESSES_MAX).map(node).collect();
    }
}

impl Clients<'_> {
    fn interval_ns(&self) -> u64 {
        interval_ns(self.turn, self.turn.config.admissions_per_second)
    }

    /// Decides about the handshake of a client. If it is admitted, it is open and has [`Answer::Connected`].
    ///
    /// The protocol calls this for each handshake, and again after [`Admitted::Later`]. A client is refused
    /// if the node is excluded from its cluster or drains, if it gets no slot or cannot wait in a queue, if
    /// its credentials are invalid, or if its user has reached a limit.
    pub(crate) fn connect(&mut self, id: ConnectionId, credentials: &Credentials<'_>, now: Time) -> Admitted {
        // The node has been excluded from its cluster for so long that it closes all its connections.
        if self.state.redirects.all() == Redirect::Closed {
            self.state.begin_close(id.slot, CloseCode::Excluded);
            return Admitted::No;
        }
        if matches!(self.state.redirects.all(), Redirect::Drain { .. }) && id.has_socket() {
            return self.refuse_while_draining(id);
        }
        if self.turn.routes().awaits_classes {
            debug!(client = ?id, "refusing a client, because the node is changing its classes at its start");
            self.state.begin_close(id.slot, CloseCode::NotReady);
            return Admitted::No;
        }
        // The connection was accepted beyond the limit, but a slot may have become free since.
        if self.state[id.slot].gate == Gate::Full
            && self.state.has_free_slot(self.turn.stats.load(Stat::Connections) as usize)
        {
            self.state[id.slot].gate = Gate::New;
        }
        // A client beyond the limit may get the slot of a silent connection or of a larger user, but there is
        // no slot in which it could wait.
        let is_surplus = self.state[id.slot].gate == Gate::Full;
        // A silent connection is one that has a slot, but has not sent its handshake yet.
        let silent = is_surplus.then(|| self.state.silent_with_slot()).flatten();
        if is_surplus {
            let can_get_slot = silent.is_some() || self.state.ledger.can_free_slot();
            if !can_get_slot || !self.take_token(id, now) {
                return self.refuse_at_limit(id, CloseCode::ConnectionsMax, now);
            }
        } else if !self.take_token(id, now) {
            return self.queue(id, credentials.is_returning, now);
        }
        // Credentials are checked only after the surge control, because that is the expensive part of a
        // handshake.
        // A password or a cookie is checked by another thread, which the client has to wait for.
        if self.begin_login(id, credentials.token, now) {
            return Admitted::Later(Stall::Login);
        }
        let authorization = match self.authenticate(id, credentials, now) {
            Ok(authorization) => authorization.map(Box::new),
            Err(error) => {
                self.state.begin_close(id.slot, error.close_code());
                self.state.report_denial(id, &error);
                return Admitted::No;
            }
        };
        // The producer is bound to the subject, so that no user can have the messages of another one dropped
        // as duplicates.
        let subject = authorization.as_ref().map(|authorization| authorization.subject.as_str());
        self.state[id.slot].set_producer(bound_producer(subject, credentials.producer));
        let address = self.state[id.slot].address;
        let config = &self.turn.config;
        let needs_slot_of_other_user = is_surplus && silent.is_none();
        // This charges the connection to its user. If it needs the slot of another user, it also marks that
        // the user with the most connections has to lose one.
        let admitted = self.state.ledger.admit(
            id.slot,
            address,
            authorization.as_deref(),
            needs_slot_of_other_user,
            config,
        );
        if let Err(limit) = admitted {
            return self.refuse_at_limit(id, limit.close_code(), now);
        }
        // The silent connection is the one beyond the limit now. It is touched because that shortens its time
        // for the handshake.
        if let Some(slot) = silent {
            self.state[slot].gate = Gate::Full;
            self.state.touch(slot);
        }
        debug!(
            client = ?id,
            %address,
            subject = authorization.as_ref().map(|authorization| authorization.subject.as_str()),
            is_returning = credentials.is_returning,
            "client admitted"
        );
        let client = &mut self.state.rows[id.slot];
        client.phase = Phase::Open;
        client.was_connected = true;
        client.authorization = authorization;
        // Without this, the client would be told of the withdrawal of a redirect that it never got.
        if self.state.redirects.all() == Redirect::None {
            self.state.redirects.mark_seen(client);
        }
        self.state.admission.returned += u64::from(credentials.is_returning);
        self.state.pending.remove(id.slot);
        client.requests.wants_receipts = credentials.wants_receipts;
        client.knows_ranges = credentials.knows_ranges;
        client.requests.answer(Answer::Connected { names_nodes: credentials.wants_nodes });
        if client.authorization.is_some() {
            // This queues the answer that tells the client that its token is accepted.
            client.requests.answer_token();
        }
        self.turn.stats.add(Stat::Sessions, 1);
        Admitted::Yes
    }

    /// Opens a client of the node itself. Operators have to be served during a surge too, and the admin
    /// server limits their requests. Like the internal client, it counts as no connection in metrics and
    /// queries.
    pub(crate) fn admit_trusted(&mut self, id: ConnectionId) {
        let client = &mut self.state.rows[id.slot];
        client.phase = Phase::Open;
        client.gate = Gate::Trusted;
        client.requests.wants_receipts = true;
        if self.state.redirects.all() == Redirect::None {
            self.state.redirects.mark_seen(client);
        }
        self.turn.stats.sub(Stat::Connections, 1);
    }

    /// Whether the surge control lets a client pass now. If so, the client has used a token.
    fn take_token(&mut self, id: ConnectionId, now: Time) -> bool {
        let interval_ns = self.interval_ns();
        // A client that was resumed from a queue has its token already. Any other must not overtake those
        // that wait.
        let has_token = self.state[id.slot].gate == Gate::Admitted
            || (self.state.admission.waiting() == 0 && self.state.admission.bucket.take(interval_ns, now))
            || mutations::on(Mutation::BucketIgnored);
        self.turn.stats.add(if has_token { Stat::Admitted } else { Stat::AdmissionsDelayed }, 1);
        has_token
    }

    /// Lets a client wait for a token. If the queue is full, its last client is refused, which may be this
    /// one.
    fn queue(&mut self, id: ConnectionId, is_returning: bool, now: Time) -> Admitted {
        debug!(
            client = ?id,
            is_returning,
            waiting = self.state.admission.waiting(),
            "client waits for admission"
        );
        self.state[id.slot].gate = Gate::Queued;
        let interval_ns = self.interval_ns();
        let address = self.state.ledger.user_key(id.slot);
        let admission = &mut self.state.admission;
        // A queue holds the clients of one second. That of returning clients holds two, because chance
        // decides their shards.
        let (queue, seconds, borrowed) = if is_returning {
            (&mut admission.returning, 2, admission.borrowed.len())
        } else {
            (&mut admission.new, 1, 0)
        };
        queue.push(address, id);
        if queue.len() as u64 > (seconds * SECOND_NS / interval_ns).max(1) + borrowed as u64 {
            let is_of_crowd = queue.most_of_one_user() > queue.len() / 2 + 1;
            let schedule = if is_of_crowd { RetrySchedule::Crowd } else { RetrySchedule::Common };
            // The newest client of the address with the most clients loses its place.
            if let Some(last) = queue.shed() {
                self.refuse_in_surge(last, schedule, now);
            }
        }
        if is_returning && self.state.admission.is_lagging(interval_ns) {
            self.borrow_admission();
        }
        if self.state[id.slot].close_code().is_some() {
            Admitted::No
        } else {
            Admitted::Later(Stall::Admission)
        }
    }

    /// Asks another shard for a token. If that shard has none or its ring is full, the next returning client
    /// asks the next one.
    fn borrow_admission(&mut self) {
        let shards = u64::from(self.turn.setup.shards);
        // A node with only one shard has no other one to ask.
        let Some(step) = self.state.admission.borrow_requests.checked_rem(shards - 1) else { return };
        self.state.admission.borrow_requests += 1;
        let to = ShardId(((u64::from(self.turn.setup.id.0) + 1 + step) % shards) as u16);
        let quotas = self.outbox.quotas_mut();
        if quotas.requests(to) > 0 && quotas.take_request(to) {
            self.outbox.send_to_shard(to, ShardCommand::BorrowAdmission);
        }
    }

    /// Lends the next token, unless the returning clients here would then wait for more than a second.
    ///
    /// `to` is the shard that has asked for the token. It gets a reply in either case.
    pub fn lend_admission(&mut self, to: ShardId, now: Time) {
        let interval_ns = self.interval_ns();
        let Admission { bucket, returning, .. } = &mut self.state.admission;
        let served_at = bucket.next_token(interval_ns).max(now)
            + Duration::from_nanos(returning.len() as u64 * interval_ns);
        let at = (served_at < now + Duration::from_secs(1)).then(|| bucket.reserve(interval_ns, now));
        self.outbox.send_to_shard(to, ShardCommand::LentAdmission(at));
    }

    /// Resumes waiting clients while there are tokens.
    pub(super) fn admit_waiting(&mut self, now: Time) {
        if self.state.admission.waiting() == 0 {
            return;
        }
        let interval_ns = self.interval_ns();
        let work_max = self.turn.end_of_share();
        while self.turn.work < work_max
            && self.state.admission.next_token(interval_ns) <= now
            && let Some(id) = self.state.admission.pop(interval_ns, now)
        {
            self.turn.work += work::SUBSCRIPTION;
            // A client that has left or was closed stays in its queue, and must not use up a token.
            if self.state.resume(id, Stall::Admission) {
                self.state[id.slot].gate = Gate::Admitted;
                self.state.admission.take_token(interval_ns, now);
            }
        }
        if self.state.admission.waiting() == 0 {
            // Saved tokens would add to the burst that the bucket allows.
            self.state.admission.borrowed.clear();
        }
    }

    /// Refuses a client in a queue, unless it has left or was closed meanwhile.
    ///
    /// The client is closed with [`CloseCode::Surge`]. It is told the next retry-after time of `schedule`,
    /// and the addresses of other nodes that have capacity.
    pub(crate) fn refuse_in_surge(&mut self, id: ConnectionId, schedule: RetrySchedule, now: Time) {
        if self.state.get(id).is_none_or(|client| client.phase != Phase::Connecting) {
            return;
        }
        let interval_ns = self.interval_ns();
        let addresses = self.other_nodes(now);
        let now_ns = now.0.saturating_mul(1000);
        let admission = &mut self.state.admission;
        admission.release_unused_times(interval_ns, now);
        // The client should not return before the clients that wait now are admitted.
        let drained_ns = now_ns + (admission.waiting() as u64 + 1) * interval_ns;
        let next_ns = match schedule {
            RetrySchedule::Common => &mut admission.retry_ns,
            RetrySchedule::Crowd => &mut admission.crowd_retry_ns,
        };
        let retry_ns = drained_ns.max(*next_ns);
        let mut retry_after = Duration::from_nanos(retry_ns - now_ns);
        if retry_after > RETRY_AFTER_MAX {
            // The schedule is full. A random time at least keeps these clients from returning together.
            retry_after = Duration::from_secs(1 + self.turn.random.below(RETRY_AFTER_MAX.as_secs()));
        } else if addresses.is_empty() {
            // A client that is sent to another node is not expected back, so only this case uses up a time.
            *next_ns = retry_ns + returning_interval_ns(self.turn);
        }
        self.refuse(id, CloseCode::Surge, retry_after, addresses);
    }

    /// Refuses a client because of a limit of connections or of memory, which `code` names. Its retry-after
    /// time is random, see [`LIMIT_PAUSE`].
    fn refuse_at_limit(&mut self, id: ConnectionId, code: CloseCode, now: Time) -> Admitted {
        // A limit in the token is no lack of capacity, so the client is not sent to another node.
        let addresses = if code != CloseCode::TokenLimit { self.other_nodes(now) } else { Vec::new() };
        let retry_after = LIMIT_PAUSE + LIMIT_PAUSE * self.turn.random.below(1024) as u32 / 1024;
        self.refuse(id, code, retry_after, addresses);
        Admitted::No
    }

    /// A load balancer may send clients here until its health check has noticed the drain. They try again
    /// after their own delay.
    fn refuse_while_draining(&mut self, id: ConnectionId) -> Admitted {
        let addresses = self.turn.routes().others().into_iter().map(SmolStr::new).collect();
        self.state.begin_close(id.slot, CloseCode::Shutdown);
        self.state.set_close_detail(id.slot, CloseDetail::Retry { after_ms: 0, addresses });
        Admitted::No
    }

    /// Closes a client that is not admitted, tells it when and where to try again, and logs that.
    fn refuse(&mut self, id: ConnectionId, code: CloseCode, retry_after: Duration, addresses: Vec<SmolStr>) {
        self.turn.stats.add(Stat::Rejected, 1);
        self.state.begin_close(id.slot, code);
        let after_ms = retry_after.as_micros().div_ceil(1000) as u32;
        self.state.set_close_detail(id.slot, CloseDetail::Retry { after_ms, addresses });
        self.state.report_close(id, code);
    }

    /// Addresses for a client that is refused. It tries the first one, so it counts against the capacity of
    /// that node.
    fn other_nodes(&mut self, now: Time) -> Vec<SmolStr> {
        let nodes = &mut self.state.admission.other_nodes;
        let takes_client = |node: &mut OtherNode| node.bucket.take(interval_ns(self.turn, node.rate), now);
        let first = nodes.iter_mut().position(takes_client).unwrap_or(nodes.len());
        nodes[first..].iter().map(|node| node.address.clone()).collect()
    }
}
