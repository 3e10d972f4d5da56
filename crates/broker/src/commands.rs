//! [`Outbox`] and [`Inbox`]: the commands that a shard exchanges with other threads, and its messages with
//! other nodes.
//!
//! Nothing queues up here for a slow receiver. Work waits at its source until a ring has a free slot or a
//! link a free buffer.

pub mod call;
pub mod command;
pub mod groups;
pub mod json_page;
pub mod lag;
pub mod login;
pub mod peer_message;
mod peers;
pub(crate) mod pieces;
pub mod query;
mod ring_quota;
pub mod self_checks;
pub mod sessions;
pub mod switch;
pub mod topics;

pub use peers::{BUFFER_BYTES, Inbox, Peer, PeerInput};

use crate::turn::ShardSetup;
use crate::turn::wake::Wake;
use command::{
    AdminCommand, Command, LinksCommand, PeerMessages, PublishRequest, RuntimeCommand, ShardCommand,
    StoreCommand,
};
use multibeam_model::ShardId;
use multibeam_model::entry::{EntryPool, POOLED_BODY_MAX};
use multibeam_model::prefetch::{prefetch, prefetch_bytes};
use ring_quota::RingQuotas;
use std::collections::VecDeque;

/// Completed requests kept for reuse: as many as one ring has reply slots.
const SPARE_REQUESTS_MAX: usize = 256;

/// What a shard sends, and the memory that it reuses for that.
#[derive(Debug)]
#[allow(clippy::vec_box, reason = "commands contain boxes, which are reused")]
pub struct Outbox {
    /// Each with the thread that it goes to, until the event loop moves it into that ring.
    commands: VecDeque<(ShardId, Command)>,
    runtime_thread: ShardId,
    link_thread: ShardId,
    store_thread: ShardId,
    quotas: RingQuotas,
    unsent_markers: switch::UnsentMarkers,
    /// The nodes that this one has a link to, each at most once.
    peers: Vec<Peer>,
    spare_buffers: Vec<Box<PeerMessages>>,
    spare_requests: Vec<Box<PublishRequest>>,
    entries: EntryPool,
}

impl Outbox {
    pub fn new(setup: &ShardSetup, replies_max: usize) -> Self {
        Self {
            commands: VecDeque::new(),
            runtime_thread: setup.runtime_thread(),
            link_thread: setup.link_thread(),
            store_thread: setup.store_thread(),
            quotas: RingQuotas::new(setup.threads(), replies_max),
            unsent_markers: switch::UnsentMarkers::new(),
            peers: Vec::new(),
            spare_buffers: Vec::new(),
            spare_requests: Vec::new(),
            entries: EntryPool::default(),
        }
    }

    /// Queues a command whose slot in the ring is reserved: in the [quotas](Self::quotas), or by the request
    /// that it answers. The same holds for the methods that send to the other kinds of thread.
    pub fn send_to_shard(&mut self, shard: ShardId, command: ShardCommand) {
        let command = if self.has_unsent_markers() { self.with_marker(shard, command) } else { command };
        self.commands.push_back((shard, Command::Shard(command)));
    }

    pub fn send_to_runtime(&mut self, command: RuntimeCommand) {
        self.commands.push_back((self.runtime_thread, Command::Runtime(command)));
    }

    pub fn send_to_links(&mut self, command: LinksCommand) {
        self.commands.push_back((self.link_thread, Command::Links(command)));
    }

    /// `thread` is the admin thread or an API thread.
    pub fn send_to_admin(&mut self, thread: ShardId, command: AdminCommand) {
        self.commands.push_back((thread, Command::Admin(command)));
    }

    pub(crate) fn send_to_store(&mut self, command: StoreCommand) {
        self.commands.push_back((self.store_thread, Command::Store(command)));
    }

    pub fn poll_command(&mut self) -> Option<(ShardId, Command)> {
        self.commands.pop_front()
    }

    pub const fn quotas(&self) -> &RingQuotas {
        &self.quotas
    }

    pub const fn quotas_mut(&mut self) -> &mut RingQuotas {
        &mut self.quotas
    }

    /// The pool in which the memory of entries is reused.
    pub const fn entries(&mut self) -> &mut EntryPool {
        &mut self.entries
    }

    /// A request with arbitrary content, whose memory is reused if possible.
    pub(crate) fn spare_request(&mut self) -> Box<PublishRequest> {
        let request = self.spare_requests.pop().unwrap_or_default();
        // Another thread has usually used a spare request last, so it is not in this core's cache. The
        // address of its body is in the request, so the request is prefetched two calls ahead, and its body
        // one.
        if let [.., after_next, next] = &self.spare_requests[..] {
            prefetch_bytes(next.body.as_ptr(), next.body.len());
            prefetch(&**after_next);
        }
        request
    }

    /// Keeps a request for reuse if it is small. Otherwise each spare one would end up with the memory for
    /// the most keys.
    pub(crate) fn release_request(&mut self, request: Box<PublishRequest>) {
        let is_small = request.body.capacity() <= POOLED_BODY_MAX && request.keys.capacity() == 0;
        if is_small && self.spare_requests.len() < SPARE_REQUESTS_MAX {
            self.spare_requests.push(request);
        }
    }

    /// Asks for another turn at once if work waits although its ring has a free slot. No other event would
    /// resume that work.
    pub fn wake(&self) -> Wake {
        Wake::now_if(self.quotas.wants_turn())
    }

    pub fn release_memory(&mut self) {
        self.commands.shrink_to_fit();
        self.entries.release_memory();
        self.spare_requests = Vec::new();
    }

    pub fn invariants(&self) {
        self.quotas.invariants();
        for (index, peer) in self.peers.iter().enumerate() {
            let node = peer.replica().node;
            assert!(
                self.peers[..index].iter().all(|other| other.replica().node != node),
                "two links to {node:?}"
            );
        }
    }
}
