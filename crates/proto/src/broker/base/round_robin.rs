//! Round-robin queue: serves one item per client in each round, however many items a client has queued.
//!
//! It schedules the messages for a full ring, and the handshakes of new connections.

use std::collections::BTreeMap;

/// [`RoundRobin::tidy`] leaves queues with fewer items alone.
const TIDY_MIN: usize = 1024;

/// Maximum number of clients remembered without an item. Otherwise a queue that never empties would remember all of them.
const SERVED_MAX: usize = 64 * 1024;

/// A queue of items `T`. `C` identifies a client.
#[derive(Debug)]
pub struct RoundRobin<T, C = u32> {
    /// Ordered by round, and within a round by arrival.
    items: BTreeMap<(u64, u64), T>,
    /// The round of each client's last item. Clients whose last item was in an earlier round are removed.
    clients: BTreeMap<C, u64>,
    /// The current round, in which each client has at most one item.
    round: u64,
    next_number: u64,
    /// Queue length at which [`RoundRobin::tidy`] next removes obsolete items.
    tidy_at: usize,
}

impl<T, C> Default for RoundRobin<T, C> {
    fn default() -> Self {
        Self { items: BTreeMap::new(), clients: BTreeMap::new(), round: 0, next_number: 0, tidy_at: TIDY_MIN }
    }
}

impl<T, C: Ord> RoundRobin<T, C> {
    pub fn push(&mut self, client: C, item: T) {
        if self.clients.len() > self.items.len() + SERVED_MAX {
            self.clients.clear();
        }
        let round = self.clients.get(&client).map_or(self.round, |last| last + 1);
        self.clients.insert(client, round);
        self.items.insert((round, self.next_number), item);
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

    /// Number of clients that have an item, or have had one in the current round.
    pub(crate) fn clients(&self) -> usize {
        self.clients.len()
    }

    /// Whether a client is one of [`RoundRobin::clients`].
    pub(crate) fn has_client(&self, client: &C) -> bool {
        self.clients.contains_key(client)
    }

    /// Removes obsolete items if the queue has doubled in length since the last cleanup, which takes amortised constant time.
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
        let ((round, _), item) = self.items.pop_first()?;
        if round > self.round {
            self.round = round;
            self.clients.retain(|_, last| *last >= round);
        }
        if self.items.is_empty() {
            self.clients.clear();
        }
        Some(item)
    }

    /// Number of rounds between the first and the last item.
    pub(crate) fn lead_of_last(&self) -> u64 {
        let rounds = self.items.first_key_value().zip(self.items.last_key_value());
        rounds.map_or(0, |(((first, _), _), ((last, _), _))| last - first)
    }

    /// Removes the item that would be served last. It belongs to the client with the most items.
    pub fn pop_last(&mut self) -> Option<T> {
        self.items.pop_last().map(|(_, item)| item)
    }

    /// Removes the round of a client that has left, because another client may get its id.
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
        // New clients start in the current round, not after the remaining items of the first client.
        queue.push(2, 21);
        queue.push(3, 30);
        let rest: Vec<u32> = std::iter::from_fn(|| queue.pop()).collect();
        assert_eq!(rest, [21, 30, 12, 13]);
        assert!(queue.is_empty() && queue.clients.is_empty());
        // A client gains nothing by adding each item just after its previous one was taken.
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
