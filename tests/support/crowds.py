"""Draws histories in which runs form, change, fall apart and expire."""

from __future__ import annotations

import random

from chaos.semantics.memory import DIGITS, ulid
from rendezvous_raft.cluster.core import batches
from rendezvous_raft.cluster.core import commands as c
from rendezvous_raft.cluster.core.past import ANY_TAG
from rendezvous_raft.protocol.shard_map import HOME, request_id_in
from support.builders import branch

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
    """Draws commands about many similar requests, and now and then an odd one among them.

    The requests name the first of `shards`, and a few name another one.
    """

    def __init__(self, seed, state, shards=(HOME,)):
        self.shards = shards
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

    def new_requests(self, kind):
        rng, (own, *others) = self.rng, self.shards
        kind = "new" if kind == "chosen" and own != HOME else kind  # only a ULID can name a shard
        ids = [self.new_id("", kind) for _ in range(rng.randint(3, 14))]
        names = [rng.choice(others) if others and rng.random() < 0.05 else own for _ in ids]
        return [*map(request_id_in, names, ids)]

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
                request_ids = self.new_requests(kind)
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
