"""What the command line does while a shard is down, and at a gateway."""

from __future__ import annotations

import asyncio
import json

from click.testing import CliRunner
from routing_world import id_in
from structlog.testing import capture_logs
from support.waiting import until

from rendezvous_raft.operations.cli.app import app
from rendezvous_raft.operations.cli.options import revision_text


async def run(entry, line):
    words = [*line.split(), "--endpoints", entry.grpc_address, "-o", "json"]
    with capture_logs():  # the nodes in this process would log into the output of the command
        return await asyncio.to_thread(CliRunner().invoke, app, words, catch_exceptions=False)


async def listed(entry, flags=""):
    result = await run(entry, f"request list {flags}")
    found = json.loads(result.stdout)
    return result.exit_code, [one["request_id"] for one in found.pop("requests")], found


async def test_a_list_has_the_shards_that_answer_and_names_the_others(world):
    home, s2, _ = await world.shards("s2", "s3")
    ids = [id_in(name) for name in ("home", "home", "s2", "s3", "s3", "s3")]
    written = [await world.sdk(home).register_request(one) for one in ids]
    gateway = await world.gateway(home)
    await until(lambda: gateway.ready().ok)
    seen = revision_text(written[2].revision, written[2].cluster_identity)
    flags, pages = f"--min-revision {seen}", []
    for _ in range(3):
        _, page, found = await listed(gateway, f"--limit 2 {flags}")
        pages += page
        flags = f"--page-token {found['next_page_token']}"
    assert (pages, found["complete"]) == (ids, True)
    assert "no shard is named 's4'" in (await run(home, "request list --shard s4")).stderr
    await s2.close()
    assert (await listed(home, "--shard s3"))[:2] == (0, ids[3:])
    status, page, found = await listed(home, "--timeout 2s")
    assert (status, page) == (1, ids[:2] + ids[3:])
    assert (found["complete"], list(found["missing_shards"])) == (False, ["s2"])


async def test_commands_for_nodes_say_that_they_have_reached_a_gateway(world, tmp_path):
    home, _ = await world.shards("s2")
    gateway = await world.gateway(home)
    await until(lambda: gateway.ready().ok)
    for line in ("cluster digest", f"debug bundle {tmp_path / 'bundle'}"):
        result = await run(gateway, line)
        assert (result.exit_code, "this is a gateway" in result.stderr) == (2, True)


async def test_the_first_attempt_of_a_digest_has_the_whole_time(world, monkeypatch):
    server, times_s = await world.node(), []
    digest = server.node.digest

    async def timed(revision, *, deadline_s, **rest):
        times_s.append(deadline_s - server.node.clock.monotonic_s())
        return await digest(revision, deadline_s=deadline_s, **rest)

    monkeypatch.setattr(server.node, "digest", timed)
    assert (await run(server, "cluster digest --timeout 2h")).exit_code == 0
    assert [round(one / 3_600) for one in times_s] == [2]
