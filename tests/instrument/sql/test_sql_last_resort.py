"""With generated rules, reads whose evidence cannot come neither fail nor keep waiting.

`rig.connect()` leads to the primary, and `rig.connect("us")` to a replica that gets no new writes.
`costs` shows what the reads have cost: `pauses` counts their waits, `counted` has the reads without
evidence by reason, and `warnings` has the log lines.
"""

from __future__ import annotations

from contextlib import contextmanager
from types import SimpleNamespace

import freezegun
import pytest
from sql_rig import (
    BOTH,
    BUMP,
    INSERT,
    READ,
    ROWS,
    Proxy,
    address_of,
    is_held,
    keep_on_replica,
    using,
)
from support.generated_rules import Costs, generated
from support.slow_primary import hurry
from support.waiting import until_sync

from rendezvous_raft import RendezvousContext, current_context
from rendezvous_raft.base.system import clock
from rendezvous_raft.context import serving
from rendezvous_raft.context.deadline import note_timeout
from rendezvous_raft.context.lineage import CUT_OFF, Lineage
from rendezvous_raft.instrument import receiving
from rendezvous_raft.instrument.request.incoming import IncomingPolicy
from rendezvous_raft.propagation import context_headers, signatures, update_context
from rendezvous_raft.propagation.calls import CallDetails, IncomingCall
from rendezvous_raft.propagation.cookie import BrowserCookie
from rendezvous_raft.propagation.edge import http_headers
from rendezvous_raft.tracking import primary_liveness
from rendezvous_raft.tracking.checkpoints import checkpoint_queue as checkpoints
from rendezvous_raft.tracking.writes.write import recent_writes

pytestmark = pytest.mark.slow

COOKIE = BrowserCookie(secret="of this test", timeout_s=0.2, max_age_s=600)  # noqa: S106
EDGE = IncomingPolicy(start_requests=True, cookie=COOKIE, secret=COOKIE.secret)
BRIEF = generated() | {"timeout": 0.2}


@pytest.fixture
def costs(monkeypatch, caplog):
    return Costs(monkeypatch, caplog)


@pytest.fixture(autouse=True)
def _signing():
    """Makes the calls of these tests those of an own service."""
    signatures.sign_with(COOKIE.secret)
    yield
    signatures.sign_with("")


@contextmanager
def called(headers=(), cookies=""):
    """Runs the block as a page view that has arrived with these headers or cookies."""
    details = CallDetails(headers, cookies=cookies, method="GET", is_browser=True)
    call = IncomingCall(details, on_dropped=None, start_request=None, admission=EDGE)
    with serving(call.session):
        yield call


def post(writer):
    """Writes in a request. Returns its cookie, and a message that it has sent."""
    with called() as call:
        writer.execute(INSERT)
        return http_headers(call, is_secure=False)[0][1].partition(";")[0], context_headers()


@pytest.mark.parametrize("standalone", [True, False])
@using(["psycopg"])
def test_services_do_not_wait_for_the_transaction_of_their_caller(rig, costs, standalone):
    rig.instrument(standalone=standalone, **generated())
    writer, reader = rig.connect(autocommit=False), rig.connect("us")
    with called():
        writer.execute(INSERT)
        with called(context_headers()):
            assert reader.execute(READ) == []
            with called(context_headers()):
                assert reader.execute(READ) == []
        writer.end("commit")
        assert current_context().lineage.uncommitted is None
    assert (costs.pauses, costs.counted.total()) == (0, 2)
    (warning,) = costs.warnings
    assert "commit first" in warning


@using(BOTH)
def test_a_task_waits_for_a_long_transaction_and_then_proceeds(rig, costs):
    rig.instrument(standalone=True, **generated() | {"timeout": 1})
    _, message = post(writer := rig.connect(autocommit=False))
    costs.age_writes(30)
    with receiving(message):
        assert rig.connect().execute(READ) == []
        assert current_context().lineage.uncommitted == (), "what the task calls waits too"
    writer.end("commit")
    assert costs.pauses
    assert costs.counted == {"timeout": 1}


@using(["psycopg"])
def test_raise_still_fails_a_call_from_an_open_transaction(rig):
    rig.instrument(standalone=True, **BRIEF | {"on_timeout": "raise"})
    _, headers = post(writer := rig.connect(autocommit=False))
    with called(headers):
        assert is_held(rig.connect())
    writer.end("commit")


@using(BOTH)
def test_a_page_does_not_wait_for_the_outer_transaction_of_a_test(rig, costs):
    rig.instrument(standalone=True, **generated())
    cookie, _ = post(writer := rig.connect(autocommit=False))
    with called(cookies=cookie):
        assert rig.connect().execute(READ) == []
    writer.end("rollback")
    assert (costs.pauses, costs.counted) == (0, {"cookie": 1})


@using([*BOTH, "asyncpg", "postgresql+psycopg"])
def test_a_missing_table_costs_one_warning(rig, costs):
    pairs = rig.servers.needed_pairs
    rig.instrument(standalone=True, is_in_driver=True, pairs=pairs, **generated())
    rig.sql("ALTER TABLE rendezvous_branches RENAME TO renamed")
    if rig.driver != "asyncpg":  # A thread that still retried would keep the next test's log empty.
        rig.callback(until_sync, rig.servers.markers)
    rig.callback(rig.sql, "ALTER TABLE renamed RENAME TO rendezvous_branches")
    rig.servers.replicate()
    _, message = post(rig.connect())
    recent_writes.__init__()  # as in another process
    for region in ["eu", "us"] * 2:
        with receiving(message):
            # If the servers hide their replication, only markers can prove a primary for fallback.
            is_stale = region == "us" and bool(pairs)
            assert rig.connect(region).execute(READ) == ([] if is_stale else ROWS)
    assert (costs.pauses, costs.counted) == (0, {"cannot_know": 4})
    (warning,) = costs.warnings
    assert "--apply-schema" in warning


def post_and_leave(rig):
    """Posts on a connection that then ends, as it does in a restore or a switchover."""
    is_mysql, writer = rig.servers.is_mysql, rig.connect()
    ((number,),) = writer.execute(
        "SELECT CONNECTION_ID()" if is_mysql else "SELECT pg_backend_pid()"
    )
    sent = post(writer)
    if "+" in rig.driver:
        writer.raw.invalidate()
    writer.close()
    sessions = (
        "information_schema.processlist WHERE id" if is_mysql else "pg_stat_activity WHERE pid"
    )
    until_sync(lambda: not rig.sql(f"SELECT 1 FROM {sessions} = {number}"))  # noqa: S608
    return sent


def lose_write(rig, *, leaves=False):
    """Stands in for a restore: removes a write and its marker."""
    sent = post_and_leave(rig) if leaves else post(rig.connect())
    rig.sql("DELETE FROM items", "DELETE FROM rendezvous_branches WHERE branch_id LIKE 'shop%'")
    rig.servers.replicate()
    recent_writes.__init__()
    return sent


@using(["psycopg", "postgresql+psycopg", "mysql+pymysql"])
def test_nobody_waits_for_a_write_that_the_primary_has_lost(rig, costs, monkeypatch):
    monkeypatch.setattr(checkpoints, "ANSWER_S", 60.0)
    rig.instrument(
        standalone=True, is_in_driver=True, pairs=rig.servers.needed_pairs, **generated()
    )
    with called():  # The first write gives the database the id that later origins name.
        rig.connect().execute(BUMP)
    cookie, message = lose_write(rig, leaves=True)
    costs.age_writes(5)
    reader = rig.connect("us" if "+" in rig.driver else "eu")
    for block in (receiving(message), called(cookies=cookie), receiving(message)):
        with block:
            assert reader.execute(READ) == []
    assert (costs.pauses, costs.counted) == (1, {}), "one pause precedes the new marker"
    (warning,) = costs.warnings
    assert "restore" in warning


@using([*BOTH, "asyncpg", "postgresql+psycopg", "mysql+pymysql"])
def test_a_marker_that_a_switchover_has_refused_costs_no_page_its_evidence(rig, costs, monkeypatch):
    monkeypatch.setattr(checkpoints, "ANSWER_S", 60.0)
    rig.instrument(
        standalone=True, is_in_driver=True, pairs=rig.servers.needed_pairs, **generated()
    )
    with called():  # The first write gives the database the id that later origins name.
        rig.connect().execute(BUMP)
    cookie, _ = post_and_leave(rig)
    rig.sql("DELETE FROM rendezvous_branches WHERE branch_id LIKE 'shop%'")  # as if it was refused
    recent_writes.__init__()
    costs.age_writes(5)
    reader = rig.connect("us")
    rig.servers.replicate()
    with called(cookies=cookie):
        assert reader.execute(READ) == ROWS
    rig.servers.replicate()
    for _ in range(2):
        with called(cookies=cookie):
            assert reader.execute(READ) == ROWS
    # The replica gets the new marker only after the first page, which falls back instead.
    assert not costs.counted
    assert sum("Its data may be gone" in one for one in costs.warnings) == 1


@using([*BOTH, "psycopg2", "asyncpg"])
def test_calls_stop_waiting_for_a_stuck_replica_but_not_after_a_lost_write(rig, costs, monkeypatch):
    def pauses(headers, arrive=called):
        before = costs.pauses
        with arrive(headers):
            assert reader.execute(READ) == []
        return costs.pauses - before

    monkeypatch.setattr(checkpoints, "ANSWER_S", 60.0)
    keep_on_replica(monkeypatch)
    # The budget bounds the pauses for checkpoints. This test counts those for markers.
    rig.instrument(standalone=True, **generated() | {"timeout": 1, "fresh": False})
    reader = rig.connect("us")
    pauses(lose_write(rig)[1])
    _, message = post(rig.connect())
    assert pauses(message) > 0
    assert pauses(message) == 0
    assert pauses(message, receiving) > 0, "a queue keeps waiting"
    assert costs.counted == {"timeout": 4}
    rig.servers.replicate()
    with called():
        rig.connect().execute("DELETE FROM items")
        before = costs.pauses
        assert reader.execute(READ) == ROWS
    assert costs.pauses > before


@using(BOTH)
def test_the_search_for_a_slow_primary_ends_before_the_caller_gives_up(rig, costs, monkeypatch):
    monkeypatch.setattr(checkpoints, "ANSWER_S", 1_000.0)
    keep_on_replica(monkeypatch)
    primary = rig.enter_context(Proxy(rig.servers.urls["eu"]))
    servers = [f"{address_of(url)}/*" for url in (primary.url, rig.servers.urls["us"])]
    rig.instrument(standalone=True, **BRIEF | {"servers": servers})
    _, message = post(rig.connect(url=primary.url))
    reader, trips, real = rig.connect("us"), primary.round_trips, clock.monotonic
    # A stand-in for distance: for the search, each round trip to the primary takes 200 s.
    slow = SimpleNamespace(monotonic=lambda: real() + 200 * (primary.round_trips - trips))
    monkeypatch.setattr(primary_liveness, "clock", slow)
    with called(message) as call:
        note_timeout(call.session, 2_000)
        assert reader.execute(READ) == []
    assert costs.counted == {"timeout": 1}
    assert "the caller's deadline allows no longer wait for the primary" in costs.warnings[0]


@pytest.mark.parametrize("silent_from", [b"", b"rendezvous_branches"], ids=["login", "markers"])
@using(BOTH)
def test_a_checkpoint_that_never_finishes_fails_no_call(rig, costs, monkeypatch, silent_from):
    primary = rig.enter_context(Proxy(rig.servers.urls["eu"]))
    servers = [f"{address_of(url)}/*" for url in (primary.url, rig.servers.urls["us"])]
    rig.instrument(standalone=True, **BRIEF | {"servers": servers, "fresh": True})
    post(rig.connect(url=primary.url))
    reader, primary.silent_from = rig.connect("us"), silent_from
    with called():
        hurry(monkeypatch)
        assert reader.execute(READ) == []
    assert costs.counted == {"no_checkpoint": 1}
    assert "the caller's deadline allows no longer wait" in costs.warnings[0]


@using(["psycopg"])
def test_a_copy_does_not_wait_for_the_writes_of_its_original(rig, costs):
    rig.instrument(standalone=True, **generated())
    post(rig.connect())
    with called():
        rig.connect().execute(BUMP)
        ((_, origin),) = current_context().lineage.markers
    rig.servers.replicate()
    # A stand-in for the original: the same stored id, on a server with another name.
    kind, _, rest = origin.split(".", 2)
    context = RendezvousContext("r", lineage=Lineage((("shop-1", f"{kind}.0.{rest}"),)))
    for region in ("eu", "us"):
        with receiving(context.to_headers()):
            assert rig.connect(region).execute(READ)
    assert (costs.pauses, costs.counted) == (0, {"timeout": 2})
    (warning,) = costs.warnings
    assert "copied" in warning


@using(["psycopg"])
def test_a_full_context_costs_nothing_on_the_primary(rig, costs):
    rig.instrument(standalone=True, **generated())
    primary = rig.connect()
    with called():
        for headers in [context_headers()] * 80:
            with called(headers) as part:
                primary.execute(BUMP)
            update_context(part.response_headers())
        recent_writes.__init__()
        for _ in range(2):
            with called(context_headers()) as callee:
                assert CUT_OFF in callee.session.writes.unnamed
                assert primary.execute(READ) == []
                primary.execute(BUMP)
        update_context(callee.response_headers())
        assert primary.execute(READ) == []
    assert (costs.pauses, costs.counted, costs.warnings) == (0, {}, [])


@using(["psycopg", "asyncpg"])
def test_a_wait_ends_under_a_frozen_clock(rig, costs, monkeypatch):
    keep_on_replica(monkeypatch)
    rig.instrument(standalone=True, **BRIEF)
    writer, reader = rig.connect(), rig.connect("us")
    with freezegun.freeze_time("2020-01-01"), called():
        writer.execute(INSERT)
        assert reader.execute(READ) == []
    assert costs.counted == {"timeout": 1}
