"""Fresh reads and fallbacks 300 ms from a real primary that asks for TLS and a password.

A relay stands in for the distance. It delays all data, but not the handshake of TCP. The rules are
those that `rendezvous init` generates. Each test begins without a connection to the primary, so
the first read must also pay for the login.
"""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager
from types import SimpleNamespace

import pytest
import pytest_asyncio
import redis
import redis.asyncio
import trustme
from pymongo import AsyncMongoClient, MongoClient
from support.generated_rules import Costs, generated
from support.ordinary_stores import MongoDbStore
from support.waiting import until

from rendezvous_raft.context import Session, use_session
from rendezvous_raft.devcluster.delay_link import DelayLink
from rendezvous_raft.devcluster.topology import LOOPBACK, free_ports
from rendezvous_raft.instrument import Rule, checkpoint_async, fresh, suppress
from rendezvous_raft.instrument.mongodb import MongoDbInstrumentor
from rendezvous_raft.instrument.redis import RedisInstrumentor, RedisRule
from rendezvous_raft.instrument.request.incoming import new_request
from rendezvous_raft.lab.stores.redis import RedisServer
from rendezvous_raft.tracking.sync_async import resolved

pytestmark = [
    pytest.mark.slow,
    pytest.mark.xdist_group("distant-primary"),
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(300),
]
ONE_WAY_S = 0.15


@pytest.fixture(scope="module")
def certificates(tmp_path_factory):
    """The paths of the authority's certificate, and of the servers' key with its certificate."""
    directory, authority = tmp_path_factory.mktemp("tls"), trustme.CA()
    authority.cert_pem.write_to_path(directory / "ca.pem")
    authority.issue_cert(LOOPBACK).private_key_and_cert_chain_pem.write_to_path(
        directory / "own.pem"
    )
    return str(directory / "ca.pem"), str(directory / "own.pem")


@pytest.fixture
def costs(monkeypatch, caplog):
    """`costs.counted` has the number of reads without evidence, by their reason."""
    return Costs(monkeypatch, caplog)


async def call(function, *arguments):
    """Calls a blocking or an asyncio driver, and leaves the event loop free for the relay."""
    return await resolved(await asyncio.to_thread(function, *arguments))


# Redis


async def start_redis(stack, directory, certificates, options):
    authority, own = certificates
    tls = ["--tls-cert-file", own, "--tls-key-file", own, "--tls-ca-cert-file", authority]
    common = ["--tls-auth-clients", "no", "--repl-diskless-sync-delay", "0"]
    server = RedisServer(directory, options=[*tls, *common, *options.split()])
    await server.start()
    stack.push_async_callback(server.stop)
    return server


@pytest_asyncio.fixture(loop_scope="module")
async def redis_pair(certificates, tmp_path_factory):
    """A primary and a replica in which `key` is "old". The relay leads to the primary."""
    (tls_port,) = free_ports(1)
    async with AsyncExitStack() as stack:
        relay = DelayLink(target_host=LOOPBACK, target_port=tls_port, one_way_s=0)
        await stack.enter_async_context(relay)
        options = f"--tls-port {tls_port} --user app on >any ~* +@all"
        primary = await start_redis(stack, tmp_path_factory.mktemp("redis"), certificates, options)
        options = f"--tls-replication yes --replicaof {LOOPBACK} {relay.port}"
        replica = await start_redis(stack, tmp_path_factory.mktemp("redis"), certificates, options)
        near_writer = stack.enter_context(redis.Redis(LOOPBACK, primary.port))
        near_writer.set("key", "old")
        with redis.Redis(LOOPBACK, replica.port) as reader:
            await until(lambda: reader.get("key"), timeout_s=60)
        relay.one_way_s = ONE_WAY_S
        yield SimpleNamespace(relay=relay, near_writer=near_writer, replica_url=replica.url)


@pytest.mark.parametrize("kind", [redis.Redis, redis.asyncio.Redis], ids=["blocking", "asyncio"])
async def test_fresh_reads_of_redis_get_a_checkpoint_while_the_primary_answers(
    kind, redis_pair, certificates, costs
):
    async def read_fresh():
        with fresh():
            return await call(replica.get, "key")

    relay = redis_pair.relay
    async with AsyncExitStack() as stack:
        rule = RedisRule(service="shop", **generated())
        stack.callback(RedisInstrumentor([rule], standalone=True).instrument().uninstrument)
        # The application never uses this client. Rendezvous learns from it how to log in.
        _primary = kind.from_url(f"rediss://app:any@{relay.address}?ssl_ca_certs={certificates[0]}")
        replica = kind.from_url(redis_pair.replica_url)
        stack.push_async_callback(call, replica.connection_pool.disconnect)

        redis_pair.near_writer.set("key", "new")
        assert await asyncio.gather(read_fresh(), read_fresh(), read_fresh()) == [b"new"] * 3
        assert costs.counted == {}

        relay.cut()
        await read_fresh()
        assert costs.counted == {"no_checkpoint": 1}


# MongoDB


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def replica_set(certificates, tmp_path_factory):
    """A primary in `eu` and a secondary in `us`. Its `link` is the relay before the primary."""
    authority, own = certificates
    store = MongoDbStore(tmp_path_factory.mktemp("mongo"), one_way_s=0)
    store.server_options = (
        *("--tlsMode", "allowTLS", "--tlsCertificateKeyFile", own, "--tlsCAFile", authority),
        "--tlsAllowConnectionsWithoutCertificates",
    )
    await store.start()
    yield store
    await store.stop()


@asynccontextmanager
async def stuck_secondary(replica_set, kind, certificates):
    """Stops the secondary's replication, and then inserts a document on the primary.

    Yields a client that reads the secondary, the document, and the request that has written it.
    """
    async with AsyncExitStack() as stack:
        primary, secondary = [
            await stack.enter_async_context(AsyncMongoClient(url, directConnection=True))
            for url in (replica_set.uri("eu"), replica_set.admin_url("us"))
        ]
        address = (await secondary.admin.command("hello"))["me"]
        await secondary.admin.command("fsync", lock=True)
        stack.push_async_callback(secondary.admin.command, "fsyncUnlock")

        rule = Rule(service="posts", **generated())
        stack.callback(MongoDbInstrumentor([rule], standalone=True).instrument().uninstrument)
        document, writer = {}, new_request()
        await primary.blog.items.insert_one(document)  # This adds the `_id`.
        with use_session(writer):
            await checkpoint_async(primary.blog)

        replica_set.link.one_way_s = ONE_WAY_S
        stack.callback(replica_set.link.heal)
        url = f"mongodb://app:any@{address}/blog?replicaSet=rendezvous&readPreference=secondary"
        client = kind(url, tlsCAFile=certificates[0])
        stack.push_async_callback(call, client.close)
        yield client, document, writer


@pytest.mark.parametrize("kind", [MongoClient, AsyncMongoClient])
@pytest.mark.parametrize("cause", ["fresh", "context"])
async def test_reads_of_a_stuck_secondary_fall_back_to_the_primary(
    kind, cause, replica_set, certificates, costs
):
    async def read():
        with fresh() if cause == "fresh" else use_session(Session(writer.context)):
            return await call(client.blog.items.find_one, document)

    async with stuck_secondary(replica_set, kind, certificates) as (client, document, writer):
        assert await asyncio.gather(read(), read(), read()) == [document] * 3
        assert costs.counted == {}


@pytest.mark.parametrize(("kind", "cause"), [(MongoClient, "context"), (AsyncMongoClient, "fresh")])
async def test_a_plain_client_stays_away_from_a_primary_that_another_client_verifies(
    kind, cause, replica_set, certificates, costs, caplog
):
    async with stuck_secondary(replica_set, kind, certificates) as (strict, document, writer):
        replica_set.link.one_way_s = 0
        ((host, port), *_) = strict.topology_description.server_descriptions()
        options = "replicaSet=rendezvous&readPreference=secondary"
        plain = kind(f"mongodb://app:any@{host}:{port}/blog?{options}")
        try:
            with suppress():
                await call(plain.blog.items.find_one)
            await until(lambda: plain.topology_description.has_writable_server(), timeout_s=60)
            with fresh() if cause == "fresh" else use_session(Session(writer.context)):
                assert await call(plain.blog.items.find_one, document) is None
        finally:
            await call(plain.close)
    assert "its TLS would be less strict than the application's" in caplog.text


@pytest.mark.parametrize("kind", [MongoClient, AsyncMongoClient])
async def test_a_login_that_outlasts_its_read_leaves_a_connection_for_later_reads(
    kind, replica_set, certificates, costs
):
    relay = replica_set.link
    async with stuck_secondary(replica_set, kind, certificates) as (client, document, _):
        with suppress():  # Let the client discover the primary, without logging in there.
            await call(client.blog.items.find_one)
        await until(lambda: client.topology_description.has_writable_server(), timeout_s=60)

        relay.cut()
        with fresh():
            assert await call(client.blog.items.find_one, document) is None
        assert costs.counted == {"no_checkpoint": 1}

        relay.heal()
        # pymongo has no public view of its pools.
        pool = client._topology.get_server_by_address((LOOPBACK, relay.port)).pool
        await until(lambda: pool.conns, timeout_s=60)
