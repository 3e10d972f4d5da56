//! Subscription with a stored cursor, and the task that saves the cursor.
//!
//! ```text
//!   next, ack ──moved──► task: save, wait for the interval, save again if the cursor has moved …
//!   close, drop ──ended──► … save a last time at once
//! ```
//!
//! There is one task for each subscription, so saves can't overtake each other. The task keeps the session
//! alive, not the client.

use crate::cursor::Cursor;
use crate::error::CursorStoreError;
use crate::event::Event;
use crate::shared::Shared;
use crate::status::SubscriptionState;
use crate::store::{CursorStore, SavedCursor};
use crate::subscription::Subscription;
use futures_core::Stream;
use multibeam_wire::SubscriptionId;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};

/// A [`Subscription`] whose cursor is saved in a [`CursorStore`].
///
/// The cursor covers processed events only. It is saved at most once every
/// [`crate::Config::cursor_save_interval`], and when the subscription ends. Delivery is at-least-once: after
/// a crash, events processed since the last save arrive again.
///
/// Prefer [`Self::close`] to dropping: both save the cursor a last time, but only `close` waits for it and
/// reports errors.
#[derive(Debug)]
pub struct StoredSubscription {
    /// `None` after the end.
    subscription: Option<Subscription>,
    saving: Arc<Saving>,
    task: JoinHandle<Result<(), CursorStoreError>>,
}

impl StoredSubscription {
    pub(crate) fn new(
        subscription: Subscription,
        name: &str,
        store: impl CursorStore,
        interval: Duration,
    ) -> Self {
        let shared = Arc::clone(&subscription.shared);
        let id = subscription.id;
        let loaded = subscription.acked_cursor();
        let saving = Arc::new(Saving::default());
        shared.with(|locked, _| locked.savers.insert(id, Arc::clone(&saving.moved)));
        let saver = Saver {
            shared,
            id,
            name: name.to_owned(),
            topic: subscription.topic().to_owned(),
            store,
            interval,
            saving: Arc::clone(&saving),
            saved: loaded,
        };
        Self { subscription: Some(subscription), saving, task: tokio::spawn(saver.run()) }
    }

    /// Like [`Subscription::with_manual_acks`].
    #[must_use]
    pub fn with_manual_acks(mut self) -> Self {
        self.subscription = self.subscription.take().map(Subscription::with_manual_acks);
        self
    }

    /// Like [`Subscription::next`].
    ///
    /// # Errors
    /// If the cursor could not be saved. No event is lost: call `next` again, and the client tries to save
    /// again. Until a save succeeds, a restart would repeat the events since the last saved cursor.
    pub async fn next(&mut self) -> Result<Option<Event>, CursorStoreError> {
        std::future::poll_fn(|context| self.poll_event(context)).await
    }

    /// Like [`Subscription::state`].
    #[must_use]
    pub fn state(&self) -> SubscriptionState {
        self.subscription.as_ref().map_or(SubscriptionState::Closed, Subscription::state)
    }

    /// Like [`Subscription::state_after`].
    pub fn state_after(
        &self,
        known: SubscriptionState,
    ) -> impl Future<Output = SubscriptionState> + Send + use<> {
        let change = self.subscription.as_ref().map(|subscription| subscription.state_after(known));
        async move {
            match change {
                Some(change) => change.await,
                None => SubscriptionState::Closed,
            }
        }
    }

    /// Like [`Subscription::acked_cursor`]: the cursor that is or will be saved.
    #[must_use]
    pub fn acked_cursor(&self) -> Option<Cursor> {
        self.subscription.as_ref().and_then(Subscription::acked_cursor)
    }

    /// Ends the subscription and waits until its cursor is saved. With automatic acks the last event counts
    /// as processed.
    ///
    /// # Errors
    /// If the last save failed. Events processed since the last successful save will arrive again.
    pub async fn close(mut self) -> Result<(), CursorStoreError> {
        if let Some(subscription) = &self.subscription {
            let id = subscription.id;
            subscription.shared.with(|locked, now_ms| locked.session.auto_ack(id, now_ms));
        }
        self.end();
        match (&mut self.task).await {
            Ok(result) => result,
            Err(error) => Err(CursorStoreError::Unavailable { detail: error.to_string() }),
        }
    }

    fn poll_event(&self, context: &Context<'_>) -> Poll<Result<Option<Event>, CursorStoreError>> {
        let Some(subscription) = &self.subscription else { return Poll::Ready(Ok(None)) };
        if let Some(error) = self.saving.take_error() {
            return Poll::Ready(Err(error));
        }
        match subscription.poll_event(context) {
            Poll::Ready(event) => Poll::Ready(Ok(event)),
            // The error may have been set before the waker was registered.
            Poll::Pending => self.saving.take_error().map_or(Poll::Pending, |error| Poll::Ready(Err(error))),
        }
    }

    /// Passes the final cursor to the task.
    fn end(&mut self) {
        if let Some(subscription) = self.subscription.take() {
            let last = subscription.acked_cursor();
            self.saving.with(|state| state.last = Some(last));
            self.saving.ended.notify_one();
        }
    }
}

impl Stream for StoredSubscription {
    type Item = Result<Event, CursorStoreError>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll_event(context).map(Result::transpose)
    }
}

impl Drop for StoredSubscription {
    fn drop(&mut self) {
        self.end();
    }
}

/// Shared by the handle and the task.
#[derive(Debug, Default)]
struct Saving {
    state: Mutex<State>,
    /// The acknowledged cursor may have moved.
    moved: Arc<Notify>,
    /// `last` is set.
    ended: Notify,
}

#[derive(Debug, Default)]
struct State {
    error: Option<CursorStoreError>,
    /// Final cursor, set when the subscription has ended.
    last: Option<Option<Cursor>>,
}

impl Saving {
    fn with<R>(&self, call: impl FnOnce(&mut State) -> R) -> R {
        call(&mut self.state.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn take_error(&self) -> Option<CursorStoreError> {
        self.with(|state| state.error.take())
    }
}

/// Task that saves the cursor.
struct Saver<S> {
    shared: Arc<Shared>,
    id: SubscriptionId,
    name: String,
    topic: String,
    store: S,
    interval: Duration,
    saving: Arc<Saving>,
    saved: Option<Cursor>,
}

impl<S: CursorStore> Saver<S> {
    async fn run(mut self) -> Result<(), CursorStoreError> {
        loop {
            tokio::select! {
                biased;
                () = self.saving.ended.notified() => return self.save().await,
                () = self.saving.moved.notified() => {}
            }
            if let Err(error) = self.save().await {
                self.report(error);
                // Retry even if no further event is processed.
                self.saving.moved.notify_one();
            }
            let next = Instant::now() + self.interval;
            if timeout_at(next, self.saving.ended.notified()).await.is_ok() {
                return self.save().await;
            }
        }
    }

    /// Saves the current cursor unless it is saved already.
    async fn save(&mut self) -> Result<(), CursorStoreError> {
        let last = self.saving.with(|state| state.last.clone());
        let current = || self.shared.with(|locked, _| locked.session.acked_cursor(self.id).cloned());
        let Some(cursor) = last.unwrap_or_else(current) else { return Ok(()) };
        if self.saved.as_ref() == Some(&cursor) {
            return Ok(());
        }
        let saved = SavedCursor { topic: self.topic.clone(), cursor };
        self.store.save(&self.name, &saved).await?;
        self.saved = Some(saved.cursor);
        Ok(())
    }

    fn report(&self, error: CursorStoreError) {
        self.saving.with(|state| state.error = Some(error));
        if let Some(waker) = self.shared.with(|locked, _| locked.readers.remove(&self.id)) {
            waker.wake();
        }
    }
}
