"""The experiment of Hermes: the log application under load, alone and with three replicas."""

from __future__ import annotations

import asyncio
import itertools
import math
import os
import random
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, cast

import aiohttp

from rendezvous_raft.cluster.interceptor.application import reserve_port
from rendezvous_raft.cluster.interceptor.dev import HOST, DevReplica, DevReplicas
from rendezvous_raft.devcluster.node_process import fetch_page, fetch_status
from rendezvous_raft.lab import log_app
from rendezvous_raft.lab.local_cluster import PATIENCE_S, until
from rendezvous_raft.lab.report import Panel, Report, Row, ratio
from rendezvous_raft.operations.admin.figures import percentile

LOG_APP = (sys.executable, log_app.__file__)
MIXES = {"POST": 1.0, "GET": 0.0, "mixed": 0.5}
"""The share of POST in each mix."""
NOTHING = "nothing"
"""The load at which the application does nothing, and clients do not think."""
THINK_S = 0.2
WARM_UP_SHARE = 0.25
"""Each load runs this share of its duration before it is measured."""
PUBLISHED = (
    "On separate machines, Hermes has published 0.87 (POST), 0.75 (GET) and 0.5 (mixed) of the"
    " unreplicated peak, and 2 ms more at low load."
)


@dataclass(slots=True)
class Service:
    """The log application behind some URLs, and what its clients have seen."""

    name: str
    urls: Sequence[str]
    acknowledged: dict[bytes, int] = field(default_factory=dict)
    """The number that each inserted line got."""
    failures: Counter[str] = field(default_factory=Counter[str])
    _lines: itertools.count[int] = field(default_factory=itertools.count)

    def new_line(self) -> bytes:
        """Returns a line that no other request has."""
        return f"request {next(self._lines)}".encode().ljust(log_app.LINE_BYTES, b".")

    async def measure(self, mix: str, clients: int, seconds: float) -> Row:
        """Runs clients that each send a request, wait for its answer, and think."""
        begin_s = time.monotonic() + WARM_UP_SHARE * seconds
        think_s = 0.0 if mix == NOTHING else THINK_S
        latencies_ms: list[float] = []

        async def client(number: int) -> None:
            url, rng = self.urls[number % len(self.urls)], random.Random(number)  # noqa: S311
            await asyncio.sleep(think_s * number / clients)
            while (sent_s := time.monotonic()) < begin_s + seconds:
                try:
                    await self._call(session, url, mix, rng)
                except (aiohttp.ClientError, TimeoutError) as error:
                    self.failures[str(error) or "timeout"] += 1
                else:
                    if begin_s <= (done_s := time.monotonic()) < begin_s + seconds:
                        latencies_ms.append(1000 * (done_s - sent_s))
                await asyncio.sleep(think_s)

        async with http_session() as session:
            await asyncio.gather(*map(client, range(clients)))
        latencies_ms.sort()
        p50, p90 = (percentile(latencies_ms, q) if latencies_ms else math.nan for q in (0.5, 0.9))
        row = {"mix": mix, "system": self.name, "clients": clients}
        return {**row, "per_s": len(latencies_ms) / seconds, "p50_ms": p50, "p90_ms": p90}

    async def _call(
        self, session: aiohttp.ClientSession, url: str, mix: str, rng: random.Random
    ) -> None:
        if mix != NOTHING and rng.random() >= MIXES[mix]:
            number = rng.randint(1, log_app.FIRST_LINES)
            async with session.get(f"{url}/line/{number}", raise_for_status=True) as answer:
                if not (await answer.read()).startswith(b"line %d." % number):
                    self.failures["GET returned another line"] += 1
            return
        line, path = self.new_line(), NOTHING if mix == NOTHING else "insert"
        async with session.post(f"{url}/{path}", data=line, raise_for_status=True) as answer:
            body = await answer.read()
        if mix != NOTHING:
            self.acknowledged[line] = int(body)


def http_session() -> aiohttp.ClientSession:
    """Returns a session without a limit on its connections."""
    return aiohttp.ClientSession(
        connector=aiohttp.TCPConnector(limit=0), timeout=aiohttp.ClientTimeout(total=PATIENCE_S)
    )


async def measure_replication(
    directory: Path,
    announce: Callable[[str], None],
    *,
    clients: Sequence[int],
    seconds: float,
    app_sleep_s: float,
    reads: str,
) -> Report:
    """Measures each load on both systems in turn, and compares the files at the end."""
    report = Report(
        "The log application, alone and with three replicas",
        "All copies and the clients share one machine. The application serves one request at a"
        f" time, and sleeps {1000 * app_sleep_s:g} ms for each. Clients think for"
        f" {1000 * THINK_S:g} ms, and use all replicas. Reads are {reads}. In the mix `{NOTHING}`,"
        f" nobody sleeps or thinks. {PUBLISHED}",
        ("mix", "clients", "system", "per_s", "p50_ms", "p90_ms", "added_p50_ms"),
    )
    command = (*LOG_APP, "--sleep-ms", str(1000 * app_sleep_s))
    settings = {"snapshot_directory": True, "reads": reads}
    loads = [*itertools.product(MIXES, sorted(set(clients)))]
    loads += [(NOTHING, count) for count in sorted({1, max(clients)})]
    announce("starting")
    async with (
        _alone(command, directory) as alone,
        DevReplicas(command, directory=directory, settings=settings) as cluster,
    ):
        replicated = Service("replicated", [one.url for one in cluster.replicas])
        for mix, count in loads:
            announce(f"{mix}, {count} clients")
            base, ours = [await one.measure(mix, count, seconds) for one in (alone, replicated)]
            report.rows += [base, {**ours, "added_p50_ms": ours["p50_ms"] - base["p50_ms"]}]
        report.problems += await compare_files(cluster.replicas, replicated.acknowledged)
    if not report.problems:
        count = len(replicated.acknowledged)
        report.setup += f" The three files are equal, with each of {count} new lines once."
    for service in (alone, replicated):
        report.problems += [
            f"{service.name}, {n} times: {why}" for why, n in service.failures.items()
        ]
    for mix in (*MIXES, NOTHING):
        rows = [row for row in report.rows if row["mix"] == mix]
        peaks = [max(row["per_s"] for row in rows[first::2]) for first in (1, 0)]
        report.ratios[f"{mix}: peak per second, replicated / unreplicated"] = ratio(*peaks)
        if mix != NOTHING:
            report.panels.append(Panel(mix, rows, "p90_ms", "{system}", x="per_s", mark="clients"))
    return report


@asynccontextmanager
async def _alone(command: Sequence[str], directory: Path) -> AsyncIterator[Service]:
    """Runs one copy of the application without an interceptor."""
    with reserve_port() as reserved:
        port = reserved.getsockname()[1]

        async def answers() -> bool:
            with suppress(OSError):
                return (await fetch_page(f"{HOST}:{port}", "/line/1"))[0] == 200
            return False

        environment = {**os.environ, "PORT": str(port)}
        process = await asyncio.create_subprocess_exec(
            *command, cwd=directory, env=environment, stderr=asyncio.subprocess.DEVNULL
        )
        try:
            await until(answers, "the unreplicated application did not answer")
            yield Service("unreplicated", [f"http://{HOST}:{port}"])
        finally:
            with suppress(ProcessLookupError):
                process.kill()
            await process.wait()


async def application_of(replica: DevReplica) -> dict[str, Any]:
    """Returns what a replica says about its application; nothing if it does not answer."""
    return cast("dict[str, Any]", (await fetch_status(replica.http_address)).get("application", {}))


async def compare_files(
    replicas: Sequence[DevReplica], acknowledged: dict[bytes, int]
) -> list[str]:
    """Waits until the replicas have executed everything, and returns the faults of their files."""

    async def have_caught_up() -> bool:
        found = [await application_of(one) for one in replicas]
        indexes = {one.get(name) for one in found for name in ("ordered_index", "delivered_index")}
        return len(indexes) == 1 and None not in indexes

    try:
        await until(have_caught_up, "the replicas did not reach the same index")
    except TimeoutError as error:
        return [str(error)]
    files = [(one.app_dir / log_app.FILE_NAME).read_bytes() for one in replicas]
    return faults_of(files, acknowledged)


def faults_of(files: Sequence[bytes], acknowledged: dict[bytes, int]) -> list[str]:
    """Checks that the files are equal, and have each acknowledged line once, at its number."""
    lines = files[0].splitlines()
    counts = {
        "files differ from the first": sum(file != files[0] for file in files),
        "lines are repeated": len(lines) - len(set(lines)),
        "acknowledged lines are missing, or have another number": sum(
            lines[number - 1 : number] != [line] for line, number in acknowledged.items()
        ),
    }
    return [f"{count} {text}" for text, count in counts.items() if count]
