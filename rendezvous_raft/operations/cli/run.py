"""`rendezvous run`: runs an application with instrumented libraries.

All that this process loads delays the application's start. So it loads the instrumentors only if a
quick check doubts the rules. If the application runs in this Python environment, its first process
makes even that check, because it needs the classes of the rules anyway. In case of doubt, that
process runs this command again (`instrument/automatic.py`).
"""
# ruff: noqa: PLC0415 - only mistakes, `--observe` and `--metrics` need these modules

from __future__ import annotations

import os
import signal
from contextlib import suppress
from typing import NoReturn

from rendezvous_raft.base.settings import inputs
from rendezvous_raft.errors import InvalidArgument
from rendezvous_raft.instrument.rules_file import (
    METRICS_VARIABLE,
    RULES_FILE,
    RULES_VARIABLE,
    UNCHECKED_VARIABLE,
    is_faultless,
)
from rendezvous_raft.operations.admin.failures import Cause, OperationFailed
from rendezvous_raft.operations.cli.declaration import Command, parameter
from rendezvous_raft.operations.cli.launch import (
    environment_for,
    is_stream,
    metrics_address,
    starts_this_python,
)
from rendezvous_raft.operations.cli.parameters import CONNECTION_OPTIONS, examples
from rendezvous_raft.protocol.off_switch import is_disabled


class Run(Command):
    """Run a Python application with read-your-writes consistency.

    The application needs no code changes. For the databases in the rules file, a read waits until
    the replica has the request's writes, or falls back to the primary. This includes writes of the
    services that called this one. With `standalone = true` in the rules file, no cluster is needed.
    docs/instrumentation.md describes the rules.

    With the variable RENDEZVOUS_DISABLED=true, the application runs without Rendezvous.
    """

    epilog = examples(
        "rendezvous run python app.py",
        "rendezvous run --observe gunicorn app:app",
        "rendezvous run --metrics 9464 gunicorn --workers 4 app:app",
        "rendezvous run --rules rules.toml --region eu gunicorn app:app",
    )
    rules: str = parameter(
        "--rules",
        f"File that says which data belongs to which service (TOML).  [default: {RULES_FILE}]",
        kind="file",
        default=RULES_FILE,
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
    metrics: str | None = parameter(
        "--metrics",
        "Serve the metrics of all workers for Prometheus, on loopback unless you name a host.",
        "[HOST:]PORT",
        variable=METRICS_VARIABLE,
    )
    command: tuple[str, ...] = parameter(metavar="COMMAND...", kind="rest", repeats=True)

    def execute(self) -> NoReturn:
        """Replaces this process by the application. To observe, it replaces a child instead."""
        if is_disabled():
            self._become_application(dict(os.environ))
        if is_stream(self.rules):
            raise OperationFailed(
                f"{self.rules}: is a pipe, a device or a file descriptor. Each process of the"
                " application reads the rules again, and would find none there",
                next_step="save the rules in a regular file, and give its path to --rules",
                cause=Cause.USAGE,
            )
        address = self._take_metrics_address()
        observes = self.observe or inputs.is_switched_on(inputs.PREFIX + "OBSERVE", os.environ)
        settings = {"endpoints": inputs.DEFAULT_ENDPOINTS} | self.given
        variables = {
            inputs.PREFIX + name.upper(): settings.get(name)
            for name in (*CONNECTION_OPTIONS, "region")
        }
        is_doubted = bool(os.environ.pop(UNCHECKED_VARIABLE, ""))
        may_defer = not (is_doubted or observes) and os.path.isfile(self.rules)  # noqa: PTH113
        if may_defer and starts_this_python(self.command):
            variables[UNCHECKED_VARIABLE] = self.rules
        elif not is_faultless(self.rules):
            self._check_rules()
        environment = environment_for(self.rules, variables)
        if address:
            from rendezvous_raft.operations.cli.exporter import start_exporter

            environment |= start_exporter(*address)
        if observes:
            from shutil import which

            from rendezvous_raft.operations.cli.observe import fork_observed

            if which(self.command[0]):  # For a command that cannot be run, there is no summary.
                environment |= fork_observed()
        self._become_application(environment)

    def _take_metrics_address(self) -> tuple[str, int] | None:
        """Returns the address, and removes its variables: a nested `run` adds to these metrics."""
        for variable in (METRICS_VARIABLE, inputs.PREFIX + "RUN_METRICS"):
            os.environ.pop(variable, None)
        with suppress(ValueError):
            if not inputs.parse_bool(self.metrics or "off"):
                return None
        try:
            return metrics_address(self.metrics or "")
        except ValueError as error:
            raise OperationFailed(
                f"the address of the metrics {error}, not {self.metrics!r}",
                next_step=f"correct --metrics or {METRICS_VARIABLE}",
                cause=Cause.USAGE,
            ) from None

    def _become_application(self, environment: dict[str, str]) -> NoReturn:
        program = self.command[0]
        # Python ignores these signals, and a shell script would inherit that.
        for number in (signal.SIGPIPE, signal.SIGXFSZ):
            signal.signal(number, lambda *_: None)  # `exec` resets a handler to the default.
        try:
            os.execvpe(program, self.command, environment)  # noqa: S606 - the user asks for it
        except (OSError, ValueError) as error:  # the latter for an empty name
            next_step = "check the command after the options"
            if program.endswith(".py"):
                next_step = f"name the interpreter too: rendezvous run python {program}"
            raise OperationFailed(
                f"{program}: {error.strerror}"
                if isinstance(error, OSError)
                else "the command is empty",
                next_step=next_step,
                cause=Cause.USAGE,
            ) from None

    def _check_rules(self) -> None:
        """Loads the rules as the application will, which logs their warnings."""
        from pathlib import Path

        from rendezvous_raft.instrument.automatic import load_rules

        try:
            load_rules(Path(self.rules))
        except InvalidArgument as error:
            new = "run `rendezvous init --standalone --apply-schema PRIMARY_URL`, or give --rules"
            next_step = "correct the file" if os.path.lexists(self.rules) else new
            raise OperationFailed(error.message, next_step=next_step, cause=Cause.USAGE) from None
