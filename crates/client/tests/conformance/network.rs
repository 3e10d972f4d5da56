//! Drives a session as the driver of the client does, with connections whose other end is the script.

use super::frames::NodeEnd;
use super::line::Line;
use multibeam_client::Session;
use multibeam_client::session::{Dial, Flow, Replacement};
use std::collections::VecDeque;
use std::io;

#[derive(Default)]
struct Connection {
    /// `None` until the script has expected the dial.
    name: Option<String>,
    server: String,
    is_open: bool,
    node: NodeEnd,
    /// Frames of the node that wait for the next one.
    held: Vec<u8>,
    /// Frames of the client that the script has not yet expected.
    frames: VecDeque<Line>,
    /// The client has closed it, and the script has not yet expected that.
    has_closed: bool,
}

pub(super) struct Network {
    pub(super) session: Session,
    pub(super) now_ms: u64,
    connections: Vec<Connection>,
    current: Option<usize>,
    replacement: Option<usize>,
    answers_pings: bool,
}

impl Network {
    pub(super) const fn new(session: Session, answers_pings: bool) -> Self {
        Self { session, now_ms: 0, connections: Vec::new(), current: None, replacement: None, answers_pings }
    }

    pub(super) fn open(&mut self, name: &str) {
        let index = self.index_of(name);
        self.connections[index].is_open = true;
        if self.is_current(index) {
            self.session.handle_connected(self.now_ms);
        } else {
            self.session.replacement_connected(self.now_ms);
        }
    }

    pub(super) fn fail(&mut self, name: &str) {
        let error = io::Error::from(io::ErrorKind::ConnectionReset);
        if self.is_current(self.index_of(name)) {
            self.current = None;
            self.close_replacement(&[]);
            self.session.handle_disconnected(Some(&error), self.now_ms);
        } else {
            self.replacement = None;
            self.session.replacement_failed(&error, self.now_ms);
        }
    }

    pub(super) fn send(&mut self, name: &str, frame: &Line, is_held: bool) {
        let index = self.index_of(name);
        let Connection { node, held, .. } = &mut self.connections[index];
        node.encode(frame, held);
        if is_held {
            return;
        }
        let bytes = std::mem::take(held);
        if self.is_current(index) {
            self.session.handle_bytes(&bytes, self.now_ms);
        } else {
            self.session.handle_replacement_bytes(&bytes, self.now_ms);
        }
    }

    pub(super) fn expect_dial(&mut self, name: &str, server: &str) {
        let dialled = self.connections.iter_mut().find(|it| it.name.is_none()).expect("a dial");
        assert_eq!(dialled.server, server);
        dialled.name = Some(name.to_owned());
    }

    pub(super) fn expect_closed(&mut self, name: &str) {
        let index = self.index_of(name);
        assert!(std::mem::take(&mut self.connections[index].has_closed), "the connection is not closed");
    }

    pub(super) fn take_frame(&mut self, name: &str) -> Line {
        let index = self.index_of(name);
        self.connections[index].frames.pop_front().expect("a frame")
    }

    /// The dials, frames and closes that the script has not yet expected.
    pub(super) fn outputs(&self) -> impl Iterator<Item = String> {
        self.connections.iter().flat_map(|Connection { name, server, frames, has_closed, .. }| {
            let dial = name.is_none().then(|| format!("dial {server}"));
            let frames = frames.iter().map(move |frame| format!("to {server}: {frame:?}"));
            dial.into_iter().chain(frames).chain(has_closed.then(|| format!("closed {server}")))
        })
    }

    pub(super) fn poll(&mut self) {
        self.session.handle_timeout(self.now_ms);
        match self.current {
            Some(index) if self.connections[index].is_open => self.serve(),
            Some(_) if !self.session.is_dialing() => self.close_current(&[]),
            Some(_) | None => {}
        }
        match self.session.poll_dial(self.now_ms) {
            Dial::Now(server) => self.current = Some(self.dial(server)),
            Dial::Never => self.session.finish(),
            Dial::Wait => {}
        }
    }

    fn serve(&mut self) {
        while self.poll_replacement() {
            self.session.handle_timeout(self.now_ms);
        }
        let mut bytes = Vec::new();
        match self.session.poll_output(self.now_ms, &mut bytes) {
            Flow::Open => {
                self.receive(self.current, &bytes);
                self.answer_ping();
            }
            Flow::Close => {
                self.close_current(&bytes);
                self.close_replacement(&[]);
                self.session.handle_disconnected(None, self.now_ms);
            }
        }
    }

    fn answer_ping(&mut self) {
        let Some(index) = self.current.filter(|_| self.answers_pings) else { return };
        let Connection { node, frames, .. } = &mut self.connections[index];
        if frames.back().is_some_and(|frame| frame.words() == ["PING"]) {
            frames.pop_back();
            let mut bytes = Vec::new();
            node.encode(&Line::parse("HEARTBEAT"), &mut bytes);
            self.session.handle_bytes(&bytes, self.now_ms);
        }
    }

    /// Returns whether another instruction may follow at once.
    fn poll_replacement(&mut self) -> bool {
        let mut bytes = Vec::new();
        let instruction = self.session.poll_replacement(self.now_ms, &mut bytes);
        match &instruction {
            Replacement::None | Replacement::Close => self.close_replacement(&bytes),
            Replacement::Dial(server) => {
                self.close_replacement(&[]);
                self.replacement = Some(self.dial(server.clone()));
            }
            Replacement::Dialing | Replacement::Open => self.receive(self.replacement, &bytes),
            Replacement::Switch => {
                self.close_current(&bytes);
                self.current = self.replacement.take();
            }
        }
        matches!(instruction, Replacement::Close | Replacement::Switch)
    }

    fn dial(&mut self, server: String) -> usize {
        self.connections.push(Connection { server, ..Connection::default() });
        self.connections.len() - 1
    }

    fn close_current(&mut self, last_bytes: &[u8]) {
        let index = self.current.take();
        self.close(index, last_bytes);
    }

    fn close_replacement(&mut self, last_bytes: &[u8]) {
        let index = self.replacement.take();
        self.close(index, last_bytes);
    }

    fn close(&mut self, index: Option<usize>, last_bytes: &[u8]) {
        self.receive(index, last_bytes);
        if let Some(index) = index {
            self.connections[index].has_closed = true;
        }
    }

    fn receive(&mut self, index: Option<usize>, bytes: &[u8]) {
        if let Some(Connection { node, frames, .. }) = index.map(|index| &mut self.connections[index]) {
            frames.extend(node.decode(bytes));
        }
    }

    fn index_of(&self, name: &str) -> usize {
        self.connections.iter().position(|it| it.name.as_deref() == Some(name)).expect("a known connection")
    }

    fn is_current(&self, index: usize) -> bool {
        assert!([self.current, self.replacement].contains(&Some(index)), "the connection has ended");
        self.current == Some(index)
    }
}
