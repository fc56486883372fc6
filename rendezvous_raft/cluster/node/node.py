"""A node: the use-cases that the gRPC and HTTP front ends call.

`Node` connects the parts of this package, and answers the plain reads itself. Registrations,
closes, waits and streams have their own modules. `FanOut` tells them what applied commands changed.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncGenerator, Iterator, Sequence
from dataclasses import replace
from itertools import islice
from typing import cast

from rendezvous_raft import errors
from rendezvous_raft.cluster.core import coverage, queries
from rendezvous_raft.cluster.core.commands import (
    Close,
    Command,
    ForgetNames,
    RegisterRequest,
    Scope,
)
from rendezvous_raft.cluster.core.machine import StateMachine
from rendezvous_raft.cluster.core.model import Branch, Request, State
from rendezvous_raft.cluster.core.results import (
    Applied,
    BranchesClosed,
    BranchesRegistered,
    NamesForgotten,
    RequestRegistered,
)
from rendezvous_raft.cluster.node import oversights
from rendezvous_raft.cluster.node.absence import find_request, find_whole_request
from rendezvous_raft.cluster.node.admission import Admission
from rendezvous_raft.cluster.node.calls import (
    BranchClosing,
    BranchRegistration,
    CheckAnswer,
    CloseGuard,
    DependenciesAnswer,
    DescriptionQuery,
    Freshness,
    ListQuery,
    NumberedRegistration,
    RecognitionAnswer,
    RegionsAnswer,
    RequestDescription,
    RequestPage,
    RequestSummary,
    SubscriptionEvent,
    SubscriptionKey,
    WaitAnswer,
    WaitQuery,
)
from rendezvous_raft.cluster.node.closes import Closes
from rendezvous_raft.cluster.node.conditions import Waiter
from rendezvous_raft.cluster.node.cut_off import cut_off_error
from rendezvous_raft.cluster.node.descriptions import Descriptions
from rendezvous_raft.cluster.node.digests import Digests
from rendezvous_raft.cluster.node.early_releases import EarlyReleases
from rendezvous_raft.cluster.node.fan_out import FanOut
from rendezvous_raft.cluster.node.freshness import become_fresh
from rendezvous_raft.cluster.node.groups import GroupKeeper
from rendezvous_raft.cluster.node.housekeeping import Housekeeping
from rendezvous_raft.cluster.node.leases import LeaseKeeper
from rendezvous_raft.cluster.node.look_ups import LookUps
from rendezvous_raft.cluster.node.member import ClusterMember, NodeStatistics
from rendezvous_raft.cluster.node.names import HINT_LIKENESS_MIN, Names, nearest
from rendezvous_raft.cluster.node.overview import Overview
from rendezvous_raft.cluster.node.parked_waits import AwaitedBranches, ParkedWaits
from rendezvous_raft.cluster.node.ports import (
    Clock,
    IdSource,
    NodeObserver,
    Replicator,
)
from rendezvous_raft.cluster.node.registrations import Batch, Begun, Registrations
from rendezvous_raft.cluster.node.request_stream import RequestStreams
from rendezvous_raft.cluster.node.shards import Shards
from rendezvous_raft.cluster.node.shedding import Shedding
from rendezvous_raft.cluster.node.subscriptions import Subscriptions
from rendezvous_raft.cluster.node.urgency import Urgency
from rendezvous_raft.cluster.node.wait_groups import GroupCaller, Members, WaitGroup
from rendezvous_raft.cluster.node.writes import Write, Writes
from rendezvous_raft.protocol.limits import NodeLimits
from rendezvous_raft.types import (
    BranchId,
    Consistency,
    NodeName,
    Region,
    RequestId,
    Revision,
    Service,
    Status,
    Tag,
    Zone,
)

__all__ = ["Node", "NodeStatistics"]

BRANCHES_OF_SHORT_READ_MAX = 100
"""For a request with more branches, a read waits for its turn (`ReadTurns.for_long_read`)."""
NAMES_COUNTED_MAX = 1_000
"""Regions and groups with counts of their own in the statistics. Clients choose the names, and
every health check and scrape reads the statistics."""


class Node(ClusterMember[StateMachine, Command, Applied]):
    """One node of the cluster, as its front ends use it.

    Deadlines are absolute, in seconds of `clock.monotonic_s()`. Use a node only on the event loop
    on which `open` was called.
    """

    def __init__(
        self,
        *,
        name: NodeName,
        region: Region,
        replicator: Replicator,
        clock: Clock,
        ids: IdSource,
        limits: NodeLimits,
        observer: NodeObserver,
        early_release: bool = True,
        wait_bytes_max: float = math.inf,
    ) -> None:
        super().__init__(
            name=name, region=region, replicator=replicator, clock=clock, ids=ids, limits=limits
        )
        self._observer = observer
        self._admission = admission = Admission(limits, observer, wait_bytes_max)
        self.shedding = Shedding(replicator, clock, limits, observer)
        self._writes = Writes(replicator, clock, admission, observer)
        self.shards = Shards(replicator, clock, ids, admission, self._writes)
        self._registrations = Registrations(
            replicator, clock, ids, limits, admission, self.shedding, self.shards, self._writes
        )
        self._digests = Digests(replicator, clock, limits.call_timeout_ms_max / 1000)
        self._request_streams = RequestStreams(replicator, clock, limits, admission, observer)
        self._leases = LeaseKeeper(name, replicator, limits, clock, ids)
        self._groups = GroupKeeper(name, replicator, limits, clock, ids)
        early = EarlyReleases() if early_release else None
        self.urgency = Urgency(replicator, clock)
        self._awaited_branches = AwaitedBranches(replicator, clock, admission, self.urgency)
        self._look_ups = LookUps(replicator, clock, ids)
        self._waits = waits = ParkedWaits(
            replicator=replicator,
            clock=clock,
            admission=admission,
            leases=self._leases,
            look_ups=self._look_ups,
            urgency=self.urgency,
            early=early,
            observer=observer,
            changed=self._request_streams.changed,
        )
        self._subscriptions = streams = Subscriptions(
            replicator,
            limits,
            admission,
            self._groups,
            observer,
            changed=self._request_streams.changed_all,
            unannounced=lambda: self.names.keep(),
        )
        self.names = Names(replicator, clock, ids, streams.watched, streams.covered)
        self._descriptions = Descriptions(
            name=name,
            region=region,
            replicator=replicator,
            clock=clock,
            limits=limits,
            waits=self._waits,
            subscriptions=self._subscriptions,
            early=early,
        )
        self.overview = Overview(replicator, clock, waits, self._subscriptions, self._descriptions)
        self._closes = self._new_closes(releases_early=early_release)
        self._housekeeping = self._new_housekeeping()
        self._housekeeping_task: asyncio.Task[None] | None = None
        self._fan_out = self._new_fan_out()
        replicator.set_listener(self._fan_out.on_applied, self._fan_out.on_state_replaced)
        replicator.set_halt_listener(lambda why: self._set_stalled(f"this node has halted: {why}"))

    def _new_closes(self, *, releases_early: bool) -> Closes:
        return Closes(
            replicator=self.replicator,
            clock=self.clock,
            ids=self.ids,
            writes=self._writes,
            waits=self._waits,
            awaited_branches=self._awaited_branches,
            urgency=self.urgency,
            releases_early=releases_early,
        )

    def _new_fan_out(self) -> FanOut:
        return FanOut(
            replicator=self.replicator,
            observer=self._observer,
            waits=self._waits,
            awaited_branches=self._awaited_branches,
            subscriptions=self._subscriptions,
            request_streams=self._request_streams,
            leases=self._leases,
            groups=self._groups,
            digests=self._digests,
            shards=self.shards,
            names=self.names,
            shedding=self.shedding,
        )

    def _new_housekeeping(self) -> Housekeeping:
        return Housekeeping(
            replicator=self.replicator,
            limits=self.limits,
            clock=self.clock,
            ids=self.ids,
            waits=self._waits,
            leases=self._leases,
            groups=self._groups,
            names=self.names,
            subscriptions=self._subscriptions,
            request_streams=self._request_streams,
            set_stalled=self._set_stalled,
        )

    # Start and shutdown

    async def open(self) -> None:
        """Starts the engine and the housekeeping."""
        await self.replicator.open()
        self._housekeeping_task = asyncio.get_running_loop().create_task(self._housekeeping.run())

    async def keep_house(self) -> None:
        """Does the housekeeping at once, so that a new cluster need not wait for its first run."""
        await self._housekeeping.run_once()

    def begin_drain(self) -> None:
        """Refuses new calls and ends parked waits and streams. Proposals in flight continue."""
        super().begin_drain()
        self._admission.draining = True
        draining = errors.Draining("this node is shutting down; use another node")
        self._waits.fail_all(draining)
        self._awaited_branches.end(draining)
        self._subscriptions.end_all("draining", draining)
        self._request_streams.end_all(draining)

    def _set_stalled(self, reason: str | None) -> None:
        """Sends callers to other nodes while this replica receives no changes; None ends that.

        That is so when the node has halted or was removed from the cluster. It then refuses every
        write, read, wait and stream, and ends those in progress.
        """
        self._admission.stall(reason)
        if reason is None:
            return
        not_ready = errors.NotReady(f"{reason}; use another node")
        self._waits.fail_all(not_ready)
        self._awaited_branches.fail_all(not_ready)
        self._subscriptions.end_all("stalled", not_ready)
        self._request_streams.end_all(not_ready)

    async def close(self) -> None:
        """Drains, ends the leases and group memberships of this node, and stops the engine."""
        self.begin_drain()
        if self._housekeeping_task is not None:
            self._housekeeping_task.cancel()
            await asyncio.gather(self._housekeeping_task, return_exceptions=True)
        await self._look_ups.close()
        await self.names.close()
        try:
            async with asyncio.timeout(1.0):
                await asyncio.gather(self._leases.close(), self._groups.close())
        except TimeoutError:
            # They expire by themselves, because this node no longer renews them.
            pass
        finally:
            await self.replicator.close()

    # Writes

    async def register_request(
        self, request_id: RequestId, *, deadline_s: float
    ) -> tuple[RequestRegistered, Revision]:
        """Registers a request without branches (W1)."""
        self.shedding.step_if_due()
        self._registrations.admit(request_id, ())
        command = RegisterRequest(self.ids.command_id(), request_id, self.clock.wall_ms())
        result, revision = await self._writes.begin(command, deadline_s).result()
        return cast("RequestRegistered", result), revision

    async def register_branches(
        self, registration: BranchRegistration, *, deadline_s: float
    ) -> tuple[BranchesRegistered, Revision]:
        """Registers branches of one request, either all of them or none (W2, W3).

        With `await_registration_s`, waits up to that long for parents that are not registered yet.
        """
        patience_s = registration.await_registration_s
        patience_end_s = min(self.clock.monotonic_s() + patience_s, deadline_s)
        while True:
            try:
                result, revision = await self._begin_one((registration,), deadline_s).result()
                return cast("BranchesRegistered", result), revision
            except errors.BranchNotFound:
                if not patience_s or not await self._parents_appear(registration, patience_end_s):
                    raise

    def begin_registrations(
        self, registrations: Batch, deadline_s: float, *, may_share: bool = False
    ) -> Begun:
        """Proposes registrations together, without waiting for parents. Each ends on its own.

        Unary calls, items, series and the calls of the compat ports all come through here.
        With `may_share`, the registrations may overtake commands that have not been sent.
        """
        return self._registrations.begin(registrations, deadline_s, may_share=may_share)

    def begin_run(
        self,
        first: BranchRegistration,
        request_ids: tuple[RequestId, ...],
        branch_ids: tuple[BranchId, ...],
        deadline_s: float,
    ) -> Write | None:
        """Proposes registrations that are like the first apart from their ids, as one write.

        Returns None if they have no room together. Raises the refusal of the first one. In both
        cases, nothing was proposed.
        """
        return self._registrations.begin_run(first, request_ids, branch_ids, deadline_s)

    def _begin_one(self, batch: Batch, deadline_s: float) -> Write:
        """Proposes a batch of one registration, or raises its refusal."""
        begun = [*self.begin_registrations(batch, deadline_s)]
        if not isinstance(begun[0], Write):
            raise cast("errors.RendezvousError", begun.pop())  # as in `Write.result`
        return begun[0]

    async def _parents_appear(self, registration: BranchRegistration, end_s: float) -> bool:
        """Blocks until every parent is registered, and returns False if `end_s` comes first.

        A parent may also come earlier in the same registration. One that comes later in it, or is
        the branch itself, does not count (W3.1).
        """
        earlier: dict[BranchId, None] = {}
        awaited: list[BranchId] = []
        for new in registration.branches:
            if new.parent_branch_id and new.parent_branch_id not in earlier:
                awaited.append(new.parent_branch_id)
            earlier[new.branch_id] = None
        appeared = await self._awaited_branches.wait_all(awaited, end_s)
        return appeared and self.clock.monotonic_s() < end_s

    async def register_numbered(
        self, registration: NumberedRegistration, *, deadline_s: float
    ) -> tuple[RequestRegistered | BranchesRegistered, Revision]:
        """Registers a request or branches under ids that the state machine numbers (5.4).

        The result contains the ids. A retry with the same command id gets the first result again.
        """
        result, revision = await self._begin_one((registration,), deadline_s).result()
        return cast("RequestRegistered | BranchesRegistered", result), revision

    async def await_registered(
        self, branch_ids: tuple[BranchId, ...], *, deadline_s: float
    ) -> bool:
        """Blocks until all branches are registered on this node; False at the deadline (5.9)."""
        return await self._awaited_branches.wait_all(branch_ids, deadline_s)

    async def await_first_branch(self, request_id: RequestId, *, deadline_s: float) -> bool:
        """Blocks until this node knows a branch of the request; False at the deadline."""
        return await self._awaited_branches.wait_first(request_id, deadline_s)

    async def close_branches(
        self, closing: BranchClosing, *, deadline_s: float
    ) -> tuple[BranchesClosed, Revision]:
        """Closes branches in their regions and returns one outcome per item (W4, W5).

        With `await_registration_s`, waits up to that long for branches that are not registered yet.
        Each is closed as soon as it appears; one that never appears does not delay the others.

        Raises:
            Draining: the node is shutting down, and no branch was closed.
            OutcomeUnknown: the call could not finish. Some branches are closed, or may be.
        """
        self.shards.refuse_when_sealed()
        return await self._closes.close(closing, deadline_s)

    def release(self, closes: Sequence[Close], guard: CloseGuard | None = None) -> None:
        """Releases the waits of this node as the closes would, and commits nothing (R6.5).

        Raises:
            Draining, NotReady: this node serves no waits. Tell another one.
        """
        self._admission.refuse_new_calls()
        self.shards.refuse_when_sealed()
        self._waits.release(closes, guard)

    # Waits and streams

    @property
    def waits_released(self) -> int:
        """How many waits this node has blocked and then released, since it started."""
        return self._waits.released

    async def wait(self, query: WaitQuery, *, deadline_s: float) -> WaitAnswer:
        """Blocks until nothing in the scope is open, or the timeout of the query has passed (R1).

        A wait that timed out is an answer, not an error.

        Raises:
            RequestNotFound, RequestExpired: there is nothing to wait for (G5).
            VisibilityUnknown: the cluster cannot know whether the writes are visible (T3, T6).
            NoLeader, DeadlineExceeded: the node could not become as fresh as asked (G4), or the
                deadline of the call came before the timeout of the query.
            Overloaded: too many waits are in progress on this node.
            Draining, NotReady: this node shuts down or has halted. Wait on another one.
        """
        self.shedding.note_wait()
        self.urgency.note_read(query.freshness)
        begun = self._waits.begin(query, deadline_s, has_own_call=True)
        return begun if isinstance(begun, WaitAnswer) else await begun.answer()

    def begin_wait(
        self, query: WaitQuery, deadline_s: float, earlier: Waiter | None = None
    ) -> WaitAnswer | Waiter:
        """Begins `wait` without a task. Returns the answer if the wait is over at once.

        `earlier` is the same wait in the group that it has left.
        """
        if earlier is None:
            self.shedding.note_wait()
        self.urgency.note_read(query.freshness)
        return self._waits.begin(query, deadline_s, earlier)

    def begin_waits(
        self, query: WaitQuery, members: Members, deadline_s: float, caller: GroupCaller
    ) -> WaitGroup | None:
        """Begins waits that are like `query`, for requests of one shard. None: begin each alone."""
        group = self._waits.groups.begin(query, members, deadline_s, caller)
        if group is not None:
            self.shedding.note_wait(len(members))
        return group

    def subscribe(self, key: SubscriptionKey) -> AsyncGenerator[list[SubscriptionEvent]]:
        """Yields the open branches and then every change, until the generator is closed (U1).

        Raises:
            LimitExceeded: too many subscribers watch the same service and region on this node, or
                the group has too many members.
            SubscriptionOverflow: the caller read too slowly. Subscribe again.
            NoLeader: this node is cut off from its cluster. Subscribe on another one.
            Draining, NotReady: this node shuts down or has halted. Subscribe on another one.
        """
        return self._subscriptions.subscribe(key)

    async def turn_for_message(self) -> None:
        """Blocks until a subscription may send its next event in a message of its own."""
        await self._admission.turns.for_message()

    def watch(
        self, query: DescriptionQuery, *, deadline_s: float
    ) -> AsyncGenerator[RequestDescription]:
        """Yields a description, and a new one after changes, until the generator is closed (Q1).

        Changes in quick succession result in one description.

        Raises:
            RequestNotFound: the request was not registered within `await_registration_s`.
            RequestExpired: the request has expired, before the call or since.
            LimitExceeded: too many requests are watched on this node.
            NoLeader, DeadlineExceeded: the node could not become as fresh as asked (G4).
            NoLeader: this node is cut off from its cluster. Watch on another one.
            Draining, NotReady: this node shuts down or has halted. Watch on another one.
        """
        return self._request_streams.watch(query, self._descriptions.describe, deadline_s)

    # Reads. Each waits until the local replica is as fresh as asked, and then answers from it.

    async def _read(
        self, request_id: RequestId | None, freshness: Freshness, deadline_s: float
    ) -> State:
        """Blocks until the local state is as fresh as asked. Use the state before any `await`.

        Give the request whose branches the call looks at, or None if it looks at many requests.
        """
        if request_id is not None:
            self.urgency.note_read(freshness)
        await become_fresh(self.replicator, self._admission, freshness, deadline_s, request_id)
        requests = self.replicator.machine.state.requests
        if request_id is None or requests.count_branches(request_id) > BRANCHES_OF_SHORT_READ_MAX:
            await self._admission.turns.for_long_read()
        return self.replicator.machine.state

    async def check(
        self,
        request_id: RequestId,
        scope: Scope,
        *,
        detailed: bool,
        freshness: Freshness,
        deadline_s: float,
        is_literal: bool = False,
    ) -> CheckAnswer:
        """Returns the status of a scope, with `detailed` also by tag and region (C1).

        `is_literal` is that of `WaitQuery`.
        """
        state = await self._read(request_id, freshness, deadline_s)
        request = find_whole_request(state, request_id, scope)
        is_held = not is_literal and self._overlooked(state, request, scope)
        status = Status.OPEN if is_held else queries.status(state, request, scope)
        if not detailed:
            return CheckAnswer(status, None, None, state.revision)
        tagged = queries.status_by_tag(request, scope)
        services = queries.scope_services(request, scope)
        regions = queries.status_by_region(request, services)
        if not is_literal:
            held = self._overlooked(state, request, replace(scope, tag=Tag(""), zone=None))
            tagged |= {branch.tag: Status.OPEN for branch in held if branch.tag}
            regions |= self._unconfirmed_regions(state, request, services)
        return CheckAnswer(status, tagged, regions, state.revision)

    def _overlooked(self, state: State, request: Request, scope: Scope) -> list[Branch]:
        """Returns what blocks a wait from outside its scope, and asks the monitors for it."""
        found = list(oversights.overlooked(state, request, scope))
        for branch in found:
            self._look_ups.want(request.request_id, branch.branch_id, scope)
        return found

    def _unconfirmed_regions(
        self, state: State, request: Request, services: dict[Service, None]
    ) -> dict[Region, Status]:
        """Returns OPEN for each covered region that may lack a write of these services."""
        statuses: dict[Region, Status] = {}
        for branch in request.branches if state.coverages else ():
            if not services or branch.service in services:
                for region in coverage.unconfirmed(state, branch):
                    statuses[region] = Status.OPEN
                    self._look_ups.want(request.request_id, branch.branch_id, Scope())
        return statuses

    async def regional_status(
        self, request_id: RequestId, scope: Scope, *, freshness: Freshness, deadline_s: float
    ) -> CheckAnswer:
        """Returns the detailed status as the original `main` defines it (C1).

        See `queries.regional_status` for the differences.
        """
        state = await self._read(request_id, freshness, deadline_s)
        request = find_whole_request(state, request_id)
        services = queries.scope_services(request, scope)
        return CheckAnswer(
            status=queries.regional_status(state, request, scope),
            tagged=queries.status_by_tag(request, scope),
            regions=queries.status_by_region(request, services),
            revision=state.revision,
        )

    async def recognise(
        self, request_id: RequestId, scope: Scope, *, freshness: Freshness, deadline_s: float
    ) -> RecognitionAnswer:
        """Returns which parts of a scope the request has ever used."""
        state = await self._read(request_id, freshness, deadline_s)
        found = queries.recognise(find_request(state, request_id), scope)
        return RecognitionAnswer(found.place, found.tag, found.waiter_service, state.revision)

    def branch(self, branch_id: BranchId) -> Branch | None:
        """Returns a branch, or None if this replica has no such branch."""
        return self.replicator.machine.state.branches.get(branch_id)

    def request_of(self, branch_id: BranchId) -> RequestId | None:
        """Returns the request of a branch, or None if this replica has no such branch."""
        return self.replicator.machine.state.branches.request_of(branch_id)

    def samples_of(self, closes: Sequence[Close]) -> Iterator[tuple[Close, Branch | None]]:
        """See `queries.samples`."""
        return queries.samples(self.replicator.machine.state, closes)

    async def check_by_regions(
        self,
        request_id: RequestId,
        services: tuple[Service, ...],
        *,
        freshness: Freshness,
        deadline_s: float,
        is_literal: bool = False,
    ) -> RegionsAnswer:
        """Returns the status of these services in every region that the request used (C2)."""
        state = await self._read(request_id, freshness, deadline_s)
        request = find_whole_request(state, request_id)
        statuses = queries.status_by_region(request, dict.fromkeys(services))
        if not is_literal:
            statuses |= self._unconfirmed_regions(state, request, dict.fromkeys(services))
        return RegionsAnswer(statuses, state.revision)

    async def fetch_dependencies(
        self,
        request_id: RequestId,
        service: Service,
        zone: Zone | None,
        *,
        freshness: Freshness,
        deadline_s: float,
    ) -> DependenciesAnswer:
        """Returns the services with open branches that depend on a service (D1).

        Raises `ServiceNotFound` if the request never used the service.
        """
        state = await self._read(request_id, freshness, deadline_s)
        request = find_whole_request(state, request_id)
        if service and not queries.uses_service(request, service):
            raise errors.ServiceNotFound(
                f"request {request_id} never used the service {service}", revision=state.revision
            )
        direct, indirect = queries.fetch_dependencies(request, service, zone)
        return DependenciesAnswer(direct, indirect, state.revision)

    async def describe(
        self, query: DescriptionQuery, *, deadline_s: float, refuse_if_cut_off: bool = False
    ) -> RequestDescription:
        """Describes a request (Q1). Raises `RequestNotFound`, `RequestExpired` or `NoLeader`."""
        if refuse_if_cut_off and (reason := self.replicator.cut_off) is not None:
            raise cut_off_error(reason)
        await self._read(query.request_id, query.freshness, deadline_s)
        return self._descriptions.describe(query)

    async def list_requests(self, query: ListQuery, *, deadline_s: float) -> RequestPage:
        """Returns one page of the requests that match a filter (Q1)."""
        state = await self._read(None, query.freshness, deadline_s)
        self.shards.refuse_when_sealed()
        page, next_position = queries.list_requests(
            state, query.wanted, position=query.position, page_size=query.page_size
        )
        service = query.wanted.service
        if service and not page and not queries.is_service_known(state, service):
            meant = nearest(service, queries.known_services(state), likeness_min=HINT_LIKENESS_MIN)
            return RequestPage(
                (), None, state.revision, is_service_unknown=True, nearest_service=meant
            )
        return RequestPage(tuple(map(_summarise, page)), next_position, state.revision)

    async def digest(
        self,
        min_revision: Revision,
        *,
        deadline_s: float,
        cluster_identity: int = 0,
    ) -> tuple[Revision, str]:
        """Returns the revision of the local state, at least `min_revision`, and its digest.

        Takes one to two seconds per 100,000 requests, without blocking the event loop.
        """
        freshness = Freshness(Consistency.SESSION, min_revision, cluster_identity)
        revision, digest = await self._digests.make(freshness, deadline_s)
        self._observer.digest_made(revision, digest)
        return revision, digest

    # Operating the cluster

    async def list_names(
        self, *, freshness: Freshness, deadline_s: float
    ) -> list[tuple[Service, Region]]:
        """Returns the announced services and regions, sorted (N1)."""
        state = await self._read(None, freshness, deadline_s)
        return sorted((one, region) for one in state.announced for region in state.announced[one])

    async def forget_names(
        self, service: Service, region: Region, *, deadline_s: float
    ) -> tuple[Region, ...]:
        """Removes the announcement of a service, and returns the regions that it had (N1.1)."""
        command = ForgetNames(self.ids.command_id(), service, region)
        result, _ = await self._writes.begin(command, deadline_s).result()
        return cast("NamesForgotten", result).regions

    def statistics(self) -> NodeStatistics:
        """Returns what this node holds at this moment."""
        state = self.replicator.machine.state
        return NodeStatistics(
            revision=state.revision,
            requests=len(state.requests),
            state_bytes=self.replicator.state_bytes,
            state_bytes_max=self.replicator.state_bytes_max,
            branches_open=state.branches_open,
            branches_open_by_region=dict(islice(state.open_by_region.items(), NAMES_COUNTED_MAX)),
            waits_in_progress=len(self._waits),
            subscribers=self._subscriptions.counts(),
            command_version=state.version,
            group_members={
                key: len(members)
                for key, members in islice(state.groups.items(), NAMES_COUNTED_MAX)
            },
            subscription_queue_len_longest=self._subscriptions.queue_len_longest(),
            proposals_in_flight=self._admission.proposals,
            draining=self._admission.draining,
            shed_services=self.shedding.shed(),
        )

    def limit_usage(self) -> dict[str, float]:
        """See `ClusterMember`. Of a limit for each key or group, the fullest one counts."""
        machine, own, subscriptions = self.replicator.machine, self.limits, self._subscriptions
        state, shared = machine.state, machine.limits
        subscribers = max(subscriptions.counts().values(), default=0)
        members = max(map(len, state.groups.values()), default=0)
        unread = subscriptions.queue_len_longest()
        return {
            **super().limit_usage(),
            **self._admission.limit_usage(),
            "requests_open_max": state.request_count / shared.requests_open_max,
            "leases_max": len(state.leases) / shared.leases_max,
            "group_members_max": len(state.group_members) / shared.group_members_max,
            "members_per_group_max": members / shared.members_per_group_max,
            "subscribers_per_key_max": subscribers / own.subscribers_per_key_max,
            "subscription_queue_len_max": unread / own.subscription_queue_len_max,
            "request_watches_max": len(self._request_streams) / own.request_watches_max,
        }


def _summarise(request: Request) -> RequestSummary:
    services = dict.fromkeys(branch.service for branch in request.branches)
    return RequestSummary(
        request_id=request.request_id,
        status=queries.request_status(request),
        branches=len(request.branches),
        branches_open=len(request.open_branches),
        services=tuple(services),
        registered_at_ms=request.at_ms,
        position=request.sequence,
    )
