"""Runs change no result, event or content.

Three machines get the same history of crowds. `together` applies each command as it is, and forms
runs. `apart` gets each registration as a command of its own, so it never has a run. The model knows
nothing of either form.
"""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import replace

import msgpack
import pytest
from support.builders import branch

from chaos.semantics.memory import DIGITS, ulid
from chaos.semantics.parts import parts, singly
from chaos.semantics.reference import Reference, differences
from rendezvous_raft.core import batches, queries, snapshot
from rendezvous_raft.core import commands as c
from rendezvous_raft.core.events import RunChanged
from rendezvous_raft.core.invariants import check_basic
from rendezvous_raft.core.machine import StateMachine
from rendezvous_raft.core.past import ANY_TAG
from rendezvous_raft.core.results import BranchesRegistered
from rendezvous_raft.protocol.limits import StateLimits
from rendezvous_raft.replication.codec import decode_command, encode_command

AT_MS = 1_800_000_000_000
SHAPES = (
    branch("", "eu", "us"),
    branch("", "eu", "us"),
    branch("", "eu", tag="t"),
    branch("", "eu", "us", service="media"),
    branch("", service="media"),
    branch("", "us", monitored=False),
)
FOREVER_MS = 10**9


class Crowds:
    """Draws commands about many similar requests, and now and then an odd one among them."""

    def __init__(self, seed, state):
        self.rng, self.state, self.number = random.Random(seed), state, 0
        self.crowds, self.columns = [], []

    def new_id(self, prefix, kind):
        self.number += 1
        if kind == "chosen":
            return f"{prefix}c{self.number:05}"
        # Ids from the past meet the ranges of dropped requests.
        time_ms = AT_MS + (self.rng.randrange(self.number) if kind == "old" else self.number)
        tail = "".join(DIGITS[self.number >> 5 * place & 31] for place in range(3))
        return prefix + ulid(time_ms)[:-3] + tail

    def some_of(self, ids):
        rng = self.rng
        start = rng.randrange(len(ids))
        return rng.choice(
            (
                ids,
                ids,
                ids[start:],
                ids[: start + 1],
                rng.sample(ids, rng.randint(1, len(ids))),
                [one for one in ids if one != ids[start]] or ids,
                [*ids, ids[start]],
            )
        )

    def register(self, command_id):
        rng, registrations = self.rng, []
        for _ in range(rng.choice((1, 1, 2))):
            kind = rng.choice(("new", "new", "new", "chosen", "old"))
            if self.crowds and rng.random() < 0.35:
                request_ids = self.some_of(rng.choice(self.crowds[-4:]))
            else:
                request_ids = [self.new_id("", kind) for _ in range(rng.randint(3, 14))]
                if self.crowds and rng.random() < 0.2:
                    request_ids[rng.randrange(3)] = rng.choice(rng.choice(self.crowds))
                self.crowds.append(request_ids)
            shapes = rng.choices(SHAPES, k=rng.choice((1, 1, 1, 2)))
            columns = [[self.new_id(f"{s.service}-", kind) for _ in request_ids] for s in shapes]
            if self.columns and rng.random() < 0.2:
                odd = rng.choice((*rng.choice(self.columns), self.new_id("post-", "chosen")))
                columns[0][rng.randrange(len(request_ids))] = odd
            self.columns += columns
            for request_id, *ids in zip(request_ids, *columns, strict=True):
                branches = tuple(map(batches.with_id, shapes, ids))
                registrations.append(c.RegisterBranches(b"", request_id, branches, 0))
        at_ms, caller = AT_MS + self.number, rng.choice(("", "api"))
        return batches.merge(command_id, registrations, at_ms=at_ms, caller=caller, bytes_max=2**20)

    def close(self, command_id):
        rng = self.rng
        still_open = [ids for ids in self.columns if self.is_open(ids[len(ids) // 2])]
        columns = rng.choices((still_open or self.columns)[-4:], k=rng.choice((1, 1, 2)))
        branch_ids = tuple(one for ids in columns for one in self.some_of(ids))
        region = rng.choice(("eu", "eu", "eu", "us", "us", "us", "ap", ""))
        closes = c.CloseRun(
            branch_ids, region, not region and rng.random() < 0.5, rng.random() < 0.7
        )
        sent = closes if rng.random() < 0.8 else tuple(closes)
        return c.CloseBranches(command_id, sent, AT_MS + self.number, rng.choice(("", "", "ops")))

    def is_open(self, branch_id):
        return branch_id in self.state.branches and self.state.branches[branch_id].open_mask

    def draw(self, command_id):
        rng, chosen = self.rng, self.rng.random()
        if not self.columns or chosen < 0.22:
            return self.register(command_id)
        if chosen < 0.7:
            return self.close(command_id)
        keep = tuple(rng.sample(self.crowds[0] + self.crowds[-1], rng.choice((0, 0, 2))))
        most, tombstone_ms = rng.choice((5, 9, 1000)), rng.choice((0, FOREVER_MS))
        request_id, branch_id = rng.choice(self.crowds[-1]), rng.choice(self.columns[-1])
        open_ms, at_ms = rng.choice((0, FOREVER_MS, FOREVER_MS)), AT_MS + self.number
        return rng.choice(
            (
                *[c.ExpireRequests(command_id, 0, open_ms, tombstone_ms, keep, most)] * 4,
                c.EvictRequests(command_id, 0, keep, rng.choice((0, 2, 6)), tombstone_ms, 10**6),
                c.Pulse(command_id, rng.choice((1, 1, 70_000))),
                c.CoverRegions(command_id, (("post", rng.choice(("us", "ap")), ANY_TAG),), at_ms),
                c.LookUpBranches(
                    command_id, (c.WantedBranch(branch_id, request_id, "post"),), at_ms
                ),
                c.BeginWait(command_id, "lease", request_id, "n1", c.Scope(zone=""), 1000),
            )
        )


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
        applied = together.apply(decode_command(encode_command(command)))
        result, events = apply_apart(apart, command)
        assert getattr(applied.result, "unusual", applied.result) == result
        assert singly(applied.events) == events
        runs = [one for one in applied.events if isinstance(one, RunChanged)]
        seen.update(tuple(type(event).__name__ for event in one.events) for one in runs)
        if reference:
            assert reference.apply(command) == applied.result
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


@pytest.mark.parametrize(
    "seeds", [range(24), pytest.param(range(24, 1000), marks=pytest.mark.long)]
)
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
