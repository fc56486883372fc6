"""Follows the change feeds of a datastore, so that a monitor learns of writes at once (M7).

There is one feed per endpoint, and a branch is visible once all of them have reported it (V2). A
feed may report a branch before the service delivers it to this monitor. So `Feeds` remembers a
bounded number of reports.

Feeds only make the monitor faster. Probes find every branch that a feed misses, for example because
a writer does not use the feed. After `TRUSTED_AFTER` closed branches in a row that the feeds had
reported, the monitor trusts them and probes at a tenth of the normal rate. One branch that they
missed ends this, and so does a feed that breaks.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import aclosing
from dataclasses import dataclass, replace
from random import Random
from typing import Protocol

import structlog

from rendezvous_raft.monitor.pacing import Backoff, raise_if_cancelled
from rendezvous_raft.monitor.ports import FollowingProbe, MonitorObserver, ProbeError
from rendezvous_raft.protocol.markers import CHECKPOINT_PREFIX
from rendezvous_raft.types import BranchId, Service

REPORTS_MAX = 20_000
"""Reports to remember: of branches that are not delivered yet, or that an endpoint still lacks."""
SILENT_S = 5.0
"""A feed is broken if it yields nothing for this long."""
PAUSE_FIRST_S = 0.100
PAUSE_MAX_S = 30.0
"""First and longest pause before a broken feed is followed again."""
TRUSTED_AFTER = 100
LATE_S = 1.0
"""A feed has missed a branch if it has not reported it this long after the close. A probe may be a
little faster than a feed."""
LIVE_AFTER_S = 1.0
"""A feed begins with reports of old, closed branches. After this time, it reports new ones."""

_log = structlog.get_logger(__name__)


@dataclass(slots=True)
class FeedStatus:
    """The state of one feed, for the status page."""

    endpoint: str
    works: bool = False
    last_error: str | None = None
    """Why it last broke. None if it never did."""


class FeedTarget(Protocol):
    """Keeps the pending branches. Never blocks."""

    def reported(self, branch_id: BranchId) -> bool:
        """A branch is visible. Returns False if the monitor does not know the branch."""
        ...

    def reported_early(self, branch_id: BranchId) -> None:
        """A new branch is visible, but the service has not delivered it to the monitor yet."""
        ...

    def feeds_trusted(self, trusted: bool) -> None:  # noqa: FBT001 - says what its name says
        """The feeds have become reliable, or are no longer."""
        ...

    def feeds_report(self, report: bool) -> None:  # noqa: FBT001 - says what its name says
        """Whether the feeds all work, and have reported the latest branch."""
        ...


class Feeds:
    """Follows the feeds of one probe until it is cancelled."""

    def __init__(
        self,
        *,
        probe: FollowingProbe,
        service: Service,
        target: FeedTarget,
        observer: MonitorObserver,
        random: Random,
        now: Callable[[], float],
    ) -> None:
        self._probe = probe
        self._service = service
        self._target = target
        self._observer = observer
        self._random = random
        self._now = now
        self._reports: dict[BranchId, frozenset[str]] = {}
        """The endpoints that have reported a branch. The oldest report comes first."""
        self._overdue: set[BranchId] = set()
        """Branches that were found visible and closed before the feeds have reported them."""
        self._reported_in_a_row = 0
        self.trusted = False
        self._statuses = tuple(FeedStatus(endpoint) for endpoint in probe.endpoints)

    @property
    def statuses(self) -> tuple[FeedStatus, ...]:
        """The present state of each feed."""
        return tuple(replace(status) for status in self._statuses)

    async def run(self) -> None:
        """Follows every feed, and follows it again after it breaks."""
        async with asyncio.TaskGroup() as feeds:
            for status in self._statuses:
                feeds.create_task(self._keep_following(status))

    def take(self, branch_id: BranchId) -> bool:
        """Returns whether a branch that was just delivered is known to be visible."""
        reports = self._reports.get(branch_id, frozenset())
        if len(reports) < len(self._statuses):
            return False
        del self._reports[branch_id]
        return True

    def closed(self, branch_id: BranchId, *, was_reported: bool) -> None:
        """Records that a visible branch is closed, and whether the feeds had reported it."""
        if was_reported:
            self._judge(was_reported=True)
        else:
            self._overdue.add(branch_id)
            asyncio.get_running_loop().call_later(LATE_S, self._give_up, branch_id)

    def _give_up(self, branch_id: BranchId) -> None:
        if branch_id in self._overdue:
            self._overdue.remove(branch_id)
            self._judge(was_reported=False)

    def _judge(self, *, was_reported: bool) -> None:
        if not all(status.works for status in self._statuses):
            return
        self._reported_in_a_row = self._reported_in_a_row + 1 if was_reported else 0
        if not was_reported:
            self._observer.feed_missed()
        self._decide()

    def _decide(self) -> None:
        self._target.feeds_report(self._reported_in_a_row > 0)
        trusted = self._reported_in_a_row >= TRUSTED_AFTER
        if trusted != self.trusted:
            self.trusted = trusted
            self._target.feeds_trusted(trusted)

    async def _keep_following(self, status: FeedStatus) -> None:
        backoff = Backoff(self._random, first_s=PAUSE_FIRST_S, max_s=PAUSE_MAX_S, jitter=0.5)
        while True:
            raise_if_cancelled()
            began_at = self._now()
            try:
                await self._follow(status)
            except (ProbeError, TimeoutError) as error:
                self._broke(status, str(error) or f"no answer for {SILENT_S:g} s")
            except Exception as error:  # noqa: BLE001 - a bug in a driver must not stop the monitor
                _log.exception("feed_failed", endpoint=status.endpoint)
                self._broke(status, repr(error))
            else:
                return  # the datastore has no feed
            if self._now() - began_at > SILENT_S:
                backoff.reset()
            await asyncio.sleep(backoff.next_pause_s())

    async def _follow(self, status: FeedStatus) -> None:
        live_from = self._now() + LIVE_AFTER_S
        async with aclosing(self._probe.follow(status.endpoint, self._service)) as feed:
            while True:
                raise_if_cancelled()
                async with asyncio.timeout(SILENT_S):
                    branch_ids = await anext(feed, None)
                if branch_ids is None:
                    return
                if not status.works:
                    status.works = True
                    self._observer.feed_changed(status.endpoint, works=True)
                    _log.info("feed_works", endpoint=status.endpoint, service=self._service)
                is_live = self._now() > live_from
                self._take_reports(status.endpoint, branch_ids, is_live=is_live)

    def _take_reports(
        self, endpoint: str, branch_ids: Sequence[BranchId], *, is_live: bool
    ) -> None:
        for branch_id in branch_ids:
            if branch_id.startswith(CHECKPOINT_PREFIX):
                continue
            reports = self._reports.pop(branch_id, frozenset()) | {endpoint}
            is_visible = len(reports) == len(self._statuses)
            if is_visible and branch_id in self._overdue:
                self._overdue.remove(branch_id)
                self._judge(was_reported=True)
            elif not is_visible or not self._target.reported(branch_id):
                self._reports[branch_id] = reports
                if is_visible and is_live:
                    self._target.reported_early(branch_id)
        while len(self._reports) > REPORTS_MAX:
            del self._reports[next(iter(self._reports))]

    def _broke(self, status: FeedStatus, reason: str) -> None:
        if status.works or status.last_error is None:
            _log.warning(
                "feed_broke",
                endpoint=status.endpoint,
                service=self._service,
                error=reason,
                effect="the monitor finds writes with probes, which is slower",
            )
        status.works, status.last_error = False, reason
        self._observer.feed_changed(status.endpoint, works=False)
        self._reported_in_a_row = 0
        self._decide()
