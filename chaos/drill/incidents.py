"""The incidents of the drill. They include each row of the failure table in docs/planning.md."""

from __future__ import annotations

import asyncio
import signal
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial

from cryptography import x509

from chaos.drill import loads
from chaos.drill.prometheus import FOR_S
from chaos.drill.site import REGIONS, SERVICE, TIMEOUT_S, Layout, Site
from chaos.nodes import READY_TIMEOUT_S
from chaos.stage import Void, evidence
from rendezvous_raft import BranchSpec
from rendezvous_raft.admin.health import ask_digests
from rendezvous_raft.admin.members import ask_members, leader_of
from rendezvous_raft.errors import RendezvousError
from rendezvous_raft.tls.authority import Authority, CertificateSpec

NODES = ("n1", "n2", "n3")
US_MONITORS = f"monitors of {SERVICE} in us"
US_WRITES = f"writes of {SERVICE} to us"
SMALL = {"state_bytes_max": 2_000_000}
PAIR = Layout(monitors=("eu-monitor-1", "us-monitor-1", "us-monitor-2"), group="monitors")
Cause = Callable[[Site], Awaitable[Sequence[str]]]
"""Causes a lasting fault, and returns the parts at fault as `Alert.blamed` names them."""


@dataclass(frozen=True, slots=True)
class Incident:
    """A fault, or a load on a healthy cluster. `Record` describes `expected` and `hurts`."""

    name: str
    summary: str
    cause: Cause | None = None
    expected: Sequence[str] = ()
    hurts: bool = False
    layout: Layout = field(default_factory=Layout)
    load: Callable[[Site, str], Coroutine[object, object, None]] | None = loads.post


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


async def _lose_region(site: Site) -> Sequence[str]:
    site.stopped_regions.add("us")
    return await _signal("n2", "us-monitor-1", breaks=[US_MONITORS])(site)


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
    site.stalled_regions.add("us")
    return (US_WRITES,)


async def _abandon_write(site: Site) -> Sequence[str]:
    client = site.clients["us"]
    await client.register_branch(SERVICE, regions=["us"], request_id="abandoned")

    async def read() -> None:
        while True:
            await site.call("wait", "us", client.wait_request("abandoned", timeout=TIMEOUT_S))
            await asyncio.sleep(0.5)

    site.spawn(read())
    return (US_WRITES,)


async def _add_service(site: Site) -> Sequence[str]:
    site.repeat(partial(loads.post, service="orders"))
    return [f"monitors of orders in {region}" for region in REGIONS]


async def _fill_disk(site: Site) -> Sequence[str]:
    site.hooks("n2").full = True
    return ("n2",)


async def _hang_disk(site: Site) -> Sequence[str]:
    site.hooks("n2").sync_delay_s = 3_600
    return ("n2",)


async def _grow_state(site: Site, *, breaks: str) -> Sequence[str]:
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
    return (breaks,)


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
_ALL = (
    Incident("posts", "healthy: readers wait for replicated writes"),
    Incident("jobs", "healthy: only jobs, and no monitor", layout=_NO_MONITORS, load=loads.job),
    Incident("zones", "healthy: zones and polling", layout=_NO_MONITORS, load=loads.zone),
    Incident(
        "global-branches", "healthy: branches without regions", load=partial(loads.post, regions=())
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
        "lost-quorum",
        "two of three voters crash",
        _signal("n2", "n3", breaks=["quorum"]),
        ["NoLeader", "InsufficientMembers"],
        hurts=True,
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
        partial(_grow_state, breaks="state_bytes_max"),
        ["StateFull"],
        hurts=True,
        layout=Layout(limits=dict.fromkeys(NODES, SMALL)),
    ),
    Incident(
        "small-member",
        "the state outgrows n3",
        partial(_grow_state, breaks="n3"),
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
