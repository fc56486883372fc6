"""Runs one small row of `python -m chaos.crowds`. The whole sweep takes minutes."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from chaos.crowds.clients import UnaryWaits
from chaos.crowds.sweep import Row, Sweep

pytestmark = [
    pytest.mark.slow,
    pytest.mark.long,
    pytest.mark.skipif(sys.platform != "linux", reason="needs Linux"),
    pytest.mark.timeout(300),
]


async def test_a_crowd_arrives_and_a_close_answers_all_of_it(tmp_path: Path) -> None:
    readings = []
    row = Row("node", "unary-waits", 300, UnaryWaits, ("close",))
    await Sweep(row, tmp_path, rtt_ms=500).run(["close"], readings.append)
    assert [one.event for one in readings] == ["arrival", "close"]
    assert readings[1].last_s is not None
