"""Maintains the list of branches that an item carries in DynamoDB, MongoDB and S3.

These stores replicate item by item, so the only marker that arrives together with the data is one
on the item. If an item named only the branch of its last write, an overwrite would hide the older
ones: a monitor that has not seen them yet would never find them (V12). So the item lists them all.

The list is bounded. When it is full, the shim asks the cluster which of the branches are
still open, and drops the others. A key can therefore be overwritten any number of times, but not
more than 16 times before its monitors have seen the writes. In S3, long ids allow fewer.

An instrumented application knows nothing of this limit, so `Pruner` never refuses its write.
"""

from __future__ import annotations

import logging
import random
import time
from collections.abc import Callable, Generator, Iterable, Mapping
from contextlib import contextmanager

from rendezvous_raft.base.system import clock
from rendezvous_raft.client import AsyncClient, Client
from rendezvous_raft.context import entered_session
from rendezvous_raft.errors import NotFound, RendezvousError, RequestExpired
from rendezvous_raft.protocol.markers import BRANCHES_PER_ITEM_MAX, MARKER_TTL_S, ListedBranch
from rendezvous_raft.tracking.sync_async import resolved, run_now

ATTEMPTS_MAX = 10
"""The most attempts of one write while other writers change the same item."""
INSTRUMENTED_ATTEMPTS_MAX = 100
"""The most attempts of an instrumented write, whose application expects no conflicts."""
CONFLICT_PAUSE_MAX_S = 0.050
UNKNOWN = "The data may be written. To repeat the write, make the same call with branch_id={!r}."
REGISTRATION_MAX_S = 120
"""A branch that the cluster does not know may still be registered until it is this old."""
UNKNOWN_KEPT_MAX = 4
"""The most old entries that a list keeps although the cluster does not know their branches. A
writer may have died before the registration, and a late reader then needs the entry."""
INSTRUMENTED_BRANCHES_MAX = 256
"""The most open branches that an instrumented write keeps in a list. They take about 20 KB."""
PRUNING_S = 0.5
"""After this time, an instrumented write asks the cluster about no more branches."""
PRUNING_PAUSE_S = 10.0
"""After the cluster has failed to answer, instrumented writes do not ask it for this long."""
DROPPED = (
    "An item has no room for the branches %s, which monitors may not have seen. The write proceeds,"
    " and their readers may time out. Check the monitors, or overwrite the item less often"
)

_log = logging.getLogger(__name__)

MakeRoom = Callable[[list[ListedBranch]], list[ListedBranch]]
"""Returns a list that is short enough, see `make_room`."""


class MarkerOverflow(Exception):
    """An item was overwritten too often while its monitors had not seen it. Nothing was written.

    Retry when the monitors have closed some of the branches. If they never do, no monitor is
    running for one of the regions.
    """


class WriteConflict(Exception):
    """Other writers changed the same item again and again. Nothing was written. Retry later."""

    def __init__(self, name: object) -> None:
        super().__init__(
            f"nothing was written: other writers changed {name!r} during each attempt. Retry later"
        )


@contextmanager
def explain(branch_id: str, is_rejected: Callable[[Exception], bool]) -> Generator[None]:
    """Adds to an error how to repeat a write that may have been executed."""
    try:
        yield
    except Exception as error:
        advise(error, branch_id, is_rejected)
        raise


def advise(error: Exception, branch_id: str, is_rejected: Callable[[Exception], bool]) -> None:
    """Does what `explain` does, for an error that the caller has caught."""
    if not is_rejected(error):
        error.add_note(UNKNOWN.format(branch_id))


def pause_before(attempt: int) -> None:
    """Spreads out the writers of a contended item. `attempt` counts from 0."""
    if attempt >= ATTEMPTS_MAX:
        # Forked workers may share the state of `random`, and would then pause in step.
        time.sleep(random.SystemRandom().uniform(0, CONFLICT_PAUSE_MAX_S))


def new_entry(branch_id: str) -> ListedBranch:
    """Returns the entry for a branch of the current request, written now."""
    session = entered_session()
    assert session is not None  # noqa: S101 - the tracker has checked it
    return ListedBranch(branch_id, session.request_id, int(clock.time()))


def add(branches: Iterable[ListedBranch], entry: ListedBranch) -> list[ListedBranch]:
    """Returns the list with a new entry, without expired ones. It may be longer than allowed."""
    oldest_s = entry.written_at_s - MARKER_TTL_S
    kept = [one for one in branches if one.written_at_s > oldest_s]
    return [*(one for one in kept if one.branch_id != entry.branch_id), entry]


def make_room(
    client: Client,
    branches: list[ListedBranch],
    *,
    length_max: int = BRANCHES_PER_ITEM_MAX,
    bytes_max: int | None = None,
) -> list[ListedBranch]:
    """Drops the closed branches from a list that is too long. Never drops the last entry.

    Args:
        client: The client that knows which branches are open.
        branches: The list.
        length_max: The number of branches for which there is room.
        bytes_max: The length of their text forms, with a separator between them. None: any length.

    Raises:
        MarkerOverflow: Too many of them are open.
    """
    return run_now(make_room_async(client, branches, length_max=length_max, bytes_max=bytes_max))


async def make_room_async(
    client: Client | AsyncClient,
    branches: list[ListedBranch],
    *,
    length_max: int = BRANCHES_PER_ITEM_MAX,
    bytes_max: int | None = None,
) -> list[ListedBranch]:
    """Does what `make_room` does. With a `Client`, it blocks and never suspends."""
    if _fits(branches, length_max, bytes_max):
        return branches
    is_open = {entry: await _is_open(client, entry) for entry in branches[:-1]}
    kept = _prune(branches, is_open, length_max, bytes_max)
    if not _fits(kept, length_max, bytes_max):
        raise MarkerOverflow(
            "nothing was written: the monitors have not seen earlier writes of the item in all"
            f" regions yet (number of writes: {len(kept) - 1}). Retry later, and check that"
            " each region has a monitor",
        )
    return kept


class Pruner:
    """Shortens lists for instrumented writes, and never raises. Threads can share it."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._paused_until = 0.0

    def make_room(
        self, branches: list[ListedBranch], *, bytes_max: int | None = None
    ) -> list[ListedBranch]:
        """Drops closed branches from a full list. If all are open, the list grows while it can.

        Beyond `INSTRUMENTED_BRANCHES_MAX` or `bytes_max`, the oldest branches are dropped and
        logged. They stay open, so their readers time out and never get old data. The result is
        empty if `bytes_max` is too small for one entry.
        """
        if not _fits(branches, BRANCHES_PER_ITEM_MAX, bytes_max):
            is_open = self._ask_briefly(branches[:-1])
            branches = _prune(branches, is_open, BRANCHES_PER_ITEM_MAX, bytes_max)
        kept = branches[-INSTRUMENTED_BRANCHES_MAX:]
        while kept and bytes_max is not None and _size_bytes(kept) > bytes_max:
            del kept[0]
        if dropped := branches[: len(branches) - len(kept)]:
            _log.error(DROPPED, ", ".join(one.branch_id for one in dropped))
        return kept

    def _ask_briefly(self, branches: list[ListedBranch]) -> dict[ListedBranch, bool | None]:
        """Returns the results of `_is_open` for as many branches as `PRUNING_S` allows."""
        is_open: dict[ListedBranch, bool | None] = {}
        deadline = clock.monotonic() + PRUNING_S
        for entry in branches:
            if (now := clock.monotonic()) < self._paused_until or now >= deadline:
                break
            try:
                is_open[entry] = run_now(_is_open(self._client, entry, PRUNING_S))
            except RendezvousError as error:
                _log.warning("Lists of branches grow until the cluster answers: %s", error)
                self._paused_until = clock.monotonic() + PRUNING_PAUSE_S
            if list(is_open.values()).count(True) > 1:
                break  # The writes of an item arrive in order, so the later ones are open too.
        return is_open


async def _is_open(
    client: Client | AsyncClient, entry: ListedBranch, timeout_s: float | None = None
) -> bool | None:
    """Asks the cluster whether a branch is open. None: the cluster does not know the branch."""
    try:
        request = await resolved(
            client.describe_request(
                entry.request_id,
                required_branches=[entry.branch_id],
                open_only=True,
                timeout=timeout_s,
            )
        )
    except (NotFound, RequestExpired):
        return None
    if entry.branch_id in request.missing_branches:
        return None
    is_listed = any(branch.branch_id == entry.branch_id for branch in request.branches)
    return is_listed or bool(request.next_page_token)  # It may be on a further page.


def _prune(
    branches: list[ListedBranch],
    is_open: Mapping[ListedBranch, bool | None],
    length_max: int,
    bytes_max: int | None,
) -> list[ListedBranch]:
    """Drops closed branches, and old branches that the cluster does not know.

    `is_open` has the results of `_is_open`. A branch that is missing from it counts as open.
    """
    kept = [one for one in branches if is_open.get(one) is not False]
    oldest_s = branches[-1].written_at_s - REGISTRATION_MAX_S
    unknown = [one for one in kept if is_open.get(one, True) is None]
    old = [one for one in unknown if one.written_at_s <= oldest_s]
    while len(old) > UNKNOWN_KEPT_MAX or (old and not _fits(kept, length_max, bytes_max)):
        kept.remove(old.pop(0))
    return kept


def _fits(branches: list[ListedBranch], length_max: int, bytes_max: int | None) -> bool:
    if len(branches) == 1:  # A shorter list is impossible, so the datastore decides.
        return True
    return len(branches) <= length_max and (bytes_max is None or _size_bytes(branches) <= bytes_max)


def _size_bytes(branches: list[ListedBranch]) -> int:
    return sum(len(str(one)) + 1 for one in branches) - 1
