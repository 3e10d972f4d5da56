//! [`Budget`]: the one rule by which users share a limited amount, such as the memory for one purpose.
//!
//! The owner of the amount counts what each user has, usually in [`Shares`], and asks its budget what to do.
//! The answer depends on whether the owner can take something back from a user:
//!
//! * [`Budget::lasting`] refuses a user that would have more than seven times as much as is free. It takes
//!   nothing back.
//! * [`Budget::revocable`] refuses all but smaller users if only the reserve is left. The largest user has to
//!   give something up if half of the reserve is used.
//! * [`Budget::evictable`] refuses no user. The largest one has to give something up if the limit is
//!   exceeded.
//!
//! A user counts as smaller only if the largest one has more than twice as much, so two users never displace
//! each other in turn. `docs/internals/architecture.md` lists the main budgets.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

/// A user may keep this many times as much as is free in a lasting budget.
const KEPT_PER_FREE: usize = 7;

/// One part in this many of a lasting budget is reserved for small users, see [`Budget::sparing`].
const SPARED_PART: usize = 32;

/// A limit with the rule for sharing it. See the module's documentation.
#[derive(Clone, Copy, Debug)]
pub struct Budget {
    max: usize,
    kind: Kind,
    /// A user with at most this much never has to give way.
    spared: usize,
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    Lasting,
    Revocable { reserve: usize },
    Evictable,
}

/// The amounts on which a decision about one user depends.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// What that user has.
    pub own: usize,
    /// What all users have together.
    pub total: usize,
    /// What the largest user has. A lasting budget does not need it.
    pub largest: usize,
}

impl Usage {
    /// Whether the user is a smaller one.
    #[must_use]
    pub const fn is_smaller(self) -> bool {
        self.largest > 2 * self.own
    }

    /// The amounts after the user has taken `more`.
    #[must_use]
    pub const fn with(self, more: usize) -> Self {
        Self { own: self.own + more, total: self.total + more, largest: self.largest }
    }
}

impl Budget {
    /// A budget from which nothing can be taken back. One user gets up to seven eighths of it, and as it
    /// fills, larger users are refused first.
    #[must_use]
    pub const fn lasting(max: usize) -> Self {
        Self { max, kind: Kind::Lasting, spared: 0 }
    }

    /// A budget from which the owner can take something back, for example by closing a connection. One part
    /// in `reserve_part` is kept for smaller users.
    #[must_use]
    pub const fn revocable(max: usize, reserve_part: usize) -> Self {
        Self { max, kind: Kind::Revocable { reserve: max / reserve_part }, spared: 0 }
    }

    /// A budget that takes everything, and evicts what is beyond its limit.
    #[must_use]
    pub const fn evictable(max: usize) -> Self {
        Self { max, kind: Kind::Evictable, spared: 0 }
    }

    /// The same budget, in which a user with at most one part in `part` of it never has to give way. A
    /// lasting budget keeps its last 32nd for such users, because a few large ones could otherwise leave
    /// nothing.
    #[must_use]
    pub const fn sparing(self, part: usize) -> Self {
        Self { spared: self.max / part, ..self }
    }

    /// Whether a user may have these amounts, which include what it asks for. The module's documentation has
    /// the rule for each kind of budget.
    #[must_use]
    pub const fn admits(self, usage: Usage) -> bool {
        match self.kind {
            Kind::Evictable => true,
            _ if usage.total > self.max => false,
            Kind::Lasting => {
                let free = self.max - usage.total;
                // The last part is kept for small users, because a few large ones together could otherwise
                // leave nothing.
                let takes_from_reserve =
                    self.spared > 0 && self.is_large(usage.own) && free < self.max / SPARED_PART;
                !takes_from_reserve && usage.own <= free.saturating_mul(KEPT_PER_FREE)
            }
            Kind::Revocable { reserve } => usage.total <= self.max - reserve || self.favours(usage),
        }
    }

    /// Whether the largest user has to give way to this one, if it comes to that.
    #[must_use]
    pub const fn favours(self, usage: Usage) -> bool {
        usage.is_smaller() && self.is_large(usage.largest)
    }

    /// Whether so much is used that the largest user has to give something up, if it [is
    /// large](Budget::is_large).
    #[must_use]
    pub const fn is_short(self, total: usize) -> bool {
        match self.kind {
            Kind::Lasting => false,
            // The other half lets smaller users in while the owner is still taking something back.
            Kind::Revocable { reserve } => total > self.max - reserve / 2,
            Kind::Evictable => total > self.max,
        }
    }

    /// Whether a user with this amount may have to give way.
    #[must_use]
    pub const fn is_large(self, amount: usize) -> bool {
        amount > self.spared
    }

    /// The most that a user gets if it is the only one.
    #[must_use]
    pub const fn single_user_max(self) -> usize {
        match self.kind {
            Kind::Lasting => self.max - self.max.div_ceil(KEPT_PER_FREE + 1),
            Kind::Revocable { reserve } => self.max - reserve,
            Kind::Evictable => self.max,
        }
    }
}

/// The amounts that users have.
#[derive(Debug)]
pub struct Shares<K> {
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
    /// Shares in which [`Shares::largest`] finds only a user that is large in this budget. The others then
    /// take less memory.
    pub const fn of_large_users(budget: Budget) -> Self {
        Self::ranking_from(budget.spared + 1)
    }

    /// As [`Shares::of_large_users`], for a budget whose limit changes. No user with less than `amount_min`
    /// is large in it.
    pub const fn ranking_from(amount_min: usize) -> Self {
        Self { amounts: BTreeMap::new(), ranking: Ranking::new(amount_min), total: 0 }
    }

    pub fn charge(&mut self, user: K, amount: usize) {
        self.adjust(user, 0, amount);
    }

    pub fn release(&mut self, user: K, amount: usize) {
        self.adjust(user, amount, 0);
    }

    /// Releases one amount of a user and charges another one. A user that has nothing left takes no memory
    /// here.
    pub fn adjust(&mut self, user: K, released: usize, charged: usize) {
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

    pub fn of(&self, user: K) -> usize {
        self.amounts.get(&user).copied().unwrap_or(0)
    }

    /// The number of users that have anything.
    pub fn users(&self) -> usize {
        self.amounts.len()
    }

    pub const fn total(&self) -> usize {
        self.total
    }

    /// The user with the most, or one with at least seven eighths as much.
    pub fn largest(&self) -> Option<K> {
        self.ranking.largest()
    }

    pub fn largest_amount(&self) -> usize {
        self.largest().map_or(0, |largest| self.of(largest))
    }

    pub fn usage(&self, user: K) -> Usage {
        Usage { own: self.of(user), total: self.total, largest: self.largest_amount() }
    }

    /// Whether a small user may take `more` from the part of a lasting budget that is [kept for such
    /// users](Budget::sparing), however much the large users hold. It visits the large users, so ask
    /// [`Budget::admits`] first.
    pub fn fits_into_reserve(&self, budget: Budget, user: K, more: usize) -> bool {
        if budget.is_large(self.of(user) + more) {
            return false;
        }
        let amounts = self.ranking.down_to(budget.spared).map(|user| self.of(user));
        let large: usize = amounts.filter(|amount| budget.is_large(*amount)).sum();
        self.total - large + more <= budget.max / SPARED_PART
    }

    /// `items` are all that is charged, with their users.
    pub fn invariants(&self, items: impl Iterator<Item = (K, usize)>) {
        let mut charged = 0;
        for (user, amount) in items {
            assert!(self.of(user) >= amount, "{user:?} has too little");
            charged += amount;
        }
        assert_eq!(charged, self.total, "the shares of users are miscounted");
        assert_eq!(self.amounts.values().sum::<usize>(), self.total, "the shares of users are miscounted");
        self.ranking.invariants(self.amounts.iter().map(|(user, amount)| (*user, *amount)));
    }
}

/// Keys ordered by an amount that their owner stores. Amounts within an eighth of each other may count as
/// equal, so that a small change rarely moves a key.
#[derive(Debug)]
pub struct Ranking<K> {
    /// Keys with a smaller amount are not listed, and so take no memory here.
    amount_min: usize,
    listed: BTreeSet<(u16, K)>,
}

impl<K: Copy + Ord> Ranking<K> {
    pub const fn new(amount_min: usize) -> Self {
        Self { amount_min, listed: BTreeSet::new() }
    }

    /// The exponent of an amount and its next three bits, like a tiny floating-point number. `None` if the
    /// amount is not listed.
    fn rank(&self, amount: usize) -> Option<u16> {
        let exponent = amount.checked_ilog2().filter(|_| amount >= self.amount_min)?;
        let highest_four_bits = amount << amount.leading_zeros() >> (usize::BITS - 4);
        // The highest bit is always set, so it is left out.
        Some((exponent as u16) << 3 | (highest_four_bits as u16 & 7))
    }

    /// Records that the amount of a key has changed.
    pub fn update(&mut self, key: K, before: usize, after: usize) {
        let before = self.rank(before);
        let after = self.rank(after);
        if before != after {
            if let Some(rank) = before {
                self.listed.remove(&(rank, key));
            }
            self.listed.extend(after.map(|rank| (rank, key)));
        }
    }

    pub fn largest(&self) -> Option<K> {
        self.listed.last().map(|(_, key)| *key)
    }

    /// The keys with a larger amount than this one, and some with about the same.
    fn down_to(&self, amount: usize) -> impl Iterator<Item = K> {
        let lowest = self.rank(amount).unwrap_or(0);
        self.listed.iter().rev().take_while(move |(rank, _)| *rank >= lowest).map(|(_, key)| *key)
    }

    pub fn invariants(&self, amounts: impl Iterator<Item = (K, usize)>) {
        let ranked = amounts.filter_map(|(key, amount)| Some((self.rank(amount)?, key)));
        let count =
            ranked.inspect(|entry| assert!(self.listed.contains(entry), "a ranking lacks a key")).count();
        assert_eq!(count, self.listed.len(), "a ranking is outdated");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What a user gets if it takes as much as it can, after another one has taken `other`.
    fn taken_beside(other: usize, budget: Budget) -> usize {
        let usage = |own: usize| Usage { own, total: own + other, largest: other.max(own - 1) };
        (1..=2 * budget.max).take_while(|own| budget.admits(usage(*own))).count()
    }

    #[test]
    fn no_user_takes_all_of_a_budget_that_refuses() {
        for budget in [Budget::lasting(1024), Budget::revocable(1024, 16).sparing(64)] {
            let first = taken_beside(0, budget);
            assert_eq!(first, budget.single_user_max());
            let second = taken_beside(first, budget);
            assert!(second >= 64, "{budget:?} gives {first} and {second}");
            assert!(first + second <= 1024, "{budget:?} gives {first} and {second}");
        }
    }

    #[test]
    fn reserve_is_only_for_users_that_are_smaller_than_a_large_one() {
        let budget = Budget::revocable(1024, 16).sparing(64);
        let admits = |own, largest| budget.admits(Usage { own, total: 1000, largest });
        assert_eq!([admits(49, 100), admits(50, 100), admits(1, 16)], [true, false, false]);
        assert_eq!([992, 993].map(|total| budget.is_short(total)), [false, true]);
    }
}
