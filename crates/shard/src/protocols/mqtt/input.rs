//! Input: decodes the packets of a client, and handles its publishes and acknowledgements.

use super::connection::{Connection, Wait};
use super::message::Origin;
use super::ownership::NO_SAVE;
use super::replies::Content;
use super::session::Acknowledged;
use super::{Mqtt, message, reasons};
use crate::driver::protocol::Received;
use crate::protocols::mqtt::will_mark::{BIRTH_HEADER, WillMark};
use multibeam_broker::clients::Phase;
use multibeam_broker::interface::{Author, Halted};
use multibeam_broker::numbers::RequestNumber;
use multibeam_broker::turn::work;
use multibeam_model::identity::unordered_producer;
use multibeam_model::mutations::{self, Mutation};
use multibeam_model::{ConnectionId, Time};
use multibeam_token::digest;
use multibeam_wire::limits::{BODY_BYTES_MAX, TOPIC_BYTES_MAX};
use multibeam_wire::mqtt::{
    Ack, AckKind, Packet, Properties, Property, Publish, Qos, Version, Violation, decode, names, reason,
};
use multibeam_wire::{CloseCode, Direction, ErrorCode, Headers, ProducerId, Step, flow};
use smol_str::SmolStr;
use tracing::debug;

/// The longest packet of a client that is decoded in place. Only a PUBLISH may be longer, see
/// [`super::large_packets`].
pub(super) const PACKET_BYTES_MAX: usize = BODY_BYTES_MAX;

/// The longest CONNECT. It bounds what a node buffers for a client that is not admitted yet.
const CONNECT_BYTES_MAX: usize = 32 * 1024;

/// Topic aliases that a client may use for its publishes.
pub(super) const ALIASES_MAX: u16 = 10;

/// Replaces `out` by the native form of a topic name. No native name is shorter than a third of the MQTT one,
/// so a longer name is not translated, and becomes an invalid one.
pub(super) fn native_topic(topic: &str, out: &mut String) {
    if topic.len() > 3 * TOPIC_BYTES_MAX { out.clear() } else { names::to_native(topic, out) }
}

/// Whether this is the topic in which a bridge of mosquitto announces that it is connected. The node accepts
/// such a message or will and stores nothing, because a bridge gives up after a refusal. Connection events
/// tell the same.
pub(super) fn is_bridge_state(topic: &str) -> bool {
    topic.strip_prefix("$SYS/broker/connection/").is_some_and(|rest| rest.ends_with("/state"))
}

impl Mqtt<'_> {
    /// Handles packets until the input is used up, or the connection is paused or closed.
    ///
    /// The result has the number of bytes that are `used`, and the caller passes the others again. If these
    /// end in an incomplete packet, `needed` is the number of bytes from `used` on with which a further call
    /// is of use, and otherwise it is 0.
    pub(super) fn handle_packets(&mut self, id: ConnectionId, bytes: &[u8], now: Time) -> Received {
        let mut used = 0;
        // A packet that is halted stays in the input. The next iteration then finds the connection stalled or
        // closing, and ends the loop.
        let needed = loop {
            let version = self.state[id.slot].terms.version;
            let client = self.client(id);
            let bytes_max =
                if client.phase() == Phase::Connecting { CONNECT_BYTES_MAX } else { PACKET_BYTES_MAX };
            // `check_share` stalls the connection until the next turn if it has used up its share of this one
            // and has input left.
            if !client.accepts_input() {
                // The rest of the input of a closing connection is discarded.
                return Received { used: bytes.len(), needed: 0 };
            } else if client.stalled().is_some() {
                break 0;
            } else if self.broker.check_share(id, used < bytes.len()).is_err() {
                continue;
            }
            // A PUBLISH that is too long for the input buffer is collected piece by piece, and handled once
            // it is complete.
            if let Some(length) = self.large_packet_length(id, &bytes[used..]) {
                let received = self.receive_large(id, &bytes[used..], length, now);
                used += received.used;
                if received.needed > 0 {
                    break received.needed;
                }
                continue;
            }
            match decode(&bytes[used..], version, Direction::ToNode, bytes_max) {
                Ok(Step::Partial(needed)) => break needed,
                Ok(Step::Frame(packet, length)) => {
                    let payload =
                        if let Packet::Publish(publish) = &packet { publish.payload.len() } else { 0 };
                    self.broker.turn().work += work::FRAME + work::of_parsed(length - payload);
                    if self.handle_packet(id, &packet, now).is_ok() {
                        used += length;
                        self.connection(id).received_at = now;
                    }
                }
                Err(violation) => {
                    if self.client(id).phase() == Phase::Connecting {
                        // The refusal has to be encoded in the version that the CONNECT names.
                        self.connection(id).terms.version = multibeam_wire::mqtt::connect_version(bytes);
                    }
                    self.reject(id, violation);
                }
            }
        };
        // An acknowledgement may have ended the wait of a subscription that has to get its retained messages
        // again.
        self.replay_retained(id, now);
        self.broker.touch(id);
        Received { used, needed }
    }

    /// Handles one decoded packet. Until its CONNECT is accepted, a client may send nothing else. After
    /// [`Halted`], the packet is not used up, and comes again if the connection is resumed.
    pub(super) fn handle_packet(
        &mut self,
        id: ConnectionId,
        packet: &Packet<'_>,
        now: Time,
    ) -> Result<(), Halted> {
        let client = self.broker.client(id);
        // This bounds the replies of a client that sends without reading.
        if !self.state[id.slot].is_over(Wait::Replies, client) {
            self.wait(id, Wait::Replies)?;
        }
        let connection = self.connection(id);
        // A packet that comes before the CONNACK is sent does not show that the client has got that.
        if connection.is_acknowledged && !connection.replies.has_barrier() {
            // After the first such packet, a new persistent session is saved, and so counts as present.
            connection.ownership.handle_packet(packet, now);
        }
        match (packet, connection.is_acknowledged) {
            (Packet::Connect(connect), false) => return self.handle_connect(id, connect, now),
            (Packet::Publish(publish), true) => return self.handle_publish(id, publish, now),
            (Packet::Subscribe { id: packet_id, properties, filters }, true) => {
                return self.handle_subscribe(id, *packet_id, *properties, *filters, now);
            }
            (Packet::Unsubscribe { id: packet_id, filters }, true) => {
                return self.handle_unsubscribe(id, *packet_id, *filters, now);
            }
            (Packet::Ack(ack), true) => self.handle_ack(id, *ack, now),
            (Packet::PingReq, true) => {
                let connection = self.connection(id);
                // Like all answers, this waits for the save with which a new session becomes present.
                connection.replies.push_after_save(Content::PingResp, connection.ownership.present_from());
                // A ping is taken as a sign that the client is idle, so its buffers are freed.
                connection.release_memory();
                self.broker.handle_idle(id);
            }
            (Packet::Disconnect { reason, properties }, true) => {
                self.handle_disconnect(id, *reason, *properties)
            }
            _ => {
                let violation = Violation::protocol("CONNECT must be the first packet, and come only once");
                return Err(self.reject(id, violation));
            }
        }
        Ok(())
    }

    /// Closes the connection at the wish of its client, which may set another session expiry and keep its
    /// will. A session without an expiry must not get one now.
    fn handle_disconnect(&mut self, id: ConnectionId, reason: u8, properties: Properties<'_>) {
        let granted_s = self.connection(id).ownership.expiry_s();
        let expiry_s = properties
            .number(Property::SessionExpiry)
            .map_or(granted_s, |asked_s| self.limit_expiry(asked_s));
        if expiry_s > 0 && granted_s == 0 {
            let violation =
                Violation::protocol("DISCONNECT sets a session expiry, although CONNECT had none");
            self.reject(id, violation);
            return;
        }
        // MQTT-3.1.2-8: only a normal disconnection discards the will.
        let keeps_will = reason != reason::SUCCESS;
        debug!(client = ?id, reason, expiry_s, keeps_will, "mqtt client disconnects");
        self.connection(id).ownership.handle_disconnect(expiry_s, keeps_will);
        self.broker.close(id, CloseCode::Normal);
    }

    /// Handles the PUBREL for a message of the client, and the PUBACK, PUBREC or PUBCOMP for a delivery.
    /// PUBREC and PUBREL for an unknown packet are repetitions, and get the same answer as the first time. An
    /// acknowledgement of the wrong kind closes the connection.
    fn handle_ack(&mut self, id: ConnectionId, ack: Ack, now: Time) {
        let connection = self.connection(id);
        let session = &mut connection.session;
        let ownership = &mut connection.ownership;
        if ack.kind == AckKind::PubRel {
            // The client may use the packet id again after PUBCOMP, so that waits until the id is gone from
            // the owned value.
            let version =
                if session.has_received(ack.id) { ownership.require_save() } else { ownership.required() };
            session.received.iter_mut().for_each(|received| received.release(ack.id));
            connection.replies.push_after_save(Content::Ack(Ack::new(AckKind::PubComp, ack.id)), version);
            return;
        }
        match session.in_flight.handle_ack(ack, || ownership.require_save()) {
            Ok(Acknowledged::InFlight) => {
                ownership.note_change(now);
                // Deliveries may have waited for space among the packets in flight.
                connection.blocked_to = None;
            }
            Ok(Acknowledged::Unknown)
                if ack.kind == AckKind::PubRec && ack.reason < reason::UNSPECIFIED_ERROR =>
            {
                debug!(client = ?id, packet_id = ack.id, "releasing an mqtt packet that is not in flight");
                connection.replies.push(Content::Ack(Ack::new(AckKind::PubRel, ack.id)));
            }
            Ok(Acknowledged::Unknown) => {
                debug!(client = ?id, ?ack, "ignoring an mqtt acknowledgement for no packet in flight");
            }
            Err(violation) => _ = self.reject(id, violation),
        }
    }

    /// Passes a message to the broker, and queues its acknowledgement. All waits come before that, because
    /// the packet is handled again after each of them.
    ///
    /// The acknowledgement is sent once the publish has its result. A repeated message at QoS 2 only gets its
    /// earlier answer again. The sequence numbers of such messages contain the `epoch` of `Received`, see
    /// `session/received.rs`.
    fn handle_publish(&mut self, id: ConnectionId, publish: &Publish<'_>, now: Time) -> Result<(), Halted> {
        if is_bridge_state(publish.topic) && publish.properties.number(Property::TopicAlias).is_none() {
            let kind = if publish.qos == Qos::ExactlyOnce { AckKind::PubRec } else { AckKind::PubAck };
            if publish.qos > Qos::AtMostOnce {
                self.connection(id).replies.push(Content::Ack(Ack::new(kind, publish.id)));
            }
            return Ok(());
        }
        self.await_predecessors(id)?;
        // A refusal may end the connection. The client would then repeat all earlier messages that it has no
        // answer for.
        if !self.broker.is_within_rate(id, now) {
            self.wait(id, Wait::Requests)?;
        }
        // This stalls a client with too many unanswered requests, and closes one that is dismissed or whose
        // token has expired.
        self.broker.check_request(id, now)?;
        self.resolve_topic(id, publish)?;
        let mut content = None;
        if publish.qos == Qos::ExactlyOnce {
            if self.answer_if_received(id, publish.id) {
                return Ok(());
            }
            self.await_epoch(id)?;
            // Only a persistent session can get the message again on another connection.
            if self.connection(id).ownership.is_persistent() {
                content = Some(self.digest_of(publish));
            }
        }
        // The session remembers this much of a refused message, to tell its repetition from a new message
        // with the same packet id.
        let fingerprint = content.unwrap_or(0) as u32;
        if content.is_some() && publish.is_duplicate && self.answer_if_refused(id, publish.id, fingerprint) {
            return Ok(());
        }
        let of_qos_2 = content.map(|content| self.qos_2_producer_and_number(id, publish.id, content));
        let origin = self.connection(id).session.has_no_local().then(|| self.origin(id));
        // A message to the topic of the client's own will cancels the delayed will of an earlier connection.
        let birth = self.birth_mark(id);
        let connection = &mut self.state.connections[id.slot];
        let buffers = &mut self.state.buffers;
        let client = self.broker.client(id);
        message::encode_headers(publish, origin, &mut buffers.metadata);
        if let Some(mark) = birth {
            mark.append(BIRTH_HEADER, &mut buffers.metadata);
        }
        let own = (connection.producer.id(client), connection.producer.last_number + 1);
        let (producer, number) = of_qos_2.unwrap_or(own);
        let native = multibeam_wire::Publish {
            ttl_ms: message::ttl_ms(publish),
            headers: Headers::from_encoded(&buffers.metadata),
            is_last_value: publish.is_retained,
            ..multibeam_wire::Publish::new(number, &buffers.topic, publish.payload)
        };
        let credit =
            flow::credit((buffers.topic.len() + buffers.metadata.len() + publish.payload.len()) as u32);
        let order = connection.ordered(publish.qos, &self.broker.turn().config.classes);
        let author = Author { producer: Some(producer), ..Author::CLIENT };
        // `Halted` means that the broker has not taken the message. A refusal comes later, as an answer.
        let request = self.broker.publish_as(id, author, &native, order, credit, now)?;
        connection.producer.last_number += 1;
        match publish.qos {
            Qos::AtMostOnce => {}
            Qos::AtLeastOnce => {
                let ack = Content::Ack(Ack::new(AckKind::PubAck, publish.id));
                connection.replies.push_after_publish(ack, request, connection.ownership.present_from());
            }
            Qos::ExactlyOnce => {
                let ack = Ack::new(AckKind::PubRec, publish.id);
                // The save that it waits for is only required once the publish has its result.
                connection.replies.push_after_publish(
                    Content::Receiving { ack, fingerprint },
                    request,
                    NO_SAVE,
                );
            }
        }
        Ok(())
    }

    /// Until its PUBREL, a PUBLISH at QoS 2 with the same packet id is a repetition, which must not be
    /// stored. Returns whether this is one, and has got its PUBREC queued again.
    fn answer_if_received(&mut self, id: ConnectionId, packet_id: u16) -> bool {
        let connection = self.connection(id);
        let is_repeated =
            connection.session.has_received(packet_id) || connection.replies.is_receiving(packet_id);
        if is_repeated {
            debug!(client = ?id, packet_id, "ignoring a repeated mqtt publish at qos 2");
            let ack = Content::Ack(Ack::new(AckKind::PubRec, packet_id));
            connection.replies.push_after_save(ack, connection.ownership.required());
        }
        is_repeated
    }

    /// A client repeats a refused message at QoS 2 if it has missed the PUBREC. Returns whether this is such
    /// a message, and has got the same refusal queued again.
    fn answer_if_refused(&mut self, id: ConnectionId, packet_id: u16, fingerprint: u32) -> bool {
        let connection = self.connection(id);
        let received = connection.session.received.as_ref();
        let Some(reason) = received.and_then(|received| received.refusal(packet_id, fingerprint)) else {
            return false;
        };
        debug!(client = ?id, packet_id, reason, "refusing a repeated mqtt publish at qos 2 again");
        connection.replies.push(Content::Ack(Ack { kind: AckKind::PubRec, id: packet_id, reason }));
        true
    }

    /// Covers the cases in which the next message could overtake an earlier one although it names its
    /// predecessor: this node has refused the earlier one itself, or their topic has moved to another
    /// partition.
    ///
    /// It handles the queued refusals, and after a change of the classes waits until all earlier publishes
    /// have their results. [`Halted`] means that the connection waits or was closed.
    fn await_predecessors(&mut self, id: ConnectionId) -> Result<(), Halted> {
        if self.client(id).has_answers() {
            self.handle_answers(id);
        }
        let extras = self.state.connections[id.slot].extras.as_ref();
        let order = extras.and_then(|extras| extras.order.as_ref());
        if order.is_some_and(|order| order.is_outdated(&self.broker.turn().config.classes)) {
            self.wait(id, Wait::Requests)?;
            self.connection(id).extras.get_or_insert_default().order = None;
        }
        if self.client(id).accepts_input() { Ok(()) } else { Err(Halted) }
    }

    /// Begins a new `epoch` for the messages at QoS 2 if one is due, and waits until the present one is
    /// saved.
    fn await_epoch(&mut self, id: ConnectionId) -> Result<(), Halted> {
        if self.connection(id).session.received.as_ref().is_some_and(|received| received.needs_epoch()) {
            // A message in progress has got its number from the present `epoch`, and must be counted there.
            self.wait(id, Wait::Requests)?;
            let Connection { session, ownership, .. } = self.connection(id);
            session.received.iter_mut().for_each(|received| received.begin_epoch(ownership.require_save()));
        }
        self.wait(id, Wait::Epoch)
    }

    /// Puts the native topic of a PUBLISH into the buffer, and sets or uses its topic alias.
    ///
    /// An alias that is out of range or not set closes the connection. The topic itself is checked by the
    /// broker.
    fn resolve_topic(&mut self, id: ConnectionId, publish: &Publish<'_>) -> Result<(), Halted> {
        let extras = &mut self.state.connections[id.slot].extras;
        let topic = &mut self.state.buffers.topic;
        native_topic(publish.topic, topic);
        let Some(alias) = publish.properties.number(Property::TopicAlias).map(|alias| alias as usize) else {
            return Ok(());
        };
        if alias > ALIASES_MAX.into() {
            let detail = "a topic alias exceeds the Topic Alias Maximum";
            return Err(self.reject(id, Violation { reason: reason::TOPIC_ALIAS_INVALID, detail }));
        }
        let aliases = &mut extras.get_or_insert_default().aliases;
        // The decoder refuses the alias 0. An empty entry stands for an alias that is not set.
        aliases.resize(aliases.len().max(alias), SmolStr::default());
        match (publish.topic, aliases[alias - 1].as_str()) {
            ("", "") => {
                return Err(self.reject(id, Violation::protocol("a topic alias is used before it is set")));
            }
            ("", aliased) => aliased.clone_into(topic),
            // The publish will be refused, and an alias is only charged for the length of a valid topic.
            _ if topic.len() > TOPIC_BYTES_MAX => aliases[alias - 1] = SmolStr::default(),
            _ => aliases[alias - 1] = topic.as_str().into(),
        }
        Ok(())
    }

    /// The header by which the session recognises its own message to the topic in the buffer, for the option
    /// No Local.
    fn origin(&mut self, id: ConnectionId) -> Origin {
        let turn = self.broker.turn();
        if turn.config.classes.hides_sender(&self.state.buffers.topic) {
            Origin::Hidden { salt: turn.random.next_u64(), secret: self.state[id.slot].producer.nonce }
        } else {
            Origin::Public(self.client(id).public_id())
        }
    }

    /// The `VersionMark` of the client's will, if the topic in the buffer is the topic of that will.
    fn birth_mark(&mut self, id: ConnectionId) -> Option<WillMark> {
        let topic = self.state.buffers.topic.as_str();
        let ownership = &self.state[id.slot].ownership;
        let claim = ownership.claim().filter(|_| ownership.may_have_will_for(topic))?;
        let will = self.state.store.will_of(claim).filter(|will| will.message.topic == topic)?;
        // The class may have changed since the client connected.
        will.mark.filter(|_| !self.broker.turn().config.classes.hides_sender(topic))
    }

    /// A hash of the topic in the buffer and of the payload.
    fn digest_of(&mut self, publish: &Publish<'_>) -> u128 {
        self.broker.turn().work += work::FRAME + work::of_parsed(publish.payload.len()) / 2;
        digest(&[self.state.buffers.topic.as_bytes(), publish.payload])
    }

    /// The producer and the number of a message at QoS 2 in a persistent session. A message that is stored,
    /// but not yet in the owned value of the session, is repeated on the next connection. It then gets the
    /// same number as before, so its partition recognises it.
    fn qos_2_producer_and_number(
        &mut self,
        id: ConnectionId,
        packet_id: u16,
        content: u128,
    ) -> (ProducerId, u64) {
        let connection = &self.state.connections[id.slot];
        let mut index = connection.session.received.as_ref().map_or(0, |received| received.use_of(packet_id));
        if mutations::on(Mutation::RepeatedPublishStored) {
            index = self.broker.turn().random.next_u64();
        }
        let numbers = [index, packet_id.into()].map(u64::to_be_bytes);
        let number = digest(&[numbers.as_flattened(), &content.to_be_bytes()]) as u64;
        let session = connection.ownership.first_claim();
        (unordered_producer(self.client(id).subject(), session), number)
    }

    /// The broker has refused the publish `request`. A client of MQTT 5.0 gets a lasting cause as the reason
    /// code of its acknowledgement. After a temporary one the connection is closed, so that the client
    /// repeats the message. It is also closed in MQTT 3, which can't refuse a publish, because an
    /// acknowledgement would claim that the message is stored (P1).
    pub(super) fn handle_refused_publish(
        &mut self,
        id: ConnectionId,
        request: RequestNumber,
        code: ErrorCode,
    ) {
        let connection = self.connection(id);
        let can_refuse = connection.terms.version == Version::V5 && !reasons::is_temporary(code);
        debug!(client = ?id, ?request, ?code, can_refuse, "mqtt publish is refused");
        match connection.replies.waiting_for(request) {
            // A repetition at QoS 2 uses its number again. Its first attempt is stored, with other headers.
            Some(ack) if ack.kind == AckKind::PubRec && code == ErrorCode::NumberReused => return,
            Some(ack) if can_refuse => ack.reason = reasons::of_failure(code),
            Some(_) => {
                self.finish_publishes_before(id, request);
                self.fail_request(id, "a publish", code);
                return;
            }
            // A message at QoS 0 has no acknowledgement, so its client learns nothing.
            None => {}
        }
        // This only tells the log, and only for the first refusal of a client.
        self.broker.report_refusal(id, code);
    }

    /// Lets the client learn the results before a publish that ends its connection. Otherwise it would repeat
    /// a refused message for ever.
    fn finish_publishes_before(&mut self, id: ConnectionId, failed: RequestNumber) {
        let client = self.broker.client(id);
        if client.close_code().is_none() {
            let is_done = |request| request != failed && client.is_done(request);
            self.state.connections[id.slot].finish_publishes(is_done);
        }
    }
}
