"""The pool keeps an idle connection for its request, and closes it when the policy says so."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from support.waiting import until_sync

from rendezvous_raft.instrument.request.incoming import new_request
from rendezvous_raft.instrument.sql.connection.driver_interface import Address, Status
from rendezvous_raft.instrument.sql.pool import policy as pool_policy
from rendezvous_raft.instrument.sql.pool import primary_pool
from rendezvous_raft.instrument.sql.pool.connection_budget import BudgetExhausted
from rendezvous_raft.instrument.sql.pool.primary_pool import Wanted
from rendezvous_raft.tracking import backoff

PRIMARY = Address("db", 5432, "shop", "")


@pytest.fixture
def pool(monkeypatch):
    for name in ("IDLE_S", "CHECK_S", "QUICK_CHECK_S", "LIFE_S"):
        monkeypatch.setattr(pool_policy, name, float("inf"))
    yield (pool := primary_pool.PrimaryPool())
    pool.close_idle()


def test_only_a_tight_server_gets_its_idle_connection_back_at_once(pool):
    ample, tight = (pool.take(Wanted(PRIMARY._replace(port=n))) for n in (1, 2))
    for connection, usage in ((ample, "16/24"), (tight, "17/24")):
        connection.link = SimpleNamespace(status=lambda: Status.IDLE)  # stands in for a driver
        connection.budget.note_usage(usage, 0.0)
        pool.give_back(connection)

    until_sync(lambda: not tight.is_idle)

    assert pool.take(Wanted(ample.address)) is ample
    assert pool.take(Wanted(tight.address)) is not tight


def test_a_pool_at_rest_gives_a_connection_back_once_its_server_is_tight(pool, monkeypatch):
    monkeypatch.setattr(pool_policy, "CHECK_S", 600.0)
    sweeps = []
    connection = pool.take(Wanted(PRIMARY))
    connection.link = SimpleNamespace(status=lambda: Status.IDLE)  # stands in for a driver
    connection.is_accompanied = lambda: sweeps.append(1) or True
    connection.budget.note_usage("10/100", connection.created_s)
    connection.created_s -= 600
    pool.give_back(connection)
    monkeypatch.setattr(pool_policy, "IDLE_S", 0.0)
    until_sync(lambda: sweeps)

    assert pool.take(Wanted(PRIMARY)) is connection
    connection.budget.note_usage("75/100", connection.budget.checked_s)
    pool.give_back(connection)

    until_sync(lambda: not connection.is_idle)


def test_a_connection_is_reused_after_its_login_has_revealed_the_user(pool):
    connection = pool.take(Wanted(PRIMARY, factory="a connector"))
    connection.link = SimpleNamespace(status=lambda: Status.IDLE)  # stands in for a driver
    pool.give_back(connection)

    assert pool.take(Wanted(PRIMARY, account="app", factory="a connector")) is connection


@pytest.mark.parametrize("has_ended", [False, True])
def test_a_primary_connection_waits_for_its_request_only_while_that_runs(pool, has_ended):
    request = new_request()
    connection = pool.take(Wanted(PRIMARY))
    connection.link = SimpleNamespace(status=lambda: Status.IDLE)  # stands in for a driver
    connection.state = "first"
    connection.user, connection.request = lambda: "one reader", lambda: request
    pool.give_back(connection)
    if has_ended:
        request.end()

    taken = pool.take(Wanted(PRIMARY, state="second", user="another reader"))

    assert (taken is connection) is has_ended


def test_a_refused_second_connection_does_not_delay_the_next_first_one(pool, monkeypatch):
    def take():
        return pool.take(Wanted(PRIMARY))

    def refuse(connection):
        pool.discard(connection)
        pool.may_retry(connection, BudgetExhausted())

    monkeypatch.setattr(backoff, "clock", SimpleNamespace(monotonic=lambda: 0.0))
    pool.admit(first := take())
    refuse(take())
    assert take() is None
    pool.discard(first)
    refuse(take())
    with pytest.raises(BudgetExhausted):
        take()
