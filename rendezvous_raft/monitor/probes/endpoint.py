"""Follows the servers behind one endpoint of a probe (V2, V22).

A host name can have several addresses, and they change. A branch is visible at an endpoint when the
servers at all of them have it. One address can also hide several servers. No client can list these
or choose among them, so such an endpoint is refused.

A *review* looks up the name, and compares the server of a new connection with that of the open one.
While the endpoint is in use, reviews run in the background. Otherwise the next use waits for one.
"""

from __future__ import annotations

import asyncio
import math
import socket
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Generic, Protocol, TypeVar

import structlog

from rendezvous_raft.monitor.ports import ProbeError, ProbeMisconfigured
from rendezvous_raft.monitor.probes.intersection import EndpointAnswer
from rendezvous_raft.types import BranchId

REVIEW_AFTER_S = 5.0
REVIEW_VALID_S = 10.0
"""The age of the last review at which the next one starts, and at which probes wait for it."""
LINGER_S = 60.0
"""How long a server that answers counts after DNS has last named it. Readers keep connections."""
ROTATION_S = 900.0
"""The same after an address has returned: DNS then names the servers in turns."""
ADDRESSES_MAX = 64
SAMPLES = 4
"""New connections with which a review tests an unknown or suspicious address."""
BALANCED_S = 60.0
"""How long an address stays refused after it has last shown two servers."""

_log = structlog.get_logger(__name__)


class Server(Protocol):
    """A connection to one address, made on first use. Its methods raise `ProbeError`."""

    async def identify(self) -> str:
        """Returns a text that differs between servers, also between a primary and its replica."""
        ...

    async def find(self, branch_ids: list[str]) -> frozenset[BranchId]:
        """Returns the branches whose markers the server has."""
        ...

    async def close(self) -> None:
        """Closes the connection."""
        ...


ServerT = TypeVar("ServerT", bound=Server)
_T = TypeVar("_T")


@dataclass(slots=True)
class _Address(Generic[ServerT]):
    server: ServerT
    named_at: float
    is_named: bool = True
    has_answered: bool = False
    balanced_until: float = -math.inf


class Endpoint(Generic[ServerT]):
    """The servers behind one URL. Belongs to one event loop.

    Args:
        name: `host:port`, or the path of a socket.
        host: The name to look up. Empty for a socket, whose address is also empty.
        connect: Makes a connection to an IP address. It must still verify the name with TLS.
        inspect: Runs for each server in each review, and raises if its answers prove nothing.
        now: A monotonic clock.
    """

    def __init__(
        self,
        name: str,
        host: str,
        connect: Callable[[str], ServerT],
        *,
        inspect: Callable[[ServerT], Awaitable[None]] | None = None,
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        self.name = name
        self.connect = connect
        self._host = host
        self._inspect = inspect
        self._now = now
        self._addresses: dict[str, _Address[ServerT]] = {}
        self._servers: tuple[ServerT, ...] = ()
        self._linger_s = LINGER_S
        self._reviewed_at = -math.inf
        self._reviewing: asyncio.Task[Exception | None] | None = None

    async def servers(self) -> tuple[ServerT, ...]:
        """Returns the servers that must have a marker, at least one.

        Raises:
            ProbeMisconfigured: An address balances several servers, or `inspect` refuses one.
            ProbeError: The name is unknown, or a server does not answer.
        """
        age_s = self._now() - self._reviewed_at
        if age_s >= REVIEW_AFTER_S:
            if self._reviewing is None or self._reviewing.done():
                self._reviewing = asyncio.create_task(self._review())
            if age_s >= REVIEW_VALID_S and (error := await asyncio.shield(self._reviewing)):
                raise error
        return self._servers

    async def ask(self, branch_ids: list[str]) -> EndpointAnswer:
        """Returns the branches that all servers have, or the error of one of them."""
        started = self._now()
        try:
            found = await _find_on_all(await self.servers(), branch_ids)
        except ProbeError as error:
            self.note_failure()
            return EndpointAnswer(self.name, self._now() - started, error=error)
        return EndpointAnswer(self.name, self._now() - started, found)

    def note_failure(self) -> None:
        """Makes the next use wait for a review, because the name may have moved."""
        self._reviewed_at = -math.inf

    async def confirm(self, source: ServerT, reported: Sequence[BranchId]) -> list[BranchId]:
        """Returns the branches from the change feed of one server that the others have too.

        Raises:
            ProbeError: The server has left the endpoint. See also `servers`.
        """
        servers = await self.servers()
        if source not in servers:
            raise ProbeError(f"{self.name} leads to another server now")
        if len(servers) == 1 or not reported:
            return list(reported)
        others = [server for server in servers if server is not source]
        found = await _find_on_all(others, list(reported))
        return [branch_id for branch_id in reported if branch_id in found]

    async def close(self) -> None:
        """Ends the review and the connections. Can be called twice."""
        if self._reviewing is not None and self._reviewing.cancel():
            await asyncio.wait([self._reviewing])
        addresses, self._addresses = self._addresses, {}
        self._reviewed_at = -math.inf
        await finish_all(one.server.close() for one in addresses.values())

    async def _review(self) -> Exception | None:
        """Updates the servers. Returns its error, because nobody may be waiting for it."""
        try:
            await self._look_up()
            addresses = dict(self._addresses)
            errors = await finish_all(self._visit(*one) for one in addresses.items())
            await self._choose(dict(zip(addresses, errors, strict=True)))
        except Exception as error:  # noqa: BLE001 - `servers` raises it
            self._reviewed_at = -math.inf
            return error
        self._reviewed_at = self._now()
        return None

    async def _look_up(self) -> None:
        named = [""]
        if self._host:
            loop = asyncio.get_running_loop()
            try:
                found = await loop.getaddrinfo(self._host, 0, type=socket.SOCK_STREAM)
            except (OSError, ValueError) as error:
                if self._addresses:
                    return  # readers cannot learn of new addresses either
                raise ProbeError(f"{self.name}: {error}") from error
            named = [str(place[0]) for *_, place in found]
        if len(set(named)) > ADDRESSES_MAX:
            raise ProbeMisconfigured(f"{self.name} has more than {ADDRESSES_MAX} addresses")
        for address in named:
            if address not in self._addresses:
                self._addresses[address] = _Address(self.connect(address), self._now())
            elif not self._addresses[address].is_named:
                self._linger_s = ROTATION_S
            self._addresses[address].named_at = self._now()
        for address, known in self._addresses.items():
            known.is_named = address in named

    async def _visit(self, address: str, known: _Address[ServerT]) -> ProbeError | None:
        """Returns why the answers from an address cannot be used, or None."""
        try:
            is_trusted = known.has_answered and self._now() >= known.balanced_until
            is_single = await self._compare(address, known, 1 if is_trusted else SAMPLES)
            if not is_single:
                # After a failover behind a proxy, only the old connection differs.
                old, known.server = known.server, self.connect(address)
                self._reviewed_at = -math.inf
                await _close_fully(old)
                if not is_trusted or not await self._compare(address, known, SAMPLES):
                    known.balanced_until = self._now() + BALANCED_S
            if self._inspect is not None:
                await self._inspect(known.server)
        except ProbeError as error:
            return error
        if self._now() < known.balanced_until:
            return ProbeMisconfigured(
                f"{self.name} balances several servers, so its answer says nothing about the server"
                " of a reader; list the servers themselves in probe.endpoints"
            )
        return None

    async def _compare(self, address: str, known: _Address[ServerT], count: int) -> bool:
        """Returns False if one of some new connections reaches another server than the open one."""
        identity = await known.server.identify()
        was_known, known.has_answered = known.has_answered, True
        for _ in range(count):
            other = self.connect(address)
            try:
                if await other.identify() != identity:
                    return False
            except ProbeError as error:
                # A server that has no free connection still answers on the open one.
                if not was_known:
                    _log.warning("endpoint_not_compared", endpoint=self.name, error=str(error))
                break
            finally:
                await _close_fully(other)
        return True

    async def _choose(self, errors: dict[str, ProbeError | None]) -> None:
        """Drops the servers that have left, and raises the error of one that counts."""
        for address, known in list(self._addresses.items()):
            is_old = self._now() - known.named_at > self._linger_s
            if not known.is_named and (is_old or errors[address]):
                self._reviewed_at = -math.inf
                await _close_fully(self._addresses.pop(address).server)
        # A name such as `localhost` has IPv4 and IPv6, and servers often listen on only one.
        families = {":" in one for one, known in self._addresses.items() if known.has_answered}
        counted = [one for one in self._addresses if not families or (":" in one) in families]
        for address in counted:
            if error := errors[address]:
                raise type(error)(f"{error} (at {address})") if len(counted) > 1 else error
        servers = tuple(self._addresses[address].server for address in counted)
        if servers != self._servers and (self._servers or len(servers) > 1):
            _log.info("endpoint_addresses", endpoint=self.name, addresses=counted)
        self._servers = servers


async def ask_all(
    endpoints: Sequence[Endpoint[ServerT]], branch_ids: list[str]
) -> list[EndpointAnswer]:
    """Asks endpoints concurrently."""
    if len(endpoints) == 1:  # the usual case needs no task
        return [await endpoints[0].ask(branch_ids)]
    return await asyncio.gather(*(endpoint.ask(branch_ids) for endpoint in endpoints))


async def on_servers(
    endpoints: Sequence[Endpoint[ServerT]], ask: Callable[[ServerT], Awaitable[_T]]
) -> list[_T]:
    """Returns the answer of each server behind the endpoints, or raises `ProbeError`."""
    servers = [server for one in endpoints for server in await one.servers()]
    if len(servers) == 1:  # the usual case needs no task
        return [await ask(servers[0])]
    return await finish_all(map(ask, servers))


async def finish_all(calls: Iterable[Awaitable[_T]]) -> list[_T]:
    """Makes calls concurrently. Raises the first error only when none of them runs any more."""
    tasks = [asyncio.ensure_future(call) for call in calls]
    await asyncio.gather(*tasks, return_exceptions=True)
    return [task.result() for task in tasks]


async def _close_fully(server: Server) -> None:
    """Closes a connection even if the review is cancelled, because nobody else knows of it."""
    closing = asyncio.create_task(server.close())
    try:
        await asyncio.shield(closing)
    except asyncio.CancelledError:
        await asyncio.gather(closing, return_exceptions=True)
        raise


async def _find_on_all(servers: Sequence[Server], branch_ids: list[str]) -> frozenset[BranchId]:
    if len(servers) == 1:  # the usual case needs no task
        return await servers[0].find(branch_ids)
    found = await finish_all(server.find(branch_ids) for server in servers)
    return frozenset(map(BranchId, branch_ids)).intersection(*found)
