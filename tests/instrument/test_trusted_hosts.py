"""Which hosts get the context. These tests only compare names, and connect to nothing."""

from __future__ import annotations

import json
import tomllib
from pathlib import Path

import grpc
import pytest

from rendezvous_raft import InvalidArgument
from rendezvous_raft.instrument.propagate import ContextInstrumentor, Propagation
from rendezvous_raft.instrument.transports.trusted_hosts import TrustedHosts
from rendezvous_raft.operations.admin.rules import plan_rules
from rendezvous_raft.operations.admin.servers import parse_server

OWN = """
    orders Orders order_service shop-orders-1 3scale 4f3a9c localhost orders.localhost orders.local
    orders.internal orders.shop.svc orders.shop.svc.cluster.local. metadata.shop.svc 127.0.0.2
    10.0.1.7 172.31.0.1 192.168.1.7 100.64.0.7 ::1 fd12:3456::7 ::ffff:10.0.1.7
"""
PUBLIC = """
    example.com orders.shop ai. internal.example.com 10.0.1.7.example.com example\u3002com
    example%2ecom 8.8.8.8 172.32.0.1 134744072 0x8080808 010.8.8.8 10.1 224.0.0.1
    2001:4860:4860::8888 ::ffff:8.8.8.8 64:ff9b::808:808 2002:808:808::1
"""
METADATA = """
    169.254.169.254 169.254.170.2 ::ffff:169.254.169.254 fe80::1 fe80::1%eth0 fd00:ec2::254
    fd00:ec2::23 fd20:ce::254 100.100.100.200 metadata Metadata.Google.Internal
    metadata.google.internal. instance-data instance-data.eu-west-1.compute.internal
"""


@pytest.fixture
def generated(tmp_path):
    server = parse_server("postgresql://127.0.0.1/shop")
    text = plan_rules(tmp_path / "rules.toml", [server], standalone=True).addition
    return tomllib.loads(text)["propagate"][0]


def reached(fields, hosts):
    trusted = TrustedHosts([Propagation(**{"clients": ["httpx"]} | fields)])
    return [one for one in hosts.split() if trusted.gets_context(one)]


def test_the_generated_rules_reach_short_names_and_private_addresses_only(generated):
    assert reached(generated, OWN + PUBLIC + METADATA) == OWN.split()


def test_a_metadata_service_gets_the_context_only_by_its_exact_name():
    assert reached({"hosts": ["*", "169.254.*"], "private_hosts": True}, METADATA) == []
    assert reached({"hosts": ["metadata"]}, METADATA) == ["metadata"]


def test_the_generated_rules_of_every_release_reach_private_hosts_unless_they_opt_out():
    files = list((Path(__file__).parents[1] / "suites/releases").glob("*/standalone.json"))
    assert files
    for file in files:
        stored = next(iter(json.loads(file.read_text("utf-8")).values()))
        (fields,) = tomllib.loads(stored["rules"])["propagate"]
        assert reached(fields, OWN + PUBLIC + METADATA) == OWN.split()
        assert reached(fields | {"private_hosts": False}, "orders 10.0.1.7 a.svc") == ["a.svc"]


def test_a_list_that_a_user_wrote_stays_exact():
    assert reached({"hosts": ["posts", "*.internal"]}, "posts orders 10.0.1.7") == ["posts"]
    assert reached({"private_hosts": True}, "posts example.com") == ["posts"]
    with pytest.raises(InvalidArgument, match="private_hosts: must be true or false"):
        Propagation(clients=["httpx"], private_hosts="no")


@pytest.mark.parametrize(
    ("target", "is_reached"),
    [
        ("orders:50051", True),
        ("orders", True),
        ("dns:///orders:50051", True),
        ("dns://8.8.8.8/orders:50051", True),
        ("xds:///orders", True),
        ("[fd12::7]:50051", True),
        ("ipv4:10.0.1.7:50051,10.0.1.8:50051", True),
        ("unix:orders.sock", True),
        ("unix:///run/orders.sock", True),
        ("unix-abstract:orders", True),
        ("example.com:443", False),
        ("dns://10.0.0.2/example.com:443", False),
        ("dns:/example.com", False),
        ("DNS:///example.com", False),
        ("google-c2p:///spanner", False),
        ("google-c2p:spanner.example.com", False),
        ("ipv4:10.0.1.7:50051,8.8.8.8:50051", False),
        ("ipv6:[fe80::1]:50051", False),
        ("", False),
    ],
)
def test_the_target_of_a_grpc_channel_decides(generated, monkeypatch, target, is_reached):
    """Stand-ins replace gRPC's functions, so no channel exists."""
    monkeypatch.setattr(grpc, "insecure_channel", lambda target: False)
    monkeypatch.setattr(grpc, "intercept_channel", lambda *_: True)
    instrumentor = ContextInstrumentor([Propagation(**generated | {"clients": ["grpcio"]})])
    instrumentor.instrument()
    try:
        assert grpc.insecure_channel(target) is is_reached
    finally:
        instrumentor.uninstrument()
