# Configuration for the `monitoring` profile of compose.yaml. Scrapes every relay and consumer container.
global:
  scrape_interval: 10s
  evaluation_interval: 10s

rule_files: [alerts.yml]

# To receive notifications, configure your Alertmanager here:
# alerting: {alertmanagers: [{static_configs: [{targets: ["alertmanager:9093"]}]}]}

scrape_configs:
  - job_name: outbox-relay
    dns_sd_configs: [{names: [relay], type: A, port: 9464, refresh_interval: 10s}]
  - job_name: outbox-consumer
    dns_sd_configs: [{names: [consumer], type: A, port: 9464, refresh_interval: 10s}]
