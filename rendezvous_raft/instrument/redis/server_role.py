"""Asks a Redis server whether it is a primary, a replica, or a shard of a cluster.

`instrumentor.py` needs the `Role` before a write, because only a primary gets markers.
`checkpoint_writer.py` compares the roles of two servers to find the primary of a replica.

A proxy may refuse INFO, or hang up on it. The role is then empty, and no error is raised.
"""

from __future__ import annotations

from contextlib import suppress as ignore

import redis

from rendezvous_raft.base.proofs.redis_role import Role
from rendezvous_raft.instrument.redis.borrowed_connection import BorrowedConnection
from rendezvous_raft.instrument.redis.commands import text
from rendezvous_raft.tracking.backoff import Backoff


async def role_of(borrowed: BorrowedConnection) -> Role:
    """Sends `INFO replication`. Returns an empty role if that fails."""
    try:
        return Role.of(await borrowed.ask(("INFO", "replication")))
    except redis.RedisError:
        return Role()


class RoleQuery:
    """Asks one address for its `Role`, unless a proxy there refuses INFO by hanging up.

    A failover or a restart ends connections too. So a lost connection counts as a refusal only if
    the address has never answered INFO, and a second connection answers PING but not INFO.
    """

    def __init__(self) -> None:
        self._backoff, self._has_answered = Backoff(), False

    async def ask(self, borrowed: BorrowedConnection) -> Role:
        """Returns the server's role, or an empty role if INFO fails. May reconnect."""
        if self._backoff.is_active:
            return Role()
        # `borrowed.loss` is the error that last broke the connection. If it changes, the latest
        # command has broken the connection.
        loss, role = borrowed.loss, await role_of(borrowed)
        # After a timeout of a server that supports INFO, a second attempt would only wait again.
        is_frozen = self._has_answered and isinstance(borrowed.loss, redis.TimeoutError)
        has_info_broken_connection = borrowed.loss is not loss
        if has_info_broken_connection and not is_frozen:
            loss = borrowed.loss
            with ignore(redis.RedisError):
                await borrowed.ask(("PING",))
            if borrowed.loss is loss:  # The new connection has survived the PING.
                role = await role_of(borrowed)
                if borrowed.loss is not loss and not self._has_answered:
                    self._backoff.note_refusal()
        if role.has_info:
            self._has_answered = True
            self._backoff.note_success()
        return role


def is_cross_slot(answer: object) -> bool:
    """Returns whether an answer is a cluster's refusal of keys that may be on several servers."""
    return isinstance(answer, redis.ResponseError) and "same slot" in str(answer)


async def is_only_shard(borrowed: BorrowedConnection) -> bool:
    """Returns whether a server in cluster mode replicates all keys in one order.

    A proxy can present several shards as one, and a counter on one of them proves nothing about
    another, whatever its hash tag. So the server must also name one replication id. A real
    node stays safe when the cluster grows, because it refuses the keys of other shards.
    """
    try:
        await borrowed.send([("INFO", "replication"), ("CLUSTER", "INFO")])
        role, cluster = await borrowed.receive(2)  # The text of a refusal has neither fact.
    except redis.RedisError:
        return False
    return bool(Role.of(role).replication_ids) and "cluster_size:1" in text(cluster).split()
