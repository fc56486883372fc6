"""Holds back the registrations of a service that a node sheds (G8). Reads no clock.

A refusal costs the node little, but a flood of them would take the time that it has for useful
work. So after a refusal, a registration needs a token, and each success earns a little more than
one. The node then refuses about a fifth of what it gets. The other attempts fail in this process,
and their calls pause as after the node's own refusal.

New calls get the tokens first. A call that has waited long may be of no use to its caller any more.
The more attempts fail here, the longer their calls pause, because retries cost the application CPU.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.client._messages import Draft
from rendezvous_raft.client._policy import EXCESS_KEY
from rendezvous_raft.errors import Overloaded, RendezvousError

TOKENS_PER_SUCCESS = 1.25
PAUSES_MAX = 10
"""A service is free again after so many pauses in which none of its calls was held back."""
RECENT_ATTEMPTS = 64
"""The share of attempts that were sent is a moving average over about this many attempts."""


@dataclass(slots=True)
class _Shed:
    """What a client knows about one shed service."""

    message: str
    details: dict[str, str]
    pause_s: float
    refused_at: float
    """By the node or by this process."""
    probed_at: float
    tokens: float = 0.0
    sent_share: float = 1.0
    short_at: float = -math.inf
    """When a first attempt last found no token."""


class Throttle:
    """The shed services of one client at one endpoint. Not thread-safe."""

    def __init__(self) -> None:
        self._shed: dict[str, _Shed] = {}

    def __bool__(self) -> bool:
        """Returns whether a service is shed. Until then, only `refused` has an effect."""
        return bool(self._shed)

    def refused(self, error: RendezvousError, now: float) -> None:
        """Notes the error of a call."""
        if pause_s := error.retry_after:
            self._shed = {name: one for name, one in self._shed.items() if _lasts(one, now)}
            new = _Shed(error.message, dict(error.details), pause_s, now, now)
            self._shed.setdefault(error.details.get("service", ""), new).refused_at = now

    def succeeded(self, request: Any) -> None:
        """Notes the success of a call."""
        if shed := self._shed.get(_service_of(request)):
            shed.tokens += TOKENS_PER_SUCCESS

    def admit(self, request: Any, now: float, *, is_retry: bool) -> None:
        """Raises `Overloaded` unless a call may be sent. One may after each pause."""
        if (shed := self._shed.get(service := _service_of(request))) is None:
            return
        shed.sent_share -= shed.sent_share / RECENT_ATTEMPTS
        if not _lasts(shed, now):
            del self._shed[service]
        elif shed.tokens >= 1 and not (is_retry and now < shed.short_at + shed.pause_s):
            shed.tokens -= 1
        elif now >= shed.probed_at + shed.pause_s:
            shed.probed_at = now
        else:
            shed.refused_at, shed.short_at = now, shed.short_at if is_retry else now
            excess = round(1 / max(shed.sent_share, 1 / RECENT_ATTEMPTS))
            raise Overloaded(shed.message, details={**shed.details, EXCESS_KEY: str(excess)})
        shed.sent_share += 1 / RECENT_ATTEMPTS


def _lasts(shed: _Shed, now: float) -> bool:
    return now < shed.refused_at + PAUSES_MAX * shed.pause_s


def _service_of(request: Any) -> str:
    """Returns the service of a registration's first branch, and for other calls no service."""
    if isinstance(request, Draft) and request.shapes:
        return _service_in(request.shapes[0])
    if isinstance(request, pb.RegisterBranchRequest):
        return request.branch.service
    if isinstance(request, pb.RegisterBranchesRequest) and request.branches:
        return request.branches[0].service
    return "\n"


@lru_cache(maxsize=64)
def _service_in(shape: bytes) -> str:
    return str(pb.BranchSpec.FromString(shape).service)
