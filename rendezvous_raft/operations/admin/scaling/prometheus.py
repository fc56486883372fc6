"""Reads the load of shards, gateways and monitors from Prometheus."""

from __future__ import annotations

import json
import math
from typing import Any

import aiohttp

from rendezvous_raft.base.settings.urls import hide_passwords

TIMEOUT_S = 10.0
_NODE = "(job, instance)"


class NoMetrics(Exception):
    """Prometheus did not answer a query."""


class Prometheus:
    """Averages loads over a window. What Prometheus does not know is missing, never 0."""

    def __init__(self, url: str, *, window_s: float) -> None:
        self._url = url.rstrip("/")
        self._window = f"{window_s * 1_000:.0f}ms"

    async def shard_loads(self) -> dict[str, float]:
        """Returns the changes per second of each cluster that has a leader, by its identity.

        Every member applies every change. The median leaves out one that replays its log.

        Raises:
            NoMetrics: Prometheus did not answer.
        """
        # The counters of branches do not exist before the first branch.
        idle = f"0 * {self._rate('raft_commands_applied')}"
        registered, closed = self._rate("branches_registered"), self._rate("branches_closed")
        series = await self._query(
            f"quantile by (identity) (0.5, rendezvous_cluster_info * on {_NODE} group_left ()"
            f" (({registered} or {idle}) + ({closed} or {idle}))"
            f" and on {_NODE} rendezvous_raft_has_leader == 1)"
        )
        return {labels.get("identity", ""): value for labels, value in series}

    async def other_loads(self, home_identity: str) -> dict[str, list[float]]:
        """Returns the load of each gateway and monitor with the `cluster` of the home shard.

        Raises:
            NoMetrics: Prometheus did not answer.
        """
        home = f"rendezvous_cluster_info{{identity={json.dumps(home_identity)}}}"
        found = {}
        for role, counter in (("gateway", "grpc_server_handled"), ("monitor", "monitor_closes")):
            own = f'{{role="{role}"}}'
            idle = f"0 * sum by (cluster, job, instance) (up{own} == 1)"
            rate = f"rate(rendezvous_{counter}_total{own}[{self._window}])"
            query = f"(sum by (cluster, job, instance) ({rate}) or {idle}) and on (cluster) {home}"
            found[role] = [value for _, value in await self._query(query)]
        return found

    def _rate(self, counter: str) -> str:
        return f"sum by {_NODE} (rate(rendezvous_{counter}_total[{self._window}]))"

    async def _query(self, query: str) -> list[tuple[dict[str, str], float]]:
        try:
            async with (
                aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(TIMEOUT_S)) as http,
                http.get(f"{self._url}/api/v1/query", params={"query": query}) as response,
            ):
                if response.content_type != "application/json":
                    raise ValueError(f"status {response.status}, and no JSON")
                answer: Any = await response.json()
            # A warning means that a part of the data could not be read.
            if answer["status"] != "success" or answer.get("warnings"):
                raise ValueError(answer.get("error") or answer["warnings"])
            series = [(one["metric"], float(one["value"][1])) for one in answer["data"]["result"]]
        except (aiohttp.ClientError, TimeoutError, ValueError, LookupError, TypeError) as error:
            reason = f"no metrics from {self._url}: {str(error) or type(error).__name__}"
            raise NoMetrics(hide_passwords(reason)) from None
        return [(labels, value) for labels, value in series if math.isfinite(value)]
