//! Fixed header of a frame: 16 bytes, big-endian. The module `compact` has the compact form.

use crate::ids::Seq;
use crate::rejection::{Incompatible, Malformed, Rejection};

/// First two bytes of each frame: "MB".
pub const MAGIC: u16 = 0x4D42;
/// Supported version of the protocol.
pub const VERSION: u8 = 1;
/// Length of the fixed header.
pub const HEADER_BYTES: usize = 16;

macro_rules! frame_types {
    ($(
        $(#[$doc:meta])* $name:ident = $number:literal $label:literal $sequenced:literal $compact:literal,
    )*) => {
        /// Type of a frame between client and node. The numbers are the header's `type` byte.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[repr(u8)]
        pub enum FrameType { $($(#[$doc])* $name = $number,)* }

        impl FrameType {
            /// All types, in the order of their numbers.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            #[must_use]
            pub const fn from_number(number: u8) -> Option<Self> {
                match number { $($number => Some(Self::$name),)* _ => None }
            }

            /// Name in documents, logs and metrics.
            #[must_use]
            pub const fn label(self) -> &'static str {
                match self { $(Self::$name => $label,)* }
            }

            /// Whether each frame of this type takes the next sequence number.
            #[must_use]
            pub const fn sequenced(self) -> bool {
                match self { $(Self::$name => $sequenced,)* }
            }

            /// Whether frames of this type may have a compact header. Frames of the handshake, BYE and the
            /// types from 16 on always have a fixed one.
            #[must_use]
            pub const fn has_compact_form(self) -> bool {
                match self { $(Self::$name => $compact,)* }
            }
        }

        impl TypeNumber for FrameType {
            fn from_number(number: u8) -> Option<Self> {
                Self::from_number(number)
            }
            fn number(self) -> u8 {
                self as u8
            }
        }
    };
}

frame_types! {
    /// A message: publish of a client, or delivery to a client.
    Data = 0 "DATA" true true,
    /// Keeps the connection alive when no other frame was sent.
    Heartbeat = 1 "HEARTBEAT" false true,
    /// Carries a new `ack_seq` when no other frame does.
    Ack = 2 "ACK" false true,
    /// Carries a new window when no other frame does.
    WindowUpdate = 3 "WINDOW_UPDATE" false true,
    /// First frame of a client.
    Hello = 4 "HELLO" false false,
    /// Answer to HELLO: the client is accepted.
    Welcome = 5 "WELCOME" false false,
    /// Subscribes to a topic or filter.
    Subscribe = 6 "SUBSCRIBE" true true,
    /// Answer to SUBSCRIBE.
    Subscribed = 7 "SUBSCRIBED" false true,
    /// Ends a subscription.
    Unsubscribe = 8 "UNSUBSCRIBE" true true,
    /// Reports messages that a subscriber will not get.
    Gap = 9 "GAP" true true,
    /// A request was refused; the session continues.
    Error = 10 "ERROR" false true,
    /// Redirects the client to another node; the session continues until a deadline.
    GoAway = 11 "GOAWAY" false true,
    /// Answer to HELLO: the client is not accepted.
    Reject = 12 "REJECT" false false,
    /// Last frame of a side, with the reason for closing.
    Bye = 13 "BYE" false false,
    /// The result for each message of a publish with keys.
    Results = 14 "RESULTS" false true,
    /// Where publishes were stored.
    Receipts = 15 "RECEIPTS" false true,
    /// Replaces the token of a client.
    Token = 16 "TOKEN" false false,
    /// Answer to a token: it is accepted.
    Authorized = 17 "AUTHORIZED" false false,
    /// A heartbeat of a client that asks for an answer: any frame, at once.
    Ping = 18 "PING" false false,
    /// Reports that a filter has no further message up to a position.
    Progress = 19 "PROGRESS" true false,
    /// Cursors that do not fit into the SUBSCRIBE that follows.
    Cursors = 20 "CURSORS" false false,
    /// Parts that do not fit into the SUBSCRIBED that follows.
    Parts = 21 "PARTS" false false,
    /// Presents or replaces the token of one subscription.
    SubscriptionToken = 22 "SUBSCRIPTION_TOKEN" true false,
    /// Answer to SUBSCRIPTION_TOKEN: the token is accepted.
    SubscriptionAuthorized = 23 "SUBSCRIPTION_AUTHORIZED" false false,
    /// The node has ended a subscription; the session continues.
    Unsubscribed = 24 "UNSUBSCRIBED" false false,
    /// A piece of a body that does not fit into the DATA that follows.
    Body = 25 "BODY" false false,
}

/// A set of frame types: [`FrameType`], or that of the links between nodes.
pub(crate) trait TypeNumber: Copy {
    fn from_number(number: u8) -> Option<Self>;
    fn number(self) -> u8;
}

/// Header fields after magic and version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header<T = FrameType> {
    pub frame_type: T,
    /// Sequence number of the last sequenced frame that the sender sent, including this one.
    pub seq: Seq,
    /// Cumulative acknowledgement: all sequenced frames of the peer up to here are done.
    pub ack_seq: Seq,
    /// Payload bytes of DATA that the peer may have in flight after `ack_seq`, in negotiated units.
    pub window: u16,
    /// Length of the payload.
    pub len: u16,
}

/// Encodes the fixed header.
pub(crate) fn fixed<T: TypeNumber>(header: &Header<T>) -> [u8; HEADER_BYTES] {
    let mut bytes = [0; HEADER_BYTES];
    bytes[0..2].copy_from_slice(&MAGIC.to_be_bytes());
    bytes[2] = VERSION;
    bytes[3] = header.frame_type.number();
    bytes[4..8].copy_from_slice(&header.seq.0.to_be_bytes());
    bytes[8..12].copy_from_slice(&header.ack_seq.0.to_be_bytes());
    bytes[12..14].copy_from_slice(&header.window.to_be_bytes());
    bytes[14..16].copy_from_slice(&header.len.to_be_bytes());
    bytes
}

/// Reads the fixed header at the start of `input`; `None` while it is incomplete.
#[inline]
pub(crate) fn parse_fixed<T: TypeNumber>(input: &[u8]) -> Result<Option<Header<T>>, Rejection> {
    if let Some(&[m0, m1, VERSION, number, s0, s1, s2, s3, a0, a1, a2, a3, w0, w1, l0, l1]) =
        input.first_chunk::<HEADER_BYTES>()
        && u16::from_be_bytes([m0, m1]) == MAGIC
        && let Some(frame_type) = T::from_number(number)
    {
        return Ok(Some(Header {
            frame_type,
            seq: Seq(u32::from_be_bytes([s0, s1, s2, s3])),
            ack_seq: Seq(u32::from_be_bytes([a0, a1, a2, a3])),
            window: u16::from_be_bytes([w0, w1]),
            len: u16::from_be_bytes([l0, l1]),
        }));
    }
    check_start::<T>(input)
}

/// Finds the error in a header that is invalid or incomplete; `None` if it is valid so far.
#[cold]
fn check_start<T: TypeNumber>(input: &[u8]) -> Result<Option<Header<T>>, Rejection> {
    let magic = MAGIC.to_be_bytes();
    let seen = input.len().min(magic.len());
    if input[..seen] != magic[..seen] {
        return Err(Malformed::Magic.into());
    }
    match input.get(2) {
        None | Some(&VERSION) => {}
        Some(&version) => return Err(Incompatible::Version(version).into()),
    }
    match input.get(3) {
        Some(&number) if T::from_number(number).is_none() => Err(Malformed::UnknownType(number).into()),
        None | Some(_) => Ok(None),
    }
}

impl Header {
    #[must_use]
    pub fn to_bytes(&self) -> [u8; HEADER_BYTES] {
        fixed(self)
    }

    /// Reads the header at the start of `input`; `None` while it is incomplete.
    ///
    /// Magic, version and type are checked as soon as their bytes are there, so that a peer with another
    /// protocol is rejected at its first byte.
    ///
    /// # Errors
    /// [`Malformed::Magic`], [`Incompatible::Version`], [`Malformed::UnknownType`].
    pub fn parse(input: &[u8]) -> Result<Option<Self>, Rejection> {
        parse_fixed(input)
    }
}
