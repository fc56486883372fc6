"""When snapshots are taken, and how."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Any

import pytest
from contract_cluster import raft_cluster, soon_s
from replicator_contract import branch
from support.waiting import until

from rendezvous_raft import errors
from rendezvous_raft.cluster.core import snapshot
from rendezvous_raft.cluster.replication.codec import COMMAND_VERSION
from rendezvous_raft.cluster.replication.raft import snapshot_transfer
from rendezvous_raft.cluster.replication.raft.log.durable_log import (
    DiskFull,
    DurableLog,
    StorageError,
)
from rendezvous_raft.cluster.replication.raft.snapshot_transfer import SnapshotPolicy
from rendezvous_raft.cluster.replication.raft.tools.verify import verify_directory
from rendezvous_raft.cluster.replication.store import STORE
from rendezvous_raft.protocol.maintenance import Pacer
from rendezvous_raft.protocol.membership import MemberConfig, Membership
from rendezvous_raft.types import NodeName, Region

LEADER = NodeName("a")
PATH = Path("/var/node/9.snapshot")
MEMBERSHIP = Membership((MemberConfig(NodeName("n1"), Region("eu"), "127.0.0.1:1"),))


@pytest.mark.slow
async def test_a_log_that_has_grown_long_is_cut(tmp_path: Path) -> None:
    async with raft_cluster(tmp_path, size=1, snapshots=SnapshotPolicy(20, 5)) as cluster:
        engine = await cluster.leader()
        for number in range(60):
            await engine.propose(branch(f"b{number}"), deadline_s=soon_s())
        await until(lambda: engine.status().log_entries < 30, "a shorter log")
        assert engine.status().commit_index > 60
        await cluster.stop("n1")
        again = await cluster.start("n1")
        await until(lambda: len(again.machine.state.branches) == 60, "the state")


@pytest.mark.slow
async def test_a_log_of_many_bytes_is_cut_however_few_its_entries_are(tmp_path: Path) -> None:
    policy = SnapshotPolicy(entries_kept=0, log_bytes_max=2_000)
    async with raft_cluster(tmp_path, size=1, snapshots=policy) as cluster:
        engine = await cluster.leader()
        for number in range(60):
            await engine.propose(branch(f"b{number}"), deadline_s=soon_s())
        await until(lambda: engine.status().log_entries < 40, "a shorter log")
        await cluster.stop("n1")
        again = await cluster.start("n1")
        await until(lambda: len(again.machine.state.branches) == 60, "the state")


@pytest.mark.slow
async def test_snapshots_write_no_more_than_in_proportion_to_the_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    written: list[int] = []
    save = DurableLog.save_snapshot

    async def counted(self: DurableLog, index: int, *rest: Any) -> object:
        written.append(index)
        return await save(self, index, *rest)

    monkeypatch.setattr(DurableLog, "save_snapshot", counted)
    policy = SnapshotPolicy(entries_kept=0, log_bytes_max=1)
    async with raft_cluster(tmp_path, size=1, snapshots=policy) as cluster:
        engine = await cluster.leader()
        for number in range(100):
            await engine.propose(branch(f"b{number}"), deadline_s=soon_s())
            await until(lambda: not engine._snapshots._is_due(), "no snapshot to be due")
    # Each has a state that is larger by a constant factor than the one before.
    assert 3 <= len(written) <= 30


@pytest.mark.slow
async def test_a_snapshot_that_cannot_be_written_is_tried_again_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshot_transfer, "RETRY_S", 0.01)
    tries = 0
    save = DurableLog.save_snapshot

    async def fail_twice(self: DurableLog, *args: Any) -> object:
        nonlocal tries
        tries += 1
        if tries <= 2:
            raise OSError(5, "no")
        return await save(self, *args)

    monkeypatch.setattr(DurableLog, "save_snapshot", fail_twice)
    async with raft_cluster(tmp_path, size=1, snapshots=SnapshotPolicy(5)) as cluster:
        engine = await cluster.leader()
        number = 0
        while engine._snapshots.newest.index == 1:  # the one of the bootstrap
            number += 1
            await engine.propose(branch(f"b{number}"), deadline_s=soon_s())
        assert tries == 3
        assert engine.status().halted is None


@pytest.mark.slow
async def test_a_due_snapshot_that_fails_for_no_known_reason_halts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """F12: it was tried again in every turn, and nobody was told."""

    async def fail(*_args: Any) -> object:
        raise LookupError("a row that nobody knows")

    monkeypatch.setattr(DurableLog, "save_snapshot", fail)
    async with raft_cluster(tmp_path, size=1, snapshots=SnapshotPolicy(5)) as cluster:
        engine = await cluster.leader()
        with contextlib.suppress(errors.RendezvousError):
            for number in range(6):
                await engine.propose(branch(f"b{number}"), deadline_s=soon_s())
        await until(lambda: engine.status().halted is not None, "a halt")
        assert engine.status().halted == (
            "a snapshot could not be taken: LookupError: a row that nobody knows"
        )


@pytest.mark.slow
async def test_an_ordered_snapshot_on_a_full_disk_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(*_args: Any) -> object:
        raise DiskFull("a snapshot: no space left")

    monkeypatch.setattr(DurableLog, "save_snapshot", fail)
    async with raft_cluster(tmp_path, size=1) as cluster:
        engine = await cluster.leader()
        await engine.propose(branch("b"), deadline_s=soon_s())
        with pytest.raises(
            errors.ReadOnly,
            match="cannot write to its disk now; nothing was changed: a snapshot: no sp",
        ):
            await engine.take_snapshot()


@pytest.mark.slow
async def test_a_node_of_an_older_version_does_not_start(tmp_path: Path) -> None:
    """It voted and acknowledged until the first newer command stopped it."""
    async with raft_cluster(tmp_path, size=1) as cluster:
        engine = await cluster.leader()
        await engine.propose(branch("b"), deadline_s=soon_s())
        engine.machine.state.version = COMMAND_VERSION + 1
        await engine.take_snapshot()
        await cluster.stop("n1")
        problem = f"the cluster uses commands of version {COMMAND_VERSION + 1}, but this software"
        with pytest.raises(StorageError, match=problem):
            await cluster.start("n1")
        (found,) = verify_directory(engine._local_membership._storage.data_dir, STORE).problems
        assert problem in found.problem


@pytest.mark.slow
async def test_a_snapshot_is_made_with_rests_while_commands_are_applied(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without them the thread that syncs the log had to wait for each of its steps."""
    rests = 0
    async with raft_cluster(tmp_path, size=1, snapshots=SnapshotPolicy(rows_at_once=5)) as cluster:
        engine = await cluster.leader()
        for number in range(40):
            await engine.propose(branch(f"b{number}"), deadline_s=soon_s())
        before = engine.machine.revision, snapshot.digest(engine.machine.state)

        async def rest(_pacer: Pacer) -> None:
            nonlocal rests
            rests += 1
            await engine.propose(branch(f"late{rests}"), deadline_s=soon_s())

        monkeypatch.setattr(Pacer, "step", lambda _pacer: True)
        monkeypatch.setattr(Pacer, "pause", rest)
        await engine.take_snapshot()
        file = engine._snapshots.newest
        assert file is not None
        _, *rows = engine._store.load_snapshot(file)
        made = snapshot.load(rows)
        assert (made.revision, snapshot.digest(made.state)) == before
        assert engine.machine.revision == before[0] + rests
        assert rests >= len(rows) > 40


def entries_until_due(entry_bytes: int, snapshot_bytes: int, rank: float = 0.0) -> int:
    return next(
        count
        for count in range(0, 10**8, 100)
        if SnapshotPolicy().is_due(
            entries=count, log_bytes=count * entry_bytes, snapshot_bytes=snapshot_bytes, rank=rank
        )
    )


@pytest.mark.parametrize("entry_bytes", [1, 60, 1_000, 60_000])
@pytest.mark.parametrize("snapshot_bytes", [0, 500_000, 33_000_000, 500_000_000])
def test_snapshots_and_replay_are_both_bounded(entry_bytes: int, snapshot_bytes: int) -> None:
    entries = entries_until_due(entry_bytes, snapshot_bytes)
    assert snapshot_bytes / entries <= 2 * entry_bytes + 256
    assert entries <= max(20_000, snapshot_bytes / 250)
    assert entries * entry_bytes <= max(40e6, 0.6 * snapshot_bytes)


@pytest.mark.parametrize("snapshot_bytes", [2_000_000, 100_000_000])
def test_members_take_large_snapshots_at_different_times(snapshot_bytes: int) -> None:
    assert len({entries_until_due(300, snapshot_bytes, place / 3) for place in range(3)}) == 3
