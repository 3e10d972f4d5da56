//! What the MQTT devices of a run do and observe. A message is known by its payload, which is unique.

use multibeam_wire::mqtt::Qos;
use multibeam_wire::{GapReason, Position};

/// `receiver` is the index of a device, or the next index for all workers of the shared subscription
/// together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeviceEvent {
    /// A client is about to send a message, or a CONNECT with a will.
    Sent(DeviceMessage),
    /// A message is acknowledged, or the connection with a will has ended. All subscribed receivers have to
    /// get it.
    Due { payload: String },
    /// The CONNECT with this will got no answer. A node may still handle it after a later one.
    Abandoned { payload: String },
    /// A native subscriber has seen where a message is stored.
    Stored { payload: String, position: Position },
    /// A receiver has got a SUBACK. `session` is the partition of its session.
    Subscribed { receiver: usize, session: u32 },
    /// A receiver was told that it has no session.
    SessionEnded { receiver: usize },
    /// The application of a receiver got a message.
    Received { receiver: usize, payload: String, qos: Qos },
    /// A receiver has discarded a message at QoS 2, because it has held the packet id since that time.
    Discarded { receiver: usize, payload: String, held_since_us: u64 },
    /// No receiver has waited for a message any more, so the run may end. Later messages may still be on
    /// their way then.
    Finished,
    /// A receiver got a message on `$gap`.
    Gap { receiver: usize, partition: u32, from: Position, to: Position, reason: GapReason },
}

/// A publish or a will.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeviceMessage {
    pub payload: String,
    /// The native form of its topic.
    pub topic: String,
    /// The partition of its topic.
    pub partition: u32,
    /// The partition of the sender's session.
    pub session: u32,
    pub kind: MessageKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageKind {
    AtLeastOnce,
    /// The sender has last used its packet id at that time, or never if it is 0.
    ExactlyOnce {
        id_used_us: u64,
    },
    /// A device announces that it has its connection with this number.
    Online {
        device: usize,
        connection: u64,
    },
    /// The will of that connection.
    DeviceWill {
        device: usize,
        connection: u64,
    },
    /// The will of a client that announces no connections.
    Will,
}
