"""Recognises the Redis servers that hold a rule's data, although its `servers` do not match them.

A rule lists addresses, because a cache or a broker must get no markers. But the application may
later read a new replica, write to a promoted one, or spell an address differently. Such a server is
*related* to a listed one, and gets the rules of that server.

The evidence is `INFO replication`, which an unlisted server is asked for once a minute. The server
is related if it names a listed server as its primary, or has the replication id of a covered
server. The process learns those ids from its own calls. If that does not settle the matter, it asks
a listed server on a separate connection. A server without replication is never the cause of that,
because it serves no stale reads, and needs no markers.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterable, Sequence
from fnmatch import fnmatchcase
from functools import partial
from typing import Any

import redis

from rendezvous_raft.base.proofs.redis_role import Role
from rendezvous_raft.base.system import clock
from rendezvous_raft.instrument.encryption import WeakerEncryption
from rendezvous_raft.instrument.redis.borrowed_connection import BorrowedConnection
from rendezvous_raft.instrument.redis.checkpoint_writer import address_of, connect
from rendezvous_raft.instrument.redis.server_role import role_of
from rendezvous_raft.instrument.rule import Rule
from rendezvous_raft.instrument.rule_types.redis import covers_related
from rendezvous_raft.tracking.backoff import PAUSE_S_MAX, REFUSAL_S
from rendezvous_raft.tracking.sync_async import run_now

ANSWER_S = 0.5
"""How long a listed server may take for each answer. The waiting call may be that of a cache."""
ENTRIES_MAX = 1_000
"""For how many servers and replication ids a process keeps notes, which bounds its memory."""


class RelatedServers:
    """What a process knows about the replication of the servers that it calls.

    A *server* has the form `host:port/database`.
    """

    def __init__(self) -> None:
        self._due_s: dict[str, float] = {}
        """When to examine each server again."""
        self._listed: dict[tuple[str, int], str] = {}
        """For a replication id and a database, a listed server that holds this data."""
        self._strangers: dict[str, tuple[str, ...]] = {}
        """The replication ids with which a server has turned out to hold other data."""

    def is_due(self, server: str) -> bool:
        """Returns whether the next call to a server has to `examine` it."""
        due_s = self._due_s.get(server, -math.inf)
        return due_s < math.inf and due_s <= clock.monotonic()

    def note_covered(self, listed: str, role: Role) -> None:
        """Notes that the server with this role holds the data of a listed server."""
        database = int(listed.rpartition("/")[2])
        for one in role.replication_ids:
            if (one, database) not in self._listed:
                _keep(self._listed, (one, database), listed)
                # The servers that seemed unrelated may have this id.
                self._due_s = {k: v for k, v in self._due_s.copy().items() if v == math.inf}

    async def examine(
        self,
        borrowed: BorrowedConnection,
        rules: Sequence[Rule],
        ask_role: Callable[[], Awaitable[Role]],
        pools: Sequence[Any],
        *,
        is_async: bool,
    ) -> str | None:
        """Returns the listed server to which the server of a connection is related, if any.

        `pools` supply the login at a listed server. The first is the pool of the connection.
        """
        server, database = borrowed.server, borrowed.database
        is_listed = any(one.serves(server) for one in rules)
        rules = [one for one in rules if covers_related(one) and _has_database(one, database)]
        if is_listed or not rules:
            _keep(self._due_s, server, math.inf)
            return None
        if server in self._due_s:  # Only a server's first calls all wait for the result.
            self._due_s[server] = clock.monotonic() + REFUSAL_S
        role = await ask_role()
        may_change_soon = borrowed.loss is not None or role.is_cut_off
        listed = self._known(role, rules, database)
        is_new = self._strangers.get(server) != role.replication_ids
        if listed is None and is_new and role.is_replicated:
            ask = partial(self._ask_listed, rules, database, pools)
            failures = await asyncio.to_thread(ask) if is_async else ask()
            listed = self._known(role, rules, database)
            if not failures:
                _keep(self._strangers, server, role.replication_ids)
            # A replica may serve stale reads meanwhile, but each timeout stalls a call again.
            may_change_soon |= bool(failures) and role.is_replica
            may_change_soon &= not any(isinstance(one, redis.TimeoutError) for one in failures)
        pause_s = PAUSE_S_MAX if may_change_soon else REFUSAL_S
        _keep(self._due_s, server, math.inf if listed else clock.monotonic() + pause_s)
        if listed is not None:
            self.note_covered(listed, role)
        return listed

    def _known(self, role: Role, rules: Sequence[Rule], database: int) -> str | None:
        followed = f"{role.primary}/{database}"
        if role.primary and any(one.serves(followed) for one in rules):
            return followed
        found = (self._listed.get((one, database)) for one in role.replication_ids)
        return next(filter(None, found), None)

    def _ask_listed(
        self, rules: Sequence[Rule], database: int, pools: Sequence[Any]
    ) -> list[Exception]:
        """Notes the replication ids of one server of each rule. Blocks.

        Returns the errors of the rules that had no answer. A refused login is an answer.
        """
        failures: list[Exception] = []
        for rule in rules:
            errors: list[Exception] = []
            for address in _addresses(rule, database):
                pool = next((one for one in pools if address_of(one) == address), pools[0])
                connection = None
                try:
                    connection = connect(address, pool, database, ANSWER_S)
                    answer = run_now(BorrowedConnection(connection).ask(("INFO", "replication")))
                except (redis.AuthenticationError, redis.ResponseError):
                    continue
                except Exception as error:  # noqa: BLE001 - as from a provider of credentials
                    errors.append(error)
                else:
                    self.note_covered(f"{address}/{database}", Role.of(answer))
                    break
                finally:
                    if connection is not None:
                        connection.disconnect()
            else:
                failures += errors
        return failures


def is_related(rule: Rule, url: str) -> bool:
    """Returns whether an application would find the server of a URL related to a rule. Blocks."""
    pool = redis.ConnectionPool.from_url(url)
    database = int(pool.connection_kwargs.get("db", 0))
    try:
        borrowed = BorrowedConnection(connect(address_of(pool), pool, database, ANSWER_S))
    except (redis.RedisError, WeakerEncryption):
        return False
    steps = RelatedServers().examine(
        borrowed, [rule], lambda: role_of(borrowed), [pool], is_async=False
    )
    try:
        return run_now(steps) is not None
    finally:
        borrowed.connection.disconnect()


def _has_database(rule: Rule, database: int) -> bool:
    """Returns whether a rule is for the database with this number on any of its servers."""
    ends = (one.rpartition(":")[2].rpartition("/") for one in rule.servers)
    return any(not slash or fnmatchcase(str(database), number) for _, slash, number in ends)


def _addresses(rule: Rule, database: int) -> Iterable[str]:
    """Returns the addresses that a rule spells out, with its `primary` first."""
    named = ["{}:{}".format(*place)] if (place := rule.primary_address) else []
    named += (one.partition("/")[0] for one in rule.servers)
    spelled = (one for one in named if ":" in one and set(one).isdisjoint("*?["))
    return [one for one in dict.fromkeys(spelled) if rule.serves(f"{one}/{database}")]


def _keep(notes: dict[Any, Any], key: object, value: object) -> None:
    if len(notes) >= ENTRIES_MAX:
        notes.clear()
    notes[key] = value
