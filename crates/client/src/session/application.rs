//! Methods of a session that the application calls through its handles.

use super::outputs::{NextEvent, Notice};
use super::selector::Selector;
use super::{Link, Session};
use crate::cursor::{Cursor, Start};
use crate::error::{ConnectionError, PublishError, SubscribeError};
use crate::event::Event;
use crate::group::Group;
use crate::ids::{AckId, PublishId};
use crate::publish::{Publish, QueueFull};
use crate::status::{ClientStats, Status, SubscriptionState};
use multibeam_wire::{CloseCode, SubscriptionId};
use std::time::Duration;

/// Changes whenever the state of any subscription may have changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StatesVersion {
    changes: u64,
    is_served: bool,
}

impl Session {
    /// Queues a message. [`Notice::PublishEnded`] reports the result.
    ///
    /// # Errors
    /// If topic, keys, headers or length are invalid; nothing is queued.
    pub fn publish(&mut self, publish: Publish, now_ms: u64) -> Result<PublishId, PublishError> {
        let publish = self.echo.mark(publish);
        publish.check()?;
        let id = self.state.publishes.push(
            publish,
            self.state.credentials.last_refresh(),
            now_ms,
            &mut self.state.notices,
        );
        if self.closed {
            self.state.publishes.close(&mut self.state.notices);
        }
        self.wake = true;
        self.invariants();
        Ok(id)
    }

    /// Returns `publish` if the queue has capacity for it now.
    ///
    /// # Errors
    /// [`QueueFull`], which contains the message.
    #[allow(clippy::result_large_err, reason = "the error returns the message to the caller")]
    pub fn reserve(&self, publish: Publish) -> Result<Publish, QueueFull> {
        if self.state.publishes.has_capacity(publish.bytes()) {
            return Ok(publish);
        }
        let (messages, bytes) = self.state.publishes.held();
        Err(QueueFull { publish, messages, bytes })
    }

    /// Cancels a publish that the queue has not yet accepted.
    pub fn cancel_publish(&mut self, id: PublishId) {
        self.state.publishes.cancel(id, &mut self.state.notices);
        self.wake = true;
    }

    /// Adds a subscription to a topic or filter, until [`Self::unsubscribe`].
    ///
    /// # Errors
    /// [`SubscribeError`].
    pub fn subscribe(&mut self, topic: &str, start: Start) -> Result<SubscriptionId, SubscribeError> {
        let id = self.state.subscriptions.add(Selector::parse(topic)?, start)?;
        self.wake = true;
        Ok(id)
    }

    /// Adds a subscription that begins with the newest `count` messages of each partition, up to `bound` or
    /// else to the head.
    pub(crate) fn subscribe_recent(
        &mut self,
        topic: &str,
        count: u32,
        bound: Option<&Cursor>,
    ) -> Result<SubscriptionId, SubscribeError> {
        let id = self.state.subscriptions.add_recent(Selector::parse(topic)?, count, bound)?;
        self.wake = true;
        Ok(id)
    }

    /// Joins a consumer group of a topic or filter, until [`Self::unsubscribe`].
    ///
    /// # Errors
    /// [`SubscribeError`].
    pub fn subscribe_group(&mut self, topic: &str, group: &str) -> Result<SubscriptionId, SubscribeError> {
        self.join(topic, Group { name: group.to_owned(), is_unordered: false })
    }

    /// As [`Self::subscribe_group`], for a group that keeps no order.
    ///
    /// # Errors
    /// [`SubscribeError`].
    pub fn subscribe_unordered_group(
        &mut self,
        topic: &str,
        group: &str,
    ) -> Result<SubscriptionId, SubscribeError> {
        self.join(topic, Group { name: group.to_owned(), is_unordered: true })
    }

    fn join(&mut self, topic: &str, group: Group) -> Result<SubscriptionId, SubscribeError> {
        let id = self.state.subscriptions.add_member(Selector::parse(topic)?, group)?;
        self.wake = true;
        Ok(id)
    }

    /// Subscribes to the system messages of the connected node, from now on, until [`Self::unsubscribe`].
    ///
    /// # Errors
    /// [`SubscribeError::SystemSubscribed`], [`SubscribeError::SystemOff`] or [`SubscribeError::Closed`].
    pub fn subscribe_system(&mut self) -> Result<SubscriptionId, SubscribeError> {
        if !self.config.system_messages {
            return Err(SubscribeError::SystemOff);
        }
        self.state.subscriptions.add_system()
    }

    /// Messages returned from now on need an [`Self::ack`].
    pub fn set_manual_acks(&mut self, id: SubscriptionId) {
        self.state.subscriptions.set_manual_acks(id);
    }

    /// Keeps a subscription from making the user present. Call it before the session sends its next output.
    pub fn disable_presence(&mut self, id: SubscriptionId) {
        self.state.subscriptions.disable_presence(id);
    }

    /// Lets a subscription return [`crate::Event::Progress`].
    pub fn report_progress(&mut self, id: SubscriptionId) {
        self.state.subscriptions.report_progress(id);
    }

    /// Lets a subscription leave out the messages that this session publishes from now on.
    pub fn skip_own_messages(&mut self, id: SubscriptionId) {
        // No other member would get a message that this one skips.
        if !self.state.subscriptions.is_member(id) {
            self.echo.skip_for(id, &mut self.state.random);
        }
    }

    /// Removes a subscription with its queued and unacknowledged events.
    pub fn unsubscribe(&mut self, id: SubscriptionId, now_ms: u64) {
        self.state.subscriptions.remove(id);
        self.echo.remove(id);
        self.forward_acks(now_ms);
        self.wake = true;
    }

    /// Returns the next event of a subscription, and acks those returned before unless they need a manual
    /// ack.
    pub fn next_event(&mut self, id: SubscriptionId, now_ms: u64) -> NextEvent {
        let next = loop {
            let next = self.state.subscriptions.next(id, &mut self.state.stats);
            match &next {
                NextEvent::Event(Event::Message(message), ack_id)
                    if self.echo.skips(id, message, &self.state.user) =>
                {
                    if let Some(ack_id) = ack_id {
                        self.state.subscriptions.ack(id, *ack_id);
                    }
                }
                NextEvent::Event(..) | NextEvent::Wait | NextEvent::End => break next,
            }
        };
        self.forward_acks(now_ms);
        next
    }

    /// Acks the events returned before, unless they need a manual ack.
    pub fn auto_ack(&mut self, id: SubscriptionId, now_ms: u64) {
        self.state.subscriptions.auto_ack(id);
        self.forward_acks(now_ms);
    }

    /// Calls [`Self::auto_ack`] for each member of a group; to be called before a graceful [`Self::close`].
    pub fn auto_ack_groups(&mut self, now_ms: u64) {
        self.state.subscriptions.auto_ack_groups();
        self.forward_acks(now_ms);
    }

    /// Acks a message that needs it. Messages can be acked in any order; repeated calls have no effect.
    pub fn ack(&mut self, id: SubscriptionId, ack_id: AckId, now_ms: u64) {
        self.state.subscriptions.ack(id, ack_id);
        self.forward_acks(now_ms);
    }

    /// Rejects a message that needs an ack. It will be delivered again, before any newer message.
    pub fn nack(&mut self, id: SubscriptionId, ack_id: AckId) {
        self.state.subscriptions.nack(id, ack_id, &mut self.state.notices);
        self.invariants();
    }

    /// Whether a subscription is being served.
    #[must_use]
    pub fn subscription_state(&self, id: SubscriptionId) -> SubscriptionState {
        let state = self.state.subscriptions.state(id);
        if state == SubscriptionState::Live && !self.is_served() {
            SubscriptionState::Interrupted
        } else {
            state
        }
    }

    pub(crate) fn states_version(&self) -> StatesVersion {
        StatesVersion { changes: self.state.subscriptions.state_changes(), is_served: self.is_served() }
    }

    fn is_served(&self) -> bool {
        matches!(&self.link, Link::Open(connection) if connection.is_serving())
    }

    /// The cursor after the last event returned to the application.
    #[must_use]
    pub fn cursor(&self, id: SubscriptionId) -> Option<&Cursor> {
        self.state.subscriptions.returned_cursor(id)
    }

    /// The cursor up to which all events are acked.
    #[must_use]
    pub fn acked_cursor(&self, id: SubscriptionId) -> Option<&Cursor> {
        self.state.subscriptions.acked_cursor(id)
    }

    /// Ends the connection with BYE, and all publishes and subscriptions. Queued events can still be read,
    /// except those of groups.
    pub fn close(&mut self) {
        if std::mem::replace(&mut self.closed, true) {
            return;
        }
        self.state.publishes.close(&mut self.state.notices);
        self.state.subscriptions.close(&mut self.state.notices);
        self.state.credentials.close(&mut self.state.notices);
        self.state.notices.push_back(Notice::TokenTopics);
        match &mut self.link {
            Link::Open(connection) => connection.end(Some(CloseCode::Normal), ConnectionError::Closed),
            Link::Waiting { .. } | Link::Dialing { .. } | Link::Closed => self.link = Link::Closed,
        }
        self.wake = true;
        self.invariants();
    }

    /// Whether [`Self::close`] was called, or a token that can't be renewed was refused.
    #[must_use]
    pub const fn is_closed(&self) -> bool {
        self.closed
    }

    /// The connection state.
    #[must_use]
    pub const fn status(&self) -> &Status {
        &self.status
    }

    pub(crate) const fn cursor_save_interval(&self) -> Duration {
        self.config.cursor_save_interval
    }

    /// Number of configured servers.
    #[must_use]
    pub const fn servers(&self) -> usize {
        self.config.servers.len()
    }

    /// The counters.
    #[must_use]
    pub const fn stats(&self) -> ClientStats {
        self.state.stats
    }
}
