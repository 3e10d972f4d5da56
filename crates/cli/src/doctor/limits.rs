//! Limits on the number of client connections, each with the command or setting that raises it.

use super::machine::{Machine, Table};
use super::{Finding, Level};
use multibeam_node::config::NodeConfig;
use multibeam_node::config::capacity::{SIZED_KEYS, connection_bytes, reserved_bytes};
use multibeam_node::linux::os::{CONNECTIONS_FEW, connections_fitting};

pub(super) struct Limit {
    pub(super) name: &'static str,
    pub(super) connections: usize,
    fact: String,
    remedy: String,
    /// Severity to report if this limit allows no connection at all.
    exhausted: Level,
}

impl Limit {
    pub(super) fn finding(self) -> Finding {
        let Self { name, connections, fact, remedy, exhausted } = self;
        let level = match connections {
            0 => exhausted,
            1..CONNECTIONS_FEW => Level::Warning,
            _ => Level::Ok,
        };
        Finding { name, level, fact, connections: Some(connections), remedy: Some(remedy) }
    }
}

/// The limits that are visible on this machine.
pub(super) fn limits(machine: &Machine, config: &NodeConfig) -> Vec<Limit> {
    let tables = [
        ("files of the system", "fs.file-max", machine.files),
        ("epoll watches", "fs.epoll.max_user_watches", machine.epoll_watches),
        ("connection tracking", "net.netfilter.nf_conntrack_max", machine.conntrack),
    ];
    let tables = tables.into_iter().filter_map(|(name, key, table)| Some(kernel_table(name, key, table?)));
    [setting(config), open_files(machine, config)]
        .into_iter()
        .chain(memory(machine, config))
        .chain(tables)
        .collect()
}

fn setting(config: &NodeConfig) -> Limit {
    let shards = config.shards;
    let each = config.limits.connections_max;
    let (how, first) = if config.sources.contains_key("limits.connections_per_shard_max") {
        ("", "")
    } else {
        (", calculated from the available memory", "add memory, or ")
    };
    Limit {
        name: "settings",
        connections: shards * each,
        fact: format!("{shards} shards with {each} connections each{how}"),
        remedy: format!("{first}raise connections_per_shard_max in [limits]"),
        exhausted: Level::Error,
    }
}

fn open_files(machine: &Machine, config: &NodeConfig) -> Limit {
    let limit = machine.open_files_max;
    let first = if machine.open_files_ceiling.is_some_and(|ceiling| ceiling <= limit) {
        format!("sysctl -w fs.nr_open={}, then ", limit.saturating_mul(2))
    } else {
        String::new()
    };
    Limit {
        name: "open files",
        connections: connections_fitting(limit, config),
        fact: format!("this process may open {limit} files"),
        remedy: format!(
            "{first}raise ulimit -Hn, LimitNOFILE= of the unit, or --ulimit nofile= of the container"
        ),
        exhausted: Level::Error,
    }
}

fn memory(machine: &Machine, config: &NodeConfig) -> Option<Limit> {
    let installed = machine.memory_bytes?;
    let (bytes, owner, more) = match machine.cgroup.memory_bytes {
        Some(limit) if limit < installed => {
            (limit, "cgroup", "raise MemoryMax= of the unit, or the memory limit of the container")
        }
        Some(_) | None => (installed, "machine", "add memory"),
    };
    let reserved = reserved_bytes(config, bytes);
    let each = connection_bytes(config);
    Some(Limit {
        name: "memory",
        connections: bytes.saturating_sub(reserved) / each,
        fact: format!(
            "the {owner} has {} MiB, {} MiB are reserved for messages, topics and buffers, each \
             connection takes {each} bytes",
            bytes >> 20,
            reserved >> 20
        ),
        remedy: if reserved > bytes / 2 && has_configured_sizes(config) {
            format!(
                "remove messages_bytes_max and other sizes from [limits], so that they are calculated from \
                 the available memory, or {more}"
            )
        } else {
            more.to_owned()
        },
        // The node works until its messages have filled the memory.
        exhausted: Level::Warning,
    })
}

fn has_configured_sizes(config: &NodeConfig) -> bool {
    SIZED_KEYS.iter().any(|key| config.sources.contains_key(&format!("limits.{key}")))
}

/// A table of the kernel in which each connection takes an entry.
fn kernel_table(name: &'static str, key: &str, Table { used, max }: Table) -> Limit {
    Limit {
        name,
        connections: max.saturating_sub(used),
        fact: format!("{key} is {max}"),
        remedy: format!("sysctl -w {key}={}", max.saturating_mul(2)),
        exhausted: Level::Error,
    }
}
