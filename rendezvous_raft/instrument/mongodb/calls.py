"""Says which calls of pymongo read or write, and which collections.

The instrumentor needs that to decide whether a call waits for markers, gets a marker, or neither.
An unknown command counts as a read and a write of its whole database. The functions
accept wrong arguments too, so that the application gets pymongo's own error.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

WRITES = (
    "bulk_write",
    "delete_many",
    "delete_one",
    "find_one_and_delete",
    "find_one_and_replace",
    "find_one_and_update",
    "insert_many",
    "insert_one",
    "replace_one",
    "update_many",
    "update_one",
)
"""The methods of a collection that change documents."""
READS = (
    "aggregate",
    "aggregate_raw_batches",
    "count_documents",
    "distinct",
    "estimated_document_count",
    "index_information",
    "list_indexes",
    "options",
)
"""The methods that read without the cursor of `find`. An aggregation can also write."""
DEFINITIONS = ("create_index", "create_indexes", "drop_index", "drop_indexes", "rename")
"""The methods that change the collection itself."""
DATABASE_METHODS = (
    "aggregate",
    "command",
    "create_collection",
    "cursor_command",
    "drop_collection",
    "list_collection_names",
    "list_collections",
)
CLIENT_METHODS = ("bulk_write", "drop_database")

_WITHOUT_DATA = """
buildinfo connectionstatus explain getmore hello hostinfo ismaster killcursors listcommands ping
profile rolesinfo serverstatus usersinfo whatsmyuri
"""
_NEUTRAL = frozenset(_WITHOUT_DATA.split())
_READING = frozenset({"collstats", "count", "distinct", "find", "listindexes", "validate"})
_LISTING = frozenset({"datasize", "dbhash", "dbstats", "listcollections"})
_WRITING = frozenset({"create", "delete", "drop", "findandmodify", "insert", "update"})
_JOINING = frozenset({"$facet", "$graphLookup", "$lookup", "$unionWith"})

Namespace = tuple[str, str | None]
"""A database and one of its collections. None stands for any collection of the database."""


@dataclass(slots=True)
class CallEffects:
    """What one call may read and write."""

    read: Namespace | None = None
    written: list[Namespace] = field(default_factory=list)
    is_forwarded: bool = False
    """Whether a secondary that executes the call sends the writes to the primary, as for `$out`."""


def of_collection(collection: Any, method: str, call: Mapping[str, Any]) -> CallEffects:
    """Returns the effects of a method of a collection, given its arguments by name."""
    place = collection.database.name, collection.name
    if method.startswith("aggregate"):
        return _of_pipeline(place, call.get("pipeline"))
    if method == "rename":
        return CallEffects(written=[place, (place[0], _name(call.get("new_name")))])
    return CallEffects(read=place) if method in READS else CallEffects(written=[place])


def of_database(database: Any, method: str, call: Mapping[str, Any]) -> CallEffects:
    """Returns the effects of a method of a database, given its arguments by name."""
    if method == "aggregate":
        return _of_pipeline((database.name, None), call.get("pipeline"))
    if method.startswith("list"):
        return CallEffects(read=(database.name, None))
    if not method.endswith("command"):
        name = _name(call.get("name", call.get("name_or_collection")))
        return CallEffects(written=[(database.name, name)])
    command = call.get("command")
    fields = command if isinstance(command, Mapping) else {str(command): call.get("value")}
    # The command's name must stay the first key. Keyword arguments can add further fields.
    return _of_command(database.name, {**fields, **call})


def of_client(_: Any, method: str, call: Mapping[str, Any]) -> CallEffects:
    """Returns the effects of a method of a client, given its arguments by name."""
    if method == "drop_database":
        return CallEffects(written=[(_name(call.get("name_or_database")) or "", None)])
    models = call.get("models")
    names = (getattr(one, "_namespace", "") for one in (models if isinstance(models, list) else ()))
    return CallEffects(written=list(dict.fromkeys(map(_split, names))))


def _of_command(database: str, fields: Mapping[str, Any]) -> CallEffects:
    name, value = next(iter(fields.items()), ("", None))
    name, place = str(name).lower(), (database, _name(value))
    if name == "aggregate":
        return _of_pipeline(place, fields.get("pipeline"))
    if name == "renamecollection":
        return CallEffects(written=[_split(value), _split(fields.get("to"))])
    if name == "bulkwrite" and isinstance(spaces := fields.get("nsInfo"), list):
        return CallEffects(
            written=[_split(one.get("ns")) for one in spaces if isinstance(one, Mapping)]
        )
    if name in _READING or name in _LISTING:
        return CallEffects(read=place if name in _READING else (database, None))
    if name in _WRITING:
        return CallEffects(written=[place])
    if name in _NEUTRAL:
        return CallEffects()
    return CallEffects(read=(database, None), written=[(database, None)])


def _of_pipeline(place: Namespace, pipeline: object) -> CallEffects:
    """Returns the effects of an aggregation. A join may read any collection of the database."""
    effects = CallEffects(read=place)
    for stage in pipeline if isinstance(pipeline, list | tuple) else ():
        for name, value in stage.items() if isinstance(stage, Mapping) else ():
            if name in _JOINING:
                effects.read = place[0], None
            elif name in {"$merge", "$out"}:
                # The target is a collection's name or `{"db": ..., "coll": ...}`. `$merge` can put
                # either form under the key `into`.
                into = value.get("into", value) if isinstance(value, Mapping) else value
                target = into if isinstance(into, Mapping) else {"coll": into}
                effects.is_forwarded = True
                effects.written.append((str(target.get("db", place[0])), _name(target.get("coll"))))
    return effects


def _name(value: object) -> str | None:
    # `str()` would turn a member of a `(str, Enum)` class into its name instead of its value.
    return str.__str__(value) if isinstance(value, str) else getattr(value, "name", None)


def _split(namespace: object) -> Namespace:
    database, _, collection = str(namespace).partition(".")
    return database, collection
