"""`rendezvous cluster` and `rendezvous check`: shows, checks and changes a running cluster."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TypeVar

import click

from rendezvous_raft.admin.failures import reason_at
from rendezvous_raft.admin.members import (
    ASK_TIMEOUT_S,
    MemberAnswer,
    ask_as_allowed,
    ask_members,
    ask_shards,
    leader_of,
)
from rendezvous_raft.cli.backup import recover, take
from rendezvous_raft.cli.check_perf import perf
from rendezvous_raft.cli.cluster_create import create
from rendezvous_raft.cli.options import DURATION
from rendezvous_raft.cli.output import GAP, Table, lines_with_problems, wrapped
from rendezvous_raft.cli.session import (
    ExitCode,
    Session,
    confirm,
    examples,
    fail,
    run,
    same_command,
    session_of,
    shared_options,
)
from rendezvous_raft.client import MemberSpec
from rendezvous_raft.client.results import ClusterDescription, DigestResult, MemberDescription
from rendezvous_raft.errors import AlreadyExists, InvalidArgument, RendezvousError, Unavailable
from rendezvous_raft.protocol.shard_map import HOME
from rendezvous_raft.tls.protection import WEAKER, cluster_warnings, refusal_of
from rendezvous_raft.types import Standing

T = TypeVar("T")

DIGEST_ATTEMPTS_MAX = 5
"""Attempts to get the digests of all members at the same revision while writes continue."""
CHANGE_TIMEOUT_S = 30.0
"""Time for a change of the members, or a transfer of the leadership."""
LEADER_ATTEMPTS_MAX = 10
"""Attempts to reach the leader while the leadership moves."""
POLL_INTERVAL_S = 0.5
"""Pause between two looks at the members."""
INIT_TIMEOUT_S = 10.0
"""Time for a new cluster to be founded."""
UNREACHED_S_MAX = 60.0
"""How long `cluster add` waits for a member that the leader cannot reach."""


@click.group()
def cluster() -> None:
    """Create, show and recover the cluster, and change its members or leader."""


cluster.add_command(create)
cluster.add_command(recover)
cluster.add_command(
    click.Command(
        "snapshot",
        callback=take.callback,
        params=take.params,
        help="An alias of `rendezvous snapshot take`.",
        epilog=examples("rendezvous cluster snapshot --endpoints 127.0.0.1:7610"),
    )
)


@click.group(commands=[perf])
def check() -> None:
    """Check the health or the speed of the cluster."""


# Show and check


@check.command(
    epilog=examples(
        "rendezvous check health",
        "rendezvous check health --wait 5m",
        "rendezvous check health --local && echo healthy",
    )
)
@click.option(
    "--local",
    is_flag=True,
    help="Check only the first node of --endpoints, for example as the health check of a"
    " container.",
)
@click.option(
    "--wait",
    type=DURATION,
    default=0.0,
    metavar="DURATION",
    help="Ask again until all are healthy, for at most so long.  [default: ask once]",
)
@click.option("--strict", is_flag=True, help="Also exit with status 1 if there is a warning.")
@shared_options
@click.pass_context
def health(ctx: click.Context, /, *, local: bool, wait: float, strict: bool) -> None:
    """Check that every member can serve clients, and show why one cannot.

    Runs the checks of /readyz on the nodes of --endpoints and on all members that they name, in all
    shards. Warns of members whose security differs, and of certificates of members, gateways and
    monitors that expire within 14 days.

    Exit status 0: all are healthy. 1: at least one is not, or does not answer. 3: none answers.
    """
    session = session_of(ctx)
    end_s = time.monotonic() + wait

    async def ask() -> dict[str, tuple[MemberAnswer, ...]]:
        return (
            {"": await ask_as_allowed(session, only_first=True)}
            if local
            else await ask_shards(session)
        )

    while True:
        names, answers = _flatten(run(session, ask, writes=False))
        warnings = _security_warnings(names, answers)
        healthy = not any(answer.problem for answer in answers)
        passes = healthy and not (strict and warnings)
        if passes or time.monotonic() >= end_s:
            break
        time.sleep(POLL_INTERVAL_S)
    rows = tuple(
        (answer.name, answer.region, answer.address, answer.health, answer.problem)
        for answer in answers
    )
    table = Table(("name", "region", "gRPC", "health", "problem"), rows)
    fields = [
        {
            "name": answer.name or None,
            "region": answer.region or None,
            "grpc_address": answer.address,
            "healthy": not answer.problem,
            "problem": answer.problem or None,
        }
        for answer in answers
    ]
    table, lines = _with_shards(names, table, fields)
    session.print_answer(
        {"healthy": healthy, "members": lines, "warnings": warnings},
        table,
        lines=lines,
        text=lines_with_problems(table),
    )
    for warning in warnings:
        session.note(f"warning: {warning}")
    if not any(answer.status for answer in answers):
        ctx.exit(ExitCode.UNREACHABLE)
    if not passes:
        ctx.exit(ExitCode.FAILED)


def _security_warnings(shards: Sequence[str], answers: Sequence[MemberAnswer]) -> list[str]:
    """Returns the warnings about the members that answer. Two shards may use the same names."""
    nodes = {
        f"{shard}/{answer.name}".removeprefix("/"): answer.status.security
        for shard, answer in zip(shards, answers, strict=True)
        if answer.status
    }
    return cluster_warnings(nodes, time.time())


def _flatten(shards: Mapping[str, Sequence[MemberAnswer]]) -> tuple[list[str], list[MemberAnswer]]:
    """Returns the shard of each answer, and the answers."""
    names = [name for name, answers in shards.items() for _ in answers]
    return names, [answer for answers in shards.values() for answer in answers]


def _with_shards(
    names: Sequence[str], table: Table, fields: Sequence[Mapping[str, object]]
) -> tuple[Table, Sequence[Mapping[str, object]]]:
    """Adds the shard of each member before its problem. Changes nothing for a single cluster."""
    if not any(names):
        return table, fields
    rows = tuple((*row[:-1], name, row[-1]) for name, row in zip(names, table.rows, strict=True))
    lines = [{**one, "shard": name} for name, one in zip(names, fields, strict=True)]
    return Table((*table.headings[:-1], "shard", "problem"), rows), lines


_WIDE = click.option("--wide", is_flag=True, help="Show all columns, as in a pipe.")


@cluster.command(epilog=examples("rendezvous cluster status", "rendezvous cluster status --wide"))
@_WIDE
@shared_options
@click.pass_context
def status(ctx: click.Context, /, *, wide: bool) -> None:
    """Show the state of every member, in all shards.

    Asks the nodes of --endpoints, and then all members that they name. Exit status 0 only means
    that at least one member answered. `rendezvous check health` checks all of them.
    """
    session = session_of(ctx)
    shards = run(session, lambda: ask_shards(session), writes=False)
    names, answers = _flatten(shards)
    home = shards.get(HOME) or tuple(answers)
    headings = ("name", "region", "gRPC", "cluster", "role", "term", "leader", "revision", "commit",
                "applied", "log", "requests", "open", "waits", "state", "version", "health",
                "problem")  # fmt: skip
    table = Table(headings, tuple(_status_row(answer) for answer in answers))
    usual = (
        "name",
        "region",
        "gRPC",
        "role",
        "revision",
        "waits",
        "health",
        *["shard"] * any(names),
    )
    table, fields = _with_shards(names, table, [_status_fields(answer) for answer in answers])
    leader = leader_of(home)
    session.print_answer(
        {"leader": leader.name if leader else None, "members": fields},
        table,
        lines=fields,
        text=[*lines_with_problems(table, *(() if wide else usual)), *_preference_lines(home)],
    )
    if not any(answer.status for answer in answers):
        raise _no_node(session)


def _preference_lines(answers: Sequence[MemberAnswer]) -> list[str]:
    """Returns where the members want the leader, and why it is elsewhere. Empty if none cares."""
    known = [answer.status for answer in answers if answer.status]
    members: dict[tuple[str, ...], list[str]] = {}
    for each in known:
        members.setdefault(each.preferred_leader_regions, []).append(each.name)
    if not any(members):
        return []
    settings = "; ".join(
        (", ".join(regions) or "none") + (f" (on {', '.join(names)})" if len(members) > 1 else "")
        for regions, names in members.items()
    )
    notes = dict.fromkeys(note for each in known for note in each.preferred_leader_notes)
    return [
        "",
        *wrapped(f"preferred leader regions: {settings}", GAP, first_indent=""),
        *(line for note in notes for line in wrapped(note, GAP * 2, first_indent=GAP)),
    ]


def _status_row(answer: MemberAnswer) -> tuple[str, ...]:
    status = answer.status
    if status is None:
        return (answer.name, answer.region, answer.address, *[""] * 13, answer.health,
                answer.problem)  # fmt: skip
    return (
        status.name,
        status.region,
        answer.address,
        status.cluster_identity,
        status.role.value if status.role else "",
        str(status.term),
        status.leader,
        str(status.revision),
        str(status.commit_index),
        str(status.applied_index),
        str(status.log_entries),
        str(status.requests),
        str(status.branches_open),
        str(status.waits_in_progress),
        status.durability,
        status.version,
        answer.health,
        answer.problem,
    )


def _status_fields(answer: MemberAnswer) -> dict[str, ClusterDescription | str | None]:
    return {
        "name": answer.name or None,
        "region": answer.region or None,
        "grpc_address": answer.address,
        "status": answer.status,
        "problem": answer.problem or None,
    }


@cluster.command(epilog=examples("rendezvous cluster members"))
@_WIDE
@shared_options
@click.pass_context
def members(ctx: click.Context, /, *, wide: bool) -> None:
    """List the members as the leader sees them.

    Shows which members vote, how far each one's log is behind, and why the leader cannot reach one.
    Exit status 3: there is no leader.
    """
    session = session_of(ctx)
    found = run(session, lambda: _leader(session), writes=False)
    if found is None or found.status is None:
        raise _no_leader(session)
    status = found.status
    headings = ("name", "region", "standing", "role", "connected", "match", "behind", "Raft",
                "gRPC", "HTTP", "problem")  # fmt: skip
    rows = tuple(
        (
            member.name,
            member.region,
            member.standing.value if member.standing else "",
            member.role.value if member.role else "",
            "yes" if member.connected else "no",
            str(member.match_index),
            str(max(0, status.commit_index - member.match_index)),
            member.raft_address,
            member.grpc_address,
            member.http_address,
            member.problem,
        )
        for member in status.members
    )
    table = Table(headings, rows)
    usual = ("name", "region", "standing", "role", "connected", "behind", "gRPC")
    session.print_answer(
        {"leader": status.leader, "term": status.term, "members": list(status.members)},
        table,
        lines=[{"member": member} for member in status.members],
        text=lines_with_problems(table, *(() if wide else usual)),
    )


@dataclass(frozen=True, slots=True)
class _MemberDigest:
    name: str
    result: DigestResult | None
    problem: str
    is_up: bool = True


@cluster.command(epilog=examples("rendezvous cluster digest"))
@shared_options
@click.pass_context
def digest(ctx: click.Context) -> None:
    """Check that all members have the same state.

    Compares a digest of each member's state. Members at the same revision must have the same
    digest.

    Exit status 0: all members have the same state. 1: they differ, or could not all be compared.
    """
    session = session_of(ctx)
    found = run(session, lambda: _digests(session), writes=False)
    by_revision: dict[int, set[str]] = {}
    for entry in found:
        if entry.result:
            by_revision.setdefault(entry.result.revision, set()).add(entry.result.digest)
    if not any(entry.is_up for entry in found):
        raise _no_node(session)
    diverged = any(len(digests) > 1 for digests in by_revision.values())
    rows = tuple(
        (
            entry.name,
            str(entry.result.revision) if entry.result else "",
            entry.result.digest if entry.result else "",
            entry.problem,
        )
        for entry in found
    )
    fields = [
        {
            "name": entry.name,
            "revision": entry.result.revision if entry.result else None,
            "digest": entry.result.digest if entry.result else None,
            "error": entry.problem or None,
        }
        for entry in found
    ]
    table = Table(("name", "revision", "digest", "problem"), rows)
    compared = len(by_revision) == 1 and all(entry.result for entry in found)
    session.print_answer(
        {"diverged": diverged, "all_compared": compared, "members": fields},
        table,
        lines=fields,
        text=lines_with_problems(table),
    )
    if diverged:
        raise fail(
            session,
            "members at the same revision have different states",
            next_step="stop the member that differs from the majority, keep its data directory, and"
            " report this error",
            exit_code=ExitCode.FAILED,
        )
    if not compared:
        silent = ", ".join(entry.name for entry in found if not entry.result)
        session.note(
            f"not compared: {silent}; run the command again when all members answer"
            if silent
            else "not all members were compared at the same revision; run the command again when"
            " there are fewer writes"
        )
        ctx.exit(ExitCode.FAILED)


async def _digests(session: Session) -> list[_MemberDigest]:
    """Returns the digest of every member, if possible all at the same revision."""
    found: list[_MemberDigest] = []
    for _ in range(DIGEST_ATTEMPTS_MAX):
        answers = await ask_as_allowed(session)
        known = [answer.status for answer in answers if answer.status]
        newest = max(known, key=lambda status: status.revision, default=None)
        found = await asyncio.gather(*(_digest(session, answer, newest) for answer in answers))
        revisions = {entry.result.revision for entry in found if entry.result}
        if len(revisions) <= 1:
            break
    return found


async def _digest(
    session: Session, answer: MemberAnswer, newest: ClusterDescription | None
) -> _MemberDigest:
    """Returns the digest of a member, at the revision of the newest one or later."""
    name = answer.name or answer.address
    if answer.status is None or newest is None:
        return _MemberDigest(name, None, answer.problem, is_up=False)
    try:
        async with session.connect(answer.address) as client:
            result = await client.digest(
                min_revision=newest.revision,
                cluster_identity=newest.cluster_identity,
                timeout=ASK_TIMEOUT_S,
            )
    except InvalidArgument:
        raise  # the endpoint is a gateway
    except RendezvousError as error:
        return _MemberDigest(name, None, reason_at(answer.address, error))
    return _MemberDigest(name, result, "")


# Found


INIT_EPILOG = examples(
    "rendezvous cluster init --endpoints 10.0.1.10:7600",
    "rendezvous cluster init --endpoints 10.0.1.10:7600 --without ap-1 --yes",
)


@cluster.command(epilog=INIT_EPILOG)
@click.option(
    "--without",
    multiple=True,
    metavar="NAME",
    help="A member that does not answer and never had data. Repeatable.  [default: ask]",
)
@click.option("--yes", is_flag=True, help="Do not ask for confirmation. Needs --without.")
@shared_options
@click.pass_context
def init(ctx: click.Context, /, *, without: tuple[str, ...], yes: bool) -> None:
    """Found a new cluster although some members do not answer.

    New nodes found their cluster by themselves when all members in their settings answer. Use this
    command only if one of them is broken before the cluster has ever worked. It asks the first node
    of --endpoints, which must be new and running. A majority of the voters must answer.

    The silent members must never have had data of this cluster. Otherwise that data is lost. So
    never run this command from a script that runs whenever a node starts.
    """
    session = session_of(ctx)
    if yes and not without:
        raise click.UsageError("--yes needs --without: name the members that never had data", ctx)
    address = session.endpoint_list[0]
    silent = without or run(session, lambda: _silent_members(session, address), writes=False)
    if not yes:
        click.echo(
            f"These members do not answer {address}: {', '.join(silent)}\n"
            "They must never have had data of this cluster. Otherwise that data is lost.",
            err=True,
        )
        confirm(session, "Found a new cluster without them?")
    identity = run(
        session,
        lambda: _found_without(session, address, silent),
        writes=True,
        again=same_command(ctx),
    )
    session.print_answer(
        {"identity": identity, "without": silent},
        Table(("identity", "without"), ((identity, ", ".join(silent)),)),
    )
    session.note(
        "next: the cluster works now. A member that was left out joins by itself when it starts"
        " with an empty data directory"
    )


async def _silent_members(session: Session, address: str) -> tuple[str, ...]:
    """Returns the members that do not answer a new node. Ends the command if all of them do."""
    async with session.connect(address) as client:
        try:
            silent = (await client.init_cluster(timeout=INIT_TIMEOUT_S)).silent
        except AlreadyExists as error:
            raise _has_cluster(session, error) from None
        if silent:
            return silent
        waiting = (await client.cluster_status(timeout=ASK_TIMEOUT_S)).waiting
    raise fail(
        session,
        f"all members answer {address}, so there is none to leave out",
        next_step=f"the node waits for another reason: {waiting}"
        if waiting
        else "see `rendezvous cluster status`: the cluster was founded in this moment",
        exit_code=ExitCode.FAILED,
    )


async def _found_without(session: Session, address: str, silent: tuple[str, ...]) -> str:
    async with session.connect(address) as client:
        try:
            return (await client.init_cluster(silent, timeout=INIT_TIMEOUT_S)).cluster_identity
        except AlreadyExists as error:
            raise _has_cluster(session, error) from None


def _has_cluster(session: Session, error: AlreadyExists) -> click.exceptions.Exit:
    return fail(
        session,
        error.message,
        next_step="see `rendezvous cluster status`; it says what a node waits for",
        exit_code=ExitCode.FAILED,
    )


# Change


ADD_EPILOG = examples(
    "rendezvous cluster add ap-2 --region ap --raft-address 10.0.3.8:7602 \\",
    "    --grpc-address 10.0.3.8:7600 --http-address 10.0.3.8:7601",
)


@cluster.command(epilog=ADD_EPILOG)
@click.argument("name")
@click.option("--region", required=True, metavar="NAME", help="Region that the node serves.")
@click.option(
    "--raft-address", required=True, metavar="HOST:PORT", help="Address for the other members."
)
@click.option("--grpc-address", required=True, metavar="HOST:PORT", help="Address for clients.")
@click.option(
    "--http-address",
    required=True,
    metavar="HOST:PORT",
    help="Address for health checks, metrics and status.",
)
@click.option("--non-voter", is_flag=True, help="The node only receives the log and never votes.")
@click.option(
    "--wait/--no-wait",
    default=True,
    help="Wait until the node is up to date and votes.  [default: wait]",
)
@shared_options
@click.pass_context
def add(ctx: click.Context, /, *, name: str, wait: bool, **member: str | bool) -> None:
    """Add a node to the cluster.

    Start the node with the setting `join = true`, before or after this command. It first receives
    the log, and votes as soon as it is up to date. If the leader cannot reach it for a minute, the
    command fails, but the node stays a member. Exit status 3: it could not be reached.

    The cluster refuses a node with another cluster_id, or with weaker TLS, roles or revocation.

    Adding a member again changes nothing, unless it was added with --non-voter: without that flag,
    it now becomes a voter.
    """
    session = session_of(ctx)
    spec = MemberSpec(name=name, **member)  # type: ignore[arg-type]

    async def add_it(endpoints: str) -> None:
        async with session.connect(endpoints) as client:
            await client.add_member(spec, timeout=CHANGE_TIMEOUT_S)

    run(session, lambda: _refuse_weaker(session, spec), writes=False)
    _change_members(ctx, add_it)
    session.note(f"{name} is a member now; if it is not running, start it with join = true")
    wanted = Standing.NON_VOTER if spec.non_voter else Standing.VOTER
    if wait:
        run(session, lambda: _wait_for_standing(session, name, wanted), writes=False)
    _print_done(session, name, "added")


async def _refuse_weaker(session: Session, spec: MemberSpec) -> None:
    """Ends the command before any change if the new node runs and would weaken the cluster.

    The members check the node again when it connects, because it may start later.
    """
    (new,) = await ask_members(replace(session, endpoints=spec.grpc_address), only_first=True)
    if new.status is None and new.refusal is None and session.tls.tls_ca:
        plain = Session(endpoints=spec.grpc_address)  # a node without TLS answers only this way
        (new,) = await ask_members(plain, only_first=True, timeout_s=ASK_TIMEOUT_S / 2)
    security = new.status.security if new.status and new.name == spec.name else None
    if security is None and new.refusal is None:
        return
    answers = await ask_as_allowed(session)
    known = [answer.status for answer in answers if answer.status and answer.name != spec.name]
    if any(member.name == spec.name for status in known for member in status.members):
        return
    if security is None:
        raise _weaker(session, f"{spec.name} does not accept this cluster's operator: {new.reason}")
    members = [status.security.protection for status in known if status.security]
    if refusal := refusal_of(spec.name, security.protection, members):
        raise _weaker(session, refusal)


def _weaker(
    session: Session, why: str, effect: str = "nothing was changed"
) -> click.exceptions.Exit:
    return fail(
        session,
        why,
        effect=effect,
        next_step="give the node the cluster_id, TLS, authorization and revocation list of the"
        " members, restart it, and repeat this command",
        exit_code=ExitCode.FAILED,
    )


@cluster.command(epilog=examples("rendezvous cluster remove ap-2"))
@click.argument("name")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@shared_options
@click.pass_context
def remove(ctx: click.Context, /, *, name: str, yes: bool) -> None:
    """Remove a member from the cluster. Stop its process afterwards.

    A leader first hands over the leadership. The cluster refuses the change if too few of the
    remaining voters can be reached. To undo the change, run `rendezvous cluster add`.
    """
    session = session_of(ctx)
    if not yes and (question := _question_before_removal(session, name)):
        confirm(session, question)

    async def remove_it(endpoints: str) -> None:
        async with session.connect(endpoints) as client:
            await client.remove_member(name, timeout=CHANGE_TIMEOUT_S)

    _change_members(ctx, remove_it)
    _print_done(session, name, "removed")


def _question_before_removal(session: Session, name: str) -> str:
    """Returns a question that says what the removal means. Empty if there is no such member."""
    leader = run(session, lambda: _leader(session), writes=False)
    if leader is None:
        raise _no_leader(session)
    member = _find(leader, name)
    if member is None or leader.status is None:
        return ""
    others = [each for each in leader.status.members if each.name != name]
    voters = sum(each.standing is Standing.VOTER for each in others)
    needed = voters // 2 + 1
    return (
        f"Remove {name} ({member.region}) from the cluster? It then works while {needed} of"
        f" {voters} voters are up."
    )


def _change_members(ctx: click.Context, change: Callable[[str], Awaitable[None]]) -> None:
    """Sends a change to the leader, and to the next one if the leadership moves meanwhile.

    `change` gets the endpoints of all members that answer, the leader first. A leader that is asked
    to remove itself hands over, and the client then continues at the next one.
    """
    session = session_of(ctx)

    async def send(_leader: MemberAnswer, endpoints: str) -> bool:
        await change(endpoints)
        return True

    if not run(session, lambda: _at_leader(session, send), writes=True, again=same_command(ctx)):
        raise _no_leader(session)


async def _at_leader(
    session: Session, send: Callable[[MemberAnswer, str], Awaitable[T]]
) -> T | None:
    """Waits for an election, and follows a leadership that moves. None: there is no leader."""
    for attempt in range(1, LEADER_ATTEMPTS_MAX + 1):
        answers = await ask_as_allowed(session)
        leader = leader_of(answers)
        if leader is not None:
            others = [each.address for each in answers if each.status and each is not leader]
            try:
                return await send(leader, ",".join((leader.address, *others)))
            except Unavailable as error:
                # `Unavailable` means that nothing was changed, so another leader can do it.
                if error.leader == leader.name or attempt == LEADER_ATTEMPTS_MAX:
                    raise
        await asyncio.sleep(POLL_INTERVAL_S)
    return None


async def _leader(session: Session) -> MemberAnswer | None:
    return leader_of(await ask_as_allowed(session))


async def _wait_for_standing(session: Session, name: str, wanted: Standing) -> None:
    """Prints how far the member is behind, until it has the wanted standing.

    Raises:
        click.exceptions.Exit: The leader could not reach it for `UNREACHED_S_MAX`.
    """
    printed, started_s = "", time.monotonic()
    reached_s, problem = started_s, ""
    while True:
        leader = await _leader(session)
        member = _find(leader, name)
        if leader is not None and leader.status is not None and member is not None:
            if member.standing is wanted:
                seconds = time.monotonic() - started_s
                session.note(f"{name} is a {wanted.value} after {seconds:.1f} s")
                return
            if WEAKER in member.problem:
                raise _weaker(session, member.problem, f"{name} is listed, but gets no log or vote")
            behind = max(0, leader.status.commit_index - member.match_index)
            state = f"{behind} entries behind"
            if member.connected:
                reached_s = time.monotonic()
                if not member.match_index:
                    own = _find(leader, leader.name)
                    state += f"; it has not answered {leader.name} yet"
                    state += f" at {own.raft_address}" if own else ""
            else:
                problem = member.problem or member.raft_address
                state = f"{leader.name} cannot reach it yet at {problem}"
            if state != printed:
                session.note(f"{name}: {state}")
                printed = state
        if time.monotonic() - reached_s >= UNREACHED_S_MAX:
            raise _unreached(session, name, problem)
        await asyncio.sleep(POLL_INTERVAL_S)


def _unreached(session: Session, name: str, problem: str) -> click.exceptions.Exit:
    why = f"the leader cannot reach it at {problem}" if problem else "no leader answers"
    return fail(
        session,
        f"{name} was added, but it does not receive the log: {why}",
        effect=f"{name} is a member without a vote",
        next_step=f"start {name} with `join = true`, and it joins by itself; if its address is"
        f" wrong, run `rendezvous cluster remove {name}` and add it again",
        exit_code=ExitCode.UNREACHABLE,
    )


def _find(leader: MemberAnswer | None, name: str) -> MemberDescription | None:
    known = leader.status.members if leader is not None and leader.status is not None else ()
    return next((member for member in known if member.name == name), None)


def _print_done(session: Session, name: str, done: str) -> None:
    session.print_answer({"name": name, "done": done}, Table(("name", "done"), ((name, done),)))


@cluster.command(
    "transfer-leader",
    epilog=examples("rendezvous cluster transfer-leader", "rendezvous cluster transfer-leader n2"),
)
@click.argument("target", metavar="[NAME]", default="")
@shared_options
@click.pass_context
def transfer_leader(ctx: click.Context, /, *, target: str) -> None:
    """Ask the leader to hand over the leadership.

    NAME is the member that should lead. By default, the leader chooses the one with the most
    complete log, in a preferred region if it can.

    A member that you name keeps the leadership, also outside `preferred_leader_regions`, until the
    next election or transfer.
    """
    session = session_of(ctx)

    async def transfer(leader: MemberAnswer, _endpoints: str) -> str:
        # A leader with preferred regions has to hear that it should stay.
        if leader.name == target and not (leader.status and leader.status.preferred_leader_regions):
            return target
        async with session.connect(leader.address) as client:
            return await client.transfer_leadership(target, timeout=CHANGE_TIMEOUT_S)

    chosen = run(session, lambda: _at_leader(session, transfer), writes=True)
    if chosen is None:
        raise _no_leader(session)
    session.print_answer({"target": chosen}, Table(("target",), ((chosen,),)))


def _no_leader(session: Session) -> click.exceptions.Exit:
    """Asks the members again, and prints why none of them answers as the leader."""
    answers = run(session, lambda: ask_as_allowed(session), writes=False)
    problems = [f"{answer.name or 'a node'}: {answer.problem}" for answer in answers]
    return fail(
        session,
        "\n  ".join(["the cluster has no leader, or its leader does not answer", *problems]),
        next_step="wait a few seconds for the election; if a member has moved, add its new address"
        " to --endpoints",
        exit_code=ExitCode.UNREACHABLE,
    )


def _no_node(session: Session) -> click.exceptions.Exit:
    return fail(
        session,
        f"no node answers at {session.endpoints}",
        next_step="check --endpoints and the --tls-… options, and whether the nodes are running",
        exit_code=ExitCode.UNREACHABLE,
    )
