"""Rendezvous's connections to a Redis server are as strict as the application's own there."""

# ruff: noqa: S106, S107

from __future__ import annotations

import asyncio
import gc
import socket
from contextlib import ExitStack
from importlib import import_module
from types import SimpleNamespace

import pytest
import redis
import redis.asyncio
import trustme
from support.waiting import until_sync

from rendezvous_raft.context import use_session
from rendezvous_raft.devcluster.topology import LOOPBACK, free_ports
from rendezvous_raft.instrument import fresh, suppress
from rendezvous_raft.instrument.redis import RedisInstrumentor, RedisRule
from rendezvous_raft.instrument.request.incoming import new_request
from rendezvous_raft.lab.stores.redis import RedisServer
from rendezvous_raft.tracking.sync_async import resolved

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("redis-tls")]


class Shop:
    """A primary and its stuck replica. Each has a plain port, a TLS port, and its own authority."""

    def __init__(self, stack, directories, module):
        self._stack, self.module = stack, module
        self._runner = stack.enter_context(asyncio.Runner(loop_factory=asyncio.new_event_loop))
        self.primary, self.replica = map(self._start, directories)
        self.primary.admin.set("order", "old")
        self.replica.admin.replicaof(LOOPBACK, self.primary.port)
        until_sync(
            lambda: self.replica.admin.info().get("master_link_status") == "up", timeout_s=None
        )
        nowhere = stack.enter_context(socket.socket())
        nowhere.bind((LOOPBACK, 0))
        self.replica.admin.replicaof(*nowhere.getsockname())

    def _start(self, directory):
        authority, (tls_port,) = trustme.CA(), free_ports(1)
        authority.cert_pem.write_to_path(ca := str(directory / "ca.pem"))
        own = authority.issue_cert(LOOPBACK).private_key_and_cert_chain_pem
        own.write_to_path(key := str(directory / "own.pem"))
        options = f"--tls-port {tls_port} --tls-auth-clients no --repl-diskless-sync-delay 0"
        options += " --user app on >any ~* +@all --user reader on >secret ~* +@all"
        tls = ["--tls-cert-file", key, "--tls-key-file", key]
        server = RedisServer(directory, options=[*tls, *options.split()])
        self.do(server.start())
        self._stack.callback(lambda: self.do(server.stop()))
        admin = self._stack.enter_context(redis.Redis(LOOPBACK, server.port))
        verifying = {"port": tls_port, "ssl": True, "ssl_ca_certs": ca}
        trusting = {"port": tls_port, "ssl": True, "ssl_cert_reqs": "none"}
        return SimpleNamespace(
            admin=admin,
            port=server.port,
            tls_port=tls_port,
            key=key,
            plain={"port": server.port},
            verifying=verifying,
            trusting=trusting,
        )

    def instrument(self, port):
        """The rule covers the replica, and the primary on one of its ports."""
        ports = port, self.replica.port, self.replica.tls_port
        rule = RedisRule(
            service="shop",
            regions=["us"],
            servers=[f"{LOOPBACK}:{one}/0" for one in ports],
            primary=f"{LOOPBACK}:{port}",
            when_late="primary",
            on_timeout="proceed",
            timeout=0.3,
        )
        self._stack.callback(RedisInstrumentor([rule], standalone=True).instrument().uninstrument)

    def client(self, place, username="reader", password="secret"):
        client = self.module.Redis(host=LOOPBACK, username=username, password=password, **place)
        self._stack.callback(lambda: self.do(getattr(client, "aclose", client.close)()))
        return client

    def writer(self, place):
        return self.client(place, "app", "any")

    def do(self, result):
        return self._runner.get_loop().run_until_complete(resolved(result))

    def read_after_write(self, writer, reader):
        with use_session(new_request()):
            self.do(writer.set("order", "new"))
            return self.do(reader.get("order"))

    def read_fresh(self, reader):
        with suppress():
            self.primary.admin.set("order", "new")
        with use_session(new_request()), fresh():
            return self.do(reader.get("order"))

    def ports_of_reader(self):
        """Returns the ports of the primary on which the reader's user has a connection."""
        with suppress():
            clients = self.primary.admin.client_list()
        return {int(x["laddr"].rpartition(":")[2]) for x in clients if x["user"] == "reader"}

    def impersonate_primary(self):
        """New connections to the primary get a certificate from the replica's authority."""
        with suppress():
            key = self.replica.key
            self.primary.admin.config_set("tls-cert-file", key, "tls-key-file", key)


@pytest.fixture(params=[redis, redis.asyncio], ids=["sync", "asyncio"])
def shop(request, tmp_path_factory, redis_server):
    with ExitStack() as stack:
        yield Shop(stack, [tmp_path_factory.mktemp("redis") for _ in range(2)], request.param)


@pytest.mark.parametrize("reading", ["plain", "verifying"])
def test_a_reader_falls_back_with_the_primarys_tls_and_its_own_user(shop, reading):
    shop.instrument(shop.primary.tls_port)
    writer = shop.writer(shop.primary.verifying)
    assert shop.read_after_write(writer, shop.client(getattr(shop.replica, reading))) == b"new"
    assert shop.ports_of_reader() == {shop.primary.tls_port}


def test_a_server_with_another_certificate_gets_no_login_of_a_trusting_reader(shop, caplog):
    shop.instrument(shop.primary.tls_port)
    writer, reader = shop.writer(shop.primary.verifying), shop.client(shop.replica.trusting)
    shop.do(writer.ping())
    shop.impersonate_primary()
    assert shop.read_after_write(writer, reader) == b"old"
    assert shop.read_fresh(reader) == b"old"
    assert not shop.ports_of_reader()
    assert "certificate" in caplog.text


def test_a_later_pool_ends_the_use_of_laxer_connections_even_after_it_is_gone(shop):
    shop.instrument(shop.primary.tls_port)
    reader = shop.client(shop.replica.trusting)
    assert shop.read_fresh(reader) == b"new"
    shop.impersonate_primary()
    shop.module.Redis(host=LOOPBACK, **shop.primary.verifying)
    gc.collect()
    assert shop.read_fresh(reader) == b"old"


def test_a_password_loses_its_tls_only_where_the_application_sends_it_plain(shop, caplog):
    shop.instrument(shop.primary.port)
    writer = shop.writer(shop.primary.plain)
    assert shop.read_after_write(writer, shop.client(shop.replica.verifying)) == b"old"
    assert not shop.ports_of_reader()
    assert "the server has no TLS, and the reader's password needs it" in caplog.text
    assert shop.read_after_write(writer, shop.writer(shop.replica.verifying)) == b"new"


def test_sentinels_reader_takes_the_options_of_its_groups_writer(shop):
    module = import_module(f"{shop.module.__name__}.sentinel")
    sentinel = module.Sentinel([(LOOPBACK, shop.primary.port)])

    def answering(result):
        return lambda _: result if shop.module is redis else resolved(result)

    sentinel.discover_master = answering((LOOPBACK, shop.primary.tls_port))
    sentinel.discover_slaves = answering([(LOOPBACK, shop.replica.port)])
    shop.instrument(shop.primary.tls_port)
    tls = {"ssl": True, "ssl_ca_certs": shop.primary.verifying["ssl_ca_certs"]}
    writer = sentinel.master_for("shop", username="app", password="any", **tls)
    reader = sentinel.slave_for("shop", username="reader", password="secret")
    try:
        assert shop.read_after_write(writer, reader) == b"new"
        assert shop.ports_of_reader() == {shop.primary.tls_port}
    finally:
        for one in writer, reader:
            shop.do(one.connection_pool.disconnect())
