"""A member dials its peer again, however an attempt ends."""

from __future__ import annotations

import asyncio
import socket
import struct

import pytest
from both_loops import on_both_loops
from contract_cluster import reserved_ports
from keyring import Keyring
from link_ends import HELLO, Member, opened
from support.waiting import until

from rendezvous_raft.base.system import segments
from rendezvous_raft.cluster.replication.raft.links.connections import Outbound
from rendezvous_raft.cluster.replication.raft.links.messages import FrameError


@pytest.mark.parametrize("ending", ["close", "reset"])
@pytest.mark.parametrize("transport", ["plain", "tls"])
@on_both_loops
async def test_a_dial_fails_at_once_whenever_the_peer_hangs_up(tmp_path, transport, ending):
    """A proxy in front of a stopped member accepts each connection, and then ends it."""
    tls = Keyring(tmp_path / "certs").link_tls("a") if transport == "tls" else None
    with socket.create_server(("127.0.0.1", 0)) as proxy:
        for iterations in range(1, 15):
            outbound = Outbound(segments.connect)
            dial = asyncio.create_task(outbound.dial(*proxy.getsockname(), tls, HELLO, silence_s=1))
            for _ in range(iterations):
                await asyncio.sleep(0)
            with proxy.accept()[0] as caller:
                if ending == "reset":
                    caller.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            with pytest.raises((ConnectionError, FrameError)):
                await dial
            outbound.abort()


async def test_an_unexpected_error_is_reported_and_the_member_dials_again(monkeypatch):
    reported, bug = [], RuntimeError("a bug")
    asyncio.get_running_loop().set_exception_handler(lambda _, one: reported.append(one))

    def fail_once(_handshake):
        monkeypatch.undo()
        raise bug

    with reserved_ports(2) as found:
        ports = dict(zip("ab", found, strict=True))
        a, b = Member("a", ports), Member("b", ports)
        monkeypatch.setattr(a.policy, "answered", fail_once)
        async with opened(a, b):
            await until(lambda: a.connected == ["b"], "a link")
    assert [report["exception"] for report in reported] == [bug]
