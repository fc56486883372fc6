"""Simulates the members of a subscription group and checks what they receive (semantics U5).

A watcher follows one stream. When its process dies, when the stream breaks, and sometimes at
random, it subscribes at another node and gets a new list, like a monitor. At the end every open
branch must have been delivered to the group member that owns it.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence
from contextlib import aclosing
from dataclasses import replace
from functools import partial
from typing import Any

from chaos.simulation.host import Host, Process
from chaos.simulation.judge import Judge
from chaos.simulation.profile import Profile
from chaos.simulation.scheduler import Scheduler
from rendezvous_raft import errors
from rendezvous_raft.cluster.core import groups, queries
from rendezvous_raft.cluster.core.model import State
from rendezvous_raft.cluster.node.calls import (
    BranchIsClosed,
    BranchIsOpen,
    SubscriptionEvent,
    SubscriptionKey,
    Synced,
)
from rendezvous_raft.types import BranchId, Region, Service, SubscriberId

WATCHERS = 3
KEY = SubscriptionKey(Service("post"), Region("eu"), group="watchers")
POLL_S = 1.0
"""Interval at which a client checks that its process is still alive."""
MOVES = 0.04
"""Probability, at each check, that a watcher moves to another node."""


class Watcher:
    """One client and the branches that its stream has delivered."""

    def __init__(self) -> None:
        self.process: Process | None = None
        """The process that serves the stream; None between two streams."""
        self.task: asyncio.Task[Any] | None = None
        self.key = KEY
        self.synced = False
        self.watched: dict[BranchId, None] = {}

    @property
    def subscriber_id(self) -> SubscriberId:
        """Returns the id of the stream at the node that serves it; empty without a stream."""
        node = None if self.process is None else self.process.node
        if node is None:
            return SubscriberId("")
        # A feed holds the node's subscribers for one service and region.
        feeds = node._subscriptions._by_service.get(KEY.service, {})  # noqa: SLF001
        feed = feeds.get(KEY.region)
        for subscriber in feed.subscribers if feed else ():
            if subscriber.key is self.key and subscriber.membership is not None:
                return subscriber.membership.subscriber_id
        return SubscriberId("")

    def begin(self, process: Process) -> None:
        """Resets the watcher for a new stream."""
        self.process, self.task, self.synced = process, None, False
        self.key = replace(KEY)  # a copy, to recognise the stream by identity
        self.watched.clear()

    def take(self, batch: Sequence[SubscriptionEvent]) -> None:
        """Applies the events of one batch."""
        for event in batch:
            match event:
                case BranchIsOpen():
                    self.watched[event.branch_id] = None
                case BranchIsClosed():
                    self.watched.pop(event.branch_id, None)
                case Synced():
                    self.synced = True


class Watchers:
    """All watchers of a simulation."""

    def __init__(
        self,
        scheduler: Scheduler,
        members: Callable[[], Sequence[Host]],
        profile: Profile,
        judge: Judge,
        rng: random.Random,
    ) -> None:
        self.streams = 0
        self._scheduler = scheduler
        self._members = members
        self._profile = profile
        self._judge = judge
        self._rng = rng
        self._watchers: list[Watcher] = []
        self._ended = False

    def begin(self) -> None:
        """Starts the first stream of each watcher."""
        if self._profile.use_cases:
            self._watchers = [Watcher() for _ in range(WATCHERS)]
            for watcher in self._watchers:
                self._pause(watcher)

    def end(self) -> None:
        """Stops random moves. A watcher that loses its stream still subscribes again."""
        self._ended = True

    def are_settled(self) -> bool:
        """Returns whether the group consists of exactly these watchers, on every node."""
        mine = sorted(watcher.subscriber_id for watcher in self._watchers)
        nodes_agree = all(
            host.is_up and sorted(host.running.engine.machine.state.group_members) == mine
            for host in self._members()
        )
        return nodes_agree and all(watcher.synced for watcher in self._watchers)

    # Streams

    def _pause(self, watcher: Watcher) -> None:
        watcher.process = None
        self._scheduler.after(self._rng.expovariate(1.0), self._subscribe, watcher)

    def _subscribe(self, watcher: Watcher) -> None:
        host = self._rng.choice(self._members())
        process = host.process
        if not host.is_up or process is None or process.node is None:
            self._pause(watcher)
            return
        self.streams += 1
        watcher.begin(process)
        node = process.node

        async def follow() -> None:
            if watcher.process is not process:
                return
            watcher.task = asyncio.current_task()
            async with aclosing(node.subscribe(watcher.key)) as stream:
                async for batch in stream:
                    watcher.take(batch)

        host.run(follow, partial(self._over, watcher, process))
        self._scheduler.after(POLL_S, self._poll, watcher, host, process)

    def _poll(self, watcher: Watcher, host: Host, process: Process) -> None:
        """Subscribes again if the watcher's process has died, and sometimes moves the watcher."""
        if watcher.process is not process:
            return
        if host.process is not process:
            self._pause(watcher)
            return
        moves = not self._ended and self._rng.random() < MOVES
        if watcher.task is not None and (moves or host not in self._members()):
            process.loop.post(watcher.task.cancel)
        self._scheduler.after(POLL_S, self._poll, watcher, host, process)

    def _over(self, watcher: Watcher, process: Process, task: asyncio.Task[Any]) -> None:
        """Handles the end of a stream: reports an undocumented error, and subscribes again."""
        error = None if task.cancelled() else task.exception()
        if error is not None and not isinstance(error, errors.RendezvousError):
            self._judge.report("all errors are documented", repr(error))
        if watcher.process is process:
            self._pause(watcher)

    # Checks

    def check(self) -> None:
        """Checks that the watchers received every branch that the nodes assign to them."""
        if not self._profile.use_cases:
            return
        judge = self._judge
        judge.check(
            "a group consists of its live streams",
            self.are_settled(),
            f"{[watcher.subscriber_id for watcher in self._watchers]} differ from the "
            "members on the nodes: "
            f"{[[*host.running.engine.machine.state.group_members] for host in self._members()]}",
        )
        watched = dict.fromkeys(b for watcher in self._watchers for b in watcher.watched)
        for host in self._members():
            state = host.running.engine.machine.state
            shares = _shares(state)
            unwatched = [b for share in shares.values() for b in share if b not in watched]
            judge.check(
                "open branches are delivered",
                not unwatched,
                f"{host.name} has {unwatched} open, but no member of the group received them",
                meaningful=any(shares.values()),
            )
            for watcher in self._watchers:
                share = shares.get(watcher.subscriber_id, [])
                missing = [branch_id for branch_id in share if branch_id not in watcher.watched]
                judge.check(
                    "open branches are delivered to their owner",
                    not missing,
                    f"{watcher.subscriber_id} lacks {missing}, which {host.name} assigns to it",
                    meaningful=bool(share),
                )


def _shares(state: State) -> dict[SubscriberId, list[BranchId]]:
    """Returns the open branches by owner."""
    shares: dict[SubscriberId, list[BranchId]] = {}
    members = groups.members_of(state, (KEY.service, KEY.region, KEY.group))
    for branch in queries.branches_for_subscriber(state, KEY.service, KEY.region)[0]:
        owner = groups.owner_of(members, branch.branch_id, branch.tag)
        shares.setdefault(owner or SubscriberId(""), []).append(branch.branch_id)
    return shares
