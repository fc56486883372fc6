"""Registrations of separate workers share an unsent command, and each ends on its own."""

from __future__ import annotations

import pytest
from execute_stream import Stream

from chaos.benches.virtual_time import advance
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.cluster.core.runs import Run


class Workers:
    """Clients with one stream each, to a node that sends no command until `commit`."""

    def __init__(self, **limits):
        self.node = Stream(**limits)
        self.streams = {}

    async def register(self, number, *, worker=None, timeout_ms=10_000, request_id="", **branch):
        """Begins to register `b<number>`, by default in `r<number>` and as a new worker."""
        worker = number if worker is None else worker
        stream = self.streams[worker] = self.streams.get(worker) or self.node.another()
        branch = {"branch_id": f"b{number}", "service": "post", "regions": ["eu"], **branch}
        call = pb.RegisterBranchRequest(request_id=request_id or f"r{number}", branch=branch)
        await stream.send(
            pb.ExecuteItem(sequence=number, timeout_ms=timeout_ms, register_branch=call)
        )

    async def outcomes(self):
        """Commits all commands. Returns for each answered call its branch, or its error code."""
        await self.node.commit()
        assert self.node.node.statistics().proposals_in_flight == 0
        return {
            number: result.failure.code or result.register_branch.branch_id
            for stream in self.streams.values()
            for number, result in stream.results.items()
        }

    @property
    def state(self):
        return self.node.engine.machine.state


@pytest.fixture
async def workers_with():
    made = []
    yield lambda **limits: made.append(Workers(**limits)) or made[-1]
    for workers in made:
        for stream in (*workers.streams.values(), workers.node):
            await stream.end()
        await workers.node.node.close()


@pytest.fixture
async def workers(workers_with):
    return workers_with()


async def test_workers_of_two_services_form_one_run_for_each(workers):
    # semantics: W7.1
    for number in range(10):
        await workers.register(number, service="post" if number % 2 else "mail")
        await advance(0.01)
    assert await workers.outcomes() == {number: f"b{number}" for number in range(10)}
    runs = [workers.state.requests.stored(f"r{number}") for number in range(10)]
    assert {type(run) for run in runs} == {Run}
    assert len({id(run) for run in runs}) == 2
    for number, stream in workers.streams.items():
        answered = stream.results[number].register_branch
        assert answered.request_id == f"r{number}"
        assert answered.revision == workers.state.branches[f"b{number}"].revision


async def test_the_writes_of_one_worker_keep_their_order(workers):
    # semantics: W7
    await workers.register(0)
    await workers.register(1, service="mail")
    await workers.register(2, worker=1, request_id="r1", parent_branch_id="b1")
    assert await workers.outcomes() == {0: "b0", 1: "b1", 2: "b2"}


async def test_a_rejection_or_a_refusal_fails_only_its_own_worker(workers_with):
    workers = workers_with(proposals_in_flight_max=3)
    await workers.register(0)
    await workers.register(1, branch_id="b0")
    await workers.register(2)
    await workers.register(3)
    assert workers.node.queued == [3]
    assert await workers.outcomes() == {0: "b0", 1: "conflict", 2: "b2", 3: "overloaded"}


@pytest.mark.parametrize("cancelled", [{0}, {1}, {0, 2}, {0, 1, 2}])
async def test_a_cancelled_registration_leaves_the_others_and_has_no_effect(workers, cancelled):
    # semantics: G7
    for number in range(3):
        await workers.register(number)
    for number in cancelled:
        await workers.streams[number].send(cancelled=[number])
    await workers.register(3)
    left = sorted({0, 1, 2, 3} - cancelled)
    assert await workers.outcomes() == {number: f"b{number}" for number in left}
    assert sorted(workers.node.registered) == left


@pytest.mark.parametrize("timeouts_ms", [(500, 10_000), (10_000, 500)])
async def test_each_worker_keeps_its_timeout(workers, timeouts_ms):
    for number, timeout_ms in enumerate(timeouts_ms):
        await workers.register(number, timeout_ms=timeout_ms)
    await advance(0.7)
    patient = timeouts_ms.index(10_000)
    assert workers.streams[1 - patient].codes[1 - patient]
    assert (await workers.outcomes())[patient] == f"b{patient}"
    assert workers.node.registered == [patient]


@pytest.mark.parametrize(
    "limits", [{"entry_commands_max": 3}, {"entry_bytes_max": 1_024}], ids=["count", "bytes"]
)
async def test_a_shared_command_fits_into_a_log_entry(workers_with, limits):
    workers = workers_with(**limits)
    for number in range(7):
        await workers.register(number, locator=bytes([number]) * 250)
    assert workers.node.queued == [3, 3, 1]
    assert await workers.outcomes() == {number: f"b{number}" for number in range(7)}
