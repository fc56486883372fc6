"""The options in providers' URLs, as the drivers get them. Nothing here connects to a server."""

from __future__ import annotations

import ssl
from types import SimpleNamespace
from urllib.parse import urlsplit

import pytest

from rendezvous_raft.monitor.driver_options import connect_arguments, postgres_url
from rendezvous_raft.operations.admin.servers import parse_server


def arguments(scheme, query, driver):
    return connect_arguments(parse_server(f"{scheme}://app@127.0.0.1:1/shop?{query}"), driver, 1)


@pytest.mark.slow  # the quick part has no PyMySQL
@pytest.mark.parametrize(
    ("query", "mode"),
    [
        ("ssl-mode=REQUIRED", "REQUIRED"),
        ("sslmode=require&reconnect=true", "REQUIRED"),
        ("ssl-mode=DISABLED&useSSL=true", "REQUIRED"),
        ("sslMode=VERIFY_CA", "VERIFY_CA"),
        ("sslaccept=strict", "VERIFY_IDENTITY"),
        ('ssl={"rejectUnauthorized":true}', "VERIFY_IDENTITY"),
        ("ssl_verify_cert=true&ssl_verify_identity=true", "VERIFY_IDENTITY"),
    ],
)
def test_mysql_verifies_what_the_url_demands(query, mode, monkeypatch, tmp_path):
    pymysql = pytest.importorskip("pymysql")
    system = SimpleNamespace(cafile=None, capath=str(tmp_path))
    monkeypatch.setattr(ssl, "get_default_verify_paths", lambda: system)
    assert arguments("mysql", query, "MySQLdb")["ssl_mode"] == mode
    connection = pymysql.connect(**arguments("mysql", query, "pymysql"), defer_connect=True)
    assert connection.client_flag & pymysql.constants.CLIENT.SSL
    assert (connection.ctx.verify_mode is ssl.CERT_REQUIRED) == mode.startswith("VERIFY")
    assert connection.ctx.check_hostname == (mode == "VERIFY_IDENTITY")


def test_an_authority_alone_verifies_the_name_of_mysql():
    assert arguments("mysql", "ssl_ca=a", "pymysql")["ssl"] == {"ca": "a", "check_hostname": True}


@pytest.mark.parametrize("query", ["ssl-mode=ALWAYS", "ssl=maybe", "ssl_crl=a"])
def test_an_unclear_demand_is_refused(query):
    with pytest.raises(ValueError, match=query.partition("=")[0]):
        arguments("mysql", query, "pymysql")


@pytest.mark.parametrize(
    ("query", "kept"),
    [
        ("sslmode=require&prepareThreshold=0", "sslmode=require"),
        ("sslmode=require&supa=base-pooler.x&pgbouncer=true&schema=public", "sslmode=require"),
        ("ssl=true", "sslmode=require"),
        ("sslmode=verify-full&ssl=true", "sslmode=verify-full"),
        ("channel_binding=require", "channel_binding=require"),
    ],
)
def test_libpq_gets_only_its_own_options(query, kept):
    assert postgres_url(f"postgres:///shop?{query}") == f"postgres:///shop?{kept}"


def test_asyncpg_gets_all_hosts_and_a_url_that_it_can_parse():
    found = connect_arguments(parse_server("postgres://app:Z,q@a:1,[::1]:2/shop"), "asyncpg", 1)
    assert (found["host"], found["port"]) == (["a", "::1"], [1, 2])
    assert urlsplit(found["dsn"]).password == "Z%2Cq"  # noqa: S105


def test_asyncpg_verifies_the_server_in_place_of_channel_binding():
    found = arguments("postgres", "sslmode=require&channel_binding=require", "asyncpg")
    assert (found["ssl"], found["statement_cache_size"]) == (True, 0)
    assert found["dsn"].endswith("?sslmode=require")
