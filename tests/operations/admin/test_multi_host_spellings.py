"""`init` and `doctor` find the same hosts in a URL as the application's library."""

from __future__ import annotations

import pytest

from rendezvous_raft.operations.admin.servers import parse_server


@pytest.mark.parametrize(
    ("rest", "addresses"),
    [
        ("a:1,b:2/shop?", [("a", 1), ("b", 2)]),
        ("a:1,[::1]:2/shop?", [("a", 1), ("::1", 2)]),
        ("[::1],[::2]/shop?", [("::1", 5432), ("::2", 5432)]),
        ("/shop?host=a,b&port=1,2&", [("a", 1), ("b", 2)]),
        ("/shop?host=a:1&host=b%3A2&", [("a", 1), ("b", 2)]),
        ("/shop?host=a&host=b:2&", [("a", 5432), ("b", 2)]),
        ("/shop?host=a:1&", [("a", 1)]),
        ("/shop?host=::1&", [("::1", 5432)]),
    ],
)
def test_each_spelling_gives_all_hosts_and_keeps_the_options(rest, addresses):
    server = parse_server(f"postgresql+psycopg://shop@{rest}target_session_attrs=primary")
    assert server.addresses == addresses
    assert server.url.endswith("target_session_attrs=primary")


def test_a_replica_set_may_have_ipv6_members():
    server = parse_server("mongodb://app:Zq@a,[::1]:2/shop")
    assert server.addresses == [("a", 27017), ("::1", 2)]
    assert (server.user, server.database) == ("app", "shop")


def test_two_spellings_of_the_ports_are_refused():
    with pytest.raises(ValueError, match="either host="):
        parse_server("postgresql:///shop?host=a:1&host=b&port=2")
