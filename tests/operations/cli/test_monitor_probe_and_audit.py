"""`rendezvous monitor probe` and `audit`, against a real Redis and a real node."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest
import redis
from fake_cluster import Invoke

from rendezvous_raft.operations.cli.session import ExitCode
from rendezvous_raft.protocol.markers import marker_key
from rendezvous_raft.shims.redis import RedisShim
from rendezvous_raft.testing import TestServer

pytestmark = pytest.mark.slow
AWAY = "redis://127.0.0.1:1"


@pytest.fixture
def url(redis_server: Any) -> str:
    """A database that no other test uses."""
    return f"redis://127.0.0.1:{redis_server.port}/9"


@pytest.fixture
def store(url: str) -> Iterator[redis.Redis]:
    with redis.Redis.from_url(url) as client:
        client.flushdb()
        yield client


def watching(*urls: str) -> str:
    endpoints = " ".join(f"--endpoint {url}" for url in urls)
    return f"--service posts --region eu --datastore redis {endpoints}"


def test_a_probe_says_where_a_branch_is_visible(
    invoke: Invoke, url: str, store: redis.Redis
) -> None:
    store.set(marker_key("b1"), "")
    found = invoke(f"monitor probe b1 {watching(url)} -o json")
    assert found.exit_code == ExitCode.OK, found.output
    (answer,) = json.loads(found.stdout)
    assert (answer["endpoint"], answer["result"]) == (url[8:-2], "visible")

    assert invoke(f"monitor probe b2 {watching(url)}").exit_code == ExitCode.FAILED
    partly = invoke(f"monitor probe b1 {watching(url, AWAY)} -o jsonl")
    assert partly.exit_code == ExitCode.FAILED
    answers = [json.loads(line) for line in partly.stdout.splitlines()]
    assert [answer["result"] for answer in answers] == ["visible", "failed"]
    assert "127.0.0.1:1" in answers[1]["problem"]
    table = invoke(f"monitor probe b1 {watching(url, AWAY)} -o table").stdout
    assert "visible" in table
    assert "127.0.0.1:1" in table


def test_an_unknown_option_of_a_url_is_named(invoke: Invoke) -> None:
    outcome = invoke(f"monitor probe b1 {watching('redis://127.0.0.1:1?bogus=1')}")
    assert outcome.exit_code == ExitCode.USAGE
    assert "unknown option 'bogus'" in outcome.stderr


def test_a_password_beyond_latin_1_is_used_and_not_shown(invoke: Invoke) -> None:
    probe = "monitor probe b1 --service s --region eu --datastore mysql"
    outcome = invoke(f"{probe} --endpoint mysql://u:a€b@127.0.0.1:1/d")
    assert "Connection refused" in outcome.stdout + outcome.stderr
    assert "20ac" not in outcome.stdout + outcome.stderr


def test_a_probe_with_a_wrong_endpoint_changes_nothing(invoke: Invoke) -> None:
    outcome = invoke(f"monitor probe b1 {watching('http://127.0.0.1:1')}")
    assert outcome.exit_code == ExitCode.USAGE
    assert "not a Redis URL" in outcome.stderr
    assert invoke("monitor probe b1").exit_code == ExitCode.USAGE


def test_an_audit_finds_missing_markers_missing_closes_and_unknown_branches(
    invoke: Invoke,
    url: str,
    store: redis.Redis,
    rendezvous_server: TestServer,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    client = rendezvous_server.client("eu")
    with client.request():
        never_written = client.register_branch("posts", regions=["eu"]).branch_id
        written = RedisShim(client, store, "posts", regions=["eu"]).write("post:1", "data")
    assert written in rendezvous_server.open_branches()  # also waits for its registration
    store.set(marker_key("closed"), "")
    command = f"monitor audit {watching(url)} --endpoints {rendezvous_server.address}"

    found = invoke(f"{command} --older-than 0s -o json")
    assert found.exit_code == ExitCode.FAILED, found.output
    (answer,) = json.loads(found.stdout)
    assert (answer["open"], answer["late"], answer["markers"]) == (2, 2, 2)
    assert {one["branch_id"]: one["finding"] for one in answer["branches"]} == {
        never_written: "open, no marker",
        written: "open, has marker",
        "closed": "marker only",
    }
    printed = invoke(f"{command} --older-than 0s -o table")
    assert never_written in printed.stdout
    assert "marker only" not in printed.stdout
    assert f"late branches have no marker on {url[8:-2]}" in printed.stderr

    monkeypatch.setattr("rendezvous_raft.monitor.probes.redis.SCAN_BATCH", 1)
    monkeypatch.setattr("rendezvous_raft.monitor.inspection.PROGRESS_INTERVAL_S", 0)
    for number in range(20):
        store.set(marker_key(f"more {number}"), "")
    limited = invoke(f"{command} --markers-max 3 -o json")
    (answer,) = json.loads(limited.stdout)
    assert 3 <= answer["markers"] < 22
    assert f"only {answer['markers']} markers were read" in limited.stderr
    assert "markers read" in limited.stderr

    recent = invoke(f"{command} -o json")
    assert recent.exit_code == ExitCode.OK, recent.output
    (answer,) = json.loads(recent.stdout)
    assert (answer["open"], answer["late"]) == (2, 0)


def test_an_audit_without_an_answer_from_the_datastore_fails(
    invoke: Invoke, rendezvous_server: TestServer
) -> None:
    nodes = f"--endpoints {rendezvous_server.address}"
    outcome = invoke(f"monitor audit {watching(AWAY)} {nodes} -o json")
    assert outcome.exit_code == ExitCode.FAILED
    (answer,) = json.loads(outcome.stdout)
    assert answer["markers"] is None
    assert "127.0.0.1:1" in answer["problem"]
