"""Keeps the context in the W3C baggage of an outgoing call up to date.

OpenTelemetry forwards the baggage that a service has received. The context in it lacks the writes
of this service, and a reader would take it for complete. So a call that has our member always gets
the current context, and only adding the member is an option.

OpenTelemetry patches the same clients. If its hook runs first, its baggage is in the header
already. If it runs later, it overwrites the header from its own context variable. So both change.
"""

from __future__ import annotations

import sys
from collections.abc import Generator, Iterable
from contextlib import contextmanager
from urllib.parse import quote

from rendezvous_raft.context import LOST, RendezvousContext, baggage
from rendezvous_raft.propagation.dropped_contexts import report_drop

Metadata = tuple[tuple[str, str | bytes], ...]


def has_context(header: str | bytes) -> bool:
    """Returns whether a `baggage` header has our member."""
    return bool(baggage.find(_text(header)))


@contextmanager
def in_metadata(
    metadata: Iterable[tuple[str, str | bytes]], context: RendezvousContext | None, *, adds: bool
) -> Generator[Metadata]:
    """Gives the headers or the metadata of a call with the context in their baggage.

    Args:
        metadata: The pairs of the call, with lower-case names. Send the call within the block.
        context: None: nothing changes.
        adds: Whether baggage without our member gets one too.
    """
    pairs = tuple(metadata)
    if context is None:
        yield pairs
        return
    header = ",".join(_text(value) for name, value in pairs if name == baggage.HEADER)
    if adds or baggage.find(header):
        others = tuple(pair for pair in pairs if pair[0] != baggage.HEADER)
        header = _merged(header, context)
        pairs = (*others, (baggage.HEADER, header)) if header else others
    with _in_opentelemetry(context, adds=adds):
        yield pairs


@contextmanager
def _in_opentelemetry(context: RendezvousContext, *, adds: bool) -> Generator[None]:
    api = sys.modules.get("opentelemetry.baggage")  # We never import it for the application.
    members = api.get_all() if api else {}
    # Without members, OpenTelemetry leaves the header alone. Ours would make it overwrite those
    # that the application has put there.
    if api is None or not members or not (adds or baggage.MEMBER in members):
        yield
        return
    pairs = (f"{quote(str(name), '')}={quote(str(value), '')}" for name, value in members.items())
    text = baggage.find(_merged(",".join(pairs), context))
    changed = api.set_baggage(baggage.MEMBER, text) if text else api.remove_baggage(baggage.MEMBER)
    variables = sys.modules["opentelemetry.context"]
    token = variables.attach(changed)
    try:
        yield
    finally:
        variables.detach(token)


def _merged(header: str, context: RendezvousContext) -> str:
    """Returns a header with the context, or else with a short one that says that it was lost."""
    text = context.encode()
    lost = RendezvousContext(context.request_id, unacknowledged=(LOST,))
    header = baggage.merged(header, (text, lost.encode()))
    if baggage.find(header) != text:
        report_drop("baggage", "too_long")
    return header


def _text(value: str | bytes) -> str:
    return value.decode("latin-1") if isinstance(value, bytes) else value
