"""Finds out what the retries of markers keep alive."""

from __future__ import annotations

import gc
from functools import partial
from types import CellType, FunctionType, MethodType

from rendezvous_raft.context import Session
from rendezvous_raft.tracking.writes.marker_retries import retries


def assert_retries_keep_no_request() -> None:
    """Follows the references of each retry, except into the objects of drivers."""
    left: list[object] = [
        retry
        for queues in vars(retries()).values()
        if isinstance(queues, dict)
        for (server, _), queue in queues.copy().items()
        if not server.endswith("(prepared)")  # its request still has to learn the outcome
        for *_, retry in queue.copy()
    ]
    assert left, "no marker is retried"
    seen: set[int] = set()
    while left:
        one = left.pop()
        assert not isinstance(one, Session | BaseException), f"a retry keeps {one!r}"
        if id(one) in seen:
            continue
        seen.add(id(one))
        is_plain = isinstance(one, partial | MethodType | CellType | tuple | list | dict)
        if isinstance(one, FunctionType):
            left += one.__closure__ or ()
        elif is_plain or str(type(one).__module__).startswith("rendezvous_raft"):
            left += gc.get_referents(one)
