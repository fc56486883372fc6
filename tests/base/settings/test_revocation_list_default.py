"""A node or a gateway uses the revocation list that lies beside its authority's certificate."""

from __future__ import annotations

from functools import partial

import pytest

from rendezvous_raft.base.settings.node import NodeConfig
from rendezvous_raft.cluster.server.gateway.settings import GatewayConfig


@pytest.mark.parametrize("make", [NodeConfig, partial(GatewayConfig, endpoints=["a:1"])])
def test_a_list_that_exists_is_used_unless_another_is_named(tmp_path, make):
    files = {f"grpc_tls_{name}": tmp_path / f"{name}.pem" for name in ("cert", "key", "client_ca")}
    assert make(**files).grpc_tls_crl is None
    (found := tmp_path / "ca.crl").touch()
    assert make(**files).grpc_tls_crl == found
    assert make(**files, grpc_tls_crl=tmp_path / "other").grpc_tls_crl == tmp_path / "other"
