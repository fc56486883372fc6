"""Tells from the text of SQL what it may do: read, write, or end a transaction.

This is a scanner, not a parser. It removes comments and constants, and classifies what remains: the
statement's *shape*. Texts that differ only in their values or trace comments have the same shape,
which is classified once. A statement that the scanner does not know is `UNKNOWN`, and may read and
write anything.

For example, `SELECT total(id) FROM orders` is a `QUERY` that reads, with `total` among its `calls`.
Only the server knows whether that function writes, so `catalog.py` asks there.

The drivers' hooks call `describe` or `skim` before a statement of the application. The result
decides whether the statement waits, gets a marker, or may fall back to the primary.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from functools import lru_cache
from itertools import pairwise
from typing import Any, NamedTuple

CACHED_MAX = 1_024
"""Bounds the caches of texts and of shapes. ORMs repeat their statements, and scanning each one
again would add nearly half to the CPU time of a short query."""
CACHED_CHARACTERS_MAX = 4_096
"""A longer text is not cached, which bounds the memory of each entry."""
SHAPE_CHARACTERS_MAX = 16_384
"""The same limit for a shape. It fits an ORM's query of several hundred columns."""
HIDDEN = "?"
"""Stands in `Statement.variables` for connection state that the scanner cannot name, as after
`set_config($1, ...)`. Such state cannot be copied to the primary, so the connection's reads cannot
fall back."""


class Kind(Enum):
    """What one statement does."""

    QUERY = auto()
    """Writes only through the functions that it calls."""
    CHANGE = auto()
    """Changes rows, as INSERT, UPDATE and DELETE do."""
    DEFINITION = auto()
    """Changes the schema. MySQL commits before and after it."""
    UNKNOWN = auto()
    """May read, write and commit, as a procedure does."""
    BEGIN = auto()
    COMMIT = auto()
    ROLLBACK = auto()
    PREPARE = auto()
    """Ends the work of a transaction that commits in two phases."""
    COMMIT_PREPARED = auto()
    ROLLBACK_PREPARED = auto()
    LOCK_TABLES = auto()
    UNLOCK_TABLES = auto()
    MAINTENANCE = auto()
    """Changes no data, but MySQL may commit before it."""
    SETTING = auto()
    """Any other known statement, such as SET, FETCH or KILL. It needs no wait and no marker, and
    does not end the transaction."""

    __hash__ = object.__hash__  # `Enum.__hash__` is Python code, which slows set lookups.


DATA_KINDS = frozenset({Kind.QUERY, Kind.CHANGE, Kind.DEFINITION, Kind.UNKNOWN})


@dataclass(frozen=True, slots=True)
class Statement:
    """What a call sends to the server: one statement, or a script of several."""

    kinds: tuple[Kind, ...]
    reads: bool = False
    """Whether the text may read tables, and so may have to wait. A change counts only if it
    selects from a table, as INSERT ... SELECT does."""
    words: frozenset[str] = frozenset()
    """The keywords and names, in lower case unless PostgreSQL has them in quotes."""
    calls: frozenset[str] = frozenset()
    """The words that may be functions of the application."""
    sets_isolation: bool = False
    """Whether the text may change an isolation level."""
    subject: str = ""
    """What the statement acts on: the database of USE, or the id of a prepared transaction."""
    variables: frozenset[str] = frozenset()
    """The custom variables that it may set or read, such as `app.tenant`, or `HIDDEN`. A fallback
    must copy them to the primary, and no query can list their names."""
    is_plain_query: bool = False
    """Whether it is one query that has no `calls` and changes no setting, and so writes no data. It
    may still lock rows, as SELECT ... FOR UPDATE does."""
    is_temporary: bool = False
    """Whether it is one statement that creates or drops a temporary object."""
    keeps_state: bool = False
    """Whether it is a query that is tied to its connection by a lock, a cursor or a variable."""
    has_source: bool = False
    """Whether it is a write that takes rows from another table although `reads` is false, as UPDATE
    ... FROM and CREATE TABLE ... AS do. `call.py` treats it as a read only on a replica."""
    takes_lock: bool = False
    """Whether it asks for a lock, whose previous holder's writes the request then has to see."""
    locks_table: bool = False
    """Whether it may lock a table against reads, beyond its own end. See `table_locks.py`."""
    only_kind: Kind | None = field(init=False, repr=False, compare=False)
    """The kind of a single statement, or None for a script of several."""
    is_plain_change: bool = field(init=False, repr=False, compare=False)
    """Whether it is one change that needs no wait, and does nothing to its connection."""

    def __post_init__(self) -> None:
        kind = self.kinds[0] if len(self.kinds) == 1 else None
        may_wait = self.reads or self.has_source or self.takes_lock
        is_plain = kind is Kind.CHANGE and not (may_wait or self.variables or self.sets_isolation)
        object.__setattr__(self, "only_kind", kind)
        object.__setattr__(self, "is_plain_change", is_plain)


BEGIN = Statement((Kind.BEGIN,))
COMMIT = Statement((Kind.COMMIT,))
ROLLBACK = Statement((Kind.ROLLBACK,))
PREPARE = Statement((Kind.PREPARE,))
COMMIT_PREPARED = Statement((Kind.COMMIT_PREPARED,))
ROLLBACK_PREPARED = Statement((Kind.ROLLBACK_PREPARED,))
SETTING = Statement((Kind.SETTING,))
UNKNOWN = Statement((Kind.UNKNOWN,), reads=True, locks_table=True)


def second_phase(end: Statement, xid: object) -> Statement:
    """Returns the statement that ends a prepared transaction as `end`, COMMIT or ROLLBACK, says.

    `xid` is the transaction's id, or None for the connection's own transaction.
    """
    kind = Kind.COMMIT_PREPARED if end is COMMIT else Kind.ROLLBACK_PREPARED
    return Statement((kind,), subject="" if xid is None else f"'{xid}'")


def describe(text: str, *, is_mysql: bool) -> Statement:
    """Returns what the text may do. Takes linear time, and never raises.

    Example:
        >>> describe("WITH gone AS (DELETE FROM posts) SELECT 1", is_mysql=False).only_kind.name
        'CHANGE'
    """
    scan = _scan if len(text) <= CACHED_CHARACTERS_MAX else _scan.__wrapped__
    return scan(text, is_mysql=is_mysql)


def skim(text: str, *, is_mysql: bool) -> Statement:
    """Returns only what the text does to a transaction, which is enough outside of a request.

    Unlike `describe`, it usually judges a single SELECT, INSERT, UPDATE or DELETE by its first
    word. That saves scanning the long statements of a bulk load.
    """
    is_simple = ";" not in text and "_isolation" not in text and "set_config" not in text
    may_set_variable = is_mysql and (":=" in text or " @" in text)
    if is_simple and not may_set_variable and (plain := _PLAIN.match(text)):
        return _SOME_QUERY if plain[1] else _SOME_CHANGE
    return describe(text, is_mysql=is_mysql)


begins_with_change = re.compile(r"\s*(?:insert|update|delete)\b", re.IGNORECASE).match
"""Matches a text whose first word shows that it is no query. Scans nothing else."""


def first_table(text: str) -> str:
    """Returns the first name after a FROM, for reports. Never returns a part of a literal.

    Example:
        >>> first_table('SELECT extract(year FROM day) FROM "shop"."orders" JOIN items USING (id)')
        'shop.orders'
    """
    names = (found["table"] for found in _TABLE.finditer(text))
    return re.sub('["`]', "", next(filter(None, names), ""))


def _set(words: str) -> frozenset[str]:
    return frozenset(words.split())


_PLAIN = re.compile(r"\s*(?:(select)|insert|update|delete)\b", re.IGNORECASE)
_TABLE = re.compile(
    r"""'(?:[^'\\]|\\.)*+'?|"[^"]*+"?|(\$\w*+\$).*?(?:\1|$)|--[^\n]*|/\*.*?(?:\*/|$)"""
    r"|\b(?:extract|substring|trim)\s*\([^()']*+|\bdistinct\s+from\b"
    r"""|\bfrom\s+(?P<table>(?:[\w$.]|"[^"]*+"|`[^`]*+`)++)""",
    re.IGNORECASE | re.DOTALL,
)
_SOME_QUERY = Statement((Kind.QUERY,), reads=True)
_SOME_CHANGE = Statement((Kind.CHANGE,))
_VERBS = {
    verb: kind
    for kind, verbs in {
        Kind.QUERY: "select with values table declare explain describe desc handler checksum",
        Kind.CHANGE: "insert update delete merge replace load",
        Kind.DEFINITION: "create alter drop truncate rename grant revoke comment refresh",
        Kind.BEGIN: "begin",
        Kind.COMMIT: "commit end",
        Kind.ROLLBACK: "rollback abort",
        Kind.MAINTENANCE: "analyze analyse vacuum reindex cluster checkpoint check"
        " optimize repair flush reset start stop change purge",
        Kind.SETTING: "set show use savepoint release prepare deallocate discard listen"
        " unlisten notify fetch move close lock kill get help",
    }.items()
    for verb in verbs.split()
}
"""The kind of a statement by its first word. `_PHRASES` overrides it by the first two words."""
_PHRASES = {
    ("start", "transaction"): Kind.BEGIN,
    ("begin", "not"): Kind.UNKNOWN,  # BEGIN NOT ATOMIC is a block of MariaDB
    ("prepare", "transaction"): Kind.PREPARE,
    ("commit", "prepared"): Kind.COMMIT_PREPARED,
    ("rollback", "prepared"): Kind.ROLLBACK_PREPARED,
    ("set", "statement"): Kind.UNKNOWN,
    ("set", "password"): Kind.MAINTENANCE,
    ("drop", "prepare"): Kind.SETTING,
    ("xa", "start"): Kind.BEGIN,
    ("xa", "begin"): Kind.BEGIN,
    # MySQL accepts no write after XA END. So XA END ends the work, and XA PREPARE adds nothing.
    ("xa", "end"): Kind.PREPARE,
    ("xa", "prepare"): Kind.SETTING,
    ("xa", "recover"): Kind.SETTING,
    ("xa", "commit"): Kind.COMMIT_PREPARED,
    ("xa", "rollback"): Kind.ROLLBACK_PREPARED,
}
_TWO_PHASE = {Kind.PREPARE, Kind.COMMIT_PREPARED, Kind.ROLLBACK_PREPARED}
_HARMLESS = _set(
    "all and any array as between by case cast char conflict copy decimal distinct else except"
    " exists explain filter from group having in intersect join lateral like limit not numeric"
    " offset on or over row select set some then timestamp union using values varchar when where"
    " abs avg coalesce concat count current_database current_schema current_setting database date"
    " date_trunc extract found_rows greatest last_insert_id least length lower max min now nullif"
    " pg_advisory_unlock_all round row_count row_number set_config substring sum trim upper version"
)
"""Keywords and built-in functions that precede a parenthesis, and cannot write. A query that calls
nothing else is known not to write, without a lookup in the server's catalog."""
_HARMLESS_IN_MYSQL = _HARMLESS | _set(
    "concat_ws connection_id convert date_add date_format date_sub floor group_concat if ifnull"
    " isnull json_extract json_unquote left match against replace right unix_timestamp uuid"
)

# These match text within the quote character {0}, without and with backslash escapes.
_TEXT = r"{0}(?:[^{0}]++|{0}{0})*+{0}"
_ESCAPED = r"{0}(?:[^{0}\\]++|\\.|{0}{0})*+{0}"


def _quoted_name(*, is_mysql: bool, has_backslashes: bool) -> str:
    if not is_mysql:
        return _TEXT.format('"')
    # Double quotes enclose names in the mode ANSI.
    return _TEXT.format("`") + "|" + (_ESCAPED if has_backslashes else _TEXT).format('"')


@lru_cache(maxsize=4)
def _pattern(*, is_mysql: bool, has_backslashes: bool) -> re.Pattern[str]:
    """Returns a pattern that matches a comment, some constants, or the code between them.

    `has_backslashes` says whether backslashes escape within literals.
    """
    # These groups must not repeat possessively: before 3.11.5, Python then skips a failed attempt.
    if is_mysql:  # The server executes what is in /*! */.
        ignored = r"\#[^\n]*|--(?=\s|$)[^\n]*|/\*M?!\d*|/\*.*?(?:\*/|$)"
    else:
        dollars = r"(?P<tag>\$(?:[^\W\d]\w*+)?\$).*?(?:(?P=tag)|$)"
        ignored = rf"--[^\n\r]*|{dollars}|[eE]" + _ESCAPED.format("'")
    literal = (_ESCAPED if has_backslashes else _TEXT).format("'")
    number = r"\$?\d++(?:\.\d++(?:e[-+]?\d++)?)?\b"
    # One match skips the rest of a list or of VALUES, which may have thousands of constants.
    constant = rf"\s*+(?:{literal}|-?{number}|%s\b|(?i:null|true|false)(?![\w$]))"
    rest = rf"(?:,{constant})+|(?:\),\s*+\({constant}(?:,{constant})*(?=\)))+"
    name = _quoted_name(is_mysql=is_mysql, has_backslashes=has_backslashes)
    # Code continues up to what may begin a comment or a constant, including the E of E'text'.
    # Within a word, a digit or a dollar sign begins nothing.
    more = rf"""[^0-9$'"`%/#-]+(?!'(?<=\b[eE]')(?<!\$..))|(?<=[\w$])[\w$]++|{name}"""
    return re.compile(
        rf"{ignored}|{rest}|{literal}|{number}|%\(\w*+\)\w|%[sbt]\b|(?P<comment>/\*)"
        rf"""|(?P<code>(?:{name}|[\w$]++|[^'"`])(?:{more})*)"""
        r"""|(?P<unclosed>['"])""",
        re.DOTALL,
    )


_COMMENT_EDGE = re.compile(r"/\*|\*/")


@lru_cache(maxsize=CACHED_MAX)
def _scan(text: str, *, is_mysql: bool) -> Statement:
    # If a literal does not end, a server setting may have changed what backslashes mean.
    for has_backslashes in (is_mysql, not is_mysql):
        shape = _shape_of(text, is_mysql=is_mysql, has_backslashes=has_backslashes)
        if shape is not None:
            classify = _classify if len(shape) <= SHAPE_CHARACTERS_MAX else _classify.__wrapped__
            return classify(shape, is_mysql=is_mysql, has_backslashes=has_backslashes).of(text)
    return UNKNOWN


def _shape_of(text: str, *, is_mysql: bool, has_backslashes: bool) -> str | None:
    """Returns the text without comments and constants. None: a literal does not end."""
    code: list[str] = []
    pattern, position = _pattern(is_mysql=is_mysql, has_backslashes=has_backslashes), 0
    while found := pattern.search(text, position):
        position, group = found.end(), found.lastgroup
        if group == "code":
            code.append(found[0])
        elif group == "unclosed":
            return None
        elif group == "comment":  # PostgreSQL's comments can be nested.
            depth = 1
            while depth and (edge := _COMMENT_EDGE.search(text, position)):
                position = edge.end()
                depth += 1 if edge[0] == "/*" else -1
    return " ".join(code)


def _split(shape: str, *, is_mysql: bool, has_backslashes: bool) -> list[list[str]]:
    """Returns the words and parentheses of each statement.

    A quoted name begins with a quote, so that it equals no keyword.
    """
    parts: list[list[str]] = [[]]
    name = _quoted_name(is_mysql=is_mysql, has_backslashes=has_backslashes)
    for token in re.findall(rf"[\w$]++|[();@]|{name}", shape, re.DOTALL):
        if token == ";":  # noqa: S105 - no password
            parts.append([])
        elif token[0] in '"`':
            parts[-1].append('"' + (token.lower() if is_mysql else token)[1:-1])
        else:
            parts[-1].append(token.lower())
    return [part for part in parts if part]


class _Shape(NamedTuple):
    """What all texts of one shape do, and which details only a text's literals can supply."""

    statement: Statement
    may_set: bool = False
    has_variables: bool = False
    subjects: re.Pattern[str] | None = None
    """Finds the `Statement.subject`."""

    def of(self, text: str) -> Statement:
        """Returns the description of one text."""
        details: dict[str, Any] = {}
        if self.may_set and "isolation" in text.lower():
            details["sets_isolation"] = True
        if self.has_variables and (variables := _postgres_variables(text)):
            details["variables"] = variables
        if self.subjects and (subjects := self.subjects.findall(text)):
            details["subject"] = subjects[-1].strip("`")
        return replace(self.statement, **details) if details else self.statement


@lru_cache(maxsize=CACHED_MAX)
def _classify(shape: str, *, is_mysql: bool, has_backslashes: bool) -> _Shape:
    if not (parts := _split(shape, is_mysql=is_mysql, has_backslashes=has_backslashes)):
        return _Shape(SETTING)
    kinds: list[Kind] = []
    words: set[str] = set()
    calls: set[str] = set()
    reads = False
    for part in parts:
        kind = _kind_of(part, is_mysql=is_mysql)
        kinds.append(kind)
        words.update(part)
        if kind in DATA_KINDS:
            # Any word before an opening parenthesis may be a function.
            calls.update(last for last, word in pairwise(part) if word == "(")
        reads |= _reads(kind, part, is_mysql=is_mysql)
        if kind in {Kind.COMMIT, Kind.ROLLBACK} and part[-2:] == ["and", "chain"]:
            kinds.append(Kind.BEGIN)
        has_routine_body = kind in {Kind.DEFINITION, Kind.UNKNOWN} and "begin" in part
        if has_routine_body and part is not parts[-1]:
            # The semicolons are in the body of a routine. Only a parser could find its end.
            if parts[-1][0] != "end":
                kinds.append(Kind.UNKNOWN)
                reads = True
            break
    verbs, names = {part[0] for part in parts}, _names(words)
    functions = _names(calls - (_HARMLESS_IN_MYSQL if is_mysql else _HARMLESS))
    may_set = not verbs.isdisjoint(("set", "begin", "start")) or "set_config" in words
    is_one_query, is_hidden = kinds == [Kind.QUERY], is_mysql and _has_mysql_state(shape, words)
    statement = Statement(
        tuple(kinds),
        reads,
        names,
        functions,
        variables=frozenset([HIDDEN] if is_hidden else ()),
        is_plain_query=is_one_query and not (functions or may_set or is_hidden),
        is_temporary=len(parts) == 1 and _is_temporary(parts[0]),
        keeps_state=is_one_query and _keeps_state(parts[0], is_mysql=is_mysql),
        has_source=not reads and any(_has_source(one, shape, is_mysql=is_mysql) for one in parts),
        takes_lock=not _LOCKS.isdisjoint(names) or any(map(_locks_data, parts)),
        locks_table=any(_locks_table(one, is_mysql=is_mysql) for one in parts),
    )
    has_variables = not (is_mysql or words.isdisjoint(_NAMES_VARIABLE))
    if not _TWO_PHASE.isdisjoint(kinds):
        return _Shape(statement, may_set, has_variables, _TRANSACTION_NAME)
    return _Shape(statement, may_set, has_variables, _USE if "use" in verbs else None)


_LOCKS = _set("get_lock service_get_read_locks service_get_write_locks") | {
    f"pg_{attempt}advisory_{scope}lock{mode}"
    for attempt in ("", "try_")
    for scope in ("", "xact_")
    for mode in ("", "_shared")
}
"""The functions that take a named lock."""
_ROW_LOCKS = {("lock", "in"), *(("for", mode) for mode in ("update", "share", "no", "key"))}
_SOURCES = _set(
    "from table copy handler describe desc show regclass regnamespace to_regclass to_regnamespace"
)
"""The words which show that a query reads a table or the schema."""
_SCHEMA = _set("columns create databases fields index indexes keys schemas table tables triggers")
"""The words with which MySQL's SHOW reads the schema, which a request may have changed."""
_GIVEN_ROWS = re.compile(
    r"from (?:\( (?:values |select )+\)"
    r"|(?:unnest|generate_series|jsonb?_(?:to_|populate_|array_|each|table)\w*) \( \))"
    r"(?: with ordinality)?(?: as \S+(?: \( \))?)?"
    r"(?:$| (?:\)|where|group|order|limit|on|returning)(?!\S))"
)
"""Matches the `_outline` of a FROM clause whose only source is rows that the statement supplies.
ORMs insert many rows into PostgreSQL that way. Any other FROM clause may read a table. The scanner
drops commas, so an alias without AS looks like a second source, and costs a marker check."""
_MODIFIERS = _set("low_priority quick ignore")
"""The words that MySQL accepts between UPDATE or DELETE and the first table."""
_COMMA_BEFORE_SET = re.compile(r"[^,]*+,.*\bset\b", re.IGNORECASE | re.DOTALL)
"""Tells `UPDATE a, b SET` from `UPDATE shop.a SET`, which have the same number of words."""
_NAMES_VARIABLE = _set("set do set_config current_setting")
_VARIABLE = re.compile(
    r"""\bset\s++(?:local\s++|session\s++)?("?\w++"?\.[\w."]++)"""
    r"|\b(?:set_config|current_setting)\s*+\(\s*+(?:'([\w.]++)'(?:::text)?\s*+[,)])?",
    re.IGNORECASE | re.ASCII,
)
_MYSQL_VARIABLE = re.compile(r"(?<!@)@(?!@)|\btimestamp\s*+:?=", re.IGNORECASE)
_TRANSACTION_NAME = re.compile(
    r"\b(?:prepare\s+transaction|prepared|xa\s+(?:end|commit|rollback))\s*+"
    r"((?:\w*+'[^']*+'|0x\w++)(?:\s*+,\s*+\w*+(?:'[^']*+')?)*+)",
    re.IGNORECASE,
)
_USE = re.compile(r"(?<![\w$])use\b\s*+(`[^`]++`|[\w$]++)(?=\s*+(?:;|$|/\*|--|#))", re.IGNORECASE)


def _names(tokens: set[str]) -> frozenset[str]:
    return frozenset(token.removeprefix('"') for token in tokens - {"(", ")", "@"})


def _has_mysql_state(shape: str, words: set[str]) -> bool:
    """Returns whether a statement may use a user variable or a temporary table, or set the time."""
    may_set = "@" in words or {"set", "timestamp"} <= words
    return "temporary" in words or (may_set and _MYSQL_VARIABLE.search(shape) is not None)


def _postgres_variables(text: str) -> frozenset[str]:
    """Returns the custom variables that a text may use, such as `app.tenant`, or `HIDDEN`."""
    names = ("".join(one).replace('"', "").lower() for one in _VARIABLE.findall(text))
    # A custom variable has a dot in its name. A name is empty if it is no plain literal.
    return frozenset(name or HIDDEN for name in names if "." in name or not name)


def _keeps_state(part: list[str], *, is_mysql: bool) -> bool:
    """Returns whether a lock, a cursor or a variable ties a query to its connection."""
    pairs = set(pairwise(part))
    return (
        part[0] in {"declare", "copy", "handler", "do", "set"}
        or not {"into", "sql_calc_found_rows"}.isdisjoint(part)
        or any(("for", lock) in pairs for lock in ("update", "share", "no", "key"))
        or (is_mysql and ("@" in part or ("lock", "in") in pairs or ("row_count", "(") in pairs))
    )


def _locks_data(part: list[str]) -> bool:
    """Returns whether one statement locks tables or rows, other than by changing them."""
    return part[0] == "lock" or not _ROW_LOCKS.isdisjoint(pairwise(part))


def _locks_table(part: list[str], *, is_mysql: bool) -> bool:
    """Returns whether one statement may take a lock that blocks plain queries of a table."""
    kind = _kind_of(part, is_mysql=is_mysql)
    if is_mysql:  # A change of the schema commits, and so keeps no lock.
        return kind is Kind.LOCK_TABLES and "write" in part
    if part[0] == "lock":  # The default mode is ACCESS EXCLUSIVE.
        return "in" not in part or ("access", "exclusive") in pairwise(part)
    if part[0] in {"grant", "revoke", "comment"} or _is_temporary(part):
        return False
    return kind in {Kind.DEFINITION, Kind.UNKNOWN} or part[0] in {"cluster", "reindex"}


def _is_temporary(part: list[str]) -> bool:
    return part[0] in {"create", "drop"} and part[1:2] in (["temporary"], ["temp"])


def _kind_of(part: list[str], *, is_mysql: bool) -> Kind:
    """Classifies one statement, given as its words."""
    verb = next((word for word in part if word != "("), "")
    second = part[1] if len(part) > 1 else ""
    kind = _PHRASES.get((verb, second)) or _VERBS.get(verb, Kind.UNKNOWN)
    if verb == "copy":
        kind = Kind.CHANGE if second != "(" and "from" in part else Kind.QUERY
    elif kind is Kind.ROLLBACK and "to" in part:  # A rollback to a savepoint ends no transaction.
        kind = Kind.SETTING
    elif kind is Kind.DEFINITION and {"temporary", "temp"} & set(part[1:4]):
        # MySQL does not commit around CREATE or DROP TEMPORARY, as it does for a `DEFINITION`.
        if verb in {"create", "drop"} and second != "table":
            kind = Kind.UNKNOWN
    elif is_mysql and verb in {"lock", "unlock"} and second.startswith("table"):
        kind = Kind.LOCK_TABLES if verb == "lock" else Kind.UNLOCK_TABLES
    elif is_mysql and verb == "show" and not _SCHEMA.isdisjoint(part[1:4]):
        kind = Kind.QUERY
    elif is_mysql and verb == "analyze" and "table" not in part:
        kind = Kind.UNKNOWN  # MariaDB executes the statement that follows
    elif is_mysql and (verb == "do" or (verb == "set" and kind is Kind.SETTING and "(" in part)):
        kind = Kind.QUERY  # These evaluate expressions, which may call functions or read tables.
    writes = kind is Kind.QUERY and _has_change(verb, part, is_mysql=is_mysql)
    return Kind.CHANGE if writes else kind


def _reads(kind: Kind, part: list[str], *, is_mysql: bool) -> bool:
    """Returns whether one statement reads tables, and so may have to wait for a write."""
    if kind is not Kind.CHANGE:
        return kind is Kind.UNKNOWN or (kind is Kind.QUERY and not _SOURCES.isdisjoint(part))
    query = part[part.index("select") :] if "select" in part else []
    if is_mysql:
        # A write without SELECT takes no snapshot, so a marker check would take one too early.
        return "from" in query or "table" in query
    if "table" in part or "join" in query or query.count("from") > 1:
        return True
    return "from" in query and not _GIVEN_ROWS.match(_outline(query[query.index("from") :]))


def _has_source(part: list[str], shape: str, *, is_mysql: bool) -> bool:
    """Returns whether one statement of a shape writes rows that depend on another table.

    In doubt, it returns True, which only costs a marker check on a replica.
    """
    kind = _kind_of(part, is_mysql=is_mysql)
    if kind is Kind.DEFINITION:
        created = next((word for word in part[1:4] if word in {"table", "materialized"}), "")
        has_query = not {"select", "table", "execute"}.isdisjoint(_after(created, part))
        return part[0] == "refresh" or (part[0] == "create" and has_query)
    if kind is not Kind.CHANGE or part[0] == "load":
        return False
    words = [word for word in part if word not in _MODIFIERS]
    updated, deleted = _after("update", words), _after("delete", words)
    if "using" in deleted or "using" in _after("merge", words) or "execute" in words:
        return True
    if not is_mysql:
        return any(word == "from" and last != "distinct" for last, word in pairwise(updated))
    tables = updated[: updated.index("set")] if "set" in updated else []
    is_list = len(tables) > 1 and _COMMA_BEFORE_SET.match(shape) is not None
    is_join = "join" in tables or "straight_join" in tables
    names_target = "from" in deleted and deleted[0] != "from"  # as in DELETE a FROM a, b
    return is_list or is_join or names_target or "table" in words


def _after(word: str, words: list[str]) -> list[str]:
    return words[words.index(word) + 1 :] if word in words else []


def _outline(words: list[str]) -> str:
    """Joins the words, but keeps only a query's verb within parentheses: `from ( values )`."""
    kept, depth = [], 0
    for word in words:
        depth -= word == ")"
        if depth <= 0 or (depth == 1 and word in {"values", "select"}):
            kept.append(word)
        depth += word == "("
    return " ".join(kept)


def _has_change(verb: str, part: list[str], *, is_mysql: bool) -> bool:
    """Returns whether a statement that begins like a query has a part that writes."""
    if verb == "explain" and "analyze" not in part and "analyse" not in part:
        return False
    if not is_mysql and "into" in part:
        return True
    # In FOR UPDATE and FOR NO KEY UPDATE, the word only asks for a lock.
    return verb in {"with", "explain", "copy"} and any(
        word in {"update", "delete", "create", "execute"} and part[at - 1] not in {"for", "key"}
        for at, word in enumerate(part)
    )
