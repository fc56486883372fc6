"""`rendezvous request wait`, and its `--explain`, which says why the wait is blocked.

The explanation goes to standard error, so standard output only has the result of the wait. It is
text for people, or one JSON value per line with `-o json` and `-o jsonl` (docs/scripting.md).
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Iterator
from contextlib import aclosing, suppress
from dataclasses import dataclass

import click

from rendezvous_raft.client import AsyncClient, mistakes
from rendezvous_raft.client.descriptions import (
    BranchDescription,
    RequestDescription,
    ScopeDescription,
)
from rendezvous_raft.client.results import WaitResult
from rendezvous_raft.errors import (
    NoLeader,
    RendezvousError,
    RequestExpired,
    RequestNotFound,
    VisibilityUnknown,
)
from rendezvous_raft.operations.admin.failures import in_plain_words
from rendezvous_raft.operations.admin.request_report import RequestReport, report_of_all_nodes
from rendezvous_raft.operations.cli.invocation import run, session_of, shared_options
from rendezvous_raft.operations.cli.options import DURATION, freshness_options, scope_options
from rendezvous_raft.operations.cli.output import (
    Table,
    duration_text,
    print_json_line,
    print_text,
    table_lines,
    wrapped,
)
from rendezvous_raft.operations.cli.parameters import examples
from rendezvous_raft.operations.cli.request_views import (
    VERDICT_TEXTS,
    branch_facts,
    change_lines,
    changes,
    coverage_lines,
    name_lines,
    node_text,
    region_lines,
    scope_text,
    waiter_lines,
)
from rendezvous_raft.operations.cli.session import ExitCode, Session
from rendezvous_raft.types import Consistency, Verdict, WaitOutcome

WAIT_TIMEOUT_S = 30.0
EXPLAIN_AFTER_S = 0.3
"""How long a wait must be blocked before it is explained."""
REWATCH_PAUSE_S = 0.2
LAST_QUERY_S = 1.0
"""Time for a last description after the wait has ended, to show the change that released it."""
IGNORED_MAX = 20
"""Ignored branches to list one by one."""

WAIT_EPILOG = examples(
    "rendezvous request wait r1 --service post-storage --region us --timeout 5s",
    "rendezvous request wait r1 --region us --explain",
)


@click.command(epilog=WAIT_EPILOG)
@click.argument("request_id", metavar="ID")
@scope_options(has_waiter=True)
@click.option(
    "--require",
    "required",
    multiple=True,
    metavar="BRANCH",
    help="Also wait until this branch is registered. Repeatable.",
)
@click.option(
    "--await-registration",
    type=DURATION,
    help="If the request, or its use of the service, region or tag, is not known yet, wait up to"
    " this long for it.  [default: do not wait]",
)
@click.option(
    "--timeout",
    type=DURATION,
    default=WAIT_TIMEOUT_S,
    help="Give up after this time, such as 500ms or 1m30s.  [default: 30s]",
)
@click.option(
    "--explain",
    is_flag=True,
    help="While the wait is blocked, print on standard error which branches block it.",
)
@click.option(
    "--all-nodes",
    is_flag=True,
    help="With --explain: ask every node for its blocked waits and subscribers, which other nodes"
    " do not know.",
)
@freshness_options
@shared_options
@click.pass_context
def wait(
    ctx: click.Context,
    /,
    *,
    request_id: str,
    scope: ScopeDescription,
    required: tuple[str, ...],
    await_registration: float | None,
    timeout: float,
    explain: bool,
    all_nodes: bool,
    consistency: Consistency | None,
    min_revision: int | None,
) -> None:
    """Wait until the branches of a request are closed.

    After that, a read in the given region finds the data that the request has written.

    Exit status 0: all branches are closed. Exit status 5: the wait timed out.
    """
    if all_nodes and not explain:
        raise click.UsageError("--all-nodes needs --explain")
    session = session_of(ctx)
    arguments = WaitArguments(request_id, scope, required, timeout, all_nodes)
    names_log = logging.getLogger(mistakes.__name__)

    async def work() -> WaitResult:
        async with session.connect(session.endpoints) as client:
            waiting = asyncio.create_task(
                client.wait_request(
                    request_id,
                    services=scope.services,
                    region=scope.region,
                    tag=scope.tag,
                    zone=scope.zone,
                    waiter_service=scope.waiter_service,
                    wait_dependencies=scope.wait_dependencies,
                    required_branches=required,
                    await_registration=await_registration,
                    timeout=timeout,
                    consistency=consistency,
                    min_revision=min_revision,
                )
            )
            try:
                if explain:
                    names_log.disabled = True  # The explanation has them, and may be JSON.
                    await Explainer(session, client, arguments).explain(waiting)
                return await waiting
            finally:
                waiting.cancel()
                names_log.disabled = False

    result = run(session, work, writes=False)
    summary, *details = _result_tables(request_id, result)
    text = [f"request {request_id}", *wrapped(_outcome_text(result), "")]
    for table in details:
        text += "", *table_lines(table)
    session.print_answer(result, summary, *details, text=text)
    if result.timed_out:
        ctx.exit(ExitCode.TIMED_OUT)


def _outcome_text(result: WaitResult) -> str:
    """Returns how a wait ended, and what that means for a read."""
    blocked = duration_text(result.blocked_for)
    if result.timed_out:
        return f"timed out after {blocked}: a read may be inconsistent now"
    if not result.known:
        return (
            "not blocked: the request has never used this service, region or tag; if a name is"
            " wrong, `rendezvous request show` lists the right ones"
        )
    if result.expired and not result.unregistered_branches:
        return "not blocked: the request has expired with all of its branches closed"
    if result.outcome is WaitOutcome.IMMEDIATE:
        return "not blocked: all branches that it waits for are closed"
    if result.prevented_inconsistency:
        return f"released after {blocked}: prevented an inconsistent read"
    return f"released after {blocked}: ignored open branches to avoid a deadlock"


def _result_tables(request_id: str, result: WaitResult) -> list[Table]:
    row = (
        request_id,
        result.outcome.value,
        "yes" if result.prevented_inconsistency else "no",
        duration_text(result.blocked_for),
        str(result.revision),
        "yes" if result.known else "no",
    )
    headings = ("request", "outcome", "prevented", "blocked for", "revision", "known")
    tables = [Table(headings, (row,))]
    if result.open_branches:
        still_open = tuple(
            (
                branch.service or ("" if branch.registered else "(not registered yet)"),
                branch.branch_id,
                branch.tag,
                ", ".join(branch.regions) or "everywhere",
                duration_text(branch.age),
            )
            for branch in result.open_branches
        )
        of_branches = ("service", "branch", "tag", "open in", "age")
        tables.append(Table(of_branches, still_open, title="still open"))
    return tables


@dataclass(frozen=True, slots=True)
class WaitArguments:
    """The arguments of the wait that is explained."""

    request_id: str
    scope: ScopeDescription
    required_branches: tuple[str, ...]
    timeout_s: float
    all_nodes: bool


class Explainer:
    """Explains one wait while it is in progress."""

    def __init__(self, session: Session, client: AsyncClient, arguments: WaitArguments) -> None:
        self._session = session
        self._client = client
        self._arguments = arguments
        self._started_s = time.monotonic()
        self._last: RequestDescription | None = None

    async def explain(self, waiting: asyncio.Task[WaitResult]) -> None:
        """Prints why the wait is blocked, then every change, then how it ended.

        Returns when the wait has ended. An error of the explanation does not affect the wait.
        """
        await asyncio.wait((waiting,), timeout=EXPLAIN_AFTER_S)
        if not waiting.done():
            following = asyncio.create_task(self._follow())
            try:
                await asyncio.wait((waiting, following), return_when=asyncio.FIRST_COMPLETED)
                await asyncio.wait((waiting,))
            finally:
                following.cancel()
                await asyncio.gather(following, return_exceptions=True)
            await self._show_last_changes()
        if waiting.cancelled():
            return
        error = waiting.exception()
        if error is None:
            self._print_end(waiting.result())
        elif isinstance(error, VisibilityUnknown):
            cause = error.details.get("cause", "")
            self._print(f"{self._elapsed()}  cannot know: {cause}", {"cannot_know": cause})

    async def _follow(self) -> None:
        try:
            try:
                await self._watch(await_registration_s=0.0)
            except RequestNotFound:
                self._print(
                    f"this node does not know the request {self._arguments.request_id} yet",
                    {"unexplained": "request_not_found"},
                )
                self._print_look_ups()
                await self._watch(await_registration_s=self._arguments.timeout_s)
        except RequestExpired:
            self._print("the request has expired", {"unexplained": "expired"})
            self._print_look_ups()
        except RendezvousError as error:
            in_plain_words(error)
            self._print(f"the explanation ends here: {error.message}", {"unexplained": error.code})

    def _print_look_ups(self) -> None:
        if required := self._arguments.required_branches:
            text = (
                f"blocked until {', '.join(required)} is registered, or a monitor finds its marker"
            )
            self._print(text, {"looking_for": required})

    async def _watch(self, *, await_registration_s: float) -> None:
        while True:
            with suppress(NoLeader):  # the wait outlasts a node that is cut off, too
                return await self._watch_one_node(await_registration_s)
            await asyncio.sleep(REWATCH_PAUSE_S)

    async def _watch_one_node(self, await_registration_s: float) -> None:
        arguments = self._arguments
        async with aclosing(
            self._client.watch_request(
                arguments.request_id,
                scope=arguments.scope,
                required_branches=arguments.required_branches,
                open_only=True,
                await_registration=await_registration_s,
                # Show the state that blocks the wait at this node, even if the node is behind.
                consistency=Consistency.LOCAL,
            )
        ) as descriptions:
            async for description in descriptions:
                await self._show(description)

    async def _show_last_changes(self) -> None:
        """Shows the changes that the watch had not reported when the wait ended."""
        arguments = self._arguments
        if self._last is None:
            return
        try:
            description = await self._client.describe_request(
                arguments.request_id,
                scope=arguments.scope,
                required_branches=arguments.required_branches,
                open_only=True,
                consistency=Consistency.LOCAL,
                timeout=LAST_QUERY_S,
            )
        except RendezvousError:
            return  # the wait has its result, so only the last part of the explanation is missing
        if description.node == self._last.node:
            self._show_changes(self._last, description)

    async def _show(self, description: RequestDescription) -> None:
        last, self._last = self._last, description
        # Each node only knows its own waits and subscribers, so start again after a node change.
        if last is not None and last.node == description.node:
            self._show_changes(last, description)
            return
        report = RequestReport.of_one_node(description)
        if self._arguments.all_nodes:
            report = await report_of_all_nodes(self._session, description, open_only=True)
        if self._session.is_json:
            value = {
                "blocked_for": self._elapsed_s(),
                "request": report.description,
                "nodes": report.nodes,
            }
            print_json_line({"blocked": value}, err=True)
        else:
            lines = explanation_lines(report, self._arguments.scope, self._elapsed_s())
            print_text(lines, color=self._session.color, err=True)

    def _show_changes(self, before: RequestDescription, after: RequestDescription) -> None:
        for change in changes(before, after):
            self._print("\n".join(change_lines(change, self._elapsed())), {"change": change})
        for branch_id in before.missing_branches:
            if branch_id not in after.missing_branches:
                self._print(
                    f"{self._elapsed()}  registered  {branch_id}", {"registered": branch_id}
                )

    def _print_end(self, result: WaitResult) -> None:
        for branch_id in result.unregistered_branches:
            self._print(
                f"{self._elapsed()}  visible, although not registered  {branch_id}",
                {"visible": branch_id},
            )
        for name in result.unannounced:
            self._print(f"{self._elapsed()}  {name}", {"unannounced": name})
        self._print(f"{self._elapsed()}  {_outcome_text(result)}", {"ended": result})

    def _print(self, text: str, value: object) -> None:
        if self._session.is_json:
            print_json_line(value, err=True)
        else:
            print_text([text], color=self._session.color, err=True)

    def _elapsed_s(self) -> float:
        return time.monotonic() - self._started_s

    def _elapsed(self) -> str:
        return f"+{self._elapsed_s():.1f} s"


def explanation_lines(
    report: RequestReport, scope: ScopeDescription, blocked_for_s: float
) -> Iterator[str]:
    """Yields which branches block a wait, which are ignored and why, and who else waits."""
    request = report.description
    blocked = click.style("BLOCKED", fg="yellow", bold=True)
    yield f"request {click.style(request.request_id, bold=True)}"
    yield (
        f"{blocked} for {duration_text(blocked_for_s)} at {node_text(request)},"
        f" revision {request.revision}"
    )
    yield from wrapped(f"waits for {scope_text(scope)}", "")
    blocking = [branch for branch in request.branches if branch.verdict is Verdict.HOLDS]
    yield ""
    if blocking or request.missing_branches:
        yield "blocked by"
    else:
        yield from wrapped(
            "blocked by no listed branch: the request has not used the service, region or tag yet",
            "",
        )
    for branch_id in request.missing_branches:
        yield f"   {branch_id}"
        yield "      required, but not registered yet: counts as open everywhere"
        yield "      until a monitor finds its marker"
    for branch in blocking:
        yield from _blocking(report, branch, scope)
    yield from _ignored([b for b in request.branches if b.verdict is not Verdict.HOLDS])
    hidden = request.branches_open - len(request.branches)
    if hidden > 0:
        yield f"{hidden} more open branches are not shown"
    yield from waiter_lines(report)
    yield ""
    yield from coverage_lines(report)


def _blocking(
    report: RequestReport, branch: BranchDescription, scope: ScopeDescription
) -> Iterator[str]:
    yield from name_lines(branch.service, branch.branch_id, "   ")
    yield from wrapped(" · ".join(branch_facts(branch)), "      ")
    for part in branch.regions:
        if (part.closed_at is None and scope.region in {"", part.region}) or not part.region:
            yield from region_lines(report, branch, part, "      ")


def _ignored(branches: list[BranchDescription]) -> Iterator[str]:
    if not branches:
        return
    yield ""
    yield "open, but ignored by this wait"
    for branch in branches[:IGNORED_MAX]:
        yield from name_lines(branch.service, branch.branch_id, "   ")
        zone = f", zone {branch.zone}" if branch.zone else ""
        yield f"      {VERDICT_TEXTS[branch.verdict]}{zone}"
    if len(branches) > IGNORED_MAX:
        yield f"   and {len(branches) - IGNORED_MAX} more"
