"""A real node in this process, with TLS, and callers with every kind of certificate.

A test calls `start`, and then calls the node as one of the callers in `SPECS`: `sdk`, `stub`,
`channel` and `http` take the caller's name, and use its certificate.
"""

from __future__ import annotations

import json
import ssl
from contextlib import AsyncExitStack
from datetime import UTC, datetime, timedelta

import aiohttp
import grpc
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from support.cluster import activate_commands, start_server

from rendezvous_raft import AsyncClient
from rendezvous_raft._proto.rendezvous.v1.metadata_service_pb2_grpc import MetadataServiceStub
from rendezvous_raft.base.settings.node import NodeConfig
from rendezvous_raft.tls.authority import Authority, CertificateSpec
from rendezvous_raft.tls.identity import ClientRole

DAY = timedelta(days=1)
SPECS = [
    CertificateSpec("member", "member"),
    CertificateSpec("client", "roleless"),
    CertificateSpec("client", "client", role=ClientRole.CLIENT),
    CertificateSpec("client", "client-2", role=ClientRole.CLIENT),
    CertificateSpec("client", "gateway", role=ClientRole.GATEWAY),
    CertificateSpec("client", "viewer", role=ClientRole.VIEWER),
    CertificateSpec("client", "operator", role=ClientRole.OPERATOR),
    *(
        CertificateSpec("client", name, (), ClientRole.MONITOR, (service,), (region,))
        for name, service, region in [
            ("monitor", "posts", "eu"),
            ("other-service", "likes", "eu"),
            ("other-region", "posts", "us"),
        ]
    ),
]


class Secured:
    """A certificate authority, and a node that trusts it and enforces roles."""

    def __init__(self, directory, stack: AsyncExitStack):
        self.directory, self._stack = directory, stack
        self.authority = Authority.open(directory / "certs", cluster_id="shop")
        self.issued = {one.name: one for one in self.authority.issue(SPECS, valid_for=DAY)}
        self.audit_file = directory / "audit.jsonl"

    def settings(self):
        return {
            "cluster_id": "shop",
            "grpc_tls_cert": self.issued["member"].certificate,
            "grpc_tls_key": self.issued["member"].key,
            "grpc_tls_client_ca": self.authority.file,
        }

    async def start(self, **settings):
        ports = ("grpc", "http", "compat_main", "compat_words23")
        defaults = {
            "authorization": "enforce",
            "grpc_tls_crl": self.authority.revocation_file,
            "audit_log": self.audit_file,
            "reflection": True,
            "drain_timeout_s": 0,
            **{f"{port}_address": "127.0.0.1:0" for port in ports},
        }
        config = NodeConfig(**self.settings(), **defaults | settings)
        self.server = await start_server(self._stack, config)
        self.node = self.server.node
        await activate_commands(self.node)
        return self

    @property
    def state(self):
        return self.node.replicator.machine.state

    def issue(self, name, *, authority=None, valid_for=DAY):
        """Adds an operator."""
        spec = CertificateSpec("client", name, role=ClientRole.OPERATOR)
        (self.issued[name],) = (authority or self.authority).issue([spec], valid_for=valid_for)

    def set_validity(self, file, *, ends_in, begins_in=-DAY):
        """Signs a certificate again with other times."""
        key_file = self.authority.directory / "ca-key.pem"
        key = serialization.load_pem_private_key(key_file.read_bytes(), None)
        old, now = x509.load_pem_x509_certificate(file.read_bytes()), datetime.now(UTC)
        builder = x509.CertificateBuilder(
            old.issuer,
            old.subject,
            old.public_key(),
            old.serial_number,
            extensions=[*old.extensions],
        )
        new = builder.not_valid_before(now + begins_in).not_valid_after(now + ends_in)
        temporary = file.with_suffix(".new")
        temporary.write_bytes(
            new.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)
        )
        temporary.replace(file)

    async def revoke(self, name):
        self.authority.revoke([self.authority.serial_of(self.issued[name].certificate)])
        await self.server.access.review()

    def credentials(self, name):
        one = self.issued.get(name)
        pair = (one.key.read_bytes(), one.certificate.read_bytes()) if one else ()
        return grpc.ssl_channel_credentials(self.authority.file.read_bytes(), *pair)

    def channel(self, name, address=None):
        """The name `plain` means no TLS, and `nobody` no certificate."""
        address = address or self.server.grpc_address
        options = [("grpc.use_local_subchannel_pool", 1)]
        if name == "plain":
            channel = grpc.aio.insecure_channel(address, options)
        else:
            channel = grpc.aio.secure_channel(address, self.credentials(name), options)
        self._stack.push_async_callback(channel.close)
        return channel

    async def http(self, name, process=None):
        """Returns a session for the HTTP port. The names are those of `channel`."""
        address, tls = (process or self.server).http_address, True
        if name != "plain":
            tls = ssl.create_default_context(cafile=self.authority.file)
            if one := self.issued.get(name):
                tls.load_cert_chain(one.certificate, one.key)
        session = aiohttp.ClientSession(
            f"{'http' if name == 'plain' else 'https'}://{address}",
            connector=aiohttp.TCPConnector(ssl=tls),
        )
        return await self._stack.enter_async_context(session)

    def stub(self, name):
        return MetadataServiceStub(self.channel(name))

    async def sdk(self, name, **options):
        client = AsyncClient(
            self.server.grpc_address, credentials=self.credentials(name), **options
        )
        return await self._stack.enter_async_context(client)

    async def audit_lines(self):
        """Shuts the node down, so that the log is complete."""
        await self.server.close()
        return [json.loads(line) for line in self.audit_file.read_text().splitlines()]

    async def metrics(self):
        url = f"http://{self.server.http_address}/metrics"
        async with aiohttp.ClientSession() as http, http.get(url) as response:
            return await response.text()
