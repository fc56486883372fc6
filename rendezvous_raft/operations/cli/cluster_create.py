"""`rendezvous cluster create`: writes what each machine of a secure cluster needs."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

import click

from rendezvous_raft.operations.cli.invocation import fail, output_options, session_of
from rendezvous_raft.operations.cli.output import Table
from rendezvous_raft.operations.cli.parameters import examples
from rendezvous_raft.operations.cli.session import ExitCode
from rendezvous_raft.protocol.shard_map import HOME

if TYPE_CHECKING:
    from rendezvous_raft.base.settings.loader import SettingsTable

_Entry = TypeVar("_Entry", bound="SettingsTable")
_PLACE = "NAME=HOST[:PORT][@REGION]"
DEFAULT_WATCHES = Path("rendezvous-monitor.toml")
"""The file that `rendezvous init` writes."""


@click.command(
    epilog=examples(
        "rendezvous cluster create shop --member eu-1=10.0.1.10@eu \\",
        "    --member us-1=10.0.2.10@us --member ap-1=10.0.3.10@ap \\",
        "    --monitor monitor-1=10.0.1.21@eu --client post-service@eu",
        "rendezvous cluster create shop --member eu-2=10.0.1.11@eu  # one more member",
        "rendezvous cluster create shop                             # renew, upgrade",
        more="Anyone who has DIRECTORY/certs/ca-key.pem can join the cluster. Keep DIRECTORY"
        " safe, and give each machine only its own directory.",
    )
)
@click.argument("directory", type=click.Path(file_okay=False, path_type=Path))
@click.option(
    "--member",
    "members",
    multiple=True,
    metavar=_PLACE,
    help="A node. It listens on PORT and the next two ports. Repeatable."
    "  [default: port 7600, region local]",
)
@click.option(
    "--non-voter",
    "non_voters",
    multiple=True,
    metavar=_PLACE,
    help="A node that serves clients, but never votes. Repeatable.",
)
@click.option(
    "--monitor",
    "monitors",
    multiple=True,
    metavar=_PLACE,
    help="A monitor for the watches of REGION. Repeatable.  [default: port 7690, all regions]",
)
@click.option(
    "--client",
    "clients",
    multiple=True,
    metavar="NAME[@REGION]",
    help="An application. Repeatable.",
)
@click.option(
    "--watches",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help=f"File with the monitors' [[watch]] entries.  [default: {DEFAULT_WATCHES}]",
)
@click.option(
    "--shard", default=HOME, show_default=True, metavar="NAME", help="Shard of the given nodes."
)
@click.option("--cluster-id", metavar="ID", help="Name of the cluster.  [default: DIRECTORY's]")
@output_options
@click.pass_context
def create(
    ctx: click.Context,
    /,
    *,
    directory: Path,
    members: tuple[str, ...],
    non_voters: tuple[str, ...],
    monitors: tuple[str, ...],
    clients: tuple[str, ...],
    watches: Path | None,
    shard: str,
    cluster_id: str | None,
) -> None:
    """Write the files of a cluster with TLS and roles, for each machine.

    Each member and monitor gets a directory in DIRECTORY with its certificates, its settings, a
    systemd unit, this package, install.sh and uninstall.sh. Each client gets one with its
    certificate. The command connects to nothing, and prints the commands that follow.

    Run it again to add machines, to renew certificates that end within 90 days, or to upgrade.
    """
    session = session_of(ctx)
    # Imported here, because the other commands of `cluster` need fewer extras.
    from rendezvous_raft.operations.admin import creation, layout  # noqa: PLC0415

    nodes = _entries(layout.Member, "--member", members, shard=shard)
    nodes += _entries(layout.Member, "--non-voter", non_voters, shard=shard, non_voter=True)
    watchers = _entries(layout.Monitor, "--monitor", monitors)
    applications = _entries(layout.Client, "--client", clients)
    try:
        wanted = creation.read_layout(directory, cluster_id=cluster_id)
        wanted = wanted.with_machines(nodes, watchers, applications)
        if watches or (wanted.monitors and not wanted.watches):
            path = os.path.relpath((watches or DEFAULT_WATCHES).resolve(), directory.resolve())
            wanted = wanted.model_copy(update={"watches": path})
        done = creation.create(directory, wanted)
    except (ValueError, OSError) as error:
        is_input = isinstance(error, ValueError)
        raise fail(
            session,
            creation.explain(error),
            effect="nothing was changed" if is_input else "a part of the files may be written",
            next_step="correct that, and run the command again",
            exit_code=ExitCode.USAGE if is_input else ExitCode.FAILED,
        ) from None
    rows = tuple((one.kind, one.name, one.directory, one.change) for one in done.directories)
    session.print_answer(done, Table(("kind", "name", "directory", "change"), rows))
    for warning in done.warnings:
        session.note(f"warning: {warning}")
    session.note("\n  ".join(["Next:", *done.next_commands]))


def _entries(kind: type[_Entry], flag: str, texts: Sequence[str], **more: object) -> list[_Entry]:
    from rendezvous_raft.operations.admin import creation, layout  # noqa: PLC0415

    found = []
    for text in texts:
        try:
            found.append(kind.model_validate({**layout.parse_place(text), **more}))
        except ValueError as error:
            message = f"{text!r}: {creation.explain(error)}"
            raise click.BadParameter(message, param_hint=flag) from None
    return found
