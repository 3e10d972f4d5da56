//! [`TemporaryLimit`]: raises the limits of a shard after a switch, so that the change of the classes evicts
//! no message and refuses no last value (P16, G9).
//!
//! A child is often on another shard than its parent. Its shard asks the node for more memory, but gets only
//! what the other shards give back, and those never give back their own halves. The shard of a parent loses
//! part of its limit in turn, and with it the room for the unacknowledged messages there.
//!
//! So each shard keeps temporary limits of its own, whatever the node grants. What it stores beyond the grant
//! remains part of the [loan](super::loan). These limits fall as the messages age and as values are deleted,
//! and end once the node can grant that much.

use super::Logs;
use super::budgets::{HEADROOM_PART, StoredBytes};
use super::memory::{PoolKind, Pools};
use crate::turn::wake::Wake;
use multibeam_model::Time;
use std::time::Duration;
use tracing::debug;

/// The time between two reviews of the temporary limits. Each one is also a turn, after which the shard
/// borrows what other shards have given back.
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);

/// The same while the clients of the node need the memory.
const URGENT_INTERVAL: Duration = Duration::from_millis(10);

/// A review evicts at most one part in this many of what is stored, which bounds its time.
const STEP_PART: usize = 256;

/// A backlog scan protects unacknowledged messages up to half of a limit, so a temporary limit is this many
/// times what it protects.
const ROOM_FACTOR: usize = 2;

/// See the module's documentation.
#[derive(Debug)]
pub(super) struct TemporaryLimit {
    /// The limits that the node has given this shard.
    granted: StoredBytes,
    messages_floor: usize,
    topics_floor: usize,
    values_floor: ValuesFloor,
    sessions_floor: ValuesFloor,
    review_at: Time,
    /// [`Logs::budget_evictions`] after the last review.
    evictions: u64,
}

/// The temporary limit of a budget for last values. Those can't be evicted, so it only falls with what is
/// stored.
#[derive(Clone, Copy, Debug)]
struct ValuesFloor {
    bytes: usize,
    /// The limit of the shard at the switch, and what it used of that without its children.
    limit_before: usize,
    used_before: usize,
}

impl ValuesFloor {
    /// Adds the values of the children to the limit, together with the headroom that the node kept for them
    /// on the shard of their parent. `needed` includes them, and `used` does not.
    const fn new(limit: usize, used: usize, needed: usize) -> Self {
        let bytes = limit.saturating_add(with_headroom(needed) - with_headroom(used));
        Self { bytes, limit_before: limit, used_before: used }
    }

    /// Lowers the temporary limit to what the shard needs now. A shard that has dropped as much as it has
    /// gained returns to its former limit, so a split on one shard does not raise the configured budget.
    fn follow(&mut self, used: usize) {
        let wanted = with_headroom(used);
        let earned = self.limit_before.saturating_add(wanted).saturating_sub(with_headroom(self.used_before));
        self.bytes = self.bytes.min(wanted).min(earned);
    }
}

const fn with_headroom(bytes: usize) -> usize {
    bytes + bytes / HEADROOM_PART
}

impl TemporaryLimit {
    const fn floors(&self) -> StoredBytes {
        StoredBytes {
            messages: self.messages_floor,
            topics: self.topics_floor,
            values: self.values_floor.bytes,
            sessions: self.sessions_floor.bytes,
        }
    }
}

/// What asks for a temporary limit to be lowered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pressure {
    /// Nothing does, so the temporary limit only follows what is stored.
    None,
    /// New messages displace old ones. They may displace a few more.
    Traffic,
    /// The clients need the memory, which comes before any retained message.
    Clients,
}

impl Pressure {
    /// The temporary limit that a budget may keep. `granted` is the limit that the node has given it.
    fn floor_of(self, pools: &Pools, granted: usize) -> usize {
        let used = pools.bytes();
        let lowered = used - used.div_ceil(STEP_PART);
        let awaited = pools.bytes_of(PoolKind::Owed) + pools.bytes_of(PoolKind::Young);
        match self {
            Self::Clients if used > granted => lowered,
            Self::Traffic => lowered.max(ROOM_FACTOR * awaited),
            Self::None | Self::Clients => used.max(ROOM_FACTOR * awaited),
        }
    }
}

impl Logs {
    /// Sets the limits that the node grants this shard, and what it could still borrow beyond those.
    #[inline]
    pub fn set_budgets(&mut self, granted: StoredBytes, borrowable: StoredBytes) {
        self.budgets = granted;
        self.borrowable = borrowable;
        if let Some(temporary_limit) = &mut self.temporary_limit {
            temporary_limit.granted = granted;
            self.apply_floors();
        }
    }

    fn apply_floors(&mut self) {
        if let Some(temporary_limit) = &self.temporary_limit {
            self.budgets = temporary_limit.granted.combined(temporary_limit.floors(), usize::max);
        }
    }

    /// How much is stored beyond what the node has granted. `values` has the last values of all kinds.
    #[inline]
    pub(super) fn overdrawn(&self) -> StoredBytes {
        self.temporary_limit
            .as_ref()
            .map_or_else(StoredBytes::default, |temporary_limit| self.overdrawn_in(temporary_limit))
    }

    fn overdrawn_in(&self, temporary_limit: &TemporaryLimit) -> StoredBytes {
        let granted = temporary_limit.granted;
        // A replica may have more values than its limit without any split. The temporary limit does not cover
        // those.
        let if_raised = |granted, floor| if floor > granted { granted } else { usize::MAX };
        StoredBytes {
            messages: self.pools.bytes().saturating_sub(granted.messages),
            topics: self.idle.bytes().saturating_sub(granted.topics),
            values: self.values.bytes_beyond(granted.combined(temporary_limit.floors(), if_raised)),
            sessions: 0,
        }
    }

    /// Called at a switch. The shard keeps its present limits, and adds room for its children. All their
    /// messages may be unacknowledged.
    pub(super) fn begin_temporary_limit(&mut self) {
        let [used, needed] = [self.used(), self.needed()];
        self.temporary_limit = Some(TemporaryLimit {
            granted: self.temporary_limit.as_ref().map_or(self.budgets, |earlier| earlier.granted),
            messages_floor: self.budgets.messages.saturating_add(ROOM_FACTOR * self.pools.loan_bytes()),
            topics_floor: self.budgets.topics.saturating_add(ROOM_FACTOR * self.idle.loan_bytes()),
            values_floor: ValuesFloor::new(self.budgets.values, used.values, needed.values),
            sessions_floor: ValuesFloor::new(self.budgets.sessions, used.sessions, needed.sessions),
            review_at: self.ages.now() + REVIEW_INTERVAL,
            evictions: self.budget_evictions(),
        });
        self.apply_floors();
    }

    /// Raises the temporary limits to what is stored, because the children may have grown since the switch.
    pub(super) fn cover_repayment(&mut self) {
        if let Some(temporary_limit) = &mut self.temporary_limit {
            temporary_limit.messages_floor = temporary_limit.messages_floor.max(self.pools.bytes());
            temporary_limit.topics_floor = temporary_limit.topics_floor.max(self.idle.bytes());
            self.apply_floors();
        }
    }

    /// Puts off the next review. After a plan is dropped, its children need time to give their memory back.
    pub(super) fn delay_review(&mut self, until: Time) {
        if let Some(temporary_limit) = &mut self.temporary_limit {
            temporary_limit.review_at = until;
        }
    }

    pub(super) fn temporary_limit_wake(&self) -> Wake {
        Wake::at(self.temporary_limit.as_ref().map(|temporary_limit| temporary_limit.review_at))
    }

    /// Lowers the temporary limits if a review is due, and ends them once they are not needed any more.
    pub(super) fn review_temporary_limit(&mut self, now: Time) {
        let Some(mut temporary_limit) =
            self.temporary_limit.take_if(|temporary_limit| temporary_limit.review_at <= now)
        else {
            return self.stop_growth_if_short();
        };
        let granted = temporary_limit.granted;
        let StoredBytes { messages, topics, values, .. } = self.overdrawn_in(&temporary_limit);
        let overdrawn = messages + topics + values;
        let is_short = messages + topics > 0 && self.is_loan_short_with(overdrawn);
        // A pending plan is dropped before anything is evicted for lack of a loan.
        let pressure = if is_short && self.classes.plan().is_none() {
            Pressure::Clients
        } else if temporary_limit.evictions != self.budget_evictions() {
            Pressure::Traffic
        } else {
            Pressure::None
        };
        let is_repaid = self.loan.is_repaid();
        if is_repaid {
            let TemporaryLimit { messages_floor, topics_floor, .. } = &mut temporary_limit;
            *messages_floor = pressure.floor_of(&self.pools, granted.messages).min(*messages_floor);
            *topics_floor = pressure.floor_of(&self.idle, granted.topics).min(*topics_floor);
            let used = self.used();
            temporary_limit.values_floor.follow(used.values);
            temporary_limit.sessions_floor.follow(used.sessions);
        }
        let is_covered =
            temporary_limit.floors().is_within(granted.combined(self.borrowable, usize::saturating_add));
        if is_repaid && is_covered && overdrawn == 0 {
            debug!("the budgets hold all that the change of the classes has moved");
            self.budgets = granted;
            return;
        }
        temporary_limit.review_at =
            now + if pressure == Pressure::Clients { URGENT_INTERVAL } else { REVIEW_INTERVAL };
        self.temporary_limit = Some(temporary_limit);
        self.apply_floors();
        self.evict_idle();
        self.keep_within_budget();
        // These evictions must not count as traffic at the next review.
        let evictions = self.budget_evictions();
        self.temporary_limit.iter_mut().for_each(|temporary_limit| temporary_limit.evictions = evictions);
    }

    /// Takes the unused room from a budget that exceeds its grant while the loan is short.
    fn stop_growth_if_short(&mut self) {
        if self.temporary_limit.is_none() || !self.is_loan_short() {
            return;
        }
        let [overdrawn, used] = [self.overdrawn(), self.used()];
        let Some(temporary_limit) = &mut self.temporary_limit else { return };
        if overdrawn.messages > 0 {
            temporary_limit.messages_floor = temporary_limit.messages_floor.min(self.pools.bytes());
        }
        if overdrawn.topics > 0 {
            temporary_limit.topics_floor = temporary_limit.topics_floor.min(self.idle.bytes());
        }
        if overdrawn.values > 0 {
            temporary_limit.values_floor.bytes = temporary_limit.values_floor.bytes.min(used.values);
            temporary_limit.sessions_floor.bytes = temporary_limit.sessions_floor.bytes.min(used.sessions);
        }
        self.apply_floors();
    }
}
