"""How a snapshot arrives chunk by chunk, and takes the place of the state."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from contract_cluster import CLOCK
from replicator_contract import branch

from chaos.benches.disk import EMPTY_LOG, Disk
from chaos.benches.fake_clock import FakeClock
from chaos.benches.raft_bench import NO_MEMBERS, BenchMember, BenchStore, RaftBench
from rendezvous_raft.cluster.core import snapshot
from rendezvous_raft.cluster.core.machine import StateMachine
from rendezvous_raft.cluster.node.ports import ROWS_AT_ONCE
from rendezvous_raft.cluster.replication.codec import COMMAND_VERSION
from rendezvous_raft.cluster.replication.observer import SilentEngineObserver
from rendezvous_raft.cluster.replication.raft import snapshot_transfer
from rendezvous_raft.cluster.replication.raft.log.durable_log import DiskFull, DurableLog
from rendezvous_raft.cluster.replication.raft.log.metadata import Birth
from rendezvous_raft.cluster.replication.raft.log.payloads import encode_membership
from rendezvous_raft.cluster.replication.raft.log.snapshots import SnapshotDamaged
from rendezvous_raft.cluster.replication.raft.snapshot_transfer import DEFAULT_POLICY, Snapshots
from rendezvous_raft.cluster.replication.raft.status import Condition
from rendezvous_raft.cluster.replication.replica import Replica
from rendezvous_raft.cluster.replication.store import STORE
from rendezvous_raft.protocol.membership import MemberConfig, Membership
from rendezvous_raft.types import NodeName, Region

LEADER = NodeName("a")
PATH = Path("/var/node/9.snapshot")
MEMBERSHIP = Membership((MemberConfig(NodeName("n1"), Region("eu"), "127.0.0.1:1"),))


class Install:
    """A snapshot that arrives, in the hands of a store that has no disk."""

    def __init__(self, index: int, term: int) -> None:
        self.index, self.term = index, term
        self.content = b""
        self.aborted = False
        self.finished: asyncio.Future[object] = asyncio.get_running_loop().create_future()
        self.full = False

    @property
    def received(self) -> int:
        return len(self.content)

    def write(self, offset: int, piece: bytes) -> None:
        if self.full:
            raise DiskFull("full")
        assert offset == self.received
        self.content += piece

    def abort(self) -> None:
        self.aborted = True

    async def finish(self) -> object:
        return await self.finished


class Bench:
    """`Snapshots` between the rules of a follower and a store that has no disk."""

    def __init__(self, last_index: int = 3, clock: Any = CLOCK) -> None:
        self.answers: list[tuple[int, int]] = []
        self.installs: list[Install] = []
        self.halted: list[str] = []
        self.refused: list[str] = []
        self.told: list[str] = []
        self.here: Any = None
        """A snapshot that was received, and behind which no log could be begun."""
        self.full = False
        disk = Disk(Birth(1), NO_MEMBERS, term=5, log=EMPTY_LOG + ((b"", 2),) * (last_index - 1))
        member = BenchMember(RaftBench(), "n1", BenchStore(disk, commit_index=3, is_member=True))
        member.turn()
        member.halt, member.wake = self.halted.append, lambda: self.told.append("wake")
        member.links.send = lambda _, sent: self.answers.append((sent["offset"], sent["installed"]))
        self.raft = member.raft
        store = SimpleNamespace(
            begin_install=self._begin,
            load_in_chunks=_in_chunks,
            lineage_of=lambda _file: (),
            received_snapshot=lambda _index: self.here,
            resume_install=self._resume,
        )
        self.replica = Replica(machine=STORE, origin=b"o", clock=CLOCK)
        self.snapshots = Snapshots(
            cast("DurableLog", store),
            self.replica,
            clock,
            SilentEngineObserver(),
            DEFAULT_POLICY,
            Condition(),
        )
        self.snapshots.attach(
            member.log,
            self.raft,
            lambda: self.told.append(f"installed at {self.raft.last_applied}"),
            lambda leader, reason: self.refused.append(f"{leader}: {reason}"),
        )
        member.snapshot_received = self.snapshots.receive

    @property
    def restarted(self) -> list[tuple[int, int, Membership]]:
        """The snapshot after which the log begins, if there is one."""
        log = self.raft.log
        return [(log.base_index, log.last_term(), log.membership)] if log.base_index > 1 else []

    def _begin(self, index: int, term: int) -> Install:
        self.installs.append(Install(index, term))
        return self.installs[-1]

    async def _resume(self, snapshot: object) -> object:
        if self.full:
            raise DiskFull("full")
        return snapshot

    def receive(
        self, offset: int, piece: bytes, *, index: int = 9, size: int = 6, term: int = 5
    ) -> None:
        chunk = {"index": index, "snapshot_term": 2, "offset": offset, "size": size}
        self.raft.receive(LEADER, {"type": "snapshot", **chunk, "term": term, "data": piece})


async def test_chunks_are_taken_in_order_and_then_put_in_force() -> None:
    bench = Bench()
    bench.receive(0, b"abc")
    assert bench.answers == [(3, 0)]
    bench.receive(3, b"def")
    (install,) = bench.installs
    assert install.content == b"abcdef"
    assert bench.raft.installing
    assert bench.answers == [(3, 0)]
    bench.receive(0, b"abc")  # again, while it is put in force: nothing to say yet
    install.finished.set_result(SimpleNamespace(index=9, term=2, rows=_rows(), path=PATH))
    await bench.snapshots.close()
    assert bench.restarted == [(9, 2, MEMBERSHIP)]
    assert (bench.raft.commit_index, bench.raft.last_applied) == (9, 9)
    assert not bench.raft.installing
    assert bench.answers == [(3, 0), (0, 9)]
    assert bench.replica.machine.revision == 1
    # Readers whose index is in the snapshot would else wait for an entry behind it.
    assert bench.told[-2:] == ["installed at 9", "wake"]


def _in_chunks(file: Any) -> Iterator[list[list[object]]]:
    rows = iter(file.rows)
    while chunk := list(islice(rows, ROWS_AT_ONCE)):
        yield chunk


def _rows(branches: int = 1) -> list[list[object]]:
    machine = StateMachine()
    for number in range(branches):
        machine.apply(branch(f"b{number}"))
    first: list[object] = ["membership", encode_membership(MEMBERSHIP)]
    return [first, *snapshot.rows(machine.state)]


async def test_a_large_one_is_read_back_with_rests(monkeypatch: pytest.MonkeyPatch) -> None:
    """The loop stood still for one to two seconds per 100,000 requests."""
    bench = Bench()
    seen = []

    async def rest() -> None:
        seen.append((bench.replica.machine.revision, bench.raft.installing, bench.restarted[:]))

    monkeypatch.setattr(snapshot_transfer, "rest", rest)
    bench.receive(0, b"abcdef")
    rows = _rows(5 * ROWS_AT_ONCE)
    bench.installs[0].finished.set_result(SimpleNamespace(index=9, term=2, rows=rows, path=PATH))
    await bench.snapshots.close()
    assert seen == [(0, True, [])] * -(-len(rows) // ROWS_AT_ONCE)
    assert bench.replica.machine.revision == 5 * ROWS_AT_ONCE
    assert bench.answers == [(0, 9)]


async def test_the_middle_of_another_snapshot_starts_it_anew() -> None:
    bench = Bench()
    bench.receive(3, b"def")
    bench.receive(0, b"abc")
    bench.receive(3, b"x", index=10)
    bench.receive(3, b"x", term=6)
    assert bench.answers == [(0, 0), (3, 0), (0, 0), (0, 0)]
    bench.receive(0, b"abc", index=10, term=6)
    bench.receive(0, b"abc", index=10, term=7)
    assert [(install.index, install.aborted) for install in bench.installs] == [
        (9, True),
        (10, True),
        (10, False),
    ]


async def test_a_chunk_that_comes_again_undoes_nothing() -> None:
    """Chunks sent twice chased each other back to the beginning, and none ever came to the end."""
    bench = Bench()
    bench.receive(0, b"abc", size=9)
    bench.receive(3, b"def", size=9)
    bench.receive(0, b"abc", size=9)
    bench.receive(3, b"def", size=9)
    bench.receive(8, b"i", size=9)
    assert bench.answers == [(3, 0), (6, 0), (6, 0), (6, 0), (6, 0)]
    (install,) = bench.installs
    assert install.content == b"abcdef"


async def test_a_snapshot_whose_last_entry_is_in_the_log_replaces_nothing() -> None:
    """Figure 13, rule 6: what follows it in the log may be committed too."""
    bench = Bench(last_index=10)
    bench.receive(0, b"abc")
    assert bench.answers == [(0, 9)]
    assert (bench.raft.commit_index, bench.raft.last_applied) == (9, 3)
    assert bench.installs == bench.restarted == []


async def test_no_room_for_the_first_chunk_halts_nobody(monkeypatch: pytest.MonkeyPatch) -> None:
    bench = Bench()

    def refuse(index: int, term: int) -> Install:
        raise DiskFull("full")

    monkeypatch.setattr(bench.snapshots._store, "begin_install", refuse)
    bench.receive(0, b"abc")
    assert bench.answers == [(0, 0)]
    assert bench.halted == []


async def test_what_is_committed_already_is_not_installed() -> None:
    bench = Bench()
    bench.receive(0, b"abc", index=3)
    assert bench.answers == [(0, 3)]
    assert bench.installs == []


async def test_without_room_it_waits_for_another_try() -> None:
    bench = Bench()
    bench.receive(0, b"abc")
    bench.installs[0].full = True
    bench.receive(3, b"def")
    assert bench.installs[0].aborted
    assert bench.answers == [(3, 0)]
    bench.receive(0, b"abcdef")
    bench.installs[1].finished.set_exception(DiskFull("full"))
    await bench.snapshots.close()
    assert not bench.raft.installing
    assert bench.halted == []
    bench.receive(0, b"abcdef")
    bench.installs[2].finished.set_result(SimpleNamespace(index=9, term=2, rows=_rows(), path=PATH))
    await bench.snapshots.close()
    assert bench.restarted == [(9, 2, MEMBERSHIP)]


@pytest.mark.parametrize("fills_at_the_end", [False, True])
async def test_a_full_disk_does_not_make_a_large_transfer_start_over_at_once(fills_at_the_end):
    bench, half = Bench(clock=(clock := FakeClock())), bytes(2**22)
    bench.receive(0, half, size=2**23)
    bench.installs[0].full = not fills_at_the_end
    bench.receive(len(half), half, size=2**23)
    if fills_at_the_end:
        bench.installs[0].finished.set_exception(DiskFull("full"))
    await bench.snapshots.close()

    clock.advance(3)
    bench.receive(0, b"abc", size=2**23)
    assert bench.answers == [(len(half), 0)]
    clock.advance(6)
    bench.receive(0, b"abc", size=2**23)
    assert bench.answers == [(len(half), 0), (3, 0)]


async def test_a_damaged_one_is_refused_and_can_come_again() -> None:
    """A leader with a bad disk halted each follower that needed its snapshot."""
    bench = Bench()
    bench.receive(0, b"abcdef")
    bench.installs[0].finished.set_exception(SnapshotDamaged(PATH, 0, "the header is damaged"))
    await bench.snapshots.close()
    (refused,) = bench.refused
    assert refused.startswith("a: the snapshot that it sent is damaged")
    assert bench.halted == []
    assert not bench.raft.installing
    bench.receive(0, b"abcdef")
    bench.installs[1].finished.set_result(SimpleNamespace(index=9, term=2, rows=_rows(), path=PATH))
    await bench.snapshots.close()
    assert bench.restarted == [(9, 2, MEMBERSHIP)]


async def test_a_received_snapshot_is_opened_again_after_a_shortage(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Its log has begun on disk, so the member can neither continue without it nor give it up."""
    monkeypatch.setattr(snapshot_transfer, "READ_RETRY_S", 0)
    bench = Bench()
    shortages = [DiskFull("Too many open files")] * 2

    def load(file: Any) -> Iterator[list[list[object]]]:
        if shortages:
            raise shortages.pop()
        yield from _in_chunks(file)

    monkeypatch.setattr(bench.snapshots._store, "load_in_chunks", load)
    bench.receive(0, b"abcdef")
    bench.installs[0].finished.set_result(SimpleNamespace(index=9, term=2, rows=_rows(), path=PATH))
    assert bench.snapshots._install_task is not None
    await bench.snapshots._install_task
    assert bench.restarted == [(9, 2, MEMBERSHIP)]
    assert bench.halted == shortages == []


@pytest.mark.parametrize("fault", ["rows", "membership", "disk"])
async def test_a_snapshot_that_cannot_be_read_halts(fault: str) -> None:
    """F12: nothing is swallowed; the state is as it was."""
    bench = Bench()
    bench.receive(0, b"abcdef")
    if fault == "disk":
        bench.installs[0].finished.set_exception(OSError(5, "no"))
    else:
        rows = _rows()[:-1] if fault == "rows" else _rows()[1:]
        damaged = SimpleNamespace(index=9, term=2, rows=rows, path=PATH)
        bench.installs[0].finished.set_result(damaged)
    await bench.snapshots.close()
    (reason,) = bench.halted
    assert reason.startswith("a snapshot from a could not be installed")
    assert bench.restarted == []
    assert bench.replica.machine.revision == 0


async def test_a_snapshot_that_was_received_waits_only_for_room_for_a_log() -> None:
    bench = Bench()
    bench.here = SimpleNamespace(index=9, term=2, rows=_rows(), path=PATH)
    bench.full = True
    bench.receive(3, b"def")
    await bench.snapshots.close()
    assert not bench.raft.installing
    bench.full = False
    bench.receive(0, b"abc", index=7, term=6)  # of another leader, whose newest one is older
    await bench.snapshots.close()
    assert bench.restarted == [(9, 2, MEMBERSHIP)]
    assert bench.answers == [(0, 9)]
    assert bench.installs == []
    assert bench.halted == []


async def test_a_log_that_came_to_a_received_snapshot_is_not_voided_by_it() -> None:
    bench = Bench(last_index=10)
    bench.here = SimpleNamespace(index=9, term=2, rows=_rows(), path=PATH)
    bench.receive(0, b"abc", index=7)
    await bench.snapshots.close()
    assert bench.answers == [(0, 9)]
    assert bench.restarted == []


async def test_a_snapshot_of_newer_commands_is_refused() -> None:
    bench = Bench()
    machine = StateMachine()
    machine.state.version = COMMAND_VERSION + 1
    first: list[object] = ["membership", encode_membership(MEMBERSHIP)]
    rows = [first, *snapshot.rows(machine.state)]
    bench.receive(0, b"abcdef")
    bench.installs[0].finished.set_result(SimpleNamespace(index=9, term=2, rows=rows, path=PATH))
    await bench.snapshots.close()
    (reason,) = bench.halted
    assert f"uses commands of version {COMMAND_VERSION + 1}" in reason
    assert f"versions up to {COMMAND_VERSION}" in reason
    assert bench.restarted == []


async def test_whatever_goes_wrong_after_an_install_halts(monkeypatch: pytest.MonkeyPatch) -> None:
    bench = Bench()

    def fail() -> None:
        raise LookupError("no membership")

    monkeypatch.setattr(bench.raft, "adopt_membership", fail)
    bench.receive(0, b"abcdef")
    bench.installs[0].finished.set_result(SimpleNamespace(index=9, term=2, rows=_rows(), path=PATH))
    await bench.snapshots.close()
    assert bench.halted == ["a snapshot from a could not be installed: no membership"]
