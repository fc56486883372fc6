"""Asks a Redis server whether it is a primary, a replica, or a shard of a cluster.

`instrumentor.py` needs the `Role` before a write, because only a primary gets markers.
`checkpoint_writer.py` compares the roles of two servers to find the primary of a replica.

A primary and its replicas share a *replication id*, which changes in a failover. A proxy may hide
that id, refuse INFO, or hang up on it. The role is then empty, and no error is raised.
"""

from __future__ import annotations

import re
from contextlib import suppress as ignore
from typing import Any, NamedTuple

import redis

from rendezvous_raft.instrument.redis.borrowed_connection import BorrowedConnection
from rendezvous_raft.instrument.redis.commands import text
from rendezvous_raft.tracking.backoff import Backoff

_find_replication = re.compile(r"role:slave|connected_slaves:[1-9]|repl_backlog_active:1").search


class Role(NamedTuple):
    """What a server has said about its replication."""

    replication_ids: tuple[str, ...] = ()
    """The server's replication id, and its id before a failover. Empty if it names none."""
    is_replica: bool = False
    is_cut_off: bool = False
    """Whether the server is a replica whose link is down. Its primary may have a newer id."""
    primary: str = ""
    """`host:port` of the server that a replica follows."""
    has_info: bool = False
    """Whether the server answers INFO. A proxy may do that without naming a replication id."""
    is_replicated: bool = False
    """Whether the server is a replica, or has had one lately."""
    is_writable: bool = False
    """Whether the server is a replica that takes writes too."""
    offset: int | None = None
    """How much of its replication id's history the server has. None: it does not say."""

    @classmethod
    async def ask(cls, borrowed: BorrowedConnection) -> Role:
        """Sends `INFO replication`. Returns an empty role if that fails."""
        try:
            return cls.of(await borrowed.ask(("INFO", "replication")))
        except redis.RedisError:
            return cls()

    @classmethod
    def of(cls, answer: Any) -> Role:
        """Reads the answer to `INFO replication`."""
        facts = text(answer)
        ids = [one for one in re.findall(r"master_replid2?:(\w+)", facts) if one.strip("0")]
        kind = "slave" if "role:slave" in facts else "master"
        offset = re.search(rf"\b{kind}_repl_offset:(\d+)", facts)
        return cls(
            replication_ids=tuple(ids),
            is_replica="role:slave" in facts,
            is_cut_off="master_link_status:down" in facts,
            primary=":".join(re.findall(r"master_(?:host|port):(\S+)", facts)),
            has_info="role:" in facts,
            is_replicated=bool(ids and _find_replication(facts)),
            is_writable="slave_read_only:0" in facts,
            offset=int(offset[1]) if offset else None,
        )

    @property
    def is_primary(self) -> bool:
        """Whether the server is known to be a primary. An empty role is neither kind."""
        return bool(self.replication_ids) and not self.is_replica

    @property
    def position(self) -> str:
        """The replication id with the offset, or "" if the server names neither."""
        has_both = self.replication_ids and self.offset is not None
        return f"{self.replication_ids[0]}/{self.offset}" if has_both else ""

    def has_reached(self, position: str) -> bool:
        """Returns whether the server has all that a primary had at a `position`.

        A server's former id does not count: that position may come from a former primary.
        """
        history, _, offset = position.partition("/")
        is_same = self.replication_ids[:1] == (history,)
        return is_same and self.offset is not None and self.offset >= int(offset)

    def identity(self, database: int) -> str:
        """Returns the replication id with a database's number, or "" if the server names no id."""
        return f"{self.replication_ids[0]}/{database}" if self.replication_ids else ""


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
        loss, role = borrowed.loss, await Role.ask(borrowed)
        # After a timeout of a server that supports INFO, a second attempt would only wait again.
        is_frozen = self._has_answered and isinstance(borrowed.loss, redis.TimeoutError)
        has_info_broken_connection = borrowed.loss is not loss
        if has_info_broken_connection and not is_frozen:
            loss = borrowed.loss
            with ignore(redis.RedisError):
                await borrowed.ask(("PING",))
            if borrowed.loss is loss:  # The new connection has survived the PING.
                role = await Role.ask(borrowed)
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
