"""Lets the query of any driver fall back to the primary, whichever library has sent it.

Each driver's hook calls `may_fall_back` and `run` before its `Call`. The adapter only says how to
repeat the driver's call on a primary connection, and hands the result to the application's cursor.
So an ORM such as Peewee needs no adapter.

Django and SQLAlchemy try to fall back before they call the driver, because they also cover
server-side cursors and `[[sqlalchemy]]` rules. `already_tried` prevents a second attempt.
"""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar

from rendezvous_raft.instrument.sql.connection.driver_interface import Link, Status
from rendezvous_raft.instrument.sql.connection.tracked_connection import OwningInstrumentor
from rendezvous_raft.instrument.sql.fallback import read
from rendezvous_raft.instrument.sql.fallback.cursor import QueryResult, is_about_parameters
from rendezvous_raft.instrument.sql.fallback.transaction import TransactionRead
from rendezvous_raft.instrument.sql.language import statements
from rendezvous_raft.instrument.sql.language.statements import Kind
from rendezvous_raft.tracking.sync_async import resolved

has_tried: ContextVar[bool] = ContextVar("rendezvous_fallback", default=False)
"""Whether the caller is within `already_tried`."""


def may_fall_back(owner: OwningInstrumentor, connection: object, text: object) -> bool:
    """Returns False for most calls, which need no `run`."""
    if (tracked := owner.known(connection)) is not None:
        if tracked.is_in_call or tracked.writes or tracked.due:
            return False
        if tracked.state.fallback is not None:
            return True
    return read.may_fall_back(owner, connection, text) and any(
        rule.when_late == "primary" for rule in owner.rules
    )


async def is_due(owner: OwningInstrumentor, link: Link, text: str) -> bool:
    """Does what `FallbackRead.is_due` does, for a query that the application only prepares."""
    return not has_tried.get() and await read.FallbackRead(owner, link, text).is_due()


async def run(
    owner: OwningInstrumentor, link: Link, text: str, send: read.Send
) -> QueryResult | None:
    """Does what `FallbackRead.run` does. After None, the hook sends the statement as usual."""

    async def send_checked(primary: Link) -> QueryResult:
        try:
            return await resolved(send(primary))
        except Exception as error:
            if is_about_parameters(error):
                return QueryResult(error=error)
            raise

    is_mysql = link.dialect.is_mysql
    is_query = statements.skim(text, is_mysql=is_mysql).only_kind is Kind.QUERY
    if not is_query or link.status() is Status.LOST:
        return None
    may_have_snapshot = is_mysql and (
        owner.tracked(link).state.is_open or not link.has_autocommit()
    )
    if may_have_snapshot and await (of_transaction := TransactionRead(owner, link, text)).applies():
        return await of_transaction.run(send_checked)
    if has_tried.get():
        return None
    result = await read.FallbackRead(owner, link, text).run(send_checked)
    if result is not None and link.status() is Status.IDLE and not link.has_autocommit():
        await link.begin()  # The driver would have begun a transaction, and behaves accordingly.
    return result


@contextmanager
def already_tried() -> Generator[None]:
    """Keeps the queries of the block on their replica, unless they belong to a snapshot."""
    token = has_tried.set(True)
    try:
        yield
    finally:
        has_tried.reset(token)
