"""Every web application reads its writes under the generated rules, whatever serves it.

The replica receives nothing, so only a protected read, which falls back, finds a write.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import subprocess
import sys
import uuid
from contextlib import contextmanager, suppress
from pathlib import Path

import aiohttp
import httpx
import pytest
import redis
from stuck_redis import HOST, generate_rules
from stuck_redis import stores as stores  # noqa: PLC0414 - a fixture
from support.waiting import until_sync

from rendezvous_raft.devcluster.topology import free_ports

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180), pytest.mark.xdist_group("any_server")]

FURTHER = Path(sys.prefix) / "web_servers"
PATH = os.pathsep.join([f"{sys.prefix}/agents/bin", os.environ["PATH"]])
PAGE = {"Sec-Fetch-Site": "same-origin", "Sec-Fetch-Dest": "document", "Connection": "close"}
GUNICORN = "-m gunicorn --no-control-socket --bind {address}"
UVICORN = "-m uvicorn --port {port}"
GRANIAN = "-m granian --port {port} --interface"
UWSGI = "uwsgi --need-app --home {prefix} --http-socket {address} --module"
IN_CI = [f"{GUNICORN} any_framework:wsgi", f"{UVICORN} any_framework:asgi"]
OTHERS = [
    f"{GUNICORN} --threads 2 any_framework:falcon",
    f"{GUNICORN} -k gevent any_framework:bottle",
    f"{GUNICORN} -k asgi any_framework:asgi",
    f"{GUNICORN} -k uvicorn.workers.UvicornWorker any_framework:quart",
    f"{GUNICORN} -k tornado any_framework:wsgi",
    f"{GUNICORN} any_framework:wrapped",
    f"{UVICORN} --workers 2 any_framework:litestar",
    f"{UVICORN} --interface wsgi any_framework:falcon",
    "-m hypercorn --bind {address} any_framework:make_quart()",
    "-m hypercorn --bind {address} any_framework:wsgi",
    "-m daphne --bind 127.0.0.1 --port {port} any_framework:channels",
    f"{GRANIAN} asgi any_framework:litestar",
    f"{GRANIAN} wsgi any_framework:wsgi",
    "-m waitress --listen {address} any_framework:bottle",
    "-m cheroot --bind {address} any_framework:wsgi",
    *(f"-m any_framework {one} {{port}}" for one in ("wsgiref", "werkzeug", "gevent", "eventlet")),
    *(f"{UWSGI} any_framework:make_{one}()" for one in ("bottle", "falcon", "wrapped")),
]


def long(commands):
    return [pytest.param(one, marks=pytest.mark.long) for one in commands]


@pytest.fixture
def serve(stores, tmp_path):
    generate_rules(tmp_path, stores)

    @contextmanager
    def start(command):
        """Yields a browser that visits the server."""
        is_missing = command.startswith("uwsgi") and not shutil.which("uwsgi", path=PATH)
        if is_missing or (command not in IN_CI and not FURTHER.exists()):
            pytest.skip("the server is not installed; `scripts/test --slow` installs it")
        (port,) = free_ports(1)
        words = command.format(address=f"{HOST}:{port}", port=port, prefix=sys.prefix).split()
        paths = [Path(__file__).with_name("matrix"), *[FURTHER] * (command not in IN_CI)]
        variables = {"PYTHONPATH": os.pathsep.join(map(str, paths)), "PATH": PATH}
        run = [sys.executable, "-m", "rendezvous_raft", "run", "--"]
        with (tmp_path / "log").open("w") as log:
            process = subprocess.Popen(
                [*run, *[sys.executable] * (words[0] == "-m"), *words],
                cwd=tmp_path,
                env=os.environ | variables | {"PORTS": " ".join(map(str, stores))},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        try:
            with httpx.Client(base_url=f"http://{HOST}:{port}", headers=PAGE, timeout=90) as user:
                until_sync(lambda: process.poll() is not None or answers(user))
                yield user
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            sys.stdout.write(text := (tmp_path / "log").read_text())
        assert not [one for one in ("Traceback", "does not instrument") if one in text]

    return start


def answers(user):
    with suppress(httpx.ConnectError):
        return user.get("/nothing").text == "missed"


@pytest.mark.parametrize("command", [*IN_CI, *long(OTHERS)])
def test_a_browser_reads_its_write_and_a_stranger_pays_nothing(command, serve, tmp_path):
    rules = tmp_path / "rendezvous-rules.toml"  # Checkpoints would hide a fault of the cookie.
    rules.write_text(rules.read_text().replace("[[redis]]", "[[redis]]\nfresh = false"))
    with serve(command) as user:
        saved = user.post(path := f"/{uuid.uuid4().hex}")
        assert len(saved.headers.get_list("rendezvous-token")) == 1
        assert user.get(path).text == "found"
        user.cookies.clear()
        assert user.get(path).text == "missed"


@pytest.mark.long(reason="needs further web servers")
@pytest.mark.parametrize(
    "command",
    [
        f"{GUNICORN} -k asgi any_framework:asgi",
        "-m hypercorn --bind {address} any_framework:asgi",
        "-m daphne --bind 127.0.0.1 --port {port} any_framework:channels",
        f"{GRANIAN} asgi any_framework:asgi",
    ],
)
def test_a_websocket_reads_the_write_of_its_browser(command, serve):
    async def listen(url, cookies):
        async with aiohttp.ClientSession(cookies=cookies) as client, client.ws_connect(url) as link:
            return await link.receive_bytes()

    with serve(command) as user:
        user.post(path := f"/{uuid.uuid4().hex}")
        assert asyncio.run(listen(str(user.base_url.join(path)), dict(user.cookies))) == b"found"


@pytest.mark.long(reason="needs further web servers")
@pytest.mark.parametrize(
    "command",
    [
        "-m any_framework aiohttp {port}",
        "-m any_framework tornado {port}",
        f"{GUNICORN} -k aiohttp.GunicornWebWorker any_framework:make_aiohttp()",
        f"{UWSGI} any_framework:wsgi",
    ],
)
def test_each_read_is_fresh_in_a_server_without_requests(command, serve, stores):
    with serve(command) as user:
        for _ in range(3):
            user.post(path := f"/{uuid.uuid4().hex}")
            with redis.Redis(HOST, stores[0]) as stranger:
                stranger.set(other := f"{path}-other", "found")
            assert (user.get(path).text, user.get(other).text) == ("found", "found")


CONSUMER = """
import os, aiohttp.web, kombu, kombu.mixins, redis, uvicorn
from rendezvous_raft.context import workload
store, consumer = redis.Redis("127.0.0.1", int(os.environ["PORT"])), kombu.mixins.ConsumerMixin()
consumer.connection, consumer.should_stop = kombu.Connection("memory://"), True
store.rpush("jobs", 1), (channel := store.pubsub()).subscribe("news")
print(workload.is_server())
{}
print(workload.is_server())
"""


@pytest.mark.parametrize(
    "start", ["store.blpop(['jobs'])", *long(["consumer.run()", "next(channel.listen())"])]
)
def test_a_consumer_stops_being_a_script_only_when_it_consumes(start, stores, tmp_path):
    generate_rules(tmp_path, stores)
    command = [sys.executable, "-m", "rendezvous_raft", "run", sys.executable, "-c"]
    variables = os.environ | {"PORT": str(stores[0])}
    output = subprocess.check_output(
        [*command, CONSUMER.format(start)], cwd=tmp_path, env=variables
    )
    assert output.split() == [b"False", b"True"]
