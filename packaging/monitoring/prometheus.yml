# Scrapes runs of Viaduct; `promtool check config` takes it as it stands. Certificates and the place of a run with `metrics: HOST:0` lie in RUN/state.
global:
  scrape_interval: 15s
rule_files:
  - alerts.yml
scrape_configs:
  # A run that shows plain metrics on this machine: coordinator: {metrics: 127.0.0.1:9464}
  - job_name: viaduct
    static_configs:
      - targets: ["127.0.0.1:9464"]
    # Or, with `metrics: 127.0.0.1:0`, where RUN says that they are:
    # file_sd_configs:
    #   - files: [/path/of/RUN/metrics-targets.json]

  # A run on another host: coordinator: {metrics: 0.0.0.0:9464}. Copy RUN/state/tls/{ca.pem,viewer-scraper.pem,viewer-scraper.key} to tls/ beside this file.
  # - job_name: viaduct-remote
  #   scheme: https
  #   tls_config: {ca_file: tls/ca.pem, cert_file: tls/viewer-scraper.pem, key_file: tls/viewer-scraper.key, server_name: viaduct-metrics}
  #   static_configs:
  #     - targets: ["head.example.org:9464"]
