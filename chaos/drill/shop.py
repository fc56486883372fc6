"""The drill's web application. It writes to a Redis primary, and reads the replica.

Usage: rendezvous run python -m chaos.drill.shop ADDRESS PRIMARY_URL REPLICA_URL
"""

from __future__ import annotations

import sys

import flask
import prometheus_client
import redis
from flask.typing import ResponseReturnValue

from rendezvous_raft.instrument import Work
from rendezvous_raft.propagation import context_headers


def main(address: str, primary_url: str, replica_url: str) -> None:
    """Serves the shop until the process is killed."""
    app = flask.Flask("shop")
    primary, replica = redis.Redis.from_url(primary_url), redis.Redis.from_url(replica_url)

    def place_order(key: str) -> ResponseReturnValue:
        primary.set(key, 1)
        return flask.redirect(f"/orders/{key}", 303)

    def show_order(key: str) -> ResponseReturnValue:
        return ("found", 200) if replica.get(key) else ("no such order", 404)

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

    def metrics() -> ResponseReturnValue:
        return prometheus_client.generate_latest(), {"Content-Type": "text/plain; version=0.0.4"}

    app.post("/orders/<key>")(place_order)
    app.get("/orders/<key>")(show_order)
    app.post("/announced/<key>")(announce_order)
    app.route("/export", methods=["GET", "POST"])(export)
    app.get("/metrics")(metrics)
    host, port = address.split(":")
    app.run(host, int(port))


if __name__ == "__main__":
    main(*sys.argv[1:])
