"""Runs a cluster of child processes on this machine: starts, supervises and stops its nodes.

On request, it also runs a datastore to try the cluster with, and a monitor for it. The datastore
runs in this process, the monitor is a child process like the nodes.

To emulate distance, nodes of different regions talk through `DelayLink`s: the configuration file of
each node names, for every distant peer, the address of the link to that peer. The links run in this
process, on its event loop. Code that blocks the loop therefore also delays the cluster.
"""

from __future__ import annotations

import asyncio
import enum
import errno
import json
import os
import re
import socket
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from datetime import timedelta
from pathlib import Path
from secrets import token_hex
from typing import Literal, Self

from rendezvous_raft.base.settings.node import DEV_MONITOR_FILE_VARIABLE
from rendezvous_raft.devcluster.delay_link import DelayLink
from rendezvous_raft.devcluster.node_process import (
    NodeFailed,
    NodeProcess,
    describe_exit,
    fetch_status,
)
from rendezvous_raft.devcluster.store import DevStore
from rendezvous_raft.devcluster.topology import (
    LOOPBACK,
    DevNode,
    RegionLatencies,
    StorePlan,
    free_ports,
    monitor_toml,
    node_toml,
    plan_nodes,
    plan_store,
)
from rendezvous_raft.protocol.limits import NODE_NAME_PATTERN
from rendezvous_raft.tls.authority import Authority, CertificateSpec
from rendezvous_raft.tls.client_files import ClientTlsFiles
from rendezvous_raft.tls.identity import ClientRole

READY_TIMEOUT_S = 30.0
"""Time for the whole cluster to become ready."""
RESTART_PAUSE_S = 1.0
"""Time between the exit of a node and its restart."""
RESTARTS_IN_A_ROW_MAX = 10
"""Failed restarts of a node in a row, after which it is not restarted any more."""
PORT_ATTEMPTS_MAX = 3
"""Attempts to start with free ports, in case another process takes one before the node binds it."""
PORT_TAKEN = ("cannot listen on", "address already in use")
"""What the log of a node says when another process has its port."""
STOP_GRACE_S = 10.0
"""Time between SIGTERM and SIGKILL."""
CLIENT_NAME = "dev"
"""Name of the operator's certificate in a cluster with TLS. It allows every call."""
CLIENT_NAMES = {
    ClientRole.OPERATOR: CLIENT_NAME,
    ClientRole.CLIENT: "app",
    ClientRole.VIEWER: "viewer",
}
CERTIFICATES_VALID_FOR = timedelta(days=90)
"""Every start of the cluster makes new certificates, so this only limits one run."""


MONITOR = "monitor"
"""Name of the monitor's process. Nodes have names such as `n1`."""
MONITOR_FILE = "monitor.toml"


class PortsTaken(Exception):
    """Other processes have ports that the cluster needs. Nothing was started."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreSettings:
    """Describes the datastore and its monitor."""

    services: tuple[str, ...]
    """Services whose branches the monitor closes."""
    replication_delay_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class MonitorSettings:
    """Describes a monitor for one service in one region, in a separate process."""

    service: str
    region: str
    probe: Mapping[str, object]
    """How it looks into the datastore: the value of `probe` in the monitor's settings file."""
    environment: Mapping[str, str] = field(default_factory=dict)
    """Additional environment variables, for example with credentials."""

    @property
    def name(self) -> str:
        """Name of the process, for `DevCluster.process`."""
        return f"{MONITOR}-{self.region}"


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterSettings:
    """Describes the cluster to run."""

    node_count: int
    regions: tuple[str, ...]
    data_dir: Path
    """Contains one directory per node, and the id of the cluster."""
    base_port: int = 0
    """First port (see `topology.py`). 0 chooses free ports."""
    latencies: RegionLatencies = field(default_factory=RegionLatencies)
    all_links: bool = False
    """Whether nodes without a distance also talk through links, so that these can be cut."""
    restart: bool = False
    """Whether to restart a node that exits."""
    tls: bool = False
    """Whether nodes use TLS, with each other and with clients. The certificates are made here."""
    authorization: Literal["off", "audit", "enforce"] = "enforce"
    """The setting of the nodes, if they use TLS."""
    compat: bool = False
    """Whether nodes also serve the wire formats of the original Rendezvous."""
    store: StoreSettings | None = None
    """None: no datastore, and no monitor for it."""
    monitors: tuple[MonitorSettings, ...] = ()
    """Monitors for datastores that run already."""
    ready_timeout_s: float = READY_TIMEOUT_S
    watches: tuple[Mapping[str, object], ...] = field(default=(), repr=False)
    """Without a `store`: the `watch` tables for the process `MONITOR`."""
    monitor_file: Path | None = None
    """The monitor's settings file, which the console names in its advice."""
    shard: str = ""
    """Makes it a further shard of the cluster in `data_dir`, with its id and its authority."""


class NodeChange(enum.Enum):
    """What happened to a node or the monitor after the cluster was ready."""

    DIED = "node_died"
    RESTARTED = "node_restarted"
    GAVE_UP = "node_given_up"


@dataclass(frozen=True, slots=True)
class NodeEvent:
    """A change of one node or the monitor, for the `report` callback of `DevCluster`."""

    change: NodeChange
    node: str
    pid: int
    detail: str


def node_command(_node: DevNode, config_path: Path) -> Sequence[str]:
    """Returns the command of a real node, which the kernel kills when this process dies."""
    return (
        sys.executable,
        "-m",
        "rendezvous_raft",
        "server",
        "run",
        "--config",
        str(config_path),
        "--die-with-parent",
        str(os.getpid()),
    )


def monitor_command(config_path: Path) -> Sequence[str]:
    """Returns the command of the monitor, which the kernel kills when this process dies."""
    script = (
        "import sys; from rendezvous_raft.operations.cli import app, server;"
        " server.die_with(int(sys.argv.pop(1))); app.main()"
    )
    run = (sys.executable, "-c", script, str(os.getpid()), "monitor", "run")
    return (*run, "--config", str(config_path))


class DevCluster:
    """Runs the nodes of `settings` until it is stopped. Belongs to one event loop.

    Args:
        settings: The cluster to run.
        report: Called with every event of a node after the cluster was ready.
        command: Returns the command of a node. Tests replace it.

    Example:
        async with DevCluster(settings, report=print) as cluster:
            endpoints = cluster.endpoints
    """

    def __init__(
        self,
        settings: ClusterSettings,
        *,
        report: Callable[[NodeEvent], None],
        command: Callable[[DevNode, Path], Sequence[str]] = node_command,
    ) -> None:
        self._settings = settings
        self._report = report
        self._command = command
        self._nodes: tuple[DevNode, ...] = ()
        self._certificates: ClusterCertificates | None = None
        self._processes: dict[str, NodeProcess] = {}
        self._store: DevStore | None = None
        self._links: dict[tuple[str, str], DelayLink] = {}
        self._supervisors: list[asyncio.Task[None]] = []

    @property
    def settings(self) -> ClusterSettings:
        """The cluster that this runs."""
        return self._settings

    @property
    def nodes(self) -> tuple[DevNode, ...]:
        """Names, regions and addresses of the nodes. Empty before the start."""
        return self._nodes

    @property
    def endpoints(self) -> str:
        """The gRPC addresses of all nodes, comma-separated, as clients take them."""
        return ",".join(node.grpc_address for node in self._nodes)

    @property
    def certificates(self) -> ClusterCertificates | None:
        """The certificates of nodes and clients. None without TLS and before the start."""
        return self._certificates

    def tls_files(self, role: ClientRole = ClientRole.OPERATOR) -> ClientTlsFiles:
        """Returns the `credentials` for a client of this cluster, with TLS or without."""
        certificates = self._certificates
        return certificates.files_of(CLIENT_NAMES[role]) if certificates else ClientTlsFiles()

    @property
    def store_urls(self) -> dict[str, str]:
        """URL of the datastore in each region. The first takes the writes. Empty without one."""
        return {} if self._store is None else self._store.urls

    @property
    def links(self) -> Mapping[tuple[str, str], DelayLink]:
        """The links between distant nodes, by the node that connects and its peer.

        To separate two nodes, cut the links of both directions.
        """
        return self._links

    def process(self, name: str) -> NodeProcess:
        """Returns the process of a node or of the `MONITOR`, for example to kill it."""
        return self._processes[name]

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    async def start(self) -> None:
        """Starts everything and blocks until all of it is ready.

        Raises:
            PortsTaken: Other processes have some of the ports. Nothing was started.
            NodeFailed: A node or the monitor did not become ready. The others have been stopped.
            OSError: A directory, a file or a process cannot be created.
        """
        for attempt in range(1, PORT_ATTEMPTS_MAX + 1):
            try:
                await self._start_once()
            except NodeFailed as error:
                await self.stop()
                lost_a_port = any(words in error.log_tail for words in PORT_TAKEN)
                if self._settings.base_port or not lost_a_port or attempt == PORT_ATTEMPTS_MAX:
                    raise
            except BaseException:
                await self.stop()
                raise
            else:
                break
        self._supervisors = [
            asyncio.create_task(self._supervise(process), name=f"supervise {name}")
            for name, process in self._processes.items()
        ]

    async def stop(self) -> None:
        """Stops everything that `start` started. Can be called twice, or before the start."""
        for supervisor in self._supervisors:
            supervisor.cancel()
        ended = await asyncio.gather(*self._supervisors, return_exceptions=True)
        self._supervisors = []
        stops = [process.stop(grace_s=STOP_GRACE_S) for process in self._processes.values()]
        await asyncio.gather(*stops)
        links, self._links = self._links, {}
        for link in links.values():
            await link.stop()
        store, self._store = self._store, None
        if store is not None:
            await store.stop()
        for outcome in ended:
            if isinstance(outcome, BaseException) and not isinstance(
                outcome, asyncio.CancelledError
            ):
                raise outcome

    def _plan_nodes(self) -> tuple[DevNode, ...]:
        settings = self._settings
        return plan_nodes(
            count=settings.node_count,
            regions=settings.regions,
            base_port=settings.base_port,
            compat=settings.compat,
        )

    async def _start_once(self) -> None:
        settings, self._nodes = self._settings, self._plan_nodes()
        if settings.shard:
            self._nodes = tuple(replace(n, name=f"{settings.shard}-{n.name}") for n in self._nodes)
        store_plan = None
        if settings.store is not None:
            store_plan = plan_store(regions=settings.regions, base_port=settings.base_port)
        elif settings.watches:
            store_plan = plan_store(regions=(), base_port=settings.base_port)
        if settings.base_port:
            await _check_free(self._nodes, store_plan)
        cluster_id = _cluster_id(settings.data_dir)
        if settings.tls:
            self._certificates = ClusterCertificates.create(
                settings.data_dir / "certs",
                cluster_id=cluster_id,
                names=[node.name for node in self._nodes],
            )
        self._processes = {}
        for node in self._nodes:
            config_path = await self._write_config(node, cluster_id)
            self._processes[node.name] = NodeProcess(
                name=node.name,
                command=self._command(node, config_path),
                http_address=node.http_address,
                log_path=config_path.with_name("node.log"),
                environment={DEV_MONITOR_FILE_VARIABLE: str(settings.monitor_file or "")},
            )
        if settings.store is not None and store_plan is not None:
            self._processes[MONITOR] = await self._start_store(settings.store, store_plan)
        elif store_plan is not None:
            self._processes[MONITOR] = self._monitor(
                MONITOR,
                self._nodes,
                http_address=store_plan.monitor_http_address,
                services=(),
                probes={},
                # A variable, so that no password stays behind in the data directory.
                environment={"RENDEZVOUS_WATCH": json.dumps(settings.watches)},
                also_watches=settings.watches,
            )
        for monitor in settings.monitors:
            # The monitor uses the node of its region, and the others if that one is down.
            nodes = sorted(self._nodes, key=lambda node: node.region != monitor.region)
            self._processes[monitor.name] = self._monitor(
                monitor.name,
                nodes,
                http_address=f"{LOOPBACK}:{free_ports(1)[0]}",
                services=(monitor.service,),
                probes={monitor.region: monitor.probe},
                environment=monitor.environment,
            )
        for process in self._processes.values():
            await process.start()
        # A monitor needs the shards of an earlier run, which `running_shards` starts afterwards.
        await self.wait_until_ready(nodes_only=(settings.data_dir / "shards").exists())

    async def wait_until_ready(self, *, nodes_only: bool = False) -> None:
        """Blocks until the nodes and monitors are ready. Raises `NodeFailed` if one is not."""
        deadline_s = time.monotonic() + self._settings.ready_timeout_s
        names = [node.name for node in self._nodes] if nodes_only else list(self._processes)
        try:
            async with asyncio.TaskGroup() as waits:
                for name in names:
                    waits.create_task(self._processes[name].wait_until_ready(deadline_s))
        except ExceptionGroup as failures:
            # The first failure cancels the other waits, so there is rarely a second one.
            raise failures.exceptions[0] from None

    async def _write_config(self, node: DevNode, cluster_id: str) -> Path:
        shard = self._settings.shard and f"shards/{self._settings.shard}"
        directory = self._settings.data_dir / shard / node.name
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        tls = None
        if self._certificates is not None:
            tls = self._certificates.settings_of(node.name)
            tls["authorization"] = self._settings.authorization
        text = node_toml(
            node,
            nodes=self._nodes,
            cluster_id=cluster_id,
            data_dir=str(directory / "state"),
            raft_address_by_peer=await self._open_links(node),
            rtt_ms_max=self._settings.latencies.rtt_ms_max,
            reflection=True,
            tls=tls,
        )
        config_path = directory / "node.toml"
        _write_private(config_path, text)
        return config_path

    async def _start_store(self, settings: StoreSettings, plan: StorePlan) -> NodeProcess:
        """Starts the datastore. Returns the process of its monitor, which is not started yet."""
        regions = tuple(plan.port_by_region)
        self._store = DevStore(regions, delay_s=settings.replication_delay_s)
        await self._store.start(plan.port_by_region)
        return self._monitor(
            MONITOR,
            self._nodes,
            http_address=plan.monitor_http_address,
            services=settings.services,
            probes={
                region: {"kind": "redis", "endpoints": [url], "primary": region == regions[0]}
                for region, url in self._store.urls.items()
            },
            environment={},
        )

    def _monitor(
        self,
        name: str,
        nodes: Sequence[DevNode],
        *,
        http_address: str,
        services: Sequence[str],
        probes: Mapping[str, Mapping[str, object]],
        environment: Mapping[str, str],
        also_watches: Sequence[Mapping[str, object]] = (),
    ) -> NodeProcess:
        """Writes the settings of a monitor. Returns its process, which is not started yet."""
        directory = self._settings.data_dir / name
        directory.mkdir(mode=0o700, exist_ok=True)
        tls = None
        if self._certificates is not None:
            files = self._certificates.issue_for_monitor(
                name,
                services=(*services, *(str(one["service"]) for one in also_watches)),
                regions=(*probes, *(str(one["region"]) for one in also_watches)),
            )
            tls = asdict(files)
        text = monitor_toml(
            endpoints=[node.grpc_address for node in nodes],
            http_address=http_address,
            services=services,
            probes=probes,
            tls=tls,
        )
        config_path = directory / MONITOR_FILE
        _write_private(config_path, text)
        return NodeProcess(
            name=name,
            command=monitor_command(config_path),
            http_address=http_address,
            log_path=directory / "monitor.log",
            environment=environment,
        )

    async def _open_links(self, node: DevNode) -> dict[str, str]:
        """Opens the links from `node` to its distant peers. Returns their addresses by peer."""
        addresses: dict[str, str] = {}
        for peer in self._nodes:
            one_way_s = self._settings.latencies.one_way_s(node.region, peer.region)
            if peer.name != node.name and (one_way_s > 0 or self._settings.all_links):
                link = await self._open_link(peer.raft_address, one_way_s)
                self._links[node.name, peer.name] = link
                addresses[peer.name] = link.address
        return addresses

    async def _open_link(self, target: str, one_way_s: float) -> DelayLink:
        """Opens a link on a port that no node uses.

        The nodes do not listen yet, so the kernel can choose one of their ports. Such a link closes
        after another one has opened, which therefore gets another port.
        """
        host, _, port = target.rpartition(":")
        taken = {address for node in self._nodes for address in node.addresses}
        unusable: list[DelayLink] = []
        while True:
            link = DelayLink(target_host=host, target_port=int(port), one_way_s=one_way_s)
            await link.start()
            if link.address not in taken:
                break
            unusable.append(link)
        for other in unusable:
            await other.stop()
        return link

    async def _supervise(self, process: NodeProcess) -> None:
        """Reports when a node exits, and restarts it if the settings say so."""
        failures_in_a_row = 0
        while True:
            status = await process.wait_exit()
            self._report_change(NodeChange.DIED, process, describe_exit(status))
            if not self._settings.restart:
                return
            if failures_in_a_row == RESTARTS_IN_A_ROW_MAX:
                detail = f"{failures_in_a_row} restarts in a row failed"
                self._report_change(NodeChange.GAVE_UP, process, detail)
                return
            await asyncio.sleep(RESTART_PAUSE_S)
            await process.start()
            try:
                await process.wait_until_ready(time.monotonic() + self._settings.ready_timeout_s)
            except NodeFailed:
                # A node can run without being ready, for example while the cluster has no majority.
                # Only an exit counts as a failed restart.
                failures_in_a_row = 0 if process.running else failures_in_a_row + 1
            else:
                failures_in_a_row = 0
            if process.running:
                self._report_change(NodeChange.RESTARTED, process, f"pid {process.pid}")

    def _report_change(self, change: NodeChange, process: NodeProcess, detail: str) -> None:
        self._report(NodeEvent(change, process.name, process.pid, detail))


@dataclass(frozen=True, slots=True)
class ClusterCertificates:
    """The certificate files of a cluster with TLS."""

    directory: Path

    @classmethod
    def create(
        cls, directory: Path, *, cluster_id: str, names: Sequence[str]
    ) -> ClusterCertificates:
        """Makes certificates for the nodes `names` and for `CLIENT_NAMES`. Blocks briefly.

        The certificate authority in `directory` signs them. It is created at the first start.

        Raises:
            OSError: A file cannot be written.
            CertificateError: The authority in `directory` belongs to another cluster.
        """
        authority = Authority.open(directory, cluster_id=cluster_id)
        orders = [CertificateSpec("member", name) for name in names]
        orders += [CertificateSpec("client", name, role=r) for r, name in CLIENT_NAMES.items()]
        authority.issue(orders, valid_for=CERTIFICATES_VALID_FOR, replace=True)
        if not authority.revocation_file.exists():
            authority.revoke(())
        return cls(directory)

    def issue_for_monitor(
        self, name: str, *, services: tuple[str, ...], regions: tuple[str, ...]
    ) -> ClientTlsFiles:
        """Makes a certificate that allows a monitor only these services and regions."""
        if not re.fullmatch(NODE_NAME_PATTERN, name):  # it may contain the name of a region
            name = f"{MONITOR}-{token_hex(4)}"
        order = CertificateSpec(
            "client", name, role=ClientRole.MONITOR, services=services, regions=regions
        )
        authority = Authority.open(self.directory)
        authority.issue([order], valid_for=CERTIFICATES_VALID_FOR, replace=True)
        return self.files_of(name)

    @property
    def authority(self) -> str:
        """File with the certificate of the authority."""
        return str(self.directory / "ca.pem")

    @property
    def client(self) -> tuple[str, str]:
        """Certificate file and key file of the operator."""
        return self._pair(CLIENT_NAME)

    def files_of(self, name: str) -> ClientTlsFiles:
        """Returns the files of the client with this name."""
        return ClientTlsFiles(self.authority, *self._pair(name))

    def settings_of(self, name: str) -> dict[str, str]:
        """Returns the TLS settings of a node. It shows one certificate to peers and clients."""
        certificate, key = self._pair(name)
        return {
            "raft_tls_cert": certificate,
            "raft_tls_key": key,
            "raft_tls_ca": self.authority,
            "grpc_tls_cert": certificate,
            "grpc_tls_key": key,
            "grpc_tls_client_ca": self.authority,
            "grpc_tls_crl": str(self.directory / "ca.crl"),
        }

    def _pair(self, name: str) -> tuple[str, str]:
        return str(self.directory / f"{name}.pem"), str(self.directory / f"{name}-key.pem")


async def _check_free(nodes: Sequence[DevNode], store: StorePlan | None) -> None:
    """Checks that nobody listens on the ports of the cluster.

    Raises:
        PortsTaken: The message names a port, and the process that has it if that is a node.
    """
    http_address_by_address = {own: node.http_address for node in nodes for own in node.addresses}
    addresses = (*http_address_by_address, *(store.addresses if store else ()))
    taken = [address for address in addresses if _is_taken(address)]
    if not taken:
        return
    status = await fetch_status(http_address_by_address.get(taken[0], taken[0]))
    owner = "another program"
    if "pid" in status:
        owner = f"another cluster (node {status.get('name')}, process {status['pid']})"
    more = f", and {len(taken) - 1} more ports are in use" if len(taken) > 1 else ""
    raise PortsTaken(f"port {taken[0].rpartition(':')[2]} is in use by {owner}{more}")


def _is_taken(address: str) -> bool:
    host, _, port = address.rpartition(":")
    try:
        socket.create_server((host, int(port))).close()
    except OSError as error:
        return error.errno == errno.EADDRINUSE
    return False


def _cluster_id(data_dir: Path) -> str:
    """Returns the id of the cluster in this directory. The first start creates it."""
    data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    path = data_dir / "cluster_id"
    if path.exists():
        return path.read_text(encoding="ascii").strip()
    cluster_id = f"dev-{token_hex(8)}"
    _write_private(path, cluster_id + "\n")
    return cluster_id


def _write_private(path: Path, text: str) -> None:
    flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC
    with os.fdopen(os.open(path, flags, 0o600), "w", encoding="utf-8") as file:
        file.write(text)
