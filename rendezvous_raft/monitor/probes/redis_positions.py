"""The positions of Redis: a replication id with an offset. See `monitor/positions.py`."""

from __future__ import annotations

from collections.abc import Sequence

from rendezvous_raft.base.proofs.redis_role import Role
from rendezvous_raft.monitor.ports import ProbeError
from rendezvous_raft.monitor.positions import Positions, Undecided, changed
from rendezvous_raft.monitor.probes.redis import RedisProbe, RedisServer


class RedisPositions(Positions[RedisServer, Role]):
    """Compares the servers of a probe with the primary at `url`."""

    def __init__(self, url: str, probe: RedisProbe) -> None:
        super().__init__(RedisServer(url), probe.places)
        self._reads_primary = probe.primary

    async def _compare(self) -> bool:
        primary, are_usable = await self._role_of_primary(), True
        for server in await self._servers():
            try:
                role = await server.role()
            except ProbeError as error:
                raise self._undecided(error) from error
            if self._counts(role, primary):
                continue
            are_usable = False
            if role.is_cut_off:  # It gets the primary's id when it connects.
                raise Undecided(f"{server.name} is not connected to its primary")
            if role.replication_ids and primary.replication_ids and not role.may_follow(primary):
                raise ProbeError(f"{self._primary.name}: {server.name} does not follow it")
        return are_usable

    async def _position(self) -> Role:
        return await self._role_of_primary()

    async def _reached_by(self, server: RedisServer, wanted: Sequence[Role]) -> list[bool]:
        role = await server.role()
        if not all(self._counts(role, one) for one in wanted):
            raise changed(server.name)
        # A replica keeps the id of its former primary until it has connected to the next one.
        return [not role.is_cut_off and role.has_reached(one.position) for one in wanted]

    async def _role_of_primary(self) -> Role:
        if (role := await self._primary.role()).is_replica:
            raise ProbeError(f"{self._primary.name} is a replica")
        return role

    def _counts(self, role: Role, primary: Role) -> bool:
        # A proxy may send INFO to the primary and reads to a replica, so only the settings can tell
        # that readers use the primary.
        is_same = role.is_primary and role.position and role.may_follow(primary)
        return role.counts_like(primary) or bool(self._reads_primary and is_same)
