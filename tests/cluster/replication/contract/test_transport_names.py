"""Links to peers that are known by host name, while DNS does not answer for some of them."""

from __future__ import annotations

import socket
import threading
from collections import Counter
from collections.abc import Iterator

import pytest
from both_loops import on_both_loops
from contract_cluster import reserved_ports
from link_ends import Member, opened
from support.waiting import until

from rendezvous_raft.base.system import host_names
from rendezvous_raft.types import NodeName

B = NodeName("b")
OTHERS = [NodeName(f"gone-{number}") for number in range(13)]
"""With a and b, these are as many members as a cluster can have."""


class SlowDns:
    """Knows `b.test`. Gives no answer for `hanging` names."""

    def __init__(self) -> None:
        self.hanging = {f"{name}.test" for name in OTHERS}
        self.in_flight: Counter[str] = Counter()
        self.most_in_flight = 0
        self._over = threading.Event()

    def getaddrinfo(self, host: str, port: object, **_: object) -> list[tuple[object, ...]]:
        self.in_flight[host] += 1
        self.most_in_flight = max(self.most_in_flight, *self.in_flight.values())
        if host in self.hanging:
            self._over.wait()
        self.in_flight[host] -= 1
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.1", port))]

    def end(self) -> None:
        self._over.set()


@pytest.fixture
def dns(monkeypatch: pytest.MonkeyPatch) -> Iterator[SlowDns]:
    dns = SlowDns()
    monkeypatch.setattr(host_names, "ANSWER_S", 0.1)
    monkeypatch.setattr(socket, "getaddrinfo", dns.getaddrinfo)
    yield dns
    dns.end()


@pytest.fixture
def ports() -> Iterator[dict[str, int]]:
    with reserved_ports(2) as found:
        yield dict(zip(("a", "b"), found, strict=True))


@on_both_loops
async def test_names_without_an_answer_do_not_delay_the_others(
    dns: SlowDns, ports: dict[str, int]
) -> None:
    a, b = Member("a", ports), Member("b", ports)
    names = [*OTHERS, B]
    a.links.set_peers({name: (f"{name}.test:{ports['b']}",) for name in names})
    async with opened(a, b):
        await until(lambda: a.links.is_open(B), "a link")
        await until(lambda: all(a.links._links[name].attempts > 2 for name in OTHERS), "attempts")
    assert "no answer from DNS" in str(a.links.problem_with(OTHERS[0]))
    assert dns.most_in_flight == 1


@on_both_loops
async def test_a_link_comes_back_while_dns_is_silent(dns: SlowDns, ports: dict[str, int]) -> None:
    a = Member("a", ports)
    a.links.set_peers({B: (f"b.test:{ports['b']}",)})
    async with opened(a):
        async with opened(Member("b", ports)):
            await until(lambda: a.links.is_open(B), "a link")
        dns.hanging.add("b.test")
        await until(lambda: not a.links.is_open(B), "the end of the link")
        async with opened(Member("b", ports)):
            await until(lambda: a.links.is_open(B), "another link")
    assert dns.in_flight["b.test"] == 1
