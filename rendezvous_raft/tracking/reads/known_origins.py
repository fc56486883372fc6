"""Finds the markers of a read's database that a writer has named after another service.

Two teams may call one database `shop` and `orders`. The id of a marker has the writer's name, but
its *origin* identifies the database (`database_identity.py`). So a read also needs each marker
whose origin is that of its own server.

A process asks a server once about each origin, and keeps the answer. So the markers of unrelated
datastores cost no check. Threads share the answers without a lock: a race only asks twice.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress as ignore

from rendezvous_raft.base.system import clock
from rendezvous_raft.tracking.blocks import suppress
from rendezvous_raft.tracking.database_identity import without_server
from rendezvous_raft.tracking.read_source import AbsenceReason, RuleSettings, Source

KNOWN_S = 60.0
"""How long an answer holds. A failover or a restore can put other data behind an address."""
ORIGINS_MAX = 1_000
"""Bounds the memory for one server."""


class KnownOrigins:
    """Says which origins have their markers on one server, in the place that one rule checks."""

    def __init__(self) -> None:
        self._answers: dict[str, tuple[bool, float]] = {}

    def is_own(self, origin: str) -> bool | None:
        """Returns whether the server gets the markers of an origin. None: nobody has asked."""
        is_own, until_s = self._answers.get(origin, (False, 0.0))
        return is_own if clock.monotonic() < until_s else None

    async def select(
        self, markers: Mapping[str, str], source: Source, rule: RuleSettings
    ) -> dict[str, str]:
        """Returns those of the markers whose origins are the server's."""
        if unknown := {one for one in markers.values() if self.is_own(one) is None}:
            await self._ask(unknown, source, rule)
        return {one: origin for one, origin in markers.items() if self.is_own(origin)}

    async def _ask(self, origins: set[str], source: Source, rule: RuleSettings) -> None:
        if source.explain is None:
            return
        # One database can have several marker tables or prefixes. Only their stored ids differ.
        asked = {one: one for one in (*origins, *map(without_server, origins))}
        with ignore(Exception), suppress():  # tidy: allow swallowing: the next read asks again
            reasons = await source.explain(rule, asked)
            if len(self._answers) >= ORIGINS_MAX:
                self._answers = {}
            for origin in origins:
                is_database = reasons.get(origin) is AbsenceReason.LAGGING
                place = reasons.get(without_server(origin))
                # The stored id of a new database may not have arrived yet.
                if not (is_database and place is AbsenceReason.UNCLEAR):
                    is_own = is_database and place is AbsenceReason.LAGGING
                    self._answers[origin] = is_own, clock.monotonic() + KNOWN_S
