"""What members send each other: frames and Raft messages. `handshakes.py` has what comes first.

A frame is a 4-byte length and a msgpack map with a `type`. Nothing in it can execute code (F14,
F17). Every message is checked here: its fields, their types, and what no cluster can reach. The
Raft rules check what depends on their own state, such as the next plausible term.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence, Sized
from typing import Any, cast, get_args, get_type_hints

import msgpack

from rendezvous_raft.cluster.replication.raft.links import wire
from rendezvous_raft.cluster.replication.raft.log.lineage import (
    read_lineage,
)
from rendezvous_raft.cluster.replication.raft.log.payloads import (
    MEMBERSHIP,
    MembershipError,
    decode_membership,
)
from rendezvous_raft.protocol.consensus import PARKED_REPORTED_MAX
from rendezvous_raft.protocol.limits import NODE_NAME_PATTERN

FRAME_BYTES_MAX = 4 * 1024 * 1024
"""More than the largest entry needs. A longer frame is an error, or an attack."""
ENTRY_BYTES_MAX = FRAME_BYTES_MAX // 2
"""Bytes of the commands in one log entry. The leader must be able to send it in one frame, with
smaller entries before it."""
HANDSHAKE_BYTES_MAX = 1024
"""Limit for the first frame of a connection, whose sender is still unknown."""
NUMBER_MAX = 2**48
"""The highest number besides terms and read ids. A log with 10,000 entries per second reaches it
after 890 years, and the numbers of data directories have 48 bits."""
ADDRESS_LENGTH_MAX = 300
"""A host name in DNS has at most 253 characters."""
ORIGIN_BYTES_MAX = 64
"""Bytes of the random id of a node's run; 8 so far."""
VALUES_MAX = 2 * PARKED_REPORTED_MAX
"""Values in all lists and maps of a frame. One byte can stand for an object of 60 bytes."""
MEMBERSHIP_BYTES_MAX = 64 * 1024
"""More than the largest membership needs."""
_LENGTH_BYTES = 4

Frame = dict[str, Any]
"""A decoded frame that has not been validated yet."""


class FrameError(ValueError):
    """A peer sent something that no member of this cluster sends. The connection must close."""


# Frames


def encode_frame(message: Mapping[str, object]) -> bytes:
    """Returns a message as a frame. Raises `FrameError` if it is too long."""
    body: bytes = msgpack.packb(message)
    if len(body) > FRAME_BYTES_MAX:
        raise FrameError(f"the message has {len(body)} bytes, the limit is {FRAME_BYTES_MAX}")
    return len(body).to_bytes(_LENGTH_BYTES, "big") + body


class FrameReader:
    """Splits a stream of bytes into messages.

    Args:
        frame_bytes_max: the longest accepted frame. A longer one is refused when its length
            arrives.
    """

    def __init__(self, frame_bytes_max: int = FRAME_BYTES_MAX) -> None:
        self.frame_bytes_max = frame_bytes_max
        """Can change between two messages."""
        self._buffer = bytearray()

    def feed(self, received: bytes) -> Iterator[Frame]:
        """Yields the messages that are complete now.

        Raises:
            FrameError: the bytes are not frames; the connection must close.
        """
        self._buffer += received
        start = 0
        while len(self._buffer) - start >= _LENGTH_BYTES:
            body_at = start + _LENGTH_BYTES
            length = int.from_bytes(self._buffer[start:body_at], "big")
            if length > self.frame_bytes_max:
                limit = self.frame_bytes_max
                raise FrameError(f"the frame has {length} bytes, the limit is {limit}")
            if len(self._buffer) < body_at + length:
                break
            body = bytes(self._buffer[body_at : body_at + length])
            start = body_at + length
            yield _decode(body)
        del self._buffer[:start]


def _decode(body: bytes) -> Frame:
    try:
        limits = _limits_of_values() if len(body) > VALUES_MAX else {}
        message = msgpack.unpackb(body, use_list=True, strict_map_key=True, **limits)
    except (ValueError, msgpack.exceptions.UnpackException) as error:
        raise FrameError(f"not a message: {error}") from error
    if not isinstance(message, dict) or not isinstance(message.get("type"), str):
        raise FrameError("not a message: it must be a map with a type")
    return message


def _limits_of_values() -> dict[str, Any]:
    """Returns options that make msgpack give up a frame with too many values."""
    left = VALUES_MAX

    def count(values: Sized) -> Sized:
        nonlocal left
        left -= len(values) + 1
        if left < 0:
            raise ValueError(f"it has more than {VALUES_MAX} values")
        return values

    def refuse(code: int, _content: bytes) -> None:
        raise ValueError(f"it has a value of the extension type {code}")

    lengths = {"max_array_len": VALUES_MAX, "max_map_len": VALUES_MAX, "max_ext_len": 0}
    return {"list_hook": count, "object_hook": count, "ext_hook": refuse, **lengths}


# Names and addresses


def is_node_name(text: str) -> bool:
    """Returns whether a node can have this name."""
    return re.fullmatch(NODE_NAME_PATTERN, text) is not None


def split_address(address: str) -> tuple[str, int]:
    """Returns host and port of `host:port`; the host can be a bracketed IPv6 address.

    Raises:
        ValueError: there is no valid port, or the address is too long.
    """
    if len(address) > ADDRESS_LENGTH_MAX:
        raise ValueError(f"an address has at most {ADDRESS_LENGTH_MAX} characters")
    host, _, text = address.rpartition(":")
    port = int(text)
    if not 0 <= port <= 65_535:
        raise ValueError(f"{port} is not a port")
    return host.strip("[]"), port


# Raft messages

_TYPES = {
    kind: shape
    for shape in get_args(wire.Message)
    for kind in get_args(get_type_hints(shape)["type"])
}
_FIELDS = {kind: wire.fields_of(shape, required=True) for kind, shape in _TYPES.items()}
_OPTIONAL_FIELDS = {kind: wire.fields_of(shape, required=False) for kind, shape in _TYPES.items()}
"""Fields that a message may lack."""
_UNLIMITED = ("term", "read_id", "digest")
"""The rules judge a term by their own. A read id only comes back. A digest has 64 bits."""
_LENGTHS = {
    "origin": ORIGIN_BYTES_MAX,
    "payload": ENTRY_BYTES_MAX,
    "request_ids": PARKED_REPORTED_MAX,
}
_LOG_TERMS = ("last_term", "prev_term", "match_term", "snapshot_term")
"""Terms of log entries. Nobody has an entry of a later term than its own."""
_CHECKS = {
    kind: [
        (name, type_, name in _OPTIONAL_FIELDS[kind], name in _LOG_TERMS, name in _UNLIMITED)
        # The term comes first, because other fields are compared with it.
        for name, type_ in {"term": int, **fields, **_OPTIONAL_FIELDS[kind]}.items()
    ]
    for kind, fields in _FIELDS.items()
}


def check_message(message: Frame) -> wire.Message:
    """Returns a frame as its type in `wire.py`, if it has that type's fields and possible values.

    Unknown fields are ignored, so that later versions can add some.

    Raises:
        FrameError: a field is missing, or has another type or an impossible value; or the message
            type is unknown.
    """
    kind = message["type"]
    checks = _CHECKS.get(kind)
    if checks is None:
        raise FrameError(f"unknown message type {kind!r:.100}")
    for name, type_, is_optional, is_log_term, is_unlimited in checks:
        value = message.get(name)
        # `type` and not `isinstance`, because a bool is an int to Python.
        if type(value) is not type_:
            is_possible = is_optional and name not in message
        elif type_ is int:
            highest = message["term"] if is_log_term else NUMBER_MAX
            is_possible = message[name] >= 0 and (is_unlimited or message[name] <= highest)
        else:
            is_possible = type_ is bool or _is_possible(name, value)
        if not is_possible:
            raise FrameError(f"the field {name!r} of {kind!r} is {value!r:.100}")
    checked = cast("wire.Message", message)
    if checked["type"] == "append":
        _check_append(checked)
    elif checked["type"] == "parked" and any(
        type(one) is not str for one in checked["request_ids"]
    ):
        raise FrameError("request ids must be strings")
    return checked


def _is_possible(name: str, value: Any) -> bool:
    """Returns whether a text, bytes or a list can have this value."""
    if name in _LENGTHS:
        return len(value) <= _LENGTHS[name]
    if name == "name":
        return is_node_name(value)
    if name == "rivals":
        return all(type(each) is str and is_node_name(each) for each in value)
    try:
        if name == "lineage":
            read_lineage(value)
        elif type(value) is str and value:
            split_address(value)
    except ValueError:
        return False
    return True


def _check_append(message: wire.AppendEntries) -> None:
    if 0 < message["prev_index"] < message.get("match", 0):
        raise FrameError("a leader sends no entry that the follower has acknowledged")
    term = message["prev_term"]
    entries: Sequence[Any] = message["entries"]  # the elements are not validated yet
    for entry in entries:
        if type(entry) is not list or [type(part) for part in entry] != [bytes, int]:
            raise FrameError("an entry must be bytes and a term")
        payload, entry_term = entry
        if not term <= entry_term <= message["term"]:
            raise FrameError(f"an entry of term {entry_term} follows one of term {term}")
        term = entry_term
        if payload[:1] == MEMBERSHIP:
            if len(payload) > MEMBERSHIP_BYTES_MAX:
                raise FrameError(f"a membership has at most {MEMBERSHIP_BYTES_MAX} bytes")
            # The log would keep it, and the node could not start again.
            try:
                decode_membership(payload[1:])
            except MembershipError as error:
                raise FrameError(str(error)) from error
