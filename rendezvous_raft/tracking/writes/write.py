"""Tracks a write from its first statement to its end, and remembers where it was committed.

The instrumentation of a datastore creates a `Write`, stores its markers with the data, and reports
the outcome. From the first statement on, the markers are in the `Session`, the request's state in
this process, and so in every context that the request sends. With a cluster, each marker is also a
branch. `RequestWrites.defer` postpones its registration until somebody may ask the cluster for it.

| `State` | entered by | the marker | the branch |
|---|---|---|---|
| `RUNNING` | the first statement | is in the context | is open |
| `PENDING` | `stays_open` | the same, but the application carries on | is open |
| `MARKED` | `committed` | replaces those that its server had | monitors close it |
| `UNMARKED` | `marker_failed` | is written in the background | monitors close it |
| `IN_DOUBT` | `in_doubt` | stays in the context | stays open until found or released |
| `ROLLED_BACK` | `rolled_back` | leaves the context | is closed |
| `AWAITED` | `rolled_back` | the same, but a sent context names it | is closed |

The last five states end the write. A reader may wait for the marker of an `AWAITED` write, so the
instrumentation still writes it, without data. `marker_failed` takes that duty over, and the write
is then `ROLLED_BACK`.

A new marker replaces an earlier one in the context only if the server was known to have the earlier
write before the new write began. Replicas apply writes in order, so a replica with the new marker
has both writes. This keeps the context small.

For example, a request commits A and then B on one primary. Its context names only B. If a failover
happens between the two, the new primary may have lost A, so the context names both.

Three names describe where a write went. `server` is an address. The *identity* names the server
behind that address, and changes in a failover. The *origin* names the database, and is the same on
a primary and its replicas.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress as ignore
from enum import Enum, auto
from functools import cache, lru_cache, partial
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import ref

from rendezvous_raft.base.system import EventCounts, clock, once, tracing
from rendezvous_raft.context import Session
from rendezvous_raft.protocol.call_limits import LOCATOR_BYTES_MAX
from rendezvous_raft.protocol.ids import IdFactory, branch_prefix
from rendezvous_raft.protocol.markers import BESIDE
from rendezvous_raft.tracking.blocks import is_confirming, suppress
from rendezvous_raft.tracking.gaps import EvidenceGap
from rendezvous_raft.tracking.read_source import (
    MARKERS_PER_CHECK_MAX,
    FindMarkers,
    MissingTable,
    RuleSettings,
    SeenMarkers,
)
from rendezvous_raft.tracking.sync_async import resolved
from rendezvous_raft.tracking.writes.marker_retries import retries

if TYPE_CHECKING:
    from rendezvous_raft.client import AsyncClient, Client
    from rendezvous_raft.tracking.writes.registrar import Registration

ENDED_MAX = 25_000
"""A process remembers between this many and twice as many ended writes, which bounds its memory.

A read needs a marker check for an older write, even on the server that has committed it.
"""
UNREPLACED_MAX = 3
"""The number of unverified markers at which `find_earlier_markers` checks for them.

A write can replace only markers that its server is known to have. Verifying them costs a query, so
a few may accumulate first.
"""

_ids = IdFactory(now_ms=clock.time_ms)
_failures = EventCounts(
    "rendezvous_failed_markers", "Markers that could not be written with their call.", "service"
)


def failed_markers() -> dict[str, int]:
    """Returns for each service how many markers this process could not write at the first try."""
    return dict(_failures.counts)


class UnwrittenMarkers(NamedTuple):
    """What a retry keeps of a `Write`. The write itself would keep its request alive."""

    markers: list[tuple[Any, str]]
    caller: str


class State(Enum):
    """Where a `Write` stands. The module's table describes each state."""

    RUNNING = auto()
    PENDING = auto()
    MARKED = auto()
    UNMARKED = auto()
    IN_DOUBT = auto()
    ROLLED_BACK = auto()
    AWAITED = auto()


_OPEN = State.RUNNING, State.PENDING


class Write:
    """A call or a transaction that changes data.

    Any thread may report the outcome, also after the request has ended. Only the first outcome
    counts. Only `confirm_async` waits or raises.

    Args:
        client: Registers the write's branches. None: standalone.
        session: The request.
        server: `host:port/database`.
        origin: The id of the database, which a primary shares with its replicas.
        seen_markers: Those of the write's connection, with the identity of its server. None:
            all connections to `server` reach the same server.
        ulid: Returns what a new branch id ends with.
        locator: Tells monitors where the marker is. Empty: beside the data, in the database that
            `origin` names.
        is_async: Whether the driver is one for asyncio.
    """

    def __init__(
        self,
        client: Client | AsyncClient | None,
        session: Session,
        server: str,
        origin: str,
        *,
        seen_markers: SeenMarkers | None = None,
        ulid: Callable[[], str] = _ids.request_id,
        locator: bytes = b"",
        is_async: bool = False,
    ) -> None:
        self.is_async = is_async
        self.session = session
        self.server = server
        self.seen_markers = seen_markers
        self.thread = threading.get_ident()
        self.markers: list[tuple[Any, str]] = []
        """Each rule that covers the write, with the branch id to store as its marker."""
        self.state = State.RUNNING
        self.is_missed_on: dict[str, bool] = {}
        """Whether reads miss this uncommitted write, for each replica that the request has read.
        The value is False for a replica of another database. `marker_checks.py` fills this
        cache."""
        self._client, self._origin, self._ulid = client, origin, ulid
        self._locator = (locator or BESIDE + origin.encode())[:LOCATOR_BYTES_MAX]
        self._branches: list[Registration] = []
        self._replaces: list[tuple[Session, str, RuleSettings]] = []
        self._exports = session.writes.exports
        """How many contexts the request had handed out when the write began."""
        self._must_confirm = False
        """Whether `confirm_async` must wait for the registrations, as within `confirm_writes`."""

    def add(self, rules: Iterable[RuleSettings]) -> None:
        """Adds a marker, and with a cluster a branch, for each rule that has none yet."""
        for rule in rules:
            if self.markers and any(rule is known for known, _ in self.markers):
                continue
            for session, branch_id, origin in _earlier_markers(self.session, rule):
                if self._is_here(branch_id, origin):
                    self._replaces.append((session, branch_id, rule))
            branch_id = branch_prefix(rule.service) + self._ulid()
            self.markers.append((rule, branch_id))
            recent_writes.begin(self, branch_id)
            # From now on, the request's contexts list the marker.
            self.session.writes.name_marker(
                branch_id, self._origin, is_registered=bool(self._client), is_open=True
            )
            if self._client is None:
                continue
            register = partial(self._register, rule, branch_id)
            # Register at once if somebody needs the branch in any case. A rule's `tag` exists for
            # `wait_request` to select, and readers without `trust_connection` rely on the monitors.
            is_asked_for = is_confirming() or rule.tag or not rule.trust_connection
            if is_asked_for or not self.session.writes.defer(branch_id, register):
                register(is_urgent=is_confirming())

    @property
    def replaces(self) -> list[tuple[Any, str]]:
        """The earlier markers that this one covers, each with its rule."""
        return [(rule, branch_id) for _, branch_id, rule in self._replaces]

    def move_to(self, server: str, seen_markers: SeenMarkers) -> None:
        """Notes the server on which the driver retries the write.

        A new primary may lack earlier writes, so the write then replaces no markers.
        """
        if seen_markers.identity != self._identity:
            self.server, self.seen_markers, self._replaces = server, seen_markers, []

    def stays_open(self) -> None:
        """Notes that the application carries on before the commit. No replica has the write."""
        if self.state is State.RUNNING:
            self.state = State.PENDING
            self.session.writes.note_change()

    def committed(self) -> None:
        """Notes that the server has the data and the markers."""
        self._end(State.MARKED, self._identity)

    def marker_is_due(self, *, is_committed: bool) -> None:
        """Makes the request's reads wait for this write, whose marker will be written later.

        Args:
            is_committed: Whether reads on the write's server can go ahead without the marker,
                because that server shows whatever the write has committed.
        """
        for _, branch_id in self.markers if self.state in _OPEN else ():
            recent_writes.end(
                branch_id, self._identity if is_committed else _NOWHERE, is_marked=False
            )
            self.session.writes.note_end_of_write(branch_id, is_sure=False)
        self.session.writes.note_change()

    def rolled_back(self) -> None:
        """Notes that nothing was written."""
        self._replaces = []
        if self._end(State.ROLLED_BACK, _EVERYWHERE):
            self.session.writes.drop_markers(branch_id for _, branch_id in self.markers)
            # If `exports` has grown, a context that names the markers may have left.
            if self.markers and self.session.writes.exports != self._exports:
                self.state = State.AWAITED
            self._withdraw()

    def in_doubt(self) -> None:
        """Notes that the outcome is unknown, as after a connection was lost during the commit."""
        self._replaces = []
        self._end(State.IN_DOUBT, _NOWHERE)

    @property
    def caller(self) -> str:
        """The key of the API client for which the write leaves a record, or ""."""
        return self.session.handling.caller

    def marker_failed(
        self,
        error: BaseException | None,
        retry: Callable[[], object],
        *,
        checks_server: bool = False,
    ) -> None:
        """Queues the markers for a retry, because the server lacks them.

        Call it if the server has the data, or if the write is `AWAITED`.

        Args:
            error: Why the markers are missing. None: the write's connection has ended.
            retry: Writes the markers on another connection, or raises. For asyncio, it is a
                coroutine function, which runs in the current event loop. It must not keep a
                session, an error or a connection alive.
            checks_server: Whether `retry` refuses another server. Only then does the marker replace
                earlier ones, which a failover may lose.
        """
        if not checks_server:
            self._replaces = []
        if self.state is State.AWAITED:
            self.state = State.ROLLED_BACK
        elif not (self._end(State.UNMARKED, self._identity) and self.markers):
            return
        for rule, _ in self.markers if error else ():
            _failures.add(rule.service)
        loop = None
        with ignore(RuntimeError):  # Without a loop, the attempts fail, and are logged.
            loop = asyncio.get_running_loop() if self.is_async else None
        # `retries` logs the missing table. Mark it as reported, so that reads do not log it again.
        if isinstance(error, MissingTable):
            once.is_first(EvidenceGap.NO_TABLE, self.markers[0][0].service, hourly=True)
        retries().add((self.server, loop), self.markers[0][1], error, retry)

    async def confirm_async(self) -> None:
        """Within `confirm_writes`, waits until the branches are registered, or raises.

        For a synchronous driver, it blocks and never suspends.
        """
        for one in self._branches if self._must_confirm else ():
            confirm = _registrar().confirm_async if self.is_async else _registrar().confirm
            await resolved(confirm(one))

    @property
    def _identity(self) -> str:
        return self.server if self.seen_markers is None else self.seen_markers.identity

    def _register(self, rule: RuleSettings, branch_id: str, *, is_urgent: bool = False) -> None:
        spec = _registrar().BranchSpec(
            rule.service, rule.regions, branch_id, rule.tag, locator=self._locator
        )
        self._must_confirm |= is_urgent
        branch = _registrar().Registration(self._client, self.session, spec, is_urgent=is_urgent)
        self._branches.append(branch)
        # Another thread may have rolled back during this deferred registration.
        if self.state in {State.ROLLED_BACK, State.AWAITED}:
            self._withdraw()

    def _withdraw(self) -> None:
        """Closes the branches of a rolled-back write, and tells readers not to wait for them."""
        with ignore(IndexError):  # `pop` is atomic, so no two threads withdraw the same branch.
            while True:
                self._branches.pop(0).withdraw(with_notice=True)

    def _is_here(self, branch_id: str, origin: str) -> bool:
        """Returns whether this write's server is known to have an earlier write."""
        # An address is no evidence: after a failover, its server may have lost the write.
        is_own = recent_writes.is_committed(branch_id, self._identity)
        if is_own or (seen := self.seen_markers) is None:
            return is_own
        seen.serve(self.session)  # Forgets what was valid only for the previous request.
        # The origin must match: a horizon also makes other shards' old markers count as found.
        return branch_id in seen.found and origin == self._origin

    def _end(self, state: State, identity: str) -> bool:
        """Records the outcome, and drops the replaced markers. Returns False if called again."""
        if self.state not in _OPEN:
            return False
        self.state, is_marked = state, state is State.MARKED
        for rule, branch_id in self.markers:
            recent_writes.end(branch_id, identity, is_marked=is_marked)
            if is_marked:
                tracing.count_primary_call(rule.service, "marker")
            self.session.writes.note_end_of_write(branch_id, is_sure=state is not State.IN_DOUBT)
        for session, branch_id, rule in self._replaces:
            # If other services may know the old marker, the context tells them to drop it too.
            if not session.writes.is_unsent(branch_id):
                self.session.writes.note_replaced([branch_id])
            # An explicit wait for the rule's tag still needs the old marker's branch.
            session.writes.drop_markers([branch_id], keeps_branches=bool(rule.tag and self._client))
        self._replaces = []
        return True


async def find_earlier_markers(
    session: Session,
    rule: RuleSettings,
    origin: str,
    seen: SeenMarkers,
    find_markers: FindMarkers,
    *,
    at_least: int = UNREPLACED_MAX,
) -> None:
    """Checks for other processes' markers before a write, so that the write can replace them.

    Otherwise a context would grow with each service that writes. The markers that the server has
    are added to `seen`. With fewer than `at_least` candidates, no query is sent. Never raises.
    """
    if has_few_markers(session, at_least):
        return
    seen.serve(session)
    unknown = [
        branch_id
        for owner, branch_id, written_to in _earlier_markers(session, rule)
        if written_to == origin and branch_id not in seen.found
        if recent_writes.is_needed(branch_id, owner)
        and not recent_writes.is_committed(branch_id, seen.identity)
    ]
    if len(unknown) >= at_least:
        # `suppress` keeps the instrumentation from treating the query as an application's read.
        with ignore(Exception), suppress():  # tidy: allow swallowing: they stay in the context
            seen.found.update(await resolved(find_markers(rule, unknown[:MARKERS_PER_CHECK_MAX])))


def has_few_markers(session: Session, at_least: int = UNREPLACED_MAX) -> bool:
    """Returns whether `find_earlier_markers` is sure to send no query."""
    return session.needs.earlier is None and len(session.writes.markers) < at_least


def _earlier_markers(session: Session, rule: RuleSettings) -> list[tuple[Session, str, str]]:
    """Returns the session, id and origin of a service's markers in a request and its cookie."""
    earlier, prefix = session.needs.earlier, branch_prefix(rule.service)
    # `earlier` holds other requests whose writes this request needs. Those from a cookie have their
    # own time limit, `patience_s`.
    cookie = earlier.sessions if earlier and earlier.patience_s is not None else ()
    return [
        (owner, branch_id, origin)
        for owner in (session, *cookie)
        for branch_id, origin in owner.writes.markers.items()
        if branch_id[: branch_id.rfind("-") + 1] == prefix
    ]


@cache
def _registrar() -> Any:
    from rendezvous_raft.tracking.writes import registrar  # noqa: PLC0415 - it loads gRPC

    return registrar


_EVERYWHERE = "*"
"""In place of a server's identity: the write was rolled back, so no server lacks anything."""
_NOWHERE = ""
"""In place of a server's identity: no server is known to have the write."""


@lru_cache(maxsize=256)
def _shared(outcome: tuple[str, bool]) -> tuple[str, bool]:
    """Returns one tuple for equal outcomes, which saves a third of `RecentWrites`' memory."""
    return outcome


class RecentWrites:
    """Remembers which writes of this process are open, and which server has each ended one.

    A read uses this to skip the marker check on the server that has committed a write, and to avoid
    waiting for its own open transaction. Threads share it without a lock, because each step is a
    single operation on a dictionary.
    """

    def __init__(self) -> None:
        self._open: dict[str, ref[Write]] = {}
        """A write that was abandoned removes itself. `WeakValueDictionary` would be slower."""
        self._ended: dict[str, tuple[str, bool]] = {}
        """For each write, the identity of the server that has it, and whether its marker exists."""
        self._older = self._ended
        """The previous `_ended`. Two plain dictionaries take the place of an `OrderedDict`, whose
        entries the garbage collector would visit."""

    def begin(self, write: Write, branch_id: str) -> None:
        """Adds a branch of an open write."""
        self._open[branch_id] = ref(write, partial(self._open.pop, branch_id))

    def end(self, branch_id: str, identity: str, *, is_marked: bool) -> None:
        """Notes which server has the write of a branch."""
        self._ended[branch_id] = _shared((identity, is_marked))
        self._open.pop(branch_id, None)
        if len(ended := self._ended) >= ENDED_MAX:
            self._older, self._ended = ended, {}

    def is_needed(self, branch_id: str, session: Session) -> bool:
        """Returns False for a write that was rolled back, or that the request itself has open."""
        if (ended := self._outcome(branch_id)) is not None:
            return ended[0] != _EVERYWHERE
        return not self.is_open(branch_id, session)

    def is_open(self, branch_id: str, session: Session) -> bool:
        """Returns whether a request has begun a write in this process, and not ended it."""
        write = self._open_write(branch_id)
        return write is not None and write.session.handling is session.handling

    def pending(self, session: Session, service: str) -> list[tuple[str, Write]]:
        """Returns the markers of the caller's open transactions, each with its write."""
        if not self._open:
            return []
        return [
            (branch_id, write)
            for branch_id in session.writes.markers
            if (write := self._open_write(branch_id)) and write.state is State.PENDING
            if write.session.handling is session.handling
            # Outside of requests (`is_lasting`), threads share a session but no transactions.
            and (not session.is_lasting or write.thread == threading.get_ident())
            and branch_id[: branch_id.rfind("-") + 1] == branch_prefix(service)
        ]

    def is_left_open(self, branch_id: str, *, is_async: bool) -> bool:
        """Returns whether an earlier request has left its transaction open, as within a test.

        Either that request has ended, or a read would block the only thread that it runs in.
        """
        if (write := self._open_write(branch_id)) is None:
            return False
        is_blocked = write.thread == threading.get_ident() == threading.main_thread().ident
        return write.session.handling.has_ended or (is_blocked and not is_async)

    def server_of(self, branch_id: str) -> str:
        """Returns the identity of the server that has a write, also an open one. Empty: unknown."""
        if write := self._open_write(branch_id):
            return write._identity  # noqa: SLF001
        return ended[0] if (ended := self._outcome(branch_id)) else _NOWHERE

    def is_committed(self, branch_id: str, identity: str | None) -> bool:
        """Returns whether a server has committed a write for this process."""
        ended = self._outcome(branch_id) if identity else None
        return ended is not None and ended[0] == identity

    def lacks_marker(self, branch_id: str, identity: str | None) -> bool:
        """Returns whether a server has committed a write, but not yet its marker."""
        return bool(identity) and self._outcome(branch_id) == (identity, False)

    def _open_write(self, branch_id: str) -> Write | None:
        return found() if (found := self._open.get(branch_id)) else None

    def _outcome(self, branch_id: str) -> tuple[str, bool] | None:
        return self._ended.get(branch_id) or self._older.get(branch_id)


recent_writes = RecentWrites()
