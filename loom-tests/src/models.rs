//! List of all models, and the function that explores them.

mod mailboxes;
mod rings;

use std::sync::atomic::{AtomicUsize, Ordering};

use loom::sync::{Condvar, Mutex};

use crate::doorbell::Wake;

#[derive(Debug, Clone, Copy)]
pub struct Model {
    /// Used in the table of mutations.
    pub name: &'static str,
    /// Limit for the preemptions that loom explores; `None` explores all. A small limit hides bugs, so each
    /// is the largest with which the model ends within seconds.
    pub preemptions_max: Option<usize>,
    /// Called for each execution that loom explores.
    pub body: fn(),
}

impl Model {
    /// Explores the model and returns the number of executions.
    ///
    /// # Panics
    /// If an execution fails, deadlocks, or races.
    #[must_use]
    pub fn check(self) -> usize {
        static EXECUTIONS: AtomicUsize = AtomicUsize::new(0);
        let before = EXECUTIONS.load(Ordering::Relaxed);
        let mut builder = loom::model::Builder::new();
        builder.preemption_bound = self.preemptions_max;
        builder.check(move || {
            EXECUTIONS.fetch_add(1, Ordering::Relaxed);
            (self.body)();
        });
        EXECUTIONS.load(Ordering::Relaxed) - before
    }
}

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
