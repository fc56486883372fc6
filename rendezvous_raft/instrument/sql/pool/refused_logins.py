"""Makes Rendezvous's connections give way to the logins of the application.

Rendezvous keeps connections to primaries in `shared_pool`, and they count against the server's
connection limit. So each driver's adapter runs the application's `connect` through `log_in`.

If a full server refuses a login, the process closes Rendezvous's connections there, and may repeat
the login (rule 4 of `policy.py`). The refusal precedes every statement, so a retry is safe.

A server that still refuses the last attempt is full for other reasons. For as long as its refusals
continue, later logins do not wait for other processes to close Rendezvous's connections. A login
that succeeds in between changes nothing, because an overloaded server accepts some logins too.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress as ignore
from fnmatch import fnmatchcase
from functools import lru_cache
from typing import Any

from rendezvous_raft.base.system import Logger, clock, process
from rendezvous_raft.instrument.rule import Rule
from rendezvous_raft.instrument.sql.connection.driver_interface import Address
from rendezvous_raft.instrument.sql.connection.login_factories import addresses_in
from rendezvous_raft.instrument.sql.connection.replication_proof import is_named_as_replica
from rendezvous_raft.instrument.sql.connection.tracked_connection import OwningInstrumentor
from rendezvous_raft.instrument.sql.pool.connection_budget import is_full
from rendezvous_raft.instrument.sql.pool.policy import retry_pause_s
from rendezvous_raft.instrument.sql.pool.primary_connection import is_in_login
from rendezvous_raft.instrument.sql.pool.primary_pool import BUDGETS_MAX, shared_pool
from rendezvous_raft.tracking.backoff import Backoff
from rendezvous_raft.tracking.sync_async import resolved

Servers = Callable[[], Iterable[Address]]
"""Returns the addresses of a login. It is a function, because most logins never need them."""

_SERVER_FULL = (
    "%s has no connection left for the application. Rendezvous closes its own connections there,"
    " and repeats the login for up to 0.5 s. Raise the connection limit of the server, the database"
    " or the user"
)

_log = Logger(__name__)


async def log_in(
    owner: OwningInstrumentor,
    connect: Callable[[], Any],
    servers: Servers,
    *,
    is_async: bool = False,
    sleep: Callable[[float], None] | None = None,
) -> Any:
    """Calls a driver's `connect`, and repeats it if Rendezvous may have filled the server.

    Without asyncio, the coroutine never suspends. `sleep` pauses a synchronous caller in a way that
    lets its event loop run, as in SQLAlchemy's greenlets.
    """
    # This is Rendezvous's own login, or an outer hook is already handling it.
    if is_in_login.get():
        return await connect() if is_async else connect()
    token = is_in_login.set(True)
    try:
        # A pooler in session mode would queue the login and not refuse it, so free a connection
        # first.
        shared_pool().give_way(lambda: {one.place for one in _addresses(servers)})
        refusals_s: list[float] = []
        while True:
            try:
                return await connect() if is_async else connect()
            except Exception as error:
                if not is_full(error):
                    raise
                refusals_s.append(clock.monotonic())
                pause_s = _vacate(owner, servers, refusals_s, blocks=not (is_async or sleep))
                if pause_s is None:
                    raise
            await resolved((clock.sleep_async if is_async else sleep or time.sleep)(pause_s))
    finally:
        # The reset fails if the garbage collector ends an abandoned task in another context.
        with ignore(ValueError):
            is_in_login.reset(token)


def named_in(options: Callable[[], Mapping[str, Any]], *, is_mysql: bool) -> Servers:
    """Returns a function that finds the addresses in the arguments of a driver's `connect`."""
    return lambda: addresses_in(options(), is_mysql=is_mysql)


def _addresses(servers: Servers) -> list[Address]:
    try:
        return list(servers())
    except Exception:  # noqa: BLE001 - the driver reports invalid arguments
        return []


def _vacate(
    owner: OwningInstrumentor, named: Servers, refusals_s: list[float], *, blocks: bool
) -> float | None:
    """Closes the pool's connections after a refusal. Returns the pause before a retry, if any.

    `refusals_s` has the times of this login's refusals. `blocks` says whether a pause would block
    the caller's thread.
    """
    servers = _addresses(named)
    blocks_loop = blocks and process.is_in_event_loop()
    places, retries = frozenset(one.place for one in servers), len(refusals_s) - 1
    overload = _overload_of(places)
    # With `rendezvous run --observe`, reads only report, and need no connection to a primary.
    is_used = not owner.reader.observes and any(_may_use(rule, servers) for rule in owner.rules)
    # During an overload, a first refusal is not worth a wait for other processes.
    may_wait_for_others = is_used and (retries > 0 or not overload.is_active)
    pause_s = retry_pause_s(
        retries,
        refusals_s[-1] - refusals_s[0],
        has_released=shared_pool().vacate(places, interrupts=retries > 0),
        others_may_hold=may_wait_for_others,
        blocks_loop=blocks_loop,
    )
    if pause_s is not None:
        shared_pool().pause(places)
        _log.warn_once(_SERVER_FULL, ", ".join(sorted(places)) or "A SQL server")
    elif overload.is_active or (retries and not blocks_loop):
        # Other clients keep the server full, so begin or extend the time without retries.
        overload.note_timeout()
    return pause_s


def _may_use(rule: Rule, servers: list[Address]) -> bool:
    """Returns whether a rule can make processes connect to any database of these servers.

    Even a rule without primary fallback can, because `fresh()` blocks and startup reads commit
    checkpoints.
    """

    def may_be_primary(one: Address) -> bool:
        names = (name.rpartition("/")[0] or name for name in rule.servers)
        is_served = any(fnmatchcase(f"{one.host}:{one.port}", name) for name in names)
        is_served |= rule.serves(one.server) or rule.primary_address == one.host_and_port
        return not one.host or (is_served and not is_named_as_replica(rule, one))

    return not servers or any(map(may_be_primary, servers))


@lru_cache(maxsize=BUDGETS_MAX)
def _overload_of(_places: frozenset[str]) -> Backoff:
    """Returns the back-off that is active while other clients keep these servers full."""
    return Backoff()
