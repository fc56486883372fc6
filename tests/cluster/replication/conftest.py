"""What the tests of storage share."""

from __future__ import annotations

import pytest

from rendezvous_raft.cluster.replication.raft.log import metadata


@pytest.fixture
def small_reserve(monkeypatch):
    """Shrinks the file that only reserves space, which every simulated crash would copy."""
    monkeypatch.setattr(metadata, "RESERVE_BYTES", 8192)
