//! P7, bounded memory: a node keeps what it charges within its budgets, and it holds little that it has not
//! charged.
//!
//! The first is read from the gauges of each shard. For the second, the allocator counts the blocks that the
//! shards of a node allocate in their turns (see [`crate::heap`]). They are compared with the charges, not
//! with the budgets, so that memory which nobody has charged is noticed even if a run comes nowhere near a
//! budget.

use crate::history::Fact;
use crate::oracles::p7_credit::ORACLE;
use crate::platform::{Incarnation, World};
use multibeam_broker::config::ShardConfig;
use multibeam_broker::log::budgets::StoredBytes;
use multibeam_broker::stats::Stat;
use multibeam_shard::Shard;

use std::collections::BTreeMap;

/// Memory that an empty shard keeps for its tables.
const RESERVED_BYTES: u64 = 16 << 10;

/// What a shard may hold without a charge: the first chunks of its tables, which take about 600 KiB, its
/// partitions, the buffers of its event loop, and commands on their way.
const OVERHEAD_BYTES: u64 = 1 << 20;

/// With MQTT clients also the first chunks of the tables for their connections and client ids.
const MQTT_OVERHEAD_BYTES: u64 = 256 << 10;

/// With Centrifugo's protocol also the first chunk of the table for its connections, and its buffers.
const CENTRIFUGE_OVERHEAD_BYTES: u64 = 128 << 10;

/// In a cluster also the buffers in which it encodes messages and snapshots for other nodes, and the first
/// chunks of the tables that only some workloads use, such as those of consumer groups.
const CLUSTER_OVERHEAD_BYTES: u64 = 2_560 << 10;

/// The cache that the event streams of a shard share. Only the traffic of an aged plan fills it.
const EVENT_CACHE_BYTES: u64 = 2 << 20;

/// What a backlog takes of the buffer in which a shard stages its output: the readings of an aged plan, or
/// the messages that a failover has held up.
const BACKLOG_STAGING_BYTES: u64 = 1 << 20;

/// The state of a replica and of its followers. A leader takes about 2.6 KB more than a follower, and keeps
/// that when it hands over.
const REPLICA_BYTES: u64 = 3 << 10;

/// A message on its way also has entries in queues, and maybe a copy for another shard or node.
const IN_TRANSIT_FACTOR: usize = 2;

/// A shard that has made room may be this far below its budget, because it frees whole messages and topics.
const FREED_BYTES_MAX: usize = 4 << 10;

/// The memory of the shards of one incarnation.
#[derive(Default)]
pub(super) struct Memory {
    /// What each shard had charged after its last turn.
    charged: BTreeMap<usize, u64>,
    /// The highest sum of these so far. Tables keep their capacity for a while after their entries have gone.
    charged_max: u64,
    /// Each shard after its last turn.
    last_turns: BTreeMap<usize, Usage>,
}

#[derive(Clone, Copy, Default)]
struct Usage {
    stored: StoredBytes,
    evicted_messages: u64,
    evicted_topics: u64,
}

impl Memory {
    /// Checks a node after a turn of one of its shards.
    pub(super) fn check(&mut self, world: &World, incarnation: &Incarnation, index: usize, shard: &Shard) {
        self.note_full_budgets(world, &incarnation.stats.borrow()[index], index, shard);
        let name = world.name(incarnation.node);
        let knobs = &world.plan.node;
        let stats = incarnation.stats.borrow();
        // The shards share the budget for messages.
        let message_bytes = stats.iter().filter_map(|shard| shard.get(Stat::MessageBytes as usize)).sum();
        let budgets = [
            (
                Stat::MessageBytes,
                message_bytes,
                stats.len() as u64 * (knobs.messages_bytes_max as u64 + RESERVED_BYTES),
            ),
            (Stat::UsersBytes, stats[index][Stat::UsersBytes as usize], knobs.users_bytes_max as u64),
        ];
        for (stat, bytes, most) in budgets.into_iter().filter(|(_, bytes, most)| bytes > most) {
            let metric = stat.metric();
            world.fail(
                ORACLE,
                format!("after a turn of shard {index}, {name} holds {bytes} {metric}; the budget is {most}"),
            );
        }

        let own = shard.memory();
        let in_transit_max = in_transit_max(knobs.messages_bytes_max);
        if own.in_transit > in_transit_max {
            let detail =
                format!("shard {index} of {name} holds {} bytes of messages on their way", own.in_transit);
            world.fail(ORACLE, format!("{detail}; a node reserves {in_transit_max}"));
        }
        self.charged
            .insert(index, (own.charged + IN_TRANSIT_FACTOR * (own.in_transit + own.unsynced)) as u64);
        self.charged_max = self.charged_max.max(self.charged.values().sum());
        let of_shard = if world.plan.cluster.nodes > 1 { CLUSTER_OVERHEAD_BYTES } else { OVERHEAD_BYTES };
        let of_mqtt = if world.plan.has_devices || world.plan.is_aged { MQTT_OVERHEAD_BYTES } else { 0 };
        let of_centrifuge =
            if world.plan.has_centrifuge_connections() { CENTRIFUGE_OVERHEAD_BYTES } else { 0 };
        let held = incarnation.account.bytes();
        let charged = self.charged_max;
        let of_replicas = REPLICA_BYTES * shard.replicas().count() as u64;
        // Only large messages fill the buffer in which a shard stages its output. It keeps its size, which a
        // setting limits.
        let has_large = world.plan.workload.publishers.iter().any(|publisher| publisher.large_percent > 0);
        let of_staging = if has_large { knobs.stage_bytes as u64 } else { 0 };
        let of_aging = if world.plan.is_aged { EVENT_CACHE_BYTES } else { 0 };
        let has_backlog = world.plan.is_aged || world.plan.cluster.nodes > 1;
        let of_staging = of_staging + if has_backlog { BACKLOG_STAGING_BYTES } else { 0 };
        let overhead =
            (of_shard + of_aging + of_mqtt + of_centrifuge + of_replicas + of_staging) * stats.len() as u64;
        if held <= charged + overhead {
            return;
        }
        // The send buffers of the kernel model grow in a turn of the shard, but real ones are not on the heap
        // of the process. They are subtracted only now, because that visits all sockets.
        let sockets = incarnation.sockets.borrow();
        let of_kernel: usize = sockets.iter().map(|sockets| sockets.borrow().send_buffer_bytes()).sum();
        let held = held.saturating_sub(of_kernel as u64);
        if held > charged + overhead {
            let detail =
                format!("the shards of {name} hold {held} bytes, but have never charged more than {charged}");
            world.fail(ORACLE, format!("{detail}; {overhead} more are allowed"));
        }
    }

    /// Records it if a shard has evicted something from a budget that was really full.
    ///
    /// A shard owns half of its part of a budget, and may be unable to borrow more. If it evicts with less
    /// than that, nothing is recorded, and so the oracle for gaps fails.
    fn note_full_budgets(&mut self, world: &World, stats: &[u64], index: usize, shard: &Shard) {
        let now = Usage {
            stored: shard.stored_bytes(),
            evicted_messages: stats[Stat::EvictedByBudget as usize],
            evicted_topics: stats[Stat::TopicsEvicted as usize],
        };
        let before = self.last_turns.insert(index, now).unwrap_or_default();
        let part = StoredBytes::part_of(shard.config());
        let is_full = |bytes: fn(StoredBytes) -> usize| {
            bytes(before.stored).max(bytes(now.stored)) + FREED_BYTES_MAX >= bytes(part) / 2
        };
        let partitions = || shard.replicas().map(|(id, _)| id.number());
        if now.evicted_messages > before.evicted_messages && is_full(|stored| stored.messages) {
            partitions().for_each(|partition| world.history.note(Fact::MessageBudgetFull { partition }));
        }
        if now.evicted_topics > before.evicted_topics && is_full(|stored| stored.topics) {
            partitions().for_each(|partition| world.history.note(Fact::TopicBudgetFull { partition }));
        }
    }
}

/// What the sizing of a node reserves for each shard, for publishes without a result and for pages.
fn in_transit_max(messages_bytes_max: usize) -> usize {
    ShardConfig::waiting_bytes_max(messages_bytes_max) + ShardConfig::pages_bytes_max(messages_bytes_max)
}
