//! Loads the eBPF programs of `bpf/connections.c`, and reads their maps.

use super::Trouble;
use super::sock_diag::STATES;
use crate::config::LISTENERS_MAX;
use aya::maps::{HashMap, MapData, PerCpuArray};
use aya::programs::BtfTracePoint;
use aya::{Btf, EbpfLoader, include_bytes_aligned};
use multibeam_broker::commands::query::SocketId;
use std::error::Error;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

const OBJECT: &[u8] = include_bytes_aligned!("bpf/connections.o");

/// Each program has the name of its tracepoint.
const PROGRAMS: [&str; 2] = ["inet_sock_set_state", "tcp_retransmit_skb"];

/// Indexes of the counters that follow those of the states.
const RETRANSMITS: usize = 16;
const UNTRACKED: usize = 17;
const LIFETIME_SUM: usize = 18;
const LIFETIMES: usize = 19;
const LIFETIME_BUCKETS: usize = 11;

/// Counters since the programs were loaded.
#[derive(Clone, Debug)]
pub struct KernelCounts {
    counters: [u64; LIFETIMES + LIFETIME_BUCKETS],
}

impl KernelCounts {
    /// Changes to each state.
    pub fn states(&self) -> impl Iterator<Item = (&'static str, u64)> {
        STATES.into_iter().zip(self.counters).filter(|(name, _)| !name.is_empty())
    }

    #[must_use]
    pub const fn retransmits(&self) -> u64 {
        self.counters[RETRANSMITS]
    }

    /// Events that found a map full.
    #[must_use]
    pub const fn untracked(&self) -> u64 {
        self.counters[UNTRACKED]
    }

    /// The sum of the lifetimes of closed connections, and the upper bound and count of each bucket; in
    /// seconds.
    pub fn lifetimes(&self) -> (f64, impl Iterator<Item = (Option<f64>, u64)>) {
        let bound = |at: usize| (at < LIFETIME_BUCKETS - 1).then(|| 0.25 * 4_f64.powi(at as i32));
        let buckets = (0..LIFETIME_BUCKETS).map(move |at| (bound(at), self.counters[LIFETIMES + at]));
        (self.counters[LIFETIME_SUM] as f64 / 1000.0, buckets)
    }
}

pub(super) struct Ebpf {
    /// Dropping it detaches the programs.
    _programs: aya::Ebpf,
    births: HashMap<MapData, u32, u64>,
    /// Trouble, its start, the last retransmission, and the sequence number that it repeated.
    suspects: HashMap<MapData, u32, [u64; 4]>,
    counters: PerCpuArray<MapData, u64>,
}

impl std::fmt::Debug for Ebpf {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Ebpf")
    }
}

fn boot_ns() -> u64 {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    (time.tv_sec * 1_000_000_000 + time.tv_nsec).cast_unsigned()
}

/// Why connections can't be tracked by eBPF.
#[derive(Debug, thiserror::Error)]
pub(super) enum EbpfError {
    #[error("the process lacks CAP_BPF and CAP_PERFMON")]
    NoCapabilities,
    #[error("{}", innermost_cause(.0.as_ref()))]
    Load(Box<dyn Error>),
}

/// The first line of the last error in a chain of sources.
fn innermost_cause(error: &dyn Error) -> String {
    let causes = std::iter::successors(Some(error), |error| (*error).source());
    let innermost = causes.last().unwrap_or(error).to_string();
    innermost.lines().next().unwrap_or_default().to_owned()
}

impl Ebpf {
    pub(super) fn load(listening: &[SocketAddr], connections_max: u32) -> Result<Self, EbpfError> {
        Self::attach(listening, connections_max).map_err(EbpfError::Load)
    }

    /// Loads the programs and attaches them to their tracepoints. They watch only connections to the
    /// `listening` addresses in this network namespace, and remember the start of up to `connections_max` of
    /// them.
    fn attach(listening: &[SocketAddr], connections_max: u32) -> Result<Self, Box<dyn Error>> {
        let namespace = std::fs::metadata("/proc/self/ns/net")?.ino() as u32;
        let mut ports = [0_u16; 1 + LISTENERS_MAX];
        let mut addresses = [0_u32; 1 + LISTENERS_MAX];
        for (index, listener) in listening.iter().enumerate() {
            ports[index] = listener.port().to_be();
            if let SocketAddr::V4(address) = listener {
                addresses[index] = u32::from_ne_bytes(address.ip().octets());
            }
        }
        let btf = Btf::from_sys_fs()?;
        let mut programs = EbpfLoader::new()
            .btf(&btf)
            // `true` makes it an error if the programs lack the variable.
            .override_global("NAMESPACE", &namespace, true)
            .override_global("PORTS", &ports, true)
            .override_global("ADDRESSES", &addresses, true)
            .map_max_entries("births", connections_max)
            .load(OBJECT)?;
        for name in PROGRAMS {
            let program: &mut BtfTracePoint = programs.program_mut(name).ok_or(name)?.try_into()?;
            program.load(name, &btf)?;
            program.attach()?;
        }
        let mut map = |name| programs.take_map(name).ok_or(name);
        Ok(Self {
            births: map("births")?.try_into()?,
            suspects: map("suspects")?.try_into()?,
            counters: map("counters")?.try_into()?,
            _programs: programs,
        })
    }

    /// `None` for a connection that is older than the programs.
    pub(super) fn age(&self, socket: SocketId) -> Option<Duration> {
        Some(Duration::from_nanos(boot_ns().saturating_sub(self.births.get(&socket.get(), 0).ok()?)))
    }

    /// Connections that have been in trouble for `after`. Forgets retransmissions that have ended.
    pub(super) fn troubled(&mut self, after: Duration) -> Vec<(SocketId, Trouble)> {
        let now = boot_ns();
        let after = after.as_nanos() as u64;
        // An iteration starts again if its current key is deleted meanwhile, so its length is limited.
        let suspects: Vec<_> =
            self.suspects.iter().take(2 * super::tracker::TROUBLED_MAX).flatten().collect();
        let mut troubled = Vec::new();
        for (socket, [trouble, since, last, _]) in suspects {
            // The programs store 0 for a half-close, which lasts until now. Retransmissions count only up to
            // the latest one.
            let (trouble, lasted) =
                if trouble == 0 { (Trouble::HalfClosed, now) } else { (Trouble::Unanswered, last) };
            // Pauses between retransmissions double, and begin below a second.
            if trouble == Trouble::Unanswered
                && now.saturating_sub(last) > 2 * last.saturating_sub(since) + 2_000_000_000
            {
                let _ = self.suspects.remove(&socket);
            } else if lasted.saturating_sub(since) >= after {
                troubled.extend(SocketId::new(socket).map(|socket| (socket, trouble)));
            }
        }
        troubled
    }

    pub(super) fn counts(&self) -> KernelCounts {
        let sum = |at: usize| self.counters.get(&(at as u32), 0).map_or(0, |values| values.iter().sum());
        KernelCounts { counters: std::array::from_fn(sum) }
    }
}
