"""The base class for datastores whose replicas apply changes in order: SQL, Redis and MongoDB.

A replica that has a marker also has every write that preceded the marker. So the hooks add a marker
after a write, and never change the application's call.

A hook first asks `select` for the rules of its call. It then calls `begin_write` for a write
(`tracking/writes/write.py`), or `before_read` for a read (`tracking/reads/reader.py`).

A *hook* is a function that runs in place of a driver's function. A `Session` is the state of the
current request, or of code outside of requests (`is_lasting`). A `Source` describes the connection
that is about to read. A *checkpoint* is a marker without data: a replica that has it also has
everything that the primary committed before it.

Synchronous and asyncio drivers share the same coroutines. `run_now` runs a coroutine without an
event loop, and `resolved` awaits a result only if it is awaitable.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Iterable
from typing import Any, Self

from rendezvous_raft.base.system import Logger, clock
from rendezvous_raft.context import current_session
from rendezvous_raft.instrument.instrumentor import Instrumentor, NotSupported
from rendezvous_raft.instrument.rule import Rule
from rendezvous_raft.instrument.warnings.unmatched_patterns import UnmatchedPatterns
from rendezvous_raft.tracking.backoff import REFUSAL_S
from rendezvous_raft.tracking.blocks import is_suppressed, is_tracked, tracks_any
from rendezvous_raft.tracking.read_source import Source
from rendezvous_raft.tracking.sync_async import resolved, run_now
from rendezvous_raft.tracking.writes.write import Write

SERVERS_MAX = 1_000
"""For how many servers an instrumentor caches the rules. This bounds its memory."""
QUEUE_PAUSE_S = 0.003
"""How often a fallback read checks for a free connection to the primary. Polling works alike for
threads and for several event loops, and a quick query takes about this long."""

_LOOPBACK = re.compile(r"^(localhost|127\.0\.0\.1):")
_instrumented: dict[OrderedInstrumentor, None] = {}
_log = Logger(__name__)


def checkpoint(connection: object) -> None:
    """Makes the readers of this request wait for everything that a primary has committed so far.

    Call it after you have found data that another request wrote, or have written with a driver that
    is not instrumented. It writes a marker without data. Outside of a request, it needs
    `outside_requests = true` in the rules. It does nothing in a process that is not instrumented.

    Args:
        connection: To the primary: a SQL connection, a `Redis`, or a `Database` of pymongo.

    Raises:
        NotSupported: No rule is for this connection. Nothing was written.
    """
    run_now(checkpoint_async(connection))


async def checkpoint_async(connection: object) -> None:
    """Does the same as `checkpoint`, with a connection for asyncio."""
    if current_session() is None or is_suppressed() or not _instrumented:
        return
    if not any([await resolved(one.checkpoint(connection)) for one in tuple(_instrumented)]):
        raise NotSupported(
            f"no checkpoint was written: no rule is for this {type(connection).__name__}. Pass a"
            " connection to the primary of an instrumented database"
        )


class OrderedInstrumentor(Instrumentor):
    """An `Instrumentor` that writes a marker after each write, and checks for it before a read.

    A `server` argument has the form `host:port/database`. `begin_write` and `Source` also accept
    `host:port`, if all databases at that address are on one server.
    """

    works_standalone = True
    # The hooks count reads without a context themselves. With `outside_requests`, they also run
    # outside of requests.
    _counts_missing_contexts = _needs_request = False

    def __init__(self, rules: Iterable[Rule], **clients: Any) -> None:
        super().__init__(rules, **clients)
        self._served: dict[str, list[Rule]] = {}
        """The rules of each server."""
        self._served_by = self.rules
        """The rules from which the caches were filled. Replacing `rules` invalidates the caches."""
        self._whole: dict[str, list[Rule]] = {}
        """The fast path of `select`: the rules of each server whose rules all cover all data."""
        self._unmatched_servers = UnmatchedPatterns(self.rules, "servers")
        self.real_names: dict[str, str] = {}
        """Maps each `host:port/database` to the same text with the database's real name. The two
        differ if a pooler offers the database under an alias. In Redis, it maps a server that no
        rule lists to a listed server with the same data."""
        self._adopted: set[str] = set()
        """The names of the databases that no rule names, but that have the marker table."""
        self._examined_s: dict[str, float] = {}
        """For each server without rules, when the hooks last looked for the marker table there."""

    def instrument(self) -> Self:
        """Replaces the driver's functions, and lets `checkpoint()` find this instrumentor."""
        super().instrument()
        _instrumented[self] = None
        return self

    def uninstrument(self) -> None:
        """Restores the driver's functions, and reports the patterns that have matched nothing."""
        _instrumented.pop(self, None)
        super().uninstrument()
        self._unmatched_servers.report()

    def checkpoint(self, target: object) -> bool | Awaitable[bool]:  # noqa: ARG002 - for subclasses
        """Writes a marker for each rule of the connection `target`. Returns False without rules."""
        return False

    def rules_of(self, server: str) -> list[Rule]:
        """Returns all rules for a server, also for a pooler's alias and an adopted database."""
        real = self.real_names.get(server, server)
        served = [rule for rule in self.rules if rule.serves(real)]
        return self._adopting() if not served and self._is_adopted(server) else served

    def may_adopt(self, server: str) -> bool:
        """Returns whether to look for the marker table in a database, and then to call `adopt`.

        `init` writes `servers = ["*/shop"]`, but the data may have another name in production, or
        on a logical replica. Only the user creates a marker table, so a database that has one is
        meant to be protected. A rule that names no host then *adopts* that database.
        """
        if (at_s := self._examined_s.get(server)) and clock.monotonic() < at_s + REFUSAL_S:
            return False
        if not self.rules_of(server) and self._adopting():
            return True
        self.adopt(server, has_table=False)  # This only spares later calls the comparisons.
        return False

    def adopt(self, server: str, *, has_table: bool) -> None:
        """Notes whether a database has the marker table. If it has, the rules cover its name."""
        if len(self._examined_s) >= SERVERS_MAX:
            self._examined_s = {}
        if has_table:
            self._adopted.add(name := self.real_names.get(server, server).rpartition("/")[2])
            self._served, self._whole = {}, {}
            if not self.reader.is_standalone:
                _log.warn_once(
                    "No rule names the database %r, which has the marker table. Its reads are"
                    " protected, but the cluster does not learn of its writes. If a monitor watches"
                    " it, add it to the rule's `servers`",
                    name,
                )
        self._examined_s[server] = clock.monotonic()

    def _adopting(self) -> list[Rule]:
        """Returns the rules that adopt. Each does, because nothing says whose data it is."""
        return [
            rule
            for rule in self.rules
            if rule.trust_connection and any(one.startswith("*/") for one in rule.servers)
        ]

    def _is_adopted(self, server: str) -> bool:
        real = self.real_names.get(server, server)
        is_known = real.rpartition("/")[2] in self._adopted
        return is_known and not any(rule.serves(real) for rule in self.rules)

    def note_real_name(self, server: str, real: str) -> None:
        """Notes the real name of a database that a pooler may offer under an alias."""
        if len(self.real_names) >= SERVERS_MAX:  # The aliases stay, because connections use them.
            self.real_names = {k: v for k, v in self.real_names.copy().items() if k != v}
        self.real_names[server] = real
        self._served, self._whole = {}, {}

    def select(self, server: str, names: Iterable[str] | None = None) -> list[Rule]:
        """Returns the rules for the named data on a server. Without names, any data is meant."""
        if server in self._whole and self._served_by is self.rules and not tracks_any():
            return self._whole[server].copy()
        if self._served_by is not self.rules or len(self._served) >= SERVERS_MAX:
            self._served, self._whole, self._served_by = {}, {}, self.rules
        if (served := self._served.get(server)) is None:
            served = self._served[server] = self.rules_of(server)
            self._note_server(server, served)
        elif self._unmatched_servers.is_watching:
            self._unmatched_servers.count_call()
        # The fast path stays off while the warnings of misspelled patterns need to see every call.
        is_watching = self._unmatched.is_watching or self._unmatched_servers.is_watching
        if not is_watching and all(one.is_whole for one in served):
            self._whole[server] = served
        named = None if names is None else self.matching(names)
        # `is_tracked`: a shim already tracks the service here, so the hooks must leave it alone.
        return [
            rule
            for rule in served
            if (named is None or rule.is_whole or rule in named) and not is_tracked(rule.service)
        ]

    def _note_server(self, server: str, served: list[Rule]) -> None:
        """Notes a call to a server with these rules, for the warning of misspelled `servers`."""
        spellings = [real := self.real_names.get(server, server)]
        # `rendezvous init` lists both names of this machine, so a call to one counts for both.
        if served:
            spellings += (_LOOPBACK.sub(name, real) for name in ("localhost:", "127.0.0.1:"))
        spellings += [one.rpartition("/")[0] for one in spellings]
        is_covered = len(served) == len(self.rules) or any(one.is_whole for one in served)
        self._unmatched_servers.note(spellings, is_covered=is_covered)

    def begin_write(
        self,
        rules: Iterable[Rule],
        server: str,
        *,
        database: str = "",
        origin: str = "",
        is_async: bool = False,
        **details: Any,
    ) -> Write:
        """Begins a write of the current request, which its context names from now on.

        Args:
            rules: The rules for the data. `Write.add` takes more.
            server: The server that executes it.
            database: The name of the database, unless `server` ends with it.
            origin: The id of the database, which a primary and its replicas share.
            is_async: Whether the driver is one for asyncio.
            details: Further arguments of `Write`.
        """
        session = current_session()
        assert session is not None  # noqa: S101 - hooks begin a write only with a session
        client = self._async_client if is_async else self._client
        # Without a client, the write registers no branch with the cluster.
        # No monitor may watch an adopted database, so its branches could stay open forever.
        is_adopted = self._adopted and self._is_adopted(f"{server}/{database}".rstrip("/"))
        client = None if session.is_lasting or is_adopted else client
        write = Write(client, session, server, origin, is_async=is_async, **details)
        write.add(rules)
        return write

    def before_read(self, rules: Iterable[Rule], source: Source) -> None:
        """Blocks until a server has the writes of the current request.

        Raises:
            StaleSnapshot: The transaction is older than one of them.
            RendezvousError: Do not read.
        """
        run_now(self.reader.wait(tuple(rules), source, is_async=False))
