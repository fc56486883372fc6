"""`rendezvous dev`: runs a development cluster on this machine, in the foreground."""

from __future__ import annotations

import asyncio
import shlex
import shutil
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack
from functools import partial
from importlib.util import find_spec
from pathlib import Path

import click
from click.core import ParameterSource

from rendezvous_raft.base.settings.inputs import parse_list
from rendezvous_raft.base.system.installation import installed_versions
from rendezvous_raft.base.system.signals import stop_event
from rendezvous_raft.devcluster.announcements import wait_until_announced
from rendezvous_raft.devcluster.cluster import (
    CLIENT_NAMES,
    MONITOR,
    MONITOR_FILE,
    ClusterSettings,
    DevCluster,
    NodeChange,
    NodeEvent,
    PortsTaken,
    StoreSettings,
)
from rendezvous_raft.devcluster.directories import temporary_directory
from rendezvous_raft.devcluster.node_process import NodeFailed
from rendezvous_raft.devcluster.shards import running_shards
from rendezvous_raft.devcluster.topology import DevNode, RegionLatencies, check_ports
from rendezvous_raft.errors import RendezvousError
from rendezvous_raft.operations.cli.invocation import fail, output_options, session_of
from rendezvous_raft.operations.cli.output import print_json_line
from rendezvous_raft.operations.cli.parameters import examples
from rendezvous_raft.operations.cli.session import ExitCode, Session

NODES_MAX = 15
SHARDS_MAX = 8
REPLICATION_DELAY_MS = 1_000
"""Long enough that a reader who does not wait finds nothing, even if people start it by hand."""


def parse_names(
    ctx: click.Context, param: click.Parameter, text: str | None
) -> tuple[str, ...] | None:
    """Parses names that are separated by commas. An option callback."""
    if text is None:
        return None
    try:
        names = tuple(parse_list(text))
    except ValueError as error:
        raise click.BadParameter(str(error), ctx=ctx, param=param) from None
    if not names or not all(names) or len(set(names)) != len(names):
        raise click.BadParameter("give different names, such as one,two", ctx=ctx, param=param)
    return names


def parse_latencies(
    text: str, *, regions: tuple[str, ...], default_ms: float = 0.0
) -> RegionLatencies:
    """Parses the value of `--rtt-ms`.

    Raises:
        click.BadParameter: The value is invalid.
    """
    try:
        return RegionLatencies.parse(text, regions=regions, default_ms=default_ms)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--rtt-ms") from None


DEV_EPILOG = examples(
    "rendezvous dev",
    "rendezvous dev --shards 2",
    "rendezvous dev --monitors rendezvous-monitor.toml",
    "rendezvous dev --services orders,invoices --replication-delay-ms 200",
    "rendezvous dev --rtt-ms eu-us=80,eu-ap=160,us-ap=140 --no-store",
    "rendezvous dev --nodes 1 --base-port 0 --data-dir cluster --tls",
)


@click.command(epilog=DEV_EPILOG)
@click.option(
    "--nodes",
    type=click.IntRange(1, NODES_MAX),
    metavar="N",
    help="Number of nodes. They are named n1, n2, …  [default: one per region]",
)
@click.option(
    "--shards",
    type=click.IntRange(1, SHARDS_MAX),
    default=1,
    show_default=True,
    metavar="N",
    help="Number of Raft groups that share the requests. Each has --nodes nodes.",
)
@click.option(
    "--regions",
    default="eu,us,ap",
    show_default=True,
    callback=parse_names,
    metavar="NAME,…",
    help="Regions, assigned to the nodes in this order. The first one takes the writes of the"
    " datastore.",
)
@click.option(
    "--services",
    default="post-storage",
    show_default=True,
    callback=parse_names,
    metavar="NAME,…",
    help="Services whose branches the monitor closes.",
)
@click.option(
    "--replication-delay-ms",
    type=click.IntRange(0, 3_600_000),
    default=REPLICATION_DELAY_MS,
    show_default=True,
    metavar="MS",
    help="Time until a write to the datastore arrives in the other regions.",
)
@click.option(
    "--no-store", is_flag=True, help="Run only the nodes, without the datastore and its monitor."
)
@click.option(
    "--monitors",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Watch your own databases instead of the built-in datastore, with the settings from"
    " `rendezvous init`. Their regions are the default of --regions.",
)
@click.option(
    "--data-dir",
    type=click.Path(file_okay=False, path_type=Path),
    help="Keep data and logs in this directory. A later run with it continues the cluster."
    "  [default: a temporary directory, deleted at the end]",
)
@click.option(
    "--base-port",
    type=click.IntRange(0, 65_535),
    default=7600,
    show_default=True,
    metavar="PORT",
    help="gRPC port of the first node. Its HTTP port is 1 higher, Raft 2, the datastore 5, the"
    " monitor 6. Each further node or region starts 10 ports higher. 0 chooses free ports.",
)
@click.option(
    "--rtt-ms",
    default="",
    metavar="A-B=MS,…",
    help="Emulated round-trip times between regions in milliseconds, such as eu-us=80,eu-ap=160."
    " They delay nodes, not clients.  [default: 0]",
)
@click.option(
    "--tls",
    is_flag=True,
    help="Use TLS between nodes and for clients, and enforce roles. The certificates are in the"
    " subdirectory `certs` of the data directory.",
)
@click.option(
    "--compat",
    is_flag=True,
    help="Also serve clients of the original Rendezvous: wire format `main` 3 ports above the gRPC"
    " port of each node, `words23` 4 ports above it.",
)
@click.option("--restart", is_flag=True, help="Restart a node or the monitor after it exits.")
@click.option(
    "--json",
    "as_json",
    is_flag=True,
    help="Print one line of JSON when everything is ready, and later events as JSON on standard"
    " error.",
)
@output_options
@click.pass_context
def dev(
    ctx: click.Context,
    /,
    *,
    nodes: int | None,
    shards: int,
    regions: tuple[str, ...],
    services: tuple[str, ...],
    replication_delay_ms: int,
    no_store: bool,
    monitors: Path | None,
    data_dir: Path | None,
    base_port: int,
    rtt_ms: str,
    tls: bool,
    compat: bool,
    restart: bool,
    as_json: bool,
) -> None:
    """Run a development cluster on this machine until Ctrl-C.

    The cluster comes with a small datastore, to see how readers wait for writes. It speaks the
    Redis protocol, has a server in each region, and keeps its data in memory. A monitor closes
    branches when their data has arrived. With a datastore of your own, use --monitors.

    When everything is ready, the command prints the addresses and a program to try. All ports are
    only open on 127.0.0.1.
    """
    session = session_of(ctx)
    as_json = as_json or session.is_json
    watches = _read_watches(ctx, monitors) if monitors else ()
    if watches and ctx.get_parameter_source("regions") is ParameterSource.DEFAULT:
        regions = tuple(dict.fromkeys(str(watch["region"]) for watch in watches))[:NODES_MAX]
    nodes = nodes or len(regions)
    latencies = parse_latencies(rtt_ms, regions=regions)
    try:
        check_ports(count=max(nodes, len(regions)) * shards, base_port=base_port)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--base-port") from None
    # Only child processes use these. If one is missing, this process says what to install.
    for module in ("pysyncobj",) if no_store or watches else ("pysyncobj", "redis"):
        if find_spec(module) is None:
            raise ModuleNotFoundError(name=module)
    with ExitStack() as stack:
        temporary = data_dir is None
        if data_dir is None:
            data_dir = stack.enter_context(temporary_directory("rendezvous-dev-"))
        monitor_file = monitors or data_dir / MONITOR / MONITOR_FILE
        settings = ClusterSettings(
            node_count=nodes,
            regions=regions,
            data_dir=data_dir.absolute(),
            base_port=base_port,
            latencies=latencies,
            tls=tls,
            compat=compat,
            restart=restart,
            watches=watches,
            monitor_file=None if no_store and not monitors else monitor_file.absolute(),
            store=None
            if no_store or watches
            else StoreSettings(services=services, replication_delay_s=replication_delay_ms / 1_000),
        )
        asyncio.run(_serve(session, settings, shards, temporary=temporary, as_json=as_json))


def _read_watches(ctx: click.Context, file: Path) -> tuple[dict[str, object], ...]:
    """Returns the `watch` tables of a file. Ends the command if a monitor could not get ready."""
    from rendezvous_raft.operations.admin.diagnosis import check_access  # noqa: PLC0415
    from rendezvous_raft.operations.admin.watches import Watch  # noqa: PLC0415
    from rendezvous_raft.operations.cli import monitor  # noqa: PLC0415 - loads slowly

    for name in ("services", "replication_delay_ms"):
        if ctx.get_parameter_source(name) is ParameterSource.COMMANDLINE:
            flag = name.replace("_", "-")
            raise click.UsageError(f"--{flag} is for the built-in datastore, not for --monitors")
    session = session_of(ctx)
    watches = monitor.load_settings(session, file, {}).watch
    for watch in watches:
        with monitor.usable_settings(session):
            findings = asyncio.run(check_access(Watch.from_settings(watch)))
        for one in findings:
            if one.result == "failed":
                raise fail(
                    session,
                    f"{one.subject}: {one.detail}",
                    next_step=one.next or "correct that; `rendezvous doctor` checks the rest",
                    exit_code=ExitCode.FAILED,
                    effect="nothing was started",
                )
            session.note(f"{one.subject}: {one.detail}")
    return tuple(
        one.model_dump(mode="json", exclude_unset=True, exclude={"primary_url"}) for one in watches
    )


async def _serve(
    session: Session, settings: ClusterSettings, count: int, *, temporary: bool, as_json: bool
) -> None:
    """Starts the cluster, prints its addresses, and runs it until a signal arrives."""
    started_s = time.monotonic()
    report = partial(_print_event, as_json=as_json)
    cluster, further = DevCluster(settings, report=report), AsyncExitStack()

    async def start() -> dict[str, DevCluster]:
        await cluster.start()
        await wait_until_announced(cluster)
        return await further.enter_async_context(running_shards(cluster, count, report=report))

    with stop_event() as stop:
        starting = asyncio.create_task(start())
        stopping = asyncio.create_task(stop.wait())
        try:
            await asyncio.wait((starting, stopping), return_when=asyncio.FIRST_COMPLETED)
            if starting.done():
                shards = starting.result()
                start_s = time.monotonic() - started_s
                if as_json:
                    print_json_line(_addresses(cluster, settings) | _shard_addresses(shards))
                elif not session.quiet:
                    click.echo(
                        banner(cluster, settings, start_s, temporary=temporary, shards=shards)
                    )
                await stopping
        except PortsTaken as error:
            raise fail(
                session,
                str(error),
                next_step="stop the other one, or choose other ports: `--base-port 7700`, or"
                " `--base-port 0` for free ones",
                exit_code=ExitCode.FAILED,
                effect="nothing was started",
            ) from None
        except (NodeFailed, OSError, RendezvousError) as error:
            raise fail(
                session,
                str(error),
                next_step="read the log above; `--no-store` runs the nodes alone",
                exit_code=ExitCode.FAILED,
                effect="everything that was started has been stopped",
            ) from None
        finally:
            starting.cancel()
            stopping.cancel()
            await asyncio.wait((starting, stopping))
            await asyncio.gather(cluster.stop(), further.aclose())


def _addresses(cluster: DevCluster, settings: ClusterSettings) -> dict[str, object]:
    """Returns the addresses of everything, and the files for clients with TLS, as JSON fields."""
    nodes = [
        {
            "name": node.name,
            "region": node.region,
            "grpc": node.grpc_address,
            "http": node.http_address,
            "pid": cluster.process(node.name).pid,
            **_compat_addresses(node),
        }
        for node in cluster.nodes
    ]
    fields: dict[str, object] = {"nodes": nodes, "console": _console_url(cluster)}
    if cluster.store_urls:
        fields["store"] = cluster.store_urls
    if cluster.store_urls or settings.watches:
        process = cluster.process(MONITOR)
        fields["monitor"] = {"http": process.http_address, "pid": process.pid}
    if cluster.certificates is not None:
        certificate, key = cluster.certificates.client
        authority = cluster.certificates.authority
        by_role = {role.value: cluster.tls_files(role) for role in CLIENT_NAMES}
        roles = {role: {"cert": one.tls_cert, "key": one.tls_key} for role, one in by_role.items()}
        fields["tls"] = {"ca": authority, "cert": certificate, "key": key, "roles": roles}
    return fields


def _shard_addresses(shards: Mapping[str, DevCluster]) -> dict[str, object]:
    """Returns the nodes of every shard as a JSON field, or nothing for one cluster."""
    nodes = {name: _addresses(one, one.settings)["nodes"] for name, one in shards.items()}
    return {"shards": nodes} if len(shards) > 1 else {}


def _console_url(cluster: DevCluster) -> str:
    return f"http://{cluster.nodes[0].http_address}/console/"


def _compat_addresses(node: DevNode) -> dict[str, str]:
    """Returns the addresses for clients of the original Rendezvous. Empty if it is off."""
    if node.compat_main_address is None or node.compat_words23_address is None:
        return {}
    return {
        "compat_main": node.compat_main_address,
        "compat_words23": node.compat_words23_address,
    }


def banner(
    cluster: DevCluster,
    settings: ClusterSettings,
    start_s: float,
    *,
    temporary: bool,
    shards: Mapping[str, DevCluster] | None = None,
) -> str:
    """Returns the text for people when everything is ready: addresses, and what to try next."""
    version = installed_versions().get("rendezvous-raft", "")
    lines = [
        f"Rendezvous {version} is ready after {start_s:.1f} s. Press Ctrl-C to stop it.",
        "",
        *_address_lines(cluster, settings.regions),
        *(
            f"  shard {name}: {one.endpoints}"
            for name, one in (shards or {}).items()
            if one is not cluster
        ),
        "",
        f"Console: {_console_url(cluster)}",
    ]
    if settings.store is not None and len(settings.regions) > 1:
        delay_ms = settings.store.replication_delay_s * 1_000
        lines.append(
            f"Write to the datastore in {settings.regions[0]}."
            f" The other regions have the data {delay_ms:g} ms later."
        )
    if settings.store is not None:
        url = f"http://{cluster.process(MONITOR).http_address}/statusz"
        services = ", ".join(settings.store.services)
        lines += [
            f"The monitor closes branches of {services}. For other services, use --services.",
            f"What it waits for: {url}",
        ]
    if settings.watches:
        names = ", ".join(f"{one['service']} in {one['region']}" for one in settings.watches)
        url = f"http://{cluster.process(MONITOR).http_address}/statusz"
        lines += [f"The monitor closes branches of {names}.", f"What it waits for: {url}"]
    if cluster.certificates is not None:
        quoted = shlex.quote(str(cluster.certificates.directory))
        names = ", ".join(f"{name}.pem ({role})" for role, name in CLIENT_NAMES.items())
        lines += [
            f"The nodes enforce roles. Certificates in {quoted}: {names}.",
            f"For others: rendezvous cert create --out {quoted} --client NAME --role ROLE",
        ]
    lines += [
        f"Data and logs: {settings.data_dir} ({'deleted at the end' if temporary else 'kept'})",
        "",
        *_next_steps(cluster, settings),
    ]
    return "\n".join(lines)


def _address_lines(cluster: DevCluster, regions: Sequence[str]) -> list[str]:
    """Returns a table with the addresses of each region."""
    rows = [("region", "node", "pid", "status page", "datastore" if cluster.store_urls else "")]
    for number in range(max(len(cluster.nodes), len(cluster.store_urls))):
        region = regions[number % len(regions)]
        node = cluster.nodes[number] if number < len(cluster.nodes) else None
        rows.append(
            (
                region,
                node.grpc_address if node else "",
                str(cluster.process(node.name).pid) if node else "",
                f"http://{node.http_address}/" if node else "",
                cluster.store_urls.get(region, "") if number < len(regions) else "",
            )
        )
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = ["  " + "  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]
    for node in cluster.nodes:
        compat = (f"{name} {address}" for name, address in _compat_addresses(node).items())
        lines += [f"  {node.name}: {text}" for text in compat]
    return lines


def _next_steps(cluster: DevCluster, settings: ClusterSettings) -> list[str]:
    """Returns commands that work when pasted into another terminal."""
    if settings.store is not None and len(settings.regions) > 1 and not settings.tls:
        return _first_program(cluster, settings.regions, settings.store.services[0])
    tls = []
    if cluster.certificates is not None:
        certificate, key = map(shlex.quote, cluster.certificates.client)
        tls = [
            f"export RENDEZVOUS_TLS_CA={shlex.quote(cluster.certificates.authority)}",
            f"export RENDEZVOUS_TLS_CERT={certificate} RENDEZVOUS_TLS_KEY={key}",
        ]
    commands = [
        "rendezvous cluster status",
        f"rendezvous branch register --service post-storage --region {settings.regions[0]}",
        "rendezvous request list",
    ]
    return [
        "Try it in another terminal:",
        "",
        f"export RENDEZVOUS_ENDPOINTS={cluster.endpoints}",
        *tls,
        *(["rendezvous doctor"] if settings.watches else commands),
    ]


def _first_program(cluster: DevCluster, regions: Sequence[str], service: str) -> list[str]:
    """Returns a program that reads a write in another region, before and after a wait."""
    writer, reader = regions[:2]
    ports = [url.rpartition(":")[2] for url in list(cluster.store_urls.values())[:2]]
    nearest = min(cluster.nodes, key=lambda node: node.region != reader)
    found = shutil.which("python3")
    is_ours = found is not None and Path(found).parent == Path(sys.executable).parent
    return [
        f"Try it in another terminal. This writes in {writer} and reads in {reader}:",
        "",
        f"{'python3' if is_ours else shlex.quote(sys.executable)} - <<'END'",
        "import redis, rendezvous_raft",
        f"near, far = redis.Redis(port={ports[0]}), redis.Redis(port={ports[1]})",
        f"client = rendezvous_raft.Client({nearest.grpc_address!r}, region={reader!r})",
        "with client, client.request():",
        f"    branch = client.register_branch({service!r}, regions={[writer, reader]})",
        "    post, marker = f'post:{branch.branch_id}', f'rendezvous:{branch.branch_id}'",
        "    near.mset({post: 'hello', marker: ''})",
        "    print('without waiting:', far.get(post))",
        f"    client.wait_request(service={service!r}, timeout=10)",
        "    print('after the wait: ', far.get(post))",
        "END",
    ]


EVENT_TEXTS = {
    NodeChange.DIED: "exited",
    NodeChange.RESTARTED: "was restarted",
    NodeChange.GAVE_UP: "will not be restarted any more",
}


def _print_event(event: NodeEvent, *, as_json: bool) -> None:
    is_node = event.node != MONITOR
    if as_json:
        change = event.change.value
        fields = {
            "event": change if is_node else change.replace("node", MONITOR),
            "node" if is_node else "monitor": event.node,
            "pid": event.pid,
            "detail": event.detail,
        }
        print_json_line(fields, err=True)
        return
    name = f"node {event.node}" if is_node else "the monitor, which closes branches,"
    click.echo(f"{name} {EVENT_TEXTS[event.change]} ({event.detail})", err=True)
