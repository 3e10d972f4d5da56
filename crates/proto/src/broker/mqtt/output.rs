//! Output: writes replies and deliveries, and moves the cursors at once.

use super::connection::{Connection, Terms};
use super::replies::Content;
use super::session::{GAP_FILTER, Packet, Place, Stage, number_of};
use super::{Buffers, Mqtt, message, reasons};
use crate::broker::base::stats::Stat;
use crate::broker::base::{SubIndex, work};
use crate::broker::clients::{CloseDetail, Phase};
use crate::broker::log::frames::IndexEntry;
use crate::broker::subscription::delivery::{Lookahead, Next, Outgoing};
use crate::http::Event;
use crate::ids::ConnectionId;
use crate::time::Time;
use multibeam_wire::mqtt::{self, Ack, AckKind, Properties, Property, Publish, Qos, Value, Version, names};
use multibeam_wire::{CloseCode, Delivery, GapReason, Offset, Position};

/// Why the deliveries of one native subscription have stopped.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stop {
    /// It has nothing more.
    Exhausted,
    /// The output is full, or the turn's work is used up.
    Full,
    /// It waits for an acknowledgement or a save.
    Blocked,
    TooSlow,
}

/// A connection whose output is being written.
struct Writer<'a> {
    connection: &'a mut Connection,
    buffers: &'a mut Buffers,
    from: Outgoing<'a>,
    out: &'a mut Vec<u8>,
    /// The limits for the length of `out` and for the work of the turn.
    end: usize,
    work_max: u64,
    /// Some packets in flight have an id, but are not sent yet.
    has_unsent: bool,
    /// Such packets were given up, so a subscription that was blocked may go on.
    has_freed: bool,
}

/// A native subscription in one partition, whose messages are being written.
#[derive(Clone, Copy)]
struct Source {
    sub: SubIndex,
    /// The index of its MQTT subscription.
    index: usize,
    place: Place,
}

impl Mqtt<'_> {
    /// See [`crate::Shard::stage`]. It exceeds `bytes_max` by at most one message with its gaps.
    pub(crate) fn stage(
        &mut self,
        id: ConnectionId,
        bytes_max: usize,
        out: &mut Vec<u8>,
        now: Time,
    ) -> usize {
        let (start, work_max) = (out.len(), self.broker.turn().end_of_share());
        let connection = &mut *self.state.connections[id.slot];
        let (has_unsent, end) = (connection.session.in_flight.has_unsent(), start + bytes_max);
        let (buffers, from) = (&mut self.state.buffers, self.broker.outgoing(id, now));
        let is_too_slow =
            Writer { connection, buffers, from, out, end, work_max, has_unsent, has_freed: false }.write()
                == Stop::TooSlow;
        self.broker.turn().work += work::of_bytes(out.len() - start);
        self.broker.end_output(id, now);
        if is_too_slow {
            self.broker.turn().stats.add(Stat::TooSlow, 1);
            self.broker.close(id, CloseCode::TooSlow);
        }
        self.settle(id, now);
        self.resume_if_possible(id);
        out.len() - start
    }
}

impl Writer<'_> {
    fn is_full(&self) -> bool {
        self.out.len() >= self.end || self.from.turn.work >= self.work_max
    }

    fn write(&mut self) -> Stop {
        let phase = self.from.client.phase();
        if self.connection.is_ended || matches!(phase, Phase::Connecting | Phase::Ending) {
            return Stop::Exhausted;
        }
        let (version, saved) = (self.connection.terms.version, self.connection.ownership.saved());
        while let Some(content) = self.connection.replies.pop(saved) {
            self.from.turn.work += 1;
            match content {
                Content::Ack(ack) | Content::Receiving(ack, _) => ack.encode(version, self.out),
                Content::PingResp => mqtt::Packet::PingResp.encode(version, self.out),
                Content::Encoded { packet, .. } => self.out.extend_from_slice(&packet),
            }
            if self.out.len() >= self.end {
                return Stop::Full;
            }
        }
        if let Phase::Closing(code) = phase {
            self.write_end(code);
        } else if self.connection.is_acknowledged {
            self.connection
                .session
                .in_flight
                .release(saved)
                .for_each(|id| Ack::new(AckKind::PubRel, id).encode(version, self.out));
            if self.connection.may_deliver() {
                return self.write_deliveries();
            }
        }
        Stop::Exhausted
    }

    /// Writes the CONNACK that refuses the connection, or the DISCONNECT that ends it.
    fn write_end(&mut self, code: CloseCode) {
        let Connection { terms: Terms { version, .. }, close_reason, is_acknowledged, .. } = *self.connection;
        let mut text = Vec::new();
        // The reason code is enough for a client with a bug, or one that is replaced.
        if !matches!(code, CloseCode::BadMqtt | CloseCode::TakenOver | CloseCode::HeartbeatTimeout)
            && let Some(CloseDetail::Text(detail)) = self.from.close_detail
        {
            Property::ReasonString.put(Value::Text(detail), &mut text);
        }
        let properties =
            Properties::from_encoded(if text.len() + 8 > self.connection.terms.packet_bytes_max as usize {
                &[]
            } else {
                &text
            });
        let last = if is_acknowledged {
            let reason = close_reason.or(reasons::of_close(code)).filter(|_| version == Version::V5);
            reason.map(|reason| mqtt::Packet::Disconnect { reason, properties })
        } else {
            let reason = reasons::of_refusal(code, close_reason, version);
            reason.map(|reason| mqtt::Packet::ConnAck { is_session_present: false, reason, properties })
        };
        last.into_iter().for_each(|packet| packet.encode(version, self.out));
        self.connection.is_ended = true;
    }

    fn write_deliveries(&mut self) -> Stop {
        let (mut next, mut is_blocked) = (self.from.client.cursors.first_pending(), false);
        while let Some(sub) = next {
            next = self.from.client.cursors.pending_after(sub);
            let before = self.out.len();
            match self.write_source(sub) {
                Stop::Exhausted => {
                    self.from.requeue(sub, false);
                    if self.is_full() {
                        return Stop::Full;
                    }
                }
                Stop::Blocked => {
                    is_blocked = true;
                    // Subscriptions take turns. The packets that hold the others up may belong to a later one.
                    if self.out.len() > before {
                        self.from.requeue(sub, true);
                    }
                    if !self.has_unsent
                        && self.connection.session.in_flight.len()
                            >= self.connection.terms.in_flight_max.into()
                    {
                        break;
                    }
                }
                stop @ (Stop::Full | Stop::TooSlow) => {
                    self.from.requeue(sub, true);
                    return stop;
                }
            }
        }
        self.from.count(Stat::WindowFull, is_blocked.into());
        self.connection.is_blocked = is_blocked && !self.has_freed;
        Stop::Exhausted
    }

    fn write_source(&mut self, sub: SubIndex) -> Stop {
        let mut ahead = self.from.lookahead(sub).expect("only subscriptions that have started are pending");
        let id = self.from.client.cursors[sub].id;
        let index = self
            .connection
            .session
            .index_of(number_of(id))
            .expect("a native subscription has its MQTT subscription");
        let source =
            Source { sub, index, place: Place { source: id.0, partition: ahead.log.partition.number() } };
        while let Some(next) = ahead.next() {
            self.from.turn.work += work::MATCH;
            let written = match next {
                Next::Pause => Err(Stop::Full),
                Next::TooSlow => Err(Stop::TooSlow),
                Next::Progress(to) => {
                    self.from.progress_sent(sub, to);
                    self.pass(source, to);
                    Ok(())
                }
                Next::Deliver { gaps, message, is_conflated } => {
                    let replaced = message.filter(|_| is_conflated).and_then(|index| ahead.log.prev(index));
                    let replaced = replaced.map(|offset| (ahead.log.position(offset), GapReason::Conflated));
                    let mut gaps = gaps.into_iter().flatten().map(|gap| (gap.to, gap.reason)).chain(replaced);
                    gaps.try_for_each(|(to, reason)| self.write_gap(source, to, reason)).and_then(|()| {
                        message.map_or(Ok(()), |index| self.write_message(source, &mut ahead, index))
                    })
                }
            };
            match written {
                Err(stop) => return stop,
                Ok(()) if self.is_full() && !ahead.is_at_end() => return Stop::Full,
                Ok(()) => {}
            }
        }
        Stop::Exhausted
    }

    /// The native subscription has moved to a position. Unsent packets before it have lost their messages.
    fn pass(&mut self, source: Source, to: Position) {
        let session = &mut self.connection.session;
        if let Some(cursor) = session.subscriptions[source.index].cursor(source.place) {
            cursor.advance(to);
            self.connection.ownership.note_change(self.from.now);
        }
        self.has_freed |= self.has_unsent
            && session.in_flight.give_up(|packet| packet.place == source.place && packet.after < to);
    }

    /// Whether an earlier connection has sent everything up to a position.
    fn was_sent(&mut self, source: Source, to: Position) -> bool {
        self.connection.session.subscriptions[source.index]
            .cursor(source.place)
            .is_some_and(|cursor| to <= cursor.sent)
    }

    /// Adds a packet in flight, unless it has to wait.
    fn add_packet(
        &mut self,
        source: Source,
        after: Position,
        qos: Qos,
        is_gap: bool,
    ) -> Result<&mut Packet, Stop> {
        let Connection { session, ownership, terms: Terms { in_flight_max, .. }, .. } = &mut *self.connection;
        let subscription = &mut session.subscriptions[source.index];
        let (number, is_draining) =
            (subscription.number, subscription.owes_retained && subscription.is_tracked);
        let is_full = session.in_flight.len() >= usize::from(*in_flight_max)
            || (is_draining && session.in_flight.needs_message(|packet| packet.place.source / 2 == number));
        // No acknowledgement will come for restored packets, and their subscriptions may first have to send something else.
        // Nor will one come for a reserved packet whose message is gone. It is given up only after the gap is sent.
        let is_stuck = session.in_flight.are_all_restored() || (is_gap && session.in_flight.sent() == 0);
        if is_full && !is_stuck {
            return Err(Stop::Blocked);
        } else if ownership.is_persistent() && session.in_flight.needs_save() {
            ownership.require_save_for_ids();
            return Err(Stop::Blocked);
        }
        let replay_to = subscription
            .cursor(source.place)
            .and_then(|cursor| cursor.replay_to)
            .filter(|end| after.offset < *end);
        let (place, delivery) = (source.place, self.from.client.window.sent().plus(1));
        let packet =
            Packet { id: 0, qos, stage: Stage::Sent, place, after, replay_to, is_gap, version: 0, delivery };
        Ok(session.in_flight.push(packet))
    }

    /// Moves past a gap, and tells the client of it if that has subscribed to `$gap`.
    fn write_gap(&mut self, source: Source, to: Position, reason: GapReason) -> Result<(), Stop> {
        let from = self.from.client.cursors[source.sub].cursor;
        if to <= from {
            return Ok(());
        }
        let is_lost = |packet: &Packet| {
            packet.place == source.place && packet.after < to && packet.stage != Stage::Sent
        };
        let is_news = !self.was_sent(source, to) || self.connection.session.in_flight.needs_message(is_lost);
        if is_news {
            self.write_notice(source, (from, to), reason)?;
        }
        self.from.gap_sent(source.sub, to, reason);
        self.pass(source, to);
        Ok(())
    }

    fn write_notice(
        &mut self,
        source: Source,
        (from, to): (Position, Position),
        reason: GapReason,
    ) -> Result<(), Stop> {
        let Some(qos) = self.connection.session.gap_qos() else { return Ok(()) };
        let (topic, partition) = (
            &self.connection.session.subscriptions[source.index].filter,
            self.from.log(source.sub).partition,
        );
        let mut payload = Vec::new();
        Event::Gap { topic, partition, from, to, reason: reason.label() }.write(&mut payload);
        let mut publish = Publish { qos, topic: GAP_FILTER, payload: &payload, ..Publish::default() };
        if publish.encoded_len(self.connection.terms.version)
            > self.connection.terms.packet_bytes_max as usize
        {
            return Ok(());
        }
        if qos != Qos::AtMostOnce {
            publish.id = self.add_packet(source, from, qos, true)?.id;
        }
        publish.encode(self.connection.terms.version, self.out);
        Ok(())
    }

    /// Puts the topic and the properties of a message into the buffers, and returns the flags of its packet. `None` if the client does not
    /// want its own message.
    fn prepare(
        &mut self,
        source: Source,
        ahead: &Lookahead<'_>,
        (entry, &Delivery { topic, metadata, .. }): (IndexEntry, &Delivery<'_>),
    ) -> Option<Publish<'static>> {
        let (subscription, buffers) =
            (&self.connection.session.subscriptions[source.index], &mut *self.buffers);
        let options = subscription.options;
        if options.is_no_local() && message::is_from(metadata.headers, self.from.client.public_id()) {
            return None;
        }
        names::from_native(topic.unwrap_or(&ahead.log.text), &mut buffers.topic);
        buffers.metadata.clear();
        if self.connection.terms.version == Version::V5 {
            if subscription.identifier > 0 {
                Property::SubscriptionId.put(Value::Number(subscription.identifier), &mut buffers.metadata);
            }
            message::encode_properties(metadata.headers, &mut buffers.metadata);
            if let Some(left) = entry.time_left(self.from.now) {
                Property::MessageExpiry
                    .put(Value::Number(left.as_millis().div_ceil(1000) as u32), &mut buffers.metadata);
            }
        }
        Some(Publish {
            qos: options.qos().min(message::qos_of(metadata.headers)),
            is_retained: ahead.is_replaying_values()
                || (metadata.is_last_value && options.keeps_retain_flag()),
            ..Publish::default()
        })
    }

    fn write_message(&mut self, source: Source, ahead: &mut Lookahead<'_>, index: u64) -> Result<(), Stop> {
        let (log, version) = (ahead.log, self.connection.terms.version);
        let (entry, delivery) = log.message(index).expect("the message is in the log");
        let (position, after) = (log.position(entry.offset), log.position(Offset(entry.offset.0 - 1)));
        if let Some(flags) = self.prepare(source, ahead, (entry, &delivery)) {
            let (topic, properties) = (&self.buffers.topic, Properties::from_encoded(&self.buffers.metadata));
            if (Publish { topic, properties, payload: delivery.body, ..flags }).encoded_len(version)
                > self.connection.terms.packet_bytes_max as usize
            {
                // MQTT-3.1.2-25: the client gets nothing that is larger than it allows.
                if !self.was_sent(source, position) {
                    self.write_notice(source, (after, position), GapReason::Overflow)?;
                }
            } else if let Some(flags) = self.assign_id(source, flags, (after, position), ahead)? {
                let (topic, properties) =
                    (&self.buffers.topic, Properties::from_encoded(&self.buffers.metadata));
                Publish { topic, properties, payload: delivery.body, ..flags }.encode(version, self.out);
            }
        }
        let batch = ahead.take(1, false);
        self.from.charge_one(source.sub, batch.to, 0);
        self.from.messages_sent(source.sub, &batch);
        self.pass(source, position);
        Ok(())
    }

    /// Gives a message its packet id. Returns `None` if an earlier connection has completed its delivery.
    fn assign_id(
        &mut self,
        source: Source,
        flags: Publish<'static>,
        (after, position): (Position, Position),
        ahead: &mut Lookahead<'_>,
    ) -> Result<Option<Publish<'static>>, Stop> {
        let Connection { session, ownership, terms: Terms { in_flight_max, .. }, .. } = &mut *self.connection;
        let has_quota = self.has_unsent && session.in_flight.sent() < usize::from(*in_flight_max);
        if let Some(packet) =
            self.has_unsent.then(|| session.in_flight.find_unsent(source.place, after)).flatten()
        {
            if !has_quota || packet.version > ownership.saved() {
                return Err(Stop::Blocked);
            }
            let is_duplicate = std::mem::replace(&mut packet.stage, Stage::Sent) == Stage::Restored;
            packet.delivery = self.from.client.window.sent().plus(1);
            return Ok(Some(Publish { id: packet.id, qos: packet.qos, is_duplicate, ..flags }));
        }
        match flags.qos {
            _ if self.was_sent(source, position) => Ok(None),
            Qos::AtMostOnce => Ok(Some(flags)),
            Qos::ExactlyOnce if self.connection.ownership.is_persistent() => {
                Err(self.reserve(source, after, ahead))
            }
            qos @ (Qos::AtLeastOnce | Qos::ExactlyOnce) => {
                Ok(Some(Publish { id: self.add_packet(source, after, qos, false)?.id, ..flags }))
            }
        }
    }

    /// Reserves packet ids for a message at QoS 2 and for those that follow it, so that one save covers them all.
    fn reserve(&mut self, source: Source, mut after: Position, ahead: &mut Lookahead<'_>) -> Stop {
        while let Ok(packet) = self.add_packet(source, after, Qos::ExactlyOnce, false) {
            packet.stage = Stage::Reserved;
            let version = self.connection.ownership.require_save();
            self.connection
                .session
                .in_flight
                .find_unsent(source.place, after)
                .into_iter()
                .for_each(|packet| packet.version = version);
            self.has_unsent = true;
            ahead.take(1, false);
            let Some(Next::Deliver { gaps: [None, None], message: Some(index), is_conflated: false }) =
                ahead.next()
            else {
                break;
            };
            let (entry, delivery) = ahead.log.message(index).expect("the message is in the log");
            after = ahead.log.position(Offset(entry.offset.0 - 1));
            let is_reserved = self.connection.session.in_flight.find_unsent(source.place, after).is_some();
            if is_reserved || message::qos_of(delivery.metadata.headers) != Qos::ExactlyOnce {
                break;
            }
        }
        Stop::Blocked
    }
}
