"""Revocation lists: what an authority writes, and what a node believes."""

from __future__ import annotations

import shutil
import ssl
from datetime import UTC, datetime, timedelta
from unittest.mock import Mock

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from rendezvous_raft.tls.authority import Authority, CertificateSpec
from rendezvous_raft.tls.certificates import CertificateError
from rendezvous_raft.tls.identity import identify
from rendezvous_raft.tls.revocation import Revocations, read_lists


def authority_in(directory):
    authority = Authority.open(directory, cluster_id="shop")
    specs = [CertificateSpec("client", name) for name in "ab"]
    authority.issue(specs, valid_for=timedelta(days=1))
    return authority


@pytest.fixture
def ours(tmp_path):
    return authority_in(tmp_path / "ours")


@pytest.fixture
def other(tmp_path):
    """An authority with the same name and another key."""
    return authority_in(tmp_path / "other")


def revoke(authority, name, file=None):
    authority.revoke([authority.serial_of(authority.directory / f"{name}.pem")], file)


def revoked(revocations, authority):
    pems = {name: (authority.directory / f"{name}.pem").read_bytes() for name in "ab"}
    return "".join(n for n in pems if revocations.current().revokes(identify(pems[n], "shop")))


def test_a_list_grows_and_is_reloaded(ours):
    revocations = Revocations(ours.revocation_file, ours.file, observer=Mock())
    assert revocations.current() is revocations.current()
    assert revoked(revocations, ours) == ""
    for name, expected in (("b", "b"), ("b", "b"), ("a", "ab")):
        revoke(ours, name)
        assert revoked(revocations, ours) == expected


def test_openssl_refuses_what_the_list_revokes(ours):
    revoke(ours, "a")
    ours.issue([CertificateSpec("member", "n")], valid_for=timedelta(days=1))
    files = ours.directory

    def handshake(name):
        server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        server.verify_mode, server.verify_flags = ssl.CERT_REQUIRED, ssl.VERIFY_CRL_CHECK_LEAF
        server.load_verify_locations(ours.revocation_file)
        client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        for context, own in ((server, "n"), (client, name)):
            context.load_verify_locations(ours.file)
            context.load_cert_chain(files / f"{own}.pem", files / f"{own}-key.pem")
        up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
        dialing = client.wrap_bio(down, up, server_hostname="localhost")
        accepting = server.wrap_bio(up, down, server_side=True)
        for side in (dialing, accepting):
            with pytest.raises(ssl.SSLWantReadError):
                side.do_handshake()
        dialing.do_handshake()
        accepting.do_handshake()

    handshake("b")
    with pytest.raises(ssl.SSLError, match="certificate revoked"):
        handshake("a")


def test_one_file_holds_the_lists_of_several_authorities(ours, other, tmp_path):
    file, both = tmp_path / "all.crl", tmp_path / "all.pem"
    both.write_bytes(ours.file.read_bytes() + other.file.read_bytes())
    revoke(ours, "a")
    revoke(other, "b", file)
    revoke(ours, "b", file)
    revocations = Revocations(file, both, observer=Mock())
    assert (revoked(revocations, ours), revoked(revocations, other)) == ("ab", "b")
    assert len(read_lists(file)) == 2


@pytest.mark.parametrize("fault", ["gone", "empty", "half", "half of a second", "foreign", "key"])
def test_a_bad_file_keeps_the_last_good_list(fault, ours, other, tmp_path):
    file, observer = tmp_path / "node.crl", Mock()
    without = ours.revocation_file.read_bytes()
    revoke(ours, "a", file)
    revocations = Revocations(file, ours.file, observer=observer)
    content = {
        "half": without[:200],
        "half of a second": without + without[:20],
        "foreign": other.revocation_file.read_bytes(),
        "key": (ours.directory / "a-key.pem").read_bytes(),
    }
    file.write_bytes(content.get(fault, b""))
    if fault == "gone":
        file.unlink()
    assert revoked(revocations, ours) == "a"
    observer.revocations_unusable.assert_called_once()
    with pytest.raises(CertificateError, match=r"node\.crl: "):
        Revocations(file, ours.file, observer=Mock())
    revoke(ours, "b")
    shutil.copy(ours.revocation_file, file)
    assert revoked(revocations, ours) == "ab"


def test_an_old_list_in_der_counts_but_a_delta_does_not(ours):
    key = serialization.load_pem_private_key((ours.directory / "ca-key.pem").read_bytes(), None)
    past = datetime(2020, 1, 1, tzinfo=UTC)
    entry = x509.RevokedCertificateBuilder(ours.serial_of(ours.directory / "a.pem"), past).build()
    issuer = x509.load_pem_x509_certificate(ours.file.read_bytes()).subject
    builder = x509.CertificateRevocationListBuilder(issuer, past, past + timedelta(days=1))

    def load(builder):
        signed = builder.add_revoked_certificate(entry).sign(key, hashes.SHA256())
        ours.revocation_file.write_bytes(signed.public_bytes(serialization.Encoding.DER))
        return Revocations(ours.revocation_file, ours.file, observer=Mock())

    assert revoked(load(builder), ours) == "a"
    with pytest.raises(CertificateError, match="delta lists"):
        load(builder.add_extension(x509.DeltaCRLIndicator(1), critical=True))


def test_an_authority_revokes_only_its_own_and_overwrites_no_other_file(ours, other):
    with pytest.raises(CertificateError, match="did not sign"):
        ours.serial_of(other.directory / "a.pem")
    with pytest.raises(CertificateError, match="is a CA"):
        ours.serial_of(ours.file)
    before = ours.file.read_bytes()
    with pytest.raises(CertificateError, match="not a complete revocation list"):
        revoke(ours, "a", ours.file)
    assert ours.file.read_bytes() == before
