"""Shows Rendezvous's delays as spans in the application's OpenTelemetry traces.

Without a span, a wait is an unexplained gap in a trace, and looks like a slow database. This module
never imports OpenTelemetry. It uses the API only if the application has imported it.

Most reads need no span, and that is known only afterwards. So a `Delay` collects what happens in
its block, and creates the span at the end, with the block's start time. Blocks within that block
make no span, so a read that asks a node three times still has only one.

If the process exports metrics, the same blocks feed `read_metrics.py`.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Generator, Iterable
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from enum import StrEnum
from functools import cache
from typing import Any, Self

from rendezvous_raft.base.system import clock, has_metrics

WAIT, READ, HOLD, WORK, REGISTER = (
    f"rendezvous.{one}" for one in ("wait", "read", "hold", "work", "register")
)
"""The names of the spans."""


class Outcome(StrEnum):
    """How a delay has ended. It is the span's attribute `rendezvous.outcome`."""

    VISIBLE = "visible"
    FALLBACK = "fallback"
    REGISTERED = "registered"
    OWN_WRITES = "own_writes"
    UNPROVEN = "unproven"
    ERROR = "error"


class Cause(StrEnum):
    """What has delayed a read. It is the attribute `rendezvous.cause` of docs/traces.md."""

    LAG = "lag"
    STUCK_REPLICA = "stuck_replica"
    DEADLINE = "deadline"
    LOST_WRITE = "lost_write"
    OPEN_TRANSACTION = "open_transaction"
    CHECKPOINT = "checkpoint"
    BUDGET = "budget"
    CLUSTER = "cluster"
    MARKER_CHECK = "marker_check"
    OTHER_DATA = "other_data"
    UNKNOWN_WRITES = "unknown_writes"


class Delay:
    """A block that may delay the application. This base class makes no span."""

    __slots__ = ()
    is_traced = False
    """Whether a span or a metric records the block."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        pass

    def describe(self, services: Iterable[str], region: str, request_id: str) -> None:
        """Says what the block waits for. An empty region stands for all regions."""

    def name_server(self, system: str, server: str) -> None:
        """Names the read's server, from `host:port/database` or a path."""

    def note(self, outcome: Outcome, reason: str = "") -> None:
        """Gives the block a span. Of several outcomes, the one that is later in `Outcome` stays."""

    def note_cause(self, cause: Cause, *, is_guess: bool = False) -> None:
        """Says what has caused the delay. A guess replaces no other cause."""

    def note_failed_fallback(self) -> None:
        """Says that the read stays on its replica, although it should have fallen back."""

    def note_checked(self) -> None:
        """Counts the read as fresh, unless the block gets an outcome."""

    def note_lag(self, seconds: float) -> None:
        """Says how long the read's server has at least lacked a write."""

    def leave_out(self, seconds: float) -> None:
        """Ends the span earlier by the time that the block has spent on the application's query."""


class _TracedDelay(Delay):
    is_traced = True

    def __init__(self, name: str) -> None:
        self._name, self._began_ns, self._ended_ns, self._left_out_ns = name, 0, 0, 0
        self._attributes: dict[str, str | int | bool] = {}
        self._outcome: Outcome | None = None
        self._server, self._lag_s, self._is_checked = ("", ""), 0.0, False
        self.is_open = False

    def __enter__(self) -> Self:
        self._began_ns, self.is_open = clock.time_ns(), True
        self._token = _current.set(self)
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self.is_open = False
        try:  # noqa: SIM105 - `suppress` would slow every read
            _current.reset(self._token)
        except ValueError:  # tidy: allow swallowing: the garbage collector ends an abandoned task
            pass
        self._ended_ns = clock.time_ns() - self._left_out_ns
        self._end(error)

    def describe(self, services: Iterable[str], region: str, request_id: str) -> None:
        self._attributes["rendezvous.service"] = ",".join(services)
        self._attributes["rendezvous.region"] = region
        self._attributes["rendezvous.request_id"] = request_id

    def name_server(self, system: str, server: str) -> None:
        self._server = system, server

    def _describe_server(self, system: str, server: str) -> None:
        # An application's own `Source` may name its server by a URL with a password.
        place = re.sub(r"^\w[\w+]*://(.*@)?|^[^/]*@", "", server)
        parts = re.fullmatch(r"(.*?):(?:(\d+)|None)(?:/([^?]*).*)?", place)
        host, port, database = parts.groups() if parts else (place.partition("?")[0], None, None)
        named = {"db.system.name": system, "db.namespace": database, "server.address": host}
        self._attributes |= {name: value for name, value in named.items() if value}
        if port:
            self._attributes["server.port"] = int(port)

    def note(self, outcome: Outcome, reason: str = "") -> None:
        order = list(Outcome)
        if self._outcome is None or order.index(outcome) > order.index(self._outcome):
            self._outcome = outcome
            if reason:
                self._attributes["rendezvous.reason"] = reason

    def note_cause(self, cause: Cause, *, is_guess: bool = False) -> None:
        if not (is_guess and "rendezvous.cause" in self._attributes):
            self._attributes["rendezvous.cause"] = cause.value

    def note_failed_fallback(self) -> None:
        self._attributes[_FALLBACK_FAILED] = True

    def note_checked(self) -> None:
        self._is_checked = True

    def note_lag(self, seconds: float) -> None:
        self._lag_s = max(self._lag_s, seconds)

    def leave_out(self, seconds: float) -> None:
        self._left_out_ns += round(seconds * 1e9)

    def _end(self, error: BaseException | None) -> None:
        """Creates the span, unless the block needs none."""
        if error is not None:
            self._outcome = Outcome.ERROR
            self._attributes["error.type"] = type(error).__qualname__
        if self._outcome is None:
            if self._is_checked:
                count_fresh_read(str(self._attributes["rendezvous.service"]))
            return
        self._attributes["rendezvous.outcome"] = self._outcome.value
        self._describe_server(*self._server)
        if has_metrics() and self._name != WAIT:
            self._count(self._outcome)
        if _API in sys.modules:
            with suppress(Exception):  # tidy: allow swallowing: a processor must not fail a read
                self._export(sys.modules[_API])

    def _count(self, outcome: Outcome) -> None:
        metrics, known = _metrics(), self._attributes
        service, cause = known.get("rendezvous.service", ""), known.get("rendezvous.cause", "")
        if self._name == READ:
            metrics.count_read(service, outcome.value, cause)
        if cause or self._name != READ:  # A read without a cause has not waited.
            seconds = (self._ended_ns - self._began_ns) / 1e9
            metrics.count_delay(service, self._name.partition(".")[2], seconds)
        if cause == Cause.STUCK_REPLICA and self._lag_s:
            address = (known[one] for one in ("server.address", "server.port") if one in known)
            metrics.count_stuck_replica(service, ":".join(map(str, address)), self._lag_s)
        if _FALLBACK_FAILED in known:
            metrics.count_primary_call(service, "failed_fallback")

    def _export(self, api: Any) -> None:
        # Outside of a trace, as at a process's start, each of these would be a trace of its own.
        needs_parent = self._name in {READ, REGISTER}
        if needs_parent and not api.get_current_span().get_span_context().is_valid:
            return
        tracer = api.get_tracer("rendezvous_raft")
        span = tracer.start_span(self._name, attributes=self._attributes, start_time=self._began_ns)
        if self._outcome is Outcome.ERROR:  # The error's text stays out, as it may quote a server.
            span.set_status(api.Status(api.StatusCode.ERROR))
        span.end(self._ended_ns)


_API = "opentelemetry.trace"
_FALLBACK_FAILED = "rendezvous.fallback_failed"
_UNTRACED = Delay()
_current: ContextVar[_TracedDelay | None] = ContextVar("rendezvous_delay", default=None)


def delay(name: str) -> Delay:
    """Returns the context manager for a block that may get a span of this name."""
    # The nodes count the SDK's waits, which are too frequent to count twice.
    is_wanted = _API in sys.modules or (name != WAIT and has_metrics())
    return _TracedDelay(name) if is_wanted and not current().is_traced else _UNTRACED


def has_spans() -> bool:
    """Returns whether a block can get a span. The metrics need to know less about it."""
    return _API in sys.modules


def current() -> Delay:
    """Returns the block that surrounds the caller. Without one, the result ignores all calls."""
    # A task that was started within a block keeps its variables after the block has ended.
    block = _current.get()
    return block if block is not None and block.is_open else _UNTRACED


@contextmanager
def registering(request_id: str) -> Generator[Delay]:
    """Gives a span to a block that waits until the cluster knows a request's writes."""
    with delay(REGISTER) as block:
        block.describe((), "", request_id)
        block.note_cause(Cause.CLUSTER)
        block.note(Outcome.REGISTERED)
        yield block


def note_unproven(reason: str, *, sees_own_writes: bool = False) -> None:
    """Tells the current block, if there is one, that the application goes on without evidence."""
    current().note(Outcome.OWN_WRITES if sees_own_writes else Outcome.UNPROVEN, reason)


def count_fresh_read(service: str) -> None:
    """Counts a read that has found its writes at once. It gets no span."""
    if has_metrics():
        _metrics().count_read(service, "fresh", "")


def count_primary_call(service: str, kind: str) -> None:
    """Counts a `marker`, a `checkpoint` or a `question` that Rendezvous sends to a primary."""
    if has_metrics():
        _metrics().count_primary_call(service, kind)


def without_tracers(channel: Any) -> Any:
    """Returns a gRPC channel without the interceptors that tracing libraries have put around it.

    gRPC and OpenTelemetry have no public names for the two parts of an intercepted channel.
    """
    module = type(getattr(channel, "_interceptor", None)).__module__
    inner = getattr(channel, "_channel", None)
    is_traced = module.partition(".")[0] in {"opentelemetry", "ddtrace", "sentry_sdk"}
    return without_tracers(inner) if is_traced and inner is not None else channel


def own_region(regions: Iterable[str] = ()) -> str:
    """Returns the region of a process without a client: its variable, or the data's only region."""
    known = list(regions)
    return os.environ.get("RENDEZVOUS_REGION") or (known[0] if len(known) == 1 else "")


@cache
def _metrics() -> Any:
    from rendezvous_raft.base.system import (  # noqa: PLC0415 - it would slow every start
        read_metrics,
    )

    return read_metrics
