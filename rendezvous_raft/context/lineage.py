"""The markers that a context names, and their text form.

A *marker* is written together with a write's data, so a reader can check for the write. Its
*origin* identifies the database that took the write. A *lineage* lists the markers of a context.

`value.py` calls this module when it encodes or decodes a context. In a context's text, the lineage
adds these fields to format 1. A reader that does not know them ignores them:

| field | contents |
|---|---|
| `m` | the markers of the request: `origin!id!id,origin!id`. It may be empty |
| `u` | the id prefixes of the request's other writes. Only a cluster knows their full ids |
| `e` | markers of a browser's earlier requests, in the form of `m` |
| `b` | those earlier requests with their branches, for holds: `request!id!id,request` |
| `x` | markers that those in `m` have replaced, so that a caller can drop them |
| `o` | present if markers may be uncommitted. It lists those that the sender keeps open |
| `d` | the writes that an unverified caller has claimed. See `claims.py` |
| `k` | present if a reader needs writes that nobody can name, and so takes a checkpoint |
| `k=m` | the same, but each marker in `m` follows those writes, and can stand for the checkpoint |
| `g` | beside `k`: the `Priority` of that need. Without it, the writes may be the user's own |
| `w` | the key of the API client for which the request works |
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import lru_cache
from itertools import chain, repeat
from urllib.parse import quote, unquote

from rendezvous_raft.context.handling import Priority
from rendezvous_raft.protocol.call_limits import GENERATED_ID, ID_ALPHABET, ID_BYTES_MAX

ANY_SERVICE = "*"
"""In `Lineage.unnamed`: writes of which not even the service is known."""
CUT_OFF = "+"
"""In `Lineage.unnamed`: markers for which the text had no space."""
UNREPORTED = "?"
"""In `Lineage.unnamed`: a task or a service has ended without saying whether it has written."""
IN_FLIGHT = "!"
"""In `Lineage.claims`: precedes the id of a write whose registration is not confirmed."""

UNCOMMITTED_MAX = 4
"""The most open transactions that a context lists when it is short of space."""

CALLER_LENGTH = 16
"""The hexadecimal digits in the key of an API client."""

Marker = tuple[str, str]
"""The id of a branch, and the origin of the data. Each datastore has its own form of origins."""

_is_id = re.compile(rf"{ID_ALPHABET}{{1,{ID_BYTES_MAX}}}").fullmatch
_is_caller = re.compile(f"[0-9a-f]{{{CALLER_LENGTH}}}").fullmatch
_PRIORITIES = {str(one.value): one for one in Priority}
_GENERATED_END = re.compile(GENERATED_ID)
_GENERATED_END_LEN = 27


@dataclass(frozen=True, slots=True)
class Lineage:
    """The writes that a reader can check for on its own connection."""

    markers: tuple[Marker, ...] = ()
    """For each service and primary, the latest committed marker and those of open transactions."""
    unnamed: tuple[str, ...] = ()
    """`<service>-` of each service with writes that the markers do not cover."""
    earlier: tuple[Marker, ...] = ()
    """The markers of a browser's earlier requests. A read waits for them only briefly, and never
    fails because of them."""
    replaced: tuple[str, ...] = ()
    """The ids of markers that newer markers have replaced, so that a caller can drop them."""
    uncommitted: tuple[str, ...] | None = None
    """The markers of transactions that the sender, or a caller that waits for it, has open. Empty:
    somebody else may have one open. None: the sender knows of no open transaction."""
    earlier_requests: tuple[str, ...] = ()
    """`request!id!id` for each request of a cookie, because a node finds branches only by their
    request. The entry `CUT_OFF` means that `earlier` lacks markers. The entry `UNREPORTED` means
    that only this list is incomplete."""
    claims: tuple[str, ...] = field(default=(), kw_only=True)
    """The writes that an unverified caller has named: ids, `<service>-` and `ANY_SERVICE`."""
    needs_checkpoint: bool = field(default=False, kw_only=True)
    """Whether the receiver's reads need all that was committed before the context arrived."""
    are_markers_later: bool = field(default=False, kw_only=True)
    """Whether the sender has written all `markers` after the writes that need the checkpoint."""
    priority: Priority | None = field(default=None, kw_only=True)
    """When the receiver may do without that checkpoint. None: never, as it may cover own writes."""
    caller: str = field(default="", kw_only=True)
    """The key of the API client for which the request works."""

    def encode(self, space: int) -> str:
        """Returns the fields, each after a `;`, in at most `space` characters.

        If not everything fits, the text says that it is incomplete. The ids of claims, the replaced
        markers and the ids of earlier requests are left out first, then the markers of earlier
        requests, and finally the request's own markers. Within a list, the oldest markers go first.
        """
        if len(text := _text(self)) <= space:
            return text
        uncommitted = self.uncommitted and self.uncommitted[-UNCOMMITTED_MAX:]
        # Without `x` and the ids in `b`. A sign in `b` says what is missing.
        claims = (ANY_SERVICE,) if self.claims else ()
        own = replace(
            self,
            earlier=(),
            replaced=(),
            uncommitted=uncommitted,
            earlier_requests=(),
            claims=claims,
        )
        if self.earlier or self.earlier_requests:
            sign = CUT_OFF if CUT_OFF in self.earlier_requests else UNREPORTED
            text = _text(replace(own, earlier=self.earlier, earlier_requests=(sign,)))
            if len(text) <= space:
                return text
            own = replace(own, earlier_requests=(CUT_OFF,))
        # With only the newest markers in `e`.
        if (left := space - len(_text(own))) >= 0:
            return _text(replace(own, earlier=_newest(self.earlier, left - len(";e="))))
        # Without `e`, and with only the newest markers in `m`.
        cut = replace(own, markers=(), unnamed=tuple(dict.fromkeys((*self.unnamed, CUT_OFF))))
        if (left := space - len(_text(cut))) >= 0:
            return _text(replace(cut, markers=_newest(self.markers, left)))
        return f";m=;u={ANY_SERVICE}" if space >= len(";m=;u=*") else ""

    @classmethod
    def decode(cls, text: str) -> Lineage | None:
        """Reads the result of `encode`. See `from_fields`."""
        pairs = (pair.partition("=") for pair in text.split(";"))
        return cls.from_fields({name: value for name, _, value in pairs})

    @classmethod
    def from_fields(cls, fields: Mapping[str, str]) -> Lineage | None:
        """Reads the fields of a context. Returns None if its sender knows no markers."""
        if "m" not in fields:
            return None
        try:
            requests = _parse_requests(fields["b"]) if "b" in fields else ()
            claims = _parse_claims(fields["d"]) if "d" in fields else ()
            return cls(
                _parse_markers(fields["m"]),
                _parse_ids(fields["u"], ANY_SERVICE, CUT_OFF, UNREPORTED) if "u" in fields else (),
                _parse_markers(fields["e"]) if "e" in fields else (),
                _parse_ids(fields["x"]) if "x" in fields else (),
                _parse_ids(fields["o"]) if "o" in fields else None,
                # A stored context of 0.11.0 always has `CUT_OFF` beside claims, with no meaning.
                tuple(one for one in requests if one != CUT_OFF) if claims else requests,
                claims=claims,
                needs_checkpoint="k" in fields,
                are_markers_later=fields.get("k") == "m",
                priority=_PRIORITIES.get(fields.get("g", "")) if "k" in fields else None,
                caller=fields["w"] if _is_caller(fields.get("w", "")) else "",
            )
        except ValueError:
            return DAMAGED

    @classmethod
    def union(cls, lineages: Iterable[Lineage]) -> Lineage:
        """Returns one lineage with the writes of all given lineages."""
        lineages = tuple(lineages)
        lists = [one.uncommitted for one in lineages if one.uncommitted is not None]
        return cls(
            tuple(dict.fromkeys(marker for one in lineages for marker in one.markers)),
            tuple(dict.fromkeys(prefix for one in lineages for prefix in one.unnamed)),
            tuple(dict.fromkeys(marker for one in lineages for marker in one.earlier)),
            uncommitted=tuple(dict.fromkeys(chain(*lists))) if lists else None,
            earlier_requests=tuple(
                dict.fromkeys(request for one in lineages for request in one.earlier_requests)
            ),
            claims=tuple(dict.fromkeys(claim for one in lineages for claim in one.claims)),
            needs_checkpoint=any(one.needs_checkpoint for one in lineages),
            caller=next((one.caller for one in lineages if one.caller), ""),
        )


DAMAGED = Lineage(unnamed=(ANY_SERVICE,))
"""The one object that stands for every lineage whose text could not be read."""


def service_of(branch_id: str) -> str:
    """Returns `<service>-` if the SDK has made the id, or else `ANY_SERVICE`."""
    start = len(branch_id) - _GENERATED_END_LEN
    return branch_id[: start + 1] if _GENERATED_END.match(branch_id, start) else ANY_SERVICE


def _text(lineage: Lineage) -> str:
    text = f";m={_format_markers(lineage.markers)}"
    if lineage.unnamed:
        text += ";u=" + ",".join(lineage.unnamed)
    if lineage.earlier:
        text += f";e={_format_markers(lineage.earlier)}"
    requests, claims = lineage.earlier_requests, lineage.claims
    if claims:
        # Readers ignore `CUT_OFF` beside claims, so the claims must say that writes are missing.
        if CUT_OFF in requests and ANY_SERVICE not in claims:
            claims = (*claims, ANY_SERVICE)
        text += ";d=" + ",".join(claims)
    if requests:
        text += ";b=" + ",".join(requests)
    if lineage.replaced:
        text += ";x=" + ",".join(lineage.replaced)
    if lineage.uncommitted is not None:
        text += ";o=" + ",".join(lineage.uncommitted)
    if lineage.needs_checkpoint:
        text += ";k=m" if lineage.are_markers_later else ";k=1"
        if lineage.priority is not None:
            text += f";g={lineage.priority.value}"
    if lineage.caller:
        text += f";w={lineage.caller}"
    return text


def _newest(markers: tuple[Marker, ...], space: int) -> tuple[Marker, ...]:
    """Returns as many of the last markers as `_format_markers` can write in `space` characters."""
    origins: set[str] = set()
    for count, (branch_id, origin) in enumerate(reversed(markers)):
        if origin not in origins:
            space -= len(_quoted(origin)) + bool(origins)
            origins.add(origin)
        space -= len("!") + len(branch_id)
        if space < 0:
            return markers[len(markers) - count :]
    return markers


def _format_markers(markers: Iterable[Marker]) -> str:
    by_origin: dict[str, list[str]] = {}
    for branch_id, origin in markers:
        if origin in by_origin:
            by_origin[origin].append(branch_id)
        else:
            by_origin[origin] = [_quoted(origin), branch_id]
    return ",".join(map("!".join, by_origin.values()))


@lru_cache(maxsize=256)
def _quoted(origin: str) -> str:
    return quote(origin, safe="/:@")


@lru_cache(maxsize=256)
def _unquoted(origin: str) -> str:
    return unquote(origin, errors="strict")


def _parse_markers(text: str) -> tuple[Marker, ...]:
    markers: list[Marker] = []
    for group in text.split(",") if text else ():
        origin, *branch_ids = group.split("!")
        if not (origin.isascii() and branch_ids and all(map(_is_id, branch_ids))):
            raise ValueError("not a list of markers")
        markers += zip(branch_ids, repeat(_unquoted(origin)))
    return tuple(markers)


def _parse_requests(text: str) -> tuple[str, ...]:
    requests = tuple(text.split(",")) if text else ()
    for request in requests:
        if request not in (CUT_OFF, UNREPORTED) and not all(map(_is_id, request.split("!"))):
            raise ValueError("not a list of requests")
    return requests


def _parse_claims(text: str) -> tuple[str, ...]:
    claims = tuple(text.split(",")) if text else ()
    if not all(one == ANY_SERVICE or _is_id(one.removeprefix(IN_FLIGHT)) for one in claims):
        raise ValueError("not a list of claims")
    return claims


def _parse_ids(text: str, *others: str) -> tuple[str, ...]:
    found = tuple(text.split(",")) if text else ()
    if not all(one in others or _is_id(one) for one in found):
        raise ValueError("not a list of ids")
    return found
