"""`TestServer`: a real node for the tests of applications, and what a test can do to it."""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections import deque
from collections.abc import Callable, Coroutine, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from types import TracebackType
from typing import Self
from weakref import WeakSet

from google.protobuf.message import Message

from rendezvous_raft.client import AsyncClient, Client, Seconds, background
from rendezvous_raft.cluster.core.commands import Close
from rendezvous_raft.cluster.core.model import Branch
from rendezvous_raft.cluster.node.calls import BranchClosing
from rendezvous_raft.context.request_writes import onlookers
from rendezvous_raft.errors import InternalError, RendezvousError
from rendezvous_raft.testing.clock import ServerClock
from rendezvous_raft.testing.connections import (
    ClientT,
    DirectAsyncClient,
    DirectClient,
    GrpcPort,
    client_of_port,
)
from rendezvous_raft.testing.in_process import METHODS, InProcessNode
from rendezvous_raft.types import Region

ACTION_S_MAX = 10.0
"""How long `close` waits for an action that is still running."""


@dataclass(frozen=True, slots=True)
class RecordedCall:
    """A call that a `TestServer` has received."""

    method: str
    """The method of the client, for example `register_branch` or `wait_request`."""
    request_id: str
    services: tuple[str, ...]
    """The services that the call names."""
    regions: tuple[str, ...]
    """The regions that the call names."""
    branch_ids: tuple[str, ...]
    """The branches that the call registers or closes."""

    @classmethod
    def of(cls, method: str, request: Message) -> Self:
        """Returns the record of a request message."""
        parts = tuple(_parts(request))
        return cls(
            method,
            getattr(request, "request_id", ""),
            _values(parts, "service", "services"),
            _values(parts, "region", "regions"),
            _values(parts, "branch_id"),
        )


class TestServer:
    """A Rendezvous node in this process, for tests.

    It runs the code of a real node, with one difference: it keeps its data in memory. It starts in
    a few milliseconds, so every test can have its own.

    Your code can reach it in two ways. `client()` and `async_client()` return clients that call the
    node directly, without a network. Other clients connect to `address`.

    All methods can be called from any thread, also within a running event loop. They include what
    your code has begun in the background, for example the registration of a write.

    Args:
        as_in_production: By default, each write is registered at once and on its own, so that a
            test can ask for it. With True, `client()` and `async_client()` connect to `address`,
            calls travel in batches, and a write is registered only when somebody may ask for it.

    Example:
        ```python
        with TestServer() as server:
            client = server.client(region="us")
            with client.request():
                client.register_branch("post-storage", regions=["us"])
                server.when_blocked(lambda: server.become_visible("post-storage", region="us"))
                assert not client.wait_request(service="post-storage").timed_out
        ```
    """

    __test__ = False  # pytest must not collect it where a test module imports it

    def __init__(self, *, as_in_production: bool = False) -> None:
        self._as_in_production = as_in_production
        self._clients: WeakSet[Client | AsyncClient] = WeakSet()
        """Those with a connection."""
        self._calls: list[RecordedCall] = []
        self._failures: list[tuple[str, RendezvousError]] = []
        self._actions: deque[Callable[[], object]] = deque()
        self._acting: threading.Thread | None = None
        self._faults: list[BaseException] = []
        """What the actions have raised."""
        self._port: GrpcPort | None = None
        self._port_opens = threading.Lock()
        self._node = InProcessNode(
            on_call=self._on_call, on_idle=self._on_idle, batches=as_in_production
        )
        self.clock: ServerClock = self._node.clock
        """The clock of the server. Tests can advance it instead of sleeping."""
        if not as_in_production:
            onlookers.add(self)  # A test may ask for any write, also that of a plain web request.

    @property
    def address(self) -> str:
        """`host:port` of the server, for clients that your code creates itself.

        The first use opens a free port on 127.0.0.1.
        """
        with self._port_opens:
            if self._port is None:
                self._port = GrpcPort(self._node)
            return self._port.address

    @property
    def calls(self) -> list[RecordedCall]:
        """The calls so far, in the order in which they arrived. You may clear it."""
        background.finish()
        return self._calls

    def client(self, region: str = "", *, timeout: Seconds = 10.0) -> Client:
        """Returns a client of the node. It needs no network, except with `as_in_production`.

        It does not retry, so your code sees the errors of `fail_next` at once.

        Args:
            region: The region that the caller runs in. Empty: waits look at all regions.
            timeout: Default timeout of a call.
        """
        if self._as_in_production:
            return self._connect(Client, region, timeout)
        return DirectClient(self._node, region=region, timeout=timeout)

    def async_client(self, region: str = "", *, timeout: Seconds = 10.0) -> AsyncClient:
        """Returns the same as `client`, for asyncio. It works in every event loop."""
        if self._as_in_production:
            return self._connect(AsyncClient, region, timeout)
        return DirectAsyncClient(self._node, region=region, timeout=timeout)

    def _connect(self, kind: type[ClientT], region: str, timeout: Seconds) -> ClientT:
        client = client_of_port(kind, self.address, self._node, region=region, timeout=timeout)
        self._clients.add(client)
        return client

    def open_branches(self, service: str = "", region: str = "") -> list[str]:
        """Returns the ids of the registered branches that are not visible yet.

        Args:
            service: Only those of this service. Empty: all services.
            region: Only those that are open in this region. Empty: in any region.
        """

        async def find() -> list[str]:
            return [branch.branch_id for branch in self._find_open(service, region)]

        background.finish()
        return self._node.submit(find()).result()

    def become_visible(self, service: str, region: str = "") -> list[str]:
        """Closes the open branches of a service, as its monitor does when the data has arrived.

        Args:
            service: The service whose writes become visible.
            region: Where they become visible. Empty: in all regions.

        Returns:
            The ids of the branches.

        Raises:
            LookupError: No such branch is open. Nothing was changed.
        """

        async def close() -> list[str]:
            found = list(self._find_open(service, region))
            if not found:
                others = {str(branch.service) for branch in self._find_open("", "")}
                raise LookupError(
                    f"no branch of {service!r} is open in {region or 'any region'}; services with"
                    f" open branches: {', '.join(sorted(others)) or 'none'}"
                )
            closes = tuple(
                Close(branch.branch_id, Region(region))
                if region and branch.regions
                else Close(branch.branch_id, all_regions=True)
                for branch in found
            )
            deadline_s = self.clock.monotonic_s() + ACTION_S_MAX
            await self._node.node.close_branches(BranchClosing(closes), deadline_s=deadline_s)
            return [branch.branch_id for branch in found]

        background.finish()
        return self._node.submit(close()).result()

    def when_blocked(self, action: Callable[[], object]) -> None:
        """Runs an action as soon as a wait is blocked, for example to make a write visible.

        So a test needs no threads: it says beforehand what happens while its code waits. The action
        runs once. Several actions run one after the other, each only while a wait is blocked.

        If the action raises an exception, the calls in progress fail, and the end of the `with`
        block raises the exception again. If no wait was ever blocked, the end of the block raises
        `AssertionError`.

        Args:
            action: A function, which runs in another thread. Or a coroutine function, which runs in
                the event loop of the caller.

        Raises:
            RuntimeError: `action` is a coroutine function, but no event loop is running.
        """
        if inspect.iscoroutinefunction(action):
            action = partial(_run_in, asyncio.get_running_loop(), action)
        self._actions.append(action)
        self._node.wake()

    def fail_next(self, error: RendezvousError, method: str = "") -> None:
        """Lets the next call fail. The node does not execute it.

        Clients that your code creates itself retry, as in production. They hide a single
        `Unavailable`.

        Args:
            error: What the call raises.
            method: Fail the next call of this method, for example `wait_request`. Empty: of any.

        Raises:
            TypeError: `error` is not an instance of `RendezvousError`.
            ValueError: No client has such a method.
        """
        if not isinstance(error, RendezvousError):
            raise TypeError(f"error: must be an instance of RendezvousError, not {error!r}")
        if method and method not in METHODS:
            raise ValueError(f"method: must be one of {', '.join(METHODS)}, not {method!r}")
        self._failures.append((method, error))

    def close(self) -> None:
        """Stops the server. Calls in progress fail with `Unavailable`, except for registrations.

        Raises:
            AssertionError: An action of `when_blocked` or an error of `fail_next` was not used.
            BaseException: What an action of `when_blocked` has raised.
        """
        background.finish()
        self._stop()
        actions, self._actions = self._actions, deque()
        failures, self._failures = self._failures, []
        if actions:
            raise AssertionError("no wait was blocked, so an action of when_blocked never ran")
        if failures:
            raise AssertionError(f"no call came to raise the {failures[0][1]!r} of fail_next")

    def _stop(self) -> None:
        onlookers.discard(self)
        acting = self._acting
        if acting is not None:
            acting.join(ACTION_S_MAX)
        self._node.close()
        if self._port is not None:
            self._port.close()
        with ThreadPoolExecutor(1) as thread:  # the caller may be within an event loop
            for client in self._clients:
                if isinstance(client, AsyncClient):
                    thread.submit(asyncio.run, client.close()).result()
                else:
                    client.close()
        if self._faults:
            raise self._faults.pop(0)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        exc_value: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if exc_type is None:
            self.close()
        else:
            self._stop()

    # On the event loop of the node

    def _on_call(self, method: str, request: Message) -> None:
        self._calls.append(RecordedCall.of(method, request))
        for failure in self._failures:
            if failure[0] in {"", method}:
                self._failures.remove(failure)
                raise failure[1]

    def _on_idle(self) -> None:
        """Starts the next action if a wait is blocked."""
        if self._actions and not self._acting and self._node.node.statistics().waits_in_progress:
            action = self._actions.popleft()
            self._acting = threading.Thread(
                target=self._act, args=(action,), name="rendezvous-test-action", daemon=True
            )
            self._acting.start()

    def _act(self, action: Callable[[], object]) -> None:
        try:
            action()
        except BaseException as error:  # noqa: BLE001  `close` raises it again
            self._faults.append(error)
            self._node.end_calls(InternalError(f"the action of when_blocked raised {error!r}"))
        self._acting = None
        self._node.wake()

    def _find_open(self, service: str, region: str) -> Iterator[Branch]:
        for branch in self._node.node.replicator.machine.state.branches.values():
            if service in {"", branch.service} and branch.is_open_in(Region(region)):
                yield branch


def _run_in(
    loop: asyncio.AbstractEventLoop, action: Callable[[], Coroutine[object, object, object]]
) -> None:
    asyncio.run_coroutine_threadsafe(action(), loop).result()


def _parts(request: Message) -> Iterator[Message]:
    """Yields a request message and the messages in it that describe branches."""
    yield request
    for name in ("scope", "branch", "close"):
        if name in request.DESCRIPTOR.fields_by_name:
            yield getattr(request, name)
    for name in ("branches", "closes"):
        yield from getattr(request, name, ())


def _values(parts: Sequence[Message], one: str, several: str = "") -> tuple[str, ...]:
    """Returns the values of these fields, without duplicates."""
    found: dict[str, None] = {}
    for part in parts:
        found |= dict.fromkeys((getattr(part, one, ""), *getattr(part, several, ())))
    return tuple(value for value in found if value)
