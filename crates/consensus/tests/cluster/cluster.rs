//! A cluster of consensus nodes. Checks in every test that all nodes have the same metadata at an epoch (P6).

use crate::network::Network;
use multibeam_cluster::metadata::{Batch, Op, Outcome};
use multibeam_consensus::{Consensus, ConsensusError, ProposeError, Role, Settings, Setup, Store};
use multibeam_random::Random;
use multibeam_store::MemoryDisk;
use multibeam_wire::link::{DiskId, Incarnation, NodeId};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::sleep;

/// Simulated time after which waiting for a condition fails.
const PATIENCE: Duration = Duration::from_secs(60);

pub(crate) const WITHIN: Duration = Duration::from_secs(2);

/// Runs `life` on a new thread with a runtime of its own and paused time.
pub(crate) fn run<F: Future<Output = T>, T: Send + 'static>(life: impl FnOnce() -> F + Send + 'static) -> T {
    attempt(life).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// As [`run`], but returns a panic as an error.
pub(crate) fn attempt<F: Future<Output = T>, T: Send + 'static>(
    life: impl FnOnce() -> F + Send + 'static,
) -> std::thread::Result<T> {
    let run = move || {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        // tokio wakes the receivers of a watch channel in a random order. The simulator seeds that too.
        runtime.rng_seed(tokio::runtime::RngSeed::from_bytes(b"consensus"));
        runtime.enable_time().start_paused(true).build().unwrap().block_on(life())
    };
    std::thread::spawn(run).join()
}

pub(crate) fn disk_ids(ids: &[u64]) -> Vec<DiskId> {
    ids.iter().map(|id| DiskId(*id)).collect()
}

/// A batch that increases the epoch if `number` is greater than in all earlier batches.
pub(crate) fn batch(number: u64) -> Batch {
    let join = Op::Join {
        node: NodeId(7),
        incarnation: Incarnation(number),
        disk: DiskId(99),
        address: "node-7:7500".into(),
        weight: 1,
        store: Default::default(),
        zone: "".into(),
        feature_level: 1,
        clients: "127.0.0.1:7400".into(),
    };
    Batch { if_epoch: None, ops: vec![join] }
}

/// The greatest `number` of a [`batch`] in the metadata of a node.
pub(crate) fn number(node: &Consensus) -> u64 {
    node.metadata().members().get(&NodeId(7)).map_or(0, |member| member.incarnation.0)
}

/// Whether the node is a leader that a majority has answered recently.
pub(crate) fn leads(node: &Consensus) -> bool {
    let status = node.status();
    status.role == Role::Leader && status.quorum_acked.is_some_and(|since| since < Duration::from_secs(1))
}

/// Starts elections in place of the node's agent, until the consensus stops.
async fn stand_when_needed(id: u64, node: Consensus, network: Network, mut random: Random) {
    while node.status().role != Role::Stopped {
        sleep(Duration::from_millis(900 + random.below(900))).await;
        if network.lacks_leader(id) {
            node.stand().await;
        }
    }
}

#[derive(Debug)]
struct Node {
    disk: MemoryDisk,
    consensus: Option<Consensus>,
    store: Option<Store>,
}

/// Encoded metadata by epoch, from whichever node reached it first.
type MetadataByEpoch = Arc<Mutex<BTreeMap<u64, Vec<u8>>>>;

#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) network: Network,
    pub(crate) random: Random,
    pub(crate) settings: Settings,
    nodes: BTreeMap<u64, Node>,
    by_epoch: MetadataByEpoch,
}

impl Cluster {
    pub(crate) fn new(seed: u64) -> Self {
        let (network, random) = (Network::new(seed), Random::new(!seed));
        let (nodes, by_epoch) = (BTreeMap::new(), MetadataByEpoch::default());
        Self { network, random, settings: Settings::default(), nodes, by_epoch }
    }

    /// A cluster of the nodes 1 to `count`, with a leader.
    pub(crate) async fn of(seed: u64, count: u64) -> Self {
        let mut cluster = Self::new(seed);
        let ids: Vec<u64> = (1..=count).collect();
        for id in &ids {
            cluster.start(*id).await;
        }
        cluster.node(1).initialize(&disk_ids(&ids)).await.unwrap();
        cluster.leader().await;
        cluster
    }

    pub(crate) async fn start(&mut self, id: u64) {
        self.try_start(id).await.unwrap();
    }

    /// Starts a node with its existing disk.
    pub(crate) async fn try_start(&mut self, id: u64) -> Result<(), ConsensusError> {
        let node = self.nodes.entry(id);
        let node = node.or_insert_with(|| Node { disk: MemoryDisk::default(), consensus: None, store: None });
        assert!(node.consensus.is_none(), "node {id} is running");
        let store = Store::open(node.disk.open()).unwrap();
        node.store = Some(store.clone());
        let (rpcs, outgoing) = mpsc::channel(64);
        let setup = Setup { store, id: DiskId(id), settings: self.settings, rpcs };
        let consensus = Consensus::start(setup).await?;
        node.consensus = Some(consensus.clone());
        self.network.attach(id, consensus.clone(), outgoing);
        let random = Random::new(self.random.next_u64());
        tokio::spawn(stand_when_needed(id, consensus.clone(), self.network.clone(), random));
        let (by_epoch, network) = (Arc::clone(&self.by_epoch), self.network.clone());
        tokio::spawn(async move {
            loop {
                let metadata = consensus.metadata();
                network.trace(format!("{id} {:?} {}", consensus.status(), metadata.epoch()));
                let bytes = metadata.encode();
                let first =
                    by_epoch.lock().unwrap().entry(metadata.epoch()).or_insert_with(|| bytes.clone()).clone();
                assert!(first == bytes, "node {id} has another metadata of epoch {}", metadata.epoch());
                consensus.changed().await;
            }
        });
        Ok(())
    }

    /// Shuts a node down.
    pub(crate) async fn stop(&mut self, id: u64) {
        self.network.detach(id);
        let consensus = self.nodes.get_mut(&id).unwrap().consensus.take().unwrap();
        consensus.shutdown().await;
        assert_eq!(consensus.status().role, Role::Stopped);
    }

    /// Cuts the power of some nodes at the same moment. Which unsynced writes are lost is random.
    pub(crate) async fn power_loss(&mut self, ids: &[u64]) {
        let mut gone = Vec::new();
        for id in ids {
            self.network.detach(*id);
            let node = self.nodes.get_mut(id).unwrap();
            let lost = self.random.below(3);
            node.disk.lose_power(|| lost == 2 || (lost == 1 && self.random.below(2) == 0));
            gone.extend(node.consensus.take());
        }
        for consensus in gone {
            consensus.shutdown().await;
        }
    }

    pub(crate) fn node(&self, id: u64) -> &Consensus {
        self.nodes[&id].consensus.as_ref().unwrap()
    }

    pub(crate) fn store(&self, id: u64) -> &Store {
        self.nodes[&id].store.as_ref().unwrap()
    }

    pub(crate) fn disk(&self, id: u64) -> &MemoryDisk {
        &self.nodes[&id].disk
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = (u64, &Consensus)> {
        self.nodes.iter().filter_map(|(id, node)| Some((*id, node.consensus.as_ref()?)))
    }

    /// Waits for `condition`; panics with `what` if it never holds.
    pub(crate) async fn until(&self, what: &str, mut condition: impl FnMut(&Self) -> bool) {
        for _ in 0..PATIENCE.as_millis() / 5 {
            if condition(self) {
                return;
            }
            sleep(Duration::from_millis(5)).await;
        }
        let states: Vec<_> =
            self.running().map(|(id, node)| (id, node.metadata().epoch(), node.status())).collect();
        panic!("never: {what}; {states:#?}");
    }

    /// Waits for a leader that a majority has answered recently, and that has applied its first entry.
    pub(crate) async fn leader(&self) -> u64 {
        let is_ready = |node: &Consensus| leads(node) && node.status().applied_term == node.status().term;
        self.until("a leader", |cluster| cluster.running().any(|(_, node)| is_ready(node))).await;
        self.running().find(|(_, node)| is_ready(node)).unwrap().0
    }

    /// Proposes until the batch is committed.
    pub(crate) async fn propose(&self, batch: Batch) -> Outcome {
        for _ in 0..30 {
            let leader = self.leader().await;
            match self.node(leader).propose(batch.clone(), WITHIN).await {
                Ok(outcome) => return outcome,
                Err(ProposeError::NotLeader(_) | ProposeError::Unknown) => {
                    sleep(Duration::from_millis(50)).await;
                }
                Err(error) => panic!("{error}"),
            }
        }
        panic!("never agreed on: {batch:?}");
    }

    /// Waits until all running nodes have the same metadata, at `epoch` or later.
    pub(crate) async fn converge(&self, epoch: u64) {
        let epochs =
            |cluster: &Self| cluster.running().map(|(_, node)| node.metadata().epoch()).collect::<Vec<_>>();
        let same = |cluster: &Self| {
            let all = epochs(cluster);
            all.iter().all(|found| *found >= epoch && *found == all[0])
        };
        self.until("one metadata", same).await;
        let metadata: Vec<_> = self.running().map(|(_, node)| node.metadata()).collect();
        assert!(metadata.windows(2).all(|pair| pair[0] == pair[1]));
    }

    /// The newest epoch that was seen after a notification.
    pub(crate) fn told(&self) -> u64 {
        *self.by_epoch.lock().unwrap().last_key_value().unwrap().0
    }
}
