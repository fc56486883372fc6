"""Checks single fields of what clients send (semantics G1).

Every string of a call passes through these checks, so a valid value costs one cheap test, and the
path of a field is built only for an error message. `parent` is the part of the path before `field`.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from rendezvous_raft.base.settings.addresses import check_dialable
from rendezvous_raft.errors import InvalidArgument
from rendezvous_raft.protocol.limits import (
    BRANCHES_PER_CALL_MAX,
    ID_ALPHABET,
    ID_BYTES_MAX,
    NAME_BYTES_MAX,
    NODE_NAME_PATTERN,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from google.protobuf.duration_pb2 import Duration

is_id = re.compile(f"{ID_ALPHABET}{{1,{ID_BYTES_MAX}}}").fullmatch
_ID_BYTES = bytes(code for code in range(128) if is_id(chr(code)))
_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f]").search  # exactly the Unicode category Cc
_DURATION_SECONDS_MAX = 315_576_000_000  # what a protobuf Duration may hold: 10,000 years
_NANOS = 1_000_000_000


def are_ids(texts: Sequence[str]) -> bool:
    """Returns whether `is_id` accepts every text. For many texts, this is several times faster."""
    foreign = "".join(texts).encode().translate(None, _ID_BYTES)
    return not foreign and all(texts) and max(map(len, texts), default=0) <= ID_BYTES_MAX


def check_id(text: str, field: str, parent: str = "") -> str:
    """Returns a valid id.

    Raises:
        InvalidArgument: it is empty or too long, or has a character outside the alphabet of ids.
    """
    if is_id(text):
        return text
    field = _path(parent, field)
    if not text:
        raise InvalidArgument.for_field(field, "must not be empty")
    size = len(text.encode("utf-8", "surrogatepass"))
    if size > ID_BYTES_MAX:
        raise _too_long(field, size=size, bytes_max=ID_BYTES_MAX)
    raise InvalidArgument.for_field(field, f"only {ID_ALPHABET} are allowed")


def check_ids(texts: Iterable[str], field: str, *, count_max: int) -> tuple[str, ...]:
    """Returns valid ids in the order of the call, without duplicates.

    Raises:
        InvalidArgument: there are too many, or one is invalid; the error has its index.
    """
    return check_each(texts, field, check_id, count_max=count_max)


def check_each(
    texts: Iterable[str], field: str, check: Callable[[str, str], str], *, count_max: int
) -> tuple[str, ...]:
    """Returns the texts without duplicates. Counts them first, and then checks each one once."""
    sent = list(texts)
    distinct = tuple(dict.fromkeys(sent))
    check_count(len(distinct), field, count_max=count_max)
    for text in distinct:
        try:
            check(text, field)
        except InvalidArgument:
            check(text, f"{field}[{sent.index(text)}]")
    return distinct


def check_batch(request: object) -> None:
    """Refuses a call with too many branches or closes, before routing looks at each of them."""
    for field in ("branches", "closes"):
        check_count(len(getattr(request, field, ())), field, count_max=BRANCHES_PER_CALL_MAX)


def check_name(text: str, field: str, parent: str = "") -> str:
    """Returns the valid name of a service, region, tag, zone or group. It may be empty.

    Raises:
        InvalidArgument: it is too long, has control characters, or is not valid UTF-8.
    """
    if len(text) <= NAME_BYTES_MAX and text.isascii() and text.isprintable():
        return text
    field = _path(parent, field)
    try:
        size = len(text.encode())
    except UnicodeEncodeError:
        raise InvalidArgument.for_field(field, "must be valid UTF-8") from None
    if size > NAME_BYTES_MAX:
        raise _too_long(field, size=size, bytes_max=NAME_BYTES_MAX)
    if _CONTROL(text):
        raise InvalidArgument.for_field(field, "must not have control characters")
    return text


def check_given_name(text: str, field: str, parent: str = "") -> str:
    """Returns a valid name that is not empty.

    Raises:
        InvalidArgument: it is empty, or as `check_name`.
    """
    if not text:
        raise InvalidArgument.for_field(_path(parent, field), "must not be empty")
    return check_name(text, field, parent)


def check_names(texts: Iterable[str], field: str, *, count_max: int) -> tuple[str, ...]:
    """Returns valid names that are not empty, in the order of the call and without duplicates.

    Raises:
        InvalidArgument: there are too many, or one is invalid; the error has its index.
    """
    return check_each(texts, field, check_given_name, count_max=count_max)


def check_node_name(text: str, field: str) -> str:
    """Returns the valid name of a cluster member.

    Raises:
        InvalidArgument: it is empty or too long, or has a character that is not a letter, a digit
            or one of `_.-`.
    """
    if not re.fullmatch(NODE_NAME_PATTERN, text):
        raise InvalidArgument.for_field(
            field, f"must be 1 to 64 letters, digits, '_', '.' or '-', not {text!r}"
        )
    return text


def check_address(text: str, field: str) -> str:
    """Returns a valid address, host:port, that other machines can connect to.

    Raises:
        InvalidArgument: it is not an address, or it stands for every interface or for any port.
    """
    try:
        return check_dialable(text)
    except ValueError as error:
        raise InvalidArgument.for_field(field, str(error)) from None


def check_count(count: int, field: str, *, count_max: int, count_min: int = 0) -> None:
    """Checks the number of values in a field.

    Raises:
        InvalidArgument: there are fewer than `count_min` or more than `count_max`.
    """
    if count < count_min:
        raise InvalidArgument.for_field(field, f"at least {count_min} is needed")
    if count > count_max:
        error = InvalidArgument.for_field(field, f"at most {count_max} are allowed, not {count}")
        error.details["limit"] = str(count_max)
        raise error


def check_bytes(value: bytes, field: str, parent: str, *, bytes_max: int) -> bytes:
    """Returns opaque bytes of a valid length.

    Raises:
        InvalidArgument: there are more than `bytes_max`.
    """
    if len(value) > bytes_max:
        raise _too_long(_path(parent, field), size=len(value), bytes_max=bytes_max)
    return value


def duration_s(duration: Duration, field: str) -> float:
    """Returns a duration in seconds; 0 if it is absent.

    Raises:
        InvalidArgument: it is negative or malformed.
    """
    seconds, nanos = duration.seconds, duration.nanos
    if not (seconds or nanos):
        return 0.0
    if seconds < 0 or nanos < 0:
        raise InvalidArgument.for_field(field, "must not be negative")
    if seconds > _DURATION_SECONDS_MAX or nanos >= _NANOS:
        raise InvalidArgument.for_field(field, "is not a valid duration")
    return seconds + nanos / _NANOS


def _path(parent: str, field: str) -> str:
    return f"{parent}.{field}" if parent else field


def _too_long(field: str, *, size: int, bytes_max: int) -> InvalidArgument:
    error = InvalidArgument.for_field(field, f"at most {bytes_max} bytes are allowed, not {size}")
    error.details["limit"] = str(bytes_max)
    return error
