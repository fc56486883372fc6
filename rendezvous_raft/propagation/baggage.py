"""Keeps the context in the W3C baggage of an outgoing call up to date.

OpenTelemetry forwards the baggage that a service has received. The context in that baggage lacks
this service's writes, and a reader would take it for complete. So if a call's baggage has the
member `rendezvous`, the member always gets the current context. Only adding the member is optional.

OpenTelemetry patches the same clients as Rendezvous. If its hook runs first, its baggage is already
in the header. If its hook runs later, it overwrites the header from its own context variable. So
`in_metadata`, which a client's hook enters around each call, updates both the header and that
variable.
"""

from __future__ import annotations

import sys
from collections.abc import Generator, Iterable
from contextlib import contextmanager
from urllib.parse import quote

from rendezvous_raft.context import LOST, RendezvousContext, baggage
from rendezvous_raft.propagation.dropped_contexts import report_drop
from rendezvous_raft.propagation.signatures import signed

Metadata = tuple[tuple[str, str | bytes], ...]


def has_context(header: str | bytes) -> bool:
    """Returns whether a `baggage` header has the member `rendezvous`."""
    return bool(baggage.find(_text(header)))


@contextmanager
def in_metadata(
    metadata: Iterable[tuple[str, str | bytes]], context: RendezvousContext | None, *, adds: bool
) -> Generator[Metadata]:
    """Yields a call's headers or gRPC metadata, with the context in their baggage.

    Args:
        metadata: The pairs of the call, with lower-case names. Send the call within the block.
        context: The context to send. None: nothing changes.
        adds: Whether baggage without the member `rendezvous` gets one.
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
    """Puts the context into OpenTelemetry's current baggage for the duration of the block."""
    api = sys.modules.get("opentelemetry.baggage")  # only if the application has imported it
    members = api.get_all() if api else {}
    # Without members, OpenTelemetry leaves the header alone. A new member would make it overwrite
    # the members that the application has put there.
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
    """Returns a `baggage` header with the context.

    If the context is too long, the header gets a short context that reports the loss to readers.
    """
    text = signed(context)
    lost = RendezvousContext(context.request_id, unacknowledged=(LOST,))
    header = baggage.merged(header, (text, lost.encode()))
    if baggage.find(header) != text:
        report_drop("baggage", "too_long")
    return header


def _text(value: str | bytes) -> str:
    return value.decode("latin-1") if isinstance(value, bytes) else value
