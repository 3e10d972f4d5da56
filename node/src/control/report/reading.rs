//! Reads the counters and gauges that the node records for the console and for its alerts.

use super::Reporter;
use crate::linux::monitor::Trouble;
use crate::monitoring::{Budgets, Counters, DiskGauges, Gauges, Latencies, Reading, ShardLoad};
use crate::platform::Platform;
use crate::shard::metrics::ShardMetrics;
use multibeam_broker::stats::Stat;
use multibeam_model::class::PartitionId;
use multibeam_model::store::Space;
use std::sync::Arc;

impl<P: Platform> Reporter<P> {
    /// Reads everything but the latencies. Those need an answer of the shards, so the caller adds them.
    /// `time_ms` is the wall clock.
    pub(crate) fn reading(&self, time_ms: u64) -> Reading {
        let usage = self.base.platform.usage();
        let tracked = self.monitor.as_ref().map(|monitor| monitor.tracker.tracked()).unwrap_or_default();
        let sum = |stat| self.base.total(stat);
        let troubled = |trouble| tracked.troubled.values().filter(|it| it.trouble == trouble).count();
        let store = self.storage.metrics();
        let syncs = self.storage.sync_times();
        let has_class_on_disk =
            self.base.metadata().classes().is_some_and(|set| set.iter().any(|(id, _)| set.is_on_disk(id)));
        let disk = DiskGauges {
            message_bytes: store.message_bytes,
            free_bytes: store.usage.map_or(0, |usage| usage.free_bytes),
            volume_bytes: store.usage.map_or(0, |usage| usage.volume_bytes),
            is_full: store.space > Space::Enough,
            is_stalled: self.storage.is_stalled(),
            damaged_blocks: store.damaged_blocks,
            repaired_blocks: store.repaired_blocks,
        };
        let counters = Counters {
            published: sum(Stat::Published),
            delivered: sum(Stat::Delivered),
            refused: sum(Stat::Refused) + sum(Stat::DeadlinePassed),
            messages_lost: sum(Stat::MessagesLost),
            young_evicted_with_topics: sum(Stat::YoungEvictedWithTopics),
            rejected: sum(Stat::Rejected),
            young_evicted_by_budget: sum(Stat::YoungEvictedByBudget),
            backlogs_unprotected: sum(Stat::BacklogsUnprotected),
            leases_lost: self.lease.times_lost(),
            syncs: syncs.count(),
            sync_us: syncs.sum_us,
            blocks_repaired: store.repaired_blocks,
            blocks_lost: store.lost_blocks,
            cursors_ahead: sum(Stat::CursorsAhead),
            cpu_us: usage.cpu_time.as_micros() as u64,
            latencies: Latencies::default(),
        };
        let gauges = Gauges {
            connections: sum(Stat::Connections),
            connections_max: sum(Stat::ConnectionsMax),
            memory_bytes: usage.resident_bytes as u64,
            unanswered_connections: troubled(Trouble::Unanswered),
            leaked_descriptors: troubled(Trouble::Leaked),
            budgets: self.budgets(),
            disk: has_class_on_disk.then_some(disk),
            ..self.metrics().gauges()
        };
        Reading {
            time_ms,
            counters,
            gauges,
            shards: self.shard_loads(),
            threads: P::thread_times(),
            classes: self.class_states.troubled(),
        }
    }

    /// How full each memory budget is, in percent, on the shard where it is fullest.
    fn budgets(&self) -> Budgets {
        let fullest =
            |stat| self.base.metrics.iter().map(|shard| shard.load(stat)).max().unwrap_or(0).min(100) as u8;
        Budgets {
            messages: fullest(Stat::MessagesPercent),
            topics: fullest(Stat::TopicsPercent),
            owed: fullest(Stat::OwedPercent),
            values: fullest(Stat::ValuesPercent),
            sessions: fullest(Stat::SessionsPercent),
            groups: fullest(Stat::GroupsPercent),
            users: fullest(Stat::UsersPercent),
            producers: fullest(Stat::ProducersPercent),
            keys: fullest(Stat::KeysPercent),
        }
    }

    /// The load of each shard, with the classes whose only partition is on that shard.
    fn shard_loads(&self) -> Vec<ShardLoad> {
        let load = |shard: &Arc<ShardMetrics>| ShardLoad {
            busy_us: shard.load(Stat::BusyMicroseconds),
            stored: shard.load(Stat::StoredUnpartitioned),
            classes: Vec::new(),
        };
        let mut loads: Vec<ShardLoad> = self.base.metrics.iter().map(load).collect();
        let metadata = self.base.metadata();
        for (id, class) in metadata.classes().into_iter().flat_map(|classes| classes.iter()) {
            if class.partitions == 1 && !class.on_connect && !loads.is_empty() {
                let home = PartitionId { class: id, index: 0 }.home(loads.len() as u16);
                let patterns = &mut loads[usize::from(home.0)].classes;
                // A class may have several sets on one shard.
                if !patterns.iter().any(|pattern| pattern == class.pattern.as_str()) {
                    patterns.push(class.pattern.as_str().into());
                }
            }
        }
        loads
    }
}
