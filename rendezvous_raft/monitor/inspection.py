"""Looks into a datastore once, for operators. Changes nothing.

`find_branch` says where the data of one branch is visible. `audit` compares the open branches of a
service with the markers in the datastore.
"""

from __future__ import annotations

import asyncio
import enum
import heapq
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from itertools import chain

from rendezvous_raft.client.descriptions import SubscriptionEvent
from rendezvous_raft.errors import DeadlineExceeded
from rendezvous_raft.monitor.ports import (
    EndpointReport,
    ListingProbe,
    Marker,
    MarkersNotListed,
    MetadataService,
    PendingBranch,
    Probe,
    ProbeError,
    ProbeResult,
    Selection,
)
from rendezvous_raft.monitor.prober import PROBE_TIMEOUT_S
from rendezvous_raft.types import BranchId, SubscriptionEventKind

PROGRESS_INTERVAL_S = 5.0
"""Time between two calls of `on_progress`."""


class Finding(enum.StrEnum):
    """What an audit says about a branch."""

    ABSENT = "open, no marker"
    VISIBLE = "open, has marker"
    UNKNOWN = "open, marker unknown"
    """The datastore did not answer."""
    MARKER_ONLY = "marker only"


@dataclass(frozen=True, slots=True)
class AuditedBranch:
    """A branch that is open, or that has a marker."""

    finding: Finding
    branch_id: BranchId
    age_s: float | None
    """Since its registration, or since its marker was written. None if that is unknown."""


@dataclass(frozen=True, slots=True)
class Audit:
    """The open branches of one service in one region, and the markers in the datastore."""

    open: int
    """Number of open branches."""
    late: int
    """How many of them are too old."""
    markers: int | None
    """Number of markers that were read. None if the datastore cannot list them."""
    branches: tuple[AuditedBranch, ...]
    """The oldest of the late branches, then the latest markers without an open branch."""
    problem: str
    """Why the datastore did not answer completely, or an empty text."""
    hint: str
    """How to read the markers that were not read, or an empty text."""
    behind: tuple[str, ...]
    """The endpoints that lack the marker of a late branch."""


async def find_branch(probe: Probe, branch_id: str, locator: bytes = b"") -> ProbeResult:
    """Returns whether a branch is visible, and what each endpoint says about it."""
    return await _find(probe, [PendingBranch(BranchId(branch_id), locator)])


async def find_locator(
    selection: Selection, metadata: MetadataService, branch_id: str, *, timeout_s: float
) -> bytes:
    """Returns where the data of an open branch is. Empty if the branch is not open, or has none.

    Raises:
        RendezvousError: The metadata service did not list the open branches.
    """
    opened = await _list_open(selection, metadata, timeout_s)
    return next((one.locator for one in opened if one.branch_id == branch_id), b"")


async def audit(
    selection: Selection,
    metadata: MetadataService,
    probe: Probe,
    *,
    older_than_s: float,
    limit: int,
    markers_max: int,
    timeout_s: float,
    on_progress: Callable[[int], None] = lambda _: None,
) -> Audit:
    """Compares the open branches with the markers. Changes nothing.

    Args:
        selection: The branches to look at. Must not have a group, which would divide them.
        metadata: The metadata service.
        probe: A probe for the datastore. The caller closes it.
        older_than_s: Ignore what is younger. Both lists change while this function reads them, so
            it cannot judge recent writes.
        limit: The most branches of each kind to return.
        markers_max: Stop after this number of markers.
        timeout_s: Time for the list of open branches.
        on_progress: Receives the number of markers so far, every few seconds.

    Raises:
        RendezvousError: The metadata service did not list the open branches.
    """
    opened = await _list_open(selection, metadata, timeout_s)
    now_s = time.time()
    late = [one for one in opened if now_s - (_registered_at_s(one) or 0.0) >= older_than_s]
    late.sort(key=lambda one: _registered_at_s(one) or 0.0)
    branches, problem, behind = await _look_up(probe, late[:limit], now_s)
    markers, hint = None, ""
    if isinstance(probe, ListingProbe):
        others = _OtherMarkers({one.branch_id for one in opened}, now_s - older_than_s, limit)
        try:
            is_complete = await _read_markers(probe, others, markers_max, on_progress)
        except MarkersNotListed as error:
            hint = str(error)
        except ProbeError as error:
            problem = str(error)
        else:
            markers = others.count
            branches += [
                AuditedBranch(Finding.MARKER_ONLY, one.branch_id, _age_s(one.written_at_s, now_s))
                for one in others.latest
            ]
            if not is_complete:
                hint = f"only {markers} markers were read; to read more, raise --markers-max"
    return Audit(len(opened), len(late), markers, tuple(branches), problem, hint, behind)


async def _list_open(
    selection: Selection, metadata: MetadataService, timeout_s: float
) -> list[SubscriptionEvent]:
    opened: list[SubscriptionEvent] = []
    try:
        async with asyncio.timeout(timeout_s), aclosing(metadata.subscribe(selection)) as events:
            async for event in events:
                if event.kind is SubscriptionEventKind.SYNCED:
                    break
                if event.kind is SubscriptionEventKind.OPEN:
                    opened.append(event)
    except TimeoutError:
        message = f"no complete list of the open branches within {timeout_s:g} s"
        raise DeadlineExceeded(message) from None
    return opened


async def _look_up(
    probe: Probe, opened: Sequence[SubscriptionEvent], now_s: float
) -> tuple[list[AuditedBranch], str, tuple[str, ...]]:
    """Returns what the datastore says about open branches, its first error, and `Audit.behind`."""
    found = []
    behind: dict[str, None] = {}
    problem = ""
    for start in range(0, len(opened), probe.batch_max):
        batch = opened[start : start + probe.batch_max]
        result = await _find(
            probe, [PendingBranch(BranchId(one.branch_id), one.locator) for one in batch]
        )
        errors = [str(report.error) for report in result.reports if report.error is not None]
        problem = problem or next(iter(errors), "")
        behind |= dict.fromkeys(report.endpoint for report in result.reports if report.absent)
        for one in batch:
            finding = Finding.UNKNOWN
            if one.branch_id in result.visible:
                finding = Finding.VISIBLE
            elif one.branch_id in result.absent:
                finding = Finding.ABSENT
            age_s = _age_s(_registered_at_s(one), now_s)
            found.append(AuditedBranch(finding, BranchId(one.branch_id), age_s))
    return found, problem, tuple(behind)


class _OtherMarkers:
    """Counts markers, and keeps the latest ones without an open branch."""

    def __init__(self, open_ids: Collection[str], before_s: float, limit: int) -> None:
        self._open_ids = open_ids
        self._before_s = before_s
        self._limit = limit
        self.count = 0
        self.latest: list[Marker] = []

    def add(self, batch: Sequence[Marker]) -> None:
        self.count += len(batch)
        others = (
            one
            for one in batch
            if one.branch_id not in self._open_ids and (one.written_at_s or 0.0) <= self._before_s
        )
        self.latest = heapq.nlargest(
            self._limit, chain(self.latest, others), key=lambda one: one.written_at_s or 0.0
        )


async def _read_markers(
    probe: ListingProbe,
    markers: _OtherMarkers,
    markers_max: int,
    on_progress: Callable[[int], None],
) -> bool:
    """Reads the markers of a datastore. Returns False if it stopped at `markers_max`."""
    reported_at = time.monotonic()
    async with aclosing(probe.list_markers()) as batches:
        async for batch in batches:
            if markers.count >= markers_max:
                return False
            markers.add(batch)
            if time.monotonic() - reported_at >= PROGRESS_INTERVAL_S:
                reported_at = time.monotonic()
                on_progress(markers.count)
    return True


def _registered_at_s(branch: SubscriptionEvent) -> float | None:
    return None if branch.registered_at is None else branch.registered_at.timestamp()


def _age_s(at_s: float | None, now_s: float) -> float | None:
    return None if at_s is None else round(max(0.0, now_s - at_s), 3)


async def _find(probe: Probe, pending: Sequence[PendingBranch]) -> ProbeResult:
    """Probes once. An error becomes part of the result."""
    began_s = time.monotonic()
    try:
        async with asyncio.timeout(PROBE_TIMEOUT_S):
            return await probe.find_many(pending)
    except (ProbeError, TimeoutError) as error:
        fault = ProbeError(str(error) or f"no answer within {PROBE_TIMEOUT_S:g} s")
        seconds = time.monotonic() - began_s
        return ProbeResult(
            visible=frozenset(),
            absent=frozenset(),
            failed={one.branch_id: fault for one in pending},
            reports=tuple(
                EndpointReport(endpoint, seconds, 0, 0, len(pending), fault)
                for endpoint in probe.endpoints
            ),
        )
