"""No command of Helm costs the quorum, and one address is enough."""

from __future__ import annotations

import json
import subprocess

import pytest
import yaml
from pod_release import (
    CHART,
    IMAGE,
    KUBERNETES,
    WATCH,
    Load,
    await_pods,
    follow,
    inside,
)

from rendezvous_raft.protocol.compatibility import PREVIOUS_RELEASE
from scripts.checks.check_releases import check_out
from scripts.programs import hosts

pytestmark = [
    pytest.mark.slow,
    pytest.mark.long(reason="starts Kubernetes"),
    pytest.mark.timeout(1800),
    pytest.mark.xdist_group("pods"),
]


def refusal(done):
    assert done.returncode, "the command has succeeded"
    return done.stdout + done.stderr


def test_clients_of_the_service_leave_a_node_that_is_cut_off(release):
    release.install(monitors={"watch": WATCH})
    release.settle()
    load = Load(release)
    for name in release.pods():
        with release.without_raft(name):
            load.check(f"{name} is cut off")
        release.settle()
    assert not load.lost()


def test_an_upgrade_with_a_mistake_changes_nothing(release):
    release.install()
    release.settle()
    before = release.ready()
    mistyped = release.upgrade("--set=settings.log_levle=debug", check=False)
    assert "log_levle" in refusal(mistyped)
    assert "keep the value" in refusal(release.upgrade("--set=clusterId=other", check=False))
    small = "--set=resources.limits.memory=100Mi,resources.requests.memory=100Mi"
    assert "memory" in refusal(release.upgrade(small, check=False))
    assert "--cascade=orphan" in refusal(release.upgrade("--set=storage.size=20Gi", check=False))
    with release.without_raft("rendezvous-0"):
        text = refusal(release.upgrade("--set=settings.log_level=debug", check=False))
    assert "rendezvous-0: " in text
    assert "--no-hooks" in text
    release.settle()
    assert release.ready() == before


def test_a_rollback_after_growth_removes_the_new_members(release):
    release.install()
    release.settle()
    before = release.ready()
    release.upgrade("--set=replicas=5")
    release.settle(5)
    await_pods(lambda: release.standings() == ["voter"] * 5, "five voters")
    release.helm("rollback", "rendezvous", "1")
    release.settle()
    assert release.standings() == ["voter"] * 3
    release.upgrade("--set=replicas=4", "--wait")  # on the volume of a removed member
    await_pods(lambda: release.standings() == ["voter"] * 4, "four voters")
    assert before.items() <= release.ready().items(), "the old nodes never restart"


def test_a_rollback_repairs_a_rollout_that_is_stuck(release):
    release.install()
    release.settle()
    release.upgrade("--set=nodeSelector.disk=none", "--no-hooks")
    await_pods(lambda: "rendezvous-2" not in release.ready(), "the rollout")
    release.helm("rollback", "rendezvous", "1")
    release.settle()


def test_a_change_without_the_check_repairs_a_cluster_that_is_down(release):
    release.install()
    release.settle()
    release.upgrade("--set=settings.log_levle=debug", "--no-hooks")
    delete = "delete", "pod", "--selector=app.kubernetes.io/component=node", "--grace-period=5"
    await_pods(lambda: "rendezvous-2" not in release.ready(), "the rollout")
    release.kubectl(*delete)
    assert "--no-hooks" in refusal(release.helm("rollback", "rendezvous", "1", check=False))
    release.helm("rollback", "rendezvous", "1", "--no-hooks")
    release.kubectl(*delete)
    release.settle()


def test_a_rollout_without_the_check_waits_for_a_member_that_is_down(release):
    """So does the rollout of `helm template --no-hooks | kubectl apply`."""
    release.install(monitors={"watch": WATCH})
    release.settle()
    load = Load(release)
    with release.without_raft("rendezvous-0"):
        release.upgrade("--set=settings.log_level=debug", "--no-hooks")
        await_pods(lambda: "rendezvous-2" not in release.ready(), "the rollout")
        for _ in range(8):  # far longer than a pod takes to stop
            load.check("the rollout waits")
        assert release.pods()["rendezvous-2"]["status"]["containerStatuses"][0]["started"]
        assert "deletionTimestamp" in release.pods()["rendezvous-2"]["metadata"]
    release.settle()
    load.check("the rollout continues")


def test_a_release_of_the_previous_chart_upgrades_with_its_values_and_rolls_back(release, tmp_path):
    check_out(hosts.PREVIOUS_RELEASE, tmp_path, ["."])
    subprocess.run([KUBERNETES, "build", PREVIOUS_RELEASE, tmp_path], check=True)
    chart, hosts_of = tmp_path / "deploy/helm/rendezvous", f"{release.namespace}.svc"
    follow(
        release,
        f"""rendezvous cert create --cluster-id rendezvous --client operator --role operator \
            --host rendezvous.{hosts_of} --host '*.rendezvous-nodes.{hosts_of}' \
            --member rendezvous-0 --member rendezvous-1 --member rendezvous-2
        rendezvous cert create --client monitor --role monitor --service posts --region local
        rendezvous cert create --client load --role operator
        rm certs/ca-key.pem
        kubectl create secret generic rendezvous-tls --from-file certs
        kubectl create secret generic load --from-file=ca.crt=certs/ca.pem \
            --from-file=tls.crt=certs/load.pem --from-file=tls.key=certs/load-key.pem
        """,
    )
    # The user has edited a copy of the whole file.
    values = yaml.safe_load((chart / "values.yaml").read_text(encoding="utf-8"))
    values["image"]["repository"], values["monitors"]["watch"] = IMAGE, WATCH
    values["tls"] = {"secretName": "rendezvous-tls", "revocationList": True}
    release.install(chart, **values)
    release.settle()
    load = Load(release, "load")

    def upgrade(*flags, **options):
        words = "upgrade", "rendezvous", CHART, "--values=-", *flags
        return release.helm(*words, stdin=json.dumps(values), **options)

    old_image = upgrade(f"--set=image.tag={PREVIOUS_RELEASE}", check=False)
    assert "the image is older than this chart" in refusal(old_image)

    upgrade("--set=nodeSelector.disk=none", "--no-hooks")
    await_pods(lambda: "rendezvous-2" not in release.ready(), "the rollout")
    release.helm("rollback", "rendezvous", "1")
    release.settle()
    load.check("roll back an unfinished upgrade")

    upgrade()
    release.settle()
    load.check("upgrade from the previous release")

    # The leader has activated commands that the previous release does not know.
    before = release.ready()
    rollback = release.helm("rollback", "rendezvous", "1", check=False)
    assert "cannot read the data" in refusal(rollback)
    load.check("refuse to roll back a finished upgrade")
    assert release.ready() == before
    assert not load.lost()


def test_a_tainted_machine_keeps_no_pod_pending(release):
    taint = {"key": "node-role.kubernetes.io/control-plane", "effect": "NoSchedule"}
    metadata = {"name": "control", "labels": {"kubernetes.io/hostname": "control"}}
    machine = {
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": metadata,
        "spec": {"taints": [taint]},
    }
    inside("kubectl", "create", "--filename", "-", stdin=json.dumps(machine))
    try:
        release.install(replicas=5, podSecurityContext={"runAsUser": 654321})
        release.settle(5)
    finally:
        inside("kubectl", "delete", "node", "control")
