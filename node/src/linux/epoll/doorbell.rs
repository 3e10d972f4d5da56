//! Doorbell of a shard: an eventfd that wakes a thread from epoll.
//!
//! It is registered edge-triggered, so each write is an event, and the counter never has to be read.

use rustix::event::{EventfdFlags, eventfd};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

/// Wakes one shard. Every producer of its mailbox has a clone.
#[derive(Clone, Debug)]
pub struct Doorbell {
    eventfd: Arc<OwnedFd>,
}

impl Doorbell {
    /// # Errors
    /// No descriptor or memory left.
    pub fn new() -> std::io::Result<Self> {
        Ok(Self { eventfd: Arc::new(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?) })
    }

    /// Wakes the shard. If it is awake, its next wait returns at once.
    pub fn ring(&self) {
        // A write of 1 can fail only after 2^64 - 2 rings, with EAGAIN.
        let rung = rustix::io::write(&self.eventfd, &1u64.to_ne_bytes());
        debug_assert_eq!(rung, Ok(8));
    }
}

impl AsFd for Doorbell {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.eventfd.as_fd()
    }
}
