//! Clients that wait for a slot in the ring to one other thread, and for the slot of its reply.
//!
//! They are resumed round-robin by user. A client that is resumed still has to be read, and one that is read
//! before it could take all free slots. So the users that were resumed divide these slots equally.

use crate::collections::fair_queue::{FairQueue, UserKey};
use multibeam_model::ConnectionId;

/// Turns for which slots are kept. A client that was resumed may never ask again.
const KEPT_TURNS_MAX: u8 = 16;

#[derive(Debug, Default)]
pub(super) struct RingQueue {
    waiting: FairQueue<ConnectionId>,
    /// Clients that were resumed in this turn.
    resumed: usize,
    /// The users of resumed clients that have not asked for a slot since, sorted.
    expected: Vec<UserKey>,
    /// The user that has asked last, and the number of slots that it leaves to the others.
    taking: Option<(UserKey, usize)>,
    /// Turns since `expected` was last empty.
    kept_turns: u8,
}

impl RingQueue {
    pub(super) fn push(&mut self, user: UserKey, id: ConnectionId) {
        self.waiting.push(user, id);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// The clients that wait. For checks.
    pub(super) fn queued(&self) -> impl Iterator<Item = ConnectionId> {
        self.waiting.iter().copied()
    }

    pub(super) fn release_memory(&mut self) {
        self.waiting.release_memory();
        self.expected.shrink_to_fit();
    }

    /// The next client to resume, unless as many were resumed as there are `free` slots.
    pub(super) fn pop(&mut self, free: usize) -> Option<(UserKey, ConnectionId)> {
        let user = self.waiting.first_user().filter(|_| self.resumed < free)?;
        let id = self.waiting.pop()?;
        self.waiting.postpone(user);
        Some((user, id))
    }

    /// Notes that a client from [`RingQueue::pop`] was resumed, so that its user gets a share of the free
    /// slots.
    pub(super) fn keep_slot_for(&mut self, user: UserKey) {
        self.resumed += 1;
        self.taking = None;
        if let Err(at) = self.expected.binary_search(&user) {
            self.expected.insert(at, user);
        }
    }

    /// Whether slots are kept for some users.
    #[inline]
    pub(super) fn is_contended(&self) -> bool {
        !self.expected.is_empty()
    }

    /// Whether a user may take one of the `free` slots. The first call of a user also fixes how many slots it
    /// has to leave to the others, and ends its own claim.
    pub(super) fn may_take(&mut self, user: UserKey, free: usize) -> bool {
        // The share is not computed again for each slot, or the user could take a part of the rest each time.
        if let Some((_, kept)) = self.taking.filter(|(taking, _)| *taking == user) {
            return free > kept;
        }
        let was_expected = self.expected.binary_search(&user).map(|at| self.expected.remove(at)).is_ok();
        let others = self.expected.len();
        let shares_of_others = free * others / (others + 1);
        // A user that has not waited must leave at least one slot to each that has.
        let kept = if was_expected { shares_of_others } else { shares_of_others.max(others) };
        self.taking = Some((user, kept));
        free > kept
    }

    /// Lets further clients be resumed, and frees the slots that were kept for [`KEPT_TURNS_MAX`] turns.
    pub(super) fn begin_turn(&mut self) {
        self.resumed = 0;
        self.taking = None;
        if self.kept_turns == KEPT_TURNS_MAX {
            self.expected.clear();
        }
        self.kept_turns = if self.expected.is_empty() { 0 } else { self.kept_turns + 1 };
    }
}
