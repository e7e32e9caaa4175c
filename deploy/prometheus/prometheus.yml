# Scrape configuration for a three-node cluster. Merge it into your Prometheus config. Give each
# additional cluster its own job, such as kinfold-berlin.
scrape_configs:
  - job_name: kinfold
    scheme: https
    # A copy of the cluster's authority.pem.
    tls_config: {ca_file: /etc/prometheus/kinfold-authority.pem}
    # A key from `kinfold access create prometheus --allow 'observe:*'`.
    authorization: {credentials_file: /etc/prometheus/kinfold.key}
    static_configs:
      - targets: ["10.0.0.1:8101", "10.0.0.2:8101", "10.0.0.3:8101"]
  # The node exporter on the backup host reports the time of the last backup (see
  # docs/monitoring.md). Without nightly backups, remove this job and kinfold-backup.rules.yml.
  - job_name: node
    static_configs:
      - targets: ["10.0.0.1:9100"]
rule_files:
  - kinfold.rules.yml
  - kinfold-backup.rules.yml
  # With off-site backups (docs/backups.md), uncomment:
  # - kinfold-offsite.rules.yml
