from __future__ import annotations

import pytest
from shard_world import World

from chaos.benches.virtual_time import VirtualLoop


def pytest_asyncio_loop_factories(config, item):
    return {"virtual": VirtualLoop}


@pytest.fixture
async def world():
    async with World() as opened:
        yield opened
