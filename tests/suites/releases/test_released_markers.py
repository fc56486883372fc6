"""The markers, contexts and cookies of a release protect reads, on real primaries and replicas."""

from __future__ import annotations

import asyncio
import json
from urllib.parse import unquote

import pytest
from stored_markers import STORES, ReplicaMonitor, create_tables, is_closed, load, site
from support.released import CURRENT
from versions import HERE, Node, releases_with, unpack

from rendezvous_raft import RendezvousContext
from rendezvous_raft.context import CONTEXT_HEADER
from rendezvous_raft.lab.stores.geo import GeoStoreError

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.parametrize("release", releases_with("markers.json")),
]

NOTES = ["note-1-alone", "note-1-together", "note-2-alone", "note-2-together"]
RELAY = """
import json, sys
import rendezvous_raft as rv

with rv.use_context(rv.RendezvousContext.decode(sys.argv[1])):
    print(json.dumps(rv.current_context().encode()))
"""


@pytest.fixture
async def store(datastore, tmp_path_factory):
    servers = STORES[datastore](tmp_path_factory.mktemp(datastore), one_way_s=0)
    try:
        await servers.start()
    except GeoStoreError as error:
        if "is not installed" in str(error):
            pytest.skip(str(error))
        raise
    yield servers
    await servers.stop()


def stored(release):
    return json.loads((HERE / release / "markers.json").read_bytes())


def test_a_context_keeps_all_its_fields(release):
    texts = [text for one in stored(release).values() for text in one["contexts"]]
    assert len(texts) == 8
    for text in texts:
        context = RendezvousContext.decode(text)
        assert context.request_id == unquote(text.split(";")[1].removeprefix("r="))
        assert context.encode() == text


@pytest.mark.parametrize(
    "datastore", ["postgres", "mysql", "redis", pytest.param("mongodb", marks=pytest.mark.long)]
)
async def test_stored_markers_contexts_and_cookies_protect_reads(release, store, tmp_path):
    written = stored(release)[store.name]
    unpack(HERE / release / "markers.tar.xz", tmp_path)
    node = Node(tmp_path, store.name)
    await asyncio.to_thread(create_tables, store, written["schema"])
    await cut(store)
    await asyncio.to_thread(load, store, written["data"])
    with node.run(CURRENT):
        await asyncio.to_thread(node.wait_until_ready)
        await check_reads(CURRENT, store, node, written["contexts"], written["cookie"])


@pytest.mark.long
@pytest.mark.parametrize("datastore", STORES)
@pytest.mark.parametrize("old", ["writer", "service in between", "reader"])
async def test_old_and_new_services_work_together(release, released, old, store, tmp_path):
    version, node = released(release), Node(tmp_path)
    writer, reader = (version if old == role else CURRENT for role in ("writer", "reader"))

    def write():
        node.wait_until_ready()
        with site(writer, store, "eu", node) as call:
            first = call("POST", {"Note": "note-1"})
            second = call("POST", {"Note": "note-2", "Cookie": first["cookie"]})
        contexts = [first["context"], second["context"]]
        if old == "service in between":
            contexts = [version.answer("-c", RELAY, context) for context in contexts]
        return contexts, second["cookie"]

    await asyncio.to_thread(create_tables, store, stored(release)[store.name]["schema"])
    await cut(store)
    with node.run(CURRENT):
        await check_reads(reader, store, node, *await asyncio.to_thread(write))


async def cut(store):
    """Lets the replica catch up, and then stops the replication."""
    await store.write("before", b"", None)
    await store.wait_visible("us", "before")
    store.link.cut()


async def check_reads(reader, store, node, contexts, cookie):
    """Reads a replica that lacks the notes, and reads it again once it has them."""
    calls = [*({CONTEXT_HEADER: context} for context in contexts), {"Cookie": cookie}]

    def read(timeout_s):
        with site(reader, store, "us", node, timeout_s) as call:
            return [call("GET", headers) for headers in calls]

    def check_that_a_monitor_closes():
        with ReplicaMonitor(node.config.parent, node, store).run(CURRENT):
            assert [is_closed(node, context) for context in contexts] == [True, True]

    def check_that_reads_succeed():
        assert [(one.get("notes"), one["counted"]) for one in read(5)] == [(NOTES, False)] * 3

    first, second, browser = await asyncio.to_thread(read, 0.2)
    assert (first.get("refused"), second.get("refused")) == (True, True)
    assert (browser["notes"], browser["counted"]) == ([], True)

    store.link.heal()
    await store.write("after", b"", None)
    await store.wait_visible("us", "after")
    # Today's reader must understand the markers by itself. An old one may rely on the monitor.
    checks = [check_that_reads_succeed, check_that_a_monitor_closes]
    for check in checks if reader is CURRENT else reversed(checks):
        await asyncio.to_thread(check)
