"""Starts the application of `rendezvous run`, with only the packages of the SDK.

This command runs in the environment of the application, which may have any version of click, or
none. Where the other commands cannot run, `without_click.py` reads the options of `run.py`.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import NoReturn

from rendezvous_raft.errors import InvalidArgument

STARTUP = "rendezvous_raft.instrument.startup.sitecustomize"
"""The module that instruments each Python process of the application."""
DEFAULT_ENDPOINTS = "127.0.0.1:7600"
SETTINGS = {
    "region": "region of the application",
    "endpoints": f"nodes to connect to, nearest first (default: {DEFAULT_ENDPOINTS})",
    "tls_ca": "connect with TLS and trust these authorities (PEM)",
    "tls_cert": "client certificate (PEM)",
    "tls_key": "private key of the client certificate (PEM)",
}
"""The options that become variables of the application, with their help."""
OBSERVE = "only count and log the stale reads, without delaying them, and print a summary at exit"


class NotStarted(Exception):
    """The application was not started."""

    def __init__(self, message: str, *, next_step: str) -> None:
        super().__init__(message)
        self.next_step = next_step


def launch(
    command: Sequence[str],
    rules: Path,
    settings: Mapping[str, str | None],
    *,
    observe: bool = False,
) -> NoReturn:
    """Replaces this process by an instrumented application. `settings` are those of its client.

    To observe, this process stays, and the application replaces its child.

    Raises:
        NotStarted: The rules have a mistake, or the command cannot be run.
    """
    from rendezvous_raft.cli.observe import fork_observed  # noqa: PLC0415 - these load slowly
    from rendezvous_raft.instrument import automatic  # noqa: PLC0415
    from rendezvous_raft.tracking import observations  # noqa: PLC0415

    rules = rules.expanduser()
    try:
        automatic.load_rules(rules)
    except InvalidArgument as error:
        create = "run `rendezvous init --standalone --apply-schema PRIMARY_URL`, or give --rules"
        next_step = "correct the file" if os.path.lexists(rules) else create
        raise NotStarted(error.message, next_step=next_step) from None
    path = [_startup(), os.environ.get("PYTHONPATH")]
    environment = {
        **os.environ,
        **{f"RENDEZVOUS_{name.upper()}": value for name, value in settings.items() if value},
        "RENDEZVOUS_AUTO": "1",
        automatic.RULES_VARIABLE: str(rules.absolute()),
        "PYTHONPATH": os.pathsep.join(filter(None, path)),
    }
    # For a command that cannot be run, there is an error and no summary.
    if (observe or observations.is_on()) and shutil.which(command[0]):
        environment |= fork_observed()
    try:
        os.execvpe(command[0], list(command), environment)  # noqa: S606 - the user asks for it
    except OSError as error:
        raise NotStarted(
            f"{command[0]}: {error.strerror}", next_step="check the command after the options"
        ) from None


def _startup() -> str:
    spec = find_spec(STARTUP)
    assert spec is not None  # noqa: S101 - for the type checker
    assert spec.origin is not None  # noqa: S101
    return str(Path(spec.origin).parent)
