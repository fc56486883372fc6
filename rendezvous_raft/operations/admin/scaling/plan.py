"""Computes how many shards, gateways and monitors the present load needs."""

from __future__ import annotations

from rendezvous_raft.client.shard_admin import ShardAdmin
from rendezvous_raft.operations.admin.failures import OperationFailed
from rendezvous_raft.operations.admin.scaling.ceilings import UNITS, Ceilings
from rendezvous_raft.operations.admin.scaling.policy import Shards, instances
from rendezvous_raft.operations.admin.scaling.prometheus import NoMetrics, Prometheus
from rendezvous_raft.operations.admin.scaling.scaler import shards_of
from rendezvous_raft.operations.admin.target import Target
from rendezvous_raft.types import identity_text


async def plan_needs(
    nodes: Target, source: Prometheus, ceilings: Ceilings, share: float
) -> tuple[Shards, list[dict[str, object]]]:
    """Returns the load of the shards, and a row for each kind of instance. Changes nothing.

    Each instance should use `share` of its ceiling. A figure that is not known is None.

    Raises:
        OperationFailed: Prometheus does not answer.
    """
    home = await ShardAdmin(nodes.connect, nodes.endpoints).describe()
    try:
        shards = shards_of(home, await source.shard_loads())
        others = await source.other_loads(identity_text(home.identity))
    except NoMetrics as error:
        raise OperationFailed(str(error), next_step="check --prometheus") from None
    found = {"shard": (len(shards.active), None if shards.silent else shards.load)}
    found |= {kind: (len(loads), sum(loads) if loads else None) for kind, loads in others.items()}
    needs: list[dict[str, object]] = []
    for kind, (running, load) in found.items():
        ceiling = ceilings.by_kind.get(kind)
        needed = None if load is None or ceiling is None else instances(load, ceiling, share)
        figures = {"load": load, "ceiling": ceiling, "running": running, "needed": needed}
        needs.append({"kind": kind, "unit": f"{UNITS[kind]}/s", **figures})
    return shards, needs
