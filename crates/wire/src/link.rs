//! Frames of links: connections between two nodes of a cluster.
//!
//! They have the same fixed header as frames of clients, with types of their own, and no compact form. The
//! dialler sends LINK_HELLO, the acceptor answers LINK_WELCOME or BYE; after that both sides may send the
//! same frames. Raft messages are opaque parts. `seq` and `ack_seq` are used as with clients: STATE is
//! sequenced, and its next part is sent once the one before is acknowledged. `window` is not used.

mod exchange;
mod handshake;
mod lease;

pub use exchange::{Part, Request, Response, State};
pub use handshake::{
    ClusterId, DiskId, Epoch, Identity, Incarnation, KnownPeer, LinkHello, LinkPurpose, LinkWelcome, NodeId,
    StoreId,
};
pub use lease::{ConsensusReport, EntryId, Leadership, Lease, LinkHeartbeat, VoterSet, Voters};

use crate::codec::{Count, Reader, Sink, Unreadable, Writer};
use crate::decoder::Step;
use crate::frame::Bye;
use crate::header::{HEADER_BYTES, Header, TypeNumber, fixed, parse_fixed};
use crate::ids::Seq;
use crate::limits::{LINK_HELLO_BYTES_MAX, PAYLOAD_BYTES_MAX};
use crate::rejection::{InvalidPayload, Malformed, Misbehaved, Rejection};

macro_rules! link_frame_types {
    ($($(#[$doc:meta])* $name:ident = $number:literal $label:literal $sequenced:literal,)*) => {
        /// Type of a link frame: the `type` byte of its header.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[repr(u8)]
        pub enum LinkFrameType { $($(#[$doc])* $name = $number,)* }

        impl LinkFrameType {
            /// All types, in the order of their numbers.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            #[must_use]
            pub const fn label(self) -> &'static str {
                match self { $(Self::$name => $label,)* }
            }

            /// Whether frames of this type take a sequence number.
            #[must_use]
            pub const fn sequenced(self) -> bool {
                match self { $(Self::$name => $sequenced,)* }
            }
        }

        impl TypeNumber for LinkFrameType {
            fn from_number(number: u8) -> Option<Self> {
                match number { $($number => Some(Self::$name),)* _ => None }
            }
            fn number(self) -> u8 {
                self as u8
            }
        }
    };
}

link_frame_types! {
    /// Last frame of either side, with the reason.
    Bye = 13 "BYE" false,
    /// First frame of the dialler.
    Hello = 64 "LINK_HELLO" false,
    /// The acceptor's answer.
    Welcome = 65 "LINK_WELCOME" false,
    /// Heartbeat and lease request.
    Heartbeat = 66 "LINK_HEARTBEAT" false,
    /// Answer to a heartbeat: the lease is granted or refused.
    Lease = 67 "LEASE" false,
    /// Part of a request: a Raft message, or a query to the other node.
    Request = 68 "REQUEST" false,
    /// Part of the answer to a request.
    Response = 69 "RESPONSE" false,
    /// Part of the cluster metadata, for a node with an older epoch.
    State = 70 "STATE" true,
    /// Number of durable writes of the sender.
    DiskWrites = 71 "DISK_WRITES" false,
}

/// Direction of a frame on a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkDirection {
    ToAcceptor,
    ToDialler,
}

/// A frame of a link; borrows from the bytes it was read from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkFrame<'a> {
    pub header: Header<LinkFrameType>,
    pub payload: LinkPayload<'a>,
}

/// Decoded payload of a link frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkPayload<'a> {
    Bye(Bye<'a>),
    Hello(LinkHello<'a>),
    Welcome(LinkWelcome),
    Heartbeat(LinkHeartbeat),
    Lease(Lease),
    Request(Request<'a>),
    Response(Response<'a>),
    State(State<'a>),
    /// How often the sender has written votes, log entries or fencing votes to its disk. The number never
    /// falls, unless the disk goes back to an earlier state.
    DiskWrites(u64),
}

impl<'a> LinkPayload<'a> {
    #[must_use]
    pub const fn frame_type(&self) -> LinkFrameType {
        match self {
            Self::Bye(_) => LinkFrameType::Bye,
            Self::Hello(_) => LinkFrameType::Hello,
            Self::Welcome(_) => LinkFrameType::Welcome,
            Self::Heartbeat(_) => LinkFrameType::Heartbeat,
            Self::Lease(_) => LinkFrameType::Lease,
            Self::Request(_) => LinkFrameType::Request,
            Self::Response(_) => LinkFrameType::Response,
            Self::State(_) => LinkFrameType::State,
            Self::DiskWrites(_) => LinkFrameType::DiskWrites,
        }
    }

    /// Appends the whole frame to `out` and returns the bytes of its payload.
    ///
    /// # Panics
    /// A string or part is longer than its limit in [`crate::limits`].
    pub fn encode(&self, seq: Seq, ack_seq: Seq, window: u16, out: &mut Vec<u8>) -> usize {
        let mut count = Count::default();
        self.put(&mut count);
        let len = count.bytes;
        assert!(len <= PAYLOAD_BYTES_MAX, "{len} bytes of payload in a {}", self.frame_type().label());
        let header = Header { frame_type: self.frame_type(), seq, ack_seq, window, len: len as u16 };
        out.reserve(HEADER_BYTES + len);
        out.extend_from_slice(&fixed(&header));
        let start = out.len();
        out.resize(start + len, 0);
        let mut writer = Writer::new(&mut out[start..]);
        self.put(&mut writer);
        writer.finish();
        len
    }

    fn put<S: Sink>(&self, sink: &mut S) {
        match self {
            Self::Bye(bye) => bye.put(sink),
            Self::Hello(hello) => hello.put(sink),
            Self::Welcome(welcome) => welcome.put(sink),
            Self::Heartbeat(heartbeat) => heartbeat.put(sink),
            Self::Lease(lease) => lease.put(sink),
            Self::Request(request) => request.put(sink),
            Self::Response(response) => response.put(sink),
            Self::State(state) => state.put(sink),
            Self::DiskWrites(writes) => sink.varint(*writes),
        }
    }

    fn decode(frame_type: LinkFrameType, payload: &'a [u8]) -> Result<Self, InvalidPayload> {
        let mut reader = Reader::new(payload);
        match Self::read(frame_type, &mut reader) {
            Ok(payload) if reader.is_empty() => Ok(payload),
            Ok(_) | Err(Unreadable) => Err(reader.rejection(frame_type.label())),
        }
    }

    fn read(frame_type: LinkFrameType, reader: &mut Reader<'a>) -> Result<Self, Unreadable> {
        Ok(match frame_type {
            LinkFrameType::Bye => Self::Bye(Bye::decode(reader)?),
            LinkFrameType::Hello => Self::Hello(LinkHello::decode(reader)?),
            LinkFrameType::Welcome => Self::Welcome(LinkWelcome::decode(reader)?),
            LinkFrameType::Heartbeat => Self::Heartbeat(LinkHeartbeat::decode(reader)?),
            LinkFrameType::Lease => Self::Lease(Lease::decode(reader)?),
            LinkFrameType::Request => Self::Request(Request::decode(reader)?),
            LinkFrameType::Response => Self::Response(Response::decode(reader)?),
            LinkFrameType::State => Self::State(State::decode(reader)?),
            LinkFrameType::DiskWrites => Self::DiskWrites(reader.varint("disk writes")?),
        })
    }
}

/// Decodes the frames of one direction of a link. It keeps no bytes; its only state is the frame length
/// limit, which is low until the handshake is over.
#[derive(Clone, Copy, Debug)]
pub struct LinkDecoder {
    direction: LinkDirection,
    payload_bytes_max: usize,
}

impl LinkDecoder {
    #[must_use]
    pub const fn new(direction: LinkDirection) -> Self {
        Self { direction, payload_bytes_max: LINK_HELLO_BYTES_MAX }
    }

    /// The handshake is over: allows frames of full length.
    pub const fn established(&mut self) {
        self.payload_bytes_max = PAYLOAD_BYTES_MAX;
    }

    /// Decodes the frame at the start of `input`.
    ///
    /// # Errors
    /// The link has to be closed: the position of the next frame is unknown.
    pub fn step<'a>(&self, input: &'a [u8]) -> Result<Step<LinkFrame<'a>>, Rejection> {
        let Some(header) = parse_fixed::<LinkFrameType>(input)? else {
            return Ok(Step::Partial(HEADER_BYTES));
        };
        let frame_type = header.frame_type;
        let is_allowed = match frame_type {
            LinkFrameType::Hello => self.direction == LinkDirection::ToAcceptor,
            LinkFrameType::Welcome => self.direction == LinkDirection::ToDialler,
            LinkFrameType::Bye
            | LinkFrameType::Heartbeat
            | LinkFrameType::Lease
            | LinkFrameType::Request
            | LinkFrameType::Response
            | LinkFrameType::State
            | LinkFrameType::DiskWrites => true,
        };
        if !is_allowed {
            return Err(Misbehaved::WrongDirection(frame_type.label()).into());
        }
        let end = HEADER_BYTES + usize::from(header.len);
        if usize::from(header.len) > self.payload_bytes_max {
            let frame = frame_type.label();
            let len_max = self.payload_bytes_max;
            return Err(Malformed::TooLong { frame, len: header.len.into(), len_max }.into());
        }
        let Some(payload) = input.get(HEADER_BYTES..end) else { return Ok(Step::Partial(end)) };
        let payload = LinkPayload::decode(frame_type, payload).map_err(Malformed::Payload)?;
        Ok(Step::Frame(LinkFrame { header, payload }, end))
    }
}
