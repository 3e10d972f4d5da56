//! Checks other than limits on the number of connections: ports, TCP, clock, disk, kernel and CPU.

use super::machine::{Disk, Machine, Port};
use super::{Finding, Level};
use multibeam_model::class::Storage;
use multibeam_node::config::NodeConfig;
use multibeam_node::config::capacity::{Ceilings, ceilings};
use multibeam_node::linux::epoll::{BACKLOG, LINUX_MIN};
use multibeam_node::linux::os::Volatile;
use std::io::ErrorKind;
use std::time::Duration;

/// Clock sources that take a system call to read, or advance only with the timer tick.
const CLOCKS_SLOW: [&str; 6] = ["acpi_pm", "hpet", "jiffies", "pit", "refined-jiffies", "xen"];

/// CPU time for receiving and answering a heartbeat, with the kernel's part; see
/// `docs/operations/benchmarks.md`.
const HEARTBEAT_CPU: Duration = Duration::from_micros(20);

/// The longest interval that the settings allow.
const HEARTBEAT_INTERVAL_S_MAX: f64 = 600.0;

/// The part of the shards' time that heartbeats may take before a remedy is printed.
const HEARTBEATS_SHARE_MAX: f64 = 0.25;

/// A publish to a class on disk waits for a sync. The alert `MultibeamSlowDisk` has the same limit.
const SYNC_SLOW: Duration = Duration::from_millis(100);

/// The result of a check.
struct Verdict {
    level: Level,
    fact: String,
    remedy: Option<String>,
}

impl Verdict {
    const fn ok(fact: String) -> Self {
        Self { level: Level::Ok, fact, remedy: None }
    }

    /// Turns a good verdict into a bad one if `is_bad`. The first bad one stays.
    fn unless(self, is_bad: bool, level: Level, consequence: &str, remedy: &str) -> Self {
        if !is_bad || self.level != Level::Ok {
            return self;
        }
        Self { level, fact: format!("{}; {consequence}", self.fact), remedy: Some(remedy.to_owned()) }
    }
}

pub(super) fn checks(machine: &Machine, config: &NodeConfig, connections: usize) -> Vec<Finding> {
    let ports = machine.ports.iter().map(|it| (it.name, Some(port(it))));
    let Ceilings { sessions, values, owed_topics, owed_bytes, keyed_per_second } = ceilings(config);
    let fits = |fact| Some(Verdict::ok(fact));
    let owed_mib = owed_bytes >> 20;
    let others = [
        (
            "MQTT sessions",
            fits(format!("about {sessions} with a will and a subscription can be stored (values_bytes_max)")),
        ),
        (
            "last values",
            fits(format!("about {values} short ones fit into a class without a key (values_bytes_max)")),
        ),
        (
            "unread messages",
            fits(format!(
                "up to {owed_mib} MiB, in up to {owed_topics} topics, are kept for sessions and groups in a \
                 class without a key (limits.messages_bytes_max, limits.topics_bytes_max)"
            )),
        ),
        (
            "idempotency keys",
            fits(format!("{keyed_per_second} messages per second and shard (dedup_bytes_per_shard_max)")),
        ),
        ("ephemeral ports", ephemeral_ports(machine)),
        ("listen backlog", backlog(machine)),
        ("TCP memory", tcp_memory(machine, connections)),
        ("clock source", clock_source(machine)),
        ("clock", clock(machine)),
        ("disk", Some(disk(machine, config))),
        ("kernel", kernel(machine)),
        ("CPU", Some(cpu(machine, config))),
        (
            "heartbeats",
            Some(heartbeats(connections, config.shard.heartbeat_interval, config.shards.min(machine.cores))),
        ),
    ];
    let finding = |(name, verdict): (&'static str, Option<Verdict>)| {
        let Verdict { level, fact, remedy } = verdict.unwrap_or_else(|| Verdict {
            level: Level::Unknown,
            fact: "not visible to this process; in a container, also run the command on the host".to_owned(),
            remedy: None,
        });
        Finding { name, level, fact, connections: None, remedy }
    };
    let has_class_on_disk = config.shard.classes.iter().any(|(_, class)| class.storage == Storage::Disk);
    let store = machine.disk.as_ref().ok().filter(|_| has_class_on_disk);
    let store = store.map(|disk| ("messages on disk", Some(message_store(disk, config))));
    ports.chain(others).chain(store).map(finding).collect()
}

fn port(Port { key, address, error, .. }: &Port) -> Verdict {
    let (level, fact, remedy) = match error {
        None => return Verdict::ok(format!("{address} is free")),
        Some(ErrorKind::AddrInUse) => (
            Level::Warning,
            format!("{address} is in use"),
            format!(
                "if this node is not already running, stop the process that uses the port (see ss \
                 -ltnp) or change {key}"
            ),
        ),
        Some(error) => (
            Level::Error,
            format!("can't listen on {address}: {error}"),
            format!("set {key} to an address of this machine and a port above 1023"),
        ),
    };
    Verdict { level, fact, remedy: Some(remedy) }
}

fn ephemeral_ports(machine: &Machine) -> Option<Verdict> {
    let range = machine.ephemeral_ports.as_ref()?;
    let is_reserved = |port: &u16| machine.reserved_ports.iter().any(|reserved| reserved.contains(port));
    let own = machine.ports.iter().map(|port| port.address.port());
    let exposed: Vec<u16> = own.filter(|port| range.contains(port) && !is_reserved(port)).collect();
    let reserved = machine.reserved_ports.iter().map(|it| format!("{}-{}", it.start(), it.end()));
    let list = reserved.chain(exposed.iter().map(u16::to_string)).collect::<Vec<_>>().join(",");
    let fact = format!(
        "{} to {}, so a proxy on this machine can open {} connections to the node",
        range.start(),
        range.end(),
        range.len()
    );
    Some(Verdict::ok(fact).unless(
        !exposed.is_empty(),
        Level::Warning,
        "an outgoing connection can take a port of the node while it restarts",
        &format!("sysctl -w net.ipv4.ip_local_reserved_ports={list}"),
    ))
}

fn backlog(machine: &Machine) -> Option<Verdict> {
    let backlog = machine.backlog_max?;
    Some(Verdict::ok(format!("net.core.somaxconn is {backlog}, and each shard asks for {BACKLOG}")).unless(
        backlog < BACKLOG,
        Level::Warning,
        "when many clients connect at once, some wait a second or more",
        &format!("sysctl -w net.core.somaxconn={BACKLOG}"),
    ))
}

/// An idle socket has no buffer, and one with a message takes at least a page.
fn tcp_memory(machine: &Machine, connections: usize) -> Option<Verdict> {
    let pages = machine.tcp_pressure_pages?;
    // The three values keep the proportions of the kernel's defaults.
    let low = connections / 4 * 3;
    let high = connections / 2 * 3;
    Some(Verdict::ok(format!("the kernel limits socket buffers beyond {pages} pages")).unless(
        pages < connections,
        Level::Warning,
        "a message to all clients takes one page per client",
        &format!("sysctl -w net.ipv4.tcp_mem='{low} {connections} {high}'"),
    ))
}

fn clock_source(machine: &Machine) -> Option<Verdict> {
    let source = machine.clock_source.as_deref()?;
    Some(Verdict::ok(source.to_owned()).unless(
        CLOCKS_SLOW.contains(&source),
        Level::Warning,
        "it is slow or coarse, and each shard reads it in every iteration",
        "write tsc or kvm-clock to /sys/devices/system/clocksource/clocksource0/current_clocksource",
    ))
}

fn clock(machine: &Machine) -> Option<Verdict> {
    let is_synchronised = machine.is_clock_synchronised?;
    Some(Verdict::ok(if is_synchronised { "synchronised" } else { "not synchronised" }.to_owned()).unless(
        !is_synchronised,
        Level::Warning,
        "tokens and certificates are checked by this clock",
        "timedatectl set-ntp true, or run chrony",
    ))
}

fn disk(machine: &Machine, config: &NodeConfig) -> Verdict {
    let directory = config.data_dir.display();
    let disk = match &machine.disk {
        Ok(disk) => disk,
        Err(error) => {
            let remedy = "create it for the user of the node, or change data_dir".to_owned();
            return Verdict {
                level: Level::Error,
                fact: format!("can't write to {directory}: {error}"),
                remedy: Some(remedy),
            };
        }
    };
    let allowed = config.cluster.times.write_time_max();
    let is_member = config.cluster.is_configured();
    let faster =
        "put data_dir on a faster disk or one of its own, or raise consensus_timeout_ms in [cluster]";
    let fact = format!(
        "a durable write in {directory} takes {:.1?} (slowest: {:.1?}), and a voter must finish \
         one within {allowed:?}",
        disk.sync_median, disk.sync_max
    );
    Verdict::ok(fact)
        .unless(
            is_member && disk.sync_median >= allowed,
            Level::Error,
            "most changes to the cluster metadata would time out",
            faster,
        )
        .unless(
            is_member && disk.sync_max >= allowed,
            Level::Warning,
            "some changes to the cluster metadata would time out",
            faster,
        )
        .unless(
            is_member && disk.is_memory,
            Level::Warning,
            "the directory is in memory (tmpfs), so a reboot loses the cluster metadata",
            "put data_dir on a disk",
        )
}

/// Whether the data directory suits classes on disk.
fn message_store(disk: &Disk, config: &NodeConfig) -> Verdict {
    let free_mib = disk.free_bytes >> 20;
    let volume_mib = disk.volume_bytes >> 20;
    // The measurement has two syncs, and a batch of the journal needs one.
    let sync = disk.sync_median / 2;
    let reserve_bytes = config.store.reserve_bytes.min(disk.volume_bytes / 10);
    Verdict::ok(format!("{free_mib} of {volume_mib} MiB are free, and a sync takes {sync:.1?}"))
        .unless(disk.is_memory, Level::Warning, Volatile::Memory.consequence(), Volatile::Memory.remedy())
        .unless(
            disk.is_overlay,
            Level::Warning,
            Volatile::Container.consequence(),
            Volatile::Container.remedy(),
        )
        .unless(
            disk.free_bytes < reserve_bytes,
            Level::Warning,
            "publishes would be refused with DISK_FULL",
            "free some space, or enlarge the volume",
        )
        .unless(
            sync > SYNC_SLOW,
            Level::Warning,
            "each publish waits at least that long",
            "put data_dir on a faster disk",
        )
}

fn kernel(machine: &Machine) -> Option<Verdict> {
    let mut numbers = machine.kernel.split(|c: char| !c.is_ascii_digit()).map(|number| number.parse().ok());
    let version: (u32, u32) = (numbers.next()??, numbers.next()??);
    Some(Verdict::ok(format!("Linux {}", machine.kernel)).unless(
        version < LINUX_MIN,
        Level::Error,
        "the event loop needs epoll_pwait2",
        &format!("install Linux {}.{} or later", LINUX_MIN.0, LINUX_MIN.1),
    ))
}

fn cpu(machine: &Machine, config: &NodeConfig) -> Verdict {
    let shards = config.shards;
    let cores = machine.cores;
    let Some(quota) = machine.cgroup.cpu_quota else {
        return Verdict::ok(format!("{cores} cores without a quota, for {shards} shards"));
    };
    Verdict::ok(format!("a quota of {quota:.1} cores, for {shards} shards")).unless(
        quota < shards.min(cores) as f64,
        Level::Warning,
        "under load the kernel pauses the whole process, including its heartbeats",
        "remove CPUQuota= of the unit or the CPU limit of the container, or lower shards",
    )
}

/// What the heartbeats of as many clients as fit cost the `cores` that run shards. It is no warning, because
/// most nodes have fewer clients.
fn heartbeats(connections: usize, interval: Duration, cores: usize) -> Verdict {
    // Clients send them up to a quarter of the interval early.
    let mean_interval = interval * 7 / 8;
    let used = connections as f64 * HEARTBEAT_CPU.div_duration_f64(mean_interval);
    let allowed = cores as f64 * HEARTBEATS_SHARE_MAX;
    let enough_s = interval.mul_f64(used / allowed).as_secs_f64().ceil();
    let fact = format!(
        "{connections} idle clients that each send a heartbeat every {interval:?} use \
         {used:.1} of {cores} cores"
    );
    let mut remedy = "for that many clients, add cores and shards".to_owned();
    if enough_s <= HEARTBEAT_INTERVAL_S_MAX {
        remedy += &format!(", or set heartbeat_interval_ms = {} in [limits]", enough_s * 1000.0);
    }
    Verdict { remedy: (used > allowed).then_some(remedy), ..Verdict::ok(fact) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggested_heartbeat_interval_is_enough() {
        let check = |seconds| heartbeats(1_000_000, Duration::from_secs(seconds), 2);
        assert!(check(20).remedy.is_some_and(|remedy| remedy.contains("heartbeat_interval_ms = 46000 ")));
        assert_eq!([45, 46].map(|seconds| check(seconds).remedy.is_some()), [true, false]);
    }
}
