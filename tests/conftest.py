"""What every test can rely on: seeds that are printed and replayable, servers, no leftovers.

One seed decides the order of the tests, what `random` gives, the fixture `seed`, and what
Hypothesis tries. It is the same in every run, unless `--seed N` or `--seed random` changes it.
"""

from __future__ import annotations

import asyncio
import difflib
import gc
import importlib
import inspect
import os
import random
import shutil
import socket
import subprocess
import threading
import zlib
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers
from support.redis_users import as_user, user_options

from rendezvous_raft.protocol import off_switch

# Nothing that depends on the speed of the machine: no deadline, no complaint about slowness.
_UNTIMED = settings(deadline=None, suppress_health_check=[HealthCheck.too_slow], print_blob=True)
settings.register_profile("dev", _UNTIMED, max_examples=50)
settings.register_profile("ci", _UNTIMED, max_examples=200)
settings.register_profile("long", _UNTIMED, max_examples=10_000)
settings.load_profile("dev")

pytest_plugins = [
    "support.early_removal",
    "support.forked_starts",
    "support.isolation",
    "support.late_grpc_events",
    "support.late_registrations",
    "support.parts",
    "support.postgres_template",
    "support.quick_limit",
    "support.released",
    "support.shared_compilation",
    "support.stalls",
    "support.steady_budget",
    "support.system_authorities",
]

OF_THE_TESTS = {"RENDEZVOUS_REQUIRE_SERVERS", "RENDEZVOUS_CRASH_POINTS"}
"""Variables that are meant for the tests."""
for _name in {name for name in os.environ if name.startswith("RENDEZVOUS_")} - OF_THE_TESTS:
    # The others are settings of the person who runs the tests. They would reach every node,
    # monitor and command, also in child processes.
    del os.environ[_name]
DEFAULT_SEED = 20261225
"""With one seed, a commit passes or fails everywhere alike."""
SETTLE_S = 10.0
"""Time in which tasks that are about to end have ended."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--seed", type=number_or_random, help=f"N or `random` [{DEFAULT_SEED}]")
    parser.addoption("--rewrite", action="store_true", help="renew checked-in results of tests")


def number_or_random(text: str) -> int:
    return random.SystemRandom().getrandbits(32) if text == "random" else int(text)


@pytest.hookimpl(tryfirst=True)  # before the plugins that are told the seed
def pytest_configure(config: pytest.Config) -> None:
    from rendezvous_raft.client import evidence
    from rendezvous_raft.cluster.server import descriptors

    # The totals of one test would appear a minute later, in the log of another.
    for totals in vars(evidence).values():
        if hasattr(totals, "note_change"):
            pytest.MonkeyPatch().setattr(totals, "note_change", lambda *_: None)
    descriptors.set_limit()  # Nodes run in this process, and macOS allows only 256 by default.
    # Hypothesis looks for the owner of its random generator with `gc.get_referrers`. On Python
    # 3.14, `gc.freeze()` in `pytest_collection_finish` hides that owner, and the warning is false.
    config.addinivalue_line("filterwarnings", "ignore:It looks like `register_random` was passed")
    option = config.option
    # Hypothesis also draws the constants of all modules that the process has imported so far.
    # Those depend on the tests that a worker got earlier, so no seed would repeat a run.
    pytest.MonkeyPatch().setattr(providers, "is_local_module_file", lambda _: False)
    if hasattr(config, "workerinput"):
        os.environ.pop("PYTHONHASHSEED", None)  # nodes must agree although their sets differ
        option.seed = config.workerinput["seed"]
    ordering = getattr(option, "randomly_seed", "default")
    if option.seed is None:
        option.seed = ordering if isinstance(ordering, int) else DEFAULT_SEED
    if getattr(option, "numprocesses", None):  # the order of sets in the workers
        os.environ.setdefault("PYTHONHASHSEED", str(option.seed % 2**32))
    if ordering == "default":
        option.randomly_seed = option.seed
    if option.hypothesis_seed is None:
        option.hypothesis_seed = str(option.seed)


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node) -> None:
    # A worker parses the command line again, and inherits no option that the controller has set.
    node.workerinput["seed"] = node.config.option.seed


def pytest_report_header(config: pytest.Config) -> str:
    return f"seed: {config.option.seed} (replay with --seed {config.option.seed})"


@pytest.hookimpl(tryfirst=True)
def pytest_collection() -> None:
    gc.disable()  # Imports create millions of objects, and little garbage.


def pytest_itemcollected(item: pytest.Item) -> None:
    # First in, last out: it looks when all other fixtures have stopped what they started.
    if isinstance(item, pytest.Function) and inspect.iscoroutinefunction(item.obj):
        item.fixturenames.insert(0, "_no_task_is_left")


def pytest_collection_finish() -> None:
    gc.set_threshold(20_000)  # Most objects of a test then end before any collection.
    gc.enable()
    gc.collect()
    gc.freeze()  # Otherwise every full collection visits thousands of tests and their modules.


@pytest.fixture
async def _no_task_is_left() -> AsyncIterator[None]:
    yield
    others = asyncio.all_tasks() - {asyncio.current_task()}
    # What ends by itself is not left behind; gRPC's own tasks end after news from its thread.
    left = (await asyncio.wait(others, timeout=SETTLE_S))[1] if others else others
    if not left:
        return
    names = ", ".join(sorted(f"{task.get_name()} {task.get_coro()!r}" for task in left))
    pytest.fail(f"tasks outlive the test: {names}", pytrace=False)


@pytest.fixture
def seed(request: pytest.FixtureRequest) -> int:
    """A number of this test's own, the same whenever the run's seed is."""
    name = f"{request.config.option.seed} {request.node.path.name} {request.node.name}"
    return zlib.crc32(name.encode())


@pytest.fixture
def checks_coverage(request: pytest.FixtureRequest) -> bool:
    """Whether to assert that random input has reached every case. Other seeds may miss one."""
    return request.config.option.seed == DEFAULT_SEED


@pytest.fixture
def golden(request: pytest.FixtureRequest):
    """Compares a text with a checked-in file. With `--rewrite`, it first writes the file."""

    def compare(path: Path, text: str) -> None:
        if request.config.option.rewrite:
            path.parent.mkdir(exist_ok=True)
            path.write_text(text)
        stored = path.read_text() if path.exists() else ""
        if changes := list(difflib.unified_diff(stored.splitlines(), text.splitlines(), n=1)):
            advice = f"{path.name} differs. If that is intended, repeat the test with --rewrite."
            pytest.fail("\n".join([advice, *changes[2:]]), pytrace=False)

    return compare


@pytest.fixture
def rendezvous_server(request: pytest.FixtureRequest):
    """Replaces the fixture of the kit, so that our tests take the paths that users run."""
    from rendezvous_raft.testing import TestServer

    if not request.node.get_closest_marker("slow"):
        request.getfixturevalue("patient_attempts")  # The test moves the node's clock, not gRPC's.
    with TestServer(as_in_production="registers_in_threads" not in request.fixturenames) as server:
        yield server


@pytest.fixture
def registers_in_threads() -> None:
    """Gives `rendezvous_server` the kit's default, for tests that intercept methods of a client."""


@dataclass(frozen=True)
class RedisServer:
    """A Redis of this test process alone, on loopback, without persistence."""

    port: int
    pid: int

    @property
    def url(self) -> str:
        """The URL of an application, without administrative and dangerous commands."""
        return as_user("app", self.admin_url)

    @property
    def monitor_url(self) -> str:
        """The URL of a monitor, which may only read the markers."""
        return as_user("monitor", self.admin_url)

    @property
    def admin_url(self) -> str:
        """The URL with which a test prepares or breaks the server."""
        return f"redis://127.0.0.1:{self.port}/0"


@pytest.fixture
def turned_off() -> Iterator[None]:
    """Sets `RENDEZVOUS_DISABLED`, and makes this process read that variable anew."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(off_switch.VARIABLE, "true")
        importlib.reload(off_switch)
        yield
    importlib.reload(off_switch)


@pytest.fixture(scope="session")
def redis_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RedisServer]:
    """A real Redis. Tests share it: use keys of your own. Skips where there is no redis-server."""
    program = shutil.which("redis-server")
    if program is None:
        pytest.skip("redis-server is not installed")
    directory = tmp_path_factory.mktemp("redis")
    process, port = _start_redis(program, directory)
    try:
        yield RedisServer(port, process.pid)
    finally:
        process.terminate()
        process.wait(timeout=10)


def _start_redis(program: str, directory: Path) -> tuple[subprocess.Popen[str], int]:
    for _ in range(5):  # another process may take the free port first
        with socket.socket() as listener:
            listener.bind(("127.0.0.1", 0))
            port = listener.getsockname()[1]
        options = ["--bind", "127.0.0.1", "--port", str(port), "--dir", str(directory)]
        options += user_options()
        process = subprocess.Popen(
            [program, *options, "--save", "", "--appendonly", "no", "--daemonize", "no"],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        assert process.stdout is not None
        for line in process.stdout:
            if "Ready to accept connections" in line:
                # Somebody has to read the rest, or a full pipe stops the server.
                threading.Thread(target=_drain, args=(process,), daemon=True).start()
                return process, port
        process.wait()
    pytest.fail("redis-server does not start", pytrace=False)


def _drain(process: subprocess.Popen[str]) -> None:
    assert process.stdout is not None
    with process.stdout as output:
        for _ in output:
            pass
