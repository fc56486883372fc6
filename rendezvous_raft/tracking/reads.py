"""Gathers the evidence for a read. The server that is read is the witness.

1. The request has no write for the data of this server: read, without any call.
2. This connection leads to the primary that has committed the writes: read.
3. Look for their markers on the connection, in the snapshot of the read. One look serves the rest
   of the request.
4. They are missing: name the gap, and do what `decision.py` says: wait, move, proceed or fail.

A fresh read, and one whose context is full or unreadable, also needs a marker that no context
names. Before step 3, it gets the checkpoint that `required_checkpoints.py` chooses.

The time for waiting and moving is one budget for the whole request.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cache
from typing import TYPE_CHECKING, Any, NamedTuple

from rendezvous_raft.client import evidence
from rendezvous_raft.client.evidence import Reason
from rendezvous_raft.context import UNCONFIRMED, Session, current_session
from rendezvous_raft.errors import RendezvousError
from rendezvous_raft.protocol import horizon
from rendezvous_raft.protocol.ids import branch_prefix
from rendezvous_raft.system import clock
from rendezvous_raft.system.callers import place_in_application
from rendezvous_raft.tracking import missing_evidence, observations, startup_reads, unprotected
from rendezvous_raft.tracking.blocks import suppress
from rendezvous_raft.tracking.checkpoints import GRACE_S, Checkpoint, Checkpoints, Line
from rendezvous_raft.tracking.decision import Action, Evidence, Gap, Policy, Timing, decide
from rendezvous_raft.tracking.marker_checks import Looks
from rendezvous_raft.tracking.observations import Finding
from rendezvous_raft.tracking.required_checkpoints import (
    Cause,
    Choice,
    Demand,
    Situation,
    choose,
    demand_of,
)
from rendezvous_raft.tracking.required_writes import Asked, CheckpointNeeds, Cluster, Needs
from rendezvous_raft.tracking.script_session import LastingSession
from rendezvous_raft.tracking.sources import (
    Absence,
    MissingTable,
    NoCheckpoint,
    Rule,
    Source,
    Witness,
    policy_of,
)
from rendezvous_raft.tracking.sync_async import resolved, run_now
from rendezvous_raft.tracking.wait_budget import Budget, Memory, memory_of
from rendezvous_raft.tracking.writes import ledger

if TYPE_CHECKING:
    from rendezvous_raft.client import AsyncClient, Client

PAUSE_SHARE = 0.2
"""The pause between two looks, as a share of the time that the read has waited."""
PAUSE_S_MIN = 0.001
PAUSE_S_MAX = 0.25
STEADY_PAUSE_S = 0.007
"""Where the pauses stop growing. On average, a read notices a write half of this time late."""
STEADY_LOOKS = 300
"""After so many of these pauses, they grow again, so that a long wait needs few more looks."""
NODE_PAUSE_S_MIN = 0.05
"""The shortest pause that a read spends in a wait at its node, which the monitors can end."""
LATE_S = 0.5
"""How long the reads of a request stay on the primary before they try their replica again."""
FREE_S = 0.1
"""A shorter wait is ordinary replication. It does not bring a long request closer to an error."""

_NO_TIME = Timing(limit_s=0.0, left_s=0.0, has_paused=True)
_IMPOSSIBLE = Checkpoint(0.0, 0.0, failure=NoCheckpoint("this read cannot look for markers"))
_UNCOMMITTED = "no replica has an uncommitted write. Send such reads to the primary"
_moves: Counter[str] = Counter()
_overdue = missing_evidence.Recent()
"""A hash of each server and markers of a cookie for which a page has waited in vain."""


def moved_reads() -> dict[str, int]:
    """Returns for each service how many reads this process has moved to a primary."""
    return dict(_moves)


class Reader:
    """Lets the reads of one instrumentor wait. Without clients, it is standalone."""

    def __init__(
        self, client: Client | None, async_client: AsyncClient | None, rules: Iterable[Rule] = ()
    ) -> None:
        self._fresh_rules = [one for one in rules if one.fresh]
        self._checkpoints = Checkpoints()
        # The callers of a bare client get each outcome, so only instrumented processes log totals.
        evidence._totals.is_on = True  # noqa: SLF001 - the module is public, and this is not
        self._clusters = [
            None if one is None else Cluster(one, is_async=one is async_client)
            for one in (client, async_client)
        ]
        self.is_standalone = client is None
        self.observes = observations.is_on()
        """Whether reads only report what they find, and neither wait, move nor fail."""

    def is_idle(self, session: Session) -> bool:
        """Returns whether no read of the request has anything to wait for."""
        if session.earlier is not None or session.fresh_block is not None:
            return False
        if session.is_lasting and self._starting(session):
            return False
        for rule in self._fresh_rules:
            if rule.is_fresh_for(session):
                return False
        return session.is_blank or (self.is_standalone and not (session.markers or session.unnamed))

    async def wait(
        self, rules: Iterable[Rule], source: Source | None, *, is_async: bool, decides: bool = True
    ) -> bool:
        """Returns when the read may go ahead. Without asyncio, the coroutine never suspends.

        Args:
            rules: The rules for the data of the read.
            source: None: the datastore has no markers to look for, so the monitors decide.
            is_async: Whether the driver is one for asyncio.
            decides: False: the caller only chooses a server. A read without evidence neither fails
                nor is counted, because it waits again when it is sent.

        Returns:
            Whether `source.move` has chosen another server, which needs its own wait.

        Raises:
            RendezvousError: Do not read.
        """
        session = current_session()
        if session is not None and not self.is_idle(session):
            memory_of(session)
            rules, start = tuple(rules), None
            if source is not None and (lasting := self._starting(session)):
                is_replica = await resolved(source.is_replica())
                start = startup_reads.StartingRead(lasting, source, is_replica=is_replica)
            has_moved = await self._wait(
                session, rules, source, start, is_async=is_async, decides=decides
            )
            if start is not None:
                start.end(rules, is_final=decides, has_moved=has_moved)
            if has_moved:
                return True
        if decides and source and source.snapshot and not source.snapshot.is_taken:
            source.snapshot.taken_s = clock.monotonic()
        return False

    def charge(self, began_s: float) -> None:
        """Charges the current request for the time since then, in which a primary was silent."""
        if (session := current_session()) is not None:
            memory, now_s = memory_of(session), clock.monotonic()
            memory.budget.charge(began_s, now_s)
            memory.cookie_budget.charge(began_s, now_s)

    def sufficient_markers(self, session: Session, rule: Rule) -> list[str] | None:
        """Returns markers that are evidence for a read, if a look on its connection finds them all.

        A driver may send that look together with a read that it can repeat. If the look finds less,
        it discards the result, and calls `wait`. None: call `wait` at once.
        """
        if session.reads is not None or self.observes or not rule.trust_connection:
            return None  # after one wait, the request probably has to wait again
        if session.is_lasting and self._starting(session):
            return None
        prefix, earlier = branch_prefix(rule.service), session.earlier
        if _fresh_since_s(session, rule) is not None or (earlier and earlier.is_cut):
            return None
        markers: list[str] = []
        for one in (session, *earlier.sessions) if earlier else (session,):
            if one.unnamed or not (self.is_standalone or one.is_private):
                return None
            markers += one.markers
        return [branch_id for branch_id in markers if branch_id.startswith(prefix)]

    def has_shown_all(self, witness: Witness, session: Session, rule: Rule) -> bool:
        """Returns whether earlier requests have found all that a read needs on its connection."""
        changes = session.changes
        if witness.is_pooled or (markers := self.sufficient_markers(session, rule)) is None:
            return False
        witness.serve(session)
        if is_shown := witness.found.issuperset(markers):
            witness.settled[rule.service] = changes
        return is_shown

    async def look_ahead(
        self, session: Session, rule: Rule, source: Source, markers: Mapping[str, str]
    ) -> None:
        """Looks once, so that the witness of the source knows these markers for later reads."""
        await Looks(session, rule, source).absent(markers)

    def _starting(self, session: Session) -> LastingSession | None:
        if isinstance(session, LastingSession) and session.is_starting and not self.observes:
            return session
        return None

    async def _wait(
        self,
        session: Session,
        rules: Sequence[Rule],
        source: Source | None,
        start: startup_reads.StartingRead | None,
        *,
        is_async: bool,
        decides: bool,
    ) -> bool:
        """Waits for the data of each rule in turn. Returns whether the read has moved."""
        needs_more = start is not None and start.since_s is not None
        witness = source.witness if source and not (source.snapshot or needs_more) else None
        for rule in rules:
            if witness and rule.trust_connection and witness.is_settled(session, rule.service):
                continue
            if self.observes:
                if decides:
                    await self._observe(session, rule, source)
                continue
            cluster = self._clusters[is_async]
            read = _Read(session, rule, cluster, start, is_async=is_async, decides=decides)
            if source is None:
                await read.wait_for_monitors()
            elif await read.wait(source, self._checkpoints):
                return True
            if decides and read.problems:
                read.conclude()
        return False

    async def _observe(self, session: Session, rule: Rule, source: Source | None) -> None:
        """Looks once for the markers that the context names. No node can delay the read."""
        earlier = session.earlier.sessions if session.earlier else ()
        requests = [one for one in (session, *earlier) if not one.is_blank]
        if source is None:
            place = observations.place_for_later()
            _observe_at_node(self._clusters[False], requests, rule, place)
            return
        all_needs = [Needs(one, rule, None, session.reads.asked) for one in requests]
        wanted = {k: v for one in all_needs for k, v in one.wanted(in_snapshot=False).items()}
        looks = Looks(session, rule, source)
        absent = await looks.absent(wanted)
        doubt = next(filter(None, (one.doubt() for one in all_needs)), None)
        if doubt is None and _fresh_since_s(session, rule) is not None:
            doubt = missing_evidence.no_checkpoint(source.server, "an observer writes none")
        if late := [one for one in absent if absent[one] in {Absence.LATE, Absence.UNCLEAR}]:
            cause = f"{source.server} lacks the write {late[0]}"
            finding = Finding.STALE
        elif await looks.misses_own_transaction():
            cause, finding = _UNCOMMITTED, Finding.STALE
        elif absent or doubt:
            cause = str(doubt or f"{source.server} cannot show the write {next(iter(absent))}")
            cause = cause.removeprefix("nothing was read: ")
            finding = Finding.UNKNOWN
        else:
            if wanted:
                observations.note(Finding.FRESH, rule.service)
            return
        observations.note(finding, rule.service, place_in_application(), cause)


def _observe_at_node(
    cluster: Cluster | None, requests: Iterable[Session], rule: Rule, place: str
) -> None:
    """Asks in the background whether the monitors have closed the branches that a read needs."""
    from rendezvous_raft.client import background  # noqa: PLC0415 - loads gRPC

    def ask() -> None:
        for request in requests:
            if error := run_now(Needs(request, rule, cluster, Asked()).wait_for_monitors(0.0)):
                is_late = evidence.reason_of(error) is Reason.TIMEOUT
                finding = Finding.STALE if is_late else Finding.UNKNOWN
                observations.note(finding, rule.service, place, str(error))
                return
        observations.note(Finding.FRESH, rule.service)

    if cluster is not None:
        background.run_in_thread(cluster.client, ask)


class _Problem(NamedTuple):
    """A request for whose writes a read has no evidence, and waits no longer."""

    needs: Needs
    gap: Gap
    error: RendezvousError


class _Read:
    """One read of the data of one rule."""

    def __init__(
        self,
        session: Session,
        rule: Rule,
        cluster: Cluster | None,
        start: startup_reads.StartingRead | None,
        *,
        is_async: bool,
        decides: bool,
    ) -> None:
        self._session, self._rule, self._is_async = session, rule, is_async
        self._decides, self._start = decides, start
        self._memory: Memory = session.reads
        self._proceeds = session.proceeds or rule.on_timeout == "proceed"
        self._began_s = clock.monotonic()
        self._has_paused = self._has_tried_move = self._is_last_chance = False
        self._earlier = earlier = session.earlier
        requests = (session, *earlier.sessions) if earlier else (session,)
        self._needs = [
            Needs(one, rule, None if self._is_passed_on(one) else cluster, self._memory.asked)
            for one in requests
            if not one.is_blank
        ]
        self._repairs: list[Needs] = []
        """The requests whose unnamed writes a checkpoint covers."""
        self.problems: list[_Problem] = []

    async def wait(self, source: Source, checkpoints: Checkpoints) -> bool:
        """Steps 1 to 4. Returns whether the read has moved."""
        looks = Looks(self._session, self._rule, source)
        pending: Collection[Needs] = self._needs
        changes, has_asked = self._session.changes, False
        added = None
        misses_own = await looks.misses_own_transaction()
        try:
            if (demand := self._demand()) is not None:
                added = await self._add_checkpoint(source, looks, checkpoints, demand)
            for needs in pending:
                if needs.has_node:
                    is_on_primary = looks.is_on_primary(needs.session.markers)
                    if needs.may_have_more(is_on_primary=is_on_primary):
                        has_asked = True
                        await needs.ask(self._left_s(needs), is_blocked=False)
            if added is not None and (failure := added.checkpoint.failure):
                if not failure.is_silent:
                    await self._act(source, looks, added, self._evidence(added, Gap.NO_CHECKPOINT))
                self._note_no_checkpoint(source.server, added)
            while blocked := await self._round(source, looks, pending):
                await self._pause(blocked)
                pending = blocked
            if source.snapshot is not None:
                lacking = {one.needs for one in self.problems}
                for needs in (one for one in self._needs if one not in lacking):
                    source.snapshot.covered.update(needs.wanted(in_snapshot=True))
            for needs in self._needs:
                if doubt := needs.doubt():
                    gap = needs.gap_of(doubt)
                    if not (doubt is needs.error and needs.is_complete):
                        await self._act(source, looks, needs, self._evidence(needs, gap))
                    self.problems.append(_Problem(needs, gap, doubt))
        except _Moved:
            _count_move(self._rule.service)
            self._note_use(added, has_moved=True)
            if misses_own:  # Our connection to the primary is outside of that transaction too.
                unprotected.count(Reason.OWN_TRANSACTION, self._rule.service, _UNCOMMITTED)
            return True
        finally:
            self._charge()
        self._note_use(added, has_moved=False)
        if misses_own and self._decides and not self.problems:
            unprotected.count(Reason.OWN_TRANSACTION, self._rule.service, _UNCOMMITTED)
        is_lasting = self._rule.trust_connection and not (
            looks.witness.is_pooled or source.snapshot
        )
        has_asked |= self._has_paused and (
            added is None or any(one.has_node for one in self._needs)
        )
        if is_lasting and not (self.problems or has_asked or misses_own):
            looks.witness.settle(self._session, self._rule.service, (), changes)
        return False

    async def wait_for_monitors(self) -> None:
        """Waits at the node until the branches are closed."""
        for needs in (one for one in self._needs if not self._is_passed_on(one.session)):
            key = needs.session, self._rule.service, ""
            given_up = self._earlier.awaited if self._earlier and self._is_cookie(needs) else set()
            if key not in given_up and (
                error := await needs.wait_for_monitors(self._left_s(needs))
            ):
                self.problems.append(_Problem(needs, needs.gap_of(error), error))
                given_up.add(key)
        is_cookie, earlier = self._session.fresh_block is None, self._earlier
        key = self._session, self._rule.service, ""
        if not is_cookie or (earlier and earlier.is_cut and key not in earlier.awaited):
            if earlier:
                earlier.awaited.add(key)  # As for its named writes, a cookie counts once.
            cause = Cause.COOKIE if is_cookie else Cause.FRESH
            needs = CheckpointNeeds(self._session, self._rule, None, _IMPOSSIBLE, cause)
            self._note_no_checkpoint(self._rule.service, needs)
        self._has_paused = clock.monotonic() - self._began_s > FREE_S
        self._charge()

    def conclude(self) -> None:
        """Raises the first problem that the policy does not accept, or else counts the read."""
        for needs, gap, error in self.problems:
            if decide(self._evidence(needs, gap), self._policy(), _NO_TIME) is Action.FAIL:
                if gap in missing_evidence.REMEDIES:
                    error.add_note(missing_evidence.REMEDIES[gap])
                raise error
        needs, gap, error = next(
            (one for one in self.problems if not _is_optional(one.needs)), self.problems[0]
        )
        warning = str(error).removeprefix("nothing was read: ")
        remedy = f". {missing_evidence.REMEDIES[gap]}" if gap in missing_evidence.REMEDIES else ""
        if self._start is not None:
            self._start.is_counted = True
        if remedy:
            remedy += ". Further such reads are only counted"
            is_news = missing_evidence.reported.add((gap, self._rule.service))
        else:
            is_news = not self._memory.has_warned
        warning = f"at {place_in_application()}, {warning}{remedy}" if is_news else ""
        reason = Reason.COOKIE if self._is_cookie(needs) else evidence.reason_of(error)
        reason = Reason.NO_REQUEST if _is_optional(needs) else reason
        evidence.count(reason or Reason.UNAVAILABLE, warning)
        self._memory.has_warned = True

    def _demand(self) -> Demand | None:
        """Returns what the read needs of a checkpoint, and notes the requests that it repairs."""
        demands = []
        if self._start is not None and (demand := self._start.demand(self._rule)):
            demands.append(demand)
        if (since_s := _fresh_since_s(self._session, self._rule)) is not None:
            demands.append(Demand(Cause.FRESH, since_s))
        if self._earlier and self._earlier.is_cut:
            demands.append(Demand(Cause.COOKIE, self._session.began_s))
        for needs in self._needs:
            if (since_s := needs.repair_since_s()) is not None:
                cause = Cause.COOKIE if self._is_cookie(needs) else Cause.CONTEXT
                demands.append(Demand(cause, since_s))
                self._repairs.append(needs)
        return demand_of(demands) if demands else None

    async def _add_checkpoint(
        self, source: Source, looks: Looks, checkpoints: Checkpoints, demand: Demand
    ) -> CheckpointNeeds | None:
        """Adds a checkpoint to the needs of the read, unless its server is the primary.

        Raises:
            _Moved: The replica is known to be late, and the primary needs no checkpoint.
        """
        rule, line, checkpoint = self._rule, None, _IMPOSSIBLE
        if source.upstream is not None and rule.trust_connection:
            line = checkpoints.line(upstream := source.upstream(), rule)
            situation = self._situation(source, looks, line)
            if (choice := choose(demand, situation)) is Choice.ASK_ROLE:
                with suppress():
                    is_primary = await upstream.is_primary(rule)
                choice = choose(demand, situation._replace(is_primary=is_primary))
            if choice is Choice.NONE:
                for needs in self._repairs:
                    needs.note_repair()
                return None
            if choice is Choice.MOVE:
                await self._move_early(source, looks, has_moved=situation.has_moved)
            if choice is Choice.KNOWN and situation.known:
                checkpoint = situation.known
            else:
                proceeds = self._proceeds or demand.cause is Cause.COOKIE
                checkpoint = self._memory.checkpoints[line] = await line.take(
                    upstream, rule, demand.since_s, proceeds=proceeds, is_async=self._is_async
                )
                if checkpoint.failure is None:  # A distant primary leaves the replica its time.
                    self._began_s = max(self._began_s, checkpoint.ended_s - FREE_S)
        if checkpoint.failure is None:
            looks.checkpoints.add(checkpoint.branch_id)
            for needs in self._repairs:
                needs.note_repair()
        elif self._repairs and demand.cause is not Cause.FRESH:
            return None  # The doubt about the context names the cause better.
        added = CheckpointNeeds(self._session, rule, line, checkpoint, demand.cause)
        self._needs.append(added)
        return added

    def _situation(self, source: Source, looks: Looks, line: Line) -> Situation:
        now_s = clock.monotonic()
        return Situation(
            now_s,
            snapshot_s=source.snapshot.taken_s if source.snapshot else None,
            known=self._memory.checkpoints.get(line),
            has_moved=now_s < looks.witness.late_until_s and self._can_move(source),
            is_late=line.is_late(),
            moves_at_once=self._rule.when_late == "primary" and not self._rule.primary_after,
        )

    async def _move_early(self, source: Source, looks: Looks, *, has_moved: bool) -> None:
        """Raises `_Moved`, unless the read has to stay and needs its checkpoint after all."""
        needs = CheckpointNeeds(self._session, self._rule, None, _IMPOSSIBLE, Cause.FRESH)
        if await self._move(source, [needs]):
            if not has_moved:
                looks.witness.late_until_s = clock.monotonic() + LATE_S
            raise _Moved

    def _note_use(self, added: CheckpointNeeds | None, *, has_moved: bool) -> None:
        """Tells a line what became of the request's first read with one of its checkpoints."""
        if added and added.line and added.checkpoint is not self._memory.last_used:
            self._memory.last_used = added.checkpoint
            added.line.note_use(has_moved=has_moved)

    def _note_no_checkpoint(self, server: str, needs: CheckpointNeeds) -> None:
        error = missing_evidence.no_checkpoint(server, needs.checkpoint.failure)
        self.problems.append(_Problem(needs, Gap.NO_CHECKPOINT, error))

    async def _round(
        self, source: Source, looks: Looks, pending: Collection[Needs]
    ) -> dict[Needs, dict[str, Absence]]:
        """Looks once. Returns the requests that still block the read, each with its blockers."""
        by_request = {one: one.wanted(in_snapshot=looks.in_snapshot) for one in pending}
        wanted = {branch: origin for one in by_request.values() for branch, origin in one.items()}
        until_s = looks.witness.late_until_s
        was_late = until_s and clock.monotonic() < until_s and self._rule.when_late == "primary"
        if was_late and looks.unknown(wanted) and await self._move(source, pending):
            raise _Moved
        absent = await looks.absent(wanted)
        if not absent and source.hold is not None:
            absent = await looks.hold(wanted)
        if not (absent or any(one.needs_wait for one in pending)):
            return {}
        blocked = {}
        for needs, own in by_request.items():
            lacking = {one: absent[one] for one in own if one in absent}
            if looks.in_snapshot and (stale := list(filter(needs.has_marker, lacking))):
                error = missing_evidence.stale(source.server, stale[0])
                self.problems.append(_Problem(needs, Gap.OLD_SNAPSHOT, error))
            elif (blockers := needs.blockers(lacking)) or needs.needs_wait:
                blocked[needs] = {one: lacking[one] for one in blockers}
            else:
                self._note_unwatched(source, looks, needs, lacking)
        for needs, lacking in list(blocked.items()):
            if _grace_s(needs) > 0 and looks.failure is None:
                continue
            gap = await self._gap(source, looks, needs, lacking)
            has_monitors = needs.has_node and Absence.LATE not in lacking.values()
            known = self._evidence(needs, gap, has_monitors=has_monitors)
            if await self._act(source, looks, needs, known, lacking) is not Action.WAIT:
                self._give_up(source, looks, needs, gap, blocked.pop(needs))
        return blocked

    async def _gap(
        self, source: Source, looks: Looks, needs: Needs, lacking: Mapping[str, Absence]
    ) -> Gap:
        """Returns why these branches block the read."""
        if needs.is_mistaken:
            return Gap.REFUSED
        awaited = [one for one in lacking if not self._waits_for_us(needs, one)]
        if awaited == [UNCONFIRMED]:
            return Gap.OVERFLOW
        if lacking and isinstance(looks.failure, MissingTable) and needs.names(lacking):
            return Gap.NO_TABLE
        if lacking and not awaited:
            return Gap.UNCOMMITTED
        if all(lacking[one] is Absence.NO_LOOK for one in awaited):
            return looks.gap_without_look()
        return await self._why_missing(source, looks, needs, awaited)

    async def _why_missing(
        self, source: Source, looks: Looks, needs: Needs, awaited: list[str]
    ) -> Gap:
        """Returns the likely reason why a look has not found these markers."""
        if isinstance(needs, CheckpointNeeds):
            if needs.line and (overdue := dict.fromkeys(needs.line.overdue, "")):
                looks.checkpoints.update(overdue)
                if len(await looks.absent(overdue)) == len(overdue):
                    return Gap.OVERDUE
                needs.line.note_progress()
            return Gap.LATE
        if looks.witness.detached.issuperset(awaited):
            return Gap.DETACHED
        is_committed = needs.names(awaited) and not needs.session.others_open
        # Ordinary lag is not worth a question to the server.
        if is_committed and _age_s(awaited) > FREE_S and await looks.has_lost(awaited):
            return Gap.LOST
        is_overdue = self._is_cookie(needs) and hash((source.server, *awaited)) in _overdue
        return Gap.OVERDUE if is_overdue else Gap.LATE

    def _waits_for_us(self, needs: Needs, branch_id: str) -> bool:
        """Returns whether the transaction of a marker stays open while this read waits."""
        if self._is_cookie(needs):
            return ledger.is_left_open(branch_id, is_async=self._is_async)
        return branch_id in needs.session.callers_open

    async def _act(
        self,
        source: Source,
        looks: Looks,
        needs: Needs,
        known: Evidence,
        lacking: Iterable[str] = (),
    ) -> Action:
        """Returns the decision for a read that stays on its server, or raises `_Moved`."""
        policy, timing = self._policy(), self._timing(needs, lacking)
        staying = decide(known, policy, timing)
        self._is_last_chance = staying is not decide(
            known, policy, replace(timing, has_paused=True)
        )
        action = decide(replace(known, can_move=self._can_move(source)), policy, timing)
        if action is Action.MOVE and await self._move(source, [needs]):
            looks.witness.late_until_s = clock.monotonic() + LATE_S
            raise _Moved
        return staying

    def _can_move(self, source: Source) -> bool:
        return source.move is not None and not source.snapshot and self._rule.trust_connection

    async def _move(self, source: Source, blockers: Collection[Needs]) -> bool:
        if source.move is None or not self._can_move(source) or all(map(_is_optional, blockers)):
            return False
        self._has_tried_move = True
        return await source.move(self._rule, max(map(self._left_s, blockers)))

    async def _pause(self, blocked: Mapping[Needs, Mapping[str, Absence]]) -> None:
        """Lets time pass: in a wait at the node if the monitors can end it, or else asleep."""
        self._has_paused = True
        left_s = 0.0 if self._is_last_chance else max(min(map(self._left_s, blocked)), 0.0)
        left_s, waited_s = max(left_s, *map(_grace_s, blocked)), clock.monotonic() - self._began_s
        pause_s = min(max(PAUSE_SHARE * waited_s, PAUSE_S_MIN), PAUSE_S_MAX)
        for needs, lacking in blocked.items():
            if needs.has_node and Absence.LATE not in lacking.values():
                await needs.ask(left_s, is_blocked=True)
                if needs.error is None and (needs.blockers(lacking) or needs.needs_wait):
                    pause_s = max(pause_s, NODE_PAUSE_S_MIN)
                    timeout_s = max(min(pause_s, left_s), PAUSE_S_MIN)
                    await needs.wait(timeout_s, continues=pause_s < left_s)
                return
        pause_s = min(pause_s, max(STEADY_PAUSE_S, waited_s / STEADY_LOOKS))
        await resolved((clock.sleep_async if self._is_async else time.sleep)(min(pause_s, left_s)))
        for needs in blocked:
            if needs.may_have_more(is_on_primary=False):
                await needs.ask(left_s, is_blocked=True)

    def _give_up(
        self, source: Source, looks: Looks, needs: Needs, gap: Gap, lacking: Mapping[str, Absence]
    ) -> None:
        """Notes the problem of a request for whose writes the read does not wait any longer."""
        first = next(iter(lacking), "of a request that the cluster no longer holds")
        is_blind = set(lacking.values()) == {Absence.NO_LOOK}
        limit_s, has_time = self._limit_s(needs), self._left_s(needs) > 0
        if gap is Gap.REFUSED and needs.error:
            error = needs.error
        elif is_blind and (not needs.has_node or (looks.failure and has_time)):
            reason = Reason.UNAVAILABLE if needs.error else Reason.CANNOT_KNOW
            error = missing_evidence.unseen(
                source.server, first, needs.error or looks.failure, reason
            )
        else:
            detail = (
                ""
                if has_time
                else (
                    f", and the request has used up its {limit_s:g} s for the writes of"
                    f" {self._rule.service}"
                )
            )
            if gap is not Gap.LOST and needs.is_closed(first):
                detail += f". {missing_evidence.UNWATCHED}"
            error = missing_evidence.missing(source.server, first, detail)
        if isinstance(needs, CheckpointNeeds):
            has_waited = gap is Gap.LATE and clock.monotonic() - self._began_s >= limit_s
            if needs.line and (has_waited or gap is Gap.OVERDUE):
                needs.line.note_overdue(first, limit_s)
        # The age keeps a context from spoiling the wait for a write that is yet to be made.
        elif gap is Gap.LATE and self._is_cookie(needs) and _age_s(lacking) >= limit_s:
            _overdue.add(hash((source.server, *lacking)))
            gap = Gap.OVERDUE
        self.problems.append(_Problem(needs, gap, error))

    def _note_unwatched(
        self, source: Source, looks: Looks, needs: Needs, lacking: Mapping[str, Absence]
    ) -> None:
        """Reports a server that lacks a write, but may hold other data."""
        if nameless := [one for one in lacking if lacking[one] is Absence.PROBABLY_FOREIGN]:
            cause = "it holds other data, or it lags and its primary was flushed"
            error = missing_evidence.unseen(source.server, nameless[0], cause, Reason.CANNOT_KNOW)
            self.problems.append(_Problem(needs, Gap.NAMELESS, error))
            if self._decides:
                looks.witness.foreign.update(nameless)
        if unclear := [one for one in lacking if lacking[one] is Absence.UNCLEAR]:
            if self._decides:  # or the wait that follows would not count the read
                looks.witness.foreign.update(unclear)
            error = missing_evidence.unwatched(source.server, unclear[0])
            self.problems.append(_Problem(needs, Gap.UNWATCHED, error))

    def _evidence(self, needs: Needs, gap: Gap, *, has_monitors: bool = False) -> Evidence:
        return Evidence(gap=gap, is_cookie=self._is_cookie(needs), has_monitors=has_monitors)

    def _policy(self) -> Policy:
        return policy_of(self._rule, request_proceeds=self._session.proceeds)

    def _timing(self, needs: Needs, lacking: Iterable[str]) -> Timing:
        budgets, began_s = (self._memory.budget, self._memory.cookie_budget), self._began_s
        return Timing(
            limit_s=self._limit_s(needs),
            left_s=self._left_s(needs),
            waited_s=sum(one.spent_s(began_s) for one in budgets) + clock.monotonic() - began_s,
            age_s=_age_s(lacking),
            has_paused=self._has_paused,
        )

    def _is_passed_on(self, request: Session) -> bool:
        """Returns whether these are a cookie's markers from a context, without their requests.

        A node knows branches only by their request, so it cannot vouch for them.
        """
        earlier, own = self._earlier, self._session
        is_cookie = request is not own and earlier is not None and earlier.patience_s is not None
        return is_cookie and request.request_id == own.request_id

    def _is_cookie(self, needs: Needs) -> bool:
        if isinstance(needs, CheckpointNeeds):
            return needs.cause is Cause.COOKIE
        is_earlier = needs.session is not self._session and self._earlier is not None
        return is_earlier and self._earlier is not None and self._earlier.patience_s is not None

    def _limit_s(self, needs: Needs) -> float:
        if _is_optional(needs):
            return min(self._rule.timeout, startup_reads.PATIENCE_S)
        patience_s = self._earlier.patience_s if self._earlier and self._is_cookie(needs) else None
        return self._rule.timeout if patience_s is None else patience_s

    def _budget(self, needs: Needs) -> Budget:
        is_apart = self._is_cookie(needs) and not self._proceeds
        return self._memory.cookie_budget if is_apart else self._memory.budget

    def _left_s(self, needs: Needs) -> float:
        if isinstance(needs, CheckpointNeeds) and needs.cause is Cause.START:
            return needs.checkpoint.ended_s + self._limit_s(needs) - clock.monotonic()
        spent_s = self._budget(needs).spent_s(self._began_s) + clock.monotonic() - self._began_s
        return self._limit_s(needs) - spent_s

    def _charge(self) -> None:
        if not (self._has_paused or self._has_tried_move):
            return
        now_s = clock.monotonic()
        # The many short waits of a script must not add up to a warning about a healthy replica.
        free_s = GRACE_S if self._session.is_lasting else 0.0 if self._proceeds else FREE_S
        is_free = now_s - self._began_s < free_s and not self.problems
        if not is_free or self._rule.primary_after:
            for budget in {self._budget(one) for one in self._needs if not _is_optional(one)}:
                budget.charge(self._began_s, now_s)


class _Moved(Exception):
    """The read goes to the primary."""


def _fresh_since_s(session: Session, rule: Rule) -> float | None:
    """Returns the moment up to which a read needs all commits. None: the read is not fresh."""
    if session.fresh_block is not None:
        return session.fresh_block.began_s
    return session.began_s if rule.fresh and rule.is_fresh_for(session) else None


def _is_optional(needs: Needs) -> bool:
    """Returns whether this is a checkpoint that only saves a read from being counted."""
    return isinstance(needs, CheckpointNeeds) and needs.cause is Cause.START


def _grace_s(needs: Needs) -> float:
    """Returns how much of `GRACE_S` is left."""
    if isinstance(needs, CheckpointNeeds):
        return needs.checkpoint.ended_s + GRACE_S - clock.monotonic()
    return 0.0


def _age_s(branch_ids: Iterable[str]) -> float:
    """Returns the age of the youngest id, or 0 if an id has no time. It is never evidence."""
    ulids = [horizon.split(one)[1] for one in branch_ids]
    return clock.time() - horizon.time_ms(max(ulids)) / 1_000 if ulids and all(ulids) else 0.0


def _count_move(service: str) -> None:
    _moves[service] += 1
    if (counter := _move_counter()) is not None:
        counter.labels(service).inc()


@cache
def _move_counter() -> Any:
    return evidence.optional_counter(
        "rendezvous_moved_reads",
        "Reads that fell back to the primary because a replica lagged.",
        "service",
    )
