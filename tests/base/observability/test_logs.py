"""Structured logs have one event name plus fields, and one object per line."""

from __future__ import annotations

import asyncio
import io
import json
import logging

import pytest
from aiohttp import web

from rendezvous_raft.base.observability.logs import (
    INTERVAL_S,
    LINES_OF_A_KIND_MAX,
    configure_logs,
    get_logger,
)


def written(level: str = "info", style: str = "json") -> io.StringIO:
    stream = io.StringIO()
    configure_logs(level=level, style=style, stream=stream)
    return stream


def test_a_line_is_an_object_with_the_fields_of_its_logger() -> None:
    stream = written()
    get_logger(node="n1", region="eu").warning("disk_full", free_bytes=7)
    (line,) = stream.getvalue().splitlines()
    entry = json.loads(line)
    assert entry.pop("at").endswith("Z")
    assert entry == {
        "event": "disk_full",
        "level": "warning",
        "node": "n1",
        "region": "eu",
        "free_bytes": 7,
    }


def test_a_level_below_is_not_written() -> None:
    stream = written(level="warning")
    get_logger().info("not_written")
    assert stream.getvalue() == ""


def test_other_packages_come_out_in_the_same_form() -> None:
    stream = written()
    logging.getLogger("aiohttp.server").error("broken: %s", "pipe")
    assert json.loads(stream.getvalue())["event"] == "broken: pipe"


@pytest.mark.parametrize("style", ["json", "console"])
def test_a_traceback_has_no_locals(style: str) -> None:
    """Local variables may hold secrets."""
    stream = written(style=style)
    inside = "hunter2"
    try:
        raise ZeroDivisionError(len(inside))
    except ZeroDivisionError:
        get_logger().exception("call_failed")
    text = stream.getvalue()
    assert "ZeroDivisionError" in (json.loads(text)["exception"] if style == "json" else text)
    assert inside not in text


def test_a_line_break_in_a_value_starts_no_new_line() -> None:
    """Otherwise clients could forge log lines."""
    stream = written()
    get_logger().info("seen", text='a\n{"event": "forged"}')
    assert len(stream.getvalue().splitlines()) == 1


def test_the_console_style_is_for_people() -> None:
    stream = written(style="console")
    get_logger(node="n1").info("node_ready", port=7)
    assert "node_ready" in stream.getvalue()
    assert "port=7" in stream.getvalue()


def test_lines_of_one_kind_are_limited() -> None:
    stream = written()
    for number in range(LINES_OF_A_KIND_MAX + 7):
        get_logger().warning("peer_refused", number=number)
    get_logger().warning("peer_refused", number="elsewhere")
    numbers = [json.loads(line)["number"] for line in stream.getvalue().splitlines()]
    assert numbers == [*range(LINES_OF_A_KIND_MAX), "elsewhere"]


def test_the_next_interval_says_how_many_lines_were_left_out() -> None:
    stream = written()
    times = [*[100.0] * (LINES_OF_A_KIND_MAX + 7), 100.0 + INTERVAL_S, 100.0 + INTERVAL_S]
    for created in times:
        line = logging.makeLogRecord({"msg": "seen", "levelno": 40, "created": created})
        logging.getLogger("other").handle(line)
    lines = [json.loads(line) for line in stream.getvalue().splitlines()]
    assert len(lines) == LINES_OF_A_KIND_MAX + 2
    assert [line["left_out"] for line in lines if "left_out" in line] == [7]
    assert "left_out" in lines[-2]


async def test_malformed_http_requests_neither_fill_the_log_nor_hide_a_bug() -> None:
    async def fail(request: web.Request) -> web.Response:
        raise ZeroDivisionError(request.path)

    application = web.Application()
    application.router.add_get("/bug", fail)
    runner = web.AppRunner(application, access_log=None)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    stream = written()

    async def status_of(request: bytes) -> bytes:
        reader, writer = await asyncio.open_connection(*runner.addresses[0])
        writer.write(request)
        answer = await reader.readline()
        writer.close()
        await writer.wait_closed()
        return answer.split()[1]

    for _ in range(LINES_OF_A_KIND_MAX + 7):
        assert await status_of(b"GET / HTTP/1.1\r\n100 %s\r\n\r\n") == b"400"
    assert await status_of(b"GET /bug HTTP/1.1\r\nHost: x\r\n\r\n") == b"500"
    await runner.cleanup()
    *malformed, bug = [json.loads(line) for line in stream.getvalue().splitlines()]
    assert len(malformed) == LINES_OF_A_KIND_MAX
    assert {line["event"] for line in malformed} == {
        "Error handling request from 127.0.0.1: Invalid header token:"
    }
    assert not any("exception" in line for line in malformed)
    assert "ZeroDivisionError: /bug" in bug["exception"]
