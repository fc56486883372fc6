"""The files under deploy/ fit the program that they start."""

from __future__ import annotations

import re
import tomllib
from datetime import timedelta
from pathlib import Path

from rendezvous_raft.base.settings.node import load_node_config
from rendezvous_raft.tls.authority import Authority, CertificateSpec

DEPLOY = Path(__file__).resolve().parents[3] / "deploy"


def test_settings_in_the_deploy_guide_are_accepted(tmp_path: Path) -> None:
    guide = (DEPLOY.parent / "docs/machines.md").read_text(encoding="utf-8")
    example = re.search(r"```toml\n(.*?)```", guide, re.DOTALL)
    assert example is not None
    authority = Authority.open(tmp_path / "tls", cluster_id="shop")
    authority.issue([CertificateSpec("member", "eu-1")], valid_for=timedelta(days=1))
    settings = example[1].replace("/etc/rendezvous/tls", str(tmp_path / "tls"))
    file = tmp_path / "rendezvous.toml"
    file.write_text(settings, encoding="utf-8")
    config = load_node_config(file)
    assert config.name == "eu-1"
    assert config.has_tls
    assert config.has_raft_tls
    assert config.authorization == "enforce"


def test_all_files_name_the_same_version() -> None:
    root = DEPLOY.parent
    with (root / "pyproject.toml").open("rb") as file:
        version = tomllib.load(file)["project"]["version"]
    for name, text in (
        ("rendezvous_raft/protocol/compatibility.py", f'\nRELEASE = "{version}"\n'),
        ("Dockerfile", f"ARG VERSION={version}\n"),
        ("deploy/aws/cluster.toml", f"rendezvous_raft-{version}-py3"),
        ("deploy/aws/local.toml", f"rendezvous_raft-{version}-py3"),
        ("deploy/helm/README.md", f"rendezvous-raft:{version}\n"),
        ("deploy/docker/compose.yaml", f"image: rendezvous-raft:{version}\n"),
        ("deploy/kubernetes/replicate.yaml", f"image: rendezvous-raft:{version}\n"),
        ("deploy/helm/rendezvous/Chart.yaml", f"version: {version}\nappVersion: {version}\n"),
    ):
        assert text in (root / name).read_text(encoding="utf-8"), name
