//! Messages that a protocol receives or sends in pieces. See
//! [`LargeBodies`](crate::clients::large_bodies::LargeBodies).

use super::Broker;
use crate::clients::large_bodies::Upload;
use crate::turn::work;
use multibeam_model::body::SharedBody;
use multibeam_model::{ConnectionId, Time};
use multibeam_wire::limits::PIECE_BYTES;

impl Broker<'_> {
    #[inline]
    pub fn upload(&self, id: ConnectionId) -> Option<&Upload> {
        self.services.clients.large_bodies.upload(id.slot)
    }

    /// Appends a piece to the upload of a client, and discards an upload that exceeds `bytes_max`. Closes the
    /// client if its user has no memory for the piece.
    pub fn add_to_upload(&mut self, id: ConnectionId, piece: &[u8], bytes_max: usize, now: Time) {
        self.services.turn.work += work::of_bytes(piece.len());
        let (before, after) = self.services.clients.large_bodies.push(id.slot, piece, bytes_max);
        self.charge_buffers(id, before, after);
        // The acknowledgements of the client may come only after the whole message. It gets more time for
        // each full piece.
        let upload = self.services.clients.large_bodies.upload(id.slot);
        // Small pieces do not count on their own, or a client could put off its timeout with single bytes.
        let has_completed_piece =
            upload.is_some_and(|upload| !upload.is_discarded() && upload.length % PIECE_BYTES < piece.len());
        if has_completed_piece && self.services.clients[id.slot].may_have_unread_ack() {
            self.restart_ack_timeout(id, now);
        }
    }

    /// Removes the upload of a client. It has to be passed to [`Broker::put_upload_back`] or
    /// [`Broker::finish_upload`].
    #[inline]
    pub fn take_upload(&mut self, id: ConnectionId) -> Option<Upload> {
        self.services.clients.large_bodies.take(id.slot)
    }

    /// The publish of an upload has to wait.
    pub fn put_upload_back(&mut self, id: ConnectionId, upload: Upload) {
        self.services.clients.large_bodies.put_back(id.slot, upload);
    }

    /// An upload has been published or refused. The body of a publish stays charged to its user until that
    /// has a result.
    pub fn finish_upload(&mut self, id: ConnectionId, upload: &Upload) {
        self.services.turn.work += work::of_bytes(upload.bytes.len());
        let clients = &mut *self.services.clients;
        let window_bytes = self.services.turn.config.publish_window_bytes as usize;
        clients.large_bodies.finish(id.slot, upload, window_bytes, &mut clients.ledger);
    }

    /// Logs a message that the protocol refuses because of its size.
    pub fn report_too_large(&mut self, id: ConnectionId, topic: &str, bytes: usize) {
        self.services.clients().report_too_large(id, topic, bytes);
    }

    /// A client can't acknowledge a large message before its end, so each piece restarts the timeout. That
    /// does not apply while earlier deliveries are unacknowledged.
    pub fn note_piece_sent(&mut self, id: ConnectionId, now: Time) {
        let window = &mut self.services.clients[id.slot].window;
        if window.acked().distance(window.sent()) == 1 {
            window.restart_wait(now);
        }
    }

    /// Records which body a client has been sent in part, if any. Called after output. Closes the client if
    /// its user has no memory for it.
    #[inline]
    pub fn set_unsent_body(&mut self, id: ConnectionId, body: Option<&SharedBody>) {
        let clients = &mut *self.services.clients;
        let is_first_holder = clients.large_bodies.set_sending(id.slot, body, &mut clients.ledger);
        // The body is shared, so only its first holder adds to the memory in use.
        if is_first_holder {
            self.check_buffers(id);
        }
    }
}
