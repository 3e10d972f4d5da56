//! What a session tells its driver and its application.

use crate::error::PublishError;
use crate::event::Event;
use crate::ids::{AckId, PublishId};
use crate::publish::Published;
use multibeam_wire::SubscriptionId;

/// Whether to open a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Dial {
    /// Connect to this server now.
    Now(String),
    /// Nothing to do before the next deadline or command.
    Wait,
    /// The client is closed and will never connect again.
    Never,
}

/// What to do with the open connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flow {
    /// Write the output and continue.
    Open,
    /// Write the output, close the connection, then call [`Session::handle_disconnected`].
    ///
    /// [`Session::handle_disconnected`]: super::Session::handle_disconnected
    Close,
}

/// What to do with the second connection, which replaces the current one after a redirect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Replacement {
    /// There is none. Drop it if it exists.
    None,
    /// Connect to this server now, then call [`Session::replacement_connected`] or
    /// [`Session::replacement_failed`].
    ///
    /// [`Session::replacement_connected`]: super::Session::replacement_connected
    /// [`Session::replacement_failed`]: super::Session::replacement_failed
    Dial(String),
    /// Continue to connect.
    Dialing,
    /// Write the output, and pass received bytes to [`Session::handle_replacement_bytes`].
    ///
    /// [`Session::handle_replacement_bytes`]: super::Session::handle_replacement_bytes
    Open,
    /// Write the output and close it.
    Close,
    /// It is now the current connection. Write the output to the old connection and close that, without a
    /// call of [`Session::handle_disconnected`].
    ///
    /// [`Session::handle_disconnected`]: super::Session::handle_disconnected
    Switch,
}

/// Wakes a part of the application that waits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// The publish queue accepted the message; it can no longer be cancelled.
    PublishAccepted(PublishId),
    /// The publish has ended.
    PublishEnded(PublishId, Result<Published, PublishError>),
    /// The subscription has an event, or has ended.
    Readable(SubscriptionId),
    /// The [`Status`](crate::Status) changed.
    Status,
    /// For the driver: a call of the token function is to be started or cancelled; see
    /// [`Session::poll_token_fetch`](super::Session::poll_token_fetch).
    TokenFetch,
    /// A call of the token function has returned; see
    /// [`Session::token_result`](super::Session::token_result).
    TokenFetched,
    /// [`Session::take_token_subscription`](super::Session::take_token_subscription) has a subscription, or
    /// the client is closed.
    TokenTopics,
}

/// Result of asking a subscription for its next event.
#[derive(Debug, PartialEq, Eq)]
pub enum NextEvent {
    /// The next event. A message with manual acks has an id for [`Session::ack`](super::Session::ack).
    Event(Event, Option<AckId>),
    /// No event yet; wait for [`Notice::Readable`].
    Wait,
    /// The subscription has ended.
    End,
}
