"""Links to the other members over TCP, with or without TLS, on the node's event loop.

Each member opens one connection to every other member and sends on it. It receives on the
connections that the others opened. A `HandshakePolicy` decides whose connections are welcome.

A caller that this node's membership does not list is a *non-member*. It may be a leader that this
node has not heard of yet (thesis 4.1). So the node receives its messages, and answers at the
address in its handshake. The Raft rules decide which of the messages count.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING

from rendezvous_raft.base.system import segments
from rendezvous_raft.base.system.host_names import HostNames
from rendezvous_raft.base.system.listening import close_server, stop_listening
from rendezvous_raft.cluster.replication.machines import METADATA_STORE
from rendezvous_raft.cluster.replication.observer import LinkObserver, SilentLinkObserver
from rendezvous_raft.cluster.replication.raft.links import connections, wire
from rendezvous_raft.cluster.replication.raft.links.connections import (
    BeforeTls,
    Inbound,
    Outbound,
)
from rendezvous_raft.cluster.replication.raft.links.handshakes import (
    Handshake,
    OtherMachine,
    check_handshake,
    decode_handshake,
    decode_invitation,
    encode_handshake,
    encode_invitation,
)
from rendezvous_raft.cluster.replication.raft.links.messages import (
    Frame,
    FrameError,
    check_message,
    split_address,
)
from rendezvous_raft.cluster.replication.raft.links.outbox import Outbox, Positions
from rendezvous_raft.cluster.replication.raft.links.port import Addresses, HandshakePolicy
from rendezvous_raft.protocol.membership import MEMBERS_MAX
from rendezvous_raft.tls.protection import Protection, refusal_of
from rendezvous_raft.types import NodeName

if TYPE_CHECKING:
    from rendezvous_raft.cluster.replication.raft.links.tls import (
        LinkTls,  # plain links need no TLS
    )

WINDOW_BYTES = 1024 * 1024
"""Bytes in flight to a slow peer after which the leader stops sending entries."""
BUFFER_BYTES_MAX = 8 * 1024 * 1024
"""Bytes in flight to a slow peer after which all messages are dropped."""
NON_MEMBERS_MAX = 16
"""Callers that are not peers. A cluster has no more members than this."""
NAMES_MAX = 4 * MEMBERS_MAX
"""Host names of peers. Each peer has an address in the settings, the log and its handshake."""
STRANGERS_MAX = 64
"""Connections whose callers have not been admitted. A new one replaces the oldest, so that callers
that say nothing neither take descriptors nor keep a member out."""
RECONNECT_S = 0.2
RECONNECT_MAX_S = 2.0
OTHER_ADDRESSES_AFTER_S = 5.0
"""How long a peer has to be unreachable at one address before its other addresses are tried."""
SILENCE_S = 0.3
"""The shortest election timeout of the `lan` profile."""
REVOCATION_CHECK_S = 0.5
"""How often the links look whether the node has loaded another revocation list."""


class TcpLinks:
    """Implements `Links` over asyncio connections.

    Args:
        name, cluster_id, listen, positions, on_message, on_connected, on_handshake, on_lost, rng,
            machine, check_peer: see `MakeLinks`.
        tls: this member's certificates, and the authorities that it trusts; None for plain text.
        protection: returns this node's protection, which handshakes compare. None: they do not.
        silence_s: how long a peer can be silent at the TCP level before its connection closes. Use
            at most the shortest election timeout, so that new connections are tried when elections
            begin.
        observer: receives the connections that were refused.
        window_bytes: see `WINDOW_BYTES`.
    """

    def __init__(
        self,
        *,
        name: NodeName,
        cluster_id: str,
        listen: str,
        positions: Positions,
        on_message: Callable[[NodeName, wire.Message], None],
        on_connected: Callable[[NodeName], None],
        on_handshake: Callable[[Handshake], None],
        on_lost: Callable[[NodeName], None],
        rng: random.Random,
        machine: str = METADATA_STORE,
        check_peer: Callable[[Handshake], None] = lambda _: None,
        tls: LinkTls | None = None,
        protection: Callable[[], Protection] | None = None,
        silence_s: float = SILENCE_S,
        observer: LinkObserver | None = None,
        window_bytes: int = WINDOW_BYTES,
    ) -> None:
        self.name = name
        self.cluster_id = cluster_id
        self._machine = machine
        self._check_peer = check_peer
        self.tls = tls
        self._protection = protection
        self._revocation_timer: asyncio.TimerHandle | None = None
        self.silence_s = silence_s
        self.observer = observer or SilentLinkObserver()
        self.on_connected = on_connected
        self.names = HostNames(NAMES_MAX)
        self.non_member_names = HostNames(NON_MEMBERS_MAX)
        """Separate, because non-members choose the names that this node looks up for them."""
        self.refusals = 0
        self._window_bytes = window_bytes
        self._listen = listen
        self._policy: HandshakePolicy
        self._rng = rng
        self._on_message = on_message
        self._on_handshake = on_handshake
        self._on_lost = on_lost
        self._positions = positions
        self._outbox = Outbox(positions, self._deliver)
        self._to_welcome: list[tuple[int, Inbound, Handshake]] = []
        """Callers that are welcome once the log has reached a position on disk."""
        self._links: dict[NodeName, _Link] = {}
        self._non_members: dict[NodeName, _Link] = {}
        self._dropped_links: dict[_Link, None] = {}
        """Links to removed members whose tasks have not ended yet."""
        self._server: asyncio.Server | None = None
        self._inbound: dict[Inbound, None] = {}
        self._strangers: dict[Inbound, None] = {}
        """Oldest first."""
        self._is_open = False
        self._has_closed = False
        """Whether to close connections that still arrive."""
        self._withdrawn: tuple[Handshake, str] | None = None

    async def open(self) -> None:
        """See `Links.open`."""
        host, port = split_address(self._listen)
        loop = asyncio.get_running_loop()
        self._server = await loop.create_server(self._accept, host, port)
        segments.limit_segments(self._server.sockets)
        if self.tls is not None and self.tls.revoked() is not None:
            self._end_revoked(self.tls, None)

    async def connect_tcp(
        self, factory: Callable[[], asyncio.Protocol], ip: str, port: int
    ) -> asyncio.Transport:
        """Opens a TCP connection. The simulator, which has no sockets, overrides this method."""
        return await segments.connect(factory, ip, port)

    def _end_revoked(self, tls: LinkTls, checked: object) -> None:
        """Checks the open connections against a new list. New connections check themselves."""
        revoked = tls.revoked()
        self._revocation_timer = asyncio.get_running_loop().call_later(
            REVOCATION_CHECK_S, self._end_revoked, tls, revoked
        )
        if revoked is not checked:
            for inbound in [*self._inbound, *self._strangers]:
                inbound.end_if_revoked(tls)
            for link in [*self._links.values(), *self._non_members.values()]:
                link.end_if_revoked(tls)

    def _accept(self) -> asyncio.Protocol:
        return Inbound(self) if self.tls is None else BeforeTls(self, self.tls)

    @property
    def address(self) -> str:
        """See `Links.address`."""
        host, _, port = self._listen.rpartition(":")
        if port == "0" and self._server is not None:
            port = str(self._server.sockets[0].getsockname()[1])
        return f"{host}:{port}"

    async def close(self) -> None:
        """Closes every connection and waits until nothing can arrive any more."""
        strangers = [*self._strangers]
        self.silence()
        if self._server is not None:
            await close_server(self._server)
        strangers += self._strangers
        tls_handshakes = {
            stranger.tls_handshake for stranger in strangers if stranger.tls_handshake
        }
        await asyncio.gather(*tls_handshakes, return_exceptions=True)
        for link in [*self._links.values(), *self._non_members.values(), *self._dropped_links]:
            await link.wait_ended()

    def silence(self) -> None:
        """Cuts every connection for good, because the node has halted."""
        self._stop_listening()
        self._cut_all()

    def withdraw(self, handshake: Handshake, reason: str) -> None:
        """See `Links.withdraw`."""
        self._withdrawn = (handshake, reason)
        self._cut_all()

    def _cut_all(self) -> None:
        self._is_open = False
        for link in [*self._links.values(), *self._non_members.values()]:
            link.abort()
        for inbound in [*self._inbound, *self._strangers]:
            inbound.abort()

    def _stop_listening(self) -> None:
        self._has_closed = True
        if self._revocation_timer is not None:
            self._revocation_timer.cancel()
        if self._server is not None:
            stop_listening(self._server)

    # Peers

    def set_handshake_policy(self, policy: HandshakePolicy) -> None:
        """See `Links.set_handshake_policy`."""
        self._policy = policy
        if self._is_open:
            self.repeat_handshakes()
            return
        self._is_open = True
        for link in self._links.values():
            link.is_announcing = True
            link.start()

    def unstored_start(self) -> str | None:
        """See `Links.unstored_start`."""
        for _, inbound, caller in self._to_welcome:
            if inbound.has_closed:
                return f"waiting for the disk to record the start of {caller.name}"
        is_announcing = any(link.is_announcing for link in self._links.values())
        return "connecting to the other members" if is_announcing else None

    def repeat_handshakes(self) -> None:
        """See `Links.repeat_handshakes`."""
        for link in self._links.values():
            link.hurry()

    def problem_with(self, peer: NodeName) -> str | None:
        """See `Links.problem_with`."""
        link = self._find(peer)
        return None if link is None else link.problem

    def divergence_of(self, peer: NodeName) -> str | None:
        """See `Links.divergence_of`."""
        link = self._find(peer)
        return None if link is None else link.divergence

    def set_peers(self, peers: Mapping[NodeName, Addresses]) -> None:
        """See `Links.set_peers`."""
        for name in [name for name in self._links if name not in peers]:
            self._drop_link(self._links.pop(name))
            # If it calls again, it is a non-member, and non-members are answered.
            self._cut_inbound_of(name)
        for name, addresses in peers.items():
            self._drop_non_member(name)
            link = self._links.get(name)
            if link is not None:
                link.move_to(addresses)
                continue
            self._links[name] = link = _Link(self, name, addresses)
            if self._is_open:
                link.start()

    def _drop_non_member(self, name: NodeName) -> None:
        link = self._non_members.pop(name, None)
        if link is not None:
            self._drop_link(link)

    def _drop_link(self, link: _Link) -> None:
        link.abort()
        if not link.has_ended:
            self._dropped_links[link] = None

    def link_ended(self, link: _Link) -> None:
        """Forgets a dropped link whose task has ended."""
        self._dropped_links.pop(link, None)

    def _cut_inbound_of(self, name: str) -> None:
        for inbound in [inbound for inbound in self._inbound if inbound.sender == name]:
            del self._inbound[inbound]
            inbound.abort()

    def _find(self, name: NodeName) -> _Link | None:
        return self._links.get(name) or self._non_members.get(name)

    # Sending

    def send(self, peer: NodeName, message: wire.Message) -> None:
        """See `Links.send`."""
        self._outbox.send(peer, message)

    def release(self) -> None:
        """See `Links.release`."""
        self._outbox.release()
        while self._to_welcome and self._to_welcome[0][0] <= self._positions.synced:
            _, inbound, caller = self._to_welcome.pop(0)
            if not inbound.has_closed:
                self._welcome(inbound, caller)

    def _deliver(self, peer: NodeName, message: wire.Message) -> None:
        link = self._find(peer)
        if link is not None:  # the peer may have been removed while the message waited
            link.write(message)

    def is_open(self, peer: NodeName) -> bool:
        """See `Links.is_open`."""
        link = self._find(peer)
        return link is not None and link.is_open

    def has_room(self, peer: NodeName) -> bool:
        """See `Links.has_room`."""
        link = self._find(peer)
        return link is not None and link.waiting_bytes() < self._window_bytes

    def reconnect_delay_s(self, attempts: int) -> float:
        """Returns the seconds before the next attempt to connect: exponential, with jitter."""
        limit_s: float = min(RECONNECT_MAX_S, RECONNECT_S * 2 ** min(attempts, 16))
        return limit_s * (0.5 + self._rng.random() / 2)

    # Handshake

    def hello_for(self, peer: NodeName, *, answering: bool) -> wire.HandshakeMessage:
        """Returns the handshake with which a connection to a peer begins."""
        handshake = replace(self._policy.handshake_for(peer), answering=answering)
        return self._encode(handshake, peer, "hello")

    def _encode(
        self, handshake: Handshake, receiver: NodeName, kind: wire.HandshakeKind
    ) -> wire.HandshakeMessage:
        if self._protection is not None:
            handshake = replace(handshake, protection=self._protection())
        return encode_handshake(
            handshake,
            cluster_id=self.cluster_id,
            machine=self._machine,
            receiver=receiver,
            kind=kind,
        )

    def _decode(self, message: Frame, kind: wire.HandshakeKind) -> Handshake:
        """Reads a handshake, and compares the sender's protection with that of this node."""
        handshake = decode_handshake(
            message,
            cluster_id=self.cluster_id,
            machine=self._machine,
            receiver=self.name,
            kind=kind,
        )
        if self._protection is None or handshake.protection is None:
            return handshake
        weakness = refusal_of(handshake.name, handshake.protection, [self._protection()])
        return replace(handshake, weakness=weakness)

    def answered(self, peer: NodeName, answer: Frame) -> tuple[bool, wire.Invitation | None]:
        """Handles the answer to a handshake.

        Returns:
            Whether this node is welcome, and the invitation to send if it is not.

        Raises:
            FrameError: the peer refused the handshake, or the answer is invalid.
        """
        kind = answer["type"]
        if kind not in ("welcome", "noted", "refused"):
            raise FrameError(f"the peer answered the handshake with {kind!r}")
        handshake = self._decode(answer, kind)
        if handshake.name != peer:
            raise FrameError(f"{handshake.name!r} answers there, not {peer!r}")
        refusal: wire.Refusal = check_handshake(answer)
        reason: str = refusal.get("reason", "it gives no reason")
        has_diverged: bool = refusal.get("diverged", False)
        if not (kind == "refused" and has_diverged):  # A diverged member names no version.
            self._check_peer(handshake)
        membership = self._policy.answered(handshake)
        if (link := self._find(peer)) is not None:
            link.divergence = reason if kind == "refused" and has_diverged else None
        if kind == "refused":
            raise FrameError(f"{peer} refuses this node: {reason}")
        return kind == "welcome", None if membership is None else encode_invitation(membership)

    # Receiving; see `connections.Listener`

    def arrived(self, inbound: Inbound) -> None:
        """See `connections.Listener`."""
        self._strangers[inbound] = None
        if self._has_closed:
            inbound.abort()  # it was accepted just before
        elif len(self._strangers) > STRANGERS_MAX:
            oldest = next(iter(self._strangers))
            del self._strangers[oldest]
            self.refused(oldest, f"more than {STRANGERS_MAX} callers have sent no handshake")
            oldest.abort()

    def handle_handshake(self, inbound: Inbound, handshake: Frame, certified: str | None) -> None:
        """See `connections.Listener`."""
        if not self._is_open and self._withdrawn is None:
            raise FrameError("this node is starting, or has halted")
        try:
            caller = self._decode(handshake, "hello")
        except OtherMachine as error:
            inbound.refuse(str(error), {"type": "refused", "machine": self._machine})
            return
        if certified not in (None, caller.name):
            raise FrameError(
                f"the caller is {caller.name!r}, but its certificate is for {certified!r}"
            )
        if self._withdrawn is not None:
            own, reason = self._withdrawn
            answer = self._encode(own, NodeName(caller.name), "refused")
            answer |= {"reason": reason, "diverged": True}
            inbound.refuse(reason, answer)
            return
        try:
            self._check_peer(caller)
            position = self._policy.check_caller(caller)
            if position is not None and caller.name not in self._links:
                self._check_non_member(caller)
        except FrameError as error:
            answer = self._answer("refused", caller)
            answer["reason"] = str(error)
            inbound.refuse(str(error), answer)
            return
        if position is None:
            inbound.note(self._answer("noted", caller))
        elif position <= self._positions.synced:
            self._welcome(inbound, caller)
        else:
            self._to_welcome.append((position, inbound, caller))

    def _answer(self, kind: wire.HandshakeKind, caller: Handshake) -> wire.HandshakeMessage:
        name = NodeName(caller.name)
        handshake = self._policy.handshake_for(name, caller.birth.incarnation)
        if handshake.is_member and kind != "welcome":
            # Who knows the number of this directory counts as a member (`gatekeeper.py`).
            handshake = replace(handshake, birth=replace(handshake.birth, incarnation=0))
        return self._encode(handshake, name, kind)

    def _welcome(self, inbound: Inbound, caller: Handshake) -> None:
        sender = NodeName(caller.name)
        # A new connection replaces the previous one, which may be half-open.
        self._cut_inbound_of(sender)
        self._strangers.pop(inbound, None)
        self._inbound[inbound] = None
        inbound.welcome(sender, self._answer("welcome", caller))
        self._connect_back(sender, caller.address)
        self._on_handshake(caller)

    def invited(self, message: Frame) -> None:
        """See `connections.Listener`."""
        self._policy.invited(decode_invitation(message))

    def _check_non_member(self, caller: Handshake) -> None:
        """Raises `FrameError` if this node has nothing to say to a caller that is not a peer."""
        if caller.answering:
            # It only answers this node, which did not ask. Two strangers would call each other
            # forever.
            raise FrameError(f"{caller.name!r} is not a member, and does not know this one either")
        if caller.name not in self._non_members and len(self._non_members) >= NON_MEMBERS_MAX:
            raise FrameError(f"{caller.name!r} is not a member, and there are too many like it")

    def _connect_back(self, name: NodeName, address: str) -> None:
        """Opens the connection to a caller soon, because it is obviously there."""
        link = self._links.get(name)
        if link is None:
            link = self._non_members.get(name)
            if link is not None and link.address != address:
                self._drop_non_member(name)
                link = None
            if link is None:
                link = _Link(self, name, (address,), answering=True)
                self._non_members[name] = link
                link.start()
        link.hurry()

    def received(self, sender: str, message: Frame) -> None:
        """Passes a message to the Raft rules. Raises `FrameError` if it is invalid."""
        self._on_message(NodeName(sender), check_message(message))

    def refuse(self, peer: NodeName, reason: str) -> None:
        """See `Links.refuse`."""
        for inbound in [inbound for inbound in self._inbound if inbound.sender == peer]:
            inbound.refuse(reason)

    def refused(self, inbound: Inbound, reason: str) -> None:
        """Counts and reports a refused handshake or message."""
        if self._withdrawn is not None:
            return  # the fault is this node's, and its status says so
        self.refusals += 1
        self.observer.peer_refused(inbound.sender or inbound.peer_address, reason)

    def inbound_closed(self, inbound: Inbound) -> None:
        """Reports that a peer cannot be heard any more, unless a newer connection exists."""
        self._strangers.pop(inbound, None)
        if inbound in self._inbound and inbound.sender is not None:
            del self._inbound[inbound]
            sender = NodeName(inbound.sender)
            self._drop_non_member(sender)
            self._on_lost(sender)


class _Link:
    """Keeps a connection to one peer open, and reconnects whenever it closes."""

    def __init__(
        self, links: TcpLinks, peer: NodeName, addresses: Addresses, *, answering: bool = False
    ) -> None:
        self.peer = peer
        self.address = addresses[0]
        """Where it dials now."""
        self.problem: str | None = None
        """Why the last attempt to connect failed, or None."""
        self.divergence: str | None = None
        """See `Links.divergence_of`. It stays while the peer is down."""
        self.is_open = False
        self.is_announcing = False
        """Whether its first attempt after the start of the node is in progress."""
        self.attempts = 0
        """Failed attempts since the connection was last open."""
        self.dropped = 0
        """Messages that were dropped because too many bytes were in flight."""
        self._addresses = addresses
        self._lost_s: float | None = None
        """When the first attempt at this address failed."""
        self._host = ""
        """The IP address that was dialed last."""
        self._answering = answering
        self._links = links
        self._connection: Outbound | None = None
        self._task: asyncio.Task[None] | None = None
        self._hurry = asyncio.Event()

    def start(self) -> None:
        """Starts to connect."""
        self._task = asyncio.get_running_loop().create_task(self._run())
        self._task.add_done_callback(lambda _task: self._links.link_ended(self))

    @property
    def has_ended(self) -> bool:
        """Whether its task has ended, or never started."""
        return self._task is None or self._task.done()

    def abort(self) -> None:
        """Closes the connection and stops reconnecting."""
        if self._task is not None:
            self._task.cancel()
        self._disconnect()

    async def wait_ended(self) -> None:
        """Blocks until the task has ended, after `abort`."""
        if self._task is not None:
            await asyncio.gather(self._task, return_exceptions=True)

    def end_if_revoked(self, tls: LinkTls) -> None:
        """Closes the connection if the peer's certificate is revoked."""
        if self._connection is not None:
            self._connection.end_if_revoked(tls)

    def hurry(self) -> None:
        """Ends the pause before the next attempt to connect."""
        self._hurry.set()

    def move_to(self, addresses: Addresses) -> None:
        """Uses other addresses from the next attempt on."""
        if addresses != self._addresses:
            self._addresses = addresses
            if not self.is_open:
                self.address, self._lost_s = addresses[0], None
                self.hurry()

    async def _run(self) -> None:
        while True:
            self._hurry.clear()
            is_connected = await self._connect_or_report()
            self.is_announcing = False
            if is_connected:
                self.attempts = 0
                if self._connection is not None:
                    await asyncio.shield(self._connection.closed)
                self._disconnect()
            else:
                self._choose_address()
            delay_s = self._links.reconnect_delay_s(self.attempts)
            self.attempts += 1
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(delay_s):
                    await self._hurry.wait()

    def _choose_address(self) -> None:
        """Moves on to the next address if the peer was not found at this one for a while."""
        now_s = asyncio.get_running_loop().time()
        if self._lost_s is None:
            self._lost_s = now_s
        if self.address not in self._addresses:
            self.address = self._addresses[0]  # the peer moved while it was connected
        elif now_s - self._lost_s >= OTHER_ADDRESSES_AFTER_S:
            following = self._addresses.index(self.address) + 1
            self.address = self._addresses[following % len(self._addresses)]

    async def _connect_or_report(self) -> bool:
        """Logs an unexpected error. If it ended the task, the peer would never be dialed again."""
        try:
            return await self._connect()
        except Exception as error:  # noqa: BLE001
            self._disconnect()
            self.problem = connections.problem_at(self.address, error)
            report = {"message": f"connecting to {self.peer} failed", "exception": error}
            asyncio.get_running_loop().call_exception_handler(report)
            return False

    async def _connect(self) -> bool:
        links = self._links
        self._connection = connection = Outbound(links.connect_tcp)
        try:
            handshake = links.hello_for(self.peer, answering=self._answering)
            host, port = await self._find_host()
            answer = await connection.dial(
                host, port, links.tls, handshake, silence_s=links.silence_s
            )
            is_welcome, invitation = links.answered(self.peer, answer)
        except (OSError, ValueError) as error:  # ValueError: a FrameError, or an invalid host name
            self._disconnect()
            problem = connections.problem_at(self.address, error)
            # A peer that does not answer has not refused anything. The status shows it.
            was_refused = connection.reached and not isinstance(error, TimeoutError)
            if was_refused and problem != self.problem:
                links.observer.peer_refused(self.peer, problem)
            self.problem = problem
            return False
        self.problem = self._lost_s = None
        if not is_welcome:
            if invitation is not None:
                connection.write(invitation)
            connection.close()
            self._connection = None
            return False
        self.is_open = True
        links.on_connected(self.peer)
        return True

    async def _find_host(self) -> tuple[str, int]:
        """Returns the IP address and the port to dial. Prefers the one that worked last."""
        names = self._links.non_member_names if self._answering else self._links.names
        name, port = split_address(self.address)
        hosts = await names.find(name)
        if self.problem is not None or self._host not in hosts:
            self._host = hosts[self.attempts % len(hosts)]
        return self._host, port

    def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.abort()
        self.is_open = False

    def waiting_bytes(self) -> int:
        """Returns how many bytes the operating system has not accepted yet."""
        return 0 if self._connection is None else self._connection.waiting_bytes()

    def write(self, message: wire.Message) -> None:
        """Sends a message. Drops it without a connection, or if too many bytes are in flight."""
        if not self.is_open or self._connection is None:
            return
        if self.waiting_bytes() > BUFFER_BYTES_MAX:
            self.dropped += 1
            return
        self._connection.write(message)
