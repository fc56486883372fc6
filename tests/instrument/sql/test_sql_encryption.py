"""Rendezvous's connections to a SQL server are as strict as the application's own there.

The primary and the replica have certificates from different authorities, and accept plain
connections too. The writer and the reader are different users. The view `shown` tells a fallback
read what the primary knows of its session.
"""

from __future__ import annotations

import os
import re
import shutil
import ssl
from contextlib import ExitStack
from functools import cache
from importlib import import_module
from types import SimpleNamespace
from urllib.parse import urlencode, urlsplit
from weakref import WeakKeyDictionary

import asyncpg
import django
import psycopg
import psycopg2
import pymysql
import pytest
import sqlalchemy
import trustme
from django.conf import settings as django_settings
from django.db.utils import ConnectionHandler
from sql_rig import BUMP, INSERT, MYSQL, POSTGRES, Proxy, Rig, Servers, address_of
from sqlalchemy.ext.asyncio import create_async_engine
from support.mariadb_template import MysqlStore
from support.process_state import forget

from rendezvous_raft.context import use_session
from rendezvous_raft.instrument import fresh
from rendezvous_raft.instrument.request.incoming import new_request
from rendezvous_raft.instrument.sql.adapters import django_databases, sqlalchemy_engines
from rendezvous_raft.instrument.sql.fallback import read as fallback_read
from rendezvous_raft.lab.stores.sql import UNPRIVILEGED, PostgresStore

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240), pytest.mark.xdist_group("sql-tls")]

ENGINES = [*(f"postgresql+{name}" for name in POSTGRES), "mysql+pymysql", "mysql+mysqldb"]
DJANGO = ["django", "django_mysql"]
SHOWN = "SELECT * FROM shown"
SCHEMA = {
    "": [
        "CREATE USER reader",
        (
            "CREATE VIEW shown AS SELECT n, current_user::text AS name, ssl, client_dn"
            " FROM items, pg_stat_ssl WHERE pid = pg_backend_pid()"
        ),
        "GRANT SELECT ON items, shown TO reader",
        "GRANT ALL ON rendezvous_branches TO reader",
    ],
    "mysql": [
        "CREATE USER reader",
        (
            "CREATE SQL SECURITY INVOKER VIEW shown AS"
            " SELECT n, substring_index(user(), '@', 1) name,"
            " variable_value <> '' tls FROM items, information_schema.session_status"
            " WHERE variable_name = 'ssl_version'"
        ),
        "GRANT SELECT, INSERT, DELETE ON app.* TO reader",
    ],
}
FRESH_AND_ENCRYPTED = (1, "reader", True)


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    """For each region, an authority and a server's key. Both clients have keys from `eu`."""
    directory, authorities = tmp_path_factory.mktemp("tls"), {}
    for region in ("eu", "us"):
        authority = authorities[region] = trustme.CA()
        authority.cert_pem.write_to_path(directory / f"{region}-ca")
        key = authority.issue_cert("127.0.0.1", common_name="127.0.0.1")
        key.private_key_and_cert_chain_pem.write_to_path(directory / region)
    for user in ("app", "reader"):
        key = authorities["eu"].issue_cert(user, common_name=user)
        key.private_key_and_cert_chain_pem.write_to_path(directory / user)
        (directory / user).chmod(0o600)
    return {one.name: str(one) for one in directory.iterdir()}


@pytest.fixture(scope="module")
def tls_servers(files, tmp_path_factory):
    def add_tls(patch, store, *options):
        def command(self, data, port, *, link=0, plain=store._command):
            paths = {"key": data.parent / "key", "ca": data.parent / "ca"}
            for name, source in (("key", "us" if link else "eu"), ("ca", "eu-ca")):
                shutil.copy(files[source], paths[name])
                paths[name].chmod(0o600)
                if os.geteuid() == 0:
                    shutil.chown(paths[name], UNPRIVILEGED)
            return [*plain(self, data, port, link=link), *(x.format(**paths) for x in options)]

        patch.setattr(store, "_command", command)

    @cache
    def start(kind):
        servers = Servers(stack, tmp_path_factory.mktemp("sql"), kind)
        servers.sql(*SCHEMA[kind])
        return servers

    with pytest.MonkeyPatch.context() as patch, ExitStack() as stack:
        keys = "--ssl_cert_file={key}", "--ssl_key_file={key}", "--ssl_ca_file={ca}"
        add_tls(patch, PostgresStore, "--ssl=on", *keys)
        add_tls(patch, MysqlStore, "--ssl-cert={key}", "--ssl-key={key}")
        yield start


class Application:
    """Logs in with options in libpq's terms, which it translates for the driver."""

    def __init__(self, rig, files, monkeypatch):
        self.rig, self._files, self.urls = rig, files, dict(rig.servers.urls)
        if not django_settings.configured:
            databases = {"default": {"ENGINE": "django.db.backends.postgresql"}}
            django_settings.configure(DATABASES=databases, LOGGING_CONFIG=None)
            django.setup()
        self._databases = ConnectionHandler({})
        monkeypatch.setattr(django_databases, "connections", self._databases)
        monkeypatch.setattr(fallback_read, "ATTEMPT_S_MIN", 30.0)
        forget(sqlalchemy_engines, WeakKeyDictionary)  # the engines of earlier tests

    def instrument(self, **rule):
        rule = {"when_late": "primary", "on_timeout": "proceed", "timeout": 0.3} | rule
        self.rig.instrument(standalone=True, **rule)

    def writer(self, mode, **more):
        return self._login("eu", "app", mode, **more)

    def reader(self, mode, **more):
        return self._login("us", "reader", mode, **more)

    def _login(self, region, user, mode, *, driver="", certificate="", **extra):
        """Returns a login, whose `run` uses one connection. A mapper connects only in `run`."""
        driver, url = driver or self.rig.driver, urlsplit(self.urls[region])
        options = {"sslmode": mode} if mode else {}
        if mode == "verify-full":
            options["sslrootcert"] = self._files[f"{region}-ca"]
        if certificate:
            options |= dict.fromkeys(("sslcert", "sslkey"), self._files[certificate])
        options = _translated(driver, options) | extra
        place = {"host": url.hostname, "port": url.port, "user": user}
        database, done = url.path[1:], self.rig.done
        if "+" in driver:
            create = create_async_engine if "async" in driver else sqlalchemy.create_engine
            text = f"{driver}://{user}@{url.hostname}:{url.port}/{database}"
            engine = create(text, connect_args=options, isolation_level="AUTOCOMMIT")
            self.rig.callback(lambda: done(engine.dispose()))

            def run(text):
                with self.rig.block(engine.connect()) as connection:
                    result = done(connection.exec_driver_sql(text))
                    return result.returns_rows and result.all()

            return SimpleNamespace(run=run, engine=engine)
        if driver in DJANGO:
            known = self._databases.settings
            known[alias := str(len(known))] = known["default"] | {
                "ENGINE": "django.db.backends." + ("mysql" if "mysql" in driver else "postgresql"),
                "NAME": database,
                "OPTIONS": options,
                **{name.upper(): value for name, value in place.items()},
            }
            raw = self._databases[alias]
        elif driver == "asyncpg":
            raw = done(asyncpg.connect(f"postgresql:///{database}?{urlencode(options)}", **place))
        elif driver == "psycopg2":
            raw = psycopg2.connect(dbname=database, **place, **options)
            raw.autocommit = True
        elif "psycopg" in driver:
            kind = psycopg.AsyncConnection if "async" in driver else psycopg.Connection
            raw = done(kind.connect(dbname=database, autocommit=True, **place, **options))
        else:
            module = pymysql if driver == "pymysql" else import_module("MySQLdb")
            raw = module.connect(database=database, autocommit=True, **place, **options)
        close = cache(lambda: done(raw.close()))
        self.rig.callback(close)

        def run(text):
            if driver == "asyncpg":
                return done(raw.fetch(text))
            with self.rig.block(raw.cursor()) as cursor:
                done(cursor.execute(text))
                return cursor.description and done(cursor.fetchall())

        return SimpleNamespace(run=run, close=close)


def _translated(driver, options):
    mode, authority = options.get("sslmode"), options.get("sslrootcert")
    if "pymysql" in driver or driver == "postgresql+asyncpg":
        if mode == "disable":
            return {"ssl_disabled": True} if "mysql" in driver else {"ssl": False}
        context = ssl.create_default_context(cafile=authority)
        if not authority:
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        return {"ssl": context}
    if "mysql" in driver:
        modes = {"disable": "DISABLED", "require": "REQUIRED", "verify-full": "VERIFY_IDENTITY"}
        return {"ssl_mode": modes[mode]} | ({"ssl": {"ca": authority}} if authority else {})
    return options


@pytest.fixture
def app(tls_servers, files, request, monkeypatch):
    driver = request.param
    servers = tls_servers("mysql" * ("mysql" in driver))
    with Rig(servers, "mysqlclient" if driver == "django_mysql" else driver) as rig:
        rig.driver = driver
        rig.sql(INSERT)
        servers.replicate()
        yield Application(rig, files, monkeypatch)


def using(*drivers):
    return pytest.mark.parametrize("app", drivers, indirect=True)


def read_after_write(writer, reader, columns=3):
    with use_session(new_request()):
        writer.run(BUMP)
        return tuple(reader.run(SHOWN)[0])[:columns]


def read_fresh(app, reader):
    app.rig.servers.unseen(BUMP)
    with use_session(new_request()), fresh():
        return tuple(reader.run(SHOWN)[0])[:3]


@using(*POSTGRES, *MYSQL, *ENGINES, *DJANGO)
def test_a_plain_reader_falls_back_with_the_primarys_tls_and_its_own_user(app):
    app.instrument()
    writer, reader = app.writer("verify-full"), app.reader("disable")
    assert read_after_write(writer, reader) == FRESH_AND_ENCRYPTED


@using("psycopg", "psycopg2", "asyncpg", *MYSQL)
def test_a_server_with_another_certificate_gets_no_login(app, caplog):
    proxy = app.rig.enter_context(Proxy(app.urls["eu"]))
    app.urls["eu"] = proxy.url
    app.instrument()
    # The reader trusts the impostor's authority, and the writer does not.
    writer, reader = app.writer("verify-full"), app.reader("verify-full")
    proxy.target = app.urls["us"]
    assert read_after_write(writer, reader)[0] == 0
    assert re.search("cannot fall back to the primary: .*certificate", caplog.text)


@using("psycopg", "asyncpg", *MYSQL, "postgresql+asyncpg")
def test_the_strictest_login_counts_even_after_it_has_closed(app):
    app.instrument()
    strict = app.writer("verify-full")
    strict.run("SELECT 1")
    getattr(strict, "close", str)()
    assert read_after_write(app.writer("disable"), app.reader("disable")) == FRESH_AND_ENCRYPTED


@using("psycopg", "psycopg2", "asyncpg", *MYSQL, "django")
@pytest.mark.parametrize(("mode", "is_encrypted"), [("require", True), ("verify-full", False)])
def test_a_reader_keeps_its_tls_if_a_primary_that_is_used_plain_can_satisfy_it(
    app, mode, is_encrypted
):
    app.instrument()
    writer, reader = app.writer("disable"), app.reader(mode)
    assert read_after_write(writer, reader) == (1, "reader", is_encrypted)


@using("psycopg", "asyncpg", "pymysql")
def test_a_connection_from_before_the_applications_first_login_is_replaced(app):
    app.instrument(primary=address_of(app.urls["eu"]))
    reader = app.reader("disable")
    assert read_fresh(app, reader) == (1, "reader", False)
    app.writer("verify-full")
    assert read_fresh(app, reader) == (2, "reader", True)


@using("postgresql+psycopg", "postgresql+asyncpg", "mysql+pymysql", *DJANGO)
def test_a_database_counts_before_it_has_connected(app):
    app.instrument()
    _unused, reader = app.writer("verify-full"), app.reader("disable")
    assert read_after_write(app.writer("disable"), reader) == FRESH_AND_ENCRYPTED


@using("postgresql+psycopg")
@pytest.mark.parametrize("source", ["environment", "service", "listener"])
def test_options_count_wherever_an_engine_gets_them(app, files, source, monkeypatch, tmp_path):
    strict = {"sslmode": "verify-full", "sslrootcert": files["eu-ca"]}
    app.instrument()
    lax, reader = app.writer("disable"), app.reader("disable")
    unused = app.writer("", **({"service": "shop"} if source == "service" else {}))
    if source == "environment":
        for name, value in strict.items():
            monkeypatch.setenv(f"PG{name.upper()}", value)
    elif source == "service":
        (tmp_path / "services").write_text("[shop]\n" + "\n".join(map("=".join, strict.items())))
        monkeypatch.setenv("PGSERVICEFILE", str(tmp_path / "services"))
    else:
        sqlalchemy.event.listen(unused.engine, "do_connect", lambda *all: all[3].update(strict))
    assert read_after_write(lax, reader) == FRESH_AND_ENCRYPTED


@using("psycopg")
@pytest.mark.parametrize(
    ("driver", "own"), [("psycopg", ""), ("asyncpg", ""), ("psycopg2", "reader")]
)
def test_a_reader_without_a_certificate_shows_the_writers(app, driver, own):
    app.instrument()
    writer = app.writer("verify-full", certificate="app")
    reader = app.reader("require", driver=driver, certificate=own)
    *shown, subject = read_after_write(writer, reader, 4)
    assert tuple(shown) == FRESH_AND_ENCRYPTED
    assert subject.endswith(f"CN={own or 'app'}")


@using("asyncpg")
def test_options_that_the_readers_driver_cannot_follow_keep_it_from_connecting(app, caplog):
    sent = []
    app.urls["eu"] = app.rig.enter_context(Proxy(app.urls["eu"], sent)).url
    app.instrument()
    writer, reader = app.writer("verify-full"), app.reader("disable", driver="psycopg")
    assert read_after_write(writer, reader)[0] == 0
    assert b"reader" not in b"".join(sent)
    assert "its TLS would be less strict than the application's" in caplog.text


@using("psycopg", "asyncpg", "pymysql")
def test_no_checkpoint_or_fallback_is_plain_under_another_name_of_the_server(app):
    sent = []
    proxy = app.rig.enter_context(Proxy(app.urls["eu"], sent))
    app.urls["eu"] = proxy.url
    # 127.1 is a short form of 127.0.0.1.
    alias = f"127.1:{urlsplit(proxy.url).port}"
    app.instrument(primary=alias, servers=[alias, address_of(app.urls["us"])])
    app.writer("require")
    read_fresh(app, app.reader("disable"))
    assert proxy.connections > 1
    assert b"reader" not in b"".join(sent)
