//! Remedies: the settings that would change a bad result.

use super::{Effect, Ending, Event, EventRecord, Rehearsal};
use multibeam_model::class::{Class, Storage};
use serde::Serialize;

/// A longer pause gets an explanation. A failover with the default settings takes less.
const LONG_PAUSE_MS: u64 = 2_000;

/// The length of a lease in heartbeats, as with the default settings.
const LEASE_HEARTBEATS: u64 = 4;

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Remedy {
    /// The name of a setting of the node or the SDK, or an option of the rehearsal.
    pub setting: &'static str,
    /// The cause and what to do, in full sentences.
    pub advice: String,
}

fn remedy(setting: &'static str, advice: impl Into<String>) -> Remedy {
    Remedy { setting, advice: advice.into() }
}

/// One result, with all that may explain it.
pub(super) struct Diagnosis<'a> {
    pub(super) rehearsal: &'a Rehearsal,
    pub(super) event: Event,
    pub(super) class: &'a Class,
    pub(super) record: &'a EventRecord,
    pub(super) effect: &'a Effect,
}

impl Diagnosis<'_> {
    pub(super) fn remedies(&self) -> Vec<Remedy> {
        let mut remedies = self.for_timeouts();
        // A cluster with such timeouts may fail in any way, so further advice would be a guess.
        let has_recovered = self.record.ending == Ending::Recovered;
        if !remedies.is_empty() && !has_recovered {
            return remedies;
        }
        let is_unavailable = self.effect.operator.is_some() || !has_recovered;
        if is_unavailable || self.effect.lost > 0 {
            remedies.extend(self.for_machines());
            remedies.extend(self.for_replicas());
        }
        remedies.extend(self.for_storage());
        remedies.extend(self.for_retention());
        if remedies.is_empty() && has_recovered && self.effect.longest_pause_ms() > LONG_PAUSE_MS {
            remedies.extend(self.for_pause());
            if self.effect.operator.is_some() {
                remedies.push(remedy(
                    "--outage-seconds",
                    "The repair may have come before a slow failover was complete. Rehearse a longer \
                     outage to see whether the cluster recovers by itself.",
                ));
            }
        }
        remedies
    }

    /// Applies the limits of the alert `MultibeamTooSlowForSettings`.
    fn for_timeouts(&self) -> Vec<Remedy> {
        let setup = &self.rehearsal.setup;
        let times = &self.rehearsal.config.cluster.times;
        let mut remedies = Vec::new();
        let allowed_ms = times.round_trip_max().as_millis() as u64;
        if setup.nodes > 1 && setup.round_trip_ms > allowed_ms {
            let heartbeat_ms = self.suitable_heartbeat_ms();
            let advice = format!(
                "A round trip takes {} ms, but a lease has to be renewed within {allowed_ms} ms, so healthy \
                 nodes may lose their leases. Set lease_ms = {} and heartbeat_ms = {heartbeat_ms} in \
                 [cluster].",
                setup.round_trip_ms,
                LEASE_HEARTBEATS * heartbeat_ms
            );
            remedies.push(remedy("lease_ms", advice));
        }
        // A change takes up to five syncs and two round trips.
        let change_ms = 5 * setup.sync_ms + 2 * setup.round_trip_ms;
        if u128::from(change_ms) > times.consensus_timeout.as_millis() {
            let advice = format!(
                "The voters need up to {change_ms} ms to store a change, which is more than the settings \
                 allow. Set consensus_timeout_ms = {} in [cluster], so that a failover can finish. Only \
                 faster disks make it shorter.",
                (2 * change_ms).next_multiple_of(1000)
            );
            remedies.push(remedy("consensus_timeout_ms", advice));
        }
        remedies
    }

    /// Whether more machines or replicas could keep the service up during the event.
    fn can_fail_over(&self) -> bool {
        self.record.ending != Ending::NeverReady
            && !matches!(
                self.event,
                Event::NoFault | Event::PowerLoss | Event::Burst | Event::Reconnect | Event::ClassChange
            )
    }

    fn for_machines(&self) -> Option<Remedy> {
        let setup = &self.rehearsal.setup;
        if !self.can_fail_over() {
            None
        } else if setup.nodes < 3 {
            Some(remedy("--nodes", "A cluster needs at least three nodes to carry on without one of them."))
        } else if self.event == Event::ZoneFails && setup.zones < 3 {
            Some(remedy(
                "zone",
                "With fewer than three zones, one zone has most of the voters and replicas. Spread the nodes \
                 over three zones, and set zone in [cluster] on each node. Rehearse that with --zones 3.",
            ))
        } else if self.rehearsal.config.cluster.times.voters < 3 {
            Some(remedy("voters", "The cluster stops without its only voter. Set voters = 3 in [cluster]."))
        } else {
            None
        }
    }

    fn for_replicas(&self) -> Option<Remedy> {
        let Class { replicas, min_in_sync, .. } = *self.class;
        if !self.can_fail_over() {
            None
        } else if replicas == 1 {
            Some(remedy(
                "replicas",
                "Each partition has only one copy, so no other node can take over. Set replicas = 3 and \
                 min_in_sync = 2 in the class.",
            ))
        } else if replicas == 2 && !self.record.has_hit_majority {
            Some(remedy(
                "replicas",
                "Two replicas leave none to spare when one cannot write. Set replicas = 3 in the class.",
            ))
        } else if min_in_sync > 2 && self.effect.lost == 0 {
            Some(remedy(
                "min_in_sync",
                "A publish needs more copies than the remaining nodes can hold. Set min_in_sync = 2 in the \
                 class, or add nodes.",
            ))
        } else {
            None
        }
    }

    fn for_storage(&self) -> Option<Remedy> {
        let would_survive = self.class.storage == Storage::Memory && self.event != Event::DiskLost;
        (self.effect.lost > 0 && would_survive).then(|| {
            remedy(
                "storage",
                "A class in memory loses its messages when all replicas of a partition stop together. If \
                 they matter, remove storage = \"memory\" from the class, or from the top of the file.",
            )
        })
    }

    fn for_retention(&self) -> Option<Remedy> {
        if self.effect.missed == 0 || self.effect.lost > 0 {
            return None;
        }
        let retain = self.class.retain;
        let is_exceeded =
            |time: std::time::Duration| time.as_millis() as u64 <= self.effect.longest_pause_ms();
        Some(if retain.age.is_some_and(is_exceeded) {
            remedy(
                "retain_seconds",
                "Messages expired while subscribers waited. Raise retain_seconds in the class above the \
                 longest wait.",
            )
        } else if is_exceeded(retain.burst) {
            remedy(
                "burst_seconds",
                "Newer messages displaced those that subscribers had not read yet. Raise burst_seconds in \
                 the class; its default is 300.",
            )
        } else {
            remedy(
                "messages_bytes_max",
                "Messages were evicted before subscribers had read them. Raise messages_bytes_max in \
                 [limits]. For a backlog of more than 64 MiB in one topic, keep the class on disk with a \
                 higher retain_bytes.",
            )
        })
    }

    fn for_slow_failover(&self) -> Remedy {
        let setup = &self.rehearsal.setup;
        let heartbeat_ms = self.suitable_heartbeat_ms();
        let lease_ms = LEASE_HEARTBEATS * heartbeat_ms;
        if self.rehearsal.config.cluster.times.lease.as_millis() > u128::from(lease_ms) {
            let advice = format!(
                "Other nodes take over only when the lease of the failed node has ended. This network allows \
                 lease_ms = {lease_ms} and heartbeat_ms = {heartbeat_ms} in [cluster]."
            );
            return remedy("lease_ms", advice);
        }
        remedy(
            if setup.sync_ms > setup.round_trip_ms { "--sync-ms" } else { "--round-trip-ms" },
            "A failover takes about ten round trips and syncs in a row. Only a faster network or faster \
             disks shorten it.",
        )
    }

    /// A lease of [`LEASE_HEARTBEATS`] of these allows round trips that are a third longer. It is never below
    /// the default.
    fn suitable_heartbeat_ms(&self) -> u64 {
        (self.rehearsal.setup.round_trip_ms * 2 / 3).next_multiple_of(100).max(100)
    }

    fn for_pause(&self) -> Option<Remedy> {
        let config = &self.rehearsal.config;
        let setup = &self.rehearsal.setup;
        let offered = if self.event == Event::Burst { setup.burst } else { setup.rate };
        if u64::from(config.shard.publishes_per_second) < offered * self.rehearsal.classes.len() as u64 {
            return Some(remedy(
                "publishes_per_second",
                "The load exceeds what one user may publish, and all simulated publishers count as one user. \
                 Raise publishes_per_second in [limits].",
            ));
        }
        let is_failover =
            self.event.needs_repair() && !matches!(self.event, Event::DiskFull | Event::DiskSlow);
        if is_failover && self.effect.publishing.at_other_nodes_ms > Some(LONG_PAUSE_MS) {
            return Some(self.for_slow_failover());
        }
        match self.event {
            Event::NodeCutOff => Some(remedy(
                "heartbeat_ms",
                "A node sends its clients away only after it has had no lease for 20 times heartbeat_ms.",
            )),
            Event::NodeFrozen | Event::ZoneFails | Event::DiskLost => Some(remedy(
                "answer_timeout",
                "The clients of a node that falls silent need up to 10 s to notice it, of which 3 s are the \
                 option answer_timeout of the SDK. An idle client needs up to 5 s more than \
                 heartbeat_interval_ms.",
            )),
            Event::PowerLoss | Event::Reconnect => Some(remedy(
                "backoff_max",
                "Clients wait longer after each attempt to connect, so some return seconds after the nodes. \
                 The option backoff_max of the SDK limits that wait, and is 15 s by default.",
            )),
            Event::Burst => Some(remedy(
                "publish_window_bytes",
                "A client has at most 256 publishes and publish_window_bytes in flight. Raise that setting \
                 in [limits], or spread a burst over several clients.",
            )),
            Event::NodeKilled | Event::RollingRestart | Event::Drain => self.for_machines(),
            Event::DiskSlow => Some(remedy(
                "data_dir",
                "A publish to a class on disk waits for the slowest in-sync replica. Keep data_dir on a disk \
                 of its own, and stop a node whose disk has become slow.",
            )),
            Event::NoFault | Event::DiskFull | Event::ClassChange => None,
        }
    }
}
