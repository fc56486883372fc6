"""Which changes of a Helm release may go ahead. `suites/pods` tries them in real pods."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from rendezvous_raft.operations.admin import rollout
from rendezvous_raft.operations.admin.data_directory import COMMAND_VERSION
from rendezvous_raft.operations.admin.failures import OperationFailed
from rendezvous_raft.operations.admin.members import MemberAnswer
from rendezvous_raft.protocol.compatibility import PREVIOUS_RELEASE, RELEASE
from rendezvous_raft.types import Standing


def cluster(states, **fields):
    """Each letter is a pod: the Leader, a voter that is up or down, or one that is joining."""
    names = pods(len(states))
    members = [
        SimpleNamespace(name=name, standing=Standing.JOINING if state == "j" else Standing.VOTER)
        for name, state in zip(names, states, strict=True)
    ]
    leader = names[states.index("L")] if "L" in states else ""
    shared = {"version": RELEASE, "command_version": COMMAND_VERSION} | fields
    shared |= {"leader": leader, "members": members, "term": 1, "ready": True}
    return [
        MemberAnswer(
            "a:1", name, "eu", SimpleNamespace(name=name, **shared) if state in "Lu" else None
        )
        for name, state in zip(names, states, strict=True)
    ]


def pods(count):
    return [f"shop-{number}" for number in range(count)]


@pytest.mark.parametrize(
    ("states", "replicas", "removed"),
    [
        ("Luu", 3, []),
        ("Luu", 5, []),
        ("Lud", 3, []),
        ("Luujj", 5, []),
        ("Luujj", 3, [3, 4]),
        ("uuuLu", 3, [4, 3]),
        ("Luuud", 3, [4, 3]),
        ("Lud", 1, [2, 1]),
    ],
)
def test_a_change_that_keeps_the_quorum_goes_ahead(states, replicas, removed):
    leaving = rollout.check_health(cluster(states), "shop", pods(replicas))
    assert leaving == [f"shop-{number}" for number in removed]


@pytest.mark.parametrize(
    ("states", "replicas", "named"),
    [
        ("dLu", 3, "shop-0: not reachable"),
        ("Ldu", 2, "shop-1: not reachable"),
        ("Lud", 5, "shop-2: not reachable"),
        ("udd", 3, "no leader"),
        ("jLu", 1, "no member that stays has a vote"),
    ],
)
def test_a_change_that_could_cost_the_quorum_is_refused(states, replicas, named):
    with pytest.raises(OperationFailed, match=named) as refusal:
        rollout.check_health(cluster(states), "shop", pods(replicas))
    assert "--no-hooks" in refusal.value.next_step


def test_the_members_of_other_releases_stay():
    assert rollout.check_health(cluster("Luu"), "sho", ["sho-0"]) == []


def test_a_version_must_read_the_data_and_follow_the_running_one():
    rollout.check_versions(cluster("Lud", version=PREVIOUS_RELEASE, command_version=0))
    rollout.check_versions(cluster("Luu", version="99.0.0"))
    with pytest.raises(OperationFailed, match="cannot read the data"):
        rollout.check_versions(cluster("Luu", command_version=COMMAND_VERSION + 1))
    with pytest.raises(OperationFailed, match="cannot work beside"):
        rollout.check_versions(cluster("Luu", version="0.9.0"))


@pytest.mark.parametrize(
    ("states", "stays"),
    [("uLd", True), ("uLudd", True), ("uLdj", True)]
    + [(one, False) for one in ("L", "uL", "uLu", "uLuud", "udd", "dLu", "jLud", "uLujj")],
)
def test_a_node_stays_only_while_it_makes_up_for_a_member_that_is_down(states, stays):
    assert rollout.is_needed(cluster(states), "shop-0") is stays
