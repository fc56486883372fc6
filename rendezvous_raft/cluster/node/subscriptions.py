"""Sends subscribers the open branches, and then every change (semantics U1 to U5).

A new subscriber first gets a list of what is open. It reads the list from the replicated state, one
part at a time. Then it reads the changes since the moment when it began, so it misses none. The
subscribers to one service and region share a feed of changes, and each one reads it at its own
pace. So a change costs the node the same, however many of them read slowly or not at all. The feed
is bounded. The stream of a subscriber that falls too far behind ends. It subscribes again and gets
a new list.

A monitor subscribes with `newest_first`. It gets the changes at once, and the list at a limited
rate between them. So a long list neither delays new branches nor lets the feed overflow.

Subscribers in a group share the branches of their service and region. Every node computes from the
group members in its replica which member owns a branch (`core/groups.py`). After each batch of
applied commands, a node makes sure that each group member it serves has been sent, or will be sent,
every open branch that this member owns now. So every open branch has a watcher. Until a subscriber
has become a member, it gets nothing. If that takes too long, it gets every branch.

A node that is cut off from its cluster has no changes to send. It ends its streams, so that their
subscribers look for another node. A new subscriber still gets the list first, because a monitor in
an isolated region can release the waits for those branches. It does not get `Synced`: a monitor
would report that it is ready, and would forget the branches that the outdated list lacks.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Iterable, Iterator
from functools import partial
from typing import TypeAlias

from rendezvous_raft import errors
from rendezvous_raft.cluster.core import coverage, queries
from rendezvous_raft.cluster.core.events import (
    BranchClosed,
    BranchOpened,
    LookUpAsked,
    LookUpEnded,
    RequestExpired,
)
from rendezvous_raft.cluster.core.model import BLOCK_LEN, Branch, GroupKey
from rendezvous_raft.cluster.core.past import ANY_TAG
from rendezvous_raft.cluster.node.admission import Admission
from rendezvous_raft.cluster.node.calls import (
    BranchIsClosed,
    BranchIsOpen,
    RunOfBranches,
    SubscriptionEvent,
    SubscriptionKey,
    Synced,
)
from rendezvous_raft.cluster.node.cut_off import cut_off_error
from rendezvous_raft.cluster.node.groups import GroupKeeper, GroupMembership, Owners
from rendezvous_raft.cluster.node.ports import NodeObserver, Replicator
from rendezvous_raft.cluster.node.rejections import wrong_shard
from rendezvous_raft.protocol.limits import NodeLimits
from rendezvous_raft.protocol.slices import Slicer, copy_of
from rendezvous_raft.types import (
    BranchId,
    BranchKind,
    Region,
    RequestId,
    Revision,
    Service,
    Tag,
    value,
)

EVERY_REGION = Region("")
"""The region of a subscriber that gets the branches of all regions."""
PART_LEN_MAX = 500
"""Open branches, and changes, that a subscriber reads at a time. The node keeps no more copies of
them for a subscriber that does not read."""
LISTED_PER_S_MAX = 20_000
"""The rate of a list with `newest_first`. A faster list would fill the buffers of the connection,
and new branches would wait in them."""
BATCHES_PER_PART_MAX = 32
"""A subscriber that is behind in the feed gets a part of its list in one of so many batches."""
RESTARTS_MAX = 8
"""How often changes of its group send a `newest_first` list back to the newest branch."""
SHARE_HASHES_MAX = 1_500
"""Hashes computed for one subscriber in one turn of the event loop: 1 to 2 ms."""
EVENTS_PER_STEP = 16
"""Sending so many events costs about as much as waking a subscriber."""
CHANGES_READ_MAX = 1_000
"""Changes that a feed keeps after every subscriber has read them. It looks for them that rarely."""
FEEDS_SCANNED_MAX = 4
"""A node usually has the monitors of one region. With so few feeds for a service, it asks which of
them a branch concerns, and does not look up each region of the branch."""
_GLOBAL = BranchKind.GLOBAL  # reading a member from its enum is slow in Python 3.11


ReadPart: TypeAlias = "Callable[[int], tuple[list[BranchIsOpen], int | None]]"
ReadChanges: TypeAlias = "Callable[[], list[SubscriptionEvent]]"
Turn: TypeAlias = Callable[[], Awaitable[None]]


@value
class Change:
    """A branch was opened or closed."""

    event: BranchIsOpen | BranchIsClosed
    tag: Tag
    sequence: int
    """Sequence number of the branch, by which group members remember it. 0 if no member reads the
    change, or if its request expired in the same batch of commands."""
    owners: Owners
    """The members that own a new branch, once a group has computed it. They may change afterwards,
    but then the new owner reads the branch from the state."""
    is_look_up: bool = False


@value
class RunChange:
    """A branch of each member of a run was opened or closed. A feed has this once for each."""

    run: RunOfBranches
    tag: Tag
    number: int
    """That of the first branch's change in the feed."""


class Feed:
    """The changes in one service and region, for all subscribers of this node.

    Each change has a number. A subscriber knows the number of the next one that it will read.
    """

    def __init__(self, slicer: Slicer) -> None:
        self._slicer = slicer
        self.subscribers: dict[Subscriber, None] = {}
        self.members = 0
        """How many of them are in a group."""
        self.end = 0
        """Number of the next change."""
        self.check_at = 0
        """At which `end` to look for changes that nobody needs, and for slow subscribers."""
        self._kept: list[Change | RunChange] = []
        """The last changes before `end`."""
        self._resting: dict[Subscriber, None] = {}
        """Subscribers that have read everything."""

    def append(self, change: Change | RunChange, count: int = 1) -> None:
        """Adds a change of so many branches, and wakes the subscribers that have read the rest."""
        self._kept += [change] * count
        self.end += count
        if self._resting:
            resting, self._resting = self._resting, {}
            self._slicer.run(map(Subscriber.wake, resting))

    def read(self, start: int, len_max: int) -> list[Change | RunChange]:
        """Returns the changes from a number on."""
        first = start - self.end + len(self._kept)
        return self._kept[first : first + len_max]

    def rest(self, subscriber: Subscriber) -> None:
        """Notes that a subscriber has read everything, and wants to be woken."""
        self._resting[subscriber] = None
        if len(self._resting) == len(self.subscribers):
            self._kept.clear()

    def forget(self, subscriber: Subscriber) -> None:
        """Removes a subscriber."""
        del self.subscribers[subscriber]
        self.members -= bool(subscriber.key.group)
        self._resting.pop(subscriber, None)

    def check(self, len_max: int) -> list[Subscriber]:
        """Returns the subscribers with more than `len_max` changes to read.

        Forgets the changes that the others have read.
        """
        positions = {one: one.next for one in self.subscribers if one.begun}
        slow = [one for one, position in positions.items() if self.end - position > len_max]
        oldest = max(min(positions.values(), default=self.end), self.end - len_max)
        del self._kept[: len(self._kept) - (self.end - oldest)]
        self.check_at = min(oldest + len_max + 1, self.end + CHANGES_READ_MAX)
        return slow


class BranchSet:
    """A set of branches with one bit for each, by sequence number.

    A member of a group can get a million branches, and a node can serve hundreds of members.
    """

    def __init__(self) -> None:
        self._masks: dict[int, int] = {}
        """For each interval of `BLOCK_LEN` sequence numbers with a branch in the set."""

    def __contains__(self, sequence: int) -> bool:
        return bool(self._masks.get(sequence // BLOCK_LEN, 0) >> sequence % BLOCK_LEN & 1)

    def add(self, sequence: int) -> None:
        """Adds a branch."""
        number = sequence // BLOCK_LEN
        self._masks[number] = self._masks.get(number, 0) | 1 << sequence % BLOCK_LEN

    def discard(self, sequence: int) -> None:
        """Removes a branch if the set has it."""
        if sequence in self:
            number = sequence // BLOCK_LEN
            self._masks[number] ^= 1 << sequence % BLOCK_LEN
            if not self._masks[number]:
                del self._masks[number]


class Subscriber:
    """One subscription stream: its filter, and how far it has read.

    It has two sources: the feed of changes, and the open branches in the replicated state, from
    which it gets its first list. It copies neither. It keeps its position in both, and reads the
    next part when the consumer asks for more.
    """

    def __init__(self, key: SubscriptionKey, feed: Feed) -> None:
        self.key = key
        self.feed = feed
        self.next = 0
        """Number of the next change to read."""
        self.begun = False
        """Whether it has started to read the first list. Nothing is delivered before that."""
        self.membership: GroupMembership | None = None
        self.sent = BranchSet()
        """The open branches that were sent to it. Only kept for group members."""
        self.patience: asyncio.TimerHandle | None = None
        """Starts the stream without a membership if joining the group takes too long."""
        self.since = Revision(0)
        """The first list leaves out branches that were registered before this revision."""
        self.list_end: Synced | None = None
        """Marks the end of the first list, until it is delivered."""
        self._position: int | None = None
        """After which branch it continues to read the open branches. None when it has read all."""
        self._reads_again = False
        """Whether it reads the open branches once more after that."""
        self._restarts = 0
        self._batches_since_part = 0
        self._is_list_paused = False
        self.takes_all = key.looks_up and not (key.tags or key.group)
        """Whether every change concerns it, as is usual for a monitor."""
        self._tags = dict.fromkeys(key.tags)
        self._woken = asyncio.Event()
        self._error: errors.RendezvousError | None = None

    def __len__(self) -> int:
        """Returns the number of changes that it has not read."""
        return self.feed.end - self.next if self.begun else 0

    @property
    def ended(self) -> bool:
        """Whether this node has ended the stream."""
        return self._error is not None

    def wants(self, tag: Tag) -> bool:
        """Returns whether the tag passes the subscriber's filter."""
        return not self._tags or tag in self._tags

    def wake(self) -> None:
        """Lets the consumer look for something to read."""
        self._woken.set()

    def read_open(self) -> None:
        """Lets the consumer read all open branches.

        If it is still reading them, it first reads to the end and then begins again. So frequent
        changes of a group cannot keep it at the beginning. With `newest_first`, the first few
        changes restart it at once, because readers wait for the recent branches of a lost member.
        """
        if self._position is None:
            self._position = self._restarts = 0
        elif self.key.newest_first and self._restarts < RESTARTS_MAX:
            self._position = 0
            self._restarts += 1
        else:
            self._reads_again = True
        self._woken.set()

    def end(self, error: errors.RendezvousError) -> None:
        """Lets the stream deliver nothing more. The consumer gets the error after `wake`."""
        self._position = None
        self._error = error

    async def take(
        self, read_part: ReadPart, read_changes: ReadChanges, turn: Turn, *, is_paced: bool
    ) -> list[SubscriptionEvent]:
        """Blocks until there are events and returns them. Raises the error of `end`.

        Args:
            read_part: reads open branches from a position on. Returns those to deliver, and the
                next position, or None at the end.
            read_changes: reads the next changes. Returns those to deliver.
            turn: blocks until this subscriber may read a part.
            is_paced: whether the list keeps to `LISTED_PER_S_MAX`.
        """
        while True:
            await self._woken.wait()
            reads_changes = self.list_end is None or self.key.newest_first
            reads_part = self._position is not None and (not reads_changes or self._is_part_due())
            if reads_part:
                await turn()
            if self._error is not None:
                raise self._error
            batch: list[SubscriptionEvent] = [*read_changes()] if reads_changes else []
            if reads_part:
                found, self._position = read_part(self._position or 0)
                self._batches_since_part = 0
                batch += found
                if self._position is None:
                    batch += self._end_reading()
                elif is_paced and found:
                    self._pause_list(len(found) / LISTED_PER_S_MAX)
            if (self._position is None or self._is_list_paused) and not len(self):
                self._woken.clear()
                self.feed.rest(self)
            if batch:
                return batch
            await asyncio.sleep(0)

    def _is_part_due(self) -> bool:
        """Decides whether the next batch continues the list. Unread changes usually go first."""
        self._batches_since_part += 1
        is_starving = self._batches_since_part >= BATCHES_PER_PART_MAX
        return not self._is_list_paused and (len(self) < PART_LEN_MAX or is_starving)

    def _pause_list(self, seconds: float) -> None:
        def resume() -> None:
            self._is_list_paused = False
            self._woken.set()

        self._is_list_paused = True
        asyncio.get_running_loop().call_later(seconds, resume)

    def _end_reading(self) -> list[Synced]:
        """Begins to read again if necessary. Returns the end of the first list, if this was it."""
        if self._reads_again:
            self._position, self._reads_again = 0, False
        end, self.list_end = self.list_end, None
        return [] if end is None else [end]


class Subscriptions:
    """The subscribers of this node, by service and region.

    `FanOut` calls `branches_changed`, `request_expired` and `group_changed` for
    applied commands. `changed` is called when a subscriber attaches or detaches, and `unannounced`
    when a monitor attaches whose names or coverage the state lacks.
    """

    def __init__(
        self,
        replicator: Replicator,
        limits: NodeLimits,
        admission: Admission,
        groups: GroupKeeper,
        observer: NodeObserver,
        *,
        changed: Callable[[], None],
        unannounced: Callable[[], None],
    ) -> None:
        self._changed = changed
        self._unannounced = unannounced
        self._waking, self._sending = Slicer(), Slicer()
        self._replicator = replicator
        self._limits = limits
        self._admission = admission
        self._groups = groups
        self._observer = observer
        self._by_service: dict[Service, dict[Region, Feed]] = {}

    @property
    def services(self) -> Collection[Service]:
        """The services that have subscribers."""
        return self._by_service

    async def subscribe(self, key: SubscriptionKey) -> AsyncGenerator[list[SubscriptionEvent]]:
        """Serves `Node.subscribe`."""
        self._admission.refuse_new_calls()
        sharding = self._replicator.machine.state.sharding
        if sharding is not None and sharding.sealed_at:
            raise wrong_shard("")
        subscriber = self._attach(key)
        read_part = partial(self._read_part, subscriber)
        read_changes = partial(self._read_changes, subscriber)
        turn = self._admission.turns.for_long_read
        try:
            while True:
                # A node that is cut off has no changes, and its subscriber leaves after the list.
                is_paced = key.newest_first and not self._cut_off_for(key)
                batch = await subscriber.take(read_part, read_changes, turn, is_paced=is_paced)
                is_listed = isinstance(batch[-1], Synced)
                if is_listed and key.announces and (reason := self._cut_off_for(key)):
                    self._end([subscriber], "cut_off", cut_off_error(reason))
                    batch.pop()
                if not self._sending.take(steps := 1 + len(batch) // EVENTS_PER_STEP):
                    await self._sending.turn(steps)
                if batch:
                    yield batch
        finally:
            self._detach(subscriber)

    def _attach(self, key: SubscriptionKey) -> Subscriber:
        """Attaches a subscriber and begins its list. Raises `LimitExceeded`."""
        feed = self._by_service.get(key.service, {}).get(key.region) or Feed(self._waking)
        if len(feed.subscribers) >= self._limits.subscribers_per_key_max:
            self._observer.limit_exceeded("subscribers_per_key_max")
            raise errors.LimitExceeded(
                f"{key.service} in {key.region} already has {len(feed.subscribers)} subscribers on "
                "this node, its limit subscribers_per_key_max; use another node",
                details={"limit": "subscribers_per_key_max", "value": str(len(feed.subscribers))},
            )
        self._by_service.setdefault(key.service, {})[key.region] = feed
        subscriber = Subscriber(key, feed)
        feed.subscribers[subscriber] = None
        feed.members += bool(key.group)
        self._changed()
        if key.announces and not self._is_announced(key):
            self._unannounced()
        if key.group:
            self._join(subscriber)
        else:
            self._begin(subscriber)
        return subscriber

    def _is_announced(self, key: SubscriptionKey) -> bool:
        state = self._replicator.machine.state
        return state.is_announced(key.service, key.region) and all(
            coverage.is_live(state, key.service, tag, key.region) for tag in _covered_tags(key)
        )

    def _join(self, subscriber: Subscriber) -> None:
        """Joins the group. The list is made when that is applied, or when it takes too long."""
        subscriber.membership = self._groups.join(
            subscriber.key, lambda error: self._refuse_member(subscriber, error)
        )
        if self._cut_off_for(subscriber.key):
            self._begin(subscriber)
            return
        patience_s = self._limits.group_join_ms_max / 1000
        loop = asyncio.get_running_loop()
        subscriber.patience = loop.call_later(patience_s, self._begin, subscriber)

    def _begin(self, subscriber: Subscriber) -> None:
        """Begins the first list. From here on, the subscriber gets every change as it happens."""
        if subscriber.begun or subscriber.ended:
            return
        subscriber.begun = True
        subscriber.next = subscriber.feed.end
        subscriber.list_end = Synced(self._replicator.machine.revision)
        key = subscriber.key
        # A member of a group gets its whole share, because its old share was another one. And the
        # revision of another cluster says nothing about what the subscriber has got.
        if not key.group and key.cluster_identity in (0, self._replicator.identity):
            subscriber.since = key.resume_revision
        subscriber.read_open()

    def _detach(self, subscriber: Subscriber) -> None:
        key, feed = subscriber.key, subscriber.feed
        if subscriber not in feed.subscribers:
            return
        feed.forget(subscriber)
        self._changed()
        if not feed.subscribers:
            del self._by_service[key.service][key.region]
            if not self._by_service[key.service]:
                del self._by_service[key.service]
        if subscriber.patience is not None:
            subscriber.patience.cancel()
        if subscriber.membership is not None:
            self._groups.leave(subscriber.membership)

    def _refuse_member(self, subscriber: Subscriber, error: errors.RendezvousError) -> None:
        self._observer.limit_exceeded(error.details.get("limit", ""))
        subscriber.end(error)
        self._dismiss(subscriber)

    def _assign(
        self,
        subscriber: Subscriber,
        branch_id: BranchId,
        tag: Tag,
        *,
        sequence: int,
        owners: Owners,
    ) -> bool:
        """Returns whether the subscriber gets a branch, and if so records it as sent."""
        membership = subscriber.membership
        if not subscriber.wants(tag):
            return False
        if membership is None:
            return True
        if sequence in subscriber.sent:
            return False
        if not self._groups.receives(membership, branch_id, tag, owners):
            return False
        subscriber.sent.add(sequence)
        return True

    def group_changed(self, group: GroupKey) -> None:
        """Divides the open branches again after members joined or left a group.

        Call it after the other events of the same batch of commands.
        """
        service, region, name = group
        feed = self._by_service.get(service, {}).get(region)
        lacks_member = False
        for subscriber in list(feed.subscribers) if feed else ():
            membership = subscriber.membership
            if subscriber.key.group != name or membership is None or subscriber.ended:
                continue
            if not self._groups.is_member(membership):
                # It has not joined yet, or the leader removed it because its node seemed dead.
                lacks_member = True
            elif subscriber.begun:
                subscriber.read_open()
            else:
                self._begin(subscriber)
        if lacks_member:
            self._groups.keep()

    def _read_part(
        self, subscriber: Subscriber, after: int
    ) -> tuple[list[BranchIsOpen], int | None]:
        """Reads the next open branches. Returns those that the subscriber lacks, and the position.

        The first list contains no branch that was registered after it began. Such a branch comes
        through the feed of changes.
        """
        key = subscriber.key
        branches, position = queries.branches_for_subscriber(
            self._replicator.machine.state,
            key.service,
            key.region,
            subscriber.since,
            after=after,
            examined_max=self._part_len(key),
            newest_first=key.newest_first,
        )
        # A member that reads changes during its list may have left a newer branch to a lost member.
        list_end = None if key.newest_first and key.group else subscriber.list_end
        return [
            _opened(branch)
            for branch in branches
            if (list_end is None or branch.revision <= list_end.revision)
            and self._assign(
                subscriber, branch.branch_id, branch.tag, sequence=branch.sequence, owners={}
            )
        ], position

    def _read_changes(self, subscriber: Subscriber) -> list[SubscriptionEvent]:
        """Reads the next changes. Returns those that the subscriber must know."""
        changes = subscriber.feed.read(subscriber.next, self._part_len(subscriber.key))
        events: list[SubscriptionEvent] = []
        at = 0
        while at < len(changes):
            change = changes[at]
            if isinstance(change, Change):
                at += 1
                if subscriber.takes_all or self._concerns(subscriber, change):
                    events.append(change.event)
                continue
            start = subscriber.next + at - change.number
            end = min(len(change.run.branch_ids), start + len(changes) - at)
            at += end - start
            if subscriber.wants(change.tag) and subscriber.key.takes_runs:
                events.append(change.run.cut(start, end))
            elif subscriber.wants(change.tag):
                events += map(change.run.event_at, range(start, end))
        subscriber.next += len(changes)
        return events

    def _concerns(self, subscriber: Subscriber, change: Change) -> bool:
        event, sequence = change.event, change.sequence
        if change.is_look_up:
            # If its tag is unknown, monitors with tags may watch other servers than its own. Every
            # member of a group gets it, so it needs no new owner when one leaves.
            if not subscriber.key.looks_up or not subscriber.wants(change.tag):
                return False
            if subscriber.key.group and isinstance(event, BranchIsClosed):
                self._send_again(subscriber, event.branch_id)
            return True
        if isinstance(event, BranchIsOpen):
            return self._assign(
                subscriber, event.branch_id, change.tag, sequence=sequence, owners=change.owners
            )
        # Every group member gets it, for the branch may have had another owner before.
        subscriber.sent.discard(sequence)
        return subscriber.wants(change.tag)

    def _send_again(self, member: Subscriber, branch_id: BranchId) -> None:
        """Repeats a branch that a list has delivered before the end of its look-up.

        The monitor forgets the branch at that end, and nobody would close it otherwise.
        """
        sequence = self._sequence_of(branch_id, [member.feed])
        if sequence and sequence in member.sent:
            member.sent.discard(sequence)
            member.read_open()

    def _part_len(self, key: SubscriptionKey) -> int:
        if not key.group:
            return PART_LEN_MAX
        members = self._groups.count((key.service, key.region, key.group))
        return min(PART_LEN_MAX, SHARE_HASHES_MAX // max(1, members))

    def branches_changed(
        self,
        event: BranchOpened | BranchClosed,
        branch_ids: tuple[BranchId, ...],
        request_ids: tuple[RequestId, ...],
        revision: Revision,
    ) -> None:
        """Tells the subscribers of the regions where branches were opened or closed.

        The event is that of the first branch. `revision` is that of a close.
        """
        if not (feeds := self._feeds_told_of(event)):
            return
        first: BranchIsOpen | BranchIsClosed
        if isinstance(event, BranchOpened):
            shared = event.tag, event.locator, event.at_ms, event.is_global, event.revision
            first = BranchIsOpen(event.branch_id, event.request_id, *shared)
        else:
            first = BranchIsClosed(event.branch_id, event.request_id, event.is_global, revision)
        sent: Iterable[BranchIsOpen | BranchIsClosed] = (first,)
        if len(branch_ids) > 1:
            run = RunOfBranches(first, branch_ids, request_ids)
            if not any(feed.members for feed in feeds):  # each branch has its own owner in a group
                for feed in feeds:
                    feed.append(RunChange(run, event.tag, feed.end), len(branch_ids))
                    self._end_slow(feed)
                return
            sent = map(run.event_at, range(len(branch_ids)))
        for one in sent:
            self._publish(
                feeds, Change(one, event.tag, self._sequence_of(one.branch_id, feeds), {})
            )

    def request_expired(self, event: RequestExpired, revision: Revision) -> None:
        """Reports the open branches of an expired request as closed."""
        for branch in event.branches:
            closed = BranchIsClosed(branch.branch_id, event.request_id, branch.is_global, revision)
            change = Change(closed, branch.tag, branch.sequence, {})
            self._publish(self._feeds_of(branch.service, branch.regions), change)

    def look_up_changed(self, event: LookUpAsked | LookUpEnded, revision: Revision) -> None:
        """Reports a branch that monitors must look up like one that is open in their region."""
        ids = event.branch_id, event.request_id
        sent: BranchIsOpen | BranchIsClosed
        if isinstance(event, LookUpAsked):
            tag = event.tag or Tag("")
            sent = BranchIsOpen(
                *ids, tag, event.locator, event.at_ms, is_global=False, revision=revision
            )
        else:
            sent = BranchIsClosed(*ids, is_global=False, revision=revision)
        change = Change(sent, ANY_TAG if event.tag is None else event.tag, 0, {}, is_look_up=True)
        self._publish(self._feeds_of(event.service, event.regions), change)

    def _feeds_told_of(self, event: BranchOpened | BranchClosed) -> list[Feed]:
        if event.monitored and (event.regions or event.is_global):
            return self._feeds_of(event.service, event.regions)
        return []

    def _feeds_of(self, service: Service, regions: tuple[Region, ...]) -> list[Feed]:
        """Returns the feeds of these regions, or of all regions if empty."""
        feeds = self._by_service.get(service, {})
        if regions and len(feeds) > FEEDS_SCANNED_MAX:
            return [feeds[region] for region in (*regions, EVERY_REGION) if region in feeds]
        found = []
        for region in feeds:
            if region in regions or not regions or region == EVERY_REGION:
                found.append(feeds[region])  # noqa: PERF401 - a comprehension is a call
        return found

    def _sequence_of(self, branch_id: BranchId, feeds: list[Feed]) -> int:
        """Returns `Change.sequence` for a change in these feeds."""
        for feed in feeds:
            if feed.members:
                branch = self._replicator.machine.state.branches.get(branch_id)
                return 0 if branch is None else branch.sequence
        return 0

    def _publish(self, feeds: list[Feed], change: Change) -> None:
        for feed in feeds:
            feed.append(change)
            self._end_slow(feed)

    def _end_slow(self, feed: Feed) -> None:
        if feed.end >= feed.check_at and (
            slow := feed.check(self._limits.subscription_queue_len_max)
        ):
            error = errors.SubscriptionOverflow(
                "the subscriber read too slowly; subscribe again to get all open branches",
                details={"limit": "subscription_queue_len_max"},
            )
            self._end(slow, "overflow", error)

    def _end(
        self, subscribers: list[Subscriber], reason: str, error: errors.RendezvousError
    ) -> None:
        """Ends streams at once, so none delivers a change after a gap. Wakes them in slices."""
        subscribers = [one for one in subscribers if not one.ended]
        for subscriber in subscribers:
            self._observer.subscription_resync(reason)
            subscriber.end(error)
        self._waking.run(map(self._dismiss, copy_of(subscribers)))

    def _dismiss(self, subscriber: Subscriber) -> None:
        self._detach(subscriber)
        subscriber.wake()

    def end_all(self, reason: str, error: errors.RendezvousError) -> None:
        """Ends every stream, for example when the node drains or installs a snapshot."""
        self._end(self._all(), reason, error)

    def end_if_cut_off(self) -> None:
        """Ends the streams that have got their lists, if this node is cut off."""
        if (reason := self._replicator.cut_off) is not None:
            listed = [one for one in self._all() if one.begun and one.list_end is None]
            leaving = [one for one in listed if one.key.needs_leader]
            self._end(leaving, "cut_off", cut_off_error(reason))

    def _all(self) -> list[Subscriber]:
        feeds = [feed for regions in self._by_service.values() for feed in regions.values()]
        return [one for feed in feeds for one in feed.subscribers]

    def _cut_off_for(self, key: SubscriptionKey) -> str | None:
        return self._replicator.cut_off if key.needs_leader else None

    def counts(self) -> dict[tuple[Service, Region], int]:
        """Returns the number of subscribers per service and region."""
        return {
            (service, region): len(feed.subscribers)
            for service, regions in self._by_service.items()
            for region, feed in regions.items()
        }

    def watched(self) -> Iterator[tuple[Service, Region]]:
        """Yields each service and region for which a monitor is subscribed."""
        for service, feeds in self._by_service.items():
            for region, feed in feeds.items():
                if service and region and any(one.key.announces for one in feed.subscribers):
                    yield service, region

    def covered(self) -> Iterator[tuple[Service, Region, Tag]]:
        """Yields each service, region and tag that a subscribed monitor covers (A1)."""
        for service, region in self.watched():
            keys = (one.key for one in self._by_service[service][region].subscribers)
            for tag in dict.fromkeys(tag for key in keys for tag in _covered_tags(key)):
                yield service, region, tag

    def count_lone_monitors(self, service: Service, region: Region) -> int:
        """Returns how many monitors without a group are subscribed to a service in a region."""
        feed = self._by_service.get(service, {}).get(region)
        return (
            sum(one.key.announces and not one.key.group for one in feed.subscribers) if feed else 0
        )

    def count_covering(self, service: Service, region: Region, tag: Tag) -> int:
        """Returns how many subscribers cover a branch; for a global branch, `region` is `""`.

        Counts every group member that could own the branch.
        """
        feeds = self._by_service.get(service, {})
        return sum(
            subscriber.wants(tag)
            for watched, feed in feeds.items()
            if region in ("", watched) or watched == EVERY_REGION
            for subscriber in feed.subscribers
        )

    def queue_len_longest(self) -> int:
        """Returns how many changes the slowest subscriber has not read."""
        return max(map(len, self._all()), default=0)


def _covered_tags(key: SubscriptionKey) -> tuple[Tag, ...]:
    return (key.tags or (ANY_TAG,)) if key.announces and key.covers else ()


def _opened(branch: Branch) -> BranchIsOpen:
    return BranchIsOpen(
        branch.branch_id,
        branch.request_id,
        branch.tag,
        branch.locator,
        branch.at_ms,
        branch.kind is _GLOBAL,
        branch.revision,
    )
