//! Simulated network: delays of 1 to 5 ms in each direction, partitions, and a trace of all messages.

use crate::cluster::leads;
use multibeam_consensus::{Consensus, Rpc, Unreachable};
use multibeam_random::Random;
use multibeam_wire::link::DiskId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

#[derive(Debug)]
struct State {
    nodes: BTreeMap<u64, Consensus>,
    cut: BTreeSet<(u64, u64)>,
    random: Random,
    began: Instant,
    trace: Vec<String>,
    extra: Duration,
    /// The last RPC of each kind.
    delivered: BTreeMap<u16, Vec<u8>>,
}

#[derive(Clone, Debug)]
pub(crate) struct Network(Arc<Mutex<State>>);

impl Network {
    pub(crate) fn new(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(State {
            nodes: BTreeMap::new(),
            cut: BTreeSet::new(),
            random: Random::new(seed),
            began: Instant::now(),
            trace: Vec::new(),
            extra: Duration::ZERO,
            delivered: BTreeMap::new(),
        })))
    }

    pub(crate) fn attach(&self, id: u64, node: Consensus, mut rpcs: mpsc::Receiver<Rpc>) {
        self.0.lock().unwrap().nodes.insert(id, node);
        let network = self.clone();
        tokio::spawn(async move {
            while let Some(rpc) = rpcs.recv().await {
                tokio::spawn(network.clone().carry(id, rpc));
            }
        });
    }

    /// Whether `id` is attached and could be elected: it reaches a majority of its voters, and none of them
    /// leads.
    pub(crate) fn lacks_leader(&self, id: u64) -> bool {
        let state = self.0.lock().unwrap();
        let reached =
            |other: DiskId| state.nodes.get(&other.0).filter(|_| !state.cut.contains(&(id, other.0)));
        let Some(voters) = reached(DiskId(id)).map(|own| own.status().voters) else { return false };
        voters.majority(|voter| reached(voter).is_some()) && !state.nodes.values().any(leads)
    }

    pub(crate) fn detach(&self, id: u64) {
        self.0.lock().unwrap().nodes.remove(&id);
    }

    /// Blocks messages between two nodes, in both directions.
    pub(crate) fn cut(&self, one: u64, other: u64) {
        let cut = &mut self.0.lock().unwrap().cut;
        cut.extend([(one, other), (other, one)]);
    }

    pub(crate) fn heal(&self) {
        self.0.lock().unwrap().cut.clear();
    }

    /// Adds a delay in each direction.
    pub(crate) fn slow_down(&self, extra: Duration) {
        self.0.lock().unwrap().extra = extra;
    }

    pub(crate) fn trace(&self, line: String) {
        let state = &mut *self.0.lock().unwrap();
        state.trace.push(format!("{:?} {line}", state.began.elapsed()));
    }

    pub(crate) fn traced(&self) -> Vec<String> {
        self.0.lock().unwrap().trace.clone()
    }

    /// The last delivered RPC of each kind.
    pub(crate) fn delivered(&self) -> BTreeMap<u16, Vec<u8>> {
        self.0.lock().unwrap().delivered.clone()
    }

    async fn carry(self, from: u64, rpc: Rpc) {
        let Rpc { to: DiskId(to), kind, bytes, response } = rpc;
        let there = self.way(from, to, kind, &bytes).await;
        let node = self.0.lock().unwrap().nodes.get(&to).cloned();
        let (Some(()), Some(node)) = (there, node) else {
            let _ = response.send(Err(Unreachable));
            return;
        };
        self.0.lock().unwrap().delivered.insert(kind, bytes.clone());
        let received = match node.handle_rpc(kind, &bytes).await {
            Ok(bytes) => self.way(to, from, kind, &bytes).await.map(|()| bytes).ok_or(Unreachable),
            Err(error) => {
                self.trace(format!("{to} does not answer {from}: {error}"));
                Err(Unreachable)
            }
        };
        let _ = response.send(received);
    }

    async fn way(&self, from: u64, to: u64, kind: u16, bytes: &[u8]) -> Option<()> {
        let delay = {
            let state = &mut *self.0.lock().unwrap();
            let hash = bytes.iter().fold(7_u64, |hash, byte| hash.wrapping_mul(31) ^ u64::from(*byte));
            state.trace.push(format!("{:?} {from}>{to} {kind} {hash:x}", state.began.elapsed()));
            state.extra + Duration::from_millis(1 + state.random.below(5))
        };
        sleep(delay).await;
        (!self.0.lock().unwrap().cut.contains(&(from, to))).then_some(())
    }
}
