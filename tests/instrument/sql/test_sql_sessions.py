"""Internal statements leave no trace in a session, and no read waits for an impossible write."""
# ruff: noqa: S608

from __future__ import annotations

import asyncio
import re
from urllib.parse import urlsplit

import asyncpg
import pytest
import sqlalchemy
import wrapt
from sql_rig import BOTH, BUMP, INSERT, MYSQL, POSTGRES, READ, ROWS, Proxy, is_held, long, using
from sqlalchemy.orm import DeclarativeBase, Session
from support.waiting import until_sync

from rendezvous_raft import RendezvousContext, current_context, use_context
from rendezvous_raft.base.system import once
from rendezvous_raft.context import use_session
from rendezvous_raft.context.lineage import Lineage
from rendezvous_raft.instrument import checkpoint_async
from rendezvous_raft.instrument.request.incoming import new_request
from rendezvous_raft.shims.sql import AsyncSqlShim, SqlShim
from rendezvous_raft.tracking.writes.write import recent_writes

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]
in_both_modes = pytest.mark.parametrize("standalone", [False, long(True)])


def request(rig, *, standalone):
    return use_session(new_request()) if standalone else rig.client.request()


def elsewhere(text):
    """Receives a context as another process does, which knows nothing of its writes."""
    recent_writes.__init__()
    return use_context(RendezvousContext.decode(text))


# No trace


@using(["psycopg", *map(long, [*POSTGRES[1:], "postgresql+pg8000"])])
def test_a_transaction_takes_one_transaction_id(rig):
    rig.instrument(standalone=True)
    writer, ids = rig.connect(autocommit=False), []
    for number in range(4):  # the first one also writes notes
        with request(rig, standalone=True):
            writer.execute(f"INSERT INTO items VALUES ({number}, 0)")
            ids.append(writer.execute("SELECT txid_current()")[0][0])
            writer.end("commit")
    assert ids[3] - ids[1] == 2
    assert len(rig.servers.markers()) == 4


@pytest.mark.parametrize(
    ("obstacle", "removal"),
    [
        ("ADD CONSTRAINT c CHECK (false) NOT VALID", "DROP CONSTRAINT c"),
        ("ENABLE ROW LEVEL SECURITY", "DISABLE ROW LEVEL SECURITY"),
        ("RENAME branch_id TO other", "RENAME other TO branch_id"),
    ],
)
@using(["psycopg"])
def test_a_table_that_begins_to_refuse_rows_fails_no_transaction(rig, obstacle, removal):
    writer = rig.connect(autocommit=False, url=as_role(rig, "ALL"))
    rig.sql("INSERT INTO rendezvous_branches VALUES ('=origin:1')")
    rig.instrument(standalone=True)
    with request(rig, standalone=True):
        writer.execute(INSERT)
        writer.end("rollback")  # it has read the notes, and would keep their table locked
        writer.execute(INSERT)
        rig.sql(f"ALTER TABLE rendezvous_branches {obstacle}")
        try:
            writer.end("commit")
        finally:
            rig.sql(f"ALTER TABLE rendezvous_branches {removal}")
    assert rig.sql(READ) == ROWS
    while not rig.servers.markers():
        pass


@using([*MYSQL, "mysql+pymysql"])
@pytest.mark.parametrize(
    "text",
    [
        (
            "SELECT IF(ROW_COUNT() = 1, 'a', 'b'), row_count( ) + 1 AS n, ROW_COUNT() m,"
            " CASE WHEN 1 THEN ROW_COUNT() END, (SELECT @@warning_count)"
            " /* ROW_COUNT() */ FROM DUAL"
        ),
        (
            "SELECT * FROM (SELECT 'b' AS a, ROW_COUNT() UNION SELECT 'a', 9) x"
            " ORDER BY ROW_COUNT(), a DESC LIMIT 1"
        ),
    ],
    ids=["columns", "a derived table, and an order"],
)
def test_mysql_keeps_the_names_of_the_columns_that_ask_about_the_last_statement(rig, text):
    def ask():
        with rig.client.request():
            connection = rig.connect()
            connection.execute("REPLACE INTO items VALUES (1, 0)")
            if "+" in rig.driver:
                return dict(connection.raw.exec_driver_sql(text).mappings().one())
            (cursor := connection.raw.cursor()).execute(text)
            return [column[0] for column in cursor.description], cursor.fetchall()

    plain = ask()
    rig.sql("DELETE FROM items")
    rig.instrument()
    assert ask() == plain


@using(MYSQL)
def test_an_open_handler_of_mysql_keeps_its_position(rig):
    rig.sql("INSERT INTO items VALUES (2, 0), (3, 0)")
    rig.instrument()
    connection = rig.connect()
    with rig.client.request():
        connection.execute("HANDLER items OPEN")
        rows = connection.execute("HANDLER items READ `PRIMARY` FIRST")
        connection.execute("SELECT 1")
        rows += connection.execute("HANDLER items READ `PRIMARY` NEXT")
        connection.execute("HANDLER items CLOSE")
    assert rows == [(2, 0), (3, 0)]


@using(MYSQL)
def test_a_write_of_mysql_does_not_fix_the_snapshot(rig):
    rig.instrument()
    writer = rig.connect(autocommit=False)
    with rig.client.request():
        writer.execute("SAVEPOINT a")
        writer.execute(INSERT)
        rig.sql("INSERT INTO items VALUES (2, 0)")
        assert writer.execute(READ) == [(1, 0), (2, 0)]


@using(MYSQL)
def test_a_query_without_a_table_begins_no_transaction_in_mysql(rig):
    rig.instrument()
    reader = rig.connect("us", autocommit=False)
    with rig.client.request():
        reader.execute("SELECT 1")
        rig.connect().execute(INSERT)
        assert is_held(reader)
        rig.servers.replicate()
        assert reader.execute(READ) == ROWS


PINS = re.compile(
    rb"/\*M?!|\bSET\b(?!')|\b(PREPARE|DISCARD|DEALLOCATE|DECLARE|LISTEN|TEMPORARY|LOCK TABLES?)\s"
    rb"|(get_lock|set_config|nextval|advisory_lock|row_count|found_rows)\(|__asyncpg_stmt",
    re.IGNORECASE,
)
"""From "Avoiding pinning an RDS Proxy" in the user guide of Amazon RDS."""


@using([*BOTH, long("asyncpg")])
def test_no_internal_statement_would_pin_a_connection_in_rds_proxy(rig):
    service, sent = "s" * 100, []
    old = [f"{service}-{number:026}" for number in range(300)]
    rows = ", ".join(f"('{one}', NOW() - INTERVAL '2' HOUR)" for one in old)
    rig.sql(f"INSERT INTO rendezvous_branches VALUES {rows}")
    proxy = rig.enter_context(Proxy(rig.servers.urls["eu"], sent))
    connection = rig.connect(url=proxy.url)
    rig.instrument(standalone=True, service=service, patterns=["items"])
    own = "DELETE FROM items WHERE 1 IN (SELECT 1 FROM (SELECT {}) named)".format(
        ", ".join(f"1 AS a_column_with_a_long_name_{number}" for number in range(300))
    )
    sent.clear()
    with use_context(RendezvousContext("r", lineage=Lineage(tuple((one, "") for one in old)))):
        for text in ("BEGIN", "(SELECT * FROM items)", own, "COMMIT"):
            connection.execute(text)
    assert len(rig.servers.markers()) == 51, "markers were checked, written and deleted"
    assert max(map(len, sent)) < 16_000
    assert [found[0] for one in sent if (found := PINS.search(one))] == []


# Two phases


def wait_until_detached(rig, number):
    """Waits until another connection can safely end the prepared transaction of a closed one."""
    if rig.servers.is_mysql:
        until_sync(lambda: f"thread id {number}," not in rig.sql("SHOW ENGINE INNODB STATUS")[0][2])


class TwoPhases:
    """One transaction with the name `one`, through the interface that each driver has for it."""

    def __init__(self, rig):
        self._rig, self._is_text = rig, rig.driver in {"asyncpg", *MYSQL}
        self.writer = rig.connect(autocommit=self._is_text)
        self._number = rig.servers.is_mysql and self.writer.raw.thread_id()
        rig.callback(self._clean)

    def prepare(self):
        rig, writer = self._rig, self.writer
        if self._is_text:
            mysql = "XA START 'one'", INSERT, "XA END 'one'", "XA PREPARE 'one'"
            postgres = "BEGIN", INSERT, "PREPARE TRANSACTION 'one'"
            for text in mysql if rig.servers.is_mysql else postgres:
                writer.execute(text)
        else:
            rig.done(writer.raw.tpc_begin("one"))
            writer.execute(INSERT)
            rig.done(writer.raw.tpc_prepare())

    def end_elsewhere(self, verb, *, is_seen):
        rig = self._rig
        self.writer.close()
        wait_until_detached(rig, self._number)
        while not self._try(verb, is_seen=is_seen):
            assert rig.servers.is_mysql

    def _try(self, verb, *, is_seen):
        rig = self._rig
        text = f"XA {verb} 'one'" if rig.servers.is_mysql else f"{verb} PREPARED 'one'"
        try:
            if not is_seen:  # as by a coordinator in another process
                rig.servers.unseen(text)
            elif self._is_text:
                rig.connect().execute(text)
            else:
                rig.done(getattr(rig.connect().raw, f"tpc_{verb}")("one"))
        except Exception as error:
            if "XAER_NOTA" not in str(error):
                raise
            return False
        return True

    def _clean(self):
        self.writer.close()
        if self._rig.sql("XA RECOVER" if self._rig.servers.is_mysql else "TABLE pg_prepared_xacts"):
            self.end_elsewhere("rollback", is_seen=False)


@in_both_modes
@pytest.mark.parametrize("verb", ["commit", "rollback"])
@pytest.mark.parametrize("is_seen", [False, True])
@using([*BOTH, long("psycopg2"), long("asyncpg")])
def test_a_prepared_transaction_is_waited_for_only_once_it_is_committed(
    rig, standalone, verb, is_seen
):
    rig.instrument(standalone=standalone)
    transaction, primary, replica = TwoPhases(rig), rig.connect(), rig.connect("us")
    rows = ROWS if verb == "commit" else []
    with request(rig, standalone=standalone):
        transaction.prepare()
        message = current_context().encode()
        assert primary.execute(READ) == replica.execute(READ) == []
        with use_context(RendezvousContext.decode(message)):
            assert is_held(replica), "the write may still come"
        transaction.end_elsewhere(verb, is_seen=is_seen)
        assert is_held(replica) is (verb == "commit")
        assert primary.execute(READ) == rows
    while not rig.servers.markers():
        rig.done(asyncio.sleep(0))
    rig.servers.replicate()
    with elsewhere(message):
        assert replica.execute(READ) == rows


@using([*BOTH, long("asyncpg")])
def test_a_rollback_by_another_process_releases_a_message_after_its_request(rig):
    rig.instrument(standalone=True)
    transaction = TwoPhases(rig)
    with request(rig, standalone=True):
        transaction.prepare()
        message = current_context().encode()
    transaction.end_elsewhere("rollback", is_seen=False)
    while not rig.servers.markers():
        rig.done(asyncio.sleep(0))
    with elsewhere(message):
        assert rig.connect().execute(READ) == []


@using(["asyncpg"])
def test_a_program_that_ends_right_after_its_second_phase_reports_no_lost_marker(rig, caplog):
    async def program():
        asyncio.get_running_loop().time = lambda: 0.0  # Both phases take no time on any machine.
        writer = await asyncpg.connect(rig.servers.urls["eu"])
        with request(rig, standalone=True):
            for text in ("BEGIN", INSERT, "PREPARE TRANSACTION 'one'", "COMMIT PREPARED 'one'"):
                await writer.execute(text)
        await writer.close()

    rig.instrument(standalone=True)
    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        runner.run(program())
    assert (len(rig.servers.markers()), caplog.text) == (1, "")


@using(BOTH)
def test_a_second_phase_belongs_to_the_request_that_commits(rig):
    rig.instrument(standalone=True)
    (transaction := TwoPhases(rig)).prepare()
    with request(rig, standalone=True):
        transaction.end_elsewhere("commit", is_seen=True)
        assert is_held(rig.connect("us"))
        rig.servers.replicate()
        assert rig.connect("us").execute(READ) == ROWS


@using(["psycopg"])
def test_no_marker_follows_a_script_that_only_prepares(rig):
    rig.instrument(standalone=True)
    transaction, replica = TwoPhases(rig), rig.connect("us")
    with request(rig, standalone=True):
        rig.connect().execute(f"BEGIN; {INSERT}; PREPARE TRANSACTION 'one'")
        assert not rig.servers.markers()
        assert replica.execute(READ) == []
        transaction.end_elsewhere("commit", is_seen=False)
        assert is_held(replica)


@using(["postgresql+psycopg", "mysql+pymysql"])
def test_sqlalchemy_recovers_a_prepared_transaction(rig):
    rig.instrument()
    writer = rig.connect(autocommit=False)
    with rig.client.request():
        number = rig.servers.is_mysql and writer.raw.connection.driver_connection.thread_id()
        transaction = writer.raw.begin_twophase()
        writer.execute(INSERT)
        transaction.prepare()
        writer.raw.invalidate()
        other = rig.connect(autocommit=rig.servers.is_mysql)
        wait_until_detached(rig, number)
        other.raw.rollback_prepared(transaction.xid, recover=True)
        assert rig.connect("us").execute(READ) == []
    assert not rig.node.open_branches()


# A role that may only read


def as_role(rig, privileges):
    """Returns the URL of the primary for a new role."""
    if rig.servers.is_mysql:
        rig.sql("CREATE USER someone", f"GRANT {privileges}, EXECUTE ON app.* TO someone")
        rig.sql("GRANT CREATE TEMPORARY TABLES ON app.* TO someone")
        rig.callback(rig.sql, "DROP USER someone")
    else:
        rig.sql(
            "CREATE USER someone", f"GRANT {privileges} ON items, rendezvous_branches TO someone"
        )
        rig.callback(rig.sql, "DROP OWNED BY someone", "DROP USER someone")
    url = rig.servers.urls["eu"]
    return url.replace(f"//{urlsplit(url).username}@", "//someone@")


@in_both_modes
@pytest.mark.parametrize("autocommit", [False, True])
@using([*BOTH, long("asyncpg")])
def test_nobody_waits_for_a_role_that_may_only_read(rig, standalone, autocommit, caplog):
    body = "LANGUAGE sql AS $$SELECT 1$$"
    routines = [f"FUNCTION peek() RETURNS int {body}", f"PROCEDURE browse() {body}"]
    if rig.servers.is_mysql:
        routines = ["FUNCTION peek() RETURNS int DETERMINISTIC RETURN 1", "PROCEDURE browse() DO 1"]
    rig.sql(*(f"CREATE {one}" for one in routines))
    rig.callback(rig.sql, "DROP FUNCTION peek", "DROP PROCEDURE browse")
    report = rig.connect(autocommit=autocommit, url=as_role(rig, "SELECT"))
    rig.instrument(standalone=standalone)
    texts = "SELECT peek()", "CALL browse()", "CREATE TEMPORARY TABLE own (n int)"
    for text in (*texts, "INSERT INTO own VALUES (1)"):
        with request(rig, standalone=standalone):
            report.execute(text)
            message = current_context().encode()  # without autocommit, within the transaction
            report.end("commit")
            assert rig.connect("us").execute(READ) == []
        assert not rig.node.open_branches()  # also awaits the withdrawal, which the reader needs
        with elsewhere(message):
            assert rig.connect("us").execute(READ) == []
    assert not caplog.text


@pytest.mark.parametrize("autocommit", [False, True])
@using(BOTH)
def test_a_reader_that_writes_through_a_definer_is_waited_for(rig, autocommit):
    if not rig.servers.is_mysql:  # in MySQL, that is the default
        rig.sql("ALTER FUNCTION bump SECURITY DEFINER")
        rig.callback(rig.sql, "ALTER FUNCTION bump SECURITY INVOKER")
    rig.sql(INSERT)
    report = rig.connect(autocommit=autocommit, url=as_role(rig, "SELECT"))
    rig.instrument(standalone=True)
    with request(rig, standalone=True):
        report.execute("SELECT bump()")
        report.end("commit")
        assert is_held(rig.connect("us"))
    rig.sql("GRANT ALL ON rendezvous_branches TO someone")
    while not rig.servers.markers():
        pass


# Other agents, and sessions


@using([*BOTH, "psycopg2", "asyncpg", "psycopg_async"])
def test_shims_and_checkpoints_accept_the_proxies_of_tracers(rig):
    connection = rig.connect(autocommit=rig.driver == "asyncpg")
    traced = wrapt.ObjectProxy(wrapt.ObjectProxy(connection.raw))
    shim = SqlShim(rig.client, "shop", regions=["us"])

    async def write():
        async with AsyncSqlShim(rig.node.async_client("us"), "shop", regions=["us"]).tagged(traced):
            await traced.execute(INSERT)

    with rig.client.request():
        if "async" in rig.driver:
            rig.done(write())
        else:
            with shim.tagged(traced):
                connection.execute(INSERT)
                with pytest.raises(ValueError, match="another tagged"), shim.tagged(connection.raw):
                    pass
        rig.instrument()
        rig.done(checkpoint_async(traced))
    assert rig.sql(READ) == ROWS
    assert len(rig.servers.markers()) == 2


class Base(DeclarativeBase):
    pass


class Item(Base):
    __tablename__ = "items"
    id = sqlalchemy.Column(sqlalchemy.Integer, primary_key=True)
    n = sqlalchemy.Column(sqlalchemy.Integer)


CHANGES = {
    "add": lambda session: session.add(Item(id=2)),
    "set": lambda session: setattr(session.get(Item, 1), "n", 5),
    "delete": lambda session: session.delete(session.get(Item, 1)),
}


@pytest.mark.parametrize("is_in_driver", [long(False), True])
@using(["postgresql+psycopg"])
def test_a_context_that_leaves_before_the_flush_is_reported(rig, is_in_driver, caplog):
    engine = rig.connect(autocommit=False).raw.engine
    rig.instrument(is_in_driver=is_in_driver)

    def is_reported(*steps):
        rig.sql("DELETE FROM items", INSERT)
        once.forget()
        caplog.clear()
        with rig.client.request(), Session(engine) as session:
            for step in (*steps, Session.commit):
                step(session)
        return "session.flush()" in caplog.text and "Item" in caplog.text

    def send(_):
        current_context().to_headers()

    def write(session):
        session.execute(sqlalchemy.text(BUMP))

    for change in CHANGES.values():
        assert is_reported(change, send)
        assert not is_reported(send, change)
        assert not is_reported(change, Session.flush, send)
        assert not is_reported(write, change, send), "the context names the transaction"
        assert not is_reported(change, Session.rollback, send, change)
