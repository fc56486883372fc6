from __future__ import annotations

import json
from typing import Any

import pytest
from fake_cluster import MEMBERS, MOMENT, FakeCluster, Invoke, member, status

from rendezvous_raft.client import descriptions, results
from rendezvous_raft.errors import (
    DeadlineExceeded,
    Disconnected,
    InvalidArgument,
    NoLeader,
    RendezvousError,
    RequestExpired,
)
from rendezvous_raft.operations.cli.session import ExitCode
from rendezvous_raft.types import Consistency, Status, WaitOutcome


def test_register_asks_with_what_was_given(invoke: Invoke, cluster: FakeCluster) -> None:
    outcome = invoke(
        "branch register --service post-storage --region eu --region us --request r1"
        " --branch b1 --tag write --zone z --locator bucket/key --timeout 1500ms"
    )
    assert outcome.exit_code == ExitCode.OK, outcome.output
    call = cluster.called("register_branch")
    assert call["args"] == ("post-storage",)
    assert call["regions"] == ("eu", "us")
    assert (call["request_id"], call["branch_id"], call["tag"]) == ("r1", "b1", "write")
    assert call["locator"] == b"bucket/key"
    assert call["monitored"] is True
    assert call["timeout"] == 1.5
    assert outcome.output.splitlines() == [
        "request\tbranch\trevision\texisted",
        "r1\tb1\t41\tno",
    ]


def test_register_in_json(invoke: Invoke) -> None:
    outcome = invoke("branch register --service s --region eu -o json")
    assert json.loads(outcome.stdout) == {
        "request_id": "r1",
        "branch_id": "b1",
        "already_existed": False,
        "revision": 41,
        "cluster_identity": "",
        "unannounced": [],
        "node_time": None,
    }


@pytest.mark.parametrize("place", ["", "--global --region eu"])
def test_a_branch_is_global_only_on_purpose(
    invoke: Invoke, cluster: FakeCluster, place: str
) -> None:
    outcome = invoke(f"branch register --service s {place}")
    assert outcome.exit_code == ExitCode.USAGE
    assert cluster.calls == []


@pytest.mark.parametrize(
    ("place", "region", "all_regions"),
    [("--region us", "us", False), ("--all-regions", "", True), ("--global", "", False)],
)
def test_close(
    invoke: Invoke, cluster: FakeCluster, place: str, region: str, all_regions: bool
) -> None:
    outcome = invoke(f"branch close b1 {place} -o json")
    assert outcome.exit_code == ExitCode.OK
    call = cluster.called("close_branch")
    assert (call["args"], call["region"], call["all_regions"]) == (("b1",), region, all_regions)
    assert json.loads(outcome.stdout)["closed"] is True


@pytest.mark.parametrize("place", ["", "--region us --all-regions", "--global --all-regions"])
def test_close_needs_one_place(invoke: Invoke, place: str) -> None:
    assert invoke(f"branch close b1 {place}").exit_code == ExitCode.USAGE


def test_show_lists_branches_and_waiters(invoke: Invoke) -> None:
    outcome = invoke("request", "show", "r1")
    assert outcome.exit_code == ExitCode.OK
    assert "post-storage\tb1\topen\tus\teu\twrite" in outcome.stdout
    assert "n2\tpost-storage\tus\t-\t-\t412 ms" in outcome.stdout


def test_show_in_json_has_the_names_of_the_protos(invoke: Invoke) -> None:
    shown = json.loads(invoke("request", "show", "r1", "-o", "json").stdout)
    assert shown["branches"][0]["regions"][1] == {
        "ending": None,
        "region": "us",
        "status": "open",
        "closed_at": None,
        "subscribers": 0,
    }
    assert shown["nodes"] == [{"name": "n2", "region": "us", "grpc_address": "", "problem": None}]
    assert shown["branches"][0]["locator"] == "base64:/wA="
    assert shown["registered_at"] == MOMENT.isoformat()
    assert shown["waiters"][0]["scope"]["services"] == ["post-storage"]


def test_list_goes_through_the_pages(invoke: Invoke, cluster: FakeCluster) -> None:
    (page,) = cluster.answers["list_requests"]
    cluster.answers["list_requests"] = [
        descriptions.RequestPage(page.requests, "next", 40),
        descriptions.RequestPage((), "after none", 40),
        descriptions.RequestPage(page.requests, "", 40),
    ]
    outcome = invoke("request list --status open -o jsonl")
    assert [json.loads(line)["request_id"] for line in outcome.stdout.splitlines()] == ["r1", "r1"]
    calls = [call[3] for call in cluster.calls]
    assert [call["page_token"] for call in calls] == ["", "next", "after none"]
    assert calls[0]["status"] is Status.OPEN
    assert calls[2]["page_size"] == 99


def test_list_says_when_there_are_more(invoke: Invoke, cluster: FakeCluster) -> None:
    (page,) = cluster.answers["list_requests"]
    cluster.answers["list_requests"] = [descriptions.RequestPage(page.requests, "next", 40)]
    outcome = invoke("request list --limit 1 -o json")
    assert json.loads(outcome.stdout)["complete"] is False
    assert "more" in outcome.stderr


def test_wait_says_what_it_prevented(invoke: Invoke, cluster: FakeCluster) -> None:
    outcome = invoke("request wait r1 --service a --service b --region us --timeout 1m30s -o json")
    assert outcome.exit_code == ExitCode.OK
    assert json.loads(outcome.stdout)["outcome"] == "blocked"
    call = cluster.called("wait_request")
    assert call["args"] == ("r1",)
    assert (call["services"], call["region"], call["timeout"]) == (("a", "b"), "us", 90)
    assert call["zone"] is None  # not given is not the root zone


def test_wait_gives_people_a_sentence_and_pipes_their_columns(invoke: Invoke) -> None:
    request, outcome = invoke("request wait r1 -o table").stdout.splitlines()
    assert request == "request r1"
    assert outcome.startswith("released after ")
    assert outcome.endswith(": prevented an inconsistent read")
    columns = "request\toutcome\tprevented\tblocked for\trevision\tknown\nr1\tblocked\tyes\t"
    assert invoke("request wait r1 -o plain").stdout.startswith(columns)


def test_wait_that_times_out_shows_why_and_exits_5(invoke: Invoke, cluster: FakeCluster) -> None:
    branch = results.OpenBranch("b1", "post-storage", "", "", ("us",), 1.9, True)
    cluster.answers["wait_request"] = results.WaitResult(
        WaitOutcome.TIMED_OUT, False, True, 5.0, 43, (branch,), True
    )
    outcome = invoke("request wait r1 --timeout 5s")
    assert outcome.exit_code == ExitCode.TIMED_OUT
    assert "timed_out" in outcome.stdout
    assert "post-storage\tb1\t-\tus\t1.9 s" in outcome.stdout


@pytest.mark.parametrize(
    "timeout", ["1,5", "nan", "5 parsecs", "", "s", "-1s", "8d", "999h", "1s2"]
)
def test_a_wrong_duration_is_refused(invoke: Invoke, timeout: str) -> None:
    outcome = invoke("request", "wait", "r1", "--timeout", timeout)
    assert outcome.exit_code == ExitCode.USAGE


def test_status_asks_members_that_were_not_named(invoke: Invoke, cluster: FakeCluster) -> None:
    outcome = invoke("--endpoints 127.0.0.1:7610 cluster status -o json")
    assert outcome.exit_code == ExitCode.OK
    shown = json.loads(outcome.stdout)
    assert shown["leader"] == "n1"
    assert [member["name"] for member in shown["members"]] == ["n1", "n2", "n3"]
    asked = [call[0] for call in cluster.calls]
    assert sorted(asked) == ["127.0.0.1:7600", "127.0.0.1:7610", "127.0.0.1:7620"]


def test_status_with_a_member_down_shows_it(invoke: Invoke, cluster: FakeCluster) -> None:
    del cluster.statuses["127.0.0.1:7620"]
    outcome = invoke("cluster", "status")
    assert outcome.exit_code == ExitCode.OK
    (row,) = [line for line in outcome.stdout.splitlines() if line.startswith("n3")]
    assert "ap\t127.0.0.1:7620" in row
    assert "not reachable at 127.0.0.1:7620 (from the member list of n1): connection" in row


def test_members_that_moved_are_asked_at_their_newest_address(
    invoke: Invoke, cluster: FakeCluster
) -> None:
    """A member that is behind, or was removed, knows old addresses."""
    old = (*MEMBERS[:2], member("n3", "ap", "127.0.0.1:1"), member("n4", "ap", "127.0.0.1:2"))
    cluster.statuses["127.0.0.1:7610"] = status("n2", members=old, commit_index=49)
    outcome = invoke("--endpoints 127.0.0.1:7610 check health -o json")
    assert outcome.exit_code == ExitCode.OK
    shown = json.loads(outcome.stdout)["members"]
    assert [(entry["name"], entry["grpc_address"]) for entry in shown] == [
        (known.name, known.grpc_address) for known in MEMBERS
    ]


def test_a_leader_that_moved_is_found_at_an_endpoint(
    invoke: Invoke, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rendezvous_raft.operations.admin.membership.POLL_INTERVAL_S", 0.0)
    """Every member list names the old address of the leader."""
    moved = (member("n1", "eu", "127.0.0.1:1"), *MEMBERS[1:])
    cluster.statuses = {
        "127.0.0.1:7600": status(members=moved),
        "127.0.0.1:7610": status("n2", members=moved),
    }
    outcome = invoke("--endpoints 127.0.0.1:7610,127.0.0.1:7600 cluster transfer-leader n2")
    assert outcome.exit_code == ExitCode.OK
    assert cluster.called("transfer_leadership")["address"] == "127.0.0.1:7600"
    outcome = invoke("--endpoints 127.0.0.1:7610 cluster transfer-leader n2")
    assert outcome.exit_code == ExitCode.UNREACHABLE
    assert "n1: not reachable at 127.0.0.1:1 (from the member list of n2)" in outcome.stderr
    assert "--endpoints" in outcome.stderr


def test_status_of_nobody_exits_3(invoke: Invoke, cluster: FakeCluster) -> None:
    cluster.statuses.clear()
    outcome = invoke("cluster", "status")
    assert outcome.exit_code == ExitCode.UNREACHABLE
    assert "no node answers at 127.0.0.1:7600" in outcome.stderr


def test_health_of_a_healthy_cluster(invoke: Invoke) -> None:
    outcome = invoke("check", "health", "-o", "json")
    assert outcome.exit_code == ExitCode.OK
    assert json.loads(outcome.stdout)["healthy"] is True


@pytest.mark.parametrize(
    ("sick", "problem"),
    [
        (
            NoLeader("refused"),
            "not reachable at 127.0.0.1:7610 (from the member list of n1): refused",
        ),
        (
            status("n2", ready=False, failed_checks=("halted: disk broken", "disk: full")),
            "halted: disk broken; disk: full",
        ),
    ],
)
def test_one_unhealthy_member_exits_1(
    invoke: Invoke, cluster: FakeCluster, sick: Any, problem: str
) -> None:
    cluster.statuses["127.0.0.1:7610"] = sick
    outcome = invoke("check", "health", "-o", "json")
    assert outcome.exit_code == ExitCode.FAILED
    shown = json.loads(outcome.stdout)
    assert shown["healthy"] is False
    assert [entry["problem"] for entry in shown["members"]] == [None, problem, None]


def test_health_can_wait_until_all_are_healthy(
    invoke: Invoke, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    healthy = cluster.statuses["127.0.0.1:7610"]
    cluster.statuses["127.0.0.1:7610"] = NoLeader("refused")

    async def recover(_seconds: float) -> None:
        cluster.statuses["127.0.0.1:7610"] = healthy

    monkeypatch.setattr("asyncio.sleep", recover)
    assert invoke("check", "health", "--wait", "1h").exit_code == ExitCode.OK


def test_local_health_asks_one_node(invoke: Invoke, cluster: FakeCluster) -> None:
    cluster.statuses["127.0.0.1:7610"] = NoLeader("refused")
    assert invoke("check", "health", "--local").exit_code == ExitCode.OK
    assert len(cluster.calls) == 1


def test_health_of_nobody_exits_3(invoke: Invoke, cluster: FakeCluster) -> None:
    cluster.statuses.clear()
    assert invoke("check", "health").exit_code == ExitCode.UNREACHABLE


def test_equal_digests(invoke: Invoke, cluster: FakeCluster) -> None:
    outcome = invoke("cluster", "digest", "-o", "json")
    assert outcome.exit_code == ExitCode.OK
    shown = json.loads(outcome.stdout)
    assert (shown["diverged"], shown["all_compared"]) == (False, True)
    asked = [call[3]["min_revision"] for call in cluster.calls if call[1] == "digest"]
    assert asked == [40, 40, 40]


def test_different_digests_at_one_revision_exit_1(invoke: Invoke, cluster: FakeCluster) -> None:
    cluster.digests["127.0.0.1:7610"] = descriptions.DigestResult(40, "cd" * 32)
    outcome = invoke("cluster", "digest", "-o", "json")
    assert outcome.exit_code == ExitCode.FAILED
    assert json.loads(outcome.stdout)["diverged"] is True


def test_digests_of_some_members_prove_nothing_about_the_others(
    invoke: Invoke, cluster: FakeCluster
) -> None:
    del cluster.statuses["127.0.0.1:7610"]
    outcome = invoke("cluster", "digest", "-o", "json")
    assert outcome.exit_code == ExitCode.FAILED
    shown = json.loads(outcome.stdout)
    assert (shown["diverged"], shown["all_compared"]) == (False, False)


def test_digests_are_asked_again_while_writes_go_on(invoke: Invoke, cluster: FakeCluster) -> None:
    cluster.digests["127.0.0.1:7610"] = [
        descriptions.DigestResult(41, "cd" * 32),
        descriptions.DigestResult(40, "ab" * 32),
    ]
    outcome = invoke("cluster", "digest", "-o", "json")
    assert outcome.exit_code == ExitCode.OK
    assert json.loads(outcome.stdout)["all_compared"] is True


def test_snapshot_is_of_the_first_endpoint(invoke: Invoke, cluster: FakeCluster) -> None:
    outcome = invoke("snapshot take --endpoints 127.0.0.1:7610,127.0.0.1:7600 -o json")
    assert json.loads(outcome.stdout)["size_bytes"] == 1234
    assert cluster.called("take_snapshot")["address"] == "127.0.0.1:7610"


def test_transfer_asks_the_leader(invoke: Invoke, cluster: FakeCluster) -> None:
    outcome = invoke("cluster transfer-leader n2 --endpoints 127.0.0.1:7620 -o json")
    assert json.loads(outcome.stdout) == {"target": "n2"}
    call = cluster.called("transfer_leadership")
    assert (call["address"], call["args"]) == ("127.0.0.1:7600", ("n2",))


def test_transfer_to_the_leader_does_nothing(invoke: Invoke, cluster: FakeCluster) -> None:
    assert invoke("cluster", "transfer-leader", "n1").exit_code == ExitCode.OK
    assert all(call[1] != "transfer_leadership" for call in cluster.calls)


def test_transfer_without_a_leader_exits_3(
    invoke: Invoke, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rendezvous_raft.operations.admin.membership.POLL_INTERVAL_S", 0.0)
    for address, known in list(cluster.statuses.items()):
        cluster.statuses[address] = status(known.name, leader="")
    assert invoke("cluster", "transfer-leader").exit_code == ExitCode.UNREACHABLE


@pytest.mark.parametrize(
    ("error", "reading", "writing"),
    [
        (NoLeader("m"), ExitCode.UNREACHABLE, ExitCode.UNREACHABLE),
        (Disconnected("m"), ExitCode.UNREACHABLE, ExitCode.OUTCOME_UNKNOWN),
        (DeadlineExceeded("m"), ExitCode.TIMED_OUT, ExitCode.TIMED_OUT),
        (InvalidArgument("m"), ExitCode.USAGE, ExitCode.USAGE),
        (RequestExpired("m"), ExitCode.FAILED, ExitCode.FAILED),
    ],
)
def test_exit_codes(
    invoke: Invoke,
    cluster: FakeCluster,
    error: RendezvousError,
    reading: ExitCode,
    writing: ExitCode,
) -> None:
    cluster.answers["describe_request"] = cluster.answers["register_branch"] = error
    assert invoke("request", "show", "r1").exit_code == reading
    assert invoke("branch register --service s --region eu").exit_code == writing


def test_an_error_says_what_happened_its_effect_and_what_to_do(
    invoke: Invoke, unknown_request: FakeCluster
) -> None:
    outcome = invoke("request show r9")
    assert outcome.stdout == ""
    assert outcome.stderr.splitlines() == [
        "error: no request has the id r9",
        "effect: nothing was changed",
        "next: check the id; `rendezvous request list` shows all requests",
    ]


@pytest.mark.parametrize(
    "line",
    [
        "request register",
        "request register r1",
        "branch register --service s --region eu",
        "--endpoints 127.0.0.1:7610 branch register --service s --region eu --branch 'b 1'",
        "branch register --service s --global --request r1 --locator 'a b'",
        "branch register --request r1 --file -",
        "branch close b1 --region us",
        "branch close b1 b2 --all-regions",
        "cluster remove n3 --yes",
    ],
)
def test_a_write_in_doubt_prints_the_command_that_repeats_it(
    invoke: Invoke, cluster: FakeCluster, line: str
) -> None:
    """Pasted into a shell, the command makes the same call again, with the same ids."""
    for method in ("register_request", "register_branch", "register_branches", "close_branch",
                   "close_branches", "remove_member"):  # fmt: skip
        cluster.answers[method] = Disconnected("the connection broke")
    typed = '{"service": "s", "regions": ["eu"], "zone": "z", "monitored": false, "locator": "k"}\n'
    outcome = invoke(line, answer=typed)
    assert outcome.exit_code == ExitCode.OUTCOME_UNKNOWN, outcome.output
    assert "effect: the change may have been made, or may still be made" in outcome.stderr
    _, _, text = outcome.stderr.partition("next: run this command")
    _, pasted, *entered = text.splitlines()
    command, redirected, _ = pasted.removeprefix("rendezvous ").partition(" <<'END'")
    assert bool(redirected) == ("--file" in line)
    assert entered[-1:] == ["END"] * bool(redirected)
    invoke(command, answer="\n".join(entered[:-1]))
    first, second = [call for call in cluster.calls if call[1] != "cluster_status"]
    assert first == second


def test_an_error_in_json_goes_to_stderr(invoke: Invoke, unknown_request: FakeCluster) -> None:
    outcome = invoke("request", "show", "r9", "-o", "json")
    assert outcome.exit_code == ExitCode.FAILED
    assert outcome.stdout == ""
    error = json.loads(outcome.stderr)["error"]
    assert error["code"] == "request_not_found"
    assert error["definite"] is True
    assert error["effect"].startswith("nothing was changed")


@pytest.mark.parametrize(
    ("command", "method"),
    [
        ("request show r1", "describe_request"),
        ("request list", "list_requests"),
        ("request wait r1", "wait_request"),
    ],
)
@pytest.mark.parametrize(
    ("options", "consistency", "revision"),
    [
        ("", None, None),
        ("--consistency local", Consistency.LOCAL, None),
        ("--consistency session --min-revision 41", Consistency.SESSION, 41),
        ("--min-revision 0", None, 0),
    ],
)
def test_how_fresh_an_answer_has_to_be(
    invoke: Invoke,
    cluster: FakeCluster,
    command: str,
    method: str,
    options: str,
    consistency: Consistency | None,
    revision: int | None,
) -> None:
    # semantics: G3.1
    assert invoke(f"{command} {options}").exit_code == ExitCode.OK
    call = cluster.called(method)
    assert (call["consistency"], call["min_revision"]) == (consistency, revision)


def test_a_revision_brings_the_identity_of_its_cluster(
    invoke: Invoke, cluster: FakeCluster
) -> None:
    """Otherwise a cluster that was restored from a backup would answer about another history."""
    identity = "adb8f7af498ea512"
    cluster.answers["register_branch"] = results.RegisterBranchResult(
        "r1", "b1", False, 41, identity
    )
    printed = invoke("branch register --service s --region eu").stdout.split()[-2]
    assert printed == f"41@{identity}"
    assert invoke(f"request wait r1 --min-revision {printed}").exit_code == ExitCode.OK
    assert cluster.called("wait_request")["min_revision"] == 41
    assert cluster.identities == ["", identity]
    assert invoke("request wait r1 --min-revision 41@nonsense").exit_code == ExitCode.USAGE
    assert invoke(f"request wait 'r 1' --min-revision {printed}").exit_code == ExitCode.USAGE


def test_a_consistency_that_is_none_is_refused(invoke: Invoke, cluster: FakeCluster) -> None:
    assert invoke("request show r1 --consistency stale").exit_code == ExitCode.USAGE
    assert cluster.calls == []
