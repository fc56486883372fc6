"""Lists of requests over shards: in the console's JSON, in the API, and on the command line."""

from __future__ import annotations

import json
from urllib.parse import urlencode

import pytest
from routing_world import id_in, page
from test_commands_with_shards import listed, run

from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.cluster.server.console import request_list


async def console(node, **query):
    status, text = await page(node, f"/console/requests?{urlencode(query)}")
    return json.loads(text) | {"status": status}


async def write(client, service, shard):
    request_id = id_in(shard)
    await client.register_branch(service, regions=["eu"], request_id=request_id)
    return request_id


async def test_the_console_pages_through_all_shards_while_requests_arrive(world, monkeypatch):
    monkeypatch.setattr(request_list, "PAGE_SIZE", 2)
    home, s2 = await world.shards("s2")
    client = world.sdk(home)
    shards = ("s2", "home", "home", "s2", "home", "home", "home")
    ids = [await write(client, "posts", shard) for shard in shards]
    found, token = [], ""
    for size in (2, 2, 2, 1):
        answer = await console(s2, page_token=token)
        assert (len(answer["requests"]), answer["problems"]) == (size, {})
        found += answer["requests"]
        token = answer["next_page_token"]
        for shard in ("home", "s2"):
            await write(client, "posts", shard)
    assert token == ""
    assert sorted(one["request_id"] for one in found) == sorted(ids)
    times_ms = [one["registered_at_ms"] for one in found]
    assert times_ms == sorted(times_ms, reverse=True)


def test_a_short_page_of_one_shard_hides_the_older_requests_of_the_others():
    def of_shard(times_ms, next_position):
        requests = [{"registered_at_ms": one, "position": one} for one in times_ms]
        hints = {"is_service_unknown": False, "nearest_service": ""}
        return {"requests": requests, "next_position": next_position, "now_ms": 9, **hints}

    pages = {"home": of_shard([8], 8), "s2": of_shard([9, 3], None)}
    merged = request_list.merged_page(pages, {}, service="", token="")
    assert [one["position"] for one in merged["requests"]] == [9, 8]
    assert merged["next_page_token"] == "home:8,s2:4"  # noqa: S105


async def test_the_console_names_the_parameter_that_is_wrong(world):
    node = await world.node()
    for name, text in (
        ("state", "closed"),
        ("service", "a\nb"),
        ("page_token", "7"),
        ("page_token", "home:x"),
    ):
        answer = await console(node, **{name: text})
        assert (answer["status"], name in answer["message"]) == (400, True)


async def test_a_service_gets_a_hint_only_if_no_shard_knows_it(world):
    home, _ = await world.shards("s2")
    client, stub = world.sdk(home), world.stub(home)
    await write(client, "post-storage", "home")
    await write(client, "mails", "s2")
    for service, similar in (
        ("post-storag", "post-storage"),
        ("Mails", "mails"),
        ("xyz", ""),
        ("post-storage", None),
        ("mails", None),
    ):
        expected = (similar is not None, similar or "")
        shown = await console(home, service=service, state="settled")
        assert (shown["is_service_unknown"], shown["nearest_service"]) == expected
        answer = await stub.ListRequests(pb.ListRequestsRequest(service=service))
        assert (answer.is_service_unknown, answer.nearest_service) == expected
        result = await run(home, f"request list --status closed --service {service}")
        assert (result.exit_code, json.loads(result.stdout)["requests"]) == (0, [])
        assert ("no request or monitor uses" in result.stderr) == (similar is not None)
        assert (f"did you mean {similar!r}?" in result.stderr) == bool(similar)


@pytest.mark.parametrize("limit", [1, 100])
async def test_each_shard_can_begin_with_its_newest_request(world, limit):
    home, _ = await world.shards("s2")
    client = world.sdk(home)
    first, second, third, fourth = [await write(client, "a", one) for one in ("home", "s2") * 2]
    expected = [third, first, fourth, second]
    found = client.iter_requests(newest_first=True, page_size=limit)
    assert [one.request_id async for one in found] == expected
    assert (await listed(home, f"--newest-first --limit {limit}"))[1] == expected[:limit]
