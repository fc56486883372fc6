"""Says what a `RegisterMany` and the event of a run mean: their parts, one after the other."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from itertools import islice

from rendezvous_raft.cluster.core.commands import RegisterBranches, RegisterMany
from rendezvous_raft.cluster.core.events import Event, RunChanged


def parts(command: RegisterMany) -> Iterator[RegisterBranches | None]:
    """Yields each registration as a command with the same id, or None if it was withdrawn."""
    # The command stores each distinct shape, a branch apart from its id, only once.
    branches = (
        replace(command.shapes[number], branch_id=branch_id)
        for branch_id, number in zip(command.branch_ids, command.shape_numbers, strict=True)
    )
    for request_id, count in zip(command.request_ids, command.counts, strict=True):
        own = tuple(islice(branches, count))
        part = RegisterBranches(command.command_id, request_id, own, command.at_ms, command.caller)
        yield part if count else None


def singly(events: Iterable[Event]) -> list[Event]:
    """Returns events with those of each member in place of a run's."""
    return [
        one
        for event in events
        for one in (event.singly() if isinstance(event, RunChanged) else [event])
    ]
