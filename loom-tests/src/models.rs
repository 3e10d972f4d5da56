//! List of all models.

mod mailboxes;
mod rings;

use loom::sync::{Condvar, Mutex};

use crate::doorbell::Wake;
use crate::model::Model;

pub const MODELS: &[Model] = &[
    Model { name: "ring_wrap", preemptions_max: None, body: rings::wrap },
    Model { name: "ring_batches", preemptions_max: None, body: rings::batches },
    Model { name: "ring_singles", preemptions_max: None, body: rings::singles },
    Model { name: "ring_range_in_parts", preemptions_max: None, body: rings::range_in_parts },
    Model { name: "ring_lanes", preemptions_max: None, body: rings::lanes_of_a_batch },
    Model { name: "ring_claims_of_others", preemptions_max: None, body: rings::claims_of_others },
    Model { name: "ring_capacity", preemptions_max: None, body: rings::capacity_is_never_overestimated },
    Model { name: "ring_want_capacity", preemptions_max: None, body: rings::want_capacity },
    Model { name: "ring_want_capacity_again", preemptions_max: Some(4), body: rings::want_capacity_again },
    Model { name: "ring_drop", preemptions_max: None, body: rings::drop_of_unpopped },
    Model { name: "mailbox_wake", preemptions_max: Some(4), body: mailboxes::wake_of_consumer },
    Model { name: "mailbox_two_senders", preemptions_max: Some(3), body: mailboxes::wake_by_two },
    Model { name: "mailbox_grant", preemptions_max: None, body: mailboxes::grant_of_capacity },
    Model { name: "mailbox_grant_late", preemptions_max: Some(3), body: mailboxes::grant_answered_late },
    Model { name: "mailbox_reply", preemptions_max: None, body: mailboxes::reply_slot_reused },
    Model { name: "counter", preemptions_max: None, body: rings::counter_grows },
];

/// A wake-up for models. Stores one wake-up, like an eventfd.
#[derive(Debug)]
pub(crate) struct Notifier {
    given: Mutex<bool>,
    changed: Condvar,
}

impl Notifier {
    pub(crate) fn new() -> Self {
        Self { given: Mutex::new(false), changed: Condvar::new() }
    }

    /// Sleeps until woken; returns at once if a wake-up is stored.
    pub(crate) fn wait(&self) {
        let mut given = self.given.lock().expect("not poisoned");
        while !*given {
            given = self.changed.wait(given).expect("not poisoned");
        }
        *given = false;
    }
}

impl Wake for Notifier {
    fn wake(&self) {
        *self.given.lock().expect("not poisoned") = true;
        self.changed.notify_one();
    }
}
