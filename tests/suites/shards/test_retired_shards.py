"""What the home shard answers for the messages of a shard that has retired."""

from __future__ import annotations

import asyncio
import random

import msgpack
import pytest
from support.cluster import DAY, HOUR, MINUTE

from chaos.benches.virtual_time import advance
from rendezvous_raft import errors
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.cluster.core import hand_over, invariants, snapshot
from rendezvous_raft.cluster.core.commands import AdoptPart, CloseBranches, RegisterRequest
from rendezvous_raft.cluster.core.results import Reason
from rendezvous_raft.protocol.limits import COMMAND_BYTES_MAX

AGES = [0, 11 * MINUTE, 3 * HOUR, 5 * DAY]
DAMAGES = [b"", b"9" * 30, b"null,", b"[],", b"\\ud800", b"\xff", b"-", b"e999", b"z"]


async def written(world, shard, **more):
    """Returns a new request of `s2`, its open branch, and the answer to the registration."""
    request_id, branch_id = world.new_request("s2"), world.ids.branch_id("shop")
    return request_id, branch_id, await shard.register(request_id, branch_id, **more)


@pytest.mark.parametrize("after", [0, 3 * HOUR])
@pytest.mark.parametrize("before", AGES)
async def test_a_late_message_depends_on_its_data_and_not_on_its_age(world, before, after):
    shard, home = await world.add("s2"), world.home
    settled, closed, settled_seen = await written(world, shard)
    await shard.close(closed)
    stuck, stuck_branch, stuck_seen = await written(world, shard)
    await world.jump(before)
    await world.admin.retire("s2")
    await world.jump(after)

    # A message has a revision, or only names the branch whose registration was in flight.
    assert await home.verdict(settled, settled_seen) == "granted"
    assert await home.verdict(settled, required=[closed]) == "granted"
    assert await home.verdict(stuck, stuck_seen) == "blocked"
    assert await home.verdict(stuck, required=[stuck_branch]) == "blocked"
    assert await home.verdict(settled, required=[world.ids.branch_id("other")]) == "blocked"
    assert await home.verdict(world.new_request("s2")) == "request_not_found"
    await home.close(stuck_branch)
    assert await home.verdict(stuck, stuck_seen) == "granted"


@pytest.mark.parametrize("after", [0, 3 * HOUR])
@pytest.mark.parametrize("before", [0, 3 * HOUR])
async def test_a_request_that_the_shard_dropped_open_is_never_granted(world, before, after):
    shard = await world.add("s2")
    request_id, _, seen = await written(world, shard)
    await world.jump(11 * MINUTE)
    await shard.run_out_of_memory()
    await world.jump(before)
    await shard.register(world.new_request("s2"), "keeps-time-running")
    await shard.run_out_of_memory()
    await world.admin.retire("s2")
    await world.jump(after)
    await world.home.run_out_of_memory()
    assert await world.home.verdict(request_id, seen) == "evicted"


async def test_answers_have_the_old_identity_and_higher_revisions(world):
    shard, home = await world.add("s2"), world.home
    for _ in range(50):
        request_id, branch_id, seen = await written(world, shard)
    assert home.state.revision < seen.revision
    await world.admin.retire("s2")
    named = {"request_id": request_id, "cluster_identity": seen.cluster_identity}
    answers = [
        await home.wait(request_id, seen),
        await home.register(request_id, "late"),
        await home.close(branch_id),
        await home.service.check_request(pb.CheckRequestRequest(**named), home.served()),
        await home.service.describe_request(pb.DescribeRequestRequest(**named), home.served()),
    ]
    assert {one.cluster_identity for one in answers} == {shard.node.cluster_identity}
    assert min(one.revision for one in answers) > seen.revision
    own = await home.register("own", "b")
    assert own.cluster_identity == home.node.cluster_identity
    assert await home.verdict("own", seen) == "wrong_cluster"


async def test_a_branch_keeps_its_content_and_reaches_the_monitors_where_it_is_open(world):
    shard, home = await world.add("s2"), world.home
    request_id, parent, _ = await written(world, shard, regions=["eu", "us"], locator=b"\xff")
    await shard.register(request_id, "g", [], "mail", tag="ü", zone="z", parent_branch_id=parent)
    await shard.close(parent, "eu")
    describe = pb.DescribeRequestRequest(request_id=request_id)
    before = await shard.service.describe_request(describe, shard.served())
    dependants = shard.state.requests[request_id].dependants
    await world.admin.retire("s2")
    after = await home.service.describe_request(describe, home.served())
    assert after.branches == before.branches
    assert home.state.requests[request_id].dependants == dependants == {"shop": {"mail": None}}

    shard = await world.add("s3")
    eu, us = world.subscribe(home, region="eu"), world.subscribe(home)
    await shard.register(world.new_request("s3"), "b", ["eu", "us"])
    await shard.close("b", "eu")
    await world.admin.retire("s3")
    await advance(1)
    assert [one.branch_id for one in us if hasattr(one, "locator")] == [parent, "b"]
    assert [one for one in eu if hasattr(one, "locator")] == []


async def test_the_seal_ends_waits_and_streams_and_refuses_everything(world):
    shard = await world.add("s2")
    request_id, branch_id, seen = await written(world, shard)
    events = world.subscribe(shard)
    waiting = asyncio.create_task(shard.verdict(request_id, seen, timeout_s=20))
    await advance(1)
    await world.admin.retire("s2")
    assert await waiting == "wrong_shard"
    late = world.subscribe(shard)
    await advance(1)
    assert type(events[-1]) is type(late[0]) is errors.WrongShard
    for call in (shard.close(branch_id), shard.register(request_id, "late")):
        with pytest.raises(errors.WrongShard):
            await call
    # Commands that were on their way when the node applied the seal.
    for command in (RegisterRequest(b"1", request_id, 0), CloseBranches(b"2", (), 0)):
        assert shard.engine.machine.apply(command).result.reason is Reason.WRONG_SHARD
    parts = list(hand_over.parts(shard.state))
    await world.jump(20 * DAY)
    assert list(hand_over.parts(shard.state)) == parts


async def test_a_node_never_answers_for_a_request_of_another_shard(world):
    home = world.home
    request_id = world.new_request("s2")
    assert await home.verdict(request_id, required=["b"]) == "wrong_shard"
    shard = await world.add("s2")
    seen = await shard.register(request_id, "b")
    own_seen = await home.register("own", "c")
    await home.close("c")
    await world.jump(3 * HOUR)  # the home shard would take an unknown id of this age for expired
    assert await home.verdict(request_id, own_seen) == "wrong_shard"
    assert await shard.verdict("own", seen) == "wrong_shard"
    for cluster, foreign in ((home, request_id), (shard, "own"), (shard, world.new_request("s3"))):
        with pytest.raises(errors.WrongShard):
            await cluster.register(foreign, "d")
        with pytest.raises(errors.WrongShard):
            await cluster.close("b", request_id=foreign)
        check = pb.CheckRequestRequest(request_id=foreign)
        with pytest.raises(errors.WrongShard):
            await cluster.service.check_request(check, cluster.served())
        watch = pb.WatchRequestRequest(request_id=foreign)
        with pytest.raises(errors.WrongShard):
            await cluster.service.watch_request(watch, cluster.served())
    closes = [{"branch_id": "b", "region": "us", "request_id": one} for one in ("own", request_id)]
    answer = await shard.service.close_branches(
        pb.CloseBranchesRequest(closes=closes), shard.served()
    )
    assert [(one.failure.code, one.closed) for one in answer.results] == [
        ("wrong_shard", False),
        ("", True),
    ]


async def test_a_branch_id_that_two_shards_have_grants_nothing(world):
    shard, home = await world.add("s2"), world.home
    request_id = world.new_request("s2")
    seen = await shard.register(request_id, "chosen")
    own_seen = await home.register("own", "chosen")
    await world.admin.retire("s2")
    assert await home.verdict(request_id, seen) == "forgotten"
    with pytest.raises(errors.BranchNotFound, match="another request"):
        await home.close("chosen", request_id=request_id)
    await home.close("chosen")  # nobody knows for which of the two
    assert await home.verdict("own", own_seen) == "forgotten"


async def test_an_expired_branch_and_a_look_up_count_as_uses_of_an_id(world):
    shard, home = await world.add("s2"), world.home

    def uses(cluster):
        return cluster.node.shards.count_uses(["old", "wanted", "new"], deadline_s=float("inf"))

    world.subscribe(shard)
    await shard.register(world.new_request("s2"), "old")
    await shard.close("old")
    await world.jump(11 * MINUTE)
    await shard.wait(world.new_request("s2"), required=["wanted"], timeout_s=1)
    await home.register("own", "old")
    assert await uses(shard) == [1, 1, 0]
    await world.admin.retire("s2")
    assert await uses(home) == [2, 0, 0]
    with pytest.raises(errors.WrongShard):
        await uses(shard)


@pytest.mark.parametrize("name", ["home", "s2"])
async def test_a_restored_shard_answers_as_a_single_cluster_does(world, name):
    cluster = world.home if name == "home" else await world.add(name)
    old, new = world.new_request(name), world.new_request(name)
    await cluster.close((await cluster.register(old, world.ids.branch_id("shop"))).branch_id)
    backup = cluster.backup()
    seen = [await cluster.register(one, world.ids.branch_id("shop")) for one in (old, new)]
    await cluster.restore(backup)
    await world.jump(MINUTE)
    assert await cluster.verdict(old, seen[0]) == "wrong_cluster"
    assert await cluster.verdict(old, required=[seen[0].branch_id]) == "before_cluster"
    assert await cluster.verdict(new) == "request_not_found"
    assert await cluster.verdict(old) == "granted"  # see "What cannot be detected"


async def test_a_restored_home_does_not_answer_under_the_retired_identity(world):
    shard, home = await world.add("s2"), world.home
    request_id, branch_id, _ = await written(world, shard)
    await shard.close(branch_id)
    await world.admin.retire("s2")
    backup = home.backup()
    seen = await home.register(request_id, world.ids.branch_id("shop"))
    await home.restore(backup)
    await world.jump(MINUTE)
    assert await home.verdict(request_id, seen) == "wrong_cluster"


async def test_a_restored_home_that_adopts_again_does_not_hide_its_lost_writes(world):
    shard, home = await world.add("s2"), world.home
    request_id, branch_id, _ = await written(world, shard)
    await shard.close(branch_id)
    backup = home.backup()
    await world.admin.retire("s2")
    seen = await home.register(request_id, world.ids.branch_id("shop"))
    await home.restore(backup)
    await world.admin.retire("s2")
    await world.jump(MINUTE)
    assert request_id in home.state.requests
    assert await home.verdict(request_id, seen) == "wrong_cluster"


async def test_a_shard_that_is_restored_elsewhere_after_its_seal_loses_nothing(world):
    shard = await world.add("s2")
    request_id, _, seen = await written(world, shard)

    async def fail_after_seal():
        if shard.node.shards.is_sealed:
            raise errors.PermissionDenied("the certificate has expired")

    world.between_steps = fail_after_seal
    with pytest.raises(errors.PermissionDenied):
        await world.admin.retire("s2")
    del world.between_steps
    shard.is_up, restored = False, await world.start("restored")
    await restored.restore(shard.backup())
    assert (await world.admin.add("s2", restored.address)).state == "retiring"
    await world.admin.retire("s2")
    assert await world.home.verdict(request_id, seen) == "blocked"


async def test_what_a_restored_shard_cannot_know_stays_unknown(world):
    shard, home = await world.add("s2"), world.home
    backup = shard.backup()
    request_id, lost, seen = await written(world, shard)
    await shard.restore(backup)
    with pytest.raises(errors.InvalidArgument, match="Add it again if it was restored"):
        await world.admin.retire("s2")
    await world.admin.add("s2", shard.address)
    await shard.close((await written(world, shard))[1])  # moves the horizon beyond the lost branch
    await world.admin.retire("s2")
    await world.jump(3 * HOUR)
    assert await home.verdict(request_id, seen) == "wrong_cluster"
    assert await home.verdict(request_id, required=[lost]) == "before_cluster"


async def test_a_shard_that_was_given_up_grants_nothing(world):
    shard, home = await world.add("s2"), world.home
    request_id, branch_id, seen = await written(world, shard)
    shard.is_up = False
    with pytest.raises(errors.Unavailable, match="s2 is draining and does not answer") as refusal:
        await world.admin.retire("s2")
    assert not refusal.value.definite
    await world.admin.retire("s2", force=True)
    await home.close((await home.register(request_id, "late")).branch_id)
    assert await home.verdict(request_id, seen) == "shard_lost"
    assert await home.verdict("own", seen) == "wrong_cluster"
    seen.cluster_identity, seen.revision = 0, 10**9  # as in a context of the first release
    assert await home.verdict(request_id, seen) == "shard_lost"
    assert await home.verdict(request_id) == "shard_lost"
    assert await home.verdict(request_id, required=[branch_id]) == "shard_lost"


async def test_the_largest_branches_fit_into_a_command(world):
    shard = await world.add("s2")
    request_id, regions = world.new_request("s2"), [f"{n:03}" + '"' * 125 for n in range(128)]
    for number in range(2 * hand_over.BRANCHES_PER_ROW + 1):
        await shard.register(request_id, f"b{number}", regions, locator=bytes(512))
        await shard.close(f"b{number}", "", all_regions=True)
    await world.admin.retire("s2")
    largest = max(map(len, hand_over.parts(shard.state)))
    assert largest + hand_over.PART_BYTES < COMMAND_BYTES_MAX
    assert len(world.home.state.requests[request_id].branches) == number + 1


async def test_a_damaged_part_never_stops_the_state_machine(world, seed, checks_coverage):
    shard, home = await world.add("s2"), world.home
    await shard.close((await written(world, shard))[1])
    await world.jump(11 * MINUTE)
    await written(world, shard, regions=["eu", "us"])
    backups = []

    async def keep_retiring_home():
        listed = home.node.shards.map.get("s2")
        if listed and listed.state == "retiring" and not backups:
            backups.append(home.backup())

    world.between_steps = keep_retiring_home
    await world.admin.retire("s2")
    (part,) = hand_over.parts(shard.state)
    chance, refusals = random.Random(seed), set()
    for _ in range(300):
        machine = snapshot.load(msgpack.unpackb(backups[0]))
        at = chance.randrange(len(part))
        damaged = part[:at] + chance.choice(DAMAGES) + part[at + chance.randrange(3) :]
        result = machine.apply(AdoptPart(b"1", damaged, 0)).result
        refusals.add(getattr(result, "detail", ""))
        assert invariants.check_basic(machine.state) == []
        msgpack.packb(list(snapshot.rows(machine.state)))
    if checks_coverage:
        assert {"", "part_damaged"} <= refusals
