"""What the application of test_server_matrix.py does. The other files connect it to frameworks."""

from __future__ import annotations

import io
import os
import uuid

AGENT = os.environ["STORE_AGENT"]
if AGENT == "Datadog" and os.environ["STORE_SERVER"].startswith("uWSGI"):
    import ddtrace.auto  # noqa: F401 - Datadog supports only this way there
if AGENT == "Sentry":
    import sentry_sdk

    sentry_sdk.init(
        traces_sample_rate=1.0, auto_session_tracking=False, release="1", server_name="a"
    )
if AGENT == "OpenTelemetry":
    from opentelemetry import trace
    from opentelemetry.sdk.trace import TracerProvider

    trace.set_tracer_provider(TracerProvider())

from concurrent.futures import ThreadPoolExecutor  # noqa: E402

import redis  # noqa: E402
import sqlalchemy  # noqa: E402

import rendezvous_raft  # noqa: E402 - without `rendezvous run`, this instruments the process

primary, replica, notes = (
    redis.Redis("127.0.0.1", int(port), decode_responses=True, socket_timeout=60)
    for port in os.environ["STORE_PORTS"].split()
)
# Without a pool, the application leaves no connection of its own to a forked worker.
sql_primary, sql_replica = (
    sqlalchemy.create_engine(url, poolclass=sqlalchemy.NullPool)
    for url in os.environ["STORE_DATABASES"].split()
)


def ping(_):
    return "pong"


def traced(_):
    if AGENT == "Datadog":
        import ddtrace

        return str(ddtrace.tracer.current_span() is not None)
    if AGENT == "Sentry":
        return str(sentry_sdk.get_current_span() is not None)
    return str(AGENT == "OpenTelemetry" and trace.get_current_span().is_recording())


def place(key):
    primary.set(key, "placed")
    return str(replica.get(key))


def spawn(key):
    primary.set(key, "placed")
    if "gevent" in os.environ["STORE_SERVER"]:
        import gevent

        return str(gevent.spawn(replica.get, key).get())
    if "eventlet" in os.environ["STORE_SERVER"]:
        import eventlet

        return str(eventlet.spawn(replica.get, key).wait())
    with ThreadPoolExecutor(1) as pool:
        return str(pool.submit(replica.get, key).result())


def post(key):
    """Falls back to the primary. Returns the row's id, the server's process, and this process."""
    with sql_primary.begin() as writer:
        writer.execute(sqlalchemy.text("INSERT INTO posts VALUES (:key, '')"), {"key": key})
    with sql_replica.connect() as reader:
        query = sqlalchemy.text("SELECT id, backend FROM served_posts WHERE id = :key")
        found, backend = reader.execute(query, {"key": key}).one()
    return f"{found} {backend} {os.getpid()}"


def at_import(_):
    return FIRST_POST


def wait(key):
    """Waits in a call to the node."""
    with rendezvous_raft.Client.from_env() as client:
        client.register_branch(key, regions=["us"], monitored=False)
        return str(client.wait_request(service=key, timeout=60).timed_out)


def stream(key):
    yield b"first\n"
    notes.blpop(key, 50)
    yield f"in a request: {rendezvous_raft.current_context() is not None}".encode()


class Export(io.FileIO):
    """A file that is in capitals if Python reads it, and not if the kernel sends it."""

    def __init__(self):
        super().__init__("export.txt")

    def read(self, *arguments):
        return super().read(*arguments).upper()


ACTIONS = {one.__name__: one for one in (ping, traced, place, spawn, post, at_import, wait)}

# A server may fork after this, when Rendezvous has connections, threads and a counter of Redis.
with rendezvous_raft.use_context(rendezvous_raft.RendezvousContext(uuid.uuid4().hex)):
    primary.set("started", "yes")
    FIRST_POST = post(uuid.uuid4().hex)
