//! Settings of the section `[limits]`. One table defines keys, ranges and help texts.

use super::layers::Source;
use super::{ConfigError, NodeConfig};
use serde::Deserialize;
use std::time::Duration;

/// A setting of `[limits]` and its field in [`NodeConfig`].
#[derive(Clone, Copy, Debug)]
pub struct Limit {
    pub key: &'static str,
    pub help: &'static str,
    /// Smallest valid value.
    pub low: u64,
    /// Largest valid value.
    pub high: u64,
    read: fn(&NodeConfig) -> u64,
    write: fn(&mut NodeConfig, u64),
}

impl Limit {
    /// The value in `config`.
    #[must_use]
    pub fn value(&self, config: &NodeConfig) -> u64 {
        (self.read)(config)
    }

    pub(crate) fn set(&self, config: &mut NodeConfig, value: u64) {
        (self.write)(config, value);
    }
}

/// Converts between numbers in the file and the type of a setting.
pub(super) trait Setting {
    /// Numbers that do not fit become the largest value of the type.
    fn from_number(number: u64) -> Self;
    fn number(&self) -> u64;
}

impl Setting for Duration {
    fn from_number(number: u64) -> Self {
        Self::from_millis(number)
    }

    fn number(&self) -> u64 {
        u64::try_from(self.as_millis()).unwrap_or(u64::MAX)
    }
}

/// 0 is `None`.
impl Setting for Option<Duration> {
    fn from_number(number: u64) -> Self {
        (number > 0).then(|| Duration::from_millis(number))
    }

    fn number(&self) -> u64 {
        self.as_ref().map_or(0, Setting::number)
    }
}

macro_rules! integer_settings {
    ($($type:ty),*) => {$(
        impl Setting for $type {
            fn from_number(number: u64) -> Self {
                Self::try_from(number).unwrap_or(Self::MAX)
            }

            fn number(&self) -> u64 {
                *self as u64
            }
        }
    )*};
}

integer_settings!(u8, u16, u32, u64, usize);

macro_rules! limits {
    ($($(#[doc = $doc:literal])* $key:ident: $low:literal to $high:literal => $($field:ident).+;)*) => {
        /// The section in the file. Settings without a key keep their defaults.
        #[derive(Clone, Debug, Default, Deserialize)]
        #[serde(default, deny_unknown_fields)]
        pub struct LimitsFile { $($(#[doc = $doc])* pub $key: Option<u64>,)* }

        impl LimitsFile {
            /// All settings, in the order of the documentation.
            pub const ALL: &[Limit] = &[$(Limit {
                key: stringify!($key),
                help: concat!($($doc),*).trim_ascii(),
                low: $low,
                high: $high,
                read: |config| Setting::number(&config.$($field).+),
                write: |config, number| config.$($field).+ = Setting::from_number(number),
            },)*];

            fn values(&self) -> impl Iterator<Item = Option<u64>> {
                [$(self.$key,)*].into_iter()
            }
        }
    };
}

limits! {
    /// Interval in milliseconds at which the node and a client send heartbeats on an idle connection. A
    /// connection is closed after three intervals of silence.
    heartbeat_interval_ms: 1_000 to 600_000 => shard.heartbeat_interval;
    /// Time in milliseconds that a new client has to complete its handshake by sending HELLO, or CONNECT in
    /// MQTT. A client that sends nothing at all gets about one second more.
    hello_timeout_ms: 100 to 60_000 => shard.hello_timeout;
    /// Time in milliseconds that a client has to acknowledge a message before it is disconnected. The SDKs
    /// delay acknowledgements by up to 500 ms to batch them.
    ack_timeout_ms: 1_000 to 3_600_000 => shard.ack_timeout;
    /// Time in milliseconds that the node has to complete a publish. After that, the publish fails with the
    /// error DEADLINE. It has 4 s more while a change of the topic classes is in progress.
    publish_deadline_ms: 1_000 to 60_000 => shard.publish_deadline;
    /// Longest period in milliseconds over which clients are told to reconnect when their node is cut off
    /// from the cluster. It keeps them from all reaching the other nodes at once. The period is shorter if
    /// admissions_per_second allows it.
    /// An excluded node closes the remaining connections after 30 s at the latest.
    goaway_spread_ms: 1 to 600_000 => shard.goaway_spread;
    /// Maximum size in bytes of the body of a message that a client publishes through this node. It may be at
    /// most an eighth of a shard's part of `messages_bytes_max`, and the default is lowered to that on a very
    /// small machine. Messages of several MiB delay other clients for some milliseconds.
    message_bytes_max: 1_024 to 16_777_216 => shard.message_bytes_max;
    /// Maximum size in bytes of the publishes that a client may have in flight without an answer. Each
    /// publish counts 16 bytes more for its header.
    publish_window_bytes: 1_024 to 16_777_216 => shard.publish_window_bytes;
    /// Memory in bytes for the connections, subscriptions, consumer groups and buffers of all users, divided
    /// equally among the shards. A single user may use nearly all of it while it is free. At the limit, the
    /// user that uses most is refused first, and loses connections if others need the memory.
    users_bytes_max: 1_048_576 to 17_592_186_044_416 => users_bytes_max;
    /// Memory in bytes for topics without subscribers, at about 320 bytes per topic, excluding messages. At
    /// the limit, topics are evicted in the same order as messages. Topics that other nodes read from this
    /// node may use the same amount again. Topics on disk use a further quarter as a cache, which does not
    /// limit their number.
    topics_bytes_max: 1_048_576 to 1_099_511_627_776 => topics_bytes_max;
    /// Free space in bytes on the volume of the data directory below which the node stores no new messages.
    /// Without enough other replicas, publishes to classes on disk then fail with DISK_FULL. On a small
    /// volume, the node uses a tenth of its size instead.
    disk_reserve_bytes: 1_048_576 to 17_592_186_044_416 => store.reserve_bytes;
    /// Memory in bytes per shard for the sequence numbers that detect duplicate publishes. At the limit,
    /// producers give up old numbers, and then idle producers are evicted. Idempotency keys have the same
    /// amount again, at 56 bytes per message.
    dedup_bytes_per_shard_max: 65_536 to 68_719_476_736 => shard.dedup_bytes_max;
    /// Time in milliseconds for which an idempotency key is remembered at least. Keys stay longer while there
    /// is memory. If the keys of this time fill their memory, new ones are refused with the error DEDUP_FULL.
    idempotency_window_ms: 1_000 to 86_400_000 => shard.idempotency_window;
    /// Memory in bytes for retained messages and their indexes, divided among the shards, which need at least
    /// 1 MiB each. At the limit, old messages are evicted first, then young ones, and last those that a
    /// stored session or a consumer group has not read.
    messages_bytes_max: 1_048_576 to 1_099_511_627_776 => messages_bytes_max;
    /// Memory in bytes for the last values of topics, including replicas, divided equally among the shards.
    /// Last values are never evicted. At the limit, a new or larger value is refused with the error
    /// VALUES_FULL. Stored MQTT sessions have the same amount again.
    values_bytes_max: 1_048_576 to 1_099_511_627_776 => values_bytes_max;
    /// Quota in bytes for the last values, stored MQTT sessions and consumer groups of one user, on each
    /// shard. Beyond it, the user gets the error VALUES_FULL. By default, only the rules for fair shares
    /// limit a user.
    values_bytes_per_user_max: 1_024 to 1_099_511_627_776 => shard.values_bytes_per_user_max;
    /// Maximum number of client connections per shard. At the limit, the node closes a connection of a user
    /// that has many in order to admit a new user.
    connections_per_shard_max: 1 to 16_777_216 => limits.connections_max;
    /// Maximum number of new clients that the node admits per second. The same number may wait in a queue.
    /// Further clients are told when to retry.
    admissions_per_second: 1 to 10_000_000 => shard.admissions_per_second;
    /// Maximum number of messages per second that one user may publish through one shard, unless its token
    /// sets another limit. The highest value turns the limit off.
    publishes_per_second: 1 to 1_000_000_000 => shard.publishes_per_second;
    /// Time in milliseconds after which the saved progress of a consumer group without members is deleted.
    group_expiry_ms: 60_000 to 4_294_967_295 => shard.group_expiry;
    /// Longest time in milliseconds for which a persistent MQTT session is kept without a connection.
    mqtt_session_expiry_max_ms: 1_000 to 4_294_967_295 => shard.session_expiry_max;
    /// Number of unacknowledged messages that the node sends to a client of MQTT 3.1.1. A mosquitto bridge
    /// drops messages at QoS 2 if this exceeds its own `max_inflight_messages`. A change applies to new
    /// connections.
    mqtt3_in_flight_max: 1 to 256 => shard.mqtt3_in_flight_max;
    /// Number of recent deliveries that each shard remembers for `multibeam why`. It also remembers a quarter
    /// as many messages and other events, and each entry takes 96 bytes. 0 turns off this history and the
    /// latency histograms.
    delivery_history_entries_per_shard: 0 to 1_048_576 => shard.history_entries;
    /// Maximum number of connections to the admin server and the HTTP API. The node lowers it to 1/32 of the
    /// process's limit on open files if that is less.
    http_connections_max: 32 to 65_536 => http_connections_max;
    /// Time in milliseconds that a stopping node waits for its connections to close.
    stop_deadline_ms: 1 to 600_000 => limits.stop_deadline;
    /// Time in milliseconds after which a stuck client connection is reported in the log and the metrics. A
    /// connection is stuck if it is half-closed, does not answer retransmissions, or has a TCP window of
    /// zero. 0 turns this tracking off.
    trouble_after_ms: 0 to 600_000 => monitor.trouble_after;
    /// CPU time in milliseconds between two stack samples of a shard, from which flame graphs are drawn. 0
    /// turns sampling off.
    sample_interval_ms: 0 to 1_000 => monitor.sample_interval;
    /// Threshold in milliseconds for adding off-CPU time to flame graphs. If the 99th percentile of the event
    /// loop's iterations exceeds it during one second, the node also samples waits for the next minute. With
    /// 0, waits are sampled only on request.
    off_cpu_above_ms: 0 to 60_000 => monitor.off_cpu_above;
}

impl LimitsFile {
    pub(super) fn apply(&self, source: Source<'_>, config: &mut NodeConfig) -> Result<(), ConfigError> {
        for (limit, value) in Self::ALL.iter().zip(self.values()) {
            let Some(value) = value else { continue };
            let Limit { key, low, high, write, .. } = *limit;
            source.check_range(&format!("limits.{key}"), Some(value), low..=high)?;
            write(config, value);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_setting_changes_only_its_own_field() {
        let default = NodeConfig::with_data_dir("x".into());
        for (changed, limit) in LimitsFile::ALL.iter().enumerate() {
            let before = limit.value(&default);
            assert!((limit.low..=limit.high).contains(&before), "{}: default {before}", limit.key);
            let can_be_off = [
                "trouble_after_ms",
                "sample_interval_ms",
                "off_cpu_above_ms",
                "delivery_history_entries_per_shard",
            ]
            .contains(&limit.key);
            assert!(limit.low > 0 || can_be_off, "{}", limit.key);
            for value in [limit.low, limit.high] {
                let mut config = default.clone();
                (limit.write)(&mut config, value);
                for (index, other) in LimitsFile::ALL.iter().enumerate() {
                    let expected = if index == changed { value } else { other.value(&default) };
                    assert_eq!(other.value(&config), expected, "{} after {}", other.key, limit.key);
                }
            }
        }
    }
}
