"""Runs small rows of `python -m chaos.crowds`. The whole sweep takes minutes."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

import pytest

from chaos.crowds.clients import UnaryWaits
from chaos.crowds.sweep import Row, Sweep

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="needs Linux"),
    pytest.mark.timeout(300),
]


async def test_a_crowd_arrives_and_a_close_answers_all_of_it(tmp_path: Path) -> None:
    readings = []
    row = Row("node", "unary-waits", 300, UnaryWaits, ("close",))
    await Sweep(row, tmp_path, rtt_ms=500).run(["close"], readings.append)
    assert [one.event for one in readings] == ["arrival", "close"]
    assert readings[1].last_s is not None


async def test_a_crowd_that_arrives_too_slowly_for_its_timeout_comes_again(tmp_path: Path) -> None:
    crowds, readings = [], []

    class LateWaits(UnaryWaits):
        async def fill(self, size: int) -> None:
            crowds.append(self)
            await super().fill(size)
            while self is crowds[0] and self.ended < size:
                await asyncio.sleep(0.05)

    row = Row("node", "unary-waits", 20, LateWaits, ("timeout",))
    await Sweep(row, tmp_path, rtt_ms=500).run(["timeout"], readings.append)
    assert [one.event for one in readings] == ["arrival", "timeout"]
    assert (len(crowds) > 1, crowds[-1].reacted) == (True, 20)
