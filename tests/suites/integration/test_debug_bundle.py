"""`rendezvous debug bundle` at real nodes, and the secrets that no output may contain."""

from __future__ import annotations

import asyncio
import dataclasses
import json
import os
import signal
import stat
import tarfile
from contextlib import AsyncExitStack, closing, suppress
from pathlib import Path
from urllib.parse import quote

import pytest
from click.testing import CliRunner
from support.waiting import until

from rendezvous_raft import AsyncClient
from rendezvous_raft.devcluster.cluster import (
    ClusterSettings,
    DevCluster,
    monitor_command,
    node_command,
)
from rendezvous_raft.devcluster.node_process import NodeProcess, fetch_page
from rendezvous_raft.devcluster.store import DevStore
from rendezvous_raft.devcluster.topology import free_ports, monitor_toml
from rendezvous_raft.operations.admin.bundle import FILES
from rendezvous_raft.operations.cli.app import app
from rendezvous_raft.tls.identity import ClientRole

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180)]

PLANTED = "Planted7Secret"
"""Begins and ends every password, so that a part of a password is found too."""
PASSWORD = f"{PLANTED}@!{PLANTED}"
VARIABLES = {
    "RENDEZVOUS_LOG_LEVEL": "debug",
    "RENDEZVOUS_COOKIE_SECRET": PASSWORD,
    "RENDEZVOUS_MISSPELLED": PASSWORD,
    "PGPASSWORD": PASSWORD,
    "DATABASE_URL": f"postgresql://shop:{PASSWORD}@127.0.0.1/shop",
}


def cluster_in(directory, count, command=node_command):
    settings = ClusterSettings(
        node_count=count, regions=("eu",), data_dir=directory, tls=True, ready_timeout_s=90
    )
    return DevCluster(settings, report=print, command=command)


async def bundle(cluster, role, file, *more):
    """Returns the result of the command, and the files in the archive by their names."""
    files = dataclasses.asdict(cluster.tls_files(role))
    flags = [f"--{name.replace('_', '-')}={value}" for name, value in files.items()]
    line = ["debug", "bundle", str(file), "--endpoints", cluster.nodes[0].grpc_address]
    result = await asyncio.to_thread(
        CliRunner().invoke, app, [*line, *flags, *more], catch_exceptions=False
    )
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    with tarfile.open(file) as archive:
        names = {one.name.partition("/")[2]: one for one in archive}
        return result, {name: archive.extractfile(one).read() for name, one in names.items()}


async def test_a_bundle_has_all_members_or_says_what_it_lacks(tmp_path):
    async with cluster_in(tmp_path, 3) as cluster:
        for role in (ClientRole.VIEWER, ClientRole.OPERATOR):
            result, files = await bundle(cluster, role, tmp_path / role, "--timeout", "60s")
            assert result.exit_code == 0, result.output
            assert json.loads(files.pop("summary.json"))["complete"]
            assert set(files) == {f"members/n{n}/{name}" for n in "123" for name in FILES}
            settings = json.loads(files["members/n2/settings.json"])
            assert (settings["name"], settings["authorization"]) == ("n2", "enforce")
            assert settings["grpc_tls_key"] == "********"
            assert b"rendezvous_raft_term" in files["members/n3/metrics.txt"]

        result, files = await bundle(cluster, ClientRole.CLIENT, tmp_path / "refused")
        assert (result.exit_code, set(files)) == (1, {"summary.json"})
        assert "viewer or operator" in result.output
        assert not json.loads(files["summary.json"])["members_known"]

        # One member is dead, and one accepts connections but never answers.
        os.kill(cluster.process("n2").pid, signal.SIGKILL)
        os.kill(cluster.process("n3").pid, signal.SIGSTOP)
        try:
            result, files = await bundle(
                cluster, ClientRole.VIEWER, tmp_path / "partial", "--timeout", "12s"
            )
        finally:
            os.kill(cluster.process("n3").pid, signal.SIGKILL)
        assert result.exit_code == 1
        assert "it lacks data of n2, n3" in result.stderr
        summary = json.loads(files.pop("summary.json"))
        assert not summary["complete"]
        assert set(files) == {f"members/n1/{name}" for name in FILES}
        missing = {one["name"]: one["missing"] for one in summary["members"]}
        assert [set(missing[name]) for name in ("n1", "n2", "n3")] == [set(), *[set(FILES)] * 2]
        assert "connection refused" in missing["n2"]["metrics.txt"]
        assert "--timeout" in missing["n3"]["metrics.txt"]


async def repeat_the_command(reader, writer):
    """A stand-in for a Redis without AUTH, whose error repeats the arguments of the command."""
    with closing(writer), suppress(ConnectionError):
        while count := await reader.readline():
            lines = [(await reader.readline()).strip() for _ in range(2 * int(count[1:]))]
            name, *words = (b"'%s'" % word for word in lines[1::2])
            arguments = b" ".join(words)
            writer.write(
                b"-ERR unknown command %s, with args beginning with: %s\r\n" % (name, arguments)
            )


async def failing_monitor(stack, cluster, directory):
    """Starts a monitor with a password for each kind of datastore. Only one watch works."""
    store = DevStore(("eu",), delay_s=0)
    await store.start({"eu": 0})
    stack.push_async_callback(store.stop)
    ports = []
    for serve in (lambda _reader, writer: writer.close(), repeat_the_command):
        server = await stack.enter_async_context(await asyncio.start_server(serve, "127.0.0.1", 0))
        ports.append(server.sockets[0].getsockname()[1])
    silent, repeating = (f"127.0.0.1:{port}" for port in ports)
    escaped = quote(PASSWORD, safe="")
    urls = {
        "works": ("redis", store.urls["eu"]),
        "redis": ("redis", f"redis://:{escaped}@{silent}"),
        "redis-without-auth": ("redis", f"redis://:{escaped}@{repeating}"),
        "postgres": ("postgres", f"postgresql://shop:{PASSWORD}@{silent}/shop"),
        "postgres-option": ("postgres", f"postgresql://{silent}/shop?password={escaped}"),
        "mysql": ("mysql", f"mysql://shop:{escaped}@{silent}/shop"),
        "mongodb": ("mongodb", f"mongodb://shop:{escaped}@{silent}/shop.posts"),
    }
    watches = [
        {"service": service, "region": "eu", "probe": {"kind": kind, "endpoints": [url]}}
        for service, (kind, url) in urls.items()
    ]
    watches[0]["primary_url"] = urls["redis"][1]
    files = cluster.certificates.issue_for_monitor("monitor", services=tuple(urls), regions=("eu",))
    address, config = f"127.0.0.1:{free_ports(1)[0]}", directory / "monitor.toml"
    config.write_text(
        monitor_toml(
            endpoints=[cluster.endpoints],
            http_address=address,
            services=(),
            probes={},
            tls=dataclasses.asdict(files),
        )
    )
    monitor = NodeProcess(
        name="monitor",
        command=monitor_command(config),
        http_address=address,
        log_path=directory / "monitor.log",
        environment={**VARIABLES, "RENDEZVOUS_WATCH": json.dumps(watches)},
    )
    stack.push_async_callback(monitor.stop, grace_s=10)
    await monitor.start()
    return monitor, tuple(urls)


async def logged(file, *words):
    """Blocks until a line of a log has all the words."""

    async def is_there():
        lines = file.read_text().splitlines()
        return any(all(word in line for word in words) for line in lines)

    await until(is_there, f"{words} in {file.name}")


async def test_planted_secrets_appear_in_no_log_metric_page_or_bundle(tmp_path):
    def with_variables(node, config):
        pairs = (f"{name}={value}" for name, value in VARIABLES.items())
        return ("env", *pairs, *node_command(node, config))

    async with AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(cluster_in(tmp_path, 1, with_variables))
        certs, node_log = cluster.certificates.directory, tmp_path / "n1" / "node.log"
        monitor, services = await failing_monitor(stack, cluster, tmp_path)
        keys = [
            line for key in certs.glob("*-key.pem") for line in key.read_text().splitlines()[1:-1]
        ]
        async with AsyncClient(cluster.endpoints, credentials=cluster.tls_files()) as client:
            for service in services:
                await client.register_branch(service, regions=["eu"], request_id="r")
        for kind in ("redis", "postgres", "mysql", "mongodb"):
            await logged(tmp_path / "monitor.log", "datastore_away", f'"{kind}"')
        await logged(tmp_path / "monitor.log", "monitor_synced")

        async def shows_the_answer_of_redis():
            return "unknown command" in await page(monitor.http_address, "/statusz")

        await until(shows_the_answer_of_redis, "the error of Redis at the monitor")

        # A key in the place of each other file makes the processes complain about it.
        for name in ("n1.pem", "ca.crl", "monitor.pem"):
            (certs / name).write_bytes((certs / "n1-key.pem").read_bytes())
        result, found = await bundle(cluster, ClientRole.OPERATOR, tmp_path / "bundle")
        assert result.exit_code == 0, result.output
        await logged(node_log, "certificate_unusable")
        await logged(node_log, "ca.crl", "not a complete revocation list")
        await logged(tmp_path / "monitor.log", "keeps its TLS credentials")

        found["output"] = result.output.encode()
        paths = ("/", "/livez", "/readyz?verbose", "/statusz", "/metrics", "/requests/r")
        paths += ("/console/", "/console/cluster", "/console/overview", "/console/request?id=r")
        for name, process in (("node", cluster.process("n1")), ("monitor", monitor)):
            for path in paths:
                found[name + path] = (await page(process.http_address, path)).encode()
    found |= {log.name: log.read_bytes() for log in Path(tmp_path).rglob("*.log")}
    assert b"********@127.0.0.1" in found["monitor/statusz"]
    assert {"node.log", "monitor.log", "members/n1/settings.json"} <= set(found)
    leaks = [
        (name, line[:400])
        for name, content in found.items()
        for line in content.decode(errors="replace").splitlines()
        if any(secret in line for secret in (PLANTED, "PRIVATE KEY", *keys))
    ]
    assert leaks == []


async def page(address, path):
    for _ in range(30):
        try:
            return (await fetch_page(address, path))[1]
        except TimeoutError:
            continue
    raise TimeoutError(f"no {path} from {address}")
