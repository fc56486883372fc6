"""One application under real servers and monitoring agents, on real replicas.

`scripts/test --slow` installs the agents and uWSGI apart from the other packages. They stay out of
this process, because ddtrace would load as a plugin of pytest.

A *cell* of the matrix is one server with one agent, with or without a cluster. `matrix/` has the
application. It writes, reads and falls back at its import, which some servers run before they fork.
"""

from __future__ import annotations

import asyncio
import http.client
import os
import shutil
import signal
import socket
import subprocess
import sys
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import celery
import pytest
import redis
from support.matrix import CELLS
from support.waiting import until_sync

from rendezvous_raft.lab.stores.redis import RedisServer

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.xdist_group("matrix")]

HOST = "127.0.0.1"
HERE = Path(__file__).parent
PATIENCE_S = 120
AGENTS_DIRECTORY = Path(sys.prefix) / "agents"
PATH = os.pathsep.join(map(str, [Path(sys.executable).parent, AGENTS_DIRECTORY / "bin"]))
IN_CI = {"gunicorn-gevent-preload-no_agent-cluster", "Celery-eventlet-no_agent-cluster"}
LAUNCHERS = {"OpenTelemetry": ["opentelemetry-instrument"], "Datadog": ["ddtrace-run"]}
FOR_OPENTELEMETRY = {  # Its launcher imports kombu, which keeps the unpatched `select`.
    "Celery, gevent": {"OTEL_PYTHON_AUTO_INSTRUMENTATION_EXPERIMENTAL_GEVENT_PATCH": "patch_all"},
    "Celery, eventlet": {"OTEL_PYTHON_DISABLED_INSTRUMENTATIONS": "celery"},
}
EXPORT = b"a line of an export\n" * 10_000
SETTINGS = "SECRET_KEY = 'test'\nALLOWED_HOSTS = ['127.0.0.1']\nROOT_URLCONF = 'store_django'\n"
RULES = """
standalone = {standalone}
[[redis]]
service = "store"
regions = ["eu", "us"]
servers = {servers}
timeout = 60
[[postgres]]
service = "posts"
regions = ["eu", "us"]
when_late = "primary"
timeout = 60
[[receive]]
start_requests = true
[[propagate]]
clients = ["threads", "celery"]
"""
DATADOG_FEATURES = (
    "INSTRUMENTATION_TELEMETRY", "REMOTE_CONFIGURATION", "CRASHTRACKING", "ORIGIN_DETECTION",
    "RUNTIME_METRICS", "PROFILING", "APPSEC", "AGENTLESS", "FEATURE_FLAGS", "FFE_INTAKE",
    "SYMBOL_DATABASE_UPLOAD", "CODE_ORIGIN_FOR_SPANS", "TRACE_GIT_METADATA",
)  # fmt: skip


class Discard(BaseHTTPRequestHandler):
    """Accepts whatever the agents report, and drops it."""

    def do_POST(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        with suppress(ConnectionError):
            self.send_response(200)
            self.send_header("Content-Length", "2")
            self.end_headers()
            self.wfile.write(b"{}")

    do_PUT = do_GET = do_POST  # noqa: N815

    def log_message(self, *_):
        pass


@pytest.fixture(scope="module")
def quiet_environment():
    """Variables with which the agents send only to this process, and detect no cloud."""
    with (
        ThreadingHTTPServer((HOST, 0), Discard) as sink,
        socket.socket(type=socket.SOCK_DGRAM) as udp,
    ):
        udp.bind((HOST, 0))
        threading.Thread(target=sink.serve_forever, args=(0.05,)).start()
        address = f"{HOST}:{sink.server_port}"
        yield {
            "PATH": os.pathsep.join([PATH, os.environ["PATH"]]),
            "DD_TRACE_AGENT_URL": f"http://{address}",
            "DD_TRACE_ENABLED": "true",  # or it follows OTEL_TRACES_EXPORTER
            "DD_DOGSTATSD_URL": f"udp://{HOST}:{udp.getsockname()[1]}",
            **{f"DD_{feature}_ENABLED": "false" for feature in DATADOG_FEATURES},
            "SENTRY_DSN": f"http://key@{address}/1",
            "OTEL_EXPORTER_OTLP_ENDPOINT": f"http://{address}",
            **{f"OTEL_{kind}_EXPORTER": "none" for kind in ("TRACES", "METRICS", "LOGS")},
        }
        sink.shutdown()


@pytest.fixture(scope="module")
def stores(tmp_path_factory, redis_server):
    """The primary, its replica, a server without a rule, and a port on which nobody listens."""
    both = [RedisServer(tmp_path_factory.mktemp("redis")) for _ in range(2)]
    runner = asyncio.Runner(loop_factory=asyncio.new_event_loop)
    with runner, socket.socket() as nowhere, ExitStack() as stack:
        nowhere.bind((HOST, 0))
        for server in both:
            runner.run(server.start())
            stack.callback(lambda server=server: runner.run(server.stop()))
        ports = [one.port for one in (*both, redis_server)]
        clients = [stack.enter_context(redis.Redis(HOST, port)) for port in ports]
        clients[0].config_set("repl-diskless-sync-delay", 0)
        yield Stores(ports, *clients, nowhere.getsockname()[1])


@pytest.fixture(scope="module")
def databases(tmp_path_factory):
    """The URLs of a primary of PostgreSQL, and of a replica that receives nothing more."""
    with ExitStack() as stack:
        stack.enter_context(pytest.MonkeyPatch.context()).syspath_prepend(HERE / "sql")
        from sql_rig import Servers

        servers = Servers(stack, tmp_path_factory.mktemp("sql"), "")
        servers.sql("CREATE VIEW served_posts AS SELECT id, pg_backend_pid() backend FROM posts")
        servers.replicate()
        yield [servers.urls[one].replace(":", "+psycopg:", 1) for one in ("eu", "us")]


class Stores:
    """Clients of the three Redis servers. `notes` carries the tasks and the test's signals."""

    def __init__(self, ports, primary, replica, notes, nowhere):
        self.ports, self.primary, self.replica, self.notes = ports, primary, replica, notes
        self._nowhere = nowhere

    def pause(self):
        """Lets the replica catch up, and then stops its replication."""
        self.resume()
        self.primary.set("now", now := uuid.uuid4().bytes)
        until_sync(lambda: self.replica.get("now") == now)
        self.replica.replicaof(HOST, self._nowhere)

    def resume(self):
        self.replica.replicaof(HOST, self.ports[0])

    def replica_commands(self):
        """Returns how many commands the replica has run. A waiting read makes that number grow."""
        counts = self.replica.info("commandstats")
        return sum(one["calls"] for name, one in counts.items() if name != "cmdstat_info")


class Application:
    """Calls the application, over HTTP or, with `has_tasks`, through Celery."""

    def __init__(self, stores, port, queue, *, has_tasks):
        self.stores, self._port, self._queue, self.has_tasks = stores, port, queue, has_tasks
        self.process = None

    @contextmanager
    def open(self, action, key):
        with closing(http.client.HTTPConnection(HOST, self._port, timeout=PATIENCE_S)) as link:
            link.request("GET", f"/{action}/{key}")
            with link.getresponse() as response:
                yield response

    def call(self, action, key="none"):
        if not self.has_tasks:
            with self.open(action, key) as response:
                return response.read().decode()
        broker, reply_to = f"redis://{HOST}:{self.stores.ports[2]}", uuid.uuid4().hex
        with celery.Celery(broker=broker, set_as_current=False) as app, app.connection() as link:
            app.send_task("serve", (action, key, reply_to), queue=self._queue, connection=link)
        until_sync(lambda: self.stores.notes.exists(reply_to) or self.process.poll() is not None)
        return self.stores.notes.lpop(reply_to).decode()


def command_of(cell):
    """Returns the command that starts a cell's server behind the launchers, in their order."""
    ours, server = [sys.executable, "-m", "rendezvous_raft", "run"], cell.server.command.split()
    theirs = LAUNCHERS.get(cell.agent, [])
    if server[0] == "uwsgi" and cell.agent == "Datadog":
        theirs = []
    if server[0] == "uwsgi" and cell.agent == "Sentry":  # Its threads send spans during the fork.
        server.append("--py-call-uwsgi-fork-hooks")
    if cell.agent == "Sentry" and not cell.is_ours_first:
        return server  # The application imports Rendezvous after it has started Sentry.
    return [*ours, *theirs, *server] if cell.is_ours_first else [*theirs, *ours, *server]


@pytest.fixture
def application(cell, request, tmp_path, stores, databases, quiet_environment):
    """Starts the server of a cell, and prints its log at the end."""
    has_agent = cell.agent != "no agent"
    has_server = shutil.which(cell.server.command.split()[0], path=quiet_environment["PATH"])
    if not has_server or (has_agent and not AGENTS_DIRECTORY.exists()):
        pytest.skip("the group `agents` is not installed; `scripts/test --slow` installs it")
    servers = [f"{HOST}:{port}" for port in stores.ports[:2]]
    rules = RULES.format(standalone=str(not cell.has_cluster).lower(), servers=servers)
    (tmp_path / "rendezvous-rules.toml").write_text(rules)
    (tmp_path / "export.txt").write_bytes(EXPORT)
    (tmp_path / "store_settings.py").write_text(SETTINGS)
    paths = [tmp_path, HERE / "matrix", *[AGENTS_DIRECTORY] * has_agent]
    environment = quiet_environment | {
        "PYTHONPATH": os.pathsep.join(map(str, paths)),
        # Also for Flask: Sentry imports Django, and gevent's patch then asks for its settings.
        "DJANGO_SETTINGS_MODULE": "store_settings" * (cell.server.framework != "tasks"),
        "STORE_AGENT": cell.agent,
        "STORE_SERVER": cell.server.name,
        "STORE_PORTS": " ".join(map(str, stores.ports)),
        "STORE_DATABASES": " ".join(databases),
        "STORE_QUEUE": (queue := uuid.uuid4().hex),
    }
    environment |= FOR_OPENTELEMETRY.get(cell.server.name, {})
    if cell.has_cluster:
        node = request.getfixturevalue("rendezvous_server")
        environment |= {"RENDEZVOUS_ENDPOINTS": node.address, "RENDEZVOUS_REGION": "us"}
        environment["RENDEZVOUS_REGISTER_ALL"] = "true"  # the test looks for the branches
    if "rendezvous_raft" not in command_of(cell):
        environment["RENDEZVOUS_AUTO"] = "1"
    with socket.create_server((HOST, 0)) as listener, (tmp_path / "log").open("w") as log:
        has_tasks = cell.server.framework == "tasks"
        application = Application(stores, listener.getsockname()[1], queue, has_tasks=has_tasks)
        application.process = process = subprocess.Popen(
            [word.format(fd=listener.fileno(), prefix=sys.prefix) for word in command_of(cell)],
            cwd=tmp_path,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            pass_fds=[listener.fileno()],
            start_new_session=True,
        )
    yield application
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()
    sys.stdout.write((tmp_path / "log").read_text())  # pytest shows it after a failure


def answer_after_wait(application, action, is_waiting, release):
    """Returns the answer of a call that has to wait. The server must answer a ping meanwhile."""
    with ThreadPoolExecutor(1) as pool:
        answer = pool.submit(application.call, action, f"store-{uuid.uuid4().hex}")
        try:
            until_sync(lambda: answer.done() or is_waiting())
            assert application.call("ping") == "pong"
            assert not answer.done(), answer.result()
        finally:
            release()
        return answer.result()


def check_fallbacks(application):
    """Checks that concurrent reads get their own rows, and that processes share no connection."""
    keys = [uuid.uuid4().hex for _ in range(8)]
    with ThreadPoolExecutor(4) as pool:
        answers = [one.split() for one in pool.map(partial(application.call, "post"), keys)]
    assert [one[0] for one in answers] == keys, answers
    answers.append(application.call("at_import").split())
    users = {(backend, process) for _, backend, process in answers}
    assert len(users) == len(dict(users)), users


def check_responses(application, cell):
    """Checks that a streamed response is not buffered, and that a file arrives whole."""
    with application.open("stream", key := uuid.uuid4().hex) as response:
        assert response.readline() == b"first\n"
        application.stores.notes.rpush(key, "go on")
        assert response.read() == b"in a request: True"
    export = application.call("file").encode()
    # An agent may hide the file from the server itself.
    is_sent_by_kernel = cell.server.uses_sendfile and cell.agent == "no agent"
    assert (export if is_sent_by_kernel else export.lower()) == EXPORT


@pytest.mark.parametrize(
    "cell",
    [pytest.param(one, marks=[pytest.mark.long] * (str(one) not in IN_CI)) for one in CELLS],
    ids=str,
)
def test_the_application_works(cell, application, stores, request, tmp_path):
    assert application.call("traced") == str(cell.agent != "no agent")
    check_fallbacks(application)
    for action in ("place", "spawn"):
        stores.pause()
        enough = stores.replica_commands() + 10
        has_looked = lambda enough=enough: stores.replica_commands() > enough
        assert answer_after_wait(application, action, has_looked, stores.resume) == "placed"
    if cell.has_cluster:
        node = request.getfixturevalue("rendezvous_server")
        until_sync(lambda: node.open_branches("store"))
        node.calls.clear()

        def waits():
            return [call for call in node.calls if call.method == "wait_request"]

        def release():
            for call in waits():
                node.become_visible(*call.services)

        assert answer_after_wait(application, "wait", waits, release) == "False"
    if not application.has_tasks:
        check_responses(application, cell)
    log = (tmp_path / "log").read_text()
    complaints = ["does not instrument", "which has ended"]
    if cell.agent == "no agent":
        complaints += ["Traceback", *["MonkeyPatchWarning"] * application.has_tasks]
    assert not [one for one in complaints if one in log]
