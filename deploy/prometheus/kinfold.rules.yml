# Alerts for kinfold. docs/monitoring.md says what each means and what to do. They expect that
# Prometheus scrapes the nodes' /metrics as the job "kinfold"; a second cluster has a job of its own,
# whose name begins so, too. scripts/check-alerts.py tries each of them.
groups:
  - name: kinfold
    rules:
      - alert: KinfoldNodeGone
        expr: "up{job=~\"kinfold.*\"} == 0"
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} does not answer"
      - alert: KinfoldNodeNotReady
        expr: "kinfold_ready == 0"
        for: 10m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} runs and serves nobody"
      # Whoever hears half as many members as others do, or fewer, is cut off, and blames everybody.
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
          summary: "{{ $labels.node }} is down for some member"
      - alert: KinfoldTwoClusters
        expr: "count by (job) (count by (job, cluster) (kinfold_info{cluster!=\"\"})) > 1"
        for: 15m
        labels:
          severity: page
        annotations:
          summary: "the nodes of {{ $labels.job }} are in {{ $value }} clusters that know nothing of each other"
      - alert: KinfoldUnderReplicated
        expr: "max by (job) (kinfold_under_replicated_partitions) > 0"
        for: 30m
        labels:
          severity: page
        annotations:
          summary: "{{ $value }} partitions have fewer live copies than they should"
      # A node that is cut off misses its leaders, and the others go on: only those count that hear more
      # than half as many members as others do.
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
          summary: "{{ $value }} partitions of strict tables can be neither read nor written"
      - alert: KinfoldHintsWait
        expr: "kinfold_hints_waiting_seconds > 3600"
        for: 5m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} has held writes for others for {{ $value | humanizeDuration }}"
      - alert: KinfoldQuorumsUnmet
        expr: "sum by (job) (rate(kinfold_quorums_total{outcome=\"unmet\"}[5m])) / sum by (job) (rate(kinfold_quorums_total[5m])) > 0.001"
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "{{ $value | humanizePercentage }} of requests reach too few copies"
      - alert: KinfoldOverloaded
        expr: "sum by (instance) (rate(kinfold_requests_total{code=\"overloaded\"}[5m])) > 0"
        for: 10m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} refuses requests"
      - alert: KinfoldStoreFails
        expr: "increase(kinfold_store_failures_total[10m]) > 0"
        for: 0m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }}: requests to the store fail"
      - alert: KinfoldCopiesDiffer
        expr: "increase(kinfold_strict_rows_differing_total[1h]) > 0"
        for: 0m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }} found copies of strict items that differ; its log names them"
      - alert: KinfoldRowsWereDamaged
        expr: "increase(kinfold_trees_corrected_total[1h]) > 0"
        for: 0m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} had damaged or lost rows"
      # What is deleted leaves room inside the store's files. Their logs need some outside.
      - alert: KinfoldDiskFull
        expr: |
          (kinfold_disk_free_bytes + (kinfold_store_room_bytes or 0 * kinfold_disk_free_bytes)) / kinfold_disk_size_bytes < 0.15
          or kinfold_disk_free_bytes / kinfold_disk_size_bytes < 0.03
        for: 10m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.instance }}: {{ $value | humanizePercentage }} of the disk are free"
      - alert: KinfoldDiskSlow
        expr: "histogram_quantile(0.99, sum by (instance, le) (rate(kinfold_store_commit_seconds_bucket[5m]))) > 0.25"
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }}: one commit in a hundred takes {{ $value | humanizeDuration }}"
      - alert: KinfoldLogGrows
        expr: "kinfold_store_log_bytes > 2e9"
        for: 15m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }}: write-ahead logs have {{ $value | humanize1024 }}B"
      # Each member compares the others with its own clock: the median of what they say of one is how
      # far that one is from the median clock. Of two, nobody can say which is right.
      - alert: KinfoldClockOff
        expr: |
          abs(quantile by (job, node) (0.5, kinfold_clock_offset_seconds)) > 1
          unless on (job, node) max by (job, node) (kinfold_member_up) == 0
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "the clock of {{ $labels.node }} is off by {{ $value | humanizeDuration }}"
      # One that hears nobody has nobody to compare with, and other alerts for that.
      - alert: KinfoldExchangeStopped
        expr: "kinfold_exchange_age_seconds > 3600 and on (job, instance) sum by (job, instance) (kinfold_member_up) > 1"
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} has compared no data for {{ $value | humanizeDuration }}"
      - alert: KinfoldExpiryBehind
        expr: "kinfold_expired_items_behind_seconds > 3600"
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} removes expired items late"
      # Several readers share the figure; who looks at old changes once is none that falls behind.
      - alert: KinfoldChangesBehind
        expr: "max_over_time(kinfold_changes_behind_seconds[10m]) > 3600"
        for: 30m
        labels:
          severity: ticket
        annotations:
          summary: "a reader of the changes of {{ $labels.table }} is {{ $value | humanizeDuration }} behind"
      - alert: KinfoldModuleQuarantined
        expr: "kinfold_reconciler_quarantined == 1"
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "the reconciler {{ $labels.name }} keeps failing"
      - alert: KinfoldModuleRefuses
        expr: "kinfold_reconciler_regressed_items > 0"
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "the reconciler {{ $labels.name }} refuses {{ $value }} items that another version of it takes"
      - alert: KinfoldCertificateEnds
        expr: "kinfold_certificate_days_left < 14"
        for: 1h
        labels:
          severity: ticket
        annotations:
          summary: "the certificate of {{ $labels.instance }} is good for {{ $value | humanize }} days"
      - alert: KinfoldFilesRunOut
        expr: "process_open_fds{job=~\"kinfold.*\"} / process_max_fds > 0.8"
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanizePercentage }} of the files open that it may"
      - alert: KinfoldLogLost
        expr: "increase(kinfold_log_lines_dropped_total[10m]) > 0"
        for: 10m
        labels:
          severity: ticket
        annotations:
          summary: "{{ $labels.instance }}: nobody reads its log"
