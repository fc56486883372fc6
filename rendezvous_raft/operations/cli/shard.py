"""`rendezvous shard`: the Raft groups that divide the requests among them."""

from __future__ import annotations

from functools import partial

import click

from rendezvous_raft.client.shard_admin import ShardAdmin
from rendezvous_raft.operations.admin import shards
from rendezvous_raft.operations.cli.invocation import confirm, run, session_of, shared_options
from rendezvous_raft.operations.cli.options import CALL_TIMEOUT_S, DURATION
from rendezvous_raft.operations.cli.output import Table
from rendezvous_raft.operations.cli.parameters import examples
from rendezvous_raft.operations.cli.session import Session
from rendezvous_raft.protocol.shard_map import Shard, ShardState
from rendezvous_raft.types import identity_text

_timeout_option = click.option(
    "--timeout",
    type=DURATION,
    default=CALL_TIMEOUT_S,
    help="Give up when a shard does not answer for this time, such as 500ms.  [default: 10s]",
)


@click.group()
def shard() -> None:
    """List, add, drain and remove shards.

    A shard is a cluster that holds some of the requests. The first cluster is the shard `home`.
    Repeat a command that was interrupted: it continues where it stopped.
    """


@shard.command("list", epilog=examples("rendezvous shard list"))
@click.option("--all", "with_retired", is_flag=True, help="Also list the retired shards.")
@_timeout_option
@shared_options
@click.pass_context
def list_shards(ctx: click.Context, /, *, with_retired: bool, timeout: float) -> None:
    """List the shards with their states and sizes."""
    session = session_of(ctx)
    work = partial(
        shards.list_shards, session, with_retired=with_retired, timeout_s=timeout or CALL_TIMEOUT_S
    )
    entries = [
        _entry(one.shard)
        | {"requests": one.requests, "branches_open": one.branches_open, "problem": one.problem}
        for one in run(session, work, writes=False)
    ]
    columns = ("name", "state", "requests", "branches_open", "cluster_identity", "endpoints")
    rows = tuple(tuple(_cell(entry[column]) for column in columns) for entry in entries)
    table = Table(("shard", "state", "requests", "open", "identity", "endpoints"), rows)
    session.print_answer({"shards": entries}, table, lines=entries)
    for entry in entries:
        if entry["problem"]:
            session.note(f"{entry['name']}: {entry['problem']}")


@shard.command(epilog=examples("rendezvous shard add s2 10.0.2.10:7600"))
@click.argument("name")
@click.argument("nodes", metavar="HOST:PORT,…")
@click.option(
    "--monitor-timeout",
    type=DURATION,
    default=60.0,
    help="How long to wait until the monitors have subscribed.  [default: 60s]",
)
@click.option("--force", is_flag=True, help="Accept a shard missing from a restored shard map.")
@_timeout_option
@shared_options
@click.pass_context
def add(
    ctx: click.Context,
    /,
    *,
    name: str,
    nodes: str,
    monitor_timeout: float,
    force: bool,
    timeout: float,
) -> None:
    """Make a new, unused cluster a shard.

    The shard becomes active when a monitor of every announced service and region has subscribed to
    it. Add a shard again to end its drain, after its members have changed, and after a restore.

    A shard with another cluster_id, or with weaker TLS, roles or revocation, is refused.
    """
    session = session_of(ctx)
    admin = _admin(session, timeout)
    added = run(
        session, lambda: admin.add(name, nodes, timeout_s=monitor_timeout, force=force), writes=True
    )
    _print(session, added)


@shard.command(epilog=examples("rendezvous shard drain s2"))
@click.argument("name")
@_timeout_option
@shared_options
@click.pass_context
def drain(ctx: click.Context, /, *, name: str, timeout: float) -> None:
    """Send no new requests to a shard.

    It keeps serving the requests that it has, and shrinks as they expire.
    """
    session = session_of(ctx)
    _print(session, run(session, lambda: _admin(session, timeout).drain(name), writes=True))


@shard.command(epilog=examples("rendezvous shard remove s2"))
@click.argument("name")
@click.option("--force", is_flag=True, help="Remove an unreachable shard, and lose its requests.")
@click.option("--yes", is_flag=True, help="Do not ask for a confirmation of --force.")
@_timeout_option
@shared_options
@click.pass_context
def remove(ctx: click.Context, /, *, name: str, force: bool, yes: bool, timeout: float) -> None:
    """Hand a shard over to the home shard, which then answers for its requests.

    Calls for these requests block during the hand-over. To keep it short, drain the shard some
    minutes before. Stop its nodes when this command has succeeded.
    """
    session = session_of(ctx)
    if force and not yes:
        confirm(session, f"If {name} does not answer, waits for its requests fail for good. Go on?")
    run(session, lambda: _admin(session, timeout).retire(name, force=force), writes=True)
    table = Table(("shard", "state"), ((name, ShardState.RETIRED.value),))
    session.print_answer({"name": name, "state": ShardState.RETIRED.value}, table)
    session.note(f"You can stop the nodes of {name} and delete their data.")


def _admin(session: Session, timeout: float) -> ShardAdmin:
    return ShardAdmin(session.connect, session.endpoints, timeout_s=timeout or CALL_TIMEOUT_S)


def _entry(one: Shard) -> dict[str, object]:
    return {
        "name": one.name,
        "state": one.state.value,
        "cluster_identity": identity_text(one.identity),
        "endpoints": one.addresses,
    }


def _cell(content: object) -> str:
    if isinstance(content, tuple):
        return ",".join(map(str, content)) or "-"
    return "-" if content is None else str(content)


def _print(session: Session, one: Shard) -> None:
    row = (one.name, one.state.value, _cell(one.addresses))
    session.print_answer(_entry(one), Table(("shard", "state", "endpoints"), (row,)))
