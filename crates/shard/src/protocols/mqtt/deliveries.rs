//! [`Deliveries`]: the sink that writes messages and gaps as PUBLISH packets, and gives them their packet
//! ids.
//!
//! A packet in flight may have its id while it is still unsent on this connection: an earlier connection has
//! left it in the owned value, or its id is reserved for QoS 2 and has to be saved first. The packet is
//! written when its subscription comes to its message. After a split, that may be in any [`Heir`].

use super::connection::{Connection, Terms};
use super::session::{
    GAP_FILTER, Heir, Packet, Place, Stage, Subscription, can_overlap, is_parent, number_of,
};
use super::{Buffers, message};
use crate::driver::long_body::LongBody;
use crate::driver::writer::Writer;
use multibeam_broker::http::Event;
use multibeam_broker::log::segment::IndexEntry;
use multibeam_broker::subscription::delivery::{Blocked, Offered, Sink};
use multibeam_broker::subscription::lookahead::Gap;
use multibeam_broker::subscription::merge::OrderedSink;
use multibeam_broker::subscription::outgoing::{CursorView, Outgoing, SentKind};
use multibeam_broker::trace::history::Extent;
use multibeam_broker::turn::{Turn, work};
use multibeam_model::Time;
use multibeam_model::class::PartitionId;
use multibeam_model::ids::SubIndex;
use multibeam_wire::mqtt::{Properties, Property, Publish, Qos, Value, Version, names};
use multibeam_wire::{Delivery, GapReason, Generation, Position, SubscriptionId};
use std::sync::Arc;
use std::time::Duration;
use tracing::debug;

/// See the module's documentation.
pub(super) struct Deliveries<'a, 'b> {
    connection: &'a mut Connection,
    buffers: &'a mut Buffers,
    out: &'a mut Writer<'b>,
    source: Source,
    /// Some packets in flight have an id, but are not sent yet.
    has_unsent: bool,
    /// Some of those are from before a split, and may belong to any [`Heir`] of their partition.
    has_shared: bool,
    /// See [`Deliveries::has_freed`].
    has_freed: bool,
    /// See [`Deliveries::has_refused`].
    has_refused: bool,
    /// A packet id was just reserved, so the save that this needs can cover further ones.
    has_reserved: bool,
    last_sent: SentKind,
    last_exception: Option<Extent>,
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

/// What [`Deliveries::assign_id`] has decided about a message.
enum Assigned {
    /// It is written with these flags, which include its packet id.
    Send(Publish<'static>),
    /// An earlier connection has completed its delivery.
    Delivered,
}

impl Sink for Deliveries<'_, '_> {
    const STEP_WORK: u64 = work::MATCH;

    /// Selects the native subscription and partition that the following messages and gaps belong to.
    fn begin(&mut self, source: &CursorView<'_>) {
        let index = self.connection.session.index_of(number_of(source.subscription));
        let index = index.expect("a native subscription has its MQTT subscription");
        self.source = Source { index, place: Place::of(source), partition: source.log.partition };
    }

    /// Tells the client of a gap if it has subscribed to `$gap`, and moves the cursor of the session past it.
    /// [`Blocked`] means that the notice has to wait, so that the gap is offered again later.
    fn gap(&mut self, from: &mut Outgoing<'_>, _source: &CursorView<'_>, gap: Gap) -> Result<(), Blocked> {
        self.report_gap(from, gap).map_err(|Waits| self.refuse())?;
        debug!(
            client = ?from.id(),
            partition = %self.source.partition,
            from = %gap.from,
            to = %gap.to,
            reason = ?gap.reason,
            "passing a gap in an mqtt subscription"
        );
        if gap.reason == GapReason::Generation {
            self.continue_in(gap.to.generation, from.turn());
        }
        self.pass(gap.to, SentKind::AwaitsAck, from.now());
        Ok(())
    }

    /// Writes or skips a message, and moves the cursor of the session past it. [`Blocked`] means that it has
    /// to wait for an acknowledgement or a save, so that it is offered again later.
    fn message(
        &mut self,
        from: &mut Outgoing<'_>,
        source: &CursorView<'_>,
        message: Offered<'_>,
    ) -> Result<(), Blocked> {
        self.adopt_packets(message.position(), from.turn());
        self.write_message(from, source.sub, message).map_err(|Waits| self.refuse())?;
        self.pass(message.position(), self.last_sent, from.now());
        Ok(())
    }

    fn last_sent(&self) -> SentKind {
        self.last_sent
    }

    fn last_exception(&self) -> Option<Extent> {
        self.last_exception
    }

    fn progress(&mut self, from: &mut Outgoing<'_>, _source: &CursorView<'_>, to: Position) {
        self.pass(to, SentKind::Progress, from.now());
    }

    fn has_capacity(&self, turn: &Turn) -> bool {
        self.out.has_capacity(turn)
    }
}

impl OrderedSink for Deliveries<'_, '_> {
    fn is_member(&self, subscription: SubscriptionId) -> bool {
        names::split_shared(&self.subscription(subscription).filter).0.is_some()
    }

    /// As in mosquitto, a client that does not acknowledge still gets what needs no acknowledgement.
    fn may_overtake(&self, subscription: SubscriptionId) -> bool {
        self.subscription(subscription).options.qos() == Qos::AtMostOnce
            && self.connection.session.in_flight.sent() >= usize::from(self.connection.terms.in_flight_max)
    }

    /// How many of the next messages should be passed to `preview`. It is 0 unless a packet id was reserved
    /// since the last call.
    fn take_previews_wanted(&mut self) -> usize {
        let Connection { session, terms, .. } = &*self.connection;
        let free = usize::from(terms.in_flight_max).saturating_sub(session.in_flight.len());
        // The previews begin with the refused message, which has its id already.
        if std::mem::take(&mut self.has_reserved) && free > 0 { 1 + free } else { 0 }
    }

    /// Reserves a packet id for a message at QoS 2, so that one save covers many of them.
    fn preview(&mut self, from: &Outgoing<'_>, source: &CursorView<'_>, message: Offered<'_>) {
        self.begin(source);
        let position = message.position();
        self.adopt_packets(position, from.turn());
        // A client of MQTT 3 gets a message only once if several of its subscriptions match it.
        let Connection { session, terms, .. } = &*self.connection;
        let is_overlap = terms.version == Version::V3
            && session.in_flight.unsent_for(self.source.place.partition, position).next().is_some();
        let granted = self.subscription(source.subscription).options.qos();
        let (_, delivery) = message.decode();
        let qos = granted.min(message::qos_of(delivery.metadata.headers));
        let in_flight = &mut self.connection.session.in_flight;
        let has_id = in_flight.find_unsent(self.source.place, position.previous()).is_some();
        if qos == Qos::ExactlyOnce && !is_overlap && !has_id && !self.was_delivered(position) {
            self.reserve(from, position.previous());
        }
    }
}

impl<'a, 'b> Deliveries<'a, 'b> {
    pub(super) fn new(
        connection: &'a mut Connection,
        buffers: &'a mut Buffers,
        out: &'a mut Writer<'b>,
    ) -> Self {
        let has_unsent = connection.session.in_flight.has_unsent();
        let has_shared = has_unsent && connection.session.in_flight.shared().next().is_some();
        Self {
            connection,
            buffers,
            out,
            source: Source::default(),
            has_unsent,
            has_shared,
            has_freed: false,
            has_refused: false,
            has_reserved: false,
            last_sent: SentKind::AwaitsAck,
            last_exception: None,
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

    /// Gives up the packets from before a split that each [`Heir`] has passed. `is_exhausted` means that no
    /// cursor has anything left to deliver, so that one which rests before a packet will not come to it
    /// either.
    pub(super) fn give_up_shared(&mut self, from: &mut Outgoing<'_>, is_exhausted: bool) {
        // A dismissed client has lost its cursors, and its next connection needs the packets.
        if !self.has_shared || from.client().is_dismissed() {
            return;
        }
        let in_flight = &mut self.connection.session.in_flight;
        let mut passed: Vec<&Packet> = in_flight.shared().collect();
        let mut examined = 0;
        for cursor in from.cursors() {
            examined += 1;
            let position = cursor.position.filter(|_| !cursor.is_waiting);
            if passed.is_empty() || (is_exhausted && position.is_some_and(|at| at >= cursor.log.head())) {
                continue;
            }
            examined += passed.len();
            let partition = cursor.log.partition;
            let heir = Heir::new(partition, &from.turn().config.classes);
            passed.retain(|packet| {
                let is_heir = packet.place.source == cursor.subscription.0 && heir.may_have(packet);
                !is_heir || position >= Some(from.turn().routes().continued(partition, packet.end()))
            });
        }
        from.turn_mut().work += work::of_subscribers(examined);
        let ids: Vec<u16> = passed.into_iter().map(|packet| packet.id).collect();
        self.has_freed |= in_flight.give_up(|packet| ids.contains(&packet.id));
    }

    /// The present partition has a message at this position, so the packets for it from before a split are
    /// its own.
    #[inline]
    fn adopt_packets(&mut self, message: Position, turn: &Turn) {
        if !self.has_shared {
            return;
        }
        let Source { place, partition, .. } = self.source;
        let heir = Heir::new(partition, &turn.config.classes);
        let session = &mut self.connection.session;
        session.in_flight.adopt(place.partition, message, session.classes_version, |packet| {
            // The partition may have begun a generation since the split that has kept the message (D21).
            packet.end().offset == message.offset
                && heir.may_have(packet)
                && turn.routes().continued(partition, packet.end()) == message
        });
    }

    /// Whether the client may lack a packet from before a split whose message was in a gap of the present
    /// partition.
    fn may_lack_shared(&self, gap: Gap, turn: &Turn) -> bool {
        let Source { place, partition, .. } = self.source;
        let continued = |position| turn.routes().continued(partition, position);
        let heir = Heir::new(partition, &turn.config.classes);
        self.connection.session.in_flight.shared().any(|packet| {
            let overlaps = packet.after < gap.to && gap.from < continued(packet.end());
            packet.place.source == place.source && heir.may_have(packet) && overlaps
        })
    }

    /// Notes that a packet has had to wait.
    const fn refuse(&mut self) -> Blocked {
        self.has_refused = true;
        Blocked
    }

    fn subscription(&self, source: SubscriptionId) -> &Subscription {
        let session = &self.connection.session;
        let index = session.index_of(number_of(source));
        &session.subscriptions[index.expect("a native subscription has its MQTT subscription")]
    }

    /// Moves what the session knows of earlier deliveries to a new generation, as far as that has the same
    /// messages (D21). The client then gets no acknowledged message again, and one that is in flight keeps
    /// its packet id.
    fn continue_in(&mut self, generation: Generation, turn: &Turn) {
        let Source { index, place, partition } = self.source;
        let continued = |position| {
            let continued = turn.routes().continued(partition, position);
            (continued.generation == generation).then_some(continued)
        };
        let session = &mut self.connection.session;
        if let Some(cursor) = session.subscriptions[index].cursor(place)
            && let Some(sent) = continued(cursor.sent)
        {
            cursor.advance(sent);
        }
        // A message beyond the common part of both generations is lost, so its packet is not moved, and is
        // given up by `pass`.
        let moved =
            |message: Position| continued(message).filter(|continued| continued.offset == message.offset);
        session.in_flight.move_messages(place, moved);
    }

    /// The native subscription has moved to a position. Unsent packets before it have lost their messages.
    fn pass(&mut self, to: Position, kind: SentKind, now: Time) {
        let Source { index, place, .. } = self.source;
        let session = &mut self.connection.session;
        if let Some(cursor) = session.subscriptions[index].cursor(place) {
            cursor.advance(to);
            match kind {
                SentKind::AwaitsAck => self.connection.ownership.note_change(now),
                SentKind::AtMostOnce | SentKind::Progress => self.connection.ownership.note_progress(now),
            }
        }
        self.has_freed |= self.has_unsent && session.in_flight.pass(place, to);
    }

    /// Whether the client has got everything up to a position on an earlier connection, as messages or as
    /// notices of gaps.
    fn was_delivered(&mut self, to: Position) -> bool {
        let Source { index, place, .. } = self.source;
        let session = &mut self.connection.session;
        let was_sent = session.subscriptions[index].cursor(place).is_some_and(|cursor| to <= cursor.sent);
        // The cursor has also passed the messages that were in flight, and those have to be sent again.
        was_sent && !(self.has_unsent && session.in_flight.has_unsent_before(place, to))
    }

    /// Adds a packet in flight for the message after a position, or for the gap from there to `gap_end`. If
    /// it has to wait for a save, it asks for that.
    ///
    /// It fails if the client has all the packets in flight that it allows, or if too many packet ids were
    /// used since the last save. The new packet has its id and counts as sent, so the caller has to write it
    /// or to change its stage.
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
        // A subscription that has to get its retained messages again restarts once nothing of it is in
        // flight, which a steady stream would prevent.
        let is_draining = subscription.owes_retained && subscription.is_tracked;
        let is_full = session.in_flight.len() >= usize::from(*in_flight_max)
            || (is_draining
                && session.in_flight.needs_message(|packet| packet.place.subscription_number() == number));
        // No acknowledgement will come for restored or reserved packets while an earlier message or a gap has
        // to be sent before them.
        let is_stuck = session.in_flight.sent() == 0 && !session.in_flight.awaits_save(ownership.saved());
        if is_full && !is_stuck {
            return Err(Waits);
        }
        // A successor skips only a fixed number of ids after the last saved one, so no more may be used.
        if ownership.is_persistent() && session.in_flight.needs_save() {
            ownership.require_save_for_ids();
            return Err(Waits);
        }
        let replay_to =
            subscription.cursor(place).and_then(|cursor| cursor.replay_to).filter(|end| after.offset < *end);
        // `push` sets the id of the packet, and the version 0 means that it waits for no save.
        let delivery = from.client().sent().plus(1);
        let packet = Packet {
            id: 0,
            qos,
            stage: Stage::Sent,
            place,
            after,
            replay_to,
            gap_end,
            classes_version: session.classes_version,
            is_shared: false,
            version: 0,
            delivery,
        };
        Ok(session.in_flight.push(packet))
    }

    /// Tells the client of a gap, if the client has subscribed to `$gap` and may lack something in it.
    ///
    /// The notice is a PUBLISH to the topic `$gap`. This fails if that needs a packet id and has to wait for
    /// one.
    fn report_gap(&mut self, from: &Outgoing<'_>, gap: Gap) -> Result<(), Waits> {
        let Some(qos) = self.connection.session.gap_qos() else { return Ok(()) };
        if self.was_delivered(gap.through) && !self.may_lack_shared(gap, from.turn()) {
            return Ok(());
        }
        let told_to =
            self.connection.extras.as_ref().and_then(|extras| extras.ranges.get(&self.source.place));
        if gap.reason == GapReason::Uncertain && told_to >= Some(&gap.through) {
            return Ok(());
        }
        let filter = &self.connection.session.subscriptions[self.source.index].filter;
        // The topic `a` of the filter `a/#` has its own cursor. Its gap may cover messages of `a/b` that the
        // client has received.
        let parent =
            filter.strip_suffix("/#").filter(|_| is_parent(SubscriptionId(self.source.place.source)));
        let event = Event::Gap {
            topic: parent.unwrap_or(filter),
            partition: self.source.partition,
            from: gap.from,
            to: gap.through,
            reason: gap.reason.label(),
        };
        let mut payload = Vec::new();
        event.write(&mut payload);
        let mut publish = Publish { qos, topic: GAP_FILTER, payload: &payload, ..Publish::default() };
        if self.is_too_long(&publish) {
            debug!(
                client = ?from.id(),
                "dropping a notice of a gap that is larger than the mqtt client allows"
            );
            return Ok(());
        }
        if qos != Qos::AtMostOnce {
            publish.id = self.add_packet(from, gap.from, qos, Some(gap.to))?.id;
        }
        publish.encode(self.connection.terms.version, self.out.bytes);
        if gap.through > gap.to {
            self.connection.extras.get_or_insert_default().ranges.insert(self.source.place, gap.through);
        }
        Ok(())
    }

    /// MQTT-3.1.2-25: the client gets nothing that is larger than it allows.
    fn is_too_long(&self, publish: &Publish<'_>) -> bool {
        let terms = &self.connection.terms;
        publish.encoded_len(terms.version) > terms.packet_bytes_max as usize
    }

    /// Writes a message, unless the client must not get it. `Ok` means that the subscription may pass the
    /// message.
    ///
    /// The message is skipped if it is the client's own and the subscription has No Local, if an overlapping
    /// subscription delivers it, or if an earlier connection has delivered it. One that is larger than the
    /// client allows is reported as a gap and counted as lost. `sub` is the index of the cursor in the
    /// broker.
    fn write_message(
        &mut self,
        from: &mut Outgoing<'_>,
        sub: SubIndex,
        message: Offered<'_>,
    ) -> Result<(), Waits> {
        let (entry, delivery) = message.decode();
        self.last_sent = SentKind::AtMostOnce;
        // The client has asked not to get its own messages.
        let Some(flags) = self.prepare(from, message, entry, &delivery) else {
            self.last_exception = Some(Extent::OWN);
            return Ok(());
        };
        let is_too_long = self.is_too_long(&packet_of(self.buffers, flags, delivery.body));
        self.last_exception = match flags.qos {
            _ if is_too_long => Some(Extent::TOO_LARGE),
            Qos::AtMostOnce => Some(Extent::AT_MOST_ONCE),
            Qos::AtLeastOnce | Qos::ExactlyOnce => None,
        };
        if flags.qos != Qos::AtMostOnce {
            self.last_sent = SentKind::AwaitsAck;
        }
        if self.is_sent_by_another(from, message, entry) {
            return Ok(());
        }
        if is_too_long {
            let to = message.position();
            self.report_gap(from, Gap::new(to.previous(), to, GapReason::Overflow))?;
            debug!(
                client = ?from.id(),
                partition = %self.source.partition,
                position = %to,
                "dropping a message that is larger than the mqtt client allows"
            );
            from.record_loss(sub, "larger than the client allows", 1);
        } else if let Assigned::Send(flags) = self.assign_id(from, message, flags)? {
            let packet = packet_of(self.buffers, flags, delivery.body);
            let version = self.connection.terms.version;
            if let Some(body) = message.log().large_body(message.index()) {
                // The payload follows in pieces, so that it is never copied as a whole.
                packet.encode_head(version, self.out.bytes);
                self.out.append_long(LongBody::new(Arc::clone(body)));
            } else {
                packet.encode(version, self.out.bytes);
            }
        }
        Ok(())
    }

    /// Whether the client gets the message whose topic is in the buffer through an overlapping subscription.
    /// That is so if one with at least the same QoS has sent it or has a packet id for it. At QoS 0 it is
    /// also so if one with a higher QoS is going to.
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
        if has_packet {
            return false;
        }
        let own = &session.subscriptions[index];
        let own_qos = own.options.qos();
        let arrived_at = entry.ingress.at_age(Duration::ZERO);
        // Each new subscription gets the retained messages, even if another one has got them too.
        if offered.is_replayed_value() {
            return false;
        }
        let mut others = session.overlaps.of(own.number).filter_map(|number| session.index_of(number));
        others.any(|other| {
            let other = &session.subscriptions[other];
            from.turn_mut().work += work::MATCH;
            let gets_message = other.options.qos() >= own_qos
                && can_overlap(&other.filter, &self.buffers.topic)
                && session.overlaps.had_begun(other.number, own.number, arrived_at);
            if !gets_message {
                return false;
            }
            let will_send = own_qos == Qos::AtMostOnce && other.options.qos() > own_qos;
            let has_id = || {
                session.in_flight.unsent_for(place.partition, position).any(|number| number == other.number)
            };
            let has_passed = |cursor: CursorView<'_>| {
                number_of(cursor.subscription) == other.number
                    && cursor.log.partition == self.source.partition
                    && cursor.log.name().selects(offered.topic())
                    && cursor.position >= Some(position)
            };
            will_send || has_id() || from.cursors().any(has_passed)
        })
    }

    /// Puts the topic and the properties of a message into the buffers, and returns the flags of its packet.
    /// `None` if the client does not want its own message.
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
        // Only the log of a filter stores the topic with each message.
        names::from_native(topic.unwrap_or(&offered.log().text), &mut buffers.topic);
        buffers.metadata.clear();
        if self.connection.terms.version == Version::V5 {
            if subscription.identifier > 0 {
                Property::SubscriptionId.put(Value::Number(subscription.identifier), &mut buffers.metadata);
            }
            message::encode_properties(metadata.headers, &mut buffers.metadata);
            if let Some(left) = entry.time_left(from.now()) {
                // The time is rounded up, so that a message that is still valid does not arrive with 0
                // seconds.
                let left_s = left.as_millis().div_ceil(1000) as u32;
                Property::MessageExpiry.put(Value::Number(left_s), &mut buffers.metadata);
            }
        }
        Some(Publish {
            qos: options.qos().min(message::qos_of(metadata.headers)),
            is_retained: offered.is_replayed_value()
                || (metadata.is_last_value && options.keeps_retain_flag()),
            ..Publish::default()
        })
    }

    /// Gives a message its packet id, if it needs one. For QoS 2 in a persistent session, the first call only
    /// reserves the id and asks for a save.
    fn assign_id(
        &mut self,
        from: &Outgoing<'_>,
        message: Offered<'_>,
        flags: Publish<'static>,
    ) -> Result<Assigned, Waits> {
        let position = message.position();
        let after = position.previous();
        let Connection { session, ownership, terms: Terms { in_flight_max, .. }, .. } = &mut *self.connection;
        // An unsent packet has its id already, and only needs space among those that the client allows.
        let has_quota = self.has_unsent && session.in_flight.sent() < usize::from(*in_flight_max);
        if self.has_unsent
            && let Some(packet) = session.in_flight.find_unsent(self.source.place, after)
        {
            // The new connection may allow fewer packets in flight than the former one, and a reserved id has
            // to be saved first.
            if !has_quota || packet.version > ownership.saved() {
                return Err(Waits);
            }
            let is_duplicate = std::mem::replace(&mut packet.stage, Stage::Sent) == Stage::Restored;
            packet.delivery = from.client().sent().plus(1);
            return Ok(Assigned::Send(Publish { id: packet.id, qos: packet.qos, is_duplicate, ..flags }));
        }
        match flags.qos {
            // A resumed subscription begins at its oldest packet in flight, and so passes acknowledged
            // messages again.
            _ if self.was_delivered(position) => Ok(Assigned::Delivered),
            Qos::AtMostOnce => Ok(Assigned::Send(flags)),
            // A successor that did not know the id would send the message under another one, and the client
            // would get it twice.
            Qos::ExactlyOnce if self.connection.ownership.is_persistent() => {
                self.has_reserved = self.reserve(from, after);
                Err(Waits)
            }
            qos @ (Qos::AtLeastOnce | Qos::ExactlyOnce) => {
                let gap_end = None;
                let id = self.add_packet(from, after, qos, gap_end)?.id;
                Ok(Assigned::Send(Publish { id, ..flags }))
            }
        }
    }

    /// Reserves a packet id for the message at QoS 2 after a position. Returns false if it has to wait for
    /// that.
    ///
    /// It asks for a save of the session, and the packet stays unsent until that is stored.
    fn reserve(&mut self, from: &Outgoing<'_>, after: Position) -> bool {
        let gap_end = None;
        let Ok(packet) = self.add_packet(from, after, Qos::ExactlyOnce, gap_end) else { return false };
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
