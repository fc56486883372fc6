"""What people see on a terminal of 80 columns, also with the longest names that are allowed."""

from __future__ import annotations

import dataclasses
import datetime as dt

import click
import pytest
from fake_cluster import MEMBERS, MOMENT, FakeCluster, Invoke, description, status

from rendezvous_raft.client import descriptions, results
from rendezvous_raft.errors import BranchNotFound, Unreachable
from rendezvous_raft.operations.cli.output import Table, table_lines
from rendezvous_raft.operations.cli.session import ExitCode
from rendezvous_raft.types import Status, WaitOutcome

REQUEST = "r" * 128
BRANCH = "b" * 128
SERVICE = "s" * 128
ADDRESS = "ip-10-0-1-10.eu-west-1.compute.internal:7600"
IDENTITY = "adb8f7af498ea512"
REGIONS = tuple(f"region-{number}" for number in range(30))
TERMINAL = {"COLUMNS": "80", "RENDEZVOUS_OUTPUT": "table"}


@pytest.fixture
def long_names(cluster: FakeCluster) -> FakeCluster:
    """A cluster whose answers have the longest names, and a member that is down."""
    members = tuple(
        dataclasses.replace(known, grpc_address=f"{known.name}.{ADDRESS}") for known in MEMBERS
    )
    cluster.statuses = {
        "127.0.0.1:7600": status(members=members, cluster_identity=IDENTITY),
        members[1].grpc_address: status("n2", members=members, ready=False, failed_checks=("x y",)),
    }
    (branch,) = description().branches
    branch = dataclasses.replace(branch, branch_id=BRANCH, service=SERVICE)
    still_open = results.OpenBranch(BRANCH, SERVICE, "", "", REGIONS, 1.9, True)
    gone = results.CloseResult(
        closed=False, already_closed=False, failure=BranchNotFound(f"no branch has the id {BRANCH}")
    )
    summary = descriptions.RequestSummary(REQUEST, Status.OPEN, 2, 1, (SERVICE, "audit"), MOMENT)
    cluster.answers |= {
        "register_branch": results.RegisterBranchResult(REQUEST, BRANCH, False, 41, IDENTITY),
        "register_request": results.RegisterRequestResult(REQUEST, True, 41, IDENTITY),
        "close_branches": results.CloseBranchesResult((gone,), 43, IDENTITY),
        "close_branch": results.CloseBranchResult(True, False, 43, IDENTITY),
        "describe_request": description(request_id=REQUEST, branches=(branch,)),
        "list_requests": [descriptions.RequestPage((summary,), "", 40)],
        "check_request": results.CheckResult(
            Status.OPEN, {}, dict.fromkeys(REGIONS, Status.OPEN), 4
        ),
        "fetch_dependencies": descriptions.Dependencies((SERVICE,), (), 4),
        "wait_request": results.WaitResult(
            WaitOutcome.TIMED_OUT, False, True, 5.0, 43, (still_open,), True
        ),
    }
    return cluster


@pytest.mark.parametrize(
    ("line", "names"),
    [
        ("cluster status", [f"n3.{ADDRESS}"]),
        ("cluster status --wide", [f"n3.{ADDRESS}", IDENTITY]),
        ("cluster members", [f"n2.{ADDRESS}"]),
        ("cluster members --wide", [f"n2.{ADDRESS}"]),
        ("cluster digest", ["ab" * 32]),
        ("check health", [f"n3.{ADDRESS}"]),
        ("request register", [REQUEST, f"41@{IDENTITY}"]),
        ("request list", [REQUEST, SERVICE]),
        ("request show r1", [REQUEST, BRANCH, SERVICE]),
        ("request check r1", list(REGIONS)),
        (f"request wait {REQUEST}", [REQUEST, BRANCH, SERVICE]),
        ("request dependencies r1", [SERVICE]),
        (f"request close {REQUEST} --all-regions --yes", [REQUEST, BRANCH]),
        ("branch register --service s --region eu", [REQUEST, BRANCH, f"41@{IDENTITY}"]),
        (f"branch close {BRANCH} --all-regions", [BRANCH]),
    ],
)
def test_no_name_is_broken_into_pieces(
    invoke: Invoke, long_names: FakeCluster, line: str, names: list[str]
) -> None:
    shown = invoke(line, env=TERMINAL).stdout
    words = shown.replace(",", " ").split()
    assert set(names) <= {word.rstrip(":)") for word in words}
    # A line is longer than the terminal only because of a single name.
    for text in shown.splitlines():
        assert len(text) <= 80 or len(text) - max(map(len, text.split())) <= 30, text


def test_a_cluster_with_a_dead_node_fits_and_says_below_why(
    invoke: Invoke, cluster: FakeCluster
) -> None:
    cluster.statuses["127.0.0.1:7620"] = Unreachable(
        "no connection to 127.0.0.1:7620: connection refused, so no node is running there"
    )
    outcome = invoke("cluster status", env=TERMINAL)
    assert outcome.exit_code == ExitCode.OK
    assert (
        outcome.stdout
        == """\
name  region  gRPC            role      revision  waits  health
n1    eu      127.0.0.1:7600  leader    40        0      healthy
n2    us      127.0.0.1:7610  follower  40        0      healthy
n3    ap      127.0.0.1:7620                             no answer

n3: not reachable at 127.0.0.1:7620 (from the member list of n1): connection
  refused, so no node is running there
"""
    )


def test_a_usual_list_of_requests_is_a_table(invoke: Invoke, cluster: FakeCluster) -> None:
    summary = descriptions.RequestSummary(
        "01MAFRYVXF8N3WXG6DM2S12PJK",
        Status.OPEN,
        12,
        1,
        ("post-storage", "media", "audit"),
        dt.datetime.now(dt.UTC) - dt.timedelta(minutes=100),
    )
    cluster.answers["list_requests"] = [descriptions.RequestPage((summary,) * 2, "", 40)]
    assert invoke("request list", env=TERMINAL).stdout.splitlines() == [
        "request                     status  open     age      services",
        *["01MAFRYVXF8N3WXG6DM2S12PJK  open    1 of 12  100 min  post-storage, media …"] * 2,
    ]
    cluster.answers["list_requests"] = [descriptions.RequestPage((), "", 40)]
    assert invoke("request list", env=TERMINAL).stdout == "no requests\n"


def test_a_wide_character_takes_two_columns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "12")
    assert table_lines(Table(("a", "b"), (("東京", "x"), ("eu", "y"))))[1:] == [
        "東京  x",
        "eu    y",
    ]


def test_text_in_a_list_of_values_is_wrapped_below_its_value() -> None:
    table = Table(("log", ""), (("problem", "word " * 20), ("node", ""), ("at", "1")))
    assert [click.unstyle(line) for line in table_lines(table)] == [
        "problem  " + " ".join(["word"] * 14),
        " " * 9 + " ".join(["word"] * 6),
        "at       1",
    ]
