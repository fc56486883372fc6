"""Generates the load: clients that write, wait and check, and record each outcome."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import cast

from chaos.judging.ledger import BranchWrites, Ledger, Outcome, Write
from chaos.judging.waits import Answer, Answers
from chaos.running.nodes import Nodes
from rendezvous_raft import RendezvousContext, current_context, use_context
from rendezvous_raft.client import AsyncClient, CloseSpec
from rendezvous_raft.errors import NotFound, RendezvousError, RequestExpired
from rendezvous_raft.types import Status

SERVICE = "orders"
KEEPER = "archive"
"""Service of the branch that stays open in the requests of a `Reader`."""
REGIONS = ("eu", "us")
BRANCHES_PER_REQUEST = 20
REPEATED_SHARE = 0.05
"""Share of the acknowledged operations that are sent a second time."""
REGISTERED_AGAIN_SHARE = 0.3
"""Share of the acknowledged closes after which the branch is registered again."""
CALL_TIMEOUT_S = 10.0
"""Timeout of each call. It is longer than any failover, so that few outcomes stay unknown."""
WAIT_TIMEOUT_S = 30.0
"""Timeout of a wait that a close should end."""
HELD_S_MAX = 3.0
"""Longest timeout of a wait that nothing should end."""
CLOSE_PAUSE_S_MAX = 0.3
"""Longest pause of a `Reader` before each close."""
BRANCH_REGIONS = ((), ("eu",), ("us",), ("eu", "us"))
"""The kinds of branches that a `Reader` registers. The first is global."""
BURST_REQUESTS = (8, 16)
"""The fewest and the most requests of a `BurstReader` at a time. Half of them are still a run."""


def connect(nodes: Nodes, names: Sequence[str]) -> AsyncClient:
    """Returns a client for some nodes, the preferred one first."""
    endpoints = [nodes.addresses[name] for name in names]
    return AsyncClient(endpoints, region=REGIONS[0], timeout=CALL_TIMEOUT_S)


class RecordedClient:
    """Sends writes through one client and records them in the ledger."""

    def __init__(self, client: AsyncClient, ledger: Ledger) -> None:
        self._client = client
        self._ledger = ledger

    async def register(
        self,
        branch_id: str,
        request_id: str,
        *,
        service: str = SERVICE,
        regions: Sequence[str] = REGIONS,
    ) -> bool:
        """Registers a branch. Returns whether this was acknowledged."""
        branch = self._ledger.registration(branch_id, request_id, service, regions)
        operation = f"registration of {branch_id}"
        return await self._first(branch.registration, operation, self._registration(branch))

    async def register_again(self, branch_id: str) -> None:
        """Repeats an acknowledged registration. The node must know it."""
        call = self._registration(self._ledger.branches[branch_id])
        await self._again(f"registration of {branch_id}", call)

    async def close(self, branch_id: str, region: str) -> bool:
        """Closes a branch in one region. Returns whether this was acknowledged."""
        write = self._ledger.close(branch_id, region)
        operation = f"close of {branch_id} in {region}"
        return await self._first(write, operation, self._closing(branch_id, region))

    async def close_together(self, branch_ids: Sequence[str], region: str) -> None:
        """Closes several branches in one region with one call, as a monitor does."""
        writes = [self._ledger.close(one, region) for one in branch_ids]
        failures: list[RendezvousError | None]
        try:
            answer = await self._client.close_branches([CloseSpec(b, region) for b in branch_ids])
        except RendezvousError as error:
            failures, revision = [error] * len(writes), 0
        else:
            failures, revision = [one.failure for one in answer.results], answer.revision
            self._ledger.answered(f"close of {', '.join(branch_ids)} in {region}", revision)
        for write, failure in zip(writes, failures, strict=True):
            if failure is None:
                self._ledger.end(write, Outcome.ACKNOWLEDGED, revision)
            else:
                self._ledger.end(write, self._outcome_of(failure))

    async def close_again(self, branch_id: str, region: str) -> None:
        """Repeats an acknowledged close. The node must know it."""
        await self._again(f"close of {branch_id} in {region}", self._closing(branch_id, region))

    async def _registration(self, branch: BranchWrites) -> tuple[bool, int]:
        result = await self._client.register_branch(
            branch.service,
            regions=branch.regions,
            branch_id=branch.branch_id,
            request_id=branch.request_id,
        )
        return result.already_existed, result.revision

    async def _closing(self, branch_id: str, region: str) -> tuple[bool, int]:
        result = await self._client.close_branch(branch_id, region)
        return result.already_closed, result.revision

    async def _first(self, write: Write, operation: str, call: Awaitable[tuple[bool, int]]) -> bool:
        outcome, _, revision = await self._outcome(operation, call)
        self._ledger.end(write, outcome, revision)
        return outcome is Outcome.ACKNOWLEDGED

    async def _again(self, operation: str, call: Awaitable[tuple[bool, int]]) -> None:
        outcome, known, _ = await self._outcome(f"repeated {operation}", call)
        if outcome is Outcome.ACKNOWLEDGED:
            self._ledger.repetition(operation, known=known)

    async def _outcome(
        self, operation: str, call: Awaitable[tuple[bool, int]]
    ) -> tuple[Outcome, bool, int]:
        try:
            known, revision = await call
        except RendezvousError as error:
            return self._outcome_of(error), False, 0
        self._ledger.answered(operation, revision)
        return Outcome.ACKNOWLEDGED, known, revision

    def _outcome_of(self, error: RendezvousError) -> Outcome:
        self._ledger.error(error.code)
        return Outcome.FAILED if error.definite else Outcome.UNKNOWN


class Writer:
    """Runs one operation after another through one client, each with its own ids.

    The first branch of each request stays open. The node therefore keeps the request for an hour,
    which is longer than the run. `pause_s` is the average pause after an operation.
    """

    def __init__(
        self, name: str, client: RecordedClient, pause_s: float, rng: random.Random
    ) -> None:
        self._name = name
        self._client = client
        self._pause_s = pause_s
        self._rng = rng
        self._number = 0

    async def run(self, stop: asyncio.Event, traffic: asyncio.Event | None = None) -> None:
        """Writes until `stop` is set, and completes the last operation before it returns."""
        while not stop.is_set():
            if traffic:
                await traffic.wait()
            self._number += 1
            branch_id = f"{self._name}-{self._number}"
            request_id = f"request-{self._name}-{self._number // BRANCHES_PER_REQUEST}"
            registered = await self._client.register(branch_id, request_id)
            await self._pause()
            if not registered:
                continue
            if self._rng.random() < REPEATED_SHARE:
                await self._client.register_again(branch_id)
            if self._number % BRANCHES_PER_REQUEST:
                for region in self._rng.sample(REGIONS, self._rng.randint(0, len(REGIONS))):
                    if stop.is_set():
                        return
                    await self._close(branch_id, region)

    async def _close(self, branch_id: str, region: str) -> None:
        closed = await self._client.close(branch_id, region)
        await self._pause()
        if closed and self._rng.random() < REPEATED_SHARE:
            await self._client.close_again(branch_id, region)
        if closed and self._rng.random() < REGISTERED_AGAIN_SHARE:
            await self._client.register_again(branch_id)  # must not open the branch again

    async def _pause(self) -> None:
        if self._pause_s:
            await asyncio.sleep(self._pause_s * self._rng.uniform(0.5, 1.5))


@dataclass(frozen=True, slots=True)
class Route:
    """A client and the nodes that it can reach, the preferred one first."""

    nodes: tuple[str, ...]
    client: AsyncClient


class Reader:
    """Runs one request after another: registers its branches, waits for them, and closes them.

    It writes through random routes and reads through all of them. Half of the readers have the
    context of the writer, and the others know only the request id and read linearizably.

    Each request has a branch of another service that stays open. It keeps the request in the
    cluster until the end of the run, and no wait for all services may end before its timeout.
    """

    def __init__(
        self,
        name: str,
        routes: Sequence[Route],
        ledger: Ledger,
        answers: Answers,
        up_since: Callable[[Sequence[str]], float],
        rng: random.Random,
    ) -> None:
        self._name = name
        self._routes = routes
        self._ledger = ledger
        self._answers = answers
        self._up_since = up_since
        self._rng = rng

    async def run(self, stop: asyncio.Event, traffic: asyncio.Event | None = None) -> None:
        """Runs requests until `stop` is set, and completes the last one before it returns."""
        number = 0
        while not stop.is_set():
            if traffic:
                await traffic.wait()
            number += 1
            await self._serve(f"{self._name}-{number}")

    async def _serve(self, name: str) -> None:
        request_id = f"request-{name}"
        branches = [f"{name}-{n}" for n in range(self._rng.randint(2, 4))]
        context = await self._register(request_id, branches)
        if context is None:
            return  # what is in flight or unknown would block its waits until their timeout
        async with asyncio.TaskGroup() as group:
            for route in self._routes:
                reader = context if self._rng.random() < 1 / 2 else None
                group.create_task(self._read(route, request_id, reader))
            held_s = self._rng.uniform(0, HELD_S_MAX) + 0.01
            held = self._wait(self._rng.choice(self._routes), request_id, None, "", "", held_s)
            group.create_task(held)
            group.create_task(self._close(branches[1:]))

    async def _register(self, request_id: str, branches: list[str]) -> RendezvousContext | None:
        """Registers a request. Returns its context, or None if an operation failed."""
        client = self._rng.choice(self._routes).client
        writer = RecordedClient(client, self._ledger)
        with client.request(request_id) as request:
            try:
                await client.register_request()
            except RendezvousError as error:
                self._ledger.error(error.code)
                return None
            for number, branch_id in enumerate(branches):
                service = SERVICE if number else KEEPER
                regions = self._rng.choice(BRANCH_REGIONS) if number else ()
                if not await writer.register(
                    branch_id, request_id, service=service, regions=regions
                ):
                    return None
            return RendezvousContext.decode(request.context.encode())

    async def _close(self, branches: list[str]) -> None:
        closes = [(b, region) for b in branches for region in self._ledger.branches[b].regions]
        closes += [(b, "") for b in branches if not self._ledger.branches[b].regions]
        self._rng.shuffle(closes)
        for branch_id, region in closes:
            await asyncio.sleep(self._rng.uniform(0, CLOSE_PAUSE_S_MAX))
            client = self._rng.choice(self._routes).client
            await RecordedClient(client, self._ledger).close(branch_id, region)

    async def _read(self, route: Route, request_id: str, context: RendezvousContext | None) -> None:
        """Checks the request, waits for it, and checks it again."""
        region = self._rng.choice(("", *REGIONS))
        await self._check(route, request_id, context, region)
        await self._wait(route, request_id, context, SERVICE, region, WAIT_TIMEOUT_S)
        await self._check(route, request_id, context, region)

    async def _check(
        self, route: Route, request_id: str, context: RendezvousContext | None, region: str
    ) -> None:
        async def call() -> bool:
            result = await route.client.check_request(request_id, service=SERVICE, region=region)
            return result.status is not Status.OPEN

        await self._ask(route, request_id, context, SERVICE, region, None, call)

    async def _wait(
        self,
        route: Route,
        request_id: str,
        context: RendezvousContext | None,
        service: str,
        region: str,
        timeout_s: float,
    ) -> None:
        async def call() -> bool:
            result = await route.client.wait_request(
                request_id, service=service, region=region, timeout=timeout_s
            )
            return not result.timed_out

        await self._ask(route, request_id, context, service, region, timeout_s, call)

    async def _ask(
        self,
        route: Route,
        request_id: str,
        context: RendezvousContext | None,
        service: str,
        region: str,
        timeout_s: float | None,
        call: Callable[[], Awaitable[bool]],
    ) -> None:
        """Makes a call that returns whether nothing is open, and judges the answer."""
        called_s = time.monotonic()
        nothing_open = None
        try:
            with use_context(context):
                nothing_open = await call()
        except (NotFound, RequestExpired) as error:
            nodes = ", ".join(route.nodes)
            self._ledger.violation("lost", f"{request_id}, asked through {nodes}: {error}")
            return
        except RendezvousError as error:
            self._ledger.error(error.code)
        # Not the context's own revision: a context that lags would excuse a wrong answer.
        branches = (self._ledger.branches[one] for one in self._ledger.by_request[request_id])
        revision = max(branch.registration.revision for branch in branches)
        self._answers.judge(
            Answer(
                request_id=request_id,
                nodes=route.nodes,
                service=service,
                region=region,
                min_revision=None if context is None else revision,
                called_s=called_s,
                ended_s=time.monotonic(),
                deadline_s=None if timeout_s is None else called_s + timeout_s,
                nothing_open=nothing_open,
                up_since_s=self._up_since(route.nodes),
            )
        )


class BurstReader(Reader):
    """Runs similar requests at the same time, so that they form a run, and their waits a group.

    It closes a branch in some of the requests first, which divides the run. The ledger and the
    judge get each call as if it had come alone.
    """

    async def _serve(self, name: str) -> None:
        rng = self._rng
        ids = [f"request-{name}-{n:02}" for n in range(rng.randint(*BURST_REQUESTS))]
        contexts = {one: RendezvousContext(one) for one in ids}
        shapes = [(SERVICE, rng.choice(BRANCH_REGIONS)) for _ in range(rng.randint(1, 2))]
        for place, (service, regions) in enumerate([(KEEPER, ()), *shapes]):
            writer = RecordedClient(rng.choice(self._routes).client, self._ledger)
            register = partial(writer.register, service=service, regions=regions)
            calls = (_register_in(contexts, one, f"{one}-{place}", register) for one in ids)
            if not all(await asyncio.gather(*calls)):
                return
        # A node lets each request have one wait in a group, so each group has a node of its own.
        routes = [*{route.nodes[0]: route for route in rng.sample(self._routes, 3)}.values()]
        scopes = [(SERVICE, rng.choice(("", *REGIONS)), WAIT_TIMEOUT_S) for _ in range(2)]
        scopes.append(("", "", rng.uniform(0, HELD_S_MAX) + 0.01))
        async with asyncio.TaskGroup() as group:
            for route, scope in zip(routes, scopes, strict=False):
                for one in ids:
                    group.create_task(self._wait(route, one, contexts[one], *scope))
            for place, (_, regions) in enumerate(shapes, 1):
                for region in regions or ("",):
                    group.create_task(self._close_in_two([f"{r}-{place}" for r in ids], region))
            group.create_task(asyncio.sleep(HELD_S_MAX))  # limits the number of requests

    async def _close_in_two(self, branches: list[str], region: str) -> None:
        rng, count = self._rng, len(branches)
        if rng.random() < 1 / 2:
            rng.shuffle(branches)
        first = rng.choice((count, count - 1, count // 2, count // 2))
        for some in filter(None, (branches[:first], branches[first:])):
            await asyncio.sleep(rng.uniform(0, CLOSE_PAUSE_S_MAX))
            client = rng.choice(self._routes).client
            await RecordedClient(client, self._ledger).close_together(some, region)


async def _register_in(
    contexts: dict[str, RendezvousContext],
    request_id: str,
    branch_id: str,
    register: Callable[[str, str], Awaitable[bool]],
) -> bool:
    """Registers a branch in the context of its request, and keeps the context that results."""
    with use_context(contexts[request_id]):
        is_acknowledged = await register(branch_id, request_id)
        contexts[request_id] = cast("RendezvousContext", current_context())
    return is_acknowledged


@asynccontextmanager
async def run_load(
    nodes: Nodes,
    answers: Answers,
    connect: Callable[[Sequence[str]], AsyncClient],
    rng: random.Random,
    *,
    writers: int,
    readers: int,
    rate: float,
    traffic: asyncio.Event | None = None,
) -> AsyncIterator[None]:
    """Writes and reads through all nodes until the context ends, and completes each operation.

    Args:
        nodes: The cluster.
        answers: Judges the answers, and has the ledger of all operations.
        connect: Returns a client for some nodes, the preferred one first.
        rng: Source of all random choices.
        writers: Number of writers per node. Half of them know only their own node. The other half
            can use every node.
        readers: Number of readers per node. With any, there is also one `BurstReader`.
        rate: Highest number of operations per second, summed over all writers; 0 means no limit.
        traffic: No request begins while it is not set.
    """
    stop = asyncio.Event()
    names, ledger = nodes.names, answers.ledger
    count = writers * len(names)
    pause_s = count / rate if rate else 0.0

    def new_rng() -> random.Random:
        return random.Random(rng.getrandbits(64))  # noqa: S311 (replayable)

    async with AsyncExitStack() as stack:
        load = []
        for number in range(count):
            own = number % len(names)
            roams = number // len(names) % 2
            order = [*names[own:], *names[:own]] if roams else [names[own]]
            client = await stack.enter_async_context(connect(order))
            recorded = RecordedClient(client, ledger)
            writer = Writer(f"w{number}", recorded, pause_s, new_rng())
            load.append(asyncio.create_task(writer.run(stop, traffic)))
        routes = []
        for own, name in enumerate(names):
            for nodes_known in ((name,), (*names[own:], *names[:own])):
                client = await stack.enter_async_context(connect(nodes_known))
                routes.append(Route(nodes_known, client))
        for number in range(readers * len(names)):
            reader = Reader(f"r{number}", routes, ledger, answers, nodes.up_since, new_rng())
            load.append(asyncio.create_task(reader.run(stop, traffic)))
        if readers:
            reader = BurstReader("b", routes, ledger, answers, nodes.up_since, new_rng())
            load.append(asyncio.create_task(reader.run(stop, traffic)))
        try:
            yield
            stop.set()
            await asyncio.gather(*load)
        finally:
            for task in load:
                task.cancel()
            await asyncio.wait(load)


async def spot_check(nodes: Nodes, ledger: Ledger, requests: Sequence[str]) -> int:
    """Checks that every node has all acknowledged operations on some requests.

    Returns the number of operations that were compared.
    """
    checked = 0
    for request_id in requests:
        acknowledged = ledger.acknowledged_now(request_id)
        revision = ledger.revision
        for node in nodes.names:
            if acknowledged:
                seen = await nodes.branches(node, request_id, revision)
                checked += ledger.judge_while_running(node, acknowledged, seen)
    return checked


class Prober:
    """Sends a write through each surviving node every 10 ms until one is acknowledged.

    In a long outage the pauses grow, so that the probes do not slow down the recovery.
    """

    PERIOD_S = 0.010
    PRECISION = 0.05
    IN_FLIGHT_MAX = 500

    def __init__(self, name: str, clients: list[RecordedClient]) -> None:
        self._name = name
        self._clients = clients
        self._number = 0
        self._calls: set[asyncio.Task[None]] = set()

    async def first_acknowledgement(self, since_s: float, timeout_s: float) -> float | None:
        """Returns the seconds from `since_s` to the first acknowledgement of a probe.

        Returns None if no probe is acknowledged within `timeout_s`. Waits for the outcome of every
        probe, so that the ledger is complete.
        """
        answered: asyncio.Future[float] = asyncio.get_running_loop().create_future()
        end_s = since_s + timeout_s
        async with asyncio.TaskGroup() as group:
            while not answered.done() and time.monotonic() < end_s:
                if len(self._calls) < self.IN_FLIGHT_MAX:
                    for client in self._clients:
                        self._number += 1
                        call = group.create_task(self._probe(client, self._number, answered))
                        self._calls.add(call)
                        call.add_done_callback(self._calls.discard)
                pause_s = max(self.PERIOD_S, self.PRECISION * (time.monotonic() - since_s))
                await asyncio.wait([answered], timeout=pause_s)
        return answered.result() - since_s if answered.done() else None

    async def _probe(
        self, client: RecordedClient, number: int, answered: asyncio.Future[float]
    ) -> None:
        request_id = f"request-{self._name}-{number // 100}"
        if await client.register(f"{self._name}-{number}", request_id) and not answered.done():
            answered.set_result(time.monotonic())
