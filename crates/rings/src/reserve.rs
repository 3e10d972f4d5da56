//! An amount that several threads borrow from and give back to, such as the unused part of a memory budget.

use crate::sync::{AtomicUsize, Ordering};

/// The sum of what is left and what is borrowed never changes.
#[derive(Debug)]
pub struct Reserve(AtomicUsize);

impl Reserve {
    #[must_use]
    pub fn new(amount: usize) -> Self {
        Self(AtomicUsize::new(amount))
    }

    /// Takes `wanted`, or what is left if that is less. Returns the amount taken.
    pub fn borrow(&self, wanted: usize) -> usize {
        // Relaxed: the number orders no other memory. An empty reserve is only read, so that asking again is cheap.
        let take = |left: usize| (left > 0).then(|| left.saturating_sub(wanted));
        self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, take).map_or(0, |left| left.min(wanted))
    }

    /// Returns an amount that was borrowed before.
    pub fn give_back(&self, amount: usize) {
        self.0.fetch_add(amount, Ordering::Relaxed); // Relaxed: as in `borrow`.
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_together_borrow_exactly_what_there_is() {
        let reserve = Reserve::new(100_001);
        let borrow_all =
            || std::iter::repeat_with(|| reserve.borrow(7)).take_while(|got| *got > 0).sum::<usize>();
        let borrowed = std::thread::scope(|scope| {
            [(); 3].map(|()| scope.spawn(borrow_all)).map(|thread| thread.join().unwrap())
        });
        assert_eq!(borrowed.iter().sum::<usize>(), 100_001);
        reserve.give_back(5);
        assert_eq!(reserve.borrow(7), 5);
    }
}
