# Finds the nodes, monitors and gateways that scripts/ec2 has started, by their tags.
#
# Run Prometheus on a machine in a network of the cluster, because nodes and monitors serve their
# metrics only on private addresses. Its instance role needs the permissions
# `ec2:DescribeInstances` and `ec2:DescribeAvailabilityZones`.
#
# The dashboards and alerts need the job name `rendezvous` and four labels: `cluster`, `role`
# (`node`, `monitor` or `gateway`), `node` (its name) and `region` (as applications call it).
# Each further shard is a `cluster` for them, such as shop/auto1.

global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [rules/*.yml]

scrape_configs:
  - job_name: rendezvous
    # Some metrics say themselves to which region they belong. The others get that of the machine.
    honor_labels: true
    ec2_sd_configs:
      # One entry for each `aws_region` in deploy/aws/cluster.toml.
      - region: eu-central-1
        port: 7601
        filters: &machines
          - {name: tag-key, values: [rendezvous-role]}
          # A stopped machine stays a target, so that it shows as down.
          - {name: instance-state-name, values: [running, stopping, stopped]}
      - {region: us-east-1, port: 7601, filters: *machines}
      - {region: ap-southeast-1, port: 7601, filters: *machines}
    # These rules leave a target without tags as it is.
    relabel_configs:
      - {source_labels: [__meta_ec2_tag_rendezvous_cluster], regex: (.+), target_label: cluster}
      - source_labels: [cluster, __meta_ec2_tag_rendezvous_shard]
        separator: /
        regex: (.+/.+)
        target_label: cluster
      - {source_labels: [__meta_ec2_tag_rendezvous_role], regex: (.+), target_label: role}
      - {source_labels: [__meta_ec2_tag_rendezvous_part], regex: (.+), target_label: node}
      # All gateways of a region have one name.
      - source_labels: [__meta_ec2_tag_rendezvous_part, __meta_ec2_instance_id]
        separator: "-"
        regex: (.+-gateway-i-.+)
        target_label: node
      # The names are such as eu-1, eu-monitor-1, eu-gateway, and auto1-eu-1 in a further shard.
      - source_labels: [__meta_ec2_tag_rendezvous_part]
        regex: (?:.+-)??([a-z0-9]+)-(?:monitor-\d+|gateway|\d+)
        target_label: region
