//! How a node divides its memory: the figures of `docs/internals/architecture.md`, for the default sizes and
//! for `multibeam doctor`.

use crate::config::{LimitsFile, NodeConfig};
use multibeam_broker::clients::RESERVE_PART;
use multibeam_broker::config::ShardConfig;
use multibeam_broker::log::budgets::StoredBytes;
use multibeam_broker::turn::ShardSetup;
use multibeam_model::budget::Budget;
use multibeam_shard::footprint;
use multibeam_store::StoreSettings;
use multibeam_transport::Transport;
use std::ops::RangeInclusive;

/// Memory budget of the node for an idle connection with a topic of its own.
pub const BUDGET_BYTES: usize = 528;

/// Kernel memory of a connected TCP socket in an epoll set, as measured on Linux 6.
pub const KERNEL_BYTES: usize = 4100;

/// State of rustls for an established connection, as measured.
pub const TLS_BYTES: usize = 3400;

/// Rights of a token with a short subject and short filters.
pub const TOKEN_BYTES: usize = 136;

/// The part of [`BUDGET_BYTES`] for that topic, which the ledger charges with the subscription.
const OWN_TOPIC_BYTES: usize = 176;

/// What the ledger charges for the system subscription, and for one to a topic with another home shard.
const SUBSCRIPTIONS_BYTES: usize = 704;

/// Memory of node and kernel for an idle WebSocket connection without its topics, with TLS if the node
/// accepts that.
pub(super) fn bare_connection_bytes(config: &NodeConfig) -> usize {
    let tls = if config.tls.is_some() { TLS_BYTES } else { 0 };
    BUDGET_BYTES - OWN_TOPIC_BYTES + KERNEL_BYTES + size_of::<Option<Transport>>() + tls
}

/// What the ledger charges for such a connection with a topic of its own, and with a token if the node
/// accepts tokens.
#[must_use]
pub fn connection_bytes(config: &NodeConfig) -> usize {
    let token = if config.auth.has_keys() { TOKEN_BYTES } else { 0 };
    bare_connection_bytes(config) + SUBSCRIPTIONS_BYTES + token
}

/// Keys of `[limits]` whose defaults follow the memory.
pub const SIZED_KEYS: [&str; 7] = [
    "messages_bytes_max",
    "values_bytes_max",
    "dedup_bytes_per_shard_max",
    "connections_per_shard_max",
    "topics_bytes_max",
    "users_bytes_max",
    "http_connections_max",
];

/// Divisors of the memory: the system gets a sixteenth, and so on. The buffers of sockets are charged to
/// users.
const SYSTEM_PART: usize = 16;
const MESSAGES_PART: usize = 8;
const TOPICS_PART: usize = 16;
const DEDUP_PART: usize = 64;
/// Each node stores the sessions and the retained states of all devices, and not only of those that are
/// connected to it.
const VALUES_PART: usize = 16;

/// A node with less memory than this gives last values half of their part, because its fixed costs leave
/// little for connections.
const SMALL_MEMORY_BYTES: usize = 1 << 30;

/// The heads of topics on disk get this part of `topics_bytes_max`. Further ones are read from the disk.
pub(super) const HEADS_PART: usize = 4;

/// What a stored MQTT session with a will and one subscription is charged, and a short last value.
const SESSION_BYTES: usize = 512;
const VALUE_BYTES: usize = 240;

/// On a small machine the system gets up to twice its part, to reach this much.
const SYSTEM_BYTES_MIN: usize = 256 << 20;

/// The admin server gets at most this part for its connections, and for each of its two budgets.
const HTTP_PART: usize = 32;

/// A connection of the admin server with the longest unfinished request head, and with TLS.
const HTTP_CONNECTION_BYTES: usize = 96 << 10;

/// The default for these connections if the memory is large enough.
pub(super) const HTTP_CONNECTIONS: usize = 4096;

/// Each budget of the HTTP API is this part of the memory for messages, within [`API_BYTES`].
const API_BYTES_PART: usize = 16;
pub(crate) const API_BYTES: RangeInclusive<usize> = 16 << 20..=128 << 20;

/// A budget is never smaller, because it has to hold the largest request with its response.
const API_BYTES_LEAST: usize = 4 << 20;

/// A budget holds this many of the longest messages. A request may take three times its message, and one
/// caller gets only a part.
const API_MESSAGES_MIN: usize = 8;

/// The store gets this part of the memory for messages, and at least so many bytes.
const STORE_PART: usize = 4;
const STORE_BYTES_MIN: usize = 8 << 20;

/// The program, its other threads, and the consensus.
const PROCESS_BYTES: usize = 32 << 20;

/// Buffers, ring and stack samples of a shard.
const SHARD_BYTES: usize = 8 << 20;

/// The slots in the ring of a thread. All threads divide them, so that the memory does not grow with the
/// square of their number.
const RING_SLOTS: usize = 8192;

/// The commands of one sender in a ring, and again its replies. A smaller quota would not hold one batch.
const RING_QUOTA: RangeInclusive<usize> = multibeam_rings::mailbox::FLUSH_ITEMS_MAX..=256;

/// The removals from topics get this part of the memory in their encoded form, and take about twice as much.
const REVOCATIONS_PART: usize = 256;

/// Memory for each shard beyond the second, so that a small container on a large host does not spend it on
/// shards.
const MEMORY_PER_SHARD_MIN: usize = 256 << 20;

/// A shard accepts this many clients even if the other settings leave no memory for them; `doctor` warns of
/// that.
const CONNECTIONS_PER_SHARD_MIN: usize = 1024;

/// The memory that is not available for connections when a node with `memory_bytes` reaches all its other
/// limits.
#[must_use]
pub fn reserved_bytes(config: &NodeConfig, memory_bytes: usize) -> usize {
    let other = other_bytes(config, memory_bytes);
    other + memory_bytes.saturating_sub(other) / RESERVE_PART
}

/// How much of each kind a node can hold, even if it all belongs to one user.
#[derive(Clone, Copy, Debug)]
pub struct Ceilings {
    /// Stored MQTT sessions with a will and one subscription.
    pub sessions: usize,
    /// Short last values in a class with one partition.
    pub values: usize,
    /// Topics with unread messages in such a class, if it is in memory, and the bytes of those messages.
    pub owed_topics: usize,
    pub owed_bytes: usize,
    /// Messages with idempotency keys in each second, on one shard.
    pub keyed_per_second: usize,
}

/// Estimates what fits into the memory budgets of `config`.
#[must_use]
pub fn ceilings(config: &NodeConfig) -> Ceilings {
    // A class gets the common reserve, and what the shards of its partitions own.
    let reachable = |bytes: usize, partitions: usize| {
        let reserve = StoredBytes::lent(bytes);
        reserve + (bytes - reserve) / config.shards * partitions.min(config.shards)
    };
    let of_one_user = |bytes: usize| Budget::lasting(bytes).single_user_max();
    let classes = &config.shard.classes;
    let session_partitions = classes.internal_class().map_or(1, |id| classes.class(id).partitions.into());
    let keyed = of_one_user(config.shard.dedup_bytes_max) / footprint().keyed_message;
    Ceilings {
        sessions: of_one_user(reachable(config.values_bytes_max, session_partitions)) / SESSION_BYTES,
        values: of_one_user(reachable(config.values_bytes_max, 1)) / VALUE_BYTES,
        owed_topics: reachable(config.topics_bytes_max, 1) / 2 / footprint().idle_topic,
        owed_bytes: reachable(config.messages_bytes_max, 1) / 2,
        keyed_per_second: keyed / (config.shard.idempotency_window.as_secs() as usize + 1),
    }
}

/// The memory for API requests and responses in progress. Callers with and without a token each have that
/// much.
pub(crate) fn api_bytes(config: &NodeConfig) -> usize {
    let bytes = (config.messages_bytes_max / API_BYTES_PART).clamp(*API_BYTES.start(), *API_BYTES.end());
    let bytes =
        config.memory_bytes.map_or(bytes, |memory| bytes.min(memory / HTTP_PART).max(API_BYTES_LEAST));
    bytes.max(API_MESSAGES_MIN * config.shard.message_bytes_max)
}

/// The commands that one thread may have in the ring of another, and again the replies.
pub(super) fn ring_quota(shards: usize) -> usize {
    (RING_SLOTS / 2 / ShardSetup::threads_for(shards)).clamp(*RING_QUOTA.start(), *RING_QUOTA.end())
}

/// The limit that this node sets for the revocations that it proposes. See
/// [`multibeam_token::Revocation::with_limit`].
pub(crate) fn revocations_bytes_max(config: &NodeConfig) -> usize {
    config.memory_bytes.map_or(usize::MAX, |memory| memory / REVOCATIONS_PART)
}

/// The memory for the cache and the unflushed messages of the store. It follows that for messages in memory.
pub(super) fn store_bytes_max(config: &NodeConfig) -> usize {
    (config.messages_bytes_max / STORE_PART).clamp(STORE_BYTES_MIN, StoreSettings::default().memory_bytes())
}

/// The memory for all but users.
fn other_bytes(config: &NodeConfig, memory_bytes: usize) -> usize {
    // The topics that other nodes follow have a budget of the same size.
    let topics = config.topics_bytes_max * if config.cluster.is_configured() { 2 } else { 1 }
        + config.topics_bytes_max / HEADS_PART;
    let record = config.shard.history_entries * multibeam_broker::trace::history::HISTORY_ENTRY_BYTES;
    let messages = config.messages_bytes_max / config.shards;
    let shard = SHARD_BYTES
        + record
        // Idempotency keys have as much as producers.
        + 2 * config.shard.dedup_bytes_max
        + ShardConfig::pages_bytes_max(messages)
        + ShardConfig::waiting_bytes_max(messages)
        + if config.cluster.is_configured() { ShardConfig::unsynced_bytes_max(messages) } else { 0 };
    // MQTT sessions have a budget of the same size as last values.
    let stored = topics + config.messages_bytes_max + 2 * config.values_bytes_max + store_bytes_max(config);
    let http = 2 * api_bytes(config) + config.http_connections_max * HTTP_CONNECTION_BYTES;
    let system = SYSTEM_BYTES_MIN.clamp(memory_bytes / SYSTEM_PART, 2 * (memory_bytes / SYSTEM_PART));
    system + PROCESS_BYTES + http + stored + config.shards * shard
}

/// Sets the number of shards and the [`SIZED_KEYS`] for a node with `memory_bytes`, except those that are
/// configured. Users get the memory that is left.
pub fn choose_sizes(config: &mut NodeConfig, memory_bytes: usize) {
    config.memory_bytes = Some(memory_bytes);
    if !config.sources.contains_key("shards") {
        config.shards = config.shards.min((memory_bytes / MEMORY_PER_SHARD_MIN).max(2));
    }
    let [messages, values, dedup, connections, topics, users, http] = SIZED_KEYS;
    let shards = config.shards;
    let share = |part: usize| memory_bytes / part / shards;
    set_default(
        config,
        messages,
        share(MESSAGES_PART).max(crate::config::MESSAGES_BYTES_PER_SHARD_MIN) * shards,
    );
    let values_part = if memory_bytes < SMALL_MEMORY_BYTES { 2 * VALUES_PART } else { VALUES_PART };
    set_default(config, values, memory_bytes / values_part);
    set_default(config, dedup, share(DEDUP_PART));
    set_default(config, topics, memory_bytes / TOPICS_PART);
    set_default(config, http, (memory_bytes / HTTP_PART / HTTP_CONNECTION_BYTES).min(HTTP_CONNECTIONS));
    let least = shards * CONNECTIONS_PER_SHARD_MIN * connection_bytes(config);
    set_default(config, users, memory_bytes.saturating_sub(other_bytes(config, memory_bytes)).max(least));
    let usable = config.users_bytes_max - config.users_bytes_max / RESERVE_PART;
    set_default(
        config,
        connections,
        (usable / connection_bytes(config) / shards).max(CONNECTIONS_PER_SHARD_MIN),
    );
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
            [(2, 192, 2), (64, 512, 2), (64, 2048, 8), (8, 32 << 10, 8), (192, 1536 << 10, 192)]
        {
            let memory = mebibytes << 20;
            let config = sized(cores, mebibytes << 20, |_| {});
            let connections = config.shards * config.limits.connections_max * connection_bytes(&config);
            assert!(reserved_bytes(&config, memory) + connections <= memory, "{mebibytes} MiB");
            assert!(connections >= memory / 4 || mebibytes < 512, "{mebibytes} MiB");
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
        // Each budget of the HTTP API grows by 64 MiB too.
        let bytes: usize = (2 << 30) + (128 << 20);
        assert!(fewer.abs_diff(bytes / 16 * 15 / 2 / connection_bytes(&more)) <= 1, "{fewer}");
    }
}
