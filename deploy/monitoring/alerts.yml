# Prometheus alert rules for Multibeam. They expect the nodes to be scraped under the job name "multibeam".
# docs/operations/runbook.md explains what to do about each alert.
# `just docs` generates this file from node/src/monitoring/alerts/rules.rs.
groups:
  - name: multibeam
    rules:
      - alert: MultibeamNodeDown
        expr: up{job="multibeam"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape node {{ $labels.instance }}"
          description: "Check that the process is running and that Prometheus can reach its admin address."
          runbook: docs/operations/runbook.md#multibeamnodedown
      - alert: MultibeamNodeFailed
        expr: max by (job) (multibeam_cluster_absent_nodes{state="failed"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} nodes have stopped responding"
          description: "Start it again. If it is gone for good, run `multibeam cluster remove` with its address."
          runbook: docs/operations/runbook.md#multibeamnodefailed
      - alert: MultibeamNodeExcluded
        expr: max by (job) (multibeam_cluster_absent_nodes{state="excluded"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} nodes are excluded because they cannot reach all other nodes"
          description: "Check routes and firewalls between the nodes. The node returns by itself once the network is repaired."
          runbook: docs/operations/runbook.md#multibeamnodeexcluded
      - alert: MultibeamNoFaultTolerance
        expr: max by (job) (multibeam_cluster_failures_tolerated and multibeam_cluster_members > 1) < 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "One more failure will stop the cluster"
          description: "Start the missing nodes, or add nodes until there are at least three. Do not stop any node until then."
          runbook: docs/operations/runbook.md#multibeamnofaulttolerance
      - alert: MultibeamVoterBehind
        expr: max by (job, state) (multibeam_cluster_voters_behind) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} voters are {{ $labels.state }}"
          description: "Start that node or repair its disk. `multibeam cluster remove` gives its vote to another node."
          runbook: docs/operations/runbook.md#multibeamvoterbehind
      - alert: MultibeamZoneIsCritical
        expr: max by (job) (multibeam_cluster_critical_zones) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The loss of one zone would stop the cluster"
          description: "Run nodes in at least three zones, and check the setting `zone` of each node."
          runbook: docs/operations/runbook.md#multibeamzoneiscritical
      - alert: MultibeamTooSlowForSettings
        expr: max by (job, instance, kind) (multibeam_cluster_too_slow) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} measures a {{ $labels.kind }} time that is too long for the cluster settings"
          description: "For a slow network, raise `lease_ms`. For a slow disk, raise `consensus_timeout_ms`."
          runbook: docs/operations/runbook.md#multibeamtooslowforsettings
      - alert: MultibeamNodeIsolated
        expr: multibeam_cluster_isolated == 1
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "Node {{ $labels.instance }} is cut off from its cluster"
          description: "Repair the network, or start the missing nodes. The node recovers by itself."
          runbook: docs/operations/runbook.md#multibeamnodeisolated
      - alert: MultibeamPartitionsOffline
        expr: max by (job) (multibeam_cluster_partitions_offline) > 0
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} partitions are offline"
          description: "Reconnect the nodes that have their replicas. If those are lost, run `multibeam cluster abandon`."
          runbook: docs/operations/runbook.md#multibeampartitionsoffline
      - alert: MultibeamTooFewReplicas
        expr: max by (job) (multibeam_cluster_partitions_below_min_in_sync) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} partitions accept no publishes because too few replicas are in sync"
          description: "Start the missing nodes, or add one. If the links between nodes are saturated, reduce the load."
          runbook: docs/operations/runbook.md#multibeamtoofewreplicas
      - alert: MultibeamUnderReplicated
        expr: max by (job) (multibeam_cluster_partitions_under_replicated) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} partitions have fewer copies than their classes ask for"
          description: "Run `multibeam cluster status`, which says whether a node or space on a disk is missing."
          runbook: docs/operations/runbook.md#multibeamunderreplicated
      - alert: MultibeamLeasesLost
        expr: increase(multibeam_cluster_leases_lost_total[15m]) > 2
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} keeps losing its lease"
          description: "Check the process for CPU throttling and swapping. On a slow network, raise `lease_ms`."
          runbook: docs/operations/runbook.md#multibeamleaseslost
      - alert: MultibeamClockWrong
        expr: multibeam_cluster_clock_error_seconds > 5
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} differs from the voters' clocks by {{ $value | humanizeDuration }}"
          description: "Synchronize the clock of that machine. The node needs no restart."
          runbook: docs/operations/runbook.md#multibeamclockwrong
      - alert: MultibeamSlowPublishes
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(multibeam_latency_seconds_bucket{stage="publish_to_stored"}[5m]))) > 0.25
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The 99th percentile of publish latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          description: "Run `multibeam why --slowest` to see where they wait. If all nodes are busy, add nodes."
          runbook: docs/operations/runbook.md#multibeamslowpublishes
      - alert: MultibeamSlowReplica
        expr: avg_over_time(multibeam_cluster_slow_replicas[10m]) > 0.25
        labels: {severity: warning}
        annotations:
          summary: "A slow replica on another node keeps delaying publishes on {{ $labels.instance }}"
          description: "Run `multibeam cluster status` on that node to find the slow replica. Repair or drain its node."
          runbook: docs/operations/runbook.md#multibeamslowreplica
      - alert: MultibeamPublishesRefused
        expr: sum by (job, instance) (rate(multibeam_refused_total[5m]) + rate(multibeam_deadline_passed_total[5m])) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} is refusing publishes"
          description: "Look at the error codes that publishers get. Correct their permissions, or raise the limit that the code names."
          runbook: docs/operations/runbook.md#multibeampublishesrefused
      - alert: MultibeamMessagesLost
        expr: sum by (job, instance) (increase(multibeam_messages_lost_total[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Subscribers on {{ $labels.instance }} have missed messages"
          description: "The log of the node names the clients and the topics. Make the subscribers faster, or let the topic class retain more."
          runbook: docs/operations/runbook.md#multibeammessageslost
      - alert: MultibeamTopicsEvicted
        expr: sum by (job, instance) (increase(multibeam_young_evicted_with_topics_total[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} has evicted topics with recent messages"
          description: "Raise `topics_bytes_max`, or give short-lived topics a class with a lower `retain_seconds`."
          runbook: docs/operations/runbook.md#multibeamtopicsevicted
      - alert: MultibeamClassNeedsKey
        expr: rate(multibeam_busy_seconds_total[1m]) > 0.7 and rate(multibeam_stored_unpartitioned_total[1m]) > 1000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A topic class with one partition keeps shard {{ $labels.shard }} of {{ $labels.instance }} busy"
          description: "Give its busiest topics a class whose pattern has a key, and run `multibeam classes apply`, which keeps all messages and connections. The console suggests a pattern if a key would help."
          runbook: docs/operations/runbook.md#multibeamclassneedskey
      - alert: MultibeamThreadSaturated
        expr: rate(multibeam_thread_cpu_seconds_total[1m]) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The thread {{ $labels.thread }} of {{ $labels.instance }} uses more than 80 % of a core"
          description: "If one shard is busy, give the busiest class a key. For a thread `api-N`, let the back end open more connections. Otherwise add nodes."
          runbook: docs/operations/runbook.md#multibeamthreadsaturated
      - alert: MultibeamMessageMemoryFull
        expr: sum by (job, instance) (rate(multibeam_young_evicted_by_budget_total[5m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} evicts recent messages because its memory for messages is full"
          description: "Raise `messages_bytes_max`, let the topic classes retain less, or add nodes."
          runbook: docs/operations/runbook.md#multibeammessagememoryfull
      - alert: MultibeamBudgetNearLimit
        expr: max by (job, instance) (multibeam_budget_owed_percent > 75 or multibeam_budget_values_percent > 75 or multibeam_budget_sessions_percent > 75 or multibeam_budget_groups_percent > 75 or multibeam_budget_users_percent > 75 or multibeam_budget_keys_percent > 75)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A memory budget of {{ $labels.instance }} is {{ $value }} % full"
          description: "The console shows which budget it is. Raise its setting, or give the nodes more memory."
          runbook: docs/operations/runbook.md#multibeambudgetnearlimit
      - alert: MultibeamBacklogUnprotected
        expr: sum by (job, instance) (increase(multibeam_backlogs_unprotected_total[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "A session or a group has more unread messages than {{ $labels.instance }} can keep when it is full"
          description: "Delete sessions and groups that are abandoned. Otherwise store the topic class on disk, or give the nodes more memory."
          runbook: docs/operations/runbook.md#multibeambacklogunprotected
      - alert: MultibeamConnectionsNearLimit
        expr: sum by (job, instance) (multibeam_connections) / sum by (job, instance) (multibeam_connections_max) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} is at {{ $value | humanizePercentage }} of its connection limit"
          description: "Run `multibeam doctor` to see what limits the connections. Raise that limit, or add nodes."
          runbook: docs/operations/runbook.md#multibeamconnectionsnearlimit
      - alert: MultibeamLongSurge
        expr: sum by (job, instance) (rate(multibeam_rejected_total[2m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} keeps refusing new clients"
          description: "Stop clients that reconnect in a loop. Otherwise raise `admissions_per_second`."
          runbook: docs/operations/runbook.md#multibeamlongsurge
      - alert: MultibeamClientsUnreachable
        expr: sum by (job, instance) (multibeam_tcp_troubled{trouble="unanswered"}) / clamp_min(sum by (job, instance) (multibeam_connections), 100) > 0.1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Many clients of {{ $labels.instance }} are not responding"
          description: "Run `multibeam connections --state unanswered`, and check the network or load balancer that they share."
          runbook: docs/operations/runbook.md#multibeamclientsunreachable
      - alert: MultibeamDescriptorsLeak
        expr: multibeam_tcp_troubled{trouble="leaked"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} is leaking file descriptors"
          description: "This is a bug. Report the output of `multibeam connections --state leaked`, and restart the node."
          runbook: docs/operations/runbook.md#multibeamdescriptorsleak
      - alert: MultibeamSettingsNotReloaded
        expr: multibeam_reload_failed == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} cannot load its new settings"
          description: "Run `multibeam cluster status` on that node for the reason, correct the file, and reload."
          runbook: docs/operations/runbook.md#multibeamsettingsnotreloaded
      - alert: MultibeamCertificateNotReloaded
        expr: multibeam_tls_certificate_reload_failed == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} cannot load its new certificate ({{ $labels.certificate }})"
          description: "Run `multibeam cluster status` on that node for the reason, and write a matching certificate and key."
          runbook: docs/operations/runbook.md#multibeamcertificatenotreloaded
      - alert: MultibeamCertificateExpires
        expr: multibeam_tls_certificate_left_seconds < multibeam_tls_certificate_warning_seconds
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The certificate ({{ $labels.certificate }}) of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: "Replace its files. The node loads them without a restart."
          runbook: docs/operations/runbook.md#multibeamcertificateexpires
      - alert: MultibeamClassesNotApplied
        expr: multibeam_cluster_classes_not_applied > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The configuration of {{ $labels.instance }} has topic classes that are not in force"
          description: "`multibeam cluster status` says what differs. Run `multibeam classes apply` with the file, or give the node the file that was applied."
          runbook: docs/operations/runbook.md#multibeamclassesnotapplied
      - alert: MultibeamClassShortened
        expr: multibeam_cluster_class_shortened > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "For lack of disk space, {{ $labels.instance }} shortens the topics of {{ $labels.class }}"
          description: "Enlarge the volume, or lower the retention of the classes that need less."
          runbook: docs/operations/runbook.md#multibeamclassshortened
      - alert: MultibeamDiskFillingUp
        expr: (1 - multibeam_disk_free_bytes / multibeam_disk_volume_bytes) * clamp_max(multibeam_disk_topics, 1) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is {{ $value | humanizePercentage }} full"
          description: "Enlarge the volume, or lower the retention of the classes on disk."
          runbook: docs/operations/runbook.md#multibeamdiskfillingup
      - alert: MultibeamDiskFull
        expr: multibeam_disk_full * clamp_max(multibeam_disk_topics, 1) == 1
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "Node {{ $labels.instance }} stores no new messages because its disk is full"
          description: "Free some space, or enlarge the volume. The node needs no restart."
          runbook: docs/operations/runbook.md#multibeamdiskfull
      - alert: MultibeamSlowDisk
        expr: rate(multibeam_disk_sync_seconds_sum[5m]) / clamp_min(rate(multibeam_disk_sync_seconds_count[5m]), 0.001) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A sync takes {{ $value | humanizeDuration }} on the disk of {{ $labels.instance }}"
          description: "Check the limits of the volume and its other users, or use a faster disk."
          runbook: docs/operations/runbook.md#multibeamslowdisk
      - alert: MultibeamDiskStalled
        expr: multibeam_disk_stalled > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The disk of node {{ $labels.instance }} does not complete its writes"
          description: "Other replicas have taken over if they can. Check the volume, and restart or replace the node."
          runbook: docs/operations/runbook.md#multibeamdiskstalled
      - alert: MultibeamCursorsAhead
        expr: sum by (instance) (increase(multibeam_cursors_ahead_total[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Subscribers at node {{ $labels.instance }} have cursors past the end of a partition on disk"
          description: "If the volumes were restored from snapshots, stop all nodes and run `multibeam mark-restored` on each."
          runbook: docs/operations/runbook.md#multibeamcursorsahead
      - alert: MultibeamBlocksDamaged
        expr: multibeam_disk_blocks_damaged + increase(multibeam_disk_blocks_repaired_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} has found damaged messages on its disk"
          description: "The node repairs them from other replicas. Replace the disk if this happens again."
          runbook: docs/operations/runbook.md#multibeamblocksdamaged
      - alert: MultibeamBlocksLost
        expr: increase(multibeam_disk_blocks_lost_total[15m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "Node {{ $labels.instance }} has lost messages because no in-sync replica had an intact copy"
          description: "The log of the node names the partition and the offsets. Replace the disk."
          runbook: docs/operations/runbook.md#multibeamblockslost
