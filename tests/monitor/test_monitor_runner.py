"""A monitor process: settings, status page, metrics and shutdown; and the SDK adapter."""

from __future__ import annotations

import asyncio
import datetime as dt
import json
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from monitor_fakes import FakeProbe

from chaos.benches.virtual_time import advance, run_virtual
from rendezvous_raft import AsyncClient
from rendezvous_raft.base.settings.loader import ConfigError
from rendezvous_raft.client.arguments import CloseSpec
from rendezvous_raft.client.descriptions import SubscriptionEvent
from rendezvous_raft.client.results import CloseBranchesResult, CloseResult
from rendezvous_raft.errors import BranchNotFound, Disconnected, InvalidArgument
from rendezvous_raft.lab.stores.embedded import EmbeddedStore, ReplicationLag
from rendezvous_raft.monitor import close_visible_branches
from rendezvous_raft.monitor.ports import (
    Probe,
    ProbeError,
    ProbeMisconfigured,
    Selection,
)
from rendezvous_raft.monitor.runner import MonitorLoop, MonitorProcess, build_probe
from rendezvous_raft.monitor.sdk import SdkMetadataService
from rendezvous_raft.monitor.settings import (
    EmbeddedProbeConfig,
    MonitorConfig,
    ProbeConfig,
    RedisProbeConfig,
    WatchConfig,
    load_monitor_config,
)
from rendezvous_raft.protocol.shard_map import ShardMap
from rendezvous_raft.types import BranchId, Region, Service, SubscriptionEventKind, Tag

WATCH = {"service": "s", "region": "eu", "probe": {"kind": "embedded", "path": "x"}}
REFUSED = ProbeMisconfigured("refused")
SECONDS = 20.0
"""Timeout of every wait."""
REGISTERED_AT = dt.datetime(2026, 3, 1, 12, 0, tzinfo=dt.UTC)


def event(kind: SubscriptionEventKind, branch_id: str = "", revision: int = 1) -> SubscriptionEvent:
    return SubscriptionEvent(
        kind=kind,
        branch_id=branch_id,
        request_id="r1",
        tag="",
        locator=b"here",
        registered_at=REGISTERED_AT,
        revision=revision,
        is_global=False,
    )


class FakeSdk:
    """The methods of the SDK's client that a monitor uses."""

    region = "eu"

    def __init__(self, open_branches: Sequence[str] = ()) -> None:
        self.open = dict.fromkeys(open_branches)
        self.subscribed: list[tuple[object, ...]] = []
        self.closes: list[CloseSpec] = []
        self.all_closed = asyncio.Event()
        self.streams_open = 0
        self.is_closed = False
        self.fault: Exception | None = None

    async def subscribe(
        self,
        service: str,
        region: str | None = None,
        *,
        tags: Sequence[str] = (),
        group: str = "",
        shard: str = "",
        partial: bool = False,
    ) -> AsyncGenerator[SubscriptionEvent, None]:
        self.subscribed.append((service, region, tuple(tags), group))
        self.streams_open += 1
        try:
            for branch_id in list(self.open):
                yield event(SubscriptionEventKind.OPEN, branch_id)
            yield event(SubscriptionEventKind.SYNCED, revision=7)
            if self.fault is not None:
                raise self.fault
            await asyncio.get_running_loop().create_future()
        finally:
            self.streams_open -= 1

    async def close_branches(
        self,
        closes: Sequence[CloseSpec],
        *,
        await_registration: float | None = None,
        timeout: float | None = None,
        may_delay: bool = False,
    ) -> CloseBranchesResult:
        self.closes += closes
        results = []
        for close in closes:
            known = close.branch_id in self.open
            self.open.pop(close.branch_id, None)
            failure = None if known else BranchNotFound("unknown")
            results.append(CloseResult(closed=known, already_closed=False, failure=failure))
        if not self.open:
            self.all_closed.set()
        return CloseBranchesResult(results=tuple(results), revision=9)

    async def shard_map(self, *, timeout: float | None = None) -> ShardMap:
        return ShardMap()

    async def close(self) -> None:
        self.is_closed = True


SELECTION = Selection(Service("post-storage"), Region("eu"), (Tag("t"),), "g")


async def test_the_sdk_is_adapted_to_the_port() -> None:
    sdk = FakeSdk(["b1"])
    metadata = SdkMetadataService(sdk)
    stream = metadata.subscribe(SELECTION)
    assert await anext(stream) == event(SubscriptionEventKind.OPEN, "b1")
    assert (await anext(stream)).kind is SubscriptionEventKind.SYNCED
    await stream.aclose()
    assert sdk.streams_open == 0, "the stream ends when its reader closes it"
    assert sdk.subscribed == [("post-storage", "eu", ("t",), "g")]
    closes = [CloseSpec(BranchId("b1"), Region("eu")), CloseSpec(BranchId("b2"), Region(""))]
    answers = await metadata.close_branches(closes, timeout_s=1.0)
    assert sdk.closes == [CloseSpec("b1", "eu"), CloseSpec("b2", "")]
    assert answers[0] == CloseResult(closed=True, already_closed=False, failure=None)
    assert isinstance(answers[1].failure, BranchNotFound)


@pytest.mark.parametrize("is_async", [True, False])
async def test_a_function_can_say_which_branches_are_visible(is_async: bool) -> None:
    client: Any = FakeSdk(["b1", "b2"])
    asked = []

    def find(branch_ids: list[str]) -> list[str]:
        asked.append(sorted(branch_ids))
        if len(asked) == 1:
            raise OSError("the datastore is away")
        return branch_ids[: len(asked) - 2]  # first none, then one, then one more

    async def find_async(branch_ids: list[str]) -> list[str]:
        return find(branch_ids)

    monitor = close_visible_branches(
        client, "orders", find_async if is_async else find, tags=["t"], group="g"
    )
    task = asyncio.create_task(monitor)
    async with asyncio.timeout(SECONDS):
        await client.all_closed.wait()
    task.cancel()
    await asyncio.wait({task})
    assert client.subscribed == [("orders", "eu", ("t",), "g")]
    assert asked[:2] == [["b1", "b2"]] * 2
    assert {close.branch_id for close in client.closes} == {"b1", "b2"}


async def test_a_monitor_needs_a_region() -> None:
    client = AsyncClient("127.0.0.1:7600")
    with pytest.raises(InvalidArgument, match="region"):
        await close_visible_branches(client, "orders", sorted)


@asynccontextmanager
async def process_with_store(
    directory: Path, sdk: FakeSdk
) -> AsyncIterator[tuple[MonitorProcess, EmbeddedStore, aiohttp.ClientSession]]:
    lag = ReplicationLag(median_ms=1.0, p99_ms=1.0)
    store = EmbeddedStore(directory, regions=("eu", "us"), lag=lag)
    async with asyncio.timeout(SECONDS):
        await store.start()
        config = MonitorConfig.model_validate(
            {
                "endpoints": ["127.0.0.1:7600"],
                "http_address": "127.0.0.1:0",
                "watch": [
                    {
                        "service": "post-storage",
                        "region": "us",
                        "probe": {"kind": "embedded", "path": directory / "region-1.sqlite"},
                    }
                ],
            }
        )
        process = MonitorProcess(config, connect=lambda _config, _region: sdk)
        task = asyncio.create_task(process.run())
        await process.wait_started()
        try:
            base_url = f"http://127.0.0.1:{process.http_port}"
            async with aiohttp.ClientSession(base_url) as session:
                yield process, store, session
        finally:
            process.stop()
            await task
            await store.stop()
            assert sdk.is_closed
            assert sdk.streams_open == 0


async def test_a_process_watches_and_closes_and_tells_about_it(tmp_path: Path) -> None:
    sdk = FakeSdk(["branch-1", "branch-2"])
    async with process_with_store(tmp_path, sdk) as (process, store, session):
        store.hold("us")
        await store.write("p1", b"x", "branch-1")
        await store.write("p2", b"x", "branch-2")
        (monitor,) = process.monitors
        await monitor.wait_synced()
        async with session.get("/statusz") as response:
            page = json.loads(await response.text())
        (watch,) = page["watches"]
        assert watch["selection"]["service"] == "post-storage"
        assert watch["pending"] == 2
        shown = {view["branch_id"] for view in watch["pending_branches"]}
        assert shown == {"branch-1", "branch-2"}
        assert sdk.open, "nothing is visible yet"
        store.release("us")
        await sdk.all_closed.wait()
        assert {close.branch_id for close in sdk.closes} == {"branch-1", "branch-2"}
        assert {close.region for close in sdk.closes} == {"us"}
        async with session.get("/metrics") as response:
            text = await response.text()
        labels = 'datastore="embedded",region="us",service="post-storage"'
        for line in (
            f"rendezvous_monitor_branches_pending{{{labels}}} 0.0",
            'rendezvous_monitor_closes_total{result="closed"} 2.0',
            'rendezvous_monitor_endpoint_up{endpoint="region-1.sqlite"} 1.0',
        ):
            assert line in text
        for name in (
            "probes_total",
            "probe_duration_seconds_count",
            "oldest_pending_seconds",
            "visibility_lag_seconds_count",
            "close_lag_seconds_count",
            "close_batch_size_count",
            "resubscribes_total",
            "superseded_total",
        ):
            assert f"rendezvous_monitor_{name}" in text
        async with session.get("/livez") as response:
            assert response.status == 200
        async with session.get("/readyz") as response:
            assert (response.status, await response.text()) == (200, "[+]post-storage/us ok\n")


async def test_a_process_that_sees_no_new_branches_is_not_ready(tmp_path: Path) -> None:
    sdk = FakeSdk()
    sdk.fault = Disconnected("gone")
    async with process_with_store(tmp_path, sdk) as (_, _, session):
        text = ""
        while "disconnected" not in text:
            async with session.get("/readyz") as response:
                text = await response.text()
                assert (response.status == 200) == ("[+]" in text)
        assert text == "[-]post-storage/us not subscribed: disconnected\n"


def process_of(
    monkeypatch: pytest.MonkeyPatch, faults: dict[str, list[Exception | None]]
) -> tuple[MonitorProcess, FakeSdk]:
    """Returns a process with one service for each entry. The first checks have these results."""

    def build(watch: WatchConfig) -> FakeProbe:
        probe = FakeProbe()
        probe.check_faults = faults[watch.service]
        probe.visible.add(BranchId("b1"))
        return probe

    monkeypatch.setattr("rendezvous_raft.monitor.runner.build_probe", build)
    watches = [{**WATCH, "service": service} for service in faults]
    config = MonitorConfig.model_validate({"http_address": None, "watch": watches})
    sdk = FakeSdk(["b1"])
    return MonitorProcess(config, connect=lambda _config, _region: sdk), sdk


def test_a_misconfigured_datastore_does_not_stop_the_monitors_of_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    refused = ProbeMisconfigured("no permission")

    async def run() -> None:
        process, sdk = process_of(monkeypatch, {"wrong": [refused] * 2, "right": []})
        task = asyncio.create_task(process.run())
        await sdk.all_closed.wait()
        assert [monitor.statistics().ready for monitor in process.monitors] == [False, True]
        await advance(10.0)
        assert all(monitor.statistics().ready for monitor in process.monitors)
        process.stop()
        await task

    run_virtual(run())


@pytest.mark.parametrize(
    ("faults", "is_refused"),
    [
        ({"a": [ProbeMisconfigured("x")]}, True),
        ({"a": [ProbeMisconfigured("x")], "b": [ProbeMisconfigured("y")]}, True),
        # The second datastore is away until the first one has been repaired.
        ({"a": [ProbeMisconfigured("x")], "b": [ProbeError("away")] * 9 + [REFUSED]}, False),
    ],
)
def test_a_process_ends_if_all_its_datastores_are_misconfigured_at_the_start(
    monkeypatch: pytest.MonkeyPatch, faults: dict[str, list[Exception | None]], is_refused: bool
) -> None:
    async def run() -> None:
        process, _ = process_of(monkeypatch, {name: [*own] for name, own in faults.items()})
        task = asyncio.create_task(process.run())
        await advance(0.01 if is_refused else 120.0)
        assert task.done() == is_refused
        process.stop()
        if not is_refused:
            await task
            return
        with pytest.raises(ExceptionGroup) as failure:
            await task
        for fault, *_ in faults.values():
            assert failure.group_contains(ProbeMisconfigured, match=str(fault))

    run_virtual(run())


SETTINGS = """
endpoints = ["127.0.0.1:7600", "127.0.0.1:7610"]
log_format = "console"

[[watch]]
service = "post-storage"
region = "eu"
tags = ["write-post"]
group = "g"
max_probes_per_second = 100
probe = { kind = "redis", endpoints = ["redis://monitor:secret@127.0.0.1:6379"], strict = true }

[[watch]]
service = "post-storage"
region = "us"
probe = { kind = "embedded", path = "region-1.sqlite" }
"""


def test_settings_come_from_a_file_and_flags(tmp_path: Path) -> None:
    file = tmp_path / "monitor.toml"
    file.write_text(SETTINGS)
    config = load_monitor_config(file, {"http_address": "127.0.0.1:1", "log_level": None})
    assert config.endpoints == ("127.0.0.1:7600", "127.0.0.1:7610")
    assert config.http_address == "127.0.0.1:1"
    first, second = config.watch
    assert first.to_selection() == Selection(
        Service("post-storage"), Region("eu"), (Tag("write-post"),), "g"
    )
    assert isinstance(first.probe, RedisProbeConfig)
    assert isinstance(second.probe, EmbeddedProbeConfig)
    assert "secret" not in json.dumps(config.masked())
    assert "127.0.0.1:6379" in json.dumps(config.masked())


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        ({}, "watch"),
        ({"endpoints": [], "watch": [WATCH]}, "endpoints"),
        ({"endpoints": ["nowhere"], "watch": [WATCH]}, "endpoints[0]: must be host:port"),
        ({"endpoints": ["a:1"], "watch": []}, "watch"),
        (
            {"endpoints": ["a:1"], "watch": [WATCH, WATCH]},
            "give a separate database its own service",
        ),
        ({"endpoints": ["a:1"], "watch": [{**WATCH, "service": ""}]}, "watch[0].service"),
        ({"endpoints": ["a:1"], "watch": [{**WATCH, "probe": {"kind": "x"}}]}, "watch[0].probe"),
        ({"endpoints": ["a:1"], "watch": [WATCH], "endpoint": "a:1"}, "endpoint"),
        ({"endpoints": ["a:1"], "watch": [WATCH], "tls_ca": "absent.pem"}, "tls_ca: cannot read"),
        ({"endpoints": ["a:1"], "watch": [WATCH], "tls_key": "x.pem"}, "tls_ca: is missing"),
        (
            {"endpoints": ["a:1"], "watch": [{**WATCH, "max_probes_per_second": 0}]},
            "watch[0].max_probes_per_second",
        ),
    ],
)
def test_faults_of_settings_name_their_field(settings: dict[str, object], problem: str) -> None:
    with pytest.raises(ConfigError) as failure:
        load_monitor_config(overrides=settings)
    assert problem in "; ".join(failure.value.problems)


@pytest.mark.parametrize(
    ("probe", "problem"),
    [
        ({"kind": "postgres", "layout": "compat-main"}, "only redis, mysql, dynamodb and s3"),
        ({"kind": "mysql", "table": "blobs"}, 'table: also set layout = "compat-main"'),
        ({"kind": "s3", "prefix": "markers/"}, 'prefix: also set layout = "compat-main"'),
    ],
)
def test_a_layout_that_does_not_fit_is_refused(probe: dict[str, object], problem: str) -> None:
    watch = {**WATCH, "probe": {"endpoints": ["x"], **probe}}
    with pytest.raises(ConfigError) as failure:
        load_monitor_config(overrides={"watch": [watch]})
    assert problem in "; ".join(failure.value.problems)


def test_a_file_that_cannot_be_read_is_a_fault_of_the_settings(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"missing\.toml"):
        load_monitor_config(tmp_path / "missing.toml")


async def test_probes_are_built_from_settings(tmp_path: Path) -> None:
    def build(probe: ProbeConfig) -> Probe:
        return build_probe(WatchConfig(service="posts", region="eu", probe=probe))

    embedded = build(EmbeddedProbeConfig(path=tmp_path / "x.sqlite"))
    assert (embedded.datastore, embedded.endpoints) == ("embedded", ("x.sqlite",))
    redis = build(RedisProbeConfig(endpoints=("redis://127.0.0.1:1",)))
    assert (redis.datastore, redis.endpoints) == ("redis", ("127.0.0.1:1",))
    for probe in (embedded, redis):
        await probe.close()
    with pytest.raises(ConfigError, match=r"watch of posts in eu: .*not a Redis URL"):
        build(RedisProbeConfig(endpoints=("http://127.0.0.1:1",)))


def test_a_datastore_without_an_answer_from_dns_does_not_delay_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    look_up, over, asked = socket.getaddrinfo, threading.Event(), []

    def silent(host: str, *others: Any, **named: Any) -> Any:
        if host == "gone.test":
            asked.append(host)
            over.wait()
        return look_up("127.0.0.1" if host == "here.test" else host, *others, **named)

    async def connect(host: str, port: int) -> None:
        _, writer = await asyncio.open_connection(host, port)
        writer.close()

    async def main() -> None:
        with socket.create_server(("127.0.0.1", 0)) as datastore:
            port = datastore.getsockname()[1]
            tries = [asyncio.create_task(connect("gone.test", port)) for _ in range(100)]
            async with asyncio.timeout(SECONDS):
                await connect("here.test", port)
                await asyncio.gather(*tries, return_exceptions=True)
        assert all(isinstance(task.exception(), OSError) for task in tries)

    monkeypatch.setattr(socket, "getaddrinfo", silent)
    try:
        with asyncio.Runner(loop_factory=MonitorLoop) as runner:
            runner.run(main())
    finally:
        over.set()
    assert asked == ["gone.test"]


PROGRAM = """
import sys
from pathlib import Path
from rendezvous_raft.monitor.runner import run_monitor
from rendezvous_raft.monitor.settings import load_monitor_config
sys.exit(run_monitor(load_monitor_config(Path(sys.argv[1]))))
"""


@pytest.mark.slow
def test_a_real_process_stops_on_sigterm(tmp_path: Path) -> None:
    file = tmp_path / "monitor.toml"
    file.write_text(
        """
        endpoints = ["127.0.0.1:1"]
        http_address = "127.0.0.1:0"
        [[watch]]
        service = "s"
        region = "eu"
        probe = { kind = "embedded", path = "none.sqlite" }
        """
    )
    command = [sys.executable, "-c", PROGRAM, str(file)]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True, cwd=tmp_path) as process:
        assert process.stderr is not None
        lines = []
        for line in process.stderr:
            lines.append(line)
            if "monitor_started" in line:
                break
        os.kill(process.pid, signal.SIGTERM)
        lines += process.stderr.readlines()
        assert process.wait(SECONDS) == 0, "".join(lines)
    assert any("monitor_stopped" in line for line in lines)


MISCONFIGURED = """
from rendezvous_raft.monitor.ports import ProbeMisconfigured
from rendezvous_raft.monitor.probes.embedded import EmbeddedProbe
async def check(self):
    raise ProbeMisconfigured("no permission")
EmbeddedProbe.check = check
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("http_address", "patch", "reason"),
    [("192.0.2.1:7690", "", "192.0.2.1"), ("127.0.0.1:0", MISCONFIGURED, "no permission")],
)
def test_a_real_process_that_cannot_work_fails(
    tmp_path: Path, http_address: str, patch: str, reason: str
) -> None:
    file = tmp_path / "monitor.toml"
    file.write_text(
        f"""
        endpoints = ["127.0.0.1:1"]
        http_address = "{http_address}"
        [[watch]]
        service = "s"
        region = "eu"
        probe = {{ kind = "embedded", path = "none.sqlite" }}
        """
    )
    command = [sys.executable, "-c", patch + PROGRAM, str(file)]
    done = subprocess.run(command, stderr=subprocess.PIPE, text=True, timeout=SECONDS, check=False)
    assert done.returncode == 1
    assert "monitor_failed" in done.stderr
    assert reason in done.stderr
    assert "Traceback" not in done.stderr
