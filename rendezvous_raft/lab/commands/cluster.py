"""The commands of `rendezvous bench` that measure a cluster and its parts, and applications."""

from __future__ import annotations

import json
import math
import os
import platform
from collections.abc import Awaitable, Callable, Sequence
from datetime import UTC, datetime
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from rendezvous_raft.base.system.installation import install_command, installed_versions
from rendezvous_raft.devcluster.topology import RegionLatencies
from rendezvous_raft.lab import capacity
from rendezvous_raft.lab.callers import KINDS
from rendezvous_raft.lab.ceilings import measure_ceilings, measure_gateway
from rendezvous_raft.lab.commands.trials import latencies_of, region_options, run_in_directory
from rendezvous_raft.lab.etcd import sending_delays_ms
from rendezvous_raft.lab.idle import measure_idle
from rendezvous_raft.lab.interpreter import describe_interpreter
from rendezvous_raft.lab.local_cluster import NO_DISTANCE, NODE_REGIONS
from rendezvous_raft.lab.path import CONNECTIONS, WITHOUT_CLUSTER, measure_path
from rendezvous_raft.lab.per_core import measure_callers
from rendezvous_raft.lab.placement import LAYOUTS, REGIONS, measure_placement
from rendezvous_raft.lab.post_notification_report import BenchmarkDirectory
from rendezvous_raft.lab.quotas import NoQuota, check_quotas
from rendezvous_raft.lab.regions import RTT_MS_MAX, measure_failover, measure_latency
from rendezvous_raft.lab.report import Report, heading
from rendezvous_raft.lab.sizing import RTT_MS, measure_sizing
from rendezvous_raft.lab.stores.geo import POSTS_MAX
from rendezvous_raft.lab.stores.process import find_program
from rendezvous_raft.lab.trial import Progress
from rendezvous_raft.operations.admin.figures import cell
from rendezvous_raft.operations.cli.dev import parse_latencies
from rendezvous_raft.operations.cli.invocation import output_options, same_command, session_of
from rendezvous_raft.operations.cli.options import DURATION
from rendezvous_raft.operations.cli.output import Table
from rendezvous_raft.operations.cli.parameters import examples
from rendezvous_raft.operations.cli.session import ExitCode
from rendezvous_raft.protocol.limits import BRANCHES_PER_CALL_MAX, REGIONS_PER_CALL_MAX, StateLimits

OUTSTANDING_MAX = 10_000
FAILOVER_RATE = 40
CALLERS_S = 15
"""The default length of a run with `--callers`. It spans several compactions of etcd."""
PACKAGES = {"redis-server": "redis-server", "etcd": "etcd-server", "h2load": "nghttp2-client"}
"""The package of Debian for each program."""
MARKER_CASES = ("pool", "connections", "pool-cluster", "connections-cluster", "postgres")
COMMANDS: list[click.Command] = []
_Decorator = Callable[[Any], Any]


def _command(*lines: str) -> _Decorator:
    """Makes a function a command of `bench`, with examples and the shared options."""

    def decorate(function: Any) -> Any:
        function = click.option(
            "--output-dir",
            type=click.Path(file_okay=False, path_type=Path),
            default="rendezvous-bench",
            show_default=True,
            help="The results go into COMMAND/NUMBER below this directory.",
        )(output_options(function))
        command = click.command(epilog=examples(*(f"rendezvous bench {line}" for line in lines)))
        COMMANDS.append(command(function))
        return COMMANDS[-1]

    return decorate


def _number(name: str, default: int | tuple[int, ...], highest: int, text: str) -> _Decorator:
    """Returns an option for a positive number. With a tuple as the default, it takes several."""
    several = isinstance(default, tuple)
    return click.option(
        name,
        type=click.IntRange(1, highest),
        default=default,
        multiple=several,
        show_default=True,
        metavar="N,…" if several else "N",
        help=text,
    )


def _positive(_ctx: click.Context, _param: click.Parameter, seconds: float) -> float:
    if seconds <= 0:
        raise click.BadParameter("must be longer than 0")
    return seconds


def _duration(default: str, exception: str = "") -> _Decorator:
    text = f"Length of each load.  [default: {default}{exception}]"
    return click.option("--duration", type=DURATION, default=default, callback=_positive, help=text)


def _has_quotas(_ctx: click.Context, _param: click.Parameter, cores: float | None) -> float | None:
    if cores is not None:
        if math.isnan(cores):
            raise click.BadParameter("must be a number")
        try:
            check_quotas()
        except NoQuota as error:
            raise click.BadParameter(f"{error}, or leave out --cores") from None
    return cores


def _is_given(*names: str) -> bool:
    ctx = click.get_current_context()
    return any(ctx.get_parameter_source(name) is not ParameterSource.DEFAULT for name in names)


def _rtt_option(text: str) -> _Decorator:
    return click.option(
        "--rtt-ms",
        metavar="A-B=MS,…",
        help=f"{text} Pairs that you leave out have eu-us=80,eu-ap=160,us-ap=140.",
    )


def _distances(rtt_ms: str | None, *, etcd: bool) -> RegionLatencies:
    """Returns the round trips of `_rtt_option`, or raises `click.BadParameter`."""
    latencies = NO_DISTANCE if rtt_ms is None else latencies_of(rtt_ms, NODE_REGIONS)
    if latencies.rtt_ms_max > RTT_MS_MAX:
        problem = f"a round trip may be at most {RTT_MS_MAX} ms"
        raise click.BadParameter(problem, param_hint="--rtt-ms")
    if etcd:
        try:
            sending_delays_ms(latencies)
        except ValueError as error:
            raise click.BadParameter(f"with --compare, {error}", param_hint="--rtt-ms") from None
    return latencies


@_command("path", "path --compare etcd --threads", "path --rate 200 --shards 1,2,4")
@_number("--rate", (100,), 10_000, "Start posts on schedule, so many per second.")
@_number("--outstanding", (64, 1_000), OUTSTANDING_MAX, "Keep so many posts in progress.")
@_number("--shards", (1,), 8, "Raft groups that share the posts.")
@_duration("5s")
@click.option(
    "--standalone/--no-standalone",
    default=None,
    help="Also measure instrumented redis-py without a cluster, and redis-py without protection."
    "  [default: yes, but not with --tls or --shards]",
)
@click.option(
    "--threads", is_flag=True, help=f"Also measure the synchronous SDK in {CONNECTIONS} threads."
)
@click.option(
    "--compare",
    type=click.Choice(("etcd", "etcd-batched")),
    multiple=True,
    help="Also measure the same job on etcd. etcd-batched: concurrent posts share a transaction.",
)
@click.option("--tls", is_flag=True, help="Use mutual TLS between nodes and for their clients.")
@click.option(
    "--authorization",
    type=click.Choice(("off", "enforce")),
    help="Whether the nodes enforce roles. Needs --tls.  [default: enforce]",
)
def path(
    *,
    rate: Sequence[int],
    outstanding: Sequence[int],
    shards: Sequence[int],
    duration: float,
    standalone: bool | None,
    threads: bool,
    compare: Sequence[str],
    tls: bool,
    authorization: str | None,
    output_dir: Path,
) -> None:
    """Measure posts from the write to the read.

    A post is a write to Redis, a wait and a read from the replica. With the cluster, it also has a
    registration, and closes in two regions. Needs redis-server. With only one of --rate and
    --outstanding, the other kind of load is left out.
    """
    if authorization is not None and not tls:
        raise click.UsageError("--authorization needs --tls, because roles are in certificates")
    if tls and compare:
        raise click.UsageError("--compare runs etcd without TLS, so it does not go with --tls")
    if compare and tuple(shards) != (1,):
        raise click.UsageError("--compare runs one group of etcd, so it does not go with --shards")
    if _is_given("rate") != _is_given("outstanding"):
        rate, outstanding = (rate, ()) if _is_given("rate") else ((), outstanding)
    loads = {f"{n}/s": {"rate": n, "seconds": duration} for n in rate}
    loads |= {f"{n} outstanding": {"outstanding": n, "seconds": duration} for n in outstanding}
    systems = ["rendezvous", *["threads"] * threads, *dict.fromkeys(compare)]
    if standalone or (standalone is None and not tls and tuple(shards) == (1,)):
        systems += WITHOUT_CLUSTER
    programs = ["redis-server", *["etcd"] * bool(compare)]
    security = {"authorization": authorization or "enforce"} if tls else {}
    _run(
        measure_path, output_dir, programs, systems=systems, loads=loads, shards=shards, **security
    )


@_command(
    "throughput --callers all --compare etcd",
    "throughput --load one,one-wait",
    "throughput --regions 2,100",
    "throughput --rtt-ms eu-us=80,eu-ap=160 --compare etcd",
    "throughput --evaluation",
)
@click.option(
    "--callers",
    type=click.Choice(("all", *KINDS)),
    multiple=True,
    help="Measure the servers' CPU time for whole requests of this kind of callers. Repeatable."
    " See docs/benchmark.md#kinds-of-callers.",
)
@_number("--runs", 5, 100, "With --callers: runs of each kind, each with new servers.")
@click.option(
    "--rate",
    type=click.IntRange(1, 10_000),
    metavar="N",
    help="With --callers: requests per second.  [default: depends on the kind]",
)
@click.option(
    "--cores",
    type=click.FloatRange(0.01, 1),
    callback=_has_quotas,
    metavar="SHARE",
    help="With --callers: give each server this share of a core, and saturate it. Needs root and"
    " cgroup v1.",
)
@click.option(
    "--load",
    type=click.Choice(("all", *capacity.LOADS)),
    multiple=True,
    help="Repeat one call at a follower. Repeatable. See docs/benchmark.md#single-calls.",
)
@_number("--outstanding", (1, 64, 1_000), OUTSTANDING_MAX, "Calls in progress.")
@_number("--regions", (2,), StateLimits().regions_per_branch_max, "Regions of each branch.")
@_number("--datastores", (1,), BRANCHES_PER_CALL_MAX, "Branches in each call.")
@_number("--open-requests", (), 5_000_000, "First fill the cluster up to so many open requests.")
@_number("--processes", 1, 64, "Processes that share the load.")
@_duration("3s", f"; {CALLERS_S}s with --callers")
@click.option("--unary", is_flag=True, help="Send unary calls, and also to an empty gRPC handler.")
@click.option(
    "--compare",
    type=click.Choice(("etcd",)),
    help="Also measure etcd. Without --callers or --rtt-ms, it needs h2load.",
)
@_rtt_option(
    "Measure writes and linearizable reads in each region, with these emulated round trips."
    " --outstanding then counts for each region, and is 1,64 by default."
)
@click.option(
    "--evaluation",
    is_flag=True,
    help="Repeat the original's evaluation by clients, regions and datastores.",
)
def throughput(
    *,
    callers: Sequence[str],
    load: Sequence[str],
    outstanding: Sequence[int],
    regions: Sequence[int],
    datastores: Sequence[int],
    open_requests: Sequence[int],
    processes: int,
    duration: float,
    unary: bool,
    compare: str | None,
    rtt_ms: str | None,
    evaluation: bool,
    output_dir: Path,
    **of_callers: float | None,
) -> None:
    """Measure whole requests by kind of callers, or single calls.

    By default, measures every combination of the numbers. Each call then registers a new request at
    the leader, and the calls differ only in their ids, which is the best case.
    """
    shape = ("outstanding", "regions", "datastores", "open_requests", "unary")
    if callers:
        if _is_given(*shape, "load", "processes", "evaluation", "rtt_ms"):
            raise click.UsageError("--callers has its own loads; see --help for its options")
        _whole_requests(callers, duration, output_dir, etcd=bool(compare), **of_callers)
        return
    if _is_given(*of_callers):
        raise click.UsageError("--runs, --rate and --cores need --callers")
    if rtt_ms is not None:
        if _is_given(*shape[1:], "load", "processes", "evaluation"):
            raise click.UsageError("--rtt-ms goes only with --outstanding, --duration or --compare")
        counts = outstanding if _is_given("outstanding") else (1, 64)
        loads = {"outstanding": counts, "seconds": duration, "etcd": bool(compare)}
        latencies = _distances(rtt_ms, etcd=bool(compare))
        _run(measure_latency, output_dir, ["etcd"] * bool(compare), latencies=latencies, **loads)
        return
    if load:
        if _is_given(*shape, "processes", "evaluation"):
            raise click.UsageError("--load has its own numbers; add only --duration or --compare")
        _single_calls(load, duration, output_dir, etcd=bool(compare))
        return
    if evaluation and _is_given(*shape, "compare"):
        raise click.UsageError("--evaluation has its own loads; add only --duration or --processes")
    if max(regions) * max(datastores) > REGIONS_PER_CALL_MAX:
        raise click.UsageError(
            f"--regions times --datastores may be {REGIONS_PER_CALL_MAX} at most"
        )
    if unary and max(datastores) > 1:
        raise click.UsageError("--unary measures RegisterBranch; leave out --datastores")
    series = [
        [capacity.Point(calls, region_count, branches, filled) for calls in outstanding]
        for region_count in regions
        for branches in datastores
        for filled in open_requests or (0,)
    ]
    _run(
        capacity.measure_throughput,
        output_dir,
        ["etcd", "h2load"] if compare else [],
        series=capacity.EVALUATION if evaluation else series,
        seconds=duration,
        processes=processes,
        unary=unary,
        etcd=bool(compare),
    )


def _whole_requests(
    callers: Sequence[str], duration: float, output_dir: Path, *, etcd: bool, **options: object
) -> None:
    if options["rate"] and options["cores"]:
        raise click.UsageError("--cores saturates the servers, so it does not go with --rate")
    options["kinds"] = [name for name in KINDS if {name, "all"} & {*callers}]
    options["seconds"] = duration if _is_given("duration") else CALLERS_S
    _run(measure_callers, output_dir, ["etcd"] * etcd, etcd=etcd, **options)


def _single_calls(loads: Sequence[str], duration: float, output_dir: Path, *, etcd: bool) -> None:
    names = [name for name in capacity.LOADS if {name, "all"} & {*loads}]
    needs_h2load = etcd or any(capacity.LOADS[name].sender == "h2load" for name in names)
    programs = ["etcd"] * etcd + ["h2load"] * needs_h2load
    _run(capacity.measure_loads, output_dir, programs, names=names, seconds=duration, etcd=etcd)


@_command("wait", "wait --parked 20000")
@_number("--outstanding", (1, 64, 1_000), OUTSTANDING_MAX, "Waits in progress that do not block.")
@_duration("3s")
@_number("--parked", 5_000, 80_000, "Waits that stay blocked while others are released.")
@_number("--closes", 1_000, 10_000, "Releases to measure.")
def wait(*, duration: float, output_dir: Path, **options: object) -> None:
    """Measure waits, and how fast a close releases one.

    Fails if a wait that finds nothing open causes a message to the leader.
    """
    _run(capacity.measure_waits, output_dir, seconds=duration, **options)


@_command("memory", "memory --requests 200000")
@_number("--requests", 30_000, 5_000_000, "Requests of each kind.")
def memory(*, output_dir: Path, **options: object) -> None:
    """Measure the memory of open and of settled requests."""
    _run(capacity.measure_memory, output_dir, **options)


@_command("idle", "idle --duration 2m")
@_duration("30s")
def idle(*, duration: float, output_dir: Path) -> None:
    """Measure the CPU time of three nodes and a monitor that nobody uses. Needs redis-server."""
    _run(measure_idle, output_dir, ["redis-server"], seconds=duration)


@_command("state", "state --requests 100000 --no-cluster")
@_number("--requests", 1_000_000, 5_000_000, "Open requests of the large state.")
@_duration("60s")
@click.option(
    "--cluster/--no-cluster",
    default=True,
    show_default=True,
    help="Also measure three nodes, and not only the state machine in this process.",
)
def state(*, requests: int, duration: float, cluster: bool, output_dir: Path) -> None:
    """Measure what a large state costs.

    Shows the bytes of an open and of a settled request, and compares the rate of posts beside 1,000
    open requests with that in a large state. A million requests need about 5 GB of memory.
    """
    from rendezvous_raft.lab.state import measure_state  # noqa: PLC0415 - loads the core

    _run(measure_state, output_dir, requests=requests, seconds=duration, cluster=cluster)


@_command("failover", "failover --kills 100", "failover --rtt-ms eu-us=80,eu-ap=160 --freeze")
@_number("--kills", 10, 10_000, "How often to kill or freeze the leader.")
@_rtt_option("Emulate these round trips between the regions, in milliseconds.")
@click.option(
    "--rate",
    type=click.IntRange(1, 1_000),
    metavar="N",
    help="Writes per second in each of the two other regions."
    f"  [default: {FAILOVER_RATE} with --rtt-ms, --freeze or --compare]",
)
@click.option("--freeze", is_flag=True, help="Send SIGSTOP, so that the leader falls silent.")
@click.option("--compare", type=click.Choice(("etcd",)), help="Also measure etcd.")
def failover(
    *,
    kills: int,
    rtt_ms: str | None,
    rate: int | None,
    freeze: bool,
    compare: str | None,
    output_dir: Path,
) -> None:
    """Measure how long writes pause when the leader fails.

    By default, the cluster is idle, and a client of the leader makes one write. With --rtt-ms,
    --rate, --freeze or --compare, the leader is in eu, and us and ap keep writing to their own
    nodes. The pause then lasts until both have completed a write that began after the fault.
    """
    if rtt_ms is None and not (rate or freeze or compare):
        _run(capacity.measure_failover, output_dir, kills=kills)
        return
    _run(
        measure_failover,
        output_dir,
        ["etcd"] * bool(compare),
        latencies=_distances(rtt_ms, etcd=bool(compare)),
        kills=kills,
        rate=rate or FAILOVER_RATE,
        freeze=freeze,
        etcd=bool(compare),
    )


@_command("ceilings", "ceilings --processes 4 --file ceilings.toml")
@_duration("5s")
@_number(
    "--processes", 1, 64, "Processes that load the gateway. Use more if there are spare cores."
)
@click.option(
    "--file",
    type=click.Path(dir_okay=False, writable=True, path_type=Path),
    default="ceilings.toml",
    show_default=True,
    help="Write the ceilings here, for `rendezvous scale`.",
)
def ceilings(*, duration: float, processes: int, file: Path, output_dir: Path) -> None:
    """Measure the most that a shard, a gateway and a monitor can do.

    Run it on an idle machine of the type that you deploy. Needs redis-server.
    """
    if not file.parent.is_dir():
        raise click.BadParameter(f"{file.parent} is not a directory", param_hint="--file")
    options = {"seconds": duration, "processes": processes, "file": file}
    _run(measure_ceilings, output_dir, ["redis-server"], **options)


@_command("gateway", "gateway --outstanding 256")
@_number("--outstanding", 64, OUTSTANDING_MAX, "Calls in progress.")
@_duration("3s")
def gateway(*, outstanding: int, duration: float, output_dir: Path) -> None:
    """Measure what a unary call costs a node, with a gateway and without."""
    _run(measure_gateway, output_dir, seconds=duration, outstanding=outstanding)


@_command("replicate", "replicate --app-sleep 10ms", "replicate --clients 64 --reads local")
@_number("--clients", (2, 4, 8, 16, 32, 64), 1_000, "Clients, which think for 200 ms.")
@_duration("4s")
@click.option(
    "--app-sleep",
    type=DURATION,
    default="0ms",
    help="Time that the application sleeps for each request. It then needs little CPU, so that"
    " three copies fit on one machine.  [default: 0ms]",
)
@click.option(
    "--reads",
    type=click.Choice(("ordered", "linearizable", "local")),
    default="ordered",
    show_default=True,
    help="How GET reaches the replicated application.",
)
def replicate(*, duration: float, app_sleep: float, output_dir: Path, **options: object) -> None:
    """Measure what `rendezvous replicate` costs.

    Repeats the experiment of Hermes: a log application gets POST, GET, and half of each, alone and
    with three replicas. Also measures requests for which it does nothing. Fails if the files of the
    replicas differ at the end.
    """
    from rendezvous_raft.lab.replicated_log import measure_replication  # noqa: PLC0415 - slow

    _run(measure_replication, output_dir, seconds=duration, app_sleep_s=app_sleep, **options)


@_command("social", "social --rate 50 --duration 5m -ncc")
@_number("--rate", (15,), 2_000, "Start requests on schedule, so many per second.")
@_duration("20s")
@_number("--lag-median-ms", 200, 30_000, "Delay of the replication of PostgreSQL.")
@region_options
@click.option("-ncc", "ncc", is_flag=True, help="Also measure all calls without the waiting.")
@click.option(
    "--wait-for",
    type=click.Choice(("post-storage", "all")),
    default="post-storage",
    show_default=True,
    help="What the reader waits for. all: every service, except for the reader's own zone.",
)
def social(
    *,
    rate: Sequence[int],
    duration: float,
    lag_median_ms: int,
    regions: tuple[str, ...],
    rtt_ms: str,
    ncc: bool,
    wait_for: str,
    output_dir: Path,
) -> None:
    """Measure a social network of three services.

    Runs each rate without Rendezvous, with it, and with its leader killed half-way. Needs
    PostgreSQL, RabbitMQ and redis-server. The services have the shape of those in DeathStarBench,
    which itself does not run.
    """
    latencies = latencies_of(rtt_ms, regions)
    if not 1 <= min(rate) * duration <= max(rate) * duration <= POSTS_MAX:
        raise click.UsageError(f"--rate times --duration must be 1 to {POSTS_MAX} requests")
    from rendezvous_raft.lab.social import measure  # noqa: PLC0415 - needs the extra `demo`

    _run(
        measure.measure_social,
        output_dir,
        ["redis-server"],
        rates=sorted(set(rate)),
        seconds=duration,
        lag_s=lag_median_ms / 1_000,
        regions=regions,
        latencies=latencies,
        ncc=ncc,
        wait_for="" if wait_for == "all" else wait_for,
    )


@_command("markers", "markers --case postgres --writes 20000")
@click.option(
    "--case",
    "cases",
    type=click.Choice(MARKER_CASES),
    multiple=True,
    help="All but postgres use Redis: with a pool or with a connection for each write, and"
    " standalone or with a cluster. Repeatable.  [default: all]",
)
@click.option(
    "--writes",
    type=click.IntRange(5),
    default=200_000,
    show_default=True,
    metavar="N",
    help="Writes of each case.",
)
def markers(*, cases: Sequence[str], writes: int, output_dir: Path) -> None:
    """Measure how much room the markers take in Redis and PostgreSQL.

    Fails if the markers in Redis reach 1 MB, or if PostgreSQL keeps a marker that should have been
    deleted. Needs redis-server and PostgreSQL.
    """
    from rendezvous_raft.lab.markers import measure_markers  # noqa: PLC0415 - loads drivers

    _run(measure_markers, output_dir, cases=[*dict.fromkeys(cases or MARKER_CASES)], writes=writes)


@_command("hooks")
@_number("--calls", 300, 100_000, "Calls of each kind.")
def hooks(*, calls: int, output_dir: Path) -> None:
    """Measure the latency that /v1/fresh and /v1/wait add to a request.

    Calls the hooks as a proxy does, alone and with 64 callers, while the replica is up to date.
    Also counts the statements of the primary. Needs PostgreSQL.
    """
    from rendezvous_raft.lab.hooks import measure_hooks  # noqa: PLC0415 - loads drivers

    _run(measure_hooks, output_dir, calls=calls)


@_command("sizing", "sizing --rate 100,200 --duration 20s")
@_number("--rate", (100, 400), 10_000, "Start requests on schedule, so many per second.")
@_duration("10s")
@_number("--requests", 50_000, 5_000_000, "Open requests to fill the state with.")
def sizing(*, rate: Sequence[int], duration: float, requests: int, output_dir: Path) -> None:
    """Measure what a request costs a cluster: CPU time, memory, disk and network.

    Each request has one branch in two regions, a wait and two closes. The three nodes are 90 to
    200 ms apart.

    With a duration of a minute or more, a table shows each minute's failed calls, refused
    registrations, elections, snapshots, expired requests, the latency of local waits, and the
    memory of the largest node. The CPU times include these waits. Requests begin to expire after
    ten minutes.
    """
    _run(measure_sizing, output_dir, rates=rate, seconds=duration, requests=requests)


@_command("placement", "placement --layout one-per-region --rtt-ms eu-us=75,eu-ap=230,us-ap=160")
@click.option(
    "--layout",
    "layouts",
    type=click.Choice(tuple(LAYOUTS)),
    multiple=True,
    help="Where the voters are. Repeatable.  [default: all]",
)
@click.option(
    "--rtt-ms",
    default=RTT_MS,
    show_default=True,
    metavar="A-B=MS,…",
    help="Emulated round-trip times between eu, us and ap in milliseconds.",
)
@_number("--count", 15, 10_000, "Calls of each kind.")
def placement(*, layouts: Sequence[str], rtt_ms: str, count: int, output_dir: Path) -> None:
    """Measure calls from each region, by where the voters and the leader are.

    The column `release` is the time from the start of a close until a wait that it unblocks has
    ended. `wait` and `check` find no open branch.
    """
    options = {"layouts": [*dict.fromkeys(layouts or LAYOUTS)], "count": count}
    _run(
        measure_placement, output_dir, latencies=parse_latencies(rtt_ms, regions=REGIONS), **options
    )


def _run(
    measure: Callable[..., Awaitable[Report]],
    output_dir: Path,
    programs: Sequence[str] = (),
    /,
    **options: object,
) -> None:
    """Runs a benchmark, and prints, saves and plots its report."""
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    ctx = click.get_current_context()
    session, name = session_of(ctx), str(ctx.command.name)
    machine = {"system": platform.platform(), "cores": os.cpu_count(), "load": os.getloadavg()[0]}
    machine["interpreter"] = describe_interpreter()
    began_at = datetime.now(UTC).isoformat(timespec="seconds")
    about = {"command": same_command(ctx), "began_at": began_at, "machine": machine}

    async def work(temporary: Path, progress: Progress) -> tuple[Report, dict[str, object], Path]:
        for program in programs:
            find_program(program, PACKAGES[program])
        (output_dir / name).mkdir(parents=True, exist_ok=True)  # fail before the work
        report = await measure(temporary, lambda title: progress.phase(title, 0), **options)
        fields = {**report.fields(), **about, "versions": installed_versions()}
        directory = BenchmarkDirectory.create(output_dir / name, about).path
        (directory / "results.json").write_text(json.dumps(fields, indent=2) + "\n", "utf-8")
        if find_spec("matplotlib"):
            caption = f"{machine['cores']} cores, {began_at}: {about['command']}"
            report.draw(directory / f"{name}.png", caption=caption)
        else:
            session.note(f"No plot without matplotlib:\n{install_command('demo')}")
        return report, fields, directory

    next_step = "correct what the error names, and run the command again"
    report, fields, directory = run_in_directory(session, work, next_step=next_step)
    rows = tuple(tuple(cell(row.get(key)) for key in report.columns) for row in report.rows)
    tables = [Table(tuple(map(heading, report.columns)), rows, report.title)]
    for title, more in report.tables.items():
        cells = tuple(tuple(map(cell, row.values())) for row in more)
        tables += [Table(tuple(map(heading, more[0])), cells, heading(title))] if more else []
    if report.ratios:
        ratios = tuple((text, cell(value)) for text, value in report.ratios.items())
        tables.append(Table(("comparison", "ratio"), ratios, "Above 1, the first one is better"))
    session.print_answer(fields, *tables)
    session.note(report.setup)
    session.note(f"Measured on {describe_interpreter()}.")
    session.note(f"All results: {directory}")
    for problem in report.problems:
        click.echo(f"failed: {problem}", err=True)
    if report.problems:
        ctx.exit(ExitCode.FAILED)
