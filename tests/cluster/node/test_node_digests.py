"""The digest of a state is made in slices, of the state as it was when it began."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from node_bench import IDENTITY, NodeBench, branch, close, failure_of, timed

from chaos.benches.virtual_time import now_s, take_turns
from rendezvous_raft import errors
from rendezvous_raft.cluster.core import snapshot
from rendezvous_raft.cluster.core.model import Request
from rendezvous_raft.cluster.node import digests
from rendezvous_raft.cluster.node.ports import REST_S
from rendezvous_raft.types import Revision

SLICES = 5
ROWS_AT_ONCE = 10


@pytest.fixture(autouse=True)
def _short_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(digests, "ROWS_AT_ONCE", ROWS_AT_ONCE)


def fill(bench: NodeBench) -> tuple[Revision, str]:
    """A state of several slices, and its digest."""
    for number in range(SLICES * ROWS_AT_ONCE):
        bench.opened(branch(f"b{number}", "eu"), request_id=f"r{number}")
    machine = bench.engine.machine
    return machine.revision, snapshot.digest(machine.state)


async def test_others_get_their_turn_and_change_nothing_of_it(bench: NodeBench) -> None:
    expected = fill(bench)
    began_s = now_s()
    digest = bench.start(bench.node.digest(Revision(0), deadline_s=bench.deadline_s))
    await take_turns(2)
    last = f"b{SLICES * ROWS_AT_ONCE - 1}"
    assert await bench.close_all(close("b0", "eu"), close(last, "eu")) == ["closed", "closed"]
    bench.opened(branch("new"), request_id="new")
    assert not digest.done()
    assert await digest == expected
    assert bench.book.digests == [expected]
    assert now_s() - began_s >= SLICES * REST_S  # for the threads beside the loop
    assert bench.engine.machine.watchers == []
    assert snapshot.digest(bench.engine.machine.state) != expected[1]


async def test_a_coming_revision_is_captured_before_the_next_entry(bench: NodeBench) -> None:
    machine = bench.engine.machine
    wanted = Revision(machine.revision + 1)
    digest = bench.start(bench.node.digest(wanted, deadline_s=bench.deadline_s))
    await take_turns(2)
    bench.opened(branch("first"))
    expected = wanted, snapshot.digest(machine.state)
    bench.opened(branch("second"))
    assert await digest == expected
    assert machine.watchers == []


async def test_one_is_made_at_a_time(bench: NodeBench) -> None:
    """Each copies a part of the state."""
    first_of = fill(bench)
    first, second = (
        bench.start(bench.node.digest(Revision(0), deadline_s=bench.deadline_s)) for _ in range(2)
    )
    await take_turns(2)
    assert len(bench.engine.machine.watchers) == 1
    bench.opened(branch("new"), request_id="new")
    machine = bench.engine.machine
    second_of = machine.revision, snapshot.digest(machine.state)
    assert (await first, await second) == (first_of, second_of)


async def test_one_that_takes_too_long_is_given_up(bench: NodeBench) -> None:
    fill(bench)
    with pytest.raises(errors.DeadlineExceeded) as failed:
        await bench.node.digest(Revision(0), deadline_s=now_s())
    assert failed.value.definite
    assert bench.engine.machine.watchers == []


async def test_one_whose_time_ends_behind_another_copies_nothing(bench: NodeBench) -> None:
    expected = fill(bench)
    first = bench.start(bench.node.digest(Revision(0), deadline_s=bench.deadline_s))
    late = bench.start(bench.node.digest(Revision(0), deadline_s=now_s() + REST_S))
    await take_turns(2)
    bench.engine.machine.watchers = Refusing(bench.engine.machine.watchers)
    assert await first == expected
    with pytest.raises(errors.DeadlineExceeded):
        await late


class Refusing(list[Callable[[Request], None]]):
    """No other capture may begin."""

    def append(self, watcher: Callable[[Request], None]) -> None:
        raise AssertionError(f"{watcher} captures the state")


async def test_one_that_is_cancelled_leaves_nothing_behind(bench: NodeBench) -> None:
    expected = fill(bench)
    digest = bench.start(bench.node.digest(Revision(0), deadline_s=bench.deadline_s))
    await take_turns(2)
    digest.cancel()
    await take_turns(2)
    assert bench.engine.machine.watchers == []
    assert await bench.node.digest(Revision(0), deadline_s=bench.deadline_s) == expected


@pytest.mark.parametrize(("spare_rows", "rests"), [(0, 1), (1, 0)])
async def test_a_digest_rests_only_after_a_whole_slice(bench, monkeypatch, spare_rows, rests):
    bench.opened(branch("b", "eu"))
    capture = snapshot.Capture(bench.engine.machine)
    monkeypatch.setattr(digests, "ROWS_AT_ONCE", len(list(capture.content())) + spare_rows)
    capture.close()
    assert (await timed(bench.node.digest(0, deadline_s=bench.deadline_s)))[1] == rests * REST_S


@pytest.mark.parametrize(
    ("identity", "error", "waits"),
    [(IDENTITY, errors.DeadlineExceeded, True), (IDENTITY + 1, errors.WrongCluster, False)],
)
async def test_a_revision_is_awaited_for_the_time_of_a_call_unless_it_is_foreign(
    bench, identity, error, waits
):
    call = bench.node.digest(9, deadline_s=float("inf"), cluster_identity=identity)
    failure, took_s = await timed(failure_of(call))
    assert (type(failure), took_s) == (error, waits * bench.limits.call_timeout_ms_max / 1000)


async def test_an_earlier_entry_is_not_captured_for_a_coming_revision(bench: NodeBench) -> None:
    digest = await bench.blocked(bench.node.digest(Revision(2), deadline_s=bench.deadline_s))
    for name in "abc":
        bench.opened(branch(name))
    assert (await digest)[0] == 2
