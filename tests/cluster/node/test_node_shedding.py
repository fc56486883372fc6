"""Whom an overloaded node refuses, and when it refuses nobody (semantics G8).

`Queue` stands in for the node's CPU and its gRPC server: it serves 200 registrations per second in
virtual time, and tells the real admission control how long they have waited.
"""

from __future__ import annotations

from collections import Counter, deque
from dataclasses import replace
from itertools import count

import pytest
from execute_stream import Stream
from node_bench import branch, close, spend

from chaos.benches.virtual_time import advance, now_s
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.errors import Overloaded
from rendezvous_raft.protocol.consensus import Load, MemberStatus

CAPACITY, TICK_S = 200, 0.05


class Queue:
    def __init__(self, node, *, has_readers=True):
        self.shedding, self.has_readers = node.shedding, has_readers
        self.arrivals, self.due, self.delay_s = deque(), Counter(), 0.0

    def offer(self, seconds, *, capacity=CAPACITY, elsewhere=None, **rates):
        """Offers registrations per second by service. Counts those served and refused."""
        self.served, self.refused = Counter(), Counter()
        for _ in range(round(seconds / TICK_S)):
            spend(TICK_S)
            for service, rate in rates.items():
                self.due[service] += rate * TICK_S
                while self.due[service] >= 1:
                    self.due[service] -= 1
                    self._arrive(service)
            applied = Counter({name: round(n * TICK_S) for name, n in (elsewhere or {}).items()})
            for _ in range(min(len(self.arrivals), round(capacity * TICK_S) - applied.total())):
                applied[self._serve()] += 1
            if capacity:
                self.shedding.note_applied(applied)

    def _arrive(self, service):
        if self.shedding.admit(service, 1):
            self.refused[service] += 1
        else:
            self.arrivals.append((service, now_s()))

    def _serve(self):
        service, since_s = self.arrivals.popleft()
        self.served[service] += 1
        self.delay_s = now_s() - since_s
        self.shedding.note_calls(self.delay_s, 1)
        if self.has_readers:
            self.shedding.note_wait()
        return service


@pytest.mark.parametrize("factor", [1.5, 3, 5])
async def test_an_overloaded_node_serves_most_of_its_capacity_promptly_and_recovers(bench, factor):
    # semantics: G8
    queue = Queue(bench.node)
    queue.offer(30, posts=factor * CAPACITY)
    queue.offer(10, posts=factor * CAPACITY)
    assert queue.served["posts"] > 0.8 * 10 * CAPACITY
    assert queue.delay_s < 0.5
    assert bench.node.shedding.shed() == {"posts": "queue"}
    queue.offer(2, posts=0.8 * CAPACITY)
    queue.offer(10, posts=0.8 * CAPACITY)
    assert not queue.refused
    assert not bench.node.shedding.shed()


async def test_a_flood_is_refused_within_three_seconds_even_if_it_arrives_in_large_messages(bench):
    shedding = bench.node.shedding
    for number in range(1, 6):
        spend(0.6)
        shedding.note_wait()
        shedding.note_applied({"posts": 500})
        shedding.note_calls(0.4 * number, 1_000)
    assert shedding.is_active


async def test_the_heaviest_service_is_refused_and_its_neighbours_are_not(bench):
    # semantics: G8
    queue = Queue(bench.node)
    queue.offer(25, batch=3 * CAPACITY, posts=5, likes=5)
    assert set(queue.refused) == {"batch"}
    assert queue.delay_s < 0.3
    assert set(bench.book.limits) == {"queue of batch"}


async def test_a_light_service_is_not_blamed_for_a_flood_at_another_member(bench):
    # semantics: G8
    queue = Queue(bench.node)
    queue.offer(20, elsewhere={"batch": CAPACITY - 20}, posts=25)
    assert queue.delay_s > 1
    assert not queue.refused
    queue.offer(2, elsewhere={"batch": CAPACITY - 20}, batch=100)
    assert queue.refused["batch"] > 190


async def test_a_flood_gains_nothing_by_inventing_names(bench):
    queue, names = Queue(bench.node), {f"job{number}": 2 for number in range(250)}
    queue.offer(1, posts=5)
    queue.offer(20, posts=5, **names)
    assert queue.refused
    assert "posts" not in queue.refused


@pytest.mark.parametrize(
    "trouble",
    [
        {"seconds": 0.5, "posts": 3 * CAPACITY},
        {"seconds": 1.5, "posts": 0.8 * CAPACITY, "capacity": 0},
    ],
    ids=["burst", "pause"],
)
async def test_a_backlog_that_drains_causes_no_refusal(bench, trouble):
    # semantics: G8.1
    queue = Queue(bench.node)
    queue.offer(5, posts=0.8 * CAPACITY)
    queue.offer(**trouble)
    queue.offer(10, posts=0.8 * CAPACITY, capacity=1.5 * CAPACITY)  # Larger batches are cheaper.
    assert not bench.book.limits
    assert queue.delay_s < 0.1


@pytest.mark.parametrize(("has_readers", "is_refused"), [(False, False), (True, True)])
async def test_one_big_caller_may_keep_a_queue_that_delays_nobody_else(
    bench, has_readers, is_refused
):
    # semantics: G8.1
    queue = Queue(bench.node, has_readers=has_readers)
    queue.offer(1, batch=2 * CAPACITY)
    queue.offer(15, batch=CAPACITY)
    assert bool(queue.refused) == is_refused


@pytest.mark.parametrize(
    ("loads", "is_refused"),
    [
        ({"n2": Load(3, 0)}, False),
        ({"n2": Load(3, 30), "n3": Load(0, 70)}, False),
        ({"n2": Load(3, 5)}, False),
        ({"n2": Load(3, 100)}, True),
        ({"n2": Load(3, 0), "n3": Load(3, 0)}, True),
    ],
    ids=["slow minority", "with some readers", "with rare readers", "with all readers", "majority"],
)
async def test_other_members_count_if_they_are_the_majority_or_have_most_readers(
    bench, monkeypatch, loads, is_refused
):
    # semantics: G8.1
    members = [MemberStatus(name, "eu", "", "", None, True, 0) for name in ("n1", "n2", "n3")]
    status = replace(bench.engine.status(), members=tuple(members))
    monkeypatch.setattr(bench.engine, "status", lambda: status)
    bench.engine.loads_of_others = loads
    queue = Queue(bench.node, has_readers=False)
    queue.offer(6, posts=100)
    assert bool(queue.refused) == is_refused


@pytest.mark.parametrize("is_shedding", [False, True])
async def test_a_flood_that_leaves_a_shedding_member_is_refused_at_once(bench, is_shedding):
    bench.engine.loads_of_others = {"n2": Load(1, 0, is_shedding)}
    queue = Queue(bench.node)
    queue.offer(1.5, posts=3 * CAPACITY)
    assert bool(queue.refused) == is_shedding


async def flood(bench, numbers, services=1):
    """Registers large requests until the node refuses one. Returns that error."""
    with pytest.raises(Overloaded) as refused:  # noqa: PT012
        for number in numbers:
            service = "batch" + "+" * (number % services)
            names = [f"b{number}-{at}" for at in range(20)]
            branches = [branch(name, "eu", service=service) for name in names]
            await bench.register(*branches, request_id=f"job{number}")
            spend(0.05)
    return refused.value


async def test_a_service_that_fills_the_state_is_refused_while_others_have_room(bench):
    # semantics: G8.2
    bench.engine.state_bytes_max = 1_000_000
    error = await flood(bench, count())
    assert (error.details["service"], error.details["limit"]) == ("batch", "state_bytes_max")
    assert error.retry_after == 1
    assert 650_000 < bench.engine.state_bytes < 850_000
    await bench.register(branch("p", "eu"))
    assert await bench.close_all(close("b0-0", "eu")) == ["closed"]


async def test_a_flood_under_many_names_leaves_room_too(bench):
    # semantics: G8.2
    bench.engine.state_bytes_max = 1_000_000
    await flood(bench, count(), services=20)
    assert bench.engine.state_bytes < 850_000
    await bench.register(branch("p", "eu"))


async def test_a_light_service_gets_the_last_of_the_memory(bench):
    # semantics: G8.2
    bench.engine.state_bytes_max = 1_000_000
    await flood(bench, count())
    bench.engine.state_bytes_max = bench.engine.state_bytes + 12_000
    for number in range(8):
        spend(0.3)
        await bench.register(branch(f"p{number}", "eu"), request_id="r")


async def test_room_returns_within_a_minute_and_other_services_keep_their_requests(bench):
    # semantics: L2.4
    bench.remembering()
    await bench.pulses(1)
    bench.opened(branch("lagging", "eu"), request_id="older")
    bench.opened(branch("done", "eu"), request_id="settled")
    await bench.close_all(close("done", "eu"))
    for number in range(100):
        bench.opened(branch(f"b{number}", "eu", service="batch"), request_id=f"job{number}")
    bench.engine.state_bytes_max = bench.engine.state_bytes
    requests = bench.engine.machine.state.requests
    await bench.pulses(25)
    assert len(requests) == 102
    await bench.pulses(30)
    assert "older" in requests
    assert "settled" not in requests
    assert "job0" not in requests
    assert "job99" in requests
    await bench.register(branch("new", "eu", service="batch"))


def item(sequence, timeout_ms=5_000, **operation):
    return pb.ExecuteItem(sequence=sequence, timeout_ms=timeout_ms, **operation)


def registration(sequence, service, **fields):
    spec = {"branch_id": f"b{sequence}", "service": service}
    return item(sequence, register_branch={"request_id": "r", "branch": spec}, **fields)


def wait(sequence, **fields):
    return item(sequence, wait_request={"request_id": "r", "look_once": True}, **fields)


@pytest.fixture
async def stream():
    """A stream to a node that sheds the service `batch`."""
    stream = Stream()
    await stream.commit()
    Queue(stream.node).offer(5, batch=5 * CAPACITY)
    yield stream
    await stream.end()


async def test_a_stream_refuses_only_the_registrations_of_the_shed_service(stream):
    # semantics: G8
    closing = item(4, close_branch={"close": {"branch_id": "b2"}})
    await stream.send(
        registration(1, "batch"),
        registration(2, "posts"),
        registration(3, "batch", may_delay=True),
        closing,
    )
    await advance(0.2)
    assert stream.codes == {1: "overloaded", 2: "", 3: "overloaded", 4: ""}
    failure = stream.results[3].failure
    assert (failure.definite, failure.retryable) == (True, True)
    assert failure.details == {"limit": "queue_delay", "service": "batch", "retry_after_ms": "250"}


async def test_a_busy_node_asks_its_clients_for_an_interval_until_the_queue_is_gone(stream):
    # semantics: G8.5
    await stream.send(registration(1, "posts"))
    await advance(0.2)
    assert stream.last_response.batch_interval_ms == 100
    Queue(stream.node).offer(1, posts=CAPACITY / 2)
    await stream.send(registration(2, "posts"))
    await advance(0.01)
    assert stream.codes == {1: "", 2: ""}
    assert stream.last_response.batch_interval_ms == 0


@pytest.mark.parametrize(
    ("delay_s", "seconds", "interval_s"),
    [(0.02, 2, 0), (0.05, 2, 0.05), (3.0, 2, 0.1), (3.0, 0.25, 0)],
)
async def test_a_lasting_delay_spaces_the_log_entries(bench, delay_s, seconds, interval_s):
    # semantics: G8.5
    queue = Queue(bench.node)
    queue.offer(1, posts=100)
    bench.engine.apply_delay_s = delay_s
    queue.offer(seconds, posts=100)
    assert bench.engine.entry_interval_s == interval_s


async def test_a_write_whose_timeout_has_passed_in_the_queue_is_not_done(stream):
    # semantics: G8.3
    stream.context.queued_s = 2.0
    await stream.send(registration(1, "posts", timeout_ms=1_000), registration(2, "posts"))
    await advance(0.2)
    assert stream.codes == {1: "deadline", 2: ""}
    assert stream.registered == [2]


async def test_late_waits_give_way_to_new_ones_and_are_answered_afterwards(stream):
    # semantics: G8.3
    stream.context.queued_s = 2.0
    await stream.send(wait(1, timeout_ms=2_050), wait(2), wait(3), wait(4))
    stream.context.queued_s = 0.0
    await stream.send(wait(5), cancelled=[3])
    await advance(1)
    assert list(stream.results) == [5, 1, 4, 2]
    assert [one for one, code in stream.codes.items() if code == "deadline"] == [1]


async def test_a_late_wait_for_an_unregistered_branch_times_out_where_its_release_would_come(
    stream,
):
    # semantics: G8.3
    stream.context.queued_s = 2.0
    request = {"request_id": "r", "required_branches": ["b9"], "timeout": {"seconds": 1}}
    await stream.send(item(1, 2_050, wait_request=request))
    await advance(0.1)
    assert stream.codes == {1: ""}
    assert stream.results[1].wait_request.timed_out


async def test_a_registration_counts_once_with_and_without_the_screen(stream):
    # semantics: G8
    shedding, admit, asked = stream.node.shedding, stream.node.shedding.admit, []
    shedding.admit = lambda *call: asked.append(call) or admit(*call)
    await stream.send(registration(1, "posts"))
    await advance(0.2)
    Queue(stream.node).offer(10, calm=10)
    assert not shedding.is_active
    await stream.send(registration(2, "posts"))
    await advance(0.2)
    assert stream.codes == {1: "", 2: ""}
    assert asked.count(("posts", 1)) == 2
