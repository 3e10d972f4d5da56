//! One client: its socket, its frames, and the rules of the SDK with its default settings.
//!
//! Window, compact headers, acknowledgements at a quarter of the window or after 500 ms, heartbeats. A
//! delivery is processed as soon as it is read. Whatever breaks the protocol is an error, which ends the run;
//! deliveries that are missing, repeated or damaged are counted.

mod http;
mod mqtt;

use super::counts::{Latencies, Tally};
use super::timers::Timers;
use super::traffic::Traffic;
use super::verifier::{Body, Chain, Fault};
use super::{Dialect, Stopwatch, Tunnel, Web, machine_ns};
use anyhow::{Context as _, Result, anyhow, bail};
use multibeam_wire::limits::TOKEN_BYTES_MAX;
use multibeam_wire::mqtt::Qos;
use multibeam_wire::{
    ChannelId, Decoder, Delivery, Direction, Encoder, Features, Frame, Gap, GoAwayReason, Hello, Metadata,
    Offset, Payload, Position, ProducerId, Publish, Seq, Start, Step, Subscribe, Subscribed, SubscriptionId,
    SystemStart, Welcome, WindowUnit, flow,
};
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags};
use socket2::{Domain, Socket, Type};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// Payload bytes that a node may have in flight to a client of the SDK's default settings.
const WINDOW_BYTES: u32 = 256 * 1024;
/// Payload bytes after which an acknowledgement is due.
const ACK_BYTES: u32 = WINDOW_BYTES / 4;
/// An acknowledgement of fewer bytes waits for this time.
const ACK_DELAY_MS_MAX: u64 = 500;
/// Heartbeat intervals without a frame after which a server counts as dead.
const SILENT_INTERVALS_MAX: u64 = 3;

/// Id of the subscription; a client has at most one.
const SUBSCRIPTION: SubscriptionId = SubscriptionId(1);

/// What all clients of a load share.
pub(super) struct Context {
    pub(super) watch: Stopwatch,
    /// When the present batch of events was fetched.
    pub(super) now_ms: u64,
    /// When the last socket was read.
    pub(super) read_ns: u64,
    /// The last batch of events was not full, so no input is left unread.
    pub(super) is_drained: bool,
    pub(super) tally: Tally,
    pub(super) latencies: Latencies,
    pub(super) traffic: Traffic,
    pub(super) timers: Timers,
    /// Set if the server is another broker.
    pub(super) dialect: Option<Dialect>,
    pub(super) web: Option<Web>,
    /// Set if the clients speak MQTT.
    pub(super) mqtt_qos: Option<Qos>,
    pub(super) has_notices: bool,
    /// Latencies of the messages of `$notice.>`.
    pub(super) notices: Latencies,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The socket is not open yet.
    Connecting,
    /// HELLO is sent.
    Handshake,
    /// WELCOME has come.
    Open,
}

pub(super) struct Client {
    socket: OwnedFd,
    tunnel: Option<Box<dyn Tunnel>>,
    index: u32,
    producer: ProducerId,
    phase: Phase,
    encoder: Encoder,
    decoder: Decoder,
    /// The received part of an incomplete frame.
    rest: Vec<u8>,
    /// Bytes that the socket has not accepted yet.
    unsent: Vec<u8>,
    /// Index of the topic that the client subscribes to.
    topic: Option<u64>,
    chain: Option<Chain>,
    /// The channel of `$notice.>`.
    notices: Option<ChannelId>,
    /// The time in the last message of `$notice.>`.
    noticed_ns: u64,
    /// Sequenced frames of the server: the last one, and the last one acknowledged.
    received: Seq,
    acknowledged: Seq,
    unacked_bytes: u32,
    ack_due_ms: Option<u64>,
    /// Sequenced frames of this client: the last one, and the last one that the server has acknowledged.
    sent: Seq,
    answered: Seq,
    /// Number of messages published so far, which is also the last producer sequence number.
    published: u64,
    /// Limits of the server for publishes in flight: the window with its unit, and the number of requests.
    window_unit: WindowUnit,
    window_bytes: u32,
    requests_max: u32,
    interval_ms: u64,
    heartbeat_at_ms: u64,
    heard_ms: u64,
}

impl Client {
    /// Starts to connect. `topic` is the topic to subscribe to.
    ///
    /// # Errors
    /// There is no descriptor, or no port of `source`.
    pub(super) fn connect(
        index: u32,
        producer: ProducerId,
        server: SocketAddr,
        source: Option<IpAddr>,
        topic: Option<u64>,
    ) -> io::Result<Self> {
        let socket = Socket::new(Domain::for_address(server), Type::STREAM.nonblocking().cloexec(), None)?;
        if let Some(source) = source {
            socket.bind(&SocketAddr::new(source, 0).into())?;
        }
        socket.set_tcp_nodelay(true)?;
        match socket.connect(&server.into()) {
            Err(error) if error.raw_os_error() != Some(Errno::INPROGRESS.raw_os_error()) => {
                return Err(error);
            }
            Ok(()) | Err(_) => {}
        }
        Ok(Self {
            socket: socket.into(),
            tunnel: None,
            index,
            producer,
            phase: Phase::Connecting,
            encoder: Encoder::new(),
            decoder: Decoder::new(Direction::ToClient),
            rest: Vec::new(),
            unsent: Vec::new(),
            topic,
            chain: None,
            notices: None,
            noticed_ns: 0,
            received: Seq(0),
            acknowledged: Seq(0),
            unacked_bytes: 0,
            ack_due_ms: None,
            sent: Seq(0),
            answered: Seq(0),
            published: 0,
            window_unit: WindowUnit::DEFAULT,
            window_bytes: 0,
            requests_max: 0,
            interval_ms: 0,
            heartbeat_at_ms: u64::MAX,
            heard_ms: 0,
        })
    }

    pub(super) fn use_tunnel(&mut self, tunnel: Box<dyn Tunnel>) {
        self.tunnel = Some(tunnel);
    }

    pub(super) fn socket(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    /// Whether the handshake is done and the subscription is confirmed.
    pub(super) fn is_ready(&self, context: &Context) -> bool {
        let is_subscribed = self.chain.is_some() && self.notices.is_some() == context.has_notices;
        self.phase == Phase::Open && is_subscribed == self.topic.is_some()
    }

    /// Whether the server has acknowledged all requests.
    pub(super) fn is_answered(&self) -> bool {
        self.answered == self.sent
    }

    /// Whether the server accepts another publish now.
    pub(super) fn has_capacity(&self, context: &Context) -> bool {
        if self.publishes_over_http(context) {
            return self.is_answered();
        }
        let in_flight = self.answered.distance(self.sent).unsigned_abs();
        let each = u64::from(flow::credit(context.traffic.publish_bytes_max() as u32));
        let bytes = u64::from(in_flight) * each;
        context.dialect.is_some()
            || (in_flight < self.requests_max && flow::fits_window(self.window_bytes.into(), bytes, each))
    }

    /// Called when the socket has opened, or accepts bytes again.
    pub(super) fn writable(&mut self, agent: &str, context: &mut Context) -> Result<()> {
        if self.phase == Phase::Connecting {
            rustix::net::sockopt::socket_error(&self.socket)
                .and_then(|error| error)
                .map_err(|error| anyhow!("can't connect: {}", io::Error::from(error)))?;
            self.phase = Phase::Handshake;
            self.begin_handshake(agent, context);
        }
        self.flush()
    }

    /// Sends HELLO and SUBSCRIBE in one segment.
    fn begin_handshake(&mut self, agent: &str, context: &mut Context) {
        if self.publishes_over_http(context) {
            self.phase = Phase::Open;
            return;
        }
        if let Some(qos) = context.mqtt_qos {
            return self.begin_mqtt(qos, context);
        }
        if let Some(dialect) = context.dialect {
            let topic = self.topic.map(|topic| context.traffic.topic_name(topic));
            return (dialect.request)(&topic.unwrap_or_default(), &mut self.unsent);
        }
        let token = context.web.as_ref().map(|web| web.token.clone());
        let token = token
            .or_else(crate::token::from_environment)
            .filter(|token| token.len() <= TOKEN_BYTES_MAX)
            .unwrap_or_default();
        let hello = Hello {
            features: Features::COMPACT.with(if token.is_empty() { Features::NONE } else { Features::TOKEN }),
            window_unit_log2: WindowUnit::DEFAULT.log2().into(),
            producer: self.producer,
            agent,
            system: if context.has_notices && self.topic.is_some() {
                SystemStart::New
            } else {
                SystemStart::None
            },
            token: &token,
        };
        self.put(&Payload::Hello(hello), context);
        if let Some(topic) = self.topic {
            let topic = context.traffic.topic_name(topic);
            let subscribe =
                Subscribe { subscription: SUBSCRIPTION, topic: &topic, start: Start::New, presence: true };
            self.sent = self.sent.next();
            self.put(&Payload::Subscribe(subscribe), context);
        }
    }

    /// Appends the next message to what [`Self::flush`] sends.
    pub(super) fn put_message(&mut self, context: &mut Context) {
        let mut body = Vec::with_capacity(context.traffic.publish_bytes_max() as usize);
        let message = context.traffic.next_message(&mut body);
        let topic = context.traffic.topic_name(message.topic);
        if let Some(qos) = context.mqtt_qos {
            return self.put_mqtt_message(qos, &topic, message.body);
        }
        if let Some(web) = &context.web {
            return self.put_request(&web.token, &topic, message.body);
        }
        if let Some(dialect) = context.dialect {
            (dialect.encode)(&message, &topic, &mut self.unsent);
            return self.acknowledged();
        }
        self.published += 1;
        self.sent = self.sent.next();
        self.put(&Payload::Publish(Publish::new(self.published, &topic, message.body)), context);
    }

    /// Sends an acknowledgement if there is anything to acknowledge.
    pub(super) fn acknowledge(&mut self, context: &mut Context) -> Result<()> {
        if self.acknowledged == self.received || context.dialect.is_some() {
            return Ok(());
        }
        self.put(&Payload::Ack, context);
        context.tally.acks += 1;
        self.flush()?;
        if context.traffic.has_quick_acks() {
            // This fails only for a descriptor that is not a TCP socket.
            let _ = rustix::net::sockopt::set_tcp_quickack(&self.socket, true);
        }
        Ok(())
    }

    /// Handles the acknowledgement timer, whose deadline may have moved since it was set.
    pub(super) fn ack_timer(&mut self, context: &mut Context) -> Result<()> {
        if self.ack_due_ms.is_some_and(|due| due <= context.now_ms) {
            self.acknowledge(context)
        } else {
            Ok(())
        }
    }

    /// Handles the heartbeat timer like [`Self::ack_timer`], and sets the next one.
    pub(super) fn heartbeat_timer(&mut self, context: &mut Context) -> Result<()> {
        let now_ms = context.now_ms;
        if self.heartbeat_at_ms <= now_ms {
            let is_silent = now_ms > self.heard_ms + SILENT_INTERVALS_MAX * self.interval_ms;
            if is_silent && context.is_drained {
                bail!("the server was silent for {} ms", now_ms - self.heard_ms);
            }
            self.put(&Payload::Heartbeat, context);
            context.tally.heartbeats_sent += 1;
            self.flush()?;
        }
        context.timers.heartbeat(self.heartbeat_at_ms, self.index);
        Ok(())
    }

    /// Encodes a frame, which acknowledges everything received.
    fn put(&mut self, payload: &Payload<'_>, context: &mut Context) {
        let window = WindowUnit::DEFAULT.window(WINDOW_BYTES);
        self.encoder.encode(payload, self.sent, self.received, window, &mut self.unsent);
        self.acknowledged();
        if self.phase == Phase::Open {
            self.heartbeat_at_ms = context.now_ms + context.timers.jittered(self.interval_ms);
        }
    }

    /// Records that everything received is acknowledged.
    const fn acknowledged(&mut self) {
        self.acknowledged = self.received;
        self.unacked_bytes = 0;
        self.ack_due_ms = None;
    }

    /// Sends as much as the socket accepts; epoll reports when it accepts more.
    pub(super) fn flush(&mut self) -> Result<()> {
        let unsent = match &mut self.tunnel {
            Some(tunnel) => {
                if !self.unsent.is_empty() {
                    tunnel.send(&std::mem::take(&mut self.unsent));
                }
                tunnel.unsent()
            }
            None => &mut self.unsent,
        };
        let mut sent = 0;
        while sent < unsent.len() {
            match rustix::net::send(&self.socket, &unsent[sent..], SendFlags::NOSIGNAL) {
                Ok(count) => sent += count,
                Err(Errno::AGAIN) => break,
                Err(Errno::INTR) => {}
                Err(error) => bail!("can't send: {}", io::Error::from(error)),
            }
        }
        unsent.drain(..sent);
        Ok(())
    }

    /// Reads the available input. If `ended` is set, the server has closed the connection, so this reads to
    /// the end.
    pub(super) fn readable(&mut self, ended: bool, scratch: &mut [u8], context: &mut Context) -> Result<()> {
        loop {
            match rustix::net::recv(&self.socket, &mut *scratch, RecvFlags::empty()) {
                Ok((_, 0)) => bail!("the server closed the connection"),
                Ok((_, count)) => {
                    context.read_ns = context.watch.now_ns();
                    self.receive_wrapped(&scratch[..count], context)?;
                    if count < scratch.len() && !ended {
                        return Ok(());
                    }
                }
                Err(Errno::AGAIN) => return Ok(()),
                Err(Errno::INTR) => {}
                Err(error) => bail!("can't receive: {}", io::Error::from(error)),
            }
        }
    }

    fn receive_wrapped(&mut self, bytes: &[u8], context: &mut Context) -> Result<()> {
        let Some(tunnel) = &mut self.tunnel else { return self.receive(bytes, context) };
        let mut unwrapped = Vec::new();
        tunnel.receive(bytes, &mut unwrapped)?;
        self.receive(&unwrapped, context)?;
        // The tunnel may have answered a step of its handshake.
        self.flush()
    }

    fn receive(&mut self, bytes: &[u8], context: &mut Context) -> Result<()> {
        let deliveries = context.tally.deliveries;
        if self.rest.is_empty() {
            let used = self.frames(bytes, context)?;
            self.rest.extend_from_slice(&bytes[used..]);
        } else {
            let mut whole = std::mem::take(&mut self.rest);
            whole.extend_from_slice(bytes);
            let used = self.frames(&whole, context)?;
            whole.drain(..used);
            self.rest = whole;
        }
        context.tally.receives += u64::from(context.tally.deliveries > deliveries);
        if self.unacked_bytes >= ACK_BYTES { self.acknowledge(context) } else { Ok(()) }
    }

    /// Handles the complete frames and returns their total length.
    fn frames(&mut self, bytes: &[u8], context: &mut Context) -> Result<usize> {
        self.heard_ms = context.now_ms;
        if self.publishes_over_http(context) {
            return self.responses(bytes);
        }
        if context.mqtt_qos.is_some() {
            return self.mqtt_packets(bytes, context);
        }
        if let Some(dialect) = context.dialect {
            return self.foreign_frames(dialect, bytes, context);
        }
        let mut used = 0;
        while used < bytes.len() {
            match self.decoder.step(&bytes[used..]).map_err(|rejection| anyhow!("{rejection}"))? {
                Step::Partial(_) => break,
                Step::Frame(frame, count) => {
                    self.frame(&frame, context)?;
                    self.decoder.advance(&frame.header);
                    used += count;
                }
            }
        }
        Ok(used)
    }

    /// Like [`Self::frames`], for another broker.
    fn foreign_frames(&mut self, dialect: Dialect, bytes: &[u8], context: &mut Context) -> Result<usize> {
        let mut used = 0;
        if self.phase == Phase::Handshake {
            let Some(length) = (dialect.answer)(bytes) else { return Ok(0) };
            self.open_foreign(context);
            used = length;
        }
        while let Some(body) = (dialect.body)(&bytes[used..]) {
            self.check_foreign(&bytes[used + body.start..used + body.end], context)?;
            used += body.end;
        }
        Ok(used)
    }

    /// The handshake with another broker is done.
    fn open_foreign(&mut self, context: &Context) {
        let chain =
            |topic| Chain::new(ChannelId(0), topic, Position::new(1, 0), context.traffic.number_next(topic));
        self.phase = Phase::Open;
        self.chain = self.topic.map(chain);
    }

    /// Checks a message that has no position. A count is used instead.
    fn check_foreign(&mut self, body: &[u8], context: &mut Context) -> Result<()> {
        let channel = ChannelId(0);
        let prev = Offset(self.received.0.into());
        let metadata = Metadata::default();
        self.received = self.received.next();
        let position = Position::new(1, prev.0 + 1);
        self.check(
            &Delivery { channel, position, prev, skipped: false, topic: None, metadata, body },
            context,
        )
    }

    fn frame(&mut self, frame: &Frame<'_>, context: &mut Context) -> Result<()> {
        let header = &frame.header;
        flow::in_order(self.received, header)?;
        flow::newly_acked(self.answered, header, self.sent)?;
        self.received = header.seq;
        self.answered = header.ack_seq;
        self.window_bytes = self.window_unit.bytes(header.window);
        match &frame.payload {
            Payload::Delivery(delivery) => self.delivery(delivery, frame.header.len, context),
            Payload::Gap(gap) => self.gap(gap, context),
            Payload::Subscribed(subscribed) => self.subscribed(subscribed, context),
            Payload::Welcome(welcome) => {
                self.welcome(welcome, header.window, context);
                Ok(())
            }
            Payload::Heartbeat | Payload::Ack | Payload::WindowUpdate => Ok(()),
            // Ignore a redirect for balance: the load is meant for this server, and it does not close the
            // connection.
            Payload::GoAway(goaway) if goaway.reason == GoAwayReason::Balance as u16 => Ok(()),
            Payload::GoAway(_) => Err(anyhow!("the server redirects its clients to other nodes")),
            Payload::Bye(bye) => {
                Err(anyhow!("the server closed the connection: BYE {}: {}", bye.code, bye.detail))
            }
            Payload::Reject(reject) => {
                Err(anyhow!("the server rejected the connection: {}: {}", reject.code, reject.detail))
            }
            Payload::Error(error) => Err(anyhow!("the server refused a request: {}", error.detail)),
            // Only the system subscription is a filter here.
            Payload::Progress(_) => {
                self.schedule_ack(context);
                Ok(())
            }
            Payload::Authorized(_) | Payload::SubscriptionAuthorized(_) | Payload::Parts(_) => Ok(()),
            Payload::Body(_) => {
                Err(anyhow!("the server sent a large message, which this load does not publish"))
            }
            Payload::Unsubscribed(ended) => Err(anyhow!("the server ended a subscription: {}", ended.detail)),
            Payload::Results(_) | Payload::Receipts(_) => {
                Err(anyhow!("the server sent results of publishes that do not ask for results"))
            }
            Payload::Publish(_)
            | Payload::Hello(_)
            | Payload::Subscribe(_)
            | Payload::Unsubscribe(_)
            | Payload::Cursors(_)
            | Payload::Ping
            | Payload::Token(_)
            | Payload::SubscriptionToken(_) => Err(anyhow!("the server sent a frame that only clients send")),
        }
    }

    fn delivery(&mut self, delivery: &Delivery<'_>, payload_bytes: u16, context: &mut Context) -> Result<()> {
        let credit = flow::credit(payload_bytes.into());
        flow::within_window(WINDOW_BYTES.into(), self.unacked_bytes.into(), credit.into())?;
        self.unacked_bytes += credit;
        self.schedule_ack(context);
        if self.notices != Some(delivery.channel) {
            return self.check(delivery, context);
        }
        let sent_ns = str::from_utf8(delivery.body).ok().and_then(|digits| digits.parse().ok());
        let sent_ns = sent_ns.context("a broadcast has no time")?;
        if std::mem::replace(&mut self.noticed_ns, sent_ns) >= sent_ns {
            bail!("a broadcast came twice, or out of order");
        }
        context.notices.record(machine_ns().saturating_sub(sent_ns));
        Ok(())
    }

    fn check(&mut self, delivery: &Delivery<'_>, context: &mut Context) -> Result<()> {
        let chain = self.chain.as_mut().filter(|chain| chain.channel() == delivery.channel);
        let chain = chain.context("the server sent a message without a subscription")?;
        let body = Body::read(delivery.body, |number| context.traffic.body_bytes(number));
        let fault = chain.check(delivery, body).err();
        let settled = context.tally.count(fault);
        if let Some(body) = body.filter(|_| settled > 0) {
            context.latencies.record(context.read_ns.saturating_sub(body.stamp_ns));
        }
        context.traffic.settled(settled, context.read_ns);
        Ok(())
    }

    fn schedule_ack(&mut self, context: &mut Context) {
        if self.ack_due_ms.is_none() {
            let due_ms = context.now_ms + ACK_DELAY_MS_MAX;
            self.ack_due_ms = Some(due_ms);
            context.timers.ack(due_ms, self.index);
        }
    }

    fn gap(&mut self, gap: &Gap, context: &mut Context) -> Result<()> {
        self.schedule_ack(context);
        let chain = self.chain.as_mut().filter(|chain| chain.channel() == gap.channel);
        chain.context("the server sent a GAP without a subscription")?.gap(gap);
        context.tally.gaps += 1;
        Ok(())
    }

    /// Counts the deliveries that are still missing at the end of a run.
    pub(super) fn count_missing(&self, traffic: &Traffic, tally: &mut Tally) {
        let Some((chain, topic)) = self.chain.zip(self.topic) else { return };
        let (missing, is_reported) = chain.missing(traffic.number_next(topic));
        tally.lost += missing;
        tally.lost_silently += if is_reported { 0 } else { missing };
    }

    fn subscribed(&mut self, subscribed: &Subscribed<'_>, context: &Context) -> Result<()> {
        let part = subscribed.parts.iter().next().context("the server sent SUBSCRIBED without a part")?;
        if part.waits {
            // Another SUBSCRIBED follows when the node reaches the partition.
            return Ok(());
        }
        if subscribed.subscription == SubscriptionId::SYSTEM {
            self.notices = Some(part.channel);
            return Ok(());
        }
        let (Some(topic), SUBSCRIPTION, None) = (self.topic, subscribed.subscription, &self.chain) else {
            bail!("the server sent SUBSCRIBED without a request");
        };
        self.chain = Some(Chain::new(part.channel, topic, part.from, context.traffic.number_next(topic)));
        Ok(())
    }

    fn welcome(&mut self, welcome: &Welcome, window: u16, context: &mut Context) {
        if welcome.features.has(Features::COMPACT) {
            self.encoder.agree_compact();
            self.decoder.agree_compact();
        }
        self.window_unit = welcome.window_unit;
        self.window_bytes = welcome.window_unit.bytes(window);
        self.requests_max = welcome.requests_in_flight_max;
        self.interval_ms = welcome.heartbeat_interval_ms.into();
        self.phase = Phase::Open;
        self.heartbeat_at_ms = context.now_ms + context.timers.first(self.interval_ms);
        context.timers.heartbeat(self.heartbeat_at_ms, self.index);
    }
}

impl Tally {
    /// Counts a delivery, and returns how many of the awaited deliveries it accounts for.
    fn count(&mut self, fault: Option<Fault>) -> u64 {
        if let Some(fault) = fault {
            self.first_fault.get_or_insert_with(|| fault.to_string());
        }
        match fault {
            None => {
                self.deliveries += 1;
                1
            }
            Some(Fault::Lost { expected, found, is_reported, .. }) => {
                let missing = found - expected;
                self.lost += missing;
                self.lost_silently += if is_reported { 0 } else { missing };
                self.deliveries += 1;
                missing + 1
            }
            Some(Fault::Repeated { .. }) => {
                self.repeated += 1;
                0
            }
            Some(Fault::Topic { .. }) => {
                self.damaged += 1;
                0
            }
            Some(Fault::Body { .. } | Fault::Position { .. }) => {
                self.damaged += 1;
                1
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::{Amount, BODY_BYTES_MIN, LoadGenerator, Pattern, Plan};
    use rustix::net::sockopt::{set_tcp_quickack, tcp_quickack};
    use std::io::Read;
    use std::net::{TcpListener, TcpStream};

    /// A generator with one client, and the other end of its connection.
    fn connected() -> (LoadGenerator, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let plan = Plan {
            servers: vec![listener.local_addr().unwrap()],
            publish_at: None,
            pattern: Pattern::Idle,
            topic: "user.*.msg".to_owned(),
            first_topic: 0,
            has_notices: false,
            body_bytes: BODY_BYTES_MIN,
            seed: 1,
        };
        let mut load = LoadGenerator::new(plan, None).unwrap();
        load.open(1).unwrap();
        (load, listener.accept().unwrap().0)
    }

    #[test]
    fn quick_acks_are_set_after_an_ack_frame_on_request() {
        for has_quick_acks in [false, true] {
            let (LoadGenerator { mut clients, mut context, .. }, _server) = connected();
            context.traffic.begin(Amount { has_quick_acks, ..Amount::default() }, 0);
            // Delay TCP acknowledgements, as the kernel does for a client that has answered quickly before.
            set_tcp_quickack(&clients[0].socket, false).unwrap();
            clients[0].received = Seq(1);
            clients[0].acknowledge(&mut context).unwrap();
            assert_eq!(tcp_quickack(&clients[0].socket), Ok(has_quick_acks));
        }
    }

    #[test]
    fn clients_leave_by_fin_or_by_reset() {
        for (resets, read) in [(false, Ok(0)), (true, Err(io::ErrorKind::ConnectionReset))] {
            let (mut load, mut server) = connected();
            load.disconnect(resets);
            assert_eq!(server.read(&mut [0]).map_err(|error| error.kind()), read);
        }
    }
}
