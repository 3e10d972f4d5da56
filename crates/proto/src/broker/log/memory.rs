//! Memory accounting for topic logs: decides which log has to free memory when a budget is used up.
//!
//! There is one budget for messages, and one for the topics that only stay for their messages. Both are shared by class, then by user.
//! Each class has a pool of each kind, which is guaranteed an equal share of the budget and may use what the others do not. Within a pool, the
//! user with the most bytes gives way. A topic belongs to one of its publishers, see [`takes_over`].
//!
//! Messages give way in this order, see [`PoolKind`]: caches down to a small part of the budget, then bursts down to a quarter of it,
//! and then retained messages.

use crate::broker::base::LogSlot;
use crate::broker::base::budget::{Budget, Shares};
use crate::broker::base::identity::UserId;
use crate::class::ClassId;
use multibeam_random::mix;
use std::collections::{BTreeMap, BTreeSet};

/// When the budget is used up, caches keep one part in this many of it.
const CACHES_SHARE: usize = 16;

/// The same for bursts. A full budget is normal, and bursts would otherwise lose messages then.
const BURSTS_SHARE: usize = 4;

/// What the messages of a log are kept for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PoolKind {
    /// They only repeat what is retained elsewhere.
    Cache,
    /// All of them are young. The log has surplus, or it would have had to give way as one with retained messages.
    Burst,
    #[default]
    Retained,
}

/// Each class has a pool of each kind.
pub(super) type PoolId = (PoolKind, ClassId);

/// The user that a topic log belongs to. It is shorter than a [`UserId`], and depends on a secret, so that no user can choose to
/// share it with another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Owner(u32);

impl Owner {
    /// For filters, and for topics without messages.
    pub(super) const NOBODY: Self = Self(0);

    pub(super) fn of(user: UserId, secret: u64) -> Self {
        Self((mix(mix(secret ^ user.bits()) ^ secret) as u32).max(1))
    }

    /// Stands for the user in messages that are read from a log, so that the topics of one user stay together on other shards and nodes.
    pub(crate) const fn user(self) -> UserId {
        UserId::new(self.0 as u64)
    }
}

/// Whether the publisher of a message of `bytes` becomes the owner of a log that now has `log_bytes`. Clients cannot predict `random`.
///
/// This is reservoir sampling by size, with twice the usual probability so that the larger of two messages always wins. On average a user
/// is charged at most twice what it has published, however many other users try to make it pay for their messages.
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
    /// The messages of a log. Sizes within a factor of two share a rank, so that an append rarely changes it.
    pub(super) fn of_messages(pool: PoolId, owner: Owner, bytes: usize) -> Self {
        Self { pool, owner, rank: (usize::BITS - bytes.leading_zeros()).into(), bytes }
    }
}

#[derive(Debug, Default)]
struct Pool {
    owners: Shares<Owner>,
    logs: BTreeSet<(Owner, u64, LogSlot)>,
}

impl Pool {
    /// Rank and slot of the log that an owner gives up first.
    fn first_of(&self, owner: Owner) -> Option<(u64, LogSlot)> {
        let mut own = self.logs.range((owner, 0, 0)..=(owner, u64::MAX, LogSlot::MAX));
        own.next_back().map(|(_, rank, slot)| (*rank, *slot))
    }

    fn first_of_largest(&self) -> Option<LogSlot> {
        self.first_of(self.owners.largest()?).map(|(_, slot)| slot)
    }
}

/// The pools of one budget.
#[derive(Debug, Default)]
pub(super) struct Pools {
    pools: BTreeMap<PoolId, Pool>,
    bytes: usize,
    /// The pool that has grown last.
    grown: Option<PoolId>,
}

impl Pools {
    /// Bytes of all logs.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Records that the charge for the log in `slot` has changed. An item without bytes is not listed.
    #[inline]
    pub(super) fn update(&mut self, slot: LogSlot, before: Item, after: Item) {
        if before != after {
            self.replace(slot, before, after);
        }
    }

    fn replace(&mut self, slot: LogSlot, before: Item, after: Item) {
        if before.pool != after.pool {
            self.update(slot, before, Item { bytes: 0, ..before });
            return self.update(slot, Item { bytes: 0, ..after }, after);
        }
        let pool = self.pools.entry(after.pool).or_default();
        if before.owner == after.owner {
            pool.owners.adjust(after.owner, before.bytes, after.bytes);
        } else {
            pool.owners.adjust(before.owner, before.bytes, 0);
            pool.owners.adjust(after.owner, 0, after.bytes);
        }
        let [old, new] =
            [before, after].map(|item| (item.bytes > 0).then_some((item.owner, item.rank, slot)));
        if old != new {
            if let Some(old) = old {
                pool.logs.remove(&old);
            }
            pool.logs.extend(new);
        }
        self.bytes = self.bytes + after.bytes - before.bytes;
        if after.bytes > before.bytes {
            self.grown = Some(after.pool);
        }
    }

    /// Whether a user would have to give way if the logs grew by `more`.
    pub(super) const fn is_short(&self, more: usize, bytes_max: usize) -> bool {
        Budget::evictable(bytes_max).is_short(self.bytes + more)
    }

    fn of_kind(&self, kind: PoolKind) -> impl Iterator<Item = &Pool> {
        self.pools.range((kind, ClassId(0))..=(kind, ClassId(u16::MAX))).map(|(_, pool)| pool)
    }

    fn bytes_of(&self, kind: PoolKind) -> usize {
        self.of_kind(kind).map(|pool| pool.owners.total()).sum()
    }

    /// All shares are equal, so the largest pool exceeds its share most.
    fn largest_pool(&self, kind: PoolKind) -> Option<&Pool> {
        self.of_kind(kind).max_by_key(|pool| pool.owners.total())
    }

    /// The log that has to give back the memory of messages first: the largest one of the largest user in the largest pool of the kind
    /// whose turn it is. `None` while the messages are within `bytes_max`.
    #[inline]
    pub(super) fn next_to_shrink(&self, bytes_max: usize) -> Option<LogSlot> {
        if !self.is_short(0, bytes_max) {
            return None;
        }
        let shares = [(PoolKind::Cache, CACHES_SHARE), (PoolKind::Burst, BURSTS_SHARE)];
        let beyond_share = shares.into_iter().find(|(kind, share)| self.bytes_of(*kind) > bytes_max / share);
        self.largest_pool(beyond_share.map_or(PoolKind::Retained, |(kind, _)| kind))?.first_of_largest()
    }

    /// Whether bursts stay within their part of the budget if they grow by `more`.
    pub(super) fn has_room_for_burst(&self, more: usize, bytes_max: usize) -> bool {
        self.bytes_of(PoolKind::Burst) + more <= bytes_max / BURSTS_SHARE
    }

    /// The idle topic that is evicted first. A class that has its `share` makes space for its new topics itself, unless the largest
    /// class has topics without messages.
    pub(super) fn next_to_evict(&self, share: usize) -> Option<LogSlot> {
        let largest = self.largest_pool(PoolKind::Retained)?;
        let has_share = |pool: &&Pool| pool.owners.total() > share;
        let pool = self.grown.and_then(|id| self.pools.get(&id)).filter(has_share).unwrap_or(largest);
        let empty = [pool, largest].into_iter().find_map(|pool| pool.first_of(Owner::NOBODY));
        empty.map(|(_, slot)| slot).or_else(|| pool.first_of_largest())
    }

    /// Whether these messages are about as large as those that have to free memory first. This includes a log that has just freed
    /// half of its memory, so that it does not grow again at once.
    pub(super) fn is_largest(&self, item: Item) -> bool {
        let Some(pool) = self.pools.get(&item.pool) else { return false };
        self.of_kind(item.pool.0).all(|other| other.owners.total() <= pool.owners.total())
            && !pool.owners.usage(item.owner).is_smaller()
            && pool.first_of(item.owner).is_some_and(|(rank, _)| rank <= item.rank + 1)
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
            pool.owners.invariants(own.map(|(_, item)| (item.owner, item.bytes)));
        }
        assert_eq!(
            self.bytes,
            logs.map(|(_, item)| item.bytes).sum::<usize>(),
            "the memory of logs is miscounted"
        );
    }
}
