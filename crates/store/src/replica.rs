//! The contents of the message store: what a replica on disk consists of, how it changes, and how it is read.
//!
//! This module makes the decisions, and `message_store` has the files and the locks. It runs on the threads
//! of the store, not on a shard.
//!
//! ```text
//!  Change ──► StoredLog ── flush ──► blocks:    the messages, by offset; repaired from another replica
//!             index entries          summaries: tail, index entries, sequence numbers and last values;
//!                                               stored twice
//! ```
//!
//! There is no index of messages by topic. Each record names the one before it in its topic, and the index
//! entry of each topic names the last one. The index entries are in memory until they fill their budget.
//!
//! A range of offsets always excludes its first bound (`after` or `from`) and includes its second one (`to`).
//!
//! | module | what it does |
//! | --- | --- |
//! | `block` | encodes records, and collects them into blocks |
//! | `summary` | the state that a start loads, and the merging of its changes |
//! | `numbers` | decides which sequence numbers a checkpoint keeps |
//! | `stored_log` | applies changes to one replica, and hands out what has to be flushed |
//! | `deferral` | decides which writes of a standalone node need no sync |
//! | `rule` | decides which records are retained, by the committed trims |
//! | `aging` | finds out for the leader which trim is due |
//! | `reader` | follows the records of a topic, or scans the blocks |
//! | `times` | finds the messages that are older than a time |
//! | `pages` | reads pages for subscriptions |
//! | `seek_index` | remembers where the pages of a topic's backlog end |
//! | `matches` | keeps what pages need to know of the many topics of a filter |
//! | `copies` | reads messages for other replicas |
//! | `repair` | replaces a damaged block by the messages of another replica |
//! | `incomplete` | lists the offsets at which a replica may lack messages |
//! | `compaction` | removes the records that are no longer retained |
//! | `moved` | hides and drops the topics that a split has moved to children |
//! | `expiry` | estimates how many records have outlived their time to live |
//! | `pace` | chooses the size and the moment of flushes |
//! | `headroom` | decides whether the disk is nearly full |
//! | `shortening` | decides how a filling disk lowers the limits of topics |
//! | `archive` | moves idle index entries to the file, and finds them there |
//! | `estimate` | estimates what a change of the classes would move |
//! | `salvage` | copies what is left of a replica in a damaged file |

mod aging;
mod archive;
mod block;
mod compaction;
mod copies;
mod deferral;
mod estimate;
mod expiry;
mod headroom;
mod incomplete;
mod matches;
mod moved;
mod numbers;
mod pace;
mod pages;
mod reader;
mod repair;
mod rule;
mod salvage;
mod seek_index;
mod shortening;
mod stored_log;
mod summary;
#[cfg(test)]
mod tests;
mod times;

pub use archive::{FetchedHeads, HeadBlock, HeadBlockId, MissingHeads, archive_heads};
pub use block::Block;
pub use compaction::{CompactionLimits, Rewrite, compact};
pub use deferral::Deferral;
pub use estimate::HeadScan;
pub use headroom::Headroom;
pub use pace::{CommitWait, FlushPace};
pub use reader::{Source, read};
pub use repair::repair;
pub use salvage::SalvagedLog;
pub use shortening::{FileUse, Fill, plan_shortening};
pub use stored_log::{Flush, StoredLog};
pub use summary::Summary;
