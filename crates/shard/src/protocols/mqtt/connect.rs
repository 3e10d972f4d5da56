//! CONNECT: admits the client, claims its session, restores its subscriptions, and sends CONNACK.

use super::connection::{NAME_BYTES_MAX, Setup, SetupStep, Terms, Wait};
use super::input::{ALIASES_MAX, is_bridge_state, native_topic};
use super::large_packets::publish_bytes_max;
use super::ownership::Ownership;
use super::replies::Content;
use super::session::Session;
use super::session_event::Resumed;
use super::store::{Request, SessionKey, Will};
use super::{Mqtt, message};
use crate::protocols::mqtt::will_mark::WillMark;
use multibeam_broker::clients::{Credentials, Phase};
use multibeam_broker::commands::login::Login;
use multibeam_broker::interface::Halted;
use multibeam_broker::services::topics::Message;
use multibeam_broker::turn::work;
use multibeam_model::entry::Properties;
use multibeam_model::identity::{bound_producer, producer_of_mqtt_client, unordered_producer};
use multibeam_model::{ConnectionId, Time};
use multibeam_token::digest;
use multibeam_wire::mqtt::{
    self, Connect, Packet, Property, Publish, Qos, Value, Version, Violation, reason,
};
use multibeam_wire::{CloseCode, ErrorCode, ProducerId, SystemStart};
use smol_str::{SmolStr, format_smolstr};
use std::borrow::Cow;
use tracing::debug;

/// Payload and headers of a will, which is part of the owned value of its session.
const WILL_BYTES_MAX: usize = 4096;

/// The length of the shortest CONNACK that accepts a client of MQTT 5.0.
const CONNACK_BYTES: u32 = 13;

impl Mqtt<'_> {
    /// Takes the steps of a CONNECT. It is called again after each wait, and the phase and the setup tell
    /// which steps are done.
    pub(super) fn handle_connect(
        &mut self,
        id: ConnectionId,
        connect: &Connect<'_>,
        now: Time,
    ) -> Result<(), Halted> {
        if self.client(id).phase() == Phase::Connecting {
            self.admit(id, connect, now)?;
            self.claim(id, connect, now)?;
        }
        if self.connection(id).setup().step != SetupStep::HoldingGroups {
            // This waits for the claim, which brings the state of the session.
            self.wait(id, Wait::SessionEvent)?;
            self.restore_subscriptions(id, now)?;
            // A subscription may be refused now, and must then get no hold.
            self.wait(id, Wait::Requests)?;
            // All shared subscriptions of the session store their holds, which keep their groups from ending.
            self.hold_groups(id, |_| true)?;
        }
        // This waits for the holds.
        self.wait(id, Wait::SessionEvent)?;
        self.acknowledge(id, connect);
        Ok(())
    }

    /// Checks the CONNECT, and lets the broker authenticate the client.
    ///
    /// The password is verified as a token, or else passed on as a login. [`Halted`] means that the client is
    /// refused, or that it waits for the surge control or for the check of its login.
    fn admit(&mut self, id: ConnectionId, connect: &Connect<'_>, now: Time) -> Result<(), Halted> {
        self.connection(id).terms.version = connect.version;
        let packet_bytes_max = connect.properties.number(Property::MaximumPacketSize);
        if connect.properties.has(Property::AuthenticationMethod) {
            let detail = "enhanced authentication is not supported; send a token as the password";
            return Err(self.reject(id, Violation { reason: reason::BAD_AUTHENTICATION_METHOD, detail }));
        } else if packet_bytes_max.is_some_and(|max| max < CONNACK_BYTES) {
            let violation =
                Violation::protocol("the maximum packet size of the client is smaller than a CONNACK");
            return Err(self.reject(id, violation.unanswered()));
        } else if connect.version == Version::V3 && connect.client_id.is_empty() && !connect.is_clean {
            let detail = "a persistent session needs a client id";
            return Err(self.reject(id, Violation { reason: reason::CLIENT_IDENTIFIER_NOT_VALID, detail }));
        }
        let password = String::from_utf8_lossy(connect.password.unwrap_or_default());
        let is_token = self.broker.is_token(id, &password);
        if !is_token && (connect.username.is_some() || connect.password.is_some()) {
            let login = Login {
                client_id: Some(connect.client_id.to_owned()),
                username: connect.username.map(str::to_owned),
                password: connect.password.map(<[u8]>::to_vec),
                ..Login::default()
            };
            self.broker.offer_login(id, login);
        }
        let client_id = self.client_id(id, connect);
        // MQTT has no retry-after times, receipts or lists of nodes.
        let credentials = Credentials {
            client_id: &client_id,
            token: if is_token { &password } else { "" },
            producer: producer_of_mqtt_client(&client_id),
            is_returning: false,
            wants_receipts: false,
            wants_nodes: false,
            knows_ranges: true,
        };
        // A client of MQTT gets no system subscription.
        self.broker.connect(id, &credentials, SystemStart::None, now)
    }

    /// The id that the client has sent, or the one that the node assigns to it.
    fn client_id<'c>(&self, id: ConnectionId, connect: &Connect<'c>) -> Cow<'c, str> {
        match connect.client_id {
            "" => {
                // The id has to be the same each time that the CONNECT is handled, and must not reveal the
                // nonce.
                format!("auto-{:032x}", digest(&[&self.state[id.slot].producer.nonce.to_be_bytes()])).into()
            }
            client_id => client_id.into(),
        }
    }

    fn random_producer(&mut self) -> ProducerId {
        let random = &mut self.broker.turn().random;
        ProducerId(u128::from(random.next_u64()) << 64 | u128::from(random.next_u64()))
    }

    /// The session expiry in seconds that the node grants to a client that asks for this one.
    pub(super) fn limit_expiry(&mut self, expiry_s: u32) -> u32 {
        self.broker.turn().config.session_expiry_max.as_secs().min(expiry_s.into()) as u32
    }

    /// Begins to claim the owned value of the session, or only its client id if the session has neither a
    /// will nor an expiry.
    ///
    /// This also sets the terms of the connection and begins its setup, which then waits for the result. It
    /// closes the connection if the will is refused, or if the user may not store a session now.
    fn claim(&mut self, id: ConnectionId, connect: &Connect<'_>, now: Time) -> Result<(), Halted> {
        let number = |property| connect.properties.number(property);
        let client = self.client(id);
        // A client without any rights could otherwise fill the cluster with stored sessions.
        let may_keep_session = client.config().access.policy.may_use_topics(client.authorization());
        let expiry_s = self.limit_expiry(match connect.version {
            Version::V3 | Version::V5 if !may_keep_session => 0,
            Version::V3 if connect.is_clean => 0,
            // MQTT 3 has no expiry, so such a session gets the longest one.
            Version::V3 => u32::MAX,
            Version::V5 => number(Property::SessionExpiry).unwrap_or(0),
        });
        // The will in which a bridge of mosquitto reports its state is accepted, but never stored.
        let will = connect.will.filter(|will| !is_bridge_state(will.topic));
        let will = will.map(|will| self.will(id, &will, expiry_s)).transpose();
        let will = will.map_err(|code| self.fail_request(id, "setting the will", code))?;
        let client_id = self.client_id(id, connect);
        let key = SessionKey::new(self.client(id).subject(), &client_id);
        let short_id = &client_id[..client_id.floor_char_boundary(NAME_BYTES_MAX)];
        // Operators find a stored session by this name, so only a persistent one has it.
        let name = match self.client(id).subject() {
            _ if expiry_s == 0 => SmolStr::default(),
            None => short_id.into(),
            Some(subject) => format_smolstr!("{subject}/{short_id}"),
        };
        let request = Request { key, name, is_clean: connect.is_clean, expiry_s, will };
        let terms = Terms::of(connect, &self.broker.turn().config);
        self.state.keep_alive_requests.push((id, terms.silence_max()));
        let connection = self.connection(id);
        connection.terms = terms;
        connection.name = connect.client_id[..connect.client_id.floor_char_boundary(NAME_BYTES_MAX)].into();
        connection.received_at = now;
        debug!(
            client = ?id,
            name = connection.name.as_str(),
            topic = %key.topic(),
            is_clean = connect.is_clean,
            expiry_s,
            has_will = request.will.is_some(),
            "claiming an mqtt session"
        );
        let setup = connection.setup.insert(Setup::new(SetupStep::Restoring(0), now));
        if request.will.is_some() || expiry_s > 0 {
            return self.claim_record(id, request);
        }
        // The session is transient. A client of MQTT 3 does not learn the id that the node assigns, so nobody
        // can use that again.
        if !connect.client_id.is_empty() || connect.version == Version::V5 {
            setup.request = Some(request);
            setup.expected_events = 1;
            let payer = self.broker.payer(id);
            self.state.client_ids.claim(id, payer, key, self.broker.turn());
        }
        Ok(())
    }

    /// Asks the store for the owned value of the session, and lets the setup wait for the result. It closes
    /// the connection if the user stores sessions too fast, or has too many claims in progress.
    fn claim_record(&mut self, id: ConnectionId, request: Request) -> Result<(), Halted> {
        if let Err(code) = self.broker.admit_session(id) {
            return Err(self.fail_request(id, "storing the session", code));
        }
        let expiry_s = request.expiry_s;
        let name_bytes = if request.name.is_heap_allocated() { request.name.len() } else { 0 };
        let heap_bytes = name_bytes + request.will.as_ref().map_or(0, |will| will.bytes());
        let will_topic = request.will.as_ref().map(|will| will.message.topic.clone());
        let payer = self.broker.payer(id);
        let Some(claim) = self.state.store.claim(id, payer, request, self.broker.turn()) else {
            debug!(client = ?id, "refusing an mqtt session because its user has too many claims in progress");
            self.broker.close_and_report(
                id,
                CloseCode::Surge,
                "too many MQTT sessions wait to be stored".to_owned(),
            );
            return Err(Halted);
        };
        let connection = self.connection(id);
        connection.ownership = Ownership::new(claim, expiry_s, heap_bytes, will_topic.as_deref());
        connection.setup().expected_events = 1;
        Ok(())
    }

    /// The client id of a transient session may have an owned value, so the connection has to resume or
    /// replace that.
    pub(super) fn handle_needs_record(&mut self, id: ConnectionId) {
        debug!(client = ?id, "claiming a record for a transient mqtt session");
        let request = self.connection(id).setup().request.take().expect("the session is transient");
        // A failure has closed the connection, and there is no packet to halt.
        _ = self.claim_record(id, request);
    }

    /// Checks a will, and makes the message that any node can publish for the client later.
    ///
    /// It fails if the client has no right to the topic, or if the will exceeds [`WILL_BYTES_MAX`].
    /// `expiry_s` is that of the session.
    fn will(&mut self, id: ConnectionId, will: &Publish<'_>, expiry_s: u32) -> Result<Box<Will>, ErrorCode> {
        let mut topic = String::new();
        let mut headers = Vec::new();
        native_topic(will.topic, &mut topic);
        let origin = None;
        message::encode_headers(will, origin, &mut headers);
        self.broker.check_publish_right(id, &topic)?;
        if headers.len() + will.payload.len() > WILL_BYTES_MAX {
            return Err(ErrorCode::BodyTooLong);
        }
        let turn = self.broker.turn();
        // With the `VersionMark`, a message of the same client on a later connection can cancel a delayed
        // will. It would link the messages of a client, so a class that hides senders gets none.
        let mark = (!turn.config.classes.hides_sender(&topic))
            .then(|| WillMark::new(will.payload, turn.wall_ms(turn.now)));
        // All copies of the will have this producer, so the partition stores it once, whichever nodes send
        // it.
        let producer = self.random_producer();
        let client = self.client(id);
        let properties = Properties {
            ttl_ms: message::ttl_ms(will).unwrap_or(0),
            sender: client.subject().unwrap_or_default().to_owned(),
            headers,
            is_last_value: will.is_retained,
            user: client.user_id(),
        };
        // A new owner may repeat the will, and could not cope with an unknown outcome. So at QoS 2 it gets a
        // producer that other publishers cannot evict.
        let producer = Some(match will.qos {
            Qos::ExactlyOnce => unordered_producer(client.subject(), producer.0 as u64),
            Qos::AtMostOnce | Qos::AtLeastOnce => bound_producer(client.subject(), producer),
        });
        // This keeps what the token allows for the topic, which is checked again when the will is due.
        let right = client.authorization().map(|token| token.defer(&topic));
        Ok(Box::new(Will {
            message: Message { topic: topic.into(), properties, body: will.payload.to_vec(), producer },
            // The will is published when the session ends, at the latest.
            delay_s: will.properties.number(Property::WillDelay).unwrap_or(0).min(expiry_s),
            right,
            mark,
            is_client_expected: false,
        }))
    }

    /// The connection owns its session, and takes over the state of a resumed one.
    ///
    /// `first_claim` identifies the session across its connections, and `resumes` counts those after the
    /// first. `resumed` is `None` for a new session. This ends the wait of the CONNECT for its claim.
    pub(super) fn handle_claimed(
        &mut self,
        id: ConnectionId,
        first_claim: u64,
        resumes: u64,
        resumed: Option<Resumed>,
    ) {
        let connection = &mut self.state.connections[id.slot];
        connection.ownership.handle_claimed(first_claim, resumes);
        connection.setup().expected_events = 0;
        connection.setup().is_session_present = resumed.is_some();
        debug!(
            client = ?id,
            first_claim,
            resumes,
            is_exact = ?resumed.as_ref().map(|resumed| resumed.is_exact),
            "mqtt session is claimed"
        );
        if let Some(resumed) = resumed {
            self.broker.turn().work += work::of_parsed(resumed.state.len());
            connection.session = Session::resume(&resumed);
        }
    }

    /// Ends the setup, and queues the CONNACK.
    fn acknowledge(&mut self, id: ConnectionId, connect: &Connect<'_>) {
        let now = self.broker.turn().now;
        let packet_bytes_max = publish_bytes_max(&self.broker.turn().config);
        let assigned_id = connect.client_id.is_empty().then(|| self.client_id(id, connect));
        let connection = self.connection(id);
        let setup = connection.setup.take().expect("the CONNECT is in progress");
        let mut properties = Vec::new();
        let mut packet = Vec::new();
        Property::TopicAliasMaximum.put(Value::Number(ALIASES_MAX.into()), &mut properties);
        if let Some(assigned) = assigned_id {
            Property::AssignedClientId.put(Value::Text(&assigned), &mut properties);
        }
        let granted_s = connection.ownership.expiry_s();
        // Without this property, the client assumes that it has got what it has asked for.
        if connect.properties.number(Property::SessionExpiry).is_some_and(|asked_s| asked_s != granted_s) {
            Property::SessionExpiry.put(Value::Number(granted_s), &mut properties);
        }
        Property::MaximumPacketSize.put(Value::Number(packet_bytes_max as u32), &mut properties);
        let is_session_present = setup.is_session_present;
        let properties = mqtt::Properties::from_encoded(&properties);
        Packet::ConnAck { is_session_present, reason: reason::SUCCESS, properties }
            .encode(connect.version, &mut packet);
        connection.replies.push(Content::Encoded { packet: packet.into(), is_barrier: true });
        debug!(
            client = ?id,
            is_session_present,
            subscriptions = connection.session.subscriptions.len(),
            in_flight = connection.session.in_flight.len(),
            "accepting an mqtt connection"
        );
        connection.is_acknowledged = true;
        // Until now, the nonce was needed for an assigned client id.
        if let Some(producer) = connection.ownership.producer() {
            connection.producer = producer;
        }
        // A resumed session may get deliveries at once. A new one is not saved until its client has shown
        // that it has the CONNACK.
        if is_session_present {
            connection.ownership.note_use();
        } else {
            connection.ownership.handle_acknowledged(now);
        }
    }
}
