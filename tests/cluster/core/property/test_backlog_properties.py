"""Random evictions and closes: the doubt ends no earlier than the model allows, and it does end."""

from __future__ import annotations

import random
from collections import Counter
from itertools import product

import msgpack
import pytest

from chaos.semantics.late_commands import AT_MS
from chaos.semantics.lines import command_of, line_of
from chaos.semantics.memory import HOUR_MS, ulid
from chaos.semantics.model import NOWHERE, Scope
from chaos.semantics.reference import Reference, core_scope, differences
from rendezvous_raft.cluster.core import backlogs, evidence, invariants, snapshot
from rendezvous_raft.cluster.core.commands import BACKLOGS_VERSION
from rendezvous_raft.cluster.core.machine import StateMachine

SERVICES, TAGS, REGIONS = ("shop", "media"), ("", "a"), ("eu", "us", "ap")
SCOPES = [
    Scope(),
    Scope(("shop",), "ap", dependants=True),
    Scope(("shop",), "ap", "a"),
    *(Scope((service,), region) for service, region in product(SERVICES, ("", *REGIONS))),
]
SHAPES = (*["regions=eu,us,ap"] * 6, "regions=ap", "", "regionless", "regions=ap unmonitored")


class History:
    def __init__(self, rng, room):
        self.rng, self.room, self.now_ms = rng, room, AT_MS
        self.machine, self.reference = StateMachine(), Reference()
        self.lines, self.requests = [], []
        self.apply(f"version {BACKLOGS_VERSION}")
        self.apply("begin-past cluster=c")

    def apply(self, line):
        self.lines.append(f"{line} at={self.now_ms}")
        command = command_of(self.lines[-1], b"%d" % len(self.lines), "")
        assert command_of(line_of(command), command.command_id, "") == command
        assert self.machine.apply(command).result == self.reference.apply(command), self.lines

    def write(self, service, tag, shape, request, late_ms=0):
        self.now_ms += 1
        name = f"{service}-{ulid(self.now_ms - late_ms)}" if late_ms >= 0 else f"b{self.now_ms}"
        self.apply(f"open {name} service={service} tag={tag} {shape} request={request}")
        return name

    def step(self):
        pick, model = self.rng.choice, self.reference.model
        self.now_ms += pick((1, 1, 2_000, 2_000, HOUR_MS))
        kind = pick(("write", "write", "close", "close", "close", "evict", "expire"))
        if kind == "write" or not model.open:
            new = ulid(self.now_ms)
            request = pick((new, new, new, f"chosen-{new}", *self.requests[-2:]))
            self.requests.append(request)
            late_ms = pick((0, 0, 0, 3_000, -1))
            name = self.write(pick(SERVICES), pick(TAGS), pick(SHAPES), request, late_ms)
            self.apply(f"close {name} eu {pick(('in-order', 'in-order', ''))}")
        elif kind == "close":
            name, place = pick([*model.open][-6:])
            place = "all" if place == NOWHERE else place
            how = pick((*[f"{place} in-order"] * 4, place, "all", "all in-order"))
            self.apply(f"close {name} {how}")
        elif kind == "evict":
            self.apply(f"evict idle=0 max={pick((0, 0, 1, 3))} room={self.room}")
        else:
            self.apply(f"expire settled=0 open={pick((0, 10**9))} tombstone={pick((0, 10**9))}")

    def doubts(self):
        """Yields the doubt of each request and scope, and the dropped branches that it concerns."""
        for request, scope in product(dict.fromkeys(self.requests), SCOPES):
            state, model = self.machine.state, self.reference.model
            doubt = evidence.doubt_about(state, request, core_scope(scope), has_written=True)
            yield doubt, model.dropped_in(request, scope)

    def catch_up(self):
        """Closes everything, and lets a much later write of each kind arrive."""
        self.now_ms += 2 * HOUR_MS
        for service, tag, shape in product(SERVICES, TAGS, ("regions=eu,us,ap", "")):
            self.write(service, tag, shape, "last")
        for name, place in list(self.reference.model.open):
            self.apply(f"close {name} {'all' if place == NOWHERE else place} in-order")
        self.apply("evict max=0")


@pytest.mark.slow
@pytest.mark.parametrize("limits", ["none", "no room for hashes", "one tag"])
def test_doubt_covers_what_is_not_proven(seed, limits, monkeypatch, checks_coverage):
    # semantics: T8, T8.1, T9, T9.1
    monkeypatch.setattr("rendezvous_raft.cluster.core.past.KEPT_IDS_MAX", 0)
    if limits == "one tag":
        monkeypatch.setattr(backlogs, "TAGS_MAX", 1)
    rng, counts = random.Random(seed), Counter()
    for _ in range(8):
        history = History(rng, 0 if limits == "no room for hashes" else 10**9)
        model = history.reference.model
        capture = snapshot.Capture(history.machine)
        captured = list(snapshot.rows(history.machine.state))
        for step in range(48):
            history.step()
            if step % 4 < 3:
                continue
            state = history.machine.state
            assert differences(state, model) + invariants.check_basic(state) == [], history.lines
            for doubt, dropped in history.doubts():
                if limits == "one tag":  # tags that share a backlog prove each other
                    unproven = [
                        one
                        for one in dropped
                        if not any(model.is_proven(one._replace(tag=tag)) for tag in TAGS)
                    ]
                else:
                    unproven = [one for one in dropped if not model.is_proven(one)]
                assert doubt or not unproven, history.lines
                assert dropped or not doubt or limits != "none", history.lines
                counts[bool(doubt), bool(dropped)] += 1
            assert list(capture.rows()) == captured, history.lines
            captured = list(snapshot.rows(state))
            history.machine = snapshot.load(msgpack.unpackb(msgpack.packb(captured)))
            assert history.machine.state.size_bytes == state.size_bytes
            capture = snapshot.Capture(history.machine)
        history.catch_up()
        for doubt, dropped in history.doubts():
            if limits == "none":
                is_final = not all(one.is_watched for one in dropped)
                assert doubt == ("evicted" if is_final else None), history.lines
            assert doubt != "catching_up", history.lines
    assert not checks_coverage or (counts[True, True] and counts[False, True])
