"""Draws commands that let a few requests expire, be evicted, revive and be looked up.

The few ids make the commands meet each other often. Each command is drawn as a line of text, which
`lines.py` turns into a command. A choice that appears several times in a list is more likely.
"""

from __future__ import annotations

import random

from chaos.semantics.lines import command_of
from chaos.semantics.memory import ulid
from rendezvous_raft.cluster.core import batches
from rendezvous_raft.cluster.core.commands import Command, RegisterBranches, RegisterMany
from rendezvous_raft.types import CommandId, RequestId

AT_MS = 1_800_000_000_000
"""The wall clock of the commands. All ids are a little older."""
REQUESTS = ("chosen", ulid(AT_MS - 90), ulid(AT_MS - 50), ulid(AT_MS - 10))
BRANCHES = ("chosen-branch", *(f"late-{ulid(AT_MS - age)}" for age in range(10, 90, 15)))


def draw_line(rng: random.Random, *, is_upgraded: bool, keep: str = "") -> str:
    """Returns the line of a command.

    Args:
        rng: decides which command it is.
        is_upgraded: whether the command may be one that version 3 has added.
        keep: requests that must stay, separated by commas.
    """
    pick = rng.choice
    branch, region = pick(BRANCHES), pick(("eu", "us"))
    request = f"request={pick(REQUESTS)} at={AT_MS}"
    shape = pick(("regions=us", "regions=eu,us", "", "unmonitored", f"parent={pick(BRANCHES)}"))
    lines = [
        *[f"open {branch} service=late {shape} {request}"] * 2,
        "close "
        + " + ".join(f"{one} {pick((region, '', 'all'))}" for one in rng.sample(BRANCHES, 3)),
        f"expire settled=0 open={pick((0, 10**9))} tombstone={pick((0, 10**9))} keep={keep}",
    ]
    if is_upgraded:
        lines += (
            f"look-up {branch} late {request}",
            pick((*[f"announce late {region}"] * 3, f"forget late {pick((region, ''))}")),
            f"evict idle=0 max={pick((0, 1, 5))} keep={keep}",
        )
    return pick(lines)


def draw_command(
    rng: random.Random, command_id: bytes, *, is_upgraded: bool, keep: str = ""
) -> Command:
    """Returns a command. See `draw_line`."""
    line = draw_line(rng, is_upgraded=is_upgraded, keep=keep)
    return command_of(line, CommandId(command_id), RequestId(""))


def draw_many(rng: random.Random, command_id: bytes) -> RegisterMany:
    """Returns a few of the registrations that `draw_command` draws, as one command."""
    registrations: list[RegisterBranches] = []
    count = rng.randint(1, 4)
    while len(registrations) < count:
        command = draw_command(rng, command_id, is_upgraded=False)
        if isinstance(command, RegisterBranches):
            registrations.append(command)
    return batches.merge(
        CommandId(command_id), registrations, at_ms=AT_MS, caller="", bytes_max=2**20
    )
