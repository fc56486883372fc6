"""Which requests a node answers for, as its cluster becomes a shard, is sealed and is adopted.

The id of a request names its shard. A shard that retires is *sealed*, so that it refuses all calls.
It hands its state over in *parts* to the home shard, which *adopts* its requests. A shard that is
*given up* has no adopter (0).

`bench` is a `NodeBench`, whose cluster has the identity `IDENTITY`.
"""

from __future__ import annotations

from functools import partial

import pytest
from node_bench import IDENTITY, LOCAL, Reader, branch, close, failure_of, key, ulid

from rendezvous_raft import errors
from rendezvous_raft.cluster.core import hand_over
from rendezvous_raft.cluster.core.commands import SealShard
from rendezvous_raft.cluster.core.queries import RequestFilter
from rendezvous_raft.cluster.core.shards import Retired, Sharding
from rendezvous_raft.cluster.node.calls import DescriptionQuery, Freshness, ListQuery
from rendezvous_raft.protocol.shard_map import (
    ANY_REQUEST,
    HOME,
    Shard,
    ShardMap,
    ShardState,
    request_id_in,
)
from rendezvous_raft.types import Consistency

ULID = ulid(1_700_000_000_000)
IN_S2 = request_id_in("s2", ULID)
OTHER = 0xC2
"""The identity of another cluster."""
RETIRING = ShardMap(
    1, (Shard(HOME, ShardState.ACTIVE, OTHER), Shard("s2", ShardState.RETIRING, IDENTITY))
)


@pytest.fixture
async def bench(bench):
    bench.remembering()
    return bench


async def parts_of(bench, first_part=0, name="s2"):
    parts = bench.node.shards.hand_over(name, first_part, deadline_s=bench.deadline_s)
    return [part async for part in parts]


async def parked_calls(bench, request_id):
    """A wait, a close and a watch, each for something that is not registered."""
    query = DescriptionQuery(request_id, freshness=LOCAL, await_registration_s=9)
    calls = (
        bench.wait(request_id=request_id, required=("none",)),
        bench.close_all(close("none", "eu"), await_s=9),
        anext(bench.node.watch(query, deadline_s=bench.deadline_s)),
    )
    return [await bench.blocked(failure_of(call)) for call in calls]


async def test_a_cluster_that_becomes_a_shard_ends_the_calls_for_the_home_shard_once(bench):
    shards, reader = bench.node.shards, Reader(bench, key())
    await reader.read()
    assert (shards.name, shards.map, shards.is_sealed) == (HOME, ShardMap(), False)
    calls = await parked_calls(bench, "r1")
    await shards.copy_map(RETIRING, deadline_s=bench.deadline_s)
    assert (shards.name, shards.map, shards.is_sealed) == ("s2", RETIRING, False)
    assert [type(await call) for call in calls] == [errors.WrongShard] * 3
    await reader.read_nothing()
    wait = await bench.blocked(bench.wait(request_id=IN_S2, required=("b",)))
    await bench.register(branch("b", "eu"), request_id=IN_S2)
    await bench.close_all(close("b", "eu"))
    assert (await wait).was_released


async def test_a_seal_ends_every_call_and_refuses_new_ones(bench):
    node, reader = bench.node, Reader(bench, key())
    await node.shards.copy_map(RETIRING, deadline_s=bench.deadline_s)
    await reader.read()
    calls = await parked_calls(bench, IN_S2)
    await parts_of(bench)
    assert [type(await call) for call in calls] == [errors.WrongShard] * 3
    page = ListQuery(RequestFilter(), 9, freshness=LOCAL)
    for call in (
        reader.read(),
        Reader(bench, key()).read(),
        bench.close_all(close("b")),
        node.list_requests(page, deadline_s=bench.deadline_s),
    ):
        error = await failure_of(call)
        assert (type(error), error.revision, error.details) == (errors.WrongShard, 0, {})
    assert bench.book.resyncs == ["sealed"]


async def test_a_hand_over_continues_at_any_part_and_seals_once(bench, monkeypatch):
    monkeypatch.setattr(hand_over, "parts", partial(hand_over.parts, part_bytes=1))
    await bench.node.shards.copy_map(RETIRING, deadline_s=bench.deadline_s)
    bench.opened(branch("b", "eu"), request_id=IN_S2)
    parts = await parts_of(bench)
    assert len(parts) > 2
    assert parts == list(hand_over.parts(bench.engine.machine.state))
    assert await parts_of(bench, 2) == parts[2:]
    assert len(bench.engine.proposed_of(SealShard)) == 1
    with pytest.raises(errors.InvalidArgument, match="not the shard that the call names"):
        await parts_of(bench, name="s3")


@pytest.mark.parametrize("is_restored", [False, True])
async def test_commands_for_shards_wait_until_the_cluster_has_its_own_past(bench, is_restored):
    if is_restored:
        bench.engine.identity = OTHER
    else:
        bench.engine.machine.state.past = None
    with pytest.raises(errors.Unavailable, match="not ready for shards"):
        await bench.node.shards.set_note("new", "", deadline_s=bench.deadline_s)
    await bench.node.keep_house()
    await bench.node.shards.set_note("new", "", deadline_s=bench.deadline_s)
    assert bench.engine.machine.state.sharding.note == "new"


@pytest.mark.parametrize(
    ("adopter", "identity"),
    [(None, 0), (IDENTITY, OTHER), (0xC3, IDENTITY), (0, IDENTITY)],
    ids=["foreign", "adopted", "adopted-before-a-restore", "given-up"],
)
async def test_only_the_adopter_answers_under_the_identity_of_a_shard(bench, adopter, identity):
    retired = {} if adopter is None else {"s2": Retired(OTHER, adopter)}
    bench.engine.machine.state.sharding = Sharding(retired=retired)
    shards = bench.node.shards
    assert (shards.owns(IN_S2), shards.identity_for(IN_S2)) == (bool(identity), identity)
    assert shards.identity_for("r1") == IDENTITY


@pytest.mark.parametrize(
    ("adopter", "identity", "ahead", "error"),
    [
        (0, OTHER, 0, errors.VisibilityUnknown),
        (0, 0, 1, errors.VisibilityUnknown),
        (0, 0, 0, None),
        (0, IDENTITY, 0, None),
        (IDENTITY, OTHER, 0, None),
        (IDENTITY, 0, 1, errors.DeadlineExceeded),
        (IDENTITY, IDENTITY, 0, errors.WrongCluster),
    ],
)
async def test_no_read_waits_for_a_revision_of_a_shard_that_was_given_up(
    bench, adopter, identity, ahead, error
):
    """The caller names the cluster `identity`, and a revision that is `ahead` of the state."""
    bench.opened(request_id=IN_S2)
    state = bench.engine.machine.state
    state.sharding = Sharding(retired={"s2": Retired(OTHER, adopter)})
    freshness = Freshness(Consistency.SESSION, state.revision + ahead, identity)
    read = bench.node.describe(
        DescriptionQuery(IN_S2, freshness=freshness), deadline_s=bench.deadline_s
    )
    assert isinstance(await failure_of(read), error or type(None))


async def test_a_refusal_names_the_shard_of_the_request_and_no_revision(bench):
    for call in bench.wait(request_id=IN_S2), bench.register(branch("b"), request_id=IN_S2):
        error = await failure_of(call)
        assert isinstance(error, errors.WrongShard)
        assert (error.details, error.revision) == ({"shard": "s2"}, 0)


@pytest.mark.parametrize(
    ("request_id", "branch_id", "is_refused"),
    [
        ("r1", "chosen", False),
        ("r2", "chosen", True),
        ("r2", "unknown", False),
        ("r2", f"post-{ULID}", True),
        (ANY_REQUEST, f"post-{ULID}", False),
        (ANY_REQUEST, "chosen", True),
    ],
)
async def test_a_close_names_the_request_of_its_branch_unless_the_id_is_unique(
    bench, request_id, branch_id, is_refused
):
    bench.opened(branch("chosen"), branch(f"post-{ULID}"))
    if is_refused:
        with pytest.raises(errors.BranchNotFound, match="belongs to another request"):
            bench.node.shards.check_close(request_id, branch_id)
    else:
        assert bench.node.shards.check_close(request_id, branch_id) is None


async def test_a_branch_and_a_tombstone_with_one_id_are_two_uses(bench):
    bench.opened(branch("live"), branch("both"))
    bench.engine.machine.state.expired_branches.add(["both", "gone"], 0)
    shards, ids = bench.node.shards, ["live", "both", "gone", "new"]
    assert await shards.count_uses(ids, deadline_s=bench.deadline_s) == [1, 2, 1, 0]
    assert list(filter(shards.is_duplicated, ids)) == ["both"]
