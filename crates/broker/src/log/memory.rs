//! [`Pools`]: the order of eviction, which decides which topic log has to free memory when a budget is used
//! up.
//!
//! There is one budget for messages, and one for the topics that only stay for their messages. Both have the
//! same order:
//!
//! 1. Caches go first, down to a sixteenth of the budget. A single log of young messages follows, down to a
//!    quarter, so that one busy topic does not erase the history of all others. That waits while another
//!    user has more young messages in a class.
//! 2. Then the class with the most bytes that are not pinned gives way. If one user has over half of those,
//!    only its logs do.
//! 3. Old messages go first, from the largest log of the largest user. Young ones follow, the oldest first.
//!    A user with over a quarter of the class loses young messages before the others, except its newest ones.
//! 4. Pinned messages go last, unless they have grown to five eighths of the budget.
//!
//! [`PoolKind`] says what caches are, and which messages are old, young or pinned.
//!
//! A log is in one pool with all its bytes, and belongs to one of its publishers, see [`takes_over`].

use multibeam_model::Time;
use multibeam_model::budget::{Budget, Shares};
use multibeam_model::class::ClassId;
use multibeam_model::identity::UserId;
use multibeam_model::ids::LogSlot;
use multibeam_model::mutations::{self, Mutation};
use multibeam_random::mix;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

/// When the budget is used up, caches keep one part in this many of it.
const CACHES_SHARE: usize = 16;

/// A single log of young messages keeps one part in this many.
const LOG_SHARE: usize = 4;

/// A backlog scan pins at most half of a budget. Later messages of the same logs may raise that to this many
/// eighths.
const OWED_EIGHTHS_MAX: usize = 5;

/// The place of a log in the order of eviction. For its messages, the first one decides, and for an idle
/// topic the last one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PoolKind {
    /// It only repeats what is retained elsewhere, or is an idle topic without messages.
    Cache,
    /// The message is past the burst time of its class, and a backlog scan has found that no stored session
    /// or group needs it.
    Old,
    /// The message is within the burst time of its class, or no backlog scan has looked at it yet.
    Young,
    /// A stored session or a group has not acknowledged the message.
    Owed,
    /// The log belongs to the child of a split, and counts against no budget yet, see [`super::loan`].
    Loan,
}

/// Each class has a pool of each kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PoolId {
    pub(super) kind: PoolKind,
    pub(super) class: ClassId,
}

impl PoolId {
    /// The ids of the pools of one kind, in all classes.
    const fn all_of(kind: PoolKind) -> RangeInclusive<Self> {
        Self { kind, class: ClassId(0) }..=Self { kind, class: ClassId(u16::MAX) }
    }
}

/// The user that a topic log belongs to. It is shorter than a [`UserId`], and depends on a secret, so that no
/// user can choose to share it with another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Owner(u32);

impl Owner {
    /// For filters, and for topics without messages.
    pub(super) const NOBODY: Self = Self(0);

    pub(super) fn of(user: UserId, secret: u64) -> Self {
        // Zero is kept for `NOBODY`.
        Self((mix(mix(secret ^ user.bits()) ^ secret) as u32).max(1))
    }
}

/// Whether the publisher of a message of `bytes` becomes the owner of a log that now has `log_bytes`. Clients
/// cannot predict `random`.
///
/// This is reservoir sampling by size, with twice the usual probability so that the larger of two messages
/// always wins. On average a user is charged at most twice what it has published, however many other users
/// try to make it pay for their messages.
pub(super) fn takes_over(bytes: usize, log_bytes: usize, random: u64) -> bool {
    random % (log_bytes.max(1) as u64) < 2 * bytes as u64
}

/// What is charged for one log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Item {
    pub(super) pool: PoolId,
    pub(super) owner: Owner,
    /// Among the logs of an owner, the one with the highest rank gives way first.
    pub(super) rank: u64,
    pub(super) bytes: usize,
}

impl Item {
    /// The rank that lets larger logs go first. Sizes within a factor of two share one, so that an append
    /// rarely changes it.
    pub(super) fn rank_by_size(bytes: usize) -> u64 {
        (usize::BITS - bytes.leading_zeros()).into()
    }

    /// The rank that lets older logs go first. All young items have such a rank.
    pub(super) const fn rank_by_age(listed_at: Time) -> u64 {
        u64::MAX - listed_at.0
    }

    /// The rank that lets newer logs go first.
    pub(super) const fn rank_by_youth(listed_at: Time) -> u64 {
        listed_at.0
    }

    const fn listed_at(rank: u64) -> Time {
        Time(u64::MAX - rank)
    }
}

#[derive(Debug, Default)]
struct Pool {
    owners: Shares<Owner>,
    /// The owner, the [rank](Item::rank) and the slot of each log.
    logs: BTreeSet<(Owner, u64, LogSlot)>,
    /// In a pool of young logs: those of all owners, the oldest first.
    by_age: BTreeSet<(Time, LogSlot)>,
}

impl Pool {
    /// Rank and slot of the log that an owner gives up first.
    fn first_of(&self, owner: Owner) -> Option<(u64, LogSlot)> {
        let mut own = self.logs.range((owner, 0, 0)..=(owner, u64::MAX, LogSlot::MAX));
        own.next_back().map(|(_, rank, slot)| (*rank, *slot))
    }

    /// The log that the owner with the most bytes gives up first.
    fn first_of_largest(&self) -> Option<LogSlot> {
        self.first_of(self.owners.largest()?).map(|(_, slot)| slot)
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct LogSize {
    slot: LogSlot,
    bytes: usize,
    owner: Option<Owner>,
}

/// The pools of one budget.
#[derive(Debug, Default)]
pub(super) struct Pools {
    pools: BTreeMap<PoolId, Pool>,
    /// The bytes that count against the budget, and those that are on loan.
    bytes: usize,
    loan_bytes: usize,
    /// The largest young log that has grown lately. Young logs are ordered by age, so their sets cannot tell
    /// the largest one.
    largest_young: LogSize,
}

impl Pools {
    /// Bytes of all logs that are not on loan.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) const fn loan_bytes(&self) -> usize {
        self.loan_bytes
    }

    /// Records that the charge for the log in `slot` has changed. An item without bytes is not listed.
    #[inline]
    pub(super) fn update(&mut self, slot: LogSlot, before: Item, after: Item) {
        if before != after {
            self.replace(slot, before, after);
        }
    }

    /// Moves the bytes and the listing of a log from `before` to `after`. It is the part of [`Pools::update`]
    /// that is not inlined.
    #[inline(never)]
    fn replace(&mut self, slot: LogSlot, before: Item, after: Item) {
        if before.pool != after.pool {
            // The log leaves one pool and enters the other.
            self.update(slot, before, Item { bytes: 0, ..before });
            return self.update(slot, Item { bytes: 0, ..after }, after);
        }
        let pool = self.pools.entry(after.pool).or_default();
        if before.owner == after.owner {
            pool.owners.adjust(after.owner, before.bytes, after.bytes);
        } else {
            pool.owners.release(before.owner, before.bytes);
            pool.owners.charge(after.owner, after.bytes);
        }
        let is_young = after.pool.kind == PoolKind::Young;
        let key_of = |item: Item| (item.bytes > 0).then_some((item.owner, item.rank, slot));
        let old_key = key_of(before);
        let new_key = key_of(after);
        // Most changes of size keep the rank, and so need no operation on the sets.
        if old_key != new_key {
            if let Some(key @ (_, rank, _)) = old_key {
                pool.logs.remove(&key);
                if is_young {
                    pool.by_age.remove(&(Item::listed_at(rank), slot));
                }
            }
            if let Some(key @ (_, rank, _)) = new_key {
                pool.logs.insert(key);
                if is_young {
                    pool.by_age.insert((Item::listed_at(rank), slot));
                }
            }
        }
        // The recorded log is also updated when it shrinks, or it would go on being evicted for its former
        // size.
        if is_young && (slot == self.largest_young.slot || after.bytes > self.largest_young.bytes) {
            self.largest_young = LogSize { slot, bytes: after.bytes, owner: Some(after.owner) };
        }
        let total = if after.pool.kind == PoolKind::Loan { &mut self.loan_bytes } else { &mut self.bytes };
        *total = *total + after.bytes - before.bytes;
    }

    /// Whether a log has to give way in a budget of `bytes_max`.
    pub(super) const fn exceeds(&self, bytes_max: usize) -> bool {
        Budget::evictable(bytes_max).is_short(self.bytes)
    }

    /// Whether a log would have to give way if all together grew by `more`.
    pub(super) const fn would_exceed(&self, more: usize, bytes_max: usize) -> bool {
        Budget::evictable(bytes_max).is_short(self.bytes + more)
    }

    fn of_kind(&self, kind: PoolKind) -> impl Iterator<Item = &Pool> {
        self.pools.range(PoolId::all_of(kind)).map(|(_, pool)| pool)
    }

    pub(super) fn bytes_of(&self, kind: PoolKind) -> usize {
        self.of_kind(kind).map(|pool| pool.owners.total()).sum()
    }

    /// The log that has to give way first in a budget of `bytes_max` that is exceeded. See the module's
    /// documentation.
    ///
    /// `superseded_before` is, for a class, the time before which its young messages have so much traffic
    /// after them that they may go.
    #[inline]
    pub(super) fn next_victim(
        &self,
        bytes_max: usize,
        superseded_before: impl Fn(ClassId) -> Time,
    ) -> Option<LogSlot> {
        // Caches and pinned logs each have a share of the budget, and give way first while they exceed it.
        let shares =
            [(PoolKind::Cache, bytes_max / CACHES_SHARE), (PoolKind::Owed, bytes_max / 8 * OWED_EIGHTHS_MAX)];
        if let Some((kind, _)) = shares.into_iter().find(|(kind, share)| self.bytes_of(*kind) > *share) {
            return self.of_kind(kind).max_by_key(|pool| pool.owners.total())?.first_of_largest();
        }
        // One busy topic must not erase the history of all others. But a user who has more in many topics
        // must not erase that one.
        let LogSize { slot, bytes, owner } = self.largest_young;
        let has_more = |pool: &Pool| pool.owners.largest_amount() > bytes && pool.owners.largest() != owner;
        if bytes > bytes_max / LOG_SHARE && !self.of_kind(PoolKind::Young).any(has_more) {
            return Some(slot);
        }
        let unowed_pools = self.pools.keys().filter(|id| matches!(id.kind, PoolKind::Old | PoolKind::Young));
        let class = unowed_pools.map(|id| id.class).max_by_key(|class| self.unowed_bytes(*class))?;
        self.next_victim_in(class, bytes_max, superseded_before(class))
    }

    /// As [`Pools::next_victim`], among the old and young logs of one class.
    fn next_victim_in(&self, class: ClassId, bytes_max: usize, superseded_before: Time) -> Option<LogSlot> {
        if mutations::on(Mutation::NewestEvicted)
            && let Some((_, slot)) = self.unowed(class).find_map(|pool| pool.by_age.last())
        {
            return Some(*slot);
        }
        let total = self.unowed_bytes(class);
        let bytes_of = |owner: Owner| self.unowed(class).map(|pool| pool.owners.of(owner)).sum::<usize>();
        // An owner with over half of the class gives way alone, even with young messages. It has over half of
        // at least one of the two pools, so only the largest owner of each has to be examined.
        let mut largest = self.unowed(class).filter_map(|pool| pool.owners.largest());
        if let Some(owner) = largest.find(|owner| bytes_of(*owner) > total / 2) {
            return self.unowed(class).find_map(|pool| pool.first_of(owner)).map(|(_, slot)| slot);
        }
        // Old messages go before young ones, from the largest log of the largest owner.
        if let Some(slot) =
            self.pools.get(&PoolId { kind: PoolKind::Old, class }).and_then(Pool::first_of_largest)
        {
            return Some(slot);
        }
        let young = self.pools.get(&PoolId { kind: PoolKind::Young, class })?;
        // Two or three users who flood together would otherwise push out the recent history of all others.
        let flooder = young.owners.largest().filter(|owner| bytes_of(*owner) > total / 4);
        // Its newest messages are spared, so that its subscribers lose nothing as long as they keep up (K1).
        // The flooder usually has more than `spared_bytes`, unless pinned messages take much of the budget.
        let spared_bytes =
            || bytes_max / LOG_SHARE / self.of_kind(PoolKind::Young).filter(|it| !it.logs.is_empty()).count();
        let of_flooder = flooder.and_then(|owner| {
            let (rank, slot) = young.first_of(owner)?;
            (Item::listed_at(rank) < superseded_before || bytes_of(owner) > spared_bytes()).then_some(slot)
        });
        of_flooder.or_else(|| young.by_age.first().map(|(_, slot)| *slot))
    }

    /// The pools of a class whose logs are not pinned, with the old ones first.
    fn unowed(&self, class: ClassId) -> impl Iterator<Item = &Pool> {
        [PoolKind::Old, PoolKind::Young]
            .into_iter()
            .filter_map(move |kind| self.pools.get(&PoolId { kind, class }))
    }

    fn unowed_bytes(&self, class: ClassId) -> usize {
        self.unowed(class).map(|pool| pool.owners.total()).sum()
    }

    /// A young log that is listed with an earlier time than `old_before` gives for its class.
    pub(super) fn next_aged(&self, old_before: impl Fn(ClassId) -> Time) -> Option<LogSlot> {
        self.pools.range(PoolId::all_of(PoolKind::Young)).find_map(|(id, pool)| {
            let &(listed_at, slot) = pool.by_age.first()?;
            (listed_at < old_before(id.class)).then_some(slot)
        })
    }

    pub(super) fn invariants(&self, logs: impl Iterator<Item = (LogSlot, Item)> + Clone) {
        let logs = logs.filter(|(_, item)| item.bytes > 0);
        for (id, pool) in &self.pools {
            let own = logs.clone().filter(|(_, item)| item.pool == *id);
            assert!(
                own.clone().all(|(slot, item)| pool.logs.contains(&(item.owner, item.rank, slot))),
                "{id:?} lacks a log"
            );
            assert_eq!(pool.logs.len(), own.clone().count(), "{id:?} lists other logs");
            assert_eq!(pool.by_age.len(), if id.kind == PoolKind::Young { pool.logs.len() } else { 0 });
            pool.owners.invariants(own.map(|(_, item)| (item.owner, item.bytes)));
        }
        assert_eq!(
            self.bytes + self.loan_bytes,
            logs.map(|(_, item)| item.bytes).sum::<usize>(),
            "the memory of logs is miscounted"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUDGET: usize = 10_000;

    /// One class has half of a full budget, and three others have the rest in pools of the kind `others`. In
    /// the first, a neighbour has the oldest log, and a flooder has two fifths of the bytes.
    fn victim(others: PoolKind, superseded_before: Time) -> Option<LogSlot> {
        let mut pools = Pools::default();
        let mut slots = 0..;
        let mut add = |kind, class, owner, bytes| {
            let slot = slots.next().unwrap();
            let pool = PoolId { kind, class: ClassId(class) };
            let item = Item { pool, owner: Owner(owner), rank: Item::rank_by_age(Time(slot.into())), bytes };
            pools.update(slot, Item { bytes: 0, ..item }, item);
        };
        add(PoolKind::Young, 0, 1, 10);
        [2, 2, 3, 4, 5].into_iter().for_each(|owner| add(PoolKind::Young, 0, owner, 1000));
        (1..4).for_each(|class| add(others, class, 6, 1700));
        assert!(pools.exceeds(BUDGET));
        pools.next_victim(BUDGET, |_| superseded_before)
    }

    #[test]
    fn flooder_gives_way_if_it_has_a_quarter_of_its_part_of_the_budget() {
        assert_eq!(victim(PoolKind::Young, Time(0)), Some(1));
    }

    #[test]
    fn large_burst_gives_way_only_after_a_user_who_has_more_in_many_topics() {
        let victim = |flood_logs: u32| {
            let mut pools = Pools::default();
            let pool = PoolId { kind: PoolKind::Young, class: ClassId(0) };
            for slot in 0..=flood_logs {
                let (owner, bytes) = if slot == 0 { (Owner(1), 3000) } else { (Owner(2), 1000) };
                let item = Item { pool, owner, rank: Item::rank_by_age(Time(slot.into())), bytes };
                pools.update(slot, Item { bytes: 0, ..item }, item);
            }
            pools.next_victim(BUDGET, |_| Time(0))
        };
        assert_eq!([2, 8].map(victim), [Some(0), Some(1)]);
    }

    #[test]
    fn smaller_flooder_gives_way_only_with_superseded_messages() {
        assert_eq!([Time(0), Time(2)].map(|before| victim(PoolKind::Owed, before)), [Some(0), Some(1)]);
    }
}
