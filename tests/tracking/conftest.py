"""The stand-ins of `tracking_bench.py`."""

from __future__ import annotations

import pytest
from tracking_bench import Node, Server, World


@pytest.fixture
def world(monkeypatch):
    return World(monkeypatch)


@pytest.fixture
def server(world):
    return Server(world)


@pytest.fixture
def node(world):
    return Node(world)
