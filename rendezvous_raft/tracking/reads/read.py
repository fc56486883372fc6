"""One read of the application, from the driver's hook to its result.

A `Read` is the only owner of four things: the moment at which the read began, the checkpoint that
follows from that moment, the span, and the count. So a read that waits for its replica, tries the
primary, fails there and returns to its replica still has one of each.

`Read._seek` is the loop. Its steps are in `read_wait.py`, and `decision.py` chooses among them.

The invariant: a read has *evidence*, which is proof that its server has the writes that it needs.
Or it raises an error. Or it is *counted* once, in `rendezvous_reads_without_evidence_total`.
"""

from __future__ import annotations

from collections.abc import Sequence

from rendezvous_raft.base.system import EventCounts, clock, once, tracing
from rendezvous_raft.base.system.callers import place_in_application
from rendezvous_raft.base.system.tracing import Outcome
from rendezvous_raft.client import evidence
from rendezvous_raft.client.evidence import Reason
from rendezvous_raft.context import Session
from rendezvous_raft.tracking.gaps import EvidenceGap
from rendezvous_raft.tracking.read_source import RuleSettings, Source
from rendezvous_raft.tracking.reads import unprotected
from rendezvous_raft.tracking.reads.monitor_wait import wait_for_monitors
from rendezvous_raft.tracking.reads.read_wait import ReadWait
from rendezvous_raft.tracking.reads.required_writes import ClusterAccess, RequiredWrites
from rendezvous_raft.tracking.reads.requirements import Requirements
from rendezvous_raft.tracking.reads.server_memory import ServerMemory
from rendezvous_raft.tracking.reads.unbound_reads import ReadStart
from rendezvous_raft.tracking.reads.verdicts import Problem, Verdict
from rendezvous_raft.tracking.reads.wait_budget import read_state_of

fallbacks = EventCounts(
    "rendezvous_moved_reads",
    "Reads that fell back to the primary because a replica lagged.",
    "service",
)


class Read:
    """One read. `Reader.wait` describes the arguments."""

    _delay: tracing.Delay
    _on_primary: Sequence[Verdict] | None = None
    """The verdicts on the primary, once that server has answered the read."""

    def __init__(
        self,
        session: Session,
        rules: Sequence[RuleSettings],
        source: Source | None,
        cluster: ClusterAccess | None,
        memory: ServerMemory,
        *,
        is_async: bool,
    ) -> None:
        self._session, self._rules, self._source = session, rules, source
        self._cluster, self._memory, self._is_async = cluster, memory, is_async
        self._start = ReadStart(session, source)

    async def run(self) -> bool:
        """Returns whether the primary has answered. Otherwise the caller sends the query."""
        source = self._source
        with self._traced():
            await self._start.examine(self._rules)
            if source is not None and source.second_connection is not None:
                await source.second_connection(self._wait_on)
            verdicts = await self._wait_on(source)
            if self._on_primary is None:
                self._session.needs.is_away = False
                if source is not None and (loss := source.loss()):
                    raise loss
            self._conclude(verdicts)
        return self._on_primary is not None

    async def prepare(self) -> None:
        """Waits for a query that the application has yet to send. It neither fails nor counts."""
        with self._traced():
            await self._wait_on(self._source)
            self._session.needs.is_away = False

    async def _seek(self, wait: ReadWait) -> None:
        """Waits until the server has the writes, the primary has answered, or the read gives up."""
        await wait.find_needs()
        while not wait.is_over:
            # Other reads may have shown that the replica lags, which saves this one its check.
            if (awaited := wait.known_to_lag()) and await self._try_primary(wait, awaited):
                return
            for obstacle in await wait.check():
                awaited = [obstacle.required]
                if wait.prefers_primary(obstacle) and await self._try_primary(wait, awaited):
                    return
                # Only a read that stays needs to know more about the lag, which can cost queries.
                is_worse = await wait.examine(obstacle) and wait.prefers_primary(obstacle)
                if is_worse and await self._try_primary(wait, awaited):
                    return
                await wait.keep_waiting_or_give_up(obstacle)
            await wait.pause()

    async def _try_primary(self, wait: ReadWait, awaited: Sequence[RequiredWrites]) -> bool:
        """Returns whether the primary has answered the read. Otherwise the loop continues."""
        verdicts: list[Verdict] = []
        query_began_s = 0.0

        async def wait_on_primary(primary: Source) -> None:
            nonlocal verdicts, query_began_s
            if self._delay.is_traced:
                cause, is_guess = await wait.cause(has_evidence=False)
                self._delay.note_cause(cause, is_guess=is_guess)
            wait.leave()
            # The primary needs a check too, because a failover may have lost a write.
            verdicts = await self._wait_on(primary)
            self._raise_if_fatal(verdicts)
            query_began_s = clock.monotonic()

        # Before the attempt, so that what it learns about the primary stays valid for later reads.
        self._session.needs.leave_replicas()
        if not await wait.fall_back(awaited, wait_on_primary):
            return False
        self._on_primary = verdicts
        self._session.needs.note_fallback()
        fallbacks.add(wait.rule.service)
        self._delay.note(Outcome.FALLBACK)
        if query_began_s:  # The application's own query is no delay.
            self._delay.leave_out(clock.monotonic() - query_began_s)
        return True

    async def _wait_on(self, source: Source | None) -> list[Verdict]:
        """Seeks evidence on one connection, for the data of each rule in turn."""
        session, verdicts = self._session, []
        is_new = source is None or source.snapshot or self._start.needs_checkpoint
        seen = None if is_new or source is None else source.seen_markers
        for rule in self._rules:
            # An earlier read on this connection may have found all that the request needs.
            if seen and rule.trust_connection and seen.is_settled(session, rule.service):
                continue
            needs = Requirements(session, rule, self._cluster, self._start, is_async=self._is_async)
            if source is None:
                verdict = await wait_for_monitors(needs)
            else:
                wait = ReadWait(needs, source, self._memory)
                try:
                    await self._seek(wait)
                finally:
                    wait.end()
                verdict = await wait.verdict(is_traced=self._delay.is_traced)
            verdicts.append(verdict)
            if verdict.has_delayed:
                self._delay.note(Outcome.VISIBLE)
                self._note_cause(verdict)
            # A read that will fail waits for no further rule, unless it may still fall back.
            will_fail = verdict.problems and verdict.is_fatal and not (source and source.fall_back)
            if will_fail or self._on_primary is not None:
                break
        return verdicts

    def _conclude(self, on_own_server: Sequence[Verdict]) -> None:
        """Raises the first problem that the policy does not accept, or else counts the read."""
        has_fallen_back = self._on_primary is not None
        verdicts = on_own_server if self._on_primary is None else self._on_primary
        unproven, has_needs = [], False
        for verdict in verdicts:
            verdict.remember()
            has_needs |= verdict.has_needs
            if verdict.problems:
                unproven.append(verdict)
            if verdict.has_tried_fallback:
                self._delay.note_failed_fallback()
        self._start.end()
        if unproven:
            self._raise_if_fatal(unproven)
            self._note_cause(unproven[0])
            # An unasked checkpoint is the reason only if there is no other.
            problems = (problem for one in unproven for problem in one.problems)
            self._count(min(problems, key=lambda one: one.mildness))
        # A connection to the primary is outside of the request's open transaction too.
        elif missed := [one for one in on_own_server if one.misses_own_transaction]:
            unprotected.count(Reason.OWN_TRANSACTION, missed[0].service, unprotected.UNCOMMITTED)
        elif not has_fallen_back and self._start.is_too_late:
            self._count_without_checkpoint()
        elif not has_fallen_back:
            self._start.note_evidence()
            if has_needs:
                self._delay.note_checked()

    def _raise_if_fatal(self, verdicts: Sequence[Verdict]) -> None:
        for verdict in verdicts:
            for problem in verdict.problems:
                if problem.is_fatal:
                    self._note_cause(verdict)
                    if problem.gap.remedy:
                        problem.error.add_note(problem.gap.remedy)
                    raise problem.error

    def _count(self, problem: Problem) -> None:
        """Counts the read. It logs a gap with a remedy once an hour, and others once a request."""
        shared, gap = read_state_of(self._session), problem.gap
        if problem.reason is Reason.OWN_WRITES and not gap.remedy:
            gap = EvidenceGap.BUDGET  # A crowd must not fill the log.
        is_expected = gap is EvidenceGap.BUDGET and self._start.is_during_start
        if is_expected or gap is EvidenceGap.DISTANT:
            evidence.count_silently(problem.reason)
            return
        warning = str(problem.error).removeprefix("nothing was read: ")
        is_first, shared.has_warned = not shared.has_warned, True
        if gap.remedy:
            warning += f". {gap.remedy}. Further such reads are only counted"
            is_first = once.is_first(gap, problem.service, hourly=True)
        warning = f"at {place_in_application()}, {warning}" if is_first else ""
        evidence.count(problem.reason, warning)

    def _count_without_checkpoint(self) -> None:
        """Counts a read outside of requests whose snapshot is older than any checkpoint."""
        if self._start.is_during_start:
            evidence.count_silently(Reason.NO_REQUEST)
        else:
            unprotected.count(Reason.NO_REQUEST, self._rules[0].service)

    # The span

    def _traced(self) -> tracing.Delay:
        delay = self._delay = tracing.delay(tracing.READ)
        if delay.is_traced:
            region = self._region() if tracing.has_spans() else ""
            delay.describe([one.service for one in self._rules], region, self._session.request_id)
            if self._source is not None:
                delay.name_server(self._source.system, self._source.server)
        return delay

    def _region(self) -> str:
        if self._cluster is not None:
            return str(self._cluster.client.region)
        return tracing.own_region({region for rule in self._rules for region in rule.regions})

    def _note_cause(self, verdict: Verdict) -> None:
        if verdict.cause is not None:
            self._delay.note_cause(verdict.cause, is_guess=verdict.is_guess)
