//! Shares of the disk: how many bytes each user has stored.
//!
//! A store may have millions of users, so they are not counted one by one. [`UserAmounts`] is a count-min sketch (Cormode and
//! Muthukrishnan, 2005): each user adds to one cell in each row, and the smallest of these cells is an upper bound for its amount.

use crate::broker::base::budget::{Budget, Usage};
use crate::broker::base::identity::UserId;
use multibeam_random::mix;
use serde::{Deserialize, Serialize};

/// One user in 32,768 has the same cells as another one, and shares its limits. A secret keeps users from choosing such a name.
const ROWS: usize = 3;
const COLUMNS: usize = 32;

/// The column of a user in each row.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UserCells([u8; ROWS]);

/// The secret from which a store derives the cells of users. It lasts as long as the store, because cells are stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct CellKey(pub u64);

impl CellKey {
    pub(crate) fn cells(self, user: UserId) -> UserCells {
        let bytes = mix(mix(user.bits() ^ self.0).wrapping_add(self.0)).to_le_bytes();
        UserCells(std::array::from_fn(|row| bytes[row] % COLUMNS as u8))
    }
}

/// The amounts of all users.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct UserAmounts([[u64; COLUMNS]; ROWS]);

impl UserAmounts {
    fn cells(&mut self, user: UserCells) -> impl Iterator<Item = &mut u64> {
        self.0.iter_mut().zip(user.0).map(|(row, column)| &mut row[usize::from(column)])
    }

    fn sum<'a>(parts: impl Iterator<Item = &'a Self>) -> Self {
        let mut sum = Self::default();
        for part in parts {
            sum.0.as_flattened_mut().iter_mut().zip(part.0.as_flattened()).for_each(|(sum, own)| *sum += own);
        }
        sum
    }

    pub(crate) fn add(&mut self, user: UserCells, amount: u64) {
        self.cells(user).for_each(|cell| *cell += amount);
    }

    pub(crate) fn subtract(&mut self, user: UserCells, amount: u64) {
        self.cells(user).for_each(|cell| *cell = cell.saturating_sub(amount));
    }
}

/// The users that may not add to a budget, because they have used up their share of it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct RefusedUsers([u32; ROWS]);

impl RefusedUsers {
    /// Applies the rule of [`Budget::lasting`]. `parts` has the amounts of each replica, and `used` is at least their sum.
    pub fn new<'a>(parts: impl Iterator<Item = &'a UserAmounts>, used: u64, free: u64) -> Self {
        let budget = Budget::lasting((used + free) as usize);
        let usage = |own: u64| Usage { own: own as usize, total: used as usize, ..Usage::default() };
        let is_refused = |own: u64| !budget.admits(usage(own).with(1));
        if !is_refused(used) {
            return Self::default();
        }
        let sum = UserAmounts::sum(parts);
        let mask = |row: [u64; COLUMNS]| {
            row.iter().rev().fold(0, |mask, own| mask << 1 | u32::from(is_refused(*own)))
        };
        Self(sum.0.map(mask))
    }

    #[must_use]
    pub fn is_empty(self) -> bool {
        self.0.contains(&0)
    }

    #[must_use]
    pub fn contains(self, key: CellKey, user: UserId) -> bool {
        self.0.iter().zip(key.cells(user).0).all(|(mask, column)| mask >> column & 1 == 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: CellKey = CellKey(7);

    #[test]
    fn largest_user_is_refused_first() {
        let large = UserId::new(0);
        let mut amounts = UserAmounts::default();
        amounts.add(KEY.cells(large), 800_000);
        let small = || (1..=1000).map(UserId::new);
        small().for_each(|user| amounts.add(KEY.cells(user), 100));
        let refused = |free| RefusedUsers::new([&amounts].into_iter(), 900_000, free);
        assert!(refused(120_000).is_empty());
        assert!(
            refused(100_000).contains(KEY, large)
                && !small().any(|user| refused(100_000).contains(KEY, user))
        );
        assert!(small().all(|user| refused(0).contains(KEY, user)));
    }

    #[test]
    fn users_with_the_same_cells_in_one_store_have_different_ones_in_another() {
        let victim = UserId::new(0);
        let twin = (1..).map(UserId::new).find(|user| KEY.cells(*user) == KEY.cells(victim)).unwrap();
        assert_ne!(CellKey(8).cells(twin), CellKey(8).cells(victim));
    }
}
