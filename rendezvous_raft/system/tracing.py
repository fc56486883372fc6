"""Shows Rendezvous's delays as spans in the application's OpenTelemetry traces.

Without a span, a wait is an unexplained gap in a trace, and looks like a slow database. This module
never imports OpenTelemetry. It uses the API only if the application has imported it.

Most reads need no span, and that is known only afterwards. So a `Delay` collects what happens in
its block, and creates the span at the end, with the block's start time. Blocks within that block
make no span, so a read that asks a node three times still has only one.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable
from contextlib import suppress
from contextvars import ContextVar
from enum import StrEnum
from typing import Any, Self

from rendezvous_raft.system import clock

WAIT, READ, HOLD, WORK = (f"rendezvous.{one}" for one in ("wait", "read", "hold", "work"))
"""The names of the spans."""


class Outcome(StrEnum):
    """How a delay has ended. It is the span's attribute `rendezvous.outcome`."""

    VISIBLE = "visible"
    FALLBACK = "fallback"
    UNPROVEN = "unproven"
    ERROR = "error"


class Delay:
    """A block that may delay the application. This base class makes no span."""

    __slots__ = ()
    is_traced = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        pass

    def describe(self, services: Iterable[str], region: str, request_id: str) -> None:
        """Says what the block waits for. An empty region stands for all regions."""

    def note(self, outcome: Outcome, reason: str = "") -> None:
        """Gives the block a span. A later outcome counts, unless the block is already unproven."""

    def extend(self, seconds: float) -> None:
        """Moves the start of the span back, to include an earlier wait of the same read."""


class _TracedDelay(Delay):
    __slots__ = ("_attributes", "_began_ns", "_name", "_token", "is_open")
    is_traced = True

    def __init__(self, name: str) -> None:
        self._name, self._began_ns, self.is_open = name, clock.time_ns(), True
        self._attributes: dict[str, str] = {}
        self._token = _current.set(self)

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self.is_open = False
        # Neither a processor of spans, nor the end of an abandoned task, may fail the application.
        with suppress(Exception):  # tidy: allow swallowing: only the span is lost
            _current.reset(self._token)
            if error is not None:
                self._attributes["rendezvous.outcome"] = Outcome.ERROR.value
                self._attributes["error.type"] = type(error).__qualname__
            if "rendezvous.outcome" in self._attributes:
                self._export(sys.modules[_API], has_failed=error is not None)

    def describe(self, services: Iterable[str], region: str, request_id: str) -> None:
        self._attributes["rendezvous.service"] = ",".join(services)
        self._attributes["rendezvous.region"] = region
        self._attributes["rendezvous.request_id"] = request_id

    def note(self, outcome: Outcome, reason: str = "") -> None:
        if self._attributes.get("rendezvous.outcome") != Outcome.UNPROVEN:
            self._attributes["rendezvous.outcome"] = outcome.value
            if reason:
                self._attributes["rendezvous.reason"] = reason

    def extend(self, seconds: float) -> None:
        self._began_ns -= int(seconds * 1e9)

    def _export(self, api: Any, *, has_failed: bool) -> None:
        # The reads of a process's start would each become a trace without any other span.
        if self._name == READ and not api.get_current_span().get_span_context().is_valid:
            return
        tracer = api.get_tracer("rendezvous_raft")
        span = tracer.start_span(self._name, attributes=self._attributes, start_time=self._began_ns)
        if has_failed:  # The text of the error stays out, because it may quote a server.
            span.set_status(api.Status(api.StatusCode.ERROR))
        span.end(clock.time_ns())


_API = "opentelemetry.trace"
_UNTRACED = Delay()
_current: ContextVar[_TracedDelay | None] = ContextVar("rendezvous_delay", default=None)


def delay(name: str) -> Delay:
    """Returns the context manager for a block that may get a span of this name."""
    return _TracedDelay(name) if _API in sys.modules and _open_delay() is None else _UNTRACED


def note_unproven(reason: str) -> None:
    """Tells the current block, if there is one, that the application goes on without evidence."""
    if (current := _open_delay()) is not None:
        current.note(Outcome.UNPROVEN, reason)


def own_region(regions: Iterable[str] = ()) -> str:
    """Returns the region of a process without a client: its variable, or the data's only region."""
    known = list(regions)
    return os.environ.get("RENDEZVOUS_REGION") or (known[0] if len(known) == 1 else "")


def _open_delay() -> _TracedDelay | None:
    # A task that was started within a block keeps its variables after the block has ended.
    current = _current.get()
    return current if current is not None and current.is_open else None
