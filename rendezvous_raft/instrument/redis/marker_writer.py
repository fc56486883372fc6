"""Stores the markers of one Redis write, usually in the packet of that write.

`instrumentor.py` creates a `MarkerWriter` for each call that may write. The marker is the next
value of a *counter*, a key that many writes reuse (`primary_history.py`).

A failed marker never fails the application's call. It is written again in the background, on a new
connection. A counter also proves all of its earlier writes, so a retry may set it only on a primary
with the same replication id: after a failover, the new primary may lack those writes. If the id is
unknown, the retry stores a key that proves only this write.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import redis

from rendezvous_raft.instrument.ordered import OrderedInstrumentor
from rendezvous_raft.instrument.redis import markers as redis_markers
from rendezvous_raft.instrument.redis.borrowed_connection import BorrowedConnection, CommandAppender
from rendezvous_raft.instrument.redis.commands import Command, CommandEffects
from rendezvous_raft.instrument.redis.primary_history import history_of, origin_command
from rendezvous_raft.instrument.redis.server_role import role_of
from rendezvous_raft.instrument.rule import Rule
from rendezvous_raft.instrument.rule_types.redis import MarkerPlace
from rendezvous_raft.protocol import counters
from rendezvous_raft.protocol.markers import COUNTED
from rendezvous_raft.tracking.read_source import SeenMarkers
from rendezvous_raft.tracking.sync_async import resolved

_Step = tuple[Command, int | None, bool]
"""A command, its database, and whether the command is the marker itself, which must not fail."""


@dataclass(slots=True)
class WriteTarget:
    """What a write needs to know about the server that takes it."""

    rules: list[Rule]
    """The rules for the data that the call may write."""
    seen: SeenMarkers
    origin: str
    """Says in the context which database has taken the write. Empty on a replica."""
    retry_identity: str
    """The primary that a retry must find. Empty: a retry must not use the counter."""
    is_replica: bool
    is_async: bool


class MarkerWriter:
    """Begins the `Write` of one call, stores its markers, and ends the `Write`.

    The methods raise only if they are cancelled.
    """

    _flushed_origin = ""
    _restored: Sequence[tuple[Rule, str]] = ()
    """The markers that a flush deletes, although monitors may still probe for them."""

    def __init__(
        self,
        owner: OrderedInstrumentor,
        target: WriteTarget,
        borrowed: BorrowedConnection,
        pool: Any,
        effects: CommandEffects,
    ) -> None:
        self._borrowed, self._pool, self._identity = borrowed, pool, target.retry_identity
        self._history = history = history_of(target.seen.identity)
        self._counter = history.take(now_ms := history.clock.now_ms())
        # `ulid` supplies the end of the branch id, and `locator` tells monitors that the marker is
        # a counter.
        self.write = owner.begin_write(
            target.rules,
            borrowed.address,
            origin=target.origin,
            is_async=target.is_async,
            seen_markers=target.seen,
            ulid=partial(str, self._counter.advance(now_ms)),
            locator=COUNTED + target.origin.encode(),
        )
        if effects.flushes:
            history.forget_notes()
            self._flushed_origin, self._restored = target.origin, self.write.replaces
        self._announces = not owner.reader.is_standalone
        self._steps = self._plan(uses_counter=True)
        self.appender = CommandAppender(borrowed.connection, _addressed(borrowed, self._steps))

    async def end_together(self, error: BaseException | None, *, is_rejected: bool) -> None:
        """Reads the answers to the markers in the call's own packet, and ends the `Write`."""
        if is_rejected or not self.appender.is_sent:
            self.write.rolled_back()
        if not self.appender.is_sent:
            self._history.give_back(self._counter)
        else:
            await self._end(error, partial(_check_marks, self._borrowed, self._steps))

    async def end_afterwards(self, error: BaseException | None) -> None:
        """Writes the markers after the answer to the call."""
        if self._borrowed.mode.is_occupied:
            await self._end(error, self._on_new_connection())
        else:
            await self._end(error, partial(_mark, self._borrowed, self._steps))

    async def _end(self, error: BaseException | None, mark: Callable[[], Any]) -> None:
        """Completes the markers with `mark`, or schedules a retry. `error` is the call's error."""
        if error is not None and not self._borrowed.is_connected:
            # The write was never acknowledged, so no reader can rely on it after a failover. The
            # retry may therefore store its marker on any primary.
            self._identity = ""
            self.write.marker_failed(error, self._on_new_connection())
            return
        try:
            await mark()
        except BaseException as failure:
            # The server has turned out to be a replica and was not known as a primary, so the call
            # cannot have written anything.
            if isinstance(failure, redis.ReadOnlyError) and not self._identity:
                self.write.rolled_back()
            self.write.marker_failed(
                failure, self._on_new_connection(), checks_server=bool(self._identity)
            )
            if not isinstance(failure, Exception):
                raise
        else:
            self.write.committed()
            for rule, _ in self.write.markers:
                self._counter.listed_in.add(MarkerPlace.of(rule))
            # An occupied connection without a replication id has stored a separate key, and has not
            # set the counter. That counter is not used again.
            if self._identity or not self._borrowed.mode.is_occupied:
                self._history.give_back(self._counter)

    def _on_new_connection(self) -> Callable[[], Any]:
        """Returns a function that writes the markers. It does not keep the request alive."""
        steps = self._plan(uses_counter=bool(self._identity))
        return partial(_mark_on_new_connection, self._pool, self._identity, steps)

    def _plan(self, *, uses_counter: bool) -> list[_Step]:
        """Returns the commands that store and announce the markers, and repair after a flush."""
        steps: list[_Step] = []
        for rule, branch_id in self.write.markers:
            place = MarkerPlace.of(rule)
            if uses_counter:
                own = self._counter.commands(branch_id, place)
            else:
                own = [redis_markers.lone_marker(branch_id, place)]
            if caller := self.write.session.handling.caller:
                key = place.prefix + counters.RECORD + caller
                own.append(("SET", key, branch_id, "EX", counters.RECORD_TTL_S))
            if self._announces:
                own.append(redis_markers.announcement(branch_id, rule.service, place))
            if self._flushed_origin and not steps:  # the origin is that of the first rule
                own.append(origin_command(place, self._flushed_origin))
            for owner, earlier in self._restored:
                if owner is rule:
                    key, value = counters.counter_of(earlier, place.prefix)
                    own.append(("SET", key, value, "EX", place.ttl_s, "NX"))
            steps += [(command, place.database, command is own[0]) for command in own]
        return steps


async def _mark_on_new_connection(pool: Any, identity: str, steps: list[_Step]) -> None:
    """Writes markers on a new connection, which takes no place in the pool."""
    connection = pool.connection_class(**pool.connection_kwargs)
    borrowed = BorrowedConnection(connection)
    try:
        await resolved(connection.connect())
        if identity and (await role_of(borrowed)).identity(borrowed.database) != identity:
            raise redis.RedisError("the primary has changed, and may have lost the write")
        await _mark(borrowed, steps)
    finally:
        await borrowed.close()


async def _mark(borrowed: BorrowedConnection, steps: list[_Step]) -> None:
    await borrowed.send(_addressed(borrowed, steps))
    await _check_marks(borrowed, steps)


def _addressed(borrowed: BorrowedConnection, steps: list[_Step]) -> list[Command]:
    return [borrowed.addressed(command, database) for command, database, _ in steps]


async def _check_marks(borrowed: BorrowedConnection, steps: list[_Step]) -> None:
    """Reads the answers to the steps, and raises only if a marker itself has failed."""
    answers = await borrowed.receive(len(steps))
    for answer, (_, _, is_the_marker) in zip(answers, steps, strict=True):
        if is_the_marker and isinstance(answer, Exception):
            raise answer
