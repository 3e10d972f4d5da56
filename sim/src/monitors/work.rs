//! P11, one user cannot harm another: input that causes much work waits for later turns.
//!
//! Simulated time does not show CPU time. So a node counts units of work for each turn of its event loops,
//! and their highest sum must stay within the limit of the plan. What another user notices of a flood is
//! checked by `scenarios/neighbour.rs`, and of a large fan-out by `scenarios/broadcast.rs`, since faults
//! would explain any delay in other plans.

use crate::plan::{Flood, HostileKind, HostilePlan};
use crate::platform::{Incarnation, World};
use multibeam_broker::stats::Stat;

pub(crate) const ORACLE: &str = "P11";

/// Most work that one frame or command causes in a plan, which may exceed the limit: a publish to all topics,
/// each with several subscribers and filters, or the close of a client with several filters.
const FRAME_WORK_MAX: u64 = 2_400;

/// Most work of closing a hostile client that has opened as many filters or lanes as it could. Its
/// subscriptions end in one step, which `subscriptions_max` limits.
const CLOSE_WORK_MAX: u64 = 32_000;

/// Most work of moving the subscriptions of such a client to the children of a split, which is one step too.
/// Each cursor leaves a log, and joins those of at least two children.
const MIGRATION_WORK_MAX: u64 = 4 * CLOSE_WORK_MAX;

/// Most work of a part of a partition's state, which a replica applies at once: 64 KiB of messages, and their
/// filters.
const STATE_WORK_MAX: u64 = 10_000;

/// Most work of such a part that lists 1,024 topics without messages, which only a flood of topics leaves.
const EMPTIED_WORK_MAX: u64 = 1_024 * 32;

/// Most work of one read of a connection with TLS or WebSocket: a handshake, or a socket buffer of the
/// shortest frames.
const TRANSPORT_WORK_MAX: u64 = 11_000;

/// Most work of a page for a filter, for each topic that its step may examine.
const PAGE_WORK_PER_STEP: u64 = 2;

/// Most work of two tokens: that of a connection, and that of a call of the HTTP API, which gets one step in
/// each turn however busy the connections are.
const TOKEN_WORK_MAX: u64 = 2 * 4_100;

/// Most work of listing the consumer groups for an operator or for `/metrics`, which is one step with a
/// limited number of entries.
const GROUP_LIST_WORK_MAX: u64 = 4 * 16 * 1024;

/// Checks the work of all shards.
pub(super) fn check(world: &World, incarnation: &Incarnation) {
    let has_many_topics = world.plan.hostile.iter().any(|it| it.kind == HostileKind::Flood(Flood::Topics));
    let emptied = if has_many_topics { EMPTIED_WORK_MAX } else { 0 };
    let state = if world.plan.cluster.nodes > 1 { STATE_WORK_MAX + emptied } else { 0 };
    let has_transports = world.plan.node.tls.is_some() || world.plan.has_centrifuge_connections();
    let transport = if has_transports { TRANSPORT_WORK_MAX } else { 0 };
    let token = if world.plan.node.tokens.is_some() { TOKEN_WORK_MAX } else { 0 };
    let page = PAGE_WORK_PER_STEP * u64::from(world.plan.node.scan_step);
    let has_filters = |it: &HostilePlan| {
        matches!(
            it.kind,
            HostileKind::FilterFlood
                | HostileKind::Flood(Flood::Filters | Flood::CentrifugeCommands)
                | HostileKind::Mqtt
                | HostileKind::Centrifuge
        )
    };
    let of_client = if world.plan.changes_classes() { MIGRATION_WORK_MAX } else { CLOSE_WORK_MAX };
    let close = if world.plan.hostile.iter().any(has_filters) { of_client } else { 0 };
    let has_many_groups = world.plan.hostile.iter().any(|it| it.kind == HostileKind::Flood(Flood::Groups));
    let list = if has_many_groups { GROUP_LIST_WORK_MAX } else { 0 };
    let limit =
        world.plan.node.turn_work_max + FRAME_WORK_MAX + close + list + state + transport + token + page;
    for (shard, stats) in incarnation.stats.borrow().iter().enumerate() {
        let work = stats.get(Stat::TurnWorkMax as usize).copied().unwrap_or_default();
        if work > limit {
            world.fail(
                ORACLE,
                format!(
                    "shard {shard} of {} did {work} units of work in a turn; {limit} are allowed",
                    world.name(incarnation.node)
                ),
            );
        }
    }
}
