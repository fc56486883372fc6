"""Defines the events of a chaos run, and writes and reads them.

Each process that records has one file, `DIRECTORY/history/NAME.PID.jsonl`, with one event on each
line. All times are seconds of the monotonic clock, which the processes of a machine share. An event
reaches the file before `record` returns, so SIGKILL loses none.

A file is complete if it ends with `Closed`, or if `Killed` in another file names its size.
"""

from __future__ import annotations

import enum
import json
import os
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Literal, Self

from pydantic import TypeAdapter

FOLDER = "history"
WEBSITE = "website"
"""The name of a workload, and the `store` of its events."""


class Outcome(enum.StrEnum):
    """What a client knows of an operation."""

    ACKNOWLEDGED = "acknowledged"
    FAILED = "failed"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class SeenBranch:
    """A branch as one node returned it."""

    branch_id: str
    closed: Mapping[str, bool]
    """Whether the branch is closed, per region."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Event:
    """Something that happened in a run."""

    at_s: float = field(default_factory=time.monotonic)


# The run and its faults


@dataclass(frozen=True, slots=True, kw_only=True)
class Started(Event):
    """The cluster is up, and the load begins."""

    scenario: str
    seed: int
    nodes: int
    workloads: Sequence[Literal["api", "social", "website", "scaling", "canary", "backlog"]]
    command: str
    """The command that repeats the run."""
    rtt_ms_max: float = 0.0
    """The longest emulated round trip between two nodes."""
    wall_s: float = field(default_factory=time.time)


@dataclass(frozen=True, slots=True, kw_only=True)
class FaultBegan(Event):
    """The harness is about to cause a fault."""

    number: int
    kind: str
    target: str = ""
    loses_data: bool = False
    """Whether a datastore may lose acknowledged writes through it, as in a failover."""
    is_long: bool = False
    """Whether it is the only fault, and lasts longer than a caller may wait."""
    keeps_majority: bool = False
    """Whether it is certain that a majority works meanwhile."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FaultEnded(Event):
    """A fault is undone, and the processes that it stopped are ready again."""

    number: int
    proof: str
    """What showed that the fault took effect. Empty: it is void."""
    note: str = ""
    """Why the fault is void."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Stalled(Event):
    """The harness got too little CPU time until now, and so did its proxies and clients."""

    began_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Metered(Event):
    """A reading of the meter. Counts are totals so far. Without a site, it has only the cluster."""

    calls: int = 0
    """Registrations, closes, waits and checks that the nodes have answered."""
    term: int = 0
    users: int = 0
    """The most requests that each process of the site serves at once, added up."""
    requests: int = 0
    own_statements: float = 0
    """What the requests send to a database without Rendezvous."""
    owed_statements: float = 0
    """The most that the counted requests may add to `statements` after this reading."""
    statements: int = 0
    """What the site has sent to the primary."""
    statements_by_text: Mapping[str, int] = field(default_factory=dict)
    """The same, by the beginning of each statement. It explains a violation, and decides none."""
    replica_statements: int = 0
    connections: int = 0
    """The site's open connections to the primary."""
    cpu_s: float = 0.0
    """The CPU time of the primary."""
    memory_mb: Mapping[int, float] = field(default_factory=dict)
    """The memory of each process of the site, by its id."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Healed(Event):
    """All faults and the load have ended. The final reads follow."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Finished(Event):
    """The run is over."""

    broken: str = ""
    """How the product failed to recover. The run then fails."""
    aborted: str = ""
    """Why the harness or its user stopped early. The run is then invalid."""


# The workload `api`. `Ledger` and `Answers` record these.


@dataclass(frozen=True, slots=True, kw_only=True)
class Registering(Event):
    """A client is about to register a branch."""

    branch_id: str
    request_id: str
    service: str
    regions: Sequence[str]


@dataclass(frozen=True, slots=True, kw_only=True)
class Closing(Event):
    """A client is about to close a branch in one region."""

    branch_id: str
    region: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Ended(Event):
    """A registration or a close has returned."""

    branch_id: str
    region: str | None
    """None: the operation was the registration."""
    outcome: Outcome
    revision: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Committed(Event):
    """A node has named the revision of an operation."""

    operation: str
    revision: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Repeated(Event):
    """A client sent an acknowledged operation again."""

    operation: str
    known: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Errored(Event):
    """A call ended with an error."""

    code: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Answer(Event):
    """The answer to a wait or a check."""

    request_id: str
    nodes: tuple[str, ...]
    """The nodes that the client could ask, the preferred one first."""
    service: str
    """Empty: all services."""
    region: str
    """Empty: all regions."""
    min_revision: int | None
    """Revision in the context of the caller. None: the call was linearizable."""
    called_s: float
    ended_s: float
    deadline_s: float | None
    """Time at which a wait times out. None: the call was a check."""
    nothing_open: bool | None
    """None: the call ended with an error."""
    up_since_s: float = 0.0
    """Since when one of the nodes has been up without interruption. Infinity: none is up."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Sampled(Event):
    """What a node stored of a request while the load was running."""

    node: str
    acknowledged: Mapping[str, list[str]]
    """The branches that were acknowledged before the read, each with its closed regions."""
    seen: list[SeenBranch]


@dataclass(frozen=True, slots=True, kw_only=True)
class Stored(Event):
    """What a node stored of a request after the load."""

    node: str
    request_id: str
    seen: list[SeenBranch]


@dataclass(frozen=True, slots=True, kw_only=True)
class Violated(Event):
    """The harness saw a violation that needs no other event as evidence."""

    kind: str
    description: str


# The workloads `social` and `website`


@dataclass(frozen=True, slots=True, kw_only=True)
class Written(Event):
    """A write of the application has returned, or its process has died."""

    store: str
    key: str
    """Names the data. No other write to this store has the same key."""
    called_s: float
    outcome: Outcome


@dataclass(frozen=True, slots=True, kw_only=True)
class Read(Event):
    """The application waited for a write, and then looked for its data in one region."""

    store: str
    key: str
    region: str
    called_s: float
    """When the wait began."""
    granted: bool
    """False: the wait timed out or failed."""
    copies: int
    """How often the datastore had the data, in the first read after the wait."""
    final: bool = False
    """Whether the wait began after `Healed`, when the datastores had caught up."""
    detail: str = ""
    """The request id, the error of the wait, or whatever else helps to explain a violation."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Failed(Event):
    """A request to the website has ended with an error."""

    detail: str


# The workload `canary`


@dataclass(frozen=True, slots=True, kw_only=True)
class Idled(Event):
    """No workload began anything until now."""

    began_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Starved(Event):
    """A thread of the run has waited this long for a CPU or for the real disk."""

    began_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Served(Event):
    """A client that knows all nodes has got what it waited for, or the run has ended first."""

    task: str
    node: str
    """The node that the client prefers."""
    called_s: float
    error: str = ""
    """The code of the last error on the way."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Probed(Event):
    """A write through a single member has returned."""

    node: str
    called_s: float
    error: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Hung(Event):
    """A member could store nothing until now. It may have passed writes on to the others."""

    node: str
    began_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Signalled(Event):
    """The operator has looked at readiness, at `check health` or at the alerts."""

    signal: str
    called_s: float
    blamed: Mapping[str, str]
    """The reason for each member with which the signal finds fault."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Recounted(Event):
    """The harness has looked for all background registrations, after the last fault."""

    writes: int
    missing: Mapping[str, float]
    """The time of each write that the cluster does not know, by request id."""


# The workload `backlog`


@dataclass(frozen=True, slots=True, kw_only=True)
class Recovered(Event):
    """All queued registrations have arrived. The counts begin when all nodes were ready."""

    calls: int
    """The calls of other clients."""
    failed: int
    terms: int


# The files


@dataclass(frozen=True, slots=True, kw_only=True)
class Closed(Event):
    """The last event of a file."""

    size: int
    """Number of bytes before this event."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Killed(Event):
    """The process that wrote a file has died."""

    file: str
    size: int


class History:
    """Appends the events of this process to a new file in the directory of a run."""

    def __init__(self, directory: Path, name: str) -> None:
        self._folder = directory / FOLDER
        self._folder.mkdir(parents=True, exist_ok=True)
        self._file = (self._folder / f"{name}.{os.getpid()}.jsonl").open("xb")

    def record(self, event: Event) -> None:
        """Writes an event."""
        line = json.dumps({"event": type(event).__name__, **asdict(event)}, separators=(",", ":"))
        self._file.write(line.encode() + b"\n")
        self._file.flush()

    def killed(self, pid: int) -> None:
        """Records where the files of a killed process end. Call this after it has exited."""
        for path in self._folder.glob(f"*.{pid}.jsonl"):
            self.record(Killed(file=path.name, size=path.stat().st_size))

    def close(self) -> None:
        """Marks the file as complete."""
        self.record(Closed(size=self._file.tell()))
        self._file.close()

    def __enter__(self) -> Self:
        """Returns the history."""
        return self

    def __exit__(self, *_: object) -> None:
        """Closes the history."""
        self.close()


def read(directory: Path) -> tuple[list[Event], list[str]]:
    """Returns the events of all processes in the order of time, and what is wrong with the files.

    Raises:
        FileNotFoundError: the directory has no history.
    """
    paths = sorted((directory / FOLDER).glob("*.jsonl"))
    if not paths:
        raise FileNotFoundError(f"{directory} is not from a chaos run: it has no {FOLDER}/*.jsonl")
    kinds = {kind.__name__: TypeAdapter(kind) for kind in _KINDS}
    events: list[Event] = []
    defects: dict[str, str] = {}
    unclosed: dict[str, int] = {}
    for path in paths:
        size, closed = 0, False
        with path.open("rb") as lines:
            for number, line in enumerate(lines, 1):
                closed = False
                try:
                    if line.endswith(b"\n"):  # SIGKILL can tear the last line
                        values = json.loads(line)
                        event = kinds[values["event"]].validate_python(values)
                        events.append(event)
                        closed = isinstance(event, Closed) and event.size == size
                except (ValueError, KeyError, TypeError):
                    defects[path.name] = f"has no valid event in line {number}"
                    break  # later events could look wrong without this one
                size += len(line)
        if not closed:
            unclosed[path.name] = size
    for event in events:
        if isinstance(event, Killed):
            if directory / FOLDER / event.file not in paths:
                defects[event.file] = "is missing"
            elif unclosed.get(event.file) == event.size:
                del unclosed[event.file]
    defects = dict.fromkeys(unclosed, "is truncated") | defects
    events.sort(key=lambda event: event.at_s)
    return events, [f"{FOLDER}/{name} {defect}" for name, defect in defects.items()]


_KINDS: list[type[Event]] = [
    kind for kind in list(globals().values()) if isinstance(kind, type) and issubclass(kind, Event)
]
