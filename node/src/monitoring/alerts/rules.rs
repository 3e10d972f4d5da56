//! The alert rules, both for the node itself and for Prometheus.
//!
//! `just docs` generates `deploy/monitoring/alerts.yml` from them. That file has one more rule,
//! `MultibeamNodeDown`, because a node can't report that about itself.

use super::Scope::{Cluster, Node};
use super::Severity::{Critical, Warning};
use super::{PrometheusRule, Rule};
use std::time::Duration;

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

const fn minutes(count: u64) -> Duration {
    seconds(60 * count)
}

/// The alerts that name topic classes.
pub(in crate::monitoring) const CLASS_NEEDS_KEY: &str = "MultibeamClassNeedsKey";
pub(in crate::monitoring) const CLASS_SHORTENED: &str = "MultibeamClassShortened";
pub(in crate::monitoring) const CLASSES_NOT_APPLIED: &str = "MultibeamClassesNotApplied";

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
        prometheus: PrometheusRule {
            expression: "max by (job) (multibeam_cluster_absent_nodes{state=\"failed\"}) > 0",
            summary: "{{ $value }} nodes have stopped responding",
        },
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
        prometheus: PrometheusRule {
            expression: "max by (job) (multibeam_cluster_absent_nodes{state=\"excluded\"}) > 0",
            summary: "{{ $value }} nodes are excluded because they cannot reach all other nodes",
        },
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
        prometheus: PrometheusRule {
            expression: "max by (job) (multibeam_cluster_failures_tolerated and multibeam_cluster_members > \
                         1) < 1",
            summary: "One more failure will stop the cluster",
        },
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
        prometheus: PrometheusRule {
            expression: "max by (job, state) (multibeam_cluster_voters_behind) > 0",
            summary: "{{ $value }} voters are {{ $labels.state }}",
        },
    },
    Rule {
        name: "MultibeamZoneIsCritical",
        severity: Warning,
        scope: Cluster,
        condition: |now, _| now.critical_zones > 0,
        pending_for: minutes(15),
        summary: "The loss of one zone would stop the cluster.",
        remedy: "Run nodes in at least three zones, and check the setting `zone` of each node.",
        prometheus: PrometheusRule {
            expression: "max by (job) (multibeam_cluster_critical_zones) > 0",
            summary: "The loss of one zone would stop the cluster",
        },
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
        prometheus: PrometheusRule {
            expression: "max by (job, instance, kind) (multibeam_cluster_too_slow) > 0",
            summary: "Node {{ $labels.instance }} measures a {{ $labels.kind }} time that is too long for \
                      the cluster settings",
        },
    },
    Rule {
        name: "MultibeamNodeIsolated",
        severity: Critical,
        scope: Node,
        condition: |now, _| now.is_isolated,
        pending_for: seconds(15),
        summary: "A node is isolated and accepts no publishes.",
        remedy: "Repair the network, or start the missing nodes. The node recovers by itself.",
        prometheus: PrometheusRule {
            expression: "multibeam_cluster_isolated == 1",
            summary: "Node {{ $labels.instance }} is cut off from its cluster",
        },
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
        prometheus: PrometheusRule {
            expression: "max by (job) (multibeam_cluster_partitions_offline) > 0",
            summary: "{{ $value }} partitions are offline",
        },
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
        prometheus: PrometheusRule {
            expression: "max by (job) (multibeam_cluster_partitions_below_min_in_sync) > 0",
            summary: "{{ $value }} partitions accept no publishes because too few replicas are in sync",
        },
    },
    Rule {
        name: "MultibeamUnderReplicated",
        severity: Warning,
        scope: Cluster,
        condition: |now, _| now.partitions_under_replicated > 0,
        pending_for: minutes(5),
        summary: "Some partitions have fewer copies than their classes ask for.",
        remedy: "Run `multibeam cluster status`, which says whether a node or space on a disk is missing.",
        prometheus: PrometheusRule {
            expression: "max by (job) (multibeam_cluster_partitions_under_replicated) > 0",
            summary: "{{ $value }} partitions have fewer copies than their classes ask for",
        },
    },
    Rule {
        name: "MultibeamLeasesLost",
        severity: Warning,
        scope: Node,
        condition: |_, recent| recent.increase(minutes(15), |it| it.leases_lost) > 2,
        pending_for: Duration::ZERO,
        summary: "A node keeps losing its lease, which pauses publishes.",
        remedy: "Check the process for CPU throttling and swapping. On a slow network, raise `lease_ms`.",
        prometheus: PrometheusRule {
            expression: "increase(multibeam_cluster_leases_lost_total[15m]) > 2",
            summary: "Node {{ $labels.instance }} keeps losing its lease",
        },
    },
    Rule {
        name: "MultibeamClockWrong",
        severity: Warning,
        scope: Node,
        condition: |now, _| now.clock_error > seconds(5),
        pending_for: minutes(2),
        summary: "The clock of a node is wrong by more than 5 seconds.",
        remedy: "Synchronize the clock of that machine. The node needs no restart.",
        prometheus: PrometheusRule {
            expression: "multibeam_cluster_clock_error_seconds > 5",
            summary: "The clock of {{ $labels.instance }} differs from the voters' clocks by {{ $value | \
                      humanizeDuration }}",
        },
    },
    Rule {
        name: "MultibeamSlowPublishes",
        severity: Warning,
        scope: Node,
        condition: |_, recent| recent.publish_p99(minutes(5)) > Duration::from_millis(250),
        pending_for: minutes(5),
        summary: "More than 1 % of the publishes take longer than 250 ms.",
        remedy: "Run `multibeam why --slowest` to see where they wait. If all nodes are busy, add nodes.",
        prometheus: PrometheusRule {
            expression: "histogram_quantile(0.99, sum by (job, instance, le) \
                         (rate(multibeam_latency_seconds_bucket{stage=\"publish_to_stored\"}[5m]))) > 0.25",
            summary: "The 99th percentile of publish latency on {{ $labels.instance }} is {{ $value | \
                      humanizeDuration }}",
        },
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
        prometheus: PrometheusRule {
            expression: "avg_over_time(multibeam_cluster_slow_replicas[10m]) > 0.25",
            summary: "A slow replica on another node keeps delaying publishes on {{ $labels.instance }}",
        },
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
        prometheus: PrometheusRule {
            expression: "sum by (job, instance) (rate(multibeam_refused_total[5m]) + \
                         rate(multibeam_deadline_passed_total[5m])) > 1",
            summary: "Node {{ $labels.instance }} is refusing publishes",
        },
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
        prometheus: PrometheusRule {
            expression: "sum by (job, instance) (increase(multibeam_messages_lost_total[15m])) > 0",
            summary: "Subscribers on {{ $labels.instance }} have missed messages",
        },
    },
    Rule {
        name: "MultibeamTopicsEvicted",
        severity: Warning,
        scope: Node,
        condition: |_, recent| recent.increase(minutes(15), |it| it.young_evicted_with_topics) > 0,
        pending_for: Duration::ZERO,
        summary: "Topics were evicted with recent messages because the memory for topics is full.",
        remedy: "Raise `topics_bytes_max`, or give short-lived topics a class with a lower `retain_seconds`.",
        prometheus: PrometheusRule {
            expression: "sum by (job, instance) (increase(multibeam_young_evicted_with_topics_total[15m])) \
                         > 0",
            summary: "Node {{ $labels.instance }} has evicted topics with recent messages",
        },
    },
    Rule {
        name: CLASS_NEEDS_KEY,
        severity: Warning,
        scope: Node,
        condition: |now, _| now.has_busy_class,
        pending_for: minutes(5),
        summary: "A topic class with one partition keeps its core more than 70 % busy.",
        remedy: "Give its busiest topics a class whose pattern has a key, and run `multibeam classes \
                 apply`, which keeps all messages and connections. The console suggests a pattern if a key \
                 would help.",
        prometheus: PrometheusRule {
            expression: "rate(multibeam_busy_seconds_total[1m]) > 0.7 and \
                         rate(multibeam_stored_unpartitioned_total[1m]) > 1000",
            summary: "A topic class with one partition keeps shard {{ $labels.shard }} of {{ \
                      $labels.instance }} busy",
        },
    },
    Rule {
        name: THREAD_SATURATED,
        severity: Warning,
        scope: Node,
        condition: |now, _| now.has_saturated_thread,
        pending_for: minutes(5),
        summary: "A thread uses more than 80 % of a core, so it will soon limit its node.",
        remedy: "If one shard is busy, give the busiest class a key. For a thread `api-N`, let the \
                 back end open more connections. Otherwise add nodes.",
        prometheus: PrometheusRule {
            expression: "rate(multibeam_thread_cpu_seconds_total[1m]) > 0.8",
            summary: "The thread {{ $labels.thread }} of {{ $labels.instance }} uses more than 80 % of a \
                      core",
        },
    },
    Rule {
        name: "MultibeamMessageMemoryFull",
        severity: Warning,
        scope: Node,
        condition: |_, recent| recent.increase(minutes(5), |it| it.young_evicted_by_budget) > 0,
        pending_for: minutes(15),
        summary: "Recent messages are evicted because the memory for them is full.",
        remedy: "Raise `messages_bytes_max`, let the topic classes retain less, or add nodes.",
        prometheus: PrometheusRule {
            expression: "sum by (job, instance) (rate(multibeam_young_evicted_by_budget_total[5m])) > 0",
            summary: "Node {{ $labels.instance }} evicts recent messages because its memory for messages is \
                      full",
        },
    },
    Rule {
        name: "MultibeamBudgetNearLimit",
        severity: Warning,
        scope: Node,
        condition: |now, _| now.budgets.fullest_critical() > 75,
        pending_for: minutes(1),
        summary: "A memory budget is over 75 % full, and will then refuse clients or evict unread messages.",
        remedy: "The console shows which budget it is. Raise its setting, or give the nodes more memory.",
        prometheus: PrometheusRule {
            expression: "max by (job, instance) (multibeam_budget_owed_percent > 75 or \
                         multibeam_budget_values_percent > 75 or multibeam_budget_sessions_percent > 75 or \
                         multibeam_budget_groups_percent > 75 or multibeam_budget_users_percent > 75 or \
                         multibeam_budget_keys_percent > 75)",
            summary: "A memory budget of {{ $labels.instance }} is {{ $value }} % full",
        },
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
        prometheus: PrometheusRule {
            expression: "sum by (job, instance) (increase(multibeam_backlogs_unprotected_total[15m])) > 0",
            summary: "A session or a group has more unread messages than {{ $labels.instance }} can keep \
                      when it is full",
        },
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
        prometheus: PrometheusRule {
            expression: "sum by (job, instance) (multibeam_connections) / sum by (job, instance) \
                         (multibeam_connections_max) > 0.8",
            summary: "Node {{ $labels.instance }} is at {{ $value | humanizePercentage }} of its connection \
                      limit",
        },
    },
    Rule {
        name: "MultibeamLongSurge",
        severity: Warning,
        scope: Node,
        condition: |_, recent| recent.increase(minutes(2), |it| it.rejected) > 0,
        pending_for: minutes(10),
        summary: "New clients are being told to retry later.",
        remedy: "Stop clients that reconnect in a loop. Otherwise raise `admissions_per_second`.",
        prometheus: PrometheusRule {
            expression: "sum by (job, instance) (rate(multibeam_rejected_total[2m])) > 0",
            summary: "Node {{ $labels.instance }} keeps refusing new clients",
        },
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
        prometheus: PrometheusRule {
            expression: "sum by (job, instance) (multibeam_tcp_troubled{trouble=\"unanswered\"}) / \
                         clamp_min(sum by (job, instance) (multibeam_connections), 100) > 0.1",
            summary: "Many clients of {{ $labels.instance }} are not responding",
        },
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
        prometheus: PrometheusRule {
            expression: "multibeam_tcp_troubled{trouble=\"leaked\"} > 0",
            summary: "Node {{ $labels.instance }} is leaking file descriptors",
        },
    },
    Rule {
        name: "MultibeamSettingsNotReloaded",
        severity: Warning,
        scope: Node,
        condition: |now, _| now.has_reload_error,
        pending_for: minutes(1),
        summary: "The new settings, keys or users of a node cannot be used.",
        remedy: "Run `multibeam cluster status` on that node for the reason, correct the file, and reload.",
        prometheus: PrometheusRule {
            expression: "multibeam_reload_failed == 1",
            summary: "Node {{ $labels.instance }} cannot load its new settings",
        },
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
        prometheus: PrometheusRule {
            expression: "multibeam_tls_certificate_reload_failed == 1",
            summary: "Node {{ $labels.instance }} cannot load its new certificate ({{ $labels.certificate \
                      }})",
        },
    },
    Rule {
        name: "MultibeamCertificateExpires",
        severity: Warning,
        scope: Node,
        condition: |now, _| now.has_expiring_certificate,
        pending_for: minutes(5),
        summary: "A certificate expires soon or has expired.",
        remedy: "Replace its files. The node loads them without a restart.",
        prometheus: PrometheusRule {
            expression: "multibeam_tls_certificate_left_seconds < multibeam_tls_certificate_warning_seconds",
            summary: "The certificate ({{ $labels.certificate }}) of {{ $labels.instance }} expires in {{ \
                      $value | humanizeDuration }}",
        },
    },
    Rule {
        name: CLASSES_NOT_APPLIED,
        severity: Warning,
        scope: Node,
        condition: |now, _| now.has_unapplied_class,
        pending_for: minutes(10),
        summary: "The configuration of a node has topic classes that are not in force.",
        remedy: "`multibeam cluster status` says what differs. \
                 Run `multibeam classes apply` with the file, or give the node the file that was applied.",
        prometheus: PrometheusRule {
            expression: "multibeam_cluster_classes_not_applied > 0",
            summary: "The configuration of {{ $labels.instance }} has topic classes that are not in force",
        },
    },
    Rule {
        name: CLASS_SHORTENED,
        severity: Warning,
        scope: Node,
        condition: |now, _| now.has_shortened_class,
        pending_for: minutes(1),
        summary: "For lack of disk space, topics keep fewer than 1,000 messages, or less than their class states.",
        remedy: "Enlarge the volume, or lower the retention of the classes that need less.",
        prometheus: PrometheusRule {
            expression: "multibeam_cluster_class_shortened > 0",
            summary: "For lack of disk space, {{ $labels.instance }} shortens the topics of {{ $labels.class }}",
        },
    },
    Rule {
        name: "MultibeamDiskFillingUp",
        severity: Warning,
        scope: Node,
        condition: |now, _| now.disk.is_some_and(|disk| disk.free_bytes < disk.volume_bytes / 5),
        pending_for: minutes(5),
        summary: "The disk of a node is more than 80 % full.",
        remedy: "Enlarge the volume, or lower the retention of the classes on disk.",
        prometheus: PrometheusRule {
            expression: "(1 - multibeam_disk_free_bytes / multibeam_disk_volume_bytes) * \
                         clamp_max(multibeam_disk_topics, 1) > 0.8",
            summary: "The disk of {{ $labels.instance }} is {{ $value | humanizePercentage }} full",
        },
    },
    Rule {
        name: "MultibeamDiskFull",
        severity: Critical,
        scope: Node,
        condition: |now, _| now.disk.is_some_and(|disk| disk.is_full),
        pending_for: seconds(15),
        summary: "A node stores no new messages because its disk is full.",
        remedy: "Free some space, or enlarge the volume. The node needs no restart.",
        prometheus: PrometheusRule {
            expression: "multibeam_disk_full * clamp_max(multibeam_disk_topics, 1) == 1",
            summary: "Node {{ $labels.instance }} stores no new messages because its disk is full",
        },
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
        prometheus: PrometheusRule {
            expression: "rate(multibeam_disk_sync_seconds_sum[5m]) / \
                         clamp_min(rate(multibeam_disk_sync_seconds_count[5m]), 0.001) > 0.1",
            summary: "A sync takes {{ $value | humanizeDuration }} on the disk of {{ $labels.instance }}",
        },
    },
    Rule {
        name: "MultibeamDiskStalled",
        severity: Critical,
        scope: Node,
        condition: |now, _| now.disk.is_some_and(|disk| disk.is_stalled),
        pending_for: minutes(1),
        summary: "The disk of a node does not complete its writes.",
        remedy: "Other replicas have taken over if they can. \
                 Check the volume, and restart or replace the node.",
        prometheus: PrometheusRule {
            expression: "multibeam_disk_stalled > 0",
            summary: "The disk of node {{ $labels.instance }} does not complete its writes",
        },
    },
    Rule {
        name: "MultibeamCursorsAhead",
        severity: Warning,
        scope: Node,
        condition: |_, recent| recent.increase(minutes(15), |it| it.cursors_ahead) > 0,
        pending_for: Duration::ZERO,
        summary: "Subscribers have cursors past the end of a partition on disk.",
        remedy: "If the volumes were restored from snapshots, stop all nodes and run \
                 `multibeam mark-restored` on each.",
        prometheus: PrometheusRule {
            expression: "sum by (instance) (increase(multibeam_cursors_ahead_total[15m])) > 0",
            summary: "Subscribers at node {{ $labels.instance }} have cursors past the end of a partition \
                      on disk",
        },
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
        prometheus: PrometheusRule {
            expression: "multibeam_disk_blocks_damaged + \
                         increase(multibeam_disk_blocks_repaired_total[15m]) > 0",
            summary: "Node {{ $labels.instance }} has found damaged messages on its disk",
        },
    },
    Rule {
        name: "MultibeamBlocksLost",
        severity: Critical,
        scope: Node,
        condition: |_, recent| recent.increase(minutes(15), |it| it.blocks_lost) > 0,
        pending_for: Duration::ZERO,
        summary: "Messages are lost because no in-sync replica had an intact copy.",
        remedy: "The log of the node names the partition and the offsets. Replace the disk.",
        prometheus: PrometheusRule {
            expression: "increase(multibeam_disk_blocks_lost_total[15m]) > 0",
            summary: "Node {{ $labels.instance }} has lost messages because no in-sync replica had an intact copy",
        },
    },
];
