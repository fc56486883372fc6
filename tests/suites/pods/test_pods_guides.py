"""The commands of the chart's guide and of the page for applications work as printed."""

from __future__ import annotations

import json
import sys
from collections import Counter

import pytest
import yaml
from pod_release import (
    CHART,
    GUIDE,
    IMAGE,
    PRIMARY_URL,
    REDIS_PASSWORD,
    REPLICA_URL,
    RESTRICTED,
    ROOT,
    await_pods,
    block,
    follow,
    inside,
)

pytestmark = [
    pytest.mark.slow,
    pytest.mark.long(reason="starts Kubernetes"),
    pytest.mark.timeout(1800),
    pytest.mark.xdist_group("pods"),
]
PAGE = (ROOT / "docs/kubernetes.md").read_text(encoding="utf-8")
ADMIN = "deployment/rendezvous-admin"
CONNECT = """
import socket
for service in ("orders", "inventory"):
    socket.create_connection((service, 8000), timeout=30).close()
"""
ORDER = """
import sys
from urllib.request import urlopen
for _ in range(20):
    print(urlopen(f"http://orders:8000/{sys.argv[1]}", b"").read().decode())
"""


def deploy(release, name):
    """Deploys the shop as the page says, with a Service and the URLs of its database."""
    deployment = yaml.safe_load(
        block(PAGE, "4. Deploy the application", "yaml").replace("orders", name)
    )
    (container,) = deployment["spec"]["template"]["spec"]["containers"]
    container |= {"image": "localhost/shop:1", "securityContext": RESTRICTED}
    container["readinessProbe"] = {"tcpSocket": {"port": 8000}, "periodSeconds": 2}
    container["command"][-1] = "pod_shop.py"
    container["env"] += [
        {"name": "PRIMARY_URL", "value": PRIMARY_URL},
        {"name": "REPLICA_URL", "value": REPLICA_URL},
        {"name": "POD_IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}},
    ]
    release.create(deployment)
    release.kubectl("expose", "deployment", name, "--port=8000")


def connect_the_shop(release):
    follow(release, block(GUIDE, "Install"))
    follow(release, block(PAGE, "1. Describe the database"))
    follow(release, block(PAGE, "2. Start the monitors"))
    follow(release, secrets := block(PAGE, "3. Store the rules and a certificate"))
    follow(release, secrets.partition("\n")[2].replace("orders", "inventory"))
    for name in ("orders", "inventory"):
        deploy(release, name)
    release.kubectl("wait", "deployment", "--all", "--for=condition=Available", "--timeout=5m")
    # kube-proxy refuses the calls to a Service until it has learned of the ready pod.
    command = "exec", ADMIN, "--", "python", "-c", CONNECT
    await_pods(lambda: not release.kubectl(*command, check=False).returncode, "the Services")


def test_a_new_user_protects_two_services_and_restores_a_backup(release):
    connect_the_shop(release)
    assert "a monitor closed the branch" in follow(
        release, block(PAGE, "5. Check the path of a write")
    )

    def order():
        return Counter(
            release.kubectl("exec", ADMIN, "--", "python", "-c", ORDER, "orders").stdout.split()
        )

    assert order() == {"ordered": 20}
    assert REDIS_PASSWORD not in release.helm("get", "all", "rendezvous").stdout
    files = release.kubectl("exec", "rendezvous-0", "--", "ls", "/etc/rendezvous/tls").stdout
    assert {name.partition("-")[0] for name in files.split() if "key" in name} == {"rendezvous"}

    def request(verb, name, **options):
        return release.cli("request", verb, name, pod=ADMIN, **options)

    request("register", "before")
    save, restore = block(GUIDE, "Backups").rstrip().rsplit("\n", 1)
    follow(release, save)
    request("register", "after")
    refused = follow(release, "deploy/helm/restore rendezvous rendezvous-values.yaml 2>&1 || :")
    assert "no usable backup, and nothing was changed" in refused
    for command in (restore, "deploy/helm/restore rendezvous cluster.backup"):
        follow(release, command)
        request("show", "before")
        assert "check the id" in request("show", "after", check=False).stderr
        request("register", "after")
    refused = release.helm("rollback", "rendezvous", check=False)
    assert (refused.returncode, "is in maintenance mode" in refused.stderr) == (1, True)
    assert "nothing was changed" in follow(release, "deploy/helm/restore rendezvous '' 2>&1 || :")
    request("show", "after")
    assert order() == {"ordered": 20}


def test_a_read_sees_the_write_of_a_parallel_service_while_nodes_fail(release):
    connect_the_shop(release)
    command = "exec", ADMIN, "--", "python", "-c", ORDER, "parallel"
    seen = Counter()

    def read():
        seen.update(release.kubectl(*command).stdout.split())

    for name in release.pods():
        with release.without_raft(name, meanwhile=read):
            read()
        release.settle()
    release.upgrade("--set=settings.log_level=warning")
    release.settle(meanwhile=read)
    sys.stdout.write(f"reads of a parallel write: {seen}\n")
    assert set(seen) == {"reserved"}


def test_the_guide_scales_with_certificates_and_grows_the_volumes(release):
    follow(release, block(GUIDE, "Install"))
    before = release.ready()
    follow(release, block(GUIDE, "Upgrade, roll back and scale"))
    release.settle()
    assert release.standings() == ["voter"] * 3
    assert "add rendezvous-5.pem" in release.upgrade("--set=replicas=6", check=False).stderr
    follow(release, block(GUIDE, "Grow a volume"))
    release.settle()
    assert release.ready() == before


def test_the_schedule_keeps_the_newest_backups(release):
    release.install(replicas=1, backups={"schedule": "* * * * *", "keep": 2})
    release.settle(1)
    old = ["2001-01-01T00-00-00Z", "2002-01-01T00-00-00Z"]
    await_pods(lambda: release.ready("admin"), "the volume")
    release.kubectl("exec", ADMIN, "--", "mkdir", *(f"/backups/{name}" for name in old))

    def listed():
        return follow(release, "deploy/helm/restore rendezvous").split()

    await_pods(lambda: old[0] not in listed(), "a backup")
    *_, newest = kept = listed()
    assert len(kept) == 2
    release.cli("snapshot", "inspect", f"/backups/{newest}/cluster.backup", pod=ADMIN)


def test_members_follow_the_replicas_without_helm_upgrade(release):
    for replicas in (3, 4, 3):
        values = {"insecure": True, "image": {"repository": IMAGE}, "replicas": replicas}
        (release.directory / "values.yaml").write_text(json.dumps(values), encoding="utf-8")
        follow(release, block(GUIDE, "Without `helm upgrade`"))
        release.settle(replicas)
        await_pods(lambda n=replicas: release.standings() == ["voter"] * n, "the voters")


def test_one_release_in_each_region_makes_a_cluster(release):
    """Each region has the same Secret here, and the hosts are the names of the pods."""
    values = yaml.safe_load(block(GUIDE, "Several regions", "yaml"))
    members = values["members"]
    certificates = "rendezvous cert create --client operator --role operator"
    for one in members:
        one["host"] = f"{one['name']}.{one['name'][:-2]}-nodes.{release.namespace}.svc"
        certificates += f" --member {one['name']}={one['host']}"
    members[-1]["nonVoter"] = True
    follow(
        release,
        f"""{certificates}
        rendezvous cert create --client gateway --role gateway --host rendezvous-ap-gateway
        rendezvous cert create --client stolen --role operator
        rendezvous cert revoke certs/stolen.pem
        rm certs/ca-key.pem
        kubectl create secret generic rendezvous-tls --from-file certs
        """,
    )
    # A revocation list that exists is used even without that value.
    values |= {"tls": {"secretName": "rendezvous-tls"}, "image": {"repository": IMAGE}}
    values["memberServices"] = {"enabled": False}
    gateways = {"minReplicas": 1, "resources": {"requests": {"cpu": "100m"}}}
    for region in (one["region"] for one in members):
        own = values | {"region": region, "gateways": gateways | {"enabled": region == "ap"}}
        release.helm("install", f"rendezvous-{region}", CHART, "--values=-", stdin=json.dumps(own))
    await_pods(lambda: len(release.ready()) == 3 and release.ready("gateway"), "all regions")
    release.helm("upgrade", "rendezvous-us", CHART, "--reuse-values")
    release.helm("test", "rendezvous-us")
    assert release.standings("rendezvous-eu-0") == ["non-voter", "voter", "voter"]
    admin, gateway = "deployment/rendezvous-eu-admin", "--endpoints=rendezvous-ap-gateway:7600"
    release.cli("request", "register", "through", gateway, pod=admin)
    for name in ("stolen.pem", "stolen-key.pem"):
        text = (release.directory / "certs" / name).read_text(encoding="utf-8")
        release.kubectl("exec", "--stdin", admin, "--", "tee", name, stdin=text)
    stolen = "request", "list", "--tls-cert=stolen.pem", "--tls-key=stolen-key.pem"
    for flags in ((), (gateway,)):
        assert "is revoked" in release.cli(*stolen, *flags, pod=admin, check=False).stderr


def test_the_plain_manifest_replicates_an_http_service(release):
    guide = (ROOT / "deploy/kubernetes/README.md").read_text(encoding="utf-8")
    manifest = (ROOT / "deploy/kubernetes/replicate.yaml").read_text(encoding="utf-8")
    manifest = manifest.replace(".default.", f".{release.namespace}.")
    manifest = manifest.replace("image: rendezvous-raft", f"image: {IMAGE}")
    (release.directory / "replicate.yaml").write_text(manifest, encoding="utf-8")
    commands = block(guide, "A replicated HTTP service on Kubernetes")
    follow(release, commands.replace("deploy/kubernetes/", ""))
    assert release.standings("log-0") == ["voter"] * 3

    def call(pod, path, *flags):
        address = release.get("pod", pod)["status"]["podIP"]
        return inside("curl", "--silent", f"http://{address}:7680/{path}", *flags).stdout

    assert call("log-0", "insert", "--data", "hello") == "1001\n"
    assert call("log-1", "line/1001") == "hello\n"
