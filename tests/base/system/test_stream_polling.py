"""The thread of an idle stream sleeps for seconds in a monitor or a gateway."""

from __future__ import annotations

import sys

from grpc import _common

from rendezvous_raft.base.system.stream_polling import poll_rarely


def test_grpcio_wakes_a_waiting_thread_less_than_once_a_second(monkeypatch):
    monkeypatch.setattr(_common, "MAXIMUM_WAIT_TIMEOUT", _common.MAXIMUM_WAIT_TIMEOUT)
    poll_rarely()
    sleeps_s = []
    _common.wait(lambda timeout: sleeps_s.append(timeout), lambda: bool(sleeps_s))
    assert sleeps_s[0] > 1


def test_a_grpcio_without_its_private_module_keeps_its_own_pace(monkeypatch):
    monkeypatch.setattr(_common, "MAXIMUM_WAIT_TIMEOUT", 0.1)
    monkeypatch.setitem(sys.modules, "grpc._common", None)
    poll_rarely()
    assert _common.MAXIMUM_WAIT_TIMEOUT == 0.1
