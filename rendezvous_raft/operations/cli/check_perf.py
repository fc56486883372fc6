"""`rendezvous check perf`: judges whether a running cluster keeps up with a stated load."""

from __future__ import annotations

import asyncio
import signal
from functools import partial

import click

from rendezvous_raft.base.system.signals import cancelled_by
from rendezvous_raft.operations.admin.figures import for_json
from rendezvous_raft.operations.admin.perf_check import PerfCheck, check_perf
from rendezvous_raft.operations.cli.invocation import run, session_of, shared_options
from rendezvous_raft.operations.cli.options import DURATION
from rendezvous_raft.operations.cli.output import Table
from rendezvous_raft.operations.cli.parameters import examples
from rendezvous_raft.operations.cli.session import ExitCode

BUSY_SHARE = 0.8
"""A process that uses so much of a core may be the bottleneck itself."""


@click.command(
    epilog=examples(
        "rendezvous check perf",
        "rendezvous check perf --rate 500 --duration 20s --latency-max 50ms",
    )
)
@click.option(
    "--rate",
    type=click.IntRange(1, 10_000),
    default=200,
    show_default=True,
    metavar="N",
    help="Requests per second.",
)
@click.option(
    "--duration", type=DURATION, default="50s", help="Length of the load.  [default: 50s]"
)
@click.option(
    "--latency-max",
    type=DURATION,
    default="500ms",
    help="Limit for the 99th percentile of each kind of call.  [default: 500ms]",
)
@shared_options
@click.pass_context
def perf(ctx: click.Context, /, *, rate: int, duration: float, latency_max: float) -> None:
    """Check that the cluster keeps up with a load.

    Each request registers a branch of the service rendezvous-check-perf, closes it, and waits for
    it. Monitors do not see these branches, and the command closes all of them. The requests take
    memory until they expire, by default after 10 minutes.

    The cluster passes if no call fails, 90 % of the rate is reached, the calls are within
    --latency-max, and there is no election.

    Exit status 0: it passes. 1: it fails. 3: no node answers, or there is no leader.
    """
    if duration <= 0:
        raise click.BadParameter("must be longer than 0", param_hint="--duration")
    session = session_of(ctx)

    async def work() -> PerfCheck:
        warn = partial(click.echo, err=True)
        with cancelled_by(signal.SIGTERM):
            return await check_perf(
                session, rate=rate, seconds=duration, note=session.note, warn=warn
            )

    try:
        check = run(session, work, writes=False)
    except asyncio.CancelledError:
        ctx.exit(128 + signal.SIGTERM)
    verdicts = list(check.verdicts(rate, latency_max * 1_000))
    passed = all(is_met for _, is_met, _ in verdicts)
    fields = [{"check": name, "passed": is_met, "found": text} for name, is_met, text in verdicts]
    rows = tuple((name, "PASS" if is_met else "FAIL", text) for name, is_met, text in verdicts)
    answer = {
        "passed": passed,
        "load": {"rate": rate, "seconds": duration},
        "checks": fields,
        "requests": for_json(check.requests.figures),
        "calls": {name: for_json(tally.figures) for name, tally in check.calls.items()},
    }
    title = "PASS" if passed else "FAIL"
    session.print_answer(answer, Table(("check", "result", "found"), rows, title), lines=fields)
    if not passed and check.busy_share > BUSY_SHARE:
        session.note("This process was busy itself. Run several at once, each with a lower --rate.")
    if not passed:
        ctx.exit(ExitCode.FAILED)
