"""Delays a read until its server has the writes that the read's request needs.

The instrumentation of each datastore calls `Reader.wait` before a query. It passes a `Source`, the
functions that work on the read's connection. The wait seeks *evidence*, which is proof that the
server has the writes. It has four steps:

1. If the request has no write for this data, the read goes ahead without any call.
2. The same holds if the connection leads to the primary that has committed the writes.
3. Otherwise the reader checks for the writes' markers on the read's own connection. A marker that
   the check finds is evidence for the rest of the request.
4. If a marker is missing, `decision.py` says whether the read waits and checks again, falls back to
   the primary, proceeds or fails.

`read.py` runs these steps. This module skips them wherever a read needs nothing.

The first read of a replica in a call or task also gets a *checkpoint*: a marker or a position of
the primary, which stands for all earlier commits (`required_checkpoints.py`).

The invariant: a read has evidence, raises an error, or is *counted*, which means that it increments
`rendezvous_reads_without_evidence_total`.

All reads of a request share one time limit. For example, with `timeout = 3` and a long lag, a
request's first read waits for 3 s, and its second read checks only once.

A `Session` is what this process knows about one request. A request can *follow* earlier requests
(`ReadNeeds.earlier`), such as those in the user's cookie, and then needs their writes too. Code
outside of any request has a `ScriptSession`, for which `is_lasting` is true.

The same coroutines serve synchronous drivers: `resolved` awaits a result only if necessary, and
`run_now` runs a coroutine without an event loop.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from rendezvous_raft.base.system import clock, tracing
from rendezvous_raft.client import evidence
from rendezvous_raft.context import Session, current_session
from rendezvous_raft.context.claims import claims_of
from rendezvous_raft.protocol.ids import branch_prefix
from rendezvous_raft.tracking.checkpoints.required_checkpoints import required_checkpoint
from rendezvous_raft.tracking.read_source import RuleSettings, SeenMarkers, Source
from rendezvous_raft.tracking.reads import observations
from rendezvous_raft.tracking.reads.observed_reads import observe
from rendezvous_raft.tracking.reads.read import Read, fallbacks
from rendezvous_raft.tracking.reads.required_writes import ClusterAccess
from rendezvous_raft.tracking.reads.server_memory import ServerMemory
from rendezvous_raft.tracking.reads.unbound_reads import ReadStart

if TYPE_CHECKING:
    from rendezvous_raft.client import AsyncClient, Client


def moved_reads() -> dict[str, int]:
    """Returns for each service how many reads of this process have fallen back to a primary."""
    return dict(fallbacks.counts)


class Reader:
    """Makes the reads of one instrumented library wait. Without clients, it is standalone."""

    def __init__(
        self,
        client: Client | None,
        async_client: AsyncClient | None,
        rules: Iterable[RuleSettings] = (),
    ) -> None:
        rules = list(rules)
        self._fresh_rules = [one for one in rules if one.fresh]
        self._has_opted_out = {one.fresh for one in rules} == {False}
        self._memory = ServerMemory()
        # Log the number of counted reads periodically. Only instrumented processes need that,
        # because code that calls a client itself sees the outcome of each wait.
        evidence.log_totals()
        self._clusters = [
            None if one is None else ClusterAccess(one, is_async=one is async_client)
            for one in (client, async_client)
        ]
        """The access to the cluster for each kind of driver, indexed by `is_async`."""
        self.is_standalone = client is None
        self.observes = observations.is_on()
        """Whether `--observe` is on: reads report what they find, and never wait or fail."""

    def is_idle(self, session: Session) -> bool:
        """Returns whether no read of the request has anything to wait for."""
        needs = session.needs
        if needs.earlier is not None or session.fresh_block is not None or session.writes.claims:
            return False
        has_moment = needs.since_s is not None or needs.news_s is not None
        is_unsure = has_moment or session.handling.quiet_s is not None
        if is_unsure and (session.is_lasting or not self._has_opted_out):
            return False
        for rule in self._fresh_rules:
            if rule.is_fresh_for(session):
                return False
        # `is_blank`: the request cannot have writes. `unnamed`: its markers omit some writes.
        return session.writes.is_blank or (
            self.is_standalone and not (session.writes.markers or session.writes.unnamed)
        )

    async def wait(
        self, rules: Sequence[RuleSettings], source: Source | None, *, is_async: bool
    ) -> bool:
        """Returns when the read may go ahead. Without asyncio, the coroutine never suspends.

        A driver's hook calls this once for each read.

        Args:
            rules: The rules for the data of the read.
            source: None: the datastore has no markers to check for, so the monitors decide.
            is_async: Whether the driver is one for asyncio.

        Returns:
            Whether `source.fall_back` has got the result from the primary.

        Raises:
            RendezvousError: Do not read.
        """
        session = current_session()
        if session is not None and not self.is_idle(session):
            if source is not None:
                seen = source.seen_markers
                session.needs.note_read(is_on_primary=seen is not None and seen.may_lag is False)
            if self.observes:
                start = ReadStart(session, source)
                await observe(
                    session, tuple(rules), source, start, self._clusters[False], self._memory
                )
            elif _is_settled(session, rules, source):
                return False
            elif await self._read(session, rules, source, is_async=is_async).run():
                return True
        if source and (snapshot := source.snapshot) and not snapshot.is_taken:
            snapshot.taken_s = clock.monotonic()
        return False

    async def wait_ahead(
        self, rules: Iterable[RuleSettings], source: Source, *, is_async: bool
    ) -> None:
        """Seeks evidence for reads that will be unable to, as those within a pipeline are."""
        if (session := current_session()) is not None and not self.observes:
            await self._read(session, rules, source, is_async=is_async).prepare()

    def sufficient_markers(
        self, session: Session, rule: RuleSettings, server: str
    ) -> list[str] | None:
        """Returns the markers whose presence on the server is enough evidence for a read.

        A driver may send the marker check together with a read that it can repeat. If a marker is
        missing, the driver discards the result and calls `wait`. None: call `wait` at once.
        """
        is_fresh_by_default = session.needs.news_s is not None and rule.fresh is not False
        if is_fresh_by_default or session.handling.quiet_s is not None:
            return None
        if required_checkpoint(session, rule):
            return None
        # After one wait, the request probably has to wait again.
        if session.reads or claims_of(session) or self.observes or not rule.trust_connection:
            return None
        prefix, earlier = branch_prefix(rule.service), session.needs.earlier
        markers: list[str] = []
        for one in (session, *earlier.sessions) if earlier else (session,):
            # Unless nobody else knows its id (`is_private`), others may have written for a request.
            if one.writes.unnamed or not (self.is_standalone or one.writes.is_private):
                return None
            for branch_id, origin in one.writes.markers.items():
                is_own: bool | None = branch_id.startswith(prefix)
                if origin and branch_id[: branch_id.rfind("-") + 1] != prefix:
                    is_own = self._memory.origins_of(server, rule).is_own(origin)
                if is_own is None:
                    return None
                markers += [branch_id] * is_own
        return markers

    def has_shown_all(
        self, seen: SeenMarkers, session: Session, rule: RuleSettings, server: str
    ) -> bool:
        """Returns whether earlier requests have found all that a read needs on its connection."""
        changes = session.writes.changes
        if seen.is_pooled or (markers := self.sufficient_markers(session, rule, server)) is None:
            return False
        seen.serve(session)
        if is_shown := seen.found.issuperset(markers):
            seen.settled[rule.service] = changes
            if markers:
                tracing.count_fresh_read(rule.service)
        return is_shown

    def _read(
        self,
        session: Session,
        rules: Iterable[RuleSettings],
        source: Source | None,
        *,
        is_async: bool,
    ) -> Read:
        cluster = self._clusters[is_async]
        return Read(session, tuple(rules), source, cluster, self._memory, is_async=is_async)


def _is_settled(session: Session, rules: Sequence[RuleSettings], source: Source | None) -> bool:
    """Returns whether the request's earlier reads on a connection have left nothing to wait for."""
    if source is None or source.snapshot or session.handling.quiet_s is not None:
        return False
    seen = source.seen_markers
    return seen is not None and all(
        rule.trust_connection and seen.is_settled(session, rule.service) for rule in rules
    )
