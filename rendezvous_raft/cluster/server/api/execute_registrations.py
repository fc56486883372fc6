"""Proposes the registrations of an `Execute` stream, and turns their outcomes into results.

The registrations that follow each other in a message become one write, with one deadline and one
update of each metric. A uniform series (`series.py`) becomes a separate write, and one item
stands for all of its calls. That *run* knows only one end: every call adds its branches. In any
other case, each call gets an item, so errors, cancellations and limits need no rule for runs.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from itertools import groupby
from typing import TYPE_CHECKING, cast

from rendezvous_raft.cluster.core.results import BranchesRegistered
from rendezvous_raft.cluster.core.runs import RUN_MIN
from rendezvous_raft.cluster.server.access.roles import Permission
from rendezvous_raft.cluster.server.api.registrations import may_share_deadline
from rendezvous_raft.errors import RendezvousError

if TYPE_CHECKING:
    from rendezvous_raft.cluster.node.shared_writes import Share
    from rendezvous_raft.cluster.node.writes import Write
    from rendezvous_raft.cluster.server.api.execute_items import Item, Items
    from rendezvous_raft.cluster.server.api.rpcs import WriteSteps
    from rendezvous_raft.cluster.server.api.series import Series

RUN_CALLS_MAX = 500
"""The calls of one run. With generated ids, so many fit into a log entry."""


@dataclass(slots=True, eq=False)
class _Run:
    """Calls of a series, from their start until their write is over."""

    series: Series
    places: range
    items: list[Item]
    """One for all calls, or one for each."""

    @property
    def is_whole(self) -> bool:
        """Whether one item stands for all calls."""
        return len(self.items) == 1


class StreamRegistrations:
    """The registrations of one stream that need no task."""

    def __init__(self, items: Items) -> None:
        self._items = items
        self._gathered: list[Item] = []
        """Those that the reader proposes together, before it awaits anything."""
        self._runs: dict[Item, _Run] = {}
        """The runs that are whole."""

    def gather(self, item: Item, steps: WriteSteps, now_s: float) -> None:
        """Validates a registration, and keeps it for `propose_gathered`."""
        try:
            item.asked = steps.read(item.request, item)
        except Exception as fault:  # noqa: BLE001  one item's fault never fails the others
            self._items.fail(item, fault)
            return
        if self._gathered:
            first_s = self._gathered[0].deadline_s
            if not may_share_deadline(first_s, item.deadline_s, now_s=now_s):
                self.propose_gathered()
        self._gathered.append(item)

    def gather_following(self, item: Item, place: int, count: int) -> int:
        """Adds up to `count` calls of a series after the one at `place`, which `item` has begun.

        Returns how many it has taken. That is none, unless the checks of the item hold for them.
        """
        items, series = self._items, item.series
        if not (
            series and self._gathered[-1:] == [item] and items.admits_freely(Permission.REGISTER)
        ):
            return 0
        room = -((items.weight - items.weight_max) // item.weight)
        count = max(0, min(count, room, RUN_CALLS_MAX - 1))
        places = range(place, place + count + 1)
        if len(places) < RUN_MIN:
            self._gathered += [self._add_like(item, series, one) for one in places[1:]]
            return count
        self._gathered.pop()
        self.propose_gathered()
        items.forget(item)
        items.add(item, series.sequences[places.start : places.stop])
        run = self._runs[item] = _Run(series, places, [item])
        items.in_order(self._propose_run, run)
        return count

    def propose_gathered(self) -> None:
        """Proposes what `gather` has kept."""
        if self._gathered:
            gathered, self._gathered = self._gathered, []
            self._items.in_order(self._propose, gathered)

    def take_apart(self, item: Item) -> list[Item]:
        """Splits an item into one item for each call, and returns these items."""
        if (run := self._runs.pop(item, None)) is None:
            return [item]
        work = item.work
        self._items.forget(item)
        self._items.add(item, (item.sequence,))
        run.items += [self._add_like(item, run.series, place) for place in run.places[1:]]
        for place, one in enumerate(run.items):
            one.work, one.place = work, place
        return run.items

    def _add_like(self, other: Item, series: Series, place: int) -> Item:
        item = self._items.add_like(other, series.sequences[place])
        item.asked = series.registration(place, other.asked)
        return item

    def _propose_run(self, run: _Run) -> None:
        item = run.items[0]
        steps = cast("WriteSteps", item.operation.rpc.steps)
        try:
            ids = run.series.ids(run.places)
            write = steps.begin_run(item.asked, *ids, item.deadline_s) if run.is_whole else None
        except Exception as fault:  # noqa: BLE001  as in `gather`
            write = None
            self._items.fail(self.take_apart(item)[0], fault)
        if write is None:
            self.take_apart(item)
            self._propose(run.items)
        else:
            item.work = write
            write.answer.add_done_callback(partial(self._end_run, run, steps, write))

    def _end_run(self, run: _Run, steps: WriteSteps, write: Write, answer: object) -> None:
        item, responses = run.items[0], steps.responses()
        branch_ids = run.series.ids(run.places)[1]
        if run.is_whole and responses.have_right_times(branch_ids) and (at := write.end_if_usual()):
            del self._runs[item]
            own = BranchesRegistered(item.asked.request_id, branch_ids[: item.weight], False)
            self._items.succeed([item], responses.fill, item.asked, own, at)
        else:
            self.take_apart(item)
            self._end_write(run.items, steps, write, answer)

    def _propose(self, gathered: list[Item]) -> None:
        items, start = list(filter(self._items.running.__contains__, gathered)), 0
        if not items:  # all were cancelled
            return
        steps = cast("WriteSteps", items[0].operation.rpc.steps)  # only their `read` differs
        deadline_s = max([item.deadline_s for item in items])
        # A shared write may overtake others, and the writes of a stream keep their order.
        is_alone = len(self._items.running) == len(items)
        try:
            for write in steps.begin([one.asked for one in items], deadline_s, may_share=is_alone):
                if isinstance(write, RendezvousError):
                    self._items.fail(items[start], write)
                    start += 1
                    continue
                own = items[start : start + write.count]
                start += write.count
                for place, item in enumerate(own):
                    item.work, item.place = write, place
                write.answer.add_done_callback(partial(self._end_write, own, steps, write))
        except Exception as fault:  # noqa: BLE001  a bug must not leave items without a result
            for item in items[start:]:
                self._items.fail(item, fault)

    def _end_write(
        self, items: list[Item], steps: WriteSteps, write: Write | Share, _: object
    ) -> None:
        try:
            outcomes, responses = write.end(), steps.responses()
        except Exception as fault:  # noqa: BLE001
            for item in items:
                self._items.fail(item, fault)
            return
        pairs = zip(items, outcomes, strict=True)
        for series, neighbours in groupby(pairs, lambda pair: pair[0].series):
            ended, followers = list(neighbours), []
            if series and all(responses.is_usual(outcome) for _, outcome in ended):
                ended, followers = ended[:1], [item for item, _ in ended[1:]]
            for item, outcome in ended:
                if isinstance(outcome, RendezvousError):
                    self._items.fail(item, outcome)
                elif outcome is None:
                    item.work = None
                    self._items.cancel(item)
                else:
                    answer = item.asked, outcome.result, outcome.revision
                    self._items.succeed([item, *followers], responses.fill, *answer)
