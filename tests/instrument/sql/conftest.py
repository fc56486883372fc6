from __future__ import annotations

from contextlib import ExitStack
from functools import cache

import pytest


def pytest_itemcollected(item):
    if "servers" in item.fixturenames:  # Otherwise each worker starts the servers of each file.
        item.add_marker(pytest.mark.xdist_group(item.path.stem))


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    from sql_rig import Servers  # the quick tests lack its drivers

    with ExitStack() as stack:
        start = cache(lambda kind: Servers(stack, tmp_path_factory.mktemp("sql"), kind))
        yield lambda driver: start(driver.partition("@")[2] or "mysql" * ("mysql" in driver))


@pytest.fixture
def rig(servers, request, tmp_path):
    """Ends before `tmp_path` is deleted, because a test may start further servers there."""
    from sql_rig import Rig

    with Rig(servers(request.param), request.param) as rig:
        yield rig


@pytest.fixture
def without_positions(monkeypatch):
    """A stand-in for a server whose positions prove nothing, such as Aurora."""
    from rendezvous_raft.base.proofs import gtids
    from rendezvous_raft.base.proofs.wal_positions import Feeds

    monkeypatch.setattr(Feeds, "note_search", lambda *_: None)
    monkeypatch.setattr(gtids, "MARIADB", None)
    monkeypatch.setattr(gtids, "MYSQL", None)


@pytest.fixture
def subscriber(rig, tmp_path):
    from sql_rig import Subscriber

    return Subscriber(rig, tmp_path)
