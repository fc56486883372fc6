"""Takes the replies to a usual write from the buffer of an asyncio connection in one step.

A transaction with a `SET` and a marker has five replies. redis-py starts a timer for each, and
parses it in a dozen calls, which costs more than all the rest of the write. The last four are
nearly always the same bytes, and arrive with the first. Any other bytes are left to redis-py.
"""

from __future__ import annotations

import re
from typing import Any

from redis.asyncio.client import Pipeline

_AFTER_MULTI = re.compile(rb"(?:\+QUEUED\r\n){3}\*3\r\n\+OK\r\n\+OK\r\n\$\d+\r\n(\d+-\d+)\r\n")


def expect_usual_replies(transaction: Pipeline) -> None:
    """Prepares a pipeline for one execution with three commands, and without `WATCH`."""
    vars(transaction)["parse_response"] = _Replies().parse_response


class _Replies:
    """The replies of one pipeline. It does not refer to the pipeline, so they form no cycle."""

    __slots__ = ("_taken",)

    def __init__(self) -> None:
        self._taken: list[object] = []
        """Replies that have left the buffer, the last one first."""

    async def parse_response(self, connection: Any, _command_name: object) -> Any:
        """Returns the next reply. Within a transaction, redis-py converts none of them here."""
        if self._taken:
            return self._taken.pop()
        reply = await connection.read_response()
        # The connection has no public way to its buffer. With hiredis, this one is empty.
        reader = getattr(connection, "_reader", None)
        usual = _AFTER_MULTI.fullmatch(bytes(getattr(reader, "_buffer", b"")))
        if usual and reader is not None:
            await reader.readexactly(usual.end())  # it does not block
            self._taken = [[reply, reply, usual[1]], None, None, None]
        return reply
