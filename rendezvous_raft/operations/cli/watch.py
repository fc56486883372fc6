"""`rendezvous watch`: prints the changes of a request, or of a service's branches in a region."""

from __future__ import annotations

import asyncio
import datetime as dt
from collections.abc import Awaitable
from contextlib import aclosing

import click

from rendezvous_raft.client.descriptions import RequestDescription, SubscriptionEvent
from rendezvous_raft.operations.admin.request_report import RequestReport
from rendezvous_raft.operations.admin.requests import resumed
from rendezvous_raft.operations.cli.invocation import run, session_of, shared_options
from rendezvous_raft.operations.cli.options import DURATION
from rendezvous_raft.operations.cli.output import (
    OutputFormat,
    print_columns,
    print_json_line,
    print_text,
)
from rendezvous_raft.operations.cli.parameters import examples
from rendezvous_raft.operations.cli.request_views import (
    RequestChange,
    change_lines,
    changes,
    request_tables,
    styled,
    tree_lines,
)
from rendezvous_raft.operations.cli.session import ExitCode, Session
from rendezvous_raft.types import Status, SubscriptionEventKind

OPEN_REMEMBERED_MAX = 1_000_000
"""Open branches to remember, to find out which ones closed between two streams."""

WATCH_EPILOG = examples(
    "rendezvous watch --request r1 --until-settled",
    "rendezvous watch --service post-storage --region us",
)


@click.command(epilog=WATCH_EPILOG)
@click.option(
    "--service", default="", metavar="NAME", help="Watch branches of this service. Needs --region."
)
@click.option(
    "--region", default="", metavar="NAME", help="Watch branches in this region. Needs --service."
)
@click.option(
    "--tag", "tags", multiple=True, metavar="TAG", help="Only branches with this tag. Repeatable."
)
@click.option("--request", "request_id", default="", metavar="ID", help="Watch this request.")
@click.option(
    "--await-registration",
    type=DURATION,
    help="With --request: wait up to this long for a request that is not registered yet."
    "  [default: do not wait]",
)
@click.option(
    "--until-synced",
    is_flag=True,
    help="With --service: stop after the list of branches that are open now.",
)
@click.option(
    "--until-settled",
    is_flag=True,
    help="With --request: stop when all branches of the request are closed.",
)
@click.option(
    "--timeout",
    type=DURATION,
    help="Stop after this time, such as 30s or 5m.  [default: run until Ctrl-C]",
)
@shared_options
@click.pass_context
def watch(
    ctx: click.Context,
    /,
    *,
    service: str,
    region: str,
    tags: tuple[str, ...],
    request_id: str,
    await_registration: float | None,
    until_synced: bool,
    until_settled: bool,
    timeout: float | None,
) -> None:
    """Print the open branches of a request or of a service, then every change.

    Each change is one line, in JSON with -o json or -o jsonl. Watching closes no branches. If a
    node fails or was removed from the cluster, the command continues at the next one of
    --endpoints.

    Exit status 0: --until-synced or --until-settled was reached. 1: the request expired or is
    unknown. 3: no node of --endpoints can serve the watch. 5: --timeout passed.
    """
    if bool(request_id) == bool(service or region or tags):
        raise click.UsageError("give either --service NAME and --region NAME, or --request ID")
    if not request_id and not (service and region):
        raise click.UsageError("give both --service NAME and --region NAME")
    if request_id and until_synced:
        raise click.UsageError("--until-synced needs --service and --region, not --request")
    if not request_id and (until_settled or await_registration is not None):
        raise click.UsageError("--until-settled and --await-registration need --request")
    session = session_of(ctx)

    async def work() -> bool:
        if request_id:
            watching: Awaitable[None] = RequestWatcher(session).watch(
                request_id, await_registration_s=await_registration, until_settled=until_settled
            )
        else:
            watching = ServiceWatcher(session).watch(
                service, region, tags, until_synced=until_synced
            )
        return await _within(watching, timeout)

    if not run(session, work, writes=False):
        ctx.exit(ExitCode.TIMED_OUT)


async def _within(watching: Awaitable[None], timeout_s: float | None) -> bool:
    """Returns whether the watch ended before the timeout."""
    try:
        async with asyncio.timeout(timeout_s) as limit:
            await watching
    except TimeoutError:
        if not limit.expired():
            raise
        return False
    return True


class RequestWatcher:
    """Prints a request and then its changes."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._last: RequestDescription | None = None

    async def watch(
        self, request_id: str, *, await_registration_s: float | None, until_settled: bool
    ) -> None:
        """Prints changes until the request is settled, or without end.

        The first description of a new stream shows what changed since the previous one ended.
        """
        stream = resumed(
            self._session,
            lambda client: client.watch_request(
                request_id, await_registration=await_registration_s
            ),
            self._session.note,
        )
        async with aclosing(stream) as descriptions:
            async for description in descriptions:
                self._show(description)
                if until_settled and description.status is Status.CLOSED:
                    return

    def _show(self, description: RequestDescription) -> None:
        last, self._last = self._last, description
        if last is not None:
            for change in changes(last, description):
                self._show_change(change)
        elif self._session.is_json:
            print_json_line({"kind": "described", "request": description})
        else:
            text = tree_lines(RequestReport.of_one_node(description))
            self._session.print_answer(description, *request_tables(description), text=[*text, ""])

    def _show_change(self, change: RequestChange) -> None:
        match self._session.format:
            case OutputFormat.JSON | OutputFormat.JSONL:
                print_json_line(change)
            case OutputFormat.PLAIN:
                when = "" if change.at is None else change.at.isoformat()
                regions = ",".join(change.regions) or change.region
                print_columns((change.kind.value, when, str(change.revision), change.node,
                               change.service, change.branch_id, regions))  # fmt: skip
            case OutputFormat.TABLE:
                print_text(change_lines(change, _clock(change.at)), color=self._session.color)


class ServiceWatcher:
    """Prints the open branches of a service in a region and then their changes."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._open: dict[str, SubscriptionEvent] = {}
        self._before: dict[str, SubscriptionEvent] = {}
        """Branches that were open when the previous stream ended and are not listed again yet."""

    async def watch(
        self, service: str, region: str, tags: tuple[str, ...], *, until_synced: bool
    ) -> None:
        """Prints events until all open branches are listed, or without end.

        A stream ends after one hour, or earlier if its node fails or this reader is too slow. The
        watch then opens a new one. It does not print open branches twice, and it prints those that
        closed in the meantime.
        """
        stream = resumed(
            self._session,
            lambda client: client.subscribe(service, region, tags=tags, observe_only=True),
            self._session.note,
            self._expect_new_list,
        )
        async with aclosing(stream) as events:
            async for event in events:
                self._show(event)
                if until_synced and event.kind is SubscriptionEventKind.SYNCED:
                    return

    def _expect_new_list(self) -> None:
        # The previous stream may have ended before it had listed everything again.
        self._before, self._open = {**self._before, **self._open}, {}

    def _show(self, event: SubscriptionEvent) -> None:
        match event.kind:
            case SubscriptionEventKind.OPEN:
                if len(self._open) < OPEN_REMEMBERED_MAX:
                    self._open[event.branch_id] = event
                if self._before.pop(event.branch_id, None) is not None:
                    return
            case SubscriptionEventKind.CLOSED:
                self._open.pop(event.branch_id, None)
            case SubscriptionEventKind.SYNCED:
                for gone in self._before.values():
                    self._print(
                        SubscriptionEvent(
                            kind=SubscriptionEventKind.CLOSED,
                            branch_id=gone.branch_id,
                            request_id=gone.request_id,
                            tag="",
                            locator=b"",
                            registered_at=None,
                            revision=event.revision,
                            is_global=gone.is_global,
                        )
                    )
                self._before = {}
        self._print(event)

    def _print(self, event: SubscriptionEvent) -> None:
        match self._session.format:
            case OutputFormat.JSON | OutputFormat.JSONL:
                print_json_line(event)
            case OutputFormat.PLAIN:
                when = "" if event.registered_at is None else event.registered_at.isoformat()
                print_columns((event.kind.value, str(event.revision), event.branch_id,
                               event.request_id, event.tag, when,
                               "global" if event.is_global else ""))  # fmt: skip
            case OutputFormat.TABLE:
                print_text([_event_text(event)], color=self._session.color)


def _event_text(event: SubscriptionEvent) -> str:
    if event.kind is SubscriptionEventKind.SYNCED:
        return f"---  end of the list of open branches at revision {event.revision}"
    status = "OPEN" if event.kind is SubscriptionEventKind.OPEN else "closed"
    facts = [f"request {event.request_id}", f"revision {event.revision}"]
    facts += [f"tag {event.tag}"] if event.tag else []
    facts += ["global"] if event.is_global else []
    since = f"  since {_clock(event.registered_at)}" if event.registered_at else ""
    return f"{styled(status)}  {event.branch_id}{since}\n        {' · '.join(facts)}"


def _clock(moment: dt.datetime | None) -> str:
    """Returns the time of day in UTC."""
    return "--:--:--" if moment is None else f"{moment:%H:%M:%S}.{moment.microsecond // 1000:03}"
