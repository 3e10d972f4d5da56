//! `LargeBodies`: the bodies that connections are receiving or sending in pieces, and who is charged for
//! them.
//!
//! An upload is charged to its connection from its first piece until its publish has a result. A body that is
//! being sent is shared, so it is charged to only one of the connections that hold it. When that one has
//! finished, the charge passes to the next.
//!
//! Only the entrances check `message_bytes_max`, so the nodes of a cluster need not agree on it.

use super::ledger::Ledger;
use multibeam_model::body::SharedBody;
use multibeam_model::ids::ClientSlot;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// See the module's documentation. Few connections have an entry at any time.
#[derive(Debug, Default)]
pub(crate) struct LargeBodies {
    uploads: BTreeMap<ClientSlot, Upload>,
    /// The charge for complete uploads, until all requests of the connection are done.
    published: BTreeMap<ClientSlot, usize>,
    /// The body that each connection is sending.
    sending: BTreeMap<ClientSlot, SharedBody>,
    /// The connections that are sending the body at an address. The first one is charged.
    holders: BTreeMap<usize, BTreeSet<ClientSlot>>,
}

/// What a client has sent of a large message so far.
#[derive(Debug, Default)]
pub struct Upload {
    /// Empty once the upload has exceeded its limit.
    pub bytes: Vec<u8>,
    /// It includes the bytes that were discarded.
    pub length: usize,
}

impl Upload {
    pub const fn is_discarded(&self) -> bool {
        self.bytes.len() < self.length
    }

    fn push(&mut self, piece: &[u8], bytes_max: usize) {
        self.length = self.length.saturating_add(piece.len());
        if self.length > bytes_max {
            // The message will be refused, but only after its last piece. Until then its length is counted,
            // and its bytes are dropped.
            self.bytes = Vec::new();
            return;
        }
        if self.length > self.bytes.capacity() {
            // It doubles like any vector, but never beyond the limit, because its capacity is charged.
            self.bytes.reserve_exact((2 * self.length).min(bytes_max) - self.bytes.len());
        }
        self.bytes.extend_from_slice(piece);
    }
}

fn address_of(body: &SharedBody) -> usize {
    Arc::as_ptr(body).addr()
}

impl LargeBodies {
    #[inline]
    pub(crate) fn upload(&self, slot: ClientSlot) -> Option<&Upload> {
        self.uploads.get(&slot)
    }

    /// Appends a piece to the upload of a connection. Returns the memory of the upload before and after.
    pub(crate) fn push(&mut self, slot: ClientSlot, piece: &[u8], bytes_max: usize) -> (usize, usize) {
        let upload = self.uploads.entry(slot).or_default();
        let before = upload.bytes.capacity();
        upload.push(piece, bytes_max);
        (before, upload.bytes.capacity())
    }

    /// Removes an upload, which stays charged. It has to be passed to [`LargeBodies::put_back`] or
    /// [`LargeBodies::finish`].
    #[inline]
    pub(crate) fn take(&mut self, slot: ClientSlot) -> Option<Upload> {
        // This runs for each publish, and `remove` is not inlined.
        if self.uploads.is_empty() { None } else { self.uploads.remove(&slot) }
    }

    pub(crate) fn put_back(&mut self, slot: ClientSlot, upload: Upload) {
        self.uploads.insert(slot, upload);
    }

    /// An upload has become a publish, or was refused. Of the earlier ones, at most `window_bytes` can still
    /// be without a result.
    ///
    /// The charge for the buffer of the upload becomes one for its bytes, which lasts until
    /// [`LargeBodies::release_published`].
    pub(crate) fn finish(
        &mut self,
        slot: ClientSlot,
        upload: &Upload,
        window_bytes: usize,
        ledger: &mut Ledger,
    ) {
        let charge = self.published.entry(slot).or_default();
        // The charge is only released when all requests are done. The bound keeps it from growing for a
        // client that never pauses.
        let earlier = *charge;
        *charge = earlier.min(window_bytes) + upload.bytes.len();
        ledger.adjust(slot, earlier + upload.bytes.capacity(), *charge);
    }

    /// All requests of a connection are done.
    #[inline]
    pub(crate) fn release_published(&mut self, slot: ClientSlot, ledger: &mut Ledger) {
        // This runs for each send, and `remove` is not inlined.
        if !self.published.is_empty()
            && let Some(bytes) = self.published.remove(&slot)
        {
            ledger.release(slot, bytes);
        }
    }

    /// Records which body a connection is sending now. Returns whether it is the first to hold the body, so
    /// that the memory in use has grown.
    ///
    /// `None` means that it sends no large body any more. The body that it has sent before is released.
    #[inline]
    pub(crate) fn set_sending(
        &mut self,
        slot: ClientSlot,
        body: Option<&SharedBody>,
        ledger: &mut Ledger,
    ) -> bool {
        if self.sending.get(&slot).map(address_of) == body.map(address_of) {
            return false;
        }
        self.end_sending(slot, ledger);
        let Some(body) = body else { return false };
        self.sending.insert(slot, Arc::clone(body));
        let holders = self.holders.entry(address_of(body)).or_default();
        let payer = holders.first().copied();
        holders.insert(slot);
        match payer {
            None => ledger.adjust_delivery(slot, 0, body.len()),
            // The holder in the lowest slot pays, so that the payer need not be stored.
            Some(payer) if slot < payer => move_charge(payer, Some(slot), body, ledger),
            Some(_) => {}
        }
        payer.is_none()
    }

    /// Releases the body that a connection was sending, if any. If it has paid for it, the next holder pays.
    fn end_sending(&mut self, slot: ClientSlot, ledger: &mut Ledger) {
        let Some(body) = self.sending.remove(&slot) else { return };
        let holders = self.holders.get_mut(&address_of(&body)).expect("the body has holders");
        let was_payer = holders.first() == Some(&slot);
        holders.remove(&slot);
        if was_payer {
            move_charge(slot, holders.first().copied(), &body, ledger);
        }
        if holders.is_empty() {
            self.holders.remove(&address_of(&body));
        }
    }

    /// A connection is gone. The ledger releases its own charges when it removes the connection.
    pub(super) fn remove(&mut self, slot: ClientSlot, ledger: &mut Ledger) {
        self.uploads.remove(&slot);
        self.published.remove(&slot);
        self.end_sending(slot, ledger);
    }

    pub(super) fn invariants(&self) {
        let holders: usize = self.holders.values().map(BTreeSet::len).sum();
        assert_eq!(holders, self.sending.len(), "the holders of large bodies are miscounted");
    }
}

fn move_charge(from: ClientSlot, to: Option<ClientSlot>, body: &SharedBody, ledger: &mut Ledger) {
    ledger.adjust_delivery(from, body.len(), 0);
    if let Some(to) = to {
        ledger.adjust_delivery(to, 0, body.len());
    }
}
