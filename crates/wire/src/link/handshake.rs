//! LINK_HELLO and LINK_WELCOME: ids and addresses of both nodes.

use crate::codec::{Reader, Sink, Unreadable};
use crate::limits::{ADDRESS_BYTES_MAX, CLUSTER_NAME_BYTES_MAX, ZONE_BYTES_MAX};

const WELCOME_SURVIVOR: u64 = 1;

/// Id of a cluster: 64 random bits that are drawn when it is bootstrapped, 16 that count its recoveries from
/// a lost quorum, and 48 random bits that change with each. 0: the node belongs to no cluster yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct ClusterId(pub u128);

impl ClusterId {
    const RECOVERIES_SHIFT: u32 = 48;
    const RECOVERIES: u128 = 0xffff << Self::RECOVERIES_SHIFT;

    /// The id of a new cluster.
    #[must_use]
    pub const fn new(random: u128) -> Self {
        Self(random & !Self::RECOVERIES | 1)
    }

    /// The id that this cluster has after a recovery.
    #[must_use]
    pub const fn recovered(self, random: u64) -> Self {
        Self(
            ((self.0 >> Self::RECOVERIES_SHIFT).wrapping_add(1) << Self::RECOVERIES_SHIFT)
                | (random >> 16) as u128,
        )
    }

    /// Whether this cluster has come from `earlier` by recoveries.
    #[must_use]
    pub const fn succeeds(self, earlier: Self) -> bool {
        earlier.0 != 0
            && self.0 >> 64 == earlier.0 >> 64
            && self.0 & Self::RECOVERIES > earlier.0 & Self::RECOVERIES
    }
}

/// Id of a node; it stays the same when the disk is lost. 0: not set yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct NodeId(pub u64);

/// The form in which logs and the status of a cluster show the id.
impl std::fmt::Display for NodeId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// Random id of a data directory, and of its vote in the Raft group. An empty directory gets a new one. Never
/// 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct DiskId(pub u64);

/// Random id of the files in which a node stores messages. Its replicas on disk exist as long as this id
/// stays the same.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct StoreId(pub u64);

/// One run of a node's process; grows with each start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Incarnation(pub u64);

/// Version of the cluster metadata; grows with each change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Epoch(pub u64);

/// Ids of a node, as it sends them in a handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// Highest feature level that the node supports.
    pub feature_level: u16,
    pub cluster: ClusterId,
    pub node: NodeId,
    pub disk: DiskId,
    pub incarnation: Incarnation,
    /// Epoch of the newest metadata that the node has.
    pub epoch: Epoch,
}

impl Identity {
    pub(super) fn put<S: Sink>(&self, sink: &mut S) {
        sink.varint(self.feature_level.into());
        sink.raw(&self.cluster.0.to_be_bytes());
        sink.varint(self.node.0);
        sink.raw(&self.disk.0.to_be_bytes());
        sink.varint(self.incarnation.0);
        sink.varint(self.epoch.0);
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, Unreadable> {
        Ok(Self {
            feature_level: reader.varint_u16("feature level")?,
            cluster: ClusterId(u128::from_be_bytes(reader.array("cluster")?)),
            node: NodeId(reader.varint("node")?),
            disk: DiskId(u64::from_be_bytes(reader.array("disk id")?)),
            incarnation: Incarnation(reader.varint("incarnation")?),
            epoch: Epoch(reader.varint("epoch")?),
        })
    }
}

/// Purpose of a connection between two nodes. Each pair has one of each kind and direction, so that bulk data
/// never delays a heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum LinkPurpose {
    /// Heartbeats, leases and Raft.
    Control,
    /// Published messages.
    Data,
}

/// LINK_HELLO.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkHello<'a> {
    pub identity: Identity,
    pub purpose: LinkPurpose,
    /// Where other nodes connect to the dialler, `host:port`.
    pub address: &'a str,
    /// Where clients connect to the dialler, `host:port`.
    pub clients: &'a str,
    /// The dialler's share of the partitions; the range is not checked here.
    pub weight: u16,
    /// The dialler's zone; empty if it has none.
    pub zone: &'a str,
    /// The dialler's message store.
    pub store: StoreId,
    /// The name of the cluster in the dialler's configuration; empty if it has none.
    pub cluster_name: &'a str,
}

impl<'a> LinkHello<'a> {
    pub(super) fn put<S: Sink>(&self, sink: &mut S) {
        self.identity.put(sink);
        sink.varint(match self.purpose {
            LinkPurpose::Control => 0,
            LinkPurpose::Data => 1,
        });
        sink.str(self.address, ADDRESS_BYTES_MAX);
        sink.str(self.clients, ADDRESS_BYTES_MAX);
        sink.varint(u64::from(self.weight));
        sink.str(self.zone, ZONE_BYTES_MAX);
        sink.varint(self.store.0);
        sink.str(self.cluster_name, CLUSTER_NAME_BYTES_MAX);
    }

    pub(super) fn decode(reader: &mut Reader<'a>) -> Result<Self, Unreadable> {
        Ok(Self {
            identity: Identity::decode(reader)?,
            purpose: reader.choice("purpose", |number| match number {
                0 => Some(LinkPurpose::Control),
                1 => Some(LinkPurpose::Data),
                _ => None,
            })?,
            address: reader.str("address", ADDRESS_BYTES_MAX)?,
            clients: reader.str("client address", ADDRESS_BYTES_MAX)?,
            weight: reader.varint_u16("weight")?,
            zone: reader.str("zone", ZONE_BYTES_MAX)?,
            store: StoreId(reader.varint("store id")?),
            cluster_name: reader.str("cluster name", CLUSTER_NAME_BYTES_MAX)?,
        })
    }
}

/// LINK_WELCOME.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkWelcome {
    pub identity: Identity,
    /// See [`super::LinkPayload::DiskWrites`].
    pub disk_writes: u64,
    pub dialler: KnownPeer,
}

/// What the acceptor knows of the dialler. The dialler learns from it if its own disk is out of date.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KnownPeer {
    /// Disk with which its node joined last; 0 if it never did.
    pub disk: DiskId,
    /// Incarnation in which its node joined last.
    pub incarnation: Incarnation,
    /// Most writes that the dialler has reported for its present disk.
    pub disk_writes: u64,
    /// The acceptor's cluster was recovered from that of the dialler, with the dialler as one of the
    /// survivors.
    pub is_survivor: bool,
}

impl LinkWelcome {
    pub(super) fn put<S: Sink>(&self, sink: &mut S) {
        self.identity.put(sink);
        sink.varint(self.disk_writes);
        sink.raw(&self.dialler.disk.0.to_be_bytes());
        sink.varint(self.dialler.incarnation.0);
        sink.varint(self.dialler.disk_writes);
        sink.varint(if self.dialler.is_survivor { WELCOME_SURVIVOR } else { 0 });
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, Unreadable> {
        Ok(Self {
            identity: Identity::decode(reader)?,
            disk_writes: reader.varint("disk writes")?,
            dialler: KnownPeer {
                disk: DiskId(u64::from_be_bytes(reader.array("known disk id")?)),
                incarnation: Incarnation(reader.varint("known incarnation")?),
                disk_writes: reader.varint("known disk writes")?,
                is_survivor: reader.flags(WELCOME_SURVIVOR)? != 0,
            },
        })
    }
}
