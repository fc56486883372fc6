"""Lets a program on an event loop shut down gracefully at SIGINT and SIGTERM, and outlive SIGHUP.

All functions need a running event loop on the main thread.
"""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)


@contextmanager
def on_signals(
    react: Callable[[signal.Signals], object], numbers: Sequence[signal.Signals] = STOP_SIGNALS
) -> Iterator[None]:
    """Calls `react` on the event loop for each signal, instead of ending the process."""
    loop = asyncio.get_running_loop()
    for number in numbers:
        loop.add_signal_handler(number, react, number)
    try:
        yield
    finally:
        for number in numbers:
            loop.remove_signal_handler(number)


@contextmanager
def on_hangup(react: Callable[[], object]) -> Iterator[None]:
    """Calls `react` at SIGHUP, which hooks send to a service after they renew its certificates.

    A terminal that closes sends the same signal. That counts as SIGTERM, except under `nohup`.
    """
    is_ignored = signal.getsignal(signal.SIGHUP) == signal.SIG_IGN
    terminals = [] if is_ignored else [*filter(os.isatty, range(3))]

    def arrived(_number: signal.Signals) -> None:
        if all(map(os.isatty, terminals)):
            react()
        else:
            terminals.clear()  # the shell repeats the signal, and a second SIGTERM cancels calls
            signal.raise_signal(signal.SIGTERM)

    try:
        with on_signals(arrived, [signal.SIGHUP]):
            yield
    finally:
        if is_ignored:
            signal.signal(signal.SIGHUP, signal.SIG_IGN)


@contextmanager
def stop_event() -> Iterator[asyncio.Event]:
    """Provides an event that SIGINT, SIGTERM and a closed terminal set."""
    event = asyncio.Event()
    with on_signals(lambda _number: event.set()), on_hangup(lambda: None):
        yield event


@contextmanager
def cancelled_by(number: signal.Signals) -> Iterator[None]:
    """Cancels the current task at a signal, as `asyncio.run` does at SIGINT."""
    task = asyncio.current_task()
    with on_signals(lambda _number: task and task.cancel(), [number]):
        yield
