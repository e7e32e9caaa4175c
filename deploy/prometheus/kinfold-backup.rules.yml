# Alerts for an overdue backup and for missing backup metrics.
groups:
  - name: kinfold-backup
    rules:
      - alert: KinfoldBackupOld
        expr: time() - kinfold_backup_finished_seconds > 26 * 3600
        for: 10m
        labels:
          severity: page
        annotations:
          summary: "{{ $labels.file }}: the latest backup is {{ $value | humanizeDuration }} old"
          description: "Check journalctl -u kinfold-backup for the cause. Running the backup again resumes it."
      - alert: KinfoldBackupMissing
        expr: absent(kinfold_backup_finished_seconds)
        for: 1h
        labels:
          severity: page
        annotations:
          summary: "No kinfold backup metrics are being reported"
