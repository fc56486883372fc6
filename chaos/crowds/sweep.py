"""Starts a cluster for one crowd, causes each event that concerns the crowd, and takes readings."""

from __future__ import annotations

import asyncio
import itertools
import json
import signal
import ssl
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path

from chaos.crowds import clients
from chaos.crowds.clients import LAG, REGIONS, SERVICE, Crowd, Post
from chaos.crowds.probe import turns_in
from chaos.metering.process_usage import memory_mb
from rendezvous_raft.client import AsyncClient
from rendezvous_raft.devcluster.cluster import ClusterSettings, DevCluster, node_command
from rendezvous_raft.devcluster.node_process import NodeProcess
from rendezvous_raft.devcluster.topology import free_ports
from rendezvous_raft.errors import RendezvousError
from rendezvous_raft.lab.local_cluster import cpu_seconds
from rendezvous_raft.tls.authority import Authority, CertificateSpec
from rendezvous_raft.tls.identity import ClientRole

EVENTS = ("snapshot", "close", "timeout", "quorum", "leader", "disconnect", "shutdown")
PATIENCE_S = 240.0
"""For each step of a row."""
IDLE_S = 2.0
"""How long the sweep measures the CPU time of an idle process."""
QUIET_S = 0.2
"""An event is over when all threads have been mostly asleep for this long."""
ROOT = Path(__file__).parents[2]


class Void(Exception):
    """A row has not tested what it claims."""


@dataclass(frozen=True, slots=True)
class Row:
    """One crowd at one kind of process."""

    process: str
    name: str
    size: int
    crowd: type[Crowd]
    concerns: tuple[str, ...]
    """The events to which every client reacts."""
    survives: tuple[str, ...] = ()
    """The events that the sweep also causes, although no client notices them."""
    wait: clients.Wait = clients.for_post


@dataclass(frozen=True, slots=True)
class Reading:
    """What one event has caused. The arrival of the crowd is the event `arrival`."""

    event: str
    turn_cpu_s: float
    turn_wall_s: float
    last_s: float | None
    """From the event to the reaction of the last client. None: no client reacts."""
    elections: int
    idle_share: float | None = None
    """The share of a core that the idle crowd adds, in all threads."""
    loop_idle_share: float | None = None
    """The same for the event loop alone."""
    memory_mb: float | None = None


class Sweep:
    """Three nodes, and perhaps a gateway. The crowd is at the gateway, or else at the leader."""

    def __init__(self, row: Row, directory: Path, rtt_ms: float) -> None:
        self._row, self._directory = row, directory
        self._variables = {"PYTHONPATH": str(ROOT), "RENDEZVOUS_DRAIN_TIMEOUT_S": "10"}
        if rtt_ms:
            timers = {"profile": "wan", "rtt_max_ms": rtt_ms}
            self._variables["RENDEZVOUS_TIMERS"] = json.dumps(timers)
        self._election_s = max(0.3, rtt_ms / 200)
        settings = ClusterSettings(
            node_count=3,
            regions=("eu",),
            data_dir=directory,
            tls=row.crowd is not clients.HttpWaits,
            ready_timeout_s=PATIENCE_S,
        )
        self._cluster = DevCluster(
            settings,
            report=lambda _event: None,
            command=lambda node, path: self._probed(node.name, node_command(node, path)[3:]),
        )
        self._crowd: Crowd | None = None
        self._fill_s = row.size / 2_000
        """How long the last crowd took to arrive. A guess before the first one."""
        self._posts = itertools.count()

    async def run(self, events: Sequence[str], report: Callable[[Reading], None]) -> None:
        """Reports a reading for the arrival, and one for each event. Raises `Void`."""
        async with AsyncExitStack() as stack:
            await self._start(stack)
            await self._lead("n1")
            before = await self._idle_shares(), memory_mb(self._process.pid)
            for event in events:
                try:
                    async with asyncio.timeout(PATIENCE_S):
                        if arrival := await self._gather(event, before):
                            report(arrival)
                    async with asyncio.timeout(PATIENCE_S):
                        report(await self._cause(event))
                except TimeoutError:
                    reacted = self._crowd.reacted if self._crowd else 0
                    raise Void(f"{event} took too long; {reacted} clients reacted") from None

    # The processes

    def _probed(self, name: str, arguments: Sequence[str]) -> Sequence[str]:
        variables = [f"{key}={text}" for key, text in self._variables.items()]
        probe = ("-m", "chaos.crowds.probe", str(self._directory / f"{name}.turns"))
        return ("env", *variables, sys.executable, *probe, *arguments)

    async def _start(self, stack: AsyncExitStack) -> None:
        cluster = await stack.enter_async_context(self._cluster)
        files, first = cluster.tls_files(), cluster.nodes[0]
        self._nodes = {
            node.name: await stack.enter_async_context(
                AsyncClient(node.grpc_address, credentials=files, timeout=PATIENCE_S)
            )
            for node in cluster.nodes
        }
        self._process, self._address = cluster.process("n1"), first.grpc_address
        if self._row.process == "gateway":
            self._process = self._gateway(first.grpc_address)
            await self._process.start()
            await self._process.wait_until_ready(time.monotonic() + PATIENCE_S)
        self._turns = turns_in(self._directory / f"{self._process.name}.turns")
        stack.push_async_callback(self._kill)
        self._tls = None
        if cluster.certificates is None:
            self._address = self._process.http_address
        else:
            self._tls = ssl.create_default_context(cafile=files.tls_ca)
            self._tls.load_cert_chain(files.tls_cert, files.tls_key)
            self._tls.set_alpn_protocols(["h2"])

    def _gateway(self, endpoint: str) -> NodeProcess:
        self._address, http = (f"127.0.0.1:{port}" for port in free_ports(2))
        arguments = ["gateway", "--endpoints", endpoint]
        arguments += ["--grpc-address", self._address, "--http-address", http]
        environment = {}
        if certificates := self._cluster.certificates:
            order = CertificateSpec("client", "gateway", role=ClientRole.GATEWAY)
            Authority.open(certificates.directory).issue([order], valid_for=timedelta(days=1))
            files = certificates.files_of("gateway")
            environment = {
                "RENDEZVOUS_GRPC_TLS_CERT": files.tls_cert,
                "RENDEZVOUS_GRPC_TLS_KEY": files.tls_key,
                "RENDEZVOUS_GRPC_TLS_CLIENT_CA": files.tls_ca,
            }
        self._variables.pop("RENDEZVOUS_TIMERS", None)
        return NodeProcess(
            name="gateway",
            command=self._probed("gateway", arguments),
            http_address=http,
            log_path=self._directory / "gateway.log",
            environment=environment,
        )

    async def _kill(self) -> None:
        for process in (self._process, *map(self._cluster.process, self._nodes)):
            process.kill()
        await self._process.wait_exit()
        if self._crowd is not None:
            self._crowd.drop()

    def _signal_followers(self, number: signal.Signals) -> None:
        for name in ("n2", "n3"):
            self._cluster.process(name).send_signal(number)

    async def _lead(self, name: str) -> int:
        """Makes a node the leader, and returns its term."""
        while (status := await self._nodes[name].cluster_status()).leader != name:
            with suppress(KeyError, RendezvousError):  # an election is in progress
                await self._nodes[status.leader].transfer_leadership(name, timeout=5)
            await asyncio.sleep(0.1)
        await self._process.wait_until_ready(time.monotonic() + PATIENCE_S)
        return status.term

    # The crowd

    async def _gather(
        self, event: str, before: tuple[tuple[float, float], float]
    ) -> Reading | None:
        """Provides a whole crowd for an event. Returns a reading if it is the row's first crowd."""
        row, old = self._row, self._crowd
        self._term = await self._lead("n1")
        is_special = event in {"timeout", "quorum"} and event in row.concerns
        if old is not None and not old.reacted and not is_special:
            return None
        while True:
            crowd = await self._fill(event)
            turns = self._turns.cpu_s, self._turns.wall_s
            shares = await self._idle_shares() if old is None else None
            times_out_at = crowd.post.times_out_at
            if times_out_at is None or time.monotonic() < times_out_at - QUIET_S:
                break
            # The waits timed out before all had arrived. The next crowd gets more time.
        if crowd.ended:
            raise Void(f"{crowd.ended} clients were refused, or left before the event {event}")
        if shares is None:
            return None
        added = [max(0.0, now - then) for now, then in zip(shares, before[0], strict=True)]
        grown_mb = memory_mb(self._process.pid) - before[1]
        elections = 0 if event == "leader" else await self._elections()
        return Reading("arrival", *turns, None, elections, added[0], added[1], grown_mb)

    async def _fill(self, event: str) -> Crowd:
        """Replaces the crowd by a new one, which waits for a new post."""
        row = self._row
        if self._crowd is not None:
            self._crowd.drop()
            await self._quiet()
        request_id = f"post-{next(self._posts)}"
        branch = await self._nodes["n1"].register_branch(
            SERVICE, regions=REGIONS, request_id=request_id, branch_id=request_id
        )
        times_out_at = time.monotonic() + 1.5 * self._fill_s + IDLE_S + 1
        post = Post(
            request_id=request_id,
            revision=branch.revision,
            times_out_at=times_out_at if event == "timeout" else None,
            is_patient=event != "quorum",
        )
        self._crowd = crowd = row.crowd(self._address, self._tls, post, row.wait)
        if event == "leader":
            self._signal_followers(signal.SIGSTOP)
        self._turns.cpu_s = self._turns.wall_s = 0.0
        began_s = time.monotonic()
        await crowd.fill(row.size)
        await self._quiet()
        self._fill_s = time.monotonic() - began_s
        return crowd

    async def _cause(self, event: str) -> Reading:
        crowd, row = self._crowd, self._row
        assert crowd is not None  # noqa: S101 (`_gather` has run)
        reacts = event in row.concerns
        self._turns.cpu_s = self._turns.wall_s = 0.0
        began_s = await self._begin(event, crowd)
        while reacts and crowd.reacted < row.size:  # noqa: ASYNC110
            await asyncio.sleep(0.02)
        await (self._process.wait_exit() if event == "shutdown" else self._quiet())
        self._signal_followers(signal.SIGCONT)
        if event in {"close", "leader"} and crowd.failed:
            raise Void(f"{crowd.failed} clients got an error after the event {event}")
        if event == "shutdown" and self._process.returncode:
            raise Void(f"the shutdown ended with the status {self._process.returncode}")
        turns = self._turns.cpu_s, self._turns.wall_s
        last_s = crowd.last_reaction_at - began_s if reacts and event != "disconnect" else None
        keeps_leader = event in {"close", "timeout", "disconnect"}
        return Reading(event, *turns, last_s, await self._elections() if keeps_leader else 0)

    async def _begin(self, event: str, crowd: Crowd) -> float:
        """Causes an event, and returns its time."""
        node, began_s = self._nodes["n1"], time.monotonic()
        if event == "snapshot":
            return await self._install_snapshot()
        if event == "timeout":
            return crowd.post.times_out_at or began_s
        if event == "disconnect":
            crowd.drop()
        elif event == "quorum":
            self._signal_followers(signal.SIGSTOP)
            await asyncio.sleep(2 * self._election_s + 1)  # until the node notices
        elif event == "shutdown":
            self._process.send_signal(signal.SIGTERM)
        elif event in {"close", "leader"}:
            self._signal_followers(signal.SIGCONT)
            await node.close_branch(crowd.post.request_id, all_regions=True)
            if self._row.wait is clients.ahead_of_node:
                await asyncio.gather(*(node.register_request() for _ in range(LAG)))
        return began_s

    async def _install_snapshot(self) -> float:
        await self._lead("n2")
        first, directory = turns_in(self._directory / "n1.turns"), self._directory / "n1"
        first.is_deaf = True
        for _ in range(3):
            await self._nodes["n2"].register_request()
        for name in ("n2", "n3"):
            taken = await self._nodes[name].take_snapshot()
        first.is_deaf = False
        began_s = time.monotonic()
        await self._nodes["n1"].digest(min_revision=taken.revision)
        if not any(directory.rglob("*.snapshot")):
            raise Void("the node has caught up without a snapshot")
        return began_s

    # Readings

    async def _elections(self) -> int:
        """Returns the number of terms that have begun since the last reading."""
        before, self._term = self._term, (await self._nodes["n2"].cluster_status()).term
        return self._term - before

    async def _idle_shares(self) -> tuple[float, float]:
        """Returns the shares of a core that the process and its event loop use."""
        pid, began_s = self._process.pid, time.monotonic()
        all_s, loop_s = cpu_seconds(pid), _thread_seconds(pid, pid)[0]
        await asyncio.sleep(IDLE_S)
        took_s = time.monotonic() - began_s
        loop_s = _thread_seconds(pid, pid)[0] - loop_s
        return (cpu_seconds(pid) - all_s) / took_s, loop_s / took_s

    async def _quiet(self) -> None:
        """Blocks until the process mostly sleeps, or for ten seconds if it never does.

        The event loop alone would also look asleep while it waits for another thread's lock.
        """
        for _ in range(round(10 / QUIET_S)):
            before = _busy_seconds(self._process.pid)
            await asyncio.sleep(QUIET_S)
            after = _busy_seconds(self._process.pid)
            if sum(after[thread] - before.get(thread, 0) for thread in after) < QUIET_S / 2:
                return


def _busy_seconds(pid: int) -> dict[int, float]:
    """Returns how long each thread of a process has been runnable."""
    busy = {}
    for task in Path(f"/proc/{pid}/task").iterdir():
        with suppress(FileNotFoundError, ProcessLookupError):  # the thread has ended
            busy[int(task.name)] = sum(_thread_seconds(pid, int(task.name)))
    return busy


def _thread_seconds(pid: int, thread: int) -> tuple[float, float]:
    """Returns how long a thread has run, and has waited for a core. The main thread's id is pid."""
    text = Path(f"/proc/{pid}/task/{thread}/schedstat").read_text(encoding="ascii")
    ran_ns, queued_ns, _ = text.split()
    return int(ran_ns) / 1e9, int(queued_ns) / 1e9
