"""What the instrumentation of pymongo must do, with a real replica set. No monitor runs."""

from __future__ import annotations

import asyncio
import gc
import os
import signal
import threading
import time
from contextlib import ExitStack, contextmanager
from copy import deepcopy
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from unittest.mock import Mock
from urllib.parse import urlsplit

import pytest
import pytest_asyncio
from contract import in_thread, probe_in, wait_until_found
from hypothesis import Phase, given, settings
from hypothesis import strategies as st
from pymongo import AsyncMongoClient, DeleteOne, InsertOne, MongoClient, WriteConcern
from pymongo._csot import get_timeout
from pymongo.errors import DuplicateKeyError, OperationFailure, PyMongoError
from pymongo.monitoring import CommandListener
from pymongo.read_concern import ReadConcern
from pymongo.read_preferences import SecondaryPreferred
from pymongo.server_api import ServerApi
from pymongo.server_type import SERVER_TYPE
from pymongo.synchronous.pool import Connection
from support.generated_rules import Costs, fix_backoffs
from support.slow_primary import hurry
from support.spans import SERVER, traced
from support.waiting import until_sync

from rendezvous_raft import (
    DeadlineExceeded,
    RendezvousContext,
    Unavailable,
    VisibilityUnknown,
    current_context,
    use_context,
)
from rendezvous_raft.client.evidence import reads_without_evidence
from rendezvous_raft.context import use_session
from rendezvous_raft.context.lineage import Lineage
from rendezvous_raft.instrument import (
    Rule,
    StaleSnapshot,
    checkpoint_async,
    confirm_writes,
    failed_markers,
    fresh,
    moved_reads,
    suppress,
)
from rendezvous_raft.instrument.mongodb import MongoDbInstrumentor
from rendezvous_raft.instrument.mongodb.checkpoint_writer import on_primary
from rendezvous_raft.instrument.mongodb.markers import MarkerCollection
from rendezvous_raft.instrument.outside_requests import OutsideInstrumentor
from rendezvous_raft.instrument.request.incoming import new_request
from rendezvous_raft.monitor.probes.mongodb import MongoDbProbe, create_index
from rendezvous_raft.protocol import horizon
from rendezvous_raft.protocol.markers import BRANCHES_PER_ITEM_MAX, MARKER_TABLE
from rendezvous_raft.shims.mongodb import MongoDbShim
from rendezvous_raft.shims.tracking import WRITTEN
from rendezvous_raft.tracking.checkpoints import checkpoint_queue as checkpoints
from rendezvous_raft.tracking.reads import lost_writes
from rendezvous_raft.tracking.sync_async import resolved
from rendezvous_raft.tracking.writes.marker_retries import MarkerRetries
from rendezvous_raft.tracking.writes.write import recent_writes

POSTS = Rule(service="posts", patterns=["blog.items"], regions=["eu", "us"], timeout=0.02)
IGNORING_CASE = {"locale": "en", "strength": 2}
MORE = {"$inc": {"n": 1}}


def document(key):
    return {"_id": key, "name": "ann", "n": 0, "lines": [{"k": k} for k in range(4)]}


def writes(key):
    """Calls as the name of the method, its arguments and its options."""
    one = {"_id": key}
    return [
        ("insert_one", [document(key)], {}),
        ("insert_many", [[document(key + 3), document(key), document(9)]], {"ordered": key < 2}),
        ("update_one", [one, MORE], {"upsert": True}),
        ("update_one", [{"lines.k": key}, {"$inc": {"lines.$.n": 1}}], {}),
        ("update_one", [{"name": "ANN"}, MORE], {"collation": IGNORING_CASE}),
        ("update_one", [one, {"$addToSet": {"tags": "x"}}], {}),
        ("update_one", [one, {"no": "operator"}], {}),
        ("update_many", [{}, MORE], {}),
        ("replace_one", [one, {"n": "text"}], {"upsert": True}),
        ("find_one_and_update", [{}, MORE], {"sort": [("_id", -1)]}),
        ("find_one_and_replace", [one, {"n": 5}], {}),
        ("find_one_and_delete", [one], {}),
        ("delete_one", [one], {}),
        ("delete_many", [{"n": 0}], {}),
        ("bulk_write", [[DeleteOne(one), InsertOne(document(1))]], {}),
        ("aggregate", [[{"$set": {"n": key}}, {"$merge": "items"}]], {}),
        ("command", ["findAndModify", "items"], {"query": one, "remove": True}),
    ]


def reads(key):
    return [
        ("find_one", [{"_id": key}], {}),
        ("find", [], {"sort": [("_id", 1)], "batch_size": 2}),
        ("count_documents", [{"n": 0}], {}),
        ("distinct", ["n"], {}),
        ("aggregate", [[{"$sort": {"_id": 1}}]], {}),
        ("command", ["distinct", "items"], {"key": "n"}),
    ]


def programs(*sources, kinds=("plain", "plain", "commit", "abort")):
    calls = [call for source in sources for key in range(4) for call in source(key)]
    batches = st.lists(st.sampled_from(calls), min_size=1, max_size=3)
    return st.lists(st.tuples(st.sampled_from(kinds), batches), min_size=1, max_size=3)


async def outcome(call):
    try:
        result = await resolved(call())
        if hasattr(result, "to_list"):
            return await resolved(result.to_list())
    except (PyMongoError, ValueError) as error:
        return type(error), getattr(error, "code", None)
    result = getattr(result, "raw_result", result)
    if isinstance(result, dict):
        return {name: value for name, value in result.items() if "Time" not in name}
    return repr(result)


async def play(items, program):
    seen = []
    for kind, batch in deepcopy(program):
        session = None if kind == "plain" else items.database.client.start_session()
        try:
            if session:
                await resolved(session.start_transaction())
            for name, arguments, options in batch:
                method = getattr(items.database if name == "command" else items, name)
                seen.append(await outcome(partial(method, *arguments, **options, session=session)))
            if session:
                seen.append(await outcome(getattr(session, f"{kind}_transaction")))
        finally:
            if session:
                await resolved(session.end_session())
    return seen


class Members:
    """The collection on both members. Use it in a thread: the event loop runs their links."""

    def __init__(self, servers, kind):
        self._loop = asyncio.get_running_loop() if kind is AsyncMongoClient else None
        self.connect_to_primary = partial(kind, servers.uri("eu"), directConnection=True)
        self.clients = [kind(servers.uri(one), directConnection=True) for one in ("eu", "us")]
        self.primary, self.secondary = (client.blog.items for client in self.clients)
        self.admins = [kind(servers.admin_url(one), directConnection=True) for one in ("eu", "us")]

    def run(self, result):
        if self._loop is None:
            return asyncio.run(resolved(result))
        return asyncio.run_coroutine_threadsafe(resolved(result), self._loop).result()

    def reset(self):
        self.run(self.primary.delete_many({}))
        self.run(self.primary.insert_many([document(0), document(1)]))

    def markers(self):
        return set(self.run(self.primary.database[MARKER_TABLE].distinct("_id")))

    def catch_up(self):
        tick = {"_id": time.time_ns()}
        self.run(self.primary.database.ticks.insert_one(tick))
        with suppress():
            until_sync(
                lambda: self.run(self.secondary.database.ticks.find_one(tick)), timeout_s=None
            )

    def elect_again(self):
        """Makes the only voter step down, and waits until its client knows that it has won."""

        def has_won():
            (member,) = self.clients[0].topology_description.server_descriptions().values()
            return member.is_writable and member.election_id != former

        command = self.admins[0].admin.command
        former = self.run(command("hello"))["electionId"]
        self.run(command("replSetStepDown", 60, force=True, secondaryCatchUpPeriodSecs=0))
        self.run(command("replSetFreeze", 0))
        until_sync(has_won, timeout_s=None)
        self.catch_up()

    @contextmanager
    def paused(self):
        self.catch_up()
        self.run(self.admins[1].admin.command("fsync", lock=True))
        try:
            yield
        finally:
            self.run(self.admins[1].admin.command("fsyncUnlock"))
        self.catch_up()


synchronous = pytest.mark.parametrize("members", [MongoClient], indirect=True)


class InstrumentationContract:
    """The tests. A subclass is in the module that starts the servers."""

    @pytest.fixture
    def client(self, rendezvous_server):
        client, async_client = rendezvous_server.client("us"), rendezvous_server.async_client("us")
        instrumentor = MongoDbInstrumentor([POSTS], client=client, async_client=async_client)
        instrumentor.instrument()
        yield client
        instrumentor.uninstrument()

    @pytest_asyncio.fixture(loop_scope="module", params=[MongoClient, AsyncMongoClient])
    async def members(self, request, servers):
        await create_index(servers.admin_url("eu"))
        members = Members(servers, request.param)
        await asyncio.to_thread(members.reset)
        yield members
        for client in (*members.clients, *members.admins):
            await resolved(await asyncio.to_thread(client.close))

    @in_thread
    def test_calls_have_the_same_results_and_effects(self, members, client, rendezvous_server):
        @settings(max_examples=30, phases=[Phase.generate])
        @given(programs(writes, reads))
        def compare(program):
            runs = []
            for block in (use_context(None), client.request()):
                members.reset()
                with block:
                    seen = members.run(play(members.primary, program))
                runs.append((seen, members.run(members.primary.find().to_list())))
            assert runs[0] == runs[1]

        compare()
        assert set() < set(rendezvous_server.open_branches()) <= members.markers()

    @in_thread
    def test_reads_outside_of_a_request_are_counted_and_can_wait(self, members, client, request):
        with members.paused():
            before = reads_without_evidence()
            for items in (members.primary, members.secondary, members.secondary):
                assert members.run(items.find_one({"_id": 7})) is None
            assert reads_without_evidence()["no_request"] == before.get("no_request", 0) + 2
            request.addfinalizer(OutsideInstrumentor(()).instrument().uninstrument)
            members.run(members.primary.insert_one(document(7)))
            assert members.run(members.secondary.find_one({"_id": 7})) is None
            assert reads_without_evidence()["timeout"] == before.get("timeout", 0) + 1

    @in_thread
    def test_a_lost_write_is_released_and_an_open_one_is_not(
        self, members, client, monkeypatch, caplog
    ):
        def read(message):
            with use_context(message):
                return members.run(outcome(partial(members.primary.find_one, {"_id": 7})))

        monkeypatch.setattr(checkpoints, "ANSWER_S", 60.0)
        with use_session(new_request()):
            members.run(members.primary.insert_one(document(7)))
            message = current_context()
        ((marker, _),) = message.lineage.markers
        members.reset()  # as a rollback does
        members.run(members.primary.database[MARKER_TABLE].delete_one({"_id": marker}))
        recent_writes.__init__()  # The reader is in another process.
        (costs := Costs(monkeypatch, caplog)).age_writes(5)
        monkeypatch.setattr(lost_writes, "AGAIN_S", 0.0)
        with pytest.raises(DeadlineExceeded):  # The write may still be on its way to this primary.
            read(RendezvousContext("early", lineage=message.lineage))
        with suppress():
            members.elect_again()
        lineage = Lineage(message.lineage.markers, uncommitted=(marker,))
        with pytest.raises(DeadlineExceeded):
            read(RendezvousContext("open", lineage=lineage))
        assert [read(RendezvousContext("r", lineage=message.lineage)) for _ in "12"] == ["None"] * 2
        assert sum("Its data may be gone" in one for one in costs.warnings) == 1

    @in_thread
    def test_no_read_of_a_paused_secondary_is_stale(self, members, client):
        refused = []

        @settings(max_examples=12, phases=[Phase.generate])
        @given(programs(writes), programs(reads, kinds=["plain"]))
        def check(changes, queries):
            members.reset()
            with client.request():
                with members.paused():
                    members.run(play(members.primary, changes))
                    expected = members.run(play(members.primary, queries))
                    try:
                        assert members.run(play(members.secondary, queries)) == expected
                    except DeadlineExceeded:
                        refused.append(queries)
                assert members.run(play(members.secondary, queries)) == expected

        check()
        assert refused

    @synchronous
    @pytest.mark.parametrize(
        ("concern", "server", "expected"),
        [
            (None, "real", [True]),
            ("majority", "real", [True]),
            (1, "real", [False]),
            (None, "with three voters", [False]),
            (None, "without a journal", [True, False]),
        ],
    )
    @in_thread
    def test_a_marker_waits_for_the_journal_if_a_majority_needs_it(
        self, members, client, monkeypatch, concern, server, expected
    ):
        """Changed answers stand in for the other servers."""
        send, journaled = MarkerCollection._command, []

        async def note(markers, command, connection=None):
            if any(one["_id"].startswith("posts-") for one in command.get("documents", ())):
                journaled.append(command["writeConcern"].get("j", False))
                if journaled[-1] and server == "without a journal":
                    raise OperationFailure("cannot use 'j' option", 2)
            answer = await send(markers, command, connection)
            return answer | {"hosts": ["a", "b", "c"]} if server == "with three voters" else answer

        monkeypatch.setattr(MarkerCollection, "_command", note)
        before = members.markers()
        with client.request():
            members.primary.with_options(write_concern=WriteConcern(w=concern)).insert_one({})
        assert journaled == expected
        assert sum(one.startswith("posts-") for one in members.markers() - before) == 1

    @pytest.mark.parametrize("members", [AsyncMongoClient], indirect=True)
    @in_thread
    def test_no_task_of_the_driver_sends_the_marker_of_an_unacknowledged_write(
        self, servers, members, client, monkeypatch
    ):
        """A client starts its monitors within its first call, whose context they inherit."""
        insert, senders = MarkerCollection.insert, []

        async def note(markers, ids, connection=None):
            senders.extend([asyncio.current_task()] * (connection is not None))
            await insert(markers, ids, connection)

        async def write():
            async with AsyncMongoClient(servers.uri("eu"), w=0) as new:
                await new.blog.items.insert_one({})
            return asyncio.current_task()

        monkeypatch.setattr(MarkerCollection, "insert", note)
        with client.request():
            writers = [members.run(write()) for _ in range(20)]
        assert senders == writers

    @in_thread
    def test_rarer_calls_are_covered_too(self, members, client, rendezvous_server):
        items, far = members.primary, members.secondary
        changes = [
            lambda: items.with_options(write_concern=WriteConcern(w=0)).insert_one({}),
            lambda: items.database.client.bulk_write([InsertOne({}, namespace="blog.items")]),
            lambda: items.database.ticks.aggregate([{"$out": "items"}]),
            lambda: checkpoint_async(items.database),
            items.drop,
        ]
        queries = [
            far.estimated_document_count,
            lambda: far.find_raw_batches().to_list(),
            lambda: far.database.ticks.aggregate([{"$unionWith": "items"}]),
            lambda: far.database.list_collection_names(),
            far.index_information,
        ]
        with members.paused():
            for change, query in zip(changes, queries, strict=True):
                with client.request():
                    members.run(change())
                    with pytest.raises(DeadlineExceeded):
                        members.run(query())
        assert len(members.markers().intersection(rendezvous_server.open_branches())) == 5

    @in_thread
    def test_an_aggregation_on_a_secondary_writes_to_the_primary(
        self, servers, members, client, rendezvous_server
    ):
        both = type(members.clients[0])(servers.uri("eu"), readPreference="secondary")
        try:
            with members.paused(), client.request():
                members.run(both.blog.items.aggregate([{"$set": {"n": 7}}, {"$merge": "items"}]))
                assert members.run(members.primary.count_documents({"n": 7})) == 2
                with pytest.raises(DeadlineExceeded):
                    members.run(both.blog.items.find_one())
        finally:
            members.run(both.close())
        assert set() < set(rendezvous_server.open_branches()) <= members.markers()

    @in_thread
    def test_standalone_a_lagging_secondary_sends_reads_to_the_primary(self, servers, members):
        rule = replace(POSTS, when_late="primary")
        both = type(members.clients[0])(servers.uri("eu"), readPreference="secondary")
        patches = MongoDbInstrumentor([rule], standalone=True).instrument()
        before = moved_reads().get("posts", 0)
        try:
            with members.paused(), use_session(new_request()):
                members.run(both.blog.items.insert_one({"_id": 5}))
                message = current_context().encode()
                with traced() as trace:
                    assert members.run(both.blog.items.find_one(5))
                    with pytest.raises(DeadlineExceeded):  # this client knows no primary
                        members.run(members.secondary.find_one(5))
                    (secondary,), url = members.run(both.secondaries), urlsplit(servers.uri("us"))
                    assert trace.take(*SERVER) == [
                        ("fallback", "mongodb", *secondary),
                        ("error", "mongodb", url.hostname, url.port),
                    ]
            with use_context(RendezvousContext.decode(message)):
                assert members.run(both.blog.items.find_one(5))
        finally:
            patches.uninstrument()
            members.run(both.close())
        assert moved_reads()["posts"] == before + 1

    @in_thread
    def test_a_read_that_fails_on_the_primary_runs_on_its_secondary(self, servers, members):
        rule = replace(POSTS, when_late="primary", on_timeout="proceed", patterns=["blog.*"])
        both = type(members.clients[0])(servers.uri("eu"), readPreference="secondary")
        patches = MongoDbInstrumentor([rule], standalone=True).instrument()
        inverse = {"$expr": {"$divide": [1, "$_id"]}}
        try:
            with members.paused(), use_session(new_request()):
                members.run(both.blog.inverses.insert_one({"_id": 0}))
                assert members.run(both.blog.inverses.find_one(inverse)) is None
                assert members.run(both.blog.inverses.count_documents(inverse)) == 0
                assert members.run(both.blog.inverses.find_one(0))
        finally:
            patches.uninstrument()
            members.run(both.blog.inverses.drop())
            members.run(both.close())

    @in_thread
    def test_only_a_prepared_database_is_protected_under_another_name(self, servers, members):
        rule = replace(POSTS, when_late="primary", patterns=["*"], servers=["*/development"])
        both = type(members.clients[0])(servers.uri("eu"), readPreference="secondary")
        other = members.admins[0].cache
        patches = MongoDbInstrumentor([rule], standalone=True).instrument()
        try:
            with members.paused(), use_session(new_request()):
                members.run(both.blog.items.insert_one({"_id": 5}))
                assert members.run(both.blog.items.find_one(5))
                members.run(other.items.insert_one({}))
        finally:
            patches.uninstrument()
            members.run(both.close())
        assert members.run(other.list_collection_names()) == ["items"]

    @in_thread
    def test_the_fallbacks_of_a_request_share_one_ping(self, servers, members, monkeypatch):
        def pings():
            status = members.run(members.admins[0].admin.command("serverStatus"))
            return status["metrics"]["commands"].get("ping", {}).get("total", 0)

        monkeypatch.setattr("rendezvous_raft.instrument.mongodb.instrumentor.ATTEMPT_S_MIN", 60.0)
        rule = replace(POSTS, when_late="primary")
        both = type(members.clients[0])(servers.uri("eu"), readPreference="secondary")
        patches = MongoDbInstrumentor([rule], standalone=True).instrument()
        try:
            with members.paused(), use_session(new_request()):
                members.run(both.blog.items.insert_one({"_id": 5}))
                before = pings()
                assert all(members.run(both.blog.items.find_one(5)) for _ in range(10))
                assert pings() == before + 1
        finally:
            patches.uninstrument()
            members.run(both.close())

    @synchronous
    @in_thread
    def test_a_read_stays_on_its_secondary_while_the_primary_is_silent(self, servers, members):
        rule = replace(POSTS, when_late="primary", on_timeout="proceed")
        both = type(members.clients[0])(servers.uri("eu"), readPreference="secondary")
        pid = members.admins[0].admin.command("serverStatus")["pid"]
        patches, before = MongoDbInstrumentor([rule], standalone=True).instrument(), moved_reads()
        try:
            with members.paused(), use_session(new_request()):
                both.blog.items.insert_one({"_id": 5})
                os.kill(pid, signal.SIGSTOP)
                try:
                    assert [both.blog.items.find_one(5) for _ in range(3)] == [None] * 3
                finally:
                    os.kill(pid, signal.SIGCONT)
        finally:
            patches.uninstrument()
            both.close()
        assert moved_reads() == before

    @synchronous
    @in_thread
    def test_only_one_read_of_a_request_waits_for_a_failing_primary(
        self, servers, members, monkeypatch, request
    ):
        fix_backoffs(monkeypatch, 600.0)
        monkeypatch.setattr("rendezvous_raft.instrument.mongodb.instrumentor.ATTEMPT_S_MIN", 60.0)
        monkeypatch.setattr(MarkerCollection, "ping", ping := Mock(side_effect=PyMongoError))
        rule = replace(POSTS, when_late="primary", on_timeout="proceed")
        request.addfinalizer(MongoDbInstrumentor([rule], standalone=True).instrument().uninstrument)
        both = MongoClient(servers.uri("eu"), readPreference="secondary")
        with both, members.paused(), use_session(new_request()):
            both.blog.items.insert_one({"_id": 5})
            assert [both.blog.items.find_one(5) for _ in range(3)] == [None] * 3
        assert ping.call_count == 1

    @synchronous
    @in_thread
    def test_each_write_deletes_old_markers_until_none_are_left(self, members, client):
        markers = members.primary.database[MARKER_TABLE]
        then = datetime.now(UTC) - timedelta(hours=2)
        start = f"posts-{horizon.as_digits(int(then.timestamp() * 1_000))}"
        old = {f"{start}{one:016}" for one in range(2 * horizon.DELETED_AT_ONCE_MAX + 1)}
        markers.insert_many({"_id": one, "at": then} for one in old)
        with client.request():
            for _ in range(3):
                members.primary.insert_one({})
        assert old.isdisjoint(members.markers())

    @synchronous
    @in_thread
    def test_a_horizon_replaces_old_markers(self, members, client):
        markers = members.primary.database[MARKER_TABLE]
        then = datetime.now(UTC) - timedelta(hours=2)
        old = f"posts-{horizon.as_digits(int(then.timestamp() * 1_000))}{'0' * 16}"
        markers.delete_many({"_id": {"$regex": f"^{horizon.HORIZON}"}})
        markers.insert_one({"_id": old, "at": then})
        with client.request():
            members.primary.insert_one({"_id": 5})
        assert old not in members.markers()
        members.catch_up()
        with use_context(RendezvousContext("late", lineage=Lineage(((old, ""),)))):
            assert members.secondary.find_one(5)

    @synchronous
    @in_thread
    def test_a_majority_read_waits_for_an_own_write_that_one_member_has_acknowledged(
        self, members, client, monkeypatch
    ):
        """The secondary has no vote, so the test decides when the majority has a marker."""
        items = members.primary.with_options(read_concern=ReadConcern("majority"))
        with client.request():
            with monkeypatch.context() as patch:
                patch.setattr(
                    "rendezvous_raft.instrument.mongodb.instrumentor.MarkerCollection.find_markers",
                    lambda *_: [],
                )
                items.with_options(write_concern=WriteConcern("majority")).insert_one({"_id": 5})
                assert items.find_one(5)
                items.insert_one({"_id": 6})  # with an arbiter, the default is w=1
                assert members.primary.find_one(6)
                with pytest.raises(DeadlineExceeded):
                    items.find_one(6)
            members.primary.database.ticks.insert_one({})
            assert items.find_one(6)

    @synchronous
    @in_thread
    def test_a_router_speaks_only_for_its_primaries(self, members, client, monkeypatch):
        routers = {SERVER_TYPE.RSPrimary}
        monkeypatch.setattr(
            "rendezvous_raft.instrument.mongodb.instrumentor._ROUTERS", routers, raising=False
        )
        with client.request():
            members.primary.insert_one({"_id": 5})
            assert members.primary.find_one(5)
            with pytest.raises(DeadlineExceeded):
                members.primary.with_options(read_preference=SecondaryPreferred()).find_one(5)

    @synchronous
    @in_thread
    def test_markers_are_found_with_the_strict_api(
        self, servers, members, client, rendezvous_server
    ):
        options = {"directConnection": True, "server_api": ServerApi("1", strict=True)}
        with MongoClient(servers.uri("us"), **options) as far, client.request():
            members.primary.insert_one({"_id": 5})
            members.catch_up()
            assert far.blog.items.find_one(5)
        with MongoClient(servers.uri("eu"), **options) as near, client.request():
            MongoDbShim(client, near.blog.items, "posts", regions=["us"]).write({"_id": 6})
            rendezvous_server.become_visible("posts")
            with near.start_session() as session, session.start_transaction():
                near.blog.items.delete_one({"_id": 5}, session=session)
                assert near.blog.items.find_one(6, session=session)

    @in_thread
    def test_lists_of_collections_have_no_markers(self, members, client):
        database = members.primary.database

        async def names(**options):
            listed = await resolved(database.list_collections(**options))
            return [one["name"] for one in await resolved(listed.to_list())]

        with client.request():
            for found in map(members.run, (database.list_collection_names(), names())):
                assert "items" in found
                assert MARKER_TABLE not in found
            assert members.run(names(filter={"name": MARKER_TABLE})) == [MARKER_TABLE]

    @in_thread
    def test_change_streams_and_listeners_get_no_markers(self, servers, members, client):
        listener = Mock(CommandListener)
        options = {"directConnection": True, "event_listeners": [listener]}
        store = type(members.clients[0])(servers.uri("eu"), **options)
        streams = [members.run(one.watch()) for one in (store.blog, store.blog[MARKER_TABLE])]
        listener.reset_mock()
        with client.request():
            for key in (5, 6):
                members.run(store.blog.items.insert_one({"_id": key}))
        commands = listener.started.call_count
        seen = [members.run(streams[place].next())["ns"]["coll"] for place in (0, 0, 1)]
        for one in (*streams, store):
            members.run(one.close())
        assert (seen, commands) == (["items", "items", MARKER_TABLE], 2)

    @synchronous
    @in_thread
    def test_a_write_without_permission_leaves_no_branch(
        self, members, client, rendezvous_server, monkeypatch
    ):
        def refuse(*_, **__):
            raise OperationFailure("not authorized", 13)

        with client.request(), monkeypatch.context() as patch:
            patch.setattr("pymongo.synchronous.pool.Connection.command", refuse)
            with pytest.raises(OperationFailure):
                members.primary.delete_many({})
        assert not rendezvous_server.open_branches()

    @synchronous
    @in_thread
    def test_only_others_wait_for_an_open_transaction(self, members, client, rendezvous_server):
        members.catch_up()
        with client.request(), members.clients[0].start_session() as session, members.paused():
            with session.start_transaction():
                members.primary.insert_one({"_id": 5}, session=session)
                assert rendezvous_server.open_branches()
                before = reads_without_evidence().get("own_transaction", 0)
                assert members.secondary.find_one(5) is None
                assert reads_without_evidence()["own_transaction"] == before + 1
                with use_context(current_context()), pytest.raises(DeadlineExceeded):
                    members.primary.find_one(5)
            with pytest.raises(DeadlineExceeded):
                members.secondary.find_one(5)

    @pytest.mark.parametrize("has_left", [False, True])
    @pytest.mark.parametrize("ending", ["insert_one", "insert_many", "dropped"])
    @synchronous
    @in_thread
    def test_nobody_waits_for_a_transaction_that_cannot_commit(
        self, members, client, ending, has_left
    ):
        items, session = members.primary, members.clients[0].start_session()
        with ExitStack() as stack, client.request():
            stack.callback(members.clients[0].admin.command, "killSessions", [session.session_id])
            session.start_transaction()
            items.insert_one(row := {"_id": 5}, session=session)
            sent = dict(current_context().lineage.markers) if has_left else {}
            if ending == "dropped":
                del session
                gc.collect()
            else:
                with pytest.raises(OperationFailure, match="duplicate key"):
                    getattr(items, ending)([row] if "many" in ending else row, session=session)
            assert not (current_context().lineage or Lineage()).markers
            with suppress():
                until_sync(lambda: set(sent) <= members.markers(), timeout_s=None)
            if ending != "dropped":
                with pytest.raises(OperationFailure, match="aborted"):
                    session.commit_transaction()

    @synchronous
    @in_thread
    def test_an_old_snapshot_raises(self, members, client, rendezvous_server):
        items = members.primary
        with client.request(), members.clients[0].start_session() as session:
            with session.start_transaction():
                assert items.find_one(5, session=session) is None
                MongoDbShim(client, items, "posts", regions=["us"]).write({"_id": 5})
                rendezvous_server.become_visible("posts")
                with pytest.raises(StaleSnapshot):
                    items.find_one(5, session=session)
            with session.start_transaction():
                assert items.find_one(5, session=session)
                client.register_branch("other", regions=["us"])
                assert items.find_one(5, session=session)

    @in_thread
    def test_a_refused_marker_is_written_later(self, members, client, rendezvous_server):
        change = partial(members.admins[0].blog.command, "collMod", MARKER_TABLE)
        before = failed_markers().get("posts", 0)
        members.run(change(validator={"impossible": 1}))
        try:
            with client.request():
                assert members.run(members.primary.delete_many({})).deleted_count == 2
        finally:
            members.run(change(validator={}))
        assert failed_markers()["posts"] == before + 1
        (branch,) = rendezvous_server.open_branches()
        with suppress():
            until_sync(lambda: branch in members.markers(), timeout_s=None)

    @pytest.mark.parametrize("hello", [{}, {"arbiters": ["a:1"]}, {"maxWireVersion": 9}], ids=str)
    @synchronous
    @in_thread
    def test_no_marker_is_retried_for_a_write_that_an_election_may_have_lost(
        self, members, client, monkeypatch, hello
    ):
        def command(connection, database, sent, *more, **options):
            """Stands in for the replica sets whose default write concern is w=1."""
            answer = send(connection, database, sent, *more, **options)
            return answer | hello if database != "admin" and "hello" in sent else answer

        queued, retries, send = [], {}, Connection.command
        with monkeypatch.context() as patch:
            patch.setattr(Connection, "command", command)
            patch.setattr(MarkerRetries, "add", lambda *arguments: queued.append(arguments[2:]))
            patch.setattr(MarkerCollection, "insert", Mock(side_effect=OperationFailure("refused")))
            for concern in (None, 1, "majority"):
                with client.request():
                    members.primary.with_options(write_concern=WriteConcern(concern)).insert_one({})
                retries[concern] = queued.pop()
            with client.request(), members.clients[0].start_session() as session:
                session.start_transaction()
                members.primary.insert_one({}, session=session)
                assert current_context().lineage.markers  # A reader may wait from now on.
                session.abort_transaction()
            retries["aborted"] = queued.pop()
        members.elect_again()
        for _, _, retry in retries.values():
            members.run(outcome(retry))
        marked = [name for name, (branch, *_) in retries.items() if branch in members.markers()]
        assert marked == [*([] if hello else [None]), "majority", "aborted"]

    @in_thread
    def test_only_one_read_waits_for_a_stuck_secondary(self, members, monkeypatch, request, caplog):
        monkeypatch.setattr(checkpoints, "ANSWER_S", 60.0)
        rule = replace(POSTS, timeout=0.5, on_timeout="proceed")
        request.addfinalizer(MongoDbInstrumentor([rule], standalone=True).instrument().uninstrument)
        costs = Costs(monkeypatch, caplog)
        writer = members.connect_to_primary()  # The instrumentor knows only later clients.
        with members.paused():
            for key in (5, 6):
                with use_session(new_request()):
                    members.run(writer.blog.items.insert_one({"_id": key}))
                    before = costs.pauses
                    assert members.run(members.secondary.find_one(key)) is None
        members.run(writer.close())
        assert (costs.pauses - before, costs.counted) == (0, {"timeout": 2})

    @in_thread
    def test_a_fresh_read_sees_the_writes_of_other_clients(self, client, members, monkeypatch):
        monkeypatch.setattr(checkpoints, "ANSWER_S", 60.0)
        before = members.markers()
        with fresh():
            assert members.run(members.primary.count_documents({})) == 2
        assert members.markers() == before
        with ExitStack() as stack:
            with members.paused():
                members.run(members.primary.delete_many({}))
                stack.enter_context(fresh())
                with pytest.raises(DeadlineExceeded):
                    members.run(members.secondary.find_one())
                stack.enter_context(unseen := ExitStack())
                unseen.enter_context(suppress())
            unseen.close()
            assert members.run(members.secondary.find_one()) is None

    @synchronous
    @in_thread
    def test_a_distant_primary_gets_time_for_the_round_trips_of_a_checkpoint(
        self, members, monkeypatch
    ):
        async def read_limit(_):
            return get_timeout()

        monkeypatch.setattr("pymongo.server_description.ServerDescription.round_trip_time", 30.0)
        assert members.run(on_primary(members.clients[0], None, read_limit, 60.0)) > 10 * 30.0

    @in_thread
    def test_a_fresh_read_gives_up_on_a_silent_primary(self, client, members, monkeypatch):
        monkeypatch.setattr(checkpoints, "ANSWER_S", 0.2)
        pid = members.run(members.admins[0].admin.command("serverStatus"))["pid"]
        os.kill(pid, signal.SIGSTOP)
        try:
            with fresh(), pytest.raises(VisibilityUnknown, match="no checkpoint"):
                members.run(members.secondary.find_one())
        finally:
            os.kill(pid, signal.SIGCONT)

    @synchronous
    @pytest.mark.parametrize("is_fresh", [False, True], ids=["fallback", "checkpoint"])
    @in_thread
    def test_a_slow_primary_fails_no_call(self, servers, members, monkeypatch, request, is_fresh):
        def answer_slowly(*_):
            finished.append(is_over.wait(30))
            raise PyMongoError

        is_over, finished = threading.Event(), []
        request.addfinalizer(is_over.set)
        rule = replace(POSTS, when_late="primary", on_timeout="proceed", fresh=is_fresh)
        request.addfinalizer(MongoDbInstrumentor([rule], standalone=True).instrument().uninstrument)
        both = MongoClient(servers.uri("eu"), readPreference="secondary")
        with both, members.paused(), use_session(new_request()):
            both.blog.items.insert_one({"_id": 5})
            for step in ("insert", "ping"):
                monkeypatch.setattr(MarkerCollection, step, answer_slowly)
            hurry(monkeypatch)
            assert both.blog.items.find_one(5) is None
        assert not finished

    @in_thread
    def test_failed_writes(self, members, client, rendezvous_server):
        with client.request():
            with pytest.raises(DuplicateKeyError):
                members.run(members.primary.insert_one({"_id": 1}))
            members.run(play(members.primary, [("abort", writes(3)[:1])]))
            assert not rendezvous_server.open_branches()
            rendezvous_server.fail_next(Unavailable("no node answers"), "register_branch")
            with confirm_writes(), pytest.raises(Unavailable) as caught:
                members.run(members.primary.insert_one({"_id": 3}))
            assert WRITTEN in caught.value.__notes__

    @synchronous
    @in_thread
    def test_a_shim_changes_the_right_document(self, members, client, rendezvous_server):
        shim = MongoDbShim(client, members.primary, "posts", regions=["us"])
        for selected, options in (
            ({"_id": 0, "lines.k": 2}, {}),
            ({"lines.k": 2}, {"sort": {"_id": 1}}),
            ({"name": "ANN", "lines.k": 2}, {"collation": IGNORING_CASE}),
        ):
            members.reset()
            with client.request():
                for _ in range(BRANCHES_PER_ITEM_MAX + 2):
                    branch = shim.update(selected, {"$inc": {"lines.$.n": 1}}, **options)
                    assert rendezvous_server.become_visible("posts") == [branch]
            first, second = members.primary.find()
            assert first["lines"][2]["n"] == BRANCHES_PER_ITEM_MAX + 2
            assert len(first["_rv"]) <= BRANCHES_PER_ITEM_MAX
            assert second == document(1)

    @synchronous
    @in_thread
    def test_a_shim_marks_the_last_document_that_it_has_inserted(
        self, members, client, rendezvous_server
    ):
        shim = MongoDbShim(client, members.primary, "posts", regions=["us"])
        for ordered, ids, marked in (
            (True, [0, 2], []),
            (True, [2, 3, 0, 4], [3]),
            (False, [5, 0, 6, 1], [6]),
            (False, [0, 1], []),
        ):
            before = len(rendezvous_server.open_branches())
            with client.request(), pytest.raises(PyMongoError):
                shim.insert_many([{"_id": one} for one in ids], ordered=ordered)
            new = rendezvous_server.open_branches()[before:]
            assert members.primary.distinct("_id", {"_rv.id": {"$in": new}}) == marked
            assert len(new) == len(marked)

    @pytest.mark.parametrize("members", [AsyncMongoClient], indirect=True)
    async def test_monitors_find_the_markers(self, servers, members, client, rendezvous_server):
        whole = MongoDbProbe([f"mongodb://monitor:any@{servers.address('eu')}/blog"])
        assert not await whole.check()
        feed = whole.follow(whole.endpoints[0], "posts")
        await anext(feed)
        with client.request():
            await members.primary.delete_many({})
        (branch,) = rendezvous_server.open_branches()
        while branch not in await anext(feed):
            pass
        await feed.aclose()
        assert branch in [one.branch_id async for batch in whole.list_markers() for one in batch]
        await whole.close()
        async with probe_in(servers, "us") as of_a_collection:
            await wait_until_found(of_a_collection, {branch})
