"""The log, the state and snapshots keep every field of a branch, a close and a wait's scope.

A new field fails here until each of them carries it. See "Add a field" in core/DESIGN.md.
"""

from __future__ import annotations

from dataclasses import replace

import msgpack
import pytest
from core_builders import Log
from support.field_variants import BRANCH, BRANCH_FIELDS, CLOSE, SCOPE, names_of, read_as, variant

from rendezvous_raft.cluster.core import batches, hand_over, model, snapshot
from rendezvous_raft.cluster.core import commands as c
from rendezvous_raft.cluster.core.results import Reason
from rendezvous_raft.cluster.replication import codec
from rendezvous_raft.protocol.shard_map import ANY_REQUEST, HOME, Shard, ShardState, request_id_in

REQUEST = request_id_in("s2", ANY_REQUEST)


class EncodedLog(Log):
    """Applies each command as a follower does: from its bytes."""

    def apply(self, command):
        decoded = codec.decode_command(codec.encode_command(command))
        assert decoded == command
        return super().apply(decoded)


@pytest.fixture(params=BRANCH_FIELDS)
def branches(request):
    """Returns two branches that differ in one field. A cache that ignores it would mix them up."""
    changed = variant(BRANCH, request.param)
    if request.param == "regions":  # both must be regional
        return replace(changed, branch_id=BRANCH.branch_id, regions=("eu",)), changed
    return BRANCH, changed


def stored(machine):
    return tuple(read_as(c.NewBranch, one) for one in machine.state.requests[REQUEST].branches)


def restarted(machine):
    return snapshot.load(msgpack.unpackb(msgpack.packb(list(snapshot.rows(machine.state)))))


def batch_of(branches, bytes_max=10_000):
    parts = [c.RegisterBranches(b"", REQUEST, (new,), 0) for new in branches]
    return batches.merge(b"batch", parts, at_ms=0, caller="", bytes_max=bytes_max)


def test_a_batch_keeps_the_field(branches):
    log = EncodedLog()
    log.apply(batch_of(branches))
    assert stored(log.machine) == branches


def test_a_numbered_branch_keeps_the_field(branches):
    log = EncodedLog()
    log.add(branches[0], request_id=REQUEST)
    log.apply(c.RegisterNumbered(b"numbered", REQUEST, "n1", branches[1:], 0))
    assert replace(stored(log.machine)[1], branch_id="changed") == branches[1]


def test_a_retry_with_another_value_is_a_conflict(branches):
    log = Log()
    log.add(*branches)
    assert log.add(*branches).result.already_existed
    retry = replace(branches[0], branch_id="changed")
    assert log.add(retry).result.reason is Reason.BRANCH_CONFLICT


@pytest.mark.parametrize("writer", ["", "shop"])
@pytest.mark.parametrize("stage", ["open", "settled", "packed"])
def test_the_state_and_its_snapshot_keep_the_field(branches, stage, writer, monkeypatch):
    monkeypatch.setattr(model, "UNPACKED_MAX", 0 if stage == "packed" else 10)
    log = EncodedLog()
    # With this request first, what similar branches share comes from the changed branch.
    log.add(replace(branches[1], branch_id="earlier", parent_branch_id=""))
    log.apply(c.RegisterBranches(b"both", REQUEST, branches, 0, writer))
    if stage != "open":
        log.close_many(*(c.Close(one, all_regions=True) for one in log.machine.state.branches))
    state, again = log.machine.state, restarted(log.machine)
    assert isinstance(state.requests.stored(REQUEST), tuple) == (stage == "packed")
    assert stored(log.machine) == stored(again) == branches
    earlier = [read_as(c.NewBranch, one.branches["earlier"]) for one in (state, again.state)]
    assert earlier == [*log.commands[0].branches] * 2


def test_a_retiring_shard_hands_the_field_over(branches):
    home, shard = EncodedLog(), EncodedLog()
    for identity, log in ("1", home), ("2", shard):
        log.activate(codec.COMMAND_VERSION)
        log.begin_past(identity)
    steps = [Shard("s2", ShardState[state], 2, ()) for state in ("JOINING", "DRAINING", "RETIRING")]
    for version, step in enumerate([Shard(HOME, ShardState.ACTIVE, 1, ()), *steps]):
        home.apply(c.PutShard(home.command_id(), version, step, 0))
    shard.apply(c.CopyShardMap(b"map", home.machine.state.sharding.map, 2))
    shard.add(*branches, request_id=REQUEST)
    shard.apply(c.SealShard(b"seal", "s2"))
    (part,) = hand_over.parts(shard.machine.state)
    home.machine.apply(c.AdoptPart(b"adopt", part, 0))
    assert stored(home.machine) == branches


@pytest.mark.parametrize(
    "name", [name for name in BRANCH_FIELDS if isinstance(getattr(BRANCH, name), str | bytes)]
)
def test_the_length_of_the_field_counts_towards_the_limits(name):
    short = variant(BRANCH, name)
    long = replace(short, **{name: getattr(short, name) * 200})
    assert [len(batch_of((BRANCH, one), 400).counts) for one in (short, long)] == [2, 1]
    sizes = []
    for new in short, long:
        log = Log()
        log.add(BRANCH, replace(BRANCH, branch_id=BRANCH.branch_id * 200), new)
        sizes.append(log.machine.state.size_bytes)
    assert sizes[1] - sizes[0] >= 200


@pytest.mark.parametrize("name", names_of(c.Close))
def test_the_log_keeps_the_field_of_a_close(name):
    command = c.CloseBranches(b"c", (CLOSE, variant(CLOSE, name)), 0)
    assert codec.decode_command(codec.encode_command(command)) == command


@pytest.mark.parametrize("name", names_of(c.Scope))
def test_a_lease_and_its_snapshot_keep_the_field_of_a_scope(name):
    log, scope = EncodedLog(), variant(SCOPE, name)
    log.begin_wait("lease", scope)
    assert restarted(log.machine).state.leases["lease"].scope == scope
