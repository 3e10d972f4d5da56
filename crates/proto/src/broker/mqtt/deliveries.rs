//! [`Deliveries`]: the sink that writes messages and gaps as PUBLISH packets, and gives them their packet ids.

use super::connection::{Connection, Terms};
use super::output::Limits;
use super::session::{GAP_FILTER, Packet, Place, Stage, Subscription, can_overlap, is_parent, number_of};
use super::{Buffers, message};
use crate::broker::base::body::UnsentBody;
use crate::broker::base::entry::is_moved_value;
use crate::broker::base::{SubIndex, Turn, work};
use crate::broker::log::frames::IndexEntry;
use crate::broker::subscription::delivery::{Blocked, Offered, Sink};
use crate::broker::subscription::lookahead::Gap;
use crate::broker::subscription::merge::OrderedSink;
use crate::broker::subscription::outgoing::{CursorView, Outgoing};
use crate::class::PartitionId;
use crate::http::Event;
use crate::time::Time;
use multibeam_wire::mqtt::{Properties, Property, Publish, Qos, Value, Version, names};
use multibeam_wire::{Delivery, GapReason, Generation, Position, SubscriptionId};
use std::sync::Arc;
use std::time::Duration;

/// See the module's documentation.
pub(super) struct Deliveries<'a> {
    connection: &'a mut Connection,
    buffers: &'a mut Buffers,
    out: &'a mut Vec<u8>,
    limits: Limits,
    source: Source,
    /// Some packets in flight have an id, but are not sent yet.
    has_unsent: bool,
    has_freed: bool,
    has_refused: bool,
    /// A packet id was just reserved, so the save that this needs can cover further ones.
    has_reserved: bool,
}

/// The native subscription in one partition whose messages are being written.
#[derive(Clone, Copy, Default)]
struct Source {
    /// The index of its MQTT subscription.
    index: usize,
    place: Place,
    partition: PartitionId,
}

/// A packet has to wait for an acknowledgement, or for a save of the session.
struct Waits;

impl Sink for Deliveries<'_> {
    const STEP_WORK: u64 = work::MATCH;

    fn begin(&mut self, source: &CursorView<'_>) {
        let index = self.connection.session.index_of(number_of(source.subscription));
        let index = index.expect("a native subscription has its MQTT subscription");
        self.source = Source { index, place: Place::of(source), partition: source.log.partition };
    }

    /// The retained messages may have been sent before a moved value was stored again.
    fn wants_values(&self) -> Option<bool> {
        let subscription = &self.connection.session.subscriptions[self.source.index];
        Some(
            subscription.options.wants_retained(true)
                && names::split_shared(&subscription.filter).0.is_none(),
        )
    }

    fn gap(&mut self, from: &mut Outgoing<'_>, _source: &CursorView<'_>, gap: Gap) -> Result<(), Blocked> {
        self.report_gap(from, gap).map_err(|Waits| self.blocked())?;
        if gap.reason == GapReason::Generation {
            self.continue_in(gap.to.generation, from.turn());
        }
        self.pass(gap.to, from.now());
        Ok(())
    }

    fn message(
        &mut self,
        from: &mut Outgoing<'_>,
        source: &CursorView<'_>,
        message: Offered<'_>,
    ) -> Result<(), Blocked> {
        self.write_message(from, source.sub, message).map_err(|Waits| self.blocked())?;
        self.pass(message.position(), from.now());
        Ok(())
    }

    fn progress(&mut self, from: &mut Outgoing<'_>, _source: &CursorView<'_>, to: Position) {
        self.pass(to, from.now());
    }

    fn has_capacity(&self, turn: &Turn) -> bool {
        self.out.len() < self.limits.end
            && turn.work < self.limits.work_max
            && self.connection.unsent().is_none()
    }
}

impl OrderedSink for Deliveries<'_> {
    fn is_member(&self, subscription: SubscriptionId) -> bool {
        names::split_shared(&self.subscription(subscription).filter).0.is_some()
    }

    /// As in mosquitto, a client that does not acknowledge still gets what needs no acknowledgement.
    fn may_overtake(&self, subscription: SubscriptionId) -> bool {
        self.subscription(subscription).options.qos() == Qos::AtMostOnce
            && self.connection.session.in_flight.sent() >= usize::from(self.connection.terms.in_flight_max)
    }

    fn take_previews_wanted(&mut self) -> usize {
        let Connection { session, terms, .. } = &*self.connection;
        let free = usize::from(terms.in_flight_max).saturating_sub(session.in_flight.len());
        if std::mem::take(&mut self.has_reserved) && free > 0 { 1 + free } else { 0 }
    }

    /// Reserves a packet id for a message at QoS 2, so that one save covers many of them.
    fn preview(&mut self, from: &Outgoing<'_>, source: &CursorView<'_>, message: Offered<'_>) {
        self.begin(source);
        let position = message.position();
        // A client of MQTT 3 gets a message only once if several of its subscriptions match it.
        let is_overlap = self.connection.terms.version == Version::V3
            && self
                .connection
                .session
                .in_flight
                .unsent_for(self.source.place.partition, position)
                .next()
                .is_some();
        let granted = self.subscription(source.subscription).options.qos();
        let qos = granted.min(message::qos_of(message.decode().1.metadata.headers));
        let in_flight = &mut self.connection.session.in_flight;
        let has_id = in_flight.find_unsent(self.source.place, position.previous()).is_some();
        if qos == Qos::ExactlyOnce && !is_overlap && !has_id && !self.was_delivered(position) {
            self.reserve(from, position.previous());
        }
    }
}

impl<'a> Deliveries<'a> {
    pub(super) fn new(
        connection: &'a mut Connection,
        buffers: &'a mut Buffers,
        out: &'a mut Vec<u8>,
        limits: Limits,
    ) -> Self {
        let has_unsent = connection.session.in_flight.has_unsent();
        Self {
            connection,
            buffers,
            out,
            limits,
            source: Source::default(),
            has_unsent,
            has_freed: false,
            has_refused: false,
            has_reserved: false,
        }
    }

    /// Whether unsent packets were given up, so that a subscription that was blocked may go on.
    pub(super) const fn has_freed(&self) -> bool {
        self.has_freed
    }

    /// Whether a packet has had to wait for an acknowledgement or a save.
    pub(super) const fn has_refused(&self) -> bool {
        self.has_refused
    }

    const fn blocked(&mut self) -> Blocked {
        self.has_refused = true;
        Blocked
    }

    fn subscription(&self, source: SubscriptionId) -> &Subscription {
        let session = &self.connection.session;
        let index = session.index_of(number_of(source));
        &session.subscriptions[index.expect("a native subscription has its MQTT subscription")]
    }

    /// Moves what the session knows of earlier deliveries to a new generation, as far as that has the same messages (D21). The client then
    /// gets no acknowledged message again, and one that is in flight keeps its packet id.
    fn continue_in(&mut self, generation: Generation, turn: &Turn) {
        let Source { index, place, partition } = self.source;
        let continued = |position| {
            Some(turn.routes().continued(partition, position)).filter(|it| it.generation == generation)
        };
        let session = &mut self.connection.session;
        if let Some(cursor) = session.subscriptions[index].cursor(place)
            && let Some(sent) = continued(cursor.sent)
        {
            cursor.advance(sent);
        }
        session
            .in_flight
            .move_messages(place, |message| continued(message).filter(|it| it.offset == message.offset));
    }

    /// The native subscription has moved to a position. Unsent packets before it have lost their messages.
    fn pass(&mut self, to: Position, now: Time) {
        let Source { index, place, .. } = self.source;
        let session = &mut self.connection.session;
        if let Some(cursor) = session.subscriptions[index].cursor(place) {
            cursor.advance(to);
            self.connection.ownership.note_change(now);
        }
        self.has_freed |= self.has_unsent && session.in_flight.pass(place, to);
    }

    /// Whether the client has got everything up to a position on an earlier connection, as messages or as notices of gaps.
    fn was_delivered(&mut self, to: Position) -> bool {
        let Source { index, place, .. } = self.source;
        let session = &mut self.connection.session;
        let was_sent = session.subscriptions[index].cursor(place).is_some_and(|cursor| to <= cursor.sent);
        was_sent && !(self.has_unsent && session.in_flight.has_unsent_before(place, to))
    }

    /// Adds a packet in flight, unless it has to wait.
    fn add_packet(
        &mut self,
        from: &Outgoing<'_>,
        after: Position,
        qos: Qos,
        gap_end: Option<Position>,
    ) -> Result<&mut Packet, Waits> {
        let Source { index, place, .. } = self.source;
        let Connection { session, ownership, terms: Terms { in_flight_max, .. }, .. } = &mut *self.connection;
        let subscription = &mut session.subscriptions[index];
        let number = subscription.number;
        let is_draining = subscription.owes_retained && subscription.is_tracked;
        let is_full = session.in_flight.len() >= usize::from(*in_flight_max)
            || (is_draining && session.in_flight.needs_message(|packet| packet.place.source / 2 == number));
        // No acknowledgement will come for restored or reserved packets while an earlier message or a gap has to be sent before them.
        let is_stuck = session.in_flight.sent() == 0 && !session.in_flight.awaits_save(ownership.saved());
        if is_full && !is_stuck {
            return Err(Waits);
        } else if ownership.is_persistent() && session.in_flight.needs_save() {
            ownership.require_save_for_ids();
            return Err(Waits);
        }
        let replay_to =
            subscription.cursor(place).and_then(|cursor| cursor.replay_to).filter(|end| after.offset < *end);
        let delivery = from.client().sent().plus(1);
        let packet =
            Packet { id: 0, qos, stage: Stage::Sent, place, after, replay_to, gap_end, version: 0, delivery };
        Ok(session.in_flight.push(packet))
    }

    /// Tells the client of a gap, if the client has subscribed to `$gap` and may lack something in it.
    fn report_gap(&mut self, from: &Outgoing<'_>, gap: Gap) -> Result<(), Waits> {
        let Some(qos) = self.connection.session.gap_qos() else { return Ok(()) };
        if self.was_delivered(gap.to) {
            return Ok(());
        }
        let filter = &self.connection.session.subscriptions[self.source.index].filter;
        // The topic `a` of the filter `a/#` has its own cursor. Its gap may cover messages of `a/b` that the client has received.
        let parent =
            filter.strip_suffix("/#").filter(|_| is_parent(SubscriptionId(self.source.place.source)));
        let event = Event::Gap {
            topic: parent.unwrap_or(filter),
            partition: self.source.partition,
            from: gap.from,
            to: gap.to,
            reason: gap.reason.label(),
        };
        let mut payload = Vec::new();
        event.write(&mut payload);
        let mut publish = Publish { qos, topic: GAP_FILTER, payload: &payload, ..Publish::default() };
        if self.is_too_long(&publish) {
            return Ok(());
        }
        if qos != Qos::AtMostOnce {
            publish.id = self.add_packet(from, gap.from, qos, Some(gap.to))?.id;
        }
        publish.encode(self.connection.terms.version, self.out);
        Ok(())
    }

    /// MQTT-3.1.2-25: the client gets nothing that is larger than it allows.
    fn is_too_long(&self, publish: &Publish<'_>) -> bool {
        let terms = &self.connection.terms;
        publish.encoded_len(terms.version) > terms.packet_bytes_max as usize
    }

    fn write_message(
        &mut self,
        from: &mut Outgoing<'_>,
        sub: SubIndex,
        message: Offered<'_>,
    ) -> Result<(), Waits> {
        let (entry, delivery) = message.decode();
        let Some(flags) = self.prepare(from, message, entry, &delivery) else { return Ok(()) };
        if self.is_sent_by_another(from, message, entry) {
            return Ok(());
        }
        if self.is_too_long(&packet_of(self.buffers, flags, delivery.body)) {
            let to = message.position();
            self.report_gap(from, Gap { from: to.previous(), to, reason: GapReason::Overflow })?;
            from.record_loss(sub, "larger than the client allows", 1);
        } else if let Some(flags) = self.assign_id(from, message, flags)? {
            let packet = packet_of(self.buffers, flags, delivery.body);
            let version = self.connection.terms.version;
            if let Some(body) = message.log().large_body(message.index()) {
                packet.encode_head(version, self.out);
                self.connection.extras.get_or_insert_default().unsent =
                    Some(UnsentBody::new(Arc::clone(body)));
            } else {
                packet.encode(version, self.out);
            }
        }
        Ok(())
    }

    /// Whether the client gets the message whose topic is in the buffer through an overlapping subscription. That is so if one with at
    /// least the same QoS has sent it or has a packet id for it. At QoS 0 it is also so
    /// if one with a higher QoS is going to.
    fn is_sent_by_another(
        &mut self,
        from: &mut Outgoing<'_>,
        offered: Offered<'_>,
        entry: IndexEntry,
    ) -> bool {
        let Source { index, place, .. } = self.source;
        let position = offered.position();
        let session = &mut self.connection.session;
        // The client may have got it under this packet id on an earlier connection.
        let has_packet =
            self.has_unsent && session.in_flight.find_unsent(place, position.previous()).is_some();
        let own = &session.subscriptions[index];
        let own_qos = own.options.qos();
        let arrived_at = entry.ingress.at_age(Duration::ZERO);
        let mut others = session.overlaps.of(own.number).filter_map(|number| session.index_of(number));
        !has_packet
            && !offered.is_replayed_value()
            && others.any(|other| {
                let other = &session.subscriptions[other];
                from.turn_mut().work += work::MATCH;
                let has_passed = |cursor: CursorView<'_>| {
                    number_of(cursor.subscription) == other.number
                        && cursor.log.partition == self.source.partition
                        && cursor.log.name().selects(offered.topic())
                        && cursor.position >= Some(position)
                };
                other.options.qos() >= own_qos
                    && can_overlap(&other.filter, &self.buffers.topic)
                    && session.overlaps.had_begun(other.number, own.number, arrived_at)
                    && ((own_qos == Qos::AtMostOnce && other.options.qos() > own_qos)
                        || session
                            .in_flight
                            .unsent_for(place.partition, position)
                            .any(|number| number == other.number)
                        || from.cursors().any(has_passed))
            })
    }

    /// Puts the topic and the properties of a message into the buffers, and returns the flags of its packet. `None` if the client does not
    /// want its own message.
    fn prepare(
        &mut self,
        from: &Outgoing<'_>,
        offered: Offered<'_>,
        entry: IndexEntry,
        delivery: &Delivery<'_>,
    ) -> Option<Publish<'static>> {
        let Delivery { topic, metadata, .. } = *delivery;
        let subscription = &self.connection.session.subscriptions[self.source.index];
        let buffers = &mut *self.buffers;
        let options = subscription.options;
        if options.is_no_local()
            && message::is_from(metadata.headers, from.client().public_id(), self.connection.producer.nonce)
        {
            return None;
        }
        names::from_native(topic.unwrap_or(&offered.log().text), &mut buffers.topic);
        buffers.metadata.clear();
        if self.connection.terms.version == Version::V5 {
            if subscription.identifier > 0 {
                Property::SubscriptionId.put(Value::Number(subscription.identifier), &mut buffers.metadata);
            }
            message::encode_properties(metadata.headers, &mut buffers.metadata);
            if let Some(left) = entry.time_left(from.now()) {
                Property::MessageExpiry
                    .put(Value::Number(left.as_millis().div_ceil(1000) as u32), &mut buffers.metadata);
            }
        }
        Some(Publish {
            qos: options.qos().min(message::qos_of(metadata.headers)),
            is_retained: offered.is_replayed_value()
                || is_moved_value(&metadata)
                || (metadata.is_last_value && options.keeps_retain_flag()),
            ..Publish::default()
        })
    }

    /// Gives a message its packet id. Returns `None` if an earlier connection has completed its delivery.
    fn assign_id(
        &mut self,
        from: &Outgoing<'_>,
        message: Offered<'_>,
        flags: Publish<'static>,
    ) -> Result<Option<Publish<'static>>, Waits> {
        let position = message.position();
        let after = position.previous();
        let Connection { session, ownership, terms: Terms { in_flight_max, .. }, .. } = &mut *self.connection;
        let has_quota = self.has_unsent && session.in_flight.sent() < usize::from(*in_flight_max);
        if self.has_unsent
            && let Some(packet) = session.in_flight.find_unsent(self.source.place, after)
        {
            if !has_quota || packet.version > ownership.saved() {
                return Err(Waits);
            }
            let is_duplicate = std::mem::replace(&mut packet.stage, Stage::Sent) == Stage::Restored;
            packet.delivery = from.client().sent().plus(1);
            return Ok(Some(Publish { id: packet.id, qos: packet.qos, is_duplicate, ..flags }));
        }
        match flags.qos {
            _ if self.was_delivered(position) => Ok(None),
            Qos::AtMostOnce => Ok(Some(flags)),
            Qos::ExactlyOnce if self.connection.ownership.is_persistent() => {
                self.has_reserved = self.reserve(from, after);
                Err(Waits)
            }
            qos @ (Qos::AtLeastOnce | Qos::ExactlyOnce) => {
                Ok(Some(Publish { id: self.add_packet(from, after, qos, None)?.id, ..flags }))
            }
        }
    }

    /// Reserves a packet id for the message at QoS 2 after a position. Returns false if it has to wait for that.
    fn reserve(&mut self, from: &Outgoing<'_>, after: Position) -> bool {
        let Ok(packet) = self.add_packet(from, after, Qos::ExactlyOnce, None) else { return false };
        packet.stage = Stage::Reserved;
        let version = self.connection.ownership.require_save();
        let packet = self.connection.session.in_flight.find_unsent(self.source.place, after);
        packet.expect("the packet was just added").version = version;
        self.has_unsent = true;
        true
    }
}

/// The packet for a message that [`Deliveries::prepare`] has put into the buffers.
fn packet_of<'a>(buffers: &'a Buffers, flags: Publish<'static>, payload: &'a [u8]) -> Publish<'a> {
    Publish {
        topic: &buffers.topic,
        properties: Properties::from_encoded(&buffers.metadata),
        payload,
        ..flags
    }
}
