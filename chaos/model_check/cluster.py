"""The members and the network of one model, as a graph of states.

A cluster has millions of states, but each member has only thousands. So the real rules run once
for each pair of a member's state and an event. A *site* is a member's state together with the
messages on their way to that member. Sites have numbers, and a state of the cluster is a short
tuple of numbers.

An event is a tuple that begins with its name, such as `("receive", sender, message)`. `at` is the
index of a member. The *budget* says how often each of the model's events may still happen.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from typing import NamedTuple

from chaos.benches.disk import EMPTY_LOG, Log
from chaos.model_check.invariants import View, Violation, check_cluster
from chaos.model_check.member import NEW_DIRECTORY, Event, Member, read_message
from chaos.model_check.models import Model
from chaos.model_check.states import Numbering

State = tuple[int, ...]
"""The site of each member, then the committed log, then the events that are left."""
_COMMITTED, _BUDGET = -2, -1
"""The positions of the last two parts of a `State`."""
_CLOSES_CONNECTIONS = ("restart", "reconnect", "replace")


class Move(NamedTuple):
    """An event at one member."""

    at: int
    event: Event
    budget: int | None = None
    """The events that are left afterwards; None if the move uses none of them."""


class _Site(NamedTuple):
    at: int
    state: int
    inboxes: tuple[tuple[bytes, ...], ...]
    """The messages in flight from each member, oldest first."""


class _Effect(NamedTuple):
    site: int
    sent: tuple[tuple[int, bytes], ...]
    changes_view: bool


class Cluster:
    """Says which moves a state allows, and where each move leads."""

    def __init__(self, model: Model) -> None:
        self._model = model
        self._members = [Member(name, model) for name in model.names]
        self._sites: Numbering[_Site] = Numbering()
        self._views: Numbering[View] = Numbering()
        self._logs: Numbering[Log] = Numbering()
        self._budgets: Numbering[tuple[int, ...]] = Numbering()
        self._due_moves = cache(self._find_due_moves)
        self._optional_moves = cache(self._find_optional_moves)
        self._effect = cache(self._find_effect)
        self._with_message = cache(self._add_message)
        self._view = cache(self._find_view)
        self._checked = cache(self._check)

    def start(self) -> State:
        """Returns the state in which all members are connected, and have empty logs."""
        everyone = range(len(self._members))
        state = [self._sites.number(_Site(at, 0, ((),) * len(everyone))) for at in everyone]
        budget = tuple(event.times for event in self._model.events)
        state += [self._logs.number(EMPTY_LOG), self._budgets.number(budget)]
        for at in everyone:
            self._reconnect(state, at)
        return tuple(state)

    def view(self, state: State | list[int], at: int) -> View:
        """Returns what the invariants see of a member."""
        return self._views[self._view(state[at])]

    def happened(self) -> set[str]:
        """Returns the names of the events that the rules have carried out so far."""
        return {name for member in self._members for name in member.happened}

    def due_moves(self, state: State) -> list[Move]:
        """Returns the deliveries, syncs and installations that are outstanding."""
        return [move for site in state[:_COMMITTED] for move in self._due_moves(site)]

    def moves(self, state: State) -> list[Move]:
        """Returns the outstanding moves, and the events that the model still allows."""
        return self.due_moves(state) + self._optional_moves(state[_BUDGET], state[_COMMITTED])

    def after(self, state: State, move: Move) -> State | None:
        """Returns the state after a move, or None if the move is impossible.

        Raises:
            Violation: the move breaks an invariant.
        """
        at, event, budget = move
        if event[0] == "replace":
            event = next(self._invitations(state, at), ())
        effect = self._effect(state[at], event) if event else None
        if effect is None:
            return None
        new = list(state)
        new[at], sent, changes_view = effect
        for receiver, message in sent:
            new[receiver] = self._with_message(new[receiver], at, message)
        if event[0] in _CLOSES_CONNECTIONS:
            self._reconnect(new, at)
        if budget is not None:
            new[_BUDGET] = budget
        if changes_view or event[0] in _CLOSES_CONNECTIONS:
            new[_COMMITTED] = self._checked(new[_COMMITTED], *map(self._view, new[:_COMMITTED]))
        return tuple(new)

    def _invitations(self, state: State, at: int) -> Iterator[Event]:
        """Yields a start with an empty directory for each committed membership that names it."""
        for other in range(len(self._members)):
            view = self.view(state, other)
            membership = view.written.membership(view.commit_index)
            member = membership.find(self._model.names[at])
            if member is not None and member.incarnation == NEW_DIRECTORY.incarnation:
                yield "replace", membership

    def _reconnect(self, state: list[int], at: int) -> None:
        """Replaces the connections of a member, which loses the messages in them."""
        others = [other for other in range(len(self._members)) if other != at]
        sent = []
        for one, peer in [(at, other) for other in others] + [(other, at) for other in others]:
            birth = self.view(state, peer).durable.birth
            if effect := self._effect(state[one], ("connect", peer, birth)):
                state[one] = effect.site
                sent += [(one, receiver, message) for receiver, message in effect.sent]
        for sender, receiver, message in sent:
            state[receiver] = self._with_message(state[receiver], sender, message)

    # The methods below run once for the same arguments.

    def _find_due_moves(self, site: int) -> list[Move]:
        at, state, inboxes = self._sites[site]
        view = self._members[at].views[state]
        events: list[Event] = [
            ("receive", sender, inbox[0]) for sender, inbox in enumerate(inboxes) if inbox
        ]
        if view.is_syncing or view.is_installing:
            events.append(("sync",) if view.is_syncing else ("install",))
        return [Move(at, event) for event in events]

    def _find_optional_moves(self, budget: int, committed: int) -> list[Move]:
        left, names = self._budgets[budget], self._model.names
        moves = []
        for kind, may in enumerate(self._model.events):
            if not left[kind]:
                continue
            rest = self._budgets.number((*left[:kind], left[kind] - 1, *left[kind + 1 :]))
            events: list[Event] = [tuple(may.event.split())]
            if may.event == "read":
                events = [("read", len(self._logs[committed]))]
            elif may.event == "lose":
                events = [("lose", sender) for sender in range(len(names))]
            moves += [Move(names.index(name), event, rest) for name in may.at for event in events]
        return moves

    def _find_effect(self, site: int, event: Event) -> _Effect | None:
        at, state, before = self._sites[site]
        member, inboxes = self._members[at], list(before)
        if event[0] == "connect":
            inboxes[event[1]] = ()
        elif event[0] in ("receive", "lose"):
            if not inboxes[event[1]]:
                return None
            inboxes[event[1]] = inboxes[event[1]][1:]
        outcome = (state, ()) if event[0] in ("lose", "reconnect") else member.step(state, event)
        if outcome is None:
            return None
        new_state, sent = outcome
        old_view, new_view = member.views[state], member.views[new_state]
        if new_view.durable.term > old_view.durable.term:
            inboxes = [
                tuple(one for one in inbox if not _is_obsolete(member, new_state, sender, one))
                for sender, inbox in enumerate(inboxes)
            ]
        new_site = self._sites.number(_Site(at, new_state, tuple(inboxes)))
        return _Effect(new_site, sent, changes_view=new_view != old_view)

    def _add_message(self, site: int, sender: int, message: bytes) -> int:
        at, state, inboxes = self._sites[site]
        if _is_obsolete(self._members[at], state, sender, message):
            return site
        inboxes = (*inboxes[:sender], (*inboxes[sender], message), *inboxes[sender + 1 :])
        return self._sites.number(_Site(at, state, inboxes))

    def _find_view(self, site: int) -> int:
        at, state, _ = self._sites[site]
        return self._views.number(self._members[at].views[state])

    def _check(self, committed: int, *views: int) -> int:
        log = check_cluster(self._logs[committed], [self._views[view] for view in views])
        return self._logs.number(log)


def _is_obsolete(member: Member, state: int, sender: int, message: bytes) -> bool:
    """Returns whether a message is of an earlier term, and the receiver's rules ignore it.

    The search drops such a message at once, instead of trying each moment for its delivery.
    """
    if (
        member.model.late_messages
        or read_message(message)["term"] >= member.views[state].durable.term
    ):
        return False
    try:
        return member.step(state, ("receive", sender, message)) == (state, ())
    except Violation:
        return False  # the delivery reports it, with a complete trace
