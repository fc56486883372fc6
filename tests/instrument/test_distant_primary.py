"""Fresh reads and fallbacks 300 ms from a real primary that asks for TLS and a password.

A relay stands in for the distance. It delays all data, but not the handshake of TCP. The rules are
the generated ones, and each test begins without a connection to the primary.
"""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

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
    pytest.mark.long,
    pytest.mark.xdist_group("distant-primary"),
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(300),
]
ONE_WAY_S = 0.15


@pytest.fixture(scope="module")
def certificates(tmp_path_factory):
    directory, authority = tmp_path_factory.mktemp("tls"), trustme.CA()
    authority.cert_pem.write_to_path(directory / "ca.pem")
    authority.issue_cert(LOOPBACK).private_key_and_cert_chain_pem.write_to_path(
        directory / "own.pem"
    )
    return str(directory / "ca.pem"), str(directory / "own.pem")


async def call(function, *arguments):
    """Calls either kind of driver, and leaves the event loop free for the relay."""
    return await resolved(await asyncio.to_thread(function, *arguments))


@pytest.mark.parametrize("kind", [redis.Redis, redis.asyncio.Redis], ids=["blocking", "asyncio"])
async def test_redis(kind, certificates, tmp_path_factory, monkeypatch, caplog):
    (ca, own), (port,), costs = certificates, free_ports(1), Costs(monkeypatch, caplog)
    tls = ["--tls-cert-file", own, "--tls-key-file", own, "--tls-ca-cert-file", ca]
    tls += ["--tls-auth-clients", "no", "--repl-diskless-sync-delay", "0"]
    async with AsyncExitStack() as stack:
        link = DelayLink(target_host=LOOPBACK, target_port=port, one_way_s=0)
        await stack.enter_async_context(link)
        clients = []
        for more in (
            f"--tls-port {port} --user app on >any ~* +@all",
            f"--tls-replication yes --replicaof {LOOPBACK} {link.port}",
        ):
            server = RedisServer(tmp_path_factory.mktemp("redis"), options=[*tls, *more.split()])
            await server.start()
            stack.push_async_callback(server.stop)
            clients.append(stack.enter_context(redis.Redis(LOOPBACK, server.port)))
        clients[0].set("key", "old")
        await until(lambda: clients[1].get("key"), timeout_s=60)
        rule = RedisRule(service="shop", **generated())
        stack.callback(RedisInstrumentor([rule], standalone=True).instrument().uninstrument)
        _primary = kind.from_url(f"rediss://app:any@{link.address}?ssl_ca_certs={ca}")
        replica, link.one_way_s = kind.from_url(server.url), ONE_WAY_S
        stack.push_async_callback(call, replica.connection_pool.disconnect)
        clients[0].set("key", "new")
        reads = (fresh()(call)(replica.get, "key") for _ in range(3))
        assert (await asyncio.gather(*reads), costs.counted) == ([b"new"] * 3, {})
        link.cut()
        await fresh()(call)(replica.get, "key")
        assert costs.counted == {"no_checkpoint": 1}


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def members(certificates, tmp_path_factory):
    store, (ca, own) = MongoDbStore(tmp_path_factory.mktemp("mongo"), one_way_s=0), certificates
    store.server_options = (
        *("--tlsMode", "allowTLS", "--tlsCertificateKeyFile", own, "--tlsCAFile", ca),
        "--tlsAllowConnectionsWithoutCertificates",
    )
    await store.start()
    yield store
    await store.stop()


@pytest.mark.parametrize("kind", [MongoClient, AsyncMongoClient])
@pytest.mark.parametrize("cause", ["fresh", "context", "late login"])
async def test_mongodb_with_a_stuck_secondary(
    kind, cause, members, certificates, monkeypatch, caplog
):
    async def read():
        with use_session(Session(writer.context)) if cause == "context" else fresh():
            return await call(client.blog.items.find_one, document)

    async with AsyncExitStack() as stack:
        primary, secondary = [
            await stack.enter_async_context(AsyncMongoClient(url, directConnection=True))
            for url in (members.uri("eu"), members.admin_url("us"))
        ]
        near = (await secondary.admin.command("hello"))["me"]
        await secondary.admin.command("fsync", lock=True)
        stack.push_async_callback(secondary.admin.command, "fsyncUnlock")
        rule, costs = Rule(service="posts", **generated()), Costs(monkeypatch, caplog)
        stack.callback(MongoDbInstrumentor([rule], standalone=True).instrument().uninstrument)
        await primary.blog.items.insert_one(document := {})
        with use_session(writer := new_request()):
            await checkpoint_async(primary.blog)
        link = members.link
        link.one_way_s = ONE_WAY_S
        stack.callback(link.heal)
        url = f"mongodb://app:any@{near}/blog?replicaSet=rendezvous&readPreference=secondary"
        client = kind(url, tlsCAFile=certificates[0])
        stack.push_async_callback(call, client.close)
        if cause == "late login":
            with suppress():
                await call(client.blog.items.find_one)
            await until(lambda: client.topology_description.has_writable_server(), timeout_s=60)
            link.cut()
            assert (await read(), costs.counted) == (None, {"no_checkpoint": 1})
            link.heal()
            pool = client._topology.get_server_by_address((LOOPBACK, link.port)).pool
            await until(lambda: pool.conns, timeout_s=60)
        else:
            assert await asyncio.gather(read(), read(), read()) == [document] * 3
            assert not costs.counted
