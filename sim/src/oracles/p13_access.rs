//! P13, access: a client is served only within its current rights.
//!
//! Hostile clients try to exceed theirs, see `hostile/tokens.rs`. An event stream cannot renew its token, so those of well-behaved
//! clients are checked here.

use crate::history::{PublishId, What};
use crate::plan::tokens::wall_ms;
use crate::world::World;

pub(crate) const ORACLE: &str = "access";

/// How wrong the wall clock of a shard may be: the monotonic clock of a node is up to a tenth off, and corrected every two
/// seconds unless the process is stopped.
pub(crate) const CLOCK_ERROR_MS: u64 = 1_000;

/// A stream does not deliver a message that was published after its token had expired.
pub(crate) fn check_delivery(world: &World, publish: PublishId, expires_ms: u64) {
    let Some(overdue_ms) = wall_ms().checked_sub(expires_ms + CLOCK_ERROR_MS) else { return };
    let since_us = world.time_us().saturating_sub(overdue_ms * 1000);
    let is_later = (world.history.borrow().iter().rev())
        .take_while(|entry| entry.time_us > since_us)
        .any(|entry| matches!(entry.what, What::Invoke { publish: invoked, .. } if invoked == publish));
    if is_later {
        world.fail(
            ORACLE,
            format!("a stream has delivered {publish:?}, which was published after its token had expired"),
        );
    }
}
