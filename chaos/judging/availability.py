"""Judges whether the cluster serves while it can, and whether it says so when a member cannot.

*Progress* holds while a majority works. Its violations are:

- no progress: a caller or monitor that knows all nodes was not served within `LIMIT_S`;
- slow majority: no member completed a write promptly for `LIMIT_S`.

*Truth* compares each signal for operators with the writes through each single member:

- false health: a signal finds no fault with a member that has failed all writes for `LIMIT_S`, or
  whose disk has hung for that long;
- false alarm: a signal blames a member for `LIMIT_S`, while the member serves all writes and is not
  the target of a fault.

A *probe* is such a write through one member. A signal *blames* a member if it reports a problem
with that member.

All durations are *net time*, without the time that a busy machine has taken (`starvation.py`). They
begin anew after an idle period, and after a short fault. Short faults overlap, so nobody knows
whether a majority works during them. A *long* fault runs alone.
"""

from __future__ import annotations

import itertools
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence

from chaos.judging.ledger import Violations
from chaos.judging.starvation import Span, Spans
from chaos.judging.waits import utc
from chaos.running import history
from chaos.running.history import Event, FaultBegan

LIMIT_S = 10.0
"""How long a caller may go unserved. The time allows for an election, for two attempts of 3 s at a
silent node, and for their pauses."""
PROBE_S = 3.0
"""Timeout of a write at a single node."""
PROMPT_S = 0.5
"""A write that takes longer has waited for more than loopback and working disks. With distance,
the longest round trip comes on top."""

_Sample = tuple[float, float, bool]
"""The start and the end of an observation, and its result."""


class Availability:
    """Judges a whole history. `wall_offset_s` is the wall clock minus the monotonic clock."""

    def __init__(self, events: Sequence[Event], wall_offset_s: float) -> None:
        self.violations = Violations()
        self.violated_s: list[float] = []
        self.calls = 0
        """Number of calls that were made while a majority worked."""
        self.signals = 0
        """Number of times that a signal was compared with what a member did."""
        self.registrations = 0
        """Number of background registrations that were looked for at the end."""
        self.lost = Spans((e.began_s, e.at_s) for e in events if isinstance(e, history.Starved))
        self._offset_s = wall_offset_s
        ends = {e.number: e.at_s for e in events if isinstance(e, history.FaultEnded)}
        self._faults = [
            (e, ends.get(e.number, math.inf)) for e in events if isinstance(e, FaultBegan)
        ]
        self._idle = [(e.began_s, e.at_s) for e in events if isinstance(e, history.Idled)]
        self._hung = [e for e in events if isinstance(e, history.Hung)]
        probes = [e for e in events if isinstance(e, history.Probed)]
        signals = [e for e in events if isinstance(e, history.Signalled)]
        if probes:
            self._judge_progress(events, probes)
        for node in sorted({probe.node for probe in probes}):
            writes = [e for e in probes if e.node == node]
            failing = list(self._outages(writes))
            serving = list(_streaks(((e.called_s, e.at_s, not e.error) for e in writes), of=True))
            for name in sorted({e.signal for e in signals}):
                self._judge_truth(node, failing, serving, [e for e in signals if e.signal == name])
        for event in events:
            if isinstance(event, history.Recounted):
                self._judge_registrations(event)

    def _judge_progress(self, events: Sequence[Event], probes: list[history.Probed]) -> None:
        """Looks for "no progress" in the calls and the reads, and for "slow majority"."""
        excused = self._excused(lambda fault: not fault.keeps_majority)
        reads: defaultdict[str, list[_Sample]] = defaultdict(list)
        for e in events:
            if isinstance(e, history.Served):
                self.calls += any(excused.gaps(e.called_s, e.at_s))
                text = f"a {e.task} that prefers {e.node} was not served ({e.error or 'no error'})"
                self._limit("no progress", text, [(e.called_s, e.at_s)], excused)
            elif isinstance(e, history.Read) and e.copies and not e.final:
                # This read has found its data under load, so its wait should have been granted.
                samples = reads[e.store]
                if samples and samples[-1][1] < e.called_s:  # Nobody may have waited in between.
                    samples.append((e.called_s, e.called_s, True))
                samples.append((e.at_s, e.at_s, e.granted))
        for store, samples in reads.items():
            text = f"no wait for data that had arrived in {store} was granted"
            self._limit("no progress", text, _streaks(samples, of=False), excused)
        rtt_ms = sum(e.rtt_ms_max for e in events if isinstance(e, history.Started))
        prompt_s = PROMPT_S + rtt_ms / 1000
        prompt = (
            (e.at_s, e.at_s, not e.error and self.lost.net_s(e.called_s, e.at_s) < prompt_s)
            for e in probes
        )
        text = f"no member completed a write within {prompt_s:g} s"
        self._limit("slow majority", text, _streaks(prompt, of=False), excused)

    def _outages(self, probes: list[history.Probed]) -> Iterator[Span]:
        """Yields the spans in which one member has failed all its probes.

        A span ends with the start of its last probe, because the member may have recovered while
        that probe was waiting. A recovered member can also fail a probe for another reason: a short
        fault begins during the probe, or a busy machine uses up most of the probe's timeout.
        """
        short_faults_s = [fault.at_s for fault, _ in self._faults if not fault.is_long]

        def was_hit(probe: history.Probed) -> bool:
            return any(probe.called_s <= at_s <= probe.at_s for at_s in short_faults_s)

        def was_starved(probe: history.Probed) -> bool:
            net_s = self.lost.net_s(probe.called_s, probe.at_s)
            return probe.at_s - probe.called_s - net_s > PROBE_S / 2

        for _, streak in itertools.groupby(probes, key=lambda probe: not probe.error):
            failed = [probe for probe in streak if probe.error and not was_hit(probe)]
            if failed and was_starved(failed[-1]):
                failed.pop()  # Only the last one, or a busy machine would hide a whole outage.
            if failed:
                yield failed[0].called_s, failed[-1].called_s

    def _judge_truth(
        self, node: str, failing: list[Span], serving: list[Span], signals: list[history.Signalled]
    ) -> None:
        """Compares one signal with the spans in which a node has failed or served all writes."""

        def during(spans: Iterable[Span], excused: Spans) -> Iterator[tuple[float, list[_Sample]]]:
            """Yields the start and the signals of each part of the spans that has no excuse."""
            for span in spans:
                for from_s, until_s in excused.gaps(*span):
                    inside = [e for e in signals if from_s <= e.called_s and e.at_s <= until_s]
                    self.signals += len(inside)
                    yield from_s, [(e.called_s, e.at_s, node in e.blamed) for e in inside]

        name = signals[0].signal
        excused = self._excused(lambda fault: not fault.is_long)
        for state, unable in (
            ("which had failed all writes", failing),
            ("whose disk had hung", ((e.began_s, e.at_s) for e in self._hung if e.node == node)),
        ):
            for from_s, said in during(unable, excused):
                # Only the last signal without blame is judged, because its span is the longest.
                spans = [(from_s, called_s) for called_s, _, is_blamed in said if not is_blamed]
                text = f"{name} found no fault with {node}, {state}"
                self._limit("false health", text, spans[-1:], excused)
        excused = self._excused(lambda fault: not fault.is_long or fault.target == node)
        for _, said in during(serving, excused):
            text = f"{name} blamed {node}, which served all writes"
            self._limit("false alarm", text, _streaks(said, of=True), excused)

    def _judge_registrations(self, event: history.Recounted) -> None:
        self.registrations += event.writes
        if event.missing:
            times = event.missing.values()
            text = f"{len(times)} of {event.writes} writes, such as {next(iter(event.missing))},"
            self._add("dropped", f"{text} were never registered", min(times), max(times))

    def _excused(self, excuses: Callable[[FaultBegan], bool]) -> Spans:
        """Returns the time that does not count: idle periods, and the faults that `excuses`."""
        faults = [(fault.at_s, end_s) for fault, end_s in self._faults if excuses(fault)]
        return Spans(faults + self._idle)

    def _limit(self, kind: str, text: str, spans: Iterable[Span], excused: Spans) -> None:
        """Adds a violation for each span that lasts longer than the limit without an excuse."""
        for span in spans:
            for from_s, until_s in excused.gaps(*span):
                if (net_s := self.lost.net_s(from_s, until_s)) > LIMIT_S:
                    self._add(kind, f"{text} for {net_s:.1f} s of net time", from_s, until_s)
                    break

    def _add(self, kind: str, text: str, from_s: float, until_s: float) -> None:
        faults = ", ".join(
            f"{fault.kind} ({fault.target})"
            for fault, end_s in self._faults
            if fault.is_long and fault.at_s <= until_s and end_s >= from_s
        )
        times = f"{utc(from_s + self._offset_s)} to {utc(until_s + self._offset_s)}"
        self.violations.add(kind, f"{text}; {times}; long faults: {faults or 'none'}")
        self.violated_s.append(until_s)


def _streaks(samples: Iterable[_Sample], *, of: bool) -> Iterator[Span]:
    """Yields the spans in which all observations had this result."""
    for result, group in itertools.groupby(samples, key=lambda sample: sample[2]):
        if result == of:
            streak = list(group)
            yield streak[0][0], streak[-1][1]
