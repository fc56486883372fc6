"""The root command `rendezvous`: its table of commands, and `rendezvous version`.

A command's module is imported only when the command is used, so `rendezvous --help` stays fast.
"""

from __future__ import annotations

import importlib
import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import click

from rendezvous_raft.base.settings import inputs
from rendezvous_raft.base.settings.urls import hide_passwords
from rendezvous_raft.base.system.manual import locate
from rendezvous_raft.operations.cli import parser
from rendezvous_raft.operations.cli.declaration import Command
from rendezvous_raft.operations.cli.flags import accept_spellings, variables_of
from rendezvous_raft.operations.cli.invocation import (
    ARGUMENTS,
    for_click,
    output_options,
    session_of,
    shared_options,
)
from rendezvous_raft.operations.cli.output import Table, with_cited_files
from rendezvous_raft.operations.cli.parameters import examples
from rendezvous_raft.operations.cli.session import ExitCode, Session


@dataclass(frozen=True, slots=True)
class LazyCommand:
    """A command that is imported on first use."""

    name: str
    target: str
    """`module:attribute` of the click command or the `Command`, inside this package."""
    section: str
    """Heading in the list of commands."""
    summary: str
    """Text in the list of commands."""


_PROTECT = "Protect an application"
_TRY = "Try it on this machine"
_RUN = "Run a cluster"
_OPERATE = "Operate a cluster"
_USE = "Requests and branches"
_OTHER = "Other"

COMMANDS = (
    LazyCommand(
        "init",
        "rendezvous_raft.operations.cli.init:Init",
        _PROTECT,
        "Write the settings for your database and its replicas.",
    ),
    LazyCommand(
        "run",
        "rendezvous_raft.operations.cli.run:Run",
        _PROTECT,
        "Run a Python application with read-your-writes consistency.",
    ),
    LazyCommand(
        "doctor",
        "rendezvous_raft.operations.cli.doctor:Doctor",
        _PROTECT,
        "Test the set-up from write to read, and report what is missing.",
    ),
    LazyCommand(
        "demo",
        "rendezvous_raft.lab.commands.demo:demo",
        _TRY,
        "Show the inconsistent reads that Rendezvous prevents.",
    ),
    LazyCommand(
        "dev",
        "rendezvous_raft.operations.cli.dev:dev",
        _TRY,
        "Run a development cluster on this machine.",
    ),
    LazyCommand(
        "server",
        "rendezvous_raft.operations.cli.server:server",
        _RUN,
        "Run a node, or recover one whose files are damaged.",
    ),
    LazyCommand(
        "monitor",
        "rendezvous_raft.operations.cli.monitor:monitor",
        _RUN,
        "Run a monitor: it closes branches when their data is visible.",
    ),
    LazyCommand(
        "gateway",
        "rendezvous_raft.operations.cli.gateway:gateway",
        _RUN,
        "Run a gateway: it collects the calls of many clients into streams.",
    ),
    LazyCommand(
        "request",
        "rendezvous_raft.operations.cli.request:request",
        _USE,
        "Register, show, list, check, wait for and close requests.",
    ),
    LazyCommand(
        "branch",
        "rendezvous_raft.operations.cli.branch:branch",
        _USE,
        "Register and close branches.",
    ),
    LazyCommand(
        "watch",
        "rendezvous_raft.operations.cli.watch:watch",
        _USE,
        "Print changes of a request, or of a service in a region.",
    ),
    LazyCommand(
        "cluster",
        "rendezvous_raft.operations.cli.cluster:cluster",
        _OPERATE,
        "Create, show and recover a cluster; change its members or leader.",
    ),
    LazyCommand(
        "check",
        "rendezvous_raft.operations.cli.cluster:check",
        _OPERATE,
        "Check the health or the speed of the cluster.",
    ),
    LazyCommand(
        "shard",
        "rendezvous_raft.operations.cli.shard:shard",
        _OPERATE,
        "List, add, drain and remove shards.",
    ),
    LazyCommand(
        "service",
        "rendezvous_raft.operations.cli.service:service",
        _OPERATE,
        "List and forget the services that monitors watch.",
    ),
    LazyCommand(
        "scale",
        "rendezvous_raft.operations.cli.scale:scale",
        _OPERATE,
        "Compare the load with the capacity, and add and retire shards.",
    ),
    LazyCommand(
        "cert",
        "rendezvous_raft.operations.cli.cert:cert",
        _OPERATE,
        "Create, show and revoke TLS certificates.",
    ),
    LazyCommand(
        "snapshot",
        "rendezvous_raft.operations.cli.backup:snapshot",
        _OPERATE,
        "Back up a cluster, and start a new one from a backup.",
    ),
    LazyCommand(
        "wal",
        "rendezvous_raft.operations.cli.offline:wal",
        _OPERATE,
        "Inspect and verify a node's files.",
    ),
    LazyCommand(
        "debug",
        "rendezvous_raft.operations.cli.debug:debug",
        _OPERATE,
        "Collect status, metrics and settings of all members.",
    ),
    LazyCommand(
        "replicate",
        "rendezvous_raft.operations.cli.replicate:replicate",
        _OTHER,
        "Replicate an HTTP service, so that it survives the loss of a machine.",
    ),
    LazyCommand("version", "rendezvous_raft.operations.cli.app:version", _OTHER, "Print versions."),
    LazyCommand(
        "bench",
        "rendezvous_raft.lab.commands.bench:bench",
        _OTHER,
        "Measure a cluster, and what it adds to real datastores.",
    ),
)


class LazyGroup(click.Group):
    """A group that imports its commands on first use and lists them in sections."""

    def __init__(
        self, *args: object, commands_lazy: tuple[LazyCommand, ...] = (), **kwargs: object
    ) -> None:
        super().__init__(*args, **kwargs)  # type: ignore[arg-type]  # click's own signature
        self._lazy = {command.name: command for command in commands_lazy}

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Remembers the arguments, for messages that say how to repeat the command."""
        ctx.meta[ARGUMENTS] = tuple(args)
        accept_spellings(self)
        with _without_passwords():
            return super().parse_args(ctx, args)

    def invoke(self, ctx: click.Context) -> object:
        """Runs the command. Ctrl-C ends it with the usual status, even during its import."""
        try:
            with _without_passwords():
                return super().invoke(ctx)
        except KeyboardInterrupt:
            raise click.exceptions.Exit(int(ExitCode.INTERRUPTED)) from None

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Returns the names of all commands in the order of the table."""
        return [*self._lazy, *super().list_commands(ctx)]

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Imports and returns a command, None if there is no command of this name."""
        lazy = self._lazy.get(cmd_name)
        if lazy is None:
            return super().get_command(ctx, cmd_name)
        module, _, attribute = lazy.target.partition(":")
        command = getattr(importlib.import_module(module), attribute)
        if isinstance(command, type):
            return _ParsedByArgparse(cmd_name, command)
        if not isinstance(command, click.Command):
            raise TypeError(f"{lazy.target} is not a command")
        accept_spellings(command)
        _keep_summaries_whole(command)
        _name_cited_files(command)
        own = [name for name in os.environ if name.startswith(inputs.PREFIX + cmd_name.upper())]
        inputs.warn_of_unknown_variables(own, set(variables_of(command, cmd_name)))
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Finds the command. If there is none of this name, suggests others."""
        try:
            return super().resolve_command(ctx, args)
        except click.exceptions.NoSuchCommand as error:
            name = error.command_name
            inside = [f"'{group} {name}'" for group in self._lazy if self._has(ctx, group, name)]
            raise click.exceptions.NoSuchCommand(
                name,
                f"No such command {name!r}. Did you mean {' or '.join(inside)}?"
                if inside
                else None,
                possibilities=None if inside else self.list_commands(ctx),
                ctx=ctx,
            ) from None

    def _has(self, ctx: click.Context, group: str, name: str) -> bool:
        """Returns whether a group has a command of this name. No: its extra is not installed."""
        try:
            command = self.get_command(ctx, group)
        except ModuleNotFoundError:
            return False
        return isinstance(command, click.Group) and name in command.commands

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Writes the list of commands, section by section, without importing them."""
        del ctx
        sections: dict[str, list[tuple[str, str]]] = {}
        for command in self._lazy.values():
            sections.setdefault(command.section, []).append((command.name, command.summary))
        for section, rows in sections.items():
            with formatter.section(section):
                formatter.write_dl(rows)


class _ParsedByArgparse(click.Command):
    """Lists a command of `parser.py` among the others, for completion and the manual.

    The entry point runs these commands without click. If a program calls `app` with one of them,
    this class hands all words to the same parser.
    """

    def __init__(self, name: str, kind: type[Command]) -> None:
        super().__init__(name, help=kind.__doc__, epilog=kind.epilog)
        for field, declared in kind.parameters().items():
            for_click(field, declared)(self)
        shared_options(self)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Keeps the words for `invoke`. Only completion lets click read them."""
        if ctx.resilient_parsing:
            return super().parse_args(ctx, args)
        words = ctx.meta[ARGUMENTS]
        ctx.args = [*words[: len(words) - len(args) - 1], *args]
        return []

    def invoke(self, ctx: click.Context) -> None:
        """Runs the command."""
        try:
            status = parser.execute(str(self.name), ctx.args, session_of(ctx))
        except SystemExit as end:  # click decides whether that ends the process
            status = int(end.code or 0)
        ctx.exit(status)

    def get_help(self, ctx: click.Context) -> str:
        """Returns what `--help` prints."""
        del ctx
        return parser.Parser(str(self.name)).format_help().rstrip()


def _keep_summaries_whole(command: click.Command) -> None:
    """Sets `short_help` of all subcommands. Click wraps that text, but cuts a docstring short."""
    for inner in command.commands.values() if isinstance(command, click.Group) else ():
        inner.short_help = inner.get_short_help_str(limit=len(inner.help or ""))
        _keep_summaries_whole(inner)


def _name_cited_files(command: click.Command) -> None:
    """Ends the help of a command and its subcommands with the paths of the pages that it cites."""
    command.epilog = with_cited_files(command.epilog or "", command.help or "") or None
    for inner in command.commands.values() if isinstance(command, click.Group) else ():
        _name_cited_files(inner)


@contextmanager
def _without_passwords() -> Iterator[None]:
    """Cleans the errors of click, which quote a URL that was given in the wrong place."""
    try:
        yield
    except click.ClickException as error:
        if not isinstance(error, click.exceptions.NoArgsIsHelpError):
            vars(error)["message"] = locate(hide_passwords(error.message))
        raise


EPILOG = """\b
Protect an application, without any server:
  rendezvous init --standalone --apply-schema "$PRIMARY_URL"
  rendezvous run python app.py
  rendezvous doctor "$PRIMARY_URL" "$REPLICA_URL"

\b
See a cluster at work:
  rendezvous demo
  rendezvous dev                   # keep it running, and in another terminal:
  rendezvous cluster status

\b
Exit status:
  0  success
  1  a check failed, or the cluster refused the call
  2  the command line or a value in it is wrong
  3  no node can be reached, or the cluster has no leader
  4  a write may or may not have taken effect
  5  timed out

Each option can also be set with an environment variable, for example
RENDEZVOUS_ENDPOINTS, RENDEZVOUS_DEV_NODES for `rendezvous dev --nodes`, or
RENDEZVOUS_LOG_LEVEL for a node or monitor. A flag wins over the variable, and
the variable over a settings file.

The manual begins at docs/index.md.
"""


@click.group(
    cls=LazyGroup,
    commands_lazy=COMMANDS,
    epilog=with_cited_files(EPILOG),
    context_settings={
        "auto_envvar_prefix": "RENDEZVOUS",
        "help_option_names": ["-h", "--help"],
        "max_content_width": 100,
    },
)
@click.version_option(
    package_name="rendezvous-raft",
    message="rendezvous %(version)s",
    allow_from_autoenv=False,  # images and scripts set RENDEZVOUS_VERSION for their own use
)
@shared_options
@click.pass_context
def app(ctx: click.Context) -> None:
    """A metadata store, replicated with Raft across regions, that prevents stale reads.

    Rendezvous gives you read-your-writes consistency across services: it tracks each request's
    writes, and makes readers wait until their replica has them. Standalone mode needs no server.
    A cluster also tracks the writes of parallel services, and writes to S3 and DynamoDB.
    """
    if not isinstance(ctx.obj, Session):
        ctx.obj = Session()


@click.command(epilog=examples("rendezvous version -o json"))
@output_options
@click.pass_context
def version(ctx: click.Context) -> None:
    """Print the versions of Rendezvous, Python and the main dependencies."""
    from rendezvous_raft.base.system.installation import installed_versions  # noqa: PLC0415 - slow

    versions = installed_versions()
    session_of(ctx).print_answer(
        versions, Table(("package", "version"), tuple(sorted(versions.items())))
    )


def main() -> None:
    """Runs the command line, provided that the packages for it are installed."""
    app(prog_name="rendezvous")
