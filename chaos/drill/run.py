"""Runs incidents side by side, each on its own cluster with its own Prometheus."""

from __future__ import annotations

import asyncio
import json
import shutil
import time
import traceback
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import asdict
from pathlib import Path

import aiohttp

from chaos.drill import page
from chaos.drill.application import NO_REDIS
from chaos.drill.comparisons import compare
from chaos.drill.evidence import Record
from chaos.drill.incidents import INCIDENTS, Incident
from chaos.drill.prometheus import FOR_S, NOT_INSTALLED, SCRAPE_S, Prometheus
from chaos.drill.site import Site
from rendezvous_raft.operations.admin.health import check_health

BEFORE_S = 2 * SCRAPE_S
"""The healthy load before the fault."""
HOLD_S = 60 + FOR_S + 5 * SCRAPE_S
"""The slowest critical rules need a minute and their `for`. Timeouts and scrapes take the rest."""
EXTRA_S = 45
"""How much longer a fault lasts at most on a slow machine."""
STALL_S = 1.5
CLUSTERS_MAX = 8
"""A running cluster needs little CPU time, and about 500 MB of memory."""
STARTS_MAX = 2
"""A starting cluster keeps a core busy."""


class Drill:
    """One run. `progress` gets a line when an incident begins or ends.

    Raises:
        FileNotFoundError: Prometheus is not installed, or an incident needs Redis, which is not.
    """

    def __init__(
        self, names: Sequence[str], directory: Path, progress: Callable[[str], None]
    ) -> None:
        if not shutil.which("prometheus"):
            raise FileNotFoundError(NOT_INSTALLED)
        layouts = (INCIDENTS[name].layout for name in names)
        needs_redis = any(one.has_application and not one.has_postgres for one in layouts)
        if needs_redis and not shutil.which("redis-server"):
            raise FileNotFoundError(NO_REDIS)
        directory.mkdir(parents=True, exist_ok=True)
        self._directory = directory
        self._progress = progress
        self._clusters = asyncio.Semaphore(CLUSTERS_MAX)
        self._starts = asyncio.Semaphore(STARTS_MAX)
        self._records = [
            Record(
                name=one.name,
                summary=one.summary,
                expected=one.expected,
                hurts=one.hurts,
                is_repaired=one.is_repaired,
                shows_at_nodes=one.shows_at_nodes,
                slice_s=one.slice_s,
                aborted="the run was interrupted",
            )
            for one in (INCIDENTS[name] for name in dict.fromkeys(names))
        ]

    async def run(self) -> None:
        """Runs all incidents, the longest first. Stops all processes, also if it is cancelled."""
        async with asyncio.TaskGroup() as group:
            for record in sorted(self._records, key=lambda one: -INCIDENTS[one.name].longer_s):
                group.create_task(self._run_one(INCIDENTS[record.name], record))

    def report(self) -> tuple[str, str]:
        """Writes report.html and report.json. Returns the verdict and a summary."""
        records, path = self._records, self._directory / "report.html"
        verdict, headline = page.headline(records)
        incidents = [
            asdict(one) | {"verdict": one.verdict, "violations": list(one.violations())}
            for one in records
        ]
        values = {"verdict": verdict, "incidents": incidents}
        path.with_suffix(".json").write_text(json.dumps(values) + "\n", "utf-8")
        path.write_text(page.render(records), "utf-8")
        lines = (f"{one.name}: {text}" for one in records for text in page.complaints(one))
        return verdict, "\n".join((headline, page.coverage(records), *lines, f"report: {path}"))

    async def _run_one(self, incident: Incident, record: Record) -> None:
        directory = self._directory / incident.name
        directory.mkdir()
        try:
            async with self._clusters, AsyncExitStack() as stack:
                site = Site(directory, incident.layout, stack)
                async with self._starts:
                    await site.start()
                prometheus = Prometheus(site.prometheus_address, site.targets, site.http)
                await stack.enter_async_context(prometheus.running(directory, incident.hurried))
                self._progress(f"{incident.name}: {incident.summary}")
                await _observe(incident, site, prometheus, record)
        except Exception as error:  # noqa: BLE001 (the report names it)
            record.aborted = "".join(traceback.format_exception_only(error)).strip()
            (directory / "error.log").write_text(traceback.format_exc(), "utf-8")
        finally:
            for large in (*directory.glob("n?/state"), *directory.glob("replica-*/data")):
                await asyncio.to_thread(shutil.rmtree, large)
        alerts = ", ".join(sorted({alert.name for alert in record.firing})) or "none"
        lines = (f"{incident.name}: {record.verdict}; alerts: {alerts}", *page.complaints(record))
        self._progress("\n    ".join(lines))


async def _observe(incident: Incident, site: Site, prometheus: Prometheus, record: Record) -> None:
    async def collect_alerts() -> None:
        while True:
            record.firing = site.firing = await prometheus.firing()
            known = [alert.labels for alert in record.fired]
            record.fired += [alert for alert in record.firing if alert.labels not in known]
            await asyncio.sleep(SCRAPE_S / 2)

    record.started_s = site.started_s = time.time()
    if incident.load:
        site.repeat(incident.load)
    collecting = site.spawn(collect_alerts())
    await asyncio.sleep(BEFORE_S)
    record.began_s = time.time() - site.started_s
    record.faulty = await incident.cause(site) if incident.cause else ()
    await asyncio.sleep(incident.longer_s)
    await _hold(record)
    collecting.cancel()
    record.ended_s, record.calls = time.time() - site.started_s, list(site.calls)
    nodes = {one["node"] for one in site.targets.values() if one.get("role") == "node"}
    record.node = next((one for one in (*record.faulty, *site.processes) if one in nodes), "")
    span = record.started_s, record.started_s + record.ended_s
    record.panels = await prometheus.panels(*span, node=record.node)
    record.compared = compare(record, incident.comparisons)
    has_console = site.layout.has_cluster and site.layout.replicate is None
    record.console = await _console(site) if has_console else None
    record.health = await _health(site) if site.layout.has_cluster else None
    if site.bugs:
        raise site.bugs[0]
    record.aborted = ""


async def _hold(record: Record) -> None:
    """Lets the fault last until the alerts have had time, and this process runs smoothly.

    The callers and the proxies run in this process, so a stall here is a second fault.
    """
    began_s = calm_since_s = time.monotonic()
    while (now_s := time.monotonic()) < began_s + HOLD_S + EXTRA_S:
        is_due = now_s >= max(began_s + HOLD_S, calm_since_s + 5 * SCRAPE_S)
        has_paged = not record.hurts or any(alert.is_critical for alert in record.firing)
        raised = record.fired if record.is_repaired else record.firing
        if is_due and has_paged and {alert.name for alert in raised} >= {*record.expected}:
            return
        await asyncio.sleep(STALL_S / 2)
        if time.monotonic() - now_s > STALL_S:
            calm_since_s = time.monotonic()
            record.stalled_s += calm_since_s - now_s


async def _health(site: Site) -> list[str]:
    health = await check_health(site.operator)
    problems = (
        f"{one.name or one.address}: {one.problem}" for one in health.answers if one.problem
    )
    return [*problems, *(f"warning: {text}" for text in health.warnings)]


async def _console(site: Site) -> list[str]:
    """Returns the red banner of the first console that answers."""
    for node in site.cluster.nodes:
        with suppress(aiohttp.ClientConnectionError):
            async with site.http.get(f"http://{node.http_address}/console/cluster") as answer:
                return list((await answer.json())["problems"])
    return ["no node answers"]
