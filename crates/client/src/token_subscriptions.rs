//! The handle that receives the subscriptions to the topics of the token.

use crate::cursor::{Cursor, Start};
use crate::error::SubscribeError;
use crate::shared::Shared;
use crate::subscription::Subscription;
use std::sync::Arc;

/// Receives a subscription for each topic that the token lists; see [`crate::Client::token_subscriptions`].
///
/// Dropping it removes the subscriptions that [`Self::next`] has not yet returned.
#[derive(Debug)]
pub struct TokenSubscriptions {
    shared: Arc<Shared>,
}

impl TokenSubscriptions {
    pub(crate) fn new(
        shared: Arc<Shared>,
        saved: Vec<(String, Cursor)>,
        start_if_none: Start,
    ) -> Result<Self, SubscribeError> {
        shared.with(|locked, now_ms| locked.session.add_token_listener(saved, start_if_none, now_ms))?;
        Ok(Self { shared })
    }

    /// Waits for the next subscription. Returns `None` when the client is closed. Cancel-safe.
    pub async fn next(&mut self) -> Option<Subscription> {
        loop {
            let mut changed = std::pin::pin!(self.shared.token_topics.notified());
            changed.as_mut().enable();
            let (taken, is_closed) = self
                .shared
                .with(|locked, _| (locked.session.take_token_subscription(), locked.session.is_closed()));
            match taken {
                Some((id, topic)) => return Some(Subscription::new(Arc::clone(&self.shared), id, &topic)),
                None if is_closed => return None,
                None => changed.await,
            }
        }
    }
}

impl Drop for TokenSubscriptions {
    fn drop(&mut self) {
        self.shared.with(|locked, now_ms| locked.session.remove_token_listener(now_ms));
    }
}
