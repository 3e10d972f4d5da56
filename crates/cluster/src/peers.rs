//! Peers: the nodes that are or were connected to this one, when each was heard last, and its ids and
//! addresses.

use crate::pause_detector::PauseDetector;
use crate::placement::WEIGHT_MAX;
use crate::verification::Verification;
use multibeam_model::Time;
use multibeam_wire::link::{
    ClusterId, ConsensusReport, DiskId, Epoch, Identity, Incarnation, Leadership, Lease, LinkHeartbeat,
    LinkHello, NodeId, StoreId,
};
use smol_str::SmolStr;
use std::collections::BTreeMap;
use std::time::Duration;

/// Maximum number of peers that are remembered. It exceeds the limit of members, because former members and
/// nodes that may join count as well.
const PEERS_MAX: usize = 4 * crate::placement::MEMBERS_MAX;

/// Pause before the same metadata is sent to a peer again.
const METADATA_RETRY: Duration = Duration::from_millis(500);

/// Liveness of a peer, by when it was last heard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Contact {
    Alive,
    /// Not heard for two heartbeats.
    Degraded,
    /// Not heard for `silent_after`: its connections are closed, and it is fenced and removed.
    Silent,
}

impl Contact {
    #[must_use]
    pub const fn label(self) -> &'static str {
        match self {
            Self::Alive => "alive",
            Self::Degraded => "degraded",
            Self::Silent => "silent",
        }
    }

    #[must_use]
    pub fn of(heard: Time, heartbeat: Duration, silent_after: Duration, now: Time) -> Self {
        let silence = now.since(heard);
        if silence >= silent_after {
            Self::Silent
        } else if silence >= heartbeat * 2 {
            Self::Degraded
        } else {
            Self::Alive
        }
    }
}

/// What is known of a peer from its connections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerState {
    pub node: NodeId,
    pub incarnation: Incarnation,
    /// How the ids of the peer were verified.
    pub verification: Verification,
    /// 0 while it belongs to no cluster.
    pub cluster: ClusterId,
    /// Where other nodes connect to it; empty until it has dialled this node.
    pub address: SmolStr,
    /// Where clients connect to it.
    pub clients: SmolStr,
    /// Its share of the partitions.
    pub weight: u8,
    /// See [`super::metadata::Member::zone`].
    pub zone: SmolStr,
    pub store: StoreId,
    /// Highest feature level that it supports.
    pub feature_level: u16,
    /// When the last frame arrived.
    pub heard: Time,
    /// Since when there has been a control connection without a break.
    pub linked_since: Option<Time>,
    /// The control connection that this node dialled is open.
    pub dialled: bool,
    /// The control connection that the peer dialled is open.
    pub accepted: bool,
    /// It has signed off: it holds no lease any more, and its process ends.
    pub leaving: bool,
    /// Epoch of its metadata.
    pub epoch: Epoch,
    /// Length of a lease by its settings.
    pub lease: Duration,
    /// Time between the last heartbeat and its answer.
    pub round_trip: Option<Duration>,
    /// What its last answer to a heartbeat said; `None` while this node gets no answers.
    pub consensus: Option<ConsensusReport>,
    /// The write time in its last report. A disk that hangs still does so after a new connection was opened.
    pub write_ms: u32,
    /// Since when this node sends the peer heartbeats; `None` if it doesn't.
    pub sends_since: Option<Time>,
    /// Since when the peer sends this node heartbeats.
    pub receives_since: Option<Time>,
    metadata_sent: Option<(Epoch, Time)>,
}

impl PeerState {
    fn new(peer: &Identity, verification: Verification, now: Time) -> Self {
        Self {
            node: peer.node,
            incarnation: peer.incarnation,
            verification,
            cluster: peer.cluster,
            address: SmolStr::default(),
            clients: SmolStr::default(),
            weight: 1,
            zone: SmolStr::default(),
            store: StoreId::default(),
            feature_level: peer.feature_level,
            heard: now,
            linked_since: None,
            dialled: false,
            accepted: false,
            leaving: false,
            epoch: peer.epoch,
            lease: Duration::ZERO,
            round_trip: None,
            consensus: None,
            write_ms: 0,
            sends_since: Some(now),
            receives_since: Some(now),
            metadata_sent: None,
        }
    }

    /// Whether to send the metadata of `epoch` to the peer, which has that of `peer_epoch`. If so, it counts
    /// as sent, and is not due again for [`METADATA_RETRY`].
    pub(crate) fn needs_metadata(&mut self, epoch: Epoch, peer_epoch: Epoch, now: Time) -> bool {
        let sent =
            self.metadata_sent.is_some_and(|(sent, at)| sent == epoch && now.since(at) < METADATA_RETRY);
        let needs_metadata = peer_epoch < epoch && !sent;
        if needs_metadata {
            self.metadata_sent = Some((epoch, now));
        }
        needs_metadata
    }

    pub(crate) fn is_same_process(&self, peer: &Identity) -> bool {
        (self.node, self.incarnation) == (peer.node, peer.incarnation)
    }

    /// Whether the nodes exchange heartbeats, in either direction.
    #[must_use]
    pub const fn is_watched(&self) -> bool {
        self.sends_since.is_some() || self.receives_since.is_some()
    }

    /// Whether a control connection is open, in either direction.
    #[must_use]
    pub const fn is_linked(&self) -> bool {
        self.dialled || self.accepted
    }
}

/// A peer in status output and metrics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerStatus {
    pub disk: DiskId,
    pub peer: PeerState,
    pub contact: Contact,
    /// Time since it was last heard; 0 if the nodes exchange no heartbeats.
    pub silence: Duration,
}

impl PeerStatus {
    /// Whether the peer is connected and not silent.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        self.peer.is_linked() && self.contact != Contact::Silent
    }
}

#[derive(Clone, Debug)]
pub struct Peers {
    by_disk: BTreeMap<DiskId, PeerState>,
    /// Number of linked peers. With it and `watched`, a heartbeat of a member costs the same in clusters of
    /// any size.
    linked: usize,
    watched: Vec<DiskId>,
    /// A peer has changed in a way that may change the directions of heartbeats.
    has_changed: bool,
    heartbeat: Duration,
    silent_after: Duration,
    pub(crate) pause_detector: PauseDetector,
}

impl Peers {
    pub(crate) fn new(heartbeat: Duration, silent_after: Duration) -> Self {
        Self {
            by_disk: BTreeMap::new(),
            linked: 0,
            watched: Vec::new(),
            has_changed: false,
            heartbeat,
            silent_after,
            pause_detector: PauseDetector::new(heartbeat / 2),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_disk.is_empty()
    }

    pub(crate) fn get(&self, disk: DiskId) -> Option<&PeerState> {
        self.by_disk.get(&disk)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (DiskId, &PeerState)> {
        self.by_disk.iter().map(|(disk, peer)| (*disk, peer))
    }

    /// A control connection is open, and [`super::verification::check_link`] has accepted it.
    ///
    /// `hello` is set if the peer has dialled, and has its addresses and settings. It is `None` if this node
    /// has dialled.
    pub(crate) fn handle_link_opened(
        &mut self,
        peer: &Identity,
        verification: Verification,
        hello: Option<&LinkHello<'_>>,
        now: Time,
    ) {
        // Nothing that an earlier process has said holds for a new one.
        if !self.by_disk.get(&peer.disk).is_some_and(|state| state.is_same_process(peer)) {
            self.evict_if_full(now);
            self.by_disk.insert(peer.disk, PeerState::new(peer, verification, now));
        }
        let state = self.by_disk.get_mut(&peer.disk).expect("the entry was found or inserted just now");
        state.verification = state.verification.max(verification);
        state.cluster = peer.cluster;
        state.heard = now;
        match hello {
            None => state.dialled = true,
            Some(hello) => {
                state.accepted = true;
                state.address = hello.address.into();
                state.clients = hello.clients.into();
                state.zone = hello.zone.into();
                state.store = hello.store;
                let weight = u8::try_from(hello.weight).unwrap_or(WEIGHT_MAX);
                state.weight = weight.clamp(1, WEIGHT_MAX);
            }
        }
        state.linked_since.get_or_insert(now);
        self.has_changed = true;
        self.update_index();
    }

    /// If the table is full, evicts the unconnected peer that was heard longest ago.
    fn evict_if_full(&mut self, now: Time) {
        if self.by_disk.len() < PEERS_MAX {
            return;
        }
        let gone = self.by_disk.iter().filter(|(_, peer)| !peer.is_linked());
        let oldest = gone.max_by_key(|(_, peer)| now.since(peer.heard)).map(|(disk, _)| *disk);
        if let Some(oldest) = oldest {
            self.by_disk.remove(&oldest);
        }
    }

    pub(crate) fn has_capacity(&self, disk: DiskId) -> bool {
        self.by_disk.contains_key(&disk)
            || self.by_disk.len() < PEERS_MAX
            || self.by_disk.values().any(|peer| !peer.is_linked())
    }

    /// A control connection is closed. Returns false if it was to another incarnation than the newest known
    /// one.
    ///
    /// `dialled` says whether it is the connection that this node has dialled.
    pub(crate) fn handle_link_closed(
        &mut self,
        disk: DiskId,
        incarnation: Incarnation,
        dialled: bool,
    ) -> bool {
        let Some(peer) = self.by_disk.get_mut(&disk).filter(|peer| peer.incarnation == incarnation) else {
            return false;
        };
        if dialled {
            peer.dialled = false;
            peer.consensus = None;
        } else {
            peer.accepted = false;
        }
        if !peer.is_linked() {
            peer.linked_since = None;
        }
        self.update_index();
        true
    }

    pub(crate) fn is_current(&self, disk: DiskId, incarnation: Incarnation) -> bool {
        self.by_disk.get(&disk).is_some_and(|peer| peer.incarnation == incarnation)
    }

    /// Notes that a peer was heard, with the epoch of its metadata. Returns its state, or `None` if it is
    /// unknown.
    pub(crate) fn handle_heartbeat(
        &mut self,
        from: DiskId,
        heartbeat: &LinkHeartbeat,
        now: Time,
    ) -> Option<&mut PeerState> {
        let peer = self.by_disk.get_mut(&from)?;
        peer.heard = now;
        peer.epoch = peer.epoch.max(heartbeat.epoch);
        Some(peer)
    }

    /// Notes what a peer says in its answer to a heartbeat. Returns its state, or `None` if it is unknown.
    pub(crate) fn handle_lease(&mut self, from: DiskId, lease: &Lease, now: Time) -> Option<&mut PeerState> {
        let peer = self.by_disk.get_mut(&from)?;
        peer.heard = now;
        peer.epoch = peer.epoch.max(lease.epoch);
        peer.consensus = peer.sends_since.and(Some(lease.consensus));
        peer.write_ms = peer.consensus.map_or(0, |report| report.write_ms);
        let length = Duration::from_millis(lease.lease_ms.into());
        self.has_changed |= std::mem::replace(&mut peer.lease, length) != length;
        Some(peer)
    }

    pub(crate) fn mark_heard(&mut self, from: DiskId, now: Time) {
        if let Some(peer) = self.by_disk.get_mut(&from) {
            peer.heard = now;
        }
    }

    /// That incarnation has signed off.
    pub(crate) fn mark_leaving(&mut self, node: NodeId, incarnation: Incarnation) {
        let is_leaving = |peer: &&mut PeerState| (peer.node, peer.incarnation) == (node, incarnation);
        self.by_disk.values_mut().filter(is_leaving).for_each(|peer| peer.leaving = true);
    }

    /// Chooses the peers to exchange heartbeats with. `directions`: whether this node sends them, and whether
    /// the peer does. `has_changed`: it may answer differently than at the last call.
    pub(crate) fn watch(
        &mut self,
        directions: impl Fn(DiskId, &PeerState) -> (bool, bool),
        has_changed: bool,
        now: Time,
    ) {
        if !(std::mem::take(&mut self.has_changed) || has_changed) {
            let chosen = |peer: &PeerState| (peer.sends_since.is_some(), peer.receives_since.is_some());
            debug_assert!(self.iter().all(|(disk, peer)| directions(disk, peer) == chosen(peer)));
            return;
        }
        for (disk, peer) in &mut self.by_disk {
            let (sends, receives) = directions(*disk, peer);
            if !peer.is_watched() && (sends || receives) {
                // Silence counts from now on.
                peer.heard = now;
            }
            for (since, is_on) in [(&mut peer.sends_since, sends), (&mut peer.receives_since, receives)] {
                *since = is_on.then(|| since.unwrap_or(now));
            }
            if !sends {
                peer.round_trip = None;
                peer.consensus = None;
                peer.write_ms = 0;
            }
        }
        self.update_index();
    }

    pub(crate) fn contact(&self, peer: &PeerState, now: Time) -> Contact {
        // Without heartbeats, silence means nothing, so only the connection counts.
        match peer.is_watched() {
            false if peer.is_linked() => Contact::Alive,
            false => Contact::Silent,
            true => self.contact_since(peer.heard, now),
        }
    }

    /// The contact with a peer that was last heard at `heard`. A pause of this process does not count as
    /// silence.
    pub(crate) fn contact_since(&self, heard: Time, now: Time) -> Contact {
        Contact::of(self.pause_detector.silent_since(heard, now), self.heartbeat, self.silent_after, now)
    }

    /// Whether the node of a disk is connected and not silent.
    pub(crate) fn is_alive(&self, disk: DiskId, now: Time) -> bool {
        let linked = self.by_disk.get(&disk).filter(|peer| peer.is_linked());
        linked.is_some_and(|peer| self.contact(peer, now) != Contact::Silent)
    }

    /// What the node of a disk has last reported of its Raft, unless it is silent.
    pub(crate) fn consensus(&self, disk: DiskId, now: Time) -> Option<ConsensusReport> {
        self.by_disk.get(&disk)?.consensus.filter(|_| self.is_alive(disk, now))
    }

    /// The peer that reports that it leads the Raft group. Of two, it is the one with the more recent log.
    pub(crate) fn leader(&self, now: Time) -> Option<DiskId> {
        let reports = self.watched.iter().filter_map(|disk| Some((*disk, self.consensus(*disk, now)?)));
        let leaders = reports.filter(|(_, report)| report.leadership == Leadership::Leads);
        leaders.max_by_key(|(_, report)| report.last_entry).map(|(disk, _)| disk)
    }

    /// Whether that incarnation of a node is connected and was heard within two heartbeats.
    pub(crate) fn hears(&self, node: NodeId, incarnation: Incarnation, now: Time) -> bool {
        self.by_disk.values().any(|peer| {
            (peer.node, peer.incarnation) == (node, incarnation)
                && peer.is_linked()
                && self.contact(peer, now) == Contact::Alive
        })
    }

    /// Number of peers with a control connection.
    pub(crate) const fn linked(&self) -> usize {
        self.linked
    }

    pub(crate) fn watched(&self) -> &[DiskId] {
        &self.watched
    }

    /// Derives `watched` and `linked` from the table.
    fn update_index(&mut self) {
        self.watched = self.iter().filter(|(_, peer)| peer.is_watched()).map(|(disk, _)| disk).collect();
        self.linked = self.by_disk.values().filter(|peer| peer.is_linked()).count();
    }

    pub(crate) fn statuses(&self, now: Time) -> impl Iterator<Item = PeerStatus> + '_ {
        self.by_disk.iter().map(move |(disk, peer)| PeerStatus {
            disk: *disk,
            contact: self.contact(peer, now),
            silence: if peer.is_watched() { now.since(peer.heard) } else { Duration::ZERO },
            peer: peer.clone(),
        })
    }
}
