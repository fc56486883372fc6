"""Looks into a datastore once, as a monitor with the same settings would. Closes no branch.

The functions raise `ConfigError` if the probe of the datastore cannot be created.
"""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from rendezvous_raft.base.settings.servers import Server
from rendezvous_raft.monitor import inspection
from rendezvous_raft.monitor.ports import MetadataService, Probe, ProbeError, Selection
from rendezvous_raft.monitor.primaries import DATABASES, connected
from rendezvous_raft.monitor.runner import build_probe, connect
from rendezvous_raft.monitor.sdk import SdkMetadataService
from rendezvous_raft.monitor.settings import MonitorConfig, WatchConfig
from rendezvous_raft.operations.admin.target import Note
from rendezvous_raft.types import BranchId


async def find_branch(
    settings: MonitorConfig, watch: WatchConfig, branch_id: str, *, timeout_s: float, note: Note
) -> tuple[bool, list[dict[str, object]]]:
    """Returns whether a branch is visible in the region, and a row for each endpoint."""
    locator = b""
    if watch.probe.needs_locator:
        async with _connected(settings, watch.region) as metadata:
            locator = await inspection.find_locator(
                _whole_selection(watch), metadata, branch_id, timeout_s=timeout_s
            )
        if not locator:
            note(f"{branch_id} is not open in {watch.region}, so its item is not known")
    async with _opened_probe(watch) as datastore:
        found = await inspection.find_branch(datastore, branch_id, locator)
    return branch_id in found.visible, [
        {
            **_names_of(watch),
            "endpoint": report.endpoint,
            "result": "visible" if report.visible else "absent" if report.absent else "failed",
            "seconds": round(report.seconds, 6),
            "problem": str(
                report.error or (report.failed and found.failed.get(BranchId(branch_id))) or ""
            ),
        }
        for report in found.reports
    ]


async def audit_markers(
    settings: MonitorConfig,
    watch: WatchConfig,
    *,
    older_than_s: float,
    limit: int,
    markers_max: int,
    timeout_s: float,
    note: Note,
) -> dict[str, Any]:
    """Compares the open branches with the markers, and asks each replica whether it has stalled.

    `inspection.audit` explains the arguments.
    """
    async with (
        _opened_probe(watch) as datastore,
        _connected(settings, watch.region) as metadata,
    ):
        found = await inspection.audit(
            _whole_selection(watch),
            metadata,
            datastore,
            older_than_s=older_than_s,
            limit=limit,
            markers_max=markers_max,
            timeout_s=timeout_s,
            on_progress=lambda count: note(f"{count:,} markers read"),
        )
    if found.hint:
        note(found.hint)
    urls = getattr(watch.probe, "endpoints", ()) if watch.probe.kind in DATABASES else ()
    servers = [Server(kind=watch.probe.kind, url=url) for url in urls]
    answers = await asyncio.gather(*(asyncio.to_thread(_stalls_of, one) for one in servers))
    problems = [*(cause for causes, _ in answers for cause in causes), found.problem]
    if found.behind and not any(problems):
        note(f"{watch.service}: late branches have no marker on {', '.join(found.behind)}")
        for doubt in filter(None, (doubt for _, doubt in answers)):
            note(doubt)
    found = dataclasses.replace(found, problem=". ".join(filter(None, problems)))
    return {**_names_of(watch), **dataclasses.asdict(found)}


def _stalls_of(server: Server) -> tuple[list[str], str]:
    """Returns why a server applies no changes, or else why it does not tell. It blocks."""
    try:
        with connected(server, for_cluster=True) as database:
            return database.stalls(), ""
    except ProbeError as error:
        return [], f"{server.address} does not tell whether its replication runs: {error}"


def _whole_selection(watch: WatchConfig) -> Selection:
    """Returns what the monitors of a group watch together."""
    return dataclasses.replace(watch.to_selection(), group="")


def _names_of(watch: WatchConfig) -> dict[str, str]:
    return {"service": watch.service, "region": watch.region, "datastore": watch.probe.kind}


@asynccontextmanager
async def _opened_probe(watch: WatchConfig) -> AsyncIterator[Probe]:
    datastore = build_probe(watch)
    try:
        yield datastore
    finally:
        await datastore.close()


@asynccontextmanager
async def _connected(settings: MonitorConfig, region: str) -> AsyncIterator[MetadataService]:
    client = connect(settings, region)
    try:
        yield SdkMetadataService(client, observe_only=True)
    finally:
        await client.close()
