"""The expiry of a member, a gateway, a monitor or an application is seen before it hurts."""

from __future__ import annotations

import asyncio
import json
import re
import sqlite3
import time
from contextlib import closing
from datetime import timedelta

import aiohttp
import pytest
from secured import DAY
from structlog.testing import capture_logs
from support.waiting import until
from test_gateway_roles import start_gateway

from rendezvous_raft.base.observability.logs import get_logger
from rendezvous_raft.cluster.server.access import callers
from rendezvous_raft.cluster.server.access.roles import Caller
from rendezvous_raft.monitor.runner import MonitorProcess
from rendezvous_raft.monitor.settings import MonitorConfig
from rendezvous_raft.tls.expiry import REPEAT_S, WARNING_S, CertificateExpiry, ExpiryLog
from rendezvous_raft.tls.identity import identify
from rendezvous_raft.tls.protection import cluster_warnings

HOUR = timedelta(hours=1)


async def page(address, path):
    async with aiohttp.ClientSession() as http, http.get(f"http://{address}{path}") as response:
        return response.status, await response.text()


async def warnings_at(address, path="/statusz"):
    return json.loads((await page(address, path))[1])["warnings"]


@pytest.mark.parametrize(
    ("file", "times", "cause"),
    [
        ("member", {"ends_in": -HOUR}, "grpc_tls_cert expired"),
        ("member", {"begins_in": HOUR, "ends_in": DAY}, "grpc_tls_cert is not valid before"),
        ("ca", {"ends_in": -HOUR}, "grpc_tls_client_ca expired"),
    ],
)
async def test_a_node_that_no_client_can_reach_is_not_ready(secured, file, times, cause):
    await secured.start()
    address, path = secured.server.http_address, secured.authority.directory / f"{file}.pem"
    secured.set_validity(path, **times)
    status, text = await page(address, "/readyz")
    assert (status, cause in text) == (503, True), text
    assert (await page(address, "/livez"))[0] == 200
    secured.set_validity(path, ends_in=30 * DAY)
    assert (await page(address, "/readyz"))[0] == 200


async def test_a_member_warns_everywhere_until_it_is_renewed(secured):
    await secured.start()
    viewer, address = await secured.sdk("viewer"), secured.server.http_address
    secured.set_validity(secured.issued["member"].certificate, ends_in=3.5 * DAY)
    with capture_logs() as logs:
        await secured.server.access.review()
    assert [line["event"] for line in logs if "kind" in line] == ["certificate_expiring"]
    (warning,) = (await viewer.cluster_status()).security.warnings
    assert "grpc_tls_cert expires in 3 days" in warning
    assert await warnings_at(address) == [f"node-1: {warning}"]
    (shard,) = json.loads((await page(address, "/console/cluster"))[1])["shards"]
    assert [member["warnings"] for member in shard["members"]] == [[warning]]
    secured.set_validity(secured.issued["member"].certificate, ends_in=15 * DAY)
    assert (await viewer.cluster_status()).security.warnings == ()


async def test_a_gateway_reports_its_certificate_and_so_does_its_node(secured):
    gateway = await start_gateway(await secured.start())
    await until(lambda: gateway.ready().ok)
    at_node = await warnings_at(secured.server.http_address)
    assert any("the gateway gateway at 127.0.0.1 expires" in text for text in at_node)
    assert "grpc_tls_cert expires" in (await warnings_at(gateway.http_address))[0]
    secured.set_validity(secured.issued["gateway"].certificate, ends_in=-HOUR)
    status, text = await page(gateway.http_address, "/readyz")
    assert (status, "[-]certificate" in text) == (503, True)


@pytest.mark.parametrize(("name", "mode"), [("monitor", "enforce"), ("roleless", "off")])
async def test_a_monitor_reports_its_certificate_and_so_does_its_node(secured, name, mode):
    await secured.start(authorization=mode, grpc_tls_crl=None, audit_log=None)
    own, probe = secured.issued[name], {"kind": "embedded", "path": secured.directory / "eu.db"}
    with closing(sqlite3.connect(probe["path"])) as store:
        store.execute("CREATE TABLE rendezvous_branches (branch_id TEXT PRIMARY KEY)")
    config = MonitorConfig(
        endpoints=[secured.server.grpc_address],
        http_address="127.0.0.1:0",
        watch=[{"service": "posts", "region": "eu", "probe": probe}],
        tls_ca=str(secured.authority.file),
        tls_cert=str(own.certificate),
        tls_key=str(own.key),
    )
    process = MonitorProcess(config)
    async with asyncio.TaskGroup() as tasks:
        with capture_logs() as logs:
            tasks.create_task(process.run())
            await until(lambda: secured.node.statistics().subscribers)
        try:
            assert "tls_cert" in {line.get("kind") for line in logs}
            at_node = await warnings_at(secured.server.http_address)
            assert any(f"the monitor {name} at 127.0.0.1 expires" in text for text in at_node)
            address = f"127.0.0.1:{process.http_port}"
            assert "tls_cert expires" in (await warnings_at(address))[0]
            secured.set_validity(own.certificate, ends_in=30 * DAY)
            assert await warnings_at(address) == []
            (end,) = re.findall(r"(?m)^\w+expiry\S+ (\S+)$", (await page(address, "/metrics"))[1])
            assert round((float(end) - time.time()) / 86_400) == 30
        finally:
            process.stop()


async def test_a_monitor_that_has_moved_with_a_new_certificate_causes_no_warning(secured):
    await secured.start()
    await (await secured.sdk("monitor")).shard_map()
    old = secured.server.checks.security.status()
    secured.set_validity(secured.issued["monitor"].certificate, ends_in=30 * DAY)
    await (await secured.sdk("monitor")).shard_map()
    new = secured.server.checks.security.status()
    assert "monitor" in str(cluster_warnings({"a": old}, time.time()))
    assert "monitor" not in str(cluster_warnings({"a": new, "b": old}, time.time()))


@pytest.mark.parametrize(("left_s", "kept_s"), [(9_000, callers.ABSENT_S), (5, callers.EXPIRED_S)])
def test_a_node_remembers_a_caller_longer_if_its_certificate_has_expired(secured, left_s, kept_s):
    caller = Caller.of(identify(secured.issued["monitor"].certificate.read_bytes(), "shop"))
    now_s = caller.expires_at_s - 10 * callers.EXPIRED_S
    known = callers.CallerCertificates(lambda: now_s)
    with known.calling("monitor", caller, "ipv6:%5B::1%5D:5000"):
        now_s = caller.expires_at_s - left_s
        assert [one.host for one in known.current()] == ["::1"]
    now_s += kept_s
    assert known.current()
    now_s += 1
    assert not known.current()


@pytest.mark.parametrize("mode", ["enforce", "off"])
async def test_a_node_exports_when_an_applications_certificate_expires(secured, mode):
    await secured.start(authorization=mode, grpc_tls_crl=None, audit_log=None)
    for days in (3, 30):  # only one of two processes has the renewed certificate
        secured.set_validity(secured.issued["client"].certificate, ends_in=days * DAY)
        await (await secured.sdk("client")).register_branch("posts", request_id="r")
    await (await secured.sdk("viewer")).shard_map()
    await secured.server.access.review()
    _, text = await page(secured.server.http_address, "/metrics")
    found = re.findall(r'client_certificate_expiry\w+\{client="(.+)"\} (\S+)', text)
    assert {name: round((float(end) - time.time()) / 86_400) for name, end in found} == {
        "client": 3
    }


def test_a_node_forgets_an_application_only_after_its_stream_has_ended(secured):
    caller = Caller.of(identify(secured.issued["client"].certificate.read_bytes(), "shop"))
    now_s = 0
    known = callers.ApplicationCertificates(lambda: now_s)
    with known.streaming(caller):
        now_s += 10 * callers.ABSENT_S
        assert known.expiries() == {"client": caller.expires_at_s}
    now_s += callers.ABSENT_S + 1
    assert not known.expiries()


def test_the_log_warns_once_per_hour_and_at_the_expiry():
    one, log = CertificateExpiry("tls_cert", 2 * WARNING_S), ExpiryLog(get_logger())
    before_s = [WARNING_S + 1, REPEAT_S + 9, 10, 9, 1, -1, -2]
    with capture_logs() as logs:
        for left_s in before_s:
            log.review([one], one.expires_at_s - left_s)
    assert [line["log_level"] for line in logs] == ["warning", "warning", "error"]
