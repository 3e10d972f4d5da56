//! State shared by the handles of a client and its driver: the session behind a lock, and the tasks that wait
//! for it.
//!
//! The lock is held during one call into the session, never across an `.await`.

use crate::ack::Acknowledge;
use crate::error::PublishError;
use crate::ids::{AckId, PublishId};
use crate::publish::Published;
use crate::session::{Notice, Session};
use multibeam_wire::SubscriptionId;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::Waker;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// State of a publish whose future was not dropped.
#[derive(Debug, Default)]
pub(crate) struct PublishWaiter {
    pub(crate) accepted: bool,
    pub(crate) outcome: Option<Result<Published, PublishError>>,
    pub(crate) waker: Option<Waker>,
}

#[derive(Debug)]
pub(crate) struct Locked {
    pub(crate) session: Session,
    pub(crate) publishes: BTreeMap<PublishId, PublishWaiter>,
    /// Tasks that wait for the next event of a subscription.
    pub(crate) readers: BTreeMap<SubscriptionId, Waker>,
    /// Notified when the acknowledged cursor of a stored subscription may have moved.
    pub(crate) savers: BTreeMap<SubscriptionId, Arc<Notify>>,
}

#[derive(Debug)]
pub(crate) struct Shared {
    locked: Mutex<Locked>,
    started: Instant,
    /// Notifies the driver.
    pub(crate) work: Notify,
    /// Notifies tasks that wait for a change of the status.
    pub(crate) status: Notify,
    /// Notifies tasks that wait for a change of the state of a subscription.
    pub(crate) subscription_states: Notify,
    /// Notifies the part of the driver that calls the token function.
    pub(crate) token_fetch: Notify,
    /// The same for the token functions of subscriptions.
    pub(crate) subscription_token_fetch: Notify,
    /// Notifies tasks that wait for a subscription to a topic of the token.
    pub(crate) token_topics: Notify,
}

impl Shared {
    pub(crate) fn new(session: Session) -> Self {
        let locked =
            Locked { session, publishes: BTreeMap::new(), readers: BTreeMap::new(), savers: BTreeMap::new() };
        Self {
            locked: Mutex::new(locked),
            started: Instant::now(),
            work: Notify::new(),
            status: Notify::new(),
            subscription_states: Notify::new(),
            token_fetch: Notify::new(),
            subscription_token_fetch: Notify::new(),
            token_topics: Notify::new(),
        }
    }

    /// Calls into the session with the current time, then wakes the tasks that the call concerns.
    pub(crate) fn with<R>(&self, call: impl FnOnce(&mut Locked, u64) -> R) -> R {
        let now_ms = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX / 4);
        let mut wakers = Vec::new();
        let mut status_changed = false;
        let mut fetch_changed = false;
        let mut topics_changed = false;
        let states_changed;
        let (returned, wake_driver) = {
            let mut locked = self.locked.lock().unwrap_or_else(PoisonError::into_inner);
            let states_version = locked.session.states_version();
            let returned = call(&mut locked, now_ms);
            states_changed = locked.session.states_version() != states_version;
            while let Some(notice) = locked.session.poll_notice() {
                status_changed |= matches!(notice, Notice::Status | Notice::TokenFetched);
                fetch_changed |= notice == Notice::TokenFetch;
                topics_changed |= notice == Notice::TokenTopics;
                wakers.extend(locked.handle_notice(notice));
            }
            (returned, locked.session.take_wake())
        };
        wakers.into_iter().for_each(Waker::wake);
        if status_changed {
            self.status.notify_waiters();
        }
        if states_changed {
            self.subscription_states.notify_waiters();
        }
        if fetch_changed {
            self.token_fetch.notify_one();
            self.subscription_token_fetch.notify_one();
        }
        if topics_changed {
            self.token_topics.notify_waiters();
        }
        if wake_driver {
            self.work.notify_one();
        }
        returned
    }

    /// Converts a deadline of the session to the clock of the runtime.
    pub(crate) fn instant(&self, deadline_ms: u64) -> Instant {
        self.started + Duration::from_millis(deadline_ms)
    }
}

impl Acknowledge for Shared {
    fn ack(&self, subscription: SubscriptionId, id: AckId) {
        self.with(|locked, now_ms| {
            locked.session.ack(subscription, id, now_ms);
            locked.notify_saver(subscription);
        });
    }

    fn nack(&self, subscription: SubscriptionId, id: AckId) {
        self.with(|locked, _| locked.session.nack(subscription, id));
    }
}

impl Locked {
    /// The acknowledged cursor of a subscription may have moved.
    pub(crate) fn notify_saver(&self, id: SubscriptionId) {
        if let Some(saver) = self.savers.get(&id) {
            saver.notify_one();
        }
    }

    fn handle_notice(&mut self, notice: Notice) -> Option<Waker> {
        match notice {
            Notice::PublishAccepted(id) => {
                let waiter = self.publishes.get_mut(&id)?;
                waiter.accepted = true;
                waiter.waker.take()
            }
            Notice::PublishEnded(id, outcome) => {
                let waiter = self.publishes.get_mut(&id)?;
                waiter.outcome = Some(outcome);
                waiter.waker.take()
            }
            Notice::Readable(id) => self.readers.remove(&id),
            Notice::Status | Notice::TokenFetch | Notice::TokenFetched | Notice::TokenTopics => None,
        }
    }
}
