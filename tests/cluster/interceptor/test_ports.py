"""The port that an interceptor chooses stays free until its application listens there."""

from __future__ import annotations

import random
import socket
from contextlib import ExitStack
from pathlib import Path

import pytest

from rendezvous_raft.cluster.interceptor.application import reserve_port

RANGE_FILE = Path("/proc/sys/net/ipv4/ip_local_port_range")


@pytest.fixture(autouse=True)
def _cheap_shuffle(monkeypatch):
    """Each reservation shuffles all ports, which would take one system call for each port."""
    monkeypatch.setattr(random, "SystemRandom", random.Random)


def reserved(stack, count):
    return [stack.enter_context(reserve_port()).getsockname()[1] for _ in range(count)]


def test_no_other_program_gets_a_reserved_port_by_chance():
    if not RANGE_FILE.exists() or RANGE_FILE.read_text().split() != ["32768", "60999"]:
        pytest.skip("needs Linux with its default range of ephemeral ports")
    with ExitStack() as stack:
        assert not set(reserved(stack, 100)) & set(range(32_768, 61_000))


def test_no_port_is_reserved_twice():
    with ExitStack() as stack:
        assert len(set(reserved(stack, 200))) == 200


def test_an_application_needs_no_socket_option_to_listen_on_its_port():
    with reserve_port() as reservation, socket.socket() as listener:
        listener.bind(reservation.getsockname())
        assert listener.getsockname() == reservation.getsockname()
