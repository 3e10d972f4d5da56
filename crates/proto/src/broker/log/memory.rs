//! Memory accounting for topic logs: decides which log has to free memory when the budget is used up.
//!
//! Each class has a pool, and there is one more for the logs of filters. All pools are guaranteed an equal share of the budget,
//! and may use what the others do not. When the budget is used up, the largest log of the pool that most exceeds its share frees
//! memory. So a flood of messages evicts the history of its own topic, not that of others. The logs of filters only repeat
//! what the topics have, so they free their memory first, down to a small part of the budget.

use crate::broker::base::LogSlot;
use crate::class::ClassId;
use std::collections::{BTreeMap, BTreeSet};

/// The pool of a class, or that of the logs of filters.
pub(crate) type PoolId = Option<ClassId>;

/// When the budget is used up, the logs of filters keep one part in this many of it.
const FILTERS_SHARE: usize = 16;

#[derive(Debug, Default)]
struct Pool {
    bytes: usize,
    /// Logs with messages: size class and slot.
    by_size: BTreeSet<(u8, LogSlot)>,
}

/// The pools of a shard.
#[derive(Debug, Default)]
pub(crate) struct Pools {
    pools: BTreeMap<PoolId, Pool>,
    bytes: usize,
}

/// Sizes within a factor of two share a size class, so that an append rarely moves a log to another one.
fn size_class(bytes: usize) -> u8 {
    (usize::BITS - bytes.leading_zeros()) as u8
}

impl Pools {
    /// Bytes of all logs.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Records that the memory of the log in `slot` has changed.
    pub(crate) fn resized(&mut self, pool: PoolId, slot: LogSlot, before: usize, after: usize) {
        if before == after {
            return;
        }
        let pool = self.pools.entry(pool).or_default();
        pool.bytes = pool.bytes + after - before;
        self.bytes = self.bytes + after - before;
        let (old, new) = (size_class(before), size_class(after));
        if old != new {
            if before > 0 {
                pool.by_size.remove(&(old, slot));
            }
            if after > 0 {
                pool.by_size.insert((new, slot));
            }
        }
    }

    /// The log that has to give memory back first. Among logs of similar size it is the one with the highest
    /// slot, which tends to be the newest.
    pub(crate) fn largest(&self, budget: usize) -> Option<LogSlot> {
        let of_filters = self.pools.get(&None).filter(|pool| pool.bytes > budget / FILTERS_SHARE);
        let pools = self.pools.values().filter(|pool| !pool.by_size.is_empty());
        // All shares are equal, so the largest pool exceeds its share most.
        let pool = of_filters.or_else(|| pools.max_by_key(|pool| pool.bytes))?;
        pool.by_size.last().map(|(_, slot)| *slot)
    }

    /// Whether a log of this pool with `memory` bytes is about as large as the logs that have to free memory first. This includes
    /// a log that has just freed half of its memory, so that it does not grow again at once.
    pub(crate) fn is_largest(&self, pool: PoolId, memory: usize) -> bool {
        let Some(pool) = self.pools.get(&pool) else { return false };
        self.pools.values().all(|other| other.bytes <= pool.bytes)
            && pool.by_size.last().is_some_and(|(largest, _)| *largest <= size_class(memory) + 1)
    }

    pub(super) fn invariants(&self, logs: impl Iterator<Item = (PoolId, LogSlot, usize)> + Clone) {
        let logs = logs.filter(|(_, _, memory)| *memory > 0);
        for (id, pool) in &self.pools {
            let own = logs.clone().filter(|(of, ..)| of == id);
            assert!(
                own.clone().all(|(_, slot, memory)| pool.by_size.contains(&(size_class(memory), slot))),
                "{id:?} lacks a log"
            );
            let counted = own.fold((0, 0), |(count, bytes), (.., memory)| (count + 1, bytes + memory));
            assert_eq!((pool.by_size.len(), pool.bytes), counted, "{id:?} is miscounted");
        }
        assert_eq!(
            self.bytes,
            logs.map(|(.., memory)| memory).sum::<usize>(),
            "the memory of logs is miscounted"
        );
    }
}
