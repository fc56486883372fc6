"""The entry point of `rendezvous`, `rvz` and `python -m rendezvous_raft`.

This module needs no other package. If the command needs one that is not installed, it says which
extra to install.
"""

from __future__ import annotations

import gc
import os
import re
import sys
from importlib import import_module
from itertools import pairwise

from rendezvous_raft.base.settings.inputs import find_keyword, read_text
from rendezvous_raft.protocol import off_switch

EXTRAS = {
    "bench": "all",
    "branch": "cli",
    "service": "cli",
    "cert": "cli,tls",
    "check": "cli",
    "cluster": "cli",
    "debug": "cli",
    "demo": "demo",
    "dev": "server,redis",
    "doctor": "",
    "gateway": "server",
    "init": "monitor",
    "monitor": "monitor",
    "replicate": "server",
    "request": "cli",
    "run": "",
    "scale": "monitor",
    "server": "server",
    "shard": "cli",
    "snapshot": "cli",
    "version": "cli",
    "wal": "server",
    "watch": "cli",
}
"""The extra that each command needs."""
WITHOUT_EXTRAS = {
    "": "`init --standalone`, `doctor` and `run` work without it",
    "init": "with --standalone, it needs no further package",
}
"""What works without an extra, by the command that has asked for one."""
WITHOUT_CLICK = ("init", "doctor", "run")
"""The commands of `cli/parser.py`. All others need click."""
ON_FILES = {
    ("cluster", "create"),
    ("cluster", "recover"),
    ("snapshot", "inspect"),
    ("snapshot", "restore"),
}
"""Subcommands that read or write the files of a node, and so need the extra `server`."""
CLICK_MIN = (8, 4)
"""The version that the extra `cli` asks for. An application may have installed an older one."""
OPTIONS_WITH_VALUES = {"-o", "--output", "--endpoints", "--tls-ca", "--tls-cert", "--tls-key"}
"""Those that can stand before the command."""


def main() -> None:
    """Runs the command line."""
    command, arguments = _split(sys.argv[1:])
    if command != "run":
        off_switch.ignore_variable()
    try:
        if command in WITHOUT_CLICK:
            sys.exit(_execute(command, arguments))
        if not _has_click():
            if not command and {"-h", "--help", "--version"} & {*arguments}:
                from rendezvous_raft.operations.cli.parser import describe  # noqa: PLC0415

                sys.exit(describe(WITHOUT_CLICK, arguments))
            package = "click {}.{} or newer".format(*CLICK_MIN)
            sys.exit(_advice(package, command, _extras("click", command, arguments)))
        from rendezvous_raft.operations.cli import app  # noqa: PLC0415 - needs an extra

        app.main()
    except ModuleNotFoundError as error:
        module = (error.name or "").partition(".")[0]
        if module in {"", "rendezvous_raft"} or module in sys.stdlib_module_names:
            raise
        sys.exit(_advice(module, command, _extras(module, command, arguments)))


def _execute(command: str, arguments: list[str]) -> int:
    """Runs a command that needs no click, and returns its exit status."""
    if command == "run":
        gc.disable()  # the application replaces this process, so its garbage does not matter
    try:
        from rendezvous_raft.operations.cli.parser import execute  # noqa: PLC0415

        return execute(command, arguments)
    except KeyboardInterrupt:
        return 130
    except BrokenPipeError:  # The reader has left, as `head` does. The exit must not flush again.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 1


def _split(words: list[str]) -> tuple[str, list[str]]:
    """Returns the name of the command, and all other words."""
    place = 0
    while place < len(words) and words[place].startswith("-"):
        place += 2 if words[place] in OPTIONS_WITH_VALUES else 1
    return "".join(words[place : place + 1]), words[:place] + words[place + 1 :]


def _has_click() -> bool:
    """Returns whether click is usable."""
    from importlib.metadata import PackageNotFoundError, version  # noqa: PLC0415 - loads slowly

    try:
        import_module("click.core")  # another module may have the name `click`
        return tuple(map(int, re.findall(r"\d+", version("click")))) >= CLICK_MIN
    except PackageNotFoundError:  # a bundled copy, whose version nobody can tell
        return True
    except Exception:  # noqa: BLE001 - a damaged installation counts as none
        return False


def _extras(module: str, command: str, arguments: list[str]) -> str:
    """Returns all extras that a command line needs, so that one installation is enough."""
    from rendezvous_raft.base.settings.datastores import DATASTORES  # noqa: PLC0415

    extra = EXTRAS.get(command) or "cli"
    if any((command, word) in ON_FILES for word in arguments):
        extra = "server"
    words: list[str] = []
    if command in {"monitor", "demo", "init"}:
        words += (re.split("[:+]", word)[0].rpartition("=")[2] for word in arguments)
    if command in {"monitor", "dev"}:
        words += _kinds_in_settings(arguments)
    named = {find_keyword(word, DATASTORES) for word in words}
    drivers = {
        one.extra
        for kind, one in DATASTORES.items()
        if named & {kind, *one.schemes} or module in one.drivers
    }
    return ",".join(dict.fromkeys([*extra.split(","), *sorted(filter(None, drivers))]))


def _kinds_in_settings(arguments: list[str]) -> list[str]:
    """Returns the kinds of datastores in the monitors' settings."""
    file = ""
    for option, value in pairwise(part for word in arguments for part in word.split("=", 1)):
        if option in {"-c", "--config", "--monitors"}:
            file = value
    try:
        text = read_text(file)
    except (OSError, ValueError):
        return []  # the command reports that, once it can run
    return re.findall(r"""(?im)^[^#\n]*?\bkind\s*=\s*["'](\w+)""", text)


def _advice(package: str, command: str, extras: str) -> str:
    """Returns the error message for a missing package."""
    from rendezvous_raft.base.system.installation import (  # noqa: PLC0415 - loads slowly
        install_command,
    )

    hint = f"; {WITHOUT_EXTRAS[command]}" if command in WITHOUT_EXTRAS else ""
    return (
        f"error: this command needs the package {package}, which is not installed{hint}\n"
        "effect: nothing was changed\n"
        f"next: {install_command(extras)}"
    )


if __name__ == "__main__":
    main()
