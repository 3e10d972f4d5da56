//! Ring quotas: how many commands this shard may still send to each other thread in this iteration.
//!
//! Before a command is built, a slot in the ring is reserved here, and for a request also a reply slot. If
//! none is free, the work waits at its source: a socket is not read, or a cursor does not advance. Client
//! requests and appends to readers compete for the same ring. While a request waits, appends leave the last
//! slot to it, so that neither starves. The requests of subscriptions are sent first in a turn, and leave
//! half of the free slots to the clients that wait.

use multibeam_model::ShardId;

/// Quotas for all other threads.
#[derive(Debug)]
pub struct RingQuotas {
    /// Indexed by the id of the receiving thread.
    by_thread: Vec<Quota>,
    /// The number of reply slots, which limits the unanswered requests to each thread.
    replies_max: usize,
}

#[derive(Clone, Copy, Debug, Default)]
struct Quota {
    /// Free slots in the ring.
    free_slots: usize,
    /// Requests that have not been answered yet.
    pending_replies: usize,
    /// Requests that have been answered.
    replies: u64,
    /// Whether work waits for a free slot in the ring. Waiting for a reply slot needs no flag, as each reply
    /// resumes such work.
    is_slot_wanted: bool,
    /// Whether the waiting work includes a request.
    request_waits: bool,
    /// Slots that the requests of subscriptions leave to clients in this turn.
    kept_for_clients: usize,
    /// Whether clients get the slot that remains when an odd number is divided. This alternates, because it
    /// may be the only free one.
    clients_get_odd_slot: bool,
}

impl RingQuotas {
    pub(crate) fn new(threads: usize, replies_max: usize) -> Self {
        assert!(replies_max > 0, "each pair of threads needs at least one reply slot");
        Self { by_thread: vec![Quota::default(); threads], replies_max }
    }

    /// Sets the number of free slots in the ring to `to`. Returns true if work has waited for a slot and
    /// there is one now. The caller then has to retry that work, because the wait is forgotten.
    pub fn set(&mut self, to: ShardId, free_slots: usize) -> bool {
        let quota = &mut self.by_thread[usize::from(to.0)];
        quota.free_slots = free_slots;
        quota.kept_for_clients = 0;
        let is_retry_due = quota.is_slot_wanted && free_slots > 0;
        if is_retry_due {
            quota.is_slot_wanted = false;
        }
        is_retry_due
    }

    /// Keeps half of the free slots for clients, until the next call of [`RingQuotas::set`].
    pub fn keep_for_clients(&mut self, to: ShardId) {
        let usable = self.requests(to);
        let quota = &mut self.by_thread[usize::from(to.0)];
        // A turn in which clients can send nothing must not use up their chance of the odd slot.
        if usable > 0 {
            quota.clients_get_odd_slot = !quota.clients_get_odd_slot;
        }
        let half = (quota.free_slots + usize::from(quota.clients_get_odd_slot)) / 2;
        quota.kept_for_clients = half.min(usable);
    }

    /// Whether the ring to `to` has free slots, but only those that are kept for clients.
    pub(crate) fn is_kept_for_clients(&self, to: ShardId) -> bool {
        let quota = &self.by_thread[usize::from(to.0)];
        (1..=quota.kept_for_clients).contains(&quota.free_slots)
    }

    /// Number of requests that can be sent to `to` now.
    pub(crate) fn requests(&self, to: ShardId) -> usize {
        let quota = &self.by_thread[usize::from(to.0)];
        quota.free_slots.min(self.replies_max - quota.pending_replies)
    }

    /// Sets whether sessions wait to send a request to `to`.
    pub fn requests_wait(&mut self, to: ShardId, wait: bool) {
        let replies_max = self.replies_max;
        let quota = &mut self.by_thread[usize::from(to.0)];
        quota.request_waits = wait;
        // If a reply slot is missing, the next reply resumes the work.
        quota.is_slot_wanted |= wait && quota.pending_replies < replies_max;
    }

    /// Reserves a slot for a command that has no reply. Returns false if the caller has to wait, and
    /// [`RingQuotas::set`] then says when to retry.
    pub fn take(&mut self, to: ShardId) -> bool {
        let replies_max = self.replies_max;
        let quota = &mut self.by_thread[usize::from(to.0)];
        // The last slot is left to a waiting request, unless that could not use it for lack of a reply slot.
        let is_last_slot_kept = quota.request_waits && quota.pending_replies < replies_max;
        if quota.free_slots <= usize::from(is_last_slot_kept) {
            quota.is_slot_wanted = true;
            return false;
        }
        quota.free_slots -= 1;
        true
    }

    /// Records that commands for `to` are left for the next turn.
    pub(crate) fn postpone(&mut self, to: ShardId) {
        self.by_thread[usize::from(to.0)].is_slot_wanted = true;
    }

    /// Reserves a slot for a command that has no reply. Unlike [`RingQuotas::take`], it may also use the slot
    /// that is kept for a waiting request. Returns false if the ring is full, and [`RingQuotas::set`] then
    /// says when to retry.
    pub(crate) fn take_first(&mut self, to: ShardId) -> bool {
        let quota = &mut self.by_thread[usize::from(to.0)];
        if quota.free_slots == 0 {
            quota.is_slot_wanted = true;
            return false;
        }
        quota.free_slots -= 1;
        true
    }

    /// Reserves a slot for a request and one for its reply. Returns false if the caller has to wait. The wait
    /// is then recorded, so that a free slot or the next reply resumes the work.
    pub(crate) fn take_request(&mut self, to: ShardId) -> bool {
        if self.requests(to) == 0 {
            self.requests_wait(to, true);
            return false;
        }
        let quota = &mut self.by_thread[usize::from(to.0)];
        quota.free_slots -= 1;
        quota.pending_replies += 1;
        true
    }

    /// Releases the reservation of a request that was not sent.
    pub(crate) fn release_request(&mut self, to: ShardId) {
        let quota = &mut self.by_thread[usize::from(to.0)];
        quota.free_slots += 1;
        quota.pending_replies -= 1;
    }

    /// Frees a reply slot when a reply from `from` arrives.
    ///
    /// # Panics
    /// If that thread has no request to answer.
    pub fn replied(&mut self, from: ShardId) {
        let quota = &mut self.by_thread[usize::from(from.0)];
        assert!(quota.pending_replies > 0, "unexpected reply from {from:?}");
        quota.pending_replies -= 1;
        quota.replies += 1;
    }

    pub(super) fn invariants(&self) {
        assert!(
            self.by_thread.iter().all(|quota| quota.pending_replies <= self.replies_max),
            "a request has no reply slot"
        );
    }

    /// The number of replies that have come from a thread since the start.
    pub(crate) fn replies(&self, from: ShardId) -> u64 {
        self.by_thread[usize::from(from.0)].replies
    }

    pub(crate) fn are_reply_slots_full(&self, to: ShardId) -> bool {
        self.by_thread[usize::from(to.0)].pending_replies == self.replies_max
    }

    /// Whether a free slot in the ring to `to`, or a reply from there, will resume the requests that wait.
    pub(crate) fn will_resume(&self, to: ShardId) -> bool {
        let quota = &self.by_thread[usize::from(to.0)];
        quota.is_slot_wanted || quota.pending_replies > 0
    }

    /// Whether work waits for a free slot in the ring to `to`.
    pub fn wants_ring(&self, to: ShardId) -> bool {
        let quota = &self.by_thread[usize::from(to.0)];
        quota.is_slot_wanted && quota.free_slots == 0
    }

    /// Whether work waits although its ring has a free slot, because it was postponed or that slot was kept
    /// for a request.
    pub(super) fn wants_turn(&self) -> bool {
        self.by_thread.iter().any(|quota| quota.is_slot_wanted && quota.free_slots > 0)
    }
}
