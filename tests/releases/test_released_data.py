"""What a release has stored opens, whole. These tests need no git history."""

from __future__ import annotations

import json
import tarfile

import pytest
from versions import CURRENT, HERE, Node, leaves, until

from rendezvous_raft import Client, RequestExpired
from rendezvous_raft.core.commands import EVIDENCE_VERSION
from scripts.check_releases import RELEASES

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.mark.parametrize("release", RELEASES)
def test_a_data_directory_opens(release, tmp_path):
    with tarfile.open(HERE / release / "data.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    check_contents(release, Node(tmp_path))


@pytest.mark.parametrize("release", sorted(set(RELEASES) - {"294f089"}))  # which has no backups
def test_a_backup_is_restored(release, tmp_path):
    node = Node(tmp_path)
    CURRENT.command("snapshot restore", HERE / release / "cluster.backup", "--config", node.config)
    check_contents(release, node)


def check_contents(release, node):
    expected = json.loads((HERE / release / "contents.json").read_bytes())
    assert len(expected) == 6
    # The first run converts the state to today's format, and the second one reads that.
    with node.run(CURRENT), Client(node.grpc) as client:
        node.wait_until_ready()
        until(lambda: node.status()["commands"]["version"] == EVIDENCE_VERSION, "the activation")
        client.take_snapshot()
    with node.run(CURRENT), Client(node.grpc, region="us") as client:
        node.wait_until_ready()
        found = CURRENT.application("contents", node.grpc)
        assert found.keys() == expected.keys()
        assert not set(leaves(expected)) - set(leaves(found))
        with pytest.raises(RequestExpired):
            client.describe_request("expired")
        for place in ("snapshot", "log"):
            assert client.wait_request(f"{place}-open", service="posts", timeout=0.05).timed_out
            assert client.close_branch(place, "us").closed
            assert not client.wait_request(f"{place}-open", service="posts", timeout=30).timed_out
