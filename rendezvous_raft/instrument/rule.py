"""A rule: which data belongs to a service, and what a read does while that data is late."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase, translate

from rendezvous_raft.client.arguments import OnTimeout
from rendezvous_raft.client.checks import check_seconds
from rendezvous_raft.errors import InvalidArgument
from rendezvous_raft.tracking.sources import WhenLate
from rendezvous_raft.tracking.waits import WaitBeforeRead

EVERYTHING = ("*",)
NO_REGIONS = ("local",)
"""The `regions` of a rule that names none, which only a standalone process accepts."""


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
    """How many seconds all reads of a request wait together."""
    on_timeout: OnTimeout = "raise"
    """What to do if the data is not visible in time. `"raise"`: the read fails. `"proceed"`: read
    what is there, and count it. Together with `when_late = "primary"`, no read ever fails."""
    when_late: WhenLate = "wait"
    """What a read does while its replica lacks a write. `"primary"`: with Django, SQLAlchemy and
    pymongo, it goes to the primary. `"wait"`, and with other libraries: it waits."""
    primary_after: float = 0.0
    """How many seconds a request waits before its reads go to the primary."""
    _match: Callable[[str], object] = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        for name in ("patterns", "servers", "regions"):
            names = getattr(self, name)
            is_list = isinstance(names, list | tuple) and all(isinstance(n, str) for n in names)
            if not is_list or not names:
                raise InvalidArgument.for_field(name, "must be a list of one or more names")
        if any("://" in server or "@" in server for server in self.servers):
            # It would match no server, and so turn the rule off.
            raise InvalidArgument.for_field(
                "servers", "must be host:port or host:port/database, without a scheme or a user"
            )
        if type(self.trust_connection) is not bool:
            raise InvalidArgument.for_field("trust_connection", "must be true or false")
        kinds = {"service": str, "tag": str, "timeout": int | float, "primary_after": int | float}
        for name, kind in kinds.items():
            if not isinstance(getattr(self, name), kind):
                expected = "text" if kind is str else "a number of seconds"
                raise InvalidArgument.for_field(name, f"must be {expected}")
        check_seconds("timeout", self.timeout)
        check_seconds("primary_after", self.primary_after)
        if self.when_late not in {"wait", "primary"}:
            raise InvalidArgument.for_field("when_late", 'must be "wait" or "primary"')
        self.gate()  # checks the rest
        pattern = re.compile("|".join(map(translate, self.patterns)))
        object.__setattr__(self, "_match", pattern.match)

    def matches(self, name: str) -> bool:
        """Returns whether data of this name belongs to the rule."""
        return self._match(name) is not None

    @property
    def is_whole(self) -> bool:
        """Whether the rule is for all data of a database."""
        return "*" in self.patterns

    def serves(self, server: str) -> bool:
        """Returns whether the rule is for a server, given as `host:port/database`."""
        names = server, server.rpartition("/")[0]
        return any(fnmatchcase(name, pattern) for pattern in self.servers for name in names)

    def gate(self, region: str = "") -> WaitBeforeRead:
        """Returns the wait that precedes a read of a client in a region.

        If the data does not become visible there, the client reads it from another region. The wait
        is then for all regions.
        """
        region = region if region in self.regions else ""
        return WaitBeforeRead((self.service,), self.on_timeout, region=region)
