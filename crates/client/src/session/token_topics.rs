//! Topics of the token: the subscriptions that the session makes for the list in AUTHORIZED.

use super::outputs::Notice;
use super::selector::Selector;
use super::subscriptions::Subscriptions;
use crate::cursor::{Cursor, Start};
use crate::error::SubscribeError;
use multibeam_wire::SubscriptionId;
use std::collections::{BTreeMap, VecDeque};

#[derive(Debug)]
struct Followed {
    topic: String,
    id: SubscriptionId,
    /// Whether the application has the subscription, and so removes it.
    is_taken: bool,
}

#[derive(Debug, Default)]
pub(super) struct TokenTopics {
    /// From the last AUTHORIZED.
    listed: Vec<String>,
    /// At most one for each listed topic.
    followed: Vec<Followed>,
    /// Without a listener no subscription is made: its unread messages would fill the receive window.
    listeners: usize,
    /// Where the subscriptions to these topics begin, and where all others do.
    saved: BTreeMap<String, Start>,
    start_if_none: Start,
}

impl TokenTopics {
    pub(super) fn handle_authorized(
        &mut self,
        listed: Vec<String>,
        subscriptions: &mut Subscriptions,
        notices: &mut VecDeque<Notice>,
    ) {
        self.listed = listed;
        self.update(subscriptions, notices);
    }

    pub(super) fn set_starts(
        &mut self,
        saved: Vec<(String, Cursor)>,
        start_if_none: Start,
    ) -> Result<(), SubscribeError> {
        let saved: BTreeMap<String, Start> =
            saved.into_iter().map(|(topic, cursor)| (topic, cursor.into())).collect();
        for (topic, start) in &saved {
            if !Selector::parse(topic)?.accepts(start) {
                return Err(SubscribeError::CursorMismatch);
            }
        }
        if matches!(start_if_none, Start::After(_)) {
            return Err(SubscribeError::CursorMismatch);
        }
        self.saved = saved;
        self.start_if_none = start_if_none;
        Ok(())
    }

    pub(super) fn add_listener(&mut self, subscriptions: &mut Subscriptions, notices: &mut VecDeque<Notice>) {
        self.listeners += 1;
        self.update(subscriptions, notices);
    }

    pub(super) fn remove_listener(&mut self, subscriptions: &mut Subscriptions) {
        self.listeners = self.listeners.saturating_sub(1);
        if self.listeners == 0 {
            self.followed.iter().filter(|it| !it.is_taken).for_each(|it| subscriptions.remove(it.id));
            self.followed.retain(|it| it.is_taken);
        }
    }

    /// The oldest subscription that the application does not have yet, with its topic.
    pub(super) fn take(&mut self) -> Option<(SubscriptionId, String)> {
        let followed = self.followed.iter_mut().find(|it| !it.is_taken)?;
        followed.is_taken = true;
        Some((followed.id, followed.topic.clone()))
    }

    /// Ends the subscriptions that are no longer listed, and makes those that are missing.
    fn update(&mut self, subscriptions: &mut Subscriptions, notices: &mut VecDeque<Notice>) {
        self.followed.retain(|Followed { topic, id, is_taken }| {
            let stays = self.listed.contains(topic) && subscriptions.is_active(*id);
            match (stays, is_taken) {
                (true, _) => {}
                (false, true) => subscriptions.end(*id, notices),
                (false, false) => subscriptions.remove(*id),
            }
            stays
        });
        if self.listeners == 0 {
            return;
        }
        for topic in &self.listed {
            if self.followed.iter().any(|it| it.topic == *topic) {
                continue;
            }
            let start = self.saved.get(topic).unwrap_or(&self.start_if_none).clone();
            // Fails if the topic is invalid, the client is closed, or it has too many subscriptions.
            if let Ok(id) = Selector::parse(topic).and_then(|it| subscriptions.add(it, start)) {
                self.followed.push(Followed { topic: topic.clone(), id, is_taken: false });
                notices.push_back(Notice::TokenTopics);
            }
        }
    }
}
