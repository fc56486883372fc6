"""Values that differ in one field, for the tests that follow each field along its whole path.

The tests take the fields from the classes, so a new field gets its tests without an edit. The
recipe for a new field is in rendezvous_raft/cluster/core/DESIGN.md.
"""

from __future__ import annotations

from dataclasses import fields, replace

from rendezvous_raft.cluster.core.commands import Close, NewBranch, Scope
from rendezvous_raft.types import BranchKind

TEXT = "plain"
"""What a text changes to. It is also the id of `BRANCH`, and therefore a valid parent."""
BRANCH = NewBranch(TEXT, "post")
CLOSE = Close("changed")
SCOPE = Scope(("post",), waiter_service="reader")
"""A blocked wait with a `waiter_service` has a lease, so the log and snapshots store its scope."""
BLOCKERS = tuple(NewBranch(f"of-{service}", service, TEXT, zone="z") for service in ("post", TEXT))
"""These branches block a wait for any variant of `SCOPE`."""


def names_of(kind):
    """Returns the names of the fields of a dataclass or of a protobuf message."""
    found = kind.DESCRIPTOR.fields if hasattr(kind, "DESCRIPTOR") else fields(kind)
    return [field.name for field in found]


BRANCH_FIELDS = [name for name in names_of(NewBranch) if name != "branch_id"]


def other_than(value):
    """Returns another valid value of the same type. Add a case for a field of a new type."""
    match value:
        case bool():
            return not value
        case int() | float():
            return value + 1
        case str() | None:
            return TEXT
        case bytes():
            return b"\x00\xff"
        case tuple():
            return (TEXT,)
        case BranchKind():
            return BranchKind.REGIONLESS
    raise TypeError(f"other_than needs a case for {value!r}")


def variant(base, name):
    """Returns a copy with another value in one field. A branch also gets the id `changed`."""
    changed = replace(base, **{name: other_than(getattr(base, name))})
    if isinstance(changed, NewBranch):
        kind = BranchKind.REGIONAL if changed.regions else changed.kind
        return replace(changed, branch_id="changed", kind=kind)
    return changed


def read_as(kind, source):
    """Builds a dataclass from the attributes of the same names, all of which must exist."""
    return kind(**{name: getattr(source, name) for name in names_of(kind)})
