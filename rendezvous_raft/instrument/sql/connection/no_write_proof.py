"""Finds out that a statement has written nothing, for a role that cannot write markers.

A routine, a temporary table or a refused INSERT normally counts as a write, because a needless
marker does no harm. But a read-only role can never insert that marker, and the request's reads
would wait in vain. So for such a role, `PossibleWrite` asks the server after the statement.

The invariant: a write is dropped only if the server shows that nothing was written. For example, a
reporting user runs `SELECT monthly_total()` in a transaction. If PostgreSQL has assigned no
transaction id afterwards, the function has only read. Without such evidence, the write stays in the
context, because a routine can write with the privileges of its definer.

`call.py` calls `prepare` before the statement, and `is_refuted` after it. Both send their queries
on the application's connection, through `InternalStatements`.
"""

from __future__ import annotations

import re

from rendezvous_raft.instrument.sql.connection.internal_statements import InternalStatements
from rendezvous_raft.instrument.sql.connection.transaction_state import TransactionState
from rendezvous_raft.instrument.sql.language.catalog import Rows
from rendezvous_raft.instrument.sql.language.statements import Kind, Statement

_POSTGRES = """
SELECT (txid_current_if_assigned() IS NOT NULL)::int::text,
  (current_setting('transaction_read_only') = 'off')::int::text,
  EXISTS (
    SELECT FROM pg_catalog.pg_class WHERE relkind IN ('r', 'p', 'v', 'm', 'f')
    AND relpersistence <> 't' AND relnamespace <> 'pg_catalog'::regnamespace
    AND (has_table_privilege(oid, 'DELETE, TRUNCATE') OR pg_has_role(relowner, 'USAGE')
      OR has_any_column_privilege(oid, 'INSERT, UPDATE')))::int::text,
  (has_database_privilege(current_database(), 'CREATE') OR EXISTS (
    SELECT FROM pg_catalog.pg_namespace
    WHERE nspname !~ '^pg_' AND has_schema_privilege(oid, 'CREATE')
  ) OR EXISTS (
    SELECT FROM pg_catalog.pg_proc WHERE prosecdef AND provolatile = 'v'
    AND prorettype NOT IN ('trigger'::regtype, 'event_trigger'::regtype)
    AND has_function_privilege(oid, 'EXECUTE')
  ) OR EXISTS (
    SELECT FROM pg_catalog.pg_roles
    WHERE pg_has_role(session_user, oid, 'MEMBER') AND NOT pg_has_role(oid, 'USAGE')
  ))::int::text"""
"""Returns four flags: the transaction has written; the transaction may write; the role may change a
table; the role could write in another way. The other ways are to create an object, to call a
SECURITY DEFINER function, and to switch to another role."""
_WITHOUT_TABLES = ("lo_", "lowrite", "setval")
"""Functions of PostgreSQL that write without a privilege for a table."""

_MYSQL_COUNTERS = (
    "SHOW SESSION STATUS WHERE Variable_name REGEXP"
    " '^Com_(insert|update|delete|replace|load|truncate|create|alter|drop|rename|grant|revoke)'"
)
"""Returns how many writing statements the connection has run, including those in routines."""
_GRANT = re.compile(r"GRANT (.*?) ON ")
_MYSQL_WRITES = re.compile(
    r"\b(?:ALL|INSERT|UPDATE|DELETE|CREATE(?! TEMPORARY)|ALTER|DROP|INDEX|TRIGGER|EVENT|SUPER)\b"
)


class PossibleWrite:
    """A statement that counts as a write, from a role that cannot write markers.

    Args:
        statement: The statement.
        state: The state of its connection, before the statement.
        is_lazy: Whether the statement keeps running while the application fetches its rows.
    """

    def __init__(self, statement: Statement, state: TransactionState, *, is_lazy: bool) -> None:
        # Each transaction has its own snapshot object, which therefore identifies it.
        self._statement, self._state, self._transaction = statement, state, state.snapshot
        self._is_lazy = is_lazy or "declare" in statement.words
        self._runs_code = True
        """Whether the statement may run a routine that writes with other privileges."""
        self._counters: Rows | None = None

    async def prepare(self, internal: InternalStatements, *, is_pooled: bool) -> None:
        """Gathers what `is_refuted` needs from before the statement."""
        statement, is_mysql = self._statement, internal.dialect.is_mysql
        is_plain = statement.only_kind in {Kind.QUERY, Kind.CHANGE} or statement.is_temporary
        self._runs_code = not is_plain or await internal.catalog.runs_code(statement, internal.ask)
        # A pooler may switch server connections between transactions, and each has its own
        # counters.
        keeps_connection = self._state.is_open or not is_pooled
        if is_mysql and self._runs_code and keeps_connection:
            self._counters = await internal.ask(_MYSQL_COUNTERS)

    async def is_refuted(self, internal: InternalStatements) -> bool:
        """Returns whether the server shows that the statement has written no permanent data."""
        if not internal.dialect.is_mysql:
            return await self._is_refuted_by_postgres(internal)
        if self._runs_code:
            return bool(self._counters) and self._counters == await internal.ask(_MYSQL_COUNTERS)
        # Without a routine, the statement had only the user's own privileges.
        grants = [_GRANT.match(row[0]) for row in await internal.ask("SHOW GRANTS") or ()]
        return bool(grants) and not any(one and _MYSQL_WRITES.search(one[1]) for one in grants)

    async def _is_refuted_by_postgres(self, internal: InternalStatements) -> bool:
        if not (rows := await internal.ask(_POSTGRES)):
            return False
        has_written, is_writable, may_change_table, has_other_ways = (one == "1" for one in rows[0])
        state, statement = self._state, self._statement
        # The first proof: all of the statement has run in this transaction, which has not written.
        is_same_transaction = state.is_open and state.snapshot is self._transaction
        has_run_here = is_same_transaction and not (self._is_lazy or state.may_have_committed)
        if has_run_here and not has_written:
            return True
        # The second proof: the transaction is read-only, and the statement cannot have left it, or
        # have made the session read-only after its write.
        was_read_only = not is_writable and "set_config" not in statement.words
        if was_read_only and statement.only_kind in {Kind.QUERY, Kind.CHANGE}:
            return True
        # The third proof: the role has no privilege with which the statement could have written.
        needs_no_table = any(name.startswith(_WITHOUT_TABLES) for name in statement.calls)
        routine_may_write = self._runs_code and has_other_ways
        return not (may_change_table or needs_no_table or routine_may_write)
