"""`rendezvous request`: all commands but `wait`, which is in `request_wait.py`."""

from __future__ import annotations

import datetime as dt
from collections.abc import Mapping, Sequence
from functools import partial

import click

from rendezvous_raft.client.descriptions import (
    Dependencies,
    RegionStatuses,
    RequestSummary,
    ScopeDescription,
)
from rendezvous_raft.client.results import CheckResult, RegisterRequestResult
from rendezvous_raft.operations.admin.json_values import fields_of, to_json
from rendezvous_raft.operations.admin.request_report import (
    RequestReport,
    naming_cut_off,
    report_of_all_nodes,
)
from rendezvous_raft.operations.admin.requests import (
    CloseOutcome,
    ListFilter,
    Listing,
    Selection,
    close_all,
    list_requests,
    open_branches,
)
from rendezvous_raft.operations.cli.invocation import (
    confirm,
    fail,
    run,
    same_command,
    session_of,
    shared_options,
)
from rendezvous_raft.operations.cli.options import (
    freshness_options,
    revision_text,
    scope_options,
    timeout_option,
)
from rendezvous_raft.operations.cli.output import Table, duration_text, table_lines
from rendezvous_raft.operations.cli.parameters import examples
from rendezvous_raft.operations.cli.request_views import request_tables, timestamp, tree_lines
from rendezvous_raft.operations.cli.request_wait import wait
from rendezvous_raft.operations.cli.session import ExitCode, Session
from rendezvous_raft.protocol.ids import IdFactory
from rendezvous_raft.types import Consistency, Status

LIST_MAX = 10_000
SERVICES_SHOWN_MAX = 2


@click.group()
def request() -> None:
    """Register, show, list, check, wait for and close requests.

    A request is one unit of work across services and regions. Each of its writes is a branch.
    """


request.add_command(wait)


@request.command(epilog=examples("rendezvous request register r1"))
@click.argument("request_id", metavar="[ID]", required=False)
@timeout_option
@shared_options
@click.pass_context
def register(ctx: click.Context, /, *, request_id: str | None, timeout: float) -> None:
    """Register a request with the given ID or a new one.

    This is optional, because `rendezvous branch register` registers the request too. Repeating the
    command with the same ID is safe.
    """
    session = session_of(ctx)

    # Choose the id here, so that an error message can say how to repeat the command.
    chosen = request_id or IdFactory().request_id()

    async def work() -> RegisterRequestResult:
        async with session.connect(session.endpoints) as client:
            return await client.register_request(chosen, timeout=timeout)

    again = same_command(ctx) if request_id else f"{same_command(ctx)} {chosen}"
    result = run(session, work, writes=True, again=again)
    revision = revision_text(result.revision, result.cluster_identity)
    row = (result.request_id, revision, "no" if result.created else "yes")
    session.print_answer(result, Table(("request", "revision", "existed"), (row,)))


@request.command(
    epilog=examples("rendezvous request show r1", "rendezvous request show r1 --all-nodes")
)
@click.argument("request_id", metavar="ID")
@click.option("--open", "open_only", is_flag=True, help="Show only open branches.")
@click.option(
    "--page-token",
    default="",
    metavar="TOKEN",
    help="Show the next branches of a large request. The output before it printed the token.",
)
@click.option(
    "--all-nodes",
    is_flag=True,
    help="Ask every node for its blocked waits and subscribers, which other nodes do not know.",
)
@timeout_option
@freshness_options
@shared_options
@click.pass_context
def show(
    ctx: click.Context,
    /,
    *,
    request_id: str,
    open_only: bool,
    page_token: str,
    all_nodes: bool,
    timeout: float,
    consistency: Consistency | None,
    min_revision: int | None,
) -> None:
    """Show a request: its branches, and the waits that it blocks.

    For each region where a branch is open, the output shows for how long, and how many monitors
    have subscribed to it. Without a subscriber, a branch stays open until you close it.
    """
    session = session_of(ctx)

    async def work() -> RequestReport:
        async with session.connect(session.endpoints) as client, naming_cut_off(client, request_id):
            description = await client.describe_request(
                request_id,
                open_only=open_only,
                page_token=page_token,
                timeout=timeout,
                consistency=consistency,
                min_revision=min_revision,
            )
        if all_nodes:
            return await report_of_all_nodes(
                session, description, open_only=open_only, page_token=page_token
            )
        return RequestReport.of_one_node(description)

    report = run(session, work, writes=False)
    session.print_answer(
        {**fields_of(report.description), "nodes": to_json(report.nodes)},
        *request_tables(report.description),
        text=tree_lines(report),
    )
    if next_token := report.description.next_page_token:
        session.note(f"there are more branches; to see them, add --page-token {next_token}")


@request.command("list", epilog=examples("rendezvous request list --status open"))
@click.option("--status", type=click.Choice(["open", "closed"]), help="Only open or closed ones.")
@click.option(
    "--service", default="", metavar="NAME", help="Only requests with a branch of this service."
)
@click.option("--shard", default="", metavar="NAME", help="Only the requests of this shard.")
@click.option("--newest-first", is_flag=True, help="Begin with the newest requests of each shard.")
@click.option(
    "--limit",
    type=click.IntRange(1, LIST_MAX),
    default=100,
    show_default=True,
    metavar="N",
    help="Number of requests to list.",
)
@click.option(
    "--page-token",
    default="",
    metavar="TOKEN",
    help="Continue a list that was cut off at --limit. That list printed the token.",
)
@timeout_option
@freshness_options
@shared_options
@click.pass_context
def list_(
    ctx: click.Context,
    /,
    *,
    status: str | None,
    service: str,
    shard: str,
    newest_first: bool,
    limit: int,
    page_token: str,
    timeout: float,
    consistency: Consistency | None,
    min_revision: int | None,
) -> None:
    """List requests, oldest first, one shard after the other.

    Exit status 1: a shard does not answer, so the list has only the requests of the others.
    """
    session = session_of(ctx)
    wanted = ListFilter(Status(status) if status else None, service, shard, newest_first)
    work = partial(
        list_requests,
        session,
        wanted,
        limit=limit,
        timeout_s=timeout,
        page_token=page_token,
        consistency=consistency,
        min_revision=min_revision,
    )
    listing = run(session, work, writes=False)
    _print_list(session, listing)
    if hint := listing.hint(wanted):
        session.note(hint)


def _print_list(session: Session, listing: Listing) -> None:
    found, next_token, missing = listing.found, listing.next_token, listing.missing
    rows = tuple(
        (
            summary.request_id,
            summary.status.value,
            str(summary.branches),
            str(summary.branches_open),
            ", ".join(summary.services),
            timestamp(summary.registered_at),
        )
        for summary in found
    )
    headings = ("request", "status", "branches", "open", "services", "registered")
    session.print_answer(
        {"requests": found, "complete": not (next_token or missing), "next_page_token": next_token}
        | ({"missing_shards": missing} if missing else {}),
        Table(headings, rows),
        lines=found,
        text=_list_lines(found),
    )
    if next_token:
        session.note(
            f"there are more requests; to continue the list, add --page-token {next_token}"
        )
    if missing:
        causes = ", ".join(f"{name} ({cause})" for name, cause in missing.items())
        raise fail(
            session,
            f"the list lacks requests of these shards: {causes}",
            next_step="see `rendezvous check health`; --shard NAME lists one shard",
            exit_code=ExitCode.FAILED,
        )


def _list_lines(found: Sequence[RequestSummary]) -> list[str]:
    """Returns a list of requests for people, which fits into 80 columns with usual names."""
    if not found:
        return ["no requests"]
    now = dt.datetime.now(dt.UTC)
    rows = tuple(
        (
            summary.request_id,
            summary.status.value,
            f"{summary.branches_open} of {summary.branches}",
            duration_text(max(0.0, (now - summary.registered_at).total_seconds())),
            ", ".join(summary.services[:SERVICES_SHOWN_MAX])
            + (" …" if len(summary.services) > SERVICES_SHOWN_MAX else ""),
        )
        for summary in found
    )
    return table_lines(Table(("request", "status", "open", "age", "services"), rows))


@request.command(epilog=examples("rendezvous request check r1 --service post-storage --region us"))
@click.argument("request_id", metavar="ID")
@scope_options(has_waiter=False)
@click.option("--detailed", is_flag=True, help="Also print the status of each tag and region.")
@timeout_option
@freshness_options
@shared_options
@click.pass_context
def check(
    ctx: click.Context,
    /,
    *,
    request_id: str,
    scope: ScopeDescription,
    detailed: bool,
    timeout: float,
    consistency: Consistency | None,
    min_revision: int | None,
) -> None:
    """Check whether a request has open branches.

    Unlike `wait`, this command answers at once.

    Exit status 0: all are closed. Exit status 1: some are open, or the request has never used the
    given service, region or tag (status "unknown"), so a read there may not be consistent.
    """
    session = session_of(ctx)

    async def work() -> CheckResult:
        async with session.connect(session.endpoints) as client:
            return await client.check_request(
                request_id,
                services=scope.services,
                region=scope.region,
                tag=scope.tag,
                zone=scope.zone,
                wait_dependencies=scope.wait_dependencies,
                detailed=detailed,
                timeout=timeout,
                consistency=consistency,
                min_revision=min_revision,
            )

    result = run(session, work, writes=False)
    row = (request_id, result.status.value, str(result.revision))
    tables = [Table(("request", "status", "revision"), (row,))]
    if result.tagged:
        tables.append(_status_table("tag", result.tagged))
    if result.regions:
        tables.append(_status_table("region", result.regions))
    session.print_answer(result, *tables)
    if result.status is not Status.CLOSED:
        ctx.exit(ExitCode.FAILED)


def _status_table(heading: str, statuses: Mapping[str, Status]) -> Table:
    rows = tuple((name, status.value) for name, status in sorted(statuses.items()))
    return Table((heading, "status"), rows)


@request.command("check-regions", epilog=examples("rendezvous request check-regions r1"))
@click.argument("request_id", metavar="ID")
@click.option(
    "--service",
    "services",
    multiple=True,
    metavar="NAME",
    help="Only branches of this service. Repeatable.  [default: all services]",
)
@timeout_option
@freshness_options
@shared_options
@click.pass_context
def check_regions(
    ctx: click.Context,
    /,
    *,
    request_id: str,
    services: tuple[str, ...],
    timeout: float,
    consistency: Consistency | None,
    min_revision: int | None,
) -> None:
    """Show in which regions a request has open branches."""
    session = session_of(ctx)

    async def work() -> RegionStatuses:
        async with session.connect(session.endpoints) as client:
            return await client.check_request_by_regions(
                request_id,
                services=services,
                timeout=timeout,
                consistency=consistency,
                min_revision=min_revision,
            )

    result = run(session, work, writes=False)
    session.print_answer(result, _status_table("region", result.statuses))


@request.command(epilog=examples("rendezvous request dependencies r1 --service post-storage"))
@click.argument("request_id", metavar="ID")
@click.option(
    "--service",
    default="",
    metavar="NAME",
    help="List only services that depend on this one.  [default: every service with open branches]",
)
@click.option("--zone", metavar="ZONE", help="Ignore branches of this zone. '' is the root zone.")
@timeout_option
@freshness_options
@shared_options
@click.pass_context
def dependencies(
    ctx: click.Context,
    /,
    *,
    request_id: str,
    service: str,
    zone: str | None,
    timeout: float,
    consistency: Consistency | None,
    min_revision: int | None,
) -> None:
    """List services with open branches that depend on a service.

    A service depends on another one if it registered a branch whose parent is a branch of the other
    service. Indirect dependencies are listed too.
    """
    session = session_of(ctx)

    async def work() -> Dependencies:
        async with session.connect(session.endpoints) as client:
            return await client.fetch_dependencies(
                request_id,
                service=service,
                zone=zone,
                timeout=timeout,
                consistency=consistency,
                min_revision=min_revision,
            )

    result = run(session, work, writes=False)
    rows = [(name, "direct") for name in result.direct]
    rows += [(name, "indirect") for name in result.indirect]
    session.print_answer(result, Table(("service", "dependence"), tuple(rows)))


CLOSE_EPILOG = examples(
    "rendezvous request close r1 --all-regions",
    "rendezvous request close r1 --region us --service post-storage --yes",
)


@request.command(epilog=CLOSE_EPILOG)
@click.argument("request_id", metavar="ID")
@click.option(
    "--service",
    "services",
    multiple=True,
    metavar="NAME",
    help="Close only branches of this service. Repeatable.  [default: all services]",
)
@click.option("--region", default="", metavar="NAME", help="Close the branches in this region.")
@click.option(
    "--all-regions", is_flag=True, help="Close the branches in all regions, and global branches."
)
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@timeout_option
@shared_options
@click.pass_context
def close(
    ctx: click.Context,
    /,
    *,
    request_id: str,
    services: tuple[str, ...],
    region: str,
    all_regions: bool,
    yes: bool,
    timeout: float,
) -> None:
    """Close the open branches of a request.

    Use this if the data will never arrive. Normally monitors close branches once the data is
    visible. This command does not check the data: readers that it releases may not find it.

    Repeating the command is safe. Branches that are registered later are open.

    Exit status 1: at least one of the branches could not be closed.
    """
    if bool(region) == all_regions:
        raise click.UsageError("give either --region NAME or --all-regions")
    session = session_of(ctx)
    selection = Selection(request_id, services, region)
    description = run(session, lambda: open_branches(session, request_id, timeout), writes=False)
    if (closes := selection.closes(description)) and not yes:
        count = f"{len(closes)} of {len(description.branches)}"
        where = f"in region {region}" if region else "in all regions"
        confirm(session, f"Close {count} open branches of {request_id} {where}?")
    work = partial(close_all, session, closes, description, timeout_s=timeout, note=session.note)
    outcome = run(session, work, writes=True, again=same_command(ctx))
    _print_outcome(session, request_id, outcome)
    if outcome.failures:
        ctx.exit(ExitCode.FAILED)


def _print_outcome(session: Session, request_id: str, outcome: CloseOutcome) -> None:
    answer = {
        "request_id": request_id,
        "closed": outcome.closed,
        "failures": [
            {"branch_id": name, "code": failure.code, "message": failure.message}
            for name, failure in outcome.failures
        ],
        "revision": outcome.revision,
        "cluster_identity": outcome.cluster_identity,
    }
    revision = revision_text(outcome.revision, outcome.cluster_identity)
    row = (request_id, str(len(outcome.closed)), str(len(outcome.failures)), revision)
    tables = [Table(("request", "closed", "failed", "revision"), (row,))]
    if outcome.failures:
        failed = tuple((name, str(failure)) for name, failure in outcome.failures)
        tables.append(Table(("branch", "failure"), failed))
    session.print_answer(answer, *tables)
