# Prometheus for a cluster of Holdfast: reads targets.yaml and alerts.yaml beside this file. docs/operating/monitoring.md
# says what each alert means and what to do.
global:
  # With `renew=30s`, backends may be terminated 10 s after renewals stop. These intervals and the `for` of the alerts
  # that warn of it must fit into that time.
  scrape_interval: 2s
  evaluation_interval: 1s

rule_files:
  - alerts.yaml

scrape_configs:
  # Unless SSL_CERT_FILE names the controllers' CA, add:  tls_config: {ca_file: /etc/holdfast/ca.pem}
  # With --protect-metrics, add:  authorization: {credentials_file: /etc/prometheus/holdfast-token}
  - job_name: holdfast
    file_sd_configs:
      - files: [targets.yaml]
