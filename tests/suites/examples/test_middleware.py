"""The middleware for Node.js and Go, with a service in Python and a real replica that is paused.

`scripts/install/languages` installs the compilers and libraries that the tests need.
"""

from __future__ import annotations

import asyncio
import hmac
import os
import shutil
import socket
import subprocess
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from uuid import uuid4

import httpx
import psycopg
import pytest
from support.waiting import until_sync

from rendezvous_raft.context import CONTEXT_HEADER, LOST, RendezvousContext
from rendezvous_raft.lab.stores.sql import PostgresStore
from rendezvous_raft.protocol import horizon

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.xdist_group("middleware")]

ROOT = Path(__file__).parents[3]
GO = ROOT / "build" / "go" / "usr"
SECRET = "only for these tests"  # noqa: S105
RULES = """
standalone = true
[[postgres]]
service = "shop"
when_late = "primary"
timeout = 30
[[receive]]
start_requests = true
cookie = true
cookie_timeout = 30
[[propagate]]
clients = ["requests"]
hosts = ["127.0.0.1"]
"""


class Database:
    """A primary, and a streaming replica that applies changes only in `catch_up`."""

    def __init__(self, stack, store):
        self.urls = {"PRIMARY_URL": store.url("eu"), "REPLICA_URL": store.url("us")}
        self.primary, self.replica = (
            stack.enter_context(psycopg.connect(url, autocommit=True)) for url in self.urls.values()
        )
        # After a long pause, the replica would cancel queries that stand in the way of its replay.
        self.replica.execute("ALTER SYSTEM SET max_standby_streaming_delay = -1")
        self.replica.execute("SELECT pg_reload_conf()")
        self.primary.execute("CREATE TABLE items (id text PRIMARY KEY)")
        self.catch_up()

    def catch_up(self):
        (position,) = self.primary.execute("SELECT pg_current_wal_lsn()").fetchone()
        self.replica.execute("SELECT pg_wal_replay_resume()")
        await_query(self.replica, "SELECT pg_last_wal_replay_lsn() >= %s", position)
        self.replica.execute("SELECT pg_wal_replay_pause()")
        await_query(self.replica, "SELECT pg_get_wal_replay_pause_state() = 'paused'")


def await_query(connection, query, *values):
    """Repeats a query until its only value is true."""
    until_sync(lambda: connection.execute(query, values or None).fetchone()[0], query)


class Service:
    def __init__(self, url, http):
        self.url, self._http = url, http

    def get(self, path, headers=None):
        return self._send("GET", path, headers)

    def post(self, path, headers=None):
        return self._send("POST", path, headers)

    @contextmanager
    def counting(self, **expected):
        """Checks the events that the middleware reports during the block."""
        before = Counter(self.get("/events").json())
        yield
        assert Counter(self.get("/events").json()) - before == expected

    def _send(self, method, path, headers):
        self._http.cookies.clear()
        # Python takes a checkpoint for any caller but a browser, which would hide a lost context.
        headers = {"sec-fetch-site": "none", **dict(headers or {})}
        return self._http.request(method, self.url + path, headers=headers)


@contextmanager
def serving(command, directory, database, **variables):
    defaults = {"PORT": "0", "WAIT_MS": "20", "TIMEOUT_MS": "60000", "PGSSLMODE": "disable"}
    variables = {"RENDEZVOUS_COOKIE_SECRET": SECRET, **defaults, **database.urls, **variables}
    options = {"cwd": directory, "env": {**os.environ, **variables}, "stdout": subprocess.PIPE}
    with (
        subprocess.Popen(command, text=True, **options) as process,
        httpx.Client(timeout=120, trust_env=False, verify=False) as http,  # noqa: S501 - no TLS
    ):
        try:
            url = process.stdout.readline().strip()
            assert url.startswith("http://127.0.0.1:")
            yield Service(url, http)
        finally:
            process.terminate()


@pytest.fixture(scope="module")
def database(tmp_path_factory):
    if shutil.which("postgres") is None:
        pytest.skip("PostgreSQL is not installed")
    store = PostgresStore(tmp_path_factory.mktemp("postgres"), one_way_s=0)
    loop = asyncio.new_event_loop()  # for the link between the servers
    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()
    with ExitStack() as stack:
        stack.callback(loop.close)
        stack.callback(thread.join)
        stack.callback(loop.call_soon_threadsafe, loop.stop)
        asyncio.run_coroutine_threadsafe(store.start(), loop).result()
        stack.callback(lambda: asyncio.run_coroutine_threadsafe(store.stop(), loop).result())
        yield Database(stack, store)


@pytest.fixture(scope="module")
def python(database, tmp_path_factory):
    directory = tmp_path_factory.mktemp("python")
    (directory / "rendezvous-rules.toml").write_text(RULES)
    program = [sys.executable, Path(__file__).with_name("python_shop.py")]
    command = [sys.executable, "-m", "rendezvous_raft", "run", *program]
    with serving(command, directory, database) as service:
        yield service


def run(directory, *command, **variables):
    options = {"cwd": directory, "env": {**os.environ, **variables}, "capture_output": True}
    done = subprocess.run(command, text=True, check=False, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


class Node:
    command = ("node", "shop.js")

    def __init__(self, root):
        modules = ROOT / "build" / "node-middleware" / "node_modules"
        if not modules.is_dir():
            pytest.skip("Express and pg are not installed; run scripts/install/languages")
        self.directory = root / "examples" / "node" / "middleware"
        without = shutil.ignore_patterns("node_modules")
        shutil.copytree(ROOT / "examples" / "node" / "middleware", self.directory, ignore=without)
        (self.directory / "node_modules").symlink_to(modules)

    def check(self):
        assert "tokens: two requests" in run(self.directory, "node", "rendezvous.test.js")


class Go:
    """Uses the driver of Debian, which needs no module proxy."""

    # Without modules, Go would keep the routes of version 1.21.
    command = ("env", "GODEBUG=httpmuxgo121=0", "./shop")

    def __init__(self, root):
        if not (GO / "share" / "gocode" / "src" / "github.com" / "lib" / "pq").is_dir():
            pytest.skip("Go and lib/pq are not installed; run scripts/install/languages")
        self.directory = root / "examples" / "src" / "shop"
        shutil.copytree(ROOT / "examples" / "go" / "middleware", self.directory)
        (binaries,) = GO.glob("lib/go-*/bin")
        self._variables = {
            "PATH": f"{binaries}:{os.environ['PATH']}",
            "GO111MODULE": "off",
            "GOPATH": f"{root / 'examples'}:{GO / 'share' / 'gocode'}",
            "GOCACHE": str(GO.parent / "cache"),
            "CGO_ENABLED": "0",
        }
        self._run("go", "build", "-o", "shop", ".")

    def check(self):
        assert self._run("gofmt", "-l", ".") == ""
        assert "tokens/two_requests" in self._run("go", "test", "-v", "./rendezvous")

    def _run(self, *command):
        return run(self.directory, *command, **self._variables)


@pytest.fixture(scope="module", params=[Node, pytest.param(Go, marks=pytest.mark.long)])
def example(request, tmp_path_factory):
    root = tmp_path_factory.mktemp("example")
    (root / "docs").symlink_to(ROOT / "docs")
    return request.param(root)


@pytest.fixture(scope="module")
def start(example, database):
    return lambda **variables: serving(example.command, example.directory, database, **variables)


@pytest.fixture(scope="module")
def other(start, python):
    """The service in Node.js or Go."""
    with start(NEXT_URL=python.url) as service:
        yield service


@pytest.fixture
def item():
    return f"/items/{uuid4().hex}"


def context(text="1;r=r1"):
    """Returns the header of a call from a service with the same secret. Bytes stay unsigned."""
    if isinstance(text, str):
        digest = hmac.digest(SECRET.encode(), f"rendezvous-context-1:{text}".encode(), "sha256")
        text += f";h={digest[:16].hex()}"
    return {CONTEXT_HEADER: text}


def context_of(response):
    assert response.status_code == 201
    return context(response.headers[CONTEXT_HEADER])


def token_of(response):
    assert response.status_code == 201
    return response.headers["set-cookie"].partition(";")[0].removeprefix("rendezvous=")


def cookie_of(response):
    return {"cookie": f"theme=dark; rendezvous={token_of(response)}"}


def markers_of(headers):
    return dict(RendezvousContext.decode(headers[CONTEXT_HEADER]).lineage.markers)


def marker(age_s=0):
    time_ms = int((time.time() - age_s) * 1_000)
    return f"shop-{horizon.as_digits(time_ms)}{uuid4().hex[:16].upper()}"


def test_the_middleware_passes_the_vectors_of_the_format(example):
    example.check()


def test_python_writes_and_calls_a_reader(python, other, item):
    with other.counting(moved_read=1):
        path = item.replace("items", "write-and-call")
        assert python.post(f"{path}?service={other.url}").status_code == 200
    assert other.get(f"/unprotected{item}").status_code == 404


def test_python_calls_a_writer_and_reads(python, other, item):
    path = item.replace("items", "call-and-read")
    assert python.get(f"{path}?service={other.url}").status_code == 200
    assert other.get(f"/unprotected{item}").status_code == 404


def test_the_middleware_learns_what_python_has_written(other, item):
    written = context_of(other.post(f"/next{item}", context()))
    assert other.get(item, written).status_code == 200
    assert other.get(f"/next{item}", written).status_code == 200
    assert other.get(item, context()).status_code == 404


@pytest.mark.parametrize("is_from_python", [True, False])
def test_a_browser_sees_its_writes_in_both_services(python, other, item, is_from_python):
    response = (python if is_from_python else other).post(item)
    assert other.get(item).status_code == 404
    for reader, path in ((python, item), (other, item), (other, f"/next{item}")):
        assert reader.get(path, cookie_of(response)).status_code == 200
    assert other.get(item, {"rendezvous-token": token_of(response)}).status_code == 200
    assert is_from_python or response.headers["rendezvous-token"] == token_of(response)


def test_a_cookie_keeps_a_write_that_no_later_one_has_replaced(python, other, item):
    first = other.post(item)
    second = other.post(f"{item}-2", cookie_of(first))
    third = other.post(f"/next{item}-3", cookie_of(second))  # Python replaces from three on
    passed_on = [other.get(f"/next{item}", cookie_of(one)).text for one in (first, second, third)]
    earlier = [set(RendezvousContext.decode(text).lineage.earlier) for text in passed_on]
    assert [len(one) for one in earlier] == [1, 1, 2]
    assert earlier[0] != earlier[1] < earlier[2]


def cookies_after(*responses):
    """Returns the header of a browser that has received these responses."""
    jar = {name: value for one in responses for name, value in one.cookies.items()}
    return {"cookie": "; ".join(f"{name}={value}" for name, value in jar.items())}


@pytest.mark.parametrize("is_from_python", [True, False])
def test_parallel_responses_lose_no_write(python, other, database, item, is_from_python):
    writer, second = (python, other) if is_from_python else (other, python)
    slow = writer.post(f"{item}-0")
    in_order = cookies_after(slow, second.post(f"{item}-1", cookies_after(slow)))
    database.catch_up()
    quick = [second.post(f"{item}-{number}") for number in (2, 3, 4)]
    with other.counting():
        assert other.get(f"{item}-4", in_order).status_code == 404
    cookies = cookies_after(*quick, slow)
    with other.counting(moved_read=2):
        assert other.get(f"{item}-4", cookies).status_code == 200
        assert other.get(f"{item}-4", context("1;r=r1;m=;b=r0,+")).status_code == 200
    later = cookies_after(*quick, slow, second.post(f"{item}-5", cookies))
    assert ";b=+" in other.get(f"/next{item}-0", later).text


def test_baggage_serves_in_place_of_the_header(python, other, item):
    written = RendezvousContext.from_headers(context_of(python.post(item, context())))
    assert other.get(item, {"baggage": written.to_headers(baggage="a=b")["baggage"]}).is_success


def test_a_read_waits_for_a_replica_that_catches_up(python, start, database, item):
    written = context_of(python.post(item, context()))
    has_checked = (
        "SELECT count(*) > 0 FROM pg_stat_activity"
        " WHERE application_name = 'patient' AND query IN ('COMMIT', 'ROLLBACK')"
    )
    with (
        start(WAIT_MS="100000", PGAPPNAME="patient") as patient,
        ThreadPoolExecutor() as pool,
        patient.counting(),
    ):
        reading = pool.submit(patient.get, item, written)
        await_query(database.replica, has_checked)
        assert not reading.done()
        database.catch_up()
        assert reading.result().status_code == 200


def test_a_marker_replaces_only_those_that_its_server_has(python, other, item):
    python.post(f"{item}-0", context())  # stores the id of the origin
    first = context_of(python.post(item, context()))
    ((replaced, origin),) = markers_of(first).items()
    still_open = marker()
    sent = (
        first[CONTEXT_HEADER]
        .partition(";h=")[0]
        .replace(f"!{replaced}", f"!{replaced}!{still_open}")
    )
    second = context_of(other.post(f"{item}-2", context(sent)))
    assert list(markers_of(second).values()) == [origin, origin]
    assert markers_of(second).keys() & {replaced, still_open} == {still_open}
    assert RendezvousContext.from_headers(second).lineage.replaced == (replaced,)


def test_a_write_that_fails_names_no_marker(other, item):
    other.post(item)
    response = other.post(item, context())
    assert (response.status_code, response.headers.get(CONTEXT_HEADER)) == (500, None)


def test_the_service_survives_a_connection_that_ends_during_a_write(other, database, item):
    end_waiter = "SELECT count(pg_terminate_backend(pid)) > 0 FROM pg_locks WHERE NOT granted"
    with ThreadPoolExecutor() as pool, database.primary.transaction():
        database.primary.execute("INSERT INTO items VALUES (%s)", [item.removeprefix("/items/")])
        writing = pool.submit(other.post, item)
        await_query(database.primary, end_waiter)
        assert writing.result().status_code == 500
    assert other.post(f"{item}-2").status_code == 201


@pytest.mark.parametrize("fields", ["m=!{}", "v=7", "m=;u=shop-", f"q={LOST}"])
def test_a_read_without_evidence_is_counted(other, item, fields):
    other.post(item)
    with other.counting(read_without_evidence=1):
        assert other.get(item, context("1;r=r1;" + fields.format(marker()))).status_code == 200


def test_a_damaged_header_causes_no_error_page(start, other, python, item):
    other.post(item)
    with start(RENDEZVOUS_COOKIE_SECRET="", NEXT_URL=python.url) as inner:
        for text in (b"", b"1;r=%", b"2;r=r1", b"1;r=r1;y=\xff", b"1;r=" + b"r" * 5_000):
            with other.counting(context_lost=1):  # at the edge, it starts a new request
                assert other.get(item, context(text)).status_code == 404
            with inner.counting(context_lost=1, read_without_evidence=1):
                assert inner.get(item, context(text)).status_code == 200
        assert LOST in inner.post(f"/next{item}-2", context("2")).text
        with inner.counting(no_context=1):
            assert inner.get(item).status_code == 404
    for value in (b"rendezvous=", b"rendezvous=a.b", b"rendezvous=\xff.%"):
        headers = {"cookie": value, "rendezvous-token": value, "baggage": value}
        assert other.get(item, headers).status_code == 404


def test_unknown_fields_are_passed_on(other, item):
    sent = "1;r=r1;z=a%20b;v=9223372036854775807;c=0f1e2d3c4b5a6978;m=;future=1=2,3;empty="
    passed_on = other.get(f"/next{item}", context(sent)).text
    assert sorted(passed_on.split(";")[:-1]) == sorted(sent.split(";"))
    assert context(passed_on.partition(";h=")[0]) == {CONTEXT_HEADER: passed_on}


def test_a_visitor_costs_one_read_on_the_primary_and_passes_on_no_marker(other, item):
    other.post(item)
    invented = marker()
    visitor = context(f"1;r=r1;v=7;q={invented};m=!{invented}".encode())
    with other.counting(moved_read=1):
        assert other.get(item, visitor).status_code == 200
    passed_on = RendezvousContext.decode(other.get(f"/next{item}", visitor).text)
    assert passed_on == RendezvousContext("r1")
    assert (passed_on.lineage.markers, passed_on.lineage.claims) == ((), (f"!{invented}",))


def test_a_service_that_does_not_sign_stays_protected(python, other, item):
    for writer, reader in (python, other), (other, python):
        path = f"{item}-{uuid4().hex}"
        written = writer.post(path, context(b"1;r=r1")).headers[CONTEXT_HEADER]
        assert reader.get(path, context(written.encode())).status_code == 200


def test_a_read_goes_ahead_on_the_replica_if_the_primary_is_silent(start, python, database, item):
    python.post(item)
    database.catch_up()
    late = context_of(python.post(f"{item}-2", context()))
    with socket.create_server(("127.0.0.1", 0)) as silent:  # a stand-in, which never answers
        url = f"postgresql://app@127.0.0.1:{silent.getsockname()[1]}/app"
        with start(PRIMARY_URL=url, TIMEOUT_MS="200") as cut:
            assert cut.get(item, late).status_code == 200
            assert cut.get("/events").json().keys() == {"failed_look", "read_without_evidence"}


def test_requests_succeed_without_the_table_of_markers(other, database, item):
    other.post(item)
    before = Counter(other.get("/events").json())
    database.primary.execute("ALTER TABLE rendezvous_branches RENAME TO away")
    try:
        database.catch_up()
        written = context_of(other.post(f"{item}-2", context()))
        assert RendezvousContext.from_headers(written).unacknowledged == (LOST,)
        assert other.get(item, context(f"1;r=r1;m=!{marker()}")).status_code == 200
        events = Counter(other.get("/events").json()) - before
        assert events >= Counter(failed_marker=1, failed_look=2, read_without_evidence=1)
    finally:
        database.primary.execute("ALTER TABLE away RENAME TO rendezvous_branches")
        database.catch_up()


def test_a_writer_replaces_old_markers_by_a_horizon(start, python, database, item):
    old, young = [marker(7_200) for _ in range(300)], marker(1_800)
    older_horizon = horizon.HORIZON + horizon.as_digits(1)
    python.post(item)
    database.primary.execute("DELETE FROM rendezvous_branches WHERE branch_id LIKE '=horizon:%'")
    database.primary.execute(
        "INSERT INTO rendezvous_branches SELECT unnest(%s::text[]), now() - interval '2 hours'",
        [[*old, young, item, older_horizon]],
    )
    left = "SELECT count(*) = %s FROM rendezvous_branches WHERE branch_id = ANY(%s)"
    with start() as writer:
        writer.post(f"{item}-2")
        await_query(database.primary, left, 0, [*old, older_horizon])
        assert database.primary.execute(left, [2, [young, item]]).fetchone() == (True,)
        database.catch_up()
        with writer.counting():
            for reader in (python, writer):
                assert reader.get(item, context(f"1;r=r1;m=!{old[0]}")).status_code == 200
