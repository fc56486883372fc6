"""Servers as providers offer them. They are real, and each restriction is a stand-in."""

from __future__ import annotations

import socket
import threading
from functools import partial
from importlib import import_module
from itertools import count
from pathlib import Path
from urllib.parse import urlsplit

import asyncpg
import psycopg
import pymysql
import pytest
import sqlalchemy
from django.db.backends.postgresql.base import DatabaseWrapper
from sql_applications import DJANGO, ORIGIN, Application, copy_of, request
from sql_rig import (
    BOTH,
    BUMP,
    INSERT,
    MYSQL,
    READ,
    ROWS,
    Proxy,
    Servers,
    address_of,
    long,
    mysql_options,
    using,
)
from sqlalchemy.ext.asyncio import create_async_engine
from support.generated_rules import fix_backoffs
from support.process_state import replace_constant
from support.waiting import until_sync
from test_private_names import remove

from rendezvous_raft.base.proofs import sql_replication
from rendezvous_raft.base.system import once
from rendezvous_raft.instrument import checkpoint, fresh
from rendezvous_raft.instrument.sql import checkpoint_writer
from rendezvous_raft.instrument.sql.adapters.psycopg import PsycopgLink
from rendezvous_raft.instrument.sql.adapters.pymysql import PymysqlLink
from rendezvous_raft.instrument.sql.fallback import read as fallback_read
from rendezvous_raft.instrument.sql.language import catalog
from rendezvous_raft.instrument.sql.pool.primary_pool import shared_pool
from rendezvous_raft.tracking.checkpoints import checkpoint_queue as checkpoints
from rendezvous_raft.tracking.read_source import NoCheckpoint

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]

MAPPERS = [DJANGO, "mysql+pymysql"]
POSITIONS = "FUNCTION pg_last_wal_receive_lsn, pg_current_wal_flush_lsn"
RESTORE_MARKERS = """ALTER TABLE rendezvous_branches RENAME TO dumped;
CREATE TABLE rendezvous_branches AS TABLE dumped"""
FELL_BACK, STAYED = {"moved": 1}, {"guessed": 1}


@pytest.fixture
def start(rig, monkeypatch):
    """Returns a function that instruments with a rule like that of `init`, and gives the `add`."""
    monkeypatch.setattr(fallback_read, "ATTEMPT_S_MIN", 60.0)
    monkeypatch.setattr(checkpoints, "ANSWER_S", 60.0)
    monkeypatch.setattr(sql_replication, "SHARED_S", 0.0)
    monkeypatch.setattr(sql_replication, "PROOF_S", 0.0)
    rig.sql(ORIGIN, INSERT)
    rig.servers.replicate()

    def start(**rule):
        rule = {"when_late": "primary", "on_timeout": "proceed", "timeout": 0.05} | rule
        rig.instrument(standalone=True, is_in_driver=True, **rule)
        return rig.enter_context(Application(rig, monkeypatch)).add

    return start


def visit(writer, reader):
    with request() as counts:
        writer(BUMP), reader(READ)
    return counts


@pytest.fixture
def hidden(rig, monkeypatch):
    """Hides the replication, as Aurora does. MariaDB then shows as little as Oracle's MySQL."""
    replace_constant(monkeypatch, sql_replication, "Slaves_running", "SHOW STATUS LIKE 'nothing'")
    if not rig.servers.is_mysql:
        rig.sql(f"REVOKE EXECUTE ON {POSITIONS} FROM PUBLIC")
        rig.callback(rig.sql, f"GRANT EXECUTE ON {POSITIONS} TO PUBLIC")


# The proof of replication


@using([*MAPPERS, long("postgresql+asyncpg")])
def test_reads_fall_back_once_a_marker_has_arrived(rig, hidden, start, monkeypatch, caplog):
    monkeypatch.setattr(catalog, "FRESH_S", 0.0)
    proxy, add = rig.enter_context(Proxy(rig.servers.urls["us"], sent := [])), start()
    plain = {"ssl_disabled": True} if rig.servers.is_mysql else {}
    writer, reader = add(rig.servers.urls["eu"]), add(proxy.url, options=plain)
    assert visit(writer, reader) == visit(writer, reader) == STAYED
    assert caplog.text.count("name both servers in the rule's `pairs`") == 1
    rig.servers.replicate()
    assert visit(writer, reader) == FELL_BACK
    refused = b"receive_lsn", b"REPLICA STATUS", b"SLAVE STATUS"
    assert sum(name in one for one in sent for name in refused) == 2, "each wording once"


@using([DJANGO])
def test_a_checkpoint_that_has_arrived_lets_reads_fall_back(rig, hidden, start):
    _unused, reader = map(start(fresh=True), rig.servers.urls.values())
    for n, expected in enumerate((STAYED, FELL_BACK)):
        rig.servers.unseen(BUMP)
        with request() as counts:
            assert reader(READ)[0] == [(1, 2 * n)]
        assert counts == expected
        rig.servers.replicate()


@using(MAPPERS)
def test_a_named_pair_falls_back_until_the_replica_has_another_history(rig, hidden, start, caplog):
    writer, reader = map(start(pairs=[rig.servers.pair]), rig.servers.urls.values())
    assert visit(writer, reader) == FELL_BACK
    rig.servers.replicate()
    rig.sql("DELETE FROM rendezvous_branches WHERE branch_id LIKE 'shop%'")
    assert visit(writer, reader) == STAYED
    assert "another history" in caplog.text


@using([DJANGO])
def test_an_old_marker_that_the_primary_has_deleted_is_no_other_history(rig, hidden, start):
    rig.sql("INSERT INTO rendezvous_branches VALUES ('shop-old', NOW() - INTERVAL '2' HOUR)")
    rig.servers.replicate()
    rig.sql("DELETE FROM rendezvous_branches WHERE branch_id = 'shop-old'")
    assert visit(*map(start(pairs=[rig.servers.pair]), rig.servers.urls.values())) == FELL_BACK


@pytest.mark.parametrize(
    ("pairs", "expected"),
    [
        (["PA", "BR"], STAYED),
        (["AP", "AR"], FELL_BACK),
        (["RP"], FELL_BACK),
        (["PA", "AR"], FELL_BACK),
    ],
    ids=["two shards", "after a failover", "after a switchover", "a chain"],
)
@using([DJANGO])
def test_no_read_falls_back_to_a_server_of_another_pair(rig, start, pairs, expected):
    names = dict(zip("PRAB", [*rig.servers.pair, "127.0.0.1:1", "127.0.0.1:2"], strict=True))
    add = start(pairs=[[names[one] for one in pair] for pair in pairs])
    assert visit(*map(add, rig.servers.urls.values())) == expected


@using([DJANGO])
def test_the_replica_of_a_recent_copy_never_gets_the_rows_of_the_original(rig, hidden, start):
    add = start()
    writer, reader = map(add, rig.servers.urls.values())
    add(rig.servers.urls["eu"].rpartition("/")[0] + "/template1")
    add(rig.enter_context(Proxy(rig.servers.urls["eu"])).url)
    visit(writer, reader), rig.servers.replicate()
    assert visit(writer, reader) == FELL_BACK, "other data and a second address are no rivals"
    add(copy := copy_of(rig, rig.servers.urls["eu"], follows=False))
    assert visit(writer, add(copy_of(rig, copy, follows=True))) == STAYED


@pytest.mark.parametrize("sign", ["system", "timeline", "table"])
@using([DJANGO])
def test_a_named_standby_of_a_copy_never_gets_the_rows_of_the_original(
    rig, hidden, start, tmp_path, caplog, sign
):
    original = rig.servers.urls["eu"]
    if sign == "system":  # as a dump in a new server, where the table happens to get the same id
        other = Servers(rig, tmp_path, "")
        other.sql(ORIGIN, INSERT, f"REVOKE EXECUTE ON {POSITIONS} FROM PUBLIC")
        other.replicate()
        standby = other.urls["us"]
    else:
        copy = copy_of(rig, original, follows=sign == "timeline")
        with psycopg.connect(copy.replace("//app@", "//postgres@"), autocommit=True) as admin:
            admin.execute("SELECT pg_promote()" if sign == "timeline" else RESTORE_MARKERS)
        standby = copy_of(rig, copy, follows=True)
    add = start(pairs=[[address_of(original), address_of(standby)]])
    with request() as counts:
        add(original)(BUMP)
        assert add(standby)(READ)[0] == ROWS
    cause = "was copied or restored" if sign == "system" else "another history"
    assert (counts, cause in caplog.text) == (STAYED, True)


@pytest.mark.parametrize("rig", ["mysql+pymysql"], indirect=True)
def test_a_named_dump_never_gets_the_rows_of_the_original(rig, start, tmp_path, caplog):
    other = Servers(rig, tmp_path, rig.servers.kind)
    other.sql(ORIGIN, INSERT, "SET GLOBAL read_only = 1")
    original, dump = rig.servers.urls["eu"], other.urls["eu"]
    add = start(pairs=[[address_of(original), address_of(dump)]])
    with request() as counts:
        add(original)(BUMP)
        assert add(dump)(READ)[0] == ROWS
    assert (counts, "another history" in caplog.text) == (STAYED, True)


@pytest.mark.parametrize(("table", "expected"), [("mysql.rds_x", FELL_BACK), ("app.notes", STAYED)])
@pytest.mark.parametrize("rig", ["mysql+pymysql"], indirect=True)
def test_only_a_filter_of_the_applications_data_keeps_reads_back(rig, start, table, expected):
    def ignore(name):
        change = f"SET GLOBAL replicate_ignore_table = '{name}'"
        rig.sql("STOP REPLICA", change, "START REPLICA", region="us")
        rig.servers.replicate()

    ignore(table), rig.callback(ignore, "")
    assert visit(*map(start(), rig.servers.urls.values())) == expected


@pytest.mark.parametrize("rig", ["mysql+pymysql"], indirect=True)
def test_reads_fall_back_although_the_primary_has_another_connection_limit(rig, start):
    rig.sql("ALTER USER app WITH MAX_USER_CONNECTIONS 100")
    rig.callback(rig.sql, "ALTER USER app WITH MAX_USER_CONNECTIONS 0")
    assert visit(*map(start(), rig.servers.urls.values())) == FELL_BACK


@pytest.mark.parametrize(
    ("setting", "query", "remedy"),
    [
        ("SELECT 1", READ, "Add the primary"),
        ("SELECT 1", "SELECT 1 FROM items, pg_locks", "Send it to the primary"),
        ("BEGIN ISOLATION LEVEL REPEATABLE READ", READ, "READ COMMITTED"),
    ],
)
@using([DJANGO])
def test_a_read_that_cannot_fall_back_says_once_why(rig, start, caplog, setting, query, remedy):
    reader = start(fresh=True, primary=rig.servers.pair[0], servers=rig.servers.pair[1:])(
        rig.servers.urls["us"]
    )
    rig.servers.unseen(BUMP)
    for _ in range(2):
        with request():
            reader(setting), reader(query), reader("ROLLBACK")
    assert [remedy in one for one in caplog.messages if "cannot fall back" in one] == [True]


@using([DJANGO])
def test_no_warning_recommends_the_isolation_level_that_a_read_already_has(rig, start, caplog):
    writer, reader = map(start(), rig.servers.urls.values())
    with request() as counts:
        writer(BUMP)
        reader("BEGIN"), reader("DO $$BEGIN PERFORM FROM items; END$$"), reader("ROLLBACK")
    assert counts == STAYED
    assert "READ COMMITTED" not in caplog.text


@pytest.mark.parametrize("has_swapped", [False, True])
@using([DJANGO])
def test_a_named_replica_that_is_a_primary_causes_one_warning(rig, start, caplog, has_swapped):
    pair = rig.servers.pair[::-1] if has_swapped else rig.servers.pair
    reader = start(fresh=True, pairs=[pair])(rig.servers.urls["eu"])
    for _ in range(2):
        with request():
            reader(READ)
    assert caplog.text.count("as a replica, but it is a primary") == has_swapped


@pytest.mark.parametrize(("is_silent", "attempts"), [(False, 3), (True, 1)])
@using([DJANGO])
def test_a_promoted_replica_rarely_waits_for_a_former_primary_that_is_silent(
    rig, start, monkeypatch, caplog, is_silent, attempts
):
    async def unreachable(_checkpoint_writer, target, _step):
        """A stand-in for the connection to a server that is down, or does not answer."""
        (asked if threading.get_ident() == own else apart).append(target.address.port)
        raise NoCheckpoint("unreachable", is_silent=is_silent)

    fix_backoffs(monkeypatch, 0)
    monkeypatch.setattr(checkpoint_writer.SqlCheckpointWriter, "_on", unreachable)
    own, apart = threading.get_ident(), []
    pair, asked, rounds = rig.servers.pair[::-1], [], []
    reader = start(fresh=True, pairs=[pair], primary=pair[0])(rig.servers.urls["eu"])
    for _ in range(3):
        with request() as counts:
            assert reader(READ)[0] == ROWS
        rounds.append(len(asked))
        assert not counts
    assert set(asked) == {urlsplit(rig.servers.urls["us"]).port}
    assert len(set(rounds)) == attempts
    until_sync(lambda: bool(apart) == is_silent)  # It keeps asking, but no read waits for that.
    assert caplog.text.count("as a replica, but it is a primary") == 1


# Writes


@pytest.mark.parametrize("text", [BUMP, "CALL settle()"])
@using(BOTH)
def test_a_write_gets_its_marker_although_a_replica_answers_queries(rig, monkeypatch, text):
    kind = PymysqlLink if rig.servers.is_mysql else PsycopgLink
    replica, run = kind(rig.connect("us").raw), kind.run

    def split(link, text):
        """A stand-in for ProxySQL's rule `^SELECT`."""
        return run(replica if text.lstrip().startswith("SELECT") else link, text)

    monkeypatch.setattr(kind, "run", split)
    monkeypatch.setattr(kind, "backend", lambda _: -1)
    rig.instrument(standalone=True)
    with request():
        rig.connect().execute(text)
    assert len(rig.servers.markers()) == 1


@pytest.mark.parametrize("urls", ["urls", "admin_urls"])
@using(["pymysql"])
def test_a_write_to_a_replica_gets_no_marker(rig, urls, caplog):
    rig.instrument(standalone=True)
    replica = rig.connect(url=getattr(rig.servers, urls)["us"])
    with request() as counts:
        replica.execute("CREATE TEMPORARY TABLE own (n int)")
        assert replica.execute("INSERT INTO own VALUES (1)") == 1
        assert replica.execute(READ) == []
    assert (rig.servers.markers("us"), counts, caplog.text) == (set(), {}, "")


# Logins to the primary


class Tokens:
    """A stand-in for IAM: the users `one` and `two` have a password that changes."""

    def __init__(self, rig):
        self._rig, self._numbers = rig, count()
        for user in ("one", "two"):
            grant = "ALL ON app.*" if rig.servers.is_mysql else "app"
            rig.sql(f"CREATE USER {user}", f"GRANT {grant} TO {user}")
            rig.callback(rig.sql, f"DROP USER {user}")
        for region, url in () if rig.servers.is_mysql else rig.servers.urls.items():
            path = Path(rig.sql("SHOW hba_file", region=region)[0][0])
            path.write_text("host all one,two 127.0.0.1/32 password\n" + path.read_text())
            rig.sql("SELECT pg_reload_conf()", region=region)
            login = url.replace("//app@", "//one@").encode()
            until_sync(lambda login=login: self._needs_password(login))
        self.renew()

    def renew(self):
        self.current = f"token{next(self._numbers)}"
        clause = "IDENTIFIED BY" if self._rig.servers.is_mysql else "PASSWORD"
        self._rig.sql(*(f"ALTER USER {one} {clause} '{self.current}'" for one in ("one", "two")))
        self._rig.servers.replicate()
        shared_pool().close_idle()

    @staticmethod
    def _needs_password(login):
        attempt = psycopg.pq.PGconn.connect(login)
        needs = attempt.needs_password
        attempt.finish()
        return needs


@pytest.mark.parametrize("reading_user", ["one", "two"])
@using(
    [*MAPPERS, "postgresql+asyncpg", long("postgresql+psycopg_async"), long("postgresql+psycopg2")]
)
def test_primary_connections_get_a_new_token(rig, start, monkeypatch, reading_user):
    tokens, add, real = (
        Tokens(rig),
        start(pairs=[rig.servers.pair]),
        DatabaseWrapper.get_connection_params,
    )
    writer = add(rig.servers.urls["eu"], user="one")
    reader = add(rig.servers.urls["us"], user=reading_user)
    monkeypatch.setattr(
        DatabaseWrapper,
        "get_connection_params",
        lambda one: real(one) | {"password": tokens.current},
    )
    for engine in add.__self__.engines:
        sqlalchemy.event.listen(
            engine, "do_connect", lambda *given: given[3].update(password=tokens.current)
        )
    writer(READ), reader(READ), tokens.renew()
    rig.servers.unseen(BUMP)
    with request() as counts, fresh():
        reader(READ)
    assert not rig.servers.markers()
    assert counts == visit(writer, reader) == FELL_BACK


@using(["psycopg", *MYSQL])
def test_an_expired_token_of_a_bare_driver_is_counted_and_named_once(
    rig, start, monkeypatch, caplog
):
    def log_in():
        url, login = rig.servers.urls["eu"], {"user": "one", "password": tokens.current}
        if not rig.servers.is_mysql:
            return psycopg.connect(url, **login).close()
        driver = import_module("MySQLdb" if rig.driver == "mysqlclient" else rig.driver)
        return driver.connect(**mysql_options(url) | login).close()

    def read():
        with request() as counts, fresh(), rig.servers.replicating():
            reader.execute(READ)
        return counts

    once.forget()
    fix_backoffs(monkeypatch, 0)
    tokens, patches = Tokens(rig), rig.instrument(standalone=True, on_timeout="proceed", timeout=60)
    monkeypatch.setattr(patches.primaries, "configured", tuple)
    reader = rig.connect("us")
    tokens.renew()
    patches.primaries._calls.clear()  # the administrator's logins
    log_in(), tokens.renew()
    assert read() == read() == STAYED
    assert caplog.text.count("token may have expired") == 1
    log_in()
    assert not read(), "the application's next login brings a new token"


@using(["postgresql+psycopg"])
def test_a_listener_may_set_the_address_together_with_the_token(rig, start):
    def log_in(url, _dialect, _record, _arguments, options):
        options.update(host=url.host, port=url.port, password=tokens.current)

    tokens, add = Tokens(rig), start()
    writer = add(rig.servers.urls["eu"], user="one")
    reader = add(rig.servers.urls["us"], user="two")
    for engine in add.__self__.engines:
        sqlalchemy.event.listen(engine, "do_connect", partial(log_in, engine.url))
    writer(READ), reader(READ), tokens.renew()
    assert visit(writer, reader) == FELL_BACK


@using(["postgresql+psycopg"])
def test_a_marker_beside_a_transaction_gets_a_new_token(rig, start):
    tokens, _ = Tokens(rig), start()
    url = rig.servers.urls["eu"]
    connection = connected(rig, lambda: psycopg.connect(url, user="one", password=tokens.current))
    connection.exec_driver_sql(READ), tokens.renew()
    with request():
        checkpoint(connection)
    assert len(rig.servers.markers()) == 1


def engine_of(rig, creator):
    options = {"poolclass": sqlalchemy.NullPool, "isolation_level": "READ COMMITTED"}
    if "async" in rig.driver:
        return create_async_engine(f"{rig.driver}://", async_creator=creator, **options)
    return sqlalchemy.create_engine(f"{rig.driver}://", creator=creator, **options)


def connected(rig, creator):
    return rig.enter_context(rig.block(engine_of(rig, creator).connect()))


@pytest.mark.parametrize("rig", ["mysql+pymysql", "postgresql+asyncpg"], indirect=True)
def test_a_connector_that_was_never_used_serves_checkpoints_and_fallback_reads(rig, start):
    def connect(url):
        """A stand-in for the connector of Cloud SQL, whose socket does not go to the named port."""
        if not rig.servers.is_mysql:
            return asyncpg.connect(url)
        connection = pymysql.connect(**mysql_options(url) | {"port": closed}, defer_connect=True)
        connection.connect(socket.create_connection(("127.0.0.1", urlsplit(url).port)))
        return connection

    rig.enter_context(unused := socket.socket()).bind(("127.0.0.1", 0))
    closed, (writes, reads), _ = unused.getsockname()[1], rig.servers.urls.values(), start()
    _unused, reader = (
        engine_of(rig, lambda: connect(writes)),
        connected(rig, lambda: connect(reads)),
    )
    rig.servers.unseen(BUMP)
    with request() as counts, fresh():
        assert rig.done(reader.exec_driver_sql(READ)).all() == [(1, 1)]
    assert (counts, rig.servers.markers()) == (FELL_BACK, set())


@pytest.mark.parametrize("was_used", [False, True])
@using(["postgresql+psycopg"])
def test_a_creator_that_shares_one_connection_keeps_it(rig, start, was_used):
    reader, shared = start()(rig.servers.urls["us"]), psycopg.connect(rig.servers.urls["eu"])
    rig.callback(shared.close)
    _unused = (connected if was_used else engine_of)(rig, lambda: shared)
    rig.servers.unseen("DELETE FROM posts")
    shared.execute(BUMP)
    with request() as counts, fresh():
        assert reader(READ)[0] == ROWS
    shared_pool().close_idle()
    assert (counts, rig.sql(READ), shared.execute(READ).fetchall()) == (FELL_BACK, ROWS, [(1, 1)])


@using(["postgresql+asyncpg"])
def test_a_creator_that_borrows_from_a_pool_leaves_the_pool_its_connections(rig, start):
    async def open_pool():
        return await asyncpg.create_pool(rig.servers.urls["eu"], min_size=1, max_size=1)

    async def borrow():
        borrowed.append(await pool.acquire())
        return borrowed[-1]

    reader, pool, borrowed = start()(rig.servers.urls["us"]), rig.done(open_pool()), []
    _unused = engine_of(rig, borrow)
    with request(), fresh():
        assert reader(READ)[0] == ROWS
    assert len(borrowed) == 1
    assert rig.done(pool.fetchval("SHOW default_transaction_read_only")) == "off"
    rig.done(pool.close())


@pytest.mark.parametrize("name", ["_pool", "_renamed"])
@using(["postgresql+psycopg"])
def test_psycopg_pool_keeps_its_connections_even_if_it_renames_its_mark(
    rig, start, monkeypatch, tmp_path, caplog, name
):
    class Pool:
        """A stand-in for psycopg_pool, which lends the connection itself, and marks it."""

        def lend(self):
            lent.append(connection := psycopg.connect(rig.servers.urls["eu"]))
            rig.callback(connection.close)
            setattr(connection, name, self)
            return connection

        def putconn(self, connection):
            lent.remove(connection)

    if is_renamed := name != "_pool":
        remove(monkeypatch, "psycopg:Connection", "_pool", tmp_path)
    reader, lent = start()(rig.servers.urls["us"]), []
    _unused = engine_of(rig, Pool().lend)
    with request(), fresh():
        assert reader(READ)[0] == ROWS
    assert lent == []
    assert caplog.text.count("lacks the private name _pool") == is_renamed


@pytest.mark.parametrize("is_option", [False, True])
@using(["postgresql+psycopg"])
def test_a_fallback_read_gains_nothing_from_the_factory_of_the_primary(rig, start, is_option):
    def connect():
        connection = psycopg.connect(rig.servers.urls["eu"], options="-capp.tenant=all" * is_option)
        connection.execute("SET work_mem = 77" + "; SET app.tenant = 'all'" * (not is_option))
        connection.commit()
        return connection

    reader, writer = start()(rig.servers.urls["us"]), connected(rig, connect)
    query = "SELECT current_setting('app.tenant', true), current_setting('work_mem') FROM items"
    with request() as counts:
        writer.exec_driver_sql(BUMP), writer.commit()
        on_primary = reader(query)[0]
    assert (on_primary, counts) == (reader(query)[0], FELL_BACK)


@pytest.mark.parametrize(
    ("rig", "other"), [("psycopg", "asyncpg"), ("asyncpg", "psycopg2")], indirect=["rig"]
)
def test_a_checkpoint_uses_a_factory_with_or_without_asyncio(rig, start, other, without_positions):
    start()
    create = create_async_engine if other == "asyncpg" else sqlalchemy.create_engine
    _unused = create(rig.servers.urls["eu"].replace(":", f"+{other}:", 1))
    with fresh():
        rig.connect("us").execute(READ)
    assert len(rig.servers.markers()) == 1


@using([DJANGO])
def test_a_pooler_may_choose_the_server_by_the_user(rig, start, monkeypatch):
    real, (writes, reads) = psycopg.connect, rig.servers.urls.values()
    address, port = PsycopgLink.address, urlsplit(writes).port

    def route(**options):
        """A stand-in for the pooler of Supabase, as is the address below."""
        url = reads if options["user"] == "app.us" else writes
        return real(**options | {"user": "app", "port": urlsplit(url).port})

    def named(link):
        one = address(link)
        return one._replace(port=port, role="app.eu" if one.port == port else "app.us")

    monkeypatch.setattr(psycopg, "connect", route)
    monkeypatch.setattr(PsycopgLink, "address", named)
    add = start()
    assert visit(add(writes, user="app.eu"), add(writes, user="app.us")) == FELL_BACK
