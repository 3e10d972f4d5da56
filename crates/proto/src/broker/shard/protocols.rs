//! [`Protocols`]: the state of the protocols that clients speak over a socket, and the dispatch to the one of
//! a connection.

use crate::broker::centrifuge::CentrifugeState;
use crate::broker::mqtt::MqttState;
use crate::broker::native::NativeState;
use crate::broker::sse::SseState;
use crate::ids::ConnectionId;

/// The protocols of the clients with a socket. Each such client is known to exactly one of them.
#[derive(Debug)]
pub(super) struct Protocols {
    pub(super) native: NativeState,
    pub(super) sse: SseState,
    pub(super) mqtt: MqttState,
    pub(super) centrifuge: CentrifugeState,
}

/// The protocol that one connection speaks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Protocol {
    Native,
    Sse,
    Mqtt,
    Centrifuge,
}

/// Evaluates an expression with the `SocketProtocol` of a connection. It is a macro so that the calls need no
/// dynamic dispatch.
macro_rules! with_protocol {
    ($shard:ident, $id:ident, |$protocol:ident| $call:expr) => {
        match $shard.protocols.of($id) {
            Protocol::Native => {
                let mut $protocol = $shard.native();
                $call
            }
            Protocol::Sse => {
                let mut $protocol = $shard.sse();
                $call
            }
            Protocol::Mqtt => {
                let mut $protocol = $shard.mqtt();
                $call
            }
            Protocol::Centrifuge => {
                let mut $protocol = $shard.centrifuge();
                $call
            }
        }
    };
}

/// Evaluates an expression with the `SocketState` of a connection.
macro_rules! with_state {
    ($shard:ident, $id:ident, |$state:ident| $call:expr) => {
        match $shard.protocols.of($id) {
            Protocol::Native => {
                let $state = &$shard.protocols.native[$id.slot];
                $call
            }
            Protocol::Sse => {
                let $state = &$shard.protocols.sse[$id.slot];
                $call
            }
            Protocol::Mqtt => {
                let $state = &$shard.protocols.mqtt[$id.slot];
                $call
            }
            Protocol::Centrifuge => {
                let $state = &$shard.protocols.centrifuge[$id.slot];
                $call
            }
        }
    };
}

pub(super) use {with_protocol, with_state};

impl Protocols {
    /// The protocol of a client with a socket.
    #[inline]
    pub(super) fn of(&self, id: ConnectionId) -> Protocol {
        // Here and elsewhere, all fields are named, so that a new protocol can't be left out.
        let Self { native, mqtt, centrifuge, sse: _ } = self;
        if native.has_session(id) {
            Protocol::Native
        } else if mqtt.has_connection(id) {
            Protocol::Mqtt
        } else if centrifuge.has_connection(id) {
            Protocol::Centrifuge
        } else {
            Protocol::Sse
        }
    }
}
