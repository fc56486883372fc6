"""Three node processes move from `off` over `audit` to `enforce` under load, as the guide says."""

from __future__ import annotations

import asyncio
import json
import logging
import socket
import sqlite3
import sys
from contextlib import AsyncExitStack, closing, suppress
from types import SimpleNamespace
from unittest.mock import patch

import aiohttp
import pytest
from secured import DAY
from support.waiting import until

from rendezvous_raft import AsyncClient, PermissionDenied
from rendezvous_raft.monitor.monitor import Monitor
from rendezvous_raft.monitor.ports import Selection
from rendezvous_raft.monitor.probes.embedded import EmbeddedProbe
from rendezvous_raft.monitor.sdk import SdkMetadataService
from rendezvous_raft.monitor.settings import WatchConfig
from rendezvous_raft.operations.admin.diagnosis import Diagnosis, Route, announced_names
from rendezvous_raft.operations.admin.findings import Finding
from rendezvous_raft.operations.admin.watches import Watch
from rendezvous_raft.tls.authority import CertificateSpec
from rendezvous_raft.tls.client_files import ClientTlsFiles
from rendezvous_raft.tls.identity import ClientRole

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

NAMES = ("n1", "n2", "n3")
PATIENCE_S = 90
CLI = (sys.executable, "-m", "rendezvous_raft")


class Cluster:
    def __init__(self, secured, stack: AsyncExitStack):
        self.secured, self._stack, self._processes = secured, stack, {}
        self.members = [
            {"name": name, "region": "eu"}
            | {f"{port}_address": self._reserve() for port in ("raft", "grpc", "http")}
            for name in NAMES
        ]
        self.endpoints = ",".join(member["grpc_address"] for member in self.members)
        self.issue([CertificateSpec("member", name) for name in NAMES])
        stack.push_async_callback(self._kill)

    def _reserve(self):
        port = self._stack.enter_context(socket.socket())
        port.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        port.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{port.getsockname()[1]}"

    def issue(self, specs):
        issued = self.secured.authority.issue(specs, valid_for=DAY, replace=True)
        self.secured.issued |= {one.name: one for one in issued}

    def files(self, name):
        one = self.secured.issued[name]
        return ClientTlsFiles(str(self.secured.authority.file), str(one.certificate), str(one.key))

    async def client(self, name):
        client = AsyncClient(self.endpoints, credentials=self.files(name), timeout=PATIENCE_S)
        return await self._stack.enter_async_context(client)

    async def start(self, name, mode):
        directory, own = self.secured.directory, self.secured.issued[name]
        settings = self.secured.settings() | {
            "name": name,
            "data_dir": directory / name,
            "grpc_tls_cert": own.certificate,
            "grpc_tls_key": own.key,
            "authorization": mode,
            "audit_log": directory / f"{name}-{mode}.jsonl",
        }
        lines = [f"{key} = {json.dumps(str(value))}" for key, value in settings.items()]
        for member in self.members:
            lines += ["[[members]]", *(f'{key} = "{value}"' for key, value in member.items())]
        (file := directory / f"{name}.toml").write_text("\n".join(lines))
        with (directory / f"{name}.log").open("ab") as log:
            self._processes[name] = await asyncio.create_subprocess_exec(
                *CLI, "server", "run", "--config", file, stdout=log, stderr=log
            )

    async def ready(self):
        async with asyncio.timeout(PATIENCE_S), aiohttp.ClientSession() as http:
            for member in self.members:
                while True:
                    assert self._processes[member["name"]].returncode is None
                    with suppress(aiohttp.ClientError):
                        async with http.get(f"http://{member['http_address']}/readyz") as answer:
                            if answer.ok:
                                break
                    await asyncio.sleep(0.05)  # tidy: allow sleeping-tests: polls real nodes

    async def restart(self, name, mode):
        self._processes[name].terminate()
        assert await self._processes[name].wait() == 0
        await self.start(name, mode)
        await self.ready()

    async def _kill(self):
        for process in self._processes.values():
            with suppress(ProcessLookupError):
                process.kill()
            await process.wait()

    def audited(self, mode):
        files = self.secured.directory.glob(f"n?-{mode}.jsonl")
        return [json.loads(line) for file in files for line in file.read_text().splitlines()]

    async def run(self, caller, *arguments):
        """Returns the exit status and the output of a command."""
        files = self.files(caller)
        process = await asyncio.create_subprocess_exec(
            *CLI,
            *arguments,
            *("--endpoints", self.endpoints, "--tls-ca", files.tls_ca),
            *("--tls-cert", files.tls_cert, "--tls-key", files.tls_key),
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )
        output, _ = await process.communicate()
        return process.returncode, output.decode()


class Load:
    """Writes posts and reads them. A call that fails ends `run` with its error."""

    def __init__(self, writer, reader, store):
        self._writer, self._reader, self._store = writer, reader, store
        self.posts, self.stops = 0, False

    async def run(self, worker):
        while not self.stops:
            request_id = f"r{worker}-{self.posts}"
            post, rolled_back = [
                await self._writer.register_branch("posts", regions=["eu"], request_id=request_id)
                for _ in range(2)
            ]
            await self._writer.close_branch(rolled_back.branch_id, all_regions=True)
            await self.write_marker("posts", post.branch_id, None)
            await self._reader.wait_request(
                request_id, region="eu", timeout=PATIENCE_S, on_timeout="raise"
            )
            self.posts += 1

    async def write_marker(self, _service, branch_id, _rule):
        self._store.execute("INSERT INTO rendezvous_branches VALUES (?)", (branch_id,))

    async def continues(self):
        goal = self.posts + 8
        await until(lambda: self.posts >= goal, PATIENCE_S)


@pytest.mark.long(reason="restarts each of three nodes several times under load")
async def test_no_call_fails_on_the_way_from_off_to_enforce(secured, caplog):
    caplog.set_level(logging.INFO, logger="rendezvous_raft")
    async with AsyncExitStack() as stack:
        cluster, path = Cluster(secured, stack), secured.directory / "eu.sqlite"
        cluster.issue([CertificateSpec("client", name) for name in ("writer", "reader", "watcher")])
        for name in NAMES:
            await cluster.start(name, "off")
        await cluster.ready()
        store = stack.enter_context(closing(sqlite3.connect(path, isolation_level=None)))
        store.executescript(
            "PRAGMA journal_mode=WAL; PRAGMA synchronous=OFF;"
            "CREATE TABLE rendezvous_branches (branch_id TEXT PRIMARY KEY)"
        )
        load = Load(await cluster.client("writer"), await cluster.client("reader"), store)
        watcher, probe = await cluster.client("watcher"), EmbeddedProbe(path)
        stack.push_async_callback(probe.close)
        monitor = Monitor(
            selection=Selection("posts", "eu", group="g"),
            metadata=SdkMetadataService(watcher),
            probe=probe,
        )
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(monitor.run())
            workers = [tasks.create_task(load.run(number)) for number in range(4)]
            await load.continues()
            for name in NAMES:
                await cluster.restart(name, "audit")
                await load.continues()
            cluster.issue(
                [
                    CertificateSpec("client", "writer", role=ClientRole.CLIENT),
                    CertificateSpec("client", "reader", role=ClientRole.CLIENT),
                    CertificateSpec(
                        "client", "watcher", (), ClientRole.MONITOR, ("posts",), ("eu",)
                    ),
                ]
            )
            await until(lambda: caplog.text.count("has reloaded its TLS files") >= 3, PATIENCE_S)
            for name in NAMES:
                await cluster.restart(name, "enforce")
                await load.continues()
            load.stops = True
            await asyncio.gather(*workers)
            await check_the_doctor(watcher, load, path)
            monitor.stop()

        found = {line.get("identity") for line in cluster.audited("audit")}
        assert found - {None} == {"writer", "reader", "watcher"}
        others = cluster.audited("off") + cluster.audited("enforce")
        assert {(line["event"], line["decision"]) for line in others} == {
            ("branch_ended", "allowed")
        }
        with pytest.raises(PermissionDenied, match="names no role"):
            await (await cluster.client("roleless")).register_request("r")
        await check_the_commands(cluster)


async def check_the_doctor(monitors_client, load, path):
    probe = {"kind": "embedded", "path": path}
    watch = Watch.from_settings(WatchConfig(service="posts", region="eu", probe=probe))
    route = Route(
        service="posts", regions=["eu"], tag="", watches=[watch], kind="", primary=path, rule=None
    )
    loop = asyncio.get_running_loop()

    def write(branch_id):
        asyncio.run_coroutine_threadsafe(load.write_marker("posts", branch_id, None), loop).result()
        return [Finding("ok", "posts", "wrote a marker")]

    trial = SimpleNamespace(write=write, delete=lambda _: [])  # a stand-in for a database's driver
    announced = await announced_names(monitors_client, [route], PATIENCE_S)
    with patch("rendezvous_raft.operations.admin.diagnosis.Trial", return_value=trial):
        findings = await Diagnosis(route, monitors_client, announced, PATIENCE_S).run()
    # This bare monitor offers no checkpoints. A refusal of its role would give another text.
    assert "no monitor offers any" in findings.pop().detail
    assert {one.result for one in findings} == {"ok"}, findings
    assert findings[-1].detail == "a monitor closed the branch"


async def check_the_commands(cluster):
    status, output = await cluster.run("viewer", "check", "health", "--wait", "60s")
    assert status == 0, output
    perf = ("check", "perf", "--rate", "5", "--duration", "0.4s", "--output", "json", "--quiet")
    _, output = await cluster.run("operator", *perf)
    assert '"check": "left open"' in output  # it may find this machine too slow
    assert "refused" not in {
        line.get("decision")
        for line in cluster.audited("enforce")
        if line.get("identity") != "roleless"
    }
    for name, command in (("viewer", perf), ("writer", ("cluster", "members"))):
        status, output = await cluster.run(name, *command)
        assert (status, "needs the role" in output) == (1, True), output
