# Alert rules for Prometheus, which has to scrape the nodes as the job "multibeam". docs/operations/runbook.md explains each.
groups:
  - name: multibeam
    rules:
      - alert: MultibeamNodeDown
        expr: up{job="multibeam"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} does not answer"
          runbook: docs/operations/runbook.md#multibeamnodedown
      - alert: MultibeamNodeFailed
        expr: max by (job) (multibeam_cluster_absent_nodes{state="failed"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} nodes have stopped responding"
          runbook: docs/operations/runbook.md#multibeamnodefailed
      - alert: MultibeamNodeExcluded
        expr: max by (job) (multibeam_cluster_absent_nodes{state="excluded"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} nodes are excluded because of broken links"
          runbook: docs/operations/runbook.md#multibeamnodeexcluded
      - alert: MultibeamNoFaultTolerance
        expr: max by (job) (multibeam_cluster_failures_tolerated and multibeam_cluster_members > 1) < 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "One more failure will stop the cluster"
          runbook: docs/operations/runbook.md#multibeamnofaulttolerance
      - alert: MultibeamVoterBehind
        expr: max by (job, state) (multibeam_cluster_voters_behind) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} voters are {{ $labels.state }}"
          runbook: docs/operations/runbook.md#multibeamvoterbehind
      - alert: MultibeamZoneIsCritical
        expr: max by (job) (multibeam_cluster_critical_zones) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The loss of one zone would stop the cluster"
          runbook: docs/operations/runbook.md#multibeamzoneiscritical
      - alert: MultibeamTooSlowForSettings
        expr: max by (job, instance, kind) (multibeam_cluster_too_slow) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} measures a {{ $labels.kind }} time that the settings do not allow for"
          runbook: docs/operations/runbook.md#multibeamtooslowforsettings
      - alert: MultibeamNodeIsolated
        expr: multibeam_cluster_isolated == 1
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "Node {{ $labels.instance }} has no lease"
          runbook: docs/operations/runbook.md#multibeamnodeisolated
      - alert: MultibeamPartitionsOffline
        expr: max by (job) (multibeam_cluster_partitions_offline) > 0
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} partitions are offline"
          runbook: docs/operations/runbook.md#multibeampartitionsoffline
      - alert: MultibeamTooFewReplicas
        expr: max by (job) (multibeam_cluster_partitions_below_min_in_sync) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} partitions accept no publishes"
          runbook: docs/operations/runbook.md#multibeamtoofewreplicas
      - alert: MultibeamLeasesLost
        expr: increase(multibeam_cluster_leases_lost_total[15m]) > 2
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} keeps losing its lease"
          runbook: docs/operations/runbook.md#multibeamleaseslost
      - alert: MultibeamClockWrong
        expr: multibeam_cluster_clock_error_seconds > 5
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} differs from those of the voters by {{ $value | humanizeDuration }}"
          runbook: docs/operations/runbook.md#multibeamclockwrong
      - alert: MultibeamSlowPublishes
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(multibeam_latency_seconds_bucket{stage="publish_to_stored"}[5m]))) > 0.25
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The slowest publishes at {{ $labels.instance }} take {{ $value | humanizeDuration }}"
          runbook: docs/operations/runbook.md#multibeamslowpublishes
      - alert: MultibeamSlowReplica
        expr: avg_over_time(multibeam_cluster_slow_replicas[10m]) > 0.25
        labels: {severity: warning}
        annotations:
          summary: "Another node keeps delaying the commits of {{ $labels.instance }}"
          runbook: docs/operations/runbook.md#multibeamslowreplica
      - alert: MultibeamPublishesRefused
        expr: sum by (job, instance) (rate(multibeam_refused_total[5m]) + rate(multibeam_deadline_passed_total[5m])) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} refuses publishes"
          runbook: docs/operations/runbook.md#multibeampublishesrefused
      - alert: MultibeamGaps
        expr: sum by (job, instance) (rate(multibeam_gaps_total[5m])) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Subscribers at {{ $labels.instance }} keep missing messages"
          runbook: docs/operations/runbook.md#multibeamgaps
      - alert: MultibeamMessageMemoryFull
        expr: sum by (job, instance) (rate(multibeam_evicted_by_budget_total[5m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} evicts messages for lack of memory"
          runbook: docs/operations/runbook.md#multibeammessagememoryfull
      - alert: MultibeamConnectionsNearLimit
        expr: sum by (job, instance) (multibeam_connections) / sum by (job, instance) (multibeam_connections_max) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} has {{ $value | humanizePercentage }} of its maximum connections"
          runbook: docs/operations/runbook.md#multibeamconnectionsnearlimit
      - alert: MultibeamLongSurge
        expr: sum by (job, instance) (rate(multibeam_rejected_total[2m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} keeps refusing new clients"
          runbook: docs/operations/runbook.md#multibeamlongsurge
      - alert: MultibeamClientsUnreachable
        expr: sum by (job, instance) (multibeam_tcp_troubled{trouble="unanswered"}) / clamp_min(sum by (job, instance) (multibeam_connections), 100) > 0.1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Many clients of {{ $labels.instance }} do not answer"
          runbook: docs/operations/runbook.md#multibeamclientsunreachable
      - alert: MultibeamDescriptorsLeak
        expr: multibeam_tcp_troubled{trouble="leaked"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} leaks descriptors"
          runbook: docs/operations/runbook.md#multibeamdescriptorsleak
      - alert: MultibeamCertificateNotReloaded
        expr: multibeam_tls_certificate_reload_failed == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} can't use the files of its certificate ({{ $labels.certificate }})"
          runbook: docs/operations/runbook.md#multibeamcertificatenotreloaded
      - alert: MultibeamCertificateExpires
        expr: multibeam_tls_certificate_left_seconds < multibeam_tls_certificate_warning_seconds
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The certificate ({{ $labels.certificate }}) of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          runbook: docs/operations/runbook.md#multibeamcertificateexpires
