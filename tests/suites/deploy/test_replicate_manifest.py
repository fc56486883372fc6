"""The StatefulSet of `rendezvous replicate`: its pods serve, and an API server accepts it."""

from __future__ import annotations

import json
import re
import shlex
from pathlib import Path

import pytest
import requests
import yaml
from click.testing import CliRunner
from containers import SECONDS, Container, Machine
from test_helm import container, probe

from rendezvous_raft.cli.app import app

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[3]
MANIFEST = (ROOT / "deploy/kubernetes/replicate.yaml").read_text(encoding="utf-8")
OBJECTS = {f"{one['kind']}/{one['metadata']['name']}": one for one in yaml.safe_load_all(MANIFEST)}


@pytest.mark.timeout(240)
def test_the_pods_replicate_the_log(tmp_path):
    replicas = OBJECTS["StatefulSet/log"]["spec"]
    assert replicas["podManagementPolicy"] == "Parallel"
    assert OBJECTS[f"Service/{replicas['serviceName']}"]["spec"]["publishNotReadyAddresses"]
    hosts = [f"log-{n}.{replicas['serviceName']}.default.svc" for n in range(replicas["replicas"])]
    guide = (ROOT / "deploy/kubernetes/README.md").read_text(encoding="utf-8").replace("\\\n", " ")
    (command,) = re.findall(r"^rendezvous (cert create .*)$", guide, re.MULTILINE)
    for address in Machine(tmp_path, [Container(host, []) for host in hosts]).addresses.values():
        command += f" --host {address}"
    done = CliRunner().invoke(app, shlex.split(command.replace("certs", str(tmp_path / "tls"))))
    assert done.exit_code == 0, done.output
    pod = replicas["template"]["spec"]
    (spec,) = pod["containers"]
    pods = [container(host, pod, OBJECTS, tmp_path / "tls") for host in hosts]
    machine = Machine(tmp_path / "pods", pods)
    first, second, _ = (f"http://{machine.addresses[host]}:7680" for host in hosts)
    try:
        machine.start(hosts[0])
        machine.wait_until_ready(hosts[0], path=spec["startupProbe"]["httpGet"]["path"])
        assert probe(machine, hosts[0], spec["livenessProbe"]).status_code == 200
        assert probe(machine, hosts[0], spec["readinessProbe"]).status_code == 503
        machine.start(*hosts[1:])
        machine.wait_until_ready(*hosts)
        assert requests.post(f"{first}/insert", data="hello", timeout=SECONDS).text == "1001\n"
        assert requests.get(f"{second}/line/1001", timeout=SECONDS).text == "hello\n"
        members = machine.execute(hosts[0], "rendezvous cluster members -o json").stdout
        assert [one["standing"] for one in json.loads(members)["members"]] == ["voter"] * 3
    finally:
        statuses = machine.stop()
    assert set(statuses.values()) == {0}
