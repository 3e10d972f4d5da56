//! Frames between client and node: a header and the payload of each frame type.
//!
//! Payload fields have a fixed order. Numbers are varints, strings have a length prefix, and a body is the
//! rest of its payload. Each payload has one encoding: unknown flags and bytes after the last field are
//! rejected. Each submodule has one group of payloads.

mod answer;
mod authorization;
mod disconnect;
mod handshake;
mod headers;
mod message;
mod subscription;

pub use answer::{KeyResult, Receipt, Receipts, Refusal, Results};
pub use authorization::{Authorized, SubscriptionAuthorized, SubscriptionToken, Topics, Unsubscribed};
pub use disconnect::{Addresses, Bye, GoAway, GoAwayReason, Reject};
pub use handshake::{Hello, SystemStart, Welcome};
pub use headers::{Headers, HeadersError};
pub use message::{Delivery, Keys, Metadata, Publish};
pub use subscription::{
    Cursor, Cursors, Gap, GapReason, Part, Parts, Progress, Replay, Start, Subscribe, Subscribed,
};

use crate::close::CloseCode;
use crate::codec::{Reader, Sink, Unreadable};
use crate::header::{FrameType, Header};
use crate::ids::{Generation, Offset, Position, SubscriptionId};
use crate::limits::{BODY_BYTES_MAX, TOKEN_BYTES_MAX};
use crate::rejection::InvalidPayload;

/// Direction in which a frame is sent. DATA is a publish towards the node and a delivery towards the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// From a client to a node.
    ToNode,
    /// From a node to a client.
    ToClient,
}

/// A decoded frame; it borrows strings and bodies from the input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Frame<'a> {
    pub header: Header,
    pub payload: Payload<'a>,
}

/// Payload of a frame, by type and direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Payload<'a> {
    /// DATA from a client.
    Publish(Publish<'a>),
    /// DATA to a client.
    Delivery(Delivery<'a>),
    Heartbeat,
    Ack,
    WindowUpdate,
    Hello(Hello<'a>),
    Welcome(Welcome<'a>),
    Subscribe(Subscribe<'a>),
    Subscribed(Subscribed<'a>),
    Unsubscribe(SubscriptionId),
    Gap(Gap),
    Error(Refusal<'a>),
    GoAway(GoAway<'a>),
    Reject(Reject<'a>),
    Bye(Bye<'a>),
    Results(Results<'a>),
    Receipts(Receipts<'a>),
    Token(&'a str),
    Authorized(Authorized<'a>),
    Ping,
    Progress(Progress),
    Cursors(Cursors<'a>),
    Parts(Parts<'a>),
    SubscriptionToken(SubscriptionToken<'a>),
    SubscriptionAuthorized(SubscriptionAuthorized),
    Unsubscribed(Unsubscribed<'a>),
    /// At most [`BODY_BYTES_MAX`] bytes of the body of the next DATA, which has no body of its own then.
    Body(&'a [u8]),
}

impl<'a> Payload<'a> {
    /// A BYE with the description of `code` as detail.
    #[must_use]
    pub const fn bye(code: CloseCode) -> Payload<'static> {
        Payload::Bye(Bye::new(code))
    }

    #[must_use]
    pub const fn frame_type(&self) -> FrameType {
        match self {
            Self::Publish(_) | Self::Delivery(_) => FrameType::Data,
            Self::Heartbeat => FrameType::Heartbeat,
            Self::Ack => FrameType::Ack,
            Self::WindowUpdate => FrameType::WindowUpdate,
            Self::Hello(_) => FrameType::Hello,
            Self::Welcome(_) => FrameType::Welcome,
            Self::Subscribe(_) => FrameType::Subscribe,
            Self::Subscribed(_) => FrameType::Subscribed,
            Self::Unsubscribe(_) => FrameType::Unsubscribe,
            Self::Gap(_) => FrameType::Gap,
            Self::Error(_) => FrameType::Error,
            Self::GoAway(_) => FrameType::GoAway,
            Self::Reject(_) => FrameType::Reject,
            Self::Bye(_) => FrameType::Bye,
            Self::Results(_) => FrameType::Results,
            Self::Receipts(_) => FrameType::Receipts,
            Self::Token(_) => FrameType::Token,
            Self::Authorized(_) => FrameType::Authorized,
            Self::Ping => FrameType::Ping,
            Self::Progress(_) => FrameType::Progress,
            Self::Cursors(_) => FrameType::Cursors,
            Self::Parts(_) => FrameType::Parts,
            Self::SubscriptionToken(_) => FrameType::SubscriptionToken,
            Self::SubscriptionAuthorized(_) => FrameType::SubscriptionAuthorized,
            Self::Unsubscribed(_) => FrameType::Unsubscribed,
            Self::Body(_) => FrameType::Body,
        }
    }

    /// Writes the payload without its [`tail`](Self::tail).
    #[inline]
    pub(crate) fn put_head<S: Sink>(&self, sink: &mut S) {
        match self {
            Self::Heartbeat | Self::Ack | Self::WindowUpdate | Self::Ping => {}
            Self::Body(piece) => assert!(piece.len() <= BODY_BYTES_MAX),
            Self::Publish(publish) => publish.put_head(sink),
            Self::Delivery(delivery) => delivery.put_head(sink),
            Self::Hello(hello) => hello.put(sink),
            Self::Welcome(welcome) => welcome.put(sink),
            Self::Subscribe(subscribe) => subscribe.put(sink),
            Self::Subscribed(subscribed) => subscribed.put(sink),
            Self::Unsubscribe(subscription) => sink.varint(u64::from(subscription.0)),
            Self::Gap(gap) => gap.put(sink),
            Self::Error(refusal) => refusal.put(sink),
            Self::GoAway(go_away) => go_away.put(sink),
            Self::Reject(reject) => reject.put(sink),
            Self::Bye(bye) => bye.put(sink),
            Self::Results(results) => results.put(sink),
            Self::Receipts(receipts) => receipts.put(sink),
            Self::Token(token) => sink.str(token, TOKEN_BYTES_MAX),
            Self::Authorized(authorized) => authorized.put(sink),
            Self::Progress(progress) => progress.put(sink),
            Self::Cursors(cursors) => cursors.put(sink),
            Self::Parts(parts) => parts.put(sink),
            Self::SubscriptionToken(token) => token.put(sink),
            Self::SubscriptionAuthorized(authorized) => authorized.put(sink),
            Self::Unsubscribed(unsubscribed) => unsubscribed.put(sink),
        }
    }

    /// The body of a message, which is the last field of its payload.
    #[inline]
    pub(crate) const fn tail(&self) -> &'a [u8] {
        match self {
            Self::Publish(publish) => publish.body,
            Self::Delivery(delivery) => delivery.body,
            Self::Body(piece) => piece,
            Self::Heartbeat
            | Self::Ack
            | Self::WindowUpdate
            | Self::Hello(_)
            | Self::Welcome(_)
            | Self::Subscribe(_)
            | Self::Subscribed(_)
            | Self::Unsubscribe(_)
            | Self::Gap(_)
            | Self::Error(_)
            | Self::GoAway(_)
            | Self::Reject(_)
            | Self::Bye(_)
            | Self::Results(_)
            | Self::Receipts(_)
            | Self::Token(_)
            | Self::Authorized(_)
            | Self::Ping
            | Self::Progress(_)
            | Self::Cursors(_)
            | Self::Parts(_)
            | Self::SubscriptionToken(_)
            | Self::SubscriptionAuthorized(_)
            | Self::Unsubscribed(_) => &[],
        }
    }

    #[inline]
    pub(crate) fn decode(
        frame_type: FrameType,
        direction: Direction,
        payload: &'a [u8],
    ) -> Result<Self, InvalidPayload> {
        let mut reader = Reader::new(payload);
        match Self::read(frame_type, direction, &mut reader) {
            Ok(payload) if reader.is_empty() => Ok(payload),
            Ok(_) | Err(Unreadable) => Err(reader.rejection(frame_type.label())),
        }
    }

    #[inline]
    fn read(
        frame_type: FrameType,
        direction: Direction,
        reader: &mut Reader<'a>,
    ) -> Result<Self, Unreadable> {
        Ok(match frame_type {
            FrameType::Data => match direction {
                Direction::ToNode => Self::Publish(Publish::decode(reader)?),
                Direction::ToClient => Self::Delivery(Delivery::decode(reader)?),
            },
            FrameType::Heartbeat => Self::Heartbeat,
            FrameType::Ack => Self::Ack,
            FrameType::WindowUpdate => Self::WindowUpdate,
            FrameType::Hello => Self::Hello(Hello::decode(reader)?),
            FrameType::Welcome => Self::Welcome(Welcome::decode(reader)?),
            FrameType::Subscribe => Self::Subscribe(Subscribe::decode(reader)?),
            FrameType::Subscribed => Self::Subscribed(Subscribed::decode(reader)?),
            FrameType::Unsubscribe => Self::Unsubscribe(subscription_id(reader)?),
            FrameType::Gap => Self::Gap(Gap::decode(reader)?),
            FrameType::Error => Self::Error(Refusal::decode(reader)?),
            FrameType::GoAway => Self::GoAway(GoAway::decode(reader)?),
            FrameType::Reject => Self::Reject(Reject::decode(reader)?),
            FrameType::Bye => Self::Bye(Bye::decode(reader)?),
            FrameType::Results => Self::Results(Results::decode(reader)?),
            FrameType::Receipts => Self::Receipts(Receipts::decode(reader)?),
            FrameType::Token => Self::Token(reader.str("token", TOKEN_BYTES_MAX)?),
            FrameType::Authorized => Self::Authorized(Authorized::decode(reader)?),
            FrameType::Ping => Self::Ping,
            FrameType::Progress => Self::Progress(Progress::decode(reader)?),
            FrameType::Cursors => Self::Cursors(Cursors::decode(reader)?),
            FrameType::Parts => Self::Parts(Parts::decode(reader)?),
            FrameType::SubscriptionToken => Self::SubscriptionToken(SubscriptionToken::decode(reader)?),
            FrameType::SubscriptionAuthorized => {
                Self::SubscriptionAuthorized(SubscriptionAuthorized::decode(reader)?)
            }
            FrameType::Unsubscribed => Self::Unsubscribed(Unsubscribed::decode(reader)?),
            FrameType::Body => Self::Body(reader.tail("piece", BODY_BYTES_MAX)?),
        })
    }
}

fn put_position<S: Sink>(sink: &mut S, position: Position) {
    sink.varint(position.generation.0);
    sink.varint(position.offset.0);
}

fn position(reader: &mut Reader<'_>, field: &'static str) -> Result<Position, Unreadable> {
    Ok(Position { generation: Generation(reader.varint(field)?), offset: Offset(reader.varint(field)?) })
}

fn subscription_id(reader: &mut Reader<'_>) -> Result<SubscriptionId, Unreadable> {
    reader.varint_u32("subscription").map(SubscriptionId)
}
