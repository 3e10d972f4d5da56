//! Passes the metrics of this node to its [`Recorder`](multibeam_proto::monitoring::Recorder), and collects the recordings of all members.
//!
//! Recording has no timer of its own: it runs in a wake-up of the heartbeat (decision 22). Only the latencies need an answer from the shards,
//! which are not asked while no message is published or delivered.

use super::{Cluster, requests};
use crate::linux::monitor::Trouble;
use crate::platform::Platform;
use multibeam_proto::monitoring::{Counters, DiskGauges, Gauges, Latencies, Reading, Recording};
use multibeam_proto::store::Space;
use multibeam_proto::{NodeId, Query, QueryResult, Stat};
use std::time::Duration;

#[derive(Debug, Default)]
pub struct Recordings {
    pub answered: Vec<(NodeId, Recording)>,
    /// Members that did not answer.
    pub silent: Vec<NodeId>,
}

impl<P: Platform> Cluster<P> {
    /// The active alerts of each member, and its samples of the last `span`. Their times refer to the clock of this node.
    pub async fn recordings(&self, span: Duration) -> Recordings {
        let (own, mut all) = (async { Some(self.recording(span)) }, Recordings::default());
        for (node, recording) in self.ask_members(requests::RECORDING, requests::encode(&span), own).await {
            match recording {
                Some(recording) => all.answered.push((node, recording)),
                None => all.silent.push(node),
            }
        }
        if let Some(((_, own), others)) = all.answered.split_first_mut() {
            others.iter_mut().for_each(|(_, other)| other.shift_to(own.time_ms));
        }
        all
    }

    pub(super) fn recording(&self, span: Duration) -> Recording {
        self.inner.recorder.borrow().recording(span, self.inner.platform.wall_ms(), self.now())
    }

    pub(super) fn record_if_due(&self) {
        let time_ms = self.inner.platform.wall_ms();
        if self.inner.recorder.borrow_mut().poll_due(time_ms) {
            self.inner.platform.spawn(self.clone().record(self.read(time_ms)));
        }
    }

    /// Completes a reading with the latencies, and records it.
    async fn record(self, mut reading: Reading) {
        let (recorder, now) = (&self.inner.recorder, self.now());
        let unchanged = recorder.borrow().unchanged_latencies(&reading.counters);
        reading.counters.latencies = match unchanged {
            Some(latencies) => latencies,
            None => self.ask_latencies().await.unwrap_or_else(|| recorder.borrow().last_latencies()),
        };
        recorder.borrow_mut().handle_reading(&reading, now);
    }

    async fn ask_latencies(&self) -> Option<Latencies> {
        let QueryResult::Load { latencies, .. } = self.ask_shards(Query::Load).await? else { return None };
        let [stored, sent, _acknowledged] = latencies.of_all_classes();
        Some(Latencies { stored, sent })
    }

    /// Reads everything but the latencies.
    fn read(&self, time_ms: u64) -> Reading {
        let usage = self.inner.platform.usage();
        let tracked =
            self.inner.monitor.as_ref().map(|monitor| monitor.tracker.tracked()).unwrap_or_default();
        let sum = |stat| self.inner.metrics.iter().map(|shard| shard.load(stat)).sum::<u64>();
        let troubled = |trouble| tracked.troubled.values().filter(|it| it.trouble == trouble).count();
        let (store, syncs) = (self.inner.storage.metrics(), self.inner.storage.sync_times());
        let has_class_on_disk =
            self.metadata().classes().is_some_and(|set| set.iter().any(|(id, _)| set.is_on_disk(id)));
        let disk = DiskGauges {
            message_bytes: store.message_bytes,
            free_bytes: store.usage.map_or(0, |usage| usage.free_bytes),
            volume_bytes: store.usage.map_or(0, |usage| usage.volume_bytes),
            is_full: store.space > Space::Enough,
            damaged_blocks: store.damaged_blocks,
            repaired_blocks: store.repaired_blocks,
        };
        let counters = Counters {
            published: sum(Stat::Published),
            delivered: sum(Stat::Delivered),
            refused: sum(Stat::Refused) + sum(Stat::DeadlinePassed),
            gaps: sum(Stat::Gaps),
            rejected: sum(Stat::Rejected),
            evicted_by_budget: sum(Stat::EvictedByBudget),
            leases_lost: self.inner.counters.leases_lost.get(),
            syncs: syncs.count(),
            sync_us: syncs.sum_us,
            blocks_repaired: store.repaired_blocks,
            blocks_lost: store.lost_blocks,
            cpu_us: usage.cpu_time.as_micros() as u64,
            latencies: Latencies::default(),
        };
        let gauges = Gauges {
            connections: sum(Stat::Connections),
            connections_max: sum(Stat::ConnectionsMax),
            memory_bytes: usage.resident_bytes as u64,
            unanswered_connections: troubled(Trouble::Unanswered),
            leaked_descriptors: troubled(Trouble::Leaked),
            disk: has_class_on_disk.then_some(disk),
            ..self.metrics().gauges()
        };
        Reading { time_ms, counters, gauges }
    }
}
