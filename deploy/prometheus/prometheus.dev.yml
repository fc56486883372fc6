# Scrapes the three nodes and the monitor that `rendezvous dev` starts on its default ports.

global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files: [rules/*.yml]

scrape_configs:
  - job_name: rendezvous
    honor_labels: true
    static_configs:
      - {targets: ["127.0.0.1:7601"], labels: {role: node, node: n1, region: eu}}
      - {targets: ["127.0.0.1:7611"], labels: {role: node, node: n2, region: us}}
      - {targets: ["127.0.0.1:7621"], labels: {role: node, node: n3, region: ap}}
      - {targets: ["127.0.0.1:7606"], labels: {role: monitor, node: monitor, region: eu}}
    relabel_configs:
      - {target_label: cluster, replacement: dev}

  # An application under `rendezvous run --metrics 9464`.
  - job_name: application
    static_configs:
      - {targets: ["127.0.0.1:9464"]}
