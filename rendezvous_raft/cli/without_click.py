"""Reads the options of `run`, and of standalone `init` and `doctor`, without click.

These commands run in the environment of the application, which may have any version of click, or
none. They take the same options as in `run.py`, `init.py` and `doctor.py`, and print the same.
"""
# ruff: noqa: PLC0415 - each command loads only what it needs

from __future__ import annotations

import argparse
import dataclasses
import json
import os
import sys
from collections.abc import Iterable, Sequence
from typing import NoReturn

from rendezvous_raft.admin.failures import Cause, OperationFailed
from rendezvous_raft.cli.launch import DEFAULT_ENDPOINTS, OBSERVE, SETTINGS, NotStarted, launch
from rendezvous_raft.instrument.automatic import RULES_FILE, RULES_VARIABLE
from rendezvous_raft.settings import inputs
from rendezvous_raft.settings.urls import hide_passwords


class _Parser(argparse.ArgumentParser):
    """Has the options that all commands share."""

    def __init__(self, command: str, description: str, usage: str | None = None) -> None:
        super().__init__(f"rendezvous {command}", usage, description, allow_abbrev=False)
        for name, text in SETTINGS.items():
            if name != "region" or command != "init":
                shown = text if command == "run" else argparse.SUPPRESS
                self.add_argument(f"--{name.replace('_', '-')}", help=shown)
        formats = ("table", "plain", "json", "jsonl")
        self.add_argument("-o", "--output", type=str.lower, choices=formats, help="output format")
        self.add_argument("--quiet", action="store_true", help="print no hints")
        self.add_argument("--no-color", action="store_true", help="accepted, as by every command")
        self.set_defaults(output=os.environ.get("RENDEZVOUS_OUTPUT") or None)

    def add_rules(self) -> None:
        default = os.environ.get(RULES_VARIABLE) or RULES_FILE
        text = "which data belongs to which service (default: %(default)s)"
        self.add_argument("--rules", type=inputs.expand_path, default=default, help=text)

    def error(self, message: str) -> NoReturn:
        super().error(hide_passwords(message))  # it may quote a URL in the wrong place


def describe(arguments: Sequence[str]) -> int:
    """Runs `rendezvous --version` or `rendezvous --help`, and returns the exit status."""
    from importlib.metadata import version

    from rendezvous_raft.system.installation import install_command

    if "--version" in arguments:
        sys.stdout.write(f"rendezvous {version('rendezvous-raft')}\n")
        return 0
    parsers = {"init": _init_parser(), "doctor": _doctor_parser(), "run": _run_parser()}
    commands = "".join(f"  {name:<8}{one.description}\n" for name, one in parsers.items())
    sys.stdout.write(
        f"Usage: rendezvous [--version] COMMAND [--help]\n\nCommands:\n{commands}\n"
        f"The commands for a cluster need more packages: {install_command('cli')}\n"
    )
    return 0


def run(arguments: Sequence[str]) -> NoReturn:
    """Runs `rendezvous run`. The arguments are all words of the command line but these two."""
    parser = _run_parser()
    given = parser.parse_args(arguments)
    command = given.command[1:] if given.command[:1] == ["--"] else given.command
    if not command:
        parser.error("name the command that starts the application")
    if not given.endpoints.strip(" ,"):
        parser.error("--endpoints: give at least one HOST:PORT")
    try:
        settings = {name: getattr(given, name) for name in SETTINGS}
        launch(command, given.rules, settings, observe=given.observe)
    except NotStarted as error:
        sys.exit(_fail(given, str(error), error.next_step))


def init(arguments: Sequence[str]) -> int | None:
    """Runs `rendezvous init --standalone`, and returns its exit status. None: no such flag."""
    given = _init_parser().parse_intermixed_args(arguments)
    if not given.standalone:
        return None
    from rendezvous_raft.admin.standalone import set_up

    try:
        done = set_up(
            given.urls,
            service=given.service,
            patterns=given.server,
            apply_schema=given.apply_schema,
            fresh=given.fresh,
        )
    except OperationFailed as error:
        status = 2 if error.cause is Cause.USAGE else 1
        return _fail(given, str(error), error.next_step, error.effect, status)
    rows = [("file", "change"), *done.changes.items()]
    _print(given, done.changes, rows, (f"{name}: {change}" for name, change in rows[1:]))
    if not given.quiet:
        sys.stderr.write("".join(f"{note}\n" for note in done.notes))
    return 0


def doctor(arguments: Sequence[str]) -> int | None:
    """Runs `rendezvous doctor`, and returns its exit status. None: the rules need a cluster."""
    from rendezvous_raft.admin.findings import as_lines
    from rendezvous_raft.admin.rules import is_standalone
    from rendezvous_raft.admin.servers import parse_servers
    from rendezvous_raft.admin.standalone import diagnose

    parser = _doctor_parser()
    given = parser.parse_intermixed_args(arguments)
    if given.config or not is_standalone(given.rules, default=bool(given.urls)):
        return None
    try:
        urls = [*given.primary, *given.urls]
        servers = parse_servers(urls) if urls else []
    except ValueError as error:
        return _fail(given, str(error), "correct that, and run the command again")
    findings = diagnose(given.rules, servers, given.timeout)
    rows = [("result", "subject", "detail", "next"), *map(dataclasses.astuple, findings)]
    _print(given, list(map(dataclasses.asdict, findings)), rows, as_lines(findings))
    return int(any(one.result == "failed" for one in findings))


def _run_parser() -> _Parser:
    parser = _Parser(
        "run",
        "Run an application whose writes are tracked, and whose reads wait.",
        "%(prog)s [OPTIONS] COMMAND...",
    )
    parser.add_rules()
    parser.add_argument("--observe", action="store_true", help=OBSERVE)
    parser.add_argument(
        "command", nargs=argparse.REMAINDER, metavar="COMMAND", help="starts the application"
    )
    parser.set_defaults(endpoints=os.environ.get("RENDEZVOUS_ENDPOINTS") or DEFAULT_ENDPOINTS)
    return parser


def _init_parser() -> _Parser:
    parser = _Parser("init", f"Write {RULES_FILE} for a database and its replicas.")
    add = parser.add_argument
    add("urls", nargs="+", metavar="URL", help="the primary, and then any replicas")
    for flag, text in {
        "standalone": "use no cluster; without this flag, the command needs the extra `monitor`",
        "apply-schema": "also create the table or index of the markers on the primary",
        "fresh": "let each request see all earlier commits, for a round trip to the primary",
        "cookie": "has no effect: new rules turn on the browser cookie",
    }.items():
        variable = f"RENDEZVOUS_INIT_{flag.upper().replace('-', '_')}"
        is_on = inputs.is_switched_on(variable, os.environ)
        add(f"--{flag}", action="store_true", default=is_on, help=text)
    add("--service", metavar="NAME", help="name of the service (default: the database's)")
    add(
        "--server",
        action="extend",
        type=lambda text: inputs.parse_list(text) or [text],
        default=os.environ.get("RENDEZVOUS_INIT_PATTERNS", "").split(),
        metavar="HOST:PORT/DATABASE",
        help="the servers as the application addresses them, with * and ?; repeatable",
    )
    parser.set_defaults(service=os.environ.get("RENDEZVOUS_INIT_SERVICE"))
    return parser


def _doctor_parser() -> _Parser:
    parser = _Parser("doctor", "Check standalone rules, and send a marker to each replica.")
    parser.add_rules()
    add = parser.add_argument
    add("urls", nargs="*", metavar="URL", help="the primary, and then its replicas")
    add("-c", "--config", help=argparse.SUPPRESS)
    add("--primary", action="append", default=[], help=argparse.SUPPRESS)
    add(
        "--timeout",
        type=duration,
        default=os.environ.get("RENDEZVOUS_DOCTOR_TIMEOUT") or "10s",
        help="time for each replica (default: %(default)s)",
    )
    return parser


def duration(text: str) -> float:
    """Returns the seconds of an option. argparse shows the name of this function in its error."""
    return inputs.parse_seconds(text)


def _print(
    given: argparse.Namespace, answer: object, rows: Iterable[Sequence[str]], text: Iterable[str]
) -> None:
    """Prints an answer in the formats of `output.py`."""
    match given.output or ("table" if sys.stdout.isatty() else "plain"):
        case "json":
            lines = [json.dumps(answer, indent=2, ensure_ascii=False)]
        case "jsonl":
            values = answer if isinstance(answer, list) else [answer]
            lines = [json.dumps(one, ensure_ascii=False) for one in values]
        case "plain":
            lines = ["\t".join(" ".join(cell.split()) or "-" for cell in row) for row in rows]
        case _:
            lines = list(text)
    sys.stdout.write("".join(f"{line}\n" for line in lines))
    sys.stdout.flush()


def _fail(
    given: argparse.Namespace,
    message: str,
    next_step: str,
    effect: str = "nothing was changed",
    status: int = 2,
) -> int:
    """Prints an error as `session.py` does, and returns the exit status."""
    advice = {"effect": effect, "next": next_step}
    if given.output in {"json", "jsonl"}:
        fields = {"code": "failed", "message": message, "definite": True, "details": {}}
        sys.stderr.write(json.dumps({"error": fields | advice}, ensure_ascii=False) + "\n")
    else:
        lines = {"error": message, **advice}
        sys.stderr.write("".join(f"{label}: {text}\n" for label, text in lines.items()))
    return status
