//! Large messages: BODY frames with the pieces of the body, and then a DATA frame without a body.
//!
//! The message counts as sent with its first piece, so its cursor moves then. Until its DATA frame, the
//! session sends nothing else and acknowledges no request. So the client gets everything in the same order as
//! if the message had been one frame.

use super::Sender;
use super::staged::{Effect, Framing, OutputBuilder, Staged};
use crate::protocols::native::session::Sending;
use multibeam_broker::log::frames::StoredFrame;
use multibeam_broker::log::topic_log::TopicLog;
use multibeam_broker::subscription::lookahead::Batch;
use multibeam_model::body::{SharedBody, UnsentBody};
use multibeam_model::ids::SubIndex;
use multibeam_wire::limits::PIECE_BYTES;
use multibeam_wire::{ChannelId, Seq};
use std::sync::Arc;

/// The rest of a large message. It does not depend on the subscription, which may end meanwhile.
#[derive(Debug)]
pub(crate) struct UnsentMessage {
    pub(super) body: UnsentBody,
    /// The frame from the topic log.
    stored: Box<[u8]>,
    channel: ChannelId,
    is_conflated: bool,
}

/// The credit of the message at an index of a log.
pub(super) fn credit_of(log: &TopicLog, index: u64, framing: Framing) -> u32 {
    let body_bytes = log.large_body(index).map_or(0, |body| body.len());
    let (credit, _) = framing.sizes(log.frame_len(index) - body_bytes);
    credit + body_bytes as u32
}

/// Stages a body from the index `start` on as far as it fits, and after it the stored frame of its message.
fn stage_pieces(
    body: &SharedBody,
    start: usize,
    stored: &[u8],
    channel: ChannelId,
    is_conflated: bool,
    output: &mut OutputBuilder<'_>,
) {
    for start in (start..body.len()).step_by(PIECE_BYTES) {
        if output.is_full() {
            return;
        }
        output.piece(body, start..body.len().min(start + PIECE_BYTES), Effect::Piece);
    }
    let before = output.out.len();
    output.copy(&StoredFrame::of(stored), channel, is_conflated);
    let bytes = output.out.len() - before;
    output.staged.push(Staged { bytes, ack: output.ack, effect: Effect::EndOfLarge, is_last: false });
}

impl Sender<'_> {
    /// Stages the large message that is the only one of a batch, as far as it fits.
    pub(super) fn stage_large(
        &self,
        sub: SubIndex,
        batch: Batch,
        log: &TopicLog,
        output: &mut OutputBuilder<'_>,
    ) {
        let frames = log.frames().expect("the log has a message");
        let at = log.relative_index(batch.first);
        let body = frames.large_body(at).expect("the message is large");
        output.piece(body, 0..PIECE_BYTES, Effect::FirstPiece { sub, batch });
        stage_pieces(
            body,
            PIECE_BYTES,
            frames.slice(at..at + 1),
            self.out.client().channel(sub),
            batch.is_conflated,
            output,
        );
    }

    /// The socket has accepted its first piece, at least in part. Moves the cursor past the message, and
    /// keeps its rest in the session, because the log may evict it before the last piece is sent.
    pub(super) fn commit_first_piece(&mut self, sub: SubIndex, batch: &Batch) {
        let log = self.out.log(sub);
        let frames = log.frames().expect("the log has not changed");
        let at = log.relative_index(batch.first);
        let mut body = UnsentBody::new(Arc::clone(frames.large_body(at).expect("the message is large")));
        body.take_piece(PIECE_BYTES);
        let message = UnsentMessage {
            body,
            stored: frames.slice(at..at + 1).into(),
            channel: self.out.client().channel(sub),
            is_conflated: batch.is_conflated,
        };
        self.unsent.insert(self.out.id().slot, message);
        self.session.sending = Sending::LargeMessage;
        self.out.charge_one(sub, batch.to, credit_of(log, batch.first, self.framing(sub, log)));
        self.out.messages_sent(sub, batch);
    }

    /// Stages further pieces, and the DATA frame after the last one.
    pub(super) fn stage_rest(&self, output: &mut OutputBuilder<'_>) {
        let message = &self.unsent[&self.out.id().slot];
        // The message was counted as sent with its first piece, but it is the DATA frame that takes its
        // sequence number.
        output.seq = Seq(output.seq.0.wrapping_sub(1));
        // A new acknowledgement would overtake the receipts and answers that wait for the end of this
        // message.
        output.ack = output.sent_ack;
        let UnsentMessage { body, stored, channel, is_conflated } = message;
        stage_pieces(body.whole(), body.written(), stored, *channel, *is_conflated, output);
    }

    pub(super) fn commit_piece(&mut self) {
        let message = self.unsent.get_mut(&self.out.id().slot).expect("a large message is being sent");
        message.body.take_piece(PIECE_BYTES);
    }

    pub(super) fn commit_end_of_large(&mut self) {
        self.unsent.remove(&self.out.id().slot);
        self.session.sending = Sending::Anything;
    }
}
