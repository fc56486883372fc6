"""The commands for a node's files also serve the replicas of `rendezvous replicate`.

A replica's state machine has the kind `replicate`, and a node's has the kind `metadata`. The
commands must find out which of the two they are dealing with.
"""

from __future__ import annotations

import json

import pytest
from click.testing import CliRunner

from rendezvous_raft.cluster.interceptor.machine import KIND
from rendezvous_raft.cluster.replication.backup import back_up
from rendezvous_raft.cluster.replication.raft.log.files import ReadOnlyFiles
from rendezvous_raft.cluster.replication.raft.log.metadata import MetadataFile, Owner
from rendezvous_raft.cluster.replication.raft.log.snapshots import SnapshotFrame
from rendezvous_raft.cluster.replication.store import STORE
from rendezvous_raft.operations.cli.app import app
from rendezvous_raft.protocol.membership import Membership

SETTINGS = """
data_dir = "data"
[[members]]
name = "node-1"
region = "local"
raft_address = "127.0.0.1:7602"
grpc_address = "127.0.0.1:7600"
http_address = "127.0.0.1:7601"
"""
OF_A_REPLICA = "snapshot_directory = true"
"""A setting that only a replica has, so that it reveals the kind."""


@pytest.fixture(autouse=True)
async def backups(tmp_path, monkeypatch):
    """Writes an empty backup of each kind, at index 5, into a file that is named after the kind."""
    monkeypatch.chdir(tmp_path)
    for kind in (KIND, STORE):
        parts = back_up(kind, kind.empty(), Membership(()), SnapshotFrame("c", 1, 5, 1, kind.name))
        (tmp_path / kind.name).write_bytes(b"".join([part.data async for part in parts]))


def run(line):
    return CliRunner().invoke(app, [*line.split(), "-o", "json"])


@pytest.mark.parametrize("own", ["", OF_A_REPLICA], ids=["by its files", "by its settings"])
def test_restore_verify_recover_and_rejoin(tmp_path, own):
    (tmp_path / "replica.toml").write_text(own + SETTINGS)
    for line, field, expected in (
        ("snapshot inspect replicate", "index", 5),
        ("snapshot restore replicate -c replica.toml", "last_index", 5),
        ("wal verify data", "sound", True),
        ("cluster recover -c replica.toml --yes", "last_index", 5),
        ("server rejoin -c replica.toml --yes", "data_dir", "data"),
    ):
        done = run(line)
        assert done.exit_code == 0, done.output
        assert json.loads(done.stdout)[field] == expected
    owner = MetadataFile(ReadOnlyFiles(), tmp_path / "data").read_of_any().owner
    assert owner == Owner("replicate", "node-1", "replicate")


def test_a_replica_refuses_the_backup_of_a_metadata_store(tmp_path):
    (tmp_path / "replica.toml").write_text(OF_A_REPLICA + SETTINGS)
    done = run("snapshot restore metadata -c replica.toml")
    assert done.exit_code == 1
    assert "kind 'metadata', but this node runs 'replicate'" in done.output
    assert not (tmp_path / "data").exists()


def test_a_wrong_setting_of_a_replica_is_the_only_complaint(tmp_path):
    (tmp_path / "replica.toml").write_text(f"{OF_A_REPLICA}\nsnapshot_every = 0{SETTINGS}")
    done = run("server rejoin -c replica.toml --yes")
    assert done.exit_code == 2
    assert "snapshot_every" in done.output
    assert "snapshot_directory" not in done.output
