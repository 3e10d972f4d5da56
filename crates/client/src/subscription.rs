//! The subscription handle.

use crate::ack::AckHandle;
use crate::cursor::Cursor;
use crate::error::SubscribeError;
use crate::event::Event;
use crate::session::{NextEvent, Session};
use crate::shared::Shared;
use crate::status::SubscriptionState;
use crate::token::TokenSource;
use futures_core::Stream;
use multibeam_wire::SubscriptionId;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

/// A subscription to a topic or filter. Dropping it unsubscribes.
///
/// By default an event is acknowledged when the application asks for the next one. With [manual
/// acks](Self::with_manual_acks) the application acknowledges each message itself. Unacknowledged messages
/// fill the [receive window](crate::Config::window_bytes), which is shared by all subscriptions of the
/// client; when it is full, the node sends no more.
#[derive(Debug)]
pub struct Subscription {
    pub(crate) shared: Arc<Shared>,
    pub(crate) id: SubscriptionId,
    topic: Arc<str>,
}

/// Makes subscriptions, each with a token of its own if there is a source for that. It does not keep the
/// client open.
#[derive(Debug)]
pub(crate) struct Subscriber {
    pub(crate) shared: Arc<Shared>,
    pub(crate) token: Option<TokenSource>,
    pub(crate) presence: bool,
}

impl Subscriber {
    pub(crate) fn open(
        &self,
        topic: &str,
        add: impl FnOnce(&mut Session) -> Result<SubscriptionId, SubscribeError>,
    ) -> Result<Subscription, SubscribeError> {
        let id = self.shared.with(|locked, _| {
            let id = add(&mut locked.session)?;
            if !self.presence {
                locked.session.disable_presence(id);
            }
            if let Some(source) = self.token.clone() {
                locked.session.set_subscription_token(id, source);
            }
            Ok::<_, SubscribeError>(id)
        })?;
        Ok(Subscription::new(Arc::clone(&self.shared), id, topic))
    }
}

impl Subscription {
    pub(crate) fn new(shared: Arc<Shared>, id: SubscriptionId, topic: &str) -> Self {
        Self { shared, id, topic: Arc::from(topic) }
    }

    /// Switches to manual acks: a message is processed when [`Message::ack`](crate::Message::ack) is called,
    /// in any order and from any task. A message that is dropped without an ack is delivered again.
    ///
    /// The receive window limits how many messages can be unacknowledged. If a member of a group acknowledges
    /// nothing for `ack_timeout_ms`, the node closes the connection, and the group gets its messages again.
    /// Events other than messages are still acknowledged automatically.
    #[must_use]
    pub fn with_manual_acks(self) -> Self {
        self.shared.with(|locked, _| locked.session.set_manual_acks(self.id));
        self
    }

    /// Leaves out the messages that this client and its clones publish from now on. They count as processed.
    /// Messages of other clients still arrive, also those of the same user. This has no effect on a member of
    /// a consumer group.
    ///
    /// To recognize its messages, the client gives them the header `multibeam-origin` with random digits, for
    /// as long as it has such a subscription. A publish with an [idempotency
    /// key](crate::Publish::idempotency_key) gets no such header, and is not left out.
    #[must_use]
    pub fn without_echo(self) -> Self {
        self.shared.with(|locked, _| locked.session.skip_own_messages(self.id));
        self
    }

    /// Also returns [`Event::Progress`], by which an application can tell when the replay of stored messages
    /// is complete. The cursors move with that progress either way.
    #[must_use]
    pub fn with_progress(self) -> Self {
        self.shared.with(|locked, _| locked.session.report_progress(self.id));
        self
    }

    /// Waits for the next event. Returns `None` after [`Event::Ended`], or when no events are queued and the
    /// client is closed or the [token](crate::Client::token_subscriptions) no longer lists the topic.
    /// Cancel-safe.
    pub async fn next(&mut self) -> Option<Event> {
        std::future::poll_fn(|context| self.poll_event(context)).await
    }

    /// Whether the subscription is being served. Events that are already queued can be read in any state.
    #[must_use]
    pub fn state(&self) -> SubscriptionState {
        self.shared.with(|locked, _| locked.session.subscription_state(self.id))
    }

    /// Waits until the state differs from `known` or is final, and returns it. Brief states may be skipped.
    ///
    /// The future does not borrow the subscription, so it can wait beside [`Self::next`].
    pub fn state_after(
        &self,
        known: SubscriptionState,
    ) -> impl Future<Output = SubscriptionState> + Send + use<> {
        let shared = Arc::clone(&self.shared);
        let id = self.id;
        async move {
            loop {
                let mut changed = std::pin::pin!(shared.subscription_states.notified());
                changed.as_mut().enable();
                let state = shared.with(|locked, _| locked.session.subscription_state(id));
                if state != known || state.is_final() {
                    return state;
                }
                changed.await;
            }
        }
    }

    /// The cursor after the last event returned by [`Self::next`]; `None` if there was none, and for a group.
    ///
    /// Save it in the same transaction as the result of processing that event. Another process can then
    /// continue exactly there, with [`crate::Start::After`]. With manual acks, earlier messages may still be
    /// unprocessed; use [`Self::acked_cursor`].
    #[must_use]
    pub fn cursor(&self) -> Option<Cursor> {
        self.shared.with(|locked, _| locked.session.cursor(self.id).cloned())
    }

    /// The cursor up to which all events are acknowledged. A subscription that begins there misses nothing;
    /// events that were received but not acknowledged are delivered again.
    #[must_use]
    pub fn acked_cursor(&self) -> Option<Cursor> {
        self.shared.with(|locked, _| locked.session.acked_cursor(self.id).cloned())
    }

    /// Unsubscribes. The last event counts as processed, unless it needs a manual ack. If a member of a
    /// [group](crate::Client::subscribe_group) is dropped instead, as after an error or a panic, the group
    /// gets that event again.
    pub fn close(self) {
        self.shared.with(|locked, now_ms| locked.session.auto_ack(self.id, now_ms));
    }

    /// The topic or filter; empty for [`crate::Client::subscribe_system`].
    #[must_use]
    pub fn topic(&self) -> &str {
        &self.topic
    }

    pub(crate) fn poll_event(&self, context: &Context<'_>) -> Poll<Option<Event>> {
        let next = self.shared.with(|locked, now_ms| {
            let next = locked.session.next_event(self.id, now_ms);
            locked.notify_saver(self.id);
            if next == NextEvent::Wait {
                locked.readers.insert(self.id, context.waker().clone());
            }
            next
        });
        match next {
            NextEvent::Event(Event::Message(mut message), Some(ack_id)) => {
                message.ack = Some(AckHandle::new(Arc::<Shared>::clone(&self.shared), self.id, ack_id));
                Poll::Ready(Some(Event::Message(message)))
            }
            NextEvent::Event(event, _) => Poll::Ready(Some(event)),
            NextEvent::End => Poll::Ready(None),
            NextEvent::Wait => Poll::Pending,
        }
    }
}

impl Stream for Subscription {
    type Item = Event;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Event>> {
        self.poll_event(context)
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.shared.with(|locked, now_ms| {
            locked.readers.remove(&self.id);
            locked.savers.remove(&self.id);
            locked.session.unsubscribe(self.id, now_ms);
        });
    }
}
