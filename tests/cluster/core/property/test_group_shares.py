"""Each branch has one owner in a group of monitors, and changes its owner only if it must (U5).

Hypothesis draws a `History` of commands, and further joins and leaves of members as lines of text.
A branch may move only to a member that has just joined, or away from one that has just left.
"""

from __future__ import annotations

from history_strategies import (
    BRANCH_IDS,
    TAGS,
    History,
    histories,
    joins,
    leaves,
    replay,
)
from hypothesis import given
from hypothesis import strategies as st

from chaos.semantics.lines import line_of
from rendezvous_raft.cluster.core import queries, snapshot
from rendezvous_raft.cluster.core.groups import members_of, owner_of
from rendezvous_raft.cluster.core.machine import StateMachine
from rendezvous_raft.cluster.core.model import GroupKey
from rendezvous_raft.types import BranchId, SubscriberId, Tag

joining = joins.map(line_of)
Shares = dict[tuple[GroupKey, BranchId, Tag], SubscriberId | None]


def shares_of(machine: StateMachine) -> Shares:
    """The owner of every branch id with every tag, in every group that has members."""
    state = machine.state
    return {
        (key, branch_id, tag): owner_of(members_of(state, key), branch_id, tag)
        for key in state.groups
        for branch_id in BRANCH_IDS
        for tag in TAGS
    }


@given(histories(), st.lists(joining, max_size=4))
def test_every_open_branch_has_one_owner_whose_filter_lets_it_pass(
    history: History, more: list[str]
) -> None:
    # semantics: U5
    machine = replay(History(*history.lines, *more))
    state = machine.state
    for (service, region, group), members in state.groups.items():
        for branch in queries.branches_for_subscriber(state, service, region)[0]:
            found = members_of(state, (service, region, group))
            owner = owner_of(found, branch.branch_id, branch.tag)
            able = [m for m in members.values() if not m.tags or branch.tag in m.tags]
            assert (owner is None) == (not able)
            assert owner is None or owner in [member.subscriber_id for member in able]


@given(histories(), st.lists(joining, min_size=1, max_size=4), leaves.map(line_of))
def test_a_join_takes_and_a_leave_gives_and_nothing_else_moves(
    history: History, more: list[str], leaving: str
) -> None:
    # semantics: U5.1
    machine = replay(history)
    *joined, leave = History(*history.lines, *more, leaving)[len(history) :]
    for command in joined:
        before, were = shares_of(machine), dict(machine.state.group_members)
        machine.apply(command)
        after = shares_of(machine)
        came = machine.state.group_members.keys() - were.keys()
        for place, owner in before.items():
            assert after[place] == owner or after[place] in came
    before, were = shares_of(machine), dict(machine.state.group_members)
    machine.apply(leave)
    after = shares_of(machine)
    gone = were.keys() - machine.state.group_members.keys()
    for place, owner in after.items():
        assert before[place] == owner or before[place] in gone


@given(histories(), st.lists(joining, max_size=4))
def test_replicas_agree_however_they_got_their_state(history: History, more: list[str]) -> None:
    # semantics: U5
    machine = replay(History(*history.lines, *more))
    loaded = snapshot.load(snapshot.rows(machine.state))
    assert shares_of(loaded) == shares_of(machine)
