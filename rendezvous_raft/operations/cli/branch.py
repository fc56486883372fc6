"""`rendezvous branch`: registers and closes branches by hand."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping
from typing import Any, BinaryIO

import click

from rendezvous_raft.base.settings.inputs import decode_text
from rendezvous_raft.client import BranchSpec, CloseSpec
from rendezvous_raft.client.results import (
    CloseBranchesResult,
    CloseBranchResult,
    RegisterBranchesResult,
    RegisterBranchResult,
)
from rendezvous_raft.operations.cli.invocation import run, same_command, session_of, shared_options
from rendezvous_raft.operations.cli.options import DURATION, revision_text, timeout_option
from rendezvous_raft.operations.cli.output import Table
from rendezvous_raft.operations.cli.parameters import examples
from rendezvous_raft.operations.cli.session import ExitCode
from rendezvous_raft.protocol.ids import IdFactory
from rendezvous_raft.protocol.limits import BRANCHES_PER_CALL_MAX


@click.group()
def branch() -> None:
    """Register and close branches.

    A branch is one write of a request. It is open in a region until its data is visible there.
    """


REGISTER_EPILOG = examples(
    "rendezvous branch register --service post-storage --region eu --region us \\",
    "    --request r1 --branch post-1",
    'echo \'{"service": "media", "regions": ["us"], "branch_id": "media-1"}\' |',
    "    rendezvous branch register --request r1 --file -",
)


@branch.command(epilog=REGISTER_EPILOG)
@click.option("--service", default="", metavar="NAME", help="Service that writes the data.")
@click.option(
    "--region",
    "regions",
    multiple=True,
    metavar="NAME",
    help="Region where the data will become visible. Repeatable.",
)
@click.option(
    "--global",
    "is_global",
    is_flag=True,
    help="Open the branch in every region, instead of naming regions. It can only be closed"
    " everywhere at once.",
)
@click.option(
    "--request", "request_id", metavar="ID", help="Request of the branch.  [default: a new one]"
)
@click.option("--branch", "branch_id", metavar="ID", help="Id of the branch.  [default: a new one]")
@click.option("--tag", default="", metavar="TAG", help="Name of the operation in the service.")
@click.option("--zone", metavar="ZONE", help="Zone of the writer.  [default: the root zone]")
@click.option("--parent", default="", metavar="BRANCH", help="Branch that caused this one.")
@click.option(
    "--locator",
    default="",
    metavar="TEXT",
    help="Where the data is, for monitors. At most 512 bytes.",
)
@click.option(
    "--unmonitored",
    is_flag=True,
    help="Do not give the branch to monitors. Close it with `rendezvous branch close`.",
)
@click.option(
    "--file",
    "source",
    type=click.File("rb"),
    help="Register the branches in this file instead, all or none; - is standard input. The file"
    " has one JSON object per line, or a JSON list of them. Fields: service, regions or global,"
    " branch_id, tag, zone, parent_branch_id, locator, monitored.",
)
@click.option(
    "--await-registration",
    type=DURATION,
    help="Wait up to this long for a parent that is not registered yet.  [default: do not wait]",
)
@timeout_option
@shared_options
@click.pass_context
def register(
    ctx: click.Context,
    /,
    *,
    source: BinaryIO | None,
    request_id: str | None,
    await_registration: float | None,
    timeout: float,
    is_global: bool,
    **fields: Any,
) -> None:
    """Register a branch, before writing its data.

    From then on, readers of the request wait until the branch is closed. The request is registered
    too if it is new. Repeating the command is safe if you give the ids (--request and --branch). If
    the command fails and the branch may exist, it prints how to repeat it with the same ids.
    """
    if source is not None:
        given = [name for name, value in {**fields, "global": is_global}.items() if value]
        if given:
            raise click.UsageError(
                f"--file replaces the options that describe a branch; remove {_FLAGS[given[0]]}"
            )
        branches = _branches_of(source)
    else:
        branches = [_branch_of(is_global=is_global, **fields)]
    session = session_of(ctx)
    # Choose the ids here, so that an error message can say how to repeat the command.
    new_ids = IdFactory()
    chosen = request_id or new_ids.request_id()
    branches = [
        dataclasses.replace(spec, branch_id=spec.branch_id or new_ids.branch_id(spec.service))
        for spec in branches
    ]
    more = {"request": None if request_id else chosen}
    if source is None:
        again = same_command(
            ctx, **more, branch=None if fields["branch_id"] else branches[0].branch_id
        )
    else:
        lines = "\n".join(map(_line_of, branches))
        again = f"{same_command(ctx, **more, file='-')} <<'END'\n{lines}\nEND"

    async def work() -> RegisterBranchResult | RegisterBranchesResult:
        async with session.connect(session.endpoints) as client:
            if source is None:
                spec = dataclasses.asdict(branches[0])
                return await client.register_branch(
                    spec.pop("service"),
                    **spec,
                    request_id=chosen,
                    await_registration=await_registration,
                    timeout=timeout,
                )
            return await client.register_branches(
                branches,
                request_id=chosen,
                await_registration=await_registration,
                timeout=timeout,
            )

    result = run(session, work, writes=True, again=again)
    ids = (result.branch_id,) if isinstance(result, RegisterBranchResult) else result.branch_ids
    existed = "yes" if result.already_existed else "no"
    revision = revision_text(result.revision, result.cluster_identity)
    rows = tuple((result.request_id, name, revision, existed) for name in ids)
    session.print_answer(result, Table(("request", "branch", "revision", "existed"), rows))


_FLAGS = {"regions": "--region", "branch_id": "--branch"} | {
    name: f"--{name}"
    for name in ("service", "global", "tag", "zone", "parent", "locator", "unmonitored")
}
"""Option by parameter name."""


def _branch_of(
    *,
    service: str,
    regions: tuple[str, ...],
    is_global: bool,
    branch_id: str | None,
    tag: str,
    zone: str | None,
    parent: str,
    locator: str,
    unmonitored: bool,
) -> BranchSpec:
    if not service:
        raise click.UsageError("give --service NAME, or --file FILE")
    if is_global == bool(regions):
        raise click.UsageError("give either --region NAME (repeatable) or --global")
    return BranchSpec(
        service, regions, branch_id, tag, zone, parent, not unmonitored, locator.encode()
    )


class _InvalidFile(ValueError):
    """The text of `--file` is invalid. The message names the place and what is expected."""


def _branches_of(source: BinaryIO) -> list[BranchSpec]:
    """Reads the branches of `--file`.

    Raises:
        click.UsageError: The text is invalid. The message names the place and what is expected.
    """
    try:
        text = decode_text(source.read())
    except ValueError as error:
        raise click.UsageError(f"--file: {getattr(source, 'name', '-')}: {error}") from None
    try:
        entries = _entries(text)
        if not 1 <= len(entries) <= BRANCHES_PER_CALL_MAX:
            raise _InvalidFile(
                f"expected 1 to {BRANCHES_PER_CALL_MAX} branches, found {len(entries)}"
            )
        return [_spec(entry, f"branches[{index}]") for index, entry in enumerate(entries)]
    except _InvalidFile as error:
        raise click.UsageError(f"--file: {error}") from None


def _entries(text: str) -> list[Any]:
    """Returns the values of a JSON list, of JSON lines, or of a single JSON object."""
    try:
        whole = json.loads(text)
    except json.JSONDecodeError:
        lines = [(n, line) for n, line in enumerate(text.splitlines(), 1) if line.strip()]
        return [_line(number, line) for number, line in lines]
    return whole if isinstance(whole, list) else [whole]


def _line(number: int, line: str) -> Any:
    try:
        return json.loads(line)
    except json.JSONDecodeError as error:
        raise _InvalidFile(f"line {number} is not valid JSON: {error.msg}") from None


_TEXT_FIELDS = ("service", "branch_id", "tag", "zone", "parent_branch_id", "locator")
_FIELDS = (*_TEXT_FIELDS, "regions", "monitored", "global")


def _spec(entry: Any, place: str) -> BranchSpec:
    if not isinstance(entry, Mapping):
        raise _InvalidFile(f"{place} must be an object with the fields of a branch")
    for name in entry:
        if name not in _FIELDS:
            raise _InvalidFile(
                f"{place}.{name} does not exist; the fields are {', '.join(_FIELDS)}"
            )
    for name in _TEXT_FIELDS:
        if not isinstance(entry.get(name, ""), str):
            raise _InvalidFile(f"{place}.{name} must be a string")
    for name in ("monitored", "global"):
        if not isinstance(entry.get(name, True), bool):
            raise _InvalidFile(f"{place}.{name} must be true or false")
    regions = entry.get("regions", [])
    if not isinstance(regions, list) or not all(isinstance(name, str) for name in regions):
        raise _InvalidFile(f"{place}.regions must be a list of strings")
    if bool(regions) == entry.get("global", False):
        raise _InvalidFile(f'{place} must have either "regions" or "global": true')
    return BranchSpec(
        entry.get("service", ""),
        tuple(regions),
        entry.get("branch_id"),
        entry.get("tag", ""),
        entry.get("zone"),
        entry.get("parent_branch_id", ""),
        entry.get("monitored", True),
        entry.get("locator", "").encode(),
    )


def _line_of(spec: BranchSpec) -> str:
    """Returns a branch as a line of `--file`."""
    fields = dataclasses.asdict(spec)
    fields |= {"global": not spec.regions, "locator": spec.locator.decode()}
    monitored = fields.pop("monitored")
    given = {name: value for name, value in fields.items() if value}
    return json.dumps(given if monitored else {**given, "monitored": False}, ensure_ascii=False)


CLOSE_EPILOG = examples(
    "rendezvous branch close post-1 --region us",
    "rendezvous branch close post-1 --all-regions",
)


@branch.command(epilog=CLOSE_EPILOG)
@click.argument("branch_ids", metavar="BRANCH…", nargs=-1, required=True)
@click.option("--region", metavar="NAME", help="Close the branches in this region.")
@click.option("--all-regions", is_flag=True, help="Close the branches in all their regions.")
@click.option(
    "--global", "is_global", is_flag=True, help="Close branches that were opened with --global."
)
@click.option(
    "--await-registration",
    type=DURATION,
    help="Wait up to this long for branches that are not registered yet.  [default: do not wait]",
)
@timeout_option
@shared_options
@click.pass_context
def close(
    ctx: click.Context,
    /,
    *,
    branch_ids: tuple[str, ...],
    region: str | None,
    all_regions: bool,
    is_global: bool,
    await_registration: float | None,
    timeout: float,
) -> None:
    """Close branches, so that readers stop waiting for them.

    Normally a monitor does this once the data is visible. This command does not check the data:
    readers that it releases may not find it. Closing a branch again does nothing.

    If you give several branches, each is closed on its own. Exit status 1: one could not be closed.
    """
    if [bool(region), all_regions, is_global].count(True) != 1:
        raise click.UsageError("give one of --region NAME, --all-regions and --global")
    closes = [
        CloseSpec(branch_id, region or "", all_regions, by_hand=True) for branch_id in branch_ids
    ]
    if len(closes) == 1:
        _close_one(ctx, closes[0], await_registration=await_registration, timeout_s=timeout)
    elif not _close_several(ctx, closes, await_registration=await_registration, timeout_s=timeout):
        ctx.exit(ExitCode.FAILED)


def _close_one(
    ctx: click.Context, spec: CloseSpec, *, await_registration: float | None, timeout_s: float
) -> None:
    session = session_of(ctx)

    async def work() -> CloseBranchResult:
        async with session.connect(session.endpoints) as client:
            return await client.close_branch(
                spec.branch_id,
                region=spec.region,
                all_regions=spec.all_regions,
                by_hand=spec.by_hand,
                await_registration=await_registration,
                timeout=timeout_s,
            )

    result = run(session, work, writes=True, again=same_command(ctx))
    answer = {"branch_id": spec.branch_id, "closed": result.closed,
              "already_closed": result.already_closed, "revision": result.revision}  # fmt: skip
    revision = revision_text(result.revision, result.cluster_identity)
    row = (spec.branch_id, "now" if result.closed else "before", revision)
    session.print_answer(answer, Table(("branch", "closed", "revision"), (row,)))


def _close_several(
    ctx: click.Context,
    closes: list[CloseSpec],
    *,
    await_registration: float | None,
    timeout_s: float,
) -> bool:
    """Closes the branches and prints a result for each. Returns whether all were closed."""
    session = session_of(ctx)

    async def work() -> CloseBranchesResult:
        async with session.connect(session.endpoints) as client:
            return await client.close_branches(
                closes, await_registration=await_registration, timeout=timeout_s
            )

    result = run(session, work, writes=True, again=same_command(ctx))
    results = list(zip(closes, result.results, strict=True))
    fields = [
        {
            "branch_id": spec.branch_id,
            "closed": one.closed,
            "already_closed": one.already_closed,
            "failure": one.failure and {"code": one.failure.code, "message": one.failure.message},
        }
        for spec, one in results
    ]
    rows = tuple(
        (
            spec.branch_id,
            str(one.failure) if one.failure else "now" if one.closed else "before",
            revision_text(result.revision, result.cluster_identity),
        )
        for spec, one in results
    )
    session.print_answer(
        {"results": fields, "revision": result.revision},
        Table(("branch", "closed", "revision"), rows),
        lines=fields,
    )
    return not any(one.failure for one in result.results)
