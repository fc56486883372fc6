"""Runs the examples with the commands that they print, and the programs of docs/sdk.md."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shlex
import subprocess
import sys
from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager
from datetime import timedelta
from pathlib import Path
from urllib.parse import urlsplit

import httpx
import pytest
from support.browsers import PAGE_HEADERS
from support.ordinary_stores import MysqlStore, PostgresStore
from support.waiting import until_sync

from rendezvous_raft import Client
from rendezvous_raft.devcluster.topology import free_ports
from rendezvous_raft.lab.stores.geo import GeoStoreError
from rendezvous_raft.lab.stores.sql import SqlStore
from rendezvous_raft.monitor.settings import load_monitor_config
from rendezvous_raft.propagation import context_headers
from rendezvous_raft.tls.authority import Authority, CertificateSpec

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("examples")]

EXAMPLES = Path(__file__).parents[3] / "examples"
GUIDE = EXAMPLES.parent / "docs" / "sdk.md"
PROGRAMS = re.findall(r"```python\n(.*?)```", GUIDE.read_text(encoding="utf-8"), re.DOTALL)


@pytest.fixture(scope="module")
def addresses() -> Iterator[dict[str, str]]:
    """The addresses of `rendezvous dev` on free ports, as the examples read them."""
    command = [sys.executable, "-m", "rendezvous_raft", "dev", "--base-port", "0", "--json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            started = json.loads(process.stdout.readline())
            nodes, stores = started["nodes"], started["store"]
            yield {
                "EU_NODE": nodes[0]["grpc"],
                "US_NODE": nodes[1]["grpc"],
                "EU_STORE": stores["eu"],
                "US_STORE": stores["us"],
            }
        finally:
            process.terminate()


@pytest.fixture
def directory(addresses: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A directory that looks like the root of the repository. Programs find the cluster."""
    (tmp_path / "examples").symlink_to(EXAMPLES)
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    for name, value in {**addresses, "PATH": path, "TMPDIR": str(tmp_path)}.items():
        monkeypatch.setenv(name, value)
    return tmp_path


def commands_of(example: str) -> list[str]:
    """Returns the commands at the top of an example that follow `rendezvous dev`."""
    docstring = (EXAMPLES / example).read_text(encoding="utf-8").split('"""')[1]
    first, *others = re.findall(r"^    (.+)$", docstring, re.MULTILINE)
    assert first == "rendezvous dev"
    return others


def output_of(command: str, directory: Path) -> str:
    done = subprocess.run(
        shlex.split(command), cwd=directory, capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


@contextmanager
def running(command: str, directory: Path) -> Iterator[Iterator[str]]:
    """Runs a command until the end of the block. Gives the lines that it prints."""
    with subprocess.Popen(
        shlex.split(command),
        cwd=directory,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as process:
        assert process.stdout is not None
        try:
            yield iter(process.stdout)
        finally:
            process.terminate()
            process.communicate()


def line_with(text: str, lines: Iterator[str]) -> str:
    """Reads until a line contains the text."""
    read = []
    for line in lines:
        read.append(line)
        if text in line:
            return line
    raise AssertionError("".join(read))


def until_announced(service: str, regions: Sequence[str]) -> None:
    """Waits for monitors that are starting. A writer that comes before them prints a warning."""
    for node in ("EU_NODE", "US_NODE"):
        with Client(os.environ[node]) as client:
            until_sync(
                lambda client=client: set(regions) <= set(client.list_services().get(service, ())),
                f"the monitors of {service}",
            )


@contextmanager
def fastapi_posts(directory: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Runs the FastAPI example on a free port. Gives the URL that its documentation calls."""
    start, call = commands_of("fastapi_posts.py")
    port = str(free_ports(1)[0])
    monkeypatch.setenv("UVICORN_PORT", port)
    monkeypatch.setenv("READER", f"http://127.0.0.1:{port}")
    with running(start, directory) as lines:
        line_with("Uvicorn running", lines)
        yield shlex.split(call)[-1].replace("8000", port)


def test_the_reader_answers_with_the_post(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with fastapi_posts(directory, monkeypatch) as url:
        assert httpx.post(url, timeout=30).json() == "Hello"


def test_the_reader_says_that_a_post_is_not_here_yet(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with (
        fastapi_posts(directory, monkeypatch) as url,
        Client(os.environ["EU_NODE"]) as client,
        client.request(),
    ):
        client.register_branch("post-storage", regions=["us"])
        late = httpx.URL(url).copy_with(path="/us/post:1", query=None)
        answer = httpx.get(late, headers=context_headers(), timeout=30)
        assert (answer.status_code, answer.headers["retry-after"]) == (503, "1")


def test_posts_are_written_and_read_while_rendezvous_is_down(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("EU_NODE", "127.0.0.1:1")
    monkeypatch.setenv("US_NODE", "127.0.0.1:1")
    with fastapi_posts(directory, monkeypatch) as url:
        assert httpx.post(url, timeout=30).json() == "Hello"


def test_the_worker_reads_the_post_after_it_has_arrived(directory: Path) -> None:
    start, write = commands_of("celery_worker.py")
    with running(start, directory) as lines:
        assert output_of(write, directory) == ""
        read = [line_with("post:", lines) for _ in range(2)]
        # The message without a context may be handled before the post has arrived.
        assert "is b'Hello!'" in "".join(read)


@pytest.mark.usefixtures("directory")
def test_the_search_finds_the_post_of_a_browser_and_of_an_api_client(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    worker, site, curl = commands_of("search_index.py")
    port = str(free_ports(1)[0])
    monkeypatch.setenv("FLASK_RUN_PORT", port)
    monkeypatch.setenv("RENDEZVOUS_ENDPOINTS", os.environ["EU_NODE"])
    url = shlex.split(curl)[-1].replace("5000", port)
    with running(worker, EXAMPLES) as jobs, running(site, EXAMPLES) as lines:
        line_with("[queues]", jobs)
        line_with("Running on", lines)
        with httpx.Client(headers=PAGE_HEADERS, timeout=30) as browser:
            page = browser.post(url, data={"text": "hello"}, follow_redirects=True)
        assert page.json() == {"posts": ["hello"], "is_current": True}
        answer = httpx.post(url, data={"text": "again"}, timeout=30)
        token = {"rendezvous-token": answer.headers["rendezvous-token"]}
        page = httpx.get(answer.next_request.url, headers=token, timeout=30)
        assert page.json() == {"posts": ["again"], "is_current": True}


def test_the_monitor_finds_the_order(directory: Path) -> None:
    start, write = commands_of("table_monitor.py")
    with running(start, directory):
        until_announced("orders", ["eu"])
        assert output_of(write, directory) == "the order is visible\n"


@asynccontextmanager
async def database(kind: type[SqlStore], directory: Path) -> AsyncGenerator[SqlStore]:
    """Runs a primary and a replica. Skips the test if the server is not installed."""
    (directory / "database").mkdir()
    store = kind(directory / "database", one_way_s=0.1)
    try:
        await store.start()
    except GeoStoreError as error:
        if "is not installed" in str(error):
            pytest.skip(str(error))
        raise
    try:
        yield store
    finally:
        await store.stop()


async def test_the_warehouse_finds_the_order(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    start, write = commands_of("postgres_orders.py")
    async with database(PostgresStore, directory) as store:
        server = store.connect("eu")
        await server.run("GRANT CREATE ON SCHEMA public TO app")  # the example creates its table
        await server.close()
        for region in ("eu", "us"):
            monkeypatch.setenv(f"{region.upper()}_DATABASE", store.url(region))
        settings = (EXAMPLES / "postgres.toml").read_text(encoding="utf-8")
        settings = settings.replace("postgresql://127.0.0.1/shop", store.url("us", "monitor"))
        settings = settings.replace("127.0.0.1:7610", os.environ["US_NODE"])
        (directory / "monitor.toml").write_text(settings, encoding="utf-8")
        start = start.replace("examples/postgres.toml", "monitor.toml --http-address 127.0.0.1:0")
        with running(start, directory) as lines:
            await asyncio.to_thread(line_with, "monitor_synced", lines)
            await asyncio.to_thread(until_announced, "orders", ["us"])
            printed = await asyncio.to_thread(output_of, write, directory)
    assert printed == "ship a book\n"


@pytest.mark.parametrize(
    ("kind", "guide", "address", "local"),
    [
        (PostgresStore, "postgresql.md", "shop@10.0.1.20/shop", "app@127.0.0.1:{}/postgres"),
        (
            MysqlStore,
            "mysql.md",
            'host="10.0.1.20", user="shop", database="shop"',
            'port={}, user="app", database="app"',
        ),
    ],
)
async def test_the_programs_of_the_guides_for_databases_run(
    kind: type[SqlStore],
    guide: str,
    address: str,
    local: str,
    directory: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("RENDEZVOUS_ENDPOINTS", os.environ["EU_NODE"])
    monkeypatch.setenv("RENDEZVOUS_REGION", "eu")
    text = (GUIDE.parent / "datastores" / guide).read_text(encoding="utf-8")
    program = "".join(re.findall(r"```python\n(.*?)```", text, re.DOTALL))
    assert address in program
    async with database(kind, directory) as store:
        port = urlsplit(store.url("eu")).port
        program = program.replace(address, local.format(port))
        (directory / "program.py").write_text(program, encoding="utf-8")
        server = store.connect("eu")
        await server.run("CREATE TABLE orders (item text)")
        await server.close()
        with ExitStack() as monitors:
            for region in store.regions:
                url = store.url(region, "monitor")
                command = (
                    "rendezvous monitor run --service orders --http-address 127.0.0.1:0"
                    f" --region {region} --datastore {store.name} --endpoint {url}"
                )
                lines = monitors.enter_context(running(command, directory))
                await asyncio.to_thread(line_with, "monitor_synced", lines)
            await asyncio.to_thread(until_announced, "orders", store.regions)
            assert await asyncio.to_thread(output_of, "python program.py", directory) == ""


@pytest.mark.parametrize(
    ("guide", "endpoints"),
    [
        ("redis.md", 2),
        ("postgresql.md", 2),
        ("mysql.md", 2),
        ("mongodb.md", 2),
        ("dynamodb.md", 1),
        ("s3.md", 1),
    ],
)
def test_the_settings_in_the_guides_for_databases_are_valid(
    guide: str, endpoints: int, tmp_path: Path
) -> None:
    text = (GUIDE.parent / "datastores" / guide).read_text(encoding="utf-8")
    (settings,) = re.findall(r"```toml\n(.*?)```", text, re.DOTALL)
    (tmp_path / "monitor.toml").write_text(settings, encoding="utf-8")
    (watch,) = load_monitor_config(tmp_path / "monitor.toml").watch
    assert len(watch.probe.build().endpoints) == endpoints


def test_the_list_of_examples_is_complete() -> None:
    text = (EXAMPLES / "README.md").read_text(encoding="utf-8")
    for example in EXAMPLES.glob("*.py"):
        if "rendezvous dev\n" in example.read_text(encoding="utf-8"):
            start = commands_of(example.name)[0]
            assert f"| `{start}` |" in text


@pytest.mark.parametrize("program", [text for text in PROGRAMS if "gevent" not in text])
def test_the_programs_of_the_guide_run(
    program: str, directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RENDEZVOUS_ENDPOINTS", os.environ["EU_NODE"])
    order = CertificateSpec("client", "client")
    Authority.open(directory, cluster_id="shop").issue([order], valid_for=timedelta(days=1))
    (directory / "client-key.pem").rename(directory / "client.key")
    (directory / "program.py").write_text(program, encoding="utf-8")
    assert output_of("python program.py", directory) == ""
