"""Compares the global transaction ids (GTIDs) of a MySQL or MariaDB replica and its primary.

A replica that has applied the primary's *position* has all earlier commits. So a position is a
checkpoint that needs no write, and no privilege.

A bare comparison would also accept a former primary, because its replicas have moved past it. So a
replica *reaches* a position only if nobody but that primary has added to the replica since. For
example, server 1 reports `0-1-100`. A replica at `0-1-105` reaches it, and one at `0-2-105` does
not: it follows server 2.

Some replicas can never reach a position, such as one that ignores a domain. `is_behind` finds that
out beforehand, and the checkpoint is then a row.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

VARIABLES = (
    *("gtid_mode", "gtid_strict_mode", "wsrep_on", "wsrep_provider"),
    *("aurora_version", "innodb_read_only", "group_replication_group_name"),
)
"""The variables that show which GTIDs a server has, and whether they prove what it has applied."""

_Intervals = list[tuple[int, int]]


class Position(NamedTuple):
    """What a server has said about its transactions."""

    server: str
    """Its `server_id` in MariaDB, and its `server_uuid` in MySQL."""
    gtids: str

    @property
    def text(self) -> str:
        """The form that `parse` reads."""
        return f"{self.server}/{self.gtids}"

    @classmethod
    def parse(cls, text: str) -> Position:
        """Reads the result of `text`."""
        return cls(*text.split("/", 1))


class Gtids(NamedTuple):
    """The GTIDs of one kind of server."""

    of_primary: str
    """The columns that give the `Position` of what a server has committed."""
    of_replica: str
    """The same for what a server has applied."""
    reaches: Callable[[Position, Position], bool]
    """Gets the positions of a replica and of a primary."""
    is_behind: Callable[[Position, Position], bool]
    """Returns whether the replica only needs time to reach the primary, which was asked later."""


def is_galera(variables: Mapping[str, str]) -> bool:
    """Returns whether Galera is on. The provider decides if the server lists no `wsrep_on`."""
    has_provider = variables.get("wsrep_provider", "").lower() not in {"", "none"}
    return has_provider and variables.get("wsrep_on") != "OFF"


def gtids_of(variables: Mapping[str, str]) -> Gtids | None:
    """Returns the kind of GTIDs of a server with these `VARIABLES`.

    Returns None for Aurora, Galera and groups, whose members do not follow a binary log.
    """
    shares_storage = "aurora_version" in variables or variables.get("innodb_read_only") == "ON"
    if shares_storage or is_galera(variables) or variables.get("group_replication_group_name"):
        return None
    if "gtid_strict_mode" in variables:
        return MARIADB
    return MYSQL if variables.get("gtid_mode") == "ON" else None


def _domains(position: Position) -> dict[str, tuple[str, int]]:
    """Returns the last writer and sequence number in each domain of MariaDB."""
    found = re.findall(r"(\d+)-(\d+)-(\d+)", position.gtids)
    return {domain: (server, int(number)) for domain, server, number in found}


def _reaches_mariadb(replica: Position, primary: Position) -> bool:
    applied, wanted = _domains(replica), _domains(primary)
    return applied.keys() >= wanted.keys() and all(
        (server, number) == wanted.get(domain)
        or (server == primary.server and number > wanted.get(domain, ("", 0))[1])
        for domain, (server, number) in applied.items()
    )


def _is_behind_mariadb(replica: Position, primary: Position) -> bool:
    applied, wanted = _domains(replica), _domains(primary)
    has_same_domains = bool(wanted) and applied.keys() == wanted.keys()
    # The primary's position must be one that the replica can get from that primary alone.
    return has_same_domains and _reaches_mariadb(primary, replica._replace(server=primary.server))


def _sets(position: Position) -> dict[tuple[str, str], _Intervals]:
    """Returns the transaction numbers of MySQL for each server's UUID and tag."""
    found: dict[tuple[str, str], _Intervals] = {}
    for entry in position.gtids.split(","):
        (uuid, *parts), tag = entry.strip().split(":"), ""
        for part in parts:
            if part[0].isdigit():
                first, _, last = part.partition("-")
                found.setdefault((uuid, tag), []).append((int(first), int(last or first)))
            else:
                tag = part
    return found


def _covers(larger: Iterable[tuple[int, int]], smaller: Iterable[tuple[int, int]]) -> bool:
    return all(any(a <= first and last <= b for a, b in larger) for first, last in smaller)


def _reaches_mysql(replica: Position, primary: Position) -> bool:
    applied, wanted = _sets(replica), _sets(primary)
    from_others = (one for one in applied if one[0] not in {replica.server, primary.server})
    return all(_covers(applied.get(one, ()), wanted[one]) for one in wanted) and all(
        _covers(wanted.get(one, ()), applied[one]) for one in from_others
    )


def _is_behind_mysql(replica: Position, primary: Position) -> bool:
    applied, wanted = _sets(replica), _sets(primary)

    def lacks_only_end(key: tuple[str, str]) -> bool:
        has, needs = applied.get(key, []), wanted.get(key, [])
        if key[0] != primary.server:
            return has == needs or (key[0] == replica.server and _covers(has, needs))
        has_same_start = bool(has and needs) and has[-1][0] == needs[-1][0]
        return has_same_start and has[:-1] == needs[:-1] and has[-1][1] <= needs[-1][1]

    return bool(wanted) and all(map(lacks_only_end, applied.keys() | wanted.keys()))


MARIADB = Gtids(
    "CONCAT(@@server_id), @@global.gtid_binlog_pos",
    "CONCAT(@@server_id), @@global.gtid_slave_pos",
    _reaches_mariadb,
    _is_behind_mariadb,
)
_EXECUTED = "@@server_uuid, @@global.gtid_executed"
MYSQL = Gtids(_EXECUTED, _EXECUTED, _reaches_mysql, _is_behind_mysql)
