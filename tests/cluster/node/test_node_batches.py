"""The items of one message share a write, and still end on their own. The engine is real."""

from __future__ import annotations

import asyncio

import pytest
from execute_stream import Stream

from chaos.benches.virtual_time import advance
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb


@pytest.fixture
async def stream(request):
    stream = Stream(**getattr(request, "param", {}))
    yield stream
    await stream.end()
    await stream.commit()
    commits, admission = stream.engine._commits, stream.node._admission
    assert (len(commits), commits._queued, commits._bytes) == (0, 0, 0)
    assert (admission.proposals, admission.waits, stream.node._waits._alarms._by_ms) == (0, 0, {})
    await stream.node.close()


def limited(**limits):
    return pytest.mark.parametrize("stream", [limits], indirect=True)


def registration(sequence, branch=None, **fields):
    spec = {"branch_id": f"b{sequence}", "service": "post", "regions": ["eu"], **(branch or {})}
    request = {"request_id": f"r{sequence}", "branch": spec}
    return pb.ExecuteItem(sequence=sequence, register_branch=request, **fields)


def wait(sequence, number, seconds=5):
    request = {"request_id": f"r{number}", "min_revision": 1, "timeout": {"seconds": seconds}}
    return pb.ExecuteItem(sequence=sequence, wait_request=request)


async def test_a_message_is_one_proposal_and_each_item_is_counted(stream):
    # semantics: W7
    await stream.send(*(registration(i, timeout_ms=10_000 - i) for i in range(40)))
    assert stream.queued == [40]
    assert stream.kinds == ["RegisterMany"]
    assert stream.node.statistics().proposals_in_flight == 40
    await stream.commit()
    answers = [stream.results[i].register_branch for i in range(40)]
    assert [(one.branch_id, one.revision) for one in answers] == [
        (f"b{i}", i + 1) for i in range(40)
    ]
    assert stream.book.proposals == ["applied"] * 40
    assert stream.handled()["RegisterBranch", "OK"] == 40


async def test_a_bad_item_fails_none_of_its_neighbours(stream):
    # semantics: W7.1
    regions = [f"region-{i}" for i in range(128)]
    branches = [{"branch_id": f"x{i}", "service": "s", "regions": regions} for i in range(999)]
    await stream.send(
        registration(1),
        registration(2, {"service": ""}),
        registration(3, {"branch_id": "b1"}),
        pb.ExecuteItem(sequence=4, register_branches={"request_id": "r", "branches": branches}),
        registration(5),
    )
    await stream.commit()
    assert stream.codes == {1: "", 2: "invalid", 3: "conflict", 4: "limit", 5: ""}
    assert stream.registered == [1, 5]
    assert sorted(stream.book.proposals) == ["applied", "applied", "rejected"]


@limited(proposals_in_flight_max=3)
async def test_the_limit_of_the_node_refuses_only_what_is_beyond_it(stream):
    await stream.send(*map(registration, range(5)))
    await stream.commit()
    assert stream.codes == {0: "", 1: "", 2: "", 3: "overloaded", 4: "overloaded"}
    assert stream.book.limits == ["proposals_in_flight_max"] * 2


@limited(proposals_in_flight_max=5)
async def test_the_limit_counts_the_items_of_earlier_messages_until_they_are_cancelled(stream):
    await stream.send(*map(registration, range(4)))
    await stream.send(cancelled=[1])
    await advance(0.15)  # the engine looks at its queue
    await stream.send(*map(registration, range(4, 7)))
    assert stream.codes == {6: "overloaded"}
    await stream.commit()
    assert stream.registered == [0, 2, 3, 4, 5]


@limited(entry_commands_max=4, entry_bytes_max=1_024)
async def test_no_proposal_is_larger_than_an_entry(stream):
    large = [registration(i, {"locator": b"%d" % i * 400}) for i in (5, 6, 7)]
    await stream.send(*map(registration, range(5)), *large)
    assert stream.queued == [4, 3, 1]
    await stream.commit()
    assert stream.registered == list(range(8))
    assert stream.engine.status().commit_index == 3


async def test_a_cancelled_item_is_left_out_and_the_others_keep_their_results(stream):
    # semantics: G7, W7.3
    await stream.send(*map(registration, range(4)))
    await stream.send(cancelled=[0, 2, 2])
    assert stream.node.statistics().proposals_in_flight == 2
    await stream.commit()
    assert stream.registered == [1, 3]
    assert {i: one.register_branch.branch_id for i, one in stream.results.items()} == {
        1: "b1",
        3: "b3",
    }
    assert stream.book.proposals == ["cancelled", "cancelled", "applied", "applied"]
    assert stream.handled()["RegisterBranch", "CANCELLED"] == 2


async def test_only_the_items_that_nobody_waits_for_outlive_their_stream(stream):
    # semantics: G7, W8.3
    await stream.send(*(registration(i, may_delay=i % 2 == 1) for i in range(4)))
    await stream.end()
    await stream.commit()
    assert stream.registered == [1, 3]


async def test_each_item_keeps_its_own_timeout(stream):
    # semantics: W7.2, G6
    await stream.send(registration(1, timeout_ms=9_000), registration(2, timeout_ms=1_000))
    await advance(1.2)
    assert stream.codes == {2: "not_ready"}
    assert stream.results[2].failure.definite
    await stream.commit()
    assert stream.registered == [1]


async def test_waits_have_no_task_and_share_a_timer(stream):
    # semantics: W7.2, R1, R2, G7
    await stream.commit()
    await stream.send(registration(1), registration(2))
    await advance(0.2)
    tasks = len(asyncio.all_tasks())
    await stream.send(wait(11, 1), wait(12, 2), wait(13, 2), wait(14, 3))
    assert len(asyncio.all_tasks()) == tasks
    assert (len(stream.node._waits), len(stream.node._waits._alarms._by_ms)) == (3, 1)
    assert stream.codes[14] == "request_not_found"
    close = {"closes": [{"branch_id": "b1", "region": "eu"}]}
    await stream.send(pb.ExecuteItem(sequence=20, close_branches=close), cancelled=[13])
    await advance(0.2)
    assert stream.results[11].wait_request.prevented_inconsistency
    assert 12 not in stream.results
    await advance(5)
    assert stream.results[12].wait_request.timed_out
    assert 13 not in stream.results
    assert stream.handled()["WaitRequest", "OK"] == 2


async def test_a_wait_for_a_later_revision_catches_up_or_is_cancelled(stream):
    # semantics: G3.2, G7
    await stream.send(wait(11, 1), wait(12, 1), registration(1))
    await stream.send(cancelled=[12])
    assert (stream.results, stream.node._admission.waits) == ({}, 1)
    await stream.commit()
    assert len(stream.node._waits) == 1


@pytest.mark.parametrize("awaited", [None, 1, 2, 3])
async def test_one_caller_who_waits_takes_the_whole_message_along_at_once(stream, awaited):
    # semantics: W8, W8.1
    await stream.commit()
    await stream.send(registration(0))  # The delay counts from the previous entry.
    await stream.send(*(registration(i, may_delay=i != awaited) for i in (1, 2, 3)))
    await advance(stream.node.limits.entry_delay_ms_max / 2_000)
    assert stream.registered == ([0, 1, 2, 3] if awaited else [0])


@limited(entry_bytes_max=1_000, proposal_bytes_in_flight_max=1_000)
async def test_small_items_get_the_room_that_their_whole_message_does_not_fit_into(stream):
    first, second = (registration(i, {"locator": b"x" * 500}) for i in (0, 2))
    await stream.send(first)
    await stream.send(registration(1), second, registration(3))
    assert stream.codes == {2: "overloaded"}
    await stream.commit()
    assert stream.registered == [0, 1, 3]
