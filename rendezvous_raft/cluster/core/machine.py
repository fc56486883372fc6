"""The replicated state machine of Rendezvous.

Rule 1: this file decides every change of the replicated state. (`model.State` only updates its
indexes.)
Rule 2: nothing here depends on the clock or on the node. A command may name its caller, which is
stored and decides nothing: the node that proposes a command has checked the caller's rights.
Rule 3: `apply` works for every command. It never raises, blocks or logs. For a command that the
state does not allow, it returns `Rejected`.

How it works
------------
A *request* owns *branches*. A branch is open in a set of regions. `open_mask` has one bit per
region, in the order of the sorted region names. Closing a region clears its bit, and no bit is ever
set again. A global branch has only bit 0, which stands for every region. When the last bit of a
branch is cleared, the branch is closed and leaves `open_branches` of its request. When that is
empty, the request is settled. Registering another branch opens it again (semantics W6). For the
subscribers, monitored open branches are kept in registration order, by service. A monitored branch
also opens in the regions that monitors cover, and loses those whose monitors leave (`coverage.py`).

Only the command `Pulse` advances the time. Each change of a request records the current time, and
moves the request to the end of one of two orders, for open and for settled requests. So the least
recently changed requests are at the front of each order. Expiry starts there and stops at the first
request that is too young. A request with an open monitored branch does not expire there. It becomes
overdue, and stays until it is evicted. `past.py` and `backlogs.py` remember how dropped requests
ended, and a new branch revives one. The state packs settled requests (`packing.py`), and
`State.requests` gives copies of those. So a rule that changes a request gets it from
`_request_to_change`.

Requests that arrive together form a run (`runs.py`). A rule judges its first member, and `State`
repeats the change for the others. That needs a proof that no id makes a difference. Without one,
the same rule judges each request on its own.

A shard registers only the requests that it owns. Once it is sealed, its requests never change
again, and the home shard adopts them part by part.

The results of writes are kept for a while, by command id. If a node proposes a command again
because its outcome was unknown, it gets the first result. A rejected command changes only the
revision and this memory of results.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from itertools import chain, islice, pairwise, starmap
from typing import Any, ClassVar

from rendezvous_raft.cluster.core import backlogs, coverage, evidence, hand_over, shards
from rendezvous_raft.cluster.core.batches import Stretch, stretches
from rendezvous_raft.cluster.core.branch_validation import (
    are_judged_alike,
    fresh_branches,
    limit_exceeded,
    name_branches,
    next_request_id,
)
from rendezvous_raft.cluster.core.commands import (
    BACKLOGS_VERSION,
    COVERAGE_VERSION,
    KEYED_ID_BYTES,
    WRITERS_VERSION,
    ActivateVersion,
    AdoptPart,
    AnnounceNames,
    Barrier,
    BeginPast,
    BeginWait,
    Close,
    CloseBranches,
    CloseRun,
    Command,
    CopyShardMap,
    CoverRegions,
    EndWait,
    EvictRequests,
    ExpireRequests,
    ForgetNames,
    JoinGroup,
    LeaveGroups,
    LookUpBranches,
    NewBranch,
    Pulse,
    PutShard,
    RegisterBranches,
    RegisterMany,
    RegisterNumbered,
    RegisterRequest,
    RenewMembers,
    SealShard,
    SetShardNote,
    runs_of,
)
from rendezvous_raft.cluster.core.events import (
    BranchClosed,
    BranchOpened,
    Event,
    GroupChanged,
    LookUpAsked,
    LookUpEnded,
    RequestExpired,
    RequestOpened,
    RequestSettled,
    RunChanged,
    WaitLeaseEnded,
    WaitLeaseRenewed,
)
from rendezvous_raft.cluster.core.memory import Answer, Page
from rendezvous_raft.cluster.core.model import (
    Branch,
    Coverage,
    GroupMember,
    LookUp,
    Request,
    State,
    WaitLease,
)
from rendezvous_raft.cluster.core.past import Backlog, Expiry, IdRange, Past
from rendezvous_raft.cluster.core.queries import (
    inactive_requests,
    lost_branches,
    open_requests,
    remembers_from,
)
from rendezvous_raft.cluster.core.request import NO_DEPENDANTS, WITHDRAWAL, without_regions
from rendezvous_raft.cluster.core.results import (
    Applied,
    BranchesClosed,
    BranchesRegistered,
    CloseOutcome,
    LeaseChanged,
    ManyRegistered,
    MembersChanged,
    NamesForgotten,
    Nothing,
    Reason,
    Rejected,
    RequestRegistered,
    RequestsExpired,
    Result,
    TimeAdvanced,
    VersionActivated,
)
from rendezvous_raft.cluster.core.runs import (
    RUN_MIN,
    Run,
    RunBranch,
    end_of_stretch,
    numbered_columns,
    numbers,
    places_in,
)
from rendezvous_raft.cluster.core.shards import Refusal, Retired, Sharding
from rendezvous_raft.protocol.limits import StateLimits
from rendezvous_raft.protocol.shard_map import HOME, ShardState
from rendezvous_raft.types import (
    ALL_REGIONS,
    BranchId,
    BranchKind,
    Region,
    RequestId,
    Revision,
    Tag,
)

_REMEMBERED = (
    RegisterBranches,
    RegisterMany,
    CloseBranches,
    RegisterRequest,
    RegisterNumbered,
    Pulse,
    SetShardNote,
)
"""Commands whose results are kept. They must take effect only once, even if the log contains them
twice. All other commands are idempotent."""
_REGISTRATIONS = (RegisterBranches, RegisterRequest, RegisterNumbered)
_FROZEN_BY_SEAL = (*_REGISTRATIONS, CloseBranches, ExpireRequests, EvictRequests, BeginPast)
"""Commands that change what a shard hands over."""

_Answer = tuple[Result, tuple[Event, ...]]
_GLOBAL = BranchKind.GLOBAL  # reading a member from its enum is slow in Python 3.11
_CLOSED = CloseOutcome.CLOSED
_ONE_CLOSED = BranchesClosed((_CLOSED,))
"""The most frequent result. The state remembers results, so they share this one."""


class StateMachine:
    """Applies committed commands to `state`. The module docstring has its rules.

    Example:
        >>> from rendezvous_raft.cluster.core.commands import RegisterRequest
        >>> from rendezvous_raft.types import CommandId, RequestId
        >>> machine = StateMachine()
        >>> machine.apply(RegisterRequest(CommandId(b"c1"), RequestId("r1"), at_ms=0)).result
        RequestRegistered(request_id='r1', created=True)
    """

    def __init__(self, limits: StateLimits | None = None, state: State | None = None) -> None:
        self.limits = limits or StateLimits()
        self.state = state or State()
        self.watchers: list[Callable[[Request, Branch | None], None]] = []
        """Functions to call before an existing request changes, with the branch that is closed, or
        None if branches are added or members leave a run. `snapshot.Capture` adds them."""

    @property
    def revision(self) -> Revision:
        """The number of applied commands, including rejected ones. An adoption skips some.

        Each registration of a `RegisterMany` counts as a command.
        """
        return self.state.revision

    def apply(self, command: Command) -> Applied:
        """Applies a command and returns its result and the events that it caused.

        The same commands in the same order give the same state, results and events on every
        replica.
        """
        state = self.state
        state.revision = Revision(state.revision + 1)
        is_keyed = len(command.command_id) == KEYED_ID_BYTES
        answers = state.keyed_answers if is_keyed else state.answers
        known = answers.get(command.command_id)
        recent_ms = state.time_ms - self.limits.answer_ttl_ms
        if known is not None and (is_keyed or known.time_ms > recent_ms):
            return Applied(state.revision, known.result)
        if state.sharding is None:
            result, events = self._apply_by_kind[type(command)](self, command)
        else:
            result, events = self._apply_in_shard(state.sharding, command)
        if isinstance(command, _REMEMBERED):
            # Rejections are kept too. The log may contain a proposal twice. If the first copy was
            # rejected, the caller knows that it had no effect, and the second must have none.
            answers.add(Answer(state.time_ms, command.command_id, result))
            # Two at a time, so that their number also falls again.
            state.answers.forget(recent_ms, 2)
        return Applied(state.revision, result, events)

    def _before_change(self, request: Request, branch: Branch | None) -> None:
        """Calls the watchers. Call it before every change of an existing request."""
        for watcher in self.watchers:
            watcher(request, branch)

    def _separate(self, request_ids: tuple[RequestId, ...]) -> Request | None:
        """Takes requests out of their run, and returns them. None: the request is in no run."""
        run = self.state.requests.stored(request_ids[0])
        if type(run) is not Run:
            return None
        self._before_change(run, None)
        return self.state.separate(run, places_in(run.request_ids, request_ids))

    def _request_to_change(self, request_ids: tuple[RequestId, ...]) -> Request:
        """Returns a request, or members of one run, at the end of the open order."""
        self._separate(request_ids)
        request = self.state.request_to_change(request_ids[0])
        self._before_change(request, None)
        return request

    def _branch_to_change(self, branch_ids: tuple[BranchId, ...]) -> tuple[Request, Branch]:
        """Takes the request of an open branch out of its order. Pass both to `_after_close`.

        Several ids must be of the same branch of one run.
        """
        state = self.state
        branch: Any = state.branch_index[branch_ids[0]]
        if type(branch) is RunBranch:
            run: Any = state.open_order[branch.request_id]
            self._before_change(run, None)
            state.separate(run, places_in(branch.branch_ids, branch_ids))
            branch = state.branch_index[branch_ids[0]]
        request = state.take_open(branch.request_id)
        if self.watchers:
            self._before_change(request, branch)
        return request, branch

    # Requests and branches

    def _register_request(self, command: RegisterRequest) -> _Answer:
        request_id = command.request_id
        if self._is_expired(request_id):
            return Rejected(Reason.REQUEST_EXPIRED, request_id), ()
        created = request_id not in self.state.requests
        events: tuple[Event, ...] = ()
        if created:
            if self.state.request_count >= self.limits.requests_open_max:
                return Rejected(Reason.LIMIT, "requests_open_max"), ()
            self.state.add_settled(
                self._add_request((request_id,), command.at_ms, is_expired=False)
            )
            events = (RequestOpened(request_id),)
        return RequestRegistered(request_id, created), events

    def _is_expired(self, request_id: RequestId) -> bool:
        return request_id not in self.state.requests and request_id in self.state.expired_requests

    def _add_request(
        self, request_ids: tuple[RequestId, ...], at_ms: int, *, is_expired: bool
    ) -> Request:
        """Adds a request, or a run. The caller puts it into one of the orders."""
        state, request_id = self.state, request_ids[0]
        sequence = state.request_sequence + 1
        state.request_sequence += len(request_ids)
        request = Request(request_id, at_ms, sequence, state.time_ms, [], {}, NO_DEPENDANTS)
        if state.past is not None:
            if doubt := evidence.doubt_about_absent(state, request_id):
                request.doubt = doubt.value
            request.is_revived = is_expired or evidence.may_be_forgotten(state.past, request_id)
            if state.past.backlogs and not request.is_revived:
                places = backlogs.blocking(
                    state, request_id, evidence.EVERYTHING, has_written=False
                )
                request.is_revived = any(places)
        if len(request_ids) > 1:
            sequences = numbers(range(sequence, state.request_sequence + 1))
            request = Run.like(request, request_ids, sequences)
        state.add_request(request)
        return request

    def _register_branches(self, command: RegisterBranches) -> _Answer:
        return self._register(command, (command.request_id,), command.branch_ids, command.branches)

    def _register(
        self,
        command: RegisterBranches | RegisterMany | RegisterNumbered,
        request_ids: tuple[RequestId, ...],
        branch_ids: tuple[BranchId, ...],
        shapes: Sequence[NewBranch],
        columns: tuple[tuple[BranchId, ...], ...] = (),
    ) -> _Answer:
        """Adds all branches of one registration, or none. Every branch begins here.

        A run has several requests, and `columns` with their branches. `branch_ids`, the result and
        the events are those of its first member.
        """
        state, at_ms, request_id = self.state, command.at_ms, request_ids[0]
        is_new = request_id not in state.requests
        is_expired = is_new and request_id in state.expired_requests
        if is_expired and not (branch_ids and evidence.may_revive(state, request_id)):
            return Rejected(Reason.REQUEST_EXPIRED, request_id), ()
        fresh = fresh_branches(state, request_id, branch_ids, shapes)
        if isinstance(fresh, Rejected):
            return fresh, ()
        held = None if is_new else state.requests.count_branches(request_id)
        over = limit_exceeded(state, self.limits, held, fresh)
        if over:
            return Rejected(Reason.LIMIT, over), ()
        writer = command.caller and self._stored_name(command.caller)
        events: list[Event]
        if is_new:
            request = self._add_request(request_ids, at_ms, is_expired=is_expired)
            events = [RequestOpened(request_id)]
        elif fresh:
            request, events = self._request_to_change(request_ids), []
            request.last_activity_ms = state.time_ms
        else:
            return BranchesRegistered(request_id, branch_ids, already_existed=True), ()
        if fresh:
            state.put_open(request)
        else:
            state.add_settled(request)
        # The clients of the original systems get exactly the regions that they list.
        is_covered = state.coverages and type(command) is not RegisterNumbered
        additions = self._additions(fresh) if is_covered else None
        opened = self._add_branches(request, fresh, at_ms, writer, additions, columns)
        events += self._after_look_ups(opened) if state.look_ups else opened
        return BranchesRegistered(request_id, branch_ids, not fresh), tuple(events)

    def _register_many(self, command: RegisterMany) -> _Answer:
        """Applies the registrations in turn."""
        state, first = self.state, self.state.revision
        events: list[Event] = []
        unusual: list[tuple[int, Any]] = []
        pending = [*stretches(command)][::-1]
        while pending:
            some = pending.pop()
            state.revision, count = Revision(first + some.place), len(some.request_ids)
            if not some.shapes:
                continue
            if count == 1:
                result, more = self._register_part(command, some)
                events += more
                if not isinstance(result, BranchesRegistered) or result.already_existed:
                    unusual.append((some.place, result))
            elif changed := self._register_run(command, some):
                events.append(changed)
            else:
                pending += reversed(_divided(state, some))
        state.revision = Revision(first + max(0, len(command.request_ids) - 1))
        return ManyRegistered(first, tuple(unusual)), tuple(events)

    def _register_part(self, command: RegisterMany, one: Stretch) -> _Answer:
        sharding, request_id = self.state.sharding, one.request_ids[0]
        if sharding is not None and not shards.owns(sharding, request_id):
            return Rejected(Reason.WRONG_SHARD, request_id), ()
        return self._register(command, one.request_ids, one.branch_ids, one.shapes)

    def _register_run(self, command: RegisterMany, some: Stretch) -> RunChanged | None:
        """Applies registrations as one. None: they cannot be a run, and nothing was changed."""
        if len(some.request_ids) < RUN_MIN or not are_judged_alike(self.state, self.limits, some):
            return None
        columns, of_first = some.columns(), some.branch_ids[: len(some.shapes)]
        events: Any = self._register(command, some.request_ids, of_first, some.shapes, columns)[1]
        return RunChanged(events, some.request_ids, columns) if events else None

    def _register_numbered(self, command: RegisterNumbered) -> _Answer:
        state, request_id, after = self.state, command.request_id, None
        if not request_id:
            request_id, after = next_request_id(state, command.prefix)
        if self._is_expired(request_id):
            return Rejected(Reason.REQUEST_EXPIRED, request_id), ()
        if command.branches:
            branch_ids = name_branches(state, request_id, command.prefix, command.branches)
            answer = self._register(command, (request_id,), branch_ids, command.branches)
        else:
            answer = self._register_request(
                RegisterRequest(command.command_id, request_id, command.at_ms)
            )
        if after is not None and not isinstance(answer[0], Rejected):
            state.numbers[command.prefix] = after
        return answer

    def _stored_name(self, caller: str) -> str:
        """Returns the name to store. A command with a name may precede `ActivateVersion`."""
        self.state.version = max(self.state.version, WRITERS_VERSION)
        return sys.intern(caller)

    def _additions(self, shapes: dict[BranchId, NewBranch]) -> dict[BranchId, tuple[Region, ...]]:
        state, most = self.state, self.limits.regions_per_branch_max
        return {one: coverage.regions_to_add(state, new, most) for one, new in shapes.items()}

    def _add_branches(
        self,
        request: Request,
        shapes: dict[BranchId, NewBranch],
        at_ms: int,
        writer: str,
        additions: dict[BranchId, tuple[Region, ...]] | None,
        columns: tuple[tuple[BranchId, ...], ...] = (),
    ) -> list[BranchOpened]:
        state, request_id = self.state, request.request_id
        revision, first = state.revision, state.branch_sequence + 1
        state.branch_sequence += len(shapes) * len(request.request_ids)
        numbered = numbered_columns(columns, revision, first) if columns else ()
        branches = state.add_branches(
            request, shapes, writer, at_ms, revision, first, additions, numbered
        )
        state.add_open(branches)
        events: list[BranchOpened] = []
        for branch in branches:
            if branch.parent_branch_id:
                state.link_to_parent(request, branch)
            template = branch.template
            events.append(
                BranchOpened(
                    request_id,
                    branch.branch_id,
                    template.service,
                    template.tag,
                    template.regions,
                    template.kind is _GLOBAL,
                    template.monitored,
                    branch.locator,
                    at_ms,
                    revision,
                )
            )
        return events

    # Closes

    def _close_branches(self, command: CloseBranches) -> _Answer:
        events: list[Event] = []
        caller = command.caller and self._stored_name(command.caller)
        outcomes: list[CloseOutcome] = []
        for closes in runs_of(command.closes):
            end = 0
            while (start := end) < len(closes):
                end = end_of_stretch(self.state.branch_index.get, closes.branch_ids, start)
                if end - start == 1:
                    outcomes.append(self._close(closes[start], command.at_ms, events, caller))
                else:
                    outcomes += self._close_stretch(
                        closes[start:end], command.at_ms, events, caller
                    )
        is_usual = len(outcomes) == 1 and outcomes[0] is _CLOSED
        return _ONE_CLOSED if is_usual else BranchesClosed(tuple(outcomes)), tuple(events)

    def _close_stretch(
        self, closes: CloseRun, at_ms: int, events: list[Event], caller: str
    ) -> list[CloseOutcome]:
        """Applies closes for whose branches the index has the same entry."""
        state, branch_ids = self.state, closes.branch_ids
        branch = state.branch_index.get(branch_ids[0])
        if not (
            len(branch_ids) >= RUN_MIN
            and type(branch) is RunBranch
            and not _is_withdrawal(closes[0], branch)
            and len(set(branch_ids)) == len(branch_ids)
            and state.look_ups.keys().isdisjoint(branch_ids)
        ):
            return [self._close(close, at_ms, events, caller) for close in closes]
        of_first: list[Any] = []
        outcome = self._close(closes[0], at_ms, of_first, caller, branch_ids)
        if of_first:
            closed: Any = state.branch_index[branch_ids[0]]
            events.append(RunChanged(tuple(of_first), closed.request_ids, (closed.branch_ids,)))
        return [outcome] * len(branch_ids)

    def _close(
        self,
        close: Close,
        at_ms: int,
        events: list[Event],
        caller: str = "",
        branch_ids: tuple[BranchId, ...] = (),
    ) -> CloseOutcome:
        """Applies a close, and with `branch_ids` the same for these members of its branch's run."""
        state, branch_id = self.state, close.branch_id
        branch = state.branch_index.get(branch_id)
        if branch is None:
            if branch_id in state.expired_branches:
                return CloseOutcome.REQUEST_EXPIRED
            return self._answer_look_up(close, events)
        if type(branch) is not Branch:
            branch = state.branches[branch_id]  # a copy will do until the branch changes
        look_up = state.look_ups.get(branch_id)
        is_sought = look_up is not None and look_up.service == branch.service
        if is_sought and close.region in coverage.unconfirmed(state, branch):
            return self._answer_look_up(close, events, branch.tag)
        template = branch.template
        is_global, place = template.kind is _GLOBAL, None
        is_withdrawal = _is_withdrawal(close, branch)
        if is_global and look_up is not None:
            bits = 1  # the look-up could not tell the monitor that the branch is global
        elif is_global or is_withdrawal:
            bits = branch.bits_of(close)
        else:
            region_set = template.region_set
            place = region_set.places.get(close.region) or region_set.find(close.region)
            bits = place.bit if place else 0
        if not bits:
            return CloseOutcome.REGION_NOT_OF_BRANCH
        bits &= branch.open_mask
        if not bits:
            return CloseOutcome.ALREADY_CLOSED
        request, branch = self._branch_to_change(branch_ids or (branch_id,))
        if place:
            regions = state.close_place(branch, place, at_ms)
        else:
            regions = branch.close(bits, at_ms)
            state.count_regions(branch, regions, -1)
        if caller and caller not in branch.ended_by:
            branch.ended_by += (caller,)
        if is_withdrawal:
            self._note_withdrawal(branch)
        elif close.in_order and template.is_listed:
            self._note_arrival(branch, ALL_REGIONS if is_global else close.region, at_ms)
        events.append(
            BranchClosed(
                branch.request_id,
                branch.branch_id,
                template.service,
                template.tag,
                regions,
                is_global,
                template.monitored,
            )
        )
        self._after_close(request, branch, events)
        return _CLOSED

    def _note_withdrawal(self, branch: Branch) -> None:
        """Notes a close in all regions at once, which says nothing about the replicas (T4.2)."""
        state = self.state
        if branch.is_listed and state.version >= COVERAGE_VERSION:
            branch.ended_by += (WITHDRAWAL,)
        if state.past and branch.service in state.announced:
            state.past.withdrawn.add([branch.branch_id], state.time_ms)

    def _note_arrival(self, branch: Branch, region: Region, at_ms: int) -> None:
        state = self.state
        if state.past and state.version >= BACKLOGS_VERSION:
            backlogs.note_close(state, state.past, branch, region, at_ms)

    def _after_close(self, request: Request, branch: Branch, events: list[Event]) -> None:
        """Puts a request that was taken from its order for a close at the end of the right one."""
        state = self.state
        if not branch.open_mask:
            state.remove_open(branch)
            del request.open_branches[branch.branch_id]
        request.last_activity_ms = state.time_ms
        if request.open_branches:
            state.put_open(request)
        else:
            state.add_settled(request)
            events.append(RequestSettled(request.request_id))

    # Look-ups of branches that are not registered, or lack a region

    def _look_up_branches(self, command: LookUpBranches) -> _Answer:
        state = self.state
        events: list[Event] = []
        for wanted in command.branches:
            branch_id, service = wanted.branch_id, wanted.service
            look_up = state.look_ups.get(branch_id) or LookUp(wanted.request_id, service, 0)
            regions = tuple(r for r in state.announced.get(service, ()) if r not in look_up.found)
            if (branch := state.branches.get(branch_id)) is not None:
                regions = coverage.unconfirmed(state, branch) if branch.service == service else ()
                found = look_up.found if look_up.service == service else ()
                look_up = LookUp(branch.request_id, service, 0, found)
            # A close does not say who sent it, so the monitors of only one service may look.
            if look_up.service != service or not regions:
                continue
            self._renew_look_up(branch_id, look_up)
            asked = LookUpAsked(look_up.request_id, branch_id, service, regions, command.at_ms)
            events.append(
                replace(asked, tag=branch.tag, locator=branch.locator) if branch else asked
            )
        return Nothing(), (*events, *self._end_look_ups())

    def _renew_look_up(self, branch_id: BranchId, look_up: LookUp) -> None:
        self.state.look_ups.pop(branch_id, None)
        self.state.look_ups[branch_id] = look_up._replace(time_ms=self.state.time_ms)

    def _answer_look_up(
        self, close: Close, events: list[Event], tag: Tag | None = None
    ) -> CloseOutcome:
        branch_id, region = close.branch_id, close.region
        look_up = self.state.look_ups.get(branch_id)
        if look_up is None or not self.state.is_announced(look_up.service, region):
            return CloseOutcome.BRANCH_UNKNOWN
        if region in look_up.found:
            return CloseOutcome.ALREADY_CLOSED
        if len(look_up.found) >= self.limits.regions_per_branch_max:
            return CloseOutcome.BRANCH_UNKNOWN
        found = (*look_up.found, Region(sys.intern(region)))
        self._renew_look_up(branch_id, look_up._replace(found=found))
        events.append(LookUpEnded(look_up.request_id, branch_id, look_up.service, (region,), tag))
        return CloseOutcome.CLOSED

    def _after_look_ups(self, opened: list[BranchOpened]) -> list[Event]:
        """Closes new branches where they were found already. Returns all events in their order."""
        events: list[Event] = []
        for event in opened:
            branch_id = event.branch_id
            look_up = self.state.look_ups.get(branch_id)
            if look_up is None:
                events.append(event)
                continue
            # A monitor ignores a branch that it knows, but only this event has the locator.
            events += LookUpEnded(look_up.request_id, branch_id, look_up.service, ()), event
            if look_up.service == event.service:
                for region in look_up.found:
                    self._close(Close(branch_id, region), event.at_ms, events)
        return events

    def _end_look_ups(self) -> list[Event]:
        """Ends the look-ups that are too old or too many."""
        state, limits = self.state, self.limits
        excess = len(state.look_ups) - limits.look_ups_max
        ended: dict[BranchId, LookUp] = {}
        for branch_id, look_up in state.look_ups.items():
            if len(ended) >= excess and look_up.time_ms > state.time_ms - limits.look_up_ttl_ms:
                break
            ended[branch_id] = look_up
        events: list[Event] = []
        for branch_id, look_up in ended.items():
            branch = state.branches.get(branch_id)
            is_own = branch is not None and branch.service == look_up.service
            regions = coverage.unconfirmed(state, branch) if branch and is_own else ()
            if branch is None or regions:
                names = look_up.request_id, branch_id, look_up.service
                events.append(LookUpEnded(*names, regions, branch.tag if branch else None))
            del state.look_ups[branch_id]
        return events

    # Announced names and covered regions

    def _announce_names(self, command: AnnounceNames) -> _Answer:
        state = self.state
        for name in command.names:
            if not state.is_announced(*name) and state.announced_count < self.limits.announced_max:
                state.add_name(*name)
        return Nothing(), ()

    def _cover_regions(self, command: CoverRegions) -> _Answer:
        state, most = self.state, self.limits.announced_max
        for service, region, tag in command.names:
            is_new_region = not state.is_announced(service, region)
            if is_new_region and state.announced_count < most:
                state.add_name(service, region)
                if state.past:
                    backlogs.add_new_region(state.past, service, region, command.at_ms)
            known = state.coverages.get(service, {}).get((region, tag))
            if known is None and state.is_announced(service, region):
                if state.coverage_count < most:
                    state.add_coverage(service, region, tag, Coverage(state.time_ms))
                    state.narrowing[service] = 0
            elif known is not None:
                if not known.is_live:  # a branch that had kept all its regions may now lose some
                    state.narrowing[service] = 0
                known.renewed_ms, known.is_live = state.time_ms, True
        return Nothing(), ()

    def _forget_names(self, command: ForgetNames) -> _Answer:
        state, service = self.state, command.service
        announced = state.announced.get(service, ())
        regions = tuple(region for region in announced if command.region in ("", region))
        if service in state.coverages:
            state.narrowing[service] = 0
        for region in regions:
            state.drop_name(service, region)
            if state.past:
                backlogs.forget_region(state.past, service, region)
        return NamesForgotten(regions), tuple(self._narrow())

    def _end_coverages(self) -> None:
        """Notes which coverages no node has renewed in time (A3)."""
        state = self.state
        ended_ms = state.time_ms - self.limits.coverage_ttl_ms
        for service, covered in state.coverages.items():
            for one in covered.values():
                if one.is_live and one.renewed_ms <= ended_ms:
                    one.is_live, state.narrowing[service] = False, 0

    def _narrow(self) -> list[Event]:
        """Takes the added regions whose monitors are gone from some of the open branches (A3)."""
        state, room = self.state, self.limits.narrowed_branches_max
        events: list[Event] = []
        while state.narrowing and room and not (state.sharding and state.sharding.sealed_at):
            service = next(iter(state.narrowing))
            after, queue = state.narrowing.pop(service), state.queues.get(service)
            examined = list(islice(queue.after(after), room)) if queue else []
            room -= len(examined)
            if not room:
                state.narrowing[service] = examined[-1].sequence
            for branch in examined:
                if gone := coverage.regions_to_remove(state, branch):
                    self._remove_regions(branch.branch_id, gone, events)
        return events

    def _remove_regions(
        self, branch_id: BranchId, gone: tuple[Region, ...], events: list[Event]
    ) -> None:
        request, branch = self._branch_to_change((branch_id,))
        self.state.remove_regions(branch, gone)
        request.used = None
        names = request.request_id, branch.branch_id, branch.service, branch.tag
        events.append(BranchClosed(*names, gone, is_global=False, monitored=True))
        self._after_close(request, branch, events)

    # Wait leases

    def _begin_wait(self, command: BeginWait) -> _Answer:
        state = self.state
        lease = state.leases.get(command.lease_id)
        expires_ms = state.time_ms + command.ttl_ms
        if lease is not None:
            lease.expires_ms = max(lease.expires_ms, expires_ms)
            lease.renewed = state.revision
            renewed = WaitLeaseRenewed(lease.request_id, lease.lease_id, lease.scope, begun=False)
            return LeaseChanged(known=True), (renewed,)
        if state.past is None and command.request_id in state.expired_requests:
            return Rejected(Reason.REQUEST_EXPIRED, command.request_id), ()
        if len(state.leases) >= self.limits.leases_max:
            return Rejected(Reason.LIMIT, "leases_max"), ()
        lease = WaitLease(
            command.lease_id,
            command.request_id,
            command.node,
            command.scope,
            expires_ms,
            state.revision,
        )
        state.add_lease(lease)
        begun = WaitLeaseRenewed(lease.request_id, lease.lease_id, lease.scope, begun=True)
        return LeaseChanged(known=False), (begun,)

    def _end_wait(self, command: EndWait) -> _Answer:
        lease = self.state.leases.get(command.lease_id)
        if lease is None:
            return LeaseChanged(known=False), ()
        self.state.drop_lease(lease)
        return LeaseChanged(known=True), (WaitLeaseEnded(lease.request_id),)

    # Subscription groups

    def _join_group(self, command: JoinGroup) -> _Answer:
        state, limits = self.state, self.limits
        key = (command.service, command.region, command.group)
        expires_ms = state.time_ms + command.ttl_ms
        known = state.group_members.get(command.subscriber_id)
        if known is not None:
            known.expires_ms = max(known.expires_ms, expires_ms)
            return MembersChanged(known=1), ()
        if len(state.group_members) >= limits.group_members_max:
            return Rejected(Reason.LIMIT, "group_members_max"), ()
        if len(state.groups.get(key, ())) >= limits.members_per_group_max:
            return Rejected(Reason.LIMIT, "members_per_group_max"), ()
        state.add_group_member(
            GroupMember(command.subscriber_id, key, command.tags, command.node, expires_ms)
        )
        return MembersChanged(known=0), (GroupChanged(*key),)

    def _renew_members(self, command: RenewMembers) -> _Answer:
        expires_ms = self.state.time_ms + command.ttl_ms
        known = self.state.group_members_named(command.subscriber_ids)
        for member in known:
            member.expires_ms = max(member.expires_ms, expires_ms)
        return MembersChanged(len(known)), ()

    def _leave_groups(self, command: LeaveGroups) -> _Answer:
        known = self.state.group_members_named(command.subscriber_ids)
        return MembersChanged(len(known)), self._drop_members(known)

    def _drop_members(self, members: list[GroupMember]) -> tuple[Event, ...]:
        """Removes members and returns one event for each of their groups."""
        for member in members:
            self.state.drop_group_member(member)
        return tuple(GroupChanged(*key) for key in dict.fromkeys(m.key for m in members))

    # Time and lifetime

    def _advance_time(self, command: Pulse) -> _Answer:
        state = self.state
        state.time_ms += max(0, command.elapsed_ms)
        ended = [lease for lease in state.leases.values() if lease.expires_ms <= state.time_ms]
        del ended[self.limits.leases_ended_max :]
        for lease in ended:
            state.drop_lease(lease)
        gone = [
            member for member in state.group_members.values() if member.expires_ms <= state.time_ms
        ]
        changed = dict.fromkeys(lease.request_id for lease in ended)
        events: list[Event] = [WaitLeaseEnded(request_id) for request_id in changed]
        events += self._end_look_ups()
        self._end_coverages()
        events += self._narrow()
        return TimeAdvanced(state.time_ms), (*events, *self._drop_members(gone))

    def _expire_requests(self, command: ExpireRequests) -> _Answer:
        state, limits = self.state, self.limits
        keep = dict.fromkeys(command.keep)
        dropped: list[Request] = []
        room, branches_room = command.requests_max, limits.expire_branches_max
        for order, ttl_ms in (
            (state.settled_order, command.settled_ttl_ms),
            (state.open_order, command.open_ttl_ms),
        ):
            before_ms = state.time_ms - ttl_ms
            for request in inactive_requests(state, order, before_ms, keep, room, branches_room):
                if state.past and any(b.is_listed for b in request.open_branches.values()):
                    self._separate(request.request_ids)
                    state.overdue_order[request.request_id] = state.take_open(request.request_id)
                else:
                    dropped.append(request)
                room -= len(request.request_ids)
                branches_room -= len(request.request_ids) * len(request.branches)
        events = self._drop(dropped, command.tombstone_ttl_ms)
        before_ms = state.time_ms - command.tombstone_ttl_ms
        if state.past is not None:
            state.past.advance_horizons(before_ms)
            state.past.unjudged.forget(before_ms, limits.forget_pages_max)
        state.expired_requests.forget(before_ms, limits.forget_pages_max)
        state.expired_branches.forget(before_ms, limits.forget_pages_max)
        state.keyed_answers.forget(before_ms, limits.forget_answers_max)
        more = (
            (room <= 0 < command.requests_max)
            or branches_room <= 0
            or remembers_from(state, before_ms)
        )
        settled = sum(len(one.request_ids) for one in dropped if not one.open_branches)
        still_open = sum(bool(one.open_branches) for one in dropped)
        return RequestsExpired(settled, open=still_open, more=more), events

    def _evict_requests(self, command: EvictRequests) -> _Answer:
        state, limits = self.state, self.limits
        evicted = inactive_requests(
            state,
            open_requests(state),
            state.time_ms - command.idle_ms,
            dict.fromkeys(command.keep),
            command.requests_max,
            limits.expire_branches_max,
        )
        events = self._drop(evicted, command.tombstone_ttl_ms)
        if state.past is not None:
            backlogs.prove(state, state.past)
            for _ in range(limits.forget_pages_max):
                state.past.shrink(command.lost_bytes_max, state.expired_requests)
        return RequestsExpired(settled=0, open=len(events), more=bool(events)), events

    def _drop(self, inactive: list[Request], tombstone_ttl_ms: int) -> tuple[Event, ...]:
        """Replaces requests by tombstones, and notes how they ended."""
        state, now_ms = self.state, self.state.time_ms
        requests = [request for one in inactive for request in self._ending_alike(one)]
        settled: list[Request] = []
        lost: list[Request] = []
        for request in requests:
            may_be_missing = request.open_branches or (state.coverages and state.past)
            is_lost = request.doubt or (may_be_missing and not self._add_to_backlogs(request))
            (lost if is_lost else settled).append(request)
            state.drop_request(self._separate(request.request_ids) or request)
        state.expired_requests.add(_request_ids_of(requests), now_ms)
        state.expired_branches.add(_branch_ids_of(requests), now_ms)
        if state.past is not None:
            # A range counts once the tombstones have ended, and must not reach the present then.
            lead_ms = tombstone_ttl_ms // 2
            state.past.weigh_backlogs()
            if settled:
                state.past.add_settlement(
                    evidence.settlement_of(state.past, settled, now_ms, lead_ms)
                )
                if regional := evidence.regional_horizons(state.past, settled):
                    state.past.add_regional_horizons(regional)
            if lost:
                state.past.lost.add(_request_ids_of(lost), now_ms)
                state.past.losses.append(Expiry(now_ms, evidence.range_of(lost, lead_ms)))
        return tuple(map(_expiry_of, requests))

    def _ending_alike(self, request: Request) -> Iterable[Request]:
        """Returns the members of a settled run if their ids can matter, or else the request."""
        state = self.state
        if isinstance(request, Run) and any(
            coverage.lacking(state, branch.template)
            or (state.past and not state.past.withdrawn.isdisjoint(branch.branch_ids))
            for branch in request.branches
        ):
            return request.members()
        return (request,)

    def _add_to_backlogs(self, request: Request) -> bool:
        """Notes where a request's writes may be missing. False: the state cannot remember that."""
        state = self.state
        if state.past is None or state.version < BACKLOGS_VERSION:
            return False
        return backlogs.add_request(state, state.past, request)

    def _begin_past(self, command: BeginPast) -> _Answer:
        state = self.state
        if state.past is not None:
            if state.past.identity != command.identity:  # the state comes from a backup
                state.past.identity = command.identity
                state.past.begun_ms = max(state.past.begun_ms, command.started_ms)
        elif state.request_sequence == len(state.requests):  # it has never dropped a request
            state.past = Past(command.identity, command.started_ms)
        else:
            state.past = Past(
                command.identity,
                command.at_ms,
                lost_range=IdRange(1, max(1, command.at_ms - command.lifetime_ms), has_chosen=True),
                unjudged=state.expired_requests.copy(),
            )
        return Nothing(), ()

    # Shards

    def _apply_in_shard(self, sharding: Sharding, command: Command) -> _Answer:
        if isinstance(command, _REGISTRATIONS) and not shards.owns(sharding, command.request_id):
            return Rejected(Reason.WRONG_SHARD, command.request_id), ()
        if sharding.sealed_at and isinstance(command, _FROZEN_BY_SEAL):
            return Rejected(Reason.WRONG_SHARD), ()
        return self._apply_by_kind[type(command)](self, command)

    def _put_shard(self, command: PutShard) -> _Answer:
        sharding, shard = self.state.sharding or Sharding(), command.shard
        if sharding.name != HOME:
            return _refused(Refusal.NOT_HOME)
        if sharding.map.version != command.expected_version:
            return Rejected(Reason.SHARDS_CHANGED, "expected_version"), ()
        if refusal := shards.refusal_of_put(sharding, shard):
            return _refused(refusal)
        self.state.sharding = sharding
        sharding.map = shards.with_shard(sharding.map, shard, command.at_ms)
        if shard.state is ShardState.RETIRED:
            sharding.parts_adopted.pop(shard.name, None)
            sharding.retired[shard.name] = Retired(shard.identity, adopter=0)
        return Nothing(), ()

    def _set_shard_note(self, command: SetShardNote) -> _Answer:
        sharding = self.state.sharding or Sharding()
        if sharding.name != HOME:
            return _refused(Refusal.NOT_HOME)
        if sharding.note != command.expected:
            return Rejected(Reason.SHARDS_CHANGED, "expected"), ()
        self.state.sharding, sharding.note = sharding, command.note
        return Nothing(), ()

    def _copy_shard_map(self, command: CopyShardMap) -> _Answer:
        state, copy = self.state, command.shard_map
        name = next((one.name for one in copy.shards if one.identity == command.identity), HOME)
        if state.sharding is not None and state.sharding.sealed_at:
            name = (
                state.sharding.name
            )  # it leaves the map, and then sends callers to the home shard
        if name == HOME or (state.sharding is not None and state.sharding.name != name):
            return _refused(Refusal.OTHER_SHARD)
        if state.sharding is None:
            if state.request_sequence:
                return _refused(Refusal.USED)
            state.sharding = Sharding(name)
        if copy.version > state.sharding.map.version:
            state.sharding.map = copy
        return Nothing(), ()

    def _seal_shard(self, command: SealShard) -> _Answer:
        sharding = self.state.sharding
        if sharding is None or sharding.name != command.name:
            return _refused(Refusal.OTHER_SHARD)
        own, home = sharding.map.get(sharding.name), sharding.map.get(HOME)
        if own is None or home is None or own.state is not ShardState.RETIRING:
            return _refused(Refusal.NOT_RETIRING)
        if not sharding.sealed_at:
            sharding.sealed_at, sharding.sealed_for = self.state.revision, home.identity
        return Nothing(), ()

    def _adopt_part(self, command: AdoptPart) -> _Answer:
        state, sharding, past = self.state, self.state.sharding, self.state.past
        if sharding is None or past is None or sharding.name != HOME:
            return _refused(Refusal.NOT_HOME)
        part = hand_over.read_part(command.part)
        # An older member cannot read every backlog. All members, and all replays, refuse alike.
        if part is None or state.version < part.version:
            return _refused(Refusal.PART_DAMAGED)
        shard, next_number = sharding.map.get(part.shard), sharding.parts_adopted.get(part.shard, 0)
        if part.shard in sharding.retired or part.number < next_number:
            return Nothing(), ()
        if shard is None or shard.state is not ShardState.RETIRING:
            return _refused(Refusal.NOT_RETIRING)
        if part.identity != shard.identity or part.number > next_number:
            is_early = part.identity == shard.identity
            return _refused(Refusal.PART_EARLY if is_early else Refusal.PART_FOREIGN)
        sharding.parts_adopted[shard.name] = next_number + 1
        events: list[Event] = []
        for row in part.rows:
            match row:
                case hand_over.HandedPast():
                    self._adopt_past(past, row)
                case hand_over.HandedIds():
                    ids = hand_over.id_sets(state, past)[row.name]
                    ids.add_page(Page(state.time_ms, row.hashes))
                case hand_over.HandedBacklog():
                    backlog = past.backlogs.setdefault(row.place, Backlog())
                    backlog.absorb(row.backlog)
                    if row.hashes:
                        backlog.ids.add_page(Page(0, row.hashes))
                    past.weigh_backlogs()
                case hand_over.HandedRequest():
                    events += self._adopt_request(row)
                case hand_over.HandedEnd():
                    for backlog in past.backlogs.values():  # adopted branches hold up proofs too
                        backlog.sequence = state.branch_sequence
                    # Contexts have revisions of the shard, and must find them reached.
                    state.revision = Revision(max(state.revision, row.revision + 1))
                    retired = replace(shard, state=ShardState.RETIRED)
                    sharding.map = shards.with_shard(sharding.map, retired, command.at_ms)
                    sharding.parts_adopted.pop(shard.name, None)
                    sharding.retired[shard.name] = Retired(
                        shard.identity, row.adopter, row.begun_ms
                    )
        return Nothing(), tuple(events)

    def _adopt_past(self, past: Past, row: hand_over.HandedPast) -> None:
        if row.is_pending:
            past.add_settlement(Expiry(self.state.time_ms, row.forgotten, row.horizons))
            if row.lost_range != IdRange():
                past.losses.append(Expiry(self.state.time_ms, row.lost_range))
        else:
            past.forgotten = past.forgotten.joined(row.forgotten)
            past.lost_range = past.lost_range.joined(row.lost_range)
            past.move_horizons(row.horizons)

    def _adopt_request(self, row: hand_over.HandedRequest) -> list[Event]:
        state = self.state
        if row.request_id not in state.requests:
            is_expired = row.request_id in state.expired_requests
            request = self._add_request((row.request_id,), row.at_ms, is_expired=is_expired)
            state.put_open(request)
            if not row.is_continued:  # otherwise its first branches have expired here
                request.is_revived, request.doubt = row.is_revived, row.doubt
        else:
            request = self._request_to_change((row.request_id,))
        events: list[Event] = []
        for new, at_ms, closed_at_ms, writer, ended_by, is_seen, added in row.branches:
            if new.branch_id in state.branches or new.branch_id in state.expired_branches:
                # Callers have chosen the same id in two shards, and the state has room for one.
                request.doubt = evidence.Doubt.FORGOTTEN.value
                if (duplicate := state.branches.get(new.branch_id)) and duplicate.open_mask:
                    # Nothing shows any more that a close may be meant for the other branch.
                    self._separate(duplicate.request_ids)
                    self._before_change(state.requests[duplicate.request_id], None)
                    state.requests[duplicate.request_id].doubt = request.doubt
                continue
            has_names = state.version >= WRITERS_VERSION  # stored logs must replay alike
            more = added if state.version >= COVERAGE_VERSION else ()
            shapes = {new.branch_id: without_regions(new, more)}
            (opened,) = self._add_branches(
                request, shapes, at_ms, writer if has_names else "", {new.branch_id: more}
            )
            if more:
                state.narrowing.setdefault(new.service, request.branches[-1].sequence - 1)
            branch = request.branches[-1]
            if has_names:
                branch.ended_by = ended_by
            for slot, closed_ms in enumerate(closed_at_ms):
                if closed_ms is not None:
                    state.count_regions(branch, branch.close(1 << slot, closed_ms), -1)
            if branch.open_mask:
                if is_seen and state.past and state.version >= BACKLOGS_VERSION:
                    state.past.seen[branch.branch_id] = max(one or 0 for one in closed_at_ms)
                events.append(replace(opened, regions=branch.open_regions()))
            else:
                state.remove_open(branch)
                del request.open_branches[branch.branch_id]
        request.last_activity_ms = state.time_ms
        state.settle_if_closed(request)
        return events

    # Versions

    def _activate_version(self, command: ActivateVersion) -> _Answer:
        self.state.version = max(self.state.version, command.version)
        return VersionActivated(self.state.version), ()

    def _pass_barrier(self, _command: Barrier) -> _Answer:
        return Nothing(), ()

    _apply_by_kind: ClassVar[dict[type, Callable[[StateMachine, Any], _Answer]]] = {
        RegisterRequest: _register_request,
        RegisterBranches: _register_branches,
        RegisterMany: _register_many,
        RegisterNumbered: _register_numbered,
        CloseBranches: _close_branches,
        BeginWait: _begin_wait,
        EndWait: _end_wait,
        JoinGroup: _join_group,
        RenewMembers: _renew_members,
        LeaveGroups: _leave_groups,
        Pulse: _advance_time,
        ExpireRequests: _expire_requests,
        EvictRequests: _evict_requests,
        BeginPast: _begin_past,
        LookUpBranches: _look_up_branches,
        AnnounceNames: _announce_names,
        CoverRegions: _cover_regions,
        ForgetNames: _forget_names,
        PutShard: _put_shard,
        SetShardNote: _set_shard_note,
        CopyShardMap: _copy_shard_map,
        SealShard: _seal_shard,
        AdoptPart: _adopt_part,
        ActivateVersion: _activate_version,
        Barrier: _pass_barrier,
    }
    """Functions of the class, not bound methods. Bound methods would form a reference cycle with
    the machine, and keep it and its state in memory after a snapshot has replaced it."""


def _divided(state: State, some: Stretch) -> list[Stretch]:
    """Divides registrations that are no run: by the runs of their requests, or else in halves."""
    count, ends = len(some.request_ids), [0]
    while ends[-1] < count:
        ends.append(end_of_stretch(state.requests.stored, some.request_ids, ends[-1]))
    if len(ends) == 2:
        ends = [0, count // 2, count] if count >= 2 * RUN_MIN else [*range(count + 1)]
    return [*starmap(some.cut, pairwise(ends))]


def _is_withdrawal(close: Close, branch: Branch) -> bool:
    return close.all_regions or not (close.region or branch.template.kind is _GLOBAL)


def _request_ids_of(requests: list[Request]) -> list[RequestId]:
    return [request_id for request in requests for request_id in request.request_ids]


def _branch_ids_of(requests: list[Request]) -> list[BranchId]:
    """Returns the branches of each request in turn, also within a run."""
    branch_ids: list[BranchId] = []
    for request in requests:
        rows = zip(*[branch.branch_ids for branch in request.branches], strict=True)
        branch_ids += chain.from_iterable(rows)
    return branch_ids


def _expiry_of(request: Request) -> Event:
    lost = lost_branches(request) if request.open_branches else ()
    event = RequestExpired(request.request_id, not request.open_branches, lost)
    return RunChanged((event,), request.request_ids) if isinstance(request, Run) else event


def _refused(refusal: Refusal) -> _Answer:
    return Rejected(Reason.SHARDS_REFUSED, refusal.value), ()
