"""A login may take long while its server answers. The server is a stand-in on real sockets."""

from __future__ import annotations

import asyncio
import math
import os
import socket
import sys
import threading
from concurrent.futures import Future

import pytest

from rendezvous_raft.tracking import primary_liveness

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux reports answers")


@pytest.fixture
def ends():
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as client,
        listener.accept()[0] as server,
    ):
        yield client, server


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(
    "server_is", [pytest.param("distant", marks=pytest.mark.slow), "frozen", "another", "endless"]
)
async def test_only_answers_of_its_server_extend_a_login(ends, monkeypatch, is_async, server_is):
    def answer():
        for _ in range(125 if server_is == "distant" else 3_000):
            if server_is != "frozen":
                server.send(b"more")
            if is_over.wait(0.02):
                return
        login.set_result(None)

    (client, server), login, is_over = ends, Future(), threading.Event()
    monkeypatch.setattr(primary_liveness, "EXTENSION_S_MAX", 0.1 if server_is == "endless" else 600)
    (thread := threading.Thread(target=answer)).start()
    host = "127.0.0.2" if server_is == "another" else "localhost"
    awaited = asyncio.wrap_future(login) if is_async else login
    limit_s = 2.0 if server_is == "distant" else 0.4  # a busy machine delays the answers too
    has_ended = await primary_liveness.wait_for_login(
        awaited, host, client.getpeername()[1], limit_s
    )
    is_over.set()
    thread.join()
    assert has_ended == (server_is == "distant")
    assert not awaited.cancelled()


def test_an_accepted_connection_is_no_answer(ends):
    assert primary_liveness.last_answer_s(ends[0]) == -math.inf


async def test_the_sockets_of_the_application_stay_open_and_blocking(ends):
    socket.setdefaulttimeout(5)
    try:
        await primary_liveness.wait_for_login(Future(), *ends[0].getpeername(), 0.01)
    finally:
        socket.setdefaulttimeout(None)
    assert all(os.get_blocking(one.fileno()) for one in ends)
