"""MongoDB: the markers, the probe and the shims, against a real replica set."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import Any

import pytest
import pytest_asyncio
from contract import FeedContract, MarkerContract, find, probe_in, run_store, wait_until_found
from guides import run_guide
from instrumented_mongodb import InstrumentationContract
from pymongo import AsyncMongoClient, MongoClient
from pymongo.errors import PyMongoError, WriteError
from pymongo.monitoring import (
    CommandFailedEvent,
    CommandListener,
    CommandStartedEvent,
    CommandSucceededEvent,
)
from support.ordinary_stores import MongoDbStore

from rendezvous_raft.lab.stores.mongodb import DATABASE
from rendezvous_raft.monitor.ports import (
    FollowingProbe,
    ListingProbe,
    ProbeError,
    ProbeMisconfigured,
)
from rendezvous_raft.monitor.probes.mongodb import MongoDbProbe, create_index
from rendezvous_raft.protocol.markers import BRANCHES_PER_ITEM_MAX
from rendezvous_raft.shims.branch_list import MarkerOverflow
from rendezvous_raft.shims.mongodb import AsyncMongoDbShim, MongoDbShim, NoMatch
from rendezvous_raft.testing import TestServer
from rendezvous_raft.types import Service

pytestmark = [
    pytest.mark.slow,
    pytest.mark.xdist_group("mongodb"),  # one start of the servers for all tests
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(180),
]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def servers(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[MongoDbStore]:
    async for store in run_store(MongoDbStore(tmp_path_factory.mktemp("mongo"), one_way_s=0.02)):
        yield store


class TestMarkers(FeedContract, MarkerContract):
    @pytest_asyncio.fixture(loop_scope="module")
    async def store(self, servers: MongoDbStore) -> MongoDbStore:
        await servers.clear()
        return servers


@pytest_asyncio.fixture(loop_scope="module")
async def collection(servers: MongoDbStore) -> AsyncIterator[Any]:
    """The collection on the primary, for asyncio."""
    options = {"directConnection": True, "serverSelectionTimeoutMS": 2_000}
    async with AsyncMongoClient(servers.uri("eu"), **options) as client:
        yield client[DATABASE][servers.space]


class TestInstrumentation(InstrumentationContract):
    pass


async def test_a_shim_writes_the_document_with_its_marker(
    servers: MongoDbStore, collection: Any, rendezvous_server: TestServer
) -> None:
    client = rendezvous_server.async_client("eu")
    posts = AsyncMongoDbShim(client, collection, "posts", regions=["eu"])
    async with client.request():
        branches = [
            await posts.write({"_id": "shim 1", "likes": 1, "text": "$literal"}),
            await posts.write({"_id": "shim 1", "likes": 2}),
            await posts.update({"_id": "shim 1"}, {"$inc": {"likes": 1}}),
            await posts.update({"likes": 3}, [{"$set": {"likes": {"$add": ["$likes", 1]}}}]),
            await posts.update({"_id": "shim 1"}, {}),  # only marks what was written before
            await posts.insert_many([{"n": 1}, {"n": 2}]),
        ]
        upserted = await posts.update({"_id": "shim 2"}, {"$set": {"likes": 1}}, upsert=True)
    found = await collection.find_one({"_id": "shim 1"}, {"_rv": 0})
    assert found == {"_id": "shim 1", "likes": 4}
    assert rendezvous_server.open_branches("posts", "eu") == [*branches, upserted]
    async with probe_in(servers, "eu") as probe:
        assert await find(probe, [*branches, upserted]) == {*branches, upserted}
        assert isinstance(probe, ListingProbe)
        listed = [marker.branch_id async for markers in probe.list_markers() for marker in markers]
        assert {*branches, upserted} <= set(listed)


@pytest.mark.usefixtures("turned_off")
async def test_a_shim_that_is_turned_off_writes_only_the_document(
    servers: MongoDbStore, collection: Any, rendezvous_server: TestServer
) -> None:
    posts = AsyncMongoDbShim(rendezvous_server.async_client("eu"), collection, "posts")
    await posts.write({"_id": "off 1", "likes": 1})
    await posts.update({"_id": "off 1"}, {})
    await posts.insert_many([{"_id": "off 2"}])
    with pytest.raises(NoMatch):
        await posts.update({"_id": "off 0"}, {"$inc": {"likes": 1}})
    with MongoClient[Any](servers.uri("eu"), directConnection=True) as store:
        blocking = MongoDbShim(rendezvous_server.client("eu"), store[DATABASE][servers.space], "p")
        await asyncio.to_thread(blocking.update, {"_id": "off 1"}, {"$inc": {"likes": 1}})
        await asyncio.to_thread(blocking.insert_many, [{"_id": "off 3"}])
    found = await collection.find({"_id": {"$regex": "^off"}}, sort=[("_id", 1)]).to_list()
    assert found == [{"_id": "off 1", "likes": 2}, {"_id": "off 2"}, {"_id": "off 3"}]


async def test_the_synchronous_shim_does_the_same(
    servers: MongoDbStore, rendezvous_server: TestServer
) -> None:
    client = rendezvous_server.client("eu")

    def write() -> list[str]:
        with MongoClient(servers.uri("eu"), directConnection=True) as store, client.request():
            collection = store[DATABASE][servers.space]
            posts = MongoDbShim(client, collection, "posts", regions=["eu"])
            first = posts.write({"_id": "shim 3", "likes": 1})
            second = posts.update({"_id": "shim 3"}, {"$inc": {"likes": 1}})
            return [first, second, posts.insert_many([{"n": 1}, {"n": 2}])]

    branches = await asyncio.to_thread(write)
    async with probe_in(servers, "eu") as probe:
        assert await find(probe, branches) == set(branches)


async def test_a_document_can_be_changed_again_when_its_branches_are_closed(
    servers: MongoDbStore, collection: Any, rendezvous_server: TestServer
) -> None:
    client = rendezvous_server.async_client("eu")
    posts = AsyncMongoDbShim(client, collection, "posts", regions=["eu"])
    async with client.request():
        branches = [
            await posts.write({"_id": "shim 4", "n": number})
            for number in range(BRANCHES_PER_ITEM_MAX)
        ]
        with pytest.raises(MarkerOverflow):
            await posts.write({"_id": "shim 4", "n": -1})
        with pytest.raises(MarkerOverflow):
            await posts.update({"_id": "shim 4"}, {"$set": {"n": -1}})
        with pytest.raises(MarkerOverflow):  # and does not insert a second document
            await posts.update({"n": BRANCHES_PER_ITEM_MAX - 1}, {"$set": {"n": -1}}, upsert=True)
        assert rendezvous_server.open_branches("posts", "eu") == branches
        await client.close_branch(branches[0], "eu")
        branches.append(await posts.update({"_id": "shim 4"}, {"$set": {"n": 100}}))
    found = await collection.find_one({"_id": "shim 4"})
    assert found["n"] == 100
    assert [entry["id"] for entry in found["_rv"]] == branches[1:]


class Finds(CommandListener):
    """Notes which members receive queries."""

    def __init__(self) -> None:
        self.members: set[str] = set()

    def started(self, event: CommandStartedEvent) -> None:
        if event.command_name == "find":
            self.members.add("{}:{}".format(*event.connection_id))

    def succeeded(self, event: CommandSucceededEvent) -> None:
        pass

    def failed(self, event: CommandFailedEvent) -> None:
        pass


async def test_a_shim_asks_the_primary_whatever_the_application_reads_from(
    servers: MongoDbStore, rendezvous_server: TestServer
) -> None:
    """A secondary may lack the first attempt, and the second would be executed too."""
    client, finds = rendezvous_server.async_client("eu"), Finds()
    uri = f"mongodb://app:any@{servers.link.address}/blog"
    uri += "?replicaSet=rendezvous&readPreference=secondary"
    async with AsyncMongoClient[Any](uri, event_listeners=[finds]) as store, client.request():
        posts = AsyncMongoDbShim(client, store[DATABASE][servers.space], "posts", regions=["eu"])
        await posts.update({"_id": "shim 6"}, {"$inc": {"n": 1}}, branch_id="b6", upsert=True)
    assert finds.members == {servers.link.address}


async def test_a_repeated_write_is_executed_once(
    servers: MongoDbStore, collection: Any, rendezvous_server: TestServer
) -> None:
    client = rendezvous_server.async_client("eu")
    posts = AsyncMongoDbShim(client, collection, "posts", regions=["eu"])
    async with client.request():
        await posts.write({"_id": "shim 5", "likes": 0})
        await servers.kill("eu")
        with pytest.raises(PyMongoError) as caught:
            await posts.update({"_id": "shim 5"}, {"$inc": {"likes": 1}}, branch_id="repeated")
        assert "branch_id='repeated'" in caught.value.__notes__[0]
        servers.revive("eu")
        for _ in range(2):
            await posts.update({"_id": "shim 5"}, {"$inc": {"likes": 1}}, branch_id="repeated")
    assert (await collection.find_one({"_id": "shim 5"}))["likes"] == 1
    assert "repeated" in rendezvous_server.open_branches("posts", "eu")


async def test_a_change_stream_reports_writes_where_they_arrive(
    servers: MongoDbStore, rendezvous_server: TestServer
) -> None:
    async with probe_in(servers, "us") as probe:
        assert isinstance(probe, FollowingProbe)
        async with aclosing(probe.follow(probe.endpoints[0], Service("posts"))) as feed:
            while await anext(feed):  # until nothing is left of earlier tests
                pass
            branches = {f"feed {number}" for number in range(3)}
            for branch_id in sorted(branches):
                await servers.write("feed", b"data", branch_id)
            missing = set(branches)
            while missing:
                reported = set(await anext(feed))
                if reported:
                    assert await servers.read("us", "feed") == b"data"
                assert reported <= branches
                missing -= reported


async def test_one_monitor_watches_all_collections_of_a_service(
    servers: MongoDbStore, collection: Any, rendezvous_server: TestServer
) -> None:
    client = rendezvous_server.async_client("eu")
    other = collection.database["comments"]
    uris = [servers.uri(region, "monitor") for region in servers.regions]
    others = [uri.replace(servers.space, "comments") for uri in uris]
    probe = MongoDbProbe([*uris, *others])
    assert len(probe.endpoints) == 2
    async with (
        aclosing(probe.follow(probe.endpoints[1], Service("posts"))) as feed,
        client.request(),
    ):
        while await anext(feed):  # until nothing is left of earlier tests
            pass
        branches = {
            await AsyncMongoDbShim(client, place, "posts", regions=["eu"]).write({"_id": "several"})
            for place in (collection, other)
        }
        await collection.database["unrelated"].insert_one({"_rv": [{"id": "unrelated"}]})
        await wait_until_found(probe, branches)
        reported: set[str] = set()
        while not branches <= reported:
            reported.update(await anext(feed))
        assert reported == branches
    assert any("comments has no index" in warning for warning in await probe.check())
    listed = {one.branch_id async for batch in probe.list_markers() for one in batch}
    assert branches <= listed
    await probe.close()
    with pytest.raises(ProbeMisconfigured, match=r"blog\.comments for each of the members"):
        MongoDbProbe([*uris, others[0]])


async def test_the_program_of_the_guide_runs(
    servers: MongoDbStore, rendezvous_server: TestServer
) -> None:
    address = servers.uri("eu").removesuffix(f"/{DATABASE}.{servers.space}")
    printed = await run_guide(
        "mongodb",
        rendezvous_server,
        service="posts",
        endpoint=f"{address.replace('//app:', '//monitor:')}/blog.posts",
        replaced={"mongodb://10.0.1.20/?replicaSet=rs0": f"{address}/blog?directConnection=true"},
    )
    assert not printed


async def test_the_schema_can_be_applied_again(servers: MongoDbStore) -> None:
    for _ in range(2):
        await create_index(servers.uri("eu"))
    with pytest.raises(ProbeError, match=r"not primary"):
        await create_index(servers.uri("us"))


async def test_a_write_that_mongodb_rejects_leaves_no_open_branch(
    collection: Any, rendezvous_server: TestServer
) -> None:
    client = rendezvous_server.async_client("eu")
    posts = AsyncMongoDbShim(client, collection, "posts", regions=["eu"])
    async with client.request():
        with pytest.raises(NoMatch, match="nothing was written"):
            await posts.update({"_id": "unknown"}, {"$set": {"likes": 1}})
        with pytest.raises(WriteError):
            await posts.update({"_id": "unknown"}, {"$set": {"_id": 1}}, upsert=True)
        with pytest.raises(ValueError, match="needs an _id"):
            await posts.write({"likes": 1})
    assert not rendezvous_server.open_branches("posts")


async def test_a_probe_warns_of_a_missing_index(servers: MongoDbStore, collection: Any) -> None:
    async with probe_in(servers, "eu") as probe:
        assert not await probe.check()
        await collection.drop_indexes()
        assert "monitor schema" in (await probe.check())[0]


@pytest.mark.parametrize(
    "uri", ["mongodb+srv://host/a.b", "mongodb://a,b/blog.posts", "mongodb://a", "redis://a"]
)
async def test_a_probe_needs_one_member_and_a_database(uri: str) -> None:
    with pytest.raises(ProbeMisconfigured, match=r"endpoint|URI"):
        MongoDbProbe([uri])


async def test_a_router_is_refused(servers: MongoDbStore, monkeypatch: pytest.MonkeyPatch) -> None:
    async def answer_as_mongos(*_: object) -> dict[str, object]:
        return {"ismaster": True, "msg": "isdbgrid", "ok": 1.0}

    monkeypatch.setattr("pymongo.asynchronous.database.AsyncDatabase.command", answer_as_mongos)
    async with probe_in(servers, "eu") as probe:
        with pytest.raises(ProbeMisconfigured, match="sharded"):
            await probe.check()
