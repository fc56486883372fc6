"""The rules of `[[postgres]]`, `[[mysql]]` and `[[sqlalchemy]]`."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass

from rendezvous_raft.errors import InvalidArgument
from rendezvous_raft.instrument.rule import Rule


@dataclass(frozen=True, slots=True, kw_only=True)
class SqlRule(Rule):
    """A `Rule` for SQL. Its patterns are tables: `posts` or `blog.posts`."""

    schema: str = ""
    """The marker table's schema, or its database in MySQL. Needed if there are several marker
    tables."""
    pairs: Sequence[Sequence[str]] = ()
    """Which replica follows which primary, each as `["primary:port", "replica:port"]`. It allows
    primary fallback where Rendezvous cannot learn that from the servers."""

    def __post_init__(self) -> None:
        Rule.__post_init__(self)
        if type(self.schema) is not str or not self.schema.isprintable():
            raise InvalidArgument.for_field("schema", "must be the name of a schema")
        if not (isinstance(self.pairs, list | tuple) and all(map(_is_pair, self.pairs))):
            raise InvalidArgument.for_field(
                "pairs",
                'must be a list such as [["primary:5432", "replica:5432"]], without a scheme, a'
                " user or a database",
            )


def _is_pair(pair: object) -> bool:
    if not isinstance(pair, list | tuple) or len(pair) != 2:
        return False
    return all(type(one) is str and re.fullmatch(r"(?!.*://)[^@*\s]+:\d{1,5}", one) for one in pair)
