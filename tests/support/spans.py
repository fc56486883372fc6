"""Collects the spans that Rendezvous gives to OpenTelemetry's SDK."""

from __future__ import annotations

from contextlib import contextmanager

import pytest


class Trace:
    """The finished spans within one page."""

    def __init__(self, provider, exporter, parent):
        self.provider, self._exporter, self._parent = provider, exporter, parent

    def spans(self):
        found = self._exporter.get_finished_spans()
        assert all(one.parent.span_id == self._parent.get_span_context().span_id for one in found)
        return found

    def take(self, *names):
        """Returns the outcome and these attributes of each span, and forgets the spans."""
        spans, names = self.spans(), ("rendezvous.outcome", *names)
        self._exporter.clear()
        for one in spans:
            assert one.status.is_ok == (one.attributes["rendezvous.outcome"] != "error")
        return [tuple(map(one.attributes.get, names)) for one in spans]


SERVER = ("db.system.name", "server.address", "server.port")


@contextmanager
def traced():
    """Runs the block within a span, and yields its `Trace`."""
    from opentelemetry import trace
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

    provider, exporter = TracerProvider(shutdown_on_exit=False), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(trace, "get_tracer_provider", lambda: provider)
        with provider.get_tracer("shop").start_as_current_span("page") as parent:
            yield Trace(provider, exporter, parent)
