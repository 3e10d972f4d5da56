//! One subscription over all connections: its queue and its cursors.
//!
//! ```text
//!   acked ≤ returned ≤ received
//! ```
//!
//! Events between `acked` and `returned` are with the application, those between `returned` and `received` in
//! the queue. Frames are checked against `received`, and a new connection resumes after it.
//!
//! A member of a consumer group has only `received`, which each SUBSCRIBED resets. The node keeps its
//! progress. That cursor has a position for each lane, while its events name only the partition.

use super::queued_event::{CursorUpdate, QueuedEvent, ReceivedFrame};
use super::replay::Replay;
use super::selector::Selector;
use super::unacked::Unacked;
use crate::cursor::{Cursor, Start};
use crate::event::{Event, GapReason, Message, Part};
use crate::group::Group;
use crate::headers::Headers;
use crate::ids::{AckId, PartitionId};
use crate::status::{ClientStats, SubscriptionState};
use multibeam_wire::limits::{PARTITIONS_MAX, PARTS_MAX};
use multibeam_wire::{self as wire, ChannelId, Delivery, Gap, Position, Seq, TopicName};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

#[derive(Debug)]
pub(super) struct Subscription {
    pub(super) selector: Selector,
    start: Start,
    /// Takes precedence over `start` until it is complete.
    pub(super) replay: Option<Replay>,
    /// The consumer group. `start` is unused then.
    pub(super) group: Option<Group>,
    /// The application has left the group. Events stay unacknowledged until UNSUBSCRIBE is sent.
    pub(super) is_leaving: bool,
    received: Option<Cursor>,
    /// Last positions in partitions that do not belong to the subscription any more. A node with older
    /// metadata may send their messages again.
    former: BTreeMap<PartitionId, Position>,
    /// Drop events instead of queueing them: nothing is subscribed to the system messages.
    pub(super) is_muted: bool,
    /// The application wants [`Event::Progress`]. Otherwise these events only move its cursors.
    pub(super) reports_progress: bool,
    /// It makes the user present in its topic.
    pub(super) has_presence: bool,
    /// Number of the SUBSCRIBE frame on the current connection.
    pub(super) requested: Option<Seq>,
    /// It is not requested until it has a token.
    pub(super) is_held: bool,
    /// It was refused for its rights since it last began, and has been requested again with a new token.
    pub(super) has_retried: bool,
    /// Channels on the current connection, one for each partition.
    pub(super) channels: BTreeSet<ChannelId>,
    subscribed_queued: bool,
    /// Partitions that the node cannot reach, as the application knows.
    unreachable: BTreeSet<PartitionId>,
    /// Partitions that have been out of reach since the subscription began. One that is added later is not
    /// among them: it continues topics that were subscribed in another partition, so none of its messages and
    /// gaps is too old.
    not_begun: BTreeSet<PartitionId>,
    /// The node sends the messages up to here because SUBSCRIBE had no position in their partition: the
    /// subscription began late there, or it is among `former`. They don't count as duplicates.
    too_old: BTreeMap<PartitionId, Position>,
    pub(super) ended: bool,
    /// What the nodes have last said of it. Whether the connection still works is known to the session.
    pub(super) state: SubscriptionState,
    queue: VecDeque<QueuedEvent>,
    pub(super) unacked: Unacked,
}

impl Subscription {
    pub(super) fn new(selector: Selector, start: Start) -> Self {
        let received = match &start {
            Start::After(cursor) => Some(cursor.clone()),
            Start::New | Start::Last | Start::First | Start::Values | Start::Since(_) => None,
        };
        Self {
            selector,
            replay: Replay::of_start(&start),
            start,
            group: None,
            is_leaving: false,
            unacked: Unacked::new(received.clone()),
            received,
            former: BTreeMap::new(),
            is_muted: false,
            reports_progress: false,
            has_presence: true,
            requested: None,
            is_held: false,
            has_retried: false,
            channels: BTreeSet::new(),
            subscribed_queued: false,
            unreachable: BTreeSet::new(),
            not_begun: BTreeSet::new(),
            too_old: BTreeMap::new(),
            ended: false,
            state: SubscriptionState::Loading,
            queue: VecDeque::new(),
        }
    }

    /// Where to begin on a new connection: after everything received, or at the original start if nothing
    /// was. The result borrows from `cursors`, and has those first that don't fit into the SUBSCRIBE frame.
    pub(super) fn resume_start<'a>(
        &'a self,
        cursors: &'a mut Vec<wire::Cursor>,
    ) -> (&'a [wire::Cursor], wire::Start<'a>) {
        if let Some(Group { name, is_unordered }) = &self.group {
            return (
                &[],
                if *is_unordered { wire::Start::UnorderedGroup(name) } else { wire::Start::Group(name) },
            );
        }
        let replay = self.replay.as_ref().filter(|_| self.is_replaying());
        cursors.extend(self.received.iter().flat_map(Cursor::positions).map(|(partition, position)| {
            let replay_to = replay.and_then(|replay| replay.end_after(partition, position));
            wire::Cursor { partition: partition.0, position, replay_to }
        }));
        let (earlier, last) = cursors.split_at(cursors.len().saturating_sub(PARTS_MAX));
        let last = wire::Cursors::new(last);
        let start = match (replay, &self.received) {
            (Some(replay), _) => wire::Start::Replay(replay.kind, last),
            (None, Some(received)) => {
                received.position().map_or(wire::Start::AfterEach(last), wire::Start::After)
            }
            (None, None) if self.start == Start::Last => wire::Start::Last,
            (None, None) if self.start == Start::First => wire::Start::First,
            (None, None) => wire::Start::New,
        };
        (earlier, start)
    }

    /// Whether there is a replay that has not begun, or has not reached its end, in some partition.
    fn is_replaying(&self) -> bool {
        self.replay.as_ref().is_some_and(|replay| {
            !self.not_begun.is_empty() || self.received.as_ref().is_none_or(|it| !replay.is_complete(it))
        })
    }

    pub(super) const fn received(&self) -> Option<&Cursor> {
        self.received.as_ref()
    }

    /// The node has ended the subscription, or another connection has to request it again.
    pub(super) fn handle_interrupted(&mut self) {
        self.requested = None;
        if self.state == SubscriptionState::Live {
            self.state = SubscriptionState::Interrupted;
        }
    }

    /// Whether it reads a page of history backwards, and has had no answer.
    fn is_new_page(&self) -> bool {
        !self.subscribed_queued
            && self.replay.as_ref().is_some_and(|it| matches!(it.kind, wire::Replay::Recent(_)))
    }

    /// A node without the feature *ranges* also replays a partition that began after the cursor of a page.
    pub(super) fn limit_page(&self, part: &mut wire::Part) {
        let is_older =
            |cursor: &Cursor| cursor.positions().all(|(_, own)| own.generation < part.from.generation);
        if self.is_new_page() && self.received.as_ref().is_some_and(is_older) {
            *part = wire::Part { head: part.from, gap: false, ..*part };
        }
    }

    /// Processes SUBSCRIBED. Returns whether an event was queued or the cursor lost a partition. With
    /// `is_complete`, other partitions do not belong to the subscription any more.
    pub(super) fn handle_subscribed(&mut self, parts: &[wire::Part], is_complete: bool) -> bool {
        let is_waiting = parts.iter().any(|part| part.waits);
        self.state = if is_waiting { SubscriptionState::Interrupted } else { SubscriptionState::Live };
        if self.group.is_some() {
            self.handle_assignment(parts);
            return true;
        }
        // After a restore, a split may use the number of a former partition for a new one.
        for part in parts {
            let partition = PartitionId(part.partition);
            if self.former.get(&partition).is_some_and(|former| former.generation < part.from.generation) {
                self.former.remove(&partition);
            }
        }
        let is_replaying = self.is_replaying();
        let waiting =
            parts.iter().copied().filter(|part| part.waits).map(|part| PartitionId(part.partition)).collect();
        let before = std::mem::replace(&mut self.unreachable, waiting);
        let still_not_begun = match self.received {
            None => self.unreachable.clone(),
            Some(_) => &self.not_begun & &self.unreachable,
        };
        let not_begun = std::mem::replace(&mut self.not_begun, still_not_begun);
        let mut begun = Vec::from_iter(parts.iter().copied().filter(|part| !part.waits));
        for part in begun.iter_mut().filter(|part| not_begun.contains(&PartitionId(part.partition))) {
            self.correct_late_start(part);
        }
        let begun = || begun.iter().copied();
        let starts: Vec<_> = begun().map(|part| (PartitionId(part.partition), part.from)).collect();
        let is_new = |part: &wire::Part| {
            let partition = PartitionId(part.partition);
            let has_position = self.received_in(partition).is_some() || self.former.contains_key(&partition);
            !self.subscribed_queued || before.contains(&partition) || !has_position
        };
        let new: Vec<_> = begun().filter(is_new).map(Part::from).collect();
        if let Some(replay) = self.replay.as_mut().filter(|_| is_replaying) {
            replay.begin(&new, self.selector.has_one_partition());
        }
        let mut has_lost_partition = false;
        let is_new_page = self.is_new_page();
        match &mut self.received {
            None => {
                self.received = Cursor::of_positions(self.selector.has_one_partition(), starts.into_iter())
            }
            // Keep the requested positions, even if the node begins later: the next message then reveals the
            // gap.
            Some(received) => {
                for (partition, from) in starts {
                    let position = received.position_in(partition);
                    // A page of history may begin in a later generation than its cursor.
                    if is_new_page && position.is_some_and(|position| position < from) {
                        received.advance(partition, from);
                    } else if position.is_none() {
                        let former = self.former.get(&partition).copied();
                        self.too_old.extend(former.map(|position| (partition, position)));
                        received.advance(partition, former.unwrap_or(from));
                    }
                }
                let listed: BTreeSet<_> =
                    parts.iter().copied().map(|part| PartitionId(part.partition)).collect();
                // The cursor of a topic has no partition, and counts in an earlier one too.
                let keeps_all = self.selector.has_one_partition() || !is_complete;
                let keep = |partition| keeps_all || listed.contains(&partition);
                has_lost_partition = received.parts().any(|(partition, _)| !keep(partition));
                self.former.extend(received.parts().filter(|(partition, _)| !keep(*partition)));
                while self.former.len() > PARTITIONS_MAX {
                    self.former.pop_first();
                }
                received.retain(keep);
                if has_lost_partition {
                    let queue = self.queue.iter_mut().map(|queued| &mut queued.cursor_update);
                    self.unacked.retain(queue, received);
                }
            }
        }
        let lost: Vec<_> = self.unreachable.difference(&before).copied().collect();
        self.subscribed_queued |= !new.is_empty();
        if self.is_muted {
            return false;
        }
        let is_news = !new.is_empty() || !lost.is_empty() || has_lost_partition;
        if !lost.is_empty() {
            self.push(Event::Unreachable { partitions: lost }, ReceivedFrame::NONE, CursorUpdate::Keep);
        }
        if !new.is_empty() {
            let cursor_update = self.received.clone().map_or(CursorUpdate::Keep, CursorUpdate::Begin);
            self.push(Event::Subscribed { parts: new }, ReceivedFrame::NONE, cursor_update);
        }
        is_news
    }

    /// Gives the start that the application has asked for to a partition that was unreachable when the
    /// subscription began.
    ///
    /// After a reconnect, the cursor of the filter lacks that partition. The node then sends all its
    /// messages, after a gap for the earlier generations, although the application has missed nothing in
    /// those.
    fn correct_late_start(&mut self, part: &mut wire::Part) {
        let (from, count) = match self.start {
            _ if part.from != Position::default() => return,
            Start::New => (part.head, 0),
            Start::First | Start::Last => (Position { offset: wire::Offset(0), ..part.head }, part.count),
            Start::Values | Start::Since(_) | Start::After(_) => return,
        };
        self.too_old.insert(PartitionId(part.partition), from);
        *part = wire::Part { from, count, gap: false, ..*part };
    }

    /// Processes the SUBSCRIBED of a group, which lists all lanes that the member has now.
    fn handle_assignment(&mut self, parts: &[wire::Part]) {
        // To bound the queue, replace an unread assignment if no message follows it.
        let is_assignment = |queued: &QueuedEvent| {
            matches!(queued.event, Event::Subscribed { .. } | Event::Unreachable { .. })
        };
        while self.queue.back().is_some_and(is_assignment) {
            self.queue.pop_back();
        }
        let waiting =
            parts.iter().filter(|part| part.waits).map(|part| self.shown(PartitionId(part.partition)));
        let partitions = Vec::from_iter(waiting.collect::<BTreeSet<_>>());
        if !partitions.is_empty() {
            self.push(Event::Unreachable { partitions }, ReceivedFrame::NONE, CursorUpdate::Keep);
        }
        let begun = || parts.iter().copied().filter(|part| !part.waits);
        self.received = Cursor::of_filter(begun().map(|part| (PartitionId(part.partition), part.from))).ok();
        let parts = begun().map(Part::of_member).collect();
        self.push(Event::Subscribed { parts }, ReceivedFrame::NONE, CursorUpdate::Keep);
    }

    /// Checks a message and queues it. Returns false if it was dropped, so that its frame can be acked at
    /// once.
    pub(super) fn handle_delivery(
        &mut self,
        delivery: &Delivery<'_>,
        topic: TopicName,
        partition: PartitionId,
        frame: ReceivedFrame,
        stats: &mut ClientStats,
    ) -> bool {
        let position = delivery.position;
        if let Some(cursor) = self.cursor_to_check(partition, position) {
            if position <= cursor {
                let is_too_old = self.too_old.get(&partition).is_some_and(|last| position <= *last);
                stats.duplicates_dropped += u64::from(!is_too_old);
                return false;
            }
            let previous = Position { offset: delivery.prev, ..position };
            if previous > cursor {
                let reason = if delivery.skipped {
                    stats.gaps_reported += 1;
                    GapReason::Reported(multibeam_wire::GapReason::Conflated)
                } else {
                    stats.silent_gaps += 1;
                    GapReason::Silent
                };
                let event =
                    Event::Gap { partition: self.shown(partition), from: cursor, to: previous, reason };
                self.receive(event, ReceivedFrame::NONE, partition, previous);
            }
        }
        let wire::Metadata { time_ms, sender, headers, is_last_value: last_value } = delivery.metadata;
        let message = Message {
            topic,
            partition: self.shown(partition),
            position,
            prev: delivery.prev,
            skipped: delivery.skipped,
            attempt: 1,
            time: UNIX_EPOCH.checked_add(Duration::from_millis(time_ms)).unwrap_or(UNIX_EPOCH),
            sender: sender.map(Arc::from),
            headers: Headers::new(headers),
            last_value,
            body: Arc::from(delivery.body),
            ack: None,
        };
        if self.is_muted {
            stats.system_dropped += 1;
        } else {
            stats.messages += 1;
        }
        self.receive(Event::Message(message), frame, partition, position)
    }

    /// Queues a gap reported by the node. Returns false if it was dropped, so that its frame can be acked at
    /// once.
    pub(super) fn handle_gap(
        &mut self,
        gap: &Gap,
        partition: PartitionId,
        frame: ReceivedFrame,
        stats: &mut ClientStats,
    ) -> bool {
        let cursor = self.cursor_to_check(partition, gap.to);
        let through = Position { offset: gap.through.unwrap_or(gap.to.offset), ..gap.to };
        if cursor.is_some_and(|cursor| through <= cursor) {
            let is_too_old = self.too_old.get(&partition).is_some_and(|last| gap.to <= *last);
            stats.duplicates_dropped += u64::from(!is_too_old);
            return false;
        }
        stats.gaps_reported += 1;
        let from = cursor.map_or(gap.from, |cursor| cursor.max(gap.from));
        // Another connection has already reported the new generation, and this node has not said why the
        // remaining messages are missing.
        let is_rest =
            gap.reason == multibeam_wire::GapReason::Generation && from.generation == gap.to.generation;
        let reason = if is_rest { multibeam_wire::GapReason::Uncertain } else { gap.reason };
        let event = Event::Gap {
            partition: self.shown(partition),
            from,
            to: through,
            reason: GapReason::Reported(reason),
        };
        self.receive(event, frame, partition, gap.to.max(from))
    }

    /// Moves the cursor past positions without a matching message. Returns whether an event was queued. Its
    /// frame is acked at once, because the application may never ask for an event of a subscription that has
    /// no messages.
    pub(super) fn handle_progress(&mut self, partition: PartitionId, to: Position) -> bool {
        if self.received_in(partition) >= Some(to) {
            return false;
        }
        // To bound the queue, replace unread progress of the partition if only other progress follows it.
        let trailing =
            self.queue.iter().rev().take_while(|queued| matches!(queued.event, Event::Progress { .. }));
        let shown = self.shown(partition);
        let is_same = |queued: &QueuedEvent| {
            let Event::Progress { partition, .. } = queued.event else { return false };
            partition == shown
        };
        if let Some(back) = trailing.take(PARTS_MAX).position(is_same) {
            self.queue.remove(self.queue.len() - 1 - back);
        }
        self.receive(Event::Progress { partition: shown, to }, ReceivedFrame::NONE, partition, to)
    }

    /// Queues the last event.
    pub(super) fn end(&mut self, event: Event) {
        self.ended = true;
        self.push(event, ReceivedFrame::NONE, CursorUpdate::Keep);
    }

    /// Returns the next event for the application, with an id if it needs a manual ack.
    pub(super) fn next(&mut self) -> Option<(Event, Option<AckId>)> {
        let queued = self.queue.pop_front()?;
        let next = self.unacked.push(queued);
        self.invariants();
        Some(next)
    }

    /// Frames that are queued or with the application.
    pub(super) fn unacked_frames(&self) -> impl Iterator<Item = ReceivedFrame> + '_ {
        self.queue.iter().map(|queued| queued.frame).chain(self.unacked.frames())
    }

    /// Drops all events and appends their frames to `acked_frames`.
    pub(super) fn clear(&mut self, acked_frames: &mut Vec<ReceivedFrame>) {
        acked_frames.extend(self.queue.drain(..).map(|queued| queued.frame));
        self.unacked.clear(acked_frames);
    }

    /// The partition for an event. The number that a member of a group gets also has the lane.
    const fn shown(&self, partition: PartitionId) -> PartitionId {
        if self.group.is_some() { partition.split_lane().0 } else { partition }
    }

    fn received_in(&self, partition: PartitionId) -> Option<Position> {
        self.received.as_ref()?.position_in(partition)
    }

    /// The position against which a frame that ends at `to` is checked. A frame of a group is never a
    /// duplicate.
    fn cursor_to_check(&self, partition: PartitionId, to: Position) -> Option<Position> {
        self.received_in(partition).filter(|cursor| self.group.is_none() || *cursor < to)
    }

    /// Advances `received`, and queues the event unless muted.
    fn receive(&mut self, event: Event, frame: ReceivedFrame, partition: PartitionId, to: Position) -> bool {
        let advance = CursorUpdate::Advance(partition, to);
        if self.received_in(partition) < Some(to) {
            advance.clone().apply(&mut self.received);
        }
        let cursor_update = if self.group.is_some() { CursorUpdate::Keep } else { advance };
        if !self.is_muted {
            self.push(event, frame, cursor_update);
        }
        self.invariants();
        !self.is_muted
    }

    fn push(&mut self, event: Event, frame: ReceivedFrame, cursor_update: CursorUpdate) {
        assert!(!self.is_muted);
        self.queue.push_back(QueuedEvent { event, frame, cursor_update });
    }

    pub(super) fn invariants(&self) {
        self.unacked.invariants();
        debug_assert!(!self.is_muted || self.queue.is_empty());
        debug_assert!(match (self.unacked.returned(), &self.received) {
            (Some(returned), Some(received)) => returned.is_within(received),
            (Some(_), None) => false,
            (None, _) => true,
        });
    }
}
