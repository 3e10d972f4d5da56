//! The operator of a plan: what it does at the admin servers while the faults happen.

use serde::{Deserialize, Serialize};

/// One activity of the operator. Each has its own task and its own oracle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum OperatorTask {
    /// Keeps the consoles of the nodes open.
    Console,
    Notices,
    /// Purges a topic, and deletes its consumer group.
    Purges,
    /// Calls the endpoints that only read, and the commands that change nothing.
    Queries,
    /// Downloads backups, and restores them to empty disks.
    Backups,
    /// Revokes tokens over HTTP.
    Revocations,
    /// Logs in with passwords that a back end checks.
    Logins,
    /// Publishes faster than a token allows.
    Rates,
    /// Changes settings and users, and has the nodes reload them.
    Reloads,
    /// Publishes with a client whose user keeps changing.
    Users,
    /// Publishes with idempotency keys, and reads from the cursors that it got before.
    Snapshots,
    /// Asks `why` about clients whose deliveries it knows.
    Why,
}
