"""Names the argument that has a wrong type, in place of an error from deep inside protobuf.

The annotations of a function say what it takes. Comparing all arguments with them would cost as
much as the rest of a call. So frequent calls first build their message, and look for the culprit
only if that fails. A call that works keeps working, even if it ignores an annotation: protobuf also
takes bytes for a string, and None for most fields.
"""

from __future__ import annotations

import traceback
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import cast

from rendezvous_raft.client._policy import RetryPolicy
from rendezvous_raft.client.arguments import BranchSpec, CloseSpec
from rendezvous_raft.client.descriptions import MemberSpec, ScopeDescription
from rendezvous_raft.errors import InvalidArgument
from rendezvous_raft.types import Consistency, Status

_RECORDS: dict[str, type] = {
    kind.__name__: kind
    for kind in (BranchSpec, CloseSpec, MemberSpec, RetryPolicy, ScopeDescription)
}
_CLASSES: dict[str, type | tuple[type, ...]] = {
    "str": str,
    "bytes": bytes,
    "bool": int,
    "int": int,
    "float": (int, float),
    "Consistency": Consistency,
    "Status": Status,
}


def check(function: Callable[..., object], arguments: Mapping[str, object]) -> None:
    """Raises `InvalidArgument` for an argument that cannot work."""
    for fault in _faults_among(function, arguments, is_strict=False):
        raise fault from None


def blame(
    function: Callable[..., object], arguments: Mapping[str, object], error: Exception
) -> None:
    """Raises `InvalidArgument` if an argument explains an error that came before the call left."""
    frames = traceback.walk_tb(error.__traceback__)
    if not any(frame.f_code.co_name == "_call" for frame, _ in frames):
        check(function, arguments)
        for fault in _faults_among(function, arguments, is_strict=True):
            raise fault from None


def _faults_among(
    function: Callable[..., object], arguments: Mapping[str, object], *, is_strict: bool
) -> Iterator[InvalidArgument]:
    for name, annotation in function.__annotations__.items():
        if name in arguments:
            yield from _faults(name, arguments[name], annotation, is_strict=is_strict)


def _faults(
    field: str, value: object, annotation: str, *, is_strict: bool
) -> Iterator[InvalidArgument]:
    """Yields what is wrong with a value. Only `is_strict` also reports values that may work."""
    kind = annotation.removesuffix(" | None").removeprefix("descriptions.")
    if value is None and annotation.endswith(" | None"):
        return
    is_element = field.endswith("]")  # of a sequence, where None never works
    if kind in _RECORDS:
        annotations = _RECORDS[kind].__annotations__
        if not all(hasattr(value, name) for name in annotations):
            yield _wrong(field, kind, value)
            return
        for name, inner in annotations.items():
            yield from _faults(f"{field}.{name}", getattr(value, name), inner, is_strict=is_strict)
    elif value is None and not (is_strict or is_element):
        return
    elif kind.startswith(("Sequence[", "tuple[")):
        inner = kind.partition("[")[2].rstrip("]., ")
        if isinstance(value, str | bytes) or not isinstance(value, Iterable):
            yield _wrong(field, f"a sequence of {inner}", value)
        elif not isinstance(value, Iterator):
            for place, one in enumerate(value):
                yield from _faults(f"{field}[{place}]", one, inner, is_strict=is_strict)
        elif is_strict:  # the call has used up its items
            yield InvalidArgument.for_field(field, f"each item must be a valid {inner}")
    elif kind == "str" and isinstance(value, str if is_strict else str | bytes):
        if not _is_utf8(cast("str | bytes", value)):
            reason = f"must be valid UTF-8, without a lone surrogate, not {value!a:.200}"
            yield InvalidArgument.for_field(field, reason)
    elif kind in _CLASSES and not isinstance(value, _CLASSES[kind]):
        yield _wrong(field, kind, value)


def _is_utf8(text: str | bytes) -> bool:
    try:
        _ = text.encode() if isinstance(text, str) else text.decode()
    except UnicodeError:
        return False
    return True


def _wrong(field: str, expected: str, value: object) -> InvalidArgument:
    given = "None" if value is None else type(value).__name__
    advice = "; convert it with str()" if expected == "str" and given in {"UUID", "int"} else ""
    return InvalidArgument.for_field(field, f"must be {expected}, not {given}{advice}")
