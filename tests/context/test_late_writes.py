"""A task that outlives its request keeps it, and a warning names the place of its writes."""

from __future__ import annotations

import asyncio
from contextvars import copy_context
from wsgiref.util import setup_testing_defaults

import pytest

from rendezvous_raft import RendezvousContext, bind_context
from rendezvous_raft.context import Session, current_session, serving
from rendezvous_raft.propagation import asgi, wsgi


def write():
    current_session().writes.name_marker("shop-1", "origin", is_registered=False)


def write_with_shim():
    current_session().writes.begin_write("shop-2")


async def test_a_task_that_writes_after_its_request_is_reported_once(caplog):
    work, tasks = asyncio.Queue(1), []

    async def write_all():
        while await work.get():
            write()
            work.task_done()

    async def app(*_):
        tasks[:] = tasks or [asyncio.create_task(write_all())]
        await work.put(True)
        await work.join()

    async def request(name):
        scope = {"type": "http", "headers": [(b"rendezvous-context", b"1;r=" + name)]}
        await asgi.ContextMiddleware(app)(scope, None, None)

    await request(b"first")
    assert not caplog.messages
    await request(b"second")
    await request(b"third")
    await work.put(False)
    await tasks[0]
    (message,) = caplog.messages
    place = f"test_late_writes.py:{write.__code__.co_firstlineno + 1} in write"
    assert f"{place} writes in the name of the request first, which has ended" in message


@pytest.mark.parametrize("kind", [list, iter])
def test_a_request_of_wsgi_ends_with_its_response(kind, caplog):
    environ, later = {"HTTP_RENDEZVOUS_CONTEXT": "1;r=first"}, []
    setup_testing_defaults(environ)

    def app(*_):
        later.append(bind_context(write_with_shim))
        return kind([b"x"])

    body = wsgi.ContextMiddleware(app)(environ, None)
    if kind is iter:
        later[0]()
        body.close()
    assert not caplog.messages
    later[0]()
    assert "which has ended" in caplog.text


def test_a_nested_block_does_not_end_the_request(caplog):
    session = Session(RendezvousContext("first"))
    with serving(session):
        with serving(session):
            task = copy_context()
        task.run(write)
    assert not caplog.messages
    task.run(write)
    assert len(caplog.messages) == 1
