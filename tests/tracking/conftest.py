"""The stand-ins of `tracking_bench.py`."""

from __future__ import annotations

import threading

import pytest
from tracking_bench import Node, Server, World


@pytest.fixture
def is_async():
    """A test without `sync_and_async` uses a synchronous driver."""
    return False


@pytest.fixture
def world(monkeypatch, caplog, is_async):
    own = threading.get_ident()  # The background work of an earlier test may still log.
    monkeypatch.setattr(caplog.handler, "filters", [lambda record: record.thread == own])
    return World(monkeypatch, is_async=is_async)


@pytest.fixture
def server(world):
    return Server(world)


@pytest.fixture
def node(world):
    return Node(world)
