//! The protocols. Each translates between its clients and the broker.
//!
//! Those with a socket implement the traits of the [driver](crate::driver::protocol). A new one needs its
//! folder here, and a line in `with_list`. [`Protocols`] has their state, and finds the one of a connection.

pub(crate) mod centrifuge;
pub(crate) mod http;
pub(crate) mod mqtt;
pub(crate) mod native;
pub(crate) mod sse;

use crate::driver::Driver;
use crate::driver::protocol::{Encode, ProtocolState};
use crate::driver::writer::{Output, Staging};
use crate::protocols::native::{Native, Staged};
use multibeam_broker::services::topics::ServiceTopics;
use multibeam_model::ids::ClientSlot;
use multibeam_model::{ConnectionId, Time};

/// Calls a macro with the list of the protocols: the module, the type that implements `Protocol`, and the one
/// that implements `ProtocolState`. The most common protocol comes first, because it is looked for first.
macro_rules! with_list {
    ($callback:ident!($($argument:tt)*)) => {
        $crate::protocols::$callback! {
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
        pub(crate) struct Protocols {
            $(pub(crate) $module: $crate::protocols::$module::$state,)*
        }

        /// The protocol that one connection speaks.
        #[derive(Clone, Copy, PartialEq, Eq)]
        pub(crate) enum Kind {
            $($name,)*
        }

        impl Protocols {
            pub(crate) fn new(topics: &mut ServiceTopics) -> Self {
                Self { $($module: ProtocolState::new(topics),)* }
            }

            /// The protocol of a client with a socket.
            #[inline]
            pub(crate) fn of(&self, slot: ClientSlot) -> Kind {
                $(if self.$module.get(slot).is_some() {
                    return Kind::$name;
                })*
                unreachable!("the connection in slot {slot} has no protocol")
            }

            /// The protocol that claims a connection with these first bytes.
            pub(crate) fn recognising(first: &[u8]) -> Option<Kind> {
                $(if $crate::protocols::$module::$state::recognises(first) {
                    return Some(Kind::$name);
                })*
                None
            }

            pub(crate) fn release_memory(&mut self) {
                $(self.$module.release_memory();)*
            }

            /// `sockets` are the slots of the clients with a socket.
            pub(crate) fn invariants(&self, sockets: impl Iterator<Item = ClientSlot>) {
                $(self.$module.invariants();)*
                let connections = 0 $(+ self.$module.slots().count())*;
                let clients = sockets.inspect(|slot| assert!(self.has(*slot), "{slot} has no protocol")).count();
                assert_eq!(connections, clients, "the connections of the protocols and the clients differ");
            }

            pub(crate) fn has(&self, slot: ClientSlot) -> bool {
                $(self.$module.get(slot).is_some())||*
            }
        }
    };
}

/// Evaluates an expression with the `Driver` of a protocol. It is a macro so that the calls need no dynamic
/// dispatch.
macro_rules! with_driver {
    ($shard:ident, $kind:expr, |$driver:ident| $call:expr) => {
        $crate::protocols::with_list!(with_driver!(@ $shard, $kind, $driver, $call))
    };
    (@ $shard:ident, $kind:expr, $driver:ident, $call:expr; $($module:ident: $name:ident, $state:ident;)*) => {
        match $kind {
            $(Kind::$name => {
                let broker = multibeam_broker::interface::Broker::new(services!($shard));
                let protocol = $crate::protocols::$module::$name { state: &mut $shard.protocols.$module, broker };
                let mut $driver = $crate::driver::Driver { state: &mut $shard.driver, protocol };
                $call
            })*
        }
    };
}

/// Evaluates an expression with the `ConnectionState` in a slot.
macro_rules! with_connection {
    ($shard:ident, $slot:expr, |$connection:ident| $call:expr) => {
        $crate::protocols::with_list!(with_connection!(@ $shard, $slot, $connection, $call))
    };
    (@ $shard:ident, $slot:expr, $connection:ident, $call:expr; $($module:ident: $name:ident, $state:ident;)*) => {
        $(if let Some($connection) = $shard.protocols.$module.get($slot) {
            $call
        } else)* {
            unreachable!("the connection in slot {} has no protocol", $slot)
        }
    };
}

pub(crate) use {define, with_connection, with_driver, with_list};

with_list!(define!());

/// The two ways in which output is staged, see [`super::Shard::stage`].
pub(crate) trait Stage {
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
