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

A *fresh* read must see all commits before the start of its request or `fresh()` block. No context
names those writes. A context that is full or unreadable also leaves writes *unnamed*. Before step
3, such a read gets a *checkpoint*: an empty write on the primary, whose marker stands for all
earlier commits.

The invariant: a read has evidence, raises an error, or is *counted*, which means that it increments
`rendezvous_reads_without_evidence_total`.

All reads of a request share one time limit. For example, with `timeout = 5` and a stuck replica, a
request's first read waits for 5 s, and its second read checks only once.

A `Session` is what this process knows about one request. A request can *follow* earlier requests
(`Session.earlier`), such as those in the user's cookie, and then needs their writes too. Code
outside of any request has a `ScriptSession`, for which `is_lasting` is true.

The same coroutines serve synchronous drivers: `resolved` awaits a result only if necessary, and
`run_now` runs a coroutine without an event loop.
"""

from __future__ import annotations

import os
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import replace
from functools import cache, lru_cache
from typing import TYPE_CHECKING, Any, NamedTuple

from rendezvous_raft.client import evidence
from rendezvous_raft.client.evidence import Reason
from rendezvous_raft.context import UNCONFIRMED, Session, current_session
from rendezvous_raft.errors import RendezvousError
from rendezvous_raft.protocol import horizon
from rendezvous_raft.protocol.ids import branch_prefix
from rendezvous_raft.system import clock, once
from rendezvous_raft.system.callers import place_in_application
from rendezvous_raft.tracking import missing_evidence, observations, startup_reads, unprotected
from rendezvous_raft.tracking.blocks import suppress
from rendezvous_raft.tracking.checkpoints import GRACE_S, CheckpointQueue
from rendezvous_raft.tracking.decision import Action, Evidence, EvidenceGap, Policy, Timing, decide
from rendezvous_raft.tracking.marker_checks import MarkerChecks
from rendezvous_raft.tracking.observations import Finding
from rendezvous_raft.tracking.read_source import (
    AbsenceReason,
    MissingTable,
    RuleSettings,
    SeenMarkers,
    Source,
    policy_of,
)
from rendezvous_raft.tracking.required_checkpoints import (
    CheckpointCause,
    CheckpointChoice,
    RequiredCheckpoint,
    ServerState,
    choose,
    strictest_of,
)
from rendezvous_raft.tracking.required_writes import (
    CheckpointWrites,
    ClusterAccess,
    NodeAnswers,
    RequiredWrites,
)
from rendezvous_raft.tracking.script_session import ScriptSession
from rendezvous_raft.tracking.sync_async import resolved, run_now
from rendezvous_raft.tracking.wait_budget import SharedReadState, WaitBudget, read_state_of
from rendezvous_raft.tracking.writes import recent_writes

if TYPE_CHECKING:
    from rendezvous_raft.client import AsyncClient, Client

PAUSE_SHARE = 0.2
"""The pause between two marker checks, as a share of the time that the read has waited."""
PAUSE_S_MIN = 0.001
"""The first pause. Without it, a waiting read would spin."""
PAUSE_S_MAX = 0.25
"""The longest pause, so that even a long wait ends soon after its write has arrived."""
STEADY_PAUSE_S = 0.007
"""The pauses stop growing here, so that a read notices its write within a few milliseconds."""
STEADY_CHECKS = 300
"""After this many steady pauses, the pauses grow again. That limits the load on a stuck replica."""
NODE_PAUSE_S_MIN = 0.05
"""The shortest wait at a node. A monitor's report ends that wait early, so shorter waits would only
add calls."""
LAGGING_S = 0.5
"""How long a request's reads keep falling back before they check their replica again. Otherwise
each of those reads would cost a marker check on the lagging replica."""
FREE_S = 0.1
"""Lag up to this time is ordinary. A read that can fail does not charge such a wait to its request,
because the many short waits of a long request would add up to an error."""
QUEUES_MAX = 1_000
"""Checkpoint queues that a `Reader` keeps. This bounds the memory if addresses keep changing."""

_Lacking = dict[str, AbsenceReason]
"""The branches whose markers a server lacks, each with the reason."""
_NO_TIME = Timing(limit_s=0.0, left_s=0.0, has_paused=True)
"""Makes `decide` say what a read does once it can wait no longer."""
_UNCOMMITTED = "no replica has an uncommitted write. Send such reads to the primary"
_fallbacks: Counter[str] = Counter()
_overdue = missing_evidence.ExpiringSet()
"""Hashes of a server and a cookie's markers for which a page has timed out. The user's next pages
need not stall for the same markers."""


def moved_reads() -> dict[str, int]:
    """Returns for each service how many reads of this process have fallen back to a primary."""
    return dict(_fallbacks)


class Reader:
    """Makes the reads of one instrumented library wait. Without clients, it is standalone."""

    def __init__(
        self,
        client: Client | None,
        async_client: AsyncClient | None,
        rules: Iterable[RuleSettings] = (),
    ) -> None:
        self._fresh_rules = [one for one in rules if one.fresh]
        self._queue_for = lru_cache(QUEUES_MAX)(lambda *_key: CheckpointQueue())
        # Log the number of counted reads periodically. Only instrumented processes need that,
        # because code that calls a client itself sees the outcome of each wait.
        evidence._totals.is_on = True  # noqa: SLF001 - the module is public, and this is not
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
        if session.earlier is not None or session.fresh_block is not None:
            return False
        if session.is_lasting and self._startup_session(session):
            return False
        for rule in self._fresh_rules:
            if rule.is_fresh_for(session):
                return False
        # `is_blank`: the request cannot have writes. `unnamed`: its markers omit some writes.
        return session.is_blank or (self.is_standalone and not (session.markers or session.unnamed))

    async def wait(
        self,
        rules: Iterable[RuleSettings],
        source: Source | None,
        *,
        is_async: bool,
        decides: bool = True,
    ) -> bool:
        """Returns when the read may go ahead. Without asyncio, the coroutine never suspends.

        Args:
            rules: The rules for the data of the read.
            source: None: the datastore has no markers to check for, so the monitors decide.
            is_async: Whether the driver is one for asyncio.
            decides: Whether this wait decides the read's outcome. With False, the caller only
                prepares the read, for example by choosing its server, and waits again before the
                query. A missing write fails or counts the read only in that last wait.

        Returns:
            Whether the read falls back. The caller must then wait again, on the primary.

        Raises:
            RendezvousError: Do not read.
        """
        session, has_fallen_back = current_session(), False
        if session is not None and not self.is_idle(session):
            read_state_of(session)
            rules, cluster, startup = tuple(rules), self._clusters[is_async], None
            if source is not None and (script := self._startup_session(session)):
                is_replica = await resolved(source.is_replica())
                startup = startup_reads.StartupRead(script, source, is_replica=is_replica)
            needs_checkpoint = startup is not None and startup.since_s is not None
            seen = source.witness if source and not (source.snapshot or needs_checkpoint) else None
            for rule in rules:
                # An earlier read on this connection may have found all that the request needs.
                if seen and rule.trust_connection and seen.is_settled(session, rule.service):
                    continue
                if self.observes:
                    if decides:
                        await self._observe(session, rule, source)
                    continue
                read = _Read(session, rule, cluster, startup, is_async=is_async, decides=decides)
                if source is None:
                    await read.wait_for_monitors()
                elif has_fallen_back := await read.wait(source, self._queue_for):
                    break
                if decides and read.problems:
                    read.conclude()
            if startup is not None:
                startup.end(rules, is_final=decides, has_fallen_back=has_fallen_back)
        snapshot = source.snapshot if source and decides and not has_fallen_back else None
        if snapshot and not snapshot.is_taken:
            snapshot.taken_s = clock.monotonic()
        return has_fallen_back

    def charge(self, began_s: float) -> None:
        """Charges the request's wait budgets for a failed fallback that began at `began_s`."""
        if (session := current_session()) is not None:
            shared, now_s = read_state_of(session), clock.monotonic()
            shared.budget.charge(began_s, now_s)
            shared.cookie_budget.charge(began_s, now_s)

    def sufficient_markers(self, session: Session, rule: RuleSettings) -> list[str] | None:
        """Returns the markers whose presence on the server is enough evidence for a read.

        A driver may send the marker check together with a read that it can repeat. If a marker is
        missing, the driver discards the result and calls `wait`. None: call `wait` at once.
        """
        if session.reads is not None or self.observes or not rule.trust_connection:
            return None  # After one wait, the request probably has to wait again.
        if session.is_lasting and self._startup_session(session):
            return None
        prefix, earlier = branch_prefix(rule.service), session.earlier
        if _fresh_since_s(session, rule) is not None or (earlier and earlier.is_cut):
            return None
        markers: list[str] = []
        for one in (session, *earlier.sessions) if earlier else (session,):
            # Unless nobody else knows its id (`is_private`), others may have written for a request.
            if one.unnamed or not (self.is_standalone or one.is_private):
                return None
            markers += one.markers
        return [branch_id for branch_id in markers if branch_id.startswith(prefix)]

    def has_shown_all(self, seen: SeenMarkers, session: Session, rule: RuleSettings) -> bool:
        """Returns whether earlier requests have found all that a read needs on its connection."""
        changes = session.changes
        if seen.is_pooled or (markers := self.sufficient_markers(session, rule)) is None:
            return False
        seen.serve(session)
        if is_shown := seen.found.issuperset(markers):
            seen.settled[rule.service] = changes
        return is_shown

    async def check_ahead(
        self, session: Session, rule: RuleSettings, source: Source, markers: Mapping[str, str]
    ) -> None:
        """Checks for markers without waiting. The connection remembers them for later reads."""
        await MarkerChecks(session, rule, source).absent(markers)

    def _startup_session(self, session: Session) -> ScriptSession | None:
        """Returns the session if it is that of a script, or of a server that is still starting."""
        if isinstance(session, ScriptSession) and session.is_starting and not self.observes:
            return session
        return None

    async def _observe(self, session: Session, rule: RuleSettings, source: Source | None) -> None:
        """Checks once for the context's markers, and records whether the read is stale."""
        requests, answers = _requests_of(session), session.reads.node_answers
        if source is None:
            if cluster := self._clusters[False]:
                _observe_at_node(cluster, requests, rule)
            return
        all_required = [RequiredWrites(one, rule, None, answers) for one in requests]
        wanted = {k: v for one in all_required for k, v in one.wanted(in_snapshot=False).items()}
        checks = MarkerChecks(session, rule, source)
        absent = await checks.absent(wanted)
        uncertainty = next(filter(None, (one.uncertainty() for one in all_required)), None)
        if uncertainty is None and _fresh_since_s(session, rule) is not None:
            uncertainty = missing_evidence.no_checkpoint(source.server, "an observer writes none")
        may_lag = AbsenceReason.LAGGING, AbsenceReason.UNCLEAR
        if lagging := [one for one in absent if absent[one] in may_lag]:
            cause, finding = f"{source.server} lacks the write {lagging[0]}", Finding.STALE
        elif await checks.misses_own_transaction():
            cause, finding = _UNCOMMITTED, Finding.STALE
        elif absent or uncertainty:
            error = uncertainty or f"{source.server} cannot show the write {next(iter(absent))}"
            cause, finding = str(error).removeprefix("nothing was read: "), Finding.UNKNOWN
        else:
            if wanted:
                observations.note(Finding.FRESH, rule.service)
            return
        observations.note(finding, rule.service, place_in_application(), cause)


def _observe_at_node(cluster: ClusterAccess, requests: list[Session], rule: RuleSettings) -> None:
    """Asks in the background whether the monitors have closed the branches that a read needs."""
    from rendezvous_raft.client import background  # noqa: PLC0415 - loads gRPC

    def ask() -> None:
        for request in requests:
            required = RequiredWrites(request, rule, cluster, NodeAnswers())
            if error := run_now(required.wait_for_monitors(0.0)):
                is_lagging = evidence.reason_of(error) is Reason.TIMEOUT
                finding = Finding.STALE if is_lagging else Finding.UNKNOWN
                observations.note(finding, rule.service, place, str(error))
                return
        observations.note(Finding.FRESH, rule.service)

    place = observations.place_for_later()
    background.run_in_thread(cluster.client, ask)


class _Problem(NamedTuple):
    """A request for whose writes a read has no evidence, and waits no longer."""

    required: RequiredWrites
    gap: EvidenceGap
    error: RendezvousError


class _Read:
    """The wait of one read for the data of one rule.

    The read has one `RequiredWrites` for its request, one for each earlier request that it follows,
    and one for its checkpoint. `wait` and `wait_for_monitors` collect those that stay without
    evidence in `problems`. `conclude` then raises an error or counts the read.
    """

    _source: Source
    _checks: MarkerChecks
    """Only `wait` sets these two, because `wait_for_monitors` uses no connection."""

    def __init__(
        self,
        session: Session,
        rule: RuleSettings,
        cluster: ClusterAccess | None,
        startup: startup_reads.StartupRead | None,
        *,
        is_async: bool,
        decides: bool,
    ) -> None:
        self._session, self._rule, self._is_async = session, rule, is_async
        self._decides, self._startup = decides, startup
        self._shared: SharedReadState = session.reads
        # `session.proceeds` says that every read of the request fails open.
        self._proceeds = session.proceeds or rule.on_timeout == "proceed"
        self._began_s = clock.monotonic()
        self._has_paused = self._has_tried_fallback = self._is_last_chance = False
        """`_is_last_chance` means that the read pauses only to ask the monitors once."""
        self._earlier = earlier = session.earlier
        self._cookie_limit_s = earlier.patience_s if earlier else None
        """How long the request waits for the writes in its cookie. None: it has no cookie."""
        answers = self._shared.node_answers
        self._required = [
            RequiredWrites(one, rule, None if self._is_passed_on(one) else cluster, answers)
            for one in _requests_of(session)
        ]
        self._repairs: list[RequiredWrites] = []
        """The requests that this read *repairs*: its checkpoint covers their unnamed writes."""
        self.problems: list[_Problem] = []

    async def wait(self, source: Source, queue_for: Callable[..., CheckpointQueue]) -> bool:
        """Runs the module's steps 1 to 4. Returns whether the read falls back to the primary."""
        checks = MarkerChecks(self._session, self._rule, source)
        self._source, self._checks = source, checks
        pending: Collection[RequiredWrites] = self._required
        changes, has_asked = self._session.changes, False
        added = None
        misses_own = await checks.misses_own_transaction()
        try:
            if (requirement := self._required_checkpoint()) is not None:
                added = await self._add_checkpoint(queue_for, requirement)
            for required in pending:
                if required.has_node:
                    is_on_primary = checks.is_on_primary(required.session.markers)
                    if required.may_have_more(is_on_primary=is_on_primary):
                        has_asked = True
                        await required.ask(self._left_s(required), is_blocked=False)
            if added is not None and (failure := added.checkpoint.failure):
                if not failure.is_silent:  # A fallback to an unresponsive primary would stall.
                    await self._decide(added, EvidenceGap.NO_CHECKPOINT)
                self._note_no_checkpoint(source.server, added)
            while blocked := await self._check_once(pending):
                await self._pause(blocked)
                pending = blocked
            if source.snapshot is not None:
                lacking = {one.required for one in self.problems}
                for required in (one for one in self._required if one not in lacking):
                    source.snapshot.covered.update(required.wanted(in_snapshot=True))
            for required in self._required:
                if uncertainty := required.uncertainty():
                    gap = required.gap_of(uncertainty)
                    # A node's failure alone causes no fallback if the context names all writes.
                    if not (uncertainty is required.error and required.is_complete):
                        await self._decide(required, gap)
                    self.problems.append(_Problem(required, gap, uncertainty))
        except _FellBack:
            _count_fallback(self._rule.service)
            self._note_use(added, has_fallen_back=True)
            if misses_own:  # A fallback connection is outside of that transaction too.
                unprotected.count(Reason.OWN_TRANSACTION, self._rule.service, _UNCOMMITTED)
            return True
        finally:
            self._charge()
        self._note_use(added, has_fallen_back=False)
        if misses_own and self._decides and not self.problems:
            unprotected.count(Reason.OWN_TRANSACTION, self._rule.service, _UNCOMMITTED)
        # If the markers alone were enough, later reads on this connection can skip their wait.
        can_settle = self._rule.trust_connection and not (checks.seen.is_pooled or source.snapshot)
        has_asked |= self._has_paused and any(one.has_node for one in self._required)
        if can_settle and not (self.problems or has_asked or misses_own):
            checks.seen.settle(self._session, self._rule.service, (), changes)
        return False

    async def wait_for_monitors(self) -> None:
        """Waits at the node until the branches are closed."""
        session, earlier = self._session, self._earlier
        for required in (one for one in self._required if not self._is_passed_on(one.session)):
            key = required.session, self._rule.service, ""
            # `awaited` lists the failed waits for a cookie's writes, which are not repeated.
            given_up = earlier.awaited if earlier and self._is_cookie(required) else set()
            left_s = self._left_s(required)
            if key not in given_up and (error := await required.wait_for_monitors(left_s)):
                self.problems.append(_Problem(required, required.gap_of(error), error))
                given_up.add(key)
        key = session, self._rule.service, ""
        # A fresh block and an incomplete cookie need a checkpoint, which this read cannot check.
        if session.fresh_block or (earlier and earlier.is_cut and key not in earlier.awaited):
            if earlier:
                earlier.awaited.add(key)  # A request counts an incomplete cookie only once.
            cause = CheckpointCause.FRESH if session.fresh_block else CheckpointCause.COOKIE
            required = CheckpointWrites(session, self._rule, cause)
            self._note_no_checkpoint(self._rule.service, required)
        self._has_paused = clock.monotonic() - self._began_s > FREE_S
        self._charge()

    def conclude(self) -> None:
        """Raises the first problem that the policy does not accept, or else counts the read."""
        for required, gap, error in self.problems:
            known = Evidence(gap=gap, is_cookie=self._is_cookie(required))
            if decide(known, self._policy(), _NO_TIME) is Action.FAIL:
                if gap in missing_evidence.REMEDIES:
                    error.add_note(missing_evidence.REMEDIES[gap])
                raise error
        required, gap, error = min(self.problems, key=lambda one: _is_optional(one.required))
        if self._startup is not None:
            self._startup.is_counted = True
        warning = str(error).removeprefix("nothing was read: ")
        is_first = not self._shared.has_warned
        if remedy := missing_evidence.REMEDIES.get(gap):
            warning += f". {remedy}. Further such reads are only counted"
            is_first = once.is_first(gap, self._rule.service, hourly=True)
        warning = f"at {place_in_application()}, {warning}" if is_first else ""
        reason = Reason.COOKIE if self._is_cookie(required) else evidence.reason_of(error)
        reason = Reason.NO_REQUEST if _is_optional(required) else reason
        evidence.count(reason or Reason.UNAVAILABLE, warning)
        self._shared.has_warned = True

    def _required_checkpoint(self) -> RequiredCheckpoint | None:
        """Returns why the read needs a checkpoint and how recent it must be, or None.

        It also adds the requests with unnamed writes to `_repairs`.
        """
        requirements = []
        if self._startup and (requirement := self._startup.required_checkpoint(self._rule)):
            requirements.append(requirement)
        if (since_s := _fresh_since_s(self._session, self._rule)) is not None:
            requirements.append(RequiredCheckpoint(CheckpointCause.FRESH, since_s))
        if self._earlier and self._earlier.is_cut:
            requirements.append(RequiredCheckpoint(CheckpointCause.COOKIE, self._session.began_s))
        for required in self._required:
            if (since_s := required.repair_since_s()) is not None:
                is_cookie = self._is_cookie(required)
                cause = CheckpointCause.COOKIE if is_cookie else CheckpointCause.CONTEXT
                requirements.append(RequiredCheckpoint(cause, since_s))
                self._repairs.append(required)
        return strictest_of(requirements) if requirements else None

    async def _add_checkpoint(
        self, queue_for: Callable[..., CheckpointQueue], requirement: RequiredCheckpoint
    ) -> CheckpointWrites | None:
        """Adds a checkpoint to the required writes, unless the read's server is the primary.

        Raises:
            _FellBack: The replica is known to lag, and the primary needs no checkpoint.
        """
        rule, added = self._rule, CheckpointWrites(self._session, self._rule, requirement.cause)
        if self._source.upstream is not None and rule.trust_connection:
            writer = self._source.upstream()
            # A forked process must not wait for a checkpoint that its parent has in flight.
            queue = queue_for(os.getpid(), writer.key, id(rule))
            state = self._server_state(queue)
            if (choice := choose(requirement, state)) is CheckpointChoice.ASK_ROLE:
                with suppress():
                    is_primary = await writer.is_primary(rule)
                choice = choose(requirement, state._replace(is_primary=is_primary))
            if choice is CheckpointChoice.NONE:
                for required in self._repairs:
                    required.note_repair()
                return None
            if choice is CheckpointChoice.FALL_BACK and await self._fall_back([added]):
                if not state.has_fallen_back:
                    self._checks.seen.lagging_until_s = clock.monotonic() + LAGGING_S
                raise _FellBack
            if choice is CheckpointChoice.KNOWN and state.known:
                checkpoint = state.known
            else:
                proceeds = self._proceeds or requirement.cause is CheckpointCause.COOKIE
                checkpoint = self._shared.checkpoints[queue] = await queue.take(
                    writer, rule, requirement.since_s, proceeds=proceeds, is_async=self._is_async
                )
                if checkpoint.failure is None:  # A slow commit must not use up the wait budget.
                    self._began_s = max(self._began_s, checkpoint.ended_s - FREE_S)
            added.use(checkpoint, queue)
        if added.checkpoint.failure is None:
            self._checks.checkpoints.add(added.checkpoint.branch_id)
            for required in self._repairs:
                required.note_repair()
        elif self._repairs and requirement.cause is not CheckpointCause.FRESH:
            return None  # `RequiredWrites.uncertainty` names the cause better.
        self._required.append(added)
        return added

    def _server_state(self, queue: CheckpointQueue) -> ServerState:
        now_s = clock.monotonic()
        return ServerState(
            now_s,
            snapshot_s=self._source.snapshot.taken_s if self._source.snapshot else None,
            known=self._shared.checkpoints.get(queue),
            has_fallen_back=now_s < self._checks.seen.lagging_until_s and self._can_fall_back(),
            is_lagging=queue.is_lagging(),
            falls_back_at_once=self._rule.when_late == "primary" and not self._rule.primary_after,
        )

    def _note_use(self, added: CheckpointWrites | None, *, has_fallen_back: bool) -> None:
        """Tells the queue whether the request's first read with a checkpoint has fallen back."""
        if added and added.queue and added.checkpoint is not self._shared.last_used:
            self._shared.last_used = added.checkpoint
            added.queue.note_use(has_fallen_back=has_fallen_back)

    def _note_no_checkpoint(self, server: str, required: CheckpointWrites) -> None:
        error = missing_evidence.no_checkpoint(server, required.checkpoint.failure)
        self.problems.append(_Problem(required, EvidenceGap.NO_CHECKPOINT, error))

    async def _check_once(
        self, pending: Collection[RequiredWrites]
    ) -> dict[RequiredWrites, _Lacking]:
        """Checks for the markers. Returns the writes that the read keeps waiting for."""
        by_request = {one: one.wanted(in_snapshot=self._checks.in_snapshot) for one in pending}
        wanted = {branch: origin for one in by_request.values() for branch, origin in one.items()}
        until_s = self._checks.seen.lagging_until_s
        was_lagging = until_s and clock.monotonic() < until_s and self._rule.when_late == "primary"
        if was_lagging and self._checks.unknown(wanted) and await self._fall_back(pending):
            raise _FellBack
        absent = await self._checks.absent(wanted)
        if not absent and self._source.hold is not None:
            absent = await self._checks.hold(wanted)
        if not (absent or any(one.needs_wait for one in pending)):
            return {}
        blocked = {}
        for required, own in by_request.items():
            lacking = {one: absent[one] for one in own if one in absent}
            if self._checks.in_snapshot and (stale := list(filter(required.has_marker, lacking))):
                error = missing_evidence.stale(self._source.server, stale[0])
                self.problems.append(_Problem(required, EvidenceGap.OLD_SNAPSHOT, error))
            elif (blockers := required.blockers(lacking)) or required.needs_wait:
                blocked[required] = {one: lacking[one] for one in blockers}
            else:
                self._note_unclear_server(required, lacking)
        for required, lacking in list(blocked.items()):
            if _grace_s(required) > 0 and self._checks.failure is None:
                continue
            gap = await self._gap(required, lacking)
            if await self._decide(required, gap, lacking) is not Action.WAIT:
                self._give_up(required, gap, blocked.pop(required))
        return blocked

    async def _gap(self, required: RequiredWrites, lacking: _Lacking) -> EvidenceGap:
        """Returns why these branches block the read."""
        if required.is_refused:
            return EvidenceGap.REFUSED
        awaited = [one for one in lacking if not self._stays_uncommitted(required, one)]
        if awaited == [UNCONFIRMED]:
            return EvidenceGap.OVERFLOW
        if lacking and isinstance(self._checks.failure, MissingTable) and required.names(lacking):
            return EvidenceGap.NO_TABLE
        if lacking and not awaited:
            return EvidenceGap.UNCOMMITTED
        if all(lacking[one] is AbsenceReason.UNCHECKED for one in awaited):
            return self._checks.gap_without_check()
        return await self._why_missing(required, awaited)

    async def _why_missing(self, required: RequiredWrites, awaited: list[str]) -> EvidenceGap:
        """Returns the likely reason why a check has not found these markers."""
        if isinstance(required, CheckpointWrites):
            if required.queue and (overdue := required.queue.overdue(required.checkpoint)):
                self._checks.checkpoints.update(overdue)
                if set(await self._checks.absent(dict.fromkeys(overdue, ""))) == set(overdue):
                    return EvidenceGap.OVERDUE
                required.queue.note_progress()
            return EvidenceGap.LAGGING
        if self._checks.seen.detached.issuperset(awaited):
            return EvidenceGap.DETACHED
        is_committed = required.names(awaited) and not required.session.others_open
        # Ordinary lag is not worth a question to the server.
        if is_committed and _age_s(awaited) > FREE_S and await self._checks.has_lost(awaited):
            return EvidenceGap.LOST
        is_overdue = self._is_cookie(required) and hash((self._source.server, *awaited)) in _overdue
        return EvidenceGap.OVERDUE if is_overdue else EvidenceGap.LAGGING

    def _stays_uncommitted(self, required: RequiredWrites, branch_id: str) -> bool:
        """Returns whether the transaction of a marker stays open while this read waits."""
        if self._is_cookie(required):
            return recent_writes.is_left_open(branch_id, is_async=self._is_async)
        return branch_id in required.session.callers_open

    async def _decide(
        self, required: RequiredWrites, gap: EvidenceGap, lacking: _Lacking | None = None
    ) -> Action:
        """Raises `_FellBack`, or returns what the read does on its own server.

        Without `lacking`, the gap concerns no particular branch, so no monitor can close it.
        """
        has_monitors = lacking is not None and required.monitors_can_confirm(lacking)
        known = Evidence(gap=gap, is_cookie=self._is_cookie(required), has_monitors=has_monitors)
        policy, timing = self._policy(), self._timing(required, lacking or ())
        # `staying` is the action without a fallback. It also applies if the fallback fails.
        staying = decide(known, policy, timing)
        # A read that waits only to ask the monitors once keeps its pause short.
        after_pause = decide(known, policy, replace(timing, has_paused=True))
        self._is_last_chance = staying is not after_pause
        action = decide(replace(known, can_fall_back=self._can_fall_back()), policy, timing)
        if action is Action.FALL_BACK and await self._fall_back([required]):
            self._checks.seen.lagging_until_s = clock.monotonic() + LAGGING_S
            raise _FellBack
        return staying

    def _can_fall_back(self) -> bool:
        return bool(self._source.move) and not self._source.snapshot and self._rule.trust_connection

    async def _fall_back(self, blockers: Collection[RequiredWrites]) -> bool:
        """Tries to send the read to the primary, and returns whether that has worked."""
        choose_primary = self._source.move
        if not (choose_primary and self._can_fall_back()) or all(map(_is_optional, blockers)):
            return False
        self._has_tried_fallback = True
        return await choose_primary(self._rule, max(map(self._left_s, blockers)))

    async def _pause(self, blocked: Mapping[RequiredWrites, _Lacking]) -> None:
        """Waits at the node if a monitor's report can unblock the read, and sleeps otherwise."""
        self._has_paused = True
        left_s = 0.0 if self._is_last_chance else max(min(map(self._left_s, blocked)), 0.0)
        left_s, waited_s = max(left_s, *map(_grace_s, blocked)), clock.monotonic() - self._began_s
        pause_s = min(max(PAUSE_SHARE * waited_s, PAUSE_S_MIN), PAUSE_S_MAX)
        for required, lacking in blocked.items():
            if required.monitors_can_confirm(lacking):
                await required.ask(left_s, is_blocked=True)
                if required.error is None and (required.blockers(lacking) or required.needs_wait):
                    pause_s = max(pause_s, NODE_PAUSE_S_MIN)
                    timeout_s = max(min(pause_s, left_s), PAUSE_S_MIN)
                    await required.wait(timeout_s, continues=pause_s < left_s)
                return
        pause_s = min(pause_s, max(STEADY_PAUSE_S, waited_s / STEADY_CHECKS))
        await resolved((clock.sleep_async if self._is_async else time.sleep)(min(pause_s, left_s)))
        for required in blocked:
            if required.may_have_more(is_on_primary=False):
                await required.ask(left_s, is_blocked=True)

    def _give_up(self, required: RequiredWrites, gap: EvidenceGap, lacking: _Lacking) -> None:
        """Notes the problem of a request for whose writes the read does not wait any longer."""
        first = next(iter(lacking), "of a request that the cluster no longer holds")
        is_unchecked = set(lacking.values()) == {AbsenceReason.UNCHECKED}
        limit_s, has_time = self._limit_s(required), self._left_s(required) > 0
        if gap is EvidenceGap.REFUSED and required.error:
            error = required.error
        elif is_unchecked and (not required.has_node or (self._checks.failure and has_time)):
            reason = Reason.UNAVAILABLE if required.error else Reason.CANNOT_KNOW
            cause = required.error or self._checks.failure
            error = missing_evidence.unseen(self._source.server, first, cause, reason)
        else:
            limit = f"its {limit_s:g} s for the writes of {self._rule.service}"
            detail = "" if has_time else f", and the request has used up {limit}"
            if gap is not EvidenceGap.LOST and required.is_closed(first):
                detail += f". {missing_evidence.UNWATCHED}"
            error = missing_evidence.missing(self._source.server, first, detail)
        is_lagging = gap is EvidenceGap.LAGGING
        if isinstance(required, CheckpointWrites):
            has_waited = is_lagging and clock.monotonic() - self._began_s >= limit_s
            if required.queue and (has_waited or gap is EvidenceGap.OVERDUE):
                required.queue.note_overdue(required.checkpoint, limit_s)
        # The age check keeps a forged context from marking a future write as overdue.
        elif is_lagging and self._is_cookie(required) and _age_s(lacking) >= limit_s:
            _overdue.add(hash((self._source.server, *lacking)))
            gap = EvidenceGap.OVERDUE
        self.problems.append(_Problem(required, gap, error))

    def _note_unclear_server(self, required: RequiredWrites, lacking: _Lacking) -> None:
        """Reports a server that lacks a write, but may hold other data."""
        server = self._source.server
        if nameless := [one for one in lacking if lacking[one] is AbsenceReason.PROBABLY_FOREIGN]:
            cause = "it holds other data, or it lags and its primary was flushed"
            error = missing_evidence.unseen(server, nameless[0], cause, Reason.CANNOT_KNOW)
            self.problems.append(_Problem(required, EvidenceGap.NAMELESS, error))
        if unclear := [one for one in lacking if lacking[one] is AbsenceReason.UNCLEAR]:
            error = missing_evidence.unwatched(server, unclear[0])
            self.problems.append(_Problem(required, EvidenceGap.UNWATCHED, error))
        # Later reads skip these markers. A wait that only chooses a server must not record that, or
        # the read's second wait would not count the read.
        if self._decides:
            self._checks.seen.foreign.update(nameless, unclear)

    def _policy(self) -> Policy:
        return policy_of(self._rule, request_proceeds=self._session.proceeds)

    def _timing(self, required: RequiredWrites, lacking: Iterable[str]) -> Timing:
        budgets, began_s = (self._shared.budget, self._shared.cookie_budget), self._began_s
        return Timing(
            limit_s=self._limit_s(required),
            left_s=self._left_s(required),
            waited_s=sum(one.spent_s(began_s) for one in budgets) + clock.monotonic() - began_s,
            age_s=_age_s(lacking),
            has_paused=self._has_paused,
        )

    def _is_passed_on(self, request: Session) -> bool:
        """Returns whether a session holds the markers of a cookie that a caller has passed on.

        Those markers arrive without their request ids, so no node can find their branches.
        """
        is_cookie = request is not self._session and self._cookie_limit_s is not None
        return is_cookie and request.request_id == self._session.request_id

    def _is_cookie(self, required: RequiredWrites) -> bool:
        """Returns whether the writes come from the user's cookie. No read fails for those."""
        if isinstance(required, CheckpointWrites):
            return required.cause is CheckpointCause.COOKIE
        return required.session is not self._session and self._cookie_limit_s is not None

    def _limit_s(self, required: RequiredWrites) -> float:
        if _is_optional(required):
            return min(self._rule.timeout, startup_reads.PATIENCE_S)
        limit_s = self._cookie_limit_s if self._is_cookie(required) else None
        return self._rule.timeout if limit_s is None else limit_s

    def _budget(self, required: RequiredWrites) -> WaitBudget:
        """Returns a wait's budget. Reads that fail closed have a separate one for cookies."""
        is_apart = self._is_cookie(required) and not self._proceeds
        return self._shared.cookie_budget if is_apart else self._shared.budget

    def _left_s(self, required: RequiredWrites) -> float:
        """Returns how long the read may still wait. A script's checkpoint has its own limit."""
        if isinstance(required, CheckpointWrites) and required.cause is CheckpointCause.STARTUP:
            return required.checkpoint.ended_s + self._limit_s(required) - clock.monotonic()
        spent_s = self._budget(required).spent_s(self._began_s) + clock.monotonic() - self._began_s
        return self._limit_s(required) - spent_s

    def _charge(self) -> None:
        """Charges the time of this read to the request's wait budgets."""
        if not (self._has_paused or self._has_tried_fallback):
            return
        now_s = clock.monotonic()
        # The many short waits of a script must not add up to a warning about a healthy replica.
        free_s = GRACE_S if self._session.is_lasting else 0.0 if self._proceeds else FREE_S
        is_free = now_s - self._began_s < free_s and not self.problems
        if not is_free or self._rule.primary_after:
            for budget in {self._budget(one) for one in self._required if not _is_optional(one)}:
                budget.charge(self._began_s, now_s)


class _FellBack(Exception):
    """Ends a wait because the read falls back to the primary."""


def _requests_of(session: Session) -> list[Session]:
    """Returns a request and the earlier requests that it follows, if they may have written."""
    earlier = session.earlier.sessions if session.earlier else ()
    return [one for one in (session, *earlier) if not one.is_blank]


def _fresh_since_s(session: Session, rule: RuleSettings) -> float | None:
    """Returns the moment up to which a read needs all commits. None: the read is not fresh."""
    if session.fresh_block is not None:
        return session.fresh_block.began_s
    return session.began_s if rule.fresh and rule.is_fresh_for(session) else None


def _is_optional(required: RequiredWrites) -> bool:
    """Returns whether this is a script's checkpoint, which the application has not asked for."""
    return isinstance(required, CheckpointWrites) and required.cause is CheckpointCause.STARTUP


def _grace_s(required: RequiredWrites) -> float:
    """Returns how much longer a read waits for a new checkpoint before it may fall back."""
    if isinstance(required, CheckpointWrites):
        return required.checkpoint.ended_s + GRACE_S - clock.monotonic()
    return 0.0


def _age_s(branch_ids: Iterable[str]) -> float:
    """Returns the age of the youngest branch id, or 0 if an id contains no time.

    The age depends on the writer's clock, so it may shorten a wait but is never evidence.
    """
    ulids = [horizon.split(one)[1] for one in branch_ids]
    return clock.time() - horizon.time_ms(max(ulids)) / 1_000 if ulids and all(ulids) else 0.0


def _count_fallback(service: str) -> None:
    _fallbacks[service] += 1
    if (counter := _fallback_counter()) is not None:
        counter.labels(service).inc()


@cache
def _fallback_counter() -> Any:
    return evidence.optional_counter(
        "rendezvous_moved_reads",
        "Reads that fell back to the primary because a replica lagged.",
        "service",
    )
