//! The settings of a plan that ages its nodes: the defaults with budgets and times that are scaled down, so
//! that a run sees a node in its second year.

use super::Settings;

/// Stands for the week for which a node keeps messages, and the sessions of clients that never return.
pub(crate) const WEEK_S: u32 = 15;

/// Stands for the two minutes of an idempotency key. The clients of the workload retry for less than this.
pub(crate) const KEY_WINDOW_MS: u64 = 25_000;

/// Stands for the five minutes for which a message is young.
const BURST_S: u32 = 5;

/// Faults are not scaled, so a subscriber can be away for longer than a burst lasts. With this limit for each
/// topic, only the budgets evict.
const RETAIN_MESSAGES: u32 = 50_000;

/// What all publishers of the workload may store together. In a run of a minute, that is a fifth of the
/// budget for messages.
pub(crate) const WORKLOAD_BYTES_PER_SECOND_MAX: u64 = 7_000;

/// The most shards for which the settings allow these budgets.
pub(crate) const SHARDS_MAX: usize = 2;

const LIMITS: [(&str, u64); 5] = [
    ("messages_bytes_max", 2 << 20),
    ("topics_bytes_max", 1 << 20),
    ("values_bytes_max", 1 << 20),
    ("dedup_bytes_per_shard_max", 128 << 10),
    ("idempotency_window_ms", KEY_WINDOW_MS),
];

/// The week passes only in two classes of the meters, because the other clients of a plan expect their
/// messages for the whole run.
pub(crate) fn settings() -> Settings {
    let classes = format!(
        "[[class]]\npattern = 'meters.event.*'\nstorage = 'memory'\nretain_seconds = {WEEK_S}\n\
         burst_seconds = {BURST_S}\n\
         [[class]]\npattern = 'meters.inbox.*'\nstorage = 'disk'\nretain_seconds = {WEEK_S}\n\
         burst_seconds = {BURST_S}\n\
         [[class]]\npattern = '>'\nretain_messages = {RETAIN_MESSAGES}\nburst_seconds = {BURST_S}\n"
    );
    let mut settings = Settings::parse("the plan", &classes).expect("the text is TOML");
    for (key, value) in LIMITS {
        settings.set("the plan", &format!("limits.{key}"), &value.to_string());
    }
    settings
}
