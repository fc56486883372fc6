"""The control loop: reads the load, decides, and takes one step at a time."""

from __future__ import annotations

import asyncio
import json
import math
import secrets
import time
from collections.abc import Callable
from dataclasses import asdict

from rendezvous_raft.base.observability.logs import get_logger
from rendezvous_raft.client.shard_admin import ShardAdmin, ShardDescription
from rendezvous_raft.errors import InvalidArgument, RendezvousError
from rendezvous_raft.operations.admin.scaling.metrics import ScalerMetrics
from rendezvous_raft.operations.admin.scaling.policy import Policy, Shards, Step, decide, has_spare
from rendezvous_raft.operations.admin.scaling.prometheus import NoMetrics, Prometheus
from rendezvous_raft.operations.admin.scaling.providers import Provider
from rendezvous_raft.protocol.shard_map import HOME, Shard, ShardState
from rendezvous_raft.types import identity_text

LEASE_INTERVALS = 4
"""A scaler takes over the step of another one that has been silent for so many intervals."""


def shards_of(home: ShardDescription, loads: dict[str, float]) -> Shards:
    """Combines the map with the loads of clusters, which are given by their identities."""
    listed = home.map.shards or (Shard(HOME, ShardState.ACTIVE, home.identity),)
    return Shards(
        loads={shard.name: loads.get(identity_text(shard.identity)) for shard in listed},
        active=[shard.name for shard in listed if shard.state is ShardState.ACTIVE],
        names=[shard.name for shard in (*listed, *home.retired)],
    )


def step_in(note: str) -> Step | None:
    """Returns the step that a scaler has begun and not finished.

    Raises:
        InvalidArgument: No scaler of this version has written the note.
    """
    try:
        fields = json.loads(note)["step"] if note else None
        step = None if fields is None else Step(**fields)
        if step and step.action not in {"add", "retire"}:
            raise ValueError(step.action)
    except (ValueError, LookupError, TypeError):
        raise InvalidArgument(f"this version cannot read the scaler's note {note!r}") from None
    return step


class Scaler:
    """Adds and retires shards. Several may run at once, and each may be killed at any time.

    Args:
        drain_s: How long a shard gets no new requests before it hands over the rest.
    """

    def __init__(
        self,
        *,
        admin: ShardAdmin,
        prometheus: Prometheus,
        provider: Provider,
        policy: Policy,
        metrics: ScalerMetrics,
        interval_s: float,
        drain_s: float,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._admin, self._prometheus, self._provider = admin, prometheus, provider
        self._policy, self._metrics = policy, metrics
        self._interval_s, self._drain_s, self._clock = interval_s, drain_s, clock
        self._log = get_logger()
        self._note = ""
        self._note_since_s = -math.inf
        self._is_own = False
        """Whether this scaler has written `_note`."""
        self._spare_since_s = math.inf
        self._draining_since_s = math.inf
        self._has_drained = asyncio.Event()
        self._work: asyncio.Task[None] | None = None
        self.reason = "starting"
        """What the scaler does, or why it does nothing."""

    async def run(self) -> None:
        """Evaluates the load once per interval, until it is cancelled."""
        try:
            while True:
                await self.evaluate()
                await asyncio.sleep(self._interval_s)
        finally:
            await self._abandon()

    async def evaluate(self) -> None:
        """Reads the map and the load. Begins, continues or ends a step, without waiting for it."""
        try:
            reason = await self._evaluate()
        except (RendezvousError, OSError) as error:
            # Without the map, this scaler cannot know whether another one has taken over.
            await self._abandon()
            self._spare_since_s = math.inf
            self._metrics.failed()
            reason = f"failed, and will try again: {str(error) or type(error).__name__}"
        if reason != self.reason:
            self.reason = reason
            self._log.info("scaler", doing=reason)

    async def _evaluate(self) -> str:
        loads, problem = {}, ""
        try:
            loads = await self._prometheus.shard_loads()
        except NoMetrics as error:
            problem = f" ({error})"
        home = await self._admin.describe()
        shards, now_s = shards_of(home, loads), self._clock()
        self._metrics.show(shards, needed=self._policy.needed(shards.load))
        if home.note != self._note:
            await self._abandon()
            self._note, self._note_since_s, self._is_own = home.note, now_s, False
        unchanged_s, step = now_s - self._note_since_s, step_in(home.note)
        leaving = home.map.get(step.shard) if step and step.action == "retire" else None
        is_draining = leaving is not None and leaving.state is ShardState.DRAINING
        is_spare = step is None and has_spare(self._policy, shards)
        self._spare_since_s = min(self._spare_since_s, now_s) if is_spare else math.inf
        self._draining_since_s = min(self._draining_since_s, now_s) if is_draining else math.inf
        if step is None:
            spare_s = max(0.0, now_s - self._spare_since_s)
            decision = decide(self._policy, shards, rested_s=unchanged_s, spare_s=spare_s)
            if (step := decision.step) is None:
                return decision.reason + problem
            self._log.info("decided", **asdict(step), why=decision.reason, load=round(shards.load))
        elif not self._is_own and unchanged_s < LEASE_INTERVALS * self._interval_s:
            return f"another scaler has begun to {step.action} {step.shard}"
        elif is_draining and self._policy.needed(shards.load) > len(shards.active):
            await self._abandon()
            step = Step("add", step.shard)
            home = await self._admin.describe()  # the hand-over may just have begun
        elif is_draining and shards.silent:  # the load may have returned
            problem = f"; metrics are missing for {', '.join(shards.silent)}{problem}"
        elif now_s - self._draining_since_s >= self._drain_s:
            self._has_drained.set()
        return await self._advance(step, home) + problem

    async def _advance(self, step: Step, home: ShardDescription) -> str:
        """Claims or renews a step in the map and works on it, or records that it is done."""
        is_done = self._work is not None and self._work.done()
        if self._work is not None and is_done:
            work, self._work = self._work, None
            work.result()
        note = json.dumps(
            {"step": None if is_done else asdict(step), "token": secrets.token_hex(8)}
        )
        if not await self._admin.set_note(note, expected=self._note):
            await self._abandon()
            return "another scaler was faster"
        self._note, self._note_since_s, self._is_own = note, self._clock(), True
        if is_done:
            self._metrics.step_done(step.action)
            return f"done: {step.action} {step.shard}"
        if self._work is None:
            self._has_drained.clear()
            self._work = asyncio.create_task(self._take(step, home))
        return f"in progress: {step.action} {step.shard}"

    async def _take(self, step: Step, home: ShardDescription) -> None:
        """Does what is left of a step. A hand-over that has begun is always finished."""
        name, listed = step.shard, home.map.get(step.shard)
        is_retired = any(shard.name == name for shard in home.retired)
        serves = listed is not None and listed.state is not ShardState.RETIRING
        if step.action == "add" and (serves or not (listed or is_retired)):
            endpoints = listed.addresses if listed else await self._provider.start(name)
            await self._admin.add(name, endpoints)
            return
        if serves:
            await self._admin.drain(name)
            await self._has_drained.wait()
        await self._admin.retire(name)
        await self._provider.stop(name)

    async def _abandon(self) -> None:
        """Stops the work on a step. The step stays in the map."""
        work, self._work = self._work, None
        if work is not None:
            work.cancel()
            await asyncio.gather(work, return_exceptions=True)
