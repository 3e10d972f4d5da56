//! Lets subscriptions leave out the messages that their own client has published.
//!
//! A delivery may arrive before the receipt of its publish, so the position can't tell whose message it is. While there is such a
//! subscription, the client therefore marks its messages with a header.

use super::user::User;
use crate::event::Message;
use crate::publish::Publish;
use multibeam_random::Random;
use multibeam_wire::SubscriptionId;
use std::collections::BTreeSet;

const HEADER: &str = "multibeam-origin";

#[derive(Debug, Default)]
pub(super) struct Echo {
    /// The value of the header, which is drawn for the first subscription.
    origin: Option<String>,
    skipping: BTreeSet<SubscriptionId>,
}

impl Echo {
    pub(super) fn skip_for(&mut self, id: SubscriptionId, random: &mut Random) {
        self.origin.get_or_insert_with(|| format!("{:016x}", random.next_u64()));
        self.skipping.insert(id);
    }

    pub(super) fn remove(&mut self, id: SubscriptionId) {
        self.skipping.remove(&id);
    }

    /// A publish with an idempotency key gets no mark, because a repetition by another client has to have the same headers. A mark that
    /// the application has copied from a received message is removed, because the publisher of that message would miss this one.
    pub(super) fn mark(&self, publish: Publish) -> Publish {
        let publish = publish.without_header(HEADER);
        let has_key = publish.idempotency_key_option().is_some();
        match &self.origin {
            Some(origin) if !self.skipping.is_empty() && !has_key => publish.header(HEADER, origin),
            Some(_) | None => publish,
        }
    }

    pub(super) fn skips(&self, id: SubscriptionId, message: &Message, user: &User) -> bool {
        self.skipping.contains(&id)
            && message.headers.get(HEADER) == self.origin.as_deref()
            && user.may_be(message.sender.as_deref())
    }
}
