//! Shares of a budget: how much each user has, and which user has most.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

/// A user may keep this many times as much as is free in a budget from which nothing can be taken back.
const KEPT_PER_FREE: usize = 7;

/// Whether a user may bring its own amount to `own`, and thereby such a budget to `total`. One user gets up to seven eighths of it,
/// and as it fills, larger users are refused first.
pub(crate) fn may_keep(own: usize, total: usize, max: usize) -> bool {
    total <= max && own <= (max - total).saturating_mul(KEPT_PER_FREE)
}

/// The most that [`may_keep`] allows one user.
pub(crate) const fn kept_max(max: usize) -> usize {
    max - max.div_ceil(KEPT_PER_FREE + 1)
}

/// The amounts that users have.
#[derive(Debug)]
pub(crate) struct Shares<K> {
    amounts: BTreeMap<K, usize>,
    ranking: Ranking<K>,
    total: usize,
}

impl<K: Copy + Ord> Default for Shares<K> {
    fn default() -> Self {
        Self { amounts: BTreeMap::new(), ranking: Ranking::new(1), total: 0 }
    }
}

impl<K: Copy + Ord + Debug> Shares<K> {
    pub(crate) fn adjust(&mut self, user: K, released: usize, charged: usize) {
        if released == charged {
            return;
        }
        let amount = self.amounts.entry(user).or_default();
        let before = *amount;
        let after = *amount + charged - released;
        *amount = after;
        if after == 0 {
            self.amounts.remove(&user);
        }
        self.ranking.update(user, before, after);
        self.total = self.total + charged - released;
    }

    pub(crate) fn of(&self, user: K) -> usize {
        self.amounts.get(&user).copied().unwrap_or(0)
    }

    pub(crate) const fn total(&self) -> usize {
        self.total
    }

    pub(crate) fn largest(&self) -> Option<K> {
        self.ranking.largest()
    }

    /// Whether [`may_keep`] allows a user to have `more`.
    pub(crate) fn may_keep(&self, user: K, more: usize, max: usize) -> bool {
        may_keep(self.of(user) + more, self.total + more, max)
    }

    /// `items` are all that is charged, with their users.
    pub(crate) fn invariants(&self, items: impl Iterator<Item = (K, usize)>) {
        let total =
            items.inspect(|(user, amount)| assert!(self.of(*user) >= *amount, "{user:?} has too little"));
        let totals = [total.map(|(_, amount)| amount).sum(), self.amounts.values().sum::<usize>()];
        assert_eq!(totals, [self.total; 2], "the shares of users are miscounted");
        self.ranking.invariants(self.amounts.iter().map(|(user, amount)| (*user, *amount)));
    }
}

/// Keys ordered by an amount that their owner stores. Amounts within an eighth of each other may count as equal, so that a small
/// change rarely moves a key.
#[derive(Debug)]
pub(crate) struct Ranking<K> {
    /// Keys with a smaller amount are not listed, and so take no memory here.
    amount_min: usize,
    listed: BTreeSet<(u16, K)>,
}

impl<K: Copy + Ord> Ranking<K> {
    pub(crate) const fn new(amount_min: usize) -> Self {
        Self { amount_min, listed: BTreeSet::new() }
    }

    /// The exponent of an amount and its next three bits.
    fn rank(&self, amount: usize) -> Option<u16> {
        let exponent = amount.checked_ilog2().filter(|_| amount >= self.amount_min)?;
        Some((exponent as u16) << 3 | (amount << amount.leading_zeros() >> (usize::BITS - 4)) as u16 & 7)
    }

    /// Records that the amount of a key has changed.
    pub(crate) fn update(&mut self, key: K, before: usize, after: usize) {
        let before = self.rank(before);
        let after = self.rank(after);
        if before != after {
            if let Some(rank) = before {
                self.listed.remove(&(rank, key));
            }
            self.listed.extend(after.map(|rank| (rank, key)));
        }
    }

    pub(crate) fn largest(&self) -> Option<K> {
        self.listed.last().map(|(_, key)| *key)
    }

    pub(crate) fn invariants(&self, amounts: impl Iterator<Item = (K, usize)>) {
        let ranked = amounts.filter_map(|(key, amount)| Some((self.rank(amount)?, key)));
        let count =
            ranked.inspect(|entry| assert!(self.listed.contains(entry), "a ranking lacks a key")).count();
        assert_eq!(count, self.listed.len(), "a ranking is outdated");
    }
}
