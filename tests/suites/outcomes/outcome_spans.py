"""Collects the spans of each read, and checks that they tell the truth about that read.

A stand-in takes the place of OpenTelemetry's API, whose SDK would slow the table down.
"""

from __future__ import annotations

from contextvars import ContextVar
from types import SimpleNamespace

from rendezvous_raft.tracking.checkpoints.ticket import FREE_S

spans_of_read = ContextVar("spans_of_read")


class _Span:
    def __init__(self, name, *, attributes, start_time):
        self.name, self.attributes, self._began_ns = name, dict(attributes), start_time
        self.status = None

    def set_status(self, status):
        self.status = status

    def end(self, ended_ns):
        self.seconds = (ended_ns - self._began_ns) / 1e9
        spans_of_read.get([]).append(self)


API = SimpleNamespace(
    get_current_span=lambda: SimpleNamespace(get_span_context=lambda: SimpleNamespace(is_valid=1)),
    get_tracer=lambda _: SimpleNamespace(start_span=_Span),
    Status=str,
    StatusCode=SimpleNamespace(ERROR="ERROR"),
)


def check(spans, outcome, delay_s, server):
    """Checks a read's spans against what has happened, and returns their causes."""
    found = [(one.name, one.seconds, one.attributes) for one in spans]
    is_ordinary = outcome == "visible" and delay_s < 2 * FREE_S  # A read may wait twice.
    assert len(spans) == 1 or (is_ordinary and not spans), (outcome, delay_s, found)
    for span in spans:
        attributes = span.attributes
        assert (span.name, attributes["rendezvous.outcome"]) == ("rendezvous.read", outcome), (
            outcome,
            found,
        )
        assert (span.status == "ERROR") == (outcome == "error") == ("error.type" in attributes)
        assert ("rendezvous.reason" in attributes) == (outcome in {"own_writes", "unproven"}), found
        assert delay_s - FREE_S < span.seconds < delay_s + 1e-3, (delay_s, found)
        assert "rendezvous.cause" in attributes or delay_s < FREE_S, found
        if server is not None:
            assert (
                "{server_address}:{server_port}/{db_namespace}".format_map(
                    {name.replace(".", "_"): value for name, value in attributes.items()}
                )
                == server
            )
    return {one.attributes.get("rendezvous.cause") for one in spans} - {None}
