"""Clients and monitors change their certificates under load, at a real node, without a failure."""

from __future__ import annotations

import asyncio
import dataclasses
import os
import sys
import threading
from contextlib import asynccontextmanager
from datetime import timedelta
from pathlib import Path

import pytest
import redis.asyncio
from support.waiting import until

from rendezvous_raft import AsyncClient, Client, DeadlineExceeded, Unauthenticated, Unavailable
from rendezvous_raft.client import _connections
from rendezvous_raft.devcluster.cluster import MONITOR, ClusterSettings, DevCluster, StoreSettings
from rendezvous_raft.lab.local_cluster import metrics_of, total
from rendezvous_raft.tls import client_files
from rendezvous_raft.tls.authority import Authority, CertificateSpec
from rendezvous_raft.tls.identity import ClientRole, identify

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180)]

DAY = timedelta(days=1)
APP = CertificateSpec("client", "app", role=ClientRole.CLIENT)
OPERATOR = CertificateSpec("client", "dev", role=ClientRole.OPERATOR)
WATCHER = CertificateSpec(
    "client", MONITOR, role=ClientRole.MONITOR, services=("posts",), regions=("eu",)
)
FORKING = """
import os, sys
from rendezvous_raft import Client
from rendezvous_raft.client import _connections

_connections.FILES_CHECK_S = 0.05
client = Client.from_env()
client.register_request()
if os.fork() == 0:
    events = client.subscribe("nothing", "eu", observe_only=True)
    print(next(events).kind.name, flush=True)
    try:
        next(events)
    except Exception as error:
        print(error.retryable, client.register_request().created, flush=True)
    os._exit(0)
os.wait()
client.register_request()
"""


def one_node(directory, **more):
    settings = ClusterSettings(
        node_count=1, regions=("eu",), data_dir=directory, tls=True, ready_timeout_s=90, **more
    )
    return DevCluster(settings, report=print)


def variables(cluster, role):
    files = dataclasses.asdict(cluster.tls_files(role))
    named = {f"RENDEZVOUS_{name.upper()}": file for name, file in files.items()}
    return {"RENDEZVOUS_ENDPOINTS": cluster.endpoints, "RENDEZVOUS_REGION": "eu", **named}


def replace(file, content):
    new = file.with_name("new")
    new.touch(0o600)
    new.write_bytes(content)
    new.replace(file)


@asynccontextmanager
async def load(cluster, client):
    """Writes and waits in four tasks. Yields a function that blocks until more posts are read."""
    posts, is_over = [], False

    async def work(store):
        while not is_over:
            with client.request():
                branch = await client.register_branch("posts", regions=["eu"], timeout=60)
                await store.set(f"rendezvous:{branch.branch_id}", "")
                await client.wait_request(service="posts", timeout=60, on_timeout="raise")
                await client.describe_request(timeout=60)
            posts.append(branch)

    async def progress():
        goal = len(posts) + 12
        await until(lambda: len(posts) >= goal, "more posts")

    async with (
        redis.asyncio.from_url(cluster.store_urls["eu"]) as store,
        asyncio.TaskGroup() as tasks,
    ):
        for _ in range(4):
            tasks.create_task(work(store))
        await progress()
        yield progress
        await progress()
        is_over = True


async def is_refused(endpoints, credentials):
    async with AsyncClient(endpoints, credentials=credentials) as client:
        try:
            await client.register_request()
        except Unauthenticated:
            return True
    return False


async def test_no_call_fails_while_certificates_and_their_authority_change(tmp_path, monkeypatch):
    monkeypatch.setattr(_connections, "FILES_CHECK_S", 0.05)
    store = StoreSettings(services=("posts",), replication_delay_s=0)
    async with (
        one_node(tmp_path, store=store) as cluster,
        AsyncClient.from_env(variables(cluster, ClientRole.CLIENT)) as client,
        load(cluster, client) as progress,
    ):
        directory = cluster.certificates.directory
        old = Authority.open(directory)
        monitor = identify((directory / "monitor.pem").read_bytes(), old.cluster_id)
        assert (monitor.role, monitor.services, monitor.regions) == ("monitor", {"posts"}, {"eu"})
        serials = [old.serial_of(directory / f"{name}.pem") for name in ("app", MONITOR)]
        await client.register_branch("slow", regions=["eu"], request_id="r", branch_id="b")
        blocked = asyncio.create_task(client.wait_request(request_id="r", timeout=150))

        # Trust a second authority, and take certificates from it.
        new = Authority.open(tmp_path / "second", cluster_id=old.cluster_id)
        issued = new.issue([APP, WATCHER, OPERATOR, CertificateSpec("member", "n1")], valid_for=DAY)
        replace(old.file, old.file.read_bytes() + new.file.read_bytes())
        old_credentials = cluster.tls_files(ClientRole.CLIENT).credentials()
        for files in ([one.key for one in issued], [one.certificate for one in issued]):
            await progress()  # the second time with keys that do not match their certificates
            for file in files:
                replace(directory / file.name, file.read_bytes())

        # Revoke the old certificates at once, without waiting for their owners.
        old.revoke(serials)
        await until(lambda: is_refused(cluster.endpoints, old_credentials), "the revocation")
        await progress()
        replace(old.revocation_file, new.revocation_file.read_bytes())
        replace(old.file, new.file.read_bytes())
        await progress()
        async with AsyncClient(cluster.endpoints, credentials=old_credentials) as outdated:
            with pytest.raises((Unavailable, DeadlineExceeded)):
                await outdated.register_request(timeout=0.3)
        assert not blocked.done()
        async with AsyncClient(cluster.endpoints, credentials=cluster.tls_files()) as operator:
            await operator.close_branch("b", region="eu")
        assert not (await blocked).timed_out
        metrics = await metrics_of([cluster.process(MONITOR).http_address])
        assert total(metrics, "rendezvous_monitor_resubscribes_total", "deadline") >= 1
        assert not total(metrics, "rendezvous_monitor_resubscribes_total", "unauthenticated")


async def test_a_refusal_and_a_fork_find_new_files_and_a_call_looks_at_none(tmp_path, monkeypatch):
    monkeypatch.setattr(_connections, "FILES_CHECK_S", 3_600.0)
    async with one_node(tmp_path) as cluster:
        authority = Authority.open(cluster.certificates.directory)
        files, looks = cluster.tls_files(ClientRole.CLIENT), []
        with (
            Client(cluster.endpoints, credentials=files) as shared,
            Client(cluster.endpoints, credentials=files, pipeline=False) as unary,
        ):
            for client in (shared, unary):
                client.register_request()
            with monkeypatch.context() as patch:
                patch.setattr(
                    client_files, "fingerprint", lambda _: looks.append(threading.get_ident())
                )
                for client in (shared, unary):
                    client.register_request()
            assert threading.get_ident() not in looks

            authority.revoke([authority.serial_of(Path(files.tls_cert))])
            await until(lambda: is_refused(cluster.endpoints, files), "the revocation")
            for client in (shared, unary):
                with pytest.raises(Unauthenticated, match="revoked") as refusal:
                    client.register_request()
                assert not refusal.value.retryable
            authority.issue([APP], valid_for=DAY, replace=True)
            for client in (shared, unary):
                assert client.register_request().created

        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-c", FORKING),
            env={**os.environ, **variables(cluster, ClientRole.OPERATOR)},
            stdout=asyncio.subprocess.PIPE,
        )
        assert await process.stdout.readline() == b"SYNCED\n"
        authority.issue([OPERATOR], valid_for=DAY, replace=True)
        assert (await process.communicate())[0] == b"True True\n"
        assert process.returncode == 0
