"""`snapshot save`, `snapshot restore` and `cluster recover`: what they do, refuse and say."""

from __future__ import annotations

import hashlib
import json
import shlex
import shutil
from pathlib import Path
from typing import Any

import pytest
from fake_cluster import FakeCluster, Invoke

from rendezvous_raft.client import descriptions
from rendezvous_raft.cluster.replication.raft.log.files import RealFiles
from rendezvous_raft.errors import Draining, NoLeader
from rendezvous_raft.operations.cli.session import ExitCode

GOLDEN = Path(__file__).parents[2] / "golden" / "storage-v1"
SNAPSHOT = GOLDEN / "00000000000000000004-00000000000000000001.snapshot"
QUOTED = shlex.quote(str(SNAPSHOT))


def parts(*pieces: bytes, sha256: str | None = None) -> list[Any]:
    """The messages of a backup with this content."""
    digest = hashlib.sha256(b"".join(pieces)).hexdigest() if sha256 is None else sha256
    *contents, end = [*((piece, "") for piece in pieces), (b"", digest)]
    return [descriptions.SnapshotPart(data, 40, "0a", found) for data, found in (*contents, end)]


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """A node's directory with settings beside it."""
    directory = Path(shutil.copytree(GOLDEN, tmp_path / "state"))
    members = "\n".join(
        f'[[members]]\nname = "n{i}"\nregion = "eu"\nraft_address = "127.0.0.1:{i}02"\n'
        f'grpc_address = "127.0.0.1:{i}00"\nhttp_address = "127.0.0.1:{i}01"\n'
        for i in (1, 2, 3)
    )
    (tmp_path / "node.toml").write_text(
        f'name = "n1"\ncluster_id = "cluster-a"\ndata_dir = "{directory}"\n{members}'
    )
    return directory


def command(directory: Path, line: str) -> str:
    return f"{line} --config {directory.parent / 'node.toml'}"


def files_in(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir() if path.is_file()}


# Saving


def test_save_writes_what_the_node_sends(
    invoke: Invoke, cluster: FakeCluster, tmp_path: Path
) -> None:
    cluster.answers["save_snapshot"] = parts(b"one", b"two")
    outcome = invoke(f"snapshot save {tmp_path}/backup --local -o json")
    assert outcome.exit_code == ExitCode.OK, outcome.stderr
    assert (tmp_path / "backup").read_bytes() == b"onetwo"
    answer = json.loads(outcome.stdout)
    assert (answer["identity"], answer["revision"], answer["size_bytes"]) == ("0a", 40, 6)
    assert answer["sha256"] == hashlib.sha256(b"onetwo").hexdigest()
    assert cluster.called("save_snapshot")["local"] is True


def test_a_dash_sends_only_a_whole_backup_to_standard_output(
    invoke, cluster, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    cluster.answers["save_snapshot"] = parts(b"one", b"two")
    outcome = invoke("snapshot save -")
    assert (outcome.exit_code, outcome.stdout) == (ExitCode.OK, "onetwo")
    assert hashlib.sha256(b"onetwo").hexdigest() in outcome.stderr
    cluster.answers["save_snapshot"] = parts(b"one", sha256="ab")
    outcome = invoke("snapshot save -")
    assert (outcome.exit_code, outcome.stdout) == (ExitCode.UNREACHABLE, "")
    assert not files_in(tmp_path)


@pytest.mark.parametrize(
    "incomplete",
    [parts(b"one")[:-1], parts(b"one", sha256="ab"), [*parts(b"one")[:-1], NoLeader("")]],
)
def test_an_incomplete_transfer_leaves_no_file(
    invoke: Invoke, cluster: FakeCluster, tmp_path: Path, incomplete: list[Any]
) -> None:
    cluster.answers["save_snapshot"] = incomplete
    (tmp_path / "backup").write_bytes(b"old")
    outcome = invoke(f"snapshot save {tmp_path}/backup --force")
    assert outcome.exit_code == ExitCode.UNREACHABLE
    assert files_in(tmp_path) == {"backup": b"old"}


def test_the_next_node_starts_from_the_beginning(
    invoke: Invoke, cluster: FakeCluster, tmp_path: Path
) -> None:
    broken = [*parts(b"much more than the other node has")[:-1], Draining("bye")]
    cluster.answers["save_snapshot"] = [broken, parts(b"one")]
    outcome = invoke(f"snapshot save {tmp_path}/backup --endpoints a:1,b:2")
    assert outcome.exit_code == ExitCode.OK
    assert files_in(tmp_path) == {"backup": b"one"}
    assert [call[0] for call in cluster.calls] == ["a:1", "b:2"]


def test_save_replaces_a_file_only_if_forced(
    invoke: Invoke, cluster: FakeCluster, tmp_path: Path
) -> None:
    cluster.answers["save_snapshot"] = parts(b"new")
    (tmp_path / "backup").write_bytes(b"old")
    refused = invoke(f"snapshot save {tmp_path}/backup")
    assert refused.exit_code == ExitCode.USAGE
    assert "--force" in refused.stderr
    assert (tmp_path / "backup").read_bytes() == b"old"
    assert invoke(f"snapshot save {tmp_path}/backup --force").exit_code == ExitCode.OK
    assert (tmp_path / "backup").read_bytes() == b"new"


def test_save_explains_that_it_cannot_write(invoke: Invoke, tmp_path: Path) -> None:
    outcome = invoke(f"snapshot save {tmp_path}/nowhere/backup")
    assert outcome.exit_code == ExitCode.FAILED
    assert "the backup was not saved" in outcome.stderr


# Restoring


def test_restore_refuses_a_directory_with_data(invoke: Invoke, directory: Path) -> None:
    before = files_in(directory)
    outcome = invoke(command(directory, f"snapshot restore {QUOTED}"))
    assert outcome.exit_code == ExitCode.USAGE
    assert "contains the data of a node" in outcome.stderr
    assert files_in(directory).items() >= before.items()


@pytest.mark.parametrize("damage", ["cut", "flip", "other"])
def test_a_damaged_backup_is_refused(invoke: Invoke, directory: Path, damage: str) -> None:
    content = bytearray(SNAPSHOT.read_bytes())
    if damage == "cut":
        del content[-20:]
    elif damage == "flip":
        content[len(content) // 2] ^= 1
    else:
        content = bytearray(b"no backup")
    backup = directory.parent / "backup"
    backup.write_bytes(content)
    shutil.rmtree(directory)
    outcome = invoke(command(directory, f"snapshot restore {backup}"))
    assert outcome.exit_code == ExitCode.FAILED
    assert f"{backup}: damaged at offset" in outcome.stderr
    assert "use another backup" in outcome.stderr
    assert not directory.exists()


def test_restore_lists_the_members_of_the_settings(invoke: Invoke, directory: Path) -> None:
    shutil.rmtree(directory)
    outcome = invoke(command(directory, f"snapshot restore {QUOTED} -o json"))
    assert outcome.exit_code == ExitCode.OK, outcome.stderr
    assert json.loads(outcome.stdout)["requests"] == 2
    assert "start n1, the only member with a vote" in outcome.stderr
    assert "start n2, n3 with empty data directories" in outcome.stderr
    assert invoke(f"wal verify {directory}").exit_code == ExitCode.OK


# Recovering


def test_recover_asks_first(invoke: Invoke, directory: Path) -> None:
    shutil.rmtree(directory)
    invoke(command(directory, f"snapshot restore {QUOTED}"))  # a directory with three members
    before = files_in(directory)
    outcome = invoke(command(directory, "cluster recover"))  # nobody answers
    assert outcome.exit_code == ExitCode.FAILED
    for said in ("term 1, index 4", "Other members: n2, n3", "will be lost", "Stop all of them"):
        assert said in outcome.stderr
    assert files_in(directory) == before


def test_a_dry_run_changes_nothing(invoke: Invoke, directory: Path) -> None:
    before = files_in(directory)
    outcome = invoke(command(directory, "cluster recover --dry-run -o json"))
    answer = json.loads(outcome.stdout)
    assert (answer["last_term"], answer["last_index"], answer["identity"]) == (2, 8, None)
    assert files_in(directory) == before


def test_recover_keeps_the_old_files(invoke: Invoke, directory: Path) -> None:
    before = files_in(directory)
    outcome = invoke(command(directory, "cluster recover --yes -o json"))
    assert outcome.exit_code == ExitCode.OK, outcome.stderr
    answer = json.loads(outcome.stdout)
    assert (answer["last_term"], answer["last_index"]) == (2, 8)
    assert answer["old_files"] == str(directory / f"before-{answer['identity']}")
    assert files_in(Path(answer["old_files"])) == before


@pytest.mark.parametrize("line", ["snapshot restore", "cluster recover", "server rejoin"])
def test_a_subdirectory_of_the_operator_stays(invoke: Invoke, directory: Path, line: str) -> None:
    restores = line == "snapshot restore"
    if restores:
        shutil.rmtree(directory)
    shutil.copytree(GOLDEN, directory / "old")
    outcome = invoke(command(directory, f"{line} {QUOTED if restores else '--yes'}"))
    assert outcome.exit_code == ExitCode.OK, outcome.stderr
    assert files_in(directory / "old") == files_in(GOLDEN)


def test_an_interrupted_recovery_is_completed(invoke: Invoke, directory: Path) -> None:
    invoke(command(directory, "cluster recover --yes"))
    (directory / "metadata").rename(directory / "metadata.next")  # the last step was missing
    for refused in (f"wal verify {directory}", command(directory, "cluster recover --dry-run")):
        outcome = invoke(refused)
        assert outcome.exit_code == ExitCode.FAILED
        assert "was interrupted" in outcome.stdout + outcome.stderr
    outcome = invoke(command(directory, "cluster recover"))
    assert outcome.exit_code == ExitCode.OK
    assert "its work is now complete" in outcome.stderr
    assert invoke(f"wal verify {directory}").exit_code == ExitCode.OK


def test_recover_refuses_damaged_files(invoke: Invoke, directory: Path) -> None:
    log = directory / "000000000005.log"
    content = bytearray(log.read_bytes())
    content[4110] ^= 4
    log.write_bytes(content)
    before = files_in(directory)
    outcome = invoke(command(directory, "cluster recover --yes"))
    assert outcome.exit_code == ExitCode.FAILED
    assert f"{log}: damaged at offset" in outcome.stderr
    assert "rendezvous snapshot restore" in outcome.stderr
    assert files_in(directory).items() >= before.items()


def test_recover_refuses_a_directory_in_use(invoke: Invoke, directory: Path) -> None:
    lock = RealFiles().lock(directory / "lock")
    try:
        outcome = invoke(command(directory, "cluster recover --yes"))
    finally:
        lock.close()
    assert outcome.exit_code == ExitCode.FAILED
    assert "another process uses this directory" in outcome.stderr


def test_recover_needs_data(invoke: Invoke, directory: Path) -> None:
    shutil.rmtree(directory)
    outcome = invoke(command(directory, "cluster recover --yes"))
    assert outcome.exit_code == ExitCode.USAGE
    assert "recover a member that has data" in outcome.stderr
    assert not directory.exists()
