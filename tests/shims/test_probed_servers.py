"""Probes ask the right servers: behind names, balancers, and special kinds of replication.

The servers are real. Relays give them further addresses on loopback, and DNS is a fake.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from contextlib import AsyncExitStack, aclosing, closing, suppress
from datetime import UTC, datetime, timedelta
from itertools import cycle
from urllib.parse import urlsplit

import pytest
import pytest_asyncio
import redis
import trustme
from contract import SERVICE, find, run_store, wait_until_found
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from support.ordinary_stores import MongoDbStore, MysqlStore, PostgresStore, RedisStore
from support.waiting import until

from rendezvous_raft.base.settings.servers import Server
from rendezvous_raft.monitor.ports import PendingBranch, ProbeError, ProbeMisconfigured
from rendezvous_raft.monitor.primaries import redis_client
from rendezvous_raft.monitor.probes.mysql import MysqlServer
from rendezvous_raft.monitor.probes.postgres import PostgresServer
from rendezvous_raft.monitor.probes.sql import create_marker_table
from rendezvous_raft.monitor.settings import WatchConfig

pytestmark = [
    pytest.mark.slow,
    pytest.mark.xdist_group("probed servers"),
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(180),
]


class Bench:
    """Makes relays and probes for a primary in `eu` and its replica in `us`."""

    def __init__(self, store, stack):
        self.store, self.stack, self.addresses = store, stack, []
        self.tasks = set()

    def url(self, region, place=""):
        (url,) = self.store.probe_settings(region)["endpoints"]
        return url.replace(f"127.0.0.1:{urlsplit(url).port}", place) if place else url

    def closed_later(self, connection):
        self.stack.push_async_callback(connection.close)
        return connection

    def probe(self, url, **settings):
        probe = {"kind": self.store.name, "endpoints": [url], **settings}
        return self.closed_later(WatchConfig(service="s", region="us", probe=probe).probe.build())

    async def relay(self, *regions, host="127.0.0.1", port=0, tls=None):
        """Passes connections to the servers in turns, and returns its port."""
        ports = cycle(urlsplit(self.url(region)).port for region in regions)
        upgrades = tls and self.store.name == "postgres"

        async def copy(reader, writer):
            with closing(writer), suppress(OSError):
                while data := await reader.read(65_536):
                    writer.write(data)

        async def serve(reader, writer):
            self.tasks.add(asyncio.current_task())
            with closing(writer), suppress(OSError):
                if upgrades:
                    await reader.readexactly(8)
                    writer.write(b"S")
                    await writer.start_tls(tls)
                far = await asyncio.open_connection("127.0.0.1", next(ports))
                await asyncio.gather(copy(reader, far[1]), copy(far[0], writer))

        try:
            listening = socket.create_server((host, port))
        except OSError as error:
            pytest.skip(f"this system cannot listen on {host}: {error}")
        server = await asyncio.start_server(serve, sock=listening, ssl=None if upgrades else tls)
        self.stack.callback(server.close)
        self.addresses.append(host)
        return listening.getsockname()[1]


@pytest_asyncio.fixture(scope="class", loop_scope="module")
async def store(request, tmp_path_factory):
    kind = request.cls.kind
    async for running in run_store(kind(tmp_path_factory.mktemp("store"), one_way_s=0)):
        yield running


@pytest_asyncio.fixture(loop_scope="module")
async def bench(store, monkeypatch):
    look_up = socket.getaddrinfo

    def getaddrinfo(host, *arguments, **options):
        hosts = bench.addresses if host.endswith(".test") else [host]
        return [found for one in hosts for found in look_up(one, *arguments, **options)]

    async with AsyncExitStack() as stack:
        bench = Bench(store, stack)
        monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
        yield bench
    store.link.heal()
    await asyncio.gather(*bench.tasks)


class EndpointContract:
    async def test_all_addresses_of_a_name_must_have_the_marker(self, bench):
        port = await bench.relay("eu")
        await bench.relay("us", host="127.0.0.2", port=port)
        probe = bench.probe(bench.url("us", f"db.test:{port}"))
        early, late = f"{SERVICE}-early", f"{SERVICE}-late"
        await bench.store.write("early", b"", early)
        await wait_until_found(probe, [early])
        bench.store.link.cut()
        await bench.store.write("late", b"", late)
        assert await find(probe, [early, late]) == {early}
        async with aclosing(probe.follow(probe.endpoints[0], SERVICE)) as feed:
            assert {early, late} & set(await anext(feed)) == {early}
        bench.store.link.heal()
        await wait_until_found(probe, [late])

    async def test_a_balancer_is_refused(self, bench):
        probe = bench.probe(bench.url("us", f"127.0.0.1:{await bench.relay('eu', 'us')}"))
        with pytest.raises(ProbeMisconfigured, match="balances several servers"):
            await probe.check()
        assert (await probe.find_many([PendingBranch("b")])).failed


def hand_made_certificate(ca_file):
    """Writes a CA with as few extensions as possible. Returns a server's context for db.test."""
    key, now, day = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC), timedelta(days=1)

    def issue(name, extension):
        names = (x509.Name.from_rfc4514_string(f"CN={one}") for one in ("ca", name))
        builder = x509.CertificateBuilder(*names, key.public_key(), len(name), now - day, now + day)
        signed = builder.add_extension(extension, critical=True).sign(key, SHA256())
        return signed.public_bytes(Encoding.PEM)

    ca_file.write_bytes(issue("ca", x509.BasicConstraints(ca=True, path_length=None)))
    own = ca_file.with_name("server.pem")
    own.write_bytes(
        issue("db.test", x509.SubjectAlternativeName([x509.DNSName("db.test")]))
        + key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    )
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(own)
    return context


class TlsContract:
    async def test_tls_verifies_the_name_and_not_the_address(self, bench, tmp_path):
        authority, context = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        authority.issue_cert("db.test").configure_cert(context)
        authority.cert_pem.write_to_path(tmp_path / "ca.pem")
        url = bench.url("us", f"db.test:{await bench.relay('us', tls=context)}")
        url = f"{url.replace('redis:', 'rediss:')}?{self.verify}={tmp_path / 'ca.pem'}"
        assert await bench.probe(url).check() == ()
        with pytest.raises(ProbeError, match="mismatch"):
            await bench.probe(url.replace("db.test", "other.test")).check()


class TestRedis(EndpointContract, TlsContract):
    kind = RedisStore
    verify = "ssl_check_hostname=true&ssl_ca_certs"

    async def test_a_hand_made_ca_works_with_every_python(self, bench, tmp_path, monkeypatch):
        """The CA of `openssl req -x509` has no key usage, which Python demands from 3.13 on."""
        create = ssl.create_default_context

        def create_as_in_new_pythons(*arguments, **options):
            context = create(*arguments, **options)
            context.verify_flags |= ssl.VERIFY_X509_STRICT
            return context

        monkeypatch.setattr(ssl, "create_default_context", create_as_in_new_pythons)
        port = await bench.relay("us", tls=hand_made_certificate(tmp_path / "ca.pem"))
        unverified = bench.url("us", f"db.test:{port}").replace("redis:", "rediss:")
        url = f"{unverified}?ssl_ca_certs={tmp_path / 'ca.pem'}"
        assert await bench.probe(url).check() == ()
        with redis_client(redis, Server(kind="redis", url=url), 60) as client:
            assert await asyncio.to_thread(client.info, "server")
        for refused in (unverified, f"{url}&ssl_include_verify_flags=VERIFY_X509_STRICT"):
            with pytest.raises(ProbeError, match="certificate verify failed"):
                await bench.probe(refused).check()


class TestPostgres(EndpointContract, TlsContract):
    kind = PostgresStore
    verify = "sslmode=verify-full&sslrootcert"

    async def test_a_subscriber_counts_once_its_tables_are_copied(self, bench):
        source = bench.closed_later(bench.store.connect("eu"))
        await source.run("ALTER SYSTEM SET wal_level = logical")
        await source.close()
        await bench.store.kill("eu")
        await bench.store.restart("eu")
        await source.run("CREATE DATABASE copy")
        await source.run("CREATE PUBLICATION p FOR TABLE rendezvous_branches")
        await source.run("SELECT 1 FROM pg_create_logical_replication_slot('s', 'pgoutput')")
        url = bench.url("eu").rpartition("/")[0] + "/copy"
        owner = bench.store.admin_url("eu")
        copy = bench.closed_later(PostgresServer(owner.rpartition("/")[0] + "/copy", timeout_s=60))
        await create_marker_table(copy)
        await copy.run("GRANT SELECT ON rendezvous_branches TO monitor")
        await copy.run("CREATE TABLE posts (id text PRIMARY KEY, body bytea)")
        # A constraint would not do: dropping it waits for the copy, whose slot waits for the DROP.
        await copy.run("INSERT INTO posts VALUES ('stalls the copy', '')")
        await copy.run(
            f"CREATE SUBSCRIPTION s CONNECTION '{owner}' PUBLICATION p WITH (create_slot = false)"
        )

        copied = "SELECT FROM pg_subscription_rel HAVING every(srsubstate = 'r')"
        await until(lambda: copy.run(copied), timeout_s=None)
        probe = bench.probe(url, primary=False)
        (warning,) = await probe.check()
        assert "waits do not cover posts" in warning

        await bench.store.write("stalls the copy", b"", None)
        await source.run("ALTER PUBLICATION p ADD TABLE posts")
        await copy.run("ALTER SUBSCRIPTION s REFRESH PUBLICATION")
        branch_id = f"{SERVICE}-logical"
        await bench.store.write("logical", b"", branch_id)
        marker = "SELECT FROM rendezvous_branches WHERE branch_id LIKE '%logical'"
        await until(lambda: copy.run(marker), timeout_s=None)
        result = await probe.find_many([PendingBranch(branch_id)])
        assert "has not copied posts" in str(result.failed[branch_id])
        with pytest.raises(ProbeError, match="has not copied posts"):
            await anext(probe.follow(probe.endpoints[0], SERVICE))

        await copy.run("DELETE FROM posts")
        await until(lambda: copy.run(copied), timeout_s=None)
        assert await find(probe, [branch_id]) == {branch_id}
        assert await copy.run("SELECT FROM posts WHERE id = 'logical'")


class TestMysql(EndpointContract):
    """MariaDB stands in for other servers: the tests replace some of its answers."""

    kind = MysqlStore

    async def test_a_replica_must_keep_the_order_of_commits(self, bench, monkeypatch):
        run = MysqlServer.run
        settings = {"replica_parallel_workers": "4", "replica_preserve_commit_order": "ON"}

        async def like_mysql(server, statement, *arguments):
            rows = await run(server, statement, *arguments)
            return [*rows, *settings.items()] if statement.startswith("SHOW") else rows

        monkeypatch.setattr(MysqlServer, "run", like_mysql)
        assert await bench.probe(bench.url("us")).check() == ()
        settings["replica_preserve_commit_order"] = "OFF"
        with pytest.raises(ProbeMisconfigured, match="set replica_preserve_commit_order = ON"):
            await bench.probe(bench.url("us"), primary=True).check()
        assert await bench.probe(bench.url("us"), check_commit_order=False).check() == ()
        assert await bench.probe(bench.url("eu"), primary=True).check() == ()

    async def test_parallel_domains_get_a_warning(self, bench):
        primary, replica = (bench.closed_later(bench.store.connect(one)) for one in ("eu", "us"))
        for statement in ("STOP SLAVE", "SET GLOBAL slave_parallel_threads = 2", "START SLAVE"):
            await replica.run(statement)
        probe = bench.probe(bench.url("us"))
        assert await probe.check() == ()
        await primary.run("SET gtid_domain_id = 7")
        await primary.run("INSERT INTO posts VALUES ('domain', '')")
        ((position,),) = await primary.run("SELECT @@gtid_binlog_pos")
        await replica.run("SELECT MASTER_GTID_WAIT(%s)", position)
        assert "several GTID domains" in (await probe.check())[0]
        for statement in ("STOP SLAVE", "SET GLOBAL slave_parallel_threads = 0", "START SLAVE"):
            await replica.run(statement)

    @pytest.mark.parametrize(
        ("flags", "accepts"), [("'OFF', 0", True), ("'NO_LOCK', 0", False), ("0, 1", False)]
    )
    async def test_each_kind_of_read_only_is_known(self, bench, flags, accepts):
        server = bench.closed_later(bench.store.connect("eu"))
        run = server.run
        server.run = lambda _: run(f"SELECT {flags}")
        assert await server.accepts_writes() is accepts


class TestMongoDb:
    kind = MongoDbStore

    async def test_an_alias_must_lead_to_one_member(self, bench):
        port = await bench.relay("eu")
        await bench.probe(bench.url("eu", f"db.test:{port}")).check()
        await bench.relay("us", host="127.0.0.2", port=port)
        for place in (f"db.test:{port}", f"127.0.0.1:{await bench.relay('eu', 'us')}"):
            with pytest.raises(ProbeMisconfigured, match="list each member"):
                await bench.probe(bench.url("eu", place)).check()
