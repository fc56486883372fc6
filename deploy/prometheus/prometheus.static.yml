# Lists nodes and monitors by their addresses. These are the services in deploy/docker/compose.yaml.
# For another cluster, write one line for each of its nodes and monitors.
#
# The dashboards and alerts need the job name `rendezvous` and these four labels. `cluster` is the
# `cluster_id` in the settings of the nodes, and `node` is the name of the node or monitor.

global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [rules/*.yml]

scrape_configs:
  - job_name: rendezvous
    # Some metrics say themselves to which region they belong. The others get that of the machine.
    honor_labels: true
    static_configs:
      - {targets: ["eu:7601"], labels: {role: node, node: eu, region: eu}}
      - {targets: ["us:7601"], labels: {role: node, node: us, region: us}}
      - {targets: ["ap:7601"], labels: {role: node, node: ap, region: ap}}
      - {targets: ["monitor-eu:7601"], labels: {role: monitor, node: monitor-eu, region: eu}}
      - {targets: ["monitor-us:7601"], labels: {role: monitor, node: monitor-us, region: us}}
      - {targets: ["monitor-ap:7601"], labels: {role: monitor, node: monitor-ap, region: ap}}
    relabel_configs:
      - {target_label: cluster, replacement: rendezvous-compose}

  # Give each application its own job, with the ports of `rendezvous run --metrics`.
  # - {job_name: shop, static_configs: [{targets: ["10.0.1.5:9464", "10.0.1.5:9465"]}]}
