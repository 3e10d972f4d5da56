//! SUBSCRIBE and UNSUBSCRIBE, and the subscriptions of a session that is resumed.
//!
//! An MQTT subscription is one native subscription, or two if its filter ends with `/#`. A shared subscription is a member of an unordered
//! consumer group. SUBACK is sent once the start is fixed in all partitions, and is saved if the session is persistent.

use super::connection::{Connection, Setup, SetupStep, Wait};
use super::replies::Content;
use super::session::{Cursor, GAP_FILTER, Place, Subscription, WEIGHT_MAX, is_parent, number_of, weight_of};
use super::shared::member_kind;
use super::{Mqtt, counters, reasons};
use crate::broker::base::work;
use crate::broker::interface::Halted;
use crate::broker::services::groups::GROUPS_PER_CLIENT_MAX;
use crate::broker::subscription::partitions_of;
use crate::ids::ConnectionId;
use crate::time::Time;
use multibeam_wire::limits::TOPIC_BYTES_MAX;
use multibeam_wire::mqtt::{Filters, Options, Packet, Properties, Property, Qos, Version, names, reason};
use multibeam_wire::{
    CloseCode, Cursors, ErrorCode, Offset, Position, Replay, Start, Subscribe, SubscriptionId,
};
use std::time::Duration;

/// Interval at which a subscription that is owed its retained messages is checked.
const REPLAY_EACH: Duration = Duration::from_millis(50);

/// Begins with the retained messages, or goes on from the cursors that come with it.
const VALUES: Start<'static> = Start::Replay(Replay::Values, Cursors::new(&[]));

/// No topics exist below this, only [counters](super::counters). Tools subscribe to it as a matter of course, so that is always granted.
const SYS_PREFIX: &str = "$SYS.";

fn is_shared(filter: &str) -> bool {
    names::split_shared(filter).0.is_some()
}

impl Mqtt<'_> {
    fn subscription(&mut self, id: ConnectionId, index: usize) -> &mut Subscription {
        &mut self.connection(id).session.subscriptions[index]
    }

    /// The native subscriptions for a subscription. The parent level of a `#` is left out if the client has no right to it, because the
    /// right `a.>` is meant to allow `a/#`.
    pub(super) fn sources(&mut self, id: ConnectionId, index: usize) -> Vec<(SubscriptionId, String)> {
        let mut sources = self.subscription(id, index).sources();
        sources.retain(|(source, text)| {
            let is_dispensable = is_parent(*source)
                && (text.starts_with('$') || !self.broker.may_subscribe(id, *source, text));
            !is_dispensable && !text.starts_with(SYS_PREFIX)
        });
        sources
    }

    fn subscribe(
        &mut self,
        id: ConnectionId,
        index: usize,
        subscribe: &Subscribe<'_>,
        cursors: &[multibeam_wire::Cursor],
    ) {
        self.broker.turn().work += work::FRAME;
        let request = self.broker.subscribe_as(id, subscribe, cursors, member_kind(subscribe.subscription));
        self.subscription(id, index).requests[usize::from(is_parent(subscribe.subscription))] = Some(request);
    }

    pub(super) fn unsubscribe(&mut self, id: ConnectionId, number: u32) {
        for source in [2 * number, 2 * number + 1].map(SubscriptionId) {
            self.broker.turn().work += work::of_subscribers(self.client(id).cursor_slots());
            if self.broker.has_subscription(id, source) {
                self.broker.unsubscribe(id, source);
            }
        }
    }

    fn remove_subscription(&mut self, id: ConnectionId, index: usize) {
        let removed = self.connection(id).session.remove(index);
        let number = removed.number;
        // A subscription that is refused while its session is restored has not claimed its holds yet.
        if !self.connection(id).is_acknowledged {
            self.delete_holds(id, &[removed]);
        }
        self.release_groups(id, number, 0);
        self.unsubscribe(id, number);
    }

    /// Sets the options of a subscription, and returns the QoS that is granted.
    fn configure(&mut self, id: ConnectionId, index: usize, mut options: Options) -> Result<Qos, ErrorCode> {
        let sources = self.sources(id, index);
        let connection = &mut self.state.connections[id.slot];
        let session = &mut connection.session;
        let is_persistent = connection.ownership.is_persistent();
        let subscription = &session.subscriptions[index];
        if counters::is_for_counters(&subscription.filter) {
            connection.extras.get_or_insert_default().counters_at = Some(self.broker.turn().now);
        }
        let is_shared = is_shared(&subscription.filter);
        if is_shared || subscription.filter == GAP_FILTER {
            options = options.limited_to(Qos::AtLeastOnce);
        }
        // A session that ends with this connection still needs the cursors that it was resumed with.
        let is_tracked = (is_persistent || !subscription.cursors.is_empty())
            && !is_shared
            && options.qos() > Qos::AtMostOnce;
        let mut cursors = 0;
        for (_, text) in &sources {
            cursors += partitions_of(&self.broker.turn().config.classes, text)?.len();
        }
        let weight = weight_of(&subscription.filter, if is_tracked { cursors } else { 0 });
        if is_persistent && session.weight() - subscription.weight as usize + weight > WEIGHT_MAX {
            return Err(ErrorCode::SubscriptionsMax);
        }
        session.configure(index, options, weight);
        let subscription = &mut session.subscriptions[index];
        subscription.is_tracked = is_tracked;
        if !is_tracked {
            subscription.cursors = Box::default();
        }
        Ok(options.qos())
    }

    pub(super) fn handle_subscribe(
        &mut self,
        id: ConnectionId,
        packet_id: u16,
        properties: Properties<'_>,
        filters: Filters<'_>,
        now: Time,
    ) -> Result<(), Halted> {
        self.broker.check_expiry(id, now)?;
        self.broker.check_dismissal(id)?;
        if self.connection(id).setup.is_none() {
            // A retained message that the client has just published must be found.
            self.wait(id, Wait::Requests)?;
            self.connection(id).setup = Some(Setup::new(SetupStep::Adding, now));
        }
        if self.connection(id).setup().step == SetupStep::Adding {
            let identifier = properties.number(Property::SubscriptionId).unwrap_or(0);
            let done = self.connection(id).setup().reasons.len();
            for (index, (filter, options)) in filters.iter().skip(done).enumerate() {
                self.broker.check_share(id, index > 0)?;
                let options =
                    if self.connection(id).terms.is_bridge { options.for_bridge() } else { options };
                self.add_filter(id, filter, options, identifier, now)?;
            }
            self.wait(id, Wait::Starts)?;
            self.restart_groups(id)?;
        }
        if self.connection(id).setup().step == SetupStep::RestartingGroups {
            self.wait(id, Wait::News)?;
            self.hold_groups(id, |subscription| subscription.is_starting)?;
        }
        if self.connection(id).setup().step == SetupStep::HoldingGroups {
            self.wait(id, Wait::News)?;
            self.complete_groups(id)?;
        }
        if self.connection(id).setup().step == SetupStep::CompletingGroups {
            self.wait(id, Wait::News)?;
            self.join_groups(id);
        }
        self.wait(id, Wait::Requests)?;
        self.track_cursors(id, None, now);
        let mut has_progress = false;
        for index in 0..self.connection(id).session.subscriptions.len() {
            if self.subscription(id, index).is_starting {
                self.broker.check_share(id, std::mem::replace(&mut has_progress, true))?;
                self.subscription(id, index).is_starting = false;
                self.find_overlaps(id, index, now);
            }
        }
        let connection = self.connection(id);
        let reasons: Vec<u8> = connection.setup().reasons.iter().map(|(reason, _)| *reason).collect();
        let has_changed = reasons.iter().any(|reason| *reason < reason::UNSPECIFIED_ERROR);
        self.reply(id, &Packet::SubAck { id: packet_id, reasons: &reasons }, has_changed);
        Ok(())
    }

    /// Notes the older subscriptions that overlap with one that has begun. A client of MQTT 5.0 tells its copies apart by itself.
    fn find_overlaps(&mut self, id: ConnectionId, index: usize, now: Time) {
        let Connection { session, terms, .. } = &mut *self.state.connections[id.slot];
        if terms.version == Version::V3 {
            self.broker.turn().work += work::of_subscribers(2 * index);
            session.overlaps.add(&session.subscriptions[..index], &session.subscriptions[index], now);
        }
    }

    /// Ends the setup with a SUBACK or UNSUBACK, which waits until the session is saved.
    fn reply(&mut self, id: ConnectionId, reply: &Packet<'_>, has_changed: bool) {
        let connection = self.connection(id);
        let mut packet = Vec::new();
        reply.encode(connection.terms.version, &mut packet);
        let content =
            Content::Encoded { packet: packet.into(), is_barrier: matches!(reply, Packet::SubAck { .. }) };
        let version = if has_changed {
            connection.ownership.require_save()
        } else {
            connection.ownership.require_first_save()
        };
        connection.replies.push(content, None, version);
        connection.setup = None;
        connection.blocked_to = None;
    }

    fn find(&mut self, id: ConnectionId, filter: &str) -> Option<usize> {
        let subscriptions = &self.state.connections[id.slot].session.subscriptions;
        self.broker.turn().work += work::FRAME + work::of_subscribers(subscriptions.len());
        subscriptions.iter().position(|subscription| subscription.filter == filter)
    }

    /// Adds a subscription or replaces the options of one, and notes the reason for SUBACK.
    fn add_filter(
        &mut self,
        id: ConnectionId,
        filter: &str,
        options: Options,
        identifier: u32,
        now: Time,
    ) -> Result<(), Halted> {
        let known = self.find(id, filter);
        let subscriptions_max = self.broker.turn().config.subscriptions_max;
        let session = &mut self.connection(id).session;
        let index = match known {
            Some(index) => Ok(index),
            None if filter.len() > 4 * TOPIC_BYTES_MAX => Err(ErrorCode::FilterInvalid),
            None if session.subscriptions.len() >= subscriptions_max => Err(ErrorCode::SubscriptionsMax),
            None if is_shared(filter)
                && session.subscriptions.iter().filter(|it| is_shared(&it.filter)).count()
                    >= GROUPS_PER_CLIENT_MAX =>
            {
                Err(ErrorCode::GroupsMax)
            }
            None => session.add(filter).ok_or(ErrorCode::SubscriptionsMax),
        };
        let (index, qos) = match index.and_then(|index| Ok((index, self.configure(id, index, options)?))) {
            Ok(granted) => granted,
            Err(code) => {
                if known.is_none()
                    && let Ok(index) = index
                {
                    self.remove_subscription(id, index);
                }
                let connection = self.connection(id);
                let reason = reasons::of_subscription(code, connection.terms.version);
                connection.setup().reasons.push((reason, None));
                self.broker.report_refusal(id, code);
                return Ok(());
            }
        };
        let subscription = self.subscription(id, index);
        let wants_retained = options.wants_retained(known.is_none()) && subscription.group().is_none();
        subscription.identifier = identifier;
        subscription.owes_retained |= wants_retained && !subscription.is_starting;
        let number = subscription.number;
        let owes_retained = subscription.owes_retained;
        let connection = self.connection(id);
        connection.setup().reasons.push((qos as u8, Some(number)));
        if owes_retained {
            connection.replay_by(now);
        }
        for (source, text) in self.sources(id, index).iter().filter(|_| known.is_none()) {
            let start = if wants_retained { VALUES } else { Start::New };
            self.subscribe(id, index, &Subscribe { subscription: *source, topic: text, start }, &[]);
        }
        if self.client(id).accepts_input() { Ok(()) } else { Err(Halted) }
    }

    /// A native subscription was refused, or has lost its right.
    pub(super) fn handle_lost_subscription(
        &mut self,
        id: ConnectionId,
        source: SubscriptionId,
        code: ErrorCode,
    ) {
        let connection = self.connection(id);
        let Some(index) = connection.session.index_of(number_of(source)) else { return };
        let is_restoring = !connection.is_acknowledged;
        // Other subscriptions may have waited for this one.
        connection.blocked_to = None;
        let subscription = &mut connection.session.subscriptions[index];
        if is_parent(source) && reasons::is_lack_of_rights(code) {
            connection.session.in_flight.give_up(|packet| packet.place.source == source.0);
        } else if subscription.is_starting && !reasons::is_temporary(code) {
            let number = Some(subscription.number);
            let refused = reasons::of_subscription(code, connection.terms.version);
            let reasons = connection.setup().reasons.iter_mut();
            reasons.filter(|(_, of)| *of == number).for_each(|(reason, _)| *reason = refused);
            self.remove_subscription(id, index);
            self.broker.report_refusal(id, code);
        } else if reasons::is_lack_of_rights(code) {
            // MQTT can't end a single subscription. A client that subscribes again after its reconnect gets the refusal.
            self.remove_subscription(id, index);
            self.broker.report_refusal(id, code);
            if !is_restoring {
                self.broker.close(id, CloseCode::RightsReduced);
            }
        } else {
            if code == ErrorCode::CursorAhead {
                // The next connection resumes from the very beginning, and so gets a gap.
                subscription
                    .cursors
                    .iter_mut()
                    .for_each(|cursor| *cursor = Cursor { place: cursor.place, ..Cursor::default() });
                connection.session.in_flight.give_up(|packet| packet.place.source / 2 == number_of(source));
                connection.ownership.note_use();
            }
            self.fail_request(id, "a subscription", code);
        }
    }

    pub(super) fn handle_unsubscribe(
        &mut self,
        id: ConnectionId,
        packet_id: u16,
        filters: Filters<'_>,
        now: Time,
    ) -> Result<(), Halted> {
        if self.connection(id).setup.is_none() {
            self.connection(id).setup = Some(Setup::new(SetupStep::Adding, now));
        }
        let done = self.connection(id).setup().reasons.len();
        for (index, (filter, _)) in filters.iter().skip(done).enumerate() {
            self.broker.check_share(id, index > 0)?;
            let known = self.find(id, filter);
            if let Some(index) = known {
                self.remove_subscription(id, index);
            }
            let reason = if known.is_some() { reason::SUCCESS } else { reason::NO_SUBSCRIPTION_EXISTED };
            self.connection(id).setup().reasons.push((reason, None));
        }
        let reasons: Vec<u8> =
            self.connection(id).setup().reasons.iter().map(|(reason, _)| *reason).collect();
        self.reply(
            id,
            &Packet::UnsubAck { id: packet_id, reasons: &reasons },
            reasons.contains(&reason::SUCCESS),
        );
        Ok(())
    }

    /// Subscribes again for each subscription of a resumed session. Their rights are checked anew.
    pub(super) fn restore_subscriptions(&mut self, id: ConnectionId, now: Time) -> Result<(), Halted> {
        // Each attempt restores at least one, however small the share of the connection is.
        let mut has_progress = false;
        while let SetupStep::Restoring(number) = self.connection(id).setup().step {
            let connection = self.connection(id);
            let index =
                connection.session.subscriptions.partition_point(|subscription| subscription.number < number);
            let Some(subscription) = connection.session.subscriptions.get(index) else { break };
            let next = subscription.number + 1;
            let options = subscription.options;
            if subscription.owes_retained {
                connection.replay_by(now);
            }
            self.broker.check_share(id, std::mem::replace(&mut has_progress, true))?;
            self.broker.check_dismissal(id)?;
            self.connection(id).setup().step = SetupStep::Restoring(next);
            match self.configure(id, index, options) {
                Ok(_) => {
                    self.find_overlaps(id, index, now);
                    self.resume(id, index);
                }
                // The classes have changed, so that it has more partitions than fit into the record.
                Err(code) => {
                    self.remove_subscription(id, index);
                    self.broker.report_refusal(id, code);
                }
            }
            if !self.client(id).accepts_input() {
                return Err(Halted);
            }
        }
        // The messages of the other packets can't be found again: a group delivers them anew, and the rest was unsubscribed.
        let session = &mut self.connection(id).session;
        let subscriptions = &session.subscriptions;
        session.in_flight.give_up(|packet| {
            let index = subscriptions
                .binary_search_by_key(&(packet.place.source / 2), |subscription| subscription.number);
            !index.is_ok_and(|index| {
                subscriptions[index].cursors.iter().any(|cursor| cursor.place == packet.place)
            })
        });
        Ok(())
    }

    /// Makes the native subscriptions for a subscription that has started before.
    pub(super) fn resume(&mut self, id: ConnectionId, index: usize) {
        if self.subscription(id, index).is_tracked {
            return self.resume_from_cursors(id, index);
        }
        let group = self.subscription(id, index).group();
        for (source, text) in self.sources(id, index) {
            if !self.client(id).accepts_input() {
                return;
            }
            let start = group.as_deref().map_or(Start::New, Start::UnorderedGroup);
            self.subscribe(id, index, &Subscribe { subscription: source, topic: &text, start }, &[]);
        }
    }

    /// Makes the native subscriptions, so that they continue after the cursors of a subscription.
    fn resume_from_cursors(&mut self, id: ConnectionId, index: usize) {
        let sources = self.sources(id, index);
        let known = std::mem::take(&mut self.subscription(id, index).cursors);
        for (source, text) in sources {
            if !self.client(id).accepts_input() {
                self.subscription(id, index).cursors = known;
                return;
            }
            let session = &mut self.state.connections[id.slot].session;
            let mut cursors = Vec::new();
            let mut own = Vec::new();
            for partition in partitions_of(&self.broker.turn().config.classes, &text).unwrap_or_default() {
                // A partition without a cursor comes from a change of the classes, and begins with a gap.
                let place = Place { source: source.0, partition: partition.number() };
                let found = known.binary_search_by_key(&place, |cursor| cursor.place);
                let cursor = found.map_or(Cursor { place, ..Cursor::default() }, |at| known[at]);
                let (position, replay_to) = session.in_flight.resume_point(&cursor);
                self.broker.turn().work += work::of_subscribers(session.in_flight.len());
                own.push(cursor);
                cursors.push(multibeam_wire::Cursor { partition: place.partition, position, replay_to });
            }
            session.subscriptions[index].add_cursors(own.into_iter());
            self.subscribe(
                id,
                index,
                &Subscribe { subscription: source, topic: &text, start: VALUES },
                &cursors,
            );
        }
    }

    /// Notes the positions at which partitions have started, for the tracked subscriptions and for the one with the index `also`.
    pub(super) fn track_cursors(&mut self, id: ConnectionId, also: Option<usize>, now: Time) {
        let session = &mut self.state.connections[id.slot].session;
        let mut out = self.broker.outgoing(id, now);
        out.turn_mut().work += out.client().cursor_slots() as u64;
        let mut started = Vec::new();
        for cursor in out.cursors().filter(|cursor| !cursor.is_waiting) {
            let index = session.index_of(number_of(cursor.subscription));
            let index =
                index.filter(|index| session.subscriptions[*index].is_tracked || also == Some(*index));
            let place = Place::of(&cursor);
            if let Some(index) = index
                && let Some(sent) = cursor.position
                && session.subscriptions[index].cursor(place).is_none()
            {
                started.push((index, Cursor { place, sent, replay_to: out.replay_end(cursor.sub) }));
            }
        }
        started.sort_by_key(|(index, _)| *index);
        for own in started.chunk_by(|a, b| a.0 == b.0) {
            session.subscriptions[own[0].0].add_cursors(own.iter().map(|(_, cursor)| *cursor));
        }
    }

    /// Sends the retained messages again to the subscriptions that the client has repeated (MQTT-3.8.4-4). Each of them starts anew with a
    /// replay up to its cursors, so that it loses none of the messages after them. A tracked one first waits for its acknowledgements.
    pub(super) fn replay_retained(&mut self, id: ConnectionId, now: Time) {
        let connection = self.connection(id);
        if connection.setup.is_some()
            || connection.extras.as_mut().and_then(|extras| extras.replay_at.take()).is_none()
        {
            return;
        }
        let work_max = self.broker.turn().end_of_share();
        for index in 0..self.connection(id).session.subscriptions.len() {
            let client = self.broker.client(id);
            let session = &self.state.connections[id.slot].session;
            let Subscription { number, is_tracked, owes_retained, .. } = session.subscriptions[index];
            if !owes_retained || !client.accepts_input() || client.is_dismissed() {
                continue;
            }
            let is_busy = (is_tracked
                && session.in_flight.needs_message(|packet| packet.place.source / 2 == number))
                || client.waiting_subscriptions().any(|source| number_of(source) == number);
            self.broker.turn().work += work::of_subscribers(self.client(id).cursor_slots());
            if is_busy || self.broker.turn().work >= work_max {
                self.connection(id).replay_by(now + REPLAY_EACH);
            } else {
                self.restart_with_retained(id, index, now);
            }
            if self.broker.turn().work >= work_max {
                self.connection(id).replay_by(now);
                return;
            }
        }
    }

    fn restart_with_retained(&mut self, id: ConnectionId, index: usize, now: Time) {
        self.track_cursors(id, Some(index), now);
        let subscription = self.subscription(id, index);
        for cursor in &mut subscription.cursors {
            cursor.replay_to = cursor.replay_to.or(Some(cursor.sent.offset)).filter(|end| *end > Offset(0));
            cursor.sent = Position { offset: Offset(0), ..cursor.sent };
        }
        subscription.owes_retained = false;
        let number = subscription.number;
        self.unsubscribe(id, number);
        self.resume_from_cursors(id, index);
        let connection = self.connection(id);
        let subscription = &mut connection.session.subscriptions[index];
        if !subscription.is_tracked {
            subscription.cursors = Box::default();
        }
        connection.blocked_to = None;
        connection.ownership.note_change(now);
    }
}
