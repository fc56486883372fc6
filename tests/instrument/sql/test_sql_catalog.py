"""The cache of a database's answers expires, and bounds its memory and its queries."""

from __future__ import annotations

from rendezvous_raft.base.system import clock
from rendezvous_raft.instrument.sql import PostgresInstrumentor, SqlRule
from rendezvous_raft.instrument.sql.connection.driver_interface import Address
from rendezvous_raft.instrument.sql.language.catalog import Catalog
from rendezvous_raft.instrument.sql.language.dialects import POSTGRES
from rendezvous_raft.instrument.sql.language.statements import Kind, Statement
from rendezvous_raft.tracking.sync_async import run_now

RULES = [SqlRule(service="shop", regions=["us"])]
SHOP = Address("127.0.0.1", 5432, "shop", "app")


def look_up(catalog, numbers):
    """Returns how many queries a statement with these functions costs, and whether it may write."""
    queries = []

    async def ask(query):
        """A stand-in for a server on which no function writes."""
        queries.append(query)
        return []

    statement = Statement((Kind.QUERY,), calls=frozenset(f"f{one}" for one in numbers))
    access = run_now(catalog.access_of(statement, RULES, ask))
    return len(queries), bool(access.written)


def test_a_huge_statement_counts_as_a_write_without_a_query():
    assert look_up(Catalog(POSTGRES, "shop"), range(5_000)) == (0, True)


def test_endless_new_names_displace_the_old_ones():
    catalog = Catalog(POSTGRES, "shop")
    assert [look_up(catalog, [0]) for _ in range(2)] == [(1, False), (0, False)]
    for first in range(1, 25_000, 500):
        look_up(catalog, range(first, first + 500))
    assert look_up(catalog, [0]) == (1, False)


def test_endless_new_databases_displace_the_old_ones():
    owner = PostgresInstrumentor(RULES, standalone=True)
    first = owner.catalog(POSTGRES, SHOP)
    for number in range(2_000):
        owner.catalog(POSTGRES, SHOP._replace(database=f"tenant{number}"))
    assert owner.catalog(POSTGRES, SHOP) is not first


def test_the_server_is_asked_about_a_function_again_after_a_minute(monkeypatch):
    owner = PostgresInstrumentor(RULES, standalone=True)
    for now_s, queries in (0, 1), (59, 0), (61, 1):
        monkeypatch.setattr(clock, "monotonic", lambda now_s=now_s: now_s)
        assert look_up(owner.catalog(POSTGRES, SHOP), [0]) == (queries, False)
