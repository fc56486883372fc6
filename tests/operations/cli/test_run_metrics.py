"""`rendezvous run --metrics` serves the sums of all workers, and leaves the application alone."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, suppress
from http.client import HTTPException
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

import pytest
from prometheus_client.parser import text_string_to_metric_families
from support.waiting import until_sync

from rendezvous_raft.devcluster.topology import free_ports
from rendezvous_raft.operations.cli.launch import metrics_address

pytestmark = [pytest.mark.slow, pytest.mark.real_start]

RULES = 'standalone = true\n[[redis]]\nservice = "shop"\npatterns = ["*"]\n'
APPLICATION = """
import os, sys

def count():
    from rendezvous_raft.instrument import hold
    hold()  # Outside of a request, this is one read without evidence.

def wsgi(environ, start_response):
    if environ["PATH_INFO"] == "/count":
        count()
    start_response("200 OK", [])
    return [str(os.getpid()).encode()]

async def asgi(scope, receive, send):
    (body,) = wsgi({"PATH_INFO": scope["path"]}, lambda *_: None)
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": body})

if os.environ.get("COUNT_AT_IMPORT"):
    count()
"""
TASKS = """
import celery, shop
app = celery.Celery(broker="filesystem://")
app.conf.broker_transport_options = dict(
    data_folder_in="queue", data_folder_out="queue", polling_interval=0.05
)
count = app.task(name="count")(shop.count)
"""
HOLDS = "rendezvous_reads_without_evidence_total{hold}"
GUNICORN = (
    "-m gunicorn --no-control-socket --bind 127.0.0.1:{port} --workers 2 --max-requests 3"
    " --graceful-timeout 3"  # A worker that is still booting misses SIGTERM.
)
UWSGI = "uwsgi --home {prefix} --http-socket 127.0.0.1:{port} --master --processes 2 --die-on-term"
LONG = pytest.mark.long


def get(port, path):
    """Returns a page, or None while nobody answers."""
    with suppress(OSError, HTTPException):
        url = f"http://127.0.0.1:{port}{path}"
        with build_opener(ProxyHandler({})).open(url, timeout=60) as response:
            return response.read().decode()
    return None


def samples(text):
    return {
        f"{one.name}{{{','.join(value for _, value in sorted(one.labels.items()))}}}": one.value
        for family in text_string_to_metric_families(text)
        for one in family.samples
    }


class Site:
    """A directory with an application, and a temporary directory that only this test uses."""

    def __init__(self, directory, stack):
        self.directory, self.temporary, self._stack = directory, directory / "tmp", stack
        self.port, self.metrics_port = free_ports(2)
        self.temporary.mkdir()
        (directory / "rendezvous-rules.toml").write_text(RULES)
        (directory / "shop.py").write_text(APPLICATION)

    def start(self, *command, flags=None, **variables):
        flags = ["--metrics", str(self.metrics_port)] if flags is None else flags
        process = subprocess.Popen(
            [sys.executable, "-m", "rendezvous_raft", "run", *flags, *command],
            cwd=self.directory,
            env=os.environ | {"TMPDIR": str(self.temporary)} | variables,
            start_new_session=True,
            text=True,
            **dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE),
        )
        self._stack.enter_context(process)
        self._stack.callback(kill_group, process.pid)
        return process

    def serve(self, command, **variables):
        program, *words = command.format(port=self.port, prefix=sys.prefix).split()
        start = [sys.executable, program]
        if program == "uwsgi":
            path = os.pathsep.join([f"{sys.prefix}/agents/bin", os.environ["PATH"]])
            start = [shutil.which(program, path=path) or pytest.skip("needs uWSGI")]
        return self.start(*start, *words, **variables)

    def script(self, code, **options):
        """Starts a program, and returns when it has run this code. It ends with its input."""
        code = f"import os, sys, shop\n{code}\nprint(os.getpid(), flush=True)\nsys.stdin.read()"
        process = self.start(sys.executable, "-c", code, **options)
        assert process.stdout.readline(), process.stderr.read()
        return process

    def scrape(self):
        return samples(until_sync(lambda: get(self.metrics_port, "/metrics")))

    def worker(self, path="/"):
        return int(until_sync(lambda: get(self.port, path)))

    def files(self):
        return list(self.temporary.glob("rendezvous-metrics-*/*/*"))

    def wait_for_cleanup(self):
        until_sync(lambda: not list(self.temporary.glob("rendezvous-metrics-*")))
        until_sync(lambda: get(self.metrics_port, "/metrics") is None)


def kill_group(leader):
    with suppress(ProcessLookupError):
        os.killpg(leader, signal.SIGKILL)


def is_gone(process_id):
    with suppress(OSError):
        return ") Z " in Path(f"/proc/{process_id}/stat").read_text()
    return True


@pytest.fixture
def site(tmp_path):
    with ExitStack() as stack:
        yield Site(tmp_path, stack)


@pytest.mark.parametrize(
    "command",
    [
        f"{GUNICORN} --preload shop:wsgi",
        pytest.param(f"{GUNICORN} shop:wsgi", marks=LONG),
        pytest.param(f"{GUNICORN} -k gevent shop:wsgi", marks=LONG),
        pytest.param(f"{GUNICORN} -k gevent --preload shop:wsgi", marks=LONG),
        pytest.param("-m uvicorn --port {port} --workers 2 --lifespan off shop:asgi", marks=LONG),
        pytest.param(f"{UWSGI} --module shop:wsgi", marks=LONG),
        pytest.param(f"{UWSGI} --lazy-apps --module shop:wsgi", marks=LONG),
    ],
)
def test_counts_outlast_reloads_and_killed_workers(site, command):
    server = site.serve(command, COUNT_AT_IMPORT="1" * ("--preload" in command))
    total = int("--preload" in command)
    for trouble in ("reload", "kill", None):
        for _ in range(8):
            worker, total = site.worker("/count"), total + 1
            assert site.scrape()[HOLDS] == total
        if trouble:
            worker = site.worker()
            with suppress(ProcessLookupError):  # That may have been its last request.
                os.kill(
                    *(server.pid, signal.SIGHUP)
                    if trouble == "reload"
                    else (worker, signal.SIGKILL)
                )
            until_sync(lambda worker=worker: is_gone(worker))
    assert len(site.files()) <= 5  # the master, and the old and new workers during the reload
    server.terminate()
    assert server.wait() == 0
    site.wait_for_cleanup()


@pytest.mark.long(reason="starts two daemons, one after the other")
@pytest.mark.parametrize(
    ("command", "reload"),
    [
        (f"{GUNICORN} --daemon --pid pid shop:wsgi", signal.SIGUSR2),
        (f"{UWSGI} --daemonize log --pidfile pid --module shop:wsgi", signal.SIGHUP),
    ],
)
def test_the_metrics_follow_a_daemon_and_its_new_master(site, command, reload):
    assert site.serve(command).wait() == 0
    worker = site.worker("/count")
    master = int((site.directory / "pid").read_text())
    try:
        os.kill(master, reload)
        if reload == signal.SIGUSR2:
            new = site.directory / "pid.2"
            old, master = master, int(until_sync(lambda: new.exists() and new.read_text()))
            os.kill(old, signal.SIGTERM)
            until_sync(lambda: is_gone(old))
        until_sync(lambda: is_gone(worker))
        site.worker("/count")
        assert site.scrape()[HOLDS] == 2
    finally:
        os.kill(master, signal.SIGTERM)
    site.wait_for_cleanup()


@pytest.mark.long(reason="starts Celery")
def test_recycled_celery_workers_keep_their_counts(site):
    (site.directory / "tasks.py").write_text(TASKS)
    (site.directory / "queue").mkdir()
    send = "import tasks\nfor _ in range(6): tasks.count.delay()"
    subprocess.run([sys.executable, "-c", send], cwd=site.directory, check=True)
    worker = site.serve("-m celery -A tasks worker -c 2 --max-tasks-per-child 1 -P prefork")
    until_sync(lambda: site.scrape().get(HOLDS) == 6)
    assert len(site.files()) <= 3
    worker.terminate()
    assert worker.wait() == 0
    site.wait_for_cleanup()


EVERY_KIND = """
from rendezvous_raft.base.system import read_metrics
for number in range(3):
    if not os.fork():
        shop.count()
        read_metrics.count_delay("shop", "read", [0, 0.05, 1000][number])
        read_metrics.count_stuck_replica('a "b"\\n\\\\é', "db:5432", 2.5)
        for service in range(50):  # more than fit into one file
            read_metrics.count_delay(f"service{service}", "hold", 1)
            read_metrics.count_read(f"service{service}", "fresh", "")
            read_metrics.count_delay(f"service{service}", "work", 1)
        os.kill(os.getpid(), 9)
    os.wait()
"""
OWN_PAGE = """
from prometheus_client import CollectorRegistry, generate_latest, multiprocess
if "PROMETHEUS_MULTIPROC_DIR" in os.environ:
    multiprocess.MultiProcessCollector(registry := CollectorRegistry())
else:
    registry = prometheus_client.REGISTRY
open("page", "wb").write(generate_latest(registry))
"""


def test_the_series_are_those_of_prometheus_client(site):
    (own := site.directory / "own").mkdir()
    code = f"import prometheus_client\n{EVERY_KIND}{OWN_PAGE}"
    site.script(code, flags=[], PROMETHEUS_MULTIPROC_DIR=str(own))
    site.script(EVERY_KIND + "assert 'prometheus_client' not in sys.modules")
    found = {name: value for name, value in site.scrape().items() if "python_info" not in name}
    assert found == samples((site.directory / "page").read_text())
    assert found[HOLDS] == 3
    assert len(site.files()) == 2


@pytest.mark.parametrize("is_shared", [False, True])
def test_the_application_keeps_its_own_metrics_and_nothing_counts_twice(site, is_shared):
    (own := site.directory / "own").mkdir()
    variables = {"PROMETHEUS_MULTIPROC_DIR": str(own)} if is_shared else {}
    code = "import prometheus_client\nprometheus_client.Counter('orders', 'o').inc()\nshop.count()"
    site.script(code + OWN_PAGE, **variables)
    page = samples((site.directory / "page").read_text())
    assert page["orders_total{}"] == site.scrape()[HOLDS] == 1
    assert ("process_cpu_seconds_total{}" in page) != is_shared
    assert not [name for name in page if "rendezvous" in name]
    assert "orders_total{}" not in site.scrape()


def test_a_taken_port_fails_nothing_and_is_used_once_it_is_free(site):
    with socket.create_server(("127.0.0.1", site.metrics_port)):
        process = site.script("shop.count()")
    assert site.scrape()[HOLDS] == 1
    _, errors = process.communicate("")
    assert f"cannot serve the metrics on port {site.metrics_port}" in errors
    assert process.returncode == 0


def test_the_application_keeps_its_process_and_a_stray_child_keeps_no_port(site):
    code = """
import contextlib, subprocess
with contextlib.suppress(ChildProcessError):
    sys.exit(f"has the child {os.waitpid(-1, os.WNOHANG)}")
nested = [sys.executable, "-m", "rendezvous_raft", "run", sys.executable, "-c"]
subprocess.run([*nested, "import shop; shop.count()"], check=True)
subprocess.Popen(["sleep", "600"], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
open("pid", "w").write(str(os.getpid()))
"""
    process = site.script(code, flags=[], RENDEZVOUS_METRICS=str(site.metrics_port))
    assert (site.directory / "pid").read_text() == str(process.pid)
    assert site.scrape()[HOLDS] == 1
    with pytest.raises(OSError):
        socket.create_connection(("127.0.0.2", site.metrics_port), timeout=2).close()
    process.kill()
    assert "cannot serve" not in process.communicate()[1]
    assert process.returncode == -signal.SIGKILL
    site.wait_for_cleanup()


def test_only_abandoned_directories_are_removed(site):
    (abandoned := site.temporary / "rendezvous-metrics-killed/counts").mkdir(parents=True)
    site.script("shop.count()")
    assert not abandoned.parent.exists()
    other = site.start("sh", "-c", "exit 7", flags=["--observe", "--metrics", str(site.port)])
    assert other.wait() == 7
    assert site.scrape()[HOLDS] == 1


def test_an_unusable_or_lost_directory_fails_nothing(site):
    site.script("shop.count()", TMPDIR=os.devnull)
    assert site.scrape()[HOLDS] == 1
    code = "import shutil\nshutil.rmtree(os.environ['TMPDIR'])\nshop.count()"
    process = site.script(code, flags=["--metrics", str(site.port)])
    assert get(site.port, "/metrics") is None  # Prometheus must see a failure, and no zeros.
    assert "The metrics lack counts of this process" in process.communicate("")[1]
    assert process.returncode == 0


def test_the_address_is_on_loopback_unless_it_names_a_host():
    assert metrics_address("9464") == metrics_address(":9464") == ("127.0.0.1", 9464)
    assert metrics_address("[::1]:9464") == ("::1", 9464)
    assert metrics_address("[10.0.1.5]:9464") == ("10.0.1.5", 9464)  # as docs/kubernetes.md has it
    for text in ("0", "65536", "true", "localhost", "http://localhost:9464", "::1:9464"):
        with pytest.raises(ValueError, match="must be a port"):
            metrics_address(text)


def test_the_metrics_can_be_switched_off_with_a_word(site):
    assert site.start("sh", "-c", "exit 7", flags=["--metrics", "off"]).wait() == 7


def test_a_forgotten_port_or_interpreter_is_named(site):
    assert "not 'python'" in site.start("app.py", flags=["--metrics", "python"]).communicate()[1]
    assert "run python app.py" in site.start("app.py", flags=[]).communicate()[1]
