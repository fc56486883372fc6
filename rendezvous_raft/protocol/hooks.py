"""The query of the hooks that a proxy calls before it forwards a request.

`/v1/wait` of a node and `/v1/fresh` of a monitor answer 200 only with evidence. A malformed query
gets 400, because only the proxy's configuration can cause one. Every other failure gets 503, even a
refused certificate: Envoy can ignore a 5xx, but passes any other status on to its client.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from functools import lru_cache
from urllib.parse import parse_qs

from rendezvous_raft.base.settings.inputs import parse_seconds, suggestion
from rendezvous_raft.errors import InvalidArgument

TIMEOUT_S = 5.0
"""If the query has none."""
TIMEOUT_S_MAX = 300.0
LINE_BYTES_MAX = 65_536
"""Of the first line of a call. Envoy accepts 60 KiB from its client, and passes the path on."""
HEADER_BYTES_MAX = 65_536
"""Of one header, for the same reason."""
HEAD_BYTES_MAX = 262_144
"""Of the first line and all headers together."""
PARAMETERS_MAX = 256
QUERY_BYTES_MAX = 26_000
"""Of one query, before `END`. A wait may name 64 services, and each byte may be escaped."""
PATHS = (b"/v1/wait", b"/v1/fresh")
BACKLOG = 1_024
"""Of the listening socket. A proxy may open a connection for each request of a burst."""
LEVEL_HEADER = "rendezvous-level"
REASON_HEADER = "rendezvous-reason"
"""The headers in which `/v1/wait` returns the level, and why there was no checkpoint."""
END = "path"
"""The parameter that ends the query. Envoy appends its client's path and query to the URL."""


@dataclass(frozen=True, slots=True)
class HookQuery:
    """What a proxy asks for."""

    services: tuple[str, ...]
    """Empty: all."""
    region: str
    """Empty: all."""
    timeout_s: float
    allows_missing: bool
    """Whether a call without a context may proceed."""
    fresh: str = ""
    """`true`, `false` or `firm`. Empty: a checkpoint is taken while that is cheap."""

    @classmethod
    def parse(cls, text: str, *, more: Collection[str] = ()) -> HookQuery:
        """Reads a query string. `more` names the parameters that only one hook has.

        Raises:
            InvalidArgument: A parameter is unknown, repeated or malformed.
        """
        return cls._parse(f"&{text}".partition(f"&{END}=")[0], tuple(more))

    @classmethod
    @lru_cache(maxsize=64)  # A proxy sends the same query with every call.
    def _parse(cls, text: str, more: tuple[str, ...]) -> HookQuery:
        if text.count("&") > PARAMETERS_MAX or len(text) > QUERY_BYTES_MAX:
            reason = f"has more than {PARAMETERS_MAX} parameters or {QUERY_BYTES_MAX} bytes"
            raise InvalidArgument.for_field("query", reason)
        found = parse_qs(text, keep_blank_values=True)
        known = ("service", "region", "timeout", *more)
        for name, values in found.items():
            if name not in known:
                hint = suggestion(name[:80], known) or f"; use {', '.join(known)}"
                raise InvalidArgument.for_field(f"{name:.80}", f"is not a parameter{hint}")
            if len(values) > 1 and name != "service":
                raise InvalidArgument.for_field(name, "must be given only once")
        # An empty value means the default, so that a proxy can fill in variables.
        given = {name: values[0] for name, values in found.items() if values[0]}
        try:
            timeout_s = parse_seconds(given["timeout"]) if "timeout" in given else TIMEOUT_S
        except ValueError as error:
            raise InvalidArgument.for_field("timeout", f"{error!s:.200}") from None
        if timeout_s > TIMEOUT_S_MAX:
            raise InvalidArgument.for_field("timeout", f"must be at most {TIMEOUT_S_MAX:g} s")
        if given.get("on_missing", "raise") not in {"raise", "proceed"}:
            raise InvalidArgument.for_field("on_missing", "must be raise or proceed")
        if given.get("fresh", "true") not in {"true", "false", "firm"}:
            raise InvalidArgument.for_field("fresh", "must be true, false or firm")
        return cls(
            services=tuple(dict.fromkeys(filter(None, found.get("service", ())))),
            region=given.get("region", ""),
            timeout_s=timeout_s,
            allows_missing=given.get("on_missing") == "proceed",
            fresh=given.get("fresh", ""),
        )
