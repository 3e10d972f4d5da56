//! What a shard tells the watchdog of its node. `internal` runs the checks.

/// What a shard reports about its self-checks when it is probed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct SelfChecks {
    /// The number of checks that have passed since the start.
    pub passed: u64,
    /// Set if the check that an earlier probe has begun has not ended.
    pub pending: Option<PendingCheck>,
    /// The shard keeps the reply slots of other shards while it waits for the cluster or a disk. It has too
    /// many publishes that it can't commit, or does not know the state of the topic logs that those shards
    /// want to follow.
    pub keeps_reply_slots: bool,
}

/// Why a self-check has not ended.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum PendingCheck {
    /// It is queued after a publish for another shard, and all reply slots for that shard are in use.
    AwaitsReplies {
        shard: usize,
        /// The number of replies that have come from there since the start.
        replies: u64,
    },
    /// A description of what waits, for the log.
    Waits(String),
}
