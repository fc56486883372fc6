"""A test that a stall of the host would fail also fails on an idle host."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

CALLS = """
import pytest
from rendezvous_raft.testing import TestServer
@pytest.fixture(scope="module")
def client():
    with TestServer() as server:
        yield server.client()
def register(client, timeout):
    client.register_request("r", timeout=timeout)
def look(client):
    try: register(client, 0.5)
    except Exception: pass
def test_hasty(client): look(client)
def test_generous(client): register(client, 60)
def test_patient(client, patient_attempts): register(client, 0.001)
@pytest.mark.may_time_out
def test_marked(client): look(client)
@pytest.mark.slow
def test_slow(client): look(client)
"""
TIMERS = """
import asyncio
from chaos.benches.virtual_time import run_virtual
async def answer_within(seconds):
    async with asyncio.timeout(seconds):
        for _ in range(3): await asyncio.sleep(0)
def test_hasty(): asyncio.run(answer_within(1.4))
def test_generous(): asyncio.run(answer_within(60))
def test_virtual(): run_virtual(answer_within(1.4))
"""


@pytest.mark.parametrize(
    ("tests", "options", "advice", "passed"),
    [
        pytest.param(CALLS, [], "the 0.5 s of RegisterRequest", 4, id="calls"),
        pytest.param(TIMERS, ["--stall", "1"], "stalled after a timer of", 2, id="timers"),
    ],
)
def test_only_a_test_that_needs_a_fast_host_fails(tmp_path, tests, options, advice, passed):
    (tmp_path / "test_it.py").write_text(tests)
    directory = Path(__file__).parents[2]
    path = f"{directory}:{directory.parent}"
    output = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "support.stalls", "-q", *options],
        cwd=tmp_path,
        env={"PYTHONPATH": path, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        check=False,
    ).stdout
    assert "FAILED test_it.py::test_hasty" in output
    assert advice in output
    assert f"1 failed, {passed} passed" in output
