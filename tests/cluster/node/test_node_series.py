"""A series has the same results and effects as its calls have as single items."""

from __future__ import annotations

import random

import pytest
from execute_stream import Stream

from chaos.benches.virtual_time import advance
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.errors import InvalidArgument

POST = {"service": "post", "regions": ["us", "eu"]}
LIKE = {"service": "like", "tag": "t", "locator": b"there", "monitored": False}
FROM_A_WRONG_CLOCK = "post-00000001000000000000000000"


def operation(branches, request_id=""):
    if len(branches) == 1:
        return {"register_branch": {"request_id": request_id, "branch": branches[0]}}
    return {"register_branches": {"request_id": request_id, "branches": branches}}


def as_series(branches, calls, **fields):
    """Each call is a list of its request id and its branch ids."""
    series = pb.ExecuteSeries(
        sequences=range(len(calls)),
        request_ids=[call[0] for call in calls],
        branch_ids=[one for call in calls for one in call[1:]],
    )
    return [pb.ExecuteItem(series=series, **operation(branches), **fields)]


def as_items(branches, calls, **fields):
    for sequence, (request_id, *ids) in enumerate(calls):
        own = [{**branch, "branch_id": one} for branch, one in zip(branches, ids, strict=True)]
        yield pb.ExecuteItem(sequence=sequence, **operation(own, request_id), **fields)


def numbered(count, width=1):
    return [[f"r{n}", *(f"b{n * width + at}" for at in range(width))] for n in range(count)]


def answers(stream, calls):
    """Returns the response or the failure of each call, as the proto tells clients to."""
    found = {}
    for result in stream.results.values():
        shared = getattr(result, result.WhichOneof("outcome"))
        if result.HasField("failure"):
            shared.details.pop("cluster_identity", None)
        else:
            shared.ClearField("cluster_identity")
            if shared.HasField("node_time"):
                shared.node_time.FromSeconds(1)
        found[result.sequence] = shared
        for place, sequence in enumerate(result.series[1:], 1):
            own = found[sequence] = type(shared).FromString(shared.SerializeToString())
            own.request_id, own.revision = calls[sequence][0], shared.revision + place
            if result.HasField("register_branch"):
                own.branch_id = calls[sequence][1]
            else:
                own.branch_ids[:] = calls[sequence][1:]
    return found


async def play(form, seed):
    """Sends random calls in one form, with at most one mishap. Returns all that callers can see."""
    rng = random.Random(seed)
    branches = rng.choice([[POST], [POST, LIKE]])
    calls = numbered(rng.randint(2, 9), len(branches))
    victim, other = rng.sample(range(len(calls)), 2)
    mishap = MISHAPS[seed % len(MISHAPS)]
    stream = Stream(**({mishap: 4} if mishap.endswith("_max") else {}))
    match mishap:
        case "invalid id":
            calls[victim][rng.randint(0, len(branches))] = "not valid"
        case "invalid name":
            branches = [*branches[:-1], {"service": ""}]
        case "same request":
            calls[victim][0] = calls[other][0]
        case "same branch":
            calls[victim][-1] = calls[rng.choice([victim, other])][1]
        case "wrong clock":
            calls[victim][1] = FROM_A_WRONG_CLOCK
            calls[other][1] = FROM_A_WRONG_CLOCK[:-1] + "x"  # similar, but without a time
        case "other shard":
            calls[victim][0] = "00000001000000000000000000@shard.two"
        case "repeated" | "conflict":
            earlier = calls[victim] if mishap == "repeated" else ["other", *calls[victim][1:]]
            (item,) = as_items(branches, [earlier])
            item.sequence = 99
            await stream.send(item)
    await stream.send(*form(branches, calls, timeout_ms=1_000, may_delay=rng.random() < 0.5))
    match mishap:
        case "cancelled":
            await stream.send(cancelled=[victim])
        case "stream ends":
            await stream.end()
        case "timeout":
            await advance(2)
    await stream.commit()
    await advance(1)
    await stream.end()
    assert stream.node.statistics().proposals_in_flight == 0
    stored = [
        (b.branch_id, b.request_id, b.revision, b.service, b.tag, b.regions, b.locator, b.monitored)
        for b in stream.engine.machine.state.branches.values()
    ]
    counted = stream.handled()
    await stream.node.close()
    return answers(stream, calls), stored, counted, sorted(stream.book.proposals)


MISHAPS = (
    *("none", "invalid id", "invalid name", "same request", "same branch"),
    *("wrong clock", "other shard", "repeated", "conflict", "cancelled", "stream ends", "timeout"),
    *("entry_commands_max", "proposals_in_flight_max", "execute_items_in_flight_max"),
)


@pytest.mark.parametrize("mishap", MISHAPS)
async def test_a_series_means_what_its_single_items_mean(mishap):
    # semantics: W7.4
    for seed in range(MISHAPS.index(mishap), 8 * len(MISHAPS), len(MISHAPS)):
        assert await play(as_series, seed) == await play(as_items, seed), seed


@pytest.fixture
async def stream():
    stream = Stream(entry_commands_max=30)
    yield stream
    await stream.end()
    await stream.node.close()


async def test_a_series_has_one_command_and_one_result_for_each_log_entry(stream):
    await stream.send(*as_series([POST], numbered(50)))
    assert (stream.kinds, stream.queued) == (["RegisterMany"] * 2, [30, 20])
    await stream.commit()
    assert [one.series for one in stream.results.values()] == [[*range(30)], [*range(30, 50)]]


async def test_different_series_and_items_share_a_command_but_no_result(stream):
    calls = numbered(7)
    (posts,), (likes,) = as_series([POST], calls[:3]), as_series([LIKE], calls[3:6])
    likes.series.sequences[:] = [3, 4, 5]
    *_, single = as_items([LIKE], calls)
    await stream.send(posts, likes, single)
    assert stream.queued == [7]
    await stream.commit()
    assert [one.series for one in stream.results.values()] == [[0, 1, 2], [3, 4, 5], []]
    stored = stream.engine.machine.state.branches.values()
    assert [one.service for one in stored] == ["post"] * 3 + ["like"] * 4
    assert [(one.branch_id, one.revision) for one in answers(stream, calls).values()] == [
        (one.branch_id, one.revision) for one in stored
    ]


async def test_a_series_keeps_its_place_among_other_writes(stream):
    request = pb.ExecuteItem(sequence=90, register_request={"request_id": "r1"})
    close = pb.ExecuteItem(sequence=91, close_branch={"close": {"branch_id": "b1", "region": "eu"}})
    await stream.send(request, *as_series([POST], numbered(5)), close)
    assert stream.kinds == ["RegisterRequest", "RegisterMany", "CloseBranches"]


MALFORMED = {
    "no calls": as_series([POST], []),
    "no branches": as_series([], [["r"]]),
    "too few ids": as_series([POST, LIKE], numbered(3)),
    "no registration": [pb.ExecuteItem(wait_request={}, series={"sequences": [1]})],
    "too many calls": as_series([POST], numbered(500)) * 2,
    "too large as items": as_series([{"service": "s" * 10_000}], numbered(900)),
}


@pytest.mark.parametrize("items", MALFORMED.values(), ids=MALFORMED)
async def test_a_malformed_series_ends_the_stream_and_changes_nothing(stream, items):
    await stream.send(*as_items([POST], numbered(1)), *items)
    with pytest.raises(InvalidArgument, match="items"):
        await stream.serving
    assert not stream.queued
