"""The ASGI middleware with FastAPI and Starlette, under uvicorn."""

from __future__ import annotations

import threading
from collections.abc import AsyncIterator, Callable, Iterator, MutableMapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from typing import Any

import httpx
import pytest
from fastapi import BackgroundTasks, Depends, FastAPI
from starlette.applications import Starlette
from starlette.responses import StreamingResponse
from starlette.routing import Route, WebSocketRoute
from starlette.websockets import WebSocket
from web_servers import check_that_waits_cover, run_documented, uvicorn_server

from rendezvous_raft import Client, RendezvousContext, current_context, use_context
from rendezvous_raft.context import current_session
from rendezvous_raft.propagation import context_headers, update_context
from rendezvous_raft.propagation.asgi import ContextMiddleware
from rendezvous_raft.propagation.calls import UNCONFIRMED

pytestmark = pytest.mark.slow


def test_a_write_in_a_thread_of_fastapi_belongs_to_the_request(client: Client) -> None:
    program = run_documented("FastAPI, Starlette")
    with program["rendezvous"], uvicorn_server(program["app"]) as url, client.request():
        response = httpx.post(f"{url}/posts", headers=context_headers())
        update_context(response.headers)
        check_that_waits_cover(client, response.json())


def test_every_part_of_fastapi_writes_to_the_request(client: Client) -> None:
    def register(name: str) -> str:
        return client.register_branch(name, regions=["eu"], branch_id=f"{name}-1").branch_id

    async def in_an_async_dependency() -> AsyncIterator[None]:
        register("async-dependency")
        yield
        register("end-of-async-dependency")

    def in_a_dependency() -> Iterator[None]:
        register("dependency")
        yield
        register("end-of-dependency")

    app = FastAPI(dependencies=[Depends(in_an_async_dependency), Depends(in_a_dependency)])
    app.add_middleware(ContextMiddleware)

    @app.post("/")
    async def handle(tasks: BackgroundTasks) -> StreamingResponse:
        register("async-endpoint")
        tasks.add_task(register, "background-task")

        def parts() -> Iterator[str]:
            yield register("first-part")
            yield register("second-part")

        return StreamingResponse(parts(), background=tasks)

    names = ["async-dependency", "dependency", "async-endpoint", "first-part", "second-part"]
    names += ["background-task", "end-of-dependency", "end-of-async-dependency"]
    with uvicorn_server(app) as url, client.request():
        response = httpx.post(url, headers=context_headers())
        assert response.text == "first-part-1second-part-1"
        # The background task ends after the response.
        for name in names:
            client.wait_request(service=name, timeout=0.05, await_registration=10)
        check_that_waits_cover(client, *(f"{name}-1" for name in names))


def test_requests_that_run_at_the_same_time_do_not_mix() -> None:
    all_run = threading.Barrier(8, timeout=10)
    app = FastAPI()
    app.add_middleware(ContextMiddleware)

    @app.get("/")
    def handle() -> str:
        all_run.wait()
        return request_id()

    with uvicorn_server(app) as url, ThreadPoolExecutor(8) as pool:

        def call(name: str) -> object:
            return httpx.get(url, headers=RendezvousContext(name).to_headers()).json()

        names = [f"r{number}" for number in range(8)]
        assert list(pool.map(call, names)) == names


def request_id() -> str:
    context = current_context()
    return "none" if context is None else context.request_id


def asgi_client(handle: Callable[[], object], **options: object) -> httpx.AsyncClient:
    """A client of a Starlette application that calls `handle` in a thread for each request."""

    def endpoint(request: object) -> StreamingResponse:
        return StreamingResponse(iter([str(handle())]))

    app = Starlette(routes=[Route("/", endpoint)])
    app.add_middleware(ContextMiddleware, **options)
    return httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://test")


async def test_a_call_without_a_context_belongs_to_no_request() -> None:
    # The transport runs the application in this task, whose request must not leak into it.
    with use_context(RendezvousContext("of-the-caller")):
        async with asgi_client(request_id) as http:
            assert (await http.get("/")).text == "none"
        assert request_id() == "of-the-caller"


async def test_the_edge_of_the_system_starts_a_request_for_each_call() -> None:
    with Client("127.0.0.1:1") as client:
        async with asgi_client(request_id, start_request=client.request) as http:
            first, second = [await http.get("/") for _ in range(2)]
            assert "none" not in {first.text, second.text}
            assert first.text != second.text
            assert "rendezvous-context" not in first.headers
            received = await http.get("/", headers={"rendezvous-context": "1;r=r1"})
            assert received.text == "r1"


HOSTILE = {
    "malformed": [b"", b"x", b"1", b"1;r=", b"1;r=a;r=b", b"1;r=a b", b"1;r=\xff", b"1;r=a;v=-1"],
    "version": [b"2;r=a", b"99;x"],
    "too_long": [b"1;r=" + b"a" * 3_000, b"1;r=a;q=" + b"b," * 30_000],
}


@pytest.mark.parametrize("reason", HOSTILE)
async def test_a_header_that_cannot_be_read_is_counted_and_breaks_nothing(reason: str) -> None:
    reasons: list[str] = []
    async with asgi_client(request_id, on_dropped=reasons.append) as http:
        for number, value in enumerate(HOSTILE[reason], 1):
            response = await http.get("/", headers=[(b"rendezvous-context", value)])
            assert (response.status_code, response.text) == (200, "none")
            assert reasons == [reason] * number


async def test_a_response_returns_what_the_caller_does_not_know() -> None:
    def write() -> None:
        session = current_session()
        assert session is not None
        session.writes.begin(["in-flight", "known"])
        session.writes.fold(9, "00000000000000aa")

    context = RendezvousContext("r", "zone", 5, ("known",))
    async with asgi_client(write) as http:
        with use_context(context):
            response = await http.get("/", headers=context_headers())
            assert response.headers["rendezvous-context"] == (
                "1;r=r;z=zone;v=9;c=00000000000000aa;q=in-flight"
            )
            update_context(response.headers)
            assert current_context() == RendezvousContext(
                "r", "zone", 9, ("known", "in-flight"), "00000000000000aa"
            )
    async with asgi_client(request_id) as http:
        response = await http.get("/", headers=context.to_headers())
        assert "rendezvous-context" not in response.headers  # There is nothing new.


async def test_too_many_registrations_in_flight_do_not_break_a_response() -> None:
    def write() -> None:
        session = current_session()
        assert session is not None
        session.writes.begin(f"b{number}" for number in range(17))
        session.writes.fold(9)

    reasons: list[str] = []
    async with asgi_client(write, on_dropped=reasons.append) as http:
        response = await http.get("/", headers={"rendezvous-context": "1;r=r"})
    # Leaving some of them out would hide their writes from the readers of the caller.
    assert response.headers["rendezvous-context"] == f"1;r=r;v=9;q={UNCONFIRMED}"
    assert reasons == ["too_long"]


async def test_a_websocket_has_the_context_of_its_handshake() -> None:
    async def echo(websocket: WebSocket) -> None:
        await websocket.accept()
        await websocket.send_text(request_id())
        await websocket.close()

    app = Starlette(routes=[WebSocketRoute("/", echo)])
    app.add_middleware(ContextMiddleware)
    sent: list[MutableMapping[str, Any]] = []

    async def receive() -> dict[str, str]:
        return {"type": "websocket.connect"}

    async def send(message: MutableMapping[str, Any]) -> None:
        sent.append(message)

    headers = [(b"rendezvous-context", b"1;r=r")]
    await app({"type": "websocket", "path": "/", "headers": headers}, receive, send)
    assert [message.get("text") for message in sent] == [None, "r", None]


def test_the_lifespan_belongs_to_no_request() -> None:
    found = []

    @asynccontextmanager
    async def lifespan(app: Starlette) -> AsyncIterator[None]:
        found.append(request_id())
        yield
        found.append(request_id())

    app = Starlette(lifespan=lifespan)
    app.add_middleware(ContextMiddleware)
    with uvicorn_server(app):
        pass
    assert found == ["none", "none"]
