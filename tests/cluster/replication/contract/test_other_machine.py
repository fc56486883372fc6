"""The engine, the server and the offline tools with a state machine of distinct words."""

from __future__ import annotations

import json
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from types import SimpleNamespace

import aiohttp
import grpc
import msgpack
import pytest
from contract_cluster import CLOCK, reserved_ports, soon_s
from support.waiting import until

from rendezvous_raft._proto.rendezvous.v1 import admin_service_pb2 as admin_pb
from rendezvous_raft._proto.rendezvous.v1.admin_service_pb2_grpc import AdminServiceStub
from rendezvous_raft.base.settings.node import NodeConfig
from rendezvous_raft.cluster.node.member import ClusterMember
from rendezvous_raft.cluster.replication.local import LocalReplicator
from rendezvous_raft.cluster.replication.machines import CodecError, MachineKind, cluster_fields
from rendezvous_raft.cluster.replication.raft.log.files import StorageError
from rendezvous_raft.cluster.replication.raft.log.metadata import Owner
from rendezvous_raft.cluster.replication.raft.snapshot_transfer import SnapshotPolicy
from rendezvous_raft.cluster.replication.raft.tools.inspect import (
    inspect_log,
    inspect_snapshot,
    machine_at,
)
from rendezvous_raft.cluster.replication.raft.tools.new_cluster import (
    begin_cluster,
    read_backup,
    read_directory,
)
from rendezvous_raft.cluster.replication.raft.tools.verify import verify_directory
from rendezvous_raft.cluster.replication.store import STORE
from rendezvous_raft.cluster.server.build import build_member, build_server
from rendezvous_raft.protocol.limits import NodeLimits
from rendezvous_raft.protocol.membership import MemberConfig


@dataclass
class Words:
    words: list = field(default_factory=list)

    @property
    def revision(self):
        return len(self.words)

    def add(self, row):
        self.words.append(row[1])

    def finish(self):
        return self


class WordsKind(MachineKind):
    name = "words"

    def empty(self):
        return Words()

    loading = empty

    def encode_command(self, command):
        return msgpack.packb(command)

    def decode_command(self, plain):
        if not isinstance(plain, str):
            raise CodecError("not a word")
        return plain

    def apply(self, machine, commands):
        machine.words = list(dict.fromkeys([*machine.words, *commands]))  # they can come twice
        return [word.upper() for word in commands]

    def capture(self, machine):
        rows = [["word", word] for word in machine.words]
        return SimpleNamespace(rows=lambda: iter(rows), close=lambda: None)


WORDS = WordsKind()


class Speller(ClusterMember):
    def problems(self):
        return {"spelling": "a typo" if "xyzzy" in self.replicator.machine.words else None}

    def details(self):
        return {"words": self.replicator.machine.words}


@pytest.fixture
async def start(tmp_path):
    """Starts member `number` of a cluster of `size`."""
    async with AsyncExitStack() as stack:
        ports = stack.enter_context(reserved_ports(9))
        members = [
            {
                "name": f"n{number}",
                "region": "eu",
                **{
                    f"{kind}_address": f"127.0.0.1:{ports[3 * number + offset]}"
                    for offset, kind in enumerate(("raft", "grpc", "http"))
                },
            }
            for number in range(3)
        ]

        async def start(number, size, kind=WORDS):
            name = f"n{number}"
            config = NodeConfig(
                name=name, cluster_id="c", members=members[:size], data_dir=tmp_path / name
            )
            if kind is STORE:
                server = await build_server(config)
            else:
                policy = SnapshotPolicy(entries_kept=0)
                server = await build_member(
                    config, kind, lambda parts: Speller(**parts.common), snapshot_policy=policy
                )
            await server.start()
            stack.push_async_callback(server.close, drain_timeout_s=0)
            return server

        yield start


async def say(server, word):
    return await server.node.replicator.propose(word, deadline_s=soon_s())


async def test_the_local_engine_takes_the_same_kind(tmp_path):
    member = MemberConfig("n", "eu", "127.0.0.1:1")
    engine = LocalReplicator(member, machine=WORDS, limits=NodeLimits(), clock=CLOCK)
    await engine.open()
    assert await engine.propose("one", deadline_s=soon_s()) == "ONE"
    backup = tmp_path / "backup"
    backup.write_bytes(b"".join([part.data async for part in engine.save_snapshot()]))
    assert read_backup(backup, WORDS).machine == Words(["one"])
    assert inspect_snapshot(backup, WORDS).revision == 1
    assert machine_at(backup) == "words"
    for read in (read_backup, inspect_snapshot):
        with pytest.raises(StorageError, match="kind 'words', but this node runs 'metadata'"):
            read(backup, STORE)


@pytest.mark.slow
async def test_a_member_that_was_away_gets_a_snapshot(start):
    servers = [await start(number, 3) for number in range(3)]
    assert await say(servers[2], "one") == "ONE"
    await servers[2].close()
    await say(servers[0], "two")
    for server in servers[:2]:
        await server.node.replicator.read_barrier(deadline_s=soon_s())
        await server.node.take_snapshot()
    await say(servers[1], "three")
    back = (await start(2, 3)).node.replicator
    await until(lambda: "three" in back.machine.words)
    assert back.machine == servers[1].node.replicator.machine
    assert back.machine.words == ["one", "two", "three"]


@pytest.mark.slow
async def test_operators_see_the_service_and_nothing_of_the_store(start):
    server = await start(0, 1)
    await say(server, "xyzzy")
    async with grpc.aio.insecure_channel(server.grpc_address) as channel:
        admin = AdminServiceStub(channel)
        status = await admin.GetClusterStatus(admin_pb.GetClusterStatusRequest())
        assert (status.revision, list(status.failed_checks)) == (1, ["spelling: a typo"])
        with pytest.raises(grpc.aio.AioRpcError, match="not a metadata store"):
            await admin.ListServices(admin_pb.ListServicesRequest())
    pages = {}
    async with aiohttp.ClientSession(f"http://{server.http_address}") as session:
        for path in ("readyz", "statusz", "metrics", "console/", "console/cluster", "requests/r"):
            async with session.get(f"/{path}") as response:
                pages[path] = (response.status, await response.text())
    assert [status for status, _ in pages.values()] == [503, 200, 200, 404, 404, 404]
    assert json.loads(pages["statusz"][1])["words"] == ["xyzzy"]
    assert "rendezvous_raft_is_leader 1" in pages["metrics"][1]


@pytest.mark.slow
async def test_the_offline_tools_recover_the_directory(start, tmp_path):
    server = await start(0, 1)
    await say(server, "one")
    await server.close()
    directory, owner = tmp_path / "n0", Owner("c", "n0", "words")
    assert machine_at(directory) == "words"
    assert verify_directory(directory, WORDS).is_sound
    entries = inspect_log(directory, WORDS, entries=range(9)).entries
    assert [one.fields for one in entries[-1].commands] == [{"command": "'one'"}]
    saved = read_directory(directory, owner, WORDS)
    begin_cluster(directory, owner, saved, saved.membership.members)
    assert (await start(0, 1)).node.replicator.machine == Words(["one"])


@pytest.mark.slow
@pytest.mark.parametrize(("first", "second"), [(WORDS, STORE), (STORE, WORDS)], ids=["a", "b"])
async def test_a_directory_of_another_kind_is_refused(start, tmp_path, first, second):
    await (await start(0, 1, first)).close()
    metadata = (tmp_path / "n0" / "metadata").read_bytes()
    refusal = f"kind '{first.name}', but this node runs '{second.name}'"
    with pytest.raises(StorageError, match=refusal):
        await start(0, 1, second)
    assert (tmp_path / "n0" / "metadata").read_bytes() == metadata
    assert (b"machine" in metadata) == (first is WORDS)


@pytest.mark.slow
async def test_peers_of_two_kinds_bootstrap_no_cluster_and_say_why(start):
    words, store = (await start(0, 3)).node, (await start(1, 3, STORE)).node
    await until(lambda: "kind 'metadata', but this node runs 'words'" in words.status().waiting)
    await until(lambda: "kind 'words', but this node runs 'metadata'" in store.status().waiting)
    assert words.cluster_identity == store.cluster_identity == 0


def test_releases_that_know_no_kinds_see_another_cluster():
    assert cluster_fields("c", STORE.name) == {"cluster": "c"}
    assert cluster_fields("c", WORDS.name)["cluster"] != "c"
