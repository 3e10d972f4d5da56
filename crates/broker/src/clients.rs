//! [`Clients`]: one row for each connection, whatever protocol it speaks, and the decisions about who may
//! connect.
//!
//! While the input of a client is not read, the client is stalled. `touch` makes the event loop look at a
//! client again. Commands go to each other thread through a bounded ring buffer.
//!
//! | module | what it does |
//! | --- | --- |
//! | `client` | the row: identity, rights, phase, and the three parts below |
//! | `requests` | unanswered publishes and subscribes, and their answers |
//! | `window` | deliveries that the client has not acknowledged |
//! | `cursors` | the position of each subscription in its topic log |
//! | `admission` | surge control |
//! | `view` | what a protocol may read of a client |
//! | `ledger` | the account of each user, and the rule by which users share the budget |
//! | `pending` | connections that are not admitted yet, by address |
//! | `rates` | the publish rate of each user |
//! | `ring_queue` | clients that wait for a slot in a ring, by user |
//! | `reported_claims` | the misspelled claims that were logged |
//! | `user_windows` | the bytes of each user's publishes that have no result yet |
//! | `large_bodies` | the bodies that are received or sent in pieces |
//! | `busiest` | the users that cause the most work |
//! | `access` | tokens and rights |
//! | `presented` | the credentials of a new client, and the authorization that they give it |
//! | `logins` | the queue of passwords and cookies that wait to be checked |
//! | `failed_logins` | the wait after wrong passwords |
//! | `subscription_tokens` | the tokens of single subscriptions |
//! | `redirect` | asks clients to use another node, and tells all of them that the node stops |
//! | `dismissals` | clients that have to reconnect, and are closed at the rate of admission |
//!
//! Nothing is queued as bytes here. An answer is a small value, and a delivery is a cursor that has not
//! reached the end of its log. A protocol encodes both when its socket is writable.

mod access;
mod admission;
mod busiest;
mod client;
pub mod cursors;
mod dismissals;
mod failed_logins;
pub mod large_bodies;
pub mod ledger;
mod logins;
mod pending;
mod presented;
mod rates;
mod redirect;
pub mod reported_claims;
pub mod requests;
mod ring_queue;
mod subscription_tokens;
mod user_windows;
mod view;
pub mod window;

pub use access::Denial;
pub(crate) use access::{Renewed, SubscriptionTokenError};
pub use admission::{Admitted, Credentials, RetrySchedule};
pub use client::Stall;
pub use client::{Abilities, Client, CloseDetail, Phase};
pub(crate) use ledger::Exceeded;
pub use ledger::RESERVE_PART;
pub(crate) use redirect::{Advice, Redirects};
pub use view::ClientView;

use crate::collections::columns::Column;
use crate::commands::Outbox;
use crate::commands::command::{PublishRefusal, PublishRequest, PublishResult, WindowCharge};
use crate::log::topic_log::SubscriberRef;
use crate::numbers::RequestNumber;
use crate::partition::Reply;
use crate::stats::{Stat, percent};
use crate::turn::Turn;
use crate::turn::wake::Wake;
use access::AccessChecks;
use admission::Admission;
use busiest::Busiest;
use client::Gate;
use cursors::Sub;
use dismissals::Dismissals;
use large_bodies::LargeBodies;
use ledger::Ledger;
use logins::Logins;
use multibeam_model::class::Storage;
use multibeam_model::identity::{ClientAddress, User};
use multibeam_model::ids::ClientSlot;
use multibeam_model::ids::EXTRA_SLOT;
use multibeam_model::mutations::{self, Mutation};
use multibeam_model::{ConnectionId, ShardId, Time};
use multibeam_wire::{CloseCode, ErrorCode, ProducerId};
use pending::Pending;
use presented::Presented;
use rates::Rates;
use reported_claims::ReportedClaims;
use requests::Answer;
use ring_queue::RingQueue;
use std::collections::{BTreeMap, VecDeque};
use std::ops::{Index, IndexMut};
use subscription_tokens::SubscriptionTokens;
use tracing::debug;
use user_windows::UserWindows;
use window::Runs;

/// Bytes in flight to a member of a group. The shard remembers each of these deliveries, and the next member
/// of a partition waits for them.
const MEMBER_WINDOW_MAX: u32 = 64 * 1024;

/// The state that [`Clients`] works on. Indexing by slot panics if the slot has no client.
#[derive(Debug, Default)]
pub struct ClientsState {
    pub ledger: Ledger,
    pub(crate) busiest: Busiest,
    pub(crate) large_bodies: LargeBodies,
    rows: Column<Client>,
    runs: Runs,
    /// Clients whose output, deadline or stall may have changed.
    touched: VecDeque<ConnectionId>,
    /// For each thread, the clients that wait for a free slot in the ring to it.
    awaiting_ring: Vec<RingQueue>,
    /// Clients whose further input waits for the next turn.
    awaiting_turn: Vec<ConnectionId>,
    /// The share of the client whose input is being handled.
    reading: Option<InputShare>,
    /// Few clients have one at any time, so it is not part of the row.
    close_details: BTreeMap<ClientSlot, CloseDetail>,
    redirects: Redirects,
    admission: Admission,
    dismissals: Dismissals,
    pending: Pending,
    rates: Rates,
    session_rates: Rates,
    disk_windows: UserWindows,
    memory_windows: UserWindows,
    checks: AccessChecks,
    subscription_tokens: SubscriptionTokens,
    presented: BTreeMap<ClientSlot, Presented>,
    logins: Logins,
    reported_claims: ReportedClaims,
    /// Whether the node is stopping.
    is_stopping: bool,
}

/// The part of a turn that the input of one client may use.
#[derive(Clone, Copy, Debug)]
struct InputShare {
    client: ConnectionId,
    /// The value of [`Turn::work`] at which it ends.
    work_max: u64,
}

/// What a user's window for publishes without a result says about one more publish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UserWindow {
    Open,
    /// The client has to be stalled until earlier publishes have their results.
    Full,
    /// The user has waited for a result in vain, so the publish has to be refused with this code.
    Stuck(ErrorCode),
}

/// The clients of a shard, with the owners that they use.
pub struct Clients<'a> {
    pub state: &'a mut ClientsState,
    pub turn: &'a mut Turn,
    pub outbox: &'a mut Outbox,
}

/// A client, with the shared state that is needed to make its output.
pub(crate) struct ClientOutput<'a> {
    pub(crate) client: &'a mut Client,
    pub(crate) runs: &'a mut Runs,
    pub(crate) redirects: &'a Redirects,
    pub(crate) close_detail: Option<&'a CloseDetail>,
}

impl Index<ClientSlot> for ClientsState {
    type Output = Client;

    #[inline]
    #[track_caller]
    fn index(&self, slot: ClientSlot) -> &Client {
        &self.rows[slot]
    }
}

impl IndexMut<ClientSlot> for ClientsState {
    #[inline]
    #[track_caller]
    fn index_mut(&mut self, slot: ClientSlot) -> &mut Client {
        &mut self.rows[slot]
    }
}

impl ClientsState {
    /// `threads` is the number of threads to which the shard has a ring. `secret` keys the hash by which the
    /// ledger finds users.
    pub fn new(threads: usize, secret: u64) -> Self {
        Self {
            ledger: Ledger::new(secret),
            awaiting_ring: std::iter::repeat_with(RingQueue::default).take(threads).collect(),
            ..Self::default()
        }
    }

    /// `None` if the connection is gone.
    #[inline]
    pub fn get(&self, id: ConnectionId) -> Option<&Client> {
        self.rows.at(id.slot).filter(|client| client.generation == id.generation)
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, id: ConnectionId) -> Option<&mut Client> {
        self.rows.at_mut(id.slot).filter(|client| client.generation == id.generation)
    }

    /// The client in a slot, if there is one, with its id.
    pub(crate) fn at(&self, slot: ClientSlot) -> Option<(ConnectionId, &Client)> {
        self.rows.at(slot).map(|client| (ConnectionId { slot, generation: client.generation }, client))
    }

    /// The id of the client in a slot.
    #[inline]
    pub(crate) fn id(&self, slot: ClientSlot) -> ConnectionId {
        ConnectionId { slot, generation: self[slot].generation }
    }

    /// `None` if the subscription has ended.
    pub(crate) fn sub(&self, subscriber: SubscriberRef) -> Option<&Sub> {
        self.rows.at(subscriber.client)?.cursors.at(subscriber.sub)
    }

    /// The internal client, while it is connected.
    pub(crate) fn internal(&self) -> Option<&Client> {
        self.rows.at(EXTRA_SLOT)
    }

    /// All slots in use are below this.
    pub(crate) fn slots(&self) -> u32 {
        self.rows.slots()
    }

    /// The client in the highest slot below `end`, for a scan over several turns. It finds only clients with
    /// a socket.
    pub(crate) fn last_below(&self, end: ClientSlot) -> Option<ConnectionId> {
        (0..end).rev().find_map(|slot| Some(self.at(slot)?.0))
    }

    /// The clients of the HTTP API.
    pub(crate) fn socketless_ids(&self) -> Vec<ConnectionId> {
        self.rows.socketless_slots().map(|slot| self.id(slot)).collect()
    }

    /// All clients but the internal one.
    pub fn ids(&self) -> impl Iterator<Item = ConnectionId> {
        self.rows.iter().map(|(slot, client)| ConnectionId { slot, generation: client.generation })
    }

    #[inline]
    pub(crate) fn prefetch(&self, slot: ClientSlot) {
        self.rows.prefetch(slot);
    }

    #[inline]
    pub(crate) fn for_output(&mut self, slot: ClientSlot) -> ClientOutput<'_> {
        let client = &mut self.rows[slot];
        // Only a closing client can have a detail, so all others are spared the search.
        let close_detail = client.close_code().and_then(|_| self.close_details.get(&slot));
        ClientOutput { client, runs: &mut self.runs, redirects: &self.redirects, close_detail }
    }

    /// Adds the internal client, which needs no admission.
    pub(crate) fn open_internal(&mut self, id: ConnectionId, producer: ProducerId, now: Time) {
        let mut client = Client::new(id.generation, now);
        client.set_producer(producer);
        client.phase = Phase::Open;
        client.gate = Gate::Trusted;
        client.requests.wants_receipts = true;
        self.rows.put(id.slot, client);
    }

    /// The connection exceeds `connections_max`, the limit of the shard. It is refused unless a slot can be
    /// found when it asks for admission.
    pub fn mark_surplus(&mut self, id: ConnectionId, connections_max: usize) {
        self.pending.connections_max = connections_max;
        if let Some(client) = self.get_mut(id) {
            client.gate = Gate::Full;
        }
    }

    /// Sets the address of a client before its handshake. It is the user of the client until a token names
    /// another one.
    pub fn set_address(&mut self, id: ConnectionId, address: ClientAddress) {
        if let Some(client) = self.get_mut(id).filter(|client| client.phase == Phase::Connecting) {
            client.address = address;
            self.ledger.assign(id.slot, User::Address(address));
            // Pending connections are counted by address, so this one moves to the count of its real address.
            if let Some(accepted_at) = self.pending.remove(id.slot) {
                self.pending.insert(id.slot, address, accepted_at);
            }
        }
    }

    /// Lets the event loop check the client in this slot.
    #[inline]
    pub(crate) fn touch(&mut self, slot: ClientSlot) {
        let client = &mut self.rows[slot];
        if !std::mem::replace(&mut client.is_touched, true) {
            self.touched.push_back(ConnectionId { slot, generation: client.generation });
        }
    }

    /// Makes a cursor pending, and touches its client. A cursor that has not started yet is left alone,
    /// because its start makes it pending.
    #[inline(always)]
    pub(crate) fn wake_subscriber(&mut self, subscriber: SubscriberRef) {
        let client = &mut self.rows[subscriber.client];
        // This is `touch` without a second lookup of the row. A cursor that was pending before needs no
        // touch, because its client already waits for its socket or its window.
        if !client.cursors[subscriber.sub].is_waiting()
            && client.cursors.push_pending(subscriber.sub)
            && !std::mem::replace(&mut client.is_touched, true)
        {
            self.touched.push_back(ConnectionId { slot: subscriber.client, generation: client.generation });
        }
    }

    /// The next client whose output, deadline or stall may have changed.
    #[inline]
    pub fn poll_touched(&mut self) -> Option<ConnectionId> {
        loop {
            let id = self.touched.pop_front()?;
            // A client that has left stays in the queue.
            if let Some(client) = self.get_mut(id) {
                client.is_touched = false;
                return Some(id);
            }
        }
    }

    /// Queues an answer for a client, and touches the client so that the answer is sent. A refusal is logged.
    pub(crate) fn answer(&mut self, slot: ClientSlot, answer: Answer) {
        log_refusal(self.id(slot), answer);
        self[slot].requests.answer(answer);
        self.touch(slot);
    }

    /// Ends the stall of a client if it is of this kind. Returns false if it is not, or if the client has
    /// left.
    pub(crate) fn resume(&mut self, id: ConnectionId, stall: Stall) -> bool {
        let is_resumed = self
            .get_mut(id)
            .is_some_and(|client| client.stalled.take_if(|present| *present == stall).is_some());
        if is_resumed {
            self.touch(id.slot);
        }
        is_resumed
    }

    /// Moves a client to [`Phase::Closing`]. Returns false if it is closing already, and keeps its first code
    /// then. The caller ends its subscriptions. Every close code of every protocol passes through here.
    pub(crate) fn begin_close(&mut self, slot: ClientSlot, code: CloseCode) -> bool {
        let client = &mut self[slot];
        if client.close_code().is_some() {
            return false;
        }
        debug!(
            client = ?ConnectionId { slot, generation: client.generation },
            code = code.label(),
            phase = ?client.phase,
            stall = client.stalled.map(tracing::field::debug),
            "closing a client"
        );
        client.phase = Phase::Closing(code);
        // Its input is discarded from now on, so nothing has to resume it.
        client.stalled = None;
        // It no longer counts among the connections of its user. If it is not admitted yet, it becomes the
        // first of its address to be displaced.
        self.ledger.begin_close(slot);
        self.pending.end_grace(slot);
        self.touch(slot);
        true
    }

    /// Sets what a closing client is told besides its close code.
    pub(crate) fn set_close_detail(&mut self, slot: ClientSlot, detail: CloseDetail) {
        debug!(client = ?self.id(slot), ?detail, "telling a client why it is closed");
        self.close_details.insert(slot, detail);
    }

    /// From now on, new clients are closed at once. The others are closed in the next turns.
    pub fn stop(&mut self) {
        debug!("closing all clients because the node stops");
        self.is_stopping = true;
        // The announcement visits all clients, some in each turn, and closes them.
        self.begin_announcement();
    }

    pub const fn is_stopping(&self) -> bool {
        self.is_stopping
    }

    /// Applies an acknowledgement of `count` more deliveries, and the window in bytes that comes with it.
    /// Returns the client.
    #[inline]
    pub(crate) fn acknowledge(
        &mut self,
        slot: ClientSlot,
        count: u32,
        window: u32,
        now: Time,
    ) -> &mut Client {
        let client = &mut self.rows[slot];
        let window = if client.is_in_group { window.min(MEMBER_WINDOW_MAX) } else { window };
        client.window.acknowledge(&mut self.runs, count, window, now);
        // The next delivery may fit now. If it does not, staging it blocks the client again.
        client.is_blocked = false;
        client
    }

    /// When the shard needs its next turn for the sake of its clients.
    pub fn wake(&self, turn: &Turn) -> Wake {
        let dismissal = Wake::at(self.next_dismissal(turn));
        Wake::earliest([
            Wake::now_if(!self.touched.is_empty() || !self.awaiting_turn.is_empty()),
            Wake::now_if(self.checks.has_backlog() || self.redirects.has_backlog()),
            Wake::at(self.next_admission(turn)),
            Wake::at(self.logins.next_deadline()),
            Wake::at(self.disk_windows.next_deadline()),
            Wake::at(self.memory_windows.next_deadline()),
            // A turn closes only some of the clients whose time has come.
            if dismissal.is_due(turn.now) { Wake::Now } else { dismissal },
            Wake::at(self.next_token_expiry(turn)),
        ])
    }

    const fn user_windows(&mut self, storage: Storage) -> &mut UserWindows {
        match storage {
            Storage::Disk => &mut self.disk_windows,
            Storage::Memory => &mut self.memory_windows,
        }
    }

    /// Whether clients wait for a slot in the ring to `to`, or were resumed and have not taken theirs yet.
    pub fn awaits_ring(&self, to: ShardId) -> bool {
        let queue = &self.awaiting_ring[usize::from(to.0)];
        !queue.is_empty() || queue.is_contended()
    }

    /// Shrinks the containers. They keep their entries, because clients without a socket may still wait in
    /// them.
    pub fn release_memory(&mut self) {
        self.runs.shrink();
        self.touched.shrink_to_fit();
        self.dismissals.release_memory();
        self.logins.release_memory();
        self.awaiting_ring.iter_mut().for_each(RingQueue::release_memory);
    }

    pub fn invariants(&self, turn: &Turn) {
        let rows = || self.rows.iter().map(|(_, client)| client);
        let connections = rows().filter(|client| !client.is_trusted()).count();
        assert_eq!(connections as u64, turn.stats.load(Stat::Connections), "connections are miscounted");
        let sessions = rows().filter(|client| client.was_connected).count();
        assert_eq!(sessions as u64, turn.stats.load(Stat::Sessions), "sessions are miscounted");
        for client in rows().filter(|client| client.phase != Phase::Open || client.dismissal.is_some()) {
            assert!(
                client.cursors.iter().next().is_none(),
                "a client has subscriptions in phase {:?}",
                client.phase
            );
        }
        assert!(
            self.close_details.keys().all(|slot| self[*slot].close_code().is_some()),
            "an open client has a close detail"
        );
        self.ledger.invariants();
        self.large_bodies.invariants();
        self.pending.invariants(self);
    }

    /// Checks that each client that waits for something is in the queue that will wake it.
    pub fn check_wake_ups(&self, outbox: &Outbox) {
        let is_stalled = |stall| move |id: ConnectionId| self[id.slot].stalled == Some(stall);
        self.check_queue("output", |id| self[id.slot].is_touched, self.touched.iter().copied());
        let is_dismissed =
            |id: ConnectionId| self[id.slot].phase == Phase::Open && self[id.slot].dismissal.is_some();
        self.check_queue("their dismissal", is_dismissed, self.dismissals.queued());
        self.check_queue("the next turn", is_stalled(Stall::Turn), self.awaiting_turn.iter().copied());
        self.check_queue("admission", is_stalled(Stall::Admission), self.admission.queued());
        for (storage, windows) in
            [(Storage::Disk, &self.disk_windows), (Storage::Memory, &self.memory_windows)]
        {
            self.check_queue("their user's window", is_stalled(Stall::UserWindow(storage)), windows.queued());
        }
        let has_unsent_login = |id| is_stalled(Stall::Login)(id) && !self.logins.is_sent(id);
        self.check_queue("their login", has_unsent_login, self.logins.unsent());
        for (to, queue) in (0..).map(ShardId).zip(&self.awaiting_ring) {
            let waiting = self.check_queue("a ring", is_stalled(Stall::RingFull(to)), queue.queued());
            assert!(
                waiting == 0 || outbox.quotas().will_resume(to),
                "nothing resumes the clients that wait for {to:?}"
            );
        }
        // A protocol checks its own stall whenever the client is touched.
        for id in self.all_ids().filter(|id| is_stalled(Stall::Requests)(*id)) {
            assert!(!self[id.slot].requests.is_idle(), "{id:?} waits for an answer, but has no request");
        }
    }

    /// Checks that `queue` has the clients that wait, and returns their number. It only counts, because it
    /// must not allocate.
    fn check_queue(
        &self,
        awaited: &str,
        waits: impl Fn(ConnectionId) -> bool,
        queue: impl Iterator<Item = ConnectionId>,
    ) -> usize {
        let waiting = self.all_ids().filter(|id| waits(*id)).count();
        let queued = queue.filter(|id| self.get(*id).is_some() && waits(*id)).count();
        assert!(
            queued >= waiting,
            "{waiting} clients wait for {awaited}, but only {queued} are in that queue"
        );
        waiting
    }

    /// All clients, with the internal one.
    fn all_ids(&self) -> impl Iterator<Item = ConnectionId> {
        self.ids().chain(self.at(EXTRA_SLOT).map(|(id, _)| id))
    }

    pub fn refresh_stats(&self, turn: &mut Turn) {
        let Turn { config, setup, stats, .. } = turn;
        let admissions = u64::from(config.admissions_per_second) + u64::from(setup.id.0);
        stats.refresh([
            (Stat::AdmissionsMax, admissions / u64::from(setup.shards)),
            (Stat::AdmissionsWaiting, self.awaiting_admission() as u64),
            (Stat::Users, self.ledger.users() as u64),
            (Stat::UsersBytes, self.ledger.bytes() as u64),
            (Stat::UsersBytesMax, config.users_bytes_max as u64),
            (Stat::UsersPercent, percent(self.ledger.bytes(), config.users_bytes_max)),
        ]);
    }
}

/// Writes an answer to the debug log if it refuses a request or withdraws a subscription.
fn log_refusal(id: ConnectionId, answer: Answer) {
    if let Answer::Refused { request, code, outcome } = answer {
        // The self-check of a shard is a request that is meant to be refused, and it repeats for ever.
        let is_self_check = id.is_internal() && code == ErrorCode::SubscriptionUnknown;
        if !is_self_check {
            debug!(client = ?id, request = request.0, code = code.label(), ?outcome, "refusing a request");
        }
    } else if let Answer::Unsubscribed { subscription, code } = answer {
        debug!(
            client = ?id,
            subscription = subscription.0,
            code = code.label(),
            "withdrawing a subscription"
        );
    }
}

impl Clients<'_> {
    /// Adds a connection that was just accepted.
    pub fn open(&mut self, id: ConnectionId, now: Time) {
        self.state.rows.put(id.slot, Client::new(id.generation, now));
        if id.has_socket() {
            // It is pending until it is admitted. `set_address` supplies its address later.
            self.state.pending.insert(id.slot, ClientAddress::UNKNOWN, now);
        }
        self.turn.stats.add(Stat::Connections, 1);
        if self.state.is_stopping {
            self.state.begin_close(id.slot, CloseCode::Shutdown);
        }
    }

    /// Removes a client without subscriptions, and releases all that is charged for it. Returns its row for
    /// the delivery history, unless it has neither been admitted nor been refused.
    pub(crate) fn remove(&mut self, id: ConnectionId) -> Option<Client> {
        let mut client = self.state.rows.take(id.slot).expect("the slot has a client");
        // This drops the credentials of a handshake that was never completed.
        self.state.take_presented(id.slot);
        self.state.large_bodies.remove(id.slot, &mut self.state.ledger);
        self.state.ledger.remove(id.slot);
        self.state.pending.remove(id.slot);
        self.state.subscription_tokens.remove_client(id.slot);
        client.window.release_all(&mut self.state.runs);
        // A trusted client is not counted as a connection.
        let connections = u64::from(!client.is_trusted());
        self.turn.stats.sub(Stat::Connections, connections);
        self.turn.stats.add(Stat::Closed, u64::from(!id.is_internal()));
        self.turn.stats.sub(Stat::Sessions, client.was_connected.into());
        // A client that was refused in its handshake has a close detail, with the cause or the time to retry.
        let is_refused = self.state.close_details.remove(&id.slot).is_some();
        (client.was_connected || is_refused).then_some(client)
    }

    /// Resumes the clients that have waited for this turn or for admission, and those whose wait for a window
    /// has timed out.
    pub fn begin_turn(&mut self, now: Time) {
        self.state.reading = None;
        self.state.awaiting_ring.iter_mut().for_each(RingQueue::begin_turn);
        self.admit_waiting(now);
        for id in std::mem::take(&mut self.state.awaiting_turn) {
            self.state.resume(id, Stall::Turn);
        }
        for storage in [Storage::Disk, Storage::Memory] {
            for id in self.state.user_windows(storage).take_overdue(now) {
                self.state.resume(id, Stall::UserWindow(storage));
            }
        }
    }

    /// Fails with the stall that the caller has to apply if the input of a client has used up its share of
    /// this turn. Input that comes in many pieces has one share, and the first request in a turn is always
    /// handled, so that every client makes progress.
    #[inline]
    pub(crate) fn check_share(&mut self, id: ConnectionId) -> Result<(), Stall> {
        let Some(InputShare { work_max, .. }) = self.state.reading.filter(|share| share.client == id) else {
            let work_max = self.turn.end_of_share().min(self.turn.config.turn_work_max);
            self.state.reading = Some(InputShare { client: id, work_max });
            return Ok(());
        };
        if self.turn.work < work_max || mutations::on(Mutation::WorkUnlimited) {
            Ok(())
        } else {
            Err(Stall::Turn)
        }
    }

    /// Stops reading the input of a client until the cause is gone.
    ///
    /// The client joins the queue from which that kind of stall is resumed, if the kind has one.
    pub(crate) fn stall(&mut self, id: ConnectionId, stall: Stall) {
        match stall {
            Stall::RingFull(to) => {
                self.turn.stats.add(Stat::RingFull, 1);
                self.state.awaiting_ring[usize::from(to.0)].push(self.state.ledger.user_key(id.slot), id);
            }
            Stall::Turn => {
                self.turn.stats.add(Stat::TurnFull, 1);
                self.state.awaiting_turn.push(id);
            }
            // These need no queue here: an answer, the admission, a login, the protocol or the window resumes
            // the client.
            Stall::Requests | Stall::Admission | Stall::Login | Stall::Protocol | Stall::UserWindow(_) => {}
        }
        self.state[id.slot].stalled = Some(stall);
        self.state.touch(id.slot);
    }

    /// Resumes as many of the clients that wait for the ring to `to` as it has free slots. Returns whether
    /// some still wait.
    pub fn resume_for_ring(&mut self, to: ShardId) -> bool {
        let at = usize::from(to.0);
        let free = self.outbox.quotas().requests(to);
        while let Some((user, id)) = self.state.awaiting_ring[at].pop(free) {
            // A client that has left or is closing stays in the queue, and must not have a slot kept for it.
            if self.state.resume(id, Stall::RingFull(to)) {
                self.state.awaiting_ring[at].keep_slot_for(user);
            }
        }
        !self.state.awaiting_ring[at].is_empty()
    }

    /// Reserves a slot in the ring to `to` for a request of a client, and one for its reply. Returns false if
    /// the client has to wait.
    #[inline]
    pub(crate) fn take_ring_slot(&mut self, id: ConnectionId, to: ShardId) -> bool {
        let queue = &mut self.state.awaiting_ring[usize::from(to.0)];
        let quotas = self.outbox.quotas_mut();
        // Slots are kept for the users that were resumed and have not been read yet. The ring is not full
        // then, so the quota has to be told that a client waits, or nothing would resume it.
        if queue.is_contended() && !queue.may_take(self.state.ledger.user_key(id.slot), quotas.requests(to)) {
            quotas.requests_wait(to, true);
            return false;
        }
        quotas.take_request(to)
    }

    /// Whether its user's window for this storage allows a client to publish `bytes`. If not, the client
    /// joins its queue.
    pub(crate) fn user_window(&mut self, id: ConnectionId, storage: Storage, bytes: usize) -> UserWindow {
        // A client that acts for the node itself has no window.
        if self.state[id.slot].is_trusted() {
            return UserWindow::Open;
        }
        let user = self.state[id.slot].user_id();
        let refusal = match storage {
            Storage::Disk => ErrorCode::DiskStalled,
            Storage::Memory => ErrorCode::Offline,
        };
        let budget = self.turn.config.publishes_budget();
        self.state.user_windows(storage).admit((id, user), bytes, budget, refusal, self.turn.now)
    }

    /// Charges the messages of a request to a window of its client's user, until the request returns.
    pub(crate) fn charge_user_window(&mut self, request: &mut PublishRequest, storage: Storage) {
        let user = self.state[request.connection.slot].user_id();
        // The message is copied for each key. A publish without keys has one copy.
        let bytes = request.keys.len().max(1) * request.entry_bytes();
        self.state.user_windows(storage).charge(user, bytes);
        request.window_charge = Some(WindowCharge { user, storage, bytes });
    }

    /// Releases what [`Clients::charge_user_window`] has charged for a request, if anything, and resumes
    /// clients that wait for that window.
    fn release_user_window(&mut self, request: &mut PublishRequest) {
        let Some(WindowCharge { user, storage, bytes }) = request.window_charge.take() else { return };
        let budget = self.turn.config.publishes_budget();
        // The windows are taken out for a moment, because resuming a client needs the rest of the state.
        let mut windows = std::mem::take(self.state.user_windows(storage));
        windows.release(user, bytes, budget, self.turn.now, |id| {
            self.state.resume(id, Stall::UserWindow(storage))
        });
        *self.state.user_windows(storage) = windows;
    }

    /// Resumes a client that had too many unanswered requests, if it has fewer now.
    #[inline]
    pub(crate) fn resume_for_requests(&mut self, id: ConnectionId) {
        let client = &self.state[id.slot];
        if client.stalled == Some(Stall::Requests) && !client.requests.are_full(&self.turn.config) {
            self.state.resume(id, Stall::Requests);
        }
    }

    /// Passes the result of a publish on to its client.
    ///
    /// A publish with keys gets one reply from each home shard of its keys, and is answered after the last
    /// one. A result that the client no longer waits for is dropped.
    #[inline]
    pub fn handle_reply(&mut self, reply: Reply) {
        match reply {
            Reply::One(id, request, result) => self.end_publish(id, request, result),
            Reply::Request(request) => self.handle_results(request),
        }
    }

    /// The part of [`Clients::handle_reply`] for a request that has come back with its results.
    #[inline(never)]
    fn handle_results(&mut self, mut request: Box<PublishRequest>) {
        // The charge belongs to the user, so it is released even if the client has left.
        self.release_user_window(&mut request);
        let id = request.connection;
        let number = request.request;
        if request.keys.is_empty() {
            self.end_publish(id, number, request.results[0]);
        } else if let Some(client) = self.waiting_client(id, number) {
            let mut refusals = request.results.iter().filter_map(|result| result.err());
            if let Some(first) = refusals.next() {
                debug!(
                    client = ?id,
                    request = number.0,
                    code = first.code.label(),
                    outcome = ?first.outcome,
                    keys = 1 + refusals.count(),
                    "refusing keys of a publish"
                );
            }
            let results = request.keys.iter().map(|(index, _)| *index).zip(request.results.iter().copied());
            if client.requests.end_keys(number, results) {
                self.publish_answered(id);
            }
        }
        // The request is kept for reuse.
        self.outbox.release_request(request);
    }

    /// Answers a publish without keys.
    pub(crate) fn end_publish(&mut self, id: ConnectionId, request: RequestNumber, result: PublishResult) {
        if let Some(client) = self.waiting_client(id, request) {
            if let Err(PublishRefusal { code, outcome }) = result {
                log_refusal(id, Answer::Refused { request, code, outcome });
            }
            client.requests.end_publish(request, result);
            // Of the many results that a publisher gets in one turn, only the first has to touch it.
            if !client.is_touched || client.stalled.is_some() {
                self.publish_answered(id);
            }
        }
    }

    /// The client, if it still waits for the result of a publish. It does not if it has left, which counts as
    /// a stale command, or if it was already told that the deadline has passed.
    #[inline]
    fn waiting_client(&mut self, id: ConnectionId, request: RequestNumber) -> Option<&mut Client> {
        let client = self.state.get_mut(id);
        let has_left = client.is_none();
        if let Some(client) = client
            && client.requests.waits(request)
        {
            return Some(client);
        }
        self.turn.stats.add(Stat::StaleCommands, has_left.into());
        debug!(client = ?id, request = request.0, has_left, "ignoring the late result of a publish");
        None
    }

    /// A publish has got its result, so its client has output and may send a further request.
    fn publish_answered(&mut self, id: ConnectionId) {
        self.resume_for_requests(id);
        self.state.touch(id.slot);
    }
}
