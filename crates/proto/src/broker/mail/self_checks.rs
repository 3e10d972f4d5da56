//! What a shard tells the watchdog of its node. `internal` runs the checks.

/// What a shard reports about its self-checks when it is probed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct SelfChecks {
    /// The number of checks that have passed since the start.
    pub passed: u64,
    /// Set if the check that an earlier probe has begun has not ended.
    pub pending: Option<PendingCheck>,
}

/// Why a self-check has not ended.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum PendingCheck {
    /// It is queued after a publish that needs a reply from another shard, which may depend on other nodes. That is no failure.
    AwaitsReplies,
    /// A description of what waits, for the log.
    Waits(String),
}
