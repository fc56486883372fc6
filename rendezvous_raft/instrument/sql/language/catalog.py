"""Caches what a database says about itself, and finds the rules that cover a statement.

The text of a statement does not show all data that it touches. For example, a rule covers the table
`pets`, and `DELETE FROM owners` cascades to that table. So the catalog asks the server once for
each name whether it can reach other tables: through a view, a trigger, a foreign key or a function.

The invariant: in doubt, a rule covers the statement. That includes every name for which the server
has given no answer. A wrong guess then costs a marker or a wait, but never a stale read.

The instrumentor keeps a `Catalog` for each database and user, and `call.py` consults it before a
statement. Other modules cache their results in it too. A *checkpoint* is a marker without data,
which proves that a replica has every earlier commit. The *horizon* is the time before which markers
may be deleted.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from operator import attrgetter
from typing import NamedTuple

from rendezvous_raft.base.proofs.gtids import Gtids, gtids_of, is_galera
from rendezvous_raft.base.proofs.sql_replication import Ask
from rendezvous_raft.base.proofs.sql_text import batches, is_plain, literals
from rendezvous_raft.base.system import clock
from rendezvous_raft.instrument.rule import Rule
from rendezvous_raft.instrument.server_clock import ServerClock
from rendezvous_raft.instrument.sql.language.dialects import COMMIT_ORDER, ISOLATION, Dialect
from rendezvous_raft.instrument.sql.language.statements import Kind, Statement

FRESH_S = 60.0
"""How long a catalog is used. For that long, writes through a trigger or a function that another
process has just created can go untracked. With each new catalog, writers check again for old
markers to delete."""
NAMES_MAX = 20_000
"""Bounds the memory for the names of one database."""
ASKED_MAX = 1_000
"""The most new names of one statement that the server is asked about, so that catalog queries
cannot stall a huge generated statement. With more names, all rules cover the statement."""

_is_whole = attrgetter("is_whole")

Rows = Sequence[Sequence[str]]
_Names = dict[str, tuple[Sequence[str], str]]
"""For each word, the tables of that name, and letters for its hidden effects. `r`: using it reads
other tables. `c`: changing it changes other tables. `w`: calling it writes. `x`: calling it may run
code with other privileges."""


@dataclass(frozen=True, slots=True)
class DatabaseFacts:
    """What a database says about itself. The defaults stand for no answer."""

    origin: str = ""
    """PostgreSQL's `system identifier/database`, which physical replicas share. Empty in MySQL."""
    identity: str = ""
    """Identifies the server behind the address, so it changes in a failover."""
    isolation: str = ""
    """The isolation level of a new connection."""
    is_read_only: bool = False
    schemas: tuple[str, ...] = ()
    """The schemas that have a marker table."""
    with_horizon: tuple[str, ...] = ()
    """The schemas whose marker table has `HORIZON_COMMENT`, which allows deleting old markers."""
    is_subscriber: bool = False
    """Whether it is a logical replica."""
    is_galera: bool = False
    """Whether it is a Galera node. All nodes commit in one order, so any can take a checkpoint."""
    is_unordered_group: bool = False
    """Whether it is one of several primaries in Group Replication, and its reads do not wait for
    the others. It can commit a checkpoint before it has applied their earlier writes."""
    is_ordered: bool = True
    """Whether a visible marker always proves that the server has all earlier commits. Otherwise, a
    marker check must also test the condition `Dialect.is_complete`."""
    may_mark: bool = True
    """Whether the role that has asked may write markers."""
    has_triggers: bool = True
    """Whether a marker table has triggers, rules or partitions, which may refuse a new row."""
    gtids: Gtids | None = None
    """The server's kind of GTIDs. None: it has none, or they do not show what it has applied."""
    clock: ServerClock = field(default_factory=ServerClock)
    may_lag: bool = field(init=False)
    """Whether it applies the writes of other servers, even if it also takes writes itself."""

    def __post_init__(self) -> None:
        has_peers = self.is_galera or self.is_unordered_group
        object.__setattr__(self, "may_lag", self.is_read_only or self.is_subscriber or has_peers)

    def allows_horizon(self, schema: str) -> bool:
        """Returns whether writers may delete old markers in a schema. "" stands for all schemas."""
        return schema in self.with_horizon or (not schema and self.with_horizon == self.schemas)

    def schema(self, rule: Rule) -> str:
        """Returns the schema of a rule's marker table, or "" for the connection's current one."""
        if own := getattr(rule, "schema", ""):  # Only a `SqlRule` has one.
            return own
        if len(self.schemas) == 1:
            return self.schemas[0]
        # Migrations may copy the marker table into each tenant's schema. A rule for all tables
        # (`is_whole`) then uses the one in `public`, which monitors find.
        return "public" if rule.is_whole and "public" in self.schemas else ""


class DataAccess(NamedTuple):
    """The rules whose data a statement may touch."""

    read: Sequence[Rule]
    written: Sequence[Rule]
    tables: Sequence[str]
    """The names that were compared with the rules' patterns."""


class Catalog:
    """The answers of one database to one user. Threads can share it."""

    def __init__(self, dialect: Dialect, database: str, *, is_named_primary: bool = False) -> None:
        self._is_named_primary = is_named_primary
        """Whether a rule's `pairs` name the server as a primary, and never as a replica."""
        self.expires_s = clock.monotonic() + FRESH_S
        self.known_facts: DatabaseFacts | None = None
        self._dialect = dialect
        self.database = database
        self.stored_ids: dict[str, str] = {}
        """By schema, the id in the origin note. It outlasts the catalog, like `refused`."""
        self.origins: dict[str, str] = {}
        """By the marker table's schema, the text that identifies the data that a primary shares
        with its replicas. Contexts store this origin with each write."""
        self.permanent_notes: dict[str, str] = {}
        """By schema, a *note* that is never deleted. A note is a row of the marker table that is
        not a marker. Inserting that row again tests whether a marker would be accepted, and writes
        nothing."""
        self.checkpoints: dict[tuple[str, str], tuple[str, int]] = {}
        """By schema and service: the last checkpoint, and how many checkpoints in a row could not
        be reused. The count identifies a busy database, where trying to reuse one wastes time."""
        self.refused: set[str] = set()
        """The statements that the server has refused to this user. The next catalog inherits
        them."""
        self.is_split = False
        """Whether a proxy sends queries to a replica, and writes to a primary."""
        self.replicates: bool | None = None
        """Whether a MySQL server without `read_only` follows another. None: nobody has asked."""
        self.has_checked = False
        """Whether the last marker check has run without an error, so that the next one is expected
        to succeed too."""
        self.tidy: set[str] = set()
        """The schemas whose marker table needs no cleanup until this catalog expires."""
        self._names: _Names = {}
        self._has_tables: dict[tuple[str, ...], bool] = {}

    async def facts(self, ask: Ask) -> DatabaseFacts:
        """Returns the facts. Each call asks the server until one has got an answer.

        `Dialect.facts` has alternative queries, which return a row for each marker table. The last
        four columns say whether the table has triggers, whether the user may insert markers,
        whether the table allows a horizon, and what its schema is.
        """
        if self.known_facts is not None:
            return self.known_facts
        for query in self._dialect.facts:
            if (rows := await ask(query)) and _is_readable(rows):
                variables = await ask(self._dialect.variables) if self._dialect.variables else ()
                if variables is None:
                    break
                values = {row[0]: row[1] for row in variables}
                origin, identity, isolation, is_read_only, now_s, *_ = rows[0]
                # A primary may get some other tables from elsewhere, and still has its replicas.
                subscribed = max(row[5] for row in rows)
                has_source = subscribed == "1" and not (self._is_named_primary and rows[0][-1])
                is_subscriber = subscribed == "2" or has_source
                self.known_facts = DatabaseFacts(
                    origin,
                    identity,
                    next((values[name] for name in ISOLATION if name in values), isolation),
                    is_read_only == "1",
                    schemas=tuple(row[-1] for row in rows if row[-1]),
                    with_horizon=tuple(row[-1] for row in rows if row[-2] == "1"),
                    is_subscriber=is_subscriber,
                    is_galera=is_galera(values),
                    is_unordered_group=_is_unordered_group(values),
                    is_ordered=not is_subscriber and COMMIT_ORDER not in values,
                    may_mark=any(row[-3] == "1" for row in rows),
                    has_triggers=any(row[-4] == "1" for row in rows),
                    gtids=gtids_of(values),
                    clock=ServerClock(int(float(now_s) * 1_000)),
                )
                break
        return self.known_facts or DatabaseFacts(is_ordered=not self._dialect.is_mysql)

    def forget_facts(self) -> None:
        """Makes `facts` ask again."""
        self.known_facts, self.origins, self.permanent_notes = None, {}, {}

    def forget_names(self) -> None:
        """Drops what is known about tables and functions, as after a change of the schema."""
        self._names, self._has_tables = {}, {}

    async def access_of(self, statement: Statement, rules: Sequence[Rule], ask: Ask) -> DataAccess:
        """Returns those of the rules whose data the statement may read, and may write."""
        is_opaque = Kind.UNKNOWN in statement.kinds or Kind.DEFINITION in statement.kinds
        changes = is_opaque or Kind.CHANGE in statement.kinds
        # `calls` has the names that may be functions, which can make a query write. All `words` of
        # the statement matter only if a rule covers just some tables.
        words = frozenset() if changes else statement.calls
        if (changes or statement.reads) and not all(map(_is_whole, rules)):
            words = statement.words
        elif not (words or is_opaque):  # Most statements need no name to find their rules.
            return DataAccess(rules if statement.reads else (), rules if changes else (), ())
        # `hidden` collects the effects that the text does not show: `r` reads other tables, `c`
        # changes other tables along with this one, and `w` writes when it is called.
        tables, hidden = list(words), "rc" if is_opaque else ""
        for word, (names, letters) in (await self._look_up(words, ask)).items():
            tables += names
            hidden += letters if word in statement.calls else letters.replace("w", "")

        async def select(*, by_name: bool, is_hidden: bool) -> list[Rule]:
            # With `by_name`, a rule applies if it covers one of the `tables`. With `is_hidden`, the
            # statement may reach any table, so every rule with a table in this database applies.
            return [
                rule
                for rule in rules
                if (by_name and (rule.is_whole or any(map(rule.matches, tables))))
                or (is_hidden and await self._is_here(rule, ask))
            ]

        may_read = statement.reads or not changes
        return DataAccess(
            await select(by_name=statement.reads, is_hidden=may_read and "r" in hidden),
            await select(by_name=changes, is_hidden="w" in hidden or (changes and "c" in hidden)),
            tables,
        )

    async def runs_code(self, statement: Statement, ask: Ask) -> bool:
        """Returns whether a statement may call a function that can write with other privileges."""
        known = await self._look_up(statement.calls, ask)
        return any("w" in letters and "x" in letters for _, letters in known.values())

    async def _look_up(self, words: frozenset[str], ask: Ask) -> _Names:
        """Returns each word's tables and effects. Without an answer, all effects are assumed."""
        if len(self._names) > NAMES_MAX:
            self.forget_names()
        known = self._names
        unknown = [word for word in words if word not in known and is_plain(word)]
        should_ask = 0 < len(unknown) <= ASKED_MAX
        for new in batches(unknown) if should_ask else ():
            rows = await ask(self._dialect.names.format(names=literals(new)))
            if rows is not None:
                tables: dict[str, set[str]] = {word: set() for word in new}
                hidden: dict[str, set[str]] = {word: set() for word in new}
                for word, schema, table, letters in rows:
                    # The server cuts long names, and may ignore accents. So a row that matches no
                    # word exactly applies to all words of the batch.
                    for asked in [word] if word in tables else new:
                        tables[asked].update((table, f"{schema}.{table}") if table else ())
                        hidden[asked].update(letters)
                known.update({word: (tuple(tables[word]), "".join(hidden[word])) for word in new})
        return {word: known.get(word, ((), "rcwx")) for word in words}

    async def _is_here(self, rule: Rule, ask: Ask) -> bool:
        """Returns whether the database has any table of a rule.

        If it has none, no monitor of the rule watches this database, and a branch would stay open.
        """
        known, patterns = self._has_tables, tuple(rule.patterns)
        if not rule.is_whole and patterns not in known:
            rows = await ask(self._dialect.tables)
            if rows is not None:
                # MySQL lists the tables of all databases. A pattern without a schema means only
                # those of the connection's database, if it has one.
                is_one_database = not (self._dialect.is_mysql and self.database)
                known[patterns] = any(
                    rule.matches(f"{schema}.{table}")
                    or (rule.matches(table) and (is_one_database or schema == self.database))
                    for schema, table in rows
                )
        return known.get(patterns, True)


def _is_unordered_group(variables: Mapping[str, str]) -> bool:
    waits = variables.get("group_replication_consistency") in {"BEFORE", "BEFORE_AND_AFTER"}
    return variables.get("group_replication_single_primary_mode") == "OFF" and not waits


def _is_readable(facts: Rows) -> bool:
    """Returns False if the session has chosen an encoding that the driver does not know of."""
    # The fourth column is the flag for a read-only server, so any other text is garbled.
    return facts[0][3] in {"0", "1"}
