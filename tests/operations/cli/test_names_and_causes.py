"""`rendezvous service`, and the causes that `request wait --explain` names, with a real node."""

from __future__ import annotations

import json
import threading
from contextlib import closing

import pytest
from click.testing import CliRunner

from rendezvous_raft.operations.cli.app import app
from rendezvous_raft.testing import TestServer


@pytest.fixture
def server():
    with TestServer() as server:
        for region in ("eu", "us"):
            with closing(server.client(region).subscribe("shop")) as events:
                next(events)
                server.clock.advance(1)
        yield server


def run(server, line):
    return CliRunner().invoke(app, [*line.split(), "--endpoints", server.address])


def test_services_are_listed_and_forgotten(server):
    listed = json.loads(run(server, "service list -o json").stdout)
    assert listed == {"services": [{"service": "shop", "regions": ["eu", "us"]}]}
    assert run(server, "service forget shop --region eu").exit_code == 0
    again = run(server, "service forget shop --region eu")
    assert (again.exit_code, "is not announced" in again.stderr) == (1, True)
    assert "us" in run(server, "service forget shop").stdout
    assert "No service is announced" in run(server, "service list").stderr


@pytest.mark.usefixtures("patient_attempts")
def test_a_mistyped_name_is_explained(server, caplog):
    server.client().register_branch("shop", regions=["us"], request_id="r")
    explained = run(server, "request wait r --service shops --explain --timeout 100ms").stderr
    assert "the service 'shops' (nearest known name: 'shop')" in explained
    assert "shops" not in caplog.text  # With `-o json`, each line of standard error must be JSON.


@pytest.mark.slow
def test_both_kinds_of_expiry_are_explained(server):
    server.client().register_request("settled")
    server.client().register_branch("shop", request_id="open", monitored=False)
    server.clock.advance(3_700)
    settled = run(server, "request wait settled --explain")
    assert (settled.exit_code, "expired with all" in settled.stderr) == (0, True)
    lost = run(server, "request wait open --explain")
    assert (lost.exit_code, "cannot know: evicted" in lost.stderr) == (1, True)


def test_a_branch_that_a_monitor_finds_is_explained(server):
    client = server.client("us")
    with closing(client.subscribe("shop")) as events:
        next(events)
        monitor = threading.Thread(target=lambda: client.close_branch(next(events).branch_id, "us"))
        monitor.start()
        found = run(server, "request wait r --region us --require b1 --explain")
        monitor.join()
    assert (found.exit_code, "visible, although not registered  b1" in found.stderr) == (0, True)
