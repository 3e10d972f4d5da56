//! Tracker: finds connections in trouble in the kernel, names their clients, and compares the kernel's table
//! with the shards'.
//!
//! The eBPF programs report half-closes and retransmissions at once, however many connections there are. A
//! table scan reads the whole table, as often as its share of a core allows. It finds zero windows and leaks,
//! and all other troubles if eBPF is not available.

use super::ebpf::{Ebpf, EbpfError, KernelCounts};
use super::sock_diag::{self, Socket};
use super::{MonitorSetup, lock};
use crate::config::NodeConfig;
use crate::linux::clock::Clock;
use crate::shard::refusal_log::RefusalLog;
use multibeam_broker::commands::query::{ConnectionFilter, ConnectionList, Query, QueryResult, SocketId};
use multibeam_broker::stats::Stat;
use multibeam_model::Time;
use multibeam_model::identity::ClientInfo;
use rustix::thread::CapabilitySet;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Connections in trouble that are followed at a time; as many as the map of the eBPF programs holds.
pub(super) const TROUBLED_MAX: usize = 4096;

/// Intervals between two checks of the kernel's state, with and without connections. Retransmissions show a
/// cut cable after about 0.85 s, and its client has to be named within a second.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The pause after a table scan is this many times its CPU time, without eBPF and with it.
const TABLE_SCAN_PAUSE: [u32; 2] = [200, 500];

/// Interval between two comparisons of the kernel's table with those of the shards. A difference counts only
/// if two in a row show it, because the tables are not read at the same moment.
const COMPARE_INTERVAL: Duration = Duration::from_secs(5);

/// Time for the shards to answer.
const ANSWER_MAX: Duration = Duration::from_secs(2);

/// Niceness of the thread: loading the programs takes a third of a second.
const NICE: i32 = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Trouble {
    /// The client has closed its sending half, and the node has not closed its own.
    HalfClosed,
    /// Retransmissions are not acknowledged, for example because a cable is cut.
    Unanswered,
    ZeroWindow,
    /// The socket has a descriptor, and no shard has it.
    Leaked,
    /// A shard has a connection that the kernel has ended.
    Dead,
}

impl Trouble {
    pub const ALL: [Self; 5] =
        [Self::HalfClosed, Self::Unanswered, Self::ZeroWindow, Self::Leaked, Self::Dead];

    #[must_use]
    pub const fn label(self) -> &'static str {
        ["half_closed", "unanswered", "zero_window", "leaked", "dead"][self as usize]
    }

    const fn sentence(self) -> &'static str {
        match self {
            Self::HalfClosed => {
                "client has closed its side of the connection, but the node's side is still open"
            }
            Self::Unanswered => "client does not acknowledge retransmissions; its network is probably down",
            Self::ZeroWindow => "client does not read; its TCP window is zero",
            Self::Leaked => {
                "file descriptor leaked: the kernel has a connection that no shard knows; report this bug"
            }
            Self::Dead => "a shard holds a connection that the kernel has already closed",
        }
    }

    /// The trouble that the state of a socket shows, if any.
    #[must_use]
    pub fn of(socket: &Socket) -> Option<Self> {
        let signs = [socket.state == "close_wait", socket.is_retransmitting, socket.has_zero_window];
        Self::ALL.into_iter().zip(signs).find_map(|(trouble, is_shown)| is_shown.then_some(trouble))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Troubled {
    pub trouble: Trouble,
    /// `None` for a socket without a session.
    pub client: Option<ClientInfo>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Source {
    #[default]
    Off,
    Ebpf,
    SockDiag,
}

impl Source {
    pub const ALL: [Self; 3] = [Self::Off, Self::Ebpf, Self::SockDiag];

    #[must_use]
    pub const fn label(self) -> &'static str {
        ["off", "ebpf", "sock_diag"][self as usize]
    }
}

/// The result of the last check.
#[derive(Clone, Debug, Default)]
pub struct Tracked {
    pub source: Source,
    pub troubled: BTreeMap<SocketId, Troubled>,
    /// Connections that were reported, by [`Trouble`].
    pub reported: [u64; 5],
    /// Connections in the kernel's table at the last table scan.
    pub sockets: u64,
}

/// Handle of the tracker's thread.
#[derive(Debug)]
pub struct Tracker {
    pub listening: Arc<[SocketAddr]>,
    tracked: Mutex<Arc<Tracked>>,
    ebpf: Mutex<Option<Ebpf>>,
}

impl Tracker {
    /// Starts the thread, which ends when the last handle is dropped.
    ///
    /// # Errors
    /// The system has no room for another thread.
    pub fn start(setup: MonitorSetup, clock: Clock) -> io::Result<Arc<Self>> {
        let tracker = Arc::new(Self {
            listening: Arc::clone(&setup.listening),
            tracked: Mutex::default(),
            ebpf: Mutex::default(),
        });
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
        let task = Task { tracker: Arc::clone(&tracker), setup, clock, state: State::default() };
        std::thread::Builder::new().name("tracker".to_owned()).spawn(move || {
            let _ = rustix::process::setpriority_process(Some(rustix::thread::gettid()), NICE);
            runtime.block_on(task.run());
        })?;
        Ok(tracker)
    }

    #[must_use]
    pub fn tracked(&self) -> Arc<Tracked> {
        Arc::clone(&lock(&self.tracked))
    }

    /// `None` without eBPF.
    #[must_use]
    pub fn counts(&self) -> Option<KernelCounts> {
        lock(&self.ebpf).as_ref().map(Ebpf::counts)
    }

    #[must_use]
    pub fn age(&self, socket: SocketId) -> Option<Duration> {
        lock(&self.ebpf).as_ref()?.age(socket)
    }
}

struct Task {
    tracker: Arc<Tracker>,
    setup: MonitorSetup,
    clock: Clock,
    state: State,
}

#[derive(Default)]
struct State {
    tracked: Tracked,
    table_scan_at: Time,
    compare_at: Time,
    /// The troubles that the last table scan has shown, each with the time of the first table scan that
    /// showed it.
    signs: BTreeMap<(SocketId, Trouble), Time>,
    swept_at: Time,
    /// Differences of the last comparison, and those that the one before had too.
    differences: BTreeSet<(SocketId, Trouble)>,
    confirmed: Vec<(SocketId, Trouble)>,
    /// The last table scan has failed.
    has_failed: bool,
    log: RefusalLog,
}

fn cpu_time() -> Duration {
    Duration::try_from(rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime)).unwrap_or_default()
}

impl Task {
    /// Checks the connections at intervals and publishes the result, until this task has the last handle. It
    /// also turns tracking on and off when the settings change.
    async fn run(mut self) {
        let reader = self.setup.settings.register();
        let mut active_until = Time(0);
        while Arc::strong_count(&self.tracker) > 1 {
            let current = Arc::clone(&reader.load());
            let now = self.clock.now();
            // Leaks are also looked for after the last client has left.
            let is_connected = self.setup.metrics.iter().any(|shard| shard.load(Stat::Connections) > 0);
            if is_connected || !self.state.differences.is_empty() {
                active_until = now + 2 * COMPARE_INTERVAL;
            }
            match current.config.monitor.trouble_after {
                Some(_) if self.state.tracked.source == Source::Off => {
                    self.state.tracked.source = self.load(&current.config)
                }
                Some(after) if now < active_until => self.check(after).await,
                Some(_) => {}
                None => {
                    self.state = State::default();
                    *lock(&self.tracker.ebpf) = None;
                }
            }
            *lock(&self.tracker.tracked) = Arc::new(self.state.tracked.clone());
            tokio::time::sleep(if now < active_until { CHECK_INTERVAL } else { IDLE_CHECK_INTERVAL }).await;
        }
    }

    /// Loads the eBPF programs if the process may, and returns the method by which connections are tracked.
    fn load(&self, config: &NodeConfig) -> Source {
        let has = rustix::thread::capabilities(None).map_or(CapabilitySet::empty(), |sets| sets.effective);
        let may = has.contains(CapabilitySet::BPF | CapabilitySet::PERFMON)
            || has.contains(CapabilitySet::SYS_ADMIN);
        let files = rustix::process::getrlimit(rustix::process::Resource::Nofile).current.unwrap_or(u64::MAX);
        let connections = files.min((config.limits.connections_max * config.shards) as u64);
        // Also for those that wait to be accepted, or that the kernel is still closing.
        let entries = u32::try_from(connections + connections / 4 + 1024).unwrap_or(u32::MAX);
        match if may { Ebpf::load(&self.tracker.listening, entries) } else { Err(EbpfError::NoCapabilities) }
        {
            Ok(ebpf) => {
                *lock(&self.tracker.ebpf) = Some(ebpf);
                // Parsing the kernel's type information has taken tens of megabytes.
                crate::linux::heap::trim();
                tracing::info!("tracking connections by eBPF");
                Source::Ebpf
            }
            Err(reason) => {
                tracing::info!(
                    reason = reason.to_string(),
                    "tracking connections by sock_diag because eBPF is unavailable; stuck connections are \
                     detected later, and lifetimes are not measured"
                );
                Source::SockDiag
            }
        }
    }

    /// Scans the table if that is due, and reports the troubles that have lasted for `after` and the
    /// confirmed differences between the kernel and the shards.
    async fn check(&mut self, after: Duration) {
        if self.state.table_scan_at <= self.clock.now() {
            self.table_scan().await;
        }
        let State { signs, swept_at, confirmed, .. } = &self.state;
        let lasting =
            signs.iter().filter(|(_, since)| swept_at.since(**since) >= after).map(|(sign, _)| *sign);
        let mut troubled: BTreeMap<SocketId, Trouble> = lasting.collect();
        troubled.extend(lock(&self.tracker.ebpf).iter_mut().flat_map(|ebpf| ebpf.troubled(after)));
        troubled.extend(confirmed.iter().copied());
        self.report(troubled).await;
    }

    /// Reads the kernel's table, notes since when each connection shows its trouble, and schedules the next
    /// table scan. It also compares the table with those of the shards, if that is due.
    async fn table_scan(&mut self) {
        let now = self.clock.now();
        let cpu_before = cpu_time();
        let state = &mut self.state;
        let mut sockets = Vec::new();
        let mut signs = BTreeMap::new();
        // `false`: without round-trip times and counts of retransmissions, which take longer to read.
        let read = sock_diag::read(&self.tracker.listening, false, |socket| {
            sockets.push(socket.id);
            if let Some(sign) =
                Trouble::of(&socket).map(|it| (socket.id, it)).filter(|_| signs.len() < TROUBLED_MAX)
            {
                signs.insert(sign, state.signs.get(&sign).copied().unwrap_or(now));
            }
        });
        let factor = TABLE_SCAN_PAUSE[usize::from(state.tracked.source == Source::Ebpf)];
        state.table_scan_at = now + cpu_time().saturating_sub(cpu_before) * factor;
        state.signs = signs;
        state.swept_at = now;
        state.tracked.sockets = sockets.len() as u64;
        if let (false, Err(error)) = (std::mem::replace(&mut state.has_failed, read.is_err()), &read) {
            tracing::warn!(
                %error,
                "can't read the kernel's table of connections, so stuck connections are not detected; \
                 allow the process to open AF_NETLINK sockets"
            );
        }
        if read.is_ok() && state.compare_at <= now {
            self.compare(sockets).await;
        }
    }

    /// Finds the sockets that only the kernel has, or only a shard. It changes nothing if the shards do not
    /// answer.
    async fn compare(&mut self, mut of_kernel: Vec<SocketId>) {
        let Some(ConnectionList { sockets: mut of_shards, .. }) = self.ask(ConnectionFilter::default()).await
        else {
            return;
        };
        of_kernel.sort_unstable();
        of_shards.sort_unstable();
        let only = |of: &[SocketId], not_of: &[SocketId], trouble| -> Vec<_> {
            let missing = of.iter().filter(|socket| not_of.binary_search(socket).is_err());
            missing.take(TROUBLED_MAX / 4).map(|socket| (*socket, trouble)).collect()
        };
        let both =
            [only(&of_kernel, &of_shards, Trouble::Leaked), only(&of_shards, &of_kernel, Trouble::Dead)];
        let differences = both.into_iter().flatten().collect();
        let state = &mut self.state;
        state.confirmed = state.differences.intersection(&differences).copied().collect();
        state.differences = differences;
        state.compare_at = self.clock.now() + COMPARE_INTERVAL;
    }

    /// Finds and logs the clients of the connections whose trouble is new. It also forgets the troubles that
    /// have ended.
    async fn report(&mut self, troubled: BTreeMap<SocketId, Trouble>) {
        let reported = &mut self.state.tracked.troubled;
        reported.retain(|socket, reported| troubled.get(socket) == Some(&reported.trouble));
        let new: Vec<SocketId> =
            troubled.keys().copied().filter(|it| !reported.contains_key(it)).take(TROUBLED_MAX).collect();
        if new.is_empty() {
            return;
        }
        let filter =
            ConnectionFilter { sockets: Some(new.clone()), listed: new.len(), ..ConnectionFilter::default() };
        let Some(list) = self.ask(filter).await else { return };
        let mut rows: BTreeMap<_, _> = list.listed.into_iter().map(|row| (row.socket, row.client)).collect();
        for socket in new {
            let trouble = troubled[&socket];
            // The node may have closed it; the kernel then still tries to deliver the rest.
            let Some(client) = rows.remove(&socket).or((trouble == Trouble::Leaked).then_some(None)) else {
                continue;
            };
            // `None`: too many lines were logged recently.
            if let Some(omitted) = self.state.log.count(self.clock.now()) {
                let of = client.as_ref();
                tracing::warn!(
                    client = of.map(|client| tracing::field::display(client.id)),
                    sub = of.and_then(|client| client.subject.as_deref()),
                    address = of.map(|client| tracing::field::display(client.address)),
                    omitted = (omitted > 0).then_some(omitted),
                    "{}",
                    trouble.sentence()
                );
            }
            self.state.tracked.reported[trouble as usize] += 1;
            self.state.tracked.troubled.insert(socket, Troubled { trouble, client });
        }
    }

    async fn ask(&self, filter: ConnectionFilter) -> Option<ConnectionList> {
        let result = tokio::time::timeout(ANSWER_MAX, (self.setup.ask)(Query::Connections(filter))).await;
        if let Ok(Some(QueryResult::Connections(list))) = result { Some(list) } else { None }
    }
}
