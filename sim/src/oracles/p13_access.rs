//! P13, access: a client is served only within its current rights.
//!
//! Hostile clients try to exceed theirs, see `hostile/tokens.rs`. An event stream cannot renew its token, so
//! those of well-behaved clients are checked here.

use crate::history::{Entry, Failure, What};
use std::collections::BTreeMap;

pub(crate) const ORACLE: &str = "access";

/// How wrong the wall clock of a shard may be: the monotonic clock of a node is up to a tenth off, and
/// corrected every two seconds unless the process is stopped.
pub(crate) const CLOCK_ERROR_MS: u64 = 1_000;

/// A stream does not deliver a message that was published after its token had expired.
#[must_use]
pub fn check(history: &[Entry]) -> Vec<Failure> {
    let mut invoked_us = BTreeMap::new();
    for entry in history {
        if let What::Invoke { publish, .. } = entry.what {
            invoked_us.insert(publish, entry.time_us);
        } else if let What::DeliveredAfterExpiry { publish, expired_us } = entry.what
            && invoked_us.get(&publish).is_some_and(|at_us| *at_us > expired_us)
        {
            let detail = format!(
                "a stream has delivered {publish:?}, which was published after its token had expired"
            );
            return vec![Failure::new(ORACLE, detail)];
        }
    }
    Vec::new()
}
