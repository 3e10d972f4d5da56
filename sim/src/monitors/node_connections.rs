//! Monitor of a node's client connections: reads each frame at the node's end of the network and checks
//! time-outs (P8).
//!
//! It measures them with the clock of the node, which may run fast or slow, and expects nothing of a
//! suspended process.

use crate::frames::{FrameReader, kind};
use crate::history::{Failure, PublishId, publish_of};
use crate::oracles::p8_dead_peers::{self, Liveness};
use crate::plan::NodeKnobs;
use multibeam_model::limits::SPLIT_ALLOWANCE;
use multibeam_testkit::sockets::{SocketId, Sockets};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

const MQTT_CONNECT: u8 = 0x10;

/// Connections of one incarnation of the node, until all of their output has left.
pub(super) struct NodeConnections {
    /// Rate of the node's clock, in millionths.
    clock_rate_ppm: u64,
    /// How much longer than its deadline a publish may take.
    allowance: Duration,
    connections: BTreeMap<u64, Connection>,
    failures: Vec<Failure>,
}

struct Connection {
    sockets: Rc<RefCell<Sockets>>,
    id: SocketId,
    to_node: FrameReader,
    to_client: FrameReader,
    liveness: Liveness,
    accepted: bool,
    has_input: bool,
    /// When the output was last empty at the end of a frame.
    drained_us: u64,
}

impl NodeConnections {
    #[must_use]
    pub(super) const fn new(clock_rate_ppm: u64, changes_classes: bool) -> Self {
        let allowance = if changes_classes { SPLIT_ALLOWANCE } else { Duration::ZERO };
        Self { clock_rate_ppm, allowance, connections: BTreeMap::new(), failures: Vec::new() }
    }

    /// What the node's clock has counted until a simulated time.
    const fn on_node_clock(&self, time_us: u64) -> u64 {
        time_us * self.clock_rate_ppm / 1_000_000
    }

    /// Registers a connection that has arrived at the node's host and is not accepted yet.
    pub(super) fn open(&mut self, number: u64, sockets: &Rc<RefCell<Sockets>>, id: SocketId, now_us: u64) {
        let connection = Connection {
            sockets: Rc::clone(sockets),
            id,
            to_node: FrameReader::default(),
            to_client: FrameReader::default(),
            liveness: Liveness::new(self.on_node_clock(now_us)).with_allowance(self.allowance),
            accepted: false,
            has_input: false,
            drained_us: now_us,
        };
        self.connections.insert(number, connection);
    }

    /// The node's host received bytes.
    pub(super) fn node_received(&mut self, number: u64, bytes: &[u8], now_us: u64) {
        let clock_us = self.on_node_clock(now_us);
        let Some(Connection { to_node, liveness, has_input, .. }) = self.connections.get_mut(&number) else {
            return;
        };
        // An MQTT client chooses its own time-out.
        if !std::mem::replace(has_input, true) && bytes.first() == Some(&MQTT_CONNECT) {
            self.close(number);
        } else {
            to_node.push(bytes, |frame| liveness.received(frame, clock_us));
        }
    }

    /// The client has closed its half of the connection.
    pub(super) fn half_closed(&mut self, number: u64, now_us: u64) {
        let clock_us = self.on_node_clock(now_us);
        if let Some(connection) = self.connections.get_mut(&number) {
            connection.liveness.half_closed(clock_us);
        }
    }

    /// The connection's output is empty.
    pub(super) fn drained(&mut self, number: u64, now_us: u64) {
        let connection = self.connections.get_mut(&number);
        if let Some(connection) = connection.filter(|connection| connection.to_client.is_between_frames()) {
            connection.drained_us = now_us;
        }
    }

    /// The node's host sends bytes. Returns the messages in them, each with the earliest time at which it can
    /// have been written.
    pub(super) fn node_sent(
        &mut self,
        number: u64,
        bytes: &[u8],
        knobs: &NodeKnobs,
        now_us: u64,
    ) -> Vec<(PublishId, u64)> {
        let clock_us = self.on_node_clock(now_us);
        let mut messages = Vec::new();
        let Some(connection) = self.connections.get_mut(&number) else { return messages };
        let Connection { to_client, liveness, drained_us, .. } = connection;
        let failures = &mut self.failures;
        to_client.push(bytes, |frame| {
            liveness.sent(frame, clock_us);
            if frame.kind == kind::DATA
                && let Some(publish) = frame.body().and_then(publish_of)
            {
                messages.push((publish, *drained_us));
            }
            if frame.kind == kind::BYE
                && let Err(detail) = liveness.check_node_closes(frame, knobs, clock_us)
            {
                failures.push(failure(p8_dead_peers::ORACLE, number, &detail, now_us));
            }
        });
        messages
    }

    /// The connection sends nothing more.
    pub(super) fn close(&mut self, number: u64) {
        self.connections.remove(&number);
    }

    /// Checks the time-outs of all connections and returns the failures since the last call.
    #[must_use]
    pub(super) fn check(
        &mut self,
        knobs: &NodeKnobs,
        is_suspended: bool,
        is_member: bool,
        now_us: u64,
    ) -> Vec<Failure> {
        let clock_us = self.on_node_clock(now_us);
        let Self { connections, failures, .. } = self;
        for (number, connection) in connections {
            if connection.sockets.borrow().gone(connection.id) {
                continue;
            }
            if is_suspended {
                connection.liveness.suspended(clock_us);
            }
            if !connection.accepted {
                connection.accepted = connection.sockets.borrow().registered(connection.id);
                connection.liveness.accepted(clock_us);
                continue;
            }
            // The node reads no further requests while a client takes no answers. The kernel ends such a
            // connection after 30 s (TCP_USER_TIMEOUT).
            if connection.liveness.awaits_answers() && connection.sockets.borrow().waiting(connection.id) > 0
            {
                continue;
            }
            // A subscription waits without a deadline until its node has joined the cluster.
            if connection.liveness.awaits_answers() && !is_member {
                connection.liveness.suspended(clock_us);
            }
            if let Err(detail) = connection.liveness.check_node_keeps(knobs, clock_us) {
                failures.push(failure(p8_dead_peers::ORACLE, *number, &detail, now_us));
            }
        }
        std::mem::take(failures)
    }
}

fn failure(oracle: &str, number: u64, detail: &str, now_us: u64) -> Failure {
    Failure::new(oracle, format!("connection {number}, at {now_us} us: the node {detail}"))
}
