"""Which servers count for an endpoint, as DNS and proxies change. All of them are fakes."""

from __future__ import annotations

import asyncio
import socket
from itertools import cycle

import pytest

from rendezvous_raft.monitor.ports import ProbeError, ProbeMisconfigured
from rendezvous_raft.monitor.probes.endpoint import (
    BALANCED_S,
    LINGER_S,
    REVIEW_AFTER_S,
    REVIEW_VALID_S,
    Endpoint,
)


class Network:
    """Only servers whose names begin with `fresh` have the markers."""

    def __init__(self):
        self.now_s = 0.0
        self.named = []
        self.routes = {}
        self.open = set()
        self.endpoint = Endpoint(
            "db:1", "db", lambda to: Connection(self, to), now=lambda: self.now_s
        )

    def serve(self, address, *servers):
        self.routes[address] = cycle(servers)

    async def getaddrinfo(self, *_, **__):
        if not self.named:
            raise socket.gaierror("unknown name")
        return [((address, 0),) for address in self.named]

    async def ask(self, *named, later_s=REVIEW_VALID_S):
        self.named = named
        self.now_s += later_s
        answer = await self.endpoint.ask(["b"])
        return type(answer.error) if answer.error else bool(answer.visible)


class Connection:
    def __init__(self, network, address):
        self.network, self.address, self.server = network, address, None

    async def identify(self):
        if self.address not in self.network.routes:
            raise ProbeError("refused")
        self.server = self.server or next(self.network.routes[self.address])
        self.network.open.add(self)
        return self.server

    async def find(self, branch_ids):
        return frozenset(branch_ids if (await self.identify()).startswith("fresh") else ())

    async def close(self):
        self.network.open.discard(self)


@pytest.fixture
async def network(monkeypatch):
    network = Network()
    network.serve("a", "fresh")
    network.serve("b", "stale")
    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", network.getaddrinfo)
    yield network
    await network.endpoint.close()
    assert not network.open


async def test_a_new_address_counts_until_its_readers_have_left(network):
    assert await network.ask("a") is True
    assert await network.ask("a", "b") is False
    assert await network.ask("a") is False
    assert await network.ask("a", later_s=LINGER_S) is True


async def test_a_review_runs_beside_the_probes(network):
    assert await network.ask("a") is True
    assert await network.ask("a", "b", later_s=REVIEW_AFTER_S) is True
    await network.endpoint._reviewing
    assert await network.ask("a", "b", later_s=0) is False


async def test_servers_that_dns_names_in_turns_all_count(network):
    for address in "bab":
        assert await network.ask(address) is False
    assert await network.ask("a", later_s=2 * LINGER_S) is False


async def test_a_dead_server_counts_while_dns_names_it(network):
    assert await network.ask("a", "dead") is ProbeError
    assert await network.ask("a", later_s=0) is True


async def test_a_family_of_addresses_counts_once_it_has_answered(network):
    assert await network.ask("::1", "a") is True
    network.serve("::1", "stale")
    assert await network.ask("::1", "a") is False
    del network.routes["::1"]
    assert await network.ask("::1", "a") is ProbeError


async def test_known_addresses_outlast_an_outage_of_dns(network):
    assert await network.ask() is ProbeError
    assert await network.ask("a") is True
    assert await network.ask(later_s=2 * LINGER_S) is True


async def test_a_failover_behind_a_proxy_is_followed(network):
    assert await network.ask("a") is True
    (old,) = await network.endpoint.servers()
    network.serve("a", "stale")
    assert await network.ask("a") is False
    with pytest.raises(ProbeError, match="another server"):
        await network.endpoint.confirm(old, ["b"])


async def test_a_proxy_is_refused_while_it_balances(network):
    assert await network.ask("a") is True
    network.serve("a", "stale", "fresh")
    assert await network.ask("a") is ProbeMisconfigured
    network.serve("a", "fresh")
    assert await network.ask("a") is ProbeMisconfigured
    assert await network.ask("a", later_s=BALANCED_S) is True


async def test_a_stop_lets_a_review_close_its_connection(network, monkeypatch):
    closing, close = asyncio.Event(), Connection.close

    async def close_in_a_task(connection):  # as redis-py does
        closing.set()
        await asyncio.gather(close(connection))

    await network.ask("a")
    monkeypatch.setattr(Connection, "close", close_in_a_task)
    await network.ask("a", later_s=REVIEW_AFTER_S)
    await closing.wait()
    await network.endpoint.close()
    assert not network.open
