"""Defines what workloads and faults must provide, and what the harness gives them.

Each fault belongs to a *lane*. The faults of one lane follow each other, and those of different
lanes overlap. A fault must also *prove* that it took effect, for example with a dropped packet.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol, TypeVar

from chaos.judging.ledger import Ledger
from chaos.metering.meter import Meter
from chaos.running.history import History
from chaos.running.hooks import Hooks
from chaos.running.nodes import Nodes

NODES = "nodes"
"""The lane of faults that take nodes out of service. All have caught up before the next one."""
BACKGROUND = "background"
"""The lane of faults that a cluster must bear in addition."""
ALONE = "alone"
"""The lane of the long faults. No other fault overlaps with them."""
PROOF_TIMEOUT_S = 30.0
POLL_S = 0.05
EvidenceT = TypeVar("EvidenceT")


class Void(Exception):
    """A fault did not take effect. The message says what was missing."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Stage:
    """The running cluster, and the records of the run."""

    nodes: Nodes
    directory: Path
    """Stays after the run. Logs belong here, and large files in a temporary directory."""
    history: History
    ledger: Ledger
    """All writes to the cluster that the harness reads back at the end."""
    hooks: Mapping[str, Hooks]
    """The switches for the disk and the clock of each node."""
    meter: Meter
    """A workload gives it a site during its start."""
    failovers_s: list[float] = field(default_factory=list)
    """For each killed leader, the time until a write was acknowledged."""
    recoveries_s: list[float] = field(default_factory=list)
    """For each kill of all nodes, the time from their restart to an acknowledged write."""
    short_faults: set[int] = field(default_factory=set)
    """The numbers of the short faults that have begun and not ended."""
    traffic: asyncio.Event = field(default_factory=asyncio.Event)
    """A workload waits for it before each request. `canary` clears it to pause the others."""

    def __post_init__(self) -> None:
        """Lets the load run."""
        self.traffic.set()

    def state_of(self, node: str) -> Path:
        """Returns the data directory of a node."""
        return self.directory / node / "state"


@dataclass(frozen=True, slots=True, kw_only=True)
class Turn:
    """One occurrence of a fault."""

    stage: Stage
    number: int
    """Counts the faults of the run."""
    rng: random.Random
    hold_s: float
    """How long the fault should last. It may last longer, until its proof is there."""
    begin: Callable[[str], None]
    """Records the start of the fault and its target. Call it right before you break anything."""

    async def choose(self, *, leader: bool | None = None) -> tuple[str, int]:
        """Returns the leader or a follower, and the current term. By default, chance decides."""
        name, term = await self.stage.nodes.leader()
        if leader is None:
            leader = self.rng.random() < 1 / 2
        return name if leader else self.rng.choice(self.stage.nodes.others(name)), term


@dataclass(frozen=True, slots=True)
class Fault:
    """A kind of fault."""

    name: str
    summary: str
    """One line for `python -m chaos list`."""
    cause: Callable[[Turn], Awaitable[str]]
    """Causes the fault, undoes it, and returns what showed that it took effect.

    It raises `Void` if nothing did, and `NotRecovered` if the product did not recover.
    """
    lane: str = "application"
    """Faults of one lane follow each other. Those of different lanes overlap."""
    loses_data: bool = False
    """Whether a datastore may lose acknowledged writes through this fault."""
    keeps_majority: bool = False
    """Whether callers must be served during this fault. Only a long fault can promise that."""


class Workload(Protocol):
    """Clients that use the cluster during a run. The constructor starts nothing."""

    @property
    def faults(self) -> Sequence[Fault]:
        """The faults of the workload's own processes."""
        ...

    async def start(self, stage: Stage, rng: random.Random) -> None:
        """Starts the servers and processes that the workload needs, and then its load."""
        ...

    async def drain(self) -> None:
        """Ends the load and waits for the calls in flight. All faults are undone."""
        ...

    async def read_back(self) -> None:
        """Makes the final reads and records them."""
        ...

    async def close(self) -> None:
        """Ends everything quickly. Always called, also if `start` failed or was cancelled."""
        ...


async def evidence(
    poll: Callable[[], Awaitable[EvidenceT | None]], missing: str, *, timeout_s: float | None = None
) -> EvidenceT:
    """Returns the first true value that `poll` returns.

    Raises:
        Void: there was none in time, by default 30 s. `missing` is the message.
    """
    timeout_s = timeout_s or PROOF_TIMEOUT_S
    deadline_s = time.monotonic() + timeout_s
    while not (found := await poll()):
        if time.monotonic() > deadline_s:
            raise Void(f"{missing} within {timeout_s:g} s")
        await asyncio.sleep(POLL_S)
    return found
