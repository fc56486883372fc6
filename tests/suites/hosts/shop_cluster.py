"""The cluster `shop` of deploy/README.md, and an application that keeps it busy."""

from __future__ import annotations

import shlex
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from printed_commands import GUIDE
from private_network import DESK, LOG, OPERATOR
from support.waiting import until_sync

from rendezvous_raft import Client
from rendezvous_raft.tls.client_files import ClientTlsFiles

MEMBERS = {"eu-1": "10.0.1.10", "us-1": "10.0.2.10", "ap-1": "10.0.3.10"}
MONITOR, PRIMARY, REPLICA = "10.0.1.21", "10.0.1.20", "10.0.1.22"
STEPS = ("Create a cluster", "Install the machines", "Check the cluster", "Connect an application")
LAG_MS = 300
"""So long that a read which does not wait misses its post."""


def operate(site, command, **options):
    """Runs a command in the operator's shell, and answers its question with yes."""
    return site.operator.run(
        f"echo y | shop/operator/env bash -ec {shlex.quote(command)}", **options
    )


def run_with_next(site, command):
    """Runs `cluster create`, and then the commands that it prints."""
    printed = site.operator.run(command).partition("Next:\n")[2].splitlines()
    assert printed, f"{command} prints no next step"
    for line in printed:
        site.operator.run(line)


class Shop:
    """Boots the machines that a guide names, and follows the guide up to `doctor`."""

    def __init__(self, site, guide=GUIDE):
        self.site = site
        self.members = {name: site.boot(name, address) for name, address in MEMBERS.items()}
        self.monitor = site.boot("monitor-1", MONITOR)
        self._start_redis()
        commands = [command for title in STEPS for command in guide.commands(title)]
        self.outputs = [site.operator.run(command) for command in commands]

    def operate(self, command, **options):
        return operate(self.site, command, **options)

    def client(self, name):
        """Returns an operator's client for one member."""
        files = ("ca.pem", "operator.pem", "operator-key.pem")
        tls = ClientTlsFiles(*(str(self.site.desk / "shop/operator" / file) for file in files))
        return Client(f"{MEMBERS[name]}:7600", credentials=tls, timeout=60)

    def status(self, name):
        with self.client(name) as client:
            return client.cluster_status()

    def requests(self, name):
        with self.client(name) as client:
            return {request.request_id for request in client.iter_requests()}

    def make_leader(self, name):
        if self.status(name).leader != name:
            self.operate(f"rendezvous cluster transfer-leader {name}")
        assert self.status(name).leader == name

    def wait_until_healthy(self):
        assert self.operate("rendezvous check health --wait 5m").count("\thealthy") == len(MEMBERS)

    @contextmanager
    def under_load(self, record_property, sdk="/site/source"):
        """Runs the application. Afterwards, no read was stale and every member has every write."""
        load = Load(self.site.desk / "load.log")
        self.site.operator.run(f"""
            : >load.log
            systemd-run --quiet --collect --unit test-load -E PYTHONPATH={sdk} \\
              -p StandardOutput=append:{DESK}/load.log -p StandardError=journal \\
              shop/post-service/env /opt/operator/bin/python \\
              /site/source/tests/suites/hosts/post_service.py {PRIMARY} {REPLICA}
        """)
        load.continues()
        yield load
        self.wait_until_healthy()
        load.continues()
        self.site.operator.run("systemctl stop test-load")
        record_property("posts", dict(load.counts()))
        assert not load.events("stale")
        assert not load.events("crash")
        assert load.events("late"), "no read needed its wait, so the load proves nothing"
        branches = dict(load.events("acknowledged"))
        self.operate("rendezvous cluster digest")
        for name in MEMBERS:
            assert not branches.keys() - self.requests(name), f"{name} has lost writes"
        with self.client("eu-1") as client, ThreadPoolExecutor(32) as threads:
            list(threads.map(lambda branch: client.close_branch(branch, "us"), branches.values()))

    def _start_redis(self):
        self.site.operator.run(
            f"systemd-run --quiet --collect --unit test-lag -E ONE_WAY_MS={LAG_MS} "
            "/opt/operator/bin/python /site/source/deploy/docker/wan.py "
            f"{OPERATOR}:6379:{PRIMARY}:6379"
        )
        redis = "systemd-run --quiet --unit test-redis redis-server --protected-mode no"
        self.site.boot("primary", PRIMARY).run(f"{redis} --repl-diskless-sync-delay 0")
        replica = self.site.boot("replica", REPLICA)
        replica.run(f"{redis} --replicaof {OPERATOR} 6379")
        replica.wait_for("redis-cli info replication | grep master_link_status:up")


class Load:
    """What post_service.py has reported so far."""

    def __init__(self, file):
        self._file = file

    def events(self, kind):
        return [words[1:] for words in self._lines() if words[0] == kind]

    def counts(self):
        return Counter(words[0] for words in self._lines())

    def continues(self, kind="fresh", count=20):
        """Waits for more events of a kind. `count` exceeds the posts that can be in flight."""
        wanted = self.counts()[kind] + count

        def is_reached():
            return self._file.read_text("utf-8").count(f"{kind} ") >= wanted

        try:
            until_sync(is_reached, f"{count} more posts that are {kind}", timeout_s=180)
        finally:
            LOG.info("posts: %s, the last: %s", dict(self.counts()), self._lines()[-3:])

    def _lines(self):
        return [line.split(" ", 2) for line in self._file.read_text("utf-8").split("\n")[:-1]]
