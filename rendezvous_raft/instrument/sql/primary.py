"""Chooses the primary for a read whose replica is late, among the application's own connections.

The rules do not say which connection that is. A connection qualifies by evidence: its server takes
writes, shows a marker that the replica lacks, and has the same settings, so that the same text
means the same data. `adapters/django.py` and `adapters/sqlalchemy.py` offer the connections.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Hashable, Iterable, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from rendezvous_raft.context import current_session
from rendezvous_raft.instrument.rule import Rule
from rendezvous_raft.instrument.sql import statements
from rendezvous_raft.instrument.sql.aside import Aside
from rendezvous_raft.instrument.sql.link import Link, Status
from rendezvous_raft.instrument.sql.lookout import Lookout
from rendezvous_raft.instrument.sql.statements import Step
from rendezvous_raft.tracking.blocks import is_suppressed, suppress

if TYPE_CHECKING:
    from rendezvous_raft.instrument.sql.instrumentors import SqlInstrumentor

UNFIT_S = 5.0
"""How long a process does not try a database again that is a replica, or cannot be reached."""
_OF_THE_SESSION = frozenset({"into", "sql_calc_found_rows", "get_lock", "set_config", "for"})
"""Words with which a query leaves something in its connection, such as a lock or a variable."""


@dataclass(frozen=True, slots=True)
class Candidate:
    """A database of the application."""

    key: Hashable
    open: Callable[[], AbstractAsyncContextManager[tuple[Link, Any]]]
    """Yields a connection, and what the adapter needs to send the read there."""


def may_move(owner: SqlInstrumentor, connection: object = None) -> bool:
    """Returns whether a read on a connection may have to wait. It is quicker than `choose`."""
    session = current_session()
    if session is None or owner.reader.is_idle(session) or is_suppressed():
        return False
    return (tracked := owner.known(connection)) is None or not tracked.is_settled(owner)


async def choose(
    owner: SqlInstrumentor,
    link: Link,
    text: str,
    candidates: Callable[[], Iterable[Candidate]],
    stack: AsyncExitStack,
) -> Any:
    """Waits for a read as its rules say, and returns where to send it. None: to its own server.

    Args:
        owner: The instrumentor.
        link: The connection that the application has chosen.
        text: The statement.
        candidates: Returns the other databases, the most likely one first.
        stack: Gets the connection that is chosen, to keep it open for the read.
    """
    statement = statements.describe(text, is_mysql=link.dialect.is_mysql)
    if statement.only_step is not Step.QUERY or not statement.reads or _is_bound(link, text):
        return None
    lookout, tracked = Lookout.on(owner, link), owner.tracked(link)
    aside = Aside(link, tracked.state, owner.catalog(link.dialect, tracked.address))
    rules = owner.select(tracked.address.server)
    is_within = tracked.state.is_open or not link.has_autocommit()
    if not rules or tracked.writes or not aside.is_free() or (is_within and await aside.is_fixed()):
        return None
    reach = await aside.catalog.reach(statement, rules, aside.ask)
    chosen = []

    async def move(rule: Rule, late: Mapping[str, str], _left_s: float) -> bool:
        if reach.written or (settings := await lookout.settings()) is None:
            return False
        for candidate in candidates():
            if time.monotonic() >= owner.unfit_until_s.get(candidate.key, 0.0):
                async with AsyncExitStack() as trial:
                    target = await _try(owner, candidate, trial, settings, (rule, late))
                    if target is not None:
                        chosen.append(target)
                        stack.push_async_exit(trial.pop_all())
                        return True
        return False

    source = lookout.source(None, move=move)
    await owner.reader.wait(reach.read, source, is_async=link.is_async, decides=False)
    return chosen[0] if chosen else None


def _is_bound(link: Link, text: str) -> bool:
    """Returns whether a query reads or changes the state of its connection."""
    is_mysql = link.dialect.is_mysql
    statement = statements.describe(text, is_mysql=is_mysql)
    return (
        not _OF_THE_SESSION.isdisjoint(statement.words - {"for"})
        or ("for" in statement.words and not statement.words.isdisjoint({"update", "share"}))
        or any("advisory" in name for name in statement.calls)
        or (is_mysql and "@" in text)
    )


async def _try(
    owner: SqlInstrumentor,
    candidate: Candidate,
    stack: AsyncExitStack,
    settings: object,
    markers: tuple[Rule, Mapping[str, str]],
) -> Any:
    """Returns the target of a candidate if the read can go there."""
    try:
        with suppress():  # the statements that set a connection up do not wait
            link, target = await stack.enter_async_context(candidate.open())
    except LookupError:  # it is busy
        return None
    except Exception:  # noqa: BLE001 - any driver; the read then waits for its replica
        owner.unfit_until_s[candidate.key] = time.monotonic() + UNFIT_S
        return None
    if link.status() in {Status.FAILED, Status.LOST, Status.BUSY}:
        return None
    lookout, tracked = Lookout.on(owner, link), owner.tracked(link)
    aside = Aside(link, tracked.state, owner.catalog(link.dialect, tracked.address))
    rule, late = markers
    if not (rule.serves(tracked.address.server) and (await lookout.identify()).identity):
        owner.unfit_until_s[candidate.key] = time.monotonic() + UNFIT_S
        return None
    if tracked.state.is_open and await aside.is_fixed():
        return None
    source = lookout.source(None)
    is_same = await lookout.settings() == settings
    return target if is_same and await owner.reader.has_markers(rule, source, late) else None
