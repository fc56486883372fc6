"""`doctor` may run before a new monitor has announced its names."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from rendezvous_raft.operations.admin.diagnosis import announced_names

ANSWERS = ({}, {"posts": ["eu"]}, {"posts": ["eu", "us"]})


@pytest.mark.parametrize(("timeout_s", "expected"), [(60, ANSWERS[-1]), (0, {})])
async def test_monitors_have_until_the_timeout_to_announce(timeout_s, expected):
    """The client and the route are stand-ins."""
    client = SimpleNamespace(list_services=AsyncMock(side_effect=ANSWERS))
    route = SimpleNamespace(service="posts", regions=["eu", "us"])
    assert await announced_names(client, [route], timeout_s) == expected
