"""`rendezvous scale`: compares the load with the ceilings, and adds and retires shards."""

from __future__ import annotations

import asyncio
import shlex
import shutil
import signal
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any

import click

from rendezvous_raft.base.observability.logs import configure_logs
from rendezvous_raft.base.observability.metrics import MetricsRegistry
from rendezvous_raft.base.observability.status_port import serving
from rendezvous_raft.base.observability.systemd import log_reload
from rendezvous_raft.base.settings.addresses import Address
from rendezvous_raft.base.system.signals import cancelled_by, on_hangup
from rendezvous_raft.client.shard_admin import ShardAdmin
from rendezvous_raft.operations.admin.scaling.ceilings import Ceilings
from rendezvous_raft.operations.admin.scaling.metrics import ScalerMetrics, status_pages
from rendezvous_raft.operations.admin.scaling.plan import plan_needs
from rendezvous_raft.operations.admin.scaling.policy import Policy
from rendezvous_raft.operations.admin.scaling.prometheus import Prometheus
from rendezvous_raft.operations.admin.scaling.providers import (
    CommandProvider,
    LocalProvider,
    Provider,
)
from rendezvous_raft.operations.admin.scaling.scaler import Scaler
from rendezvous_raft.operations.cli.invocation import fail, run, session_of, shared_options
from rendezvous_raft.operations.cli.options import DURATION
from rendezvous_raft.operations.cli.output import Table
from rendezvous_raft.operations.cli.parameters import examples
from rendezvous_raft.operations.cli.session import ExitCode, Session
from rendezvous_raft.protocol.limits import SHARDS_MAX

_Decorator = Callable[[Any], Any]


@click.group()
def scale() -> None:
    """Compare the load with the capacity, and add and retire shards."""


def _parsed(parse: Callable[[Any], object]) -> Callable[..., object]:
    """Returns an option callback that reports the errors of `parse` as a wrong value."""

    def callback(_ctx: click.Context, _param: click.Parameter, value: object) -> object:
        try:
            return None if value is None else parse(value)
        except (OSError, ValueError) as error:
            raise click.BadParameter(str(error)) from None

    return callback


def _url(text: str) -> str:
    if not text.startswith(("http://", "https://")):
        raise ValueError("must begin with http:// or https://")
    return text


def _program(text: str) -> CommandProvider:
    words = shlex.split(text)
    if not words or shutil.which(words[0]) is None:
        raise ValueError(f"{text!r} does not begin with a program that can be run")
    return CommandProvider(words)


def _positive(number: float) -> float:
    if not number >= 0.01:
        raise ValueError("must be at least 0.01")
    return number


def _share(name: str, default: float, most: float, text: str) -> _Decorator:
    def parse(typed: str) -> float:
        number, percent, rest = typed.strip().partition("%")
        with suppress(ValueError):
            if not rest and 0.01 <= (share := float(number) / (100 if percent else 1)) <= most:
                return share
        raise ValueError(f"must be from 1% to {most:.0%}, or from 0.01 to {most:g}, not {typed!r}")

    text = f"{text}  [default: {default:.0%}]"
    return click.option(
        name, default=str(default), callback=_parsed(parse), metavar="SHARE", help=text
    )


def _duration(name: str, default: str, text: str) -> _Decorator:
    text = f"{text}  [default: {default}]"
    return click.option(
        name, type=DURATION, default=default, callback=_parsed(_positive), help=text
    )


def _load_options(command: Any) -> Any:
    for option in (
        _duration("--window", "1m", "Average the load over this time: four scrapes or more."),
        _share("--target", 0.6, 1, "Target load of an instance, relative to its capacity."),
        click.option(
            "--ceilings",
            type=click.Path(exists=True, dir_okay=False, path_type=Path),
            required=True,
            callback=_parsed(Ceilings.read),
            help="The file from `rendezvous bench ceilings`.",
        ),
        click.option(
            "--prometheus",
            required=True,
            metavar="URL",
            callback=_parsed(_url),
            help="A Prometheus that scrapes the nodes of all shards.",
        ),
    ):
        command = option(command)
    return command


_SOURCES = "--prometheus http://127.0.0.1:9090 --ceilings ceilings.toml"


@scale.command(epilog=examples(f"rendezvous scale plan {_SOURCES}"))
@_load_options
@shared_options
@click.pass_context
def plan(
    ctx: click.Context, /, *, prometheus: str, ceilings: Ceilings, target: float, window: float
) -> None:
    """Print how many shards, gateways and monitors the present load needs. Changes nothing.

    Exit status 1: the metrics of a shard are missing, so more may be needed.
    """
    session, source = session_of(ctx), Prometheus(prometheus, window_s=window)
    shards, needs = run(
        session, lambda: plan_needs(session, source, ceilings, target), writes=False
    )
    each = [{"shard": name, "load": load} for name, load in shards.loads.items()]
    session.print_answer({"needs": needs, "shards": each}, _table(needs), _table(each), lines=needs)
    if shards.silent:
        raise fail(
            session,
            f"Prometheus has no load of {', '.join(shards.silent)}",
            next_step="check that the shard has a leader, that Prometheus scrapes its nodes, and"
            " that --window holds several scrapes",
            exit_code=ExitCode.FAILED,
        )


def _table(rows: list[Any]) -> Table:
    def cell(value: object) -> str:
        return f"{value:.0f}" if isinstance(value, float) else "?" if value is None else str(value)

    return Table(tuple(rows[0]), tuple(tuple(map(cell, row.values())) for row in rows))


def _count(name: str, default: int, text: str) -> _Decorator:
    kind = click.IntRange(1, SHARDS_MAX)
    return click.option(name, type=kind, default=default, show_default=True, metavar="N", help=text)


RUN_EPILOG = examples(
    f"rendezvous scale run {_SOURCES} \\",
    "    --provider 'deploy/helm/shard rendezvous'",
    f"rendezvous scale run {_SOURCES} \\",
    "    --provider 'scripts/ec2 shard --config deploy/aws/cluster.toml'",
    f"rendezvous scale run {_SOURCES} --local shards",
)


@scale.command("run", epilog=RUN_EPILOG)
@_load_options
@click.option(
    "--provider",
    metavar="COMMAND",
    callback=_parsed(_program),
    help="Runs shards on a platform. `COMMAND start NAME` prints the endpoints of a new shard as"
    " its last line. `COMMAND stop NAME` removes a retired one. Both must be idempotent.",
)
@click.option(
    "--local",
    type=click.Path(file_okay=False, path_type=Path),
    help="Run shards on this machine instead, without TLS, with their files in this directory.",
)
@_count("--min-shards", 1, "The fewest shards, with the home shard.")
@_count("--max-shards", 4, "The most shards, with the home shard.")
@_share(
    "--hysteresis", 0.25, 0.9, "Retire a shard only if the others stay this share below the target."
)
@_duration("--cool-down", "2m", "Pause after each step.")
@_duration("--shrink-after", "15m", "Retire a shard when it has been spare for so long.")
@_duration("--drain", "5m", "Time for a shard's requests to end before it hands over the rest.")
@_duration("--interval", "15s", "How often to check the load.")
@click.option(
    "--http-address",
    metavar="HOST:PORT",
    callback=_parsed(Address.parse),
    help="Serve /metrics here, for the dashboard.",
)
@shared_options
@click.pass_context
def run_scaler(
    ctx: click.Context,
    /,
    *,
    prometheus: str,
    ceilings: Ceilings,
    provider: Provider | None,
    local: Path | None,
    http_address: Address | None,
    **numbers: Any,
) -> None:
    """Add and retire shards as the load changes, until Ctrl-C.

    Takes one step at a time, and retires only shards that a scaler has started. While metrics are
    missing, it retires none. The next scaler finishes an interrupted step, and several may run at
    once. Shards keep running when the scaler ends.
    """
    session = session_of(ctx)
    if local is not None and provider is None:
        if session.tls.tls_ca:
            raise click.UsageError("--local starts shards without TLS, so it cannot use --tls-ca")
        provider = LocalProvider(local.absolute())
    elif local is not None or provider is None:
        raise click.UsageError("give either --provider or --local")
    configure_logs(level="info", style="json" if session.is_json else "console")
    registry = MetricsRegistry()
    registry.add_process()
    admin = ShardAdmin(session.connect, session.endpoints)
    scaler = Scaler(
        admin=admin,
        prometheus=Prometheus(prometheus, window_s=numbers["window"]),
        provider=provider,
        policy=_policy(ceilings, numbers),
        metrics=ScalerMetrics(registry, ceilings, target=numbers["target"]),
        interval_s=numbers["interval"],
        drain_s=numbers["drain"],
    )
    run(session, lambda: _serve(session, scaler, registry, http_address), writes=False)


def _policy(ceilings: Ceilings, numbers: dict[str, Any]) -> Policy:
    if numbers["min_shards"] > numbers["max_shards"]:
        raise click.UsageError("--min-shards is above --max-shards")
    if numbers["shrink_after"] <= numbers["window"]:
        raise click.UsageError("--shrink-after must be longer than --window")
    return Policy(
        ceiling=ceilings.shard,
        target=numbers["target"],
        hysteresis=numbers["hysteresis"],
        minimum=numbers["min_shards"],
        maximum=numbers["max_shards"],
        cool_down_s=numbers["cool_down"],
        shrink_after_s=numbers["shrink_after"],
    )


async def _serve(
    session: Session, scaler: Scaler, registry: MetricsRegistry, address: Address | None
) -> None:
    async with AsyncExitStack() as stack:
        stack.enter_context(on_hangup(log_reload))
        await stack.enter_async_context(session.connect(session.endpoints))  # checks the flags
        try:
            if address is not None:
                pages = status_pages(registry, lambda: scaler.reason)
                await stack.enter_async_context(serving(pages, address))
        except OSError as error:
            message, next_step = f"cannot listen on {address}: {error}", "change --http-address"
            raise fail(session, message, next_step=next_step, exit_code=ExitCode.FAILED) from None
        with cancelled_by(signal.SIGTERM), suppress(asyncio.CancelledError):
            await scaler.run()
