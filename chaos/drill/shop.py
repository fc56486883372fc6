"""The drill's web application. It writes to a primary, and reads the replica.

Usage: rendezvous run python -m chaos.drill.shop ADDRESS PRIMARY_URL REPLICA_URL

Several workers share the port, and `rendezvous run --metrics` serves their metrics.
"""

from __future__ import annotations

import os
import sys
import threading
import time

import flask
import redis
import sqlalchemy
from flask.typing import ResponseReturnValue
from werkzeug.serving import make_server

from rendezvous_raft.instrument import Work
from rendezvous_raft.propagation import context_headers

WORKERS = 3


def add_redis_pages(app: flask.Flask, primary_url: str, replica_url: str) -> None:
    """Adds pages whose reads wait, because a script cannot fall back to the primary."""
    primary, replica = redis.Redis.from_url(primary_url), redis.Redis.from_url(replica_url)

    def place_order(key: str) -> ResponseReturnValue:
        primary.set(key, 1)
        return flask.redirect(f"/orders/{key}", 303)

    def show_order(key: str) -> ResponseReturnValue:
        found = replica.eval("return redis.call('GET', KEYS[1])", 1, key)
        return ("found", 200) if found else ("no such order", 404)

    def announce_order(key: str) -> ResponseReturnValue:
        primary.set(key, 1)
        return context_headers()  # A message would carry them, so the write gets a branch.

    def export() -> ResponseReturnValue:
        exporting = Work("export", timeout=1, on_timeout="proceed")
        if flask.request.method == "POST":
            with exporting.expected():  # no worker ever finishes it
                return "started"
        with exporting.awaited() as is_done:
            return "done" if is_done else "running"

    app.post("/orders/<key>")(place_order)
    app.get("/orders/<key>")(show_order)
    app.post("/announced/<key>")(announce_order)
    app.route("/export", methods=["GET", "POST"])(export)


def add_postgres_pages(app: flask.Flask, primary_url: str, replica_url: str) -> None:
    """Adds orders, whose reads fall back, and receipts, whose snapshot prevents that."""
    primary, replica = (
        sqlalchemy.create_engine(url.replace("://", "+psycopg://"))
        for url in (primary_url, replica_url)
    )

    def place(kind: str, key: str) -> ResponseReturnValue:
        with primary.begin() as connection:
            connection.execute(sqlalchemy.text("INSERT INTO posts VALUES (:key, '')"), {"key": key})
        return flask.redirect(f"/{kind}/{key}", 303)

    def show(kind: str, key: str) -> ResponseReturnValue:
        query = sqlalchemy.text("SELECT id FROM posts WHERE id = :key")
        with replica.connect() as connection:
            if kind == "receipts":
                connection.execution_options(isolation_level="REPEATABLE READ")
            found = connection.execute(query, {"key": key}).all()
        return ("found", 200) if found else ("no such order", 404)

    app.post("/<kind>/<key>")(place)
    app.get("/<kind>/<key>")(show)


def main(address: str, primary_url: str, replica_url: str) -> None:
    """Serves the shop until the first process is killed. `POST /crash` ends a worker."""
    app = flask.Flask("shop")
    add_pages = add_redis_pages if primary_url.startswith("redis") else add_postgres_pages
    add_pages(app, primary_url, replica_url)
    app.get("/health", endpoint="health")(lambda: "ok")
    app.post("/crash", endpoint="crash")(lambda: os._exit(1))
    host, port = address.split(":")
    server, parent = make_server(host, int(port), app, threaded=True), os.getpid()
    for _ in range(WORKERS):
        if os.fork() == 0:
            threading.Thread(target=server.serve_forever, daemon=True).start()
            while os.getppid() == parent:
                time.sleep(0.2)
            os._exit(0)
    threading.Event().wait()


if __name__ == "__main__":
    main(*sys.argv[1:])
