//! [`Parents`]: reads the committed state of each parent on this home shard in chunks, sends their pieces to
//! the children, and follows how far those have come.
//!
//! A copy never ends by itself. Once it has caught up, it follows the commits of its parent in small chunks
//! until the plan is switched to or dropped.

use super::divide::{Divided, NotEmpty, divide};
use crate::commands::pieces::{Common, CopyCommand, Piece, Pieces};
use crate::log::removals::Removed;
use crate::partition::Partitions;
use crate::partition::dedup::{History, number_ages};
use crate::partition::snapshot::pause_after;
use crate::partition::state::Partition;
use crate::partition::table::PartitionTable;
use crate::stats::{Stat, Stats};
use crate::turn::wake::Wake;
use crate::turn::work;
use multibeam_model::class::{Destination, DropReason, PartitionId, PlanId};
use multibeam_model::replica_message::SnapshotChunk;
use multibeam_model::{ShardId, Time};
use multibeam_replication::CopyPace;
use multibeam_wire::{Generation, Offset, Position};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tracing::debug;

/// No further chunk is built while those that the children have not confirmed have this size. It is several
/// times the tail of a leader, so that each sync of the children can store more than one of the parent adds.
const IN_FLIGHT_BYTES_MAX: usize = 4 << 20;

/// What each piece counts for beside its content, which limits the number of empty ones in flight.
const PIECE_BYTES: usize = 512;

/// The time between two chunks of a copy that has caught up. Each chunk has a fixed cost for every child, and
/// on disk it needs a sync.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(50);

/// Children follow the evictions of their parent after this many copied bytes for each of its topics, and at
/// least after the second amount. That takes a visit to all topics, whose cost so stays in proportion.
const UNFOLLOWED_BYTES_PER_TOPIC: usize = 128;
const UNFOLLOWED_BYTES_MIN: usize = 64 << 10;

/// The copies of all parents on this shard.
#[derive(Debug, Default)]
pub(in crate::partition) struct Parents {
    copies: BTreeMap<PartitionId, ParentCopy>,
    /// Parents whose replica or children may have changed since they were last reviewed.
    changed: BTreeSet<PartitionId>,
    /// The copies that have a chunk to build, by [`ParentCopy::next_at`], which serves them round-robin.
    limited: BTreeSet<(Time, PartitionId)>,
    /// The same for those that wait neither for that time nor for the rate limit.
    urgent: BTreeSet<(Time, PartitionId)>,
    /// The rate limit allows the next chunk at this time.
    next_at: Time,
    /// The chunks that some children have still to confirm, by their serial numbers.
    in_flight: BTreeMap<u64, InFlight>,
    in_flight_bytes: usize,
    /// It is kept between plans, so that a late confirmation never matches a chunk of a later one.
    next_serial: u64,
    /// The size of the messages and values that were given to children in this plan.
    copied_bytes: u64,
}

/// The copy of one parent.
#[derive(Debug)]
struct ParentCopy {
    source: Source,
    /// Sorted. There are none if the parent only has to show that some topics are empty.
    children: Vec<PartitionId>,
    /// Chunks with lower serial numbers belong to an earlier source.
    first_serial: u64,
    /// The end of the last chunk. It is `None` until the children have been told to begin.
    sent: Option<Offset>,
    /// All children are complete up to here.
    copied: Option<Offset>,
    /// Whether the last chunk had all that could be read.
    has_caught_up: bool,
    /// The earliest time for the next chunk.
    next_at: Time,
    /// The size of the chunks since the children have last followed the evictions of the parent, and the
    /// count of this shard's evictions at that time.
    unfollowed_bytes: usize,
    followed_evictions: u64,
}

/// Identifies the log of a parent. Any other log may have other messages at the same offsets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Source {
    generation: Generation,
    history: History,
}

impl Source {
    /// The log of a parent, if this node may copy it now.
    fn of(table: &PartitionTable, id: PartitionId) -> Option<Self> {
        let partition = table.get(id).filter(|partition| partition.replication.may_copy())?;
        Some(Self { generation: partition.generation(), history: partition.history(id) })
    }
}

#[derive(Debug)]
struct InFlight {
    parent: PartitionId,
    to: Offset,
    bytes: usize,
    /// The number of shards that have still to confirm it.
    unconfirmed: usize,
}

impl Parents {
    /// Lets the end of this turn look at a parent.
    pub(in crate::partition) fn note_change(&mut self, parent: PartitionId) {
        self.changed.insert(parent);
    }

    /// Forgets all copies. The parents of the next plan may have been noted already.
    pub(super) fn end_plan(&mut self) {
        let changed = std::mem::take(&mut self.changed);
        *self = Self { changed, next_serial: self.next_serial, ..Self::default() };
    }

    /// Counts the confirmation of one shard. Each shard confirms the chunks of a parent in their order.
    pub(super) fn handle_stored(&mut self, serial: u64) {
        // The plan of that chunk may have ended.
        let Some(chunk) = self.in_flight.get_mut(&serial) else { return };
        chunk.unconfirmed -= 1;
        self.complete_if_confirmed(serial);
    }

    fn complete_if_confirmed(&mut self, serial: u64) {
        if self.in_flight[&serial].unconfirmed > 0 {
            return;
        }
        let chunk = self.in_flight.remove(&serial).expect("the chunk is in flight");
        self.in_flight_bytes -= chunk.bytes;
        if let Some(copy) = self.copies.get_mut(&chunk.parent).filter(|copy| serial >= copy.first_serial) {
            copy.copied = Some(chunk.to);
            self.changed.insert(chunk.parent);
        }
    }

    fn dequeue(&mut self, parent: PartitionId) {
        if let Some(copy) = self.copies.get(&parent) {
            self.limited.remove(&(copy.next_at, parent));
            self.urgent.remove(&(copy.next_at, parent));
        }
    }

    /// When the next chunk may be built, unless there is an urgent one.
    fn next_limited(&self) -> Option<Time> {
        self.limited.first().map(|(at, _)| self.next_at.max(*at))
    }

    /// Takes the parent whose turn it is, if one may build a chunk now.
    fn pop_due(&mut self, now: Time) -> Option<PartitionId> {
        if self.in_flight_bytes >= IN_FLIGHT_BYTES_MAX {
            return None;
        }
        // A copy that keeps to the rate limit comes first, or an urgent one would starve it.
        let is_limited_due = self.next_limited().is_some_and(|at| at <= now);
        let queue = if is_limited_due { &mut self.limited } else { &mut self.urgent };
        queue.pop_first().map(|(_, parent)| parent)
    }

    /// Whether the next chunk of a parent begins after this offset.
    pub(in crate::partition) fn needs_chunk_after(&self, parent: PartitionId, from: Offset) -> bool {
        self.copies.get(&parent).is_some_and(|copy| copy.sent == Some(from))
    }

    /// The size of the chunks that children have still to apply or to sync.
    pub(in crate::partition) const fn in_flight_bytes(&self) -> usize {
        self.in_flight_bytes
    }

    pub(in crate::partition) fn refresh_stats(&self, table: &PartitionTable, stats: &mut Stats) {
        let mut copied = 0;
        let mut left = 0;
        for (id, copy) in &self.copies {
            if let Some(partition) = table.get(*id).filter(|partition| !partition.is_proxy) {
                let to = copy.copied.unwrap_or_default().0;
                copied += to;
                left += partition.applied().0.saturating_sub(to);
            }
        }
        stats.refresh([
            (Stat::SplitOffsetsCopied, copied),
            (Stat::SplitOffsetsLeft, left),
            (Stat::SplitBytesCopied, self.copied_bytes),
        ]);
    }

    pub(super) fn wake(&self) -> Wake {
        let review = Wake::now_if(!self.changed.is_empty() && !self.copies.is_empty());
        // At the limit, only a confirmation lets the copies go on, and that wakes the shard.
        if self.in_flight_bytes >= IN_FLIGHT_BYTES_MAX {
            return review;
        }
        Wake::earliest([review, Wake::now_if(!self.urgent.is_empty()), Wake::at(self.next_limited())])
    }
}

impl Partitions<'_> {
    /// Passes the progress of the changed parents to their replicas, and queues those that have more to copy.
    pub(super) fn review_parents(&mut self, now: Time) {
        for id in std::mem::take(&mut self.state.splits.parents.changed) {
            self.turn.work += work::MATCH;
            self.state.splits.parents.dequeue(id);
            // A replica that has left the in-sync set keeps its children, and goes on if it returns.
            if let Some(source) = Source::of(&self.state.table, id) {
                self.begin_copy_if_new(id, source, now);
                self.review_parent(id, now);
            }
        }
    }

    /// Begins the copy of a parent, unless it has one of this source.
    fn begin_copy_if_new(&mut self, id: PartitionId, source: Source, now: Time) {
        let parents = &mut self.state.splits.parents;
        if parents.copies.get(&id).is_some_and(|copy| copy.source == source) {
            return;
        }
        let plan = self.turn.config.classes.plan().expect("only a plan has parents");
        let mut children: Vec<PartitionId> = plan.children_of(id).collect();
        children.sort_unstable();
        debug!(
            partition = %id,
            generation = source.generation.0,
            children = children.len(),
            "beginning to copy a parent"
        );
        let copy = ParentCopy {
            source,
            children,
            first_serial: parents.next_serial,
            sent: None,
            copied: None,
            has_caught_up: false,
            next_at: now,
            unfollowed_bytes: 0,
            followed_evictions: self.logs.budget_evictions(),
        };
        parents.copies.insert(id, copy);
    }

    fn review_parent(&mut self, id: PartitionId, now: Time) {
        let state = &mut *self.state;
        let parents = &mut state.splits.parents;
        let copy = &parents.copies[&id];
        let replication = &mut state.table.get_mut(id).expect("the parent is open").replication;
        let has_event = replication.copied() != copy.copied;
        if has_event {
            replication.set_copied(copy.copied, now);
        }
        if copy.sent.is_none_or(|sent| sent < replication.applied()) {
            let is_urgent = match replication.copy_pace() {
                CopyPace::Limited => copy.sent.is_none(),
                CopyPace::Unlimited => !copy.has_caught_up,
                CopyPace::Awaited => true,
            };
            let queue = if is_urgent { &mut parents.urgent } else { &mut parents.limited };
            queue.insert((copy.next_at, id));
        }
        // The next turn sends the report to the leader, or lets this leader act on it.
        if has_event {
            state.queue_commit(id);
            state.splits.needs_turn = true;
        }
    }

    /// Builds and divides the chunks that are due, for as long as one connection may work in a turn.
    pub(super) fn divide_chunks(&mut self, plan: PlanId, now: Time) {
        let work_max = self.turn.end_of_share();
        while let Some(id) = self.state.splits.parents.pop_due(now) {
            if let Err(NotEmpty(set)) = self.divide_next(plan, id, now) {
                return self.state.splits.fail(DropReason::NotEmpty(set), now);
            }
            if self.turn.work >= work_max || self.turn.is_work_done() {
                break;
            }
        }
    }

    /// Sends the next chunk of a parent to its children. If it has to wait, the commit or the reply of the
    /// store that ends the wait notes the parent as changed.
    fn divide_next(&mut self, plan: PlanId, id: PartitionId, now: Time) -> Result<(), NotEmpty> {
        let copy = &self.state.splits.parents.copies[&id];
        // The replica may have changed in a turn whose commits did not get as far as this partition.
        if Source::of(&self.state.table, id) != Some(copy.source) {
            return Ok(());
        }
        let generation = copy.source.generation;
        let Some(from) = copy.sent else {
            let pieces = vec![Piece::default(); copy.children.len()];
            self.send_pieces(plan, id, Common::first(generation), pieces, 0);
            return Ok(());
        };
        let work_before = self.turn.work;
        let Some(mut chunk) = self.read_own_chunk(id, Position { generation, offset: from }) else {
            return Ok(());
        };
        let unnamed_to = self.name_evictions(id, &mut chunk);
        let chunk_bytes = chunk.bytes();
        let Divided { pieces, common_numbers } = self.divide_by_plan(id, &mut chunk)?;
        let mut common = Common { numbers: common_numbers, unnamed_to, ..self.common_part(id, chunk) };
        let bytes = chunk_bytes + self.add_evictions(id, &mut common, chunk_bytes);
        let has_caught_up = common.to >= readable_end(self.state.partition(id));
        self.send_pieces(plan, id, common, pieces, bytes);

        let parents = &mut self.state.splits.parents;
        parents.next_at = now + pause_after(bytes, self.turn.work - work_before);
        let copy = parents.copies.get_mut(&id).expect("the parent is being copied");
        copy.has_caught_up = has_caught_up;
        copy.next_at = if has_caught_up { now + FOLLOW_INTERVAL } else { now };
        Ok(())
    }

    /// The chunk of this node's replica after a position. `None` while the store has still to read it.
    fn read_own_chunk(&mut self, id: PartitionId, after: Position) -> Option<SnapshotChunk> {
        let replication = &self.state.partition(id).replication;
        let end = replication.applied();
        let is_awaited = replication.copy_pace() == CopyPace::Awaited;
        let is_on_disk = replication.is_on_disk();
        let mut from_disk = None;
        if is_on_disk {
            from_disk = Some(self.state.storage.take_chunk(id, after, end, is_awaited)?);
        }
        // The children get a list of their own, see `add_evictions`.
        let continued_max = 0;
        let chunk = self.build_chunk(id, after.offset, from_disk, continued_max);
        // The disk reads the next chunk while the children store this one.
        let has_more = chunk.to < readable_end(self.state.partition(id));
        if is_on_disk && has_more && self.state.storage.may_read_ahead() {
            self.state.storage.read_chunk(id, Position { offset: chunk.to, ..after }, end);
        }
        Some(chunk)
    }

    /// Lists as emptied the topics of children on disk that the parent has evicted during the copy. Returns
    /// [`Common::unnamed_to`].
    fn name_evictions(&mut self, id: PartitionId, chunk: &mut SnapshotChunk) -> Offset {
        let classes = &self.turn.config.classes;
        let plan = classes.plan().expect("only a plan has parents");
        let partition = self.state.partition(id);
        let children = &self.state.splits.parents.copies[&id].children;
        if partition.replication.is_on_disk() || !children.iter().any(|child| classes.is_on_disk(child.class))
        {
            let unnamed_to = chunk.evicted_to;
            chunk.merge_inherited();
            return unnamed_to;
        }
        let to = Position { generation: partition.generation(), offset: chunk.to };
        let Removed { named, unnamed_to } = self.logs.removals.advance(id, chunk.from, to);
        self.turn.work += work::MATCH * named.len() as u64;
        // A child in memory learns of them from `add_evictions`.
        let goes_to_disk = |topic: &str| match plan.destination(topic) {
            Destination::Child(child) => classes.is_on_disk(child.class),
            Destination::Stays | Destination::Discarded | Destination::MustBeEmpty(_) => false,
        };
        let named = named.into_iter().filter(|(_, topic)| goes_to_disk(topic));
        chunk.emptied.extend(named.map(|(head, topic)| (topic.into(), head)));
        unnamed_to.max(partition.applied_snapshot.uncertain_to.min(chunk.to))
    }

    fn divide_by_plan(&mut self, id: PartitionId, chunk: &mut SnapshotChunk) -> Result<Divided, NotEmpty> {
        let topics = chunk.retained.len() + chunk.values.len() + chunk.starts.len() + chunk.emptied.len();
        self.turn.work += work::MATCH * (topics + chunk.numbers.len()) as u64;
        let plan = self.turn.config.classes.plan().expect("only a plan has parents");
        let classes = &self.turn.config.classes;
        divide(chunk, &self.state.splits.parents.copies[&id].children, |topic| {
            match plan.destination(topic) {
                // This is a remnant of an earlier switch. The present partition of the topic has to judge it.
                Destination::MustBeEmpty(_) if classes.partition_of(topic) != id => Destination::Stays,
                destination @ (Destination::Stays
                | Destination::Child(_)
                | Destination::Discarded
                | Destination::MustBeEmpty(_)) => destination,
            }
        })
    }

    /// What is left of a chunk after its division, with what else the children inherit from their parent.
    fn common_part(&self, id: PartitionId, chunk: SnapshotChunk) -> Common {
        let SnapshotChunk { from, to, evicted_to, is_incomplete, time_ms, trims, .. } = chunk;
        let partition = self.state.partition(id);
        let applied = partition.applied();
        let to_offset = |last: &mut u64, distance: u64| {
            *last += distance;
            Some(Offset(*last))
        };
        Common {
            generation: partition.generation(),
            from,
            to,
            is_at_end: to == applied,
            evicted_to,
            unnamed_to: evicted_to,
            uncertain_to: partition.applied_snapshot.uncertain_to.min(to),
            is_incomplete,
            intact_heads: None,
            shortened: Vec::new(),
            kept_values: chunk.kept_values.map(|kept| kept.into_iter().scan(0, to_offset).collect()),
            numbers: Vec::new(),
            number_ages: number_ages(&partition.times, applied, self.turn.wall_ms(self.turn.now)),
            forgotten: self.state.dedup.forgotten_after(partition.history(id), from),
            time_ms,
            times: if to == applied { partition.times.entries().to_vec() } else { Vec::new() },
            trims,
        }
    }

    /// Tells children in memory what their parent has evicted of the earlier chunks, if they could otherwise
    /// miss a loss, or if their loan has grown for long enough. Returns the size of what it has added.
    fn add_evictions(&mut self, id: PartitionId, common: &mut Common, chunk_bytes: usize) -> usize {
        let replication = &self.state.partition(id).replication;
        if replication.is_on_disk() {
            return 0;
        }
        let is_awaited = replication.copy_pace() == CopyPace::Awaited;
        let topics = self.logs.count_of_partition(id);
        let evictions = self.logs.budget_evictions();
        let copy = self.state.splits.parents.copies.get_mut(&id).expect("the parent is being copied");
        if copy.children.iter().all(|child| self.turn.config.classes.is_on_disk(child.class)) {
            return 0;
        }
        copy.unfollowed_bytes += chunk_bytes;
        // The visit to all topics must not lengthen the pause for a seal.
        let is_due = !is_awaited
            && copy.followed_evictions != evictions
            && copy.unfollowed_bytes >= (UNFOLLOWED_BYTES_PER_TOPIC * topics).max(UNFOLLOWED_BYTES_MIN);
        if !is_due && common.evicted_to <= common.from {
            return 0;
        }
        self.turn.work += work::MATCH * topics as u64;
        let heads = self.logs.heads_up_to(id, common.from);
        common.intact_heads = Some(heads.iter().map(|(head, _)| *head).collect());
        let heads_bytes = size_of::<Offset>() * heads.len();
        if is_due {
            copy.unfollowed_bytes = 0;
            copy.followed_evictions = evictions;
            common.shortened = heads.into_iter().filter(|(_, to)| *to > Offset(0)).collect();
        }
        heads_bytes + size_of_val(common.shortened.as_slice())
    }

    /// Sends each home shard the pieces for its children. `bytes` is the size of the chunk.
    fn send_pieces(
        &mut self,
        plan: PlanId,
        id: PartitionId,
        common: Common,
        pieces: Vec<Piece>,
        bytes: usize,
    ) {
        self.turn.work += work::FRAME * (1 + pieces.len() as u64);
        let bytes = bytes + PIECE_BYTES * pieces.len();
        let parents = &mut self.state.splits.parents;
        let copy = parents.copies.get_mut(&id).expect("the parent is being copied");
        copy.sent = Some(common.to);
        let mut by_shard: BTreeMap<ShardId, Vec<(PartitionId, Piece)>> = BTreeMap::new();
        for (child, piece) in copy.children.iter().zip(pieces) {
            parents.copied_bytes += entry_bytes(&piece) as u64;
            by_shard.entry(child.home(self.turn.setup.shards)).or_default().push((*child, piece));
        }
        let serial = parents.next_serial;
        parents.next_serial += 1;
        let chunk = InFlight { parent: id, to: common.to, bytes, unconfirmed: by_shard.len() };
        parents.in_flight.insert(serial, chunk);
        parents.in_flight_bytes += bytes;
        // A parent without children has no shard to wait for.
        parents.complete_if_confirmed(serial);
        // The next review queues the parent for its next chunk.
        parents.changed.insert(id);

        let common = Arc::new(common);
        for (shard, children) in by_shard {
            let pieces = Pieces { plan, parent: id, serial, common: Arc::clone(&common), children };
            self.state.splits.send(shard, CopyCommand::Pieces(Box::new(pieces)));
        }
    }
}

/// The offset up to which a chunk could go now. Under load, the store can never read the newest commits.
fn readable_end(partition: &Partition) -> Offset {
    let replication = &partition.replication;
    if replication.is_on_disk() { replication.readable().offset } else { replication.applied() }
}

/// The size of the messages and last values of a piece.
fn entry_bytes(piece: &Piece) -> usize {
    let messages = piece.retained.iter().map(|message| &message.entry);
    messages.chain(piece.values.iter().map(|(_, value)| value)).map(|entry| entry.bytes()).sum()
}
