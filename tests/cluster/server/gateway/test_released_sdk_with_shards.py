"""The SDK of the previous release works with a request of any shard."""

from __future__ import annotations

import asyncio

import pytest
from routing_world import id_in

from rendezvous_raft import current_context
from scripts.checks.check_releases import PREVIOUS

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

READER = """
import json, os, sys
from contextlib import closing
import rendezvous_raft as rv

assert rv.__file__.startswith(os.environ["PYTHONPATH"])
with rv.Client(sys.argv[1], region="eu", timeout=60) as client:
    with closing(client.subscribe("posts")) as events:
        listed = [next(events).branch_id for _ in sys.argv[2:]]
        assert next(events).kind is rv.SubscriptionEventKind.SYNCED
    contexts = []
    for text in sys.argv[2:]:
        with rv.use_context(rv.RendezvousContext.decode(text)):
            assert client.check_request(service="posts").status is rv.Status.OPEN
            (branch,) = client.describe_request().branches
            assert branch.branch_id in listed
            client.register_branch("mails", regions=["eu"], parent_branch_id=branch.branch_id)
            assert client.close_branch(branch.branch_id, "eu").closed
            assert not client.wait_request(service="posts", timeout=60).timed_out
            assert client.check_request(service="mails").status is rv.Status.OPEN
            contexts.append(rv.current_context().encode())
    assert len(list(client.iter_requests())) == len(contexts)
    print(json.dumps(contexts))
"""


async def test_a_released_sdk_reads_a_request_of_any_shard(world, released):
    version = released(PREVIOUS)
    home, _, retired = await world.shards("s2", "s3")
    client, sent = world.sdk(home), []
    for name in ("home", "s2", "s3"):
        with client.request(id_in(name)):
            await client.register_branch("posts", regions=["eu"])
            sent.append(current_context())
    await world.admin.retire("s3")
    await retired.close()
    arguments = ("-c", READER, home.grpc_address, *(one.encode() for one in sent))
    received = await asyncio.to_thread(version.answer, *arguments)
    for before, text in zip(sent, received, strict=True):
        after = type(before).decode(text)
        assert after.cluster_identity == before.cluster_identity
        assert (after.min_revision > before.min_revision, after.unacknowledged) == (True, ())
