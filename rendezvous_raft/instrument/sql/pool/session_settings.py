"""Copies the role and the settings of a replica's connection to a primary connection.

`fallback/attempt.py` does this before a query runs on the primary, on a connection that Rendezvous
has opened. Such a fallback read must return what the replica would, had it caught up. So the read
either runs with the same user, role and settings, or raises `ResultMayDiffer` and stays on the
replica.

The values come from the replica itself. So it does not matter whether the server's configuration,
the role, the connection's options or a statement has set them.

For example, the application runs `SET app.tenant = 'blue'`, and a row security policy uses that
setting. `read` finds the value on the replica. `admit` checks once that the new primary connection
has the same user, and `apply` sets the tenant there. If the query might choose another tenant,
`check_for` returns a query that would reveal the change.
"""
# ruff: noqa: S608 - only constants, plain names, and values in hexadecimal

from __future__ import annotations

import json
import re
from collections.abc import Collection, Hashable
from dataclasses import dataclass
from decimal import Decimal
from weakref import WeakKeyDictionary

from rendezvous_raft.base.proofs.sql_text import literals
from rendezvous_raft.base.system import clock
from rendezvous_raft.instrument.sql.connection.internal_statements import InternalStatements
from rendezvous_raft.instrument.sql.connection.login_factories import UnsuitableFactory
from rendezvous_raft.instrument.sql.language.catalog import Catalog, Rows
from rendezvous_raft.instrument.sql.language.statements import HIDDEN, Statement
from rendezvous_raft.instrument.sql.pool import mysql_view_functions
from rendezvous_raft.instrument.sql.pool.connection_budget import POSTGRES_USAGE, mysql_usage
from rendezvous_raft.instrument.sql.pool.primary_connection import (
    POSTGRES_IDENTIFY,
    PrimaryConnection,
)

_NOT_SHOWN = "the server does not show its settings"
_HAS_STATE = "the connection has user variables or temporary tables. Use another one for them"
_OTHER_USER = "the connection has another user there"


class ResultMayDiffer(Exception):
    """The query could have another result on the primary, so it stays on the replica."""


@dataclass(frozen=True, slots=True)
class PostgresSettings:
    """The settings of a PostgreSQL session.

    Behind a pooler, `apply` sets them for one transaction only, so they reach no other client.
    """

    values: str
    """The settings by name, as a JSON object. It is in hexadecimal, and so needs no escaping."""
    role: str
    """The role of SET ROLE, in hexadecimal."""
    kind: tuple[str, ...]
    """What reads must have in common to share a connection: `session_user`, `current_user`, and the
    names of the custom variables. A connection can reset such a variable, but never remove it."""
    query: str
    """Reads the settings again."""
    setters: frozenset[str]
    """The functions, views and tables through which a query may change its session."""

    async def admit(self, primary: PrimaryConnection) -> None:
        """Asks a new connection's server for its identity, its usage and its default settings.

        Raises:
            UnsuitableFactory: The connection has another user.
        """
        ((backend, identity, user, used, defaults),) = await primary.link.run(_ADMISSION)
        if user != self.kind[0]:
            raise UnsuitableFactory(_OTHER_USER)
        primary.budget.note_usage(used, clock.monotonic())
        primary.defaults = json.loads(bytes.fromhex(defaults))
        primary.identity = identity
        primary.note_backend(backend)

    async def apply(self, primary: PrimaryConnection) -> None:
        """Gives a connection without a transaction these settings, and makes it read-only.

        Behind a pooler, this begins a transaction.
        """
        values = primary.defaults | json.loads(bytes.fromhex(self.values))
        values |= _IDLE_LIMIT
        if not primary.is_pooled:  # Behind a pooler, `BEGIN` sets these for the transaction.
            values |= _FOR_SESSION
        # Drop the role first and set it last, because the user may have the right to a setting that
        # the role lacks. PostgreSQL ignores the case of names, so both keys mean the same setting.
        values = {"ROLE": "none", **values, "role": bytes.fromhex(self.role).decode()}
        text = _text(json.dumps(values, ensure_ascii=False).encode().hex())
        link, query = primary.link, _APPLY.format(values=text, is_local=primary.is_pooled)
        if primary.is_pooled:
            await link.run(f"{BEGIN}; RESET ALL")  # other clients may have left settings
        elif not primary.is_new and link.runs_prepared:
            # With `may_prepare`, the settings have never changed, so one statement serves for all.
            query = f"RESET ALL; {primary.planned_once(query) if link.may_prepare else query}"
        elif not primary.is_new:
            await link.run("RESET ALL")
        ((backend, _),) = await link.run(query)
        # If another backend has answered, a pooler shares its server connections among clients.
        if primary.backend != int(backend):
            primary.budget.multiplexed_s = clock.monotonic()
        primary.backend = int(backend)

    async def check_for(self, _: InternalStatements, statement: Statement) -> str:
        """Returns a query for the settings and the cursors, or "" if the statement changes neither.

        The caller compares the query's results before and after the statement.
        """
        names = HIDDEN, *statement.words, *(f"{one}(" for one in statement.calls)
        return "" if self.setters.isdisjoint(names) else _WITH_CURSORS.format(settings=self.query)


@dataclass(frozen=True, slots=True)
class MysqlSettings:
    """The settings of a MySQL session.

    MySQL cannot set them for one transaction, so a connection keeps those of its first read.
    """

    values: tuple[tuple[str, str], ...]
    rights: tuple[str, ...]
    """The result of `_MYSQL_ACCOUNT`, followed by the grants. A replica has its own accounts, so
    the same user name does not mean the same rights."""

    @property
    def kind(self) -> Hashable:
        """What reads must have in common to share a connection: all settings and grants."""
        return self

    async def admit(self, primary: PrimaryConnection) -> None:
        """Gives a new connection these settings, and asks its server for its identity and usage.

        It sets only the variables that differ, because a proxy may pin its connection for each one.

        Raises:
            UnsuitableFactory: The connection has another user.
            ResultMayDiffer: The grants or settings stay different, or the server is no primary.
        """
        run, wanted, server = primary.link.run, dict(self.values), primary.address.server
        is_mariadb = "max_statement_time" in wanted
        query = _MYSQL_ADMISSION.format(
            identify=primary.link.dialect.identify,
            usage=mysql_usage(is_mariadb=is_mariadb),
            values=", ".join(f"CONCAT_WS('=', '{name}', @@session.{name})" for name in wanted),
        )
        names = _differing.get(server, frozenset()) | _MYSQL_FOR_SESSION.keys()
        # Setting one variable can change another, so repeat until no further variable differs. The
        # loop ends, because each round adds a name.
        while True:
            changes = [_assignment(*one) for one in self.values if one[0] in names]
            await run(f"SET {', '.join([*changes, 'SESSION autocommit = 1'])}")
            ((backend, primary.identity, used, account, *shown),) = await run(query)
            actual = (one.partition("=") for one in shown)
            differing = {name for name, _, value in actual if _plain(value) != _plain(wanted[name])}
            if differing <= names:
                break
            if len(_differing) >= _SERVERS_MAX:
                _differing.clear()
            names = _differing[server] = names | differing
        primary.note_backend(backend)
        if account.partition("@")[0] != self.rights[0].partition("@")[0]:
            raise UnsuitableFactory(_OTHER_USER)
        primary.budget.note_usage(used, clock.monotonic())
        if not primary.identity:  # A proxy may also have let a replica answer the query.
            raise ResultMayDiffer("it is no primary")
        rights = account, *_privileges(await run(_MYSQL_GRANTS))
        if differing or rights != self.rights:
            raise ResultMayDiffer(
                "the user has other grants, roles or settings there. Make them equal"
            )

    async def apply(self, primary: PrimaryConnection) -> None:
        """Begins a transaction behind a proxy. `admit` has applied the settings already."""
        if primary.is_pooled:  # A proxy keeps one server for a transaction, and so for its reads.
            await primary.link.run("BEGIN")

    async def check_for(self, internal: InternalStatements, statement: Statement) -> str:
        """Returns a query that lists user variables, or "" if the statement cannot reach any.

        After the statement, that query must return no rows. The reader's server is asked each time,
        because any query of a view can set a variable.

        Raises:
            ResultMayDiffer: The statement may read a variable that a primary connection lacks.
        """
        if not await mysql_view_functions.may_run_function(internal, statement.words):
            return ""
        if (variables := await internal.ask_if_allowed(_USER_VARIABLES)) is None:
            raise ResultMayDiffer(
                "a view of the query may call a stored function, and the server does not list user"
                " variables. If the view calls none, grant the user SHOW VIEW on its database"
            )
        if variables:
            raise ResultMayDiffer(_HAS_STATE)
        return _USER_VARIABLES


SessionSettings = PostgresSettings | MysqlSettings


async def read(internal: InternalStatements, variables: Collection[str]) -> SessionSettings:
    """Returns the settings of the reader's connection, on which `internal` runs statements.

    `variables` names the session state that the application's statements have set, because
    PostgreSQL does not list custom variables. `HIDDEN` stands for a name that is not known.

    Raises:
        ResultMayDiffer: The session has a state that cannot be copied.
    """
    if internal.dialect.is_mysql:
        if variables:
            raise ResultMayDiffer(_HAS_STATE)
        shown, account, grants, created = [await internal.ask(one) for one in _MYSQL_READ]
        if not (account and grants and created):
            raise ResultMayDiffer(_NOT_SHOWN)
        if any(count != "0" for _, count in created):
            raise ResultMayDiffer(_HAS_STATE)
        return MysqlSettings(_values(shown), (account[0][0], *_privileges(grants)))
    in_schema, setters = await _read_schema(internal)
    names = {*variables, *in_schema}
    if HIDDEN in names:
        raise ResultMayDiffer(
            "a statement or a function computes the name of a setting. Use a literal"
        )
    query = _READ.format(names=literals(sorted(names)))
    if not (rows := await internal.ask(query)):
        raise ResultMayDiffer(_NOT_SHOWN)
    values, role, *kind = rows[0]
    return PostgresSettings(values, role, tuple(kind), query, setters)


_IS_COPIED = (
    "source <> 'default' AND name !~ '^((default_)?transaction_|tcp_|client_(enc|connection))'"
)
_READ = f"""
SELECT encode(convert_to(json_object_agg(name, setting ORDER BY name)::text, 'UTF8'), 'hex'),
  encode(convert_to(current_setting('role'), 'UTF8'), 'hex'),
  session_user::text, current_user::text,
  coalesce(string_agg(name, ' ' ORDER BY name)
    FILTER (WHERE strpos(name, '.') > 0 AND setting IS NOT NULL), '')
FROM (
  SELECT name, setting FROM pg_catalog.pg_settings
  WHERE (context = 'user' OR source = 'session') AND {_IS_COPIED} OR name = 'search_path'
  UNION SELECT name, current_setting(name, true) FROM unnest(ARRAY[{{names}}]::text[]) name
) one"""
"""Returns the `values`, the `role` and the three parts of the `kind` of `PostgresSettings`. A
custom variable that the replica lacks is null, which resets any value that it has on the
primary."""
_WITH_CURSORS = """SELECT *, (SELECT count(*)::text FROM pg_catalog.pg_cursors WHERE name <> '')
FROM ({settings}) settings"""
"""Adds the number of open cursors. A function can open one, from which the application fetches."""
BEGIN = "BEGIN ISOLATION LEVEL READ COMMITTED, READ ONLY"
_FOR_SESSION = {
    "default_transaction_read_only": "on",
    "default_transaction_isolation": "read committed",
}
_IDLE_LIMIT = {"idle_in_transaction_session_timeout": "2s"}
"""Ends the transaction of a process that is frozen, or whose other threads cannot run. The
transaction's locks would otherwise block migrations."""
_APPLY = """SELECT pg_backend_pid()::text, count(set_config(key, value, {is_local}))::text
FROM json_each_text({values}::json) WHERE value IS DISTINCT FROM current_setting(key, true)"""
"""Changes each setting that differs, and returns the backend's id and the number of changes."""
# `client_connection_check_interval` makes the server stop a query whose connection was broken.
_ADMISSION = f"""
{POSTGRES_IDENTIFY}, session_user::text, {POSTGRES_USAGE}, (
  SELECT encode(convert_to(json_object_agg(name, CASE name WHEN 'client_encoding' THEN setting
    WHEN 'client_connection_check_interval' THEN '100' ELSE boot_val END)::text, 'UTF8'), 'hex')
  FROM pg_catalog.pg_settings WHERE context = 'user' AND {_IS_COPIED} OR name = 'client_encoding'
    OR name = 'client_connection_check_interval' AND setting = '0' AND version() ~ 'linux')"""
"""Returns the backend, the identity, the user, how full the server is, and the values that `apply`
starts from. Those are mainly the built-in defaults of the settings that the primary's configuration
has changed."""
_CALLS_CURRENT_SETTING = "':funcid (2077|2078|3294) '"
"""Matches a call of `current_setting` or `set_config` in a stored expression.

PostgreSQL stores views and policies as parse trees, in which `:funcid` precedes the OID of a called
function. 2077 and 3294 are the two forms of `current_setting`, and 2078 is `set_config`. Only
matching expressions are converted to SQL, because the conversion locks their tables.
"""
# Objects with OIDs below 16384 are built in. `found[2]` is null unless the name is a literal.
_VARIABLES_IN_SCHEMA = rf"""
SELECT DISTINCT name FROM (
  SELECT CASE prosrc WHEN '' THEN pg_get_functiondef(oid) ELSE prosrc END,
    oid IN (SELECT objid FROM pg_catalog.pg_depend WHERE deptype = 'e')
  FROM pg_catalog.pg_proc WHERE oid >= 16384
  UNION ALL SELECT pg_get_expr(polqual, polrelid), false FROM pg_catalog.pg_policy
  WHERE polqual::text ~ {_CALLS_CURRENT_SETTING}
  UNION ALL SELECT pg_get_ruledef(oid), false FROM pg_catalog.pg_rewrite
  WHERE oid >= 16384 AND ev_action::text ~ {_CALLS_CURRENT_SETTING}
) code (text, is_of_extension), regexp_matches(text,
  $$(current_setting|set_config)\s*\((?:\s*'+([a-z0-9_.]+)'+(?:::text)?\s*[,)])?$$, 'gi') found,
unnest(ARRAY[lower(found[2]), CASE WHEN found[2] IS NULL
  AND lower(found[1]) = 'current_setting' AND NOT is_of_extension THEN '{HIDDEN}' END]) name
WHERE strpos(name, '.') > 0 OR name = '{HIDDEN}'"""
"""Returns the custom variables that functions, policies and views read or set. It includes `HIDDEN`
if code outside of extensions computes the name of a variable that it reads."""
_SETTERS = (
    # `stored`: the parse trees of views (rules for SELECT have `ev_type` 1) and of row security
    # policies, each with its view or table.
    """
WITH RECURSIVE stored (catalog, id, relation, tree) AS (
  SELECT tableoid, oid, ev_class, ev_action::text FROM pg_catalog.pg_rewrite
  WHERE oid >= 16384 AND ev_type = '1'
  UNION ALL SELECT tableoid, oid, polrelid, polqual::text FROM pg_catalog.pg_policy"""
    # `code`: each object that a query can name, with its source. Functions come first, without
    # those for triggers, which no read runs. A first argument of `typtype` 'c' is a row. The source
    # of a view or table is reduced to 'set_config' if its tree calls that function (OID 2078). A
    # read of a materialized view (`relkind` 'm') runs no code.
    """
), code (catalog, id, name, suffix, text) AS (
  SELECT p.tableoid, p.oid, proname::text, CASE typtype WHEN 'c' THEN '' ELSE '(' END,
    lower(CASE prosrc WHEN '' THEN pg_get_functiondef(p.oid) ELSE prosrc END)
    || CASE prorettype WHEN 'refcursor'::regtype THEN ';open ' ELSE '' END
  FROM pg_catalog.pg_proc p LEFT JOIN pg_catalog.pg_type t ON t.oid = proargtypes[0]
  WHERE p.oid >= 16384 AND prorettype NOT IN ('trigger'::regtype, 'event_trigger'::regtype)
  UNION ALL SELECT catalog, id, relname::text, '',
    CASE WHEN strpos(tree, ':funcid 2078 ') > 0 THEN 'set_config' END
  FROM stored JOIN pg_catalog.pg_class c ON c.oid = relation AND relkind <> 'm'"""
    # `uses`: the texts that name what an object uses. These are its source, and the names of the
    # functions and relations on which it depends. Operators, casts and the constraints of domains
    # run without being named, so they all count as `HIDDEN`.
    f"""
), uses (name, suffix, text) AS (
  SELECT name, suffix, text FROM code
  UNION ALL
  SELECT coalesce(name, '{HIDDEN}'), coalesce(suffix, ''), lower(coalesce(proname, relname))
  FROM pg_catalog.pg_depend LEFT JOIN code ON (classid, objid) = (catalog, id)
  LEFT JOIN pg_catalog.pg_proc p ON (refclassid, refobjid) = (p.tableoid, p.oid)
  LEFT JOIN pg_catalog.pg_class c ON (refclassid, refobjid) = (c.tableoid, c.oid)
  WHERE objid >= 16384 AND (name IS NOT NULL
    OR classid IN ('pg_operator'::regclass, 'pg_cast'::regclass)
    OR objid IN (SELECT oid FROM pg_catalog.pg_constraint WHERE contypid <> 0))"""
    # `words`: those texts split into words, once for all rounds of the recursion.
    r"""
), words (name, suffix, word) AS MATERIALIZED (
  SELECT name, suffix, unnest(regexp_split_to_array(text, $$\W+$$)) FROM uses"""
    # `setters` is the only recursive part. It starts with the code that calls `set_config`, or has
    # SET, RESET or OPEN where a statement can begin. Each round adds the objects that mention a
    # setter's name, or EXECUTE, since dynamic SQL can call any setter. The recursion ends when a
    # round adds no object.
    r"""
), setters (name, suffix) AS (
  SELECT name, suffix FROM code
  WHERE text ~ $x$set_config|(^|[;'$/]|--[^\n]*|begin|then|else|loop)\s*((re)?set|open)\s$x$
  UNION SELECT words.name, words.suffix FROM words JOIN (
    SELECT DISTINCT unnest(ARRAY['execute', substring(lower(name), $$\w+$$)]) FROM setters
  ) found (word) USING (word)
) SELECT name || suffix FROM setters"""
)
"""Returns the names through which a query may change a setting, or leave a cursor open.

These are the functions that return a cursor, and the functions, views and tables whose code or
policies contain `set_config`, SET, RESET or OPEN.
If there are any, the result also has all objects that use them or run dynamic SQL.

A function's name ends in "(", unless the function takes a row, and so can also be called as
`row.name`. `HIDDEN` stands for an operator, a cast or a domain, which any query may use.
"""

_MYSQL_SETTINGS = (
    "block_encryption_mode|character_set_(client|results)|collation_connection"
    "|cte_max_recursion_depth|default_regex_flags|default_week_format|div_precision_increment"
    "|group_concat_max_len|lc_.*(messages|names)|(innodb_)?lock_wait_timeout|max_error_count"
    "|max_(execution|statement)_time|max_join_size|max_recursive_iterations|max_sort_length"
    "|old_mode|sql_(auto_is_null|big_selects|mode|notes|select_limit)|system_versioning_asof"
    "|time_zone"
)
"""The variables that change the result of a query, or limit it."""
_MYSQL_FOR_SESSION = {
    f"{prefix}_{name}": value
    for prefix in ("tx", "transaction")
    for name, value in (("read_only", "1"), ("isolation", "READ-COMMITTED"))
}
"""What every fallback connection gets. A server knows the old names, the new ones, or both."""
_MYSQL_ACCOUNT = """CONCAT_WS(' ', CURRENT_USER(), DATABASE(),
  IF(@@time_zone = 'SYSTEM', @@system_time_zone, ''),
  IF(ABS(TIMESTAMPDIFF(SECOND, NOW(), SYSDATE())) > 5, NOW(6), ''))"""
"""Returns the account, the database, the system's time zone if it applies, and the session's time
if `SET timestamp` has frozen it. That statement stops NOW(), but not SYSDATE(). The margin of 5 s
keeps a slow statement from looking like a frozen clock."""
_USER_VARIABLES = (
    "SELECT '' FROM information_schema.user_variables WHERE variable_value IS NOT NULL LIMIT 1"
)
"""Returns a row if the session has a user variable. Only MariaDB has this table. NULL values do not
count, because reading an unknown variable can add it with that value."""
_MYSQL_GRANTS = "SHOW GRANTS"
_RESOURCE_LIMITS = re.compile(r"( WITH)?( MAX_[A-Z_]+ [-\d.]+)+$")
_MYSQL_NAMES = "|".join([_MYSQL_SETTINGS, *_MYSQL_FOR_SESSION])
_MYSQL_READ = (
    f"SHOW SESSION VARIABLES WHERE Variable_name REGEXP '^({_MYSQL_NAMES})$'",
    f"SELECT {_MYSQL_ACCOUNT} LIMIT 1",
    _MYSQL_GRANTS,
    # No server lists temporary tables for ordinary users. These counters include procedures.
    "SHOW SESSION STATUS LIKE 'Com_create%table'",
)
_MYSQL_ADMISSION = f"{{identify}}, {{usage}}, {_MYSQL_ACCOUNT}, {{values}} LIMIT 1"
_is_number = re.compile(r"\d+(\.\d+)?").fullmatch
_SERVERS_MAX = 1_000
"""The servers in `_differing`. This bounds the memory."""

_differing: dict[str, frozenset[str]] = {}
"""By `Address.server`, the variables of MySQL that a new primary connection had to change. That
saves each later connection two to four statements, beside the five that it needs."""
_schemas: WeakKeyDictionary[Catalog, tuple[set[str], frozenset[str]]] = WeakKeyDictionary()
"""The results of `_read_schema`. They save each request two scans of the system catalogs."""


async def _read_schema(internal: InternalStatements) -> tuple[set[str], frozenset[str]]:
    """Returns the custom variables of functions, policies and views, and the `setters`."""
    if internal.catalog not in _schemas:
        variables, setters = await internal.ask(_VARIABLES_IN_SCHEMA), await internal.ask(_SETTERS)
        if variables is None or setters is None:
            raise ResultMayDiffer("the replica does not show its functions, policies and views")
        names = {name for (name,) in variables}
        _schemas[internal.catalog] = names, frozenset(name for (name,) in setters)
    return _schemas[internal.catalog]


def _values(rows: Rows | None) -> tuple[tuple[str, str], ...]:
    """Returns the variables that a MySQL primary connection needs, from those of the reader."""
    values = {name: _MYSQL_FOR_SESSION.get(name, value) for name, value in rows or ()}
    if "tx_read_only" in values:  # The primary may be older, and lack the new names.
        values = {name: values[name] for name in values if not name.startswith("transaction_")}
    # `sql_select_limit` can cut the list before its last names.
    if "time_zone" not in values or len(values.keys() & _MYSQL_FOR_SESSION.keys()) != 2:
        raise ResultMayDiffer(_NOT_SHOWN)
    return tuple(sorted(values.items()))


def _privileges(grants: Rows) -> list[str]:
    """Returns the grants without MariaDB's resource limits, which do not affect a query's rows."""
    return sorted(_RESOURCE_LIMITS.sub("", row[0]) for row in grants)


def _plain(value: str) -> Decimal | str:
    """Returns a variable of MySQL in one form, whether SHOW or an expression has given it."""
    value = {"ON": "1", "OFF": "0"}.get(value, value)
    return Decimal(value) if _is_number(value) else value


def _text(hexadecimal: str) -> str:
    return f"convert_from(decode({literals([hexadecimal])}, 'hex'), 'UTF8')"


def _assignment(name: str, value: str) -> str:
    literal = value if _is_number(value) else f"_utf8mb4 X'{value.encode().hex()}'"
    return f"SESSION {name} = {literal}"
