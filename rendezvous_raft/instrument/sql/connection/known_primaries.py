"""What a process remembers about the servers that may be primaries. This module sends nothing.

The rules need not say which server is a replica's primary, and a failover can change that. So every
server that the application has configured or connected to is a candidate. The invariant is that a
server is trusted to be a primary for a few seconds at most, and is then checked again.

For example, a Django project has the databases `default` and `replica`. `KnownPrimaries.targets`
lists both, each with the factory that can log in there. `checkpoint_writer.py` finds that `default`
is the primary, and notes that in `chosen`. A fallback read keeps a `Route` from `replica` to
`default`, with the replication proof and the back-off after a failure. `RouteAttempts` holds what
concerns only one request, so that one request's timeout does not stop the others.

A *factory* is a Django database, a SQLAlchemy engine, or a `RepeatedCall` of a driver's `connect`.
A *checkpoint* is a marker without data, which a reader commits on the primary to learn when its
replica has caught up. A server's *identity* is a text that tells it from other servers, even behind
one address. The *replication proof* shows that a replica follows a certain primary.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from weakref import WeakKeyDictionary

from rendezvous_raft.base.proofs.sql_replication import StandbyProof
from rendezvous_raft.base.proofs.wal_positions import Feeds
from rendezvous_raft.base.system import clock
from rendezvous_raft.context import Session
from rendezvous_raft.instrument.sql.connection import login_factories, server_logins
from rendezvous_raft.instrument.sql.connection.driver_interface import Address, Link
from rendezvous_raft.instrument.sql.connection.login_factories import Factory, RepeatedCall, Target
from rendezvous_raft.tracking.backoff import Backoff
from rendezvous_raft.tracking.read_source import SeenMarkers

SERVERS_MAX = 1_000
"""The servers that a process remembers. This bounds the memory."""
SAMPLE_S = 60.0
SAMPLES_MAX = 60
"""A process remembers one of its markers for each `SAMPLE_S`, for as long as markers are kept.

These samples serve the replication proof if the servers hide their replication. A replica that has
a sample has received data from that primary. Old samples cover a replica that lags far behind.
"""


@dataclass(slots=True)
class NamedPrimary:
    """What a process knows about a server that the rule's `pairs` setting names as a primary.

    The process asks that server if its supposed replica takes writes, and so may have been
    promoted.
    """

    takes_writes: bool = False
    until_s: float = -math.inf
    """Until when `takes_writes` is valid."""
    is_silent: bool = False
    """Whether the last attempt has timed out. The next one then runs in the background."""
    backoff: Backoff = field(default_factory=Backoff)


@dataclass(slots=True)
class KnownPrimaries:
    """The servers that may be primaries, and what the hooks have found out about them."""

    configured: Callable[[], Iterable[Factory]]
    """Returns the databases and engines of the application, the most likely primary first."""
    chosen: dict[tuple[Address, str], tuple[Target, float]] = field(default_factory=dict)
    """For each replica and service: the server that gets the checkpoints, and until when."""
    proven: dict[tuple[Address, str], Target] = field(default_factory=dict)
    """With the same keys: that server, if the last search has shown that the replica follows it."""
    has_positions: dict[Address, bool] = field(default_factory=dict)
    """For each replica: whether it can reach the positions of its primary."""
    feeds: defaultdict[Address, Feeds] = field(default_factory=lambda: defaultdict(Feeds))
    """For each standby of PostgreSQL: the connections on which those positions count."""
    feed_pauses: defaultdict[Address, Backoff] = field(default_factory=lambda: defaultdict(Backoff))
    """The pause between the attempts to prove a feed that a waiting read has met."""
    independent_until_s: dict[str, float] = field(default_factory=dict)
    """For the identity of each MySQL server: until when the server is known to follow no other.
    That knowledge halves the round trips of a fresh read on a primary."""
    uncontested_until_s: dict[str, float] = field(default_factory=dict)
    """For the identity of each chosen server: until when no rival needs to be asked again."""
    named: dict[tuple[Address, str], NamedPrimary] = field(default_factory=dict)
    """By replica and service: the state of the primary that the rule's `pairs` names."""
    with_replicas: set[str] = field(default_factory=set)
    """The poolers that have led to a replica. Any later read through them may reach a replica
    too."""
    abandoned: set[str] = field(default_factory=set)
    """Each `Address.server` where a checkpoint that has timed out may still be waiting."""
    _calls: dict[tuple[Address, bool], RepeatedCall] = field(default_factory=dict)
    """The application's last login, by its address and by whether its driver uses asyncio."""
    _with_factory: dict[tuple[Address, bool], Factory] = field(default_factory=dict)
    """With the same keys: the Django database or SQLAlchemy engine that has made the login. While
    that factory is usable, `note` need not copy the arguments of each new connection."""
    _latest: tuple[Address, int] | None = None
    """The address and `id` of the connection that `note` has seen last."""
    _samples: dict[tuple[str, str], tuple[float, list[str]]] = field(default_factory=dict)
    """By identity and service: when the next sample is due, and the sampled markers."""

    def __post_init__(self) -> None:
        login_factories.configurations.add(self.configured)

    def note(self, link: Link) -> None:
        """Remembers the application's latest login to a server, whose password may be new."""
        with suppress(Exception):  # tidy: allow swallowing: it must not fail the application's call
            key = link.address(), link.is_async
            self._latest = key[0], id(link.connection)
            native = link.of_driver()
            maker = login_factories.made_by.get(native.connection)
            if not ((factory := self._with_factory.get(key)) and factory.is_usable):
                if key not in self._calls and len(self._calls) >= SERVERS_MAX:
                    self._calls, self._with_factory = {}, {}
                call = self._calls[key] = RepeatedCall(link, key[0])
                server_logins.note(native, key[0], call.own_encryption())
            elif maker is None and native.may_be_encrypted():
                server_logins.note(native, key[0], native.encryption())
            if maker is not None:
                self._with_factory[key] = maker

    def note_unless_known(self, link: Link, address: Address) -> None:
        """Calls `note` at a connection's first statement, unless its login has just done so."""
        is_latest = self._latest == (address, id(link.connection))
        if not is_latest or link.connection in login_factories.made_by:
            self.note(link)

    def limit_memory(self) -> None:
        """Forgets the findings of a process that has examined very many servers."""
        until_s = self.independent_until_s, self.uncontested_until_s
        feeds = self.feeds, self.feed_pauses
        for known in (self.chosen, self.proven, self.has_positions, *feeds, *until_s):
            if len(known) >= SERVERS_MAX:
                known.clear()

    def targets(self, own: Address, *, is_mysql: bool) -> Iterator[Target]:
        """Yields the application's MySQL or PostgreSQL servers, for a reader at `own`."""
        for factory in (*self.configured(), *list(self._calls.values())):
            for one in factory.addresses() if factory.is_mysql == is_mysql else ():
                # In MySQL, any connection can select the reader's database. In PostgreSQL, the
                # factory's name for the database stays if it is known, because it can be a pooler's
                # alias. An opaque factory, such as an engine with a `creator`, may lack that name.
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
        """Returns a sample of the markers that this process has committed on a server."""
        return self._samples.get((identity, service), (0.0, []))[1]


@dataclass(slots=True)
class RouteAttempts:
    """What one request knows about one `Route`."""

    backoff: Backoff = field(default_factory=Backoff)
    """Active after the request has run out of time here, even if the server answers others."""
    proof_backoff: Backoff = field(default_factory=Backoff)
    """Active after a proof without a result, so a waiting read does not keep asking the primary."""
    seen_by_server: dict[str, SeenMarkers] = field(default_factory=dict)
    """The markers found there, by the server's identity. They hold for all direct connections, so
    a request checks for them at most once."""


@dataclass(slots=True)
class Route:
    """What a process knows about falling back from one replica to one other server."""

    proof: StandbyProof = field(default_factory=StandbyProof)
    backoff: Backoff = field(default_factory=Backoff)
    """Active after the server has not qualified, or has not answered."""
    factory: Factory | None = None
    """The factory that has opened the last connection."""
    chosen_s: float = -math.inf
    """When a read has last fallen back to the server."""
    cause: str = ""
    """Why the last attempt has failed, for the warning."""
    answered_s: float = -math.inf
    """When the server has last answered a fallback read or accepted a login."""
    rival: tuple[str, float] = ("", -math.inf)
    """Another server that the replica may follow, or "", and until when that answer holds."""
    proven: dict[Hashable, tuple[str, float]] = field(default_factory=dict)
    """By `Replica.identity`: the identity of its proven primary, and until when that holds."""
    by_request: WeakKeyDictionary[Session, RouteAttempts] = field(default_factory=WeakKeyDictionary)

    def attempts_of(self, request: Session) -> RouteAttempts:
        """Returns what a request knows about this route."""
        return self.by_request.get(request) or self.by_request.setdefault(request, RouteAttempts())

    def is_open(self, request: Session) -> bool:
        """Returns whether neither the process nor the request is backing off from the server."""
        return not (self.backoff.is_active or self.attempts_of(request).backoff.is_active)

    def primary_of(self, replica: Hashable) -> str | None:
        """Returns the server that a replica follows by a recent proof."""
        primary, until_s = self.proven.get(replica, (None, 0.0))
        return primary if clock.monotonic() < until_s else None

    def note_proof(self, request: Session, replica: Hashable, primary: str | None) -> None:
        """Notes the identity of a replica's proven primary, or with None that there is no proof."""
        attempts, now_s = self.attempts_of(request), clock.monotonic()
        proven = {key: one for key, one in self.proven.items() if now_s < one[1]}
        if primary is None:
            attempts.proof_backoff.note_failure()
        else:
            attempts.proof_backoff.note_success()
            self.proven = proven | {replica: (primary, now_s + self.proof.shared_s)}
