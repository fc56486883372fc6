"""A wait of a test ends with the true result of its condition, or fails and names the condition."""

from __future__ import annotations

import asyncio

import pytest
from support.waiting import WaitedInVain, until, until_sync


async def test_a_wait_returns_the_first_true_result():
    assert until_sync(iter([0, "", "found"]).__next__, timeout_s=None) == "found"
    assert await until(iter([0, "", "found"]).__next__, timeout_s=None) == "found"
    results = iter([0, "", "found"])
    assert await until(lambda: asyncio.sleep(0, next(results))) == "found"


async def test_a_wait_in_vain_names_its_condition():
    with pytest.raises(WaitedInVain, match="a leader"):
        until_sync(lambda: False, "a leader", timeout_s=0)
    for never in (lambda: False, asyncio.Event().wait):
        with pytest.raises(WaitedInVain, match="a leader"):
            await until(never, "a leader", timeout_s=0)


async def test_a_timeout_inside_a_condition_stays_a_timeout():
    def ask():
        raise TimeoutError("no answer")

    with pytest.raises(TimeoutError, match="no answer"):
        await until(ask)
