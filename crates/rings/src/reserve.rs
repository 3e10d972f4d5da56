//! An amount that several threads borrow from and give back to, such as the unused part of a memory budget.

use crate::sync::{AtomicUsize, Ordering};

/// It counts what is borrowed, which exceeds its size only after [`Reserve::overdraw`].
#[derive(Debug)]
pub struct Reserve {
    size: usize,
    borrowed: AtomicUsize,
}

impl Reserve {
    #[must_use]
    pub fn new(size: usize) -> Self {
        Self { size, borrowed: AtomicUsize::new(0) }
    }

    /// Takes `wanted`, or what is left if that is less. Returns the amount taken.
    pub fn borrow(&self, wanted: usize) -> usize {
        // Relaxed: the number orders no other memory. An empty reserve is only read, so that asking again is
        // cheap.
        let granted = |borrowed: usize| wanted.min(self.size - borrowed);
        let take = |borrowed: usize| (borrowed < self.size).then(|| borrowed + granted(borrowed));
        self.borrowed.try_update(Ordering::Relaxed, Ordering::Relaxed, take).map_or(0, granted)
    }

    /// Takes an amount even if less is left. The other borrowers learn of that from [`Reserve::excess`].
    pub fn overdraw(&self, amount: usize) {
        self.borrowed.fetch_add(amount, Ordering::Relaxed); // Relaxed: as in `borrow`.
    }

    /// How much is left to borrow.
    #[must_use]
    pub fn left(&self) -> usize {
        self.size.saturating_sub(self.borrowed.load(Ordering::Relaxed)) // Relaxed: as in `borrow`.
    }

    /// How much more than its size is borrowed.
    #[must_use]
    pub fn excess(&self) -> usize {
        self.borrowed.load(Ordering::Relaxed).saturating_sub(self.size) // Relaxed: as in `borrow`.
    }

    /// Returns an amount that was borrowed before.
    pub fn give_back(&self, amount: usize) {
        self.borrowed.fetch_sub(amount, Ordering::Relaxed); // Relaxed: as in `borrow`.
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
