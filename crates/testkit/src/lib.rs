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
pub use multibeam_proto::mutations::detects;

/// Types of `multibeam-proto` that the simulator needs, which does not depend on that crate.
pub mod core {
    pub use multibeam_proto::{
        Class, ClassSet, OWN_PATTERN, Overflow, Pattern, Retention, built_in, footprint,
    };
    pub use multibeam_proto::{Command, Replica, Shard, Stat, StatKind, Time};
    pub use multibeam_proto::{LIVE_PATTERN, ShardSetup, Storage, monitoring, mutations, store};
    pub use multibeam_proto::{NodeId, PartitionId, cluster::NotRecoverable, cluster::metadata, replication};
}

/// The built-in classes, with a retention of `messages` per topic, also in a burst.
///
/// # Panics
/// If `messages` is out of range.
#[must_use]
pub fn classes_keeping(messages: u32) -> std::sync::Arc<multibeam_proto::ClassSet> {
    let classes = multibeam_proto::built_in().into_iter().map(|mut class| {
        class.retain.messages = messages;
        class.retain.burst = std::time::Duration::ZERO;
        class
    });
    match multibeam_proto::ClassSet::new(classes.collect()) {
        Ok(classes) => std::sync::Arc::new(classes),
        Err(error) => panic!("{error}"),
    }
}
