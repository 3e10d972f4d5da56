//! Marks the staged frames that the socket has accepted as sent, and applies their effects.
//!
//! A frame counts as sent once the socket has accepted its first byte, because the event loop keeps the rest
//! of it and sends that next. The frames after it are discarded, and are staged again later.

use super::Sender;
use super::staged::{Effect, Staged};
use crate::driver::output::end_output;
use crate::protocols::native::Native;
use crate::protocols::native::session::Sending;
use multibeam_broker::clients::Phase;
use multibeam_broker::stats::Stat;
use multibeam_broker::subscription::lookahead::Batch;
use multibeam_model::ids::SubIndex;
use multibeam_model::{ConnectionId, Time};
use std::time::Duration;

impl Native<'_> {
    /// Applies the effects of the output that [`Native::stage`] has produced, of which the socket has
    /// accepted the first `taken` bytes. Returns the end of the last frame that counts as sent. The event
    /// loop has to send the rest up to there.
    #[inline]
    pub(crate) fn commit(&mut self, id: ConnectionId, taken: usize, staged: &[Staged], now: Time) -> usize {
        let jittered_interval = self.jittered_heartbeat();
        let mut sender = self.sender(id, now);
        let was_large = sender.session.sending == Sending::LargeMessage;
        let end = sender.commit(taken, staged, jittered_interval);
        let is_large = sender.session.sending == Sending::LargeMessage;
        let body = is_large.then(|| self.state.unsent[&id.slot].body.whole());
        end_output(&mut self.broker, id, was_large, body, now);
        end
    }
}

impl Sender<'_> {
    /// Applies the effects of the parts that begin within the first `taken` bytes. Returns where the last of
    /// these frames ends, which may be beyond `taken`. `jittered_interval` is the time until the next
    /// heartbeat.
    fn commit(&mut self, taken: usize, staged: &[Staged], jittered_interval: Duration) -> usize {
        if taken > 0 && !staged.is_empty() {
            self.restart_heartbeat(jittered_interval);
        }
        let mut end = 0;
        // The previous part must not be sent without this one.
        let mut is_joined = false;
        let mut is_all_sent = true;
        for part in staged {
            if end >= taken && !is_joined {
                is_all_sent = false;
                break;
            }
            self.session.sent_ack = part.ack;
            is_joined = matches!(part.effect, Effect::Gap { is_joined: true, .. } | Effect::Parts);
            let mut bytes = part.bytes;
            match part.effect {
                Effect::Header | Effect::Parts => {}
                Effect::Answer => self.out.answer_sent(),
                Effect::Receipts(count) => self.out.receipts_sent(count),
                Effect::Redirect => self.out.redirect_sent(),
                Effect::Bye => self.session.sending = Sending::Nothing,
                Effect::FirstPiece { sub, batch } => self.commit_first_piece(sub, &batch),
                Effect::Piece => self.commit_piece(),
                Effect::EndOfLarge => self.commit_end_of_large(),
                Effect::Gap { sub, to, reason, .. } => self.out.gap_sent(sub, to, reason),
                Effect::Progress { sub, to } => self.out.progress_sent(sub, to),
                Effect::Messages { sub, mut batch, credit_each } => {
                    let accepted = taken.saturating_sub(end);
                    // Usually the socket has taken all messages and they have the same credit, so that they
                    // are charged without reading the log.
                    let is_charged = accepted >= bytes
                        && credit_each.is_some_and(|credit| self.out.try_charge_all(batch.count, credit));
                    if !is_charged {
                        bytes = self.charge_accepted(sub, &mut batch, accepted);
                    }
                    self.out.messages_sent(sub, &batch);
                }
            }
            end += bytes;
            // Only the first messages of this batch count as sent, so no later part does.
            if bytes != part.bytes {
                is_all_sent = false;
                break;
            }
        }
        self.requeue(staged, end);
        // The client is only blocked once it has got all that fitted into its window. Without staged parts,
        // only the rest of an earlier frame was sent, and the window was not checked.
        if is_all_sent && !staged.is_empty() {
            self.out.set_blocked(self.session.is_blocked_after_send);
        }
        self.out.count(Stat::PartialWrites, u64::from(end > taken));
        end
    }

    /// Sets the time of the next heartbeat. Every frame counts as one.
    fn restart_heartbeat(&mut self, jittered_interval: Duration) {
        // After a heartbeat of its own, the node waits for the full interval. The client's next heartbeat
        // comes earlier, because of its jitter, and is answered at once.
        let was_owed = std::mem::take(&mut self.session.is_heartbeat_owed);
        // In `Phase::Ending`, the same timer is the deadline for answers, and must not move.
        if self.out.client().phase() == Phase::Open {
            self.session.heartbeat_at = self.out.now()
                + if was_owed { self.out.turn().config.heartbeat_interval } else { jittered_interval };
            self.session.hasten_heartbeat(self.out.client(), self.out.now());
        }
    }

    /// Charges the frames that begin within `accepted` bytes to the client's window one by one, and at least
    /// one. Shortens the batch to them, and returns their length.
    fn charge_accepted(&mut self, sub: SubIndex, batch: &mut Batch, accepted: usize) -> usize {
        let log = self.out.log(sub);
        let framing = self.framing(sub, log);
        let mut bytes = 0;
        for (count, index) in (1..=batch.count).zip(batch.first..) {
            let (credit, frame_bytes) = framing.sizes(log.frame_len(index));
            batch.count = count;
            batch.to = log.position(log.offset(index).expect("the log has not changed"));
            self.out.charge_one(sub, batch.to, credit);
            bytes += frame_bytes;
            if bytes >= accepted {
                break;
            }
        }
        bytes
    }

    /// Requeues the subscriptions that were served. Only frames that were sent count, so that the order does
    /// not depend on how much was staged.
    #[inline(always)]
    fn requeue(&mut self, staged: &[Staged], end: usize) {
        let mut at = 0;
        let mut parts = staged.iter().peekable();
        while at < end
            && let Some(mut last) = parts.next()
        {
            at += last.bytes;
            let Some(sub) = last.effect.sub() else { continue };
            // The parts of one subscription are consecutive.
            while let Some(part) = parts.next_if(|part| part.effect.sub() == Some(sub)) {
                at += part.bytes;
                last = part;
            }
            let has_more = at > end || !last.is_last;
            if has_more {
                self.out.requeue(sub);
            } else if let Effect::Messages { batch, .. } = &last.effect {
                self.out.mark_exhausted_after(sub, batch);
            } else {
                self.out.mark_exhausted(sub);
            }
        }
    }
}
