"""Records the checkpoints that the writers of real datastores commit."""

from __future__ import annotations

from rendezvous_raft.tracking import checkpoints


def record_primaries(monkeypatch):
    """Returns a list that gets the primary's identity for each checkpoint from now on.

    Reads stop waiting for a replica that still lacks an overdue checkpoint of the same primary. If
    a failover kept the identity, a lost checkpoint would make every healthy replica look stuck.
    """
    primaries, create = [], checkpoints.Checkpoint

    def record(*arguments, **options):
        if (checkpoint := create(*arguments, **options)).branch_id:
            primaries.append(checkpoint.primary)
        return checkpoint

    monkeypatch.setattr(checkpoints, "Checkpoint", record)
    return primaries
