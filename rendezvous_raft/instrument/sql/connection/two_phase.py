"""Tracks a prepared transaction until the second phase of its commit.

`call.py` creates a `PreparedTransaction` after the first phase. The markers are normally inside the
transaction. Any connection of any process may commit it or roll it back, so only the server knows
the outcome. `PreparedTransaction` asks the server on a new connection: in the background, and
before each read of the request that has written.

| the server says | the request that has written | other readers |
|---|---|---|
| it is still prepared | does not wait, as for its open transactions | wait |
| it is committed | waits for the marker | wait for the marker |
| it is rolled back | does not wait | get a marker without data |
| nothing | waits | wait |

For example, a service prepares an order and sends a message. A coordinator then rolls the order
back, and the marker with it. The service notices that and commits the marker alone, so that the
receiver of the message stops waiting.

A `Session` is the state of one request in this process, and a `Write` holds the request's branches
in one transaction. A marker is *due* if the request must wait for it, although it may not have been
inserted yet. `marker_is_due(is_committed=False)` does not mean a rollback. It means that reads must
not assume that the writer's server has the data.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Sequence
from contextlib import suppress as ignore
from contextvars import Context
from functools import partial
from weakref import ref

from rendezvous_raft.base.proofs.sql_text import is_plain, literals
from rendezvous_raft.base.system import process
from rendezvous_raft.context import Session
from rendezvous_raft.instrument.sql.connection.driver_interface import Link
from rendezvous_raft.instrument.sql.connection.internal_statements import InternalStatements
from rendezvous_raft.instrument.sql.connection.login_factories import reopener
from rendezvous_raft.instrument.sql.connection.transaction_state import WriteOutcome
from rendezvous_raft.tracking.blocks import suppress
from rendezvous_raft.tracking.writes.marker_retries import retries
from rendezvous_raft.tracking.writes.write import State, Write

WATCH_AFTER_S = 0.2
"""With asyncio, a second phase within this time needs no background task. A program that ends right
after its commit could cancel that task, and report a lost marker although none is lost."""

_OWN_ID = "SELECT txid_current()::text"
"""Returns the id of the open transaction."""
# `pg_prepared_xacts` has only the lower 32 bits of an id. The query chooses the upper bits that put
# the id nearest to the server's latest one.
_ID_BY_NAME = """
SELECT (latest + (transaction::text::bigint - latest % 4294967296 + 6442450944) % 4294967296
  - 2147483648)::text
FROM pg_catalog.pg_prepared_xacts, txid_snapshot_xmax(txid_current_snapshot()) latest
WHERE gid = {}"""
"""Returns the 64-bit id of the prepared transaction with a given name."""
_OUTCOMES = {
    "in progress": WriteOutcome.PENDING,
    "committed": WriteOutcome.COMMITTED,
    "aborted": WriteOutcome.ROLLED_BACK,
}

pending: dict[str, ref[PreparedTransaction]] = {}
"""The prepared transactions of this process, by the ids of their markers. An abandoned one removes
itself. Each read asks whether there are any, which a `WeakValueDictionary` answers slowly."""


async def transaction_id(internal: InternalStatements, name: str | None = None) -> str:
    """Returns PostgreSQL's id of the open transaction, or of the prepared transaction `name`.

    The result is empty for MySQL, and if the id is unknown.
    """
    if internal.dialect.is_mysql or not is_plain(name or ""):
        return ""
    rows = await internal.ask(_OWN_ID if name is None else _ID_BY_NAME.format(literals([name])))
    return rows[0][0] if rows else ""


async def catch_up(session: Session | None, *, is_async: bool) -> None:
    """Updates the prepared transactions of a request, or of all requests if `session` is None."""
    for prepared in {reference() for reference in pending.copy().values()}:
        if prepared is not None and (session is None or prepared.belongs_to(session)):
            await prepared.catch_up(is_async=is_async)


class PreparedTransaction:
    """A transaction after PREPARE TRANSACTION or XA END, whose writes have not ended yet.

    MySQL accepts no write after XA END, so the tracking starts there and not at XA PREPARE.

    Args:
        link: Its connection.
        writes: Its writes.
        identity: The `DatabaseFacts.identity` of its server.
        name: What the application calls it. Empty: not known.
        number: Its transaction id in PostgreSQL. Empty: not known.
        is_marked: Whether it contains its markers. Otherwise, they follow its end.
        is_partial: Whether an earlier part of the writes may be committed already.
    """

    def __init__(
        self,
        link: Link,
        writes: Sequence[Write],
        *,
        identity: str,
        name: str,
        number: str,
        is_marked: bool,
        is_partial: bool,
    ) -> None:
        self.name, self.writes, self._is_marked = name, writes, is_marked
        self._needs_marker = is_partial or not is_marked
        """Whether markers must be inserted after the second phase, even after a rollback."""
        for write in writes if is_partial else ():
            write.marker_is_due(is_committed=False)
        self._identity, self._number = identity, number
        self._reopen, self._is_async = reopener(link), link.is_async
        self._ids = [branch_id for write in writes for _, branch_id in write.markers]
        self._is_over, self._lock = False, process.per_process(threading.Lock)
        pending.update({one: ref(self, partial(pending.pop, one)) for one in self._ids})
        if link.is_async:
            loop = asyncio.get_running_loop()
            loop.call_later(WATCH_AFTER_S, self._watch, loop, context=Context())
        else:
            self._watch(None)

    def belongs_to(self, session: Session) -> bool:
        """Returns whether a request has written in the transaction."""
        return any(write.session.handling is session.handling for write in self.writes)

    def end(self, *, is_committed: bool) -> list[Write]:
        """Records the second phase, and returns the writes whose markers the caller must insert.

        They include a rolled-back write for which a reader may be waiting (`AWAITED`). Later
        calls return an empty list.
        """
        with self._lock():
            if self._is_over:
                return []
            for write in self.writes:
                if self._needs_marker:
                    write.marker_is_due(is_committed=False)
                elif is_committed:
                    write.committed()
                else:
                    write.rolled_back()
            self._is_over = True
            # This comes last. Otherwise a read could find no entry here, and treat the writes as
            # still uncommitted.
            for branch_id in self._ids:
                pending.pop(branch_id, None)
        return [one for one in self.writes if self._needs_marker or one.state is State.AWAITED]

    async def catch_up(self, *, is_async: bool) -> None:
        """Asks the server, and ends the writes if the transaction has ended.

        Without an answer, the markers become due. A synchronous caller gets no answer from an async
        driver. `suppress` turns the instrumentation off for the query.
        """
        if is_async or not self._is_async:
            with ignore(Exception), suppress():  # tidy: allow swallowing: the request waits
                await self._ask()
                return
        for write in self.writes:
            write.marker_is_due(is_committed=False)

    def _watch(self, loop: asyncio.AbstractEventLoop | None) -> None:
        """Starts to poll the server in the background, through the retries for failed markers."""
        if not self._is_over:  # A separate queue keeps the polling from delaying those markers.
            place = f"{self.writes[0].server} (prepared)", loop
            retries().add(place, self._ids[0], None, self._require_end)

    async def _require_end(self) -> None:
        """Raises while the transaction is prepared, so that the retry queue calls again."""
        if not self._is_over:
            await self._ask()
        if not self._is_over:
            raise RuntimeError("its transaction is still prepared")

    async def _ask(self) -> None:
        """Asks on a new connection. If the transaction has ended, inserts the missing markers."""
        async with self._reopen() as link:
            internal = InternalStatements.apart(link)
            if not self._identity or (await internal.facts()).identity != self._identity:
                raise RuntimeError("the server has restarted, or another one has its address")
            outcome = await self._outcome(link, internal)
            if outcome is not WriteOutcome.PENDING:
                for write in self.end(is_committed=outcome is WriteOutcome.COMMITTED):
                    await internal.insert_now(write)

    async def _outcome(self, link: Link, internal: InternalStatements) -> WriteOutcome:
        """Returns what has become of the transaction. Raises if the server cannot say."""
        if self._number:
            rows = await internal.query(f"SELECT coalesce(txid_status({int(self._number)}), '')")
            return _OUTCOMES[rows[0][0]]
        if not (self._is_marked and link.dialect.is_mysql):
            raise RuntimeError("the server cannot say whether its transaction has ended")
        # XA RECOVER needs a privilege, so this checks for the marker instead. If only a dirty read
        # sees the marker, the transaction is still prepared.
        rule, branch_id = self.writes[0].markers[0]
        schema = (await internal.facts()).schema(rule)
        query = link.dialect.marker_query(schema, [branch_id], is_ordered=True)
        if await internal.query(query):
            return WriteOutcome.COMMITTED
        await link.run("SET TRANSACTION ISOLATION LEVEL READ UNCOMMITTED")
        return WriteOutcome.PENDING if await internal.query(query) else WriteOutcome.ROLLED_BACK
