"""Writes such as UPDATE ... FROM wait on a replica, and add no round trip on a primary."""

from __future__ import annotations

from functools import partial

import pytest
from sql_rig import BOTH, INSERT, Proxy, is_held, using
from support.generated_rules import Costs

from rendezvous_raft import RendezvousContext, current_context, use_context
from rendezvous_raft.context import use_session
from rendezvous_raft.instrument.request.incoming import new_request
from rendezvous_raft.instrument.sql.language import catalog
from rendezvous_raft.tracking.writes.write import recent_writes

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

TOTALS = "CREATE TABLE totals AS SELECT 1 AS id, 7 AS n"
POSTGRES = [
    "UPDATE totals SET n = items.n FROM items WHERE items.id = totals.id",
    "MERGE INTO totals USING items ON items.id = totals.id WHEN MATCHED THEN UPDATE SET n = 1",
    "DELETE FROM totals USING items WHERE items.id = totals.id",
    "CREATE TABLE kept AS SELECT * FROM items",
    "CREATE MATERIALIZED VIEW shown AS TABLE items",
]
MYSQL = [
    "UPDATE totals JOIN items USING (id) SET totals.n = items.n",
    "UPDATE totals, items SET totals.n = 1 WHERE items.id = totals.id",
    "DELETE totals FROM totals JOIN items USING (id)",
    "CREATE TABLE kept SELECT * FROM items",
]


def after_a_write(rig):
    """Enters a request whose context names a write of another process."""
    with use_session(new_request()):
        rig.connect().execute(INSERT)
        text = current_context().encode()
    recent_writes.__init__()
    return use_context(RendezvousContext.decode(text))


@using(["psycopg"])
def test_they_wait_on_a_logical_subscriber(rig, subscriber):
    connect = partial(rig.connect, url=subscriber.url)
    connect().execute(TOTALS)
    connect().execute("CREATE MATERIALIZED VIEW earlier AS TABLE items")
    rig.instrument(standalone=True)
    writer, in_snapshot = connect(), connect()
    refresh = "REFRESH MATERIALIZED VIEW earlier"
    with after_a_write(rig):
        assert [text for text in [*POSTGRES, refresh] if not is_held(writer, text)] == []
        in_snapshot.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
        assert is_held(in_snapshot, POSTGRES[0])
        subscriber.replicate()
        assert in_snapshot.execute(POSTGRES[0]) == 1, "the wait has not fixed the snapshot"
        in_snapshot.execute("COMMIT")
        assert [writer.execute(text) for text in POSTGRES] == [1] * len(POSTGRES)
        writer.execute(refresh)
        assert writer.execute("SELECT id FROM earlier") == [(1,)]


@using(["pymysql"])
@pytest.mark.parametrize("read_only", ["ON", "OFF"])
def test_they_wait_on_a_replica_of_mysql(rig, read_only):
    on_replica = partial(rig.sql, region="us")
    on_replica(TOTALS, f"SET GLOBAL read_only = {read_only}")
    rig.callback(on_replica, "DROP TABLE IF EXISTS totals, kept", "SET GLOBAL read_only = ON")
    rig.instrument(standalone=True)
    writer = rig.connect(url=rig.servers.admin_urls["us"])
    with after_a_write(rig):
        assert [text for text in MYSQL if not is_held(writer, text)] == []
        rig.servers.replicate()
        assert [writer.execute(text) for text in MYSQL] == [1] * len(MYSQL)


@using(BOTH)
@pytest.mark.parametrize("autocommit", [True, False])
@pytest.mark.parametrize("fresh", [False, True])
def test_on_a_primary_they_cost_what_a_plain_write_costs(
    rig, autocommit, fresh, monkeypatch, caplog
):
    monkeypatch.setattr(catalog, "FRESH_S", float("inf"))
    rig.sql(TOTALS)
    rig.callback(rig.sql, "DROP TABLE totals")
    proxy, costs = rig.enter_context(Proxy(rig.servers.urls["eu"])), Costs(monkeypatch, caplog)
    rig.instrument(standalone=True, fresh=fresh)
    writer = rig.connect(url=proxy.url, autocommit=autocommit)
    if not rig.servers.is_mysql:
        writer.raw.prepare_threshold = None

    def round_trips(text):
        rig.sql("DELETE FROM items")
        with after_a_write(rig):
            before = proxy.round_trips
            writer.execute(text)
            writer.end("commit")
            return proxy.round_trips - before

    texts = (MYSQL if rig.servers.is_mysql else POSTGRES)[:3]
    round_trips(texts[0])  # The process asks the server about itself.
    plain = round_trips("UPDATE totals SET n = 2")
    assert list(map(round_trips, texts)) == [plain] * len(texts)
    assert (costs.counted, costs.warnings) == ({}, [])
