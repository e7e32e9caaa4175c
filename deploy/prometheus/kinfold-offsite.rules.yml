# Alerts for the off-site backups of deploy/offsite. With systemd, the node exporter reports the time
# of the last upload. On Kubernetes, kube-state-metrics reports the CronJob's last success.
groups:
  - name: kinfold-offsite
    rules:
      - alert: KinfoldOffsiteBackupOld
        expr: >-
          time() - (kinfold_offsite_finished_seconds
          or kube_cronjob_status_last_successful_time{cronjob="kinfold-offsite"}) > 26 * 3600
        for: 10m
        labels:
          severity: page
        annotations:
          summary: "The last successful off-site backup was {{ $value | humanizeDuration }} ago"
          description: "Check journalctl -u kinfold-backup, or the logs of the CronJob kinfold-offsite."
      - alert: KinfoldOffsiteBackupMissing
        expr: >-
          absent(kinfold_offsite_finished_seconds
          or kube_cronjob_status_last_successful_time{cronjob="kinfold-offsite"})
        for: 1h
        labels:
          severity: page
        annotations:
          summary: "No successful off-site backup is being reported"
          description: "Run the first off-site backup, and check that Prometheus scrapes the node exporter or kube-state-metrics."
