"""What a process knows about the servers that may be primaries, and about its ways to them.

`checkpoint_writer.py` uses it for checkpoints, and `fallback/read.py` for moved reads. It sends nothing.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from weakref import WeakKeyDictionary

from rendezvous_raft.context import Session
from rendezvous_raft.instrument.sql.connection import factories
from rendezvous_raft.instrument.sql.connection.factories import Factory, RepeatedCall, Target
from rendezvous_raft.instrument.sql.connection.link import Address, Link
from rendezvous_raft.instrument.sql.connection.replication_proof import StandbyProof
from rendezvous_raft.system import clock
from rendezvous_raft.tracking.backoff import Backoff
from rendezvous_raft.tracking.sources import SeenMarkers

SERVERS_MAX = 1_000
"""Servers that a process remembers."""
SAMPLE_S = 60.0
SAMPLES_MAX = 60
"""A process remembers one of its markers for each minute, for as long as markers are kept."""


@dataclass(slots=True)
class NamedPrimary:
    """What a process knows about the server that `pairs` names as a writable replica's primary."""

    takes_writes: bool = False
    until_s: float = -math.inf
    """How long that answer holds."""
    is_silent: bool = False
    backoff: Backoff = field(default_factory=Backoff)


@dataclass(slots=True)
class KnownPrimaries:
    """What an instrumentor knows about all of these servers."""

    configured: Callable[[], Iterable[Factory]]
    """Returns the databases and engines of the application, the most likely primary first."""
    chosen: dict[tuple[Address, str], tuple[Target, float]] = field(default_factory=dict)
    """By replica and service: where checkpoints go, and until when."""
    independent_until_s: dict[str, float] = field(default_factory=dict)
    """Each `SeenMarkers.identity` of MySQL that follows no other server."""
    named: dict[tuple[Address, str], NamedPrimary] = field(default_factory=dict)
    """By replica and service."""
    with_replicas: set[str] = field(default_factory=set)
    """The poolers that have led to a replica."""
    abandoned: set[str] = field(default_factory=set)
    """Each `Address.server` where a checkpoint that we have given up may still be waiting."""
    _calls: dict[tuple[Address, bool], RepeatedCall] = field(default_factory=dict)
    _with_factory: dict[tuple[Address, bool], Factory] = field(default_factory=dict)
    _samples: dict[tuple[str, str], tuple[float, list[str]]] = field(default_factory=dict)

    def note(self, link: Link, address: Address | None = None) -> None:
        """Remembers a server to which the application has connected."""
        for known in (self._calls, self._with_factory, self.chosen, self.independent_until_s):
            if len(known) >= SERVERS_MAX:
                known.clear()
        with suppress(Exception):  # tidy: allow swallowing: it must not fail the application's call
            key = address or link.address(), link.is_async
            if not ((factory := self._with_factory.get(key)) and factory.is_usable):
                self._calls[key] = RepeatedCall(link, key[0])
            if (factory := factories.made_by.get(link.of_driver().connection)) is not None:
                self._with_factory[key] = factory

    def targets(self, own: Address, *, is_mysql: bool) -> Iterator[Target]:
        """Yields the application's servers of one kind, as a reader at an address needs them."""
        for factory in (*self.configured(), *list(self._calls.values())):
            for one in factory.addresses() if factory.is_mysql == is_mysql else ():
                # In MySQL, the database is a setting. In PostgreSQL, it can be a pooler's alias.
                takes_own = is_mysql or (factory.is_opaque and not one.database)
                yield Target(one._replace(database=own.database) if takes_own else one, factory)

    def note_marker(self, identity: str, service: str, branch_id: str) -> None:
        """Notes a marker that this process has committed on the server with this identity."""
        next_s, samples = self._samples.get((identity, service), (-math.inf, []))
        if identity and (now_s := clock.monotonic()) >= next_s:
            if len(self._samples) >= SERVERS_MAX:
                self._samples = {}
            samples = [*samples, branch_id][-SAMPLES_MAX:]
            self._samples[identity, service] = now_s + SAMPLE_S, samples

    def markers(self, identity: str, service: str) -> list[str]:
        """Returns some of these markers."""
        return self._samples.get((identity, service), (0.0, []))[1]


@dataclass(slots=True)
class RouteAttempts:
    """What one request knows about one `Route`."""

    backoff: Backoff = field(default_factory=Backoff)
    """Active after the request has run out of time here, even if the server answers others."""
    proof_backoff: Backoff = field(default_factory=Backoff)
    seen_by_server: dict[str, SeenMarkers] = field(default_factory=dict)
    """By `PrimaryConnection.identity`. What one twin has found holds for all twins to that server."""


@dataclass(slots=True)
class Route:
    """What a process knows about the way from one replica to one other server."""

    proof: StandbyProof = field(default_factory=StandbyProof)
    backoff: Backoff = field(default_factory=Backoff)
    """Active after the server has not qualified, or has not answered."""
    factory: Factory | None = None
    """What has opened the last twin."""
    chosen_s: float = -math.inf
    """When a read has last moved there."""
    cause: str = ""
    """Why the last read has not moved."""
    answered_s: float = -math.inf
    """When it has last answered a moved read, or admitted a twin."""
    rival: tuple[str, float] = ("", -math.inf)
    """The result of `SqlCheckpointWriter.rival_of`, and until when it holds."""
    proven: dict[Hashable, tuple[str, float]] = field(default_factory=dict)
    """By the `identity` of a replica: the `PrimaryConnection.identity` of its primary, and until when."""
    by_request: WeakKeyDictionary[Session, RouteAttempts] = field(default_factory=WeakKeyDictionary)

    def attempts_of(self, request: Session) -> RouteAttempts:
        """Returns what a request knows about it."""
        return self.by_request.get(request) or self.by_request.setdefault(request, RouteAttempts())

    def is_open(self, request: Session) -> bool:
        """Returns whether a request may try it."""
        return not (self.backoff.is_active or self.attempts_of(request).backoff.is_active)

    def primary_of(self, replica: Hashable) -> str | None:
        """Returns the server that a replica follows by a recent proof."""
        primary, until_s = self.proven.get(replica, (None, 0.0))
        return primary if clock.monotonic() < until_s else None

    def note_proof(self, request: Session, replica: Hashable, primary: str | None) -> None:
        """Notes the result of a proof. None: it has failed, and a later one may succeed."""
        attempts, now_s = self.attempts_of(request), clock.monotonic()
        proven = {key: one for key, one in self.proven.items() if now_s < one[1]}
        if primary is None:
            attempts.proof_backoff.note_failure()
        else:
            attempts.proof_backoff.note_success()
            self.proven = proven | {replica: (primary, now_s + self.proof.shared_s)}
