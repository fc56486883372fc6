"""Maintains the marker table: reads and writes its notes, and deletes old markers.

A *note* is a row that is not a marker (`protocol/horizon.py` has the format). The horizon note
holds a time: older writes count as visible without their markers.

An *origin* identifies the data that a primary shares with its replicas. It is a `DatabaseIdentity`,
whose text the context stores with each write. Two of its sources have similar names:

- The *origin note* holds a random id, which the first writer stores.
- `facts.origin` is PostgreSQL's `system identifier/database`. It is empty in MySQL.

The invariant: the horizon is committed before the markers that it covers are deleted. For example,
a writer at 12:00 stores the horizon 11:00, and then deletes a marker of 10:30. Each replica that
has the write shows either the marker or the horizon, so the reader of a delayed message does not
wait in vain.

A writer deletes one small batch on its own connection, right after a commit. So the cleanup keeps
pace with the writes, and needs no thread, job or monitor.

`call.py` calls `origin_of_write` before a write, and `tidy` after its commit. `marker_check.py`
calls `explain` and `detached` when a marker is missing. All statements run through
`InternalStatements`, whose `catalog` caches the database's answers for a minute.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress as ignore

from rendezvous_raft.base.proofs.sql_primary import (
    Change,
    NotPrimary,
    has_all_recent_writes,
    require_primary,
)
from rendezvous_raft.base.proofs.sql_server import SqlServer
from rendezvous_raft.base.proofs.sql_text import batches, is_plain
from rendezvous_raft.base.system import Logger
from rendezvous_raft.instrument.rule import Rule
from rendezvous_raft.instrument.server_clock import CLOCK_ERROR_MS_MAX
from rendezvous_raft.instrument.sql.connection.driver_interface import Link
from rendezvous_raft.instrument.sql.connection.internal_statements import InternalStatements
from rendezvous_raft.instrument.sql.connection.login_factories import reopener
from rendezvous_raft.instrument.sql.language.catalog import Catalog
from rendezvous_raft.protocol import horizon
from rendezvous_raft.tracking.blocks import suppress
from rendezvous_raft.tracking.database_identity import DatabaseIdentity
from rendezvous_raft.tracking.read_source import AbsenceReason
from rendezvous_raft.tracking.writes.write import Write

NOT_TIDY = (
    "Old markers in %s are not deleted, so their table grows. The application needs the privileges"
    " SELECT, INSERT and DELETE on it: %s"
)
NOT_ON_PRIMARY = "Old markers in %s are not deleted through this server, because %s"

_log = Logger(__name__)


async def origin_of_write(internal: InternalStatements, rule: Rule) -> str:
    """Returns the origin that the context stores with a write. The catalog caches it."""
    catalog = internal.catalog
    facts = catalog.known_facts or await internal.facts()
    if (schema := facts.schema(rule)) not in catalog.origins:
        if internal.dialect.is_mysql and await internal.would_fix_snapshot():
            # Reading the notes now would take the transaction's snapshot too early.
            return (await _origin(internal, schema, ())).text
        notes = [row[0] for row in await internal.ask(internal.dialect.notes(schema)) or ()]
        # The connection or its transaction is lost, so nothing is cached.
        if internal.fatal is not None:
            return (await _origin(internal, schema, ())).text
        # A branch id contains a time, and the horizon must not cover new ids.
        facts.clock.stay_after(horizon.latest(notes))
        await _remember(internal, schema, notes)
    return catalog.origins[schema]


async def stored_id(internal: InternalStatements, link: Link, schema: str) -> str:
    """Returns the id in the origin note, or "". Call it after `origin_of_write`.

    If that function could not read the notes, another connection does, once for each process.
    """
    if schema not in (catalog := internal.catalog).stored_ids:
        catalog.stored_ids[schema] = ""
        with ignore(Exception), suppress():  # tidy: allow swallowing: `tidy` reads them again
            async with reopener(link)() as other:
                notes = await _read_notes(InternalStatements.apart(other), schema)
                _remember_id(catalog, schema, notes)
    return catalog.stored_ids[schema]


async def explain(
    internal: InternalStatements, rule: Rule, missing: Mapping[str, str]
) -> dict[str, AbsenceReason]:
    """Returns why each marker is missing: the server lags, has deleted it, or holds other data.

    `missing` has the origin of each branch. The notes are read in the snapshot of the marker check,
    or in a later one.
    """
    schema = (await internal.facts()).schema(rule)
    notes = await _read_notes(internal, schema)
    return (await _origin(internal, schema, notes)).explain(missing, horizon.latest(notes))


async def detached(internal: InternalStatements, missing: Mapping[str, str]) -> frozenset[str]:
    """Returns the missing markers that come from a server that this one seems not to replicate.

    A physical replica of PostgreSQL has the system identifier of its primary. So a server with
    another identifier and no logical replication is probably a restored copy.
    """
    here = await _origin(internal, "", ())
    others = frozenset(one for one in missing if here.is_detached_from(missing[one]))
    return others if others and await subscribes_to_nothing(internal) else frozenset()


async def subscribes_to_nothing(internal: InternalStatements) -> bool:
    """Returns whether PostgreSQL has no logical replication source, built in or by extension."""
    # A "replication origin" is PostgreSQL's term for such a source, unrelated to our origins.
    rows = await internal.ask("SELECT roname FROM pg_catalog.pg_replication_origin LIMIT 1")
    return rows is not None and not rows


async def as_server(internal: InternalStatements, rule: Rule) -> SqlServer:
    """Returns the connection in the form that the proofs take."""
    dialect, schema = internal.dialect, (await internal.facts()).schema(rule)
    return SqlServer(
        run=internal.query,
        ask=internal.ask_if_allowed,
        table=dialect.table(schema),
        schema=schema,
        is_mysql=dialect.is_mysql,
    )


def is_untidy(catalog: Catalog, write: Write) -> bool:
    """Returns whether `tidy` has work in a marker table of a write."""
    if (facts := catalog.known_facts) is not None:
        for rule, _ in write.markers:
            if facts.schema(rule) not in catalog.tidy:
                return True
    return False


async def tidy(internal: InternalStatements, rule: Rule) -> None:
    """Stores the origin note if it is missing, and deletes one batch of old markers.

    The connection must have no transaction. Errors are logged, and never raised.
    """
    catalog, facts = internal.catalog, internal.catalog.known_facts
    if facts is None or (schema := facts.schema(rule)) in catalog.tidy:
        return
    # Later writes skip the cleanup while the schema is in this set.
    catalog.tidy.add(schema)
    try:
        notes = await _read_notes(internal, schema)
        if not horizon.origin_ids(notes):
            origin = horizon.ORIGIN + facts.clock.ulid()
            await internal.change(internal.dialect.add_note(schema, origin))
            notes = await _read_notes(internal, schema)
            await _remember(internal, schema, notes)
        _remember_id(internal.catalog, schema, notes)
        if facts.allows_horizon(schema) and await _delete_some(internal, rule, schema, notes):
            catalog.tidy.discard(schema)  # Old markers may be left, so the next write continues.
    except NotPrimary as error:
        _log.warn_once(NOT_ON_PRIMARY, internal.dialect.table(schema), str(error))
    except Exception as error:  # noqa: BLE001 - drivers have no common class of errors
        if internal.fatal is None:
            _log.warn_once(NOT_TIDY, internal.dialect.table(schema), str(error))
        else:  # A lost connection says nothing about privileges.
            catalog.tidy.discard(schema)


async def _delete_some(
    internal: InternalStatements, rule: Rule, schema: str, notes: Sequence[str]
) -> bool:
    """Raises the horizon if that is due, and deletes markers. Returns whether more may be left.

    Raises `NotPrimary`, because an application can also write to a replica.
    """
    dialect, now_ms = internal.dialect, (await internal.facts()).clock.now_ms()
    latest = horizon.latest(notes)
    if is_due := horizon.is_due(latest, now_ms):
        await _require_primary(internal, rule)
        # The DELETE comes first, so that a user without that privilege adds no horizon notes.
        # `NOTE` is the bare prefix of notes, which matches no row. It keeps the list from being
        # empty if there are no older horizon notes to delete.
        await internal.change(dialect.delete(schema, [horizon.NOTE, *horizon.superseded(notes)]))
        limit_ms = now_ms - horizon.AGE_MS  # the new horizon, unless an open write is older
        for (began_s,) in await internal.ask_if_allowed(dialect.oldest_transaction) or ():
            # The horizon must not cover a marker that is yet to be committed. The time in its id
            # can be `CLOCK_ERROR_MS_MAX` behind the server's clock. Twice that leaves a margin.
            if began_s:
                limit_ms = min(limit_ms, int(float(began_s) * 1_000) - 2 * CLOCK_ERROR_MS_MAX)
        if (raised := horizon.as_digits(limit_ms)) > latest:
            await internal.change(dialect.add_note(schema, horizon.HORIZON + raised))
            latest = raised
    # Two cutoffs apply: a marker's `written_at` must precede `before_s`, and the horizon (`latest`)
    # must cover the time in its id. A marker that has outlived `MARKER_TTL_S` needs no horizon.
    before_s = (now_ms - horizon.AGE_MS) // 1_000
    rows = await internal.query(dialect.old_markers(schema, latest, before_s))
    old = [branch_id for (branch_id,) in rows if is_plain(branch_id)]
    if old and not is_due:
        await _require_primary(internal, rule)
    for batch in batches(old):
        await internal.change(dialect.delete(schema, batch))
    return bool(old) and len(rows) == horizon.DELETED_AT_ONCE_MAX


async def _require_primary(internal: InternalStatements, rule: Rule) -> None:
    """Raises `NotPrimary` if the server that has just taken a write may be a replica."""
    # PostgreSQL can only be a logical replica, and a proxy that splits reads has chosen its
    # primary.
    is_subscriber = (await internal.facts()).is_subscriber
    if not (internal.dialect.is_mysql or is_subscriber) or internal.catalog.is_split:
        return
    server = await as_server(internal, rule)
    try:
        await require_primary(server, Change.CLEANUP)
    except NotPrimary:
        if not await has_all_recent_writes(server):
            raise


async def _read_notes(internal: InternalStatements, schema: str) -> list[str]:
    return [row[0] for row in await internal.query(internal.dialect.notes(schema))]


async def _remember(internal: InternalStatements, schema: str, notes: Sequence[str]) -> None:
    """Caches the origin of a marker table, and the note that contains it."""
    internal.catalog.origins[schema] = (await _origin(internal, schema, notes)).text
    _remember_id(internal.catalog, schema, notes)
    for note in notes:
        if note.startswith(horizon.ORIGIN) and is_plain(note):
            internal.catalog.permanent_notes[schema] = note


def _remember_id(catalog: Catalog, schema: str, notes: Sequence[str]) -> None:
    catalog.stored_ids[schema] = next(iter(horizon.origin_ids(notes)), "")


async def _origin(
    internal: InternalStatements, schema: str, notes: Sequence[str]
) -> DatabaseIdentity:
    """Returns the identity of this server's data, from its facts and its origin notes."""
    facts, is_mysql = await internal.facts(), internal.dialect.is_mysql
    server, _, database = facts.origin.partition("/")
    return DatabaseIdentity(
        kind="m" if is_mysql else "p",
        servers=[server],
        database=(schema if is_mysql else database) or internal.catalog.database,
        ids=horizon.origin_ids(notes),
        # A copy may hold the same data under another name. If PostgreSQL has not identified itself,
        # the database counts as a copy, because its name may be a pooler's alias.
        is_copy=facts.is_subscriber or not (is_mysql or server),
    )
