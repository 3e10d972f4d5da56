//! State of this machine, as this process sees it. `None` is a value that it can't read.

use crate::load::Stopwatch;
use multibeam_node::config::{Cgroup, NodeConfig, installed_bytes};
use multibeam_node::linux::os::Volatile;
use multibeam_node::linux::os::raise_descriptor_limit;
use std::fs::{File, read_to_string};
use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpListener};
use std::ops::RangeInclusive;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::str::FromStr;
use std::time::Duration;

/// Number of durable writes to time, and the time after which no further write is started.
const SYNCS_MAX: usize = 50;
const SYNCING_MAX: Duration = Duration::from_secs(2);

/// Size of each timed write: one page of the consensus file.
const SYNC_BYTES: usize = 4096;

#[derive(Debug)]
pub(super) struct Machine {
    /// Limit of open files that a node would have.
    pub(super) open_files_max: usize,
    /// `fs.nr_open`, beyond which that limit can't be raised.
    pub(super) open_files_ceiling: Option<usize>,
    /// `None` also if the system has no limit.
    pub(super) files: Option<Table>,
    pub(super) epoll_watches: Option<Table>,
    pub(super) conntrack: Option<Table>,
    pub(super) memory_bytes: Option<usize>,
    pub(super) cgroup: Cgroup,
    /// Cores that the process may run on.
    pub(super) cores: usize,
    pub(super) ports: Vec<Port>,
    pub(super) ephemeral_ports: Option<RangeInclusive<u16>>,
    pub(super) reserved_ports: Vec<RangeInclusive<u16>>,
    pub(super) backlog_max: Option<i32>,
    /// The second number of `net.ipv4.tcp_mem`.
    pub(super) tcp_pressure_pages: Option<usize>,
    pub(super) clock_source: Option<String>,
    pub(super) is_clock_synchronised: Option<bool>,
    pub(super) disk: io::Result<Disk>,
    pub(super) kernel: String,
}

/// Entries of a table of the kernel.
#[derive(Clone, Copy, Debug)]
pub(super) struct Table {
    pub(super) used: usize,
    pub(super) max: usize,
}

/// An address that the node listens on.
#[derive(Debug)]
pub(super) struct Port {
    pub(super) name: &'static str,
    /// Name of the setting that has this address.
    pub(super) key: &'static str,
    pub(super) address: SocketAddr,
    /// Why it can't be bound.
    pub(super) error: Option<ErrorKind>,
}

/// The file system of the data directory.
#[derive(Debug)]
pub(super) struct Disk {
    pub(super) sync_median: Duration,
    pub(super) sync_max: Duration,
    pub(super) is_memory: bool,
    /// Whether it is the writable layer of a container, which is deleted with the container.
    pub(super) is_overlay: bool,
    pub(super) free_bytes: u64,
    pub(super) volume_bytes: u64,
}

impl Machine {
    /// Binds the ports of the node for a moment, and writes a temporary file.
    pub(super) fn read(config: &NodeConfig) -> Self {
        let table = |used: Option<usize>, max| Some(Table { used: used?, max: max? });
        let ephemeral = |word| sysctl("net/ipv4/ip_local_port_range", word);
        Self {
            open_files_max: raise_descriptor_limit(),
            open_files_ceiling: sysctl("fs/nr_open", 0),
            // systemd disables the limit by setting the greatest value.
            files: table(sysctl("fs/file-nr", 0), sysctl("fs/file-max", 0))
                .filter(|files| files.max < isize::MAX as usize),
            epoll_watches: table(Some(0), sysctl("fs/epoll/max_user_watches", 0)),
            conntrack: table(
                sysctl("net/netfilter/nf_conntrack_count", 0),
                sysctl("net/netfilter/nf_conntrack_max", 0),
            ),
            memory_bytes: installed_bytes(),
            cgroup: Cgroup::own(),
            cores: rustix::thread::sched_getaffinity(None).map_or(1, |cores| cores.count() as usize),
            ports: ports(config),
            ephemeral_ports: ephemeral(0).zip(ephemeral(1)).map(|(low, high)| low..=high),
            reserved_ports: port_ranges(
                &sysctl::<String>("net/ipv4/ip_local_reserved_ports", 0).unwrap_or_default(),
            ),
            backlog_max: sysctl("net/core/somaxconn", 0),
            tcp_pressure_pages: sysctl("net/ipv4/tcp_mem", 1),
            clock_source: word("/sys/devices/system/clocksource/clocksource0/current_clocksource", 0),
            is_clock_synchronised: is_clock_synchronised(),
            disk: disk(&config.data_dir),
            kernel: sysctl("kernel/osrelease", 0).unwrap_or_default(),
        }
    }
}

fn sysctl<T: FromStr>(name: &str, index: usize) -> Option<T> {
    word(&format!("/proc/sys/{name}"), index)
}

fn word<T: FromStr>(path: &str, index: usize) -> Option<T> {
    read_to_string(path).ok()?.split_whitespace().nth(index)?.parse().ok()
}

/// Parses a list such as `80,7400-7410`.
pub(super) fn port_ranges(list: &str) -> Vec<RangeInclusive<u16>> {
    let range = |text: &str| {
        let (low, high) = text.split_once('-').unwrap_or((text, text));
        Some(low.parse().ok()?..=high.parse().ok()?)
    };
    list.split(',').filter_map(range).collect()
}

fn ports(config: &NodeConfig) -> Vec<Port> {
    let addresses = [
        ("client port", "listen", Some(config.listen)),
        ("admin port", "admin", Some(config.admin)),
        ("link port", "listen in [cluster]", config.cluster.listen),
    ];
    let port = |(name, key, address): (_, _, Option<SocketAddr>)| {
        let address = address?;
        Some(Port { name, key, address, error: TcpListener::bind(address).err().map(|error| error.kind()) })
    };
    let further = config
        .listeners
        .iter()
        .map(|listener| ("client port", "address in [[listener]]", Some(listener.address)));
    addresses.into_iter().chain(further).filter_map(port).collect()
}

#[allow(unsafe_code, reason = "rustix does not have adjtimex")]
fn is_clock_synchronised() -> Option<bool> {
    // SAFETY: `timex` consists of integers, so zeros are valid. With `modes` 0 the call only fills it in.
    let state = unsafe { libc::adjtimex(&mut std::mem::zeroed()) };
    (state >= 0).then_some(state != libc::TIME_ERROR)
}

/// Times durable writes in the directory or, if it does not exist yet, where it would be created.
fn disk(data_dir: &Path) -> io::Result<Disk> {
    let data_dir = std::path::absolute(data_dir)?;
    let folder = data_dir.ancestors().find(|folder| folder.exists()).unwrap_or(&data_dir);
    let path = folder.join(format!("doctor-{}.new", std::process::id()));
    let file = File::create_new(&path)?;
    std::fs::remove_file(&path)?;
    let watch = Stopwatch::start();
    let mut times = Vec::new();
    while times.is_empty() || (times.len() < SYNCS_MAX && watch.elapsed() < SYNCING_MAX) {
        let begun = watch.elapsed();
        // Sync the data and then the header, as the consensus store does.
        for page in [times.len() + 1, 0] {
            file.write_all_at(&[1; SYNC_BYTES], (page * SYNC_BYTES) as u64)?;
            file.sync_data()?;
        }
        times.push(watch.elapsed().saturating_sub(begun));
    }
    times.sort_unstable();
    let volatile = Volatile::of(folder);
    let volume = rustix::fs::fstatvfs(&file)?;
    Ok(Disk {
        sync_median: times[times.len() / 2],
        sync_max: times[times.len() - 1],
        is_memory: volatile == Some(Volatile::Memory),
        is_overlay: volatile == Some(Volatile::Container),
        free_bytes: volume.f_bavail * volume.f_frsize,
        volume_bytes: volume.f_blocks * volume.f_frsize,
    })
}
