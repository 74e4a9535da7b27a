# Prometheus scrapes `ftkit dashboard`. Run one dashboard for each job, and list all of them as targets.
# A dashboard answers to a host name only if it was started with `--allow-host NAME`.
global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: ftkit
    static_configs:
      - targets: ["dashboard:8275"]
