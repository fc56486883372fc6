"""The Python service of the table of readers, in Flask. It runs under `rendezvous run`.

`/steps/ITEM?steps=write,call` takes the named steps within one request. The last step of a caller
is `call` or `send`, and the response then has the headers that the next service would receive.
The middleware's example services have the same `/items/ITEM` and `/reads-without-evidence`.

With arguments, the program is a script: it takes the steps, and prints those headers.
"""

from __future__ import annotations

import json
import logging
import os
import sys
from contextlib import suppress

import flask
import psycopg
import requests
from werkzeug.serving import make_server

from rendezvous_raft import instrument
from rendezvous_raft.client.evidence import reads_without_evidence
from rendezvous_raft.context import CONTEXT_HEADER, CONTEXT_HEADER_JMS
from rendezvous_raft.propagation import context_fields
from rendezvous_raft.tracking.checkpoints import checkpoint_queue, freshness_budget

PATIENCE_S = 120

app = flask.Flask(__name__)


def sql(server, statement, *values):
    with psycopg.connect(os.environ[server]) as connection:
        cursor = connection.execute(statement, values)
        return cursor.fetchall() if cursor.description else None


def write(item):
    sql("PRIMARY_URL", "INSERT INTO items VALUES (%s)", item)


def write_of_another(item):
    """Stands for another user's write at this moment, which no context names."""
    with instrument.suppress():
        write(item)


def read(item, server="REPLICA_URL"):
    return sql(server, "SELECT id FROM items WHERE id = %s", item)


def call(_item):
    return requests.get(f"{os.environ['PLAIN_URL']}/headers", timeout=PATIENCE_S).json()


def call_freshly(item):
    with instrument.fresh():
        return call(item)


def post(url):
    requests.post(url, timeout=PATIENCE_S).raise_for_status()


def post_without_answer(item):
    with suppress(requests.ConnectionError):
        post(f"{os.environ['PLAIN_URL']}/hang-up/{item}")


STEPS = {
    "write": write,
    "another_writes": write_of_another,
    "read": read,
    "read_primary": lambda item: read(item, "PRIMARY_URL"),
    "lock": lambda _: sql("PRIMARY_URL", "SELECT pg_advisory_xact_lock(1)"),
    "post_to_service": lambda item: post(f"{flask.request.host_url}items/{item}"),
    "post_to_plain_service": lambda item: post(f"{os.environ['PLAIN_URL']}/items/{item}"),
    "post_without_answer": post_without_answer,
    "call": call,
    "call_freshly": call_freshly,
    "send": lambda _: {CONTEXT_HEADER: context_fields()[CONTEXT_HEADER_JMS]},
}


def take(steps, item):
    """Returns the result of the last step."""
    return [STEPS[one](item) for one in steps.split(",")][-1] or {}


@app.route("/steps/<item>", methods=["GET", "POST"])
def request_steps(item):
    return take(flask.request.args["steps"], item)


@app.post("/task/<item>")
def task_steps(item):
    """Handles the body as a message from a queue."""
    with instrument.receiving(flask.request.json, on_missing="proceed"):
        return take(flask.request.args["steps"], item)


@app.post("/stream/<item>")
def write_in_stream(item):
    def events():
        yield "data: begun\n\n"
        write(item)

    return flask.Response(events(), content_type="text/event-stream")


@app.post("/items/<item>")
@app.post("/echo/items/<item>")
@app.post("/relay/items/<item>")
def create(item):
    write(item)
    return {}, 201


@app.get("/items/<item>")
def show(item):
    return {}, 200 if read(item) else 404


@app.get("/echo/items/<item>")
def echo(item):
    """Returns what a reader directly behind a gateway would receive."""
    return {name.lower(): value for name, value in flask.request.headers}


app.get("/relay/items/<_item>")(call)
app.get("/reads-without-evidence")(reads_without_evidence)

if __name__ == "__main__":
    # A busy host must not look like a slow primary, for which a read would give way.
    checkpoint_queue.ANSWER_S = freshness_budget.FULL_S = PATIENCE_S
    logging.getLogger("werkzeug").setLevel(logging.WARNING)
    if sys.argv[1:]:
        print(json.dumps(take(*sys.argv[1:])))  # noqa: T201
    else:
        server = make_server("127.0.0.1", 0, app, threaded=True)
        print(f"http://127.0.0.1:{server.server_port}", flush=True)  # noqa: T201
        server.serve_forever()
