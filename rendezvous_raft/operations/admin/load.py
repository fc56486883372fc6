"""Generates load, and runs the objects that generate it in separate processes.

The parent sends one line of JSON for each call of a method, and the child answers with one line.
The child ends when its input ends, so it does not outlive a parent that was killed.
"""

from __future__ import annotations

import asyncio
import importlib
import json
import math
import os
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import asdict, dataclass, field
from typing import Any

from rendezvous_raft.operations.admin.figures import Distribution

IN_FLIGHT_MAX = 10_000
"""Calls at a fixed rate that may be in progress. Further ones count as failed."""
ERROR_PAUSE_S = 0.05
"""Keeps a caller from spinning while its calls fail at once."""
LINE_BYTES_MAX = 2**28
"""An answer contains the latency of every call."""


@dataclass(slots=True)
class Tally:
    """What became of the calls of a load."""

    seconds: float = 0.0
    latencies_ms: list[float] = field(default_factory=list)
    """One for each call that succeeded."""
    errors: dict[str, int] = field(default_factory=dict)
    """The number of failed calls, by the name of the exception."""

    @classmethod
    def merge(cls, answers: Iterable[dict[str, Any]]) -> Tally:
        """Adds up the answers of processes that ran at the same time."""
        parts = [cls(**answer) for answer in answers]
        return cls(
            max(part.seconds for part in parts),
            [latency for part in parts for latency in part.latencies_ms],
            dict(sum((Counter(part.errors) for part in parts), Counter[str]())),
        )

    @property
    def figures(self) -> dict[str, float]:
        """The rate and the latencies of the calls that succeeded."""
        found = Distribution.of(self.latencies_ms)
        names = {"mean_ms": "mean", "p50_ms": "p50", "p99_ms": "p99", "worst_ms": "highest"}
        return {
            "count": len(self.latencies_ms),
            "per_s": len(self.latencies_ms) / self.seconds if self.seconds else math.nan,
            **{key: getattr(found, name, math.nan) for key, name in names.items()},
        }

    @property
    def problems(self) -> list[str]:
        """A sentence for each kind of error."""
        return [f"{count} failed with {name}" for name, count in self.errors.items()]

    @contextmanager
    def timing(self) -> Iterator[None]:
        """Records the latency of the block, unless the block raises."""
        began_s = time.monotonic()
        yield
        self.latencies_ms.append((time.monotonic() - began_s) * 1_000)

    def each(self, total: float) -> float:
        """Divides a total by the calls that succeeded."""
        return total / len(self.latencies_ms) if self.latencies_ms else math.nan


async def drive(
    call: Callable[[], Awaitable[object]],
    *,
    seconds: float = math.inf,
    count: float = math.inf,
    outstanding: int = 1,
    rate: float = 0.0,
) -> Tally:
    """Repeats a call for some seconds or a number of times, and waits for the last answer.

    Without a `rate`, each of `outstanding` callers begins a call when its previous one has ended.
    With a `rate`, calls begin on schedule, and their latency counts from the time they were due.
    """
    tally, began_s = Tally(), time.monotonic()
    errors: Counter[str] = Counter()
    started = 0

    async def timed(due_s: float) -> None:
        try:
            await call()
        except Exception as error:  # noqa: BLE001 - the report names it
            errors[_name_of(error)] += 1
            await asyncio.sleep(ERROR_PAUSE_S)
        else:
            tally.latencies_ms.append((time.monotonic() - due_s) * 1_000)

    async def repeat() -> None:
        nonlocal started
        while started < count and (now_s := time.monotonic()) < began_s + seconds:
            started += 1
            await timed(now_s)

    async with asyncio.TaskGroup() as calls:
        for _ in range(0 if rate else outstanding):
            calls.create_task(repeat())
        while rate and started < min(count, seconds * rate):
            due_s = began_s + started / rate
            await sleep_until(due_s)
            if started - len(tally.latencies_ms) - errors.total() < IN_FLIGHT_MAX:
                calls.create_task(timed(due_s))
            else:
                errors["TooManyInFlight"] += 1
            started += 1
    tally.seconds = max(time.monotonic() - began_s, started / rate if rate else 0.0)
    tally.errors = dict(errors)
    return tally


async def sleep_until(due_s: float) -> None:
    """Sleeps until a monotonic time. Does not yield if that time has passed.

    So a busy event loop begins all calls that are due, and not only one in each of its turns.
    """
    if (left_s := due_s - time.monotonic()) > 0:
        await asyncio.sleep(left_s)


def _name_of(error: BaseException) -> str:
    """Returns the name of an error. For the tasks of a group, that is the first one to fail."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return type(error).__name__


class LoadProcess:
    """An object in a child process. Call one of its methods at a time."""

    def __init__(self, name: str, process: asyncio.subprocess.Process) -> None:
        self._name = name
        self._process = process
        self.pid = process.pid

    async def call(self, method: str, **arguments: object) -> Any:
        """Returns the result of a coroutine method, as JSON has converted it.

        Raises:
            OSError: The method failed, or the process has ended.
        """
        stdin, stdout = self._process.stdin, self._process.stdout
        assert stdin is not None and stdout is not None  # noqa: PT018, S101
        stdin.write(json.dumps([method, arguments]).encode() + b"\n")
        result, error = json.loads(await stdout.readline() or '[null, "it has ended"]')
        if error:
            raise ChildProcessError(f"the process of the {self._name} failed: {error}")
        return result


@asynccontextmanager
async def load_process(cls: type, **arguments: object) -> AsyncIterator[LoadProcess]:
    """Creates `cls(**arguments)` in a new process, on the loop of `cls.loop_factory` if any."""
    environment = {key: text for key, text in os.environ.items() if "RENDEZVOUS_" not in key}
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", __name__, cls.__module__, cls.__name__, json.dumps(arguments)),
        env={"GRPC_VERBOSITY": "NONE", **environment},
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        limit=LINE_BYTES_MAX,
        # Linux shares the cores between sessions, and each node has its own.
        start_new_session=True,
    )
    try:
        child = LoadProcess(cls.__name__, process)
        await child.call("")
        yield child
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.communicate()


@asynccontextmanager
async def load_processes(
    count: int, cls: type, **given: object
) -> AsyncIterator[list[LoadProcess]]:
    """Runs `load_process` so many times."""
    async with AsyncExitStack() as stack:
        yield [await stack.enter_async_context(load_process(cls, **given)) for _ in range(count)]


async def together(loads: Iterable[LoadProcess], method: str, **arguments: object) -> Tally:
    """Calls a method in all processes at once, and adds up their tallies."""
    return Tally.merge(await asyncio.gather(*(load.call(method, **arguments) for load in loads)))


async def _serve(cls: type, arguments: dict[str, object]) -> None:
    """Answers the calls of the parent. The empty method only shows that the object exists."""
    served, lines = cls(**arguments), asyncio.StreamReader()
    loop = asyncio.get_running_loop()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)

    async def answer(method: str, arguments: dict[str, object]) -> None:
        try:
            result = await getattr(served, method)(**arguments) if method else None
            text = json.dumps([result, ""], default=asdict)
        except Exception as error:  # noqa: BLE001 - the parent raises it
            text = json.dumps([None, repr(error)])
        print(text, flush=True)  # noqa: T201

    answering = None
    async for line in lines:
        answering = asyncio.create_task(answer(*json.loads(line)))
    if answering:
        answering.cancel()


if __name__ == "__main__":
    _class = getattr(importlib.import_module(sys.argv[1]), sys.argv[2])
    with asyncio.Runner(loop_factory=getattr(_class, "loop_factory", None)) as _runner:
        _runner.run(_serve(_class, json.loads(sys.argv[3])))
