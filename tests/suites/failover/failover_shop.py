"""A Flask application with one browser, which visits each path that arrives on the input.

For each visit, it prints `waiting` if a read pauses, and then the result as JSON. Its arguments are
a library, and the URLs of the primary and the replica or the ports of the Sentinels.

| path | effect |
|---|---|
| `/add/N`, `/has/N` | writes order N to the primary, or looks for it on the replica |
| `/fresh/N`, `/plain/N` | looks for it in a `fresh()` block, or without Rendezvous |
| `/stranger/N` | writes it without Rendezvous, as another application would |
| `/script/N` | looks for it outside of a request |
| `/reconnect/N` | closes the connections for reads |
| `/new-browser/N` | drops the browser's cookies |
"""
# ruff: noqa: T201 - the test reads its output

from __future__ import annotations

import asyncio
import contextvars
import json
import sys
import threading
import time

import flask
import redis
import redis.asyncio
import sqlalchemy

from rendezvous_raft.base.system import clock
from rendezvous_raft.client.evidence import reads_without_evidence
from rendezvous_raft.instrument import fresh, suppress
from rendezvous_raft.tracking.checkpoints import checkpoint_queue as checkpoints
from rendezvous_raft.tracking.reads import read_limits

BROWSER_HEADERS = {"Sec-Fetch-Dest": "document", "Sec-Fetch-Site": "same-origin"}


class SqlOrders:
    def __init__(self, *urls):
        self.primary, self.replica = map(self._engine, urls)

    def _engine(self, url):
        options = {"pool_pre_ping": True, "isolation_level": "READ COMMITTED"}
        if url.startswith("mysql"):
            return sqlalchemy.create_engine(url.replace("mysql", "mysql+pymysql"), **options)
        from psycopg.conninfo import conninfo_to_dict

        login = conninfo_to_dict(url)
        return sqlalchemy.create_engine("postgresql+psycopg://", connect_args=login, **options)

    def add(self, number):
        with self.primary.begin() as connection:
            connection.exec_driver_sql("INSERT INTO orders VALUES (%s)", (number,))
            connection.exec_driver_sql("SELECT id FROM orders WHERE id = %s", (number,)).one()

    def has(self, number):
        with self.replica.connect() as connection:
            query = "SELECT id FROM orders WHERE id = %s"
            return bool(connection.exec_driver_sql(query, (number,)).all())

    def reconnect(self, _):
        self.replica.dispose()


class RedisOrders:
    def __init__(self, module, *ports):
        sentinel = module.Sentinel([("127.0.0.1", int(one)) for one in ports], socket_timeout=60)
        self.primary, self.replica = sentinel.master_for("shop"), sentinel.slave_for("shop")
        self.runner = asyncio.Runner()

    def _finish(self, result):
        """Returns the result of a call of the blocking or the asyncio client."""
        if asyncio.iscoroutine(result):
            return self.runner.run(result, context=contextvars.copy_context())
        return result

    def add(self, number):
        self._finish(self.primary.set(f"order:{number}", 1))

    def has(self, number):
        return bool(self._finish(self.replica.get(f"order:{number}")))

    def reconnect(self, _):
        """Makes Sentinel choose the next replica."""
        self._finish(self.replica.connection_pool.disconnect())


def announced(sleep):
    """Returns a `sleep` that first prints `waiting`, unless a background thread calls it."""

    def pause(seconds):
        if threading.current_thread() is threading.main_thread():
            print("waiting", flush=True)
        return sleep(seconds)

    return pause


def main(library, *servers):
    is_sql = library == "sqlalchemy"
    orders = SqlOrders(*servers) if is_sql else RedisOrders(sys.modules[library], *servers)
    app = flask.Flask(__name__)
    app.testing = True

    @app.route("/<action>/<int:number>", methods=["GET", "POST"])
    def page(action, number):
        if block := {"fresh": fresh, "plain": suppress}.get(action):
            with block():
                return {"found": orders.has(number)}
        if action == "stranger":
            with suppress():
                return {"found": orders.add(number)}
        return {"found": getattr(orders, action)(number)}

    browser = app.test_client()
    for path in map(str.strip, sys.stdin):
        try:
            if path.startswith("/script/"):
                result = {"found": orders.has(int(path.rpartition("/")[2]))}
            elif path.startswith("/new-browser/"):
                browser, result = app.test_client(), {"found": None}
            else:
                method = "POST" if path.startswith(("/add/", "/stranger/")) else "GET"
                result = browser.open(path, method=method, headers=BROWSER_HEADERS).json
        except (redis.RedisError, sqlalchemy.exc.DBAPIError) as error:  # Others end the process.
            result = {"found": repr(error)}
        print(json.dumps(result | {"counted": reads_without_evidence()}), flush=True)


if __name__ == "__main__":
    checkpoints.ANSWER_S = read_limits.PATIENCE_S = 60.0  # A busy machine is no fault.
    time.sleep, clock.sleep_async = announced(time.sleep), announced(clock.sleep_async)
    main(*sys.argv[1:])
