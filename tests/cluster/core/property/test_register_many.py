"""`RegisterMany` does what its parts do one after the other, on the quick path and the slow one.

Two state machines get the same history. `together` applies each `RegisterMany`, and `apart` applies
its parts as single commands. Their results, events and states must be equal.
"""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import replace

import msgpack
import pytest
from support.builders import branch

from chaos.semantics.late_commands import AT_MS, BRANCHES, REQUESTS, draw_command, draw_many
from chaos.semantics.memory import ulid
from chaos.semantics.parts import parts, singly
from chaos.semantics.reference import Reference, differences
from rendezvous_raft.cluster.core import batches, snapshot
from rendezvous_raft.cluster.core import commands as c
from rendezvous_raft.cluster.core.invariants import check_basic
from rendezvous_raft.cluster.core.machine import StateMachine
from rendezvous_raft.cluster.core.results import Applied, BranchesRegistered, Reason
from rendezvous_raft.cluster.core.shards import Sharding
from rendezvous_raft.cluster.replication.codec import decode_command, encode_command
from rendezvous_raft.protocol.limits import StateLimits
from rendezvous_raft.protocol.shard_map import request_id_in

BEGIN = c.ActivateVersion(b"activate", 6), c.BeginPast(b"past", "", AT_MS - 60, AT_MS - 60, 10)
SMALL = StateLimits(requests_open_max=7, branches_per_request_max=2, regions_per_branch_max=1)
FOREIGN = request_id_in("s2", ulid(AT_MS))


def draw_registrations(rng, step):
    """Returns the parts of one random command.

    Half of the commands have only new branches without parents, as most commands in a real log do.
    The others reuse ids, so that some parts are refused.
    """
    is_plain, registrations = rng.random() < 0.5, []
    for place in range(rng.randint(1, 4)):
        known = (*REQUESTS, FOREIGN, f"r{step}.0", f"r{step - 1}.0")
        request_id = f"r{step}.{place}" if rng.random() < 0.5 else rng.choice(known)
        taken = (*BRANCHES, f"b{step}.0.0", f"b{step - 1}.0.0")
        branches = tuple(
            branch(
                f"b{step}.{place}.{at}" if is_plain or rng.random() < 0.7 else rng.choice(taken),
                *rng.choice(((), ("eu",), ("eu",), ("eu",), ("eu", "us"))),
                service=rng.choice(("late", "late", "other")),
                parent="" if is_plain or rng.random() < 0.85 else rng.choice(taken),
                **rng.choice(({}, {}, {"locator": b"k"}, {"tag": "t"}, {"monitored": False})),
            )
            for at in range(rng.choice((1, 1, 1, 2, 3)))
        )
        registrations += [c.RegisterBranches(b"", request_id, branches, 0)] * rng.choice(
            (1,) if is_plain else (1, 1, 1, 2)
        )
    return registrations


def merged(registrations, command_id=b"c", caller="", bytes_max=2**20):
    return batches.merge(command_id, registrations, at_ms=AT_MS, caller=caller, bytes_max=bytes_max)


def found_by_look_up(branch_id, step):
    """Yields the commands with which a monitor finds a branch before its registration."""
    yield c.AnnounceNames(b"announce", (("late", "eu"), ("late", "us")))
    yield c.LookUpBranches(b"look", (c.WantedBranch(branch_id, "chosen", "late"),), AT_MS)
    yield c.CloseBranches(b"found%d" % step, (c.Close(branch_id, "eu"),), AT_MS)


def reloaded(machine):
    """Returns the machine after a round trip through a snapshot."""
    rows = [msgpack.unpackb(msgpack.packb(row)) for row in snapshot.rows(machine.state)]
    return snapshot.load(rows, machine.limits)


def content(machine):
    """Returns the state without the remembered results, of which `apart` has one for each part."""
    capture = snapshot.Capture(machine)
    rows = [row for row in capture.content() if row[0] != "result"]
    capture.close()
    return machine.revision, rows


def compare(together, apart, command, seen):
    """Applies a command to both machines, and compares them. `seen` counts the outcomes."""
    applied = together.apply(decode_command(encode_command(command)))
    unusual, events = dict(applied.result.unusual), []
    for place, part in enumerate(parts(command)):
        own_id = b"%s/%d" % (command.command_id, place)
        expected = apart.apply(replace(part, command_id=own_id) if part else c.Barrier(own_id))
        assert applied.result.first + place == expected.revision
        events += expected.events
        if part:
            ids = tuple(one.branch_id for one in part.branches)
            result = unusual.pop(place, BranchesRegistered(part.request_id, ids, False))
            assert result == expected.result
            seen[getattr(result, "reason", None) or result.already_existed] += 1
    assert not unusual
    assert applied.revision == apart.revision
    assert singly(applied.events) == events
    seen.update(type(event).__name__ for event in applied.events)
    return applied


def run(seed, seen):
    """Runs one random history. The seed also chooses the limits, the version and the sharding."""
    rng = random.Random(seed)
    has_past = seed % 5 > 0
    machines = [StateMachine(SMALL if seed % 3 == 0 else None) for _ in range(2)]
    for machine in machines:
        for command in BEGIN if has_past else BEGIN[:1]:
            machine.apply(command)
        if seed % 4 == 0:
            machine.state.sharding = Sharding(sealed_at=int(seed % 16 == 0))
    together, apart = machines
    for step in range(12):
        for number in range(3):
            other = draw_command(rng, b"o%d.%d" % (step, number), is_upgraded=has_past)
            assert together.apply(other) == apart.apply(other)
        command = merged(draw_registrations(rng, step), b"m%d" % step, rng.choice(("", "api")))
        if has_past and rng.random() < 0.15:
            for other in found_by_look_up(rng.choice(command.branch_ids), step):
                assert together.apply(other) == apart.apply(other)
        if rng.random() < 0.3:
            command = batches.without(command, rng.randrange(len(command.counts)))
        applied = compare(together, apart, command, seen)
        assert check_basic(together.state) == []
        if rng.random() < 0.15:
            digest, together = snapshot.digest(together.state), reloaded(together)
            assert snapshot.digest(together.state) == digest
        if rng.random() < 0.3:  # A repeated command gets its first result, and changes nothing.
            revision = apart.apply(c.Barrier(b"again")).revision
            assert together.apply(command) == Applied(revision, applied.result)
        assert content(together) == content(apart)


def test_a_command_with_several_registrations_equals_its_parts():
    seen = Counter()
    for seed in range(60):
        try:
            run(seed, seen)
        except AssertionError as error:
            error.add_note(f"seed {seed}")
            raise
    reasons = "limit wrong_shard request_expired branch_expired branch_conflict parent_unknown"
    wanted = [Reason[name.upper()] for name in (*reasons.split(), "parent_of_other_request")]
    wanted += [True, False, "RequestOpened", "BranchOpened", "LookUpEnded", "BranchClosed"]
    assert [case for case in wanted if not seen[case]] == []


def test_it_follows_the_model():
    for seed in range(20):
        rng, machine, reference = random.Random(seed), StateMachine(), Reference()
        commands = [*BEGIN]
        for step in range(30):
            commands.append(draw_command(rng, b"o%d" % step, is_upgraded=True))
            commands += [draw_many(rng, b"m%d" % step)] * rng.choice((0, 1, 1, 2))
        for command in commands:
            assert machine.apply(command).result == reference.apply(command), (seed, command)
        assert differences(machine.state, reference.model) == []
        assert machine.revision == reference.model.revision


@pytest.mark.parametrize("bytes_max", [1, 150, 2**20])
def test_a_merge_keeps_the_first_registrations_whole(bytes_max):
    for seed in range(30):
        registrations = draw_registrations(random.Random(seed), 1)
        command = merged(registrations, bytes_max=bytes_max)
        count = {1: 1, 2**20: len(registrations)}.get(bytes_max, len(command.counts))
        expected = [replace(one, command_id=b"c", at_ms=AT_MS) for one in registrations[:count]]
        assert list(parts(command)) == expected
        assert set(command.shape_numbers) == set(range(len(command.shapes)))
        assert list(parts(batches.without(command, 0))) == [None, *expected[1:]]
