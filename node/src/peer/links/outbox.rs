//! Outbox of a connection: frames that wait to be sent, and requests that wait for a response.
//!
//! Urgent frames (heartbeats and leases) go first, between any two other frames. Of the metadata only the
//! newest is kept until its first part is sent.

use multibeam_consensus::{RPC_BYTES_MAX, Unreachable};
use multibeam_model::Time;
use multibeam_wire::Seq;
use multibeam_wire::limits::LINK_PART_BYTES_MAX;
use multibeam_wire::link::{Epoch, LinkPayload, NodeId, Part, Request, Response, State};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use tokio::sync::{Notify, oneshot};

/// Urgent frames in the queue. A peer for which more would queue up does not read, and its connection will be
/// closed.
const URGENT_MAX: usize = 32;

/// Requests in the queue. Responses have a limit of their own, so that requests can't displace them.
const REQUESTS_MAX: usize = 64;

/// Responses in the queue. The connection accepts a request only if there is a free slot for its response.
const RESPONSES_MAX: usize = super::connection::REQUESTS_MAX;

/// Bytes of queued requests, and of queued responses: two of the largest, which is what the receiver
/// reassembles at a time (`parts.rs`).
const BULK_BYTES_MAX: usize = 2 * RPC_BYTES_MAX;

/// Requests without a response.
const PENDING_MAX: usize = 64;

/// Value of the header field `window` on links, which has no effect: metadata goes one part at a time, and
/// requests and responses have the limits above.
pub(super) const WINDOW: u16 = 64;

const _: () = assert!(REQUESTS_MAX <= super::parts::MESSAGES_MAX);
const _: () = assert!(RESPONSES_MAX <= super::parts::MESSAGES_MAX);
const _: () = assert!(BULK_BYTES_MAX <= super::parts::BYTES_MAX);

/// Encoded metadata, or changes of it.
#[derive(Clone, Debug)]
pub(crate) struct MetadataToSend {
    /// The epoch that the changes follow; `None` for all of the metadata.
    pub(crate) since: Option<Epoch>,
    pub(crate) epoch: Epoch,
    pub(crate) bytes: Rc<Vec<u8>>,
}

/// A message that is sent in parts.
#[derive(Debug)]
enum Bulk {
    Request { number: u64, kind: u16 },
    Response { number: u64 },
}

/// Requests and responses share a queue, but each kind has its own limits.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BulkKind {
    Request,
    Response,
}

impl Bulk {
    const fn kind(&self) -> BulkKind {
        match self {
            Self::Request { .. } => BulkKind::Request,
            Self::Response { .. } => BulkKind::Response,
        }
    }
}

type ResponseSender = oneshot::Sender<Result<Vec<u8>, Unreachable>>;

/// See [the module](self).
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    /// Only for the log.
    peer: NodeId,
    changed: Notify,
    closed: Cell<bool>,
    /// When the last frame arrived.
    pub(crate) heard: Cell<Time>,
    urgent: RefCell<VecDeque<Vec<u8>>>,
    /// Requests and responses, each with its bytes and the number of those that are sent.
    bulk: RefCell<VecDeque<(Bulk, Vec<u8>, usize)>>,
    last_request: Cell<u64>,
    pending: RefCell<BTreeMap<u64, ResponseSender>>,
    state: RefCell<Option<MetadataToSend>>,
    /// Metadata that is being sent, and how many of its bytes are.
    sending: RefCell<Option<(MetadataToSend, usize)>>,
    seq: Cell<Seq>,
    acked: Cell<Seq>,
    /// The last sequenced frame that arrived.
    received: Cell<Seq>,
}

impl Outbox {
    pub(super) fn new(peer: NodeId, now: Time) -> Rc<Self> {
        let mut outbox = Self::default();
        outbox.peer = peer;
        outbox.heard.set(now);
        Rc::new(outbox)
    }

    pub(crate) fn close(&self) {
        self.closed.set(true);
        self.changed.notify_one();
    }

    pub(super) fn is_closed(&self) -> bool {
        self.closed.get()
    }

    /// Makes the connection task check its state.
    pub(super) fn wake(&self) {
        self.changed.notify_one();
    }

    pub(super) async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Queues an encoded frame that goes before all others.
    pub(crate) fn send_urgent(&self, frame: Vec<u8>) {
        let mut urgent = self.urgent.borrow_mut();
        if urgent.len() < URGENT_MAX {
            urgent.push_back(frame);
            self.changed.notify_one();
        } else {
            tracing::debug!(peer = %self.peer, "dropping a heartbeat or lease: the peer does not read");
        }
    }

    /// Encodes a payload, with the current acknowledgement.
    pub(crate) fn frame(&self, payload: &LinkPayload<'_>) -> Vec<u8> {
        let mut frame = Vec::new();
        payload.encode(self.seq.get(), self.received.get(), WINDOW, &mut frame);
        frame
    }

    /// Queues a request, whose answer goes to `response`. That gets [`Unreachable`] at once if the outbox is
    /// full or closed, and later if the connection ends without an answer.
    pub(super) fn request(&self, kind: u16, bytes: Vec<u8>, response: ResponseSender) {
        let mut pending = self.pending.borrow_mut();
        // Requests whose sender has given up free their slots.
        pending.retain(|_, waiting| !waiting.is_closed());
        // A request that is partly sent has to be completed, or the peer would keep its parts for ever.
        self.bulk.borrow_mut().retain(|(message, _, at)| match message {
            Bulk::Request { number, .. } => *at > 0 || pending.contains_key(number),
            Bulk::Response { .. } => true,
        });
        let full = !self.has_capacity(BulkKind::Request, bytes.len());
        if pending.len() >= PENDING_MAX || full || self.is_closed() {
            tracing::debug!(
                peer = %self.peer,
                kind,
                pending = pending.len(),
                full,
                "failing a request on a full or closed link"
            );
            let _ = response.send(Err(Unreachable));
            return;
        }
        let number = self.last_request.get() + 1;
        self.last_request.set(number);
        pending.insert(number, response);
        self.bulk.borrow_mut().push_back((Bulk::Request { number, kind }, bytes, 0));
        self.changed.notify_one();
    }

    /// Queues a response. Returns `false` and drops it if the queue is full; the request then times out.
    pub(super) fn respond(&self, number: u64, bytes: Vec<u8>) -> bool {
        let room = self.has_capacity(BulkKind::Response, bytes.len());
        if room {
            self.bulk.borrow_mut().push_back((Bulk::Response { number }, bytes, 0));
            self.changed.notify_one();
        } else {
            tracing::debug!(
                peer = %self.peer,
                number,
                bytes = bytes.len(),
                "dropping a response because the queue is full"
            );
        }
        room
    }

    /// Responses in the queue.
    pub(super) fn queued_responses(&self) -> usize {
        let (count, _bytes) = self.waiting(BulkKind::Response);
        count
    }

    fn has_capacity(&self, kind: BulkKind, more_bytes: usize) -> bool {
        let count_max = match kind {
            BulkKind::Request => REQUESTS_MAX,
            BulkKind::Response => RESPONSES_MAX,
        };
        let (count, bytes) = self.waiting(kind);
        count < count_max && bytes + more_bytes <= BULK_BYTES_MAX
    }

    /// Number and bytes of the queued responses, or of the queued requests.
    fn waiting(&self, kind: BulkKind) -> (usize, usize) {
        let bulk = self.bulk.borrow();
        let such = bulk.iter().filter(|(message, _, _)| message.kind() == kind);
        such.fold((0, 0), |(count, sum), (_, bytes, _)| (count + 1, sum + bytes.len()))
    }

    /// Passes a response to the sender of the request, which may have given up.
    pub(super) fn handle_response(&self, number: u64, bytes: Vec<u8>) {
        if let Some(response) = self.pending.borrow_mut().remove(&number) {
            let _ = response.send(Ok(bytes));
        }
    }

    pub(super) fn send_metadata(&self, state: MetadataToSend) {
        *self.state.borrow_mut() = Some(state);
        self.changed.notify_one();
    }

    /// The peer has received everything up to `seq`.
    pub(super) fn acked(&self, seq: Seq) {
        if self.acked.replace(seq) != seq {
            self.changed.notify_one();
        }
    }

    /// Counts a sequenced frame that arrived. Returns whether it was the next one.
    pub(super) fn receive_sequenced(&self, seq: Seq) -> bool {
        let next = self.received.get().next();
        self.received.set(next);
        seq == next
    }

    /// The last sequenced frame that was sent.
    pub(super) fn sent(&self) -> Seq {
        self.seq.get()
    }

    /// Appends what to send next: all urgent frames, or one other frame. They then count as sent. `out` has
    /// to be empty, and may stay so although further frames wait.
    pub(super) fn fill(&self, out: &mut Vec<u8>) {
        for frame in self.urgent.borrow_mut().drain(..) {
            out.extend_from_slice(&frame);
        }
        if out.is_empty() {
            self.fill_metadata(out);
        }
        if out.is_empty() {
            self.fill_bulk(out);
        }
    }

    /// Sends the next part of the metadata once the last one is acknowledged.
    fn fill_metadata(&self, out: &mut Vec<u8>) {
        if self.acked.get() != self.seq.get() {
            return;
        }
        let mut sending = self.sending.borrow_mut();
        if sending.is_none() {
            *sending = self.state.borrow_mut().take().map(|state| (state, 0));
        }
        let Some((state, at)) = &mut *sending else { return };
        let end = (*at + LINK_PART_BYTES_MAX).min(state.bytes.len());
        let more = end < state.bytes.len();
        let part = Part { more, bytes: &state.bytes[*at..end] };
        self.seq.set(self.seq.get().next());
        let from = state.since.unwrap_or_default();
        let snapshot = state.since.is_none();
        let payload = State { from, to: state.epoch, snapshot, part };
        LinkPayload::State(payload).encode(self.seq.get(), self.received.get(), WINDOW, out);
        *at = end;
        if !more {
            *sending = None;
        }
    }

    /// Appends the next part of the first request or response in the queue.
    fn fill_bulk(&self, out: &mut Vec<u8>) {
        let mut bulk = self.bulk.borrow_mut();
        let Some((message, bytes, at)) = bulk.pop_front() else { return };
        let end = (at + LINK_PART_BYTES_MAX).min(bytes.len());
        let part = Part { more: end < bytes.len(), bytes: &bytes[at..end] };
        let payload = match message {
            // The sender of the request has given up.
            Bulk::Request { number, .. } if at == 0 && !self.is_awaited(number) => return,
            Bulk::Request { number, kind } => LinkPayload::Request(Request { number, kind, part }),
            Bulk::Response { number } => LinkPayload::Response(Response { number, part }),
        };
        payload.encode(self.seq.get(), self.received.get(), WINDOW, out);
        if end < bytes.len() {
            // Goes to the end of the queue, so that a long message does not delay the others.
            bulk.push_back((message, bytes, end));
        }
    }

    fn is_awaited(&self, number: u64) -> bool {
        self.pending.borrow().get(&number).is_some_and(|response| !response.is_closed())
    }

    /// Whether there is nothing that could be sent now.
    pub(super) fn is_empty(&self) -> bool {
        let state = self.acked.get() == self.seq.get()
            && (self.state.borrow().is_some() || self.sending.borrow().is_some());
        self.urgent.borrow().is_empty() && self.bulk.borrow().is_empty() && !state
    }
}

impl Drop for Outbox {
    fn drop(&mut self) {
        for (_, response) in std::mem::take(&mut *self.pending.borrow_mut()) {
            let _ = response.send(Err(Unreachable));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(outbox: &Outbox, bytes: usize) -> oneshot::Receiver<Result<Vec<u8>, Unreachable>> {
        let (response, receiver) = oneshot::channel();
        outbox.request(1, vec![0; bytes], response);
        receiver
    }

    #[test]
    fn queued_requests_do_not_displace_responses() {
        let outbox = Outbox::new(NodeId(1), Time(0));
        let mut asked: Vec<_> = (0..REQUESTS_MAX).map(|_| request(&outbox, 10)).collect();
        assert!(asked.iter_mut().all(|response| response.try_recv().is_err()), "all wait");
        assert_eq!(request(&outbox, 10).try_recv(), Ok(Err(Unreachable)));
        assert!((0..RESPONSES_MAX as u64).all(|number| outbox.respond(number, vec![0; 10])));
        assert!(!outbox.respond(99, vec![0; 10]));
        assert_eq!(outbox.queued_responses(), RESPONSES_MAX);
        // A request whose sender has given up frees its slot.
        asked.pop();
        assert!(request(&outbox, 10).try_recv().is_err());
    }

    #[test]
    fn queued_bytes_are_limited() {
        let outbox = Outbox::new(NodeId(1), Time(0));
        let waits = [request(&outbox, RPC_BYTES_MAX), request(&outbox, RPC_BYTES_MAX)];
        assert_eq!(request(&outbox, 1).try_recv(), Ok(Err(Unreachable)));
        assert!(outbox.respond(1, vec![0; RPC_BYTES_MAX]));
        assert!(!outbox.respond(2, vec![0; RPC_BYTES_MAX + 1]));
        drop(waits);
        assert!(request(&outbox, 1).try_recv().is_err());
    }
}
