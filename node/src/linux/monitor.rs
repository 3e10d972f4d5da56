//! Monitor: what the operating system sees of a node. The simulator has none.
//!
//! ```text
//!  sock_diag ─┐                     ┌─► log: clients in trouble, leaked descriptors
//!  eBPF ──────┼─► tracker (thread) ─┴─► /metrics, /connections, console
//!  shards ────┘
//!  /proc, CPU clock ─► usage ─► charts of the console
//!  perf events ─► sampler (on each shard's thread) ─► profile ─► /flame
//! ```

mod ebpf;
pub mod flame;
mod profile;
mod sampler;
pub mod sock_diag;
mod tracker;
mod usage;
pub mod warnings;

pub use ebpf::KernelCounts;
pub use profile::{OFF_CPU_MAX, Profile, Sampling, WINDOW, Window};
pub use sampler::Sampler;
pub use tracker::{Source, Tracked, Tracker, Trouble, Troubled};
pub use usage::{Usage, thread_times};

use crate::config::CurrentReaders;
use crate::shard::metrics::ShardMetrics;
use multibeam_broker::commands::query::{Query, QueryResult};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

type Answer = Pin<Box<dyn Future<Output = Option<QueryResult>>>>;

/// What a monitor needs of its node.
pub struct MonitorSetup {
    /// The bound addresses for clients.
    pub listening: Arc<[SocketAddr]>,
    /// Asks all shards.
    pub ask: Box<dyn Fn(Query) -> Answer + Send>,
    pub metrics: Arc<[Arc<ShardMetrics>]>,
    pub settings: CurrentReaders,
}

#[derive(Clone, Debug)]
pub struct Monitor {
    pub tracker: Arc<Tracker>,
    pub profile: Arc<Profile>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
