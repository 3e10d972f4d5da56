//! Watches the connections of well-behaved clients: logs to which node they are connected, and records
//! protocol errors. Neither end may accuse the other of breaking the protocol (P9).

use super::connector::host_of;
use crate::clients::Shared;
use crate::history::{Fact, What};
use crate::oracles::p16_growth;
use multibeam_client::{Client, CloseClass, ConnectionError, State};
use multibeam_wire::CloseCode;
use std::rc::Rc;

/// Runs until the client is closed.
pub(super) async fn watch(shared: Rc<Shared>, client: Client, index: usize) {
    let mut status = client.status();
    let mut logged = (State::Connecting, String::new());
    loop {
        status = client.status_after(status.version).await;
        match (status.state, &status.last_error) {
            (State::Closed, _) => return,
            (State::Waiting, Some(error)) => {
                tracing::debug!("client {index} lost its connection: {error}");
                if is_protocol_error(error) {
                    shared.record(What::Blamed { client: index, error: error.to_string() });
                }
                if p16_growth::is_dismissal(&error.to_string()) {
                    shared.world.history.note(Fact::ClosedByClassChange);
                }
            }
            (State::Connected | State::Stale, _) => {
                let node = host_of(status.server.as_deref().unwrap_or_default()).to_owned();
                if logged != (status.state, node.clone()) {
                    let how = if status.state == State::Stale { "is stale at" } else { "is connected to" };
                    shared.world.log(shared.time_us() / 1000, &format!("client {index} {how} {node}"));
                    logged = (status.state, node);
                }
            }
            (State::Waiting, None) | (State::Connecting, _) => {}
        }
    }
}

fn is_protocol_error(error: &ConnectionError) -> bool {
    if let ConnectionError::Protocol { .. } = error {
        return true;
    }
    let ConnectionError::Bye { number, .. } = error else { return false };
    // Time-outs are expected: the simulated network and some clients are slow.
    let timeouts = [
        CloseCode::HelloTimeout,
        CloseCode::HeartbeatTimeout,
        CloseCode::AckTimeout,
        CloseCode::TokenExpired,
        // Sent only for classes that disconnect slow subscribers, and plans have such classes.
        CloseCode::TooSlow,
    ];
    !timeouts.iter().any(|code| *code as u16 == *number)
        && match error.close_class() {
            None
            | Some(
                CloseClass::Malformed | CloseClass::Incompatible | CloseClass::Misbehaved | CloseClass::Token,
            ) => true,
            Some(CloseClass::Normal | CloseClass::Overloaded | CloseClass::Node) => false,
        }
}
