"""Two clusters and one client: a context is only good for the cluster that it comes from."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, aclosing

import aiohttp
import pytest
from click.testing import CliRunner, Result
from front_end import CLOCK_STOPPED, loopback_config
from support.cluster import start_server

from rendezvous_raft import (
    AsyncClient,
    RendezvousContext,
    Status,
    WaitOutcome,
    WrongCluster,
    current_context,
    errors,
    use_context,
)
from rendezvous_raft._proto.rendezvous.v1 import admin_service_pb2 as admin
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.cluster.server.process.lifecycle import Server
from rendezvous_raft.operations.cli.app import app
from rendezvous_raft.operations.cli.session import ExitCode

READS: dict[str, Callable[[AsyncClient], Awaitable[object]]] = {
    "wait": lambda client: client.wait_request(timeout=1),
    "wait_of_a_service": lambda client: client.wait_request(service="posts", timeout=1),
    "check": lambda client: client.check_request(),
    "check_by_regions": lambda client: client.check_request_by_regions(),
    "dependencies": lambda client: client.fetch_dependencies(),
    "describe": lambda client: client.describe_request(),
    "watch": lambda client: anext(client.watch_request()),
    "list": lambda client: client.list_requests(),
}


@pytest.fixture
async def servers() -> AsyncIterator[tuple[Server, Server]]:
    """Two nodes without a data directory. Each bootstraps another cluster."""
    async with AsyncExitStack() as stack:
        started = []
        for _ in range(2):
            server = await start_server(
                stack, loopback_config(limits=CLOCK_STOPPED), drain_timeout_s=5
            )
            started.append(server)
        yield started[0], started[1]


@pytest.fixture
async def clients(servers: tuple[Server, Server]) -> AsyncIterator[tuple[AsyncClient, AsyncClient]]:
    async with (
        AsyncClient(servers[0].grpc_address, region="eu") as own,
        AsyncClient(servers[1].grpc_address, region="eu") as other,
    ):
        yield own, other


async def write_and_send(client: AsyncClient) -> RendezvousContext:
    """Registers a branch that stays open, and returns the context as another service gets it."""
    with client.request():
        await client.register_branch("posts", regions=["eu"])
        context = current_context()
    assert context is not None
    received = RendezvousContext.decode(context.encode())
    assert received == context
    return received


@pytest.mark.parametrize("read", READS)
async def test_another_cluster_refuses_the_reads_of_a_request(
    clients: tuple[AsyncClient, AsyncClient], read: str
) -> None:
    # semantics: G3.5
    own, other = clients
    context = await write_and_send(own)
    other_identity = (await other.cluster_status()).cluster_identity
    with use_context(context):
        # Another service of the request writes there. Its write succeeds, and the request is known.
        await other.register_branch("reader", regions=["us"])
        with pytest.raises(WrongCluster) as caught:
            await READS[read](other)
    error = caught.value
    assert (error.definite, error.retryable) == (True, False)
    assert context.cluster_identity in error.message
    assert other_identity in error.message
    assert context.cluster_identity != other_identity


@pytest.mark.usefixtures("patient_attempts")
async def test_a_foreign_write_never_ends_a_wait_in_the_own_cluster(
    clients: tuple[AsyncClient, AsyncClient],
) -> None:
    """The own cluster cannot know when the write is visible."""
    own, other = clients
    with own.request() as request:
        first = await own.register_branch("posts", regions=["eu"])
        await own.close_branch(first.branch_id, "eu")
        assert (await own.wait_request(timeout=1)).outcome is WaitOutcome.IMMEDIATE
        before = request.context
        for _ in range(3):
            await other.register_branch("reader", regions=["eu"])
        result = await own.wait_request(timeout=0.05)
        after = request.context
    assert result.timed_out
    (stand_in,) = result.open_branches
    assert stand_in.branch_id.startswith("written-in-cluster-")
    assert after.min_revision >= before.min_revision
    assert after.cluster_identity == before.cluster_identity
    assert after.unacknowledged == (stand_in.branch_id,)


async def test_a_context_without_an_identity_works_as_before(
    clients: tuple[AsyncClient, AsyncClient],
) -> None:
    own, _ = clients
    sent = await write_and_send(own)
    old = RendezvousContext(sent.request_id, min_revision=sent.min_revision)
    with use_context(old):
        assert (await own.check_request()).status is Status.OPEN
        assert current_context() == sent  # it has learned the identity


async def test_a_new_request_is_not_affected(clients: tuple[AsyncClient, AsyncClient]) -> None:
    own, other = clients
    await write_and_send(own)
    with other.request():
        await other.register_branch("posts", regions=["us"])
        assert (await other.wait_request(timeout=1)).outcome is WaitOutcome.IMMEDIATE


async def test_a_subscription_resumes_only_in_its_own_cluster(
    clients: tuple[AsyncClient, AsyncClient],
) -> None:
    # semantics: U1.4
    own = clients[0]
    for client in clients:
        for branch_id in ("b1", "b2"):
            with client.request():
                await client.register_branch("posts", regions=["eu"], branch_id=branch_id)
    async with aclosing(own.subscribe("posts")) as events:
        listed = [await anext(events) for _ in range(3)]
    synced = listed.pop()
    assert [event.branch_id for event in listed] == ["b1", "b2"]
    first = []
    for client in clients:
        resumed = client.subscribe(
            "posts", resume_revision=synced.revision, resume_cluster=synced.cluster_identity
        )
        async with aclosing(resumed) as events:
            first.append((await anext(events)).branch_id)
    assert first == ["b2", "b1"]  # the latest revision again, and everything


async def test_a_digest_is_compared_within_one_cluster(
    clients: tuple[AsyncClient, AsyncClient],
) -> None:
    own, other = clients
    found = await own.digest()
    assert await own.digest(cluster_identity=found.cluster_identity) == found
    with pytest.raises(WrongCluster):
        await other.digest(cluster_identity=found.cluster_identity)


async def test_an_error_does_not_mix_the_revisions(
    clients: tuple[AsyncClient, AsyncClient],
) -> None:
    own, other = clients
    for number in range(5):
        await other.register_request(f"r{number}")
    with own.request() as request:
        await own.register_branch("posts", regions=["eu"])
        before = request.context
        with pytest.raises(errors.BranchNotFound) as caught:
            await other.close_branch("unknown", "eu")
        assert caught.value.revision == 6 > before.min_revision
        assert request.context == before


async def test_the_status_page_shows_the_identity(
    servers: tuple[Server, Server], clients: tuple[AsyncClient, AsyncClient]
) -> None:
    identity = (await clients[0].cluster_status()).cluster_identity
    url = f"http://{servers[0].http_address}/statusz"
    async with aiohttp.ClientSession() as http, http.get(url) as response:
        assert (await response.json())["cluster_identity"] == identity
    assert identity == f"{int(identity, 16):016x}"


def test_every_revision_in_the_protocol_has_an_identity() -> None:
    revisions = {"revision", "min_revision", "resume_revision"}
    contained_in = {"SubscriptionEvent": "SubscribeResponse"}
    for file in (pb.DESCRIPTOR, admin.DESCRIPTOR):
        for name, message in file.message_types_by_name.items():
            if revisions & set(message.fields_by_name):
                whole = file.message_types_by_name[contained_in.get(name, name)]
                assert "cluster_identity" in whole.fields_by_name, name


@pytest.mark.parametrize(
    "read",
    ["wait r1", "check r1", "check-regions r1", "dependencies r1", "show r1", "list"],
)
async def test_a_revision_on_the_command_line_is_good_for_its_own_cluster(
    servers: tuple[Server, Server], read: str
) -> None:
    async def run(server: Server, *arguments: str) -> Result:
        command = ["--endpoints", server.grpc_address, "request", *arguments]
        return await asyncio.to_thread(CliRunner().invoke, app, command)

    own, other = servers
    printed = (await run(own, "register", "r1")).stdout.split()[-2]
    await run(other, "register", "r1")
    arguments = [*read.split(), "--min-revision", printed]
    accepted = await run(own, *arguments)
    assert accepted.stdout, accepted.stderr
    refused = await run(other, *arguments)
    assert refused.exit_code == ExitCode.FAILED
    assert "compare the identities in `rendezvous cluster status`" in refused.stderr
