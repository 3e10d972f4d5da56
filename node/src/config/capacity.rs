//! How a node divides its memory: the figures of `docs/CAPACITY.md`, for the default sizes and for `multibeam doctor`.

use crate::config::{LimitsFile, NodeConfig};
use multibeam_transport::Transport;

/// Memory budget of the node for an idle connection with a topic of its own.
pub const BUDGET_BYTES: usize = 512;

/// Kernel memory of a connected TCP socket in an epoll set, as measured on Linux 6.
pub const KERNEL_BYTES: usize = 4100;

/// State of rustls for an established connection, as measured.
pub const TLS_BYTES: usize = 3400;

/// Rights of a token with a short subject and short filters.
pub const TOKEN_BYTES: usize = 136;

/// Memory of node and kernel for an idle WebSocket connection, with TLS and a token if the node accepts them.
#[must_use]
pub fn connection_bytes(config: &NodeConfig) -> usize {
    let tls = if config.tls.is_some() { TLS_BYTES } else { 0 };
    let token = if config.auth.has_keys() { TOKEN_BYTES } else { 0 };
    BUDGET_BYTES + KERNEL_BYTES + size_of::<Option<Transport>>() + tls + token
}

/// Keys of `[limits]` whose defaults follow the memory.
pub const SIZED_KEYS: [&str; 6] = [
    "messages_bytes_max",
    "values_bytes_max",
    "dedup_bytes_per_shard_max",
    "partial_frame_bytes_per_shard_max",
    "connections_per_shard_max",
    "topics_per_shard_max",
];

/// Divisors of the memory: the system gets an eighth, and so on. The system's part includes the buffers of sockets.
const SYSTEM_PART: usize = 8;
const MESSAGES_PART: usize = 8;
const TOPICS_PART: usize = 16;
const PARTIAL_FRAMES_PART: usize = 32;
const DEDUP_PART: usize = 64;
const VALUES_PART: usize = 64;

/// A topic without its messages: its log, and its entries in tables.
const TOPIC_BYTES: usize = 192;

/// The program, its other threads, and the consensus.
const PROCESS_BYTES: usize = 32 << 20;

/// Buffers, ring and stack samples of a shard.
const SHARD_BYTES: usize = 8 << 20;

/// Memory for each shard beyond the second, so that a small container on a large host does not spend it on shards.
const MEMORY_PER_SHARD_MIN: usize = 256 << 20;

/// A shard accepts this many clients even if the other settings leave no memory for them; `doctor` warns of that.
const CONNECTIONS_PER_SHARD_MIN: usize = 1024;

/// The memory that is not available for connections when a node with `memory_bytes` reaches all its other limits.
#[must_use]
pub fn reserved_bytes(config: &NodeConfig, memory_bytes: usize) -> usize {
    // The budget of each connection has one topic.
    let topics = config.shard.topics_max.saturating_sub(config.limits.connections_max);
    let record = config.shard.history_entries * multibeam_proto::HISTORY_ENTRY_BYTES;
    let shard = SHARD_BYTES
        + record
        + topics * TOPIC_BYTES
        + config.shard.dedup_bytes_max
        + config.limits.partial_bytes_max;
    let stored = config.messages_bytes_max + config.values_bytes_max;
    memory_bytes / SYSTEM_PART + PROCESS_BYTES + stored + config.shards * shard
}

/// Sets the number of shards and the [`SIZED_KEYS`] for a node with `memory_bytes`, except those that are configured.
/// Connections get the memory that is left.
pub fn choose_sizes(config: &mut NodeConfig, memory_bytes: usize) {
    if !config.sources.contains_key("shards") {
        config.shards = config.shards.min((memory_bytes / MEMORY_PER_SHARD_MIN).max(2));
    }
    let ([messages, values, dedup, partial, connections, topics], shards) = (SIZED_KEYS, config.shards);
    let share = |part: usize| memory_bytes / part / shards;
    set_default(
        config,
        messages,
        share(MESSAGES_PART).max(crate::config::MESSAGES_BYTES_PER_SHARD_MIN) * shards,
    );
    set_default(config, values, memory_bytes / VALUES_PART);
    set_default(config, dedup, share(DEDUP_PART));
    set_default(config, partial, share(PARTIAL_FRAMES_PART));
    let further_topics = share(TOPICS_PART) / TOPIC_BYTES;
    set_default(config, connections, CONNECTIONS_PER_SHARD_MIN);
    set_default(config, topics, config.limits.connections_max + further_topics);
    let left = memory_bytes.saturating_sub(reserved_bytes(config, memory_bytes));
    set_default(
        config,
        connections,
        (left / connection_bytes(config) / shards).max(CONNECTIONS_PER_SHARD_MIN),
    );
    set_default(config, topics, config.limits.connections_max + further_topics);
}

/// Sets a key of `[limits]` within its range, unless it is configured.
fn set_default(config: &mut NodeConfig, key: &str, value: usize) {
    let limit = LimitsFile::ALL.iter().find(|limit| limit.key == key).expect("sized keys are limits");
    if !config.sources.contains_key(&format!("limits.{key}")) {
        limit.set(config, (value as u64).clamp(limit.low, limit.high));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Origin;

    fn sized(cores: usize, memory_bytes: usize, change: fn(&mut NodeConfig)) -> NodeConfig {
        let mut config = NodeConfig { shards: cores, ..NodeConfig::with_data_dir("x".into()) };
        change(&mut config);
        choose_sizes(&mut config, memory_bytes);
        config
    }

    #[test]
    fn all_limits_together_fit_the_memory() {
        for (cores, mebibytes, shards) in
            [(2, 128, 2), (64, 512, 2), (64, 2048, 8), (8, 32 << 10, 8), (192, 1536 << 10, 192)]
        {
            let (memory, config) = (mebibytes << 20, sized(cores, mebibytes << 20, |_| {}));
            let connections = config.shards * config.limits.connections_max * connection_bytes(&config);
            assert!(reserved_bytes(&config, memory) + connections <= memory, "{mebibytes} MiB");
            assert!(connections >= memory / 2 || mebibytes < 512, "{mebibytes} MiB");
            assert_eq!(config.shards, shards);
        }
    }

    #[test]
    fn configured_size_stays_and_leaves_less_for_connections() {
        let more = sized(2, 8 << 30, |config| {
            config.messages_bytes_max = 3 << 30;
            config.sources.insert("limits.messages_bytes_max".to_owned(), Origin::Flag("--set".to_owned()));
        });
        let fewer = sized(2, 8 << 30, |_| {}).limits.connections_max - more.limits.connections_max;
        assert_eq!(more.messages_bytes_max, 3 << 30);
        assert!(fewer.abs_diff((1 << 30) / connection_bytes(&more)) <= 1, "{fewer}");
    }
}
