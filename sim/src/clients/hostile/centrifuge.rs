//! Hostile clients of the protocol of Centrifugo's SDKs, and the oracles that judge the node for them (P8,
//! P9, P13).
//!
//! A fault may close a connection or delay a reply at any time, so a check fails only on a reply that the
//! node must not give.

use crate::clients::Shared;
use crate::clients::transport::Transports;
use crate::clients::workload::centrifuge::{Link, LinkEnd, REPLY_TIMEOUT};
use crate::history::Period;
use crate::oracles::p13_access::{self, CLOCK_ERROR_MS};
use crate::oracles::{Anomaly, p8_dead_peers, p9_hostile_input};
use crate::plan::tokens::{PRIVATE, token, wall_ms};
use crate::plan::{CLIENT_PORT, TransportKind};
use crate::random::Random;
use multibeam_wire::centrifuge::{
    ChannelRequest, Command, ConnectRequest, ConnectResult, Empty, HistoryRequest, PING, PublishRequest,
    RefreshRequest, Reply, Request, Response, StreamPosition, SubRefreshRequest, SubscribeRequest, encode,
};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use turmoil::net::TcpStream;

const TOPIC: &str = "hostile.1";

/// Replies after the node has applied a revocation, which its shards learn a moment later.
const REPLIES_AFTER_REVOCATION_MAX: usize = 10;

/// How long a client keeps a connection open that it does not read.
const UNREAD: Duration = Duration::from_secs(4);

/// The first byte of a WebSocket frame with a whole message of text.
const TEXT_FRAME: u8 = 0x81;

struct Attacker<'a> {
    shared: &'a Shared,
    node: usize,
    random: &'a mut Random,
    token: Option<String>,
    last_id: u32,
}

/// Makes a few attacks, each on a connection of its own.
pub(super) async fn act(shared: &Shared, node: usize, random: &mut Random) {
    for _ in 0..3 {
        let mut attacker = Attacker::new(shared, node, random);
        match attacker.random.range(0..=9) {
            0 => attacker.invalid_start().await,
            1 | 2 => attacker.violation().await,
            3 => attacker.forbidden_commands().await,
            4 => attacker.invented_positions().await,
            5 => attacker.many_commands().await,
            6 => attacker.unread_replies().await,
            7 => attacker.half_record().await,
            8 => attacker.silence().await,
            _ => attacker.token_abuse().await,
        };
    }
}

/// One connection of the hostile user's flood of the first node.
pub(super) async fn flood(shared: &Shared, random: &mut Random) -> Option<()> {
    Attacker::new(shared, 0, random).unread_replies().await
}

fn subscribe(channel: &str) -> Request {
    Request::Subscribe(SubscribeRequest { channel: channel.to_owned(), ..SubscribeRequest::default() })
}

fn publish(channel: &str, bytes: usize) -> Request {
    Request::Publish(PublishRequest { channel: channel.to_owned(), data: vec![b'x'; bytes], kind: 0 })
}

fn history(channel: &str, since: Option<StreamPosition>, reverse: bool) -> Request {
    Request::History(HistoryRequest { channel: channel.to_owned(), limit: -1, since, reverse })
}

impl<'a> Attacker<'a> {
    fn new(shared: &'a Shared, node: usize, random: &'a mut Random) -> Self {
        Self { shared, node, random, token: super::token(shared), last_id: 0 }
    }

    fn fail(&self, oracle: &str, detail: &str) {
        self.shared.fail(oracle, format!("a hostile client of Centrifugo's protocol {detail}"));
    }

    /// Returns `None` if the connection has ended. Even a hostile client has to get valid records only.
    fn check<T>(&self, result: Result<T, LinkEnd>) -> Option<T> {
        if let Err(LinkEnd::Invalid(what)) = &result {
            self.fail(p9_hostile_input::ORACLE, &format!("got {what}"));
        }
        result.ok()
    }

    async fn open(&mut self) -> Option<Link> {
        let has_tls = self.shared.plan.node.tls.is_some() && self.random.chance(50);
        let transports = Transports::new(if has_tls { TransportKind::Tls } else { TransportKind::Plain });
        let until = Instant::now() + REPLY_TIMEOUT;
        let opening = TcpStream::connect((self.shared.name(self.node), CLIENT_PORT));
        let stream = timeout_at(until, opening).await.ok()?.ok()?;
        let seed = self.random.number();
        let link = Link::upgrade(transports.open(stream, seed), seed, until).await;
        self.check(link)
    }

    fn connect_request(&self) -> Request {
        let token = self.token.clone().unwrap_or_default();
        Request::Connect(ConnectRequest { token, ..ConnectRequest::default() })
    }

    async fn connect(&mut self) -> Option<(Link, ConnectResult)> {
        let mut link = self.open().await?;
        let Response::Connect(result) = self.call(&mut link, self.connect_request()).await? else {
            return None;
        };
        Some((link, result))
    }

    /// Appends a command with a new id.
    fn encode(&mut self, request: Request, out: &mut Vec<u8>) {
        self.last_id += 1;
        encode(&Command { id: self.last_id, request: Some(request) }, out);
    }

    /// Sends a command, and waits for its reply.
    async fn call(&mut self, link: &mut Link, request: Request) -> Option<Response> {
        self.last_id += 1;
        link.send(self.last_id, request);
        let until = Instant::now() + REPLY_TIMEOUT;
        loop {
            let reply = self.check(link.poll(until).await)??;
            if reply.id == self.last_id {
                return reply.response;
            } else if reply == Reply::default() {
                link.send_message(&PING);
            }
        }
    }

    /// Returns `None` unless the node still works for the client.
    async fn probe(&mut self, link: &mut Link) -> Option<()> {
        matches!(self.call(link, publish(TOPIC, 1)).await?, Response::Publish(_)).then_some(())
    }

    /// Begins with something else than a valid connect.
    async fn invalid_start(&mut self) -> Option<()> {
        let mut link = self.open().await?;
        let kind = self.random.range(0..=3);
        match kind {
            0 => link.send_frame(TEXT_FRAME, br#"{"id":1,"connect":{}}"#),
            1 => link.send(1, subscribe(TOPIC)),
            2 if self.token.is_some() => {
                self.token = Some("not.a.token".to_owned());
                link.send(1, self.connect_request());
            }
            _ => {}
        }
        self.last_id = 1;
        self.probe(&mut link).await?;
        self.fail(p9_hostile_input::ORACLE, &format!("is served after the invalid start number {kind}"));
        None
    }

    /// Breaks the protocol after its connect. The node must not carry out the next command.
    async fn violation(&mut self) -> Option<()> {
        let (mut link, _) = self.connect().await?;
        let kind = self.random.range(0..=6);
        match kind {
            // Lengths of 4 GiB, of 2^64 - 1, and of more than 64 bits.
            0 => link.send_message(b"\xff\xff\xff\xff\x0f\x08\x63"),
            1 => link.send_message(b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01"),
            2 => link.send_message(&[0xff; 12]),
            // A subscribe that is longer than its record.
            3 => link.send_message(b"\x06\x08\x63\x2a\x7f\x0a\x01"),
            4 => {
                // No field has the number 0.
                let mut bytes = vec![0; 101];
                bytes[0] = 100;
                self.random.fill(&mut bytes[2..]);
                link.send_message(&bytes);
            }
            5 => link.send_frame(TEXT_FRAME, b"{}"),
            _ => link.send(0, Request::Send(Empty {})),
        }
        self.probe(&mut link).await?;
        self.fail(p9_hostile_input::ORACLE, &format!("is still served after the violation number {kind}"));
        None
    }

    async fn forbidden_commands(&mut self) -> Option<()> {
        let (mut link, _) = self.connect().await?;
        let too_long = "x".repeat(300);
        let private = format!("{PRIVATE}.other");
        let mut requests = vec![publish("$presence.room", 1), Request::Rpc(Empty {})];
        requests.extend(self.token.is_some().then(|| publish(&private, 1)));
        for channel in ["", "hostile.*", "hostile..1", "$.>", &too_long] {
            requests.extend([subscribe(channel), publish(channel, 1), history(channel, None, false)]);
        }
        for request in requests {
            let response = self.call(&mut link, request.clone()).await?;
            if !matches!(response, Response::Error(_)) {
                self.fail(p13_access::ORACLE, &format!("got {response:?} for {request:?}"));
            }
        }
        Some(())
    }

    /// Resumes, and reads history, at positions that no node has sent.
    async fn invented_positions(&mut self) -> Option<()> {
        let (mut link, _) = self.connect().await?;
        let Response::Subscribe(real) = self.call(&mut link, subscribe(TOPIC)).await? else { return None };
        let greatest = u64::MAX.to_string();
        let offset = u64::MAX;
        for epoch in ["_", "1", &greatest, &real.epoch] {
            let request = SubscribeRequest {
                channel: TOPIC.to_owned(),
                recover: true,
                epoch: epoch.to_owned(),
                offset,
                ..SubscribeRequest::default()
            };
            if let Response::Subscribe(result) = self.call(&mut link, Request::Subscribe(request)).await?
                && result.recovered
            {
                self.fail(p9_hostile_input::ORACLE, &format!("has recovered from {epoch}:{offset}"));
            }
            let since = Some(StreamPosition { offset, epoch: epoch.to_owned() });
            let request = history(TOPIC, since, self.random.chance(50));
            self.call(&mut link, request).await?;
        }
        Some(())
    }

    /// Sends hundreds of commands for a few channels in one message. None may get two replies.
    async fn many_commands(&mut self) -> Option<()> {
        let (mut link, _) = self.connect().await?;
        let first_id = self.last_id + 1;
        let mut bytes = Vec::new();
        for _ in 0..self.random.pick(&[30, 300]) {
            let request = self.any_request();
            self.encode(request, &mut bytes);
            if self.random.chance(10) {
                bytes.extend(PING);
            }
        }
        link.send_message(&bytes);
        let mut unanswered: BTreeSet<u32> = (first_id..=self.last_id).collect();
        let until = Instant::now() + REPLY_TIMEOUT;
        while !unanswered.is_empty() {
            let reply = self.check(link.poll(until).await)??;
            if reply.id != 0 && !unanswered.remove(&reply.id) {
                self.fail(p9_hostile_input::ORACLE, &format!("got {reply:?}, for which no command waits"));
            }
        }
        Some(())
    }

    fn any_request(&mut self) -> Request {
        let channel = format!("hostile.{}", self.random.range(1..=3));
        let token = self.token.clone().unwrap_or_default();
        match self.random.range(0..=12) {
            0..=3 => subscribe(&channel),
            4 | 5 => Request::Unsubscribe(ChannelRequest { channel }),
            6 | 7 => publish(&channel, 20),
            8 => history(&channel, None, self.random.chance(50)),
            9 => Request::Presence(ChannelRequest { channel }),
            10 => Request::PresenceStats(ChannelRequest { channel }),
            11 => Request::SubRefresh(SubRefreshRequest { channel, token }),
            _ if token.is_empty() => Request::Ping(Empty {}),
            _ => Request::Refresh(RefreshRequest { token }),
        }
    }

    /// Subscribes to the topics of the workload, asks for their whole history again and again, and reads
    /// nothing.
    async fn unread_replies(&mut self) -> Option<()> {
        let (mut link, _) = self.connect().await?;
        let topics = &self.shared.plan.workload.topics;
        let mut bytes = Vec::new();
        for topic in topics {
            self.encode(subscribe(topic), &mut bytes);
        }
        for topic in topics.iter().cycle().take(24) {
            self.encode(history(topic, None, false), &mut bytes);
        }
        link.send_message(&bytes);
        timeout(UNREAD, link.flush()).await.ok()?;
        sleep(UNREAD).await;
        Some(())
    }

    /// Sends the beginning of a large publish, and never the rest.
    async fn half_record(&mut self) -> Option<()> {
        let (mut link, _) = self.connect().await?;
        let mut bytes = Vec::new();
        self.encode(publish(TOPIC, 200_000), &mut bytes);
        let sent = self.random.pick(&[1, 4, 30, 2_000]);
        link.send_message(&bytes[..sent]);
        let until = Instant::now() + UNREAD;
        while self.check(link.poll(until).await)?.is_some() {}
        Some(())
    }

    /// Reads, but answers no ping.
    async fn silence(&mut self) -> Option<()> {
        // With the default interval, the run would be over first.
        let (mut link, result) = self.connect().await.filter(|(_, result)| result.ping <= 2)?;
        let silent_us = self.shared.time_us();
        let until = Instant::now() + Duration::from_secs(4 * u64::from(result.ping) + 2);
        while self.check(link.poll(until).await)?.is_some() {}
        self.probe(&mut link).await?;
        let period = Period::new(silent_us, self.shared.time_us());
        if !(Anomaly::ConnectionDisturbed { node: self.node, period }).applies(self.shared.facts()) {
            self.fail(p8_dead_peers::ORACLE, "is still served after four pings without an answer");
        }
        None
    }

    /// Keeps using a token that expires or is revoked.
    async fn token_abuse(&mut self) -> Option<()> {
        self.token.as_ref()?;
        let subject = format!("h{}", self.random.number());
        let is_revoked = self.random.chance(50);
        let (own_token, expires_ms) = token(&subject, if is_revoked { 60 } else { 2 });
        self.token = Some(own_token);
        let (mut link, _) = self.connect().await?;
        if is_revoked {
            self.shared.world.nodes[self.node].revoke(&subject);
        }
        let mut replies_after_revocation = 0;
        for _ in 0..40 {
            let sent_ms = wall_ms();
            let is_applied = super::tokens::has_revocation(self.shared, self.node, &subject);
            self.probe(&mut link).await?;
            replies_after_revocation += usize::from(is_applied);
            if sent_ms > expires_ms + CLOCK_ERROR_MS
                || replies_after_revocation > REPLIES_AFTER_REVOCATION_MAX
            {
                self.fail(p13_access::ORACLE, "is served with a token that is expired or revoked");
            }
            sleep(Duration::from_millis(100)).await;
        }
        Some(())
    }
}
