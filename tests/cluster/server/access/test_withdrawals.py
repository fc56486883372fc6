"""Only its writer or an operator withdraws a monitored branch, and the cluster says who did."""

from __future__ import annotations

import asyncio

import pytest
from secured import DAY
from support.waiting import until
from test_close_rights import BOTH, Lag, is_untouched, parked
from test_gateway_roles import sdk, start_gateway

from rendezvous_raft import CloseSpec, PermissionDenied, RendezvousContext, use_context
from rendezvous_raft.cluster.core import snapshot
from rendezvous_raft.context import current_session
from rendezvous_raft.instrument import Rule
from rendezvous_raft.protocol.markers import BESIDE, WITHDRAWN
from rendezvous_raft.tls.authority import CertificateSpec
from rendezvous_raft.tls.identity import ClientRole
from rendezvous_raft.tracking.reads.required_writes import (
    ClusterAccess,
    NodeAnswers,
    RequiredWrites,
)


def register(client, branch_id="b", **options):
    return client.register_branch(
        "posts", regions=BOTH, request_id="r", branch_id=branch_id, **options
    )


@pytest.mark.parametrize("pipeline", [True, False])
async def test_the_name_of_the_writer_decides(secured, pipeline):
    gateway = await start_gateway(await secured.start())
    await register(await sdk(secured, gateway, "client", pipeline=pipeline))
    for other in (await secured.sdk("client-2"), await sdk(secured, gateway, "client-2")):
        await register(other)  # a repetition does not make it the writer
        with pytest.raises(PermissionDenied, match="a branch that client has registered"):
            await other.close_branch("b", all_regions=True)
    assert is_untouched(secured, "b")
    spec = CertificateSpec("client", "client", role=ClientRole.CLIENT)
    secured.authority.issue([spec], valid_for=2 * DAY, replace=True)
    assert (await (await secured.sdk("client")).close_branch("b", all_regions=True)).closed


@pytest.mark.parametrize("caller", ["client", "client-2"])
async def test_a_node_that_lags_judges_a_withdrawal_by_the_log(secured, caller):
    await secured.start()
    writer, closer = await secured.sdk("client"), await secured.sdk(caller)
    lag = Lag(secured.node.replicator)
    registration = asyncio.create_task(register(writer))
    await until(lambda: len(lag.held) == 1)
    close = asyncio.create_task(closer.close_branches([CloseSpec("b", all_regions=True)]))
    await until(lambda: secured.node.statistics().proposals_in_flight == 2)
    lag.end()
    await registration
    assert (await close).results[0].closed == (caller == "client")
    assert is_untouched(secured, "b") == (caller != "client")


async def test_a_withdrawal_that_awaits_the_registration_is_judged_too(secured):
    await secured.start()
    other = await secured.sdk("client-2")
    close = await parked(secured, other.close_branch("b", all_regions=True, await_registration=20))
    await register(await secured.sdk("client"))
    with pytest.raises(PermissionDenied):
        await close
    assert is_untouched(secured, "b")


@pytest.mark.parametrize("caller", ["client", "client-2"])
async def test_instrumented_reads_believe_only_the_notice_of_the_writer(secured, caller):
    await secured.start()
    writer = await secured.sdk("client")
    await register(writer, locator=BESIDE + b"origin")
    await register(await secured.sdk(caller), "notice", monitored=False, locator=WITHDRAWN + b"b")
    with use_context(RendezvousContext("r")):
        cluster = ClusterAccess(writer, is_async=True)
        needs = RequiredWrites(
            current_session(), Rule(service="posts", regions=BOTH), cluster, NodeAnswers()
        )
        await needs.ask(20, is_blocked=False)
        assert list(needs.wanted(in_snapshot=False)) == ([] if caller == "client" else ["b"])


async def test_a_cluster_without_roles_stores_no_names(secured):
    await secured.start(authorization="off")
    await register(await secured.sdk("client"))
    assert (await (await secured.sdk("client-2")).close_branch("b", all_regions=True)).closed
    branch = secured.node.branch("b")
    assert not any((branch.writer, *branch.ended_by))
    assert [line["identity"] for line in await secured.audit_lines()] == ["client-2"]


async def test_whoever_ends_a_branch_is_in_the_state_and_in_the_audit_log(secured):
    await secured.start()
    app, operator = await secured.sdk("client"), await secured.sdk("operator")
    many = [f"many-{number}" for number in range(30)]
    for branch_id in ("seen", "rolled-back", *many):
        await register(app, branch_id)
    for branch_id in ("own", "foreign"):
        await register(app, branch_id, monitored=False)
    await (await secured.sdk("monitor")).close_branch("seen", "eu")
    await app.close_branches([CloseSpec(one, all_regions=True) for one in ("rolled-back", "own")])
    await (await secured.sdk("client-2")).close_branch("foreign", "eu")
    await operator.close_branches([CloseSpec(one, "eu") for one in many])
    ends = {"rolled-back": "client", "foreign": "client-2"} | dict.fromkeys(many, "operator")

    described = (await app.describe_request("r")).branches
    assert {one.writer for one in described} == {"client"}
    stored = {one.branch_id: one.ended_by for one in described if one.ended_by}
    assert stored == {one: (name,) for one, name in (ends | {"own": "client"}).items()}
    loaded = snapshot.load(snapshot.rows(secured.state)).state
    assert snapshot.digest(loaded) == snapshot.digest(secured.state)
    assert (loaded.branches["foreign"].writer, loaded.branches["foreign"].ended_by) == (
        "client",
        ("client-2",),
    )
    lines = [line for line in await secured.audit_lines() if line["event"] == "branch_ended"]
    assert {line["targets"]["branch_id"]: line["identity"] for line in lines} == ends


async def test_a_withdrawal_that_is_cut_short_is_in_the_audit_log(secured):
    await secured.start()
    app = await secured.sdk("client", pipeline=False)
    await register(app)
    Lag(secured.node.replicator)
    close = asyncio.create_task(app.close_branch("b", all_regions=True))
    await until(lambda: secured.node.statistics().proposals_in_flight)
    close.cancel()
    await until(lambda: close.done() and not secured.node.statistics().proposals_in_flight)
    (line,) = await secured.audit_lines()
    assert (line["identity"], line["outcome"]) == ("client", "unknown")
