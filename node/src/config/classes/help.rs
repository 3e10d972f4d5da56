//! The documentation of the keys of a `[[class]]` table.

use super::{BURST_SECONDS_MAX, RETAIN_SECONDS};
use crate::config::KeyHelp;
use multibeam_model::class::{
    ALL_MESSAGES_BYTES, DISK_RETAIN_BYTES_MAX, DISK_RETAIN_MESSAGES_MAX, PARTITIONS_MAX, REPLICAS_MAX,
    RETAIN_BYTES_MAX, RETAIN_MESSAGES_MAX, Storage, catch_all,
};

/// The keys of a `[[class]]` table, in the order of the documentation.
#[must_use]
pub fn class_settings() -> Vec<KeyHelp> {
    let everything = catch_all();
    let setting =
        |key, default: &str, values: String, help| KeyHelp { key, default: default.to_owned(), values, help };
    let range = |max: u64| format!("1 to {max}");
    let retained = |memory: u32, disk: u32| format!("1 to {memory}, or to {disk} on disk");
    let low = RETAIN_SECONDS.start();
    let high = RETAIN_SECONDS.end();
    vec![
        setting(
            "pattern",
            "required",
            "a pattern".to_owned(),
            "The pattern of the topics that belong to this class. A topic belongs to the first class that \
             matches it.",
        ),
        setting(
            "partitions",
            "16 if the pattern has a key, otherwise 1",
            range(PARTITIONS_MAX.into()),
            "The least number of partitions, the ordered logs across which the topics of the class are \
             spread by key. It is not inherited. Raising it splits each partition into the same number, and \
             keeps all messages. Lowering it has no effect on a running cluster, because partitions \
             never merge.",
        ),
        setting(
            "storage",
            Storage::Disk.label(),
            "`memory`, `disk`".to_owned(),
            "Where the messages are kept. With `disk`, a publish is acknowledged only after every in-sync \
             replica has synced it, and messages survive a restart or a power loss of all nodes. The built-in \
             classes for presence, connection events and probes are in memory, and `user.{id}.msg` and \
             `$.{key}.>` are on disk, whatever `>` has. A change to `disk` keeps the stored messages, and a \
             change to `memory` discards them.",
        ),
        setting(
            "when_full",
            "shorten",
            "`shorten`, `refuse`".to_owned(),
            "What a class on disk keeps when the disk fills. With `shorten`, its largest topics give way, \
             down to their newest 16 KiB for a day. With `refuse`, it keeps the limits that it states, or \
             else the last 1,000 messages within 64 MiB, and publishes are refused beyond that. The default \
             is `refuse` if the file says `storage = \"disk\"`, for topics that are on disk with `refuse` \
             already, and for `user.{id}.msg` and the internal classes.",
        ),
        setting(
            "overflow",
            everything.overflow.label(),
            "`gap`, `conflate`, `disconnect`".to_owned(),
            "What happens to a subscriber that falls too far behind. With `gap`, it is told which messages \
             it missed. With `conflate`, it gets only the newest message, and with `disconnect`, its \
             connection is closed.",
        ),
        setting(
            "retain_messages",
            &format!("no limit, or {}", everything.retain.messages),
            retained(RETAIN_MESSAGES_MAX, DISK_RETAIN_MESSAGES_MAX),
            "Maximum number of messages that are retained per topic. The oldest are evicted first, once they \
             are older than `burst_seconds`. The first default of this key and of `retain_bytes` is for a \
             class on disk that states neither of them and does not conflate, and the second for all others.",
        ),
        setting(
            "retain_bytes",
            &format!("{ALL_MESSAGES_BYTES}, or {}", everything.retain.bytes),
            retained(RETAIN_BYTES_MAX, DISK_RETAIN_BYTES_MAX),
            "Maximum size in bytes of the messages that are retained per topic. The oldest are evicted \
             first, once they are older than `burst_seconds`.",
        ),
        setting(
            "retain_seconds",
            &everything.retain.age.unwrap_or_default().as_secs().to_string(),
            format!("{low} to {high}, or `\"none\"`"),
            "Maximum age of retained messages, in seconds. With `\"none\"`, the class keeps messages of any \
             age. A message that was published with QoS 0 is only kept for `burst_seconds`, unless \
             `when_full` is `refuse`.",
        ),
        setting(
            "burst_seconds",
            &everything.retain.burst.as_secs().to_string(),
            format!("0 to {BURST_SECONDS_MAX}"),
            "For this long, a topic keeps messages beyond `retain_messages` and `retain_bytes`, up to 64 MiB \
             in all, so that subscribers can catch up after a burst. It is 0 in a class that conflates.",
        ),
        setting(
            "on_connect",
            "false",
            "`true`, `false`".to_owned(),
            "Whether this class carries the system messages that a client can ask for when it connects. \
             Only one class may set this, and it must have a single partition.",
        ),
        setting(
            "clients_publish",
            "true",
            "`true`, `false`".to_owned(),
            "Whether clients may publish to the topics of this class. If `false`, only back ends and the \
             admin server may.",
        ),
        setting(
            "hide_sender",
            "false",
            "`true`, `false`".to_owned(),
            "Whether the sender is removed from messages before they are stored and delivered. The sender \
             is the subject of the publisher's token.",
        ),
        setting(
            "replicas",
            &everything.replicas.to_string(),
            range(REPLICAS_MAX.into()),
            "Number of nodes that store each partition, including its leader. Clients can connect to any \
             node, whether or not it stores the partition.",
        ),
        setting(
            "min_in_sync",
            &everything.min_in_sync.to_string(),
            "1 to `replicas`".to_owned(),
            "Number of replicas that must have a message before its publish is acknowledged. It applies to \
             clusters of at least three nodes.",
        ),
    ]
}
