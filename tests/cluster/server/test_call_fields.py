"""Every field of a branch, a close and a wait travels from the SDK to a real node, and back.

A new field fails here until the SDK, the protos and the conversions carry it. See "Add a field" in
core/DESIGN.md. The synchronous client is generated from the one that these tests use.
"""

from __future__ import annotations

import asyncio
import inspect
from contextlib import AsyncExitStack, aclosing
from dataclasses import asdict, replace

import pytest
from front_end import loopback_config
from support.cluster import activate_commands, start_server
from support.field_variants import (
    BLOCKERS,
    BRANCH,
    BRANCH_FIELDS,
    CLOSE,
    SCOPE,
    TEXT,
    names_of,
    other_than,
    read_as,
    variant,
)
from support.waiting import until

from rendezvous_raft import AsyncClient, BranchSpec, CloseSpec, Consistency
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft._proto.rendezvous.v1 import types_pb2
from rendezvous_raft.client.descriptions import ScopeDescription, SubscriptionEvent
from rendezvous_raft.cluster.core.commands import Close, NewBranch, Scope
from rendezvous_raft.cluster.node.calls import WaitQuery
from rendezvous_raft.cluster.server.api import convert, series
from rendezvous_raft.protocol.limits import NodeLimits

SENT_FIELDS = [name for name in BRANCH_FIELDS if name != "kind"]
"""The node derives the kind from the regions."""


@pytest.fixture
async def server():
    async with AsyncExitStack() as stack:
        server = await start_server(stack, loopback_config(), drain_timeout_s=0)
        await activate_commands(server.node)
        yield server


@pytest.fixture
async def client(server):
    async with AsyncClient(server.grpc_address) as client:
        specs = [read_as(BranchSpec, new) for new in (BRANCH, *BLOCKERS)]
        await client.register_branches(specs, request_id="r1")
        yield client


@pytest.fixture
def spy(monkeypatch):
    """Returns a function that records the first argument of each call to another function."""

    def spy(owner, name):
        original, seen = getattr(owner, name), []

        def recording(first, *arguments, **options):
            seen.append(first)
            return original(first, *arguments, **options)

        monkeypatch.setattr(owner, name, recording)
        return seen

    return spy


def test_the_sdk_the_protos_and_the_core_have_the_same_fields():
    assert {*names_of(BranchSpec)} == {*names_of(pb.BranchSpec)} == {"branch_id", *SENT_FIELDS}
    # The request of a close only selects the shard, and `by_hand` becomes the command's caller.
    of_close = {"request_id", "by_hand", *names_of(Close)}
    assert {*names_of(CloseSpec)} == {*names_of(pb.CloseSpec)} == of_close
    assert {*names_of(ScopeDescription)} == {*names_of(types_pb2.Scope)} == {*names_of(Scope)}


@pytest.mark.parametrize("method", ["register_branch", "register_branches"])
@pytest.mark.parametrize("copies", [1, 5], ids=["single items", "series"])
async def test_a_registration_keeps_each_field(client, method, copies, spy):
    def request_of(branch):
        """A series needs different requests, but a child belongs to the request of its parent."""
        return "r1" if branch.parent_branch_id else f"of-{branch.branch_id}"

    def register(spec):
        options = {"request_id": request_of(spec), "timeout": 3_600}  # similar deadlines, too
        if method == "register_branch":
            return client.register_branch(**asdict(spec), **options)
        return client.register_branches([spec], **options)

    sent = [
        replace(variant(BRANCH, name), branch_id=f"{name}-{number}")
        for name in SENT_FIELDS
        for number in range(copies)
    ]
    in_series = spy(series.Series, "__init__")
    await asyncio.gather(*(register(read_as(BranchSpec, new)) for new in sent))
    assert bool(in_series) == (copies > 1)
    for new in sent:
        branches = (await client.describe_request(request_of(new))).branches
        (found,) = (read_as(NewBranch, one) for one in branches if one.branch_id == new.branch_id)
        assert replace(found, regions=tuple(r.region for r in found.regions if r.region)) == new


@pytest.mark.parametrize("name", sorted({*SENT_FIELDS} & {*names_of(SubscriptionEvent)}))
async def test_a_subscriber_gets_the_field_in_its_list_and_later(client, name):
    listed = replace(variant(BRANCH, name), service="watched")
    await client.register_branches([read_as(BranchSpec, listed)], request_id="r1")
    async with aclosing(client.subscribe("watched", region="eu")) as events:
        first, _synced = await anext(events), await anext(events)
        later = replace(listed, branch_id="later")
        await client.register_branches([read_as(BranchSpec, later)], request_id="r1")
        assert getattr(first, name) == getattr(await anext(events), name) == getattr(listed, name)


async def test_a_close_keeps_each_field(server, client, spy):
    received = spy(server.node.replicator.machine, "apply")
    for name in names_of(Close):
        close = replace(variant(CLOSE, name), branch_id=name)
        regions = [close.region] if close.region else []
        await client.register_branch("post", branch_id=name, regions=regions, request_id="r1")
        received.clear()
        single = asdict(close)
        del single["in_order"]  # only monitors set it, and they close in batches
        await client.close_branch(**single)
        await client.close_branches([CloseSpec(**asdict(close))] * 2)  # the second has a fast path
        assert [one for command in received for one in getattr(command, "closes", ())] == [
            Close(**single),
            close,
            close,
        ]


async def test_a_wait_keeps_each_field_of_its_scope(client):
    scopes = [SCOPE, *(variant(SCOPE, name) for name in names_of(Scope))]

    async def all_waiters():
        waiters = (await client.describe_request("r1")).waiters
        return len(waiters) == len(scopes) and waiters

    async with asyncio.TaskGroup() as waits:
        for scope in scopes:
            waits.create_task(client.wait_request("r1", **asdict(scope)))
        found = {read_as(Scope, waiter.scope) for waiter in await until(all_waiters)}
        await client.close_branches([CloseSpec(new.branch_id) for new in (BRANCH, *BLOCKERS)])
    assert found == set(scopes)


async def test_a_check_keeps_each_field_of_its_scope(client, spy):
    received = spy(convert, "scope")
    for name in {*names_of(Scope)} - {"waiter_service"}:  # a check has no waiter
        value = other_than(getattr(SCOPE, name))
        await client.check_request("r1", **{"services": SCOPE.services, name: value})
        assert getattr(convert.scope(received.pop()), name) == value


OF_LEVELS = {"context", "freshness"}
"""The API turns these fields into plain waits and a checkpoint. See `test_fresh_waits.py`."""


async def test_each_argument_of_a_wait_reaches_the_node(client, spy):
    stay_in_sdk = {"on_timeout", "on_missing", "service", "fresh"}  # see `OF_LEVELS`
    values = {
        "timeout": 0,
        "required_branches": [TEXT],
        "await_registration": 0.01,
        "min_revision": 1,
        "consistency": Consistency.LOCAL,
    }
    for name, parameter in inspect.signature(client.wait_request).parameters.items():
        if name not in {"request_id", *stay_in_sdk, *names_of(Scope)}:
            values.setdefault(name, other_than(parameter.default))
    received, used = spy(convert, "wait_query"), {}
    for name, value in {"tag": "", **values}.items():  # the first call is the plain one
        await client.wait_request("r1", service="idle", **{name: value})
        used[name] = {field.name for field, _ in received.pop().ListFields()}
    assert [name for name in values if used[name] <= used["tag"]] == []
    from_context = {"cluster_identity"}
    assert from_context.union(*used.values()) == {*names_of(pb.WaitRequestRequest)} - OF_LEVELS


def test_each_field_of_a_wait_is_converted():
    def query(**changes):
        message = pb.WaitRequestRequest(**{"request_id": "r1", **changes})
        return asdict(convert.wait_query(message, NodeLimits()))

    values = {
        "scope": {"region": TEXT},
        "timeout": {"seconds": 1},
        "await_registration": {"seconds": 1},
        "required_branches": [TEXT],
        "consistency": types_pb2.CONSISTENCY_LOCAL,
    }
    reached = {"await_place", "is_literal"}  # only the original's API sets them
    for name in sorted({*names_of(pb.WaitRequestRequest)} - OF_LEVELS):
        value = values.get(name) or other_than(getattr(pb.WaitRequestRequest(), name))
        changed = {key for key, found in query(**{name: value}).items() if found != query()[key]}
        assert changed, name
        reached |= changed
    assert reached == {*names_of(WaitQuery)}
