"""The role of a client comes from its certificate, and a doubtful certificate has none."""

from __future__ import annotations

import ssl
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from hypothesis import given
from hypothesis import strategies as st

from rendezvous_raft.base.settings.loader import ConfigError
from rendezvous_raft.base.settings.node import load_node_config
from rendezvous_raft.errors import InvalidArgument
from rendezvous_raft.tls.authority import Authority, CertificateSpec
from rendezvous_raft.tls.certificates import CertificateError, member_named, read_certificates
from rendezvous_raft.tls.client_files import ClientTlsFiles
from rendezvous_raft.tls.identity import ClientRole, identify, role_uri

OWNER = "rendezvous://shop/client/a"
ROLE = "rendezvous-role://shop/"
NAMES = st.frozensets(st.text(min_size=1, max_size=20), min_size=1, max_size=3)
TLS = {"grpc_tls_cert": "c.pem", "grpc_tls_key": "k.pem", "grpc_tls_client_ca": "ca.pem"}
KEY = ec.generate_private_key(ec.SECP256R1())


def certificate_with(*uris):
    """Returns a certificate that our authority has not made."""
    name = x509.Name.from_rfc4514_string("CN=a")
    names = [x509.DNSName("a.example"), *map(x509.UniformResourceIdentifier, uris)]
    now = datetime.now(UTC)
    builder = x509.CertificateBuilder(name, name, KEY.public_key(), 1, now, now + timedelta(days=1))
    builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
    return builder.sign(KEY, hashes.SHA256()).public_bytes(Encoding.PEM)


@pytest.mark.parametrize("role", [None, *ClientRole])
def test_a_certificate_has_the_role_that_it_was_made_with(role, tmp_path):
    scope = {"services": ("b", "a"), "regions": ("eu",)} if role == "monitor" else {}
    authority = Authority.open(tmp_path, cluster_id="shop")
    spec = CertificateSpec("client", "a", role=role, **scope)
    (issued,) = authority.issue([spec], valid_for=timedelta(days=1))
    pem = issued.certificate.read_text()
    found = identify(pem.encode() + authority.file.read_bytes(), "shop")
    assert found == identify(ssl.PEM_cert_to_DER_cert(pem), "shop")
    assert (found.name, found.role, found.serial) == ("a", role, issued.serial)
    assert (found.services, found.regions) == (set(spec.services), set(spec.regions))
    assert found.not_after == issued.expires_at
    assert identify(pem.encode(), "other").role is None
    with pytest.raises(ValueError, match=f"the certificate is for {OWNER}"):
        member_named(read_certificates(issued.certificate)[0].identities, "shop")


@given(services=NAMES, regions=NAMES)
def test_any_authority_can_name_any_service_and_region(services, regions):
    uri = role_uri("shop", ClientRole.MONITOR, services, regions)
    found = identify(certificate_with("spiffe://shop/a", OWNER, uri), "shop")
    assert (found.role, found.services, found.regions) == ("monitor", services, regions)


def test_the_spelling_of_a_role_stays():
    uri = role_uri("shop", ClientRole.MONITOR, ["a&b é"], ["us", "eu"])
    assert uri == f"{ROLE}monitor?service=a%26b%20%C3%A9&region=eu&region=us"


@pytest.mark.parametrize(
    "uris",
    [
        (),
        (OWNER,),
        (f"{ROLE}operator",),
        ("rendezvous://shop/member/a", f"{ROLE}operator"),
        ("rendezvous://other/client/a", f"{ROLE}operator"),
        ("rendezvous://shop/client/a/b", f"{ROLE}operator"),
        (OWNER, "rendezvous://shop/client/b", f"{ROLE}operator"),
        (OWNER, "rendezvous-role://other/operator"),
        (OWNER, f"{ROLE}viewer", f"{ROLE}operator"),
        (OWNER, "RENDEZVOUS-ROLE://shop/viewer", f"{ROLE}operator"),
        (OWNER, f"{ROLE}admin"),
        (OWNER, f"{ROLE}operator/"),
        (OWNER, f"{ROLE}operator?"),
        (OWNER, f"{ROLE}client?service=a&region=eu"),
        (OWNER, f"{ROLE}monitor"),
        (OWNER, f"{ROLE}monitor?service=a"),
        (OWNER, f"{ROLE}monitor?service=a&region="),
        (OWNER, f"{ROLE}monitor?service=a+b&region=eu"),
        (OWNER, f"{ROLE}monitor?service=%FF&region=eu"),
        (OWNER, f"{ROLE}monitor?service=a&region=eu&tag=x"),
    ],
)
def test_a_doubtful_certificate_has_no_role(uris):
    found = identify(certificate_with(*uris), "shop")
    assert (found.role, found.services, found.regions) == (None, set(), set())
    assert found.name
    assert found.problem


@pytest.mark.parametrize(
    "content",
    [b"", b"text", b"\x30\x82\x01" + certificate_with(OWNER)],
    ids=["empty", "text", "not DER"],
)
def test_other_bytes_are_refused(content):
    with pytest.raises(CertificateError):
        identify(content, "shop")


@pytest.mark.parametrize(
    "setting", [{"authorization": "audit"}, {"authorization": "enforce"}, {"grpc_tls_crl": "x"}]
)
def test_roles_and_revocation_need_client_certificates(setting):
    with pytest.raises(ConfigError, match=f"{next(iter(setting))}: .*needs client certificates"):
        load_node_config(overrides=setting)
    assert load_node_config(overrides={**setting, **TLS}).has_tls


def test_a_key_in_the_place_of_its_file_name_is_not_printed():
    key = KEY.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()
    with pytest.raises(ConfigError) as of_node:
        load_node_config(overrides={**TLS, "grpc_tls_key": key})
    with pytest.raises(InvalidArgument) as of_client:
        ClientTlsFiles(__file__, __file__, key).credentials()
    for caught in (of_node, of_client):
        assert str(caught.value).endswith("tls_key: must be the name of a file, not its content")
        assert key.splitlines()[1] not in str(caught.value)
