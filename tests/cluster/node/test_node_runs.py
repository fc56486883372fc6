"""Calls that arrive together get the answers that they would get one by one."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from contextlib import aclosing
from functools import partial

import pytest
from execute_stream import Stream
from node_bench import LOCAL, branch, key, scope, ulid

from chaos.benches.virtual_time import advance, settle, turns
from rendezvous_raft import errors
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft._proto.rendezvous.v1 import types_pb2
from rendezvous_raft.cluster.core import batches
from rendezvous_raft.cluster.core.commands import Barrier, CloseBranches, CloseRun, CoverRegions
from rendezvous_raft.cluster.core.past import ANY_TAG
from rendezvous_raft.cluster.core.runs import Run
from rendezvous_raft.cluster.core.shards import Sharding
from rendezvous_raft.cluster.node import conditions
from rendezvous_raft.cluster.node.calls import (
    BranchClosing,
    DescriptionQuery,
    RunOfBranches,
    SubscriptionKey,
    WaitAnswer,
    WaitQuery,
)
from rendezvous_raft.protocol.shard_map import request_id_in
from rendezvous_raft.protocol.slices import STEPS_MAX
from rendezvous_raft.types import WaitOutcome

REQUESTS = [f"r{number:02}" for number in range(12)]
IMMEDIATE, BLOCKED = types_pb2.WAIT_OUTCOME_IMMEDIATE, types_pb2.WAIT_OUTCOME_BLOCKED


def series(request_ids, *services, first=1000, tag="", mark=""):
    services = services or ("post",)
    specs = [{"service": one, "regions": ["eu", "us"], "tag": tag} for one in services]
    ids = [f"{one}{mark}{at}-{r}" for r in request_ids for at, one in enumerate(services)]
    numbers = range(first, first + len(request_ids))
    return pb.ExecuteItem(
        register_branches={"branches": specs},
        series={"sequences": numbers, "request_ids": request_ids, "branch_ids": ids},
    )


def wait(sequence, request_id, *, region="us", services=("post",), seconds=5, **fields):
    scope = {"services": services, "region": region}
    fields = {"min_revision": 1, "timeout": {"seconds": seconds}, **fields}
    return pb.ExecuteItem(
        sequence=sequence, wait_request={"request_id": request_id, "scope": scope, **fields}
    )


def close(request_ids, region="us", *, service="post", **fields):
    closes = [{"branch_id": f"{service}0-{one}", "region": region} for one in request_ids]
    return pb.ExecuteItem(sequence=2000, close_branches={"closes": closes, **fields})


def outcomes(stream):
    waits = {number: one for number, one in stream.results.items() if number < 1000}
    return {number: one.failure.code or one.wait_request.outcome for number, one in waits.items()}


async def opened(**settings):
    stream = Stream(**settings)
    await stream.commit()
    await stream.send(series(REQUESTS))
    await advance(0.1)
    return stream


@pytest.fixture
async def stream():
    stream = await opened()
    yield stream
    await stream.end()
    assert stream.node.statistics().waits_in_progress == 0
    assert stream.node.limit_usage()["waiters_max"] == 0


async def test_a_crowd_of_waits_costs_few_evaluations(stream, monkeypatch):
    evaluated, evaluate = [], conditions.Condition.evaluate
    monkeypatch.setattr(
        conditions.Condition, "evaluate", lambda *given: evaluated.append(1) or evaluate(*given)
    )
    required = [{"required_branches": [f"post0-{one}"]} for one in REQUESTS]
    await stream.send(*(wait(n, one, **required[n]) for n, one in enumerate(REQUESTS)))
    assert stream.node.statistics().waits_in_progress == 12
    await stream.send(close(REQUESTS, "eu"))
    await advance(0.1)
    assert outcomes(stream) == {}
    await stream.send(close(REQUESTS))
    assert outcomes(stream) == dict.fromkeys(range(12), BLOCKED)
    assert len(evaluated) == 2
    assert stream.book.waits == [("blocked", "us", True)] * 12


async def test_a_stuck_branch_blocks_only_its_wait_and_keeps_no_other_request(stream):
    await stream.send(*map(wait, range(12), REQUESTS))
    others = [one for one in REQUESTS if one != "r05"]
    await stream.send(close(others), close(others, "eu"))
    await advance(0.1)
    assert sorted(outcomes(stream)) == [n for n in range(12) if n != 5]
    held = stream.engine.machine.state.requests.stored
    assert held("r05").request_ids == ("r05",)
    assert held("r04").request_ids == tuple(others)
    await advance(5)
    timed_out = stream.results[5].wait_request
    assert [one.branch_id for one in timed_out.open_branches] == ["post0-r05"]
    assert timed_out.blocked_for.ToMilliseconds() == pytest.approx(5000, abs=10)


async def test_operators_and_the_expiry_see_waits_in_a_group(stream):
    await stream.send(*map(wait, range(12), REQUESTS))
    described = await stream.node.describe(DescriptionQuery("r07"), deadline_s=1e9)
    assert [one.held_by for one in described.waiters] == [("post0-r07",)]
    overview = stream.node.overview.waits()
    assert (overview.total, overview.oldest[0].request_id, overview.oldest[0].count) == (
        12,
        "r00",
        1,
    )
    assert stream.node._waits.request_ids(100) == tuple(REQUESTS)


async def test_a_cancelled_wait_leaves_the_others_of_its_group(stream):
    await stream.send(*map(wait, range(12), REQUESTS))
    await stream.send(cancelled=[0, 7])
    await stream.send(close(REQUESTS))
    assert sorted(outcomes(stream)) == [n for n in range(12) if n not in (0, 7)]
    assert stream.handled()["WaitRequest", "CANCELLED"] == 2


async def test_a_drain_ends_every_wait_of_a_group(stream):
    await stream.send(*map(wait, range(12), REQUESTS))
    stream.node.begin_drain()
    await settle()
    assert outcomes(stream) == dict.fromkeys(range(12), "draining")


async def test_a_group_ends_when_its_requests_belong_to_another_shard(stream):
    await stream.send(*map(wait, range(12), REQUESTS))
    sharding = stream.engine.machine.state.sharding = Sharding("s2")
    await stream.engine.propose(Barrier(b"sharded"), deadline_s=1e9)
    await settle()
    assert outcomes(stream) == dict.fromkeys(range(12), "wrong_shard")
    own = [request_id_in("s2", ulid(1_700_000_000_000 + number)) for number in range(12)]
    await stream.send(series(own))
    await advance(0.1)
    await stream.send(*map(wait, range(20, 32), own))
    assert stream.node.statistics().waits_in_progress == 12
    sharding.sealed_at = 1
    await stream.engine.propose(Barrier(b"sealed"), deadline_s=1e9)
    await settle()
    assert [*outcomes(stream).values()] == ["wrong_shard"] * 24


class Caller(dict):
    """The `GroupCaller` of a node without an API. It has the end of each wait."""

    def __init__(self, bench):
        self.bench = bench

    def answered(self, request_ids, query, answer):
        self.update(dict.fromkeys(request_ids, answer))

    def left(self, request_id, earlier):
        begun = self.bench.node.begin_wait(earlier.query, earlier.deadline_s, earlier)
        if isinstance(begun, WaitAnswer):
            self[request_id] = begun
        else:
            begun.on_end = partial(self.__setitem__, request_id)


def blocked_group(bench):
    ids, shapes, ends = tuple(REQUESTS), (branch("", "us"),), Caller(bench)
    bench.elsewhere(batches.of_run(b"run", ids, ids, shapes, at_ms=0, caller=""))
    query = WaitQuery("r00", scope(region="us"), 5, freshness=LOCAL, cut_off_patience_s=0)
    assert bench.node.begin_waits(query, dict.fromkeys(ids, (0, ())), bench.deadline_s, ends)
    return ends


async def test_a_snapshot_releases_the_waits_of_a_group_whose_branches_it_has_closed(bench):
    ends, bench.engine.lagging = blocked_group(bench), True
    bench.elsewhere(CloseBranches(b"close", CloseRun(tuple(REQUESTS[:5]), "us"), 0))
    bench.engine.catch_up_by_snapshot()
    await advance(1)
    assert {one: end.was_released for one, end in ends.items()} == dict.fromkeys(REQUESTS[:5], True)
    await advance(5)
    assert [ends[one].outcome for one in REQUESTS[5:]] == [WaitOutcome.TIMED_OUT] * 7
    bench.nothing_is_left()


async def test_a_node_that_is_cut_off_sends_the_waits_of_a_group_back(bench):
    ends, bench.engine.cut_off = blocked_group(bench), "no leader"
    await bench.node.keep_house()
    await advance(1)
    assert [*map(type, ends.values())] == [errors.NoLeader] * 12
    bench.nothing_is_left()


async def test_a_group_beyond_the_limit_fills_the_room_that_is_left():
    stream = await opened(waiters_max=9)
    await stream.send(*map(wait, range(12), REQUESTS))
    assert outcomes(stream) == dict.fromkeys(range(9, 12), "overloaded")
    await stream.end()


async def test_a_group_of_lone_requests_takes_turns_with_other_work(stream):
    lone, ended = [f"lone{number}" for number in range(5 * STEPS_MAX)], []
    shapes = [{"service": "post", "regions": ["us"], "tag": tag} for tag in "ab"]
    specs = [{"branch_id": f"post0-{one}", **shapes[n % 2]} for n, one in enumerate(lone)]
    await stream.send(
        *(
            pb.ExecuteItem(sequence=2000, register_branch={"request_id": one, "branch": spec})
            for one, spec in zip(lone, specs, strict=True)
        )
    )
    await advance(0.1)
    stream.book.wait_done = lambda *_, **__: ended.append(turns())
    for region in "eu", "us":  # the first waits are over at once, and the others after the close
        await stream.send(*(wait(n, one, region=region) for n, one in enumerate(lone)))
    await stream.send(close(lone))
    await advance(0.1)
    assert outcomes(stream) == dict.fromkeys(range(len(lone)), BLOCKED)
    assert len(ended) == 2 * len(lone)
    assert max(Counter(ended).values()) <= 2 * STEPS_MAX


async def test_closes_of_several_runs_in_turn_keep_the_runs_and_their_outcomes(stream):
    later = [f"s{number:02}" for number in range(12)]
    await stream.send(series(later, tag="t"))
    await advance(0.1)
    mixed = [f"post0-{one}" for pair in zip(REQUESTS, later, strict=True) for one in pair]
    mixed.insert(3, "unknown")
    closing = BranchClosing(CloseRun(tuple(mixed), "us"))
    result, _ = await stream.node.close_branches(closing, deadline_s=1e9)
    assert [one.value for one in result.outcomes] == [
        "branch_unknown" if one == "unknown" else "closed" for one in mixed
    ]
    held = stream.engine.machine.state.requests.stored
    assert {(type(held(one)), len(held(one).request_ids)) for one in REQUESTS + later} == {
        (Run, 12)
    }


@pytest.mark.parametrize("services", [("post",), ("post", "media"), ("post", "post")])
async def test_subscribers_get_the_same_events_with_and_without_runs(stream, services, monkeypatch):
    # semantics: U1.6
    monkeypatch.setattr("rendezvous_raft.cluster.node.subscriptions.PART_LEN_MAX", 5)
    later, events = [f"s{number:02}" for number in range(12)], {}

    async def follow(name, selection):
        events[name] = []
        async with aclosing(stream.node.subscribe(selection)) as parts:
            async for batch in parts:
                events[name] += batch

    keys = {"plain": key("post", "us"), "runs": SubscriptionKey("post", "us", takes_runs=True)}
    tasks = [asyncio.create_task(follow(*item)) for item in keys.items()]
    await advance(0.1)
    await stream.send(series(later, *services))
    await advance(0.1)
    await stream.send(close(later))
    await advance(0.1)
    for task in tasks:
        task.cancel()
    singly = []
    for event in events["runs"]:
        is_run = isinstance(event, RunOfBranches)
        singly += map(event.event_at, range(len(event.branch_ids))) if is_run else [event]
    assert len(events["runs"]) < len(singly)
    assert singly == events["plain"]
    branches, count = stream.engine.machine.state.branches, 12 * services.count("post")
    opened_events = [(one.revision, one.branch_id, one.request_id) for one in singly[13:][:count]]
    registered = [one for one in branches.values() if one.request_id in later]
    assert opened_events == sorted(
        (one.revision, one.branch_id, one.request_id) for one in registered if one.service == "post"
    )


def draw_waits(rng, first):
    shared = rng.choice(
        (
            {},
            {},
            {"region": ""},
            {"region": "ap"},
            {"services": ()},
            {"services": ("media",)},
            {"services": ("posts",)},
            {"seconds": 1},
            {"cluster_identity": 5},
        )
    )
    for number in range(first, first + rng.randint(4, 10)):
        request_id = rng.choice((*REQUESTS, "late1", "late2"))
        own = rng.choice(
            (
                *[{}] * 6,
                {"required_branches": [f"post0-{request_id}"]},
                {"required_branches": [f"media0-{request_id}"]},
                {"required_branches": ["post0-r00"]},
                {"min_revision": rng.randint(10, 40)},
            )
        )
        yield wait(number, request_id, **shared, **own)


def draw_change(rng):
    some = rng.choice((REQUESTS, REQUESTS[:7], rng.sample(REQUESTS, rng.randint(1, 11))))
    return rng.choice(
        (
            close(some),
            close(some),
            close(some, "eu"),
            close(some, service="media"),
            close(some, release_only=True),
            series(some, "media"),
            series(["late1", "late2"]),
        )
    )


def answers(stream):
    found = {}
    for number, result in stream.results.items():
        result.wait_request.ClearField("cluster_identity")
        result.wait_request.blocked_for.nanos //= 10**7
        found[number] = result.failure.code or result.wait_request
    return {number: one for number, one in found.items() if number < 1000}


@pytest.mark.parametrize("seed", range(20))
async def test_waits_in_one_message_end_like_waits_in_many(seed, monkeypatch):
    # The number of commands for look-ups depends on the order of the waits, and moves the revision.
    monkeypatch.setattr("rendezvous_raft.cluster.node.look_ups.PATIENCE_S", 60)
    rng, (together, apart) = random.Random(seed), await asyncio.gather(opened(), opened())
    for step in range(8):
        waits, change = list(draw_waits(rng, 20 * step)), draw_change(rng)
        await together.send(*waits)
        for one in waits:
            await apart.send(one)
        for stream in together, apart:
            if step == 3 and seed % 3 == 0:
                cover = CoverRegions(b"cover", (("post", "ap", ANY_TAG),), 0)
                await stream.engine.propose(cover, deadline_s=1e9)
        for stream in together, apart:
            await stream.send(change)
        await advance(0.3)
        assert outcomes(together) == outcomes(apart)
    await advance(6)
    assert answers(together) == answers(apart)
    assert sorted(together.book.waits) == sorted(apart.book.waits)
    assert together.handled() == apart.handled()
    for stream in together, apart:
        await stream.end()
        await stream.node.close()
