"""The incidents of the drill. They include each row of the failure table in docs/planning.md."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import sys
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import partial
from pathlib import Path

import aiohttp
from cryptography import x509

from chaos.drill import comparisons, loads
from chaos.drill.application import JOB
from chaos.drill.comparisons import Comparison
from chaos.drill.evidence import FLOOD, SLICE_S
from chaos.drill.prometheus import DEPLOY, FOR_S, RATE_S, SCRAPE_S
from chaos.drill.site import REGIONS, SERVICE, TIMEOUT_S, Layout, Site
from chaos.running.nodes import READY_TIMEOUT_S
from chaos.running.stage import Void, evidence
from rendezvous_raft import AsyncClient, BranchSpec
from rendezvous_raft.devcluster.child_process import ChildProcess
from rendezvous_raft.errors import RendezvousError
from rendezvous_raft.operations.admin.health import ask_digests
from rendezvous_raft.operations.admin.members import ask_members, leader_of
from rendezvous_raft.protocol.ids import IdFactory
from rendezvous_raft.tls.authority import Authority, CertificateSpec
from rendezvous_raft.tls.identity import ClientRole

NODES = ("n1", "n2", "n3")
US_MONITORS = f"monitors of {SERVICE} in us"
US_WRITES = f"writes of {SERVICE} to us"
SMALL = {"state_bytes_max": 2_000_000}
TINY = {"state_bytes_max": 300_000}
SHORT_LIVED = {"settled_ttl_ms": 30_000}
"""Lets requests expire during an incident."""
CRAMPED = {"state_bytes_max": 1_500_000, "settled_ttl_ms": 5_000, "tombstone_ttl_ms": 60_000}
"""Makes the leader evict requests half a minute after a region is lost."""
PAIR = Layout(monitors=("eu-monitor-1", "us-monitor-1", "us-monitor-2"), group="monitors")
SHOP = Layout(monitors=(), has_application=True)
STANDALONE = replace(SHOP, has_cluster=False)
CROWD = 15
"""Clients that write at once. Many more would stall the drill's own process."""
RARE_S = 70
"""The time between rare calls. A minute without a failure lies between any two of them."""
LATE_S = 45
"""How late a message is, if its request must have been evicted."""
RANGE_S = 300
"""The range of the rules that notice rare failures."""
Cause = Callable[[Site], Awaitable[Sequence[str]]]
"""Causes a lasting fault, and returns the parts at fault as `Alert.blamed` names them."""


@dataclass(frozen=True, slots=True)
class Incident:
    """A fault, or a load on a healthy cluster. `Record` describes the fields that both have."""

    name: str
    summary: str
    cause: Cause | None = None
    expected: Sequence[str] = ()
    hurts: bool = False
    layout: Layout = field(default_factory=Layout)
    load: Callable[[Site, str], Coroutine[object, object, None]] | None = loads.post
    is_repaired: bool = False
    shows_at_nodes: bool = True
    slice_s: int = SLICE_S
    longer_s: int = 0
    """How much longer than usual the fault must last."""
    hurried: Sequence[str] = ()
    """The alerts that fire after `FOR_S`, although their `for` outlasts a range in the rule."""
    comparisons: Sequence[Comparison] = ()
    """The panels that must show what the callers measured."""


def _signal(
    *names: str, breaks: Sequence[str] = (), number: signal.Signals = signal.SIGKILL
) -> Cause:
    async def cause(site: Site) -> Sequence[str]:
        for name in names:
            site.processes[name].send_signal(number)
        return (*names, *breaks)

    return cause


async def _kill_member(site: Site, *, leads: bool) -> Sequence[str]:
    async def leader() -> str:
        found = leader_of(await ask_members(site.operator))
        return found.name if found else ""

    name = await evidence(leader, "there was no leader")
    return await _signal(next(one for one in NODES if (one == name) == leads))(site)


async def _restart_all(site: Site) -> Sequence[str]:
    for name, process in site.processes.items():
        began_s = time.monotonic()
        await process.stop()
        await process.start()
        await process.wait_until_ready(began_s + READY_TIMEOUT_S)
        if (took_s := time.monotonic() - began_s) > FOR_S:
            raise Void(
                f"{name} needed {took_s:.0f} s to restart, which the drill takes for an outage"
            )
    return ()


async def _double_load(site: Site) -> Sequence[str]:
    async def has_grown() -> bool:
        await asyncio.sleep(1)
        async with site.http.get(f"http://{site.processes['scaler'].http_address}/metrics") as page:
            return "rendezvous_scaler_shards_active 2.0" in await page.text()

    site.repeat(loads.post)
    await evidence(has_grown, "the scaler added no shard", timeout_s=180)
    return ()


async def _add_crowd(site: Site) -> Sequence[str]:
    address = site.cluster.nodes[0].grpc_address

    async def write() -> None:
        async with AsyncClient(address) as client:
            while True:
                with client.request():
                    await site.call(
                        "register", "eu", client.register_branch("import", monitored=False)
                    )
                await asyncio.sleep(SCRAPE_S - time.time() % SCRAPE_S)

    for _ in range(CROWD):
        site.spawn(write())
    await asyncio.sleep(2 * SCRAPE_S)
    async with site.operator.connect(address) as n1:
        await n1.take_snapshot()
    return ()


async def _lose_region(site: Site) -> Sequence[str]:
    site.stopped_regions.add("us")
    return await _signal("n2", "us-monitor-1", breaks=[US_MONITORS])(site)


async def _outlast_memory(site: Site) -> Sequence[str]:
    """Loses us, and lets eu read requests that the leader has evicted since."""
    faulty, client, ids = await _lose_region(site), site.clients["eu"], IdFactory()

    async def write_and_read_late() -> None:
        branches = [
            BranchSpec(SERVICE, regions=REGIONS, branch_id=ids.branch_id(SERVICE))
            for _ in range(10)
        ]
        for branch in branches:
            site.spawn(site.replicate(branch.branch_id or ""))
        with client.request():
            if await site.call("register", "eu", client.register_branches(branches)):
                await asyncio.sleep(LATE_S)
                await site.call("wait", "eu", client.wait_request(timeout=TIMEOUT_S))

    async def keep_writing() -> None:
        while True:
            site.spawn(write_and_read_late())
            await asyncio.sleep(0.2)

    site.spawn(keep_writing())
    await _await_alert(site, "OpenRequestsExpired")
    await asyncio.sleep(LATE_S)
    return faulty


async def _partition(site: Site, *, with_callers: bool) -> Sequence[str]:
    for ends, link in {**site.cluster.links, **(site.region_links if with_callers else {})}.items():
        if {"us", "n2"} & set(ends):
            link.cut()
    return ("n2", US_MONITORS) if with_callers else ("n2",)


async def _cut_replica(site: Site, *, reset: bool) -> Sequence[str]:
    link = site.replica_links[1]
    link.cut(reset=reset)
    return link.address, US_WRITES


async def _stall_replication(site: Site) -> Sequence[str]:
    site.backlogs["us"] = []
    return (US_WRITES,)


async def _await_alert(site: Site, name: str, *, fires: bool = True) -> None:
    async def has_changed() -> bool:
        return any(alert.name == name for alert in site.firing) == fires

    await evidence(has_changed, f"{name} did not {'fire' if fires else 'end'}", timeout_s=180)


async def _stall_twice(site: Site) -> Sequence[str]:
    await _stall_replication(site)
    await _await_alert(site, "OldestPendingHigh")
    await asyncio.gather(*map(site.replicate, site.backlogs.pop("us")))
    await _await_alert(site, "OldestPendingHigh", fires=False)
    return await _stall_replication(site)


async def _restart_monitor_beside_lost_replica(site: Site) -> Sequence[str]:
    faulty = await _cut_replica(site, reset=True)
    await site.processes["us-monitor-1"].stop()
    await site.processes["us-monitor-1"].start()
    return (*faulty, US_MONITORS)


async def _restart_replica(site: Site) -> Sequence[str]:
    client, faulty = site.clients["us"], await _cut_replica(site, reset=True)
    with client.request():
        branch = await client.register_branch(SERVICE, regions=["us"])
        await _await_alert(site, "MonitorEndpointDown")
        await client.close_branch(branch.branch_id, all_regions=True)  # as another monitor would
    await asyncio.sleep(SCRAPE_S)
    site.replica_links[1].heal()
    return faulty


async def _retire_region(site: Site) -> Sequence[str]:
    """Leaves open branches in us, and then runs the commands of the alert's runbook."""
    await site.processes["us-monitor-1"].stop()
    client, ids = site.clients["eu"], IdFactory()
    for branch_id in (ids.branch_id(SERVICE) for _ in range(20)):
        with client.request():
            await client.register_branch(SERVICE, regions=REGIONS, branch_id=branch_id)
        site.spawn(site.replicate(branch_id))
    await _await_alert(site, "MonitorMissing")
    page = (DEPLOY.parent / "docs/alerts.md").read_text("utf-8")
    (script,) = re.findall(r"### RendezvousMonitorMissing\n[^#]*?```sh\n([^`]*)", page)
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    runbook = ChildProcess(
        name="runbook",
        command=("sh", "-c", script),
        log_path=site.directory / "runbook.log",
        environment={"PATH": path, "RENDEZVOUS_ENDPOINTS": site.cluster.endpoints},
    )
    await runbook.start()
    try:
        await asyncio.wait_for(runbook.wait_exit(), READY_TIMEOUT_S)
    finally:
        await runbook.stop(grace_s=0)
    return (US_MONITORS,)


async def _stall_shop(site: Site) -> Sequence[str]:
    if not site.calls or any(call.error for call in site.calls):
        raise Void("the application did not work before the fault")
    await site.application.stall_replica()
    return (f"reads of {JOB}",)


async def _delay_and_stall_postgres(site: Site) -> Sequence[str]:
    link = site.application.postgres.link
    await asyncio.sleep(RATE_S)
    if not site.calls or any(call.error for call in site.calls):
        raise Void("the application did not work before the fault")
    link.one_way_s = 0.4
    await asyncio.sleep(2 * RATE_S)
    link.cut()
    await asyncio.sleep(RATE_S)
    with suppress(aiohttp.ClientError):  # the worker dies instead of answering
        await site.http.post(f"http://{site.application.address}/crash")
    return (f"reads of {JOB}",)


async def _lose_writes(site: Site) -> Sequence[str]:
    """No reader meets these writes, so only the monitor can end the alert."""
    async with site.application.browser() as browser:
        await (await browser.post("/announced/first")).read()
        await asyncio.sleep(SCRAPE_S)
        await site.application.stall_replica()
        for number in range(5):
            await (await browser.post(f"/announced/{number}")).read()
    await _await_alert(site, "OldestPendingHigh")
    await site.application.fail_over()
    await _await_alert(site, "OldestPendingHigh", fires=False)
    return ("writes of redis to local",)


async def _start_slow_job(site: Site) -> Sequence[str]:
    async def reload_page() -> None:
        async with site.application.browser() as browser:
            await (await browser.post("/export")).read()
            while await (await browser.get("/export")).text() == "running":  # noqa: ASYNC110
                await asyncio.sleep(2)
        raise Void("the page did not wait for the job")

    site.spawn(reload_page())
    return ()


async def _refuse_rare_writes(site: Site) -> Sequence[str]:
    async def write() -> None:
        files = site.cluster.tls_files(ClientRole.VIEWER)
        async with AsyncClient(site.cluster.nodes[0].grpc_address, credentials=files) as client:
            pause_s = 2 * SCRAPE_S  # Prometheus misses the event that creates a series
            while True:
                await site.call("register", "eu", client.register_branch(SERVICE, request_id="r"))
                await asyncio.sleep(pause_s)
                pause_s = RARE_S

    site.stopped_regions.add("eu")
    site.spawn(write())
    return ("permission",)


async def _use_expiring_certificate(site: Site) -> Sequence[str]:
    spec = CertificateSpec("client", "app", role=ClientRole.CLIENT)
    Authority.open(site.directory / "certs").issue(
        [spec], valid_for=timedelta(days=3), replace=True
    )
    files = site.cluster.tls_files(ClientRole.CLIENT)
    async with AsyncClient(site.cluster.endpoints, credentials=files) as client:
        with client.request():
            await client.register_request()
    return ("app",)


async def _abandon_write(site: Site) -> Sequence[str]:
    client = site.clients["us"]
    await client.register_branch(SERVICE, regions=["us"], request_id="abandoned")

    async def read() -> None:
        while True:
            await site.call("wait", "us", client.wait_request("abandoned", timeout=TIMEOUT_S))
            await asyncio.sleep(0.5)

    site.spawn(read())
    # A branch also opens in the monitored regions that its writer omits.
    return [f"writes of {SERVICE} to {region}" for region in REGIONS]


async def _add_service(site: Site) -> Sequence[str]:
    site.repeat(partial(loads.post, service="orders"))
    return [f"monitors of orders in {region}" for region in REGIONS]


async def _fill_disk(site: Site) -> Sequence[str]:
    site.hooks("n2").full = True
    return ("n2",)


async def _hang_disk(site: Site) -> Sequence[str]:
    site.hooks("n2").sync_delay_s = 3_600
    return ("n2",)


async def _fill_state(site: Site) -> Sequence[str]:
    """One call fills the state before it can be shed, and a wait keeps it from being evicted."""
    client, branches = site.clients["eu"], [BranchSpec("import", monitored=False)] * 1_000

    async def wait() -> None:
        await site.call("long wait", "eu", client.wait_request("large", timeout=300))

    site.stopped_regions.update(REGIONS)
    await asyncio.sleep(1)
    await client.register_branches(branches, request_id="large")
    site.spawn(wait())
    await asyncio.sleep(1)
    site.stopped_regions.clear()
    return ("state_bytes_max",)


async def _outgrow_member(site: Site) -> Sequence[str]:
    client, branches = site.clients["eu"], [BranchSpec("import", monitored=False)] * 200

    async def grow() -> None:
        with suppress(RendezvousError), client.request():
            await client.register_branches(branches)

    async def is_too_large() -> bool:
        await grow()
        return bool((await n3.cluster_status()).memory_problem)

    async def keep_growing() -> None:  # the state shrinks a little as requests settle
        while True:
            await asyncio.gather(grow(), asyncio.sleep(2))

    async with site.operator.connect(site.operator.endpoint_list[2]) as n3:
        await evidence(is_too_large, "the state did not reach the limit", timeout_s=120)
    site.spawn(keep_growing())
    return ("n3",)


async def _flood(site: Site) -> Sequence[str]:
    """Registers far more branches than the state can hold, until the alert fires."""
    branches = [BranchSpec("import", monitored=False)] * 200

    async def register() -> None:
        async with AsyncClient(site.cluster.endpoints, timeout=TIMEOUT_S) as client:
            while True:
                with client.request():
                    await site.call(FLOOD, "eu", client.register_branches(branches))
                await asyncio.sleep(0.05)

    flood = site.spawn(register())
    with suppress(Void):  # The record says that the alert is missing.
        await _await_alert(site, "LoadShed")
    flood.cancel()
    return ("load of import",)


async def _occupy_waits(site: Site) -> Sequence[str]:
    client = site.clients["us"]
    await client.register_branch("import", monitored=False, request_id="slow")

    async def wait() -> None:
        await site.call("long wait", "us", client.wait_request("slow", timeout=300))

    for _ in range(site.layout.limits["n2"]["waiters_max"]):
        site.spawn(wait())
    return ("waiters_max",)


async def _expire_certificate(site: Site) -> Sequence[str]:
    authority, process = Authority.open(site.directory / "certs"), site.processes["n2"]
    await process.stop()
    authority.issue(
        [CertificateSpec("member", "n2")], valid_for=timedelta(seconds=30), replace=True
    )
    await process.start()
    await process.wait_until_ready(time.monotonic() + READY_TIMEOUT_S)
    return ("n2",)


async def _revoke_client(site: Site) -> Sequence[str]:
    certificate = x509.load_pem_x509_certificate((site.directory / "certs/app.pem").read_bytes())
    Authority.open(site.directory / "certs").revoke([certificate.serial_number])
    return ("unauthenticated",)


async def _set_clocks(site: Site) -> Sequence[str]:
    site.hooks("n1").clock_offset_s = site.hooks("n2").clock_offset_s = -86_400
    return ("clocks",)


async def _corrupt_memory(site: Site) -> Sequence[str]:
    site.stopped_regions.update(REGIONS)  # so that all members have one revision
    await asyncio.sleep(2)
    site.hooks("n3").corrupts = True
    with site.clients["eu"].request():
        await site.clients["eu"].register_request()
    found = await ask_digests(site.operator)
    site.stopped_regions.clear()
    if len({one.result.digest for one in found.members if one.result}) < 2:
        raise Void("`cluster digest` did not get different digests before the member stopped")
    return "n3", "replicated state"


async def _bypass_replication(site: Site) -> Sequence[str]:
    replica = site.service.replicas[2]
    address = (await replica.fetch_state())["address"]
    async with site.http.post(f"http://{address}/insert", data=b"extra", raise_for_status=True):
        return (replica.process.name,)


async def _fill_history(site: Site) -> Sequence[str]:
    async def is_full() -> bool:
        url = f"{site.service.replicas[0].url}/insert"
        async with site.http.post(url, data=b"x" * 20_000) as answer:
            return answer.status == 507

    await evidence(is_full, "the history did not reach its limit")
    return ("history_full",)


_NO_MONITORS = Layout(monitors=())
_STALE_READS = Incident(
    "stale-reads",
    "the Redis replica of an application with a cluster stops replicating",
    _stall_shop,
    ["ReadsUnprotected"],
    hurts=True,
    layout=SHOP,
    load=loads.order,
    shows_at_nodes=False,
    hurried=["ReadsUnprotected"],
    comparisons=comparisons.STALE_READS,
)
_ALL = (
    Incident("posts", "healthy: readers wait for replicated writes", comparisons=comparisons.POSTS),
    Incident(
        "jobs",
        "healthy: only jobs, and no monitor",
        layout=replace(_NO_MONITORS, limits=dict.fromkeys(NODES, SHORT_LIVED)),
        load=loads.job,
        comparisons=comparisons.JOBS,
    ),
    Incident("zones", "healthy: zones and polling", layout=_NO_MONITORS, load=loads.zone),
    Incident(
        "global-branches", "healthy: branches without regions", load=partial(loads.post, regions=())
    ),
    Incident(
        "growing-load",
        "healthy: the load doubles, and the scaler adds a shard",
        _double_load,
        layout=Layout(has_gateway=True, has_scaler=True),
        comparisons=(*comparisons.POSTS, *comparisons.SCALING),
    ),
    Incident(
        "crowd",
        "healthy: many clients write at once, and n1 takes a snapshot",
        _add_crowd,
        layout=Layout(compat=True),
        load=loads.original,
        comparisons=comparisons.ORIGINALS,
    ),
    Incident("idle", "healthy: no calls", load=None),
    Incident("rolling-restart", "healthy: each node and monitor restarts in turn", _restart_all),
    Incident(
        "lost-follower", "a follower crashes", partial(_kill_member, leads=False), ["MembersDown"]
    ),
    Incident(
        "lost-leader", "the leader crashes", partial(_kill_member, leads=True), ["MembersDown"]
    ),
    Incident(
        "lost-region",
        "the node, the monitor and the callers in us stop",
        _lose_region,
        ["MembersDown", "MonitorMissing"],
    ),
    Incident(
        "long-outage",
        "us is lost for longer than the memory lasts, and eu reads late messages",
        _outlast_memory,
        ["MembersDown", "MonitorMissing", "OpenRequestsExpired"],
        layout=Layout(limits=dict.fromkeys(NODES, CRAMPED)),
    ),
    Incident(
        "lost-quorum",
        "two of three voters crash",
        _signal("n2", "n3", breaks=["quorum"]),
        ["NoLeader", "InsufficientMembers"],
        hurts=True,
        comparisons=(comparisons.COMMITS, *comparisons.REFUSALS),
    ),
    Incident(
        "lost-cluster",
        "all nodes crash",
        _signal(*NODES, breaks=["quorum", "all nodes"]),
        ["NoNodeAnswers"],
        hurts=True,
    ),
    Incident(
        "isolated-node",
        "n2 loses its peers, and its clients fail over",
        partial(_partition, with_callers=False),
        ["MembersDown"],
        layout=Layout(has_links=True),
    ),
    Incident(
        "isolated-region",
        "a partition separates us from the other regions",
        partial(_partition, with_callers=True),
        ["MembersDown", "ProposalsFailing"],
        hurts=True,
        layout=Layout(has_links=True),
    ),
    Incident(
        "lost-monitor",
        "one of two monitors in us crashes",
        _signal("us-monitor-1"),
        ["MonitorDown"],
        layout=PAIR,
    ),
    Incident(
        "lost-monitors",
        "the only monitor in us crashes",
        _signal("us-monitor-1", breaks=[US_MONITORS]),
        ["MonitorMissing", "WaitTimeoutsHigh"],
        hurts=True,
        layout=Layout(tls=True),
        comparisons=comparisons.POSTS,
    ),
    Incident(
        "hung-monitor",
        "the only monitor in us hangs",
        _signal("us-monitor-1", breaks=[US_MONITORS], number=signal.SIGSTOP),
        ["MonitorDown", "WaitTimeoutsHigh"],
        hurts=True,
    ),
    Incident(
        "unmonitored-service",
        "a new service has no monitor",
        _add_service,
        ["MonitorMissing"],
        hurts=True,
    ),
    Incident(
        "lost-replica",
        "one of two replicas in us refuses connections",
        partial(_cut_replica, reset=True),
        ["MonitorEndpointDown"],
        layout=Layout(has_redis=True),
        hurts=True,
    ),
    Incident(
        "hung-replica",
        "one of two replicas in us hangs",
        partial(_cut_replica, reset=False),
        ["MonitorEndpointDown"],
        layout=Layout(has_redis=True),
        hurts=True,
    ),
    Incident(
        "stalled-replica",
        "a replica in us stops replicating",
        _stall_replication,
        ["OldestPendingHigh"],
        hurts=True,
        comparisons=comparisons.POSTS,
    ),
    Incident(
        "lost-writer",
        "an application registers a branch and never writes",
        _abandon_write,
        ["OldestPendingHigh"],
        hurts=True,
    ),
    Incident("full-disk", "the disk of n2 is full", _fill_disk, ["DiskReadOnly"]),
    Incident("hung-disk", "the disk of n2 hangs", _hang_disk, ["DiskStalled"]),
    Incident(
        "full-memory",
        "the state reaches its size limit",
        _fill_state,
        ["StateFull"],
        hurts=True,
        layout=Layout(limits=dict.fromkeys(NODES, TINY)),
        comparisons=comparisons.REFUSALS,
    ),
    Incident(
        "overload",
        "a batch job floods the cluster beside another service, and is then stopped",
        _flood,
        ["LoadShed"],
        layout=Layout(limits={name: {"state_bytes_max": 10_000_000} for name in NODES}),
        is_repaired=True,
    ),
    Incident(
        "small-member",
        "the state outgrows n3",
        _outgrow_member,
        ["MemberTooSmall"],
        layout=Layout(limits={"n3": SMALL}),
    ),
    Incident(
        "too-many-waits",
        "n2 reaches its limit of blocked waits",
        _occupy_waits,
        ["CallsFailing"],
        hurts=True,
        layout=Layout(limits={"n2": {"waiters_max": 10}}),
    ),
    Incident(
        "expired-certificate",
        "the certificate of n2 expires",
        _expire_certificate,
        ["CertificateExpired"],
        layout=Layout(tls=True),
    ),
    Incident(
        "revoked-client",
        "the application's certificate is revoked",
        _revoke_client,
        ["CallsFailing"],
        hurts=True,
        layout=Layout(tls=True),
    ),
    Incident("wrong-clock", "the clocks of n1 and n2 lose a day", _set_clocks, layout=PAIR),
    Incident(
        "corrupt-memory",
        "the state of n3 changes outside the Raft log",
        _corrupt_memory,
        ["MemberDiverged", "DigestMismatch"],
    ),
    Incident(
        "expiring-client",
        "the application's certificate expires in three days",
        _use_expiring_certificate,
        ["ClientCertificateExpiring"],
        layout=Layout(tls=True),
    ),
    *(
        Incident(
            name,
            f"the only gateway in us {verb}",
            _signal("us-gateway", breaks=["gateways in us"], number=number),
            ["NoGatewayAnswers", "GatewayDown"],
            hurts=True,
            layout=Layout(has_gateway=True),
            shows_at_nodes=False,
        )
        for name, verb, number in (
            ("lost-gateway", "crashes", signal.SIGKILL),
            ("hung-gateway", "hangs", signal.SIGSTOP),
        )
    ),
    Incident(
        "rare-writes",
        f"eu writes once in {RARE_S} s and always fails, while us works",
        _refuse_rare_writes,
        ["ProposalsFailing"],
        hurts=True,
        layout=Layout(tls=True),
        shows_at_nodes=False,
        slice_s=RARE_S + SLICE_S,
        longer_s=RANGE_S,
    ),
    Incident(
        "second-stall",
        "a replica in us stalls, catches up, and stalls again",
        _stall_twice,
        ["OldestPendingHigh"],
        hurts=True,
    ),
    Incident(
        "replica-neighbour",
        "the monitor restarts while one of two replicas in us is down",
        _restart_monitor_beside_lost_replica,
        ["MonitorEndpointDown"],
        hurts=True,
        layout=Layout(has_redis=True),
    ),
    Incident(
        "restarted-replica",
        "a replica in us returns, and no write follows",
        _restart_replica,
        layout=Layout(has_redis=True),
        load=None,
        is_repaired=True,
    ),
    Incident(
        "retired-region",
        "us retires with open branches, and the operator follows the runbook",
        _retire_region,
        load=loads.job,
        is_repaired=True,
    ),
    Incident(
        "standalone",
        "healthy: an application without a cluster",
        layout=STANDALONE,
        load=loads.order,
        comparisons=comparisons.HEALTHY_SHOP,
    ),
    Incident(
        "slow-job",
        "healthy: a user of an application keeps asking for one slow job",
        _start_slow_job,
        layout=SHOP,
        load=loads.order,
        longer_s=RANGE_S - 60,
    ),
    Incident(
        "lost-writes",
        "a failover of Redis loses writes, and the monitor releases them",
        _lose_writes,
        layout=SHOP,
        load=None,
        is_repaired=True,
    ),
    _STALE_READS,
    replace(
        _STALE_READS,
        name="stale-reads-standalone",
        summary="the Redis replica of an application without a cluster stops replicating",
        layout=STANDALONE,
        longer_s=RANGE_S - 60,
        hurried=(),
    ),
    replace(
        _STALE_READS,
        name="stuck-postgres",
        summary="without a cluster, a PostgreSQL replica lags and then stops, and a worker dies",
        cause=_delay_and_stall_postgres,
        expected=["ReplicaStuck", "ReadsUnprotected"],
        layout=replace(STANDALONE, has_postgres=True),
        load=loads.orders_and_receipt,
        comparisons=(*comparisons.STALE_READS, *comparisons.FALLBACKS),
    ),
    Incident(
        "diverged-copy",
        "replicate: a write bypasses the Raft log",
        _bypass_replication,
        ["ReplicaDiverged"],
        layout=Layout(replicate={"on_difference": "stop"}),
        load=loads.log_line,
    ),
    Incident(
        "full-history",
        "replicate: the request history reaches its limit",
        _fill_history,
        ["HistoryNearLimit"],
        hurts=True,
        layout=Layout(replicate={"history_bytes_max": 100_000}),
        load=loads.log_line,
    ),
)
INCIDENTS = {incident.name: incident for incident in _ALL}
