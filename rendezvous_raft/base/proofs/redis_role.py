"""Reads what a Redis server says about its replication, and compares two servers.

A primary and its replicas share a *replication id*, which changes in a failover. That id with an
offset is a *position*, which serves as a checkpoint without a write. A proxy may hide the id.
"""

from __future__ import annotations

import re
from typing import NamedTuple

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
    def of(cls, answer: object) -> Role:
        """Reads the answer to `INFO replication`."""
        facts = answer.decode(errors="replace") if isinstance(answer, bytes) else str(answer)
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

    def counts_like(self, primary: Role) -> bool:
        """Returns whether the server is a replica that counts the same bytes as a primary."""
        is_same = self.replication_ids[:1] == primary.replication_ids[:1]
        return bool(self.is_replica and is_same and self.position and primary.position)

    def may_follow(self, primary: Role) -> bool:
        """Returns whether the replication ids allow that the server gets a primary's writes."""
        # A promoted replica keeps the former replication id as its second id. A server that has
        # lost the link to its primary may know only that former id.
        is_related = not set(primary.replication_ids).isdisjoint(self.replication_ids)
        is_same = self.replication_ids[:1] == primary.replication_ids[:1]
        return is_same or (self.is_cut_off and is_related)

    def identity(self, database: int) -> str:
        """Returns the replication id with a database's number, or "" if the server names no id."""
        return f"{self.replication_ids[0]}/{database}" if self.replication_ids else ""
