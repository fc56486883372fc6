"""Random monitors come and go while branches open, close and expire. The model must agree."""

from __future__ import annotations

import random
from collections import Counter

import msgpack
import pytest

from chaos.semantics.late_commands import AT_MS, BRANCHES, REQUESTS
from chaos.semantics.lines import command_of, line_of
from chaos.semantics.model import Scope
from chaos.semantics.reference import Reference, core_scope, differences
from rendezvous_raft.cluster.core import evidence, invariants, queries, snapshot
from rendezvous_raft.cluster.core.machine import StateMachine
from rendezvous_raft.cluster.node import oversights

REGIONS = ("ap", "eu", "us")
SCOPES = [
    Scope(services, region)
    for services in ((), ("late",), ("Late",), ("other",))
    for region in ("", "ap", "us", "US")
]


def draw(rng):
    pick = rng.choice
    branch, region, at = pick(BRANCHES), pick(REGIONS), f"at={AT_MS}"
    # One request for each branch, so that a repetition is often a retry.
    request = f"request={REQUESTS[BRANCHES.index(branch) % len(REQUESTS)]} {at}"
    shape = pick(("regions=us", "regions=us", "", "", "regions=eu,US tag=t", "unmonitored"))
    closes = (f"{one} {pick((*REGIONS, *REGIONS, '', 'all'))}" for one in rng.sample(BRANCHES, 3))
    return pick(
        (
            *[f"open {branch} service={pick(('late', 'late', 'Late'))} {shape} {request}"] * 4,
            *["close " + " + ".join(closes)] * 3,
            *[f"cover late {region} {pick('**t')} {at}"] * 3,
            *[f"look-up {branch} late {request}"] * 2,
            *["pulse 35000"] * 2,
            pick((f"announce late {region}", f"forget late {pick((region, region, ''))}")),
            pick((f"expire settled=0 tombstone={pick((0, 10**9))}", "evict idle=0 max=1")),
        )
    )


@pytest.mark.parametrize("unpacked_max", [0, 100])
def test_no_wait_in_a_covered_region_ends_without_its_monitor(
    seed, unpacked_max, monkeypatch, checks_coverage
):
    # semantics: A1, A2, A2.1, A3, A4, A5, A6, N4, N5
    monkeypatch.setattr("rendezvous_raft.cluster.core.model.UNPACKED_MAX", unpacked_max)
    rng, seen = random.Random(seed), Counter()
    for _ in range(12):
        machine, reference, lines = StateMachine(), Reference(), []
        capture, captured = snapshot.Capture(machine), list(snapshot.rows(machine.state))
        for step in range(60):
            line = ("version 8", "begin-past cluster=c")[step] if step < 2 else draw(rng)
            lines.append(line)
            command = command_of(line, b"%d" % step, "")
            assert command_of(line_of(command), command.command_id, "") == command
            before, listed = invariants.History(machine.state), dict(reference.model.branches)
            assert machine.apply(command).result == reference.apply(command), lines
            state, model = machine.state, reference.model
            broken = invariants.check_basic(state) + invariants.check_delta(before, state)
            assert differences(state, model) + broken == [], lines
            seen["narrowed"] += any(model.branches.get(k, v) != v for k, v in listed.items())
            compare_waits(state, model, rng.sample(SCOPES, 4), seen, lines)
            if step % 10 == 9:
                assert list(capture.rows()) == captured, lines
                captured = list(snapshot.rows(state))
                machine = snapshot.load(msgpack.unpackb(msgpack.packb(captured)))
                capture = snapshot.Capture(machine)
    if checks_coverage:
        assert all(seen[one] for one in ("narrowed", "overlooked", "doubted", "released")), seen


def compare_waits(state, model, scopes, seen, lines):
    for name in REQUESTS:
        request = state.requests.get(name)
        for scope in scopes:
            asked = core_scope(scope)
            if request is None:
                doubt = evidence.doubt_about(state, name, asked)
                assert bool(doubt) == bool(model.dropped_in(name, scope) or model.is_in_doubt(name))
                seen["doubted"] += bool(doubt)
                continue
            found = [branch.branch_id for branch in oversights.overlooked(state, request, asked)]
            assert found == model.overlooked(name, scope), (lines, name, scope)
            seen["overlooked"] += bool(found)
            if not found and not queries.is_blocked(state, request, asked):
                seen["released"] += check_evidence(model, name, scope)


def check_evidence(model, request, scope):
    """States the promise without the rules, and returns for how many branches it has checked it."""
    count = 0
    for branch in model.of(request):
        is_covered = scope.region in model.memory.covering(branch.service, branch.tag)
        if is_covered and branch.monitored and branch.name not in model.withdrawn:
            search = model.memory.searches.get(branch.name)
            is_closed = scope.region in branch.regions and not model.is_open_in(
                branch, scope.region
            )
            is_found = is_closed or (search is not None and scope.region in search.found)
            used = {one.service for one in model.of(request)}
            is_other = scope.services == ("Late",) and "Late" in used
            is_by_hand = any(not b.monitored for _, b in model.branches.values())
            assert is_found or is_other or (is_by_hand and scope.services == ("Late",))
            count += 1
    return count
