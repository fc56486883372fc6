"""Error reports show the `repr` of local variables, so that of a saved login has no password."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

pytestmark = pytest.mark.slow  # The quick tests have no drivers.

CANARY = "hunter2"


def test_a_saved_login_of_pymysql_shows_no_password():
    import pymysql

    from rendezvous_raft.instrument.sql.adapters.pymysql import PymysqlLink

    connection = pymysql.Connection(user="shop", password=CANARY, defer_connect=True)
    assert CANARY not in repr(PymysqlLink(connection).reopener())


def test_a_saved_login_of_psycopg_shows_no_password():
    from rendezvous_raft.instrument.sql.adapters.psycopg import PsycopgLink

    connection = SimpleNamespace(  # stands in for a connection, which would need a server
        pgconn=SimpleNamespace(info=[], password=CANARY.encode()),
        info=SimpleNamespace(parameter_status=lambda _: "UTF8"),
    )
    assert CANARY not in repr(PsycopgLink(connection).reopener())
