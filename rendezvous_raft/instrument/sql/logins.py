"""Makes our twins give way to the logins of the application.

Before a login to a server with little room, the process closes one twin. If the server refuses the
login because it is full, the process closes all its twins there, and repeats the login. The twins
may also belong to other processes, which notice a full server within `room.CHECK_S`.

A server that stays full for longer is not full because of us. The application then gets the
driver's error, and its next logins fail without a delay. That lasts only while the refusals
continue, because other processes open twins again as soon as the server has room.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress as ignore
from typing import Any

from rendezvous_raft.instrument.sql.factories import addresses_in
from rendezvous_raft.instrument.sql.link import Address
from rendezvous_raft.instrument.sql.room import is_full
from rendezvous_raft.instrument.sql.tracked import Owner
from rendezvous_raft.instrument.sql.twin import is_in_login
from rendezvous_raft.instrument.sql.twins import twins
from rendezvous_raft.system import Logger, clock
from rendezvous_raft.tracking.flavors import resolved

PAUSES_S = (0.05, 0.2, 0.5, 0.75, 1.0, 1.5)
"""The pauses between the attempts of a refused login."""
INTERRUPT_S = 0.7
"""When a login has waited so long, the process also gives up the queries that its twins run."""
FULL_S = 2.0
"""After all attempts have failed, how long each refusal shows that the server is still full."""
WARNING_S = 30.0
"""The shortest interval between two warnings."""

Servers = Callable[[], Iterable[Address]]
"""Returns where a login goes. Most logins never need to know."""

_log = Logger(__name__)


async def log_in(
    owner: Owner,
    connect: Callable[[], Any],
    servers: Servers,
    *,
    is_async: bool = False,
    sleep: Callable[[float], None] | None = None,
) -> Any:
    """Returns the result of a driver's `connect`. Without asyncio, it never suspends."""
    if is_in_login.get():
        return await connect() if is_async else connect()
    token = is_in_login.set(True)
    try:
        if twins.are_in_the_way():
            twins.give_way(_places(servers))
        attempt = 0
        while True:
            try:
                connection = await connect() if is_async else connect()
            except Exception as error:
                if not (is_full(error) and _make_room(owner, _places(servers), attempt)):
                    raise
            else:
                if full_until_s := owner.primaries.full_until_s:
                    full_until_s.pop(_places(servers), None)
                return connection
            await resolved(
                (clock.sleep_async if is_async else sleep or time.sleep)(PAUSES_S[attempt])
            )
            attempt += 1
    finally:
        with ignore(ValueError):  # The garbage collector ends an abandoned task.
            is_in_login.reset(token)


def named_in(options: Callable[[], Mapping[str, Any]], *, is_mysql: bool) -> Servers:
    """Returns the `Servers` for the arguments of a driver's `connect`."""
    return lambda: addresses_in(options(), is_mysql=is_mysql)


def _places(servers: Servers) -> frozenset[str]:
    try:
        return frozenset(one.place for one in servers())
    except Exception:  # noqa: BLE001 - the driver reports invalid arguments
        return frozenset()


def _make_room(owner: Owner, places: frozenset[str], attempt: int) -> bool:
    """Closes our twins after a refusal. Returns whether the login should be repeated."""
    known, now_s = owner.primaries, clock.monotonic()
    if attempt == len(PAUSES_S):
        known.full_until_s = {
            key: end for key, end in known.full_until_s.copy().items() if now_s < end
        }
        known.full_until_s[places] = now_s + FULL_S
        return False
    interrupts = sum(PAUSES_S[:attempt]) >= INTERRUPT_S
    had_twins = twins.vacate(places, PAUSES_S[attempt], interrupts=interrupts)
    if is_still_full := now_s < known.full_until_s.get(places, 0.0):
        known.full_until_s[places] = now_s + FULL_S
    others_may_have_twins = (
        any(rule.when_late == "primary" or rule.fresh for rule in owner.rules)
        and not owner.reader.observes
        and not is_still_full
    )
    if not (attempt or had_twins or others_may_have_twins):
        return False
    if now_s >= known.next_warning_s:
        known.next_warning_s = now_s + WARNING_S
        _log.warning(
            "%s has no connection left for the application. Rendezvous closes its own connections"
            " there, and repeats the login for up to %g s. Raise the server's connection limit",
            ", ".join(sorted(places)) or "A SQL server",
            sum(PAUSES_S),
        )
    return True
