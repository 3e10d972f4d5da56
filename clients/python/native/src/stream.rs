//! Stream: a subscription or a presence list that Python polls for events.

use crate::mailbox::Mailbox;
use crate::operation::{Operation, Output};
use crate::values::{Event, Member};
use crate::{errors, lock};
use multibeam_client::{self as sdk, Presence, PresenceEvent, Subscription, SubscriptionState};
use pyo3::prelude::*;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

pub(crate) enum Source {
    Subscription(Subscription),
    Presence(Box<Presence>),
    /// Keeps the last cursors, so that the application can save them after the end.
    Closed {
        cursors: Cursors,
        state: SubscriptionState,
    },
}

/// After the last returned event, and after the acknowledged ones.
type Cursors = (Option<String>, Option<String>);

#[pyclass(frozen, module = "multibeam_native")]
pub(crate) struct Stream {
    mailbox: Arc<Mailbox>,
    source: Mutex<Source>,
}

impl Stream {
    pub(crate) fn new(mailbox: &Arc<Mailbox>, source: Source) -> Self {
        Self { mailbox: Arc::clone(mailbox), source: Mutex::new(source) }
    }
}

#[pymethods]
impl Stream {
    /// Returns the next event, or `None` and posts `key` when it is worth trying again.
    fn poll(&self, key: usize) -> PyResult<Option<Event>> {
        match lock(&self.source).poll(&mut Context::from_waker(&self.mailbox.waker(key))) {
            Poll::Ready(result) => result.map(Some),
            Poll::Pending => Ok(None),
        }
    }

    fn cursors(&self) -> Cursors {
        lock(&self.source).cursors()
    }

    fn state(&self) -> &'static str {
        lock(&self.source).state().label()
    }

    /// Waits until the state of a subscription has another name than `known`, or is final.
    fn state_after(&self, known: &str) -> Operation {
        let source = lock(&self.source);
        let state = source.state();
        let change = match &*source {
            Source::Subscription(subscription) if state.label() == known => {
                Some(subscription.state_after(state))
            }
            Source::Subscription(_) | Source::Presence(_) | Source::Closed { .. } => None,
        };
        Operation::new(&self.mailbox, async move {
            let next = match change {
                Some(change) => change.await,
                None => state,
            };
            Ok(Output::State(next.label()))
        })
    }

    fn members(&self) -> Vec<Member> {
        match &*lock(&self.source) {
            Source::Presence(presence) => presence.members().map(Member::from).collect(),
            Source::Subscription(_) | Source::Closed { .. } => Vec::new(),
        }
    }

    /// Unsubscribes and posts `key`. `is_processed` tells whether the application has processed the last
    /// event.
    fn close(&self, key: usize, is_processed: bool) {
        let mut source = lock(&self.source);
        let has_failed = source.state() == SubscriptionState::Failed;
        let state = if has_failed { SubscriptionState::Failed } else { SubscriptionState::Closed };
        let closed = Source::Closed { cursors: source.cursors(), state };
        if let Source::Subscription(subscription) = std::mem::replace(&mut *source, closed)
            && is_processed
        {
            subscription.close();
        }
        self.mailbox.waker(key).wake();
    }
}

impl Source {
    /// Both `next` methods are cancel-safe, so each poll can use a new future.
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<PyResult<Event>> {
        loop {
            let event = match self {
                Self::Subscription(subscription) => match ready!(pin!(subscription.next()).poll(context)) {
                    Some(sdk::Event::Ended(error)) => return Poll::Ready(Err(errors::ended(&error))),
                    Some(event) => Event::of_subscription(event),
                    None => Some(Event::END),
                },
                Self::Presence(presence) => match ready!(pin!(presence.next()).poll(context)) {
                    Some(PresenceEvent::Ended(error)) => return Poll::Ready(Err(errors::ended(&error))),
                    Some(event) => Event::of_presence(&event),
                    None => Some(Event::END),
                },
                Self::Closed { .. } => Some(Event::END),
            };
            if let Some(event) = event {
                return Poll::Ready(Ok(event));
            }
        }
    }

    fn cursors(&self) -> Cursors {
        let text = |cursor: Option<sdk::Cursor>| cursor.as_ref().map(ToString::to_string);
        match self {
            Self::Subscription(subscription) => {
                (text(subscription.cursor()), text(subscription.acked_cursor()))
            }
            Self::Presence(_) => (None, None),
            Self::Closed { cursors, .. } => cursors.clone(),
        }
    }

    fn state(&self) -> SubscriptionState {
        match self {
            Self::Subscription(subscription) => subscription.state(),
            Self::Presence(presence) => presence.state(),
            Self::Closed { state, .. } => *state,
        }
    }
}

/// Acknowledges a message. Dropping it unused is a negative acknowledgement.
#[pyclass(frozen, module = "multibeam_native")]
pub(crate) struct Ack(Mutex<Option<Box<sdk::Message>>>);

impl From<sdk::Message> for Ack {
    fn from(message: sdk::Message) -> Self {
        Self(Mutex::new(Some(Box::new(message))))
    }
}

#[pymethods]
impl Ack {
    fn ack(&self) {
        if let Some(message) = lock(&self.0).take() {
            message.ack();
        }
    }

    fn nack(&self) {
        lock(&self.0).take();
    }
}
