"""Keeps quick tests from depending on the speed of the host, which may stall at any moment.

A quick test fails if it gives a call of the SDK a timeout that a stall would use up.
With `--stall N`, each test also meets a stall, right after it has set its Nth short real timer.
"""

from __future__ import annotations

import asyncio
import ctypes
import sys
import traceback
from collections.abc import Iterator

import pytest

from rendezvous_raft.base.system import clock, process
from rendezvous_raft.client._calls import Call
from rendezvous_raft.client._connections import RealTimeout

STALL_S = 1.5
"""The longest stall that a quick test must survive."""
TIMEOUT_S_MIN = 2.0
"""The shortest timeout within which a quick test may expect an answer."""
GRACE_S = 60.0
"""The time that `patient_attempts` adds to each attempt."""
_CLIENTS = {
    f"rendezvous_raft.client.{name}" for name in ("_async_client", "_sync_client", "checks")
}
_PREPARE = Call.prepare


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--stall", type=int, metavar="N", help="stall at a test's Nth short timer")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "may_time_out: passes even if its short calls get no answer")


@pytest.fixture
def patient_attempts() -> Iterator[None]:
    """Lets each attempt of a call await its answer. The timeout still ends retries and waits."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Call, "prepare", lambda *arguments: _PREPARE(*arguments) + GRACE_S)
        yield


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Iterator[None]:
    hasty: list[str] = []
    with pytest.MonkeyPatch.context() as patch:
        if not (item.get_closest_marker("slow") or item.get_closest_marker("may_time_out")):
            hasty = watch_for_short_calls(patch)
        if item.config.option.stall:
            stall_at_timer(item.config.option.stall, patch)
        result = yield
    if hasty:
        pytest.fail(
            f"a stall of the host would use up the {hasty[0]}. Give the call {TIMEOUT_S_MIN:g} s,"
            " or use the fixture `patient_attempts` or the mark `may_time_out`",
            pytrace=False,
        )
    return result


def watch_for_short_calls(patch: pytest.MonkeyPatch) -> list[str]:
    """Returns a list that receives the calls to which a test gives too little time."""
    hasty, start = [], Call.start

    def note_and_start(call, routes):
        if call.timeout_s < TIMEOUT_S_MIN and Call.prepare is _PREPARE and _is_chosen_by_test(call):
            hasty.append(f"{call.timeout_s:g} s of {call.method.name}")
        start(call, routes)

    patch.setattr(Call, "start", note_and_start)
    return hasty


def _is_chosen_by_test(call: Call) -> bool:
    """Leaves out the product's own calls, whose timeouts may be what a stall has left over."""
    modules = {frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(None)}
    is_direct = {name for name in modules if name.startswith("rendezvous_raft.")} <= _CLIENTS
    return is_direct and abs(call.timeout_s - round(call.timeout_s, 3)) < 1e-12


def stall_at_timer(number: int, patch: pytest.MonkeyPatch) -> None:
    """Stalls once, after the timer with this number. Timers from the same place count as one."""
    places: dict[str, None] = {}
    loop_call_at, thread_call_at = asyncio.BaseEventLoop.call_at, process.Scheduler.call_at
    add_to_time = RealTimeout.__radd__

    def note(seconds: float, place: str) -> None:
        if 0 < seconds < STALL_S and place not in places:
            places[place] = None
            if len(places) == number:
                sys.stderr.write(f"stalled after a timer of {seconds:.3f} s from {place}\n")
                ctypes.PyDLL(None).usleep(int(STALL_S * 1e6))  # Holds the GIL, so all threads stop.

    def on_loop(loop, when, *arguments, **options):
        timer = loop_call_at(loop, when, *arguments, **options)
        if type(loop).time is asyncio.BaseEventLoop.time:
            note(when - loop.time(), _caller())
        return timer

    def in_thread(scheduler, when, *arguments):
        thread_call_at(scheduler, when, *arguments)
        note(when - clock.monotonic(), _caller())

    def for_grpc(timeout, now):
        deadline = add_to_time(timeout, now)
        note(timeout, _caller())
        return deadline

    patch.setattr(asyncio.BaseEventLoop, "call_at", on_loop)
    patch.setattr(process.Scheduler, "call_at", in_thread)
    patch.setattr(RealTimeout, "__radd__", for_grpc)


def _caller() -> str:
    """Returns the place outside of asyncio that is setting a timer."""
    frame = sys._getframe(2)
    while frame.f_back and frame.f_globals["__name__"].startswith("asyncio."):
        frame = frame.f_back
    return f"{frame.f_code.co_filename}:{frame.f_lineno}"
