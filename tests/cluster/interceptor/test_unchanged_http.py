"""What a client sends reaches the application as it is, and so does the answer on its way back."""

from __future__ import annotations

import asyncio
import gzip
import random
import re
import socket
import struct
from contextlib import closing

import pytest
from replicas import running, send
from support.waiting import until

from rendezvous_raft.base.settings.addresses import Address
from rendezvous_raft.cluster.interceptor import messages, proxy

pytestmark = pytest.mark.slow

CLIENT = b"X-Forwarded-For: 127.0.0.1\r\nForwarded: for=127.0.0.1\r\n"
ADDED = rb"Rendezvous-Index: \d+\r\nRendezvous-Time: \d+\r\nRendezvous-Seed: \d+\r\n"
BINARY = bytes(range(256)) + b"\r\n\r\n0\r\n\r\n"
ZIPPED = gzip.compress(b"text" * 100, mtime=0)


def sized(body):
    return b"Content-Length: %d\r\n\r\n%b" % (len(body), body)


def as_sent(echo):
    """Returns what the application got, without the headers that every delivery has."""
    message, count = re.subn(ADDED + rb"Connection: close\r\n", b"", echo, count=1)
    assert (count, message.count(CLIENT)) == (1, 1), echo[:200]
    return message.replace(CLIENT, b"")


async def connect(replica):
    address = Address.parse(replica.address)
    return await asyncio.open_connection(address.host, address.port)


async def half_closed(replica, message):
    """Sends like `nc -N`, and returns status and body of all answers until the connection ends."""
    reader, writer = await connect(replica)
    with closing(writer):
        writer.write(message)
        writer.write_eof()
        answers = (await reader.read()).split(b"HTTP/1.1 ")[1:]
    return [(int(answer[:3]), answer.partition(b"\r\n\r\n")[2]) for answer in answers]


@pytest.fixture
async def replica(tmp_path):
    async with running(tmp_path, 1) as (only,):
        yield only


async def test_requests_arrive_unchanged(replica, seed):
    targets = [b"//a//b/", b"/a/../b/./c", b"/%2f%2F%7e%41%zz%", b"/?", b"/a?b=c+d&b=%20;e#f"]
    targets += [b"/ros%C3%a9", b"/a[1]|{b}^", b"http://app/absolute", b"/" + b"x" * 20_000]
    same = [
        *(b"GET %b HTTP/1.1\r\nHost: app\r\n\r\n" % target for target in targets),
        b"OPTIONS * HTTP/1.1\r\nHost: app\r\n\r\n",
        b"GET /old HTTP/1.0\r\nHost: app\r\n\r\n",
        b"POST /none HTTP/1.1\r\nHost: app\r\n\r\n",
        b"GET / HTTP/1.1\r\nhOST: app\r\nA: 1\r\nB: \r\na: 2\r\nA: 1\r\nC: ros\xe9\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: app\r\nCookie: " + b"c" * 20_000 + b"\r\nCookie: d\r\n\r\n",
        b"DELETE / HTTP/1.1\r\nHost: app\r\n" + sized(BINARY),
        b"PUT / HTTP/1.1\r\nHost: app\r\nContent-Encoding: gzip\r\n" + sized(ZIPPED),
        b"POST / HTTP/1.1\r\nHost: app\r\n" + sized(random.Random(seed).randbytes(1024 * 1024)),
    ]
    post = b"POST / HTTP/1.1\r\nHost: app\r\n"
    changed = {
        post + b"Transfer-Encoding: chunked\r\n\r\n2\r\n\0a\r\n1;x=y\r\nb\r\n0\r\n\r\n": b"\0ab",
        post + b"Connection: X, Content-Length\r\nX: 1\r\nKeep-Alive: 5\r\n" + sized(b"a"): b"a",
        post + b"Connection: Upgrade\r\nUpgrade: h2c\r\n" + sized(b"h2"): b"h2",
        post + b"Connection: Upgrade\r\nUpgrade: TLS/1.2\r\n" + sized(b"tls"): b"tls",
        post + b"Upgrade: \r\n" + sized(b"none"): b"none",
        post + b"Rendezvous-Seed: 1\r\nRendezvous-Time: 1\r\n" + sized(b""): b"",
    }
    for message in same:
        assert as_sent((await send(replica.address, message)).body) == message
    for message, body in changed.items():
        assert as_sent((await send(replica.address, message)).body) == post + sized(body)
    many = await send(replica.address, post + b"A: 1\r\n" * 200 + b"\r\n")
    assert many.head.startswith(b"HTTP/1.1 431 Too many headers")  # from the application


async def test_the_log_has_the_host_and_the_address_of_the_client(replica):
    old = await send(replica.address, b"GET / HTTP/1.0\r\n\r\n")
    assert as_sent(old.body) == b"GET / HTTP/1.0\r\nHost: %b\r\n\r\n" % replica.address.encode()
    hidden = await replica.call("GET /", Connection="X-Forwarded-For", X_Forwarded_For="a")
    assert CLIENT in hidden.body
    proxied = (await replica.call("GET /", x_forwarded_for="a, b")).body
    assert b"X-Forwarded-For: a, b, 127.0.0.1\r\n" in proxied
    assert b"Forwarded: " not in proxied
    assert messages.with_client([(b"forwarded", b"for=a"), (b"Forwarded", b"for=b")], "::1") == [
        (b"X-Forwarded-For", b"::1"),
        (b"Forwarded", b'for=a, for=b, for="[::1]"'),
    ]
    vars(replica.config)["forwarded_headers"] = False
    assert b"Forwarded" not in (await replica.call("GET /")).body


async def test_answers_arrive_unchanged(replica):
    same = [
        b"200 OK\r\n" + sized(BINARY),
        b"200 OK\r\nSet-Cookie: a=1\r\nx-low: ros\xe9\r\nSet-Cookie: b=2, c\r\n" + sized(b""),
        b"200 OK\r\nContent-Encoding: gzip\r\n" + sized(ZIPPED),
        b"200 OK\r\n" + b"Set-Cookie: a=1\r\n" * 200 + sized(b""),
        b"302 Found\r\nLocation: /insert\r\n" + sized(b"moved"),
        b"204 No Content\r\n\r\n",
        b'304 Not Modified\r\nETag: "1"\r\nContent-Length: 70\r\n\r\n',
        b"418 Short and stout\r\n" + sized(b"tea"),
        b"503 \r\n" + sized(b"busy"),
    ]
    framed = {
        b"HTTP/1.0 200 OK\r\n\r\nuntil the end": b"until the end",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nab\r\n0\r\n\r\n": b"ab",
        b"HTTP/1.1 103 Hints\r\n\r\nHTTP/1.1 200 OK\r\nKeep-Alive: 5\r\n" + sized(b"c"): b"c",
    }
    cases = {b"HTTP/1.0 " + answer: answer for answer in same}
    cases |= {answer: b"200 OK\r\n" + sized(body) for answer, body in framed.items()}
    for index, (given, expected) in enumerate(cases.items(), 1):
        reply = await replica.call("POST /raw", given)
        head = reply.head.removesuffix(b"Rendezvous-Index: %d\r\n" % index)
        assert head + b"\r\n" + reply.body == b"HTTP/1.1 " + expected
    assert replica.lines == []  # nobody has followed the redirect


async def test_one_connection_serves_head_and_continue(replica):
    await replica.call("POST /insert", b"seven!!")
    reader, writer = await connect(replica)
    with closing(writer):
        writer.write(b"HEAD /lines HTTP/1.1\r\nHost: app\r\n\r\n")
        assert b"Content-Length: 7\r\n" in await reader.readuntil(b"\r\n\r\n")
        writer.write(b"POST /insert HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\n")
        writer.write(b"Connection: close\r\nContent-Length: 1\r\n\r\n")
        assert await reader.readuntil(b"\r\n\r\n") == b"HTTP/1.1 100 Continue\r\n\r\n"
        writer.write(b"a")
        assert (await reader.read()).endswith(b"Connection: close\r\n\r\n2")


async def test_a_client_that_half_closes_gets_its_answers(replica):
    post = b"POST /insert HTTP/1.1\r\nHost: app\r\n"
    assert await half_closed(replica, b"") == await half_closed(replica, post) == []
    assert await half_closed(replica, post + sized(b"a")) == [(200, b"1")]
    pipelined = await half_closed(replica, (post + sized(b"b")) * 40)  # aiohttp queues 32
    assert pipelined == [(200, b"%d" % number) for number in range(2, 42)]
    large = b"x" * 1_000_000
    assert await half_closed(replica, post + sized(large)) == [(200, b"42")]
    lines = b"\n".join(replica.lines)
    assert await half_closed(replica, b"GET /lines HTTP/1.0\r\n\r\n") == [(200, lines)]
    for cut in (sized(b"cut")[:-1], b"Transfer-Encoding: chunked\r\n\r\n3\r\ncut\r\n"):
        answers = await half_closed(replica, post + sized(b"c") + post + cut)
        assert [status for status, _ in answers] == [200, 400]
    assert replica.lines == [b"a", *[b"b"] * 40, large, b"c", b"c"]


async def test_the_headers_of_a_request_have_a_limit_together(replica):
    head = b"POST /insert HTTP/1.1\r\nHost: app\r\n" + b"A: %b\r\n" % (b"a" * 60_000) * 20
    ((status, text),) = await half_closed(replica, head[: 2**20 + 1])
    assert (status, b"headers have more than" in text, replica.lines) == (400, True, [])


async def test_a_client_that_leaves_leaves_nothing_behind(replica, caplog):
    server, post = replica.server.node._proxy._server, b"POST /insert HTTP/1.1\r\nHost: app\r\n"
    too_large = b"Content-Length: 99999999\r\n\r\n"
    for is_reset in (False, True):
        for rest in (b"", sized(b"a"), sized(b"cut")[:-1], too_large, sized(b"a") + post):
            _, writer = await connect(replica)
            await until(lambda: server.connections)
            task, count = server.connections[0]._task_handler, server.requests_count
            writer.write(post + rest)
            await until(lambda: not rest or server.requests_count > count)  # noqa: B023
            linger = struct.pack("ii", is_reset, 0)
            writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
            writer.close()
            await until(lambda: task.done() and not server.connections)  # noqa: B023
    assert set(replica.lines) == {b"a"}
    assert not [record for record in caplog.records if record.name.startswith("aiohttp")]


async def test_a_bad_chunk_and_a_failure_of_the_proxy_get_its_own_answers(replica, monkeypatch):
    reader, writer = await connect(replica)
    with closing(writer):
        writer.write(b"POST /insert HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\n")
        writer.write(b"Transfer-Encoding: chunked\r\n\r\n1\r\na\r\n")
        await reader.readuntil(b"Continue\r\n\r\n")
        writer.write(b"no size\r\n")
        assert re.findall(rb"Rendezvous-Error: (\w+)", await reader.read()) == [b"invalid"]
    assert replica.state["ordered_index"] == 0
    monkeypatch.setattr(proxy, "header_lines", None)
    assert (await replica.call("GET /")).header("Rendezvous-Error") == "outcome_unknown"


async def test_refused_requests_change_nothing(replica):
    post, large = b"POST /insert HTTP/1.1\r\nHost: app\r\n", bytes(1024 * 1024 + 1)
    refused = {
        post + sized(large): 413,
        post + b"Expect: 100-continue\r\nContent-Length: 99999999999\r\n\r\n": 413,
        post + b"Transfer-Encoding: chunked\r\n\r\n100001\r\n" + large + b"\r\n0\r\n\r\n": 413,
        post + b"Connection: Upgrade\r\nUpgrade: websocket\r\n\r\n": 501,
        post + b"Accept: text/event-stream\r\n\r\n": 501,
        post + b"Rendezvous-Read: any\r\n\r\n": 400,
        post + b"Rendezvous-Index: -1\r\n\r\n": 400,
        post + b"No colon\r\n\r\n": 400,
        post + b"Content-Length: 1\r\nContent-Length: 2\r\n\r\nab": 400,
        b"\x16\x03\x01 a TLS handshake\r\n\r\n": 400,
    }
    for message, status in refused.items():
        reply = await send(replica.address, message)
        assert (reply.status, bool(reply.header("Rendezvous-Error"))) == (status, True)
    reply = await replica.call("GET /lines")
    assert (reply.body, reply.header("Rendezvous-Index")) == (b"", "1")


async def test_streams_and_huge_answers_are_refused_and_the_service_goes_on(replica, monkeypatch):
    monkeypatch.setattr(messages, "ANSWER_BYTES_MAX", 10)
    for answer, code in {
        b"HTTP/1.0 200 OK\r\nContent-Type: text/event-stream\r\n\r\ndata": "stream",
        b"HTTP/1.0 200 OK\r\n\r\neleven bytes": "answer_too_large",
        b"HTTP/1.0 200 OK\r\nContent-Length: 5\r\n\r\nhalf": "no_answer",
    }.items():
        reply = await replica.call("POST /raw", answer)
        assert (reply.status, reply.header("Rendezvous-Error")) == (502, code)
    assert (await replica.call("POST /insert", b"a")).body == b"1"


async def test_queued_requests_get_connections_ahead_that_block_no_read(replica, monkeypatch):
    taken, take = [], messages.Spare.take
    monkeypatch.setattr(messages, "SPARE_S_MAX", 60)
    monkeypatch.setattr(messages.Spare, "take", lambda own: taken.append(take(own)) or taken[-1])
    writes = [replica.call("POST /insert", b"a") for _ in range(80)]
    reads = [replica.call("GET /lines", Rendezvous_Read="linearizable") for _ in range(5)]
    replies = await asyncio.gather(*writes[:9], replica.call("POST /raise"), *reads, *writes[9:])
    assert sorted(reply.status for reply in replies) == [200] * 85 + [502]
    assert replica.lines == [b"a"] * 80
    assert any(one is not None for one in taken)
    assert await replica.metric("app_restarts_total") == 0
