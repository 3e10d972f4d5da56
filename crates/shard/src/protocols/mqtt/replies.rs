//! [`Replies`]: the packets that answer those of a client. They are sent in order, each when its publish or
//! its save is done.

use super::ownership::NO_SAVE;
use multibeam_broker::numbers::RequestNumber;
use multibeam_wire::mqtt::Ack;
use std::collections::VecDeque;

/// The input waits while this many replies are not sent.
const REPLIES_MAX: usize = 512;

// A client repeats all messages at QoS 2 that it has no answer for, so a partition has to remember the
// numbers of that many.
const _: () = assert!(REPLIES_MAX <= multibeam_model::replica_message::UNORDERED_KEPT_MAX);

#[derive(Debug, Default)]
pub(super) struct Replies {
    queue: VecDeque<Reply>,
    /// How many of them answer a PUBLISH at QoS 2 that has no result yet.
    receiving: u16,
    /// How many of them are a CONNACK or SUBACK, which no delivery may overtake.
    barriers: u16,
    /// Bytes of the encoded ones.
    encoded_bytes: u32,
}

#[derive(Debug)]
struct Reply {
    /// The publish whose result it waits for.
    request: Option<RequestNumber>,
    /// The save that it waits for.
    version: u32,
    content: Content,
}

#[derive(Debug)]
pub(crate) enum Content {
    Ack(Ack),
    /// The PUBREC for a new message. The session notes its packet id and its fingerprint when the publish has
    /// its result.
    Receiving {
        ack: Ack,
        fingerprint: u32,
    },
    PingResp,
    Encoded {
        packet: Box<[u8]>,
        /// No delivery may overtake it.
        is_barrier: bool,
    },
}

impl Replies {
    /// Queues a reply that only waits for the earlier ones.
    pub(super) fn push(&mut self, content: Content) {
        self.push_after_save(content, NO_SAVE);
    }

    /// Queues a reply that waits until the save with this version is stored.
    pub(super) fn push_after_save(&mut self, content: Content, version: u32) {
        self.enqueue(Reply { request: None, version, content });
    }

    /// Queues a reply that waits for the result of a publish, and for the save with this version.
    pub(super) fn push_after_publish(&mut self, content: Content, request: RequestNumber, version: u32) {
        self.enqueue(Reply { request: Some(request), version, content });
    }

    fn enqueue(&mut self, reply: Reply) {
        match &reply.content {
            Content::Receiving { .. } => self.receiving += 1,
            Content::Encoded { packet, is_barrier } => {
                self.barriers += u16::from(*is_barrier);
                self.encoded_bytes += packet.len() as u32;
            }
            Content::Ack(_) | Content::PingResp => {}
        }
        self.queue.push_back(reply);
    }

    pub(super) fn is_full(&self) -> bool {
        self.queue.len() >= REPLIES_MAX
    }

    pub(super) const fn has_barrier(&self) -> bool {
        self.barriers > 0
    }

    pub(super) const fn has_encoded(&self) -> bool {
        self.encoded_bytes > 0
    }

    /// Its memory.
    pub(super) fn bytes(&self) -> usize {
        self.queue.capacity() * size_of::<Reply>() + self.encoded_bytes as usize
    }

    /// Lets the acknowledgements go ahead whose publishes have their results, in their order. `receive` notes
    /// a message at QoS 2, and returns the save that its PUBREC waits for.
    ///
    /// `waits` tells whether a publish has no result yet, and the first such one ends the pass. `receive`
    /// gets the PUBREC and the fingerprint of the message.
    pub(super) fn finish_publishes(
        &mut self,
        mut waits: impl FnMut(RequestNumber) -> bool,
        mut receive: impl FnMut(Ack, u32) -> u32,
    ) {
        for reply in &mut self.queue {
            if reply.request.is_some_and(&mut waits) {
                return;
            }
            reply.request = None;
            if let Content::Receiving { ack, fingerprint } = reply.content {
                self.receiving -= 1;
                reply.content = Content::Ack(ack);
                reply.version = receive(ack, fingerprint);
            }
        }
    }

    /// Whether the first reply waits for nothing, given that the saves up to this version are stored.
    pub(super) fn has_ready(&self, saved: u32) -> bool {
        self.queue.front().is_some_and(|reply| reply.request.is_none() && reply.version <= saved)
    }

    /// Takes the first reply if it waits for nothing.
    pub(super) fn pop(&mut self, saved: u32) -> Option<Content> {
        if !self.has_ready(saved) {
            return None;
        }
        let content = self.queue.pop_front()?.content;
        if let Content::Encoded { packet, is_barrier } = &content {
            self.barriers -= u16::from(*is_barrier);
            self.encoded_bytes -= packet.len() as u32;
        }
        // A client that publishes keeps the queue until its next PINGREQ.
        if self.queue.is_empty() && !matches!(content, Content::Ack(_)) {
            self.queue = VecDeque::new();
        }
        Some(content)
    }

    /// The acknowledgement that waits for a publish.
    pub(super) fn waiting_for(&mut self, request: RequestNumber) -> Option<&mut Ack> {
        match &mut self.queue.iter_mut().find(|reply| reply.request == Some(request))?.content {
            Content::Ack(ack) | Content::Receiving { ack, .. } => Some(ack),
            Content::PingResp | Content::Encoded { .. } => None,
        }
    }

    /// Whether a PUBLISH at QoS 2 with this packet id has no result yet.
    pub(super) fn is_receiving(&self, id: u16) -> bool {
        self.receiving_ids().any(|receiving| receiving == id)
    }

    /// The packet ids of the publishes at QoS 2 that have no result yet.
    pub(super) fn receiving_ids(&self) -> impl Iterator<Item = u16> {
        let id = |reply: &Reply| {
            if let Content::Receiving { ack, .. } = reply.content { Some(ack.id) } else { None }
        };
        // The count ends the search early, and at once if no such publish is in progress.
        self.queue.iter().filter_map(id).take(self.receiving.into())
    }
}
