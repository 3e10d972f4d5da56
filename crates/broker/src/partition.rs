//! [`Partitions`]: the partitions of which this is the home shard, with their replicas and the publishes that
//! have no result yet.
//!
//! | module | what it does |
//! | --- | --- |
//! | `requests` | takes publishes from clients, shards and nodes, and returns their results |
//! | `publish_queue` | serves users round-robin with their expensive publishes |
//! | `append` | appends them as leader, or refuses them |
//! | `commit` | takes what is committed, and acknowledges its publishes |
//! | `dedup` | recognises retried publishes by their producer and sequence number |
//! | `conditions` | refuses the node's own publishes if their topic has changed, and handles reservations |
//! | `forward` | forwards them to the leader on another node, and handles the messages of other nodes |
//! | `reroute` | takes them to the new partitions of their topics after a switch of the classes |
//! | `backlog` | holds publishers back while a switch makes too many of them wait |
//! | `snapshot` | builds the chunks of a snapshot for a replica that catches up |
//! | `apply_snapshot` | applies those chunks at that replica |
//! | `split` | copies a parent to its children in a change of the classes |
//! | `storage` | exchanges writes and reads with the store thread |
//! | `write_queue` | chooses the partitions for the next write |
//! | `trims` | appends the entries that apply the retention of a class on disk |
//! | `repair` | gets the messages of damaged blocks from other replicas |
//! | `restored_tail` | delays subscriptions after a crash until the last stored messages are committed |
//! | `state` | one partition: its replica, and its queue of publishes |
//!
//! Each partition has the same home shard on every node. A node without an in-sync replica is a proxy for the
//! partition: it forwards publishes like any other, but reads the messages from another node.
//!
//! Results and commits are return values: this module knows neither clients nor the readers of topic logs.
//!
//! Each replica is a state machine of the crate `replication`. It follows the partition state, which is the
//! entry of its partition in the cluster metadata.

mod append;
mod apply_snapshot;
mod backlog;
mod commit;
mod conditions;
pub mod dedup;
mod forward;
mod publish_queue;
mod read_chunks;
mod repair;
mod requests;
mod reroute;
pub mod reservations;
mod restored_tail;
mod snapshot;
mod split;
mod state;
mod storage;
mod table;
mod tail_numbers;
mod times;
mod topic_sample;
mod trims;
mod write_queue;

pub use append::Advance;
pub use commit::FurtherCommits;
pub use forward::{ReplicaOutput, Routing};
pub use requests::{LocalPublish, Reply, Target};
pub use state::Origin;
pub use storage::StoreEvent;

use crate::commands::Outbox;
use crate::commands::pieces::CopyCommand;
use crate::log::Logs;
use crate::log::topic_log::{Source, TopicLog};
use crate::partition::reservations::Displaced;
use crate::stats::{Stat, percent};
use crate::trace::Trace;
use crate::turn::Turn;
use crate::turn::wake::Wake;
use dedup::Dedup;
use multibeam_model::class::PartitionId;
use multibeam_model::entry::Clock;
use multibeam_model::ids::LogSlot;
use multibeam_model::log_name::TopicLogName;
use multibeam_model::routes::Proposal;
use multibeam_model::{Replica, ShardId, Time};
use multibeam_replication::{Replication, SlowReplicas};
use multibeam_wire::link::NodeId;
use multibeam_wire::{Generation, Offset, Position, ProducerId};
use requests::PendingRequests;
use restored_tail::RestoredTail;
use snapshot::CatchUp;
use state::Partition;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use table::PartitionTable;
use tracing::debug;

/// How long a count of zero is reused, see [`PartitionsState::losing_replicas`].
const LOSING_COUNT_INTERVAL: Duration = Duration::from_millis(500);

/// For polling commits before the lease was read in this turn. A replica then applies what it already knows
/// to be committed, but a leader decides no new commit.
pub const WITHOUT_LEASE: bool = false;

/// Whether new routes have changed where this node reads the messages of a partition.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Unchanged,
    /// The node has changed from a replica to a proxy, or back. Its readers have to move to the other logs.
    Switched,
}

/// The state that [`Partitions`] works on.
#[derive(Debug)]
pub struct PartitionsState {
    table: PartitionTable,
    /// Processes that this node has a link to.
    links: Vec<Replica>,
    dedup: Dedup,
    requests: PendingRequests,
    publish_queue: publish_queue::PublishQueue,
    rerouting: reroute::Rerouting,
    backlog: backlog::SwitchBacklog,
    /// Bytes of the publishes in partitions, which have no result yet.
    publish_bytes: usize,
    /// Partitions with entries that are not committed, or publishes that are not acknowledged. Also those
    /// whose input or timer has to be looked at.
    commit_queue: VecDeque<PartitionId>,
    /// Topic logs that will get a message with the commits of this turn, and were not prefetched yet.
    expected: Vec<LogSlot>,
    /// When partitions have to be checked.
    timers: BTreeSet<(Time, PartitionId)>,
    /// Changes of partition states that wait for a slot in the ring.
    proposals: Vec<(PartitionId, Proposal)>,
    /// Partitions whose leadership this node has proposed to hand over.
    handing_over: BTreeSet<PartitionId>,
    slow_replicas: SlowReplicas,
    catch_up: CatchUp,
    splits: split::Splits,
    storage: storage::Storage,
    repairs: repair::Repairs,
    /// The holders of reservations that have still to be told that they have lost them.
    displaced: VecDeque<Displaced>,
    /// See [`PartitionsState::losing_replicas`].
    next_losing_count: Time,
    pub(crate) topic_sample: topic_sample::TopicSample,
}

/// The partitions of a shard, with the owners that they use.
pub struct Partitions<'a> {
    pub state: &'a mut PartitionsState,
    pub turn: &'a mut Turn,
    pub trace: &'a mut Trace,
    pub logs: &'a mut Logs,
    pub outbox: &'a mut Outbox,
}

impl PartitionsState {
    pub fn new(turn: &Turn) -> Self {
        Self {
            table: PartitionTable::default(),
            links: Vec::new(),
            dedup: Dedup::new(turn.setup.seed, &turn.config),
            requests: PendingRequests::new(turn.setup.threads()),
            publish_queue: publish_queue::PublishQueue::default(),
            rerouting: reroute::Rerouting::new(turn),
            backlog: backlog::SwitchBacklog::new(turn),
            publish_bytes: 0,
            commit_queue: VecDeque::new(),
            expected: Vec::new(),
            timers: BTreeSet::new(),
            proposals: Vec::new(),
            handing_over: BTreeSet::new(),
            slow_replicas: SlowReplicas::default(),
            catch_up: CatchUp::default(),
            splits: split::Splits::default(),
            storage: storage::Storage::default(),
            repairs: repair::Repairs::default(),
            displaced: VecDeque::new(),
            next_losing_count: Time::default(),
            topic_sample: topic_sample::TopicSample::new(),
        }
    }

    /// The partition, which is created on first use.
    #[inline]
    fn open(&mut self, id: PartitionId, turn: &Turn, now: Time) -> &mut Partition {
        if self.table.get(id).is_none() {
            self.create(id, turn, now);
        }
        self.partition_mut(id)
    }

    /// Adds an empty partition, tells its replica of the present links, and applies the routes to it.
    #[cold]
    fn create(&mut self, id: PartitionId, turn: &Turn, now: Time) {
        let mut partition = Partition::new(turn.routes().own);
        partition.replication.set_partition(id);
        for peer in &self.links {
            partition.replication.connected(*peer);
        }
        self.table.insert(id, partition);
        // A partition that the store has is left to `Shard::set_routes`, which calls `update` and then
        // applies the restored state. Polling it here would throw that state away.
        if !self.storage.restored.contains_key(&id) {
            self.update(id, turn, now);
            // A leader begins its generation with a reset. There are no messages yet, so nothing has to be
            // applied.
            while self.partition_mut(id).replication.poll_commit(WITHOUT_LEASE, now).is_some() {}
        }
    }

    /// A partition that must be open. Only a change of the classes removes one.
    #[inline]
    #[track_caller]
    fn partition(&self, id: PartitionId) -> &Partition {
        self.table.get(id).expect("the partition is open")
    }

    /// A partition that must be open, for changing it. Panics if it is not open.
    #[inline]
    #[track_caller]
    fn partition_mut(&mut self, id: PartitionId) -> &mut Partition {
        self.table.get_mut(id).expect("the partition is open")
    }

    /// Applies the present routes to a partition, and opens it if needed. The caller has to drain its commits
    /// afterwards, because a new leader may have reset its log.
    pub fn update(&mut self, id: PartitionId, turn: &Turn, now: Time) -> Role {
        // Each replica begins in memory, and moves to the disk once its class is known to be there.
        let is_in_memory = !self.open(id, turn, now).replication.is_on_disk();
        if is_in_memory && turn.is_on_disk(id.class) && turn.config.classes.has_replicas(id) {
            self.put_on_disk(id, turn, now);
        }
        let partition = self.partition_mut(id);
        let was_proxy = partition.is_proxy;
        partition.update(id, turn.routes().partition(id), now);
        // A child has forgotten sequence numbers from before the seal. A proxy has to know that its publishes
        // are later, or their retries would be refused when the child moves to another leader.
        if let Some(parent) = turn.config.classes.parent_of(id) {
            partition.handle_receipt(parent.seal);
        }
        if partition.is_proxy == was_proxy { Role::Unchanged } else { Role::Switched }
    }

    /// Makes a replica one on disk, which continues with what the store had at the start.
    fn put_on_disk(&mut self, id: PartitionId, turn: &Turn, now: Time) {
        let restored = self.storage.restored.remove(&id);
        let is_restored = restored.is_some();
        let status = std::sync::Arc::clone(&self.storage.status);
        let partition = self.partition_mut(id);
        partition.replication.put_on_disk(restored, turn.clock(now));
        partition.replication.set_store_status(&status);
        // If the store had uncommitted entries, some of them may have been acknowledged. Subscriptions then
        // wait until those are committed again (D20).
        partition.restored_tail = RestoredTail::of(&partition.replication);
        debug!(
            partition = %id,
            is_restored,
            generation = partition.generation().0,
            applied = partition.applied().0,
            end = partition.replication.end().0,
            "opened a replica on disk"
        );
    }

    /// An offset up to which all messages of a partition are older than this time, in milliseconds
    /// since 1970.
    pub(crate) fn offset_before(&self, id: PartitionId, time_ms: u64) -> Offset {
        self.table.get(id).map_or(Offset(0), |partition| partition.times.before(time_ms))
    }

    /// Forgets the hand-overs that new routes have decided, so that others can begin. Called after all
    /// partitions were updated.
    pub fn forget_decided_hand_overs(&mut self) {
        let is_undecided = |partition: &Partition| partition.replication.is_handing_over();
        self.handing_over.retain(|id| self.table.get(*id).is_some_and(is_undecided));
    }

    /// Removes the parents that have ended and the children of a dropped plan, also from the disk. They must
    /// have no publishes.
    pub fn remove_unknown(&mut self, turn: &Turn) {
        let classes = &turn.config.classes;
        for (id, partition) in self.table.iter().filter(|(id, _)| !classes.has_replicas(*id)) {
            debug!(partition = %id, "removing a partition that the classes no longer have");
            self.dedup.keys.remove_partition(id);
            if partition.replication.is_on_disk() {
                self.storage.delete(id);
            }
        }
        self.table.retain(|id| classes.has_replicas(id));
    }

    /// Takes a command of the home shard of a parent or of its children.
    pub fn handle_copy(&mut self, from: ShardId, command: CopyCommand) {
        self.splits.handle_command(from, command);
    }

    /// A link to a process is up, in place of any earlier one to its node, or there is none any more.
    pub fn set_link(&mut self, peer: Replica, is_up: bool) {
        self.links.retain(|linked| linked.node != peer.node);
        if is_up {
            self.links.push(peer);
        }
        for (id, partition) in self.table.iter_mut() {
            if is_up {
                partition.replication.connected(peer);
            } else {
                partition.replication.disconnected(peer.node);
            }
            // The results of forwarded publishes are only returned on the link on which they were sent.
            if partition.leader == Some(peer.node) {
                partition.restart_publishes(id);
            }
        }
    }

    /// Whether the partition is open here, and this node has no in-sync replica of it.
    pub(crate) fn is_proxy(&self, id: PartitionId) -> bool {
        self.table.get(id).is_some_and(|partition| partition.is_proxy)
    }

    /// Whether this node has no in-sync replica of the partition. Opens the partition if it is new here.
    pub fn open_is_proxy(&mut self, id: PartitionId, turn: &Turn) -> bool {
        self.open(id, turn, Time(0)).is_proxy
    }

    /// The last message of a partition that the topic logs have got. This opens the partition if needed.
    pub(crate) fn end_of_logs(&mut self, id: PartitionId, turn: &Turn) -> Position {
        let partition = self.open(id, turn, Time(0));
        Position { generation: partition.generation(), offset: partition.replication.polled() }
    }

    /// The last message of a partition that the topic logs have got. `None` if the partition is not open, or
    /// if this node has no in-sync replica of it.
    pub fn end_of_replica(&self, id: PartitionId) -> Option<Position> {
        let partition = self.table.get(id).filter(|partition| !partition.is_proxy)?;
        Some(Position { generation: partition.generation(), offset: partition.replication.polled() })
    }

    /// The position of the last committed message of each replica in memory that has had one.
    pub(crate) fn commits_in_memory(&self) -> BTreeMap<PartitionId, Position> {
        self.replicas()
            .filter(|(_, replica)| !replica.is_on_disk() && replica.applied() > Offset(0))
            .map(|(id, replica)| {
                (id, Position { generation: replica.generation(), offset: replica.applied() })
            })
            .collect()
    }

    /// Opens a topic log of this node's replica.
    pub(crate) fn open_log(&mut self, logs: &mut Logs, turn: &Turn, name: &TopicLogName) -> LogSlot {
        logs.open_home(name, turn.setup.id, self.end_of_logs(name.partition, turn))
    }

    /// No message of the partition after this position was ever delivered. Only a leader with a lease knows
    /// that. One that has paused for a seal does not, because the switch may have happened without it (G5).
    pub fn newest(&self, id: PartitionId, turn: &Turn) -> Option<Position> {
        let partition = self.table.get(id)?;
        if !turn.has_lease || !partition.replication.is_ready() || partition.replication.is_paused() {
            return None;
        }
        // This includes the tail. An earlier leader may have delivered some of it, and the last turn may have
        // ended before it could commit all of that here.
        Some(Position { generation: partition.generation(), offset: partition.replication.end() })
    }

    /// Where the log ends, including the tail, if this node has an in-sync replica.
    pub(crate) fn end_of_tail(&self, id: PartitionId) -> Option<Position> {
        let partition = self.table.get(id).filter(|partition| !partition.is_proxy)?;
        Some(Position { generation: partition.generation(), offset: partition.replication.end() })
    }

    /// As [`PartitionsState::newest`], without the trims after the last message. A reader that has got here
    /// lacks nothing.
    pub(crate) fn newest_message(&self, id: PartitionId, turn: &Turn) -> Option<Position> {
        self.newest(id, turn).map(|end| self.without_trims(id, end))
    }

    /// Moves a position back to the last message, if the last trims of its partition follow that.
    pub(crate) fn without_trims(&self, id: PartitionId, end: Position) -> Position {
        match self.table.get(id) {
            Some(partition) if partition.generation() == end.generation => {
                Position { offset: partition.last_trim_run.last_message(end.offset), ..end }
            }
            Some(_) | None => end,
        }
    }

    /// Whether subscriptions to a topic log have to wait, because its replica may not have applied all
    /// acknowledged messages yet (D20).
    pub(crate) fn awaits_restored_tail(&self, log: &TopicLog) -> bool {
        log.source == Source::Replica
            && self.table.get(log.partition).is_some_and(|partition| partition.restored_tail.is_some())
    }

    /// Ends the wait for the restored tail of a partition if it is over. Returns true if subscriptions can
    /// start now. The wait is over once the entries that the store had at the start are committed or
    /// discarded, or at a deadline. Returns false both while it lasts and if there was no wait.
    pub(crate) fn end_wait_for_tail(&mut self, id: PartitionId, now: Time) -> bool {
        let partition = self.partition_mut(id);
        let Some(tail) =
            partition.restored_tail.take_if(|tail| tail.is_wait_over(&partition.replication, now))
        else {
            return false;
        };
        debug!(
            partition = %id,
            ?tail,
            applied = partition.applied().0,
            "ending the wait for the restored tail"
        );
        true
    }

    /// Whether the partition may have a message for a node. `None` if it is not open here.
    pub(crate) fn concerns(&self, id: PartitionId, node: NodeId) -> Option<bool> {
        self.table
            .get(id)
            .map(|partition| partition.leader == Some(node) || partition.replication.concerns(node))
    }

    /// Lets this turn, or the next one, look at the partition for something to commit.
    pub fn queue_commit(&mut self, id: PartitionId) {
        self.queue_commit_and_borrow(id);
    }

    /// As [`PartitionsState::queue_commit`], and returns the partition.
    #[inline]
    fn queue_commit_and_borrow(&mut self, id: PartitionId) -> &mut Partition {
        let partition = self.table.get_mut(id).expect("the partition is open");
        if !partition.is_queued {
            partition.is_queued = true;
            self.commit_queue.push_back(id);
        }
        partition
    }

    /// Topic logs that will get a message with the commits of this turn. The caller prefetches and removes
    /// them.
    pub(crate) const fn expected(&mut self) -> &mut Vec<LogSlot> {
        &mut self.expected
    }

    pub fn has_displaced(&self) -> bool {
        !self.displaced.is_empty()
    }

    /// The next holder that has lost its reservation in a partition that this shard leads.
    pub(crate) fn poll_displaced(&mut self) -> Option<Displaced> {
        self.displaced.pop_front()
    }

    pub fn ids(&self) -> Vec<PartitionId> {
        self.table.iter().map(|(id, _)| id).collect()
    }

    /// The partitions that new routes concern: those with a partition state whose home is this shard, the
    /// open ones, and the `restored` ones.
    pub fn ids_to_update(&self, restored: &[PartitionId], turn: &Turn) -> BTreeSet<PartitionId> {
        let own = turn.routes().ids().filter(|id| id.home(turn.setup.shards) == turn.setup.id);
        own.chain(self.ids()).chain(restored.iter().copied()).collect()
    }

    pub fn replicas(&self) -> impl Iterator<Item = (PartitionId, &Replication)> {
        self.table.iter().map(|(id, partition)| (id, &partition.replication))
    }

    /// Producers and sequence numbers of the messages that were committed after an offset, with their
    /// offsets. This is for checks, and lacks the numbers that deduplication has evicted.
    pub fn committed_after(&self, id: PartitionId, after: Offset) -> Vec<(ProducerId, u64, Offset)> {
        let Some(partition) = self.table.get(id) else { return Vec::new() };
        // The clock only dates idempotency keys, and the result has no times.
        let clock = Clock { now: Time(0), wall_ms: 0 };
        let keys_max = usize::MAX;
        let numbers =
            self.dedup.numbers_between(partition.history(id), after, Offset(u64::MAX), keys_max, clock);
        numbers.into_iter().map(|stored| (stored.producer, stored.number, stored.offset)).collect()
    }

    /// Whether the topic logs of a partition have still to learn that it keeps its messages in a new
    /// generation.
    pub fn has_unpolled_relabel(&self, id: PartitionId) -> bool {
        self.table.get(id).is_some_and(|partition| partition.replication.has_unpolled_relabel())
    }

    /// The number of replicas that cannot catch up with the partitions that this shard leads.
    ///
    /// Counting them visits every partition, which would be the largest cost of a short turn. So while there
    /// are none, the result may be up to [`LOSING_COUNT_INTERVAL`] old. A replica falls behind only under
    /// load, which brings further turns.
    pub(crate) fn losing_replicas(&mut self, now: Time) -> usize {
        if now < self.next_losing_count {
            return 0;
        }
        let count = self.replicas().map(|(_, replication)| replication.losing_replicas()).sum();
        if count == 0 {
            self.next_losing_count = now + LOSING_COUNT_INTERVAL;
        }
        count
    }

    /// The size of the publishes without a result, including those that wait in the publish queue or are
    /// rerouted.
    pub const fn publish_bytes(&self) -> usize {
        self.publish_bytes + self.publish_queue.bytes() + self.rerouting.bytes()
    }

    /// The size of the snapshot chunks that were read and are not sent yet.
    pub const fn read_chunk_bytes(&self) -> usize {
        self.storage.chunks.bytes()
    }

    /// The size of the chunks that were sent to other nodes, and are not synced there yet. Only the buffers
    /// of a link still hold any. It includes those that the children of a parent have not confirmed.
    pub fn sent_chunk_bytes(&self) -> usize {
        let to_nodes: usize = self.replicas().map(|(_, replication)| replication.snapshot_bytes()).sum();
        to_nodes + self.splits.parents.in_flight_bytes()
    }

    /// The size of the messages from other nodes that wait for the disk or for their commit. One that waits
    /// for both counts twice.
    pub fn unsynced_bytes(&self) -> usize {
        let followers = self.replicas().filter(|(_, replication)| replication.leader_epoch().is_none());
        self.storage.received_bytes()
            + followers.map(|(_, replication)| replication.tail_bytes()).sum::<usize>()
    }

    pub fn dedup_bytes(&self) -> usize {
        self.dedup.producer_bytes() + self.dedup.keys.bytes() + self.dedup.keys.copied_bytes()
    }

    pub fn refresh_stats(&mut self, turn: &mut Turn) {
        // Keys are otherwise only evicted by publishes, so their budget would look full long after the last
        // one.
        self.dedup.keys.evict(turn.now);
        self.splits.parents.refresh_stats(&self.table, &mut turn.stats);
        turn.stats.refresh([
            (Stat::ReplicasFallingBehind, self.losing_replicas(turn.now) as u64),
            (Stat::DedupBytes, self.dedup.producer_bytes() as u64),
            (Stat::ProducersPercent, percent(self.dedup.producer_bytes(), turn.config.dedup_bytes_max)),
            (Stat::KeysPercent, percent(self.dedup.keys.bytes(), turn.config.dedup_bytes_max)),
        ]);
    }

    /// Whether requests wait for a partition state, or for a leader. Results that another shard still has to
    /// send, and unanswered requests to the store, count too. Tests use this to tell such waits from work
    /// that is stuck.
    pub fn awaits_peers(&self, logs: &Logs) -> bool {
        let waits = |(id, partition): (PartitionId, &Partition)| {
            // Generations begin at 1, and a partition without a partition state matters only if a topic log
            // waits for it.
            let has_no_record =
                partition.generation() == Generation(0) && logs.stored_logs(id).next().is_some();
            let awaits_tail = partition.restored_tail.is_some() && partition.timer.is_some();
            has_no_record || awaits_tail || partition.has_publishes()
        };
        self.table.iter().any(waits)
            || self.requests.awaits_late_results()
            || self.rerouting.awaits_shards()
            || self.storage.is_busy()
    }

    /// When a partition, the publish queue, the store or a snapshot needs the next turn, even without any
    /// input.
    pub fn wake(&self, now: Time) -> Wake {
        Wake::earliest([
            self.publish_queue.wake(now),
            self.rerouting.wake(),
            Wake::at(self.timers.first().map(|(at, _)| *at)),
            Wake::at(self.storage.next_tick()),
            Wake::at(self.repairs.next_tick()),
            Wake::at(self.requests.next_check()),
            self.catch_up.wake(),
            self.splits.wake(),
        ])
    }

    pub fn release_memory(&mut self) {
        self.requests.release_memory();
    }

    pub fn invariants(&self) {
        self.publish_queue.invariants();
        self.rerouting.invariants();
        let bytes = self.table.iter().map(|(_, partition)| partition.publish_bytes()).sum::<usize>();
        assert_eq!(self.publish_bytes, bytes, "the bytes of publishes are miscounted");
        for (id, partition) in self.table.iter() {
            assert_eq!(partition.is_queued, self.commit_queue.contains(&id), "{id:?}");
            if let Some(at) = partition.timer {
                assert!(self.timers.contains(&(at, id)), "{id:?} has lost its timer");
            }
        }
    }
}
