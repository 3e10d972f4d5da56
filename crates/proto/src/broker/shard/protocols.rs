//! [`Protocols`]: the state of the protocols that clients speak over a socket, and the dispatch to the one of
//! a connection. A new protocol needs only its line in [`with_list`].

use crate::broker::base::ClientSlot;
use crate::broker::driver::Driver;
use crate::broker::driver::protocol::{Encode, ProtocolState};
use crate::broker::driver::writer::{Output, Staging};
use crate::broker::native::{Native, Staged};
use crate::broker::services::topics::ServiceTopics;
use crate::ids::ConnectionId;
use crate::time::Time;

/// Calls a macro with the list of the protocols: the module, the type that implements `Protocol`, and the one
/// that implements `ProtocolState`. The most common protocol comes first, because it is looked for first.
macro_rules! with_list {
    ($callback:ident!($($argument:tt)*)) => {
        $crate::broker::shard::protocols::$callback! {
            $($argument)*;
            native: Native, NativeState;
            mqtt: Mqtt, MqttState;
            centrifuge: Centrifuge, CentrifugeState;
            sse: Sse, SseState;
        }
    };
}

macro_rules! define {
    (; $($module:ident: $name:ident, $state:ident;)*) => {
        /// The protocols of the clients with a socket. Each such client is known to exactly one of them.
        #[derive(Debug)]
        pub(super) struct Protocols {
            $(pub(super) $module: $crate::broker::$module::$state,)*
        }

        /// The protocol that one connection speaks.
        #[derive(Clone, Copy, PartialEq, Eq)]
        pub(super) enum Kind {
            $($name,)*
        }

        impl Protocols {
            pub(super) fn new(topics: &mut ServiceTopics) -> Self {
                Self { $($module: ProtocolState::new(topics),)* }
            }

            /// The protocol of a client with a socket.
            #[inline]
            pub(super) fn of(&self, slot: ClientSlot) -> Kind {
                $(if self.$module.get(slot).is_some() {
                    return Kind::$name;
                })*
                unreachable!("the connection in slot {slot} has no protocol")
            }

            /// The protocol that claims a connection with these first bytes.
            pub(super) fn recognising(first: &[u8]) -> Option<Kind> {
                $(if $crate::broker::$module::$state::recognises(first) {
                    return Some(Kind::$name);
                })*
                None
            }

            pub(super) fn release_memory(&mut self) {
                $(self.$module.release_memory();)*
            }

            /// `sockets` are the slots of the clients with a socket, in ascending order.
            pub(super) fn invariants(&self, sockets: impl Iterator<Item = ClientSlot>) {
                let mut slots = Vec::new();
                $(self.$module.invariants(); slots.extend(self.$module.slots());)*
                slots.sort_unstable();
                assert!(slots.into_iter().eq(sockets), "the connections of the protocols and the clients differ");
            }
        }
    };
}

/// Evaluates an expression with the `Driver` of a protocol. It is a macro so that the calls need no dynamic
/// dispatch.
macro_rules! with_driver {
    ($shard:ident, $kind:expr, |$driver:ident| $call:expr) => {
        $crate::broker::shard::protocols::with_list!(with_driver!(@ $shard, $kind, $driver, $call))
    };
    (@ $shard:ident, $kind:expr, $driver:ident, $call:expr; $($module:ident: $name:ident, $state:ident;)*) => {
        match $kind {
            $(Kind::$name => {
                let broker = $crate::broker::interface::Broker::new(services!($shard));
                let protocol = $crate::broker::$module::$name { state: &mut $shard.protocols.$module, broker };
                let mut $driver = $crate::broker::driver::Driver { state: &mut $shard.driver, protocol };
                $call
            })*
        }
    };
}

/// Evaluates an expression with the `ConnectionState` in a slot.
macro_rules! with_connection {
    ($shard:ident, $slot:expr, |$connection:ident| $call:expr) => {
        $crate::broker::shard::protocols::with_list!(with_connection!(@ $shard, $slot, $connection, $call))
    };
    (@ $shard:ident, $slot:expr, $connection:ident, $call:expr; $($module:ident: $name:ident, $state:ident;)*) => {
        $(if let Some($connection) = $shard.protocols.$module.get($slot) {
            $call
        } else)* {
            unreachable!("the connection in slot {} has no protocol", $slot)
        }
    };
}

pub(super) use {define, with_connection, with_driver, with_list};

with_list!(define!());

/// The two ways in which output is staged, see [`super::Shard::stage`].
pub(super) trait Stage {
    fn stage(
        &mut self,
        id: ConnectionId,
        staging: Staging<'_>,
        staged: &mut Vec<Staged>,
        now: Time,
    ) -> Output;
}

impl<'a, P: Encode<'a>> Stage for Driver<'_, P> {
    fn stage(&mut self, id: ConnectionId, staging: Staging<'_>, _: &mut Vec<Staged>, now: Time) -> Output {
        self.write(id, staging, now)
    }
}

impl Stage for Driver<'_, Native<'_>> {
    #[inline]
    fn stage(
        &mut self,
        id: ConnectionId,
        staging: Staging<'_>,
        staged: &mut Vec<Staged>,
        now: Time,
    ) -> Output {
        self.protocol.stage(id, staging, staged, now)
    }
}
