"""Prepares the conditions and updates of an application, so that a shim can add its own.

DynamoDB refuses redundant parentheses, two changes of one attribute, and a request that has both
expressions and the legacy parameters `Expected` or `AttributeUpdates`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from itertools import accumulate
from typing import Any

Options = dict[str, Any]

EMPTY_LIST = ":rv_empty"
"""The placeholder of the only value that `modernize` adds. That value is always a Python list, even
if the other values are in DynamoDB's format."""
_LEGACY = {"Expected", "ConditionalOperator", "AttributeUpdates"}
_COMPARISONS = {
    "EQ": "{} = {}",
    "NE": "{} <> {}",
    "LE": "{} <= {}",
    "LT": "{} < {}",
    "GE": "{} >= {}",
    "GT": "{} > {}",
    "NOT_NULL": "attribute_exists({})",
    "NULL": "attribute_not_exists({})",
    "CONTAINS": "contains({}, {})",
    "NOT_CONTAINS": "NOT contains({}, {})",
    "BEGINS_WITH": "begins_with({}, {})",
    "BETWEEN": "{} BETWEEN {} AND {}",
    "IN": "{} IN ({})",
}
_SET = re.compile(r"(?<![#:.\w])SET(?!\w)", re.IGNORECASE)
_ASSIGNMENT = re.compile(r"(?<![#:.\w])(#?\w+)\s*=\s*(:\w+)")
"""Matches `name = :value`. The groups are the name or its placeholder, and the value's."""


def enclose(condition: str) -> str:
    """Returns a condition in exactly one pair of parentheses."""
    text = condition.strip()
    # An expression has no string literals, so each parenthesis counts.
    depths = list(accumulate((letter == "(") - (letter == ")") for letter in text))
    # The first parenthesis must stay open until the last letter, unlike in "(a) OR (b)".
    is_enclosed = text.startswith("(") and all(depths[:-1])
    return text if is_enclosed else f"({text})"


def assign(expression: str, options: Options, placeholders: Mapping[str, str]) -> Options:
    """Returns the options of an update that also sets attributes to the values of placeholders.

    An application that writes back all attributes that it has read sets them too. DynamoDB refuses
    a second assignment, so the application's own assignments get the new values. `placeholders`
    maps the name of each attribute to the placeholder of its new value.
    """
    names = options.get("ExpressionAttributeNames", {})
    missing = dict(placeholders)
    replaced: set[str] = set()

    def redirect(found: re.Match[str]) -> str:
        placeholder = missing.pop(names.get(found[1], found[1]), None)
        if placeholder is None:
            return found[0]
        replaced.add(found[2])
        return f"{found[1]} = {placeholder}"

    expression = _ASSIGNMENT.sub(redirect, expression)
    if change := ", ".join(f"{name} = {value}" for name, value in missing.items()):
        extended, count = _SET.subn(f"SET {change},", expression, count=1)
        expression = extended if count else f"SET {change} {expression}"
    used = re.findall(r":\w+", f"{expression} {options.get('ConditionExpression')}")
    unused = replaced.difference(used)  # DynamoDB refuses values that no expression uses.
    values = options.get("ExpressionAttributeValues", {})
    return {
        **options,
        "UpdateExpression": expression,
        "ExpressionAttributeValues": {name: values[name] for name in values if name not in unused},
    }


def modernize(options: Options, *, is_raw: bool = False) -> Options:
    """Returns the options of a write with expressions instead of legacy parameters.

    Invalid parameters stay as they are, so that boto3 or DynamoDB refuses them.

    Args:
        options: The arguments of `put_item` or `update_item`.
        is_raw: Whether their values are those of DynamoDB, such as `{"N": "1"}`.
    """
    if not _LEGACY & options.keys() or any("Expression" in name for name in options):
        return options
    translation = _Translation(is_raw=is_raw)
    try:
        operator = {"AND": " AND ", "OR": " OR "}[options.get("ConditionalOperator", "AND")]
        conditions = [translation.condition(*one) for one in options.get("Expected", {}).items()]
        update = translation.update(options.get("AttributeUpdates", {}))
    except (AttributeError, KeyError, TypeError, ValueError):
        return options
    expressions = {
        "ConditionExpression": operator.join(conditions),
        "UpdateExpression": update,
        "ExpressionAttributeNames": translation.names,
        "ExpressionAttributeValues": translation.values,
    }
    return {
        **{name: value for name, value in options.items() if name not in _LEGACY},
        **{name: value for name, value in expressions.items() if value},
    }


class _Translation:
    """Writes expressions in which every name and value of the application is a placeholder."""

    def __init__(self, *, is_raw: bool) -> None:
        self._is_raw = is_raw
        self.names: dict[str, str] = {}
        self.values: Options = {}

    def condition(self, name: str, expected: Options) -> str:
        values = expected.get("AttributeValueList", [])
        if "Value" in expected:
            values = [*values, expected["Value"]]
        implied = "EQ" if expected.get("Exists", True) else "NULL"
        operator = expected.get("ComparisonOperator", implied)
        operands = list(map(self._value, values))
        if operator == "IN" and operands:
            operands = [", ".join(operands)]
        if _COMPARISONS[operator].count("{}") != 1 + len(operands):
            raise ValueError(f"wrong number of values for {operator}")
        return _COMPARISONS[operator].format(self._name(name), *operands)

    def update(self, changes: Options) -> str:
        clauses: dict[str, list[str]] = {}
        for name, change in changes.items():
            keyword, text = self._change(self._name(name), change)
            clauses.setdefault(keyword, []).append(text)
        return " ".join(f"{keyword} {', '.join(texts)}" for keyword, texts in clauses.items())

    def _change(self, name: str, change: Options) -> tuple[str, str]:
        action = change.get("Action", "PUT")
        if action == "DELETE" and "Value" not in change:
            return "REMOVE", name
        given = change["Value"]
        value = self._value(given)
        if action == "PUT":
            return "SET", f"{name} = {value}"
        if action == "ADD" and self._is_list(given):
            self.values[EMPTY_LIST] = []
            return "SET", f"{name} = list_append(if_not_exists({name}, {EMPTY_LIST}), {value})"
        if action not in {"ADD", "DELETE"}:
            raise ValueError(f"unknown action {action}")
        return action, f"{name} {value}"

    def _is_list(self, value: Any) -> bool:
        return "L" in value if self._is_raw else isinstance(value, list | tuple)

    def _name(self, name: str) -> str:
        placeholder = f"#rv_{len(self.names)}"
        self.names[placeholder] = name
        return placeholder

    def _value(self, value: object) -> str:
        placeholder = f":rv_{len(self.values)}"
        self.values[placeholder] = value
        return placeholder
