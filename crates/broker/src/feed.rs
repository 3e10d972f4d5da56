//! [`Feeds`]: keeps copies of topic logs up to date across shards and nodes, in both directions.
//!
//! Only the home shard of a partition, on a node with a replica, has the original topic logs. Every other
//! shard with a subscriber keeps a copy, which follows the original as one of its readers.
//!
//! ```text
//!  node with a replica        │ node without a replica
//!  home shard: original log ──┼──► home shard: proxy's log ──► other shard: copy
//!     └──► other shard: copy  │
//! ```
//!
//! | module | what it does |
//! | --- | --- |
//! | `copies` | follows the logs of other shards, and applies what arrives for a copy |
//! | `ends` | finds out whether a cursor is past the end of its partition |
//! | `readers` | answers requests to follow, and sends messages to readers on other shards |
//! | `nodes` | sends messages to readers on other nodes |
//! | `pages` | passes requests for pages on to a replica, and answers them there |
//! | `proxy` | follows the logs of another node, and switches logs when a replica comes or goes |
//! | `scans` | visits all logs of a partition over several turns |
//! | `watermarks` | tells how far all logs of a partition are complete |
//!
//! This module knows no clients. Its functions return the slots of logs that have changed, and
//! `subscription/` tells the subscribers.

mod copies;
pub(crate) mod ends;
pub mod lagging;
mod nodes;
pub mod pages;
mod proxy;
mod readers;
pub(crate) mod scans;
pub mod shared_entries;
mod upstream;
mod watermarks;

use crate::collections::fair_queue::UserKey;
use crate::commands::Outbox;
use crate::console::topic_for_log;
use crate::log::Logs;
use crate::log::topic_log::{Reader, Source, TopicLog};
use crate::partition::PartitionsState;
use crate::turn::Turn;
use crate::turn::wake::Wake;
use copies::Request;
use ends::EndChecks;
use lagging::LaggingQueue;
use multibeam_model::class::PartitionId;
use multibeam_model::ids::LogSlot;
use multibeam_model::log_name::TopicLogName;
use multibeam_model::{ShardId, Time, TopicLogId};
use multibeam_wire::link::NodeId;
use nodes::NodeReaders;
use pages::PageRequests;
use readers::Follow;
use scans::{Scans, Task};
use shared_entries::SharedEntries;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use tracing::debug;
use upstream::Upstream;
use watermarks::Watermarks;

/// A user with this much in the ledger counts as large. Smaller users are all alike to the node with the
/// original log.
const LARGE_USER_BYTES: u32 = 16 << 10;

/// The user whose subscription opens a topic log.
#[derive(Clone, Copy, Debug)]
pub struct Opener {
    pub(crate) user: UserKey,
    /// The memory that the ledger of its shard charges to that user.
    pub(crate) bytes: u32,
}

impl Opener {
    /// Stands for any user that is not large.
    pub const SMALL: Self = Self { user: UserKey::NONE, bytes: 0 };
}

/// The state that [`Feeds`] works on.
#[derive(Debug, Default)]
pub struct FeedsState {
    /// For each thread, the requests that wait for a free slot in its ring.
    requests: Vec<VecDeque<Request>>,
    /// For each thread, the number of this shard's requests to follow, or to check a cursor, that it has not
    /// answered.
    unanswered_follows: Vec<usize>,
    /// Copies that can't follow their logs until the home shard reaches a node with the partition.
    unreachable: BTreeSet<(PartitionId, TopicLogId)>,
    /// Requests of readers. They are answered with the commits of the turn, because only then is it known
    /// whether this node has a lease. Requests for partitions without a partition state stay here.
    unanswered: Vec<Follow>,
    pages: PageRequests,
    ends: EndChecks,
    /// Shards that have to be told when a partition can be reached again.
    awaiting_reach: BTreeSet<(PartitionId, ShardId)>,
    /// For each thread, the logs with messages that it has not got yet.
    lagging: Vec<LaggingQueue>,
    shared: SharedEntries,
    nodes: NodeReaders,
    /// For the copies that large users have opened, those users. They have their own share of a ring, and the
    /// node with the original log refuses them first.
    large_openers: BTreeMap<LogSlot, Opener>,
    /// For each partition of which this home shard is or was a proxy, the node that it follows.
    upstreams: BTreeMap<PartitionId, Upstream>,
    scans: Scans,
    watermarks: Watermarks,
    /// When this shard has last switched to the children of a split.
    switched_at: Option<Time>,
}

/// The feeds of a shard, with the owners that they use.
pub struct Feeds<'a> {
    pub state: &'a mut FeedsState,
    pub turn: &'a mut Turn,
    pub logs: &'a mut Logs,
    pub outbox: &'a mut Outbox,
    pub partitions: &'a mut PartitionsState,
}

impl FeedsState {
    pub fn new(threads: usize) -> Self {
        let requests = (0..threads).map(|_| VecDeque::new()).collect();
        Self {
            requests,
            unanswered_follows: vec![0; threads],
            lagging: (0..threads).map(|_| LaggingQueue::default()).collect(),
            ..Self::default()
        }
    }

    pub(crate) const fn note_switch(&mut self, now: Time) {
        self.switched_at = Some(now);
    }

    fn opener(&self, slot: LogSlot) -> Opener {
        self.large_openers.get(&slot).copied().unwrap_or(Opener::SMALL)
    }

    /// Whether a request to follow an idle log waits for an answer.
    fn is_awaited(&self, log: &TopicLog) -> bool {
        let name = log.name();
        log.is_idle() && self.unanswered.iter().any(|follow| follow.name == name)
    }

    pub fn wake(&self, partitions: &PartitionsState) -> Wake {
        Wake::earliest([
            Wake::now_if(self.has_backlog()),
            Wake::at(self.stalled_read_deadline(partitions)),
            self.ends.wake(),
        ])
    }

    /// Whether work was left for the next turn.
    fn has_backlog(&self) -> bool {
        self.pages.has_backlog() || self.scans.has_backlog() || self.nodes.has_backlog()
    }

    /// Whether a copy waits for another node.
    pub fn awaits_peers(&self, logs: &Logs) -> bool {
        let waits =
            |(id, upstream): (&PartitionId, &Upstream)| upstream.is_waiting() && logs.has_proxied(*id);
        !self.unreachable.is_empty()
            || self.pages.awaits_peers()
            || self.ends.awaits_peers()
            || self.upstreams.iter().any(waits)
    }

    pub fn invariants(&self, logs: &Logs, turn: &Turn) {
        for (_, id) in &self.unreachable {
            assert!(logs.slot(*id).is_some(), "the removed copy {id:?} waits for its partition");
        }
        for log in logs.iter() {
            let is_home = log.home == turn.setup.id;
            assert_eq!(is_home, log.source != Source::HomeShard, "{} has the wrong source", log.text);
            assert!(is_home || log.readers().is_empty(), "a copy of {} has readers", log.text);
            // Such a log is in no order of eviction, so it would stay for ever unless a reader is still on
            // its way to it.
            if log.is_idle() && log.is_kept_for_nodes() && !self.has_backlog() {
                let name = log.name();
                assert!(
                    self.is_awaited(log)
                        || logs.find_proxied(&name).is_some()
                        || !name.is_placed(&turn.config.classes),
                    "{} is kept for other nodes, but none follows it",
                    log.text
                );
            }
            for (at, cursor) in log.readers().iter().enumerate() {
                assert_eq!(
                    log.find_reader(cursor.reader),
                    Some(at),
                    "{:?} follows {} twice",
                    cursor.reader,
                    log.text
                );
                assert!(
                    self.nodes.is_in_use(cursor.reader),
                    "{:?} follows {} without a link",
                    cursor.reader,
                    log.text
                );
            }
        }
    }

    /// Whether unanswered requests to follow hold all reply slots of another shard. This is only possible
    /// with fewer than four slots, because otherwise a quarter of them is left to publishes.
    pub(crate) fn keeps_all_reply_slots(&self, turn: &Turn) -> bool {
        let mut waiting = vec![0; usize::from(turn.setup.shards)];
        for follow in &self.unanswered {
            if let Reader::Shard(shard) = follow.reader {
                waiting[usize::from(shard.0)] += 1;
            }
        }
        waiting.contains(&turn.config.ring_replies)
    }
}

impl Feeds<'_> {
    /// Opens the topic log that subscribers on this shard use. That is the log of the replica or a proxied
    /// log on the home shard, and a copy on any other shard. A log that exists already is reused. The caller
    /// then has to call [`Feeds::follow`], which requests the state of a copy.
    pub fn open(&mut self, name: &TopicLogName, opener: Opener) -> LogSlot {
        if name.partition.home(self.turn.setup.shards) == self.turn.setup.id {
            return self.open_on_home_shard(name, opener);
        }
        self.logs.find_name(name).unwrap_or_else(|| self.open_copy(name, Source::HomeShard, opener))
    }

    /// Opens a copy that does not exist yet. The caller has to request its state.
    fn open_copy(&mut self, name: &TopicLogName, source: Source, opener: Opener) -> LogSlot {
        let slot = self.logs.open_copy(name, name.partition.home(self.turn.setup.shards), source);
        debug!(
            partition = %name.partition,
            topic = topic_for_log(&name.text),
            ?source,
            copy = ?self.logs.id(slot),
            "opened a copy of a topic log"
        );
        if opener.bytes >= LARGE_USER_BYTES {
            self.state.large_openers.insert(slot, opener);
        }
        slot
    }

    /// Removes a topic log, or lets it be evicted, if it has neither subscribers nor readers and none will
    /// move to it.
    pub fn release(&mut self, slot: LogSlot) {
        let log = &self.logs[slot];
        // While this node gains or loses its replica, a name has two logs. Subscribers and readers move from
        // the old one to its successor.
        if !log.is_idle() || self.predecessor(slot).is_some() {
            return;
        }
        // The successor is found by the name of this log, so that has to happen before this log is removed.
        let successor = if self.is_superseded(log) { self.other_log(log) } else { None };
        // The original log of a topic stays for its messages. A copy is removed, and its source is told.
        match log.source {
            Source::Replica => self.logs.release(slot),
            Source::HomeShard => self.remove_copy(slot),
            Source::Upstream => self.remove_proxied(slot),
        }
        // The new log may have been kept only for the subscribers and readers of this one.
        if let Some(successor) = successor
            && !self.state.is_awaited(&self.logs[successor])
        {
            self.release(successor);
        }
    }

    /// Removes a topic log without subscribers whose topic has moved to another partition in a change of the
    /// classes. Other nodes that follow it are told to follow it again.
    pub(crate) fn remove_moved(&mut self, slot: LogSlot) {
        assert!(
            self.logs[slot].subscribers.is_empty(),
            "{} has moved, and still has subscribers",
            self.logs[slot].text
        );
        let log = &self.logs[slot];
        debug!(
            partition = %log.partition, topic = topic_for_log(&log.text), head = %log.head(),
            "removing a topic log whose topic has moved to another partition"
        );
        self.end_node_readers(slot);
        self.state.large_openers.remove(&slot);
        self.state.unreachable.remove(&(self.logs[slot].partition, self.logs.id(slot)));
        if self.logs[slot].is_proxied() {
            self.remove_proxied(slot);
        } else if self.logs[slot].filter {
            self.logs.remove(slot);
        } else {
            // Unless a child has the messages, subscribers of filters miss them, so the partition has to
            // remember the loss.
            self.logs.evict_topic(slot);
        }
    }

    /// Drops what is known of the partitions of classes that do not exist any more.
    pub fn remove_unknown(&mut self) {
        let classes = Arc::clone(&self.turn.config.classes);
        self.state.upstreams.retain(|id, _| classes.contains(*id));
        self.state.watermarks.remove_unknown(&classes);
        // The other node ignores requests for such a partition, so their senders would wait for ever.
        self.fail_forwarded(|_, partition| !classes.contains(partition));
        self.fail_end_requests(|_, partition| !classes.contains(partition));
        self.state.ends.remove_unknown(&classes);
    }

    /// The link to a node has ended, or was replaced by another one. The node stops being a reader, its
    /// requests are dropped, and those that were forwarded to it fail.
    pub fn end_link(&mut self, node: NodeId) {
        self.state.end_node_reader(node);
        self.end_page_requests_of(node);
        self.drop_end_requests_of(node);
    }

    /// Wakes the subscriptions and the other nodes that may have waited for this turn's commits of a
    /// partition.
    pub fn handle_commits(&mut self, partition: PartitionId) {
        // Subscriptions to a replica that was restored from disk wait until it has applied all acknowledged
        // messages (D20).
        if self.partitions.end_wait_for_tail(partition, self.turn.now) {
            self.state.scans.begin(partition, Task::WakeWaiting);
        }
        self.wake_peers(partition);
    }

    /// Notes that a partition has changed, so that it may have messages for other nodes.
    pub fn wake_peers(&mut self, partition: PartitionId) {
        for peer in self.outbox.peers_mut() {
            let node = peer.replica().node;
            let is_upstream = || self.state.upstream_node(partition) == Some(node);
            // A partition that is not open on this shard has nothing to send, not even to an upstream node.
            let Some(is_concerned) = self.partitions.concerns(partition, node) else { continue };
            if is_concerned || is_upstream() {
                peer.set_pending(partition, true);
            }
        }
    }
}
