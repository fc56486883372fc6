"""Keeps the table of markers from stopping the logical subscribers of a PostgreSQL database.

A publication `FOR ALL TABLES` or `FOR TABLES IN SCHEMA` includes future tables, but PostgreSQL
does not replicate their definition. A subscriber that lacks our table stops at the first marker,
and its slot then retains the primary's WAL. The primary cannot see the tables of a subscriber. So
commands neither create such a table nor write its first row without evidence that all have it.
"""
# ruff: noqa: S608 - statements have only constants and quoted names

from __future__ import annotations

from collections.abc import Sequence

from rendezvous_raft.monitor.ports import ProbeMisconfigured
from rendezvous_raft.protocol.horizon import NOTE
from rendezvous_raft.protocol.markers import MARKER_TABLE

CURRENT_SCHEMA = "(SELECT oid FROM pg_namespace WHERE nspname = current_schema())"
NEW_TABLE = f"to_regclass(quote_ident(current_schema()) || '.{MARKER_TABLE}')"
"""The table where `CREATE TABLE` would put it. NULL until it exists."""
SLOTS = "SELECT slot_name FROM pg_replication_slots WHERE database = current_database()"
"""On a primary: one row for each logical subscriber."""
SUBSCRIBED_SLOTS = """SELECT subslotname FROM pg_subscription
WHERE subdbid = (SELECT oid FROM pg_database WHERE datname = current_database())"""
"""On a subscriber: its slots on the primary. Every user may read these two columns."""


class WouldStopSubscribers(ProbeMisconfigured):
    """A publication includes the table of markers, and its subscribers may lack that table."""

    def __init__(self, names: Sequence[str], table: str, creation: str) -> None:
        super().__init__(
            f"the publication {', '.join(names)} includes new tables, so the first row in"
            f" {MARKER_TABLE} would stop each logical subscriber that lacks that table; see"
            " docs/datastores/postgresql.md"
        )
        self.next_step = (
            "create the table in the same schema on each subscriber, and then on the primary:"
            f" `{' '.join(creation.split())}` On each subscriber that the application reads, run"
            " `ALTER SUBSCRIPTION name REFRESH PUBLICATION;` Last, confirm on the primary:"
            f" `INSERT INTO {table} VALUES ('{NOTE}subscribers-ready', '2037-12-31');`"
            " Then run the command again"
        )


def including(schema: str) -> str:
    """Returns a query for the publications that include each table of a schema, given as an oid."""
    # pg_publication_namespace exists only since PostgreSQL 15, but each version has pg_depend.
    return f"""SELECT pubname FROM pg_publication WHERE (puballtables OR oid IN (
    SELECT p.refobjid FROM pg_depend p JOIN pg_depend s USING (classid, objid)
    WHERE classid = to_regclass('pg_publication_namespace')
    AND p.refclassid = 'pg_publication'::regclass AND s.refclassid = 'pg_namespace'::regclass
    AND s.refobjid = {schema}
  ))"""


OF_NEW_TABLE = f"{including(CURRENT_SCHEMA)} AND {NEW_TABLE} IS NULL"
GUARD = f"""-- Fails if a publication would include the table. Its subscribers need the table first.
SELECT ('create {MARKER_TABLE} first on each subscriber of the publication ' || pubname)::int
FROM ({OF_NEW_TABLE}) AS found;
"""
"""Precedes the printed statements. It is no DO block, because tools split them at semicolons."""
