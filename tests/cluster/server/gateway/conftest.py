"""The fixture of the tests of gateways and routing."""

from __future__ import annotations

from contextlib import AsyncExitStack

import pytest
from routing_world import World


@pytest.fixture
async def world():
    async with AsyncExitStack() as stack:
        yield World(stack)
