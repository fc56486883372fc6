"""Look-ups of host names: one thread for each name, and none of them delays another."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator

import pytest

from rendezvous_raft.base.system import host_names
from rendezvous_raft.base.system.host_names import HostNames


class Dns:
    """Answers, fails or says nothing, as the test wishes."""

    def __init__(self) -> None:
        self.answers: dict[str, tuple[str, ...]] = {}
        self.silent: set[str] = set()
        self.asked: list[str] = []
        self.over = threading.Event()

    def look_up(self, host: str) -> tuple[str, ...]:
        self.asked.append(host)
        if host in self.silent:
            self.over.wait()
        if host not in self.answers:
            raise socket.gaierror(socket.EAI_NONAME, "unknown")
        return self.answers[host]


@pytest.fixture
def dns(monkeypatch: pytest.MonkeyPatch) -> Iterator[Dns]:
    monkeypatch.setattr(host_names, "ANSWER_S", 0.01)
    dns = Dns()
    yield dns
    dns.over.set()


async def test_an_address_needs_no_look_up(dns: Dns) -> None:
    names = HostNames(1, dns.look_up)
    assert await names.find("192.0.2.1") == ("192.0.2.1",)
    assert await names.find("fe80::1%lo") == ("fe80::1%lo",)
    assert dns.asked == []


async def test_the_last_answer_counts_while_there_is_no_new_one(
    dns: Dns, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host_names, "ANSWER_S", 20)
    names = HostNames(1, dns.look_up)
    with pytest.raises(socket.gaierror, match="unknown"):
        await names.find("a")
    for answer in (("192.0.2.1", "192.0.2.2"), ("192.0.2.3",)):
        dns.answers["a"] = answer
        assert await names.find("a") == answer
    del dns.answers["a"]
    assert await names.find("a") == ("192.0.2.3",)
    monkeypatch.setattr(host_names, "ANSWER_S", 0.01)
    dns.silent.add("a")
    for _ in range(5):
        assert await names.find("a") == ("192.0.2.3",)
    assert len(dns.asked) == 5  # the last one is still in flight


async def test_the_number_of_look_ups_is_limited(dns: Dns) -> None:
    names = HostNames(3, dns.look_up)
    dns.silent |= {"a", "b", "c"}
    for host in ("a", "b", "c", "a"):
        with pytest.raises(socket.gaierror, match="no answer from DNS"):
            await names.find(host)
    with pytest.raises(OSError, match="3 other look-ups have no answer yet"):
        await names.find("d")
    assert sorted(dns.asked) == ["a", "b", "c"]


async def test_the_number_of_known_names_is_limited(
    dns: Dns, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host_names, "ANSWER_S", 20)
    names = HostNames(2, dns.look_up)
    for number in range(100):
        dns.answers[str(number) + ".test"] = ("192.0.2.1",)
        await names.find(str(number) + ".test")
    assert list(names._known) == ["98.test", "99.test"]


async def test_a_shortage_of_threads_is_an_error_like_any_other(
    dns: Dns, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(_thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    names = HostNames(1, dns.look_up)
    dns.answers["a"] = ("192.0.2.1",)
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        with pytest.raises(OSError, match="can't start new thread"):
            await names.find("a")
    monkeypatch.setattr(host_names, "ANSWER_S", 20)
    assert await names.find("a") == ("192.0.2.1",)
