"""The fixture of the tests of access control."""

from __future__ import annotations

from contextlib import AsyncExitStack

import pytest
from secured import Secured


@pytest.fixture
async def secured(tmp_path):
    async with AsyncExitStack() as stack:
        yield Secured(tmp_path, stack)
