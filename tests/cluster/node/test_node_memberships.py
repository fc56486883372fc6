"""When a node joins, renews and ends the group memberships of its subscribers (semantics U5).

`bench` is one real node in virtual time (`node_bench.py`). `bench.opened` registers branches as if
through another node, and `bench.engine` stands in for the rest of the cluster.
"""

from __future__ import annotations

from dataclasses import replace

import pytest
from group_bench import GROUP, joined, names
from node_bench import Reader, branch, ids_of, key, timed

from chaos.benches.virtual_time import advance, settle
from rendezvous_raft import errors
from rendezvous_raft.cluster.core.commands import JoinGroup, LeaveGroups, RenewMembers
from rendezvous_raft.cluster.core.model import BLOCK_LEN
from rendezvous_raft.cluster.node import groups, subscriptions
from rendezvous_raft.protocol.limits import NodeLimits
from rendezvous_raft.types import Role

THIRD_S = NodeLimits().lease_ttl_ms / 3_000


@pytest.fixture
async def bench(bench):
    """A follower, whose housekeeping proposes nothing but its memberships."""
    bench.engine.role = Role.FOLLOWER
    return bench


async def keep_house(bench, after_s=0):
    await advance(after_s)
    await settle()
    await bench.node.keep_house()
    await settle()


def sizes(bench, kind):
    return [len(command.subscriber_ids) for command in bench.engine.proposed_of(kind)]


def joins_elsewhere(bench, subscriber_id, group="g"):
    command_id = bench.ids.command_id()
    bench.elsewhere(JoinGroup(command_id, subscriber_id, "post", "eu", group, (), "n9", 10_000))


async def test_a_membership_is_renewed_after_a_third_of_its_life(bench):
    # semantics: U5.2
    await joined(bench)
    for after_s, count in (0, 1), (THIRD_S - 0.001, 1), (0.002, 2), (THIRD_S, 3):
        await keep_house(bench, after_s)
        assert sizes(bench, RenewMembers) == [1] * count


async def test_a_renewal_that_failed_is_repeated_at_the_next_chance(bench):
    # semantics: U5.2
    await joined(bench)
    bench.engine.fail_next(errors.NoLeader("none"))
    for _ in range(3):
        await keep_house(bench, 1)
    assert bench.engine.times_of(RenewMembers) == [1, 2]


async def test_an_unanswered_join_is_repeated_after_a_third_of_the_life(bench):
    bench.engine.holding = True
    await joined(bench)
    for after_s, count in (THIRD_S - 0.001, 1), (0.002, 2):
        await keep_house(bench, after_s)
        assert len(bench.engine.proposed_of(JoinGroup)) == count


async def test_many_members_take_several_commands(bench, monkeypatch):
    monkeypatch.setattr(groups, "MEMBERS_PER_COMMAND", 2)
    await joined(bench, 5)
    await keep_house(bench)
    await bench.node.close()
    assert sizes(bench, RenewMembers) == sizes(bench, LeaveGroups) == [2, 2, 1]
    assert bench.engine.machine.state.group_members == {}


async def test_a_node_that_closes_waits_for_its_leave_and_not_for_a_renewal(bench):
    # semantics: U5.1
    (monitor,) = await joined(bench)
    bench.engine.holding = True
    await keep_house(bench)
    bench.engine.lose()
    await monitor.reader.close()
    await settle()
    closing = await bench.blocked(timed(bench.node.close()))
    bench.engine.commit()
    assert await closing == (None, 0)
    assert sizes(bench, LeaveGroups) == [1]


async def test_a_snapshot_withdraws_a_renewal_whose_answer_it_may_have_swallowed(bench):
    # semantics: U4
    await joined(bench)
    bench.engine.holding = True
    await keep_house(bench)
    (renewal,) = bench.engine.proposals
    bench.engine.catch_up_by_snapshot()
    assert renewal.answer.cancelled()


async def test_a_member_that_was_removed_joins_again_at_once(bench):
    # semantics: U5.3
    (monitor,) = await joined(bench)
    bench.elsewhere(LeaveGroups(b"leader", (monitor.subscriber_id,)))
    await settle()
    assert list(bench.engine.machine.state.group_members) == [monitor.subscriber_id]


async def test_one_command_can_change_the_shares_of_several_groups(bench):
    # semantics: U5.1
    bench.opened(*(branch(name, "eu") for name in names(40)))
    await Reader(bench, key()).read()
    monitors = []
    for group in "gh":
        joins_elsewhere(bench, f"far-{group}", group)
        monitors += await joined(bench, 1, key(group=group))
    assert bench.node.statistics().group_members == {("post", "eu", name): 2 for name in "gh"}
    bench.elsewhere(LeaveGroups(b"leader", ("far-g", "far-h")))
    for monitor in monitors:
        await monitor.read()
        assert sorted(monitor.told) == names(40)


async def test_a_subscriber_that_cannot_join_gets_its_list_after_its_patience(bench):
    # semantics: U5.3
    bench.engine.holding = True
    reading = await bench.blocked(timed(Reader(bench, GROUP).read()))
    bench.opened(branch("b", "eu"))
    assert bench.node.statistics().subscription_queue_len_longest == 0
    events, took_s = await reading
    assert (ids_of(events), took_s) == (["b", "SYNCED"], bench.limits.group_join_ms_max / 1000)


async def test_a_member_gets_no_second_list_when_its_patience_would_have_ended(bench):
    (monitor,) = await joined(bench)
    await advance(bench.limits.group_join_ms_max / 500)
    assert await monitor.reader.read_nowait() == []


async def test_a_node_that_is_cut_off_lists_everything_without_waiting_to_join(bench):
    # semantics: U5.3
    bench.opened(branch("b", "eu"))
    bench.engine.holding, bench.engine.cut_off = True, "no leader"
    events, took_s = await timed(Reader(bench, replace(GROUP, needs_leader=True)).read())
    assert (ids_of(events), took_s) == (["b"], 0)


@pytest.mark.parametrize(("others", "part_len"), [(0, 6), (1, 3), (2, 2)])
async def test_more_members_make_the_parts_of_a_list_shorter(bench, monkeypatch, others, part_len):
    """Each branch costs one hash for each member. Here the others want none of the branches."""
    # semantics: U5.1
    monkeypatch.setattr(subscriptions, "SHARE_HASHES_MAX", 6)
    bench.opened(*(branch(name, "eu") for name in names(7)))
    for number in range(others):
        bench.elsewhere(JoinGroup(b"j", f"far{number}", "post", "eu", "g", ("t",), "n9", 10_000))
    assert ids_of(await Reader(bench, GROUP).read()) == names(part_len)


async def test_a_share_that_grows_during_the_list_is_read_again_from_the_first_branch(
    bench, monkeypatch
):
    # semantics: U5.1
    monkeypatch.setattr(subscriptions, "PART_LEN_MAX", 2)
    monkeypatch.setattr(
        groups.groups,
        "owner_of",
        lambda members, branch_id, _: [*members][0 if branch_id == "a" else -1].subscriber_id,
    )
    bench.opened(*(branch(name, "eu") for name in "abc"))
    joins_elsewhere(bench, "far")
    reader = Reader(bench, GROUP)
    assert ids_of(await reader.read()) == ["b"]
    bench.elsewhere(LeaveGroups(b"leader", ("far",)))
    assert ids_of(await reader.read_nowait()) == ["c", "SYNCED", "a"]


async def test_the_set_of_sent_branches_has_exactly_what_was_added():
    sent, edges = subscriptions.BranchSet(), [0, 1, BLOCK_LEN - 1, BLOCK_LEN, 2 * BLOCK_LEN + 1]
    for sequence in edges * 2:
        sent.add(sequence)
    for sequence in 2, 3 * BLOCK_LEN, *edges:
        assert [one for one in range(4 * BLOCK_LEN) if one in sent] == edges
        sent.discard(sequence)
        edges = [one for one in edges if one != sequence]
