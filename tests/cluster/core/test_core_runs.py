"""Cases of runs that `property/test_runs.py` draws too rarely."""

from __future__ import annotations

from core_builders import Log, branch

from rendezvous_raft.cluster.core import batches, queries, snapshot
from rendezvous_raft.cluster.core.commands import RUNS_VERSION, CloseBranches, CloseRun
from rendezvous_raft.cluster.core.invariants import check_basic


def test_a_snapshot_keeps_the_queue_of_a_run_that_was_closed_in_another_order():
    log = Log()
    log.activate(RUNS_VERSION)
    requests, branches = ("r1", "r2", "r3", "r4"), ("b1", "b2", "b3", "b4")
    shapes = (branch("", "eu", "us"),)
    log.apply(batches.of_run(b"open", requests, branches, shapes, at_ms=0, caller=""))
    log.apply(CloseBranches(b"close", CloseRun(branches[::-1], "eu"), 0))
    state = snapshot.load(snapshot.rows(log.machine.state)).state
    listed, _ = queries.branches_for_subscriber(state, "post", "us")
    assert tuple(one.branch_id for one in listed) == branches
    assert check_basic(state) == []
