"""`rendezvous server`: runs a node, or prepares one with damaged files to rejoin its cluster."""

from __future__ import annotations

import ctypes
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

import click

from rendezvous_raft.operations.cli.invocation import (
    confirm,
    fail,
    output_options,
    reported,
    session_of,
)
from rendezvous_raft.operations.cli.output import Table
from rendezvous_raft.operations.cli.parameters import examples
from rendezvous_raft.operations.cli.session import ExitCode, Session
from rendezvous_raft.operations.cli.settings import (
    SettingsCommand,
    config_option,
    load,
    log_options,
    print_settings,
    setting_option,
    show_config_option,
)

if TYPE_CHECKING:
    from rendezvous_raft.base.settings.node import NodeConfig

_Command = TypeVar("_Command", bound=Callable[..., object])
_PR_SET_PDEATHSIG = 1
"""From linux/prctl.h: sets the signal that a process gets when its parent dies."""


_MEMBER_OPTIONS = (
    setting_option(
        "--http-address", metavar="HOST:PORT", help="Serve health checks, metrics and status here."
    ),
    setting_option(
        "--raft-address", metavar="HOST:PORT", help="Listen here for the other members."
    ),
    setting_option(
        "--join/--no-join",
        default=None,
        help="Join an existing cluster, to which `rendezvous cluster add` adds this node.",
    ),
    log_options,
    show_config_option,
    click.option("--die-with-parent", type=int, metavar="PID", hidden=True),
)


def member_options(command: _Command) -> _Command:
    """Adds the flags that every member of a cluster has, whatever it replicates."""
    for option in reversed(_MEMBER_OPTIONS):
        command = option(command)
    return command


@click.group()
def server() -> None:
    """Run a node, or recover one whose files are damaged."""


RUN_EPILOG = examples(
    "rendezvous server run                        # one node, in memory",
    "rendezvous server run --data-dir node-1",
    more="`rendezvous dev` runs several nodes on one machine. See deploy/README.md for a real"
    " cluster.",
)


@server.command(
    epilog=RUN_EPILOG,
    cls=SettingsCommand,
    settings="rendezvous_raft.base.settings.node:NodeConfig",
)
@config_option()
@setting_option("--name", metavar="NAME", help="Name of this node, one of `members`.")
@setting_option("--region", metavar="NAME", help="Region that this node serves.")
@setting_option(
    "--cluster-id",
    metavar="ID",
    help="Id of the cluster. Nodes with different ids refuse each other.",
)
@setting_option(
    "--data-dir",
    type=click.Path(file_okay=False, path_type=Path),
    help="Directory for log and snapshots. Without it, a node keeps everything in memory and"
    " cannot have peers.",
)
@setting_option("--grpc-address", metavar="HOST:PORT", help="Listen here for clients.")
@setting_option(
    "--compat-main-address",
    metavar="HOST:PORT",
    help="Listen here for clients of the original Rendezvous with wire format `main`."
    "  [default: off]",
)
@setting_option(
    "--compat-words23-address",
    metavar="HOST:PORT",
    help="Listen here for clients of the original Rendezvous with wire format `words23`."
    "  [default: off]",
)
@setting_option(
    "--preferred-leader-regions",
    metavar="REGION,…",
    help="Regions to which the leadership returns by itself, the best first. Use the same on all"
    " members.",
)
@setting_option(
    "--reflection/--no-reflection", default=None, help="Serve gRPC reflection, for development."
)
@member_options
@output_options
@click.pass_context
def run(
    ctx: click.Context,
    /,
    *,
    config: Path | None,
    die_with_parent: int | None,
    show_config: bool,
    **overrides: object,
) -> None:
    """Run one node until it receives SIGTERM or SIGINT (Ctrl-C).

    Before it exits, the node finishes the calls in progress. docs/configuration.md describes all
    settings; the flags below are those that usually differ between nodes.
    """
    session = session_of(ctx)
    if die_with_parent is not None:
        die_with(die_with_parent)
    node_config = load_config(session, config, overrides)
    if show_config:
        from rendezvous_raft.cluster.server.process.memory import within_memory  # noqa: PLC0415

        print_settings(session, within_memory(node_config))
        return
    # Loads the Raft engine.
    from rendezvous_raft.cluster.server.main import START_PATIENCE_S, run_node  # noqa: PLC0415

    # A parent that waits for its nodes has to hear at once that one of them cannot start.
    patience_s = START_PATIENCE_S if die_with_parent is None else 0.0
    ctx.exit(run_node(node_config, patience_s=patience_s))


REJOIN_EPILOG = examples(
    "rendezvous wal verify /var/lib/rendezvous     # shows what is damaged",
    "rendezvous server rejoin --config node.toml",
    "rendezvous server run --config node.toml",
)


@server.command(epilog=REJOIN_EPILOG)
@config_option("Settings file of the node (TOML).")
@setting_option("--name", metavar="NAME", help="Name of the node, one of `members`.")
@setting_option("--cluster-id", metavar="ID", help="Id of the cluster.")
@setting_option(
    "--data-dir",
    type=click.Path(file_okay=False, path_type=Path),
    help="Data directory of the node.",
)
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@output_options
@click.pass_context
def rejoin(ctx: click.Context, /, *, config: Path | None, yes: bool, **overrides: object) -> None:
    """Prepare a stopped node with damaged files to rejoin its cluster.

    Moves the old files to a subdirectory `damaged-…` of the data directory; nothing is deleted.
    Then start the node. It copies the data from the other members, and votes again once it is up to
    date.

    The other members must have a leader without this node. Never do this on a majority of the
    members at the same time: acknowledged writes could be lost.
    """
    from rendezvous_raft.operations.admin.data_directory import (  # noqa: PLC0415
        DataDirectory,
        load_member,
    )

    session = session_of(ctx)
    node_config = load(session, load_member, config, overrides)
    if node_config.data_dir is None or not node_config.members:
        raise fail(
            session,
            "only a member of a cluster with a data directory can rejoin",
            next_step="give the node's settings file: --config FILE",
            exit_code=ExitCode.USAGE,
        )
    if not yes:
        confirm(
            session,
            f"Move the files in {node_config.data_dir} aside, and let {node_config.name} rejoin?",
        )
    with reported(session):
        kept = DataDirectory(node_config).rejoin()
    fields = {"data_dir": str(node_config.data_dir), "kept": None if kept is None else str(kept)}
    row = tuple(str(value or "") for value in fields.values())
    session.print_answer(fields, Table(tuple(fields), (row,)))
    session.note("start the node now; it copies the data from the other members, then votes again")


def load_config(session: Session, config: Path | None, overrides: dict[str, object]) -> NodeConfig:
    """Returns the settings of the node. If they are invalid, prints why and exits."""
    from rendezvous_raft.base.settings.node import load_node_config  # noqa: PLC0415 - loads slowly

    return load(session, load_node_config, config, overrides)


def die_with(parent_pid: int) -> None:
    """Makes the kernel kill this process (SIGKILL) when its parent dies, for whatever reason.

    Only Linux has a call for that. Elsewhere, a thread watches the parent. No data is lost, because
    a node's log survives a crash.

    Raises:
        SystemExit: The parent is already dead.
        OSError: The kernel refused the request.
    """
    is_linux = sys.platform.startswith("linux")
    if is_linux:
        libc = ctypes.CDLL(None, use_errno=True)
        if libc.prctl(_PR_SET_PDEATHSIG, int(signal.SIGKILL), 0, 0, 0):
            raise OSError(ctypes.get_errno(), "prctl(PR_SET_PDEATHSIG) failed")
    if os.getppid() != parent_pid:  # the parent died before the call above took effect
        raise SystemExit(ExitCode.FAILED)
    if not is_linux:
        threading.Thread(target=_watch_parent, args=(parent_pid,), daemon=True).start()


def _watch_parent(parent_pid: int) -> None:
    while os.getppid() == parent_pid:
        time.sleep(0.2)
    os.kill(os.getpid(), signal.SIGKILL)
