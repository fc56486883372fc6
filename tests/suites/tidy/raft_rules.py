"""The rule that only the Raft rules change their own state.

It recognises that state by the names `raft` and `journal`, by annotations and by constructors, and
follows it through attributes, subscripts, variables and loops. Tests may arrange any state.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from functools import cache

from tidy.tree import PACKAGE, ROOT, Finding, Source, Tree

RULES = f"{PACKAGE}/cluster/replication/raft/rules"
RAFT, PART = "the rules", "a part of their state"
BY_NAME = {"raft": RAFT, "journal": PART}
NOT_STATE = {"host", "links", "clock", "rng"}
ONLY_CACHES = {"durable_index"}
CONTAINER_CHANGES = {
    *("add", "append", "appendleft", "clear", "discard", "extend", "insert", "pop", "popitem"),
    *("popleft", "remove", "reverse", "setdefault", "sort", "update"),
    *("__setitem__", "__delitem__", "__setattr__"),
}


def raft_state(tree: Tree) -> Iterator[Finding]:
    """Only `replication/raft/rules/` changes the state of `Raft`. Others call its methods."""
    for source in tree.python(PACKAGE, "chaos", "scripts"):
        if not source.within(RULES) and re.search(r"\b_?(raft|Raft|journal)\b", source.text):
            for line in sorted(set(_changing_lines(source))):
                yield Finding(source.path, line, "changes the state of the Raft rules")


def _changing_lines(source: Source) -> Iterator[int]:
    """Yields the number of each line of a file that changes the state of the rules."""
    classes = {
        alias.asname or alias.name: RAFT if alias.name == "Raft" else PART
        for node in source.nodes
        if isinstance(node, ast.ImportFrom) and ".raft.rules" in (node.module or "")
        for alias in node.names
    }
    functions = [n for n in source.nodes if isinstance(n, ast.FunctionDef | ast.AsyncFunctionDef)]
    fields: dict[str, str] = {}
    for scope in [source.syntax, *functions]:
        names, nodes = _Names(classes, fields), list(ast.walk(scope))
        if scope is not source.syntax:
            for node in nodes * 2:  # a variable may depend on one that the walk reaches later
                names.learn(node)
        fields = {name: kind for name, kind in names.known.items() if name.startswith("self.")}
        yield from (node.lineno for node in nodes if names.changes_state(node))


class _Names:
    """The variables of one function, and the fields of `self`, that refer to the rules' state."""

    def __init__(self, classes: dict[str, str], fields: dict[str, str]) -> None:
        self.classes, self.known = classes, dict(fields)

    def changes_state(self, node: ast.AST) -> bool:
        """Returns whether a node assigns to the state, deletes from it, or calls a mutator."""
        match node:
            case ast.Attribute(owner, ctx=context) | ast.Subscript(owner, ctx=context):
                return not isinstance(context, ast.Load) and bool(self.kind(owner))
            case ast.Call(ast.Name("setattr" | "delattr"), [owner, *_]):
                return bool(self.kind(owner))
            case ast.Call(ast.Attribute(owner, method)):
                return method in _changing_methods() and self.kind(owner) == PART
            case ast.AugAssign(ast.Name() as owner, ast.BitOr(), ast.Dict()):
                return bool(self.kind(owner))
        return False

    def kind(self, node: ast.AST) -> str | None:
        """Returns `RAFT` or `PART` if an expression refers to the rules or their state."""
        found = None
        match node:
            case ast.Name(name):
                found = self.known.get(name) or BY_NAME.get(name)
            case ast.Attribute(owner, name) if name not in NOT_STATE:
                found = self.known.get(ast.unparse(node)) or BY_NAME.get(name.lstrip("_"))
                found = found or (self.kind(owner) and PART)
            case (
                ast.Subscript(owner)
                | ast.Call(ast.Attribute(owner, "get" | "values" | "items"))
                | ast.Call(
                    ast.Name("vars" | "getattr" | "next" | "iter" | "min" | "max"), [owner, *_]
                )
            ):
                found = self.kind(owner) and PART
            case ast.Call(ast.Name("cast"), [_, value]) | ast.NamedExpr(_, value):
                found = self.kind(value)
            case ast.Call(ast.Name(name)):
                found = self.classes.get(name)
            case ast.IfExp(_, one, other) | ast.BoolOp(_, [one, *_, other]):
                found = self.kind(one) or self.kind(other)
        return found

    def learn(self, node: ast.AST) -> None:
        """Notes the variables that an argument, an assignment or a loop binds to the state."""
        match node:
            case ast.arg(name, annotation) if annotation:
                self._bind(ast.Name(name), self._annotated(annotation))
            case ast.AnnAssign(target, annotation, value):
                self._bind(target, self._annotated(annotation) or (value and self.kind(value)))
            case ast.Assign([ast.Tuple(targets)], ast.Tuple(values)):
                for target, value in zip(targets, values, strict=False):
                    self._bind(target, self.kind(value))
            case ast.Assign(targets, value):
                self._bind(ast.Tuple(targets), self.kind(value))
            case ast.NamedExpr(target, value):
                self._bind(target, self.kind(value))
            case ast.For(target, values) | ast.comprehension(target, values):
                copied = values.args if isinstance(values, ast.Call) else []  # as by `sorted`
                self._bind(target, PART if any(map(self.kind, [values, *copied])) else None)

    def _annotated(self, annotation: ast.AST) -> str | None:
        return self.classes.get(ast.unparse(annotation).removesuffix(" | None"))

    def _bind(self, target: ast.AST, kind: str | None) -> None:
        if isinstance(target, ast.Tuple):
            for element in target.elts:
                self._bind(element, kind)
        elif kind:
            self.known[ast.unparse(target)] = kind


@cache
def _changing_methods() -> set[str]:
    """Returns the names of the methods that change a container, or an object of the rules."""
    methods = [
        node
        for file in (ROOT / RULES).glob("*.py")
        if file.name != "raft.py"  # its methods are the transitions
        for node in ast.walk(ast.parse(file.read_text()))
        if isinstance(node, ast.FunctionDef) and node.name not in ONLY_CACHES
    ]
    names = set(CONTAINER_CHANGES)
    while more := {one.name for one in methods if _changes_self(one, names)} - names:
        names |= more
    return names


def _changes_self(method: ast.FunctionDef, changing: set[str]) -> bool:
    return any(
        (not isinstance(node.ctx, ast.Load) or getattr(node, "attr", "") in changing)
        and ast.unparse(node).startswith("self.")
        for node in ast.walk(method)
        if isinstance(node, ast.Attribute | ast.Subscript)
    )
