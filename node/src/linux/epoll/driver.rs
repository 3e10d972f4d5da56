//! Driver of the event loop on epoll: reads the clock and waits for events between turns.

use super::EpollKernel;
use crate::linux::clock::Clock;
use crate::linux::heap;
use crate::linux::monitor::Sampler;
use crate::shard::event_loop::{Loop, Next};
use crate::shard::kernel::Mailbox;
use std::time::Duration;

/// Runs a shard on the current thread until it stops.
///
/// # Errors
/// The shard's epoll instance is broken. Its connections are closed with the loop.
pub fn drive_epoll<M: Mailbox>(
    event_loop: &mut Loop<EpollKernel<M>>,
    clock: Clock,
    mut sampler: Sampler,
) -> std::io::Result<()> {
    loop {
        let began = clock.now();
        event_loop.turn(began);
        // The clock is read again, because the lease may have ended while the input was handled.
        let next = event_loop.release(clock.now());
        // Trimming takes long, so it only runs when the shard has nothing else to do.
        if matches!(next, Next::Sleep(_)) && event_loop.should_trim_heap() {
            heap::trim();
        }
        event_loop.add_busy_time(clock.now().since(began));
        sampler.end_turn(began, event_loop.settings());
        match next {
            Next::Again => event_loop.kernel().wait(Some(Duration::ZERO))?,
            Next::Sleep(until) => event_loop.kernel().wait_until(until, &clock)?,
            Next::Done => return Ok(()),
        }
    }
}
