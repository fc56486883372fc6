"""`check health` and `cluster digest` with members that answer, but do not work."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest
from fake_cluster import MEMBERS, BlockedUntil, FakeClient, status

from rendezvous_raft.client.descriptions import DigestResult
from rendezvous_raft.operations.admin import health
from rendezvous_raft.protocol.shard_map import Endpoint, Shard, ShardMap, ShardState

N1, N2, N3 = (member.grpc_address for member in MEMBERS)


@pytest.mark.parametrize("fault", [{"problem": "no answer for 9 s"}, {"connected": False}])
@pytest.mark.parametrize(
    ("reporter", "term", "counts"),
    [(0, 3, True), (0, 2, False), (1, 3, False)],
    ids=["leader", "former-leader", "follower"],
)
def test_a_ready_member_is_unhealthy_if_the_leader_does_not_hear_it(
    invoke, cluster, fault, reporter, term, counts
):
    member, seen = MEMBERS[reporter], (*MEMBERS[:2], replace(MEMBERS[2], **fault))
    cluster.statuses[member.grpc_address] = status(member.name, members=seen, term=term)
    outcome = invoke("check health -o json")
    healthy = [one["healthy"] for one in json.loads(outcome.stdout)["members"]]
    assert (outcome.exit_code, healthy) == (int(counts), [True, True, not counts])


def test_a_full_state_fails_the_check_but_not_that_of_a_container(invoke, cluster):
    cluster.statuses[N1] = status("n1", memory_problem="the state is full")
    whole, local = invoke("check health"), invoke("check health --local")
    assert (whole.exit_code, "the state is full" in whole.stdout) == (1, True)
    assert (local.exit_code, "the state is full" in local.stderr) == (0, True)


def test_a_node_that_cannot_hold_the_state_is_not_added(invoke, cluster):
    cluster.statuses["h:1"] = replace(status("n3"), name="n4", waiting="n4 cannot hold the state")
    outcome = invoke(
        "cluster add n4 --region eu --grpc-address h:1 --http-address h:2 --raft-address h:3"
    )
    assert "n4 cannot hold the state" in outcome.stderr
    assert (outcome.exit_code, cluster.count("add_member")) == (1, 0)


def test_a_failing_disk_fails_only_the_strict_check(invoke, cluster):
    cluster.statuses[N2] = status("n2", disk_warnings=("its snapshot is damaged",))
    outcome = invoke("check health")
    assert "n2: its snapshot is damaged" in outcome.stderr
    assert (outcome.exit_code, invoke("check health --strict").exit_code) == (0, 1)


@pytest.mark.parametrize(
    ("change", "has_diverged"),
    [
        ({"diverged": "at 7", "ready": False}, True),
        ({"revision": 41}, True),
        ({"revision": 39, "applied_index": 51}, True),
        ({"revision": 39, "applied_index": 49}, False),
        ({"applied_index": 49}, False),
    ],
)
def test_members_that_never_meet_at_one_revision_have_diverged(
    invoke, cluster, change, has_diverged
):
    cluster.statuses[N3] = status("n3", **change)
    outcome = invoke("cluster digest -o json")
    assert json.loads(outcome.stdout)["diverged"] is has_diverged
    assert ("keep all data directories" in outcome.stderr) is has_diverged


def test_a_digest_has_a_long_time_but_not_at_a_member_that_is_stuck(invoke, cluster, monkeypatch):
    monkeypatch.setattr(health, "DIGEST_WATCH_S", 0.01)
    cluster.statuses[N3] = status("n3", revision=39, applied_index=49)
    cluster.digests[N3] = BlockedUntil("take_snapshot", None)
    outcome = invoke("cluster digest -o json")
    assert "does not reach revision 40" in json.loads(outcome.stdout)["members"][2]["error"]
    assert {call[3]["timeout"] for call in cluster.calls if call[1] == "digest"} == {3_600}


def test_members_that_keep_writing_are_asked_for_one_revision_ahead(invoke, cluster):
    cluster.statuses[N1] = [status("n1"), status("n1", revision=90, applied_index=100)]
    cluster.digests[N1] = [DigestResult(41, "cd" * 32), cluster.digests[N1]]
    assert invoke("cluster digest").exit_code == 0
    asked = [call[3]["min_revision"] for call in cluster.calls if call[1] == "digest"]
    assert asked[3] == asked[4] == asked[5] > 90


def test_a_recovered_shard_is_unhealthy_until_the_map_has_its_identity(invoke, monkeypatch):
    async def shard_map(*_, **__):
        return ShardMap(1, (Shard("home", ShardState.ACTIVE, 7, (Endpoint(N1),)),))

    monkeypatch.setattr(FakeClient, "shard_map", shard_map)
    outcome = invoke("check health -o json")
    assert (outcome.exit_code, f"shard add home {N1}" in outcome.stdout) == (1, True)


def test_failing_calls_and_lags_that_all_members_see_are_warnings(invoke, cluster):
    both = ("orders has no monitor", "posts has no monitor")
    cluster.statuses[N1] = status("n1", lag_warnings=both, call_warnings=("waits fail",))
    cluster.statuses[N2] = status("n2", lag_warnings=both)
    cluster.statuses[N3] = status("n3", lag_warnings=both[:1])
    outcome = invoke("check health -o json")
    assert json.loads(outcome.stdout)["warnings"] == ["n1: waits fail", "orders has no monitor"]
    assert (outcome.exit_code, invoke("check health --strict").exit_code) == (0, 1)


@pytest.mark.parametrize("command", ["cluster status", "check health"])
def test_shedding_at_any_member_is_a_warning(invoke, cluster, command):
    assert json.loads(invoke(f"{command} -o json").stdout)["warnings"] == []
    cluster.statuses[N2] = status("n2", shed_services={"batch": "queue", "import": "memory"})
    cluster.statuses[N3] = status("n3", shed_services={"batch": "queue", "": "queue"})
    memory, queue = json.loads(invoke(f"{command} -o json").stdout)["warnings"]
    assert memory.startswith("the cluster is shedding load (memory")
    assert memory.endswith("registrations of import")
    assert queue.startswith("the cluster is shedding load (queue")
    assert queue.endswith("registrations of batch, many services without a monitor")
    outcome = invoke(command)
    assert (outcome.exit_code, queue in " ".join(outcome.stderr.split())) == (0, True)


def test_the_warning_about_shedding_stays_short_and_printable(invoke, cluster):
    names = ["\x1b[2J", *(f"job-{number}" for number in range(30))]
    cluster.statuses[N1] = status("n1", shed_services=dict.fromkeys(names, "a-later-cause"))
    (warning,) = json.loads(invoke("cluster status -o json").stdout)["warnings"]
    assert warning.isprintable()
    assert "(a-later-cause)" in warning
    assert warning.endswith(" and 26 more")
