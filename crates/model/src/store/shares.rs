//! Shares of the disk: how many bytes each user has stored.
//!
//! A store may have millions of users, so they are not counted one by one. [`UserAmounts`] is a count-min
//! sketch (Cormode and Muthukrishnan, 2005): each user adds to one cell in each row, and the smallest of
//! these cells is an upper bound for its amount.

use crate::budget::{Budget, Usage};
use crate::identity::UserId;
use multibeam_random::mix;
use serde::{Deserialize, Serialize};

/// One user in 32,768 has the same cells as another one, and shares its limits. A secret keeps users from
/// choosing such a name.
const ROWS: usize = 3;
const COLUMNS: usize = 32;

/// The column of a user in each row.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserCells([u8; ROWS]);

/// The secret from which a store derives the cells of users. It lasts as long as the store, because cells are
/// stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct CellKey(pub u64);

impl CellKey {
    /// The cells of a user. Each byte of a keyed hash chooses the column in one row.
    pub fn cells(self, user: UserId) -> UserCells {
        let Self(secret) = self;
        let bytes = mix(mix(user.bits() ^ secret).wrapping_add(secret)).to_le_bytes();
        UserCells(std::array::from_fn(|row| bytes[row] % COLUMNS as u8))
    }
}

/// The amounts of all users.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct UserAmounts([[u64; COLUMNS]; ROWS]);

impl UserAmounts {
    fn cells(&mut self, UserCells(columns): UserCells) -> impl Iterator<Item = &mut u64> {
        let Self(rows) = self;
        rows.iter_mut().zip(columns).map(|(row, column)| &mut row[usize::from(column)])
    }

    fn sum<'a>(parts: impl Iterator<Item = &'a Self>) -> Self {
        let mut totals = [[0; COLUMNS]; ROWS];
        for Self(rows) in parts {
            for (total, amount) in totals.as_flattened_mut().iter_mut().zip(rows.as_flattened()) {
                *total += amount;
            }
        }
        Self(totals)
    }

    pub fn add(&mut self, user: UserCells, amount: u64) {
        self.cells(user).for_each(|cell| *cell += amount);
    }

    pub fn subtract(&mut self, user: UserCells, amount: u64) {
        self.cells(user).for_each(|cell| *cell = cell.saturating_sub(amount));
    }
}

/// The users that may not add to a budget, because they have used up their share of it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct RefusedUsers {
    /// For each row, one bit for each column whose amount is beyond the share of a user.
    full_columns: [u32; ROWS],
}

impl RefusedUsers {
    /// Finds the users that may store no further byte. By the rule of [`Budget::lasting`], large users are
    /// refused before the space is used up. `parts` has the amounts of each replica, `used` is at least their
    /// sum, and `free` is the space that is left, all in bytes.
    pub fn new<'a>(parts: impl Iterator<Item = &'a UserAmounts>, used: u64, free: u64) -> Self {
        let budget = Budget::lasting((used + free) as usize);
        let usage = |own: u64| Usage { own: own as usize, total: used as usize, ..Usage::default() };
        let is_refused = |own: u64| !budget.admits(usage(own).with(1));
        // If even a user who had everything may add more, the sketches need not be summed.
        if !is_refused(used) {
            return Self::default();
        }
        let UserAmounts(rows) = UserAmounts::sum(parts);
        let full_columns = rows.map(|row| {
            let mut mask = 0;
            for (column, amount) in row.into_iter().enumerate() {
                mask |= u32::from(is_refused(amount)) << column;
            }
            mask
        });
        Self { full_columns }
    }

    /// Whether no user is refused. That needs a full cell in each row, so one row without any is enough.
    #[must_use]
    pub fn is_empty(self) -> bool {
        self.full_columns.contains(&0)
    }

    /// Whether all cells of a user are full. A single one may be full because of other users.
    #[must_use]
    pub fn contains(self, key: CellKey, user: UserId) -> bool {
        let UserCells(columns) = key.cells(user);
        self.full_columns.iter().zip(columns).all(|(mask, column)| mask & (1 << column) != 0)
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
        assert!(refused(100_000).contains(KEY, large));
        let small_refused = |free| small().filter(|user| refused(free).contains(KEY, *user)).count();
        assert_eq!(small_refused(100_000), 0);
        assert_eq!(small_refused(0), 1000);
    }

    #[test]
    fn users_with_the_same_cells_in_one_store_have_different_ones_in_another() {
        let victim = UserId::new(0);
        let twin = (1..).map(UserId::new).find(|user| KEY.cells(*user) == KEY.cells(victim)).unwrap();
        assert_ne!(CellKey(8).cells(twin), CellKey(8).cells(victim));
    }
}
