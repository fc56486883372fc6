"""A real primary and replica whose roles a test changes, and the parts that may write there.

`OLD` begins as the primary, and `NEW` as its replica. The application has the rule of `rendezvous
init`, except that its reads raise after half a second. All users are ordinary ones.
"""
# ruff: noqa: S608

from __future__ import annotations

import asyncio
import os
import secrets
import tomllib
from contextlib import ExitStack, closing
from contextlib import suppress as ignore
from pathlib import Path
from urllib.parse import urlsplit

import psycopg
import pymysql
import redis
from support.command_line import invoke
from support.waiting import until_sync

from rendezvous_raft.context import Session, use_session
from rendezvous_raft.errors import RendezvousError
from rendezvous_raft.instrument import fresh, suppress
from rendezvous_raft.instrument.redis import RedisInstrumentor
from rendezvous_raft.instrument.request.incoming import new_request
from rendezvous_raft.instrument.sql import MysqlInstrumentor, PostgresInstrumentor
from rendezvous_raft.monitor.checkpoints import CheckpointWriter
from rendezvous_raft.monitor.ports import PendingBranch, ProbeError
from rendezvous_raft.monitor.settings import WatchConfig
from rendezvous_raft.operations.admin.rules import plan_rules
from rendezvous_raft.operations.admin.servers import parse_server
from rendezvous_raft.tracking.writes.write import recent_writes

OLD, NEW = "eu", "us"


class Roles(ExitStack):
    """Its methods block, so call them outside of the store's event loop."""

    def __init__(self, store, loop):
        super().__init__()
        self.store, self._loop, self.reported = store, loop, []
        self._application = self.enter_context(ExitStack())
        self._monitors = {}
        self.start_application()

    def start_application(self):
        """Continues as a new process, which has not connected to any server."""
        self._application.close()
        recent_writes.__init__()
        servers = [parse_server(self.store.url(one)) for one in (OLD, NEW)]
        plan = plan_rules(Path(os.devnull), servers, standalone=True)
        if self.store.name != "redis":
            plan = plan.with_pairs([[one.address for one in servers]], ())
        (fields,) = tomllib.loads(plan.addition)[self.store.name]
        rule = self.instrumentor.rule_type(**fields | {"on_timeout": "raise", "timeout": 0.5})
        hooks = self.instrumentor([rule], standalone=True).instrument()
        self._application.callback(hooks.uninstrument)

    def write(self, region):
        """Returns the key and the context of a new write."""
        with use_session(session := new_request()):
            self.put(self.store.url(region), key := secrets.token_hex(8))
        return key, session.context

    def replicated_write(self):
        key, _ = self.write(OLD)
        self.await_key(NEW, key)

    def await_key(self, region, key):
        with suppress():
            until_sync(lambda: self.get(self.store.url(region), key), timeout_s=60)

    def read(self, region, key, context=None):
        """Returns "found", "missed" or "raised". Without a context, the read is fresh."""
        get = self.get if context else fresh()(self.get)
        try:
            with use_session(Session(context) if context else new_request()):
                return "found" if get(self.store.url(region), key) else "missed"
        except RendezvousError:
            return "raised"

    def monitor(self, region, *contexts):
        """Returns the writes that a monitor with this `checkpoint_url` releases in one round."""
        markers = [one for context in contexts for one in context.lineage.markers]
        pending = [PendingBranch(one, b"kind:" + origin.encode()) for one, origin in markers]
        with ignore(ProbeError, redis.RedisError):
            return self.call(self._monitor(region).release(pending, self.reported.extend))
        return []

    def monitor_checkpoint(self, region):
        with ignore(ProbeError):
            self.call(self._monitor(region).check_role())
            self.call(self._monitor(region).write(f"checkpoint-{secrets.token_hex(8)}"))

    def command(self, region, *words):
        url = self.store.url(region, "writer")
        with suppress():
            return invoke(
                f"monitor {' '.join(words)} --datastore {self.store.name} --endpoint", url
            )

    def call(self, coroutine):
        with suppress():
            return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()

    def cut_link(self):
        async def cut():
            self.store.link.cut(reset=True)

        self.call(cut())

    def _monitor(self, region):
        if region not in self._monitors:
            watch = WatchConfig(
                service="any", region=region, probe=self.store.probe_settings(region)
            )
            with suppress():
                writer = CheckpointWriter(self.store.url(region, "writer"), watch.probe)
            self._monitors[region] = writer
            self.callback(lambda: self.call(writer.close()))
        return self._monitors[region]


class _SqlRoles(Roles):
    def put(self, url, key):
        self._run(url, f"INSERT INTO posts VALUES ('{key}', '')")

    def get(self, url, key):
        return self._run(url, f"SELECT id FROM posts WHERE id = '{key}'")

    def admin(self, region, *statements):
        with suppress():
            return self._run(self.store.admin_url(region), *statements)

    def markers(self, region):
        return set(self.admin(region, "SELECT branch_id FROM rendezvous_branches"))

    def _run(self, url, *statements):
        with closing(self.connect(url)) as connection, connection.cursor() as cursor:
            for one in statements:
                cursor.execute(one)
            return list(cursor.fetchall()) if cursor.description else []


class PostgresRoles(_SqlRoles):
    instrumentor = PostgresInstrumentor

    def promote(self):
        self.admin(NEW, "SELECT pg_promote()")

    def connect(self, url):
        return psycopg.connect(url, autocommit=True)


class MysqlRoles(_SqlRoles):
    instrumentor = MysqlInstrumentor

    @property
    def is_oracle(self):
        return "MariaDB" not in self.admin(NEW, "SELECT VERSION()")[0][0]

    def show_replication(self):
        right = "REPLICATION CLIENT" if self.is_oracle else "SLAVE MONITOR"
        self.admin(OLD, f"GRANT {right} ON *.* TO app, writer")
        until_sync(lambda: right in str(self.admin(NEW, "SHOW GRANTS FOR app")), timeout_s=60)

    def promote(self):
        self.admin(NEW, "STOP REPLICA", "RESET REPLICA ALL", "SET GLOBAL read_only = 0")

    def follow(self, region, source, *, name=""):
        port = urlsplit(self.store.url(source)).port
        change = (
            "CHANGE REPLICATION SOURCE TO source_auto_position=1, get_source_public_key=1,"
            if self.is_oracle
            else f"CHANGE MASTER '{name}' TO master_use_gtid=current_pos,"
        )
        role = "source" if self.is_oracle else "master"
        place = f"{role}_host='127.0.0.1', {role}_port={port}, {role}_user='root'"
        self.admin(region, f"{change} {place}", f"START REPLICA {name and repr(name)}")

    def connect(self, url):
        at = urlsplit(url)
        place = {"host": at.hostname, "port": at.port, "user": at.username, "database": "app"}
        return pymysql.connect(**place, autocommit=True)


class RedisRoles(Roles):
    instrumentor = RedisInstrumentor

    def put(self, url, key):
        with redis.Redis.from_url(url) as client:
            client.set(key, 1)

    def get(self, url, key):
        with redis.Redis.from_url(url) as client:
            return client.get(key)

    def admin(self, region, *words):
        with suppress(), redis.Redis.from_url(self.store.server(region).url) as client:
            return client.execute_command(*words)

    def markers(self, region):
        return set(self.admin(region, "KEYS", "*"))

    def promote(self):
        self.admin(NEW, "REPLICAOF", "NO", "ONE")


ROLES = {"postgres": PostgresRoles, "mysql": MysqlRoles, "redis": RedisRoles}
