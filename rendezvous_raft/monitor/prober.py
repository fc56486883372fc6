"""Probes the datastore for the branches that are due, one batch at a time (M3, M6, V15)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from random import Random
from typing import Protocol

import structlog

from rendezvous_raft.monitor.pacing import Backoff, TokenRate, Wakeup, raise_if_cancelled
from rendezvous_raft.monitor.ports import (
    EndpointReport,
    MonitorObserver,
    PendingBranch,
    Probe,
    ProbeError,
    ProbeMisconfigured,
    ProbeResult,
)
from rendezvous_raft.monitor.schedule import ProbeOutcome, Schedule
from rendezvous_raft.types import BranchId

PROBE_TIMEOUT_S = 5.0
"""A probe that takes longer has failed."""
GAP_MAX_S = 0.002
"""Longest gap between two probes. A gap is as long as the probe before it, and there is none after
a full batch. More branches become due in the meantime, so a monitor with many branches makes fewer
probes, and larger ones."""
OUTAGE_PAUSE_FIRST_S = 0.100
OUTAGE_PAUSE_MAX_S = 2.0
"""First and longest pause after an endpoint of the datastore failed (V15). The drivers time out
after 2 s, so a monitor notices the end of an outage within 5 s."""
MISCONFIGURED_PAUSE_FIRST_S = 1.0
MISCONFIGURED_PAUSE_MAX_S = 60.0
"""First and longest pause after the datastore turned out to be misconfigured. An operator has to
act, or a failover has to end. Each check writes a line to the log."""
FAULT_LOG_PAUSE_S = 60.0
"""Shortest time between two lines in the log about failures of single branches."""

_log = structlog.get_logger(__name__)


class ProbeTarget(Protocol):
    """Keeps the pending branches, and receives those that are visible. Never blocks."""

    def branches(self, branch_ids: Sequence[BranchId]) -> list[PendingBranch]:
        """Returns those of the branches that are pending and have not been found visible yet."""
        ...

    def found_visible(self, branch_ids: Iterable[BranchId]) -> None:
        """Some pending branches are visible."""
        ...


class Prober:
    """Runs one probe until it is cancelled."""

    def __init__(
        self,
        *,
        probe: Probe,
        schedule: Schedule,
        target: ProbeTarget,
        rate: TokenRate,
        observer: MonitorObserver,
        random: Random,
        now: Callable[[], float],
    ) -> None:
        self._probe = probe
        self._schedule = schedule
        self._target = target
        self._rate = rate
        self._observer = observer
        self._now = now
        self._backoff = Backoff(random, first_s=OUTAGE_PAUSE_FIRST_S, max_s=OUTAGE_PAUSE_MAX_S)
        self._slow_backoff = Backoff(
            random, first_s=MISCONFIGURED_PAUSE_FIRST_S, max_s=MISCONFIGURED_PAUSE_MAX_S, jitter=0.5
        )
        self._paused_until = 0.0
        self._gap_until = 0.0
        self._quiet_until = 0.0
        self._unanswered: dict[str, Sequence[PendingBranch]] = {}
        """For each endpoint that is down, the batch that it last failed to answer."""
        self._wakeup = Wakeup()
        self.checked = asyncio.Event()
        """Whether the datastore's settings have been checked and are fine."""
        self.judged = asyncio.Event()
        """Whether a check has found the datastore fine or misconfigured, and not just away."""
        self.misconfiguration: ProbeMisconfigured | None = None
        """Why the datastore must not be probed as configured. None if it is fine or unknown."""
        self.last_error: str | None = None
        """Why the last probe failed. None if it succeeded, or if there was none yet."""
        self.answered_at: float | None = None
        """When all endpoints last answered, on the loop's clock."""

    def schedule_changed(self) -> None:
        """Wakes the prober, because a branch may be due earlier than before."""
        self._wakeup.ring()

    async def run(self) -> None:
        """Checks the datastore, then probes for branches when they are due, until cancelled."""
        await self._check()
        while True:
            raise_if_cancelled()
            now = self._now()
            batch_max = min(self._probe.batch_max, self._rate.available(now))
            may_probe = now >= max(self._paused_until, self._gap_until)
            branch_ids = self._schedule.due(now, batch_max) if may_probe else []
            if branch_ids:
                self._rate.take(now, len(branch_ids))
                await self._probe_for(branch_ids)
                if len(branch_ids) < self._probe.batch_max:
                    ended_at = self._now()
                    self._gap_until = ended_at + min(ended_at - now, GAP_MAX_S)
            elif may_probe and self._unanswered:
                # A feed or another monitor may have closed the branches. Only an answer ends the
                # outage, so repeat the question.
                pending = next(iter(self._unanswered.values()))
                self._record_health(pending, await self._find(pending))
            else:
                await self._wakeup.wait_until(self._next_probe_at(now))

    def _next_probe_at(self, now: float) -> float | None:
        if self._unanswered:
            return max(self._paused_until, self._gap_until)
        due_at = self._schedule.next_wakeup()
        if due_at is None:
            return None
        return max(due_at, self._paused_until, self._gap_until, self._rate.ready_at(now))

    async def _check(self) -> None:
        while not self.checked.is_set():
            raise_if_cancelled()
            started_at = self._now()
            try:
                async with asyncio.timeout(PROBE_TIMEOUT_S):
                    warnings = await self._probe.check()
            except ProbeMisconfigured as error:
                _log.error("datastore_misconfigured", error=str(error), **self._names())
                self.last_error = str(error)
                await self._check_failed(error, seconds=self._now() - started_at)
                self._paused_until = self._now() + self._slow_backoff.next_pause_s()
                self.misconfiguration = error
                self.judged.set()
            except Exception as error:  # noqa: BLE001 - treat a bug in a driver as an outage (V15)
                if not isinstance(error, ProbeError | TimeoutError):
                    _log.exception("check_failed", **self._names())
                await self._check_failed(error, seconds=self._now() - started_at)
            else:
                self._check_succeeded(warnings, seconds=self._now() - started_at)
                return
            await asyncio.sleep(self._paused_until - self._now())

    def _check_succeeded(self, warnings: Sequence[str], *, seconds: float) -> None:
        self._succeeded()
        self.misconfiguration = None
        self.judged.set()
        self.checked.set()
        for endpoint in self._probe.endpoints:
            self._observer.endpoint_probed(EndpointReport(endpoint, seconds, 0, 0, 0))
        for warning in warnings:
            _log.warning("datastore_warning", warning=warning, **self._names())

    async def _check_failed(self, error: Exception, *, seconds: float) -> None:
        """Reports which endpoints are at fault.

        A check raises only its first error, which begins with the endpoint's name. A probe for a
        branch that does not exist shows whether the other endpoints answer.
        """
        self._failed(error)
        reports = self._outage((), error, seconds=seconds).reports
        down = {
            one for one in self._probe.endpoints if str(error).startswith((f"{one}:", f"{one} "))
        }
        if len(reports) > 1:
            result = await self._find([PendingBranch(BranchId("-"))])
            down.update(report.endpoint for report in result.reports if report.error)
        for report in reports:
            is_up = down and report.endpoint not in down
            self._observer.endpoint_probed(replace(report, error=None) if is_up else report)

    async def _probe_for(self, branch_ids: list[BranchId]) -> None:
        pending = self._target.branches(branch_ids)
        try:
            result = await self._find(pending)
        except asyncio.CancelledError:
            self._schedule.put_back(branch_ids)
            raise
        self._take_result(pending, result)
        self._record_health(pending, result)

    async def _find(self, pending: Sequence[PendingBranch]) -> ProbeResult:
        """Probes once. The result always has reports, and an error becomes part of them."""
        started_at = self._now()
        try:
            async with asyncio.timeout(PROBE_TIMEOUT_S):
                result = await self._probe.find_many(pending)
        except Exception as error:  # noqa: BLE001 - a bug in a driver must not drop a branch (V15)
            if not isinstance(error, ProbeError | TimeoutError):
                _log.exception("probe_failed", **self._names())
            return self._outage(pending, error, seconds=self._now() - started_at)
        if result.reports:
            return result
        seconds = self._now() - started_at
        return replace(result, reports=self._default_reports(result, seconds=seconds))

    def _outage(
        self, pending: Sequence[PendingBranch], error: Exception, *, seconds: float
    ) -> ProbeResult:
        fault = error if isinstance(error, ProbeError) else ProbeError(str(error) or repr(error))
        reports = tuple(
            EndpointReport(endpoint, seconds, 0, 0, len(pending), fault)
            for endpoint in self._probe.endpoints
        )
        return ProbeResult(frozenset(), frozenset(), reports=reports)

    def _take_result(self, pending: Sequence[PendingBranch], result: ProbeResult) -> None:
        now = self._now()
        probed = {branch.branch_id for branch in pending}
        visible = result.visible - result.absent - result.failed.keys()
        is_outage = any(report.error for report in result.reports)
        superseded = self._target.branches(sorted(visible - probed))
        if superseded:
            self._observer.superseded(len(superseded))
        found = []
        for branch in (*pending, *superseded):
            branch_id = branch.branch_id
            if branch_id in visible:
                self._schedule.result(branch_id, ProbeOutcome.VISIBLE, now)
                found.append(branch_id)
            elif branch_id in result.absent:
                self._schedule.result(branch_id, ProbeOutcome.ABSENT, now)
            elif is_outage:
                self._schedule.put_back([branch_id])
            else:
                self._schedule.result(branch_id, ProbeOutcome.FAILED, now)
        self._target.found_visible(found)

    def _record_health(self, pending: Sequence[PendingBranch], result: ProbeResult) -> None:
        """Records which endpoints have answered, and begins or ends the pause of an outage."""
        now = self._now()
        # A timeout blames all tables of a service, also those that its batch does not need.
        unasked = {endpoint for endpoint, batch in self._unanswered.items() if batch is pending}
        unasked -= {report.endpoint for report in result.reports}
        for report in (*result.reports, *(EndpointReport(one, 0.0, 0, 0, 0) for one in unasked)):
            self._observer.endpoint_probed(report)
            self._unanswered.pop(report.endpoint, None)
        outages = {report.endpoint: report.error for report in result.reports if report.error}
        self._unanswered.update(dict.fromkeys(outages, pending))
        # Without one of the endpoints, no branch can be found visible (V2). So the pause applies to
        # the whole probe, not just to that endpoint.
        if outages:
            self._failed(next(iter(outages.values())))
        else:
            self._succeeded()
            if result.failed and now >= self._quiet_until:
                self._quiet_until = now + FAULT_LOG_PAUSE_S
                branch_id, error = next(iter(result.failed.items()))
                _log.warning(
                    "branch_not_probed", branch_id=branch_id, error=str(error), **self._names()
                )

    def _default_reports(
        self, result: ProbeResult, *, seconds: float
    ) -> tuple[EndpointReport, ...]:
        return tuple(
            EndpointReport(
                endpoint, seconds, len(result.visible), len(result.absent), len(result.failed)
            )
            for endpoint in self._probe.endpoints
        )

    def _failed(self, error: Exception) -> None:
        pause_s = self._backoff.next_pause_s()
        self._paused_until = self._now() + pause_s
        if self.last_error is None:
            _log.warning("datastore_away", error=str(error) or repr(error), **self._names())
        self.last_error = str(error) or repr(error)

    def _succeeded(self) -> None:
        if self.last_error is not None:
            _log.info("datastore_back", **self._names())
        self._backoff.reset()
        self._paused_until = 0.0
        self.last_error = None
        self.answered_at = self._now()

    def _names(self) -> dict[str, str]:
        return {"datastore": self._probe.datastore, "endpoints": ",".join(self._probe.endpoints)}
