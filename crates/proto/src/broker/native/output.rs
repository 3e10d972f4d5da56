//! Output: stages frames, and applies their effects once the socket has accepted them.
//!
//! ```text
//!   encoded frames: answers, acknowledgement, gaps … │ range of frames in a topic log, not copied
//! ```
//!
//! Staging does not move any cursor. Each part is recorded with its effect, and `commit` applies the effects of the frames that the
//! socket has accepted, at least in part. The other frames are discarded, and staged again later.
//!
//! The stored frames of a topic log have a compact header with only their length, so they can follow any frame that carries the latest
//! acknowledgement. If a session has fixed headers, or another channel for the topic log, its deliveries are encoded one by one.

mod answers;
mod commit;
mod large;
mod staged;

pub(super) use large::UnsentMessage;
pub use staged::Staged;

use super::session::{Sending, Session};
use super::{Buffers, Native};
use crate::broker::base::stats::Stat;
use crate::broker::base::{ClientSlot, LogSlot, SubIndex, work};
use crate::broker::clients::Phase;
use crate::broker::log::Logs;
use crate::broker::log::frames::StoredFrame;
use crate::broker::log::topic_log::TopicLog;
use crate::broker::subscription::lookahead::{Lookahead, Next};
use crate::broker::subscription::outgoing::Outgoing;
use crate::ids::ConnectionId;
use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_wire::{CloseCode, Gap, Payload, Progress, Seq, flow};
use staged::{Effect, Framing, OutputBuilder};
use std::collections::BTreeMap;

/// Result of [`crate::Shard::stage`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Output {
    /// Bytes appended to the caller's buffer.
    pub bytes: usize,
    /// Frames of a topic log that follow them, not copied.
    pub range: Option<FrameRange>,
}

/// A range of frames in a topic log. It is valid until the shard changes.
#[derive(Clone, Copy, Debug)]
pub struct FrameRange {
    log: LogSlot,
    first: u64,
    count: u32,
    pub bytes: usize,
}

impl FrameRange {
    pub(crate) fn frames<'a>(&self, logs: &'a Logs) -> &'a [u8] {
        let log = &logs[self.log];
        let at = logs[self.log].relative_index(self.first);
        log.frames().expect("the log has not changed").slice(at..at + self.count as usize)
    }
}

/// Why the staging of one subscription has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stop {
    /// It had nothing to send.
    Empty,
    /// All its messages are staged.
    Exhausted,
    OutOfCredit,
    Full,
    TooSlow,
}

/// A session whose output is being staged or committed.
struct Sender<'a> {
    session: &'a mut Session,
    buffers: &'a mut Buffers,
    unsent: &'a mut BTreeMap<ClientSlot, UnsentMessage>,
    out: Outgoing<'a>,
}

impl Native<'_> {
    #[inline]
    fn sender(&mut self, id: ConnectionId, now: Time) -> Sender<'_> {
        Sender {
            session: &mut self.state.sessions[id.slot],
            buffers: &mut self.state.buffers,
            unsent: &mut self.state.unsent,
            out: self.broker.outgoing(id, now),
        }
    }

    /// See [`crate::Shard::stage`].
    #[inline]
    pub(crate) fn stage(
        &mut self,
        id: ConnectionId,
        bytes_max: usize,
        direct: bool,
        out: &mut Vec<u8>,
        staged: &mut Vec<Staged>,
        now: Time,
    ) -> Output {
        let before = (out.len(), staged.len());
        loop {
            if let Some(output) = self.sender(id, now).stage(bytes_max, direct, out, staged) {
                self.broker.turn().work += work::of_output(staged.len() - before.1, output.bytes);
                return output;
            }
            // The staged output is discarded, and BYE is sent instead.
            out.truncate(before.0);
            staged.truncate(before.1);
            self.broker.turn().stats.add(Stat::TooSlow, 1);
            self.broker.close(id, CloseCode::TooSlow);
        }
    }
}

impl Sender<'_> {
    /// Returns `None` if the client is too slow for a topic whose class says to disconnect it.
    fn stage(
        &mut self,
        bytes_max: usize,
        direct: bool,
        out: &mut Vec<u8>,
        staged: &mut Vec<Staged>,
    ) -> Option<Output> {
        if self.session.sending == Sending::Nothing {
            return Some(Output::default());
        }
        self.session.is_blocked_after_send = false;
        let client = self.out.client();
        let mut output = OutputBuilder {
            start: out.len(),
            bytes_max,
            compact: self.session.decoder.is_compact(),
            seq: Seq(client.sent().0),
            sent_ack: self.session.sent_ack,
            ack: Seq(client.done_up_to().0),
            window: self.session.unit.window(self.out.turn().config.publish_window_bytes),
            in_flight: client.bytes_in_flight(),
            range: None,
            out,
            staged,
        };
        if self.session.sending == Sending::LargeMessage {
            self.stage_rest(&mut output);
            return Some(Output { bytes: output.bytes(), range: None });
        }
        if client.has_answers() {
            self.stage_answers(&mut output);
        }
        // After the answers, so that GOAWAY follows WELCOME.
        if self.out.client().is_redirect_owed() && !output.full() {
            self.stage_redirect(&mut output);
        }
        match self.out.client().phase() {
            Phase::Closing(code) if !output.full() => self.stage_close(code, &mut output),
            Phase::Open => self.stage_deliveries(&mut output, direct)?,
            Phase::Connecting | Phase::Ending | Phase::Closing(_) => {}
        }
        if output.is_empty() && self.session.is_ack_owed(self.out.client()) {
            output.frame(&Payload::Ack, Effect::Header);
        }
        if output.is_empty() && self.session.is_heartbeat_owed {
            output.frame(&Payload::Heartbeat, Effect::Header);
        }
        if mutations::on(Mutation::HeaderOfUnsent) {
            self.session.sent_ack = output.sent_ack;
        }
        Some(Output { bytes: output.out.len() - output.start, range: output.range })
    }

    fn stage_deliveries(&mut self, output: &mut OutputBuilder<'_>, direct: bool) -> Option<()> {
        let mut next = self.out.client().first_pending();
        // Messages of several topic logs are copied into one send, and those of a single one are not copied.
        let direct = direct
            && output.compact
            && next.is_some_and(|sub| self.out.client().pending_after(sub).is_none());
        while let Some(sub) = next {
            next = self.out.client().pending_after(sub);
            match self.stage_subscription(sub, output, direct) {
                // The next message of its topic log queues it again.
                Stop::Empty => self.out.requeue(sub, false),
                // It leaves the queue when its last frame is sent.
                Stop::Exhausted => {
                    if let Some(part) = output.staged.last_mut() {
                        part.is_last = true;
                    }
                }
                Stop::Full => break,
                Stop::OutOfCredit => {
                    self.out.count(Stat::WindowFull, 1);
                    self.session.is_blocked_after_send = true;
                    self.ask_for_ack(output);
                    break;
                }
                Stop::TooSlow => return None,
            }
        }
        if output.is_empty() {
            self.out.set_blocked(self.session.is_blocked_after_send);
        }
        Some(())
    }

    /// A client delays its acknowledgement while less than a quarter of its window is used, unless it gets a HEARTBEAT. The next message
    /// is then so large that it has to wait for that acknowledgement.
    fn ask_for_ack(&self, output: &mut OutputBuilder<'_>) {
        if (1..self.out.client().window_bytes() / 4).contains(&output.in_flight) && output.range.is_none() {
            output.frame(&Payload::Heartbeat, Effect::Header);
        }
    }

    fn stage_subscription(&mut self, sub: SubIndex, output: &mut OutputBuilder<'_>, direct: bool) -> Stop {
        let mut ahead = self.out.lookahead(sub).expect("only subscriptions that have started are pending");
        let mut stop = Stop::Empty;
        while let Some(next) = ahead.next() {
            stop = Stop::Exhausted;
            let (gaps, message, is_conflated) = match next {
                _ if output.full() => return Stop::Full,
                Next::Pause => return Stop::Full,
                Next::TooSlow => return Stop::TooSlow,
                Next::Progress(to) => {
                    let progress = Progress { channel: self.out.client().channel(sub), to };
                    output.frame(&Payload::Progress(progress), Effect::Progress { sub, to });
                    continue;
                }
                Next::Deliver { gaps, message, is_conflated } => (gaps, message, is_conflated),
            };
            if let Some(first) = message {
                let credit = self.credit_of(sub, ahead.log, first);
                if !fits_window(self.out.client().window_bytes(), output.in_flight, credit) {
                    return Stop::OutOfCredit;
                }
            }
            for (at, gap) in gaps.iter().enumerate().filter_map(|(at, gap)| Some((at, (*gap)?))) {
                let to = gap.to;
                let reason = gap.reason;
                let is_joined = message.is_some() || (at == 0 && gaps[1].is_some());
                let gap = Gap { channel: self.out.client().channel(sub), from: gap.from, to, reason };
                output.frame(&Payload::Gap(gap), Effect::Gap { sub, to, reason, is_joined });
            }
            if let Some(first) = message {
                if let Some(body) = ahead.log.large_body(first) {
                    Self::stage_first_piece(sub, ahead.take(1, is_conflated), body, output);
                    return Stop::Full;
                }
                self.stage_messages(sub, &mut ahead, first, is_conflated, output, direct);
            }
            if output.range.is_some() {
                // Nothing can follow a range in one send.
                return if ahead.is_at_end() { Stop::Exhausted } else { Stop::Full };
            }
        }
        stop
    }

    /// Stages the message at `first`, which fits into the window, and those after it until there is a gap or a limit is reached.
    fn stage_messages(
        &mut self,
        sub: SubIndex,
        ahead: &mut Lookahead<'_>,
        first: u64,
        is_conflated: bool,
        output: &mut OutputBuilder<'_>,
        direct: bool,
    ) {
        output.write_ack();
        let framing = self.framing(sub, ahead.log);
        let log = ahead.log;
        let now = self.out.now();
        let window = self.out.client().window_bytes();
        // The flag *skipped* makes the first frame differ from the stored one, so that frame is staged alone.
        let space = if is_conflated { 0 } else { output.bytes_max.saturating_sub(output.bytes()) };
        let mut count = 0;
        let mut bytes = 0;
        let mut each = None;
        let mut in_flight = output.in_flight;
        // Returns whether there is space for another frame.
        let add = |stored_bytes| {
            let (credit, frame_bytes) = framing.sizes(stored_bytes);
            if count > 0 && !fits_window(window, in_flight, credit) {
                return false;
            }
            each = (count == 0 || each == Some(credit)).then_some(credit);
            count += 1;
            bytes += frame_bytes;
            in_flight += credit;
            bytes < space
        };
        let frames = log.frames().expect("the log has a message");
        let at = log.relative_index(first);
        frames.chain(at, now).all(add);
        output.in_flight = in_flight;
        if !framing.is_stored() || is_conflated {
            let channel = self.out.client().channel(sub);
            let skipped = is_conflated && !mutations::on(Mutation::SkippedNotSaid);
            (at..at + count as usize)
                .for_each(|at| output.copy(&StoredFrame::of(frames.slice(at..at + 1)), channel, skipped));
        } else {
            // A range can only refer to a topic log, and not to a page.
            if direct && let Some(log) = self.out.log_slot(sub) {
                output.range = Some(FrameRange { log, first, count, bytes });
            } else {
                output.out.extend_from_slice(frames.slice(at..at + count as usize));
            }
            output.seq = output.seq.plus(count);
        }
        let effect = Effect::Messages { sub, batch: ahead.take(count, is_conflated), each };
        output.staged.push(Staged { bytes, ack: output.sent_ack, effect, is_last: false });
    }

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
