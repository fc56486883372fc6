"""Keeps a busy host from changing which reads take a checkpoint, in tests with a real clock.

A stall would look like a pause of the application, a distant primary, or trouble that uses up the
budget's time. The tests in virtual time, and all programs that tests start, have the real limits.
"""

from __future__ import annotations

import math

import pytest

from rendezvous_raft.context import session
from rendezvous_raft.tracking.checkpoints import freshness_budget

VIRTUAL = {"tracking", "outcomes"}
"""The directories whose reads run on a virtual clock."""


@pytest.fixture(autouse=True)
def _steady_budget(request):
    if request.path.parent.name in VIRTUAL:
        yield
        return
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(session, "PAUSE_S", math.inf)
        patch.setattr(freshness_budget, "DISTANT_S", math.inf)
        patch.setattr(freshness_budget, "FULL_S", 600.0)
        yield
