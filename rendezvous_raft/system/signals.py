"""Lets a program on an event loop shut down gracefully at SIGINT and SIGTERM.

All functions need a running event loop on the main thread.
"""

from __future__ import annotations

import asyncio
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
def stop_event() -> Iterator[asyncio.Event]:
    """Provides an event that SIGINT and SIGTERM set."""
    event = asyncio.Event()
    with on_signals(lambda _number: event.set()):
        yield event


@contextmanager
def cancelled_by(number: signal.Signals) -> Iterator[None]:
    """Cancels the current task at a signal, as `asyncio.run` does at SIGINT."""
    task = asyncio.current_task()
    with on_signals(lambda _number: task and task.cancel(), [number]):
        yield
