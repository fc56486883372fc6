"""The compose-post service, with a real node. HTTP and RabbitMQ are stand-ins."""

from __future__ import annotations

from contextlib import closing, nullcontext
from types import SimpleNamespace

import pytest
from support.waiting import until

from rendezvous_raft import use_context
from rendezvous_raft.lab.social import services
from rendezvous_raft.lab.social.services import COMPOSE, STORAGE, TIMELINE
from rendezvous_raft.lab.social.trace import Trace
from rendezvous_raft.propagation import find_context

pytestmark = pytest.mark.slow


async def test_the_reader_waits_for_an_unregistered_post_but_not_for_itself(
    rendezvous_server, tmp_path
):
    messages = []

    async def publish(message, _routing_key):
        messages.append(message)

    async def has_closed():
        return f"{COMPOSE} close" in [step["step"] for step in trace.read_new()]

    async def is_granted(**scope):
        with use_context(find_context(messages[0].headers)):
            return not (await client.wait_request(region="us", timeout=0, **scope)).timed_out

    async with rendezvous_server.async_client(region="eu") as client:
        with closing(Trace(tmp_path / "trace")) as trace:
            compose = services.ComposePost(
                client,
                trace,
                reader_region="us",
                storage=SimpleNamespace(post=lambda *_, **__: nullcontext()),
                exchange=SimpleNamespace(publish=publish),
            )
            request_id = await compose.compose(services.Post(post_id="p", author=1, wait_s=1))
            await until(has_closed, "the close of the branch of compose-post")
        assert await compose.unfinished(request_id) == [STORAGE, TIMELINE]
        assert (await is_granted(), await is_granted(service=STORAGE)) == (False, False)

        post = services.write_id(request_id)
        await client.register_branch(
            STORAGE, regions=["eu", "us"], branch_id=post, request_id=request_id, zone="0"
        )
        assert (await is_granted(), await is_granted(service=STORAGE)) == (False, False)
        await client.close_branch(post, "us")
        assert (await is_granted(), await is_granted(service=STORAGE)) == (True, True)
        assert not await is_granted(zone="another")
