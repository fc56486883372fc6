"""A node that does as the test says: scripted answers and recorded calls.

Its methods take their signatures from `Node`, so a new argument needs no change here.
"""

from __future__ import annotations

import asyncio
import dataclasses
import inspect
from collections.abc import AsyncGenerator, Callable
from types import SimpleNamespace
from typing import Any

from rendezvous_raft.cluster.core.results import (
    Applied,
    BranchesClosed,
    BranchesRegistered,
    CloseOutcome,
    RequestRegistered,
)
from rendezvous_raft.cluster.node.calls import (
    CheckAnswer,
    DependenciesAnswer,
    DescriptionQuery,
    RegionsAnswer,
    RequestDescription,
    RequestPage,
    SubscriptionKey,
    Synced,
    WaitAnswer,
)
from rendezvous_raft.cluster.node.node import Node, NodeStatistics
from rendezvous_raft.cluster.node.ports import ClusterStatus, MemberStatus, SnapshotInfo
from rendezvous_raft.errors import Draining, RendezvousError
from rendezvous_raft.protocol.limits import NodeLimits
from rendezvous_raft.protocol.shard_map import HOME, ShardMap
from rendezvous_raft.types import BranchId, RequestId, Revision, Role, Status, WaitOutcome

MEMBERS = (
    MemberStatus("n1", "eu", "127.0.0.1:7601", "127.0.0.1:7701", Role.FOLLOWER, True, 0),
    MemberStatus("n2", "us", "127.0.0.1:7602", "127.0.0.1:7702", Role.LEADER, True, 0),
)
STATUS = ClusterStatus(
    name="n1",
    region="eu",
    role=Role.FOLLOWER,
    term=3,
    leader="n2",
    revision=Revision(41),
    commit_index=50,
    applied_index=50,
    log_entries=7,
    durability="disk",
    members=MEMBERS,
)
STATISTICS = NodeStatistics(
    revision=Revision(41),
    requests=4,
    state_bytes=9_000,
    state_bytes_max=10_000,
    branches_open=3,
    branches_open_by_region={"eu": 2, "us": 1},
    waits_in_progress=5,
    subscribers={("post", "eu"): 1},
    command_version=1,
    group_members={("post", "eu", "g"): 2},
    subscription_queue_len_longest=6,
    proposals_in_flight=7,
    draining=False,
)


class ManualClock:
    """Stands still until it is moved."""

    def __init__(self) -> None:
        self.now_s = 1_000.0

    def monotonic_s(self) -> float:
        return self.now_s

    def wall_ms(self) -> int:
        return 1_700_000_000_000


class CountingIds:
    """Ids that show that they were chosen, and in which order."""

    def __init__(self) -> None:
        self.count = 0

    def _next(self, prefix: str) -> str:
        self.count += 1
        return f"{prefix}-chosen-{self.count}"

    def request_id(self) -> RequestId:
        return RequestId(self._next("request"))

    def branch_id(self, service: str) -> BranchId:
        return BranchId(self._next(service))


class Gate:
    """An answer that comes when the test opens the gate."""

    def __init__(self) -> None:
        self.entered = asyncio.Event()
        self.open = asyncio.Event()
        self.cancelled = asyncio.Event()

    async def pass_through(self) -> None:
        self.entered.set()
        try:
            await self.open.wait()
        except asyncio.CancelledError:
            self.cancelled.set()
            raise


@dataclasses.dataclass(frozen=True)
class Called:
    method: str
    argument: Any
    deadline_s: float
    options: dict[str, Any]


class KnownNames:
    def of_branches(self, branches):
        return ()

    def of_wait(self, request_id, scope):
        return ()


class ScriptedWrite:
    count = 1

    def __init__(self, call):
        self.answer = asyncio.create_task(call)

    def give_up(self, _place):
        self.answer.cancel()

    def end(self):
        if self.answer.cancelled():
            return [None]
        if isinstance(self.answer.exception(), RendezvousError):
            return [self.answer.exception()]
        result, revision = self.answer.result()
        return [Applied(revision, result)]


class ScriptedWaiter:
    def __init__(self, call):
        task = asyncio.create_task(call)
        task.add_done_callback(self._ended)
        self.cancel = task.cancel

    def _ended(self, task):
        if not task.cancelled():
            self.on_end(task.exception() or task.result())


class scripted:  # noqa: N801 - used like `property`
    """Stands for the method of `Node` with the same name. `default` gets its first argument."""

    def __init__(self, default):
        self._default = default

    def __set_name__(self, _owner, name):
        self._name, self._signature = name, inspect.signature(getattr(Node, name))

    def __get__(self, node, _owner):
        async def call(*arguments, **keywords):
            bound = self._signature.bind(node, *arguments, **keywords)
            bound.apply_defaults()
            _, *names = options = bound.arguments
            del options["self"]
            first = options.pop(names[0]) if names else None
            deadline_s = options.pop("deadline_s", 0.0)
            return await node._answer(self._name, first, deadline_s, self._default, **options)

        return call


def _registered(registration):
    ids = registration.branch_ids or tuple(branch.branch_id for branch in registration.branches)
    return BranchesRegistered(registration.request_id, ids, already_existed=False), Revision(42)


def _closed(closing):
    return BranchesClosed(tuple(CloseOutcome.CLOSED for _ in closing.closes)), Revision(42)


class ScriptedNode:
    """`answers[method]` is an exception, a value, a Gate, or a function of the argument."""

    def __init__(self) -> None:
        self.replicator = SimpleNamespace(delay_s=0.0)
        self.urgency = SimpleNamespace(hurry=lambda: self.steps.append("hurry"))
        self.overview = SimpleNamespace(services=lambda: SimpleNamespace(places=()))
        self.shedding = SimpleNamespace(
            is_active=False, batch_interval_s=0.0, note_calls=lambda *_: None, shed=dict
        )
        self.name, self.region = "n1", "eu"
        self.cluster_identity = 0x9F3A51C07BE2D486
        self.shards = SimpleNamespace(
            name=HOME,
            map=ShardMap(),
            identity_for=lambda _request_id: self.cluster_identity,
            check_close=lambda _request_id, _branch_id: None,
            check_closes=lambda _request_ids, _branch_ids: None,
        )
        self.clock = ManualClock()
        self.ids = CountingIds()
        self.limits = NodeLimits()
        self.names = KnownNames()
        self.answers: dict[str, Any] = {}
        self.calls: list[Called] = []
        self.steps: list[str] = []
        self.cluster_status = STATUS
        self.node_statistics = STATISTICS
        self.subscription_batches: list[list[Any]] = [[Synced(Revision(41))]]
        self.watched: list[Any] = []
        """What a watch gives: descriptions, then perhaps the error that ends it."""
        self.subscription_ended = asyncio.Event()
        self._drained = asyncio.Event()

    def begin_run(self, *_arguments: Any) -> None:
        """A script answers each call on its own."""

    begin_waits = begin_run

    def arguments(self, method: str) -> list[Any]:
        return [call.argument for call in self.calls if call.method == method]

    async def open(self) -> None:
        self.steps.append("open")
        if "open" in self.answers:
            raise self.answers["open"]

    @property
    def draining(self) -> bool:
        return self.node_statistics.draining

    def begin_drain(self) -> None:
        self.steps.append("begin_drain")
        self.node_statistics = dataclasses.replace(self.node_statistics, draining=True)
        self._drained.set()

    async def finish_calls(self, timeout_s: float) -> None:
        pass

    def problems(self) -> dict[str, str | None]:
        return {}

    def details(self) -> dict[str, object]:
        return {}

    async def close(self) -> None:
        self.steps.append("close")
        if "close" in self.answers:
            raise self.answers["close"]

    register_request = scripted(lambda one: (RequestRegistered(one, created=True), Revision(42)))
    register_branches = scripted(_registered)
    close_branches = scripted(_closed)
    wait = scripted(lambda _: WaitAnswer(WaitOutcome.IMMEDIATE, 0.0, Revision(42), (), known=True))
    check = scripted(lambda _: CheckAnswer(Status.CLOSED, None, None, Revision(42)))
    check_by_regions = scripted(lambda _: RegionsAnswer({"eu": Status.OPEN}, Revision(42)))
    fetch_dependencies = scripted(lambda _: DependenciesAnswer(("a",), ("b",), Revision(42)))
    list_requests = scripted(lambda _: RequestPage((), None, Revision(42)))
    digest = scripted(lambda _: (Revision(42), "abc"))
    take_snapshot = scripted(lambda _: SnapshotInfo(Revision(42), 9, 1_000))
    bootstrap_without = scripted(lambda _: None)
    change_membership = scripted(lambda _: None)

    def begin_registrations(self, registrations, deadline_s, *_more, **_options):
        for registration in registrations:
            yield ScriptedWrite(self.register_branches(registration, deadline_s=deadline_s))

    def begin_wait(self, query, deadline_s, *_more, **_options):
        return ScriptedWaiter(self.wait(query, deadline_s=deadline_s))

    async def describe(self, query: DescriptionQuery, *, deadline_s: float, **_options) -> Any:
        answer = RequestDescription(query.request_id, Status.OPEN, 1_500, (), 0, (), Revision(42))
        return await self._answer(
            "describe",
            query.request_id,
            deadline_s,
            lambda _: answer,
            query=query,
            freshness=query.freshness,
        )

    async def watch(self, query, *, deadline_s, **_options) -> AsyncGenerator[Any]:
        self.calls.append(Called("watch", query, deadline_s, {"freshness": query.freshness}))
        try:
            for description in self.watched:
                if isinstance(description, Exception):
                    raise description
                yield description
            await self._drained.wait()
            raise Draining("scripted")
        finally:
            self.subscription_ended.set()

    async def turn_for_message(self):
        pass

    async def subscribe(
        self, key: SubscriptionKey, *_more, **_options
    ) -> AsyncGenerator[list[Any]]:
        self.calls.append(Called("subscribe", key, 0.0, {}))
        try:
            for batch in self.subscription_batches:
                if isinstance(batch, Exception):
                    raise batch
                yield batch
            await self._drained.wait()
            raise Draining("the node is shutting down")
        finally:
            self.subscription_ended.set()

    async def transfer_leadership(self, target, *, deadline_s, **_options) -> Any:
        self.steps.append("transfer_leadership")
        return await self._answer("transfer_leadership", target, deadline_s, lambda _: "n2")

    def silent_members(self) -> tuple[str, ...]:
        return ("n3",)

    def status(self) -> ClusterStatus:
        return self.cluster_status

    def statistics(self) -> NodeStatistics:
        return self.node_statistics

    def limit_usage(self) -> dict[str, float]:
        return {}

    async def _answer(
        self,
        method: str,
        argument: Any,
        deadline_s: float,
        default: Callable[[Any], Any],
        **options: Any,
    ) -> Any:
        self.calls.append(Called(method, argument, deadline_s, options))
        answer = self.answers.get(method, default)
        if callable(answer):
            answer = answer(argument)
        if isinstance(answer, Gate):
            await answer.pass_through()
            answer = default(argument)
        if isinstance(answer, BaseException):
            raise answer
        return answer
