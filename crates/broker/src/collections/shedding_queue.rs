//! [`SheddingQueue`]: a fair queue that is kept short by turning away the newest item of the user with the
//! most items.

use super::fair_queue::{FairQueue, UserKey};
use multibeam_model::budget::Shares;

/// See the module's documentation. Its owner decides when it is too long.
#[derive(Debug)]
pub struct SheddingQueue<T> {
    queue: FairQueue<T>,
    counts: Shares<UserKey>,
}

impl<T> Default for SheddingQueue<T> {
    fn default() -> Self {
        Self { queue: FairQueue::default(), counts: Shares::default() }
    }
}

impl<T> SheddingQueue<T> {
    pub fn push(&mut self, user: UserKey, item: T) {
        self.queue.push(user, item);
        self.counts.charge(user, 1);
    }

    /// Removes the next item. Users are served round-robin.
    pub fn pop(&mut self) -> Option<T> {
        let (user, item) = self.queue.pop_and_postpone()?;
        self.counts.release(user, 1);
        if self.queue.is_empty() {
            self.queue.release_memory();
        }
        Some(item)
    }

    /// Removes the newest item of the user with the most items. If each user has one, that is the item that
    /// would be served last.
    pub fn shed(&mut self) -> Option<T> {
        let user =
            if self.most_of_one_user() > 1 { self.counts.largest()? } else { self.queue.last_user()? };
        self.counts.release(user, 1);
        self.queue.pop_newest_of(user)
    }

    #[must_use]
    pub const fn len(&self) -> usize {
        self.counts.total()
    }

    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The number of items of the user with the most, or of one with at least seven eighths as many.
    pub(crate) fn most_of_one_user(&self) -> usize {
        self.counts.largest_amount()
    }

    /// Number of users that have items.
    pub(crate) fn users(&self) -> usize {
        self.queue.users()
    }

    pub(crate) fn has_user(&self, user: UserKey) -> bool {
        self.counts.of(user) > 0
    }

    /// The user that is served next.
    pub(crate) fn first_user(&self) -> Option<UserKey> {
        self.queue.first_user()
    }

    /// All items. For checks.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.queue.iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn largest_user_loses_its_newest_item_first() {
        let mut queue = SheddingQueue::default();
        for item in [30, 10, 11, 12, 20] {
            queue.push(UserKey(item / 10), item);
        }
        assert_eq!([(); 3].map(|()| queue.shed()), [Some(12), Some(11), Some(20)]);
        assert_eq!([(); 3].map(|()| queue.pop()), [Some(30), Some(10), None]);
        assert!(queue.is_empty());
        assert_eq!(queue.shed(), None);
    }
}
