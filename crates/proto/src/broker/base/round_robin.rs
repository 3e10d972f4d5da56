//! Queue in which clients have their turns one after the other, however much each of them has in it.
//!
//! For searches, of which each new filter takes one, for places in a ring, and for the handshakes of new connections.

use std::collections::BTreeMap;

/// [`RoundRobin::tidy`] leaves queues with fewer items alone.
const TIDY_MIN: usize = 1024;

/// Clients without an item that are remembered. A queue that never gets empty would keep all that it has ever served.
const SERVED_MAX: usize = 64 * 1024;

/// `C` tells clients apart.
#[derive(Debug)]
pub struct RoundRobin<T, C = u32> {
    /// By turn, and within a turn in the order in which they came.
    items: BTreeMap<(u64, u64), T>,
    /// Turn of the last item of each client. Without those of earlier turns.
    clients: BTreeMap<C, u64>,
    /// The present turn, in which each client has one item.
    turn: u64,
    next_number: u64,
    /// Number of items at which [`RoundRobin::tidy`] looks at them.
    tidy_at: usize,
}

impl<T, C> Default for RoundRobin<T, C> {
    fn default() -> Self {
        Self { items: BTreeMap::new(), clients: BTreeMap::new(), turn: 0, next_number: 0, tidy_at: TIDY_MIN }
    }
}

impl<T, C: Ord> RoundRobin<T, C> {
    pub fn push(&mut self, client: C, item: T) {
        if self.clients.len() > self.items.len() + SERVED_MAX {
            self.clients.clear();
        }
        let turn = self.clients.get(&client).map_or(self.turn, |last| last + 1);
        self.clients.insert(client, turn);
        self.items.insert((turn, self.next_number), item);
        self.next_number += 1;
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.items.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Removes obsolete items once the queue is twice as long as after the last time. So a push takes constant time on
    /// average.
    pub fn tidy(&mut self, is_needed: impl Fn(&T) -> bool) {
        if self.items.len() >= self.tidy_at {
            self.items.retain(|_, item| is_needed(item));
            self.tidy_at = TIDY_MIN.max(2 * self.items.len());
        }
    }

    /// The next item.
    pub fn first(&self) -> Option<&T> {
        self.items.first_key_value().map(|(_, item)| item)
    }

    /// All items in their order.
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.items.values()
    }

    /// Removes the next item.
    pub fn pop(&mut self) -> Option<T> {
        let ((turn, _), item) = self.items.pop_first()?;
        if turn > self.turn {
            self.turn = turn;
            self.clients.retain(|_, last| *last >= turn);
        }
        if self.items.is_empty() {
            self.clients.clear();
        }
        Some(item)
    }

    /// By how many turns the last item is ahead of the first.
    pub(crate) fn lead_of_last(&self) -> u64 {
        let turns = self.items.first_key_value().zip(self.items.last_key_value());
        turns.map_or(0, |(((first, _), _), ((last, _), _))| last - first)
    }

    /// Removes the item that would come last, which is one of the client with the most.
    pub fn pop_last(&mut self) -> Option<T> {
        self.items.pop_last().map(|(_, item)| item)
    }

    /// A client has left. Another one may get its number.
    pub fn remove_client(&mut self, client: C) {
        self.clients.remove(&client);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_take_turns() {
        let mut queue: RoundRobin<u32> = RoundRobin::default();
        (10..14).for_each(|item| queue.push(1, item));
        queue.push(2, 20);
        assert_eq!([queue.pop(), queue.pop(), queue.pop()], [Some(10), Some(20), Some(11)]);
        // They begin in the present turn, not behind what the first client still has.
        queue.push(2, 21);
        queue.push(3, 30);
        let rest: Vec<u32> = std::iter::from_fn(|| queue.pop()).collect();
        assert_eq!(rest, [21, 30, 12, 13]);
        assert!(queue.is_empty() && queue.clients.is_empty());
        // Nor does it help to add each item when the one before it was taken.
        for (client, item) in [(1, 10), (2, 20), (2, 21)] {
            queue.push(client, item);
        }
        assert_eq!(queue.pop(), Some(10));
        queue.push(1, 11);
        let rest: Vec<u32> = std::iter::from_fn(|| queue.pop()).collect();
        assert_eq!(rest, [20, 21, 11]);
    }

    #[test]
    fn obsolete_items_do_not_pile_up() {
        let mut queue: RoundRobin<u32> = RoundRobin::default();
        for item in 0..100_000 {
            queue.push(1, item);
            queue.tidy(|item| item % 1000 == 0);
            assert!(queue.items.len() <= TIDY_MIN);
        }
        assert_eq!(queue.pop(), Some(0));
    }
}
