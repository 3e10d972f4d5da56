//! Other nodes as one shard sees them: the buffers that go to each node, and those that have come from it.

use super::Outbox;
use super::command::{LinksCommand, PeerMessages};
use super::peer_message::{ForwardResult, PeerMessage};
use multibeam_model::class::PartitionId;
use multibeam_model::{Replica, ShardId};
use multibeam_wire::link::NodeId;
use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound;
use tracing::debug;

/// Buffers on their way to one node: one is written while the next one is filled.
const BUFFERS_IN_FLIGHT_MAX: usize = 2;

/// A buffer gets no further message beyond this length.
pub const BUFFER_BYTES: usize = 256 << 10;

/// A link is congested while this many answers wait for it.
const CONGESTED_ANSWERS: usize = 4096;

/// Buffers kept for reuse.
const SPARES_MAX: usize = 8;

/// A node that this one has a link to.
#[derive(Debug)]
pub struct Peer {
    replica: Replica,
    /// The number of the link, which tells it from earlier ones to the same node.
    link: u64,
    /// A malformed message has arrived on the link, which the link thread is about to end.
    is_broken: bool,
    /// Buffers that the link thread has not returned.
    buffers_in_flight: usize,
    bytes_sent: u64,
    /// Partitions that may have messages for the node. They are served round-robin.
    partitions: BTreeSet<PartitionId>,
    last_served: PartitionId,
    /// Answers to the node's requests.
    answers: VecDeque<(PartitionId, PeerMessage)>,
}

impl Peer {
    pub const fn replica(&self) -> Replica {
        self.replica
    }

    /// Bytes sent on the present link.
    pub(crate) const fn bytes_sent(&self) -> u64 {
        self.bytes_sent
    }

    pub const fn has_free_buffer(&self) -> bool {
        self.buffers_in_flight < BUFFERS_IN_FLIGHT_MAX
    }

    pub fn has_messages(&self) -> bool {
        !self.partitions.is_empty() || self.has_answers()
    }

    pub fn has_answers(&self) -> bool {
        !self.answers.is_empty()
    }

    pub fn pop_answer(&mut self) -> Option<(PartitionId, PeerMessage)> {
        self.answers.pop_front()
    }

    /// Notes whether a partition may have messages for the node.
    pub fn set_pending(&mut self, partition: PartitionId, is_pending: bool) {
        if is_pending {
            self.partitions.insert(partition);
        } else {
            self.partitions.remove(&partition);
        }
    }

    /// The next partition that may have messages for the node. Each call moves on to the one after it, so
    /// that a busy partition cannot keep the others waiting.
    pub fn next_partition(&mut self) -> Option<PartitionId> {
        let after = (Bound::Excluded(self.last_served), Bound::Unbounded);
        let next = *self.partitions.range(after).next().or_else(|| self.partitions.first())?;
        self.last_served = next;
        Some(next)
    }

    fn is_link_of(&self, messages: &PeerMessages) -> bool {
        (self.replica, self.link) == (messages.peer, messages.link)
    }
}

impl Outbox {
    pub fn peers(&self) -> &[Peer] {
        &self.peers
    }

    pub fn peers_mut(&mut self) -> &mut [Peer] {
        &mut self.peers
    }

    /// Replaces the link to a node by another one, or by none. All `partitions` may have messages for a new
    /// link.
    ///
    /// The answers that wait for the earlier link are dropped, like those that are lost on it.
    pub fn set_link(&mut self, replica: Replica, link: Option<u64>, partitions: &[PartitionId]) {
        self.peers.retain(|peer| peer.replica.node != replica.node);
        self.peers.extend(link.map(|link| Peer {
            replica,
            link,
            is_broken: false,
            buffers_in_flight: 0,
            bytes_sent: 0,
            partitions: partitions.iter().copied().collect(),
            last_served: PartitionId::default(),
            answers: VecDeque::new(),
        }));
    }

    pub(crate) fn is_linked(&self, node: NodeId) -> bool {
        self.peers.iter().any(|peer| peer.replica.node == node)
    }

    /// Whether the messages belong to a link that is still up.
    pub fn is_current(&self, messages: &PeerMessages) -> bool {
        self.peers.iter().any(|peer| peer.is_link_of(messages) && !peer.is_broken)
    }

    /// Returns a buffer with a malformed message to the link thread, which ends its link. Replication relies
    /// on getting every message of a link, so it must not skip one, and later buffers of that link are
    /// dropped.
    pub fn reject_malformed(&mut self, messages: Box<PeerMessages>) {
        if let Some(peer) = self.peers.iter_mut().find(|peer| peer.is_link_of(&messages)) {
            peer.is_broken = true;
        }
        self.send_to_links(LinksCommand::MalformedFromPeer(messages));
    }

    /// Whether so many answers wait for the link to a node that optional messages have to be left out. Those
    /// are requests for progress, and announcements that a later one replaces.
    pub(crate) fn is_link_congested(&self, node: NodeId) -> bool {
        self.peers.iter().any(|peer| peer.replica.node == node && peer.answers.len() >= CONGESTED_ANSWERS)
    }

    /// Queues an answer for a node. It is dropped if there is no link.
    pub fn answer(&mut self, node: NodeId, partition: PartitionId, answer: PeerMessage) {
        match self.peers.iter_mut().find(|peer| peer.replica.node == node) {
            Some(peer) => peer.answers.push_back((partition, answer)),
            None => debug!(%partition, peer = %node, "dropping an answer for a peer without a link"),
        }
    }

    /// Returns the result of a publish to the node that has forwarded it, unless that link has ended.
    /// In that case, the node forwards the publish again on its next link.
    pub(crate) fn return_result(
        &mut self,
        node: NodeId,
        link: u64,
        partition: PartitionId,
        number: u64,
        result: ForwardResult,
    ) {
        match self.peers.iter_mut().find(|peer| peer.replica.node == node && peer.link == link) {
            Some(peer) => peer.answers.push_back((partition, PeerMessage::Published { number, result })),
            None => debug!(%partition, peer = %node, link, number, "dropping a result of an ended link"),
        }
    }

    /// An empty buffer for the peer at this index, if it may have another one and the link thread can take
    /// it. This reserves slots in the ring, so the caller must pass the buffer to [`Outbox::send_buffer`].
    pub fn begin_buffer(&mut self, index: usize, link_thread: ShardId) -> Option<Box<PeerMessages>> {
        let peer = &self.peers[index];
        if !peer.has_free_buffer() || !self.quotas.take_request(link_thread) {
            return None;
        }
        let mut messages = self.spare_buffers.pop().unwrap_or_default();
        messages.peer = peer.replica;
        messages.link = peer.link;
        Some(messages)
    }

    /// Sends a buffer of [`Outbox::begin_buffer`]. If it has stayed empty, this only releases the buffer and
    /// its slots, and returns false.
    pub fn send_buffer(&mut self, index: usize, link_thread: ShardId, messages: Box<PeerMessages>) -> bool {
        if messages.bytes.is_empty() {
            self.quotas.release_request(link_thread);
            self.spare_buffers.push(messages);
            return false;
        }
        self.peers[index].buffers_in_flight += 1;
        self.peers[index].bytes_sent += messages.bytes.len() as u64;
        self.send_to_links(LinksCommand::SendToPeer(messages));
        true
    }

    /// Takes back a buffer that the link thread has written or discarded, and keeps it for reuse.
    pub fn handle_sent(&mut self, mut messages: Box<PeerMessages>) {
        // A buffer of an earlier link does not count against the present one.
        if let Some(peer) = self.peers.iter_mut().find(|peer| peer.is_link_of(&messages)) {
            peer.buffers_in_flight -= 1;
        }
        messages.bytes.clear();
        if self.spare_buffers.len() < SPARES_MAX {
            // A snapshot makes all buffers grow, and they would keep that size for good.
            if messages.bytes.capacity() > BUFFER_BYTES {
                messages.bytes.shrink_to(BUFFER_BYTES / 2);
            }
            self.spare_buffers.push(messages);
        }
    }
}

/// A buffer with messages of another node.
#[derive(Debug)]
pub struct PeerInput {
    pub messages: Box<PeerMessages>,
    /// Bytes that were handled.
    pub handled: usize,
}

/// Messages of other nodes that wait for the next turn, or for newer topic classes. Each node has at most two
/// buffers here.
#[derive(Debug, Default)]
pub struct Inbox {
    buffers: Vec<PeerInput>,
    /// Whether the last turn ran out of work before it had handled all messages that it could.
    is_cut: bool,
}

impl Inbox {
    pub fn push(&mut self, input: PeerInput) {
        self.buffers.push(input);
    }

    /// Takes all buffers, in order, and resets [`Inbox::is_cut`]. Those that cannot be finished have to be
    /// pushed again.
    pub fn take(&mut self) -> Vec<PeerInput> {
        self.is_cut = false;
        std::mem::take(&mut self.buffers)
    }

    /// Whether an earlier buffer of the same link waits. These messages must then wait too, because
    /// replication relies on their order.
    pub fn has_earlier(&self, messages: &PeerMessages) -> bool {
        self.buffers
            .iter()
            .any(|other| (other.messages.peer, other.messages.link) == (messages.peer, messages.link))
    }

    /// Notes that the turn has ended before all messages were handled.
    pub const fn cut(&mut self) {
        self.is_cut = true;
    }

    pub const fn is_cut(&self) -> bool {
        self.is_cut
    }
}
