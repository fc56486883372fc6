"""The rules of `[[redis]]`."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, NamedTuple

from rendezvous_raft.errors import InvalidArgument
from rendezvous_raft.instrument.rule import Rule, check_switches
from rendezvous_raft.protocol.markers import MARKER_PREFIX, MARKER_TTL_S, check_marker_ttl


@dataclass(frozen=True, slots=True, kw_only=True)
class RedisRule(Rule):
    """A `Rule` for Redis."""

    prefix: str = MARKER_PREFIX
    """What the keys of markers begin with. The monitors need the same value."""
    marker_database: int | None = None
    """The database for the markers, which the monitors watch. None: that of the client."""
    marker_ttl: float = MARKER_TTL_S
    """Seconds after its last write at which a counter expires. Writers may delete it earlier."""
    related_servers: bool = True
    """Whether the rule also covers the servers that share their replication with one of `servers`,
    such as a new replica."""
    _place: MarkerPlace = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        Rule.__post_init__(self)
        check_switches(self, "related_servers")
        prefix: object = self.prefix
        if not isinstance(prefix, str) or not prefix:
            raise InvalidArgument.for_field("prefix", "must be text, as in the monitor's settings")
        database = self.marker_database
        if database is not None and (type(database) is not int or database < 0):
            raise InvalidArgument.for_field("marker_database", "must be the number of a database")
        check_marker_ttl(self.marker_ttl)
        object.__setattr__(self, "_place", MarkerPlace(prefix, database, int(self.marker_ttl)))


def covers_related(rule: object) -> bool:
    """Returns `related_servers` of a `RedisRule`, or the default for another rule."""
    return getattr(rule, "related_servers", True)


class MarkerPlace(NamedTuple):
    """Where a rule stores its markers, and for how long."""

    prefix: str
    database: int | None
    """None stands for the database that the connection uses."""
    ttl_s: int

    @classmethod
    def of(cls, rule: Any) -> MarkerPlace:
        """Returns the place of a `RedisRule`, or the default for another rule."""
        return getattr(rule, "_place", _DEFAULT_PLACE)


_DEFAULT_PLACE = MarkerPlace(MARKER_PREFIX, None, int(MARKER_TTL_S))
