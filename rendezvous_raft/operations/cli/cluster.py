"""`rendezvous cluster` and `rendezvous check`: shows, checks and changes a running cluster."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import click

from rendezvous_raft.client import MemberSpec
from rendezvous_raft.client.descriptions import ClusterDescription
from rendezvous_raft.operations.admin import membership
from rendezvous_raft.operations.admin.health import (
    DIGEST_TIMEOUT_S,
    ask_digests,
    check_health,
    flatten,
    load_warnings,
)
from rendezvous_raft.operations.admin.members import (
    MemberAnswer,
    ask_shards,
    leader_of,
)
from rendezvous_raft.operations.cli.backup import recover
from rendezvous_raft.operations.cli.check_perf import perf
from rendezvous_raft.operations.cli.cluster_create import create
from rendezvous_raft.operations.cli.invocation import (
    confirm,
    fail,
    run,
    same_command,
    session_of,
    shared_options,
)
from rendezvous_raft.operations.cli.options import DURATION
from rendezvous_raft.operations.cli.output import GAP, Table, lines_with_problems, wrapped
from rendezvous_raft.operations.cli.parameters import examples
from rendezvous_raft.operations.cli.session import ExitCode, Session
from rendezvous_raft.protocol.shard_map import HOME
from rendezvous_raft.types import Standing


@click.group()
def cluster() -> None:
    """Create, show and recover the cluster, and change its members or leader."""


cluster.add_command(create)
cluster.add_command(recover)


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
    " container. A full state is then only a warning.",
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
    shards. A member is also unhealthy if the leader cannot reach it, if the shard map has
    another identity for it, or if the state is full or too large for it. Warns of load shedding,
    calls that keep failing, services that lag or have no monitor, failing disks, members whose
    security differs, and certificates of members, gateways and monitors that expire within 14 days.

    Exit status 0: all are healthy. 1: at least one is not, or does not answer. 3: none answers.
    """
    session = session_of(ctx)
    found = run(
        session,
        lambda: check_health(session, local=local, strict=strict, wait_s=wait),
        writes=False,
    )
    answers, warnings = found.answers, found.warnings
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
    table, lines = _with_shards(found.shards, table, fields)
    session.print_answer(
        {"healthy": found.is_healthy, "members": lines, "warnings": warnings},
        table,
        lines=lines,
        text=lines_with_problems(table),
    )
    for warning in warnings:
        session.note(f"warning: {warning}")
    if not any(answer.status for answer in answers):
        ctx.exit(ExitCode.UNREACHABLE)
    if not found.passes(strict=strict):
        ctx.exit(ExitCode.FAILED)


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

    Asks the nodes of --endpoints, and then all members that they name. Warns if one of them sheds
    load, and names the services that it refuses. Exit status 0 only means that at least one member
    answered. `rendezvous check health` checks all of them.
    """
    session = session_of(ctx)
    shards = run(session, lambda: ask_shards(session), writes=False)
    names, answers = flatten(shards)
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
    leader, warnings = leader_of(home), load_warnings(names, answers)
    session.print_answer(
        {"leader": leader.name if leader else None, "members": fields, "warnings": warnings},
        table,
        lines=fields,
        text=[*lines_with_problems(table, *(() if wide else usual)), *_preference_lines(home)],
    )
    for warning in warnings:
        session.note(f"warning: {warning}")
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
    status = run(session, lambda: membership.leader_status(session), writes=False)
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


@cluster.command(epilog=examples("rendezvous cluster digest"))
@click.option(
    "--timeout",
    type=DURATION,
    default=DIGEST_TIMEOUT_S,
    metavar="DURATION",
    help="Time that a member may take for its digest.  [default: 1h]",
)
@shared_options
@click.pass_context
def digest(ctx: click.Context, /, *, timeout: float) -> None:
    """Check that all members have the same state.

    Compares a digest of each member's state. Members at the same revision must have the same
    digest. A member needs one to two seconds per 100,000 requests, and serves meanwhile.

    Exit status 0: all members have the same state. 1: they differ, or could not all be compared.
    """
    session = session_of(ctx)
    digests = run(session, lambda: ask_digests(session, timeout_s=timeout), writes=False)
    found, diverged, compared = digests.members, digests.have_diverged, digests.are_all_compared
    if not any(entry.is_up for entry in found):
        raise _no_node(session)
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
    session.print_answer(
        {"diverged": diverged, "all_compared": compared, "members": fields},
        table,
        lines=fields,
        text=lines_with_problems(table),
    )
    if diverged:
        raise fail(
            session,
            "the members have different states",
            next_step="keep all data directories: a member that differs may be the only one with"
            ' some acknowledged writes. Follow "A member has diverged" in docs/recovery.md',
            exit_code=ExitCode.FAILED,
        )
    if not compared:
        silent = ", ".join(entry.name for entry in found if entry.problem)
        session.note(
            f"not compared: {silent}; run the command again when all members are healthy"
            if silent
            else "not all members were compared at the same revision; run the command again when"
            " there are fewer writes"
        )
        ctx.exit(ExitCode.FAILED)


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
    """Bootstrap a new cluster although some members are unreachable.

    A cluster bootstraps automatically once all members in the settings are running. Use this
    command only if one of them is broken before the cluster has ever worked. It asks the first node
    of --endpoints, which must be new and running. A majority of the voters must answer.

    If an unreachable member has data of this cluster, that data is lost. So never run this command
    from a script that runs whenever a node starts.
    """
    session = session_of(ctx)
    if yes and not without:
        raise click.UsageError("--yes needs --without: name the members that never had data", ctx)
    address = session.endpoint_list[0]
    silent = without or run(
        session, lambda: membership.silent_members(session, address), writes=False
    )
    if not yes:
        click.echo(
            f"These members do not answer {address}: {', '.join(silent)}\n"
            "They must never have had data of this cluster. Otherwise that data is lost.",
            err=True,
        )
        confirm(session, "Bootstrap a new cluster without them?")
    identity = run(
        session,
        lambda: membership.bootstrap_without(session, address, silent),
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
    command fails, but the node stays a member. Exit status 3: it could not be reached. The command
    does not wait for a non-voter.

    The cluster refuses a node with another cluster_id, with weaker TLS, roles or revocation, or
    with too little memory for the state.

    Adding a member again changes nothing, unless it was added with --non-voter: without that flag,
    it now becomes a voter.
    """
    session = session_of(ctx)
    spec = MemberSpec(name=name, **member)  # type: ignore[arg-type]
    run(session, lambda: membership.refuse_weaker(session, spec), writes=False)
    run(session, lambda: membership.add_member(session, spec), writes=True, again=same_command(ctx))
    session.note(f"{name} is a member now; if it is not running, start it with join = true")
    wanted = Standing.NON_VOTER if spec.non_voter else Standing.VOTER
    if wait:
        run(
            session,
            lambda: membership.wait_for_standing(session, name, wanted, session.note),
            writes=False,
        )
    _print_done(session, name, "added")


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
    run(
        session,
        lambda: membership.remove_member(session, name),
        writes=True,
        again=same_command(ctx),
    )
    _print_done(session, name, "removed")


def _question_before_removal(session: Session, name: str) -> str:
    """Returns a question that says what the removal means. Empty if there is no such member."""
    listed = run(session, lambda: membership.leader_status(session), writes=False).members
    member = next((each for each in listed if each.name == name), None)
    if member is None:
        return ""
    others = [each for each in listed if each.name != name]
    voters = sum(each.standing is Standing.VOTER for each in others)
    needed = voters // 2 + 1
    return (
        f"Remove {name} ({member.region}) from the cluster? It then works while {needed} of"
        f" {voters} voters are up."
    )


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
    chosen = run(session, lambda: membership.transfer_leadership(session, target), writes=True)
    session.print_answer({"target": chosen}, Table(("target",), ((chosen,),)))


def _no_node(session: Session) -> click.exceptions.Exit:
    return fail(
        session,
        f"no node answers at {session.endpoints}",
        next_step="check --endpoints and the --tls-… options, and whether the nodes are running",
        exit_code=ExitCode.UNREACHABLE,
    )
