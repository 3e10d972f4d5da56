//! In-memory kernel for tests of the event loop.
//!
//! [`sockets`] models the sockets of one shard, and [`mailboxes`] the mailboxes between the threads of a
//! node. Where Linux leaves a choice, both may choose the worst case: an edge comes only after `Again`, reads
//! and writes are short, threads are preempted between any two calls. A [`Chooser`] decides: seeded random
//! numbers in the simulator, the fuzzer's bytes in [`script`].
//!
//! [`invariants`] detects lost wake-ups when a loop goes to sleep. [`conformance`] checks that a kernel keeps
//! its contract; it runs for this kernel, the simulator's and epoll. [`raw_client`] speaks the
//! protocol frame by frame.
//!
//! The models have a crate of their own, so that they are not part of the shipped binary, and the simulator
//! and the fuzzers do not depend on each other.

#![forbid(unsafe_code)]

mod chooser;
pub mod conformance;
pub mod invariants;
mod kernel;
pub mod mailboxes;
pub mod raw_client;
pub mod script;
pub mod sockets;

pub use chooser::{Chooser, Fault, NoFaults, Seeded};
pub use kernel::{ModelIo, ModelKernel};
pub use multibeam_model::mutations::detects;

use multibeam_model::class::{Class, ClassSet};

/// The classes that most tests run with, all in memory. They have each kind of class: one partition and many,
/// with and without a key, and one that conflates.
#[must_use]
pub fn example_classes() -> Vec<Class> {
    use multibeam_model::class::{LIVE_PATTERN, OWN_PATTERN, Overflow, Pattern, Retention};
    let class = |pattern: &str, partitions, overflow, messages, age_s: Option<u64>| Class {
        pattern: Pattern::new(pattern).unwrap_or_else(|error| unreachable!("{pattern}: {error}")),
        partitions,
        overflow,
        retain: Retention {
            messages,
            bytes: 4 << 20,
            age: age_s.map(std::time::Duration::from_secs),
            burst: multibeam_model::class::default_burst(pattern, overflow),
        },
        ..multibeam_model::class::catch_all()
    };
    vec![
        class("alarm.*", 1, Overflow::Gap, 1024, Some(600)),
        class("user.{id}.msg", 128, Overflow::Gap, 256, Some(24 * 3600)),
        class("device.{sn}.telem", 64, Overflow::Conflate, 1, None),
        Class { on_connect: true, clients_publish: false, ..class("sys.>", 1, Overflow::Gap, 64, None) },
        Class { clients_publish: false, ..class(LIVE_PATTERN, 8, Overflow::Gap, 1, None) },
        Class { clients_publish: false, ..class(OWN_PATTERN, 8, Overflow::Gap, 1, None) },
        class(">", 16, Overflow::Gap, 256, Some(600)),
    ]
}

/// The `configured` classes, and those of [`example_classes`] whose pattern is not among them.
///
/// # Panics
/// If they are not valid together.
#[must_use]
pub fn example_class_set(configured: Vec<Class>) -> ClassSet {
    ClassSet::with_defaults(configured, example_classes()).unwrap_or_else(|error| panic!("{error}"))
}

/// The default settings of a shard, with [`example_classes`].
#[must_use]
pub fn shard_config() -> multibeam_broker::config::ShardConfig {
    multibeam_broker::config::ShardConfig {
        classes: example_class_set(Vec::new()).into(),
        ..Default::default()
    }
}

/// The built-in classes, with a retention of `messages` per topic, also in a burst.
///
/// # Panics
/// If `messages` is out of range.
#[must_use]
pub fn classes_keeping(messages: u32) -> std::sync::Arc<multibeam_model::class::ClassSet> {
    let classes = example_classes().into_iter().map(|mut class| {
        class.retain.messages = messages;
        class.retain.burst = std::time::Duration::ZERO;
        class
    });
    match multibeam_model::class::ClassSet::complete(classes.collect()) {
        Ok(classes) => std::sync::Arc::new(classes),
        Err(error) => panic!("{error}"),
    }
}
