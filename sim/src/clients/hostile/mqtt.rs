//! Hostile MQTT clients, and the oracles that judge the node for them (P8, P9, P13).
//!
//! A fault may close a connection or delay an answer at any time, so a check fails only on an answer that the
//! node must not give.

use crate::clients::Shared;
use crate::clients::workload::mqtt::{Link, encode_numbers};
use crate::history::Period;
use crate::oracles::Anomaly;
use crate::oracles::p13_access::{self, CLOCK_ERROR_MS};
use crate::oracles::{p8_dead_peers, p9_hostile_input};
use crate::plan::TransportKind;
use crate::plan::tokens::{PRIVATE, token, wall_ms};
use crate::random::Random;
use multibeam_wire::mqtt::{
    Ack, AckKind, Connect, Options, Packet, Properties, Property, Publish, Qos, Value, Version, reason,
};
use std::time::Duration;
use tokio::time::sleep;

/// Answers after the node has applied a revocation, which its shards learn a moment later.
const ANSWERS_AFTER_REVOCATION_MAX: usize = 10;

/// The option No Local of a subscription.
const NO_LOCAL: u8 = 4;

struct Attacker<'a> {
    shared: &'a Shared,
    node: usize,
    random: &'a mut Random,
    version: Version,
    client_id: String,
    token: Option<String>,
}

/// Makes a few attacks, each on a connection of its own.
pub(super) async fn act(shared: &Shared, node: usize, random: &mut Random) {
    for _ in 0..3 {
        let version = random.pick(&[Version::V3, Version::V5, Version::V5]);
        let client_id = format!("h{}", random.number());
        let mut attacker = Attacker { shared, node, random, version, client_id, token: super::token(shared) };
        match attacker.random.range(0..=9) {
            0 => attacker.invalid_connect().await,
            1 | 2 => attacker.violation().await,
            3 => attacker.forbidden_publish().await,
            4 => attacker.forbidden_subscriptions().await,
            5 => attacker.many_subscriptions().await,
            6 => attacker.own_messages().await,
            7 => attacker.silence().await,
            8 => attacker.flood().await,
            _ => attacker.token_abuse().await,
        };
    }
}

const fn message(topic: &str, qos: Qos) -> Publish<'_> {
    let id = if matches!(qos, Qos::AtMostOnce) { 0 } else { 1 };
    Publish {
        is_duplicate: false,
        qos,
        is_retained: false,
        topic,
        id,
        properties: Properties::NONE,
        payload: b"x",
    }
}

impl Attacker<'_> {
    fn fail(&self, oracle: &str, detail: &str) {
        self.shared.fail(oracle, format!("hostile MQTT client {} {detail}", self.client_id));
    }

    async fn open(&mut self) -> Option<Link> {
        let has_transports = self.shared.plan.node.tls.is_some();
        let transport =
            if has_transports { self.random.pick(TransportKind::ALL) } else { TransportKind::Plain };
        Link::open(self.shared, self.node, transport, self.version).await
    }

    fn plain_connect(&self) -> Connect<'_> {
        Connect {
            version: self.version,
            is_clean: true,
            keep_alive_s: 2,
            client_id: &self.client_id,
            username: self.token.as_ref().map(|_| "token"),
            password: self.token.as_deref().map(str::as_bytes),
            ..Connect::default()
        }
    }

    async fn connect(&mut self, is_persistent: bool) -> Option<Link> {
        let mut link = self.open().await?;
        // That is longer than a node allows.
        let properties =
            encode_numbers(&[(Property::SessionExpiry, if is_persistent { u32::MAX } else { 0 })]);
        let is_anonymous = !is_persistent && self.random.chance(30);
        let mut connect = self.plain_connect();
        connect.is_clean = !is_persistent;
        connect.properties = Properties::from_encoded(&properties);
        if is_anonymous {
            connect.client_id = "";
        }
        link.connect(connect).await?;
        Some(link)
    }

    async fn invalid_connect(&mut self) -> Option<()> {
        let mut link = self.open().await?;
        let kind = self.random.range(0..=6);
        let long_payload = [b'x'; 4_200];
        let mut properties = Vec::new();
        let mut connect = self.plain_connect();
        match (kind, self.version) {
            (0 | 1, Version::V3) => {
                connect.client_id = "";
                connect.is_clean = false;
            }
            (0, Version::V5) => Property::AuthenticationMethod.put(Value::Text("GS2-KRB5"), &mut properties),
            (1, Version::V5) => Property::MaximumPacketSize.put(Value::Number(5), &mut properties),
            (2, _) => {
                connect.will =
                    Some(Publish { payload: &long_payload, ..message("hostile/1", Qos::AtMostOnce) })
            }
            (3 | 4, _) if self.token.is_some() => connect.password = Some(b"not.a.token"),
            (5, _) => connect.will = Some(message("hostile/+", Qos::AtMostOnce)),
            _ => connect.will = Some(message("$presence/room", Qos::AtMostOnce)),
        }
        connect.properties = Properties::from_encoded(&properties);
        link.connect(connect).await?;
        self.fail(p9_hostile_input::ORACLE, &format!("was accepted with the invalid CONNECT number {kind}"));
        None
    }

    /// Breaks the protocol after the CONNACK. The node must not answer the next packet.
    async fn violation(&mut self) -> Option<()> {
        let mut link = self.connect(false).await?;
        link.stop_pings();
        let kind = self.random.range(0..=5);
        let with_alias =
            |topic, properties| Packet::Publish(Publish { properties, ..message(topic, Qos::AtMostOnce) });
        match (kind, self.version) {
            (0, Version::V5) => {
                let properties = encode_numbers(&[(Property::TopicAlias, 1_000)]);
                link.send(&with_alias("hostile/1", Properties::from_encoded(&properties))).await?;
            }
            (1, Version::V5) => {
                let properties = encode_numbers(&[(Property::TopicAlias, 1)]);
                link.send(&with_alias("", Properties::from_encoded(&properties))).await?;
            }
            (2, Version::V5) => {
                let properties = encode_numbers(&[(Property::SessionExpiry, 60)]);
                let properties = Properties::from_encoded(&properties);
                link.send(&Packet::Disconnect { reason: reason::SUCCESS, properties }).await?;
            }
            // The header of a PUBLISH of 2 MB.
            (3, _) => link.send_bytes(&[0x30, 0xff, 0xff, 0x7f]).await?,
            (4, _) => {
                // No packet has the type 0.
                let mut bytes = vec![0; 200];
                self.random.fill(&mut bytes[2..]);
                link.send_bytes(&bytes).await?;
            }
            _ => link.send(&Packet::Connect(self.plain_connect())).await?,
        }
        ping(&mut link).await?;
        self.fail(p9_hostile_input::ORACLE, &format!("is still served after the violation number {kind}"));
        None
    }

    /// A publish that is refused for good is never acknowledged as stored, and in MQTT 5.0 does not hold up
    /// the next one.
    async fn forbidden_publish(&mut self) -> Option<()> {
        let is_persistent = self.random.chance(50);
        let mut link = self.connect(is_persistent).await?;
        let private = format!("{}/other", PRIVATE.replace('.', "/"));
        let long = format!("hostile/{}", "x".repeat(self.random.pick(&[300, 800])));
        let topic = self.random.pick(&[
            "$presence/room",
            &long,
            if self.token.is_some() { private.as_str() } else { "$SYS/x" },
        ]);
        let forbidden = message(topic, self.random.pick(&[Qos::AtLeastOnce, Qos::ExactlyOnce]));
        link.send(&Packet::Publish(message(topic, Qos::AtMostOnce))).await?;
        for is_duplicate in [false, true] {
            link.send(&Packet::Publish(Publish { is_duplicate, ..forbidden })).await?;
            if next_ack(&mut link).await?.reason < reason::UNSPECIFIED_ERROR {
                self.fail(p13_access::ORACLE, &format!("has published to {topic}"));
            }
        }
        link.send(&Packet::Publish(message("hostile/1", Qos::AtLeastOnce))).await?;
        let ack = next_ack(&mut link).await?;
        if ![reason::SUCCESS, reason::QUOTA_EXCEEDED].contains(&ack.reason) {
            self.fail(
                p9_hostile_input::ORACLE,
                &format!("got {ack:?} for a valid publish after a refused one"),
            );
        }
        Some(())
    }

    async fn forbidden_subscriptions(&mut self) -> Option<()> {
        let is_persistent = self.random.chance(50);
        let mut link = self.connect(is_persistent).await?;
        let too_long = "x".repeat(1_100);
        let too_deep = "x/".repeat(20);
        let long_group = format!("$share/{}/hostile/1", "g".repeat(300));
        let filters = ["$SYS/#", &too_long, &too_deep, "$/+/session", "$presence/room/+", &long_group];
        link.subscribe(1, &filters.map(|filter| (filter, Options(1))), Properties::NONE).await?;
        let reasons = next_reasons(&mut link).await?;
        if reasons.len() != filters.len()
            || reasons[1..].iter().any(|reason| *reason < reason::UNSPECIFIED_ERROR)
        {
            self.fail(p13_access::ORACLE, &format!("got {reasons:?} for subscriptions that are not allowed"));
        }
        link.unsubscribe(2, &filters).await?;
        ping(&mut link).await
    }

    /// Asks for more subscriptions than a session may have, and resumes that session.
    async fn many_subscriptions(&mut self) -> Option<()> {
        let mut link = self.connect(true).await?;
        let filters: Vec<String> = if self.random.chance(50) {
            (0..18).map(|number| format!("$share/hostile/hostile/{number}")).collect()
        } else {
            (0..8).map(|number| format!("hostile/{number}/#")).collect()
        };
        let filters: Vec<_> = filters.iter().map(|filter| (filter.as_str(), Options(2))).collect();
        link.subscribe(1, &filters, Properties::NONE).await?;
        next_reasons(&mut link).await?;
        self.connect(true).await?;
        // A clean session discards the stored one.
        self.open().await?.connect(self.plain_connect()).await.map(drop)
    }

    /// Answers its own messages in ways that no library would.
    async fn own_messages(&mut self) -> Option<()> {
        let is_persistent = self.random.chance(50);
        let mut link = self.connect(is_persistent).await?;
        let topic = format!("hostile/{}", self.client_id);
        let is_no_local = self.version == Version::V5 && self.random.chance(40);
        let options = Options(if is_no_local { 2 | NO_LOCAL } else { 2 });
        link.subscribe(1, &[(&topic, options)], Properties::NONE).await?;
        for id in [1, 1, 2, 3] {
            link.send(&Packet::Publish(Publish { id, ..message(&topic, Qos::ExactlyOnce) })).await?;
        }
        link.send(&Packet::Ack(Ack::new(AckKind::PubRec, 999))).await?;
        link.send(&Packet::Ack(Ack::new(AckKind::PubAck, 999))).await?;
        for _ in 0..9 {
            let bytes = link.next().await?;
            let Packet::Publish(Publish { id, .. }) = link.decode(&bytes) else { continue };
            if is_no_local {
                self.fail(p9_hostile_input::ORACLE, "got its own message in spite of No Local");
            }
            let kind =
                self.random.pick(&[AckKind::PubRec, AckKind::PubRec, AckKind::PubAck, AckKind::PubComp]);
            let reason = if kind == AckKind::PubRec { reason::UNSPECIFIED_ERROR } else { reason::SUCCESS };
            link.send(&Packet::Ack(Ack { kind, id, reason })).await?;
        }
        Some(())
    }

    /// Subscribes to everything, and then neither acknowledges nor sends anything.
    async fn silence(&mut self) -> Option<()> {
        let mut link = self.connect(false).await?;
        let filter = self.random.pick(&["#", "$share/silent/#"]);
        link.subscribe(1, &[(filter, Options(1))], Properties::NONE).await?;
        next_reasons(&mut link).await?;
        link.stop_pings();
        let silent_us = self.shared.time_us();
        link.idle(Duration::from_millis(4_800)).await?;
        ping(&mut link).await?;
        let anomaly = Anomaly::ConnectionDisturbed {
            node: self.node,
            period: Period::new(silent_us, self.shared.time_us()),
        };
        if anomaly.applies(self.shared.facts()) {
            return None;
        }
        self.fail(p8_dead_peers::ORACLE, "is still served after twice its keep-alive interval");
        None
    }

    /// Sends a publish and then more pings than the node queues answers for, and closes its half of the
    /// connection.
    async fn flood(&mut self) -> Option<()> {
        let mut link = self.connect(false).await?;
        let mut bytes = Vec::new();
        Packet::Publish(message("hostile/1", Qos::AtLeastOnce)).encode(link.version(), &mut bytes);
        for _ in 0..self.random.pick(&[0, 700]) {
            Packet::PingReq.encode(link.version(), &mut bytes);
        }
        link.send_bytes(&bytes).await?;
        link.shut_down().await;
        link.idle(Duration::from_secs(2)).await
    }

    /// Keeps using a token that expires or is revoked.
    async fn token_abuse(&mut self) -> Option<()> {
        self.token.as_ref()?;
        let is_revoked = self.random.chance(50);
        let (own_token, expires_ms) = token(&self.client_id, if is_revoked { 60 } else { 2 });
        self.token = Some(own_token);
        let mut link = self.open().await?;
        let will = Some(message("hostile/1", Qos::AtLeastOnce));
        link.connect(Connect { will, ..self.plain_connect() }).await?;
        link.stop_pings();
        if is_revoked {
            self.shared.world.nodes[self.node].revoke(&self.client_id);
        }
        let mut answers_after_revocation = 0;
        for _ in 0..40 {
            let sent_ms = wall_ms();
            let is_applied = super::tokens::has_revocation(self.shared, self.node, &self.client_id);
            link.send(&Packet::Publish(message("hostile/1", Qos::AtLeastOnce))).await?;
            next_ack(&mut link).await?;
            answers_after_revocation += usize::from(is_applied);
            if sent_ms > expires_ms + CLOCK_ERROR_MS
                || answers_after_revocation > ANSWERS_AFTER_REVOCATION_MAX
            {
                self.fail(p13_access::ORACLE, "is served with a token that is expired or revoked");
            }
            sleep(Duration::from_millis(100)).await;
        }
        Some(())
    }
}

/// Packets that a client reads while it waits for one of a certain kind.
const SKIPPED_MAX: usize = 100;

/// Waits for the first packet of which `take` makes something.
async fn next_packet<T>(link: &mut Link, take: impl Fn(&Packet<'_>) -> Option<T>) -> Option<T> {
    for _ in 0..SKIPPED_MAX {
        let bytes = link.next().await?;
        if let Some(taken) = take(&link.decode(&bytes)) {
            return Some(taken);
        }
    }
    None
}

async fn ping(link: &mut Link) -> Option<()> {
    link.send(&Packet::PingReq).await?;
    next_packet(link, |packet| matches!(packet, Packet::PingResp).then_some(())).await
}

async fn next_ack(link: &mut Link) -> Option<Ack> {
    next_packet(link, |packet| if let Packet::Ack(ack) = packet { Some(*ack) } else { None }).await
}

async fn next_reasons(link: &mut Link) -> Option<Vec<u8>> {
    next_packet(
        link,
        |packet| if let Packet::SubAck { reasons, .. } = packet { Some(reasons.to_vec()) } else { None },
    )
    .await
}
