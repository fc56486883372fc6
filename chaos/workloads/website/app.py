"""A website on Flask and PostgreSQL. Its pages do not call Rendezvous: `rendezvous run` starts it.

Its arguments are its port, the id of its parent process, the number of queries in the page that
uses SQLAlchemy, and the URLs of a primary and a replica.
"""

from __future__ import annotations

import logging
import os
import sys
import threading
import time

import psycopg
import requests
from flask import Flask, g, has_request_context, request
from sqlalchemy import create_engine, text
from werkzeug.serving import make_server

from rendezvous_raft.client import evidence
from rendezvous_raft.instrument import suppress

CALL_TIMEOUT_S = 60.0
PARENT_POLL_S = 0.5

_AGE_OF_LAST_COMMIT = (
    "SELECT extract(epoch FROM clock_timestamp()"
    " - coalesce(pg_last_xact_replay_timestamp(), pg_postmaster_start_time()))::float"
)
"""How long ago the primary committed the last transaction that the replica has."""


def create_app(primary_url: str, replica_url: str, queries: int) -> Flask:
    """Returns the application. It writes to the primary, and sends all reads to the replica."""
    app = Flask(__name__)
    primary, replica = (
        create_engine(url.replace("://", "+psycopg://"), pool_size=10)
        for url in (primary_url, replica_url)
    )

    @app.post("/posts/<key>")
    def write(key: str) -> tuple[bytes, int]:
        request.get_data()  # The request keeps its body, as it keeps a parsed form.
        with primary.begin() as connection:
            connection.execute(text("INSERT INTO posts VALUES (:key, '')"), {"key": key})
        if not (url := request.args.get("call")):
            return b"{}", 200
        response = requests.get(url, timeout=CALL_TIMEOUT_S)
        return response.content, response.status_code

    @app.get("/sqlalchemy/<key>")
    def read_with_sqlalchemy(key: str) -> dict[str, object]:
        query = text("SELECT id FROM posts WHERE id = :key")
        with replica.connect() as connection:
            found = [connection.execute(query, {"key": key}).all() for _ in range(queries)]
        return {"copies": min(map(len, found))}

    @app.get("/psycopg/<key>")
    def read_with_psycopg(key: str) -> dict[str, object]:
        with psycopg.connect(replica_url) as connection:
            began_s = time.monotonic()
            with suppress():
                ((behind_s,),) = connection.execute(_AGE_OF_LAST_COMMIT).fetchall()
                connection.rollback()
            query = "SELECT id FROM posts WHERE id = %s"
            found = list(connection.cursor().stream(query, [key]))  # A stream cannot fall back.
            behind_s += time.monotonic() - began_s
        return {"copies": len(found), "behind_s": behind_s, "is_counted": "is_counted" in g}

    @app.get("/readyz")
    @app.get("/statusz")
    def status() -> dict[str, object]:
        return {"pid": os.getpid()}

    return app


def _watch_counts() -> None:
    """Notes in each request whether a read was counted. The log names only some such reads."""
    count = evidence.count

    def noting(reason: evidence.Reason, warning: str = "") -> None:
        count(reason, warning)
        if has_request_context():
            g.is_counted = True

    evidence.count = noting


def main() -> None:
    """Serves requests until the parent process ends."""
    port, parent, queries, primary_url, replica_url = sys.argv[1:]
    logging.basicConfig(format="%(asctime)s %(name)s %(message)s")
    logging.getLogger("werkzeug").setLevel(logging.WARNING)
    _watch_counts()
    app = create_app(primary_url, replica_url, int(queries))
    server = make_server("127.0.0.1", int(port), app, threaded=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    while os.getppid() == int(parent):
        time.sleep(PARENT_POLL_S)


if __name__ == "__main__":
    main()
