"""The SQL that Rendezvous sends on the application's connections, for markers and metadata.

There is one `Dialect` for PostgreSQL, and one for MySQL and MariaDB. All result columns are text
and never NULL, so that every driver returns the same rows.

No statement may pin a connection in RDS Proxy. So the statements set no variable, prepare nothing,
have no executable comment, and stay below 16 KB.

Besides markers, the marker table has *notes*. The *origin* note identifies the data that a primary
shares with its replicas. The *horizon* note holds a time: older writes count as visible without
their markers, which can therefore be deleted.
"""
# ruff: noqa: S608 - only constants, and values that `literals` has checked

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from rendezvous_raft.base.proofs import gtids
from rendezvous_raft.base.proofs.sql_server import MYSQL_READ_ONLY, POSTGRES_READ_ONLY
from rendezvous_raft.base.proofs.sql_text import literals
from rendezvous_raft.protocol import horizon
from rendezvous_raft.protocol.call_limits import GENERATED_ID
from rendezvous_raft.protocol.markers import (
    HORIZON_COMMENT,
    MARKER_TABLE,
    MARKER_TTL_S,
    RECORDS_MAX,
    record_prefix,
)

SAVEPOINT = "SAVEPOINT rendezvous"
READ_ONLY = {"25006", 1290, 1792, 1836}
"""The errors of a server or a transaction that accepts no writes."""
NOT_NULL, SEVERAL_ROWS = 1048, 1242
"""The errors of `Dialect.empty_insert` in MySQL."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Dialect:
    """The statements, and parts of statements, for one kind of server."""

    is_mysql: bool
    system: str
    """OpenTelemetry's `db.system.name`."""
    quote: str
    on_duplicate: str
    """The clause with which inserting a marker again has no effect."""
    facts: tuple[str, ...]
    """Alternative queries for `DatabaseFacts`, of which the first that works is used. They return a
    row for each marker table, or one row if there is none. The columns are the origin, the server's
    identity, the default isolation level, whether the server is read-only, its time, its logical
    subscriptions (1 for any table, 2 for this one), whether the table has triggers, whether the
    user may insert markers, whether the table allows a horizon, and the table's schema."""
    variables: str
    """Returns the names and values of settings that only some servers have. PostgreSQL needs no
    such query."""
    isolation: str
    """Returns the isolation level in its last column, without taking a snapshot."""
    is_read_only: str
    """Returns '1' on a read-only server, and '0' otherwise."""
    backend: str
    """An expression for the id of the connection, as the server knows it."""
    identify: str
    """Returns `backend`, and a text that identifies a primary until it restarts. That text is empty
    on a replica. The query reads no catalog and calls no volatile function, so that a proxy routes
    it like the application's reads."""
    is_complete: str
    """A condition under which a marker proves that the server has everything before it."""
    oldest_transaction: str
    """Returns the Unix time at which the oldest writing transaction that the user can see began."""
    from_unix_time: str
    matches: str
    """The operator for regular expressions."""
    names: str
    """Returns a row for each table or function among `{names}`: the word that matched, the schema
    and name if it is a table, and letters for effects that a statement's text does not show. `r`:
    using it reads other tables. `c`: changing it changes other tables. `w`: calling it writes. `x`:
    calling it may run code with other privileges."""
    tables: str
    """Returns the schema and the name of every table and view."""

    def table(self, schema: str) -> str:
        """Returns the name of the marker table. An empty schema stands for the current one."""
        quoted = self.quote + schema.replace(self.quote, 2 * self.quote) + self.quote
        return f"{quoted}.{MARKER_TABLE}" if schema else MARKER_TABLE

    def insert(self, schema: str, branch_ids: Iterable[str]) -> str:
        """Returns the statement that writes markers."""
        rows = literals(branch_ids, "), (")
        return f"INSERT INTO {self.table(schema)} (branch_id) VALUES ({rows}) {self.on_duplicate}"

    def empty_insert(self, schema: str) -> str:
        """Returns an INSERT that changes nothing, and tells whether its server takes writes.

        In MySQL, success would prove nothing, because an administrator may write to a replica. A
        successful statement may also be replicated as text, and have another effect there. So
        MySQL's INSERT always fails: with `NOT_NULL` on a primary, and with `SEVERAL_ROWS` on a
        replica.
        """
        row = "SELECT '' WHERE false"
        if self.is_mysql:
            row = f"VALUES ((SELECT NULL UNION SELECT NULLIF({MYSQL_READ_ONLY}, '0')))"
        return f"INSERT INTO {self.table(schema)} (branch_id) {row}"

    def marker_query(self, schema: str, branch_ids: Iterable[str], *, is_ordered: bool) -> str:
        """Returns the query for markers, each with the `backend` that has found it.

        `is_ordered` says that the server always applies commits in the primary's order.
        """
        wanted = f"branch_id IN ({literals(branch_ids)})"
        # The condition is left out where possible, because it reads a catalog, and Pgpool sends
        # such queries to the primary.
        if not is_ordered:
            wanted += f" AND {self.is_complete}"
        return f"SELECT branch_id, {self.backend} FROM {self.table(schema)} WHERE {wanted}"

    def records(self, schema: str, caller: str) -> str:
        """Returns the query for the newest records of a caller's writes."""
        # Every ULID begins with a digit below 8, and all collations order digits alike.
        first, last = (literals([record_prefix(caller) + one]) for one in "08")
        return (
            f"SELECT branch_id FROM {self.table(schema)} WHERE branch_id > {first}"
            f" AND branch_id < {last} ORDER BY branch_id DESC LIMIT {RECORDS_MAX}"
        )

    def notes(self, schema: str) -> str:
        """Returns the query for the notes: the rows that store the horizon and the origin."""
        wanted = f"branch_id > '{horizon.NOTE}' AND branch_id < '{horizon.AFTER_NOTES}'"
        return f"SELECT branch_id FROM {self.table(schema)} WHERE {wanted}"

    def add_note(self, schema: str, note: str) -> str:
        """Returns the INSERT of a note. Its future date keeps `monitor clean` from deleting it."""
        row = f"(branch_id, written_at) VALUES ({literals([note])}, '2037-12-31')"
        return f"INSERT INTO {self.table(schema)} {row} {self.on_duplicate}"

    def old_markers(self, schema: str, latest_horizon: str, before_s: int) -> str:
        """Returns the query for some markers that the horizon covers, or that have expired."""
        ulid = f"RIGHT(branch_id, {horizon.ULID_LENGTH})"
        is_covered = (
            f"branch_id {self.matches} '{GENERATED_ID}'"
            f" AND LEFT({ulid}, {horizon.TIME_LENGTH}) <= {literals([latest_horizon])}"
        )
        is_expired = f"written_at < {self.from_unix_time}({before_s - MARKER_TTL_S})"
        return (
            f"SELECT branch_id FROM {self.table(schema)}"
            f" WHERE written_at < {self.from_unix_time}({before_s})"
            f" AND ({is_covered} OR {is_expired})"
            f" ORDER BY written_at LIMIT {horizon.DELETED_AT_ONCE_MAX}"
        )

    def delete(self, schema: str, branch_ids: Iterable[str]) -> str:
        """Returns the statement that deletes rows by their key, and so locks no others."""
        return f"DELETE FROM {self.table(schema)} WHERE branch_id IN ({literals(branch_ids)})"


_RELATIONS = "pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace"
_POSTGRES_FACTS = f"""
SELECT {{origin}}, extract(epoch FROM pg_postmaster_start_time())::text, s.reset_val,
  pg_is_in_recovery()::int::text, extract(epoch FROM clock_timestamp())::text,
  (EXISTS (SELECT FROM pg_catalog.pg_subscription_rel)::int
    + EXISTS (SELECT FROM pg_catalog.pg_subscription_rel WHERE srrelid = c.oid)::int)::text,
  coalesce(c.relhastriggers OR c.relhasrules OR c.relkind <> 'r', false)::int::text,
  coalesce(has_table_privilege(c.oid, 'INSERT') AND has_schema_privilege(n.oid, 'USAGE')
    AND current_setting('default_transaction_read_only') = 'off', false)::int::text,
  coalesce(obj_description(c.oid, 'pg_class') = '{HORIZON_COMMENT}', false)::int::text,
  coalesce(n.nspname::text, '')
FROM pg_catalog.pg_settings s LEFT JOIN ({_RELATIONS}) ON c.relname = '{MARKER_TABLE}'
WHERE s.name = 'default_transaction_isolation'"""
_POSTGRES_ORIGIN = "(pg_control_system()).system_identifier || '/' || current_database()"

POSTGRES = Dialect(
    is_mysql=False,
    system="postgresql",
    quote='"',
    on_duplicate="ON CONFLICT DO NOTHING",
    # The second query leaves the origin empty, in case the server refuses `pg_control_system()`.
    facts=tuple(_POSTGRES_FACTS.format(origin=origin) for origin in (_POSTGRES_ORIGIN, "''")),
    variables="",
    isolation="SHOW transaction_isolation",
    is_read_only="SELECT " + POSTGRES_READ_ONLY,
    backend="pg_backend_pid()::text",
    identify="SELECT pg_backend_pid()::text, CASE current_setting('transaction_read_only')"
    " WHEN 'on' THEN ''"
    " ELSE extract(epoch FROM pg_postmaster_start_time()) || '/' || current_database() END",
    oldest_transaction="""
SELECT coalesce(extract(epoch FROM min(began))::text, '') FROM (
  SELECT xact_start FROM pg_catalog.pg_stat_activity
  WHERE backend_xid IS NOT NULL AND datname = current_database()
  UNION ALL SELECT prepared FROM pg_catalog.pg_prepared_xacts WHERE database = current_database()
) one (began)""",
    from_unix_time="to_timestamp",
    matches="~",
    # A logical replica is complete once all of its tables have the state 'r' (ready).
    is_complete="NOT EXISTS (SELECT FROM pg_catalog.pg_subscription_rel WHERE srsubstate <> 'r')",
    # The kinds are ordinary ('r'), foreign ('f') and partitioned ('p') tables, views ('v') and
    # materialized views ('m'). A foreign key changes no rows with NO ACTION ('a') or RESTRICT
    # ('r'). A function is volatile ('v'), stable or immutable ('i').
    names=f"""
SELECT c.relname::text, n.nspname::text, c.relname::text, CASE
  WHEN c.relkind <> 'r' OR c.relrowsecurity OR EXISTS (
    SELECT FROM pg_catalog.pg_inherits WHERE c.oid IN (inhrelid, inhparent)) THEN 'rc'
  WHEN c.relhasrules OR EXISTS (
    SELECT FROM pg_catalog.pg_trigger WHERE tgrelid = c.oid AND NOT tgisinternal
  ) OR EXISTS (
    SELECT FROM pg_catalog.pg_constraint WHERE confrelid = c.oid
    AND (confdeltype NOT IN ('a', 'r') OR confupdtype NOT IN ('a', 'r'))
  ) OR EXISTS (
    SELECT FROM pg_catalog.pg_attrdef a JOIN pg_catalog.pg_depend d ON d.objid = a.oid
    WHERE a.adrelid = c.oid AND d.classid = 'pg_attrdef'::regclass
    AND d.refclassid = 'pg_proc'::regclass) THEN 'c'
  ELSE '' END
FROM {_RELATIONS} WHERE c.relname IN ({{names}}) AND c.relkind IN ('r', 'v', 'm', 'f', 'p')
AND n.nspname NOT IN ('pg_catalog', 'information_schema')
UNION SELECT proname::text, '', '', CASE provolatile WHEN 'v' THEN 'rw' ELSE 'r' END
  || CASE WHEN prosecdef OR lanname NOT IN ('c', 'internal') THEN 'x' ELSE '' END
FROM pg_catalog.pg_proc JOIN pg_catalog.pg_language l ON l.oid = prolang
WHERE proname IN ({{names}}) AND provolatile <> 'i'
AND (pronamespace <> 'pg_catalog'::regnamespace OR proname ~ '^(lo_|lowrite|setval)|_to_xml')""",
    tables=f"SELECT n.nspname::text, c.relname::text FROM {_RELATIONS}"
    " WHERE c.relkind IN ('r', 'v', 'm', 'f', 'p')",
)

ISOLATION = ("transaction_isolation", "tx_isolation")
"""MySQL has only the first name, and MariaDB before 11.1 only the second."""
COMMIT_ORDER = "replica_preserve_commit_order"
"""A server with this variable can commit the transactions of its primary in another order."""
_MULTI_PRIMARY = (
    "group_replication_single_primary_mode",
    "group_replication_consistency",
)
"""The variables that show whether other servers take writes for the same data."""
_MAY_SEE_TRIGGERS = "privilege_type = 'TRIGGER' AND REPLACE(grantee, '''', '') = CURRENT_USER()"

MYSQL = Dialect(
    is_mysql=True,
    system="mysql",
    quote="`",
    on_duplicate="ON DUPLICATE KEY UPDATE branch_id = branch_id",
    # Each tenant's catalog keeps these rows, so the LIMIT bounds the memory. The connection's own
    # marker table must be among them, because its comment says whether markers may be deleted.
    facts=(
        f"""
SELECT '', CONCAT(@@hostname, ':', @@server_id), '',
  {MYSQL_READ_ONLY}, CONCAT(UNIX_TIMESTAMP()), '0', '0',
  IF(EXISTS (SELECT 1 FROM information_schema.columns
    WHERE table_name = '{MARKER_TABLE}' AND LOCATE('insert', privileges)), '1', '0'),
  IF(t.table_comment = '{HORIZON_COMMENT}', '1', '0'), COALESCE(t.table_schema, '')
FROM (SELECT 1) one LEFT JOIN (
  SELECT table_schema, table_comment FROM information_schema.tables
  WHERE table_name = '{MARKER_TABLE}' ORDER BY table_schema = DATABASE() DESC LIMIT 100
) t ON TRUE""",
    ),
    variables="SHOW GLOBAL VARIABLES WHERE Variable_name IN"
    f" ({literals([*ISOLATION, COMMIT_ORDER, *_MULTI_PRIMARY, *gtids.VARIABLES])})",
    isolation=f"SHOW SESSION VARIABLES WHERE Variable_name IN ({literals(ISOLATION)})",
    is_read_only="SELECT " + MYSQL_READ_ONLY,
    backend="CONCAT(CONNECTION_ID())",
    # The upper bits of UUID_SHORT() are the time at which the server started.
    identify=f"SELECT CONCAT(CONNECTION_ID()), IF({MYSQL_READ_ONLY} = '1', '',"
    " CONCAT_WS(':', @@hostname, @@port, @@server_id, UUID_SHORT() >> 24, DATABASE()))",
    # InnoDB gives this time in the zone of the machine, whatever that of the session is.
    oldest_transaction="SELECT COALESCE(CONCAT(UNIX_TIMESTAMP("
    "CONVERT_TZ(MIN(trx_started), 'SYSTEM', @@time_zone))), '')"
    " FROM information_schema.innodb_trx WHERE trx_rows_modified > 0",
    from_unix_time="FROM_UNIXTIME",
    matches="REGEXP",
    is_complete=f"(@@replica_parallel_workers < 2 OR @@{COMMIT_ORDER})",
    # MySQL hides triggers from users without the TRIGGER privilege, so every table gets `c` for
    # them. Every function gets `rwx`, because MySQL does not enforce what a function declares.
    names=f"""
SELECT LOWER(t.table_name), t.table_schema, t.table_name, CASE
  WHEN t.table_type <> 'BASE TABLE' THEN 'rc'
  WHEN t.table_name IN (
    SELECT event_object_table FROM information_schema.triggers
    WHERE event_object_schema = DATABASE()
  ) OR t.table_name IN (
    SELECT referenced_table_name FROM information_schema.referential_constraints
    WHERE unique_constraint_schema = DATABASE()
    AND CONCAT(update_rule, delete_rule) REGEXP 'CASCADE|SET') THEN 'c'
  WHEN EXISTS (SELECT 1 FROM information_schema.user_privileges WHERE {_MAY_SEE_TRIGGERS})
  OR EXISTS (SELECT 1 FROM information_schema.schema_privileges
    WHERE {_MAY_SEE_TRIGGERS} AND DATABASE() LIKE table_schema) THEN ''
  ELSE 'c' END
FROM information_schema.tables t
WHERE t.table_schema = DATABASE() AND LOWER(t.table_name) IN ({{names}})
UNION ALL SELECT LOWER(schema_name), '', '', 'rc' FROM information_schema.schemata
WHERE LOWER(schema_name) IN ({{names}}) AND NOT schema_name <=> DATABASE()
UNION ALL SELECT LOWER(routine_name), '', '', 'rwx' FROM information_schema.routines
WHERE routine_type = 'FUNCTION' AND LOWER(routine_name) IN ({{names}})""",
    tables="SELECT table_schema, table_name FROM information_schema.tables",
)
