"""The rules for connections to a primary hold for any usage and any set of connections.

Rendezvous opens its own connections to a primary, for fallback reads and for checkpoints. The
fuller the server is, the fewer it may have. The functions of `pool/policy.py` decide that from a
`ConnectionBudget`, which is what a process knows of the server's usage, and from a `Slot` for each
of its connections. No test here connects to a server.
"""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from rendezvous_raft.instrument.sql.connection.driver_interface import Address
from rendezvous_raft.instrument.sql.pool import policy
from rendezvous_raft.instrument.sql.pool.connection_budget import BudgetExhausted, ConnectionBudget
from rendezvous_raft.instrument.sql.pool.policy import PoolChoice, Slot
from rendezvous_raft.instrument.sql.pool.primary_connection import CHECKPOINTS
from rendezvous_raft.instrument.sql.pool.primary_pool import SWEEP_S, PrimaryPool, Wanted

NOW_S = 100.0
percents = st.integers(0, 100)
moments = st.floats(NOW_S - 5, NOW_S)
connections = st.lists(
    st.tuples(st.integers(0, 2), st.booleans(), st.none() | moments), max_size=12
)
"""Lists of the arguments of `slot`: a kind, whether it is for checkpoints, and since when it is
idle."""


def server(used, limit=100, **facts):
    """Returns the budget of a server on which `used` of `limit` connections are open."""
    (budget := ConnectionBudget(**facts)).note_usage(f"{used}/{limit} 3/-1", NOW_S)
    return budget


def slot(budget, kind=0, is_for_checkpoints=False, idle_since_s=None):
    """Returns one of Rendezvous's connections to that server. By default it is busy."""
    return Slot(
        budget=budget,
        kind=kind,
        is_for_checkpoints=is_for_checkpoints,
        idle_since_s=idle_since_s,
        created_s=NOW_S,
        is_admitted=True,
    )


def choose(new, slots, *, is_paused=False):
    """Returns what the policy does for a read that has waited a second for a connection."""
    return policy.choose(new, slots, now_s=NOW_S, waited_s=1, is_paused=is_paused)


@pytest.mark.parametrize(
    ("used", "fallbacks", "checkpoints", "pooled"),
    [
        (50, 100, 100, 100),
        (51, 8, 8, 8),
        (70, 8, 8, 8),
        (71, 1, 1, 8),
        (81, 0, 1, 8),
        (91, 0, 0, 8),
    ],
)
def test_a_process_gets_the_connections_that_the_manual_lists(used, fallbacks, checkpoints, pooled):
    """With `used` of 100 connections open, a process may open so many for each purpose.

    `pooled` is the number for fallbacks if the server is behind a pooler.
    """

    def count(budget, is_for_checkpoints):
        new, slots = slot(budget, 0, is_for_checkpoints), []
        while choose(new, slots)[0] is PoolChoice.OPEN and policy.fits(new, slots):
            slots.append(replace(new))
        return len(slots)

    assert (count(server(used), False), count(server(used), True)) == (fallbacks, checkpoints)
    assert count(server(used, is_pooled=True), False) == pooled


def test_a_burst_begins_at_most_eight_logins_before_it_knows_the_usage():
    new, slots = Slot(created_s=NOW_S), []
    while choose(new, slots)[0] is PoolChoice.OPEN:
        slots.append(replace(new))
    assert len(slots) == 8


def test_stalled_logins_hold_no_read_back():
    new = slot(budget := server(10))
    stalled = [Slot(budget=budget, created_s=NOW_S - 1) for _ in range(8)]
    assert choose(new, stalled)[0] is PoolChoice.OPEN


@pytest.mark.parametrize(("used", "is_in_upkeep"), [(60, False), (10, True)])
def test_a_read_waits_briefly_for_a_connection_that_may_soon_be_free(used, is_in_upkeep):
    new = slot(server(used))
    busy = [replace(new, is_in_upkeep=is_in_upkeep)]
    first, _ = policy.choose(new, busy, now_s=NOW_S, waited_s=0, is_paused=False)
    assert (first, choose(new, busy)[0]) == (PoolChoice.WAIT, PoolChoice.OPEN)


@pytest.mark.parametrize(
    ("facts", "life_s"),
    [({}, 60), ({"is_pooled": True}, 1), ({"is_pooled": True, "multiplexed_s": NOW_S}, 60)],
    ids=["direct", "session pooler", "transaction pooler"],
)
def test_a_connection_that_is_always_busy_closes_when_the_manual_says(facts, life_s):
    busy = slot(server(10, **facts))
    assert not policy.must_close(busy, NOW_S + life_s - 0.01)
    assert policy.must_close(busy, NOW_S + life_s)


def test_a_process_keeps_checking_the_usage_of_an_ample_server():
    assert [policy.is_check_due(server(10), NOW_S + s) for s in (1, 1.5)] == [False, True]


@given(percents, percents, connections)
def test_a_fuller_server_never_leaves_a_process_more_connections(first, second, drawn):
    def kept(used):
        budget = server(used)
        slots = [slot(budget, *one) for one in drawn]
        rest = [one for one in slots if one not in policy.surplus(budget, slots)]
        assert not policy.surplus(budget, rest)
        return len(rest)

    assert len(drawn) == kept(0) >= kept(min(first, second)) >= kept(max(first, second))
    assert kept(100) == 0


@given(st.integers(0, 20), connections, st.booleans(), st.booleans())
def test_a_read_replaces_only_an_idle_connection_and_keeps_the_budget(used, drawn, purpose, paused):
    budget = server(used, 20)
    new, slots = slot(budget, 0, purpose), [slot(budget, *one) for one in drawn]
    choice, replaced = choose(new, slots, is_paused=paused)
    assert choice is not (PoolChoice.OPEN if paused else PoolChoice.GIVE_UP)
    if replaced:
        assert choice is PoolChoice.OPEN
        assert replaced.is_idle
        assert replaced.is_for_checkpoints == purpose
    elif choice is PoolChoice.OPEN:
        assert policy.fits(new, slots) or all(one.is_for_checkpoints != purpose for one in slots)


@given(percents, connections, st.booleans())
@example(100, [(0, False, None)], False)
def test_an_old_usage_never_ends_fallback(used, drawn, is_pooled):
    budget = replace(server(used, is_pooled=is_pooled), checked_s=NOW_S - 3)
    assert choose(slot(budget), [slot(budget, *one) for one in drawn])[0] is PoolChoice.OPEN


@given(percents, st.booleans(), st.booleans(), st.floats(0, 0.2))
def test_an_idle_connection_closes_when_the_manual_says(used, is_pooled, is_hidden, login_s):
    budget = replace(server(used), is_pooled=is_pooled, is_hidden=is_hidden, login_s=login_s)
    idle_s = 0.1 if used > 70 else 4
    if is_pooled or is_hidden:
        idle_s = 1
    one = slot(budget, idle_since_s=NOW_S)
    assert not policy.must_close(one, NOW_S + idle_s - 0.01)
    assert policy.must_close(one, NOW_S + idle_s)


@given(percents, st.sampled_from([40, 100]), st.booleans(), st.booleans())
@example(50, 100, False, False)
@example(9, 40, False, False)
def test_a_connection_stays_beside_the_application_only_on_a_server_with_room(
    used, limit, is_pooled, is_hidden
):
    budget = replace(server(used, limit), is_pooled=is_pooled, is_hidden=is_hidden)
    one = replace(slot(budget, idle_since_s=NOW_S), is_accompanied=lambda: True)
    has_room = used <= limit / 2 and limit - used >= 32 and not (is_pooled or is_hidden)
    assert policy.must_close(one, NOW_S + 59) != has_room
    assert policy.must_close(one, NOW_S + 60)


@given(
    st.builds(server, percents, is_pooled=st.booleans(), is_hidden=st.booleans()),
    st.floats(0, 70),
    st.none() | st.floats(0, 6),
    st.booleans(),
)
@example(server(10), 30, 3.5, False)
@example(server(10), 59.5, 0, True)
def test_a_rest_of_the_pool_delays_no_decision(budget, age_s, idle_s, is_accompanied):
    one = slot(budget, idle_since_s=None if idle_s is None else NOW_S - idle_s)
    one = replace(one, created_s=NOW_S - age_s, is_accompanied=lambda: is_accompanied)
    end_s = NOW_S + max(policy.rest_s(one, NOW_S) - 0.001, 0)
    assert policy.must_close(one, end_s) == policy.must_close(one, NOW_S)
    assert not policy.is_check_due(budget, end_s)


def test_the_pool_rests_between_its_checks_of_a_server_with_room():
    one = replace(slot(server(10), idle_since_s=NOW_S), created_s=NOW_S - 10)
    assert policy.rest_s(one, NOW_S) == 1.5


@given(st.floats(0.5, 10), st.booleans())
def test_a_distant_connection_outlasts_its_login_unless_the_server_is_tight(login_s, is_pooled):
    for used in (10, 75):
        budget = server(used, is_pooled=is_pooled, login_s=login_s)
        closes = policy.must_close(slot(budget, idle_since_s=NOW_S + login_s), NOW_S + 4 * login_s)
        assert closes == (used == 75 and not is_pooled)


@given(st.integers(1, 1_000), st.integers(0, 31), st.booleans())
def test_another_process_frees_its_idle_connection_before_the_last_retry(used, burst, purpose):
    one = slot(budget := server(used, used + burst), 0, purpose, NOW_S)
    facts = {"has_released": False, "others_may_hold": True, "blocks_loop": False}
    noticed_s = NOW_S + policy.retry_pause_s(1, 0.0, **facts) - 2 * SWEEP_S
    assert policy.is_check_due(budget, noticed_s)
    budget.note_usage(f"{used + burst}/{used + burst}", noticed_s)
    assert policy.surplus(budget, [one]) == [one]


@given(st.integers(1, 1_000), st.integers(0, 2), st.booleans())
def test_a_process_stays_away_from_a_full_server_until_the_last_retry(used, free, is_pooled):
    budget = server(used, used + free, is_pooled=is_pooled)
    facts = {"has_released": False, "others_may_hold": True, "blocks_loop": False}
    retry_s = NOW_S + policy.retry_pause_s(1, 0.0, **facts)
    assert policy.must_stay_away(budget, retry_s) == (not free and not is_pooled)
    assert not policy.must_stay_away(budget, NOW_S + 0.5)


def test_a_full_limit_pauses_checkpoints_and_fallbacks_but_no_other_database_or_user(monkeypatch):
    monkeypatch.setattr(policy, "LOGIN_WAIT_S", 600.0)
    pool, full = PrimaryPool(), Address("a", 5432, "shop", "")
    connection = pool.take(Wanted(full))
    connection.budget.note_usage("20/97 10/10", connection.created_s)
    pool.discard(connection)
    for role, factory in (("", None), (CHECKPOINTS, "an engine")):
        with pytest.raises(BudgetExhausted):
            pool.take(Wanted(full._replace(role=role), factory=factory))
    assert pool.take(Wanted(full._replace(database="blog")))
    assert pool.take(Wanted(full, account="reports"))


@given(st.floats(0, 1), st.booleans(), st.booleans(), st.booleans())
def test_a_refused_login_waits_briefly_and_only_for_primary_connections(
    attempt_s, own, others, blocks
):
    facts = {"has_released": own, "others_may_hold": others, "blocks_loop": blocks}
    pauses, waited_s = [], 0.0
    while (pause_s := policy.retry_pause_s(len(pauses), waited_s, **facts)) is not None:
        pauses.append(pause_s)
        assert waited_s + pause_s <= 0.5
        assert len(pauses) <= 2
        waited_s += pause_s + attempt_s
    assert bool(pauses) == (own or (others and not blocks))
    assert not (blocks and any(pauses))


def test_a_lost_connection_elsewhere_does_not_take_the_slot_of_a_refused_login(monkeypatch):
    monkeypatch.setattr(policy, "LOGIN_WAIT_S", 600.0)
    pool, (full, other) = PrimaryPool(), (Address(host, 5432, "shop", "") for host in "ab")
    connection = pool.take(Wanted(full))
    assert pool.vacate({full.place}, interrupts=False)
    pool.discard(connection)
    pool.close_idle(other)
    with pytest.raises(BudgetExhausted):
        pool.take(Wanted(full))
