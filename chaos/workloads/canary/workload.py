"""Runs the callers and the operator. A long fault begins on an idle cluster, before the load.

A *long* fault runs alone, and lasts longer than a caller may wait. *Short* faults may overlap. *Net
time* leaves out the time that a busy machine has taken from the run (`judging/starvation.py`).
"""

from __future__ import annotations

import asyncio
import os
import random
import time
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack, contextmanager
from functools import partial

import structlog

from chaos.judging.availability import LIMIT_S
from chaos.judging.starvation import TICK_S, Spans, cpu_waits, record_starvation
from chaos.running import history
from chaos.running.stage import ALONE, Fault, Stage, Turn, Void, evidence
from chaos.workloads.canary.callers import Callers, write_in_background
from chaos.workloads.canary.faults import CAUSES, NO_QUORUM
from chaos.workloads.canary.signals import Signals
from chaos.workloads.load import connect

HOLD_S = LIMIT_S + 6
"""Net time of a long fault under load. A violation needs some observations after the limit."""
WALL_S_MAX = 120.0
"""The harness waits no longer than this for net time to pass."""
SHED_AFTER_S = 8.0
"""When a long fault has lost this much time, the other workloads pause and leave it their CPU."""
UNNOTICED_S = 1.0
"""The idle period goes on for this long after the start of a fault."""
CALL_PAUSE_S = 1.5
POLL_PAUSE_S = 1.0
BACKGROUND = "canary-background"
WRITES_PER_S, OUTAGE_WRITES_PER_S = 2, 40
"""Background registrations. Those of an outage are enough to use up a client's retry budget."""


class CanaryWorkload:
    """See `Workload`. `idle_s` is the time without any load before each long fault."""

    _stage: Stage

    def __init__(self, *, idle_s: float) -> None:
        self._idle_s = idle_s
        self._stack = AsyncExitStack()
        self._lost = Spans()
        self._awake = asyncio.Event()
        self._awake.set()
        self._loops: list[asyncio.Task[None]] = []
        self._monitors: list[asyncio.Task[None]] = []
        self._is_draining = False
        self._writes_per_s = WRITES_PER_S
        self._written_s: dict[str, float] = {}

    @property
    def faults(self) -> Sequence[Fault]:
        """See `Workload.faults`."""
        return [
            Fault(name, text, partial(self._cause, name), ALONE, keeps_majority=name != NO_QUORUM)
            for name, (text, _) in CAUSES.items()
        ]

    async def start(self, stage: Stage, rng: random.Random) -> None:
        """See `Workload.start`."""
        del rng
        self._stage, stack = stage, self._stack
        log = stack.enter_context((stage.directory / "monitors.log").open("w", encoding="utf-8"))
        stack.callback(structlog.configure, **structlog.get_config())
        structlog.configure(logger_factory=structlog.WriteLoggerFactory(log))
        self._signals = signals = Signals(stage)
        stack.enter_context(signals.run_prometheus())
        meter = asyncio.create_task(
            record_starvation(self._waits, self._lost, stage.history.record)
        )
        stack.push_async_callback(_cancel, [meter])
        self._client = await stack.enter_async_context(connect(stage.nodes, stage.nodes.names))
        self._callers = [Callers(stage, name, self._awake) for name in stage.nodes.names]
        stack.push_async_callback(self._close_callers)
        stack.push_async_callback(_cancel, self._monitors)
        stack.push_async_callback(_cancel, self._loops)
        await self._restart_monitors()
        for one in self._callers:
            self._repeat(CALL_PAUSE_S, one.write, one.track, one.watch)
            self._repeat(0, one.wait)
            self._repeat(POLL_PAUSE_S / 2, one.probe, always=False)
        self._repeat(POLL_PAUSE_S, signals.readiness, signals.health, signals.alerts, always=False)
        self._repeat(1, self._write)

    async def drain(self) -> None:
        """Gives each call the time to end or to exceed the limit."""
        self._is_draining = True
        await self._pass(HOLD_S, unless=lambda: all(loop.done() for loop in self._loops))
        await _cancel([*self._loops, *self._monitors])
        await evidence(self._signals.are_scraped, "Prometheus did not answer")
        await self._recount()

    async def read_back(self) -> None:
        """Does nothing: `drain` has waited for the background registrations, and counted them."""

    async def close(self) -> None:
        """See `Workload.close`."""
        await self._stack.aclose()

    async def _close_callers(self) -> None:
        await asyncio.gather(*(client.close() for one in self._callers for client in one.clients))

    def _repeat(
        self, pause_s: float, *steps: Callable[[], Awaitable[None]], always: bool = True
    ) -> None:
        """Runs each step in a loop. Without `always`, the loops pause during short faults.

        The checks would not judge what these loops observe during a short fault.
        """

        async def loop(step: Callable[[], Awaitable[None]]) -> None:
            while not self._is_draining:
                await self._awake.wait()
                if always or not self._stage.short_faults:
                    await step()
                await asyncio.sleep(pause_s)

        self._loops.extend(asyncio.create_task(loop(step)) for step in steps)

    async def _restart_monitors(self) -> None:
        """Gives every node a monitor. Earlier faults have moved the monitors to other nodes."""
        await _cancel(self._monitors)
        self._monitors[:] = [asyncio.create_task(one.run_monitor()) for one in self._callers]

    # Background registrations

    async def _write(self) -> None:
        for _ in range(self._writes_per_s):
            request_id = f"{BACKGROUND}-{len(self._written_s)}"
            await write_in_background(self._client, BACKGROUND, request_id)
            self._written_s[request_id] = time.monotonic()

    async def _recount(self) -> None:
        """Looks for the registrations until all are there, or none has arrived within the limit."""
        nodes, missing = self._stage.nodes, dict(self._written_s)
        client, arrived_s = nodes.clients[nodes.names[0]], time.monotonic()
        while missing and self._lost.net_s(arrived_s, time.monotonic()) < LIMIT_S:
            if not await self._pass(TICK_S):
                raise Void("the machine was too busy for the background registrations")
            async for request in client.iter_requests(service=BACKGROUND, page_size=1000):
                if missing.pop(request.request_id, None):
                    arrived_s = time.monotonic()
        self._stage.history.record(history.Recounted(writes=len(self._written_s), missing=missing))

    # Long faults

    async def _cause(self, name: str, turn: Turn) -> str:
        # The fault calls this once it is in place. It resumes the load, and lets `HOLD_S` pass.
        async def hold() -> None:
            await asyncio.sleep(UNNOTICED_S)
            idle.close()  # This ends the idle period, which begins below.
            began_s = time.monotonic()

            def passed_s() -> float:
                return self._lost.net_s(began_s, time.monotonic())

            def is_starved() -> bool:
                return time.monotonic() - began_s - passed_s() > SHED_AFTER_S

            await self._pass(HOLD_S, is_starved)
            self._stage.traffic.clear()  # The rest of the fault gets the other workloads' CPU time.
            if not await self._pass(HOLD_S - passed_s()):
                raise Void(f"the machine gave the run less than {HOLD_S:g} of {WALL_S_MAX:g} s")

        await self._restart_monitors()
        self._writes_per_s = OUTAGE_WRITES_PER_S if name == NO_QUORUM else WRITES_PER_S
        try:
            with ExitStack() as idle:
                idle.enter_context(self._idle())
                await asyncio.sleep(self._idle_s)
                await evidence(self._signals.are_scraped, "Prometheus did not answer")
                _, inject = CAUSES[name]
                return await inject(turn, hold)
        finally:
            self._writes_per_s = WRITES_PER_S
            self._stage.traffic.set()

    @contextmanager
    def _idle(self) -> Iterator[None]:
        """Holds back all load until the block ends, so that heartbeats and feeds come to rest."""
        began_s = time.monotonic()
        self._awake.clear()
        self._stage.traffic.clear()
        try:
            yield
        finally:
            self._awake.set()
            self._stage.traffic.set()
            self._stage.history.record(history.Idled(began_s=began_s))

    async def _pass(self, net_s: float, unless: Callable[[], bool] = lambda: False) -> bool:
        """Lets some net time pass. Returns False if the machine is too busy for that."""
        began_s = time.monotonic()
        while self._lost.net_s(began_s, time.monotonic()) < net_s and not unless():
            if time.monotonic() - began_s > WALL_S_MAX:
                return False
            await asyncio.sleep(TICK_S)
        return True

    def _waits(self) -> dict[str, float]:
        """Returns how long the harness and the nodes have waited for a CPU or the real disk."""
        nodes = self._stage.nodes
        pids = [one.pid for one in map(nodes.cluster.process, nodes.names) if one.running]
        disks = {name: hooks.disk_wait_s for name, hooks in self._stage.hooks.items()}
        return cpu_waits([os.getpid(), *pids]) | disks


async def _cancel(tasks: Collection[asyncio.Task[None]]) -> None:
    """Ends tasks. Raises the error of one that has failed, because its records are missing."""
    for task in tasks:
        task.cancel()
    for result in await asyncio.gather(*tasks, return_exceptions=True):
        if isinstance(result, Exception):
            raise result
