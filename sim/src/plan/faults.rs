//! Faults of a plan, as plain data.

use super::ClassChange;
use serde::{Deserialize, Serialize};
use std::fmt;

/// Defines the label of each kind of fault, and their list.
macro_rules! labels {
    ($fault:ident { $($kind:ident => $label:literal,)* }) => {
        impl $fault {
            /// Name in reports.
            #[must_use]
            pub const fn label(&self) -> &'static str {
                match self {
                    $(Self::$kind { .. } => $label,)*
                }
            }

            const LABELS: &[&str] = &[$($label),*];
        }
    };
}

/// A fault. `for_ms` is always its duration.
///
/// The `Debug` form goes into the trace hash: renaming a variant or field changes the hash of every run.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum FaultEvent {
    Client(ClientFault),
    Node(NodeFault),
}

impl fmt::Debug for FaultEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Client(fault) => fmt::Debug::fmt(fault, f),
            Self::Node(fault) => fmt::Debug::fmt(fault, f),
        }
    }
}

impl FaultEvent {
    /// Name in reports.
    #[must_use]
    pub const fn label(&self) -> &'static str {
        match self {
            Self::Client(fault) => fault.label(),
            Self::Node(NodeFault::Disaster(disaster)) => disaster.label(),
            Self::Node(fault) => fault.label(),
        }
    }

    /// Names of all kinds. A sweep fails if one of them never had an effect.
    pub fn labels() -> impl Iterator<Item = &'static str> {
        let labels = ClientFault::LABELS.iter().chain(NodeFault::LABELS).chain(Disaster::LABELS).copied();
        labels.filter(|label| *label != NodeFault::Disaster(Disaster::Backup).label())
    }
}

/// A fault of clients, of their hosts, or of the network between them and the nodes. `host` is the index of a
/// client host, and `client` counts publishers first, then subscribers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClientFault {
    /// Partitions a client host from all nodes.
    Partition { host: usize, for_ms: u64 },
    /// Drops one direction between a client host and all nodes.
    PartitionOneWay { host: usize, from_nodes: bool, for_ms: u64 },
    /// Delays everything between a client host and all nodes until the end of the fault.
    Hold { host: usize, for_ms: u64 },
    /// Kills a client host; it restarts afterwards.
    KillClients { host: usize, for_ms: u64 },
    /// Cuts the power of a client host: no connection is closed. It restarts afterwards.
    ClientsPowerLoss { host: usize, for_ms: u64 },
    /// A client stops reading from its connections.
    StopReading { client: usize, for_ms: u64 },
    /// Restarts a subscriber's application, which resumes from its cursor.
    RestartSubscriber {
        subscriber: usize,
        /// It closes its connection first.
        politely: bool,
    },
    /// A publisher publishes without pauses.
    Flood { publisher: usize, for_ms: u64 },
    /// Resets the connection of a well-behaved client.
    Cut { client: usize },
    /// Closes all client connections of all nodes at once, and lets no new one through meanwhile, as a proxy
    /// that restarts does.
    CloseAll { for_ms: u64 },
    /// A subscriber's application stops taking messages.
    SlowReader { subscriber: usize, for_ms: u64 },
}

/// A fault of nodes, or of the network between them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeFault {
    /// A node runs out of descriptors for most new connections.
    NoDescriptors { node: usize, for_ms: u64 },
    /// Kills a node's process; it restarts afterwards.
    Kill { node: usize, for_ms: u64 },
    /// Cuts a node's power: no connection is closed. It restarts afterwards.
    PowerLoss { node: usize, for_ms: u64 },
    /// Stops a node gracefully; it restarts `for_ms` after its exit.
    Stop { node: usize, for_ms: u64 },
    /// Cuts the power of a node and empties its disk.
    Wipe { node: usize, for_ms: u64 },
    /// Kills all nodes, or cuts their power.
    RestartAll { power: bool, for_ms: u64 },
    /// Suspends a node's process. Its connections stay open.
    Pause { node: usize, for_ms: u64 },
    /// Suspends a node's process for `pause_ms` of every second.
    Stutter { node: usize, pause_ms: u64, for_ms: u64 },
    /// Lets the name look-ups of a node take `delay_ms`, or fail if that is `None`. It outlasts restarts of
    /// the node.
    NameLookups { node: usize, delay_ms: Option<u64>, for_ms: u64 },
    /// Lets the name server of `node` answer the name of `of` with the address of `leads_to`, which may be
    /// `node` itself: as if `of` had moved and its former address was used again.
    StaleName { node: usize, of: usize, leads_to: usize, for_ms: u64 },
    /// Lets calls to a node's disk fail.
    DiskFails { node: usize, for_ms: u64 },
    /// Lets writes to a node's disk wait until the end of the fault. No node may leave the cluster for that.
    DiskStalls { node: usize, for_ms: u64 },
    /// Lets the volume of a node have no free space.
    DiskFull { node: usize, for_ms: u64 },
    /// Lets the messages of a node take most of their volume, so that it shortens the largest topics.
    DiskCrowded { node: usize, for_ms: u64 },
    /// Flips a bit in some of the blocks of messages on a node's disk, which `seed` chooses.
    BitsFlip { node: usize, seed: u64 },
    /// Partitions a node from all other nodes.
    CutOff { node: usize, for_ms: u64 },
    /// Partitions two nodes.
    LinkPartition { a: usize, b: usize, for_ms: u64 },
    /// Drops one direction between two nodes.
    LinkOneWay { from: usize, to: usize, for_ms: u64 },
    /// Delays everything between two nodes until the end of the fault.
    LinkHold { a: usize, b: usize, for_ms: u64 },
    /// Raises the latency between two nodes.
    SlowLink { a: usize, b: usize, latency_ms: u64, for_ms: u64 },
    /// Splits the cluster into the first nodes and the rest.
    Split { first: usize, for_ms: u64 },
    /// Partitions a node from all clients.
    Unreachable { node: usize, for_ms: u64 },
    /// An operator changes the classes through a node. `topic` is an index into the topics that may change
    /// their class, and wraps around. This is no failure, and so it allows no anomaly.
    Classes { node: usize, topic: usize, change: ClassChange },
    /// A fault that damages what nodes keep on their disks, or the time that they believe.
    Disaster(Disaster),
}

/// Faults of wall clocks, and of disks that go back in time or are lost together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Disaster {
    /// Sets the wall clock of a node wrong, and right again afterwards.
    ClockJump { node: usize, by_s: i64, for_ms: u64 },
    /// An operator revokes tokens at a node.
    Revoke { node: usize },
    /// Copies the disks of all nodes at one moment.
    Backup,
    /// Cuts the power of a node, and replaces its disk by that of the backup.
    RollBack { node: usize, for_ms: u64 },
    /// Cuts the power of all nodes, and replaces their disks by those of the backup.
    RestoreAll { for_ms: u64 },
    /// Cuts the power of all voters but one, where an operator recovers the cluster. The others start again
    /// with empty disks. With `keep_disks` they first try it with their old ones. Unless `survivor` names a
    /// voter, the time of the fault chooses one.
    LoseQuorum { survivor: Option<usize>, keep_disks: bool, for_ms: u64 },
}

labels! {
    Disaster {
        ClockJump => "clock jump",
        Revoke => "revoke",
        Backup => "backup",
        RollBack => "roll back",
        RestoreAll => "restore all",
        LoseQuorum => "lose quorum",
    }
}

labels! {
    ClientFault {
        Partition => "partition",
        PartitionOneWay => "partition one way",
        Hold => "hold",
        KillClients => "kill clients",
        ClientsPowerLoss => "clients power loss",
        StopReading => "stop reading",
        RestartSubscriber => "restart subscriber",
        Flood => "flood",
        Cut => "cut connection",
        CloseAll => "close all",
        SlowReader => "slow reader",
    }
}

labels! {
    NodeFault {
        NoDescriptors => "no descriptors",
        Kill => "kill",
        PowerLoss => "power loss",
        Stop => "stop",
        Wipe => "wipe",
        RestartAll => "restart all",
        Pause => "pause",
        Stutter => "stutter",
        NameLookups => "name look-ups",
        StaleName => "stale name",
        DiskFails => "disk fails",
        DiskStalls => "disk stalls",
        DiskFull => "disk full",
        DiskCrowded => "disk crowded",
        BitsFlip => "bits flip",
        CutOff => "cut off",
        LinkPartition => "link partition",
        LinkOneWay => "link partition one way",
        LinkHold => "link hold",
        SlowLink => "slow link",
        Split => "split",
        Unreachable => "unreachable",
        Classes => "classes",
        Disaster => "disaster",
    }
}

impl NodeFault {
    /// Nodes that may lose contact to others, out of `count`, and for how long.
    #[must_use]
    pub fn affected(&self, count: usize) -> (Vec<usize>, u64) {
        match *self {
            Self::CutOff { node, for_ms }
            | Self::Kill { node, for_ms }
            | Self::PowerLoss { node, for_ms }
            | Self::Stop { node, for_ms }
            | Self::Wipe { node, for_ms }
            | Self::Pause { node, for_ms }
            | Self::Stutter { node, for_ms, .. }
            | Self::NameLookups { node, for_ms, .. }
            | Self::Disaster(Disaster::RollBack { node, for_ms })
            | Self::DiskFails { node, for_ms } => (vec![node], for_ms),
            Self::LinkPartition { a, b, for_ms }
            | Self::LinkHold { a, b, for_ms }
            | Self::SlowLink { a, b, for_ms, .. } => (vec![a, b], for_ms),
            Self::StaleName { node, of, leads_to, for_ms } => (vec![node, of, leads_to], for_ms),
            Self::LinkOneWay { from, to, for_ms } => (vec![from, to], for_ms),
            Self::RestartAll { for_ms, .. }
            | Self::Disaster(Disaster::RestoreAll { for_ms } | Disaster::LoseQuorum { for_ms, .. })
            | Self::Split { for_ms, .. } => ((0..count).collect(), for_ms),
            Self::NoDescriptors { .. }
            | Self::DiskStalls { .. }
            | Self::DiskFull { .. }
            | Self::DiskCrowded { .. }
            | Self::BitsFlip { .. }
            | Self::Unreachable { .. }
            | Self::Disaster(Disaster::ClockJump { .. } | Disaster::Revoke { .. } | Disaster::Backup)
            | Self::Classes { .. } => (Vec::new(), 0),
        }
    }
}
