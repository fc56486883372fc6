"""Random expiry, eviction, revival and look-ups, compared with the model after each command."""

from __future__ import annotations

import random

import msgpack
import pytest

from chaos.semantics.late_commands import AT_MS, BRANCHES, REQUESTS, draw_line
from chaos.semantics.lines import command_of, line_of
from chaos.semantics.reference import Reference, differences
from rendezvous_raft.cluster.core import evidence, invariants, snapshot
from rendezvous_raft.cluster.core.machine import StateMachine


@pytest.mark.parametrize(("upgrade_at", "unpacked_max"), [(0, 0), (15, 2)])
def test_the_machine_remembers_what_the_model_does(seed, upgrade_at, unpacked_max, monkeypatch):
    # semantics: T2, T3, T4, T5, T6, T7, N1
    monkeypatch.setattr("rendezvous_raft.cluster.core.model.UNPACKED_MAX", unpacked_max)
    rng = random.Random(seed)
    for _ in range(40):
        machine, reference, lines = StateMachine(), Reference(), []
        capture, captured = snapshot.Capture(machine), list(snapshot.rows(machine.state))
        for step in range(70):
            line = draw_line(rng, is_upgraded=step > upgrade_at)
            if step == upgrade_at:
                line = f"begin-past cluster=c started={AT_MS - 60} lifetime=10 at={AT_MS - 60}"
            elif rng.random() < 0.05:
                line = "pulse 70000"
            lines.append(line)
            command = command_of(line, b"%d" % step, "")
            assert command_of(line_of(command), command.command_id, "") == command
            assert machine.apply(command).result == reference.apply(command), lines
            state, model = machine.state, reference.model
            assert differences(state, model) + invariants.check_basic(state) == [], lines
            for name in REQUESTS:
                assert bool(evidence.doubt_about(state, name)) == model.is_in_doubt(name), lines
            for name in BRANCHES:
                assert evidence.was_closed(state, "", name) == model.was_closed(name), lines
            if step % 10 == 9:
                assert list(capture.rows()) == captured, lines
                captured = list(snapshot.rows(state))
                machine = snapshot.load(msgpack.unpackb(msgpack.packb(captured)))
                capture = snapshot.Capture(machine)


@pytest.mark.parametrize("parts", [1, 3])
def test_members_capture_equal_parts_however_they_got_their_state(seed, parts, monkeypatch):
    """One member reads its parts late. The other one loaded a snapshot, and packs less."""
    rng = random.Random(seed)
    for _ in range(15):
        machine, captures, expected = StateMachine(), [], []
        for step in range(70):
            monkeypatch.setattr("rendezvous_raft.cluster.core.model.UNPACKED_MAX", 1)
            line = draw_line(rng, is_upgraded=step > 15)
            if step == 15:
                line = f"begin-past cluster=c started={AT_MS - 60} lifetime=10 at={AT_MS - 60}"
            machine.apply(command_of(line, b"%d" % step, ""))
            if step % 10 == 9:
                monkeypatch.setattr("rendezvous_raft.cluster.core.model.UNPACKED_MAX", 100)
                other = snapshot.load(
                    msgpack.unpackb(msgpack.packb([*snapshot.rows(machine.state)]))
                )
                captures += [snapshot.PartCapture(machine, n, parts) for n in range(parts)]
                rows = [
                    r for n in range(parts) for r in snapshot.PartCapture(other, n, parts).rows()
                ]
                assert sorted(r[3] for r in rows if r[2:3] == ["request"]) == sorted(
                    other.state.requests
                )
                expected += map(msgpack.packb, rows)
        assert [msgpack.packb(row) for one in captures for row in one.rows()] == expected
