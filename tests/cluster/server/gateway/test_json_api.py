"""JSON over HTTP on nodes and gateways. ../access/test_every_rpc.py has the roles."""

from __future__ import annotations

import asyncio
import io
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import aiohttp
import pytest
from aiohttp.test_utils import make_mocked_request
from routing_world import id_in, metric, page, waits_at
from support.waiting import until

from rendezvous_raft.base.settings.node import NodeConfig
from rendezvous_raft.cluster.server.api.http_port import CONNECTIONS_MAX
from rendezvous_raft.cluster.server.api.json_api import METHODS
from rendezvous_raft.cluster.server.gateway.settings import GatewayConfig
from rendezvous_raft.errors import PermissionDenied

GUIDE = Path(__file__).parents[4] / "docs" / "http.md"
BRANCH = {"branchId": "b", "service": "posts", "regions": ["eu"]}


async def post(process, method, body, **headers):
    data = body if isinstance(body, bytes) else json.dumps(body).encode()
    headers = {"Content-Type": "application/json"} | {
        name.replace("_", "-"): value for name, value in headers.items()
    }
    url = f"http://{process.http_address}/v1/{method}"
    async with aiohttp.request("POST", url, data=io.BytesIO(data), headers=headers) as response:
        return response.status, await response.json()


@pytest.fixture(params=["node", "gateway"])
async def process(world, request):
    world.first = await world.node()
    return world.first if request.param == "node" else await world.gateway(world.first)


@pytest.mark.skipif(not shutil.which("curl"), reason="curl is not installed")
async def test_the_guide_runs_with_curl(process):
    script = "".join(re.findall(r"```sh\n(.*?)```", GUIDE.read_text(), re.DOTALL))
    script = script.replace("127.0.0.1:7601", process.http_address)
    shell = await asyncio.create_subprocess_exec("sh", "-ec", script, stdout=-1)
    registered, early, closed, late = map(json.loads, (await shell.communicate())[0].splitlines())
    assert (registered["branchId"], closed["closed"]) == ("post-1", True)
    assert (early["timedOut"], early["openBranches"][0]["branchId"]) == (True, "post-1")
    assert (late["timedOut"], late["known"]) == (False, True)
    assert await metric(process, "grpc_server_handled_total", '"OK",grpc_method="WaitRequest"') == 2


async def test_a_wait_for_a_mistyped_region_answers_as_the_guide_shows(process):
    shown = json.loads(re.findall(r"```json\n(.*?)```", GUIDE.read_text(), re.DOTALL)[0])
    await post(process, "RegisterBranch", {"requestId": "r", "branch": BRANCH})
    wait = {"requestId": "r", "scope": {"services": ["posts"], "region": "EU"}, "lookOnce": True}
    status, answer = await post(process, "WaitRequest", wait)
    assert status == 200
    assert {field: answer[field] for field in ("timedOut", "unannounced")} == shown


@pytest.fixture
def schemathesis(tmp_path):
    """Installs the fuzzer (MIT) apart, because it would load as a plugin of pytest."""
    target, constraints = tmp_path / "fuzzer", GUIDE.parents[1] / "constraints.txt"
    install = [sys.executable, "-m", "pip", "install", "-q", "--no-compile", "-c", constraints]
    subprocess.run([*install, "--target", target, "schemathesis==4.32.5"], check=True)
    return target


@pytest.mark.long(reason="installs a fuzzer, which tries 50 examples on each route")
@pytest.mark.timeout(900)
async def test_schemathesis_finds_no_server_error(schemathesis, world, tmp_path, seed):
    node = await world.node(limits={"call_timeout_ms_max": 100, "wait_timeout_ms_max": 50})
    fuzzer = await asyncio.create_subprocess_exec(
        schemathesis / "bin" / "schemathesis",
        *("run", f"http://{node.http_address}/v1/openapi.json", f"--seed={seed}"),
        f"--url=http://{node.http_address}",
        "--checks=not_a_server_error,response_schema_conformance,content_type_conformance",
        "--max-examples=50",
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(schemathesis)},
    )
    assert await fuzzer.wait() == 0
    assert await metric(node, "grpc_server_handled_total", '"OK"') > 50


async def test_bad_input_names_its_cause(process):
    await post(process, "RegisterBranch", {"request_id": "r", "branch": BRANCH})
    other = {"requestId": "r", "branch": BRANCH | {"service": "likes"}}
    for method, body, status, cause in [
        ("RegisterRequest", b"", 400, "JSON object"),
        ("RegisterRequest", b"[]", 400, "JSON object"),
        ("RegisterRequest", b'{"requestId": ', 400, "body"),
        ("RegisterRequest", b'{"requestId": "\xff"}', 400, "utf-8"),
        ("RegisterRequest", b'{"a":' * 100_000, 400, "body"),
        ("RegisterRequest", {"requestId": "\ud800"}, 400, "surrogate"),
        ("RegisterRequest", {"request": "r"}, 400, 'no field named "request"'),
        ("RegisterRequest", {"requestId": "a b"}, 400, "request_id"),
        ("RegisterRequest", {"requestId": "a" * 2**20}, 413, "1048576 bytes"),
        ("RegisterBranches", {"branches": [BRANCH] * 1_001}, 400, "at most 1000"),
        ("RegisterBranches", {"branches": [{}] * 200_000}, 400, "at most 1000"),
        ("RegisterRequest", b'{"requestId": "a", "requestId": "b"}', 400, "duplicate"),
        ("WaitRequest", {"requestId": "r", "timeout": 5}, 400, "timeout"),
        ("WaitRequest", {"requestId": "r", "timeout": "-1s"}, 400, "negative"),
        ("RegisterBranch", other, 409, "b"),
        ("CheckRequest", {"requestId": "unknown"}, 404, "not registered"),
    ]:
        found, failure = await post(process, method, body)
        assert (found, failure["definite"], failure["retryable"]) == (status, True, False), cause
        assert cause in failure["message"]


async def test_the_largest_registration_passes(world):
    full = BRANCH | {
        "tag": "t",
        "zone": "z",
        "parentBranchId": "",
        "locator": "",
        "monitored": True,
    }
    full["regions"] = [*"abcdefghijklmnop"]
    body = {"branches": [full | {"branchId": f"b{number}"} for number in range(1_000)]}
    assert (await post(await world.node(), "RegisterBranches", body))[0] == 200


async def test_a_revision_that_never_comes_is_no_fault_of_the_node(world):
    node = await world.node(limits={"call_timeout_ms_max": 100})
    status, failure = await post(node, "CheckRequest", {"requestId": "r", "minRevision": "9999999"})
    assert (status, failure["code"], failure["retryable"]) == (412, "deadline", True)


async def test_an_idempotency_key_repeats_the_ids(process):
    body, key = {"branch": {"service": "posts"}}, {"rendezvous_idempotency_key": "k"}
    (_, first), (_, second) = [await post(process, "RegisterBranch", body, **key) for _ in "12"]
    assert (second["branchId"], second["alreadyExisted"]) == (first["branchId"], True)


async def test_calls_find_their_shard(world):
    home, other = await world.shards("s2")
    for process in (home, await world.gateway(home)):
        request_id = id_in("s2")
        assert (await post(process, "RegisterRequest", {"requestId": request_id}))[0] == 200
        assert request_id in other.node.replicator.machine.state.requests


async def test_web_pages_and_proxies_cannot_write(world, process):
    for headers, status in [
        ({"Origin": "https://shop.example"}, 403),
        ({"Origin": f"http://{process.http_address}"}, 403),
        ({"Origin": "null"}, 403),
        ({"Sec_Fetch_Site": "same-origin"}, 403),
        ({"Host": "rebound.example:7601"}, 403),
        ({"Host": "127.0.0.1.rebound.example"}, 403),
        ({"X_Forwarded_For": "192.0.2.1"}, 403),
        ({"Content_Type": "text/plain"}, 400),
        ({"Content_Type": "application/x-www-form-urlencoded"}, 400),
    ]:
        assert (await post(process, "RegisterRequest", {}, **headers))[0] == status, headers
    url = f"http://{process.http_address}/v1/RegisterRequest"
    for method in ("OPTIONS", "GET"):
        async with aiohttp.request(method, url) as response:
            assert (response.status, "Access-Control" in str(response.headers)) == (405, False)
    assert not world.first.node.statistics().requests
    for host in ("localhost", "localhost:7601", "[::1]", "[::1]:7601", "127.0.0.1"):
        assert (await post(process, "RegisterRequest", {}, Host=host))[0] == 200, host


@pytest.mark.parametrize("settings", [{}, {"insecure": True}])
async def test_other_machines_need_a_setting(world, settings):
    """Tests stay on loopback, so a stand-in for the socket reports another address."""

    class Transport:
        get_extra_info = {"sockname": ("192.0.2.1", 7601), "peername": ("192.0.2.2", 1)}.get

    request = make_mocked_request("POST", "/v1/RegisterRequest", transport=Transport())
    closed = await world.node(**settings)
    with (
        pytest.raises(PermissionDenied, match="insecure_http"),
        closed.http.api.admitted(request, "RegisterRequest"),
    ):
        pass
    opened = await world.node(insecure=True, insecure_http=True)
    with opened.http.api.admitted(request, "RegisterRequest") as context:
        assert context.peer() == "http:192.0.2.2:1"
    assert (await post(opened, "RegisterRequest", {}, Host="rendezvous.svc"))[0] == 200
    assert (await post(opened, "RegisterRequest", {}, Origin="http://rendezvous.svc"))[0] == 403


def test_insecure_http_needs_insecure():
    for kind, settings in ((NodeConfig, {}), (GatewayConfig, {"endpoints": ["127.0.0.1:1"]})):
        with pytest.raises(ValueError, match="insecure_http: needs insecure"):
            kind(insecure_http=True, **settings)


async def test_waits_keep_their_connections_and_leave_room_for_health_checks(world):
    node = await world.node()
    port, count = node.http.port, CONNECTIONS_MAX + 10
    await post(node, "RegisterBranch", {"requestId": "r", "branch": BRANCH})
    waits = [
        asyncio.create_task(post(node, "WaitRequest", {"requestId": "r"})) for _ in range(count)
    ]
    await until(lambda: waits_at(node) == count)
    port._calls_max, port._connections_max = count, count
    assert (await post(node, "WaitRequest", {"requestId": "r"}))[1]["code"] == "overloaded"
    assert (await page(node, "/livez"))[0] == 200
    waits.pop().cancel()
    await until(lambda: waits_at(node) == count - 1)
    await world.sdk(node).close_branch("b", "eu")
    assert all(answer["preventedInconsistency"] for _, answer in await asyncio.gather(*waits))


async def test_a_shutdown_answers_the_waits(world, process):
    await post(process, "RegisterBranch", {"requestId": "r", "branch": BRANCH})
    wait = asyncio.create_task(post(process, "WaitRequest", {"requestId": "r"}))
    await until(lambda: waits_at(world.first))
    await process.close()
    status, failure = await wait
    assert (status, failure["code"], failure["retryable"]) == (503, "draining", True)


async def test_the_openapi_document_has_every_method(process):
    document = json.loads((await page(process, "/v1/openapi.json"))[1])
    assert set(document["paths"]) == set(METHODS)
    _, answer = await post(process, "RegisterRequest", {})
    schema = document["components"]["schemas"]["RegisterRequestResponse"]["properties"]
    types = {"string": str, "boolean": bool}
    assert {k: type(v) for k, v in answer.items()} == {k: types[schema[k]["type"]] for k in schema}
