//! Commit: applies the effects of the frames that the socket has accepted.

use super::Sender;
use super::staged::{Effect, Staged};
use crate::broker::base::SubIndex;
use crate::broker::base::stats::Stat;
use crate::broker::clients::Phase;
use crate::broker::native::Native;
use crate::broker::native::session::Sending;
use crate::broker::subscription::lookahead::Batch;
use crate::ids::ConnectionId;
use crate::time::Time;
use std::time::Duration;

impl Native<'_> {
    /// See [`crate::Shard::commit`].
    #[inline]
    pub(crate) fn commit(&mut self, id: ConnectionId, taken: usize, staged: &[Staged], now: Time) -> usize {
        let jittered = self.jittered_heartbeat();
        let was_large = self.state[id.slot].sending == Sending::LargeMessage;
        let end = self.sender(id, now).commit(taken, staged, jittered);
        self.broker.end_output(id, now);
        if was_large || self.state[id.slot].sending == Sending::LargeMessage {
            self.broker.note_piece_sent(id, now);
            self.broker
                .set_unsent_body(id, self.state.unsent.get(&id.slot).map(|message| message.body.whole()));
        }
        end
    }
}

impl Sender<'_> {
    fn commit(&mut self, taken: usize, staged: &[Staged], jittered: Duration) -> usize {
        if taken > 0 && !staged.is_empty() {
            self.restart_heartbeat(jittered);
        }
        let mut end = 0;
        let mut is_joined = false;
        let mut is_all = true;
        for part in staged {
            is_all = end < taken || is_joined;
            if !is_all {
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
                Effect::Messages { sub, mut batch, each } => {
                    let accepted = taken.saturating_sub(end);
                    if !each.is_some_and(|each| accepted >= bytes && self.out.charge_all(batch.count, each)) {
                        bytes = self.charge_accepted(sub, &mut batch, accepted);
                    }
                    self.out.messages_sent(sub, &batch);
                }
            }
            end += bytes;
            is_all = bytes == part.bytes;
            if !is_all {
                break;
            }
        }
        self.requeue(staged, end);
        // If only the rest of an earlier frame was sent, the window was not checked.
        if is_all && !staged.is_empty() {
            self.out.set_blocked(self.session.is_blocked_after_send);
        }
        self.out.count(Stat::PartialWrites, u64::from(end > taken));
        end
    }

    /// Every frame counts as a heartbeat.
    fn restart_heartbeat(&mut self, jittered: Duration) {
        // After a heartbeat of its own, the node waits for the full interval. The client's next heartbeat comes earlier, because of its
        // jitter, and is answered at once.
        let was_owed = std::mem::take(&mut self.session.is_heartbeat_owed);
        if self.out.client().phase() == Phase::Open {
            self.session.heartbeat_at =
                self.out.now() + if was_owed { self.out.turn().config.heartbeat_interval } else { jittered };
            self.session.hasten_heartbeat(self.out.client(), self.out.now());
        }
    }

    /// Charges the frames that begin within `accepted` bytes one by one, and at least one. Shortens the batch to them, and returns their
    /// length.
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

    /// Requeues the subscriptions that were served. Only frames that were sent count, so that the order does not depend on how much was
    /// staged.
    fn requeue(&mut self, staged: &[Staged], end: usize) {
        let mut at = 0;
        for parts in staged.chunk_by(|a, b| a.effect.sub() == b.effect.sub()) {
            if at >= end {
                break;
            }
            at += parts.iter().map(|part| part.bytes).sum::<usize>();
            if let Some(sub) = parts[0].effect.sub() {
                self.out.requeue(sub, at > end || !parts[parts.len() - 1].is_last);
            }
        }
    }
}
