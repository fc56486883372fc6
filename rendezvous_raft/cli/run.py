"""`rendezvous run`: runs an application with instrumented libraries."""

from __future__ import annotations

import dataclasses
from pathlib import Path

import click

from rendezvous_raft.cli.launch import OBSERVE, NotStarted, launch
from rendezvous_raft.cli.session import ExitCode, examples, fail, session_of, shared_options


@click.command(
    context_settings={"ignore_unknown_options": True, "allow_interspersed_args": False},
    epilog=examples(
        "rendezvous run python app.py",
        "rendezvous run --observe gunicorn app:app",
        "rendezvous run --rules rules.toml --region eu gunicorn app:app",
    ),
)
@click.option(
    "--rules",
    type=click.Path(dir_okay=False, path_type=Path),
    envvar="RENDEZVOUS_AUTO_RULES",
    default=Path("rendezvous-rules.toml"),
    show_default=True,
    help="File that says which data belongs to which service (TOML).",
)
@click.option(
    "--region", envvar="RENDEZVOUS_REGION", metavar="NAME", help="Region of the application."
)
@click.option("--observe", is_flag=True, help=f"{OBSERVE.capitalize()}.")
@shared_options
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
@click.pass_context
def run(
    ctx: click.Context,
    /,
    *,
    rules: Path,
    region: str | None,
    observe: bool,
    command: tuple[str, ...],
) -> None:
    """Run an application that needs no code for its writes and reads.

    Within a request, a write to data of the rules gets a marker, and a read of such data uses a
    replica only when the writes of the request are visible there. The requests come from other
    services, whose calls and messages carry them, or start here: see `start_requests` in
    docs/instrumentation.md. With `standalone = true` in the rules, no node is needed.
    """
    session = session_of(ctx)
    settings = {"endpoints": session.endpoints, "region": region, **dataclasses.asdict(session.tls)}
    try:
        launch(command, rules, settings, observe=observe)
    except NotStarted as error:
        raise fail(
            session, str(error), next_step=error.next_step, exit_code=ExitCode.USAGE
        ) from None
