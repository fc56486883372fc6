"""Proposes the commands of one interceptor, and gives it the replicated state."""

from __future__ import annotations

import secrets
import time
from collections.abc import Iterable

from rendezvous_raft import errors
from rendezvous_raft.cluster.interceptor.commands import (
    VERSION,
    Action,
    Activate,
    Command,
    Part,
    Result,
)
from rendezvous_raft.cluster.interceptor.machine import KIND, History
from rendezvous_raft.protocol.consensus import Replicator
from rendezvous_raft.types import Standing

TIMEOUT_S = 10.0
"""How long a command may take to be committed, or a read to be confirmed."""


class Log:
    """The replicated history as one process sees it: numbers its commands and proposes them."""

    def __init__(self, replica: str, engine: Replicator[History, Command, Result]) -> None:
        self.replica = replica
        self.engine = engine
        self._run = secrets.randbits(63)
        self._number = 0
        self._pending: dict[int, None] = {}

    @property
    def history(self) -> History:
        """The local state. The engine may replace the object at any `await`."""
        return self.engine.machine

    @property
    def differs_at(self) -> int:
        """The request at which the state of the local copy has proved different, or 0."""
        history = self.history
        return history.diverged.get(self.replica, 0) if history.version >= VERSION else 0

    @property
    def voters(self) -> str:
        """The names of the voting members, separated by spaces."""
        members = self.engine.status().members
        return " ".join(one.name for one in members if one.standing is Standing.VOTER)

    async def activate(self) -> None:
        """Turns on the version of commands that every member knows. Errors as in `propose`."""
        if self.history.version < KIND.command_version_min:
            await self.propose(Activate(KIND.command_version_min))

    async def propose(self, action: Action, parts: Iterable[bytes] = ()) -> Result:
        """Proposes the parts one by one, then the action. Errors as in `Replicator.propose`."""
        number = self._number = self._number + 1
        self._pending[number] = None
        try:
            count = 0
            for content in parts:
                try:
                    await self._submit(number, 0, Part(count, content))
                except errors.OutcomeUnknown as error:
                    raise errors.Unavailable("an upload to the other replicas failed") from error
                count += 1
            return await self._submit(number, count, action)
        finally:
            del self._pending[number]

    async def _submit(self, number: int, parts: int, action: Action) -> Result:
        floor = next(iter(self._pending))
        command = Command(self.replica, self._run, number, floor, parts, action)
        return await self.engine.propose(command, deadline_s=time.monotonic() + TIMEOUT_S)
