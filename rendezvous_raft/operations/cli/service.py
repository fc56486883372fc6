"""`rendezvous service`: the services and regions that monitors have announced."""

from __future__ import annotations

import click

from rendezvous_raft.operations.admin.shards import forget_service
from rendezvous_raft.operations.cli.invocation import fail, run, session_of, shared_options
from rendezvous_raft.operations.cli.options import timeout_option
from rendezvous_raft.operations.cli.output import Table
from rendezvous_raft.operations.cli.parameters import examples
from rendezvous_raft.operations.cli.session import ExitCode


@click.group()
def service() -> None:
    """List and forget the services that monitors watch.

    A monitor announces its service and region when it subscribes, and the cluster keeps both when
    the monitor stops. Clients warn of other names, which are probably mistyped.
    """


@service.command("list", epilog=examples("rendezvous service list"))
@timeout_option
@shared_options
@click.pass_context
def list_services(ctx: click.Context, /, *, timeout: float) -> None:
    """List the announced services with their regions."""
    session = session_of(ctx)

    async def work() -> dict[str, tuple[str, ...]]:
        async with session.connect(session.endpoints) as client:
            return await client.list_services(timeout=timeout)

    services = run(session, work, writes=False)
    entries = [{"service": name, "regions": regions} for name, regions in services.items()]
    rows = tuple((name, ", ".join(regions)) for name, regions in services.items())
    session.print_answer({"services": entries}, Table(("service", "regions"), rows), lines=entries)
    if not services:
        session.note("No service is announced. A monitor announces its service when it starts.")


@service.command(
    epilog=examples(
        "rendezvous service forget post-storage",
        "rendezvous service forget post-storage --region us",
    )
)
@click.argument("name", metavar="SERVICE")
@click.option("--region", default="", help="Forget only this region.  [default: all regions]")
@timeout_option
@shared_options
@click.pass_context
def forget(ctx: click.Context, /, *, name: str, region: str, timeout: float) -> None:
    """Forget a service that is retired, or that a monitor has announced by mistake.

    Stop its monitors first, or they announce it again. Branches stay open only in the regions that
    their writers listed. All shards forget it.
    """
    session = session_of(ctx)
    regions = run(session, lambda: forget_service(session, name, region, timeout), writes=True)
    if not regions:
        place = f" in the region {region!r}" if region else ""
        raise fail(
            session,
            f"the service {name!r} is not announced{place}",
            next_step="`rendezvous service list` shows the announced names",
            exit_code=ExitCode.FAILED,
        )
    table = Table(("service", "forgotten in"), ((name, ", ".join(regions)),))
    session.print_answer({"service": name, "regions": regions}, table)
