"""Unary registrations that arrive together share a command, and each still ends on its own."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest
from execute_stream import Stream

from chaos.benches.virtual_time import advance, settle
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.cluster.server.api.metadata_service import MetadataService
from rendezvous_raft.cluster.server.api.rpcs import Call


class Callers(Stream):
    """Makes unary calls to a node that admits four proposals at a time."""

    def __init__(self):
        super().__init__(proposals_in_flight_max=4)
        self.service, self.calls = MetadataService(self.node), []

    def register(self, number, *, request_id="", timeout_s=10, caller=""):
        """Begins to register the branch `b<number>`, by default in the request `r<number>`."""
        branch = {"branch_id": f"b{number}", "service": "post"}
        request = pb.RegisterBranchRequest(request_id=request_id or f"r{number}", branch=branch)
        deadline_s = self.node.clock.monotonic_s() + timeout_s
        call = Call(None, deadline_s, self.node.ids, permit=SimpleNamespace(stored_name=caller))
        self.calls.append(asyncio.create_task(self.service.register_branch(request, call)))

    async def outcomes(self):
        """Commits all proposals. Returns for each call its branch id, or the name of its error."""
        await self.commit()
        ends = await asyncio.gather(*self.calls, return_exceptions=True)
        assert self.node.statistics().proposals_in_flight == 0
        return [
            type(end).__name__ if isinstance(end, BaseException) else end.branch_id for end in ends
        ]


@pytest.fixture
async def callers():
    callers = Callers()
    yield callers
    await callers.end()
    await callers.node.close()


async def test_a_rejection_or_a_refusal_fails_only_its_own_call(callers):
    callers.register(0)
    # The second call reuses a branch id in another request, and the fifth exceeds the limit.
    callers.register(0, request_id="another")
    for number in range(1, 4):
        callers.register(number)
    await settle()
    assert callers.queued == [4]
    assert await callers.outcomes() == ["b0", "AlreadyExists", "b1", "b2", "Overloaded"]
    assert (
        callers.calls[3].result().revision == callers.engine.machine.state.branches["b2"].revision
    )


@pytest.mark.parametrize("turns", range(4))
@pytest.mark.parametrize("cancelled", [{0}, {1}, {0, 1, 2}])
async def test_a_cancelled_call_leaves_its_batch(callers, turns, cancelled):
    # semantics: G7
    for number in range(3):
        callers.register(number)
    for _ in range(turns):
        await asyncio.sleep(0)
    for number in cancelled:
        callers.calls[number].cancel()
    await settle()
    expected = ["CancelledError" if number in cancelled else f"b{number}" for number in range(3)]
    assert await callers.outcomes() == expected
    assert set(callers.registered) == {0, 1, 2} - cancelled


async def test_each_call_keeps_its_deadline(callers):
    for number, timeout_s in enumerate((10, 1, 10)):
        callers.register(number, timeout_s=timeout_s)
    await advance(2)
    assert [call.done() for call in callers.calls] == [False, True, False]
    assert (await callers.outcomes())[::2] == ["b0", "b2"]
    assert callers.registered == [0, 2]


async def test_each_branch_keeps_its_writer(callers):
    for number, caller in enumerate("abab"):
        callers.register(number, caller=caller)
    await settle()
    assert callers.queued == [2, 2]
    branches = callers.engine.machine.state.branches
    assert [branches[one].writer for one in await callers.outcomes()] == [*"abab"]
