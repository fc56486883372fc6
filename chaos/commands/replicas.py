"""Runs the log application behind `rendezvous replicate`, under load.

replicate-kill    kills leaders, followers and applications in turn with SIGKILL. On the way, one
                  replica loses its data directory, and a new one joins. It passes if the files are
                  equal, every acknowledged line is there once, and no read was wrong.
replicate-memory  sends many requests. It passes if no interceptor needs much more memory in the
                  last quarter of the run than in the second.
"""

from __future__ import annotations

import asyncio
import os
import random
import shutil
import signal
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

import aiohttp

from rendezvous_raft.cluster.interceptor.dev import DevReplica, DevReplicas
from rendezvous_raft.devcluster.node_process import NodeFailed, fetch_status
from rendezvous_raft.lab.local_cluster import metrics_of, total, until
from rendezvous_raft.lab.replicated_log import (
    LOG_APP,
    Service,
    application_of,
    compare_files,
    http_session,
)

VICTIMS = ("leader", "follower", "application")
LINES_BETWEEN_KILLS = 50
RETRY_S = 0.05
UNAVAILABLE = (503, 504)
"""The only errors that a kill may cause, beside broken connections."""
GROWTH_MAX = 1.1
SAMPLES = 20


@dataclass(slots=True)
class Outcome:
    """What a run has found."""

    facts: dict[str, object] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)


class Load:
    """Clients that insert lines. Every second one retries, with an `Idempotency-Key`."""

    def __init__(self, cluster: DevReplicas, rng: random.Random, *, reads: bool) -> None:
        self.log = Service("replicated", ())
        self.counts = Counter[str]()
        self._cluster, self._rng, self._reads = cluster, rng, reads
        self._is_over = False

    @asynccontextmanager
    async def running(self, clients: int, pause_s: float) -> AsyncIterator[None]:
        """Sends requests while it is entered."""
        async with http_session() as session, asyncio.TaskGroup() as tasks:
            for number in range(clients):
                tasks.create_task(self._client(session, pause_s, retries=number % 2 == 0))
            yield
            self._is_over = True

    async def acknowledged(self, count: int) -> None:
        """Blocks until so many lines are acknowledged. Raises `TimeoutError` at a standstill."""
        while (seen := len(self.log.acknowledged)) < count:

            async def has_grown(seen: int = seen) -> bool:
                return len(self.log.acknowledged) > seen

            await until(has_grown, "no line was acknowledged")

    async def _client(
        self, session: aiohttp.ClientSession, pause_s: float, *, retries: bool
    ) -> None:
        while not self._is_over:
            line = self.log.new_line()
            key = {"Idempotency-Key": line.decode()} if retries else {}
            answer = await self._send(session, "POST", "/insert", key, line)
            while answer is None and retries and not self._is_over:
                self.counts["retries"] += 1
                answer = await self._send(session, "POST", "/insert", key, line)
            if answer is not None:
                number = self.log.acknowledged[line] = int(answer[0])
                if self._reads:
                    mode = self._rng.choice(("ordered", "linearizable", "local"))
                    headers = {"Rendezvous-Read": mode, "Rendezvous-Index": answer[1]}
                    if read := await self._send(session, "GET", f"/line/{number}", headers, None):
                        self.counts["reads"] += 1
                        if read[0] != line + b"\n":
                            self.log.failures[f"a {mode} read returned another line"] += 1
            await asyncio.sleep(pause_s)

    async def _send(
        self,
        session: aiohttp.ClientSession,
        method: str,
        path: str,
        headers: dict[str, str],
        body: bytes | None,
    ) -> tuple[bytes, str] | None:
        """Asks any replica. Returns body and index of a good answer."""
        url = self._rng.choice(self._cluster.replicas).url + path
        try:
            async with session.request(method, url, headers=headers, data=body) as answer:
                content = await answer.read()
            if answer.status == 200:
                return content, answer.headers["Rendezvous-Index"]
            self.counts[f"status {answer.status}"] += 1
            if answer.status not in UNAVAILABLE:
                self.log.failures[f"{method} got {answer.status}: {content[:200]!r}"] += 1
        except (aiohttp.ClientError, TimeoutError):
            self.counts["no answer"] += 1
        await asyncio.sleep(RETRY_S)
        return None


async def kill(directory: Path, *, seed: int, kills: int, say: Callable[[str], None]) -> Outcome:
    """Runs `replicate-kill`."""
    rng, outcome = random.Random(seed), Outcome({"seed": seed})  # noqa: S311 (not for secrets)
    settings = {"snapshot_directory": True, "snapshot_every": 500}
    async with DevReplicas(LOG_APP, directory=directory, settings=settings) as cluster:
        load = Load(cluster, random.Random(seed), reads=True)  # noqa: S311
        events = [VICTIMS[number % len(VICTIMS)] for number in range(kills)]
        events.insert(2 * kills // 3, "new replica")
        events.insert(kills // 3, "emptied replica")

        async def work() -> None:
            for number, event in enumerate(events, 1):
                await load.acknowledged(len(load.log.acknowledged) + LINES_BETWEEN_KILLS)
                await asyncio.sleep(rng.uniform(0, 0.5))
                began_s = time.monotonic()
                await _cause(event, cluster, rng)
                await _all_serve(cluster)
                outcome.facts[event] = events[:number].count(event)
                took_s = time.monotonic() - began_s
                say(f"{number} of {len(events)}: {event}; all serve after {took_s:.1f} s")

        await _run(cluster, load, outcome, work, clients=12, pause_s=0.2)
    return outcome


async def _cause(event: str, cluster: DevReplicas, rng: random.Random) -> None:
    if event == "new replica":
        await _add_replica(cluster)
        return
    victim = rng.choice(cluster.replicas)

    async def is_found() -> bool:
        nonlocal victim
        victim = rng.choice(cluster.replicas)
        status = await fetch_status(victim.http_address)
        if event != "application":
            return event == "emptied replica" or status.get("role") == event
        if pid := (await application_of(victim)).get("pid"):
            os.kill(pid, signal.SIGKILL)

            async def is_replaced() -> bool:
                return (await application_of(victim)).get("pid") not in {None, pid}

            await until(is_replaced, "the application was not restarted")
        return bool(pid)

    await until(is_found, f"there was no {event}")
    if event != "application":
        victim.process.kill()
        await victim.process.wait_exit()
        await asyncio.sleep(rng.uniform(0.1, 1.5))
        if event == "emptied replica":
            shutil.rmtree(victim.data_dir)
        await victim.process.start()


async def _add_replica(cluster: DevReplicas) -> None:
    endpoints = ",".join(one.grpc_address for one in cluster.replicas)
    member = await cluster.start_newcomer()
    flags = [f"--{key.replace('_', '-')}={text}" for key, text in member.items() if key != "name"]
    command = ("cluster", "add", member["name"], *flags, f"--endpoints={endpoints}", "--quiet")
    adding = await asyncio.create_subprocess_exec(sys.executable, "-m", "rendezvous_raft", *command)
    if await adding.wait():
        raise NodeFailed("`rendezvous cluster add` failed", log_tail="")


async def _all_serve(cluster: DevReplicas) -> None:
    """Waits until every replica serves and votes, so that the next kill leaves a majority."""
    for replica in cluster.replicas:
        await replica.process.wait_until_ready(time.monotonic() + 120)

    async def all_vote() -> bool:
        for replica in cluster.replicas:
            members = (await fetch_status(replica.http_address)).get("members")
            if not isinstance(members, list) or any(m["standing"] != "voter" for m in members):
                return False
        return True

    await until(all_vote, "not all replicas got a vote")


async def memory(
    directory: Path, *, seed: int, requests: int, say: Callable[[str], None]
) -> Outcome:
    """Runs `replicate-memory`."""
    outcome = Outcome()
    # Keys are state until they expire, so the run must be much longer than their life.
    settings = {"snapshot_directory": True, "idempotency_ttl_s": 5}
    samples: list[list[float]] = []
    async with DevReplicas(LOG_APP, directory=directory, settings=settings) as cluster:
        load = Load(cluster, random.Random(seed), reads=False)  # noqa: S311 (not for secrets)

        async def work() -> None:
            for number in range(1, SAMPLES + 1):
                await load.acknowledged(requests * number // SAMPLES)
                samples.append([await _resident_mib(one) for one in cluster.replicas])
                sizes = " ".join(f"{size:.0f}" for size in samples[-1])
                say(f"{len(load.log.acknowledged)} requests: {sizes} MiB")

        await _run(cluster, load, outcome, work, clients=64, pause_s=0)
    outcome.facts["resident MiB"] = [round(max(sample)) for sample in samples]
    quarter = SAMPLES // 4
    for number, sizes in enumerate(zip(*samples, strict=True), 1):
        early, late = max(sizes[quarter : 2 * quarter], default=0), max(sizes[-quarter:])
        if not 0 < late <= GROWTH_MAX * early:
            outcome.problems.append(f"replica-{number} grew from {early:.0f} to {late:.0f} MiB")
    return outcome


async def _resident_mib(replica: DevReplica) -> float:
    return total(await metrics_of([replica.http_address]), "process_resident_memory_bytes") / 2**20


async def _run(
    cluster: DevReplicas,
    load: Load,
    outcome: Outcome,
    work: Callable[[], Awaitable[None]],
    *,
    clients: int,
    pause_s: float,
) -> None:
    """Does the work under load, and then checks the files."""
    async with load.running(clients, pause_s):
        try:
            await work()
        except (NodeFailed, TimeoutError) as error:
            outcome.problems.append(str(error))
    outcome.problems += await compare_files(cluster.replicas, load.log.acknowledged)
    outcome.problems += [f"{count} times: {why}" for why, count in load.log.failures.items()]
    snapshot_index = (await application_of(cluster.replicas[0])).get("snapshot_index")
    outcome.facts |= {"acknowledged lines": len(load.log.acknowledged), **load.counts}
    outcome.facts["newest snapshot at request"] = snapshot_index
