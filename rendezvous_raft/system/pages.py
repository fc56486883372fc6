"""Fetches a status page of a node or a monitor.

The extra `cli` has no HTTP library, and `urllib` blocks and cannot be cancelled.
"""

from __future__ import annotations

import asyncio
import re
import ssl

PAGE_BYTES_MAX = 16 * 1024 * 1024


class NotHttp(ValueError):
    """The port accepts connections, but does not answer in HTTP. It may want TLS."""


async def get_page(
    address: str, path: str, context: ssl.SSLContext | None = None, *, needs_length: bool = True
) -> tuple[int, bytes]:
    """Returns the status and the whole body of a page.

    Uses no proxy and follows no redirect. The caller limits the time. Without `needs_length`, a
    body may also end with its connection, as that of etcd does. Nobody then notices a cut.

    Raises:
        OSError: There is no connection.
        ValueError: The answer is not HTTP, or is incomplete or too large.
    """
    found = re.fullmatch(r"\[?([\w.:%-]+)\]?:(\d{1,5})", address, re.ASCII)
    if found is None or int(found[2]) > 65_535:
        raise ValueError("the address is not host:port")
    reader, writer = await asyncio.open_connection(found[1], int(found[2]), ssl=context)
    try:
        writer.write(f"GET {path} HTTP/1.0\r\nHost: {address}\r\n\r\n".encode())
        try:
            head = await reader.readuntil(b"\r\n\r\n")
        except (asyncio.IncompleteReadError, asyncio.LimitOverrunError, ConnectionResetError):
            head = b""
        status = re.match(rb"HTTP/1\.[01] (\d{3})", head)
        if status is None:
            raise NotHttp("no answer in HTTP; if the port uses TLS, check the --tls-… options")
        if status[1] == b"426":  # a port with TLS says so in one short answer without a length
            return 426, await reader.read(1024)
        length = re.search(rb"\r\ncontent-length: *(\d{1,12})\r\n", head, re.IGNORECASE)
        if length is None and not needs_length:
            try:
                await reader.readexactly(PAGE_BYTES_MAX + 1)
            except asyncio.IncompleteReadError as end:
                return int(status[1]), end.partial
        if length is None or int(length[1]) > PAGE_BYTES_MAX:
            raise ValueError(f"{path} states no length, or more than {PAGE_BYTES_MAX} bytes")
        return int(status[1]), await reader.readexactly(int(length[1]))
    except asyncio.IncompleteReadError:
        raise ValueError(f"{path} was cut off") from None
    finally:
        writer.transport.abort()
