"""Describes the machine with Prometheus and Grafana. install_dashboards.sh installs it.

Both listen only on the loopback interface. Operators reach them through Systems Manager, so IAM
decides who sees them.
"""

from __future__ import annotations

import json
from pathlib import Path

import yaml

from deploy.aws.account import ROLE_TAG, SHARD_TAG
from deploy.aws.cluster import Cluster

DEPLOY = Path(__file__).resolve().parents[1]
PROMETHEUS, GRAFANA = "127.0.0.1:9090", "127.0.0.1:3000"
READY_URLS = (f"http://{PROMETHEUS}/-/ready", f"http://{GRAFANA}/api/health")
VERSIONS = {
    "prometheus_version": "3.5.0",
    # The SHA-256 of prometheus-VERSION.linux-*.tar.gz. Each release lists them in sha256sums.txt.
    "prometheus_amd64": "e811827af26d822afb09a4f28314f61b618b12cff5369835a67f674d8b46f39a",
    "prometheus_arm64": "173389cc42bf09c4e6e54cb53fa07a5a835d7c261e14775d2183181d6e385d1c",
    "prometheus_address": PROMETHEUS,
    "grafana_version": "12.*",
    "grafana_address": GRAFANA,
}
"""The values for install_dashboards.sh."""


def files(cluster: Cluster) -> dict[str, bytes]:
    """Returns the settings of both programs, with our rules and dashboards, by their paths."""
    patterns = ("prometheus/rules/*.yml", "grafana/dashboards/*", "grafana/datasources/*")
    found = {
        file.relative_to(DEPLOY).as_posix(): file.read_bytes()
        for pattern in patterns
        for file in sorted(DEPLOY.glob(pattern))
    }
    source = "grafana/datasources/prometheus.yaml"
    found[source] = found[source].replace(b"//prometheus:9090", f"//{PROMETHEUS}".encode())
    return {**found, "prometheus/prometheus.yml": prometheus_settings(cluster).encode()}


def prometheus_settings(cluster: Cluster) -> str:
    """Returns the settings of Prometheus as JSON, which is also YAML.

    They list the machines of the file. So a machine that is gone is a target that is down, and
    Prometheus needs no call to AWS, which may fail together with a region. Only gateways and
    further shards come and go, so it finds those by their tags.
    """
    targets = [
        {
            "targets": [f"{machine.address}:{cluster.http_port}"],
            "labels": {
                "cluster": cluster.cluster_id,
                "role": machine.role,
                "node": machine.name,
                "region": machine.region.name,
            },
        }
        for machine in cluster.machines
        if machine.role != "dashboards" and not machine.shard
    ]
    job: dict[str, object] = {
        "job_name": "rendezvous",
        "honor_labels": True,
        "static_configs": targets,
    }
    if cluster.is_elastic:
        job |= discovery(cluster)
    receivers = cluster.dashboards.alertmanagers if cluster.dashboards else ()
    settings = {
        "global": {"scrape_interval": "15s", "evaluation_interval": "15s"},
        "rule_files": ["rules/*.yml"],
        "alerting": {"alertmanagers": [{"static_configs": [{"targets": receivers}]}]},
        "scrape_configs": [job],
    }
    return json.dumps(settings, indent=2) + "\n"


def discovery(cluster: Cluster) -> dict[str, object]:
    """Returns the settings with which Prometheus finds gateways and further shards."""
    own = [
        {"name": "tag:rendezvous-cluster", "values": [cluster.cluster_id]},
        {"name": "instance-state-name", "values": ["running", "stopping", "stopped"]},
    ]
    kinds = (
        {"name": f"tag:{ROLE_TAG}", "values": ["gateway"]},
        {"name": "tag-key", "values": [SHARD_TAG]},
    )
    example = yaml.safe_load((DEPLOY / "prometheus/prometheus.yml").read_text(encoding="utf-8"))
    return {
        "ec2_sd_configs": [
            {"region": region.aws_region, "port": cluster.http_port, "filters": [*own, kind]}
            for region in cluster.regions
            for kind in kinds
        ],
        "relabel_configs": example["scrape_configs"][0]["relabel_configs"],
    }


def directions(aws_region: str, instance: str) -> str:
    """Says how an operator opens Grafana."""
    port = GRAFANA.rpartition(":")[2]
    return (
        f"To see the dashboards at http://localhost:{port}, run:\n"
        f"  aws ssm start-session --region {aws_region} --target {instance} "
        "--document-name AWS-StartPortForwardingSession "
        f"--parameters portNumber={port},localPortNumber={port}"
    )
