"""A release of the chart in a namespace of its own, and the load that uses it."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import threading
from contextlib import contextmanager
from pathlib import Path

from support.waiting import until_sync

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]
KUBERNETES = HERE / "kubernetes.sh"
CHART = ROOT / "deploy/helm/rendezvous"
GUIDE = (ROOT / "deploy/helm/README.md").read_text(encoding="utf-8")
IMAGE = "localhost/rendezvous-raft"
REDIS_HOST, REDIS_PASSWORD = "10.77.0.1", "swordfish"
PRIMARY_URL, REPLICA_URL = (f"redis://:{REDIS_PASSWORD}@{REDIS_HOST}:{n}/0" for n in (6379, 6380))
WATCH = [{"service": "posts", "probe": {"kind": "redis", "endpoints": [REPLICA_URL]}}]
PATIENCE_S = 400
LOAD = (HERE / "pod_load.py").read_text(encoding="utf-8")
RESTRICTED = {
    "runAsNonRoot": True,
    "allowPrivilegeEscalation": False,
    "capabilities": {"drop": ["ALL"]},
    "seccompProfile": {"type": "RuntimeDefault"},
}


def inside(*words, stdin="", check=True, cwd=None, **variables):
    """Runs a command in the network of the machines, where `helm` and `kubectl` work."""
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    done = subprocess.run(
        [KUBERNETES, "run", *map(str, words)],
        input=stdin,
        capture_output=True,
        text=True,
        cwd=cwd,
        env={**os.environ, "PATH": path, **variables},
        timeout=2 * PATIENCE_S,
        check=False,
    )
    assert not (check and done.returncode), f"{words}: {done.stdout}{done.stderr}"
    return done


def await_pods(condition, what):
    """Asks about once a second, because each start of `kubectl` is costly."""
    pause = threading.Event().wait
    until_sync(lambda: condition() or pause(1), what, timeout_s=PATIENCE_S)


def block(page, heading, language="sh"):
    section = page.partition(f"# {heading}\n")[2]
    return re.search(rf"^```{language}\n(.*?)^```", section, re.MULTILINE | re.DOTALL)[1]


def follow(release, commands):
    """Runs commands with the namespace and the registry of the test."""
    if not (link := release.directory / "deploy").exists():
        link.symlink_to(ROOT / "deploy")
    inside("kubectl", "config", "set-context", "--current", "--namespace", release.namespace)
    commands = commands.replace(".default", f".{release.namespace}")
    commands = commands.replace("registry.example.com", "localhost")
    urls = {"PRIMARY_URL": PRIMARY_URL, "REPLICA_URL": REPLICA_URL}
    return inside("bash", "-eo", "pipefail", "-c", commands, cwd=release.directory, **urls).stdout


class Release:
    """The release `rendezvous`. `directory` is the operator's working directory."""

    def __init__(self, namespace, directory):
        self.namespace, self.directory = namespace, directory

    def kubectl(self, *words, **options):
        return inside("kubectl", "--namespace", self.namespace, *words, **options)

    def helm(self, *words, **options):
        return inside("helm", "--namespace", self.namespace, *words, **options)

    def create(self, *objects):
        self.kubectl("apply", "--filename", "-", stdin="".join(map(json.dumps, objects)))

    def get(self, *words):
        return json.loads(self.kubectl("get", *words, "--output", "json").stdout)

    def install(self, chart=CHART, **values):
        values = {"insecure": "tls" not in values, "image": {"repository": IMAGE}} | values
        self.helm("install", "rendezvous", chart, "--values", "-", stdin=json.dumps(values))

    def upgrade(self, *flags, **options):
        return self.helm("upgrade", "rendezvous", CHART, "--reuse-values", *flags, **options)

    def pods(self, component="node"):
        found = self.get("pods", "--selector", f"app.kubernetes.io/component={component}")
        return {one["metadata"]["name"]: one for one in found["items"]}

    def ready(self, component="node"):
        """Returns the ids of the pods that are ready, by their names."""
        return {
            name: pod["metadata"]["uid"]
            for name, pod in self.pods(component).items()
            if "deletionTimestamp" not in pod["metadata"]
            for condition in pod["status"].get("conditions", ())
            if (condition["type"], condition["status"]) == ("Ready", "True")
        }

    def settle(self, count=3, meanwhile=bool):
        """Waits until so many nodes exist, and all are ready with the newest settings."""

        def has_settled():
            meanwhile()
            nodes = self.get("statefulset", "rendezvous")
            status = nodes["status"]
            is_current = status.get("observedGeneration") == nodes["metadata"]["generation"]
            counts = {status.get("updatedReplicas"), len(self.pods()), len(self.ready())}
            return is_current and counts == {count}

        await_pods(has_settled, f"{count} ready nodes")

    def cli(self, *words, pod="rendezvous-0", **options):
        return self.kubectl("exec", pod, "--", "rendezvous", *words, **options)

    def members(self, pod="rendezvous-0"):
        return json.loads(self.cli("cluster", "members", "-o", "json", pod=pod).stdout)["members"]

    def standings(self, pod="rendezvous-0"):
        return [member["standing"] for member in self.members(pod)]

    def leader(self):
        return next(member["name"] for member in self.members() if member["role"] == "leader")

    @contextmanager
    def without_raft(self, name, meanwhile=bool):
        """Drops the packets between a node and its peers. Clients still reach the node."""
        address = self.pods()[name]["status"]["podIP"]
        table = self.namespace.replace("-", "_")
        rules = [
            f"ip {end} {address} tcp {port} 7602 drop;"
            for end in ("saddr", "daddr")
            for port in ("sport", "dport")
        ]
        chain = f"chain forward {{ type filter hook forward priority 0; {' '.join(rules)} }};"
        inside("nft", "--file", "-", stdin=f"table bridge {table} {{ {chain} }}\n")
        try:
            meanwhile()
            await_pods(lambda: name not in self.ready(), f"{name} is not ready")
            yield
        finally:
            inside("nft", "delete", "table", "bridge", table)


class Load:
    """Runs `pod_load.py` with the address of the Service, and with the certificate in a Secret."""

    def __init__(self, release, secret=None, machine=None):
        self._release, self._seen = release, 0
        variables = {
            "RENDEZVOUS_ENDPOINTS": f"rendezvous.{release.namespace}.svc:7600",
            "RENDEZVOUS_REGION": "local",
            "PRIMARY_URL": PRIMARY_URL,
            "REPLICA_URL": REPLICA_URL,
        }
        if secret:
            files = {"CA": "ca.crt", "CERT": "tls.crt", "KEY": "tls.key"}
            variables |= {f"RENDEZVOUS_TLS_{key}": f"/tls/{file}" for key, file in files.items()}
        container = {
            "name": "load",
            "image": release.pods()["rendezvous-0"]["spec"]["containers"][0]["image"],
            "command": ["python", "-c", LOAD],
            "securityContext": RESTRICTED,
            "resources": {"requests": {"cpu": "200m"}},  # or the other pods would starve it
            "env": [{"name": name, "value": value} for name, value in variables.items()],
            "volumeMounts": [{"name": "tls", "mountPath": "/tls"}],
        }
        source = {"secret": {"secretName": secret}} if secret else {"emptyDir": {}}
        spec = {
            "enableServiceLinks": False,
            "nodeName": machine,
            "terminationGracePeriodSeconds": 1,
            "containers": [container],
            "volumes": [{"name": "tls", **source}],
        }
        await_pods(lambda: release.ready("monitor"), "a monitor")
        metadata = {"name": "load", "labels": {"app.kubernetes.io/component": "load"}}
        release.create({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
        await_pods(lambda: release.ready("load"), "the load")
        self.check("start")

    def _lines(self):
        lines = self._release.kubectl("logs", "load").stdout.splitlines()
        return [line.split()[1:] for line in lines if line.startswith("post ")]

    def check(self, step):
        """Waits for further posts, and checks all since the last call. Prints the longest time."""
        before = len(self._lines())
        await_pods(lambda: len(self._lines()) >= before + 15, "further posts")
        lines = self._lines()[self._seen :]
        self._seen += len(lines)
        assert [line for line in lines if line[0] != "fresh"] == [], step
        assert any(line[3] == "True" for line in lines), "no read has needed its wait"
        seconds = sorted(float(line[2]) for line in lines)
        usual_s = seconds[len(seconds) // 2]
        sys.stdout.write(f"{step}: {len(lines)} posts, pause {seconds[-1] - usual_s:.1f} s\n")

    def lost(self):
        """Returns the acknowledged posts that the cluster does not know."""
        posts = " ".join(line[1] for line in self._lines() if line[0] == "fresh")
        command = "exec", "--stdin", "load", "--", "python", "-c", LOAD, "missing"
        return self._release.kubectl(*command, stdin=posts).stdout.split()
