//! Driver of the agent: carries out its outputs, and feeds it the time and the state of the consensus.

use super::requests::{self, SignOff};
use super::status::millis;
use super::{Cluster, count};
use crate::peer::links::dial;
use crate::peer::links::outbox::MetadataToSend;
use crate::platform::Platform;
use multibeam_consensus::{ProposeError, Role, Rpc, Store};
use multibeam_proto::cluster::metadata::Batch;
use multibeam_proto::cluster::{Action, Isolation, LinkReport, Output};
use multibeam_proto::mutations::{self, Mutation};
use multibeam_proto::{Stat, Time};
use multibeam_wire::link::{DiskId, Epoch, LinkPayload};
use std::convert::Infallible;
use std::io;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// Time for a voter to acknowledge a sign-off or a report.
const ACKNOWLEDGED_MAX: Duration = Duration::from_millis(800);

/// Interval in which a voter measures its disk, so that a slow one is known before the cluster depends on it.
const DISK_PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// Starts the tasks that run as long as the node.
pub(super) fn spawn<P: Platform>(cluster: &Cluster<P>, rpcs: mpsc::Receiver<Rpc>) {
    let spawn = &cluster.inner.platform;
    spawn_periodic(cluster, tick);
    if cluster.inner.settings.is_configured() {
        spawn_periodic(cluster, Cluster::balance_clients);
        spawn_periodic(cluster, Cluster::log_risks);
        spawn.spawn(probe_disk(cluster.clone()));
        spawn.spawn(cluster.clone().store_witness());
    }
    spawn.spawn(watch_consensus(cluster.clone()));
    spawn.spawn(send_rpcs(cluster.clone(), rpcs));
    let watched = cluster.clone();
    spawn.spawn(async move {
        let reason = watched.inner.consensus.failed().await;
        watched.fail(reason);
    });
    cluster.update_consensus();
}

/// Starts a task that ends only if its timer fails. The node stops then.
fn spawn_periodic<P: Platform>(
    cluster: &Cluster<P>,
    task: impl AsyncFnOnce(&Cluster<P>) -> io::Result<Infallible> + 'static,
) {
    let own = cluster.clone();
    cluster.inner.platform.spawn(async move {
        let Err(error) = task(&own).await;
        own.fail(format!("a timer of the node failed: {error}; restart the node"));
    });
}

/// Calls the agent whenever it is due.
async fn tick<P: Platform>(cluster: &Cluster<P>) -> io::Result<Infallible> {
    let mut wait_until = cluster.inner.platform.timer()?;
    let (mut consensus_at, mut turns) = (Time::default(), 0);
    loop {
        let next = cluster.inner.agent.borrow_mut().next_tick(cluster.now());
        wait_until(next).await?;
        let now = cluster.now();
        if consensus_at <= now {
            consensus_at = now.next_multiple(cluster.inner.settings.times.heartbeat);
            cluster.read_wall_clock();
            // The age of the last quorum acknowledgement changes without a notification.
            cluster.update_consensus();
            cluster.rotate_ticket_key();
            cluster.record_if_due();
            cluster.inner.events.borrow_mut().slow_replicas(cluster.inner.control.slow_replicas(now));
            let present = cluster.inner.metrics.iter().map(|shard| shard.load(Stat::Turns)).sum::<u64>();
            if std::mem::replace(&mut turns, present) != present {
                cluster.inner.agent.borrow_mut().mark_active();
            }
        }
        cluster.inner.agent.borrow_mut().tick(now);
        cluster.process_outputs();
        cluster.close_silent(now);
    }
}

/// Lets a voter write to its disk also while the metadata does not change.
async fn probe_disk<P: Platform>(cluster: Cluster<P>) {
    loop {
        cluster.inner.platform.sleep(DISK_PROBE_INTERVAL).await;
        let is_voter = cluster.inner.agent.borrow().voters().contains(cluster.own().disk);
        let write = |store: &Store| store.put_hint("probe", &[]);
        if is_voter && let Err(error) = cluster.inner.store.in_background(write).await {
            return cluster.fail(error.to_string());
        }
    }
}

/// Passes changes of the consensus to the agent.
async fn watch_consensus<P: Platform>(cluster: Cluster<P>) {
    loop {
        cluster.inner.consensus.changed().await;
        cluster.update_consensus();
        if cluster.inner.consensus.status().role == Role::Stopped {
            // `Consensus::failed` reports the reason.
            return;
        }
    }
}

/// Hands RPCs of the consensus to the links.
async fn send_rpcs<P: Platform>(cluster: Cluster<P>, mut rpcs: mpsc::Receiver<Rpc>) {
    while let Some(Rpc { to, kind, bytes, response }) = rpcs.recv().await {
        cluster.inner.links.table.borrow().request(to, kind, bytes, response);
    }
}

impl<P: Platform> Cluster<P> {
    /// Passes the state of the consensus and the newest metadata to the agent.
    pub(super) fn update_consensus(&self) {
        let now = self.now();
        let metadata = self.inner.consensus.metadata();
        let (status, write_time) = (self.inner.consensus.status(), self.inner.store.write_time());
        let timeout = self.inner.settings.times.consensus_timeout;
        let raft = self.inner.leadership.borrow_mut().raft_state(status, write_time, timeout, now);
        self.inner.events.borrow_mut().consensus(&raft);
        {
            let mut agent = self.inner.agent.borrow_mut();
            agent.handle_metadata(metadata, now);
            agent.handle_raft_state(raft, now);
        }
        self.process_outputs();
    }

    /// Carries out the agent's outputs until there are none.
    pub(super) fn process_outputs(&self) {
        let before = self.inner.agent.borrow().metadata().epoch();
        loop {
            let output = self.inner.agent.borrow_mut().poll_output();
            match output {
                None => break,
                Some(Output::Heartbeat { to, heartbeat }) => {
                    self.inner.links.table.borrow().send(to, &LinkPayload::Heartbeat(heartbeat));
                }
                Some(Output::State { to, since }) => self.send_metadata(to, since),
                Some(Output::LinkReport { to, report }) => self.send_link_report(to, &report),
                Some(Output::Stand) => self.stand(),
                Some(Output::Isolation(isolation)) => self.handle_isolation(isolation),
                Some(Output::Action(action)) => self.run_action(action),
            }
        }
        self.update_routes();
        self.renew_lease();
        let epoch = self.inner.agent.borrow().metadata().epoch();
        if epoch != self.inner.events.borrow().epoch() {
            let agent = self.inner.agent.borrow();
            let offline = self.partition_counts().offline;
            self.inner.events.borrow_mut().metadata(agent.metadata(), offline);
            self.update_ticket_keys(agent.metadata());
        }
        let version = (epoch, self.inner.agent.borrow().linked());
        if epoch != before || version != self.inner.links.table.borrow().targets_version {
            self.inner.links.table.borrow_mut().targets_version = version;
            dial::update_targets(self);
            self.inner.progress.notify_waiters();
        }
    }

    fn renew_lease(&self) {
        let now = self.now();
        let until = {
            let mut agent = self.inner.agent.borrow_mut();
            agent.set_served(Epoch(self.inner.control.served_epoch()));
            self.inner.platform.defer_input(agent.defer_input(now));
            agent.lease_until(now)
        };
        if let Some(until) = until {
            self.inner.lease.set_metadata_current_until(until + self.inner.settings.times.isolated_after);
        }
        let before = self.inner.lease.until();
        self.inner.lease.set(until.unwrap_or_default());
        match until {
            Some(_) if before <= now => {
                let missing_ms = millis(now.since(before.max(self.inner.lease_ended.get())));
                tracing::info!(node = %self.id(), missing_ms, "lease acquired");
                self.inner.progress.notify_waiters();
            }
            // The lease may have ended before this call.
            None if before > Time::default() => {
                self.inner.lease_ended.set(before.min(now));
                count(&self.inner.counters.leases_lost);
                tracing::info!(node = %self.id(), "lease lost");
            }
            Some(_) | None => {}
        }
    }

    fn stand(&self) {
        tracing::info!(
            node = %self.id(),
            "starting an election: a majority of the voters has lost contact with the controller"
        );
        let consensus = self.inner.consensus.clone();
        self.inner.platform.spawn(async move { consensus.stand().await });
    }

    fn send_link_report(&self, to: DiskId, report: &LinkReport) {
        let (cluster, bytes) = (self.clone(), requests::encode(report));
        // The next report replaces one that is lost.
        let send =
            async move { drop(cluster.request(to, requests::LINK_REPORT, bytes, ACKNOWLEDGED_MAX).await) };
        self.inner.platform.spawn(send);
    }

    fn handle_isolation(&self, isolation: Isolation) {
        let node = self.id();
        match isolation {
            Isolation::None => tracing::info!(%node, "no longer isolated"),
            Isolation::NoLease => {
                count(&self.inner.counters.times_isolated);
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
        self.update_redirect();
    }

    fn send_metadata(&self, to: DiskId, since: Epoch) {
        if let Some((epoch, changes)) = self.inner.consensus.changes_since(since.0) {
            let state = MetadataToSend { since: Some(since), epoch: Epoch(epoch), bytes: Rc::new(changes) };
            return self.inner.links.table.borrow().send_metadata(to, &state);
        }
        let metadata = self.metadata();
        let epoch = Epoch(metadata.epoch());
        let mut last = self.inner.state.borrow_mut();
        // Peers that lag far behind mostly need the same epoch, so it is encoded only once.
        let state = match last.take() {
            Some(state) if state.epoch == epoch => state,
            Some(_) | None => MetadataToSend { since: None, epoch, bytes: Rc::new(metadata.encode()) },
        };
        self.inner.links.table.borrow().send_metadata(to, last.insert(state));
    }

    /// Closes control connections of silent peers.
    fn close_silent(&self, now: Time) {
        if mutations::on(Mutation::SilenceNeverNoticed) {
            return;
        }
        let (agent, links) = (self.inner.agent.borrow(), self.inner.links.table.borrow());
        for (disk, dialled) in agent.watched().iter().flat_map(|disk| [(*disk, false), (*disk, true)]) {
            if let Some(outbox) = links.outbox(disk, dialled)
                && agent.is_silent(disk, dialled, outbox.heard.get(), now)
            {
                outbox.close();
            }
        }
    }

    fn run_action(&self, action: Action) {
        let cluster = self.clone();
        let timeout = self.inner.settings.times.consensus_timeout;
        match action {
            Action::Propose(batch) => self.inner.platform.spawn(async move {
                count(&cluster.inner.counters.proposals);
                let outcome = cluster.propose(batch).await;
                if let Err(error) = &outcome {
                    tracing::debug!(node = %cluster.id(), %error, "proposal failed");
                }
                let outcome = outcome.ok();
                cluster.update_consensus();
                cluster.inner.agent.borrow_mut().handle_action_done(outcome.as_ref(), cluster.now());
                let refusal = cluster.inner.agent.borrow().controller().last_refusal();
                cluster.inner.events.borrow_mut().refusal(refusal);
                cluster.process_outputs();
            }),
            Action::AddLearner(disk) => self.inner.platform.spawn(async move {
                let changed = cluster.inner.consensus.add_learner(disk, timeout).await;
                cluster.action_done(changed).await;
            }),
            Action::RemoveLearners(disks) => self.inner.platform.spawn(async move {
                let changed = cluster.inner.consensus.remove_learners(&disks, timeout).await;
                cluster.action_done(changed).await;
            }),
            Action::ChangeVoters(voters) => self.inner.platform.spawn(async move {
                let changed = cluster.inner.consensus.change_voters(&voters, timeout).await;
                cluster.action_done(changed).await;
            }),
            Action::RequestFences { voter, requests } => self.inner.platform.spawn(async move {
                cluster.request_fences(voter, requests).await;
            }),
        }
    }

    pub(super) async fn propose(
        &self,
        batch: Batch,
    ) -> Result<multibeam_proto::cluster::metadata::Outcome, ProposeError> {
        let batch = self.add_time(batch).await?;
        self.inner.consensus.propose(batch, self.inner.settings.times.consensus_timeout).await
    }

    async fn action_done(&self, changed: Result<(), ProposeError>) {
        if let Err(error) = changed {
            tracing::debug!(node = %self.id(), %error, "change of voters failed");
        }
        // Delays the retry of a change of voters that was rejected.
        self.inner.platform.sleep(self.inner.settings.times.heartbeat).await;
        self.update_consensus();
        self.inner.agent.borrow_mut().handle_action_done(None, self.now());
        self.process_outputs();
    }

    pub(super) async fn request(
        &self,
        to: DiskId,
        kind: u16,
        bytes: Vec<u8>,
        within: Duration,
    ) -> Option<Vec<u8>> {
        let (response, receiver) = oneshot::channel();
        self.inner.links.table.borrow().request(to, kind, bytes, response);
        self.inner.platform.timeout(within, receiver).await?.ok()?.ok()
    }

    /// Tells the voters that this node is stopping and leads no partition any more, so that the present or the next controller
    /// removes it without fencing. The shards have stopped before.
    pub async fn sign_off(&self) {
        self.inner.agent.borrow_mut().sign_off();
        self.process_outputs();
        let (own, voters) = (self.own(), self.inner.agent.borrow().voters());
        let bytes = requests::encode(&SignOff { node: own.node, incarnation: own.incarnation });
        let send = |voter| {
            let (response, receiver) = oneshot::channel();
            self.inner.links.table.borrow().request(voter, requests::SIGN_OFF, bytes.clone(), response);
            receiver
        };
        let responses: Vec<_> = voters.all().filter(|voter| *voter != own.disk).map(send).collect();
        let acknowledged = async {
            for response in responses {
                // A voter that can't be reached removes the node by fencing.
                let _ = response.await;
            }
        };
        self.inner.platform.timeout(ACKNOWLEDGED_MAX, acknowledged).await;
    }

    pub async fn shutdown(&self) {
        self.inner.consensus.shutdown().await;
    }
}
