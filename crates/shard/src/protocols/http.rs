//! [`Api`]: the protocol of the HTTP API on the [`Broker`] interface. It runs each [`Call`] of an HTTP thread
//! on a client without a socket, which has the token and the address of the caller. So admission, rights and
//! the shares of a user apply as for any client. What the node itself publishes, such as notices and the feed
//! of the console, takes the same path with a trusted client.
//!
//! | module | what it does |
//! | --- | --- |
//! | `publish` | publishes the messages of a call, and collects their results |
//! | `history` | reads the events of a temporary subscription |
//! | `page` | keeps those that belong to the page |
//!
//! A client has one call at a time, and then waits a while for the next one of its caller. That saves a busy
//! caller the admission, the check of its token and a new producer for each request. Results wait until the
//! ring has a free slot. The HTTP threads limit them, because they charge each call to its user until the
//! result has arrived.
//!
//! The shard wakes a client when it may have output or may go on. A client that may not send requests is
//! stalled, and is woken when that ends.

mod history;
mod page;
mod publish;

use history::Reading;
use multibeam_broker::clients::{ClientsState, CloseDetail, Credentials, Phase};
use multibeam_broker::collections::columns::Table;
use multibeam_broker::collections::fair_queue::{FairQueue, UserKey};
use multibeam_broker::commands::Outbox;
use multibeam_broker::commands::call::{CALL_MAX, Call, CallRequest, CallResult, CallSender};
use multibeam_broker::commands::command::AdminCommand;
use multibeam_broker::interface::{Broker, PublishOrder};
use multibeam_broker::turn::wake::Wake;
use multibeam_broker::turn::work;
use multibeam_model::identity::ordinary_producer;
use multibeam_model::ids::{socketless_index, socketless_slot};
use multibeam_model::{ConnectionId, ShardId, Time};
use multibeam_random::mix;
use multibeam_wire::{CloseCode, ProducerId, SystemStart};
use publish::Publishing;
use smol_str::SmolStr;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use tracing::debug;

/// Time for which a client waits for the next call of its caller.
const IDLE_MAX: Duration = Duration::from_secs(10);

/// Clients that wait like that. Further ones are removed after their calls.
const IDLE_CLIENTS_MAX: usize = 256;

/// The state that [`Api`] works on.
#[derive(Debug, Default)]
pub(crate) struct ApiState {
    sessions: Table<Box<Session>>,
    idle: BTreeSet<(CallSender, ConnectionId)>,
    /// Clients that have to run, by user.
    due: FairQueue<ConnectionId>,
    timers: BTreeSet<(Time, ConnectionId)>,
    /// Results that wait for the ring of each calling thread, with the numbers of their calls.
    results: BTreeMap<ShardId, VecDeque<(u64, CallResult)>>,
}

/// What the protocol keeps beside the row of a client.
#[derive(Debug)]
struct Session {
    /// The client takes only the calls of this sender.
    caller: CallSender,
    /// The user whose share it uses. It does not change when the client is admitted.
    user: UserKey,
    /// The token that the client has.
    token: SmolStr,
    /// The sequence number of its last message without an idempotency key.
    last_number: u64,
    /// Whether its last publish had no idempotency key, so that the producer for the next such one is set.
    /// That costs two digests.
    has_own_producer: bool,
    call: Option<OpenCall>,
    /// The end of its call, or of its wait for the next one.
    deadline: Time,
    /// Its entry in [`ApiState::timers`].
    timer: Time,
    is_due: bool,
}

#[derive(Debug)]
struct OpenCall {
    /// The thread that has made the call, and has given it its number.
    from: ShardId,
    number: u64,
    call: Box<Call>,
    /// `None` until the client is admitted.
    operation: Option<Operation>,
}

/// What a call does on its client, and how far it has come.
#[derive(Debug)]
enum Operation {
    Publishing(Publishing),
    Reading(Reading),
}

/// A call that has its result.
struct EndedCall {
    call: OpenCall,
    result: CallResult,
}

/// The clients of the HTTP API on a shard.
pub(crate) struct Api<'a> {
    pub(crate) state: &'a mut ApiState,
    pub(crate) broker: Broker<'a>,
}

/// The highest bit keeps the numbers of these sessions apart from those of sockets.
const fn client_id(index: u32, used: u32) -> ConnectionId {
    ConnectionId { slot: socketless_slot(index), generation: used | 1 << 31 }
}

impl ApiState {
    /// `None` if the client is gone.
    fn session(&mut self, id: ConnectionId) -> Option<&mut Session> {
        let index = socketless_index(id.slot);
        self.sessions.used(index).filter(|used| client_id(index, *used) == id)?;
        self.sessions.at_mut(index).map(|session| &mut **session)
    }

    /// A client may have output, or may send requests again.
    pub(crate) fn handle_touched(&mut self, id: ConnectionId) {
        // A client that is due already is in the queue.
        let Some(session) = self.session(id).filter(|session| !session.is_due) else { return };
        session.is_due = true;
        let user = session.user;
        self.due.push(user, id);
    }

    /// Sends results while the rings to their threads have free slots.
    pub(crate) fn send_results(&mut self, outbox: &mut Outbox) {
        for (&thread, results) in &mut self.results {
            while let Some((number, result)) = results.pop_front_if(|_| outbox.quotas_mut().take(thread)) {
                outbox.send_to_admin(thread, AdminCommand::CallResult(number, Box::new(result)));
            }
        }
    }

    pub(crate) fn wake(&self) -> Wake {
        Wake::now_if(!self.due.is_empty()).min(Wake::at(self.timers.first().map(|(at, _)| *at)))
    }

    /// Number of clients.
    pub(crate) fn clients(&self) -> usize {
        self.sessions.len()
    }

    pub(crate) fn invariants(&self, clients: &ClientsState) {
        for (index, used, session) in self.sessions.iter() {
            let id = client_id(index, used);
            assert!(clients.get(id).is_some(), "{id:?} has no row");
            assert!(session.is_due || self.timers.contains(&(session.timer, id)), "{id:?} has no timer");
            assert_eq!(session.call.is_none(), self.idle.contains(&(session.caller.clone(), id)), "{id:?}");
        }
        assert!(self.idle.len() <= IDLE_CLIENTS_MAX, "{} clients are idle", self.idle.len());
        assert!(self.timers.len() <= self.sessions.len(), "a timer has outlived its client");
    }
}

impl Api<'_> {
    /// Gives a call to an idle client of its caller, or to a new one. The thread `from` has made the call,
    /// and gets its result with the same `number`. The work begins in [`Api::advance`].
    pub(crate) fn handle_call(&mut self, from: ShardId, number: u64, call: Box<Call>, now: Time) {
        let caller = call.sender.clone();
        let idle = self.state.idle.range((caller.clone(), ConnectionId::default())..).next();
        let id = match idle.filter(|(idle_caller, _)| *idle_caller == caller).cloned() {
            Some((idle_caller, id)) => {
                self.state.idle.remove(&(idle_caller, id));
                id
            }
            None => self.open(caller, now),
        };
        let session = self.state.session(id).expect("the client exists");
        session.call = Some(OpenCall { from, number, call, operation: None });
        session.deadline = now + CALL_MAX;
        self.state.handle_touched(id);
    }

    /// Creates a client for a caller. It connects when it first runs.
    fn open(&mut self, caller: CallSender, now: Time) -> ConnectionId {
        let address = caller.address();
        let token = SmolStr::default();
        let user = self.broker.key_of_user(&caller.user());
        let session = Session {
            caller,
            user,
            token,
            last_number: 0,
            has_own_producer: false,
            call: None,
            deadline: now,
            timer: now,
            is_due: false,
        };
        let (index, used) = self.state.sessions.insert(Box::new(session));
        let id = client_id(index, used);
        self.broker.open(id, address, now);
        id
    }

    /// Runs the clients that are due. Together they have the share of one connection in a turn.
    pub(crate) fn advance(&mut self, now: Time) {
        while let Some(&(at, id)) = self.state.timers.first()
            && at <= now
        {
            self.state.timers.pop_first();
            self.state.handle_touched(id);
        }
        let work_max = self.broker.turn().end_of_share();
        while let Some((_, id)) = self.state.due.pop_and_postpone() {
            let before = self.broker.turn().work;
            self.broker.turn().work += work::FRAME;
            self.run(id, now);
            self.broker.record_work(id, before);
            if self.broker.turn().work >= work_max {
                break;
            }
        }
    }

    /// Continues the call of a client. Afterwards the client has a timer, is due again, or is removed.
    fn run(&mut self, id: ConnectionId, now: Time) {
        let session = self.state.session(id).expect("only its own run removes a client");
        session.is_due = false;
        let timer = session.timer;
        self.state.timers.remove(&(timer, id));
        let session = self.state.session(id).expect("the client exists");
        let ended = session.advance(&mut self.broker, id, now);
        let client = self.broker.client(id);
        // The client can only take a further call if nothing of this one is left. One with a pending redirect
        // has to go, because a node that drains waits for its clients to leave.
        let is_usable = client.phase() == Phase::Open
            && client.are_requests_done()
            && !client.has_answers()
            && !client.is_redirect_owed()
            && now < session.deadline;
        let request_deadline = client.request_deadline();
        let caller = session.caller.clone();
        match ended {
            // A change of the classes has given the page other partitions. The call begins again on a new
            // client, so that its caller need not retry.
            Some(EndedCall {
                call: open,
                result: CallResult::Closed { code: CloseCode::TopicsMoved, .. },
            }) if now < session.deadline => {
                debug!(client = ?id, "repeating a call whose topics have moved");
                let deadline = session.deadline;
                self.remove(id);
                let id = self.open(caller, now);
                let session = self.state.session(id).expect("the client exists");
                session.call = Some(OpenCall { operation: None, ..open });
                session.deadline = deadline;
                return self.state.handle_touched(id);
            }
            Some(EndedCall { call: OpenCall { from, number, .. }, result }) => {
                session.deadline = now + IDLE_MAX;
                self.state.results.entry(from).or_default().push_back((number, result));
                // The client waits for the next call of its caller, unless it can't take one or too many
                // wait.
                if !is_usable || self.state.idle.len() >= IDLE_CLIENTS_MAX {
                    return self.remove(id);
                }
                self.state.idle.insert((caller, id));
            }
            // The client has waited for a further call in vain, or was closed meanwhile.
            None if session.call.is_none() && !is_usable => return self.remove(id),
            None => {}
        }
        let session = self.state.session(id).expect("the client exists");
        // It runs again when its call or its wait ends, or when its oldest publish times out.
        let timer = request_deadline.map_or(session.deadline, |at| at.min(session.deadline));
        session.timer = timer;
        self.state.timers.insert((timer, id));
    }

    fn remove(&mut self, id: ConnectionId) {
        let session = self.state.sessions.remove(socketless_index(id.slot)).expect("the client exists");
        self.state.idle.remove(&(session.caller, id));
        self.broker.close(id, CloseCode::Normal);
        self.broker.remove(id);
    }
}

impl Session {
    /// Continues the call, if there is one. Returns it with its result once it has ended.
    fn advance(&mut self, broker: &mut Broker<'_>, id: ConnectionId, now: Time) -> Option<EndedCall> {
        let mut open = self.call.take()?;
        let is_late = now >= self.deadline;
        self.authenticate(broker, id, &open.call.token, now);
        match broker.client(id).phase() {
            Phase::Open if open.operation.is_none() => {
                open.operation = Some(self.begin(broker, id, &open.call, now))
            }
            // The call has waited for admission until its deadline. `Surge` tells the caller that clients
            // connect faster than they are admitted, and when to retry.
            Phase::Connecting if is_late => broker.time_out(id, CloseCode::Surge, now),
            Phase::Connecting | Phase::Open | Phase::Ending | Phase::Closing(_) => {}
        }
        let result = match (&mut open.operation, &open.call.request) {
            (Some(Operation::Publishing(publishing)), CallRequest::Publish { key, messages }) => {
                let mut result = publishing.advance(broker, id, messages, is_late, now);
                // A call with an idempotency key may be a retry, so the refusal of a valid message gets the
                // outcome "unknown".
                if let (Some(CallResult::Published(results)), Some(_)) = (&mut result, key) {
                    publish::allow_for_earlier_attempts(results);
                }
                result
            }
            (Some(Operation::Reading(reading)), CallRequest::History(request)) => {
                reading.advance(broker, id, request, is_late, now)
            }
            // The client is not admitted yet. An operation always has the kind of its request.
            _ => None,
        };
        // The operation's own result comes first, because it tells which messages were stored before the
        // close.
        if let Some(result) = result.or_else(|| result_of_close(broker, id, now)) {
            return Some(EndedCall { call: open, result });
        }
        self.call = Some(open);
        None
    }

    /// Connects a new client with the token of its call, or gives that token to an open client. An open
    /// client whose token has expired or was revoked is closed.
    fn authenticate(&mut self, broker: &mut Broker<'_>, id: ConnectionId, token: &SmolStr, now: Time) {
        let client = broker.client(id);
        match (client.phase(), client.stalled()) {
            // The node's own calls need no token.
            (Phase::Connecting, _) if self.caller == CallSender::Node => broker.connect_node(id),
            (_, _) if self.caller == CallSender::Node => {}
            (Phase::Connecting, None) => {
                let credentials = Credentials {
                    client_id: "",
                    token,
                    producer: own_producer(broker, id),
                    is_returning: false,
                    wants_receipts: true,
                    wants_nodes: false,
                    knows_ranges: true,
                };
                // The caller finds the outcome in the phase of the client. A stalled client tries again when
                // it is resumed.
                let _ = broker.connect(id, &credentials, SystemStart::None, now);
            }
            (Phase::Open, _) if self.token != *token => broker.renew(id, token, now),
            (Phase::Open, _) => {
                // The check of all clients after a revocation only covers those with a socket.
                if broker.check_expiry(id, now).is_ok() {
                    broker.check_rights(id);
                }
                return;
            }
            // The client waits for admission or is closing, so it does not get the token.
            (Phase::Connecting | Phase::Ending | Phase::Closing(_), _) => return,
        }
        self.token = token.clone();
    }

    /// Begins the operation of a call on a client that is open. For a publish, this also chooses the
    /// producer.
    fn begin(&mut self, broker: &mut Broker<'_>, id: ConnectionId, call: &Call, now: Time) -> Operation {
        match &call.request {
            CallRequest::Publish { key: Some(key), messages } => {
                broker.use_key(id, key);
                self.has_own_producer = false;
                // The order makes a partition refuse a message unless the one before it there is stored.
                let order = Some(PublishOrder::new(&broker.turn().config.classes));
                // The key gives the producer, and each attempt numbers its messages from the start, so that a
                // retry is recognised as a duplicate.
                let mut last_number = 0;
                Operation::Publishing(Publishing::new(broker, id, messages, &mut last_number, order, now))
            }
            CallRequest::Publish { key: None, messages } => {
                if !std::mem::replace(&mut self.has_own_producer, true) {
                    let producer = own_producer(broker, id);
                    broker.use_producer(id, producer);
                }
                // Without a key there is no retry that a later message could overtake.
                let order = None;
                Operation::Publishing(Publishing::new(
                    broker,
                    id,
                    messages,
                    &mut self.last_number,
                    order,
                    now,
                ))
            }
            CallRequest::History(_) => Operation::Reading(Reading::default()),
        }
    }
}

/// The producer of a client's messages without an idempotency key. No other client of this process has it.
fn own_producer(broker: &mut Broker<'_>, id: ConnectionId) -> ProducerId {
    let setup = &broker.turn().setup;
    let seed = mix(mix(!setup.seed) ^ u64::from(setup.id.0));
    ordinary_producer(u128::from(mix(seed)) << 64 | u128::from(mix(seed ^ u64::from(id.generation))))
}

/// The result for a call whose client is closing. `None` for any other client.
fn result_of_close(broker: &mut Broker<'_>, id: ConnectionId, now: Time) -> Option<CallResult> {
    let out = broker.outgoing(id, now);
    let code = out.client().close_code()?;
    let (detail, retry_after_ms) = match out.close_detail() {
        None => (code.sentence(), 0),
        Some(CloseDetail::Text(detail)) => (detail.as_str(), 0),
        Some(CloseDetail::Retry { after_ms, .. }) => (code.sentence(), *after_ms),
    };
    Some(CallResult::Closed { code, detail: detail.to_owned(), retry_after_ms })
}
