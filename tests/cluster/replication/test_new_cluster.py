"""A new cluster begins with the state of a stopped node, or of a backup."""

from __future__ import annotations

import random
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from chaos.crash_points.memory_files import Crash, MemoryFiles
from rendezvous_raft.cluster.core import snapshot as core_snapshot
from rendezvous_raft.cluster.core.commands import RegisterRequest
from rendezvous_raft.cluster.replication.codec import encode_command
from rendezvous_raft.cluster.replication.entries import encode_entry
from rendezvous_raft.cluster.replication.raft.log.directory import Unfinished, lock_directory
from rendezvous_raft.cluster.replication.raft.log.durable_log import DurableLog
from rendezvous_raft.cluster.replication.raft.log.files import StorageError
from rendezvous_raft.cluster.replication.raft.log.metadata import Birth, Owner
from rendezvous_raft.cluster.replication.raft.log.payloads import (
    COMMANDS,
    MEMBERSHIP,
    NO_OP,
    encode_membership,
    membership_in_row,
)
from rendezvous_raft.cluster.replication.raft.tools.inspect import NoDataDirectory
from rendezvous_raft.cluster.replication.raft.tools.new_cluster import (
    DirectoryDamaged,
    NewCluster,
    SavedState,
    begin_cluster,
    complete_replacement,
    members_after,
    read_backup,
    read_directory,
)
from rendezvous_raft.cluster.replication.store import STORE
from rendezvous_raft.protocol.membership import MemberConfig, Membership
from rendezvous_raft.types import CommandId, NodeName, Region, RequestId, Standing

OWNER = Owner("c", "n1")
DIRECTORY = Path("/data/n1")
SEGMENT_BYTES = 1 << 16


def member(name: str, **changes: Any) -> MemberConfig:
    return MemberConfig(NodeName(name), Region("eu"), f"10.0.0.{name[1:]}:7602", **changes)


OLD = Membership(
    (
        member("n1", incarnation=7),
        member("n2", incarnation=8),
        member("n3", standing=Standing.NON_VOTER, incarnation=9),
    ),
    identity=0xABC,
)


def command(number: int) -> bytes:
    register = RegisterRequest(CommandId(number.to_bytes(8)), RequestId(f"r{number}"), 1_000)
    return COMMANDS + encode_entry(b"origin--", number, [encode_command(register)])


def old_directory() -> MemoryFiles:
    """Returns the files of a member of three, with entries 2 to 5 in its log."""
    files = MemoryFiles()
    store, _ = DurableLog.open(
        DIRECTORY, OWNER, files=files, segment_bytes=SEGMENT_BYTES, birth=Birth(7)
    )
    store.amend(identity=0xABC, is_member=True)
    payloads = (NO_OP, MEMBERSHIP + encode_membership(OLD), command(1), command(2))
    for index, payload in enumerate(payloads, start=2):
        store.append(payload, index, 4)
    end(store)
    opened(files)  # makes the entries durable
    return files


def opened(files: MemoryFiles) -> tuple[DurableLog, Membership, int]:
    """Opens the directory as a node does; returns its log, its members and its requests."""
    store, found = DurableLog.open(DIRECTORY, OWNER, files=files, segment_bytes=SEGMENT_BYTES)
    end(store)
    if found.snapshot is None:
        return store, Membership(()), len(found.entries)
    rows = store.load_snapshot(found.snapshot)
    membership = membership_in_row(next(rows, None))
    assert found.entries == []
    assert found.term >= found.base_term
    return store, membership, len(core_snapshot.load(rows).state.requests)


def end(store: DurableLog) -> None:
    store._wal.close()
    store._lock.close()


def recover(files: MemoryFiles, seed: int = 1) -> NewCluster:
    with closing(lock_directory(DIRECTORY, files)):
        done = complete_replacement(DIRECTORY, OWNER, files)
        if done is not None:
            return done
        saved = read_directory(DIRECTORY, OWNER, STORE, files)
        members = members_after(saved, "n1", (member("n2", grpc_address="10.9.9.9:7600"),))
        return begin_cluster(DIRECTORY, OWNER, saved, members, files=files, rng=random.Random(seed))


def test_every_entry_of_the_log_counts() -> None:
    saved = read_directory(DIRECTORY, OWNER, STORE, old_directory())
    assert (saved.index, saved.term, saved.identity) == (5, 4, 0xABC)
    assert set(saved.machine.state.requests) == {"r1", "r2"}
    assert saved.membership == OLD


def test_this_node_is_the_only_voter_of_a_new_cluster() -> None:
    files = old_directory()
    done = recover(files)
    store, members, requests = opened(files)
    assert requests == 2
    assert done.identity not in (0, 0xABC)
    assert members.identity == store.metadata.identity == done.identity
    assert store.metadata.is_member
    assert store.metadata.birth == Birth(done.incarnation, may_bootstrap=False)
    assert done.incarnation != 7
    assert [(each.name, each.standing, each.incarnation) for each in members.members] == [
        ("n1", Standing.VOTER, done.incarnation),
        ("n2", Standing.JOINING, 0),
        ("n3", Standing.NON_VOTER, 0),
    ]
    assert members.members[1].grpc_address == "10.9.9.9:7600"


def test_a_removed_member_can_be_recovered() -> None:
    saved = read_directory(DIRECTORY, OWNER, STORE, old_directory())
    removed = replace(saved, membership=OLD.without("n1"))
    members = members_after(removed, "n1", (member("n1"), member("n4")))
    assert [each.name for each in members] == ["n2", "n3", "n1"]


def test_a_full_disk_leaves_the_old_files_and_their_space() -> None:
    files = old_directory()
    before = {path: files.content(path) for path in files.paths()}
    files.room_bytes = files.used_bytes() + 100
    with pytest.raises(OSError, match="No space left"):
        recover(files)
    assert {path: files.content(path) for path in files.paths()} == before


def test_the_old_files_are_kept() -> None:
    files = old_directory()
    before = {name: files.content(DIRECTORY / name) for name in files.listdir(DIRECTORY)}
    done = recover(files)
    assert done.kept == DIRECTORY / f"before-{done.identity:016x}"
    kept = {name: files.content(done.kept / name) for name in files.listdir(done.kept)}
    assert kept == {name: before[name] for name in before if name not in ("lock", "reserve")}


def test_a_recovered_directory_can_be_recovered_again() -> None:
    files = old_directory()
    first, second = recover(files), recover_again(files)
    assert first.identity != second.identity
    assert opened(files)[2] == 2


def recover_again(files: MemoryFiles) -> NewCluster:
    """The log is empty after the first time, but the snapshot has everything."""
    return recover(files, seed=2)


def test_damaged_files_are_refused_and_not_changed() -> None:
    files = old_directory()
    path = DIRECTORY / "000000000001.log"
    files.flip_bit(path, 8 * (files.content(path).index(b"r1") + 1))
    before = files.calls.copy()
    with pytest.raises(DirectoryDamaged, match="no longer match their checksum"):
        read_directory(DIRECTORY, OWNER, STORE, files)
    assert files.calls == before


def test_a_directory_without_data_is_refused() -> None:
    files = MemoryFiles()
    opened(files)
    with pytest.raises(NoDataDirectory, match="only an empty log"):
        read_directory(DIRECTORY, OWNER, STORE, files)


def test_the_directory_of_another_node_is_refused() -> None:
    with pytest.raises(StorageError, match="belongs to node 'n1'"):
        read_directory(DIRECTORY, Owner("c", "n2"), STORE, old_directory())


def backup() -> SavedState:
    """Returns the state from a snapshot file, as `snapshot restore` reads it."""
    files = old_directory()
    recover(files)
    (name,) = (name for name in files.listdir(DIRECTORY) if name.endswith(".snapshot"))
    return read_backup(DIRECTORY / name, STORE, files)


@pytest.mark.parametrize("power", [False, True])
def test_a_crash_leaves_the_old_files_or_a_command_to_repeat(power: bool) -> None:
    """No crash leaves a directory that starts with a part of its files."""
    outcomes = set()
    for call in range(200):
        files = old_directory()
        files.crash_at = len(files.calls) + call
        try:
            recover(files)
        except Crash:
            files = files.power_loss(random.Random(call)) if power else files.kill()
        else:
            break
        outcomes.add(start_after_crash(files.kill(), call))
        done = recover(files, seed=2)
        _, members, requests = opened(files)
        assert (members.identity, requests) == (done.identity, 2), f"crash at call {call}"
    else:
        pytest.fail("the command never completed")
    assert outcomes == {"old", "refused", "new"}


def start_after_crash(files: MemoryFiles, call: int) -> str:
    """Starts a node after the crash, and returns which cluster it belongs to."""
    try:
        store, members, found = opened(files)
    except Unfinished:
        return "refused"
    if store.metadata.identity == 0xABC:
        assert (members.members, found) == ((), 4), f"crash at call {call}"
        recover(files, seed=3)  # the start removed what the crash had left
        assert opened(files)[2] == 2
        return "old"
    assert (members.identity, found) == (store.metadata.identity, 2), f"crash at call {call}"
    return "new"


@pytest.mark.parametrize("power", [False, True])
def test_a_restore_can_be_repeated_after_a_crash(power: bool) -> None:
    saved = backup()
    for call in range(200):
        files = MemoryFiles()
        files.crash_at = call
        try:
            restore(files, saved)
        except Crash:
            files = files.power_loss(random.Random(call)) if power else files.kill()
        else:
            break
        if "metadata" not in files.listdir(DIRECTORY):  # else the command refuses, for it is done
            assert restore(files, saved).kept is None
        store, members, requests = opened(files)
        assert (members.identity, requests) == (store.metadata.identity, 2)
    else:
        pytest.fail("the command never completed")


def restore(files: MemoryFiles, saved: SavedState) -> NewCluster:
    with closing(lock_directory(DIRECTORY, files)):
        done = complete_replacement(DIRECTORY, OWNER, files)
        return done or begin_cluster(DIRECTORY, OWNER, saved, [member("n1")], files=files)
