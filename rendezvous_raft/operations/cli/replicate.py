"""`rendezvous replicate`: runs one replica of an HTTP service, or several on this machine."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import TYPE_CHECKING

import click
from click.core import ParameterSource

from rendezvous_raft.base.system.signals import stop_event
from rendezvous_raft.operations.cli.invocation import fail, output_options, session_of
from rendezvous_raft.operations.cli.output import print_json_line
from rendezvous_raft.operations.cli.parameters import examples
from rendezvous_raft.operations.cli.server import die_with, member_options
from rendezvous_raft.operations.cli.session import ExitCode, Session
from rendezvous_raft.operations.cli.settings import (
    SettingsCommand,
    config_option,
    load,
    print_settings,
    setting_option,
)
from rendezvous_raft.protocol.membership import MEMBERS_MAX

if TYPE_CHECKING:
    from rendezvous_raft.cluster.interceptor.dev import DevReplicas
    from rendezvous_raft.cluster.interceptor.settings import ReplicaConfig
    from rendezvous_raft.cluster.interceptor.verdict import Verdict

WATCH_S = 0.5
"""How often `--dev` asks its replicas whether they serve."""
QUIET_START_S = 15.0
_DIRECTORY = click.Path(file_okay=False, path_type=Path)

EPILOG = examples(
    "rendezvous replicate --dev 3 -- python app.py",
    "rendezvous replicate --dev 3 --snapshot-directory -- python app.py",
    "rendezvous replicate --dev 3 -- gunicorn --bind 127.0.0.1:{port} shop:app",
    "rendezvous replicate --config replica.toml -- python app.py",
    "rendezvous replicate --config replica.toml --skip 17",
    more="docs/replicate.md lists the requirements for the application.",
)


@click.command(
    context_settings={"allow_interspersed_args": False},
    epilog=EPILOG,
    cls=SettingsCommand,
    settings="rendezvous_raft.cluster.interceptor.settings:ReplicaConfig",
)
@click.option(
    "--dev",
    type=click.IntRange(1, MEMBERS_MAX),
    metavar="N",
    help="Run N replicas on this machine until Ctrl-C.",
)
@click.option(
    "--base-port",
    type=click.IntRange(0, 65_535 - MEMBERS_MAX),
    default=7680,
    show_default=True,
    metavar="PORT",
    help="With --dev: port of the first replica. The others follow. 0 chooses free ports.",
)
@click.option(
    "--json", "as_json", is_flag=True, help="With --dev: print one line of JSON when all serve."
)
@config_option()
@setting_option(
    "--data-dir",
    type=_DIRECTORY,
    help="Directory for the log. The application runs in its subdirectory `app`, which is emptied"
    " at each start.  [default with --dev: a temporary directory]",
)
@setting_option(
    "--listen-address", metavar="HOST:PORT", help="Listen here for the clients of the application."
)
@setting_option(
    "--reads",
    type=click.Choice(["ordered", "linearizable", "local"]),
    help="How GET, HEAD and OPTIONS reach the application.",
)
@setting_option(
    "--snapshot-directory/--no-snapshot-directory",
    default=None,
    help="Copy the working directory as a snapshot. It must have the whole state.",
)
@setting_option(
    "--snapshot-command", metavar="SHELL", help="Writes the application's state to standard output."
)
@setting_option(
    "--restore-command", metavar="SHELL", help="Gives the application the state on standard input."
)
@setting_option("--snapshot-every", metavar="N", help="Requests between two snapshots.")
@setting_option(
    "--app-template", type=_DIRECTORY, help="Files that the application has before any request."
)
@setting_option(
    "--app-port",
    metavar="PORT",
    help="Port of the application, which gets it as PORT.  [default: a free one]",
)
@setting_option(
    "--app-address",
    metavar="HOST:PORT",
    help="Address of an application that something else starts, instead of COMMAND.",
)
@setting_option(
    "--app-index-path",
    metavar="PATH",
    help="URL path at which the application returns the last Rendezvous-Index that it has executed."
    " The application then keeps its files across restarts.",
)
@setting_option("--app-timeout-s", metavar="SECONDS", help="Time for the application to answer.")
@setting_option(
    "--app-start-timeout-s",
    metavar="SECONDS",
    help="Time for the application to listen, and for snapshot commands.",
)
@setting_option(
    "--body-bytes-max", metavar="BYTES", help="Larger bodies of requests get status 413."
)
@setting_option(
    "--history-bytes-max",
    metavar="BYTES",
    help="Memory for the requests after the newest snapshot. Beyond it, writes get status 507.",
)
@setting_option("--idempotency-ttl-s", metavar="SECONDS", help="How long an Idempotency-Key lasts.")
@setting_option(
    "--unchecked-paths",
    metavar="PATH,…",
    help="Path prefixes whose responses may differ between replicas.",
)
@setting_option(
    "--on-difference",
    type=click.Choice(["heal", "stop"]),
    help="heal: report different answers, and rebuild a copy whose state differs. stop: take a"
    " replica out of service at any different answer.",
)
@setting_option(
    "--forwarded-headers/--no-forwarded-headers",
    default=None,
    help="Add the client's address to X-Forwarded-For and Forwarded.",
)
@setting_option(
    "--check-late-writes/--no-check-late-writes",
    default=None,
    help="Pause after some writes, and report files that change after the answer."
    "  [default: only with --dev]",
)
@setting_option("--name", metavar="NAME", help="Name of this replica, one of `members`.")
@setting_option("--cluster-id", metavar="ID", help="Id of the cluster.")
@setting_option("--grpc-address", metavar="HOST:PORT", help="Listen here for `rendezvous cluster`.")
@click.option(
    "--skip",
    type=click.IntRange(1, 2**63 - 1),
    metavar="INDEX",
    help="Make all replicas leave out a request that crashes them, and exit. Give the data"
    " directory of a running replica.",
)
@member_options
@output_options
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
@click.pass_context
def replicate(
    ctx: click.Context,
    /,
    *,
    command: tuple[str, ...],
    dev: int | None,
    base_port: int,
    as_json: bool,
    config: Path | None,
    skip: int | None,
    show_config: bool,
    die_with_parent: int | None,
    **flags: object,
) -> None:
    """Replicate an HTTP service, so that it survives the loss of a machine.

    Each replica runs COMMAND, in which {port} and {directory} are replaced. It must listen on that
    port, which is also in the variable PORT. Every replica accepts requests, and all copies execute
    them in the same order. The application should be deterministic; --dev ends with a verdict.
    """
    session = session_of(ctx)
    if die_with_parent is not None:
        die_with(die_with_parent)
    if not dev and (as_json or ctx.get_parameter_source("base_port") != ParameterSource.DEFAULT):
        raise click.UsageError("--base-port and --json need --dev")
    if dev and skip:
        raise click.UsageError("--skip needs the data directory of one replica, and not --dev")
    from rendezvous_raft.cluster.interceptor.settings import (  # noqa: PLC0415 - loads slowly
        ReplicaConfig,
    )
    from rendezvous_raft.devcluster.directories import temporary_directory  # noqa: PLC0415

    with ExitStack() as stack:
        if dev and flags["data_dir"] is None:
            flags["data_dir"] = stack.enter_context(temporary_directory("rendezvous-replicate-"))
        settings = load(session, ReplicaConfig.load, config, flags)
        if show_config:
            print_settings(session, settings)
        elif skip:
            _skip(session, settings, skip)
        elif bool(command) == bool(settings.app_address):
            raise click.UsageError("give either the command of the application, or --app-address")
        elif dev:
            replicas = _dev_replicas(settings, command, count=dev, base_port=base_port)
            asyncio.run(_serve(session, replicas, as_json=as_json or session.is_json))
        else:
            from rendezvous_raft.cluster.interceptor.interceptor import run_replica  # noqa: PLC0415
            from rendezvous_raft.cluster.server.main import START_PATIENCE_S  # noqa: PLC0415

            patience_s = START_PATIENCE_S if die_with_parent is None else 0.0
            ctx.exit(run_replica(settings, command, patience_s=patience_s))


def _skip(session: Session, settings: ReplicaConfig, index: int) -> None:
    from rendezvous_raft.cluster.interceptor.interceptor import (  # noqa: PLC0415 - loads slowly
        ask_to_skip,
    )

    next_step = "/readyz of a replica names the request at which its application fails"
    try:
        problem = ask_to_skip(settings.directory, index)
    except OSError as error:
        problem = f"{settings.directory}: {error.strerror}"
        next_step = "give the --data-dir of a running replica, as a user who may write to it"
    if problem:
        raise fail(
            session,
            f"cannot skip request {index}: {problem}",
            next_step=next_step,
            exit_code=ExitCode.FAILED,
            effect="no replica has confirmed a change",
        )
    session.note(f"request {index} is skipped; the replicas continue without it")


def _dev_replicas(
    settings: ReplicaConfig, command: tuple[str, ...], *, count: int, base_port: int
) -> DevReplicas:
    from rendezvous_raft.cluster.interceptor.dev import (  # noqa: PLC0415 - slow
        DevReplicas,
        shared_settings,
    )

    try:
        shared = shared_settings(settings)
    except ValueError as error:
        raise click.UsageError(str(error)) from None
    return DevReplicas(
        command, directory=settings.directory, count=count, base_port=base_port, settings=shared
    )


async def _serve(session: Session, replicas: DevReplicas, *, as_json: bool) -> None:
    """Runs the replicas until a signal arrives."""
    from rendezvous_raft.cluster.interceptor.application import CANNOT_START  # noqa: PLC0415
    from rendezvous_raft.cluster.interceptor.dev import Unusable  # noqa: PLC0415
    from rendezvous_raft.cluster.interceptor.verdict import Verdict  # noqa: PLC0415
    from rendezvous_raft.devcluster.node_process import NodeFailed  # noqa: PLC0415

    async def run() -> None:
        async with replicas:
            _announce(session, replicas, as_json=as_json)
            started.set()
            await stop.wait()
            watching.cancel()
            await verdict.complete()
        for line in verdict.lines():
            _say(session, line)

    async def stopped_early() -> None:
        await stop.wait()
        if started.is_set():
            await asyncio.wait([running])

    started, verdict = asyncio.Event(), Verdict(replicas.replicas)
    with stop_event() as stop:
        running = asyncio.create_task(run())
        watching = asyncio.create_task(_watch(session, replicas, started, verdict))
        tasks = (running, asyncio.create_task(stopped_early()), watching)
        await asyncio.wait(tasks[:2], return_when=asyncio.FIRST_COMPLETED)
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
    try:
        if not running.cancelled():
            running.result()
    except (NodeFailed, OSError) as error:
        next_step = "correct that, and run the command again"
        if isinstance(error, Unusable):
            next_step = error.next_step
        elif CANNOT_START in str(error):
            next_step = (
                "correct that; the command runs in an empty directory, and gets {port} or PORT"
            )
        raise fail(
            session,
            str(error),
            next_step=next_step,
            exit_code=ExitCode.FAILED,
            effect="everything that was started has been stopped",
        ) from None


def _announce(session: Session, replicas: DevReplicas, *, as_json: bool) -> None:
    rows = [
        {"url": one.url, "pid": one.process.pid, "app_dir": str(one.app_dir)}
        for one in replicas.replicas
    ]
    if as_json:
        print_json_line({"replicas": rows})
    else:
        click.echo("\n".join("{url}  pid {pid}  {app_dir}".format_map(row) for row in rows))
    for one in replicas.replicas:
        log = one.config_file.with_suffix(".log")
        session.note(f"{one.process.name}: status at http://{one.http_address}/, log in {log}")
    endpoints = ",".join(one.grpc_address for one in replicas.replicas)
    session.note(f"try: rendezvous cluster status --endpoints {endpoints}")
    session.note("All replicas serve. Press Ctrl-C to stop them, and to get the verdict.")


async def _watch(
    session: Session, replicas: DevReplicas, started: asyncio.Event, verdict: Verdict
) -> None:
    """Says when a replica leaves the service or returns, and when answers differ."""
    with suppress(TimeoutError):
        await asyncio.wait_for(started.wait(), QUIET_START_S)
    said = {one.url: "serves" for one in replicas.replicas}
    while True:
        await asyncio.sleep(WATCH_S)
        for line in await verdict.collect():
            _say(session, line)
        for one in replicas.replicas:
            source = verdict.states.get(one.url, {}).get("forwards_to")
            text = await replicas.condition_of(one, forwards_to=source)
            if said[one.url] != text:
                said[one.url] = text
                _say(session, f"{one.process.name} {text}")


def _say(session: Session, text: str) -> None:
    with suppress(BrokenPipeError):  # the replicas outlive a reader that has left
        session.note(text)
