"""Defines a datastore's rule: which data it protects, and what a read does if a replica lags.

Each `[[postgres]]`, `[[redis]]` or similar entry of the rules file becomes one `Rule`.

The datastore's instrumentor looks up the matching rules for each call of the driver. A *fresh* read
sees the writes of all requests, and not only those of its own. To get one, the reader commits a
*checkpoint*, a write without data, on the primary, and waits until its replica has that write.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase, translate
from functools import partial
from typing import TYPE_CHECKING

from rendezvous_raft.errors import InvalidArgument
from rendezvous_raft.protocol.policies import (
    OnTimeout,
    WhenLate,
    check_policy,
    check_seconds,
)

if TYPE_CHECKING:  # checking a rule needs neither
    from rendezvous_raft.context import Session

EVERYTHING = ("*",)
NO_REGIONS = ("local",)
"""The `regions` of a rule that names none, which only a standalone process accepts."""

_is_address = re.compile(r"(?!.*://)[^@*\s]+:([0-9]{1,5})").fullmatch


@dataclass(frozen=True, slots=True, kw_only=True)
class Rule:
    """Says which data belongs to a service, and how to read it.

    Raises:
        InvalidArgument: A field has another type or value. The message names it.
    """

    service: str
    """The service whose writes these are. Its monitors close the branches."""
    patterns: Sequence[str] = EVERYTHING
    """Names of the data, with `*` and `?`. In Redis, these are keys: `post:*`. The module of each
    instrumentor says what they are elsewhere. By default, the rule is for the whole database."""
    servers: Sequence[str] = EVERYTHING
    """SQL, Redis, MongoDB: the primary and its replicas as the application addresses them, each as
    `host:port` or `host:port/database`, with `*` and `?`. By default, all servers."""
    trust_connection: bool = True
    """SQL, Redis, MongoDB: whether all calls on one connection reach the same server. Turn it off
    behind a proxy that chooses a server for each read, also within a transaction. Reads then rely
    on the monitors alone."""
    regions: Sequence[str] = NO_REGIONS
    """The regions in which a write becomes visible. Required with a cluster."""
    tag: str = ""
    """Name of the operation within the service."""
    timeout: float = 5.0
    """How many seconds the reads of one request may wait in total."""
    on_timeout: OnTimeout = "raise"
    """What to do if the data is not visible in time. `"raise"`: the read fails. `"proceed"`: it may
    return stale data, and increments `rendezvous_reads_without_evidence_total`. With `when_late =
    "primary"`, no read ever fails."""
    when_late: WhenLate = "wait"
    """What a read does while its replica lacks a write. `"primary"`: it falls back to the primary,
    if its result cannot differ there. `"wait"`: it waits."""
    primary_after: float = 0.0
    """How many seconds a request waits before its reads fall back to the primary."""
    fresh: bool | None = None
    """SQL, Redis, MongoDB: which reads of a replica take a checkpoint on the primary, and so see
    all earlier commits. Unset: all, as long as that is cheap. `true`: all, at any price. `false`:
    only those whose context is known to lack writes."""
    fresh_paths: Sequence[str] | None = None
    """Limits `fresh` to these HTTP paths or gRPC methods, with `*` and `?`. Tasks are then fresh
    only if `fresh_tasks` names them."""
    fresh_tasks: Sequence[str] | None = None
    """Limits `fresh` to the tasks with these names, with `*` and `?`. HTTP and gRPC calls are then
    fresh only if `fresh_paths` names them."""
    primary: str = ""
    """SQL, Redis: `host:port` for checkpoints, in a process that knows only a replica."""
    is_whole: bool = field(init=False, repr=False, compare=False)
    """Whether the rule is for all data of a database."""
    _match: Callable[[str], object] = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        for name in ("patterns", "servers", "regions"):
            if not is_name_list(names := getattr(self, name)) or not names:
                raise InvalidArgument.for_field(name, "must be a list of one or more names")
        if any("://" in server or "@" in server for server in self.servers):
            # It would match no server, and so turn the rule off.
            raise InvalidArgument.for_field(
                "servers", "must be host:port or host:port/database, without a scheme or a user"
            )
        check_switches(self, "trust_connection", *(() if self.fresh is None else ("fresh",)))
        kinds = {"service": str, "tag": str, "timeout": int | float, "primary_after": int | float}
        for name, kind in kinds.items():
            if not isinstance(getattr(self, name), kind):
                expected = "text" if kind is str else "a number of seconds"
                raise InvalidArgument.for_field(name, f"must be {expected}")
        check_seconds("timeout", self.timeout)
        check_seconds("primary_after", self.primary_after)
        if self.when_late not in {"wait", "primary"}:
            raise InvalidArgument.for_field("when_late", 'must be "wait" or "primary"')
        self._check_freshness()
        check_policy("on_timeout", self.on_timeout)
        pattern = re.compile("|".join(map(translate, self.patterns)))
        object.__setattr__(self, "_match", pattern.match)
        object.__setattr__(self, "is_whole", "*" in self.patterns)

    def matches(self, name: str) -> bool:
        """Returns whether data of this name belongs to the rule."""
        return self._match(name) is not None

    def serves(self, server: str) -> bool:
        """Returns whether the rule is for a server, given as `host:port/database`."""
        names = server, server.rpartition("/")[0]
        return any(fnmatchcase(name, pattern) for pattern in self.servers for name in names)

    def is_fresh_for(self, session: Session) -> bool:
        """Returns whether `fresh` applies to the request whose state is `session`.

        It never applies to code outside of requests (`is_lasting`), for which
        `tracking/reads/unbound_reads.py` decides.
        """
        if not self.fresh or session.is_lasting:
            return False
        if self.fresh_paths is None and self.fresh_tasks is None:
            return True
        # Some frameworks serve a path also with repeated slashes.
        paths = [re.sub("/+", "/", f"/{path}") for path in session.handling.paths]
        return any(fnmatchcase(path, one) for one in self.fresh_paths or () for path in paths) or (
            bool(session.handling.task)
            and any(fnmatchcase(session.handling.task, one) for one in self.fresh_tasks or ())
        )

    @property
    def primary_address(self) -> tuple[str, int] | None:
        """The host and the port of `primary`, if it is set."""
        host, _, port = self.primary.rpartition(":")
        return (host.strip("[]"), int(port)) if self.primary else None

    def _check_freshness(self) -> None:
        for name in ("fresh_paths", "fresh_tasks"):
            if (names := getattr(self, name)) is None:
                continue
            if not is_name_list(names):
                raise InvalidArgument.for_field(name, "must be a list of names")
            if not self.fresh:
                raise InvalidArgument.for_field(name, "needs fresh = true")
            if not (self.fresh_paths or self.fresh_tasks):
                raise InvalidArgument.for_field(name, "is empty, so that no read would be fresh")
        if any(not path.startswith(("/", "*")) for path in self.fresh_paths or ()):
            raise InvalidArgument.for_field("fresh_paths", 'must begin with "/", as in "/api/*"')
        if any(re.search(r"[<>{}]|/:", path) for path in self.fresh_paths or ()):
            raise InvalidArgument.for_field("fresh_paths", "must have * in place of a parameter")
        if self.fresh and not self.trust_connection:
            raise InvalidArgument.for_field("fresh", "needs trust_connection = true")
        found = _is_address(self.primary) if type(self.primary) is str else None
        if self.primary != "" and not (found and 0 < int(found[1]) < 2**16):
            raise InvalidArgument.for_field(
                "primary", "must be host:port, without a scheme, a user or a database"
            )


def check_mode(rule: Rule, *, standalone: bool, works_standalone: bool) -> None:
    """Raises `InvalidArgument` if a rule cannot work in this mode, standalone or not.

    `works_standalone` says whether the datastore's readers can check for markers themselves.
    """
    if not standalone and rule.regions is NO_REGIONS:
        raise InvalidArgument("missing the field regions, which a cluster needs")
    # `fresh` makes a request see all earlier commits, which needs a check for a marker.
    if rule.fresh and not works_standalone:
        raise InvalidArgument.for_field("fresh", "works only with SQL, Redis and MongoDB")
    if standalone and not works_standalone:
        cause = "only monitors can tell when a write to this datastore is visible"
        raise InvalidArgument.for_field(rule.service, needs_cluster(cause))
    if standalone and not rule.trust_connection:
        cause = "reads then rely on the monitors"
        raise InvalidArgument.for_field("trust_connection = false", needs_cluster(cause))


check_for_markers = partial(check_mode, works_standalone=True)
check_for_monitors = partial(check_mode, works_standalone=False)


def needs_cluster(cause: str) -> str:
    """Returns the message for a setting or a call that cannot work standalone."""
    from rendezvous_raft.base.system.manual import locate  # noqa: PLC0415 - it loads `logging`

    guide = locate("deploy/README.md")
    return f"needs a cluster, because {cause}. Remove it, or set standalone = false and see {guide}"


def check_switches(rule: object, *names: str) -> None:
    """Raises `InvalidArgument` if one of these fields of a rule is not a boolean."""
    for name in names:
        if not isinstance(getattr(rule, name), bool):
            raise InvalidArgument.for_field(name, "must be true or false")


def is_name_list(value: object) -> bool:
    """Returns whether the value of a field is a list or tuple of strings."""
    return isinstance(value, list | tuple) and all(isinstance(one, str) for one in value)
