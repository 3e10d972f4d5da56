//! All subscriptions of a client: requests to send, channels of the current connection, acknowledged frames.

use super::outputs::{NextEvent, Notice};
use super::queued_event::{FrameId, ReceivedFrame};
use super::replay::Replay;
use super::selector::Selector;
use super::subscription::Subscription;
use crate::cursor::{Cursor, Start};
use crate::error::{RefusalError, SubscribeError};
use crate::event::Event;
use crate::group::{Group, check_group_name};
use crate::ids::{AckId, PartitionId};
use crate::status::{ClientStats, SubscriptionState};
use multibeam_wire::limits::PARTITIONS_MAX;
use multibeam_wire::{
    ChannelId, CloseCode, Delivery, Gap, Generation, Offset, Part, Parts, Position, Progress, Seq,
    Subscribed, SubscriptionId,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Maximum number of subscriptions of a client. Limits what a reconnect has to send.
const SUBSCRIPTIONS_MAX: usize = 65_536;

#[derive(Debug)]
pub(super) struct Subscriptions {
    last_id: u32,
    subscriptions: BTreeMap<SubscriptionId, Subscription>,
    /// Channels of the current connection.
    channels: BTreeMap<ChannelId, (SubscriptionId, PartitionId)>,
    /// The parts that PARTS frames have brought for the next SUBSCRIBED.
    earlier_parts: Vec<Part>,
    to_subscribe: BTreeSet<SubscriptionId>,
    to_unsubscribe: BTreeSet<SubscriptionId>,
    /// Number of the current or last connection.
    connection: u64,
    /// Newest generation in a WELCOME: the epoch of the metadata of its node.
    newest_epoch: Generation,
    /// Unacknowledged bytes received on earlier connections.
    carried_bytes: u64,
    /// Frames acked by the application since the last [`Self::drain_acked_frames`].
    acked_frames: Vec<ReceivedFrame>,
    closed: bool,
    /// Counts the calls that may have changed the [state](Self::state) of a subscription.
    state_changes: u64,
}

impl Subscriptions {
    /// Contains only the system subscription, muted.
    pub(super) fn new() -> Self {
        let mut system = Subscription::new(Selector::System, Start::New);
        system.is_muted = true;
        Self {
            last_id: 0,
            subscriptions: BTreeMap::from([(SubscriptionId::SYSTEM, system)]),
            channels: BTreeMap::new(),
            earlier_parts: Vec::new(),
            to_subscribe: BTreeSet::new(),
            to_unsubscribe: BTreeSet::new(),
            connection: 0,
            newest_epoch: Generation(0),
            carried_bytes: 0,
            acked_frames: Vec::new(),
            closed: false,
            state_changes: 0,
        }
    }

    pub(super) fn add(&mut self, selector: Selector, start: Start) -> Result<SubscriptionId, SubscribeError> {
        if self.closed {
            return Err(SubscribeError::Closed);
        }
        if !selector.accepts(&start) {
            return Err(SubscribeError::CursorMismatch);
        }
        if self.subscriptions.len() > SUBSCRIPTIONS_MAX {
            return Err(SubscribeError::TooManySubscriptions);
        }
        let number =
            self.last_id.checked_add(1).filter(|&number| SubscriptionId(number) != SubscriptionId::SYSTEM);
        self.last_id = number.ok_or(SubscribeError::TooManySubscriptions)?;
        let id = SubscriptionId(self.last_id);
        self.subscriptions.insert(id, Subscription::new(selector, start));
        self.to_subscribe.insert(id);
        self.invariants();
        Ok(id)
    }

    /// Adds a member of a consumer group.
    pub(super) fn add_member(
        &mut self,
        selector: Selector,
        group: Group,
    ) -> Result<SubscriptionId, SubscribeError> {
        check_group_name(&group.name)?;
        let id = self.add(selector, Start::First)?;
        if let Some(member) = self.subscriptions.get_mut(&id) {
            member.group = Some(group);
        }
        Ok(id)
    }

    /// Adds a subscription that begins with the newest `count` messages of each partition, up to `bound` or
    /// else to the head.
    pub(super) fn add_recent(
        &mut self,
        selector: Selector,
        count: u32,
        bound: Option<&Cursor>,
    ) -> Result<SubscriptionId, SubscribeError> {
        let beginning = bound.and_then(|bound| {
            let positions = bound
                .positions()
                .map(|(partition, position)| (partition, Position { offset: Offset(0), ..position }));
            Cursor::of_positions(bound.position().is_some(), positions)
        });
        let id = self.add(selector, beginning.map_or(Start::First, Start::After))?;
        if let Some(added) = self.subscriptions.get_mut(&id) {
            added.replay = Some(Replay::recent(count, bound));
        }
        Ok(id)
    }

    pub(super) fn disable_presence(&mut self, id: SubscriptionId) {
        if let Some(subscription) = self.subscriptions.get_mut(&id) {
            subscription.has_presence = false;
        }
    }

    /// Queues system messages from now on.
    pub(super) fn add_system(&mut self) -> Result<SubscriptionId, SubscribeError> {
        if self.closed {
            return Err(SubscribeError::Closed);
        }
        let id = SubscriptionId::SYSTEM;
        let system = self.subscriptions.get_mut(&id).filter(|system| system.is_muted);
        let system = system.ok_or(SubscribeError::SystemSubscribed)?;
        system.is_muted = false;
        system.unacked.reset(system.received().cloned().as_ref());
        self.invariants();
        Ok(id)
    }

    /// The position after which HELLO resumes the system messages.
    pub(super) fn system_after(&self) -> Option<Position> {
        self.subscriptions.get(&SubscriptionId::SYSTEM)?.received()?.position()
    }

    /// Removes a subscription. Its events are dropped and their frames acked; for a group only after the
    /// UNSUBSCRIBE, because the node would take the acknowledgement as progress.
    pub(super) fn remove(&mut self, id: SubscriptionId) {
        self.state_changes += 1;
        if id == SubscriptionId::SYSTEM {
            let Some(system) = self.subscriptions.get_mut(&id) else { return };
            system.clear(&mut self.acked_frames);
            system.is_muted = true;
            system.unacked.set_manual_acks(false);
            return self.invariants();
        }
        let Some(subscription) = self.subscriptions.get_mut(&id) else { return };
        self.to_subscribe.remove(&id);
        if subscription.requested.is_some() && !subscription.ended {
            self.to_unsubscribe.insert(id);
            subscription.is_leaving = subscription.group.is_some();
        }
        if !subscription.is_leaving {
            self.discard(id);
        }
        self.invariants();
    }

    fn discard(&mut self, id: SubscriptionId) {
        let Some(mut subscription) = self.subscriptions.remove(&id) else { return };
        for channel in &subscription.channels {
            self.channels.remove(channel);
        }
        subscription.clear(&mut self.acked_frames);
    }

    /// The connection is ending. Drops the events of groups without an acknowledgement: the group gets them
    /// again.
    pub(super) fn drop_group_events(&mut self) {
        let is_member = |it: &&mut Subscription| it.is_leaving || it.group.is_some() && !it.ended;
        for member in self.subscriptions.values_mut().filter(is_member) {
            member.clear(&mut Vec::new());
        }
    }

    /// Acks the events that groups have returned, unless they need a manual ack.
    pub(super) fn auto_ack_groups(&mut self) {
        for member in self.subscriptions.values_mut().filter(|it| it.group.is_some() && !it.is_leaving) {
            member.unacked.auto_ack(&mut self.acked_frames);
        }
    }

    pub(super) fn is_group_channel(&self, channel: ChannelId) -> bool {
        let subscription = self.channels.get(&channel).and_then(|(id, _)| self.subscriptions.get(id));
        subscription.is_some_and(|subscription| subscription.group.is_some())
    }

    /// Ends a subscription without an error. Its queued events can still be read.
    pub(super) fn end(&mut self, id: SubscriptionId, notices: &mut VecDeque<Notice>) {
        let Some(subscription) = self.subscriptions.get_mut(&id).filter(|it| !it.ended) else { return };
        subscription.ended = true;
        self.state_changes += 1;
        self.to_subscribe.remove(&id);
        if subscription.requested.is_some() {
            self.to_unsubscribe.insert(id);
        }
        notices.push_back(Notice::Readable(id));
        self.invariants();
    }

    /// Whether the subscription exists and has not ended.
    pub(super) fn is_active(&self, id: SubscriptionId) -> bool {
        self.subscriptions.get(&id).is_some_and(|it| !it.ended && !it.is_leaving)
    }

    /// The state of a subscription, provided that the connection works.
    pub(super) fn state(&self, id: SubscriptionId) -> SubscriptionState {
        match self.subscriptions.get(&id) {
            Some(it) if it.state == SubscriptionState::Failed => it.state,
            Some(it) if self.is_active(id) && !it.is_muted && !self.closed => it.state,
            Some(_) | None => SubscriptionState::Closed,
        }
    }

    pub(super) const fn state_changes(&self) -> u64 {
        self.state_changes
    }

    /// Resets the state of the previous connection; all subscriptions have to be requested again.
    pub(super) fn handle_connected(&mut self, connection: u64) {
        assert!(self.connection < connection);
        assert!(self.acked_frames.is_empty());
        self.connection = connection;
        self.state_changes += 1;
        self.to_unsubscribe.clear();
        self.channels.clear();
        self.earlier_parts.clear();
        self.subscriptions.retain(|_, subscription| !subscription.is_leaving);
        self.drop_group_events();
        self.carried_bytes = self.held_bytes();
        for (&id, subscription) in &mut self.subscriptions {
            subscription.handle_interrupted();
            subscription.channels.clear();
            if !subscription.ended && !subscription.is_held && id != SubscriptionId::SYSTEM {
                self.to_subscribe.insert(id);
            }
        }
        self.invariants();
    }

    /// Unacknowledged bytes received on any connection.
    pub(super) fn held_bytes(&self) -> u64 {
        let frames = self.subscriptions.values().flat_map(Subscription::unacked_frames);
        frames.map(|frame| u64::from(frame.credit)).sum()
    }

    /// Unacknowledged bytes received on earlier connections.
    pub(super) const fn carried_bytes(&self) -> u64 {
        self.carried_bytes
    }

    pub(super) fn next_unsubscribe(&self) -> Option<SubscriptionId> {
        self.to_unsubscribe.first().copied()
    }

    pub(super) fn unsubscribe_sent(&mut self, id: SubscriptionId) {
        self.to_unsubscribe.remove(&id);
        if self.subscriptions.get(&id).is_some_and(|subscription| subscription.is_leaving) {
            self.discard(id);
        }
    }

    pub(super) fn next_subscribe(&self) -> Option<(SubscriptionId, &Subscription)> {
        let id = *self.to_subscribe.first()?;
        Some((id, self.subscriptions.get(&id)?))
    }

    pub(super) fn subscribe_sent(&mut self, id: SubscriptionId, seq: Seq) {
        self.to_subscribe.remove(&id);
        if let Some(subscription) = self.subscriptions.get_mut(&id) {
            subscription.requested = Some(seq);
        }
    }

    /// The subscription requested by the SUBSCRIBE frame `seq` of the current connection.
    pub(super) fn requested_by(&self, seq: Seq) -> Option<SubscriptionId> {
        let mut subscriptions = self.subscriptions.iter();
        subscriptions.find(|(_, subscription)| subscription.requested == Some(seq)).map(|(&id, _)| id)
    }

    /// Keeps parts for the next SUBSCRIBED.
    ///
    /// # Errors
    /// [`CloseCode::BadPayload`] if there are more than a cluster can have.
    pub(super) fn handle_parts(&mut self, parts: &Parts<'_>) -> Result<(), CloseCode> {
        self.earlier_parts.extend(parts.iter());
        if self.earlier_parts.len() > PARTITIONS_MAX { Err(CloseCode::BadPayload) } else { Ok(()) }
    }

    /// Processes SUBSCRIBED: its channels replace earlier ones of the subscription. `epoch` is that of the
    /// node.
    ///
    /// # Errors
    /// [`CloseCode::BadPayload`] if a channel or partition is repeated, or the number of parts is
    /// wrong. The connection must then be closed.
    pub(super) fn handle_subscribed(
        &mut self,
        subscribed: &Subscribed<'_>,
        epoch: Generation,
        has_ranges: bool,
        notices: &mut VecDeque<Notice>,
    ) -> Result<(), CloseCode> {
        // A node that is cut off may not know all partitions.
        let is_complete = epoch >= self.newest_epoch;
        self.newest_epoch = self.newest_epoch.max(epoch);
        self.handle_parts(&subscribed.parts)?;
        let mut all = std::mem::take(&mut self.earlier_parts);
        let parts = || all.iter();
        let channels: BTreeSet<_> = parts().map(|part| part.channel).collect();
        let partitions: BTreeSet<_> = parts().map(|part| part.partition).collect();
        let count = parts().count();
        if channels.len() < count || partitions.len() < count {
            return Err(CloseCode::BadPayload);
        }
        for channel in &channels {
            let other = self.channels.remove(channel);
            if let Some(other) = other.and_then(|(other, _)| self.subscriptions.get_mut(&other)) {
                other.channels.remove(channel);
            }
        }
        let id = subscribed.subscription;
        let subscription = self.subscriptions.get_mut(&id).filter(|it| !it.ended);
        let Some(subscription) = subscription else { return Ok(()) };
        if subscription.group.is_none()
            && (count == 0 || count > 1 && subscription.selector.has_one_partition())
        {
            return Err(CloseCode::BadPayload);
        }
        for old in std::mem::replace(&mut subscription.channels, channels) {
            self.channels.remove(&old);
        }
        self.channels.extend(parts().map(|part| (part.channel, (id, PartitionId(part.partition)))));
        subscription.has_retried = false;
        self.state_changes += 1;
        if !has_ranges {
            all.iter_mut().for_each(|part| subscription.limit_page(part));
        }
        if subscription.handle_subscribed(&all, is_complete) {
            notices.push_back(Notice::Readable(id));
        }
        self.invariants();
        Ok(())
    }

    /// Checks a message and queues it. Returns false if it was dropped, so that its frame can be acked at
    /// once.
    ///
    /// # Errors
    /// [`CloseCode::BadPayload`] if the topic does not belong to the subscription, or that has not begun.
    pub(super) fn handle_delivery(
        &mut self,
        delivery: &Delivery<'_>,
        frame: ReceivedFrame,
        stats: &mut ClientStats,
        notices: &mut VecDeque<Notice>,
    ) -> Result<bool, CloseCode> {
        let Some((id, partition, subscription)) = self.on_channel(delivery.channel) else { return Ok(false) };
        subscription.received().ok_or(CloseCode::BadPayload)?;
        let topic = subscription.selector.topic_of(delivery).ok_or(CloseCode::BadPayload)?;
        let queued = subscription.handle_delivery(delivery, topic, partition, frame, stats);
        if queued {
            notices.push_back(Notice::Readable(id));
        }
        Ok(queued)
    }

    /// Queues a gap reported by the node. Returns false if it was dropped, so that its frame can be acked at
    /// once.
    ///
    /// # Errors
    /// [`CloseCode::BadPayload`] if the subscription has not begun in any partition.
    pub(super) fn handle_gap(
        &mut self,
        gap: &Gap,
        frame: ReceivedFrame,
        stats: &mut ClientStats,
        notices: &mut VecDeque<Notice>,
    ) -> Result<bool, CloseCode> {
        let Some((id, partition, subscription)) = self.on_channel(gap.channel) else { return Ok(false) };
        subscription.received().ok_or(CloseCode::BadPayload)?;
        let queued = subscription.handle_gap(gap, partition, frame, stats);
        if queued {
            notices.push_back(Notice::Readable(id));
        }
        Ok(queued)
    }

    /// Processes PROGRESS.
    ///
    /// # Errors
    /// [`CloseCode::BadPayload`] if the subscription has not begun in any partition.
    pub(super) fn handle_progress(
        &mut self,
        progress: &Progress,
        notices: &mut VecDeque<Notice>,
    ) -> Result<(), CloseCode> {
        let Some((id, partition, subscription)) = self.on_channel(progress.channel) else { return Ok(()) };
        subscription.received().ok_or(CloseCode::BadPayload)?;
        if subscription.handle_progress(partition, progress.to) {
            notices.push_back(Notice::Readable(id));
        }
        Ok(())
    }

    /// Does not request a subscription until it is [released](Self::release).
    pub(super) fn hold(&mut self, id: SubscriptionId) {
        if let Some(subscription) = self.subscriptions.get_mut(&id) {
            subscription.is_held = true;
        }
        self.to_subscribe.remove(&id);
    }

    pub(super) fn release(&mut self, id: SubscriptionId) {
        let was_held = self.subscriptions.get_mut(&id).is_some_and(|it| std::mem::take(&mut it.is_held));
        if was_held && self.is_active(id) {
            self.to_subscribe.insert(id);
        }
    }

    /// Whether a subscription may be requested once more after a refusal. Returns true once until it begins.
    pub(super) fn take_retry(&mut self, id: SubscriptionId) -> bool {
        self.is_active(id)
            && self.subscriptions.get_mut(&id).is_some_and(|it| !std::mem::replace(&mut it.has_retried, true))
    }

    /// Sends UNSUBSCRIBE for a subscription that has ended, even if it was not requested.
    pub(super) fn unsubscribe(&mut self, id: SubscriptionId) {
        self.to_unsubscribe.insert(id);
    }

    /// The node no longer has a subscription, which is held from now on. A group gets the events of its
    /// member again.
    pub(super) fn handle_ended_by_node(&mut self, id: SubscriptionId) {
        let Some(subscription) = self.subscriptions.get_mut(&id) else { return };
        subscription.handle_interrupted();
        self.state_changes += 1;
        for channel in std::mem::take(&mut subscription.channels) {
            self.channels.remove(&channel);
        }
        if subscription.group.is_some() && !subscription.ended {
            subscription.clear(&mut self.acked_frames);
        }
        self.hold(id);
    }

    /// Ends a subscription with an error, which is its last event.
    pub(super) fn fail(&mut self, id: SubscriptionId, error: RefusalError, notices: &mut VecDeque<Notice>) {
        let subscription = self.subscriptions.get_mut(&id).filter(|it| !it.ended);
        let Some(subscription) = subscription else { return };
        subscription.end(Event::Ended(error));
        subscription.state = SubscriptionState::Failed;
        self.state_changes += 1;
        self.to_subscribe.remove(&id);
        self.to_unsubscribe.extend(subscription.requested.map(|_| id));
        notices.push_back(Notice::Readable(id));
    }

    /// Acks the events returned before, unless they need a manual ack, and returns the next one.
    pub(super) fn next(&mut self, id: SubscriptionId, stats: &mut ClientStats) -> NextEvent {
        let closed = self.closed;
        let subscription = self.subscriptions.get_mut(&id).filter(|it| !it.is_leaving);
        let Some(subscription) = subscription else { return NextEvent::End };
        subscription.unacked.auto_ack(&mut self.acked_frames);
        if let Some((message, ack_id)) = subscription.unacked.next_redelivery() {
            stats.redeliveries += 1;
            return NextEvent::Event(Event::Message(message), Some(ack_id));
        }
        loop {
            match subscription.next() {
                Some((Event::Progress { .. }, _)) if !subscription.reports_progress => {
                    subscription.unacked.auto_ack(&mut self.acked_frames)
                }
                Some((event, ack_id)) => return NextEvent::Event(event, ack_id),
                None if subscription.ended || closed => return NextEvent::End,
                None => return NextEvent::Wait,
            }
        }
    }

    /// Acks the events returned before, unless they need a manual ack.
    pub(super) fn auto_ack(&mut self, id: SubscriptionId) {
        if let Some(subscription) = self.subscriptions.get_mut(&id) {
            subscription.unacked.auto_ack(&mut self.acked_frames);
        }
    }

    pub(super) fn is_member(&self, id: SubscriptionId) -> bool {
        self.subscriptions.get(&id).is_some_and(|subscription| subscription.group.is_some())
    }

    pub(super) fn set_manual_acks(&mut self, id: SubscriptionId) {
        if let Some(subscription) = self.subscriptions.get_mut(&id) {
            subscription.unacked.set_manual_acks(true);
        }
    }

    pub(super) fn report_progress(&mut self, id: SubscriptionId) {
        if let Some(subscription) = self.subscriptions.get_mut(&id) {
            subscription.reports_progress = true;
        }
    }

    pub(super) fn ack(&mut self, id: SubscriptionId, ack_id: AckId) {
        if let Some(subscription) = self.subscriptions.get_mut(&id) {
            subscription.unacked.ack(ack_id, &mut self.acked_frames);
        }
    }

    pub(super) fn nack(&mut self, id: SubscriptionId, ack_id: AckId, notices: &mut VecDeque<Notice>) {
        if self.subscriptions.get_mut(&id).is_some_and(|subscription| subscription.unacked.nack(ack_id)) {
            notices.push_back(Notice::Readable(id));
        }
    }

    /// The cursor after the last event returned to the application.
    pub(super) fn returned_cursor(&self, id: SubscriptionId) -> Option<&Cursor> {
        self.subscriptions.get(&id)?.unacked.returned()
    }

    pub(super) fn acked_cursor(&self, id: SubscriptionId) -> Option<&Cursor> {
        self.subscriptions.get(&id)?.unacked.acked()
    }

    /// Calls `each` once for every frame acked by the application.
    pub(super) fn drain_acked_frames(&mut self, mut each: impl FnMut(FrameId)) {
        for frame in self.acked_frames.drain(..) {
            let Some(id) = frame.id else { continue };
            if id.connection != self.connection {
                assert!(self.carried_bytes >= u64::from(frame.credit));
                self.carried_bytes -= u64::from(frame.credit);
            }
            each(id);
        }
    }

    /// Ends all subscriptions. Queued events can still be read, except those of groups.
    pub(super) fn close(&mut self, notices: &mut VecDeque<Notice>) {
        self.closed = true;
        self.state_changes += 1;
        self.drop_group_events();
        self.to_subscribe.clear();
        self.to_unsubscribe.clear();
        notices.extend(self.subscriptions.keys().map(|&id| Notice::Readable(id)));
    }

    /// The subscription and partition of a channel, unless the subscription has ended.
    fn on_channel(&mut self, channel: ChannelId) -> Option<(SubscriptionId, PartitionId, &mut Subscription)> {
        let (id, partition) = *self.channels.get(&channel)?;
        let subscription = self.subscriptions.get_mut(&id).filter(|it| !it.ended)?;
        Some((id, partition, subscription))
    }

    /// For calls that add or remove subscriptions or channels. A subscription checks itself when its cursors
    /// move.
    fn invariants(&self) {
        debug_assert!(self.to_subscribe.iter().all(|id| self.subscriptions.contains_key(id)));
        debug_assert!(self.to_unsubscribe.iter().all(|id| !self.is_active(*id)));
        debug_assert!(self.channels.iter().all(|(channel, (id, _))| {
            self.subscriptions.get(id).is_some_and(|subscription| subscription.channels.contains(channel))
        }));
        if cfg!(debug_assertions) {
            self.subscriptions.values().for_each(Subscription::invariants);
        }
    }
}
