"""Lets a primary's position stand for a checkpoint, so that a fresh read writes nothing.

`proofs` has the rules, which instrumented readers follow too. This module applies them to all
servers of a region. A *review* compares each of those servers with the primary:

| the review finds | a checkpoint |
|---|---|
| that each server follows the primary and counts as it does, or is the primary | is a position |
| a server that may follow, but whose positions prove nothing | is a row |
| a server that does not answer, or waits for its link | waits for the next review |
| a server with another history | fails, because a row could harm a former primary |

The invariant: a server reaches a position only if the last review has found that this very server
follows the process which gave the position. Anything else ends the review's validity.
"""

from __future__ import annotations

import asyncio
import math
from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Generic, TypeVar

from rendezvous_raft.monitor.ports import ProbeError
from rendezvous_raft.monitor.probes.endpoint import Endpoint, ServerT, on_servers

REVIEW_VALID_S = 5.0
"""How long a review counts. An instrumented reader relies on its choice of a primary as long."""

PositionT = TypeVar("PositionT")


class Undecided(ProbeError):
    """A replica cannot be compared with the primary at present. Ask again after a pause."""


class Positions(ABC, Generic[ServerT, PositionT]):
    """The positions of one primary, for the servers behind the endpoints of a probe.

    One task may call `review` and `take`, while another one calls `reached`.
    """

    def __init__(self, primary: ServerT, endpoints: Sequence[Endpoint[ServerT]]) -> None:
        self._primary, self._endpoints = primary, endpoints
        self._valid_until_s = -math.inf
        self._are_usable = False

    async def review(self) -> None:
        """Decides between positions and rows, unless the last decision still counts.

        Raises:
            Undecided: A replica does not answer.
            ProbeError: The primary does not answer, or is not that of the replicas.
        """
        now = asyncio.get_running_loop().time
        if now() >= self._valid_until_s:
            self._are_usable = await self._compare()
            self._valid_until_s = now() + REVIEW_VALID_S

    async def take(self) -> PositionT | None:
        """Returns what the primary has committed. None: the checkpoint has to be a row."""
        try:
            position = await self._position() if self._are_usable else None
        except BaseException:
            self._valid_until_s = -math.inf
            raise
        self._are_usable = position is not None
        return position

    async def reached(self, wanted: Sequence[PositionT]) -> list[bool]:
        """Returns for each position whether all servers have it.

        Raises:
            ProbeError: A server is silent or has changed, so these positions may prove nothing.
        """
        try:
            answers = await on_servers(self._endpoints, lambda one: self._reached_by(one, wanted))
        except BaseException:
            self._valid_until_s = -math.inf
            raise
        return list(map(all, zip(*answers, strict=True)))

    def note_row(self, marker: str, /) -> None:
        """Notes a checkpoint that is a row."""
        del marker

    def needs_row(self, marker: str, /) -> bool:
        """Returns whether the next review may look for a row, which must stay until then."""
        del marker
        return False

    async def close(self) -> None:
        """Closes the connection to the primary."""
        await self._primary.close()

    async def _servers(self) -> list[ServerT]:
        try:
            return [server for one in self._endpoints for server in await one.servers()]
        except ProbeError as error:
            raise Undecided(str(error)) from error

    def _undecided(self, error: ProbeError) -> Undecided:
        """Returns the error for a replica that is silent. Its name may have moved."""
        for one in self._endpoints:
            one.note_failure()
        return Undecided(str(error))

    @abstractmethod
    async def _compare(self) -> bool:
        """Returns whether positions can serve all servers. Raises as `review` does."""

    @abstractmethod
    async def _position(self) -> PositionT | None:
        """Asks the primary. Raises `ProbeError` unless it is the one of the last review."""

    @abstractmethod
    async def _reached_by(self, server: ServerT, wanted: Sequence[PositionT]) -> list[bool]:
        """Asks one server. Raises as `reached` does."""


def changed(name: str) -> ProbeError:
    """Returns the error for a server of which the last review says nothing."""
    return ProbeError(f"{name} has restarted, reconnected or changed its role")
