//! Nodes of a run, each with its own disks, clock and kernel.

use crate::cluster::disasters;
use crate::cluster::plan::ClusterPlan;
use crate::log;
use crate::plan::{CLIENT_PORT, Duty, HostKnobs, Plan, at_port};
use crate::platform::{Incarnation, Resolver, SimDisk, SimPlatform};
use crate::random::{self, Random};
use crate::world::World;
use multibeam_consensus::Settings;
use multibeam_node::config::{Backend, ClusterSettings, LinkTlsFiles, LinkTlsText, NodeConfig};
use multibeam_node::control::Cluster;
use multibeam_node::restore;
use multibeam_node::run::RunError;
use multibeam_node::storage::{JOURNAL_FILE, MESSAGES_FILE};
use multibeam_testkit::core::metadata::FEATURE_LEVEL;
use multibeam_testkit::core::{Class, ClassSet, PartitionId, Pattern};
use multibeam_wire::link::{DiskId, Voters};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, mpsc};

const LINK_PORT: u16 = 7500;

pub(crate) const NODES_MAX: usize = 15;

/// Host names; the last one is the stranger's.
pub(crate) const NAMES: [&str; NODES_MAX + 1] = [
    "node-a", "node-b", "node-c", "node-d", "node-e", "node-f", "node-g", "node-h", "node-i", "node-j",
    "node-k", "node-l", "node-m", "node-n", "node-o", "stranger",
];

/// One certificate for the stranger and the seven nodes that a seed can have. Its key is Ed25519, whose signatures always have the
/// same length. It expires 20 days after the start of a run, so that the nodes warn of that.
const LINK_TLS: LinkTlsText = LinkTlsText {
    ca: include_str!("nodes/ca.pem"),
    certificate: include_str!("nodes/node.pem"),
    key: include_str!("nodes/node.key"),
};

/// Time until a node that exited by itself is restarted, unless the plan says otherwise.
const RESTART_DELAY_MS: u64 = 100;

/// Time for a node that stops to give its partitions and clients to others. Hostile clients stay until then.
const DRAIN_MAX: Duration = Duration::from_secs(4);

/// Interval of attempts to bootstrap the cluster.
const BOOTSTRAP_INTERVAL: Duration = Duration::from_millis(150);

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
    /// Whether its disk has ever been emptied.
    pub(crate) was_wiped: Cell<bool>,
    /// On a day of maintenance, the stranger's host runs only a duplicate of this node.
    pub(crate) copy_of: Cell<Option<usize>>,
    /// Its volume was restored from a snapshot, so the operator runs `mark-restored` before the next start.
    pub(crate) needs_restore_mark: Cell<bool>,
    /// How far its wall clock is ahead.
    pub(crate) wall_error_s: Cell<i64>,
    /// Lets an operator recover the cluster at this node.
    pub(crate) recovery: Notify,
    /// Lets it move a topic to another partition; whether by a class more or fewer.
    class_change: Rc<(Notify, Cell<bool>)>,
    /// Takes commands of an operator for the running incarnation.
    commands: RefCell<Option<mpsc::UnboundedSender<Command>>>,
    /// Its disk id and the voters that it knows, as last seen while it ran.
    pub(crate) seen: Cell<(DiskId, Voters)>,
    /// Its cluster is bootstrapped.
    bootstrapped: Rc<Cell<bool>>,
    /// Index of the last exited incarnation that was reported.
    exited: Cell<Option<usize>>,
    down_ms: Cell<u64>,
}

impl Node {
    /// The nodes of a plan; none is started. The stranger, a node of another cluster, is the last.
    #[must_use]
    pub fn all(plan: &Plan) -> Vec<Self> {
        let node = |index: usize| {
            let name = NAMES[name_index(&plan.cluster, index)];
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
                was_wiped: Cell::new(false),
                copy_of: Cell::new(None),
                needs_restore_mark: Cell::new(false),
                wall_error_s: Cell::new(0),
                recovery: Notify::new(),
                class_change: Rc::default(),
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

    pub(crate) fn wipe(&self) {
        self.was_wiped.set(true);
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

    pub(crate) fn repair_disks(&self) {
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

    /// Runs a command of an operator on the node. It is lost if the node is down.
    pub(crate) fn command(&self, command: impl AsyncFnOnce(Cluster<SimPlatform>) + 'static) {
        if let Some(commands) = &*self.commands.borrow() {
            let _ = commands.send(Box::new(|cluster| Box::pin(async move { command(cluster).await })));
        }
    }

    pub(crate) fn revoke(&self, subject: &str) {
        let subject = subject.to_owned();
        // It may fail because of other faults.
        self.command(async move |cluster| drop(cluster.operator().revoke(&subject, None, None).await));
    }

    /// The process is about to exit by itself, and restarts `for_ms` after that.
    pub(crate) fn expect_exit_for(&self, for_ms: u64) {
        self.expect_exit();
        self.down_ms.set(for_ms);
    }

    pub(crate) fn change_classes(&self, split: bool) -> bool {
        self.class_change.1.set(split);
        self.class_change.0.notify_one();
        self.is_up()
    }
}

/// Moves `topic` to another partition whenever it is notified.
async fn change_classes(cluster: Cluster<SimPlatform>, topic: String, change: Rc<(Notify, Cell<bool>)>) {
    loop {
        change.0.notified().await;
        let Some(classes) = cluster.metadata().classes().cloned() else { continue };
        let current = classes.class(classes.partition_of(&topic).class).clone();
        let mut classes: Vec<Class> = classes.iter().map(|(_, class)| class.clone()).collect();
        let at = classes.iter().position(|class| *class == current).unwrap_or_default();
        if !change.1.get() {
            classes[at].partitions = classes[at].partitions % 3 + 1;
        } else if current.pattern.as_str() == topic {
            classes.remove(at);
        } else if let Ok(pattern) = Pattern::new(&topic) {
            classes.insert(0, Class { pattern, ..current });
        }
        // It may fail because of other faults.
        let _ = cluster.operator().apply_classes(classes, true).await;
    }
}

impl World {
    /// Host name.
    #[must_use]
    pub fn name(&self, node: usize) -> &'static str {
        self.nodes[node].name
    }

    /// Counts a delivery if the node at this client address has no in-sync replica of the partition.
    pub(crate) fn count_proxied(&self, server: &str, partition: u32) {
        self.proxied.update(|count| {
            count + u64::from(!self.has_replica(server, PartitionId::from_number(partition)))
        });
    }

    fn has_replica(&self, server: &str, partition: PartitionId) -> bool {
        let node = self.nodes.iter().find(|node| server.split(':').next() == Some(node.name));
        let Some(cluster) = node.and_then(|node| node.cluster.borrow().clone()) else { return true };
        let metadata = cluster.metadata();
        let own = cluster.own();
        let record = metadata.records().get(&partition);
        record.is_none_or(|record| record.in_sync.iter().any(|replica| replica.node == own.node))
    }

    #[must_use]
    pub fn link_address(&self, node: usize) -> String {
        format!("{}:{LINK_PORT}", self.name(node))
    }

    /// Lets the next process on the stranger's host be a duplicate of a node.
    pub(crate) fn make_copy(&self, of: usize, with_disk: bool) {
        let copy = &self.nodes[self.plan.cluster.nodes];
        copy.copy_of.set(Some(of));
        copy.wipe();
        for (disk, original) in copy.disks().iter().zip(self.nodes[of].disks()).filter(|_| with_disk) {
            disk.file.restore(original.file.copy());
        }
    }

    fn config(&self, node: usize) -> NodeConfig {
        if let Some(rehearsal) = &self.plan.rehearsal {
            let mut config = rehearsal.config();
            if self.plan.cluster.nodes > 1 {
                self.set_addresses(node, &mut config.cluster);
            }
            return config;
        }
        let mut config = self.initial_config(node);
        if self.plan.operator.contains(&Duty::Reloads) {
            crate::scenarios::operator::add_reload_source(&mut config);
        }
        config
    }

    fn initial_config(&self, node: usize) -> NodeConfig {
        let plan = &self.plan.cluster;
        let mut config = self.plan.node.config();
        config.shard.goaway_spread = Duration::from_millis(plan.goaway_spread_ms);
        let replicas = plan.replicas as u8;
        let class = |class: &Class| Class { replicas, min_in_sync: replicas.min(2), ..class.clone() };
        let classes = config.shard.classes.iter().map(|(_, known)| class(known)).collect();
        config.shard.classes =
            Arc::new(ClassSet::complete(classes).unwrap_or_else(|error| panic!("{error}")));
        if self.plan.has_rooms {
            crate::scenarios::configure_rooms(&mut config);
        }
        if self.plan.operator.contains(&Duty::Logins) {
            let cache = Duration::from_secs(2);
            config.auth.backend = Some(Backend { url: "http://backend/login".to_owned(), ca: None, cache });
            config.auth.policy.asks_backend = true;
        }
        if plan.nodes == 1 {
            return config;
        }
        let cluster = &mut config.cluster;
        self.set_addresses(node, cluster);
        cluster.announce_nodes = true;
        if plan.has_tls {
            let unused = PathBuf::new;
            cluster.tls = Some(LinkTlsFiles { ca: unused(), certificate: unused(), key: unused() });
            cluster.tls_text = Some(LINK_TLS);
        }
        cluster.drain_max = DRAIN_MAX + Duration::from_millis(2 * plan.slack_ms());
        let times = &mut cluster.times;
        times.heartbeat = Duration::from_millis(plan.heartbeat_ms);
        times.lease = Duration::from_millis(plan.lease_ms);
        times.silent_after = Duration::from_millis(plan.silent_after_ms);
        times.voter_patience = Duration::from_millis(plan.voter_patience_ms);
        times.abandon_after =
            (plan.abandon_after_ms > 0).then(|| Duration::from_millis(plan.abandon_after_ms));
        times.replace_after = Duration::from_millis(plan.replace_after_ms);
        times.voters = plan.voters;
        times.consensus_timeout = Duration::from_millis(plan.consensus_timeout_ms);
        times.feature_level = self.feature_level(node);
        cluster.consensus =
            Settings { snapshot_entries: plan.snapshot_entries, kept_entries: 3, ..Settings::default() };
        if let Some(scenario) = self.plan.scenario {
            scenario.configure(&mut config);
        }
        config
    }

    /// Tells a node where it runs, and where to find the other nodes.
    fn set_addresses(&self, node: usize, cluster: &mut ClusterSettings) {
        let plan = &self.plan.cluster;
        cluster.listen = Some(at_port(LINK_PORT));
        cluster.advertise = Some(self.link_address(node));
        cluster.advertise_clients = Some(format!("{}:{CLIENT_PORT}", self.name(node)));
        let voters = |count: usize| (0..count).map(|voter| self.link_address(voter)).collect();
        if let Some(original) = self.nodes[node].copy_of.get() {
            // A node without a name has the id that its address would give as a name.
            cluster.name = Some(self.link_address(original));
            cluster.initial_voters = voters(plan.first_voters);
        } else if self.is_stranger(node) {
            cluster.initial_voters = vec![self.link_address(node)];
            // Only after its own bootstrap: before, it could join this cluster legitimately.
            let bootstrapped = self.nodes[node].incarnations.borrow().len() > 1;
            cluster.join = if bootstrapped { voters(plan.first_voters) } else { Vec::new() };
        } else {
            cluster.initial_voters = voters(plan.first_voters);
            cluster.join = voters(plan.nodes);
        }
        if plan.zones > 1 {
            cluster.zone = format!("zone-{}", node % plan.zones);
        }
    }

    /// The highest feature level that the present incarnation of a node supports.
    pub(crate) fn feature_level(&self, node: usize) -> u16 {
        let plan = &self.plan.cluster;
        let is_upgraded = node != plan.bootstrap || self.nodes[node].incarnations.borrow().len() > 1;
        FEATURE_LEVEL + u16::from(plan.upgrades && is_upgraded)
    }

    /// Whether the node runs, and is a member by its own metadata.
    pub(crate) fn is_member(&self, node: usize) -> bool {
        self.nodes[node].cluster.borrow().as_ref().is_some_and(|cluster| {
            let own = cluster.own();
            cluster
                .metadata()
                .members()
                .get(&own.node)
                .is_some_and(|member| member.incarnation == own.incarnation)
        })
    }

    /// Whether the nodes for which `counts` holds have a majority of the newest voters that any node has known.
    pub(crate) fn has_majority(&self, counts: impl Fn(usize) -> bool) -> bool {
        let seen = || self.nodes[..self.plan.cluster.nodes].iter().map(|node| node.seen.get());
        let voters = seen().map(|(_, voters)| voters).max_by_key(|voters| voters.index).unwrap_or_default();
        voters.majority(|voter| seen().position(|(disk, _)| disk == voter).is_some_and(&counts))
    }

    /// Whether the node belongs to another cluster.
    #[must_use]
    pub fn is_stranger(&self, node: usize) -> bool {
        node >= self.plan.cluster.nodes
    }

    /// Adds a line to the trace and to the log.
    pub fn log(&self, now_ms: u64, line: &str) {
        self.trace.borrow_mut().text(now_ms * 1000, line);
        log::event(now_ms, line);
    }
}

/// Runs one incarnation of a node on its host.
pub async fn run(world: Rc<World>, node: usize) -> turmoil::Result {
    let own = &world.nodes[node];
    if world.plan.rehearsal.is_some() && !own.is_up() {
        return std::future::pending().await;
    }
    if world.is_stranger(node) && !world.plan.routine.is_empty() {
        return run_copy(&world, node).await;
    }
    if own.incarnations.borrow().is_empty() {
        let start_ms = world.plan.cluster.start_ms.get(node).copied().unwrap_or(0);
        tokio::time::sleep(Duration::from_millis(start_ms)).await;
    }
    let platform = SimPlatform::new(&world, node);
    let incarnation = Rc::clone(platform.incarnation());
    if own.consensus_disk().is_failing() {
        incarnation.exit_expected.set(true);
    }
    if own.needs_restore_mark.get() {
        let is_marked = restore::mark_restored(&platform, &world.config(node)).is_ok();
        // A disk that was replaced has nothing to mark. With one that fails, the node cannot start either.
        own.needs_restore_mark.set(!is_marked && own.disk(MESSAGES_FILE).is_failing());
    }
    let bootstrapped = Rc::clone(&own.bootstrapped);
    let is_first = node == world.plan.cluster.bootstrap || world.is_stranger(node);
    let bootstraps = world.plan.cluster.nodes > 1 && !bootstrapped.get() && is_first;
    let shared = Rc::clone(&world);
    let ready = Rc::clone(&incarnation);
    let started = move |_: &multibeam_node::Ready, cluster: &Cluster<SimPlatform>| {
        ready.serves(cluster.lease());
        *shared.nodes[node].cluster.borrow_mut() = Some(cluster.clone());
        if let Some(topic) = shared.plan.moving_topic() {
            let change = Rc::clone(&shared.nodes[node].class_change);
            tokio::task::spawn_local(change_classes(cluster.clone(), topic.to_owned(), change));
        }
        let (sender, mut commands) = mpsc::unbounded_channel::<Command>();
        let commanded = cluster.clone();
        *shared.nodes[node].commands.borrow_mut() = Some(sender);
        tokio::task::spawn_local(async move {
            while let Some(command) = commands.recv().await {
                command(commanded.clone()).await;
            }
        });
        tokio::task::spawn_local(disasters::recover(Rc::clone(&shared), node, cluster.clone()));
        if bootstraps {
            let cluster = cluster.clone();
            tokio::task::spawn_local(async move {
                while cluster.operator().bootstrap().await.is_err() && cluster.own().cluster.0 == 0 {
                    tokio::time::sleep(BOOTSTRAP_INTERVAL).await;
                }
                bootstrapped.set(true);
            });
        }
    };
    let result = multibeam_node::run(platform, world.config(node), started).await;
    *own.cluster.borrow_mut() = None;
    incarnation.ended.set(true);
    // Only a wrong clock, a disk that went back or a recovery is a reason to give up the messages in memory.
    let has_disaster = world.plan.has_disaster();
    if has_disaster && matches!(result, Err(RunError::Restart)) {
        world.log(world.time_us() / 1000, &format!("{} restarts itself", own.name));
        incarnation.exit_expected.set(true);
    }
    if !incarnation.exit_expected.get() {
        let why = result.err().map_or_else(|| "without a request".to_owned(), |error| error.to_string());
        world.fail("node", format!("{} exited: {why}", own.name));
    }
    Ok(())
}

/// Runs the duplicate of a node, if there is one now. No oracle looks at it, because only the originals have to work.
async fn run_copy(world: &Rc<World>, node: usize) -> turmoil::Result {
    if world.nodes[node].copy_of.get().is_none() {
        return Ok(());
    }
    let platform = SimPlatform::new(world, node);
    let incarnation = Rc::clone(platform.incarnation());
    incarnation.exit_expected.set(true);
    let _ = multibeam_node::run(platform, world.config(node), |_, _| {}).await;
    incarnation.ended.set(true);
    Ok(())
}

fn name_index(plan: &ClusterPlan, node: usize) -> usize {
    if node >= plan.nodes { NAMES.len() - 1 } else { node }
}
