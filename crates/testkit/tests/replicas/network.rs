//! The network: processes with one replica each, the links between them, and their clock.
//!
//! The caller decides when a message is sent or delivered, and gives the replicas their partition states and
//! leases. Every commit goes to the [`Oracle`].

use super::oracle::Oracle;
use multibeam_model::entry::Entry;
use multibeam_model::replica_message::{ReplicaMessage, Retained, SnapshotChunk};
use multibeam_model::trim::Trims;
use multibeam_model::{Replica, Time};
use multibeam_replication::{Committed, Replication};
use multibeam_wire::Offset;
use multibeam_wire::link::{Incarnation, NodeId};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

/// Adds a line to the trace of a network, if it keeps one.
macro_rules! tell {
    ($network:expr, $($what:tt)*) => {
        if let Some(story) = &mut $network.story {
            story.push(format!($($what)*));
        }
    };
}
pub(crate) use tell;

pub(crate) fn node(at: usize) -> NodeId {
    NodeId(at as u64 + 1)
}

/// The inverse of [`node`].
pub(crate) fn index(node: NodeId) -> usize {
    usize::try_from(node.0).unwrap() - 1
}

pub(crate) struct Process {
    pub(crate) own: Replica,
    pub(crate) replication: Replication,
    /// Committed entries of the present generation.
    pub(crate) state: Vec<Arc<Entry>>,
    /// How often it has discarded its log.
    pub(crate) resets: u64,
}

/// Messages from one process to another. After its end, those on the way can still be read, until the next
/// link.
struct Link {
    /// Each message with the earliest time of its arrival.
    messages: VecDeque<(Time, ReplicaMessage)>,
    from: Replica,
    is_open: bool,
}

#[derive(Clone, Copy, Default)]
pub(crate) struct Counts {
    /// Entries committed by any replica.
    pub(crate) committed: u64,
    /// Snapshot chunks sent.
    pub(crate) states: u64,
    /// Acknowledgements delivered after the end of their link.
    pub(crate) late_acks: u64,
}

pub(crate) struct Network {
    pub(crate) now: Time,
    pub(crate) processes: Vec<Option<Process>>,
    /// By node. A message takes at least half of the longer round trip of its sender and its receiver.
    pub(crate) round_trip_ms: Vec<u64>,
    links: BTreeMap<(usize, usize), Link>,
    starts: u64,
    pub(crate) oracle: Oracle,
    pub(crate) counts: Counts,
    pub(crate) story: Option<Vec<String>>,
}

impl Network {
    /// Nodes that have not started yet.
    pub(crate) fn new(nodes: usize) -> Self {
        Self {
            now: Time(0),
            processes: (0..nodes).map(|_| None).collect(),
            round_trip_ms: vec![0; nodes],
            links: BTreeMap::new(),
            starts: 0,
            oracle: Oracle::default(),
            counts: Counts::default(),
            story: None,
        }
    }

    pub(crate) fn process(&self, at: usize) -> &Process {
        self.processes[at].as_ref().expect("the node runs")
    }

    pub(crate) fn replication(&mut self, at: usize) -> &mut Replication {
        &mut self.processes[at].as_mut().expect("the node runs").replication
    }

    pub(crate) fn wait(&mut self, duration: Duration) {
        self.now = self.now + duration;
    }

    /// Starts the next process of a node, with an empty replica.
    pub(crate) fn start(&mut self, at: usize) -> &mut Process {
        self.starts += 1;
        let own = Replica { node: node(at), incarnation: Incarnation(self.starts) };
        tell!(self, "{at} starts as incarnation {}", self.starts);
        self.processes[at].insert(Process {
            own,
            replication: Replication::new(own),
            state: Vec::new(),
            resets: 0,
        })
    }

    pub(crate) fn crash(&mut self, at: usize) {
        tell!(self, "{at} crashes");
        self.processes[at] = None;
        for other in 0..self.processes.len() {
            if let Some(link) = self.links.get_mut(&(at, other)) {
                link.is_open = false;
            }
            self.links.remove(&(other, at));
        }
    }

    /// Ends the link between two nodes. What is on the way can still arrive.
    pub(crate) fn cut(&mut self, a: usize, b: usize) {
        tell!(self, "the link {a}-{b} breaks");
        for way in [(a, b), (b, a)] {
            if let Some(link) = self.links.get_mut(&way) {
                link.is_open = false;
            }
        }
    }

    /// Replaces the link between two nodes, if both run.
    pub(crate) fn link(&mut self, a: usize, b: usize) {
        if self.processes[a].is_none() || self.processes[b].is_none() {
            return;
        }
        tell!(self, "{a} and {b} are linked");
        for (from, to) in [(a, b), (b, a)] {
            let sender = self.process(from).own;
            self.links.insert((from, to), Link { messages: VecDeque::new(), from: sender, is_open: true });
            self.replication(to).connected(sender);
        }
    }

    pub(crate) fn is_open(&self, from: usize, to: usize) -> bool {
        self.links.get(&(from, to)).is_some_and(|link| link.is_open)
    }

    /// The number of messages on the way.
    pub(crate) fn in_flight(&self, from: usize, to: usize) -> usize {
        self.links.get(&(from, to)).map_or(0, |link| link.messages.len())
    }

    /// Puts the next message of a replica on its link. Returns whether there was one.
    pub(crate) fn send(&mut self, from: usize, to: usize) -> bool {
        let Some(link) = self.links.get_mut(&(from, to)).filter(|link| link.is_open) else { return false };
        let Some(Process { replication, state, .. }) = &mut self.processes[from] else { return false };
        let Some(message) = replication.poll_message(node(to), |after| chunk(state, after)) else {
            return false;
        };
        tell!(self, "{from} sends {to} {}", text(&message));
        self.counts.states += u64::from(matches!(message, ReplicaMessage::Snapshot { .. }));
        let round_trip_ms = self.round_trip_ms[from].max(self.round_trip_ms[to]);
        link.messages.push_back((self.now + Duration::from_millis(round_trip_ms / 2), message));
        true
    }

    /// Passes the next message that has arrived to its receiver, or else the end of the link. Returns whether
    /// there was a message.
    pub(crate) fn deliver(&mut self, from: usize, to: usize) -> bool {
        let Some(process) = &mut self.processes[to] else { return false };
        let Some(link) = self.links.get_mut(&(from, to)) else { return false };
        let Some((_, message)) = link.messages.pop_front_if(|(arrival, _)| *arrival <= self.now) else {
            if !link.is_open && link.messages.is_empty() {
                self.links.remove(&(from, to));
                process.replication.disconnected(node(from));
                tell!(self, "{to} sees the end of the link from {from}");
            }
            return false;
        };
        tell!(self, "{to} gets from {from} {}", text(&message));
        self.counts.late_acks += u64::from(!link.is_open && matches!(message, ReplicaMessage::Ack { .. }));
        process.replication.handle(link.from, message, self.now);
        true
    }

    /// Applies what is committed at a node. Fails if another node has committed a different message at the
    /// same offset.
    pub(crate) fn commit(&mut self, at: usize, has_lease: bool) -> Result<(), String> {
        let Some(process) = &mut self.processes[at] else { return Ok(()) };
        while let Some(change) = process.replication.poll_commit(has_lease, self.now) {
            let generation = process.replication.generation();
            match change {
                Committed::Reset(_) => {
                    process.state.clear();
                    process.resets += 1;
                }
                Committed::Restored(_, chunk) => {
                    assert_eq!(process.state.len() as u64, chunk.to.0, "the state comes from the same disk");
                }
                Committed::Relabelled(start) => {
                    for (offset, entry) in (1..).map(Offset).zip(&process.state) {
                        self.oracle.committed(start.generation, offset, entry)?;
                    }
                }
                Committed::Snapshot(chunk) => {
                    for Retained { offset, entry, .. } in chunk.retained {
                        self.oracle.committed(generation, offset, &entry)?;
                        process.state.push(entry);
                    }
                }
                Committed::Entry(offset, entry) => {
                    tell!(self, "{at} commits {} at {}:{}", entry.number, generation.0, offset.0);
                    self.counts.committed += 1;
                    self.oracle.committed(generation, offset, &entry)?;
                    process.state.push(entry);
                }
            }
        }
        Ok(())
    }
}

/// A snapshot chunk with all committed entries after an offset.
fn chunk(state: &[Arc<Entry>], after: Offset) -> SnapshotChunk {
    let first = usize::try_from(after.0).unwrap();
    let entries = (after.0 + 1..).map(Offset).zip(state[first..].iter().cloned());
    let mut trims: Option<Box<Trims>> = None;
    for (offset, entry) in (1..).map(Offset).zip(state) {
        entry.trim.iter().for_each(|trim| trims.get_or_insert_default().apply(offset, trim));
    }
    SnapshotChunk {
        trims,
        from: after,
        to: Offset(state.len() as u64),
        retained: entries.map(|(offset, entry)| Retained { offset, prev: Offset(0), entry }).collect(),
        ..SnapshotChunk::default()
    }
}

fn numbers(entries: &[Arc<Entry>]) -> Vec<u64> {
    entries.iter().map(|entry| entry.number).collect()
}

/// A message in the trace of a failure.
fn text(message: &ReplicaMessage) -> String {
    match message {
        ReplicaMessage::Open { generation, leader_epoch, commit, entries } => {
            format!("OPEN({leader_epoch}) {}:{} + {:?}", generation.0, commit.0, numbers(entries))
        }
        ReplicaMessage::Entries { commit, entries } => {
            format!("ENTRIES commit {} + {:?}", commit.0, numbers(entries))
        }
        ReplicaMessage::Snapshot { chunk, .. } => format!("SNAPSHOT to {}", chunk.to.0),
        ReplicaMessage::Ask { .. }
        | ReplicaMessage::Have { .. }
        | ReplicaMessage::Leave { .. }
        | ReplicaMessage::Drop { .. }
        | ReplicaMessage::Divided { .. }
        | ReplicaMessage::Copied { .. }
        | ReplicaMessage::Ack { .. }
        | ReplicaMessage::Refused { .. } => format!("{message:?}"),
    }
}
