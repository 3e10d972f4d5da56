//! [`Replies`]: the packets that answer those of a client. They are sent in order, each when its publish or its save is done.

use crate::broker::base::numbers::RequestNumber;
use multibeam_wire::mqtt::Ack;
use std::collections::VecDeque;

/// The input waits while this many replies are not sent.
const REPLIES_MAX: usize = 512;

// A client repeats all messages at QoS 2 that it has no answer for.
const _: () = assert!(REPLIES_MAX <= crate::broker::mail::replica_message::UNORDERED_KEPT_MAX);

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
pub(super) enum Content {
    Ack(Ack),
    /// The PUBREC for a new message. The session notes its packet id and its fingerprint when the publish has its result.
    Receiving(Ack, u32),
    PingResp,
    Encoded {
        packet: Box<[u8]>,
        is_barrier: bool,
    },
}

impl Replies {
    pub(super) fn push(&mut self, content: Content, request: Option<RequestNumber>, version: u32) {
        match &content {
            Content::Receiving(..) => self.receiving += 1,
            Content::Encoded { packet, is_barrier } => {
                self.barriers += u16::from(*is_barrier);
                self.encoded_bytes += packet.len() as u32;
            }
            Content::Ack(_) | Content::PingResp => {}
        }
        self.queue.push_back(Reply { request, version, content });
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

    /// Lets the acknowledgements go ahead whose publishes have their results, in their order. `receive` notes a message at QoS 2, and returns
    /// the save that its PUBREC waits for.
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
            if let Content::Receiving(ack, fingerprint) = reply.content {
                self.receiving -= 1;
                reply.content = Content::Ack(ack);
                reply.version = receive(ack, fingerprint);
            }
        }
    }

    pub(super) fn has_ready(&self, saved: u32) -> bool {
        self.queue.front().is_some_and(|reply| reply.request.is_none() && reply.version <= saved)
    }

    /// Takes the first reply if it waits for nothing.
    pub(super) fn pop(&mut self, saved: u32) -> Option<Content> {
        let content = self.has_ready(saved).then(|| self.queue.pop_front())??.content;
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
            Content::Ack(ack) | Content::Receiving(ack, _) => Some(ack),
            Content::PingResp | Content::Encoded { .. } => None,
        }
    }

    /// Whether a PUBLISH at QoS 2 with this packet id has no result yet.
    pub(super) fn is_receiving(&self, id: u16) -> bool {
        self.receiving_ids().any(|known| known == id)
    }

    /// The packet ids of the publishes at QoS 2 that have no result yet.
    pub(super) fn receiving_ids(&self) -> impl Iterator<Item = u16> {
        let id =
            |reply: &Reply| if let Content::Receiving(ack, _) = reply.content { Some(ack.id) } else { None };
        self.queue.iter().filter_map(id).take(self.receiving.into())
    }
}
