"""`init`, `dev --monitors`, `doctor` and `run`, with real primaries and replicas."""

from __future__ import annotations

import asyncio
import json
import os
import re
import signal
import sys
import sysconfig
import tomllib
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from pkgutil import resolve_name
from urllib.parse import urlsplit

import pytest
from click.testing import CliRunner
from pymongo import AsyncMongoClient
from support.waiting import until

from rendezvous_raft.base.settings.servers import Server
from rendezvous_raft.devcluster.delay_link import DelayLink
from rendezvous_raft.errors import Unavailable
from rendezvous_raft.instrument.patching import versions
from rendezvous_raft.instrument.warnings import unsupported_libraries
from rendezvous_raft.lab.stores.geo import GeoStoreError
from rendezvous_raft.lab.stores.redis import connect
from rendezvous_raft.lab.trial import LINKED_STORES
from rendezvous_raft.monitor.checkpoints import CheckpointWriter
from rendezvous_raft.monitor.ports import ProbeError
from rendezvous_raft.monitor.primaries import DATABASES, connected
from rendezvous_raft.monitor.probes.postgres import PostgresServer
from rendezvous_raft.monitor.settings import PostgresProbeConfig
from rendezvous_raft.operations.admin.rehearsal import report
from rendezvous_raft.operations.cli.app import app

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180)]
LONG = pytest.mark.long(reason="runs `doctor` many times, and each run starts several programs")

RULES, MONITOR = Path("rendezvous-rules.toml"), Path("rendezvous-monitor.toml")
PROGRAM = (sys.executable, "-m", "rendezvous_raft")
STANDALONE = ("init", "--standalone", "--apply-schema")
NOWHERE = ("--endpoints", "127.0.0.1:1")
SDK_AND_DRIVER = ("grpc", "google", "typing_extensions.py", "psycopg", "psycopg_binary")
SQL = """
near, far = (connect(url).cursor() for url in sys.argv[1:])
write = lambda key: near.execute("INSERT INTO posts VALUES (%s, 'x')", [key])
read = lambda key: far.execute("SELECT 1 FROM posts WHERE id = %s", [key]) and far.fetchone()
"""
DRIVERS = {
    "postgres": "import psycopg\nconnect = lambda url: psycopg.connect(url, autocommit=True)" + SQL,
    "mysql": """import pymysql, urllib.parse
connect = lambda url: pymysql.connect(host="127.0.0.1", port=urllib.parse.urlsplit(url).port,
    user="root", database="app", autocommit=True)"""
    + SQL,
    "redis": """import redis
near, far = map(redis.from_url, sys.argv[1:])
write, read = near.incr, far.get""",
    "mongodb": """import pymongo
near, far = (pymongo.MongoClient(url, directConnection=True).blog.posts for url in sys.argv[1:])
write, read = lambda key: near.insert_one({"_id": key}), far.find_one""",
}
OPTIONS = {
    "postgres": "connect_timeout=9&keepalives=1&channel_binding=prefer&options=-c%20work_mem%3D5MB",
    "mysql": "charset=utf8mb4&connect_timeout=9",
}
"""What the URL of an application may have."""
APPLICATION = """
import flask, sys, uuid
{driver}
app = flask.Flask("app")
@app.post("/")
def post():
    write(key := uuid.uuid4().hex)
    return "found" if read(key) else "missed"
print(app.test_client().post("/").text)
"""


@pytest.fixture
def no_cluster(monkeypatch, unused_tcp_port):
    """Gives the application an endpoint at which nothing listens."""
    monkeypatch.setenv("RENDEZVOUS_ENDPOINTS", f"127.0.0.1:{unused_tcp_port}")


@pytest.fixture
async def store(request, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    # Each library costs `doctor` a process. The tests that are about libraries choose others.
    monkeypatch.setattr(report, "MAPPERS", ())
    monkeypatch.setattr(DATABASES["postgres"], "drivers", {"psycopg": "psycopg"})
    monkeypatch.setattr(unsupported_libraries, "DRIVERS", {})  # Other tests need some of them.
    store = resolve_name(LINKED_STORES[request.param])(tmp_path, one_way_s=0)
    try:
        await store.start()
    except GeoStoreError as error:
        if "is not installed" in str(error):
            pytest.skip(str(error))
        raise
    yield store
    await store.stop()


def urls_of(store):
    urls = (store.probe_settings(region)["endpoints"][0] for region in store.regions)
    return [url.removesuffix(".posts-1") for url in urls]


async def command(*words, status=0):
    """Runs in a thread, because this loop carries the replication."""
    result = await asyncio.to_thread(CliRunner().invoke, app, words, catch_exceptions=False)
    assert result.exit_code == status, result.output
    assert "Zq" not in result.output
    return result.output


async def faults(*words):
    lines = (await command("doctor", "--timeout", "1", *words, status=1)).splitlines()
    return "\n".join(line for line in lines if line.startswith("failed"))


def warnings_in(said):
    return [line for line in said.splitlines() if line.startswith("warning")]


async def output_of(*words):
    process = await asyncio.create_subprocess_exec(*words, stdout=asyncio.subprocess.PIPE)
    return (await process.communicate())[0].decode().strip()


@asynccontextmanager
async def dev(monkeypatch):
    """Yields the process id of the monitor."""
    flags = ("dev", "--monitors", MONITOR, "--base-port", "0", "--json", "--nodes", "1")
    process = await asyncio.create_subprocess_exec(*PROGRAM, *flags, stdout=asyncio.subprocess.PIPE)
    try:
        ready = json.loads(await process.stdout.readline())
        monkeypatch.setenv("RENDEZVOUS_ENDPOINTS", ready["nodes"][0]["grpc"])
        yield ready["monitor"]["pid"]
    finally:
        if process.returncode is None:
            process.terminate()
        await process.communicate()


async def administer(store, *statements):
    """Runs statements on the primary, and returns when the replica has all so far."""
    server = store.connect("eu")
    for statement in statements:
        await server.run(statement)
    await server.close()
    await store.write(post := os.urandom(8).hex(), b"", None)
    await store.wait_visible("us", post)


@pytest.mark.parametrize(
    "store",
    [pytest.param(one, marks=[pytest.mark.long] * (one != "postgres")) for one in DRIVERS],
    indirect=True,
)
async def test_from_two_urls_to_a_protected_application(store, monkeypatch):
    primary, replica = urls_of(store)
    await command("init", f"eu={primary}", f"us={replica}", "--apply-schema")
    application = (sys.executable, "-c", APPLICATION.format(driver=DRIVERS[store.name]))
    async with dev(monkeypatch):
        assert (said := await command("doctor")).count("a monitor closed the branch") == 2
        assert said.count("a node gave a fresh read") == 2
        assert all(step in said for step in ("wrote a marker", "missing one", "its checkpoint"))
        assert "takes no writes" in await faults("--primary", replica)
        store.link.one_way_s = 0.4
        assert await output_of(*PROGRAM, "run", *application, primary, replica) == "found"
        store.link.cut()
        assert await output_of(*application, primary, replica) == "missed"
        assert "the marker has not reached" in await faults()


@pytest.mark.parametrize(
    "store", ["redis", pytest.param("mongodb", marks=pytest.mark.long)], indirect=True
)
async def test_from_one_url_to_a_standalone_application(store):
    primary, replica = urls_of(store)
    assert "takes no writes" in await command(*STANDALONE, replica, status=1)
    await command(*STANDALONE, primary)
    said = await command("doctor", primary, replica)
    last = "ok" if store.name == "redis" else "warning"  # MongoDB could with another URL.
    assert [line.split()[0] for line in said.splitlines()[1:]] == ["ok"] * 4 + [last]
    assert ("a read falls back to the primary" in said) == (store.name == "redis")
    application = (sys.executable, "-c", APPLICATION.format(driver=DRIVERS[store.name]))
    store.link.one_way_s = 0.4
    assert await output_of(*PROGRAM, "run", *application, primary, replica) == "found"
    store.link.cut()
    assert "the marker has not reached" in await faults(primary, replica)


@pytest.mark.parametrize("store", ["postgres", pytest.param("mysql", marks=LONG)], indirect=True)
async def test_each_driver_sets_up_and_checks_a_standalone_application(store, monkeypatch):
    is_postgres = store.name == "postgres"
    user = "PASSWORD" if is_postgres else "IDENTIFIED BY"
    await administer(store, f"CREATE USER app {user} 'Zq/@#Zq'", "GRANT SELECT ON posts TO app")
    owner = [f"{url}?{OPTIONS[store.name]}" for url in urls_of(store)]
    urls = [f"{store.name}+driver://app:Zq/@#Zq@{url.split('@')[1]}" for url in owner]
    comment = "COMMENT ON TABLE {} IS NULL" if is_postgres else "ALTER TABLE {} COMMENT = ''"
    for driver in ("psycopg", "psycopg2", "asyncpg") if is_postgres else ("pymysql",):
        monkeypatch.setattr(DATABASES[store.name], "drivers", {driver: driver})
        await administer(store, "DROP TABLE rendezvous_branches")
        assert "CREATE TABLE" in await command("init", "--standalone", owner[0])
        assert "the table rendezvous_branches is missing" in await faults(*owner)
        assert "takes no writes" in await command(*STANDALONE, owner[1], status=1)
        await command(*STANDALONE, owner[0])
        assert not warnings_in(said := await command("doctor", *owner))
        assert f"a read falls back to the primary [{driver}]" in said
        if is_postgres:  # MySQL keeps the rights of a table that is dropped
            assert "permission is missing" in await faults(*urls)
        rights = "INSERT, SELECT" if is_postgres else "INSERT, UPDATE, SELECT"
        await administer(store, f"GRANT {rights} ON rendezvous_branches TO app")
        await command(*STANDALONE, urls[0])  # nothing is missing, so it needs no owner
        assert "URL DELETE on rendezvous_branches" in await command("doctor", *urls)
    await administer(store, comment.format("rendezvous_branches"))
    assert "lacks the comment" in await command("doctor", *owner)
    await command("init", *owner, *NOWHERE)
    said = await command("doctor", "-c", str(MONITOR), "--timeout", "1", status=1)
    assert "lacks the comment" in said
    assert "they are standalone" in said


@pytest.mark.parametrize("store", ["postgres", pytest.param("mysql", marks=LONG)], indirect=True)
@pytest.mark.usefixtures("no_cluster")
async def test_a_missing_table_or_permission_is_named(store):
    user = {"postgres": "PASSWORD", "mysql": "IDENTIFIED BY"}[store.name]
    await administer(
        store,
        "DROP TABLE rendezvous_branches",
        f"CREATE USER app {user} 'Zq/@#Zq'",
        "GRANT SELECT ON posts TO app",
    )
    urls = [f"{url}?{OPTIONS[store.name]}" for url in urls_of(store)]
    await command("init", *urls)
    assert (await faults()).count("the table rendezvous_branches is missing") == 2
    said = await command("dev", "--monitors", str(MONITOR), "--base-port", "0", status=1)
    assert f"monitor schema --datastore {store.name}" in said
    await command("init", *urls, "--apply-schema")
    await administer(store)
    MONITOR.unlink()
    await command("init", *(f"{store.name}://app:Zq/@#Zq@{url.split('@')[1]}" for url in urls))
    said = await faults()
    rights = {"postgres": "INSERT and SELECT", "mysql": "INSERT, UPDATE and SELECT"}[store.name]
    assert f"URL {rights} on rendezvous_branches" in said
    assert "URL SELECT on rendezvous_branches" in said
    await administer(store, "GRANT INSERT, SELECT ON rendezvous_branches TO app")
    if store.name == "mysql":
        assert "UPDATE command denied" in await faults()
        await administer(store, "GRANT UPDATE ON rendezvous_branches TO app")
    [only] = (await faults()).splitlines()
    assert "cluster" in only


@pytest.mark.parametrize("store", ["postgres"], indirect=True)
async def test_the_remedy_for_an_unlogged_table_works(store):
    await administer(store, "CREATE UNLOGGED TABLE carts (id int)")
    await command(*STANDALONE, primary := urls_of(store)[0])
    remedy = re.search(r"carts\..*(ALTER TABLE [A-Z. ]+)", await command("doctor", primary))[1]
    await administer(store, remedy.replace("...", "carts"))
    assert "carts" not in await command("doctor", primary)


@LONG
@pytest.mark.parametrize("store", ["redis"], indirect=True)
async def test_wrong_names_users_and_monitors_are_named(store, monkeypatch):
    primary, replica = urls_of(store)
    await command("init", primary, replica, "--service", "sessions")
    rules, settings = RULES.read_text(), MONITOR.read_text()
    async with connect(store.server("eu").port) as admin:
        await admin.execute_command("ACL SETUSER", "app", "on", ">Zq", "~app:*", "+@all")
    MONITOR.write_text(settings.replace(replica, primary))
    async with dev(monkeypatch) as monitor:
        await command("doctor")  # a new cluster needs longer than the second that `faults` allows
        for right, wrong, message in [
            ('"sessions"', '"session"', "did you mean sessions?"),
            ('"local"', '"eu"', "subscribed to this region, only local"),
            ("/0", "/1", "so writes are not tracked"),
            ("[[redis]]", "[[mongodb]]", "its monitor watches redis"),
        ]:
            RULES.write_text(rules.replace(right, wrong))
            assert message in await faults()
        RULES.write_text(rules)
        for login, message in [("app:Zq", "permission is missing"), ("app:x", "login is refused")]:
            assert message in await faults("--primary", primary.replace("//", f"//{login}@"))
        MONITOR.write_text(settings)
        store.link.cut()
        assert "closed the branch before the marker" in await faults("--timeout", "30")
        MONITOR.write_text(settings.replace(replica, primary))
        os.kill(monitor, signal.SIGKILL)
        assert "no monitor has closed the branch" in await faults()
        still_open = await command("--quiet", "request", "list", "--status", "open", "-o", "jsonl")
        assert not still_open.strip()


@LONG
@pytest.mark.parametrize("store", ["redis"], indirect=True)
async def test_both_modes_check_the_rights_and_the_eviction_of_redis(store):
    primary, replica = urls_of(store)
    restricted = [url.replace("//", "//app:Zq@") for url in (primary, replica)]
    await command("init", "--standalone", primary, replica)
    await command("init", primary, replica, *NOWHERE)
    cluster = ("doctor", "-c", str(MONITOR), "--timeout", "0.2", "--primary", restricted[0])
    user = ("ACL SETUSER", "app", "on", ">Zq", "~*", "+@all")
    async with connect(store.server("eu").port) as near, connect(store.server("us").port) as far:
        for right, status in [("info", 1), ("time", 1), ("zadd", 0)]:
            await near.execute_command(*user, f"-{right}")
            assert f"'{right}' command" in await command("doctor", restricted[0], status=status)
            assert f"'{right}' command" in await command(*cluster, status=1)
        await far.execute_command(*user, "-info")
        assert "'info' command" in await faults(primary, restricted[1])
        for count, server in enumerate((near, far), 1):
            await server.config_set("maxmemory-policy", "volatile-lru")
            assert (await command("doctor", primary, replica)).count("may evict") == count
            assert (await command(*cluster, status=1)).count("may evict") == count
    assert "may evict" in await command(*STANDALONE, primary)


@pytest.mark.parametrize("store", ["redis"], indirect=True)
async def test_both_modes_name_an_adapter_that_cannot_load(store, monkeypatch):
    await command("init", "--standalone", *urls_of(store))
    await command("init", *urls_of(store), *NOWHERE)
    monkeypatch.setitem(versions.OLDEST, "flask", "99.0")
    for words in (urls_of(store), ("-c", str(MONITOR))):
        assert "flask\tthe adapter for version" in await faults(*words)


@pytest.mark.parametrize("store", ["mysql"], indirect=True)
@pytest.mark.usefixtures("no_cluster")
async def test_no_marker_stops_a_replica_that_lacks_the_table(store):
    await command("init", "--standalone", *urls_of(store))
    await command("init", *urls_of(store))
    await administer(store)
    replica = store.connect("us")
    await replica.run("DROP TABLE rendezvous_branches")
    await replica.close()
    assert "no marker was written" in await faults(*urls_of(store))
    assert "no marker was written" in await faults("-c", str(MONITOR))
    await administer(store)


@pytest.fixture
async def warehouse(store, request):
    """Yields a primary without our table, its logical subscriber, and the subscriber's URL."""
    url = store.url("eu").rpartition("/")[0] + "/warehouse"
    source, copy = (PostgresServer(one, timeout_s=60) for one in (store.url("eu"), url))
    async with AsyncExitStack() as stack:
        stack.push_async_callback(source.close)
        stack.push_async_callback(copy.close)
        await administer(store, "ALTER SYSTEM SET wal_level = logical")
        await store.kill("eu")
        await store.restart("eu")
        await source.run("DROP TABLE rendezvous_branches")
        await source.run("CREATE DATABASE warehouse")
        await source.run(f"CREATE PUBLICATION feed FOR {request.param}")
        await source.run("SELECT 1 FROM pg_create_logical_replication_slot('s', 'pgoutput')")
        await copy.run("CREATE TABLE posts (id text PRIMARY KEY, body bytea)")
        await copy.run(
            f"CREATE SUBSCRIPTION s CONNECTION '{store.url('eu')}' PUBLICATION feed"
            " WITH (create_slot = false, copy_data = false)"
        )
        yield source, copy, url
        await source.run("INSERT INTO posts VALUES ('last', '')")
        await until(lambda: copy.run("SELECT FROM posts WHERE id = 'last'"), timeout_s=60)


async def run_all(server, statements):
    for statement in filter(str.strip, statements.split(";")):
        await server.run(statement)


@pytest.mark.parametrize("store", ["postgres"], indirect=True)
@pytest.mark.parametrize("warehouse", ["ALL TABLES", "TABLES IN SCHEMA public"], indirect=True)
async def test_no_command_stops_a_logical_subscriber(store, warehouse):
    (source, copy, _), (primary, replica) = warehouse, urls_of(store)
    schema = ("monitor", "schema", "--datastore", "postgres")
    for words in [
        (*STANDALONE, primary),
        ("init", "--apply-schema", primary, replica),
        (*schema, "--apply", "--endpoint", primary),
    ]:
        said = await command(*words, status=1)
        assert "publication feed" in said
        assert "nothing was changed" in said
    with pytest.raises(ProbeError, match="publication feed"):
        await run_all(source, await command(*schema))
    assert await source.run("SELECT to_regclass('rendezvous_branches')") == [(None,)]

    create, _, confirm = re.findall("`([^`]+)`", said)
    await run_all(source, create)  # an administrator forgets the subscriber
    await command("init", "--standalone", primary)
    await command("init", primary, replica)
    await administer(store)
    assert "publication feed" in await faults(primary, replica)
    assert "publication feed" in await faults("-c", str(MONITOR))
    writer = CheckpointWriter(primary, PostgresProbeConfig(kind="postgres", endpoints=[replica]))
    with pytest.raises(ProbeError, match="publication feed"):
        await writer.check_role()

    await run_all(copy, create)
    await run_all(source, confirm)
    await writer.check_role()
    await writer.close()
    await command(*STANDALONE, primary)
    await command("doctor", primary, replica)


@pytest.mark.parametrize("store", ["postgres"], indirect=True)
@pytest.mark.parametrize("warehouse", ["ALL TABLES"], indirect=True)
async def test_a_subscriber_that_shows_its_table_needs_no_confirmation(store, warehouse):
    (_, copy, url), primary = warehouse, store.url("eu")
    await command(*STANDALONE, primary, url, status=1)
    await copy.run("CREATE SCHEMA other")
    await copy.run("CREATE PUBLICATION harmless FOR TABLE posts, TABLES IN SCHEMA other")
    await command("monitor", "schema", "--datastore", "postgres", "--apply", "--endpoint", url)
    await command(*STANDALONE, primary, url)
    await copy.run("ALTER SUBSCRIPTION s REFRESH PUBLICATION WITH (copy_data = false)")
    assert "applies no changes" not in await command("doctor", primary, url, "--timeout", "60")
    await copy.run("ALTER SUBSCRIPTION s DISABLE")
    with connected(Server(kind="postgres", url=url)) as subscriber:
        await until(subscriber.stalls)
        assert "its subscription s is disabled" in subscriber.stalls()[0]
    await copy.run("ALTER SUBSCRIPTION s ENABLE")


@pytest.mark.parametrize("store", ["postgres"], indirect=True)
async def test_the_rule_for_one_alias_of_a_pooler_covers_the_others(store):
    # A stand-in for PgBouncer: libpq prefers the option to the name in the path.
    writes, reads = (f"{url}_{n}?dbname=postgres" for n, url in enumerate(urls_of(store)))
    await command(*STANDALONE, writes)
    assert 'servers = ["*/postgres_0", "*/postgres"]' in (rules := RULES.read_text())
    await command("doctor", writes, reads)
    await command(*STANDALONE, writes.replace("_0", "_other"))
    assert RULES.read_text() == rules


@pytest.mark.parametrize("store", ["postgres"], indirect=True)
async def test_init_pairs_only_a_replica_that_receives_its_marker(store, monkeypatch):
    urls = urls_of(store)
    pair = [url.split("@")[1].split("/")[0] for url in urls]
    monkeypatch.setattr("rendezvous_raft.operations.admin.trial.PAIR_TIMEOUT_S", 60)
    await command(*STANDALONE, urls[0])
    assert f"pairs = {json.dumps([pair])}" in await command(*STANDALONE, *urls)
    RULES.unlink()
    await command(*STANDALONE, *urls)
    assert tomllib.loads(RULES.read_text())["postgres"][0]["pairs"] == [pair]
    assert "pairs" not in await command(*STANDALONE, *urls)
    RULES.unlink()
    store.link.cut()  # like a copy, it has all earlier markers
    monkeypatch.setattr("rendezvous_raft.operations.admin.trial.PAIR_TIMEOUT_S", 0.1)
    assert "a marker has not reached it" in await command(*STANDALONE, *urls)
    assert "pairs" not in RULES.read_text()


async def as_application(store):
    """Writes the rules, and returns the URLs of a user with rights only on the markers."""
    password = "PASSWORD" if store.name == "postgres" else "IDENTIFIED BY"
    await command(*STANDALONE, "--fresh", urls_of(store)[0])
    await administer(
        store,
        f"CREATE USER shopper {password} 'Zq'",
        "GRANT SELECT, INSERT, UPDATE, DELETE ON rendezvous_branches TO shopper",
    )
    return [f"{store.name}://shopper:Zq@{url.split('@')[1]}" for url in urls_of(store)]


@pytest.mark.long(reason="`doctor` starts a process for each pair of library and driver")
@pytest.mark.parametrize("store", ["postgres", "mysql"], indirect=True)
async def test_doctor_runs_all_steps_with_each_library(store, monkeypatch):
    monkeypatch.setattr(report, "MAPPERS", ("django", "sqlalchemy"))
    drivers = ["psycopg", "psycopg2", "asyncpg"] if store.name == "postgres" else ["pymysql"]
    monkeypatch.setattr(DATABASES[store.name], "drivers", {one: one for one in drivers})
    urls = await as_application(store)
    RULES.unlink()
    await command(*STANDALONE, *urls)
    lines = (await command("doctor", "--timeout", "60", *urls)).splitlines()[2:]
    libraries = ", ".join([f"django+{drivers[0]}", *(f"sqlalchemy+{one}" for one in drivers)])
    assert [line.startswith("ok") and libraries in line for line in lines[:3]] == [True] * 3, lines
    assert lines[3].startswith("ok")
    assert f"falls back to the primary [{libraries}]" in lines[3]
    assert not [line for line in lines if line.startswith("warning")]


@pytest.mark.parametrize("store", ["postgres"], indirect=True)
async def test_doctor_warns_of_a_default_isolation_at_which_no_read_falls_back(store, monkeypatch):
    monkeypatch.setattr(report, "MAPPERS", ("sqlalchemy",))
    monkeypatch.setattr(DATABASES[store.name], "drivers", {"psycopg2": "psycopg2"})
    urls = await as_application(store)
    level = "default_transaction_isolation = 'repeatable read'"
    await administer(store, f"ALTER ROLE shopper SET {level}")
    said = await command("doctor", "--timeout", "60", *urls)
    assert re.search("warning.*only at READ COMMITTED; at REPEATABLE READ, the default", said)


@pytest.mark.parametrize("store", ["postgres"], indirect=True)
async def test_doctor_says_what_follows_from_refused_functions(store, monkeypatch):
    monkeypatch.setattr(report, "MAPPERS", ("django",))
    urls = await as_application(store)
    assert "falls back to the primary [django+psycopg]" in await command("doctor", *urls)
    functions = "set_config, txid_current_snapshot"  # only fallbacks and checkpoints need them
    await administer(store, f"REVOKE EXECUTE ON FUNCTION {functions} FROM PUBLIC")
    RULES.write_text(RULES.read_text().replace("timeout = 3", "timeout = 0.2"))
    lines = (await command("doctor", *urls, status=1)).splitlines()[2:]
    assert [line.split()[0] for line in lines] == ["ok", "ok", "failed", "warning"], lines
    assert "needs a checkpoint gets none; without primary fallback, it may be stale" in lines[2]
    assert "cannot fall back to the primary, so it waits for up to 0.2 s" in lines[3]


@LONG
@pytest.mark.parametrize("store", ["postgres"], indirect=True)
@pytest.mark.usefixtures("no_cluster")
async def test_doctor_runs_the_same_steps_with_the_rules_of_a_cluster(store, monkeypatch):
    async def steps(*urls, timeout="5"):  # No cluster runs, and the steps need none.
        said = await command("doctor", "--timeout", timeout, *urls, status=1)
        return [line for line in said.splitlines() if "[django+psycopg]" in line]

    async def no_answer(*_):
        raise Unavailable("a stand-in for a cluster that is down")

    monkeypatch.setattr(report, "MAPPERS", ("django",))
    monkeypatch.setattr("rendezvous_raft.operations.admin.doctor.announced_names", no_answer)
    urls = await as_application(store)
    RULES.unlink()
    await command("init", "--fresh", urls_of(store)[0], urls[1])
    assert [line.split()[0] for line in await steps(*urls, timeout="60")] == ["ok"] * 4
    await administer(store, "REVOKE EXECUTE ON FUNCTION pg_backend_pid FROM PUBLIC")
    assert (await steps(urls_of(store)[0], urls[1]))[-1].startswith("failed")
    assert re.match("warning.*the user of a monitor", (await steps())[-1])
    RULES.write_text(RULES.read_text().replace("fresh = true", "trust_connection = false"))
    assert ["wrote a marker" in line for line in await steps()] == [True]


@pytest.mark.parametrize("store", ["postgres"], indirect=True)
async def test_doctor_leaves_no_write_waiting_for_a_synchronous_standby(store):
    async def demand(names):
        async def is_in_effect():
            return (await server.run("SHOW synchronous_standby_names"))[0][0] == names

        await server.run(f"ALTER SYSTEM SET synchronous_standby_names = '{names}'")
        await server.run("SELECT pg_reload_conf()")
        await until(is_in_effect, "the setting is in effect")

    (primary, _), server = await as_application(store), store.connect("eu")
    try:
        ((name,),) = await server.run("SELECT application_name FROM pg_stat_replication")
        await demand(name)
        assert "wrote a marker" in await command("doctor", primary)
        await demand("away")
        assert "waits for a synchronous standby" in await faults(primary)
        assert not await server.run("SELECT 1 FROM pg_stat_activity WHERE wait_event = 'SyncRep'")
    finally:
        await server.close()


@pytest.mark.parametrize("store", ["postgres"], indirect=True)
async def test_doctor_fails_for_a_server_with_other_data(store):
    primary = store.url("eu")
    other = primary.rpartition("/")[0] + "/other"
    await administer(store, "CREATE DATABASE other")
    for url in (primary, other):
        await command(*STANDALONE, "--server", "*", url)
    assert "the server has other data" in await faults(primary, other)


@pytest.mark.parametrize("store", ["mongodb"], indirect=True)
async def test_doctor_tries_a_fallback_within_a_replica_set(store):
    primary, replica = urls_of(store)
    url = primary.replace("//", f"//{replica.split('/')[2]},")
    await command(*STANDALONE, url)
    assert "falls back to the primary" in await command("doctor", "--timeout", "60", url)


@pytest.mark.parametrize("store", ["postgres"], indirect=True)
async def test_doctor_logs_in_to_the_primary_once_and_three_times_for_a_library(store, monkeypatch):
    monkeypatch.setattr(report, "MAPPERS", ("django",))
    primary, replica = urls_of(store)
    host, _, port = (address := re.search(r"@([^/]+)", primary)[1]).partition(":")
    async with DelayLink(target_host=host, target_port=int(port), one_way_s=0) as link:
        await command(*STANDALONE, primary := primary.replace(address, link.address))
        before = link.statistics().connections_total
        assert "warning" not in await command("doctor", primary, replica)
        assert 0 < link.statistics().connections_total - before <= 4


@pytest.mark.parametrize("store", ["postgres"], indirect=True)
async def test_doctor_shows_the_round_trip_of_a_checkpoint_and_how_to_avoid_it(store):
    primary, replica = urls_of(store)
    host, _, port = (address := re.search(r"@([^/]+)", primary)[1]).partition(":")
    async with DelayLink(target_host=host, target_port=int(port), one_way_s=0) as link:
        await command(*STANDALONE, primary := primary.replace(address, link.address))
        link.one_way_s = 0.005
        said = await command("doctor", "--timeout", "60", primary, replica)
    shown = re.search(r"ok\t.*checkpoint, which takes (\S+) ms.*fresh = false", said)
    assert shown, said
    assert float(shown[1]) >= 10


def multi_host_urls(store):
    """Returns the URLs for writes and for reads. The replica is the first host of both."""
    primary, replica = (urlsplit(one).netloc.partition("@")[2] for one in urls_of(store))
    url = urls_of(store)[0].replace(primary, f"{replica},{primary}")
    return [f"{url}?target_session_attrs={one}" for one in ("read-write", "prefer-standby")]


@pytest.mark.parametrize("store", ["postgres"], indirect=True)
async def test_doctor_demands_a_rule_for_each_host_of_a_multi_host_url(store):
    await command(*STANDALONE, *(urls := multi_host_urls(store)))
    assert "pairs" not in RULES.read_text()
    said = await command("doctor", "--timeout", "60", *urls)
    assert "(prefer-standby) gets its checkpoint" in said
    assert not warnings_in(said)
    replica = urlsplit(urls_of(store)[1]).port
    RULES.write_text(RULES.read_text().replace('["*/', f'["*:{replica}/'))
    assert "which the driver can choose" in await command("doctor", *urls, status=1)


@LONG
@pytest.mark.parametrize("store", ["postgres"], indirect=True)
async def test_multi_host_urls_work_with_a_cluster(store, monkeypatch):
    monkeypatch.setattr(report, "MAPPERS", ("django",))
    await command("init", "--apply-schema", *(urls := multi_host_urls(store)))
    async with dev(monkeypatch):
        for given in (urls, ()):
            assert "warning" not in await command("doctor", "--timeout", "60", *given)


@pytest.mark.parametrize("store", ["postgres"], indirect=True)
async def test_doctor_does_not_claim_a_checkpoint_that_a_fresh_read_skips(store):
    await command(*STANDALONE, (urls := urls_of(store))[0])
    await administer(store)
    replica = store.connect("us")
    await replica.run("SELECT pg_promote()")
    await replica.close()
    # The trigger stands in for an external tool that copies rows to a writable server.
    copy = "format('INSERT INTO rendezvous_branches (branch_id) VALUES (%L)', NEW.branch_id)"
    primary = store.connect("eu")
    await primary.run("CREATE EXTENSION dblink")
    await primary.run(
        "CREATE FUNCTION copy_row() RETURNS trigger LANGUAGE plpgsql AS"
        f" $$ BEGIN PERFORM dblink_exec('{urls[1]}', {copy}); RETURN NEW; END $$"
    )
    await primary.run(
        "CREATE TRIGGER copy_row AFTER INSERT ON rendezvous_branches"
        " FOR EACH ROW EXECUTE FUNCTION copy_row()"
    )
    await primary.close()
    said = await command("doctor", "--timeout", "60", *urls)
    assert re.search("warning.*takes no checkpoint, and may be stale.*`pairs`", said), said


@LONG
@pytest.mark.parametrize("store", ["redis"], indirect=True)
async def test_an_application_checks_a_cluster_without_the_settings_of_its_monitors(
    store, monkeypatch
):
    primary, replica = urls_of(store)
    await command("init", f"us={primary}", replica)
    async with dev(monkeypatch):
        await command("init", "us=redis://127.0.0.1:1", "redis://127.0.0.1:2", "--service=other")
        Path(MONITOR).unlink()
        monkeypatch.setenv("RENDEZVOUS_REGION", "us")
        for urls in ((primary, replica), ("--primary", primary)):
            assert "a monitor closed the branch" in await command("doctor", *urls)
        assert "no rule for redis covers" in await faults("redis://127.0.0.1:3")
        said = await command("doctor", status=1)
        assert re.search("failed.*no marker was sent(?s:.*)ok.cluster", said), said
        assert "warning\tother\tno monitor has subscribed to this service in us" in said
        RULES.unlink()
        assert "the URLs of the servers" in await command("doctor", status=2)


async def doctor_with_the_sdk_alone(*words):
    """Runs `doctor` in a Python that finds only this package, its dependencies and a driver."""
    if not (site := Path("site")).exists():
        site.mkdir()
        for name in SDK_AND_DRIVER:
            (site / name).symlink_to(Path(sysconfig.get_path("purelib"), name))
    paths = f"PYTHONPATH={site.absolute()}:{Path(__file__).parents[3]}"
    return await output_of("env", paths, sys.executable, "-S", *PROGRAM[1:], "doctor", *words)


@pytest.mark.parametrize("store", ["postgres"], indirect=True)
@pytest.mark.usefixtures("no_cluster")
async def test_a_dead_cluster_fails_before_the_rules_use_it_and_with_the_sdk_alone(store):
    await command(*STANDALONE, primary := urls_of(store)[0])
    said = await doctor_with_the_sdk_alone("--timeout", "0.5", "--primary", primary)
    (failure,) = (line for line in said.splitlines() if line.startswith("failed"))
    assert failure.startswith("failed\tcluster\tno connection to 127.0.0.1")


@LONG
@pytest.mark.parametrize("store", ["postgres"], indirect=True)
async def test_the_sdk_alone_checks_the_cluster_that_an_application_has(store, monkeypatch):
    await command("init", "--apply-schema", *(urls := urls_of(store)))
    async with dev(monkeypatch):
        said = await doctor_with_the_sdk_alone()
        MONITOR.unlink()
        said += await doctor_with_the_sdk_alone(*urls)
        assert said.count("a monitor closed the branch") == 2, said
        assert said.count("a read falls back to the primary [psycopg]") == 2
        assert "failed" not in said
        endpoints = f"{os.environ['RENDEZVOUS_ENDPOINTS']},127.0.0.1:1"
        said = await command("doctor", "--timeout", "1", "--endpoints", endpoints, status=1)
        assert "warning\tcluster\t127.0.0.1:1 fails" in said
        monkeypatch.setenv("RENDEZVOUS_TIMEOUT", "soon")
        assert "cluster\tRENDEZVOUS_TIMEOUT" in await faults()


async def stall(store):
    """Stops the replica, and returns its URL for a user who can only read, and the cause."""
    url = store.probe_settings("us")["endpoints"][0]
    if store.name == "redis":
        async with connect(store.server("us").port) as replica:
            await replica.replicaof("127.0.0.1", 1)
        return url, "its link to the primary 127.0.0.1:1 is down"
    if store.name == "mongodb":
        async with AsyncMongoClient(url, directConnection=True) as replica:
            await replica.admin.command("fsync", lock=True)
        return url, "it is locked"
    login, stop, cause = {
        "postgres": ("PASSWORD", "SELECT pg_wal_replay_pause()", "its replay is paused"),
        "mysql": ("IDENTIFIED BY", "STOP SLAVE SQL_THREAD", "its SQL thread is stopped"),
    }[store.name]
    grant = "GRANT SELECT ON rendezvous_branches TO reader"
    await administer(store, f"CREATE USER reader {login} 'Zq'", grant)
    await run_all(replica := store.connect("us"), stop)
    await replica.close()
    return f"{store.name}://reader:Zq@{url.split('@')[1]}", cause


@pytest.mark.parametrize(
    "store",
    [pytest.param(one, marks=[pytest.mark.long] * (one != "postgres")) for one in DRIVERS],
    indirect=True,
)
async def test_audit_and_doctor_name_a_replica_that_applies_no_changes(store, rendezvous_server):
    primary, own = (store.probe_settings(one)["endpoints"][0] for one in store.regions)
    audit = ("monitor", "audit", "--service", "posts", "--region", "us", "--older-than", "0s")
    audit += ("--datastore", store.name, "--endpoints", rendezvous_server.address)
    await store.write("harmless", b"", "closed-long-ago")
    await store.wait_visible("us", "harmless")
    assert "marker only" in await command(*audit, "--endpoint", own, "--endpoint", primary)
    await command(*STANDALONE, urls_of(store)[0])
    restricted, cause = await stall(store)
    named = f"127.0.0.1:{urlsplit(own).port} applies no changes: {cause}"
    for url in {own, restricted}:
        said = await command(*audit, "--endpoint", url, status=1)
        assert named in said
        assert "marker only" not in said
    said = await command("doctor", "--timeout", "0.2", *urls_of(store), status=1)
    assert ("Link with MASTER is down" if store.name == "redis" else named) in said
