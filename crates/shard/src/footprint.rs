//! Memory footprint: sizes of a shard's data structures, for the calculation in
//! docs/internals/architecture.md.

use crate::protocols::native::session::Session;
use multibeam_broker::clients::Client;
use multibeam_broker::clients::cursors::Sub;
use multibeam_broker::clients::ledger::{Account, Link};
use multibeam_broker::clients::requests::{REQUEST_BYTES, Receipt, TABLES_BYTES};
use multibeam_broker::clients::window::{RUN_BYTES, RUNS_MAX};
use multibeam_broker::commands::command::PublishRequest;
use multibeam_broker::log::blocks;
use multibeam_broker::log::frames::Frames;
use multibeam_broker::log::idle::LOG_BYTES;
use multibeam_broker::log::segment::ENTRY_BYTES;
use multibeam_broker::log::topic_log::{SubscriberRef, TopicLog};
use multibeam_broker::partition::dedup;
use multibeam_model::entry::Entry;
use multibeam_wire::limits::DEDUP_WINDOW;
use std::num::NonZeroU32;

/// Sizes in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Footprint {
    /// The row of a client and its native session, with the first two subscriptions.
    pub session: usize,
    /// A connection in the ledger.
    pub link: usize,
    /// The account of a user, with its entry in the index.
    pub account: usize,
    /// What is charged for a topic without subscribers, apart from its messages and a long name.
    pub idle_topic: usize,
    /// Each further subscription.
    pub subscription: usize,
    /// A topic log without messages, with its first two subscribers.
    pub topic_log: usize,
    /// Each further subscriber of a topic log.
    pub subscriber: usize,
    /// An entry of the hash table of names: a slot and one byte of metadata.
    pub name_slot: usize,
    /// Reference counts of a name on the heap.
    pub name_head: usize,
    /// The frames of a topic log, without messages.
    pub log: usize,
    /// Index entry of a message in its topic log.
    pub entry: usize,
    /// An entry in the index of a partition by offset.
    pub block_entry: usize,
    /// A run of consecutive frames of equal size in flight to a client.
    pub run: usize,
    /// Maximum number of runs per client.
    pub runs_max: usize,
    /// A producer in the deduplication table, without its sequence numbers.
    pub producer: usize,
    /// The remembered sequence numbers of a producer.
    pub producer_numbers: usize,
    /// A message with an idempotency key.
    pub keyed_message: usize,
    /// The empty tables of requests, answers and receipts of a session.
    pub tables: usize,
    /// An unanswered request.
    pub request: usize,
    /// An unsent receipt.
    pub receipt: usize,
    /// A publish sent to another shard, without topic and body.
    pub publish_request: usize,
    /// A message sent to another shard, without body.
    pub message: usize,
}

/// Returns the sizes of this build.
#[must_use]
pub const fn footprint() -> Footprint {
    Footprint {
        session: size_of::<Option<Client>>() + size_of::<Option<Session>>(),
        link: size_of::<Option<Link>>(),
        // An entry of a hash table takes its slot and one byte of metadata.
        account: size_of::<Option<(NonZeroU32, Account)>>() + size_of::<u32>() + 1,
        idle_topic: LOG_BYTES,
        subscription: size_of::<Sub>(),
        topic_log: size_of::<Option<(NonZeroU32, TopicLog)>>(),
        subscriber: size_of::<SubscriberRef>(),
        name_slot: size_of::<u32>() + 1,
        name_head: 2 * size_of::<usize>(),
        log: size_of::<Frames>(),
        entry: ENTRY_BYTES,
        block_entry: blocks::ENTRY_BYTES,
        run: RUN_BYTES,
        runs_max: RUNS_MAX as usize,
        producer: dedup::PRODUCER_BYTES,
        producer_numbers: DEDUP_WINDOW * dedup::NUMBER_BYTES,
        keyed_message: dedup::KEY_BYTES,
        tables: TABLES_BYTES,
        request: REQUEST_BYTES,
        receipt: size_of::<Receipt>(),
        publish_request: size_of::<PublishRequest>(),
        message: size_of::<Entry>(),
    }
}
