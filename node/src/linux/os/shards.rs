//! Threads of the shards.

use super::mailbox::{Mailboxes, RingMailbox};
use crate::linux::clock::Clock;
use crate::linux::epoll::{
    EpollIo, EpollKernel, RING_SENDS_MIN, ShardSockets, defer_accept, drive_epoll, listen_shards,
};
use crate::linux::monitor::{Profile, Sampler};
use crate::platform::{ShardError, ShardsSetup, Started};
use crate::shard::event_loop::Loop;
use std::any::Any;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::thread;
use tokio::sync::mpsc;

type Kernel = EpollKernel<RingMailbox>;

/// Completes when every shard has ended, or as soon as one has failed.
#[derive(Debug)]
pub struct ShardsEnded {
    results: mpsc::Receiver<Result<(), ShardError>>,
    running: usize,
}

impl Future for ShardsEnded {
    type Output = Result<(), ShardError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        while self.running > 0 {
            match self.results.poll_recv(cx) {
                Poll::Pending => return Poll::Pending,
                Poll::Ready(Some(Ok(()))) => self.running -= 1,
                Poll::Ready(Some(Err(error))) => return Poll::Ready(Err(error)),
                Poll::Ready(None) => return Poll::Ready(Err(ShardError::NoResult)),
            }
        }
        Poll::Ready(Ok(()))
    }
}

/// Prefix of the thread names of shards.
const SHARD_THREAD: &str = "shard-";

/// Binds all listeners, then starts one thread per shard, each with at most `sockets_max` connections. Each
/// thread calls `make` with its index and its kernel, runs the resulting loop, and passes its stack samples
/// to `profile`.
pub(super) fn start<F>(
    clock: Clock,
    profile: &Arc<Profile>,
    setup: &ShardsSetup,
    sockets_max: usize,
    make: F,
) -> io::Result<Started<RingMailbox, ShardsEnded>>
where
    F: Fn(usize, Kernel) -> Loop<Kernel> + Clone + Send + 'static,
{
    let (listening, listeners) = listen_shards(setup.listen, setup.shards)?;
    let mut listeners: Vec<_> = listeners.into_iter().map(|listener| vec![listener]).collect();
    for address in &setup.further_listeners {
        let (_, further) = listen_shards(*address, setup.shards)?;
        listeners.iter_mut().zip(further).for_each(|(own, listener)| own.push(listener));
    }
    listeners.iter().flatten().try_for_each(defer_accept)?;
    let open = |listeners| ShardSockets::open(listeners, sockets_max);
    let sockets = listeners.into_iter().map(open).collect::<io::Result<Vec<_>>>()?;
    let doorbells = sockets.iter().map(ShardSockets::doorbell).collect();
    let Mailboxes {
        shards: mailboxes,
        runtime: mailbox,
        links: links_mailbox,
        admin: admin_mailbox,
        store: store_mailbox,
        api: api_mailboxes,
    } = Mailboxes::new(doorbells, setup.ring_commands, setup.ring_replies);
    // Each shard sends one result, so the channel is never full.
    let (result, results) = mpsc::channel(setup.shards);
    for (index, (sockets, mailbox)) in sockets.into_iter().zip(mailboxes).enumerate() {
        let make = make.clone();
        let result = result.clone();
        let profile = Arc::clone(profile);
        thread::Builder::new().name(format!("{SHARD_THREAD}{index}")).spawn(move || {
            let shard = || {
                let mut io = EpollIo::new(sockets);
                // All shards get the same answer, so only one reports it.
                if let (Err(error), 0) = (io.use_io_uring(RING_SENDS_MIN), index) {
                    tracing::info!(%error, "io_uring is not available, so each send is a system call");
                }
                let kernel = EpollKernel::new(io, mailbox);
                tracing::debug!(shard = index, "shard started");
                drive_epoll(&mut make(index, kernel), clock, Sampler::new(profile, clock))
            };
            // Unwind safe: the loop is dropped here and not used again.
            let end = match catch_unwind(AssertUnwindSafe(shard)) {
                Ok(Ok(())) => Ok(()),
                Ok(Err(error)) => Err(ShardError::Failed { index, error }),
                Err(panic) => {
                    Err(ShardError::Panicked { index, message: panic_text(panic.as_ref()).to_owned() })
                }
            };
            if let Err(error) = &end {
                tracing::warn!(shard = index, error = error.to_string(), "shard failed");
            }
            let _ = result.try_send(end);
        })?;
    }
    let ended = ShardsEnded { results, running: setup.shards };
    Ok(Started { listening, mailbox, links_mailbox, admin_mailbox, store_mailbox, api_mailboxes, ended })
}

/// Whether a thread of this name is a shard, which catches its panics.
pub fn is_shard(thread: &str) -> bool {
    thread.starts_with(SHARD_THREAD)
}

/// The first line of a panic's message.
fn panic_text(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    let text = text.or_else(|| panic.downcast_ref::<String>().map(String::as_str));
    text.and_then(|text| text.lines().next()).unwrap_or("no message")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn panic_of_a_shard_is_reported_with_its_number() {
        let listen = "127.0.0.1:0".parse().expect("an address");
        let setup = ShardsSetup {
            listen,
            further_listeners: Vec::new(),
            shards: 2,
            ring_commands: 1,
            ring_replies: 1,
        };
        let make = |index, _| -> Loop<Kernel> { panic!("injected in {index}\nand more") };
        let clock = Clock::start();
        let started = start(clock, &Arc::new(Profile::new(clock)), &setup, usize::MAX, make)
            .expect("the system has descriptors");
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        let error = runtime.block_on(started.ended).expect_err("both have panicked").to_string();
        assert!(
            ["shard 0 panicked: injected in 0", "shard 1 panicked: injected in 1"].contains(&&*error),
            "{error}"
        );
    }
}
