"""A client follows its TLS files, and keeps its credentials while they cannot be used."""

from __future__ import annotations

import gc
import os
import weakref
from datetime import timedelta
from pathlib import Path
from unittest.mock import Mock

import pytest

from rendezvous_raft import Client, ClientTlsFiles, InvalidArgument
from rendezvous_raft.tls.authority import Authority, CertificateSpec

FILES = ClientTlsFiles("ca.pem", "a.pem", "a-key.pem")


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    specs = [CertificateSpec("client", name) for name in "ab"]
    Authority.open(tmp_path, cluster_id="shop").issue(specs, valid_for=timedelta(days=1))
    monkeypatch.chdir(tmp_path)


def test_half_of_a_new_pair_keeps_the_old_credentials(tmp_path, monkeypatch, caplog):
    watched, changed = FILES.watch(), Mock()
    old = watched.credentials
    monkeypatch.chdir(tmp_path.parent)
    (tmp_path / "b-key.pem").replace(tmp_path / "a-key.pem")
    for _ in range(2):
        watched.reload(changed)
    assert watched.credentials is old
    assert caplog.text.count("keeps its TLS credentials") == 1
    (tmp_path / "b.pem").replace(tmp_path / "a.pem")
    for _ in range(2):
        watched.reload(changed)
    assert watched.credentials is not old
    changed.assert_called_once()


def test_files_with_the_same_content_change_nothing():
    watched, changed = FILES.watch(), Mock()
    os.utime("a.pem", (1, 1))
    watched.reload(changed)
    changed.assert_not_called()


def test_files_settle_when_they_stop_changing():
    watched = FILES.watch()
    assert not watched.have_settled()
    for part in (b"\n", b"\n\n"):
        Path("ca.pem").write_bytes(Path("ca.pem").read_bytes() + part)
        assert not watched.have_settled()
    assert watched.have_settled()


def test_the_checks_do_not_keep_a_dropped_client_alive():
    client = Client("127.0.0.1:1", credentials=FILES)
    connections = weakref.ref(client._transport._here())
    del client
    for _ in range(2):  # the first run ends the finalizer of the client
        gc.collect()
    assert connections() is None


def test_wrong_credentials_are_refused_at_once():
    with pytest.raises(InvalidArgument, match="credentials: must be ClientTlsFiles"):
        Client("127.0.0.1:1", credentials="ca.pem")
    with pytest.raises(InvalidArgument, match=r"tls_ca: cannot read none\.pem"):
        Client("127.0.0.1:1", credentials=ClientTlsFiles("none.pem"))
