//! The alert rules. They are those of `deploy/monitoring/alerts.yml`, except for `MultibeamNodeDown`, which a node can't report about
//! itself. A test compares names, severities and times with that file.

use super::Rule;
use super::Scope::{Cluster, Node};
use super::Severity::{Critical, Warning};
use std::time::Duration;

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

const fn minutes(count: u64) -> Duration {
    seconds(60 * count)
}

/// The alert that names topic classes.
pub(in crate::monitoring) const CLASS_NEEDS_KEY: &str = "MultibeamClassNeedsKey";

/// The alert that names threads.
pub(in crate::monitoring) const THREAD_SATURATED: &str = "MultibeamThreadSaturated";

pub const RULES: &[Rule] = &[
    Rule {
        name: "MultibeamNodeFailed",
        severity: Warning,
        scope: Cluster,
        condition: |now, _| now.failed_nodes > 0,
        pending_for: minutes(1),
        summary: "A node has stopped responding.",
        remedy: "Start it again. If it is gone for good, run `multibeam cluster remove` with its address.",
    },
    Rule {
        name: "MultibeamNodeExcluded",
        severity: Warning,
        scope: Cluster,
        condition: |now, _| now.excluded_nodes > 0,
        pending_for: minutes(1),
        summary: "A node is excluded because it cannot reach all other nodes.",
        remedy: "Check routes and firewalls between the nodes. \
                 The node returns by itself once the network is repaired.",
    },
    Rule {
        name: "MultibeamNoFaultTolerance",
        severity: Critical,
        scope: Cluster,
        condition: |now, _| now.members > 1 && now.failures_tolerated == 0,
        pending_for: minutes(5),
        summary: "One more failure will stop the cluster.",
        remedy: "Start the missing nodes, or add nodes until there are at least three. \
                 Do not stop any node until then.",
    },
    Rule {
        name: "MultibeamVoterBehind",
        severity: Warning,
        scope: Cluster,
        condition: |now, _| now.voters_behind > 0,
        pending_for: minutes(5),
        summary: "A voter is missing or lags behind.",
        remedy: "Start that node or repair its disk. \
                 `multibeam cluster remove` gives its vote to another node.",
    },
    Rule {
        name: "MultibeamZoneIsCritical",
        severity: Warning,
        scope: Cluster,
        condition: |now, _| now.critical_zones > 0,
        pending_for: minutes(15),
        summary: "The loss of one zone would stop the cluster.",
        remedy: "Run nodes in at least three zones, and check the setting `zone` of each node.",
    },
    Rule {
        name: "MultibeamTooSlowForSettings",
        severity: Warning,
        scope: Node,
        condition: |now, _| now.too_slow > 0,
        pending_for: minutes(1),
        summary: "The network or a disk is slower than the settings allow for.",
        remedy: "For a slow network, raise `lease_ms`. \
                 For a slow disk, raise `consensus_timeout_ms`.",
    },
    Rule {
        name: "MultibeamNodeIsolated",
        severity: Critical,
        scope: Node,
        condition: |now, _| now.is_isolated,
        pending_for: seconds(15),
        summary: "A node is isolated and accepts no publishes.",
        remedy: "Repair the network, or start the missing nodes. The node recovers by itself.",
    },
    Rule {
        name: "MultibeamPartitionsOffline",
        severity: Critical,
        scope: Cluster,
        condition: |now, _| now.partitions_offline > 0,
        pending_for: seconds(15),
        summary: "Some partitions are offline.",
        remedy: "Reconnect the nodes that have their replicas. \
                 If those are lost, run `multibeam cluster abandon`.",
    },
    Rule {
        name: "MultibeamTooFewReplicas",
        severity: Critical,
        scope: Cluster,
        condition: |now, _| now.partitions_below_min_in_sync > 0,
        pending_for: seconds(30),
        summary: "Some partitions have too few replicas to accept publishes.",
        remedy: "Start the missing nodes, or add one. \
                 If the links between nodes are saturated, reduce the load.",
    },
    Rule {
        name: "MultibeamUnderReplicated",
        severity: Warning,
        scope: Cluster,
        condition: |now, _| now.partitions_under_replicated > 0,
        pending_for: minutes(5),
        summary: "Some partitions have fewer copies than their classes ask for.",
        remedy: "Run `multibeam cluster status`, which says whether a node or space on a disk is missing.",
    },
    Rule {
        name: "MultibeamLeasesLost",
        severity: Warning,
        scope: Node,
        condition: |_, recent| recent.increase(minutes(15), |it| it.leases_lost) > 2,
        pending_for: Duration::ZERO,
        summary: "A node keeps losing its lease, which pauses publishes.",
        remedy: "Check the process for CPU throttling and swapping. On a slow network, raise `lease_ms`.",
    },
    Rule {
        name: "MultibeamClockWrong",
        severity: Warning,
        scope: Node,
        condition: |now, _| now.clock_error > seconds(5),
        pending_for: minutes(2),
        summary: "The clock of a node is wrong by more than 5 seconds.",
        remedy: "Synchronize the clock of that machine. The node needs no restart.",
    },
    Rule {
        name: "MultibeamSlowPublishes",
        severity: Warning,
        scope: Node,
        condition: |_, recent| recent.publish_p99(minutes(5)) > Duration::from_millis(250),
        pending_for: minutes(5),
        summary: "More than 1 % of the publishes take longer than 250 ms.",
        remedy: "Run `multibeam why --slowest` to see where they wait. If all nodes are busy, add nodes.",
    },
    Rule {
        name: "MultibeamSlowReplica",
        severity: Warning,
        scope: Node,
        condition: |_, recent| recent.slow_replica_share(minutes(10)) > 0.25,
        pending_for: Duration::ZERO,
        summary: "A slow replica keeps delaying the publishes of a node.",
        remedy: "Run `multibeam cluster status` on that node to find the slow replica. \
                 Repair or drain its node.",
    },
    Rule {
        name: "MultibeamPublishesRefused",
        severity: Warning,
        scope: Node,
        condition: |_, recent| recent.per_second(minutes(5), |it| it.refused) > 1.0,
        pending_for: minutes(5),
        summary: "Publishes are being refused.",
        remedy: "Look at the error codes that publishers get. \
                 Correct their permissions, or raise the limit that the code names.",
    },
    Rule {
        name: "MultibeamMessagesLost",
        severity: Warning,
        scope: Node,
        condition: |_, recent| recent.increase(minutes(15), |it| it.messages_lost) > 0,
        pending_for: Duration::ZERO,
        summary: "Subscribers have missed messages.",
        remedy: "The log of the node names the clients and the topics. \
                 Make the subscribers faster, or let the topic class retain more.",
    },
    Rule {
        name: "MultibeamTopicsEvicted",
        severity: Warning,
        scope: Node,
        condition: |_, recent| recent.increase(minutes(15), |it| it.young_evicted_with_topics) > 0,
        pending_for: Duration::ZERO,
        summary: "Topics were evicted with recent messages because the memory for topics is full.",
        remedy: "Raise `topics_bytes_max`, or give short-lived topics a class with a lower `retain_seconds`.",
    },
    Rule {
        name: CLASS_NEEDS_KEY,
        severity: Warning,
        scope: Node,
        condition: |now, _| now.has_busy_class,
        pending_for: minutes(5),
        summary: "A topic class with one partition keeps its core more than 70 % busy.",
        remedy: "Give its busiest topics a class whose pattern has a key, such as `device.{id}.>`, \
                 and run `multibeam classes apply`.",
    },
    Rule {
        name: THREAD_SATURATED,
        severity: Warning,
        scope: Node,
        condition: |now, _| now.has_saturated_thread,
        pending_for: minutes(5),
        summary: "A thread uses more than 80 % of a core, so it will soon limit its node.",
        remedy: "If one shard is busy, give the busiest class a key. For a thread `api-N`, let the back end open \
                 more connections. Otherwise add nodes.",
    },
    Rule {
        name: "MultibeamMessageMemoryFull",
        severity: Warning,
        scope: Node,
        condition: |_, recent| recent.increase(minutes(5), |it| it.young_evicted_by_budget) > 0,
        pending_for: minutes(15),
        summary: "Recent messages are evicted because the memory for them is full.",
        remedy: "Raise `messages_bytes_max`, let the topic classes retain less, or add nodes.",
    },
    Rule {
        name: "MultibeamBudgetNearLimit",
        severity: Warning,
        scope: Node,
        condition: |now, _| now.budgets.fullest_critical() > 75,
        pending_for: minutes(1),
        summary: "A memory budget is over 75 % full, and will then refuse clients or evict unread messages.",
        remedy: "The console shows which budget it is. Raise its setting, or give the nodes more memory.",
    },
    Rule {
        name: "MultibeamBacklogUnprotected",
        severity: Warning,
        scope: Node,
        condition: |_, recent| recent.increase(minutes(15), |it| it.backlogs_unprotected) > 0,
        pending_for: Duration::ZERO,
        summary: "A session or a group has too many unread messages for the node to keep when it is full.",
        remedy: "Delete sessions and groups that are abandoned. \
                 Otherwise store the topic class on disk, or give the nodes more memory.",
    },
    Rule {
        name: "MultibeamConnectionsNearLimit",
        severity: Warning,
        scope: Node,
        condition: |now, _| now.connections as f64 > 0.8 * now.connections_max as f64,
        pending_for: minutes(5),
        summary: "A node has more than 80 % of its maximum number of connections.",
        remedy: "Run `multibeam doctor` to see what limits the connections. \
                 Raise that limit, or add nodes.",
    },
    Rule {
        name: "MultibeamLongSurge",
        severity: Warning,
        scope: Node,
        condition: |_, recent| recent.increase(minutes(2), |it| it.rejected) > 0,
        pending_for: minutes(10),
        summary: "New clients are being told to retry later.",
        remedy: "Stop clients that reconnect in a loop. Otherwise raise `admissions_per_second`.",
    },
    Rule {
        name: "MultibeamClientsUnreachable",
        severity: Warning,
        scope: Node,
        condition: |now, _| 10 * now.unanswered_connections as u64 > now.connections.max(100),
        pending_for: minutes(1),
        summary: "More than 10 % of the clients of a node do not answer.",
        remedy: "Run `multibeam connections --state unanswered`, and check the network or load \
                 balancer that they share.",
    },
    Rule {
        name: "MultibeamDescriptorsLeak",
        severity: Warning,
        scope: Node,
        condition: |now, _| now.leaked_descriptors > 0,
        pending_for: minutes(1),
        summary: "A node leaks file descriptors.",
        remedy: "This is a bug. \
                 Report the output of `multibeam connections --state leaked`, and restart the node.",
    },
    Rule {
        name: "MultibeamCertificateNotReloaded",
        severity: Warning,
        scope: Node,
        condition: |now, _| now.has_certificate_error,
        pending_for: minutes(5),
        summary: "The new certificate files of a node cannot be used.",
        remedy: "Run `multibeam cluster status` on that node for the reason, and write a matching \
                 certificate and key.",
    },
    Rule {
        name: "MultibeamCertificateExpires",
        severity: Warning,
        scope: Node,
        condition: |now, _| now.has_expiring_certificate,
        pending_for: minutes(5),
        summary: "A certificate expires soon or has expired.",
        remedy: "Replace its files. The node loads them without a restart.",
    },
    Rule {
        name: "MultibeamDiskFillingUp",
        severity: Warning,
        scope: Node,
        condition: |now, _| now.disk.is_some_and(|disk| disk.free_bytes < disk.volume_bytes / 5),
        pending_for: minutes(5),
        summary: "The disk of a node is more than 80 % full.",
        remedy: "Enlarge the volume, or lower the retention of the classes on disk.",
    },
    Rule {
        name: "MultibeamDiskFull",
        severity: Critical,
        scope: Node,
        condition: |now, _| now.disk.is_some_and(|disk| disk.is_full),
        pending_for: seconds(15),
        summary: "A node stores no new messages because its disk is full.",
        remedy: "Free some space, or enlarge the volume. The node needs no restart.",
    },
    Rule {
        name: "MultibeamSlowDisk",
        severity: Warning,
        scope: Node,
        condition: |_, recent| {
            recent.increase(minutes(5), |it| it.sync_us)
                > 100_000 * recent.increase(minutes(5), |it| it.syncs)
        },
        pending_for: minutes(5),
        summary: "The syncs of a disk take more than 100 ms on average.",
        remedy: "Check the limits of the volume and its other users, or use a faster disk.",
    },
    Rule {
        name: "MultibeamDiskStalled",
        severity: Critical,
        scope: Node,
        condition: |now, _| now.disk.is_some_and(|disk| disk.is_stalled),
        pending_for: minutes(1),
        summary: "The disk of a node does not complete its writes.",
        remedy: "Other replicas have taken over if they can. Check the volume, and restart or replace the node.",
    },
    Rule {
        name: "MultibeamCursorsAhead",
        severity: Warning,
        scope: Node,
        condition: |_, recent| recent.increase(minutes(15), |it| it.cursors_ahead) > 0,
        pending_for: Duration::ZERO,
        summary: "Subscribers have cursors past the end of a partition on disk.",
        remedy: "If the volumes were restored from snapshots, stop all nodes and run 'multibeam mark-restored' on each.",
    },
    Rule {
        name: "MultibeamBlocksDamaged",
        severity: Warning,
        scope: Node,
        condition: |now, recent| {
            now.disk.is_some_and(|disk| disk.damaged_blocks > 0)
                || recent.increase(minutes(15), |it| it.blocks_repaired) > 0
        },
        pending_for: Duration::ZERO,
        summary: "A node has found damaged messages on its disk.",
        remedy: "The node repairs them from other replicas. Replace the disk if this happens again.",
    },
    Rule {
        name: "MultibeamBlocksLost",
        severity: Critical,
        scope: Node,
        condition: |_, recent| recent.increase(minutes(15), |it| it.blocks_lost) > 0,
        pending_for: Duration::ZERO,
        summary: "Messages are lost because no replica had an intact copy.",
        remedy: "The log of the node names the partition and the offsets. Replace the disk.",
    },
];
