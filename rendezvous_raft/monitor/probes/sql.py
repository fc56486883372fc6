"""Probes SQL databases for rows in the table `rendezvous_branches`.

A writer inserts the row of its branch in the transaction that writes the data. A replica applies a
transaction as a whole, so a reader that sees the row also sees the data (V9). `postgres.py` and
`mysql.py` have the part that depends on the driver.

Replicas cannot notify a client of new rows. So the change feed of this datastore is a query for the
newest rows, which is repeated on a separate connection. Waking the event loop for each repetition
would cost more than the query, so each driver waits for a change in its own way (`SqlServer.poll`).
"""

from __future__ import annotations

import asyncio
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Callable, Iterable, Sequence
from contextlib import aclosing
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import chain
from typing import Any, ClassVar
from urllib.parse import unquote, urlsplit

from rendezvous_raft.base.settings.urls import split_url
from rendezvous_raft.monitor.ports import (
    Marker,
    PendingBranch,
    ProbeMisconfigured,
    ProbeResult,
)
from rendezvous_raft.monitor.probes.endpoint import Endpoint, ask_all, finish_all
from rendezvous_raft.monitor.probes.intersection import intersect
from rendezvous_raft.protocol import horizon
from rendezvous_raft.protocol.ids import branch_prefix
from rendezvous_raft.protocol.markers import MARKER_TABLE
from rendezvous_raft.types import BranchId, Service

ANSWER_TIMEOUT_S = 2.0
"""Timeout for connecting and for an answer. Shorter than the monitor's own timeout for a probe."""
DELETED_AT_ONCE_MAX = 1_000
"""Rows in one DELETE, so that it holds its locks only briefly and replicas can keep up (B10)."""
PAUSE_BETWEEN_DELETES_S = 0.05
LISTED_AT_ONCE_MAX = 1_000
FEED_OVERLAP = timedelta(milliseconds=200)
"""A transaction may commit this much later than others that have inserted their rows after it. If
it takes longer, a probe finds its branch."""
FEED_PAUSE_MIN_S = 0.005
FEED_PAUSE_MAX_S = 0.100
FEED_PAUSE_SHARE = 0.02
"""Pauses between two queries for new rows, as a share of the time since the last new row. A pause
is also at least as long as the query before it."""
_NOTES = (
    f"SELECT branch_id FROM {MARKER_TABLE}"  # noqa: S608 - constants
    f" WHERE branch_id > '{horizon.NOTE}' AND branch_id < '{horizon.AFTER_NOTES}'"
)


class SqlServer(ABC):
    """One database server. Connects on first use, and again after a failure.

    Args:
        url: URL with a scheme of `schemes`.
        timeout_s: Timeout for connecting, and for each answer.

    Raises:
        ProbeMisconfigured: The URL is malformed.
    """

    schemes: ClassVar[tuple[str, ...]]
    default_port: ClassVar[int]
    schema: ClassVar[tuple[str, ...]]
    """The statements that create the table. Executing them again has no effect."""
    list_unsafe: ClassVar[str]
    """Returns the tables in the schema of the markers that replicas may not have, or may have
    without the rest of their transaction (B7)."""
    make_safe: ClassVar[str]
    """Turns the table of the markers into one that replicas have with the rest."""
    show_identity: ClassVar[str] = "SELECT 1"
    """Returns a row that differs between servers."""
    list_some: str
    """Returns the next `LISTED_AT_ONCE_MAX` branches after a branch id, and their Unix times,
    NULL if unknown."""
    list_newest: str
    """Returns the newest `LISTED_AT_ONCE_MAX` branches after a `written_at`, and theirs, the newest
    first. Leaves out rows from the future, which a wrong clock has written: the feed would miss all
    others until then. Empty if there is no such column."""

    def __init__(self, url: str, *, timeout_s: float = ANSWER_TIMEOUT_S) -> None:
        self.name = _parse(url, self.schemes, self.default_port)
        """`host:port`."""
        self.address = ""
        """The IP address to connect to. Empty: any of the host. TLS always verifies the host."""
        self._timeout_s = timeout_s

    @abstractmethod
    async def run(self, statement: str, *arguments: Any) -> list[tuple[Any, ...]]:
        """Executes a statement, commits it, and returns its rows.

        Raises:
            ProbeMisconfigured: The URL has an option that the driver does not know.
            ProbeError: The server does not answer, or returned an error.
        """

    @abstractmethod
    async def find(self, branch_ids: list[str]) -> frozenset[BranchId]:
        """Returns the branches that have a row, or are `behind_horizon`. Raises as `run` does."""

    @abstractmethod
    async def poll(
        self, after: datetime, known: frozenset[str], pause_s: float
    ) -> list[tuple[Any, ...]]:
        """Pauses, and returns the branches and times of `list_newest`.

        May pause for a fraction of a second longer, while there are only `known` branches. Raises
        the errors of `run` and of `check_copies`.
        """

    @abstractmethod
    async def accepts_writes(self) -> bool:
        """Returns whether the server accepts writes. Raises the errors of `run`."""

    @abstractmethod
    async def delete_some(self, older_than_s: float) -> int:
        """Deletes at most `DELETED_AT_ONCE_MAX` old rows, and returns how many."""

    @abstractmethod
    async def close(self) -> None:
        """Closes the connection. Can be called twice."""

    @abstractmethod
    def is_refusal(self, cause: BaseException | None) -> bool:
        """Returns whether the cause of an error of `run` is a missing privilege or feature."""

    async def behind_horizon(self, missing: Iterable[str]) -> list[BranchId]:
        """Returns those of the branches without a row that the horizon proves."""
        if not (old := horizon.may_be_covered(missing, time.time_ns() // 1_000_000)):
            return []
        notes = [note for (note,) in await self.run(_NOTES)]
        return [BranchId(one) for one in horizon.covered(old, horizon.latest(notes))]

    async def identify(self) -> str:
        """Returns a text that differs between servers. Raises the errors of `run`."""
        return str(await self.run(self.show_identity))

    async def is_primary(self) -> bool:
        """Returns whether markers originate on this server. Raises the errors of `run`."""
        return await self.accepts_writes()

    async def check_copies(self) -> None:
        """Raises `ProbeError` if the markers that were just read may be ahead of their data."""
        return

    async def find_disorder(self) -> str:
        """Returns why the server, as a replica, commits in another order than its primary."""
        return ""

    async def find_risks(self) -> list[str]:
        """Returns warnings about data that may arrive apart from its markers."""
        return []


class SqlProbe:
    """Asks every server of a region for the rows, and combines the answers (V2).

    Args:
        datastore: The kind of datastore, a label of metrics.
        connect: Makes the `SqlServer` of a URL.
        urls: The servers that serve reads in the region.
        batch_max: Largest number of branches in one query.
        primary: Whether the primary is in this region. None: unknown, and `check` returns a warning
            if an endpoint is a primary (B14).
        warnings: What `check` returns in any case.
        check_commit_order: Whether to refuse a replica that reorders commits (B12).
    """

    def __init__(
        self,
        datastore: str,
        connect: Callable[[str], SqlServer],
        urls: Sequence[str],
        *,
        batch_max: int,
        primary: bool | None = None,
        warnings: tuple[str, ...] = (),
        check_commit_order: bool = True,
    ) -> None:
        if not urls:
            raise ProbeMisconfigured("a probe needs at least one endpoint")
        self.replicates_in_order = check_commit_order
        """See `OrderedProbe`. Without the check, a replica may reorder commits."""
        self._datastore = datastore
        self.places = tuple(
            Endpoint(
                connect(url).name,
                _host(url),
                partial(_connect_to, connect, url),
                inspect=self._check_order if check_commit_order else None,
            )
            for url in urls
        )
        """The servers behind each URL."""
        self._batch_max = batch_max
        self._primary = primary
        self._warnings = warnings

    @property
    def datastore(self) -> str:
        """`postgres` or `mysql`."""
        return self._datastore

    @property
    def batch_max(self) -> int:
        """Largest number of branches in one query."""
        return self._batch_max

    @property
    def endpoints(self) -> tuple[str, ...]:
        """`host:port` of each server."""
        return tuple(endpoint.name for endpoint in self.places)

    async def check(self) -> tuple[str, ...]:
        """Checks that the table can be used, and that no server is the primary of another region.

        Raises:
            ProbeMisconfigured: The table is not replicated with the data (B7), or a server is a
                primary and `primary` is False. See also `Endpoint.servers`.
            ProbeError: A server does not answer, or it does not have the table.
        """
        servers = await finish_all(endpoint.servers() for endpoint in self.places)
        warnings = await finish_all(map(self._check_server, chain.from_iterable(servers)))
        return (*dict.fromkeys(chain.from_iterable(warnings)), *self._warnings)

    async def find_many(self, pending: Sequence[PendingBranch]) -> ProbeResult:
        """Sends one query to every server, concurrently."""
        branch_ids = [str(branch.branch_id) for branch in pending]
        return intersect(pending, await ask_all(self.places, branch_ids))

    async def follow(
        self, endpoint: str, service: Service
    ) -> AsyncGenerator[Sequence[BranchId], None]:
        """Queries one server for new rows, again and again. See `FollowingProbe`.

        Reports the branches whose ids the SDK has made, because only their ids name the service.
        """
        place = next(one for one in self.places if one.name == endpoint)
        source = (await place.servers())[0]
        server = place.connect(source.address)
        try:
            async with aclosing(_poll(server, service)) as feed:
                async for reported in feed:
                    yield await place.confirm(source, reported)
        finally:
            await server.close()

    async def list_markers(self) -> AsyncGenerator[Sequence[Marker], None]:
        """Reads the table of the first server. See `ListingProbe`."""
        server, last = (await self.places[0].servers())[0], ""
        while rows := await server.run(server.list_some, last):
            yield [
                Marker(BranchId(branch_id), float(at) if at else None)
                for branch_id, at in rows
                if not branch_id.startswith(horizon.NOTE)
            ]
            last = rows[-1][0]

    async def close(self) -> None:
        """Closes the connections."""
        await finish_all(endpoint.close() for endpoint in self.places)

    async def _check_order(self, server: SqlServer) -> None:
        disorder = await server.find_disorder()
        if disorder and not (self._primary and await server.is_primary()):
            raise ProbeMisconfigured(
                f"{server.name} may commit a marker before the write that it follows: {disorder}."
                " If all markers are within the transactions of their data, set"
                " probe.check_commit_order = false. For a primary, set probe.primary = true"
            )

    async def _check_server(self, server: SqlServer) -> list[str]:
        await _find_unsafe_tables(server)
        await server.find(["-"])
        await server.check_copies()
        risks = await server.find_risks()
        if self._primary or not await server.is_primary():
            return risks
        fault = (
            f"{server.name} is a primary. If it is in another region, readers here would come too"
            " early: use the replicas of this region. If it is in this region, set primary = true"
        )
        if self._primary is False:
            raise ProbeMisconfigured(fault)
        return [*risks, fault]


async def delete_old_markers(server: SqlServer, older_than_s: float) -> int:
    """Deletes markers on the primary, slice by slice, and returns how many there were.

    Replicas receive the deletions. The markers of open branches must stay, so `older_than_s` has to
    be longer than requests last and monitors may be down (V17).

    Raises:
        ProbeError: The server does not answer. Some markers may be deleted.
        ProbeMisconfigured: The server is a replica.
    """
    await _check_is_primary(server)
    total = 0
    while deleted := await server.delete_some(older_than_s):
        total += deleted
        await asyncio.sleep(PAUSE_BETWEEN_DELETES_S)
    return total


async def create_marker_table(server: SqlServer) -> list[str]:
    """Creates the table on the primary if it does not exist. Replicas receive it.

    Returns:
        The tables of the same schema whose writes must not be connected with a branch (B7).

    Raises:
        ProbeError: The server does not answer, or a table of this name has other columns.
        ProbeMisconfigured: The server is a replica, or the table is not replicated with the data.
    """
    await _check_is_primary(server)
    for statement in server.schema:
        await server.run(statement)
    await server.run(f"SELECT branch_id, written_at FROM {MARKER_TABLE} LIMIT 0")  # noqa: S608
    return await _find_unsafe_tables(server)


async def _find_unsafe_tables(server: SqlServer) -> list[str]:
    tables = [str(name) for (name,) in await server.run(server.list_unsafe)]
    if MARKER_TABLE in tables:
        raise ProbeMisconfigured(
            f"{server.name}: the table {MARKER_TABLE} is not replicated together with the data; run"
            f" on the primary: {server.make_safe}"
        )
    return tables


async def _check_is_primary(server: SqlServer) -> None:
    if not await server.accepts_writes():
        raise ProbeMisconfigured(f"{server.name} is a replica; give the address of the primary")


async def _poll(server: SqlServer, service: Service) -> AsyncGenerator[list[BranchId], None]:
    """Yields the new branches of a service after each query for the newest rows."""
    if not server.list_newest:
        return
    now = asyncio.get_running_loop().time
    prefix = branch_prefix(service)
    after = datetime(1980, 1, 1, tzinfo=UTC)
    known = frozenset[str]()
    found_at = now()
    while True:
        pause_s = FEED_PAUSE_SHARE * (now() - found_at)
        pause_s = min(max(pause_s, FEED_PAUSE_MIN_S), FEED_PAUSE_MAX_S)
        rows = await server.poll(after, known, pause_s)
        new = [
            BranchId(branch_id)
            for branch_id, _ in reversed(rows)
            if branch_id not in known and branch_id[: branch_id.rfind("-") + 1] == prefix
        ]
        yield new
        if rows:
            after = rows[0][1] - FEED_OVERLAP
            known = frozenset(branch_id for branch_id, _ in rows)
        if new:
            found_at = now()


def _connect_to(connect: Callable[[str], SqlServer], url: str, address: str) -> SqlServer:
    server = connect(url)
    server.address = address
    return server


def _host(url: str) -> str:
    """Returns the host of a URL. Empty for the directory of a socket."""
    host = unquote(urlsplit(url).hostname or "")
    return "" if host.startswith("/") else host


def _parse(url: str, schemes: tuple[str, ...], default_port: int) -> str:
    """Returns `host:port` of a URL, without the password."""
    try:
        parts = split_url(url)
        if "," in parts.netloc:
            raise ValueError("give each replica its own URL")
        if parts.scheme not in schemes or not parts.hostname:
            raise ValueError(f"it must look like {schemes[0]}://USER:PASSWORD@HOST:PORT/DATABASE")
        return f"{parts.hostname}:{parts.port or default_port}"
    except ValueError as error:
        raise ProbeMisconfigured(f"not the URL of a server: {error}") from error
