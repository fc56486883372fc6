"""Passes the events of applied commands to the waits, subscriptions and streams of this node.

The engine calls `FanOut` right after it has changed the state, without an `await` in between. So no
parked call misses a change. These methods must neither block nor raise.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence

from rendezvous_raft import errors
from rendezvous_raft.cluster.core.events import (
    BranchClosed,
    BranchOpened,
    GroupChanged,
    LookUpAsked,
    LookUpEnded,
    RequestEvent,
    RequestExpired,
    RequestOpened,
    RequestSettled,
    RunChanged,
    WaitLeaseEnded,
    WaitLeaseRenewed,
)
from rendezvous_raft.cluster.core.model import GroupKey
from rendezvous_raft.cluster.core.results import (
    Applied,
    ManyRegistered,
)
from rendezvous_raft.cluster.node.conditions import Wakes
from rendezvous_raft.cluster.node.digests import Digests
from rendezvous_raft.cluster.node.groups import GroupKeeper
from rendezvous_raft.cluster.node.leases import LeaseKeeper
from rendezvous_raft.cluster.node.names import Names
from rendezvous_raft.cluster.node.parked_waits import AwaitedBranches, ParkedWaits
from rendezvous_raft.cluster.node.ports import (
    NodeObserver,
    Replicator,
)
from rendezvous_raft.cluster.node.rejections import wrong_shard
from rendezvous_raft.cluster.node.request_stream import RequestStreams
from rendezvous_raft.cluster.node.shards import Shards
from rendezvous_raft.cluster.node.shedding import Shedding
from rendezvous_raft.cluster.node.subscriptions import Subscriptions
from rendezvous_raft.protocol.shard_map import HOME
from rendezvous_raft.types import (
    ALL_REGIONS,
    BranchId,
    Region,
    RequestId,
    Revision,
    Service,
)


class _Changes:
    """What one batch of applied commands has changed, for the steps that follow its last event."""

    __slots__ = ("closed", "groups", "opened", "wakes")

    def __init__(self) -> None:
        self.wakes = Wakes()
        self.opened: dict[Service, int] = defaultdict(int)
        self.closed: dict[tuple[Region, ...], int] = defaultdict(int)
        self.groups: dict[GroupKey, None] = {}


class FanOut:
    """Routes each event to the calls that it concerns, and counts the events for the metrics."""

    def __init__(
        self,
        *,
        replicator: Replicator,
        observer: NodeObserver,
        waits: ParkedWaits,
        awaited_branches: AwaitedBranches,
        subscriptions: Subscriptions,
        request_streams: RequestStreams,
        leases: LeaseKeeper,
        groups: GroupKeeper,
        digests: Digests,
        shards: Shards,
        names: Names,
        shedding: Shedding,
    ) -> None:
        self._replicator = replicator
        self._observer = observer
        self._waits = waits
        self._awaited_branches = awaited_branches
        self._subscriptions = subscriptions
        self._request_streams = request_streams
        self._leases = leases
        self._groups = groups
        self._digests = digests
        self._shards = shards
        self._names = names
        self._shedding = shedding
        self._place = (HOME, False)
        """The name of the shard and whether it was sealed, when the node last looked."""
        self._version = 0

    def on_applied(self, batch: Sequence[Applied]) -> None:
        """Tells subscribers, waits and streams what a batch of applied commands changed."""
        if self._replicator.machine.state.sharding is not None:
            self._end_foreign_calls()
        self._pass_on_events(batch)
        self._digests.entry_applied()
        if self._version != (version := self._replicator.machine.state.version):
            self._version = version
            self._names.keep()  # the monitors' coverage may have waited for this version

    def on_state_replaced(self) -> None:
        """Lets every parked call look at the state again, because a snapshot has replaced it.

        The events of the commands in between are missing.
        """
        self._end_foreign_calls()
        self._awaited_branches.wake_all()
        self._groups.state_replaced()
        self._waits.wake_all()
        self._request_streams.changed_all()
        self._subscriptions.end_all(
            "snapshot",
            errors.SubscriptionOverflow("this node has installed a snapshot; subscribe again"),
        )

    def _pass_on_events(self, batch: Sequence[Applied]) -> None:
        changes = _Changes()
        for applied in batch:
            revision = applied.revision
            for event in applied.events:
                # `match` would take twice as long for the frequent events.
                if type(event) is BranchOpened or type(event) is BranchClosed:
                    self._pass_on_branch(
                        event, (event.request_id,), (event.branch_id,), revision, changes
                    )
                elif type(event) is RunChanged:
                    self._pass_on_run(event, revision, changes)
                elif isinstance(event, RequestOpened | RequestSettled | RequestExpired):
                    self._pass_on_request(event, (event.request_id,), revision, changes)
                elif isinstance(event, GroupChanged):
                    changes.groups[event.service, event.region, event.group] = None
                elif isinstance(event, LookUpAsked | LookUpEnded):
                    revision = self._pass_on_look_up(event, applied, changes.wakes)
                    self._request_streams.changed((event.request_id,))
                elif isinstance(event, WaitLeaseRenewed | WaitLeaseEnded):
                    self._pass_on_lease(event, changes.wakes)
        self._count_changes(changes.opened, changes.closed)
        self._waits.wake(changes.wakes)
        for group in changes.groups:
            self._subscriptions.group_changed(group)

    def _pass_on_run(self, run: RunChanged, revision: Revision, changes: _Changes) -> None:
        services = [event.service for event in run.events if isinstance(event, BranchOpened)]
        events: Iterable[RequestEvent] = run.events
        # A subscriber resumes from a revision, so it must get the branches in that order.
        if is_mixed := len(set(services)) < len(services):
            events = run.singly()
        for event in events:
            request_ids = (event.request_id,) if is_mixed else run.request_ids
            if isinstance(event, BranchOpened | BranchClosed):
                branch_ids = (event.branch_id,) if is_mixed else run.branch_ids(event)
                self._pass_on_branch(event, request_ids, branch_ids, revision, changes)
            else:
                self._pass_on_request(event, request_ids, revision, changes)

    def _pass_on_branch(
        self,
        event: BranchOpened | BranchClosed,
        request_ids: tuple[RequestId, ...],
        branch_ids: tuple[BranchId, ...],
        revision: Revision,
        changes: _Changes,
    ) -> None:
        """Passes on what has happened to a branch of each request. The event names the first."""
        # Under load, most changes concern no call of this node, and then cost only their count.
        if type(event) is BranchOpened:
            changes.opened[event.service] += len(branch_ids)
            if self._awaited_branches.has_calls:
                self._awaited_branches.wake(branch_ids, request_ids)
        else:
            changes.closed[event.regions] += len(branch_ids)
            changes.wakes.closed.append((request_ids, event.regions))
        if event.service in self._subscriptions.services:
            self._subscriptions.branches_changed(event, branch_ids, request_ids, revision)
        if parked := self._waits.parked_requests:
            for request_id, branch_id in zip(request_ids, branch_ids, strict=True):
                if request_id in parked:
                    changes.wakes.add(request_id, branch_id)
        self._request_streams.changed(request_ids)

    def _pass_on_request(
        self,
        event: RequestOpened | RequestSettled | RequestExpired,
        request_ids: tuple[RequestId, ...],
        revision: Revision,
        changes: _Changes,
    ) -> None:
        if isinstance(event, RequestSettled):
            return  # the close of its last branch has told everybody
        if isinstance(event, RequestExpired):
            self._observer.requests_expired(
                "settled" if event.settled else "open", len(request_ids)
            )
            self._subscriptions.request_expired(event, revision)
            changes.wakes.closed.append((request_ids, ()))
        if parked := self._waits.parked_requests:
            changes.wakes.requests.update(dict.fromkeys(filter(parked.__contains__, request_ids)))
        self._request_streams.changed(request_ids)

    def _pass_on_lease(self, event: WaitLeaseRenewed | WaitLeaseEnded, wakes: Wakes) -> None:
        if isinstance(event, WaitLeaseRenewed):
            wakes.leases[event.lease_id] = None
            if not event.begun:
                return
            self._leases.confirm(event.request_id, event.scope)
        self._request_streams.changed((event.request_id,))

    def _pass_on_look_up(
        self, event: LookUpAsked | LookUpEnded, applied: Applied, wakes: Wakes
    ) -> Revision:
        """Returns the revision of the event, and of the closes where its branch had been found.

        In a `RegisterMany` that is the revision of one part. With that of the whole command, a
        subscriber that resumes there would miss the branches of the parts in between.
        """
        revision = applied.revision
        if isinstance(applied.result, ManyRegistered):
            branch = self._replicator.machine.state.branches.get(event.branch_id)
            # A later command of the entry may have expired the branch.
            if branch is None or branch.revision > revision:
                revision = applied.result.first
            else:
                revision = branch.revision
        self._subscriptions.look_up_changed(event, revision)
        self._waits.add_requiring(wakes, event.branch_id)
        wakes.add(event.request_id, event.branch_id)  # it may be registered, and lack a region
        return revision

    def _end_foreign_calls(self) -> None:
        """Ends the parked calls when the cluster becomes a shard, and when it is sealed."""
        place = self._shards.name, self._shards.is_sealed
        if place == self._place:
            return
        self._place, error = place, wrong_shard("")
        self._waits.fail_all(error)
        self._awaited_branches.fail_all(error)
        self._request_streams.end_all(error)
        if self._shards.is_sealed:
            self._subscriptions.end_all("sealed", error)

    def _count_changes(
        self, opened: dict[Service, int], closed: dict[tuple[Region, ...], int]
    ) -> None:
        self._shedding.note_applied(opened)
        for service, count in opened.items():
            self._observer.branch_registered(service, count)
        for regions, count in closed.items():
            for region in regions or (ALL_REGIONS,):
                self._observer.branch_closed(region, count)
