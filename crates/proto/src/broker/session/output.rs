//! Session output: stages frames, and applies their effects once the socket has accepted them.
//!
//! ```text
//!   encoded frames: answers, acknowledgement, gaps … │ range of frames in a topic log, not copied
//! ```
//!
//! Staging does not change the state of the session: each part is recorded with its effect.
//! [`Session::commit`] applies the effects of the frames that the kernel has accepted, at least in part. The
//! other frames are discarded and staged again later.
//!
//! Stored frames of a topic log have a compact header with only their length, so they can follow any frame
//! that carries the latest acknowledgement. If a session has fixed headers, or another channel for the topic
//! log, its deliveries are encoded one by one.

mod commit;
mod staged;

pub use staged::Staged;

use staged::{Deliveries, Effect, Framing, OutputBuilder};

use super::{Answer, BALANCED, NodeStatus, Phase, Session, SubState};
use crate::broker::command::Redirect;
use crate::broker::config::ShardConfig;
use crate::broker::latency::Latencies;
use crate::broker::record::{self, Record};
use crate::broker::shard::Farewell;
use crate::broker::shard::redirect::Redirects;
use crate::broker::stats::{Stat, Stats};
use crate::broker::topic_log::frames::StoredFrame;
use crate::broker::topic_log::{NextStep, TopicLog};
use crate::broker::topics::Topics;
use crate::broker::topics::reading::FilterFrames;
use crate::class::Overflow;
use crate::ids::ConnectionId;
use crate::mutations::{self, Mutation};
use crate::time::Time;
use multibeam_random::mix;
use multibeam_wire::limits::{ADDRESSES_MAX, RECEIPT_RANGES_MAX};
use multibeam_wire::{
    Addresses, Authorized, Bye, Features, Gap, GapReason, Generation, GoAway, GoAwayReason, Part, Parts,
    Payload, Position, Receipts, Refusal, Reject, Results, Subscribed, Welcome,
};
use smallvec::SmallVec;
use smol_str::SmolStr;
use std::time::Duration;

/// Clients that are asked to leave for the sake of balance do so within this time, after which others are asked.
const BALANCE_SPREAD: Duration = Duration::from_secs(1);

/// Result of [`crate::Shard::stage`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Output {
    /// Bytes appended to the caller's buffer.
    pub bytes: usize,
    /// Frames of a topic log that follow them, not copied.
    pub range: Option<FrameRange>,
}

/// A range of frames in a topic log; valid until the shard changes.
#[derive(Clone, Copy, Debug)]
pub struct FrameRange {
    pub(crate) topic_log: u32,
    pub(crate) first: u64,
    pub(crate) count: u32,
    pub bytes: usize,
}

/// State of the shard that staging needs.
pub(crate) struct Context<'a> {
    pub(crate) config: &'a ShardConfig,
    pub(crate) topics: &'a Topics,
    /// Of the cluster metadata. Clients return it when they retry a publish.
    pub(crate) epoch: u64,
    pub(crate) status: NodeStatus,
    pub(crate) redirects: &'a Redirects,
    /// Determines when the client may connect to another node.
    pub(crate) slot_key: u64,
    pub(crate) farewell: Option<&'a Farewell>,
    pub(crate) connection: ConnectionId,
    pub(crate) record: &'a mut Record,
    pub(crate) latencies: &'a mut Latencies,
    /// Gets each sequenced frame of a session with groups.
    pub(crate) sent_to_member: &'a mut Vec<record::Send>,
    /// Number of the session in WELCOME, for logs.
    pub(crate) session: u64,
    pub(crate) stats: &'a mut Stats,
    pub(crate) parts: &'a mut Vec<Part>,
    pub(crate) filter_frames: &'a mut FilterFrames,
    pub(crate) now: Time,
    /// Set by staging: the session was too slow for a topic whose class disconnects.
    pub(crate) too_slow: bool,
}

/// How messages are sent.
#[derive(Clone, Copy)]
struct Form {
    /// The first message replaces others, and is flagged *skipped*.
    skipped: bool,
    /// Frames may be sent without copying.
    direct: bool,
}

/// Result of staging one subscription.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Walk {
    /// Nothing to send.
    Empty,
    Exhausted,
    OutOfCredit,
    Full,
    TooSlow,
}

/// When a client may connect to another node: a constant time for each one, evenly distributed over `spread`.
fn slot_ms(key: u64, spread: Duration) -> u32 {
    let slot = (u128::from(mix(key)) * spread.as_millis()) >> 64;
    u32::try_from(slot).unwrap_or(u32::MAX)
}

impl Session {
    /// Appends frames to `out`, at least one if there is any, until `bytes_max` is reached, and their effects
    /// to `staged`. With `direct`, the last ones may be returned as a [`FrameRange`] instead.
    pub(crate) fn stage(
        &mut self,
        bytes_max: usize,
        direct: bool,
        out: &mut Vec<u8>,
        staged: &mut Vec<Staged>,
        context: &mut Context<'_>,
    ) -> Output {
        if self.bye_sent {
            return Output::default();
        }
        self.blocked_after_send = false;
        let mut output = OutputBuilder {
            start: out.len(),
            bytes_max,
            compact: self.compact,
            seq: self.credit.sent(),
            sent_ack: self.sent_ack,
            ack: self.requests.done(),
            window: self.unit.window(context.config.publish_window_bytes),
            in_flight: self.credit.bytes(),
            range: None,
            out,
            staged,
        };
        self.stage_receipts(&mut output);
        for answer in self.requests.answers() {
            if output.full() {
                break;
            }
            if let Answer::Subscribed { request: Some(request), .. } = answer {
                output.ack = self.requests.done_with(output.ack, request);
            }
            let routes = context.topics.routes();
            let listed = match (answer, &self.authorization) {
                (Answer::Welcome { names_nodes: true }, _) => routes.others(),
                (Answer::Authorized, Some(authorization)) => authorization.topics.iter().collect(),
                _ => SmallVec::new(),
            };
            output.frame(&self.payload_of(answer, &listed, context), Effect::Answer);
        }
        if self.redirect_owed(context.status) && !output.full() {
            self.stage_redirect(&mut output, context);
        }
        match self.phase {
            Phase::Closing(code) if !output.full() => {
                let (detail, code) = (code.sentence(), code as u16);
                let listed: Vec<&str>;
                let last = match context.farewell {
                    None => Payload::Bye(Bye { code, detail }),
                    Some(Farewell::Bye(detail)) => Payload::Bye(Bye { code, detail }),
                    Some(&Farewell::Reject { retry_after_ms, ref addresses }) => {
                        listed = addresses.iter().map(SmolStr::as_str).collect();
                        Payload::Reject(Reject {
                            code,
                            retry_after_ms,
                            addresses: Addresses::new(&listed),
                            detail,
                        })
                    }
                };
                output.frame(&last, Effect::Bye);
            }
            Phase::Open => self.stage_deliveries(&mut output, direct, context),
            Phase::Hello | Phase::Ending | Phase::Closing(_) => {}
        }
        if output.is_empty() && self.ack_owed() {
            output.frame(&Payload::Ack, Effect::Header);
        }
        if output.is_empty() && self.heartbeat_owed {
            output.frame(&Payload::Heartbeat, Effect::Header);
        }
        if mutations::on(Mutation::HeaderOfUnsent) {
            self.sent_ack = output.sent_ack;
        }
        Output { bytes: output.out.len() - output.start, range: output.range }
    }

    /// Receipts are sent no later than the acknowledgement of their publishes.
    fn stage_receipts(&mut self, output: &mut OutputBuilder<'_>) {
        let (sent, done) = (output.sent_ack, output.ack);
        let receipts = self.requests.receipts();
        for (at, ranges) in receipts.chunks(RECEIPT_RANGES_MAX).enumerate() {
            let last = (at + 1) * RECEIPT_RANGES_MAX >= receipts.len();
            output.ack = if last { done } else { sent };
            output.frame(&Payload::Receipts(Receipts::new(ranges)), Effect::Receipts(ranges.len()));
        }
        output.ack = done;
    }

    /// Called after all answers were staged, so that GOAWAY follows WELCOME.
    fn stage_redirect(&self, output: &mut OutputBuilder<'_>, context: &Context<'_>) {
        let (reason, deadline, spread, addresses) = match context.redirects.all {
            Redirect::Isolated | Redirect::Closed => {
                let spread = context.config.goaway_spread;
                (GoAwayReason::Isolated, spread, spread, context.topics.routes().others())
            }
            Redirect::Drain { until, within } => {
                (GoAwayReason::Drain, until.since(context.now), within, context.topics.routes().others())
            }
            Redirect::None if self.redirect_seen == BALANCED => {
                let addresses =
                    context.redirects.balance_to.iter().map(SmolStr::as_str).take(ADDRESSES_MAX).collect();
                (GoAwayReason::Balance, Duration::ZERO, BALANCE_SPREAD, addresses)
            }
            Redirect::None => (GoAwayReason::Withdrawn, Duration::ZERO, Duration::ZERO, SmallVec::new()),
        };
        let go_away = GoAway {
            reason: reason as u16,
            deadline_ms: u32::try_from(deadline.as_millis()).unwrap_or(u32::MAX),
            retry_after_ms: slot_ms(context.slot_key, spread),
            addresses: Addresses::new(&addresses),
        };
        output.frame(&Payload::GoAway(go_away), Effect::Redirect(context.status.redirect));
    }

    /// `listed`: the addresses of a WELCOME, or the topics of an AUTHORIZED.
    fn payload_of<'a>(
        &'a self,
        answer: Answer,
        listed: &'a [&'a str],
        context: &'a mut Context<'_>,
    ) -> Payload<'a> {
        match answer {
            Answer::Welcome { names_nodes } => {
                let flag = |set, features| if set { features } else { Features::NONE };
                Payload::Welcome(Welcome {
                    features: flag(self.compact, Features::COMPACT)
                        .with(flag(self.receipts, Features::RECEIPTS))
                        .with(flag(names_nodes, Features::NODES))
                        .with(flag(self.authorization.is_some(), Features::TOKEN)),
                    window_unit: self.unit,
                    heartbeat_interval_ms: u32::try_from(context.config.heartbeat_interval.as_millis())
                        .unwrap_or(u32::MAX),
                    generation: Generation(context.epoch),
                    session: context.session,
                    requests_in_flight_max: context.config.requests_in_flight_max as u32,
                    has_lease: context.status.has_lease,
                    addresses: Addresses::new(listed),
                })
            }
            Answer::Authorized => {
                let expires_ms =
                    self.authorization.as_ref().map_or(0, |authorization| authorization.expires_ms);
                let valid_ms = expires_ms.saturating_sub(context.config.access.wall_ms(context.now));
                let valid_ms = u32::try_from(valid_ms).unwrap_or(u32::MAX);
                Payload::Authorized(Authorized { valid_ms, topics: multibeam_wire::Topics::new(listed) })
            }
            Answer::Subscribed { subscription, .. } => {
                context.parts.clear();
                for (place, sub) in self.subscriptions.named(subscription) {
                    let Some(topic_log) = context.topics.at(sub.topic_log) else { continue };
                    let (channel, partition) =
                        (self.subscriptions.channel(place), topic_log.partition.number());
                    if sub.is_waiting() {
                        let (from, head) = (Position::default(), Position::default());
                        context.parts.push(Part {
                            channel,
                            partition,
                            from,
                            head,
                            count: 0,
                            gap: false,
                            waits: true,
                        });
                        continue;
                    }
                    let next = context.topics.next_step(topic_log, sub.cursor, sub.index, context.now);
                    context.parts.push(Part {
                        channel,
                        partition,
                        from: sub.cursor,
                        head: topic_log.head().max(sub.cursor),
                        count: context.topics.count_after(topic_log, sub.cursor),
                        gap: next.is_some_and(|next| next.gap.is_some()),
                        waits: false,
                    });
                }
                // Indexes are reused, so their order can differ from that of the partitions.
                context.parts.sort_unstable_by_key(|part| part.partition);
                Payload::Subscribed(Subscribed { subscription, parts: Parts::new(context.parts) })
            }
            Answer::Refused { request, code, outcome } => {
                Payload::Error(Refusal::new(request, code, outcome))
            }
            Answer::Results { request } => {
                Payload::Results(Results::new(request, self.requests.results(request)))
            }
        }
    }

    fn stage_deliveries(&mut self, output: &mut OutputBuilder<'_>, direct: bool, context: &mut Context<'_>) {
        let mut next = self.subscriptions.first_pending();
        // Messages of several topic logs are copied into one send, those of a single one are not copied.
        let direct =
            direct && self.compact && next.is_some_and(|at| self.subscriptions.pending_after(at).is_none());
        while let Some(place) = next {
            next = self.subscriptions.pending_after(place);
            match self.stage_subscription(place, output, direct, context) {
                // The next message of its topic log adds it to the queue again.
                Walk::Empty => self.subscriptions.unlink(place),
                // It leaves the queue when its last frame was sent.
                Walk::Exhausted => output.staged.last_mut().into_iter().for_each(|part| part.is_last = true),
                Walk::Full => break,
                Walk::OutOfCredit => {
                    context.stats.add(Stat::WindowFull, 1);
                    self.blocked_after_send = true;
                    break;
                }
                Walk::TooSlow => {
                    context.too_slow = true;
                    break;
                }
            }
        }
        if output.is_empty() {
            self.blocked = self.blocked_after_send;
        }
    }

    fn stage_subscription(
        &self,
        place: u32,
        output: &mut OutputBuilder<'_>,
        direct: bool,
        context: &mut Context<'_>,
    ) -> Walk {
        let Some(sub) = self.subscriptions.at(place) else { return Walk::Empty };
        let Some(topic_log) = context.topics.at(sub.topic_log) else { return Walk::Empty };
        let overflow = context.config.classes.class(topic_log.partition.class).overflow;
        let (mut cursor, mut index) = (sub.cursor, sub.index);
        let mut walk = Walk::Empty;
        while let Some(step) = context.topics.next_step(topic_log, cursor, index, context.now) {
            walk = Walk::Exhausted;
            if output.full() {
                return Walk::Full;
            }
            let lost = matches!(step.gap, Some((_, GapReason::Overflow)));
            if lost && overflow == Overflow::Disconnect {
                // Deliver the messages before the gap first, so that the client resumes after them.
                match sub.state {
                    _ if cursor > sub.cursor => return Walk::Full,
                    SubState::Live => return Walk::TooSlow,
                    SubState::Fresh | SubState::Waiting(_) | SubState::OutOfReach(_) => {}
                }
            }
            let skipped =
                lost && overflow == Overflow::Conflate && step.expired.is_none() && step.message.is_some();
            let gaps = if mutations::on(Mutation::GapOmitted) {
                [None, None]
            } else {
                self.gaps(place, &step, cursor, skipped)
            };
            if let Some(message) = step.message {
                if topic_log.filter {
                    context.filter_frames.start(context.topics, topic_log, message);
                }
                let (credit, _) =
                    self.framing(topic_log, place).sizes(frame_len(topic_log, message, context));
                if !self.credit.allows(output.in_flight, credit) {
                    return Walk::OutOfCredit;
                }
            }
            for (at, gap) in gaps.iter().enumerate().filter_map(|(at, gap)| Some((at, (*gap)?))) {
                let joined = step.message.is_some() || (at == 0 && gaps[1].is_some());
                output.frame(
                    &Payload::Gap(gap),
                    Effect::Gap { sub: place, to: gap.to, reason: gap.reason, joined },
                );
            }
            cursor = step.expired.or(step.gap.map(|(to, _)| to)).unwrap_or(cursor);
            let Some(first) = step.message else {
                index = topic_log.index_after(cursor);
                continue;
            };
            let Deliveries { count, to, .. } =
                self.stage_messages(place, topic_log, first, Form { skipped, direct }, output, context);
            (cursor, index) = (to, first + u64::from(count));
            if output.range.is_some() {
                // Nothing can follow a range in one send.
                let more = context.topics.next_step(topic_log, cursor, index, context.now).is_some();
                return if more { Walk::Full } else { Walk::Exhausted };
            }
        }
        walk
    }

    /// The gaps before the message of a step: missing messages, then expired ones.
    fn gaps(&self, place: u32, step: &NextStep, from: Position, skipped: bool) -> [Option<Gap>; 2] {
        let channel = self.subscriptions.channel(place);
        let gap = |from, (to, reason)| Gap { channel, from, to, reason };
        let is_told = |(_, reason): &(Position, GapReason)| {
            !(skipped || (*reason == GapReason::Generation && mutations::on(Mutation::GenerationWithoutGap)))
        };
        let missing = step.gap.filter(is_told);
        let expired = step.expired.filter(|_| !mutations::on(Mutation::ExpiredWithoutGap));
        let behind = missing.map_or(from, |(to, _)| to);
        [missing.map(|missing| gap(from, missing)), expired.map(|to| gap(behind, (to, GapReason::Expired)))]
    }

    /// Stages the message at `first`, which the window allows, and following messages until there is a gap or
    /// a limit is reached.
    fn stage_messages(
        &self,
        place: u32,
        topic_log: &TopicLog,
        first: u64,
        form: Form,
        output: &mut OutputBuilder<'_>,
        context: &mut Context<'_>,
    ) -> Deliveries {
        let Form { skipped, direct } = form;
        output.write_ack();
        let framing = self.framing(topic_log, place);
        let shared = framing.is_stored() && !skipped;
        // The flag *skipped* makes the first frame different from the stored one.
        let room = if skipped { 0 } else { output.bytes_max.saturating_sub(output.bytes()) };
        let (mut count, mut bytes, mut each, mut in_flight) = (0, 0, None, output.in_flight);
        // Returns whether there is room for another frame.
        let mut add = |stored_bytes| {
            let (credit, frame_bytes) = framing.sizes(stored_bytes);
            if count > 0 && !self.credit.allows(in_flight, credit) {
                return false;
            }
            each = (count == 0 || each == Some(credit)).then_some(credit);
            (count, bytes, in_flight) = (count + 1, bytes + frame_bytes, in_flight + credit);
            bytes < room
        };
        if let Some(frames) = topic_log.frames() {
            frames.chain(topic_log.place(first), context.now).all(add);
        } else {
            (first..).all(|index| {
                add(frame_len(topic_log, index, context))
                    && context.topics.chained(topic_log, index + 1, context.now)
            });
        }
        output.in_flight = in_flight;
        let (frames, at) = if topic_log.filter {
            let (frames, at) = context.filter_frames.frames(first);
            (Some(frames), at)
        } else {
            (topic_log.frames(), topic_log.place(first))
        };
        let places = at..at + count as usize;
        if let Some(frames) = frames {
            // The frames of a filter may be replaced before they are sent.
            if shared && direct && !topic_log.filter {
                let topic_log = self.subscriptions.at(place).map_or(u32::MAX, |sub| sub.topic_log);
                output.range = Some(FrameRange { topic_log, first, count, bytes });
                output.seq = output.seq.plus(count);
            } else if shared {
                output.out.extend_from_slice(frames.slice(places));
                output.seq = output.seq.plus(count);
            } else {
                let channel = self.subscriptions.channel(place);
                let skipped = skipped && !mutations::on(Mutation::SkippedNotSaid);
                for at in places {
                    output.copy(&StoredFrame::of(frames.slice(at..at + 1)), channel, skipped);
                }
            }
        }
        let offset =
            |index| topic_log.offset(index).unwrap_or_else(|| unreachable!("a staged message is missing"));
        let (from, to) = (offset(first), topic_log.position(offset(first + u64::from(count) - 1)));
        let partition = topic_log.partition;
        let deliveries = Deliveries { sub: place, partition, first, from, count, to, each, skipped };
        let effect = Effect::Deliveries(deliveries);
        output.staged.push(Staged { bytes, ack: output.sent_ack, effect, is_last: false });
        deliveries
    }

    fn framing(&self, topic_log: &TopicLog, place: u32) -> Framing {
        let is_own = self.subscriptions.at(place).is_some_and(|sub| !sub.shares_channel());
        let channels = is_own.then(|| (topic_log.channel, self.subscriptions.channel(place)));
        Framing { compact: self.compact, channels }
    }
}

/// Length of the frame that all subscribers of a topic log can share. For a filter, [`FilterFrames::start`] was called before.
#[inline]
fn frame_len(topic_log: &TopicLog, index: u64, context: &mut Context<'_>) -> usize {
    if topic_log.filter {
        return context.filter_frames.frame_len(context.topics, topic_log, index);
    }
    topic_log.frames().map_or(0, |frames| frames.frame_len(topic_log.place(index)))
}
