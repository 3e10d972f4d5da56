//! Rust client for a Multibeam cluster: publish, subscribe, and resume after a restart.
//!
//! ```no_run
//! use multibeam_client::{Client, Config, Event, Start, TcpConnector};
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::connect(Config::new("127.0.0.1:7400"), TcpConnector);
//! client.wait_connected().await?;
//! let mut alarms = client.subscribe("alarm.fire", Start::New)?;
//! client.publish("alarm.fire", "roof").await?;
//! while let Some(event) = alarms.next().await {
//!     if let Event::Message(message) = event {
//!         println!("{}: {} bytes", message.position, message.body.len());
//!     }
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # Connections
//!
//! [`Client::connect`] returns at once, connects in the background, and reconnects until the client is closed
//! or dropped. When a node redirects its clients, the client connects to another node first and then closes
//! the old connection. A node that is cut off from the majority of its cluster can't serve its clients; the
//! client reports [`State::Stale`] and stays connected until it finds a better node. A node that is
//! overloaded [rejects](ConnectionError::Rejected) the client and gives it a retry-after time, at which the
//! client returns. If a node vanishes without closing the connection, the client finds it
//! [silent](ConnectionError::Silent) and moves to another one: within 10 s if it was receiving a steady
//! stream or publishing, otherwise within the heartbeat interval and 5 s.
//!
//! # Publishing
//!
//! [`Client::publish`] returns a future that resolves when the cluster has stored the message. Without a
//! connection the message waits in a bounded queue. Every publish ends, by default after 30 seconds at the
//! latest; [`PublishError::is_not_stored`] tells whether a failed message is certainly not stored.
//!
//! # Subscribing
//!
//! A [`Subscription`] follows one topic or a filter. After a reconnect it resumes after the last message
//! received, so no message is lost or repeated. Messages that the cluster no longer has are reported as
//! [`Event::Gap`]. [`Subscription::state`] tells whether new messages can arrive at the moment.
//!
//! To resume after a restart of the process, keep a [`Cursor`]:
//!
//! - [`Client::subscribe_stored`] saves it in a [`CursorStore`]: at-least-once delivery.
//! - An application that saves [`Subscription::cursor`] in the same transaction as its own data gets
//!   exactly-once processing.
//!
//! With [`Client::subscribe_group`], several processes share the work of one subscription, and the cluster
//! keeps their progress.
//!
//! # Last values and history
//!
//! A message published with [`Publish::last_value`] is kept until the next one replaces it, and
//! [`Start::Values`] begins a subscription with these values. [`Start::Since`] begins at a time.
//! [`Client::history`] reads stored messages page by page, forwards or backwards.
//!
//! # Presence
//!
//! [`Client::presence`] keeps the list of the users who subscribe to a topic, also over reconnects and the
//! loss of a node.
//!
//! # Tokens
//!
//! A cluster with keys needs a token in [`Config::token`]. With [`TokenSource::from_fn`] the client renews
//! the token on the open connection before it expires, and gets a new one if a node refuses it. With
//! [`TokenSource::fixed`], or without a token, a refusal closes the client; [`Status::last_error`] has the
//! reason. A request that the token does not allow fails with [`ErrorCode::Forbidden`]; a subscription is
//! first tried once more with a new token. [`Client::with_subscription_token`] gives single subscriptions
//! their own tokens.
//!
//! ```no_run
//! use multibeam_client::{Client, Config, Start, TcpConnector, TokenSource};
//!
//! # async fn ask_backend() -> std::io::Result<String> { Ok(String::new()) }
//! # async fn example() {
//! let token = Some(TokenSource::from_fn(ask_backend));
//! let client = Client::connect(Config { token, ..Config::new("127.0.0.1:7400") }, TcpConnector);
//! // One subscription for each entry of the token's claim `topics`. No cursors were saved here, so each
//! // begins with its oldest retained message.
//! let mut subscriptions = client.token_subscriptions([], Start::First).expect("the arguments are valid");
//! while let Some(mut subscription) = subscriptions.next().await {
//!     tokio::spawn(async move {
//!         while let Some(event) = subscription.next().await {
//!             println!("{event:?}");
//!         }
//!     });
//! }
//! # }
//! ```
//!
//! # Structure
//!
//! ```text
//!  Client, Publishing, Subscription        handles of the application
//!        │ lock, call, wake
//!        ▼
//!     Session                              state machine without I/O, clock or tokio
//!        ▲
//!        │ bytes in, bytes out, deadlines
//!     driver                               one task per client: connects, reads, writes, sleeps
//! ```

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod ack;
mod client;
mod config;
mod connector;
mod cursor;
mod driver;
mod error;
mod event;
mod group;
mod headers;
mod history;
mod ids;
mod presence;
mod publish;
mod publishing;
mod receipt;
pub mod session;
mod shared;
mod status;
mod store;
mod stored_subscription;
mod subscription;
#[cfg(feature = "tls")]
mod tls;
mod token;
mod token_subscriptions;

pub use client::Client;
pub use config::Config;
pub use connector::{Connector, TcpConnector};
pub use cursor::{Cursor, Start};
pub use error::{
    ConnectionError, CursorStoreError, HistoryError, KeysError, PublishError, RefusalError, SubscribeError,
};
pub use event::{Event, GapReason, Message, Part};
pub use group::check_group_name;
pub use headers::Headers;
pub use history::{HistoryPage, HistoryRange};
pub use ids::PartitionId;
pub use multibeam_wire::CursorError;
pub use multibeam_wire::{
    CloseClass, CloseCode, ErrorCode, FilterError, Generation, HeadersError, Offset, Outcome, Position,
    TemplateError, TopicError, TopicName, WindowUnit, topic_segment,
};
pub use presence::{Member, Presence, PresenceEvent};
pub use publish::{Publish, Published, QueueFull};
pub use publishing::Publishing;
pub use receipt::Receipt;
pub use session::Session;
pub use status::{ClientStats, State, Status, SubscriptionState};
pub use store::file::FileCursorStore;
pub use store::memory::MemoryCursorStore;
pub use store::{CursorStore, SavedCursor};
pub use stored_subscription::StoredSubscription;
pub use subscription::Subscription;
#[cfg(feature = "tls")]
pub use tls::TlsConnector;
pub use token::TokenSource;
pub use token_subscriptions::TokenSubscriptions;
