//! LINK_HELLO and LINK_WELCOME: ids and addresses of both nodes.

use crate::codec::{Reader, Sink, Unreadable};
use crate::limits::{ADDRESS_BYTES_MAX, ZONE_BYTES_MAX};

/// Random id of a cluster, drawn when it is bootstrapped. 0: the node belongs to no cluster yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct ClusterId(pub u128);

/// Id of a node; it stays the same when the disk is lost. 0: not set yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct NodeId(pub u64);

/// Random id of a data directory, and of its vote in the Raft group. An empty directory gets a new one. Never
/// 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct DiskId(pub u64);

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
    /// Of the newest metadata that the node has.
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
        })
    }
}
