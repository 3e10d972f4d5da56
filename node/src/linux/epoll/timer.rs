//! Timer that wakes a thread from epoll.
//!
//! A timeout of the wait would be set and cancelled again for each message. Deadlines mostly move to later
//! times, so the timer is left alone until it expires, and is set again then.

use rustix::event::Timespec;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, timerfd_create, timerfd_settime,
};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// A shard registers it edge-triggered, so each expiry is an event, and it never has to be read.
#[derive(Debug)]
pub(crate) struct Timer {
    timer: OwnedFd,
    /// When it expires, in microseconds since the machine started.
    at_us: Option<u64>,
}

impl Timer {
    /// # Errors
    /// No descriptor or memory left.
    pub(crate) fn new() -> std::io::Result<Self> {
        let flags = TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK;
        Ok(Self { timer: timerfd_create(TimerfdClockId::Boottime, flags)?, at_us: None })
    }

    /// Makes it expire at that time or earlier.
    ///
    /// # Errors
    /// The timer is broken.
    pub(crate) fn expire_by(&mut self, at_us: u64) -> std::io::Result<()> {
        // An early wake-up only costs a turn, after which the timer is set again.
        if self.at_us.is_some_and(|set| set <= at_us) {
            return Ok(());
        }
        let it_value = Timespec {
            tv_sec: i64::try_from(at_us / 1_000_000).unwrap_or(i64::MAX),
            tv_nsec: (at_us % 1_000_000 * 1000) as i64,
        };
        let once = Itimerspec { it_interval: Timespec { tv_sec: 0, tv_nsec: 0 }, it_value };
        timerfd_settime(&self.timer, TimerfdTimerFlags::ABSTIME, &once)?;
        self.at_us = Some(at_us);
        Ok(())
    }

    /// Records that the timer has expired.
    pub(crate) fn expired(&mut self) {
        self.at_us = None;
    }
}

impl AsFd for Timer {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.timer.as_fd()
    }
}
