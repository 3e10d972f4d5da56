//! [`PublishQueue`]: serves users round-robin in the partitions of a home shard, and so at the disk and on
//! the links to other replicas.
//!
//! A partition is ordered, so a publish waits for everything that has entered it before. The publish queue
//! therefore admits only a limited amount, one quantum, of a user's expensive messages at a time, in all
//! partitions together. The rest waits here, in order, and other users overtake it (P11). A message is
//! expensive if it goes to the disk, is large, or is one of the copies for several keys. A cheap message only
//! waits here to stay in order with earlier ones of its user in the same partition.
//!
//! Results usually make room for the next messages. If there are none for some time, the user gets a new
//! quantum anyway, so that a partition without a leader or a disk with slow syncs does not stop it. That time
//! grows with the bytes that it has in progress, so that they do not pile up at a disk or link with little
//! bandwidth.
//!
//! The window of the user on the publisher's shard bounds the expensive messages that wait here, see
//! `UserWindows`.

use super::state::Publish;
use crate::turn::wake::Wake;
use multibeam_model::Time;
use multibeam_model::budget::Shares;
use multibeam_model::class::{PartitionId, Storage};
use multibeam_model::entry::Entry;
use multibeam_model::identity::UserId;
use multibeam_model::mutations::{self, Mutation};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// This fills the tail of one partition, and a disk writes it in a few milliseconds.
const QUANTUM_BYTES: usize = 1 << 20;

/// A quantum is renewed when its user has waited this long for each quantum that it has in progress.
const QUANTUM_TIME: Duration = Duration::from_millis(100);

/// A user has a queue for each kind of storage, so that a slow disk does not delay its messages in memory.
pub(super) type QueueId = (UserId, Storage);

/// The quantum that an expensive publish has used.
#[derive(Clone, Copy, Debug)]
pub(super) struct Charge {
    storage: Storage,
    quantum: u32,
}

/// A publish on its way into a partition.
#[derive(Debug)]
pub(super) struct Entering {
    pub(super) partition: PartitionId,
    pub(super) publish: Publish,
    pub(super) is_expensive: bool,
}

#[derive(Debug, Default)]
pub(super) struct PublishQueue {
    /// A queue exists while it has publishes that wait or are in progress.
    queues: BTreeMap<QueueId, Queue>,
    /// The queues with waiting publishes, by the time at which the first one leaves.
    due: BTreeSet<(Time, QueueId)>,
    /// The size of the waiting publishes, and of the cheap ones among them.
    bytes: usize,
    cheap_bytes: usize,
}

#[derive(Debug, Default)]
struct Queue {
    waiting: VecDeque<Entering>,
    /// The number of waiting publishes for each partition.
    partitions: Shares<PartitionId>,
    /// The number of the present quantum, and the size of its publishes that have no result yet.
    quantum: u32,
    used_bytes: usize,
    /// The same size for all quanta together.
    in_progress_bytes: usize,
    /// When the last expensive publish was admitted.
    admitted_at: Time,
    /// The time under which the queue is listed in [`PublishQueue::due`].
    due_at: Option<Time>,
    /// See [`PublishQueue::flush`].
    is_flushed: bool,
}

impl Queue {
    /// Whether a new publish of its user has to wait here.
    fn delays(&self, entering: &Entering) -> bool {
        if entering.is_expensive {
            let is_used_up =
                self.used_bytes >= QUANTUM_BYTES && !mutations::on(Mutation::PublishQueueUnlimited);
            is_used_up || !self.waiting.is_empty()
        } else {
            // It must not overtake an earlier publish of its user to the same partition.
            self.partitions.of(entering.partition) > 0
        }
    }

    /// From when on a further expensive publish may enter. That time has passed unless the quantum is used
    /// up.
    fn open_at(&self) -> Time {
        let quanta = if self.used_bytes < QUANTUM_BYTES { 0 } else { self.in_progress_bytes / QUANTUM_BYTES };
        self.admitted_at + QUANTUM_TIME * quanta as u32
    }
}

impl PublishQueue {
    /// Whether no publish waits here.
    pub(super) fn is_empty(&self) -> bool {
        self.due.is_empty()
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// The size of the cheap publishes that wait after expensive ones of their users. The caller has to limit
    /// it.
    pub(super) const fn cheap_bytes(&self) -> usize {
        self.cheap_bytes
    }

    pub(super) fn wake(&self, now: Time) -> Wake {
        let due_at = self.due.first().map(|(at, _)| *at);
        Wake::now_if(due_at.is_some_and(|at| at <= now)).min(Wake::at(due_at))
    }

    /// Returns the publish if it may enter its partition at once. Otherwise [`PublishQueue::poll`] returns it
    /// later. An expensive publish that enters is charged to its user's quantum, until
    /// [`PublishQueue::release`] is called for it.
    pub(super) fn admit(&mut self, id: QueueId, mut entering: Entering, now: Time) -> Option<Entering> {
        let Some(queue) = self.queues.get_mut(&id).filter(|queue| queue.delays(&entering)) else {
            self.charge(id, &mut entering, now);
            return Some(entering);
        };
        let bytes = entering.publish.entry.bytes();
        self.bytes += bytes;
        self.cheap_bytes += if entering.is_expensive { 0 } else { bytes };
        queue.partitions.adjust(entering.partition, 0, 1);
        queue.waiting.push_back(entering);
        self.schedule(id);
        None
    }

    /// The next publish whose turn has come, or that has waited for too long and has to be refused. The
    /// caller has to tell the two apart by `Publish::is_overdue`.
    pub(super) fn poll(&mut self, now: Time) -> Option<Entering> {
        let (_, id) = *self.due.first().filter(|(at, _)| *at <= now)?;
        let queue = self.queues.get_mut(&id).expect("a queue with a timer exists");
        let mut entering = queue.waiting.pop_front().expect("a queue with a timer has publishes");
        self.uncount(id, &entering);
        // The caller refuses an overdue publish, so it uses nothing of the quantum.
        if !entering.publish.is_overdue(now) {
            self.charge(id, &mut entering, now);
        }
        self.schedule(id);
        Some(entering)
    }

    /// Removes the waiting publishes for some partitions. Those of one user and partition stay in order.
    pub(super) fn remove(&mut self, is_removed: impl Fn(PartitionId) -> bool) -> Vec<Entering> {
        let mut all_removed = Vec::new();
        let ids: Vec<QueueId> = self.due.iter().map(|(_, id)| *id).collect();
        for id in ids {
            let queue = self.queues.get_mut(&id).expect("a queue with a timer exists");
            let (removed, kept): (VecDeque<_>, VecDeque<_>) =
                queue.waiting.drain(..).partition(|entering| is_removed(entering.partition));
            queue.waiting = kept;
            removed.iter().for_each(|entering| self.uncount(id, entering));
            all_removed.extend(removed);
            self.schedule(id);
        }
        all_removed
    }

    /// Lets all publishes of a queue leave with the next calls of [`PublishQueue::poll`].
    pub(super) fn flush(&mut self, id: QueueId) {
        self.queues.entry(id).and_modify(|queue| queue.is_flushed = true);
        self.schedule(id);
    }

    /// Frees the part of a quantum that a publish has used, now that it has its result.
    pub(super) fn release(&mut self, Charge { storage, quantum }: Charge, entry: &Entry) {
        let id = (entry.properties.user, storage);
        let queue = self.queues.get_mut(&id).expect("a queue outlives its charges");
        queue.in_progress_bytes -= entry.bytes();
        // A publish of an earlier quantum frees nothing of the present one, which began empty.
        if queue.quantum == quantum {
            queue.used_bytes -= entry.bytes();
        }
        self.schedule(id);
    }

    pub(super) fn invariants(&self) {
        let waiting = self.queues.values().flat_map(|queue| &queue.waiting);
        assert_eq!(waiting.map(|entering| entering.publish.entry.bytes()).sum::<usize>(), self.bytes);
        for (id, queue) in &self.queues {
            let is_scheduled = queue.due_at.is_some_and(|at| self.due.contains(&(at, *id)));
            assert_eq!(is_scheduled, !queue.waiting.is_empty(), "a user in the publish queue has no timer");
            assert!(is_scheduled || queue.in_progress_bytes > 0, "the publish queue keeps an unused queue");
        }
    }

    /// Stops counting a publish that was taken from the waiting ones of a queue.
    fn uncount(&mut self, id: QueueId, entering: &Entering) {
        let queue = self.queues.get_mut(&id).expect("the queue exists");
        queue.partitions.adjust(entering.partition, 1, 0);
        queue.is_flushed &= !queue.waiting.is_empty();
        let bytes = entering.publish.entry.bytes();
        self.bytes -= bytes;
        self.cheap_bytes -= if entering.is_expensive { 0 } else { bytes };
    }

    /// Charges an expensive publish to the quantum of its user. If that is used up, the next one begins.
    fn charge(&mut self, id: QueueId, entering: &mut Entering, now: Time) {
        if !entering.is_expensive {
            return;
        }
        let queue = self.queues.entry(id).or_default();
        if queue.used_bytes >= QUANTUM_BYTES {
            queue.quantum = queue.quantum.wrapping_add(1);
            queue.used_bytes = 0;
        }
        queue.used_bytes += entering.publish.entry.bytes();
        queue.in_progress_bytes += entering.publish.entry.bytes();
        queue.admitted_at = now;
        let (_, storage) = id;
        entering.publish.charge = Some(Charge { storage, quantum: queue.quantum });
    }

    /// Sets the timer of a queue that has changed, or removes the queue if it is not needed any more.
    fn schedule(&mut self, id: QueueId) {
        let queue = self.queues.get_mut(&id).expect("the queue exists");
        let due_at = queue.waiting.front().map(|first| {
            // `admitted_at` has passed, so a cheap or flushed publish is due at once.
            let open_at =
                if first.is_expensive && !queue.is_flushed { queue.open_at() } else { queue.admitted_at };
            // It has to leave when it is overdue at the latest, so that it gets its refusal.
            open_at.min(first.publish.overdue_at)
        });
        if due_at != queue.due_at {
            if let Some(before) = std::mem::replace(&mut queue.due_at, due_at) {
                self.due.remove(&(before, id));
            }
            self.due.extend(due_at.map(|at| (at, id)));
        }
        if due_at.is_none() && queue.in_progress_bytes == 0 {
            self.queues.remove(&id);
        }
    }
}
