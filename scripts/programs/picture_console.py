"""Makes docs/console.png: the console of three real nodes, after some requests.

The monitors are stand-ins, which close each branch after a fixed lag. It needs Chromium.
"""

from __future__ import annotations

import asyncio
import tempfile
from contextlib import AsyncExitStack, aclosing
from pathlib import Path

from PIL import Image
from suites.integration.chromium import chromium  # type: ignore[import-not-found]

from rendezvous_raft.client import AsyncClient
from rendezvous_raft.devcluster.cluster import ClusterSettings, DevCluster
from rendezvous_raft.types import SubscriptionEventKind

PICTURE = Path(__file__).resolve().parents[2] / "docs" / "console.png"
LAGS_S = {"eu": 0.02, "us": 0.3, "ap": 0.7}
REQUESTS = {
    "publish-4711": ("posts",),
    "comment-4712": ("posts",),
    "publish-4713": ("posts", "timeline"),
    "follow-4714": ("timeline",),
}


async def monitor(client: AsyncClient, service: str, region: str) -> None:
    """Closes each branch of a service after the lag of a region."""
    async with aclosing(client.subscribe(service, region, group="monitors")) as events:
        async for event in events:
            if event.kind is SubscriptionEventKind.OPEN:
                await asyncio.sleep(LAGS_S[region])
                await client.close_branch(event.branch_id, region)


async def main(directory: Path) -> None:
    """Runs the requests, and saves what the browser shows."""
    settings = ClusterSettings(node_count=3, regions=tuple(LAGS_S), data_dir=directory / "cluster")
    async with AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(DevCluster(settings, report=lambda _event: None))
        client = await stack.enter_async_context(AsyncClient(cluster.endpoints))
        page = await stack.enter_async_context(chromium(directory / "browser"))
        tasks = await stack.enter_async_context(asyncio.TaskGroup())
        for service in ("posts", "timeline"):
            for region in LAGS_S:
                stack.callback(tasks.create_task(monitor(client, service, region)).cancel)
        await page.emulate(width=1150)
        await page.visit(f"http://{cluster.nodes[0].http_address}/console/#request=publish-4713")
        await page.text("#services", "posts", "timeline")
        for request_id, services in REQUESTS.items():
            for service in services:
                await client.register_branch(service, regions=tuple(LAGS_S), request_id=request_id)
                await asyncio.sleep(0.2)
            await client.wait_request(request_id=request_id, timeout=60)
        await page.text("#requests tbody tr:first-child", "follow-4714", "settled")
        await page.text("#request", "0 of 2 branches open")
        await page.text("#summary .ok", "sees no problem")
        await page.screenshot(directory / "page.png")
    with Image.open(directory / "page.png") as image:
        image.quantize(128, Image.Quantize.MAXCOVERAGE).save(PICTURE, optimize=True)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        asyncio.run(main(Path(scratch)))
