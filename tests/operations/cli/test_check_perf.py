from __future__ import annotations

import json
import os
import signal
from collections.abc import Iterator
from typing import Any

import pytest
from click.testing import CliRunner, Result
from fake_cluster import FakeCluster, Invoke

from rendezvous_raft import AsyncClient, Client
from rendezvous_raft.errors import DeadlineExceeded, NoLeader, Overloaded
from rendezvous_raft.operations.cli.app import app
from rendezvous_raft.operations.cli.session import ExitCode
from rendezvous_raft.testing import TestServer


@pytest.fixture
def endpoint() -> Iterator[str]:
    with TestServer() as server:
        yield server.address


def check(endpoint: str, options: str = "--latency-max 1m") -> Result:
    line = f"check perf --endpoints {endpoint} --rate 50 --duration 0.2s -o json {options}"
    return CliRunner().invoke(app, line.split(), catch_exceptions=False)


def failed(outcome: Result) -> set[str]:
    """The checks that failed, without the rate, which depends on the machine."""
    answer = json.loads(outcome.stdout)
    assert outcome.exit_code == (ExitCode.OK if answer["passed"] else ExitCode.FAILED)
    return {one["check"] for one in answer["checks"] if not one["passed"]} - {"rate"}


def state(endpoint: str) -> tuple[int, int]:
    with Client(endpoint) as client:
        status = client.cluster_status()
    return status.requests, status.branches_open


def test_it_leaves_nothing_open_and_warns_of_nothing(
    endpoint: str, caplog: pytest.LogCaptureFixture
) -> None:
    assert failed(check(endpoint)) == set()
    assert state(endpoint) == (10, 0)
    assert "Rendezvous:" not in caplog.text


def test_slow_calls_fail(endpoint: str) -> None:
    assert failed(check(endpoint, "--latency-max 0s")) == {"register", "close", "wait"}


def test_failed_closes_are_repeated_at_the_end(
    endpoint: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(*_: Any, **__: Any) -> None:
        raise Overloaded("busy")

    monkeypatch.setattr(AsyncClient, "close_branch", refuse)
    assert failed(check(endpoint)) == {"errors", "close", "wait"}
    assert state(endpoint) == (10, 0)
    monkeypatch.setattr(AsyncClient, "close_branches", refuse)
    outcome = check(endpoint)
    assert "left open" in failed(outcome)
    assert "up to 10 branches" in outcome.stderr


def test_sigterm_closes_the_branches(endpoint: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def terminate(*_: Any, **__: Any) -> None:
        os.kill(os.getpid(), signal.SIGTERM)
        raise Overloaded("busy")

    monkeypatch.setattr(AsyncClient, "close_branch", terminate)
    assert check(endpoint, "--rate 1 --duration 1m").exit_code == 128 + signal.SIGTERM
    assert state(endpoint)[1] == 0


@pytest.mark.parametrize("error", [NoLeader("no leader"), DeadlineExceeded("no answer")])
def test_no_load_without_a_leader(invoke: Invoke, cluster: FakeCluster, error) -> None:
    cluster.answers["list_requests"] = error
    assert invoke("check perf").exit_code == ExitCode.UNREACHABLE
