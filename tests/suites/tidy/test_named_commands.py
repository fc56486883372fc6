"""Each command that a page, a message or a deployed file names exists, and takes its options."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from functools import cache

import click
import pytest

from rendezvous_raft.operations.cli.app import app

from .tree import Source, Tree

PROGRAM = re.compile(r"(?:(?<![\w/.=:-])|(?<=bin/))(?:rendezvous|rvz) +(?=[a-z-])")
COMMAND_POSITION = re.compile(r"(^|[`'\"|&;=$]|\$\(|: |-- |bin/|\b(env|exec|sudo) ) *$")
"""What precedes a program. Elsewhere, the word may be the name of a release or of a user."""
SPAN = re.compile(r"(?<!`)`([^`\n]+(?:\n[^`\n]+)?)`(?!`)")
WORD = re.compile(r"""\s*((?:"[^"\n]*"|'[^'\n]*'|\$\([^)]*\)|\{\{.*?}}|[^\s`'"|&;()#<>\\])+)""")
PLAIN = re.compile(r"[a-z][a-z0-9-]*")
VALUE = "VALUE"
"""Stands for whatever a program inserts into a text."""


@cache
def subcommand(group: click.Group, name: str) -> click.Command | None:
    return group.get_command(click.Context(group), name)


def mistake_in(words: list[str]) -> str:
    """Returns what the command line would refuse. Values and arguments may be left out."""
    command, rest = app, iter(words)
    for word in rest:
        flag, has_value, _ = word.strip("[],.:").partition("=")
        arguments = [one for one in command.params if isinstance(one, click.Argument)]
        if word == "--":
            break
        if re.match(r"--?[a-z]", flag) and VALUE not in flag:
            known = {name: one for one in command.params for name in one.opts + one.secondary_opts}
            if flag not in {*known, "-h", "--help"}:
                return f"{command.name} has no option {flag}"
            if flag in known and not (known[flag].is_flag or has_value):
                next(rest, "")
        elif not PLAIN.fullmatch(flag):
            if isinstance(command, click.Group) or command is subcommand(app, "run"):
                break
        elif isinstance(command, click.Group):
            if not (inner := subcommand(command, flag)):
                return f"{command.name} has no command {flag}"
            command = inner
        elif not arguments:
            return f"{command.name} takes no argument, such as {flag}"
        elif command is subcommand(app, "run"):
            break  # The application's own command line follows.
        if word[-1] in ",.:":
            break  # The sentence continues.
    return ""


def texts_of(source: Source) -> Iterator[str]:
    if not source.is_python:
        text = re.sub(r"""["'`]\s*\+\s*["'`]""", "", source.text)  # JavaScript joins strings so.
        yield text.replace("\\n", "\n") if source.path.endswith((".json", ".js")) else text
        yield from (one.replace(",", "") for one in re.findall(r"\[(rendezvous,.*)]", text))
        return
    yield "\n".join(re.findall(r"(?m)(?:^| )# (.*)", source.text))
    joined = [one for one in source.nodes if isinstance(one, ast.JoinedStr)]
    parts = {part for one in joined for part in one.values}
    for node in source.nodes:
        if isinstance(node, ast.JoinedStr):
            yield "".join(map(literal, node.values))
        elif isinstance(node, ast.Constant) and node not in parts:
            yield literal(node)
        elif isinstance(node, ast.List | ast.Tuple):
            words = [literal(one) for one in node.elts]
            if "rendezvous" in words[:-1] and words[0] in {"rendezvous", VALUE}:
                line = words[words.index("rendezvous") :]
                yield " ".join(line) * (line[1] in app.list_commands(click.Context(app)))


def literal(node: ast.AST) -> str:
    return node.value if isinstance(node, ast.Constant) and isinstance(node.value, str) else VALUE


def commands_in(text: str) -> Iterator[list[str]]:
    """Yields the words after the program's name. A code span may leave that name out."""
    text = re.sub(r"\\\n", " ", text)
    text = SPAN.sub(lambda span: re.sub(r"\s*\n[\s#]*", " ", span[0]), text)
    for span in SPAN.findall(text):
        first, second, *_ = (*span.split(), "", "")
        if command := PLAIN.fullmatch(first) and subcommand(app, first):
            is_group = isinstance(command, click.Group)
            if second.startswith("--") or (is_group and PLAIN.fullmatch(second)):
                yield words_of(span)
    for line in text.splitlines():
        for found in PROGRAM.finditer(line):
            words = words_of(line[found.end() :])
            if words and (
                COMMAND_POSITION.search(line[: found.start()]) or subcommand(app, words[0])
            ):
                yield words


def words_of(line: str) -> list[str]:
    """Returns the words up to the end of the command. Two spaces begin a description."""
    words, place, line = [], 0, re.sub(r"  +(?=[A-Za-z]).*", "", line)
    while found := WORD.match(line, place):
        words.append(found[1])
        place = found.end()
    return words


def mistakes_of(source: Source) -> list[str]:
    """Returns a text for each command, which is empty if the command is right."""
    return [
        mistake and f"{source.path}: `{' '.join(words)}`: {mistake}"
        for text in texts_of(source)
        if "`" in text or "rendezvous " in text or "rvz " in text
        for words in commands_in(text)
        for mistake in [mistake_in(words)]
    ]


def test_all_named_commands_exist():
    checked = []
    for source in Tree.read().sources:
        if source.path == "CHANGELOG.md":  # Older releases had other commands.
            checked += mistakes_of(Source(source.path, source.text.split("\n## ")[1]))
        elif not source.within("tests") or source.path.endswith(".md"):
            checked += mistakes_of(source)
    assert not any(checked), "\n".join(filter(None, checked))
    assert len(checked) > 800


@pytest.mark.parametrize(
    ("path", "text"),
    [
        ("page.md", "See [`rendezvous request explain`](explain.md)."),
        ("page.md", "Then `request describe` fails."),
        ("page.md", "Run `doctor --replica URL`."),
        ("page.md", "```\nrendezvous explain r1\n```"),
        ("page.md", "```\nrendezvous gateway run\n```"),
        ("page.md", "```\nkubectl exec a -- rendezvous -o json check health \\\n  --wrong\n```"),
        ("alerts.yml", "description: >\n  Run `rendezvous cluster\n  state`."),
        ("pod.yaml", "command: [rendezvous, run, --wrong, python]"),
        ("console.js", 'const advice = "Run rendezvous monitor " +\n "start";'),
        ("advice.py", 'advice = (f"run `rendezvous request show {one}"\n " --wrong`")'),
        ("advice.py", 'run(["rendezvous", "shard", "delete", name])'),
    ],
)
def test_a_wrong_command_is_found(path, text):
    assert any(mistakes_of(Source(path, text)))
