"""A weaker node enters no cluster, and a revoked member leaves it.

A node is *weaker* than a member if its settings for TLS, authorization or revocation protect less.
"""

from __future__ import annotations

import asyncio
import json
import socket
from dataclasses import replace

import pytest
from click.testing import CliRunner
from secured import DAY
from structlog.testing import capture_logs
from support.cluster import start_server
from support.waiting import until

from rendezvous_raft import AsyncClient, InvalidArgument, PermissionDenied
from rendezvous_raft.base.settings.node import NodeConfig
from rendezvous_raft.client import MemberSpec
from rendezvous_raft.client.shard_admin import ShardAdmin
from rendezvous_raft.cluster.replication.raft.links.connections import Outbound
from rendezvous_raft.cluster.server.access.status import NO_LIST
from rendezvous_raft.operations.cli.app import app
from rendezvous_raft.protocol.ids import IdFactory
from rendezvous_raft.protocol.shard_map import request_id_in
from rendezvous_raft.tls.authority import CertificateSpec
from rendezvous_raft.tls.protection import Protection, refusal_of
from rendezvous_raft.types import Standing

STRONG = Protection("shop", True, True, True, "enforce", True, 2, "ab")


def without_list(secured):
    """Returns the settings of a node that neither names a revocation list nor finds one."""
    authority = secured.authority.file.parent / "alone" / "ca.pem"
    authority.parent.mkdir()
    authority.write_bytes(secured.authority.file.read_bytes())
    return {"grpc_tls_crl": None, "grpc_tls_client_ca": authority, "raft_tls_ca": authority}


class Nodes:
    """Durable nodes in this process, with TLS on gRPC and Raft."""

    def __init__(self, secured, *names):
        self.secured, self.servers = secured, {}
        self.members = {
            name: {"name": name, "region": "eu"}
            | {f"{port}_address": self._reserve() for port in ("raft", "grpc", "http")}
            for name in names
        }
        for name in names:
            self.renew(name)

    def _reserve(self):
        port = self.secured._stack.enter_context(socket.socket())
        port.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        port.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{port.getsockname()[1]}"

    def renew(self, name):
        specs = [CertificateSpec("member", name)]
        (one,) = self.secured.authority.issue(specs, valid_for=30 * DAY, replace=True)
        self.secured.issued[name] = one

    async def start(self, name, members, **settings):
        own, authority = self.secured.issued[name], self.secured.authority
        defaults = {
            "name": name,
            "cluster_id": "shop",
            "data_dir": self.secured.directory / name,
            "members": [self.members[one] for one in members],
            "timers": {"profile": "wan", "rtt_max_ms": 100},
            "authorization": "enforce",
            "grpc_tls_crl": authority.revocation_file,
            "grpc_tls_client_ca": authority.file,
            "raft_tls_ca": authority.file,
            **dict.fromkeys(("grpc_tls_cert", "raft_tls_cert"), own.certificate),
            **dict.fromkeys(("grpc_tls_key", "raft_tls_key"), own.key),
        }
        server = self.servers[name] = await start_server(
            self.secured._stack, NodeConfig(**defaults | settings), drain_timeout_s=0
        )
        return server

    async def ready(self, *names):
        await until(
            lambda: all(self.servers[name].checks.ready().ok for name in names), timeout_s=60
        )

    def seen(self, name, *, by):
        """Returns what the node `by` reports about a member, or None if it does not list it."""
        members = self.servers[by].node.status().members
        return next((member for member in members if member.name == name), None)

    async def command(self, *words):
        """Runs a command as the operator, at the first node."""
        own, first = self.secured.issued["operator"], next(iter(self.members.values()))
        files = ("--tls-ca", self.secured.authority.file, "--tls-cert", own.certificate)
        line = (*words, *files, "--tls-key", own.key, "--endpoints", first["grpc_address"])
        with capture_logs():  # the nodes would write into the output
            return await asyncio.to_thread(CliRunner().invoke, app, [*map(str, line)])

    async def add(self, name):
        flags = [f"--{key.replace('_', '-')}={text}" for key, text in self.members[name].items()]
        return await self.command("cluster", "add", name, *flags[1:])


@pytest.mark.parametrize(
    ("change", "setting"),
    [
        ({"cluster_id": "other"}, "cluster_id"),
        ({"grpc_tls": False}, "grpc_tls_cert"),
        ({"raft_tls": False}, "raft_tls_cert"),
        ({"http_tls": False}, "http_tls"),
        ({"authorization": "audit"}, "authorization"),
        ({"has_revocation_list": False, "revoked_count": 0}, "grpc_tls_crl"),
        ({"revoked_count": 1}, "grpc_tls_crl"),
        ({"plain_compat_roles": ("operator",)}, "insecure_compat"),
    ],
)
def test_a_node_is_refused_if_it_is_weaker_than_every_member(change, setting):
    weak = replace(STRONG, **change)
    assert weak.weaker_settings(STRONG) == [setting]
    assert f": {setting} is " in refusal_of("n4", weak, [STRONG, STRONG])
    assert not refusal_of("n4", weak, [STRONG, weak])
    assert bool(refusal_of("n4", STRONG, [weak])) == (setting == "cluster_id")


@pytest.mark.slow
async def test_a_weaker_member_is_refused_whenever_it_starts(secured, monkeypatch):
    async def dial_slowly(*arguments, dial=Outbound.dial, **options):
        await asyncio.sleep(0.7)  # tidy: allow sleeping-tests: a stand-in for distance
        return await dial(*arguments, **options)

    nodes = Nodes(secured, "n1", "n2")
    await nodes.start("n1", ["n1"])
    await nodes.ready("n1")
    # `cluster add` refuses a running node without TLS, and one that only audits its callers.
    no_tls = dict.fromkeys(("grpc_tls_cert", "grpc_tls_key", "grpc_tls_client_ca", "authorization"))
    plain = await nodes.start("n2", ["n1", "n2"], join=True, **no_tls)
    assert "grpc_tls_cert is not set" in " ".join((await nodes.add("n2")).output.split())
    await plain.close(drain_timeout_s=0)
    weak = await nodes.start("n2", ["n1", "n2"], join=True, authorization="audit")
    refused = await nodes.add("n2")
    assert (refused.exit_code, "authorization is audit" in refused.output) == (1, True)
    assert nodes.seen("n2", by="n1") is None

    # The API adds the weak node all the same, but the leader sends it no log.
    address, credentials = nodes.servers["n1"].grpc_address, secured.credentials("operator")
    async with AsyncClient(address, credentials=credentials) as operator:
        await operator.add_member(MemberSpec(**nodes.members["n2"]))  # as if it started later
    await until(lambda: "authorization is audit" in (nodes.seen("n2", by="n1").problem or ""))
    refused = await nodes.add("n2")
    assert (refused.exit_code, "gets no log or vote" in refused.output) == (1, True)
    assert (nodes.seen("n2", by="n1").standing, weak.node.status().revision) == (
        Standing.JOINING,
        0,
    )

    # The operator corrects the node, and is quicker than the leader's next handshake.
    with monkeypatch.context() as patch:
        patch.setattr(Outbound, "dial", dial_slowly)
        await weak.close(drain_timeout_s=0)
        strong = await nodes.start("n2", ["n1", "n2"], join=True)
        added = await nodes.add("n2")
    assert added.exit_code == 0, added.output
    assert (await nodes.command("check", "health", "--strict", "--wait", "60s")).exit_code == 0

    # A member may change its settings, and the check says so.
    await strong.close(drain_timeout_s=0)
    await nodes.start("n2", ["n1", "n2"], join=True, **without_list(secured))
    health = await nodes.command("check", "health", "--wait", "60s", "-o", "json", "--quiet")
    assert health.exit_code == 0
    assert json.loads(health.output)["warnings"] == [
        f"n2: {NO_LIST}",
        "security differs: grpc_tls_crl is set with 0 revoked on n1; not set on n2",
    ]
    assert (await nodes.command("check", "health", "--strict")).exit_code == 1


@pytest.mark.slow
async def test_a_revoked_member_is_cut_off_until_it_has_a_new_certificate(secured):
    names = ("n1", "n2", "n3")
    nodes = Nodes(secured, *names)
    for name in names:
        await nodes.start(name, names)
    await nodes.ready(*names)
    await until(lambda: nodes.servers["n1"].node.status().leader)
    revoked = nodes.servers["n1"].node.status().leader
    others = [name for name in names if name != revoked]
    secured.authority.revoke([secured.authority.serial_of(secured.issued[revoked].certificate)])
    await until(
        lambda: (
            all(
                "is revoked" in (nodes.seen(revoked, by=name).problem or "")
                and nodes.servers[name].node.status().leader in others
                for name in others
            )
            and not nodes.servers[revoked].checks.ready().ok
        ),
        60,
    )
    nodes.renew(revoked)
    await nodes.ready(*names)


@pytest.mark.slow
async def test_a_weaker_shard_is_refused_and_a_hand_over_keeps_the_writers(secured):
    nodes = Nodes(secured, "n1", "s1")
    home = await nodes.start("n1", ["n1"])
    admin = ShardAdmin(
        lambda endpoints: AsyncClient(endpoints, credentials=secured.credentials("operator")),
        home.grpc_address,
        timeout_s=60,
    )
    weak = await nodes.start("s1", ["s1"], authorization="off", **without_list(secured))
    await nodes.ready("n1", "s1")
    with pytest.raises(InvalidArgument, match=r"authorization is off.*grpc_tls_crl is not set"):
        await admin.add("s2", weak.grpc_address)
    assert not (await admin.describe()).map.version
    await weak.close(drain_timeout_s=0)
    shard = await nodes.start("s1", ["s1"])
    await nodes.ready("s1")
    await admin.add("s2", shard.grpc_address)

    secured.server = home
    writer, other = await secured.sdk("client"), await secured.sdk("client-2")
    request_id = request_id_in("s2", IdFactory().request_id())
    await writer.register_branch(
        "posts", regions=["eu", "us"], request_id=request_id, branch_id="b"
    )
    await (await secured.sdk("operator")).close_branch("b", "us", request_id=request_id)
    assert shard.node.branch("b").writer == "client"
    await admin.retire("s2")
    assert home.node.branch("b").ended_by == ("operator",)
    with pytest.raises(PermissionDenied):
        await other.close_branch("b", all_regions=True, request_id=request_id)
    assert (await writer.close_branch("b", all_regions=True, request_id=request_id)).closed


@pytest.mark.parametrize("grpc_tls", [False, True])
def test_a_generated_cluster_id_counts_only_with_tls(grpc_tls):
    home, shard = (Protection(f"dev-{digit * 16}", grpc_tls=grpc_tls) for digit in "12")
    assert bool(refusal_of("s2", shard, [home])) == grpc_tls
    assert refusal_of("s2", Protection("other", grpc_tls=grpc_tls), [home])
