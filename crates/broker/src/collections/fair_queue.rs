//! [`FairQueue`]: one queue of items for each user, and the users in a ring. It is the one way to serve users
//! round-robin.
//!
//! The caller decides how many items of a user it takes at a time. The queue allocates only when it grows.

use hashbrown::HashTable;
use multibeam_model::identity::UserId;
use multibeam_random::mix;
use std::collections::VecDeque;

/// The index that stands for no node.
const NONE: u32 = u32::MAX;

/// [`FairQueue::tidy`] leaves queues with fewer items alone.
const TIDY_MIN: usize = 1024;

/// Tells users apart in a queue. A client can't choose it. It is usually the account of the user in the
/// ledger of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct UserKey(pub u32);

impl UserKey {
    /// The key for work that belongs to no known user.
    pub const NONE: Self = Self(u32::MAX);

    /// The key of a user that may have no account on this shard. Do not use it in one queue with the keys of
    /// accounts.
    pub(crate) const fn of(user: UserId, secret: u64) -> Self {
        Self(mix(secret ^ user.bits()) as u32)
    }

    fn hash(self) -> u64 {
        let Self(key) = self;
        mix(key.into())
    }
}

impl Default for UserKey {
    fn default() -> Self {
        Self::NONE
    }
}

#[derive(Debug)]
pub struct FairQueue<T> {
    /// The users that have items. The first one is served next.
    ring: VecDeque<UserKey>,
    lists: HashTable<List>,
    /// Unused nodes are linked from `free`.
    nodes: Vec<Node<T>>,
    free: u32,
    len: usize,
    /// The length at which [`FairQueue::tidy`] next removes obsolete items.
    tidy_at: usize,
}

/// The items of one user.
#[derive(Debug)]
struct List {
    user: UserKey,
    oldest: u32,
    newest: u32,
}

#[derive(Debug)]
struct Node<T> {
    item: Option<T>,
    /// The neighbours in its list. `older` has no meaning for the oldest node.
    older: u32,
    newer: u32,
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        Self {
            ring: VecDeque::new(),
            lists: HashTable::new(),
            nodes: Vec::new(),
            free: NONE,
            len: 0,
            tidy_at: TIDY_MIN,
        }
    }
}

impl<T> FairQueue<T> {
    pub fn is_empty(&self) -> bool {
        self.ring.is_empty()
    }

    /// Number of users that have items.
    pub(crate) fn users(&self) -> usize {
        self.ring.len()
    }

    /// Appends an item to the queue of a user. A user that had no items joins the ring at its end.
    pub fn push(&mut self, user: UserKey, item: T) {
        let at = self.allocate(item);
        if let Some(list) = self.lists.find_mut(user.hash(), |list| list.user == user) {
            self.nodes[list.newest as usize].newer = at;
            self.nodes[at as usize].older = list.newest;
            list.newest = at;
        } else {
            let list = List { user, oldest: at, newest: at };
            self.lists.insert_unique(user.hash(), list, |list| list.user.hash());
            self.ring.push_back(user);
        }
    }

    /// The user that is served next.
    pub(crate) fn first_user(&self) -> Option<UserKey> {
        self.ring.front().copied()
    }

    pub(crate) fn last_user(&self) -> Option<UserKey> {
        self.ring.back().copied()
    }

    /// Removes the first item of the first user. That user stays first if it has more.
    pub(crate) fn pop(&mut self) -> Option<T> {
        let user = self.first_user()?;
        let Ok(mut list) = self.lists.find_entry(user.hash(), |list| list.user == user) else {
            unreachable!("{user:?} is in the ring without items")
        };
        let at = list.get().oldest;
        if at == list.get().newest {
            list.remove();
            self.ring.pop_front();
        } else {
            list.get_mut().oldest = self.nodes[at as usize].newer;
        }
        Some(self.release(at))
    }

    /// Removes the first item of the first user, and moves that user to the end of the ring.
    pub fn pop_and_postpone(&mut self) -> Option<(UserKey, T)> {
        let user = self.first_user()?;
        let item = self.pop()?;
        self.postpone(user);
        Some((user, item))
    }

    /// Whether a user that `may_go` accepts has items.
    pub(crate) fn has_user(&self, may_go: impl Fn(UserKey) -> bool) -> bool {
        self.ring.iter().any(|user| may_go(*user))
    }

    /// As [`FairQueue::pop_and_postpone`], for the first user that `may_go` accepts. It takes a step for each
    /// user before that one, so only a bounded number may be refused.
    pub(crate) fn pop_from(&mut self, may_go: impl Fn(UserKey) -> bool) -> Option<(UserKey, T)> {
        let skipped = self.ring.iter().position(|user| may_go(*user))?;
        self.ring.rotate_left(skipped);
        self.pop_and_postpone()
    }

    /// Moves a user to the end of the ring, if it is the first one.
    pub(crate) fn postpone(&mut self, user: UserKey) {
        if self.first_user() == Some(user) {
            self.ring.rotate_left(1);
        }
    }

    /// Removes the last item of a user. If that is its only one, the user is searched from the end of the
    /// ring.
    pub(crate) fn pop_newest_of(&mut self, user: UserKey) -> Option<T> {
        let mut list = self.lists.find_entry(user.hash(), |list| list.user == user).ok()?;
        let at = list.get().newest;
        if at == list.get().oldest {
            list.remove();
            let index = self.ring.iter().rposition(|other| *other == user);
            self.ring.remove(index.expect("a user with items is in the ring"));
        } else {
            let older = self.nodes[at as usize].older;
            list.get_mut().newest = older;
            self.nodes[older as usize].newer = NONE;
        }
        Some(self.release(at))
    }

    /// Removes obsolete items if the queue has doubled in length since the last cleanup, which takes
    /// amortised constant time. An owner whose items may become obsolete faster than they are served calls
    /// this after each push.
    pub fn tidy(&mut self, is_needed: impl Fn(&T) -> bool) {
        if self.len < self.tidy_at {
            return;
        }
        let mut all = std::mem::take(self);
        while let Some(user) = all.first_user() {
            if let Some(item) = all.pop().filter(&is_needed) {
                self.push(user, item);
            }
        }
        self.tidy_at = TIDY_MIN.max(2 * self.len);
    }

    /// All items. For checks.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.nodes.iter().filter_map(|node| node.item.as_ref())
    }

    /// Frees the memory of the queue if it is empty.
    pub fn release_memory(&mut self) {
        if self.is_empty() {
            *self = Self::default();
        }
    }

    /// Puts an item into a node that is in no list yet, and returns the index of that.
    fn allocate(&mut self, item: T) -> u32 {
        let node = Node { item: Some(item), older: NONE, newer: NONE };
        self.len += 1;
        if self.free == NONE {
            self.nodes.push(node);
            return self.nodes.len() as u32 - 1;
        }
        let at = self.free;
        // An unused node links to the next unused one by `newer`.
        self.free = std::mem::replace(&mut self.nodes[at as usize], node).newer;
        at
    }

    /// Takes the item out of a node that has left its list.
    fn release(&mut self, at: u32) -> T {
        let node = &mut self.nodes[at as usize];
        node.newer = std::mem::replace(&mut self.free, at);
        self.len -= 1;
        node.item.take().expect("a node in a list has an item")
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
            let rest = std::iter::from_fn(|| queue.pop_and_postpone()).map(|(_, item)| item);
            assert_eq!(rest.collect::<Vec<_>>(), [11, 20, 30, 12, 21]);
            assert!(queue.is_empty());
            assert_eq!(queue.nodes.len(), 6);
        }
    }

    #[test]
    fn obsolete_items_do_not_pile_up() {
        let mut queue = FairQueue::default();
        for item in 0..100_000 {
            queue.push(UserKey(item % 3), item);
            queue.tidy(|item| item % 1000 == 0);
            assert!(queue.nodes.len() <= TIDY_MIN);
        }
        assert_eq!([(); 2].map(|()| queue.pop()), [Some(0), Some(3000)]);
    }
}
