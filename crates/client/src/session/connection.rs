//! One connection to a node: frame decoding, handshake, numbered frames, timers.
//!
//! State that outlives the connection is in [`SessionState`], borrowed by each call. A connection that ends
//! only sets its [`Ending`]; the session closes it. The replacement connection of a redirect processes no
//! frames after WELCOME until the session has activated it.

mod events;
mod exchange;
mod silence;
mod timers;

pub(super) use events::{Ending, Established, ReconnectHint, RedirectRequest, RedirectSignal};

use super::outputs::Flow;
use super::state::SessionState;
use super::subscriptions::Subscriptions;
use crate::config::Config;
use crate::error::ConnectionError;
use exchange::Exchange;
use multibeam_wire::{CloseCode, Direction, Features, Inbound, Payload, ProducerId};

#[derive(Debug)]
pub(super) struct Connection {
    inbound: Inbound,
    exchange: Exchange,
    ending: Option<Ending>,
}

impl Connection {
    /// Creates a connection that will send HELLO. `held_bytes` are the received bytes that the application
    /// has not yet acknowledged; they reduce the receive window. `is_returning`: the attempt follows a
    /// REJECT.
    pub(super) fn new(
        server: String,
        number: u64,
        now_ms: u64,
        held_bytes: u64,
        is_returning: bool,
        config: &Config,
    ) -> Self {
        Self {
            inbound: Inbound::new(Direction::ToClient),
            exchange: Exchange::new(server, number, now_ms, held_bytes, is_returning, config),
            ending: None,
        }
    }

    /// Makes this the session's current connection. Subscriptions and unanswered publishes are sent again.
    pub(super) fn activate(&mut self, state: &mut SessionState) {
        state.publishes.handle_connected();
        state.subscriptions.handle_connected(self.exchange.number());
        state.rights.handle_connected(&mut state.subscriptions);
        self.exchange.activate(state.subscriptions.carried_bytes());
        self.end_if_user_has_changed(state);
    }

    pub(super) fn server(&self) -> &str {
        self.exchange.server()
    }

    /// Result of the handshake; `None` until it is complete.
    pub(super) const fn established(&self) -> Option<Established> {
        self.exchange.established()
    }

    /// Ends the connection, unless it is ending already.
    pub(super) fn end(&mut self, bye: Option<CloseCode>, error: ConnectionError) {
        self.ending.get_or_insert(Ending::new(bye, error));
    }

    /// Ends the connection because the client goes to another node.
    pub(super) fn end_redirected(&mut self, cause: ConnectionError, hint: Option<ReconnectHint>) {
        let ending = Ending { hint, ..Ending::new(Some(CloseCode::Normal), cause) };
        self.ending.get_or_insert(ending);
    }

    /// Ends the connection if its HELLO was for a former user. A node keeps one user for each connection.
    pub(super) fn end_if_user_has_changed(&mut self, state: &SessionState) {
        if self.exchange.login().is_some_and(|login| login != state.user.login()) {
            self.end(Some(CloseCode::Normal), ConnectionError::UserChanged);
        }
    }

    pub(super) const fn is_ending(&self) -> bool {
        self.ending.is_some()
    }

    /// Whether the client has got system messages from another node since HELLO, which asked for new ones
    /// only.
    pub(super) fn misses_system(&self, subscriptions: &Subscriptions) -> bool {
        self.exchange.begins_system() && subscriptions.system_after().is_some()
    }

    /// Since when the node has answered no request, if one is open.
    pub(super) fn waits_since_ms(&self) -> Option<u64> {
        self.exchange.waits_since_ms()
    }

    /// The error to report if the node has not answered a PING in time, and has sent nothing since.
    pub(super) fn silence(&self, now_ms: u64) -> Option<ConnectionError> {
        self.exchange.silence(now_ms)
    }

    /// Whether new messages can be expected on this connection.
    pub(super) fn is_serving(&self) -> bool {
        self.established().is_some()
            && !self.is_ending()
            && !self.node_is_isolated()
            && !self.exchange.is_silent()
    }

    /// Whether the node said that it is cut off from its cluster.
    pub(super) const fn node_is_isolated(&self) -> bool {
        self.exchange.node_is_isolated()
    }

    /// Takes the newest redirect signal that was not yet taken.
    pub(super) const fn take_redirect_signal(&mut self) -> Option<RedirectSignal> {
        self.exchange.take_redirect_signal()
    }

    pub(super) fn into_ending(self) -> Option<Ending> {
        self.ending
    }

    pub(super) fn handle_bytes(&mut self, bytes: &[u8], now_ms: u64, state: &mut SessionState) {
        if self.ending.is_some() {
            return;
        }
        if !bytes.is_empty() {
            self.exchange.bytes_received(now_ms, state);
        }
        self.inbound.push(bytes);
        loop {
            let handled = match self.inbound.next_frame() {
                Ok(None) => return,
                Ok(Some(frame)) => self.exchange.handle_frame(&frame, now_ms, state),
                Err(rejection) => Err(self.exchange.invalid_frame(rejection)),
            };
            if self.exchange.has(Features::COMPACT) {
                self.inbound.agree_compact();
            }
            if handled.is_ok() && self.established().is_some() && !self.exchange.is_active() {
                return;
            }
            if let Err(ending) = handled {
                self.ending = Some(ending);
                return;
            }
        }
    }

    pub(super) fn handle_timeout(&mut self, now_ms: u64) {
        if self.ending.is_none() {
            self.ending = self.exchange.check_timeout(now_ms);
        }
    }

    pub(super) fn poll_output(
        &mut self,
        now_ms: u64,
        out: &mut Vec<u8>,
        state: &mut SessionState,
        config: &Config,
        producer: ProducerId,
    ) -> Flow {
        if let Some(ending) = &mut self.ending {
            if let Some(code) = ending.bye.take() {
                self.exchange.put(&Payload::bye(code), now_ms, out, &mut state.random);
            }
            return Flow::Close;
        }
        self.exchange.put_all(now_ms, out, state, config, producer);
        Flow::Open
    }

    pub(super) fn next_deadline_ms(&self) -> u64 {
        self.exchange.next_deadline_ms()
    }

    /// Takes over acknowledgements of the application. Returns whether the driver has to wake up for them.
    pub(super) fn handle_acks(&mut self, subscriptions: &mut Subscriptions, now_ms: u64) -> bool {
        self.exchange.handle_acks(subscriptions, now_ms)
    }
}
