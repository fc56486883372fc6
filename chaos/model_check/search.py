"""Visits the states of a model breadth first, so the first violation has a shortest trace.

The search begins after the model's *opening*, a fixed sequence of events that elects a leader and
sets up the situation to explore.
"""

from __future__ import annotations

import gc
from collections import deque
from dataclasses import dataclass

from chaos.model_check.cluster import Cluster, Move, State
from chaos.model_check.invariants import Violation
from chaos.model_check.member import read_message
from chaos.model_check.models import First, Model
from chaos.model_check.wording import describe_event, describe_member

STATES_MAX = 10_000_000
"""Ends a search before it needs more than a few GB of memory."""
_OPENING_STEPS_MAX = 1_000
"""Members that exchange more messages after one event will never be quiet."""


class Incomplete(Exception):
    """The search could not cover its model, so it proves nothing."""


@dataclass(frozen=True, slots=True)
class Result:
    """The outcome of a search."""

    states: int
    happened: set[str]
    """The names of the events that the rules carried out."""
    violation: Violation | None
    trace: list[str]
    """The members at the start, and then the steps to the violation."""


def check(model: Model, states_max: int = STATES_MAX) -> Result:
    """Searches a model until an invariant fails, or until no state is left.

    Raises:
        Incomplete: the model has too many states, or the rules cannot play its opening.
    """
    collects = gc.isenabled()
    gc.disable()  # the collector would scan all states again and again, and free none
    try:
        return _Search(model).run(states_max)
    finally:
        if collects:
            gc.enable()


class _Search:
    def __init__(self, model: Model) -> None:
        self._model = model
        self._cluster = Cluster(model)
        self._steps: list[tuple[State, Move]] = []
        """The steps that lead to a violation, each with the state before it."""
        self._parents: dict[State, State | None] = {}

    def run(self, states_max: int) -> Result:
        state = self._cluster.start()
        try:
            for first in (First("campaign", "a", self._model.names), *self._model.opening):
                state = self._play(state, first)
            self._explore(state, states_max)
        except Violation as violation:
            return Result(len(self._parents), self._cluster.happened(), violation, self._trace())
        return Result(len(self._parents), self._cluster.happened(), None, [])

    def _play(self, state: State, first: First) -> State:
        """Carries out an event of the opening, and everything that follows from it."""
        names = self._model.names
        move = Move(names.index(first.at), tuple(first.event.split()))
        for _ in range(_OPENING_STEPS_MAX):
            self._steps.append((state, move))
            if (new := self._cluster.after(state, move)) is None:
                raise Incomplete(f"`{move.event[0]}` is impossible at {names[move.at]}")
            state = new
            # Continue with the first due move. Messages of `first.delayed` stay in flight.
            due = [
                one
                for one in self._cluster.due_moves(state)
                if one.event[0] != "receive" or names[one.event[1]] not in first.delayed
            ]
            if not due:
                return state
            at, event, _ = move = due[0]
            if event[0] == "receive":
                is_linked = names[at] in first.among and names[event[1]] in first.among
                is_vote = read_message(event[2])["type"] in ("vote", "vote_reply")
                if not is_linked or (first.only_votes and not is_vote):
                    move = Move(at, ("lose", event[1]))
        raise Incomplete(f"the members never stop sending after `{first.event}` at {first.at}")

    def _explore(self, start: State, states_max: int) -> None:
        parents, moves, after = self._parents, self._cluster.moves, self._cluster.after
        parents[start] = None
        queue = deque([start])
        while queue:
            state = queue.popleft()
            for move in moves(state):
                try:
                    new = after(state, move)
                except Violation:
                    self._steps = [*self._path_to(state), (state, move)]
                    raise
                if new is not None and new not in parents:
                    parents[new] = state
                    queue.append(new)
            if len(parents) > states_max:
                raise Incomplete(f"the model has more than {states_max:,} states")

    def _path_to(self, state: State) -> list[tuple[State, Move]]:
        cluster, parent = self._cluster, self._parents[state]
        if parent is None:
            return []
        move = next(one for one in cluster.moves(parent) if cluster.after(parent, one) == state)
        return [*self._path_to(parent), (parent, move)]

    def _trace(self) -> list[str]:
        names, view = self._model.names, self._cluster.view
        states = [state for state, _ in self._steps]
        lines = [f"      {describe_member(view(states[0], at))}" for at in range(len(names))]
        for number, (state, (at, event, _)) in enumerate(self._steps, 1):
            lines.append(f"{number:2}. {describe_event(names, at, event)}")
            if number < len(states):
                member = describe_member(view(states[number], at))
                if member != describe_member(view(state, at)):
                    lines.append(f"      {member}")
        return lines
