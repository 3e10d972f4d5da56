//! File descriptors of the process, and how many of them clients may use.
//!
//! Without a free descriptor, a node can't answer health checks, reach other nodes or open files. So clients
//! get what is left after a reserve for everything else.

use crate::config::{LoopLimits, NodeConfig};
use multibeam_cluster::MEMBERS_MAX;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Standard streams, data directory, signals, timers and eBPF: about 35 are open. The rest is for files that
/// are open for a moment.
const FILES: usize = 64;

/// Connections of the admin server that a node always has room for.
const HTTP_MIN: usize = 32;

/// Beyond that, its connections may take a 32nd of the descriptors.
const HTTP_PART: usize = 32;

/// Links in a cluster of the greatest size: four accepted and two dialled connections for each member, and
/// pending handshakes.
const LINKS: usize = 6 * MEMBERS_MAX + 64;

/// Epoll instance, listener, doorbell, io_uring and two perf events of a shard.
const SHARD: usize = 6;

/// A shard needs one socket for a client and one to reject others.
const SOCKETS_MIN: usize = 2;

/// If the limit of open files leaves room for fewer clients, it is probably the default of the system and not
/// meant for a server of connections.
pub const CONNECTIONS_FEW: usize = 10_000;

const REMEDY: &str = "raise the limit of open files (ulimit -n, or LimitNOFILE= in the systemd unit)";

/// The limit of open files leaves no socket for clients.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("this process may open {limit} files, and the node needs at least {least}; {REMEDY}")]
pub struct TooFewDescriptors {
    limit: usize,
    least: usize,
}

/// Raises the limit of open files as far as this process may, and returns it. The usual soft limit of 1,024
/// is meant for programs that use `select`.
pub fn raise_descriptor_limit() -> usize {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    let limit = getrlimit(Resource::Nofile).current;
    limit.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX)
}

/// Connections of the admin server with this limit of open files.
pub(super) fn http_connections(limit: usize, config: &NodeConfig) -> usize {
    config.http_connections_max.min((limit / HTTP_PART).max(HTTP_MIN))
}

/// Descriptors that clients can't take.
fn reserved(limit: usize, config: &NodeConfig) -> usize {
    let links = if config.cluster.is_configured() { LINKS } else { 0 };
    FILES + http_connections(limit, config) + links + (SHARD + config.listeners.len()) * config.shards
}

/// Client connections that this limit of open files has room for, whatever `connections_per_shard_max` is; 0
/// if the node would not start.
#[must_use]
pub fn connections_fitting(limit: usize, config: &NodeConfig) -> usize {
    let sockets = limit.saturating_sub(reserved(limit, config)) / config.shards;
    if sockets < SOCKETS_MIN {
        return 0;
    }
    let unlimited = LoopLimits { connections_max: usize::MAX, ..config.limits.clone() };
    unlimited.within(sockets).connections_max * config.shards
}

/// Sockets that each shard may use with this limit of open files. Logs how many clients fit.
///
/// # Errors
/// Too few for a node.
pub(super) fn sockets_per_shard(limit: usize, config: &NodeConfig) -> Result<usize, TooFewDescriptors> {
    let reserved = reserved(limit, config);
    let sockets = limit.saturating_sub(reserved) / config.shards;
    if sockets < SOCKETS_MIN {
        let least = reserved + SOCKETS_MIN * config.shards;
        return Err(TooFewDescriptors { limit, least });
    }
    let fitting = config.limits.clone().within(sockets);
    let connections_max = fitting.connections_max * config.shards;
    if is_worth_a_warning(config, &fitting) {
        tracing::warn!(
            connections_max,
            open_files_max = limit,
            "the limit of open files allows only a few client connections; {REMEDY}"
        );
    } else {
        tracing::info!(connections_max, open_files_max = limit, "maximum number of client connections");
    }
    Ok(sockets)
}

/// Whether fewer connections fit than the configuration asks for, or than a server needs.
fn is_worth_a_warning(config: &NodeConfig, fitting: &LoopLimits) -> bool {
    let is_asked_for = config.sources.contains_key("limits.connections_per_shard_max");
    fitting.connections_max < config.limits.connections_max
        && (is_asked_for || fitting.connections_max * config.shards < CONNECTIONS_FEW)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(shards: usize) -> NodeConfig {
        let mut config = NodeConfig::with_data_dir("x".into());
        config.shards = shards;
        config
    }

    #[test]
    fn clients_get_what_the_reserve_leaves() {
        assert_eq!(sockets_per_shard(1024, &config(2)), Ok((1024 - 108) / 2));
        assert_eq!(sockets_per_shard(usize::MAX, &config(1)), Ok(usize::MAX - 70 - 4096));
        let mut member = config(2);
        member.cluster.listen = Some("127.0.0.1:7401".parse().unwrap());
        assert_eq!(sockets_per_shard(1024, &member), Ok((1024 - 108 - 664) / 2));
        assert_eq!(sockets_per_shard(112, &config(2)), Ok(2));
        let error = sockets_per_shard(111, &config(2)).unwrap_err().to_string();
        assert!(error.contains("111 files"), "{error}");
        assert!(error.contains("at least 112"), "{error}");
        assert!(error.contains("ulimit -n"), "{error}");
    }

    #[test]
    fn warning_is_for_few_connections_and_for_fewer_than_configured() {
        let warns = |configured: Option<usize>, sockets| {
            let mut config = config(2);
            if let Some(configured) = configured {
                config.limits.connections_max = configured;
                let origin = crate::config::Origin::Flag("--set".to_owned());
                config.sources.insert("limits.connections_per_shard_max".to_owned(), origin);
            }
            is_worth_a_warning(&config, &config.limits.clone().within(sockets))
        };
        assert!(warns(None, 5000));
        assert!(!warns(None, 6000));
        assert!(warns(Some(7000), 6000));
        assert!(!warns(Some(100), 5000));
    }
}
