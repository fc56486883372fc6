"""A replicated service with each kind of snapshot, and the recording of its data."""

from __future__ import annotations

import json
import shlex
import sys
from contextlib import contextmanager

import httpx
from support.released import PATIENCE_S
from support.waiting import until_sync
from versions import HERE, Node, free_address, pack

from rendezvous_raft import Client

SERVICE = HERE / "released_service.py"
_TOOL = shlex.join([sys.executable, str(SERVICE)])
SNAPSHOTS = {
    "directory": "snapshot_directory = true",
    "command": f"snapshot_command = {json.dumps(f'{_TOOL} save')}\n"
    f"restore_command = {json.dumps(f'{_TOOL} restore')}",
}
# The last but one travels through the log in several parts.
BODIES = [b"first", "größe".encode(), b"\0\xff", b"", b"fifth", b"x" * 600_000, b"last"]
# Keys expire by the wall clock, so the recording runs 100 years ahead.
_AHEAD = """
import runpy, time
time.time_ns = lambda now=time.time_ns: now() + 100 * 365 * 86_400 * 10**9
runpy.run_module("rendezvous_raft", run_name="__main__")
"""


class Replica(Node):
    """The only replica of released_service.py. Its name is the kind of its snapshots."""

    command = ("replicate",)

    def __init__(self, directory, kind):
        super().__init__(directory, kind)
        self.listen = free_address()
        self.configure(f'listen_address = "{self.listen}"\nsnapshot_every = 4\n{SNAPSHOTS[kind]}')

    @contextmanager
    def serve(self, version, **options):
        with self.run(version, "--", sys.executable, SERVICE, **options):
            self.wait_until_ready()
            yield

    def insert(self, number, body):
        """Returns the answer to a request whose `Idempotency-Key` is the number."""
        return self._call("POST", content=body, headers={"Idempotency-Key": str(number)})

    def lines(self):
        return self._call("GET", headers={"Rendezvous-Read": "linearizable"})

    def take_snapshot(self):
        with Client(self.grpc, timeout=PATIENCE_S) as client:
            client.take_snapshot()

    def _call(self, method, **options):
        url = f"http://{self.listen}/"
        options |= {"trust_env": False, "verify": False}  # no TLS, and the CAs load slowly
        answer = httpx.request(method, url, timeout=PATIENCE_S, **options)
        return answer.raise_for_status().json()


def record(version, directory, target):
    """Stores requests in a snapshot of the service, in one of the node, and in the log after it."""
    replicas = [Replica(directory, kind) for kind in SNAPSHOTS]
    backups, contents = directory / "backups", {}
    backups.mkdir()
    for replica in replicas:
        with replica.serve(version, launch=("-c", _AHEAD)):
            lines = [replica.insert(number, BODIES[number]) for number in range(4)]
            _wait_for_a_snapshot(replica)
            lines.append(replica.insert(4, BODIES[4]))
            replica.take_snapshot()
            lines += [replica.insert(number, BODIES[number]) for number in (5, 6)]
            assert replica.lines() == lines
            version.command(f"snapshot save --endpoints {replica.grpc}", backups / replica.name)
        contents[replica.name] = lines
    (target / "replicas.json").write_text(json.dumps(contents, indent=1) + "\n")
    pack(target / "replicas.tar.xz", backups, *(replica.data for replica in replicas))


def _wait_for_a_snapshot(replica):
    line = b"\nrendezvous_replicate_snapshot_index 4.0"
    until_sync(lambda: line in replica.get("/metrics"), "a snapshot")
