"""The part of the model that outlasts requests: rules T1 to T9, N1 and A1.

Like `model.py`, it shares no code with the product and knows no limits. It keeps every id, so it
never replaces lost requests by a range.

The rules are in `docs/semantics-rules.txt`. A *look-up* asks the monitors to find a branch that is
not registered. This model calls its record a `Search`.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

DIGITS = "0123456789ABCDEFGHJKMNPQRSTVWXYZ"
LOOK_UP_TTL_MS = 120_000
HOUR_MS = 3_600_000
COVERAGE_TTL_MS = 60_000
ALL_TAGS = "\n"


def ulid(time_ms: int) -> str:
    """Returns an id like those of the SDK, without its random part."""
    return "".join(DIGITS[time_ms >> 5 * place & 31] for place in range(9, -1, -1)) + "0" * 16


def resembles(name: str, other: str) -> bool:
    """Returns whether two names share half of their letters and pairs of letters (N4)."""
    own, theirs = (
        {text[i : i + n] for n in (1, 2) for i in range(len(text) - n + 1)}
        for text in (f" {name.casefold()} ", f" {other.casefold()} ")
    )
    return 2 * len(own & theirs) >= len(own | theirs)


def time_of(name: str) -> int:
    """Returns the time in a result of `ulid`, or 0 for another id."""
    if len(name) != 26 or not name.endswith("0" * 16):
        return 0
    return sum(DIGITS.index(digit) << 5 * (9 - place) for place, digit in enumerate(name[:10]))


class Search(NamedTuple):
    """A look-up of a branch that is not registered."""

    service: str
    time_ms: int
    found: tuple[str, ...] = ()
    """The regions in which a monitor has found the branch."""


class Dropped(NamedTuple):
    """A branch that was open in a place when its request was dropped (T8)."""

    request: str
    service: str
    tag: str
    place: str
    is_watched: bool
    committed_ms: int
    was_open: bool = True
    """False if the branch only lacked the place (A5)."""


@dataclass
class Memory:
    """What the service knows beyond its living requests."""

    cluster: str | None = None
    """The identity of the cluster. None: the service has not begun to remember."""
    begun_ms: int = 0
    """When the service began to remember. Older closed branches prove nothing."""
    unjudged_until_ms: int = 0
    """Requests with ids up to this time may have ended in any way before the service began to
    remember."""
    lost: set[str] = field(default_factory=set)
    """The requests, living or not, that may have been dropped with a branch open anywhere."""
    dropped: list[Dropped] = field(default_factory=list)
    """The open branches of the other dropped requests."""
    seen_ms: dict[str, int] = field(default_factory=dict)
    """When each living branch had its first close with `in_order`."""
    registered_ms: dict[str, int] = field(default_factory=dict)
    """When each living branch was registered, by the wall clock."""
    arrivals: list[tuple[str, str, str, int]] = field(default_factory=list)
    """The service, tag and place of each close with `in_order`, and when its write began."""
    revived: set[str] = field(default_factory=set)
    """The requests that may have had more branches before an expiry."""
    overdue: list[str] = field(default_factory=list)
    """The requests that would have expired, but have an open branch that a monitor watches."""
    withdrawn: set[str] = field(default_factory=set)
    """The branches that were closed in all regions at once, and not by a monitor."""
    forgotten_ms: list[int] = field(default_factory=list)
    """The times in the ids of settled requests whose tombstones have ended."""
    proofs: list[tuple[str, str, int]] = field(default_factory=list)
    """The service, region and time of each closed branch whose tombstone has ended. The region is
    empty for one that was closed everywhere."""
    announced: list[tuple[str, str]] = field(default_factory=list)
    """Each service and region for which a monitor has announced itself."""
    searches: dict[str, Search] = field(default_factory=dict)
    """The look-ups in progress, by the id of their branch."""
    coverages: dict[tuple[str, str, str], int] = field(default_factory=dict)
    """When each service, region and tag was last covered (A1)."""
    narrowing: dict[str, None] = field(default_factory=dict)
    """The services whose live coverages have changed since the last pulse (A3)."""

    @property
    def has_begun(self) -> bool:
        """Whether the rules T1 to T6 apply."""
        return self.cluster is not None

    def regions_of(self, service: str) -> list[str]:
        """Returns the regions in which a service is announced (N1)."""
        return [region for name, region in self.announced if name == service]

    def covering(self, service: str, tag: str | None, live_at_ms: int | None = None) -> set[str]:
        """Returns the regions that are covered for a tag, or any for None, or the live ones."""
        return {
            region
            for (name, region, own), renewed_ms in self.coverages.items()
            if name == service and (tag is None or own in (ALL_TAGS, tag))
            if live_at_ms is None or live_at_ms - renewed_ms < COVERAGE_TTL_MS
        }

    def is_overtaken(self, branch: str, region: str = "") -> bool:
        """Returns whether a branch is no newer than a closed branch of its service (T4, T6)."""
        service, _, rest = branch.rpartition("-")
        lacks = any(
            (d.service, d.place, d.was_open) == (service, region, False) for d in self.dropped
        )
        places = (region,) if lacks else ("", region)
        closed_ms = (at_ms for one, at, at_ms in self.proofs if one == service and at in places)
        return any(self.begun_ms < time_of(rest) <= at_ms for at_ms in closed_ms)

    def search(self, branch: str, service: str, time_ms: int) -> None:
        """Begins or renews a look-up, if some monitor has yet to find the branch (T7)."""
        known = self.searches.get(branch, Search(service, 0))
        if known.service == service and {*self.regions_of(service)} - {*known.found}:
            self.searches.pop(branch, None)  # They are in the order of their last use.
            self.searches[branch] = known._replace(time_ms=time_ms)

    def find(self, branch: str, region: str, time_ms: int) -> str:
        """Returns the outcome of the close of a branch that is not registered (T7)."""
        known = self.searches.get(branch)
        if known is None or region not in self.regions_of(known.service):
            return "branch_unknown"
        if region in known.found:
            return "already_closed"
        del self.searches[branch]
        self.searches[branch] = Search(known.service, time_ms, (*known.found, region))
        return "closed"

    def end_searches(self, time_ms: int) -> None:
        """Ends the look-ups without a recent question or answer."""
        searches = self.searches.items()
        self.searches = {k: v for k, v in searches if time_ms - v.time_ms < LOOK_UP_TTL_MS}
