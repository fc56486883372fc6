"""Finds out whether a MySQL query may run a stored function through a view.

Such a function can read and set the user variables of its connection, although the query names
none. Applications use that in place of row security. A query that itself names a variable or a
stored function never falls back to the primary, so only views need this check.

For example, the view `own_orders` filters by `tenant()`, which returns `@tenant`. A connection to
the primary lacks that variable, and would return other rows. So `session_settings.py` lets a query
of that view fall back only if the reader's connection has no user variables.
"""
# ruff: noqa: S608 - only constants, and values that `literals` has checked

from __future__ import annotations

import re
from collections.abc import Collection
from weakref import WeakKeyDictionary

from rendezvous_raft.base.proofs.sql_text import batches, literals
from rendezvous_raft.instrument.sql.connection.internal_statements import InternalStatements
from rendezvous_raft.instrument.sql.language import statements
from rendezvous_raft.instrument.sql.language.catalog import NAMES_MAX, Catalog

DEPTH_MAX = 8
"""How deeply views may be nested. A deeper view counts as running a function, so the recursion ends
also if cached definitions form a circle."""

# Names are sent and returned in hexadecimal, because they can contain any character. Each LIMIT
# overrides the session's `sql_select_limit`.
_NAME = "HEX(LOWER({}))"
_SCHEMAS = f"""SELECT {_NAME.format("schema_name")}, HEX(schema_name)
FROM information_schema.schemata WHERE {_NAME.format("schema_name")} IN ({{names}}) LIMIT 1000"""
"""Returns each database among `names`, with its name in lower case and as it is stored."""
_AMONG = f"table_schema = {{schema}} AND {_NAME.format('table_name')} IN ({{names}})"
_TABLES = f"""SELECT {_NAME.format("table_name")}, '{{table}}' FROM information_schema.tables
WHERE {_AMONG} AND table_type <> 'VIEW' UNION ALL
SELECT {_NAME.format("table_name")}, COALESCE(HEX(view_definition), '')
FROM information_schema.views WHERE {_AMONG} LIMIT 1000"""
"""Returns the name and the definition of each table or view among `names`."""
_TABLE = "table"
"""The definition that `_TABLES` returns for a plain table. An empty definition means a view for
which the user lacks the privilege SHOW VIEW."""
_CURRENT = "DATABASE()"

# The server stores a definition in one form: it quotes the names of stored functions, joins with
# JOIN, and names the database of each table.
_QUOTED = r"`((?:[^`]|``)++)`"
_has_call = re.compile(r"`\s*\(").search
_has_unquoted_source = re.compile(r"(?:from|join) \(*+\w++\.").search
_sources = re.compile(rf"(?:from|join) \(*+{_QUOTED}\.{_QUOTED}(?!\.)").findall

_answers: WeakKeyDictionary[Catalog, dict[tuple[str, str], list[str]]] = WeakKeyDictionary()
"""The server's answers by database and name, so that a fallback read does not repeat the queries.
The list of databases is stored under an empty database."""


async def may_run_function(internal: InternalStatements, words: Collection[str]) -> bool:
    """Returns False only if the server shows that no view of a query calls a function.

    `internal` runs statements on the reader's connection. `words` has the words of the query, any
    of which may name a view or a database.
    """
    try:
        schemas = map(_text, await _look_up(internal, "", words))
        for schema in (_CURRENT, *schemas):
            for definition in await _look_up(internal, schema, words):
                if await _is_opaque(internal, definition, DEPTH_MAX):
                    return True
    except _NoAnswer:
        return True
    return False


class _NoAnswer(Exception):
    """The server has not answered a question about its schema."""


async def _is_opaque(internal: InternalStatements, definition: str, depth: int) -> bool:
    """Returns whether a view's definition is hidden, or may lead to a stored function."""
    if definition == _TABLE:
        return False
    text = bytes.fromhex(definition).decode(errors="replace")
    is_hidden, is_too_deep = not text, depth == 0
    if is_hidden or is_too_deep or _has_call(text) or _has_unquoted_source(text):
        return True
    if await internal.catalog.runs_code(statements.describe(text, is_mysql=True), internal.ask):
        return True
    for schema, name in _sources(text):
        definitions = await _look_up(internal, _text(_hex(schema)), [name.lower()])
        # A source that the user may not see can be another view, so it counts as a hidden one.
        for inner in definitions or [""]:
            if await _is_opaque(internal, inner, depth - 1):
                return True
    return False


async def _look_up(internal: InternalStatements, schema: str, words: Collection[str]) -> list[str]:
    """Returns the definitions of a schema's tables with these names.

    `schema` is an SQL expression. If it is empty, the result is the databases with these names.
    """
    known = _answers.get(internal.catalog)
    if known is None or len(known) > NAMES_MAX:
        known = _answers[internal.catalog] = {}
    names = [_hex(word) for word in words]
    for batch in batches(name for name in names if (schema, name) not in known):
        query = _TABLES if schema else _SCHEMAS
        query = query.format(schema=schema, names=literals(batch), table=_TABLE)
        if (rows := await internal.ask(query)) is None:
            raise _NoAnswer
        for name in batch:
            known[schema, name] = [row[1] for row in rows if row[0] == name]
    return [one for name in names for one in known[schema, name]]


def _hex(name: str) -> str:
    return name.replace("``", "`")[:64].encode(errors="replace").hex().upper()


def _text(hexadecimal: str) -> str:
    """Returns the SQL string literal for a name that is given in hexadecimal."""
    return f"_utf8mb4 X{literals([hexadecimal])}"
