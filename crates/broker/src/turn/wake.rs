//! [`Wake`]: when an owner needs the next turn for work that it has deferred.
//!
//! Each owner reports one such value, and `Shard::wake` combines them. Work that waits for
//! an event, such as a reply or a free slot in a ring, is not reported, because that event causes a turn.

use multibeam_model::Time;

/// When a turn has to run even if no event arrives. The more urgent value is the smaller one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[must_use]
pub enum Wake {
    /// Work is left, so the event loop must not sleep.
    Now,
    /// A timer expires at this time.
    At(Time),
    /// Only an event can cause work.
    Idle,
}

impl Wake {
    pub const fn now_if(has_work: bool) -> Self {
        if has_work { Self::Now } else { Self::Idle }
    }

    /// [`Wake::Idle`] if there is no time.
    pub fn at(time: Option<Time>) -> Self {
        time.map_or(Self::Idle, Self::At)
    }

    /// The most urgent of these values.
    pub fn earliest<const N: usize>(all: [Self; N]) -> Self {
        all.into_iter().fold(Self::Idle, Self::min)
    }

    /// Whether the work may be done at this time.
    #[must_use]
    pub fn is_due(self, now: Time) -> bool {
        self <= Self::At(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn most_urgent_value_wins() {
        assert_eq!(Wake::earliest([Wake::Idle, Wake::At(Time(7)), Wake::At(Time(5))]), Wake::At(Time(5)));
        assert_eq!(Wake::earliest([Wake::At(Time(0)), Wake::Now]), Wake::Now);
        assert_eq!(Wake::earliest([]), Wake::Idle);
        let due =
            [Wake::Now, Wake::At(Time(5)), Wake::At(Time(6)), Wake::Idle].map(|wake| wake.is_due(Time(5)));
        assert_eq!(due, [true, true, false, false]);
    }
}
