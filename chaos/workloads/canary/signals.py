"""Records which members an operator would blame: by `/readyz`, `check health` and the alerts."""

from __future__ import annotations

import asyncio
import json
import subprocess
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import yaml

from chaos.running import history
from chaos.running.stage import Stage
from rendezvous_raft.devcluster.directories import temporary_directory
from rendezvous_raft.devcluster.node_process import fetch_page, fetch_readiness
from rendezvous_raft.devcluster.topology import LOOPBACK, free_ports
from rendezvous_raft.lab.stores.process import find_program
from rendezvous_raft.operations.admin.health import check_health
from rendezvous_raft.operations.admin.target import Target

RULES = Path(__file__).parents[3] / "deploy/prometheus/rules/rendezvous.yml"
GROUPS = ("rendezvous-cluster", "rendezvous-writes", "rendezvous-node")


def present_rules() -> list[dict[str, Any]]:
    """Returns the shipped alert rules that describe the present state of members.

    A rule over the last minutes would still blame a member for an earlier fault of the run.
    """
    groups = yaml.safe_load(RULES.read_text("utf-8"))["groups"]
    rules = (rule for group in groups if group["name"] in GROUPS for rule in group["rules"])
    # In PromQL, a bracket begins a range of time, such as `[5m]`.
    return [rule for rule in rules if "[" not in rule["expr"]]


def blamed_by(alerts: Iterable[Mapping[str, str]], names: Sequence[str]) -> dict[str, str]:
    """Returns an alert for each member that has one. An alert of the whole cluster blames all."""
    blamed = {}
    for labels in alerts:
        if "node" in labels:
            blamed[labels["node"]] = labels["alertname"]
        elif labels.keys() <= {"alertname", "severity", "cluster"}:
            blamed |= dict.fromkeys(names, labels["alertname"])
    return blamed


class Signals:
    """Reads the signals. No proxy is between the nodes and the operator."""

    def __init__(self, stage: Stage) -> None:
        self._stage = stage
        self._nodes = stage.nodes.cluster.nodes
        self._prometheus = f"{LOOPBACK}:{free_ports(1)[0]}"

    @contextmanager
    def run_prometheus(self) -> Iterator[None]:
        """Runs Prometheus with the rules until the block ends."""
        labels = {"role": "node", "cluster": "chaos"}
        targets = [
            {"targets": [node.http_address], "labels": labels | {"node": node.name}}
            for node in self._nodes
        ]
        job = {"job_name": "rendezvous", "honor_labels": True, "static_configs": targets}
        settings = {
            "global": {"scrape_interval": "2s", "evaluation_interval": "1s"},
            "rule_files": ["rules.yml"],
            "scrape_configs": [job],
        }
        rules = {"groups": [{"name": "present", "rules": present_rules()}]}
        with temporary_directory("rendezvous-chaos-") as directory:
            (directory / "prometheus.yml").write_text(json.dumps(settings), "utf-8")
            (directory / "rules.yml").write_text(json.dumps(rules), "utf-8")
            command = (
                *(find_program("setpriv", "util-linux"), "--pdeathsig", "KILL", "--"),
                find_program("prometheus", "prometheus"),
                f"--config.file={directory / 'prometheus.yml'}",
                f"--storage.tsdb.path={directory / 'series'}",
                f"--web.listen-address={self._prometheus}",
            )
            with (
                (self._stage.directory / "prometheus.log").open("wb") as log,
                subprocess.Popen(command, stderr=log) as process,
            ):
                try:
                    yield
                finally:
                    process.kill()

    async def are_scraped(self) -> bool:
        """Returns whether Prometheus has tried every node."""
        found = await self._ask("query?query=up")
        return found is not None and len(found["result"]) == len(self._nodes)

    async def readiness(self) -> None:
        """Records `/readyz` of all members."""
        called_s = time.monotonic()
        answers = await asyncio.gather(*(fetch_readiness(one.http_address) for one in self._nodes))
        blamed = {
            # `/readyz` begins the line of each passed check with "[+]".
            node.name: "; ".join(line for line in text.splitlines() if not line.startswith("[+]"))
            for node, (is_ready, text) in zip(self._nodes, answers, strict=True)
            if not is_ready
        }
        self._record("/readyz", called_s, blamed)

    async def health(self) -> None:
        """Records the result of the function behind `rendezvous check health`."""
        called_s, names = time.monotonic(), {one.grpc_address: one.name for one in self._nodes}
        health = await check_health(Target(",".join(names)))
        blamed = {names.get(a.address, a.name): a.problem for a in health.answers if a.problem}
        self._record("check health", called_s, {} if health.passes(strict=False) else blamed)

    async def alerts(self) -> None:
        """Records the alerts. A pending one counts, because it fires if the fault goes on."""
        called_s = time.monotonic()
        if found := await self._ask("alerts"):
            labels = (alert["labels"] for alert in found["alerts"])
            self._record("the alerts", called_s, blamed_by(labels, self._stage.nodes.names))

    async def _ask(self, path: str) -> Any:
        with suppress(OSError, ValueError):  # it is starting, or the machine is busy
            _, text = await fetch_page(self._prometheus, f"/api/v1/{path}")
            return json.loads(text).get("data")
        return None

    def _record(self, signal: str, called_s: float, blamed: Mapping[str, str]) -> None:
        event = history.Signalled(signal=signal, called_s=called_s, blamed=blamed)
        self._stage.history.record(event)
