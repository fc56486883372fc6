"""Applications that never import Rendezvous receive the context, and send it on."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import venv
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import httpx
import pytest
from flask import Flask, Response
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse
from starlette.routing import Mount, Route
from web_servers import gunicorn_server, uvicorn_server

from rendezvous_raft import Client, InvalidArgument, RendezvousContext, current_context, use_context
from rendezvous_raft.context import fold_revision
from rendezvous_raft.instrument import startup
from rendezvous_raft.instrument.patching import versions
from rendezvous_raft.instrument.propagate import ContextInstrumentor, Propagation
from rendezvous_raft.instrument.receive import ReceiverInstrumentor, Reception
from rendezvous_raft.propagation import wsgi
from rendezvous_raft.testing import TestServer

pytestmark = pytest.mark.slow


RULES = """
[[redis]]
service = "posts"
patterns = ["post:*"]
regions = ["eu"]
"""
EDGE_RULES = """
[[receive]]
start_requests = true

[[propagate]]
clients = ["requests"]
hosts = ["127.0.0.1"]
"""
EDGE = """
import requests
from flask import Flask, request
from redis import Redis

store = Redis.from_url("STORE")
app = Flask(__name__)

@app.post("/")
def write_post():
    store.set("post:1", "Hello")
    return [requests.get(url, timeout=30).text for url in request.json]
"""
FASTAPI = """
from fastapi import FastAPI
from redis import Redis

store = Redis.from_url("STORE", decode_responses=True)
app = FastAPI()

@app.get("/")
def read_post() -> str:
    return store.get("post:1")
"""
DJANGO = """
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path
from redis import Redis

store = Redis.from_url("STORE")
urlpatterns = [path("", lambda request: HttpResponse(store.get("post:1")))]
settings.configure(SECRET_KEY="tests", ALLOWED_HOSTS=["127.0.0.1"], ROOT_URLCONF=__name__)
app = get_wsgi_application()
"""


def test_readers_belong_to_the_request_of_the_service_that_has_written(
    redis_server: Any, rendezvous_server: TestServer, tmp_path: Path
) -> None:
    tmp_path.joinpath("edge.toml").write_text(RULES + EDGE_RULES, encoding="utf-8")
    tmp_path.joinpath("rules.toml").write_text(RULES, encoding="utf-8")
    for name, text in {"edge": EDGE, "fastapi_app": FASTAPI, "django_app": DJANGO}.items():
        program = text.replace("STORE", redis_server.admin_url)
        tmp_path.joinpath(f"{name}.py").write_text(program, encoding="utf-8")

    def runner(rules: str) -> list[str]:
        command = [sys.executable, "-m", "rendezvous_raft", "run", "--rules", rules]
        return [*command, "--endpoints", rendezvous_server.address, "--region", "eu"]

    with (
        gunicorn_server(tmp_path, "edge:app", runner=runner("edge.toml")) as edge,
        gunicorn_server(tmp_path, "django_app:app", runner=runner("rules.toml")) as django,
        gunicorn_server(
            tmp_path, "fastapi_app:app", "--worker-class", "asgi", runner=runner("rules.toml")
        ) as fastapi,
    ):
        response = httpx.post(edge, json=[django, fastapi], timeout=60)
    assert response.json() == ["Hello", '"Hello"']
    # The server has the marker, so the readers only ask their node for further writes.
    calls = [one for one in rendezvous_server.calls if one.method != "describe_request"]
    assert sorted(one.method for one in calls) == ["register_branch", *["wait_request"] * 2]
    assert len({one.request_id for one in calls}) == 1


def request_id() -> str:
    context = current_context()
    return "none" if context is None else context.request_id


@pytest.fixture
def receive() -> Iterator[Callable[..., ReceiverInstrumentor]]:
    """Instruments the libraries of this process until the test ends."""
    instrumentors = []

    def start(**fields: Any) -> ReceiverInstrumentor:
        instrumentors.append(ReceiverInstrumentor([Reception(**fields)]).instrument())
        return instrumentors[-1]

    yield start
    for started in instrumentors:
        started.uninstrument()


HEADERS = RendezvousContext("r1", min_revision=5).to_headers()


def test_a_request_of_flask_has_its_context_until_the_response_is_sent(receive: Any) -> None:
    app = Flask(__name__)

    @app.get("/")
    def stream() -> Response:
        fold_revision(9)
        return Response(request_id() for _ in range(2))

    http = app.test_client()
    assert http.get("/", headers=HEADERS).text == "nonenone"
    instrumentor = receive()
    response = http.get("/", headers=HEADERS)
    assert response.text == "r1r1"
    assert response.headers["rendezvous-context"] == "1;r=r1;v=9"
    assert request_id() == "none"
    assert http.get("/").text == "nonenone"
    instrumentor.uninstrument()
    assert http.get("/", headers=HEADERS).text == "nonenone"


async def test_all_parts_of_an_application_share_one_request(receive: Any) -> None:
    receive(start_requests=True)
    found = []

    async def handle(request: Request) -> PlainTextResponse:
        found.append(request_id())
        return PlainTextResponse(request_id())

    async def call_mounted_application(scope: Any, receive: Any, send: Any) -> None:
        found.append(request_id())
        await inner(scope, receive, send)

    inner = Starlette(routes=[Route("/", handle)])
    app = Starlette(routes=[Mount("/inner", call_mounted_application)])
    async with httpx.AsyncClient(
        transport=httpx.ASGITransport(app), base_url="http://test"
    ) as http:
        for headers in ({}, HEADERS):
            answer = await http.get("/inner/", headers=headers)
            assert found == [answer.text] * 2
            found.clear()
        assert answer.text == "r1"


def test_uvicorn_serves_an_instrumented_application(receive: Any) -> None:
    """It calls an application without arguments to find out whether it is a factory."""
    receive()

    async def handle(request: Request) -> PlainTextResponse:
        return PlainTextResponse(request_id())

    with uvicorn_server(Starlette(routes=[Route("/", handle)])) as url:
        assert httpx.get(url, headers=HEADERS).text == "r1"


def test_middleware_in_the_code_of_an_application_still_works(receive: Any) -> None:
    receive()
    app = Flask(__name__)
    app.get("/")(request_id)
    with Client("127.0.0.1:1") as client:
        middleware = wsgi.ContextMiddleware(app.wsgi_app, start_request=client.request)
        app.wsgi_app = middleware  # type: ignore[method-assign]
        http = app.test_client()
        assert http.get("/").text != "none"
        assert http.get("/", headers=HEADERS).text == "r1"


class Echo(grpc.GenericRpcHandler):
    """Answers every call with the id of its request."""

    def service(self, details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[Any, Any]:
        def answer(request: bytes, context: grpc.ServicerContext) -> bytes:
            fold_revision(9)
            return request_id().encode()

        return grpc.unary_unary_rpc_method_handler(answer)


def call_from_thread(port: int) -> bytes:
    with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
        answer: bytes = channel.unary_unary("/test/Echo")(b"")
        return answer


async def call_from_loop(port: int) -> bytes:
    async with grpc.aio.insecure_channel(target=f"dns:127.0.0.1:{port}") as channel:
        answer: bytes = await channel.unary_unary("/test/Echo")(b"")
        return answer


async def call_grpc(port: int) -> tuple[set[bytes], set[int]]:
    """Returns the answers of a server to both kinds of clients, and the revisions they learned."""
    answers, revisions = set(), set()
    for call in (partial(asyncio.to_thread, call_from_thread), call_from_loop):
        assert await call(port) == b"none"
        with use_context(RendezvousContext("r1", min_revision=5)) as session:
            answers.add(await call(port))
            assert session is not None
            revisions.add(session.writes.min_revision)
    return answers, revisions


@pytest.mark.parametrize("is_trusted", [True, False])
async def test_calls_of_grpc_have_the_context_if_the_host_may_see_it(
    receive: Any, is_trusted: bool
) -> None:
    receive(libraries=["grpcio"])
    host = "127.0.0.*" if is_trusted else "*.internal"
    sender = ContextInstrumentor([Propagation(clients=["grpcio"], hosts=[host])]).instrument()
    try:
        with ThreadPoolExecutor(1) as pool:
            server = grpc.server(pool, [Echo()])
            port = server.add_insecure_port("127.0.0.1:0")
            server.start()
            found = [await call_grpc(port)]
            server.stop(None).wait()
            aio_server = grpc.aio.server(pool, handlers=[Echo()])
            port = aio_server.add_insecure_port("127.0.0.1:0")
            await aio_server.start()
            found.append(await call_grpc(port))
            await aio_server.stop(None)
    finally:
        sender.uninstrument()
    assert found == [({b"r1"}, {9}) if is_trusted else ({b"none"}, {5})] * 2


def test_the_client_of_rendezvous_sends_no_context(
    rendezvous_server: TestServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    addresses = []
    monkeypatch.setattr(grpc, "intercept_channel", lambda channel, _: addresses.append(channel))
    instrumentor = ContextInstrumentor([Propagation(clients=["grpcio"], hosts=["*"])]).instrument()
    try:
        with Client(rendezvous_server.address) as client, client.request():
            client.register_branch("posts", regions=["eu"])
        assert not addresses
        grpc.insecure_channel("127.0.0.1:1")
        assert len(addresses) == 1
    finally:
        instrumentor.uninstrument()


ROOT = Path(__file__).parents[2]


def run_python(program: str, path: Path, python: str = sys.executable) -> tuple[str, str]:
    """Returns what a program prints, and its errors."""
    done = subprocess.run(
        [python, "-c", program],
        env={"PYTHONPATH": str(path)},
        capture_output=True,
        text=True,
        check=True,
    )
    return done.stdout, done.stderr


def test_libraries_are_instrumented_after_their_import() -> None:
    program = """
import sys
from rendezvous_raft.instrument.receive import ReceiverInstrumentor
instrumentor = ReceiverInstrumentor().instrument()
print({"flask", "django", "starlette", "aio_pika", "stomp", "boto3"} & {*sys.modules})
from flask import Flask
print(hasattr(Flask.__call__, "__wrapped__"))
instrumentor.uninstrument()
from starlette.applications import Starlette
print(hasattr(Flask.__call__, "__wrapped__"), hasattr(Starlette.__call__, "__wrapped__"))
"""
    assert run_python(program, ROOT) == ("set()\nTrue\nFalse False\n", "")


@pytest.mark.parametrize(
    "statement",
    [
        "import grpc",
        "from rendezvous_raft import Client",
        "from rendezvous_raft.propagation.grpc import ClientInterceptor",
        "import redis",
        "import flask, redis",
    ],
)
def test_the_order_of_imports_does_not_matter(statement: str, tmp_path: Path) -> None:
    tmp_path.joinpath("rendezvous-rules.toml").write_text(RULES, encoding="utf-8")
    program = f"""
import os
os.chdir({str(tmp_path)!r})
os.environ |= {{"RENDEZVOUS_AUTO": "1", "RENDEZVOUS_ENDPOINTS": "127.0.0.1:1"}}
import rendezvous_raft
{statement}
import grpc
from redis import Redis
functions = grpc.server, grpc.aio.server, Redis._send_command_parse_response
print(*[hasattr(function, "__wrapped__") for function in functions])
"""
    assert run_python(program, ROOT) == ("True True True\n", "")


def test_django_has_the_context_with_wsgi_and_asgi() -> None:
    program = """
import asyncio
import httpx
from rendezvous_raft import current_context
from rendezvous_raft.instrument.receive import ReceiverInstrumentor

ReceiverInstrumentor().instrument()
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path

urlpatterns = [path("", lambda request: HttpResponse(str(current_context() is not None)))]
settings.configure(SECRET_KEY="tests", ALLOWED_HOSTS=["test"], ROOT_URLCONF=__name__)
calls = [{"headers": {"rendezvous-context": "1;r=r1"}}, {}]

async def call_asgi():
    transport = httpx.ASGITransport(get_asgi_application())
    async with httpx.AsyncClient(transport=transport, base_url="http://test") as http:
        print(*[(await http.get("/", **call)).text for call in calls], current_context())

with httpx.Client(
    transport=httpx.WSGITransport(get_wsgi_application()), base_url="http://test"
) as http:
    print(*[http.get("/", **call).text for call in calls], current_context())
asyncio.run(call_asgi())
"""
    assert run_python(program, ROOT) == ("True False None\n" * 2, "")


def test_an_old_library_is_left_alone(
    receive: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(versions, "installed_version", lambda name: "1.1.4")
    receive(libraries=["flask"])
    assert not hasattr(Flask.__call__, "__wrapped__")
    assert "does not instrument flask: version 1.1.4 is too old. Install 2.2" in caplog.text


def test_a_python_without_rendezvous_says_that_nothing_is_instrumented(tmp_path: Path) -> None:
    venv.create(tmp_path, symlinks=True)
    python = str(tmp_path / "bin" / "python")
    (tmp_path / "other").mkdir()
    (tmp_path / "other" / "sitecustomize.py").write_text("print('other')")
    path = f"{Path(startup.__file__).parent}{os.pathsep}{tmp_path / 'other'}"
    tool = "try: import psycopg\nexcept ImportError: print('tool')"
    assert run_python(tool, Path(path), python) == ("other\ntool\n", "")
    for stand_in in ("redis", "flask"):
        (tmp_path / "other" / f"{stand_in}.py").touch()
    output, errors = run_python("import redis, flask; print('application')", Path(path), python)
    assert output == "other\napplication\n"
    assert errors.count(f"nothing is instrumented in {python}") == 1
    assert "Install rendezvous-raft there" in errors


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"libraries": ["tornado"]}, "libraries: must be a list with any of http, flask"),
        ({"libraries": "flask"}, "libraries: must be a list"),
        ({"start_requests": "yes"}, "start_requests: must be true or false"),
    ],
)
def test_mistakes_in_a_rule_are_named(fields: Any, message: str) -> None:
    with pytest.raises(InvalidArgument, match=message):
        Reception(**fields)
