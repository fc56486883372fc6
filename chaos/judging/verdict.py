"""Judges the history of a chaos run.

A run *fails* if a check finds a violation or the cluster does not recover. Otherwise it is
*invalid* if it proves too little: its history is incomplete, a check had nothing to judge, or most
faults are void. Any other run *passes*.

A fault is *void* if it cannot prove that it had an effect. The harness *stalls* when its own event
loop is slow, which also slows its proxies. *Gaps* are the reasons for which a run is invalid.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import TypeVar

from chaos.judging.availability import LIMIT_S, Availability
from chaos.judging.ledger import Ledger, Violations
from chaos.judging.reads import Reads
from chaos.judging.waits import Answers
from chaos.metering import costs
from chaos.running import history
from chaos.running.history import WEBSITE, Event

FRESH = "no stale read after a granted wait"
DURABLE = "no acknowledged write lost"
CLOSED = "no closed branch reopens"
ONCE = "retries are idempotent"
LIVE = "every wait for replicated data ends"
SERVED = "no web request fails"
PROGRESS = f"a healthy quorum serves within {LIMIT_S:g} s"
TRUTH = "readiness, health and alerts match what callers see"
KEPT = "no background registration dropped"
CHEAP = "the overhead on the primary and the application is bounded"
GENTLE = "a backlog causes no second outage"
KINDS = {
    FRESH: ("stale read", "false release"),
    DURABLE: ("lost", "diverged"),
    CLOSED: ("reopened", "stale answer"),
    ONCE: ("duplicated", "false failure", "unexpected"),
    LIVE: ("stuck wait", "late release"),
    SERVED: ("failed request",),
    PROGRESS: ("no progress", "slow majority"),
    TRUTH: ("false health", "false alarm"),
    KEPT: ("dropped",),
    CHEAP: costs.KINDS,
    GENTLE: (costs.RELAPSE,),
}
"""The kinds of violations that break each promise."""
STARVED_SHARE = 1 / 3
"""If the harness stalled for this share of a time limit, the product is not to blame for it."""
RECOVERY_S = 120.0
"""The time before the end of a broken run in which stalls count."""

E = TypeVar("E", bound=Event)


@dataclass(frozen=True, slots=True)
class Check:
    """One promise, as one workload has tested it."""

    promise: str
    workload: str
    judged: int
    """Number of cases that could have broken the promise."""
    cases: str
    violations: int


@dataclass(frozen=True, slots=True)
class Fault:
    """One fault. Times are in seconds since the start of the run."""

    kind: str
    target: str
    began_s: float
    ended_s: float
    proof: str
    """Empty: the fault is void."""
    note: str
    loses_data: bool
    is_long: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Judgement:
    """What a history shows. Times are in seconds since the start of the run."""

    verdict: str
    reasons: list[str]
    """Why the run has not passed."""
    run: history.Started
    seconds: float
    """Duration of the load."""
    checks: list[Check]
    faults: list[Fault]
    violations: dict[str, int]
    descriptions: list[str]
    """The first violations of each workload."""
    violated_s: list[float]
    """The tenths of a second in which a violation was seen."""
    errors: dict[str, int]
    lost_in_failover: int
    """Number of acknowledged writes that a datastore lost when it failed over."""
    phases: list[costs.Phase]
    starved_s: float = 0.0
    """The part of `seconds` that the checks of `canary` did not count."""


def judge(events: Sequence[Event], defects: Sequence[str] = ()) -> Judgement:
    """Runs all checks on what `history.read` returns."""
    gaps = list(defects)
    run = _first(events, history.Started)
    if run is None or not run.workloads:
        gaps.append("the load never started")
        at_s = events[0].at_s if events else 0.0
        run = history.Started(at_s=at_s, scenario="", seed=0, nodes=0, workloads=(), command="")
    last_s = events[-1].at_s if events else run.at_s
    healed, finished = _first(events, history.Healed), _first(events, history.Finished)
    faults = list(_faults(events, run.at_s, last_s))
    replay = _Replay(events, run, faults)
    checks = [check for check in replay.checks() if check.workload in run.workloads]
    violations = sum((Counter(one.counts) for one in replay.found), Counter[str]())

    failures = [f"{count} x {kind}" for kind, count in violations.items()]
    if finished is not None and finished.broken:
        if replay.starved(max(run.at_s, finished.at_s - RECOVERY_S), finished.at_s):
            gaps.append(f"the machine was too busy to tell the cause of this: {finished.broken}")
        else:
            failures.append(finished.broken)
    if finished is not None and finished.aborted:
        gaps.append(f"the run was aborted: {finished.aborted}")
    elif finished is None or healed is None:
        gaps.append("the run did not reach its end")
    gaps += replay.gaps()
    gaps += [f'"{c.promise}" had no {c.cases} to judge' for c in checks if not c.judged]
    for name, some in (("faults", faults), ("long faults", [f for f in faults if f.is_long])):
        void = sum(not fault.proof for fault in some)
        if 2 * void > len(some):
            gaps.append(f"{void} of {len(some)} {name} are void")
    end_s = last_s if healed is None else healed.at_s
    return Judgement(
        verdict=_verdict(failures, gaps),
        reasons=failures + gaps,
        run=run,
        seconds=end_s - run.at_s,
        checks=checks,
        faults=faults,
        violations=dict(violations),
        descriptions=[text for one in replay.found for text in one.descriptions],
        violated_s=sorted(replay.violated_s),
        errors=replay.ledger.errors,
        lost_in_failover=replay.reads.lost_in_failover,
        phases=replay.costs.phases,
        starved_s=end_s - run.at_s - replay.canary.lost.net_s(run.at_s, end_s),
    )


def _verdict(failures: Sequence[str], gaps: Sequence[str]) -> str:
    if failures:
        return "fail"
    return "invalid" if gaps else "pass"


def _first(events: Sequence[Event], kind: type[E]) -> E | None:
    return next((event for event in events if isinstance(event, kind)), None)


def _faults(events: Sequence[Event], start_s: float, last_s: float) -> Iterator[Fault]:
    ends = {event.number: event for event in events if isinstance(event, history.FaultEnded)}
    never = history.FaultEnded(at_s=last_s, number=0, proof="", note="it never ended")
    for began in events:
        if isinstance(began, history.FaultBegan):
            end = ends.get(began.number, never)
            times = began.at_s - start_s, end.at_s - start_s
            yield Fault(
                began.kind,
                began.target,
                *times,
                end.proof,
                end.note,
                began.loses_data,
                began.is_long,
            )


class _Replay:
    """Passes the events of a history to the checkers, in the order of time."""

    def __init__(self, events: Sequence[Event], run: history.Started, faults: list[Fault]) -> None:
        spans = [(run.at_s + fault.began_s, run.at_s + fault.ended_s) for fault in faults]
        failovers = [span for span, fault in zip(spans, faults, strict=True) if fault.loses_data]
        self._stalls = [(e.began_s, e.at_s) for e in events if isinstance(e, history.Stalled)]
        self._now_s = run.at_s
        self._application = "scaling" if "scaling" in run.workloads else "social"
        """The workload that gets the credit for reads other than those of the website."""
        self.ledger = Ledger(clock=lambda: self._now_s)
        # A stall excuses a late release, as a fault does.
        self.answers = Answers(self.ledger, sorted(spans + self._stalls), run.wall_s - run.at_s)
        self.reads = Reads(events, failovers, run.wall_s - run.at_s)
        self.pages = Reads(events, [], run.wall_s - run.at_s, of_website=True)
        self.canary = Availability(events, run.wall_s - run.at_s)
        named = [(fault.kind, *span) for span, fault in zip(spans, faults, strict=True)]
        self.costs = costs.Costs(events, named, run.at_s)
        checkers = self.ledger, self.reads, self.pages, self.canary, self.costs
        self.found = [one.violations for one in checkers]
        self._requests = 0
        self.violated_s = {
            round(at_s - run.at_s, 1) for at_s in self.canary.violated_s + self.costs.violated_s
        }
        self._stored: set[str] = set()
        self._compared = 0
        self._orphan = ""
        """Why the replay has stopped: an event refers to a write that the history lacks."""
        for event in events:
            self._now_s, before = event.at_s, self._violations()
            try:
                self._apply(event)
            except KeyError as error:
                self._orphan = f"the history lacks the write of {error}"
                break
            if self._violations() > before:
                self.violated_s.add(round(event.at_s - run.at_s, 1))

    def checks(self) -> Iterator[Check]:
        """Yields the checks of all workloads."""
        ledger, answers = self.ledger, self.answers

        def rows(workload: str, found: Violations, *rest: tuple[str, int, str]) -> Iterator[Check]:
            """Each of `rest` has a promise, the number of its cases, and what those are."""
            for promise, judged, cases in rest:
                count = sum(found.counts.get(kind, 0) for kind in KINDS[promise])
                yield Check(promise, workload, judged, cases, count)

        yield from rows(
            "api",
            ledger.violations,
            (FRESH, answers.guarded_waits, "waits for an open branch"),
            (DURABLE, self._compared if ledger.acknowledged else 0, "writes compared with a node"),
            (CLOSED, ledger.closes_checked, "closes compared with a node"),
            (ONCE, ledger.repeated, "writes sent twice"),
            (LIVE, answers.woken_waits, "waits that a close ended"),
        )
        for workload, reads in ((self._application, self.reads), (WEBSITE, self.pages)):
            yield from rows(
                workload,
                reads.violations,
                (FRESH, reads.granted, "reads after a granted wait"),
                (DURABLE, reads.acknowledged, "final reads of acknowledged writes"),
                (ONCE, reads.arrived, "final reads that found data"),
                (LIVE, reads.arrived, "final waits for data that arrived"),
            )
        yield from rows(WEBSITE, self.pages.violations, (SERVED, self._requests, "visits"))
        yield from rows(
            WEBSITE, self.costs.violations, (CHEAP, self.costs.busy, "phases with requests")
        )
        yield from rows("backlog", self.costs.violations, (GENTLE, self.costs.calls, "other calls"))
        yield from rows(
            "canary",
            self.canary.violations,
            (PROGRESS, self.canary.calls, "calls while a majority worked"),
            (TRUTH, self.canary.signals, "signals compared with a member"),
            (KEPT, self.canary.registrations, "background registrations"),
        )

    def gaps(self) -> Iterator[str]:
        """Yields what the history lacks."""
        if self._orphan:
            yield self._orphan
        if unread := len(self.ledger.by_request.keys() - self._stored):
            yield f"{unread} requests were not read at the end"
        if unread := len(self.reads.unread | self.pages.unread):
            yield f"{unread} writes of the application were not read at the end"

    def starved(self, from_s: float, until_s: float) -> bool:
        """Returns whether the harness stalled for much of the time between two moments."""
        overlaps = (min(until_s, end_s) - max(from_s, start_s) for start_s, end_s in self._stalls)
        return sum(one for one in overlaps if one > 0) > STARVED_SHARE * (until_s - from_s)

    def _has_timed_out_in_stall(self, read: history.Read) -> bool:
        """Returns whether a final wait for data that had arrived may have lacked only CPU time."""
        seems_stuck = read.final and read.copies > 0 and not read.granted
        return seems_stuck and self.starved(read.called_s, read.at_s)

    def _violations(self) -> int:
        return sum(sum(one.counts.values()) for one in self.found)

    def _apply(self, event: Event) -> None:
        ledger = self.ledger
        match event:
            case history.Registering():
                ledger.registration(event.branch_id, event.request_id, event.service, event.regions)
            case history.Closing():
                ledger.close(event.branch_id, event.region)
            case history.Ended():
                branch = ledger.branches[event.branch_id]
                write = branch.registration if event.region is None else branch.closes[event.region]
                ledger.end(write, event.outcome, event.revision)
            case history.Committed():
                ledger.answered(event.operation, event.revision)
            case history.Repeated():
                ledger.repetition(event.operation, known=event.known)
            case history.Errored():
                ledger.error(event.code)
            case history.Violated():
                ledger.violation(event.kind, event.description)
            case history.Sampled():
                ledger.judge_while_running(event.node, event.acknowledged, event.seen)
            case history.Stored():
                self._stored.add(event.request_id)
                self._compared += ledger.judge(event.node, event.request_id, event.seen)
            case history.Answer():
                self.answers.judge(event)
            case history.Read() if self._has_timed_out_in_stall(event):
                pass  # The write counts as unread, which makes the run invalid.
            case history.Read():
                (self.pages if event.store == WEBSITE else self.reads).judge(event)
            case history.Written():
                self._requests += event.store == WEBSITE
            case history.Failed():
                self.pages.violations.add("failed request", event.detail)
            case _:
                pass
