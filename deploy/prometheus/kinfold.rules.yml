# Alert rules for kinfold. See docs/monitoring.md for causes and remedies. The rules expect one
# scrape job per cluster, with a name that starts with "kinfold". scripts/check-alerts.py tests
# every rule.
groups:
  - name: kinfold
    rules:
      - alert: KinfoldNodeGone
        expr: "up{job=~\"kinfold.*\"} == 0"
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} is unreachable"
      - alert: KinfoldNodeNotReady
        expr: "kinfold_ready == 0"
        for: 10m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} is running but not ready to serve requests"
      # An isolated node reports all its peers as down, so ignore nodes that see at most half as
      # many members as the best-connected node.
      - alert: KinfoldMemberDown
        expr: |
          min by (job, node) (
            kinfold_member_up
            and on (job, instance) (
              sum by (job, instance) (kinfold_member_up)
              > on (job) group_left () (0.5 * max by (job) (sum by (job, instance) (kinfold_member_up)))
            )
          ) == 0
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.node }} is reported down by at least one peer"
      - alert: KinfoldTwoClusters
        expr: "count by (job) (count by (job, cluster) (kinfold_info{cluster!=\"\"})) > 1"
        for: 15m
        labels:
          severity: page
        annotations:
          summary: "The nodes of {{ $labels.job }} belong to {{ $value }} separate clusters"
      - alert: KinfoldUnderReplicated
        expr: "max by (job) (kinfold_under_replicated_partitions) > 0"
        for: 30m
        labels:
          severity: page
        annotations:
          summary: "{{ $value }} partitions are under-replicated"
      # An isolated node sees no Raft leaders even though the majority is available, so ignore nodes
      # that see at most half as many members as the best-connected node.
      - alert: KinfoldStrictTablesStop
        expr: |
          max by (job) (
            kinfold_groups_without_leader
            and on (job, instance) (
              sum by (job, instance) (kinfold_member_up)
              > on (job) group_left () (0.5 * max by (job) (sum by (job, instance) (kinfold_member_up)))
            )
          ) > 0
        for: 2m
        labels:
          severity: page
        annotations:
          summary: "{{ $value }} strict table partitions have no leader and are unavailable"
      # The gauge drops whenever a follower reaches the sampled index, so take its maximum.
      - alert: KinfoldReplicaLag
        expr: |
          max by (job, node) (max_over_time(kinfold_strict_replica_lag_seconds[2m])) > 30
          unless on (job, node) min by (job, node) (kinfold_member_up) == 0
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "Strict replicas on {{ $labels.node }} are {{ $value | humanizeDuration }} behind"
      - alert: KinfoldReplicasBlocked
        expr: "kinfold_strict_blocked_replicas > 0"
        for: 2m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} cannot persist strict writes: its disk is full, failing or stalled"
      - alert: KinfoldIndexLag
        expr: "kinfold_strict_index_lag_seconds > 60"
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "Global index updates from {{ $labels.instance }} are {{ $value | humanizeDuration }} behind"
      # Replication workers have their own alerts.
      - alert: KinfoldJobStuck
        expr: 'max by (job, task) (kinfold_job_stalled_seconds{task!="replication"}) > 600'
        labels:
          severity: ticket
        annotations:
          summary: "The background job {{ $labels.task }} has made no progress for {{ $value | humanizeDuration }}"
      # Unused groups have no leader, so ignore small counts.
      - alert: KinfoldLeadersUnbalanced
        expr: |
          kinfold_strict_leaders > 32
          and kinfold_strict_leaders > on (job) group_left () (2 * avg by (job) (kinfold_strict_leaders))
        for: 1h
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} leads {{ $value }} Raft groups, more than twice the average"
      - alert: KinfoldStrictRequestsFail
        expr: |
          sum by (job) (rate(kinfold_strict_rejections_total{reason="quorum_unmet"}[5m]))
          / sum by (job) (rate(kinfold_strict_requests_total[5m])) > 0.001
        for: 10m
        labels:
          severity: page
        annotations:
          summary: "{{ $value | humanizePercentage }} of strict requests fail to reach a quorum"
      - alert: KinfoldHintsWait
        expr: "kinfold_hints_waiting_seconds > 3600"
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} has had undelivered hints for {{ $value | humanizeDuration }}"
      - alert: KinfoldQuorumsUnmet
        expr: "sum by (job) (rate(kinfold_quorums_total{outcome=\"unmet\"}[5m])) / sum by (job) (rate(kinfold_quorums_total[5m])) > 0.001"
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "{{ $value | humanizePercentage }} of requests fail to reach a quorum"
      - alert: KinfoldOverloaded
        expr: "sum by (instance) (rate(kinfold_requests_total{code=\"overloaded\"}[5m])) > 0"
        for: 10m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} is overloaded and rejecting requests"
      - alert: KinfoldStoreFails
        expr: "increase(kinfold_store_failures_total[10m]) > 0"
        for: 0m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} has storage errors"
      - alert: KinfoldCopiesDiffer
        expr: "increase(kinfold_strict_rows_differing_total[1h]) > 0"
        for: 0m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} found divergent replicas in a strict table; see its log for the items"
      - alert: KinfoldDataLost
        expr: "kinfold_data_loss > 0"
        for: 0m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} lost the last copy of some data; see `kinfold cluster status`"
      - alert: KinfoldDataMayBeLost
        expr: "kinfold_data_loss_possible > 0"
        for: 0m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} found that the latest writes may be lost; see `kinfold cluster status`"
      - alert: KinfoldDiskUnhealthy
        expr: "kinfold_disk_health > 0"
        for: 2m
        labels:
          severity: page
        annotations:
          summary: "the disk of {{ $labels.instance }} is full or has read errors; see `kinfold cluster status`"
      - alert: KinfoldRowsWereDamaged
        expr: "increase(kinfold_trees_corrected_total[1h]) > 0"
        for: 0m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} detected corrupt or missing rows"
      # Free pages in the database files count as free space, but the WAL also needs real disk
      # space.
      - alert: KinfoldDiskFull
        expr: |
          (kinfold_disk_free_bytes + (kinfold_store_room_bytes or 0 * kinfold_disk_free_bytes)) / kinfold_disk_size_bytes < 0.15
          or kinfold_disk_free_bytes / kinfold_disk_size_bytes < 0.03
        for: 10m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} has only {{ $value | humanizePercentage }} free disk space"
      - alert: KinfoldDiskSlow
        expr: "histogram_quantile(0.99, sum by (instance, le) (rate(kinfold_store_commit_seconds_bucket[5m]))) > 0.25"
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }}: p99 commit latency is {{ $value | humanizeDuration }}"
      - alert: KinfoldLogGrows
        expr: "kinfold_store_log_bytes > 2e9"
        for: 15m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }}: the WAL has grown to {{ $value | humanize1024 }}B"
      # Each node measures its peers' clocks against its own. The median measurement for a node is
      # its offset from the median clock. With only two nodes, the wrong clock cannot be identified.
      - alert: KinfoldClockOff
        expr: |
          abs(quantile by (job, node) (0.5, kinfold_clock_offset_seconds)) > 1
          unless on (job, node) max by (job, node) (kinfold_member_up) == 0
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "The clock on {{ $labels.node }} is off by {{ $value | humanizeDuration }}"
      # Excludes isolated nodes, which cannot run anti-entropy and trigger other alerts.
      - alert: KinfoldExchangeStopped
        expr: "kinfold_exchange_age_seconds > 3600 and on (job, instance) sum by (job, instance) (kinfold_member_up) > 1"
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} has not run anti-entropy for {{ $value | humanizeDuration }}"
      - alert: KinfoldExchangeFailing
        expr: "kinfold_exchange_failing_partitions > 0"
        for: 15m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} keeps failing to repair {{ $value }} partitions"
      - alert: KinfoldExpiryBehind
        expr: "kinfold_expired_items_behind_seconds > 3600"
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} is behind on deleting expired items"
      # Consumers share one gauge, so take its maximum. The 30-minute delay ignores one-off reads of
      # old changes.
      - alert: KinfoldChangesBehind
        expr: "max_over_time(kinfold_changes_behind_seconds[10m]) > 3600"
        for: 30m
        labels:
          severity: ticket
        annotations:
          summary: "A change feed consumer of {{ $labels.table }} is {{ $value | humanizeDuration }} behind"
      # Every node reports every replicated table. A failed table has its own alert.
      - alert: KinfoldReplicationLag
        expr: "min by (job, replication, table) (kinfold_replication_lag_seconds) > 60 unless on (job, replication, table) kinfold_replication_failed == 1"
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "Table {{ $labels.table }} of replication {{ $labels.replication }} is {{ $value | humanizeDuration }} behind its source"
      - alert: KinfoldReplicationFailed
        expr: "max by (job, replication, table) (kinfold_replication_failed) == 1"
        for: 1m
        labels:
          severity: page
        annotations:
          summary: "Replication {{ $labels.replication }} has failed for table {{ $labels.table }}; `kinfold replication status {{ $labels.replication }}` names the remedy"
      - alert: KinfoldReplicationSettingsDiffer
        expr: "min by (job, replication, table) (kinfold_replication_differing_settings) > 0"
        for: 30m
        labels:
          severity: ticket
        annotations:
          summary: "Table {{ $labels.table }} of replication {{ $labels.replication }} has other settings than its source"
      - alert: KinfoldModuleQuarantined
        expr: "kinfold_reconciler_quarantined == 1"
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "Reconciler {{ $labels.name }} is quarantined after repeated failures"
      - alert: KinfoldModuleRefuses
        expr: "kinfold_reconciler_regressed_items > 0"
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "Reconciler {{ $labels.name }} rejects {{ $value }} items that another version accepts"
      - alert: KinfoldModuleUnlawful
        expr: "kinfold_reconciler_unlawful_tables > 0"
        for: 1m
        labels:
          severity: page
        annotations:
          summary: "Reconciler {{ $labels.name }} violates a merge law on real data, so merged values may be wrong"
      - alert: KinfoldCertificateEnds
        expr: "kinfold_certificate_days_left < 14"
        for: 1h
        labels:
          severity: ticket
        annotations:
          summary: "The TLS certificate of {{ $labels.instance }} expires in {{ $value | humanize }} days"
      - alert: KinfoldAccessKeyExpires
        expr: "min by (job, id, name) (kinfold_access_key_days_left) < 14"
        for: 1h
        labels:
          severity: ticket
        annotations:
          summary: "Access key {{ $labels.name }} ({{ $labels.id }}) expires in {{ $value | humanize }} days"
      - alert: KinfoldFilesRunOut
        expr: "process_open_fds{job=~\"kinfold.*\"} / process_max_fds > 0.8"
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} is using {{ $value | humanizePercentage }} of its file descriptor limit"
      - alert: KinfoldLogLost
        expr: "increase(kinfold_log_lines_dropped_total[10m]) > 0"
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} is dropping log lines because its output is not being consumed"
