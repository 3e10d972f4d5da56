//! The client handle.

use crate::config::Config;
use crate::connector::Connector;
use crate::cursor::{Cursor, Start};
use crate::driver;
use crate::error::{ConnectionError, CursorStoreError, HistoryError, SubscribeError};
use crate::history::{self, HistoryPage, HistoryRange};
use crate::presence::Presence;
use crate::publish::{Publish, QueueFull};
use crate::publishing::Publishing;
use crate::session::Session;
use crate::shared::{Locked, PublishWaiter, Shared};
use crate::status::{ClientStats, State, Status};
use crate::store::{CursorStore, SavedCursor};
use crate::stored_subscription::StoredSubscription;
use crate::subscription::{Subscriber, Subscription};
use crate::token::TokenSource;
use crate::token_subscriptions::TokenSubscriptions;
use std::sync::Arc;

/// A client of a Multibeam cluster.
///
/// Cloning is cheap; all clones share one connection. When the last clone is dropped the connection is
/// closed, and subscriptions end after their queued events.
#[derive(Clone, Debug)]
pub struct Client {
    handle: Arc<Handle>,
    /// The source of a token for each subscription that is made through this value.
    subscription_token: Option<TokenSource>,
    /// Whether those subscriptions make the user present.
    presence: bool,
}

#[derive(Debug)]
struct Handle {
    shared: Arc<Shared>,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.shared.with(|locked, _| locked.session.close());
    }
}

impl Client {
    /// Creates a client, which connects in the background. Values of `config` outside their range are moved
    /// to the nearest limit.
    ///
    /// # Panics
    /// If called outside a tokio runtime with timers enabled.
    #[must_use]
    pub fn connect(config: Config, connector: impl Connector) -> Self {
        let token = config.token.clone();
        let token_timeout = config.token_timeout;
        let shared = Arc::new(Shared::new(Session::new(config)));
        tokio::spawn(driver::run(Arc::clone(&shared), connector, token, token_timeout));
        Self { handle: Arc::new(Handle { shared }), subscription_token: None, presence: true }
    }

    /// Returns a clone whose subscriptions, groups, history and presence each get a token of their own from
    /// `source`. That gives a user access to a topic that the token of the connection does not allow, and
    /// lets the client publish within the rights of that token while the subscription lasts.
    ///
    /// The function is called before the subscription begins, before its token expires, and after the token
    /// was revoked. If it returns an empty token, the subscription ends with
    /// [`ErrorCode::Forbidden`](crate::ErrorCode::Forbidden). An error is retried.
    ///
    /// ```no_run
    /// use multibeam_client::{Start, TokenSource};
    ///
    /// # async fn ask_backend(room: u32) -> std::io::Result<String> { Ok(String::new()) }
    /// # fn example(client: multibeam_client::Client) -> Result<(), multibeam_client::SubscribeError> {
    /// let room = client.with_subscription_token(TokenSource::from_fn(|| ask_backend(7)));
    /// let messages = room.subscribe("chat.7.messages", Start::New)?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn with_subscription_token(&self, source: TokenSource) -> Self {
        Self { handle: Arc::clone(&self.handle), subscription_token: Some(source), presence: self.presence }
    }

    /// Returns a clone whose subscriptions do not make the user [present](Self::presence) in their topics.
    /// Use it to count the unread messages of a room that the user has not opened. The topics of the token
    /// ([`Self::token_subscriptions`]) are not affected.
    ///
    /// ```no_run
    /// # fn example(client: multibeam_client::Client) -> Result<(), multibeam_client::SubscribeError> {
    /// let unread = client.without_presence().subscribe("chat.7.messages", multibeam_client::Start::New)?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn without_presence(&self) -> Self {
        Self { presence: false, ..self.clone() }
    }

    /// Gets a new token from the function in [`Config::token`] now, for example after a login or a change of
    /// the user's rights. Later requests have the rights of that token. The tokens of subscriptions are
    /// replaced too, but this call does not wait for those.
    ///
    /// The call takes effect at once, and later publishes wait for the new token. If that is for another
    /// user, the client reconnects, and the unfinished publishes of the former user end with
    /// [`UserChanged`](crate::PublishError::UserChanged).
    ///
    /// # Errors
    /// The function has failed. The client keeps the previous token, and calls the function again later.
    pub fn refresh_token(&self) -> impl Future<Output = Result<(), ConnectionError>> + Send + use<> {
        let shared = Arc::clone(&self.handle.shared);
        shared.with(|locked, _| locked.session.refresh_token());
        async move {
            loop {
                let mut changed = std::pin::pin!(shared.status.notified());
                changed.as_mut().enable();
                if let Some(result) = shared.with(|locked, _| locked.session.token_result()) {
                    return result;
                }
                changed.await;
            }
        }
    }

    /// Follows the users who subscribe to `topic`, at any node. The topic must match the setting `presence`
    /// of the nodes, and the client needs the right to subscribe to `$presence.TOPIC`.
    ///
    /// # Errors
    /// As for [`Self::subscribe`]. `topic` must not be a filter.
    pub fn presence(&self, topic: &str) -> Result<Presence, SubscribeError> {
        Presence::new(self.subscriber(), topic)
    }

    fn subscriber(&self) -> Subscriber {
        Subscriber {
            shared: Arc::clone(&self.handle.shared),
            token: self.subscription_token.clone(),
            presence: self.presence,
        }
    }

    /// Publishes `body` to `topic` with default options; see [`Self::publish_with`].
    pub fn publish(&self, topic: impl Into<String>, body: impl Into<Vec<u8>>) -> Publishing {
        self.publish_with(Publish::to(topic, body))
    }

    /// Publishes a message. It is queued when this method returns, before the future is polled; the future
    /// resolves when the cluster has stored it. Messages are sent, and stored within a topic, in the order of
    /// the calls.
    ///
    /// While the queue of the client is full, the message waits for capacity. Use [`Publishing::accepted`]
    /// for back-pressure when sending many messages without waiting for each result.
    ///
    /// # Errors
    /// The future returns [`PublishError`](crate::PublishError); its `is_not_stored` tells whether the
    /// message is certainly not stored. Every publish ends: at its
    /// [deadline](crate::Config::publish_deadline), when its time to live is over, or when the client is
    /// closed.
    pub fn publish_with(&self, publish: Publish) -> Publishing {
        let shared = &self.handle.shared;
        shared.with(|locked, now_ms| enqueue(shared, locked, publish, now_ms))
    }

    /// Publishes a message if the queue of the client has capacity for it.
    ///
    /// # Errors
    /// [`QueueFull`], which returns the message. Nothing was sent.
    #[allow(clippy::result_large_err, reason = "the error returns the message to the caller")]
    pub fn try_publish(&self, publish: Publish) -> Result<Publishing, QueueFull> {
        let shared = &self.handle.shared;
        shared.with(|locked, now_ms| {
            let publish = locked.session.reserve(publish)?;
            Ok(enqueue(shared, locked, publish, now_ms))
        })
    }

    /// Subscribes to a topic, or to all topics that a filter matches, such as `alarm.*` or `alarm.>`. The
    /// subscription continues over reconnects until it is dropped.
    ///
    /// # Errors
    /// [`SubscribeError`] for invalid arguments, and if the client is closed. If the node refuses the
    /// subscription, that arrives as [`crate::Event::Ended`].
    pub fn subscribe(&self, topic: &str, start: impl Into<Start>) -> Result<Subscription, SubscribeError> {
        self.subscriber().open(topic, |session| session.subscribe(topic, start.into()))
    }

    /// Joins the consumer group `group` of a topic or filter. Its members, on any nodes, divide the topics
    /// among themselves, and each topic stays in order. The unit of work is a lane, which is a part of a
    /// partition. Each [`Event::Subscribed`](crate::Event::Subscribed) lists all lanes that this member has
    /// now.
    ///
    /// The cluster keeps the progress of the group, so the subscription has no cursor. Delivery is
    /// at-least-once: the group gets a message again if it was not acknowledged when its member left or lost
    /// the connection. To leave without a repeated message, call [`Subscription::close`] or [`Self::close`].
    ///
    /// ```no_run
    /// # async fn example(client: multibeam_client::Client) -> Result<(), multibeam_client::SubscribeError> {
    /// let mut member = client.subscribe_group("device.*.telem", "archive")?;
    /// while let Some(event) = member.next().await {
    ///     println!("{event:?}");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As for [`Self::subscribe`], and [`SubscribeError::GroupInvalid`].
    pub fn subscribe_group(&self, topic: &str, group: &str) -> Result<Subscription, SubscribeError> {
        self.subscriber().open(topic, |session| session.subscribe_group(topic, group))
    }

    /// As [`Self::subscribe_group`], but the members also share the messages of a single topic, as workers
    /// share a queue of jobs. They get the messages in no particular order. An ordered group with the same
    /// name is a different group.
    ///
    /// # Errors
    /// As for [`Self::subscribe_group`].
    pub fn subscribe_unordered_group(
        &self,
        topic: &str,
        group: &str,
    ) -> Result<Subscription, SubscribeError> {
        self.subscriber().open(topic, |session| session.subscribe_unordered_group(topic, group))
    }

    /// Subscribes to a topic or filter after the cursor that `store` has under `name`, or from
    /// `start_if_none` if there is none. The cursor of processed events is saved in `store`. Use a name for
    /// one subscription at a time.
    ///
    /// Delivery is at-least-once: if the process crashes between processing a message and saving its cursor,
    /// the message is delivered again. For exactly-once processing use [`Self::subscribe`] and save
    /// [`Subscription::cursor`] in the same transaction as your own data.
    ///
    /// # Errors
    /// [`SubscribeError`]. If the stored cursor can't be read, or belongs to another topic, this is an error;
    /// the subscription never silently begins somewhere else.
    pub async fn subscribe_stored(
        &self,
        name: &str,
        topic: &str,
        start_if_none: impl Into<Start>,
        store: impl CursorStore,
    ) -> Result<StoredSubscription, SubscribeError> {
        let loaded = store.load(name).await?;
        let start = match loaded {
            None => start_if_none.into(),
            Some(SavedCursor { topic: stored, cursor }) if stored == topic => Start::After(cursor),
            Some(SavedCursor { topic: stored, .. }) => {
                let name = name.to_owned();
                let requested = topic.to_owned();
                return Err(CursorStoreError::TopicMismatch { name, stored, requested }.into());
            }
        };
        let subscription = self.subscribe(topic, start)?;
        let interval = self.handle.shared.with(|locked, _| locked.session.cursor_save_interval());
        Ok(StoredSubscription::new(subscription, name, store, interval))
    }

    /// Reads one page of the stored messages of a topic or filter: at most `limit`, which is 1 to 1,000. A
    /// page also ends once its bodies exceed 1 MiB.
    ///
    /// The call continues over reconnects and has no time limit. Cancel-safe. It shares the [receive
    /// window](crate::Config::window_bytes) with the subscriptions of the client, so it waits while their
    /// unread messages fill that.
    ///
    /// ```no_run
    /// use multibeam_client::HistoryRange;
    ///
    /// # async fn example(client: multibeam_client::Client) -> Result<(), multibeam_client::HistoryError> {
    /// let newest = client.history("chat.lobby", HistoryRange::Newest, 50).await?;
    /// if let Some(cursor) = newest.cursor.filter(|_| newest.more) {
    ///     let older = client.history("chat.lobby", HistoryRange::Before(cursor), 50).await?;
    ///     println!("{:?}", older.events);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`HistoryError`]. An unreachable partition is an error, never a shorter page.
    pub async fn history(
        &self,
        topic: &str,
        range: HistoryRange,
        limit: usize,
    ) -> Result<HistoryPage, HistoryError> {
        history::read(&self.without_presence().subscriber(), topic, range, limit).await
    }

    /// Returns the cursor after the newest message of a topic or filter. A subscription that begins there
    /// gets every message that is published after this call.
    ///
    /// To give a client a snapshot of some data and then its changes, get the cursor first and read the
    /// snapshot afterwards. The client may then get a change that the snapshot has already, but it misses
    /// none.
    ///
    /// # Errors
    /// As for [`Self::history`].
    pub async fn current_cursor(&self, topic: &str) -> Result<Cursor, HistoryError> {
        history::current_cursor(&self.without_presence().subscriber(), topic).await
    }

    /// Subscribes to the system messages of the connected node (topics `$notice.>`), from now on. Some nodes
    /// send none.
    ///
    /// Without this subscription the client acknowledges and drops them, and counts them in
    /// [`ClientStats::system_dropped`].
    ///
    /// # Errors
    /// [`SubscribeError::SystemSubscribed`], [`SubscribeError::SystemOff`] or [`SubscribeError::Closed`].
    pub fn subscribe_system(&self) -> Result<Subscription, SubscribeError> {
        let shared = &self.handle.shared;
        let id = shared.with(|locked, _| locked.session.subscribe_system())?;
        Ok(Subscription::new(Arc::clone(shared), id, ""))
    }

    /// Subscribes to each topic or filter that the token lists, and returns a handle that receives these
    /// subscriptions. Without a handle none are made. Of several handles, one gets each, and the arguments of
    /// the latest call apply.
    ///
    /// `saved` has topics and filters with the [cursors](Subscription::cursor) that an earlier process has
    /// saved for them. Their subscriptions resume there, and all others begin at `start_if_none`.
    ///
    /// A subscription continues over reconnects and renewals, and ends after its queued events when a later
    /// token does not list its topic. One that was dropped or refused is made again from the same start when
    /// a node next accepts a token.
    ///
    /// # Errors
    /// If `saved` has an invalid topic or filter, or a cursor of the other kind.
    /// [`SubscribeError::CursorMismatch`] also if `start_if_none` is a cursor, because a cursor belongs to
    /// one topic.
    pub fn token_subscriptions(
        &self,
        saved: impl IntoIterator<Item = (String, Cursor)>,
        start_if_none: Start,
    ) -> Result<TokenSubscriptions, SubscribeError> {
        TokenSubscriptions::new(Arc::clone(&self.handle.shared), saved.into_iter().collect(), start_if_none)
    }

    /// Waits until the client is connected, even if only to a node that can't serve it now
    /// ([`State::Stale`]).
    ///
    /// # Errors
    /// The last error, once an attempt with each configured server has failed since the last connection, or
    /// if the client is closed. Unless closed, the client continues to connect. A node that
    /// [rejects](ConnectionError::Rejected) the client does not count as a failure: this method waits until
    /// the client may retry.
    pub async fn wait_connected(&self) -> Result<(), ConnectionError> {
        let servers = self.handle.shared.with(|locked, _| locked.session.servers().max(1));
        let servers = u32::try_from(servers).unwrap_or(u32::MAX);
        let mut status = self.status();
        loop {
            match status.state {
                State::Connected | State::Stale => return Ok(()),
                State::Closed => return Err(status.last_error.unwrap_or(ConnectionError::Closed)),
                State::Connecting | State::Waiting if status.failures_in_row >= servers => {
                    return Err(status.last_error.unwrap_or(ConnectionError::Closed));
                }
                State::Connecting | State::Waiting => status = self.status_after(status.version).await,
            }
        }
    }

    /// The connection state.
    #[must_use]
    pub fn state(&self) -> State {
        self.status().state
    }

    /// The connection state, with the last error.
    #[must_use]
    pub fn status(&self) -> Status {
        self.handle.shared.with(|locked, _| locked.session.status().clone())
    }

    /// Waits until the status has a version other than `version`, and returns it. Intermediate changes may be
    /// skipped. Never returns after [`State::Closed`].
    pub async fn status_after(&self, version: u64) -> Status {
        loop {
            let mut changed = std::pin::pin!(self.handle.shared.status.notified());
            changed.as_mut().enable();
            let status = self.status();
            if status.version != version {
                return status;
            }
            changed.await;
        }
    }

    /// The counters of this client.
    #[must_use]
    pub fn stats(&self) -> ClientStats {
        self.handle.shared.with(|locked, _| locked.session.stats())
    }

    /// Closes the client and all its clones, and waits up to a second until the connection is closed.
    ///
    /// Publishes that have not ended then end with [`Unknown`](crate::PublishError::Unknown) if they were
    /// sent, and with [`Closed`](crate::PublishError::Closed) if not. To avoid this, wait for them before
    /// closing.
    ///
    /// The last event that a member of a [group](Self::subscribe_group) has returned counts as processed,
    /// unless it needs a manual ack.
    pub async fn close(&self) {
        self.handle.shared.with(|locked, now_ms| {
            locked.session.auto_ack_groups(now_ms);
            locked.session.close();
        });
        let mut status = self.status();
        while status.state != State::Closed {
            status = self.status_after(status.version).await;
        }
    }
}

fn enqueue(shared: &Arc<Shared>, locked: &mut Locked, publish: Publish, now_ms: u64) -> Publishing {
    match locked.session.publish(publish, now_ms) {
        Ok(id) => {
            locked.publishes.insert(id, PublishWaiter::default());
            Publishing::waiting(Arc::clone(shared), id)
        }
        Err(error) => Publishing::invalid(error),
    }
}
