"""Finds out when the replicas of a region have everything that their primary has committed.

A checkpoint is the primary's position where `positions.py` allows that, and otherwise a *row*: a
marker without data. Replicas apply changes in order, so a replica with the checkpoint has each
commit from before the checkpoint began. A caller therefore never joins a checkpoint that has begun.
It joins the next one, together with all who arrive in the meantime.

One task takes the checkpoints, one after the other, and a second one probes for them. The next
checkpoint does not wait for the replicas to show the last, so a caller pays the lag only once.
Neither task needs a cluster.
"""

from __future__ import annotations

import asyncio
import math
import secrets
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, field
from itertools import compress
from typing import TYPE_CHECKING, Any, TypeVar, cast

import structlog

from rendezvous_raft.base.proofs.sql_primary import Change
from rendezvous_raft.base.settings.servers import Server
from rendezvous_raft.base.settings.urls import hide_passwords
from rendezvous_raft.errors import DeadlineExceeded, Overloaded, Unavailable
from rendezvous_raft.monitor.pacing import Wakeup, raise_if_cancelled
from rendezvous_raft.monitor.ports import PendingBranch, ProbeError
from rendezvous_raft.monitor.positions import Positions, Undecided
from rendezvous_raft.monitor.primaries import connected, monitor_connection
from rendezvous_raft.monitor.probes.sql import SqlProbe
from rendezvous_raft.monitor.probes.sql_positions import MysqlPositions, PostgresPositions
from rendezvous_raft.protocol.markers import CHECKPOINT_PREFIX
from rendezvous_raft.types import BranchId

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from rendezvous_raft.base.proofs.lost_writes import Report
    from rendezvous_raft.monitor.ports import Probe
    from rendezvous_raft.monitor.probes.redis import RedisProbe
    from rendezvous_raft.monitor.settings import ProbeSettings

CALLERS_MAX = 500
"""Callers that wait for one datastore. Each has a connection, and the probes need some too."""
SPACING_S = 0.005
"""Between the beginnings of two checkpoints, so that a primary gets at most 200 per second."""
PAUSE_S_MIN, PAUSE_SHARE, PAUSE_S_MAX = 0.001, 0.1, 0.05
"""Between two probes: a share of the age of the oldest checkpoint, within these bounds."""
RETRY_S = 0.1
"""The pause after a datastore has failed."""
ANSWER_S = 5.0
"""How long a datastore may take for one step."""
ROLE_VALID_S = 5.0
"""How long the server of the checkpoints counts as a primary before it is asked again."""
DELETED_AT_ONCE = 100

_T = TypeVar("_T")
_log = structlog.get_logger(__name__)


class CheckpointWriter:
    """Calls the driver of a primary, which blocks, in one thread. It connects on first use.

    Args:
        url: The primary. For a malformed one, the constructor raises `ProbeError`.
        probe: The settings of the probe, which say where markers are.
    """

    def __init__(self, url: str, probe: ProbeSettings) -> None:
        self._stack = ExitStack()
        server = Server(kind=probe.kind, url=url)
        connection = connected(server, probe, for_cluster=True, timeout_s=ANSWER_S / 2)
        self._database = self._stack.enter_context(connection)
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="checkpoints")
        self._has_written = False

    async def check_role(self) -> None:
        """Raises if checkpoints on this server would prove nothing, or harm it or a subscriber."""
        await self._call(self._database.require_primary, Change.CHECKPOINT)
        await self._protect_subscribers()

    async def write(self, marker: str) -> None:
        """Commits a marker."""
        await self._call(self._database.write_marker, marker)
        self._has_written = True

    async def release(self, pending: Sequence[PendingBranch], report: Report) -> list[str]:
        """See `Database.release_lost`."""
        if pending:
            await self._protect_subscribers()
        return await self._call(self._database.release_lost, pending, report)

    async def delete(self, unneeded: Sequence[str]) -> None:
        """Deletes checkpoints, unless the server has stopped being the primary."""
        await self.check_role()
        await self._call(self._database.delete_markers, unneeded)

    async def close(self) -> None:
        """Closes the connection."""
        await self._call(self._stack.close)
        self._thread.shutdown()

    async def _protect_subscribers(self) -> None:
        if not self._has_written:
            await self._call(self._database.protect_subscribers)

    async def _call(self, function: Callable[..., _T], *arguments: object) -> _T:
        return await asyncio.get_running_loop().run_in_executor(self._thread, function, *arguments)


def positions_at(url: str, probe: Probe) -> Positions[Any, Any] | None:
    """Returns the positions of the primary at a URL. MongoDB has none."""
    if probe.datastore == "redis":
        from rendezvous_raft.monitor.probes import redis_positions  # noqa: PLC0415 - needs redis

        return redis_positions.RedisPositions(url, cast("RedisProbe", probe))
    if not isinstance(probe, SqlProbe):
        return None
    kind = PostgresPositions if probe.datastore == "postgres" else MysqlPositions
    return kind(monitor_connection(Server(kind=probe.datastore, url=url), ANSWER_S / 2), probe)


@dataclass(slots=True, eq=False)
class _Checkpoint:
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    callers: int = 0
    began_s: float = 0.0
    write_s: float = 0.0
    failure: str = ""
    """Why the primary has not given it."""
    is_void: bool = False
    """Whether it has ended without a result, so that its callers need the next one."""


class Checkpoints:
    """The checkpoints of one `watch` entry. They own the writer, the probe and the positions."""

    def __init__(
        self, writer: CheckpointWriter, probe: Probe, positions: Positions[Any, Any] | None = None
    ) -> None:
        self.writer = writer
        self._probe, self._positions = probe, positions
        self._next = _Checkpoint()
        """The one that has not begun."""
        self._written: dict[BranchId, _Checkpoint] = {}
        """The rows that the replicas have not shown yet, oldest first."""
        self._taken: dict[_Checkpoint, object] = {}
        """The same for positions."""
        self._unneeded: list[BranchId] = []
        self._callers = 0
        self._wanted, self._sent = Wakeup(), Wakeup()
        self._role_known_s = -math.inf
        self._is_checked = False
        self._probe_failure = ""
        self._logged: dict[str, str] = {}

    async def wait(self, timeout_s: float) -> float:
        """Blocks until all replicas have what the primary had committed before this call.

        Returns the seconds that the primary has taken for the checkpoint.

        Raises:
            DeadlineExceeded: A replica lags or does not answer, or the primary is slow.
            Unavailable: The primary has given no checkpoint.
            Overloaded: Too many callers wait.
        """
        if self._callers >= CALLERS_MAX:
            raise Overloaded(f"{CALLERS_MAX} calls wait for these replicas already")
        checkpoint, was_void = self._next, False
        try:
            async with asyncio.timeout(timeout_s):
                await self._join(checkpoint)
                while checkpoint.is_void:
                    checkpoint, was_void = self._next, True
                    await self._join(checkpoint)
        except TimeoutError:
            cause = "the primary has not confirmed it"
            if was_void or checkpoint.is_void or checkpoint in self._pending():
                cause = self._probe_failure or f"one of {', '.join(self._probe.endpoints)} lags"
            raise DeadlineExceeded(
                f"the replicas did not show a checkpoint within {timeout_s:g} s: {cause}",
                details={"evidence": "timeout"},
            ) from None
        if checkpoint.failure:
            raise Unavailable(f"no checkpoint was written to checkpoint_url: {checkpoint.failure}")
        return checkpoint.write_s

    async def run(self) -> None:
        """Serves the callers of `wait` until it is cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._keep_taking())
            tasks.create_task(self._keep_probing())

    async def close(self) -> None:
        """Deletes the remaining checkpoints, and closes the connections. Call it after `run`."""
        await self._delete([*self._unneeded, *self._written])
        await self.writer.close()
        if self._positions is not None:
            await self._positions.close()
        await self._probe.close()

    async def _join(self, checkpoint: _Checkpoint) -> None:
        checkpoint.callers += 1
        self._callers += 1
        self._wanted.ring()
        try:
            await checkpoint.ended.wait()
        finally:
            checkpoint.callers -= 1
            self._callers -= 1

    def _pending(self) -> list[_Checkpoint]:
        return [*self._written.values(), *self._taken]

    async def _keep_taking(self) -> None:
        while True:
            raise_if_cancelled()
            if not self._next.callers:
                await self._wanted.wait_until(None)
                continue
            checkpoint, self._next = self._next, _Checkpoint()
            checkpoint.began_s = _now()
            # The first attempt may only find out that an idle connection has broken.
            failure = await self._take(checkpoint) and await self._take(checkpoint)
            if checkpoint.is_void:
                self._note_probe(failure)
            else:
                checkpoint.failure = failure
                self._report("checkpoint_failed", failure)
            if failure:
                checkpoint.ended.set()
            elif len(self._unneeded) >= DELETED_AT_ONCE:
                markers, positions = self._unneeded, self._positions
                self._unneeded = list(filter(positions.needs_row, markers)) if positions else []
                await self._delete([one for one in markers if one not in self._unneeded])
            await asyncio.sleep(RETRY_S if failure else checkpoint.began_s + SPACING_S - _now())

    async def _take(self, checkpoint: _Checkpoint) -> str:
        """Returns why there is no checkpoint, or an empty text."""
        checkpoint.is_void, position = False, None
        try:
            async with asyncio.timeout(ANSWER_S):
                if self._positions is not None:
                    await self._positions.review()
                    asking_s = _now()
                    position = await self._positions.take()
                    checkpoint.write_s = _now() - asking_s
                if position is None:
                    await self._write(checkpoint)
                else:
                    self._taken[checkpoint] = position
        except Exception as error:  # noqa: BLE001 - each driver has its own errors
            self._role_known_s, checkpoint.is_void = -math.inf, isinstance(error, Undecided)
            return _explain(error)
        self._sent.ring()
        return ""

    async def _write(self, checkpoint: _Checkpoint) -> None:
        # The id has no time in it, so no horizon can stand in for the marker.
        marker = BranchId(CHECKPOINT_PREFIX + secrets.token_hex(16))
        if _now() > self._role_known_s + ROLE_VALID_S:
            await self.writer.check_role()
            self._role_known_s = _now()
        writing_s = _now()
        await self.writer.write(marker)
        checkpoint.write_s, self._written[marker] = _now() - writing_s, checkpoint
        if self._positions is not None:
            self._positions.note_row(marker)

    async def _delete(self, markers: Sequence[str]) -> None:
        try:
            if markers:
                async with asyncio.timeout(ANSWER_S):
                    if self._positions is not None:  # A deletion harms a former primary too.
                        await self._positions.review()
                    await self.writer.delete(markers)
        except Exception as error:  # noqa: BLE001 - they remain like any old marker
            self._report("checkpoints_not_deleted", _explain(error))

    async def _keep_probing(self) -> None:
        while True:
            raise_if_cancelled()
            for marker in [one for one in self._written if not self._written[one].callers]:
                del self._written[marker]
                self._unneeded.append(marker)
            self._taken = {one: position for one, position in self._taken.items() if one.callers}
            if not (self._written or self._taken):
                await self._sent.wait_until(None)
                continue
            asked = list(self._taken)
            self._note_probe(failure := await self._probe_once())
            if failure:
                await asyncio.sleep(RETRY_S)
                # The replicas may never reach those positions, as after a failover.
                for checkpoint in (one for one in asked if one in self._taken):
                    del self._taken[checkpoint]
                    checkpoint.is_void = True
                    checkpoint.ended.set()
            elif pending := self._pending():
                age_s = _now() - min(one.began_s for one in pending)
                await asyncio.sleep(min(max(PAUSE_SHARE * age_s, PAUSE_S_MIN), PAUSE_S_MAX))

    async def _probe_once(self) -> str:
        """Ends the checkpoints that all replicas have. Returns why one gave no answer."""
        try:
            async with asyncio.timeout(ANSWER_S):
                if not self._is_checked:
                    await self._probe.check()
                    self._is_checked = True
                if self._positions is not None and (taken := dict(self._taken)):
                    for checkpoint in compress(
                        taken, await self._positions.reached([*taken.values()])
                    ):
                        del self._taken[checkpoint]
                        checkpoint.ended.set()
                return await self._find_rows() if self._written else ""
        except Exception as error:  # noqa: BLE001 - a bug in a driver must not stop the monitor
            return _explain(error)

    async def _find_rows(self) -> str:
        pending = [PendingBranch(one) for one in self._written][: self._probe.batch_max]
        result = await self._probe.find_many(pending)
        for marker in result.visible.intersection(self._written):
            self._written.pop(marker).ended.set()
            self._unneeded.append(marker)
        return next((_explain(report.error) for report in result.reports if report.error), "")

    def _note_probe(self, failure: str) -> None:
        self._probe_failure = failure
        self._report("checkpoint_probe_failed", failure)

    def _report(self, event: str, failure: str) -> None:
        """Logs a failure unless it is the last one again. Proxies drop the body of an answer."""
        if failure and self._logged.get(event) != failure:
            _log.warning(event, endpoints=self._probe.endpoints, error=failure)
        self._logged[event] = failure


def _explain(error: Exception) -> str:
    if isinstance(error, TimeoutError):
        return f"no answer within {ANSWER_S:g} s"
    return hide_passwords(str(error) if isinstance(error, ProbeError) else f"{error!r}")


def _now() -> float:
    return asyncio.get_running_loop().time()
