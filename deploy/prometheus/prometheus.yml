# Scrape configuration for a three-node cluster. Merge it into your Prometheus config. Give each
# additional cluster its own job, such as kinfold-berlin.
scrape_configs:
  - job_name: kinfold
    # With TLS (docs/security.md), uncomment these two lines. Otherwise all nodes appear down once
    # TLS is required.
    # scheme: https
    # tls_config: {ca_file: /etc/prometheus/kinfold-authority.pem}
    # With authentication, use a key from `kinfold access create --allow 'observe:*'`.
    # authorization: {credentials_file: /etc/prometheus/kinfold.key}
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
