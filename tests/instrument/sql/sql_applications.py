"""Applications of Django and SQLAlchemy whose reads can fall back, and copies of their servers.

A test calls `Application.add(url)` to get a function that runs statements on that server. The
function returns the rows and all else that the framework shows of a statement, so that a test can
compare two reads in every detail.
"""
# ruff: noqa: S608

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import tempfile
from collections import Counter
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit
from weakref import WeakKeyDictionary

import django
import psycopg
import sqlalchemy
from django.conf import settings as django_settings
from django.db.utils import ConnectionHandler
from sqlalchemy.ext.asyncio import create_async_engine
from support.process_state import forget
from support.waiting import until_sync

from rendezvous_raft.base.sql_drivers import error_code
from rendezvous_raft.client.evidence import reads_without_evidence
from rendezvous_raft.context import use_session
from rendezvous_raft.devcluster.topology import free_ports
from rendezvous_raft.instrument import moved_reads
from rendezvous_raft.instrument.request.incoming import new_request
from rendezvous_raft.instrument.sql.adapters import django_databases as django_adapter
from rendezvous_raft.instrument.sql.adapters import sqlalchemy_engines
from rendezvous_raft.lab.stores.sql import UNPRIVILEGED, _without_root, find_postgres
from rendezvous_raft.protocol import horizon

DJANGO = "psycopg"
ORIGIN = f"INSERT INTO rendezvous_branches (branch_id) VALUES ('{horizon.ORIGIN}{1:026}')"


class Application(ExitStack):
    """Has databases of Django or engines of SQLAlchemy, as the driver of the rig says."""

    def __init__(self, rig, monkeypatch):
        super().__init__()
        if not django_settings.configured:
            databases = {"default": {"ENGINE": "django.db.backends.postgresql"}}
            django_settings.configure(DATABASES=databases, LOGGING_CONFIG=None)
            django.setup()
        self._rig, self._databases = rig, ConnectionHandler({})
        monkeypatch.setattr(django_adapter, "connections", self._databases)
        forget(sqlalchemy_engines, WeakKeyDictionary)  # the engines of earlier tests
        self.engines = []

    def add(self, url, *, user="", options=None, autocommit=True):
        """Returns a function that runs a statement, and returns all that a program can observe."""
        url, options = sqlalchemy.make_url(url), options or {}
        url = url.set(username=user or url.username)
        if "asyncpg" in self._rig.driver:
            options = {"server_settings": options}
        elif not self._rig.servers.is_mysql:
            options = {"options": " ".join(f"-c{name}={options[name]}" for name in options)}
        add = self._add_database if self._rig.driver == DJANGO else self._add_engine
        return partial(_observe, add(url, options, autocommit))

    def _add_database(self, url, options, autocommit):
        known = self._databases.settings
        known[alias := str(len(known))] = known["default"] | {
            "ENGINE": "django.db.backends.postgresql",
            "HOST": url.host,
            "PORT": url.port,
            "USER": url.username,
            "NAME": url.database,
            "OPTIONS": options,
            "AUTOCOMMIT": autocommit,
        }
        database = self._databases[alias]
        database.force_debug_cursor = True
        self.callback(database.close)

        def run(text, *, streams=False, values=None):
            with database.chunked_cursor() if streams else database.cursor() as cursor:
                cursor.execute(text, values)
                rows = cursor.description and [*cursor.fetchmany(1), *cursor]
                shown = cursor.rowcount, str(cursor.description), cursor.statusmessage
                assert cursor.connection is database.connection
            return rows, shown, database.queries[-1]["sql"]

        return run

    def _add_engine(self, url, options, autocommit):
        rig, events, opened = self._rig, [], []
        engine = (create_async_engine if "async" in rig.driver else sqlalchemy.create_engine)(
            url.set(drivername=rig.driver),
            connect_args=options,
            echo=False,
            poolclass=sqlalchemy.NullPool,
            isolation_level="AUTOCOMMIT" if autocommit else "READ COMMITTED",
            json_deserializer=lambda text: ("decoded", len(text)),
        )
        self.engines.append(getattr(engine, "sync_engine", engine))

        @sqlalchemy.event.listens_for(self.engines[-1], "after_cursor_execute")
        def note(connection, cursor, statement, *_):
            events.append((statement, cursor.rowcount, str(cursor.description)))

        def run(text, *, values=None, is_bare=False):
            if not opened:
                opened.append(self.enter_context(rig.block(engine.connect())))
            result = rig.done(opened[0].exec_driver_sql(text, values))
            count, rows = result.rowcount, result.returns_rows and list(map(tuple, result))
            if rig.servers.is_mysql and not is_bare:
                events.append(opened[0].exec_driver_sql("SHOW WARNINGS").all())
                del events[-2]
            return rows, count, opened[0].in_transaction(), events[-2:]

        return run


def _observe(run, text, **options):
    try:
        return run(text, **options)
    except (django.db.Error, sqlalchemy.exc.DBAPIError, LookupError, ValueError) as error:
        return "error", type(error), error_code(error)


@contextmanager
def request():
    """Yields a counter of the fallbacks in the block, and of the reads without evidence.

    The block runs as a new request. The counter is filled when the block ends: `moved` counts the
    fallbacks, and `guessed` the reads without evidence.
    """

    def counts():
        guessed = sum(reads_without_evidence().values())
        return Counter(moved=moved_reads().get("shop", 0), guessed=guessed)

    before, added = counts(), Counter()
    with use_session(new_request()):
        yield added
    added.update(counts() - before)


def copy_of(rig, url, *, follows):
    """Starts PostgreSQL on a copy of a server's files. It inherits every id, and the timeline.

    With `follows`, the copy is a replica of the original. Returns the URL of the copy.
    """
    directory = Path(rig.enter_context(tempfile.TemporaryDirectory()))
    if os.geteuid() == 0:
        shutil.chown(directory, UNPRIVILEGED)
    backup = [
        find_postgres("pg_basebackup"),
        "-d",
        url.replace("//app@", "//postgres@"),
        "-D",
        directory,
        "-N",
        "-cfast",
    ]
    subprocess.run([*_without_root(), *backup, *["-R"] * follows], check=True, cwd=directory)
    port = str(free_ports(1)[0])
    server = [find_postgres("postgres"), "-D", directory, "-F", "-h127.0.0.1", "-p", port, "-k", ""]
    process = rig.enter_context(subprocess.Popen([*_without_root(), *server], cwd=directory))
    rig.callback(process.send_signal, signal.SIGINT)
    url = url.replace(str(urlsplit(url).port), port)
    until_sync(lambda: psycopg.pq.PGconn.ping(url.encode()) == psycopg.pq.Ping.OK)
    return url
