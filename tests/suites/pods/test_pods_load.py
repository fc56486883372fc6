"""Under a steady load through the Service, no operation loses a write or makes a read stale."""

from __future__ import annotations

import pytest
from issuer_stand_in import Issuer
from pod_release import WATCH, Load, await_pods, inside

pytestmark = [
    pytest.mark.slow,
    pytest.mark.long(reason="starts Kubernetes"),
    pytest.mark.timeout(1800),
    pytest.mark.xdist_group("pods"),
]
SERIAL = """
import ssl, cryptography.x509 as x509
served = ssl.get_server_certificate(("localhost", 7600))
print(x509.load_pem_x509_certificate(served.encode()).serial_number)
"""


def drain(release, load):
    """Drains a machine that has nodes, but not the load. Of those, it prefers the leader's."""
    machines = {name: pod["spec"]["nodeName"] for name, pod in release.pods().items()}
    leader_first = release.leader(), *machines
    machine = next(machines[name] for name in leader_first if machines[name] != "m1")
    try:
        inside("kubectl", "drain", machine, "--delete-emptydir-data", "--timeout=6m")
        release.settle(5)
    finally:
        inside("kubectl", "uncordon", machine)
    load.check("drain")


def test_a_cluster_grows_upgrades_drains_rolls_back_shrinks_and_loses_a_volume(release):
    issuer = Issuer(release)
    tls = {"issuerRef": {"name": "stand-in"}, "clients": ["load"]}
    resources = {"requests": {"cpu": "100m"}}
    release.install(tls=tls, monitors={"watch": WATCH}, resources=resources)
    issuer.issue()
    release.settle()
    load = Load(release, "rendezvous-client-load-tls", machine="m1")

    release.upgrade("--set=replicas=5")
    issuer.issue()
    release.settle(5)
    await_pods(lambda: release.standings() == ["voter"] * 5, "five voters")
    load.check("grow")

    release.upgrade("--set=settings.log_level=warning")
    release.settle(5)
    load.check("upgrade")

    drain(release, load)

    release.helm("rollback", "rendezvous")
    release.settle(5)
    load.check("roll back")

    release.upgrade("--set=replicas=3")
    release.settle()
    assert release.standings() == ["voter"] * 3
    load.check("shrink")

    leader = release.leader()
    release.kubectl("delete", "pvc", f"data-{leader}", "--wait=false")
    release.kubectl("delete", "pod", leader)
    release.settle()
    await_pods(lambda: release.standings() == ["voter"] * 3, "three voters")
    load.check("delete a volume")

    before = release.ready()
    issuer.issue(renew=True)
    for name in before:
        command = "exec", name, "--", "python", "-c", SERIAL
        serial = str(issuer.serials[f"{name}-tls"])
        await_pods(lambda c=command, s=serial: s in release.kubectl(*c).stdout, "the renewal")
    load.check("renew the certificates")
    assert release.ready() == before
    assert not load.lost()
