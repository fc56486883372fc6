"""Reads the events of AWS Lambda, and builds its failure reports and HTTP responses.

Each record of a batch may belong to another request. So `serverless.py` splits a batch with these
functions, and calls the application's handler once for each record. An *answer* is the value that
the handler returns.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, TypeAlias
from urllib.parse import unquote_plus

from rendezvous_raft.context import CONTEXT_HEADER, CONTEXT_HEADER_JMS
from rendezvous_raft.errors import InvalidArgument
from rendezvous_raft.propagation.messages import WRAPPERS_MAX, parse_json

Json: TypeAlias = Any

_WINDOW_ENDS = ("isFinalInvokeForWindow", "isWindowTerminatedEarly")
"""The flags of the last event in a *tumbling window*, a period over which a handler aggregates the
records of a stream."""


@dataclass(frozen=True, slots=True)
class Record:
    """One message of a batch."""

    content: Json
    alone: Mapping[str, Json]
    """The fields to overwrite in the batch's event, so that the event has only this record."""
    sequence: str | None
    """The name of the group of records that must be handled in order, such as a Kafka partition.

    The name is empty if the whole batch is one group. It is None if the order does not matter.
    """

    @property
    def identifier(self) -> Json:
        """The id by which Lambda can retry this record, or None if it retries only whole events."""
        match self.content:
            case (
                {"messageId": str(name)}
                | {"kinesis": {"sequenceNumber": str(name)}}
                | {"dynamodb": {"SequenceNumber": str(name)}}
            ):
                return name
            case {"topic": topic, "partition": partition, "offset": offset}:
                return {"partition": f"{topic}-{partition}", "offset": offset}
        return None

    def failure(self) -> dict[str, Json]:
        """Returns the entry of `batchItemFailures` that makes Lambda retry the record.

        Raises:
            InvalidArgument: The record has no identifier.
        """
        if self.identifier is None:
            raise InvalidArgument.for_field(
                "report_failures", "only works for SQS, Kinesis, Kafka and streams of DynamoDB"
            )
        return {"itemIdentifier": self.identifier}


def records_of(event: Json) -> list[Record]:
    """Returns the records of a batch, and none for other events."""
    match event:
        # An event with a context at its top level belongs to one request, so it is not split.
        case {"Records": [*records]} if not {CONTEXT_HEADER, CONTEXT_HEADER_JMS} & event.keys():
            # The handler must see a window end only once, so all earlier records clear the flags.
            early: dict[str, Json] = {name: False for name in _WINDOW_ENDS if name in event}
            return [
                Record(
                    one, (early if n < len(records) else {}) | {"Records": [one]}, _sequence(one)
                )
                for n, one in enumerate(records, 1)
            ]
        case {"eventSource": "aws:mq" | "aws:amq", "messages": [*records]}:
            return [Record(one, {"messages": [one]}, "") for one in records]
        case {"eventSource": "aws:kafka" | "SelfManagedKafka", "records": {}}:
            field = "records"
        case {"rmqMessagesByQueue": {}}:
            field = "rmqMessagesByQueue"
        case _:
            return []
    groups = event[field].items()
    return [Record(one, {field: {name: [one]}}, name) for name, group in groups for one in group]


def cannot_carry_context(record: Json) -> bool:
    """Returns whether a record has no place for a context, such as the event of a deletion."""
    return all(map(_has_no_sender, _unwrapped(record)))


def _has_no_sender(event: Json) -> bool:
    match event:
        case (
            {"eventName": "REMOVE", "dynamodb": _}
            | {"Event": "s3:TestEvent"}
            | {"source": "aws.s3", "detail-type": "Object Deleted"}
        ):
            return True
        case {"eventName": str(name), "s3": _}:
            return name.startswith(("ObjectRemoved", "LifecycleExpiration"))
        case {"Records": [], "window": _}:  # the end of a tumbling window
            return True
    return False


def is_about_marker(record: Json) -> bool:
    """Returns whether S3 has sent the record for a marker, and not for the application's data."""
    return all(map(_names_marker, _unwrapped(record)))


def _names_marker(event: Json) -> bool:
    """Returns whether an S3 event, sent directly or through EventBridge, has a marker's key."""
    match event:
        case {"s3": {"object": {"key": str(key)}}} | {
            "source": "aws.s3",
            "detail": {"object": {"key": str(key)}},
        }:
            from rendezvous_raft.protocol.markers import S3_MARKER_PREFIX  # noqa: PLC0415 - rare

            return bool(re.fullmatch(rf"{S3_MARKER_PREFIX}[\w%:-]+", unquote_plus(key)))
    return False


def with_headers(event: Json, answer: Json, headers: Mapping[str, str]) -> Json:
    """Adds headers to the answer if the event is an HTTP request."""
    if not headers or not isinstance(event, Mapping):
        return answer
    if not isinstance(answer, Mapping) or "statusCode" not in answer:
        # With payload format 2.0, API Gateway uses an answer without `statusCode` as the body. Such
        # an answer needs a full response around it to carry headers. An event with `routeArn` calls
        # an authorizer, whose answer is not an HTTP response.
        is_format_2 = event.get("version") == "2.0" and "requestContext" in event
        if not is_format_2 or "routeArn" in event or isinstance(answer, bytes):
            return answer
        body = answer if isinstance(answer, str) else json.dumps(answer, default=_number)
        answer = {"statusCode": 200, "headers": {"content-type": "application/json"}, "body": body}
    # A load balancer may be configured to use only `multiValueHeaders`. So the response uses the
    # same field as the request.
    several = {name: [value] for name, value in headers.items()}
    for name, new in (("headers", headers), ("multiValueHeaders", several)):
        if event.get(name):
            return {**answer, name: {**(answer.get(name) or {}), **new}}
    return answer


def _sequence(record: Json) -> str | None:
    """Returns `Record.sequence`: None for a standard SQS queue, which keeps no order, else ""."""
    match record:
        case {"messageId": _} if not str(record.get("eventSourceARN")).endswith(".fifo"):
            return None
    return ""


def _unwrapped(record: Json, wrappers_left: int = WRAPPERS_MAX) -> list[Json]:
    """Returns the events that a queue, stream or bus has passed on, or else the record."""
    match record if wrappers_left else None:
        case (
            {"messageId": _, "body": text}
            | {"Sns": {"Message": text}}
            | {"TopicArn": _, "Message": text}
        ):
            inner = [parse_json(text)]
        case {"kinesis": {"data": text}} | {"topic": _, "offset": _, "value": text}:
            inner = [parse_json(text, is_base64=True)]
        case {"detail-type": _, "detail": {"dynamodb": _} as change}:
            inner = [change]
        case {"Records": [_, *_] as records}:
            inner = records
        case _:
            return [record]
    return [event for one in inner for event in _unwrapped(one, wrappers_left - 1)]


def _number(value: object) -> float:
    """Converts a `Decimal` from DynamoDB for JSON, because Lambda accepts those in an answer."""
    from decimal import Decimal  # noqa: PLC0415 - loaded already if the value is one

    if not isinstance(value, Decimal):
        raise TypeError(f"Object of type {type(value).__name__} is not JSON serializable")
    return int(value) if value == value.to_integral_value() else float(value)
