"""What a release has stored opens, whole. These tests need no git history.

The directory of each release, beside this file, has the data that the release has written, and JSON
files that say what this data contains. Each test opens the data with today's code (`CURRENT`) and
compares. Today's answers may have more fields, but must have all the recorded ones.
"""

from __future__ import annotations

import json

import pytest
import stored_backlogs
import stored_coverage
import stored_shards
from released_contexts import MARKER, SECRET
from released_formats import formats
from stored_replica import BODIES, SNAPSHOTS, Replica
from stored_shards import HOME
from support.released import CURRENT, PATIENCE_S
from support.waiting import until_sync
from versions import HERE, Node, application, leaves, releases_with, unpack

from rendezvous_raft import Client, RendezvousContext, RequestExpired, Status, use_context
from rendezvous_raft.cluster.replication.codec import COMMAND_VERSION
from rendezvous_raft.context import CONTEXT_HEADER
from rendezvous_raft.context.lineage import Lineage
from rendezvous_raft.propagation.signatures import are_signed
from scripts.checks.check_releases import RELEASES

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.mark.parametrize("release", RELEASES)
def test_a_data_directory_opens(release, tmp_path):
    unpack(HERE / release / "data.tar.xz", tmp_path)
    check_contents(release, Node(tmp_path))


@pytest.mark.parametrize("release", releases_with("cluster.backup"))
def test_a_backup_is_restored(release, tmp_path):
    node = Node(tmp_path)
    CURRENT.command("snapshot restore", HERE / release / "cluster.backup", "--config", node.config)
    check_contents(release, node)


@pytest.mark.parametrize("source", ["directory", pytest.param("backup", marks=pytest.mark.long)])
@pytest.mark.parametrize("release", releases_with("backlogs.json"))
def test_an_evicted_request_stays_in_doubt_only_where_it_was_open(release, source, tmp_path):
    expected = json.loads((HERE / release / "backlogs.json").read_bytes())
    assert list(expected["answers"].values()) == [{"eu": "visible", "us": "catching_up"}] * 2
    unpack(HERE / release / "backlogs.tar.xz", tmp_path)
    node = Node(tmp_path if source == "directory" else tmp_path / "restored")
    if source == "backup":
        CURRENT.command("snapshot restore", tmp_path / "backup", "--config", node.config)
    for _ in range(2):  # The second run reads the snapshot of the first one.
        with node.run(CURRENT), Client(node.grpc) as client:
            node.wait_until_ready()
            assert stored_backlogs.answers(client, expected["requests"]) == expected["answers"]
            client.take_snapshot()


@pytest.mark.parametrize("source", ["directory", pytest.param("backup", marks=pytest.mark.long)])
@pytest.mark.parametrize("release", releases_with("coverage.json"))
def test_a_region_that_only_a_monitor_has_named_stays_protected(release, source, tmp_path):
    expected = json.loads((HERE / release / "coverage.json").read_bytes())
    assert list(expected.values()) == [["eu", "us"]] * 2
    unpack(HERE / release / "coverage.tar.xz", tmp_path)
    node = Node(tmp_path if source == "directory" else tmp_path / "restored")
    if source == "backup":
        CURRENT.command("snapshot restore", tmp_path / "backup", "--config", node.config)
    for _ in range(2):  # The second run reads the snapshot of the first one.
        with node.run(CURRENT), Client(node.grpc, region="us") as client:
            node.wait_until_ready()
            for service, regions in expected.items():
                assert stored_coverage.regions_of(client, service) == regions
                assert client.wait_request(service, service=service, timeout=0.05).timed_out
                assert stored_coverage.write(client, service) == regions
            client.take_snapshot()


@pytest.mark.parametrize("release", releases_with("contexts.json"))
def test_signed_contexts_are_believed_and_keep_their_claims(release):
    texts = json.loads((HERE / release / "contexts.json").read_bytes())
    assert {name: RendezvousContext.decode(text).lineage for name, text in texts.items()} == {
        "marker": Lineage(((MARKER, ""),)),
        "claim": Lineage(claims=(MARKER,), needs_checkpoint=True),
        "incomplete claims": Lineage(claims=("*", MARKER), needs_checkpoint=True),
    }
    for text in texts.values():
        assert are_signed(SECRET, {CONTEXT_HEADER: text})
        assert not are_signed("another secret", {CONTEXT_HEADER: text})


@pytest.mark.parametrize("release", releases_with("formats.json"))
async def test_notes_lineages_and_stamps_keep_their_bytes_and_meaning(release, tmp_path):
    expected = json.loads((HERE / release / "formats.json").read_bytes())
    assert sum(tenure["run"] > 0 for tenure in expected["lineage"]) == 2
    assert list(expected["stamps"].values()) == [0, 0, 62, 62]
    unpack(HERE / release / "data.tar.xz", tmp_path)
    assert await formats(tmp_path / "n1") == expected


def check_contents(release, node):
    """Checks that a node has the release's requests, and that their open branches can close."""
    expected = json.loads((HERE / release / "contents.json").read_bytes())
    assert len(expected) == 6
    # The first run converts the state to today's format, and the second one reads that.
    with node.run(CURRENT), Client(node.grpc) as client:
        node.wait_until_ready()
        until_sync(
            lambda: node.status()["commands"]["version"] == COMMAND_VERSION, "the activation"
        )
        client.take_snapshot()
    with node.run(CURRENT), Client(node.grpc, region="us") as client:
        node.wait_until_ready()
        found = application(CURRENT, "contents", node.grpc)
        assert found.keys() == expected.keys()
        assert not set(leaves(expected)) - set(leaves(found))
        with pytest.raises(RequestExpired):
            client.describe_request("expired")
        for place in ("snapshot", "log"):
            assert client.wait_request(f"{place}-open", service="posts", timeout=0.05).timed_out
            assert client.close_branch(place, "us").closed
            assert not client.wait_request(f"{place}-open", service="posts", timeout=30).timed_out


@pytest.mark.xdist_group("stored-shards")  # their ports are fixed
@pytest.mark.parametrize("source", ["directories", pytest.param("backups", marks=pytest.mark.long)])
@pytest.mark.parametrize("release", releases_with("shards.json"))
def test_shards_open_with_their_map(release, source, tmp_path):
    expected = json.loads((HERE / release / "shards.json").read_bytes())
    unpack(HERE / release / "shards.tar.xz", tmp_path)
    nodes = stored_shards.nodes_in(tmp_path if source == "directories" else tmp_path / "restored")
    for name, node in nodes.items() if source == "backups" else ():
        backup = tmp_path / "backups" / ("home" if name == "home" else f"home.{name}")
        CURRENT.command("snapshot restore", backup, "--config", node.config)
    with stored_shards.running(CURRENT, nodes), Client(HOME, timeout=PATIENCE_S) as client:
        assert stored_shards.states(CURRENT) == expected["states"]
        for name, node in nodes.items() if source == "backups" else ():
            CURRENT.command(f"shard add {name} {node.grpc} --endpoints {HOME}")
        found = application(CURRENT, "contents", HOME)
        assert found.keys() == expected["requests"].keys()
        assert not set(leaves(expected["requests"])) - set(leaves(found))
        assert len(expected["contexts"]) == len(found) == 8
        for context in map(RendezvousContext.decode, expected["contexts"]):
            # A restored cluster has another identity, so it refuses the old contexts.
            own = context if source == "directories" else RendezvousContext(context.request_id)
            with use_context(own):
                assert client.check_request(service="posts", region="us").status is Status.OPEN
                (branch,) = client.describe_request().branches
                assert client.close_branch(branch.branch_id, "us").closed
                assert not client.wait_request(service="posts", region="us").timed_out


@pytest.mark.parametrize("source", ["directory", pytest.param("backup", marks=pytest.mark.long)])
@pytest.mark.parametrize("kind", SNAPSHOTS)
@pytest.mark.parametrize("release", releases_with("replicas.json"))
def test_a_replicated_service_keeps_its_state_and_its_keys(release, kind, source, tmp_path):
    lines = json.loads((HERE / release / "replicas.json").read_bytes())[kind]
    unpack(HERE / release / "replicas.tar.xz", tmp_path)
    replica = Replica(tmp_path if source == "directory" else tmp_path / "restored", kind)
    if source == "backup":
        CURRENT.command("snapshot restore", tmp_path / "backups" / kind, "--config", replica.config)
    for run in range(2):  # The second run reads what the first one has converted and added.
        with replica.serve(CURRENT):
            assert replica.lines() == lines
            repeated = [replica.insert(number, body) for number, body in enumerate(BODIES)]
            assert repeated == lines[: len(BODIES)]
            lines.append(replica.insert(f"new-{run}", b"new"))
            assert replica.lines() == lines
            replica.take_snapshot()
