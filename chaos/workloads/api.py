"""The workload `api`: clients that register, close, wait and check through every node."""

from __future__ import annotations

import random
from collections.abc import Sequence
from contextlib import AsyncExitStack
from functools import partial

from chaos.judging.waits import Answers
from chaos.running.stage import Fault, Stage
from chaos.workloads.load import connect, run_load


class ApiWorkload:
    """Runs the clients of `load.py`. See `run_load` for the arguments, and `Workload`."""

    faults: Sequence[Fault] = ()

    def __init__(self, *, rate: float, writers: int = 4, readers: int = 2) -> None:
        self._load = partial(run_load, rate=rate, writers=writers, readers=readers)
        self._running = AsyncExitStack()
        self.answers: Answers | None = None

    async def start(self, stage: Stage, rng: random.Random) -> None:
        """Starts the clients."""
        self.answers = Answers(stage.ledger)
        load = self._load(
            stage.nodes, self.answers, partial(connect, stage.nodes), rng, traffic=stage.traffic
        )
        await self._running.enter_async_context(load)

    async def drain(self) -> None:
        """Lets each client complete its operation."""
        await self._running.aclose()

    async def read_back(self) -> None:
        """Does nothing: all writes are in the ledger, which the harness reads back."""

    async def close(self) -> None:
        """Cancels the clients, if they still run."""
        # Leaving the block with an exception cancels the clients. A normal exit would wait.
        await self._running.__aexit__(GeneratorExit, GeneratorExit(), None)
