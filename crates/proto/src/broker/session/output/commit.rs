//! Commit: applies the effects of frames that the socket has accepted.

use super::staged::{Deliveries, Effect, Staged};
use super::{Context, frame_len};
use crate::broker::latency::Tracing;
use crate::broker::record::{Event, Send};
use crate::broker::session::{Phase, Runs, Session, SubState};
use crate::broker::stats::Stat;
use crate::class::PartitionId;
use multibeam_wire::{GapReason, Position};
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
                    self.hasten_heartbeat(context.now);
                }
            }
            self.sent_ack = part.ack;
            match part.effect {
                Effect::Deliveries(mut sent) => {
                    let (count, accepted) = (sent.count, taken.saturating_sub(end));
                    end += match sent.each {
                        Some(each) if accepted >= part.bytes && !self.is_in_group => {
                            self.credit.took(runs, count, each, context.now);
                            part.bytes
                        }
                        Some(_) | None => self.take_frames(&mut sent, accepted, runs, context),
                    };
                    self.delivered(&sent, context);
                    joined = false;
                    if sent.count < count {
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
        self.requeue(staged, end);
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

    /// Counts the frames that begin within `accepted` bytes as in flight, one by one and at least one. Shortens `sent` to
    /// them, and returns their length.
    fn take_frames(
        &mut self,
        sent: &mut Deliveries,
        accepted: usize,
        runs: &mut Runs,
        context: &mut Context<'_>,
    ) -> usize {
        let Deliveries { sub: place, partition, first, count, .. } = *sent;
        let topic_log = self.subscriptions.at(place).and_then(|sub| context.topics.at(sub.topic_log));
        let Some(topic_log) = topic_log else { unreachable!("a subscription has ended since it was staged") };
        if topic_log.filter {
            context.filter_frames.start(context.topics, topic_log, first);
        }
        let position = |index| topic_log.position(topic_log.offset(index).unwrap_or_default());
        let (framing, mut bytes) = (self.framing(topic_log, place), 0);
        for (frames, index) in (1..=count).zip(first..) {
            let (credit, frame_bytes) = framing.sizes(frame_len(topic_log, index, context));
            self.credit.took(runs, 1, credit, context.now);
            if self.is_in_group {
                let (seq, to) = (self.credit.sent(), position(index));
                context.sent_to_member.push(Send { place, seq, to, partition, span: 0 });
            }
            bytes += frame_bytes;
            if bytes >= accepted {
                (sent.count, sent.to) = (frames, position(index));
                break;
            }
        }
        bytes
    }

    fn delivered(&mut self, sent: &Deliveries, context: &mut Context<'_>) {
        let Deliveries { sub: place, partition, first, from, count, to, .. } = *sent;
        if sent.skipped {
            self.record_conflated(place, first, context);
        }
        context.stats.add(Stat::Delivered, count.into());
        self.moved(place, to, first + u64::from(count));
        let (seq, span) = (self.credit.sent(), u32::try_from(to.offset.0 - from.0).unwrap_or(u32::MAX));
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
            Effect::Header | Effect::Deliveries(_) => {}
            Effect::Redirect(number) => self.redirect_seen = number,
            Effect::Bye => self.bye_sent = true,
            Effect::Receipts(count) => self.requests.receipts_taken(count),
            Effect::Answer => self.requests.answer_sent(),
            Effect::Gap { sub, to, reason, .. } => {
                self.record_gap(sub, to, reason, context);
                context.stats.add(Stat::Gaps, 1);
                self.credit.took(runs, 1, 0, context.now);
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
    fn requeue(&mut self, staged: &[Staged], end: usize) {
        let mut at = 0;
        for parts in staged.chunk_by(|a, b| a.effect.sub() == b.effect.sub()) {
            if at >= end {
                break;
            }
            at += parts.iter().map(|part| part.bytes).sum::<usize>();
            let Some(sub) = parts[0].effect.sub() else { continue };
            self.subscriptions.unlink(sub);
            if at > end || !parts[parts.len() - 1].is_last {
                self.subscriptions.push_pending(sub);
            }
        }
    }
}
