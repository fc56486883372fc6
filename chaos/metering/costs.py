"""Sums up the readings of `meter.py`, and says which costs are too high.

The bounds are counts. CPU time is recorded, but never judged.

A request's *own* statements are those that it sends to a database without Rendezvous. *Owed*
statements are the most that the requests before a span may still add to the span's count.
"""

from __future__ import annotations

import bisect
import itertools
import math
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from chaos.judging.ledger import Violations
from chaos.running.history import Event, Metered, Recovered

ADDED_STATEMENTS_MAX = 5
"""The most statements that Rendezvous may add on the primary, for each request."""
IDLE_STATEMENTS_PER_S_MAX = 1
"""How often a process may ask how full the primary is, while it keeps a connection there."""
CONNECTIONS_PER_USER_MAX = 2
"""Each user may hold one connection for the application's own statements, and one for fallbacks. A
process may have one more, for its checkpoints."""
GROWTH_MB_MAX = 32
"""How much a process may grow. It equals the default limit for the queues of a process."""
KINDS = STATEMENTS, CONNECTIONS, MEMORY = ("added statements", "added connections", "added memory")
RELAPSE = "second outage"
"""The violation if calls fail, or the term rises, while clients send their backlog."""
AROUND_S = 10.0
"""The length of the spans before and after a fault."""
STATEMENTS_NAMED = 12
"""How many kinds of statements a violation names. A write alone has seven."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Cost:
    """What the load has cost in a span of time. `Metered` describes the fields."""

    length_s: float
    users: int
    requests: int
    own_statements: float
    owed_statements: float
    statements: int
    replica_statements: int
    cpu_s: float
    connections: int
    """The most connections to the primary that were open at once."""
    processes: int
    growth_mb: float
    """The largest growth of a process since the start of the span."""
    calls: int
    terms: int

    @classmethod
    def of(cls, readings: Sequence[Metered]) -> Cost:
        """Returns the cost from the first reading to the last."""
        first, last = readings[0], readings[-1]
        growths = (
            mb - first.memory_mb.get(pid, mb)
            for one in readings
            for pid, mb in one.memory_mb.items()
        )
        return cls(
            length_s=last.at_s - first.at_s,
            users=last.users,
            owed_statements=first.owed_statements,
            requests=last.requests - first.requests,
            own_statements=last.own_statements - first.own_statements,
            statements=last.statements - first.statements,
            replica_statements=last.replica_statements - first.replica_statements,
            cpu_s=last.cpu_s - first.cpu_s,
            connections=max(one.connections for one in readings),
            processes=len(last.memory_mb),
            growth_mb=max(growths, default=0.0),
            calls=last.calls - first.calls,
            terms=last.term - first.term,
        )

    @property
    def statements_max(self) -> float:
        """The most statements that the requests of the span may send to the primary."""
        return self.own_statements + ADDED_STATEMENTS_MAX * self.requests

    @property
    def connections_max(self) -> int:
        """How many connections to the primary may be open at once."""
        return CONNECTIONS_PER_USER_MAX * self.users + self.processes

    def excesses(self) -> Iterator[tuple[str, str]]:
        """Yields the kind and a description of each cost that exceeds its bound."""
        # The requests' own bound covers those questions, unless there are no requests.
        idle = IDLE_STATEMENTS_PER_S_MAX * self.processes * self.length_s * (not self.requests)
        if self.statements > self.statements_max + self.owed_statements + idle:
            text = f"{self.requests} requests cost the primary {self.statements} statements"
            yield STATEMENTS, f"{text}; their own are {self.own_statements:.0f}"
        if self.connections > self.connections_max:
            yield CONNECTIONS, f"{self.users} users held {self.connections} on the primary"
        if self.growth_mb > GROWTH_MB_MAX:
            yield MEMORY, f"a process grew by {self.growth_mb:.0f} MB in {self.requests} requests"


def between(readings: Sequence[Metered], from_s: float, until_s: float) -> Sequence[Metered]:
    """Returns the readings of a span of time, with the last one before and the first one after."""
    first = bisect.bisect_right(readings, from_s, key=lambda one: one.at_s)
    last = bisect.bisect_left(readings, until_s, key=lambda one: one.at_s)
    return readings[max(0, first - 1) : last + 1]


@dataclass(frozen=True, slots=True)
class Phase:
    """The cost while the same faults are active. Times count from the start of the run."""

    name: str
    from_s: float
    until_s: float
    cost: Cost


def _phases(
    readings: Sequence[Metered], faults: Sequence[tuple[str, float, float]], start_s: float
) -> Iterator[Phase]:
    """Divides a run into phases that do not overlap, so that each cost appears once."""

    def name_of(pair: tuple[Metered, Metered]) -> str:
        earlier, later = pair
        begun = [(kind, ended_s) for kind, began_s, ended_s in faults if began_s < later.at_s]
        if not begun:
            return "without a fault"
        if active := [kind for kind, ended_s in begun if ended_s > earlier.at_s]:
            return f"during {', '.join(dict.fromkeys(active))}"
        last_kind, _ = max(begun, key=lambda fault: fault[1])
        return f"after {last_kind}"

    for name, group in itertools.groupby(itertools.pairwise(readings), name_of):
        pairs = list(group)
        some = [pairs[0][0], *(later for _, later in pairs)]
        yield Phase(name, some[0].at_s - start_s, some[-1].at_s - start_s, Cost.of(some))


def _most_frequent(first: Metered, last: Metered) -> str:
    """Lists the statements that the primary got most often between two readings."""
    sent = Counter(last.statements_by_text) - Counter(first.statements_by_text)
    return "".join(f"; {count} x {text}" for text, count in sent.most_common(STATEMENTS_NAMED))


class Costs:
    """Judges the costs of a chaos run. `faults` has the kind, start and end of each fault."""

    def __init__(
        self, events: Sequence[Event], faults: Sequence[tuple[str, float, float]], start_s: float
    ) -> None:
        self.violations = Violations()
        self.violated_s: list[float] = []
        self.busy = 0
        """Number of judged spans in which the website had requests."""
        self.calls = 0
        """Number of calls that competed with a backlog."""
        readings = [one for one in events if isinstance(one, Metered)]
        self.phases = list(_phases(readings, faults, start_s))
        spans = [
            span
            for kind, began_s, ended_s in faults
            for span in (
                (f"before {kind}", began_s - AROUND_S, began_s),
                (f"during {kind}", began_s, ended_s),
                (f"after {kind}", ended_s, ended_s + AROUND_S),
            )
        ]
        for name, from_s, until_s in spans or [("without a fault", -math.inf, math.inf)]:
            if len(some := between(readings, from_s, until_s)) > 1:
                self._judge(name, some, start_s)
        for event in events:
            if isinstance(event, Recovered):
                self.calls += event.calls
                if event.failed or event.terms:
                    text = f"{event.failed} of {event.calls} other calls failed"
                    self._add(RELAPSE, f"{text}, and {event.terms} terms passed", event)

    def _judge(self, name: str, readings: Sequence[Metered], start_s: float) -> None:
        first, last, cost = readings[0], readings[-1], Cost.of(readings)
        self.busy += cost.requests > 0
        span = f"{name}, from {first.at_s - start_s:.0f} s to {last.at_s - start_s:.0f} s"
        for kind, text in cost.excesses():
            detail = _most_frequent(first, last) if kind == STATEMENTS else ""
            self._add(kind, f"{span}: {text}{detail}", last)

    def _add(self, kind: str, text: str, event: Event) -> None:
        self.violations.add(kind, text)
        self.violated_s.append(event.at_s)
