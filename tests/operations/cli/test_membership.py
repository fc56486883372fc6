"""`rendezvous cluster members|add|remove` and `server rejoin`."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest
from fake_cluster import FakeCluster, Invoke, status

from rendezvous_raft import errors
from rendezvous_raft.client.descriptions import InitClusterResult, MemberDescription, MemberSpec
from rendezvous_raft.cluster.replication.raft.log.files import RealFiles
from rendezvous_raft.cluster.replication.raft.log.metadata import MetadataFile, Owner
from rendezvous_raft.operations.cli.session import ExitCode
from rendezvous_raft.types import Standing

ADDRESSES = "--raft-address h:3 --grpc-address h:1 --http-address h:2"


def with_n4(standing: Standing) -> list[MemberDescription]:
    known = list(status().members)
    return [
        *known,
        MemberDescription("n4", "ap", "h:1", "h:2", None, True, 40, standing, "h:3"),
    ]


def test_members_are_shown_as_the_leader_sees_them(invoke: Invoke) -> None:
    outcome = invoke("cluster", "members", "-o", "json")
    assert outcome.exit_code == ExitCode.OK
    shown = json.loads(outcome.stdout)
    assert shown["leader"] == "n1"
    assert [each["standing"] for each in shown["members"]] == ["voter"] * 3


@pytest.mark.parametrize("command", ["members", "remove n2", f"add n4 --region ap {ADDRESSES}"])
def test_without_a_leader_they_exit_3(
    invoke: Invoke, cluster: FakeCluster, command: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rendezvous_raft.operations.admin.membership.POLL_INTERVAL_S", 0.0)
    cluster.statuses.clear()
    assert invoke(f"cluster {command}").exit_code == ExitCode.UNREACHABLE


def test_a_change_is_not_repeated_after_its_time(invoke, cluster, monkeypatch):
    monkeypatch.setattr("rendezvous_raft.operations.admin.membership.CHANGE_TIMEOUT_S", 0.0)
    cluster.answers["transfer_leadership"] = errors.Unavailable("the follower is not connected")
    outcome = invoke("cluster transfer-leader n2")
    assert (outcome.exit_code, cluster.count("transfer_leadership")) == (ExitCode.UNREACHABLE, 1)
    assert "the follower is not connected" in outcome.stderr


def test_add_asks_the_leader_and_waits_for_the_vote(
    invoke: Invoke, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rendezvous_raft.operations.admin.membership.POLL_INTERVAL_S", 0.0)
    cluster.answers["add_member"] = None
    leader = "127.0.0.1:7600"
    cluster.statuses[leader] = [
        status(),
        status(members=with_n4(Standing.JOINING)),
        status(members=with_n4(Standing.VOTER)),
    ]
    outcome = invoke(f"cluster add n4 --region ap {ADDRESSES}")
    assert outcome.exit_code == ExitCode.OK
    called = cluster.called("add_member")
    assert called["address"].split(",")[0] == leader
    assert called["args"] == (MemberSpec("n4", "ap", "h:3", "h:1", "h:2", non_voter=False),)
    assert "10 entries behind" in outcome.stderr
    assert "n4 is a voter" in outcome.stderr


def test_add_says_why_the_new_member_cannot_be_reached(
    invoke: Invoke, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rendezvous_raft.operations.admin.membership.POLL_INTERVAL_S", 0.0)
    monkeypatch.setattr("rendezvous_raft.operations.admin.membership.UNREACHED_S_MAX", 0.0)
    cluster.answers["add_member"] = None
    *known, new = with_n4(Standing.JOINING)
    new = replace(new, connected=False, problem="h:3: connection refused")
    cluster.statuses["127.0.0.1:7600"] = status(members=[*known, new])
    outcome = invoke(f"cluster add n4 --region ap {ADDRESSES}")
    assert outcome.exit_code == ExitCode.UNREACHABLE
    assert "n4: n1 cannot reach it yet at h:3: connection refused" in outcome.stderr
    assert "effect: n4 is a member without a vote" in outcome.stderr
    assert "rendezvous cluster remove n4" in outcome.stderr
    assert outcome.stdout == ""


def test_an_order_follows_the_leadership(
    invoke: Invoke, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A leader that shall be removed hands over first."""
    monkeypatch.setattr("rendezvous_raft.operations.admin.membership.POLL_INTERVAL_S", 0.0)
    cluster.answers["remove_member"] = [errors.Unavailable("ask n2", leader="n2"), None]
    outcome = invoke("cluster remove n1 --yes")
    assert outcome.exit_code == ExitCode.OK
    assert len([call for call in cluster.calls if call[1] == "remove_member"]) == 2


def test_a_transfer_waits_for_an_election(
    invoke: Invoke, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rendezvous_raft.operations.admin.membership.POLL_INTERVAL_S", 0.0)
    cluster.statuses["127.0.0.1:7600"] = [status(leader="")] * 3 + [status()]
    assert invoke("cluster transfer-leader n2").exit_code == ExitCode.OK
    assert cluster.count("transfer_leadership") == 1


def test_an_order_whose_outcome_is_unknown_is_not_repeated(
    invoke: Invoke, cluster: FakeCluster
) -> None:
    cluster.answers["remove_member"] = errors.OutcomeUnknown("it may be committed still")
    outcome = invoke("cluster remove n2 --yes")
    assert outcome.exit_code == ExitCode.OUTCOME_UNKNOWN
    assert len([call for call in cluster.calls if call[1] == "remove_member"]) == 1


def test_a_member_is_removed_after_a_question(invoke: Invoke, cluster: FakeCluster) -> None:
    cluster.answers["remove_member"] = None
    outcome = invoke("cluster remove n3", answer="n\n")
    assert outcome.exit_code == ExitCode.FAILED
    assert "Remove n3 (ap) from the cluster? It then works while 2 of 2 voters" in outcome.stderr
    outcome = invoke("cluster remove n3")  # nobody answers
    assert outcome.exit_code == ExitCode.FAILED
    assert "next: add --yes" in outcome.stderr
    assert not cluster.count("remove_member")
    assert invoke("cluster remove n3", answer="y\n").exit_code == ExitCode.OK
    assert invoke("cluster remove n3 --yes").exit_code == ExitCode.OK
    assert cluster.count("remove_member") == 2


def test_what_the_leader_refuses_is_said(invoke: Invoke, cluster: FakeCluster) -> None:
    cluster.answers["remove_member"] = errors.NotFound("there is no member 'n9'")
    outcome = invoke("cluster", "remove", "n9")
    assert outcome.exit_code == ExitCode.FAILED
    assert "there is no member 'n9'" in outcome.stderr


def test_init_names_the_silent_members_and_asks_first(invoke: Invoke, cluster: FakeCluster) -> None:
    cluster.answers["init_cluster"] = [
        InitClusterResult(("n2", "n3"), ""),
        InitClusterResult(("n2", "n3"), "ab"),
    ]
    command = "cluster init --endpoints 127.0.0.1:7610,127.0.0.1:7600 -o json"
    outcome = invoke(command, answer="y\n")
    assert outcome.exit_code == ExitCode.OK
    assert "do not answer 127.0.0.1:7610: n2, n3" in outcome.stderr
    assert json.loads(outcome.stdout) == {"identity": "ab", "without": ["n2", "n3"]}
    calls = [(call[0], call[2]) for call in cluster.calls]
    assert calls == [("127.0.0.1:7610", ()), ("127.0.0.1:7610", (("n2", "n3"),))]


def test_init_changes_nothing_without_a_confirmation(invoke: Invoke, cluster: FakeCluster) -> None:
    cluster.answers["init_cluster"] = InitClusterResult(("n3",), "")
    assert invoke("cluster init", answer="n\n").exit_code == ExitCode.FAILED
    assert cluster.called("init_cluster")["args"] == ()
    assert invoke("cluster init --yes").exit_code == ExitCode.USAGE
    assert cluster.count("init_cluster") == 1


def test_init_says_why_a_node_waits_if_all_members_answer(
    invoke: Invoke, cluster: FakeCluster
) -> None:
    cluster.answers["init_cluster"] = InitClusterResult((), "")
    cluster.statuses["127.0.0.1:7600"] = status(waiting="n2 lists other members")
    outcome = invoke("cluster init")
    assert outcome.exit_code == ExitCode.FAILED
    assert "all members answer" in outcome.stderr
    assert "n2 lists other members" in outcome.stderr


def test_init_refuses_a_member_of_a_cluster(invoke: Invoke, cluster: FakeCluster) -> None:
    cluster.answers["init_cluster"] = errors.AlreadyExists("this node already belongs to one")
    outcome = invoke("cluster init --without n3 --yes")
    assert outcome.exit_code == ExitCode.FAILED
    assert "this node already belongs to one" in outcome.stderr
    assert "choose another id" not in outcome.stderr


def config_of(tmp_path: Path) -> Path:
    file = tmp_path / "node.toml"
    addresses = {"raft_address": 1, "grpc_address": 2, "http_address": 3}
    lines = [f'data_dir = "{tmp_path / "data"}"', 'name = "n1"', 'cluster_id = "c"']
    for node in (1, 2):
        lines += ["[[members]]", f'name = "n{node}"', 'region = "eu"']
        lines += [f'{key} = "127.0.0.1:{node}{port}"' for key, port in addresses.items()]
    file.write_text("\n".join(lines))
    return file


def test_rejoin_begins_the_directory_anew(invoke: Invoke, tmp_path: Path) -> None:
    data = tmp_path / "data"
    data.mkdir()
    (data / "metadata").write_bytes(b"damaged")
    (data / "00000000000000000001.wal").write_bytes(b"damaged too")
    outcome = invoke(f"server rejoin --config {config_of(tmp_path)} --yes -o json")
    assert outcome.exit_code == ExitCode.OK
    shown = json.loads(outcome.stdout)
    kept = Path(shown["kept"])
    assert (kept / "metadata").read_bytes() == b"damaged"
    assert (kept / "00000000000000000001.wal").read_bytes() == b"damaged too"
    metadata = MetadataFile(RealFiles(), data).read(Owner("c", "n1"))
    assert not metadata.birth.may_bootstrap


def test_rejoin_asks_first(invoke: Invoke, tmp_path: Path) -> None:
    outcome = invoke(f"server rejoin --config {config_of(tmp_path)}")
    assert outcome.exit_code != ExitCode.OK
    assert not (tmp_path / "data").exists()


def test_rejoin_needs_a_member_with_a_directory(invoke: Invoke) -> None:
    outcome = invoke("server rejoin --yes --name n1")
    assert outcome.exit_code == ExitCode.USAGE
    assert "only a member" in outcome.stderr


def test_add_notices_that_its_member_was_removed(invoke, cluster, monkeypatch):
    monkeypatch.setattr("rendezvous_raft.operations.admin.membership.POLL_INTERVAL_S", 0.0)
    cluster.answers["add_member"] = None
    joining = status(members=with_n4(Standing.JOINING))
    cluster.statuses["127.0.0.1:7600"] = [status(), joining, status()]
    outcome = invoke(f"cluster add n4 --region ap {ADDRESSES}")
    assert outcome.exit_code == ExitCode.FAILED
    assert "effect: n4 is not a member" in outcome.stderr


def test_add_does_not_wait_forever_for_a_frozen_member(invoke, cluster, monkeypatch):
    monkeypatch.setattr("rendezvous_raft.operations.admin.membership.POLL_INTERVAL_S", 0.0)
    monkeypatch.setattr("rendezvous_raft.operations.admin.membership.UNREACHED_S_MAX", 0.05)
    cluster.answers["add_member"] = None
    *known, new = with_n4(Standing.JOINING)
    new = replace(new, problem="h:3: connected, but no answer for 9 s")
    cluster.statuses["127.0.0.1:7600"] = status(members=[*known, new])
    outcome = invoke(f"cluster add n4 --region ap {ADDRESSES}")
    assert outcome.exit_code == ExitCode.UNREACHABLE
    assert new.problem in outcome.stderr
