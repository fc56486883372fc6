"""The code of docs/when-it-is-down.md, with a node that runs and with one that does not."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from front_end import loopback_config

from rendezvous_raft import AsyncClient, RendezvousError
from rendezvous_raft.cluster.server.build import build_server

PAGE = Path(__file__).parents[3] / "docs" / "when-it-is-down.md"
NOBODY = "127.0.0.1:1"
BRANCH = "post-storage-01KDE5R2AB7XK3M9QZ2WDH4TC8"


@pytest.fixture(scope="module")
def page() -> dict[str, Any]:
    """Everything that the code of the page defines."""
    defined: dict[str, Any] = {}
    for block in re.findall(r"```python\n(.*?)```", PAGE.read_text(encoding="utf-8"), re.DOTALL):
        exec(block, defined)  # noqa: S102 - our own documentation
    return defined


@pytest.fixture
async def running() -> AsyncIterator[AsyncClient]:
    server = await build_server(loopback_config())
    await server.start()
    async with AsyncClient(server.grpc_address, region="us") as client:
        yield client
    await server.close(drain_timeout_s=5)


@pytest.mark.slow
async def test_a_service_continues_or_stops_as_it_chose(page: dict[str, Any]) -> None:
    async with AsyncClient(NOBODY, region="us") as client:
        with client.request():
            await page["register"](client, BRANCH, fail_open=True)
            with pytest.raises(RendezvousError) as failure:
                await page["register"](client, BRANCH, fail_open=False)
            assert failure.value.retryable
            assert await page["is_visible"](client) is False


@pytest.mark.usefixtures("patient_attempts")
async def test_a_reader_has_no_evidence_for_a_writer_that_failed_open(
    page: dict[str, Any], running: AsyncClient
) -> None:
    async with AsyncClient(NOBODY) as unreachable:
        with running.request():
            await page["register"](unreachable, BRANCH, fail_open=True)
            assert await page["is_visible"](running) is False


@pytest.mark.usefixtures("patient_attempts")
async def test_a_monitor_of_ones_own_releases_the_readers(
    page: dict[str, Any], running: AsyncClient
) -> None:
    closing = asyncio.create_task(page["close_all"](running, "post-storage", "us"))
    with running.request():
        await page["register"](running, BRANCH, fail_open=False)
        assert await page["is_visible"](running) is True
    closing.cancel()
    await asyncio.gather(closing, return_exceptions=True)
