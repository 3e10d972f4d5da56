//! P11, one client cannot harm another: input that causes much work waits for later turns.
//!
//! Simulated time does not show CPU time. So a node counts units of work for each turn of its event loops, and
//! their highest sum must stay within the limit of the plan. Shares of memory and buffers are checked by
//! `crates/testkit/tests/fairness.rs`.

use crate::nodes::Node;
use crate::world::World;
use multibeam_testkit::core::{Shard, Stat};

pub(crate) const ORACLE: &str = "P11";

/// Most work that one frame or command causes in a plan, which may exceed the limit: a publish to all topics,
/// each with several subscribers and filters, and a step of a search.
const FRAME_WORK_MAX: u64 = 1_200;

/// Most work of a part of a partition's state, which a replica applies at once: 64 KiB of messages, and their filters.
const STATE_WORK_MAX: u64 = 10_000;

/// Most work of one read of a connection with TLS or WebSocket: a handshake, or a socket buffer of the shortest frames.
const TRANSPORT_WORK_MAX: u64 = 11_000;

/// Most work of one token.
const TOKEN_WORK_MAX: u64 = 4_100;

/// Turns between two calls of [`check_copies`]. A copy stays for much longer.
pub(crate) const COPIES_EACH_TURNS: u64 = 64;

/// Checks that a shard stores a message once, whatever number of filters matches it.
pub fn check_copies(world: &World, node: &Node, shard: &Shard) {
    if let Some((partition, offset)) = shard.stored_twice() {
        world.fail(ORACLE, format!("{} stores {offset:?} of {partition:?} twice for its filters", node.name));
    }
}

/// Checks the work of all shards.
pub fn check_work(world: &World, node: &Node) {
    let Some(incarnation) = node.incarnation() else { return };
    let state = if world.plan.cluster.nodes > 1 { STATE_WORK_MAX } else { 0 };
    let transport = if world.plan.node.tls.is_some() { TRANSPORT_WORK_MAX } else { 0 };
    let token = if world.plan.node.tokens.is_some() { TOKEN_WORK_MAX } else { 0 };
    let limit = world.plan.node.turn_work_max + FRAME_WORK_MAX + state + transport + token;
    for (shard, stats) in incarnation.stats.borrow().iter().enumerate() {
        let work = stats.get(Stat::TurnWorkMax as usize).copied().unwrap_or_default();
        if work > limit {
            world.fail(
                ORACLE,
                format!(
                    "shard {shard} of {} did {work} units of work in a turn; {limit} are allowed",
                    node.name
                ),
            );
        }
    }
}
