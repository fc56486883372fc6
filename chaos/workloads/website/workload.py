"""Runs the website twice, standalone and with the cluster, and lets browsers visit both.

A visit writes a post in one process, and reads it from the replica in the same or the other one.
The context gets there in the cookie, or in a call. No fault of this workload or of the cluster
excuses a failed request.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import random
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import quote

import aiohttp

from chaos.faults.processes import kill
from chaos.metering.costs import ADDED_STATEMENTS_MAX, GROWTH_MB_MAX
from chaos.metering.counting_postgres import ROLE, CountingPostgres
from chaos.metering.meter import RETURN_FREE_MEMORY, Site
from chaos.running.browsers import PAGE_HEADERS
from chaos.running.history import WEBSITE, Failed, Outcome, Read, Written
from chaos.running.nodes import READY_TIMEOUT_S, NotRecovered
from chaos.running.stage import NODES, Fault, Stage, Turn, evidence
from rendezvous_raft.devcluster.cluster import monitor_command
from rendezvous_raft.devcluster.directories import temporary_directory
from rendezvous_raft.devcluster.node_process import NodeProcess
from rendezvous_raft.devcluster.topology import LOOPBACK, free_ports, monitor_toml
from rendezvous_raft.instrument.receive import Reception
from rendezvous_raft.operations.admin.rules import plan_rules
from rendezvous_raft.operations.admin.servers import Server
from rendezvous_raft.tracking.checkpoints.ticket import FREE_S

STANDALONE, CLUSTER = MODES = ("standalone", "cluster")
FALLS_BACK, WAITS = LIBRARIES = ("sqlalchemy", "psycopg")
"""While the replica lags, reads of the first go to the primary. Those of the second wait."""
REGION = "us"
LAG_S = 0.3
BROWSERS = 3
PAUSE_S = 0.5
"""The mean time between two visits of a browser."""
PATIENCE_S = Reception().cookie_timeout - FREE_S
"""How far the replica must be behind before the rules let a read give up. A time limit can begin
`FREE_S` before the commit of a checkpoint."""
RESPONSE_TIMEOUT_S = 90.0
FINAL_READS_AT_ONCE = 4
PROOF_VISITS = 4
"""How many visits a fault must affect, to prove that it took effect."""
QUERIES = 8
"""The queries of the page whose reads can fall back. A single one would hide a cost per query."""
OWN_STATEMENTS = {"posts": 3, FALLS_BACK: QUERIES + 2, WAITS: 0}
"""What each page may send to the primary, with the start and the end of its transaction."""
VISIT_STATEMENTS_MAX = sum(OWN_STATEMENTS.values()) + 2 * ADDED_STATEMENTS_MAX
UPLOADS, UPLOAD_BYTES = 3 * GROWTH_MB_MAX // 2, 2**20
"""One more user sends these while the cluster is down. Keeping them would exceed the bound."""
APP = Path(__file__).with_name("app.py")


@dataclass(frozen=True, slots=True, kw_only=True)
class Visit:
    """One write and its read."""

    key: str
    began_s: float
    writer: str
    reader: str
    library: str
    is_call: bool
    """Whether the writer calls the reader. Otherwise the browser does, with its cookie."""


class WebsiteWorkload:
    """See `Workload`."""

    def __init__(self) -> None:
        self._stack = AsyncExitStack()
        self._processes: dict[str, NodeProcess] = {}
        self._browsers: list[asyncio.Task[None]] = []
        self._is_draining = False
        self._visits: list[Visit] = []
        """Those that have ended, with or without success."""
        self._cookies: dict[str, str] = {}
        """The cookie after each acknowledged write."""

    @property
    def faults(self) -> Sequence[Fault]:
        """See `Workload.faults`."""
        down = "Kills all nodes, and leaves them down until browsers have made several visits."
        stuck = "Pauses the replay on the website's standby for several visits."
        return (
            Fault("stop-cluster", down, self._stop_cluster, NODES),
            Fault("stop-replica", stuck, self._stop_replica, WEBSITE),
        )

    async def start(self, stage: Stage, rng: random.Random) -> None:
        """See `Workload.start`."""
        self._history, self._traffic, stack = stage.history, stage.traffic, self._stack
        directory = stack.enter_context(temporary_directory("rendezvous-chaos-"))
        self._store = CountingPostgres(directory, one_way_s=LAG_S)
        stack.push_async_callback(self._store.stop)
        await self._store.start()
        logs = stage.directory / WEBSITE
        logs.mkdir()
        self._plan(logs, list(stage.nodes.endpoints(REGION)))
        for process in self._processes.values():
            stack.push_async_callback(process.stop, grace_s=1)
            await process.start()
        for process in self._processes.values():
            await process.wait_until_ready(time.monotonic() + READY_TIMEOUT_S)
        self._http = await stack.enter_async_context(
            aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(force_close=True),
                headers=PAGE_HEADERS,
                cookie_jar=aiohttp.DummyCookieJar(),
                timeout=aiohttp.ClientTimeout(RESPONSE_TIMEOUT_S),
                raise_for_status=True,
            )
        )
        users = BROWSERS + 1  # One more user sends the uploads.
        stage.meter.site = self._site = Site(
            store=self._store,
            pids=[self._processes[mode].pid for mode in MODES],
            users=users * len(MODES),  # All may meet in either process, and fill its pools.
            owed_statements=users * VISIT_STATEMENTS_MAX,
            lists_statements=True,
        )
        await asyncio.gather(*map(self._warm_up, MODES))
        visits = _deal(rng)
        self._browsers = [asyncio.create_task(self._browse(visits, rng)) for _ in range(BROWSERS)]

    async def drain(self) -> None:
        """See `Workload.drain`."""
        self._is_draining = True
        await asyncio.gather(*self._browsers)
        async with asyncio.timeout(READY_TIMEOUT_S):
            await self._store.write("last", b"", None)
            await self._store.wait_visible(REGION, "last")
        for name, process in self._processes.items():
            if not process.running:
                raise NotRecovered(f"{name} has exited by itself:\n{process.log_tail()}")

    async def read_back(self) -> None:
        """See `Workload.read_back`. Each read has the cookie that followed its write."""
        visits = (one for one in self._visits if one.key in self._cookies)

        async def read_some() -> None:
            for visit in visits:
                called_s = time.monotonic()
                url = self._url(visit.reader, WAITS, visit.key)
                if answer := await self._request("GET", url, self._cookies[visit.key]):
                    self._record(visit, answer[0], called_s, final=True)

        await asyncio.gather(*(read_some() for _ in range(FINAL_READS_AT_ONCE)))

    async def close(self) -> None:
        """See `Workload.close`."""
        for task in self._browsers:
            task.cancel()
        await asyncio.gather(*self._browsers, return_exceptions=True)
        await self._stack.aclose()

    def _plan(self, logs: Path, endpoints: list[str]) -> None:
        store, ports = self._store, dict(zip(("monitor", *MODES), free_ports(3), strict=True))
        settings = logs / "monitor.toml"
        text = monitor_toml(
            endpoints=endpoints,
            http_address=f"{LOOPBACK}:{ports['monitor']}",
            services=[WEBSITE],
            probes={region: store.probe_settings(region) for region in store.regions},
        )
        settings.write_text(text, encoding="utf-8")
        run = (sys.executable, "-m", "rendezvous_raft", "run", sys.executable, str(APP))
        urls = {one: store.url(one).replace("//postgres@", f"//{ROLE}@") for one in store.regions}
        servers = [Server(kind=store.name, region=one, url=url) for one, url in urls.items()]
        file = logs / "rules.toml"
        plan = plan_rules(file, servers, standalone=False, service=WEBSITE)  # as `init` does
        file.write_text(plan.addition, encoding="utf-8")
        rules = {"RENDEZVOUS_AUTO_RULES": str(file)} | RETURN_FREE_MEMORY
        cluster = {"RENDEZVOUS_ENDPOINTS": ",".join(endpoints), "RENDEZVOUS_REGION": REGION}
        environments = {
            STANDALONE: rules | {"RENDEZVOUS_STANDALONE": "true"},
            CLUSTER: rules | cluster,
        }
        for name, port in ports.items():
            application = (*run, str(port), str(os.getpid()), str(QUERIES), *urls.values())
            self._processes[name] = NodeProcess(
                name=name,
                command=application if name in MODES else monitor_command(settings),
                http_address=f"{LOOPBACK}:{port}",
                log_path=logs / f"{name}.log",
                environment=environments.get(name),
            )

    # The load

    async def _warm_up(self, mode: str) -> None:
        """Lets a process load its modules and open its connections before the first reading."""
        page = quote(self._url(mode, FALLS_BACK, mode))
        await self._request("POST", f"{self._url(mode, 'posts', mode)}?call={page}", "")

    async def _upload(self, key: str) -> None:
        """Sends a large request. Its call to the other process makes it register its write."""
        page = quote(f"http://{self._processes[STANDALONE].http_address}/readyz")
        self._count("posts")
        url = f"{self._url(CLUSTER, 'posts', key)}?call={page}"
        await self._request("POST", url, "", bytes(UPLOAD_BYTES))

    def _count(self, *pages: str) -> None:
        self._site.requests += len(pages)
        self._site.own_statements += sum(OWN_STATEMENTS[page] for page in pages)

    async def _browse(self, visits: Iterator[Visit], rng: random.Random) -> None:
        cookie = ""
        while not self._is_draining:
            await self._traffic.wait()
            visit = next(visits)
            cookie = await self._visit(visit, cookie)
            self._visits.append(visit)
            await asyncio.sleep(rng.uniform(0, 2 * PAUSE_S))

    async def _visit(self, visit: Visit, cookie: str) -> str:
        """Writes a post and reads it. Returns the browser's cookie."""
        page = self._url(visit.reader, visit.library, visit.key)
        form = self._url(visit.writer, "posts", visit.key) + f"?call={quote(page)}" * visit.is_call
        answer = None
        self._count("posts", visit.library)
        try:
            answer = await self._request("POST", form, cookie)
        finally:
            outcome = Outcome.ACKNOWLEDGED if answer else Outcome.UNKNOWN
            self._history.record(
                Written(store=WEBSITE, key=visit.key, called_s=visit.began_s, outcome=outcome)
            )
        if answer is None:
            return cookie
        cookie = self._cookies[visit.key] = answer[1]
        called_s = visit.began_s if visit.is_call else time.monotonic()
        # With a call, the answer to the POST is already the page. Otherwise the browser gets it.
        if answer := answer if visit.is_call else await self._request("GET", page, cookie):
            self._record(visit, answer[0], called_s, final=False)
        return cookie

    async def _request(
        self, method: str, url: str, cookie: str, body: bytes | None = None
    ) -> tuple[Any, str] | None:
        """Returns the body and the cookie, or records that the request has failed."""
        try:
            async with self._http.request(
                method, url, headers={"cookie": cookie}, data=body
            ) as response:
                cookie = response.headers.get("set-cookie", cookie).partition(";")[0]
                return json.loads(await response.text()), cookie
        except (aiohttp.ClientError, TimeoutError) as error:
            self._history.record(Failed(detail=f"{method} {url}: {str(error) or 'no answer'}"))
            return None

    def _record(self, visit: Visit, page: Any, called_s: float, *, final: bool) -> None:
        # A read may give up once the replica is a whole time limit behind, even if other reads have
        # done the waiting. An outage of the cluster is counted too, but excuses no stale read.
        has_given_up = page.get("is_counted") and page["behind_s"] >= PATIENCE_S
        carrier = "a call" if visit.is_call and not final else "the cookie"
        self._history.record(
            Read(
                store=WEBSITE,
                key=visit.key,
                region=REGION,
                called_s=called_s,
                granted=not has_given_up,
                copies=page["copies"],
                final=final,
                detail=f"from {visit.writer} to {visit.reader} with {carrier}: {page}",
            )
        )

    def _url(self, mode: str, page: str, key: str) -> str:
        return f"http://{self._processes[mode].http_address}/{page}/{key}"

    # The faults

    async def _stop_cluster(self, turn: Turn) -> str:
        nodes = turn.stage.nodes
        turn.begin("all nodes")
        await kill(nodes, nodes.names)
        killed_s = time.monotonic()

        async def visits() -> int:
            count = sum(one.began_s > killed_s and one.reader == CLUSTER for one in self._visits)
            return count if count >= PROOF_VISITS else 0

        try:
            for number in range(UPLOADS):
                await self._upload(f"upload-{turn.number}-{number}")
            await asyncio.sleep(killed_s + turn.hold_s - time.monotonic())
            count = await evidence(visits, "too few visits ended")
        finally:
            await nodes.start(nodes.names)
        return f"the process that uses the cluster served {count} visits without a node"

    async def _stop_replica(self, turn: Turn) -> str:
        standby = self._store.connect(REGION)

        async def missing() -> int:
            keys = [one.key for one in self._visits if one.began_s > paused_s]
            count = len(keys) - len(await standby.run(self._store.find_posts, keys))
            return count if count >= PROOF_VISITS else 0

        turn.begin(REGION)
        try:
            await standby.run("SELECT pg_wal_replay_pause()")
            paused_s = time.monotonic()
            await asyncio.sleep(turn.hold_s)
            count = await evidence(missing, "too few visits ended")
        finally:
            await standby.run("SELECT pg_wal_replay_resume()")
            await standby.close()
        return f"the standby lacked the posts of {count} visits"


def _deal(rng: random.Random) -> Iterator[Visit]:
    """Yields visits that begin now. Each kind comes once before any repeats."""
    kinds = list(itertools.product(MODES, MODES, LIBRARIES, (False, True)))
    numbers = itertools.count(1)
    while True:
        for writer, reader, library, is_call in rng.sample(kinds, len(kinds)):
            yield Visit(
                key=f"post-{next(numbers)}",
                began_s=time.monotonic(),
                writer=writer,
                reader=reader,
                library=library,
                is_call=is_call,
            )
