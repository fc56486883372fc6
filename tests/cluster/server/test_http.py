"""The HTTP surface."""

from __future__ import annotations

import asyncio
import json
import os
import re
from collections.abc import AsyncIterator
from dataclasses import replace

import aiohttp
import pytest
from front_end import FrontEnd, failure_of

from rendezvous_raft import errors
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.cluster.server.api.http_port import CONNECTIONS_MAX


@pytest.fixture
async def http(front: FrontEnd) -> AsyncIterator[aiohttp.ClientSession]:
    async with aiohttp.ClientSession(front.http_url) as session:
        yield session


async def get(http: aiohttp.ClientSession, path: str) -> tuple[int, str]:
    async with http.get(path) as response:
        return response.status, await response.text()


async def test_health(front: FrontEnd, http: aiohttp.ClientSession) -> None:
    assert await get(http, "/livez") == (200, "[+]loop ok\n[+]engine ok\nok\n")
    assert (await get(http, "/readyz"))[0] == 200
    front.node.cluster_status = replace(
        front.node.cluster_status, leader=None, halted="unknown command v3"
    )
    status, text = await get(http, "/readyz")
    assert status == 503
    assert "[-]raft no leader\n" in text
    assert "[-]halted unknown command v3\n" in text
    assert (await get(http, "/readyz?exclude=raft&exclude=halted"))[0] == 200
    assert (await get(http, "/livez"))[0] == 200
    assert "term 3 leader None revision 41" in (await get(http, "/readyz?verbose"))[1]


@pytest.mark.parametrize(
    ("host", "status"),
    [
        *((one, 200) for one in ("localhost:1", "10.0.1.10", "[::1]:1", "eu", "a.b.svc:7601")),
        *((one, 403) for one in ("news.example:1", "10.0.1.10.example", "a.svc.example.")),
    ],
)
async def test_only_probes_and_metrics_answer_under_a_foreign_name(http, host, status):
    async def status_of(path):
        async with http.get(path, headers={"Host": host}) as response:
            return response.status

    surveys = ("/console/requests", "/console/overview") if status == 403 else ()
    for path in ("/", "/statusz", "/console/", *surveys):
        assert await status_of(path) == status
    assert (await status_of("/requests/r1") == 403) == (status == 403)
    assert [await status_of(path) for path in ("/livez", "/readyz", "/metrics")] == [200] * 3


async def test_statusz(front: FrontEnd, http: aiohttp.ClientSession) -> None:
    status, text = await get(http, "/statusz")
    page = json.loads(text)
    assert status == 200
    assert {
        "name": "n1",
        "region": "eu",
        "pid": os.getpid(),
        "role": "follower",
        "term": 3,
        "revision": 41,
        "leader": "n2",
        "cluster_id": "rendezvous",
        "commit_index": 50,
        "applied_index": 50,
        "durability": "disk",
        "draining": False,
        "halted": None,
    }.items() <= page.items()
    assert {"version", "python", "uptime_s", "config"} <= page.keys()
    assert page["counts"]["branches_open_by_region"] == {"eu": 2, "us": 1}
    assert page["limits"]["id_bytes_max"] == 128
    assert page["limits"]["waiters_max"] == front.node.limits.waiters_max
    assert [member["role"] for member in page["members"]] == ["follower", "leader"]
    assert page["commands"] == {"version": 1, "known_to_all": 1}
    assert page["groups"] == [
        {"service": "post", "region": "eu", "group": "g", "members": 2},
    ]
    assert page["subscribers"] == [{"service": "post", "region": "eu", "count": 1}]


async def test_a_node_without_a_leader_says_null(
    front: FrontEnd, http: aiohttp.ClientSession
) -> None:
    front.node.cluster_status = replace(front.node.cluster_status, leader=None)
    assert json.loads((await get(http, "/statusz"))[1])["leader"] is None


async def test_a_request(front: FrontEnd, http: aiohttp.ClientSession) -> None:
    """An id may have slashes; the answer is what this node has, without asking others."""
    status, text = await get(http, "/requests/a/b:c@d")
    assert status == 200
    assert json.loads(text)["request_id"] == "a/b:c@d"
    (call,) = front.node.calls
    assert call.options["freshness"].consistency.value == "local"


async def test_the_next_branches_of_a_request(front: FrontEnd, http: aiohttp.ClientSession) -> None:
    assert (await get(http, "/requests/r?page_token=70"))[0] == 200
    assert [call.options["query"].position for call in front.node.calls] == [70]
    status, text = await get(http, "/requests/r?page_token=-1")
    assert status == 400
    assert json.loads(text)["details"] == {"field": "page_token"}


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (errors.RequestNotFound("unknown"), 404),
        (errors.RequestExpired("gone"), 410),
        (errors.NotReady("starting"), 503),
        (errors.DeadlineExceeded("late"), 504),
        (errors.InternalError("oops"), 500),
    ],
)
async def test_a_request_that_cannot_be_shown(
    front: FrontEnd, http: aiohttp.ClientSession, error: errors.RendezvousError, expected: int
) -> None:
    front.node.answers["describe"] = error
    status, text = await get(http, "/requests/r")
    assert status == expected
    assert json.loads(text)["code"] == error.code


async def test_an_id_from_a_url_is_checked(front: FrontEnd, http: aiohttp.ClientSession) -> None:
    status, text = await get(http, "/requests/%3Cscript%3E")
    assert status == 400
    assert json.loads(text)["details"] == {"field": "request_id"}
    assert front.node.calls == []


async def test_metrics(front: FrontEnd, http: aiohttp.ClientSession) -> None:
    async with http.get("/metrics") as response:
        assert response.headers["Content-Type"].startswith("text/plain")
        text = await response.text()
    assert 'rendezvous_branches_open{region="eu"} 2.0\n' in text
    assert "rendezvous_raft_has_leader 1.0\n" in text


async def test_the_index_links_to_the_rest(http: aiohttp.ClientSession) -> None:
    async with http.get("/") as response:
        text = await response.text()
        assert response.headers["X-Content-Type-Options"] == "nosniff"
    for path in ("/livez", "/readyz", "/statusz", "/metrics"):
        assert f'href="{path}' in text
    assert (await get(http, "/nowhere"))[0] == 404


async def test_nothing_can_be_changed_here(http: aiohttp.ClientSession) -> None:
    for path in ("/", "/statusz", "/requests/r", "/metrics"):
        async with http.post(path) as response:
            assert response.status == 405


async def test_calls_are_counted_by_method_and_status(
    front: FrontEnd, http: aiohttp.ClientSession
) -> None:
    front.node.answers["register_request"] = errors.RequestExpired("gone")
    for _ in range(2):
        await front.stub.CheckRequest(pb.CheckRequestRequest(request_id="r"))
    await failure_of(front.stub.RegisterRequest(pb.RegisterRequestRequest(request_id="r")))
    _, text = await get(http, "/metrics")
    service = 'grpc_service="rendezvous.v1.MetadataService"'
    for method, code, count in (
        ("CheckRequest", "OK", 2),
        ("RegisterRequest", "FAILED_PRECONDITION", 1),
    ):
        labels = f'grpc_code="{code}",grpc_method="{method}",{service}'
        assert f"rendezvous_grpc_server_handled_total{{{labels}}} {count}.0\n" in text
        labels = f'grpc_method="{method}",{service}'
        assert f"rendezvous_grpc_server_started_total{{{labels}}} {count}.0\n" in text
        assert f"rendezvous_grpc_server_handling_seconds_count{{{labels}}} {count}.0\n" in text


async def test_silent_callers_keep_no_health_check_out(
    front: FrontEnd, http: aiohttp.ClientSession
) -> None:
    """The oldest connections make room, also those whose caller does not read the answer."""
    host, _, port = front.server.http_address.rpartition(":")
    front.server.http.port._connections_max = CONNECTIONS_MAX  # without the spare ones
    silent = []
    for number in range(3 * CONNECTIONS_MAX):
        _, writer = await asyncio.open_connection(host, int(port))
        if number < 2:
            writer.write(b"GET /statusz HTTP/1.1\r\nHost: n1\r\n\r\n" * 100)
        silent.append(writer)
        assert len(front.server.http.port._runner.server.connections) <= CONNECTIONS_MAX + 1
    assert (await get(http, "/livez"))[0] == 200
    _, text = await get(http, "/metrics")
    assert f"rendezvous_http_connections_refused_total {2 * CONNECTIONS_MAX + 1}.0" in text
    for writer in silent:
        writer.close()


async def test_the_status_shows_how_many_descriptors_are_left(http: aiohttp.ClientSession) -> None:
    found = json.loads((await get(http, "/statusz"))[1])["descriptors"]
    assert 0 < found["open"] < found["max"] - found["reserved"]


@pytest.mark.parametrize("is_item", [False, True])
@pytest.mark.parametrize(
    ("error", "outcomes"),
    [
        (errors.Overloaded("", details={"limit": "state_bytes_max"}), ["state_bytes_max"]),
        (errors.LimitExceeded("", details={"limit": "requests_open_max"}), ["requests_open_max"]),
        (errors.NoLeader(""), ["no_leader"]),
        (errors.LimitExceeded("", details={"limit": "branches_per_request_max"}), []),
        (errors.RequestExpired(""), []),
        (errors.Draining(""), []),
    ],
)
async def test_a_refusal_is_a_failure_and_a_mistake_is_not(front, http, error, outcomes, is_item):
    front.node.answers["register_request"] = error
    request = pb.RegisterRequestRequest(request_id="r")
    if is_item:
        batch = pb.ExecuteRequest(items=[pb.ExecuteItem(sequence=1, register_request=request)])
        assert [one async for one in front.stub.Execute(iter([batch]))]
    else:
        await failure_of(front.stub.RegisterRequest(request))
    _, text = await get(http, "/metrics")
    assert re.findall(r'_calls_total{operation="register",outcome="(\w+)"} 1', text) == outcomes


async def test_a_small_member_reports_its_own_limit(front, http):
    front.node.limits = replace(front.node.limits, state_bytes_max=100)
    front.node.node_statistics = replace(front.node.node_statistics, state_bytes=407)
    _, text = await get(http, "/metrics")
    assert "rendezvous_state_bytes_max 100.0\n" in text
    assert "rendezvous_member_too_small 1.0\n" in text


async def test_releases_do_not_dilute_the_failures_of_closes(front, http):
    front.node.release = lambda _closes: None
    closes = [pb.CloseSpec(branch_id="b", region="eu")]
    request = pb.CloseBranchesRequest(closes=closes, release_only=True)
    batch = pb.ExecuteRequest(items=[pb.ExecuteItem(sequence=1, close_branches=request)])
    assert [one async for one in front.stub.Execute(iter([batch]))]
    await front.stub.CloseBranches(request)
    _, text = await get(http, "/metrics")
    assert re.search(r'grpc_code="OK",grpc_method="CloseBranches".* 2.0', text)
    assert 'operation="close"' not in text
