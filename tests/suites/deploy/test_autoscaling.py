"""`rendezvous scale` with a real Prometheus, which discovers the shards that it starts."""

from __future__ import annotations

import asyncio
import json
import sys
from contextlib import AsyncExitStack

import pytest
import redis.asyncio
from click.testing import CliRunner
from observed_cluster import prometheus
from test_dashboards import has_data, panels

from rendezvous_raft import AsyncClient
from rendezvous_raft.client.shard_admin import ShardAdmin
from rendezvous_raft.devcluster.cluster import MONITOR, ClusterSettings, DevCluster, StoreSettings
from rendezvous_raft.devcluster.node_process import NodeProcess
from rendezvous_raft.devcluster.shards import running_gateway
from rendezvous_raft.devcluster.topology import free_ports
from rendezvous_raft.operations.admin.scaling.providers import LocalProvider
from rendezvous_raft.operations.cli.app import app

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

PACE = "--window 4s --shrink-after 4.1s --cool-down 100ms --drain 100ms --interval 200ms"


def scraping(directory, targets):
    listed = [
        {"targets": [address], "labels": {"cluster": "shop", "role": role, "node": role}}
        for role, address in targets.items()
    ]
    found = [{"files": [f"{directory}/*.json"], "refresh_interval": "500ms"}]
    job = {"job_name": "rendezvous", "static_configs": listed, "file_sd_configs": found}
    return json.dumps({"global": {"scrape_interval": "1s"}, "scrape_configs": [job]})


@pytest.mark.long(reason="waits until Prometheus has seen the load rise and fall")
async def test_a_shard_comes_and_goes_with_the_load(tmp_path):
    store = StoreSettings(services=("posts",), replication_delay_s=0)
    settings = ClusterSettings(
        node_count=1, regions=("eu",), data_dir=tmp_path / "home", store=store, ready_timeout_s=120
    )
    (tmp_path / "ceilings.toml").write_text("shard = 2\ngateway = 1e6\nmonitor = 1e6", "utf-8")
    shards, own = tmp_path / "shards", f"127.0.0.1:{free_ports(1)[0]}"
    shards.mkdir()
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        home = await enter(DevCluster(settings, report=print))
        address, gateway = await enter(running_gateway(home.endpoints, tmp_path / "gateway.log"))
        targets = {"node": home.nodes[0].http_address, "gateway": gateway.http_address}
        targets |= {"monitor": home.process(MONITOR).http_address, "scaler": own}
        server = await enter(prometheus(scraping(shards, targets), tmp_path / "prometheus"))
        flags = ["--endpoints", home.endpoints, "--prometheus", server._url]
        flags += ["--ceilings", str(tmp_path / "ceilings.toml")]
        command = [sys.executable, "-m", "rendezvous_raft", "scale", "run", *flags, *PACE.split()]
        command += ["--local", str(shards), "--max-shards", "2", "--http-address", own]
        scaler = NodeProcess(name="", command=command, http_address=own, log_path=tmp_path / "log")
        stack.push_async_callback(LocalProvider(shards).stop, "auto1")
        stack.push_async_callback(scaler.stop)
        await scaler.start()
        client = await enter(AsyncClient(address, region="eu", pipeline=False, timeout=60))
        data = await enter(redis.asyncio.from_url(home.store_urls["eu"]))
        admin, requests = ShardAdmin(AsyncClient, home.endpoints, timeout_s=60), []

        async def post():
            assert scaler.running, scaler.log_tail()
            await client.shard_map()
            with client.request() as request:
                branch = await client.register_branch("posts", regions=["eu"])
                await data.set(f"rendezvous:{branch.branch_id}", 1)
                await client.wait_request(timeout=60, on_timeout="raise")
                requests.append(request.context)

        async def plan():
            words = ["scale", "plan", *flags, "--window", "30s", "-o", "json"]
            return await asyncio.to_thread(CliRunner().invoke, app, words)

        while not await server.query('rendezvous_scaler_shard_load{shard="auto1"} > 0'):
            await post()
        for queries in panels(scaling=True).values():
            for query in queries:
                while not has_data(await server.query(query)):
                    await post()
        planning = asyncio.create_task(plan())
        while not planning.done():
            await post()
        needs = {one["kind"]: one for one in json.loads(planning.result().stdout)["needs"]}
        assert [one["running"] for one in needs.values()] == [2, 1, 1]
        assert (needs["gateway"]["needed"], needs["monitor"]["needed"]) == (1, 1)

        while (shards / "auto1").exists():
            assert scaler.running, scaler.log_tail()
            await asyncio.sleep(0.1)  # tidy: allow sleeping-tests: polls other processes
        assert [shard.name for shard in (await admin.describe()).retired] == ["auto1"]
        late = next(one for one in requests if one.request_id.endswith("auto1"))
        assert len((await client.describe_request(late.request_id)).branches) == 1
        assert await scaler.stop() == 0
