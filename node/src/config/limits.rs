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

integer_settings!(u8, u16, u32, usize);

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
    /// Longest time between two frames from each side. A connection without frames for three times
    /// this long is closed.
    heartbeat_interval_ms: 1_000 to 600_000 => shard.heartbeat_interval;
    /// Time for a client to send HELLO after connecting. A client that sends nothing has about a second more.
    hello_timeout_ms: 100 to 60_000 => shard.hello_timeout;
    /// Time for a client to acknowledge a message. Clients delay acknowledgements by up to 500 ms to
    /// combine them.
    ack_timeout_ms: 1_000 to 3_600_000 => shard.ack_timeout;
    /// Time for the node to answer a publish. After it the answer is an error.
    publish_deadline_ms: 1_000 to 60_000 => shard.publish_deadline;
    /// Period over which an isolated node spreads the reconnects of the clients that it redirects.
    goaway_spread_ms: 1 to 600_000 => shard.goaway_spread;
    /// Bytes of unanswered publishes per client, each counted with a header of 16 bytes.
    publish_window_bytes: 1_024 to 16_777_216 => shard.publish_window_bytes;
    /// Memory of the node for the connections, subscriptions, groups and buffers of all users. Each shard has an equal share. One
    /// user may take nearly all of it. At the limit, the largest user is refused first, and loses connections if others need more.
    users_bytes_max: 1_048_576 to 17_592_186_044_416 => users_bytes_max;
    /// Memory of the node for topics without subscribers, apart from their messages; each takes about 320 bytes. At the limit, a
    /// class that has its share evicts the topics of its largest user. Topics that other nodes follow may take as much again.
    topics_bytes_max: 1_048_576 to 1_099_511_627_776 => topics_bytes_max;
    /// Memory per shard for the sequence numbers of producers, which are kept to detect repeated
    /// publishes. At the limit, producers are evicted: those idle for an hour, then those of the largest user.
    dedup_bytes_per_shard_max: 65_536 to 68_719_476_736 => shard.dedup_bytes_max;
    /// Memory for stored messages of the node, including their indexes. Each shard has an equal share of at
    /// least 1048576, and each class an equal share of that, which others may use while it does not. At the
    /// limit, the largest user of the class that uses most loses the oldest messages of its largest topics.
    messages_bytes_max: 1_048_576 to 1_099_511_627_776 => messages_bytes_max;
    /// Memory for the last values of topics on the node, including replicas. Each shard has an equal share. Values are never
    /// evicted: at the limit, a new or larger one is refused with VALUES_FULL.
    values_bytes_max: 1_048_576 to 1_099_511_627_776 => values_bytes_max;
    /// Client connections per shard. At the limit, a new user gets the slot of a user that has many.
    connections_per_shard_max: 1 to 16_777_216 => limits.connections_max;
    /// New clients that the node admits per second. As many may wait; further ones are told when to come back.
    admissions_per_second: 1 to 10_000_000 => shard.admissions_per_second;
    /// Messages per second that a user may publish through one shard, unless its token has another limit. With the highest value
    /// they are not counted.
    publishes_per_second: 1 to 1_000_000_000 => shard.publishes_per_second;
    /// Time after which the progress of a consumer group without members is deleted.
    group_expiry_ms: 60_000 to 4_294_967_295 => shard.group_expiry;
    /// Sends that each shard keeps in its delivery history for `multibeam why`, besides a quarter as many messages and other
    /// events. Each takes 96 bytes. 0 turns off the history and the histograms of latencies.
    delivery_history_entries_per_shard: 0 to 1_048_576 => shard.history_entries;
    /// Connections of the admin server and the HTTP API; fewer if that is more than a 32nd of the files that the process
    /// may open.
    http_connections_max: 32 to 65_536 => http_connections_max;
    /// Time for all connections to end when the node stops.
    stop_deadline_ms: 1 to 600_000 => limits.stop_deadline;
    /// Time after which a connection is reported that is half-closed, unanswered or has a zero window. 0 turns tracking off.
    trouble_after_ms: 0 to 600_000 => monitor.trouble_after;
    /// CPU time between two stack samples of a shard, for flame graphs. 0 turns sampling off.
    sample_interval_ms: 0 to 1_000 => monitor.sample_interval;
    /// 99th percentile of the turns of a second above which waits are sampled too, for a minute. With 0, only on request.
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
