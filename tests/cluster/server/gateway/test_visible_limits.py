"""Every limit at which a node or a gateway refuses clients shows before it does.

Two panels and one alert cover all values of `rendezvous_limit_usage_ratio` (`test_alerts.py`). So a
new limit must be reported there and get a row in the runbook, or be listed here with a reason.
"""

from __future__ import annotations

import asyncio
import re
from dataclasses import fields
from pathlib import Path

import aiohttp
import pytest
from routing_world import failure_of, id_in, metric, page, registration, waits_at
from support.waiting import until

from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.cluster.server.access.quotas import Quota, Quotas
from rendezvous_raft.cluster.server.gateway import process
from rendezvous_raft.cluster.server.process import disk_space
from rendezvous_raft.protocol.limits import NodeLimits, StateLimits

ROOT = Path(__file__).parents[4]
OF_GATEWAYS = {
    "waiters_max",
    "execute_items_in_flight_max",
    "http_calls_max",
    "http_connections_max",
    "http_handshakes_max",
}
OF_NODES = OF_GATEWAYS | {
    "proposals_in_flight_max",
    "proposal_bytes_in_flight_max",
    "requests_open_max",
    "leases_max",
    "group_members_max",
    "members_per_group_max",
    "subscribers_per_key_max",
    "subscription_queue_len_max",
    "request_watches_max",
}
OPTIONAL = {*Quota, "grpc_handshakes_max", "disk", "http_requests_max", "idempotency_keys_max"}
"""These need a setting, TLS, a data directory or `rendezvous replicate`."""
OWN_ALERTS = {
    "grpc_connections_max": "RendezvousConnectionsNearLimit",
    "state_bytes_max": "RendezvousStateNearLimit",
    "history_bytes_max": "RendezvousHistoryNearLimit",
}
NEVER_FILL_UP = {
    "it refuses one oversized request, whatever the load": (
        "branches_per_request_max regions_per_branch_max"
    ),
    "it shortens a timeout": "wait_timeout_ms_max call_timeout_ms_max group_join_ms_max",
    "it refuses nobody when it is full": "announced_max look_ups_max",
    "it divides or paces the node's own work": (
        "expire_branches_max expire_requests_max forget_pages_max forget_answers_max"
        " narrowed_branches_max"
        " leases_ended_max apply_slice_ms_max pulse_elapsed_ms_max entry_commands_max"
        " entry_bytes_max entries_unpaced_max entries_in_flight_max entry_pace_ms_max"
        " entry_delay_ms_max entry_delay_factor_max"
    ),
}
REFUSALS = {
    "node/admission.py": ["state_bytes_max", "waiters_max", "waiters_max"],
    "node/registrations.py": ["one oversized request"],
    "node/rejections.py": ["the limits of StateLimits"],
    "node/request_stream.py": ["request_watches_max"],
    "node/subscriptions.py": ["subscribers_per_key_max"],
    "protocol/pushback.py": ["shedding, which has its own alert"],
    "replication/group_commit.py": ["one oversized request", "proposal_bytes_in_flight_max"],
    "replication/raft/status.py": ["a deadline that passes in the queue"],
    "server/access/quotas.py": ["the quotas"],
    "server/api/checkpoint_sources.py": ["offers of monitors, whose lack wait_levels_total shows"],
    "server/api/convert.py": ["one oversized request"],
    "server/api/execute_items.py": ["execute_items_in_flight_max"],
    "server/api/forwarding.py": ["waiters_max"],
    "server/api/http_port.py": ["http_calls_max"],
    "server/api/json_api.py": ["one oversized request"],
    "server/api/rpcs.py": ["one oversized response"],
    "server/console/pacing.py": ["viewers of the console, who are not clients"],
}
"""For each place that creates `Overloaded` or `LimitExceeded`, what it enforces."""


async def usage(server, limit):
    return await metric(server, "limit_usage_ratio", f'"{limit}"')


async def reaches(server, limit, share):
    async with asyncio.timeout(10):
        while await usage(server, limit) != share:
            pass


def test_every_limit_is_visible_or_has_a_reason():
    names = {one.name for one in (*fields(NodeLimits), *fields(StateLimits)) if "_max" in one.name}
    harmless = set(" ".join(NEVER_FILL_UP.values()).split())
    assert names - OF_NODES - OWN_ALERTS.keys() == harmless


def test_every_refusal_in_the_code_is_listed():
    package, found = ROOT / "rendezvous_raft", {}
    for part in ("cluster", "protocol"):
        for file in (package / part).rglob("*.py"):
            if count := len(re.findall(r"\b(?:Overloaded|LimitExceeded)\(", file.read_text())):
                found[str(file.relative_to(package)).removeprefix("cluster/")] = count
    assert found == {file: len(limits) for file, limits in REFUSALS.items()}


def test_the_runbook_explains_every_limit():
    text = (ROOT / "docs/alerts.md").read_text(encoding="utf-8")
    section = text.split("### RendezvousLimitNearlyReached")[1].split("###")[0]
    first_cells = " ".join(re.findall(r"^\| (`[^|]+)", section, re.MULTILINE)[1:])
    assert set(re.findall(r"\w+", first_cells)) == OF_NODES | OPTIONAL
    assert all(f"### {alert}\n" in text for alert in OWN_ALERTS.values())


async def test_nodes_and_gateways_report_their_limits_from_the_start(world):
    node = await world.node(**dict.fromkeys(map(str, Quota), 100))
    for server, names in ((node, {*OF_NODES, *Quota}), (await world.gateway(node), OF_GATEWAYS)):
        _, text = await page(server, "/metrics")
        shares = dict(re.findall(r'limit_usage_ratio\{limit="(\w+)"\} (\S+)', text))
        assert shares.keys() == names
        assert all(0 <= float(share) < 0.1 for share in shares.values())
        assert await metric(server, "grpc_connections_max") > 0


def wait(stub):
    return stub.WaitRequest(pb.WaitRequestRequest(request_id="r"))


def subscribe(stub):
    return asyncio.ensure_future(
        drain(stub.Subscribe(pb.SubscribeRequest(service="s", region="eu")))
    )


def watch(stub):
    request = pb.WatchRequestRequest(request_id="r")
    return asyncio.ensure_future(drain(stub.WatchRequest(request)))


async def drain(stream):
    try:
        async for _ in stream:
            pass
    finally:
        stream.cancel()


@pytest.mark.parametrize(
    ("limit", "call"),
    [
        ("waiters_max", wait),
        ("quota_waits_max", wait),
        ("subscribers_per_key_max", subscribe),
        ("quota_subscriptions_max", subscribe),
        ("request_watches_max", watch),
    ],
)
async def test_a_share_grows_to_one_before_the_first_refusal(world, limit, call):
    node = await world.node(**{limit: 2} if "quota" in limit else {"limits": {limit: 2}})
    stub, held = world.stub(node), []
    await stub.RegisterBranch(registration("r"))
    for share in (0.5, 1):
        held.append(call(stub))
        await reaches(node, limit, share)
    assert limit in (await failure_of(call(stub)))[1]
    for one in held:
        one.cancel()
    await reaches(node, limit, 0)


async def test_the_memory_for_waits_shows_at_a_gateway(world, monkeypatch):
    monkeypatch.setattr(process, "GATEWAY_WAITS_SHARE", 1)
    monkeypatch.setattr(process, "LEFT_MIN", 0)
    monkeypatch.setattr(process, "free_bytes", lambda: 80_000)
    node = await world.node()
    stub = world.stub(gateway := await world.gateway(node))
    await stub.RegisterBranch(registration("r"))
    held = [wait(stub), wait(stub)]
    await until(lambda: waits_at(node) == len(held))
    assert 0.8 < await usage(gateway, "waiters_max") <= 1
    assert "fill the memory" in (await failure_of(wait(stub)))[1]


async def test_waits_for_another_shard_show_at_the_node_that_forwards_them(world):
    home, other = await world.shards("s2")
    stub = world.stub(home)
    await stub.RegisterBranch(registration(request_id := id_in("s2")))
    assert await usage(home, "waiters_max") == 0
    held = stub.WaitRequest(pb.WaitRequestRequest(request_id=request_id))
    await until(lambda: waits_at(other) == 1)
    assert await usage(home, "waiters_max") > 0
    held.cancel()


async def test_blocked_writes_of_one_stream_show(world):
    node = await world.node(limits={"execute_items_in_flight_max": 2})
    close = {"close": {"branch_id": "b"}, "await_registration": {"seconds": 20}}
    stream = world.stub(node).Execute()
    await stream.write(pb.ExecuteRequest(items=[{"sequence": 1, "close_branch": close}]))
    await reaches(node, "execute_items_in_flight_max", 0.5)
    stream.cancel()
    await reaches(node, "execute_items_in_flight_max", 0)


async def test_calls_of_the_json_api_show(world):
    node = await world.node()
    await world.stub(node).RegisterBranch(registration("r"))
    url = f"http://{node.http_address}/v1/WaitRequest"
    async with aiohttp.ClientSession() as http:
        call = asyncio.ensure_future(http.post(url, json={"request_id": "r"}))
        await until(lambda: waits_at(node) == 1 or call.done())
        assert await usage(node, "http_calls_max") > 0
        call.cancel()


def test_a_steady_rate_shows_as_a_share_of_its_quota():
    now_s = 0.0
    quotas = Quotas({Quota.RATE: 100}, lambda: now_s)
    for step in range(1, 181):
        now_s = step / 90
        quotas.spend("busy", 1)
    quotas.spend("other", 5)
    quotas.forget_idle()
    assert quotas.limit_usage() == {"quota_calls_per_s": 0.9}
    quotas.forget_idle()
    assert quotas.limit_usage() == {"quota_calls_per_s": 0}


@pytest.mark.parametrize(
    ("used_gib", "free_gib", "share"), [(9, 1, 0.9), (900, 4, 0.8), (900, 48, 0.25), (900, 0, 1)]
)
def test_a_large_disk_is_full_only_if_little_is_free(monkeypatch, used_gib, free_gib, share):
    answer = (0, used_gib << 30, free_gib << 30)
    monkeypatch.setattr(disk_space.shutil, "disk_usage", lambda _directory: answer)
    assert disk_space.disk_usage(ROOT) == {"disk": share}
