"""How `scripts/ec2` plans a change: the order of the steps, the layout, and the addresses.

`plan_members` gets the `wanted` members (True for a voter), the present `members`, and the
`outdated` ones, whose machines must be replaced. A `Layout` records the regions that are deployed,
and `layout.towards(file)` is the layout on the way to a new cluster file. Nothing calls AWS.
"""

from __future__ import annotations

import random
from collections import Counter
from ipaddress import IPv4Network
from pathlib import Path
from typing import Any

import pytest

from deploy.aws.cluster import Cluster, read_cluster
from deploy.aws.layout import Layout, OtherLayout
from deploy.aws.planning import Action, Member, Plan, Task, Unhealthy, Unsafe, plan_members
from rendezvous_raft.types import Standing

VOTER, DOWN = Member(Standing.VOTER), Member(Standing.VOTER, "no answer")
EU = {"name": "eu", "aws_region": "eu-central-1", "network": "10.0.1.0/24"}
US = {"name": "us", "aws_region": "us-east-1", "network": "10.0.2.0/24"}
AP = {"name": "ap", "aws_region": "ap-southeast-1", "network": "10.0.3.0/24"}


def perform(task: Task, wanted: dict[str, bool], members: dict[str, Member]) -> None:
    """A model of a cluster, in which a new machine works only after a wait for it."""
    action, name = task
    if action is Action.REMOVE:
        del members[name]
    elif action is Action.ADD:
        assert name not in members or members[name].standing is Standing.NON_VOTER
        members[name] = Member(Standing.JOINING if wanted[name] else Standing.NON_VOTER, "boots")
    elif action is Action.AWAIT:
        standing = members[name].standing
        members[name] = Member(standing) if standing is Standing.NON_VOTER else VOTER
    else:
        if name in members:
            members[name] = Member(members[name].standing, "boots")
        assert any(one in wanted and not members[one].problem for one in members), "a new cluster"
    voters = [one for one in members.values() if one.standing is Standing.VOTER]
    assert 2 * voters.count(VOTER) > len(voters), "no quorum"


def test_every_plan_keeps_a_quorum_and_continues_after_an_interruption(seed: int) -> None:
    rng, seen = random.Random(seed), Counter[Action]()
    kinds = [*[VOTER] * 6, DOWN, Member(Standing.NON_VOTER), Member(Standing.JOINING, "behind")]
    for _ in range(2_000):
        members = {name: rng.choice(kinds) for name in rng.sample("abcdefg", rng.randint(1, 6))}
        names = rng.sample("abcdefg", rng.randint(1, 6))
        wanted = {name: name == names[0] or rng.random() < 0.7 for name in names}
        outdated = rng.sample(names, rng.randint(0, len(names)))
        try:
            plan = plan_members(wanted, members, outdated=outdated)
        except (Unsafe, Unhealthy):
            continue
        while tasks := plan.before + plan.after:
            # An interruption: only some of the tasks run, and then the test plans again.
            for action, name in tasks[: rng.randint(1, len(tasks))]:
                perform((action, name), wanted, members)
                seen[action] += 1
                if action is Action.REPLACE:
                    outdated.remove(name)
            for name in [name for name, one in members.items() if one.problem == "boots"]:
                perform((Action.AWAIT, name), wanted, members)
            plan = plan_members(wanted, members, outdated=outdated)
        assert not outdated
        assert {name: one == VOTER for name, one in members.items()} == wanted
    assert all(seen[action] > 100 for action in Action)


def test_a_broken_member_leaves_first_and_a_healthy_one_last() -> None:
    plan = plan_members({"a": True, "d": True}, {"a": VOTER, "b": VOTER, "c": DOWN})
    before = ((Action.REMOVE, "c"), (Action.ADD, "d"), (Action.AWAIT, "d"))
    assert plan == Plan(before, ((Action.REMOVE, "b"),))


@pytest.mark.parametrize(
    ("wanted", "members", "outdated", "reason"),
    [
        ("a", [VOTER], "a", "would lose its quorum or its data"),
        ("ab", [VOTER, VOTER], "ab", "would lose its quorum or its data"),
        ("a", [VOTER, VOTER, VOTER], "a", "would lose its quorum or its data"),
        ("ab", [VOTER, DOWN, VOTER], "", "every voter that stays must be healthy"),
        ("a", [VOTER, DOWN, DOWN], "", "no majority"),
        ("xyz", [VOTER, VOTER, VOTER], "", "must keep a healthy member"),
        ("adefghijklmnopq", [VOTER, VOTER], "", "at most 15 members"),
    ],
)
def test_an_unsafe_change_is_refused(
    wanted: str, members: list[Member], outdated: str, reason: str
) -> None:
    """Each letter of `wanted` and `outdated` names a member. The present ones are a, b and c."""
    listed = dict(zip("abc", members, strict=False))
    with pytest.raises((Unsafe, Unhealthy), match=reason):
        plan_members(dict.fromkeys(wanted, True), listed, outdated=list(outdated))


def file(*regions: dict[str, Any], **more: Any) -> Cluster:
    """Returns the contents of a cluster file with these regions."""
    return Cluster(cluster_id="shop", wheel="a", certificates="b", regions=regions, **more)


def test_regions_of_an_older_release_keep_their_buckets_and_addresses() -> None:
    tag = "eu=eu-central-1:10.0.1.0/24:2+1 us=us-east-1:10.0.2.0/24:1 ports=8000/7601/7602"
    old, eu = Layout.from_tag(tag), {**EU, "nodes": 2, "non_voters": 1}
    assert old.towards(file(US, eu, grpc_port=8000)) == old
    eu, us, ap = (one.region() for one in old.towards(file(AP, eu, grpc_port=8000)).regions)
    assert (eu.number, us.number, ap.number, ap.is_zoned) == (1, 2, 3, True)
    assert [str(one.address) for one in eu.members] == ["10.0.1.10", "10.0.1.11", "10.0.1.12"]
    assert eu.shard_addresses(1)[2] == int(eu.network[128 + 2 * 3 + 1])


def test_the_layout_remembers_a_region_until_it_is_removed() -> None:
    taken_back = Layout().towards(file(EU)).towards(file(EU, US)).towards(file(EU))
    assert taken_back.is_changing
    assert [region.name for region in taken_back.leaving(file(EU))] == ["us"]
    settled = taken_back.settled(file(EU))
    assert settled.version > taken_back.version
    assert not settled.towards(file(EU)).is_changing
    assert settled.towards(file(EU, AP)).regions[1].number == 3


def test_a_change_that_would_reuse_or_move_addresses_is_refused() -> None:
    layout = Layout().towards(file(EU, US))
    with pytest.raises(OtherLayout, match="remove us with one `update` and add ap with another"):
        layout.towards(file(EU, {**AP, "network": "10.0.2.0/25"}))
    with pytest.raises(OtherLayout, match="Keep one of its regions"):
        layout.towards(file(AP))
    larger = file(EU, {**US, "nodes": 2}, sharded=True)
    larger.slots["s2"] = 0
    with pytest.raises(OtherLayout, match="non_voters of us must stay 1"):
        layout.check_shards(larger)


@pytest.mark.parametrize("prefix", [24, 25])
@pytest.mark.parametrize("count", [1, 2, 3, 4, 5, 10])
def test_members_alternate_between_zones_at_addresses_that_aws_allows(
    prefix: int, count: int
) -> None:
    numbers = {"nodes": min(count, 5), "non_voters": max(count - 5, 0), "monitors": 5}
    region = {**EU, **numbers, "network": f"10.0.1.0/{prefix}", "watches": "w"}
    cluster = file(region, sharded=True, dashboards={"region": "eu"})
    cluster.regions[0].place(1, is_zoned=True)
    cluster.slots.update({f"s{slot}": slot for slot in range(cluster.slots_max)})
    assert cluster.slots
    for shard in ("", *cluster.slots):
        zones = [one.subnet.zone for one in cluster.members_of(shard)]
        assert zones == [index % 3 for index in range(count)]
    assert len({one.address for one in cluster.machines}) == len(cluster.machines)
    for machine in cluster.machines:
        block = machine.subnet.block
        assert block.prefixlen <= 28
        assert block[4] <= machine.address < block[-1]


def test_the_example_avoids_the_usual_vpcs_and_prefers_a_region() -> None:
    example = read_cluster(Path(__file__).resolve().parents[3] / "deploy/aws/cluster.toml")
    for usual in ("10.0.0.0/12", "10.100.0.0/16", "172.16.0.0/12", "192.168.0.0/16"):
        assert not any(one.network.overlaps(IPv4Network(usual)) for one in example.regions)
    assert example.preferred_leader_regions
