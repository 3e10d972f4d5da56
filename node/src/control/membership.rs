//! [`Membership`]: the driver of the agent. It carries out the agent's outputs, and feeds it the state of the
//! consensus and what the links receive.
//!
//! After each input to the agent, the caller has to call [`Membership::process_outputs`].

mod events;
mod handlers;
mod leadership;

use crate::control::backups::Backups;
use crate::control::balance::Balancer;
use crate::control::base::Base;
use crate::control::class_states::ClassStates;
use crate::control::drain::Drain;
use crate::control::estimates::Estimates;
use crate::control::fences::Fences;
use crate::control::lease::Lease;
use crate::control::logs::StoredLogs;
use crate::control::monitoring::Monitoring;
use crate::control::proposals::Proposer;
use crate::control::queries::Queries;
use crate::control::requests::{self, FenceVotes, SignOff};
use crate::control::rollback_check::OwnRollbackCheck;
use crate::control::routes::RouteSender;
use crate::control::tickets::TicketKeys;
use crate::peer::links::dial;
use crate::peer::links::outbox::MetadataToSend;
use crate::platform::Platform;
use events::EventLog;
use leadership::LeaderWatch;
use multibeam_cluster::{Action, Isolation, LinkReport, Output};
use multibeam_consensus::{ProposeError, Role, Rpc, Store};
use multibeam_model::Time;
use multibeam_wire::link::{DiskId, Epoch, LinkPayload};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// Time for a voter to acknowledge a sign-off or a report.
const ACKNOWLEDGED_MAX: Duration = Duration::from_millis(800);

/// Interval in which a voter measures its disk, so that a slow one is known before the cluster depends on it.
const DISK_PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// Keeps this node in its cluster.
pub(super) struct Membership<P: Platform> {
    base: Rc<Base<P>>,
    parts: Parts<P>,
    leadership: RefCell<LeaderWatch>,
    events: RefCell<EventLog>,
    /// The newest metadata that was sent to a peer, encoded.
    encoded_metadata: RefCell<Option<MetadataToSend>>,
    proposals: Cell<u64>,
    times_isolated: Cell<u64>,
}

/// The components that get the outputs of the agent and the requests of other nodes.
pub(super) struct Parts<P: Platform> {
    pub(super) lease: Rc<Lease<P>>,
    pub(super) routes: Rc<RouteSender<P>>,
    pub(super) drain: Rc<Drain<P>>,
    pub(super) tickets: Rc<TicketKeys<P>>,
    pub(super) proposer: Rc<Proposer<P>>,
    pub(super) fences: Rc<Fences<P>>,
    pub(super) rollback_check: Rc<OwnRollbackCheck<P>>,
    pub(super) balancer: Rc<Balancer<P>>,
    pub(super) queries: Rc<Queries<P>>,
    pub(super) backups: Rc<Backups<P>>,
    pub(super) logs: Rc<StoredLogs<P>>,
    pub(super) estimates: Rc<Estimates<P>>,
    pub(super) class_states: Rc<ClassStates<P>>,
    pub(super) monitoring: Rc<Monitoring<P>>,
}

/// Counters since the start.
#[derive(Clone, Copy, Debug)]
pub(super) struct Counters {
    pub(super) proposals: u64,
    pub(super) times_isolated: u64,
    pub(super) slow_replicas_found: u64,
}

impl<P: Platform> Membership<P> {
    pub(super) fn new(base: &Rc<Base<P>>, parts: Parts<P>) -> Self {
        Self {
            base: Rc::clone(base),
            parts,
            leadership: RefCell::default(),
            events: RefCell::new(EventLog::new(base.id().to_owned())),
            encoded_metadata: RefCell::default(),
            proposals: Cell::default(),
            times_isolated: Cell::default(),
        }
    }

    /// Starts the tasks that connect the consensus to the agent and to the links. They run as long as the
    /// node.
    pub(super) fn connect_consensus(self: &Rc<Self>, rpcs: mpsc::Receiver<Rpc>) {
        self.base.platform.spawn(Rc::clone(self).watch_consensus());
        self.base.platform.spawn(Rc::clone(self).send_rpcs(rpcs));
        let base = Rc::clone(&self.base);
        self.base.platform.spawn(async move {
            let reason = base.consensus.failed().await;
            base.fail(reason);
        });
        self.update_consensus();
    }

    /// Lets a voter write to its disk also while the metadata does not change. The store times each write,
    /// which reveals a slow disk; the written value has no meaning. Runs as long as the node, and stops the
    /// node if a write fails.
    pub(super) async fn probe_disk(self: Rc<Self>) {
        loop {
            self.base.platform.sleep(DISK_PROBE_INTERVAL).await;
            let is_voter = self.base.agent.borrow().voters().contains(self.base.own().disk);
            let write = |store: &Store| store.put_hint("probe", &[]);
            if is_voter && let Err(error) = self.base.store.in_background(write).await {
                return self.base.fail(error.to_string());
            }
        }
    }

    /// Passes changes of the consensus to the agent.
    async fn watch_consensus(self: Rc<Self>) {
        loop {
            self.base.consensus.changed().await;
            self.update_consensus();
            if self.base.consensus.status().role == Role::Stopped {
                // `Consensus::failed` reports the reason.
                return;
            }
        }
    }

    /// Hands RPCs of the consensus to the links.
    async fn send_rpcs(self: Rc<Self>, mut rpcs: mpsc::Receiver<Rpc>) {
        while let Some(Rpc { to, kind, bytes, response }) = rpcs.recv().await {
            self.base.links.table.borrow().request(to, kind, bytes, response);
        }
    }

    /// Passes the state of the consensus and the newest metadata to the agent. It then carries out the
    /// agent's outputs.
    pub(super) fn update_consensus(self: &Rc<Self>) {
        let now = self.base.now();
        let metadata = self.base.consensus.metadata();
        let status = self.base.consensus.status();
        let write_time = self.base.store.write_time();
        let timeout = self.base.settings.times.consensus_timeout;
        let raft = self.leadership.borrow_mut().raft_state(status, write_time, timeout, now);
        self.events.borrow_mut().log_consensus(&raft);
        {
            let mut agent = self.base.agent.borrow_mut();
            agent.handle_metadata(metadata, now);
            agent.handle_raft_state(raft, now);
        }
        self.process_outputs();
    }

    /// Carries out the agent's outputs until there are none. Then it passes routes and lease on to the
    /// shards, logs what has changed in the metadata, and updates the addresses that this node dials.
    pub(super) fn process_outputs(self: &Rc<Self>) {
        let before = self.base.agent.borrow().metadata().epoch();
        loop {
            // The borrow has to end before the output is carried out, because that may call the agent again.
            let output = self.base.agent.borrow_mut().poll_output();
            match output {
                None => break,
                Some(Output::Heartbeat { to, heartbeat }) => {
                    self.base.links.table.borrow().send(to, &LinkPayload::Heartbeat(heartbeat));
                }
                Some(Output::State { to, since }) => self.send_metadata(to, since),
                Some(Output::LinkReport { to, report }) => self.send_link_report(to, &report),
                Some(Output::Stand) => self.stand(),
                Some(Output::Isolation(isolation)) => self.handle_isolation(isolation),
                Some(Output::Action(action)) => self.run_action(action),
            }
        }
        // The lease counts only with the epoch that the shards have confirmed, so they get new routes first.
        self.parts.routes.update();
        self.parts.lease.publish();
        let epoch = self.base.agent.borrow().metadata().epoch();
        let is_new_epoch = epoch != self.events.borrow().epoch();
        if is_new_epoch {
            let agent = self.base.agent.borrow();
            let offline = self.parts.routes.partition_counts().offline;
            self.events.borrow_mut().log_metadata(agent.metadata(), offline);
            self.parts.tickets.update(agent.metadata());
        }
        // The addresses to dial come from the metadata and from the linked peers.
        let version = (epoch, self.base.agent.borrow().linked());
        if epoch != before || version != self.base.links.table.borrow().targets_version {
            self.base.links.table.borrow_mut().targets_version = version;
            dial::update_targets(self);
            self.base.progress.notify_waiters();
        }
        // This comes last, because a node that has to restart calls this function again.
        if is_new_epoch {
            self.parts.rollback_check.handle_metadata(|| self.process_outputs());
        }
    }

    fn stand(&self) {
        tracing::info!(
            node = %self.base.id(),
            "starting an election: a majority of the voters has lost contact with the controller"
        );
        let consensus = self.base.consensus.clone();
        self.base.platform.spawn(async move { consensus.stand().await });
    }

    fn send_link_report(&self, to: DiskId, report: &LinkReport) {
        let base = Rc::clone(&self.base);
        let bytes = requests::encode(report);
        // The next report replaces one that is lost.
        let send =
            async move { drop(base.request(to, requests::LINK_REPORT, bytes, ACKNOWLEDGED_MAX).await) };
        self.base.platform.spawn(send);
    }

    /// Logs a change of this node's isolation, and tells the shards whether to redirect their clients.
    fn handle_isolation(&self, isolation: Isolation) {
        let node = self.base.id();
        match isolation {
            Isolation::None => tracing::info!(%node, "no longer isolated"),
            // A node that has left the cluster gets no lease any more.
            Isolation::NoLease if self.parts.drain.is_drained() => {}
            Isolation::NoLease => {
                self.times_isolated.update(|count| count + 1);
                tracing::warn!(
                    %node,
                    "isolated: this node can't reach a majority of the voters, so it accepts no publishes; \
                     check the other nodes and the network"
                );
            }
            Isolation::Excluded => tracing::warn!(
                %node,
                "excluded: this node could not exchange data with all members; check the network and \
                 firewalls, and it rejoins by itself"
            ),
            // The shards log this change.
            Isolation::Closed => {}
        }
        self.parts.drain.update_redirect();
    }

    /// Sends a peer that has the epoch `since` the changes after it, or all of the metadata if those changes
    /// are no longer kept.
    fn send_metadata(&self, to: DiskId, since: Epoch) {
        if let Some((epoch, changes)) = self.base.consensus.changes_since(since.0) {
            let state = MetadataToSend { since: Some(since), epoch: Epoch(epoch), bytes: Rc::new(changes) };
            return self.base.links.table.borrow().send_metadata(to, &state);
        }
        let metadata = self.base.metadata();
        let epoch = Epoch(metadata.epoch());
        let mut last = self.encoded_metadata.borrow_mut();
        // Peers that lag far behind mostly need the same epoch, so it is encoded only once.
        let state = match last.take() {
            Some(state) if state.epoch == epoch => state,
            Some(_) | None => MetadataToSend { since: None, epoch, bytes: Rc::new(metadata.encode()) },
        };
        self.base.links.table.borrow().send_metadata(to, last.insert(state));
    }

    /// Closes control connections of silent peers. It checks the dialled and the accepted connection of each
    /// peer with which this node exchanges heartbeats.
    pub(super) fn close_silent(&self, now: Time) {
        let agent = self.base.agent.borrow();
        let links = self.base.links.table.borrow();
        for (disk, dialled) in agent.watched().iter().flat_map(|disk| [(*disk, false), (*disk, true)]) {
            if let Some(outbox) = links.outbox(disk, dialled)
                && agent.is_silent(disk, dialled, outbox.heard.get(), now)
            {
                outbox.close();
            }
        }
    }

    /// Starts a task for an action of the controller, which passes the result back to the agent.
    fn run_action(self: &Rc<Self>, action: Action) {
        let membership = Rc::clone(self);
        let timeout = self.base.settings.times.consensus_timeout;
        match action {
            Action::Propose(batch) => self.base.platform.spawn(async move {
                membership.proposals.update(|count| count + 1);
                let outcome = membership.parts.proposer.propose(batch).await;
                if let Err(error) = &outcome {
                    tracing::debug!(node = %membership.base.id(), %error, "proposal failed");
                }
                let outcome = outcome.ok();
                // The agent needs the resulting metadata first, or its controller would propose the same
                // again.
                membership.update_consensus();
                membership
                    .base
                    .agent
                    .borrow_mut()
                    .handle_action_done(outcome.as_ref(), membership.base.now());
                let refusal = membership.base.agent.borrow().controller().last_refusal();
                membership.events.borrow_mut().log_refusal(refusal);
                membership.process_outputs();
            }),
            Action::RequestLogs => self.base.platform.spawn(async move {
                let metadata = membership.base.metadata();
                let mut records = metadata.records().values();
                // Only a recovery lets a log in memory continue in a new generation.
                let logs = if records.any(|record| metadata.predates_recovery(record.generation)) {
                    membership.parts.logs.with_memory().await
                } else {
                    membership.parts.logs.of_members().await
                };
                membership.base.agent.borrow_mut().handle_logs(logs, membership.base.now());
                membership.process_outputs();
            }),
            Action::AddLearner(disk) => self.base.platform.spawn(async move {
                let changed = membership.base.consensus.add_learner(disk, timeout).await;
                membership.action_done(changed).await;
            }),
            Action::RemoveLearners(disks) => self.base.platform.spawn(async move {
                let changed = membership.base.consensus.remove_learners(&disks, timeout).await;
                membership.action_done(changed).await;
            }),
            Action::ChangeVoters(voters) => self.base.platform.spawn(async move {
                let changed = membership.base.consensus.change_voters(&voters, timeout).await;
                membership.action_done(changed).await;
            }),
            Action::RequestFences { voter, requests } => self.base.platform.spawn(async move {
                if let Some(FenceVotes { results, pending }) =
                    membership.parts.fences.request_votes(voter, requests).await
                {
                    membership.base.agent.borrow_mut().handle_fence_votes(
                        voter,
                        &results,
                        &pending,
                        membership.base.now(),
                    );
                    membership.process_outputs();
                }
            }),
        }
    }

    /// Tells the agent that a change of the voters or learners has ended, whether or not it has succeeded.
    async fn action_done(self: &Rc<Self>, changed: Result<(), ProposeError>) {
        if let Err(error) = changed {
            tracing::debug!(node = %self.base.id(), %error, "change of voters failed");
        }
        // Delays the retry of a change of voters that was rejected.
        self.base.platform.sleep(self.base.settings.times.heartbeat).await;
        self.update_consensus();
        // Only a batch of changes to the metadata has an outcome to pass.
        self.base.agent.borrow_mut().handle_action_done(None, self.base.now());
        self.process_outputs();
    }

    /// Tells the voters that this node is stopping and leads no partition any more, so that the present or
    /// the next controller removes it without fencing. The shards have stopped before.
    pub(super) async fn sign_off(self: &Rc<Self>) {
        // The process gives up its lease for good, and the shards' lease cell is cleared before any voter is
        // told.
        self.base.agent.borrow_mut().sign_off();
        self.process_outputs();
        let own = self.base.own();
        let voters = self.base.agent.borrow().voters();
        let bytes = requests::encode(&SignOff { node: own.node, incarnation: own.incarnation });
        let send = |voter| {
            let (response, receiver) = oneshot::channel();
            self.base.links.table.borrow().request(voter, requests::SIGN_OFF, bytes.clone(), response);
            receiver
        };
        let responses: Vec<_> = voters.all().filter(|voter| *voter != own.disk).map(send).collect();
        let acknowledged = async {
            for response in responses {
                // A voter that can't be reached removes the node by fencing.
                let _ = response.await;
            }
        };
        self.base.platform.timeout(ACKNOWLEDGED_MAX, acknowledged).await;
    }

    /// Makes the controller give up the replicas of all offline partitions, which then begin a new
    /// generation. Returns the number of those partitions. Returns `None`, and does nothing, if this node is
    /// not the controller.
    pub(super) fn abandon_as_controller(self: &Rc<Self>) -> Option<usize> {
        if !self.base.is_controller() {
            return None;
        }
        let offline = self.base.agent.borrow_mut().abandon_offline(self.base.now());
        self.process_outputs();
        Some(offline)
    }

    /// Logs which replicas have become slow, and which no longer are.
    pub(super) fn log_slow_replicas(&self, now: Time) {
        let slow_now = self.base.control.slow_replicas(now);
        self.events.borrow_mut().log_slow_replicas(slow_now);
    }

    pub(super) fn counters(&self) -> Counters {
        Counters {
            proposals: self.proposals.get(),
            times_isolated: self.times_isolated.get(),
            slow_replicas_found: self.events.borrow().slow_replicas_found(),
        }
    }
}
