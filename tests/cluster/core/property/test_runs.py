"""Runs change no result, event or content.

Three machines get the same history of crowds. `together` applies each command as it is, and forms
runs. `apart` gets each registration as a command of its own, so it never has a run. The model knows
nothing of either form.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import msgpack
import pytest
from support.crowds import AT_MS, Crowds

from chaos.semantics.parts import parts, singly
from chaos.semantics.reference import Reference, differences
from rendezvous_raft.cluster.core import commands as c
from rendezvous_raft.cluster.core import hand_over, queries, snapshot
from rendezvous_raft.cluster.core.events import RunChanged
from rendezvous_raft.cluster.core.invariants import check_basic
from rendezvous_raft.cluster.core.machine import StateMachine
from rendezvous_raft.cluster.core.results import BranchesRegistered, Nothing, Reason, Rejected
from rendezvous_raft.cluster.core.runs import Run
from rendezvous_raft.cluster.replication.codec import decode_command, encode_command
from rendezvous_raft.protocol.limits import StateLimits
from rendezvous_raft.protocol.shard_map import HOME, Shard, ShardState


def apply_apart(machine, command):
    """Returns the unusual results, or the result, and the events."""
    if not isinstance(command, c.RegisterMany):
        applied = machine.apply(command)
        return applied.result, list(applied.events)
    unusual, events = [], []
    for place, part in enumerate(parts(command)):
        applied = machine.apply(replace(part, command_id=b"%s/%d" % (command.command_id, place)))
        events += applied.events
        if applied.result != BranchesRegistered(part.request_id, part.branch_ids, False):
            unusual.append((place, applied.result))
    return tuple(unusual), events


def facts(machine):
    state = machine.state
    listed = [queries.branches_for_subscriber(state, one, "us")[0] for one in ("post", "media")]
    return (
        state.revision,
        snapshot.digest(state),
        (state.bytes_of_requests, state.bytes_saved, state.open_by_region),
        [(one.branch_id, one.request_id, one.revision) for some in listed for one in some],
    )


def reloaded(rows, limits):
    return snapshot.load([msgpack.unpackb(msgpack.packb(row)) for row in rows], limits)


def run(seed, seen):
    limits = StateLimits(requests_open_max=40, expire_branches_max=11) if seed % 4 == 3 else None
    together, apart = StateMachine(limits), StateMachine(limits)
    reference = None if limits else Reference()
    crowds, capture = Crowds(seed, apart.state), None
    start = [
        c.ActivateVersion(b"version", 8 + seed % 2),
        c.BeginPast(b"past", "", AT_MS, AT_MS, 10),
    ]
    for step in range(36):
        command = start.pop(0) if start else crowds.draw(b"c%d" % step)
        result = apply_to_both((together, apart), command, seen)
        if reference:
            assert reference.apply(command) == result
        if step % 3 < 2:
            continue
        assert facts(together) == facts(apart)
        assert check_basic(together.state) == []
        assert not reference or differences(together.state, reference.model) == []
        if capture:  # It has the state of three commands ago.
            rows, (digest, part) = list(capture[0].rows()), capture[2:]
            assert list(capture[1].rows()) == part
            loaded = reloaded(rows, limits).state
            assert (snapshot.digest(loaded), check_basic(loaded)) == (digest, [])
            seen[seed % 2, "run" in [row[0] for row in rows]] += 1
            capture[0].close()
            capture[1].close()
        if step == 20:
            together = reloaded(snapshot.rows(together.state), limits)
        of_apart = snapshot.PartCapture(apart, 0, 1)
        captures = snapshot.Capture(together), snapshot.PartCapture(together, 0, 1)
        capture = *captures, snapshot.digest(apart.state), list(of_apart.rows())
        of_apart.close()


def apply_to_both(machines, command, seen):
    """Applies a command with and without runs, and returns the first result."""
    together, apart = machines
    applied = together.apply(decode_command(encode_command(command)))
    result, events = apply_apart(apart, command)
    assert getattr(applied.result, "unusual", applied.result) == result
    assert singly(applied.events) == events
    runs = [one for one in applied.events if isinstance(one, RunChanged)]
    seen.update(tuple(type(event).__name__ for event in one.events) for one in runs)
    return applied.result


@pytest.mark.parametrize(
    "seeds", [range(24), pytest.param(range(24, 1000), marks=pytest.mark.long)]
)
@pytest.mark.timeout(900)
def test_runs_equal_their_members(seeds):
    seen = Counter()
    for seed in seeds:
        try:
            run(seed, seen)
        except AssertionError as error:
            pytest.fail(f"seed {seed}: {error}")
    assert set(seen) >= {
        ("RequestOpened", "BranchOpened"),
        ("RequestOpened", "BranchOpened", "BranchOpened"),
        ("BranchOpened",),
        ("BranchClosed",),
        ("BranchClosed", "RequestSettled"),
        ("RequestExpired",),
    }
    assert seen[1, True], "a snapshot of version 9 has runs"
    assert not seen[0, True], "a member of 0.11.0 can read every snapshot of version 8"


class ShardPair:
    """One shard twice: with runs, and without."""

    def __init__(self, identity, seen):
        self.machines = self.together, self.apart = StateMachine(), StateMachine()
        self.seen, self.commands = seen, 0
        self.apply(c.ActivateVersion, c.RUNS_VERSION)
        self.apply(c.BeginPast, f"{identity:x}", AT_MS, AT_MS, 10)

    def apply(self, make, *fields):
        self.commands += 1
        result = apply_to_both(self.machines, make(b"c%d" % self.commands, *fields), self.seen)
        self.seen.update(getattr(one, "reason", None) for _, one in getattr(result, "unusual", ()))
        return result

    def live(self, crowds, count):
        for _ in range(count):
            self.apply(crowds.draw)
        assert facts(self.together) == facts(self.apart)
        # An id that two shards have used can have expired in one of them.
        assert all("alive and expired" in one for one in check_basic(self.together.state))

    @property
    def has_run(self):
        requests = self.together.state.requests
        return any(isinstance(requests.stored(one), Run) for one in requests)


def retire_a_shard(seed, seen):
    home, shard = ShardPair(1, seen), ShardPair(18, seen)
    states = ShardState.JOINING, ShardState.DRAINING, ShardState.RETIRING
    puts = Shard(HOME, ShardState.ACTIVE, 1), *(Shard("s2", state, 18) for state in states)
    for version, put in enumerate(puts):
        assert home.apply(c.PutShard, version, put, 0) == Nothing()
    assert shard.apply(c.CopyShardMap, home.apart.state.sharding.map, 18) == Nothing()
    # Both count from the same number, so they choose some branch ids twice.
    at_home = Crowds(seed, home.apart.state, (HOME, "s2"))
    at_shard = Crowds(-1 - seed, shard.apart.state, ("s2", "s3", HOME))
    home.live(at_home, 8)
    shard.live(at_shard, 14)
    assert shard.apply(c.SealShard, "s2") == Nothing()
    parts_of = [[*hand_over.parts(one.state, 2000)] for one in shard.machines]
    assert parts_of[0] == parts_of[1]
    seen["hand-over of a run"] += shard.has_run
    seen["adoption beside a run"] += home.has_run
    assert isinstance(shard.apply(at_shard.close), Rejected)
    for part in parts_of[0]:
        assert home.apply(c.AdoptPart, part, AT_MS) == Nothing()
    assert set(shard.together.state.requests) <= set(home.together.state.requests)
    requests = home.together.state.requests
    seen["shared id"] += any(one.doubt for one in requests.values() if "s2" not in one.request_id)
    at_shard.state = home.apart.state
    home.live(at_shard, 10)


@pytest.mark.parametrize("seeds", [range(12), pytest.param(range(12, 400), marks=pytest.mark.long)])
def test_runs_equal_their_members_in_shards_and_across_a_hand_over(seeds):
    seen = Counter()
    for seed in seeds:
        try:
            retire_a_shard(seed, seen)
        except AssertionError as error:
            pytest.fail(f"seed {seed}: {error}")
    assert set(+seen) >= {
        Reason.WRONG_SHARD,
        "hand-over of a run",
        "adoption beside a run",
        "shared id",
        ("BranchClosed", "RequestSettled"),
    }
