//! Output: stages frames, that is, encodes them without counting them as sent, and applies their effects once
//! the socket has accepted them.
//!
//! ```text
//!   encoded frames: answers, acknowledgement, gaps … │ range of frames in a topic log, not copied
//! ```
//!
//! Staging does not move any cursor. Each part is recorded with its effect, and `commit` applies the effects
//! of the frames that the socket has accepted, at least in part. The other frames are discarded, and staged
//! again later.
//!
//! The stored frames of a topic log have a compact header with only their length, so they can follow any
//! frame that carries the latest acknowledgement. If a session has fixed headers, or another channel for the
//! topic log, its deliveries are encoded one by one.
//!
//! A message uses bytes of the client's window, its `credit`, until it is acknowledged. Each client has a
//! queue of the pending cursors, which may have something to deliver.
//!
//! Stored frames are copied into the send buffer instead of being sent from their log if they are short, come
//! from a page, go together with frames of other topics, or need another header.

mod answers;
mod commit;
mod large;
mod staged;

pub(super) use large::UnsentMessage;
pub use staged::Staged;

use super::session::{Sending, Session};
use super::{Buffers, Native};
use crate::driver::output::close_slow_client;
use crate::driver::writer::{FrameRange, Output, Staging};
use multibeam_broker::clients::Phase;
use multibeam_broker::log::frames::StoredFrame;
use multibeam_broker::log::topic_log::TopicLog;
use multibeam_broker::stats::Stat;
use multibeam_broker::subscription::lookahead::{self, Lookahead, Next};
use multibeam_broker::subscription::outgoing::Outgoing;
use multibeam_broker::turn::work;
use multibeam_model::ids::{ClientSlot, SubIndex};
use multibeam_model::mutations::{self, Mutation};
use multibeam_model::{ConnectionId, Time};
use multibeam_wire::limits::PAYLOAD_BYTES_MAX;
use multibeam_wire::{Gap, Payload, Progress, Seq, flow};
use staged::{Effect, Framing, OutputBuilder};
use std::collections::BTreeMap;

/// Why the staging of one subscription has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stop {
    /// It had nothing to send.
    Empty,
    /// All its messages are staged.
    Exhausted,
    /// Its next message does not fit into the client's window.
    OutOfCredit,
    /// Nothing more fits into this send.
    Full,
    /// Its messages were evicted, and their class says to disconnect the client.
    TooSlow,
}

/// The client is too slow for a topic whose class says to disconnect it.
struct TooSlow;

/// A session whose output is being staged or marked as sent.
struct Sender<'a> {
    session: &'a mut Session,
    buffers: &'a mut Buffers,
    unsent: &'a mut BTreeMap<ClientSlot, UnsentMessage>,
    out: Outgoing<'a>,
}

impl Native<'_> {
    #[inline(always)]
    fn sender(&mut self, id: ConnectionId, now: Time) -> Sender<'_> {
        Sender {
            session: &mut self.state.sessions[id.slot],
            buffers: &mut self.state.buffers,
            unsent: &mut self.state.unsent,
            out: self.broker.outgoing(id, now),
        }
    }

    /// Encodes the next output of a session. Called when its socket is writable. `staged` gets the effect of
    /// each part, for [`Native::commit`]. A client that turns out to be too slow is closed, and gets BYE
    /// instead.
    #[inline]
    pub(crate) fn stage(
        &mut self,
        id: ConnectionId,
        mut staging: Staging<'_>,
        staged: &mut Vec<Staged>,
        now: Time,
    ) -> Output {
        let bytes_before = staging.bytes.len();
        let parts_before = staged.len();
        // This runs at most twice, because a closing client gets no deliveries.
        loop {
            if let Ok(output) = self.sender(id, now).stage(&mut staging, staged) {
                self.broker.turn().work += work::of_output(staged.len() - parts_before, output.bytes);
                return output;
            }
            // Staging has moved no cursor, so its output can be discarded. It has no splice, because a large
            // message would have ended it.
            staging.bytes.truncate(bytes_before);
            staged.truncate(parts_before);
            close_slow_client(&mut self.broker, id);
        }
    }
}

impl Sender<'_> {
    /// Stages the control frames first, and then deliveries. The last of those may be a range in a topic log
    /// instead of a copy.
    fn stage(&mut self, staging: &mut Staging<'_>, staged: &mut Vec<Staged>) -> Result<Output, TooSlow> {
        if self.session.sending == Sending::Nothing {
            return Ok(Output::default());
        }
        self.session.is_blocked_after_send = false;
        let client = self.out.client();
        let mut output = OutputBuilder {
            start: staging.bytes.len(),
            bytes_max: staging.bytes_max,
            compact: self.session.decoder.is_compact(),
            seq: Seq(client.sent().0),
            sent_ack: self.session.sent_ack,
            ack: Seq(client.done_up_to().0),
            window: self.session.unit.window(self.out.turn().config.publish_window_bytes),
            in_flight: client.bytes_in_flight(),
            range: None,
            splices: (staging.splice_bytes > 0).then_some(staging.splices),
            spliced_bytes: 0,
            out: staging.bytes,
            staged,
        };
        // No other frame may come between the pieces of a large message.
        if self.session.sending == Sending::LargeMessage {
            self.stage_rest(&mut output);
            return Ok(Output { bytes: output.bytes(), ..Output::default() });
        }
        if client.has_answers() {
            self.stage_answers(&mut output);
        }
        // After the answers, so that GOAWAY follows WELCOME.
        if self.out.client().is_redirect_owed() && !output.is_full() {
            self.stage_redirect(&mut output);
        }
        match self.out.client().phase() {
            Phase::Closing(code) if !output.is_full() => self.stage_close(code, &mut output),
            Phase::Open => self.stage_deliveries(&mut output, staging.takes_range)?,
            Phase::Connecting | Phase::Ending | Phase::Closing(_) => {}
        }
        // Every frame carries the acknowledgement and counts as a heartbeat, so these two are only sent
        // alone.
        if output.is_empty() && self.session.is_ack_owed(self.out.client()) {
            output.frame(&Payload::Ack, Effect::Header);
        }
        if output.is_empty() && self.session.is_heartbeat_owed {
            output.frame(&Payload::Heartbeat, Effect::Header);
        }
        let bytes = output.out.len() - output.start + output.spliced_bytes;
        Ok(Output { bytes, range: output.range, ..Output::default() })
    }

    /// Stages the gaps and messages of the pending cursors in the order of their queue, until the output or
    /// the client's window is full.
    fn stage_deliveries(
        &mut self,
        output: &mut OutputBuilder<'_>,
        may_use_range: bool,
    ) -> Result<(), TooSlow> {
        let mut next = self.out.client().first_pending();
        // Messages of several topic logs are copied into one send, and those of a single one are not copied.
        let may_use_range = may_use_range && output.compact && next == self.out.client().last_pending();
        while let Some(sub) = next {
            next = self.out.client().pending_after(sub);
            match self.stage_subscription(sub, output, may_use_range) {
                // The next message of its topic log queues it again.
                Stop::Empty => self.out.mark_exhausted(sub),
                // It leaves the queue when its last frame is sent.
                Stop::Exhausted => {
                    if let Some(part) = output.staged.last_mut() {
                        part.is_last = true;
                    }
                }
                Stop::Full => break,
                Stop::OutOfCredit => {
                    self.out.count(Stat::WindowFull, 1);
                    // The client is not marked as blocked yet: if the socket takes only a part of this
                    // output, the rest still fits into the window, and has to be staged again.
                    self.session.is_blocked_after_send = true;
                    self.ask_for_ack(output);
                    break;
                }
                Stop::TooSlow => {
                    self.out.log_too_slow(sub);
                    return Err(TooSlow);
                }
            }
        }
        // Without output, no `commit` follows that would set this.
        if output.is_empty() {
            self.out.set_blocked(self.session.is_blocked_after_send);
        }
        Ok(())
    }

    /// Makes the client acknowledge at once. It delays its acknowledgement while less than a quarter of its
    /// window is used, unless it gets a HEARTBEAT. If a message does not fit although so little is used, that
    /// delay would hold it up.
    fn ask_for_ack(&self, output: &mut OutputBuilder<'_>) {
        let is_ack_delayed = (1..self.out.client().window_bytes() / 4).contains(&output.in_flight);
        // Nothing can follow a range in one send.
        if is_ack_delayed && output.range.is_none() {
            output.frame(&Payload::Heartbeat, Effect::Header);
        }
    }

    /// Stages the gaps and messages of one cursor, until it has no more or a limit is reached. It works on a
    /// copy of the cursor, so the cursor itself only moves when the frames are marked as sent.
    fn stage_subscription(
        &mut self,
        sub: SubIndex,
        output: &mut OutputBuilder<'_>,
        may_use_range: bool,
    ) -> Stop {
        let mut ahead = self.out.lookahead(sub).expect("only subscriptions that have started are pending");
        let framing = self.framing(sub, ahead.log);
        let mut stop = Stop::Empty;
        while let Some(next) = ahead.next() {
            stop = Stop::Exhausted;
            let (gaps, message, is_conflated) = match next {
                _ if output.is_full() => return Stop::Full,
                // The client is about to be found too slow, and first has to get what was staged so far.
                Next::Pause => return Stop::Full,
                Next::TooSlow => return Stop::TooSlow,
                // The cursor passes offsets that have no message for it.
                Next::Progress(to) => {
                    let progress = Progress { channel: self.out.client().channel(sub), to };
                    output.frame(&Payload::Progress(progress), Effect::Progress { sub, to });
                    continue;
                }
                Next::Deliver { gaps, message, is_conflated } => (gaps, message, is_conflated),
            };
            // The window is checked before the gaps are staged, because a gap must not be sent without the
            // message after it. See `Effect::Gap`.
            if let Some(first) = message
                && !self.has_credit_for(ahead.log, first, framing, output.in_flight)
            {
                return Stop::OutOfCredit;
            }
            let [missing, expired] = gaps;
            if let Some(gap) = missing {
                let is_joined = expired.is_some() || message.is_some();
                self.stage_gap(sub, gap, is_joined, output);
            }
            if let Some(gap) = expired {
                let is_joined = message.is_some();
                self.stage_gap(sub, gap, is_joined, output);
            }
            if let Some(first) = message {
                if ahead.log.large_body(first).is_some() {
                    self.stage_large(sub, ahead.take(1, is_conflated), ahead.log, output);
                    return Stop::Full;
                }
                self.stage_messages(sub, &mut ahead, framing, is_conflated, output, may_use_range);
            }
            if output.range.is_some() {
                // Nothing can follow a range in one send.
                return if ahead.is_at_end() { Stop::Exhausted } else { Stop::Full };
            }
        }
        stop
    }

    /// Whether the message at an index of a log fits into the client's window.
    fn has_credit_for(&self, log: &TopicLog, index: u64, framing: Framing, in_flight: u32) -> bool {
        let fits = |credit| fits_window(self.out.client().window_bytes(), in_flight, credit);
        // Most windows have space for any frame, so that the length of this one is not needed.
        (log.large_body(index).is_none() && fits(flow::credit(PAYLOAD_BYTES_MAX as u32)))
            || fits(large::credit_of(log, index, framing))
    }

    /// Stages a GAP. `is_joined` means that the next frame has to be sent with it.
    fn stage_gap(&self, sub: SubIndex, gap: lookahead::Gap, is_joined: bool, output: &mut OutputBuilder<'_>) {
        let lookahead::Gap { from, to, through, reason } = gap;
        let through = (through > to).then_some(through.offset);
        let gap = Gap { channel: self.out.client().channel(sub), from, to, reason, through };
        output.frame(&Payload::Gap(gap), Effect::Gap { sub, to, reason, is_joined });
    }

    /// Stages the next message of `ahead`, which fits into the window, and those after it until there is a
    /// gap or a limit is reached. It moves `ahead` past them. `is_conflated` means that the first message
    /// stands for earlier ones that were evicted.
    fn stage_messages(
        &mut self,
        sub: SubIndex,
        ahead: &mut Lookahead<'_>,
        framing: Framing,
        is_conflated: bool,
        output: &mut OutputBuilder<'_>,
        may_use_range: bool,
    ) {
        output.stage_ack_if_owed();
        let log = ahead.log;
        let first = ahead.next_index;
        let now = self.out.now();
        let window = self.out.client().window_bytes();
        // The flag `skipped` makes the first frame differ from the stored one, so that frame is staged alone.
        // So is each frame while the group of a member may have got the next one already.
        let is_alone = is_conflated || ahead.may_skip();
        let space = if is_alone { 0 } else { output.bytes_max.saturating_sub(output.bytes()) };
        let mut count = 0;
        let mut bytes = 0;
        // The credit of each message, as long as all have the same one. That lets `commit` charge them in one
        // step.
        let mut credit_each = None;
        let mut in_flight = output.in_flight;
        // Adds a frame if it fits into the window, and returns whether there is space for another one. The
        // caller has checked the window for the first.
        let add = |stored_bytes| {
            let (credit, frame_bytes) = framing.sizes(stored_bytes);
            if count > 0 && !fits_window(window, in_flight, credit) {
                return false;
            }
            credit_each = (count == 0 || credit_each == Some(credit)).then_some(credit);
            count += 1;
            bytes += frame_bytes;
            in_flight += credit;
            bytes < space
        };
        let frames = log.frames().expect("the log has a message");
        let at = log.relative_index(first);
        // The chain ends before a gap or an expired message, which the next look ahead then finds.
        frames.chain(at, now).all(add);
        output.in_flight = in_flight;
        if !framing.is_stored() || is_conflated {
            let channel = self.out.client().channel(sub);
            let skipped = is_conflated && !mutations::on(Mutation::SkippedNotSaid);
            for index in at..at + count as usize {
                output.copy(&StoredFrame::of(frames.slice(index..index + 1)), channel, skipped);
            }
        } else {
            // A range can only refer to a topic log, and not to a page.
            if may_use_range && let Some(log) = self.out.log_slot(sub) {
                output.range = Some(FrameRange { log, first, count, bytes });
            } else {
                output.out.extend_from_slice(frames.slice(at..at + count as usize));
            }
            // Stored frames carry no sequence number, but the client counts them.
            output.seq = output.seq.plus(count);
        }
        let effect = Effect::Messages { sub, batch: ahead.take(count, is_conflated), credit_each };
        output.staged.push(Staged { bytes, ack: output.sent_ack, effect, is_last: false });
    }

    /// How the frames that `log` has stored have to be changed for this subscription.
    #[inline]
    fn framing(&self, sub: SubIndex, log: &TopicLog) -> Framing {
        let stored = log.channel;
        let own = self.out.client().channel(sub);
        Framing {
            compact: self.session.decoder.is_compact(),
            channels: (stored != own).then_some((stored, own)),
        }
    }
}

#[inline]
fn fits_window(window: u32, in_flight: u32, credit: u32) -> bool {
    flow::fits_window(window.into(), in_flight.into(), credit.into())
        || mutations::on(Mutation::WindowIgnored)
}
