"""Carries the context in messages of queues and streams, and in events of AWS Lambda.

The sender of a message adds the context:

| function | for |
|---|---|
| `context_headers` in `calls.py` | RabbitMQ, Kafka and others whose headers may have hyphens |
| `context_fields` | STOMP, Redis streams, items of DynamoDB, events of EventBridge, JSON |
| `message_attributes` | SNS and SQS |

The receiver passes whatever it has received to `find_context`, and the result to `use_context`.

A context that does not fit or cannot be read increments `rendezvous_context_dropped_total`.

The *original Rendezvous* is the research system that this project is named after. Its Lambda
functions send two fields in place of a context: `rid` has the request's id, and `rv_acsl` has the
*zone*, which names a parallel part of the request. See docs/compat.md.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from rendezvous_raft.context import (
    CONTEXT_HEADER,
    CONTEXT_HEADER_JMS,
    DropHook,
    RendezvousContext,
    current_session,
)
from rendezvous_raft.context.value import header_pairs
from rendezvous_raft.errors import DeadlineExceeded, InvalidArgument
from rendezvous_raft.propagation.calls import context_with_space, note_message, wait_until
from rendezvous_raft.propagation.dropped_contexts import counting_drops
from rendezvous_raft.protocol.off_switch import is_disabled

ATTRIBUTES_MAX = 10
"""Attributes of a message in SQS. SNS passes no more than these on to a queue."""
WRAPPERS_MAX = 5
"""The most nested envelopes that are opened, such as SNS within SQS. It bounds the recursion."""


def context_fields(*, compat: bool = False, timeout: float = 10.0) -> dict[str, str]:
    """Returns the field that carries the current context: `{"rendezvous_context": "…"}`.

    Outside of a request, the result is empty. The field's name has no hyphen, so it also works
    where `context_headers` does not, as in STOMP and the Java Message Service (JMS).

    Args:
        compat: Also return `rid` and `rv_acsl`, for receivers that use the original Rendezvous.
            Those receivers do not wait for registrations in flight, so the call blocks until the
            cluster has confirmed them all. With asyncio, call it through `asyncio.to_thread`.
        timeout: How many seconds the call waits for those confirmations.

    Raises:
        DeadlineExceeded: With `compat`, a registration is not confirmed. Send no message.
        InvalidArgument: With `compat`, the request is not in a zone.
        LimitExceeded: Too many registrations are in flight. See `RendezvousContext.encode`.
    """
    session = current_session()
    fields = {}
    if compat and session is not None and not is_disabled():
        if not session.zone:
            raise InvalidArgument.for_field(
                "zone",
                "functions of the original Rendezvous do not wait for writes outside of a zone."
                ' Begin the request with client.request(zone=":0")',
            )
        wait_until(lambda: not session.writes.is_registering, timeout)
        if left := session.writes.unacknowledged:
            raise DeadlineExceeded(
                f"the registration of {left[0]} is not confirmed, so functions of the original"
                " Rendezvous would not wait for it. Send the message later. If another service has"
                " made the write, call `wait_request` first"
            )
        fields = {"rid": session.request_id, "rv_acsl": f"{session.zone}/0"}
    note_message()
    # This may wait briefly for registrations, because confirmed branches take no space.
    context = context_with_space()
    return {} if context is None else {CONTEXT_HEADER_JMS: context.encode(), **fields}


def message_attributes(
    attributes: Mapping[str, Any] | None = None, *, on_dropped: DropHook | None = None
) -> dict[str, Any]:
    """Returns the attributes for a message of SNS or SQS, with the current context among them.

    A message has at most 10 attributes. If the application needs all of them, the message is sent
    without the context, and its receiver cannot wait for the request's writes.

    Args:
        attributes: The application's own attributes. The result keeps all of them, except that the
            current context replaces an older context.
        on_dropped: Called with `attributes_full` if there is no space for the context.

    Raises:
        LimitExceeded: Too many registrations are in flight.
    """
    merged = dict(attributes or {})
    note_message()
    context = context_with_space()
    if context is None:
        return merged
    for name in (CONTEXT_HEADER, CONTEXT_HEADER_JMS):
        merged.pop(name, None)  # from a received message whose attributes are passed on
    if len(merged) < ATTRIBUTES_MAX:
        merged[CONTEXT_HEADER] = {"DataType": "String", "StringValue": context.encode()}
    else:
        counting_drops("message", on_dropped)("attributes_full")
    return merged


def find_context(
    message: object, *, on_dropped: DropHook | None = None
) -> RendezvousContext | None:
    """Finds the context of one received message. Returns None without one, and never raises.

    Args:
        message: The headers or fields of a message, as a mapping or as pairs, or an object with
            `headers`. Or a message of SQS, the event of a function in AWS Lambda, or one of its
            records. S3 sends no context with its events: pass the `Metadata` of the object.
        on_dropped: Called with the reason if a context cannot be read: those of
            `RendezvousContext.decode`, or `shape` if `message` is none of the above.
    """
    drop = counting_drops("message", on_dropped)
    content = _as_mapping(message)
    if content is None:
        drop("shape")
    for carrier in _carriers(content, WRAPPERS_MAX):
        pairs = carrier.pairs if isinstance(carrier, _RepeatedFields) else carrier.items()
        fields = [(name, _plain(value)) for name, value in pairs]
        context = RendezvousContext.from_headers(fields, on_dropped=drop)
        context = context or _context_of_the_original(dict(fields))
        if context is not None:
            return context
    return None


def _as_mapping(message: Any) -> Mapping[Any, object] | None:
    """Returns the headers or fields of a message, or None if its shape is not known."""
    if hasattr(message, "message_attributes") and hasattr(message, "body"):  # a resource of boto3
        return {"MessageAttributes": message.message_attributes, "Body": message.body}
    if not isinstance(message, Mapping):
        message = getattr(message, "headers", message)
    if callable(message) and getattr(message, "__name__", "") == "headers":  # confluent-kafka
        message = message()
    match message:
        case None:
            return {}
        case Mapping():
            return message
        case str() | bytes():
            return parsed if isinstance(parsed := parse_json(message), Mapping) else None
        case [str() | bytes(), Mapping() as entry]:  # of a stream in Redis
            return entry
    pairs = header_pairs(message)
    if not isinstance(pairs, Iterable):
        return None
    # A plain list of pairs, which has no `items`, follows Kafka's convention for repeated headers.
    return _from_pairs(pairs, last_may_win=not hasattr(message, "items"))


class _RepeatedFields(dict[Any, object]):
    """Headers in which a name occurs twice. The dict has the last value, and `pairs` has all."""

    def __init__(self, pairs: list[tuple[Any, object]]) -> None:
        super().__init__(pairs)
        self.pairs = pairs


def _from_pairs(pairs: Iterable[object], *, last_may_win: bool) -> dict[Any, object] | None:
    """Returns the headers as a dict, or None if an element is not a name with a value.

    With `last_may_win`, the last context counts if the contexts cannot be merged. In Kafka's lists
    of headers, a producer replaces a header by appending another one.
    """
    found: list[tuple[Any, object]] = []
    for pair in pairs:
        match pair:
            case [str() | bytes() as name, value]:
                found.append((name, value))
            case {**header} if len(header) == 1:  # Kafka in AWS Lambda
                found += header.items()
            case _:
                return None
    fields = dict(found)
    if len(fields) == len(found):
        return fields
    merged = RendezvousContext.from_headers((name, _plain(value)) for name, value in found)
    return fields if last_may_win and merged is None else _RepeatedFields(found)


def _carriers(message: object, wrappers_left: int) -> Iterator[Mapping[Any, object]]:
    """Yields the parts of a message that may have its context."""
    if not isinstance(message, Mapping) or not wrappers_left:
        return
    inner: list[object] = []
    match message:
        case {"Sns": notification}:
            inner = [notification]
        case {"dynamodb": {"NewImage": {**item}}}:
            yield item
        case {"kinesis": {"data": str(data)}}:
            inner = [parse_json(data, is_base64=True)]
        case {"detail-type": _, "detail": {**detail}}:  # EventBridge
            yield detail
            # EventBridge Pipes wraps the record of a queue or stream in `detail`.
            inner = [detail] if "eventSource" in detail else []
        case {"Records": [only]}:
            yield message
            inner = [only]
        case {"topic": _, "offset": _, "headers": [*pairs]}:  # Kafka
            yield _from_pairs(pairs, last_may_win=True) or {}
            inner = [parse_json(message.get("value"), is_base64=True)]
        case {"basicProperties": properties} | {"messageID": _, "properties": properties}:  # MQ
            inner = [properties, parse_json(message.get("data"), is_base64=True)]
        case {"headers": {**headers}} | {"multiValueHeaders": {**headers}}:  # API Gateway
            yield headers
            yield message
        case _:
            names = ("messageAttributes", "MessageAttributes", "Metadata")
            yield from (found for name in names if isinstance(found := message.get(name), Mapping))
            yield message
            inner = [parse_json(message.get(name)) for name in ("body", "Body", "Message")]
    for wrapped in inner:
        yield from _carriers(wrapped, wrappers_left - 1)


def parse_json(text: object, *, is_base64: bool = False) -> object:
    """Returns the value of a JSON text, or None if it is something else."""
    if not isinstance(text, str | bytes):
        return None
    try:
        return json.loads(base64.b64decode(text) if is_base64 else text)
    except (ValueError, RecursionError):
        return None


def _plain(value: Any) -> object:
    """Returns the text in an attribute of SNS, SQS or DynamoDB, and other values as they are."""
    match value:
        case {"StringValue": text} | {"stringValue": text} | {"Value": text} | {"S": text}:
            return text
        case {"bytes": [*codes]} | [*codes] if all(isinstance(code, int) for code in codes):
            return bytes(code % 256 for code in codes)  # The bytes of Java have a sign.
        case [text, *_]:  # `multiValueHeaders`
            return text
    return value


def _context_of_the_original(fields: Mapping[Any, object]) -> RendezvousContext | None:
    """Reads the fields that the functions of the original Rendezvous put into their messages.

    The result omits the sender's zone, because a wait within that zone would ignore the sender's
    writes.
    """
    match fields:
        case {"rid": str(request_id), "rv_acsl": str()}:
            try:
                return RendezvousContext(request_id)
            except InvalidArgument:
                return None
    return None
