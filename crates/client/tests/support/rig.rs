//! Test rig: a session connected to a scripted node by function calls, with a clock that the test controls.

use super::{ClientFrame, Node, TOPIC};
use multibeam_client::session::{AckId, Dial, Flow, NextEvent, Notice, PublishId, Replacement};
use multibeam_client::{Config, Event, Message, Publish, PublishError, Published, Session, Start};
use multibeam_wire::{Header, SubscriptionId};

pub struct Rig {
    pub session: Session,
    pub node: Node,
    pub now_ms: u64,
    /// Frames received by the node on the current connection, with their times.
    pub received: Vec<(u64, Header, ClientFrame)>,
    pub outcomes: Vec<(PublishId, Result<Published, PublishError>)>,
    pub accepted: Vec<PublishId>,
    /// The session asked to close the connection.
    pub closing: bool,
    /// The server dialled last.
    pub server: String,
    /// Servers dialled for replacement connections, with their times.
    pub replacement_dials: Vec<(u64, String)>,
    /// The node of the replacement connection.
    pub replacement: Option<Node>,
    pub received_by_replacement: Vec<ClientFrame>,
    /// Frames received by the previous node when the session switched.
    pub received_by_old_node: Vec<ClientFrame>,
    open: bool,
}

impl Rig {
    pub fn new(config: Config) -> Self {
        Self {
            session: Session::new(config),
            node: Node::new(),
            now_ms: 0,
            received: Vec::new(),
            outcomes: Vec::new(),
            accepted: Vec::new(),
            closing: false,
            server: String::new(),
            replacement_dials: Vec::new(),
            replacement: None,
            received_by_replacement: Vec::new(),
            received_by_old_node: Vec::new(),
            open: false,
        }
    }

    /// A rig that has completed the handshake.
    pub fn connected(config: Config) -> Self {
        let mut rig = Self::new(config);
        rig.open();
        rig.welcome();
        rig
    }

    /// Waits until the session dials, and opens the connection to a new node.
    pub fn open(&mut self) {
        let mut dial = self.session.poll_dial(self.now_ms);
        while dial == Dial::Wait {
            self.now_ms = self.session.next_deadline_ms().expect("a deadline while waiting");
            self.session.handle_timeout(self.now_ms);
            dial = self.session.poll_dial(self.now_ms);
        }
        match dial {
            Dial::Now(server) => self.server = server,
            Dial::Wait | Dial::Never => panic!("{dial:?}"),
        }
        let old = std::mem::replace(&mut self.node, Node::new());
        self.node.generation = old.generation;
        self.node.interval_ms = old.interval_ms;
        self.node.requests_max = old.requests_max;
        self.node.window = old.window;
        self.node.features = old.features;
        self.received.clear();
        self.closing = false;
        self.open = true;
        self.session.handle_connected(self.now_ms);
        self.pump();
    }

    pub fn welcome(&mut self) {
        let bytes = self.node.welcome();
        self.input(&bytes);
    }

    pub fn lose(&mut self) {
        self.open = false;
        self.session.handle_disconnected(None, self.now_ms);
        self.pump();
    }

    pub fn reopen(&mut self) {
        self.lose();
        self.open();
        self.welcome();
    }

    /// Passes bytes from the node to the session.
    pub fn input(&mut self, bytes: &[u8]) {
        self.session.handle_bytes(bytes, self.now_ms);
        self.pump();
    }

    /// Opens the replacement connection, to a new node.
    pub fn open_replacement(&mut self) {
        self.replacement = Some(Node::new());
        self.received_by_replacement.clear();
        self.session.replacement_connected(self.now_ms);
        self.pump();
    }

    /// Completes the handshake of the replacement connection.
    pub fn welcome_replacement(&mut self, has_lease: bool) {
        let node = self.replacement.as_mut().expect("a replacement connection");
        node.has_lease = has_lease;
        let bytes = node.welcome();
        self.input_replacement(&bytes);
    }

    pub fn input_replacement(&mut self, bytes: &[u8]) {
        self.session.handle_replacement_bytes(bytes, self.now_ms);
        self.pump();
    }

    /// Makes the replacement connection fail.
    pub fn fail_replacement(&mut self) {
        let error = std::io::Error::from(std::io::ErrorKind::ConnectionRefused);
        self.session.replacement_failed(&error, self.now_ms);
        self.pump();
    }

    fn pump_replacement(&mut self) {
        let mut out = Vec::new();
        match self.session.poll_replacement(self.now_ms, &mut out) {
            Replacement::None => self.replacement = None,
            Replacement::Dial(server) => {
                self.replacement = None;
                self.replacement_dials.push((self.now_ms, server));
            }
            Replacement::Dialing => {}
            Replacement::Open => self.receive_replacement(&out),
            Replacement::Close => {
                self.receive_replacement(&out);
                self.replacement = None;
            }
            Replacement::Switch => {
                let next = self.replacement.take().expect("a replacement connection");
                let mut before = std::mem::replace(&mut self.node, next);
                self.received_by_old_node =
                    before.receive(&out).into_iter().map(|(_, received)| received).collect();
                self.received.clear();
            }
        }
    }

    fn receive_replacement(&mut self, bytes: &[u8]) {
        if let Some(node) = &mut self.replacement {
            self.received_by_replacement
                .extend(node.receive(bytes).into_iter().map(|(_, received)| received));
        }
    }

    pub fn pump(&mut self) {
        self.pump_replacement();
        let mut out = Vec::new();
        let flow = self.session.poll_output(self.now_ms, &mut out);
        self.closing |= self.open && flow == Flow::Close;
        for (header, received) in self.node.receive(&out) {
            self.received.push((self.now_ms, header, received));
        }
        while let Some(notice) = self.session.poll_notice() {
            match notice {
                Notice::PublishEnded(publish_id, outcome) => self.outcomes.push((publish_id, outcome)),
                Notice::PublishAccepted(publish_id) => self.accepted.push(publish_id),
                Notice::Readable(_)
                | Notice::Status
                | Notice::TokenFetch
                | Notice::TokenFetched
                | Notice::TokenTopics => {}
            }
        }
    }

    /// Advances the clock, stopping at each deadline.
    pub fn advance(&mut self, ms: u64) {
        let end_ms = self.now_ms + ms;
        while !self.open && self.now_ms < end_ms {
            // The session may dial at any time, which is left to the test.
            self.now_ms += 1;
            self.session.handle_timeout(self.now_ms);
            self.pump();
        }
        while let Some(due_ms) = self.session.next_deadline_ms().filter(|&due_ms| due_ms <= end_ms) {
            if self.closing || !self.open {
                break;
            }
            self.now_ms = self.now_ms.max(due_ms);
            self.session.handle_timeout(self.now_ms);
            self.pump();
        }
        self.now_ms = end_ms;
    }

    pub fn publish(&mut self, body: &[u8]) -> PublishId {
        self.publish_with(Publish::to(TOPIC, body))
    }

    pub fn publish_with(&mut self, publish: Publish) -> PublishId {
        let publish_id = self.session.publish(publish, self.now_ms).expect("a good publish");
        self.pump();
        publish_id
    }

    pub fn subscribe(&mut self, start: Start) -> SubscriptionId {
        self.subscribe_to(TOPIC, start)
    }

    pub fn subscribe_to(&mut self, topic: &str, start: Start) -> SubscriptionId {
        let id = self.session.subscribe(topic, start).expect("room for a subscription");
        self.pump();
        id
    }

    pub fn next(&mut self, id: SubscriptionId) -> Option<Event> {
        self.take(id).map(|(event, _)| event)
    }

    pub fn take(&mut self, id: SubscriptionId) -> Option<(Event, Option<AckId>)> {
        let next = self.session.next_event(id, self.now_ms);
        self.pump();
        match next {
            NextEvent::Event(event, ack_id) => Some((event, ack_id)),
            NextEvent::Wait | NextEvent::End => None,
        }
    }

    /// The next event, which must be a message.
    #[track_caller]
    pub fn message(&mut self, id: SubscriptionId) -> Message {
        match self.next(id) {
            Some(Event::Message(message)) => message,
            other => panic!("expected a message, got {other:?}"),
        }
    }

    /// The next event, which must be a message that needs a manual ack. Returns its offset and id.
    #[track_caller]
    pub fn next_to_ack(&mut self, id: SubscriptionId) -> (u64, AckId) {
        match self.take(id) {
            Some((Event::Message(message), Some(ack_id))) => (message.position.offset.0, ack_id),
            other => panic!("expected a message with a manual ack, got {other:?}"),
        }
    }

    pub fn ack(&mut self, id: SubscriptionId, ack_id: AckId) {
        self.session.ack(id, ack_id, self.now_ms);
        self.pump();
    }

    /// The newest frame received by the node on the current connection.
    pub fn last_frame(&self) -> Option<ClientFrame> {
        self.received.last().map(|(_, _, frame)| frame.clone())
    }

    /// Producer sequence numbers and retry generations of the publishes on this connection.
    pub fn publishes(&self) -> Vec<(u64, Option<u64>)> {
        let publish = |(_, _, received): &(u64, Header, ClientFrame)| match received {
            ClientFrame::Publish { number, retry_of, .. } => Some((*number, *retry_of)),
            _ => None,
        };
        self.received.iter().filter_map(publish).collect()
    }

    /// Start positions of the SUBSCRIBE frames on this connection.
    pub fn starts(&self) -> Vec<Start> {
        let start = |(_, _, received): &(u64, Header, ClientFrame)| match received {
            ClientFrame::Subscribe { start, .. } => Some(start.clone()),
            _ => None,
        };
        self.received.iter().filter_map(start).collect()
    }

    /// Times at which this frame was received.
    pub fn times(&self, kind: &ClientFrame) -> Vec<u64> {
        self.received.iter().filter(|(_, _, received)| received == kind).map(|(at_ms, _, _)| *at_ms).collect()
    }

    pub fn outcome(&self, publish_id: PublishId) -> Option<Result<Published, PublishError>> {
        self.outcomes.iter().find(|(it, _)| *it == publish_id).map(|(_, outcome)| outcome.clone())
    }
}
