//! Mailbox task of the runtime thread: probes the shards for `/healthz`, passes on the cluster metadata,
//! wakes the shards after a reload, tells the shards to redirect clients, and tells them to stop.
//!
//! One task owns the mailbox ([`serve_mailbox`]); the admin server, [`crate::run()`] and the cluster tasks
//! call it through [`Control`]. A probe uses the same ring and doorbell as all commands, so an answer shows
//! that both work. Each shard has at most one unanswered request, so one reply slot is enough.
//!
//! A shard answers these requests in the turn in which it takes them. Nothing that waits for another node or
//! a disk may use that slot, because the routes that end such a wait need it.

mod queries;

use crate::platform::{Platform, RuntimeMailbox};
use crate::shard::kernel::Mailbox;
use multibeam_broker::commands::command::{Redirect, RuntimeCommand, ShardCommand, SpareCapacity};
use multibeam_broker::commands::login::{Login, LoginResult};
use multibeam_broker::commands::self_checks::SelfChecks;
use multibeam_broker::stats::NodeCounters;
use multibeam_cluster::Surplus;
use multibeam_model::class::{ClassSet, DropReason, PartitionId, PlanId};
use multibeam_model::routes::{Proposal, Routes};
use multibeam_model::{ConnectionId, Replica, Time};
use multibeam_replication::PROBATION_MAX;
use queries::PendingQuery;
use std::collections::{BTreeMap, VecDeque};
use std::mem::discriminant;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};

/// A shard that does not answer a probe within this time is reported as silent. A turn takes milliseconds;
/// the rest is tolerance for a machine that stalls briefly.
pub const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Queued requests to the mailbox task.
const REQUESTS_MAX: usize = 64;

/// Health requests that share the next round of probes.
const WAITING_MAX: usize = 64;

/// Result of a round of probes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Health {
    /// Shards that did not answer within [`PROBE_TIMEOUT`].
    pub silent: Vec<usize>,
    /// Number of shards probed.
    pub shards: usize,
    /// The node is stopping.
    pub stopping: bool,
    /// The last report of each shard. That of a silent shard is from an earlier round.
    pub self_checks: Vec<SelfChecks>,
}

impl Health {
    /// Whether all shards answered and the node is not stopping.
    #[must_use]
    pub fn is_good(&self) -> bool {
        self.silent.is_empty() && !self.stopping
    }
}

#[derive(Debug)]
pub(crate) enum Request {
    Health(oneshot::Sender<Health>),
    Query(PendingQuery),
}

/// Handle of the mailbox task.
#[derive(Clone, Debug)]
pub struct Control {
    requests: mpsc::Sender<Request>,
    /// Only the latest value counts. With a single receiver the order of wake-ups is deterministic.
    redirect: watch::Sender<Redirect>,
    balance: watch::Sender<Surplus>,
    routes: watch::Sender<Arc<Routes>>,
    room: watch::Sender<SpareCapacity>,
    counters: watch::Sender<Arc<NodeCounters>>,
    settings_changed: watch::Sender<()>,
    served: watch::Receiver<u64>,
    slow: watch::Receiver<SlowUntil>,
    stop: mpsc::Sender<()>,
    login_results: mpsc::UnboundedSender<(usize, ShardCommand)>,
}

/// A login with its shard and its connection. Each shard limits the number of its logins.
pub type ShardLogin = (usize, Box<(ConnectionId, Login)>);

/// What the shards ask of the cluster tasks.
#[derive(Debug)]
pub struct FromShards {
    pub proposals: Proposals,
    pub logins: mpsc::UnboundedReceiver<ShardLogin>,
}

/// For each replica, the time until which a shard considers it slow.
type SlowUntil = BTreeMap<Replica, Time>;

/// A change of the metadata that a shard proposes.
#[derive(Debug, PartialEq, Eq)]
pub enum ShardProposal {
    /// Changes of the partition states where it leads.
    Records(Box<[(PartitionId, Proposal)]>),
    /// The end of a plan whose children this node cannot fill.
    DropPlan { plan: PlanId, reason: DropReason },
}

/// What the shards of this node propose.
pub type Proposals = mpsc::Receiver<ShardProposal>;

/// Batches of proposals that wait for the cluster tasks. More are dropped, and made again by the shards.
const PROPOSALS_MAX: usize = 64;

/// The receiving side of [`Control`].
#[derive(Debug)]
pub struct Requests {
    requests: mpsc::Receiver<Request>,
    redirect: watch::Receiver<Redirect>,
    balance: watch::Receiver<Surplus>,
    routes: watch::Receiver<Arc<Routes>>,
    room: watch::Receiver<SpareCapacity>,
    counters: watch::Receiver<Arc<NodeCounters>>,
    settings_changed: watch::Receiver<()>,
    served: watch::Sender<u64>,
    slow: watch::Sender<SlowUntil>,
    proposals: mpsc::Sender<ShardProposal>,
    stop: mpsc::Receiver<()>,
    logins: mpsc::UnboundedSender<ShardLogin>,
    login_results: mpsc::UnboundedReceiver<(usize, ShardCommand)>,
}

/// Creates the channels of the mailbox task: its handle, the argument for [`serve_mailbox`], and the
/// receivers for what the shards send to the cluster tasks.
#[must_use]
pub fn control() -> (Control, Requests, FromShards) {
    let (logins, logins_out) = mpsc::unbounded_channel();
    let (login_results, login_results_out) = mpsc::unbounded_channel();
    let (requests, requests_out) = mpsc::channel(REQUESTS_MAX);
    let (stop, stop_out) = mpsc::channel(1);
    let (proposals, proposals_out) = mpsc::channel(PROPOSALS_MAX);
    let served = watch::Sender::new(0);
    let slow = watch::Sender::default();
    let control = Control {
        requests,
        redirect: watch::Sender::new(Redirect::None),
        balance: watch::Sender::default(),
        routes: watch::Sender::default(),
        room: watch::Sender::default(),
        counters: watch::Sender::default(),
        settings_changed: watch::Sender::default(),
        served: served.subscribe(),
        slow: slow.subscribe(),
        login_results,
        stop,
    };
    let inbox = Requests {
        requests: requests_out,
        redirect: control.redirect.subscribe(),
        balance: control.balance.subscribe(),
        routes: control.routes.subscribe(),
        room: control.room.subscribe(),
        counters: control.counters.subscribe(),
        settings_changed: control.settings_changed.subscribe(),
        served,
        slow,
        proposals,
        stop: stop_out,
        logins,
        login_results: login_results_out,
    };
    (control, inbox, FromShards { proposals: proposals_out, logins: logins_out })
}

impl Control {
    /// Probes every shard. `None` if too many requests are waiting or the node is ending.
    pub async fn health(&self) -> Option<Health> {
        let (answer, answered) = oneshot::channel();
        self.requests.try_send(Request::Health(answer)).ok()?;
        answered.await.ok()
    }

    /// Tells every shard whether to redirect all its clients.
    pub fn set_redirect(&self, redirect: Redirect) {
        self.redirect.send_replace(redirect);
    }

    /// The replicas on other nodes that count as slow at `now`, because they keep acknowledging late to a
    /// leader on this node. Each shard decides that for itself, and reports until when its verdict holds. The
    /// list is only for logs, status and metrics.
    #[must_use]
    pub fn slow_replicas(&self, now: Time) -> Vec<Replica> {
        self.slow.borrow().iter().filter(|(_, until)| now < **until).map(|(replica, _)| *replica).collect()
    }

    /// Asks some clients to use another node.
    pub fn balance(&self, surplus: Surplus) {
        self.balance.send_replace(surplus);
    }

    /// Tells every shard which other nodes have capacity for clients. An idle shard is not woken without a
    /// change.
    pub fn set_room(&self, room: SpareCapacity) {
        self.room.send_if_modified(|value| std::mem::replace(value, Arc::clone(&room)) != room);
    }

    /// Gives every shard the statistics of the node.
    pub fn set_counters(&self, counters: NodeCounters) {
        self.counters.send_replace(Arc::new(counters));
    }

    /// Wakes every shard, so that it reads the new version of the settings.
    pub fn settings_changed(&self) {
        self.settings_changed.send_replace(());
    }

    /// Gives every shard the newest cluster metadata.
    pub fn set_routes(&self, routes: Arc<Routes>) {
        self.routes.send_replace(routes);
    }

    /// The topic classes of the cluster; `None` before this node knows them.
    #[must_use]
    pub fn classes(&self) -> Option<Arc<ClassSet>> {
        self.routes.borrow().classes.clone()
    }

    /// The state of all partitions according to the cluster metadata.
    #[must_use]
    pub fn routes(&self) -> Arc<Routes> {
        Arc::clone(&self.routes.borrow())
    }

    /// The newest epoch of the metadata that all shards have applied.
    #[must_use]
    pub fn served_epoch(&self) -> u64 {
        *self.served.borrow()
    }

    /// Answers a login of a shard.
    pub fn end_login(&self, shard: usize, connection: ConnectionId, result: LoginResult) {
        let _ = self.login_results.send((shard, ShardCommand::LoginResult(Box::new((connection, result)))));
    }

    /// Makes every shard stop. Repeating the call has no effect.
    pub fn stop(&self) {
        let _ = self.stop.try_send(());
    }
}

/// Runs the mailbox task until every [`Control`] is dropped.
pub async fn serve_mailbox<P: Platform>(
    platform: P,
    mailbox: P::RuntimeMailbox,
    shards: usize,
    mut inbox: Requests,
) {
    let mut task = MailboxTask::new(mailbox, shards, inbox.served, inbox.proposals);
    task.slow = inbox.slow;
    task.logins = inbox.logins;
    let mut timeout = None;
    loop {
        // `false`: further commands have arrived, so the task must not wait yet.
        if !task.settle() {
            continue;
        }
        if task.round.is_none() {
            timeout = None;
            if task.begin_round() {
                timeout = Some(Box::pin(platform.sleep(PROBE_TIMEOUT)));
                continue;
            }
        }
        let timed_out = async {
            match &mut timeout {
                Some(timeout) => timeout.await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            () = task.mailbox.rung() => {}
            Some(()) = inbox.stop.recv() => task.stop(),
            Ok(()) = inbox.redirect.changed() => task.set_redirect(*inbox.redirect.borrow_and_update()),
            Ok(()) = inbox.balance.changed() => task.balance(inbox.balance.borrow_and_update().clone()),
            Ok(()) = inbox.routes.changed() => task.set_routes(inbox.routes.borrow_and_update().clone()),
            Ok(()) = inbox.room.changed() => {
                task.tell_all(&ShardCommand::SpareCapacity(inbox.room.borrow_and_update().clone()));
            }
            Ok(()) = inbox.counters.changed() => {
                task.tell_all(&ShardCommand::Counters(inbox.counters.borrow_and_update().clone()));
            }
            Ok(()) = inbox.settings_changed.changed() => task.tell_all(&ShardCommand::SettingsChanged),
            Some((shard, result)) = inbox.login_results.recv() => task.shards[shard].unsent.push_back(result),
            () = timed_out => task.end_round(),
            request = inbox.requests.recv() => match request {
                Some(Request::Health(answer)) => task.enqueue(answer),
                Some(Request::Query(pending)) => task.begin_query(pending),
                None => return,
            },
        }
    }
}

/// A request that a shard has not answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InFlight {
    Probe(u64),
    Routes,
}

/// Commands to one shard that wait for a free slot in its ring, and the shard's state in the round of probes.
#[derive(Clone, Debug, Default)]
struct ShardState {
    probe_pending: bool,
    in_flight: Option<InFlight>,
    /// The shard answered in this round.
    answered: bool,
    self_checks: SelfChecks,
    /// The latest value of each kind, the pending queries, and the results of logins.
    unsent: VecDeque<ShardCommand>,
    routes_pending: bool,
    /// The epoch of the metadata that the shard has applied.
    served: u64,
    stop_pending: bool,
}

struct MailboxTask<M> {
    mailbox: M,
    shards: Vec<ShardState>,
    probes_sent: u64,
    redirect: Redirect,
    /// Pending queries, by their ids.
    queries: BTreeMap<u64, PendingQuery>,
    queries_begun: u64,
    routes: Arc<Routes>,
    served: watch::Sender<u64>,
    slow: watch::Sender<SlowUntil>,
    proposals: mpsc::Sender<ShardProposal>,
    logins: mpsc::UnboundedSender<ShardLogin>,
    stopping: bool,
    /// Health requests of the current round.
    round: Option<Vec<oneshot::Sender<Health>>>,
    /// Health requests of the next round.
    waiting: Vec<oneshot::Sender<Health>>,
}

impl<M: Mailbox> MailboxTask<M> {
    fn new(
        mailbox: M,
        shards: usize,
        served: watch::Sender<u64>,
        proposals: mpsc::Sender<ShardProposal>,
    ) -> Self {
        let shards = vec![ShardState::default(); shards];
        Self {
            mailbox,
            shards,
            probes_sent: 0,
            redirect: Redirect::None,
            queries: BTreeMap::new(),
            queries_begun: 0,
            routes: Arc::default(),
            served,
            slow: watch::Sender::default(),
            proposals,
            logins: mpsc::unbounded_channel().0,
            stopping: false,
            round: None,
            waiting: Vec::new(),
        }
    }

    /// Handles all received commands, sends pending ones where there is room, and arms the doorbell. Returns
    /// whether the task can wait now.
    fn settle(&mut self) -> bool {
        self.mailbox.disarm();
        while let Some((from, command)) = self.mailbox.receive() {
            self.handle_command(from, command);
        }
        self.mailbox.drained();
        for to in 0..self.shards.len() {
            self.send(to);
        }
        self.mailbox.flush();
        if self.round.is_some() && self.shards.iter().all(|shard| shard.answered) {
            self.end_round();
        }
        // A command that arrived before the doorbell was armed wakes nobody, so the mailbox is checked
        // afterwards.
        self.mailbox.arm();
        self.mailbox.is_empty()
    }

    /// Handles a command or an answer from the shard with the index `from`.
    fn handle_command(&mut self, from: usize, command: RuntimeCommand) {
        match command {
            RuntimeCommand::Propose(changes) => self.pass_on(from, ShardProposal::Records(changes)),
            RuntimeCommand::DropPlan { plan, reason } => {
                self.pass_on(from, ShardProposal::DropPlan { plan, reason });
            }
            RuntimeCommand::SlowReplica { replica, until } => self.note_slow_replica(replica, until),
            RuntimeCommand::Login(login) => {
                let _ = self.logins.send((from, login));
            }
            RuntimeCommand::QueryResult(id, result) => self.handle_answer(id, *result),
            RuntimeCommand::Probed { id, self_checks } => {
                if self.note_answer(from, InFlight::Probe(id)) {
                    let shard = &mut self.shards[from];
                    shard.probe_pending = false;
                    shard.self_checks = *self_checks;
                }
            }
            RuntimeCommand::RoutesApplied { epoch } => {
                if self.note_answer(from, InFlight::Routes) {
                    self.shards[from].served = epoch;
                    // The lease waits for this epoch, so it has to be one that every shard has applied.
                    let served = self.shards.iter().map(|shard| shard.served).min().unwrap_or_default();
                    self.served.send_if_modified(|value| std::mem::replace(value, served) != served);
                }
            }
        }
    }

    /// Passes the proposal of a shard to the cluster tasks. If their queue is full, the shard repeats it
    /// later.
    fn pass_on(&self, shard: usize, proposal: ShardProposal) {
        if self.proposals.try_send(proposal).is_err() {
            tracing::debug!(shard, "dropping proposals because their queue is full or closed");
        }
    }

    /// Records that a shard considers a replica slow `until` that time. Of several shards, the latest time
    /// counts.
    fn note_slow_replica(&mut self, replica: Replica, until: Time) {
        self.slow.send_modify(|slow| {
            // This task has no clock. But a verdict lasts at most `PROBATION_MAX`, so an entry that ends that
            // long before the new one has ended by now.
            slow.retain(|_, other_until| *other_until + PROBATION_MAX > until);
            let latest = slow.entry(replica).or_insert(until);
            *latest = until.max(*latest);
        });
    }

    /// Notes an answer, which shows that the shard is running, whatever it was asked and when. Returns
    /// whether the answer belongs to the request that was in flight.
    fn note_answer(&mut self, from: usize, answered: InFlight) -> bool {
        let shard = &mut self.shards[from];
        let asked = shard.in_flight.take();
        shard.answered = true;
        debug_assert_eq!(asked, Some(answered), "shard {from} has answered another request");
        asked == Some(answered)
    }

    /// Sends a shard its pending commands, the most urgent first, while its ring has capacity.
    fn send(&mut self, to: usize) {
        loop {
            let shard = &self.shards[to];
            // Probes and routes are answered, and each shard has a single reply slot for this task.
            let may_ask = shard.in_flight.is_none();
            let probe = may_ask && shard.probe_pending;
            let routes = may_ask && shard.routes_pending;
            let has_command = shard.stop_pending || routes || probe || !shard.unsent.is_empty();
            if !has_command {
                return;
            }
            if self.mailbox.free_capacity(to) == 0 {
                // A slot may have become free since the check, and then no wake-up would follow.
                if self.mailbox.want_capacity(to) {
                    continue;
                }
                // The shard wakes this task when its ring has a free slot.
                return;
            }
            let shard = &mut self.shards[to];
            if shard.stop_pending {
                shard.stop_pending = false;
                self.mailbox.send_to_shard(to, ShardCommand::Stop);
            } else if routes {
                shard.routes_pending = false;
                shard.in_flight = Some(InFlight::Routes);
                self.mailbox.send_to_shard(to, ShardCommand::Routes(Arc::clone(&self.routes)));
            } else if probe {
                self.probes_sent += 1;
                shard.probe_pending = false;
                shard.in_flight = Some(InFlight::Probe(self.probes_sent));
                self.mailbox.send_to_shard(to, ShardCommand::Probe { id: self.probes_sent });
            } else if let Some(command) = shard.unsent.pop_front() {
                self.mailbox.send_to_shard(to, command);
            }
        }
    }

    fn stop(&mut self) {
        if !self.stopping {
            self.stopping = true;
            self.shards.iter_mut().for_each(|shard| shard.stop_pending = true);
        }
    }

    /// Sends a value to all shards, in place of an unsent one of its kind.
    fn tell_all(&mut self, value: &ShardCommand) {
        for shard in &mut self.shards {
            shard.unsent.retain(|unsent| discriminant(unsent) != discriminant(value));
            shard.unsent.push_back(value.clone());
        }
    }

    fn set_redirect(&mut self, redirect: Redirect) {
        if self.redirect != redirect {
            self.redirect = redirect;
            self.tell_all(&ShardCommand::Redirect(redirect));
        }
    }

    /// Divides the clients that should leave this node equally among the shards.
    fn balance(&mut self, surplus: Surplus) {
        let clients = surplus.clients.div_ceil(u32::try_from(self.shards.len()).unwrap_or(u32::MAX));
        self.tell_all(&ShardCommand::Balance { clients, to: surplus.to_nodes });
    }

    fn set_routes(&mut self, routes: Arc<Routes>) {
        self.routes = routes;
        self.shards.iter_mut().for_each(|shard| shard.routes_pending = true);
    }

    /// Lets a health request wait for the next round of probes. If it is dropped, its caller gets `None`.
    fn enqueue(&mut self, answer: oneshot::Sender<Health>) {
        if self.waiting.len() < WAITING_MAX {
            self.waiting.push(answer);
        } else {
            tracing::debug!("dropping a health request because too many are waiting");
        }
    }

    /// Starts a round of probes if health requests are waiting; returns whether it did.
    fn begin_round(&mut self) -> bool {
        debug_assert!(self.round.is_none());
        if self.waiting.is_empty() {
            return false;
        }
        for shard in &mut self.shards {
            shard.answered = false;
            shard.probe_pending = true;
        }
        self.round = Some(std::mem::take(&mut self.waiting));
        true
    }

    /// Answers the health requests of the current round, once all shards have answered or the time is over.
    fn end_round(&mut self) {
        let silent = |&(_, shard): &(usize, &ShardState)| !shard.answered;
        let silent = self.shards.iter().enumerate().filter(silent).map(|(index, _)| index).collect();
        let self_checks = self.shards.iter().map(|shard| shard.self_checks.clone()).collect();
        let health = Health { silent, shards: self.shards.len(), stopping: self.stopping, self_checks };
        for waiter in self.round.take().into_iter().flatten() {
            let _ = waiter.send(health.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use multibeam_broker::commands::command::Command;

    /// A mailbox with one slot per ring, which is freed only by the test.
    #[derive(Default)]
    struct Script {
        sent: Vec<(usize, ShardCommand)>,
        inbox: VecDeque<(usize, Command)>,
        full: Vec<bool>,
        wanted: Vec<usize>,
    }

    impl Mailbox for Script {
        fn free_capacity(&mut self, to: usize) -> usize {
            usize::from(!self.full[to])
        }
        fn want_capacity(&mut self, to: usize) -> bool {
            self.wanted.push(to);
            !self.full[to]
        }
        fn push(&mut self, to: usize, command: Command) {
            assert!(!self.full[to], "pushed without room");
            self.full[to] = true;
            self.sent.push((to, command.try_into().unwrap()));
        }
        fn flush(&mut self) {}
        fn pop(&mut self) -> Option<(usize, Command)> {
            self.inbox.pop_front()
        }
        fn drained(&mut self) {}
        fn is_empty(&mut self) -> bool {
            self.inbox.is_empty()
        }
        fn arm(&mut self) {}
        fn disarm(&mut self) {}
    }

    fn task(shards: usize) -> MailboxTask<Script> {
        let mailbox = Script { full: vec![false; shards], ..Script::default() };
        MailboxTask::new(mailbox, shards, watch::channel(0).0, mpsc::channel(1).0)
    }

    fn probed(id: u64) -> Command {
        Command::Runtime(RuntimeCommand::Probed { id, self_checks: Box::default() })
    }

    fn ask(task: &mut MailboxTask<Script>) -> oneshot::Receiver<Health> {
        let (answer, answered) = oneshot::channel();
        task.enqueue(answer);
        answered
    }

    #[test]
    fn health_request_ends_when_all_shards_have_answered() {
        let mut task = task(2);
        let mut answered = ask(&mut task);
        assert!(task.begin_round());
        assert!(task.settle());
        assert_eq!(
            task.mailbox.sent,
            [(0, ShardCommand::Probe { id: 1 }), (1, ShardCommand::Probe { id: 2 })]
        );
        task.mailbox.inbox.extend([(1, probed(2))]);
        task.settle();
        assert!(answered.try_recv().is_err());
        task.mailbox.inbox.extend([(0, probed(1))]);
        task.settle();
        assert!(answered.try_recv().unwrap().is_good());
    }

    #[test]
    fn silent_shard_is_reported_and_gets_no_second_probe() {
        let mut task = task(2);
        let mut answered = ask(&mut task);
        task.begin_round();
        task.settle();
        task.mailbox.inbox.extend([(0, probed(1))]);
        task.mailbox.full = vec![false; 2];
        task.settle();
        task.end_round();
        assert_eq!(answered.try_recv().unwrap().silent, [1]);

        let mut answered = ask(&mut task);
        task.begin_round();
        task.settle();
        assert_eq!(task.mailbox.sent.len(), 3, "{:?}", task.mailbox.sent);
        // The late answer counts: the shard is running again.
        task.mailbox.inbox.extend([(0, probed(3)), (1, probed(2))]);
        task.settle();
        assert!(answered.try_recv().unwrap().is_good());
    }

    #[test]
    fn routes_are_sent_before_queued_commands() {
        let mut task = task(1);
        task.set_redirect(Redirect::Isolated);
        task.set_routes(Arc::default());
        task.settle();
        assert_eq!(task.mailbox.sent, [(0, ShardCommand::Routes(Arc::default()))]);
    }

    #[test]
    fn only_the_latest_redirect_is_sent_once_there_is_room() {
        let mut task = task(2);
        task.mailbox.full[1] = true;
        task.set_redirect(Redirect::Isolated);
        task.settle();
        task.set_redirect(Redirect::None);
        task.set_redirect(Redirect::None);
        task.mailbox.full = vec![false; 2];
        task.settle();
        let sent = |to, redirect| (to, ShardCommand::Redirect(redirect));
        let isolated = Redirect::Isolated;
        let none = Redirect::None;
        assert_eq!(task.mailbox.sent, [sent(0, isolated), sent(0, none), sent(1, none)]);
    }

    #[test]
    fn stop_is_sent_before_a_pending_probe() {
        let mut task = task(1);
        task.mailbox.full[0] = true;
        let mut answered = ask(&mut task);
        task.begin_round();
        task.stop();
        task.settle();
        assert_eq!((task.mailbox.sent.len(), &task.mailbox.wanted[..]), (0, &[0][..]));
        task.mailbox.full[0] = false;
        task.settle();
        assert_eq!(task.mailbox.sent, [(0, ShardCommand::Stop)]);
        task.mailbox.full[0] = false;
        task.stop();
        task.settle();
        assert_eq!(task.mailbox.sent, [(0, ShardCommand::Stop), (0, ShardCommand::Probe { id: 1 })]);
        task.mailbox.inbox.extend([(0, probed(1))]);
        task.settle();
        assert!(answered.try_recv().unwrap().stopping);
    }
}
