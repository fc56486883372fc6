"""Lists the private names of libraries that hooks use, and checks that they still exist.

Any release of a library may rename such a name, and a hook would then fail the application's call.
So an adapter loads only if its library has all of them. Otherwise the application runs without that
adapter, and `versions.py` logs one warning.

`patcher.py` checks the functions that hooks replace, so this list omits them. SQLAlchemy's adapters
have their own guards, because they can do without some names. The lint rule `private-names` finds
a name without any guard.
"""

from __future__ import annotations

import inspect
import re
import sys
from pathlib import Path
from pkgutil import resolve_name

_MONGODB = {
    "change_stream:{}ChangeStream": "_pipeline _target",
    "client_session:{}ClientSession": "_snapshot_time _starting_transaction _transaction",
    "command_cursor:{}CommandCursor": "_data",
    "mongo_client:{}MongoClient": "_checkout _clients _closed _select_server _topology",
}
PRIVATE_NAMES = {
    "aiohttp": {"aiohttp:ClientSession": "_base_url"},
    "asyncpg": {
        "asyncpg:Connection": (
            "_Connection__execute _addr _config _drop_local_statement_cache _get_statement _params"
            " _protocol _stmt_cache_enabled _transport"
        ),
        "asyncpg.connect_utils": "_connect_addr",
        "asyncpg.cursor:Cursor": "_connection _query _state",
        "asyncpg.cursor:CursorIterator": "_exhausted _portal_name",
        "asyncpg.pool:PoolConnectionProxy": "_con",
        "asyncpg.prepared_stmt:PreparedStatement": "_connection _last_status _query _state",
        "asyncpg.protocol:Protocol": "_is_cancelling",
        "asyncpg.protocol.protocol:PreparedStatementState": "_get_attributes",
    },
    "celery.result": {"celery.result:AsyncResult": "_cache"},
    "MySQLdb": {"MySQLdb.cursors:BaseCursor": "_executed _fetch_row _get_db _query _result"},
    "psycopg": {
        "psycopg:Connection": (
            "_adapters _get_tx_start_command _notice_handlers _num_transactions _pipeline _tpc"
        ),
        "psycopg:Cursor": (
            "_adapters _conn _last_query _pgconn _query _reset _results _row_factory"
            " _select_current_result _tx"
        ),
        "psycopg:Pipeline": "_conn",
        "psycopg:Transaction": "_outer_transaction",
    },
    # psycopg declares the attribute, and psycopg_pool sets it. It has no hooks, and no adapter.
    "psycopg_pool": {"psycopg:Connection": "_pool"},
    "pymongo": {
        "pymongo:InsertOne": "_namespace",
        "pymongo.client_options:ClientOptions": "_options",
        "pymongo.pool_options:PoolOptions": "_ssl_context",
        **{f"pymongo.synchronous.{one.format('')}": _MONGODB[one] for one in _MONGODB},
        **{f"pymongo.asynchronous.{one.format('Async')}": _MONGODB[one] for one in _MONGODB},
    },
    "pymysql": {
        "pymysql.connections:Connection": (
            "_affected_rows _execute_command _read_query_result _read_timeout _result _rfile"
            " _secure _sock"
        ),
        "pymysql.connections:MySQLResult": (
            "_finish_unbuffered_query _read_rowdata_packet_unbuffered"
        ),
        "pymysql.cursors:Cursor": "_executed",
    },
    "redis": {
        "redis.asyncio.connection:Connection": "_writer",
        "redis.connection:CacheProxyConnection": "_conn",
        "redis.connection:Connection": "_sock",
    },
    "rq.job": {"rq.job:Job": "_dependency_ids"},
    "threading": {"threading:Thread": "_name"},
}
"""For each module that gets hooks: the classes and modules that its hooks use, with their names."""
NEWER_CLASSES = {"redis.connection:CacheProxyConnection"}
"""The oldest supported version of their library lacks these classes."""


def require(module: str) -> None:
    """Raises `RuntimeError` if a library lacks a private name that the hooks of a module use."""
    for place, names in PRIVATE_NAMES.get(module, {}).items():
        try:
            owner = resolve_name(place)
        except AttributeError:
            if place in NEWER_CLASSES:
                continue
            raise
        if missing := [name for name in names.split() if not _has(owner, name)]:
            raise RuntimeError(
                f"{place} has no {', '.join(missing)}. Install a version of this library that"
                " Rendezvous supports"
            )


def _has(owner: object, name: str) -> bool:
    """Returns whether a module, a class or the instances of a class have an attribute."""
    if hasattr(owner, name):
        return True
    if inspect.ismodule(owner):
        return False
    # A class does not know the attributes that its methods assign or declare, but its source does.
    # A pattern that begins with a word, and not with `\b`, is found many times faster.
    assignment = re.compile(rf"self(?<!\wself)\.{name}(: \S| = )")
    for kind in getattr(owner, "__mro__", ()):
        path = Path(getattr(sys.modules.get(kind.__module__), "__file__", None) or "")
        if path.suffix in {".py", ".pyc"}:
            if path.suffix == ".pyc" or not path.is_file():
                return True  # A packaged application has no sources, and must stay protected.
            if assignment.search(path.read_text("utf-8", "replace")):
                return True
    return False
