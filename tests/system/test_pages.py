"""The small HTTP client, against a server that states no length."""

from __future__ import annotations

import asyncio

import pytest

from rendezvous_raft.system.pages import get_page


async def test_a_body_without_a_length_is_accepted_only_on_request():
    async def answer(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.0 200 OK\r\n\r\nup 1\n")
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        assert await get_page(address, "/metrics", needs_length=False) == (200, b"up 1\n")
        with pytest.raises(ValueError, match="states no length"):
            await get_page(address, "/metrics")
