"""Judges whether a write to Redis is lost. `lost_writes.py` has the rule.

A primary gets a new *replication id* when it is promoted or restarts. A write names that id and its
database: an instrumented one in its origin, and that of a shim in its branch id. A promoted replica
shows the id of its predecessor as its second id. A former primary never shows its successor's.

A write has no session that could end. So only its closed branch, or the end of its server, shows
that it is not still on its way.
"""

from __future__ import annotations

from collections.abc import Collection

from rendezvous_raft.base.proofs.lost_writes import (
    MissingWrite,
    Relation,
    Transaction,
    Verdict,
    judge,
)
from rendezvous_raft.base.proofs.names import checksum, name_of, writer_of


def name_in_redis(replication_id: str, database: object) -> str:
    """Returns the name of a primary for the id of a shim's write."""
    return name_of(replication_id, database)


def examine(
    write: MissingWrite, replication_id: str, predecessors: Collection[str], database: object
) -> Verdict:
    """Returns the verdict on a write that a primary with this id and these predecessors lacks."""

    def took_it(server: str) -> bool:
        if write.origin:  # `tracking/database_identity.py` has the form.
            return write.origin.startswith(f"r.{checksum(server)}.{checksum(str(database))}.")
        return writer_of(write.branch_id).server == name_in_redis(server, database)

    if replication_id and took_it(replication_id):
        return judge(write, Relation.SAME, Transaction.UNKNOWN)
    if any(took_it(one) for one in predecessors if one):
        return judge(write, Relation.SUCCESSOR, Transaction.ENDED)
    return judge(write, Relation.UNKNOWN, Transaction.UNKNOWN)
