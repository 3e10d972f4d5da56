//! Tokio runtime for openraft, with seeded randomness and with times of its own.
//!
//! openraft draws one random number when a node starts, before it first awaits anything. [`start`] seeds it,
//! which makes simulated runs repeatable.
//!
//! openraft 0.9 derives its tick and the time-out of an append from one setting. So a disk or a network that
//! is slower than a heartbeat would keep it from ever committing. This runtime separates the two: ticks come
//! every [`TICK`], and an RPC has at least [`crate::Settings::timeout`].
//!
//! Only a leader acts on a tick, by sending heartbeats. The other nodes have none, which saves their
//! wake-ups.

use crate::types::Raft;
use multibeam_random::Random;
use openraft::error::Fatal;
use openraft::metrics::RaftServerMetrics;
use openraft::{AsyncRuntime, EmptyNode, OptionalSend, ServerState, TokioRuntime};
use rand_core::{Error, RngCore, impls};
use std::cell::Cell;
use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::Duration;
use tokio::sync::watch;

/// Interval of a leader's heartbeats. They tell it whether a majority still follows, and bring a restarted
/// node up to date.
const TICK: Duration = Duration::from_millis(200);

/// What the runtime knows of a node.
#[derive(Debug, Default)]
struct Server {
    rpc_timeout: Duration,
    /// Its role, once it has started.
    metrics: OnceLock<watch::Receiver<RaftServerMetrics<u64, EmptyNode>>>,
}

tokio::task_local! {
    /// The node that a task of openraft belongs to.
    static SERVER: Arc<Server>;
}

thread_local! {
    static STATE: Cell<Option<Random>> = const { Cell::new(None) };
}

/// Runs `new`, which starts a node.
pub(crate) async fn start(
    seed: u64,
    rpc_timeout: Duration,
    new: impl Future<Output = Result<Raft, Fatal<u64>>>,
) -> Result<Raft, Fatal<u64>> {
    let server = Arc::new(Server { rpc_timeout, metrics: OnceLock::new() });
    let raft = SERVER.scope(Arc::clone(&server), with_seed(seed, new)).await?;
    server.metrics.get_or_init(|| raft.server_metrics());
    Ok(raft)
}

pub(crate) fn needs_ticks(server: &RaftServerMetrics<u64, EmptyNode>) -> bool {
    server.state == ServerState::Leader
}

/// Runs `work`. Random numbers drawn in its first step come from `seed`.
async fn with_seed<F: Future>(seed: u64, work: F) -> F::Output {
    let mut work: Pin<&mut F> = pin!(work);
    let mut first = Some(Random::new(seed));
    std::future::poll_fn(|context| {
        STATE.set(first.take());
        let poll: Poll<F::Output> = work.as_mut().poll(context);
        STATE.set(None);
        poll
    })
    .await
}

/// Random numbers from the seed that [`with_seed`] has set.
#[derive(Debug)]
pub(crate) struct Draw;

impl RngCore for Draw {
    fn next_u32(&mut self) -> u32 {
        (self.next_u64() >> 32) as u32
    }

    fn next_u64(&mut self) -> u64 {
        let mut random = STATE.take().expect("openraft draws only when a node starts");
        let number = random.next_u64();
        STATE.set(Some(random));
        number
    }

    fn fill_bytes(&mut self, bytes: &mut [u8]) {
        impls::fill_bytes_via_next(self, bytes);
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Error> {
        self.fill_bytes(bytes);
        Ok(())
    }
}

/// See [the module](self).
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct SeededTokio;

impl AsyncRuntime for SeededTokio {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = Pin<Box<dyn Future<Output = ()> + Send + Sync>>;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = Draw;
    type OneshotSender<T: OptionalSend> = <TokioRuntime as AsyncRuntime>::OneshotSender<T>;
    type OneshotReceiverError = <TokioRuntime as AsyncRuntime>::OneshotReceiverError;
    type OneshotReceiver<T: OptionalSend> = <TokioRuntime as AsyncRuntime>::OneshotReceiver<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        TokioRuntime::spawn(SERVER.scope(SERVER.try_get().unwrap_or_default(), future))
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        Box::pin(TokioRuntime::sleep(duration))
    }

    /// openraft calls this only to wait for its next tick.
    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        let server = SERVER.try_with(|server| server.metrics.get().cloned()).ok().flatten();
        Box::pin(async move {
            if let Some(mut server) = server {
                // After an error openraft has stopped, which the tick notices.
                let _ = server.wait_for(needs_ticks).await;
            }
            TokioRuntime::sleep_until(deadline + TICK).await;
        })
    }

    /// In its own tasks, openraft calls this only for RPCs.
    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        let least = SERVER.try_with(|server| server.rpc_timeout).unwrap_or_default();
        TokioRuntime::timeout(duration.max(least), future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(error)
    }

    fn thread_rng() -> Draw {
        Draw
    }

    fn oneshot<T: OptionalSend>() -> (Self::OneshotSender<T>, Self::OneshotReceiver<T>) {
        TokioRuntime::oneshot()
    }
}
