//! Nodes of a run, each with its own disks, clock and kernel.

use super::{Incarnation, Resolver, SimDisk, SimPlatform};
use crate::plan::{ClassChange, HostKnobs, Plan};
use crate::random::{self, Random};
use multibeam_model::Replica;
use multibeam_node::control::Cluster;
use multibeam_node::storage::{JOURNAL_FILE, MESSAGES_FILE};
use multibeam_store::Usage;
use multibeam_token::Revoker;
use multibeam_wire::link::{DiskId, Voters};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::{Notify, mpsc};

/// Time until a node that exited by itself is restarted, unless the plan says otherwise.
const RESTART_DELAY_MS: u64 = 100;

/// Work that runs on the host of a node.
type Command = Box<dyn FnOnce(Cluster<SimPlatform>) -> Pin<Box<dyn Future<Output = ()>>>>;

/// A node over all of its incarnations.
pub struct Node {
    /// Host name.
    pub name: &'static str,
    /// Seed of the random numbers of its incarnations.
    pub seed: u64,
    pub host: HostKnobs,
    disks: RefCell<BTreeMap<String, SimDisk>>,
    pub incarnations: RefCell<Vec<Rc<Incarnation>>>,
    /// The running incarnation.
    pub cluster: RefCell<Option<Cluster<SimPlatform>>>,
    pub resolver: Cell<Resolver>,
    up: Cell<bool>,

    /// On a day of maintenance, the foreign node's host runs only a duplicate of this node.
    pub(crate) copy_of: Cell<Option<usize>>,
    /// Its volume was restored from a snapshot, so the operator runs `mark-restored` before the next start.
    pub(crate) needs_restore_mark: Cell<bool>,
    /// How far its wall clock is ahead.
    pub(crate) wall_error_s: Cell<i64>,
    /// The changes of the classes that the operator has made in its configuration file, each with its topic.
    pub(crate) edits: RefCell<Vec<(ClassChange, String)>>,
    /// Lets an operator recover the cluster at this node.
    pub(crate) recovery: Notify,
    /// Takes commands of an operator for the running incarnation.
    commands: RefCell<Option<mpsc::UnboundedSender<Command>>>,
    /// Its disk id and the voters that it knows, as last seen while it ran.
    pub(crate) seen: Cell<(DiskId, Voters)>,
    /// Its cluster is bootstrapped.
    pub(crate) bootstrapped: Rc<Cell<bool>>,
    /// Index of the last exited incarnation that was reported.
    exited: Cell<Option<usize>>,
    down_ms: Cell<u64>,
}

impl Node {
    /// The nodes of a plan; none is started. The foreign node, which belongs to another cluster, is the last.
    #[must_use]
    pub fn all(plan: &Plan) -> Vec<Self> {
        let node = |index: usize| {
            let name = plan.node_name(index);
            let clock_rate_ppm = plan.cluster.rates_ppm.get(index).copied().unwrap_or(1_000_000);
            Self {
                name,
                seed: random::derive(plan.seed, name),
                host: HostKnobs { clock_rate_ppm, ..plan.host.clone() },
                disks: RefCell::default(),
                incarnations: RefCell::default(),
                cluster: RefCell::new(None),
                resolver: Cell::new(Resolver::Healthy),
                up: Cell::new(true),

                copy_of: Cell::new(None),
                edits: RefCell::default(),
                needs_restore_mark: Cell::new(false),
                wall_error_s: Cell::new(0),
                recovery: Notify::new(),
                commands: RefCell::default(),
                seen: Cell::default(),
                bootstrapped: Rc::default(),
                exited: Cell::new(None),
                down_ms: Cell::new(RESTART_DELAY_MS),
            }
        };
        (0..plan.cluster.hosts()).map(node).collect()
    }

    /// The file of that name.
    #[must_use]
    pub fn disk(&self, name: &str) -> SimDisk {
        let random = || Random::new(random::derive(self.seed, "disk"), name);
        self.disks.borrow_mut().entry(name.to_owned()).or_insert_with(|| SimDisk::new(random())).clone()
    }

    /// The file of the consensus.
    #[must_use]
    pub fn consensus_disk(&self) -> SimDisk {
        self.disk("consensus")
    }

    /// The files of the consensus and of the message store.
    #[must_use]
    pub fn disks(&self) -> [SimDisk; 3] {
        [self.consensus_disk(), self.disk(JOURNAL_FILE), self.disk(MESSAGES_FILE)]
    }

    /// The present incarnation.
    #[must_use]
    pub fn incarnation(&self) -> Option<Rc<Incarnation>> {
        self.incarnations.borrow().last().cloned()
    }

    #[must_use]
    pub fn is_up(&self) -> bool {
        self.up.get()
    }

    pub(crate) fn set_up(&self, up: bool) {
        self.up.set(up);
    }

    /// Whether the process has exited by itself. True once for each incarnation.
    pub(crate) fn has_exited(&self) -> bool {
        let exited = self.incarnation().filter(|incarnation| incarnation.ended.get());
        let exited = exited.map(|incarnation| incarnation.index);
        exited.is_some() && self.exited.replace(exited) != exited
    }

    pub(crate) fn take_down_ms(&self) -> u64 {
        self.down_ms.replace(RESTART_DELAY_MS)
    }

    /// Marks it as killed; with `power`, unsynced writes may be lost.
    pub(crate) fn kill(&self, power: bool) {
        self.up.set(false);
        for disk in self.disks.borrow().values() {
            if power { disk.lose_power() } else { disk.file.kill() }
        }
        *self.cluster.borrow_mut() = None;
        if let Some(incarnation) = self.incarnation() {
            incarnation.killed.set(true);
        }
    }

    pub(super) fn wipe(&self) {
        self.disks.borrow().values().for_each(|disk| disk.file.wipe());
        self.seen.set((DiskId::default(), self.seen.get().1));
    }

    /// Sets the duration of a sync of all its files.
    pub(crate) fn set_sync_time(&self, ms: u64) {
        self.consensus_disk().set_sync_time(Duration::from_millis(ms));
        self.disk(MESSAGES_FILE).set_sync_time(Duration::from_millis(ms));
        // Each job of the journal is one write, whose time has to pass before it is acknowledged.
        self.disk(JOURNAL_FILE).set_delay(ms..=ms);
    }

    /// Puts the file of messages on a large volume. The store then measures how much space its content takes,
    /// and does not take a file that suddenly grows for an empty one.
    pub(crate) fn limit_volume(&self) {
        self.disk(MESSAGES_FILE).file.set_capacity(Some(1 << 40));
    }

    /// Lets the file of messages report that it takes most of its volume, until the disks are repaired.
    pub(crate) fn crowd_disk(&self) {
        let usage = Usage { file_bytes: 800 << 30, free_bytes: 200 << 30, volume_bytes: 1000 << 30 };
        self.disk(MESSAGES_FILE).file.set_usage(Some(usage));
    }

    pub(super) fn repair_disks(&self) {
        for disk in self.disks() {
            disk.fail(0);
            disk.stall(false);
            disk.file.set_volume(None);
        }
    }

    /// Asks the process to stop; it restarts `for_ms` after its exit.
    pub(crate) fn stop(&self, for_ms: u64) -> bool {
        let is_running = |incarnation: &Rc<Incarnation>| {
            self.up.get() && incarnation.ready.get() && !incarnation.ended.get()
        };
        let Some(incarnation) = self.incarnation().filter(is_running) else { return false };
        incarnation.exit_expected.set(true);
        self.down_ms.set(for_ms);
        incarnation.is_stopping.set(true);
        incarnation.stop.notify_one();
        true
    }

    pub(crate) fn expect_exit(&self) {
        if let Some(incarnation) = self.incarnation() {
            incarnation.exit_expected.set(true);
        }
    }

    pub(crate) fn pause(&self, span: Duration) -> bool {
        let Some(incarnation) = self.incarnation().filter(|_| self.is_up()) else { return false };
        incarnation.pause.stop(span);
        true
    }

    /// The identity of the running process in its cluster.
    #[must_use]
    pub fn process(&self) -> Option<Replica> {
        let own = self.cluster.borrow().as_ref()?.own();
        Some(Replica { node: own.node, incarnation: own.incarnation })
    }

    /// Publishes the control plane of a process that has started, and lets it run the commands of operators.
    pub(crate) fn serve(&self, cluster: &Cluster<SimPlatform>) {
        *self.cluster.borrow_mut() = Some(cluster.clone());
        let (sender, mut commands) = mpsc::unbounded_channel::<Command>();
        *self.commands.borrow_mut() = Some(sender);
        let cluster = cluster.clone();
        tokio::task::spawn_local(async move {
            while let Some(command) = commands.recv().await {
                command(cluster.clone()).await;
            }
        });
    }

    /// Runs a command of an operator on the node. It is lost if the node is down.
    pub(crate) fn command(&self, command: impl AsyncFnOnce(Cluster<SimPlatform>) + 'static) {
        if let Some(commands) = &*self.commands.borrow() {
            let _ = commands.send(Box::new(|cluster| Box::pin(async move { command(cluster).await })));
        }
    }

    pub(crate) fn revoke(&self, subject: &str) {
        let subject = subject.to_owned();
        // It may fail because of other faults.
        self.command(async move |cluster| {
            drop(cluster.operator().revoke(&subject, None, None, Revoker::OPERATOR).await)
        });
    }

    /// The process is about to exit by itself, and restarts `for_ms` after that.
    pub(crate) fn expect_exit_for(&self, for_ms: u64) {
        self.expect_exit();
        self.down_ms.set(for_ms);
    }
}
