//! Fair queue: one queue of items for each user, and the users in a ring.
//!
//! Unlike [`super::round_robin::RoundRobin`], it lets the caller decide how many items of a user it takes at a time, and it
//! allocates only when it grows.

use hashbrown::HashTable;
use multibeam_random::mix;
use std::collections::VecDeque;

const NONE: u32 = u32::MAX;

/// Tells users apart in a queue. A client can't choose it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct UserKey(pub(crate) u32);

impl UserKey {
    fn hash(self) -> u64 {
        mix(self.0.into())
    }
}

#[derive(Debug)]
pub(crate) struct FairQueue<T> {
    /// The users that have items. The first one is served next.
    ring: VecDeque<UserKey>,
    lists: HashTable<List>,
    /// Items, each with the index of the next one of its user. Unused entries are linked from `free`.
    items: Vec<(T, u32)>,
    free: u32,
}

/// The items of one user.
#[derive(Debug)]
struct List {
    user: UserKey,
    first: u32,
    last: u32,
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        Self { ring: VecDeque::new(), lists: HashTable::new(), items: Vec::new(), free: NONE }
    }
}

impl<T: Copy> FairQueue<T> {
    pub(crate) fn is_empty(&self) -> bool {
        self.ring.is_empty()
    }

    /// Number of users that have items.
    pub(crate) fn users(&self) -> usize {
        self.ring.len()
    }

    pub(crate) fn push(&mut self, user: UserKey, item: T) {
        let at = if self.free == NONE {
            self.items.push((item, NONE));
            self.items.len() as u32 - 1
        } else {
            let at = self.free;
            self.free = std::mem::replace(&mut self.items[at as usize], (item, NONE)).1;
            at
        };
        if let Some(list) = self.lists.find_mut(user.hash(), |list| list.user == user) {
            self.items[list.last as usize].1 = at;
            list.last = at;
        } else {
            self.lists
                .insert_unique(user.hash(), List { user, first: at, last: at }, |list| list.user.hash());
            self.ring.push_back(user);
        }
    }

    /// The user that is served next.
    pub(crate) fn first_user(&self) -> Option<UserKey> {
        self.ring.front().copied()
    }

    /// Removes the first item of the first user. That user stays first if it has more.
    pub(crate) fn pop(&mut self) -> Option<T> {
        let user = self.first_user()?;
        let Ok(mut list) = self.lists.find_entry(user.hash(), |list| list.user == user) else {
            unreachable!("{user:?} is in the ring without items")
        };
        let at = list.get().first;
        let (item, next) = self.items[at as usize];
        self.items[at as usize].1 = std::mem::replace(&mut self.free, at);
        if next == NONE {
            list.remove();
            self.ring.pop_front();
        } else {
            list.get_mut().first = next;
        }
        Some(item)
    }

    /// Removes the first item of the first user, and moves that user to the end of the ring.
    pub(crate) fn pop_and_postpone(&mut self) -> Option<(UserKey, T)> {
        let user = self.first_user()?;
        let item = self.pop()?;
        self.postpone(user);
        Some((user, item))
    }

    /// All items. For checks.
    pub(crate) fn iter(&self) -> impl Iterator<Item = T> {
        let linked = |at: u32| self.items.get(at as usize);
        let list = |user: &UserKey| self.lists.find(user.hash(), |list| list.user == *user);
        let entries =
            move |list: &List| std::iter::successors(linked(list.first), move |(_, next)| linked(*next));
        self.ring.iter().filter_map(list).flat_map(entries).map(|(item, _)| *item)
    }

    /// Frees the memory of the queue if it is empty.
    pub(crate) fn release_memory(&mut self) {
        if self.is_empty() {
            *self = Self::default();
        }
    }

    /// Moves a user to the end of the ring, if it is the first one.
    pub(crate) fn postpone(&mut self, user: UserKey) {
        if self.first_user() == Some(user) {
            self.ring.rotate_left(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_take_turns_and_entries_are_reused() {
        let mut queue = FairQueue::default();
        for _ in 0..2 {
            for item in [10, 11, 12, 20, 30, 21] {
                queue.push(UserKey(item / 10), item);
            }
            assert_eq!(queue.pop(), Some(10));
            let rest = std::iter::from_fn(|| {
                let user = queue.first_user()?;
                let item = queue.pop();
                queue.postpone(user);
                item
            });
            assert_eq!(rest.collect::<Vec<_>>(), [11, 20, 30, 12, 21]);
            assert!(queue.is_empty() && queue.items.len() == 6);
        }
    }
}
