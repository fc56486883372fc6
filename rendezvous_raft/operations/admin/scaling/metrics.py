"""Defines the metrics of a scaler, and its status pages."""

from __future__ import annotations

import math
import os
from collections.abc import Callable

from aiohttp import web

from rendezvous_raft.base.observability.metrics import CONTENT_TYPE, MetricsRegistry
from rendezvous_raft.operations.admin.scaling.ceilings import Ceilings
from rendezvous_raft.operations.admin.scaling.policy import Shards


class ScalerMetrics:
    """What a scaler sees and does. A value that it does not know is not a number."""

    def __init__(self, registry: MetricsRegistry, ceilings: Ceilings, *, target: float) -> None:
        ceiling = registry.gauge(
            "scaler_ceiling", "The most that a shard, gateway or monitor does per second.", ["kind"]
        )
        for kind, value in ceilings.by_kind.items():
            ceiling.labels(kind).set(value)
        registry.gauge("scaler_target", "The share of its ceiling that each should use.").set(
            target
        )
        self._load = registry.gauge(
            "scaler_shard_load", "Branches registered and closed per second.", ["shard"]
        )
        self._active = registry.gauge("scaler_shards_active", "Shards that get new requests.")
        self._needed = registry.gauge(
            "scaler_shards_needed", "Shards that the load needs, from the minimum to the maximum."
        )
        self._steps = registry.counter("scaler_steps", "Steps that were finished.", ["action"])
        self._failures = registry.counter(
            "scaler_failures", "Times that reading the map or taking a step failed."
        )
        for action in ("add", "retire"):
            self._steps.labels(action)
        self._forget()

    def show(self, shards: Shards, *, needed: int) -> None:
        """Records what an evaluation has found."""
        self._load.clear()
        for name, load in shards.loads.items():
            self._load.labels(name).set(math.nan if load is None else load)
        self._active.set(len(shards.active))
        self._needed.set(math.nan if shards.silent else needed)

    def step_done(self, action: str) -> None:
        """Counts a step."""
        self._steps.labels(action).inc()

    def failed(self) -> None:
        """Counts a failure. What the last evaluation has found may be outdated."""
        self._failures.inc()
        self._forget()

    def _forget(self) -> None:
        self._load.clear()
        self._active.set(math.nan)
        self._needed.set(math.nan)


def status_pages(registry: MetricsRegistry, doing: Callable[[], str]) -> web.Application:
    """Returns the application with /metrics, /livez, /readyz and /statusz."""

    async def metrics(_request: web.Request) -> web.Response:
        return web.Response(body=registry.render(), headers={"Content-Type": CONTENT_TYPE})

    async def status(_request: web.Request) -> web.Response:
        return web.json_response({"pid": os.getpid(), "doing": doing()})

    application = web.Application(client_max_size=1024)
    application.router.add_get("/metrics", metrics)
    for path in ("/livez", "/readyz", "/statusz"):
        application.router.add_get(path, status)
    return application
