"""Announced names, and the search of monitors for branches that are not registered."""

from __future__ import annotations

import pytest
from core_builders import Log, branch, scope, ulid

from rendezvous_raft.cluster.core import evidence
from rendezvous_raft.cluster.core.commands import ForgetNames
from rendezvous_raft.cluster.core.events import LookUpAsked, LookUpEnded
from rendezvous_raft.protocol.limits import StateLimits

OF_POST = f"post-{ulid(0)}"


@pytest.fixture
def log():
    """Monitors watch post in three regions, and mail in one."""
    limits = StateLimits(
        look_ups_max=2, look_up_ttl_ms=10, regions_per_branch_max=2, announced_max=5
    )
    log = Log(limits)
    log.announce("post", "eu", "us", "ap")
    log.announce("mail", "eu")
    return log


def asked(branch_id, *regions):
    return LookUpAsked("r1", branch_id, "post", regions, 1_000)


def ended(branch_id, *regions):
    return LookUpEnded("r1", branch_id, "post", regions)


def forget(log, service, region=""):
    return log.apply(ForgetNames(log.command_id(), service, region)).result.regions


def test_names_are_announced_once_and_up_to_a_limit(log):
    # semantics: N1
    log.announce("mail", "eu", "us", "ap")
    state = log.machine.state
    assert list(state.announced["mail"]) == ["eu", "us"]
    assert state.announced_regions == {"eu": 2, "us": 2, "ap": 1}


def test_a_service_is_forgotten_in_one_region_or_in_all(log):
    # semantics: N1.1
    state = log.machine.state
    assert [forget(log, "post", "us"), forget(log, "post", "us")] == [("us",), ()]
    assert state.services_by_prefix == {"post-": ("post",), "mail-": ("mail",)}
    assert forget(log, "post") == ("eu", "ap")
    assert (state.announced, dict(state.announced_regions)) == ({"mail": {"eu": None}}, {"eu": 1})
    assert state.services_by_prefix == {"mail-": ("mail",)}


def test_monitors_are_asked_only_where_they_have_not_found_the_branch(log):
    # semantics: T7
    log.add(branch("registered"))
    assert log.look_up("registered", "b").events == (asked("b", "eu", "us", "ap"),)
    assert log.close("b", "us").events == (ended("b", "us"),)
    assert log.look_up("b").events == (asked("b", "eu", "ap"),)
    assert log.look_up("b", service="mail").events == log.look_up("c", service="x").events == ()
    assert list(log.machine.state.look_ups) == ["b"]


def test_only_announced_regions_answer_and_no_more_than_a_branch_can_have(log):
    # semantics: T7
    log.look_up("b")
    outcomes = [log.close("b", one).result.outcomes for one in ("sa", "eu", "eu", "us", "ap")]
    expected = ["branch_unknown", "closed", "already_closed", "closed", "branch_unknown"]
    assert [outcome.value for (outcome,) in outcomes] == expected
    assert log.machine.state.look_ups["b"].found == ("eu", "us")


def test_a_look_up_ends_when_nobody_has_asked_or_answered_for_its_time(log):
    # semantics: T7
    log.look_up("a", "b")
    assert log.pulse(9).events == ()
    log.close("a", "eu")
    assert [log.pulse(ms).events for ms in (1, 8, 1)] == [(ended("b"),), (), (ended("a"),)]
    assert not log.machine.state.look_ups


def test_the_oldest_look_up_makes_room_and_ends_only_once(log):
    # semantics: T7
    log.look_up("a", "b")
    log.look_up("a")
    assert log.look_up("c").events[1:] == (ended("b"),)
    assert ended("a") in log.add(branch("a")).events
    assert log.pulse(10).events == (ended("c"),)


@pytest.mark.parametrize(
    ("new", "kinds", "blocking"),
    [
        (branch("b", "eu", "us"), ["BranchClosed"], {"eu": [], "us": ["b"]}),
        (branch("b"), ["BranchClosed"], {"eu": [], "us": []}),
        (branch("b", "us"), [], {"eu": [], "us": ["b"]}),
        (branch("b", "eu", service="mail"), [], {"eu": ["b"], "us": []}),
    ],
)
def test_a_late_registration_is_closed_where_its_monitors_have_found_it(log, new, kinds, blocking):
    # semantics: T7
    log.look_up("b")
    log.close("b", "eu")
    events = log.add(branch("other", "ap"), new).events
    first = ["RequestOpened", "BranchOpened", "LookUpEnded", "BranchOpened"]
    assert [type(event).__name__ for event in events] == first + kinds
    assert {region: log.blocking(scope(region=region)) for region in blocking} == blocking


@pytest.mark.parametrize(
    ("branch_id", "services", "expected"),
    [
        (OF_POST, (), "post"),
        (OF_POST, ("mail",), "post"),
        ("chosen", ("mail",), "mail"),
        ("chosen", ("mail", "post"), None),
        ("chosen", ("unwatched",), None),
        ("chosen", (), None),
    ],
)
def test_the_id_or_else_the_wait_names_the_service_to_ask(log, branch_id, services, expected):
    # semantics: T7
    assert evidence.service_to_ask(log.machine.state, branch_id, scope(*services)) == expected


def test_the_only_watched_service_is_asked_for_any_branch(log):
    # semantics: T7
    forget(log, "post")
    assert evidence.service_to_ask(log.machine.state, "chosen", scope()) == "mail"


def test_a_wait_without_a_region_needs_the_branch_in_all_announced_ones(log):
    # semantics: T7
    def found():
        scopes = [scope("post", region=region) for region in ("eu", "us", "")] + [scope("mail")]
        return [evidence.was_found(log.machine.state, "b", one) for one in scopes]

    forget(log, "post", "ap")
    assert found() == [False] * 4
    log.look_up("b")
    log.close("b", "eu")
    assert found() == [True, False, False, False]
    log.close("b", "us")
    assert found() == [True, True, True, False]
