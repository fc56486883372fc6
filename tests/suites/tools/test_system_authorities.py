"""The tests skip the system's bundle of authorities only where a directory has the same ones."""

from __future__ import annotations

import ssl

import pytest
from support.system_authorities import variables


def pem(*bodies):
    return "".join(
        f"-----BEGIN CERTIFICATE-----\n{body}\n-----END CERTIFICATE-----\n" for body in bodies
    )


@pytest.fixture
def directory(tmp_path, monkeypatch):
    """Returns the directory of a system whose bundle has two authorities. It has only the first."""
    (tmp_path / "bundle.crt").write_text(pem("first", "second"))
    (tmp_path / "0000000a.0").write_text(pem("first"))
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "bundle.crt"))
    monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path))
    assert ssl.get_default_verify_paths().capath == str(tmp_path)
    return tmp_path


def test_one_certificate_replaces_a_bundle_that_the_directory_repeats(directory):
    (directory / "00000000.0").symlink_to("removed")
    (directory / "0000000b.0").write_text(pem("sec\nond"))
    assert variables() == {
        "SSL_CERT_FILE": str(directory / "0000000a.0"),
        "SSL_CERT_DIR": str(directory),
    }


def test_a_bundle_stays_if_openssl_would_not_find_one_of_its_authorities(directory):
    (directory / "second.pem").write_text(pem("second"))
    assert variables() == {}


def test_a_bundle_stays_without_a_directory(directory, monkeypatch):
    monkeypatch.setenv("SSL_CERT_DIR", str(directory / "missing"))
    assert variables() == {}
