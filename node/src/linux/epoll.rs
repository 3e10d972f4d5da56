//! Linux kernel of the event loop: epoll for sockets, an eventfd as doorbell, and a mailbox of rings.
//!
//! [`drive_epoll`] is the only place where a shard's thread blocks and reads the clock. Nothing here
//! interprets bytes, retries, or has timers.
//!
//! ```text
//!  drive_epoll ──► Loop::turn, Loop::release ──► EpollKernel ─┬─► EpollIo (sockets)
//!       └────────► EpollKernel::wait_until (epoll_pwait2)     └─► Mailbox    (rings)
//! ```

mod doorbell;
mod driver;
mod errno;
mod io;
mod listen;
mod timer;
mod uring;

pub use doorbell::Doorbell;
pub use driver::drive_epoll;
pub use io::{EpollIo, LINUX_MIN, RING_SENDS_MIN, ShardSockets};
pub(crate) use listen::set_connection_options;
pub use listen::{BACKLOG, defer_accept, listen_shards};
pub(crate) use timer::Timer;

use super::clock::Clock;
use crate::shard::kernel::Joined;
use multibeam_model::Time;
use std::time::Duration;

/// Epoll sockets and mailbox of one shard.
pub type EpollKernel<M> = Joined<EpollIo, M>;

impl<M> EpollKernel<M> {
    /// Blocks until a socket event, the doorbell or `timeout`; without a timeout, for as long as it takes.
    /// Then [`crate::shard::kernel::Io::events`] returns the events.
    ///
    /// # Errors
    /// The epoll instance is broken and the shard can't continue. Signals are not errors.
    pub fn wait(&mut self, timeout: Option<Duration>) -> std::io::Result<()> {
        self.io.wait(timeout)
    }

    /// Blocks until a socket event, the doorbell, or the time `until` of `clock`. With `None`, there is no
    /// time limit. It may return earlier without an event.
    ///
    /// # Errors
    /// As [`EpollKernel::wait`].
    pub fn wait_until(&mut self, until: Option<Time>, clock: &Clock) -> std::io::Result<()> {
        if let Some(until) = until {
            self.io.expire_by(clock.boot_us(until))?;
        }
        self.io.wait(None)
    }
}
