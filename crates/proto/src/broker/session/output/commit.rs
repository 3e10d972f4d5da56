//! Commit: applies the effects of frames that the socket has accepted.

use super::Context;
use super::staged::{Effect, Staged};
use crate::broker::latency::Tracing;
use crate::broker::record::{Event, Send};
use crate::broker::session::{Phase, Runs, Session, SubState};
use crate::broker::stats::Stat;
use crate::class::PartitionId;
use multibeam_wire::{GapReason, Position, flow};
use std::ops::Range;
use std::time::Duration;

impl Session {
    /// The kernel has accepted `taken` of the bytes staged by [`Session::stage`]. Returns the end of the last
    /// frame that was accepted at least in part; the caller has to send the rest of it.
    pub(crate) fn commit(
        &mut self,
        taken: usize,
        staged: &[Staged],
        heartbeat_in: Duration,
        runs: &mut Runs,
        context: &mut Context<'_>,
    ) -> usize {
        let (mut end, mut joined, mut all) = (0, false, true);
        for part in staged {
            if end >= taken && !joined {
                all = false;
                break;
            }
            if end == 0 {
                // Every frame counts as a heartbeat.
                self.heartbeat_owed = false;
                if self.phase == Phase::Open {
                    self.heartbeat_at = context.now + heartbeat_in;
                }
            }
            self.sent_ack = part.ack;
            match part.effect {
                Effect::Deliveries { sub, first, count, skipped } => {
                    if skipped {
                        self.record_conflated(sub, first, context);
                    }
                    let enough = taken.saturating_sub(end);
                    let (frames, bytes) =
                        self.begun(sub, first..first + u64::from(count), part.bytes, enough, context);
                    self.delivered(sub, first, frames, runs, context);
                    end += bytes;
                    joined = false;
                    if frames < count {
                        all = false;
                        break;
                    }
                }
                effect @ (Effect::Answer
                | Effect::Receipts(_)
                | Effect::Header
                | Effect::Redirect(_)
                | Effect::Gap { .. }
                | Effect::Bye) => {
                    end += part.bytes;
                    joined = matches!(effect, Effect::Gap { joined: true, .. });
                    self.apply(effect, runs, context);
                }
            }
        }
        self.requeue(staged, end, context);
        // If only the rest of an earlier frame was sent, the window was not checked.
        if all && !staged.is_empty() {
            self.blocked = self.blocked_after_send;
        }
        if end > taken {
            context.stats.add(Stat::PartialWrites, 1);
        }
        self.requests.release_memory(false);
        end
    }

    /// Number of frames that the kernel has accepted at least in part, given `taken` bytes, and their total
    /// length. At least one.
    fn begun(
        &self,
        place: u32,
        range: Range<u64>,
        bytes: usize,
        taken: usize,
        context: &mut Context<'_>,
    ) -> (u32, usize) {
        let count = (range.end - range.start) as u32;
        if taken >= bytes {
            return (count, bytes);
        }
        let topic_log = self.subscriptions.at(place).and_then(|sub| context.topics.at(sub.topic_log));
        let Some(topic_log) = topic_log else { return (count, bytes) };
        if topic_log.filter {
            context.filter_frames.start(context.topics, topic_log, range.start);
        }
        let mut end = self.frame_bytes(topic_log, place, range.start, context);
        let mut frames = 1;
        while end < taken {
            end += self.frame_bytes(topic_log, place, range.start + u64::from(frames), context);
            frames += 1;
        }
        (frames, end)
    }

    fn delivered(&mut self, place: u32, first: u64, frames: u32, runs: &mut Runs, context: &mut Context<'_>) {
        let Some(sub) = self.subscriptions.at(place) else { return };
        let Some(topic_log) = context.topics.at(sub.topic_log) else { return };
        if topic_log.filter {
            context.filter_frames.start(context.topics, topic_log, first);
        }
        let partition = topic_log.partition;
        for index in first..first + u64::from(frames) {
            let credit = flow::credit(self.payload_bytes(topic_log, place, index, context));
            self.credit.took(runs, credit, context.now);
            if self.is_in_group
                && let Some(offset) = topic_log.offset(index)
            {
                context.sent_to_member.push(Send {
                    place,
                    seq: self.credit.sent(),
                    to: topic_log.position(offset),
                    partition,
                    span: 0,
                });
            }
        }
        context.stats.add(Stat::Delivered, frames.into());
        let next = first + u64::from(frames);
        let Some(last) = topic_log.offset(next - 1) else { return };
        let to = topic_log.position(last);
        self.moved(place, to, next);
        let first = if frames > 1 { topic_log.offset(first).unwrap_or(last) } else { last };
        let (seq, span) = (self.credit.sent(), u32::try_from(last.0 - first.0).unwrap_or(u32::MAX));
        context.record.sends.push(context.connection, context.now, Send { place, seq, to, partition, span });
        if self.tracing == Tracing::Send
            && context.latencies.handle_sent(context.connection, place, to, seq, context.now)
        {
            self.tracing = Tracing::Ack;
        }
    }

    fn record_conflated(&mut self, place: u32, index: u64, context: &mut Context<'_>) {
        let topic_log = self.subscriptions.at(place).and_then(|sub| context.topics.at(sub.topic_log));
        if let Some((_, delivery)) = topic_log.and_then(|topic_log| context.topics.message(topic_log, index))
        {
            let to = Position { offset: delivery.prev, ..delivery.position };
            self.record_gap(place, to, GapReason::Conflated, context);
        }
    }

    fn record_gap(&mut self, place: u32, to: Position, reason: GapReason, context: &mut Context<'_>) {
        if self.tracing == Tracing::Send && context.latencies.cancel(context.connection, Some(place)) {
            self.tracing = Tracing::None;
        }
        let Some(from) = self.subscriptions.at(place).map(|sub| sub.cursor) else { return };
        context.record.events.push(context.connection, context.now, Event::Gap { place, from, to, reason });
    }

    fn apply(&mut self, effect: Effect, runs: &mut Runs, context: &mut Context<'_>) {
        match effect {
            Effect::Header | Effect::Deliveries { .. } => {}
            Effect::Redirect(number) => self.redirect_seen = number,
            Effect::Bye => self.bye_sent = true,
            Effect::Receipts(count) => self.requests.receipts_taken(count),
            Effect::Answer => self.requests.answer_sent(),
            Effect::Gap { sub, to, reason, .. } => {
                self.record_gap(sub, to, reason, context);
                context.stats.add(Stat::Gaps, 1);
                self.credit.took(runs, 0, context.now);
                if self.is_in_group {
                    let (seq, partition) = (self.credit.sent(), PartitionId::default());
                    context.sent_to_member.push(Send { place: sub, seq, to, partition, span: 0 });
                }
                let topic_log = self.subscriptions.at(sub).and_then(|sub| context.topics.at(sub.topic_log));
                self.moved(sub, to, topic_log.map_or(0, |topic_log| topic_log.index_after(to)));
            }
        }
    }

    fn moved(&mut self, place: u32, to: Position, next: u64) {
        let Some(sub) = self.subscriptions.at_mut(place) else { return };
        assert!(sub.cursor < to, "{:?} moved from {} back to {to}", sub.id, sub.cursor);
        sub.cursor = to;
        sub.index = next;
        sub.state = SubState::Live;
    }

    /// Moves served subscriptions to the end of the queue, so that busy topics do not starve others. Only
    /// sent frames count, so that the order does not depend on how much was staged.
    fn requeue(&mut self, staged: &[Staged], end: usize, context: &Context<'_>) {
        let (mut at, mut served) = (0, None);
        for part in staged {
            if at >= end {
                break;
            }
            at += part.bytes;
            let (Effect::Deliveries { sub, .. } | Effect::Gap { sub, .. }) = part.effect else { continue };
            if served.replace(sub) == Some(sub) {
                continue;
            }
            self.subscriptions.unlink(sub);
            let more = self.subscriptions.at(sub).is_some_and(|known| {
                let topic_log = context.topics.at(known.topic_log);
                topic_log.is_some_and(|topic_log| {
                    context.topics.next_step(topic_log, known.cursor, known.index, context.now).is_some()
                })
            });
            if more {
                self.subscriptions.push_pending(sub);
            }
        }
    }
}
