"""The middleware for Node.js and Go, with a service in Python and a real replica that is paused.

`scripts/install/languages` installs the compilers and libraries that the tests need.
"""

from __future__ import annotations

import asyncio
import hmac
import os
import re
import select
import shutil
import socket
import socketserver
import subprocess
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from urllib.parse import urlsplit
from uuid import uuid4

import httpx
import psycopg
import pytest
from support.middleware import ROOT, Go, Node, run
from support.waiting import until_sync

from rendezvous_raft.context import CONTEXT_HEADER, LOST, RendezvousContext
from rendezvous_raft.lab.stores.sql import PostgresStore
from rendezvous_raft.propagation.callers import caller_key
from rendezvous_raft.protocol import horizon

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.xdist_group("middleware")]

SECRET = "only for these tests"  # noqa: S105
REASONS = "/reads-without-evidence"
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

    def insert(self):
        """Commits an item without a marker, as a stranger would. Returns its path."""
        self.primary.execute("INSERT INTO items VALUES (%s)", [name := uuid4().hex])
        return f"/items/{name}"

    def checkpoint_rows(self):
        query = "SELECT count(*) FROM rendezvous_branches WHERE branch_id ~ '^rendezvous-check'"
        return self.primary.execute(query).fetchone()[0]

    @contextmanager
    def replaying(self):
        self.replica.execute("SELECT pg_wal_replay_resume()")
        try:
            yield
        finally:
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
    def __init__(self, url, http, database):
        self.url, self._http, self._database = url, http, database

    def get(self, path, headers=None):
        return self._send("GET", path, headers)

    def post(self, path, headers=None, content=None):
        return self._send("POST", path, headers, content)

    def crowd(self, path, headers=None, *, size):
        """Sends GETs, eight at a time. Returns how often each status occurs."""
        with ThreadPoolExecutor(8) as pool:
            return Counter(pool.map(lambda _: self.get(path, headers).status_code, range(size)))

    def use_up_budget(self):
        """Makes the middleware's next ten page views, or five other GETs, give way."""
        item, writer = self._database.insert(), context("1;r=r1;m=;k=1;g=2")
        until_sync(lambda: self.crowd(item, writer, size=3)[404], "the budget is used up")

    def counts(self):
        """Returns the middleware's events, and its reads without evidence by reason."""
        events, reasons = (Counter(self.get(x).json()) for x in ("/events", REASONS))
        assert events.pop("read_without_evidence", 0) == reasons.total()
        # An overloaded machine can make a primary seem distant.
        reasons["own_writes"] += reasons.pop("distant_primary", 0)
        return events + reasons

    @contextmanager
    def counting(self, **expected):
        """Checks the counts of a block, apart from the reads that give way."""
        before = self.counts()
        yield
        counted = self.counts() - before
        del counted["own_writes"]
        assert counted == expected

    def _send(self, method, path, headers, content=None):
        # A browser gives way first, and then only its cookie or context protects it.
        headers = {"sec-fetch-site": "none", **dict(headers or {})}
        request = httpx.Request(method, self.url + path, headers=headers, content=content)
        request.extensions["timeout"] = self._http.timeout.as_dict()
        return self._http.send(request)  # without the client's cookies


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
            yield Service(url, http, database)
        finally:
            process.terminate()


@contextmanager
def running_database(directory):
    if shutil.which("postgres") is None:
        pytest.skip("PostgreSQL is not installed")
    store = PostgresStore(directory, one_way_s=0)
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
def database(tmp_path_factory):
    with running_database(tmp_path_factory.mktemp("postgres")) as running:
        yield running


@pytest.fixture(scope="module")
def python(database, tmp_path_factory):
    directory = tmp_path_factory.mktemp("python")
    (directory / "rendezvous-rules.toml").write_text(RULES)
    program = [sys.executable, Path(__file__).with_name("python_shop.py")]
    command = [sys.executable, "-m", "rendezvous_raft", "run", *program]
    with serving(command, directory, database) as service:
        yield service


@pytest.fixture(scope="module", params=[Node, pytest.param(Go, marks=pytest.mark.long)])
def example(request, tmp_path_factory):
    root = tmp_path_factory.mktemp("example")
    (root / "docs").symlink_to(ROOT / "docs")
    return request.param(root)


@pytest.fixture(scope="module")
def start(example, database):
    return lambda **variables: serving(example.command, example.directory, database, **variables)


@pytest.fixture(scope="module")
def running(start, python):
    with start(NEXT_URL=python.url) as service:
        yield service


@pytest.fixture
def other(running):
    """The service in Node.js or Go. Its budget is used up, so no checkpoint hides a lost marker."""
    running.use_up_budget()
    return running


@pytest.fixture
def item():
    return f"/items/{uuid4().hex}"


def context(text="1;r=r1"):
    """Returns the header of a call from a service with the same secret. Bytes stay unsigned."""
    if isinstance(text, str):
        digest = hmac.digest(SECRET.encode(), f"rendezvous-context-1:{text}".encode(), "sha256")
        text += f";h={digest[:16].hex()}"
    return {CONTEXT_HEADER: text}


def client(name):
    """Returns the headers of an API client, which keeps no cookie."""
    return {"sec-fetch-site": "", "authorization": f"Bearer {name}"}


def fields_of(text):
    return dict(pair.split("=", 1) for pair in text.split(";")[1:])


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
        # A checkpoint arrives after the marker, and a check between both would move the read.
        start(WAIT_MS="100000", PGAPPNAME="patient", FRESH="false") as patient,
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


@pytest.mark.parametrize(
    ("fields", "counted"),
    [
        ("m=!{}", "timeout"),
        ("m=;u=+;o=", "cannot_know"),
        ("v=7", "moved_read"),
        ("m=;u=shop-", "moved_read"),
        (f"q={LOST}", "moved_read"),
        ("m=;k=1", "moved_read"),
        ("m=;k=1;g=3", "moved_read"),
    ],
)
def test_a_context_that_lacks_writes_is_fresh_or_counted(other, item, fields, counted):
    other.post(item)
    with other.counting(**{counted: 1}):
        assert other.get(item, context("1;r=r1;" + fields.format(marker()))).status_code == 200


def test_a_damaged_header_causes_no_error_page(start, other, python, item):
    other.post(item)
    with start(RENDEZVOUS_COOKIE_SECRET="", NEXT_URL=python.url) as inner:
        for text in (b"", b"1;r=%", b"2;r=r1", b"1;r=r1;y=\xff", b"1;r=" + b"r" * 5_000):
            for service in (other, inner):
                with service.counting(context_lost=1, moved_read=1):
                    assert service.get(item, context(text)).status_code == 200
        assert LOST in inner.post(f"/next{item}-2", context("2")).text
        with inner.counting(no_context=1, moved_read=1):
            assert inner.get(item, client("ann")).status_code == 200
    for value in (b"rendezvous=", b"rendezvous=a.b", b"rendezvous=\xff.%"):
        assert other.get(item, {"cookie": value, "rendezvous-token": value}).status_code == 404
        assert other.get(item, {"baggage": value}).status_code in {200, 404}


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


@pytest.mark.parametrize("is_dead", [False, True])
def test_a_read_uses_the_replica_if_the_primary_is_silent(start, python, database, item, is_dead):
    python.post(item)
    database.catch_up()
    late = context_of(python.post(f"{item}-2", context()))
    with socket.socket() as silent:  # a stand-in, which refuses connections or never answers
        silent.bind(("127.0.0.1", 0))
        if not is_dead:
            silent.listen()
        url = f"postgresql://app@127.0.0.1:{silent.getsockname()[1]}/app"
        with start(PRIMARY_URL=url, TIMEOUT_MS="200") as cut:
            assert cut.get(item, late).status_code == 200
            assert cut.post(f"/messages{item}").status_code == 200
            counts = cut.counts()
            assert counts["failed_checkpoint"] == 2
            assert counts["timeout"] + counts["no_checkpoint"] + counts["cannot_know"] == 2


def test_requests_succeed_without_the_table_of_markers(other, database, item):
    other.post(item)
    before = other.counts()
    database.primary.execute("ALTER TABLE rendezvous_branches RENAME TO away")
    try:
        database.catch_up()
        written = context_of(other.post(f"{item}-2", context()))
        assert RendezvousContext.from_headers(written).unacknowledged == (LOST,)
        assert other.get(item, context(f"1;r=r1;m=!{marker()}")).status_code == 200
        assert other.counts() - before >= Counter(failed_marker=1, failed_look=2, cannot_know=1)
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


# Fresh reads, and their price


def stays_on_replica(service, database):
    """Returns whether a stranger's commit is read without a fallback, once the replica has it."""
    item = database.insert()
    database.catch_up()
    before = service.counts()
    assert service.get(item, client("ann")).status_code == 200
    return service.counts() == before


def test_every_caller_sees_the_commits_of_strangers_and_reading_writes_nothing(start, database):
    callers = [{}, client("ann"), context(), context("1;r=r1;m=;k=1;g=1"), context(b"1;r=r1")]
    rows = database.checkpoint_rows()
    with start() as service:
        with service.counting(moved_read=len(callers) + 1):
            for headers in callers:
                assert service.get(database.insert(), headers).status_code == 200
            assert service.post(f"/messages{database.insert()}").status_code == 200
        # The log of an open transaction waits for its flush, so no standby reaches that position.
        with psycopg.connect(database.urls["PRIMARY_URL"]) as slow:
            slow.execute("INSERT INTO items VALUES (%s)", [name := uuid4().hex])
            until_sync(lambda: stays_on_replica(service, database), "a read uses the replica")
            slow.execute("INSERT INTO items VALUES (%s)", [f"{name}-2"])
            with service.counting():
                assert service.get(f"/items/{name}", client("ann")).status_code == 404
        assert service.get(f"/items/{name}", client("ann")).status_code == 200
    assert database.checkpoint_rows() == rows


def test_a_service_that_opts_out_needs_only_the_writes_that_it_knows_of(start, database, item):
    with start(FRESH="false") as service:
        assert service.get(database.insert(), client("ann")).status_code == 404
        assert service.post(f"/messages{database.insert()}").status_code == 404
        assert not service.counts()
        assert service.get(item, cookie_of(service.post(item))).status_code == 200
        for fields in ("u=*", "b=+", "d=*"):
            assert service.get(database.insert(), context(f"1;r=r1;m=;{fields}")).status_code == 200


def test_lag_moves_a_share_of_a_crowd_and_every_stale_read_is_counted(start, database):
    item = database.insert()
    with start() as service:
        statuses = service.crowd(item, size=160)
        assert statuses.keys() == {200, 404}
        assert statuses[200] <= 12 + 160 / 5
        assert service.counts() == {"moved_read": statuses[200], "own_writes": statuses[404]}
        assert service.crowd(f"/twice{item}", client("ann"), size=24).keys() <= {200, 404}
        for text in ("", "1;r=r1;m=", "1;r=r1;m=;k=1;g=1", "damaged"):
            service.use_up_budget()
            assert service.post(f"/messages{item}", content=text).status_code == 200
        until_sync(lambda: stays_on_replica(service, database), "the trouble is over")


@pytest.mark.parametrize("way", ["here", "in Python", "through a call"])
def test_an_api_client_that_gives_way_reads_its_own_writes(python, other, item, way):
    ann = client(uuid4().hex)
    writer, prefix = (python if way == "in Python" else other), "/next" * (way == "through a call")
    assert writer.post(prefix + item, ann).status_code == 201
    assert other.get(item, client("a stranger")).status_code == 404
    assert other.get(item, ann).status_code == 200
    assert other.get(f"/next{item}", ann).status_code == 200


def test_a_call_says_what_its_request_may_lack(python, other, item):
    def passed_on(method, headers):
        fields = fields_of(method(f"/next{item}-{uuid4().hex}", headers).text)
        return {name: fields[name] for name in "kgw" if name in fields}

    key = caller_key(SECRET, client("ann").items(), ())
    assert passed_on(other.get, {}) == {}
    assert passed_on(other.post, {}) == {"k": "1", "g": "2"}
    assert passed_on(other.get, client("ann")) == {"k": "1", "g": "1", "w": key}
    assert passed_on(other.get, context(f"1;r=r1;m=;k=m;w={key}")) == {"k": "1", "w": key}
    assert passed_on(other.get, context(f"1;r=r1;m=;k=1;w={key}".encode()))["w"] != key


def test_a_caller_learns_that_its_callee_has_read_the_primary(start, other, database):
    item, firm = database.insert(), context("1;r=r1;m=;k=1")
    assert CONTEXT_HEADER not in other.get(item, context()).headers
    with start() as callee, start(NEXT_URL=callee.url) as gateway:
        answer = fields_of(gateway.get(f"/next{item}", firm).headers[CONTEXT_HEADER])
        assert (answer["k"], answer["g"]) == ("1", "3")
        page = gateway.get(f"/next{item}")  # A cookie would keep this reader from giving way.
        assert (page.status_code, page.headers.get("set-cookie")) == (200, None)


def test_a_post_to_an_unprotected_service_keeps_its_user_fresh(start, python, other, database):
    item = database.insert()
    with start(NEXT_URL=f"{other.url}/unprotected") as gateway:  # which answers with an error
        assert "set-cookie" not in gateway.get(f"/next{item}").headers
        answer = fields_of(gateway.post(f"/next{item}", context()).headers[CONTEXT_HEADER])
        assert (answer["k"], answer.get("g")) == ("1", None)
        cookies = cookies_after(gateway.post(f"/next{item}"))
    assert other.get(item).status_code == 404
    assert other.get(item, cookies).status_code == 200
    assert "g" not in (sent := fields_of(other.get(f"/next{item}", cookies).text))
    assert sent["k"] == "1"


def test_a_database_is_known_by_its_origin(python, start, item):
    written = context_of(python.post(item, context()))
    (origin,) = markers_of(written).values()
    kind, server, name, _ = origin.split(".")
    with start(SERVICE="orders") as renamed:
        renamed.use_up_budget()
        with renamed.counting(moved_read=1):
            assert renamed.get(item, written).status_code == 200
            for foreign in (f"r.{server}.{name}.", f"{kind}.{server}.00000000.", f"p.0.{name}."):
                text = f"1;r=r1;m={foreign}!{marker()}!{marker().replace('shop', 'orders')}"
                assert renamed.get(item, context(text)).status_code == 404


@contextmanager
def slow_way(url, delay_s):
    """Yields a URL whose server answers late, and a list that grows with each message to it."""
    target, messages = urlsplit(url), []

    class Relay(socketserver.BaseRequestHandler):
        def handle(self):
            with socket.create_connection((target.hostname, target.port)) as server:
                peers = {self.request: server, server: self.request}
                with suppress(OSError):
                    while data := (source := select.select(peers, [], [])[0][0]).recv(65_536):
                        if source is self.request:
                            messages.append(data)
                            if ended.wait(delay_s):
                                return
                        peers[source].sendall(data)

    ended = threading.Event()
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Relay) as relay:
        threading.Thread(target=relay.serve_forever, args=[0.05]).start()
        try:
            yield url.replace(f":{target.port}", f":{relay.server_address[1]}"), messages
        finally:
            ended.set()
            relay.shutdown()


@pytest.mark.parametrize(
    ("delay_s", "size"), [pytest.param(0.4, 200, marks=pytest.mark.long), (600, 80)]
)
def test_a_slow_or_silent_primary_is_asked_by_few_of_a_crowd(start, database, delay_s, size):
    item = database.insert()
    database.catch_up()
    with (
        slow_way(database.urls["PRIMARY_URL"], delay_s) as (url, messages),
        start(PRIMARY_URL=url, TIMEOUT_MS="5000" if delay_s < 1 else "200") as service,
    ):
        for headers in ({}, client("ann")):
            assert service.crowd(item, headers, size=size) == {200: size}
        counts = service.counts()
        assert min(counts["own_writes"], counts["no_checkpoint"]) > 0
        assert len(messages) < 2 * size / 8  # Without a budget, each eight readers would ask once.


@pytest.mark.parametrize(
    "obstacle",
    [
        "hidden positions",
        *(
            pytest.param(x, marks=pytest.mark.long)
            for x in ("no privileges", "snapshots", "pooler")
        ),
    ],
)
def test_reads_are_fresh_without_plain_positions(start, database, tmp_path, obstacle):
    """A revoked function stands in for a server that hides its positions, such as Aurora."""
    user, primary = f"user_{uuid4().hex}", database.primary
    primary.execute(f"CREATE USER {user}; GRANT SELECT ON items, rendezvous_branches TO {user}")
    if obstacle != "no privileges":
        primary.execute(f"GRANT INSERT, DELETE ON rendezvous_branches TO {user}")
    urls = {name: re.sub(r"//\w+@", f"//{user}@", url) for name, url in database.urls.items()}
    with ExitStack() as stack:
        if obstacle == "pooler":
            urls = stack.enter_context(pooling(urls, tmp_path))
        elif obstacle == "snapshots":
            primary.execute(
                f"ALTER USER {user} SET default_transaction_isolation='repeatable read'"
            )
        else:
            function = "EXECUTE ON FUNCTION pg_last_wal_replay_lsn"
            primary.execute(f"REVOKE {function} FROM PUBLIC")
            stack.callback(primary.execute, f"GRANT {function} TO PUBLIC")
        database.catch_up()
        service = stack.enter_context(start(**urls))
        for _ in range(3):
            assert service.get(database.insert(), client("ann")).status_code == 200
        assert service.counts()["moved_read"] == 3

        def is_fresh_on_replica():
            before = service.counts()
            status = service.get(database.insert(), context("1;r=r1;m=;k=1")).status_code
            assert status == 200
            return service.counts() == before

        if obstacle != "no privileges":
            with database.replaying():
                until_sync(is_fresh_on_replica, "a read uses the replica")


@contextmanager
def pooling(urls, directory):
    """Yields the URLs of a PgBouncer that lends its connections for one transaction."""
    if shutil.which("pgbouncer") is None:
        pytest.skip("PgBouncer is not installed")
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    parts = {name: urlsplit(url) for name, url in urls.items()}
    databases = "".join(
        f"{name} = host=127.0.0.1 port={x.port} dbname={x.path[1:]} user={x.username}\n"
        for name, x in parts.items()
    )
    (settings := directory / "pgbouncer.ini").write_text(
        f"[databases]\n{databases}[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\n"
        "unix_socket_dir =\nauth_type = any\npool_mode = transaction\nserver_round_robin = 1\n"
        "ignore_startup_parameters = extra_float_digits\n"
    )
    command = ["pgbouncer", *(["-u", "nobody"] if os.geteuid() == 0 else []), settings]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as pooler:
        try:
            assert any("process up" in line for line in pooler.stderr)
            # Without this option, lib/pq needs two transactions for a statement with parameters.
            yield {x: f"postgresql://app@127.0.0.1:{port}/{x}?binary_parameters=yes" for x in urls}
        finally:
            pooler.kill()


@pytest.mark.long(reason="it needs two more servers, because a promotion cannot be undone")
def test_a_former_primary_proves_nothing(example, tmp_path_factory):
    with (
        running_database(tmp_path_factory.mktemp("postgres")) as database,
        serving(example.command, example.directory, database) as service,
    ):
        until_sync(lambda: stays_on_replica(service, database), "a read uses the replica")
        database.replica.execute("SELECT pg_promote()")
        database.replica.execute("INSERT INTO items VALUES ('new')")
        with service.counting(no_checkpoint=1):
            assert service.get("/items/new", client("ann")).status_code == 200
        assert database.checkpoint_rows() == 0


@pytest.mark.parametrize("is_url", [False, pytest.param(True, marks=pytest.mark.long)])
def test_the_middleware_installs_from_a_path_and_from_git(example, database, tmp_path, is_url):
    repository, project = tmp_path / "rendezvous", tmp_path / "project"
    shutil.copytree(ROOT / "examples", repository / "examples")
    shutil.copy(ROOT / "package.json", repository)
    author = "-c", "user.name=Test", "-c", "user.email=test@example.com"
    for arguments in (("init", "-b", "main"), ("add", "."), (*author, "commit", "-m", "Release")):
        run(repository, "git", *arguments)
    project.mkdir()
    example.install(project, repository, is_url=is_url)
    shutil.rmtree(repository)
    with serving(example.command, project, database) as service:
        assert service.get(database.insert()).status_code == 200
