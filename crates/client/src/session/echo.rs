//! Lets subscriptions leave out the messages that their own client has published.
//!
//! A delivery may arrive before the receipt of its publish, so the position can't tell whose message it is.
//! While there is such a subscription, the client therefore marks its messages with a header.
//!
//! Each message has a different mark, so that other subscribers can't tell which messages come from one
//! client. That would defeat the setting `hide_sender`. A mark is a nonce, followed by a keyed hash of it.

use super::user::User;
use crate::event::Message;
use crate::publish::Publish;
use multibeam_random::Random;
use multibeam_wire::SubscriptionId;
use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};

const HEADER: &str = "multibeam-origin";

#[derive(Debug, Default)]
pub(super) struct Echo {
    /// The key of the marks, which is drawn for the first subscription.
    key: Option<u64>,
    /// The number of marks so far.
    marks: u64,
    skipping: BTreeSet<SubscriptionId>,
}

impl Echo {
    pub(super) fn skip_for(&mut self, id: SubscriptionId, random: &mut Random) {
        self.key.get_or_insert_with(|| random.next_u64());
        self.skipping.insert(id);
    }

    pub(super) fn remove(&mut self, id: SubscriptionId) {
        self.skipping.remove(&id);
    }

    /// A publish with an idempotency key gets no mark, because a repetition by another client has to have the
    /// same headers. A mark that the application has copied from a received message is removed, because the
    /// publisher of that message would miss this one.
    pub(super) fn mark(&mut self, publish: Publish) -> Publish {
        let publish = publish.without_header(HEADER);
        let has_key = publish.idempotency_key_option().is_some();
        if self.skipping.is_empty() || has_key {
            return publish;
        }
        self.marks += 1;
        publish.header(HEADER, self.mark_with(self.hash(self.marks)))
    }

    pub(super) fn skips(&self, id: SubscriptionId, message: &Message, user: &User) -> bool {
        self.skipping.contains(&id)
            && message.headers.get(HEADER).is_some_and(|mark| self.is_own(mark))
            && user.may_be(message.sender.as_deref())
    }

    fn is_own(&self, mark: &str) -> bool {
        let nonce = mark.get(..16).and_then(|digits| u64::from_str_radix(digits, 16).ok());
        nonce.is_some_and(|nonce| mark == self.mark_with(nonce))
    }

    fn mark_with(&self, nonce: u64) -> String {
        format!("{nonce:016x}{:016x}", self.hash(nonce))
    }

    /// SipHash of the key and a number.
    fn hash(&self, number: u64) -> u64 {
        let mut hasher = DefaultHasher::new();
        (self.key, number).hash(&mut hasher);
        hasher.finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_message_has_a_different_mark_that_only_its_client_recognizes() {
        let mut own = Echo { key: Some(1), marks: 0, skipping: [SubscriptionId(1)].into() };
        let other = Echo { key: Some(2), ..Echo::default() };
        let mut mark = || own.mark(Publish::to("vote", "yes")).headers().iter().next().unwrap().1.to_owned();
        let marks = [mark(), mark()];
        assert_ne!(marks[0][..8], marks[1][..8]);
        assert!(marks.iter().all(|mark| own.is_own(mark) && !other.is_own(mark)));
    }
}
