"""The clocks of the SDK keep running when an application freezes its own."""

from __future__ import annotations

import asyncio
import time
from importlib import import_module

import pytest

from rendezvous_raft.base.system import clock
from rendezvous_raft.instrument.request.incoming import new_request
from rendezvous_raft.instrument.server_clock import ServerClock
from rendezvous_raft.protocol import horizon


@pytest.mark.slow
@pytest.mark.parametrize("date", ["2001-01-01", "2101-01-01"])
@pytest.mark.parametrize(
    ("library", "function"), [("freezegun", "freeze_time"), ("time_machine", "travel")]
)
def test_times_ids_and_pauses_are_real(library, function, date):
    freeze = getattr(import_module(library), function)
    began_s, began_ms = time.monotonic(), time.time_ns() // 1_000_000
    with freeze(date, tick=False):
        with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
            runner.run(clock.sleep_async(0.001))
        now_s, ids = clock.monotonic(), [ServerClock().ulid(), new_request().request_id]
    assert began_s < now_s <= time.monotonic()
    assert all(began_ms <= horizon.time_ms(one) <= time.time() * 1_000 for one in ids)
