//! SUBSCRIBE and UNSUBSCRIBE, and the subscriptions of a session that is resumed.
//!
//! An MQTT subscription is one native subscription, or two if its filter ends with `/#`. A shared
//! subscription is a member of an unordered consumer group. SUBACK is sent once the start is fixed in all
//! partitions, and is saved if the session is persistent.
//!
//! The session keeps the cursors of only some subscriptions, see [`Subscription::is_tracked`].

use super::connection::{ChargeChange, Connection, FilterResult, Setup, SetupStep, Wait};
use super::replies::Content;
use super::session::{
    Cursor, GAP_FILTER, Place, ResumePoint, SEARCHED_MAX, Subscription, is_parent, number_of, source_ids,
};
use super::shared::{AT_ONCE, member_kind};
use super::{Mqtt, counters, reasons};
use multibeam_broker::console::topic_for_log;
use multibeam_broker::groups::GROUPS_PER_CLIENT_MAX;
use multibeam_broker::interface::{Admission, Halted};
use multibeam_broker::subscription::partitions_of;
use multibeam_broker::turn::work;
use multibeam_model::limits::{SESSION_WEIGHT_MAX, weight_of};
use multibeam_model::{ConnectionId, Time};
use multibeam_wire::limits::TOPIC_BYTES_MAX;
use multibeam_wire::mqtt::{Filters, Options, Packet, Properties, Property, Qos, Version, names, reason};
use multibeam_wire::{
    CloseCode, Cursors, ErrorCode, Offset, Position, Replay, Start, Subscribe, SubscriptionId,
};
use std::time::Duration;
use tracing::debug;

/// Interval at which a subscription that waits for its retained messages is checked.
const REPLAY_EACH: Duration = Duration::from_millis(50);

/// Begins with the retained messages, or goes on from the cursors that come with it.
const VALUES: Start<'static> = Start::Replay(Replay::Values, Cursors::new(&[]));

/// No topics exist below this, only [counters](super::counters). Tools subscribe to it as a matter of course,
/// so that is always granted.
const SYS_PREFIX: &str = "$SYS.";

fn is_shared(filter: &str) -> bool {
    names::split_shared(filter).0.is_some()
}

impl Mqtt<'_> {
    fn subscription(&mut self, id: ConnectionId, index: usize) -> &mut Subscription {
        &mut self.connection(id).session.subscriptions[index]
    }

    /// Moves the session to the present partitions, if the classes have switched since it was last used. The
    /// broker does the same for the native subscriptions before their next delivery.
    #[inline]
    pub(super) fn follow_switches(&mut self, id: ConnectionId) {
        let connection = &mut self.state.connections[id.slot];
        let turn = self.broker.turn();
        if connection.session.is_before_switch(&turn.config.classes) {
            turn.work += work::MATCH * connection.session.follow_switches(&turn.config.classes) as u64;
            // It may name a cursor that the broker has replaced.
            connection.blocked_to = None;
            if connection.is_acknowledged {
                let ChargeChange { released, charged } = connection.update_charge();
                self.broker.force_buffers(id, released, charged);
            }
        }
    }

    /// The native subscriptions for a subscription. The parent level of a `#` is left out if the client has
    /// no right to it, because the right `a.>` is meant to allow `a/#`.
    pub(super) fn sources(&mut self, id: ConnectionId, index: usize) -> Vec<(SubscriptionId, String)> {
        let mut sources = self.subscription(id, index).sources();
        sources.retain(|(source, text)| {
            let is_dispensable = is_parent(*source)
                && (text.starts_with('$') || !self.broker.may_subscribe(id, *source, text));
            !is_dispensable && !text.starts_with(SYS_PREFIX)
        });
        sources
    }

    /// Makes one native subscription, and notes its request, because a refusal names only that.
    fn subscribe(
        &mut self,
        id: ConnectionId,
        index: usize,
        subscribe: &Subscribe<'_>,
        cursors: &[multibeam_wire::Cursor],
    ) {
        self.broker.turn().work += work::FRAME;
        let admission =
            if self.subscription(id, index).is_starting { Admission::New } else { Admission::Resumed };
        let kind = member_kind(subscribe.subscription);
        let request = self.broker.subscribe_as(id, subscribe, cursors, kind, admission);
        self.subscription(id, index).requests[usize::from(is_parent(subscribe.subscription))] = Some(request);
    }

    /// Ends the native subscriptions of a subscription, which itself stays in the session.
    pub(super) fn unsubscribe(&mut self, id: ConnectionId, number: u32) {
        for source in source_ids(number) {
            self.broker.turn().work += work::of_subscribers(self.client(id).cursor_slots());
            if self.broker.has_subscription(id, source) {
                self.broker.unsubscribe(id, source);
            }
        }
    }

    /// Ends a subscription with its holds. The later subscriptions of the session move to lower indexes.
    fn remove_subscription(&mut self, id: ConnectionId, index: usize) {
        let removed = self.connection(id).session.remove(index);
        let number = removed.number;
        if let Some(extras) = &mut self.connection(id).extras {
            extras.ranges.retain(|place, _| place.subscription_number() != number);
        }
        debug!(
            client = ?id,
            number,
            filter = topic_for_log(&removed.filter),
            "removing an mqtt subscription"
        );
        // A subscription that is refused while its session is restored has not claimed its holds yet.
        if !self.connection(id).is_acknowledged {
            self.delete_holds(id, &[removed]);
        }
        self.release_groups(id, number, AT_ONCE);
        self.unsubscribe(id, number);
    }

    /// Sets the options of a subscription, and returns the QoS that is granted. A filter for the counters
    /// makes those due.
    ///
    /// # Errors
    /// The filter is invalid, or the cursors would not fit into the owned value. The subscription then keeps
    /// its options.
    fn configure(&mut self, id: ConnectionId, index: usize, mut options: Options) -> Result<Qos, ErrorCode> {
        self.follow_switches(id);
        let sources = self.sources(id, index);
        let connection = &mut self.state.connections[id.slot];
        let session = &mut connection.session;
        let is_persistent = connection.ownership.is_persistent();
        let subscription = &session.subscriptions[index];
        if counters::is_for_counters(&subscription.filter) {
            connection.extras.get_or_insert_default().counters_at = Some(self.broker.turn().now);
        }
        let is_shared = is_shared(&subscription.filter);
        // QoS 2 needs the same message again on the next connection. A group may give it to another member,
        // and a notice of a gap is not stored.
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
        let session_weight = session.weight() - subscription.weight as usize + weight;
        // A split may have taken the session beyond the limit, which must end none of its subscriptions (G9).
        let is_growing = connection.is_acknowledged && weight > subscription.weight as usize;
        if is_persistent && is_growing && session_weight > SESSION_WEIGHT_MAX {
            self.broker.report_refusal_with(id, ErrorCode::SubscriptionsMax, || {
                format!(
                    "The subscriptions of a persistent MQTT session may take {SESSION_WEIGHT_MAX} bytes, and would \
                     take {session_weight}. This filter needs {weight} bytes, because it covers {cursors} \
                     partitions. Use fewer filters, put the key in place of the wildcard, subscribe with QoS \
                     0, or use a clean session."
                )
            });
            return Err(ErrorCode::SubscriptionsMax);
        }
        session.configure(index, options, weight);
        session.has_tracked |= is_tracked;
        let subscription = &mut session.subscriptions[index];
        subscription.is_tracked = is_tracked;
        if !is_tracked {
            subscription.cursors = Box::default();
        }
        Ok(options.qos())
    }

    /// Takes the steps of a SUBSCRIBE. It is called again after each wait, and the setup tells which steps
    /// are done. [`super::shared`] explains the steps for groups, which do nothing without a shared
    /// subscription.
    pub(super) fn handle_subscribe(
        &mut self,
        id: ConnectionId,
        packet_id: u16,
        properties: Properties<'_>,
        filters: Filters<'_>,
        now: Time,
    ) -> Result<(), Halted> {
        // These close a client whose token has expired, or that was dismissed and has to reconnect.
        self.broker.check_expiry(id, now)?;
        self.broker.check_dismissal(id)?;
        if self.connection(id).setup.is_none() {
            // A retained message that the client has just published must be found.
            self.wait(id, Wait::Requests)?;
            self.connection(id).setup = Some(Setup::new(SetupStep::Adding, now));
        }
        if self.connection(id).setup().step == SetupStep::Adding {
            let identifier = properties.number(Property::SubscriptionId).unwrap_or(0);
            let done = self.connection(id).setup().results.len();
            for (index, (filter, options)) in filters.iter().skip(done).enumerate() {
                // Each attempt handles at least one filter, however small the share of the connection is.
                let may_pause = index > 0;
                self.broker.check_share(id, may_pause)?;
                let options =
                    if self.connection(id).terms.is_bridge { options.for_bridge() } else { options };
                self.add_filter(id, filter, options, identifier, now)?;
            }
            self.wait(id, Wait::Starts)?;
            // A switch during the later steps makes the subscriptions wait again, with no position to track.
            self.track_cursors(id, now);
            self.restart_groups(id)?;
        }
        if self.connection(id).setup().step == SetupStep::RestartingGroups {
            self.wait(id, Wait::SessionEvent)?;
            self.hold_groups(id, |subscription| subscription.is_starting)?;
        }
        if self.connection(id).setup().step == SetupStep::HoldingGroups {
            self.wait(id, Wait::SessionEvent)?;
            self.complete_groups(id)?;
        }
        if self.connection(id).setup().step == SetupStep::CompletingGroups {
            self.wait(id, Wait::SessionEvent)?;
            self.join_groups(id);
        }
        self.wait(id, Wait::Requests)?;
        self.track_cursors(id, now);
        self.finish_starts(id, now)?;
        let reasons = self.connection(id).setup().reasons();
        // A reason below 128 is a granted QoS.
        let has_changed = reasons.iter().any(|reason| *reason < reason::UNSPECIFIED_ERROR);
        self.reply(id, &Packet::SubAck { id: packet_id, reasons: &reasons }, has_changed);
        Ok(())
    }

    /// Marks the new subscriptions as started, so that they are saved from now on, and finds their overlaps.
    ///
    /// [`Halted`] means that the connection has used up its share of the turn, and goes on in the next one.
    fn finish_starts(&mut self, id: ConnectionId, now: Time) -> Result<(), Halted> {
        // Each attempt finishes at least one, however small the share of the connection is.
        let mut has_progress = false;
        // New subscriptions are appended, and are finished in their order.
        let subscriptions = &self.connection(id).session.subscriptions;
        for index in subscriptions.partition_point(|it| !it.is_starting)..subscriptions.len() {
            self.broker.check_share(id, has_progress)?;
            has_progress = true;
            self.subscription(id, index).is_starting = false;
            self.find_overlaps(id, index, now);
        }
        Ok(())
    }

    /// Notes the older subscriptions that overlap with one that has begun. A client of MQTT 5.0 tells its
    /// copies apart by itself.
    fn find_overlaps(&mut self, id: ConnectionId, index: usize, now: Time) {
        let Connection { session, terms, .. } = &mut *self.state.connections[id.slot];
        if terms.version == Version::V3 {
            self.broker.turn().work += session.find_overlaps(index, now);
        }
    }

    /// Ends the setup with a SUBACK or UNSUBACK, which waits until the session is saved.
    ///
    /// `has_changed` says whether the packet has changed any subscription. If not, the reply needs no new
    /// save unless the connection has had none.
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
        connection.replies.push_after_save(content, version);
        connection.setup = None;
        // The subscriptions have changed, so the blocked ones may be able to go on.
        connection.blocked_to = None;
    }

    /// The index of the subscription with this filter.
    fn find_subscription(&mut self, id: ConnectionId, filter: &str) -> Option<usize> {
        let session = &mut self.state.connections[id.slot].session;
        self.broker.turn().work +=
            work::FRAME + work::of_subscribers(session.subscriptions.len().min(SEARCHED_MAX));
        session.find(filter)
    }

    /// Adds a subscription or replaces the options of one, and notes the reason for SUBACK.
    ///
    /// `identifier` is the Subscription Identifier of MQTT 5.0, or 0. A filter that is refused only gets its
    /// reason code. [`Halted`] means that the connection was closed.
    fn add_filter(
        &mut self,
        id: ConnectionId,
        filter: &str,
        options: Options,
        identifier: u32,
        now: Time,
    ) -> Result<(), Halted> {
        let existing = self.find_subscription(id, filter);
        let is_new = existing.is_none();
        let index = match existing.map_or_else(|| self.add_subscription(id, filter), Ok) {
            Ok(index) => index,
            Err(code) => {
                self.refuse_filter(id, code);
                return Ok(());
            }
        };
        let qos = match self.configure(id, index, options) {
            Ok(qos) => qos,
            Err(code) => {
                // An existing subscription goes on with its former options.
                if is_new {
                    self.remove_subscription(id, index);
                }
                self.refuse_filter(id, code);
                return Ok(());
            }
        };
        let subscription = self.subscription(id, index);
        // A shared subscription gets no retained messages.
        let wants_retained = options.wants_retained(is_new) && subscription.group().is_none();
        subscription.identifier = identifier;
        // A subscription that is starting gets them through its start. One that runs already has to be
        // restarted, see `replay_retained`.
        subscription.owes_retained |= wants_retained && !subscription.is_starting;
        let number = subscription.number;
        let owes_retained = subscription.owes_retained;
        debug!(
            client = ?id,
            number,
            filter = topic_for_log(filter),
            ?qos,
            is_new,
            wants_retained,
            "adding an mqtt subscription"
        );
        let connection = self.connection(id);
        connection.setup().results.push(FilterResult { reason: qos as u8, subscription: Some(number) });
        if owes_retained {
            connection.replay_by(now);
        }
        let sources = self.sources(id, index);
        if is_new {
            let start = if wants_retained { VALUES } else { Start::New };
            for (source, text) in &sources {
                self.subscribe(
                    id,
                    index,
                    &Subscribe { subscription: *source, topic: text, start, presence: true },
                    &[],
                );
            }
        }
        if self.client(id).accepts_input() { Ok(()) } else { Err(Halted) }
    }

    /// Appends a subscription to the session if the limits allow it, and returns its index.
    fn add_subscription(&mut self, id: ConnectionId, filter: &str) -> Result<usize, ErrorCode> {
        let subscriptions_max = self.broker.turn().config.subscriptions_max;
        let session = &mut self.connection(id).session;
        let shared = session.subscriptions.iter().filter(|subscription| is_shared(&subscription.filter));
        if filter.len() > 4 * TOPIC_BYTES_MAX {
            Err(ErrorCode::FilterInvalid)
        } else if session.subscriptions.len() >= subscriptions_max {
            Err(ErrorCode::SubscriptionsMax)
        } else if is_shared(filter) && shared.count() >= GROUPS_PER_CLIENT_MAX {
            Err(ErrorCode::GroupsMax)
        } else {
            session.add(filter).ok_or(ErrorCode::SubscriptionsMax)
        }
    }

    /// Notes for SUBACK that the present filter is refused.
    fn refuse_filter(&mut self, id: ConnectionId, code: ErrorCode) {
        debug!(client = ?id, ?code, "refusing an mqtt filter");
        let connection = self.connection(id);
        let reason = reasons::of_subscription(code, connection.terms.version);
        connection.setup().results.push(FilterResult { reason, subscription: None });
        self.broker.report_refusal(id, code);
    }

    /// A native subscription was refused, or has lost its right. Depending on the cause, this removes its
    /// MQTT subscription, closes the connection, or both.
    pub(super) fn handle_lost_subscription(
        &mut self,
        id: ConnectionId,
        source: SubscriptionId,
        code: ErrorCode,
    ) {
        let connection = self.connection(id);
        let Some(index) = connection.session.index_of(number_of(source)) else {
            // The refusal of its other native subscription, or an UNSUBSCRIBE, has removed it already.
            debug!(client = ?id, source = source.0, ?code, "ignoring the end of a removed mqtt subscription");
            return;
        };
        debug!(client = ?id, source = source.0, ?code, "mqtt subscription has lost a source");
        let is_restoring = !connection.is_acknowledged;
        // Other subscriptions may have waited for this one.
        connection.blocked_to = None;
        let subscription = &mut connection.session.subscriptions[index];
        if is_parent(source) && reasons::is_lack_of_rights(code) {
            // The subscription goes on without its parent level, as in `sources`.
            connection.session.in_flight.give_up(|packet| packet.place.source == source.0);
        } else if subscription.is_starting && !reasons::is_temporary(code) {
            // The SUBACK is not sent yet, so it can still tell the client.
            let number = Some(subscription.number);
            let refused = reasons::of_subscription(code, connection.terms.version);
            for result in &mut connection.setup().results {
                if result.subscription == number {
                    result.reason = refused;
                }
            }
            self.remove_subscription(id, index);
            self.broker.report_refusal(id, code);
        } else if reasons::is_lack_of_rights(code) {
            // MQTT can't end a single subscription. A client that subscribes again after its reconnect gets
            // the refusal.
            self.remove_subscription(id, index);
            self.broker.report_refusal(id, code);
            if !is_restoring {
                self.broker.close(id, CloseCode::RightsReduced);
            }
        } else {
            // The subscription stays in the session, so that the next connection tries it again.
            if code == ErrorCode::CursorAhead {
                // The next connection resumes from the very beginning, and so gets a gap.
                for cursor in &mut subscription.cursors {
                    *cursor = Cursor { place: cursor.place, ..Cursor::default() };
                }
                connection
                    .session
                    .in_flight
                    .give_up(|packet| packet.place.subscription_number() == number_of(source));
                // Otherwise the final write might keep the stored cursors, and each connection would fail in
                // the same way.
                connection.ownership.note_use();
            }
            self.fail_request(id, "a subscription", code);
        }
    }

    /// Removes subscriptions. It is called again if the share of the connection ends before the last filter.
    ///
    /// It ends by queueing the UNSUBACK.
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
        let done = self.connection(id).setup().results.len();
        for (index, (filter, _)) in filters.iter().skip(done).enumerate() {
            let may_pause = index > 0;
            self.broker.check_share(id, may_pause)?;
            let reason = match self.find_subscription(id, filter) {
                Some(index) => {
                    self.remove_subscription(id, index);
                    reason::SUCCESS
                }
                None => reason::NO_SUBSCRIPTION_EXISTED,
            };
            self.connection(id).setup().results.push(FilterResult { reason, subscription: None });
        }
        let reasons = self.connection(id).setup().reasons();
        let has_changed = reasons.contains(&reason::SUCCESS);
        self.reply(id, &Packet::UnsubAck { id: packet_id, reasons: &reasons }, has_changed);
        Ok(())
    }

    /// Subscribes again for each subscription of a resumed session. Their rights are checked anew.
    ///
    /// It is a step of CONNECT, and is called again after each pause. A subscription that is no longer valid
    /// is removed. At the end, it gives up the packets in flight whose messages no cursor will come to.
    pub(super) fn restore_subscriptions(&mut self, id: ConnectionId, now: Time) -> Result<(), Halted> {
        // Each attempt restores at least one, however small the share of the connection is.
        let mut has_progress = false;
        while let SetupStep::Restoring(number) = self.connection(id).setup().step {
            let connection = self.connection(id);
            // The step holds a number and not an index, because a refusal during a pause removes a
            // subscription.
            let index =
                connection.session.subscriptions.partition_point(|subscription| subscription.number < number);
            let Some(subscription) = connection.session.subscriptions.get(index) else { break };
            let next = subscription.number + 1;
            let options = subscription.options;
            if subscription.owes_retained {
                connection.replay_by(now);
            }
            self.broker.check_share(id, has_progress)?;
            has_progress = true;
            self.broker.check_dismissal(id)?;
            self.connection(id).setup().step = SetupStep::Restoring(next);
            match self.configure(id, index, options) {
                Ok(_) => {
                    self.find_overlaps(id, index, now);
                    self.resume(id, index);
                }
                Err(code) => {
                    debug!(client = ?id, ?code, "an mqtt subscription can't be restored");
                    self.remove_subscription(id, index);
                    self.broker.report_refusal(id, code);
                }
            }
            if !self.client(id).accepts_input() {
                return Err(Halted);
            }
        }
        // The messages of the other packets can't be found again: a group delivers them anew, and the rest
        // was unsubscribed.
        self.follow_switches(id);
        let classes = &self.broker.turn().config.classes;
        let session = &mut self.state.connections[id.slot].session;
        let subscriptions = &session.subscriptions;
        session.in_flight.give_up(|packet| {
            let number = packet.place.subscription_number();
            let index = subscriptions.binary_search_by_key(&number, |subscription| subscription.number);
            !index.is_ok_and(|index| subscriptions[index].may_find(packet, classes))
        });
        Ok(())
    }

    /// Makes the native subscriptions for a subscription that has started before.
    ///
    /// One with `is_tracked` continues after its cursors, and a shared one joins its group. Any other gets
    /// only new messages.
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
            self.subscribe(
                id,
                index,
                &Subscribe { subscription: source, topic: &text, start, presence: true },
                &[],
            );
        }
    }

    /// Makes the native subscriptions, so that they continue after the cursors of a subscription.
    fn resume_from_cursors(&mut self, id: ConnectionId, index: usize) {
        let sources = self.sources(id, index);
        // Only the cursors of the present native subscriptions and partitions are put back.
        let stored = std::mem::take(&mut self.subscription(id, index).cursors);
        for (source, text) in sources {
            if !self.client(id).accepts_input() {
                // The session is saved when the connection ends, and must not lose the cursors of the other
                // native subscriptions.
                self.subscription(id, index).cursors = stored;
                return;
            }
            let session = &mut self.state.connections[id.slot].session;
            let mut cursors = Vec::new();
            let mut own = Vec::new();
            for partition in partitions_of(&self.broker.turn().config.classes, &text).unwrap_or_default() {
                // A partition without a cursor began empty in a change of the classes, so a gap comes first.
                let place = Place { source: source.0, partition: partition.number() };
                let found = stored.binary_search_by_key(&place, |cursor| cursor.place);
                let cursor = found.map_or(Cursor { place, ..Cursor::default() }, |at| stored[at]);
                // The session keeps its cursor, but delivery resumes before the first message that is still
                // in flight.
                let ResumePoint { position, replay_to } =
                    session.in_flight.resume_point(&cursor, &self.broker.turn().config.classes);
                debug!(
                    client = ?id,
                    topic = topic_for_log(&text),
                    %partition,
                    %position,
                    sent = %cursor.sent,
                    ?replay_to,
                    "resuming an mqtt subscription"
                );
                self.broker.turn().work += work::of_subscribers(session.in_flight.len());
                own.push(cursor);
                cursors.push(multibeam_wire::Cursor { partition: place.partition, position, replay_to });
            }
            session.subscriptions[index].add_cursors(own.into_iter());
            self.subscribe(
                id,
                index,
                &Subscribe { subscription: source, topic: &text, start: VALUES, presence: true },
                &cursors,
            );
        }
    }

    /// Notes the positions at which partitions have started, for the subscriptions that keep their cursors.
    pub(super) fn track_cursors(&mut self, id: ConnectionId, now: Time) {
        // `None` adds no subscription to those that keep their cursors.
        self.add_missing_cursors(id, None, now);
    }

    /// Gives the subscriptions with `is_tracked`, and the one with the index `also`, a cursor in each
    /// partition that has started.
    fn add_missing_cursors(&mut self, id: ConnectionId, also: Option<usize>, now: Time) {
        self.follow_switches(id);
        let session = &mut self.state.connections[id.slot].session;
        if also.is_none() && !session.has_tracked {
            return;
        }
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
        // Adding cursors sorts those of the subscription, so each subscription gets all of its new ones at
        // once.
        started.sort_by_key(|(index, _)| *index);
        for own in started.chunk_by(|(first, _), (second, _)| first == second) {
            let (index, _) = own[0];
            session.subscriptions[index].add_cursors(own.iter().map(|(_, cursor)| *cursor));
        }
    }

    /// Sends the retained messages again to the subscriptions that the client has repeated (MQTT-3.8.4-4).
    /// Each of them starts anew with a replay up to its cursors, so that it loses none of the messages after
    /// them. One with `is_tracked` first waits for its acknowledgements.
    pub(super) fn replay_retained(&mut self, id: ConnectionId, now: Time) {
        let connection = self.connection(id);
        // Nothing is delivered during a setup, and its end is followed by another call.
        if connection.setup.is_some() {
            return;
        }
        let requested_at = connection.extras.as_mut().and_then(|extras| extras.replay_at.take());
        if requested_at.is_none() {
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
            // A restart needs the position in each partition, and would not find the messages in flight
            // again.
            let is_own = |packet: &super::session::Packet| packet.place.subscription_number() == number;
            let is_busy = (is_tracked && session.in_flight.needs_message(is_own))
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

    /// Subscribes anew, so that a subscription gets the retained messages up to its cursors, and then all
    /// messages after them.
    fn restart_with_retained(&mut self, id: ConnectionId, index: usize, now: Time) {
        // A subscription without `is_tracked` gets cursors only for the time of this restart.
        self.add_missing_cursors(id, Some(index), now);
        // Those may still be in the parents, because the broker takes some turns to migrate all clients.
        let classes = &self.broker.turn().config.classes;
        self.state.connections[id.slot].session.subscriptions[index].inherit_cursors(classes);
        let subscription = self.subscription(id, index);
        debug!(
            client = ?id,
            number = subscription.number,
            "sending the retained messages to an mqtt subscription again"
        );
        for cursor in &mut subscription.cursors {
            // A replay that is still running keeps its end, because the messages after that were not sent
            // yet.
            let replay_to = cursor.replay_to.unwrap_or(cursor.sent.offset);
            cursor.replay_to = (replay_to > Offset(0)).then_some(replay_to);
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
