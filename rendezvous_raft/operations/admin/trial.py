"""What `init` and `doctor` do with a datastore, both standalone and with a cluster."""

from __future__ import annotations

import time
from collections.abc import Generator, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field, replace
from urllib.parse import quote

from rendezvous_raft.base.settings.servers import Server
from rendezvous_raft.base.settings.urls import split_url
from rendezvous_raft.instrument.rule import Rule
from rendezvous_raft.monitor.ports import ProbeError
from rendezvous_raft.monitor.primaries import DATABASES, SLOW_TIMEOUT_S, Database, connected
from rendezvous_raft.monitor.publications import WouldStopSubscribers
from rendezvous_raft.operations.admin.failures import AGAIN, OperationFailed
from rendezvous_raft.operations.admin.findings import Finding, explain, lacks_table
from rendezvous_raft.operations.admin.servers import is_multi_host
from rendezvous_raft.protocol.ids import IdFactory
from rendezvous_raft.protocol.markers import DOCTOR_PREFIX, MARKER_TABLE

POLL_INTERVAL_S = 0.05
PAIR_TIMEOUT_S = 10.0
"""How long `init` waits for its marker on each replica."""


def creation_command(kind: str, *, for_cluster: bool) -> str:
    """Returns the command that creates the table of the markers."""
    if for_cluster:
        return f"rendezvous monitor schema --datastore {kind} --apply --endpoint PRIMARY_URL"
    return "rendezvous init --standalone --apply-schema PRIMARY_URL"


def behind_alias(server: Server) -> Server | None:
    """Returns a server with the real name of its database, if a pooler has given it another."""
    if server.kind == "postgres":
        # A `Trial` explains a failure.
        with suppress(ProbeError), connected(server) as database:
            if (name := database.real_name()) != server.database:
                url = split_url(server.url)._replace(path=f"/{quote(name, safe='')}")
                return replace(server, url=url.geturl())
    return None


def is_read_only(server: Server) -> bool:
    """Returns whether a server says that it takes no writes. A `Trial` explains a failure."""
    with suppress(ProbeError), connected(server) as database:
        return not database.accepts_writes()
    return False


def covers(rule: Rule, server: Server) -> bool:
    """Returns whether an application applies a rule to a server, listed or recognised."""
    if server.kind == "redis" and not rule.serves(server.name):
        from rendezvous_raft.instrument.redis import related_servers  # noqa: PLC0415 - needs redis

        return related_servers.is_related(rule, server.url)
    return rule.serves(server.name) or rule.serves((behind_alias(server) or server).name)


@dataclass(frozen=True, slots=True)
class Trial:
    """Prepares a primary, and tries the life of a marker on it. Its methods block."""

    subject: str
    primary: Server
    replicas: Sequence[Server] = ()
    rule: object = None
    for_cluster: bool = False
    timeout_s: float = 0.0
    """Time for a table or a marker to reach each replica."""
    _idle: dict[str, tuple[ExitStack, Database]] | None = field(default=None, repr=False)
    """The connections that `reusing_connections` keeps, by URL."""

    @contextmanager
    def reusing_connections(self) -> Generator[Trial]:
        """Yields a trial that logs in to each server once, and again only after an error."""
        idle: dict[str, tuple[ExitStack, Database]] = {}
        try:
            yield replace(self, _idle=idle)
        finally:
            for stack, _ in idle.values():
                with suppress(ProbeError):  # The server has already closed the connection.
                    stack.close()

    def splits_reads(self) -> bool:
        """See `Database.splits_reads`. `check_primary` explains a failure."""
        with suppress(ProbeError), self._connected(self.primary) as database:
            return database.splits_reads()
        return False

    def prepare(self) -> list[str]:
        """Creates what the markers need, and returns warnings. Raises `OperationFailed`."""
        effect = "nothing was changed"
        try:
            with connected(
                self.primary, for_cluster=self._as_monitor(self.primary), timeout_s=SLOW_TIMEOUT_S
            ) as database:
                database.refuse_replica()
                database.protect_subscribers(self._ready_slots(), creates=True)
                effect = "the marker table may exist; no file was written"
                database.prepare()
                return database.find_risks()
        except ProbeError as error:
            why = self._explain(error, f"the privilege to create {MARKER_TABLE}")
            raise OperationFailed(why.detail, next_step=why.next or AGAIN, effect=effect) from None

    def prove_pairs(self) -> tuple[list[list[str]], list[str]]:
        """Returns `pairs` of a rule, and a warning for each replica that is left out.

        A copy has all old markers of its original, but only a replica receives a new one. The
        marker stays until it is old: a read does not fall back to a primary that lacks the newest
        marker of the replica.
        """
        if not (self.replicas and DATABASES[self.primary.kind].has_tables):
            return [], []
        # A pair names two addresses, but any host of a multi-host URL may answer.
        replicas = [one for one in self.replicas if not is_multi_host(one)]
        if is_multi_host(self.primary) or not replicas:
            return [], []
        trial = replace(self, timeout_s=PAIR_TIMEOUT_S)
        branch_id = DOCTOR_PREFIX + IdFactory().request_id()
        if (written := trial.write(branch_id)[0]).result != "ok":
            return [], [f"the rule gets no `pairs`: {written.detail}"]
        pairs, warnings = [], []
        for replica in replicas:
            if doubt := self._doubt(replica, branch_id):
                warnings.append(f"`pairs` of the rule leaves out {replica.name}: {doubt}")
            elif (pair := [self.primary.address, replica.address]) not in pairs:
                pairs.append(pair)
        return pairs, warnings

    def write(self, branch_id: str) -> list[Finding]:
        """Writes a marker, unless that could stop a replica. Only a success begins with `ok`."""
        with self.reusing_connections() as trial:
            findings = trial.check_primary()
            if any(one.result == "failed" for one in findings):
                return findings
            try:
                with trial._connected(self.primary) as database:  # noqa: SLF001 - our own copy
                    database.try_writing(self.subject, branch_id)
            except ProbeError as error:
                return [self._explain(error, DATABASES[self.primary.kind].writer_rights)]
        return [Finding("ok", self.subject, f"wrote a marker on {self.primary.name}"), *findings]

    def check_primary(self) -> list[Finding]:
        """Returns warnings, or the failures that forbid a marker. Changes nothing."""
        try:
            with self._connected(self.primary) as database:
                database.refuse_replica()
                database.has_marker(DOCTOR_PREFIX)
                if missing := list(self._missing_tables()):
                    return missing
                database.protect_subscribers(self._ready_slots())
                risks = database.find_risks()
                allows_horizon = database.allows_horizon()
        except ProbeError as error:
            return [self._explain(error, DATABASES[self.primary.kind].writer_rights)]
        return [
            *(Finding("warning", self.subject, risk) for risk in risks),
            *([] if allows_horizon else [self._without_horizon()]),
        ]

    def check_replica(self, replica: Server) -> list[Finding]:
        """Returns warnings, or why its user cannot read the markers. Changes nothing."""
        try:
            with self._connected(replica) as database:
                database.has_marker(DOCTOR_PREFIX)
                risks = database.evictions()
        except ProbeError as error:
            return [self._explain(error, DATABASES[replica.kind].reader_rights)]
        return [Finding("warning", self.subject, one) for one in (*risks, *self.stalls(replica))]

    def has_marker(self, server: Server, branch_id: str) -> bool:
        """Returns whether a server shows a marker. Raises `ProbeError`."""
        with self._connected(server) as database:
            return database.has_marker(branch_id)

    def stalls(self, replica: Server) -> list[str]:
        """Returns why a replica applies no changes. Empty also if its user may not ask."""
        with suppress(ProbeError), self._connected(replica) as database:
            return database.stalls()
        return []

    def delete(self, branch_id: str) -> list[Finding]:
        """Deletes the marker, as writers delete old ones."""
        try:
            with self._connected(self.primary) as database:
                database.try_cleaning(branch_id)
        except ProbeError as error:
            why = self._explain(error, DATABASES[self.primary.kind].cleaner_rights)
            detail = f"writers cannot delete old markers: {why.detail}"
            return [Finding("warning", self.subject, detail, why.next)]
        return []

    @contextmanager
    def _connected(self, server: Server) -> Generator[Database]:
        stack, database = (self._idle or {}).pop(server.url, None) or (ExitStack(), None)
        with stack:
            database = database or stack.enter_context(
                connected(server, self.rule, for_cluster=self._as_monitor(server))
            )
            yield database
            if self._idle is not None and server.url not in self._idle:
                self._idle[server.url] = stack.pop_all(), database

    def _as_monitor(self, server: Server) -> bool:
        """Returns whether to connect as a monitor does, which takes only one host."""
        return self.for_cluster and not is_multi_host(server)

    def _doubt(self, replica: Server, branch_id: str) -> str:
        """Waits for a marker. Returns why the server may be no replica, or else nothing."""
        deadline = time.monotonic() + PAIR_TIMEOUT_S
        try:
            with self._connected(replica) as database:
                if database.accepts_writes():
                    return "it accepts writes"
                while not database.has_marker(branch_id):
                    if time.monotonic() >= deadline:
                        return f"a marker has not reached it within {PAIR_TIMEOUT_S:g} s"
                    time.sleep(POLL_INTERVAL_S)
        except ProbeError as error:
            return str(error)
        return ""

    def _missing_tables(self) -> Iterator[Finding]:
        """A row for a missing table stops a replica of MySQL, and a subscriber of PostgreSQL."""
        for replica in self.replicas if DATABASES[self.primary.kind].has_tables else ():
            deadline = time.monotonic() + self.timeout_s
            while self._lacks_table(replica):
                if time.monotonic() >= deadline:
                    yield Finding(
                        "failed",
                        self.subject,
                        f"the table {MARKER_TABLE} is missing on {replica.name}; no marker was"
                        " written, because it could stop the replication",
                        "create the table there, and include it in any filters of the replication."
                        " For a slow replica, raise --timeout",
                    )
                    break
                time.sleep(POLL_INTERVAL_S)

    def _lacks_table(self, replica: Server) -> bool:
        try:
            with self._connected(replica) as database:
                database.has_marker(DOCTOR_PREFIX)
        except ProbeError as error:
            return lacks_table(str(error))  # the search for the marker reports other errors
        return False

    def _ready_slots(self) -> Iterator[str]:
        for replica in self.replicas:
            # A replica that does not answer gives no evidence.
            with suppress(ProbeError), self._connected(replica) as database:
                database.has_marker(DOCTOR_PREFIX)
                yield from database.subscribed_slots()

    def _without_horizon(self) -> Finding:
        mark = "document" if self.primary.kind == "mongodb" else "comment"
        detail = f"lacks the {mark} that lets writers delete old markers, so it grows"
        advice = creation_command(self.primary.kind, for_cluster=self.for_cluster)
        if self.for_cluster:
            advice = f"when all monitors and applications have this release, run `{advice}`"
        return Finding("warning", self.subject, f"{MARKER_TABLE} {detail}", advice)

    def _explain(self, error: ProbeError, rights: str) -> Finding:
        if isinstance(error, WouldStopSubscribers):
            return Finding("failed", self.subject, str(error), error.next_step)
        create = creation_command(self.primary.kind, for_cluster=self.for_cluster)
        return explain(self.subject, str(error), rights=rights, create=create)
