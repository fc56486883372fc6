"""One replica: connects engine, delivery and proxy, and shows their state to operators."""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections.abc import Sequence
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

from rendezvous_raft import errors
from rendezvous_raft.base.observability.metrics import ReplicaMetrics
from rendezvous_raft.cluster.interceptor.application import Application
from rendezvous_raft.cluster.interceptor.commands import Command, Outcome, Result, Skip, packed
from rendezvous_raft.cluster.interceptor.delivery import REPORT_S, TICK_S, Delivery
from rendezvous_raft.cluster.interceptor.differences import Differences, write_whole
from rendezvous_raft.cluster.interceptor.log import TIMEOUT_S, Log
from rendezvous_raft.cluster.interceptor.machine import KIND, History
from rendezvous_raft.cluster.interceptor.proxy import Proxy
from rendezvous_raft.cluster.interceptor.relay import Relay
from rendezvous_raft.cluster.interceptor.settings import MIB, ReplicaConfig
from rendezvous_raft.cluster.node.member import ClusterMember
from rendezvous_raft.cluster.replication.raft.snapshot_transfer import SnapshotPolicy
from rendezvous_raft.cluster.server.build import MemberParts, build_member
from rendezvous_raft.cluster.server.main import run_node
from rendezvous_raft.cluster.server.process.lifecycle import Server
from rendezvous_raft.protocol.maintenance import Pacer
from rendezvous_raft.types import Revision

_POLICY = SnapshotPolicy(log_bytes_max=8 * MIB)
"""The history has the requests too, so the engine keeps fewer of them in memory."""
_SKIP, _SKIPPED = "skip-request", "skip-result"
"""Files in the data directory. Whoever may write there may skip a request."""


def run_replica(config: ReplicaConfig, command: Sequence[str], *, patience_s: float) -> int:
    """Runs a replica until SIGTERM or SIGINT. Returns the exit status, as `run_node` does."""
    return run_node(
        config,
        build=lambda _: build_replica(config, command),
        on_ready=lambda _: None,
        patience_s=patience_s,
    )


async def build_replica(config: ReplicaConfig, command: Sequence[str]) -> Server:
    """Builds a replica on the running event loop. Nothing runs before `Server.start`."""
    make = partial(Interceptor, config, command)
    return await build_member(config, KIND, make, snapshot_policy=_POLICY)


def ask_to_skip(data_dir: Path, index: int) -> str:
    """Lets the replica that runs in a directory skip a request. Returns "", or why it has not.

    Raises:
        OSError: the directory cannot be written.
    """
    asked, result = data_dir / _SKIP, data_dir / _SKIPPED
    result.unlink(missing_ok=True)
    write_whole(asked, str(index))
    deadline_s = time.monotonic() + TIMEOUT_S + 2
    try:
        while not result.exists() and time.monotonic() < deadline_s:
            time.sleep(TICK_S)
        if result.exists():
            return result.read_text()
        return f"no replica runs in {data_dir}" if asked.exists() else "the replica did not answer"
    finally:
        asked.unlink(missing_ok=True)
        result.unlink(missing_ok=True)


class Interceptor(ClusterMember[History, Command, Result]):
    """A member of the cluster that stands in front of one copy of the application."""

    def __init__(self, config: ReplicaConfig, command: Sequence[str], parts: MemberParts) -> None:
        super().__init__(**parts.common)
        self._config, self._logger = config, parts.logger
        self._log = log = Log(self.name, self.replicator)
        self._app = Application(config, command)
        metrics = ReplicaMetrics(parts.registry)
        self._differences = differences = Differences(config.directory, log, metrics, parts.logger)
        self._delivery = delivery = Delivery(
            config, log, self._app, differences, metrics, parts.logger
        )
        self._relay = relay = Relay(config, log, delivery)
        self._proxy = Proxy(config, log, delivery, relay, metrics.answered)
        self._tasks: list[asyncio.Task[None]] = []
        metrics.serving.set_function(lambda: not self._problem())
        metrics.diverged.set_function(lambda: bool(delivery.stopped_at or log.differs_at))
        metrics.disputed.set_function(lambda: log.history.is_disputed)
        metrics.ordered.set_function(lambda: log.history.last)
        metrics.delivered.set_function(lambda: delivery.delivered)
        metrics.snapshot.set_function(lambda: log.history.snapshot_index)
        metrics.history.set_function(lambda: log.history.size_bytes)
        metrics.history_max.set(config.history_bytes_max)
        parts.metrics.server.watch_limits(self._proxy.limit_usage)

    async def open(self) -> None:
        """Starts the engine first: its lock keeps a second process from the application's files."""
        self.replicator.set_listener(self._applied, self._delivery.history_changed)
        await super().open()
        (self._config.directory / _SKIP).unlink(missing_ok=True)
        await self._proxy.open()
        examples = self._differences.run(self._relay.samples)
        jobs = (self._delivery.run(), self._relay.run(), examples, self._attend())
        self._tasks = [asyncio.create_task(job) for job in jobs]

    def begin_drain(self) -> None:
        """Refuses new requests."""
        super().begin_drain()
        self._proxy.is_draining = True

    async def finish_calls(self, timeout_s: float) -> None:
        """Lets the requests in progress finish."""
        await self._proxy.close(timeout_s)

    async def close(self) -> None:
        """Stops the application, the proxy and the engine."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._proxy.close(0)
        await super().close()

    def problems(self) -> dict[str, str | None]:
        """Adds the application to the checks of readiness."""
        return {"application": self._problem()}

    def details(self) -> dict[str, object]:
        """Adds the application to `/statusz`."""
        history = self._log.history
        application = {
            "pid": self._app.pid,
            "address": str(self._app.address),
            "workers": self._app.workers.pids,
            "problem": self._problem(),
            "forwards_to": self._relay.source if self._relay.is_forwarding else None,
            "ordered_index": history.last,
            "delivered_index": self._delivery.delivered,
            "agreed_index": history.agreed,
            "snapshot_index": history.snapshot_index,
            "compared_index": self._delivery.compared,
            "diverged": history.diverged,
            "differences": dict(self._differences.counts),
            "unfinished_examples": self._differences.unfinished,
            "command_version": history.version,
        }
        return {"application": application}

    async def digest(
        self, min_revision: Revision, *, deadline_s: float, cluster_identity: int = 0
    ) -> tuple[Revision, str]:
        """Returns the revision and the digest of the history."""
        if cluster_identity not in {0, self.cluster_identity}:
            raise errors.WrongCluster("the revision belongs to another cluster")
        limit_s = self.clock.monotonic_s() + self.limits.call_timeout_ms_max / 1000
        await self.replicator.wait_applied(min_revision, deadline_s=min(deadline_s, limit_s))
        revision, digest = self._log.history.revision, hashlib.sha256()
        with closing(KIND.capture(self._log.history)) as capture:
            pacer = Pacer()
            for row in capture.rows():
                digest.update(packed(row))
                if pacer.step():
                    await pacer.pause()
        return revision, digest.hexdigest()

    def _applied(self, results: Sequence[Result]) -> None:
        self._delivery.history_changed()
        self._relay.hear(results)

    def _problem(self) -> str | None:
        """Returns why the clients of this replica get no answers, or None if they do."""
        if not self._relay.is_forwarding:
            return self._delivery.problem
        if self._relay.source:
            return None
        return f"its state differs since request {self._log.differs_at}, and no other copy serves"

    async def _attend(self) -> None:
        """Logs disputes, and serves `ask_to_skip`."""
        asked, disputed = self._config.directory / _SKIP, 0
        while True:
            await asyncio.sleep(REPORT_S)
            history = self._log.history
            if history.is_disputed and disputed <= history.agreed:
                disputed = history.agreed + 1
                self._logger.warning("answers_diverged", request=disputed, majority="none yet")
            with suppress(OSError, ValueError):  # nobody has asked
                index = int(asked.read_text())
                asked.unlink()
                write_whole(asked.with_name(_SKIPPED), await self._skip(index))

    async def _skip(self, index: int) -> str:
        try:
            result = await self._log.propose(Skip(index))
        except errors.RendezvousError as error:
            return error.message
        history = self._log.history
        if result.outcome is Outcome.DONE:
            self._logger.warning("request_skipped", request=index)
            return ""
        if history.agreed >= history.last:
            return "no request is waiting for an answer"
        return f"the first request that no majority has answered is {history.agreed + 1}"
