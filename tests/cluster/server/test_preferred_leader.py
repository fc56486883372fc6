"""Three real nodes keep their leader in the preferred region."""

from __future__ import annotations

import asyncio
import json
import tomllib
from contextlib import AsyncExitStack
from pathlib import Path

import aiohttp
import pytest
from click.testing import CliRunner
from support.cluster import start_server
from support.waiting import until

from deploy.aws.cluster import Cluster
from rendezvous_raft.base.settings.node import NodeConfig
from rendezvous_raft.cluster.server.process.lifecycle import Server
from rendezvous_raft.devcluster.topology import free_ports
from rendezvous_raft.operations.cli.app import app


async def rendezvous(*words: str) -> str:
    result = await asyncio.to_thread(CliRunner().invoke, app, words, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.stdout


@pytest.mark.parametrize("source", ["file", "variable", "flag"])
async def test_the_setting_comes_from_anywhere(
    source: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "node.toml"
    file.write_text('preferred_leader_regions = ["eu", "us"]' if source == "file" else "")
    if source == "variable":
        monkeypatch.setenv("RENDEZVOUS_PREFERRED_LEADER_REGIONS", "eu,us")
    flag = ("--preferred-leader-regions", "eu,us") if source == "flag" else ()
    shown = await rendezvous("server", "run", "-c", str(file), *flag, "--show-config", "-o", "json")
    values = {setting["name"]: setting["value"] for setting in json.loads(shown)}
    assert values["preferred_leader_regions"] == ["eu", "us"]


def test_the_file_of_scripts_ec2_passes_the_setting_on() -> None:
    example = Path(__file__).parents[3] / "deploy" / "aws" / "cluster.toml"
    table = tomllib.loads(example.read_text("utf-8"))
    cluster = Cluster.model_validate({**table, "preferred_leader_regions": ["us"]})
    config = NodeConfig.model_validate(tomllib.loads(cluster.settings(cluster.members[0])))
    assert config.preferred_leader_regions == ("us",)
    with pytest.raises(ValueError, match="no region with nodes is 'su'"):
        Cluster.model_validate({**table, "preferred_leader_regions": ["su"]})


@pytest.mark.slow
async def test_the_leadership_returns_after_a_restart(tmp_path: Path) -> None:
    addresses = (f"127.0.0.1:{port}" for port in free_ports(9))
    members = [
        {"name": f"{region}-1", "region": region}
        | {f"{kind}_address": next(addresses) for kind in ("raft", "grpc", "http")}
        for region in ("eu", "us", "ap")
    ]
    async with AsyncExitStack() as stack:

        async def start(name: str) -> Server:
            config = NodeConfig(
                name=name,
                members=members,
                data_dir=tmp_path / name,
                preferred_leader_regions=("eu-x", "eu"),
                preferred_leader_delay_s=1,
                # The nodes share an event loop. A pause of it must not end the operator's choice.
                timers={"election_min_ms": 4_000, "election_max_ms": 6_000},
            )
            return await start_server(stack, config, drain_timeout_s=1)

        eu, us, ap = [await start(member["name"]) for member in members]
        await until(lambda: us.node.status().leader == "eu-1", timeout_s=60)
        await eu.close()
        await until(lambda: us.node.status().leader not in (None, "eu-1"), timeout_s=60)
        shown = await rendezvous("cluster", "status", "--endpoints", us.grpc_address, "-o", "table")
        assert "preferred leader regions: eu-x, eu\n" in shown
        assert shown.count("names 'eu-x', where no member votes") == 1
        async with aiohttp.request("GET", f"http://{us.http_address}/statusz") as answer:
            assert "names 'eu-x'" in (await answer.json())["preferred_leader_notes"][0]
        leader = str(us.node.status().leader)
        await rendezvous("cluster", "transfer-leader", leader, "--endpoints", us.grpc_address)
        await until(
            lambda: any("an operator chose" in str(one.node.status()) for one in (us, ap)),
            timeout_s=60,
        )
        await start("eu-1")
        await rendezvous("cluster", "transfer-leader", "--endpoints", us.grpc_address)
        await until(lambda: us.node.status().leader == "eu-1", timeout_s=60)
