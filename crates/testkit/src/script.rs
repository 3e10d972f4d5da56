//! Runs a node by a script: a string of bytes from the fuzzer that decides results of kernel calls,
//! scheduling of threads, actions of clients, and time.
//!
//! A byte of 0 always chooses the friendly alternative. So a failing script can be shortened by truncating it
//! and by setting bytes to 0. After the last byte there are no more faults, and time passes. Then every
//! friendly client must have received everything it is due, and a stopped node must hold no resources.

mod bytes;
mod client;
mod history;
mod node;
mod world;

use multibeam_broker::stats::Stats;
use multibeam_random::Random;

/// Counts of a script's run.
#[derive(Clone, Debug, Default)]
pub struct Outcome {
    /// Sums over all shards.
    pub stats: Stats,
    /// Deliveries that clients received and checked.
    pub delivered: u64,
    /// Threads preempted between claim and publication.
    pub preempted: u64,
    pub restarts: u64,
    /// Kernel calls.
    pub calls: u64,
}

/// Limit for the length of a script, in bytes. The rest is ignored.
pub const SCRIPT_BYTES_MAX: usize = 4096;

/// A random script.
#[must_use]
pub fn random(seed: u64) -> Vec<u8> {
    let mut random = Random::new(seed);
    let len = 64 + random.below(4000);
    // Zero chooses the friendly outcome, so this decides how hostile the script is.
    let zeros = [0, 48, 96, 160][random.below(4) as usize];
    let mut byte = || if random.below(256) < zeros { 0 } else { (random.next_u64() >> 32) as u8 };
    (0..len).map(|_| byte()).collect()
}

/// Runs one script.
///
/// # Errors
/// The first violation of a guarantee.
///
/// # Panics
/// If an assertion of the node fails; this is a finding too.
pub fn run(script: &[u8]) -> Result<Outcome, String> {
    world::World::new(&script[..script.len().min(SCRIPT_BYTES_MAX)]).run()
}
