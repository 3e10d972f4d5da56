//! Monitor of the clients' connections: reads each frame at the client's end of the network and checks credit
//! (P7) and time-outs (P8).
//!
//! The stream that moves the bytes reports them to its [`MonitoredConnection`].

use crate::frames::{Frame, FrameReader, kind};
use crate::history::Failure;
use crate::oracles::p7_credit::{self, Ledger};
use crate::oracles::p8_dead_peers::{self, Liveness};
use crate::oracles::p9_hostile_input;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

fn now_us() -> u64 {
    if !turmoil::in_simulation() {
        return 0;
    }
    turmoil::sim_elapsed().map_or(0, |elapsed| elapsed.as_micros() as u64)
}

/// All open connections of the clients of one run, and the failures found on them.
#[derive(Clone, Debug, Default)]
pub struct ClientMonitor(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    opened: u64,
    open: BTreeMap<u64, Connection>,
    failures: Vec<Failure>,
}

/// Handle of one connection. Dropping it ends the monitoring.
#[derive(Debug)]
pub struct MonitoredConnection {
    monitor: ClientMonitor,
    number: u64,
}

#[derive(Debug)]
struct Connection {
    client: String,
    to_node: FrameReader,
    to_client: FrameReader,
    ledger: Ledger,
    liveness: Liveness,
    /// Heartbeat interval that WELCOME announced.
    interval_ms: Option<u64>,
    /// How long the client waits for WELCOME; `None` for a hostile client, which has no time-outs.
    handshake_ms: Option<u64>,
    bye_sent: bool,
}

impl ClientMonitor {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a new connection. Without `handshake_ms` the client's time-outs are not checked.
    #[must_use]
    pub fn open(&self, client: String, handshake_ms: Option<u64>) -> MonitoredConnection {
        let mut state = self.state();
        state.opened += 1;
        let number = state.opened;
        let connection = Connection {
            client,
            to_node: FrameReader::default(),
            to_client: FrameReader::default(),
            ledger: Ledger::default(),
            liveness: Liveness::new(now_us()),
            interval_ms: None,
            handshake_ms,
            bye_sent: false,
        };
        state.open.insert(number, connection);
        MonitoredConnection { monitor: self.clone(), number }
    }

    /// Checks the time-outs of all connections and returns the failures since the last call.
    #[must_use]
    pub fn check(&self, now_us: u64) -> Vec<Failure> {
        let mut state = self.state();
        let State { open, failures, .. } = &mut *state;
        for Connection { client, liveness, interval_ms, handshake_ms, .. } in open.values() {
            let Some(handshake_ms) = *handshake_ms else { continue };
            if let Err(detail) = liveness.check_client_keeps(*interval_ms, handshake_ms, now_us) {
                failures.push(Failure::new(p8_dead_peers::ORACLE, format!("{client} {detail}")));
            }
        }
        std::mem::take(failures)
    }
}

impl MonitoredConnection {
    /// The network accepted bytes of the client.
    pub fn client_sent(&self, bytes: &[u8]) {
        self.with(|connection, failures| {
            let Connection { client, to_node, ledger, liveness, interval_ms, bye_sent, .. } = connection;
            to_node.push(bytes, |frame| {
                liveness.sent(frame, now_us());
                if frame.kind == kind::BYE && !std::mem::replace(bye_sent, true) {
                    let checked = liveness.check_client_closes(frame, *interval_ms, now_us());
                    failures.extend(failure(p8_dead_peers::ORACLE, client, checked));
                }
                ledger.client_sent(frame);
            });
        });
    }

    /// The client read bytes from the network.
    pub fn client_received(&self, bytes: &[u8]) {
        self.with(|connection, failures| {
            let Connection { client, to_client, ledger, liveness, interval_ms, .. } = connection;
            if !bytes.is_empty() {
                liveness.bytes_received(now_us());
            }
            to_client.push(bytes, |frame| {
                liveness.received(frame, now_us());
                if let Some(announced_ms) = heartbeat_interval_ms(frame) {
                    *interval_ms = Some(announced_ms);
                }
                failures.extend(failure(p7_credit::ORACLE, client, ledger.client_received(frame)));
            });
        });
    }

    /// The node has sent an invalid TLS record or WebSocket frame, or an alert.
    pub fn transport_failed(&self, error: &std::io::Error) {
        self.with(|connection, failures| {
            failures.extend(failure(p9_hostile_input::ORACLE, &connection.client, Err(error.to_string())));
        });
    }

    fn with(&self, act: impl FnOnce(&mut Connection, &mut Vec<Failure>)) {
        let mut state = self.monitor.state();
        let State { open, failures, .. } = &mut *state;
        if let Some(connection) = open.get_mut(&self.number) {
            act(connection, failures);
        }
    }
}

impl Drop for MonitoredConnection {
    fn drop(&mut self) {
        self.monitor.state().open.remove(&self.number);
    }
}

fn heartbeat_interval_ms(frame: &Frame) -> Option<u64> {
    let [_features, _unit, interval_ms] = frame.numbers().filter(|_| frame.kind == kind::WELCOME)?;
    Some(interval_ms)
}

fn failure(oracle: &str, client: &str, checked: Result<(), String>) -> Option<Failure> {
    let detail = checked.err()?;
    Some(Failure::new(oracle, format!("{client}, at {} us: {detail}", now_us())))
}
