//! LINK_HEARTBEAT and LEASE: lease requests, and their answers with the voters.

use super::handshake::{DiskId, Epoch, Incarnation};
use crate::codec::{Reader, Sink, Unreadable};
use crate::limits::VOTERS_MAX;
use crate::rejection::Fault;
use std::fmt;

const LEASE_GRANTED: u64 = 1;

/// LINK_HEARTBEAT: the sender is alive, and requests a lease that starts when this is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkHeartbeat {
    /// Number of this heartbeat on this connection; the answer repeats it.
    pub number: u64,
    /// Epoch of the newest metadata that the sender has.
    pub epoch: Epoch,
}

impl LinkHeartbeat {
    pub(super) fn put<S: Sink>(&self, sink: &mut S) {
        sink.varint(self.number);
        sink.varint(self.epoch.0);
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, Unreadable> {
        Ok(Self { number: reader.varint("number")?, epoch: Epoch(reader.varint("epoch")?) })
    }
}

/// LEASE: the answer to a heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// Number of the heartbeat.
    pub number: u64,
    pub granted: bool,
    /// Incarnation that the grant is for.
    pub incarnation: Incarnation,
    /// The newest set of voters that the answering node has applied.
    pub voters: Voters,
    /// A later set in its log that may not be committed yet, or empty. The grant counts only together with a
    /// majority of it.
    pub pending: VoterSet,
    /// Epoch that the voter has applied; the grant counts once its holder has applied it too.
    pub epoch: Epoch,
    /// Length of a lease by the voter's settings, in milliseconds. If the holder's is shorter, that one
    /// counts.
    pub lease_ms: u32,
    /// Wall clock of the answering node, in milliseconds since 1970.
    pub wall_ms: u64,
    pub consensus: ConsensusReport,
}

/// State of a node's Raft. Voters decide by these reports whether to start an election.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConsensusReport {
    pub leadership: Leadership,
    pub last_entry: EntryId,
    /// Duration of the node's last durable write in milliseconds, or of the one in progress if that is
    /// longer.
    pub write_ms: u32,
}

/// Whether a node knows of a working Raft leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Leadership {
    #[default]
    None = 0,
    /// The node hears another one that leads.
    Follows = 1,
    /// The node leads, and a majority of the voters follows it.
    Leads = 2,
}

/// Id of an entry of the Raft log; all zero for an empty log. Of two logs, the one whose last entry has the
/// greater id is the more recent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct EntryId {
    pub term: u64,
    /// The leader that appended it. A term can have several, one after the other.
    pub leader: DiskId,
    pub index: u64,
}

impl ConsensusReport {
    fn put<S: Sink>(&self, sink: &mut S) {
        sink.varint(self.leadership as u64);
        sink.varint(self.last_entry.term);
        sink.varint(self.last_entry.leader.0);
        sink.varint(self.last_entry.index);
        sink.varint(self.write_ms.into());
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, Unreadable> {
        let leadership = reader.choice("leadership", |number| match number {
            0 => Some(Leadership::None),
            1 => Some(Leadership::Follows),
            2 => Some(Leadership::Leads),
            _ => None,
        })?;
        let term = reader.varint("term")?;
        let leader = DiskId(reader.varint("leader")?);
        let last_entry = EntryId { term, leader, index: reader.varint("index")? };
        Ok(Self { leadership, last_entry, write_ms: reader.varint_u32("write time")? })
    }
}

impl Lease {
    pub(super) fn put<S: Sink>(&self, sink: &mut S) {
        sink.varint(self.number);
        sink.varint(if self.granted { LEASE_GRANTED } else { 0 });
        sink.varint(self.incarnation.0);
        sink.varint(self.voters.index);
        sink.varint(self.epoch.0);
        sink.varint(self.lease_ms.into());
        sink.varint(self.wall_ms);
        self.voters.present.put(sink);
        self.voters.before.put(sink);
        self.consensus.put(sink);
        self.pending.put(sink);
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, Unreadable> {
        let number = reader.varint("number")?;
        let granted = reader.flags(LEASE_GRANTED)? != 0;
        let incarnation = Incarnation(reader.varint("incarnation")?);
        let index = reader.varint("configuration")?;
        let epoch = Epoch(reader.varint("epoch")?);
        let lease_ms = reader.varint_u32("duration")?;
        let wall_ms = reader.varint("wall clock")?;
        let present = VoterSet::decode(reader, "voters")?;
        let before = VoterSet::decode(reader, "previous voters")?;
        let consensus = ConsensusReport::decode(reader)?;
        let pending = VoterSet::decode(reader, "pending voters")?;
        Ok(Self {
            number,
            granted,
            pending,
            incarnation,
            voters: Voters { index, present, before },
            epoch,
            lease_ms,
            wall_ms,
            consensus,
        })
    }
}

/// Disk ids of voters, in ascending order.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct VoterSet {
    disks: [DiskId; VOTERS_MAX],
    len: u8,
}

impl VoterSet {
    /// `None` if there are more than [`VOTERS_MAX`].
    #[must_use]
    pub fn new(disks: impl IntoIterator<Item = DiskId>) -> Option<Self> {
        let mut set = Self::default();
        for disk in disks {
            if set.contains(disk) {
                continue;
            }
            *set.disks.get_mut(usize::from(set.len))? = disk;
            set.len += 1;
        }
        let len = usize::from(set.len);
        set.disks[..len].sort_unstable();
        Some(set)
    }

    #[must_use]
    pub fn disks(&self) -> &[DiskId] {
        &self.disks[..usize::from(self.len)]
    }

    #[must_use]
    pub fn contains(&self, disk: DiskId) -> bool {
        self.disks().contains(&disk)
    }

    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Whether the condition holds for more than half of the voters. Never true for an empty set.
    pub fn majority(&self, mut condition: impl FnMut(DiskId) -> bool) -> bool {
        self.disks().iter().filter(|disk| condition(**disk)).count() * 2 > self.disks().len()
    }

    fn put<S: Sink>(&self, sink: &mut S) {
        sink.varint(u64::from(self.len));
        for disk in self.disks() {
            sink.raw(&disk.0.to_be_bytes());
        }
    }

    fn decode(reader: &mut Reader<'_>, field: &'static str) -> Result<Self, Unreadable> {
        let len = reader.length(field, VOTERS_MAX)?;
        let mut set = Self::default();
        for at in 0..len {
            let start = reader.offset();
            let disk = DiskId(u64::from_be_bytes(reader.array(field)?));
            // Each set has one encoding.
            if at > 0 && set.disks[at - 1] >= disk {
                return Err(reader.reject(field, start, Fault::Rule("must be in ascending order")));
            }
            set.disks[at] = disk;
            set.len += 1;
        }
        Ok(set)
    }
}

impl fmt::Debug for VoterSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.disks()).finish()
    }
}

/// Voters of the Raft group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Voters {
    /// Index in the Raft log: of two sets, the one with the higher index is the newer.
    pub index: u64,
    pub present: VoterSet,
    /// The former voters while a change is under way: both majorities are needed then. Else empty.
    pub before: VoterSet,
}

impl Voters {
    /// Whether the condition holds for a majority of the voters; during a change, of both sets.
    pub fn majority(&self, mut condition: impl FnMut(DiskId) -> bool) -> bool {
        self.present.majority(&mut condition)
            && (self.before.is_empty() || self.before.majority(&mut condition))
    }

    #[must_use]
    pub fn contains(&self, disk: DiskId) -> bool {
        self.present.contains(disk) || self.before.contains(disk)
    }

    /// All voters of both sets, each once.
    pub fn all(&self) -> impl Iterator<Item = DiskId> + '_ {
        let before = self.before.disks().iter().filter(|disk| !self.present.contains(**disk));
        self.present.disks().iter().chain(before).copied()
    }
}
