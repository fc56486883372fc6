"""The leadership returns to a preferred region, and does not move back and forth.

n1 is in eu, n2 in us and n3 in ap. The delay before a transfer is 2 s.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import pytest
from by_hand import cluster, fill_disk, isolate, reconnect, term, write

from chaos.simulation.host import Host
from chaos.simulation.world import World
from rendezvous_raft import errors
from rendezvous_raft.protocol.membership import RemoveMember
from rendezvous_raft.types import NodeName

REGIONS = ("eu", "us", "ap")
RETURNED_S = 3.0
"""The delay, and time for a transfer."""


def transfer(leader: Host, target: Host | None) -> list[object]:
    """Orders a transfer, as an operator does. The list gets the result or the error."""
    engine, deadline_s = leader.running.engine, leader.running.loop.time() + 2
    name = None if target is None else NodeName(target.name)
    results: list[object] = []

    def done(task: asyncio.Task[Any]) -> None:
        results.append(task.exception() or task.result())

    leader.run(lambda: engine.transfer_leadership(name, deadline_s=deadline_s), done)
    return results


def advance_until(world: World, is_true: Callable[[], bool], step_s: float = 0.05) -> float:
    """Returns how many simulated seconds passed until something was true."""
    began_s = world.scheduler.now_s
    while not is_true():
        assert world.scheduler.now_s - began_s < 30, world.state_line()
        assert not world.judge.violations
        world.advance(step_s)
    return world.scheduler.now_s - began_s


def restart(host: Host, *regions: str) -> None:
    host.kill(power=False)
    host.preferred_regions = regions
    host.start()


def notes(host: Host) -> str:
    return "; ".join(host.running.engine.status().preferred_leader_notes)


@contextmanager
def led_from_ap(*regions: str) -> Iterator[tuple[World, Host, Host, Host]]:
    """Yields a cluster whose members prefer `regions`, just after n3 has won an election."""
    with cluster(regions=REGIONS) as world:
        eu, us, ap = world.hosts
        for host in world.hosts:
            restart(host, *regions)
        advance_until(world, lambda: all(host.is_up for host in world.hosts), 0.001)
        for host in (eu, us):
            host.running.raft.election_deadline_s += 10
        advance_until(world, lambda: ap.is_leader)
        world.advance(0.1)
        yield world, eu, us, ap


@pytest.mark.slow
def test_the_leadership_goes_straight_to_the_best_region_and_no_write_fails() -> None:
    with led_from_ap("eu", "us") as (world, eu, _us, ap):
        before, tried = term(ap), []
        world.advance(1.5)
        assert ap.is_leader
        assert "n1 can take over after 2 s" in notes(ap)
        for _ in range(100):
            for host in world.hosts:
                tried += write(world, host, 1)
            world.advance(0.01)
        world.advance(5.0)
        assert (world.leader(), term(eu)) == (eu, before + 1)
        assert all(one.acknowledged for one in tried)
        assert ap.log.events.count("preferred_leader_took_over") == 1
        assert not any(map(notes, world.hosts))


def test_the_second_region_leads_while_the_first_is_down() -> None:
    with led_from_ap("eu", "us") as (world, eu, us, _ap):
        eu.kill(power=True)
        world.advance(RETURNED_S)
        assert (world.leader(), notes(us)) == (us, "n1 does not answer n2")
        eu.start()
        advance_until(world, lambda: eu.is_leader)


def _drains(world: World, host: Host) -> None:
    host.is_draining = True


def _has_little_room(world: World, host: Host) -> None:
    host.disk.fill(100)
    host.running.engine._preference._room_due_s = 0.0


def _has_a_hanging_disk(world: World, host: Host) -> None:
    host.disk.stall(100)
    write(world, world.leader(), 1)


@pytest.mark.parametrize(
    ("fault", "note"),
    [
        (_drains, "n1 is shutting down"),
        (fill_disk, "n1 has no room on its disk"),
        (_has_little_room, "n1 has no room on its disk"),
        (_has_a_hanging_disk, "n1 does not answer n3"),
        (isolate, "n1 does not answer n3"),
    ],
)
def test_a_sick_member_is_not_asked(fault: Callable[[World, Host], object], note: str) -> None:
    with led_from_ap("eu") as (world, eu, _us, ap):
        before = term(ap)
        fault(world, eu)
        world.advance(2 * RETURNED_S)
        assert (world.leader(), term(ap)) == (ap, before)
        assert "preferred_leader_failed" not in ap.log.events
        assert note in notes(eu) + notes(ap)
        eu.is_draining = False
        eu.kill(power=False)
        world.heal()
        advance_until(world, lambda: eu.is_leader)


def test_a_member_that_answers_late_is_not_asked() -> None:
    with led_from_ap("eu") as (world, eu, _us, ap):
        for step in range(60):
            world.network.link(eu.name, ap.name).slow_by_s = min(1.0, step / 10)
            write(world, ap, 1)
            world.advance(0.1)
        assert notes(ap) == "n1 is behind n3"
        assert "preferred_leader_failed" not in ap.log.events


def test_each_fault_starts_the_delay_again_and_is_logged_once() -> None:
    with led_from_ap("eu") as (world, eu, _us, ap):
        before = term(ap)
        for _ in range(6):
            isolate(world, eu)
            world.advance(0.5)
            reconnect(world, eu)
            world.advance(1.2)
        assert (world.leader(), term(ap)) == (ap, before)
        assert 2 <= len(ap.log.events) <= 4


def test_a_member_that_reaches_no_majority_says_so() -> None:
    regions = ("eu", "us", "us", "us", "us")
    with cluster(nodes=5, regions=regions, preferred_regions=("eu",)) as world:
        eu, us, *others = world.hosts
        transfer(world.leader(), us)
        world.advance(0.5)
        for other in others:
            world.network.cut(eu.name, other.name)
            world.network.break_between(eu.name, other.name)
        world.advance(1.0)
        assert notes(eu) == "n1 cannot reach a majority of the voters"


def test_the_delay_doubles_after_each_failed_transfer() -> None:
    with led_from_ap("eu") as (world, eu, _us, ap):
        before = term(ap)
        eu.running.raft._on_timeout_now = lambda *_: None
        for delay_s in (2, 4, 8):
            ap.log.events.clear()
            took_s = advance_until(world, lambda: "preferred_leader_failed" in ap.log.events)
            assert delay_s < took_s < delay_s + 1.5
            (one,) = write(world, ap, 1)
            world.advance(0.05)
            assert one.acknowledged
        assert (world.leader(), term(ap)) == (ap, before)


def test_the_delay_doubles_for_a_member_that_dies_whenever_it_leads(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("rendezvous_raft.cluster.replication.raft.preferred_leader.PROVEN_S", 3.0)
    with led_from_ap("eu") as (world, eu, _us, _ap):
        for delay_s, leads_s in ((2, 0.5), (4, 0.5), (8, 4.0), (2, 0.5)):
            assert delay_s < advance_until(world, lambda: eu.is_leader) < delay_s + 1.9
            world.advance(leads_s)
            restart(eu, "eu")
            eu.stop()
            advance_until(world, lambda: any(host.is_leader for host in world.hosts))
            eu.resume()


@pytest.mark.parametrize("others", [("ap",), ("ap", "eu"), ("eu", "ap"), ()])
def test_members_with_different_settings_leave_the_leader_alone(others: tuple[str, ...]) -> None:
    """A member without the setting sends what the released versions send."""
    with led_from_ap("eu") as (world, eu, _us, ap):
        before = term(ap)
        restart(eu, *others)
        world.advance(2 * RETURNED_S)
        assert (world.leader(), term(ap)) == (ap, before)
        assert notes(ap) == "n1 does not have the same preferred_leader_regions as n3"


def test_a_region_without_a_voter_is_reported_and_skipped() -> None:
    with led_from_ap("EU", "us") as (world, _eu, us, _ap):
        world.advance(RETURNED_S)
        assert world.leader() is us
        for host in world.hosts:
            assert "'EU', where no member votes; the voters are in ap, eu, us" in notes(host)
            assert host.log.events.count("preferred_region_has_no_voter") == 1


def test_a_leader_that_an_operator_named_stays_until_the_next_transfer() -> None:
    with led_from_ap("eu") as (world, eu, us, ap):
        transfer(ap, us)
        world.advance(2 * RETURNED_S)
        assert world.leader() is us
        assert "an operator chose n2" in notes(us)
        transfer(us, None)
        world.advance(0.2)
        assert world.leader() is eu
        transfer(eu, None)
        world.advance(0.2)
        assert world.leader() is not eu
        advance_until(world, lambda: eu.is_leader)


def test_an_operator_can_name_the_leader_itself() -> None:
    with led_from_ap("eu") as (world, _eu, _us, ap):
        answer = transfer(ap, ap)
        world.advance(2 * RETURNED_S)
        assert (answer, world.leader()) == (["n3"], ap)


def test_an_order_during_an_automatic_transfer_waits_for_it() -> None:
    with led_from_ap("eu") as (world, _eu, us, ap):
        advance_until(world, lambda: ap.running.raft.successor is not None, 0.001)
        shutdown, other = transfer(ap, None), transfer(ap, us)
        world.advance(0.5)
        assert shutdown == ["n1"]
        assert isinstance(other[0], errors.Unavailable)
        assert other[0].leader == "n1"


def test_the_preferred_leader_can_be_removed() -> None:
    with led_from_ap("eu") as (world, eu, _us, _ap):
        advance_until(world, lambda: eu.is_leader)
        for _ in range(2):  # it hands over, and its successor makes the change
            world.advance(0.5)
            leader = world.leader()
            engine, deadline_s = leader.running.engine, leader.running.loop.time() + 2
            leader.run(
                lambda e=engine, d=deadline_s: e.change_membership(
                    RemoveMember(NodeName("n1")), deadline_s=d
                ),
                lambda task: task.exception(),
            )
        world.advance(RETURNED_S)
        assert "'eu', where no member votes" in notes(world.leader())


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_random_faults_break_no_invariant(seed: int) -> None:
    drawn = World(seed).profile
    profile = replace(drawn, regions=REGIONS, preferred_regions=("eu", "us"), preferred_delay_s=1)
    assert not World(seed, profile=profile).run().violations
