"""The history of a cluster as the model has it: one state for each revision.

Every command in the log is traced to the call that proposed it, and the model is given what the
*call* says. So a call that was turned into a wrong command is found, too.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from checks import TALLY, check
from nodes import LIMITS, Call
from operations import Close, Register, RegisterRequest, Subscribe, Wait

from chaos.benches.agreed_log import AgreedLog
from chaos.semantics.model import Lease, Member, Model
from chaos.semantics.parts import parts
from chaos.semantics.reference import REMEMBERED, Reference
from rendezvous_raft.cluster.core import commands as c
from rendezvous_raft.cluster.core import snapshot
from rendezvous_raft.cluster.core.results import Applied

BECOMES = "a call becomes the command that it describes"


@dataclass(frozen=True)
class Origin:
    """Where a command comes from."""

    node: str
    call: Call | None
    waited_for: tuple[str, ...]
    """For an expiry: the requests whose waiters the node must have known."""


@dataclass(frozen=True)
class Effect:
    """What a committed command did, according to the model."""

    call: Call | None
    answer: Any
    """The model's answer; for closes a dictionary with one for each."""
    changed: bool


class Chronicle:
    """The model at each revision, and the effect of each command."""

    def __init__(self, log: AgreedLog) -> None:
        self.log = log
        log.committed = self.committed
        self.history = [Model()]
        """The model at each revision."""
        self.effects = [Effect(None, None, changed=False)]
        self.digests = [snapshot.digest(log.machine.state)]
        """The state's digest at each revision. Empty inside an entry, which is applied whole."""
        self.origins: dict[bytes, list[Origin]] = {}
        """The origins of each command. A `RegisterMany` has one for each registration."""
        self.asked: dict[int, c.LookUpBranches] = {}
        """The look-ups by their revision."""
        self.sought_for: list[dict[str, str]] = [{}]
        """At each revision: the request that began the look-up of each branch."""
        self.waits: dict[str, Call] = {}
        """The wait behind each lease."""
        self.renewed: dict[str, int] = {}
        """The revision at which each lease began or was last renewed."""
        self.registrations: dict[str, list[int]] = {}
        """The revisions at which each branch was registered; several if it was forgotten since."""

    @property
    def model(self) -> Model:
        """The model after everything committed."""
        return self.history[-1]

    def committed(self, batch: Sequence[c.Command], _answers: Sequence[Applied]) -> None:
        """Adds the commands of an entry."""
        for command in batch:
            origins = self.origins[command.command_id]
            is_repeated = command.command_id in self.model.answers
            TALLY.seen["a command is in the log twice"] += is_repeated
            if not isinstance(command, c.RegisterMany) or is_repeated:
                self._add(command, origins[0], command.command_id)
                continue
            TALLY.seen["registrations share a command"] += 1
            for place, (part, origin) in enumerate(zip(parts(command), origins, strict=True)):
                self._add(part, origin, command.command_id + bytes(place))
        self.digests += [""] * (len(self.history) - len(self.digests) - 1)
        self.digests.append(snapshot.digest(self.log.machine.state))

    def _add(self, command: c.Command | None, origin: Origin, key: bytes) -> None:
        """Adds one revision. None stands for a registration that was withdrawn from its command."""
        before, model = self.model, self.model.copy()
        model.revision += 1
        act = functools.partial(self._act, model, command, origin)
        is_remembered = command is None or isinstance(command, REMEMBERED)
        answer = model.once(key, act) if is_remembered else act()
        for name in model.branches.keys() - before.branches.keys():
            self.registrations.setdefault(name, []).append(model.revision)
        self.history.append(model)
        sought_for = dict(self.sought_for[-1])
        if isinstance(command, c.LookUpBranches):
            self.asked[model.revision] = command
            for wanted in command.branches:
                sought_for.setdefault(wanted.branch_id, wanted.request_id)
        self.sought_for.append({name: sought_for[name] for name in model.memory.searches})
        self.effects.append(Effect(origin.call, answer, model.content() != before.content()))

    def registered(self, model: Model, name: str) -> int:
        """Returns the revision at which a branch of a model was registered."""
        return max(r for r in self.registrations[name] if r <= model.revision)

    def _act(self, model: Model, command: c.Command | None, origin: Origin) -> Any:
        """Does in the model what the call behind a command asks for."""
        operation = origin.call.operation if origin.call is not None else None
        match command, operation:
            case c.RegisterRequest(), RegisterRequest():
                return model.register_request(operation.request)
            case c.RegisterBranches(), Register():
                return model.register(operation.request, operation.branches)
            case None, Register():
                return check(BECOMES, not origin.call.in_progress, f"{origin.call} was withdrawn")
            case c.CloseBranches(), Close():
                return self._close(model, command, operation)
            case c.BeginWait(), Wait():
                ends_ms = model.time_ms + LIMITS.lease_ttl_ms
                lease = Lease(operation.request, operation.scope, origin.node, ends_ms)
                self.waits[command.lease_id] = origin.call
                self.renewed[command.lease_id] = model.revision
                return model.begin_wait(command.lease_id, lease)
            case c.EndWait(), _:
                return model.leases.pop(command.lease_id, None)
            case c.JoinGroup(), Subscribe() | None:
                return self._join(model, command, operation)
            case c.RenewMembers(), _:
                return model.renew_members(command.subscriber_ids, LIMITS.lease_ttl_ms)
            case c.LeaveGroups(), _:
                for subscriber_id in command.subscriber_ids:
                    model.members.pop(subscriber_id, None)
                return None
            case (
                (
                    c.ActivateVersion()
                    | c.BeginPast()
                    | c.AnnounceNames()
                    | c.CoverRegions()
                    | c.LookUpBranches()
                ),
                _,
            ):
                reference = Reference()  # no call spells these commands out
                reference.model = model
                reference._answer(command)
                return None
            case c.Pulse(), None:
                is_capped = 0 < command.elapsed_ms <= LIMITS.pulse_elapsed_ms_max
                check("a pulse is capped", is_capped, command)
                return model.pulse(command.elapsed_ms)
            case c.ExpireRequests(), None:
                return self._expire(model, command, origin)
        return check(BECOMES, holds=False, what=(command, operation))

    def _close(self, model: Model, command: c.CloseBranches, close: Close) -> Any:
        items = [
            (one.branch_id, "all" if one.all_regions else one.region) for one in command.closes
        ]
        # A patient close proposes the known branches first.
        is_whole = len(items) == len(close.closes) or bool(close.patience_s)
        asked = [one for one in close.closes if one in items]
        # A node sorts the closes of one region by the runs of their branches.
        is_sorted = len({region for _, region in items}) == 1 and sorted(items) == sorted(asked)
        check(BECOMES, is_whole and (items == asked or is_sorted), command)
        return {
            (name, region): model.close(name, region, everywhere=region == "all")
            for name, region in items
        }

    def _join(self, model: Model, join: c.JoinGroup, subscribe: Subscribe | None) -> None:
        group = (join.service, join.region, join.group)
        if subscribe is not None:
            asked = (subscribe.service, subscribe.region, subscribe.group)
            check(BECOMES, (group, join.tags) == (asked, subscribe.tags), join)
        ends_ms = model.time_ms + LIMITS.lease_ttl_ms
        model.join_group(join.subscriber_id, Member(group, join.tags, join.node, ends_ms))

    def _expire(self, model: Model, command: c.ExpireRequests, origin: Origin) -> None:
        before = [*model.requests]
        model.expire(
            LIMITS.settled_ttl_ms,
            LIMITS.open_ttl_ms,
            LIMITS.tombstone_ttl_ms,
            command.keep,
            command.requests_max,
        )
        dropped = [request for request in before if request not in model.requests]
        check(
            "a request with a waiter is not dropped",
            not {*dropped} & {*origin.waited_for},
            (dropped, origin),
            meaningful=bool(origin.waited_for),
        )
