"""Gives a twin the role and the settings that a replica's connection has now. See `primary.py`.

Each moved read asks the replica for the values in effect. So it does not matter whether they come
from the server's configuration, the role, the options of the connection, or a statement.
"""
# ruff: noqa: S608 - only constants, plain names, and values in hexadecimal

from __future__ import annotations

import re
from collections.abc import Collection, Hashable
from dataclasses import dataclass
from weakref import WeakKeyDictionary

from rendezvous_raft.instrument.sql.aside import Aside
from rendezvous_raft.instrument.sql.catalog import Ask, Catalog
from rendezvous_raft.instrument.sql.dialects import literals
from rendezvous_raft.instrument.sql.link import Link
from rendezvous_raft.instrument.sql.statements import HIDDEN

CONNECTIONS_SHARE_MAX = 0.8
"""A twin leaves the rest of a primary's connections to the application."""
_SETTER = "set_config"
"""Stands among the variables of a database in which some function changes a setting."""
_IS_CROWDED = "few of its connections are left"


class Different(Exception):
    """The read could have another result on the twin."""


@dataclass(frozen=True, slots=True)
class PostgresSettings:
    """The settings last for one transaction of the twin, so a pooler passes none on to others."""

    values: str
    """A JSON object, in hexadecimal."""
    role: str
    """The role of SET ROLE, in hexadecimal."""
    kind: tuple[str, ...]
    """The users, and which custom variables exist: a connection never forgets such a name."""
    query: str
    """Reads the settings again. Empty: no function of the database changes any."""

    @classmethod
    async def of(cls, aside: Aside, variables: Collection[str]) -> PostgresSettings:
        """Reads the settings of a connection, with these custom variables. Raises `Different`."""
        names = {*variables, *await _variables_in_schema(aside)}
        if HIDDEN in names:
            raise Different("a statement or a function computes the name of a setting")
        query = _READ.format(names=literals(sorted(names - {_SETTER})))
        if not (rows := await aside.ask(query)):
            raise Different("the replica does not show its settings")
        values, role, *kind = rows[0]
        return cls(values, role, tuple(kind), query if _SETTER in names else "")

    async def begin(self, twin: Link, *, is_new: bool) -> None:
        """Prepares a twin for one read. Raises `Different`, or the error of the driver."""
        if is_new:
            ((user, is_crowded),) = await twin.run(_ADMISSION)
            if is_crowded == "true":
                raise Different(_IS_CROWDED)
            if user != self.kind[0]:
                raise Different("the connection has another user there")
        await twin.run(_BEGIN.format(values=_text(self.values), role=_text(self.role)))

    async def fingerprint(self, twin: Link) -> object:
        """Returns what differs after a function has changed a setting of the twin."""
        return self.query and await twin.run(self.query)

    async def end(self, twin: Link) -> None:
        """Undoes `begin`."""
        await twin.run("ROLLBACK")


@dataclass(frozen=True, slots=True)
class MysqlSettings:
    """MySQL has no settings for one transaction, so a twin keeps those of its first read."""

    values: tuple[tuple[str, str], ...]
    rights: tuple[str, ...]
    """A replica has its own accounts, so the same name does not mean the same rights."""

    @property
    def kind(self) -> Hashable:
        """What reads on one twin must have in common."""
        return self

    @classmethod
    async def of(cls, aside: Aside, variables: Collection[str]) -> MysqlSettings:
        """See `PostgresSettings.of`."""
        if variables:
            raise Different("the connection has user variables or temporary tables")
        return await cls._read(aside.ask)

    async def begin(self, twin: Link, *, is_new: bool) -> None:
        """See `PostgresSettings.begin`."""
        if not is_new:
            return
        ((_, used),) = await twin.run("SHOW GLOBAL STATUS LIKE 'Threads_connected'")
        if (await twin.run(_MYSQL_IS_CROWDED.format(used=int(used))))[0][0] == "1":
            raise Different(_IS_CROWDED)
        await twin.run("SET SESSION autocommit = 1")
        await twin.run("SET SESSION TRANSACTION READ ONLY")
        there = await self._read(twin.run)
        if changes := [_assignment(*one) for one in self.values if one not in there.values]:
            await twin.run(f"SET {', '.join(changes)}")
            there = await self._read(twin.run)
        if there.rights != self.rights or not set(self.values) <= set(there.values):
            raise Different("the user has other grants, roles or settings there")

    async def fingerprint(self, _: Link) -> object:
        """Returns nothing, because no call of a stored function moves."""

    async def end(self, twin: Link) -> None:
        """Does nothing, because the twin has autocommit."""

    @classmethod
    async def _read(cls, ask: Ask) -> MysqlSettings:
        values, account, grants = [await ask(one) for one in _MYSQL_READ]
        # `sql_select_limit` can cut the list before its last name.
        if not (values and account and grants) or all(row[0] != "time_zone" for row in values):
            raise Different("the server does not show its settings")
        rights = account[0][0], *sorted(row[0] for row in grants)
        return cls(tuple(sorted((name, value) for name, value in values)), rights)


_IS_COPIED = (
    "source <> 'default' AND name !~ '^((default_)?transaction_|tcp_|client_(enc|connection))'"
)
_READ = f"""
SELECT encode(convert_to(json_object_agg(name, setting ORDER BY name)::text, 'UTF8'), 'hex'),
  encode(convert_to(current_setting('role'), 'UTF8'), 'hex'),
  session_user::text, current_user::text,
  coalesce(string_agg(name, ' ' ORDER BY name) FILTER (WHERE strpos(name, '.') > 0), '')
FROM (
  SELECT name, setting FROM pg_catalog.pg_settings
  WHERE (context = 'user' OR source = 'session') AND {_IS_COPIED} OR name = 'search_path'
  UNION SELECT name, current_setting(name, true) FROM unnest(ARRAY[{{names}}]::text[]) name
) one WHERE setting IS NOT NULL"""
# The check of the connection makes the server stop a query that we have given up.
_BEGIN = f"""BEGIN ISOLATION LEVEL READ COMMITTED, READ ONLY;
SELECT set_config(name, '1s', true) FROM (VALUES ('client_connection_check_interval')) one (name)
WHERE current_setting(name, true) = '0' AND version() ~ 'linux';
SELECT count(set_config(name, coalesce(wanted, boot_val), true))
FROM (SELECT * FROM pg_catalog.pg_settings WHERE context = 'user' AND {_IS_COPIED}) own
FULL JOIN json_each_text({{values}}::json) replica (name, wanted) USING (name)
WHERE coalesce(wanted, boot_val) IS DISTINCT FROM coalesce(setting, current_setting(name, true));
SELECT set_config('role', {{role}}, true)"""
_ADMISSION = f"""
SELECT session_user::text, (greatest(
  count(*) / (current_setting('max_connections')::float
    - current_setting('superuser_reserved_connections')::float),
  count(*) FILTER (WHERE usename = session_user) / (SELECT nullif(rolconnlimit, 0)::float
    FROM pg_catalog.pg_roles WHERE rolname = session_user),
  count(*) FILTER (WHERE datname = current_database()) / (SELECT nullif(datconnlimit, 0)::float
    FROM pg_catalog.pg_database WHERE datname = current_database())
) > {CONNECTIONS_SHARE_MAX})::text
FROM pg_catalog.pg_stat_activity WHERE datname IS NOT NULL"""
_CALLS_CURRENT_SETTING = "':funcid (2077|3294) '"
"""Finds the function in a stored expression. Turning an expression into text locks its tables."""
# Objects with smaller ids come with the server. A name that is no literal has no group 2.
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
unnest(ARRAY[lower(found[1]), lower(found[2]), CASE WHEN found[2] IS NULL
  AND lower(found[1]) = 'current_setting' AND NOT is_of_extension THEN '{HIDDEN}' END]) name
WHERE strpos(name, '.') > 0 OR name IN ('{HIDDEN}', '{_SETTER}')"""

_MYSQL_SETTINGS = (
    "block_encryption_mode|character_set_(client|results)|collation_connection"
    "|cte_max_recursion_depth|default_regex_flags|default_week_format|div_precision_increment"
    "|group_concat_max_len|lc_.*(messages|names)|(innodb_)?lock_wait_timeout|max_error_count"
    "|max_(execution|statement)_time|max_join_size|max_recursive_iterations|max_sort_length"
    "|old_mode|sql_(auto_is_null|big_selects|mode|notes|select_limit)|system_versioning_asof"
    "|time_zone"
)
"""The variables that change the result of a query, or limit it."""
_MYSQL_READ = (
    f"SHOW SESSION VARIABLES WHERE Variable_name REGEXP '^({_MYSQL_SETTINGS})$'",
    """SELECT CONCAT_WS(' ', CURRENT_USER(), DATABASE(),
    IF(@@time_zone = 'SYSTEM', @@system_time_zone, '')) LIMIT 1""",
    "SHOW GRANTS",
)
_MYSQL_IS_CROWDED = f"""
SELECT IF({{used}} > {CONNECTIONS_SHARE_MAX} * @@max_connections OR @@max_user_connections > 0
  AND COUNT(*) > {CONNECTIONS_SHARE_MAX} * @@max_user_connections, '1', '0')
FROM information_schema.processlist WHERE user = SUBSTRING_INDEX(USER(), '@', 1)"""
_is_number = re.compile(r"\d+(\.\d+)?").fullmatch

_known_variables: WeakKeyDictionary[Catalog, list[str]] = WeakKeyDictionary()


async def _variables_in_schema(aside: Aside) -> list[str]:
    """Returns the custom variables that functions, policies and views use."""
    if aside.catalog not in _known_variables:
        if (rows := await aside.ask(_VARIABLES_IN_SCHEMA)) is None:
            raise Different("the replica does not show its functions, policies and views")
        _known_variables[aside.catalog] = [name for (name,) in rows]
    return _known_variables[aside.catalog]


def _text(hexadecimal: str) -> str:
    return f"convert_from(decode({literals([hexadecimal])}, 'hex'), 'UTF8')"


def _assignment(name: str, value: str) -> str:
    literal = value if _is_number(value) else f"_utf8mb4 X'{value.encode().hex()}'"
    return f"SESSION {name} = {literal}"
