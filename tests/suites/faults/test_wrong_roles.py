"""Rendezvous writes nothing to a server in the wrong role, and real losses heal. See README.md."""
# ruff: noqa: S608

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pymysql
import pytest
import redis
from fault_roles import NEW, OLD, ROLES
from support import ordinary_stores
from support.generated_rules import Costs
from support.waiting import until_sync

from rendezvous_raft import RendezvousContext
from rendezvous_raft.context import use_session
from rendezvous_raft.context.lineage import Lineage
from rendezvous_raft.instrument import suppress
from rendezvous_raft.instrument.request.incoming import new_request
from rendezvous_raft.lab.stores.geo import GeoStoreError
from rendezvous_raft.shims.redis import RedisShim
from rendezvous_raft.tracking.checkpoints import checkpoint_queue as checkpoints

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180)]
STORES = {
    "postgres": ordinary_stores.PostgresStore,
    "mariadb": ordinary_stores.MysqlStore,
    "oracle": ordinary_stores.OracleMysqlStore,
    "redis": ordinary_stores.RedisStore,
}
OLD_MARKER = "app-01KDE5R2AB007XK3M9QZ2WDH4T"


def on(*names, long=()):
    cases = [*names, *(pytest.param(one, marks=pytest.mark.long) for one in long)]
    return pytest.mark.parametrize("roles", cases, indirect=True)


@pytest.fixture
def roles(request, tmp_path, monkeypatch):
    monkeypatch.setattr(checkpoints, "ANSWER_S", 20.0)  # A slow machine must cause no fault.
    with ExitStack() as stack:
        loop = asyncio.new_event_loop()
        (thread := threading.Thread(target=loop.run_forever, daemon=True)).start()
        stack.callback(loop.close)
        stack.callback(thread.join)
        stack.callback(loop.call_soon_threadsafe, loop.stop)
        store = STORES[request.param](tmp_path, one_way_s=0)
        try:
            asyncio.run_coroutine_threadsafe(store.start(), loop).result()
        except GeoStoreError as error:
            if "is not installed" in str(error):
                pytest.skip(str(error))
            raise
        stack.callback(lambda: asyncio.run_coroutine_threadsafe(store.stop(), loop).result())
        yield stack.enter_context(ROLES[store.name](store, loop))


@pytest.fixture
def costs(monkeypatch, caplog):
    (costs := Costs(monkeypatch, caplog)).age_writes(5)
    return costs


def losses(roles, costs):
    return len(roles.reported) + sum("Its data may be gone" in one for one in costs.warnings)


def lose(roles, count):
    """Returns writes that a fenced failover has lost. Nobody writes afterwards."""
    if roles.store.name == "mysql":
        roles.show_replication()
    roles.replicated_write()
    roles.cut_link()
    lost = [roles.write(OLD) for _ in range(count)]
    roles.call(roles.store.kill(OLD))
    roles.promote()
    roles.start_application()
    return lost


@on("postgres", "redis", long=["mariadb", "oracle"])
def test_the_readers_of_a_fenced_failover_go_on_together(roles, costs):
    # semantics: E1, E3
    lost = lose(roles, 40)
    with ThreadPoolExecutor(len(lost)) as threads:
        seen = set(threads.map(lambda one: roles.read(NEW, *one), lost))
    assert (seen, losses(roles, costs)) == ({"missed"}, len(lost))


@on("mariadb", long=["oracle"])
def test_the_very_first_write_of_a_database_is_released_too(roles, costs):
    roles.show_replication()
    roles.cut_link()
    lost = roles.write(OLD)
    roles.call(roles.store.kill(OLD))
    roles.promote()
    roles.start_application()
    assert (roles.read(NEW, *lost), losses(roles, costs)) == ("missed", 1)


@on("mariadb", long=["postgres", "redis", "oracle"])
def test_a_monitor_releases_the_writes_of_a_fenced_failover_once(roles, costs):
    contexts = [context for _, context in lose(roles, 3)]
    assert [len(roles.monitor(NEW, *contexts)) for _ in range(2)] == [3, 0]
    assert losses(roles, costs) == 3


@on("postgres", "mariadb", "redis", long=["oracle"])
def test_a_former_primary_gets_no_row_and_can_rejoin(roles, costs):
    # semantics: E2
    is_mysql = roles.store.name == "mysql"
    roles.monitor(OLD)
    lose(roles, 0)
    key, context = roles.write(NEW)
    roles.call(roles.store.restart(OLD))
    if is_mysql:  # Rejoining begins with this statement, which must not pass for a promotion.
        roles.admin(OLD, "STOP REPLICA")
    roles.start_application()
    before = roles.markers(OLD)
    # An empty Redis counts as another database, so its reader does not wait.
    assert roles.read(OLD, key, context) == ("missed" if not before else "raised")
    assert roles.monitor(OLD, context) == []
    assert roles.read(NEW, key) != "missed"
    if is_mysql:
        roles.monitor_checkpoint(OLD)
        ((marker, _),) = context.lineage.markers
        for words in ["release", marker], ["clean"]:
            assert "may be a former primary" in roles.command(OLD, *words).output
    assert (roles.markers(OLD), losses(roles, costs)) == (before, 0)
    if is_mysql:
        roles.follow(OLD, NEW)
        roles.await_key(OLD, key)


@on("postgres", "redis", long=["mariadb", "oracle"])
def test_two_servers_that_both_take_writes_release_none_of_the_other(roles, costs):
    """A partition has kept the former primary alive, and some writers still use it."""
    roles.replicated_write()
    roles.promote()
    written = {region: roles.write(region) for region in (NEW, OLD)}
    roles.start_application()
    before = {region: roles.markers(region) for region in written}
    for here, there in (OLD, NEW), (NEW, OLD):
        assert roles.read(here, *written[there]) == "raised"
    assert roles.monitor(OLD, written[NEW][1]) == []
    if roles.store.name != "redis":
        assert roles.monitor(NEW, written[OLD][1]) == []
        ((marker, _),) = written[NEW][1].lineage.markers
        assert "another server took that write" in roles.command(OLD, "release", marker).output
    assert ({region: roles.markers(region) for region in written}, losses(roles, costs)) == (
        before,
        0,
    )


@on("mariadb", long=["postgres", "redis", "oracle"])
def test_a_replica_that_was_promoted_by_mistake_succeeds_nobody(roles, costs):
    if roles.store.name == "mysql":
        roles.show_replication()
    roles.replicated_write()
    roles.promote()
    written, before = roles.write(OLD), roles.markers(NEW)
    roles.start_application()
    assert roles.read(NEW, *written) == "raised"
    assert (roles.markers(NEW), losses(roles, costs)) == (before, 0)


@pytest.mark.parametrize(
    ("roles", "state", "shows_replication"),
    [
        ("mariadb", "named", True),
        *(
            pytest.param(name, state, shows, marks=pytest.mark.long)
            for name in ("mariadb", "oracle")
            for state in ("lagging", "stopped")
            for shows in (True, False)
        ),
    ],
    indirect=["roles"],
)
def test_a_writable_replica_keeps_its_rows_and_its_replication(
    roles, costs, state, shows_replication
):
    if shows_replication:
        roles.show_replication()
    if state == "named":
        roles.admin(NEW, "STOP REPLICA", "RESET REPLICA ALL")
        roles.follow(NEW, OLD, name="eu")
    roles.replicated_write()
    roles.admin(OLD, f"INSERT INTO rendezvous_branches VALUES ('{OLD_MARKER}', '2026-01-01')")
    roles.await_key(NEW, roles.write(OLD)[0])
    connection = "'eu'" * (state == "named")
    stop = f"STOP REPLICA {connection}" + " IO_THREAD" * (state != "stopped")
    roles.admin(NEW, stop, "SET GLOBAL read_only = 0")
    if state == "stopped":  # A commit of the administrator is no promotion.
        roles.admin(NEW, "ANALYZE TABLE posts")
    (key, context), before = roles.write(OLD), roles.markers(NEW)
    ((marker, _),) = context.lineage.markers
    roles.start_application()
    # The read falls back if the servers can prove that one follows the other.
    assert roles.read(NEW, key, context) in {"found", "raised"}
    assert roles.monitor(NEW, context) == []
    if state != "stopped":  # That server has an extra commit anyway, so a checkpoint does no harm.
        assert roles.read(NEW, key) in {"found", "raised"}
        roles.monitor_checkpoint(NEW)
    for words in ["release", marker], ["clean"]:
        assert "replica" in roles.command(NEW, *words).output
    assert (roles.markers(NEW), losses(roles, costs)) == (before, 0)
    # The application's own write gets its marker, but no cleanup follows it.
    ((own, _),) = roles.write(NEW)[1].lineage.markers
    assert roles.markers(NEW) == before | {(own,)}
    roles.admin(NEW, f"START REPLICA {connection}")
    roles.await_key(NEW, roles.write(OLD)[0])
    assert (OLD_MARKER,) not in roles.markers(NEW), "the primary's cleanup has arrived"


@on("mariadb")
def test_a_former_primary_that_keeps_running_can_rejoin(roles, costs):
    roles.show_replication()
    roles.replicated_write()
    assert roles.read(NEW, "none") == "missed"
    roles.promote()
    before = roles.markers(OLD)
    roles.read(NEW, "none")
    dumps = "SELECT id FROM information_schema.processlist WHERE command = 'Binlog Dump'"
    for (number,) in roles.admin(OLD, dumps):  # as the next heartbeat does
        roles.admin(OLD, f"KILL {number}")
    until_sync(lambda: not roles.admin(OLD, dumps))
    roles.admin(
        OLD, "SET sql_log_bin = 0", "UPDATE rendezvous_branches SET written_at = '2026-01-01'"
    )
    assert "its replicas have left" in roles.command(OLD, "clean").output
    assert roles.markers(OLD) == before


@on("mariadb")
def test_a_writers_retry_leaves_a_restarted_former_primary_alone(roles, costs):
    """The transaction dies with its server, and a reader may wait for its marker."""
    roles.replicated_write()
    with use_session(session := new_request()):
        connection = roles.connect(roles.store.url(OLD))
        connection.begin()
        connection.cursor().execute("INSERT INTO posts VALUES ('open', '')")
        assert session.context.lineage.markers
        roles.call(roles.store.kill(OLD))
        roles.call(roles.store.restart(OLD))
        before = roles.markers(OLD)
        with pytest.raises(pymysql.OperationalError):
            connection.cursor().execute("SELECT 1")
    asked = "SHOW GLOBAL STATUS LIKE 'Com_show_variables'"  # Each attempt asks for them.
    until_sync(lambda: int(roles.admin(OLD, asked)[0][1]) >= 6 or roles.markers(OLD) != before)
    assert roles.markers(OLD) == before
    roles.admin(OLD, "INSERT INTO posts VALUES ('by any client', '')")
    until_sync(lambda: roles.markers(OLD) > before)


@on("mariadb")
def test_the_active_one_of_two_servers_that_replicate_each_other_deletes_old_markers(roles, costs):
    for _ in range(10):
        roles.replicated_write()
    roles.follow(OLD, NEW)
    roles.admin(OLD, f"INSERT INTO rendezvous_branches VALUES ('{OLD_MARKER}', '2026-01-01')")
    roles.start_application()
    roles.write(OLD)
    assert (OLD_MARKER,) not in roles.markers(OLD)


@on("redis")
def test_a_monitor_releases_what_redis_has_lost_in_a_restart(roles, costs):
    _, context = roles.write(OLD)
    assert roles.monitor(OLD, context) == []
    roles.call(roles.store.kill(OLD))
    roles.call(roles.store.restart(OLD))
    assert [len(roles.monitor(OLD, context)) for _ in range(2)] == [1, 0]


@on("redis")
def test_a_monitor_releases_a_shims_write_after_a_failover(roles, costs, rendezvous_server):
    client = rendezvous_server.client(OLD)
    roles.replicated_write()
    roles.cut_link()
    with suppress(), redis.Redis.from_url(roles.store.url(OLD)) as store, client.request():
        marker = RedisShim(client, store, "posts", regions=[NEW]).write("post", 1)
    context = RendezvousContext("r", lineage=Lineage(((marker, ""),)))
    assert roles.monitor(OLD, context) == roles.monitor(NEW, context) == []
    roles.call(roles.store.kill(OLD))
    roles.promote()
    assert roles.monitor(NEW, context) == [marker]
