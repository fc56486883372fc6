"""Preserves what MySQL remembers about the previous statement, across internal statements.

*Internal statements* are those that Rendezvous adds on the application's connection, such as the
INSERT of a marker. A *question* is SQL with which the application asks for one of these values:

| the server remembers | until | questions |
|---|---|---|
| a row count | the next statement | `ROW_COUNT()`, `GET DIAGNOSTICS` |
| found rows | the next SELECT | `FOUND_ROWS()` |
| warnings and errors | the next statement | `SHOW WARNINGS`, `@@warning_count` and similar |

MySQL calls warnings and errors *conditions*.

MariaDB keeps warnings longer, until a statement uses a table or causes new ones. SQL has no way to
restore any of these values. So `Diagnostics` saves them before an internal statement runs. If the
application then asks for a value, its question is replaced with the saved answer. Most values come
from the driver, without a round trip.

For example, an UPDATE with autocommit changes 3 rows, and the marker's INSERT follows. The
application's `SELECT ROW_COUNT()` would return 1. So the server gets `SELECT (3 + 0)` instead, with
the original column name. No other statement of the application is ever rewritten.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import NamedTuple

from rendezvous_raft.instrument.sql.language.catalog import Rows


class LastResult(NamedTuple):
    """What a driver knows of its last statement. The defaults stand for an error."""

    row_count: int = -1
    has_conditions: bool = True
    """Whether the statement has caused warnings or an error."""
    rows: int | None = None
    """How many rows it has returned. None: it has no result set, or they were streamed."""


class Diagnostics:
    """What the server of one connection would remember without the internal statements.

    `adapters/mysql.py` calls `answer` before each statement of the application, `note` with the
    result of that statement, and `save` before each internal statement.
    """

    def __init__(self, *, is_mariadb: bool) -> None:
        self.is_displaced = False
        """Whether the last statement on the connection was an internal one."""
        self.conditions: Rows | None = None
        """The saved rows of SHOW WARNINGS, or None while the server still has the right ones."""
        self.unseen: str | None = None
        """The application's statement whose result `note` has not recorded yet, or None. It is
        empty for a method such as `commit()`."""
        self.latest = ""
        """The application's last statement, also after `note`, since it may have more results."""
        self.may_write = False
        """Whether that statement may write, and so uses tables even if its text shows none."""
        self._is_mariadb = is_mariadb
        self._row_count = 0
        self._has_conditions = False
        self._query: tuple[str, int] | None = None
        """The text and row count of the statement that has set `FOUND_ROWS()`, while the server
        remembers that value. The text is empty for an UPDATE."""
        self._found_rows: int | None = None
        """The saved value of `FOUND_ROWS()`, or None if nothing is saved."""

    def note(self, result: LastResult) -> None:
        """Records the result of the statement that was last passed to `answer`."""
        text, self.unseen = self.unseen or "", None
        self._row_count = result.row_count
        may_write, self.may_write = self.may_write, False
        # A successful SHOW WARNINGS or GET DIAGNOSTICS leaves the other values as they are.
        if (is_diagnostic := _IS_DIAGNOSTIC(text)) and not result.has_conditions:
            return
        if not is_diagnostic:
            # A result set determines `FOUND_ROWS()`, and so does an UPDATE, except in MariaDB.
            # After a nested SELECT, as in INSERT ... SELECT, only the server knows the value.
            # Searching the whole text for that SELECT would double the CPU time of a bulk load.
            has_count = self._query is not None or self._found_rows is not None
            if result.rows is not None:
                self._query, self._found_rows = (text, result.rows), None
            elif not self._is_mariadb and result.row_count >= 0 and _IS_UPDATE(text):
                self._query, self._found_rows = ("", result.row_count), None
            elif has_count and result.row_count >= 0 and _HAS_SELECT(text[:4_096]):
                self._query = self._found_rows = None  # An error would change nothing.
        # The saved warnings are obsolete once a statement causes new ones or clears the old ones.
        if result.has_conditions:
            self._has_conditions, self.conditions = True, None
        elif self._has_conditions or self.conditions is not None:
            clears_conditions = not self._is_mariadb or may_write or _USES_TABLE(text)
            if clears_conditions:
                self._has_conditions, self.conditions = False, None

    async def save(self, send: Callable[[str], Awaitable[Rows]]) -> None:
        """Saves the values that the next internal statement will overwrite."""
        self.is_displaced = True
        if self.conditions is None:
            self.conditions = await send("SHOW WARNINGS") if self._has_conditions else ()
        if self._query is not None:
            (text, rows), self._query = self._query, None
            if "sql_calc_found_rows" in text.lower():
                rows = int((await send("SELECT FOUND_ROWS()"))[0][0])
            elif rows and (skipped := _OFFSET.search(text[-200:])):
                # `FOUND_ROWS()` includes the rows that an OFFSET has skipped. Only the end is
                # searched, because a long literal could make the search take quadratic time.
                rows += int(skipped[1] or skipped[2])
            self._found_rows = rows

    def answer(self, text: str) -> str:
        """Returns the application's next statement, with saved values in place of its questions."""
        was_displaced, self.is_displaced = self.is_displaced, False
        self.unseen = self.latest = text
        if self.conditions is None and self._found_rows is None and not was_displaced:
            return text
        if not _has_any(text, _QUESTIONS):
            return text
        counts = {"found_rows": self._found_rows}
        if was_displaced:
            counts["row_count"] = self._row_count
        if _IS_DIAGNOSTIC(text):
            if self.conditions is None:
                return text
            if shown := _SHOW.fullmatch(text):
                # The replacement is a SELECT, which overwrites `FOUND_ROWS()`.
                if self._found_rows is None and self._query:
                    self._found_rows = self._query[1]
                return _show(shown, self.conditions)
            return _get(text, self.conditions, self._row_count)
        if self.conditions is not None and not (self._is_mariadb and _USES_TABLE(text)):
            counts["warning_count"] = len(self.conditions)
            counts["error_count"] = sum(level == "Error" for level, *_ in self.conditions)
        return _fill(text, counts)


_COMMENT = r"/\*(?!M?!).*?(?:\*/|\Z)|(?:--\s|\#)[^\n]*"
"""Matches a comment, except for `/*! ... */` and `/*M! ... */`, which the server executes."""
_START = rf"(?:\s|{_COMMENT})*+"
_FLAGS = re.IGNORECASE | re.DOTALL
_QUESTIONS = ("_count", "found_rows", "warnings", "errors", "diagnostics")
"""Every question contains one of these."""
_IS_DIAGNOSTIC = re.compile(
    rf"{_START}(?:get\s|show\s+(?:count\s*\(|warnings\b|errors\b))", _FLAGS
).match
_IS_UPDATE = re.compile(rf"{_START}update\b", _FLAGS).match
_HAS_SELECT = re.compile(r"\b(?:select|call|execute|show)\b", _FLAGS).search
_USES_TABLE = re.compile(
    r"\bfrom\b(?!\s+dual\b)|\b(?:insert|update|delete|replace|call|tables?|truncate)\b", _FLAGS
).search
_OFFSET = re.compile(r"\blimit\s+(?:(\d+)\s*,\s*\d+|\d+\s+offset\s+(\d+))[\w\s;]*$", _FLAGS)

_SHOW = re.compile(
    rf"{_START}show\s+(?P<count>count\s*\(\s*\*\s*\)\s*)?(?P<kind>warning|error)s"
    rf"(?P<limit>\s+limit[\d\s,]++(?:offset\s+\d+)?)?{_START};?{_START}",
    _FLAGS,
)


def _has_any(text: str, parts: tuple[str, ...]) -> bool:
    """Ignores the case. A regular expression would take longer than the server for a long text."""
    return any(map(text.lower().__contains__, parts))


def _show(shown: re.Match[str], conditions: Rows) -> str:
    """Returns a query in place of SHOW WARNINGS and its relatives."""
    kind = shown["kind"].lower()
    rows = [row for row in conditions if kind == "warning" or row[0] == "Error"]
    if shown["count"]:
        return f"SELECT {len(rows)} AS `@@session.{kind}_count`"
    selects = (
        f"SELECT {_text(level)} AS Level, {int(code)} AS Code, {_text(message)} AS Message"
        for level, code, message in rows or [("", "0", "")]
    )
    return " UNION ALL ".join(selects) + ((shown["limit"] or "") if rows else " LIMIT 0")


def _text(value: str) -> str:
    """Returns a string literal in hexadecimal, which needs no escaping in any SQL mode."""
    return f"_utf8mb4 X'{value.encode(errors='replace').hex()}'"


_GET = re.compile(
    rf"{_START}get\s+(?:current\s+)?diagnostics\s+(?:condition\s+(?P<number>\S+)\s+)?"
    rf"(?P<items>@[^;]*?(?<!\s)){_START};?{_START}",
    _FLAGS,
)
_ITEM = re.compile(r"""(@(?:[\w$.]+|`[^`]*`|'[^']*'|"[^"]*"))\s*=\s*(\w+)""")
_SQLSTATES = {
    "01000": (1261, 1262, 1265, 1311),
    "02000": (1329,),
    "21000": (1242,),
    "22001": (1406,),
    "22003": (1264, 1690),
    "22004": (1263,),
    "22007": (1292,),
    "22012": (1365,),
    "23000": (1022, 1048, 1062, 1169, 1216, 1217, 1451, 1452, 1586, 4025),
    "25006": (1792,),
    "40001": (1213,),
    "42000": (1061, 1064, 1071, 1091, 1142, 1143, 1304, 1305, 1370),
    "42S01": (1050,),
    "42S02": (1051, 1146),
    "42S21": (1060,),
    "42S22": (1054,),
    "45000": (1644,),
}
"""The error codes for each SQLSTATE, which SHOW WARNINGS omits. Most other codes have HY000."""


def _get(text: str, conditions: Rows, row_count: int) -> str:
    """Returns a SET in place of GET DIAGNOSTICS."""
    if (asked := _GET.fullmatch(text)) is None:
        return text
    number, assignments = asked["number"], []
    for variable, item in _ITEM.findall(asked["items"]):
        if number is None:
            value = {"row_count": row_count, "number": len(conditions)}.get(item.lower())
            if value is None:
                return text
            assignments.append(f"{variable} = {value}")
        else:
            cases = "".join(
                f" WHEN {at} THEN {_item(item.lower(), int(code), message)}"
                for at, (_, code, message) in enumerate(conditions, 1)
            )
            chosen = f"CASE {number}{cases} ELSE {variable} END" if cases else variable
            # A constant number needs no CASE, which could change the type of the value.
            if number.isdecimal() and 0 < int(number) <= len(conditions):
                _, code, message = conditions[int(number) - 1]
                chosen = _item(item.lower(), int(code), message)
            assignments.append(f"{variable} = {chosen}")
    return "SET " + ", ".join(assignments) if assignments else text


def _item(name: str, code: int, message: str) -> str:
    """Returns the literal for one field of a warning or error, such as its MESSAGE_TEXT."""
    state = next((one for one, codes in _SQLSTATES.items() if code in codes), "HY000")
    if name == "mysql_errno":
        return str(code)
    return _text({"message_text": message, "returned_sqlstate": state}.get(name, ""))


_TOKEN = re.compile(
    rf"(?P<ignored>{_COMMENT})"
    r"|(?P<function>row_count|found_rows)\s*\(\s*\)"
    r"|@@(?:session\.|local\.)?(?P<variable>warning_count|error_count)\b"
    r"""|'(?:[^'\\]|\\.|'')*+'|"(?:[^"\\]|\\.|"")*+"|(?:`[^`]*+`)++|[\w$@.]++|\\['"]|\S""",
    _FLAGS,
)
_EVALUATED = {"(", "select", "with", "set", "do", "call", "insert", "replace", "update", "delete"}
"""The first words of statements that evaluate a question at once. Others, such as CREATE PROCEDURE,
store the question for later and must not be rewritten."""
_BEFORE_COLUMN = {"select", "distinct", "all", "sql_no_cache", "sql_calc_found_rows", ","}
_AFTER_COLUMN = {*",;)", "from", "into", "union", "where", "order", "limit", "for", "having"}
_OPERATORS = {"and", "or", "xor", "not", "div", "mod", "like", "is", "between", "collate"}
_INNER_NAME_LENGTH_MAX = 64
"""The longest name of a column of a derived table."""


@dataclass(slots=True)
class _Level:
    """The state of `_fill` at one depth of parentheses."""

    is_in_columns: bool = False
    """Whether the scan is within the column list of a SELECT."""
    first: int = 0
    """The index of the current column's first token."""
    has_changed: bool = False
    """Whether that column has a question."""


def _fill(text: str, counts: dict[str, int | None]) -> str:
    """Replaces the questions in the first statement of a text. Its columns keep their names."""
    tokens = [one for one in _TOKEN.finditer(text) if not one["ignored"]]
    words = [*(one[0].lower() for one in tokens), ";"]
    if words[0] not in _EVALUATED:
        return text
    edits: list[tuple[int, int, str]] = []
    levels = [_Level()]
    for at, word in enumerate(words):
        level = levels[-1]
        if level.is_in_columns and word in _AFTER_COLUMN:
            if level.has_changed and not _has_alias(words[level.first : at]):
                end = tokens[at - 1].end()
                # The server cuts the name of a column at 255 characters.
                name = text[tokens[level.first].start() : end][:255].replace("`", "``")
                if "%s" not in name and "%(" not in name:  # SQLAlchemy has yet to fill these in
                    if len(levels) > 1:
                        name = name[:_INNER_NAME_LENGTH_MAX].rstrip(" `")
                    edits.append((end, end, f" AS `{name}`"))
            level.is_in_columns = word == ","
        if word == ";":
            break
        level.is_in_columns |= word == "select"
        if word in _BEFORE_COLUMN:
            level.first, level.has_changed = at + 1, False
        if word == "(":
            levels.append(_Level())
        elif word == ")" and len(levels) > 1:
            levels.pop()
        token = tokens[at]
        value = counts.get((token["function"] or token["variable"] or "").lower())
        if value is not None:
            # After ORDER BY, a bare number would stand for a column.
            edits.append((token.start(), token.end(), f"({value} + 0)"))
            for outer in levels:
                outer.has_changed = True
    for start, end, replacement in reversed(edits):
        text = text[:start] + replacement + text[end:]
    return text


def _has_alias(column: list[str]) -> bool:
    """Returns whether the last word of a column is its name, with or without AS."""
    if len(column) < 2 or column[-1] in {")", "end"} or column[-2] in _OPERATORS:
        return False
    # A name follows AS or a complete expression, and never a sign such as `+`.
    preceding_character = column[-2][-1]
    return preceding_character.isalnum() or preceding_character in ")'\"`_"
