"""`rendezvous run`: runs an application with instrumented libraries."""

from __future__ import annotations

import os
import shutil
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import NoReturn

from rendezvous_raft.admin.failures import Cause, OperationFailed
from rendezvous_raft.cli.declaration import Command, parameter
from rendezvous_raft.cli.launch import environment_for, is_stream
from rendezvous_raft.cli.observe import fork_observed
from rendezvous_raft.cli.session import Session, examples
from rendezvous_raft.errors import InvalidArgument
from rendezvous_raft.instrument.automatic import RULES_FILE, RULES_VARIABLE, load_rules
from rendezvous_raft.settings import inputs
from rendezvous_raft.tracking import observations


@dataclass(frozen=True)
class Run(Command):
    """Run a Python application with read-your-writes consistency.

    The application needs no code changes. For the databases in the rules file, a read waits until
    the replica has the request's writes, or falls back to the primary. This includes writes of the
    services that called this one. With `standalone = true` in the rules file, no cluster is needed.
    docs/instrumentation.md describes the rules.
    """

    epilog = examples(
        "rendezvous run python app.py",
        "rendezvous run --observe gunicorn app:app",
        "rendezvous run --rules rules.toml --region eu gunicorn app:app",
    )
    rules: Path = parameter(  # noqa: RUF009 - it returns a field
        "--rules",
        f"File that says which data belongs to which service (TOML).  [default: {RULES_FILE}]",
        kind="file",
        default=Path(RULES_FILE),
        variable=RULES_VARIABLE,
    )
    region: str | None = parameter(
        "--region", "Region of the application.", "NAME", variable="RENDEZVOUS_REGION"
    )
    observe: bool = parameter(
        "--observe",
        "Only count and log the stale reads, without delaying them, and print a summary at exit.",
        kind="switch",
    )
    command: tuple[str, ...] = parameter(metavar="COMMAND...", kind="rest", repeats=True)

    def execute(self, session: Session) -> NoReturn:
        """Replaces this process by the application. To observe, it replaces a child instead."""
        if is_stream(str(self.rules)):
            raise OperationFailed(
                f"{self.rules}: is a pipe, a device or a file descriptor. Each process of the"
                " application reads the rules again, and would find none there",
                next_step="save the rules in a regular file, and give its path to --rules",
                cause=Cause.USAGE,
            )
        try:
            load_rules(self.rules)
        except InvalidArgument as error:
            new = "run `rendezvous init --standalone --apply-schema PRIMARY_URL`, or give --rules"
            next_step = "correct the file" if os.path.lexists(self.rules) else new
            raise OperationFailed(error.message, next_step=next_step, cause=Cause.USAGE) from None
        settings = {"endpoints": session.endpoints, "region": self.region, **asdict(session.tls)}
        variables = {inputs.PREFIX + name.upper(): value for name, value in settings.items()}
        environment = environment_for(str(self.rules), variables)
        program = self.command[0]
        # For a command that cannot be run, there is an error and no summary.
        if (self.observe or observations.is_on()) and shutil.which(program):
            environment |= fork_observed()
        try:
            os.execvpe(program, self.command, environment)  # noqa: S606 - the user asks for it
        except (OSError, ValueError) as error:  # the latter for an empty name
            raise OperationFailed(
                f"{program}: {error.strerror}"
                if isinstance(error, OSError)
                else "the command is empty",
                next_step="check the command after the options",
                cause=Cause.USAGE,
            ) from None
