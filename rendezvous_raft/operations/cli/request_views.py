"""Shows a request: as a tree for people, as tables for pipes, and as a list of changes.

`request show`, `request wait --explain` and `watch --request` use these views. Each line for people
fits into 80 columns unless a single name is longer.
"""

from __future__ import annotations

import datetime as dt
import enum
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, replace

import click

from rendezvous_raft.client.descriptions import (
    BranchDescription,
    RegionStatus,
    RequestDescription,
    ScopeDescription,
    WaiterDescription,
)
from rendezvous_raft.operations.admin.request_report import RequestReport
from rendezvous_raft.operations.cli.output import COLUMNS, GAP, Table, duration_text, wrapped
from rendezvous_raft.types import BranchKind, Ending, Status, Verdict

DEPTH_MAX = 8
"""Deeper branches are not indented further."""
BLOCKERS_MAX = 3
"""Branches to name for each blocked wait."""

VERDICT_TEXTS = {
    None: "no longer known",
    Verdict.HOLDS: "blocks the wait",
    Verdict.CLOSED: "closed",
    Verdict.OTHER_SERVICE: "another service (S1)",
    Verdict.OTHER_TAG: "another tag (S2)",
    Verdict.OTHER_REGION: "not open in this region (S3)",
    Verdict.OWN_ZONE: "the reader's own zone (S4)",
    Verdict.ZONE_WAITS: "its zone also waits; ignored to avoid a deadlock (S5)",
    Verdict.SERVICE_WAITS: "its service waits for the reader's service (S5)",
    Verdict.RELEASED_EARLY: "being closed, not committed yet (R6)",
}
"""What a wait makes of a branch, with the rule of docs/semantics-rules.txt that decides it."""
ENDING_TEXTS = {
    Ending.WITHDRAWN: ("WITHDRAWN", "by its writer or by hand; no monitor has confirmed the write"),
    Ending.BY_HAND: ("CLOSED BY HAND", "no monitor has confirmed the write"),
    Ending.UNCONFIRMED: ("ENDED", "perhaps by hand, and not by a monitor"),
}
"""The word that replaces `closed`, and what it means."""


# The tree


def tree_lines(report: RequestReport) -> list[str]:
    """Returns a request with its branches as a tree, and its blocked waits, styled."""
    return [*_head(report.description), *_branch_lines(report), *waiter_lines(report), "",
            *coverage_lines(report)]  # fmt: skip


def _head(request: RequestDescription) -> Iterator[str]:
    status = "OPEN" if request.status is Status.OPEN else "settled"
    age = duration_text(_seconds_since(request.registered_at, request))
    yield f"request {click.style(request.request_id, bold=True)}"
    yield (
        f"{styled(status)}, {request.branches_open} of {request.branches_total} branches open;"
        f" registered {age} ago"
    )
    yield f"as seen by {node_text(request)} at revision {request.revision}"
    left = duration_text(request.expires_in)
    yield f"expires in {left} unless something changes or somebody waits"


def _branch_lines(report: RequestReport) -> Iterator[str]:
    """Yields each branch below its parent."""
    request = report.description
    known = {branch.branch_id for branch in request.branches}
    children: dict[str, list[BranchDescription]] = {}
    for branch in request.branches:
        parent = branch.parent_branch_id
        children.setdefault(parent if parent in known else "", []).append(branch)
    # Do not recurse: a chain of branches can be longer than Python's recursion limit.
    pending = [(branch, 0) for branch in reversed(children.get("", []))]
    while pending:
        branch, depth = pending.pop()
        # Name the parent where the indentation does not show it.
        names_parent = depth > DEPTH_MAX or not depth
        yield ""
        yield from _branch(
            report,
            branch,
            indent="   " * min(depth, DEPTH_MAX),
            parent=branch.parent_branch_id if names_parent else "",
        )
        below = children.get(branch.branch_id, [])
        pending += [(child, depth + 1) for child in reversed(below)]
    hidden = request.branches_total - len(request.branches)
    if hidden > 0:
        yield ""
        yield f"{hidden} more branches are not shown"


def _branch(
    report: RequestReport, branch: BranchDescription, *, indent: str, parent: str
) -> Iterator[str]:
    yield from name_lines(branch.service, branch.branch_id, indent + ("└─ " if indent else ""))
    inside = indent + ("      " if indent else "   ")
    facts = branch_facts(branch) + ([f"parent {parent}"] if parent else [])
    yield from wrapped(" · ".join(facts), inside)
    for part in branch.regions:
        yield from region_lines(report, branch, part, inside)


def branch_facts(branch: BranchDescription) -> list[str]:
    """Returns what is special about a branch, such as its tag, zone and locator."""
    facts = [f"tag {branch.tag}"] if branch.tag else []
    if branch.zone:
        facts.append(f"zone {branch.zone}")
    if branch.kind is not BranchKind.REGIONAL:
        facts.append(branch.kind.value)
    if not branch.monitored:
        facts.append("unmonitored")
    if branch.writer:
        facts.append(f"registered by {branch.writer}")
    if branch.ended_by:
        facts.append(f"ended by {', '.join(branch.ended_by)}")
    if branch.locator:
        facts.append(f"locator {branch.locator.decode('utf-8', 'backslashreplace')!r}")
    return facts


def region_lines(
    report: RequestReport, branch: BranchDescription, part: RegionStatus, indent: str
) -> Iterator[str]:
    """Yields the state of a branch in one region, and who will close it there."""
    place = part.region or _no_region(branch.kind)
    if part.status is Status.CLOSED:
        after = ""
        if part.closed_at is not None:
            seconds = (part.closed_at - branch.registered_at).total_seconds()
            after = f" after {duration_text(seconds)}"
        if part.ending is not None:
            word, meaning = ENDING_TEXTS[part.ending]
            yield from joined(f"{indent}{place}  {styled(word)}{after}", meaning)
        else:  # No monitor confirms the write of an unmonitored branch.
            yield f"{indent}{place}  {styled('closed') if branch.monitored else 'closed'}{after}"
        return
    age = duration_text(_seconds_since(branch.registered_at, report.description))
    yield from joined(
        f"{indent}{place}  {styled('OPEN')} for {age}", _subscribers(report, branch, part)
    )


def _subscribers(report: RequestReport, branch: BranchDescription, part: RegionStatus) -> str:
    """Returns how many monitors know of an open branch in a region."""
    if branch.kind is BranchKind.REGIONLESS:
        return "unmonitored: close it with --all-regions"
    if not branch.monitored:
        return "unmonitored: close it by hand"
    nodes = ", ".join(report.answered)
    if part.subscribers:
        return f"{_subscriber_count(part.subscribers)} at {nodes}"
    if report.description.cut_off:
        return click.style(f"monitors unknown: {report.description.node} is cut off", fg="red")
    if not report.all_nodes:
        return click.style(f"NO SUBSCRIBER at {nodes}", fg="red")
    if report.silent:
        return click.style(f"NO SUBSCRIBER at {nodes}", fg="red") + (
            f"; no answer from {', '.join(report.silent)}"
        )
    return click.style("NO SUBSCRIBER: no monitor will close it", fg="red", bold=True)


def _subscriber_count(count: int) -> str:
    return f"{count} subscriber{'' if count == 1 else 's'}"


def waiter_lines(report: RequestReport) -> Iterator[str]:
    """Yields each blocked wait with its scope, its age, and the branches that block it."""
    if report.description.waiters:
        yield ""
        yield "blocked waits"
    for waiter in report.description.waiters:
        yield from _waiter(waiter)


def _waiter(waiter: WaiterDescription) -> Iterator[str]:
    # Another node's wait is only known from its lease, which does not say since when it waits.
    since = (
        f"for {duration_text(waiter.blocked_for)}"
        if waiter.blocked_for is not None
        else f"(lease ends in {duration_text(waiter.lease_ends_in or 0.0)} unless renewed)"
    )
    yield from joined(f"   at {waiter.node}  {styled('BLOCKED')} {since}", scope_text(waiter.scope))
    reasons = [f"blocked by {name}" for name in waiter.held_by[:BLOCKERS_MAX]]
    if waiter.held_by_more or len(waiter.held_by) > BLOCKERS_MAX:
        reasons.append("blocked by more branches")
    reasons += [
        f"blocked by {name}, which is not registered yet"
        for name in waiter.missing_branches[:BLOCKERS_MAX]
    ]
    if (more := len(waiter.missing_branches) - BLOCKERS_MAX) > 0:
        reasons.append(f"blocked by {more} more required branch{'' if more == 1 else 'es'}")
    if waiter.awaits_registration:
        reasons.append("blocked until the request uses its service, region or tag")
    yield from (f"      {line}" for line in reasons)


def coverage_lines(report: RequestReport) -> Iterator[str]:
    """Yields which nodes' waits and subscribers are included in the report."""
    if reason := report.description.cut_off:
        yield from wrapped(
            f"{report.description.node} is cut off from its cluster ({reason}), so this may be out"
            " of date, and lack monitors and waits. If the cluster has lost its quorum, no branch"
            " can be closed: see `rendezvous cluster status`.",
            "",
        )
    for node in report.nodes:
        if node.problem:
            name = node.name or node.grpc_address
            yield from wrapped(f"Waits and subscribers of {name} are missing: {node.problem}", "")
    if not report.all_nodes:
        yield from wrapped(
            f"Waits and subscribers are those that {report.description.node} knows of;"
            " --all-nodes asks every node.",
            "",
        )


def node_text(request: RequestDescription) -> str:
    """Returns the node that described the request: `n2 (us)`."""
    if not request.node_region:
        return request.node or "the node"
    return f"{request.node} ({request.node_region})"


def scope_text(scope: ScopeDescription) -> str:
    """Returns the scope of a wait for people: `services post, audit · region us`."""
    parts = [
        ("services " if len(scope.services) > 1 else "service ") + ", ".join(scope.services)
        if scope.services
        else "all services",
        f"region {scope.region}" if scope.region else "any region",
    ]
    if scope.wait_dependencies:
        parts.insert(1, "and services that depend on them")
    if scope.tag:
        parts.append(f"tag {scope.tag}")
    if scope.zone is not None:
        parts.append(f"zone {scope.zone or '(root)'}")
    if scope.waiter_service:
        parts.append(f"waiter {scope.waiter_service}")
    return " · ".join(parts)


def _seconds_since(moment: dt.datetime, request: RequestDescription) -> float:
    """Returns the age of an event. An estimate, because it uses the clocks of two nodes."""
    now = request.answered_at or dt.datetime.now(dt.UTC)
    return max(0.0, (now - moment).total_seconds())


def _no_region(kind: BranchKind) -> str:
    return "everywhere" if kind is BranchKind.GLOBAL else "no region"


def name_lines(service: str, branch_id: str, indent: str) -> Iterator[str]:
    """Yields service and id of a branch, in one line if they fit."""
    name = click.style(service, bold=True)
    if len(indent) + len(service) + 2 + len(branch_id) <= COLUMNS:
        yield f"{indent}{name}  {branch_id}"
    else:
        yield f"{indent}{name}"
        yield f"{' ' * len(indent)}{branch_id}"


def joined(first: str, second: str) -> Iterator[str]:
    """Yields two parts in one line if they fit, otherwise the second one below, wrapped."""
    bare = click.unstyle(first)
    if len(bare) + 3 + len(click.unstyle(second)) <= COLUMNS:
        yield f"{first}   {second}"
        return
    yield first
    below = " " * (len(bare) - len(bare.lstrip()) + 3)
    if click.unstyle(second) == second:
        yield from wrapped(second, below)
    else:
        yield f"{below}{second}"


def styled(word: str) -> str:
    """Returns a status word in its color."""
    colors = {"OPEN": "yellow", "BLOCKED": "yellow", "closed": "green", "settled": "green"}
    colors |= {word: "magenta" for word, _ in ENDING_TEXTS.values()}
    return click.style(word, fg=colors.get(word))


# The tables


def request_tables(request: RequestDescription) -> list[Table]:
    """Returns a request, its branches and its blocked waits as tables."""
    head = (
        request.request_id,
        request.status.value,
        str(request.branches_total),
        timestamp(request.registered_at),
        str(request.revision),
    )
    tables = [Table(("request", "status", "branches", "registered", "revision"), (head,))]
    if request.branches:
        rows = tuple(_branch_row(branch) for branch in request.branches)
        headings: tuple[str, ...] = (
            "service", "branch", "status", "open in", "closed in", "tag", "zone", "parent",
            "registered", "kind", "monitored", "subscriptions",
        )  # fmt: skip
        if any(branch.writer or branch.ended_by for branch in request.branches):
            headings += ("registered by", "ended by")
            rows = tuple(
                (*row, branch.writer, ", ".join(branch.ended_by))
                for row, branch in zip(rows, request.branches, strict=True)
            )
        if any(part.ending for branch in request.branches for part in branch.regions):
            headings += ("ending",)
            rows = tuple(
                (*row, _endings(branch)) for row, branch in zip(rows, request.branches, strict=True)
            )
        tables.append(Table(headings, rows, title="branches"))
    if request.waiters:
        waiters = tuple(_waiter_row(waiter) for waiter in request.waiters)
        of_waiters = ("node", "services", "region", "tag", "zone", "blocked for", "waiter service",
                      "leased", "held by", "missing")  # fmt: skip
        tables.append(Table(of_waiters, waiters, title="blocked waits"))
    return tables


def _branch_row(branch: BranchDescription) -> tuple[str, ...]:
    regions: dict[Status, list[str]] = {}
    for part in branch.regions:
        regions.setdefault(part.status, []).append(part.region or _no_region(branch.kind))
    return (
        branch.service,
        branch.branch_id,
        branch.status.value,
        ", ".join(regions.get(Status.OPEN, ())),
        ", ".join(regions.get(Status.CLOSED, ())),
        branch.tag,
        branch.zone,
        branch.parent_branch_id,
        timestamp(branch.registered_at),
        branch.kind.value,
        "yes" if branch.monitored else "no",
        ", ".join(
            f"{part.region or _no_region(branch.kind)}={part.subscribers}"
            for part in branch.regions
            if part.status is Status.OPEN
        ),
    )


def _endings(branch: BranchDescription) -> str:
    return ", ".join(
        f"{part.region or _no_region(branch.kind)}={part.ending.value}"
        for part in branch.regions
        if part.ending is not None
    )


def _waiter_row(waiter: WaiterDescription) -> tuple[str, ...]:
    return (
        waiter.node,
        ", ".join(waiter.scope.services) or "all",
        waiter.scope.region or "any",
        waiter.scope.tag,
        "" if waiter.scope.zone is None else waiter.scope.zone or "(root)",
        "" if waiter.blocked_for is None else duration_text(waiter.blocked_for),
        waiter.scope.waiter_service,
        "yes" if waiter.leased else "no",
        ", ".join((*waiter.held_by, *(("…",) if waiter.held_by_more else ()))),
        ", ".join(waiter.missing_branches),
    )


def timestamp(moment: dt.datetime) -> str:
    """Returns a time in ISO 8601 with milliseconds."""
    return moment.isoformat(timespec="milliseconds")


# The changes


class ChangeKind(enum.Enum):
    """What happened to a request."""

    REGISTERED = "registered"
    """A branch was registered."""
    CLOSED = "closed"
    """A branch was closed in a region. No region: a global or regionless branch."""
    VERDICT = "verdict"
    """A branch now blocks the explained wait, or no longer does, or for another reason."""
    SUBSCRIBERS = "subscribers"
    """The number of subscriptions that cover a branch in a region changed."""
    WAIT_BEGAN = "wait_began"
    WAIT_ENDED = "wait_ended"
    SETTLED = "settled"
    """All branches are closed."""
    REOPENED = "reopened"


_KNOWN_TO_ONE_NODE = (ChangeKind.SUBSCRIBERS, ChangeKind.WAIT_BEGAN, ChangeKind.WAIT_ENDED)


@dataclass(frozen=True, slots=True)
class RequestChange:
    """One change of a request. Fields that do not apply to its kind are empty or None."""

    kind: ChangeKind
    request_id: str
    node: str
    """The node that reported the change. For a wait, the node where it is blocked."""
    at: dt.datetime | None
    """When the change happened if that is known, otherwise when it was seen."""
    revision: int
    """Revision of the description that shows the change."""
    branch_id: str = ""
    service: str = ""
    tag: str = ""
    region: str = ""
    regions: tuple[str, ...] = ()
    """Regions of a new branch. Empty for a global or regionless one."""
    is_global: bool = False
    subscribers: int | None = None
    verdict: Verdict | None = None
    scope: ScopeDescription | None = None
    """Scope of a wait."""
    ending: Ending | None = None


def changes(before: RequestDescription, after: RequestDescription) -> list[RequestChange]:
    """Returns what changed between two descriptions of a request.

    Both must have been requested with the same arguments. If they come from different nodes,
    changes of waits and subscribers are left out, because each node only knows its own.
    """
    found = [
        *_branch_changes(before, after),
        *_status_changes(before, after),
        *_wait_changes(before, after),
    ]
    if before.node == after.node:
        return found
    return [change for change in found if change.kind not in _KNOWN_TO_ONE_NODE]


def _branch_changes(
    before: RequestDescription, after: RequestDescription
) -> Iterator[RequestChange]:
    known = {branch.branch_id: branch for branch in before.branches}
    for branch in after.branches:
        old = known.pop(branch.branch_id, None)
        if old is None:
            yield _of_branch(ChangeKind.REGISTERED, after, branch, at=branch.registered_at)
            parts: tuple[RegionStatus | None, ...] = (None,) * len(branch.regions)
        else:
            parts = old.regions
        for was, part in zip(parts, branch.regions, strict=True):
            yield from _region_changes(after, branch, was, part)
        if old is not None and old.verdict is not branch.verdict:
            yield _of_branch(ChangeKind.VERDICT, after, branch, verdict=branch.verdict)
    # What is left in `known` is missing in a list of open branches. If the list is complete, these
    # branches have been closed.
    if len(after.branches) == after.branches_open:
        for branch in known.values():
            for part in branch.regions:
                if part.status is Status.OPEN:
                    yield _of_branch(ChangeKind.CLOSED, after, branch, region=part.region)


def _region_changes(
    after: RequestDescription,
    branch: BranchDescription,
    was: RegionStatus | None,
    part: RegionStatus,
) -> Iterator[RequestChange]:
    if part.status is Status.CLOSED:
        if was is None or was.status is Status.OPEN:
            closed = _of_branch(
                ChangeKind.CLOSED, after, branch, region=part.region, at=part.closed_at
            )
            yield replace(closed, ending=part.ending)
    elif was is not None and was.subscribers != part.subscribers:
        yield _of_branch(
            ChangeKind.SUBSCRIBERS,
            after,
            branch,
            region=part.region,
            subscribers=part.subscribers,
        )


def _of_branch(
    kind: ChangeKind,
    after: RequestDescription,
    branch: BranchDescription,
    *,
    at: dt.datetime | None = None,
    region: str = "",
    subscribers: int | None = None,
    verdict: Verdict | None = None,
) -> RequestChange:
    names_regions = kind is ChangeKind.REGISTERED and branch.kind is BranchKind.REGIONAL
    return RequestChange(
        kind=kind,
        request_id=after.request_id,
        node=after.node,
        at=at or after.answered_at,
        revision=after.revision,
        branch_id=branch.branch_id,
        service=branch.service,
        tag=branch.tag,
        region=region,
        regions=tuple(part.region for part in branch.regions) if names_regions else (),
        is_global=branch.kind is BranchKind.GLOBAL,
        subscribers=subscribers,
        verdict=verdict,
    )


def _status_changes(
    before: RequestDescription, after: RequestDescription
) -> Iterator[RequestChange]:
    if before.status is not after.status:
        settled = after.status is Status.CLOSED
        kind = ChangeKind.SETTLED if settled else ChangeKind.REOPENED
        yield RequestChange(kind, after.request_id, after.node, after.answered_at, after.revision)


def _wait_changes(before: RequestDescription, after: RequestDescription) -> Iterator[RequestChange]:
    # Waits have no ids, so compare how many there are of each scope at each node.
    was = Counter((waiter.node, waiter.scope) for waiter in before.waiters)
    now = Counter((waiter.node, waiter.scope) for waiter in after.waiters)
    for kind, more in ((ChangeKind.WAIT_BEGAN, now - was), (ChangeKind.WAIT_ENDED, was - now)):
        for node, scope in more.elements():
            yield RequestChange(
                kind, after.request_id, node, after.answered_at, after.revision, scope=scope
            )


def change_lines(change: RequestChange, when: str) -> list[str]:
    """Returns a change in words, after the time when it happened, in lines of 80 columns."""
    text = _change_text(change)
    first, *others = wrapped(f"{when}  {text}", " " * (len(when) + len(GAP)), first_indent="")
    word = text.partition(GAP)[0]
    return [first.replace(word, styled(word), 1), *others]


def _change_text(change: RequestChange) -> str:
    branch = f"{change.service}  {change.branch_id}"
    everywhere = "everywhere" if change.is_global else "in no region"
    place = f"in {change.region}" if change.region else everywhere
    match change.kind:
        case ChangeKind.REGISTERED:
            places = f"in {', '.join(change.regions)}" if change.regions else everywhere
            return f"OPEN  {branch}  {places}"
        case ChangeKind.CLOSED:
            word = "closed" if change.ending is None else ENDING_TEXTS[change.ending][0]
            return f"{word}  {branch}  {place}"
        case ChangeKind.VERDICT:
            return f"now  {branch}  {VERDICT_TEXTS[change.verdict]}"
        case ChangeKind.SUBSCRIBERS:
            count = f"{_subscriber_count(change.subscribers or 0)} at {change.node}"
            if not change.subscribers:
                count = f"NO SUBSCRIBER at {change.node}"
            return f"now  {branch}  {place}: {count}"
        case ChangeKind.WAIT_BEGAN | ChangeKind.WAIT_ENDED if change.scope is not None:
            verb = "wait began" if change.kind is ChangeKind.WAIT_BEGAN else "wait ended"
            return f"{verb}  at {change.node}  {scope_text(change.scope)}"
        case ChangeKind.SETTLED:
            return "settled  all branches of the request are closed"
        case _:
            return "OPEN  the request is open again"
