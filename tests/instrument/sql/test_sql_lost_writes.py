"""Readers and monitors release a SQL write once it has ended without its marker, and never earlier.

An ordinary user writes and reads. An administrator's KILL stands in for the death of a writer,
whose hooks do not learn of it. The tests move the readers' clock, so that a write is old at once.
"""

from __future__ import annotations

from contextlib import suppress as ignore

import pytest
from sql_rig import BOTH, BUMP, INSERT, READ, ROWS, is_held, using
from support.command_line import invoke
from support.generated_rules import Costs
from support.waiting import until_sync

from rendezvous_raft import RendezvousContext, current_context, use_context
from rendezvous_raft.base.settings.servers import Server
from rendezvous_raft.context import use_session
from rendezvous_raft.context.lineage import Lineage
from rendezvous_raft.instrument import suppress
from rendezvous_raft.instrument.request.incoming import new_request
from rendezvous_raft.instrument.sqlalchemy import _SqlAlchemyLink
from rendezvous_raft.monitor.ports import PendingBranch, ProbeError
from rendezvous_raft.monitor.primaries import connected
from rendezvous_raft.tracking.checkpoints import checkpoint_queue as checkpoints
from rendezvous_raft.tracking.reads import lost_writes, stuck_replicas
from rendezvous_raft.tracking.writes.write import recent_writes

pytestmark = pytest.mark.slow

WITHOUT_ADAPTER = ["postgresql+pg8000", "mysql+asyncmy"]
under_a_sqlalchemy_rule = pytest.mark.parametrize("is_in_driver", [False], ids=["rule"])


class Writer:
    """Begins a transaction, and sends a message from within it."""

    def __init__(self, rig, *first):
        with pytest.MonkeyPatch.context() as patch:  # asyncpg would notice the end of its session.
            patch.setattr(rig, "driver", "psycopg" if rig.driver == "asyncpg" else rig.driver)
            self.rig, self.connection = rig, rig.connect(autocommit=False)
        self.session = new_request()
        with use_session(self.session):
            for statement in (*first, INSERT):
                self.connection.execute(statement)
            self.message = current_context()
        ((self.marker, _),) = self.message.lineage.markers
        ask = "SELECT CONNECTION_ID()" if rig.servers.is_mysql else "SELECT pg_backend_pid()"
        ((self.number,),) = self.connection.execute(ask)
        recent_writes.__init__()  # Readers are in another process.

    def kill(self):
        is_mysql, number = self.rig.servers.is_mysql, self.number
        self.rig.sql(f"KILL {number}" if is_mysql else f"SELECT pg_terminate_backend({number})")
        sessions = (
            "information_schema.processlist WHERE id" if is_mysql else "pg_stat_activity WHERE pid"
        )
        until_sync(lambda: not self.rig.sql(f"SELECT 1 FROM {sessions} = {number}"))  # noqa: S608

    def close(self):
        with ignore(Exception):  # tidy: allow swallowing: some drivers report the dead session
            self.connection.close()

    def is_awaited(self, message=None, region="eu"):
        reader = self.rig.connect(region)
        with use_context(message or self.message):
            return is_held(reader)


@pytest.fixture
def is_in_driver():
    return True


@pytest.fixture
def costs(rig, is_in_driver, monkeypatch, caplog):
    monkeypatch.setattr(checkpoints, "ANSWER_S", 60.0)
    monkeypatch.setattr(stuck_replicas, "REFRESH_S", 0.0)
    monkeypatch.setattr(lost_writes, "AGAIN_S", 0.0)
    rig.instrument(standalone=True, is_in_driver=is_in_driver)
    if rig.servers.kind == "oracle":
        rig.sql("GRANT REPLICATION CLIENT ON *.* TO app")
    if rig.servers.is_mysql:  # `monitor schema` stores this id.
        rig.sql("INSERT INTO rendezvous_branches (branch_id) VALUES ('=origin:001234567890')")
    (costs := Costs(monkeypatch, caplog)).age_writes(5)
    return costs


def losses(costs):
    return sum("Its data may be gone" in one for one in costs.warnings)


def kind_of(rig):
    return "mysql" if rig.servers.is_mysql else "postgres"


def as_monitor(rig, marker, url=""):
    server = Server(kind=kind_of(rig), url=url or rig.servers.urls["eu"])
    with suppress(), connected(server, for_cluster=True) as primary:
        return primary.release_lost([PendingBranch(marker)], list)


@using([*BOTH, "psycopg2", "asyncpg", "postgresql+psycopg"])
def test_readers_wait_for_an_open_transaction_until_its_writer_has_died(rig, costs):
    # semantics: E1, E2, E3
    writer = Writer(rig)
    assert writer.is_awaited()
    assert as_monitor(rig, writer.marker) == []
    writer.kill()
    assert writer.is_awaited(region="us"), "the replica has yet to get the new marker"
    assert not writer.is_awaited()
    rig.servers.replicate()
    assert not writer.is_awaited(region="us")
    assert (losses(costs), as_monitor(rig, writer.marker)) == (1, [])
    writer.close()


@under_a_sqlalchemy_rule
@using(["postgresql+psycopg2", "postgresql+asyncpg", "mysql+pymysql", "mysql+mysqldb"])
def test_a_reader_under_a_sqlalchemy_rule_releases_a_killed_writer(rig, costs):
    writer = Writer(rig)
    assert writer.is_awaited()
    writer.kill()
    assert writer.is_awaited(region="us"), "the replica has yet to get the new marker"
    rig.servers.replicate()
    with use_context(writer.message):
        assert rig.connect("us", autocommit=False).execute(READ) == []
    assert losses(costs) == 1
    writer.close()


@under_a_sqlalchemy_rule
@using(WITHOUT_ADAPTER)
def test_a_monitor_releases_a_killed_writer_whose_driver_has_no_adapter(rig, costs):
    writer = Writer(rig)
    assert as_monitor(rig, writer.marker) == []
    writer.kill()
    assert as_monitor(rig, writer.marker) == [writer.marker]
    assert not writer.is_awaited()
    writer.close()


@under_a_sqlalchemy_rule
@using(["mysql+pymysql", "mysql+asyncmy"])
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_a_transaction_on_a_session_that_a_raw_ping_has_opened_is_not_released(rig, costs):
    writer = Writer(rig)
    connection = writer.connection
    with use_session(writer.session):
        connection.end("commit")
        connection.execute(BUMP)  # From now on, the connection keeps its `WriteTarget`.
        connection.end("commit")
    pooled = getattr(connection.raw, "sync_connection", connection.raw).connection
    writer.kill()
    rig.done(pooled.driver_connection.ping(True))
    with use_session(new_request()):
        connection.execute(BUMP)
        ((marker, _),) = current_context().lineage.markers
    assert as_monitor(rig, marker) == []


@under_a_sqlalchemy_rule
@using(WITHOUT_ADAPTER)
def test_a_driver_without_an_adapter_names_no_session_behind_a_pooler(rig, costs, monkeypatch):
    """A wrong number in the handshake stands in for the pooler."""
    monkeypatch.setattr(_SqlAlchemyLink, "backend", lambda _: 2**31 - 1)
    writer = Writer(rig)
    assert as_monitor(rig, writer.marker) == []
    with use_session(writer.session):
        writer.connection.end("commit")
    rig.servers.replicate()
    for autocommit in True, False:
        with use_context(writer.message):
            assert rig.connect("us", autocommit=autocommit).execute(READ) == ROWS


@using(BOTH)
def test_a_monitor_with_another_user_sees_when_the_session_is_gone(rig, costs):
    rig.sql("CREATE USER watcher", "GRANT SELECT, INSERT ON rendezvous_branches TO watcher")
    if rig.servers.kind == "oracle":
        rig.sql("GRANT REPLICATION CLIENT ON *.* TO watcher")
    if not rig.servers.is_mysql:
        rig.callback(rig.sql, "DROP OWNED BY watcher", "DROP USER watcher")
    writer, url = Writer(rig), rig.servers.urls["eu"].replace("app@", "watcher@")
    assert as_monitor(rig, writer.marker, url) == []
    writer.kill()
    assert [as_monitor(rig, writer.marker, url) for _ in range(2)] == [[writer.marker], []]
    assert not writer.is_awaited()


@using(["psycopg"])
def test_a_monitor_finds_the_primary_among_the_hosts_of_its_url(rig, costs):
    (writer := Writer(rig)).kill()
    primary, replica = rig.servers.pair
    url = rig.servers.urls["eu"].replace(primary, f"{replica},{primary}")
    url += "?target_session_attrs=read-write"
    assert as_monitor(rig, writer.marker, url) == [writer.marker]


@using(BOTH)
def test_no_other_shard_takes_the_session_for_its_own(rig, costs):
    (writer := Writer(rig)).kill()
    if rig.servers.is_mysql:
        rig.sql("UPDATE rendezvous_branches SET branch_id = CONCAT(branch_id, 'Z')")
        assert as_monitor(rig, writer.marker) == []
    else:
        rig.sql("CREATE DATABASE other")
        rig.callback(rig.sql, "DROP DATABASE other")
        url = rig.servers.admin_urls["eu"].rpartition("/")[0] + "/other"
        with suppress():
            invoke("monitor schema --datastore postgres --apply --endpoint", url)
        assert as_monitor(rig, writer.marker, url) == []


@using(["pymysql"])
def test_a_stopped_and_writable_replica_gets_no_marker(rig, costs):
    rig.servers.replicate()
    stop, start = (
        f"{verb} {'REPLICA' if rig.servers.kind == 'oracle' else 'SLAVE'}"
        for verb in ("STOP", "START")
    )
    rig.sql(stop, "SET GLOBAL read_only = 0", region="us")
    rig.callback(rig.sql, "SET GLOBAL read_only = 1", start, region="us")
    writer, url = Writer(rig), rig.servers.urls["us"]
    with pytest.raises(ProbeError, match="writable replica"):
        as_monitor(rig, writer.marker, url)
    assert writer.is_awaited(region="us")
    assert writer.marker not in rig.servers.markers("us")


@using(BOTH)
def test_a_prepared_transaction_outlives_its_session(rig, costs):
    # semantics: E2.1
    is_mysql = rig.servers.is_mysql
    writer = Writer(rig, *["XA START 'x'"] * is_mysql)
    with suppress():  # Without hooks, it has no marker whose lock would protect it.
        for step in ["XA END 'x'", "XA PREPARE 'x'"] if is_mysql else ["PREPARE TRANSACTION 'x'"]:
            writer.connection.execute(step)
    writer.kill()
    try:
        assert writer.is_awaited()
        assert as_monitor(rig, writer.marker) == []
    finally:
        rig.sql("XA ROLLBACK 'x'" if is_mysql else "ROLLBACK PREPARED 'x'")


@using(BOTH)
def test_after_a_restore_readers_wait_until_the_writers_session_is_gone(rig, costs):
    writer = Writer(rig)
    with use_session(writer.session):
        writer.connection.end("commit")
        message = current_context()
    rig.sql("DELETE FROM items", "DELETE FROM rendezvous_branches WHERE branch_id LIKE 'shop%'")
    recent_writes.__init__()
    assert writer.is_awaited(message)
    writer.kill()
    for _ in range(2):
        with use_context(message):
            assert rig.connect().execute(READ) == []
    assert (losses(costs), costs.counted) == (1, {})


@using(["psycopg"])
def test_the_command_refuses_an_open_transaction(rig, costs):
    writer = Writer(rig)
    with suppress():
        command = f"monitor release {writer.marker} --datastore postgres --endpoint"
        refused = invoke(command, rig.servers.urls["eu"])
    assert (refused.exit_code, "is within a transaction" in refused.output) == (1, True)
    assert writer.marker not in rig.servers.markers()


@using(["psycopg"])
def test_the_command_does_not_hang_on_a_prepared_transaction(rig, costs):
    writer = Writer(rig)
    with use_session(writer.session):
        writer.connection.execute("PREPARE TRANSACTION 'x'")
    rig.callback(rig.sql, "ROLLBACK PREPARED 'x'")
    writer.kill()
    with suppress():
        command = f"monitor release {writer.marker} --datastore postgres --endpoint"
        assert invoke(command, rig.servers.urls["eu"]).exit_code == 1


@using(["psycopg"])
def test_a_subscription_to_other_tables_stops_no_release(rig, costs):
    source = "CONNECTION 'host=127.0.0.1' PUBLICATION old WITH (connect = false, slot_name = NONE)"
    rig.sql(f"CREATE SUBSCRIPTION old {source}")
    rig.callback(rig.sql, "DROP SUBSCRIPTION old")
    rig.sql(  # A stand-in for the first copy of a table.
        "INSERT INTO pg_subscription_rel SELECT oid, 'posts'::regclass, 'r' FROM pg_subscription"
    )
    (first := Writer(rig)).kill()
    assert as_monitor(rig, first.marker) == [first.marker]
    (second := Writer(rig)).kill()
    assert not second.is_awaited()


@using(["mysqlclient"], always="mysqlclient")
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_a_transaction_on_a_session_that_the_driver_has_replaced_is_not_released(rig, costs):
    writer = Writer(rig)
    writer.kill()
    with use_session(writer.session):
        with ignore(Exception):  # tidy: allow swallowing: it reports the lost transaction once
            writer.connection.raw.ping(True)
        writer.connection.raw.ping(True)
        writer.connection.execute(INSERT)
        markers = [one for one, _ in current_context().lineage.markers if one != writer.marker]
    assert [as_monitor(rig, one) for one in markers] == [[]]


@using(["psycopg"])
def test_a_context_that_hides_an_open_transaction_releases_nobody(rig, costs):
    """A middleware may drop the field that it does not know."""
    writer = Writer(rig)
    lineage = Lineage(writer.message.lineage.markers)
    assert writer.is_awaited(RendezvousContext("old", lineage=lineage))
    with use_session(writer.session):
        writer.connection.end("commit")
    with use_context(writer.message):
        assert rig.connect().execute(READ) == ROWS


@using(BOTH)
def test_behind_a_pooler_only_the_command_releases_readers(rig, costs, monkeypatch):
    """A wrong number in the handshake stands in for the pooler."""
    from rendezvous_raft.instrument.sql.adapters import libpq, mysql

    with monkeypatch.context() as patch:
        for link in libpq.LibpqLink, mysql.MysqlLink:
            patch.setattr(link, "backend", lambda _: 2**31 - 1)
        with use_session(new_request()):
            rig.connect().execute(BUMP)
        (writer := Writer(rig)).kill()
    assert writer.is_awaited()
    assert as_monitor(rig, writer.marker) == []
    command = f"monitor release {writer.marker} --datastore {kind_of(rig)} --endpoint"
    with suppress():
        refused, first, again = (invoke(command, rig.servers.urls[x]) for x in ("us", "eu", "eu"))
    assert (refused.exit_code, "is a replica" in refused.output) == (1, True)
    assert ("added" in first.output, "already there" in again.output) == (True, True)
    assert not writer.is_awaited()
