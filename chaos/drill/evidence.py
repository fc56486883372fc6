"""Defines what the drill records about an incident, and judges the record. Does no I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

NOTICED = "When callers keep failing, a critical alert fires and a tile turns red"
ACCURATE = "Each critical alert names a part that is at fault"
QUIET = "A healthy cluster raises nothing"
AGREED = "The console, check health and the overview agree"
EXPLAINED = "The alerts that name the cause fire"
ENDED = "After a repair, no critical alert fires and no tile is red"
MEASURED = "Panels show the latencies and rates that the callers measured"
SERVED = "Beside a flood, no call of another service fails"
PROMISES = (NOTICED, ACCURATE, QUIET, AGREED, EXPLAINED, ENDED, MEASURED, SERVED)
SLICE_S, SLICES = 10, 3
"""Callers keep failing if a call has failed in each of the last slices of time."""
TILE_BY_CALL = {"register": "Failed writes", "wait": "Waits that time out"}
TIMED_OUT = "timed_out"
FLOOD = "flood"
"""The kind of the calls that overload a cluster."""
_BLAMED = {
    "NoNodeAnswers": ("all nodes",),
    "NoGatewayAnswers": ("gateways in {region}",),
    "ReadsUnprotected": ("reads of {job}",),
    "NoLeader": ("quorum",),
    "InsufficientMembers": ("quorum",),
    "DigestMismatch": ("replicated state",),
    "LoadShed": ("load of {service}",),
    "StateFull": ("{limit}",),
    "HistoryNearLimit": ("history_full",),
    "ProposalsFailing": ("{node}", "{outcome}"),
    "CallsFailing": ("{node}", "{outcome}"),
    "MonitorMissing": ("monitors of {service} in {region}",),
    "MonitorEndpointDown": ("{endpoint}",),
    "OldestPendingHigh": ("writes of {service} to {region}",),
    "WaitTimeoutsHigh": ("waits in {region}",),
}
"""The parts to which an alert sends the operator. Any other alert blames its node."""


@dataclass(frozen=True, slots=True)
class Alert:
    """A firing alert, as Alertmanager would receive it."""

    labels: Mapping[str, str]
    annotations: Mapping[str, str]

    @property
    def name(self) -> str:
        """The name without the common prefix."""
        return self.labels["alertname"].removeprefix("Rendezvous")

    @property
    def is_critical(self) -> bool:
        """Whether the alert pages an operator."""
        return self.labels["severity"] == "critical"

    @property
    def summary(self) -> str:
        """The summary on one line."""
        return " ".join(self.annotations["summary"].split())

    def blamed(self) -> set[str]:
        """Returns the parts that the alert names. One of them must be at fault."""
        parts = _BLAMED.get(self.name, ("{node}",))
        return {part.format_map(defaultdict(str, self.labels)) for part in parts}


@dataclass(frozen=True, slots=True)
class Curve:
    """One series of a panel, at equal steps up to the end of the incident. None means no data."""

    legend: str
    values: Sequence[float | None]
    labels: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class Look:
    """How the JSON of a panel tells Grafana to draw it."""

    place: tuple[int, int, int, int] = (0, 0, 12, 8)
    """x, y, width and height in a grid of 24 columns."""
    no_value: str = "No data"
    is_logarithmic: bool = False
    is_stacked: bool = False
    lowest: float | None = 0.0
    """Where the axis begins. None: at the lowest value."""
    soft_max: float = 0.0
    """The axis reaches at least this value."""
    state_colors: Sequence[str] = ()
    """The colors of 0 and 1 in a timeline."""
    line_colors: Mapping[str, str] = field(default_factory=dict)
    """The colors of some lines, by a regular expression for their legends."""
    columns: Sequence[str] = ()
    """The labels that a table shows."""


@dataclass(frozen=True, slots=True)
class Panel:
    """A panel of a dashboard, with its data."""

    title: str
    description: str
    kind: str
    unit: str
    red_from: float | None
    curves: Sequence[Curve]
    dashboard: str = "overview"
    look: Look = field(default_factory=Look)

    @property
    def has_data(self) -> bool:
        """Whether the panel has a value at any time."""
        return any(value is not None for curve in self.curves for value in curve.values)

    @property
    def value(self) -> float | None:
        """What a tile shows at the end of the incident."""
        return self.curves[0].values[-1] if self.curves else None

    @property
    def is_red(self) -> bool:
        """Whether this is a tile that is red at the end of the incident."""
        return self.red_from is not None and self.value is not None and self.value >= self.red_from


@dataclass(frozen=True, slots=True)
class Call:
    """The outcome of a call after all its retries."""

    ended_s: float
    kind: str
    region: str
    error: str
    """Empty if the call succeeded."""
    took_s: float = 0.0


@dataclass(frozen=True, slots=True)
class Compared:
    """A value of a panel, beside what the callers measured at the same time."""

    subject: str
    shown: str
    measured: str
    agrees: bool


@dataclass(slots=True, kw_only=True)
class Record:
    """What callers and operators saw in one incident. Times count from the start of the load."""

    name: str
    summary: str
    expected: Sequence[str] = ()
    """The alerts that must fire at the end, or before a repair."""
    hurts: bool = False
    """Whether the fault must make callers fail."""
    is_repaired: bool = False
    """Whether the fault is over at the end."""
    shows_at_nodes: bool = True
    """Whether the nodes see the failures, and have seen one in the last minute. Otherwise the
    console, `check health` and the error rates on the tiles cannot be judged."""
    slice_s: int = SLICE_S
    """Longer if calls are rare."""
    faulty: Sequence[str] = ()
    """The parts that the drill has broken. Empty for a healthy cluster."""
    started_s: float = 0.0
    """The Unix time at which the load started, to find the incident in Prometheus."""
    began_s: float = 0.0
    ended_s: float = 0.0
    calls: list[Call] = field(default_factory=list)
    fired: list[Alert] = field(default_factory=list)
    """The alerts that fired at any time."""
    firing: list[Alert] = field(default_factory=list)
    """The alerts that fired at the end."""
    panels: Sequence[Panel] = ()
    """The panels of all dashboards."""
    node: str = ""
    """The choice on the dashboard for one node."""
    compared: Sequence[Compared] = ()
    console: Sequence[str] | None = None
    """The problems in the console's red banner. None if the cluster has no console."""
    health: Sequence[str] | None = ()
    """The problems and warnings of `rendezvous check health`. None without a cluster."""
    stalled_s: float = 0.0
    """How long the drill's own process got no CPU time."""
    aborted: str = ""

    def last_calls(self) -> list[Call]:
        """Returns the calls that ended in the last slices of time."""
        return [
            one for one in self.calls if 0 <= self.ended_s - one.ended_s < SLICES * self.slice_s
        ]

    @property
    def keeps_failing(self) -> bool:
        """Whether callers were still failing at the end."""
        ages_s = (self.ended_s - one.ended_s for one in self.last_calls() if one.error)
        return len({age_s // self.slice_s for age_s in ages_s}) == SLICES

    @property
    def void(self) -> str:
        """Why the record proves nothing. Empty if it can be judged."""
        if self.aborted:
            return self.aborted
        if self.stalled_s >= SLICE_S and any(self._broken()):
            return f"the machine stalled the drill for {self.stalled_s:.0f} s"
        if self.hurts and not self.keeps_failing:
            return "the fault did not make callers fail"
        if self.keeps_failing and not self.faulty:
            return "callers failed without a fault; the machine may be overloaded"
        return ""

    @property
    def verdict(self) -> str:
        """`pass`, `fail` or `invalid`."""
        return "invalid" if self.void else "fail" if any(self.violations()) else "pass"

    def violations(self) -> Iterator[tuple[str, str]]:
        """Yields each broken promise with a description."""
        if not self.void:
            yield from self._broken()

    def _broken(self) -> Iterator[tuple[str, str]]:
        red = [panel.title for panel in self.panels if panel.is_red]
        if self.keeps_failing:
            yield from ((NOTICED, text) for text in self._unnoticed(red))
        timeouts = {f"waits in {one.region}" for one in self.calls if one.error == TIMED_OUT}
        for alert in self.fired:
            if not self.faulty:
                yield QUIET, f"{alert.name} fired: {alert.summary}"
            elif alert.is_critical and not alert.blamed() & {*self.faulty, *timeouts}:
                yield ACCURATE, f"{alert.name} blames a working part: {alert.summary}"
        if red and not self.faulty:
            yield QUIET, f"red tiles: {', '.join(red)}"
        left = [*(alert.name for alert in self.firing if alert.is_critical), *red]
        if left and self.is_repaired:
            yield ENDED, f"still raised after the repair: {', '.join(left)}"
        views = {"the overview": red, "the console": self.console, "check health": self.health}
        silent = [name for name, found in views.items() if found is not None and not found]
        said = [f"{name}: {found[0]}" for name, found in views.items() if found]
        if silent and said and self.shows_at_nodes:
            yield AGREED, f"no problem in {' and '.join(silent)}, but in {'; '.join(said)}"
        raised = self.fired if self.is_repaired else self.firing
        for name in sorted(set(self.expected) - {alert.name for alert in raised}):
            yield EXPLAINED, f"{name} does not fire"
        harmed = [one for one in self.calls if one.error and one.kind != FLOOD]
        if harmed and any(one.kind == FLOOD for one in self.calls):
            yield SERVED, f"{len(harmed)} other calls failed, the first with {harmed[0].error}"
        for one in (one for one in self.compared if not one.agrees):
            yield MEASURED, f"{one.subject} shows {one.shown}, but callers measured {one.measured}"

    def _unnoticed(self, red: Sequence[str]) -> Iterator[str]:
        if not any(alert.is_critical for alert in self.firing):
            yield "no critical alert fires"
        if not red:
            yield "no tile is red"
        tiles = {panel.title: panel.value for panel in self.panels if panel.kind == "stat"}
        for kind, title in TILE_BY_CALL.items() if self.shows_at_nodes else ():
            errors = [one.error for one in self.last_calls() if one.kind == kind]
            failed = errors.count(TIMED_OUT) if kind == "wait" else sum(map(bool, errors))
            share, shown = failed / max(1, len(errors)), tiles.get(title)
            # A tile covers a slightly different time, so only a large difference counts.
            if shown is not None and share >= 0.2 and shown < share / 2:
                yield f'{share:.0%} of the {kind} calls fail, but "{title}" shows {shown:.0%}'
