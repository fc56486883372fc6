"""The real servers of the table of readers: PostgreSQL, a cluster, and services in three languages.

The primary is in `eu`. Readers are in `us`, where the replica applies changes only when the test
lets it. The region `ap` reads the same replica, but its monitor cannot take checkpoints.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import threading
import tomllib
from contextlib import ExitStack, contextmanager
from functools import cached_property
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import httpx
import psycopg
from anyio.from_thread import start_blocking_portal
from support.middleware import Go, Node
from support.ordinary_stores import PostgresStore
from support.waiting import until_sync

PATIENCE_S = 120
RENDEZVOUS = [sys.executable, "-m", "rendezvous_raft"]
SHOP = [*RENDEZVOUS, "run", sys.executable, Path(__file__).with_name("reader_shop.py")]
RULES, MONITORS = "rendezvous-rules.toml", "rendezvous-monitor.toml"
SERVICE, OTHER_NAME = "shop", "orders"
"""What readers call the database, and what a second team calls it."""


class Site:
    """Starts the servers with the files of `rendezvous init`. `stack` stops them."""

    def __init__(self, stack: ExitStack, directory: Path):
        self._stack, self.directory = stack, directory
        self.http = stack.enter_context(
            httpx.Client(timeout=PATIENCE_S, trust_env=False, verify=False)  # noqa: S501 - no TLS
        )
        self.http.cookies.jar.set_cookie = lambda _: None  # Each caller keeps its own cookies.
        self._start_database()
        self._start_cluster()
        self._variables |= {"PLAIN_URL": stack.enter_context(_plain_service(self))}
        self.shop = stack.enter_context(self.python())
        self.http.post(f"{self.shop}/items/first").raise_for_status()  # stores the origin

    def write(self, item):
        """Writes as a program without Rendezvous does."""
        self._primary.execute("INSERT INTO items VALUES (%s)", [item])

    def replica_has(self, item):
        return bool(self._replica.execute("SELECT 1 FROM items WHERE id = %s", [item]).fetchone())

    def primary_has(self, item):
        return bool(self._primary.execute("SELECT 1 FROM items WHERE id = %s", [item]).fetchone())

    @contextmanager
    def lagging(self):
        """Lets the replica catch up, and then keeps all changes from it until the block ends."""
        (position,) = self._primary.execute("SELECT pg_current_wal_flush_lsn()").fetchone()
        self._await_replica("pg_last_wal_replay_lsn() >= %s", position)
        self._replica.execute("SELECT pg_wal_replay_pause()")
        try:
            self._await_replica("pg_get_wal_replay_pause_state() = %s", "paused")
            yield
        finally:
            self._replica.execute("SELECT pg_wal_replay_resume()")

    def python(self, service=SERVICE, region="eu"):
        """Runs `reader_shop.py` during a block, and yields its URL."""
        return self._serving(SHOP, self.directory, **self._python(service, region))

    def script(self, steps, item):
        """Runs `reader_shop.py` as a script, and returns the headers that it sends."""
        variables = self._variables | self._python(SERVICE, "eu")
        done = subprocess.run([*SHOP, steps, item], env=variables, check=True, stdout=-1)
        return json.loads(done.stdout)

    def middleware(self, language, *, has_secret=True, next_url=""):
        """Runs the example service in "node" or "go" during a block, and yields its URL."""
        example = getattr(self, f"_{language}")
        secret = self.secret if has_secret else ""
        variables = {"RENDEZVOUS_COOKIE_SECRET": secret, "NEXT_URL": next_url, "PORT": "0"}
        variables |= {"WAIT_MS": "20", "TIMEOUT_MS": f"{PATIENCE_S}000", "PGSSLMODE": "disable"}
        return self._serving(example.command, example.directory, **variables)

    @cached_property
    def _node(self):
        return Node(self.directory / "node")

    @cached_property
    def _go(self):
        return Go(self.directory / "go")

    def _start_database(self):
        (data := self.directory / "postgres").mkdir()
        self._store = store = PostgresStore(data, one_way_s=0)
        portal = self._stack.enter_context(start_blocking_portal())  # for the servers' link
        self._stack.enter_context(portal.wrap_async_context_manager(store))
        self._primary, self._replica = (
            self._stack.enter_context(psycopg.connect(store.admin_url(one), autocommit=True))
            for one in ("eu", "us")
        )
        # After a long pause, the replica would cancel queries that stand in the way of its replay.
        self._replica.execute("ALTER SYSTEM SET max_standby_streaming_delay = -1")
        self._replica.execute("SELECT pg_reload_conf()")
        self._primary.execute("CREATE TABLE items (id text PRIMARY KEY)")
        urls = {"PRIMARY_URL": store.url("eu"), "REPLICA_URL": store.url("us")}
        self._variables = {**os.environ, **urls}

    def _start_cluster(self):
        urls = [f"{region}={self._store.url(region)}" for region in ("eu", "us")]
        command = [*RENDEZVOUS, "init", "--quiet", "--service", SERVICE, *urls]
        subprocess.run(command, cwd=self.directory, check=True, stdout=subprocess.DEVNULL)
        self._rules = (self.directory / RULES).read_text().replace('"us"]', '"us", "ap"]')
        self.secret = tomllib.loads(self._rules)["receive"][0]["cookie_fallback_secret"]

        start, *watches = (self.directory / MONITORS).read_text().split("[[watch]]")
        without_checkpoints = re.sub(r"(?m)^checkpoint_url = .*$", "", watches[-1])
        watches += [without_checkpoints.replace('"us"', '"ap"')]
        watches += [one.replace(f'"{SERVICE}"', f'"{OTHER_NAME}"') for one in watches]
        (self.directory / MONITORS).write_text("[[watch]]".join([start, *watches]))
        command = [*RENDEZVOUS, "dev", "--base-port", "0", "--json", "--monitors", MONITORS]
        ready = json.loads(self._stack.enter_context(self._serving(command, self.directory)))
        self.nodes = {one["region"]: one for one in ready["nodes"]}
        """The addresses `grpc` and `http` of each region's node."""

    def _python(self, service, region):
        """Returns the variables of an application. Only the time limit differs from `init`."""
        rules = self._rules.replace(f'service = "{SERVICE}"', f'service = "{service}"')
        rules = re.sub(r"(?m)^timeout = .*$", f"timeout = {PATIENCE_S}", rules)
        (path := self.directory / f"{service}.toml").write_text(rules)
        return {
            "RENDEZVOUS_AUTO_RULES": str(path),
            "RENDEZVOUS_ENDPOINTS": self.nodes[region]["grpc"],
            "RENDEZVOUS_REGION": region,
        }

    @contextmanager
    def _serving(self, command, directory, **variables):
        """Runs a program during a block, and yields its first line."""
        options = {"cwd": directory, "env": self._variables | variables, "stdout": subprocess.PIPE}
        with subprocess.Popen(command, text=True, **options) as process:
            try:
                line = process.stdout.readline().strip()
                assert line, f"{command} has not started"
                yield line
            finally:
                process.terminate()

    def _await_replica(self, condition, value):
        query = f"SELECT {condition}"
        until_sync(lambda: self._replica.execute(query, [value]).fetchone()[0], condition)


@contextmanager
def _plain_service(site):
    """Runs a service without Rendezvous. A GET returns its headers, and a POST writes an item."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            self._answer({name.lower(): value for name, value in self.headers.items()})

        def do_POST(self):
            _, action, item = self.path.split("/")
            site.write(item)
            if action != "hang-up":
                self._answer({})

        def log_message(self, *_):
            pass

        def _answer(self, fields):
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps(fields).encode())

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        (thread := threading.Thread(target=server.serve_forever)).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()
