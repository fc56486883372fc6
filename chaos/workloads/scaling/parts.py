"""Runs what the workload `scaling` needs beside the home shard."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
import time
from contextlib import AsyncExitStack
from pathlib import Path

from chaos.running.nodes import READY_TIMEOUT_S
from chaos.running.stage import Stage
from rendezvous_raft.devcluster.cluster import monitor_command
from rendezvous_raft.devcluster.node_process import NodeProcess
from rendezvous_raft.devcluster.shards import running_gateway
from rendezvous_raft.devcluster.store import DevStore
from rendezvous_raft.devcluster.topology import LOOPBACK, free_ports, monitor_toml
from rendezvous_raft.lab.stores.process import find_program
from rendezvous_raft.operations.admin.scaling.providers import LocalProvider

SERVICE, REGIONS = "posts", ("eu", "us")
LAG_S = 0.3
"""The lag of the replica. It makes a wait that ends too early show as a stale read."""
POSTS_PER_S = 5
"""The load at level 1. Each post makes three changes in the cluster."""
CEILING, TARGET = 31.25, 0.6
"""The changes per second that a shard is said to manage, and the share of them that the scaler aims
at. With these values, level 1 needs 0.8 shards, and level 4 needs 3.2."""
SCALER_FLAGS = (
    f"--target {TARGET} --hysteresis 0.1 --max-shards 6 --window 10s --interval 1s"
    " --cool-down 3s --shrink-after 12s --drain 5s"
)
AS_CHILD = (
    "import sys; from rendezvous_raft.operations.cli import app, server;"
    " server.die_with(int(sys.argv.pop(1))); app.main()"
)
"""Runs the command line so that it ends together with the process whose id is its first argument.
"""


class Parts:
    """A datastore with its monitor, two gateways, Prometheus and the scaler."""

    def __init__(self, stage: Stage, stack: AsyncExitStack) -> None:
        self._stage, self._stack = stage, stack
        self.directory = stage.directory / "scaling"
        self.home = stage.nodes.cluster.endpoints
        self.store = DevStore(REGIONS, delay_s=LAG_S)
        self.processes: dict[str, NodeProcess] = {}
        self.gateways: dict[str, str] = {}
        """The gRPC addresses, by the names of the processes."""

    async def start(self) -> None:
        """Starts everything. The stack stops it, also the shards that the scaler leaves."""
        shards = self.directory / "shards"
        shards.mkdir(parents=True)
        self._stack.push_async_callback(_stop_shards, shards)
        self._stack.push_async_callback(self.store.stop)
        await self.store.start({})
        monitor, scaler, prometheus = (f"{LOOPBACK}:{port}" for port in free_ports(3))
        probes = {r: {"kind": "redis", "endpoints": [url]} for r, url in self.store.urls.items()}
        text = monitor_toml(
            endpoints=self.home.split(","), http_address=monitor, services=[SERVICE], probes=probes
        )
        await self._run("monitor", monitor, *monitor_command(self._write("monitor.toml", text)))
        for name in ("gateway-1", "gateway-2"):
            starting = running_gateway(self.home, self.directory / f"{name}.log")
            self.gateways[name], self.processes[name] = await self._stack.enter_async_context(
                starting
            )
        self._start_prometheus(prometheus, shards)
        ceilings = self._write("ceilings.toml", f"shard = {CEILING}\n")
        await self._run(
            "scaler",
            scaler,
            *(sys.executable, "-c", AS_CHILD, str(os.getpid()), "scale", "run", "-o", "json"),
            *("--endpoints", self.home, "--prometheus", f"http://{prometheus}"),
            *("--ceilings", str(ceilings), "--local", str(shards), "--http-address", scaler),
            *SCALER_FLAGS.split(),
        )

    async def restart(self, name: str) -> None:
        """Starts a process that is down, and waits until it is ready. Raises `NodeFailed`."""
        await self.processes[name].start()
        await self.processes[name].wait_until_ready(time.monotonic() + READY_TIMEOUT_S)

    async def _run(self, name: str, http_address: str, *command: str) -> None:
        log = self.directory / f"{name}.log"
        process = NodeProcess(name=name, command=command, http_address=http_address, log_path=log)
        self.processes[name] = process
        self._stack.push_async_callback(process.stop)
        await self.restart(name)

    def _start_prometheus(self, address: str, shards: Path) -> None:
        job = {
            "job_name": "rendezvous",
            "static_configs": [
                {"targets": [node.http_address for node in self._stage.nodes.cluster.nodes]}
            ],
            "file_sd_configs": [{"files": [f"{shards}/*.json"], "refresh_interval": "1s"}],
        }
        settings = json.dumps({"global": {"scrape_interval": "2s"}, "scrape_configs": [job]})
        command = (
            find_program("prometheus", "prometheus"),
            f"--config.file={self._write('prometheus.yml', settings)}",
            f"--storage.tsdb.path={self.directory / 'prometheus'}",
            f"--web.listen-address={address}",
        )
        with (self.directory / "prometheus.log").open("wb") as log:
            process = self._stack.enter_context(subprocess.Popen(command, stderr=log))
        self._stack.callback(process.kill)

    def _write(self, name: str, text: str) -> Path:
        (self.directory / name).write_text(text, "utf-8")
        return self.directory / name


async def _stop_shards(directory: Path) -> None:
    names = [name for name in os.listdir(directory) if "." not in name]  # noqa: PTH208
    await asyncio.gather(*map(LocalProvider(directory).stop, names))
