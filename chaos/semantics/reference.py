"""Compares the state machine with the model of the semantics.

`Reference` gives the model the commands of the log, and says what the state machine must answer.
`differences` compares what the two hold afterwards.
"""

from __future__ import annotations

from chaos.semantics.model import NOWHERE, Branch, Lease, Member, Model, Scope
from chaos.semantics.parts import parts
from rendezvous_raft.cluster.core import commands as c
from rendezvous_raft.cluster.core import results as r
from rendezvous_raft.cluster.core.model import State
from rendezvous_raft.types import (
    BranchId,
    BranchKind,
    Region,
    RequestId,
    Revision,
    Service,
    Tag,
    Zone,
)

REMEMBERED = (
    c.RegisterRequest,
    c.RegisterBranches,
    c.RegisterMany,
    c.RegisterNumbered,
    c.CloseBranches,
    c.Pulse,
)
"""Commands whose second copy in the log gets the answer of the first (5.3)."""


class Reference:
    """Applies commands to a model, and returns the answers that the state machine must give."""

    def __init__(self) -> None:
        self.model = Model()

    def apply(self, command: c.Command) -> r.Result:
        """Applies a command as the next revision."""
        self.model.revision += 1
        self.model.wall_ms = getattr(command, "at_ms", 0)
        if isinstance(command, REMEMBERED):
            return self.model.once(command.command_id, lambda: self._answer(command))
        return self._answer(command)

    def _answer(self, command: c.Command) -> r.Result:
        model = self.model
        match command:
            case c.RegisterRequest() | c.RegisterBranches() | c.RegisterNumbered():
                return self._register(command)
            case c.RegisterMany():
                return self._register_many(command)
            case c.CloseBranches():
                return r.BranchesClosed(tuple(self._close(close) for close in command.closes))
            case c.Pulse():
                model.pulse(command.elapsed_ms)
                return r.TimeAdvanced(model.time_ms)
            case c.ExpireRequests():
                settled, still_open, overdue = model.expire(
                    command.settled_ttl_ms,
                    command.open_ttl_ms,
                    command.tombstone_ttl_ms,
                    command.keep,
                    command.requests_max,
                )
                more = settled + still_open + overdue >= command.requests_max > 0
                return r.RequestsExpired(settled, still_open, more)
            case c.ActivateVersion():
                model.version = max(model.version, command.version)
                return r.VersionActivated(model.version)
            case c.Barrier():
                return r.Nothing()
            case c.EvictRequests():
                evicted = model.evict(command.idle_ms, command.keep, command.requests_max)
                return r.RequestsExpired(0, evicted, more=bool(evicted))
            case (
                c.BeginPast()
                | c.LookUpBranches()
                | c.AnnounceNames()
                | c.CoverRegions()
                | c.ForgetNames()
            ):
                return self._remember(command)
            case c.PutShard() | c.SetShardNote() | c.CopyShardMap() | c.SealShard() | c.AdoptPart():
                raise TypeError("the model has no shards")
        return self._change_lease(command)

    def _remember(
        self,
        command: c.BeginPast | c.LookUpBranches | c.AnnounceNames | c.CoverRegions | c.ForgetNames,
    ) -> r.Result:
        model, memory = self.model, self.model.memory
        match command:
            case c.BeginPast():
                model.begin_past(
                    command.identity,
                    at_ms=command.at_ms,
                    started_ms=command.started_ms,
                    lifetime_ms=command.lifetime_ms,
                )
            case c.LookUpBranches():
                for wanted in command.branches:
                    model.look_up(wanted.branch_id, wanted.service)
            case c.CoverRegions():
                for name in command.names:
                    model.cover(*name)
            case c.AnnounceNames():
                memory.announced = list(dict.fromkeys((*memory.announced, *command.names)))
            case c.ForgetNames():
                gone = model.forget(command.service, command.region)
                return r.NamesForgotten(tuple(map(Region, gone)))
        return r.Nothing()

    def _register(
        self, command: c.RegisterRequest | c.RegisterBranches | c.RegisterNumbered
    ) -> r.Result:
        model, request = self.model, command.request_id
        if isinstance(command, c.RegisterRequest):
            answer, names = model.register_request(request), None
        else:
            batch = [model_branch(new) for new in command.branches]
            names = tuple(new.branch_id for new in command.branches)
            if isinstance(command, c.RegisterBranches):
                answer = model.register(request, batch)
            else:
                answer, numbered, ids = model.register_numbered(request, command.prefix, batch)
                request, names = RequestId(numbered), tuple(map(BranchId, ids)) or None
        if answer.about:
            return r.Rejected(r.Reason(answer.word), answer.about)
        if names is None:
            return r.RequestRegistered(request, answer.word == "created")
        return r.BranchesRegistered(request, names, answer.word == "existed")

    def _register_many(self, command: c.RegisterMany) -> r.Result:
        first = self.model.revision
        unusual: list[tuple[int, r.Rejected | r.BranchesRegistered]] = []
        for place, part in enumerate(parts(command)):
            self.model.revision = first + place
            match part and self._register(part):
                case r.Rejected() | r.BranchesRegistered(already_existed=True) as result:
                    unusual.append((place, result))
        return r.ManyRegistered(Revision(first), tuple(unusual))

    def _close(self, close: c.Close) -> r.CloseOutcome:
        answer = self.model.close(
            close.branch_id, close.region, everywhere=close.all_regions, in_order=close.in_order
        )
        return r.CloseOutcome(answer.word)

    def _change_lease(
        self, command: c.BeginWait | c.EndWait | c.JoinGroup | c.RenewMembers | c.LeaveGroups
    ) -> r.Result:
        """Leases of waits, and memberships, which are leases too."""
        model = self.model
        match command:
            case c.BeginWait():
                ends_ms = model.time_ms + command.ttl_ms
                lease = Lease(command.request_id, model_scope(command.scope), command.node, ends_ms)
                answer = model.begin_wait(command.lease_id, lease)
                if answer.about:
                    return r.Rejected(r.Reason(answer.word), answer.about)
                return r.LeaseChanged(answer.word == "renewed")
            case c.EndWait():
                return r.LeaseChanged(model.leases.pop(command.lease_id, None) is not None)
            case c.JoinGroup():
                known = command.subscriber_id in model.members
                group = (command.service, command.region, command.group)
                ends_ms = model.time_ms + command.ttl_ms
                member = Member(group, command.tags, command.node, ends_ms)
                model.join_group(command.subscriber_id, member)
                return r.MembersChanged(int(known))
        known_ids = model.members.keys() & {*command.subscriber_ids}
        if isinstance(command, c.RenewMembers):
            model.renew_members(command.subscriber_ids, command.ttl_ms)
        else:
            for subscriber_id in known_ids:
                del model.members[subscriber_id]
        return r.MembersChanged(len(known_ids))


def model_branch(new: c.NewBranch) -> Branch:
    """Returns a branch of a command as the model has it."""
    return Branch(
        new.branch_id,
        new.service,
        (NOWHERE,) if new.kind is BranchKind.REGIONLESS else new.regions,
        new.tag,
        new.zone,
        new.parent_branch_id,
        new.monitored,
        new.locator,
    )


def core_branch(branch: Branch) -> c.NewBranch:
    """Returns a branch of the model as a command has it."""
    kind = BranchKind.REGIONAL if branch.regions else BranchKind.GLOBAL
    is_regionless = branch.regions == (NOWHERE,)
    return c.NewBranch(
        BranchId(branch.name),
        Service(branch.service),
        Tag(branch.tag),
        BranchKind.REGIONLESS if is_regionless else kind,
        () if is_regionless else tuple(map(Region, branch.regions)),
        Zone(branch.zone),
        BranchId(branch.parent),
        branch.monitored,
        branch.locator,
    )


def model_scope(scope: c.Scope) -> Scope:
    """Returns a scope of the core as the model has it."""
    return Scope(
        scope.services,
        scope.region,
        scope.tag,
        scope.zone,
        scope.waiter_service,
        scope.wait_dependencies,
    )


def core_scope(scope: Scope) -> c.Scope:
    """Returns a scope of the model as the core has it."""
    return c.Scope(
        tuple(map(Service, scope.services)),
        Region(scope.region),
        Tag(scope.tag),
        None if scope.zone is None else Zone(scope.zone),
        Service(scope.waiter),
        scope.dependants,
    )


def differences(state: State, model: Model) -> list[str]:
    """Returns a sentence for every part of a state that is not as the model says."""
    open_places = {
        (name, place)
        for name, branch in state.branches.items()
        for place in _places_of(branch.kind, branch.regions)
        if branch.is_open_in(Region("" if place == NOWHERE else place))
    }
    leases = {
        name: Lease(lease.request_id, model_scope(lease.scope), lease.node, lease.expires_ms)
        for name, lease in state.leases.items()
    }
    members = {
        name: Member(member.key, member.tags, member.node, member.expires_ms)
        for name, member in state.group_members.items()
    }
    parts: tuple[tuple[str, object, object], ...] = (
        ("the time is", state.time_ms, model.time_ms),
        ("the version is", state.version, model.version),
        (
            "requests and the times of their last activity are",
            [(name, request.last_activity_ms) for name, request in state.requests.items()],
            [(name, activity.time_ms) for name, activity in model.requests.items()],
        ),
        ("branches are", {*state.branches}, {*model.branches}),
        (
            "the regions of branches are",
            {name: (b.regions, b.as_registered().regions) for name, b in state.branches.items()},
            {
                name: ((), ()) if NOWHERE in b.regions else (b.regions, model.listed[name])
                for name, (_, b) in model.branches.items()
            },
        ),
        ("open branches are", open_places, {*model.open}),
        ("remembered expired requests are", len(state.expired_requests), len(model.tombstones)),
        ("overdue requests are", [*state.overdue_order], model.memory.overdue),
        (
            "living requests in doubt are",
            {name for name, request in state.requests.items() if request.doubt},
            model.memory.lost & {*model.requests},
        ),
        (
            "look-ups are",
            {name: one[1:] for name, one in state.look_ups.items()},
            model.memory.searches,
        ),
        (
            "forgotten expired requests are",
            [name for name in model.expired if name not in state.expired_requests],
            [],
        ),
        ("leases are", leases, model.leases),
        ("group members are", members, model.members),
    )
    return [
        f"{what} {found}; the model has {expected}"
        for what, found, expected in parts
        if found != expected
    ]


def _places_of(kind: BranchKind, regions: tuple[Region, ...]) -> tuple[str, ...]:
    return (NOWHERE,) if kind is BranchKind.REGIONLESS else regions or ("",)
